//! Election of the control plane that orders certificates: the holder of a lease in the store.
//!
//! The holder renews `certificates/lease` every 3 s. Another control plane takes over when it has seen no renewal for
//! `EXPIRES_AFTER` by its own clock, so clocks need not agree. A takeover also writes `certificates/term`. Each of the
//! holder's changes is conditional on the term still being its own, so a holder that was paused for a while cannot
//! change anything after a takeover.

use std::time::Duration;

use bytes::Bytes;
use membership::node::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::store::{Change, CommitOutcome, Condition, Store, StoreError, json};

/// Store key of the lease, which the holder renews.
const LEASE: &str = "certificates/lease";
/// Store key of the lease term, which changes when the lease is acquired, but not when it is renewed.
const TERM: &str = "certificates/term";
/// Interval between renewals, and between checks of another holder's lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// Time without a renewal after which another control plane takes over.
const EXPIRES_AFTER: Duration = Duration::from_secs(15);
/// Time without a successful renewal after which the holder stops, before another control plane takes over.
const STOPS_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
struct LeaseRecord {
    holder: String,
}

/// The right to order certificates, for as long as it is renewed.
#[derive(Debug)]
pub(crate) struct Lease {
    store: Store,
    /// The value of [`LEASE`]: the name of this control plane.
    value: Bytes,
    revision: u64,
    term: Condition,
}

impl Lease {
    /// Waits until no other control plane holds the lease, and acquires it.
    pub(crate) async fn acquire(store: &Store, me: &NodeId) -> Self {
        // The revision of another holder's lease, and when that revision was first seen.
        let mut seen: Option<(u64, Instant)> = None;
        loop {
            match Self::try_acquire(store, me, &mut seen).await {
                Ok(Some(lease)) => return lease,
                Ok(None) => {}
                Err(error) => debug!(%error, "cannot read the certificate ordering lease"),
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    async fn try_acquire(
        store: &Store,
        me: &NodeId,
        seen: &mut Option<(u64, Instant)>,
    ) -> Result<Option<Self>, StoreError> {
        let found = store.get(LEASE).await?;
        let revision = found.as_ref().map_or(0, |item| item.revision);
        let holder = found.and_then(|item| serde_json::from_slice::<LeaseRecord>(&item.value).ok());
        if let Some(holder) = &holder
            // A lease in our own name is from before a restart: control plane names are unique.
            && holder.holder != me.as_str()
        {
            let since = match *seen {
                Some((known, since)) if known == revision => since,
                _ => {
                    *seen = Some((revision, Instant::now()));
                    return Ok(None);
                }
            };
            if since.elapsed() < EXPIRES_AFTER {
                return Ok(None);
            }
        }
        let value = json(&LeaseRecord {
            holder: me.to_string(),
        });
        let changes = vec![
            Change::put(LEASE, value.clone()),
            Change::put(TERM, value.clone()),
        ];
        let condition = vec![Condition::at(LEASE, revision)];
        Ok(match store.commit(condition, changes).await? {
            CommitOutcome::Conflict => None,
            CommitOutcome::At(revision) => {
                let former = holder.map(|one| one.holder);
                info!(former, "acquired the certificate ordering lease");
                Some(Self {
                    store: store.clone(),
                    value,
                    revision,
                    term: Condition::at(TERM, revision),
                })
            }
        })
    }

    /// Returns the condition that the holder adds to each commit, so that the commit fails if the lease is lost.
    pub(crate) fn term(&self) -> Condition {
        self.term.clone()
    }

    /// Renews the lease until it is lost. A store that only this process can open needs no renewal.
    pub(crate) async fn renew(&mut self) {
        if !self.store.is_shared() {
            return std::future::pending().await;
        }
        let mut renewed = Instant::now();
        loop {
            sleep(RENEW_INTERVAL).await;
            let condition = vec![Condition::at(LEASE, self.revision)];
            let change = vec![Change::put(LEASE, self.value.clone())];
            let reason = match self.store.commit(condition, change).await {
                Ok(CommitOutcome::At(revision)) => {
                    self.revision = revision;
                    renewed = Instant::now();
                    continue;
                }
                Ok(CommitOutcome::Conflict) => "another control plane has taken it".to_owned(),
                Err(_) if renewed.elapsed() < STOPS_AFTER => continue,
                Err(error) => error.to_string(),
            };
            warn!(reason, "lost the certificate ordering lease");
            return;
        }
    }

    /// Releases the lease, so that another control plane need not wait until it expires.
    pub(crate) async fn release(self) {
        let condition = vec![Condition::at(LEASE, self.revision)];
        let released = self
            .store
            .commit(condition, vec![Change::delete(LEASE)])
            .await;
        if let Err(error) = released {
            debug!(%error, "cannot release the certificate ordering lease; it will expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    #[tokio::test]
    async fn the_lease_has_one_holder_and_an_old_term_cannot_commit() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let first = Lease::acquire(&store, &id("a")).await;
        let mut seen = None;
        let second = Lease::try_acquire(&store, &id("b"), &mut seen)
            .await
            .unwrap();
        assert!(second.is_none());
        // After a restart, the same control plane acquires the lease immediately.
        let again = Lease::acquire(&store, &id("a")).await;
        let change = |lease: &Lease| {
            let put = vec![Change::put("certificates/x", "1")];
            store.commit(vec![lease.term()], put)
        };
        assert_eq!(change(&first).await.unwrap(), CommitOutcome::Conflict);
        assert!(matches!(
            change(&again).await.unwrap(),
            CommitOutcome::At(_)
        ));
        again.release().await;
        let second = Lease::try_acquire(&store, &id("b"), &mut seen)
            .await
            .unwrap();
        assert!(second.is_some());
    }

    #[tokio::test]
    async fn an_unrenewed_lease_expires() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let _first = Lease::acquire(&store, &id("a")).await;
        let revision = store.get(LEASE).await.unwrap().unwrap().revision;
        let since = Instant::now().checked_sub(EXPIRES_AFTER).unwrap();
        for (revision, since, taken) in [
            (revision, Instant::now(), false),
            // The holder has renewed the lease since the last check, so it cannot be taken over.
            (revision - 1, since, false),
            (revision, since, true),
        ] {
            let mut seen = Some((revision, since));
            let lease = Lease::try_acquire(&store, &id("b"), &mut seen)
                .await
                .unwrap();
            assert_eq!(lease.is_some(), taken);
        }
    }
}
