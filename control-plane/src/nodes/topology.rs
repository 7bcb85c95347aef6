//! The cluster topology: an immutable snapshot of all nodes and their locations, rebuilt on each change in gossip.
//!
//! Host names are resolved in the background, and no request waits for that: a snapshot is published with the addresses
//! known so far, and again when there are more.

pub(crate) mod geolocation;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use geo::GeoPoint;
use membership::{
    Membership,
    node::{NodeId, NodeInfo, Phase, Role},
    view::{ClusterView, DuplicateId},
};
use runtime::{net::Net, timer::TimeLimit};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::debug;
use wire::{LinkKind, NodeStatus, Place};

use self::geolocation::{Geolocator, configured_location, point_of};
use crate::nodes::steer::rank::PlacedNode;

/// How long a resolved address is cached before the name is looked up again.
const NAME_TTL: Duration = Duration::from_secs(60);
/// Maximum interval between snapshots, so that departed nodes are forgotten and names are resolved again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for resolving one name.
const RESOLVE_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
/// Maximum number of concurrent DNS lookups: a cluster of thousands of nodes must not flood its resolver.
const LOOKUPS_MAX: usize = 32;

/// All nodes and their locations.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    live: BTreeMap<NodeId, LocatedNode>,
    departed: Vec<LocatedNode>,
    duplicate_ids: Vec<DuplicateId>,
}

/// A node and its location.
#[derive(Clone, Debug)]
pub(crate) struct LocatedNode {
    node: Arc<NodeInfo>,
    location: Option<Place>,
    point: Option<GeoPoint>,
    region: String,
}

impl Topology {
    /// Locates all nodes. `address_of` returns the address of a host name, if it has been resolved.
    pub(crate) fn new(
        view: &ClusterView,
        departed: Vec<NodeInfo>,
        places: &Geolocator,
        address_of: impl Fn(&str) -> Option<IpAddr>,
    ) -> Self {
        let locate = |node: Arc<NodeInfo>| LocatedNode::new(node, places, &address_of);
        Self {
            live: view
                .nodes()
                .map(|node| (node.id.clone(), locate(node.clone())))
                .collect(),
            departed: departed
                .into_iter()
                .filter(|node| view.node(&node.id).is_none())
                .map(|node| locate(Arc::new(node)))
                .collect(),
            duplicate_ids: view.duplicate_ids().to_vec(),
        }
    }

    /// Returns the live node with this ID.
    pub(crate) fn live_node(&self, id: &NodeId) -> Option<&NodeInfo> {
        Some(&self.live.get(id)?.node)
    }

    /// Returns all live nodes.
    pub(crate) fn live_nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.live.values().map(|located| &*located.node)
    }

    /// Returns all live nodes with their locations, for ranking.
    pub(crate) fn placed_nodes(&self) -> impl Iterator<Item = PlacedNode<'_>> {
        self.live.values().map(LocatedNode::placed)
    }

    /// Returns the live or recently departed node with this ID.
    pub(crate) fn node(&self, id: &NodeId) -> Option<&NodeInfo> {
        let mut nodes = self.nodes().map(|(node, _)| node);
        nodes.find(|node| node.id == *id)
    }

    /// Returns the live edges.
    pub(crate) fn live_edges(&self) -> impl Iterator<Item = &NodeInfo> {
        self.live_nodes().filter(|node| node.role == Role::Edge)
    }

    /// Returns the live nodes that may lack a site's [required key](site::Site::required_key), with their
    /// generation of site keys.
    pub(crate) fn lacking_site_keys(&self) -> BTreeMap<NodeId, (Role, u32)> {
        let older = self
            .live_nodes()
            .filter(|node| node.site_keys < site::keys::newest_generation());
        older
            .map(|node| (node.id.clone(), (node.role, node.site_keys)))
            .collect()
    }

    /// Returns the live edges that are name servers.
    pub(crate) fn name_servers(&self) -> impl Iterator<Item = &NodeInfo> {
        self.live_edges()
            .filter(|edge| edge.steering.is_name_server())
    }

    /// Returns all live and recently departed nodes, each with whether it is alive.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&NodeInfo, bool)> {
        let alive = self.live_nodes().map(|node| (node, true));
        alive.chain((self.departed.iter()).map(|located| (&*located.node, false)))
    }

    /// Returns the IDs that are used by several live nodes.
    pub(crate) fn duplicate_ids(&self) -> &[DuplicateId] {
        &self.duplicate_ids
    }

    /// Returns the edges that stopped responding without announcing a shutdown.
    pub(crate) fn silent_edges(&self) -> impl Iterator<Item = &NodeId> {
        let nodes = self.departed.iter().map(|l| &l.node);
        nodes
            .filter(|node| node.role == Role::Edge && !node.is_leaving())
            .map(|node| &node.id)
    }

    /// Returns the URLs at which live nodes serve visitors over HTTPS.
    pub(crate) fn https_urls(&self) -> BTreeSet<String> {
        let urls = self.live_nodes().map(|node| &node.https);
        urls.filter(|url| !url.is_empty()).cloned().collect()
    }

    /// Returns the live edges that serve HTTPS, each with its version of the certificate set.
    pub(crate) fn https_edges(&self) -> Vec<(NodeId, u64)> {
        let edges = self.live_edges().filter(|node| !node.https.is_empty());
        edges
            .map(|node| (node.id.clone(), node.certificates_version))
            .collect()
    }

    /// Returns the status of all live nodes, then of the departed ones, each group sorted by name.
    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        let alive = self.live.values().map(|l| l.status(true));
        alive
            .chain(self.departed.iter().map(|l| l.status(false)))
            .collect()
    }

    /// Returns the number of nodes in each state.
    pub(crate) fn states(&self) -> [(&'static str, usize); 4] {
        let alive = |phase| self.live_nodes().filter(|node| node.phase == phase).count();
        [
            ("ready", alive(Phase::Ready)),
            ("starting", alive(Phase::Starting)),
            ("draining", alive(Phase::Draining)),
            ("departed", self.departed.len()),
        ]
    }
}

impl LocatedNode {
    /// Locates a node by its configured coordinates, or else by the first of its addresses with a known location.
    fn new(
        node: Arc<NodeInfo>,
        places: &Geolocator,
        address_of: impl Fn(&str) -> Option<IpAddr>,
    ) -> Self {
        let mut region = node.region.clone();
        let mut location = node.location.map(configured_location);
        for host in hosts_of(&node) {
            if location.is_some() && !region.is_empty() {
                break;
            }
            let Some(address) = host.parse().ok().or_else(|| address_of(host)) else {
                continue;
            };
            let known = places.locate(address);
            if region.is_empty() {
                region = known.region;
            }
            location = location.or(known.location);
        }
        Self {
            point: location.as_ref().and_then(point_of),
            node,
            location,
            region,
        }
    }

    fn placed(&self) -> PlacedNode<'_> {
        PlacedNode {
            node: &self.node,
            point: self.point,
            region: &self.region,
        }
    }

    fn status(&self, alive: bool) -> NodeStatus {
        let node = &self.node;
        NodeStatus {
            id: node.id.clone(),
            role: node.role,
            alive,
            phase: node.phase,
            region: self.region.clone(),
            location: self.location.clone(),
            http: node.http.clone(),
            https: node.https.clone(),
            peer: node.peer.clone(),
            load: node.load,
            sites_version: node.sites_version,
            certificates_version: node.certificates_version,
            purge_seq: node.purged.seq,
            clock_ahead_s: node.clock_ahead_s,
            drained: node.drained,
            link: Some(match node.key {
                Some(_) => LinkKind::Tls,
                None => LinkKind::Clear,
            }),
        }
    }
}

/// Returns a node's hosts, the best for geolocation first: peers and clients connect from outside, whereas gossip may
/// run through a tunnel.
fn hosts_of(node: &NodeInfo) -> impl Iterator<Item = &str> {
    let http = node.http.split_once("://").map_or("", |(_, rest)| rest);
    let http = http.split('/').next().unwrap_or_default();
    [node.peer.as_str(), http, node.gossip.as_str()]
        .into_iter()
        .map(host_of)
        .filter(|host| !host.is_empty() && !host.contains('{'))
}

/// Returns the names and addresses at which others reach a node, with `{host}` replaced by a site's `host`.
pub(crate) fn reachable_hosts(node: &NodeInfo, host: &str) -> BTreeSet<String> {
    let of_url = |url: &str| {
        let rest = url.split_once("://").map_or("", |(_, rest)| rest);
        let authority = rest.split('/').next().unwrap_or_default();
        authority.replace("{host}", host)
    };
    let authorities = [
        of_url(&node.http),
        of_url(&node.https),
        node.peer.clone(),
        node.gossip.clone(),
    ];
    let hosts = authorities.iter().map(|authority| host_of(authority));
    let hosts = hosts.filter(|host| !host.is_empty() && !host.starts_with('.'));
    let addresses = node.steering.addresses.iter().map(IpAddr::to_string);
    hosts.map(str::to_owned).chain(addresses).collect()
}

/// Extracts the host from `host`, `host:port`, `[v6]:port` or a bare IPv6 address, without brackets.
fn host_of(authority: &str) -> &str {
    if let Some(rest) = authority.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    match authority.rsplit_once(':') {
        Some((host, _)) if !host.contains(':') => host,
        _ => authority,
    }
}

/// Publishes a [`Topology`] periodically, and when the cluster view or a resolved address changes, until gossip stops.
pub(crate) async fn run(
    membership: Arc<Membership>,
    places: Arc<Geolocator>,
    net: Arc<dyn Net>,
    topology: watch::Sender<Arc<Topology>>,
) {
    let mut views = membership.view();
    let mut names = NameCache::new(net);
    loop {
        let view = views.borrow_and_update().clone();
        let departed = membership.departed();
        let new = Topology::new(&view, departed, &places, |host| names.address(host));
        topology.send_replace(Arc::new(new));
        names.start_lookups(&view);
        tokio::select! {
            changed = views.changed() => if changed.is_err() {
                return;
            },
            () = names.wait_for_change() => {}
            () = sleep(REFRESH_INTERVAL) => {}
        }
    }
}

/// The resolved addresses of host names.
struct NameCache {
    net: Arc<dyn Net>,
    /// The lookup results by name. Failures are cached too, so that they are not retried immediately.
    resolved: HashMap<String, (Option<IpAddr>, Instant)>,
    pending: HashSet<String>,
    lookups: JoinSet<(String, Option<IpAddr>)>,
}

impl NameCache {
    fn new(net: Arc<dyn Net>) -> Self {
        Self {
            net,
            resolved: HashMap::new(),
            pending: HashSet::new(),
            lookups: JoinSet::new(),
        }
    }

    fn address(&self, host: &str) -> Option<IpAddr> {
        self.resolved.get(host)?.0
    }

    /// Starts lookups for the view's host names that are new or expired, and forgets names that are no longer in it.
    fn start_lookups(&mut self, view: &ClusterView) {
        let named: BTreeSet<&str> = view
            .nodes()
            .flat_map(|node| hosts_of(node))
            .filter(|host| host.parse::<IpAddr>().is_err())
            .collect();
        self.resolved
            .retain(|host, _| named.contains(host.as_str()));
        for host in named {
            if self.lookups.len() >= LOOKUPS_MAX {
                return;
            }
            let known = self.resolved.get(host);
            let due = known.is_none_or(|(_, at)| at.elapsed() >= NAME_TTL);
            if due && self.pending.insert(host.to_owned()) {
                self.lookups
                    .spawn(look_up(self.net.clone(), host.to_owned()));
            }
        }
    }

    /// Waits until a lookup changes an address. Never returns if no lookup is left.
    async fn wait_for_change(&mut self) {
        while let Some(response) = self.lookups.join_next().await {
            let (host, address) = response.expect("a lookup neither panics nor is aborted");
            self.pending.remove(&host);
            let before = self.resolved.insert(host, (address, Instant::now()));
            if before.and_then(|(address, _)| address) != address {
                return;
            }
        }
        std::future::pending().await
    }
}

async fn look_up(net: Arc<dyn Net>, host: String) -> (String, Option<IpAddr>) {
    // The resolver needs a port, but it does not matter which.
    let address = match timeout(RESOLVE_TIMEOUT.get(), net.resolve(&format!("{host}:0"))).await {
        Ok(Ok(addresses)) => addresses.first().map(|a| a.ip().to_canonical()),
        Ok(Err(error)) => {
            debug!(host, %error, "name does not resolve");
            None
        }
        Err(_) => None,
    };
    (host, address)
}

#[cfg(test)]
mod tests {
    use membership::node::Role;

    use super::*;
    use crate::nodes::topology::geolocation::NetworkPlace;

    #[test]
    fn the_host_is_extracted_from_every_address_format() {
        for (text, host) in [
            ("edge:7947", "edge"),
            ("10.0.0.1:1", "10.0.0.1"),
            ("[2001:db8::1]:1", "2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
            ("edge", "edge"),
            ("", ""),
        ] {
            assert_eq!(host_of(text), host);
        }
    }

    #[test]
    fn reachable_hosts_include_all_advertised_addresses() {
        let mut node = NodeInfo::new("e".parse().unwrap(), Role::Edge);
        node.http = "http://{host}.fra.test:8080/".into();
        node.https = "https://192.0.2.1".into();
        node.gossip = "[2001:db8::1]:7946".into();
        let found = reachable_hosts(&node, "a.test");
        let expected = ["192.0.2.1", "2001:db8::1", "a.test.fra.test"];
        assert_eq!(found, expected.map(str::to_owned).into());
        assert_eq!(reachable_hosts(&node, "").len(), 2, "there is no site yet");
    }

    #[test]
    fn a_node_is_located_by_its_coordinates_or_its_first_known_address() {
        let places = Geolocator::new(
            vec![NetworkPlace {
                cidr: "10.7.0.0/16".parse().unwrap(),
                region: "lab".into(),
                latitude: Some(1.0),
                longitude: Some(2.0),
            }],
            Some(geo::GeoDb::built_in()),
        );
        let located = |peer: &str, http: &str, gossip: &str, at: Option<GeoPoint>| {
            let mut node = NodeInfo::new("e".parse().unwrap(), Role::Edge);
            node.peer = peer.into();
            node.http = http.into();
            node.gossip = gossip.into();
            node.location = at;
            let topology = Topology::new(&ClusterView::new([node]), vec![], &places, |host| {
                (host == "ams.test").then(|| [193, 0, 6, 139].into())
            });
            let status = topology.statuses().remove(0);
            let location = status.location;
            let source = location.as_ref().map_or("unknown", |p| p.source.as_str());
            (
                source.to_owned(),
                status.region,
                topology.placed_nodes().next().unwrap().point,
            )
        };
        let here = GeoPoint::new(5.0, 6.0);
        let (source, _, point) = located("ams.test:1", "", "", here);
        assert_eq!((source.as_str(), point), ("configured", here));
        assert_eq!(located("ams.test:1", "", "", None).0, "city");
        assert_eq!(
            located("other.test:1", "http://ams.test/", "", None).0,
            "city"
        );
        assert_eq!(
            located("192.168.0.1:1", "http://{host}:8081", "193.0.6.139:1", None).0,
            "city"
        );
        let (source, region, point) = located("10.7.1.1:1", "", "193.0.6.139:1", None);
        assert_eq!((source.as_str(), region.as_str()), ("configured", "lab"));
        assert_eq!(point, GeoPoint::new(1.0, 2.0));
        let (source, region, point) = located("", "", "127.0.0.1:1", None);
        assert_eq!(
            (source.as_str(), region.as_str(), point),
            ("unknown", "", None)
        );
    }

    #[test]
    fn departed_nodes_are_listed_until_they_return() {
        let node = |id: &str| NodeInfo::new(id.parse().unwrap(), Role::Edge);
        let places = Geolocator::new(vec![], None);
        let view = ClusterView::new([node("b"), node("a")]);
        let topology = Topology::new(&view, vec![node("a"), node("c")], &places, |_| None);
        let reported: Vec<_> = topology
            .statuses()
            .into_iter()
            .map(|s| (s.id.to_string(), s.alive))
            .collect();
        assert_eq!(
            reported,
            [("a".into(), true), ("b".into(), true), ("c".into(), false)]
        );
        assert_eq!(topology.states()[1], ("starting", 2));
        assert_eq!(topology.states()[3], ("departed", 1));
        assert!(topology.live_node(&"c".parse().unwrap()).is_none());
    }
}
