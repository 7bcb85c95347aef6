//! The cluster's certificates. They are kept in the store with encrypted (sealed) private keys, ordered or issued by
//! one control plane at a time, and distributed to edges.
//!
//! The store has `certificates/now/ID` for each certificate, and `certificates/set` with the version of the whole set.
//! A change is committed only if `certificates/set` is unchanged. The same prefix also holds the order records
//! (`certificates/orders/HOST`), requests for immediate renewal (`certificates/wishes/ID`), the ACME account key, the
//! internal CA, and the lease of the control plane that orders (`certificates/lease`). Control planes of the first
//! preview release ignore this prefix.
//!
//! - [`snapshot`] (pure): the stored form of a certificate, and a snapshot of all certificates;
//! - [`needs`] (pure): the certificates that sites need, and those that no CA can issue;
//! - [`unused`] (pure): the certificates that no site needs any more;
//! - [`status`] (pure): the status of each certificate, with advice for the operator;
//! - [`upload`] (pure): validation of uploaded certificates;
//! - [`lease`]: elects the control plane that orders; [`issuer`]: orders certificates;
//! - [`challenges`]: the DNS zone, and the challenges in it;
//! - [`sealing`]: re-encrypts keys after the cluster secret has changed;
//! - [`recovery`]: merges the certificates of a backup and of the edges into the store;
//! - [`identities`]: the certificates that this control plane uses for its own TLS listener.
//!
//! **Invariant:** private keys leave the store only encrypted, and the API has no way to read one.

mod challenges;
pub(crate) mod identities;
pub(crate) mod issuer;
mod lease;
pub(crate) mod needs;
mod recovery;
mod sealing;
mod snapshot;
pub(crate) mod status;
mod unused;
pub(crate) mod upload;

use std::sync::Arc;

use certificate::Certificate;
use crypto::{
    sealed::{self, UnsealError},
    secret::ClusterSecret,
};
use replica::prune_deletions;
use runtime::clock::Clock;
use serde::de::DeserializeOwned;
use tokio::{sync::watch, time::sleep};
use tracing::{error, info};
use wire::{CERTIFICATES_MAX, CertificateKind, LastChange, LastChanges};

use self::snapshot::{
    KEY_PREFIX, RenewalRequest, SET_KEY, SetVersion, Snapshot, StoredCertificate, certificate_key,
    renewal_key,
};
use crate::{
    journal::{Entry, add_to_commit},
    sites::change::Precondition,
    store::{
        Change, CommitOutcome, Condition, Store, StoreError, json,
        mirror::{self, Mirror, wait_until},
        update,
        versions::{Document, next_version},
    },
};

/// The reason why certificates cannot be changed or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificatesError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A stored item cannot be read.
    #[error("{key} in the store cannot be read: {reason}")]
    Damaged {
        /// The item's store key.
        key: String,
        /// The reason why the item cannot be read.
        reason: String,
    },
    /// Too many conflicts with other changes.
    #[error("the certificates were changed concurrently; try again")]
    Busy,
    /// The limit of [`CERTIFICATES_MAX`] certificates is reached.
    #[error("the limit of {CERTIFICATES_MAX} certificates is reached")]
    TooMany,
    /// Another control plane has taken over the lease for ordering certificates.
    #[error("another control plane has taken over certificate ordering")]
    LeaseLost,
    /// The precondition does not hold.
    #[error(
        "certificate {id:?} is at version {version}, not the expected one; reload it and try again"
    )]
    Outdated {
        /// The certificate's ID.
        id: String,
        /// The certificate's current version; 0 if it does not exist.
        version: u64,
    },
    /// There is no such certificate.
    #[error("no certificate {0:?}")]
    Unknown(String),
}

/// A cloneable handle to the cluster's certificates.
#[derive(Clone, Debug)]
pub(crate) struct Certificates {
    store: Store,
    secret: ClusterSecret,
    clock: Clock,
    snapshots: Arc<watch::Sender<Arc<Snapshot>>>,
}

/// A certificate's ID and its new value; `None` deletes the certificate.
pub(crate) type Replacement = (String, Option<Certificate>);

impl Certificates {
    /// Reads the certificates from the store.
    pub(crate) async fn open(
        store: Store,
        secret: ClusterSecret,
        clock: Clock,
    ) -> Result<Self, CertificatesError> {
        let (snapshot, _) = load(&store).await?;
        Ok(Self {
            store,
            secret,
            clock,
            snapshots: Arc::new(watch::Sender::new(Arc::new(snapshot))),
        })
    }

    /// Returns the latest snapshot.
    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        self.snapshots.borrow().clone()
    }

    /// Subscribes to new snapshots.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.subscribe()
    }

    /// Watches the store for changes by any control plane, until the future is dropped.
    pub(crate) async fn run(self) {
        mirror::run(self.store.clone(), self).await;
    }

    /// Replaces, adds or deletes certificates in one commit, and returns the version of the last one. The commit also
    /// includes the changes in `extra_changes`. `term` is the lease that must still be held. On error, nothing is
    /// changed.
    pub(crate) async fn change(
        &self,
        replacements: Vec<Replacement>,
        by: &str,
        expected: Option<&Precondition>,
        extra_changes: Vec<Change>,
        term: Option<&Condition>,
    ) -> Result<u64, CertificatesError> {
        self.change_at(
            replacements,
            &LastChanges::new(),
            by,
            expected,
            extra_changes,
            term,
        )
        .await
    }

    /// Commits changes to items other than certificates, under a new version of the set, so that edges fetch it.
    pub(crate) async fn change_items(
        &self,
        changes: Vec<Change>,
        term: Option<&Condition>,
    ) -> Result<u64, CertificatesError> {
        self.change(Vec::new(), "", None, changes, term).await
    }

    /// Like [`Certificates::change`], with the original `times` of recovered certificates and deletions.
    async fn change_at(
        &self,
        replacements: Vec<Replacement>,
        times: &LastChanges,
        by: &str,
        expected: Option<&Precondition>,
        extra_changes: Vec<Change>,
        term: Option<&Condition>,
    ) -> Result<u64, CertificatesError> {
        update(CertificatesError::Busy, || async {
            let before = self.snapshot();
            if let Some(expected) = expected {
                let mut ids = replacements.iter().map(|(id, _)| id);
                ids.try_for_each(|id| check(&before, id, expected))?;
            }
            let (stored, version) = self.store_changes(&before, &replacements, times, by)?;
            let mut changes: Vec<_> = extra_changes.iter().cloned().chain(stored).collect();
            // The certificates of one commit have consecutive versions.
            let first = version - replacements.len().saturating_sub(1) as u64;
            changes.push(
                self.store
                    .gap_record(Document::Certificates, before.version(), first)
                    .await?,
            );
            add_to_commit(
                &mut changes,
                &self.journal_entries(&before, &replacements, by),
            );
            match self.store.commit(before.conditions(term), changes).await? {
                CommitOutcome::At(_) => {
                    for (id, certificate) in &replacements {
                        let until_s = certificate.as_ref().map(Certificate::not_after_s);
                        info!(
                            id,
                            by,
                            version,
                            valid_until_s = until_s,
                            "certificate changed"
                        );
                    }
                    // The change is committed even if the watch does not report it in time.
                    wait_until(self.subscribe(), |now| now.version() >= version).await;
                    return Ok(Some(version));
                }
                CommitOutcome::Conflict => {
                    if let Some(term) = term
                        && !self.holds(term).await?
                    {
                        return Err(CertificatesError::LeaseLost);
                    }
                    if !wait_until(self.subscribe(), |now| now.revision() > before.revision()).await
                    {
                        return Err(CertificatesError::Busy);
                    }
                }
            }
            Ok(None)
        })
        .await
    }

    /// Asks the control plane that holds the lease to renew a certificate immediately.
    pub(crate) async fn renew(&self, id: &str, by: &str) -> Result<(), CertificatesError> {
        let wanted = RenewalRequest {
            version: self.snapshot().get(id).map_or(0, |stored| stored.version),
            at_ms: self.clock.unix_ms(),
            by: by.to_owned(),
        };
        self.store.put(&renewal_key(id), json(&wanted)).await?;
        info!(id, by, "immediate certificate renewal requested");
        // The request is stored even if the watch does not report it in time. It may also be fulfilled immediately.
        wait_until(self.subscribe(), |now| {
            let is_new = now
                .get(id)
                .is_some_and(|stored| stored.version != wanted.version);
            let renewal = now.renewal(id);
            is_new || renewal.is_some_and(|renewal| renewal.at_ms >= wanted.at_ms)
        })
        .await;
        Ok(())
    }

    /// Returns the changes that write `replacements` to the store, and the version of the last certificate.
    fn store_changes(
        &self,
        before: &Snapshot,
        replacements: &[Replacement],
        times: &LastChanges,
        by: &str,
    ) -> Result<(Vec<Change>, u64), CertificatesError> {
        let is_added = |(id, new): &&Replacement| new.is_some() && before.get(id).is_none();
        if before.len() + replacements.iter().filter(is_added).count() > CERTIFICATES_MAX {
            return Err(CertificatesError::TooMany);
        }
        let at_ms = self.clock.unix_ms();
        let first = next_version(before.version(), at_ms);
        let mut changes = Vec::new();
        let mut deleted = before.deleted.clone();
        deleted.extend(
            times
                .iter()
                .filter(|(_, time)| time.is_deletion)
                .map(|(id, time)| (id.clone(), time.clone())),
        );
        for (version, (id, certificate)) in (first..).zip(replacements) {
            // A deletion concerns only the certificate that this store knows.
            let earliest_ms = certificate.as_ref().map_or(0, |_| at_ms);
            let next_ms = LastChange::time_after(before.last_change(id).as_ref(), earliest_ms);
            let at_ms = times.get(id).map_or(next_ms, |time| time.at_ms);
            changes.push(match certificate {
                None => {
                    deleted.insert(id.clone(), LastChange::deletion(at_ms));
                    Change::delete(certificate_key(id))
                }
                Some(certificate) => {
                    deleted.remove(id);
                    let key = sealed::seal(&self.secret, id, certificate.key().as_bytes());
                    let stored = StoredCertificate::new(certificate, key, version, at_ms, by);
                    Change::put(certificate_key(id), json(&stored))
                }
            });
            if before.has_renewal(id) {
                changes.push(Change::delete(renewal_key(id)));
            }
        }
        // A change of only the account key or the zone needs a version too, so that edges fetch it.
        let version = first + replacements.len().saturating_sub(1) as u64;
        prune_deletions(&mut deleted);
        changes.push(Change::put(SET_KEY, json(&SetVersion { version, deleted })));
        Ok((changes, version))
    }

    /// Builds the journal entries for these changes.
    fn journal_entries(
        &self,
        before: &Snapshot,
        replacements: &[Replacement],
        by: &str,
    ) -> Vec<Entry> {
        let at_ms = self.clock.unix_ms();
        let entry = |(id, certificate): &Replacement| {
            let action = match (before.get(id), certificate) {
                (_, None) => "deleted the certificate of",
                (None, Some(_)) => "added a certificate for",
                (Some(_), Some(_)) => "renewed the certificate of",
            };
            Entry::new(
                at_ms,
                by,
                "certificate",
                action,
                CertificateKind::id(id).name(),
            )
        };
        replacements.iter().map(entry).collect()
    }

    /// Checks whether a commit condition currently holds.
    async fn holds(&self, condition: &Condition) -> Result<bool, StoreError> {
        let item = self.store.get(&condition.key).await?;
        Ok(item.map_or(0, |item| item.revision) == condition.revision)
    }

    /// Decrypts a stored certificate's private key, and returns the certificate with it.
    pub(crate) fn decrypt(
        &self,
        id: &str,
        stored: &StoredCertificate,
    ) -> Result<Certificate, CertificatesError> {
        let key = self.decrypt_text(id, &stored.key);
        let key = key.map_err(unreadable(&certificate_key(id)))?;
        Certificate::read(&stored.chain, &key).map_err(unreadable(&certificate_key(id)))
    }

    fn decrypt_text(&self, context: &str, text: &str) -> Result<String, UnsealError> {
        let opened = sealed::open(&self.secret, context, text)?;
        String::from_utf8(opened).map_err(|_| UnsealError::Malformed)
    }
}

impl Mirror for Certificates {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = Snapshot;
    type Error = CertificatesError;

    async fn load(&self) -> Result<(Snapshot, u64), CertificatesError> {
        load(&self.store).await
    }

    async fn start(&self, snapshot: &mut Snapshot) -> Result<(), CertificatesError> {
        self.snapshots.send_replace(Arc::new(snapshot.clone()));
        Ok(())
    }

    async fn apply(
        &self,
        snapshot: &mut Snapshot,
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), CertificatesError> {
        if snapshot.apply(revision, changes).map_err(damaged)? {
            self.snapshots.send_replace(Arc::new(snapshot.clone()));
        }
        Ok(())
    }

    async fn recover(&mut self, error: Option<CertificatesError>) {
        if let Some(error) = error {
            error!(%error, "cannot watch certificates in the store; using the last known set");
            sleep(mirror::RETRY_DELAY).await;
        }
    }
}

fn check(before: &Snapshot, id: &str, expected: &Precondition) -> Result<(), CertificatesError> {
    let found = before.get(id).map(|stored| stored.version);
    let id = id.to_owned();
    match expected {
        expected if expected.holds(found) => Ok(()),
        Precondition::Present => Err(CertificatesError::Unknown(id)),
        _ => {
            let version = found.unwrap_or(0);
            Err(CertificatesError::Outdated { id, version })
        }
    }
}

fn damaged((key, reason): (String, String)) -> CertificatesError {
    CertificatesError::Damaged { key, reason }
}

/// Returns a function that builds the error for the unreadable item `key` from a reason.
fn unreadable<E: ToString>(key: &str) -> impl FnOnce(E) -> CertificatesError {
    move |reason| damaged((key.to_owned(), reason.to_string()))
}

/// Loads all certificates, and returns them with the revision to watch from.
async fn load(store: &Store) -> Result<(Snapshot, u64), CertificatesError> {
    let listed = store.list_with_head(KEY_PREFIX, SET_KEY).await?;
    let (_, items, revision) = listed.ok_or(CertificatesError::Busy)?;
    let mut snapshot = Snapshot::default();
    for item in items {
        snapshot
            .put(&item.key, &item.value, item.revision)
            .map_err(damaged)?;
    }
    Ok((snapshot, revision))
}

/// Reads an item and its revision directly from the store, bypassing the snapshot.
async fn read<T: DeserializeOwned>(
    store: &Store,
    key: &str,
) -> Result<Option<(T, u64)>, CertificatesError> {
    let Some(item) = store.get(key).await? else {
        return Ok(None);
    };
    let value = serde_json::from_slice(&item.value).map_err(unreadable(key))?;
    Ok(Some((value, item.revision)))
}

#[cfg(test)]
mod tests;
