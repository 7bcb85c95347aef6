//! Validation of uploaded certificates. Pure.

use std::collections::HashSet;

use certificate::{
    Certificate,
    names::{AUTO, INTERNAL, strip_brackets},
    split_restriction,
};
use site::{Site, SiteMap};

use super::{needs::uncovered, snapshot::StoredCertificate};

/// Maximum length of a certificate name.
const NAME_BYTES_MAX: usize = 64;

/// The reason why an upload is rejected: the field, and a message with advice.
pub(crate) type InvalidUpload = (&'static str, String);

/// Checks the name of an uploaded certificate.
pub(crate) fn check_name(name: &str) -> Result<(), InvalidUpload> {
    let fits = |b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let is_only_dots = name.bytes().all(|b| b == b'.');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(fits) || is_only_dots {
        let shown: String = name.chars().take(80).collect();
        let reason = format!(
            "1 to {NAME_BYTES_MAX} of a-z, 0-9, '.', '_' and '-', as in `tls` of a site, not {shown:?}"
        );
        return Err(("name", reason));
    }
    match name {
        AUTO | INTERNAL => {
            let reason = format!(
                "`tls = {name:?}` is reserved for automatically issued certificates; choose another name"
            );
            Err(("name", reason))
        }
        _ => Ok(()),
    }
}

/// Keeps an upload by a `certificates` token from changing other sites, and returns the certificate to store as `id` in
/// place of `before`. `own_sites` and `own_ids` are the sites and certificates that the token lists.
///
/// Refusing the hosts of other sites is not enough, because a site may get one of the names later. So the certificate is
/// also [restricted](Certificate::restricted_to), unless the token lists it and adds no name to an unrestricted one.
pub(crate) fn confine(
    id: &str,
    certificate: Certificate,
    before: Option<&StoredCertificate>,
    own_sites: &[String],
    own_ids: &[String],
    sites: &SiteMap,
) -> Result<Certificate, String> {
    let mut affected = certificate.names().to_vec();
    if let Some(before) = before {
        affected.retain(|name| !before.names.contains(name));
        let served = split_restriction(&before.chain).map(|(sites, _)| sites.split_whitespace());
        if served.is_none() && affected.is_empty() && own_ids.iter().any(|own| own == id) {
            return Ok(certificate);
        }
        // Other sites must not lose the stored certificate either.
        if served.is_none_or(|mut sites| sites.any(|site| !own_sites.contains(&site.into()))) {
            affected.extend_from_slice(&before.names);
        }
    }
    if let Some(name) = foreign_name(id, &affected, own_sites, sites) {
        return Err(format!(
            "the new or the stored certificate is for {name}, which matches a host of another site: leave that name \
             out, or upload it with an admin token"
        ));
    }
    let restricted = certificate.restricted_to(own_sites);
    restricted.map_err(|error| error.to_string())
}

/// Finds a name that matches a host of a site which neither has `id` as its `tls` nor is in `own_sites`.
pub(crate) fn foreign_name<'a>(
    id: &str,
    names: &'a [String],
    own_sites: &[String],
    sites: &SiteMap,
) -> Option<&'a String> {
    let is_other = |site: &Site| site.tls.as_deref() != Some(id) && !own_sites.contains(&site.name);
    let others = sites.sites().iter().filter(|site| is_other(site));
    let hosts = others.flat_map(|site| &site.hosts);
    let wildcard = |host: &String| Some(format!("*.{}", host.split_once('.')?.1));
    let mut taken: HashSet<_> = hosts.clone().filter_map(wildcard).collect();
    taken.extend(hosts.map(|host| strip_brackets(host).to_owned()));
    let selects_other = |name: &str| sites.select(name).is_some_and(|one| is_other(&one.site));
    (names.iter()).find(|name| taken.contains(*name) || selects_other(name))
}

/// Checks a certificate against the sites that use it, and returns warnings.
/// An error means that no visitor could use the certificate.
pub(crate) fn validate<'a>(
    name: &str,
    certificate: &Certificate,
    sites: impl Iterator<Item = &'a Site>,
    now_s: u64,
) -> Result<Vec<String>, InvalidUpload> {
    if certificate.not_after_s() <= now_s {
        let days = (now_s - certificate.not_after_s()) / 86_400;
        let reason = format!("it expired {days} days ago: upload the renewed one");
        return Err(("certificate", reason));
    }
    let mut warnings = Vec::new();
    if certificate.not_before_s() > now_s {
        let minutes = (certificate.not_before_s() - now_s).div_ceil(60);
        warnings.push(format!(
            "it is not valid for another {minutes} minutes: is this machine's or the CA's clock wrong?"
        ));
    }
    warnings.extend(certificate.chain_problem());
    let mut users = sites
        .filter(|site| site.tls.as_deref() == Some(name))
        .peekable();
    if users.peek().is_none() {
        warnings.push(format!(
            "no site uses it yet: set `tls = {name:?}` in the site that it is for"
        ));
    }
    for site in users {
        let missing = uncovered(site, certificate.names());
        let missing = missing.join(", ");
        let for_names = certificate.names().join(", ");
        if missing.is_empty() {
            continue;
        }
        let problem = format!(
            "site {} uses it and has {missing}, but it is only for {for_names}",
            site.name
        );
        if uncovered(site, certificate.names()).len() == site.hosts.len() {
            let reason = format!("{problem}: is it the certificate of another site?");
            return Err(("certificate", reason));
        } else {
            warnings.push(problem)
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use certificate::authority::Authority;

    use super::*;

    const NOW: u64 = 1_780_000_000;

    fn certificate(names: &[&str], made_s: u64) -> Certificate {
        let at = UNIX_EPOCH + Duration::from_secs(made_s);
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        let authority = Authority::generate("Test", at);
        authority.issue(&names, at).unwrap()
    }

    fn site(hosts: &[&str]) -> Site {
        let mut site = Site::new("shop", hosts, &["http://o"]);
        site.tls = Some("www".into());
        site
    }

    #[test]
    fn a_certificate_that_no_visitor_could_use_is_refused() {
        let validated = |names: &[&str], made_s, hosts: &[&str]| {
            let certificate = certificate(names, made_s);
            validate("www", &certificate, [site(hosts)].iter(), NOW)
        };
        let (_, reason) = validated(&["a.test"], NOW - 30 * 86_400, &["a.test"]).unwrap_err();
        assert!(reason.contains("expired 23 days ago"), "{reason}");
        let (_, reason) = validated(&["b.test"], NOW, &["a.test"]).unwrap_err();
        assert!(reason.contains("only for b.test"), "{reason}");

        // The chain lacks the CA certificate, which causes a warning.
        let fine = validated(&["a.test", "*.a.test"], NOW, &["a.test", "*.a.test"]).unwrap();
        assert_eq!(fine.len(), 1, "{fine:?}");
        assert!(fine[0].contains("intermediate"), "{fine:?}");
        let some = validated(&["a.test"], NOW, &["a.test", "b.test"]).unwrap();
        assert!(some[1].contains("has b.test"), "{some:?}");
        let early = validated(&["a.test"], NOW + 2 * 86_400, &["a.test"]).unwrap();
        assert!(early[0].contains("minutes"), "{early:?}");
        let unnamed = validate("other", &certificate(&["a.test"], NOW), [].iter(), NOW);
        assert!(unnamed.unwrap()[1].contains("no site uses it"));
    }

    #[test]
    fn names_must_be_valid_tls_values() {
        for name in ["www", "a.b_c-1"] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["", "..", "A", "a b", "auto", "internal", "auto:a.test"] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn names_that_match_a_host_of_another_site_are_found() {
        for (own, other, name, is_foreign) in [
            ("shop.a.test", "blog.a.test", "shop.a.test", false),
            ("shop.a.test", "blog.a.test", "free.a.test", false),
            ("shop.a.test", "blog.a.test", "blog.a.test", true),
            ("shop.a.test", "blog.a.test", "*.a.test", true),
            ("*.a.test", "blog.a.test", "*.a.test", true),
            ("*.a.test", "x.blog.a.test", "*.a.test", false),
            ("shop.a.test", "*.a.test", "shop.a.test", false),
            ("shop.a.test", "*.a.test", "x.y.a.test", true),
            ("shop.a.test", "*.a.test", "*.shop.a.test", true),
            ("shop.a.test", "*", "free.test", true),
            ("shop.a.test", "[2001:db8::1]", "2001:db8::1", true),
        ] {
            let sites = vec![site(&[own]).into(), Site::new("blog", &[other], &[]).into()];
            let sites = SiteMap::of(1, sites).unwrap();
            let names = [name.to_owned()];
            let found = foreign_name("www", &names, &[], &sites);
            assert_eq!(found.is_some(), is_foreign, "{name} with {own} and {other}");
            assert_eq!(
                foreign_name("www", &names, &["blog".to_owned()], &sites),
                None
            );
        }
    }
}
