//! All metrics of this node: a table for each part, and the functions that update them.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod labels;
mod removal;
mod responses;
mod traffic;
mod transfers;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use cache::{Source, TierUsage};
use http::StatusCode;
use membership::{NODES_MAX, node::NodeId};
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntGauge, Registry};
use runtime::{
    process::metrics::{self, as_i64, count, raise, registered, set},
    sync::locked,
};
use serve::{
    connection::{country::Country, protocol::ProtocolVersions},
    floods::Flood,
    preamble::Handshake,
};
use site::compression::Coding;
use tls::stream::SessionInfo;
use upstream::{Events, origin::queue::Traffic};
use wire::origin_id;

pub use self::labels::{RequestOutcome, Shed};
use self::{responses::ResponseCounters, traffic::FirstByteCounts};

/// All metrics of the process.
pub struct Metrics {
    registry: Registry,
    /// Response time histograms, indexed by [`RequestOutcome`].
    duration: [Histogram; RequestOutcome::ALL.len()],
    /// Counters of shed requests and connections, indexed by [`Shed`].
    shed: [IntCounter; Shed::ALL.len()],
    /// Counters of clients that hit a flood limit, indexed by [`Flood`].
    floods: [IntCounter; Flood::ALL.len()],
    sites: Mutex<HashMap<String, Arc<SiteMetrics>>>,
    /// A sample of this node's fetches since the last summary.
    transfers: Mutex<transfers::Sample>,
    /// Bytes of responses sent so far, to compute the load of this node.
    pub sent_bytes: AtomicU64,
    requests: RequestMetrics,
    responses: ResponseCounters,
    /// Metrics of the access log.
    pub log: LogMetrics,
    origins: OriginMetrics,
    /// The metrics of the cache.
    pub cache: CacheMetrics,
    peers: PeerMetrics,
    /// The metrics of purges.
    pub purges: PurgeMetrics,
    /// The metrics of the cluster and its links.
    pub cluster: ClusterMetrics,
    /// The metrics of the name server.
    pub dns: DnsMetrics,
    tls: TlsMetrics,
}

runtime::metrics! {
    /// Metrics of visitor requests.
    pub struct RequestMetrics {
        answered: IntCounterVec("edge_requests_total",
            "Requests on the public listener, by outcome", ["site", "outcome"]),
        responses: IntCounterVec("edge_responses_total",
            "Responses to visitors, by status class, HTTP version and TLS version (if TLS is terminated here)",
            ["class", "protocol", "tls"]),
        countries: IntCounterVec("edge_country_responses_total",
            "Responses to visitors by country, while a geo database is in use", ["country"]),
        sent_bytes: IntCounterVec("edge_response_bytes_total",
            "Response body bytes sent to clients, by source", ["site", "source"]),
        in_flight: IntGauge("edge_requests_in_flight",
            "Requests currently being served"),
        stale_on_error: IntCounterVec("edge_stale_on_error_total",
            "Stale objects served because the origin failed", ["site"]),
        access_checks: IntCounterVec("edge_access_checks_total",
            "Requests under a `check` rule, by result: `allowed`, `remembered`, `refused` or `failed`",
            ["site", "result"]),
        taken_down: IntCounterVec("edge_taken_down_total",
            "Requests rejected with 451 because the site has taken down the content", ["site"]),
        compressed: IntCounterVec("edge_compressed_total",
            "Responses compressed by this node, by content coding and effort: `kept` (once, for the cache) or \
             `passing` (on the fly)",
            ["coding", "effort"]),
        shed: IntCounterVec("edge_shed_total",
            "Requests and connections dropped under overload, by the limit that was reached", ["reason"]),
        floods: IntCounterVec("edge_flood_total",
            "Visitor connections and requests closed or rejected by flood protection, by limit", ["limit"]),
    }
}

runtime::metrics! {
    /// Metrics of the access log.
    pub struct LogMetrics {
        written: IntCounter("edge_access_log_lines_total",
            "Lines written to the access log"),
        dropped: IntCounter("edge_access_log_dropped_total",
            "Access log lines dropped because the log could not be written"),
    }
}

runtime::metrics! {
    /// Metrics of requests to origins.
    pub struct OriginMetrics {
        requests: IntCounterVec("edge_origin_requests_total",
            "Requests sent to origins, revalidations and retries included", ["site"]),
        response_bytes: IntCounterVec("edge_origin_response_bytes_total",
            "Response body bytes received from origins", ["site"]),
        in_flight: IntGaugeVec("edge_origin_requests_in_flight",
            "Origin requests in progress", ["site"]),
        queue: IntGaugeVec("edge_origin_queue",
            "Requests queued for an origin", ["site"]),
        healthy: IntGaugeVec("edge_origin_healthy",
            "Whether an origin passes its health checks, for sites with such checks", ["site", "origin"]),
        contradictions: IntCounterVec("edge_contradictions_total",
            "Bodies discarded because they did not match the digest in their headers, by source",
            ["from"]),
    }
}

runtime::metrics! {
    /// Metrics of the memory and disk caches.
    pub struct CacheMetrics {
        bytes: IntGaugeVec("edge_cache_bytes",
            "Bytes in use by the cache", ["tier"]),
        objects: IntGaugeVec("edge_cache_objects",
            "Objects in the cache", ["tier"]),
        evictions: IntCounterVec("edge_evictions_total",
            "Objects evicted to free space", ["tier"]),
        fills: IntGauge("edge_cache_fills",
            "Cache keys that are being fetched, revalidated or stored"),
        disk_limit: IntGauge("edge_disk_limit_bytes",
            "Current size limit of the disk cache: cache.disk, or less if the disk is short of space"),
        data_dir_up: IntGauge("edge_data_dir_up",
            "Whether the data directory exists"),
        data_dir_renewals: IntCounter("edge_data_dir_renewals_total",
            "Times the data directory disappeared and was recreated"),
        index_rebuilds: IntCounter("edge_index_rebuilds_total",
            "Times the index was damaged and rebuilt from the segments"),
        checksum_failures: IntCounter("edge_checksum_failures_total",
            "Reads from disk that did not match their checksum"),
        lost_segments: IntCounter("edge_lost_segments_total",
            "Segment files deleted externally while in use"),
        write_errors: IntCounter("edge_disk_write_errors_total",
            "Writes to disk that failed"),
        reinserted: IntCounter("edge_reinserted_objects_total",
            "Objects moved to a new segment because they were in use"),
        written_bytes: IntCounter("edge_disk_written_bytes_total",
            "Bytes of records written to segments"),
        read_bytes: IntCounter("edge_disk_read_bytes_total",
            "Bytes of records read from segments to be served"),
        reads_around: IntCounter("edge_disk_reads_around_total",
            "Read-aheads after a small object that was not in the page cache"),
        held_back: IntCounter("edge_admission_held_back_total",
            "Objects kept in memory only until requested again, because the disk cache was evicting too fast"),
        store_failures: IntCounter("edge_store_failures_total",
            "Objects that could not be written to disk"),
    }
}

runtime::metrics! {
    /// Metrics of requests between edges.
    pub struct PeerMetrics {
        requests: IntCounterVec("edge_peer_requests_total",
            "Requests to peers for objects, and for pieces of large ones, by result",
            ["peer", "result"]),
        answers: IntCounterVec("edge_peer_answers_total",
            "Requests from peers, by this node's response", ["answer"]),
        denied: IntCounter("edge_peer_denied_total",
            "Requests on the peer listener that failed authentication with the cluster secret"),
        corrupt_pieces: IntCounter("edge_peer_corrupt_pieces_total",
            "Pieces from peers that did not match their hash and were discarded"),
        _hedges: IntCounter("edge_hedges_total",
            "Always 0: requests are not hedged"),
        fill_orders: IntCounterVec("edge_fill_orders_total",
            "Fetches of objects that peers hold, by the source that was tried first", ["site", "first"]),
        digests: IntGaugeVec("edge_digest_objects",
            "Objects listed in a peer's digest", ["peer"]),
        digest_pulls: IntCounterVec("edge_digest_pulls_total",
            "Pulls of peers' digests, by result", ["peer", "result"]),
        digest_false_hits: IntCounter("edge_digest_false_hits_total",
            "Objects that a peer's digest listed but the peer did not have"),
        digest_distrusts: IntCounterVec("edge_digest_distrusts_total",
            "Times a peer's digest became distrusted or was pulled less often, by reason",
            ["peer", "reason"]),
        changes: IntCounterVec("edge_changes_told_total",
            "Notifications to other nodes after an unsafe request, by result", ["result"]),
        offers: IntCounterVec("edge_offers_total",
            "Popular objects offered to other nodes of a region, by result", ["result"]),
        page_files: IntCounterVec("edge_page_file_bytes_total",
            "Body bytes of files that follow a page between edges, by result", ["result"]),
        audits: IntCounterVec("edge_audits_total",
            "Objects from other nodes that were compared with the origin, by result", ["result"]),
        warmed: IntCounterVec("edge_warmed_total",
            "Prefetched URLs, by source; failures count as `failed`", ["from"]),
    }
}

runtime::metrics! {
    /// Metrics of purges.
    pub struct PurgeMetrics {
        seq: IntGauge("edge_purge_seq_applied",
            "Sequence number of the last purge applied"),
        scopes: IntGauge("edge_purge_scopes",
            "Scopes in the purge table"),
        table_bytes: IntGauge("edge_purge_table_bytes",
            "Memory used by the purge table"),
        outage: IntGauge("edge_control_plane_outage",
            "0 if a control plane reports purges; else 1 if hits are served, 2 if they are revalidated"),
        applied: IntCounterVec("edge_purges_applied_total",
            "Purge scopes applied, by kind", ["kind"]),
        refused: IntCounterVec("edge_purge_refused_total",
            "Responses from other nodes rejected because the object was purged here", ["from"]),
    }
}

runtime::metrics! {
    /// Metrics of steering by DNS.
    pub struct DnsMetrics {
        queries: IntCounterVec("edge_dns_queries_total",
            "DNS queries, by result", ["result"]),
        address_up: IntGaugeVec("edge_dns_address_up",
            "Whether this name server considers an address of an edge healthy", ["edge", "address"]),
        shed: IntGauge("edge_dns_shed_percent",
            "Percentage of this edge's visitors that DNS sends to other edges"),
        used: IntGauge("edge_traffic_used_bytes",
            "Bytes sent and received in this billing month; 0 without an allowance"),
        allowance: IntGauge("edge_traffic_allowance_bytes",
            "The monthly traffic allowance; 0 if there is none"),
    }
}

runtime::metrics! {
    /// Metrics of this node and the cluster.
    pub struct ClusterMetrics {
        build: IntGaugeVec("edge_build_info",
            "Always 1; the version is in the label", ["version"]),
        members: IntGaugeVec("edge_members",
            "Nodes in this node's view, itself included", ["state"]),
        members_max: IntGauge("edge_members_max",
            "Maximum number of nodes that gossip supports; beyond it, gossip messages are not sent"),
        gossip: IntCounterVec("edge_gossip_datagrams_total",
            "Gossip datagrams, by result", ["result"]),
        links: IntCounterVec("edge_links_total",
            "Connections between nodes, opened and accepted: TLS, plaintext, or refused", ["kind"]),
        sites_version: IntGauge("edge_sites_version",
            "Version of the site registry in use"),
        summaries: IntCounterVec("edge_summaries_total",
            "Traffic reports sent to control planes, by result", ["result"]),
        summaries_waiting: IntGauge("edge_summaries_waiting",
            "Traffic reports not yet accepted by a control plane"),
        clock_ahead: IntGauge("edge_clock_ahead_seconds",
            "How far this node's clock is ahead of a control plane's"),
    }
}

runtime::metrics! {
    /// Metrics of TLS with clients.
    pub struct TlsMetrics {
        handshakes: IntCounterVec("edge_tls_handshakes_total",
            "TLS handshakes with clients, by result; version and resumed are set only on success",
            ["result", "version", "resumed"]),
        certificate_ends: IntGaugeVec("edge_certificate_expiry_timestamp_seconds",
            "Certificate expiry time, by first name and source; limited to the 100 that expire first",
            ["name", "source"]),
        certificates_failing: IntGauge("edge_certificates_failing",
            "Names whose last certificate order failed; see the log for the reason"),
    }
}

/// The metrics of one site, resolved once.
#[derive(Debug)]
pub struct SiteMetrics {
    /// The site's name; empty for requests that have no site.
    pub name: String,
    requests: [IntCounter; RequestOutcome::ALL.len()],
    bytes: [IntCounter; Source::ALL.len()],
    /// Request counts by status class and time to first byte.
    first_byte: FirstByteCounts,
    /// Successful responses whose source failed mid-body.
    broken: AtomicU64,
    /// The part of the counters that is in traffic summaries.
    reported: Mutex<wire::Traffic>,
    /// Requests sent to the site's origins.
    pub origin_requests: IntCounter,
    /// Body bytes received from the site's origins.
    pub origin_bytes: IntCounter,
    /// Stale objects served because the origin failed.
    pub stale_on_error: IntCounter,
}

/// Histogram buckets, covering everything from a memory hit to a slow origin.
const DURATION_BUCKETS_S: [f64; 17] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];

impl Metrics {
    /// Registers everything on a new registry.
    ///
    /// # Panics
    ///
    /// Panics if two metrics have the same name, a mistake in this file that any test finds.
    pub fn new() -> Arc<Self> {
        let registry = metrics::registry();
        let duration = HistogramOpts::new(
            "edge_request_duration_seconds",
            "Time from the request headers to the response headers",
        );
        let duration = duration.buckets(DURATION_BUCKETS_S.to_vec());
        let duration = registered(&registry, HistogramVec::new(duration, &["outcome"]));
        let requests = RequestMetrics::new(&registry);
        let cluster = ClusterMetrics::new(&registry);
        let version = env!("CARGO_PKG_VERSION");
        cluster.build.with_label_values(&[version]).set(1);
        cluster.members_max.set(as_i64(NODES_MAX));
        Arc::new(Self {
            duration: RequestOutcome::ALL.map(|o| duration.with_label_values(&[o.label()])),
            shed: Shed::ALL.map(|reason| requests.shed.with_label_values(&[reason.label()])),
            floods: Flood::ALL.map(|limit| requests.floods.with_label_values(&[limit.label()])),
            sites: Mutex::default(),
            transfers: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            responses: ResponseCounters::new(
                requests.responses.clone(),
                requests.countries.clone(),
            ),
            requests,
            log: LogMetrics::new(&registry),
            origins: OriginMetrics::new(&registry),
            cache: CacheMetrics::new(&registry),
            peers: PeerMetrics::new(&registry),
            purges: PurgeMetrics::new(&registry),
            cluster,
            dns: DnsMetrics::new(&registry),
            tls: TlsMetrics::new(&registry),
            registry,
        })
    }

    /// Returns the metrics of `site`, creating all of them on the first call.
    pub fn site(&self, site: &str) -> Arc<SiteMetrics> {
        let mut sites = locked(&self.sites);
        if let Some(metrics) = sites.get(site) {
            return metrics.clone();
        }
        let requests = &self.requests;
        let origins = &self.origins;
        let metrics = Arc::new(SiteMetrics {
            name: site.to_owned(),
            requests: RequestOutcome::ALL
                .map(|o| requests.answered.with_label_values(&[site, o.label()])),
            bytes: Source::ALL.map(|s| requests.sent_bytes.with_label_values(&[site, s.label()])),
            first_byte: FirstByteCounts::default(),
            reported: Mutex::default(),
            origin_requests: origins.requests.with_label_values(&[site]),
            origin_bytes: origins.response_bytes.with_label_values(&[site]),
            stale_on_error: requests.stale_on_error.with_label_values(&[site]),
            broken: AtomicU64::new(0),
        });
        sites.insert(site.to_owned(), metrics.clone());
        metrics
    }

    /// Counts a response to a visitor.
    pub fn count_response(
        &self,
        status: StatusCode,
        versions: ProtocolVersions,
        country: Option<&Country>,
    ) {
        self.responses.count(status, versions, country);
    }

    /// Returns the counter for a country code, or `None` if there are too many countries.
    pub fn country(&self, code: &str) -> Option<Arc<Country>> {
        self.responses.country(code)
    }

    /// Records the time until the response headers were ready.
    pub fn observe_duration(&self, outcome: RequestOutcome, duration: Duration) {
        self.duration[outcome as usize].observe(duration.as_secs_f64());
    }

    /// Returns the gauge of requests in flight, from visitors and peers.
    pub fn in_flight(&self) -> &IntGauge {
        &self.requests.in_flight
    }

    /// Counts bytes sent to visitors and peers, for the load of this node.
    pub fn sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a request or a connection that was shed.
    pub fn shed(&self, reason: Shed) {
        self.shed[reason as usize].inc();
    }

    /// Counts a client that hit a flood protection limit.
    pub fn count_flood(&self, limit: Flood) {
        self.floods[limit as usize].inc();
    }

    /// Counts a request for a taken down object.
    pub fn taken_down(&self, site: &str) {
        count(&self.requests.taken_down, &[site]);
    }

    /// Counts the result of a `check` rule.
    pub fn access_check(&self, site: &str, result: &'static str) {
        count(&self.requests.access_checks, &[site, result]);
    }

    /// Counts a compressed response. `effort` is `kept` (compressed once and cached) or `passing` (on the fly).
    pub fn compressed(&self, coding: Coding, effort: &'static str) {
        count(&self.requests.compressed, &[coding.label(), effort]);
    }

    /// Counts a TLS handshake, with the negotiated parameters if it succeeded.
    pub fn count_handshake(&self, result: Handshake, negotiated: Option<SessionInfo>) {
        let version = negotiated.map_or("", |negotiated| negotiated.version);
        let resumed = negotiated.map_or(
            "",
            |negotiated| if negotiated.is_resumed { "yes" } else { "no" },
        );
        count(&self.tls.handshakes, &[result.label(), version, resumed]);
    }

    /// Counts a response to a peer.
    pub fn count_peer_response(&self, response: &str) {
        count(&self.peers.answers, &[response]);
    }

    /// Counts a connection to the peer listener that did not prove that it knows the secret.
    pub fn peer_denied(&self) {
        self.peers.denied.inc();
    }

    /// Counts a prefetched URL by its source, or as `failed`.
    pub fn warmed(&self, from: &str) {
        count(&self.peers.warmed, &[from]);
    }

    /// Counts a change notification to another node: `told`, `failed`, or `busy` if too many were in flight.
    pub fn count_change_notification(&self, result: &'static str) {
        count(&self.peers.changes, &[result]);
    }

    /// Counts the `bytes` of a file that follows a page, by result, such as `sent` or `over_budget`.
    pub fn count_page_file(&self, result: &'static str, bytes: u64) {
        (self.peers.page_files.with_label_values(&[result])).inc_by(bytes);
    }

    /// Counts an attempt to offer a popular object to a peer, by result, such as `taken` or `over_budget`.
    pub fn offered(&self, result: &'static str) {
        count(&self.peers.offers, &[result]);
    }

    /// Counts an audit of an object from another node against the origin, by result, such as `same`.
    pub fn audited(&self, result: &'static str) {
        count(&self.peers.audits, &[result]);
    }

    /// Counts an object that was rejected because it is purged. `from` is its source: `peer`, or `home` for a shield.
    pub fn purge_refused(&self, from: &'static str) {
        count(&self.purges.refused, &[from]);
    }

    /// Sets the usage of a cache tier.
    pub fn tier(&self, tier: &str, usage: TierUsage) {
        set(&self.cache.bytes, &[tier], usage.bytes);
        set(&self.cache.objects, &[tier], usage.objects);
        let evictions = self.cache.evictions.with_label_values(&[tier]);
        raise(&evictions, usage.evicted);
    }

    /// Sets how many members there are in each state.
    pub fn members(&self, states: &[(&str, usize)]) {
        for (state, count) in states {
            set(&self.cluster.members, &[state], *count);
        }
    }

    /// Sets the expiry times of certificates (Unix seconds, source, name), and the number of names whose order failed.
    pub fn certificates(&self, expiries: &[(u64, &str, &str)], failing: usize) {
        self.tls.certificate_ends.reset();
        for (expiry_s, source, name) in expiries {
            set(&self.tls.certificate_ends, &[name, source], *expiry_s);
        }
        self.tls.certificates_failing.set(as_i64(failing));
    }

    /// Sets the load of each site's origins, and removes the series of deleted sites.
    pub fn origins(&self, sites: &[(String, Traffic)]) {
        self.origins.in_flight.reset();
        self.origins.queue.reset();
        for (site, traffic) in sites {
            set(&self.origins.in_flight, &[site], traffic.active);
            set(&self.origins.queue, &[site], traffic.waiting);
        }
    }

    /// Sets the health of origins by site and URL, and removes the series of those no longer checked.
    pub fn origins_health(&self, origins: &[(String, String, bool)]) {
        self.origins.healthy.reset();
        for (site, origin, is_healthy) in origins {
            set(
                &self.origins.healthy,
                &[site, origin],
                u64::from(*is_healthy),
            );
        }
    }

    /// Sets how many objects each peer's digest lists, and removes the series of departed peers.
    pub fn digests(&self, peers: &[(String, usize)]) {
        self.peers.digests.reset();
        for (peer, objects) in peers {
            set(&self.peers.digests, &[peer], *objects);
        }
    }

    /// Returns all metrics in the Prometheus text format.
    pub fn text(&self) -> String {
        metrics::text(&self.registry.gather())
    }
}

impl SiteMetrics {
    /// Counts a finished request. `first_byte_time` is the time until the response headers were ready.
    pub fn request(&self, outcome: RequestOutcome, status: StatusCode, first_byte_time: Duration) {
        self.requests[outcome as usize].inc();
        self.first_byte.count(status, first_byte_time);
    }

    /// Counts a successful response whose source failed mid-body.
    pub fn count_broken(&self) {
        self.broken.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts bytes of a body that were handed to a client's connection.
    pub fn bytes(&self, source: Source, bytes: u64) {
        // Most responses have one source. Skip the others, because each counter update causes contention between CPUs.
        if bytes > 0 {
            self.bytes[source as usize].inc_by(bytes);
        }
    }
}

impl Events for Metrics {
    fn origin_attempt(&self, site: &str) {
        self.site(site).origin_requests.inc();
    }

    fn origin_bytes(&self, site: &str, origin: &str, bytes: u64) {
        self.site(site).origin_bytes.inc_by(bytes);
        self.record_transfer("origin", bytes, || origin_id(site, origin));
    }

    fn peer_result(&self, peer: &NodeId, result: &'static str) {
        count(&self.peers.requests, &[peer.as_str(), result]);
        if result == "corrupt" {
            self.peers.corrupt_pieces.inc();
        }
    }

    fn digest_false_hit(&self, _: &NodeId) {
        self.peers.digest_false_hits.inc();
    }

    fn digest_pulled(&self, peer: &NodeId, result: &'static str) {
        count(&self.peers.digest_pulls, &[peer.as_str(), result]);
    }

    fn body_digest_mismatch(&self, from: &'static str) {
        count(&self.origins.contradictions, &[from]);
    }

    fn digest_distrusted(&self, peer: &NodeId, why: &'static str) {
        count(&self.peers.digest_distrusts, &[peer.as_str(), why]);
    }

    fn first_source_chosen(&self, site: &str, first: &'static str) {
        count(&self.peers.fill_orders, &[site, first]);
    }
}

#[cfg(test)]
mod tests {
    use serve::{TlsVersion, connection::protocol::Protocol};

    use super::*;

    #[test]
    fn responses_are_counted_by_class_protocol_and_country() {
        let metrics = Metrics::new();
        let french = metrics.country("FR");
        for (status, protocol, tls, country) in [
            (200, Protocol::Http11, None, None),
            (
                206,
                Protocol::Http2,
                Some(TlsVersion::V13),
                french.as_deref(),
            ),
            (999, Protocol::Http10, None, french.as_deref()),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            metrics.count_response(status, ProtocolVersions { protocol, tls }, country);
        }
        let text = metrics.text();
        for line in [
            "edge_responses_total{class=\"2xx\",protocol=\"HTTP/1.1\",tls=\"\"} 1",
            "edge_responses_total{class=\"2xx\",protocol=\"HTTP/2.0\",tls=\"1.3\"} 1",
            "edge_responses_total{class=\"5xx\",protocol=\"HTTP/1.0\",tls=\"\"} 1",
            "edge_country_responses_total{country=\"FR\"} 2",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    /// A geo database may contain arbitrary country codes.
    #[test]
    fn the_number_of_countries_is_limited() {
        let metrics = Metrics::new();
        let counted = (0..1_000).filter(|code| metrics.country(&code.to_string()).is_some());
        assert_eq!(counted.count(), 300);
    }

    #[test]
    fn every_documented_metric_is_exported_once_used() {
        let metrics = Metrics::new();
        let site = metrics.site("a");
        site.request(RequestOutcome::Hit, StatusCode::OK, Duration::ZERO);
        metrics.site("a").bytes(Source::Memory, 5);
        metrics.observe_duration(RequestOutcome::Hit, Duration::from_millis(1));
        metrics.peer_result(&"edge-2".parse().unwrap(), "ok");
        metrics.tier(
            "memory",
            TierUsage {
                bytes: 1,
                objects: 1,
                evicted: 3,
            },
        );
        metrics.tier(
            "memory",
            TierUsage {
                bytes: 1,
                objects: 1,
                evicted: 3,
            },
        );
        metrics.members(&[("ready", 1)]);
        metrics.shed(Shed::Fills);
        let traffic = Traffic {
            active: 2,
            waiting: 1,
        };
        metrics.origins(&[("a".to_owned(), traffic)]);
        metrics.origins_health(&[("a".to_owned(), "http://o".to_owned(), true)]);
        let text = metrics.text();
        for line in [
            "edge_requests_total{outcome=\"hit\",site=\"a\"} 1",
            "edge_response_bytes_total{site=\"a\",source=\"memory\"} 5",
            "edge_request_duration_seconds_count{outcome=\"hit\"} 1",
            "edge_origin_requests_total{site=\"a\"} 0",
            "edge_origin_requests_in_flight{site=\"a\"} 2",
            "edge_origin_queue{site=\"a\"} 1",
            "edge_origin_healthy{origin=\"http://o\",site=\"a\"} 1",
            "edge_shed_total{reason=\"fills\"} 1",
            "edge_shed_total{reason=\"origin-queue-full\"} 0",
            "edge_peer_requests_total{peer=\"edge-2\",result=\"ok\"} 1",
            "edge_digest_false_hits_total 0",
            "edge_cache_bytes{tier=\"memory\"} 1",
            "edge_cache_objects{tier=\"memory\"} 1",
            "edge_evictions_total{tier=\"memory\"} 3",
            "edge_purge_seq_applied 0",
            "edge_members{state=\"ready\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }
}
