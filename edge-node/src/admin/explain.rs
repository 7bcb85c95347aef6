//! `GET /explain?url=…`: how this node would handle a request, and why.
//!
//! The explained request is a GET with the headers of the `/explain` request itself. `&method=`, `&client=ADDRESS` and
//! any number of `&header=Name:value` modify it. The listener has no authentication, so the header values of a site's
//! rules are [hidden](site::hidden).

mod rules;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json,
    extract::{Query, State},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use cache::{
    Validity, deliver,
    entry::{self, Entry},
    key::{self, spelling::SpelledUrl},
    policy::{self, CacheControl, Rules, checked::Doubt, part::Part},
};
use fetch::{SiteUrl, ValidityCheck, wanted_slices};
use membership::node::NodeId;
use object::{key::Key, manifest::hash_in_hex};
use purge::{Hit, Position, PurgeEffect};
use purge_state::{PurgeSubject, Purges, tags::tag_names};
use rule_engine::{
    forward,
    plan::{
        Arrival, Plan,
        request::{PreviousHop, RequestHead, Sender},
    },
    public_endpoints::PublicEndpoints,
    rules::{CompiledSite, access},
};
use runtime::headers::HeaderText as _;
use serde::Serialize;
use serve::visitor::{Scheme, Visitor};
use site::{hidden::HIDDEN, https::PlainHttp, takedown::Takedown};
use upstream::{
    origin::selection::OriginReport,
    peers::{AvoidedPeer, order::Comparison},
    shield::report::ShieldsReport,
};
use wire::Remedy;

use super::{
    Admin, error_response,
    why::{self, Case},
};

/// The response body of `/explain`.
#[derive(Serialize)]
struct Explanation {
    url: String,
    site: String,
    host: String,
    key: String,
    stored: Option<StoredReport>,
    /// The slices that would serve a range request, as far as the object's length is known.
    slices: Vec<SliceReport>,
    purges: PurgeReport,
    holders: Vec<serde_json::Value>,
    homes: ShieldsReport,
    order: Comparison,
    /// Peers that get fewer requests than others, and why.
    avoided: Vec<AvoidedPeer>,
    origins: Vec<OriginReport>,
    /// The action of the request's plan.
    action: &'static str,
    /// Whether responses to this request are never stored.
    is_never_stored: bool,
    then: String,
    why: Vec<String>,
    /// The reason why the last response was not stored, if none is, and the rule that would remove it.
    refusal: Option<String>,
    refused_at_ms: Option<u64>,
    remedy: Option<Remedy>,
    /// The settings for the path in order of precedence, each with the rule that it comes from.
    rules: Vec<String>,
}

/// A piece of a large object that is stored as an object of its own.
#[derive(Serialize)]
struct SliceReport {
    piece: u32,
    key: String,
    stored: Option<StoredReport>,
    holders: Vec<NodeId>,
    home: Option<NodeId>,
}

/// The part of the `/explain` response that shows how purges affect the object.
#[derive(Serialize)]
struct PurgeReport {
    /// The purge log position up to which this node has every record.
    applied: Position,
    /// The state of the stored object after purges: `good`, `stale` or `gone`.
    verdict: Option<&'static str>,
    /// The purges that match the stored object, newest first.
    hit_by: Vec<Hit>,
    /// Why this node may have missed purges and therefore does not serve from its cache immediately.
    doubt: Option<&'static str>,
}

#[derive(Serialize)]
struct StoredReport {
    tier: &'static str,
    status: u16,
    length: Option<u64>,
    content_type: Option<String>,
    /// The content hash, as used in takedowns; `None` for a partial object or an incomplete body.
    content_hash: Option<String>,
    variant: Vec<(String, Option<String>)>,
    age_s: f64,
    lifetime_s: f64,
    lifetime_from: &'static str,
    ttl_s: i64,
    fresh: bool,
    stale_while_revalidate_s: u64,
    stale_if_error_s: u64,
    etag: Option<String>,
    last_modified: Option<String>,
    tags: Vec<String>,
    as_of: Position,
    fetched_by: NodeId,
    fetched_at_ms: u64,
    from: String,
}

/// Maximum number of slices listed in a response.
const SLICES_LISTED_MAX: usize = 64;

/// The request to explain.
#[derive(Debug)]
struct ExplainRequest {
    url: String,
    host: String,
    target: Uri,
    method: Method,
    headers: HeaderMap,
    client: Option<IpAddr>,
}

/// An invalid parameter, and the reason.
type InvalidParameter = (&'static str, &'static str);

impl ExplainRequest {
    /// Parses the parameters of `/explain`. `headers` are the headers of the `/explain` request.
    fn parse(
        parameters: Vec<(String, String)>,
        mut headers: HeaderMap,
    ) -> Result<Self, InvalidParameter> {
        policy::strip_hop_by_hop(&mut headers);
        let mut url = None;
        let mut method = Method::GET;
        let mut client = None;
        let mut extra_headers = HeaderMap::new();
        for (name, value) in parameters {
            match name.as_str() {
                "url" => url = Some(value),
                "method" => {
                    method = value
                        .parse()
                        .map_err(|_| ("method", "not a valid HTTP method"))?;
                }
                "client" => {
                    let address = value.parse();
                    client = Some(address.map_err(|_| ("client", "not an IP address"))?);
                }
                "header" => {
                    let (name, value) =
                        parse_header(&value).ok_or(("header", "expected Name:value"))?;
                    extra_headers.append(name, value);
                }
                // Unknown parameters are ignored.
                _ => {}
            }
        }
        headers.extend(extra_headers);
        let is_upgrade = forward::is_upgrade(&headers);
        forward::strip_hop_by_hop(&mut headers, is_upgrade);
        let url = url.ok_or(("url", "needs ?url=http://host/path"))?;
        let invalid = ("url", "not a URL with scheme, host and path");
        let target: Uri = url.parse().map_err(|_| invalid)?;
        let host = target.authority().ok_or(invalid)?.as_str().to_owned();
        Ok(Self {
            url,
            host,
            target,
            method,
            headers,
            client,
        })
    }

    /// Returns the visitor that this node would see for the URL.
    fn visitor(&self, front: &PublicEndpoints, plain_http: Option<PlainHttp>) -> Visitor<'_> {
        let scheme = match self.target.scheme_str() {
            // An HTTPS URL counts as plain HTTP if a proxy in front terminates TLS without telling this node.
            Some("https") => front.served_scheme(Scheme::Https, &self.host, plain_http),
            _ => Scheme::Http,
        };
        let address = self.client.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
        Visitor::new(address, scheme, self.host.as_str())
    }
}

fn parse_header(text: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = text.split_once(':')?;
    Some((name.trim().parse().ok()?, value.trim().parse().ok()?))
}

pub(super) async fn explain(
    State(admin): State<Admin>,
    Query(parameters): Query<Vec<(String, String)>>,
    headers: HeaderMap,
) -> Response {
    let request = match ExplainRequest::parse(parameters, headers) {
        Ok(request) => request,
        Err((field, error)) => return error_response(StatusCode::BAD_REQUEST, error, Some(field)),
    };
    let sites = admin.sites.load_full();
    let Some(selected) = sites.select(&request.host) else {
        let error = "no site matches this host";
        return error_response(StatusCode::NOT_FOUND, error, Some("url"));
    };
    let site = &*selected.site;
    let host = &selected.host;
    let endpoints = &admin.public_endpoints;
    let visitor = &request.visitor(endpoints, site.config.http);
    let arrival = Arrival {
        sites: &sites,
        site,
        host,
        visitor,
        scheme: endpoints.decide(visitor.scheme, &visitor.host, site.config.http),
        now_ms: admin.clock.unix_ms(),
    };
    let sender = Sender {
        request_id: Some(""),
        previous_hop: &PreviousHop::default(),
        foreign_port: endpoints.foreign_port(visitor),
    };
    let mut head = RequestHead {
        method: request.method.clone(),
        ..RequestHead::get(request.target.clone(), request.headers.clone())
    };
    let (plan, prepared) = arrival.prepare(&mut head, sender);
    let target = head.target();
    let keyed = KeyedRequest {
        admin: &admin,
        request: &head,
        arrival,
        site,
        rules: &plan.settings.rules,
        plan: &plan,
        cache_control: CacheControl::of_request(&head.headers),
        key: prepared.key,
        url: SiteUrl { site, host, target },
        spelled: SpelledUrl {
            scheme: visitor.scheme,
            host: &visitor.host,
            target,
            rules: &site.key,
        },
    };
    Json(explain_keyed(&keyed, &request.url).await).into_response()
}

/// Explains a request whose cache key and rules are known.
async fn explain_keyed(request: &KeyedRequest<'_>, sent_url: &str) -> Explanation {
    let admin = request.admin;
    let site = request.site;
    let key = request.key;
    let url = request.url;
    let sources = request.sources().await;
    let stored = sources.stored.as_deref();
    let now_ms = admin.clock.unix_ms();
    let reasons = request
        .reasons(&sources, now_ms)
        .with_trust(admin, key, stored, now_ms);
    let reasons = request.with_plan(reasons);
    let refusal = admin
        .refusals
        .find(key)
        .filter(|_| stored.is_none() && !reasons.is_never_stored);
    let origin_site = request.plan.settings.origin_site(&site.origins);
    Explanation {
        remedy: refusal.as_ref().and_then(|refusal| refusal.remedy),
        refused_at_ms: refusal.as_ref().map(|refusal| refusal.at_ms),
        refusal: refusal.map(|refusal| refusal.to_string()),
        action: request.plan.action.label(),
        is_never_stored: reasons.is_never_stored,
        then: reasons.then,
        why: reasons.why,
        rules: request.describe_rules(),
        site: site.config.name.clone(),
        host: url.host.to_owned(),
        key: key.to_string(),
        stored: stored.map(|entry| StoredReport::of(entry, sources.validity, request, now_ms)),
        purges: PurgeReport::of(&admin.purges, url.named(), stored),
        slices: sources.slices,
        holders: sources.holders,
        homes: sources.shields,
        order: sources.order,
        avoided: admin.upstream.peers.avoided(),
        origins: admin.upstream.origins.report(origin_site, key),
        url: sent_url.to_owned(),
    }
}

/// A request, with its cache rules and cache key.
struct KeyedRequest<'a> {
    admin: &'a Admin,
    request: &'a RequestHead,
    arrival: Arrival<'a>,
    site: &'a CompiledSite,
    rules: &'a Rules,
    plan: &'a Plan<'a>,
    cache_control: CacheControl,
    key: Key,
    url: SiteUrl<'a>,
    spelled: SpelledUrl<'a>,
}

/// The outcome of a request, and the reasons for it.
struct Reasons {
    is_never_stored: bool,
    then: String,
    why: Vec<String>,
}

impl Reasons {
    /// Adds the reasons that concern trust in the nodes that fetched the object.
    fn with_trust(mut self, admin: &Admin, key: Key, stored: Option<&Entry>, now_ms: u64) -> Self {
        let distrust = admin.cache.distrusted();
        if let Some(taint) = stored.and_then(|entry| distrust.taint(&entry.head, now_ms)) {
            self.then = "fetched again".to_owned();
            self.why
                .push(format!("the cached response is not used: {taint}"));
        }
        if let Some(mismatch) = admin.mismatches.find(key) {
            let ago_s = now_ms.saturating_sub(mismatch.at_ms) / 1000;
            let why = format!(
                "evicted {ago_s} s ago after an audit against the origin: {}",
                mismatch.description
            );
            self.why.push(why);
        }
        let is_missing = stored.is_none() && !self.is_never_stored;
        let upstream = &admin.upstream;
        if is_missing && upstream.two_witnesses && !upstream.peers.holders(key).is_empty() {
            let why = "a peer's copy is used only if two nodes have fetched it from the origin: peer.witnesses";
            self.why.push(why.to_owned());
        }
        self
    }
}

/// This node's cached copy of an object, and the other nodes that it would fetch the object from.
struct ObjectSources {
    stored: Option<Arc<Entry>>,
    /// Whether the stored object has been invalidated; `Good` if there is none.
    validity: Validity,
    /// Whether the stored object, or the stored part, has all requested bytes.
    has_requested_bytes: bool,
    slices: Vec<SliceReport>,
    holders: Vec<serde_json::Value>,
    shields: ShieldsReport,
    order: Comparison,
    /// Whether the object was just purged, in which case peers are tried last.
    is_just_purged: bool,
}

impl KeyedRequest<'_> {
    async fn sources(&self) -> ObjectSources {
        let admin = self.admin;
        let site = &self.site.config;
        let key = self.key;
        let method = &self.request.method;
        let headers = &self.request.headers;
        let stored = admin.cache.stored(key, headers).await;
        let peers = &admin.upstream.peers;
        let candidates = peers.holders(key);
        let holders = candidates.iter();
        let holders = holders.map(|candidate| serde_json::to_value(candidate).unwrap_or_default());
        let holders: Vec<_> = holders.collect();
        let validity = stored.as_ref().map(|entry| self.validity(entry, false));
        let validity = validity.unwrap_or(Validity::Good);
        let suffices = validity != Validity::Gone
            && stored
                .as_ref()
                .is_some_and(|entry| deliver::suffices(method, headers, entry));
        let slices = if suffices {
            Vec::new()
        } else {
            self.slices().await
        };
        let no_headers = HeaderMap::new();
        let stored_headers = stored
            .as_ref()
            .map_or(&no_headers, |entry| &*entry.head.headers);
        let is_just_purged = admin
            .purges
            .is_just_purged(self.url.named(), stored_headers);
        ObjectSources {
            is_just_purged,
            stored,
            validity,
            has_requested_bytes: suffices,
            slices,
            holders,
            shields: admin.upstream.shields.report(&self.site.origins, key),
            order: peers.compare(site, &candidates),
        }
    }

    /// Returns the validity that a lookup would find for the cached object, or for one of its slices.
    fn validity(&self, entry: &Entry, is_slice: bool) -> Validity {
        let Admin {
            cache,
            purges,
            clock,
            ..
        } = self.admin;
        let fetched_ms = entry.head.fetched_at;
        if self.url.is_outdated(cache, entry)
            || entry.head.doubt(self.rules) == Some(Doubt::Content)
            || is_slice && cache.predates_invalidation(self.key, fetched_ms)
        {
            return Validity::Gone;
        }
        let check = ValidityCheck {
            url: self.url,
            purges,
            doubts: cache.doubts(clock.unix_ms()),
            is_up_to_date: purges.is_sure_of(&self.site.config.name),
            is_slice,
        };
        check.validity(entry)
    }

    /// Returns the slices from which the response would be assembled.
    async fn slices(&self) -> Vec<SliceReport> {
        let admin = self.admin;
        let site = self.site;
        let rules = self.rules;
        let key = self.key;
        let is_large = (admin.cache.recorded_length(key))
            .is_some_and(|length| admin.cache.is_sliced(length, &self.request.headers, rules));
        let request = fetch::SliceInputs {
            method: &self.request.method,
            headers: &self.request.headers,
            cache_control: &self.cache_control,
            is_authorized: self.is_authorized(),
            target: self.request.uri.path(),
            fills_whole: rules.fills_whole() && !is_large,
            is_large,
        };
        let wanted = |length| wanted_slices(request, length).unwrap_or_default();
        let stored = async |piece| {
            let key = key::slice_key(key, piece);
            admin.cache.stored(key, request.headers).await
        };
        let first = stored(wanted(None).start).await;
        let part = first.and_then(|first| Part::of(&first.head.headers));
        let pieces = match wanted(part.map(|part| part.of)) {
            // The object's length is unknown, so list only the first slice of the range.
            pieces if pieces.end == u32::MAX => pieces.start..pieces.start + 1,
            pieces => pieces,
        };
        let report = |entry: &Entry| {
            let validity = self.validity(entry, true);
            StoredReport::of(entry, validity, self, admin.clock.unix_ms())
        };
        let mut reports = Vec::new();
        for piece in pieces.take(SLICES_LISTED_MAX) {
            let entry = stored(piece).await;
            let key = key::slice_key(key, piece);
            let holders = admin.upstream.peers.holders(key);
            let shields = admin.upstream.shields.report(&site.origins, self.key);
            reports.push(SliceReport {
                piece,
                key: key.to_string(),
                stored: entry.map(|entry| report(&entry)),
                holders: holders.into_iter().map(|holder| holder.id).collect(),
                home: shields.asked.first().map(|shield| shield.id.clone()),
            });
        }
        reports
    }

    /// Returns how the request would be handled, and why.
    fn reasons(&self, sources: &ObjectSources, now_ms: u64) -> Reasons {
        let stored = sources.stored.as_deref();
        let slices = &sources.slices;
        let taken_down = describe_takedown(self.site, self.plan.decisions.verdict, stored);
        let refusal = self.admin.refusals.find(self.key);
        let holder = sources.holders.first();
        let shield = sources.shields.asked.first();
        let case = Case {
            site: self.site,
            rules: self.rules,
            url: self.spelled,
            verdict: self.plan.decisions.verdict,
            taken_down: taken_down.as_deref(),
            client: self.arrival.visitor.known_address(),
            method: &self.request.method,
            headers: &self.request.headers,
            cache_control: &self.cache_control,
            is_authorized: self.is_authorized(),
            bypass: self.plan.bypass,
            stored: stored
                .filter(|_| sources.validity != Validity::Gone)
                .map(|entry| &entry.head),
            validity: sources.validity,
            has_requested_bytes: sources.has_requested_bytes,
            slices: (!slices.is_empty()).then(|| {
                let here = slices.iter().filter_map(|slice| slice.stored.as_ref());
                let here = here.filter(|stored| stored.fresh);
                (here.count(), slices.len())
            }),
            refusal: refusal.as_ref(),
            order: &sources.order,
            is_just_purged: sources.is_just_purged,
            holder: holder.map(|first| first["id"].to_string()),
            shield: shield.map(|first| format!("{:?}", first.id.as_str())),
            now_ms,
        };
        Reasons {
            is_never_stored: case.is_never_stored(),
            then: why::outcome(&case),
            why: why::reasons(&case),
        }
    }
}

/// Describes the takedown that denies a request, if there is one.
fn describe_takedown(
    site: &CompiledSite,
    verdict: access::AccessVerdict,
    stored: Option<&Entry>,
) -> Option<String> {
    let index = match verdict {
        access::AccessVerdict::TakenDown { index } => index,
        _ => site.takedowns.of_body(&stored?.content_hash(None)?)?,
    };
    site.takedowns.get(index).map(Takedown::describe)
}

impl PurgeReport {
    fn of(purges: &Purges, named: PurgeSubject<'_>, stored: Option<&Entry>) -> Self {
        let judged = stored.map(|entry| {
            let verdict = match purges.combined_verdict(named, entry) {
                PurgeEffect::Valid => "good",
                PurgeEffect::Stale => "stale",
                PurgeEffect::Purged => "gone",
            };
            let hits = purges.hits(named, &entry.head.headers, entry.head.as_of);
            (verdict, hits)
        });
        let (verdict, hit_by) = judged.unzip();
        Self {
            applied: purges.applied(),
            verdict,
            hit_by: hit_by.unwrap_or_default(),
            doubt: purges.doubt(),
        }
    }
}

impl StoredReport {
    fn of(entry: &Entry, validity: Validity, request: &KeyedRequest<'_>, now_ms: u64) -> Self {
        let head = &entry.head;
        let is_valid = validity == Validity::Good && head.doubt(request.rules).is_none();
        let ttl_s = head.freshness.ttl_s(now_ms);
        let grace_s = |window: Duration| match validity {
            Validity::Gone => 0,
            _ => window.as_secs(),
        };
        let window =
            policy::stale_if_error(&head.freshness, &CacheControl::default(), request.rules);
        let text = |name| Some(head.headers.text(name)?.to_owned());
        Self {
            tier: match entry.body {
                entry::Body::Whole(_) => "memory",
                entry::Body::DiskBacked(_) | entry::Body::Pieces { .. } => "disk",
                entry::Body::Growing(_) => "growing",
            },
            status: head.status.as_u16(),
            length: entry.length(),
            content_type: text(header::CONTENT_TYPE),
            content_hash: entry.content_hash(None).as_ref().map(hash_in_hex),
            variant: head
                .selected_by
                .iter()
                .map(|(name, value)| {
                    let value = value.as_ref().map(|value| {
                        if request.sets_header(name) {
                            HIDDEN.to_owned()
                        } else {
                            String::from_utf8_lossy(value).into_owned()
                        }
                    });
                    (name.clone(), value)
                })
                .collect(),
            age_s: head.freshness.age(now_ms).as_secs_f64(),
            lifetime_s: head.freshness.lifetime.as_secs_f64(),
            lifetime_from: head.freshness.basis.label(),
            ttl_s: if is_valid { ttl_s } else { ttl_s.min(0) },
            fresh: is_valid && !head.freshness.no_cache && head.freshness.is_fresh(now_ms),
            stale_while_revalidate_s: grace_s(head.freshness.stale_while_revalidate),
            stale_if_error_s: grace_s(window),
            etag: text(header::ETAG),
            last_modified: text(header::LAST_MODIFIED),
            tags: tag_names(&head.headers),
            as_of: head.as_of,
            fetched_by: head.fetched_by.clone(),
            fetched_at_ms: head.fetched_at,
            from: entry.from.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_request(parameters: &[(&str, &str)]) -> Result<ExplainRequest, InvalidParameter> {
        let pairs = parameters
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()));
        let mut own = HeaderMap::new();
        own.insert("accept", HeaderValue::from_static("*/*"));
        own.insert("connection", HeaderValue::from_static("close"));
        ExplainRequest::parse(pairs.collect(), own)
    }

    #[test]
    fn the_request_defaults_to_get() {
        let url = ("url", "http://a.test:80/b?c");
        let plain = parse_request(&[url, ("x", "y")]).unwrap();
        assert_eq!((plain.method, plain.client), (Method::GET, None));
        assert_eq!(
            (plain.host.as_str(), plain.target.path()),
            ("a.test:80", "/b")
        );
        assert_eq!(plain.headers.len(), 1);
        let other = [
            url,
            ("method", "POST"),
            ("client", "::1"),
            ("header", "Cookie: a=b"),
            ("header", "cookie:c"),
            ("header", "Accept:text/css"),
        ];
        let other = parse_request(&other).unwrap();
        assert_eq!(other.method, Method::POST);
        assert!(other.client.is_some_and(|client| client.is_loopback()));
        let values = |name| other.headers.get_all(name).iter().collect::<Vec<_>>();
        assert_eq!(values("cookie"), ["a=b", "c"]);
        assert_eq!(values("accept"), ["text/css"]);
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        let url = ("url", "http://a.test/");
        for (parameters, field) in [
            (&[][..], "url"),
            (&[("url", "/b")], "url"),
            (&[("url", "no url")], "url"),
            (&[url, ("method", "A B")], "method"),
            (&[url, ("client", "a.test")], "client"),
            (&[url, ("header", "cookie")], "header"),
            (&[url, ("header", ": a")], "header"),
        ] {
            let refused = parse_request(parameters).err().map(|(field, _)| field);
            assert_eq!(refused, Some(field), "{parameters:?}");
        }
    }
}
