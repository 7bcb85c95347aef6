//! Cluster membership: gossip through chitchat, published as a `watch` of views. The only crate that uses chitchat.
//!
//! chitchat is given a socket that encrypts everything it sends (`socket`). It is given no seed names, because it would
//! resolve them without [`Net`]; `seeds` resolves and contacts them instead.
//!
//! Gossip deliberately takes seconds to report a dead node, and more in a large cluster (see `pace`). A node that
//! fetches from a peer judges the peer's health by its own requests first.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod address;
mod config;
mod departed;
mod duplicates;
mod gossip;
mod members;
mod names;
pub mod node;
mod pace;
pub mod proximity;
mod seeds;
mod socket;
mod stats;
#[cfg(test)]
mod tests;
mod updater;
pub mod view;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use chitchat::ChitchatId;
use runtime::{clock::Clock, net::Net, task::SpawnBoxed as _};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};
use tracing::info;

use self::{
    address::advertised,
    departed::DepartedNodes,
    duplicates::DuplicateTracker,
    gossip::Gossip,
    members::{Members, PACED},
    names::NameOwners,
    pace::{Pace, Schedule},
    socket::SealedSocket,
    updater::Updater,
};
pub use self::{
    address::outward_address,
    config::{MembershipConfig, MembershipError, NODES_MAX, SEEDS_MAX},
    node::steering,
    node::tunnels,
    socket::datagram,
    stats::GossipStats,
};
use crate::{
    node::{NodeId, NodeInfo},
    view::ClusterView,
};

/// This node's membership in the cluster. Dropping it stops gossip without notice, as a crash does;
/// [`leave`](Self::leave) tells the other nodes first.
#[derive(Debug)]
pub struct Membership {
    me: watch::Sender<NodeInfo>,
    view: watch::Receiver<Arc<ClusterView>>,
    departed: DepartedNodes,
    excluded: watch::Sender<BTreeSet<NodeId>>,
    seeds: watch::Sender<Vec<String>>,
    stats: Arc<GossipStats>,
    gossip: Gossip,
    address: SocketAddr,
    interval: Duration,
    secret: crypto::secret::ClusterSecret,
    /// The background tasks of gossip. They are aborted when this value is dropped.
    _tasks: JoinSet<()>,
}

impl Membership {
    /// Starts gossiping. The view contains this node immediately, and other nodes as soon as gossip reports them.
    ///
    /// # Errors
    ///
    /// The configuration is invalid, or the socket cannot be opened. Unreachable seeds are not an error, because they
    /// may start later.
    pub async fn join(
        config: MembershipConfig,
        net: Arc<dyn Net>,
        clock: Clock,
    ) -> Result<Self, MembershipError> {
        config.check()?;
        let stats = Arc::new(GossipStats::default());
        let (socket, address) = open_socket(&config, &*net, clock, Arc::clone(&stats)).await?;
        let id = ChitchatId::new(config.me.id.as_str(), config.generation, address);
        let mut published: BTreeMap<_, _> = config.me.to_keys().into_iter().collect();
        published.insert(PACED, "1".to_owned());
        let outlet = socket.outlet();
        let gossip = Gossip::start(&config, id.clone(), &published, socket).await?;
        let mut me = config.me;
        me.gossip = address.to_string();
        me.generation = config.generation;
        info!(node = %me.id, %address, "joined gossip");

        let (view_sender, view) = watch::channel(Arc::new(ClusterView::new([me.clone()])));
        let (me, me_receiver) = watch::channel(me);
        let departed = DepartedNodes::default();
        let (excluded, excluded_receiver) = watch::channel(BTreeSet::new());
        let updater = Updater {
            id,
            gossip: gossip.clone(),
            outlet,
            interval: config.interval,
            margin: config.margin,
            pace: Pace::of(1, config.interval),
            schedule: Schedule::default(),
            members: Members::default(),
            me: me_receiver,
            published,
            view: view_sender,
            rebuilt_at: Instant::now(),
            departed: departed.clone(),
            excluded: excluded_receiver,
            stats: Arc::clone(&stats),
            names: NameOwners::new(Instant::now()),
            duplicates: DuplicateTracker::default(),
            objects: false,
            watches: false,
            oversized: false,
            logged: HashSet::new(),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(updater.run());
        let seeds = watch::Sender::new(config.seeds);
        let contact = seeds::contact(seeds.subscribe(), net, gossip.clone(), view.clone());
        tasks.spawn_boxed(contact);
        tasks.spawn_boxed(gossip.clone().log_failure());
        Ok(Self {
            me,
            view,
            departed,
            excluded,
            seeds,
            stats,
            gossip,
            address,
            interval: config.interval,
            secret: config.secret.clone(),
            _tasks: tasks,
        })
    }

    /// Returns a receiver for the latest view of the live nodes, which always includes this node.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// Changes this node's description; only the differences are sent. A value longer than
    /// [`VALUE_BYTES_MAX`](crate::node::VALUE_BYTES_MAX) is not sent, and the name, the generation and the
    /// gossip address cannot change.
    pub fn update(&self, change: impl FnOnce(&mut NodeInfo)) {
        self.me.send_if_modified(|me| {
            let mut changed = me.clone();
            change(&mut changed);
            changed.id.clone_from(&me.id);
            changed.gossip.clone_from(&me.gossip);
            changed.generation = me.generation;
            let differs = changed != *me;
            *me = changed;
            differs
        });
    }

    /// Checks whether an operator has [drained](NodeInfo::drained) this node.
    pub fn is_drained(&self) -> bool {
        self.me.borrow().drained
    }

    /// Returns the last descriptions of nodes that stopped responding in the last ten minutes, or that only other nodes
    /// can reach. The view is republished whenever one is added.
    pub fn departed(&self) -> Vec<NodeInfo> {
        self.departed.list()
    }

    /// Replaces the set of nodes that are left out of the view even though they gossip.
    pub fn exclude(&self, nodes: BTreeSet<NodeId>) {
        self.excluded.send_if_modified(|excluded| {
            let differs = *excluded != nodes;
            *excluded = nodes;
            differs
        });
    }

    /// Contacts another seed, now and periodically. It replaces the last one if there are [`SEEDS_MAX`].
    pub fn add_seed(&self, seed: String) {
        self.seeds.send_modify(|seeds| {
            seeds.truncate(SEEDS_MAX - 1);
            seeds.push(seed);
        });
    }

    /// Returns the gossip counters.
    pub fn stats(&self) -> Arc<GossipStats> {
        Arc::clone(&self.stats)
    }

    /// Returns the number that identifies the cluster in a visit of `doctor`.
    pub fn cluster_id(&self) -> u64 {
        self.secret.cluster_id()
    }

    /// Returns this node's advertised gossip address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the socket without notifying other nodes, because a new process now gossips for this node. The view stops
    /// changing.
    pub async fn stop_gossip(&self) {
        self.gossip.stop().await;
    }

    /// Tells the other nodes that this one is leaving, waits for two rounds, and stops gossip.
    pub async fn leave(self) {
        self.update(NodeInfo::set_leaving);
        sleep(2 * self.interval).await;
        self.gossip.stop().await;
        info!("left gossip");
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.gossip.0.abort();
    }
}

/// Opens the gossip socket. Also returns the address to advertise for it.
async fn open_socket(
    config: &MembershipConfig,
    net: &dyn Net,
    clock: Clock,
    stats: Arc<GossipStats>,
) -> Result<(SealedSocket, SocketAddr), MembershipError> {
    let bind = |source| MembershipError::Bind {
        at: config.listen,
        source,
    };
    let datagrams = net.datagrams(config.listen).await.map_err(bind)?;
    let address = advertised(&config.advertise, datagrams.local_addr(), net).await?;
    let secret = &config.secret;
    let name = &config.cluster_name;
    let socket = SealedSocket::new(datagrams, secret, name, clock, stats);
    Ok((socket, address))
}
