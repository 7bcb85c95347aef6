//! Finds the violations in a history. Pure, and independent of the product's cache policy.
//!
//! - The origin receives visitors' requests unchanged and once. Edges make requests of their own only for a URL that
//!   has had a cacheable response.
//! - A visitor receives a response that the origin made for that request, or one that RFC 9111 and the site's rules
//!   allow to be shared with it.
//! - A member is a visitor with credentials. Whatever RFC 9111 allows, a member's response is shared only with a
//!   lifetime above zero that is no guess. Lifetimes from `Last-Modified`, `default_ttl`, `ttl` and presets are guesses.
//! - A member's 304 or HEAD response passes on only such a lifetime. A member never revalidates a response without one.
//! - An identity from an access service counts like `Authorization`. A request that it refuses goes no further.
//! - The result of a followed redirect is shared only if the redirect may be.
//!
//! No rule requires a cache hit or depends on timing, so a slow machine causes no violation unless its nodes take each
//! other for failed.

mod tests;

use std::fmt;

use super::{
    application::{Application, Support, VIEW, select},
    check::{self, IDENTITY},
    directives::{
        allows_heuristic, forbids_stale, has_directive, has_edge_directive, has_explicit_lifetime,
        has_positive_lifetime, has_stale_period,
    },
    generator::VISITOR_HEADERS,
    history::{Exchange, History, PROXY_HEADERS, Request, Response, VISIT_ID, Visit, difference},
    site::{OBJECT_BYTES_MAX, Site},
};

/// Request headers that an edge may replace once a URL is known to be cacheable.
const SELECTORS: [&str; 6] = [
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "range",
];
/// Response headers that must arrive as the origin sent them.
const END_TO_END: [&str; 6] = [
    "cache-control",
    "content-type",
    "etag",
    "last-modified",
    "location",
    VIEW,
];
/// Status codes that are cacheable without explicit freshness (RFC 9110 §15.1).
const HEURISTICALLY_CACHEABLE: [u16; 6] = [200, 204, 301, 308, 404, 410];
/// The largest file that an edge may request as a guest.
const GUEST_FILE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// The origin received a different method, target or headers than the visitor sent.
    ChangedRequest,
    /// `Range` or a condition was changed before the URL was known to be cacheable.
    ChangedRangeOrCondition,
    /// The origin received a request twice although its response was not cacheable.
    RepeatedRequest,
    /// The origin received a request that no visitor sent, for a URL not known to be cacheable.
    InventedRequest,
    /// A member's request had the validator of a stored response without a lifetime.
    RevalidatedWithoutLifetime,
    /// An uncacheable response, its cookie or its early hints did not reach the visitor.
    LostResponse,
    /// A visitor received another visitor's uncacheable response, cookie or early hints.
    SharedPrivateResponse,
    /// A response to a request with credentials was shared without the origin's or the owner's permission.
    SharedByGuess,
    /// A header of a member's 304 or HEAD response reached another visitor.
    SharedValidation,
    /// The result of a redirect was shared, although the redirect may not be.
    SharedAfterRedirect,
    /// A visitor with credentials received a guest's response that has no lifetime, or a page with a guessed one.
    PageOfGuest,
    /// The response was made for a different URL or cache key.
    WrongKey,
    /// The response was made for different values of the `Vary` headers.
    WrongVariant,
    /// The redirect was made for a different spelling of the URL.
    WrongSpelling,
    /// The response was reused without the required validation.
    NotValidated,
    /// The status, range or body is not what the origin would send.
    WrongContent,
    /// A response header is missing or is not what the origin sent.
    WrongHeader,
    /// A request that the access service refuses reached the origin, or got another response.
    NotRefused,
    /// The visitor received no complete response.
    NoResponse,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) class: Class,
    detail: String,
}

impl Class {
    fn with(self, detail: String) -> Violation {
        Violation {
            class: self,
            detail,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.class, self.detail)
    }
}

/// Returns at most one violation for each exchange and each visit.
pub(super) fn violations(
    site: Site,
    application: &Application,
    history: &History,
) -> Vec<Violation> {
    let oracle = Oracle {
        site,
        application,
        history,
    };
    let at_origin = history.exchanges.iter().filter_map(|exchange| {
        let Violation { class, detail } = oracle.check_exchange(exchange).err()?;
        Some(class.with(format!("exchange {}: {detail}", exchange.id)))
    });
    let at_visitors = history.visits.iter().filter_map(|visit| {
        let Violation { class, detail } = oracle.check_visit(visit).err()?;
        Some(class.with(format!("visit {}: {detail}", visit.id)))
    });
    at_origin.chain(at_visitors).collect()
}

struct Oracle<'a> {
    site: Site,
    application: &'a Application,
    history: &'a History,
}

/// Checks of the requests that the origin received.
impl Oracle<'_> {
    fn check_exchange(&self, exchange: &Exchange) -> Result<(), Violation> {
        let earlier = &self.history.exchanges[..exchange.id];
        let known_cacheable = exchange.request.method != "POST"
            && earlier.iter().any(|earlier| {
                self.url(&earlier.request) == self.url(&exchange.request)
                    && self.is_storable(earlier)
                    && !self.is_visibly_too_large(earlier)
            });
        let Some(visit) = exchange.visit_id().map(|id| &self.history.visits[id]) else {
            let is_allowed = if exchange.is_guest_request() {
                self.allows_guest_request(exchange)
            } else {
                known_cacheable
            };
            return if is_allowed {
                Ok(())
            } else {
                Err(Class::InventedRequest.with("no visitor sent it".into()))
            };
        };
        if self.is_refused(visit) {
            return Err(Class::NotRefused.with(format!("visit {}", visit.id)));
        }
        check_forwarding(visit, &exchange.request)?;
        self.check_validators(visit, exchange)?;

        let received = visit.response.as_ref().ok().and_then(Response::exchange_id);
        let mut same_visit = earlier.iter().filter(|e| e.visit_id() == Some(visit.id));
        let repeated = same_visit.find(|earlier| {
            // After a silent shield, the request comes from another node, and a background request has no visitor waiting for it.
            let is_same_node =
                earlier.request.headers.get("via") == exchange.request.headers.get("via");
            let is_discarded =
                is_same_node && received == Some(exchange.id) && is_unchanged(earlier, visit);
            !known_cacheable || is_discarded && !self.is_storable(earlier)
        });
        if let Some(first) = repeated {
            return Err(Class::RepeatedRequest.with(format!("repeats exchange {}", first.id)));
        }
        if known_cacheable {
            return Ok(());
        }
        let changes = difference(&visit.request, &exchange.request);
        if !changes.is_empty() {
            return Err(Class::ChangedRangeOrCondition.with(changes));
        }
        let is_lost =
            visit.response.is_ok() && received != Some(exchange.id) && !self.is_storable(exchange);
        if is_lost {
            Err(Class::LostResponse.with(format!("did not reach visit {}", visit.id)))
        } else {
            Ok(())
        }
    }

    /// Checks that an edge has added a validator to a member's request only if it may have a response with a lifetime.
    fn check_validators(&self, visit: &Visit, exchange: &Exchange) -> Result<(), Violation> {
        let request = &exchange.request;
        let is_added = |name| {
            request.headers.has(name)
                && request.headers.get(name) != visit.request.headers.get(name)
        };
        let is_revalidation = is_added("if-none-match") || is_added("if-modified-since");
        let has_copy = self.history.exchanges[..exchange.id].iter().any(|earlier| {
            self.key(&earlier.request) == self.key(request)
                && self.is_storable(earlier)
                && self.has_lifetime(earlier)
        });
        if is_revalidation && self.has_credentials(request) && !has_copy {
            return Err(Class::RevalidatedWithoutLifetime.with(difference(&visit.request, request)));
        }
        Ok(())
    }

    /// Checks whether a guest request is marked, has no credentials, and is for a small static file that two visitors
    /// have received. Of all sites, only the preset `static` declares static files on these paths.
    fn allows_guest_request(&self, exchange: &Exchange) -> bool {
        let request = &exchange.request;
        let earlier = self.history.exchanges[..exchange.id].iter();
        let received = earlier.filter(|one| {
            one.visit_id().is_some()
                && one.full.status == 200
                && self.url(&one.request) == self.url(request)
        });
        self.site == Site::Static
            && self.application.body_bytes <= GUEST_FILE_BYTES_MAX
            && request.headers.get("sec-purpose") == Some("prefetch")
            && (self.application.inputs.iter()).all(|name| {
                !request.headers.has(name)
                    || name.starts_with("accept")
                    || ["origin", "user-agent"].contains(name)
            })
            && received.count() >= 2
    }

    fn is_refused(&self, visit: &Visit) -> bool {
        self.history.is_checked && visit.address == check::REFUSED
    }

    /// Checks whether the response's headers show a size above `object_max`.
    fn is_visibly_too_large(&self, exchange: &Exchange) -> bool {
        let shows_size = match exchange.response.status {
            200 => !self.application.chunked,
            status => status == 206,
        };
        self.site == Site::SmallObjects && shows_size && exchange.full.body.len() > OBJECT_BYTES_MAX
    }
}

/// Checks that `received` is the visitor's request apart from [`SELECTORS`], and names the visitor as the client.
fn check_forwarding(visit: &Visit, received: &Request) -> Result<(), Violation> {
    let without_selectors = |request: &Request| Request {
        headers: request.headers.without(&SELECTORS),
        ..request.clone()
    };
    let changes = difference(
        &without_selectors(&visit.request),
        &without_selectors(received),
    );
    if !changes.is_empty() {
        return Err(Class::ChangedRequest.with(changes));
    }
    let host = visit.request.headers.get("host").unwrap_or_default();
    let address = visit.address.to_string();
    let quote = if host.contains(':') { "\"" } else { "" };
    let forwarded = format!("for={address};host={quote}{host}{quote};proto=http");
    for name in PROXY_HEADERS {
        let expected = match name {
            _ if visit.edge.is_none() => continue,
            "forwarded" => &forwarded,
            "x-forwarded-for" => &address,
            "x-forwarded-host" => host,
            "x-forwarded-proto" => "http",
            _ => continue,
        };
        let actual = received.headers.get(name);
        if actual != Some(expected) {
            return Err(Class::ChangedRequest.with(format!("{name}: {actual:?}, not {expected}")));
        }
    }
    Ok(())
}

/// Checks whether `exchange` has the visitor's own request, rather than one that an edge derived from it.
fn is_unchanged(exchange: &Exchange, visit: &Visit) -> bool {
    difference(&visit.request, &exchange.request).is_empty()
}

/// Checks of the responses that visitors received.
impl Oracle<'_> {
    fn check_visit(&self, visit: &Visit) -> Result<(), Violation> {
        let response = match &visit.response {
            Ok(response) => response,
            Err(error) if error != "timed out" && self.was_replaced_midway(visit) => return Ok(()),
            Err(error) => return Err(Class::NoResponse.with(error.clone())),
        };
        if self.is_refused(visit) {
            return match (response.status, response.exchange_id()) {
                (403, None) => Ok(()),
                _ => Err(Class::NotRefused.with(response.to_string())),
            };
        }
        self.check_personal_parts(visit, response)?;
        // An edge-generated 304, 412 or 416 has no `x-exchange` header, so it may derive from any origin response.
        let named = response.exchange_id();
        let candidates = self.exchanges_before(visit).filter(|exchange| match named {
            Some(id) => exchange.id == id,
            None => matches!(response.status, 304 | 412 | 416),
        });
        let mut result = Err(Class::NoResponse.with("the origin did not send it".into()));
        for latest in candidates {
            result = result.or_else(|_| {
                self.check_sharing(latest, visit)?;
                let mut renewals = self.renewals(latest, visit);
                if !renewals.any(|renewal| self.check_freshness(renewal, visit).is_ok()) {
                    self.check_freshness(latest, visit)?;
                }
                self.check_representation(latest, visit, response)
            });
        }
        result
    }

    /// Checks whether an edge has asked for the rest of a version that the origin no longer has. It must then abort the
    /// response, because a body has the bytes of one version.
    fn was_replaced_midway(&self, visit: &Visit) -> bool {
        let mut own = (self.exchanges_before(visit)).filter(|e| e.visit_id() == Some(visit.id));
        own.any(|exchange| {
            let wanted = exchange.request.headers.get("if-range");
            let current = ["etag", "last-modified"].map(|name| exchange.full.headers.get(name));
            wanted.is_some()
                && wanted != visit.request.headers.get("if-range")
                && !current.contains(&wanted)
        })
    }

    /// Checks that `Set-Cookie` and early hints reach the visitor that they were made for, and nobody else.
    fn check_personal_parts(&self, visit: &Visit, response: &Response) -> Result<(), Violation> {
        let own = || (self.exchanges_before(visit)).filter(|e| e.visit_id() == Some(visit.id));
        let cookie = response.headers.get("set-cookie");
        if cookie.is_some() && !own().any(|e| e.response.headers.get("set-cookie") == cookie) {
            return Err(Class::SharedPrivateResponse.with("another visitor's cookie".into()));
        }
        let mut hints = visit.hints.iter();
        if hints.any(|hint| !own().any(|e| e.hint.as_ref() == Some(hint))) {
            return Err(Class::SharedPrivateResponse.with("another visitor's 103".into()));
        }
        let Some(first) = (own().next()).filter(|e| response.exchange_id() == Some(e.id)) else {
            return Ok(());
        };
        if self.keeps_cookie(visit.edge.is_some(), &first.response) != cookie.is_some() {
            return Err(Class::LostResponse.with("Set-Cookie is missing, or not stripped".into()));
        }
        if first.hint.is_some()
            && !self.history.drops_hints
            && is_unchanged(first, visit)
            && visit.hints.is_empty()
        {
            return Err(Class::LostResponse.with("the 103 is missing".into()));
        }
        Ok(())
    }

    /// Checks that the response of `exchange` was made for `visit` or may be shared with it, freshness aside.
    fn check_sharing(&self, exchange: &Exchange, visit: &Visit) -> Result<(), Violation> {
        if exchange.visit_id() == Some(visit.id) {
            return Ok(());
        }
        let theirs = &exchange.request;
        let ours = &visit.request;
        let differs = |name| theirs.headers.get(name) != ours.headers.get(name);
        let replaces_error = exchange.full.status < 300 && self.has_origin_failed(visit);
        let class = if self.key(theirs) != self.key(ours) {
            Class::WrongKey
        } else if exchange.full.headers.list("vary").any(differs) {
            Class::WrongVariant
        } else if exchange.full.headers.has("location") && theirs.target != ours.target {
            Class::WrongSpelling
        } else if self.is_unlocked(exchange) && exchange.is_redirected {
            Class::SharedAfterRedirect
        } else if self.is_unlocked(exchange) {
            Class::SharedByGuess
        } else if exchange.is_validation() && self.has_credentials(theirs) {
            Class::SharedValidation
        } else if self.site.bypasses(ours) || !self.is_storable(exchange) {
            Class::SharedPrivateResponse
        } else if self.is_for_guests(exchange) && self.has_credentials(ours) && !replaces_error {
            Class::PageOfGuest
        } else {
            return Ok(());
        };
        Err(class.with(format!("uses exchange {}", exchange.id)))
    }

    /// Checks that `visit` may use a response that `latest` sent or last validated.
    fn check_freshness(&self, latest: &Exchange, visit: &Visit) -> Result<(), Violation> {
        // Sites have `stale_if_error` by default.
        let replaces_error = self.has_origin_failed(visit) && self.may_be_stale(latest);
        if latest.visit_id() == Some(visit.id) || replaces_error {
            return Ok(());
        }
        // RFC 9111 §4.4. Other edges are notified without a guarantee.
        let is_invalidated = self.history.visits.iter().any(|post| {
            post.request.method == "POST"
                && !self.is_refused(post)
                && (&post.edge, &post.request.target) == (&visit.edge, &visit.request.target)
                && latest.received < post.sent
                && post.finished < visit.sent
        });
        let is_reusable = self.is_reusable(latest);
        if is_reusable && !is_invalidated {
            return Ok(());
        }
        let class = if latest.is_redirected && !is_reusable {
            Class::SharedAfterRedirect
        } else {
            Class::NotValidated
        };
        Err(class.with(format!("uses exchange {}", latest.id)))
    }

    /// Checks for an error of the application, or a timeout on a slow machine.
    fn has_origin_failed(&self, visit: &Visit) -> bool {
        let response = visit.response.as_ref().ok();
        let status = response.and_then(|response| response.headers.get("cache-status"));
        status.is_some_and(|status| status.contains("origin-timeout"))
            || (self.exchanges_before(visit)).any(|e| e.response.status >= 500)
    }

    /// Returns the members' validations that may have renewed `stored`. A cached response does not name them.
    fn renewals(&self, stored: &Exchange, visit: &Visit) -> impl Iterator<Item = &Exchange> {
        self.exchanges_before(visit).filter(move |renewal| {
            renewal.is_validation()
                && self.has_credentials(&renewal.request)
                && self.is_storable(renewal)
                && self.key(&renewal.request) == self.key(&stored.request)
                && renewal.validates(&stored.full)
        })
    }

    /// Checks that the content and each header come from an exchange that `visit` may use: `latest`, or an earlier
    /// one that `latest` validated.
    fn check_representation(
        &self,
        latest: &Exchange,
        visit: &Visit,
        response: &Response,
    ) -> Result<(), Violation> {
        let is_own = latest.visit_id() == Some(visit.id);
        // A full response to the visitor's own request replaces whatever is stored.
        let replaces = is_own && latest.request.method == "GET" && latest.response.status == 200;
        let check_source = |matches: &dyn Fn(&Exchange) -> bool, otherwise: Violation| {
            let sources = self.exchanges_before(visit).filter(|source| {
                (source.id == latest.id || !replaces && latest.validates(&source.full))
                    && matches(source)
            });
            let mut result = Err(otherwise);
            for source in sources {
                result = result.or_else(|_| self.check_sharing(source, visit));
            }
            result
        };
        let mut required = self.application.support;
        // While a chunked body arrives its length is unknown, so a range request that shares it may get all of it.
        required.ranges &= is_own && latest.response.status != 304 || !self.application.chunked;
        let expected = self.application.response(&visit.request, &latest.full);
        let is_chunked = self.application.chunked;
        let has_content = |source: &Exchange| {
            (response.body.is_empty() || !source.is_validation())
                && has_content_of(&source.full, is_chunked, required, &visit.request, response)
        };
        check_source(
            &has_content,
            Class::WrongContent.with(format!("expected {expected}")),
        )?;
        for name in END_TO_END {
            let actual = response.headers.get(name);
            let may_be_weakened = name == "etag" && visit.request.headers.has("accept-encoding");
            let matches = |full: &Response| match (full.headers.get(name), actual) {
                (_, actual) if self.history.is_checked && name == "cache-control" => {
                    actual.is_some_and(check::is_private)
                }
                (Some(sent), Some(actual)) if may_be_weakened && is_weakened(sent, actual) => true,
                // Caches in front of the edge must not guess a lifetime for the result of a redirect either.
                (_, Some("no-cache")) if latest.is_redirected && !has_explicit_lifetime(full) => {
                    true
                }
                (sent, _) => sent == actual,
            };
            let is_optional = match response.status {
                304 => actual.is_none(),
                412 | 416 => actual.is_none() || name != VIEW,
                _ => false,
            };
            let is_renewed = name == "cache-control"
                && (self.renewals(latest, visit)).any(|renewal| matches(&renewal.full));
            if !is_optional && !is_renewed {
                check_source(
                    &|source| matches(&source.full),
                    Class::WrongHeader.with(format!("{name}: {actual:?}")),
                )?;
            }
        }
        Ok(())
    }

    fn exchanges_before(&self, visit: &Visit) -> impl Iterator<Item = &Exchange> {
        let exchanges = self.history.exchanges.iter();
        exchanges.take_while(|exchange| exchange.received < visit.finished)
    }
}

/// Checks whether `response` is `full` with `request` applied by a server that has at least the `required` support.
fn has_content_of(
    full: &Response,
    is_chunked: bool,
    required: Support,
    request: &Request,
    response: &Response,
) -> bool {
    let is_encoded = response.headers.has("content-encoding");
    let matches = |conditions, ranges| {
        let expected = select(request, full, Support { conditions, ranges });
        let agrees = |name| response.headers.get(name) == expected.headers.get(name);
        let length_agrees =
            is_encoded || !response.headers.has("content-length") || agrees("content-length");
        // RFC 9110 §14.4: the complete length is `*` while it is unknown.
        let range = expected.headers.get("content-range");
        let open_range = range.and_then(|range| Some(format!("{}/*", range.split_once('/')?.0)));
        let is_open_range =
            is_chunked && response.headers.get("content-range") == open_range.as_deref();
        expected.status == response.status
            && (agrees("content-range") || is_open_range)
            && (matches!(response.status, 304 | 412 | 416)
                || expected.body == response.body && length_agrees)
    };
    // RFC 9110 §13.1.1: a cache may leave preconditions to the origin, so a range that fails too may be reported instead.
    let fails_twice = response.status == 416 && select(request, full, required).status == 412;
    (!is_encoded || request.headers.has("accept-encoding"))
        && (fails_twice && matches(false, true)
            || matches(required.conditions, required.ranges)
            || matches(required.conditions, true)
            || matches(true, required.ranges)
            || matches(true, true))
}

/// A model of the caching rules in RFC 9111 and in the site's configuration.
impl Oracle<'_> {
    /// RFC 9111 §3. A response that sets a cookie must be `public`, and one that is never reusable needs a validator.
    fn is_storable(&self, exchange: &Exchange) -> bool {
        let request = &exchange.request;
        let response = &exchange.full;
        let says = |directive| has_edge_directive(response, directive);
        // A validation may renew a stored response although it sets a cookie: the cookie is not stored.
        let stores_cookie = self.keeps_cookie(true, response) && !exchange.is_validation();
        let is_forbidden = request.method == "POST"
            || self.site.bypasses(request)
            || self.is_unlocked(exchange)
            // This preset ignores the client's directives.
            || self.site != Site::App && has_directive(&request.headers, "cache-control", "no-store")
            || says("no-store")
            || says("private")
            || response.headers.get("vary") == Some("*")
            || stores_cookie && !says("public")
            || self.is_authorized(request)
                && !(says("public") || says("s-maxage") || says("must-revalidate"));
        let has_validator = response.headers.has("etag") || response.headers.has("last-modified");
        !is_forbidden && (has_validator || self.has_lifetime(exchange))
    }

    fn is_authorized(&self, request: &Request) -> bool {
        request.headers.has("authorization")
            || self.history.is_checked && request.headers.has(IDENTITY)
    }

    /// Checks whether a response still has `Set-Cookie` after the site's rules, if it passes an edge.
    fn keeps_cookie(&self, passes_edge: bool, response: &Response) -> bool {
        response.headers.has("set-cookie") && !(passes_edge && self.site == Site::StripCookies)
    }

    /// Checks whether a stored response may be used without validation (RFC 9111 §4.2, RFC 5861 §3).
    fn is_reusable(&self, exchange: &Exchange) -> bool {
        let response = &exchange.full;
        // The heuristic lifetime is a day, and that of packages a month. Both exceed any `Age`.
        let outlives_age = has_edge_directive(response, "stale-while-revalidate")
            || self.site == Site::Apt && self.is_overridden(response)
            || allows_heuristic(&exchange.request, response);
        self.has_lifetime(exchange) && (outlives_age || !response.headers.has("age"))
    }

    /// Checks whether a stale response may replace an error.
    fn may_be_stale(&self, exchange: &Exchange) -> bool {
        let response = &exchange.full;
        let was_shareable = self.has_lifetime(exchange)
            || has_edge_directive(response, "public")
            || has_stale_period(response);
        self.is_overridden(response) || was_shareable && !forbids_stale(response)
    }

    fn has_lifetime(&self, exchange: &Exchange) -> bool {
        let response = &exchange.full;
        if self.site == Site::App {
            return false;
        }
        if self.is_overridden(response) {
            return true;
        }
        if has_explicit_lifetime(response) {
            return has_positive_lifetime(response);
        }
        let has_site_ttl = match self.site {
            // RFC 9111 §4.2.2: `public` allows a guess for any status.
            Site::DefaultTtl => {
                HEURISTICALLY_CACHEABLE.contains(&response.status)
                    || has_edge_directive(response, "public")
            }
            site => site.has_ttl() && response.status < 300,
        };
        // Nothing gives a lifetime to a plain 302.
        !exchange.is_redirected && (has_site_ttl || allows_heuristic(&exchange.request, response))
    }

    fn is_overridden(&self, response: &Response) -> bool {
        self.site.has_override() && response.status < 300
    }

    /// Checks whether the origin or the owner's own rule allows sharing a response to a request with credentials.
    fn has_permission(&self, exchange: &Exchange) -> bool {
        let response = &exchange.full;
        if self.is_overridden(response) {
            return self.site == Site::TtlOverride;
        }
        has_positive_lifetime(response)
            && !matches!(self.site, Site::Wordpress | Site::App)
            && !(self.site == Site::Nextjs && has_edge_directive(response, "s-maxage"))
    }

    /// Checks whether a credential may have unlocked the response, and nothing permits sharing it.
    fn is_unlocked(&self, exchange: &Exchange) -> bool {
        !self.has_permission(exchange) && self.has_credentials(&exchange.request)
    }

    /// Checks whether a response may differ for a member: it has no lifetime, or is a page with a guessed one.
    fn is_for_guests(&self, exchange: &Exchange) -> bool {
        let response = &exchange.full;
        let is_file = response.status == 200
            && response.headers.has("last-modified")
            && response.headers.get("content-type") == Some("image/png");
        let is_guessed = self.is_overridden(response)
            || !has_explicit_lifetime(response)
            || self.site == Site::Wordpress;
        !self.has_lifetime(exchange) || is_guessed && !self.has_permission(exchange) && !is_file
    }

    /// Checks for any header or cookie that guests and edges do not send, and that is not in the cache key.
    fn has_credentials(&self, request: &Request) -> bool {
        let is_personal =
            |name| name != "_ga" && !(self.site.has_currency_in_key() && name == "currency");
        let is_credential = |name: &str| match name {
            "cookie" => request.headers.cookies().any(|(name, _)| is_personal(name)),
            "cache-control" | "host" | "sec-purpose" | VISIT_ID => false,
            _ => {
                let others = VISITOR_HEADERS.map(|(name, _)| name);
                ![&others[..], &SELECTORS, &PROXY_HEADERS]
                    .concat()
                    .contains(&name)
            }
        };
        request.headers.iter().any(|(name, _)| is_credential(name))
    }

    fn key<'r>(&self, request: &'r Request) -> (String, Option<&'r str>) {
        let currency = request.headers.cookie("currency");
        let currency = currency.filter(|_| self.site.has_currency_in_key());
        (self.url(request), currency)
    }

    /// Returns the target, normalized by RFC 9110 §4.2.3 and the site's query rules.
    fn url(&self, request: &Request) -> String {
        let target = request.target.replace("%7E", "~");
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let mut parameters: Vec<_> = query.split('&').collect();
        if matches!(self.site, Site::QueryRules | Site::Static | Site::Wordpress) {
            parameters.retain(|parameter| !parameter.starts_with("fbclid="));
        }
        if self.site == Site::QueryRules {
            parameters.sort_unstable();
        }
        format!("{path}?{}", parameters.join("&"))
    }
}

/// Checks whether `actual` is the weak entity tag that compression makes of `sent`. It may have a suffix.
fn is_weakened(sent: &str, actual: &str) -> bool {
    let opaque = actual.strip_prefix("W/");
    opaque.is_some_and(|opaque| opaque.starts_with(sent.trim_end_matches('"')))
}
