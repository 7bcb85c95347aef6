//! The other edges of the cluster. [`Peers`] knows which of them advertise an object, how near and how healthy they
//! are, and requests objects from them. Each layer imports only from those listed after it:
//!
//! - [`fetch`] requests an object from the peers that [`selection`] picks, unless [`order`] prefers the origin;
//!   [`authors`] verifies the object's author;
//! - [`warm_links`] keeps connections ready, and [`queue_owners`] finds the queues of origins;
//! - [`digests`], [`probe`] and [`ranking`] gather data about each peer;
//! - [`hold`] is the wire protocol, and [`pieces`] reads and verifies its response bodies;
//! - [`request`] records the result of each request, and [`hang_detection`] ends the wait for a hung peer;
//! - [`client`] signs and sends requests;
//! - [`health`] is the state of each peer, and [`digest_accuracy`] decides whether its digest is trusted;
//! - [`lateness`] decides when a response is late;
//! - [`headers`] and [`error`].

mod allowance;
mod authors;
mod client;
pub mod digest_accuracy;
pub mod digests;
mod error;
mod fetch;
mod hang_detection;
mod headers;
pub mod health;
mod hold;
mod lateness;
pub mod order;
mod origin_probes;
mod pieces;
mod probe;
mod purges;
mod queue_owners;
pub mod ranking;
mod report;
mod request;
pub mod selection;
mod uplink;
pub mod warm_links;

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use crypto::identity::NodeKey;
use membership::{
    node::{NodeId, NodeInfo, ROUND_TRIPS_MAX, Role},
    proximity::NetworkPath,
    view::ClusterView,
};
use object::{digest::Digest, key::Key};
use tokio::{sync::watch, task::JoinHandle};
use wire::PeersResponse;

use self::{
    authors::Authors,
    digests::{DigestPuller, Digests},
    health::Health,
    order::OriginTimes,
    ranking::PeerDistance,
};
pub(crate) use self::{
    client::PeerClient,
    hang_detection::CHECK_INTERVAL,
    headers::{is_impersonal, may_reach_peers},
    lateness::{probe_after, unresponsive_after},
    pieces::{BodyReader, PieceRun},
    request::PeerRequest,
};
pub use self::{
    error::PeerError,
    fetch::{FIRST_PIECES, NO_PIECES},
    headers::{
        AUTHORS_HEADER, HOST_HEADER, PORT_HEADER, RESULT_HEADER, SCHEME_HEADER, SITE_HEADER,
        TARGET_HEADER, WantedPieces, encode_manifest_prefix, set_age, url_headers, wanted_pieces,
    },
    hold::PeerObject,
    pieces::PieceStream,
    report::AvoidedPeer,
};
use crate::{control_plane::ControlPlanes, events::Events, placement::routes::TOLERANCE_MS};

/// The other edges of the cluster. Clones share everything.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    me: NodeId,
    view: watch::Receiver<Arc<ClusterView>>,
    /// Addresses of peer listeners that differ from those in the view.
    address_overrides: Arc<HashMap<NodeId, String>>,
    /// The client; `None` if this node has no cluster secret, and so uses no peers.
    client: Option<PeerClient>,
    authors: Authors,
    digests: Digests,
    /// The number of key lookups in digests.
    lookups: AtomicU64,
    health: Arc<Health>,
    /// The peers that requests are waiting for, each with the time for which it has been watched.
    watched: Mutex<HashMap<NodeId, watch::Sender<Duration>>>,
    ranking: Arc<ArcSwapOption<PeersResponse>>,
    data_dir: PathBuf,
    /// Average size in bytes of objects fetched from peers, counting only the pieces that a first request can return.
    average_bytes: Mutex<f64>,
    origin_times: OriginTimes,
    events: Arc<dyn Events>,
}

/// This node's ID, and the key with which it signs objects, if it has one.
pub(crate) struct Identity {
    pub me: NodeId,
    pub key: Option<NodeKey>,
}

impl Peers {
    /// Creates the peers of `me` in `view`. `address_overrides` overrides peer listener addresses in the view, and
    /// `data_dir` stores the last ranking.
    pub(crate) fn new(
        Identity { me, key }: Identity,
        view: watch::Receiver<Arc<ClusterView>>,
        address_overrides: HashMap<NodeId, String>,
        client: Option<PeerClient>,
        data_dir: PathBuf,
        events: Arc<dyn Events>,
    ) -> Self {
        let health = client.as_ref().map(|client| client.health.clone());
        Self(Arc::new(Inner {
            authors: Authors::new(me.clone(), key, view.clone()),
            me,
            view,
            address_overrides: Arc::new(address_overrides),
            client,
            digests: Digests::default(),
            lookups: AtomicU64::new(0),
            health: health.unwrap_or_default(),
            watched: Mutex::default(),
            ranking: Arc::default(),
            data_dir,
            average_bytes: Mutex::default(),
            origin_times: OriginTimes::default(),
            events,
        }))
    }

    /// Starts the tasks that keep digests, round trips and the ranking current, each with its name.
    pub(crate) fn spawn(&self, planes: &ControlPlanes) -> Vec<(&'static str, JoinHandle<()>)> {
        let inner = &*self.0;
        let mut tasks = Vec::new();
        if let Some(client) = &inner.client {
            let peers = self.clone();
            let puller = DigestPuller {
                nearest: Arc::new(move || peers.nearest()),
                digests: inner.digests.clone(),
                client: client.clone(),
                me: inner.me.clone(),
                view: inner.view.clone(),
                address_overrides: inner.address_overrides.clone(),
                bytes_max: digests::memory_share(),
                events: inner.events.clone(),
            };
            tasks.push(("digests", runtime::spawn(puller.run())));
            let probing = probe::probe(self.clone(), client.clone());
            tasks.push(("probe", runtime::spawn(probing)));
            tasks.push(("authors", runtime::spawn(inner.authors.clone().follow())));
        }
        if planes.is_configured() {
            let follow = ranking::follow_ranking(
                planes.clone(),
                inner.me.clone(),
                inner.data_dir.clone(),
                inner.ranking.clone(),
            );
            tasks.push(("ranking", runtime::spawn(follow)));
        }
        tasks
    }

    /// Returns this node's ID.
    pub fn me(&self) -> &NodeId {
        &self.0.me
    }

    /// Returns the current cluster view.
    pub fn view(&self) -> Arc<ClusterView> {
        self.0.view.borrow().clone()
    }

    /// Subscribes to the cluster view.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.0.view.clone()
    }

    /// Checks whether this node can send requests to peers.
    pub fn is_enabled(&self) -> bool {
        self.0.client.is_some()
    }

    /// Returns the newest round-trip times in milliseconds, as many as fit into gossip.
    pub fn round_trips(&self) -> BTreeMap<NodeId, f64> {
        self.0.health.round_trips(ROUND_TRIPS_MAX)
    }

    /// Returns the shortest recent round trip to `peer` in milliseconds, or the average until that is known.
    pub fn distance_ms(&self, peer: &NodeId) -> Option<f64> {
        self.0.health.with(peer, |health| {
            health.distance_ms().or_else(|| health.round_trip_ms())
        })
    }

    /// Returns the other serving edges in `region` that do not advertise `key`, with their addresses.
    pub fn edges_without(&self, key: Key, region: &str) -> Vec<(NodeId, String)> {
        let digests = self.digests();
        let view = self.view();
        let lacking = view.nodes().filter(|node| {
            node.serves_peers()
                && node.region == region
                && node.id != self.0.me
                && !advertises(&digests, &node.id, key)
        });
        lacking
            .map(|node| (node.id.clone(), self.address(node).to_owned()))
            .collect()
    }

    /// Returns edges that are far from every copy of `key` and from each other, with their addresses. This node, the
    /// nodes in `holders` and those whose digests list the key have copies. Only peers with a known digest count.
    pub fn edges_far_from_copies(&self, key: Key, holders: &[&NodeId]) -> Vec<(NodeId, String)> {
        let digests = self.digests();
        let view = self.view();
        let known = view
            .nodes()
            .filter(|node| node.serves_peers() && digests.contains_key(&node.id));
        let (mut covered, mut lacking): (Vec<_>, Vec<_>) = known
            .partition(|node| holders.contains(&&node.id) || advertises(&digests, &node.id, key));
        self.0.health.with_distances(|distance| {
            lacking.retain(|node| distance(&node.id).is_some_and(|ms| ms > TOLERANCE_MS));
        });
        let mut far = Vec::new();
        for node in lacking {
            if covered
                .iter()
                .all(|other| NetworkPath::between(node, other).cost().0 > TOLERANCE_MS)
            {
                far.push((node.id.clone(), self.address(node).to_owned()));
                covered.push(node);
            }
        }
        far
    }

    /// Returns the client, if this node may send requests to peers.
    pub(crate) fn client(&self) -> Result<&PeerClient, PeerError> {
        self.0.client.as_ref().ok_or(PeerError::Denied)
    }

    /// Counts the `result` of a request to `peer`.
    pub(crate) fn count_result(&self, peer: &NodeId, result: &'static str) {
        self.0.events.peer_result(peer, result);
    }

    /// Returns a snapshot of all peers' digests.
    pub(crate) fn digests(&self) -> Arc<HashMap<NodeId, Arc<Digest>>> {
        self.0.digests.load()
    }

    /// Checks whether any peer's digest lists `key`.
    pub fn is_listed(&self, key: Key) -> bool {
        self.0.lookups.fetch_add(1, Ordering::Relaxed);
        self.digests().values().any(|digest| digest.contains(key))
    }

    /// Checks whether the digest of `peer` lists `key`.
    pub fn is_listed_by(&self, peer: &NodeId, key: Key) -> bool {
        advertises(&self.digests(), peer, key)
    }

    /// Returns the health of all peers.
    pub(crate) fn health(&self) -> &Health {
        &self.0.health
    }

    /// Returns the `host:port` at which this node reaches the peer listener of `node`.
    pub(crate) fn address<'a>(&'a self, node: &'a NodeInfo) -> &'a str {
        self.0.address_overrides.get(&node.id).unwrap_or(&node.peer)
    }

    /// Returns all other edges, by rank. The cost grows with the cluster: use it for reports and rare tasks, not for
    /// every miss.
    fn ranked_peers(&self) -> Vec<PeerDistance> {
        let view = self.view();
        ranking::order(
            self.0.ranking.load().as_deref(),
            &self.own_node(&view),
            &view,
            &self.0.health.round_trips(usize::MAX),
        )
    }

    /// Returns the peers that advertise `key`, unsorted. The cost does not grow with the cluster.
    fn ranked_holders(
        &self,
        digests: &HashMap<NodeId, Arc<Digest>>,
        key: Key,
    ) -> Vec<PeerDistance> {
        let view = self.view();
        let me = self.own_node(&view);
        let ranking = self.0.ranking.load();
        let claiming = digests.iter().filter(|(_, digest)| digest.contains(key));
        claiming
            .filter_map(|(id, _)| view.node(id))
            .map(|peer| {
                let ranked = ranking::rank_of(ranking.as_deref(), &me.id, &peer.id);
                let measured = self.0.health.round_trip_ms(&peer.id);
                ranking::measure_distance(ranked, &me, peer, measured)
            })
            .collect()
    }

    /// Returns this node's own entry in the view.
    fn own_node(&self, view: &ClusterView) -> Arc<NodeInfo> {
        let placeholder = || Arc::new(NodeInfo::new(self.0.me.clone(), Role::Edge));
        view.node(&self.0.me).cloned().unwrap_or_else(placeholder)
    }

    /// Returns all other edges, nearest first.
    pub fn nearest(&self) -> Vec<NodeId> {
        let mut peers = self.ranked_peers();
        peers.sort_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms));
        peers.into_iter().map(|p| p.node.id.clone()).collect()
    }
}

/// Checks whether the digest of `peer` lists `key`.
pub(crate) fn advertises(digests: &HashMap<NodeId, Arc<Digest>>, peer: &NodeId, key: Key) -> bool {
    digests.get(peer).is_some_and(|digest| digest.contains(key))
}
