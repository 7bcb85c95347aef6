//! The peer listener: serves requests from other edges and from control planes.
//!
//! - `hold` and digests are served from storage only, without a request to another node. A request for a piece that is
//!   still arriving waits briefly for it.
//! - `fill` goes to the shield of a key. The shield may contact holders, shields of a lower level, the origin
//!   ([`PeerService::serve`]), and the nodes among which it distributes the pieces of a large object, but no other node. So
//!   requests between nodes cannot loop.
//! - `page-files` is served from storage, or like a `fill` for each file.
//! - `pass` goes straight to the origin, [upgrades] to this edge's own connectors or queues, and [padding] contacts no
//!   other node.
//! - A control plane sends [purges]. Purges from other nodes are applied only if a control plane confirms them.
//! - A control plane orders [prefetches](crate::peer_api::prefetch), and peers offer
//!   [popular](popularity::announce) objects, each at most once a minute. This node fetches them as
//!   for a client. That may cause requests to other nodes, but never another prefetch.
//! - Name servers and control planes read the state of [steering](dns), from memory only.
//! - A control plane drains this node, or returns it to service, for the operator.
//! - A control plane requests this node's [health](inspection), an explanation of how it would handle a request, an
//!   origin's [response](audit) to it, the [recent] requests, or the preview of a change.
//!
//! A sender that does not prove that it knows the cluster secret is disconnected without any response
//! ([`serve::ConnectionLimits::gated`]).

mod audit;
mod body;
mod dns;
mod drain;
mod holder;
mod inspection;
mod padding;
mod pieces;
mod prefetch;
mod purges;
mod recent;
mod trust;
mod upgrades;
pub(crate) mod upload_limits;

use std::{
    collections::HashSet,
    net::IpAddr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use cache::Cache;
use fetch::{Auditor, Fetcher, FillRequest, PeerService, Prefetcher};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Limited};
use link::auth::{self, AuthError, Verifier};
use membership::{
    Membership,
    node::{DigestVersion, NodeId},
};
use metrics::Metrics;
use object::key::Key;
use popularity::announce::{self, Announcer};
use purge_state::Purges;
use runtime::{clock::Clock, log_limit::LogLimit, receive_window::WindowBudget};
use serve::{Connection, NotAdmitted, body::RequestBody};
use tokio::{
    sync::{Semaphore, mpsc::Receiver},
    time::timeout,
};
use tracing::warn;
use upstream::{
    peers,
    shield::{page_files::Needs, pass::PassedRequest, protocol, route::Level},
    transfer::swarm::PieceReport,
};
use wire::WarmBatch;

use self::{
    audit::AUDITS_MAX,
    body::{PeerBody, Transfer},
    inspection::INSPECTIONS_MAX,
    recent::{SAMPLE_QUERIES_MAX, SAMPLE_READERS_MAX},
    upload_limits::Uploads,
};
use crate::{admin::Admin, peer_api::prefetch::Warmer, trust::TrustState};

/// Maximum number of addresses whose first refusal is logged; beyond that, refusals are only counted.
const LOGGED_MAX: usize = 1024;
/// Timeout for receiving a signed request body, such as a batch of URLs to prefetch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent prefetch batches: enough for a few jobs from a few control planes.
const BATCHES_MAX: usize = 32;
/// Maximum number of concurrent purge pushes, each a few MiB at most.
const PUSHES_MAX: usize = 32;
/// Maximum number of concurrent purge pushes from nodes not known to be control planes. The limit is separate, so that
/// they cannot take the control planes' slots.
const UNCONFIRMED_PUSHES_MAX: usize = 8;

/// The request handler of the peer listener.
pub(crate) struct PeerApi {
    cache: Cache,
    service: PeerService,
    verifier: Verifier,
    metrics: Arc<Metrics>,
    clock: Clock,
    warmer: Warmer,
    announcer: Announcer,
    tunnels: tunnel::Tunnels,
    pub(crate) windows: WindowBudget,
    batches: Arc<Semaphore>,
    pushes: Semaphore,
    unconfirmed_pushes: Semaphore,
    unconfirmed_log_limit: LogLimit,
    inspections: Semaphore,
    /// The slots for queries of the recent requests, and for previews.
    sample_queries: Arc<Semaphore>,
    sample_readers: Arc<Semaphore>,
    fetcher: Arc<Fetcher>,
    auditor: Auditor,
    audits: Semaphore,
    purges: Purges,
    /// Gossip. A weak reference, because gossip must end with this node, not with the last request.
    membership: Weak<Membership>,
    uploads: Uploads,
    /// The list of untrusted nodes and of control planes; `None` until it is set.
    trust: Option<TrustState>,
    logged: Mutex<HashSet<IpAddr>>,
    /// The handler for operator queries; `None` until the node is serving.
    operator: Option<Admin>,
}

impl PeerApi {
    /// Creates a handler that serves the nodes accepted by `verifier`, within the limits of `uploads`, from `cache` or
    /// through `fetcher`.
    #[expect(
        clippy::too_many_arguments,
        reason = "each argument is a separate component"
    )]
    pub(crate) fn new(
        cache: Cache,
        fetcher: Arc<Fetcher>,
        verifier: Verifier,
        uploads: Uploads,
        metrics: Arc<Metrics>,
        clock: Clock,
        purges: Purges,
        membership: Weak<Membership>,
    ) -> Self {
        Self {
            announcer: fetcher.services().announcer.clone(),
            tunnels: fetcher.services().upstream.origins.tunnels().clone(),
            windows: fetcher.services().upstream.windows.clone(),
            service: PeerService::new(fetcher.clone()),
            sample_queries: Arc::new(Semaphore::new(SAMPLE_QUERIES_MAX)),
            sample_readers: Arc::new(Semaphore::new(SAMPLE_READERS_MAX)),
            fetcher: fetcher.clone(),
            auditor: Auditor::new(fetcher.clone()),
            warmer: Warmer::new(Prefetcher::new(fetcher), metrics.clone()),
            cache,
            verifier,
            metrics,
            clock,
            batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            pushes: Semaphore::new(PUSHES_MAX),
            unconfirmed_pushes: Semaphore::new(UNCONFIRMED_PUSHES_MAX),
            unconfirmed_log_limit: LogLimit::default(),
            inspections: Semaphore::new(INSPECTIONS_MAX),
            audits: Semaphore::new(AUDITS_MAX),
            purges,
            membership,
            uploads,
            trust: None,
            logged: Mutex::default(),
            operator: None,
        }
    }

    /// Sets the trust list, so that revoked nodes are refused and control planes can update the list.
    pub(crate) fn with_trust(self, trust: Option<TrustState>) -> Self {
        Self { trust, ..self }
    }

    /// Enables the operator queries that control planes forward.
    pub(crate) fn with_operator(self, operator: Admin) -> Self {
        Self {
            operator: Some(operator),
            ..self
        }
    }

    /// Handles one request.
    ///
    /// # Errors
    ///
    /// Fails if the sender is not authenticated. The connection must then be closed without a response.
    pub(crate) async fn handle(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
    ) -> Result<Response<PeerBody>, NotAdmitted> {
        let from = self.authenticate(&request, connection)?;
        connection.admit();
        Ok(match (request.method(), request.uri().path()) {
            (&Method::POST, wire::WARM) => self.warm(request).await,
            (&Method::POST, wire::PURGES) => self.purge(&from, connection, request).await,
            (&Method::POST, wire::DRAIN) => self.drain(connection, request).await,
            (&Method::POST, wire::SECRET) => self.new_secret(&from, connection, request).await,
            (&Method::POST, wire::ADOPTION) => Box::pin(self.adopt(connection, request)).await,
            (&Method::POST, wire::AUDIT) => Box::pin(self.audit(connection, request)).await,
            (&Method::POST, wire::REQUESTS) => Box::pin(self.requests(connection, request)).await,
            (&Method::POST, wire::PREVIEW) => Box::pin(self.preview(connection, request)).await,
            (&Method::POST, wire::PADDING) => padding::discard(request.into_body()).await,
            (&Method::POST, path) if path.starts_with(wire::PASS) => self.pass(request),
            (&Method::GET, path) if path.starts_with(wire::TUNNEL) => {
                self.lend(request, connection)
            }
            (&Method::GET, wire::QUEUES) => self.share_queues(request, connection),
            (&Method::GET, _) => {
                self.get(from, request.map(drop), connection.arrival.from.ip())
                    .await
            }
            _ => response_with(StatusCode::METHOD_NOT_ALLOWED, PeerBody::Empty),
        })
    }

    /// Verifies a request's signature and returns the node that signed it.
    fn authenticate(
        &self,
        request: &Request<RequestBody>,
        connection: &Connection,
    ) -> Result<NodeId, NotAdmitted> {
        let target = request.uri().path_and_query().map_or("", |pq| pq.as_str());
        let field = |name: &str| request.headers().get(name)?.to_str().ok();
        let method = request.method().as_str();
        let now = self.clock.unix_ms();
        let verified = self.verifier.verify(method, target, field, now);
        let is_revoked = |from: &NodeId| {
            let trust = self.trust.as_ref();
            trust.is_some_and(|trust| trust.is_revoked(from))
        };
        // Any member knows the secret that signs requests, but not another node's key, so check the link's identity
        // too.
        let verified = verified.and_then(|from| match &connection.node {
            Some(node) if node.id != from => Err(AuthError::OtherNode),
            _ if is_revoked(&from) => Err(AuthError::Revoked),
            _ => Ok(from),
        });
        verified.map_err(|denied| {
            self.metrics.peer_denied();
            self.log_once(connection.arrival.from.ip(), &denied);
            NotAdmitted
        })
    }

    async fn get(&self, from: NodeId, request: Request<()>, ip: IpAddr) -> Response<PeerBody> {
        let path = request.uri().path();
        let query = request.uri().query();
        let headers = request.headers();
        match path {
            wire::DIGEST => return self.digest(query).await,
            wire::PURGES => return self.purges(query),
            wire::SITES => return self.handle_sites_announcement(query),
            wire::TRUST => return self.handle_trust_announcement(query),
            wire::HEALTH => return Box::pin(self.health(query)).await,
            wire::ORIGIN_PROBE => return Box::pin(self.probe_origin(query)).await,
            wire::METRICS => return self.metrics_text(),
            wire::COPIES => return Box::pin(self.copies()).await,
            wire::EXPLAIN => return Box::pin(self.explain(request.uri())).await,
            wire::STEERING => return Box::pin(self.steering(query)).await,
            wire::ROUND_TRIPS => return Box::pin(self.round_trips(query)).await,
            wire::SWARM => return self.handle_piece_report(&from, query),
            wire::PADDING => return padding::send(query, &self.uploads),
            wire::PING => {
                self.metrics.count_peer_response("ping");
                return response_with(StatusCode::NO_CONTENT, PeerBody::Empty);
            }
            _ => {}
        }
        let key_after = |prefix| path.strip_prefix(prefix)?.strip_prefix('/')?.parse().ok();
        if let Some(key) = key_after(wire::HOLD) {
            let response = self.serve_object(key, &request).await;
            if response.status() == StatusCode::OK {
                self.announcer.record_request(key, &from, headers);
            }
            response
        } else if let Some(key) = key_after(wire::FILL) {
            let level = Level::from_query(query, protocol::is_for_second_shield(headers));
            let Some(level) = level else {
                return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
            };
            let fill = FillRequest::new(key, level, from, ip, headers.clone());
            self.announcer
                .record_request(key, &fill.requester, &fill.fields);
            self.send_frames("fill", request.version(), || self.service.serve(fill))
        } else if let Some(key) =
            key_after(wire::PAGE_FILES).or_else(|| key_after(wire::PLAYER_FILES))
        {
            let needs = Needs::parse(headers, path.starts_with(wire::PLAYER_FILES));
            let page = FillRequest::new(key, Level::Region, from, ip, headers.clone());
            self.send_frames("page_files", request.version(), || {
                self.service.serve_page_files(page, needs)
            })
        } else if let Some(key) = key_after(wire::OFFER) {
            self.handle_offer(key, headers)
        } else if let Some(key) = key_after(wire::CHANGED) {
            self.metrics.count_peer_response("changed");
            self.cache.invalidate(key, self.clock.unix_ms()).await;
            response_with(StatusCode::NO_CONTENT, PeerBody::Empty)
        } else {
            response_with(StatusCode::NOT_FOUND, PeerBody::Empty)
        }
    }

    async fn warm(&self, request: Request<RequestBody>) -> Response<PeerBody> {
        let Ok(slot) = self.batches.clone().try_acquire_owned() else {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        let body = match signed_body(request, wire::WARM_BATCH_BYTES_MAX).await {
            Ok(body) => body,
            Err(status) => return response_with(status, PeerBody::Empty),
        };
        match serde_json::from_slice::<WarmBatch>(&body) {
            Ok(batch) if batch.urls.len() <= wire::WARM_BATCH_MAX => {
                self.metrics.count_peer_response("warm");
                let lines = self.warmer.batch(batch);
                response_with(StatusCode::OK, PeerBody::Lines(lines, slot))
            }
            Ok(_) | Err(_) => response_with(StatusCode::BAD_REQUEST, PeerBody::Empty),
        }
    }

    fn handle_offer(&self, key: Key, headers: &HeaderMap) -> Response<PeerBody> {
        let Some([site, host, target]) = requested_url(headers) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.metrics.count_peer_response("offer");
        if headers.contains_key(announce::IF_ACTIVE_HEADER) && !self.announcer.has_visitors(site) {
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        }
        let (scheme, port) = protocol::parse_scheme_and_port(headers);
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        let url = format!("{scheme}://{host}{port}{target}");
        if self.warmer.accept_offer(key, site, url) {
            response_with(StatusCode::ACCEPTED, PeerBody::Empty)
        } else {
            response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty)
        }
    }

    /// Handles a control plane's announcement of a new version of the sites.
    fn handle_sites_announcement(&self, query: Option<&str>) -> Response<PeerBody> {
        let version = query.and_then(|q| q.strip_prefix("version=")?.parse().ok());
        let Some(version) = version else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.metrics.count_peer_response("sites");
        self.service.sites_announced(version);
        response_with(StatusCode::NO_CONTENT, PeerBody::Empty)
    }

    async fn digest(&self, query: Option<&str>) -> Response<PeerBody> {
        let since = query.and_then(|query| {
            let (epoch, seq) = query.strip_prefix("since=")?.split_once(',')?;
            Some(DigestVersion {
                epoch: epoch.parse().ok()?,
                seq: seq.parse().ok()?,
            })
        });
        let cache = self.cache.clone();
        let pool = self.cache.pool();
        let encoded = pool.run(move || cache.digest().encoded(since)).await;
        self.metrics.count_peer_response("digest");
        match encoded {
            Ok(bytes) => response_with(StatusCode::OK, PeerBody::Whole(Some(bytes.into()))),
            Err(_) => response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty),
        }
    }

    fn refuse(&self, reason: &'static str, status: StatusCode) -> Response<PeerBody> {
        self.metrics.count_peer_response(reason);
        let mut response = response_with(status, PeerBody::Empty);
        let reason = HeaderValue::from_static(reason);
        response.headers_mut().insert(peers::RESULT_HEADER, reason);
        response
    }

    /// Handles a member's report to the swarm that this node runs.
    fn handle_piece_report(&self, from: &NodeId, query: Option<&str>) -> Response<PeerBody> {
        let Some(report) = query.and_then(PieceReport::parse) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        self.service.report_piece(from, &report);
        response_with(StatusCode::NO_CONTENT, PeerBody::Empty)
    }

    /// Responds with the frames that `start` produces, unless there are too many uploads. `label` is for metrics.
    fn send_frames(
        &self,
        label: &'static str,
        version: Version,
        start: impl FnOnce() -> Receiver<Bytes>,
    ) -> Response<PeerBody> {
        let Some(upload) = self.uploads.fill() else {
            self.metrics.count_peer_response("busy");
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        self.metrics.count_peer_response(label);
        let padding = padding::first_packet(version, &self.uploads);
        let transfer = Transfer::new(self.metrics.clone(), upload, padding);
        response_with(StatusCode::OK, PeerBody::Fill(start(), transfer))
    }

    fn pass(&self, request: Request<RequestBody>) -> Response<PeerBody> {
        let Some(request) = PassedRequest::unpack(request.map(RequestBody::boxed_unsync)) else {
            return response_with(StatusCode::BAD_REQUEST, PeerBody::Empty);
        };
        let Some(upload) = self.uploads.pass() else {
            self.metrics.count_peer_response("busy");
            return response_with(StatusCode::SERVICE_UNAVAILABLE, PeerBody::Empty);
        };
        self.metrics.count_peer_response("pass");
        let padding = padding::first_packet(Version::HTTP_2, &self.uploads);
        let transfer = Transfer::new(self.metrics.clone(), upload, padding);
        let body = PeerBody::Pass(self.service.pass(request), transfer.uncounted());
        response_with(StatusCode::OK, body)
    }

    fn log_once(&self, from: IpAddr, denied: &AuthError) {
        let logged = self.logged.lock();
        let mut logged = logged.expect("no code panics while it holds this lock");
        if logged.len() < LOGGED_MAX && logged.insert(from) {
            warn!(%from, reason = %denied, "peer request refused; further ones from this address are only counted");
        }
    }
}

/// Returns the site, host and target of the URL that a request names.
fn requested_url(headers: &HeaderMap) -> Option<[&str; 3]> {
    let names = [
        protocol::SITE_HEADER,
        protocol::HOST_HEADER,
        protocol::TARGET_HEADER,
    ];
    let [site, host, target] = names.map(|name| headers.get(name)?.to_str().ok());
    Some([site?, host?, target?])
}

/// Receives the body of a request, and compares it with the hash in the signed URL.
async fn signed_body(request: Request<RequestBody>, bytes_max: usize) -> Result<Bytes, StatusCode> {
    let signed_hash = request.uri().query().unwrap_or_default().to_owned();
    let body = Limited::new(request.into_body(), bytes_max);
    let Ok(Ok(body)) = timeout(BATCH_TIMEOUT, body.collect()).await else {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    };
    let body = body.to_bytes();
    if auth::body_parameter(&body) == signed_hash {
        Ok(body)
    } else {
        Err(StatusCode::FORBIDDEN)
    }
}

fn response_with(status: StatusCode, body: PeerBody) -> Response<PeerBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
