//! Why responses were not stored, kept for diagnosis. Written when a response is refused, never read by a request.

use std::{
    fmt::{self, Display},
    sync::{Arc, Mutex},
};

use http::{HeaderMap, HeaderName, StatusCode, header};
use membership::node::NodeId;
use object::{integrity::DigestMismatch, key::Key};
use settings::quantity::Bytes;
use wire::{CredentialName, Remedy};

use super::{Rules, UnstorableReason, rules::CDN_CACHE_CONTROL, targeted::GoverningDirectives};
use crate::{key::recent::RecentMap, locked, vary::VARY_HEADERS_MAX};

/// Maximum number of keys with a recorded reason. The oldest are dropped first. About 200 bytes each.
const REFUSALS_MAX: usize = 14_000;
/// Maximum number of characters of request header names in a reason.
const NAMES_CHARS_MAX: usize = 100;
/// The explanation of [`UnstorableReason::Credentials`].
const UNLOCKED: &str = "a credential may have unlocked the response, and the origin gave no lifetime that allows sharing it; \
    if no response depends on it, list it in the site's harmless.cookies or harmless.headers";
/// The explanation for a path on which no response may be fresh.
const NO_LIFETIME: &str = "ttl_max is 0 for this path, as the preset app sets it outside the asset directories; if its \
    files are public, add a rule for the path with ttl_max = \"365d\"";

/// The reasons why responses were not stored, by cache key. A clone-able handle.
#[derive(Clone, Debug, Default)]
pub struct Refusals {
    shared: Arc<Mutex<RecentMap<CacheRefusal, { REFUSALS_MAX / 2 }>>>,
}

/// The reason why a response was not stored. Its text names the responsible header or rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheRefusal {
    cause: Cause,
    /// The time of the refusal, in Unix milliseconds.
    pub at_ms: u64,
    /// The rule that would remove the reason.
    pub remedy: Option<Remedy>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Cause {
    /// A directive in this header of the response. Every private response has one, so the text is made only when it is read.
    Directive(&'static str, HeaderName),
    Text(String),
}

impl Display for CacheRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cause {
            Cause::Directive(directive, header) => {
                let header = display_name(header);
                write!(
                    f,
                    "the origin's last response had `{directive}` in {header}"
                )
            }
            Cause::Text(text) => f.write_str(text),
        }
    }
}

impl Refusals {
    /// Records why the response for `key` was not stored.
    pub fn record(&self, key: Key, refusal: CacheRefusal) {
        locked(&self.shared).insert(key, refusal);
    }

    /// Returns the last recorded refusal for `key`.
    pub fn find(&self, key: Key) -> Option<CacheRefusal> {
        locked(&self.shared).get(key).cloned()
    }
}

impl CacheRefusal {
    fn new(reason: String, at_ms: u64) -> Self {
        Self {
            cause: Cause::Text(reason),
            at_ms,
            remedy: None,
        }
    }

    /// Creates the diagnostic record for a response that is not stored because it may not be shared.
    pub fn of(
        reason: UnstorableReason,
        status: StatusCode,
        headers: &HeaderMap,
        rules: &Rules,
        at_ms: u64,
    ) -> Self {
        let remedy = match reason {
            UnstorableReason::SetCookie => Some(Remedy::StripCookies),
            UnstorableReason::NeverReusable if status == StatusCode::OK => Some(Remedy::Lifetime),
            _ => None,
        };
        Self {
            cause: describe(reason, status, headers, rules),
            at_ms,
            remedy,
        }
    }

    /// Creates the diagnostic record for a response that one of the request's `credentials` may have unlocked.
    pub fn unlocked(credentials: &[CredentialName], rules: &Rules, at_ms: u64) -> Self {
        let names = Vec::from_iter(credentials.iter().map(ToString::to_string)).join(", ");
        let why = if rules.ttl_max.is_zero() {
            NO_LIFETIME
        } else {
            UNLOCKED
        };
        let reason = format!("the last request had {names:.NAMES_CHARS_MAX$}: {why}");
        Self::new(reason, at_ms)
    }

    /// Creates the diagnostic record for a body that is not stored because it exceeds the size limit.
    pub fn too_large(length: u64, limit: u64, at_ms: u64) -> Self {
        let length = Bytes(length);
        let limit = Bytes(limit);
        let why = format!("the body of {length} exceeds the size limit of {limit} (object_max)");
        Self::new(why, at_ms)
    }

    /// Creates the diagnostic record for a partial response that cannot be stored.
    pub fn partial(at_ms: u64) -> Self {
        let why = "the origin sent a partial response that is too large to store, is not fresh, or does not \
                   match its Content-Range"
            .to_owned();
        Self::new(why, at_ms)
    }

    /// Creates the diagnostic record for a body `from` another node that does not match the digest in its headers.
    pub fn digest_mismatch(
        from: impl Display,
        by: &NodeId,
        mismatch: DigestMismatch,
        at_ms: u64,
    ) -> Self {
        let why = format!(
            "{from} sent a body that does not match its digest header ({mismatch}); {by} had fetched it from the origin"
        );
        Self::new(why, at_ms)
    }

    /// Creates the diagnostic record for a response that is not stored because it is an event stream.
    pub fn event_stream(at_ms: u64) -> Self {
        let why = "the origin responded with an event stream (text/event-stream)".to_owned();
        Self::new(why, at_ms)
    }
}

fn describe(
    reason: UnstorableReason,
    status: StatusCode,
    headers: &HeaderMap,
    rules: &Rules,
) -> Cause {
    let governing = GoverningDirectives::of(headers, &rules.targets);
    let header_name = fmt::from_fn(|f| f.write_str(&display_name(&governing.header)));
    let status = status.as_u16();
    let text = match reason {
        UnstorableReason::NoStore => return Cause::Directive("no-store", governing.header),
        UnstorableReason::Private => return Cause::Directive("private", governing.header),
        UnstorableReason::Method => "only responses to GET are stored".to_owned(),
        UnstorableReason::RequestNoStore => "the request had `no-store` in Cache-Control".to_owned(),
        UnstorableReason::Status => format!("responses with status {status} are never stored"),
        UnstorableReason::Spelling if rules.may_ignore_signatures => {
            "the last request spelled the URL differently from its cache key; on a site with share_bodies, a \
             parameter outside the key may be a signature"
                .to_owned()
        }
        UnstorableReason::Spelling => format!(
            "the last request spelled the URL differently from its cache key, and the response (status \
             {status}) may depend on that; only 2xx responses without a URL in Refresh are shared between \
             spellings"
        ),
        UnstorableReason::SpellingRedirect => {
            "the origin's last response redirected to the same cache key, or to a URL with a parameter \
             from query.ignore"
                .to_owned()
        }
        UnstorableReason::Credentials => UNLOCKED.to_owned(),
        UnstorableReason::MustUnderstand => format!(
            "the origin's last response had `must-understand` in {header_name}, and this cache has no rules \
             for status {status}"
        ),
        UnstorableReason::Authorization => format!(
            "the last request carried Authorization, and its response did not have `public`, `s-maxage` \
             or `must-revalidate` in {header_name}"
        ),
        UnstorableReason::SetCookie => format!(
            "the origin's last response had Set-Cookie, and did not have `public` or \
             `no-cache=\"set-cookie\"` in {header_name}"
        ),
        UnstorableReason::Vary => format!(
            "the origin's last response had `*`, or more than {VARY_HEADERS_MAX} headers, in Vary"
        ),
        UnstorableReason::NoFreshness => format!(
            "the origin's last response had no lifetime in {header_name} or Expires, no site rule sets one, and status \
             {status} allows no heuristic lifetime"
        ),
        UnstorableReason::NeverReusable => describe_never_reusable(&governing, headers),
    };
    Cause::Text(text)
}

/// Says why a response without a validator was stale on arrival.
fn describe_never_reusable(governing: &GoverningDirectives, headers: &HeaderMap) -> String {
    let header_name = display_name(&governing.header);
    let directives = &governing.directives;
    let cause = match (directives.no_cache, directives.s_maxage, directives.max_age) {
        (true, ..) => format!("had `no-cache` in {header_name}"),
        (_, Some(0), _) => format!("had `s-maxage=0` in {header_name}"),
        (_, None, Some(0)) => format!("had `max-age=0` in {header_name}"),
        _ if headers.contains_key(header::EXPIRES) => {
            "had already expired according to Expires".to_owned()
        }
        _ => format!("had no lifetime in {header_name} or Expires"),
    };
    format!("the origin's last response {cause}, and has no ETag or Last-Modified for revalidation")
}

/// Returns a header name with its usual capitalization.
pub fn display_name(name: &HeaderName) -> String {
    if *name == CDN_CACHE_CONTROL {
        return "CDN-Cache-Control".to_owned();
    }
    let mut written = String::with_capacity(name.as_str().len());
    let mut capital = true;
    for c in name.as_str().chars() {
        written.push(if capital { c.to_ascii_uppercase() } else { c });
        capital = c == '-';
    }
    written
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::policy::{RequestFacts, storable};

    const NOW_MS: u64 = 784_111_777_250;

    #[test]
    fn a_refusal_cites_the_directive_and_its_header() {
        let set_cookie = ("set-cookie", "a=b");
        let request = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            headers
        };
        for (status, header_map, request_headers, expected) in [
            (
                200,
                vec![("cache-control", "no-store")],
                None,
                "`no-store` in Cache-Control",
            ),
            (
                200,
                vec![("cache-control", "max-age=9, private")],
                None,
                "`private` in Cache-Control",
            ),
            (
                200,
                vec![
                    ("cdn-cache-control", "no-store"),
                    ("cache-control", "max-age=9"),
                ],
                None,
                "`no-store` in CDN-Cache-Control",
            ),
            (
                200,
                vec![
                    ("surrogate-control", "no-store"),
                    ("cache-control", "max-age=9"),
                ],
                None,
                "`no-store` in Surrogate-Control",
            ),
            (
                200,
                vec![("cache-control", "max-age=9"), set_cookie],
                None,
                "had Set-Cookie",
            ),
            (206, vec![], None, "status 206"),
            (
                299,
                vec![("cache-control", "must-understand")],
                None,
                "no rules for status 299",
            ),
            (
                200,
                vec![("cache-control", "max-age=9"), ("vary", "*")],
                None,
                "in Vary",
            ),
            (302, vec![], None, "status 302 allows no heuristic lifetime"),
            (
                200,
                vec![("cache-control", "no-cache")],
                None,
                "had `no-cache` in Cache-Control, and",
            ),
            (
                200,
                vec![("cache-control", "max-age=0")],
                None,
                "`max-age=0` in Cache-Control, and",
            ),
            (
                200,
                vec![("cache-control", "s-maxage=0, max-age=9")],
                None,
                "`s-maxage=0` in",
            ),
            (
                200,
                vec![("expires", "0")],
                None,
                "expired according to Expires",
            ),
            (
                200,
                vec![("cache-control", "max-age=9")],
                Some(("cache-control", "no-store")),
                "the request had `no-store`",
            ),
            (
                200,
                vec![("cache-control", "max-age=9")],
                Some(("authorization", "x")),
                "the last request carried Authorization",
            ),
        ] {
            let request_headers =
                request_headers.map_or_else(HeaderMap::new, |(name, value)| request(name, value));
            let mut headers = HeaderMap::new();
            for (name, value) in &header_map {
                headers.append(*name, value.parse().unwrap());
            }
            let status = StatusCode::from_u16(status).unwrap();
            let rules = Rules::default();
            let facts = RequestFacts::of(&Method::GET, &request_headers);
            let reason = storable(&facts, status, &headers, &rules, NOW_MS).unwrap_err();
            let refusal = CacheRefusal::of(reason, status, &headers, &rules, NOW_MS).to_string();
            assert!(refusal.contains(expected), "{header_map:?}: {refusal}");
        }
        let large = CacheRefusal::too_large(2 << 20, 1 << 20, NOW_MS).to_string();
        assert!(large.contains("2MiB") && large.contains("1MiB"), "{large}");
    }

    /// Regression test: a key that was refused again kept its old position, and was dropped too early.
    #[test]
    fn a_repeated_refusal_moves_the_key_to_the_newest_position() {
        let refusals = Refusals::default();
        let refuse = |n: usize| refusals.record(Key(n as u128), CacheRefusal::event_stream(NOW_MS));
        (0..REFUSALS_MAX).for_each(refuse);
        refuse(0);
        refuse(REFUSALS_MAX);
        let is_known = [0, 1, REFUSALS_MAX as u128].map(|n| refusals.find(Key(n)).is_some());
        assert_eq!(is_known, [true, false, true]);
    }
}
