//! The metrics of a control plane.

use std::{collections::HashSet, sync::Mutex};

use membership::node::NodeId;
use prometheus::{Histogram, HistogramOpts, Registry};
use runtime::{
    process::metrics::{self, count, registered},
    sync::locked,
};

/// Maximum number of edges with their own time series. Further edges are counted together as `other`.
pub(crate) const EDGES_MAX: usize = 256;

/// The `reason` label for a client that cannot be steered because no edge has a host name for the site.
pub(crate) const NO_NAME: &str = "no-name";

/// The content type of the metrics response.
pub(crate) const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Buckets of `control_plane_purge_duration_seconds`, ranging from a cluster on a LAN to a late acknowledgement.
const PURGE_SECONDS: [f64; 10] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 1.0, 5.0];

runtime::metrics! {
    /// The counters of events.
    struct Counters {
        responses: IntCounterVec("control_plane_answers_total",
            "API responses, by resource and status.", ["resource", "code"]),
        refused_connections: IntCounter("control_plane_refused_connections_total",
            "Connections refused by the per-client connection limit."),
        accusations: IntCounterVec("control_plane_accusations_total",
            "Misbehaviour reports from edges, by result.", ["result"]),
        steered: IntCounterVec("control_plane_steered_total",
            "Clients sent to an edge.", ["edge", "reason"]),
        steering_failures: IntCounterVec("control_plane_steering_failures_total",
            "Clients that could not be sent to any edge.", ["reason"]),
        geo_lookups: IntCounterVec("control_plane_geo_lookups_total",
            "Client location lookups, by result.", ["result"]),
        purges: IntCounterVec("control_plane_purges_total",
            "Purge requests, by outcome.", ["outcome"]),
        summaries: IntCounterVec("control_plane_summaries_total",
            "Traffic reports from edges, by result; after a gap, the edge resends the missing ones.", ["result"]),
    }
}

runtime::metrics! {
    /// The values that are read again for each scrape.
    pub(crate) struct Sample {
        build: IntGaugeVec("control_plane_build_info",
            "Version of this program; always 1.", ["version"]),
        nodes: IntGaugeVec("control_plane_nodes",
            "Nodes known, by state.", ["state"]),
        sites_version: IntGauge("control_plane_sites_version",
            "Version of the site registry distributed to edges."),
        sites: IntGauge("control_plane_sites",
            "Sites distributed to edges."),
        tunnel_edges: IntGaugeVec("control_plane_tunnel_edges",
            "Edges that have a connector, by tunnel.", ["tunnel"]),
        store_up: IntGauge("control_plane_store_up",
            "Whether the last store operation succeeded."),
        etcd_bytes: IntGaugeVec("control_plane_etcd_bytes",
            "Database size of an etcd member.", ["member"]),
        etcd_used_bytes: IntGaugeVec("control_plane_etcd_used_bytes",
            "Bytes in use in the database of an etcd member.", ["member"]),
        etcd_quota_bytes: IntGaugeVec("control_plane_etcd_quota_bytes",
            "Database size at which an etcd member rejects writes.", ["member"]),
        purge_receipts: IntGaugeVec("control_plane_purge_receipts",
            "Receipts of recent purges, by state.", ["state"]),
        purge_scopes: IntGauge("control_plane_purge_scopes",
            "Distinct scopes that the purge log retains."),
        purge_log_head: IntGauge("control_plane_purge_log_head",
            "Sequence number of the last record in the purge log."),
        oldest_open_purge: Gauge("control_plane_purge_unacknowledged_seconds",
            "Age of the oldest purge that a live edge has not acknowledged; 0 when there is none."),
        certificates: IntGaugeVec("control_plane_certificates",
            "Certificates that sites need, by state.", ["state"]),
        certificate_ends: IntGaugeVec("control_plane_certificate_expiry_timestamp_seconds",
            "Expiry time of certificates in use; limited to the 100 that expire first.", ["certificate"]),
        usage_edges: IntGauge("control_plane_usage_edges",
            "Edges that reported traffic within the last day."),
        usage_disk_bytes: IntGauge("control_plane_usage_disk_bytes",
            "Size of the traffic records on disk."),
        usage_unwritten_rows: IntGauge("control_plane_usage_unwritten_rows",
            "Rows of the traffic records that are not on disk yet."),
        datagrams_sent: IntCounter("control_plane_gossip_sent_datagrams_total",
            "Gossip datagrams sent."),
        bytes_sent: IntCounter("control_plane_gossip_sent_bytes_total",
            "Bytes of gossip sent."),
        send_failures: IntCounter("control_plane_gossip_send_failures_total",
            "Gossip that could not be sent."),
        datagrams_received: IntCounter("control_plane_gossip_received_datagrams_total",
            "Gossip datagrams received."),
        bytes_received: IntCounter("control_plane_gossip_received_bytes_total",
            "Bytes of gossip received."),
        datagrams_rejected: IntCounter("control_plane_gossip_rejected_datagrams_total",
            "Gossip datagrams rejected: from another cluster, too old, replayed, or too many."),
        messages_expired: IntCounter("control_plane_gossip_expired_messages_total",
            "Gossip messages dropped because a fragment never arrived."),
        unreadable_nodes: IntGauge("control_plane_gossip_unreadable_nodes",
            "Nodes currently ignored because their description is unreadable."),
        links: IntCounterVec("control_plane_links_total",
            "Connections between nodes, opened and accepted: TLS, plaintext, or refused.", ["kind"]),
    }
}

/// The metrics of one control plane, with their own registry.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    counters: Counters,
    purge_duration: Histogram,
    /// The edges that have their own time series.
    steered_edges: Mutex<HashSet<NodeId>>,
}

impl Metrics {
    /// Creates and registers all metrics.
    pub(crate) fn new() -> Self {
        let registry = metrics::registry();
        let duration = HistogramOpts::new(
            "control_plane_purge_duration_seconds",
            "Time from accepting a purge until every live edge has acknowledged it.",
        );
        let duration = Histogram::with_opts(duration.buckets(PURGE_SECONDS.to_vec()));
        Self {
            counters: Counters::new(&registry),
            purge_duration: registered(&registry, duration),
            steered_edges: Mutex::default(),
            registry,
        }
    }

    /// Counts a client steered to `edge`.
    pub(crate) fn steered(&self, edge: &NodeId, reason: &str) {
        let mut edges = locked(&self.steered_edges);
        let named = edges.contains(edge) || edges.len() < EDGES_MAX && edges.insert(edge.clone());
        drop(edges);
        let edge = if named { edge.as_str() } else { "other" };
        count(&self.counters.steered, &[edge, reason]);
    }

    /// Counts a client that could not be steered. `reason` comes from a small fixed set.
    pub(crate) fn not_steered(&self, reason: &'static str) {
        count(&self.counters.steering_failures, &[reason]);
    }

    /// Checks whether steering has ever failed because no edge had a host name for the site.
    pub(crate) fn lacked_names(&self) -> bool {
        let failures = &self.counters.steering_failures;
        failures.with_label_values(&[NO_NAME]).get() > 0
    }

    /// Counts a client location lookup; `result` is the value of `AddressLocation::source`.
    pub(crate) fn count_geo_lookup(&self, result: &str) {
        count(&self.counters.geo_lookups, &[result]);
    }

    /// Counts an API response.
    pub(crate) fn count_response(&self, resource: &'static str, status: u16) {
        let code = status.to_string();
        count(&self.counters.responses, &[resource, &code]);
    }

    /// Counts a connection refused because of the per-client connection limit.
    pub(crate) fn refused_connection(&self) {
        self.counters.refused_connections.inc();
    }

    /// Counts a misbehaviour report by its verdict: `proven`, `false`, `unproven` or `void` (inconclusive).
    pub(crate) fn count_misbehaviour_report(&self, result: &'static str) {
        count(&self.counters.accusations, &[result]);
    }

    /// Counts a purge request by its outcome: `complete`, `incomplete`, `accepted` (without waiting for all edges),
    /// `refused` (client error) or `failed` (store error).
    pub(crate) fn purged(&self, outcome: &'static str) {
        count(&self.counters.purges, &[outcome]);
    }

    /// Records how long it took until every live edge had acknowledged a purge.
    pub(crate) fn purge_complete(&self, elapsed_ms: u64) {
        let ms = u32::try_from(elapsed_ms).unwrap_or(u32::MAX);
        self.purge_duration.observe(f64::from(ms) / 1000.0);
    }

    /// Counts a traffic report from an edge. If `has_all` is false, earlier reports are missing and the edge resends
    /// them.
    pub(crate) fn count_summary(&self, has_all: bool) {
        let result = if has_all { "taken" } else { "gap" };
        count(&self.counters.summaries, &[result]);
    }

    /// Returns all metrics in the Prometheus text format, with the values that `fill` gives a new sample.
    pub(crate) fn render(&self, fill: impl FnOnce(&Sample)) -> String {
        let sampled = Registry::new();
        fill(&Sample::new(&sampled));
        metrics::text(&[self.registry.gather(), sampled.gather()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_bounded() {
        let metrics = Metrics::new();
        for i in 0..EDGES_MAX + 10 {
            metrics.steered(&format!("edge-{i}").parse().unwrap(), "nearest");
        }
        metrics.steered(&"edge-0".parse().unwrap(), "nearest");
        metrics.purge_complete(80);
        metrics.count_summary(false);
        let text = metrics.render(|sample| sample.sites_version.set(7));
        let series = text
            .lines()
            .filter(|l| l.starts_with("control_plane_steered_total{"));
        assert_eq!(series.count(), EDGES_MAX + 1);
        for line in [
            "control_plane_steered_total{edge=\"other\",reason=\"nearest\"} 10",
            "control_plane_steered_total{edge=\"edge-0\",reason=\"nearest\"} 2",
            "control_plane_sites_version 7",
            "control_plane_purge_duration_seconds_bucket{le=\"0.1\"} 1",
            "control_plane_summaries_total{result=\"gap\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }
}
