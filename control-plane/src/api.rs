//! The HTTP API: one file per resource. Responses are built from snapshots. Only changes wait for the disk, and purges
//! also wait for edges to acknowledge them.

mod authentication;
mod certificates;
mod changes;
pub(crate) mod clocks;
mod complexity;
pub(crate) mod connection;
pub(crate) mod dns;
mod drain;
mod envelopes;
mod error;
pub(crate) mod explain;
mod extract;
mod health;
pub(crate) mod invitations;
pub(crate) mod live;
mod misbehaviour_reports;
mod nodes;
pub(crate) mod openapi;
mod origins;
mod paths;
pub(crate) mod problems;
mod purges;
mod quiet;
mod rankings;
pub(crate) mod recovery;
pub(crate) mod requests;
mod rollback;
mod session;
pub(crate) mod sites;
pub(crate) mod steering;
mod targets;
mod tokens;
pub(crate) mod trust;
pub(crate) mod tunnels;
mod unread;
mod usage;
pub(crate) mod warm;
mod web;
pub(crate) mod withdrawn;

use std::{
    fmt::Display,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{
        HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri,
        header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS},
    },
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use cluster::{
    crypto::secret::ClusterSecret,
    link::auth::{Verifier, document_mac, is_signed_with},
    membership::{
        GossipStats,
        node::{NodeId, Phase, Role},
    },
    purge_dialects::is_purge,
    site::Site,
    wire::{
        ADMISSIONS, CERTIFICATES, CONTROL_PLANES, EDGES, EXPLAIN, INVITATIONS, JOIN, MAC_HEADER,
        MISBEHAVIOUR_REPORTS, NODES, PEERS, PREVIEW, PURGES, REQUESTS, SEALED_CERTIFICATES, SITES,
        SUMMARIES, TOP, TRUST, USAGE, WARM,
    },
};
use runtime::{clock::Clock, task::spawn_blocking, timer::TimeLimit};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

pub(crate) use self::{certificates::ROOT as CERTIFICATE_AUTHORITY, error::ApiError};
use self::{
    changes::CHANGES,
    clocks::Clocks,
    explain::CONCURRENT_EXPLAINS_MAX,
    live::{LIVE, Live},
    origins::ORIGINS,
    problems::{DOCTOR, PROBLEMS},
    web::WebFiles,
};
use crate::{
    access::{
        attempts::Attempts,
        keyring::Keyring,
        rights::{OPENAPI, SESSION, TARGETS, TOKENS},
        sessions::Sessions,
    },
    certificates::{Certificates, identities::TlsIdentities, issuer::certificate_context, needs},
    config::Config,
    doctor::Doctor,
    journal::Journal,
    metrics::Metrics,
    nodes::{
        dns::Dns,
        edge_client::EdgeClient,
        misbehaviour_reports::Accusations,
        topology::{Topology, geolocation::Geolocator},
    },
    purge_log::{PurgeLog, known_edges::KnownEdges, receipts::Receipts},
    sites::Sites,
    store::Store,
    trust::{TrustStore, invitations::Invitations, rotation::Rotation},
    usage::Usage,
    warm::Warming,
};

/// Timeout for producing a response. Nearly all are served from snapshots; a purge waits for edges for up to
/// [`crate::purge_log::receipts::WAIT_MAX`].
const RESPONSE_TIMEOUT: TimeLimit = TimeLimit::from_secs(15);
/// Timeout for a change of sites, which may validate and write all of them.
const SITE_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the time within which a control plane responds to a request. `path` may have a proxy's prefix.
pub(crate) fn response_timeout(method: &Method, path: &str) -> Duration {
    if !method.is_safe()
        && (path.contains(SITES)
            || path.ends_with(recovery::RECOVERY)
            || path.ends_with("/recover"))
    {
        SITE_CHANGE_TIMEOUT
    } else {
        RESPONSE_TIMEOUT.get()
    }
}

/// Handles to everything that the API shows or changes.
#[derive(Debug)]
pub(crate) struct App {
    /// The configuration, without the sites.
    pub config: Config,
    /// All nodes and their locations.
    pub topology: watch::Receiver<Arc<Topology>>,
    /// By how many seconds the clock for gossip is ahead of `clock`.
    pub gossip_ahead_s: Arc<AtomicI64>,
    pub places: Arc<Geolocator>,
    pub metrics: Arc<Metrics>,
    pub store: Store,
    pub sites: Sites,
    pub certificates: Certificates,
    /// The TLS certificates of the steering listener.
    pub identities: TlsIdentities,
    pub purge_log: PurgeLog,
    pub receipts: Arc<Receipts>,
    pub known_edges: KnownEdges,
    /// Cache warming jobs, which fetch URLs ahead of demand.
    pub warming: Warming,
    /// The client for requests to edges.
    pub edges: EdgeClient,
    /// The tools for checking and updating DNS records.
    pub dns: Dns,
    /// The doctor, which diagnoses problems in the cluster.
    pub doctor: Doctor,
    /// Reports that a node has signed forged objects.
    pub accusations: Accusations,
    /// The invitations with which new machines join.
    pub invitations: Invitations,
    /// The audit log of changes.
    pub journal: Journal,
    /// The lists of revoked and quarantined nodes.
    pub trust: TrustStore,
    /// Rotation of the cluster secret.
    pub rotation: Rotation,
    /// The live event stream and its clients.
    pub live: Live,
    /// Traffic by site and edge.
    pub usage: Usage,
    pub keyring: Keyring,
    pub gossip: Arc<GossipStats>,
    pub clock: Clock,
    /// State shared between requests.
    pub requests: RequestState,
}

/// State shared between requests.
#[derive(Debug)]
pub(crate) struct RequestState {
    /// The verifier for requests signed by nodes. It remembers them in order to reject replays.
    verifier: Verifier,
    clocks: Clocks,
    /// The number of steered clients, for round-robin among equally near edges.
    round_robin: AtomicU64,
    is_stopping: AtomicBool,
    /// The limit on concurrent `/v1/explain`, `/v1/requests` and `/v1/dns` requests.
    explain_slots: Semaphore,
    /// Browser sessions.
    sessions: Sessions,
    /// Failed attempts to sign in or to join, by client address.
    attempts: Mutex<Attempts>,
}

impl RequestState {
    /// Creates the initial state.
    pub(crate) fn new(secret: ClusterSecret) -> Self {
        let audience = CONTROL_PLANES
            .parse()
            .expect("the audience is a valid node ID");
        Self {
            verifier: Verifier::new(secret, audience),
            clocks: Clocks::default(),
            round_robin: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            explain_slots: Semaphore::new(CONCURRENT_EXPLAINS_MAX),
            sessions: Sessions::default(),
            attempts: Mutex::default(),
        }
    }
}

impl App {
    /// Makes `/readyz` fail from now on, and closes the event streams.
    pub(crate) fn stop(&self) {
        self.requests.is_stopping.store(true, Ordering::Relaxed);
        self.live.end();
    }

    /// Returns a function that lists operator warnings about a site, and the certificates and tunnels that it needs.
    fn site_warnings(&self) -> impl Fn(&Site) -> Vec<String> + use<> {
        let environment = self.certificate_context(&self.topology());
        let certificates = self.certificates.snapshot();
        let trust = self.trust.snapshot();
        let others = problems::other_stores(self, &self.topology());
        move |site: &Site| {
            let mut warnings = site.warnings();
            warnings.extend(others.first().map(|other| {
                format!("edges may ignore this change, because {other} has another store: run `control-plane doctor`")
            }));
            warnings.extend(needs::warnings(site, &environment, &certificates));
            let unknown = site.tunnels().find(|name| trust.tunnel(name).is_none());
            warnings.extend(unknown.map(|name| {
                format!("there is no tunnel {name}: create it with `control-plane tunnels create {name}`")
            }));
            warnings
        }
    }

    fn certificate_context(&self, topology: &Topology) -> needs::CertificateContext {
        certificate_context(
            topology,
            &self.config.acme,
            self.certificates.has_dns_challenges(&self.dns),
        )
    }

    fn topology(&self) -> Arc<Topology> {
        self.topology.borrow().clone()
    }

    /// Returns the live edges, each with the address of its peer listener.
    fn live_edges(&self) -> Vec<(NodeId, String)> {
        let topology = self.topology();
        let nodes = topology.live_nodes().map(|placed| placed.node);
        let edges = nodes.filter(|node| node.role == Role::Edge && !node.peer.is_empty());
        edges
            .map(|node| (node.id.clone(), node.peer.clone()))
            .collect()
    }

    /// Returns the edges that have stopped responding, each with that as the reason why a query lacks them.
    fn silent_edges<T>(&self) -> Vec<(NodeId, Result<T, String>)> {
        let nodes = nodes::statuses(self, &self.topology()).into_iter();
        let silent = nodes
            .filter(|node| node.role == Role::Edge && !node.alive && node.phase != Phase::Draining);
        silent
            .map(|node| (node.id, Err("it has stopped responding".to_owned())))
            .collect()
    }

    /// Waits until a request may query all edges.
    async fn query_slot(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        let reason = "this control plane is shutting down";
        let slot = self.requests.explain_slots.acquire().await;
        slot.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason))
    }

    /// Checks whether a request in the name of `node` really comes from that node, and not from another member.
    fn is_from_node(&self, node: &NodeId, headers: &HeaderMap) -> bool {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let links = &self.edges.links;
        links.verify_sender(node, |key| is_signed_with(key, header))
    }

    /// Rejects a report that another member sends in the name of `node`.
    fn check_from_node(&self, node: &NodeId, headers: &HeaderMap) -> Result<(), ApiError> {
        if self.is_from_node(node, headers) {
            return Ok(());
        }
        let reason = format!(
            "the request is not signed with the key that {node} has in gossip: another node uses its name, or it has just \
             lost its data directory"
        );
        Err(ApiError::new(StatusCode::FORBIDDEN, reason))
    }

    /// Builds a JSON response that an edge can verify with the cluster secret. Its MAC covers the request's path and
    /// query, and the response body.
    fn signed_response(&self, uri: &Uri, body: Bytes) -> Response {
        let path = uri.path_and_query().map_or("/", |p| p.as_str());
        let mac = document_mac(&self.config.secret, path, &body);
        let mac = HeaderValue::try_from(mac).expect("a MAC is hex digits");
        let json = HeaderValue::from_static("application/json");
        let headers = [
            (CONTENT_TYPE, json),
            (HeaderName::from_static(MAC_HEADER), mac),
        ];
        (headers, Body::from(body)).into_response()
    }
}

/// Builds the router of the API listener.
pub(crate) fn router(app: Arc<App>) -> Router {
    let all: Router = resources()
        .layer(middleware::from_fn_with_state(
            app.clone(),
            nodes::wait_for_members,
        ))
        .layer(middleware::from_fn_with_state(
            app.clone(),
            purges::handle_vendor_purge,
        ))
        .layer(middleware::from_fn_with_state(
            app.clone(),
            authentication::authorize,
        ))
        .layer(middleware::from_fn(unread::drain))
        .layer(middleware::from_fn_with_state(app.clone(), count_responses))
        .layer(middleware::from_fn(quiet::quiet_errors))
        .with_state(app.clone());
    envelopes::routes()
        .layer(middleware::from_fn(unread::drain))
        .fallback_service(all.clone())
        .with_state((app, all))
}

/// Returns all routes, without access control. `openapi/` describes them, except for the control room's files.
fn resources() -> Router<Arc<App>> {
    let description = Bytes::from(openapi::document().to_string());
    let json = [(CONTENT_TYPE, "application/json")];
    let web = Arc::new(WebFiles::new());
    let file = |method: Method, uri: Uri, headers: HeaderMap| async move {
        let is_read = matches!(method, Method::GET | Method::HEAD);
        let file = is_read.then(|| web.response(uri.path(), &headers));
        let unknown = || ApiError::not_found("no such resource");
        file.flatten().ok_or_else(unknown)
    };
    Router::new()
        .route(PEERS, get(rankings::peers))
        .route(EDGES, get(rankings::edges))
        .route(dns::DNS, get(dns::status))
        .route(dns::DNS_EXPLAIN, get(dns::explain))
        .route(NODES, get(nodes::list))
        .route(TARGETS, get(targets::list))
        .route(&format!("{TARGETS}/{{name}}"), get(targets::metrics))
        .route(JOIN, post(nodes::join))
        .route(MISBEHAVIOUR_REPORTS, post(misbehaviour_reports::receive))
        .merge(drain::routes())
        .route(LIVE, get(live::stream))
        .route(CHANGES, get(changes::page))
        .route(EXPLAIN, get(explain::explain))
        .route(REQUESTS, get(requests::list))
        .route(ORIGINS, get(origins::list))
        .route(PROBLEMS, get(problems::list))
        .route(DOCTOR, get(problems::doctor))
        .merge(sites::routes())
        .merge(certificates::routes())
        .merge(purges::routes())
        .merge(warm::routes())
        .merge(usage::routes())
        .merge(tokens::routes())
        .merge(trust::routes())
        .merge(tunnels::routes())
        .merge(recovery::routes())
        .merge(invitations::routes())
        .merge(session::routes())
        .route(OPENAPI, get(|| async move { (json, description) }))
        .route("/", get(file.clone()))
        .route("/metrics", get(health::metrics))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(health::ready))
        .fallback(file)
        .method_not_allowed_fallback(|| async {
            ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed for this resource; most resources support only GET",
            )
        })
}

/// Returns the `Location` header for a new resource in the collection at the path `all`.
fn location(all: &str, id: impl Display) -> [(HeaderName, HeaderValue); 1] {
    let path = HeaderValue::try_from(format!("{all}/{id}"));
    [(LOCATION, path.expect("an id is letters and digits"))]
}

/// Runs slow work on a blocking thread, so that it does not stall the async runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))
}

/// Counts responses, and adds default headers: `no-store` unless the handler allows caching, because responses are soon
/// outdated, and `nosniff`, so that browsers do not guess the content type.
async fn count_responses(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let resource = match request.uri().path() {
        PEERS => "peers",
        EDGES => "edges",
        dns::DNS | dns::DNS_EXPLAIN => "dns",
        JOIN => "nodes",
        path if path.starts_with(TARGETS) => "nodes",
        path if path.starts_with(NODES) => "nodes",
        path if path.starts_with(SITES) => "sites",
        path if path.starts_with(CERTIFICATES) => "certificates",
        SEALED_CERTIFICATES | certificates::ROOT => "certificates",
        path if path.starts_with(PURGES) => "purges",
        path if is_purge(request.method().as_str(), path) => "purges",
        path if path.starts_with(WARM) => "warm",
        SUMMARIES => "summaries",
        MISBEHAVIOUR_REPORTS => "accusations",
        LIVE => "live",
        CHANGES => "changes",
        EXPLAIN => "explain",
        REQUESTS => "requests",
        PREVIEW => "sites",
        ORIGINS => "origins",
        PROBLEMS | DOCTOR => "problems",
        USAGE | TOP => "usage",
        path if path.starts_with(TOKENS) => "tokens",
        TRUST | trust::ROTATE => "trust",
        path if path.starts_with(tunnels::TUNNELS) => "tunnels",
        path if path.starts_with(INVITATIONS) => "invitations",
        ADMISSIONS => "invitations",
        SESSION => "session",
        OPENAPI => "openapi",
        "/metrics" => "metrics",
        "/livez" | "/readyz" => "health",
        path if path.starts_with("/v1/") => "other",
        _ => "room",
    };
    let mut response = next.run(request).await;
    let no_store = HeaderValue::from_static("no-store");
    response
        .headers_mut()
        .entry(CACHE_CONTROL)
        .or_insert(no_store);
    let nosniff = HeaderValue::from_static("nosniff");
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    app.metrics
        .count_response(resource, response.status().as_u16());
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds request headers from name-value pairs.
    pub(super) fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        headers
    }
}
