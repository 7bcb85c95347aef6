//! The status of each certificate: the edges that serve it, its expiry and renewal, and the last failure with advice.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use certificate::{
    orders::{Record, UNREACHABLE_HINT},
    renewal::Validity,
};
use membership::node::NodeId;
use runtime::process::metrics::set;
use site::Site;
use wire::{CertificateKind, CertificateState, CertificateStatus};

use super::{
    needs::{CertificateContext, NeededCertificates, UnissuableReason, is_covered},
    snapshot::{Snapshot, StoredCertificate},
};
use crate::metrics::Sample;

/// A certificate is `ending` in the last sixth of its lifetime. Renewal is due earlier, when a third is left.
const ENDING_SHARE: u64 = 6;
/// Upper limit of the `ending` period, for long-lived certificates such as those valid for a year.
const ENDING_S_MAX: u64 = 21 * 86_400;
/// Maximum number of certificates with a time series for their expiry. Those that expire first are exported.
const EXPIRY_SERIES_MAX: usize = 100;

/// A live edge that serves HTTPS, and its version of the certificate set.
pub(crate) type Edge = (NodeId, u64);

/// The inputs from which certificate statuses are computed.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub snapshot: &'a Snapshot,
    pub context: &'a CertificateContext,
    pub edges: &'a [Edge],
    pub now_s: u64,
}

impl View<'_> {
    /// Returns the status of all existing certificates and of all that sites need, sorted by ID.
    pub(crate) fn statuses<'s>(
        &self,
        sites: impl Iterator<Item = &'s Site> + Clone,
    ) -> Vec<CertificateStatus> {
        let wanted =
            NeededCertificates::of(sites.clone(), self.context).within_limit(self.snapshot);
        let mut all = BTreeMap::new();
        for (id, stored) in self.snapshot.all() {
            let users = match CertificateKind::id(id) {
                CertificateKind::Uploaded(name) => {
                    let using = sites.clone().filter(|s| s.tls.as_deref() == Some(name));
                    using.map(|site| site.name.clone()).collect()
                }
                _ => wanted.ids.get(id).cloned().unwrap_or_default(),
            };
            all.insert(id.clone(), self.existing(id, stored, users));
        }
        for (id, sites) in &wanted.ids {
            if !all.contains_key(id) {
                all.insert(id.clone(), self.pending(id, sites));
            }
        }
        for (id, (sites, reason)) in &wanted.impossible {
            let (CertificateKind::Auto(host) | CertificateKind::Internal(host)) =
                CertificateKind::id(id)
            else {
                continue;
            };
            // `is_covered` reads every certificate, which is too slow for thousands of hosts over the limit.
            let is_missing = *reason == UnissuableReason::Limit || !is_covered(host, self.snapshot);
            if is_missing && !all.contains_key(id) {
                let (reason, hint) = reason.describe();
                let status = CertificateStatus {
                    failure: Some(reason.to_owned()),
                    advice: Some(hint.to_owned()),
                    ..blank(id, CertificateState::Impossible, sites)
                };
                all.insert(id.clone(), status);
            }
        }
        all.into_values().collect()
    }

    fn existing(
        &self,
        id: &str,
        stored: &StoredCertificate,
        sites: BTreeSet<String>,
    ) -> CertificateStatus {
        let state = state(stored, self.now_s);
        let validity = Validity {
            from_s: stored.not_before_s,
            until_s: stored.not_after_s,
        };
        let due_s = |window, host| match self.snapshot.renewal(id) {
            Some(_) => self.now_s,
            None => validity.renews_at(window, host),
        };
        let is_wanted = !sites.is_empty();
        let mut status = CertificateStatus {
            version: stored.version,
            names: stored.names.clone(),
            issuer: Some(stored.issuer.clone()),
            not_before: Some(stored.not_before_s * 1000),
            not_after: Some(stored.not_after_s * 1000),
            by: Some(stored.by.clone()),
            ..blank(id, state, &sites)
        };
        for (edge, version) in self.edges {
            if *version >= stored.version {
                status.served_by.push(edge.clone())
            } else {
                status.missing_at.push(edge.clone())
            }
        }
        match CertificateKind::id(id) {
            CertificateKind::Auto(host) if is_wanted => {
                let record = self.snapshot.order(host);
                let window = record.and_then(|record| record.window);
                self.add_order(&mut status, record.map(AsRef::as_ref), due_s(window, host));
            }
            CertificateKind::Internal(host) if is_wanted => {
                status.renews_at = Some(due_s(None, host).max(self.now_s) * 1000);
            }
            CertificateKind::Uploaded(name) if state != CertificateState::Valid => {
                status.advice = Some(format!(
                    "upload the renewed one: `control-plane certificates put {name} --cert FILE --key FILE`"
                ));
            }
            _ => {}
        }
        status
    }

    /// Returns the status of a certificate that sites need, but that does not exist yet.
    fn pending(&self, id: &str, sites: &BTreeSet<String>) -> CertificateStatus {
        let mut status = blank(id, CertificateState::Ordering, sites);
        let CertificateKind::Auto(host) = CertificateKind::id(id) else {
            return status;
        };
        if self.context.advertised.is_empty() {
            status.advice = Some(
                "no certificate is ordered until an edge serves HTTPS: set listen.https in edge.toml"
                    .to_owned(),
            );
            return status;
        }
        let record = self.snapshot.order(host).map(AsRef::as_ref);
        self.add_order(&mut status, record, 0);
        if status.failure.is_some() {
            status.state = CertificateState::Failed;
        }
        status
    }

    /// Adds a host's order record to the status. The next order is due at `due_s`, or later after a failure.
    fn add_order(&self, status: &mut CertificateStatus, record: Option<&Record>, due_s: u64) {
        let failures = record.map_or(&[][..], |record| &record.failures);
        let retry_s = failures.iter().map(|failed| failed.retry_at_s).min();
        let next_s = due_s.max(retry_s.unwrap_or(0)).max(self.now_s);
        status.renews_at = Some(next_s * 1000);
        if let Some(failed) = failures.iter().max_by_key(|failed| failed.at_s) {
            status.failed_at = Some(failed.at_s * 1000);
            status.failure = Some(failed.reason.clone());
            status.advice = Some(failed.hint.clone());
        } else if record.is_some_and(|record| record.unreachable_since_s.is_some()) {
            status.advice = Some(UNREACHABLE_HINT.to_owned());
        }
    }
}

/// Sets the metrics of the certificates that sites need.
pub(crate) fn set_metrics(sample: &Sample, statuses: &[CertificateStatus]) {
    let states = [
        ("valid", CertificateState::Valid),
        ("ending", CertificateState::Ending),
        ("expired", CertificateState::Expired),
        ("ordering", CertificateState::Ordering),
        ("failed", CertificateState::Failed),
        ("impossible", CertificateState::Impossible),
    ];
    let needed = || statuses.iter().filter(|one| !one.sites.is_empty());
    for (label, state) in states {
        let count = needed().filter(|one| one.state == state).count();
        set(&sample.certificates, &[label], count);
    }
    let ends = needed().filter_map(|one| Some((one.not_after? / 1000, &one.id)));
    for (end_s, id) in BTreeSet::from_iter(ends)
        .into_iter()
        .take(EXPIRY_SERIES_MAX)
    {
        set(&sample.certificate_ends, &[id], end_s);
    }
}

fn blank(id: &str, state: CertificateState, sites: &BTreeSet<String>) -> CertificateStatus {
    CertificateStatus {
        id: id.to_owned(),
        state,
        version: 0,
        names: Vec::new(),
        sites: sites.iter().cloned().collect(),
        issuer: None,
        not_before: None,
        not_after: None,
        renews_at: None,
        by: None,
        served_by: Vec::new(),
        missing_at: Vec::new(),
        failed_at: None,
        failure: None,
        advice: None,
        chain: None,
    }
}

/// Returns a certificate's state according to its validity period.
pub(crate) fn state(stored: &StoredCertificate, now_s: u64) -> CertificateState {
    let lifetime_s = stored.not_after_s.saturating_sub(stored.not_before_s);
    let ending_s = (lifetime_s / ENDING_SHARE).min(ENDING_S_MAX);
    match stored.not_after_s.saturating_sub(now_s) {
        0 => CertificateState::Expired,
        left if left < ending_s => CertificateState::Ending,
        _ => CertificateState::Valid,
    }
}

#[cfg(test)]
mod tests {
    use certificate::{
        acme::Fault,
        orders::{FailedOrders, Reach},
    };

    use super::*;
    use crate::certificates::snapshot::{certificate_key, order_key};

    const DAY: u64 = 86_400;
    const NOW: u64 = 20_000 * DAY;

    /// Builds a snapshot of 90-day certificates, each given with its remaining days.
    fn snapshot(all: &[(&str, u64)]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (version, (id, days_left)) in (1..).zip(all) {
            let until_s = NOW + days_left * DAY;
            let stored = StoredCertificate {
                version,
                at_ms: 0,
                by: "x".into(),
                chain: String::new(),
                key: String::new(),
                names: vec![id.rsplit(':').next().unwrap().to_owned()],
                not_before_s: until_s - 90 * DAY,
                not_after_s: until_s,
                issuer: "CN=x".into(),
            };
            let value = serde_json::to_vec(&stored).unwrap();
            snapshot.put(&certificate_key(id), &value, 1).unwrap();
        }
        snapshot
    }

    fn failed(snapshot: &mut Snapshot, host: &str) {
        let record = Record {
            failures: vec![FailedOrders {
                retry_after_s: 0,
                reach: Reach::default(),
                directory: "https://d".into(),
                count: 1,
                at_s: NOW - 10,
                retry_at_s: NOW + 50,
                fault: Fault::Name,
                reason: "no A record".into(),
                hint: "add one".into(),
            }],
            ..Record::default()
        };
        let value = serde_json::to_vec(&record).unwrap();
        snapshot.put(&order_key(host), &value, 1).unwrap();
    }

    fn sites() -> Vec<Site> {
        let site = |name: &str, host: &str, tls: &str| {
            let mut site = Site::new(name, &[host], &["http://o"]);
            site.tls = Some(tls.into());
            site
        };
        vec![
            site("a", "a.example.com", "auto"),
            site("b", "b.example.com", "auto"),
            site("c", "*.c.example.com", "auto"),
            site("d", "d.example.com", "www"),
            site("e", "e.internal", "internal"),
        ]
    }

    #[test]
    fn every_certificate_has_a_status() {
        let mut snapshot = snapshot(&[
            ("auto:a.example.com", 80),
            ("auto:gone.example.com", 40),
            ("internal:e.internal", 30),
            ("old", 0),
            ("www", 10),
        ]);
        failed(&mut snapshot, "b.example.com");
        let context = CertificateContext {
            advertised: ["https://{host}.x.example.com".to_owned()].into(),
            certifies_private: false,
            has_dns_challenges: false,
        };
        let edges = [("e1".parse().unwrap(), 9), ("e2".parse().unwrap(), 3)];
        let view = View {
            snapshot: &snapshot,
            context: &context,
            edges: &edges,
            now_s: NOW,
        };
        let sites = sites();
        let all = view.statuses(sites.iter());
        let status_of = |id: &str| all.iter().find(|one| one.id == id).unwrap();
        let a = status_of("auto:a.example.com");
        assert_eq!((a.state, a.sites.len()), (CertificateState::Valid, 1));
        assert_eq!(a.renews_at, Some((NOW + 50 * DAY) * 1000));
        assert_eq!((a.served_by.len(), a.missing_at.len()), (2, 0));
        let b = status_of("auto:b.example.com");
        assert_eq!(b.state, CertificateState::Failed);
        assert_eq!(b.renews_at, Some((NOW + 50) * 1000));
        assert_eq!(b.advice.as_deref(), Some("add one"));
        let c = status_of("auto:*.c.example.com");
        assert_eq!(c.state, CertificateState::Impossible);
        assert!(c.advice.as_ref().unwrap().contains("certificates put"));
        let gone = status_of("auto:gone.example.com");
        assert_eq!((gone.sites.len(), gone.renews_at), (0, None));
        let www = status_of("www");
        assert_eq!(
            (www.state, &*www.sites),
            (CertificateState::Ending, &["d".to_owned()][..])
        );
        assert_eq!(www.missing_at, ["e2".parse().unwrap()]);
        assert_eq!(status_of("old").state, CertificateState::Expired);
        let own = status_of("auto:a.example.com.x.example.com");
        assert_eq!(own.state, CertificateState::Ordering);
        assert!(status_of("internal:e.internal").renews_at.is_some());

        let text = crate::metrics::Metrics::new().render(|sample| set_metrics(sample, &all));
        for series in [
            "certificates{state=\"valid\"} 2".to_owned(),
            "certificates{state=\"ending\"} 1".to_owned(),
            // The expired certificate is not counted, because no site uses it.
            "certificates{state=\"expired\"} 0".to_owned(),
            "certificates{state=\"ordering\"} 3".to_owned(),
            "certificates{state=\"failed\"} 1".to_owned(),
            "certificates{state=\"impossible\"} 1".to_owned(),
            format!("seconds{{certificate=\"www\"}} {}", NOW + 10 * DAY),
        ] {
            assert!(text.lines().any(|line| line.ends_with(&series)), "{series}");
        }
    }

    #[test]
    fn hosts_over_the_limit_are_reported() {
        let hosts = (0..=wire::CERTIFICATES_MAX).map(|n| format!("{n}.internal"));
        let mut site = sites().remove(4);
        site.hosts = hosts.collect();
        let view = View {
            snapshot: &snapshot(&[("internal:9999.internal", 30), ("www", 30)]),
            context: &CertificateContext::default(),
            edges: &[],
            now_s: NOW,
        };
        let mut all = view.statuses([site].iter());
        all.retain(|one| one.state == CertificateState::Impossible);
        let ids: Vec<_> = all.iter().map(|one| &*one.id).collect();
        assert_eq!(ids, ["internal:9997.internal", "internal:9998.internal"]);
        assert!(all[0].failure.as_ref().unwrap().contains("10,000"));
    }

    #[test]
    fn without_https_nothing_is_ordered_and_the_hint_names_the_setting() {
        let view = View {
            snapshot: &Snapshot::default(),
            context: &CertificateContext::default(),
            edges: &[],
            now_s: NOW,
        };
        let all = view.statuses(sites()[..1].iter());
        assert!(all[0].advice.as_ref().unwrap().contains("listen.https"));
    }
}
