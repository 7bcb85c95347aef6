//! The certificates that sites need: for their hosts, and for the names under which edges serve them. Some of them
//! cannot be issued. Pure.

use std::collections::{BTreeMap, BTreeSet};

use certificate::{
    names::{AUTO, INTERNAL, is_public, strip_brackets},
    split_restriction,
};
use site::Site;
use wire::{CERTIFICATES_MAX, CertificateKind};

use super::snapshot::Snapshot;

/// The cluster properties that determine which certificates are needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CertificateContext {
    /// The URLs at which nodes serve visitors over HTTPS; they may contain `{host}`. Empty if no node serves HTTPS.
    pub advertised: BTreeSet<String>,
    /// Whether a CA other than the default is configured, which may issue certificates for private names.
    pub certifies_private: bool,
    /// Whether DNS challenges can be published, which wildcards need.
    pub has_dns_challenges: bool,
}

/// The certificates that sites need, other than uploaded ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NeededCertificates {
    /// The sites that need each certificate, by certificate ID.
    pub ids: BTreeMap<String, BTreeSet<String>>,
    /// The certificates that cannot be issued, by ID, each with the sites that need it and the reason.
    pub impossible: BTreeMap<String, (BTreeSet<String>, UnissuableReason)>,
}

/// The reason why a certificate cannot be issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnissuableReason {
    /// A wildcard certificate such as `*.example.com` needs a DNS challenge.
    Wildcard,
    /// No certificate can cover `*`.
    EveryHost,
    /// Public CAs issue certificates only for public names.
    PrivateName,
    /// The cluster has [`CERTIFICATES_MAX`] certificates.
    Limit,
}

impl UnissuableReason {
    /// Returns the reason, and how the operator can fix it.
    pub(crate) fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Wildcard => (
                "a wildcard certificate needs a DNS challenge",
                "delegate a zone to the edges (`control-plane dns`), or set `dns.command`; or upload a certificate with \
                 `control-plane certificates put NAME`, and set `tls = \"NAME\"`",
            ),
            Self::EveryHost => (
                "no certificate can cover the host `*`",
                "list the hosts that are served over HTTPS",
            ),
            Self::PrivateName => (
                "public CAs do not issue certificates for private names",
                "set `tls = \"internal\"` to use the cluster's internal CA, or set your own CA's directory in \
                 [acme] of control-plane.toml",
            ),
            Self::Limit => (
                "a cluster can have at most 10,000 certificates",
                "cover subdomains with a wildcard host, or remove unused certificates with `control-plane \
                 certificates delete`",
            ),
        }
    }
}

impl NeededCertificates {
    /// Computes the certificates that these sites need.
    pub(crate) fn of<'a>(
        sites: impl Iterator<Item = &'a Site>,
        context: &CertificateContext,
    ) -> Self {
        let mut wanted = Self::default();
        let sites: Vec<_> = sites.collect();
        let is_only = sites.len() == 1;
        for site in sites {
            wanted.add(site, context, is_only);
        }
        wanted
    }

    /// Checks whether a site needs the certificate with this ID, even if it cannot be issued now.
    pub(super) fn contains(&self, id: &str) -> bool {
        self.ids.contains_key(id) || self.impossible.contains_key(id)
    }

    /// Marks the missing certificates for which `snapshot` has no room as impossible.
    pub(crate) fn within_limit(mut self, snapshot: &Snapshot) -> Self {
        let room = CERTIFICATES_MAX.saturating_sub(snapshot.len());
        let missing = self.ids.keys().filter(|id| snapshot.get(id).is_none());
        let excess: Vec<_> = missing.skip(room).cloned().collect();
        for id in excess {
            let sites = self.ids.remove(&id).unwrap_or_default();
            self.impossible.insert(id, (sites, UnissuableReason::Limit));
        }
        self
    }

    fn add(&mut self, site: &Site, context: &CertificateContext, is_only: bool) {
        let is_auto = match site.tls.as_deref() {
            Some(AUTO) => true,
            Some(INTERNAL) => false,
            _ => return,
        };
        let of = |host: &str| {
            if is_auto {
                CertificateKind::Auto(host).to_string()
            } else {
                CertificateKind::Internal(host).to_string()
            }
        };
        for host in &site.hosts {
            let host = strip_brackets(host);
            match Self::obstacle(host, is_auto, context) {
                None => {
                    let sites = self.ids.entry(of(host)).or_default();
                    sites.insert(site.name.clone());
                }
                Some(reason) => {
                    let entry = self.impossible.entry(of(host));
                    let (sites, _) = entry.or_insert_with(|| (BTreeSet::new(), reason));
                    sites.insert(site.name.clone());
                }
            }
        }
        for name in own_names(site, context, is_only) {
            if Self::obstacle(&name, is_auto, context).is_none() {
                let sites = self.ids.entry(of(&name)).or_default();
                sites.insert(site.name.clone());
            }
        }
    }

    fn obstacle(
        host: &str,
        is_auto: bool,
        context: &CertificateContext,
    ) -> Option<UnissuableReason> {
        if host == "*" {
            return Some(UnissuableReason::EveryHost);
        }
        if !is_auto {
            return None;
        }
        if host.starts_with('*') && !context.has_dns_challenges {
            return Some(UnissuableReason::Wildcard);
        }
        let is_private = !context.certifies_private && !is_public(host.trim_start_matches("*."));
        is_private.then_some(UnissuableReason::PrivateName)
    }

    /// Returns the hosts whose certificates are ordered over ACME.
    pub(crate) fn ordered(&self) -> BTreeSet<String> {
        self.hosts(AUTO)
    }

    /// Returns the hosts whose certificates the internal CA issues.
    pub(crate) fn internal(&self) -> BTreeSet<String> {
        self.hosts(INTERNAL)
    }

    /// Returns the hosts whose certificate IDs start with this value of `tls`.
    fn hosts(&self, tls: &str) -> BTreeSet<String> {
        let ids = self.ids.keys().filter_map(|id| id.split_once(':'));
        let hosts = ids.filter(|(kind, _)| *kind == tls);
        hosts.map(|(_, host)| host.to_owned()).collect()
    }
}

/// Returns the names under which edges serve a site when visitors are steered to them.
/// [`SiteMap::with_own_name`](site::SiteMap::with_own_name) is the reverse mapping.
fn own_names(site: &Site, context: &CertificateContext, is_only: bool) -> Vec<String> {
    let mut names = Vec::new();
    for url in &context.advertised {
        let authority = settings::host::authority(url);
        let name = match authority.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
            _ => authority,
        };
        let hosts = site.hosts.iter().filter(|host| !host.contains('*'));
        match name.contains("{host}") {
            true => names.extend(hosts.map(|host| name.replace("{host}", host))),
            // IP addresses and bare machine names are only for trials, so they get no certificate.
            false if is_only && is_host_name(name) && !site.has_host(name) => {
                names.push(name.to_owned());
            }
            false => {}
        }
    }
    names.retain(|name| name.len() <= HOST_BYTES_MAX);
    names
}

/// Maximum length of a host name (RFC 1035 §2.3.4).
const HOST_BYTES_MAX: usize = 253;

fn is_host_name(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or_default();
    name.contains('.') && !name.contains(':') && last.bytes().any(|b| b.is_ascii_alphabetic())
}

/// Returns operator warnings about the certificates that `site` needs.
pub(crate) fn warnings(
    site: &Site,
    context: &CertificateContext,
    snapshot: &Snapshot,
) -> Vec<String> {
    let mut warnings = server_certificate_warnings(site, context, snapshot);
    if let Some(name) = &site.client_certificate {
        match snapshot.get(name) {
            None => warnings.push(missing(name)),
            Some(stored) if certificate::excludes_client_use(&stored.chain) => {
                warnings.push(format!(
                    "origins may refuse the certificate {name:?}: \
                     upload one with the extended key usage clientAuth"
                ));
            }
            Some(_) => {}
        }
    }
    warnings
}

fn missing(name: &str) -> String {
    format!(
        "there is no certificate {name:?} yet: upload it with `control-plane certificates put {name} --cert FILE \
         --key FILE`, unless each edge has it as [[certificate]] in its own configuration"
    )
}

fn server_certificate_warnings(
    site: &Site,
    context: &CertificateContext,
    snapshot: &Snapshot,
) -> Vec<String> {
    let name = match site.tls.as_deref() {
        None => return Vec::new(),
        Some(AUTO | INTERNAL) => {
            let wanted = NeededCertificates::of(std::iter::once(site), context);
            let impossible = wanted.impossible.iter();
            let open =
                impossible.filter(|(id, _)| !is_covered(CertificateKind::id(id).name(), snapshot));
            let warnings = open.map(|(id, (_, reason))| {
                let (reason, hint) = reason.describe();
                format!(
                    "no certificate for {}: {reason}; {hint}",
                    CertificateKind::id(id).name()
                )
            });
            return warnings.collect();
        }
        Some(name) => name,
    };
    let Some(stored) = snapshot.get(name) else {
        return vec![missing(name)];
    };
    let open = uncovered(site, &stored.names);
    if open.is_empty() {
        Vec::new()
    } else {
        vec![format!(
            "the certificate {name:?} does not cover {}",
            open.join(", ")
        )]
    }
}

/// Checks whether any unrestricted certificate covers this host or wildcard.
pub(super) fn is_covered(host: &str, snapshot: &Snapshot) -> bool {
    snapshot.all().any(|(_, stored)| {
        covers(&stored.names, host) && split_restriction(&stored.chain).is_none()
    })
}

/// Returns the hosts of a site that a certificate with these names does not cover.
pub(crate) fn uncovered(site: &Site, names: &[String]) -> Vec<String> {
    let hosts = site.hosts.iter();
    let hosts = hosts.filter(|host| !covers(names, strip_brackets(host)));
    hosts.cloned().collect()
}

/// Checks whether a certificate with these names covers `host`, which may itself be a wildcard.
pub(super) fn covers(names: &[String], host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    names.iter().any(|name| {
        name == host || (name.strip_prefix("*.")).is_some_and(|rest| parent == Some(rest))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(name: &str, hosts: &[&str], tls: &str) -> Site {
        let mut site = Site::new(name, hosts, &["http://o"]);
        site.tls = Some(tls.to_owned());
        site
    }

    fn context(advertised: &[&str], certifies_private: bool) -> CertificateContext {
        CertificateContext {
            advertised: advertised.iter().map(|&url| url.to_owned()).collect(),
            certifies_private,
            has_dns_challenges: false,
        }
    }

    #[test]
    fn each_host_has_a_certificate_of_its_own() {
        let sites = [
            site("a", &["example.com", "*.example.com", "*"], AUTO),
            site("b", &["b.internal", "*.b.internal"], INTERNAL),
            site("c", &["c.example.com"], "uploaded"),
            site("d", &["d.test"], AUTO),
        ];
        let wanted = NeededCertificates::of(sites.iter(), &context(&[], false));
        let ids: Vec<_> = wanted.ids.keys().collect();
        assert_eq!(
            ids,
            [
                "auto:example.com",
                "internal:*.b.internal",
                "internal:b.internal"
            ]
        );
        let impossible = wanted.impossible.iter();
        let impossible: Vec<_> = impossible.map(|(id, (_, why))| (&**id, *why)).collect();
        assert_eq!(
            impossible,
            [
                ("auto:*", UnissuableReason::EveryHost),
                ("auto:*.example.com", UnissuableReason::Wildcard),
                ("auto:d.test", UnissuableReason::PrivateName),
            ]
        );
        let own = NeededCertificates::of(sites.iter(), &context(&[], true));
        assert!(own.ordered().contains("d.test"));
        assert_eq!(own.internal().len(), 2);
    }

    #[test]
    fn edges_need_certificates_for_their_own_names() {
        let one = [site("a", &["example.com", "*.example.com"], AUTO)];
        let two = [one[0].clone(), site("b", &["b.example"], INTERNAL)];
        for (sites, url, names) in [
            (
                &one[..],
                "https://{host}.fra.cdn.example.com:8443",
                &["example.com", "example.com.fra.cdn.example.com"][..],
            ),
            (
                &one,
                "https://edge-1.example.org",
                &["edge-1.example.org", "example.com"],
            ),
            (&two, "https://edge-1.example.org", &["example.com"]),
            (&one, "https://192.0.2.7:443", &["example.com"]),
            (&one, "https://[2001:db8::7]:443", &["example.com"]),
            (&one, "https://edge-1", &["example.com"]),
        ] {
            let wanted = NeededCertificates::of(sites.iter(), &context(&[url], false));
            let ordered: Vec<_> = wanted.ordered().into_iter().collect();
            assert_eq!(ordered, names, "{url}");
        }
    }

    #[test]
    fn a_wildcard_certificate_covers_exactly_one_label() {
        let names = ["*.example.com".to_owned(), "example.com".to_owned()];
        for (host, covered) in [
            ("example.com", true),
            ("a.example.com", true),
            ("*.example.com", true),
            ("a.b.example.com", false),
            ("*.b.example.com", false),
            ("*", false),
        ] {
            assert_eq!(covers(&names, host), covered, "{host}");
        }
    }

    #[test]
    fn a_change_of_a_site_warns_of_missing_certificates() {
        let snapshot = Snapshot::default();
        for (hosts, tls, words) in [
            (&["example.com"][..], AUTO, None),
            (&["*.example.com"], AUTO, Some("needs a DNS challenge")),
            (&["a.internal"], AUTO, Some("tls = \"internal\"")),
            (&["a.internal"], INTERNAL, None),
            (
                &["a.example"],
                "www",
                Some("control-plane certificates put www"),
            ),
        ] {
            let reported = warnings(&site("a", hosts, tls), &context(&[], false), &snapshot);
            assert_eq!(reported.len(), usize::from(words.is_some()), "{reported:?}");
            assert!(
                words.is_none_or(|words| reported[0].contains(words)),
                "{reported:?}"
            );
        }
    }
}
