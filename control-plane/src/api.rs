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
mod route;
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
    Extension, Router,
    body::Body,
    extract::{Request, State},
    http::{
        HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri,
        header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS},
    },
    middleware::{Next, from_fn, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any},
};
use bytes::Bytes;
use crypto::secret::ClusterSecret;
use link::auth::{Verifier, document_mac, is_signed_with};
use membership::{
    GossipStats,
    node::{NodeId, Phase, Role},
};
use runtime::{clock::Clock, headers::HeaderText as _, task::spawn_blocking, timer::TimeLimit};
use site::Site;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::timeout,
};
use tower::ServiceExt as _;
use wire::{CONTROL_PLANES, ENVELOPES, MAC_HEADER, purge_dialects::is_purge};

pub(crate) use self::{certificates::ROOT as CERTIFICATE_AUTHORITY, error::ApiError};
use self::{
    clocks::Clocks,
    explain::CONCURRENT_EXPLAINS_MAX,
    live::Live,
    route::{Policy, RESPONSE_TIMEOUT, Route},
    web::WebFiles,
};
use crate::{
    access::{attempts::Attempts, keyring::Keyring, sessions::Sessions},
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

/// Returns the time within which a control plane responds to a request. `path` may have a proxy's prefix.
pub(crate) fn response_timeout(method: &Method, path: &str) -> Duration {
    let matching = routes()
        .into_iter()
        .filter(|route| route.method == method && route.ends(path));
    let longest = matching.map(|route| route.policy.timeout.get()).max();
    longest.unwrap_or_else(|| RESPONSE_TIMEOUT.get())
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
        let topology = self.topology();
        let environment = self.certificate_context(&topology);
        let certificates = self.certificates.snapshot();
        let trust = self.trust.snapshot();
        let others = problems::other_stores(self, &topology);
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
        let edges = topology.live_edges().filter(|node| !node.peer.is_empty());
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
        slot.map_err(|_| ApiError::unavailable(reason))
    }

    /// Checks whether a request in the name of `node` really comes from that node, and not from another member.
    fn is_from_node(&self, node: &NodeId, headers: &HeaderMap) -> bool {
        let header = |name: &str| headers.text(name);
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

/// Returns all routes.
fn routes() -> Vec<Route> {
    let by_resource = [
        certificates::routes(),
        changes::routes(),
        dns::routes(),
        drain::routes(),
        envelopes::routes(),
        explain::routes(),
        health::routes(),
        invitations::routes(),
        live::routes(),
        misbehaviour_reports::routes(),
        nodes::routes(),
        openapi::routes(),
        origins::routes(),
        problems::routes(),
        purges::routes(),
        purges::dialects::routes(),
        rankings::routes(),
        recovery::routes(),
        requests::routes(),
        session::routes(),
        sites::changing_routes(),
        sites::preview::routes(),
        sites::reading_routes(),
        sites::switches::routes(),
        targets::routes(),
        tokens::routes(),
        trust::routes(),
        tunnels::routes(),
        usage::routes(),
        warm::routes(),
        web::routes(),
    ];
    by_resource.into_iter().flatten().collect()
}

/// Builds the router of the API listener.
pub(crate) fn router(app: Arc<App>) -> Router {
    let routes = routes();
    let description = openapi::Document(openapi::document(&routes).to_string().into());
    let mut all = Router::new();
    let mut outer = Router::new();
    for route in routes {
        if route.path == ENVELOPES {
            let limit = move |request, next| respond_within(route.policy.timeout, request, next);
            let layers = (from_fn(limit), from_fn(unread::drain));
            outer = outer.route(&route.path, route.handler.layer(layers));
        } else {
            all = all.route(
                &route.path,
                guarded(&app, Some(route.policy), route.handler),
            );
        }
    }
    let not_allowed = async || {
        let reason = "method not allowed for this resource; most resources support only GET";
        ApiError::new(StatusCode::METHOD_NOT_ALLOWED, reason)
    };
    let not_allowed = without_route(&app, any(not_allowed));
    let all: Router = all
        .fallback_service(without_route(&app, any(web::file)))
        .method_not_allowed_fallback(|request: Request| not_allowed.oneshot(request))
        .layer((Extension(description), Extension(Arc::new(WebFiles::new()))))
        .with_state(app.clone());
    outer
        .layer(Extension(all.clone()))
        .fallback_service(all)
        .with_state(app)
}

/// Returns the handler for requests without a route. Purges work at any path; other requests go to `otherwise`.
fn without_route(app: &Arc<App>, otherwise: MethodRouter<Arc<App>>) -> MethodRouter {
    let purge = async |app: State<Arc<App>>, request: Request, next: Next| {
        if is_purge(request.method().as_str(), request.uri().path()) {
            purges::dialects::handle(app, request).await.into_response()
        } else {
            next.run(request).await
        }
    };
    guarded(
        app,
        None,
        otherwise.layer(from_fn_with_state(app.clone(), purge)),
    )
    .with_state(app.clone())
}

/// Puts the access control and the other layers of every request around a handler, the outermost first.
fn guarded(
    app: &Arc<App>,
    policy: Option<Policy>,
    handler: MethodRouter<Arc<App>>,
) -> MethodRouter<Arc<App>> {
    handler.layer((
        from_fn(quiet::quiet_errors),
        from_fn_with_state((app.clone(), policy), apply_policy),
        from_fn(unread::drain),
        from_fn_with_state(app.clone(), authentication::authorize),
        from_fn_with_state(app.clone(), nodes::wait_for_members),
    ))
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

/// Applies the policy of a request's route: sets the permission that it needs, limits its time, and counts the response.
///
/// Also adds default headers: `no-store` unless the handler allows caching, because responses are soon outdated, and
/// `nosniff`, so that browsers do not guess the content type.
async fn apply_policy(
    State((app, policy)): State<(Arc<App>, Option<Policy>)>,
    mut request: Request,
    next: Next,
) -> Response {
    let policy =
        policy.unwrap_or_else(|| Policy::without_route(request.method(), request.uri().path()));
    request.extensions_mut().insert(policy.permission);
    let mut response = respond_within(policy.timeout, request, next).await;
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
        .count_response(policy.label, response.status().as_u16());
    response
}

/// Responds with 503 if the handler takes too long.
async fn respond_within(limit: TimeLimit, request: Request, next: Next) -> Response {
    let response = timeout(limit.get(), next.run(request)).await;
    response.unwrap_or_else(|_| ApiError::unavailable("timed out").into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::rights::Permission;

    #[test]
    fn clients_wait_longer_only_for_changes_of_sites() {
        for (method, path, is_long) in [
            (Method::PUT, "/v1/sites/www", true),
            (Method::POST, "/proxy/v1/nodes/fra/recover", true),
            (Method::GET, "/v1/sites/www", false),
            (Method::POST, "/v1/nodes/fra/drain", false),
            (Method::POST, "/sites", false),
        ] {
            let is_longer = response_timeout(&method, path) > RESPONSE_TIMEOUT.get();
            assert_eq!(is_longer, is_long, "{method} {path}");
        }
    }

    #[test]
    fn only_these_routes_are_public_or_let_other_roles_than_admin_change_something() {
        let ids_of = |is_wanted: fn(&Method, Permission) -> bool| {
            let routes = routes().into_iter();
            let wanted = routes.filter(|route| is_wanted(&route.method, route.policy.permission));
            let mut ids = Vec::from_iter(wanted.map(|route| route.operation.id));
            ids.sort_unstable();
            ids.join(" ")
        };
        assert_eq!(
            ids_of(|_, needed| needed == Permission::Public),
            "admit alive controlRoom metrics openapi ready signIn signOut"
        );
        assert_eq!(
            ids_of(|method, needed| method != Method::GET && needed != Permission::Admin),
            "accuse admit deleteCertificate fastlyPurgeAll fastlyPurgeKey fastlyPurgeKeys join letter purge \
             putCertificate renewCertificate signIn signOut summaries"
        );
    }

    /// Builds request headers from name-value pairs.
    pub(super) fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        headers
    }
}
