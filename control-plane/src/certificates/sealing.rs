//! Re-encrypts the stored private keys after the cluster secret has changed.

use crypto::sealed;
use tracing::{info, warn};

use super::{
    Certificates, CertificatesError,
    snapshot::{
        ACCOUNT_KEY, Account, CA_KEY, InternalCa, Snapshot, StoredCertificate, certificate_key,
    },
    unreadable,
};
use crate::store::{Change, CommitOutcome, Condition, json};

/// Number of keys re-encrypted per commit. It is small because certificates may be large.
const RESEAL_BATCH_SIZE: usize = 3;

impl Certificates {
    /// Re-encrypts all keys with the current secret. `term` is the lease that must still be held. On error, some keys
    /// are still encrypted with the old secret.
    pub(crate) async fn reseal(&self, term: Option<&Condition>) -> Result<(), CertificatesError> {
        let snapshot = self.snapshot();
        let (changes, damaged) = self.reseal_changes(&snapshot);
        let count = changes.len();
        for batch in changes.chunks(RESEAL_BATCH_SIZE) {
            // Keep the version of the certificate set: edges already have these private keys, and need not fetch them
            // again.
            let conditions = snapshot.conditions(term);
            if self.store.commit(conditions, batch.to_vec()).await? == CommitOutcome::Conflict {
                return Err(CertificatesError::Busy);
            }
        }
        if let Some(damaged) = damaged {
            return Err(damaged);
        }
        if count > 0 {
            info!(
                count,
                "all keys are encrypted with the current cluster secret; the old line can be removed from the secret \
                 file"
            );
        }
        Ok(())
    }

    /// Re-encrypts the keys that an older store or secret has left, because new edges know only the current secret. After
    /// a failure, the issuer tries again.
    pub(crate) async fn reseal_now(&self) {
        if let Err(error) = self.reseal(None).await {
            warn!(%error, "some keys are still encrypted with another cluster secret");
        }
    }

    /// Returns the changes that re-encrypt the keys, and an error if a key cannot be decrypted. Such a key does not
    /// hold up the others.
    fn reseal_changes(&self, snapshot: &Snapshot) -> (Vec<Change>, Option<CertificatesError>) {
        let secret = &self.secret;
        let mut damaged = None;
        let mut reseal = |context: &str, key: &str| {
            if sealed::is_current(secret, key) {
                return None;
            }
            match sealed::open(secret, context, key) {
                Ok(opened) => Some(sealed::seal(secret, context, &opened)),
                Err(reason) => {
                    damaged.get_or_insert_with(|| unreadable(context)(reason));
                    None
                }
            }
        };
        let mut changes = Vec::new();
        if let Some(account) = snapshot.account()
            && let Some(key) = reseal(ACCOUNT_KEY, &account.key)
        {
            let mut account = Account::clone(account);
            account.key = key;
            changes.push(Change::put(ACCOUNT_KEY, json(&account)));
        }
        if let Some(ca) = snapshot.internal_ca()
            && let Some(key) = reseal(CA_KEY, &ca.key)
        {
            let mut ca = InternalCa::clone(ca);
            ca.key = key;
            changes.push(Change::put(CA_KEY, json(&ca)));
        }
        for (id, stored) in snapshot.all() {
            if let Some(key) = reseal(id, &stored.key) {
                let mut stored = StoredCertificate::clone(stored);
                stored.key = key;
                changes.push(Change::put(certificate_key(id), json(&stored)));
            }
        }
        (changes, damaged)
    }
}
