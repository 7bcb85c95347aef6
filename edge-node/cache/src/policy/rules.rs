//! A site's caching settings in the form that the policy engine reads: selected once per request by path, then
//! read-only.

use std::{ops::RangeInclusive, time::Duration};

use http::{HeaderName, StatusCode};
use site::compression::Compression;

use super::version::Version;

/// The default of [`Rules::whole_bytes_max`]: a file that arrives in a few seconds is not worth a request for each piece.
const WHOLE_BYTES_DEFAULT: u64 = 32 << 20;
/// `CDN-Cache-Control` (RFC 9213 §3).
pub(crate) const CDN_CACHE_CONTROL: HeaderName = HeaderName::from_static("cdn-cache-control");
/// `Surrogate-Control` (Edge Architecture Specification 1.0), which Fastly and Varnish sites send.
pub const SURROGATE_CONTROL: HeaderName = HeaderName::from_static("surrogate-control");

/// A site's caching settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Whether a client may ask for more, or less, freshness than the origin does: `no-cache`,
    /// `max-age`, `min-fresh`, `max-stale`, `stale-if-error` in requests.
    pub honour_client: bool,
    /// Lifetimes by status; the first match applies.
    pub ttls: Vec<Ttl>,
    /// The lifetime of a response if neither the origin nor [`Self::ttls`] sets one and none can be inferred from
    /// `Last-Modified`. Applies only where a heuristic lifetime is allowed.
    pub default_ttl: Duration,
    /// The upper limit for a lifetime and for the `stale-while-revalidate` window.
    pub ttl_max: Duration,
    /// Whether a lifetime is guessed from `Last-Modified` (RFC 9111 §4.2.2).
    pub heuristic: bool,
    /// The `stale-while-revalidate` window, if the origin sets none.
    pub stale_while_revalidate: Duration,
    /// The `stale-if-error` window, if the origin sets none; `None`:
    /// [`STALE_IF_ERROR_DEFAULT`](super::reuse::STALE_IF_ERROR_DEFAULT).
    pub stale_if_error: Option<Duration>,
    /// [`Self::stale_while_revalidate`] for a response without a lifetime, which may be personal.
    pub stale_while_revalidate_without_lifetime: Duration,
    /// [`Self::stale_if_error`] for a response without a lifetime.
    pub stale_if_error_without_lifetime: Option<Duration>,
    /// Whether a response that may have been purged needs an explicit `stale-if-error` to replace an error.
    pub strict_purges: bool,
    /// Response headers whose directives replace `Cache-Control` and `Expires`, the most specific first (RFC 9213
    /// §2.2).
    pub targets: Vec<HeaderName>,
    /// Maximum size of a stored body, in bytes; larger ones are proxied without caching.
    pub object_bytes_max: u64,
    /// The size up to which a cache miss for a range fetches the whole object, instead of the range's pieces.
    pub whole_bytes_max: u64,
    /// Whether each request goes to the origin, and only [confirmed](super::confirmed) bodies come from the cache.
    pub share_bodies: bool,
    /// Whether the site leaves parameters out of the key for the sake of another path with `share_bodies`. Here the origin
    /// does not check each request, so a signature among them must not unlock a cached response.
    pub may_ignore_signatures: bool,
    /// The version that the origin has confirmed, in the rules of a request for its body.
    pub confirmed: Option<Version>,
    /// Whether `Cookie` is removed from requests, and `Set-Cookie` from responses.
    pub strip_cookies: bool,
    /// Whether cookies outside the cache key are removed from requests that do not bypass the cache.
    pub withhold_cookies: bool,
    /// Whether the origin gets the visitor's headers. A bucket does not.
    pub forwards_credentials: bool,
    /// The request headers that the site removes or replaces, so that the visitor's values unlock nothing.
    pub replaced_headers: Vec<HeaderName>,
    /// Whether an [overriding](Ttl::overrides) lifetime is only a [guess](super::credentials::is_guess).
    pub override_is_guess: bool,
    /// Whether the site has a sign-on service. Nodes before 0.5.0 let an override store its users' responses.
    pub has_sign_on: bool,
    /// Whether another response may replace a 404. Nodes before 0.5.0 shared it as if the origin had sent it.
    pub replaces_not_found: bool,
    /// Whether a tunnel leads to the port of the site's origin at several loopback addresses. Connectors before 0.3.0
    /// took these for one server.
    pub has_loopback_twin: bool,
    /// Whether `s-maxage` is only a guess.
    pub s_maxage_is_guess: bool,
    /// Whether every lifetime is only a guess, and holds only for guests.
    pub is_for_guests: bool,
    /// Whether every 200 is a file, whatever its type.
    pub static_files: bool,
    /// Whether the edge may request a file as a guest, to learn whether it is public.
    pub guest_requests: bool,
    /// Which responses are compressed for visitors.
    pub compression: Compression,
}

/// How long responses of some statuses stay fresh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ttl {
    /// The status codes that this rule applies to.
    pub statuses: RangeInclusive<u16>,
    /// The freshness lifetime.
    pub lifetime: Duration,
    /// Whether the lifetime applies even if the origin sets one or sends `no-cache`. Rules that forbid storing
    /// (`no-store`, `private`, cookies, authorization) always apply.
    pub overrides: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            honour_client: true,
            ttls: Vec::new(),
            default_ttl: Duration::ZERO,
            ttl_max: Duration::MAX,
            heuristic: true,
            stale_while_revalidate: Duration::ZERO,
            stale_if_error: None,
            stale_while_revalidate_without_lifetime: Duration::ZERO,
            stale_if_error_without_lifetime: None,
            strict_purges: false,
            targets: vec![CDN_CACHE_CONTROL, SURROGATE_CONTROL],
            object_bytes_max: u64::MAX,
            whole_bytes_max: WHOLE_BYTES_DEFAULT,
            share_bodies: false,
            may_ignore_signatures: false,
            confirmed: None,
            strip_cookies: false,
            withhold_cookies: false,
            forwards_credentials: true,
            replaced_headers: Vec::new(),
            override_is_guess: false,
            has_sign_on: false,
            replaces_not_found: false,
            has_loopback_twin: false,
            s_maxage_is_guess: false,
            is_for_guests: false,
            static_files: false,
            guest_requests: false,
            compression: Compression::default(),
        }
    }
}

impl Rules {
    /// Checks whether a cache miss for a range of a small object fetches the whole object.
    pub fn fills_whole(&self) -> bool {
        self.whole_bytes_max > 0
    }

    /// Checks whether `default_ttl` or a `ttl` can give a response its lifetime.
    pub fn has_site_ttl(&self) -> bool {
        !self.default_ttl.is_zero() || self.ttls.iter().any(|ttl| !ttl.overrides)
    }

    /// Returns the lifetime rule for a status, if there is one.
    pub fn ttl(&self, status: StatusCode) -> Option<&Ttl> {
        let status = status.as_u16();
        self.ttls.iter().find(|ttl| ttl.statuses.contains(&status))
    }
}
