//! Selects the hosts for which certificates can be ordered. No I/O.

use std::collections::BTreeSet;

use settings::host::host_error;
use site::Site;

pub use settings::host::strip_brackets;

pub use site::https::{AUTO, INTERNAL};

/// Top-level domains without public names (RFC 2606, RFC 6761, RFC 6762, RFC 7686, RFC 8375, RFC 9476, and common
/// defaults of home routers).
const PRIVATE: [&str; 16] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "onion",
    "private",
    "test",
    "workgroup",
];
/// Maximum number of labels in a name, as at Let's Encrypt.
const LABELS_MAX: usize = 10;

/// Returns the names of a site with `tls = "auto"` that each need a certificate, and the wildcard hosts, for which none
/// can be ordered in advance.
pub fn orderable(site: &Site) -> (BTreeSet<String>, Vec<String>) {
    let mut names = BTreeSet::new();
    let mut patterns = Vec::new();
    if site.tls.as_deref() == Some(AUTO) {
        for host in &site.hosts {
            if host.starts_with('*') {
                patterns.push(host.clone());
            } else {
                names.insert(strip_brackets(host).to_owned());
            }
        }
    }
    (names, patterns)
}

/// Checks whether `name` can be a public host name, for which a CA may issue a certificate.
pub fn is_public(name: &str) -> bool {
    let top = name.rsplit('.').next().unwrap_or_default();
    // A valid host pattern may contain `*`, `_` or brackets, but a public host name may not.
    host_error(name).is_none()
        && !name.contains(['*', '[', '_'])
        && (2..=LABELS_MAX).contains(&name.split('.').count())
        && top.len() >= 2
        && !top.starts_with(|c: char| c.is_ascii_digit())
        && !PRIVATE.contains(&top)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_names_are_ordered_on_demand() {
        for (name, public) in [
            ("www.example.com", true),
            ("example.com", true),
            ("xn--bcher-kva.example.com", true),
            ("localhost", false),
            ("www", false),
            ("www.example.test", false),
            ("printer.lan", false),
            ("metadata.google.internal", false),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
            ("WWW.example.com", false),
            ("www.example.com.", false),
            ("a_b.example.com", false),
            ("-a.example.com", false),
            ("a..example.com", false),
            ("www.example.com.fra.cdn.example.com", true),
            ("a.b.c.d.e.f.g.h.i.example.com", false),
            ("example.c", false),
            ("example.123", false),
            ("*.example.com", false),
            ("", false),
        ] {
            assert_eq!(is_public(name), public, "{name}");
        }
    }

    #[test]
    fn wildcards_cannot_be_ordered_ahead() {
        let hosts = ["example.com", "*.example.com", "[2001:db8::1]", "*"];
        let mut site = Site::new("a", &hosts, &["http://o"]);
        assert_eq!(orderable(&site), (BTreeSet::new(), Vec::new()));
        site.tls = Some(AUTO.to_owned());
        let (names, patterns) = orderable(&site);
        assert_eq!(
            names.iter().collect::<Vec<_>>(),
            ["2001:db8::1", "example.com"]
        );
        assert_eq!(patterns, ["*.example.com", "*"]);
    }
}
