//! The purges of an edge without a cluster, which numbers them itself and stores them like a control plane's.
//!
//! They are in log 0, which sorts before every control plane's log. If the edge joins a cluster, its own purges thus
//! stay in effect, and the cluster's cover all that it has stored. Their sequence numbers are times, so they keep
//! increasing if the files are lost.

use membership::node::NodeId;
use purge::{ALL_SITES, Mark, Position, Purge, PurgeTable, Record, Step};
use tracing::{info, warn};
use wire::{PurgeReceipt, PurgeState, PurgeStatus};

use super::{ApplyError, PurgeSource, Purges, journal::Journal};

const OWN_LOG: u64 = 0;

impl Purges {
    /// Checks whether this node is in no cluster, and so accepts purges itself.
    pub fn is_standalone(&self) -> bool {
        self.shared.source == PurgeSource::Itself
    }

    /// Applies a purge that `by` has sent to the standalone node `me`. Returns once it is on disk.
    ///
    /// # Errors
    ///
    /// The purge may be in effect, but would be lost in a restart.
    pub async fn accept(
        &self,
        purge: Purge,
        by: String,
        me: &NodeId,
    ) -> Result<PurgeStatus, ApplyError> {
        let taken_at = self.now_ms();
        // Concurrent purges may get the same position: each is still after that of all objects requested before it.
        let at = next_position(self.as_of(), taken_at);
        let record = Record {
            at,
            prev: 0,
            purge: purge.clone(),
            taken_at,
            by: by.clone(),
        };
        self.apply(vec![record], None).await?;
        info!(site = purge.site, scopes = purge.scopes.len(), by, "purged");
        let elapsed_ms = self.now_ms().saturating_sub(taken_at);
        Ok(PurgeStatus {
            seq: at.seq,
            log: at.log,
            site: purge.site,
            scopes: purge.scopes,
            soft: purge.soft,
            taken_at,
            by,
            complete: true,
            reason: None,
            elapsed_ms,
            nodes: vec![PurgeReceipt {
                node: me.clone(),
                state: PurgeState::Acknowledged,
                ms: Some(elapsed_ms),
                reason: None,
            }],
        })
    }

    /// Returns an object's position as this node's table must see it. To a standalone node, what it stored in a cluster
    /// is older than all its own purges.
    pub(super) fn comparable(&self, as_of: Position) -> Position {
        if self.is_standalone() && as_of.log != OWN_LOG {
            Position::default()
        } else {
            as_of
        }
    }
}

fn next_position(after: Position, now_ms: u64) -> Position {
    Position {
        log: OWN_LOG,
        seq: now_ms.max(after.seq + 1),
    }
}

/// Prepares a standalone node's table and files. Nobody can repeat the purges that it has lost, and those of a former
/// cluster cannot be ordered with its own, so a purge of everything replaces both.
pub(super) fn prepare(
    journal: &mut Journal,
    table: &mut PurgeTable,
    scopes_max: usize,
    now_ms: u64,
) {
    let was_in_cluster = table.applied().log != OWN_LOG || table.has_gap();
    let must_purge_all = if was_in_cluster {
        table.scopes() > 0 || !table.is_untouched(ALL_SITES, Position::default())
    } else {
        journal.was_incomplete()
    };
    if was_in_cluster {
        *table = PurgeTable::new(scopes_max);
    }
    if must_purge_all {
        warn!("the stored purges are incomplete or from a cluster; purging everything");
        table.apply(&Step {
            at: next_position(table.applied(), now_ms),
            prev: 0,
            site: ALL_SITES.to_owned(),
            soft: false,
            marks: vec![Mark::All],
        });
    }
    // Write a snapshot, so that each of the two files shows if the other is lost. After a failure, the next purge does.
    journal.fall_behind();
    if let Err(error) = journal.append(Vec::new(), || table.to_bytes()) {
        warn!(%error, "cannot write the purge snapshot");
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::{fs, path::Path, sync::Arc};

    use http::HeaderMap;
    use purge::{PurgeEffect, Scope};
    use runtime::clock::Clock;

    use super::*;
    use crate::{
        PurgeSubject,
        journal::{LOG, SNAPSHOT},
    };

    pub(crate) fn open(dir: &Path) -> Purges {
        open_as(PurgeSource::Itself, dir)
    }

    fn open_as(source: PurgeSource, dir: &Path) -> Purges {
        let opened = Purges::open(dir, None, 100, source, Arc::default(), Clock::system());
        opened.unwrap().0
    }

    fn purge_of(target: &str) -> Purge {
        Purge {
            site: "a".to_owned(),
            scopes: vec![Scope::Url(target.to_owned())],
            soft: false,
        }
    }

    async fn purge(purges: &Purges, target: &str) {
        let me = "me".parse().unwrap();
        let accepting = purges.accept(purge_of(target), String::new(), &me);
        assert!(accepting.await.unwrap().complete);
    }

    /// Applies the first purge of a control plane's log.
    async fn purge_in_cluster(purges: &Purges, target: &str) {
        let record = Record {
            at: Position { log: 7, seq: 1 },
            prev: 0,
            purge: purge_of(target),
            taken_at: 0,
            by: String::new(),
        };
        purges.apply(vec![record], None).await.unwrap();
    }

    fn is_purged(purges: &Purges, target: &str, as_of: Position) -> bool {
        let subject = PurgeSubject {
            site: "a",
            host: "a.test",
            target,
            rules: &Default::default(),
        };
        purges.verdict(subject, &HeaderMap::new(), as_of) == PurgeEffect::Purged
    }

    #[tokio::test]
    async fn a_purge_covers_only_its_earlier_objects_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let purges = open(dir.path());
        purge(&purges, "/a").await;
        let before = purges.as_of();
        purge(&purges, "/a").await;
        let after = purges.as_of();
        for purges in [purges, open(dir.path()), open(dir.path())] {
            assert!(is_purged(&purges, "/a", before));
            assert!(!is_purged(&purges, "/a", after));
            assert!(!is_purged(&purges, "/b", Position::default()));
        }
    }

    #[tokio::test]
    async fn no_object_returns_if_a_file_is_lost_or_damaged() {
        for (file, is_deleted) in [
            (LOG, true),
            (LOG, false),
            (SNAPSHOT, true),
            (SNAPSHOT, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            purge(&open(dir.path()), "/in-snapshot").await;
            purge(&open(dir.path()), "/in-log").await;
            if is_deleted {
                fs::remove_file(dir.path().join(file)).unwrap();
            } else {
                fs::write(dir.path().join(file), "damaged").unwrap();
            }
            for purges in [open(dir.path()), open(dir.path())] {
                for target in ["/in-snapshot", "/in-log"] {
                    assert!(is_purged(&purges, target, Position::default()), "{file}");
                    assert!(!is_purged(&purges, target, purges.as_of()), "{file}");
                }
            }
        }
    }

    #[tokio::test]
    async fn purges_stay_in_effect_when_the_node_joins_and_leaves_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let alone = open(dir.path());
        purge(&alone, "/a").await;
        let joined = open_as(PurgeSource::ControlPlane, dir.path());
        assert!(is_purged(&joined, "/a", Position::default()));
        purge_in_cluster(&joined, "/b").await;
        assert!(is_purged(&joined, "/b", alone.as_of()));
        assert!(!is_purged(&joined, "/c", alone.as_of()));

        let left = open(dir.path());
        assert!(is_purged(&left, "/b", Position { log: 7, seq: 0 }));
        let stored = left.as_of();
        assert!(!is_purged(&left, "/c", stored));
        purge(&left, "/c").await;
        assert!(is_purged(&left, "/c", stored));
    }
}
