//! The rules of a site, compiled once per version of the sites. No I/O.

pub(crate) mod access;
pub(crate) mod fast_path;
pub(crate) mod own_names;
pub(crate) mod path;
pub(crate) mod response_edits;
pub(crate) mod takedown;
mod urls;
pub(crate) mod webdav;

use std::{fmt, net::IpAddr, sync::Arc};

use cache::{
    entry::Head,
    headers::cookie::cookies,
    key::{KeyRules, spelling::SpelledUrl},
    policy::{self, Rules, Ttl},
};
use cluster::site::{
    Site,
    rules::{PathRule, Pattern, RangeMiss, Statuses},
};
use http::{HeaderMap, header};
use runtime::forwarded::HeaderSource;

use self::{
    access::{AccessRequest, AccessRule, Verdict},
    fast_path::FastPathScope,
    path::{PathForms, Prefix},
    response_edits::ResponseEdits,
    takedown::Takedowns,
};

/// A site and its rules.
#[derive(Debug)]
pub(crate) struct CompiledSite {
    /// The site, as configured.
    pub config: Arc<Site>,
    /// Rules for cache keys.
    pub key: KeyRules,
    /// Rules for a cache key that covers all objects of a URL, to invalidate them together; `None` if the site stores
    /// only one object per URL.
    pub whole_key: Option<KeyRules>,
    /// URLs and bodies that must not be served.
    pub takedowns: Takedowns,
    /// The changes to the headers of the site's responses.
    pub edits: ResponseEdits,
    /// The requests that the fast path handles without evaluating rules.
    pub fast_path_scope: FastPathScope,
    access: Vec<AccessRule>,
    bypass_paths: Vec<Prefix>,
    /// Rules by path prefix, longest first.
    by_path: Vec<(Prefix, Arc<Rules>)>,
    default_rules: Arc<Rules>,
}

impl CompiledSite {
    /// Compiles the rules of `site`, which has been validated. `honour_client` is the node's default for
    /// `honour_client_reload`.
    pub(crate) fn new(site: Arc<Site>, honour_client: bool) -> Self {
        let exceptions = cookie_exceptions(&site);
        let mut rules: Vec<_> = site
            .rule
            .iter()
            .chain(&exceptions)
            .map(|r| (Prefix::new(&r.path), r))
            .collect();
        // A stable sort keeps the order of rules for the same path.
        rules.sort_by_key(|(prefix, _)| std::cmp::Reverse(prefix.canonical().len()));
        let mut by_path: Vec<(Prefix, Arc<Rules>)> = Vec::new();
        for (prefix, _) in &rules {
            if by_path.iter().any(|(known, _)| known == prefix) {
                continue;
            }
            let covering = rules.iter().filter(|(p, _)| p.covers(prefix));
            let covering: Vec<_> = covering.map(|(_, rule)| *rule).collect();
            by_path.push((
                prefix.clone(),
                Arc::new(compiled(&site, &covering, honour_client)),
            ));
        }
        let key = KeyRules::of(&site);
        let default_rules = Arc::new(compiled(&site, &[], honour_client));
        Self {
            fast_path_scope: FastPathScope::of(&site),
            whole_key: key.splits().then(|| key.unsplit()),
            takedowns: Takedowns::new(&site, &key),
            edits: ResponseEdits::new(&site, &default_rules.targets),
            key,
            access: site.access.iter().map(AccessRule::new).collect(),
            bypass_paths: site.bypass.paths.iter().map(|p| Prefix::new(p)).collect(),
            by_path,
            default_rules,
            config: site,
        }
    }

    /// Returns all forms of a request's path that the rules need; only one if there are no path rules.
    pub(crate) fn path_forms<'p>(&self, path: &'p [u8]) -> PathForms<'p> {
        let matters = !self.by_path.is_empty()
            || !self.bypass_paths.is_empty()
            || self.takedowns.has_urls()
            || self.access.iter().any(AccessRule::has_paths);
        match matters {
            true => PathForms::of(path),
            false => PathForms::as_sent(path),
        }
    }

    /// Returns the rules for a path. If an origin may interpret it as a path with other rules, only the site's general
    /// rules apply. Otherwise the origin's response for `/account` could be stored as `/static/..%2Faccount`, with the
    /// TTL of `/static/`.
    pub(crate) fn rules(&self, path: &PathForms<'_>) -> &Arc<Rules> {
        let found = self.find(|prefix| path.canonical_starts_with(prefix));
        let agrees =
            |form: &[u8]| Arc::ptr_eq(found, self.find(|prefix| prefix.is_prefix_of(form)));
        if path.others().all(agrees) {
            found
        } else {
            &self.default_rules
        }
    }

    fn find(&self, fits: impl Fn(&Prefix) -> bool) -> &Arc<Rules> {
        let found = self.by_path.iter().find(|(prefix, _)| fits(prefix));
        found.map_or(&self.default_rules, |(_, rules)| rules)
    }

    /// Returns the rules for paths without a rule of their own.
    pub(crate) fn default_rules(&self) -> &Arc<Rules> {
        &self.default_rules
    }

    /// Checks whether the rules depend only on a request's host and target.
    pub(crate) fn is_plain(&self) -> bool {
        self.fast_path_scope != FastPathScope::Nothing
    }

    /// Decides whether a request is served. `country` is called only if a rule needs it, and returns `None` for an
    /// unknown country.
    pub(crate) fn check_access<'a>(
        &self,
        visit: AccessRequest<'_>,
        query: Option<&str>,
        host: &str,
        country: impl Fn(IpAddr) -> Option<&'a str>,
    ) -> Verdict {
        match self.takedowns.of_url(visit.path, query, host, &self.key) {
            Some(index) => Verdict::TakenDown { index },
            None => access::evaluate(&self.access, visit, country),
        }
    }

    /// Removes the cookies of a request for `path`, if its rules say so.
    pub(crate) fn strip_cookies(&self, path: &str, headers: &mut HeaderMap) {
        if headers.contains_key(header::COOKIE)
            && self.rules(&self.path_forms(path.as_bytes())).strip_cookies
        {
            policy::headers::remove(headers, |name| name == header::COOKIE);
        }
    }

    /// Checks whether a request has [cookies that count](policy::RequestFacts::cookies) under the `rules` of its path.
    pub(crate) fn has_cookies(&self, rules: &Rules, request: &impl HeaderSource) -> bool {
        self.config.privacy.cookies && !rules.strip_cookies && self.key.has_unkeyed_cookie(request)
    }

    /// Checks whether a stored response may be served to a request. It may be unsuitable for requests with cookies, or
    /// for another spelling of the `url` that has the same cache key.
    pub(crate) fn may_reuse(
        &self,
        stored: &Head,
        rules: &Rules,
        url: SpelledUrl<'_>,
        request: &impl HeaderSource,
    ) -> bool {
        let is_for_guests = policy::is_for_guests(&stored.freshness, &stored.headers);
        url.shares(stored.status, &stored.headers)
            && !(is_for_guests && self.has_cookies(rules, request))
    }

    /// Returns the rule that makes a request bypass the cache, if any.
    pub(crate) fn bypass(&self, path: &PathForms<'_>, headers: &HeaderMap) -> Option<Bypass<'_>> {
        let rule = &self.config.bypass;
        let mut prefixes = self.bypass_paths.iter().zip(&rule.paths);
        if let Some((_, written)) = prefixes.find(|(prefix, _)| path.any_begins_with(prefix)) {
            return Some(Bypass::Path(written));
        }
        let in_headers = |pattern: &&Pattern| {
            let mut names = headers.keys().map(|name| name.as_str().as_bytes());
            names.any(|name| pattern.matches_ignore_case(name))
        };
        if let Some(pattern) = rule.headers.iter().find(in_headers) {
            return Some(Bypass::Header(pattern));
        }
        let in_cookies =
            |pattern: &&Pattern| cookies(headers).any(|(name, _)| pattern.matches(name));
        let pattern = rule.cookies.iter().find(in_cookies)?;
        // Ignore cookies that the path's rules strip: on a fast-path hit, they are still in the request.
        (!self.rules(path).strip_cookies).then_some(Bypass::Cookie(pattern))
    }
}

/// The rule by which a request bypasses the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bypass<'a> {
    /// A path rule.
    Path(&'a str),
    /// A header rule.
    Header(&'a Pattern),
    /// A cookie rule.
    Cookie(&'a Pattern),
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "bypass.paths has {path}"),
            Self::Header(name) => write!(f, "bypass.headers has {name}"),
            Self::Cookie(name) => write!(f, "bypass.cookies has {name}"),
        }
    }
}

/// Returns rules that keep cookies on the site's bypass paths, which `strip_cookies` for a shorter path would break.
fn cookie_exceptions(site: &Site) -> Vec<PathRule> {
    let strips = site.rule.iter().any(PathRule::strips_cookies);
    let exception = |path: &String| PathRule {
        path: path.clone(),
        strip_cookies: Some(false),
        ..PathRule::default()
    };
    let paths = site.bypass.paths.iter().filter(|_| strips);
    paths.map(exception).collect()
}

/// Combines `rules`: each value comes from the first rule that sets it, otherwise from `site`.
fn compiled(site: &Site, rules: &[&PathRule], honour_client: bool) -> Rules {
    let defaults = Rules::default();
    let targets = site.targets.as_ref().map(|names| {
        let names = names.iter().filter_map(|name| name.parse().ok());
        names.collect()
    });
    let honour = first(rules, |r| r.honour_client_reload, site.honour_client_reload);
    let miss = first(rules, |r| r.range_miss, site.range_miss);
    let object_max = first(rules, |r| r.object_max, site.object_max);
    let own = site.stale_while_revalidate;
    let while_revalidating = first(rules, |r| r.stale_while_revalidate, own);
    let on_error = first(rules, |r| r.stale_if_error, site.stale_if_error);
    Rules {
        honour_client: honour.unwrap_or(honour_client),
        ttls: rules.iter().flat_map(|rule| ttls(rule)).collect(),
        default_ttl: site.default_ttl.0,
        heuristic: site.heuristic.unwrap_or(defaults.heuristic),
        stale_while_revalidate: while_revalidating
            .map_or(defaults.stale_while_revalidate, |span| span.0),
        stale_if_error: on_error.map(|span| span.0),
        strict_purges: site.purge_limit.is_some(),
        targets: targets.unwrap_or(defaults.targets),
        object_bytes_max: object_max.map_or(defaults.object_bytes_max, |max| max.0),
        fill_whole: miss.map_or(defaults.fill_whole, |miss| miss == RangeMiss::Whole),
        strip_cookies: first(rules, |r| r.strip_cookies, None).unwrap_or(defaults.strip_cookies),
        compression: site.compression.clone(),
    }
}

/// Returns the value from the first rule that sets it, otherwise the site's.
fn first<T>(
    rules: &[&PathRule],
    value_of: fn(&PathRule) -> Option<T>,
    own: Option<T>,
) -> Option<T> {
    rules.iter().find_map(|rule| value_of(rule)).or(own)
}

fn ttls(rule: &PathRule) -> Vec<Ttl> {
    let Some(lifetime) = rule.ttl_override.or(rule.ttl) else {
        return Vec::new();
    };
    let statuses = match &rule.status[..] {
        [] => &[Statuses::SUCCESS][..],
        some => some,
    };
    let ttl = |statuses: &Statuses| Ttl {
        statuses: statuses.first..=statuses.last,
        lifetime: lifetime.0,
        overrides: rule.ttl_override.is_some(),
    };
    statuses.iter().map(ttl).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::StatusCode;

    use super::*;

    fn compiled_site(text: &str) -> CompiledSite {
        let known = "name = 'a'\nhosts = ['*']\norigins = ['http://o']\n";
        let site: Site = toml::from_str(&format!("{known}{text}")).unwrap();
        site.check().unwrap();
        CompiledSite::new(Arc::new(site), true)
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn site_without_rules_uses_the_defaults() {
        let compiled_site = compiled_site("");
        let rules = compiled_site.rules(&PathForms::of(b"/a"));
        assert_eq!(**rules, Rules::default());
        assert_eq!(compiled_site.path_forms(b"/a/..%2Fb").others().count(), 0);
        assert!(
            compiled_site
                .bypass(&PathForms::of(b"/a"), &HeaderMap::new())
                .is_none()
        );
        let ignores_client = CompiledSite::new(compiled_site.config, false);
        assert!(!ignores_client.rules(&PathForms::of(b"/a")).honour_client);
    }

    #[test]
    fn longest_prefix_wins_and_inherits_from_shorter_ones() {
        let compiled_site = compiled_site(
            r"
            default_ttl = '5s'
            stale_if_error = '9s'
            honour_client_reload = false
            object_max = 1000
            range_miss = 'part'
            targets = ['X-Cache-Control']
            [[rule]]
            status = [404, '500-599']
            ttl = '1s'
            stale_while_revalidate = '2s'
            [[rule]]
            path = '/a/b/'
            ttl_override = '3s'
            object_max = 7
            [[rule]]
            path = '/a/'
            stale_while_revalidate = '4s'
            range_miss = 'whole'
            honour_client_reload = true
            [[rule]]
            path = '/a/b/'
            status = [404]
            ttl = '6s'
            [[rule]]
            path = '/caf%c3%a9/%61'
            ttl = '8s'
            ",
        );
        let of = |path: &'static str| compiled_site.rules(&PathForms::of(path.as_bytes())).clone();
        let ttl = |path, status: u16| {
            let rules = of(path);
            let ttl = rules.ttl(StatusCode::from_u16(status).unwrap());
            ttl.map(|ttl| (ttl.lifetime.as_secs(), ttl.overrides))
        };
        for (path, status, expected) in [
            ("/", 404, Some((1, false))),
            ("/", 200, None),
            ("/", 503, Some((1, false))),
            ("/a/", 404, Some((1, false))),
            ("/a/b", 200, None),
            ("/a/b/", 200, Some((3, true))),
            ("/a/b/c", 299, Some((3, true))),
            ("/a/b/c", 301, None),
            ("/a/b/c", 404, Some((6, false))),
            ("/a/b/c", 500, Some((1, false))),
            ("/%61/%62/c", 200, Some((3, true))),
            ("/caf%C3%A9/abc", 200, Some((8, false))),
            ("/caf%C3%A9/a//b%20c", 200, Some((8, false))),
            // A path that could fall under different rules gets none of them.
            ("/a/b/../c", 200, None),
            ("/a/b/..%2F..%2F..%2Fz", 404, None),
            ("/z/../a/b/c", 200, None),
            ("/a/b%2Fc", 200, None),
            ("/a//b/c", 200, None),
            ("*", 404, None),
        ] {
            assert_eq!(ttl(path, status), expected, "{path} {status}");
        }
        let windows = |path| {
            let rules = of(path);
            (rules.stale_while_revalidate, rules.stale_if_error.unwrap())
        };
        assert_eq!(windows("/a/b/"), (secs(4), secs(9)));
        assert_eq!(windows("/z"), (secs(2), secs(9)));
        assert_eq!(windows("*"), (secs(0), secs(9)));
        assert!(of("/a/b/").honour_client && !of("/z").honour_client);
        assert!(of("/a/b/").fill_whole && !of("/z").fill_whole);
        let max = ["/a/b/", "/a/", "/z"].map(|path| of(path).object_bytes_max);
        assert_eq!(max, [7, 1000, 1000]);
        let rules = of("/a/b/");
        assert_eq!(
            (rules.default_ttl, &rules.targets[..]),
            (secs(5), &["x-cache-control".parse().unwrap()][..])
        );
    }

    #[test]
    fn cookies_are_stripped_by_path() {
        let compiled_site = compiled_site(
            "[bypass]\npaths = ['/s/cart/']\ncookies = ['id']\n\
             [[rule]]\npath = '/s/'\nstrip_cookies = true\n\
             [[rule]]\npath = '/s/own/'\nstrip_cookies = false\n\
             [[rule]]\npath = '/s/img/'\nttl = '1h'",
        );
        for (path, strips) in [
            ("/", false),
            ("/s/a.css", true),
            ("/s/img/a.png", true),
            ("/s/own/a", false),
            ("/s/cart/1", false),
            ("/s/../account", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::COOKIE, "id=1".parse().unwrap());
            let readings = PathForms::of(path.as_bytes());
            assert_eq!(
                compiled_site.bypass(&readings, &headers).is_none(),
                strips,
                "{path}"
            );
            let counts = compiled_site.has_cookies(compiled_site.rules(&readings), &headers);
            assert_eq!(counts, !strips, "{path}");
            compiled_site.strip_cookies(path, &mut headers);
            assert_eq!(headers.is_empty(), strips, "{path}");
        }
    }

    #[test]
    fn a_request_bypasses_the_cache_by_path_header_or_cookie() {
        let compiled_site = compiled_site(
            "[bypass]\npaths = ['/cart/']\nheaders = ['X-Preview', 'x-debug-*']\n\
             cookies = ['session*', 'edit']",
        );
        for (path, field, rule) in [
            ("/", None, None),
            ("/cart", None, None),
            ("/cart/", None, Some("bypass.paths has /cart/")),
            ("/%63art/1", None, Some("bypass.paths has /cart/")),
            ("/a/..//cart/1", None, Some("bypass.paths has /cart/")),
            (
                "/",
                Some(("x-preview", "")),
                Some("bypass.headers has X-Preview"),
            ),
            ("/", Some(("x-previews", "")), None),
            (
                "/",
                Some(("x-debug-sql", "1")),
                Some("bypass.headers has x-debug-*"),
            ),
            (
                "/",
                Some(("cookie", "a=1; sessionid=2")),
                Some("bypass.cookies has session*"),
            ),
            ("/", Some(("cookie", "a=session; Edit=1; edited=1")), None),
            (
                "/",
                Some(("cookie", "edit")),
                Some("bypass.cookies has edit"),
            ),
        ] {
            let mut headers = HeaderMap::new();
            if let Some((name, value)) = field {
                headers.insert(name, value.parse().unwrap());
            }
            let found = compiled_site.bypass(&PathForms::of(path.as_bytes()), &headers);
            let found = found.map(|bypass| bypass.to_string());
            assert_eq!(found.as_deref(), rule, "{path} {field:?}");
        }
        assert_ne!(
            compiled_site.path_forms(b"/a/..%2Fcart/").others().count(),
            0
        );
    }
}
