//! The shields of a key and the route to its origin, as `/explain` shows them.

use membership::node::{NodeId, NodeInfo, UNREACHABLE_MS};
use object::key::Key;
use serde::Serialize;
use site::rules::Shield;

use super::{
    Shields,
    route::{Level, ShieldRoute, ShieldTarget},
};
use crate::{
    origin::SiteOrigins,
    placement::{self, routes::Routes},
};

impl Shields {
    /// Returns the shields of `key` with reasons, for operators.
    pub fn report(&self, site: &SiteOrigins, key: Key) -> ShieldsReport {
        let me = self.peers.me();
        let view = self.peers.view();
        let [region, cluster] = self.shields_of(&view, site, key);
        let label = placement::origin_label(site).unwrap_or_default();
        let report = |shields: &[&NodeInfo]| -> Vec<ShieldReport> {
            let most = shields.iter().take(SHIELDS_REPORTED_MAX);
            most.map(|node| ShieldReport::of(node, &label, node.id == *me))
                .collect()
        };
        let asked = self.route(site, key, Level::Client);
        let routes = self.routes(&view, site);
        let is_direct = routes.is_some() && region.iter().all(|node| node.id == *me);
        ShieldsReport {
            route: routes.map(|routes| RouteReport::of(&routes, &asked)),
            shield: site.shield(),
            region: report(if is_direct { &cluster } else { &region }),
            cluster: report(&cluster),
            asked,
        }
    }
}

/// Maximum number of shields in a report: enough to see which would take over.
const SHIELDS_REPORTED_MAX: usize = 5;

/// The shields of a key, as one node sees them.
#[derive(Clone, Debug, Serialize)]
pub struct ShieldsReport {
    /// The site's setting.
    pub shield: Shield,
    /// The shields of this node's region, in order of rank. With `shield = "auto"`, those that its requests reach first.
    pub region: Vec<ShieldReport>,
    /// The shields of the cluster.
    pub cluster: Vec<ShieldReport>,
    /// The shields that this node would try for a visitor, before the origin.
    pub asked: ShieldRoute,
    /// The route to the origin and its times, with `shield = "auto"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<RouteReport>,
}

/// A shield, and the reason for its rank.
#[derive(Clone, Debug, Serialize)]
pub struct ShieldReport {
    /// The shield's node ID.
    pub id: NodeId,
    /// The reason for the rank.
    pub why: String,
}

impl ShieldReport {
    fn of(node: &NodeInfo, label: &str, is_me: bool) -> Self {
        let mut why = "by its hash".to_owned();
        match node.origins_ms.get(label) {
            Some(ms) if *ms >= UNREACHABLE_MS => why.push_str(", cannot reach the origin"),
            Some(ms) => why.push_str(&format!(", {ms:.1} ms from the origin")),
            None => {}
        }
        if is_me {
            why.push_str("; this node");
        }
        let id = node.id.clone();
        Self { id, why }
    }
}

/// The route that a miss takes to the origin. Times are in milliseconds.
#[derive(Clone, Debug, Serialize)]
pub struct RouteReport {
    /// The edges on the route, in order.
    pub via: Vec<HopReport>,
    /// The expected time by this route, without the origin's processing time.
    pub expected_ms: f64,
    /// The expected time without another edge.
    pub direct_ms: f64,
    /// The edge that uncacheable requests go through, if any.
    pub relay: Option<NodeId>,
}

/// An edge on a route.
#[derive(Clone, Debug, Serialize)]
pub struct HopReport {
    /// The edge's node ID.
    pub id: NodeId,
    /// The round trip from this node to the edge.
    pub peer_ms: f64,
    /// The round trip from the edge to the origin.
    pub origin_ms: f64,
}

impl RouteReport {
    fn of(routes: &Routes<'_>, asked: &[ShieldTarget]) -> Self {
        let firsts = asked.iter().filter(|shield| !shield.level.is_next());
        let hops: Vec<_> = firsts.filter_map(|shield| routes.hop(&shield.id)).collect();
        let rounded = |ms: f64| (ms * 10.0).round() / 10.0;
        let via = hops.iter().map(|hop| HopReport {
            id: hop.node.id.clone(),
            peer_ms: rounded(hop.peer_ms),
            origin_ms: rounded(hop.origin_ms),
        });
        let direct = routes.direct();
        Self {
            via: via.collect(),
            expected_ms: rounded(hops.last().unwrap_or(&direct).cost_ms()),
            direct_ms: rounded(direct.cost_ms()),
            relay: routes.relays().first().map(|hop| hop.node.id.clone()),
        }
    }
}
