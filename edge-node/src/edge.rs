//! Builds the parts of a node in dependency order, runs them, and stops them in reverse order.

mod advertise;
pub mod data_dir;
mod handover;
mod listeners;
mod parts;
pub mod reload;
mod running;
mod startup;
pub mod upgrade;

use std::{future::Future, io, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use cache::{Cache, policy::refusals::Refusals, store::OpenError};
use crypto::identity::NodeKey;
use fetch::{Auditor, Forgeries};
use membership::MembershipError;
use metrics::{Metrics, Shed};
use purge_state::{Checks, Purges};
use rule_engine::Sites;
use runtime::{
    clock::Clock,
    net::{Listener, Net, SystemNet},
    process::handover::{Predecessor, Step},
};
use serve::{ConnectionLimits, FloodProtection, floods::Floods, handover::Handover};
use steering::load::meter::Meter;
use tokio::{
    sync::{mpsc, watch},
    task::JoinError,
};
use tracing::{info, warn};
use upstream::distances::Distances;

pub use self::advertise::advertised_node;
use self::{
    listeners::{Listeners, PublicListeners, Sockets, acceptor},
    parts::Parts,
    running::{RunningEdge, StopReason},
};
use crate::{
    certificates::Certificates,
    config::{
        Config,
        site_files::{self, SitesError},
    },
    dns::{Dns, DnsParts, NameServerSetup},
    edge::reload::{ReloadHandle, apply_secret},
    peer_api::PeerApi,
    proxy::Proxy,
    telemetry::records::Records,
    workers::{self, summaries::scarce_memory},
};

/// How long the admin listener outlives the others at shutdown: just enough for a last scrape.
const ADMIN_DRAIN: Duration = Duration::from_secs(1);

/// The network, the clock and the distances of a node; tests pass their own.
#[derive(Clone)]
pub struct Environment {
    /// The network.
    pub net: Arc<dyn Net>,
    /// The wall clock.
    pub clock: Clock,
    /// The source of round-trip times to peers and origins.
    pub distances: Distances,
}

impl Environment {
    /// Returns the environment of this process.
    pub fn real() -> Self {
        Self {
            net: Arc::new(SystemNet),
            clock: Clock::system(),
            distances: Distances::system(),
        }
    }
}

/// Says what to do about an address that is in use.
fn bind_advice(listener: &str, error: &io::Error) -> &'static str {
    match listener {
        _ if error.kind() != io::ErrorKind::AddrInUse => "",
        "admin" => {
            "; Prometheus and Cockpit also use port 9090: choose another address with --admin or listen.admin"
        }
        _ => "; stop the program that `ss -tulpn` shows there, or choose another address",
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener cannot be bound.
    #[error(
        "listen.{listener} = \"{address}\": {error}{}",
        bind_advice(listener, error)
    )]
    Bind {
        /// The listener's key in `[listen]`.
        listener: &'static str,
        /// The address.
        address: SocketAddr,
        /// The OS error.
        error: io::Error,
    },
    /// The data directory cannot be used.
    #[error("node.data_dir: {0}")]
    Store(#[from] OpenError),
    /// This node's key cannot be read or generated.
    #[error("node.data_dir: {0}")]
    Key(io::Error),
    /// Purges cannot be read or stored.
    #[error("node.data_dir: purges: {0}")]
    Purges(io::Error),
    /// A certificate cannot be used.
    #[error("certificate: {0}")]
    Certificate(String),
    /// The sites in the configuration file cannot be served.
    #[error(transparent)]
    Sites(#[from] SitesError),
    /// The node cannot join gossip.
    #[error("cluster: {0}")]
    Membership(#[from] MembershipError),
    /// The address to advertise is unknown.
    #[error("advertise.{key}: cannot determine this host's address: {error}; set this key")]
    Advertise {
        /// The configuration key that is missing.
        key: &'static str,
        /// The OS error.
        error: io::Error,
    },
    /// HTTP/3 cannot be served.
    #[error("listen.http3: {0}")]
    Http3(io::Error),
    /// The access log cannot be written.
    #[error("log.access.to: {0}")]
    AccessLog(String),
    /// Taking over from the running process failed.
    #[error("taking over from the running process: {0}")]
    Predecessor(io::Error),
    /// A task panicked while starting.
    #[error("starting: {0}")]
    Task(#[from] JoinError),
}

/// The addresses of a node's listeners, with the real ports.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// Address for clients.
    pub http: SocketAddr,
    /// Address for clients with TLS.
    pub https: Option<SocketAddr>,
    /// Address for the operator.
    pub admin: SocketAddr,
    /// Address for peers, in a cluster.
    pub peer: Option<SocketAddr>,
    /// Address for gossip, in a cluster.
    pub gossip: Option<SocketAddr>,
}

/// An edge node, built and bound, not yet serving.
pub struct Edge {
    parts: Parts,
    proxy: Proxy,
    /// The queue of requests to check for missed purges; `None` on a standalone node.
    checks: Option<Checks>,
    public: PublicListeners,
    peer: Option<Box<dyn Listener>>,
    admin: Box<dyn Listener>,
    name_server: Option<NameServerSetup>,
    addresses: Addresses,
    /// The process being replaced, held until it has been notified that this one is serving.
    predecessor: Option<Predecessor>,
}

/// The way in which a node ended.
pub enum Exit {
    /// The node has shut down.
    Stopped,
    /// A successor has taken over.
    Retired {
        /// A future that finishes the running transfers; the caller must await it.
        rest: Pin<Box<dyn Future<Output = ()> + Send>>,
        /// Whether this process must build the next node itself, because the new process failed.
        serves_again: bool,
    },
}

impl Edge {
    /// Builds every part and binds every socket. Nothing is served before [`Edge::run`].
    ///
    /// # Errors
    ///
    /// Returns the problem that the operator has to fix before this node can start.
    pub async fn build(config: Config, environment: Environment) -> Result<Self, StartError> {
        Self::build_successor(config, environment, None).await
    }

    /// Builds a node that replaces a process using the same data directory. That process serves until the build is
    /// done.
    ///
    /// # Errors
    ///
    /// See [`Edge::build`]. The old process then resumes serving.
    pub async fn build_successor(
        config: Config,
        mut environment: Environment,
        mut predecessor: Option<Predecessor>,
    ) -> Result<Self, StartError> {
        let meter = Meter::default();
        if config.traffic.has_limit() {
            environment.net = meter.wrap(environment.net);
        }
        let Environment { net, clock, .. } = &environment;
        let metrics = Metrics::new();
        let boot_ms = clock.unix_ms();
        let sockets = Sockets::bind(&**net, &config).await?;
        let name_server = listeners::name_server(&**net, &config).await?;
        let mut addresses = sockets.addresses();

        let (state, checks) =
            LocalState::open(&config, &environment, metrics, boot_ms, &mut predecessor).await?;
        let tls = acceptor(&config, &state.certificates, clock);
        // In an upgrade, the listeners can be created only after the old process has closed its HTTP/3 endpoint.
        let public =
            PublicListeners::new(sockets.http, sockets.https, sockets.http3, tls, &config)?;

        let is_successor = predecessor.is_some();
        let parts = state
            .into_parts(config, &environment, &mut addresses, meter, is_successor)
            .await?;
        let proxy = parts.proxy(public.http3.is_some());
        Ok(Self {
            peer: sockets.peer,
            parts,
            proxy,
            checks,
            public,
            admin: sockets.admin,
            name_server,
            addresses,
            predecessor,
        })
    }

    /// Returns handles to the parts that can be reconfigured while the node runs.
    pub fn live(&self) -> ReloadHandle {
        let membership = self.parts.membership.as_ref();
        ReloadHandle {
            config: self.parts.config.clone(),
            sites: self.parts.sites.clone(),
            public_endpoints: self.parts.public_endpoints.clone(),
            certificates: self.parts.certificates.clone(),
            proxy: self.proxy.clone(),
            protection: self.parts.protection.clone(),
            records: self.parts.records.clone(),
            membership: membership.map(Arc::downgrade).unwrap_or_default(),
        }
    }

    /// Also serves the connections that older processes hand over to this one.
    pub fn serve_handed_over(&mut self, connections: impl Listener) {
        self.public.handed_over = Some(Box::new(connections));
    }

    /// Returns the addresses of the listeners.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Serves until `shutdown`. Then stops accepting, lets running transfers finish within `limits.drain`, leaves
    /// gossip, and closes the files.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send + 'static) {
        let (_, mut none) = mpsc::channel(1);
        self.serve(shutdown, &mut none).await;
    }

    /// Serves until `shutdown`, or until another process takes over.
    pub async fn serve(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
        steps: &mut mpsc::Receiver<Step>,
    ) -> Exit {
        let mut shutdown = Box::pin(shutdown);
        let mut running = self.start().await;
        match running.until_stop(&mut shutdown, steps).await {
            StopReason::Shutdown => running.drain().await,
            StopReason::Replaced(successor) => running.retire(successor, shutdown).await,
        }
    }

    /// Starts all tasks.
    async fn start(self) -> RunningEdge {
        let parts = self.parts;
        let config = parts.config.load_full();
        let readiness = watch::Sender::new(workers::sites::STARTING);
        let handover = Handover::new(config.data_dir.clone(), config.limits.upgrade_drain.0);
        let metrics = parts.metrics.clone();
        let limits = ConnectionLimits {
            on_idle_closed: Some(Arc::new(move || metrics.shed(Shed::IdleConnection))),
            protection: Some(parts.protection.clone()),
            unserved: Some(Arc::new(self.proxy.clone())),
            observer: Some(Arc::new(parts.dns.clone())),
            handover: Some(handover.clone()),
            windows: parts.upstream.windows.clone(),
            ..ConnectionLimits::public(&config.limits)
        };
        let mut listeners = Listeners::new(config.limits.drain.0);
        listeners.serve_visitors(self.public, &parts, &self.proxy, limits);
        let operator = parts.admin(readiness.subscribe());
        if let (Some(listener), Some(cluster)) = (self.peer, &config.cluster) {
            let fetcher = self.proxy.fetcher().clone();
            let api = PeerApi::new(operator.clone(), fetcher, cluster, &config.peer);
            listeners.serve_peers(listener, api, &parts, handover.clone());
        }
        let mut admin = Listeners::new(ADMIN_DRAIN);
        admin.serve_admin(self.admin, operator, &config.listen.proxy_protocol);
        let upstream = parts.upstream.spawn();
        let mut workers = parts.spawn_workers(self.checks, &readiness);
        if let Some(membership) = &parts.membership {
            parts.dns.spawn(membership, self.name_server, &mut workers);
        }
        if parts.upstream.peers.is_enabled() {
            let auditor = Auditor::new(self.proxy.fetcher().clone());
            workers.spawn(auditor.run(parts.mismatches.clone()));
        }

        let at = self.addresses;
        if let Some(https) = at.https {
            info!(%https, http3 = config.listen.http3, "serving HTTPS");
        }
        info!(id = %config.id, http = %at.http, admin = %at.admin, "serving");
        if let Some(predecessor) = self.predecessor
            && let Err(error) = predecessor.confirm().await
        {
            warn!(%error, "the previous process did not complete the handover");
        }
        RunningEdge {
            parts,
            proxy: self.proxy,
            listeners,
            admin,
            handover,
            upstream,
            workers,
            readiness,
            released_ms: None,
        }
    }
}

/// The parts that a node loads from its data directory, before it joins the cluster.
struct LocalState {
    metrics: Arc<Metrics>,
    boot_ms: u64,
    cache: Cache,
    sites: Arc<ArcSwap<Sites>>,
    records: Records,
    purges: Purges,
    certificates: Certificates,
}

impl LocalState {
    /// Opens the data directory, taking it over from `predecessor` if there is one.
    async fn open(
        config: &Config,
        environment: &Environment,
        metrics: Arc<Metrics>,
        boot_ms: u64,
        predecessor: &mut Option<Predecessor>,
    ) -> Result<(Self, Option<Checks>), StartError> {
        let clock = &environment.clock;
        if let Some(predecessor) = predecessor {
            let released = predecessor.release().await;
            released.map_err(StartError::Predecessor)?;
        }
        let cache = startup::cache(config, boot_ms).await?;
        let sites = startup::sites(config).await?;
        let records = startup::records(config, &sites, clock, &metrics).await?;
        let held = cache.store().data_dir().directory_lock();
        let (purges, checks) = startup::purges(config, held, &sites, clock).await?;
        purges.follow_distrust(cache.distrusted(), config.id.clone());
        let certificates = startup::certificates(config, &sites, environment, &metrics).await?;
        if let Some(predecessor) = predecessor {
            let state = predecessor.retire().await;
            handover::import_state(&cache, state.map_err(StartError::Predecessor)?, boot_ms).await;
        }
        if let Some(cluster) = &config.cluster {
            // The old process may have received a new secret after this one read its configuration.
            apply_secret(&cluster.secret, &cluster.secret, &config.data_dir).await;
        }
        let state = Self {
            metrics,
            boot_ms,
            cache,
            sites,
            records,
            purges,
            certificates,
        };
        Ok((state, checks))
    }

    /// Joins the cluster and builds the remaining parts. Sets the gossip address in `addresses`.
    async fn into_parts(
        self,
        config: Config,
        environment: &Environment,
        addresses: &mut Addresses,
        meter: Meter,
        is_successor: bool,
    ) -> Result<Parts, StartError> {
        let Self {
            metrics,
            boot_ms,
            cache,
            sites,
            records,
            purges,
            certificates,
        } = self;
        let key = startup::key(&config).await?;
        let mut me = startup::node_info(&config, is_successor, &sites, &cache, &purges);
        me.key = key.as_ref().map(NodeKey::public);
        let (membership, view) =
            startup::join(&config, environment, me, boot_ms, &sites, addresses).await?;
        let links = startup::links(&config, key, &view);
        addresses.gossip = membership.as_ref().map(|membership| membership.address());
        let upstream = startup::connect(
            &config,
            environment,
            view,
            links.clone(),
            &sites,
            &certificates,
            &metrics,
        );
        let linked = links.as_ref();
        let gossip = membership.as_ref();
        let trust = startup::trust(&config, environment, linked, gossip, &cache, &upstream).await;
        let front = startup::public_endpoints(&config, addresses, &certificates);
        site_files::warn_of_http_conflicts(&sites.load(), &front);
        let counters = metrics.clone();
        let floods = Floods::new(move |limit| counters.count_flood(limit));
        let protection = FloodProtection::new(config.protection(), floods.clone(), scarce_memory);
        let config = Arc::new(ArcSwap::from_pointee(config));
        let dns = Dns::open(DnsParts {
            config: config.clone(),
            sites: sites.clone(),
            certificates: certificates.clone(),
            trust: trust.clone(),
            upstream: upstream.clone(),
            meter,
            listening: addresses.http.ip(),
            metrics: metrics.clone(),
            net: environment.net.clone(),
            clock: environment.clock.clone(),
        });
        let mut parts = Parts {
            protection,
            config,
            dns: dns.await,
            clock: environment.clock.clone(),
            floods,
            metrics,
            cache,
            sites,
            purges,
            certificates,
            membership,
            upstream,
            public_endpoints: front,
            refusals: Refusals::default(),
            mismatches: Forgeries::default(),
            records,
            reports: None,
            links,
            trust,
        };
        parts.reports = parts.reporting(boot_ms);
        Ok(parts)
    }
}
