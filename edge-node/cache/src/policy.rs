//! The policy engine of a shared HTTP cache: what is stored, how long it is fresh, when it may be
//! reused, validated, or served stale (RFC 9111, RFC 5861, RFC 8246). No clock, lock or await.
//!
//! A response is evaluated once, by [`storable`], which also computes its [`Freshness`]; each later decision
//! ([`reuse`](fn@reuse), [`may_serve_on_error`]) is arithmetic on that. Times are Unix milliseconds.
//!
//! - Inputs: a site's [`rules`], cache [`directives`] and their [`targeted`] forms, [`dates`], and each [`validator`].
//! - Decisions: [`freshness`], [`reuse`](mod@reuse), what visitors with [`credentials`] share, which [`headers`] are
//!   stored, which [`part`] of an object a 206 contains, and the lifetimes of [`media`] streams.
//! - Large files: the [`version`] of a body, and bodies that the origin has [`confirmed`] for a visitor.
//! - Upgrades: [`checked`] recognises what earlier releases may have stored wrongly.
//! - Diagnosis: [`refusals`] records why responses were not stored.

pub mod checked;
pub mod confirmed;
pub mod credentials;
mod dates;
pub mod directives;
mod freshness;
pub mod headers;
pub mod media;
pub mod part;
pub mod refusals;
pub mod reuse;
pub mod rules;
pub mod targeted;
pub mod validator;
pub mod version;

use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

pub(crate) use self::reuse::{Reuse, explicit_stale_if_error, may_serve_on_error, reuse};
pub use self::{directives::CacheControl, freshness::Freshness, rules::Rules};
pub use self::{
    freshness::Basis,
    headers::{freshen, split_headers, strip_hop_by_hop},
    reuse::{ValidationReason, is_error, stale_if_error},
    rules::Ttl,
    validator::conditional_headers,
};
use self::{
    freshness::allows_heuristic, headers::storable_headers, reuse::STALE_IF_ERROR_DEFAULT,
    targeted::GoverningDirectives, validator::has_validator,
};
use runtime::label;

use super::{
    key::KeyRules,
    vary::{self, Vary},
};
use crate::{headers::HeaderLines, key::spelling::SpelledUrl};

/// The properties of a request that affect whether its response is stored.
#[derive(Clone, Debug)]
pub struct RequestFacts<'a> {
    /// The request method.
    pub method: &'a Method,
    /// Whether the request has `Authorization`.
    pub authorized: bool,
    /// Whether the request has an identity from an access service, which the owner's rule for a path may not foresee.
    pub has_identity: bool,
    /// The names of the request's [credentials](credentials::in_request). With any, the response may be personal
    /// without saying so.
    pub credentials: Vec<String>,
    /// Whether `Cookie` is [no credential for a static file](credentials::has_only_page_cookies).
    pub has_only_page_cookies: bool,
    /// Whether the URL may have a signature that the cache key [leaves out](Rules::may_ignore_signatures).
    pub may_have_ignored_signature: bool,
    /// The request URL; `None` if it is not known.
    pub url: Option<SpelledUrl<'a>>,
    /// The request's `Cache-Control`, or `Pragma`.
    pub cache_control: CacheControl,
}

impl<'a> RequestFacts<'a> {
    /// Extracts the properties of a request as received.
    pub fn of(method: &'a Method, headers: &HeaderMap) -> Self {
        let key = KeyRules::default();
        let rules = Rules::default();
        let credentials = credentials::in_request(headers, &key, &rules);
        Self {
            method,
            authorized: headers.contains_key(header::AUTHORIZATION),
            has_identity: false,
            credentials: credentials.map(str::to_owned).collect(),
            has_only_page_cookies: credentials::has_only_page_cookies(headers, &key),
            may_have_ignored_signature: false,
            url: None,
            cache_control: CacheControl::of_request(headers),
        }
    }

    /// Returns the facts for a response that was made for another request, and that this one has therefore not unlocked.
    #[must_use]
    pub fn for_copy(self) -> Self {
        Self {
            credentials: Vec::new(),
            has_identity: false,
            may_have_ignored_signature: false,
            ..self
        }
    }

    /// Checks whether a credential of the request may have unlocked a response.
    pub fn has_credentials_for(
        &self,
        status: StatusCode,
        headers: &impl HeaderLines,
        rules: &Rules,
    ) -> bool {
        let has_only_page_cookies = || self.has_only_page_cookies;
        credentials::any_for_response(
            &self.credentials,
            has_only_page_cookies,
            status,
            headers,
            rules,
        )
    }
}

label! {
    /// Why a response is not stored.
    #[derive(Hash)]
    pub enum UnstorableReason {
        /// Only responses to GET are stored.
        Method = "method",
        /// The request says `no-store`.
        RequestNoStore = "request-no-store",
        /// The status is not final, applies to one request only (304, 412, 416), or is defined as not storable (428,
        /// 429, 431, 511: RFC 6585). A 206 is evaluated as the 200 that it is a part of ([`part`]), or not at all.
        Status = "status",
        /// The response may depend on the URL's spelling, and the request did not use the normalized one.
        Spelling = "spelling",
        /// The response redirects to the same key, or to a URL with a parameter from `query.ignore`.
        SpellingRedirect = "spelling-redirect",
        /// The response has `must-understand`, and this cache has no rules for its status.
        MustUnderstand = "must-understand",
        /// The response has `no-store`.
        NoStore = "no-store",
        /// The response has `private`.
        Private = "private",
        /// The request had `Authorization`, and nothing in the response allows it to be shared.
        Authorization = "authorization",
        /// The response sets a cookie, is not `public`, and does not name `Set-Cookie` as a header to withhold.
        SetCookie = "set-cookie",
        /// The response varies by something other than request headers, or by too many headers.
        Vary = "vary",
        /// The origin gives no lifetime, and the status allows no heuristic one.
        NoFreshness = "no-freshness",
        /// The request had credentials, and the response has no lifetime, or only a guessed one.
        Credentials = "cookies",
        /// The response would be stale at once and has no validator.
        NeverReusable = "never-reusable",
    }
}

impl UnstorableReason {
    /// Checks whether the reason for not storing depends on the response alone, so that it probably applies to the next
    /// response for the URL too.
    pub const fn is_persistent(&self) -> bool {
        !matches!(
            self,
            Self::Method
                | Self::RequestNoStore
                | Self::Authorization
                | Self::Spelling
                | Self::Credentials
        )
    }
}

/// Decides whether HTTP allows a shared cache to store this response (RFC 9111 §3), and returns its freshness if so.
/// [`admit`](crate::sharing::admit) adds the rule for credentials.
///
/// A response that is stale at once is storable if it can be validated. A response that sets a cookie is storable only if the
/// origin sends `public`, or names `Set-Cookie` in `no-cache="…"` or `private="…"`. The cookie itself is never stored
/// ([`storable_headers`]), because frameworks often send `public` without knowing that other code sets cookies.
///
/// # Errors
///
/// Returns the first rule that forbids storing the response.
pub(crate) fn storable(
    request: &RequestFacts<'_>,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
    requested_ms: u64,
) -> Result<Freshness, UnstorableReason> {
    check_request_and_status(request, status, headers)?;
    let governing = GoverningDirectives::of(headers, &rules.targets);
    let directives = &governing.directives;
    if directives.must_understand && !is_understood(status) {
        return Err(UnstorableReason::MustUnderstand);
    }
    // §5.2.2.3: a cache that understands the status ignores the `no-store`, which is meant for other caches.
    if directives.no_store && !directives.must_understand {
        return Err(UnstorableReason::NoStore);
    }
    if directives.private {
        return Err(UnstorableReason::Private);
    }
    let mut freshness = Freshness::from_parts(
        request.url,
        &governing,
        status,
        headers,
        rules,
        requested_ms,
    );
    if request.authorized && !freshness.for_everybody {
        return Err(UnstorableReason::Authorization); // §3.5
    }
    let cookie = headers.has(&header::SET_COOKIE) && !rules.strip_cookies;
    if cookie && !directives.public && !directives.withheld.contains(&header::SET_COOKIE) {
        return Err(UnstorableReason::SetCookie);
    }
    if vary::selecting_headers(headers) == Vary::Any {
        return Err(UnstorableReason::Vary);
    }
    if freshness.basis == Basis::Nothing && !allows_heuristic(directives, status) {
        return Err(UnstorableReason::NoFreshness);
    }
    if !freshness.is_ever_reusable() && !has_validator(headers) {
        return Err(UnstorableReason::NeverReusable);
    }
    // `public` allows a stale copy even without a lifetime. The stored form has no other place for it.
    if directives.public && freshness.lifetime.is_zero() && freshness.stale_if_error.is_zero() {
        let of_site = rules.stale_if_error.unwrap_or(STALE_IF_ERROR_DEFAULT);
        freshness.stale_if_error = of_site.min(STALE_IF_ERROR_DEFAULT);
    }
    Ok(freshness)
}

/// Applies the rules of [`storable`] that do not depend on the response's cache directives.
fn check_request_and_status(
    request: &RequestFacts<'_>,
    status: StatusCode,
    headers: &impl HeaderLines,
) -> Result<(), UnstorableReason> {
    if request.method != Method::GET {
        return Err(UnstorableReason::Method);
    }
    if request.cache_control.no_store {
        return Err(UnstorableReason::RequestNoStore);
    }
    if !(200..=599).contains(&status.as_u16())
        || matches!(
            status.as_u16(),
            206 | 304 | 412 | 416 | 428 | 429 | 431 | 511
        )
    {
        return Err(UnstorableReason::Status);
    }
    match request.url {
        Some(url) if !url.shares(status, headers) => Err(UnstorableReason::Spelling),
        Some(url) if url.is_spelling_redirect(status, headers) => {
            Err(UnstorableReason::SpellingRedirect)
        }
        _ => Ok(()),
    }
}

/// Makes the result of a followed redirect no more shareable than the redirect, whose caching `headers` it has. Without
/// a lifetime of its own, the origin decides about each request.
pub fn limit_to_redirect(headers: &mut HeaderMap, rules: &Rules) {
    let governing = GoverningDirectives::of(headers, &rules.targets);
    let directives = &governing.directives;
    let has_lifetime = directives.s_maxage.or(directives.max_age).is_some()
        || headers.contains_key(header::EXPIRES) && !governing.is_targeted();
    if !(has_lifetime || directives.no_cache || directives.no_store || directives.private) {
        headers.insert(governing.header, HeaderValue::from_static("no-cache"));
    }
}

/// Makes a `substitute` no more shareable than the 404 that it replaces, because other visitors may get a page there.
pub fn limit_to_not_found(substitute: &mut HeaderMap, not_found: &HeaderMap, rules: &Rules) {
    substitute.insert(headers::BORROWED_LIFETIME, 1.into());
    let directives = GoverningDirectives::of(not_found, &rules.targets).directives;
    if directives.private || directives.no_store {
        let governing = GoverningDirectives::of(substitute, &rules.targets);
        substitute.append(governing.header, HeaderValue::from_static("no-store"));
    }
    for line in not_found.get_all(header::VARY) {
        if !substitute.lists(&header::VARY, line.as_bytes()) {
            substitute.append(header::VARY, line.clone());
        }
    }
}

/// Checks whether the origin has given a response a lifetime above zero, whatever the site's rules make of it.
pub(crate) fn has_own_lifetime(
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
    requested_ms: u64,
) -> bool {
    let governing = GoverningDirectives::of(headers, &rules.targets);
    let no_rules = Rules::default();
    let own = Freshness::from_parts(None, &governing, status, headers, &no_rules, requested_ms);
    own.basis.is_explicit() && own.is_shareable()
}

/// Checks whether a response is never fresh and is no file, like that to a long poll.
pub fn is_made_for_each_request(freshness: &Freshness, headers: &impl HeaderLines) -> bool {
    !freshness.is_shareable()
        && freshness.stale_while_revalidate.is_zero()
        && headers.lines(&header::LAST_MODIFIED).next().is_none()
        && !credentials::has_file_type(headers)
}

/// The effect of an origin's error response on the stored response for the same URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// The resource is gone, for all requests.
    Removed,
    /// Requests like this one are denied access.
    Forbidden,
}

/// Returns whether an origin response with this status removes the cached response or denies access to it.
pub fn withdrawal(status: StatusCode) -> Option<Withdrawal> {
    match status.as_u16() {
        404 | 410 | 451 => Some(Withdrawal::Removed),
        401 | 403 => Some(Withdrawal::Forbidden),
        _ => None,
    }
}

/// Checks whether a response invalidates the objects stored for its URL: a 2xx or 3xx to a method that is unsafe or of
/// unknown safety (RFC 9111 §4.4).
pub fn invalidates(method: &Method, status: StatusCode) -> bool {
    !method.is_safe() && (status.is_success() || status.is_redirection())
}

/// Checks whether this cache implements the caching rules of RFC 9110 §15 for this status. True for the final statuses
/// defined there, except those that are never stored.
fn is_understood(status: StatusCode) -> bool {
    matches!(
        status.as_u16(),
        200..=205 | 300..=303 | 305 | 307 | 308 | 400..=411 | 413..=415 | 417 | 421 | 422 | 426
            | 500..=505
    )
}

/// Parses arbitrary bytes as request headers and, after an empty line, response headers, and checks the policy's
/// invariants. For fuzzing; panics on a defect.
#[doc(hidden)]
pub fn fuzz_exchange(data: &[u8]) {
    const NOW_MS: u64 = 784_111_777_250;
    let mut request = HeaderMap::new();
    let mut response = HeaderMap::new();
    let mut map = &mut request;
    for line in data.split(|b| *b == b'\n').take(64) {
        let mut parts = line.splitn(2, |b| *b == b':');
        let name = parts.next().unwrap_or_default();
        let value = parts.next();
        let name = http::HeaderName::from_bytes(name);
        let value = HeaderValue::from_bytes(value.unwrap_or_default().trim_ascii());
        if line.is_empty() {
            map = &mut response;
        } else if let (Ok(name), Ok(value)) = (name, value) {
            map.append(name, value);
        }
    }
    let facts = RequestFacts::of(&Method::GET, &request);
    let rules = Rules::default();
    let judge = |headers: &HeaderMap| storable(&facts, StatusCode::OK, headers, &rules, NOW_MS);
    let judged = judge(&response);
    let mut forbidden = response.clone();
    for target in &rules.targets {
        forbidden.remove(target);
    }
    forbidden.append(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    assert!(judge(&forbidden).is_err() || CacheControl::of(&forbidden).must_understand);
    let Ok(freshness) = judged else {
        return;
    };
    let ages = [0, 1, 1000, 1 << 40].map(|later| freshness.age(NOW_MS + later));
    assert!(ages.is_sorted());
    reuse(&freshness, &facts.cache_control, &rules, NOW_MS);
    let stored = storable_headers(&response, &rules.targets, NOW_MS);
    assert!(!stored.contains_key(header::SET_COOKIE) && !stored.contains_key(header::CONNECTION));
    freshen(&stored, &response, &rules.targets, NOW_MS);
    part::Extent::of(StatusCode::PARTIAL_CONTENT, &response);
    if let Vary::Headers(header_map) = vary::selecting_headers(&stored) {
        assert!(vary::matches(
            &vary::normal_values(&header_map, &request),
            &request
        ));
    }
}

#[cfg(test)]
pub mod tests;
