//! Purges that only other edges have reported, while no control plane is reachable. They take effect on this node only:
//! they are not written to disk or passed on, and do not advance this node's log position.
//!
//! A dishonest edge could give a purge any log position. So these purges are compared by time: objects fetched before a
//! purge was accepted are invalid. They may invalidate too much, which costs a fetch.

use std::sync::{PoisonError, atomic::Ordering};

use http::HeaderMap;
use purge::{Canonicalizer, Position, PurgeEffect, PurgeTable, Record, Step};
use runtime::task::spawn_blocking;

use super::{PurgeSubject, Purges, Shared, validity::query_table};

/// Maximum number of scopes. Beyond it, older objects of the site with the most scopes count as purged.
pub(super) const SCOPES_MAX: usize = 100_000;
/// The assumed maximum clock skew between nodes; a node with more is reported.
const CLOCK_SKEW_MAX_MS: u64 = 5_000;

impl Purges {
    /// Applies purges that another edge has reported.
    pub async fn apply_unconfirmed(&self, records: Vec<Record>) {
        if records.is_empty() {
            return;
        }
        let purges = self.clone();
        // Hashing a million scopes takes too long for a runtime thread.
        let taking = spawn_blocking(move || purges.shared.apply_unconfirmed(&records));
        // Aborted only when the process is about to end.
        let _ = taking.await;
    }

    /// Returns the effect of unconfirmed purges on a response with these headers, fetched at `fetched_ms` (Unix
    /// milliseconds).
    pub fn unconfirmed(
        &self,
        subject: PurgeSubject<'_>,
        headers: &HeaderMap,
        fetched_ms: u64,
    ) -> PurgeEffect {
        let table = &self.shared.unconfirmed;
        let fetched = time_position(fetched_ms);
        let is_untouched = {
            let table = table.read().unwrap_or_else(PoisonError::into_inner);
            table.is_untouched(subject.site, fetched)
        };
        if is_untouched {
            PurgeEffect::Valid
        } else {
            query_table(table, subject, headers, fetched, PurgeTable::judge)
        }
    }
}

impl Shared {
    fn apply_unconfirmed(&self, records: &[Record]) {
        let sites = self.sites.load();
        let now_ms = self.clock.unix_ms();
        for record in records {
            let step = dated(record, &**sites, now_ms);
            let is_new = {
                let table = self.unconfirmed.write();
                let mut table = table.unwrap_or_else(PoisonError::into_inner);
                table.apply(&step)
            };
            if is_new {
                // Force every entry to be checked again.
                self.generation.fetch_add(1, Ordering::Release);
            }
        }
    }
}

/// Wraps a time in Unix milliseconds as a log position.
fn time_position(ms: u64) -> Position {
    Position { log: 1, seq: ms }
}

/// Converts a purge record to a table update that uses the time of the purge as its log position, so that repeated
/// reports of it change nothing.
fn dated(record: &Record, naming: &impl Canonicalizer, now_ms: u64) -> Step {
    let taken_ms = record.taken_at.saturating_add(CLOCK_SKEW_MAX_MS);
    Step {
        // A purge must not affect objects that are fetched in the future.
        at: time_position(taken_ms.min(now_ms)),
        prev: 0,
        ..Step::of(record, naming)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cache::key::KeyRules;
    use http::HeaderValue;
    use purge::{Purge, Scope};
    use runtime::clock::Clock;

    use super::*;

    fn record(seq: u64, scope: Scope, taken_at: u64) -> Record {
        Record {
            at: Position { log: u64::MAX, seq },
            prev: 0,
            purge: Purge {
                site: "a".into(),
                scopes: vec![scope],
                soft: false,
            },
            taken_at,
            by: String::new(),
        }
    }

    /// The log positions that the peers claim do not matter.
    #[tokio::test]
    async fn purges_from_peers_invalidate_older_objects_without_advancing_the_position() {
        let dir = tempfile::tempdir().unwrap();
        let (purges, _) = Purges::open(
            dir.path(),
            None,
            100,
            crate::PurgeSource::ControlPlane,
            Arc::default(),
            Clock::system(),
        )
        .unwrap();
        let now_ms = purges.now_ms();
        let early = now_ms - 3_600_000;
        let late = now_ms + 3_600_000;
        let records = vec![
            record(1, Scope::Url("/old".into()), early),
            record(2, Scope::Tag("t".into()), now_ms),
            record(u64::MAX, Scope::Url("/lie".into()), late),
        ];
        let rules = KeyRules::default();
        let mut tagged = HeaderMap::new();
        tagged.insert("surrogate-key", HeaderValue::from_static("s t"));
        let verdict = |target, headers: &HeaderMap, fetched_ms| {
            let site = "a";
            let host = "a.test";
            let rules = &rules;
            let subject = PurgeSubject {
                site,
                host,
                target,
                rules,
            };
            purges.unconfirmed(subject, headers, fetched_ms)
        };
        // Applying the same purges again changes nothing.
        for _ in 0..2 {
            purges.apply_unconfirmed(records.clone()).await;
            let none = HeaderMap::new();
            let later_ms = purges.now_ms() + 1;
            for (target, headers, fetched_ms, expected) in [
                ("/old", &none, early, PurgeEffect::Purged),
                ("/old", &none, early + CLOCK_SKEW_MAX_MS, PurgeEffect::Valid),
                ("/new", &none, early, PurgeEffect::Valid),
                ("/new", &tagged, early, PurgeEffect::Purged),
                ("/new", &tagged, later_ms, PurgeEffect::Valid),
                ("/lie", &none, early, PurgeEffect::Purged),
                ("/lie", &none, later_ms, PurgeEffect::Valid),
            ] {
                let found = verdict(target, headers, fetched_ms);
                assert_eq!(found, expected, "{target} {fetched_ms}");
            }
        }
        assert_eq!(purges.as_of(), Position::default());
        assert!(purges.page(0, 0, 10).records.is_empty());
    }
}
