//! The settings for a path: each comes from the first matching rule, in order of precedence, that sets it. No I/O.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use cache::{
    key::spelling::is_tracking,
    policy::rules::{Rules, Ttl},
};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use settings::quantity::{self, Span};
use site::{
    RuleSource, Site,
    path_pattern::PathPattern,
    preset::Preset,
    respond::FixedResponse,
    rules::{PathRule, Pattern, RangeMiss, Statuses},
};
use upstream::origin::SiteOrigins;

use super::{
    headers::HeaderRules,
    path::{LaxPatterns, PathForms},
    selection::Selection,
    service_pages,
};

/// How many combinations of matching rules are kept, per rule. Others are compiled for each request.
const KEPT_PER_RULE: usize = 4;

/// The facts outside a site that its cache rules depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteContext {
    /// The node's default for `honour_client_reload`.
    pub honour_client: bool,
    /// See [`Rules::has_loopback_twin`].
    pub has_loopback_twin: bool,
}

impl Default for SiteContext {
    fn default() -> Self {
        Self {
            honour_client: true,
            has_loopback_twin: false,
        }
    }
}

/// A site's rules in order of precedence, and the settings for the combinations that requests have matched so far.
#[derive(Debug)]
pub(super) struct RuleList {
    site: Arc<Site>,
    pub context: SiteContext,
    /// Whether a line of the site's redirects replaces a 404.
    has_substitutes: bool,
    rules: Vec<Arc<CompiledRule>>,
    /// The paths of sign-on services.
    service_paths: LaxPatterns,
    /// The index of the site's own keys, which apply to every path.
    own: usize,
    /// The settings for a path that matches no other rule.
    pub general: Arc<PathSettings>,
    kept: Box<[OnceLock<Combination>]>,
}

/// A set of matching rules, and its settings.
type Combination = (Matches, Arc<PathSettings>);

/// A rule, compiled.
#[derive(Debug)]
pub struct CompiledRule {
    /// Where the rule comes from.
    pub source: RuleSource,
    /// The rule as it is written there.
    pub written: PathRule,
    /// The paths that the rule matches.
    pub pattern: PathPattern,
    lax_pattern: LaxPatterns,
    /// The site with this rule's origins, if it has any.
    pub origins: Option<Arc<SiteOrigins>>,
    /// The rule's fixed response, if it has one.
    response: Option<Arc<CompiledResponse>>,
    /// The error pages, the narrowest range of statuses first.
    pages: Vec<(Statuses, Bytes)>,
}

/// A fixed response, ready to be sent.
#[derive(Debug)]
pub struct CompiledResponse {
    /// The status.
    pub status: StatusCode,
    /// The `Content-Type`, if there is one.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

/// The rules that match a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Matches {
    /// One bit for each of the site's rules, its bypass paths and its preset's rules.
    bits: [u64; 6],
    /// Those of them whose `when` the request meets.
    selection: Selection,
    /// Whether some rule matches only some forms of the path.
    is_ambiguous: bool,
    /// Whether an override applies, and some other rule matches only for lax servers.
    is_lax: bool,
    /// Whether an override applies, and the path is one of a sign-on service.
    is_service_path: bool,
    /// The lowest `body_max` of the rules that match only some forms of the path.
    ambiguous_body_max: Option<quantity::Bytes>,
}

/// The settings for a path.
#[derive(Debug)]
pub struct PathSettings {
    /// The cache rules.
    pub rules: Arc<Rules>,
    /// The changes to request and response headers.
    pub headers: HeaderRules,
    /// The rules that match every form of the path, and the request, in order of precedence.
    pub matching: Vec<Arc<CompiledRule>>,
    /// The site with the origins and timeouts of these rules, if they set any.
    origins: Option<Arc<SiteOrigins>>,
    /// See [`Matches::ambiguous_body_max`].
    ambiguous_body_max: Option<quantity::Bytes>,
}

impl RuleList {
    /// Compiles the rules of `site`.
    pub(super) fn new(site: &Arc<Site>, context: SiteContext, has_substitutes: bool) -> Self {
        let rules = site.rules_by_precedence(cookie_exceptions(site));
        let own = rules
            .iter()
            .rposition(|(source, _)| *source == RuleSource::Site);
        let own = own.expect("the site's own keys are a rule");
        let compile = |(source, rule)| Arc::new(CompiledRule::new(site, source, rule));
        let rules: Vec<_> = rules.into_iter().map(compile).collect();
        let general = vec![rules[own].clone()];
        Self {
            general: PathSettings::new(
                site,
                &general,
                &general,
                Matches::default(),
                context,
                has_substitutes,
            ),
            service_paths: service_pages::paths(site),
            kept: (0..KEPT_PER_RULE * (rules.len() - 1))
                .map(|_| OnceLock::new())
                .collect(),
            site: site.clone(),
            context,
            has_substitutes,
            rules,
            own,
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &CompiledRule> {
        self.rules.iter().map(|rule| &**rule)
    }

    /// Returns the settings for a path. If an origin may interpret it as a path with other rules, only the site's own
    /// cache rules apply, and no response has a lifetime. Otherwise the origin's response for `/account` could be stored
    /// as `/static/..%2Faccount`, with the TTL of `/static/` or without the limits of `/account`.
    pub(super) fn settings(
        &self,
        path: &PathForms<'_>,
        selection: Selection,
    ) -> Cow<'_, Arc<PathSettings>> {
        let mut matches = Matches::default();
        let mut is_overridden = false;
        for (index, rule) in self
            .rules
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != self.own)
        {
            let is_match = rule.pattern.matches(path.canonical());
            let agrees = path
                .others()
                .all(|form| rule.pattern.matches(form) == is_match);
            matches.bits[index / 64] |= u64::from(is_match && agrees) << (index % 64);
            if is_match && agrees {
                matches.selection = matches.selection.with_rule_of(selection, rule.source);
            }
            if !agrees {
                matches.is_ambiguous = true;
                let limits = rule.written.body_max.into_iter();
                matches.ambiguous_body_max = limits.chain(matches.ambiguous_body_max).min();
            }
            is_overridden |= is_match
                && rule.source != RuleSource::Preset
                && rule.written.ttl_override.is_some();
        }
        if is_overridden {
            let is_lax = |rule: &CompiledRule| {
                !rule.pattern.matches(path.canonical()) && rule.lax_pattern.cover(path)
            };
            matches.is_lax = self.all().any(is_lax);
            matches.is_service_path = self.service_paths.cover(path);
        }
        if matches == Matches::default() {
            return Cow::Borrowed(&self.general);
        }
        for slot in &self.kept {
            let (known, settings) = slot.get_or_init(|| (matches, self.combine(matches)));
            if *known == matches {
                return Cow::Borrowed(settings);
            }
        }
        Cow::Owned(self.combine(matches))
    }

    fn combine(&self, matches: Matches) -> Arc<PathSettings> {
        let applies =
            |index: &usize| *index == self.own || matches.bits[index / 64] >> (index % 64) & 1 == 1;
        let matching = (0..self.rules.len()).filter(applies);
        let matching: Vec<_> = matching.map(|index| self.rules[index].clone()).collect();
        let for_cache = if matches.is_ambiguous {
            &self.general.matching
        } else {
            &matching
        };
        PathSettings::new(
            &self.site,
            &matching,
            for_cache,
            matches,
            self.context,
            self.has_substitutes,
        )
    }
}

impl CompiledRule {
    fn new(site: &Site, source: RuleSource, written: PathRule) -> Self {
        let pages = written.errors.iter().filter_map(|(statuses, page)| {
            Some((statuses.parse().ok()?, Bytes::from(page.text()?.to_owned())))
        });
        let mut pages: Vec<(Statuses, _)> = pages.collect();
        pages.sort_by_key(|(statuses, _)| statuses.last - statuses.first);
        let with_origins = || Site {
            origins: written.origins.clone(),
            origin_workers: written.origin_workers,
            ..for_origin_requests(site)
        };
        let pattern = PathPattern::new(&written.path);
        Self {
            source,
            lax_pattern: LaxPatterns::new([&pattern]),
            pattern,
            origins: (!written.origins.is_empty())
                .then(|| Arc::new(SiteOrigins::new(Arc::new(with_origins())))),
            response: written.respond.as_ref().map(CompiledResponse::new),
            pages,
            written,
        }
    }
}

impl CompiledResponse {
    fn new(written: &FixedResponse) -> Arc<Self> {
        let body = Bytes::from(written.text().to_owned());
        let default_type = (!body.is_empty()).then_some("text/plain; charset=utf-8");
        let content_type = written.content_type.as_deref().or(default_type);
        let content_type = content_type.and_then(|text| HeaderValue::try_from(text).ok());
        Arc::new(Self {
            status: StatusCode::from_u16(written.status).unwrap_or_default(),
            headers: HeaderMap::from_iter(content_type.map(|value| (header::CONTENT_TYPE, value))),
            body,
        })
    }
}

impl PathSettings {
    /// Returns `site` with the origins and timeouts of the path.
    pub fn origin_site<'a>(&'a self, site: &'a Arc<SiteOrigins>) -> &'a Arc<SiteOrigins> {
        self.origins.as_ref().unwrap_or(site)
    }

    /// Returns the largest request body in bytes, with `default` for a site that sets none. Another spelling of a path
    /// cannot evade its limit.
    pub fn body_max(&self, default: u64) -> u64 {
        let own = self.first(|rule| rule.written.body_max);
        let own = own.map_or(default, |size| size.0);
        self.ambiguous_body_max.map_or(own, |size| own.min(size.0))
    }

    /// Returns whether uploads and responses are buffered for slow visitors, if the site says so.
    pub fn buffer(&self) -> Option<bool> {
        self.first(|rule| rule.written.buffer)
    }

    /// Returns the rule that says who responds: its origins, or the edge.
    pub(super) fn handler(&self) -> Option<&CompiledRule> {
        self.first(|rule| rule.written.has_handler().then_some(rule))
    }

    /// Returns the fixed response, unless a rule with origins takes precedence.
    pub(crate) fn response(&self) -> Option<&Arc<CompiledResponse>> {
        self.handler()?.response.as_ref()
    }

    /// Combines those of the rules `for_path` whose conditions hold.
    fn new(
        site: &Site,
        for_path: &[Arc<CompiledRule>],
        for_cache: &[Arc<CompiledRule>],
        matches: Matches,
        context: SiteContext,
        has_substitutes: bool,
    ) -> Arc<Self> {
        let written: Vec<_> = for_cache.iter().map(|rule| &rule.written).collect();
        let mut rules = cache_rules(site, &written, context.honour_client);
        let headers = HeaderRules::new(for_path.iter().map(|rule| &rule.written));
        let applies = |rule: &&Arc<CompiledRule>| {
            rule.written.when.is_none() || matches.selection.has(rule.source)
        };
        let matching = Vec::from_iter(for_path.iter().filter(applies).cloned());

        let with_origins = origin_site(site, &matching);
        let origins = (with_origins.as_ref()).map_or(&site.origins, |own| &own.origins);
        rules.forwards_credentials = origins.iter().any(|origin| origin.s3.is_none());
        limit_stale_periods(&mut rules, for_cache);
        rules.may_ignore_signatures = !rules.share_bodies && may_ignore_signatures(site);
        rules.has_loopback_twin = context.has_loopback_twin;
        rules.has_sign_on = service_pages::services(site).next().is_some();
        rules.replaces_not_found = site.preset == Some(Preset::Static)
            || has_substitutes
            || matching.iter().any(|rule| rule.written.fallback.is_some());
        if matches.is_service_path || service_pages::is_service(site, origins) {
            rules.ttls.retain(|ttl| !ttl.overrides);
        }
        rules.replaced_headers = headers.request_names().cloned().collect();
        if rules.strip_cookies || rules.withhold_cookies || !site.privacy.cookies {
            rules.replaced_headers.push(header::COOKIE);
        }
        // A preset is not the owner's permission, a rule for a 200 is none for the redirect behind it, and a rule for `/`
        // is none for `/ACCOUNT/` if `/account/` has its own.
        let mut overrides = for_cache
            .iter()
            .filter(|rule| rule.written.ttl_override.is_some());
        rules.override_is_guess = !site.follow_redirects.is_empty()
            || matches.is_lax
            || overrides.any(|rule| rule.source == RuleSource::Preset);
        // Next.js sends `s-maxage` with every static page, including those that its middleware protects.
        rules.s_maxage_is_guess = site.preset == Some(Preset::Nextjs);
        // Any plugin may personalise a page by its own cookie, whatever lifetime the web server adds.
        rules.is_for_guests = site.preset == Some(Preset::Wordpress) || rules.static_files;
        rules.guest_requests = site.prefetches() && has_static_files(site, for_cache);
        if matches.is_ambiguous {
            rules.ttl_max = Duration::ZERO;
        } else if site.preset == Some(Preset::App) && rules.ttl_max.is_zero() {
            // The owner's own lifetime for a path takes precedence over the preset's limit.
            let own = for_cache
                .iter()
                .filter(|rule| rule.source != RuleSource::Preset);
            let mut lifetimes = own.map(|rule| &rule.written);
            let lifetime =
                lifetimes.find_map(|rule| rule.ttl_max.or(rule.ttl_override).or(rule.ttl));
            rules.ttl_max = lifetime.map_or(rules.ttl_max, |lifetime| lifetime.0);
        }
        Arc::new(Self {
            rules: Arc::new(rules),
            headers,
            matching,
            origins: with_origins,
            ambiguous_body_max: matches.ambiguous_body_max,
        })
    }

    /// Returns the value from the first rule that sets it.
    pub fn first<'a, T>(&'a self, value_of: impl Fn(&'a CompiledRule) -> Option<T>) -> Option<T> {
        self.matching.iter().find_map(|rule| value_of(rule))
    }

    /// Returns the site's own page for a status. Failed conditions and ranges have none.
    pub fn error_page(&self, status: StatusCode) -> Option<&Bytes> {
        let status = status.as_u16();
        if matches!(status, ..400 | 412 | 416) {
            return None;
        }
        let has_status =
            |(statuses, _): &&(Statuses, Bytes)| (statuses.first..=statuses.last).contains(&status);
        self.first(|rule| Some(&rule.pages.iter().find(has_status)?.1))
    }
}

/// Returns `site` with the origins and timeouts of the `matching` rules; `None` if they set none.
fn origin_site(site: &Site, matching: &[Arc<CompiledRule>]) -> Option<Arc<SiteOrigins>> {
    let with_origins = matching.iter().find_map(|rule| rule.origins.clone());
    let span =
        |of: fn(&PathRule) -> Option<Span>| matching.iter().find_map(|rule| of(&rule.written));
    let connect = span(|rule| rule.connect_timeout);
    let first_byte = span(|rule| rule.first_byte_timeout);
    let between_bytes = span(|rule| rule.between_bytes_timeout);
    if connect.or(first_byte).or(between_bytes).is_none() {
        return with_origins;
    }
    let site: &Site = with_origins.as_deref().map_or(site, |own| own);
    Some(Arc::new(SiteOrigins::new(Arc::new(Site {
        connect_timeout: connect.unwrap_or(site.connect_timeout),
        first_byte_timeout: first_byte.unwrap_or(site.first_byte_timeout),
        between_bytes_timeout: between_bytes.unwrap_or(site.between_bytes_timeout),
        ..for_origin_requests(site)
    }))))
}

/// Returns `site` without the lists that origin requests do not need, which may be long.
fn for_origin_requests(site: &Site) -> Site {
    Site {
        rule: Vec::new(),
        takedown: Vec::new(),
        redirects: None,
        ..site.clone()
    }
}

/// Sets the stale periods for responses without a lifetime. These may be personal, so the periods apply to them only if
/// one of the `matching` rules for a path asks for that. A period of zero always applies.
fn limit_stale_periods(rules: &mut Rules, matching: &[Arc<CompiledRule>]) {
    let period = |of: fn(&PathRule) -> Option<Span>| {
        let general = matching.iter().find_map(|rule| of(&rule.written))?.0;
        let mut for_paths = matching
            .iter()
            .filter(|rule| rule.source != RuleSource::Site);
        match for_paths.find_map(|rule| of(&rule.written)) {
            Some(Span(Duration::ZERO)) => Some(Duration::ZERO),
            Some(_) => Some(general),
            None => general.is_zero().then_some(general),
        }
    };
    rules.stale_while_revalidate_without_lifetime =
        period(|rule| rule.stale_while_revalidate).unwrap_or_default();
    rules.stale_if_error_without_lifetime = period(|rule| rule.stale_if_error);
}

/// Checks whether a site may leave signatures out of the cache key, so that signed URLs share a body.
fn may_ignore_signatures(site: &Site) -> bool {
    let is_opaque = |name: &Pattern| !is_tracking(&name.to_string());
    (site.rule.iter()).any(|rule| rule.share_bodies == Some(true))
        && (site.query.only.is_some() || site.query.ignore.iter().any(is_opaque))
}

/// Checks whether the owner or the preset says that the path of the `matching` rules has static files.
fn has_static_files(site: &Site, matching: &[Arc<CompiledRule>]) -> bool {
    let declared = matching.iter().find_map(|rule| rule.written.static_files);
    declared.unwrap_or_else(|| match site.preset {
        Some(Preset::Static) => true,
        // This preset has one rule for all paths, and one for each folder of assets.
        Some(Preset::App) => matching
            .iter()
            .any(|rule| rule.source == RuleSource::Preset && rule.written.path != "/"),
        _ => false,
    })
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

/// Combines the cache settings of `rules`, which include the site's own keys.
fn cache_rules(site: &Site, rules: &[&PathRule], honour_client: bool) -> Rules {
    let defaults = Rules::default();
    let targets = site.targets.as_ref().map(|names| {
        let names = names.iter().filter_map(|name| name.parse().ok());
        names.collect()
    });
    let flag = |of: fn(&PathRule) -> Option<bool>| rules.iter().find_map(|rule| of(rule));
    let span = |of: fn(&PathRule) -> Option<Span>| rules.iter().find_map(|rule| Some(of(rule)?.0));
    let object_max = rules.iter().find_map(|rule| rule.object_max);
    Rules {
        honour_client: flag(|r| r.honour_client_reload).unwrap_or(honour_client),
        ttls: rules.iter().flat_map(|rule| ttls(rule)).collect(),
        default_ttl: site.default_ttl.0,
        ttl_max: span(|r| r.ttl_max).unwrap_or(defaults.ttl_max),
        heuristic: site.heuristic.unwrap_or(defaults.heuristic),
        stale_while_revalidate: span(|r| r.stale_while_revalidate)
            .unwrap_or(defaults.stale_while_revalidate),
        stale_if_error: span(|r| r.stale_if_error),
        strict_purges: site.purge_limit.is_some(),
        targets: targets.unwrap_or(defaults.targets),
        object_bytes_max: object_max.map_or(defaults.object_bytes_max, |max| max.0),
        whole_bytes_max: match rules.iter().find_map(|rule| rule.range_miss) {
            Some(RangeMiss::Whole) => u64::MAX,
            Some(RangeMiss::Part) => 0,
            None => defaults.whole_bytes_max,
        },
        share_bodies: flag(|r| r.share_bodies).unwrap_or(defaults.share_bodies),
        strip_cookies: flag(|r| r.strip_cookies).unwrap_or(defaults.strip_cookies),
        withhold_cookies: flag(|r| r.withhold_cookies).unwrap_or(defaults.withhold_cookies),
        static_files: flag(|r| r.static_files).unwrap_or(defaults.static_files),
        compression: site.compression.clone(),
        ..Rules::default()
    }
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
