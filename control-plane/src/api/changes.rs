//! `GET /v1/changes`: who did what and when, newest first. Most entries come from the [journal](crate::journal). Purges
//! come from the purge log. Changes made by older control plane versions are derived from the current sites and
//! certificates.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
    http::{HeaderMap, Method},
};
use purge::{Purge, Scope};
use serde::Deserialize;
use wire::{CertificateKind, PURGE_PAGE_MAX, PurgeStatus};

use super::{
    ApiError, App,
    authentication::sees_secrets,
    blocking,
    extract::bad_query,
    paths::Paths,
    purges::{RECEIPTS_MAX, recent},
    route::{Route, Values},
};
use crate::{
    access::rights::{Caller, Permission},
    journal::Entry,
    purge_log::receipts::{acknowledged, is_timed},
    sites::journal_entries,
};

/// The API path of the change list.
pub(crate) const CHANGES: &str = "/v1/changes";

/// Default number of entries per response.
const LIMIT_DEFAULT: usize = 100;
/// Maximum number of entries per response.
const LIMIT_MAX: usize = 1_000;
/// Maximum number of scopes shown in the entry for a purge.
const SCOPES_SHOWN_MAX: usize = 3;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, CHANGES, page, Permission::Read)
            .label("changes")
            .id("changes")
            .summary("Lists changes, newest first: sites, purges, certificates, edges that joined or left, and (for \
                 administrators) tokens.")
            .query("before", Values::From(0),
                "Return only entries before this time, in Unix milliseconds. For the next page, pass the time of the last \
                 entry.")
            .query("site", Values::Text, "Return only entries about this site, including its whole history.")
            .query("limit", Values::UpTo(LIMIT_MAX),
                "Maximum number of entries; 100 by default. Entries with the same time are never split across pages.")
            .returns::<Vec<Entry>>(200, "The changes.")
            .errors(&[400, 503]),
    ]
}

/// The query parameters that select changes.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangesQuery {
    /// Only changes before this time, in Unix milliseconds.
    before: Option<u64>,
    /// Only changes to this site.
    site: Option<String>,
    limit: Option<usize>,
}

/// Responds with a page of changes. The page includes all changes with its oldest timestamp, so that the next page can
/// start before that time.
async fn page(
    State(app): State<Arc<App>>,
    paths: Paths,
    caller: Caller,
    headers: HeaderMap,
    query: Result<Query<ChangesQuery>, QueryRejection>,
) -> Result<Json<Vec<Entry>>, ApiError> {
    let Query(query) = query.map_err(|error| bad_query(&error, &["before", "site", "limit"]))?;
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::out_of_range("limit", limit, LIMIT_MAX));
    }
    let here = app.clone();
    // With thousands of sites, this would block a runtime thread for too long.
    let mut entries = blocking(move || all(&here)).await?;
    if let Some(site) = &query.site {
        let of_site = app.sites.journal_entries(site).await?;
        entries.retain(|entry| entry.kind != "site" && entry.site.as_ref() == Some(site));
        entries.extend(of_site);
    }
    if caller.check(Permission::Admin, false).is_err() {
        entries.retain(|entry| !entry.is_confidential());
    }
    let mut entries = newest(entries, query.before, limit);
    if !sees_secrets(&caller, &headers) {
        entries.iter_mut().for_each(Entry::hide);
    }
    Ok(Json(paths.apply(entries)))
}

/// Returns the newest entries older than `before`. Among equal timestamps, the entry listed later counts as newer.
fn newest(mut entries: Vec<Entry>, before: Option<u64>, limit: usize) -> Vec<Entry> {
    entries.retain(|entry| before.is_none_or(|before| entry.at < before));
    entries.reverse();
    entries.sort_by_key(|entry| Reverse(entry.at));
    if let Some(last) = entries.get(limit - 1).map(|entry| entry.at) {
        let count = entries.partition_point(|entry| entry.at >= last);
        entries.truncate(count.min(LIMIT_MAX));
    }
    entries
}

/// Returns all known changes, unsorted.
fn all(app: &App) -> Vec<Entry> {
    let mut entries = app.journal.entries();
    let sites = app.sites.snapshot();
    let certificates = app.certificates.snapshot();
    let sites = sites.records();
    let sites =
        sites.filter_map(|record| Some(journal_entries::entry(record.name()?, record, false)));
    let certificates = certificates.all().map(|(id, certificate)| {
        let action = "added a certificate for";
        let name = CertificateKind::id(id).name();
        Entry::new(
            certificate.at_ms,
            &certificate.by,
            "certificate",
            action,
            name,
        )
    });
    let missing = missing_entries(&entries, sites.chain(certificates));
    entries.extend(missing);
    entries.extend(purges(app));
    entries
}

/// Returns the entries derived from the current state (`current`) that are missing from the journal.
fn missing_entries(journal: &[Entry], current: impl Iterator<Item = Entry>) -> Vec<Entry> {
    let mut known: BTreeMap<(&str, &str), Vec<&Entry>> = BTreeMap::new();
    for entry in journal {
        let about = known.entry((&entry.kind, &entry.subject));
        about.or_default().push(entry);
    }
    let missing = current.filter(|entry| {
        let about = known.get(&(&*entry.kind, &*entry.subject));
        !about.is_some_and(|all| all.iter().any(|known| known.is_same(entry)))
    });
    missing.collect()
}

/// Returns entries for the latest purges. The newest ones include how many edges have acknowledged them.
fn purges(app: &App) -> Vec<Entry> {
    let recent = recent(app, RECEIPTS_MAX).unwrap_or_default();
    let known: BTreeSet<u64> = recent.iter().map(|status| status.seq).collect();
    let older = app.purge_log.last(PURGE_PAGE_MAX).records.into_iter();
    let older = older.filter(|record| !known.contains(&record.at.seq));
    let older = older.map(|record| purge(record.taken_at, &record.by, &record.purge));
    recent.iter().map(purge_entry).chain(older).collect()
}

/// Builds the entry for a purge, including how many edges have acknowledged it.
pub(super) fn purge_entry(status: &PurgeStatus) -> Entry {
    let done = acknowledged(status);
    let all = status.nodes.len();
    let ms = status.elapsed_ms;
    let request = Purge {
        site: status.site.clone(),
        scopes: status.scopes.clone(),
        soft: status.soft,
    };
    let after = if is_timed(status) {
        format!(" after {ms} ms")
    } else {
        String::new()
    };
    Entry {
        note: (done > 0).then(|| format!("{done} of {all} edges{after}")),
        ..purge(status.taken_at, &status.by, &request)
    }
}

fn purge(at: u64, by: &str, purge: &Purge) -> Entry {
    let action = if purge.soft { "marked stale" } else { "purged" };
    let scopes = purge.scopes.iter().take(SCOPES_SHOWN_MAX);
    let mut scopes: Vec<_> = scopes
        .map(|scope| match scope {
            Scope::All => "everything".to_owned(),
            Scope::Prefix(prefix) => format!("{prefix}*"),
            Scope::Url(text) | Scope::Tag(text) => text.clone(),
        })
        .collect();
    let more = purge.scopes.len() - scopes.len();
    if more > 0 {
        scopes.push(format!("{more} more"));
    }
    Entry {
        site: Some(purge.site.clone()),
        ..Entry::new(at, by, "purge", action, &scopes.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use wire::{PurgeReceipt, PurgeState};

    use super::*;

    fn entry(at: u64, subject: &str) -> Entry {
        Entry::new(at, "ops", "site", "changed", subject)
    }

    #[test]
    fn a_page_includes_all_entries_with_its_oldest_timestamp() {
        let all = || [5, 9, 7, 7, 7, 1].map(|at| entry(at, "a")).to_vec();
        for (before, limit, times) in [
            (None, 1, &[9][..]),
            (None, 2, &[9, 7, 7, 7]),
            (Some(7), 2, &[5, 1]),
            (Some(7), 100, &[5, 1]),
            (Some(1), 100, &[]),
        ] {
            let page = newest(all(), before, limit);
            let page: Vec<_> = page.iter().map(|entry| entry.at).collect();
            assert_eq!(page, times, "{before:?} {limit}");
        }
    }

    #[test]
    fn journal_entries_are_not_duplicated() {
        let journal = [entry(5_000, "a"), entry(9_000, "a"), entry(9_000, "b")];
        let current = [entry(9_001, "a"), entry(5_000, "b"), entry(1, "c")];
        let missing = missing_entries(&journal, current.iter().cloned());
        assert_eq!(missing, current[1..]);
    }

    #[test]
    fn a_purge_shows_its_duration_if_known() {
        let note = |ms: Option<u64>| {
            let status = PurgeStatus {
                scopes: vec![Scope::All],
                elapsed_ms: ms.unwrap_or_default(),
                nodes: vec![PurgeReceipt {
                    node: "edge-1".parse().unwrap(),
                    state: PurgeState::Acknowledged,
                    ms,
                    reason: None,
                }],
                ..PurgeStatus::default()
            };
            purge_entry(&status).note.unwrap()
        };
        assert_eq!(note(Some(7)), "1 of 1 edges after 7 ms");
        assert_eq!(note(Some(0)), "1 of 1 edges after 0 ms");
        assert_eq!(note(None), "1 of 1 edges");
    }

    #[test]
    fn a_purge_names_its_first_scopes() {
        let scopes = [
            Scope::Tag("product-17".into()),
            Scope::Prefix("/sale/".into()),
            Scope::Url("/a".into()),
            Scope::Url("/b".into()),
        ];
        let request = |scopes: &[Scope]| Purge {
            site: "shop".into(),
            scopes: scopes.to_vec(),
            soft: false,
        };
        let reported = |scopes: &[Scope]| purge(1, "ops", &request(scopes)).subject;
        assert_eq!(reported(&scopes), "product-17, /sale/*, /a, 1 more");
        assert_eq!(reported(&[Scope::All]), "everything");
    }
}
