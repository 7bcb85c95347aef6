//! The composition root: builds the components in dependency order, runs them, and stops them in reverse order.

mod build;
mod directory;
mod error;
pub(crate) mod process;
mod serve;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use membership::{
    Membership,
    node::{NodeInfo, Phase},
};
use runtime::{
    clock::Clock,
    net::{Listener, Net},
    task::SpawnBoxed as _,
};
use tls::{accept::Acceptor, tickets::Tickets};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tracing::{info, warn};
use wire::{ControlPlane, SITES, TRUST, Trust};

pub(crate) use self::build::open_store;
pub use self::error::StartError;
use crate::{
    api::{self, App},
    certificates::issuer::Issuer,
    control::serve::{ClientLimiter, Server},
    doctor::webhook,
    nodes::{
        notifier,
        topology::{self, Topology},
    },
    purge_log::{self, fanout::Fanout},
    sites::snapshot::Snapshot,
    store::data_dir::DataDir,
    trust,
};

/// Timeout for releasing the lease for certificate orders at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long running requests may take to finish when a new process takes over the sockets. New requests wait during
/// this time.
const HANDOVER_DRAIN: Duration = Duration::from_secs(3);

/// The network and the clock that a control plane runs with; tests pass their own.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The network.
    pub net: Arc<dyn Net>,
    /// The wall clock.
    pub clock: Clock,
}

/// The way in which a control plane shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownMode {
    /// The control plane leaves the cluster.
    Stopped,
    /// A new process with the same node name takes over immediately.
    Replaced,
}

/// A control plane that is ready to run: its listeners are bound, and it has joined gossip.
pub struct Control {
    app: Arc<App>,
    /// The sender for snapshots of the nodes and their locations.
    topology: watch::Sender<Arc<Topology>>,
    membership: Membership,
    listeners: Listeners,
    /// The data directory, locked until shutdown.
    data_dir: Arc<DataDir>,
}

struct Listeners {
    http: Box<dyn Listener>,
    steer: Box<dyn Listener>,
    steer_https: Option<Box<dyn Listener>>,
}

impl Control {
    /// Returns the address of the API listener.
    pub fn http_addr(&self) -> SocketAddr {
        self.listeners.http.local_addr()
    }

    /// Returns the address of the steering listener.
    pub fn steer_addr(&self) -> SocketAddr {
        self.listeners.steer.local_addr()
    }

    /// Returns the gossip address.
    pub fn gossip_addr(&self) -> SocketAddr {
        self.membership.address()
    }

    /// Serves until `shutdown` completes; then announces the shutdown, lets running requests finish, and leaves gossip.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        self.serve(async { (ShutdownMode::Stopped, shutdown.await) })
            .await;
    }

    /// Serves until `mode` completes, and shuts down in the way that it specifies. Returns the future's second value.
    pub async fn serve<T>(self, mode: impl Future<Output = (ShutdownMode, T)>) -> T {
        let (stop, stopping) = watch::channel(false);
        let http = self.http_addr();
        let steer = self.steer_addr();
        let Self {
            app,
            topology,
            membership,
            listeners,
            data_dir,
        } = self;
        let membership = Arc::new(membership);
        let issuing = runtime::spawn(issuer(&app).run(stopping.clone()));
        let background = start_background(&app, topology, &membership, data_dir);
        info!(%http, %steer, gossip = %membership.address(), node = %app.config.id, "serving");
        let servers = listeners.serve(&app, &stopping);

        let (mode, output) = mode.await;
        info!(ending = ?mode, "draining");
        app.stop();
        if mode == ShutdownMode::Stopped {
            membership.update(|me| me.phase = Phase::Draining);
        }
        stop.send_replace(true);
        end(mode, &app, servers, issuing, background).await;
        if let Some(membership) = Arc::into_inner(membership) {
            match mode {
                ShutdownMode::Stopped => membership.leave().await,
                ShutdownMode::Replaced => membership.stop_gossip().await,
            }
        }
        output
    }
}

runtime::debug_by_name!(Control);

impl Listeners {
    /// Starts a server on each listener.
    fn serve(self, app: &Arc<App>, stopping: &watch::Receiver<bool>) -> JoinSet<()> {
        let config = &app.config;
        let steering = |is_https| api::steering::router(app.clone(), is_https);
        let listeners = [
            Some(("http", self.http, api::router(app.clone()), None)),
            Some(("steer", self.steer, steering(false), None)),
            self.steer_https.map(|listener| {
                let tickets = Tickets::of_cluster(&config.secret, app.clock.clone());
                let tls = Acceptor::new(Arc::new(app.identities.clone()), tickets, &["http/1.1"]);
                ("steer_https", listener, steering(true), Some(tls))
            }),
        ];
        let max = config.limits.connections_per_address;
        let proxies = config.trust_forwarded.clone();
        let limiter = ClientLimiter::new(max, proxies, app.metrics.clone());
        let mut servers = JoinSet::new();
        for (name, listener, router, tls) in listeners.into_iter().flatten() {
            let server = Server {
                name,
                listener,
                tls,
                links: (name == "http").then(|| app.edges.links.clone()),
                router,
                connections_max: config.limits.connections,
                limiter: limiter.clone(),
                drain_time: config.limits.drain.0,
            };
            servers.spawn(server.run(stopping.clone()));
        }
        servers
    }
}

fn issuer(app: &App) -> Issuer {
    Issuer {
        certificates: app.certificates.clone(),
        acme: app.config.acme.clone(),
        dns: app.dns.clone(),
        me: app.config.id.clone(),
        net: app.edges.net.clone(),
        clock: app.clock.clone(),
        sites: app.sites.subscribe(),
        topology: app.topology.clone(),
    }
}

/// Starts all background tasks. Dropping the returned set stops them.
fn start_background(
    app: &Arc<App>,
    topology: watch::Sender<Arc<Topology>>,
    membership: &Arc<Membership>,
    data_dir: Arc<DataDir>,
) -> JoinSet<()> {
    let edges = &app.edges;
    let mut tasks = JoinSet::new();
    let nodes = || app.topology.clone();

    let (sender, arrivals) = purge_log::update_channel();
    let fanout = Fanout {
        log: app.purge_log.clone(),
        receipts: app.receipts.clone(),
        metrics: app.metrics.clone(),
        edges: edges.clone(),
        sites: app.sites.subscribe(),
        known: app.known_edges.clone(),
    };
    tasks.spawn_boxed(app.purge_log.clone().run(sender));
    tasks.spawn_boxed(fanout.run(nodes(), arrivals));

    tasks.spawn_boxed(app.sites.clone().run());
    let store = app.store.clone();
    let sites = app.sites.clone();
    tasks.spawn_boxed(api::sites::deleted::run(
        store,
        sites,
        app.purge_log.clone(),
    ));
    tasks.spawn_boxed(api::sites::switches::run_timer(app.clone()));
    let versions = |sites: &Snapshot| sites.version();
    let notifying = notifier::run(
        edges.clone(),
        SITES,
        app.sites.subscribe(),
        versions,
        nodes(),
    );
    tasks.spawn_boxed(notifying);
    start_trust(app, membership, &mut tasks);
    tasks.spawn_boxed(app.certificates.clone().run());
    tasks.spawn_boxed(app.identities.clone().run(app.certificates.clone()));
    tasks.spawn_boxed(app.keyring.clone().run(data_dir.clone()));
    tasks.spawn_boxed(app.warming.clone().run(nodes(), edges.clone()));
    tasks.spawn_boxed(app.usage.clone().run());
    tasks.spawn_boxed(app.journal.clone().run());
    let watching = app.journal.clone();
    tasks.spawn_boxed(watching.watch_edges(nodes(), app.trust.subscribe(), app.clock.clone()));
    start_doctor(app, &mut tasks);
    tasks.spawn_boxed(api::clocks::follow_majority(app.clone()));
    tasks.spawn_boxed(api::live::run(app.clone()));
    tasks.spawn_boxed(directory::monitor(
        data_dir,
        app.store.clone(),
        app.warming.clone(),
        app.config.secret.clone(),
    ));

    announce_versions(app, membership, &mut tasks);
    if let Some(command) = app.dns.command.clone() {
        let me = app.config.id.clone();
        let net = edges.net.clone();
        tasks.spawn_boxed(command.follow_addresses(
            me,
            membership.clone(),
            app.trust.subscribe(),
            net,
        ));
    }
    let places = app.places.clone();
    tasks.spawn_boxed(geo::reload_periodically(move || places.reload()));
    tasks.spawn_boxed(edges.links.clone().watch_plain());
    let watching = topology::run(
        membership.clone(),
        app.places.clone(),
        edges.net.clone(),
        topology,
    );
    tasks.spawn_boxed(watching);
    tasks
}

/// Starts the doctor's checks, which also end withdrawn tokens, and sends their findings to the webhook.
fn start_doctor(app: &Arc<App>, tasks: &mut JoinSet<()>) {
    tasks.spawn_boxed(api::problems::run_checks(app.clone()));
    tasks.spawn_boxed(api::withdrawn::record_tokens(app.clone()));
    if let Some(webhook) = app.config.webhook.clone() {
        let announcer = webhook::Announcer {
            webhook,
            me: app.config.id.clone(),
            path: app.config.data_dir.join(webhook::FILE),
            topology: app.topology.clone(),
            net: app.edges.net.clone(),
        };
        tasks.spawn_boxed(announcer.run(app.doctor.follow()));
    }
}

/// Starts the tasks that maintain the trust list and the known edges, and rotate the cluster secret.
fn start_trust(app: &App, membership: &Arc<Membership>, tasks: &mut JoinSet<()>) {
    let edges = &app.edges;
    tasks.spawn_boxed(app.trust.clone().run());
    let me = ControlPlane {
        node: app.config.id.clone(),
        key: edges.links.key().public(),
    };
    tasks.spawn_boxed(app.trust.clone().register_self(me));
    tasks.spawn_boxed(app.trust.clone().follow_secret(app.config.secret.clone()));
    let enforcing = trust::enforce(
        app.trust.subscribe(),
        edges.links.clone(),
        membership.clone(),
    );
    tasks.spawn_boxed(enforcing);
    let versions = |trust: &Trust| trust.version;
    let notifying = notifier::run(
        edges.clone(),
        TRUST,
        app.trust.subscribe(),
        versions,
        app.topology.clone(),
    );
    tasks.spawn_boxed(notifying);
    tasks.spawn_boxed(app.rotation.clone().run());
    tasks.spawn_boxed(app.rotation.clone().retry_while_exposed());
    let known = app.known_edges.clone();
    let nodes = app.topology.clone();
    tasks.spawn_boxed(known.run(
        nodes,
        app.trust.subscribe(),
        app.receipts.clone(),
        app.clock.clone(),
    ));
}

/// Publishes versions (of the purge log, sites, certificates, etc.) through gossip, so that edges notice changes.
fn announce_versions(app: &App, membership: &Arc<Membership>, tasks: &mut JoinSet<()>) {
    let me = || membership.clone();
    tasks.spawn_boxed(announce(me(), app.purge_log.head(), |me, head| {
        me.purged = *head;
    }));
    tasks.spawn_boxed(announce(me(), app.sites.subscribe(), |me, sites| {
        me.sites_version = sites.version();
    }));
    tasks.spawn_boxed(announce(me(), app.certificates.subscribe(), |me, all| {
        me.certificates_version = all.version();
    }));
    tasks.spawn_boxed(announce(me(), app.trust.subscribe(), |me, trust| {
        me.trust_version = trust.version;
    }));
}

/// Writes a value into this node's gossip state, now and on each change.
async fn announce<T>(
    membership: Arc<Membership>,
    mut values: watch::Receiver<T>,
    set: impl Fn(&mut NodeInfo, &T),
) {
    loop {
        membership.update(|me| set(me, &values.borrow_and_update()));
        if values.changed().await.is_err() {
            return;
        }
    }
}

/// Stops the servers, the certificate issuer and the background tasks, in that order.
async fn end(
    mode: ShutdownMode,
    app: &App,
    mut servers: JoinSet<()>,
    issuing: JoinHandle<()>,
    mut background: JoinSet<()>,
) {
    let drained = async { while servers.join_next().await.is_some() {} };
    match mode {
        ShutdownMode::Stopped => drained.await,
        ShutdownMode::Replaced => drop(timeout(HANDOVER_DRAIN, drained).await),
    }
    servers.shutdown().await;
    // Wait for the issuer to release its lease.
    if timeout(RELEASE_TIMEOUT, issuing).await.is_err() {
        warn!("timed out releasing the lease for certificate orders; it will expire");
    }
    background.shutdown().await;
    app.warming.save_all().await;
    app.usage.shutdown().await;
}
