//! The certificates and order records that no site needs any more, and when they are deleted. Pure.

use std::collections::BTreeMap;

use wire::CertificateKind;

use super::{needs::NeededCertificates, snapshot::Snapshot};

/// How long an unused certificate from the internal CA is kept. A new one costs nothing.
const INTERNAL_RETENTION_S: u64 = 20;
/// How long an unused ACME certificate or a failed order is kept. A site that was deleted by mistake and is restored
/// within this time needs no new order, which the CA's rate limits could refuse.
const ORDER_RETENTION_S: u64 = 86_400;
/// Maximum number of certificates, and of order records, deleted at once, so that both fit into one commit.
const DELETE_BATCH_SIZE: usize = 50;

/// The IDs of the unused certificates, each with the time in Unix seconds since which it has been unused.
#[derive(Debug, Default)]
pub(super) struct UnusedCertificates(BTreeMap<String, u64>);

impl UnusedCertificates {
    /// Records which certificates are unused now. Returns those to delete, and the hosts with outdated order records.
    pub(super) fn obsolete(
        &mut self,
        snapshot: &Snapshot,
        wanted: &NeededCertificates,
        now_s: u64,
    ) -> (Vec<String>, Vec<String>) {
        let before = std::mem::take(&mut self.0);
        let mut ids = Vec::new();
        for (id, stored) in snapshot.all().filter(|(id, _)| !wanted.contains(id)) {
            let retention_s = match CertificateKind::id(id) {
                CertificateKind::Uploaded(_) => continue,
                CertificateKind::Auto(_) => ORDER_RETENTION_S,
                CertificateKind::Internal(_) => INTERNAL_RETENTION_S,
            };
            let since_s = before.get(id).copied().unwrap_or(now_s);
            self.0.insert(id.clone(), since_s);
            if stored.not_after_s.min(since_s + retention_s) < now_s {
                ids.push(id.clone());
            }
        }
        ids.truncate(DELETE_BATCH_SIZE);
        let hosts = snapshot.ordered_hosts().filter(|host| {
            let id = CertificateKind::Auto(host).to_string();
            let failures = snapshot
                .order(host)
                .map_or(&[][..], |order| &order.failures);
            let last_s = failures.iter().map(|failed| failed.at_s).max().unwrap_or(0);
            let is_kept = snapshot.get(&id).is_some() && !ids.contains(&id);
            !wanted.ids.contains_key(&id) && !is_kept && last_s + ORDER_RETENTION_S < now_s
        });
        let hosts = hosts.take(DELETE_BATCH_SIZE).cloned().collect();
        (ids, hosts)
    }
}

#[cfg(test)]
mod tests {
    use site::Site;

    use super::*;
    use crate::{
        certificates::{
            needs::CertificateContext,
            snapshot::{StoredCertificate, certificate_key},
        },
        store::json,
    };

    const DAY_S: u64 = 86_400;

    fn stored(ids: &[&str]) -> Snapshot {
        let certificate = StoredCertificate {
            version: 1,
            at_ms: 0,
            by: String::new(),
            chain: String::new(),
            key: String::new(),
            names: Vec::new(),
            not_before_s: 0,
            not_after_s: 90 * DAY_S,
            issuer: String::new(),
        };
        let mut snapshot = Snapshot::default();
        for id in ids {
            let put = snapshot.put(&certificate_key(id), &json(&certificate), 1);
            assert_eq!(put, Ok(true));
        }
        snapshot
    }

    fn needed(hosts: &[&str]) -> NeededCertificates {
        let mut site = Site::new("site", hosts, &["http://origin.test"]);
        site.tls = Some("auto".into());
        NeededCertificates::of([&site].into_iter(), &CertificateContext::default())
    }

    #[test]
    fn an_unused_certificate_is_deleted_after_its_retention() {
        let acme = "auto:a.example.com";
        let internal = "internal:a.test";
        // The wildcard cannot be renewed without a DNS challenge, but its site still uses it.
        let snapshot = stored(&[acme, internal, "auto:*.example.com", "uploaded"]);
        let without = needed(&["*.example.com"]);
        let with = needed(&["*.example.com", "a.example.com"]);
        let mut unused = UnusedCertificates::default();
        for (now_s, wanted, expected) in [
            (0, &without, &[][..]),
            (60, &without, &[internal]),
            // The site is restored, and deleted again.
            (DAY_S, &with, &[internal]),
            (DAY_S + 1, &without, &[internal]),
            (2 * DAY_S, &without, &[internal]),
            (2 * DAY_S + 2, &without, &[acme, internal]),
        ] {
            let (ids, _) = unused.obsolete(&snapshot, wanted, now_s);
            assert_eq!(ids, expected, "{now_s}");
        }
        let (expired, _) = UnusedCertificates::default().obsolete(&snapshot, &without, 91 * DAY_S);
        assert_eq!(expired, [acme, internal]);
    }
}
