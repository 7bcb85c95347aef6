//! Describes how a request would be handled and why, in sentences that cite the responsible rule or directive. No I/O.

use std::net::IpAddr;

use cache::{
    Validity,
    entry::Head,
    key::spelling::SpelledUrl,
    policy::{
        Basis, CacheControl, Rules, ValidationReason,
        headers::BORROWED_LIFETIME,
        refusals::{CacheRefusal, display_name},
        targeted::GoverningDirectives,
    },
    sharing::{self, Decision, Occasion, PassReason, Recipient, ServeReason},
};
use http::{HeaderMap, Method, header};
use rule_engine::rules::{Bypass, CompiledSite, access::AccessVerdict};
use site::access::Access;
use upstream::peers::order::{Comparison, Order};

const UNCONFIRMED: &str =
    "the origin must admit each request and name a strong ETag: rule.share_bodies";

/// A request, and everything that determines its response.
#[derive(Clone)]
pub(super) struct Case<'a> {
    pub(super) site: &'a CompiledSite,
    pub(super) rules: &'a Rules,
    pub(super) url: SpelledUrl<'a>,
    pub(super) verdict: AccessVerdict,
    /// A description of the takedown that denies the request.
    pub(super) taken_down: Option<&'a str>,
    pub(super) client: Option<IpAddr>,
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
    pub(super) cache_control: &'a CacheControl,
    /// Whether the request has `Authorization`, or an identity from an access service, which counts the same.
    pub(super) is_authorized: bool,
    pub(super) bypass: Option<Bypass<'a>>,
    /// The cached response, unless it is `Gone`.
    pub(super) stored: Option<&'a Head>,
    /// Whether the cached response has been invalidated; `Good` if there is none.
    pub(super) validity: Validity,
    /// Whether the stored object, or the stored part, has all requested bytes.
    pub(super) has_requested_bytes: bool,
    /// For a range served from slices: how many are stored here, and how many are needed.
    pub(super) slices: Option<(usize, usize)>,
    pub(super) refusal: Option<&'a CacheRefusal>,
    /// The comparison that decides whether peers or the origin are tried first.
    pub(super) order: &'a Comparison,
    /// Whether the object was just purged, in which case peers are always tried last.
    pub(super) is_just_purged: bool,
    /// The peer that would be tried first.
    pub(super) holder: Option<String>,
    /// The shield that would be tried first.
    pub(super) shield: Option<String>,
    pub(super) now_ms: u64,
}

/// Describes how the request is handled.
pub(super) fn outcome(case: &Case<'_>) -> String {
    let unavailable = "rejected with 504: the request accepts only a cached response";
    if case.taken_down.is_some() {
        return "denied with 451, without contacting another server".to_owned();
    }
    if let AccessVerdict::Deny { status, .. } = case.verdict {
        return format!("denied with {status}");
    }
    if !case.is_cacheable() {
        return "sent to the origin".to_owned();
    }
    if case.cache_control.only_if_cached && (case.bypass.is_some() || case.stored.is_none()) {
        return unavailable.to_owned();
    }
    if case.bypass.is_some() {
        return "sent to the origin, and the response is not stored".to_owned();
    }
    if case.rules.share_bodies {
        return "sent to the origin; the body comes from the cluster if that has its version"
            .to_owned();
    }
    let in_slices = match case.slices {
        Some((here, all)) if here == all => Some("assembled from slices on this node"),
        Some(_) => Some(
            "assembled from slices: each comes from this node, a peer, its shield or the origin",
        ),
        None => None,
    };
    let Some(head) = case.stored else {
        return in_slices.map_or_else(|| case.describe_fill(), str::to_owned);
    };
    match case.decide(head, Occasion::Lookup) {
        Decision::Serve(permit) if permit.reason() != ServeReason::Fresh => {
            "served from this node's cache, and revalidated in the background"
        }
        Decision::Serve(_) if !case.has_requested_bytes => {
            in_slices.unwrap_or("served once the origin has sent the rest")
        }
        Decision::Serve(_) if case.was_just_refused(head) => {
            "served from this node's cache, but recent requests of visitors went to the origin"
        }
        Decision::Serve(_) => "served from this node's cache",
        _ if case.cache_control.only_if_cached => unavailable,
        Decision::Revalidate(_) => "revalidated with the origin",
        Decision::Pass(_) => "sent to the origin, for this request only",
    }
    .to_owned()
}

/// Returns the reasons, one sentence each, in the order in which the decisions are made.
pub(super) fn reasons(case: &Case<'_>) -> Vec<String> {
    let site = &case.site.config;
    if let Some(description) = case.taken_down {
        return vec![format!("taken down by site {}: {description}", site.name)];
    }
    if let AccessVerdict::Deny { rule, .. } = case.verdict {
        let description = site.access.get(rule).map(|rule| rule.hidden().describe());
        let number = rule + 1;
        let description = description.unwrap_or_default();
        return vec![format!(
            "access rule {number} of site {}: {description}",
            site.name
        )];
    }
    let mut why = Vec::new();
    if case.client.is_none() && site.access.iter().any(Access::selects_by_address) {
        let open = "access rules for addresses and countries were not evaluated: add --client or &client=ADDRESS";
        why.push(open.to_owned());
    }
    if !case.is_cacheable() {
        let method = case.method;
        why.push(format!(
            "only GET and HEAD are served from the cache, not {method}"
        ));
        return why;
    }
    if let Some(bypass) = case.bypass {
        why.push(describe_bypass(bypass, &site.name));
        return why;
    }
    if case.rules.share_bodies {
        why.push(UNCONFIRMED.to_owned());
        return why;
    }
    match (case.stored, case.refusal) {
        _ if case.validity == Validity::Gone => {
            why.push("the cached copy was purged or invalidated, and is not used".to_owned());
        }
        (Some(head), _) => why.extend(case.describe_stored(head)),
        (None, Some(refusal)) => why.push(case.describe_refusal(refusal)),
        (None, None) => why.push("no cached response matches the request".to_owned()),
    }
    why.extend(case.slices.map(|(here, all)| {
        format!("no peer holds the object, so its range is fetched in slices of 1 MiB: {here} of {all} are cached here")
    }));
    why.extend(case.describe_request());
    if case.stored.is_none() && case.holder.is_some() {
        why.push(if case.is_just_purged {
            "it was purged within the last minute: peers are tried only if the origin fails"
                .to_owned()
        } else {
            case.order.describe()
        });
    }
    why
}

fn describe_bypass(bypass: Bypass<'_>, site: &str) -> String {
    let (what, list) = match bypass {
        Bypass::Path(path) => (format!("with the path prefix {path}"), "paths"),
        Bypass::Header(name) => (format!("with a header {name}"), "headers"),
        Bypass::Cookie(name) => (format!("with a cookie {name}"), "cookies"),
        Bypass::Development | Bypass::Condition => return bypass.to_string(),
        Bypass::Format => {
            return format!("{bypass}, so the preset of site {site} bypasses the cache");
        }
    };
    format!("requests {what} go to the origin: bypass.{list} of site {site}")
}

fn describe_pass(reason: PassReason, header_name: &str) -> String {
    match reason {
        PassReason::Authorization => return format!(
            "not for a request with Authorization: the origin did not send `public`, `s-maxage` or \
             `must-revalidate` in {header_name}"
        ),
        PassReason::Credentials => {
            "not for a request with cookies or other credentials: the origin gave no lifetime; see the site's \
             harmless.cookies"
        }
        PassReason::Spelling => {
            "not for this spelling of the URL: only 2xx responses without a URL in Refresh are shared between \
             spellings"
        }
        PassReason::Unconfirmed => UNCONFIRMED,
        PassReason::Variant => "not for this request's values of the headers in Vary",
        PassReason::Gone => "the cached copy was purged or invalidated, and is not used",
    }
    .to_owned()
}

impl Case<'_> {
    fn is_cacheable(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
    }

    /// Checks whether the site's rules or the method prevent caching any response to this request.
    pub(super) fn is_never_stored(&self) -> bool {
        !self.is_cacheable()
            || self.bypass.is_some()
            || self.taken_down.is_some()
            || matches!(self.verdict, AccessVerdict::Deny { .. })
    }

    fn decide(&self, head: &Head, occasion: Occasion) -> Decision {
        let recipient = Recipient {
            url: self.url,
            headers: self.headers,
            is_authorized: self.is_authorized,
            cache_control: self.cache_control,
            rules: self.rules,
        };
        sharing::decide(&recipient, head, self.validity, occasion, self.now_ms)
    }

    /// Checks whether a response for the URL was not stored although `head` was in the cache.
    fn was_just_refused(&self, head: &Head) -> bool {
        self.refusal
            .is_some_and(|refusal| refusal.at_ms > head.requested_ms)
    }

    fn describe_fill(&self) -> String {
        let is_origin_first = self.is_just_purged || self.order.order == Order::OriginFirst;
        match (&self.holder, &self.shield) {
            (Some(holder), None) if is_origin_first => {
                format!("fetched from the origin, or from {holder} if that fails")
            }
            (Some(holder), Some(shield)) if is_origin_first => {
                format!(
                    "requested from its shield {shield}, then from the origin, then from {holder}"
                )
            }
            (Some(holder), None) => format!("requested from {holder}, then from the origin"),
            (Some(holder), Some(shield)) => {
                format!(
                    "requested from {holder}, then from its shield {shield}, then from the origin"
                )
            }
            (None, Some(shield)) => {
                format!(
                    "requested from its shield {shield}, then from the origin: no peer advertises it"
                )
            }
            (None, None) => "fetched from the origin: no peer advertises it".to_owned(),
        }
    }

    fn describe_stored(&self, head: &Head) -> Vec<String> {
        let governing = GoverningDirectives::of(&head.headers, &self.rules.targets);
        let header_name = display_name(&governing.header);
        let stored_s = self.now_ms.saturating_sub(head.requested_ms) / 1000;
        let age_s = head.freshness.age_s(self.now_ms);
        // Tolerate one second of difference, the resolution of `Date`.
        let older = if age_s > stored_s + 1 {
            format!(" at an age of {} s", age_s - stored_s)
        } else {
            String::new()
        };
        let state = self.describe_freshness(head, &header_name);
        let mut description = vec![format!("stored {stored_s} s ago{older}; {state}")];
        if let Some(part) = &head.part {
            let first = part.range.start;
            let last = part.range.end - 1;
            description.push(format!(
                "only bytes {first} to {last} of {} are stored",
                part.of
            ));
        }
        description.extend(self.describe_reuse(head, &header_name));
        if let Some(refusal) = self.refusal.filter(|_| self.was_just_refused(head)) {
            description.push(self.describe_refusal(refusal));
        }
        description
    }

    fn describe_freshness(&self, head: &Head, header_name: &str) -> String {
        let freshness = &head.freshness;
        if freshness.no_cache {
            return format!(
                "`no-cache` in {header_name}: revalidated with the origin before each use"
            );
        }
        let seconds = freshness.lifetime.as_secs();
        let site = &self.site.config.name;
        let cause = match freshness.basis {
            Basis::Rule => format!("ttl_override of {seconds} s in a rule of site {site}"),
            Basis::SMaxage => format!("s-maxage={seconds} in {header_name}"),
            Basis::MaxAge => format!("max-age={seconds} in {header_name}"),
            Basis::Expires => format!("Expires, {seconds} s after Date"),
            Basis::Heuristic => format!("a tenth of the time since Last-Modified, {seconds} s"),
            Basis::Site if head.headers.contains_key(BORROWED_LIFETIME) => {
                format!("a guess of {seconds} s for the response that replaces a 404")
            }
            Basis::Site if self.rules.ttl(head.status).is_some() => {
                format!("ttl of {seconds} s in a rule of site {site}")
            }
            Basis::Site => format!("default_ttl of {seconds} s of site {site}"),
            Basis::Nothing
                if self.rules.heuristic
                    && head.headers.contains_key(header::LAST_MODIFIED)
                    && self.url.has_opaque_query() =>
            {
                format!("no lifetime in {header_name} or Expires, and none is guessed for a query")
            }
            Basis::Nothing => format!("no lifetime in {header_name} or Expires"),
        };
        let ttl_s = freshness.ttl_s(self.now_ms);
        match self.validity {
            _ if !freshness.is_fresh(self.now_ms) => {
                format!("{cause}: stale for {} s", ttl_s.saturating_neg())
            }
            Validity::Good => format!("{cause}: fresh for {ttl_s} s more"),
            Validity::Stale | Validity::Gone => format!("{cause}, but a purge has made it stale"),
            Validity::Unsure => {
                format!("{cause}, but this node may have missed a purge or an invalidation")
            }
        }
    }

    fn describe_reuse(&self, head: &Head, header_name: &str) -> Option<String> {
        let freshness = &head.freshness;
        let survives = || self.decide(head, Occasion::Failure).permit().is_some();
        let description = match self.decide(head, Occasion::Lookup) {
            Decision::Pass(reason) => describe_pass(reason, header_name),
            Decision::Revalidate(ValidationReason::EarlierRules) => {
                "stored by an earlier release, or before heuristic = false was set".to_owned()
            }
            Decision::Serve(permit) if permit.reason() == ServeReason::StaleWhileRevalidate => {
                let window_s = freshness.stale_while_revalidate.as_secs();
                format!("stale-while-revalidate of {window_s} s: served stale during revalidation")
            }
            Decision::Serve(permit) if permit.reason() == ServeReason::StaleAccepted => {
                "`max-stale` in the request: accepted stale".to_owned()
            }
            Decision::Revalidate(ValidationReason::Request) => {
                "the request's Cache-Control or Pragma requires revalidation: honour_client_reload"
                    .to_owned()
            }
            Decision::Revalidate(ValidationReason::Stale) if freshness.must_revalidate => format!(
                "`must-revalidate`, `proxy-revalidate` or `s-maxage` in {header_name}: never served stale"
            ),
            Decision::Revalidate(ValidationReason::Stale) if survives() => {
                "stale-if-error: served stale if the origin fails".to_owned()
            }
            _ => return None,
        };
        Some(description)
    }

    fn describe_refusal(&self, refusal: &CacheRefusal) -> String {
        let ago_s = self.now_ms.saturating_sub(refusal.at_ms) / 1000;
        format!("not stored {ago_s} s ago: {refusal}")
    }

    fn describe_request(&self) -> Vec<String> {
        let cache_control = self.cache_control;
        let rules = self.rules;
        let absent = self.stored.is_none();
        let has = |name| absent && self.headers.contains_key(name);
        let reloads = cache_control.no_cache || cache_control.max_age.is_some();
        [
            (
                reloads && !rules.honour_client,
                "`no-cache` or `max-age` in the request is ignored: honour_client_reload",
            ),
            (
                cache_control.no_store && absent,
                "`no-store` in the request: the response is not stored",
            ),
            (
                absent && self.is_authorized,
                "Authorization in the request: the response is stored only if it has a lifetime and `public`, \
                 `s-maxage` or `must-revalidate`",
            ),
            (
                has(header::RANGE) && rules.fills_whole() && self.slices.is_none(),
                "the range request fetches the whole object: range_miss",
            ),
            (
                has(header::RANGE) && !rules.fills_whole(),
                "the range request fetches only that part: range_miss",
            ),
        ]
        .into_iter()
        .filter(|(counts, _)| *counts)
        .map(|(_, description)| description.to_owned())
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cache::policy::{Freshness, checked};
    use http::StatusCode;
    use rule_engine::{
        plan::{Arrival, RuleInput},
        public_endpoints::SchemeDecision,
    };
    use serve::visitor::{Scheme, Visitor};
    use site::Site;

    use super::*;

    const STORED_MS: u64 = 784_111_777_000;
    const NOW_MS: u64 = STORED_MS + 12_000;

    fn map(fields: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in fields {
            map.append(*name, value.parse().unwrap());
        }
        map
    }

    /// Returns the outcome of a request to a site with these rules, and the reasons joined into one line.
    fn explain(
        rules: &str,
        request: (&str, &str, &[(&'static str, &str)]),
        stored: Option<(u16, &[(&'static str, &str)])>,
        refusal: Option<&CacheRefusal>,
    ) -> (String, String) {
        let base = "name = 'www'\nhosts = ['*']\norigins = ['http://o']\n";
        let site: Site = toml::from_str(&format!("{base}{rules}")).unwrap();
        let compiled_site = CompiledSite::new(Arc::new(site), Default::default());
        let (method, path, fields) = request;
        let method = method.parse().unwrap();
        let headers = map(fields);
        let arrival = Arrival {
            sites: &Default::default(),
            site: &compiled_site,
            host: "a.test",
            visitor: &Visitor::new([0, 0, 0, 0].into(), Scheme::Http, "a.test"),
            scheme: SchemeDecision::Serve,
            now_ms: NOW_MS,
        };
        let plan = arrival.plan(RuleInput {
            method: &method,
            path,
            query: None,
            headers: &headers,
            wants_event_stream: false,
        });
        let rules = &plan.settings.rules;
        let head = stored.map(|(status, fields)| {
            let status = StatusCode::from_u16(status).unwrap();
            let mut headers = map(fields);
            checked::mark(&mut headers);
            Head {
                freshness: Freshness::of(status, &headers, rules, STORED_MS),
                status,
                headers: headers.into(),
                requested_ms: STORED_MS,
                part: None,
                selected_by: Vec::new(),
                length: None,
                fetched_by: "edge-1".parse().unwrap(),
                fetched_at: STORED_MS,
                as_of: purge::Position::default(),
                author: None,
            }
        });
        let case = Case {
            site: &compiled_site,
            rules,
            url: SpelledUrl {
                scheme: Scheme::Http,
                host: "a.test",
                target: "/",
                rules: &compiled_site.key,
            },
            verdict: plan.decisions.verdict,
            taken_down: None,
            client: None,
            method: &method,
            headers: &headers,
            cache_control: &CacheControl::of_request(&headers),
            is_authorized: headers.contains_key(header::AUTHORIZATION),
            bypass: plan.bypass,
            stored: head.as_ref(),
            validity: Validity::Good,
            has_requested_bytes: true,
            slices: None,
            refusal,
            order: &Comparison::new(site::rules::Shield::Auto, None, None),
            is_just_purged: false,
            holder: None,
            shield: None,
            now_ms: NOW_MS,
        };
        (outcome(&case), reasons(&case).join("; "))
    }

    #[test]
    fn a_cached_response_is_explained_by_its_directives() {
        let max_age = ("cache-control", "max-age=60");
        for (rules, fields, stored, outcome, reasons) in [
            (
                "",
                &[][..],
                (200, &[max_age][..]),
                "served from this node's cache",
                "stored 12 s ago; max-age=60 in Cache-Control: fresh for 48 s more",
            ),
            (
                "",
                &[],
                (
                    200,
                    &[
                        ("cdn-cache-control", "max-age=60"),
                        ("cache-control", "no-cache"),
                    ],
                ),
                "served from this node's cache",
                "stored 12 s ago; max-age=60 in CDN-Cache-Control: fresh for 48 s more",
            ),
            (
                "",
                &[],
                (200, &[max_age, ("age", "20")]),
                "served from this node's cache",
                "stored 12 s ago at an age of 20 s; max-age=60 in Cache-Control: fresh for 28 s more",
            ),
            (
                "",
                &[],
                (200, &[("cache-control", "max-age=10, stale-if-error=60")]),
                "revalidated with the origin",
                "stored 12 s ago; max-age=10 in Cache-Control: stale for 2 s; stale-if-error: served stale if the \
                 origin fails",
            ),
            (
                "",
                &[],
                (
                    200,
                    &[("cache-control", "max-age=10, stale-while-revalidate=60")],
                ),
                "served from this node's cache, and revalidated in the background",
                "stored 12 s ago; max-age=10 in Cache-Control: stale for 2 s; \
                 stale-while-revalidate of 60 s: served stale during revalidation",
            ),
            (
                "",
                &[],
                (200, &[("cache-control", "s-maxage=10")]),
                "revalidated with the origin",
                "stored 12 s ago; s-maxage=10 in Cache-Control: stale for 2 s; `must-revalidate`, \
                 `proxy-revalidate` or `s-maxage` in Cache-Control: never served stale",
            ),
            (
                "",
                &[],
                (200, &[("cache-control", "no-cache")]),
                "revalidated with the origin",
                "stored 12 s ago; `no-cache` in Cache-Control: revalidated with the origin before each use",
            ),
            (
                "[[rule]]\nttl_override = '1h'",
                &[],
                (200, &[("cache-control", "no-cache")]),
                "served from this node's cache",
                "stored 12 s ago; ttl_override of 3600 s in a rule of site www: fresh for 3588 s more",
            ),
            (
                "[[rule]]\nstatus = [404]\nttl = '20s'",
                &[],
                (404, &[]),
                "served from this node's cache",
                "stored 12 s ago; ttl of 20 s in a rule of site www: fresh for 8 s more",
            ),
            (
                "default_ttl = '20s'",
                &[],
                (200, &[]),
                "served from this node's cache",
                "stored 12 s ago; default_ttl of 20 s of site www: fresh for 8 s more",
            ),
            (
                "",
                &[("cache-control", "no-cache")],
                (200, &[max_age]),
                "revalidated with the origin",
                "stored 12 s ago; max-age=60 in Cache-Control: fresh for 48 s more; the request's \
                 Cache-Control or Pragma requires revalidation: honour_client_reload",
            ),
            (
                "honour_client_reload = false",
                &[("pragma", "no-cache")],
                (200, &[max_age]),
                "served from this node's cache",
                "stored 12 s ago; max-age=60 in Cache-Control: fresh for 48 s more; `no-cache` or \
                 `max-age` in the request is ignored: honour_client_reload",
            ),
            (
                "",
                &[("authorization", "x")],
                (200, &[max_age]),
                "sent to the origin, for this request only",
                "stored 12 s ago; max-age=60 in Cache-Control: fresh for 48 s more; not for a request \
                 with Authorization: the origin did not send `public`, `s-maxage` or \
                 `must-revalidate` in Cache-Control",
            ),
            (
                "",
                &[("cache-control", "only-if-cached, no-cache")],
                (200, &[max_age]),
                "rejected with 504: the request accepts only a cached response",
                "stored 12 s ago; max-age=60 in Cache-Control: fresh for 48 s more; the request's Cache-Control or \
                 Pragma requires revalidation: honour_client_reload",
            ),
        ] {
            let found = explain(rules, ("GET", "/", fields), Some(stored), None);
            assert_eq!(
                found,
                (outcome.into(), reasons.into()),
                "{rules} {fields:?} {stored:?}"
            );
        }
    }

    #[test]
    fn a_miss_is_explained_by_what_prevents_caching() {
        let refusal = CacheRefusal::event_stream(NOW_MS - 3_000);
        let rules = "[bypass]\ncookies = ['session*']\n[[access]]\naction = 'deny'\npaths = ['/x/']\n\
                     [[rule]]\npath = '/v/'\nrange_miss = 'part'";
        let fetched = "fetched from the origin: no peer advertises it";
        let absent = "no cached response matches the request";
        let unavailable = "rejected with 504: the request accepts only a cached response";
        for (request, refusal, outcome, reasons) in [
            (("GET", "/", &[][..]), None, fetched, absent.to_owned()),
            (
                ("GET", "/", &[]),
                Some(&refusal),
                fetched,
                format!("not stored 3 s ago: {refusal}"),
            ),
            (
                ("GET", "/", &[("cookie", "sessionid=1")]),
                Some(&refusal),
                "sent to the origin, and the response is not stored",
                "requests with a cookie session* go to the origin: bypass.cookies of site www".into(),
            ),
            (
                ("GET", "/a/../x/", &[]),
                None,
                "denied with 403",
                "access rule 1 of site www: a request for a path that begins with /x/ is denied with \
                 403"
                    .into(),
            ),
            (
                ("POST", "/", &[]),
                None,
                "sent to the origin",
                "only GET and HEAD are served from the cache, not POST".into(),
            ),
            (
                ("GET", "/", &[("range", "bytes=0-1")]),
                None,
                fetched,
                format!("{absent}; the range request fetches the whole object: range_miss"),
            ),
            (
                ("GET", "/v/", &[("range", "bytes=0-1")]),
                None,
                fetched,
                format!("{absent}; the range request fetches only that part: range_miss"),
            ),
            (
                ("GET", "/", &[("authorization", "x")]),
                None,
                fetched,
                format!(
                    "{absent}; Authorization in the request: the response is stored only if it has a lifetime and \
                     `public`, `s-maxage` or `must-revalidate`"
                ),
            ),
            (
                ("HEAD", "/", &[("cache-control", "only-if-cached")]),
                None,
                unavailable,
                absent.to_owned(),
            ),
        ] {
            let found = explain(rules, request, None, refusal);
            assert_eq!(found, (outcome.into(), reasons), "{request:?}");
        }
    }
}
