//! Traffic statistics: the summaries that edges send to control planes, and the reports that control planes build from
//! them.

use std::time::Duration;

use membership::node::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Control plane: `POST {SUMMARIES}?body={hash}` with an edge's [`Summaries`] returns [`SummariesAck`] with a MAC.
pub const SUMMARIES: &str = "/v1/summaries";
/// Maximum size of a request with summaries: [`site::SITES_MAX`] sites of 1.6 KiB.
pub const SUMMARIES_BYTES_MAX: usize = 16 << 20;
/// The period that a summary covers. Summaries start at multiples of it, so none spans two minutes.
pub const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of entries in each list of [`Share`]s.
pub const SHARES_MAX: usize = 20;
/// Maximum number of [`Transfer`]s in a summary.
pub const TRANSFERS_MAX: usize = 10;
/// Control plane: the traffic in a period, as a [`UsageResponse`].
pub const USAGE: &str = "/v1/usage";
/// Control plane: top lists of requests and the current traffic, as a [`TopResponse`].
pub const TOP: &str = "/v1/top";

/// Summaries from one process of an edge, in sequence order.
///
/// The edge keeps each summary until all control planes have it on disk, and resends it to one that has lost it. A
/// control plane counts each sequence number of a process only once.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summaries {
    /// The intended control plane. Several may share a URL; any other accepts nothing and responds with its own name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<NodeId>,
    /// The sequence number of the last earlier summary that the edge still has, or 0 if it has none. A control plane
    /// that lacks that summary accepts nothing.
    pub after: u64,
    /// Whether the process has exited, and no more summaries follow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_end: bool,
    /// The summaries.
    pub summaries: Vec<Summary>,
}

/// The response to `POST /v1/summaries`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SummariesTaken")]
pub struct SummariesAck {
    /// The control plane.
    pub node: NodeId,
    /// The sequence number of the last summary received from this process; 0 if none.
    pub received: u64,
    /// The sequence number of the last summary stored on disk. The edge may discard summaries up to here.
    pub kept: u64,
}

/// The traffic of one edge in a short period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The edge.
    pub node: NodeId,
    /// The start time of the edge's process, in Unix milliseconds.
    pub run: u64,
    /// The sequence number within `run`, starting at 1. A merged summary has the number of its last part.
    pub seq: u64,
    /// The start of the period, in Unix milliseconds.
    #[serde(default)]
    pub from_ms: u64,
    /// The end of the period, in Unix milliseconds.
    #[serde(default)]
    pub to_ms: u64,
    /// The machine's state at the end of the period.
    #[serde(default)]
    pub machine: Machine,
    /// The sites that had traffic. Requests for hosts without a site are under the empty name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteSummary>,
    /// A sample of the edge's recent fetches, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<Transfer>,
}

/// An object that an edge has fetched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transfer {
    /// The edge that sent the object, or the [id](super::origin_id) of an origin.
    pub from: String,
    /// The kind of source: `peer` (an edge that had it), `shield` (an edge that fetched it for this one) or `origin`.
    pub kind: String,
    /// The object's length; 0 if it was unknown when the transfer started.
    #[serde(skip_serializing_if = "is_zero")]
    pub bytes: u64,
}

/// The state of an edge and its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// The version of the program.
    pub version: String,
    /// The process start time, in Unix milliseconds.
    pub started_at: u64,
    /// CPU usage across all cores, from 0 to 1.
    pub cpu: f32,
    /// Number of CPU cores.
    pub cores: u16,
    /// Memory in use, in bytes; the container's if it has a memory limit.
    pub memory_used: u64,
    /// Total memory, in bytes.
    pub memory_of: u64,
    /// Space in use on the data directory's disk, in bytes.
    pub disk_used: u64,
    /// Size of the data directory's disk, in bytes.
    pub disk_of: u64,
    /// Number of cached objects.
    pub objects: u64,
    /// Number of requests in progress.
    pub in_flight: u64,
}

/// The traffic of one site at one edge.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteSummary {
    /// The site's name.
    pub site: String,
    /// The site's traffic.
    pub traffic: Traffic,
    /// Countries of visitors, by ISO 3166-1 code. Edges without a geo database send some networks instead, such as
    /// `192.0.2.0`, and the control plane finds their countries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub countries: Vec<Share>,
    /// URLs without their queries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<Share>,
    /// Referrer hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub referrers: Vec<Share>,
    /// Responses with status 400 or higher, named by the status, a space and the URL.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<Share>,
}

/// Requests and bytes, exactly as the edges' metrics count them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Requests that got a response.
    #[serde(skip_serializing_if = "is_zero")]
    pub requests: u64,
    /// Requests served from the cache, including stale objects, revalidated objects, and objects that were already
    /// being fetched for other requests.
    #[serde(skip_serializing_if = "is_zero")]
    pub hits: u64,
    /// Requests by status class, 1xx to 5xx.
    pub statuses: [u64; 5],
    /// Successful responses whose source failed mid-body. Only `doctor` uses this count, and it is not stored.
    #[serde(skip_serializing_if = "is_zero")]
    pub broken: u64,
    /// Body bytes sent to visitors from memory.
    #[serde(skip_serializing_if = "is_zero")]
    pub memory: u64,
    /// Body bytes sent to visitors from disk.
    #[serde(skip_serializing_if = "is_zero")]
    pub disk: u64,
    /// Body bytes sent to visitors from other edges that had the object.
    #[serde(skip_serializing_if = "is_zero")]
    pub peer: u64,
    /// Body bytes sent to visitors from shields, which fetched the object.
    #[serde(skip_serializing_if = "is_zero")]
    pub home: u64,
    /// Body bytes sent to visitors from origins.
    #[serde(skip_serializing_if = "is_zero")]
    pub origin: u64,
    /// Body bytes fetched from origins, for visitors and for other edges.
    #[serde(skip_serializing_if = "is_zero")]
    pub origin_bytes: u64,
    /// A histogram of the time until the response headers.
    #[serde(skip_serializing_if = "LatencyHistogram::is_empty")]
    pub waits: LatencyHistogram,
}

impl Traffic {
    /// Returns the body bytes sent to visitors from all sources.
    pub fn bytes(&self) -> u64 {
        let sources = [self.memory, self.disk, self.peer, self.home, self.origin];
        sources.into_iter().fold(0, u64::saturating_add)
    }

    /// Checks whether there was no traffic.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the traffic of `other`.
    pub fn add(&mut self, other: &Self) {
        self.each(other, u64::saturating_add);
    }

    /// Returns the traffic since the snapshot `earlier`, for counters that only increase.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut rest = self.clone();
        rest.each(earlier, u64::saturating_sub);
        rest
    }

    fn each(&mut self, other: &Self, change: impl Fn(u64, u64) -> u64) {
        let numbers = [
            (&mut self.requests, other.requests),
            (&mut self.hits, other.hits),
            (&mut self.broken, other.broken),
            (&mut self.memory, other.memory),
            (&mut self.disk, other.disk),
            (&mut self.peer, other.peer),
            (&mut self.home, other.home),
            (&mut self.origin, other.origin),
            (&mut self.origin_bytes, other.origin_bytes),
        ];
        let statuses = self.statuses.iter_mut().zip(other.statuses);
        let waits = self.waits.0.iter_mut().zip(other.waits.0);
        for (mine, theirs) in numbers.into_iter().chain(statuses).chain(waits) {
            *mine = change(*mine, theirs);
        }
    }
}

/// A histogram of the time until the response headers. Bucket `n` starts at 100 µs · 2^(n/2), except that the first
/// starts at 0; the last has no upper bound. Trailing zeros are omitted on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct LatencyHistogram(pub [u64; Self::BUCKETS]);

impl LatencyHistogram {
    /// Number of buckets.
    pub const BUCKETS: usize = 32;
    /// The starts of the first two buckets according to the formula, in nanoseconds.
    const BEGIN_NS: [u64; 2] = [100_000, 141_421];

    /// Returns the bucket for `time`.
    pub fn bucket(time: Duration) -> usize {
        let [first, second] = Self::BEGIN_NS;
        let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let Some(doublings) = (ns / first).checked_ilog2() else {
            return 0;
        };
        let is_second = ns >> doublings >= second;
        let bucket = 2 * doublings as usize + usize::from(is_second);
        bucket.min(Self::BUCKETS - 1)
    }

    /// Returns the number of requests.
    pub fn total(&self) -> u64 {
        self.0
            .iter()
            .fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Checks whether no request has been counted.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; Self::BUCKETS]
    }

    /// Returns the time in milliseconds within which `share` of the requests (0.5 for the median) got their response
    /// headers, or 0 without requests. The value is interpolated within a bucket, and off by at most a fifth.
    pub fn percentile(&self, share: f64) -> f64 {
        let wanted = self.total() as f64 * share.clamp(0.0, 1.0);
        let mut before = 0.0;
        for (n, count) in self.0.iter().enumerate().filter(|(_, count)| **count > 0) {
            let count = *count as f64;
            if before + count >= wanted {
                let from = if n == 0 { 0.0 } else { Self::begin_ms(n) };
                let part = (wanted - before) / count;
                return from + (Self::begin_ms(n + 1) - from) * part;
            }
            before += count;
        }
        0.0
    }

    fn begin_ms(bucket: usize) -> f64 {
        0.1 * 2_f64.powf(bucket as f64 / 2.0)
    }
}

impl From<Vec<u64>> for LatencyHistogram {
    /// Reads the wire form. Extra buckets from later versions are added to the last bucket.
    fn from(counts: Vec<u64>) -> Self {
        let mut waits = Self::default();
        for (n, count) in counts.into_iter().enumerate() {
            let bucket = &mut waits.0[n.min(Self::BUCKETS - 1)];
            *bucket = bucket.saturating_add(count);
        }
        waits
    }
}

impl From<LatencyHistogram> for Vec<u64> {
    fn from(waits: LatencyHistogram) -> Self {
        let used = waits.0.iter().rposition(|count| *count > 0);
        waits.0[..used.map_or(0, |last| last + 1)].to_vec()
    }
}

/// The traffic for one name in a top list. May be estimated from a sample of the requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Share {
    /// The name that is counted, such as a URL, a referrer host or a country.
    pub name: String,
    /// The number of requests.
    pub requests: u64,
    /// Bytes sent to visitors.
    pub bytes: u64,
}

/// Traffic figures for display.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Traffic")]
pub struct Figures {
    /// The number of requests.
    pub requests: u64,
    /// Requests served from the cache.
    pub hits: u64,
    /// Body bytes sent to visitors: the sum of `memory`, `disk`, `peer`, `shield` and `origin`.
    pub bytes: u64,
    /// Bytes sent from memory.
    pub memory: u64,
    /// Bytes sent from disk.
    pub disk: u64,
    /// Bytes sent from other edges that had the object.
    pub peer: u64,
    /// Bytes sent from shields.
    pub shield: u64,
    /// Bytes sent from origins.
    pub origin: u64,
    /// Bytes fetched from origins, for visitors and for other edges.
    pub origin_bytes: u64,
    /// Requests by status class, 1xx to 5xx.
    pub statuses: [u64; 5],
    /// Median time until the response headers, in milliseconds.
    #[schemars(range(min = 0))]
    pub p50: f64,
    /// 99th percentile of the time until the response headers, in milliseconds.
    #[schemars(range(min = 0))]
    pub p99: f64,
}

impl From<&Traffic> for Figures {
    fn from(traffic: &Traffic) -> Self {
        let rounded = |ms: f64| (ms * 1000.0).round() / 1000.0;
        Self {
            requests: traffic.requests,
            hits: traffic.hits,
            bytes: traffic.bytes(),
            memory: traffic.memory,
            disk: traffic.disk,
            peer: traffic.peer,
            shield: traffic.home,
            origin: traffic.origin,
            origin_bytes: traffic.origin_bytes,
            statuses: traffic.statuses,
            p50: rounded(traffic.waits.percentile(0.5)),
            p99: rounded(traffic.waits.percentile(0.99)),
        }
    }
}

/// The response to `GET /v1/usage`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Usage")]
pub struct UsageResponse {
    /// The site; absent for all sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The edge; absent for all edges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The requested month, if any, such as `2026-12`. Months and days are in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub month: Option<String>,
    /// The start of the period, in Unix milliseconds.
    pub from: u64,
    /// The end of the period, in Unix milliseconds.
    pub to: u64,
    /// Today's day of the month, if the requested month is the current one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub today: Option<u64>,
    /// The start of this control plane's records, in Unix milliseconds, if that is later than `from`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// Edges that have not yet reported the whole period. Their traffic is added when they do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingEdge>,
    /// The total traffic.
    #[serde(flatten)]
    pub total: Figures,
    /// Traffic by day.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<Period>,
    /// Traffic by hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hours: Vec<Period>,
    /// Traffic by minute.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub minutes: Vec<Period>,
    /// Traffic by site, sorted by name, unless one site was requested. Requests for hosts without a site are under the
    /// empty name. For a single edge, available only for whole months.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<Part>,
    /// Traffic by edge, sorted by name, unless one edge was requested. For a single site, available only for whole
    /// months.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Part>,
}

/// One site's or edge's part of the traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "TrafficPart")]
pub struct Part {
    /// The name of the site or edge.
    pub name: String,
    /// The number of requests.
    pub requests: u64,
    /// Requests served from the cache.
    pub hits: u64,
    /// Bytes sent to visitors.
    pub bytes: u64,
    /// Bytes fetched from origins.
    pub origin_bytes: u64,
}

/// An edge that has not yet reported the whole period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MissingEdge {
    /// The edge.
    pub node: NodeId,
    /// The end of the edge's last report, in Unix milliseconds.
    pub since: u64,
}

/// The traffic of a day, an hour or a minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Period {
    /// The start of the period, in Unix milliseconds.
    pub at: u64,
    /// The day of the month.
    pub day: u64,
    /// The traffic in the period.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The traffic of a site or an edge.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "NamedTraffic")]
pub struct NamedFigures {
    /// The name of the site or edge.
    pub name: String,
    /// The traffic of the site or edge.
    #[serde(flatten)]
    pub figures: Figures,
}

/// The response to `GET /v1/top`: recent top lists, and the traffic of the last minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Top")]
pub struct TopResponse {
    /// The site; absent for all sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The current time, in Unix milliseconds.
    pub at: u64,
    /// The number of minutes that the lists cover.
    pub minutes: u64,
    /// Requests in those minutes by status class, 1xx to 5xx.
    pub statuses: [u64; 5],
    /// URLs without their queries.
    pub urls: Vec<Share>,
    /// Referrer hosts.
    pub referrers: Vec<Share>,
    /// Countries of visitors, by ISO 3166-1 code.
    pub countries: Vec<Share>,
    /// Responses with status 400 or higher, named by status and URL.
    pub errors: Vec<Share>,
    /// The number of seconds that `now`, `sites` and `nodes` cover.
    #[schemars(range(min = 0))]
    pub seconds: f64,
    /// The total recent traffic.
    pub now: Figures,
    /// Recent traffic by site, busiest first.
    pub sites: Vec<NamedFigures>,
    /// Recent traffic by edge, busiest first.
    pub nodes: Vec<NamedFigures>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn traffic(requests: u64) -> Traffic {
        Traffic {
            requests,
            hits: requests / 2,
            statuses: [0, requests, 0, 0, 0],
            memory: 10 * requests,
            origin: requests,
            origin_bytes: requests,
            ..Traffic::default()
        }
    }

    #[test]
    fn latencies_fall_into_the_right_histogram_bucket() {
        for (us, bucket) in [
            (0, 0),
            (99, 0),
            (100, 0),
            (141, 0),
            (142, 1),
            (199, 1),
            (200, 2),
            (282, 2),
            (283, 3),
            (1_000, 6),
            (1_131, 6),
            (1_132, 7),
            (4_600_000, 30),
            (4_700_000, 31),
            (60_000_000, 31),
            (u64::MAX, 31),
        ] {
            assert_eq!(
                LatencyHistogram::bucket(Duration::from_micros(us)),
                bucket,
                "{us} µs"
            );
        }
        for n in 1..LatencyHistogram::BUCKETS {
            let begin = Duration::from_secs_f64(LatencyHistogram::begin_ms(n) / 1000.0);
            let near = Duration::from_nanos(begin.as_nanos() as u64 / 10_000 + 1);
            assert_eq!(LatencyHistogram::bucket(begin + near), n);
            assert_eq!(LatencyHistogram::bucket(begin - near), n - 1);
        }
    }

    #[test]
    fn percentiles_are_accurate_to_20_percent() {
        let mut waits = LatencyHistogram::default();
        assert_eq!(waits.percentile(0.5), 0.0);
        for ms in 1..=1_000 {
            waits.0[LatencyHistogram::bucket(Duration::from_millis(ms))] += 1;
        }
        for share in [0.1, 0.5, 0.9, 0.99] {
            let found = waits.percentile(share);
            let real = 1_000.0 * share;
            assert!((found / real - 1.0).abs() < 0.2, "{share}: {found}");
        }
        assert!(waits.percentile(0.0) <= waits.percentile(1.0));
        assert_eq!(waits.total(), 1_000);
    }

    #[test]
    fn since_is_the_inverse_of_add() {
        let mut sum = traffic(7);
        let more = traffic(4);
        let before = sum.clone();
        sum.add(&more);
        assert_eq!((sum.requests, sum.bytes()), (11, 121));
        assert_eq!(sum.since(&before), more);
        assert!(sum.since(&sum).is_empty());
    }

    #[test]
    fn summaries_parse_with_missing_or_unknown_keys_and_buckets() {
        let summary = Summary {
            node: "edge-1".parse().unwrap(),
            run: 1,
            seq: 2,
            from_ms: 3,
            to_ms: 4,
            machine: Machine::default(),
            sites: vec![SiteSummary {
                site: "shop".into(),
                traffic: Traffic {
                    waits: LatencyHistogram::from(vec![0, 7]),
                    ..traffic(7)
                },
                ..SiteSummary::default()
            }],
            transfers: vec![Transfer {
                from: "edge-2".into(),
                kind: "peer".into(),
                bytes: 5,
            }],
        };
        let written = serde_json::to_value(&summary).unwrap();
        assert_eq!(written["sites"][0]["traffic"]["waits"], json!([0, 7]));
        assert_eq!(written["sites"][0]["traffic"].get("disk"), None);
        let read: Summary = serde_json::from_value(written.clone()).unwrap();
        assert_eq!(read, summary);

        let mut later = written;
        later["colour"] = json!("blue");
        later["sites"][0]["colour"] = json!({"blue": 1});
        let mut waits = vec![1; LatencyHistogram::BUCKETS];
        waits.extend([5, 6]);
        later["sites"][0]["traffic"]["waits"] = json!(waits);
        let read: Summary = serde_json::from_value(later).unwrap();
        assert_eq!(read.sites[0].traffic.requests, 7);
        assert_eq!(
            read.sites[0].traffic.waits.0[LatencyHistogram::BUCKETS - 1],
            12
        );

        let least = json!({"summaries": [{"node": "edge-1", "run": 1, "seq": 1}]});
        let read: Summaries = serde_json::from_value(least).unwrap();
        assert_eq!((read.after, read.summaries[0].sites.len()), (0, 0));
    }

    #[test]
    fn figures_are_flattened_in_the_response() {
        let response = UsageResponse {
            total: Figures::from(&traffic(3)),
            days: vec![Period {
                day: 18,
                figures: Figures::from(&traffic(3)),
                ..Period::default()
            }],
            ..UsageResponse::default()
        };
        let written: Value = serde_json::to_value(&response).unwrap();
        assert_eq!(written["bytes"], 33);
        assert_eq!(written["days"][0]["bytes"], 33);
        assert_eq!(
            serde_json::from_value::<UsageResponse>(written).unwrap(),
            response
        );
    }
}
