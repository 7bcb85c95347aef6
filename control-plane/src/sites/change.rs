//! Validates site changes and computes the resulting registry. No I/O.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc};

use axum::http::Uri;
use crypto::secret::ClusterSecret;
use membership::node::NodeId;
use replica::fingerprint;
use settings::host::strip_brackets;
use site::{
    BadSite, SITES_MAX, Site, SiteMap, origin::Origin, private_origins::PrivateOrigins,
    switches::Switches,
};
use wire::{LastChange, SITES_BYTES_MAX, SiteAction};

use super::{
    defaults,
    snapshot::{Record, Records, SetRecord, Snapshot},
};
use crate::store::versions::next_version;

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
    /// Whether the edit may take the site from a configuration file.
    pub is_adoption: bool,
}

impl SiteEdit {
    /// Creates an edit that adds the normalized site, or replaces the site with the same name.
    pub(crate) fn put(site: Site, by: String) -> Self {
        Self {
            site: Some(site.normalized()),
            name: site.name,
            action: SiteAction::Put,
            by,
            is_adoption: false,
        }
    }

    /// Creates an edit that deletes the site `name`.
    pub(crate) fn delete(name: String, by: String) -> Self {
        Self {
            name,
            site: None,
            action: SiteAction::Delete,
            by,
            is_adoption: false,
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
#[derive(Clone, Debug)]
pub(crate) struct ChangeContext {
    /// The private origins that edges may connect to.
    pub private: PrivateOrigins,
    /// Whether `private` is only kept for existing sites, because the configuration lacks it.
    pub is_private_kept: bool,
    pub members: Members,
    pub secret: ClusterSecret,
}

#[cfg(test)]
impl Default for ChangeContext {
    fn default() -> Self {
        Self {
            private: PrivateOrigins::default(),
            is_private_kept: false,
            members: Members::default(),
            secret: ClusterSecret::random(),
        }
    }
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
        "site {name:?} is in the configuration file of {file}: change it there and reload that control plane, or hand it \
         over to the API and the control room with `control-plane sites adopt {name}`"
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
    let version = next_version(before.version(), now_ms);
    let mut changed = Records::new();
    let mut names = BTreeSet::new();
    for (edit, expected) in edits {
        if !names.insert(&edit.name) {
            return Err(SiteRejection::Duplicate(edit.name.clone()));
        }
        check_precondition(before, edit, expected)?;
        // Skip unchanged sites, so that the output of `sites show` can always be applied again.
        let leaves_file = before
            .record(&edit.name)
            .is_some_and(|one| one.is_orphan || edit.is_adoption && one.file().is_some());
        if before.site(&edit.name) == edit.site.as_ref() && !leaves_file {
            continue;
        }
        check_site(before, edit, context)?;
        let previous = before.last_change(&edit.name);
        // Only a file can bring an old definition back as if it were new.
        let from_file = before
            .record(&edit.name)
            .filter(|one| one.in_file_of.is_some());
        let replaced =
            from_file.and_then(|one| Some(fingerprint(one.site.as_deref()?, &context.secret)));
        let record = Record {
            version,
            at_ms: now_ms,
            changed: Some(LastChange::after(previous.as_ref(), replaced, now_ms)),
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
    let existing = before.record(name).ok_or_else(unknown)?;
    let record = Record {
        switches,
        changed: Some(existing.minor_change()),
        ..existing.clone()
    };
    let version = next_version(before.version(), now_ms);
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
    let after = if changed.is_empty() {
        before.clone()
    } else {
        before.changed(version, &changed, &context.private)?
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
    if let Some(file) = existing
        .and_then(Record::file)
        .filter(|_| !edit.is_adoption)
    {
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
        if context.is_private_kept {
            check_private_origins(site, &PrivateOrigins::default())?
        } else {
            check_private_origins(site, &context.private)?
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
/// which earlier releases accepted. It can name no socket on an edge.
pub(super) fn check_edge_files(site: &Site, current: Option<&Site>) -> Result<(), BadSite> {
    site.check_no_local_path()?;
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
pub(super) fn edge_files(site: &Site) -> Vec<(&'static str, &String)> {
    let header =
        (site.origin_header.iter()).map(|header| ("origin_header.value_file", &header.value_file));
    let lists = (site.access.iter()).map(|rule| ("access.addresses_file", &rule.addresses_file));
    let keys = header.chain(lists).chain([("ca_file", &site.ca_file)]);
    keys.filter_map(|(key, file)| Some((key, file.as_ref()?)))
        .collect()
}

/// Checks that a site submitted through the API has no private origins or services other than the allowed ones.
pub(super) fn check_private_origins(site: &Site, private: &PrivateOrigins) -> Result<(), BadSite> {
    for (field, origin) in site.servers() {
        private.allow(origin).map_err(|kind| {
            let reason = format!(
                "{:?} is {kind}{}",
                origin.name(),
                private_origin_hint(origin)
            );
            site.bad((field, reason))
        })?;
    }
    Ok(())
}

/// Returns the end of the error for a refused origin: how to allow it.
fn private_origin_hint(origin: &Origin) -> String {
    let is_only_private = PrivateOrigins::All(true).allow(origin).is_ok();
    let Some((host, _)) = origin.address().filter(|_| is_only_private) else {
        return "; use the server's own address".to_owned();
    };
    let networks = match normalize_host(&host).parse::<IpAddr>() {
        Ok(address) => format!("[\"{address}\"]"),
        Err(_) if host == "localhost" => "[\"127.0.0.1\", \"::1\"]".to_owned(),
        Err(_) => "true".to_owned(),
    };
    format!(
        ", which sites of the API and the control room may not use by default. If every edge reaches the server there, \
         add `allow_private = {networks}` under `[origins]` in the control plane's configuration file, and reload it. \
         Otherwise connect the server through a tunnel: `control-plane tunnels create NAME`"
    )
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
    match strip_brackets(host).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).to_owned(),
    }
}

#[cfg(test)]
mod tests;
