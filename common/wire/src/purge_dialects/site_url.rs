//! URLs of a site as people write and paste them, for purges and warming jobs. Pure.

use http::Uri;
use settings::pattern::{UrlPattern, without_invisible};
use site::{
    Site, SiteMap,
    access::{Access, Action},
    parse_host_input,
    signed::SignedLink,
};

/// A URL or URL prefix of a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteUrl {
    /// The host in lower case; `None` means every host of the site.
    pub host: Option<String>,
    /// The port, if one is given.
    pub port: Option<String>,
    /// Whether the URL starts with `https:`.
    pub is_https: bool,
    /// The path and query, with non-ASCII characters percent-encoded, as clients send them. The token of a signed link
    /// is left out, as in cache keys.
    pub target: String,
    /// Whether this is a prefix, which matches every URL that starts with it.
    pub is_prefix: bool,
}

impl SiteUrl {
    /// Parses `/path?query`, `http://host/path?query`, `//host/path` or `host/path`, each with an optional final `*`.
    ///
    /// # Errors
    ///
    /// Fails if the text is invalid or ambiguous, or if the host does not belong to the site.
    pub fn parse(text: &str, site: &Site, sites: &SiteMap) -> Result<Self, String> {
        let cleaned = without_invisible(text);
        let text = &*cleaned;
        let is_own = |host: &str| {
            let selected = sites.select(&parse_host_input(host));
            selected.is_some_and(|selected| selected.site.name == site.name)
        };
        let url = UrlPattern::read(text, is_own).map_err(|error| error.to_string())?;
        let target = settings::path::encoded(&*url.target, |_| true);
        if target.parse::<Uri>().is_err() {
            return Err(
                "the path has a character that is invalid in a URL; write a space as %20".into(),
            );
        }
        let port = url.host.and_then(|host| host.rsplit_once(':'));
        let port = port.map(|(_, port)| port);
        let port = port.filter(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
        let begin = text.trim_start_matches(|c: char| !c.is_ascii_alphanumeric() && c != '/');
        let scheme = begin.get(.."https:".len());
        Ok(Self {
            host: url.host.map(parse_host_input),
            port: port.filter(|port| !port.is_empty()).map(str::to_owned),
            is_https: scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case("https:")),
            target: without_token(&target, site).unwrap_or(target),
            is_prefix: url.is_prefix,
        })
    }
}

/// Returns a target without its token, if it is a signed link of the site.
fn without_token(target: &str, site: &Site) -> Option<String> {
    let (rest, _) = SignedLink::split(target)?;
    let mut rules = site.access.iter();
    let is_link = |rule: &Access| rule.has_token(target.as_bytes()) || rule.has_path(&rest);
    let is_signed = rules.any(|rule| rule.action == Action::Signed && is_link(rule));
    is_signed.then_some(rest)
}

#[cfg(test)]
mod tests {
    use site::SiteSet;

    use super::*;

    #[test]
    fn a_signed_link_names_its_object() {
        let mut site = Site::new("www", &["www.test"], &["http://o:80"]);
        let sites = SiteMap::of(1, vec![site.clone().into()]).unwrap();
        let rule = "action = 'signed'\npaths = ['/v/', '/é/']";
        site.access.push(toml::from_str(rule).unwrap());
        for (text, expected) in [
            ("/v/a?token=t&expires=1", "/v/a"),
            ("/é/a?w=1&token=t&expires=1", "/%C3%A9/a?w=1"),
            ("/bcdn_token=t&token_path=%2F&expires=1/b/*", "/b/"),
            ("/b?token=t&expires=1", "/b?token=t&expires=1"),
        ] {
            let url = SiteUrl::parse(text, &site, &sites).unwrap();
            assert_eq!(url.target, expected, "{text}");
        }
    }

    #[test]
    fn pasted_urls_are_normalized() {
        let sites = vec![Site::new(
            "www",
            &["www.test", "*.www.test", "xn--bcher-kva.test"],
            &["http://o:80"],
        )];
        let sites = SiteMap::new(&SiteSet { version: 1, sites }).unwrap();
        for (text, expected) in [
            ("/a?b=c#d", "/a?b=c"),
            ("www.test/a", "www.test /a"),
            ("  https://www.test/a\n", "https www.test /a"),
            ("\"https://WWW.Test:8443/A\"", "https www.test:8443 /A"),
            ("http://www.test./", "www.test /"),
            ("www.test", "www.test /"),
            ("www.test:8080?q", "www.test:8080 /?q"),
            ("https://bücher.test/ü", "https xn--bcher-kva.test /%C3%BC"),
            ("//img.www.test/*", "img.www.test / *"),
            ("/it's", "/it's"),
            ("/?q='a'", "/?q='a'"),
            ("'/a'", "/a"),
            ("/a\u{200B}", "/a"),
        ] {
            let url = SiteUrl::parse(text, &sites.sites()[0], &sites);
            let url = url.unwrap_or_else(|error| panic!("{text}: {error}"));
            let mut reported = String::new();
            reported.push_str(if url.is_https { "https " } else { "" });
            if let Some(host) = url.host {
                let port = url.port.map_or_else(String::new, |port| format!(":{port}"));
                reported.push_str(&format!("{host}{port} "));
            }
            reported.push_str(&url.target);
            reported.push_str(if url.is_prefix { " *" } else { "" });
            assert_eq!(reported, expected, "{text}");
        }
        for (text, words) in [
            ("", "is empty"),
            ("/gen/*/a", "\"/gen/*\""),
            ("*.css", "only prefixes"),
            ("other.test/a", "neither"),
            ("https://other.test/a", "not a host of the site"),
            ("/a b", "write a space as %20"),
        ] {
            let error = SiteUrl::parse(text, &sites.sites()[0], &sites).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
