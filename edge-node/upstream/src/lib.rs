//! All outgoing requests of an edge. Each module uses only those listed below it:
//!
//! - [`transfer`]: large objects from several edges at once;
//! - [`shield`]: the edge that fetches from the origin for a region or for the cluster;
//! - [`peers`]: which edges hold an object, which of them to use, and the requests to them;
//! - [`control_plane`]: sites, rankings, certificates and purges; and [`origin`]: the origins of sites;
//! - [`http_client`]: the connections under all of them;
//! - [`placement`]: the shields of a key; [`distances`]: the source of round-trip times.
//!
//! [`Upstream`] connects the parts, and callers use them directly. [`Events`] are for metrics.
//!
//! **Invariant:** nothing here depends on the cache: it exchanges HTTP messages, keys and manifests. Every wait has a
//! deadline.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod control_plane;
pub mod distances;
mod events;
pub mod http_client;
pub mod origin;
pub mod peers;
pub mod placement;
#[cfg(test)]
mod scripted;
pub mod shield;
#[cfg(test)]
mod tests;
pub mod transfer;

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use crypto::secret::ClusterSecret;
use link::{Links, auth::Signer};
use membership::{
    node::{NodeId, Role},
    view::ClusterView,
};
use runtime::{clock::Clock, net::Net, receive_window::WindowBudget, sync::locked};
use site::Site;
use tokio::{sync::watch, task::JoinHandle};
use wire::timeouts;

pub use self::events::Events;
use self::{
    control_plane::{ControlPlanes, SiteRegistry},
    distances::Distances,
    http_client::{KeepAliveLimits, Pool, dial::Dialer},
    origin::{
        Origins,
        buffer::Buffers,
        credentials::{Certificates, Credentials},
        overload::Protection,
    },
    peers::{PeerClient, Peers, health::Health},
    shield::Shields,
    transfer::Transfers,
};

/// The settings and dependencies of an [`Upstream`].
pub struct UpstreamConfig {
    /// This node.
    pub me: NodeId,
    /// The cluster secret. Without it, no requests go to peers.
    pub secret: Option<ClusterSecret>,
    /// The network over which connections are opened.
    pub net: Arc<dyn Net>,
    /// TLS links to other nodes; `None`: connections are unencrypted.
    pub links: Option<Links>,
    /// The clock for signature timestamps.
    pub clock: Clock,
    /// The source of round-trip times to peers and origins.
    pub distances: Distances,
    /// The current cluster view.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Base URLs of the control planes, in order of preference.
    pub control_planes: Vec<String>,
    /// Version of the site registry that this node already has; 0 for none.
    pub sites_version: wire::CopyVersion,
    /// The directory that stores the last ranking (`peers.json`), and buffered bodies.
    pub data_dir: PathBuf,
    /// The flow-control window of a response on a warm link, in bytes. It is limited to 1 to 8 MiB.
    pub link_window: u32,
    /// The memory by which the windows of fast transfers may grow, in bytes. Pieces that are read ahead get as much again.
    pub window_budget: usize,
    /// Overrides for the peer listener addresses (`host:port`) in the view.
    pub reach: HashMap<NodeId, String>,
    /// A lookup for the client certificates that this node presents to origins.
    pub certificates: Certificates,
    /// Whether objects are taken from peers only if two nodes have fetched them from the origin.
    pub two_witnesses: bool,
    /// Whether other nodes may get visitors' headers.
    pub shares_headers: bool,
    /// The receiver of events for metrics.
    pub events: Arc<dyn Events>,
}

/// The clients for all outgoing requests of this node: to origins, peers, shields and control planes. Clones share
/// them.
#[derive(Clone)]
pub struct Upstream {
    /// The origins of sites.
    pub origins: Arc<Origins>,
    /// The disk space for the bodies of slow visitors.
    pub buffers: Buffers,
    /// The other edges.
    pub peers: Peers,
    /// The client for requests to shields.
    pub shields: Shields,
    /// Transfers of large objects.
    pub transfers: Transfers,
    /// The control planes.
    pub control_planes: ControlPlanes,
    /// The sites that control planes publish.
    pub sites: SiteRegistry,
    /// The memory by which the windows of fast transfers may grow.
    pub windows: WindowBudget,
    /// Whether objects are taken from peers only if two nodes have fetched them from the origin. Shields are then not
    /// used, because only one node has fetched what a shield forwards.
    pub two_witnesses: bool,
}

impl Upstream {
    /// Creates all clients without opening any connection.
    pub fn new(config: UpstreamConfig) -> Self {
        let UpstreamConfig {
            me,
            secret,
            net,
            links,
            clock,
            distances,
            view,
            control_planes,
            sites_version,
            data_dir,
            reach,
            certificates,
            link_window,
            window_budget,
            two_witnesses,
            shares_headers,
            events,
        } = config;
        let own = links.as_ref().map(|links| links.key().clone());
        // Origins get a separate pool, so that their connection count is independent of peers.
        let mut limits = KeepAliveLimits::NODES;
        limits.stall_timeout = timeouts::STALLED_LINK.get();
        limits.warm_window = link_window;
        let windows = WindowBudget::new(window_budget);
        let pool = Pool::new(Arc::new(Dialer::new(net.clone())), limits);
        let pool = pool.with_windows(windows.clone()).with_links(links);
        let credentials = Credentials::new(secret.clone(), certificates, clock.clone());
        let signer = secret.clone().map(|secret| Signer::new(secret, me.clone()));
        let mut planes = ControlPlanes::new(pool.clone(), &control_planes, secret);
        planes.signing = signer.clone().map(|signer| (signer, clock.clone()));
        planes.key = own.clone();
        let client = signer.map(|signer| PeerClient {
            pool,
            signer,
            clock,
            health: Arc::new(Health::new(distances.clone())),
            shares_headers,
        });
        let tunnels = tunnel::Tunnels::new(&me, windows.clone());
        let me = peers::Identity { me, key: own };
        let buffers = Buffers::new(&data_dir);
        let peers = Peers::new(me, view, reach, client, data_dir, events.clone());
        Self {
            origins: Arc::new(Origins::new(
                net,
                tunnels,
                windows.clone(),
                events,
                credentials,
                distances,
                Protection::new(Arc::new(peers.clone())),
            )),
            buffers,
            shields: Shields::new(peers.clone(), !two_witnesses, shares_headers),
            transfers: Transfers::new(peers.clone(), window_budget),
            peers,
            control_planes: planes,
            sites: SiteRegistry::new(sites_version),
            windows,
            two_witnesses,
        }
    }

    /// Measures the latency to the origins of `sites`, which must be all sites, where that is due.
    pub async fn measure_origins(&self, sites: impl Iterator<Item = &Site>) {
        let view = self.peers.view();
        let me = self.peers.me();
        let is_alone = !view
            .nodes()
            .any(|node| node.role == Role::Edge && node.id != *me);
        // Boxed, because this future is large and part of the node's own.
        Box::pin(self.origins.measure(sites, is_alone)).await;
    }

    /// Starts the background tasks, and returns them with their names. Aborting a task ends it cleanly.
    pub fn spawn(&self) -> Vec<(&'static str, JoinHandle<()>)> {
        let planes = &self.control_planes;
        let mut tasks = self.peers.spawn(planes);
        if planes.is_configured() {
            let follow = self
                .sites
                .clone()
                .follow(planes.clone(), self.peers.watch());
            tasks.push(("sites", runtime::spawn(follow)));
        }
        tasks
    }
}
