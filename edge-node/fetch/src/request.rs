//! A request that has been matched to a site: the object it wants, and the rules that apply. It does not
//! change once it is planned. What a lookup learns about it is a [`miss`].

mod audience;
pub(super) mod audit_item;
mod confirmed;
pub(super) mod miss;
pub(super) mod page_file;
pub(super) mod peer_file;
pub(super) mod pieces;
pub(super) mod player;
mod rules;
pub(super) mod server_timing;
mod sharing;
pub(super) mod slice;
pub(super) mod takedown;
pub(super) mod validity;

use std::{
    borrow::Cow,
    ops::Range,
    sync::{Arc, OnceLock, atomic::AtomicU64},
};

use cache::{
    Cache,
    deliver::{
        self,
        range::{self, Ranges},
    },
    entry::{Body, Entry, growing::BodyError},
    key,
    policy::{CacheControl, RequestFacts, Rules, credentials},
    tiers::body_reader::BodyReader,
};
use http::{HeaderValue, Method, header};
use membership::node::NodeId;
use metrics::SiteMetrics;
use object::key::Key;
use purge_state::Purges;
use rule_engine::{
    forward,
    plan::{Action, RuleDecisions},
    public_endpoints::SchemeDecision,
    rules::{CompiledSite, access::AccessRule, by_path::PathSettings, own_names::VisitedUrl},
};
use serve::{
    connection::interim_responses::InterimSender,
    visitor::{Visitor, identity::Identity},
};
use site::{Site, origin::Origin};
use upstream::{
    http_client::{OnInterim, login::Login},
    origin::{SiteOrigins, overload::standing::Claim},
    shield::{protocol::Slice, route::Level},
};

use crate::services::Services;

pub use rule_engine::plan::request::{Credentials, PreviousHop, RequestHead};

/// Maximum gap between the received bytes and the start of a requested range. A range further ahead is fetched
/// separately, so that the client does not wait for bytes it does not want.
pub(crate) const RANGE_AHEAD_MAX: u64 = 8 << 20;
/// The schemes of `Authorization` whose credentials do not depend on the request.
const TOKEN_SCHEMES: [&str; 3] = ["basic", "bearer", "token"];

/// A request that has been matched to a site.
pub struct SiteRequest {
    /// The site and its rules.
    pub site: Arc<CompiledSite>,
    /// The site's metrics.
    pub metrics: Arc<SiteMetrics>,
    /// The settings for the request path.
    pub settings: Arc<PathSettings>,
    /// The parts of the request that only access rules see.
    pub credentials: Credentials,
    /// The cache rules of `settings`.
    pub rules: Arc<Rules>,
    /// The decisions of the site's rules.
    pub decisions: RuleDecisions,
    /// The step that follows the access checks.
    pub action: Action,
    /// The requested object.
    pub object: ObjectName,
    /// The request line and headers, after the site's rules have changed them.
    pub head: RequestHead,
    /// The request's `Cache-Control` directives that the site honours.
    pub cache_control: CacheControl,
    /// The client and its connection.
    pub client: Client,
    pub(crate) requester: Requester,
    /// The time and the purge state at the request's arrival.
    pub validity: ValidityFacts,
    /// The request ID and trace context, created on first use.
    identity: OnceLock<Identity>,
    /// The names of the request's credentials, determined on first use.
    credential_names: OnceLock<Vec<String>>,
}

/// The identity of the requested object.
#[derive(Clone)]
pub struct ObjectName {
    /// The host without scheme and port.
    pub host: String,
    /// The host as written in cache keys, if it differs from `host` ([`key::host_in_key`]).
    pub(crate) key_host: Option<String>,
    pub key: Key,
    /// The key of the URL, even if `key` is that of a slice or a confirmed body. It selects the shield.
    pub(crate) url_key: Key,
    /// The slice, if `key` is a slice key.
    pub(crate) slice: Option<Slice>,
    /// When the slice's whole object last changed, in Unix milliseconds.
    pub(crate) changed_ms: Option<u64>,
}

/// The client of a request, and the state of its connection.
pub struct Client {
    pub visitor: Visitor<'static>,
    /// The visitor's country, if it is known and a rule may need it.
    pub country: Option<String>,
    /// The port used in redirects to HTTPS.
    pub https_port: u16,
    /// The client's connection-based login at the origin. Responses within it are private to this visitor.
    pub login: Option<Login>,
    /// The sender for interim responses, if the protocol supports them.
    pub interim: Option<InterimSender>,
    /// Whether the request came through a trusted proxy.
    pub is_proxied: bool,
    /// Whether the client's connection has so many requests that it may leave most responses unread.
    pub has_many_requests: bool,
    /// Whether the client sent the ETag of a response that an edge compressed.
    pub has_weakened_etag: bool,
    /// The client's claim to the time of a saturated origin, if its edge has determined one.
    pub claim: Option<Claim>,
    /// The hash of the cookie that the claim rests on, if any.
    pub claim_cookie: Option<u64>,
    /// Set if the request is a browser's for a page.
    pub navigation: Option<Box<Navigation>>,
}

/// A browser's request for a page, as it has arrived. A challenge would make the browser repeat it.
pub struct Navigation {
    /// A hash of the visitor and the URL.
    pub key: u64,
    /// The same without the visitor's address.
    pub page_key: u64,
    /// Whether it repeats a request that has got a challenge.
    pub is_reload: bool,
    /// The `Referer` of the first request.
    pub referer: Option<HeaderValue>,
    /// The `Set-Cookie` of a challenge, by which the reload stays cross-site if the first request was.
    pub challenge_cookie: Option<HeaderValue>,
}

/// The sender of a request: a client or another node, with the shield level it addresses.
#[derive(Clone)]
pub(crate) struct Requester {
    pub(crate) level: Level,
    pub(crate) node: Option<NodeId>,
    /// Whether the node has requested a slice, which it does only if it knows that the URL is cacheable.
    pub(crate) wants_slice: bool,
    /// The callback for interim responses, set if the node forwarded a visitor's request. Such a node also gets
    /// responses that are not stored.
    pub(crate) forwarder: Option<OnInterim>,
}

impl Requester {
    const CLIENT: Self = Self {
        level: Level::Client,
        node: None,
        wants_slice: false,
        forwarder: None,
    };
}

/// The facts besides freshness that decide whether a stored object may serve a request.
pub struct ValidityFacts {
    pub(crate) purges: Purges,
    /// The objects that may have been invalidated without this node knowing.
    pub(crate) doubts: cache::tiers::changes::Doubts,
    /// Whether this node's purge state is recent enough to serve from the cache.
    pub(crate) is_up_to_date: bool,
    pub now_ms: u64,
}

impl ValidityFacts {
    fn now(services: &Services) -> Self {
        let now_ms = services.now();
        Self {
            purges: services.purges.clone(),
            doubts: services.cache.doubts(now_ms),
            is_up_to_date: true,
            now_ms,
        }
    }
}

/// The source of a request, and the way it arrived.
pub struct Caller {
    /// The client behind any proxies.
    pub visitor: Visitor<'static>,
    /// The port that the visitor connected to, if it is part of the cache key.
    pub foreign_port: Option<u16>,
    /// Whether the request is served, redirected or refused because of its scheme.
    pub decision: SchemeDecision,
    /// The IDs of a visitor's request; `None` for a request that an edge has made or forwarded.
    pub identity: Option<Identity>,
    /// The sender for interim responses, if the protocol supports them.
    pub interim: Option<InterimSender>,
    /// The site's metrics.
    pub metrics: Arc<SiteMetrics>,
    /// The facts about the connection that the request arrived on.
    pub previous_hop: PreviousHop,
}

impl SiteRequest {
    /// Returns the site's configuration.
    pub fn site(&self) -> &SiteOrigins {
        &self.site.origins
    }

    /// Returns the origins of the request's path.
    pub fn origins(&self) -> &[Origin] {
        &self.origin_site().origins
    }

    /// Returns the site with the origins and timeouts of the request's path.
    pub(crate) fn origin_site(&self) -> &Site {
        self.settings.origin_site(&self.site.origins)
    }

    /// Returns the rules that send the request to a firewall, each with its index.
    pub fn firewalls(&self) -> impl Iterator<Item = (usize, &AccessRule)> {
        let rules = self.site.access.selected(self.decisions.checks);
        rules.filter(|(_, rule)| rule.written.is_crowdsec())
    }

    /// Returns the path and query.
    pub fn target(&self) -> &str {
        self.head.target()
    }

    /// Returns the request ID and trace context. A request from another node carries the visitor's.
    pub(crate) fn identity(&self) -> &Identity {
        let is_trusted = self.client.is_proxied || self.requester.node.is_some();
        let create = || Identity::of(&self.head.headers, is_trusted);
        self.identity.get_or_init(create)
    }

    /// Returns the key of the whole object, even if the request is for a slice.
    pub(crate) fn object_key(&self) -> Key {
        self.object
            .slice
            .map_or(self.object.key, |slice| slice.whole)
    }

    /// Checks whether a slice fetched at `fetched_ms` predates a change to its object.
    pub(crate) fn predates_change(&self, fetched_ms: u64) -> bool {
        self.object
            .changed_ms
            .is_some_and(|changed_ms| fetched_ms <= changed_ms)
    }

    /// Returns the host as written in cache keys.
    pub(crate) fn host_in_key(&self) -> &str {
        self.object.key_host.as_deref().unwrap_or(&self.object.host)
    }

    /// Returns the URL that the visitor requested, for rewriting the origin's URLs in response headers.
    pub fn visited_url(&self) -> VisitedUrl<'_> {
        VisitedUrl {
            visitor: &self.client.visitor,
            target: self.target(),
            https_port: self.client.https_port,
        }
    }

    /// Returns the `Host` value for the origin.
    pub fn host_for_origin(&self) -> Cow<'_, str> {
        self.client.visitor.host_for_origin(&self.object.host)
    }

    /// Opens `range` of an entry for the client. `from_disk` counts the bytes that are read from disk as they are
    /// delivered.
    ///
    /// # Errors
    ///
    /// Fails like [`Entry::open`].
    pub fn open(
        &self,
        entry: &Entry,
        range: Range<u64>,
        cache: &Cache,
        from_disk: &Arc<AtomicU64>,
    ) -> Result<BodyReader, BodyError> {
        if self.client.has_many_requests {
            entry.open_on_demand(range, cache, from_disk)
        } else {
            entry.open_counted(range, cache, from_disk)
        }
    }

    /// Checks whether the request has `Authorization`, which may be a signature over its other headers, or an identity
    /// from an access service.
    pub fn is_authorized(&self) -> bool {
        let headers = &self.head.headers;
        headers.contains_key(header::AUTHORIZATION) || self.site.access.has_identity(headers)
    }

    /// Checks whether the request's `Authorization` may be valid for this exact request only, unlike a password or a token.
    pub(crate) fn may_be_signed(&self) -> bool {
        let mut values = self.head.headers.get_all(header::AUTHORIZATION).into_iter();
        values.any(|value| {
            let scheme = value
                .as_bytes()
                .split(|byte| *byte == b' ')
                .next()
                .unwrap_or_default();
            !TOKEN_SCHEMES
                .iter()
                .any(|known| scheme.eq_ignore_ascii_case(known.as_bytes()))
        })
    }

    /// Checks whether an edge or a browser has sent the request ahead of a visitor's.
    pub(crate) fn is_prefetch(&self) -> bool {
        self.head.is_prefetch()
    }

    /// Checks whether the client gets a challenge if the origin is overloaded.
    pub(crate) fn may_be_challenged(&self) -> bool {
        self.client.claim.is_some_and(Claim::may_be_challenged)
    }

    /// Returns an internal request for the whole object, with this request's other headers.
    pub(crate) fn for_whole(&self, now_ms: u64) -> Self {
        let mut headers = self.head.headers.clone();
        forward::make_whole(&mut headers);
        Self {
            site: self.site.clone(),
            metrics: self.metrics.clone(),
            settings: self.settings.clone(),
            credentials: Credentials::default(),
            rules: self.rules.clone(),
            decisions: self.decisions,
            action: self.action.clone(),
            object: self.object.clone(),
            head: RequestHead {
                version: self.head.version,
                ..RequestHead::get(self.head.uri.clone(), headers)
            },
            cache_control: self.cache_control.clone(),
            client: Client {
                visitor: self.client.visitor.clone(),
                country: None,
                login: None,
                interim: None,
                has_weakened_etag: false,
                navigation: None,
                ..self.client
            },
            requester: Requester {
                forwarder: None,
                ..self.requester.clone()
            },
            validity: ValidityFacts {
                purges: self.validity.purges.clone(),
                doubts: self.validity.doubts,
                is_up_to_date: self.validity.is_up_to_date,
                now_ms,
            },
            identity: self.identity().clone().into(),
            credential_names: OnceLock::new(),
        }
    }

    /// Turns this request into a request for one slice of its object.
    pub(crate) fn select_slice(&mut self, piece: u32, wanted_end: u32, cache: &Cache) {
        let whole = self.object.key;
        self.object.key = key::slice_key(whole, piece);
        self.object.slice = Some(Slice {
            piece,
            whole,
            wanted_end,
        });
        self.object.changed_ms = cache.changed_ms(whole);
    }

    /// Returns the rules by which access services decide about a miss, each with its index.
    pub fn miss_checks(&self) -> impl Iterator<Item = (usize, &AccessRule)> {
        let rules = self.site.access.selected(self.decisions.checks);
        rules.filter(|(_, rule)| rule.written.service.is_some() && rule.written.is_for_misses())
    }

    /// Checks whether the request has `Range` or conditional headers that its `Authorization` may sign, so that they
    /// must not be changed.
    pub fn is_signed_selection(&self) -> bool {
        let headers = &self.head.headers;
        self.may_be_signed() && forward::is_selective(headers)
    }

    /// Checks whether `entry`, which may be a part, covers the bytes that the request needs.
    pub(crate) fn is_satisfied_by(&self, entry: &Entry) -> bool {
        deliver::suffices(&self.head.method, &self.head.headers, entry)
    }

    /// Checks whether a growing entry of known length will deliver the requested bytes only much later.
    pub fn is_range_out_of_reach(&self, entry: &Entry) -> bool {
        entry.length().is_some() && self.is_far_ahead(entry)
    }

    /// Checks whether the requested range starts far beyond the bytes received so far, or ends beyond those of a body
    /// of unknown length.
    pub fn is_far_ahead(&self, entry: &Entry) -> bool {
        let (Body::Growing(growing), Some(length)) = (&entry.body, entry.length()) else {
            return deliver::lacks_range(&self.head.headers, entry);
        };
        match range::requested(&self.head.headers, &entry.head.headers, length) {
            Ranges::One(range) => range.start > growing.length() + RANGE_AHEAD_MAX,
            _ => false,
        }
    }

    /// Returns the request facts for the cache policy. A fill always counts as a GET.
    pub(crate) fn facts(&self) -> RequestFacts<'_> {
        RequestFacts {
            method: &Method::GET,
            authorized: self.is_authorized(),
            has_identity: self.site.access.has_identity(&self.head.headers),
            credentials: self.credential_names().map(str::to_owned).collect(),
            has_only_page_cookies: credentials::has_only_page_cookies(
                &self.head.headers,
                &self.site.key,
            ),
            may_have_ignored_signature: self.rules.may_ignore_signatures
                && self.spelled_url().has_opaque_ignored_parameter(),
            url: Some(self.spelled_url()),
            cache_control: self.cache_control.clone(),
        }
    }
}
