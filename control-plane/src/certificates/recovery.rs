//! Merges the certificates of a backup and of the edges into the store.

use certificate::Certificate;
use replica::{Replica, decrypt_certificate};
use wire::{LastChange, LastChanges};

use super::{
    Certificates, CertificatesError, Replacement, damaged, read,
    snapshot::{ACCOUNT_KEY, CA_KEY, InternalCa, KEY_PREFIX, Snapshot},
};
use crate::store::{Change, Condition, backup::Sources, json};

/// Number of certificates stored per commit. It is small because certificates may be large.
const CERTIFICATES_PER_COMMIT: usize = 3;

/// The changes of a recovery.
pub(crate) struct Plan {
    pub replacements: Vec<Replacement>,
    times: LastChanges,
    /// The changes of the internal CA and the ACME account.
    keys: Vec<Change>,
    /// A description of each of these.
    pub notes: Vec<String>,
}

impl Certificates {
    /// Returns the changes that give the store the best of each certificate in `sources`. Blocking.
    pub(crate) fn plan_recovery(&self, sources: &Sources) -> Result<Plan, CertificatesError> {
        let mut backup = Snapshot::default();
        for (key, value) in sources.backup.under(KEY_PREFIX) {
            backup.put(key, value.as_bytes(), 0).map_err(damaged)?;
        }
        let snapshot = self.snapshot();
        let now_s = self.clock.unix_ms() / 1000;
        let ca = snapshot.internal_ca().and_then(|ca| ca.age());
        let own = self.replica(&snapshot);
        let mut merged = own.clone();
        merged.merge(&self.replica(&backup), ca.as_ref(), now_s);
        for copies in sources.edges.values() {
            let all = copies.certificates.iter();
            let items = all.filter_map(|one| {
                Some((one.id.clone(), decrypt_certificate(one, &self.secret).ok()?))
            });
            let version = copies.certificates.first().map_or(0, |one| one.version);
            let changes = copies.certificate_changes.clone();
            merged.merge(
                &Replica::new(items.collect(), changes, version.saturating_add(1)),
                ca.as_ref(),
                now_s,
            );
        }
        let differs = |id: &&String| match merged.items.get(*id) {
            Some(new) => own.items.get(*id) != Some(new),
            None => snapshot.get(id).is_some(),
        };
        let replacements = merged
            .changes
            .keys()
            .filter(differs)
            .map(|id| (id.clone(), merged.items.get(id).cloned()));
        let mut plan = Plan {
            replacements: replacements.collect(),
            times: merged.changes,
            keys: Vec::new(),
            notes: Vec::new(),
        };
        self.plan_keys(&snapshot, &backup, &mut plan);
        Ok(plan)
    }

    /// Chooses the oldest usable CA, whose root clients have installed, and the ACME account of the backup, which CAA
    /// records may name.
    fn plan_keys(&self, own: &Snapshot, backup: &Snapshot, plan: &mut Plan) {
        let cas = own.internal_ca().into_iter().chain(backup.internal_ca());
        let ca = cas
            .filter(|ca| self.can_decrypt(CA_KEY, &ca.key))
            .min_by_key(|ca| ca.used_since_ms);
        let mut accounts = backup.account().into_iter().chain(own.account());
        let account = accounts.find(|account| self.can_decrypt(ACCOUNT_KEY, &account.key));
        let same = own.account().filter(|own| {
            account.is_some_and(|one| one.thumbprint == own.thumbprint)
                && self.can_decrypt(ACCOUNT_KEY, &own.key)
        });
        for (key, name, old, new) in [
            (
                CA_KEY,
                "internal CA",
                own.internal_ca().map(json),
                ca.map(json),
            ),
            (
                ACCOUNT_KEY,
                "ACME account",
                own.account().map(json),
                same.or(account).map(json),
            ),
        ] {
            if old == new {
                continue;
            }
            let aside = format!("{key}-replaced/{}", self.clock.unix_ms());
            plan.keys.extend(old.map(|old| Change::put(aside, old)));
            if let Some(new) = new {
                plan.keys.push(Change::put(key, new));
                plan.notes.push(format!("{name}: from the backup"));
            } else {
                plan.keys.push(Change::delete(key));
                plan.notes
                    .push(format!("{name}: new, because no known secret decrypts it"));
            }
        }
    }

    /// Stores the changes of a recovery. The set gets a new version in any case.
    pub(crate) async fn recover(&self, plan: Plan, by: &str) -> Result<(), CertificatesError> {
        for batch in plan.replacements.chunks(CERTIFICATES_PER_COMMIT) {
            self.change_at(batch.to_vec(), &plan.times, by, None, Vec::new(), None)
                .await?;
        }
        // A recovered CA at once replaces the certificates of a newer one, and a later batch would undo that.
        self.change_at(Vec::new(), &plan.times, by, None, plan.keys, None)
            .await?;
        Ok(())
    }

    /// Records when an edge first pulls certificates since the internal CA was made. After a failure, the next pull does.
    pub(crate) async fn record_use_of_ca(&self) {
        let is_unused = |ca: &InternalCa| ca.used_since_ms == u64::MAX;
        if self
            .snapshot()
            .internal_ca()
            .is_some_and(|ca| is_unused(ca))
            && let Ok(Some((mut ca, revision))) = read(&self.store, CA_KEY).await
            && is_unused(&ca)
        {
            ca.used_since_ms = self.clock.unix_ms();
            let put = vec![Change::put(CA_KEY, json(&ca))];
            let _ = self
                .store
                .commit(vec![Condition::at(CA_KEY, revision)], put)
                .await;
        }
    }

    /// Checks whether the key of the internal CA or of the ACME account is encrypted with an unknown secret.
    pub(crate) fn has_unreadable_keys(&self) -> bool {
        let snapshot = self.snapshot();
        snapshot
            .internal_ca()
            .is_some_and(|ca| !self.can_decrypt(CA_KEY, &ca.key))
            || snapshot
                .account()
                .is_some_and(|account| !self.can_decrypt(ACCOUNT_KEY, &account.key))
    }

    fn can_decrypt(&self, context: &str, key: &str) -> bool {
        self.decrypt_text(context, key).is_ok()
    }

    /// Returns the certificates that can be decrypted.
    fn replica(&self, snapshot: &Snapshot) -> Replica<Certificate> {
        let items = snapshot
            .all()
            .filter_map(|(id, stored)| Some((id.clone(), self.decrypt(id, stored).ok()?)));
        let mut changes = snapshot.deleted.clone();
        changes.extend(
            snapshot
                .all()
                .map(|(id, stored)| (id.clone(), LastChange::at(stored.at_ms))),
        );
        Replica::new(items.collect(), changes, 0)
    }
}
