//! The shields of a key ([`crate::placement`]): which of them a fill tries ([`ShieldRoute`]), and the highest level
//! that a fill may use, its *reach*. The messages are in [`protocol`](super::protocol).
//!
//! **Requests never form a cycle**: every fill has a [`Level`] and sends requests of lower levels only, and a request
//! may wait only for a fill whose reach is below the request's level ([`may_join`]). So the level falls along any chain
//! of requests and waiting fills, even if nodes disagree about which of them is the shield.

use membership::{
    node::{NodeId, NodeInfo},
    view::ClusterView,
};
use object::key::Key;
use serde::Serialize;
use site::rules::Shield;

use super::Shields;
use crate::{
    origin::SiteOrigins,
    placement::{self, SHIELDS_TRIED_MAX, routes::Routes},
};

/// The level of a request in the shield hierarchy, or the highest level that a fill uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// A request to the origin, or to a holder's cache; such a fill waits for no other.
    Origin,
    /// A request to the cluster's first shield.
    Cluster,
    /// A request to the cluster's second shield, because the first failed. The second may itself be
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
}

/// Returns the shields that `me` tries before the origin, for a request of `level`. `region` and `cluster` are the
/// key's shields, in order of rank.
pub fn steps(
    level: Level,
    shield: Shield,
    me: &NodeId,
    region: &[NodeId],
    cluster: &[NodeId],
) -> Vec<Step> {
    let regional = shield != Shield::None && level > Level::RegionNext;
    let global = matches!(shield, Shield::Cluster | Shield::Auto) && level > Level::ClusterNext;
    let is_end = global && cluster.first() == Some(me);
    let mut route: Vec<Step> = Vec::new();
    // One shield for each level: [`SHIELDS_TRIED_MAX`].
    for (is_used, levels, shields) in [
        // The cluster's first shield uses no regional shield: every route ends there, or at the cluster's second
        // shield.
        (
            regional && !is_end,
            [Level::Region, Level::RegionNext] as [_; SHIELDS_TRIED_MAX],
            region,
        ),
        (global, [Level::Cluster, Level::ClusterNext], cluster),
    ] {
        for (id, level) in shields.iter().zip(levels) {
            if id == me {
                // This node is the next shield in rank, so it fetches the object itself.
                break;
            }
            if is_used && !route.iter().any(|step| step.id == *id) {
                route.push(Step {
                    level,
                    id: id.clone(),
                });
            }
        }
    }
    route
}

impl Shields {
    /// Returns the shields that this node tries in order for `key`, before the origin, to serve a request of `level`.
    pub fn route(&self, site: &SiteOrigins, key: Key, level: Level) -> ShieldRoute {
        let peers = &self.peers;
        if !self.is_enabled || !peers.is_enabled() || level <= Level::ClusterNext {
            return ShieldRoute::new();
        }
        let view = peers.view();
        let [region, cluster] = self.shields_of(&view, site, key);
        let names = |shields: &[&'_ NodeInfo]| shields.iter().map(|node| node.id.clone()).collect();
        let region: Vec<_> = names(&region);
        let cluster: Vec<_> = names(&cluster);
        steps(level, site.shield(), peers.me(), &region, &cluster)
            .into_iter()
            .filter_map(|step| {
                // Skip a shield without a public key, because it would get the visitor's request unencrypted.
                let node = view.node(&step.id);
                let node = node.filter(|node| node.key.is_some() || !peers.can_sign())?;
                Some(ShieldTarget {
                    addr: peers.address(node).to_owned(),
                    id: step.id,
                    level: step.level,
                })
            })
            .collect()
    }

    /// Returns the measured routes to the origin of `site`, if it has `shield = "auto"`.
    pub(super) fn routes<'a>(
        &self,
        view: &'a ClusterView,
        site: &SiteOrigins,
    ) -> Option<Routes<'a>> {
        let is_routed = self.is_enabled && site.shield() == Shield::Auto;
        let me = view.node(self.peers.me()).filter(|_| is_routed)?;
        let nodes = site.nodes_in(view);
        let label = placement::origin_label(site)?;
        let routes = |distance: &dyn Fn(&NodeId) -> _| Routes::new(me, nodes, &label, distance);
        Some((self.peers.health().with_distances(routes)).with_tunnel(site.has_tunnel()))
    }

    /// Returns the edges that make the last hop from this node to the origin of `site`, which may include this node.
    pub fn last_hops(&self, site: &SiteOrigins) -> Vec<NodeId> {
        let view = self.peers.view();
        let nodes = match self.routes(&view, site) {
            Some(routes) => routes.last_hops().iter().map(|hop| hop.node).collect(),
            None => placement::near_origin(&site.name, site.nodes_in(&view)),
        };
        nodes.into_iter().map(|node| node.id.clone()).collect()
    }

    /// Checks whether this node should send an uncacheable request of the edge `requester` to the origin, because it is
    /// clearly nearer.
    pub fn relays_for(&self, site: &SiteOrigins, requester: &NodeId) -> bool {
        let view = self.peers.view();
        self.routes(&view, site)
            .is_some_and(|routes| routes.is_relay_for(requester))
    }

    /// Returns the shields of `key` for this node's region and for the cluster; empty if the site does not use them.
    pub(super) fn shields_of<'a>(
        &self,
        view: &'a ClusterView,
        site: &SiteOrigins,
        key: Key,
    ) -> [Vec<&'a NodeInfo>; 2] {
        let nodes = || site.nodes_in(view);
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
    use http::{HeaderMap, Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::node::{Phase, Role};
    use tokio::sync::watch;

    use site::Site;

    use super::*;
    use crate::{
        peers::PeerError,
        scripted::{RecordedEvents, serving, shield_request, upstream},
        shield::protocol::{Frame, OriginFailure, OriginFault, ShieldRefusal, ShieldRequest},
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
    ) -> String {
        let region = ids(region);
        let cluster = ids(cluster);
        let route = steps(level, shield, &me.parse().unwrap(), &region, &cluster);
        let words: Vec<String> = route
            .iter()
            .map(|step| {
                let next = if step.level.is_next() { "-next" } else { "" };
                format!("{}{next}:{}", step.level.as_str(), step.id)
            })
            .collect();
        words.join(" ")
    }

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
            let route = route_text(level, shield, me, &region, &cluster);
            assert_eq!(route, expected, "{level:?} {shield:?} {me}");
        }
        assert_eq!(
            route_text(Level::Client, Shield::Cluster, "a", &[], &[]),
            ""
        );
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
                    let route = route_text(level, shield, me, region, cluster);
                    for word in route.split_whitespace() {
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

    fn resolved(site: &Site) -> SiteOrigins {
        SiteOrigins::new(Arc::new(site.clone()))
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
            let region = shields.route(&resolved(&site), key, Level::Client);
            let all = |route: &ShieldRoute, ids: &[&str]| {
                route.iter().all(|h| ids.contains(&h.id.as_str()))
            };
            assert!(all(&region, &["edge-2", "edge-3"]), "{region:?}");
            own += usize::from(region.is_empty());
            site.shield = Some(Shield::Cluster);
            let cluster = shields.route(&resolved(&site), key, Level::Client);
            far += usize::from(cluster.iter().any(|shield| shield.level == Level::Cluster));
            let report = shields.report(&resolved(&site), key);
            assert_eq!((report.region.len(), report.cluster.len()), (3, 5));
            assert_eq!(report.asked, cluster);
            site.shield = Some(Shield::None);
            assert!(
                shields
                    .route(&resolved(&site), key, Level::Client)
                    .is_empty()
            );
        }
        // This node is the shield for about a third of the keys; for about half, the cluster's shield is in the other
        // region.
        assert!((40..100).contains(&own), "{own}");
        assert!((60..160).contains(&far), "{far}");
    }

    #[tokio::test]
    async fn a_failing_shield_is_ejected_but_not_for_a_failing_origin() {
        let failure = OriginFailure::new(OriginFault::Unreachable, "refused".into(), None);
        let failed = Frame::Refused(ShieldRefusal::OriginFailed(failure));
        for (frame, result, ejected) in [
            (Some(failed), "origin_failed", false),
            (
                Some(Frame::Refused(ShieldRefusal::Crossed)),
                "crossed",
                false,
            ),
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
            let key = (0..).map(Key).find(|key| {
                !shields
                    .route(&resolved(&site), *key, Level::Client)
                    .is_empty()
            });
            let key = key.unwrap();
            let route = shields.route(&resolved(&site), key, Level::Client);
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
