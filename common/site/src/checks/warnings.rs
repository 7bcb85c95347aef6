//! Warnings about site settings that are valid but probably unintended. No I/O.

use std::{cmp::Reverse, net::Ipv4Addr};

use crypto::secret::ClusterSecret;
use http::Uri;
use serde_json::{Map, Value};

use crate::{
    Site,
    access::{Access, Action},
    content::Content,
    rules::{PathRule, Statuses},
    secret::{mistake, parse},
};

/// The rule keys that select requests or set a TTL. All others apply regardless of status.
const PATH_AND_TTL_KEYS: [&str; 5] = ["path", "when", "status", "ttl", "ttl_override"];
/// The rule keys whose entries are merged by name.
const MERGED_KEYS: [&str; 3] = ["headers", "request_headers", "errors"];
/// Length below which a signing key can be found by trying all of them against one link.
const KEY_BYTES_MIN: usize = 16;

impl Site {
    /// Returns warnings for the operator, each with its fix.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.looping_origins();
        warnings.extend(self.origins_on_wrong_port());
        warnings.extend(self.shadowed_keys());
        warnings.extend(self.overrides_with_cookies());
        warnings.extend(self.open_access_rules());
        warnings.extend(self.redirect_warnings());
        warnings
    }

    /// Returns the warnings, each as one line that starts with the site's name.
    pub fn named_warnings(&self) -> Vec<String> {
        let line = |warning: String| {
            format!(
                "site {}: {}",
                self.name,
                warning.replace(char::is_control, " ")
            )
        };
        self.warnings().into_iter().map(line).collect()
    }

    /// Returns warnings about redirects that never apply, or that hide pages.
    pub(crate) fn redirect_warnings(&self) -> Vec<String> {
        let redirects = self.parse_redirects().unwrap_or_default();
        redirects.warnings(self.redirect_existing.is_some())
    }

    /// Returns warnings about access rules that protect less than they seem to.
    pub(crate) fn open_access_rules(&self) -> Vec<String> {
        if self.access.is_empty() {
            return Vec::new();
        }
        let own = self.own_rule();
        let redirects = self.parse_redirects().unwrap_or_default();
        let rules = self.rule.iter().chain([&own]);
        let of_rules = rules.flat_map(|rule| rule.rewrite.iter().chain(&rule.fallback));
        let mut targets = redirects.served_targets();
        targets.extend(of_rules.map(String::as_str).filter(|to| !to.is_empty()));
        let is_short = |key: &str| key.trim().len() < KEY_BYTES_MIN;
        let warning = |(rule, number): (&Access, usize)| {
            let text = match rule.action {
                _ if let Some(first) = self.shadowing_rule(number) => {
                    format!("has no effect, because rule {first} decides all its requests: move it before that rule")
                }
                Action::Deny if rule.is_for_whole_paths() => format!(
                    "denies {}, but a rewrite or fallback serves it under another URL: unless that is intended, deny \
                     that URL too",
                    targets.iter().find(|target| self.restricts(number, target))?
                ),
                Action::Signed if rule.keys.iter().filter_map(Content::text).any(is_short) => {
                    "has a key that is short enough to guess: create one with `openssl rand -hex 32`".to_owned()
                }
                Action::Check if rule.is_for_misses() => {
                    "does not check cache hits: that suits a firewall, but protects no content".to_owned()
                }
                Action::Check if rule.authenticates() && rule.fails_open() => {
                    "leaves its paths open to everybody while the service fails: unless that is intended, remove \
                     `on_error`".to_owned()
                }
                _ => return None,
            };
            Some(format!("access rule {number} {text}"))
        };
        let warnings = self.access.iter().zip(1..).filter_map(warning);
        warnings.chain(self.access_mistake(None)).collect()
    }

    /// Returns the number of an earlier rule that denies every request that the access rule with this number matches.
    fn shadowing_rule(&self, number: usize) -> Option<usize> {
        let rule = &self.access[number - 1];
        let shadows = |first: &Access| {
            let has_paths =
                !rule.paths.is_empty() && rule.paths.iter().all(|path| first.has_path(path));
            first.action == Action::Deny
                && first.is_for_whole_paths()
                && (first.hosts.is_empty() || first.hosts == rule.hosts)
                && (first.paths.is_empty() || has_paths)
        };
        let first = self.access[..number - 1].iter().position(shadows)?;
        (rule.action != Action::Deny).then_some(first + 1)
    }

    /// Checks whether the access rule with this number has the path of `target`, and no earlier `allow` rule has it.
    fn restricts(&self, number: usize, target: &str) -> bool {
        let allows = |rule: &Access| rule.action == Action::Allow && rule.has_path(target);
        self.access[number - 1].has_path(target) && !self.access[..number].iter().any(allows)
    }

    /// Checks whether the access rule with this number sends all browsers to a sign-in page that it protects itself.
    fn restricts_sign_in(&self, rule: &Access, number: usize) -> bool {
        let page = rule
            .sign_in
            .as_ref()
            .and_then(|page| page.split('?').next());
        let is_own = |host: &str| self.hosts.iter().any(|own| own == host) && rule.hosts.is_empty();
        page.and_then(|page| page.parse::<Uri>().ok())
            .is_some_and(|page| {
                page.host().is_none_or(is_own)
                    && rule.is_for_everybody()
                    && self.restricts(number, page.path())
            })
    }

    /// Returns the first mistake that makes an access rule admit everybody or nobody. `secret` opens stored keys.
    pub fn access_mistake(&self, secret: Option<&ClusterSecret>) -> Option<String> {
        self.access.iter().zip(1..).find_map(|(rule, number)| {
            let mut keys = rule
                .keys
                .iter()
                .filter_map(|key| self.reveal(key, secret).ok());
            let is_open = rule.action == Action::Allow && rule.conditions().is_empty();
            let text = match keys.find_map(|key| mistake(parse(&key))) {
                Some(mistake) => &format!("is ignoring a signing key that {mistake}"),
                None if rule.blank_condition().is_some() => {
                    "has an empty condition, so it matches nobody: fill it in"
                }
                None if self.restricts_sign_in(rule, number) => {
                    "protects its own sign-in page, so nobody can sign in: put an `allow` rule for that page before it"
                }
                None if is_open && number < self.access.len() => {
                    "has no condition, so the rules after it have no effect: add one"
                }
                None => return None,
            };
            Some(format!("access rule {number} {text}"))
        })
    }

    /// Returns warnings about paths where `ttl_override` would share responses to requests with cookies.
    pub(crate) fn overrides_with_cookies(&self) -> Vec<String> {
        let is_cookie = |name: &String| name.eq_ignore_ascii_case("cookie");
        let mut bypassed = self.bypass.headers.iter();
        if !self.privacy.cookies
            || !self.with_preset_lists().bypass.cookies.is_empty()
            || bypassed.any(|name| name.matches_ignore_case(b"cookie"))
            || self.key.headers.iter().any(is_cookie)
        {
            return Vec::new();
        }
        let is_exposed = |rule: &&PathRule| {
            let covers = |prefix: &String| rule.path.starts_with(prefix.as_str());
            let mut around: Vec<_> = self.rule.iter().filter(|r| covers(&r.path)).collect();
            around.sort_by_key(|r| Reverse(r.path.len()));
            let overriding = match rule.strip_cookies {
                // This rule may turn off `strip_cookies` under a path that has `ttl_override`.
                Some(false) => around.iter().copied().find(|r| lifetimes(r).is_some()),
                _ => Some(*rule),
            };
            let ttl = overriding.and_then(|r| r.ttl_override);
            ttl.is_some_and(|ttl| !ttl.0.is_zero())
                && around.iter().find_map(|r| r.strip_cookies) != Some(true)
                && around.iter().find_map(|r| r.withhold_cookies) != Some(true)
                && !self.bypass.paths.iter().any(covers)
        };
        let warning = |rule: &PathRule| {
            format!(
                "ttl_override under {} also stores responses to requests with cookies, so one visitor's page can \
                 reach others: set strip_cookies = true in the rule, or list the session cookies in bypass.cookies",
                rule.path
            )
        };
        self.rule.iter().filter(is_exposed).map(warning).collect()
    }

    /// Returns warnings about origins that use one of the site's own hosts, which usually resolves to the edges.
    pub(crate) fn looping_origins(&self) -> Vec<String> {
        let own = self.all_origins().filter(|origin| {
            origin.direct_address().is_some_and(|(host, port)| {
                // Only ports 80 and 443 can lead back to the edges; another port on the same host is a different
                // server.
                let is_public = matches!(port, 80 | 443) && host != "localhost";
                is_public && host.parse::<Ipv4Addr>().is_err() && self.hosts.contains(&host)
            })
        });
        own.map(|origin| {
            format!(
                "{origin} is one of the site's own hosts: if it resolves to the edges, requests will loop; use the \
                 origin's address, with `sni` for HTTPS"
            )
        })
        .collect()
    }

    /// Returns warnings about origins with `http://` on the HTTPS port, or the reverse.
    pub(crate) fn origins_on_wrong_port(&self) -> Vec<String> {
        let warnings = self.servers().filter_map(|(_, origin)| {
            let (host, port) = origin.address()?;
            let (spoken, usual, intended) = match (origin.url.starts_with("https://"), port) {
                (false, 443) => ("plain HTTP", "HTTPS", format!("https://{host}")),
                (true, 80) => {
                    let intended = format!("http://{host} or https://{host}");
                    ("HTTPS", "plain HTTP", intended)
                }
                _ => return None,
            };
            Some(format!(
                "{origin} uses {spoken} on the {usual} port: write {intended}, unless the origin speaks {spoken} there"
            ))
        });
        warnings.collect()
    }

    /// Returns warnings about rule keys that an earlier rule for the same path already sets.
    pub(crate) fn shadowed_keys(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let rules: Vec<_> = self.rule.iter().map(|r| (r, other_keys(r))).collect();
        for ((rule, keys), number) in rules.iter().zip(1..) {
            let before = rules.iter().zip(1..number);
            let covers = |other: &PathRule| match (&other.when, &rule.when) {
                (Some(other), Some(own)) => other.covers(own),
                (other, own) => other == own,
            };
            let before: Vec<_> = before
                .filter(|((other, _), _)| other.path == rule.path && covers(other))
                .collect();
            let mut warn = |key: &str, sets: &dyn Fn(&PathRule, &[String]) -> bool| {
                if let Some((_, first)) = before.iter().find(|((other, keys), _)| sets(other, keys))
                {
                    warnings.push(format!(
                        "{key} in rule {number} has no effect, because rule {first} is for the same path {:?} and comes \
                         first: delete one of them",
                        rule.path
                    ));
                }
            };
            for key in keys {
                warn(key, &|_, other_keys| other_keys.contains(key));
            }
            let Some((key, statuses)) = lifetimes(rule) else {
                continue;
            };
            for one in statuses {
                let is_around =
                    |other: &Statuses| other.first <= one.first && one.last <= other.last;
                warn(&format!("{key} for status {one}"), &|other, _| {
                    lifetimes(other).is_some_and(|(_, statuses)| statuses.iter().any(is_around))
                });
            }
        }
        warnings
    }
}

/// Returns the keys that a rule sets besides [`PATH_AND_TTL_KEYS`] and [`MERGED_KEYS`], in the order of its fields.
fn other_keys(rule: &PathRule) -> Vec<String> {
    let json = serde_json::to_string(rule).unwrap_or_default();
    let table: Map<String, Value> = serde_json::from_str(&json).unwrap_or_default();
    let mut keys: Vec<_> = table.into_iter().map(|(key, _)| key).collect();
    keys.retain(|key| {
        !PATH_AND_TTL_KEYS
            .iter()
            .chain(&MERGED_KEYS)
            .any(|other| other == key)
    });
    keys.sort_by_key(|key| json.find(&format!("{key:?}:")));
    keys
}

/// Returns the key with which a rule sets a TTL, and the statuses that it applies to.
fn lifetimes(rule: &PathRule) -> Option<(&'static str, &[Statuses])> {
    let key = match (rule.ttl, rule.ttl_override) {
        (Some(_), _) => "ttl",
        (None, Some(_)) => "ttl_override",
        (None, None) => return None,
    };
    let statuses: &[Statuses] = match &rule.status[..] {
        [] => &[Statuses::SUCCESS],
        some => some,
    };
    Some((key, statuses))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_an_origin_on_the_sites_own_host() {
        let hosts = ["a.test", "*.b.test", "localhost", "10.0.0.1"];
        for (origin, is_told) in [
            ("http://a.test", true),
            ("https://A.test/", true),
            ("http://a.test:3000", false),
            ("http://origin.b.test", false),
            ("http://localhost", false),
            ("http://10.0.0.1", false),
        ] {
            let site = Site::new("a", &hosts, &[origin]);
            assert_eq!(
                site.looping_origins().len(),
                usize::from(is_told),
                "{origin}"
            );
        }
    }

    #[test]
    fn warns_about_an_origin_on_the_port_of_the_other_scheme() {
        for (origin, intended) in [
            ("http://backend:443", Some("write https://backend, unless")),
            (
                "https://[::1]:80/",
                Some("write http://[::1] or https://[::1], unless"),
            ),
            ("backend:443", None),
            ("http://backend:80", None),
            ("https://backend:8443", None),
            ("http://backend", None),
        ] {
            let site = Site::new("a", &["a.test"], &[origin]).validated().unwrap();
            let warnings = site.warnings();
            assert_eq!(warnings.len(), usize::from(intended.is_some()), "{origin}");
            let message = warnings.concat();
            assert!(message.contains(intended.unwrap_or_default()), "{message}");
            let words = site.describe();
            assert!(warnings.iter().all(|one| words.contains(one)), "{words:?}");
        }
    }

    #[test]
    fn warns_about_access_rules_that_protect_less_than_they_seem_to() {
        let deny = "{ action = 'deny', paths = ['/in/'] }";
        let office = "{ action = 'allow', addresses = ['10.0.0.0/8'] }";
        for (keys, access, expected) in [
            (
                "",
                format!("{{ action = 'allow' }}, {deny}"),
                "rule 1 has no condition",
            ),
            ("", format!("{deny}, {{ action = 'allow' }}"), ""),
            (
                "",
                "{ action = 'signed', keys = ['short'] }".into(),
                "short enough to guess",
            ),
            (
                "redirects = '/a/* /in/:splat 200!'",
                deny.into(),
                "denies /in/:splat",
            ),
            ("fallback = '/in/a'", deny.into(), "denies /in/a"),
            ("fallback = '/in/a'", format!("{office}, {deny}"), ""),
            (
                "fallback = '/in/a'",
                format!("{deny}, {office}, {{ action = 'deny' }}"),
                "denies /in/a",
            ),
            ("rewrite = '/:splat'", deny.into(), ""),
        ] {
            let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']";
            let site: Site =
                toml::from_str(&format!("{known}\n{keys}\naccess = [{access}]")).unwrap();
            let warnings = site.validated().unwrap().warnings().concat();
            assert_eq!(warnings.is_empty(), expected.is_empty(), "{keys} {access}");
            assert!(warnings.contains(expected), "{warnings}");
            assert!(site.describe_as_comments().contains(expected), "{warnings}");
        }
    }

    #[test]
    fn ttl_override_needs_stripped_cookies_or_a_bypass() {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n\
                     [[rule]]\npath = '/s/'\nttl_override = '1h'\n";
        for (more, path) in [
            ("", Some("/s/")),
            ("strip_cookies = false", Some("/s/")),
            ("[bypass]\npaths = ['/cart']", Some("/s/")),
            (
                "[[rule]]\npath = '/s/a/'\nstrip_cookies = true",
                Some("/s/"),
            ),
            (
                "strip_cookies = true\n[[rule]]\npath = '/s/a/'\nstrip_cookies = false",
                Some("/s/a/"),
            ),
            ("strip_cookies = true", None),
            ("[[rule]]\nstrip_cookies = true", None),
            ("[bypass]\ncookies = ['id']", None),
            ("[bypass]\nheaders = ['Cookie']", None),
            ("[bypass]\npaths = ['/s']", None),
            ("[privacy]\ncookies = false", None),
        ] {
            let site: Site = toml::from_str(&format!("{known}{more}")).unwrap();
            let warnings = site.warnings();
            assert_eq!(warnings.len(), usize::from(path.is_some()), "{more}");
            if let Some(path) = path {
                let line = format!("warning: ttl_override under {path} also");
                assert!(site.describe_as_comments().contains(&line), "{more}");
            }
        }
    }

    #[test]
    fn warns_about_a_key_shadowed_by_an_earlier_rule() {
        let message = |rules: &str| {
            let known =
                "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\nbypass.cookies = ['id']\n";
            let site: Site = toml::from_str(&format!("{known}{rules}")).unwrap();
            // A site that causes warnings must stay valid, because site registries may already contain it.
            let understood = site.validated().unwrap();
            let warnings = understood.warnings();
            let words = understood.describe();
            assert!(warnings.iter().all(|one| words.contains(one)), "{words:?}");
            warnings
        };
        for (first, second, key) in [
            ("object_max = '1MiB'", "object_max = '2MiB'", "object_max"),
            ("range_miss = 'part'", "range_miss = 'whole'", "range_miss"),
            (
                "when.methods = ['PUT', 'POST']\nbody_max = '1MiB'",
                "when.methods = ['PUT']\nbody_max = '2MiB'",
                "body_max",
            ),
            (
                "stale_if_error = '1s'",
                "stale_if_error = '2s'",
                "stale_if_error",
            ),
            (
                "ttl = '1s'",
                "ttl_override = '2s'",
                "ttl_override for status 200-299",
            ),
            (
                "status = ['4xx']\nttl = '1s'",
                "status = [404, 500]\nttl = '2s'",
                "ttl for status 404",
            ),
        ] {
            let rules =
                format!("[[rule]]\npath = '/b/*'\n{first}\n[[rule]]\npath = '/b/'\n{second}");
            let expected = format!(
                "{key} in rule 2 has no effect, because rule 1 is for the same path \"/b/\" and comes first: delete \
                 one of them"
            );
            assert_eq!(message(&rules), [expected]);
        }
        for rules in [
            "[[rule]]\nttl = '1s'\n[[rule]]\npath = '/b/'\nttl = '2s'",
            "[[rule]]\nttl = '1s'\n[[rule]]\nobject_max = '1MiB'",
            "[[rule]]\nttl = '1s'\n[[rule]]\nstatus = [404]\nttl = '2s'",
            // The second rule applies to the remaining statuses.
            "[[rule]]\nstatus = [404]\nttl = '1s'\n[[rule]]\nstatus = ['4xx']\nttl = '2s'",
        ] {
            assert!(message(rules).is_empty(), "{rules}");
        }
    }
}
