//! The shields of a key ([`cluster::placement`]): which of them a fill tries ([`ShieldRoute`]), and the highest level
//! that a fill may use, its *reach*. The messages are in [`protocol`](super::protocol).
//!
//! **Requests never form a cycle**: every fill has a [`Level`] and sends requests of lower levels only, and a request
//! may wait only for a fill whose reach is below the request's level ([`may_join`]). So the level falls along any chain
//! of requests and waiting fills, even if nodes disagree about which of them is the shield.

use std::time::Duration;

use cluster::{
    membership::{
        node::{NodeId, NodeInfo},
        view::ClusterView,
    },
    object::key::Key,
    placement::{self, SHIELDS_TRIED_MAX, routes::Routes},
    site::{Site, rules::Shield},
};
use serde::Serialize;
use tokio::time::Instant;

use super::Shields;
use crate::locked;

/// The level of a request in the shield hierarchy, or the highest level that a fill uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// A request to the origin, or to a holder's cache; such a fill waits for no other.
    Origin,
    /// A request to the cluster's first shield.
    Cluster,
    /// A request to the cluster's second shield, because the first failed or redirected. The second may itself be
    /// fetching from the first, for a visitor; this request then waits for that fill.
    ClusterNext,
    /// A request to the region's first shield.
    Region,
    /// A request to the region's second shield.
    RegionNext,
    /// A visitor's request.
    Client,
}

impl Level {
    /// Returns the value of the `level` query parameter.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Origin => "origin",
            Self::Cluster | Self::ClusterNext => "cluster",
            Self::Region | Self::RegionNext => "region",
            Self::Client => "client",
        }
    }

    /// Checks whether this level addresses a second shield.
    pub(super) fn is_next(self) -> bool {
        matches!(self, Self::ClusterNext | Self::RegionNext)
    }

    /// Parses the level from a request's query; `is_next` marks a request to a second shield. `None` if it is invalid.
    pub fn from_query(query: Option<&str>, is_next: bool) -> Option<Self> {
        match (query?, is_next) {
            ("level=region", false) => Some(Self::Region),
            ("level=region", true) => Some(Self::RegionNext),
            ("level=cluster", false) => Some(Self::Cluster),
            ("level=cluster", true) => Some(Self::ClusterNext),
            _ => None,
        }
    }
}

/// Checks whether a request of `level` may wait for a fill with the reach `reaches` (a [`Level`] as a number).
pub fn may_join(level: Level, reaches: u8) -> bool {
    reaches < level as u8
}

/// A shield to try.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ShieldTarget {
    /// The shield's node ID.
    pub id: NodeId,
    /// `host:port` of its peer listener, as reached from here.
    pub addr: String,
    /// The level of the request to the shield.
    pub level: Level,
    /// Whether the shield may redirect to the next one when it is overloaded.
    pub may_send_on: bool,
}

/// For which keys this node redirects to the second shield, because it is their first shield and overloaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpillFlags {
    /// Whether to redirect keys for which this node is the region's first shield.
    pub region: bool,
    /// Whether to redirect keys for which this node is the cluster's first shield.
    pub cluster: bool,
}

impl SpillFlags {
    /// Narrows the flags to one key, given this node's `rank` among the cluster's shields: first (0), second (1) or
    /// none. A cluster shield does not redirect because of its region's load: the region's next shield could then use
    /// only this node, and would fetch the key as well.
    #[must_use]
    fn of_key(self, rank: Option<usize>) -> Self {
        let region = match rank {
            Some(0) => self.cluster,
            Some(_) => false,
            None => self.region,
        };
        Self { region, ..self }
    }
}

/// After an overload, keep redirecting for this long, until the second shield's digest lists what it fetched. Otherwise
/// a key would have two shields at once.
const SPILL_DURATION: Duration = Duration::from_secs(10);

/// Until when this overloaded node redirects requests to the second shield, as a regional and as a cluster shield.
#[derive(Debug, Default)]
pub(super) struct SpillDeadlines([Option<Instant>; 2]);

impl SpillDeadlines {
    /// Returns for which keys to redirect now. `is_overloaded`: whether the region's and the cluster's keys overload
    /// this node.
    fn now(&mut self, is_overloaded: [bool; 2], now: Instant) -> SpillFlags {
        for (until, is_overloaded) in self.0.iter_mut().zip(is_overloaded) {
            if is_overloaded {
                *until = Some(now + SPILL_DURATION);
            }
        }
        let [region, cluster] = self.0.map(|until| until.is_some_and(|until| now < until));
        SpillFlags { region, cluster }
    }
}

/// The shields that a fill tries in order, before the origin.
pub type ShieldRoute = Vec<ShieldTarget>;

/// Returns the highest level on a route.
pub fn reach(route: &[ShieldTarget]) -> Level {
    route
        .iter()
        .map(|shield| shield.level)
        .max()
        .unwrap_or(Level::Origin)
}

/// A shield to try, without its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The level of the request to the shield.
    pub level: Level,
    /// The shield's node ID.
    pub id: NodeId,
    /// Whether the shield may redirect to the next one.
    pub may_redirect: bool,
}

/// Returns the shields that `me` tries before the origin, for a request of `level`. `region` and `cluster` are the
/// key's shields, in order of rank.
///
/// Only the first shield may redirect, to the second, so that one node decides which edge fetches a key.
pub fn steps(
    level: Level,
    shield: Shield,
    me: &NodeId,
    region: &[NodeId],
    cluster: &[NodeId],
    spilling: SpillFlags,
) -> Vec<Step> {
    let regional = shield != Shield::None && level > Level::RegionNext;
    let global = matches!(shield, Shield::Cluster | Shield::Auto) && level > Level::ClusterNext;
    let is_end = global && cluster.first() == Some(me);
    let mut route: Vec<Step> = Vec::new();
    // One shield for each level: [`SHIELDS_TRIED_MAX`].
    for (is_used, levels, shields, spills) in [
        // The cluster's first shield uses no regional shield: every route ends there, or at the cluster's second
        // shield.
        (
            regional && !is_end,
            [Level::Region, Level::RegionNext] as [_; SHIELDS_TRIED_MAX],
            region,
            spilling.region,
        ),
        (
            global,
            [Level::Cluster, Level::ClusterNext],
            cluster,
            spilling.cluster,
        ),
    ] {
        for (turn, (id, level)) in shields.iter().zip(levels).enumerate() {
            if id == me {
                if turn == 0 && spills {
                    continue;
                } else {
                    // This node is the next shield in rank, so it fetches the object itself.
                    break;
                }
            }
            if is_used && !route.iter().any(|step| step.id == *id) {
                route.push(Step {
                    level,
                    id: id.clone(),
                    may_redirect: turn == 0 && shields.len() > 1,
                });
            }
        }
    }
    route
}

impl Shields {
    /// Returns the shields that this node tries in order for `key`, before the origin, to serve a request of `level`.
    pub fn route(&self, site: &Site, key: Key, level: Level) -> ShieldRoute {
        let peers = &self.peers;
        if !self.is_enabled || !peers.is_enabled() || level <= Level::ClusterNext {
            return ShieldRoute::new();
        }
        let view = peers.view();
        let [region, cluster] = self.shields_of(&view, site, key);
        let names = |shields: &[&'_ NodeInfo]| shields.iter().map(|node| node.id.clone()).collect();
        let spilling = self.spilling(&region, &cluster);
        let region: Vec<_> = names(&region);
        let cluster: Vec<_> = names(&cluster);
        steps(
            level,
            site.shield(),
            peers.me(),
            &region,
            &cluster,
            spilling,
        )
        .into_iter()
        .filter_map(|step| {
            // Skip a shield without a public key, because it would get the visitor's request unencrypted.
            let node = view.node(&step.id);
            let node = node.filter(|node| node.key.is_some() || !peers.can_sign())?;
            Some(ShieldTarget {
                addr: peers.address(node).to_owned(),
                id: step.id,
                level: step.level,
                may_send_on: step.may_redirect,
            })
        })
        .collect()
    }

    /// Checks whether to redirect a request of `level` for `key` to the next shield, because this node is the first
    /// shield and overloaded.
    pub fn should_redirect(&self, site: &Site, key: Key, level: Level) -> bool {
        let view = self.peers.view();
        let [region, cluster] = self.shields_of(&view, site, key);
        let spilling = self.spilling(&region, &cluster);
        let (shields, spills) = match level {
            Level::Region => (region, spilling.region),
            Level::Cluster => (cluster, spilling.cluster),
            _ => return false,
        };
        spills
            && shields
                .first()
                .is_some_and(|first| first.id == *self.peers.me())
    }

    /// Returns the measured routes to the origin of `site`, if it has `shield = "auto"`.
    pub(super) fn routes<'a>(&self, view: &'a ClusterView, site: &Site) -> Option<Routes<'a>> {
        let is_routed = self.is_enabled && site.shield() == Shield::Auto;
        let me = view.node(self.peers.me()).filter(|_| is_routed)?;
        let nodes = view.nodes_for(site);
        let label = placement::origin_label(site)?;
        let routes = |distance: &dyn Fn(&NodeId) -> _| Routes::new(me, nodes, &label, distance);
        Some((self.peers.health().with_distances(routes)).with_tunnel(site.has_tunnel()))
    }

    /// Returns the edges that make the last hop from this node to the origin of `site`, which may include this node.
    pub fn last_hops(&self, site: &Site) -> Vec<NodeId> {
        let view = self.peers.view();
        let nodes = match self.routes(&view, site) {
            Some(routes) => routes.last_hops().iter().map(|hop| hop.node).collect(),
            None => placement::near_origin(&site.name, view.nodes_for(site)),
        };
        nodes.into_iter().map(|node| node.id.clone()).collect()
    }

    /// Checks whether this node should send an uncacheable request of the edge `requester` to the origin, because it is
    /// clearly nearer.
    pub fn relays_for(&self, site: &Site, requester: &NodeId) -> bool {
        let view = self.peers.view();
        self.routes(&view, site)
            .is_some_and(|routes| routes.is_relay_for(requester))
    }

    /// Returns for which keys this node now redirects, given the load of one key's shields.
    fn spilling(&self, region: &[&NodeInfo], cluster: &[&NodeInfo]) -> SpillFlags {
        let is_overloaded =
            [region, cluster].map(|shields| placement::is_overloaded(self.peers.me(), shields));
        let mut until = locked(&self.spilling);
        let mut shields = cluster.iter().take(SHIELDS_TRIED_MAX);
        let rank = shields.position(|shield| shield.id == *self.peers.me());
        until.now(is_overloaded, Instant::now()).of_key(rank)
    }

    /// Returns the shields of `key` for this node's region and for the cluster; empty if the site does not use them.
    pub(super) fn shields_of<'a>(
        &self,
        view: &'a ClusterView,
        site: &Site,
        key: Key,
    ) -> [Vec<&'a NodeInfo>; 2] {
        let nodes = || view.nodes_for(site);
        let region = view.node(self.peers.me()).map_or("", |me| &me.region);
        match site.shield() {
            Shield::Auto => self
                .routes(view, site)
                .map(|routes| routes.shields(key))
                .unwrap_or_default(),
            Shield::None => [vec![], vec![]],
            Shield::Region => [placement::region_shields(key, region, nodes()), vec![]],
            Shield::Cluster => [
                placement::region_shields(key, region, nodes()),
                placement::cluster_shields(key, &site.name, nodes()),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use cluster::membership::node::{Phase, Role};
    use http::{HeaderMap, Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use tokio::sync::watch;

    use super::*;
    use crate::{
        peers::PeerError,
        scripted::{RecordedEvents, serving, shield_request, upstream},
        shield::protocol::{Frame, OriginFailure, OriginFault, Refusal, ShieldRequest},
    };

    fn ids(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    /// Returns the route as `level:name` words.
    fn route_text(
        level: Level,
        shield: Shield,
        me: &str,
        region: &[&str],
        cluster: &[&str],
        spilling: SpillFlags,
    ) -> String {
        let region = ids(region);
        let cluster = ids(cluster);
        let route = steps(
            level,
            shield,
            &me.parse().unwrap(),
            &region,
            &cluster,
            spilling,
        );
        let words: Vec<String> = route
            .iter()
            .map(|step| {
                let next = if step.level.is_next() { "-next" } else { "" };
                format!("{}{next}:{}", step.level.as_str(), step.id)
            })
            .collect();
        words.join(" ")
    }

    const CALM: SpillFlags = SpillFlags {
        region: false,
        cluster: false,
    };
    const BUSY: SpillFlags = SpillFlags {
        region: true,
        cluster: true,
    };

    #[test]
    fn the_route_depends_on_the_fill_level_and_shield_mode() {
        let region = ["a", "b", "c", "d"];
        let cluster = ["x", "a", "y"];
        for (level, shield, me, expected) in [
            (Level::Client, Shield::None, "d", ""),
            (Level::Client, Shield::Region, "d", "region:a region-next:b"),
            // The first shield goes straight to the origin, and the second shield tries only the first.
            (Level::Client, Shield::Region, "a", ""),
            (Level::Client, Shield::Region, "b", "region:a"),
            (
                Level::Client,
                Shield::Cluster,
                "d",
                "region:a region-next:b cluster:x",
            ),
            (Level::Client, Shield::Cluster, "a", "cluster:x"),
            (Level::Client, Shield::Cluster, "b", "region:a cluster:x"),
            (Level::Client, Shield::Cluster, "x", ""),
            (
                Level::Client,
                Shield::Cluster,
                "y",
                "region:a region-next:b cluster:x",
            ),
            (Level::Region, Shield::Region, "a", ""),
            // The requester wrongly takes this node for the region's shield. It still asks no other regional shield.
            (Level::Region, Shield::Region, "d", ""),
            (Level::Region, Shield::Cluster, "a", "cluster:x"),
            (
                Level::Region,
                Shield::Cluster,
                "d",
                "cluster:x cluster-next:a",
            ),
            (Level::Region, Shield::Cluster, "x", ""),
            (Level::Cluster, Shield::Cluster, "x", ""),
            (Level::Cluster, Shield::Cluster, "d", ""),
            (Level::Cluster, Shield::Region, "d", ""),
        ] {
            let route = route_text(level, shield, me, &region, &cluster, CALM);
            assert_eq!(route, expected, "{level:?} {shield:?} {me}");
        }
        let nobody = |spilling| route_text(Level::Client, Shield::Cluster, "a", &[], &[], spilling);
        assert_eq!((nobody(CALM), nobody(BUSY)), (String::new(), String::new()));
    }

    /// An overloaded first shield fetches through the second one, and redirects others to it.
    #[test]
    fn overloaded_first_shield_fetches_through_the_second() {
        let region = ["a", "b", "c", "d"];
        let cluster = ["x", "a", "y"];
        for (level, shield, me, expected) in [
            (Level::Client, Shield::Region, "a", "region-next:b"),
            (Level::Client, Shield::Region, "b", "region:a"),
            (Level::Client, Shield::Region, "d", "region:a region-next:b"),
            (Level::Client, Shield::Cluster, "x", "cluster-next:a"),
            (Level::Region, Shield::Cluster, "x", "cluster-next:a"),
            (
                Level::Client,
                Shield::Cluster,
                "a",
                "region-next:b cluster:x",
            ),
            (Level::Region, Shield::Region, "a", ""),
            (Level::Cluster, Shield::Cluster, "x", ""),
        ] {
            let route = route_text(level, shield, me, &region, &cluster, BUSY);
            assert_eq!(route, expected, "{level:?} {shield:?} {me}");
        }
        // A single shield has none to redirect to.
        let alone = |me| route_text(Level::Client, Shield::Region, me, &["a"], &[], BUSY);
        assert_eq!((alone("a"), alone("b")), (String::new(), "region:a".into()));
        let [d, alone] = [&["a", "b", "d"][..], &["a"]].map(|region| {
            let region = ids(region);
            let me = "d".parse().unwrap();
            let route = steps(Level::Client, Shield::Region, &me, &region, &[], BUSY);
            route
                .iter()
                .map(|step| step.may_redirect)
                .collect::<Vec<_>>()
        });
        assert_eq!((d, alone), (vec![true, false], vec![false]));
    }

    #[test]
    fn a_busy_shield_keeps_redirecting_for_a_while() {
        let mut until = SpillDeadlines::default();
        let start = Instant::now();
        let mut at =
            |ms, is_overloaded| until.now(is_overloaded, start + Duration::from_millis(ms));
        let only_region = SpillFlags {
            region: true,
            cluster: false,
        };
        assert_eq!(at(0, [false, false]), CALM);
        assert_eq!(at(10, [true, false]), only_region);
        assert_eq!(at(5_000, [true, false]), only_region);
        assert_eq!(at(14_999, [false, false]), only_region);
        assert_eq!(at(15_000, [false, false]), CALM);
        assert_eq!(at(15_001, [true, true]), BUSY);
    }

    #[test]
    fn cluster_shields_ignore_regional_overload() {
        for (region, cluster) in [(true, false), (false, true)] {
            let spilling = SpillFlags { region, cluster };
            assert_eq!(spilling.of_key(None), spilling);
            assert_eq!(spilling.of_key(Some(0)), if cluster { BUSY } else { CALM });
            assert!(!spilling.of_key(Some(1)).region);
        }
    }

    /// The level falls with every request and with every fill that is waited for, even if nodes
    /// disagree about which of them is the shield.
    #[test]
    fn level_decreases_along_every_route() {
        let levels = [
            Level::Origin,
            Level::Cluster,
            Level::ClusterNext,
            Level::Region,
            Level::RegionNext,
            Level::Client,
        ];
        let views: [&[&str]; 4] = [&["a", "b"], &["b", "a"], &["c"], &[]];
        for level in levels {
            for shield in [Shield::None, Shield::Region, Shield::Cluster] {
                for (region, cluster, me) in views.iter().flat_map(|r| {
                    let with = |c| ["a", "b", "d"].map(|me| (*r, c, me));
                    views.iter().flat_map(move |c| with(*c))
                }) {
                    let [calm, busy] = [CALM, BUSY]
                        .map(|spilling| route_text(level, shield, me, region, cluster, spilling));
                    for (route, word) in [&calm, &busy]
                        .into_iter()
                        .flat_map(|route| route.split_whitespace().map(move |word| (route, word)))
                    {
                        let requested = word.split(':').next().unwrap();
                        let first = requested.strip_suffix("-next").unwrap_or(requested);
                        let query = format!("level={first}");
                        let requested = Level::from_query(Some(&query), requested != first);
                        assert!(
                            requested.unwrap() < level,
                            "{level:?} {shield:?} {me}: {route}"
                        );
                        assert!(!word.ends_with(&format!(":{me}")), "{route}");
                    }
                }
            }
            for reaches in levels {
                assert_eq!(may_join(level, reaches as u8), reaches < level);
            }
        }
        assert!(!may_join(Level::Region, u8::MAX));
        for query in [None, Some("level=origin"), Some("level=client"), Some("")] {
            assert_eq!(Level::from_query(query, false), None);
        }
    }

    fn node(name: &str, region: &str, addr: &str) -> NodeInfo {
        let mut node = NodeInfo::new(name.parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        node.region = region.into();
        node.peer = addr.into();
        node
    }

    fn shields(nodes: Vec<NodeInfo>, events: Arc<RecordedEvents>) -> Shields {
        let view = watch::channel(Arc::new(ClusterView::new(nodes))).1;
        upstream("edge-1".parse().unwrap(), view, events).shields
    }

    #[tokio::test]
    async fn route_has_regional_shields_before_cluster_shields() {
        let mut nodes: Vec<_> = (1..=3)
            .map(|n| node(&format!("edge-{n}"), "eu", ""))
            .collect();
        nodes.extend((4..=6).map(|n| node(&format!("edge-{n}"), "us", "")));
        let shields = shields(nodes, Arc::default());
        let mut site = Site::new("www", &["www.test"], &["http://origin.test"]);
        let mut own = 0;
        let mut far = 0;
        for number in 0..200_u64 {
            let key = Key::of(&[&number.to_le_bytes()]);
            site.shield = Some(Shield::Region);
            let region = shields.route(&site, key, Level::Client);
            let all = |route: &ShieldRoute, ids: &[&str]| {
                route.iter().all(|h| ids.contains(&h.id.as_str()))
            };
            assert!(all(&region, &["edge-2", "edge-3"]), "{region:?}");
            own += usize::from(region.is_empty());
            site.shield = Some(Shield::Cluster);
            let cluster = shields.route(&site, key, Level::Client);
            far += usize::from(cluster.iter().any(|shield| shield.level == Level::Cluster));
            let report = shields.report(&site, key);
            assert_eq!((report.region.len(), report.cluster.len()), (3, 5));
            assert_eq!(report.asked, cluster);
            site.shield = Some(Shield::None);
            assert!(shields.route(&site, key, Level::Client).is_empty());
        }
        // This node is the shield for about a third of the keys; for about half, the cluster's shield is in the other
        // region.
        assert!((40..100).contains(&own), "{own}");
        assert!((60..160).contains(&far), "{far}");
    }

    #[tokio::test]
    async fn a_failing_shield_is_ejected_but_not_for_a_failing_origin() {
        let failure = OriginFailure::new(OriginFault::Unreachable, "refused".into(), None);
        let failed = Frame::Refused(Refusal::OriginFailed(failure));
        for (frame, result, ejected) in [
            (Some(failed), "origin_failed", false),
            (Some(Frame::Refused(Refusal::Crossed)), "crossed", false),
            (None, "closed_early", true),
        ] {
            let mut bytes = BytesMut::new();
            frame
                .iter()
                .for_each(|frame| frame.write(&mut bytes).unwrap());
            let bytes = bytes.freeze();
            let server = serving(move |_: Request<Incoming>| {
                let bytes = bytes.clone();
                async move { Response::new(Full::from(bytes)) }
            })
            .await;
            let events = Arc::<RecordedEvents>::default();
            let shield = node("edge-2", "", &server.address());
            let shields = shields(vec![node("edge-1", "", ""), shield], events.clone());
            let site = Site::new("www", &["www.test"], &["http://origin.test"]);
            let key = (0..)
                .map(Key)
                .find(|key| !shields.route(&site, *key, Level::Client).is_empty());
            let key = key.unwrap();
            let route = shields.route(&site, key, Level::Client);
            let headers = HeaderMap::new();
            let wanted = ShieldRequest {
                key,
                ..shield_request(&headers)
            };
            let told = shields.fill(&route[0], wanted).await;
            assert_eq!(told.is_err(), ejected);
            assert_eq!(events.of(&format!("edge-2 {result}")), 1);
            assert_eq!(shields.peers.report()[0].ejected, ejected);
            if ejected {
                let again = shields.fill(&route[0], wanted).await;
                assert_eq!(again.unwrap_err(), PeerError::Ejected);
            }
        }
    }
}
