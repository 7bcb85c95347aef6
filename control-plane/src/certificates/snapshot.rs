//! The stored form of a certificate, and a snapshot of all certificates. Pure.

use std::{collections::BTreeMap, sync::Arc};

use certificate::{Certificate, authority::root_name, orders::Record};
use runtime::debug_by_name;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use wire::{
    CERTIFICATE_PAGE_BYTES_MAX, CaAge, CertificatePage, LastChange, LastChanges, SealedCertificate,
    Zone,
};

use crate::store::{Change, Condition};

pub(super) const KEY_PREFIX: &str = "certificates/";
/// Store key of the certificate set's version.
pub(super) const SET_KEY: &str = "certificates/set";
/// Store key of the ACME account.
pub(super) const ACCOUNT_KEY: &str = "certificates/account";
/// Store key of the internal CA.
pub(super) const CA_KEY: &str = "certificates/authority";
/// Store key of the zone that is delegated to the edges.
pub(super) const ZONE_KEY: &str = "certificates/zone";
/// Store key of the current DNS challenges.
pub(super) const CHALLENGES_KEY: &str = "certificates/challenges";
/// Store key of the tokens of the current HTTP challenges.
pub(super) const TOKENS_KEY: &str = "certificates/tokens";
const CERTIFICATE_PREFIX: &str = "certificates/now/";
const ORDER_PREFIX: &str = "certificates/orders/";
const RENEWAL_PREFIX: &str = "certificates/wishes/";

/// Returns the store key of a certificate.
pub(super) fn certificate_key(id: &str) -> String {
    format!("{CERTIFICATE_PREFIX}{id}")
}

/// Returns the store key of a host's order record.
pub(super) fn order_key(host: &str) -> String {
    format!("{ORDER_PREFIX}{host}")
}

/// Returns the store key of an operator's request to renew a certificate.
pub(super) fn renewal_key(id: &str) -> String {
    format!("{RENEWAL_PREFIX}{id}")
}

/// The value of `certificates/set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetVersion {
    pub(super) version: u64,
    /// The recent deletions.
    #[serde(default)]
    pub(super) deleted: LastChanges,
}

/// A certificate in the store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredCertificate {
    /// The version of the certificate set in which this certificate was stored.
    pub version: u64,
    /// The time at which the certificate was first stored, in Unix milliseconds.
    pub at_ms: u64,
    /// The certificate's source: the uploader's name, `ACME`, or the internal CA.
    pub by: String,
    pub chain: String,
    /// The private key as PEM, [sealed](crypto::sealed) for the certificate's ID.
    pub key: String,
    /// The hosts and addresses that the certificate covers.
    pub names: Vec<String>,
    /// Start of the validity period, in Unix seconds.
    pub not_before_s: u64,
    /// End of the validity period, in Unix seconds.
    pub not_after_s: u64,
    /// The issuer's distinguished name.
    pub issuer: String,
}

impl StoredCertificate {
    pub(super) fn new(
        certificate: &Certificate,
        sealed_key: String,
        version: u64,
        at_ms: u64,
        by: &str,
    ) -> Self {
        Self {
            version,
            at_ms,
            by: by.to_owned(),
            chain: certificate.chain().to_owned(),
            key: sealed_key,
            names: certificate.names().to_vec(),
            not_before_s: certificate.not_before_s(),
            not_after_s: certificate.not_after_s(),
            issuer: certificate.issuer().to_owned(),
        }
    }
}

runtime::debug_by_name!(StoredCertificate);

/// An operator's request to renew a certificate immediately. The lease holder picks it up from the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RenewalRequest {
    /// The version to replace; 0 if there is no certificate yet. The request is fulfilled once the version changes.
    pub version: u64,
    /// The time of the request, in Unix milliseconds.
    pub at_ms: u64,
    pub by: String,
}

/// The stored ACME account key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Account {
    /// The private key as PEM, sealed for [`ACCOUNT_KEY`].
    pub(super) key: String,
    /// The key's thumbprint (RFC 7638), which is part of every challenge response.
    pub thumbprint: String,
}

/// The cluster's internal CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InternalCa {
    pub root: String,
    /// The CA's private key as PEM, sealed for [`CA_KEY`].
    pub(super) key: String,
    /// See [`CaAge::used_since_ms`]. Release 0.3.0 stores none, and its CAs are older than all others.
    #[serde(default)]
    pub(super) used_since_ms: u64,
}

impl InternalCa {
    pub(super) fn age(&self) -> Option<CaAge> {
        Some(CaAge {
            name: root_name(&self.root)?,
            used_since_ms: self.used_since_ms,
        })
    }
}

debug_by_name!(Account, InternalCa);

/// One version of the certificate set.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    version: u64,
    /// The store revision at which [`SET_KEY`] was last written.
    revision: u64,
    certificates: BTreeMap<String, Arc<StoredCertificate>>,
    pub(super) deleted: LastChanges,
    /// The order records by host, without the certificates.
    orders: BTreeMap<String, Arc<Record>>,
    /// The renewal requests by certificate ID. Some may already be fulfilled.
    renewals: BTreeMap<String, RenewalRequest>,
    account: Option<Arc<Account>>,
    internal_ca: Option<Arc<InternalCa>>,
    zone: Option<Arc<Zone>>,
    challenges: BTreeMap<String, String>,
    tokens: Option<Vec<String>>,
}

impl Snapshot {
    /// Returns the version of the certificate set.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the conditions of a commit: the set is still at this snapshot, and the issuer's `term` has not ended.
    pub(super) fn conditions(&self, term: Option<&Condition>) -> Vec<Condition> {
        let mut conditions = vec![Condition::at(SET_KEY, self.revision)];
        conditions.extend(term.cloned());
        conditions
    }

    /// Returns the number of certificates.
    pub(crate) fn len(&self) -> usize {
        self.certificates.len()
    }

    /// Returns the certificate with this ID.
    pub(crate) fn get(&self, id: &str) -> Option<&Arc<StoredCertificate>> {
        self.certificates.get(id)
    }

    /// Returns all certificates, sorted by ID.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&String, &Arc<StoredCertificate>)> {
        self.certificates.iter()
    }

    /// Returns the last change of the certificate with this ID, which may be its deletion.
    pub(super) fn last_change(&self, id: &str) -> Option<LastChange> {
        self.get(id)
            .map(|stored| LastChange::at(stored.at_ms))
            .or_else(|| self.deleted.get(id).cloned())
    }

    /// Returns the order record for `host`.
    pub(crate) fn order(&self, host: &str) -> Option<&Arc<Record>> {
        self.orders.get(host)
    }

    /// Returns the hosts that have an order record.
    pub(super) fn ordered_hosts(&self) -> impl Iterator<Item = &String> {
        self.orders.keys()
    }

    /// Returns the renewal request for this certificate, unless it is already fulfilled.
    pub(crate) fn renewal(&self, id: &str) -> Option<&RenewalRequest> {
        let version = self.get(id).map_or(0, |stored| stored.version);
        self.renewals
            .get(id)
            .filter(|renewal| renewal.version == version)
    }

    /// Checks whether there is a renewal request for this certificate, fulfilled or not.
    pub(super) fn has_renewal(&self, id: &str) -> bool {
        self.renewals.contains_key(id)
    }

    /// Returns the IDs of the certificates with a renewal request, fulfilled or not.
    pub(super) fn renewal_ids(&self) -> impl Iterator<Item = &String> {
        self.renewals.keys()
    }

    /// Returns the ACME account key, once there is one.
    pub(crate) fn account(&self) -> Option<&Arc<Account>> {
        self.account.as_ref()
    }

    /// Returns the internal CA, once there is one.
    pub(crate) fn internal_ca(&self) -> Option<&Arc<InternalCa>> {
        self.internal_ca.as_ref()
    }

    /// Returns the zone that is delegated to the edges, without its challenges.
    pub(crate) fn zone(&self) -> Option<&Arc<Zone>> {
        self.zone.as_ref()
    }

    /// Returns the tokens of the current HTTP challenges, or `None` if only older control planes have ordered so far.
    pub(crate) fn tokens(&self) -> Option<&[String]> {
        self.tokens.as_deref()
    }

    /// Returns the certificates newer than the version `since`, as many as fit into a page.
    pub(crate) fn page(&self, since: u64) -> CertificatePage {
        let newer = self
            .certificates
            .iter()
            .filter(|(_, stored)| stored.version > since);
        let mut newer: Vec<_> = newer.collect();
        newer.sort_unstable_by_key(|(_, stored)| stored.version);
        let mut bytes = 0;
        let mut count = 0;
        for (id, stored) in &newer {
            if bytes >= CERTIFICATE_PAGE_BYTES_MAX / 2 {
                break;
            }
            // Allow for the PEM line breaks, each of which takes two characters in JSON.
            bytes += 2 * id.len() + stored.chain.len() * 33 / 32 + stored.key.len() + 128;
            count += 1;
        }
        let is_last = count == newer.len();
        let through = match newer.get(count.wrapping_sub(1)) {
            Some((_, stored)) if !is_last => stored.version,
            _ => self.version,
        };
        let certificates = newer
            .iter()
            .take(count)
            .map(|(id, stored)| SealedCertificate {
                id: (*id).clone(),
                version: stored.version,
                chain: stored.chain.clone(),
                key: stored.key.clone(),
            });
        let mut changes = self.deleted.clone();
        changes.retain(|_, deletion| deletion.at_ms > since);
        changes.extend(
            newer
                .iter()
                .take(count)
                .map(|(id, stored)| ((*id).clone(), LastChange::at(stored.at_ms))),
        );
        CertificatePage {
            changes,
            ca: self.internal_ca.as_ref().and_then(|ca| ca.age()),
            store: wire::StoreId::default(),
            outdated_through: 0,
            version: self.version,
            through,
            certificates: certificates.collect(),
            ids: if is_last {
                self.certificates.keys().cloned().collect()
            } else {
                Vec::new()
            },
            thumbprint: self.account.as_ref().map(|one| one.thumbprint.clone()),
            tokens: self.tokens.clone(),
            zone: self.zone.as_deref().map(|zone| Zone {
                challenges: self.challenges.clone(),
                ..zone.clone()
            }),
        }
    }

    /// Applies a stored item. Returns whether it belongs to the snapshot. An error contains the key and the reason.
    pub(super) fn put(
        &mut self,
        key: &str,
        value: &[u8],
        revision: u64,
    ) -> Result<bool, (String, String)> {
        fn read<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, (String, String)> {
            serde_json::from_slice(value).map_err(|error| (key.to_owned(), error.to_string()))
        }
        if key == SET_KEY {
            let head: SetVersion = read(key, value)?;
            self.version = head.version;
            self.deleted = head.deleted;
            self.revision = revision;
        } else if key == ACCOUNT_KEY {
            self.account = Some(Arc::new(read(key, value)?));
        } else if key == ZONE_KEY {
            self.zone = Some(Arc::new(read(key, value)?));
        } else if key == CHALLENGES_KEY {
            self.challenges = read(key, value)?;
        } else if key == TOKENS_KEY {
            self.tokens = Some(read(key, value)?);
        } else if key == CA_KEY {
            self.internal_ca = Some(Arc::new(read(key, value)?));
        } else if let Some(id) = key.strip_prefix(CERTIFICATE_PREFIX) {
            self.certificates
                .insert(id.to_owned(), Arc::new(read(key, value)?));
        } else if let Some(host) = key.strip_prefix(ORDER_PREFIX) {
            let order = Arc::new(read(key, value)?);
            self.orders.insert(host.to_owned(), order);
        } else if let Some(id) = key.strip_prefix(RENEWAL_PREFIX) {
            self.renewals.insert(id.to_owned(), read(key, value)?);
        } else {
            // Ignore other store keys: the issuer's lease, or an item written by a newer version of this program.
            return Ok(false);
        }
        Ok(true)
    }

    /// Applies a commit. Returns whether the snapshot has changed.
    pub(super) fn apply(
        &mut self,
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<bool, (String, String)> {
        if revision <= self.revision {
            // Skip the commit: the snapshot loaded from the store already includes it.
            return Ok(false);
        }
        let mut has_changed = false;
        for change in changes {
            has_changed |= match change {
                Change::Put { key, value } => self.put(&key, &value, revision)?,
                Change::Delete { key } => self.delete(&key),
            };
        }
        Ok(has_changed)
    }

    fn delete(&mut self, key: &str) -> bool {
        match key {
            ZONE_KEY => return self.zone.take().is_some(),
            CA_KEY => return self.internal_ca.take().is_some(),
            ACCOUNT_KEY => return self.account.take().is_some(),
            _ => {}
        }
        if let Some(id) = key.strip_prefix(CERTIFICATE_PREFIX) {
            return self.certificates.remove(id).is_some();
        }
        if let Some(id) = key.strip_prefix(RENEWAL_PREFIX) {
            return self.renewals.remove(id).is_some();
        }
        let host = key.strip_prefix(ORDER_PREFIX);
        host.is_some_and(|host| self.orders.remove(host).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(version: u64, chain_bytes: usize) -> StoredCertificate {
        StoredCertificate {
            version,
            at_ms: 0,
            by: "x".into(),
            chain: "c".repeat(chain_bytes),
            key: "k".into(),
            names: vec![],
            not_before_s: 0,
            not_after_s: 0,
            issuer: String::new(),
        }
    }

    fn snapshot(all: &[(&str, u64, usize)], version: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (id, version, bytes) in all {
            let value = serde_json::to_vec(&held(*version, *bytes)).unwrap();
            snapshot.put(&certificate_key(id), &value, 1).unwrap();
        }
        let head = serde_json::to_vec(&SetVersion {
            version,
            ..SetVersion::default()
        })
        .unwrap();
        snapshot.put(SET_KEY, &head, 1).unwrap();
        snapshot
    }

    #[test]
    fn a_page_has_the_newer_certificates_and_all_certificate_ids() {
        let snapshot = snapshot(&[("a", 3, 10), ("b", 1, 10), ("c", 2, 10)], 4);
        for (since, ids) in [(0, &["b", "c", "a"][..]), (1, &["c", "a"]), (4, &[])] {
            let page = snapshot.page(since);
            let got: Vec<_> = page.certificates.iter().map(|one| &*one.id).collect();
            assert_eq!(got, ids, "{since}");
            assert_eq!((page.version, page.through), (4, 4));
            assert_eq!(page.ids, ["a", "b", "c"]);
        }
    }

    #[test]
    fn many_certificates_come_in_pages() {
        let bytes = certificate::PEM_BYTES_MAX;
        let ids: Vec<_> = (0..40).map(|n| format!("{n:02}")).collect();
        let all: Vec<_> = (1..).zip(&ids).map(|(n, id)| (&**id, n, bytes)).collect();
        let snapshot = snapshot(&all, 50);
        let mut since = 0;
        let mut got = Vec::new();
        let mut pages = 0;
        loop {
            let page = snapshot.page(since);
            let length = serde_json::to_vec(&page).unwrap().len();
            assert!(length <= CERTIFICATE_PAGE_BYTES_MAX, "{length}");
            got.extend(page.certificates.into_iter().map(|one| one.id));
            since = page.through;
            pages += 1;
            if since == page.version {
                assert_eq!(page.ids, ids);
                break;
            }
            assert!(page.ids.is_empty());
        }
        assert_eq!(got, ids);
        assert!(pages > 3, "{pages}");
    }

    #[test]
    fn a_renewal_request_lasts_until_the_certificate_changes() {
        let mut snapshot = snapshot(&[("a", 3, 1)], 3);
        let requested = |version| {
            let by = "x".to_owned();
            serde_json::to_vec(&RenewalRequest {
                version,
                at_ms: 9,
                by,
            })
            .unwrap()
        };
        for (id, version, holds) in [("a", 3, true), ("a", 2, false), ("b", 0, true)] {
            snapshot
                .put(&renewal_key(id), &requested(version), 2)
                .unwrap();
            assert_eq!(snapshot.renewal(id).is_some(), holds, "{id} {version}");
        }
        assert_eq!(snapshot.renewal_ids().count(), 2);
        assert_eq!(
            snapshot.apply(2, vec![Change::delete(renewal_key("b"))]),
            Ok(true)
        );
        assert!(snapshot.renewal("b").is_none());
    }

    #[test]
    fn unknown_store_keys_are_ignored() {
        let mut snapshot = snapshot(&[("a", 1, 1)], 1);
        let put = |key: &str| vec![Change::put(key, "?")];
        assert_eq!(snapshot.apply(2, put("certificates/later/x")), Ok(false));
        assert_eq!(
            snapshot.apply(2, vec![Change::delete(certificate_key("a"))]),
            Ok(true)
        );
        assert_eq!(snapshot.len(), 0);
        let broken = snapshot.apply(3, put(&certificate_key("a"))).unwrap_err();
        assert_eq!(broken.0, certificate_key("a"));
    }
}
