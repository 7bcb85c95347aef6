//! Probes the public addresses of all edges, and keeps their [health](super) up to date.

use std::{collections::BTreeSet, io, net::SocketAddr, sync::Arc, time::Duration};

use membership::{Membership, node::NodeId, outward_address};
use runtime::{
    net::{BoxStream, Net},
    timer::TimeLimit,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::JoinSet,
    time::{Instant, timeout},
};
use tracing::{info, warn};
use wire::visit::{HEADER, PADDING, PADDING_TEXT, PATH};

use super::{Depth, Edge, Health, Probe};

/// The interval at which [`Monitor::update`] should be called.
pub const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a probe: enough for one lost packet on a long path.
const PROBE_TIMEOUT: TimeLimit = TimeLimit::from_millis(1500);
/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 512;
/// Maximum size of the response to a probe that is read.
const RESPONSE_BYTES_MAX: u64 = 2048;
/// A request without a host, which an edge rejects without contacting an origin.
const REQUEST: &[u8] = b"HEAD / HTTP/1.1\r\nConnection: close\r\n\r\n";

/// The health monitor of one node. Dropping it cancels the running probes.
#[derive(Debug)]
pub struct Monitor {
    health: Health,
    net: Arc<dyn Net>,
    probes: JoinSet<(Probe, Option<bool>)>,
    edges: Vec<Edge>,
}

impl Monitor {
    /// Creates a monitor for the node `me`, with the edges that it knew in its last run.
    pub fn new(me: NodeId, net: Arc<dyn Net>, remembered: Vec<Edge>) -> Self {
        let health = Health::new(me, remembered.clone(), Instant::now());
        Self {
            health,
            net,
            probes: JoinSet::new(),
            edges: remembered,
        }
    }

    /// Applies gossip and the finished probes, announces this node's votes, and starts the probes that are due. Returns
    /// all known edges.
    pub fn update(&mut self, membership: &Membership, untrusted: &BTreeSet<NodeId>) -> &[Edge] {
        while let Some(finished) = self.probes.try_join_next() {
            let (probe, succeeded) = finished.expect("a probe neither panics nor is aborted");
            self.health.record(&probe, succeeded);
        }
        let now = Instant::now();
        let view = membership.view().borrow().clone();
        self.health.update(&view, untrusted, now);
        let failing = self.health.failing();
        membership.update(|me| (me.steering.probes, me.steering.failing) = (true, failing));
        for probe in self.health.due_probes(PROBES_MAX - self.probes.len(), now) {
            self.probes
                .spawn(run(self.net.clone(), probe, membership.cluster_id()));
        }
        let edges = self.health.edges();
        log_changes(&self.edges, &edges);
        self.edges = edges;
        &self.edges
    }
}

fn log_changes(before: &[Edge], now: &[Edge]) {
    for edge in now {
        let before = before
            .binary_search_by(|known| known.id.cmp(&edge.id))
            .map_or(&[][..], |at| &before[at].up);
        for address in &edge.addresses {
            match (before.contains(address), edge.up.contains(address)) {
                (false, true) => info!(edge = %edge.id, %address, "edge address is up"),
                (true, false) => {
                    warn!(edge = %edge.id, %address, "edge address is down; removed from DNS responses")
                }
                _ => {}
            }
        }
    }
}

async fn run(net: Arc<dyn Net>, probe: Probe, cluster_id: u64) -> (Probe, Option<bool>) {
    let connect = async |port: Option<&u16>| match port {
        Some(port) => {
            let connecting = net.connect_as_visitor(SocketAddr::new(probe.address, *port));
            timeout(PROBE_TIMEOUT.get(), connecting).await?.map(Some)
        }
        None => Ok(None),
    };
    let check = async {
        let (http, _https) =
            tokio::try_join!(connect(probe.ports.first()), connect(probe.ports.get(1)))?;
        match (http, probe.depth) {
            (Some(stream), Depth::Name) => responds_as(stream, &probe.edge).await,
            (Some(stream), Depth::Delivery) => {
                exchange_large_packets(stream, cluster_id).await;
                Ok(true)
            }
            _ => Ok(true),
        }
    };
    let time_limit = match probe.depth {
        Depth::Connect | Depth::Name => PROBE_TIMEOUT.get(),
        Depth::Delivery => 2 * PROBE_TIMEOUT.get(),
    };
    let succeeded = match timeout(time_limit, check).await {
        Ok(Ok(succeeded)) => Some(succeeded),
        Ok(Err(error)) => match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable => Some(false),
            // A router's "network unreachable" counts as a failure, but this machine's own does not.
            _ => outward_address(probe.address).is_ok().then_some(false),
        },
        Err(_) => Some(false),
    };
    (probe, succeeded)
}

/// Sends a padded visit, and reads its padded response. Any reaction counts, even a reset: it may come
/// from a proxy or a flood limit, whereas lost packets and a stuck process cause silence.
async fn exchange_large_packets(mut stream: BoxStream, cluster_id: u64) {
    let request = format!(
        "HEAD {PATH} HTTP/1.1\r\nConnection: close\r\n{HEADER}: {cluster_id}\r\n{PADDING}: {PADDING_TEXT}\r\n\r\n"
    );
    if stream.write_all(request.as_bytes()).await.is_ok() {
        let mut response = stream.take(RESPONSE_BYTES_MAX + PADDING_TEXT.len() as u64);
        let _ = tokio::io::copy(&mut response, &mut tokio::io::sink()).await;
    }
}

/// Checks that the server names itself as `edge`. The kernel also accepts connections for a frozen process.
async fn responds_as(mut stream: BoxStream, edge: &NodeId) -> io::Result<bool> {
    stream.write_all(REQUEST).await?;
    let mut response = Vec::new();
    stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_end(&mut response)
        .await?;
    let response = String::from_utf8_lossy(&response);
    let mut statuses = response
        .lines()
        .filter_map(|line| line.strip_prefix("cache-status: "));
    Ok(statuses.any(|status| {
        status.split(';').next().map(|name| name.trim_matches('"')) == Some(edge.as_str())
    }))
}
