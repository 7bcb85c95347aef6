//! A recovery: the store takes the newest of each item from its sources. An edge that was not among them keeps what it
//! has, so a recovery can be repeated at any time.

use std::{collections::BTreeSet, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::info;
use wire::{Trust, Zone};

use super::{PREDECESSOR_KEY, discard_copies, sources::Skipped};
use crate::{
    api::{ApiError, App, blocking, nodes::wait_for_gossip, withdrawn},
    purge_log::known_edges,
    sites::{commit::write_in_batches, recovery::SiteChanges, stored::HISTORY_PREFIX},
    store::{
        Change,
        backup::{Backup, Sources},
    },
    trust::merged,
};

/// The key prefixes whose items a backup only adds to the store.
const ADDED_PREFIXES: [&str; 4] = [
    HISTORY_PREFIX,
    known_edges::KEY_PREFIX,
    "changes/",
    "deleted/",
];

/// The changes that a recovery makes in the store.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Recovery {
    /// The number of changed sites.
    pub sites: usize,
    /// The number of changed certificates.
    pub certificates: usize,
    /// The number of newly revoked and quarantined nodes.
    pub untrusted: usize,
    /// The differences, by site.
    #[serde(default)]
    pub site_changes: SiteChanges,
    /// A description of each other change.
    #[serde(default)]
    pub other_changes: Vec<String>,
    /// By edge, the reason why its copies were not used.
    #[serde(default)]
    pub skipped: Skipped,
    /// A DNS zone or record that an edge has and the configuration lacks, and how to fix that.
    #[serde(default)]
    pub zone_conflict: Option<String>,
}

/// Recovers the store, or with `is_dry_run` only reports what that would change.
pub(super) async fn run(
    app: &Arc<App>,
    sources: Sources,
    skipped: Skipped,
    is_dry_run: bool,
) -> Result<Recovery, ApiError> {
    let sources = Arc::new(sources);
    let sites = app.sites.preview_recovery(&sources).await;
    let sites = sites.map_err(ApiError::conflict)?;
    let planning = blocking({
        let certificates = app.certificates.clone();
        let sources = sources.clone();
        move || certificates.plan_recovery(&sources)
    });
    let certificates = planning.await??;
    let before = app.trust.snapshot();
    let lists = sources.trust_lists(None);
    let after = merged(&before, &lists, &app.config.secret);
    let ended = BTreeSet::from_iter(
        lists
            .iter()
            .chain([&*before])
            .flat_map(|list| list.withdrawn.clone()),
    );
    let tokens = app.keyring.lost_tokens(&sources.backup, &ended);
    let tokens = tokens.map_err(ApiError::conflict)?;

    let mut other_changes = certificates.notes.clone();
    other_changes.extend(sites.placeholder_notes());
    other_changes.extend(
        certificates
            .replacements
            .iter()
            .map(|(id, new)| format!("{} certificate {id}", new.as_ref().map_or('-', |_| '+'))),
    );
    other_changes.extend(trust_changes(&before, &after));
    other_changes.extend(tokens.iter().map(|token| {
        let state = if token.is_expired(app.clock.unix_ms()) {
            " (expired)"
        } else {
            ""
        };
        format!("+ token {}{state}", token.name)
    }));
    let recovery = Recovery {
        sites: sites.changes.len(),
        certificates: certificates.replacements.len(),
        untrusted: after
            .untrusted()
            .filter(|id| before.untrusted().all(|known| known != *id))
            .count(),
        site_changes: sites.changes,
        other_changes,
        skipped,
        zone_conflict: zone_conflict(
            app.certificates.snapshot().zone().map(Arc::as_ref),
            &sources,
        ),
    };
    if is_dry_run {
        return Ok(recovery);
    }

    app.store.set_behind_edges(true);
    withdrawn::enforce(app.clone(), ended).await;
    app.trust.recover(&lists, &app.config.secret).await?;
    // The sites come after their certificates, or new ones would be issued.
    app.certificates.recover(certificates, &sources.by).await?;
    app.sites
        .recover(&sources)
        .await
        .map_err(ApiError::conflict)?;
    add_missing(app, &sources.backup).await?;
    for token in &tokens {
        app.keyring.restore(token).await?;
    }
    if recovery.zone_conflict.is_none() && sites.placeholders.is_empty() {
        finish(app, &sources).await?;
    }
    info!(
        by = sources.by,
        recovery.sites, recovery.certificates, recovery.untrusted, "store recovered"
    );
    Ok(recovery)
}

/// Waits briefly until the edges follow the store again.
async fn finish(app: &App, sources: &Sources) -> Result<(), ApiError> {
    app.certificates.reseal_now().await;
    // An edge of release 0.3.0 cannot tell that the store is now newer than its copies.
    let has_older_release = sources
        .edges
        .values()
        .any(|copies| copies.site_changes.is_none());
    let mut known = app.known_edges.current(&app.topology()).into_keys();
    if has_older_release && known.all(|id| sources.edges.contains_key(&id)) {
        discard_copies(app).await?;
    }
    let sites = app.sites.snapshot().version();
    let certificates = app.certificates.snapshot().version();
    wait_for_gossip(app, |topology| {
        topology
            .live_edges()
            .all(|edge| edge.sites_version >= sites && edge.certificates_version >= certificates)
    })
    .await;
    app.store.set_behind_edges(false);
    app.doctor.request_check();
    Ok(())
}

/// Adds the histories and known edges of a backup that the store lacks, and the key of the control plane that made it.
async fn add_missing(app: &App, backup: &Backup) -> Result<(), ApiError> {
    if backup.items.is_empty() {
        return Ok(());
    }
    let mut missing = Vec::from_iter(backup.under(PREDECESSOR_KEY));
    for prefix in ADDED_PREFIXES {
        let (items, _) = app.store.list_all(prefix).await?;
        let known = BTreeSet::from_iter(items.into_iter().map(|item| item.key));
        missing.extend(
            backup
                .under(prefix)
                .filter(|(key, _)| !known.contains(*key)),
        );
    }
    let changes = Vec::from_iter(
        missing
            .into_iter()
            .map(|(key, value)| Change::put(key, value.clone())),
    );
    if !changes.is_empty() {
        write_in_batches(&app.store, &[], changes).await?;
    }
    Ok(())
}

/// Describes the changes of the untrusted nodes and of the tunnels. Pure.
fn trust_changes(before: &Trust, after: &Trust) -> Vec<String> {
    let entries = |list: &Trust| {
        let nodes = list
            .untrusted()
            .map(|id| (format!("untrusted node {id}"), 0));
        let tunnels = list
            .tunnels
            .iter()
            .map(|one| (format!("tunnel {}", one.name), one.created_at));
        BTreeSet::from_iter(nodes.chain(tunnels))
    };
    let before = entries(before);
    let after = entries(after);
    let removed = before
        .difference(&after)
        .map(|(name, _)| format!("- {name}"));
    let added = after
        .difference(&before)
        .map(|(name, _)| format!("+ {name}"));
    removed.chain(added).collect()
}

/// Describes how the zone of an edge is newer than the configured one. It cannot be imported, because the next start would
/// replace it with the configured one. Pure.
fn zone_conflict(own: Option<&Zone>, sources: &Sources) -> Option<String> {
    sources.edges.iter().find_map(|(id, copies)| {
        let zone = copies.zone.as_ref()?;
        let Some(own) = own else {
            return Some(format!(
                "{id} serves a zone that this control plane lacks: set dns.zone = {:?} and dns.name_servers = {:?}, \
                 and reload",
                zone.name, zone.name_servers
            ));
        };
        // Name every difference: once the file is edited, it no longer counts as older, and its records win.
        let mut steps = Vec::new();
        if own.revived_record(zone).is_some() {
            let remove = |name| format!("the zone file has a deleted DNS record of {name}: remove it");
            steps.extend(names_only_in(own, zone).into_iter().map(remove));
        }
        let add = |name| format!("{id} has a DNS record of {name} that the zone file lacks: add it");
        steps.extend(names_only_in(zone, own).into_iter().map(add));
        (!steps.is_empty()).then(|| {
            format!(
                "{}, and reload. If the file is right, run `control-plane restore --discard` while all edges are online",
                steps.join("; ")
            )
        })
    })
}

/// Returns the names of the records of `zone` that `other` lacks.
fn names_only_in<'z>(zone: &'z Zone, other: &Zone) -> BTreeSet<&'z str> {
    let others = BTreeSet::from_iter(&other.records);
    let lacking = zone.records.iter().filter(|one| !others.contains(one));
    lacking.map(|record| record.name.as_str()).collect()
}
