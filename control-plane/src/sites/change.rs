//! Validates site changes and computes the resulting registry. No I/O.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc};

use axum::http::Uri;
use cluster::{
    membership::node::NodeId,
    site::{
        BadSite, SITES_MAX, Site, SiteMap, origin::Origin, private_origins::PrivateOrigins,
        switches::Switches,
    },
    wire::{SITES_BYTES_MAX, SiteAction},
};

use super::{
    defaults,
    snapshot::{Record, Records, SetRecord, Snapshot},
};

/// Maximum number of nodes named in an error.
const NODES_SHOWN_MAX: usize = 10;
/// Maximum size of a site as JSON, and after [packing](super::packed). With its author and version, it must fit into one
/// store value.
const SITE_BYTES_MAX: usize = 5_000 << 10;
const PACKED_BYTES_MAX: usize = 1_000 << 10;
/// The only directory on edges whose files a site from the API may name.
const API_FILES_DIR: &str = "/etc/cdn/api-files";

/// A requested change of one site.
#[derive(Clone, Debug)]
pub(crate) struct SiteEdit {
    pub name: String,
    /// The new site; `None` deletes it.
    pub site: Option<Site>,
    /// The kind of the change.
    pub action: SiteAction,
    /// The author, recorded in the history.
    pub by: String,
}

impl SiteEdit {
    /// Creates an edit that adds the normalized site, or replaces the site with the same name.
    pub(crate) fn put(site: Site, by: String) -> Self {
        Self {
            site: Some(site.normalized()),
            name: site.name,
            action: SiteAction::Put,
            by,
        }
    }

    /// Creates an edit that deletes the site `name`.
    pub(crate) fn delete(name: String, by: String) -> Self {
        Self {
            name,
            site: None,
            action: SiteAction::Delete,
            by,
        }
    }
}

/// The precondition of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Precondition {
    /// There is no precondition.
    Anything,
    Present,
    Absent,
    /// The site has one of these versions.
    Versions(Vec<u64>),
}

impl Precondition {
    /// Checks the precondition against the current version, which is `None` if the resource does not exist.
    pub(crate) fn holds(&self, found: Option<u64>) -> bool {
        match self {
            Self::Anything => true,
            Self::Present => found.is_some(),
            Self::Absent => found.is_none(),
            Self::Versions(versions) => found.is_some_and(|found| versions.contains(&found)),
        }
    }
}

/// The cluster settings that a change is validated against.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeContext {
    /// The private origins that edges may connect to.
    pub private: PrivateOrigins,
    /// Whether `private` is only kept for existing sites, because the configuration lacks it.
    pub is_private_kept: bool,
    pub members: Members,
}

/// The facts about the cluster's nodes that a change is validated against.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members {
    /// Base URLs of all the nodes' listeners: for clients, peers and operators.
    pub urls: Vec<String>,
    /// The live nodes that may lack a site's [required key](Site::required_key), with their generation of site keys.
    pub older: Vec<(NodeId, u32)>,
}

/// The reason a change is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SiteRejection {
    /// The site is invalid by itself, or conflicts with others.
    #[error(transparent)]
    Invalid(#[from] BadSite),
    #[error(
        "site {name:?} is {bytes} bytes of JSON, at most {SITE_BYTES_MAX}, and at most {PACKED_BYTES_MAX} when \
         compressed; shorten its redirects, error pages or takedowns, or move some of its hosts to another site"
    )]
    TooLarge { name: String, bytes: usize },
    #[error("{0} sites, at most {SITES_MAX}")]
    TooMany(usize),
    #[error("site {0:?} is listed twice")]
    Duplicate(String),
    #[error("all sites together would be {0} bytes of JSON, at most {SITES_BYTES_MAX}")]
    SetTooLarge(usize),
    #[error("no site {0:?}; GET /v1/sites lists them")]
    Unknown(String),
    /// The precondition does not hold.
    #[error(
        "site {name:?} {}; reload it and try again",
        found.map_or("does not exist".to_owned(), |v| format!("is at version {v}"))
    )]
    Outdated {
        name: String,
        /// The site's current version; `None` if it does not exist.
        found: Option<u64>,
    },
    #[error(
        "site {name:?} is in the configuration file of {file}: change it there and restart that control plane"
    )]
    InFile {
        name: String,
        /// The control plane whose configuration file defines the site.
        file: String,
    },
    #[error(
        "site {name:?} would use {key}, which the older release on {} does not support; upgrade or stop these nodes \
         first",
        nodes.iter().take(NODES_SHOWN_MAX).map(NodeId::as_str).collect::<Vec<_>>().join(", ")
    )]
    OlderNodes {
        name: String,
        key: &'static str,
        nodes: Vec<NodeId>,
    },
}

/// The state of the registry after a change.
#[derive(Clone, Debug)]
pub(crate) struct PlannedChange {
    /// All sites.
    pub after: Snapshot,
    /// The store record for the whole set.
    pub head: SetRecord,
    /// The changed sites; empty if the change has no effect.
    pub changed: Records,
}

/// A requested change with its precondition.
pub(crate) type ConditionalEdit = (SiteEdit, Precondition);

/// Applies several changes to `before` atomically.
pub(crate) fn plan(
    before: &Snapshot,
    edits: &[ConditionalEdit],
    context: &ChangeContext,
    now_ms: u64,
) -> Result<PlannedChange, SiteRejection> {
    if edits.len() > SITES_MAX {
        return Err(SiteRejection::TooMany(edits.len()));
    }
    let version = next_version(before.version(), now_ms / 1000);
    let mut changed = Records::new();
    let mut names = BTreeSet::new();
    for (edit, expected) in edits {
        if !names.insert(&edit.name) {
            return Err(SiteRejection::Duplicate(edit.name.clone()));
        }
        check_precondition(before, edit, expected)?;
        // Skip unchanged sites, so that the output of `sites show` can always be applied again.
        let is_orphan = before.record(&edit.name).is_some_and(|one| one.is_orphan);
        if before.site(&edit.name) == edit.site.as_ref() && !is_orphan {
            continue;
        }
        check_site(before, edit, context)?;
        let record = Record {
            version,
            at_ms: now_ms,
            by: edit.by.clone(),
            action: edit.action,
            in_file_of: None,
            is_orphan: false,
            defaults: defaults::NEWEST,
            site: edit.site.clone().map(Arc::new),
            switches: before.switches(&edit.name),
        };
        changed.insert(edit.name.clone(), Arc::new(record));
    }
    let planned = plan_records(before, version, changed, context)?;
    let urls = context.members.urls.iter();
    let nodes: BTreeSet<_> = urls.filter_map(|base| host_and_port(base)).collect();
    for site in planned
        .changed
        .values()
        .filter_map(|record| record.site.as_deref())
    {
        check_origin_loop(site, planned.after.map(), &nodes)?;
    }
    Ok(planned)
}

/// Sets the switches of the site `name`. The site keeps its version.
pub(super) fn plan_switches(
    before: &Snapshot,
    name: &str,
    switches: Switches,
    context: &ChangeContext,
    now_ms: u64,
) -> Result<PlannedChange, SiteRejection> {
    let unknown = || SiteRejection::Unknown(name.to_owned());
    let record = Record {
        switches,
        ..before.record(name).ok_or_else(unknown)?.clone()
    };
    let version = next_version(before.version(), now_ms / 1000);
    let changed = [(name.to_owned(), Arc::new(record))].into();
    plan_records(before, version, changed, context)
}

/// Applies the `changed` records, and checks that all nodes can handle the result.
fn plan_records(
    before: &Snapshot,
    version: u64,
    changed: Records,
    context: &ChangeContext,
) -> Result<PlannedChange, SiteRejection> {
    let after = match changed.is_empty() {
        true => before.clone(),
        false => before.changed(version, &changed, &context.private)?,
    };
    let bytes = after.json().len();
    if bytes > SITES_BYTES_MAX && changed.values().any(|record| record.site.is_some()) {
        return Err(SiteRejection::SetTooLarge(bytes));
    }
    let older = &context.members.older;
    for name in changed.keys() {
        // A site that older edges deny already may still change: that takes nothing away from them.
        let new_key = |generation| {
            let key = after.required_key(name, generation);
            key.filter(|_| before.required_key(name, generation).is_none())
        };
        let lacking = older
            .iter()
            .filter_map(|(node, known)| Some((node.clone(), new_key(*known)?)));
        let (nodes, keys): (Vec<_>, Vec<_>) = lacking.unzip();
        if let Some(&key) = keys.first() {
            let name = name.clone();
            return Err(SiteRejection::OlderNodes { name, key, nodes });
        }
    }
    Ok(PlannedChange {
        head: after.head(),
        after,
        changed,
    })
}

/// Checks the precondition of a change, and that a site to be deleted exists.
fn check_precondition(
    before: &Snapshot,
    edit: &SiteEdit,
    expected: &Precondition,
) -> Result<(), SiteRejection> {
    let name = edit.name.clone();
    let found = before.record(&name).map(|record| record.version);
    let holds = expected.holds(found);
    if !holds && *expected != Precondition::Present {
        return Err(SiteRejection::Outdated { name, found });
    }
    if !holds || (edit.site.is_none() && found.is_none()) {
        return Err(SiteRejection::Unknown(name));
    }
    Ok(())
}

/// Validates a change in isolation from the other sites.
fn check_site(
    before: &Snapshot,
    edit: &SiteEdit,
    context: &ChangeContext,
) -> Result<(), SiteRejection> {
    let SiteEdit { name, site, .. } = edit;
    let existing = before.record(name);
    if let Some(file) = existing.and_then(Record::file) {
        return Err(SiteRejection::InFile {
            name: name.clone(),
            file: file.clone(),
        });
    }
    if let Some(site) = site {
        match edit.action {
            // A rollback gets only the basic checks, so that a site version that was valid when it was stored can be
            // restored.
            SiteAction::Rollback { .. } => site.check()?,
            _ => drop(site.validated()?),
        }
        check_size(site)?;
        match context.is_private_kept {
            true => check_private_origins(site, &PrivateOrigins::default())?,
            false => check_private_origins(site, &context.private)?,
        }
        check_edge_files(site, before.site(name))?;
    }
    Ok(())
}

/// Checks that a site fits into the store.
pub(crate) fn check_size(site: &Site) -> Result<(), SiteRejection> {
    let json = serde_json::to_vec(site).unwrap_or_default();
    let bytes = json.len();
    if bytes > SITE_BYTES_MAX
        || bytes > PACKED_BYTES_MAX && super::packed::pack(&json).len() > PACKED_BYTES_MAX
    {
        let name = site.name.clone();
        return Err(SiteRejection::TooLarge { name, bytes });
    }
    Ok(())
}

/// Checks that a site submitted through the API makes edges read only files in [`API_FILES_DIR`]. Otherwise it could
/// send any file to an origin, or learn from errors which files exist. It may keep the files of its `current` version,
/// which earlier releases accepted.
fn check_edge_files(site: &Site, current: Option<&Site>) -> Result<(), BadSite> {
    let kept = current.map(edge_files).unwrap_or_default();
    let is_allowed =
        |file: &Path| file.parent() == Some(Path::new(API_FILES_DIR)) && file.file_name().is_some();
    let mut files = edge_files(site).into_iter();
    let Some((field, file)) =
        files.find(|one| !kept.contains(one) && !is_allowed(Path::new(one.1)))
    else {
        return Ok(());
    };
    Err(BadSite {
        site: site.name.clone(),
        field,
        reason: format!(
            "{file:?} is not allowed through the API, because it reads a file on each edge; put the file in \
             {API_FILES_DIR}/ there, or define the site in the control plane's configuration file"
        ),
    })
}

/// Returns the files that a site makes edges read, each with its key.
fn edge_files(site: &Site) -> Vec<(&'static str, &String)> {
    let header =
        (site.origin_header.iter()).map(|header| ("origin_header.value_file", &header.value_file));
    let lists = (site.access.iter()).map(|rule| ("access.addresses_file", &rule.addresses_file));
    let keys = header.chain(lists).chain([("ca_file", &site.ca_file)]);
    keys.filter_map(|(key, file)| Some((key, file.as_ref()?)))
        .collect()
}

/// Returns the version after `version`. It is at least the current time, so it increases even if the store is lost.
pub(crate) fn next_version(version: u64, now: u64) -> u64 {
    now.max(version + 1)
}

/// Checks that a site submitted through the API has no private origins or services other than the allowed ones.
pub(super) fn check_private_origins(site: &Site, private: &PrivateOrigins) -> Result<(), BadSite> {
    for (field, origin) in site.servers() {
        private.allow(origin).map_err(|kind| {
            let reason = format!(
                "{:?} is {kind}; origins.allow_private in the control plane's configuration can allow it",
                origin.name()
            );
            site.bad((field, reason))
        })?;
    }
    Ok(())
}

/// Checks that no origin or service loops back to the cluster, through a node's address or a host that edges serve
/// on a port that nodes listen on. `nodes` are the hosts and ports of all nodes.
fn check_origin_loop(
    site: &Site,
    map: &SiteMap,
    nodes: &BTreeSet<(String, u16)>,
) -> Result<(), BadSite> {
    for (field, origin) in site.servers() {
        let Some((host, port)) = origin.direct_address() else {
            continue;
        };
        let host = normalize_host(&host);
        let served = || served_under(&host, map).filter(|_| !names_host(site, origin));
        let reason = if nodes.contains(&(host.clone(), port)) {
            format!(
                "{:?} is the address of a cluster node: requests would loop",
                origin.name()
            )
        } else if let (true, Some(other)) = (nodes.iter().any(|(_, own)| *own == port), served()) {
            format!(
                "{:?} leads back to the edges, because {host} is a host of site {other:?}; use the origin's own name, \
                 or set `host` to the Host header to send it",
                origin.name()
            )
        } else {
            continue;
        };
        return Err(site.bad((field, reason)));
    }
    Ok(())
}

fn names_host(site: &Site, origin: &Origin) -> bool {
    origin.host.is_some() || site.origin_host.is_some()
}

/// Returns the name of the site that serves `host`, unless it only matches through the catch-all `*`.
fn served_under(host: &str, map: &SiteMap) -> Option<String> {
    let site = map.select(host)?.site;
    // `*` alone matches every host.
    let is_named = !site.hosts.iter().any(|own| own == "*") || {
        let others = site.hosts.iter().filter(|own| *own != "*");
        let others: Vec<&str> = others.map(String::as_str).collect();
        Site::new(&site.name, &others, &[]).has_host(host)
    };
    is_named.then(|| site.name.clone())
}

/// Returns the host and port of a node's base URL. `{host}` is replaced with a placeholder.
fn host_and_port(base: &str) -> Option<(String, u16)> {
    let written = base.replace("{host}", "any-host");
    let uri: Uri = written.parse().ok()?;
    let default_port = match uri.scheme_str() {
        Some("https") => 443,
        _ => 80,
    };
    let host = normalize_host(&uri.host()?.to_ascii_lowercase());
    Some((host, uri.port_u16().unwrap_or(default_port)))
}

/// Normalizes a host: converts IPv4-mapped IPv6 addresses to IPv4, and strips the trailing dot from names.
fn normalize_host(host: &str) -> String {
    let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    match bare.unwrap_or(host).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn site(name: &str, origin: &str) -> Site {
        Site::new(name, &[&format!("{name}.test")], &[origin])
    }

    fn put(site: Site) -> SiteEdit {
        SiteEdit::put(site, "me".into())
    }

    fn delete(name: &str) -> SiteEdit {
        SiteEdit::delete(name.into(), "me".into())
    }

    fn context(nodes: &[&str]) -> ChangeContext {
        ChangeContext {
            private: PrivateOrigins::All(false),
            is_private_kept: false,
            members: Members {
                urls: nodes.iter().map(|&node| node.to_owned()).collect(),
                older: Vec::new(),
            },
        }
    }

    fn planned(
        before: &Snapshot,
        edit: &SiteEdit,
        expected: &Precondition,
    ) -> Result<PlannedChange, SiteRejection> {
        let conditional = (edit.clone(), expected.clone());
        plan(before, &[conditional], &context(&[]), NOW_MS)
    }

    fn with(sites: &[Site]) -> Snapshot {
        let mut all = Snapshot::default();
        for site in sites {
            all = planned(&all, &put(site.clone()), &Precondition::Anything)
                .unwrap()
                .after;
        }
        all
    }

    #[test]
    fn only_real_changes_get_a_new_version() {
        let a = site("a", "http://o.example.com");
        let one = with(std::slice::from_ref(&a));
        assert_eq!(
            (one.version(), one.record("a").unwrap().version),
            (NOW_MS / 1000, NOW_MS / 1000)
        );
        let again = planned(&one, &put(a), &Precondition::Anything).unwrap();
        assert!(again.changed.is_empty() && again.after.version() == one.version());
        let is_shared = std::ptr::eq(again.after.map(), one.map());
        assert!(is_shared, "a check of a few sites does not copy thousands");
        let two = planned(
            &one,
            &put(site("b", "http://o.example.com")),
            &Precondition::Absent,
        )
        .unwrap();
        assert_eq!(two.after.version(), one.version() + 1);
        assert_eq!(two.after.record("a").unwrap().version, one.version());
        let gone = planned(&two.after, &delete("a"), &Precondition::Present).unwrap();
        assert!(gone.after.site("a").is_none() && gone.after.site("b").is_some());
        assert_eq!(gone.changed["a"].site, None);
        assert_eq!(gone.after.version(), one.version() + 2);
    }

    #[test]
    fn a_failed_precondition_changes_nothing() {
        let one = with(&[site("a", "http://o.example.com")]);
        let version = one.version();
        let other = put(site("a", "http://p.example.com"));
        for (edit, expected, message) in [
            (&other, Precondition::Absent, "is at version 1700000000"),
            (
                &other,
                Precondition::Versions(vec![7]),
                "is at version 1700000000",
            ),
            (
                &put(site("b", "http://o.example.com")),
                Precondition::Versions(vec![7]),
                "does not exist",
            ),
            (&delete("b"), Precondition::Anything, "no site \"b\""),
            (&delete("b"), Precondition::Present, "no site \"b\""),
        ] {
            let refused = planned(&one, edit, &expected).unwrap_err().to_string();
            assert!(refused.contains(message), "{expected:?}: {refused}");
        }
        assert!(planned(&one, &other, &Precondition::Versions(vec![7, version])).is_ok());
    }

    #[test]
    fn a_site_that_conflicts_with_others_is_refused() {
        let one = with(&[site("a", "http://o.example.com")]);
        let twice = Site::new("b", &["a.test"], &["http://o.example.com"]);
        let refused = planned(&one, &put(twice), &Precondition::Anything).unwrap_err();
        let SiteRejection::Invalid(bad) = refused else {
            panic!("{refused}")
        };
        assert_eq!((bad.field, &*bad.site), ("hosts", "b"));
        let mut large = site("b", "http://o.example.com");
        large.bypass.paths = (0..200)
            .map(|n| format!("/{n}{}", "x".repeat(1_000)))
            .collect();
        large.rule = (0..90)
            .map(|n| cluster::site::rules::PathRule {
                path: format!("/{n}{}", "x".repeat(1_000)),
                object_max: Some(settings::quantity::Bytes(1 << 20)),
                ..Default::default()
            })
            .collect();
        large.access = (0..100)
            .map(|_| {
                let paths = (0..50).map(|n| format!("/{n}{}", "x".repeat(1_000)));
                let rule =
                    serde_json::json!({"action": "deny", "paths": paths.collect::<Vec<_>>()});
                serde_json::from_value(rule).unwrap()
            })
            .collect();
        let refused = planned(&one, &put(large), &Precondition::Anything).unwrap_err();
        assert!(
            matches!(refused, SiteRejection::TooLarge { .. }),
            "{refused}"
        );
    }

    #[test]
    fn several_sites_change_together_or_not_at_all() {
        let on = |name: &str, host: &str| Site::new(name, &[host], &["http://o.example.com"]);
        let together = |before: &Snapshot, sites: &[Site]| {
            let conditional: Vec<_> = sites
                .iter()
                .map(|site| (put(site.clone()), Precondition::Anything))
                .collect();
            plan(before, &conditional, &context(&[]), NOW_MS)
        };
        let before = together(
            &Snapshot::default(),
            &[on("a", "x.test"), on("b", "y.test")],
        );
        let before = before.unwrap().after;
        assert_eq!(before.version(), NOW_MS / 1000);
        // Applied one at a time, these changes would give one host to two sites.
        let swapped = [on("a", "y.test"), on("b", "x.test")];
        assert!(together(&before, &swapped[..1]).is_err());
        let after = together(&before, &swapped).unwrap();
        assert_eq!(after.after.version(), before.version() + 1);
        let names: Vec<_> = after.changed.keys().map(String::as_str).collect();
        assert_eq!(names, ["a", "b"]);
        // An unchanged site keeps its version.
        let some = together(&before, &[on("a", "x.test"), on("c", "z.test")]).unwrap();
        let names: Vec<_> = some.changed.keys().map(String::as_str).collect();
        assert_eq!(names, ["c"]);
        assert_eq!(some.after.record("a").unwrap().version, before.version());
        for (sites, message) in [
            (vec![on("c", "z.test"), on("d", "x.test")], "x.test"),
            (
                vec![on("c", "z.test"), on("c", "v.test")],
                "\"c\" is listed twice",
            ),
            (
                (0..41)
                    .map(|n| on(&format!("s{n}"), &format!("h{}.test", n % 40)))
                    .collect(),
                "h0.test",
            ),
        ] {
            let refused = together(&before, &sites).unwrap_err().to_string();
            assert!(refused.contains(message), "{refused}");
        }
    }

    #[test]
    fn sites_from_the_config_file_cannot_be_changed_through_the_api() {
        let mut records = Records::new();
        let record = Record {
            version: 5,
            at_ms: 1,
            by: "file".into(),
            action: SiteAction::File,
            in_file_of: Some("cp-1".into()),
            is_orphan: false,
            defaults: defaults::NEWEST,
            site: Some(Arc::new(site("a", "http://127.0.0.1"))),
            switches: Switches::default(),
        };
        records.insert("a".into(), Arc::new(record));
        let one = Snapshot::new(5, 1, &records, &PrivateOrigins::All(true)).unwrap();
        for edit in [put(site("a", "http://o.example.com")), delete("a")] {
            let refused = planned(&one, &edit, &Precondition::Anything).unwrap_err();
            assert!(
                refused.to_string().contains("configuration file of cp-1"),
                "{refused}"
            );
        }
    }

    #[test]
    fn an_entry_that_matches_nothing_is_refused_unless_it_was_stored_before() {
        let mut old = site("a", "http://o.example.com");
        old.bypass.cookies = vec!["session=abc".to_owned().try_into().unwrap()];
        let mut edit = put(old);
        let refused = planned(&Snapshot::default(), &edit, &Precondition::Anything).unwrap_err();
        assert!(
            refused.to_string().contains("write \"session\""),
            "{refused}"
        );
        edit.action = SiteAction::Rollback { to: 7 };
        let stored = planned(&Snapshot::default(), &edit, &Precondition::Anything).unwrap();
        edit.action = SiteAction::Put;
        let again = planned(&stored.after, &edit, &Precondition::Anything).unwrap();
        assert!(again.changed.is_empty(), "resubmitting the site is a no-op");
    }

    #[test]
    fn private_origins_must_be_allowed_by_the_operator() {
        let inside = put(site("a", "http://10.0.0.1"));
        let refused = planned(&Snapshot::default(), &inside, &Precondition::Anything).unwrap_err();
        let message = refused.to_string();
        assert!(
            message.contains("site \"a\": origins: ") && message.contains("a private address"),
            "{message}"
        );
        let allowed = ChangeContext {
            private: PrivateOrigins::In(vec!["10.0.0.0/8".parse().unwrap()]),
            is_private_kept: false,
            members: Members::default(),
        };
        let conditional = (inside, Precondition::Anything);
        let planned = plan(&Snapshot::default(), &[conditional], &allowed, NOW_MS);
        assert!(planned.is_ok());
    }

    #[test]
    fn an_origin_that_points_back_at_the_cdn_is_rejected() {
        let nodes = [
            "http://{host}:8081",
            "http://edge-2.cdn.example.net:8080",
            "http://192.0.2.7:8080",
        ];
        let refused = |site: Site| {
            let before = with(&[Site::new(
                "w",
                &["*.w.test", "w.test"],
                &["http://o.example.com"],
            )]);
            let conditional = (put(site), Precondition::Anything);
            let planned = plan(&before, &[conditional], &context(&nodes), NOW_MS);
            planned.err().map(|refusal| refusal.to_string())
        };
        for (origin, message) in [
            ("http://o.example.com", None),
            ("http://a.test:8081", Some("a host of site \"a\"")),
            ("http://A.test:8080", Some("a host of site \"a\"")),
            ("http://a.test", None),
            ("http://x.w.test:8081", Some("a host of site \"w\"")),
            (
                "http://edge-2.cdn.example.net:8080",
                Some("requests would loop"),
            ),
            ("http://edge-2.cdn.example.net:9000", None),
            (
                "http://edge-2.cdn.example.net.:8080",
                Some("requests would loop"),
            ),
            (
                "http://[::ffff:192.0.2.7]:8080",
                Some("requests would loop"),
            ),
        ] {
            let found = refused(site("a", origin));
            match message {
                None => assert_eq!(found, None, "{origin}"),
                Some(message) => {
                    let found = found.unwrap_or_default();
                    assert!(found.contains(message), "{origin}: {found}");
                }
            }
        }
        // An origin with a different `host` is not a loop: its requests reach another virtual server at that address.
        let mut other = site("a", "http://a.test:8081");
        other.origins[0].host = Some("origin.a.test".into());
        assert_eq!(refused(other), None);
        // A catch-all site does not claim any particular host.
        let all = Site::new("a", &["*"], &["http://o.example.com:8081"]);
        assert_eq!(refused(all), None);
    }

    fn with_keys(keys: &str) -> SiteEdit {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o.example.com']\n";
        put(toml::from_str(&format!("{known}{keys}")).unwrap())
    }

    #[test]
    fn rules_have_the_same_origin_and_file_restrictions_as_their_site() {
        for (keys, message) in [
            (
                "[[rule]]\npath = '/a/'\norigins = ['http://10.0.0.1']",
                "a private address",
            ),
            (
                "[[rule]]\npath = '/a/'\norigins = ['http://192.0.2.7:8080']",
                "requests would loop",
            ),
            (
                "[[access]]\naction = 'deny'\naddresses_file = '/etc/list'",
                "not allowed through the API",
            ),
        ] {
            let edits = [(with_keys(keys), Precondition::Anything)];
            let context = context(&["http://192.0.2.7:8080"]);
            let refused = plan(&Snapshot::default(), &edits, &context, NOW_MS).unwrap_err();
            assert!(refused.to_string().contains(message), "{refused}");
        }
    }

    /// Returns a site for each key that names a file on the edges, with that key.
    fn with_file(file: &str) -> [(&'static str, SiteEdit); 3] {
        [
            (
                "ca_file",
                format!("ca_file = '{file}'\n[[rule]]\norigins = ['https://o.example.com']"),
            ),
            (
                "origin_header.value_file",
                format!("[origin_header]\nname = 'X-Secret'\nvalue_file = '{file}'"),
            ),
            (
                "access.addresses_file",
                format!("[[access]]\naction = 'deny'\naddresses_file = '{file}'"),
            ),
        ]
        .map(|(key, keys)| (key, with_keys(&keys)))
    }

    #[test]
    fn api_sites_name_files_in_one_directory_only() {
        for (file, is_allowed) in [
            ("/etc/cdn/api-files/a", true),
            ("/etc/cdn/secret", false),
            ("/etc/cdn/api-files/../secret", false),
            ("/etc/cdn/api-files/..", false),
            ("/etc/cdn/api-files/", false),
            ("/etc/cdn/api-files-old/a", false),
            ("etc/cdn/api-files/a", false),
            ("secret", false),
        ] {
            for action in [SiteAction::Put, SiteAction::Rollback { to: 1 }] {
                for (key, edit) in with_file(file) {
                    let edits = [(SiteEdit { action, ..edit }, Precondition::Anything)];
                    let refused = plan(&Snapshot::default(), &edits, &context(&[]), NOW_MS).err();
                    assert_eq!(refused.is_none(), is_allowed, "{key} = {file}: {refused:?}");
                    assert!(refused.is_none_or(|error| error.to_string().contains(key)));
                }
            }
        }
    }

    #[test]
    fn a_stored_site_keeps_its_file_but_cannot_name_another() {
        for ((key, stored), (_, other)) in with_file("/srv/a").into_iter().zip(with_file("/srv/b"))
        {
            let mut site = stored.site.unwrap();
            let records = [("a".to_owned(), Arc::new(Record::put(1, site.clone())))].into();
            let before = Snapshot::new(1, 1, &records, &PrivateOrigins::default()).unwrap();
            site.hosts.push("b.test".to_owned());
            for (edit, is_allowed) in [(put(site), true), (other, false)] {
                let planned = plan(
                    &before,
                    &[(edit, Precondition::Anything)],
                    &context(&[]),
                    NOW_MS,
                );
                assert_eq!(planned.is_ok(), is_allowed, "{key}");
            }
        }
    }
}
