//! Certificate selection by host name. No I/O.

use std::collections::HashMap;

use certificate::Certificate;
use runtime::label;
use site::Site;
use tls::ClientSchemes;

label! {
    /// The source of a certificate.
    #[derive(PartialOrd, Ord)]
    pub(super) enum Source {
        /// PEM files listed in the configuration.
        Files = "files",
        /// A control plane.
        ControlPlane = "control_plane",
        /// This node's ACME orders.
        Orders = "acme",
        /// This node's internal CA.
        Internal = "internal",
    }
}

/// A certificate with its source.
#[derive(Clone, Debug)]
pub(super) struct SourcedCertificate {
    pub(super) source: Source,
    /// The value of a site's `tls` that selects this certificate: `auto`, `internal` or a name; empty for none.
    pub(super) tls: String,
    pub(super) certificate: Certificate,
}

impl SourcedCertificate {
    /// Ranks the certificate by whether a handshake would succeed: the client can use its key, it has not expired, and
    /// its validity has begun.
    fn fitness(&self, client: ClientSchemes<'_>, now_s: u64) -> [bool; 3] {
        let certificate = &self.certificate;
        [
            client.accepts(certificate.identity()),
            certificate.not_after_s() > now_s,
            certificate.not_before_s() <= now_s,
        ]
    }
}

/// All certificates, by the names that they cover.
#[derive(Debug, Default)]
pub(super) struct CertificateTable {
    pub(super) all: Vec<SourcedCertificate>,
    /// The indexes of the certificates in `all`, by host name. The key of a wildcard certificate is `*.parent`.
    by_name: HashMap<String, Vec<usize>>,
}

impl CertificateTable {
    pub(super) fn new(all: Vec<SourcedCertificate>) -> Self {
        let mut by_name: HashMap<String, Vec<usize>> = HashMap::new();
        for (at, candidate) in all.iter().enumerate() {
            for name in candidate.certificate.names() {
                by_name.entry(name.clone()).or_default().push(at);
            }
        }
        Self { all, by_name }
    }

    /// Selects the certificate for `name` (lower case), among those that `site` may use. The criteria, in order: usable
    /// by the client, currently valid, named by the site's `tls`, an exact match for the name, latest expiry. An expired
    /// certificate is better than none, because the visitor's browser can then report the problem.
    pub(super) fn choose(
        &self,
        name: &str,
        site: Option<&Site>,
        client: ClientSchemes<'_>,
        now_s: u64,
    ) -> Option<&SourcedCertificate> {
        let wildcard = name
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        let exact = self.by_name.get(name).into_iter().flatten();
        let wider = wildcard.and_then(|wildcard| self.by_name.get(&wildcard));
        let tls = site.and_then(|site| site.tls.as_deref());
        let is_named = |at: usize| tls == Some(&*self.all[at].tls);
        let candidates = exact
            .map(|at| (true, *at))
            .chain(wider.into_iter().flatten().map(|at| (false, *at)))
            .filter(|(_, at)| is_named(*at) || self.all[*at].certificate.may_serve(site));
        let best = candidates.max_by_key(|(is_exact, at)| {
            let candidate = &self.all[*at];
            let until_s = candidate.certificate.not_after_s();
            (
                candidate.fitness(client, now_s),
                is_named(*at),
                *is_exact,
                until_s,
            )
        })?;
        Some(&self.all[best.1])
    }

    /// Selects the certificate for clients without SNI: the first valid one in the configuration, otherwise the one
    /// that expires last. Restricted certificates are the last resort.
    pub(super) fn without_name(
        &self,
        client: ClientSchemes<'_>,
        now_s: u64,
    ) -> Option<&SourcedCertificate> {
        let is_valid =
            |candidate: &&SourcedCertificate| candidate.fitness(client, now_s) == [true; 3];
        let mut files = self
            .all
            .iter()
            .filter(|candidate| candidate.source == Source::Files);
        let longest = || {
            let all = self.all.iter();
            all.max_by_key(|candidate| {
                (
                    candidate.certificate.may_serve(None),
                    candidate.fitness(client, now_s),
                    candidate.certificate.not_after_s(),
                )
            })
        };
        files.find(is_valid).or_else(longest)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use certificate::authority::Authority;

    use super::*;

    const DAY: u64 = 24 * 3600;

    /// Builds a table of certificates issued on the given days, each valid for a week.
    fn table(made: &[(&str, &[&str], u64)]) -> CertificateTable {
        let authority = Authority::generate("Test", UNIX_EPOCH);
        let candidate = made.iter().map(|(tls, names, day)| {
            let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
            let at = UNIX_EPOCH + Duration::from_secs(day * DAY);
            SourcedCertificate {
                source: match *tls {
                    "auto" => Source::Orders,
                    _ => Source::Files,
                },
                tls: (*tls).to_owned(),
                certificate: authority.issue(&names, at).unwrap(),
            }
        });
        CertificateTable::new(candidate.collect())
    }

    #[test]
    fn the_best_certificate_is_selected_for_a_name() {
        let table = table(&[
            ("", &["*.a.test"], 14),
            ("", &["www.a.test", "a.test"], 11),
            ("auto", &["www.a.test"], 12),
            ("wild", &["*.a.test", "*.b.test"], 10),
            ("old", &["www.a.test"], 1),
        ]);
        // On day 13, all certificates but the last are valid.
        let chosen = |name: &str, tls: Option<&str>| {
            let site = Site {
                tls: tls.map(str::to_owned),
                ..Site::default()
            };
            let candidate = table.choose(name, Some(&site), ClientSchemes::default(), 13 * DAY)?;
            Some((
                &*candidate.tls,
                candidate.certificate.not_after_s() / DAY - 7,
            ))
        };
        for (name, tls, best) in [
            ("www.a.test", None, Some(("auto", 12))),
            ("www.a.test", Some("wild"), Some(("wild", 10))),
            ("www.a.test", Some("old"), Some(("auto", 12))),
            ("www.a.test", Some("unknown"), Some(("auto", 12))),
            ("x.a.test", None, Some(("", 14))),
            ("x.a.test", Some("auto"), Some(("", 14))),
            ("x.b.test", None, Some(("wild", 10))),
            ("a.test", Some("wild"), Some(("", 11))),
            ("b.test", None, None),
            ("x.y.a.test", None, None),
        ] {
            assert_eq!(chosen(name, tls), best, "{name} {tls:?}");
        }
        assert_eq!(
            table
                .without_name(ClientSchemes::default(), 13 * DAY)
                .unwrap()
                .certificate
                .names(),
            ["*.a.test"]
        );
    }

    #[test]
    fn an_expired_certificate_is_better_than_none() {
        let table = table(&[("auto", &["a.test"], 1)]);
        let client = ClientSchemes::default();
        assert!(table.choose("a.test", None, client, 100 * DAY).is_some());
        assert!(table.without_name(client, 100 * DAY).is_some());
        assert!(
            CertificateTable::default()
                .without_name(client, 0)
                .is_none()
        );
    }

    #[test]
    fn a_valid_certificate_beats_one_that_is_not_valid_yet() {
        let table = table(&[("next", &["a.test"], 15), ("now", &["a.test"], 10)]);
        let client = ClientSchemes::default();
        for (day, tls) in [(12, "now"), (15, "next")] {
            let chosen = table.choose("a.test", None, client, day * DAY);
            assert_eq!(chosen.unwrap().tls, tls);
            assert_eq!(table.without_name(client, day * DAY).unwrap().tls, tls);
        }
    }

    #[test]
    fn a_restricted_certificate_serves_only_its_sites() {
        let mut all = table(&[("wild", &["*.a.test"], 10), ("shop", &["x.a.test"], 12)]).all;
        all[1].source = Source::ControlPlane;
        all[1].certificate = all[1]
            .certificate
            .restricted_to(&["own".to_owned()])
            .unwrap();
        all[0].source = Source::ControlPlane;
        let table = CertificateTable::new(all);
        let client = ClientSchemes::default();
        for (name, tls, best) in [
            ("own", None, "shop"),
            ("other", Some("shop"), "shop"),
            ("other", None, "wild"),
            ("other", Some("auto"), "wild"),
        ] {
            let site = Site {
                tls: tls.map(str::to_owned),
                ..Site::new(name, &[], &[])
            };
            let chosen = table.choose("x.a.test", Some(&site), client, 13 * DAY);
            assert_eq!(chosen.unwrap().tls, best, "{name} {tls:?}");
        }
        assert_eq!(table.without_name(client, 13 * DAY).unwrap().tls, "wild");
    }
}
