//! The rules of a site, compiled once per version of the sites. No I/O.

pub mod access;
pub mod by_path;
mod fast_path;
pub mod headers;
mod locations;
pub mod navigation;
mod nextjs;
pub mod observations;
pub mod origin_plan;
pub mod own_names;
pub mod path;
mod readings;
pub mod response_edits;
pub mod selection;
mod service_pages;
pub(crate) mod takedown;
mod urls;
pub mod webdav;

use std::{borrow::Cow, fmt, net::IpAddr, sync::Arc};

use cache::{
    headers::cookie::{self, cookies},
    key::KeyRules,
    policy::{self, Rules, credentials},
};
use http::{HeaderMap, HeaderName, header};
use runtime::forwarded::HeaderSource;
use settings::path::decoded;
use site::{
    Site, path_pattern::PathPattern, preset::Preset, redirects::Redirects, rules::Pattern,
    signed::SignedLink,
};
use upstream::origin::SiteOrigins;

pub use self::by_path::SiteContext;
use self::{
    access::{AccessList, AccessRequest, AccessVerdict, Checks},
    by_path::{CompiledRule, PathSettings, RuleList},
    path::{LaxPatterns, PathForms},
    response_edits::ResponseEdits,
    selection::Selection,
    takedown::Takedowns,
};

/// The purge tag of the responses that `purge_on_write` purges.
pub const PAGE_TAG: &str = "cdn-page";

/// A site and its rules.
#[derive(Debug)]
pub struct CompiledSite {
    /// The site as it was written.
    pub written: Arc<Site>,
    /// The site with the lists of its preset.
    pub config: Arc<Site>,
    /// The origins for paths that have none of their own.
    pub origins: Arc<SiteOrigins>,
    /// Rules for cache keys.
    pub key: KeyRules,
    /// Rules for a cache key that covers all objects of a URL, to invalidate them together; `None` if the site stores
    /// only one object per URL.
    pub whole_key: Option<KeyRules>,
    /// URLs and bodies that must not be served.
    pub takedowns: Takedowns,
    /// The changes to the headers of the site's responses.
    pub edits: ResponseEdits,
    /// Whether the rules depend only on a request's host and target.
    pub is_plain: bool,
    /// The access rules.
    pub access: AccessList,
    /// The redirects and rewrites.
    pub redirects: Redirects,
    /// Whether a rule may need the visitor's country.
    pub uses_countries: bool,
    /// Whether a rule sets `purge_on_write`.
    pub purges_pages: bool,
    /// Whether the origin may get another path than the visitor's, to which other access rules apply.
    pub protects_substitutes: bool,
    /// Whether a rule changes request headers, which the cache key or `Vary` may name.
    pub edits_requests: bool,
    has_rewrites: bool,
    /// What the traffic has shown.
    pub observations: observations::Observations,
    /// The names of the request headers that rules read, besides those in `bypass.headers`.
    read_headers: Vec<String>,
    bypass_paths: Vec<LaxPatterns>,
    by_path: RuleList,
}

impl CompiledSite {
    /// Compiles the rules of a site, which has been validated.
    pub fn new(written: Arc<Site>, context: SiteContext) -> Self {
        let site = match written.preset {
            Some(_) => Arc::new(written.with_preset_lists()),
            None => written.clone(),
        };
        let key = KeyRules::of(&site);
        let access = AccessList::new(&site);
        let redirects = site.parse_redirects().unwrap_or_default();
        let by_path = RuleList::new(&site, context, redirects.replaces_not_found());
        let mut read_headers = access.headers();
        read_headers.extend(site.key.headers.iter().map(String::as_str));
        let conditions = site.rule.iter().flat_map(|rule| &rule.when);
        read_headers.extend(conditions.flat_map(|when| when.headers.keys().map(String::as_str)));
        let reads_cookies = !site.key.cookies.is_empty() || !site.bypass.cookies.is_empty();
        read_headers.extend(reads_cookies.then_some("cookie"));
        read_headers.extend(
            by_path
                .all()
                .any(|rule| rule.written.cors.is_some())
                .then_some("origin"),
        );
        read_headers.extend((site.preset == Some(Preset::Wordpress)).then_some("accept"));
        let purges_pages = site.preset == Some(Preset::Nextjs)
            || by_path
                .all()
                .any(|rule| rule.written.purge_on_write == Some(true));
        let edits_requests = by_path
            .all()
            .any(|rule| !rule.written.request_headers.is_empty());
        let has_target = |rule: &CompiledRule| {
            let rule = &rule.written;
            rule.rewrite.is_some() || rule.index.is_some() || rule.fallback.is_some()
        };
        let has_folder = site.all_origins().any(|origin| origin.folder.is_some());
        Self {
            protects_substitutes: site.access.iter().any(|rule| !rule.paths.is_empty())
                && (site.redirects.is_some() || has_folder || by_path.all().any(has_target)),
            edits_requests,
            has_rewrites: site.redirects.is_some()
                || by_path.all().any(|rule| rule.written.rewrite.is_some()),
            is_plain: fast_path::is_plain(&site),
            whole_key: key.splits().then(|| key.unsplit()),
            takedowns: Takedowns::new(&site, &key),
            edits: ResponseEdits::new(&site, &by_path.general.rules.targets),
            redirects,
            uses_countries: site.uses_countries(),
            read_headers: read_headers.into_iter().map(str::to_owned).collect(),
            bypass_paths: site
                .bypass
                .paths
                .iter()
                .map(|path| LaxPatterns::new([&PathPattern::new(path)]))
                .collect(),
            purges_pages,
            observations: observations::Observations::default(),
            key,
            access,
            by_path,
            origins: Arc::new(SiteOrigins::new(site.clone())),
            config: site,
            written,
        }
    }

    /// Returns the facts with which the site was compiled.
    pub(crate) fn context(&self) -> SiteContext {
        self.by_path.context
    }

    /// Returns all forms of a request's path that the rules need; none if there are no rules.
    pub fn path_forms<'p>(&self, path: &'p [u8]) -> PathForms<'p> {
        if self.is_plain {
            PathForms::default()
        } else {
            PathForms::of(path)
        }
    }

    /// Returns the settings for a path, and for a request that meets the conditions in `selection`.
    pub fn settings(
        &self,
        path: &PathForms<'_>,
        selection: Selection,
    ) -> Cow<'_, Arc<PathSettings>> {
        self.by_path.settings(path, selection)
    }

    /// Returns the cache rules for paths without a rule of their own.
    pub fn default_rules(&self) -> &Arc<Rules> {
        &self.by_path.general.rules
    }

    /// Checks whether a rule reads the request header with this name, in any case.
    pub fn reads_header(&self, name: &str) -> bool {
        let mut patterns = self.config.bypass.headers.iter();
        self.read_headers
            .iter()
            .any(|own| own.eq_ignore_ascii_case(name))
            || patterns.any(|pattern| pattern.matches_ignore_case(name.as_bytes()))
    }

    /// Decides whether a request is served. `country` is called only if a rule needs it, and returns `None` for an
    /// unknown country.
    pub(crate) fn check_access<'a>(
        &self,
        visit: AccessRequest<'_>,
        country: impl Fn(IpAddr) -> Option<&'a str>,
    ) -> (AccessVerdict, Checks) {
        let path = visit.path;
        let host = visit.url.host;
        if path.is_too_long {
            return (AccessVerdict::TooLong, Checks::default());
        }
        if let Some(index) = self.takedowns.of_url(path, visit.query, host, &self.key) {
            return (AccessVerdict::TakenDown { index }, Checks::default());
        }
        if let Some(maintenance) = &self.config.maintenance {
            let is_exempt = |address| maintenance.except.iter().any(|own| own.contains(address));
            if !visit.client.is_some_and(is_exempt) {
                return (AccessVerdict::Maintenance, Checks::default());
            }
        }
        let (verdict, mut checks) = self.access.evaluate(visit, None, &country);
        checks.is_private |= self.config.maintenance.is_some();
        let pages = self.pages_behind(path);
        let of_page =
            |path| (self.access).evaluate(AccessRequest { path, ..visit }, None, &country);
        let of_target = self.check_substitute(visit, |plan| plan.target, &country);
        let of_page_file = self.check_substitute(visit, |plan| plan.page, &country);
        // The origin gets the request for a fallback before its rules apply, which is too late for a firewall.
        let firewalls = self.access.firewalls();
        if !firewalls.is_empty()
            && let Some((_, of_fallback)) =
                self.check_substitute(visit, |plan| plan.fallback, &country)
        {
            checks = checks.and(of_fallback.among(firewalls));
        }
        let others = pages
            .iter()
            .map(of_page)
            .chain(of_target)
            .chain(of_page_file);
        others.fold((verdict, checks), |first, (other, more)| match first {
            (AccessVerdict::Serve, checks) => (other, checks.and(more)),
            refused => refused,
        })
    }

    /// Takes the token out of a request target, if the site has signed links. Returns the target without it. On a path
    /// that needs none, an application's own `token` parameter stays.
    pub fn split_link(&self, target: &str) -> Option<(String, SignedLink)> {
        self.access.signed().next()?;
        let (rest, link) = SignedLink::split(target)?;
        let forms = PathForms::of(rest.split('?').next()?.as_bytes());
        let mut rules = self.access.signed();
        let is_link =
            rules.any(|rule| rule.has_path(&forms) || rule.written.has_token(target.as_bytes()));
        is_link.then_some((rest, link))
    }

    /// Checks whether the site is in development mode, in which all requests bypass the cache.
    pub fn is_in_development(&self, now_ms: u64) -> bool {
        self.config
            .develop_until_ms
            .is_some_and(|until_ms| now_ms < until_ms)
    }

    /// Removes the cookies that the origin must not get under the `rules` of a request's path. `may_be_stored` tells
    /// whether the request goes through the cache.
    pub(crate) fn remove_cookies(
        &self,
        rules: &Rules,
        may_be_stored: bool,
        headers: &mut HeaderMap,
    ) {
        if rules.strip_cookies {
            policy::headers::remove(headers, |name| name == header::COOKIE);
        } else if rules.withhold_cookies && may_be_stored {
            cookie::retain(headers, |name| {
                self.config
                    .key
                    .cookies
                    .iter()
                    .any(|own| own.as_bytes() == name)
            });
        } else {
            cookie::retain(headers, |name| !cookie::is_own(name));
        }
    }

    /// Returns the names of a request's credentials, under the `rules` of its path.
    pub fn credentials(&self, rules: &Rules, request: &impl HeaderSource) -> Vec<String> {
        let names = credentials::in_request(request, &self.key, rules);
        names.map(str::to_owned).collect()
    }

    /// Returns the entry of `bypass.cookies` that a request matches, if any.
    pub fn session_cookie(&self, headers: &HeaderMap) -> Option<&Pattern> {
        let counts = |name: &[u8]| !cookie::is_own(name);
        let in_cookies = |pattern: &&Pattern| {
            cookies(headers).any(|(name, _)| pattern.matches(name) && counts(name))
        };
        self.config.bypass.cookies.iter().find(in_cookies)
    }

    /// Returns the other paths whose content the application serves at `path`.
    fn pages_behind(&self, path: &PathForms<'_>) -> Vec<PathForms<'static>> {
        let behind: fn(&str) -> Vec<String> = match self.config.preset {
            Some(Preset::Nextjs) => nextjs::pages_of_data,
            Some(Preset::Static) => |path| origin_plan::page_file(path).into_iter().collect(),
            _ => return Vec::new(),
        };
        let forms = (path.forms()).map(|form| String::from_utf8_lossy(form.as_bytes()));
        let pages = forms.flat_map(|form| behind(&form));
        pages.map(PathForms::only).collect()
    }

    /// Checks whether `purge_on_write` applies to a request with this `query`, whose path has these `settings`.
    pub fn purges_on_write(&self, settings: &PathSettings, query: Option<&str>) -> bool {
        let is_set = |settings: &PathSettings| {
            settings.first(|rule| rule.written.purge_on_write) == Some(true)
        };
        // With plain permalinks, WordPress has its API at `?rest_route=`.
        let query = query.filter(|_| self.config.preset == Some(Preset::Wordpress));
        let mut pairs = query.unwrap_or_default().split('&');
        match pairs.find_map(|pair| decoded(pair.strip_prefix("rest_route=")?)) {
            Some(route) => {
                let path = PathForms::only(format!("/wp-json{route}"));
                is_set(&self.settings(&path, Selection::default()))
            }
            None => is_set(settings),
        }
    }

    /// Returns the rule that makes a request bypass the cache, if any. `rules` are those of its path. The headers
    /// that its `checks` may copy count as present.
    pub(crate) fn bypass(
        &self,
        path: &PathForms<'_>,
        rules: &Rules,
        headers: &HeaderMap,
        checks: Checks,
    ) -> Option<Bypass<'_>> {
        let rule = &self.config.bypass;
        let mut prefixes = self.bypass_paths.iter().zip(&rule.paths);
        let pages = self.pages_behind(path);
        let matches =
            |prefix: &LaxPatterns| pages.iter().chain([path]).any(|path| prefix.cover(path));
        if let Some((_, written)) = prefixes.find(|(prefix, _)| matches(prefix)) {
            return Some(Bypass::Path(written));
        }
        // `Cookie` counts only if some of it reaches the origin.
        let is_removed = |name: &HeaderName| {
            name == header::COOKIE
                && (rules.strip_cookies || cookies(headers).all(|(name, _)| cookie::is_own(name)))
        };
        let in_headers = |pattern: &&Pattern| {
            let matches = |name: &str| pattern.matches_ignore_case(name.as_bytes());
            let mut copied = (self.access.selected(checks)).flat_map(|(_, own)| &own.written.copy);
            (headers.keys()).any(|name| matches(name.as_str()) && !is_removed(name))
                || copied.any(|name| matches(name))
        };
        if let Some(pattern) = rule.headers.iter().find(in_headers) {
            return Some(Bypass::Header(pattern));
        }
        // Without the bypass, withheld cookies would lock members out of protected files.
        if rules.static_files && !rules.withhold_cookies {
            return None;
        }
        // Plugins send other formats at the URL of a page, often without `Vary`.
        if self.config.preset == Some(Preset::Wordpress)
            && navigation::accepts_other_format(headers)
        {
            return Some(Bypass::Format);
        }
        let pattern = self.session_cookie(headers)?;
        // Ignore cookies that the path's rules strip.
        (!rules.strip_cookies).then_some(Bypass::Cookie(pattern))
    }
}

/// The rule by which a request bypasses the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bypass<'a> {
    /// A path rule.
    Path(&'a str),
    /// A header rule.
    Header(&'a Pattern),
    /// A cookie rule.
    Cookie(&'a Pattern),
    /// The preset's rule for a request that accepts a format that browsers do not.
    Format,
    /// The edge's changes to the headers would select another origin.
    Condition,
    /// Development mode.
    Development,
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "bypass.paths has {path}"),
            Self::Header(name) => write!(f, "bypass.headers has {name}"),
            Self::Cookie(name) => write!(f, "bypass.cookies has {name}"),
            Self::Condition => f.write_str("the edge changes a header that `when` reads"),
            Self::Development => f.write_str("the site is in development mode"),
            Self::Format => f.write_str("Accept has a format that browsers do not request"),
        }
    }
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
        CompiledSite::new(Arc::new(site), SiteContext::default())
    }

    impl CompiledSite {
        fn rules(&self, path: &PathForms<'_>) -> Arc<Rules> {
            self.settings(path, Selection::default()).rules.clone()
        }
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn site_without_rules_uses_the_defaults() {
        let compiled_site = compiled_site("");
        let rules = compiled_site.rules(&PathForms::of(b"/a"));
        assert_eq!(*rules, Rules::default());
        assert_eq!(compiled_site.path_forms(b"/a/..%2Fb").others().count(), 0);
        assert!(
            compiled_site
                .bypass(
                    &PathForms::of(b"/a"),
                    &rules,
                    &HeaderMap::new(),
                    Checks::default()
                )
                .is_none()
        );
        let context = SiteContext {
            honour_client: false,
            ..SiteContext::default()
        };
        let ignores_client = CompiledSite::new(compiled_site.config, context);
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
        let of = |path: &'static str| compiled_site.rules(&PathForms::of(path.as_bytes()));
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
        assert!(of("/a/b/").fills_whole() && !of("/z").fills_whole());
        let max = ["/a/b/", "/a/", "/z"].map(|path| of(path).object_bytes_max);
        assert_eq!(max, [7, 1000, 1000]);
        let rules = of("/a/b/");
        assert_eq!(
            (rules.default_ttl, &rules.targets[..]),
            (secs(5), &["x-cache-control".parse().unwrap()][..])
        );
    }

    #[test]
    fn an_override_never_covers_the_pages_of_a_sign_on_service() {
        let compiled_site = compiled_site(
            "rule = [{ ttl_override = '1h' }, { path = '/login/', origins = ['http://sso:4180'] }]\n\
             access = [{ action = 'check', service = 'http://sso:4180/oauth2/auth', sign_in = '/start?to={url}' }]",
        );
        for (path, is_overridden) in [
            ("/", true),
            ("/starters", true),
            ("/login/me", false),
            ("/oauth2/userinfo", false),
            ("/OAuth2/auth", false),
            ("/start", false),
        ] {
            let rules = compiled_site.rules(&PathForms::of(path.as_bytes()));
            assert_eq!(rules.ttl(StatusCode::OK).is_some(), is_overridden, "{path}");
        }
    }

    #[test]
    fn an_override_is_only_a_guess_for_another_spelling_of_a_path_with_its_own_rule() {
        let compiled_site = compiled_site(
            "rule = [{ ttl_override = '1h' }, { path = '/account/', ttl_max = '0s' }]",
        );
        for (path, is_guess) in [("/News", false), ("/account", true), ("/ACCOUNT/a", true)] {
            let rules = compiled_site.rules(&PathForms::of(path.as_bytes()));
            assert_eq!(rules.override_is_guess, is_guess, "{path}");
        }
    }

    #[test]
    fn an_ambiguous_path_has_no_lifetime() {
        let own = "rule = [{ path = '/files/', static_files = true }]";
        for (site, path, has_lifetime) in [
            (own, "/files/a//b", true),
            (own, "/a/../b", true),
            (own, "/a/..%2Ffiles/b", false),
            ("preset = 'app'", "/skins/a.css", true),
            ("preset = 'app'", "/skins/..%2Findex.php", false),
        ] {
            let rules = compiled_site(site).rules(&PathForms::of(path.as_bytes()));
            assert_eq!(!rules.ttl_max.is_zero(), has_lifetime, "{path}");
        }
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
            let rules = compiled_site.rules(&readings);
            assert_eq!(
                compiled_site
                    .bypass(&readings, &rules, &headers, Checks::default())
                    .is_none(),
                strips,
                "{path}"
            );
            let counts = !compiled_site.credentials(&rules, &headers).is_empty();
            assert_eq!(counts, !strips, "{path}");
            compiled_site.remove_cookies(&rules, true, &mut headers);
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
            ("/carts", None, None),
            ("/Cart", None, Some("bypass.paths has /cart/")),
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
            let found = compiled_site.bypass(
                &PathForms::of(path.as_bytes()),
                compiled_site.default_rules(),
                &headers,
                Checks::default(),
            );
            let found = found.map(|bypass| bypass.to_string());
            assert_eq!(found.as_deref(), rule, "{path} {field:?}");
        }
        assert_ne!(
            compiled_site.path_forms(b"/a/..%2Fcart/").others().count(),
            0
        );
    }
}
