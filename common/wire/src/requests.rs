//! Recent requests of visitors, from the sample that each edge keeps in memory.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{network::Network, quantity::Span};
use site::rules::Statuses;

/// Peer listener: `POST {REQUESTS}` with a [`SampleQuery`] returns an [`EdgeRequests`], to control planes only. Earlier
/// versions return 405. Control plane: `GET {REQUESTS}` with a [`RequestFilter`] sends that request to all edges.
pub const REQUESTS: &str = "/v1/requests";
/// Maximum size of a [`SampleQuery`].
pub const SAMPLE_QUERY_BYTES_MAX: usize = 256 << 10;
/// Maximum of [`RequestFilter::limit`].
pub const REQUEST_ROWS_MAX: usize = 500;
/// Default of [`RequestFilter::limit`].
const ROWS_DEFAULT: usize = 50;

/// The selection, grouping and order of recent requests. A request must match all conditions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestFilter {
    /// The site's name.
    pub site: Option<String>,
    /// The response status.
    pub status: Option<Statuses>,
    /// The number of the access rule that refused the request.
    pub rule: Option<usize>,
    /// The cache result.
    pub cache: Option<CacheFilter>,
    /// A part of the URL.
    pub path: Option<String>,
    /// A part of `User-Agent`, in any case.
    pub agent: Option<String>,
    /// The client's address or network.
    pub address: Option<Network>,
    /// The ISO code of the client's country.
    pub country: Option<String>,
    /// The maximum age.
    pub since: Option<Span>,
    /// The property by which requests are grouped.
    pub by: Option<Grouping>,
    /// Whether the rows with the most waiting time come first, instead of the newest requests or the largest groups.
    pub slowest: bool,
    /// The maximum number of rows.
    pub limit: Option<usize>,
}

/// A cache result as in the metrics, or a group of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the outcomes of the metrics")]
pub enum CacheFilter {
    Hit,
    Stale,
    Revalidated,
    Miss,
    Collapsed,
    Pass,
    Error,
    Aborted,
    /// A `GET` or `HEAD` that was passed on, missed or revalidated.
    Uncached,
}

/// A property by which requests are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the conditions of a filter")]
pub enum Grouping {
    Site,
    Status,
    Rule,
    Cache,
    Path,
    Agent,
    Address,
    Country,
}

/// A control plane's query to an edge.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SampleQuery {
    /// The operator's filter.
    pub filter: RequestFilter,
    /// The only sites that the operator may see; all if absent.
    pub sites: Option<Vec<String>>,
}

/// An edge's response to a [`SampleQuery`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeRequests {
    /// The estimated number of matching requests.
    pub requests: u64,
    /// The first rows.
    pub rows: Vec<RequestRow>,
    /// The counters of the access rules that have refused requests.
    pub rules: Vec<RuleCount>,
}

/// One sampled request, or a group of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestRow {
    /// The value that the requests of a group have in common.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The estimated number of requests that the row stands for.
    pub requests: u64,
    /// Their total time to the first byte, in milliseconds.
    pub wait_ms: u64,
    /// The newest of those with the most common result.
    pub last: RecentRequest,
}

/// A sampled request. Text from the visitor is printable ASCII, with other bytes percent-encoded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RecentRequest {
    /// When the response ended, in Unix milliseconds.
    pub at_ms: u64,
    /// The edge.
    pub node: String,
    /// The site.
    pub site: String,
    /// The method.
    pub method: String,
    /// The URL, without the values of its parameters.
    pub url: String,
    /// The client's address, as far as the site's `privacy` allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The number of bits that are left of `address`, if it is truncated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<u8>,
    /// The ISO code of the client's country.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub country: Option<String>,
    /// `User-Agent`; empty if there was none, or if the site's `privacy` hides it.
    pub agent: String,
    /// The name of the program in `agent`.
    pub client: String,
    /// The names of the request headers.
    pub headers: Vec<String>,
    /// The names of the cookies.
    pub cookies: Vec<String>,
    /// The response status.
    pub status: u16,
    /// The number that the access rule which refused the request had at the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<usize>,
    /// The cache result, as in the metrics.
    pub cache: String,
    /// Why the request was refused, failed, or was not served from the cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The time to the first byte, in milliseconds.
    pub wait_ms: u64,
    /// The bytes of the body that were sent.
    pub bytes: u64,
}

/// The exact number of requests that an access rule has refused since its site last changed, or the edges started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleCount {
    /// The site.
    pub site: String,
    /// The rule's number, from 1.
    pub rule: usize,
    /// The number of refused requests.
    pub refused: u64,
}

impl RequestFilter {
    /// Returns the maximum number of rows.
    pub fn rows_max(&self) -> usize {
        self.limit.unwrap_or(ROWS_DEFAULT).min(REQUEST_ROWS_MAX)
    }

    /// Merges the rows of the same group, and returns the first rows in this filter's order.
    pub fn combine(&self, rows: Vec<RequestRow>) -> Vec<RequestRow> {
        let mut combined = Vec::new();
        let mut groups = BTreeMap::new();
        for row in rows {
            match row.group.clone().map(|group| groups.entry(group)) {
                None => combined.push(row),
                Some(Entry::Vacant(entry)) => drop(entry.insert(row)),
                Some(Entry::Occupied(entry)) => entry.into_mut().add(row),
            }
        }
        combined.extend(groups.into_values());
        combined.sort_by_key(|row| Reverse(self.rank(row.requests, row.wait_ms, row.last.at_ms)));
        combined.truncate(self.rows_max());
        combined
    }

    /// Returns the sort key of a row with these totals and this newest request. The largest comes first.
    pub fn rank(&self, requests: u64, wait_ms: u64, at_ms: u64) -> u64 {
        match (self.by, self.slowest) {
            (None, false) => at_ms,
            (None, true) => wait_ms / requests.max(1),
            (Some(_), false) => requests,
            (Some(_), true) => wait_ms,
        }
    }
}

impl RequestRow {
    fn add(&mut self, other: Self) {
        if (other.requests, other.last.at_ms) > (self.requests, self.last.at_ms) {
            self.last = other.last;
        }
        self.requests = self.requests.saturating_add(other.requests);
        self.wait_ms = self.wait_ms.saturating_add(other.wait_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_of_several_edges_are_merged_and_sorted() {
        let rows = [("/a", 5, 50, 1), ("/b", 4, 400, 2), ("/a", 2, 60, 3)];
        for (by, slowest, expected) in [
            (None, false, [(2, 3), (4, 2)]),
            (None, true, [(4, 2), (2, 3)]),
            (Some(Grouping::Path), false, [(7, 1), (4, 2)]),
            (Some(Grouping::Path), true, [(4, 2), (7, 1)]),
        ] {
            let rows = rows.map(|(path, requests, wait_ms, at_ms)| RequestRow {
                group: by.map(|_| path.to_owned()),
                requests,
                wait_ms,
                last: RecentRequest {
                    at_ms,
                    ..RecentRequest::default()
                },
            });
            let filter = RequestFilter {
                by,
                slowest,
                limit: Some(2),
                ..RequestFilter::default()
            };
            let combined = filter.combine(rows.to_vec());
            let found = Vec::from_iter(combined.iter().map(|row| (row.requests, row.last.at_ms)));
            assert_eq!(found, expected, "{by:?} {slowest}");
        }
    }
}
