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
mod upload_limits;

use std::{
    collections::HashSet,
    net::IpAddr,
    str::FromStr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use cache::Cache;
use fetch::{Auditor, Fetcher, FillRequest, PeerService, Prefetcher};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Limited};
use link::auth::{self, AuthError, Verifier};
use membership::node::{DigestVersion, NodeId};
use metrics::Metrics;
use object::key::Key;
use popularity::announce::{self, Announcer};
use purge_state::Purges;
use runtime::{clock::Clock, headers::HeaderText as _, log_limit::LogLimit};
use serde::{Serialize, de::DeserializeOwned};
use serve::{Connection, NotAdmitted, body::RequestBody};
use tokio::{
    sync::{Semaphore, TryAcquireError},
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
    prefetch::Warmer,
    recent::{SAMPLE_QUERIES_MAX, SAMPLE_READERS_MAX},
    upload_limits::{Upload, Uploads},
};
use crate::{
    admin::Admin,
    config::{ClusterConfig, PeerSection},
};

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

/// A response, or the status of an error response without a body.
type PeerResult = Result<Response<PeerBody>, StatusCode>;

/// The request handler of the peer listener.
pub(crate) struct PeerApi {
    /// The handler for the operator queries that control planes forward.
    admin: Admin,
    cache: Cache,
    service: PeerService,
    verifier: Verifier,
    metrics: Arc<Metrics>,
    clock: Clock,
    warmer: Warmer,
    announcer: Announcer,
    batches: Arc<Semaphore>,
    pushes: Semaphore,
    unconfirmed_pushes: Semaphore,
    unconfirmed_log_limit: LogLimit,
    inspections: Semaphore,
    /// The slots for queries of the recent requests, and for previews.
    sample_queries: Semaphore,
    sample_readers: Arc<Semaphore>,
    fetcher: Arc<Fetcher>,
    auditor: Auditor,
    audits: Semaphore,
    purges: Purges,
    uploads: Uploads,
    logged: Mutex<HashSet<IpAddr>>,
}

impl PeerApi {
    /// Creates a handler for a node of `cluster`. It serves objects from the cache or through `fetcher`.
    pub(crate) fn new(
        admin: Admin,
        fetcher: Arc<Fetcher>,
        cluster: &ClusterConfig,
        limits: &PeerSection,
    ) -> Self {
        Self {
            cache: admin.cache.clone(),
            service: PeerService::new(fetcher.clone()),
            verifier: Verifier::new(cluster.secret.clone(), admin.me.clone()),
            metrics: admin.metrics.clone(),
            clock: admin.clock.clone(),
            warmer: Warmer::new(Prefetcher::new(fetcher.clone()), admin.metrics.clone()),
            announcer: fetcher.services().announcer.clone(),
            batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            pushes: Semaphore::new(PUSHES_MAX),
            unconfirmed_pushes: Semaphore::new(UNCONFIRMED_PUSHES_MAX),
            unconfirmed_log_limit: LogLimit::default(),
            inspections: Semaphore::new(INSPECTIONS_MAX),
            sample_queries: Semaphore::new(SAMPLE_QUERIES_MAX),
            sample_readers: Arc::new(Semaphore::new(SAMPLE_READERS_MAX)),
            auditor: Auditor::new(fetcher.clone()),
            audits: Semaphore::new(AUDITS_MAX),
            purges: admin.purges.clone(),
            uploads: Uploads::new(limits.uploads, limits.upload_bytes_per_s.0),
            logged: Mutex::default(),
            fetcher,
            admin,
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
        let result = match (request.method(), request.uri().path()) {
            (&Method::POST, wire::WARM) => self.warm(request).await,
            (&Method::POST, wire::PURGES) => Ok(self.purge(&from, connection, request).await),
            (&Method::POST, wire::DRAIN) => self.drain(connection, request).await,
            (&Method::POST, wire::SECRET) => self.new_secret(&from, connection, request).await,
            (&Method::POST, wire::ADOPTION) => Box::pin(self.adopt(connection, request)).await,
            (&Method::POST, wire::AUDIT) => Box::pin(self.audit(connection, request)).await,
            (&Method::POST, wire::REQUESTS) => {
                Ok(Box::pin(self.requests(connection, request)).await)
            }
            (&Method::POST, wire::PREVIEW) => Ok(Box::pin(self.preview(connection, request)).await),
            (&Method::POST, wire::PADDING) => Ok(padding::discard(request.into_body()).await),
            (&Method::POST, path) if path.starts_with(wire::PASS) => self.pass(request),
            (&Method::GET, path) if path.starts_with(wire::TUNNEL) => {
                self.lend(request, connection)
            }
            (&Method::GET, wire::QUEUES) => Ok(self.share_queues(request, connection)),
            (&Method::GET, _) => {
                self.get(from, request.map(drop), connection.arrival.from.ip())
                    .await
            }
            _ => Err(StatusCode::METHOD_NOT_ALLOWED),
        };
        Ok(result.unwrap_or_else(empty_response))
    }

    /// Verifies a request's signature and returns the node that signed it.
    fn authenticate(
        &self,
        request: &Request<RequestBody>,
        connection: &Connection,
    ) -> Result<NodeId, NotAdmitted> {
        let target = request.uri().path_and_query().map_or("", |pq| pq.as_str());
        let field = |name: &str| request.headers().text(name);
        let method = request.method().as_str();
        let now = self.clock.unix_ms();
        let verified = self.verifier.verify(method, target, field, now);
        let is_revoked = |from: &NodeId| {
            let trust = self.admin.trust.as_ref();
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

    async fn get(&self, from: NodeId, request: Request<()>, ip: IpAddr) -> PeerResult {
        let query = request.uri().query();
        match request.uri().path() {
            wire::DIGEST => self.digest(query).await,
            wire::PURGES => Ok(self.purges(query)),
            wire::SITES => self.handle_sites_announcement(query),
            wire::TRUST => self.handle_trust_announcement(query),
            wire::HEALTH => Ok(Box::pin(self.health(query)).await),
            wire::ORIGIN_PROBE => Ok(Box::pin(self.probe_origin(query)).await),
            wire::METRICS => Ok(self.metrics_text()),
            wire::COPIES => Box::pin(self.copies()).await,
            wire::EXPLAIN => Box::pin(self.explain(request.uri())).await,
            wire::STEERING => Box::pin(self.steering(query)).await,
            wire::ROUND_TRIPS => Box::pin(self.round_trips(query)).await,
            wire::SWARM => self.handle_piece_report(&from, query),
            wire::PADDING => Ok(padding::send(query, &self.uploads)),
            wire::PING => {
                self.metrics.count_peer_response("ping");
                Ok(empty_response(StatusCode::NO_CONTENT))
            }
            _ => self.get_by_key(from, &request, ip).await,
        }
    }

    /// Handles the requests whose path ends with a cache key.
    async fn get_by_key(&self, from: NodeId, request: &Request<()>, ip: IpAddr) -> PeerResult {
        let path = request.uri().path();
        let headers = request.headers();
        let key_after = |prefix| path.strip_prefix(prefix)?.strip_prefix('/')?.parse().ok();
        if let Some(key) = key_after(wire::HOLD) {
            let response = self.serve_object(key, headers).await;
            if response.status() == StatusCode::OK {
                self.announcer.record_request(key, &from, headers);
            }
            Ok(response)
        } else if let Some(key) = key_after(wire::FILL) {
            let query = request.uri().query();
            let level = Level::from_query(query, protocol::is_for_second_shield(headers));
            let level = level.ok_or(StatusCode::BAD_REQUEST)?;
            let fill = FillRequest::new(key, level, from, ip, headers.clone());
            self.announcer
                .record_request(key, &fill.requester, &fill.fields);
            let transfer = self.start_transfer("fill", self.uploads.fill(), request.version())?;
            let frames = self.service.serve(fill);
            Ok(Response::new(PeerBody::Fill(frames, transfer)))
        } else if let Some(key) =
            key_after(wire::PAGE_FILES).or_else(|| key_after(wire::PLAYER_FILES))
        {
            let needs = Needs::parse(headers, path.starts_with(wire::PLAYER_FILES));
            let page = FillRequest::new(key, Level::Region, from, ip, headers.clone());
            let transfer =
                self.start_transfer("page_files", self.uploads.fill(), request.version())?;
            let frames = self.service.serve_page_files(page, needs);
            Ok(Response::new(PeerBody::Fill(frames, transfer)))
        } else if let Some(key) = key_after(wire::OFFER) {
            self.handle_offer(key, headers)
        } else if let Some(key) = key_after(wire::CHANGED) {
            self.metrics.count_peer_response("changed");
            self.cache.invalidate(key, self.clock.unix_ms()).await;
            Ok(empty_response(StatusCode::NO_CONTENT))
        } else {
            Err(StatusCode::NOT_FOUND)
        }
    }

    async fn warm(&self, request: Request<RequestBody>) -> PeerResult {
        let slot = self.batches.clone().try_acquire_owned().map_err(busy)?;
        let batch: WarmBatch = signed_json(request, wire::WARM_BATCH_BYTES_MAX).await?;
        if batch.urls.len() > wire::WARM_BATCH_MAX {
            return Err(StatusCode::BAD_REQUEST);
        }
        self.metrics.count_peer_response("warm");
        let lines = self.warmer.batch(batch);
        Ok(Response::new(PeerBody::Lines(lines, slot)))
    }

    fn handle_offer(&self, key: Key, headers: &HeaderMap) -> PeerResult {
        let [site, host, target] = requested_url(headers).ok_or(StatusCode::BAD_REQUEST)?;
        self.metrics.count_peer_response("offer");
        if headers.contains_key(announce::IF_ACTIVE_HEADER) && !self.announcer.has_visitors(site) {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        let (scheme, port) = protocol::parse_scheme_and_port(headers);
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        let url = format!("{scheme}://{host}{port}{target}");
        if self.warmer.accept_offer(key, site, url) {
            Ok(empty_response(StatusCode::ACCEPTED))
        } else {
            Err(StatusCode::SERVICE_UNAVAILABLE)
        }
    }

    /// Handles a control plane's announcement of a new version of the sites.
    fn handle_sites_announcement(&self, query: Option<&str>) -> PeerResult {
        let version = parameter(query, "version").ok_or(StatusCode::BAD_REQUEST)?;
        self.metrics.count_peer_response("sites");
        self.service.sites_announced(version);
        Ok(empty_response(StatusCode::NO_CONTENT))
    }

    async fn digest(&self, query: Option<&str>) -> PeerResult {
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
        let encoded = encoded.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        Ok(whole_response(StatusCode::OK, encoded))
    }

    fn refuse(&self, reason: &'static str, status: StatusCode) -> Response<PeerBody> {
        self.metrics.count_peer_response(reason);
        let mut response = empty_response(status);
        let reason = HeaderValue::from_static(reason);
        response.headers_mut().insert(peers::RESULT_HEADER, reason);
        response
    }

    /// Handles a member's report to the swarm that this node runs.
    fn handle_piece_report(&self, from: &NodeId, query: Option<&str>) -> PeerResult {
        let report = query.and_then(PieceReport::parse);
        let report = report.ok_or(StatusCode::BAD_REQUEST)?;
        self.service.report_piece(from, &report);
        Ok(empty_response(StatusCode::NO_CONTENT))
    }

    fn pass(&self, request: Request<RequestBody>) -> PeerResult {
        let request = PassedRequest::unpack(request.map(RequestBody::boxed_unsync));
        let request = request.ok_or(StatusCode::BAD_REQUEST)?;
        let transfer = self.start_transfer("pass", self.uploads.pass(), Version::HTTP_2)?;
        let body = PeerBody::Pass(self.service.pass(request), transfer.uncounted());
        Ok(Response::new(body))
    }

    /// Starts a shield's response, or fails if there was no slot for the `upload`. `label` is for metrics.
    fn start_transfer(
        &self,
        label: &'static str,
        upload: Option<Upload>,
        version: Version,
    ) -> Result<Transfer, StatusCode> {
        let Some(upload) = upload else {
            self.metrics.count_peer_response("busy");
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        };
        self.metrics.count_peer_response(label);
        let padding = padding::first_packet(version, &self.uploads);
        Ok(Transfer::new(self.metrics.clone(), upload, padding))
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
    let [site, host, target] = names.map(|name| headers.text(name));
    Some([site?, host?, target?])
}

/// Parses the value of a query that has only the parameter `name`.
fn parameter<T: FromStr>(query: Option<&str>, name: &str) -> Option<T> {
    query?.strip_prefix(name)?.strip_prefix('=')?.parse().ok()
}

/// Receives a [signed body](signed_body), and parses it as JSON.
async fn signed_json<T: DeserializeOwned>(
    request: Request<RequestBody>,
    bytes_max: usize,
) -> Result<T, StatusCode> {
    let body = signed_body(request, bytes_max).await?;
    serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)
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

/// Returns the status for a request that has found no free slot.
fn busy(_: TryAcquireError) -> StatusCode {
    StatusCode::SERVICE_UNAVAILABLE
}

fn empty_response(status: StatusCode) -> Response<PeerBody> {
    response_with(status, PeerBody::Empty)
}

fn whole_response(status: StatusCode, body: impl Into<Bytes>) -> Response<PeerBody> {
    response_with(status, PeerBody::Whole(Some(body.into())))
}

fn json_response(status: StatusCode, body: &impl Serialize) -> Response<PeerBody> {
    let json = serde_json::to_vec(body).expect("plain data with text keys");
    whole_response(status, json)
}

fn response_with(status: StatusCode, body: PeerBody) -> Response<PeerBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
