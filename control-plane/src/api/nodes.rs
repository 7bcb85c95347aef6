//! `GET /v1/nodes`: all nodes, live ones first. `POST /v1/join`: an edge announces that it is about to serve from its
//! cache, so purges wait for it from then on.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Bytes,
    extract::{Request, State},
    http::{HeaderMap, Method, Uri},
    middleware::Next,
    response::Response,
};
use membership::{
    node::{NodeId, NodeInfo, Phase, Role},
    view::ClusterView,
};
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{timeout, timeout_at};
use tracing::debug;
use wire::{
    ClockSkew, HONOURS_AGE_HEADER, JOIN, Join, JoinResponse, Machine, NODE_HEADER, NODES,
    NodeStatus, QuarantinedNode, RevokedNode, SameId,
};

use super::{
    ApiError, App, blocking,
    paths::{HidePaths, Paths},
    route::{JSON, MAC, Route, any_object, labelled},
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::topology::Topology,
    store::json,
};

/// Maximum age of a purge log page that is sent to older edge versions, which treat every page as current. It is longer
/// than an etcd leader election.
const LEGACY_PAGE_AGE_MAX: Duration = Duration::from_secs(5);
/// How long to wait until gossip shows a change, so that a subsequent `GET /v1/nodes` includes it.
const GOSSIP_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);

/// The response to `GET /v1/nodes`.
// Clients read it as `wire::NodesResponse`, which has fewer details about each node.
pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, NODES, list, Permission::Read)
            .id("nodes")
            .summary("Lists all nodes, sorted by name.")
            .returns::<Nodes>(200, "The nodes."),
        Route::new(Method::POST, JOIN, join, Permission::Node)
            .id("join")
            .summary("For edges: announces that the edge is about to serve from its cache, so that purges wait for it \
                 from now on.")
            .takes_as(JSON, any_object)
            .responds(200, "The end of the purge log, and the other control planes.")
            .with(JSON, any_object)
            .sets(MAC)
            .errors(&[400]),
    ];
    labelled("nodes", routes)
}

#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
pub(super) struct Nodes {
    nodes: Vec<Node>,
    /// Nodes whose clock skew is so large that gossip drops their messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clocks_off: Vec<ClockSkew>,
    /// IDs that several nodes share. Only one node per ID is listed in `nodes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    same_id: Vec<SameId>,
    /// Nodes that an operator has revoked. They may be missing from `nodes`, or listed as gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    revoked: Vec<RevokedNode>,
    /// Quarantined nodes. They may be missing from `nodes`, or listed as gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    quarantined: Vec<QuarantinedNode>,
    /// Edges that reach this API, but are missing from gossip, usually because UDP is blocked. They are listed as gone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_gossip: Vec<NodeId>,
}

impl HidePaths for Nodes {
    fn hide_paths(&mut self) {
        self.quarantined.hide_paths();
    }
}

/// A node, as the control plane sees it. Values that are unknown are omitted.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
struct Node {
    #[serde(flatten)]
    status: NodeStatus,
    #[serde(flatten)]
    more: NodeDetails,
}

/// Details about a node in addition to its status. Values that are not measured are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
struct NodeDetails {
    /// The node's state: `starting`, `ready`, `behind` (in the purge log), `draining` or `gone`.
    #[schemars(extend("enum" = ["starting", "ready", "behind", "draining", "gone"]))]
    state: &'static str,
    /// The addresses at which visitors reach an edge.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<std::net::IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    city: Option<String>,
    /// The time zone, such as `Europe/Stockholm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    /// Degrees north.
    #[serde(skip_serializing_if = "Option::is_none")]
    latitude: Option<f64>,
    /// Degrees east.
    #[serde(skip_serializing_if = "Option::is_none")]
    longitude: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The process start time, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    started_at: Option<u64>,
    /// CPU usage, as a fraction of all cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu: Option<f32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cores: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<SpaceUsage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<SpaceUsage>,
    /// The number of cached objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    objects: Option<u64>,
    /// The number of requests in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_flight: Option<u64>,
    /// The number of purges that the node should have applied by now, but has not.
    #[serde(skip_serializing_if = "Option::is_none")]
    purges_behind: Option<usize>,
}

/// Used and total memory or disk space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Room")]
struct SpaceUsage {
    used: u64,
    of: u64,
}

impl SpaceUsage {
    fn new(used: u64, of: u64) -> Option<Self> {
        (of > 0).then_some(Self { used, of })
    }
}

impl NodeDetails {
    /// Collects a node's details. `node` is its gossip state if it is alive; `behind` is the number of missed purges.
    fn new(
        status: &NodeStatus,
        node: Option<&NodeInfo>,
        machine: Option<Machine>,
        behind: usize,
    ) -> Self {
        let location = status.location.as_ref();
        let is_edge = status.role == Role::Edge;
        let details = Self {
            state: match (node, status.phase) {
                (None, _) => "gone",
                (_, Phase::Starting) => "starting",
                (_, Phase::Draining) => "draining",
                (_, Phase::Ready) if behind > 0 => "behind",
                (_, Phase::Ready) => "ready",
            },
            addresses: node
                .filter(|_| is_edge)
                .map(steering::health::addresses_of)
                .unwrap_or_default(),
            city: location.and_then(|location| location.city.clone()),
            zone: location.and_then(|location| location.time_zone.clone()),
            latitude: location.map(|location| location.latitude),
            longitude: location.map(|location| location.longitude),
            started_at: node.map(|node| node.generation).filter(|at| *at > 0),
            purges_behind: node.filter(|_| is_edge).map(|_| behind),
            ..Self::default()
        };
        // Omit the last statistics of a node that is gone: they are outdated.
        let Some(machine) = machine.filter(|_| node.is_some()) else {
            return details;
        };
        let has_cores = machine.cores > 0;
        Self {
            version: Some(machine.version).filter(|version| !version.is_empty()),
            cpu: has_cores.then_some(machine.cpu),
            cores: has_cores.then_some(machine.cores),
            memory: SpaceUsage::new(machine.memory_used, machine.memory_of),
            disk: SpaceUsage::new(machine.disk_used, machine.disk_of),
            objects: Some(machine.objects),
            in_flight: Some(machine.in_flight),
            ..details
        }
    }
}

/// The state of each node.
pub(super) type States = Vec<(NodeId, &'static str)>;

impl Nodes {
    /// Returns the state of each node, which changes less often than its statistics.
    pub(super) fn states(&self) -> States {
        let nodes = self.nodes.iter();
        nodes
            .map(|node| (node.status.id.clone(), node.more.state))
            .collect()
    }
}

/// Responds with all nodes.
async fn list(State(app): State<Arc<App>>, paths: Paths) -> Result<Json<Nodes>, ApiError> {
    // The machine statistics are locked while traffic is being counted, so this may block.
    blocking(move || paths.apply(node_list(&app)))
        .await
        .map(Json)
}

/// Returns all nodes with their details.
pub(super) fn node_list(app: &App) -> Nodes {
    let topology = app.topology();
    let mut machines = app.usage.machines();
    let facts = app.doctor.facts();
    let reported = facts.health_reports();
    // Strip the build information that an edge appends to its version.
    let versions: BTreeMap<&NodeId, &str> = reported
        .filter_map(|(node, health)| Some((&node.status.id, health.version.split(' ').next()?)))
        .collect();
    let node = |status: NodeStatus| {
        let node = topology.live_node(&status.id);
        let behind = node.map_or(0, |node| overdue_purges(app, node).0);
        let mut details = NodeDetails::new(&status, node, machines.remove(&status.id), behind);
        let version = versions.get(&status.id);
        details.version = details
            .version
            .or_else(|| version.map(|one| (*one).to_owned()));
        Node {
            status,
            more: details,
        }
    };
    let trust = app.trust.snapshot();
    Nodes {
        nodes: statuses(app, &topology).into_iter().map(node).collect(),
        clocks_off: app.requests.clocks.skewed(app.clock.unix_ms()),
        same_id: duplicate_ids(&topology),
        revoked: trust.revoked.clone(),
        quarantined: trust.quarantined.clone(),
        without_gossip: app.rotation.edges_without_gossip().into_keys().collect(),
    }
}

/// Returns the nodes in gossip without the forgotten ones, and then the known edges that gossip lacks.
pub(super) fn statuses(app: &App, topology: &Topology) -> Vec<NodeStatus> {
    let mut known = app.known_edges.current(topology);
    let mut all = topology.statuses();
    all.retain(|node| {
        known.remove(&node.id);
        node.alive || !app.known_edges.is_forgotten(&node.id)
    });
    let absent = known.into_iter().map(|(id, edge)| NodeInfo {
        peer: edge.peer,
        phase: Phase::Ready,
        ..NodeInfo::new(id, Role::Edge)
    });
    let absent = Topology::new(
        &ClusterView::default(),
        absent.collect(),
        &app.places,
        |_| None,
    );
    all.extend(
        absent
            .statuses()
            .into_iter()
            .map(|node| NodeStatus { link: None, ..node }),
    );
    all
}

/// Returns the number of overdue purges at a live node, and when the first of them was accepted.
pub(super) fn overdue_purges(app: &App, node: &NodeInfo) -> (usize, Option<u64>) {
    let is_edge = node.role == Role::Edge;
    if is_edge && node.phase != Phase::Starting && !node.is_leaving() {
        app.purge_log.missing(node.purged)
    } else {
        (0, None)
    }
}

/// Holds an operator's request after a start or a reload, until gossip has shown the known edges or had the time to.
pub(super) async fn wait_for_members(
    State(app): State<Arc<App>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Response {
    if !caller.is_node()
        && request.uri().path().starts_with("/v1/")
        && let Some(settled_at) = app.receipts.settles_at()
    {
        let mut nodes = app.topology.clone();
        let _ = timeout_at(
            settled_at,
            nodes.wait_for(|topology| shows_known_edges(&app, topology)),
        )
        .await;
    }
    next.run(request).await
}

/// Checks whether all known edges are alive in `topology`.
pub(super) fn shows_known_edges(app: &App, topology: &Topology) -> bool {
    app.known_edges.current(topology).len() <= topology.live_edges().count()
}

/// Waits until gossip shows a change to a node. A timeout is ignored, because the change has been made anyway.
pub(super) async fn wait_for_gossip(app: &App, change: impl Fn(&Topology) -> bool) {
    let mut nodes = app.topology.clone();
    let _ = timeout(
        GOSSIP_TIMEOUT.get(),
        nodes.wait_for(|topology| change(topology)),
    )
    .await;
}

/// Returns the node IDs that are definitely in use by several nodes.
pub(super) fn duplicate_ids(topology: &Topology) -> Vec<SameId> {
    let duplicates = topology.duplicate_ids().iter().filter(|one| one.is_certain);
    let same_id = duplicates.map(|one| SameId {
        node: one.id.clone(),
        addresses: one.addresses.clone(),
    });
    same_id.collect()
}

/// Registers an edge so that future purges wait for it, and returns the end of the purge log. Purges up to that
/// position did not wait for the edge.
async fn join(
    State(app): State<Arc<App>>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let mut join: Join = serde_json::from_slice(&body).map_err(ApiError::bad_request)?;
    let node = caller.node();
    let node = node.ok_or_else(|| ApiError::bad_request("only nodes can join"))?;
    app.check_from_node(&node, &headers)?;
    // An edge cannot have applied a purge that is not in the log yet.
    join.applied = join.applied.min(app.purge_log.end());
    debug!(%node, peer = join.peer, "edge joining");
    app.receipts.join(&node, join);
    let topology = app.topology();
    let trust = app.trust.snapshot();
    // List only trusted control planes: in gossip, any member can claim to be one.
    let controls = topology
        .live_nodes()
        .filter(|node| trust.lists_node(node) && node.id != app.config.id && !node.http.is_empty());
    let joined = JoinResponse {
        node: app.config.id.clone(),
        // Read the end of the purge log after registering the edge, so that each purge either waits for the edge or is
        // before this position.
        head: app.purge_log.end(),
        control_planes: controls
            .map(|node| (node.id.clone(), node.http.clone()))
            .collect(),
    };
    Ok(app.signed_response(&uri, json(&joined)))
}

/// Refuses the purge log to a node that ignores the log's age, if this control plane has not reached its store for a
/// while. The node would wrongly assume that the log is complete; after a refusal it uses other sources.
pub(super) fn check_log_age(app: &App, headers: &HeaderMap) -> Result<(), ApiError> {
    let checks_age = !headers.contains_key(NODE_HEADER) || headers.contains_key(HONOURS_AGE_HEADER);
    let age_ms = app.purge_log.age_ms().unwrap_or(0);
    if checks_age || u128::from(age_ms) <= LEGACY_PAGE_AGE_MAX.as_millis() {
        return Ok(());
    }
    let reason = "this control plane cannot reach its store and may have missed purges";
    Err(ApiError::unavailable(reason))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::nodes::topology::geolocation::Geolocator;

    #[test]
    fn unmeasured_values_are_omitted() {
        let mut node = NodeInfo::new("fra-1".parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        node.generation = 7;
        let topology = Topology::new(
            &ClusterView::new([node.clone()]),
            vec![],
            &Geolocator::new(vec![], None),
            |_| None,
        );
        let status = topology.statuses().remove(0);
        let reported = |node: Option<&NodeInfo>, machine: Option<Machine>, behind| {
            let details = NodeDetails::new(&status, node, machine, behind);
            let status = status.clone();
            serde_json::to_value(Node {
                status,
                more: details,
            })
            .unwrap()
        };
        let machine = Machine {
            version: "0.1.0".into(),
            cpu: 0.25,
            cores: 4,
            disk_used: 1,
            disk_of: 2,
            objects: 3,
            ..Machine::default()
        };
        let alive = reported(Some(&node), Some(machine.clone()), 0);
        assert_eq!(alive["id"], "fra-1");
        assert_eq!(alive["state"], "ready");
        assert_eq!(alive["started_at"], 7);
        assert_eq!(alive["cpu"], 0.25);
        assert_eq!(alive["disk"], json!({"used": 1, "of": 2}));
        for unknown in ["memory", "city", "zone", "latitude"] {
            assert_eq!(alive.get(unknown), None, "{unknown}");
        }
        let behind = reported(Some(&node), None, 14);
        assert_eq!(behind["state"], "behind");
        assert_eq!(behind["purges_behind"], 14);
        assert_eq!(behind.get("objects"), None);
        let gone = reported(None, Some(machine), 0);
        assert_eq!(gone["state"], "gone");
        assert_eq!(gone.get("cpu"), None);
    }
}
