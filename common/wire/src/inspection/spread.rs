//! The visitors and URLs that a symptom affects. Pure.
//!
//! **Invariant:** no single visitor or URL raises a finding. Every detector that watches traffic needs a wide [`Spread`],
//! or evidence that no visitor controls: a change of the site, or a request of the edge's own.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue, header::USER_AGENT};
use runtime::clients::client;
use serde::{Deserialize, Serialize};

/// The numbers of visitors and of URLs from which a symptom concerns the site.
const VISITORS_MIN: usize = 2;
const URLS_MIN: usize = 3;
/// How long a visitor or URL counts after its last symptom, in milliseconds.
const TAG_TTL_MS: u64 = 300_000;

/// A hash of an address and a user agent. It is the same on all edges, and too short to identify a visitor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VisitorTag(pub u8);

impl VisitorTag {
    /// Returns the tag of a visitor, whose address the site's `privacy` may hide.
    pub fn of(address: Option<IpAddr>, agent: &[u8]) -> Self {
        let hash = match address.map(client) {
            Some(IpAddr::V4(address)) => short_hash(&address.octets()),
            Some(IpAddr::V6(address)) => short_hash(&address.octets()),
            None => 0,
        };
        Self(hash.wrapping_mul(101).wrapping_add(short_hash(agent)) as u8)
    }

    /// Like [`Self::of`], with the user agent in `headers`.
    pub fn of_request(address: Option<IpAddr>, headers: &HeaderMap) -> Self {
        Self::of(
            address,
            headers.get(USER_AGENT).map_or(&[], HeaderValue::as_bytes),
        )
    }
}

/// A hash of a path. Most detectors leave out the query, because scripts vary it to bypass caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlTag(u16);

impl UrlTag {
    /// Returns the tag of a path.
    pub fn of(path: &str) -> Self {
        Self(short_hash(path.as_bytes()))
    }
}

fn short_hash(bytes: &[u8]) -> u16 {
    let mix = |hash: u16, byte: &u8| hash.wrapping_mul(37).wrapping_add((*byte).into());
    bytes.iter().fold(0, mix)
}

/// The latest different visitors and URLs with a symptom, each with the time in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spread {
    visitors: Vec<(VisitorTag, u64)>,
    urls: Vec<(UrlTag, u64)>,
}

impl Spread {
    /// Records a request with the symptom.
    pub fn record(&mut self, visitor: VisitorTag, url: UrlTag, now_ms: u64) {
        insert(&mut self.urls, (url, now_ms), URLS_MIN);
        self.record_visitor(visitor, now_ms);
    }

    /// Records a visitor with a symptom for which URLs do not matter, such as an overload.
    pub fn record_visitor(&mut self, visitor: VisitorTag, now_ms: u64) {
        insert(&mut self.visitors, (visitor, now_ms), VISITORS_MIN);
        self.forget_before(now_ms.saturating_sub(TAG_TTL_MS));
    }

    /// Forgets the symptoms before a time, and returns whether any are left.
    pub fn forget_before(&mut self, since_ms: u64) -> bool {
        self.visitors.retain(|(_, at_ms)| *at_ms >= since_ms);
        self.urls.retain(|(_, at_ms)| *at_ms >= since_ms);
        !self.visitors.is_empty()
    }

    /// Adds the spread on another edge.
    #[must_use]
    pub fn merged(mut self, other: &Self) -> Self {
        for visitor in &other.visitors {
            insert(&mut self.visitors, *visitor, VISITORS_MIN);
        }
        for url in &other.urls {
            insert(&mut self.urls, *url, URLS_MIN);
        }
        self
    }

    /// Checks whether several visitors and several URLs are affected.
    pub fn is_wide(&self) -> bool {
        self.has_many_visitors() && self.has_many_urls()
    }

    /// Checks whether several visitors are affected.
    pub const fn has_many_visitors(&self) -> bool {
        self.visitors.len() >= VISITORS_MIN
    }

    /// Checks whether several URLs are affected. The home page stands for those that visitors would reach from it.
    pub fn has_many_urls(&self) -> bool {
        self.urls.len() >= URLS_MIN || self.urls.iter().any(|(url, _)| *url == UrlTag::of("/"))
    }
}

fn insert<T: PartialEq>(latest: &mut Vec<(T, u64)>, new: (T, u64), count_max: usize) {
    latest.retain(|(tag, _)| *tag != new.0);
    latest.truncate(count_max - 1);
    latest.insert(0, new);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records requests such as `a/1`, of the visitor `a` for `/1`, one each minute.
    fn spread(requests: &str) -> Spread {
        let mut spread = Spread::default();
        for (request, minute) in requests.split(' ').zip(0..) {
            let (agent, path) = request.split_at(1);
            let visitor = VisitorTag::of(None, agent.as_bytes());
            spread.record(visitor, UrlTag::of(path), 60_000 * minute);
        }
        spread
    }

    #[test]
    fn a_wide_spread_needs_several_recent_visitors_and_urls() {
        for (requests, expected) in [
            ("a/1 a/2 b/3", true),
            ("a/ b/", true),
            ("a/ a/1 a/2 a/3", false),
            ("a/1 b/1 c/2 d/2", false),
            ("b/1 a/1 a/2 a/3 a/4 a/5 a/6", false),
        ] {
            assert_eq!(spread(requests).is_wide(), expected, "{requests}");
        }
    }

    #[test]
    fn a_visitor_of_two_edges_counts_once() {
        assert!(!spread("a/1 a/2").merged(&spread("a/3")).is_wide());
        assert!(spread("a/1 a/2").merged(&spread("b/3")).is_wide());
    }
}
