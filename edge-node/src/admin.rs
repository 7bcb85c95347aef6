//! The admin listener: `/metrics /livez /readyz /explain /peers`, for the operator and Prometheus. A standalone edge
//! also accepts [`purges`]. Control planes get the recent [`requests`], and the [`preview`] of a change, through the peer
//! listener.

mod copies;
mod explain;
mod gauges;
mod preview;
mod purges;
mod replay;
mod requests;
mod why;

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use axum::{
    BoxError, Json, Router,
    body::to_bytes,
    error_handling::HandleErrorLayer,
    extract::{Query, Request, State},
    http::{HeaderMap, StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use cache::{Cache, policy::refusals::Refusals};
use fetch::Forgeries;
use link::Links;
use membership::{Membership, node::NodeId};
use metrics::Metrics;
use purge_state::Purges;
use rule_engine::{Sites, public_endpoints::PublicEndpoints};
use runtime::{clock::Clock, conditions::Condition};
use site::https::{AUTO, INTERNAL};
use tokio::sync::watch;
use tower::ServiceBuilder;
use upstream::Upstream;
use wire::{EdgeHealth, ErrorResponse, HEALTH_PROBLEMS_MAX, PURGES, purge_dialects::is_purge};

use crate::{certificates::Certificates, config::Config, dns::Dns, trust::TrustState};

/// Response timeout, needed because `/explain` may read from disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent requests; an operator and a few scrapers need far fewer.
const REQUESTS_MAX: usize = 32;

/// The parts of a node on which the admin listener reports.
#[derive(Clone)]
pub(crate) struct Admin {
    /// This node's ID.
    pub me: NodeId,
    /// The configuration.
    pub config: Arc<ArcSwap<Config>>,
    /// The sites served.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The ports and schemes on which visitors reach this node.
    pub public_endpoints: PublicEndpoints,
    /// The purges known to this node.
    pub purges: Purges,
    /// The cache.
    pub cache: Cache,
    /// The clients for requests to peers and origins.
    pub upstream: Upstream,
    /// The certificates.
    pub certificates: Certificates,
    /// The steering state.
    pub dns: Dns,
    /// Gossip membership, unless the node is standalone. A weak reference, because gossip must end with this node.
    pub membership: Weak<Membership>,
    /// The TLS links to other nodes; `None` on a standalone node.
    pub links: Option<Links>,
    /// The list of untrusted nodes and of control planes; `None` on a standalone node.
    pub trust: Option<TrustState>,
    /// Reasons why responses were not stored.
    pub refusals: Refusals,
    /// Objects that differed from the origin's copy in an audit.
    pub mismatches: Forgeries,
    /// The sample of recent requests.
    pub samples: crate::telemetry::records::summary::Samples,
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
    /// The wall clock.
    pub clock: Clock,
    /// Whether this node is ready to serve, and if not, why.
    pub ready: watch::Receiver<Readiness>,
}

/// Whether a node is ready to serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The node is ready.
    Ready,
    /// The node is not ready, for the given reason.
    NotReady(&'static str),
}

impl Admin {
    /// Returns the `/explain` response for the query of `uri`, on behalf of another node. Ignores that node's request
    /// headers.
    pub(crate) async fn explain(&self, uri: &Uri) -> (StatusCode, Bytes) {
        let response = match Query::try_from_uri(uri) {
            Ok(parameters) => {
                explain::explain(State(self.clone()), parameters, HeaderMap::new()).await
            }
            Err(error) => error_response(StatusCode::BAD_REQUEST, &error.body_text(), None),
        };
        let status = response.status();
        let body = to_bytes(response.into_body(), usize::MAX).await;
        (status, body.expect("the body is in memory"))
    }

    /// Probes the origins: `all` of them, or only those that were unreachable last time.
    pub(crate) async fn probe_origins(&self, all: bool) {
        let sites = self.sites.load_full();
        let origins = &self.upstream.origins;
        tokio::join!(
            origins.probe(sites.all(), all),
            origins.probe_suspects(sites.all())
        );
    }

    /// Returns this node's health report for control planes.
    pub(crate) fn health(&self) -> EdgeHealth {
        let disk = self.cache.disk_stats();
        Condition::Write.set("a cache volume", self.cache.store().problem());
        let overloads = self.upstream.origins.overloads();
        let sites = self.sites.load();
        let now_ms = self.clock.unix_ms();
        EdgeHealth {
            version: env!("CDN_VERSION").to_owned(),
            not_ready: match &*self.ready.borrow() {
                Readiness::Ready => None,
                Readiness::NotReady(why) => Some((*why).to_owned()),
            },
            lacks_data_dir: disk.is_absent,
            is_disk_still: disk.is_stalled,
            lacks_bbr: !runtime::net::allows_bbr(),
            outage: self.purges.outage(),
            disk_limit_bytes: disk.limit_bytes,
            origins: self.upstream.origins.failing(),
            overloads: overloads.current,
            past_overloads: overloads.past,
            regressions: self.samples.regressions(now_ms),
            server_errors: self.samples.server_errors(now_ms),
            unshared_playlists: sites.unshared_playlists(now_ms),
            lost_hits: sites.lost_hits(now_ms),
            lacks_certificates: self.missing_certificates(&sites),
            address_files: sites
                .address_files()
                .filter_map(|file| file.problem())
                .take(HEALTH_PROBLEMS_MAX)
                .collect(),
            refused_links: self.links.as_ref().map_or_else(Vec::new, Links::refusals),
            conditions: runtime::conditions::active(),
            stores: self.stores(),
            withdrawn: (self.trust.iter())
                .flat_map(|trust| trust.current().withdrawn.clone())
                .collect(),
        }
    }

    /// Returns the names of certificates that sites refer to but this node does not have.
    fn missing_certificates(&self, sites: &Sites) -> Vec<String> {
        let serves_https = self.certificates.serves_https();
        let to_visitors = sites.all().filter_map(|site| site.tls.as_deref());
        let to_visitors =
            to_visitors.filter(|name| serves_https && !matches!(*name, AUTO | INTERNAL));
        let to_origins = sites
            .all()
            .filter_map(|site| site.client_certificate.as_deref());
        let named: BTreeSet<_> = to_visitors.chain(to_origins).collect();
        let missing = named
            .into_iter()
            .filter(|name| self.certificates.named(name).is_none());
        missing
            .take(HEALTH_PROBLEMS_MAX)
            .map(str::to_owned)
            .collect()
    }
}

/// Builds the admin listener's router.
pub(crate) fn router(admin: Admin) -> Router {
    Router::new()
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route("/peers", get(peers))
        .route("/explain", get(explain::explain))
        .route(PURGES, post(purges::create))
        .with_state(admin)
        .layer(middleware::from_fn(reject_purges))
        .layer(
            ServiceBuilder::new()
                .layer(HandleErrorLayer::new(overloaded))
                .load_shed()
                .concurrency_limit(REQUESTS_MAX)
                .timeout(RESPONSE_TIMEOUT),
        )
}

/// Rejects the purge requests of plugins with a hint on where to send them, and passes all other requests on. A 404 would be
/// misleading: some clients take it to mean that nothing was cached.
async fn reject_purges(request: Request, next: Next) -> Response {
    if !is_purge(request.method().as_str(), request.uri().path()) {
        return next.run(request).await;
    }
    let reason = "listen.admin does not accept the purges of plugins: send them to a public port or to a control plane";
    error_response(StatusCode::MISDIRECTED_REQUEST, reason, None)
}

async fn overloaded(error: BoxError) -> Response {
    let why = if error.is::<tower::timeout::error::Elapsed>() {
        "timed out"
    } else {
        "busy"
    };
    error_response(StatusCode::SERVICE_UNAVAILABLE, why, None)
}

async fn ready(State(admin): State<Admin>) -> Response {
    let membership = admin.membership.upgrade();
    let is_drained = membership.is_some_and(|membership| membership.is_drained());
    let is_in_quarantine = admin.trust.is_some_and(|trust| trust.is_in_quarantine());
    let me = &admin.me;
    let reason = match &*admin.ready.borrow() {
        Readiness::Ready if is_drained => {
            format!("drained by an operator; undo with `control-plane nodes resume {me}`\n")
        }
        Readiness::Ready if is_in_quarantine => {
            format!("in quarantine; undo with `control-plane nodes readmit {me}`\n")
        }
        Readiness::Ready => return "ready\n".into_response(),
        Readiness::NotReady(why) => format!("{why}\n"),
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason).into_response()
}

async fn metrics(State(admin): State<Admin>) -> Response {
    admin.refresh_metrics();
    let kind = [(
        header::CONTENT_TYPE,
        "text/plain; version=0.0.4; charset=utf-8",
    )];
    (kind, admin.metrics.text()).into_response()
}

async fn peers(State(admin): State<Admin>) -> Response {
    Json(serde_json::json!({ "node": admin.me, "peers": admin.upstream.peers.report() }))
        .into_response()
}

fn error_response(status: StatusCode, error: &str, field: Option<&str>) -> Response {
    let body = ErrorResponse {
        error: error.to_owned(),
        field: field.map(str::to_owned),
        line: None,
    };
    (status, Json(body)).into_response()
}
