//! Payloads of the live events. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use wire::Traffic;

use crate::{store::json, usage};

/// Minutes of traffic history that a new subscriber gets.
pub(super) const INITIAL_MINUTES: usize = 61;
/// Maximum number of sites in a `pulse` event (about 50 kB); the busiest are kept. The control room shows the others as
/// having no visitors.
const SITES_MAX: usize = 1_000;

/// Formats a server-sent event of this kind.
pub(super) fn event(kind: &str, data: &impl Serialize) -> Bytes {
    let data = json(data);
    // Compact JSON is a single line: line breaks inside strings are escaped.
    let mut frame = format!("event: {kind}\ndata: ").into_bytes();
    frame.extend_from_slice(&data);
    frame.extend_from_slice(b"\n\n");
    frame.into()
}

/// Builds a `pulse` event with only the time, for clients that may not see traffic.
pub(super) fn empty_pulse(now_ms: u64) -> Bytes {
    let now = BTreeMap::from([("at", now_ms)]);
    event("pulse", &now)
}

/// The traffic of the last minute.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Pulse {
    /// The current time, in Unix milliseconds.
    at: u64,
    /// Requests per second.
    requests: f64,
    /// The cache hit ratio; `None` if there were no requests.
    hit: Option<f64>,
    /// Bytes delivered to visitors today that origins did not have to send.
    saved: u64,
    /// Median time to the response headers, in milliseconds.
    p50: f64,
    p99: f64,
    /// The fraction of requests that failed (5xx).
    errors: f64,
    edges: BTreeMap<String, TrafficRate>,
    sites: BTreeMap<String, TrafficRate>,
}

/// The traffic of an edge or a site.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct TrafficRate {
    requests: f64,
    hit: Option<f64>,
}

impl Pulse {
    pub(super) fn new(pulse: &usage::Pulse) -> Self {
        let busy = |traffic: &Traffic| TrafficRate {
            requests: rounded(traffic.requests as f64 / pulse.seconds.max(1.0)),
            hit: ratio(traffic.hits, traffic.requests),
        };
        let TrafficRate { requests, hit } = busy(&pulse.all);
        let mut sites: Vec<_> = pulse.sites.iter().collect();
        sites.sort_by_key(|(_, traffic)| std::cmp::Reverse(traffic.requests));
        sites.truncate(SITES_MAX);
        let today = &pulse.today;
        Self {
            at: pulse.at_ms,
            requests,
            hit,
            saved: today.bytes().saturating_sub(today.origin_bytes),
            p50: rounded(pulse.all.waits.percentile(0.5)),
            p99: rounded(pulse.all.waits.percentile(0.99)),
            errors: ratio(pulse.all.statuses[4], pulse.all.requests).unwrap_or_default(),
            edges: (pulse.nodes.iter())
                .map(|(node, traffic)| (node.to_string(), busy(traffic)))
                .collect(),
            sites: sites
                .into_iter()
                .map(|(site, traffic)| (site.to_string(), busy(traffic)))
                .collect(),
        }
    }
}

fn ratio(part: u64, all: u64) -> Option<f64> {
    (all > 0).then(|| (part as f64 / all as f64 * 1e4).round() / 1e4)
}

fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

/// One minute of traffic by source, in bits per second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Minute {
    /// The start of the minute, in Unix milliseconds.
    pub(super) at: u64,
    memory: f64,
    disk: f64,
    peer: f64,
    shield: f64,
    origin: f64,
}

pub(super) fn minutes(minutes: &[usage::Minute]) -> Vec<Minute> {
    let minute = |minute: &usage::Minute| Minute {
        at: minute.at_ms,
        memory: minute.memory.round(),
        disk: minute.disk.round(),
        peer: minute.peer.round(),
        shield: minute.shield.round(),
        origin: minute.origin.round(),
    };
    minutes.iter().map(minute).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn events_are_encoded_as_server_sent_events() {
        let reported = event("change", &json!({"by": "a\n\nb"}));
        let expected = b"event: change\ndata: {\"by\":\"a\\n\\nb\"}\n\n";
        assert_eq!(reported, &expected[..]);
    }

    #[test]
    fn the_pulse_event_has_request_rates_and_hit_ratios() {
        let traffic = |requests: u64| Traffic {
            requests,
            hits: requests / 2,
            statuses: [0, requests / 2, 0, 0, requests / 4],
            memory: 1_000,
            origin: 500,
            origin_bytes: 700,
            ..Traffic::default()
        };
        let pulse = usage::Pulse {
            at_ms: 7,
            seconds: 10.0,
            all: traffic(100),
            sites: (0..1_100)
                .map(|n| (format!("s{n}").into(), traffic(n)))
                .collect(),
            nodes: [("fra-1".parse().unwrap(), traffic(0))].into(),
            today: traffic(100),
        };
        let reported: Value = serde_json::to_value(Pulse::new(&pulse)).unwrap();
        for (field, expected) in [
            ("requests", json!(10.0)),
            ("hit", json!(0.5)),
            ("errors", json!(0.25)),
            ("saved", json!(800)),
            ("edges", json!({"fra-1": {"requests": 0.0, "hit": null}})),
        ] {
            assert_eq!(reported[field], expected, "{field}");
        }
        let sites = reported["sites"].as_object().unwrap();
        assert!(sites.len() == SITES_MAX && sites.contains_key("s1099"));
        let none = Pulse::new(&usage::Pulse::default());
        assert_eq!((none.requests, none.hit), (0.0, None));
    }
}
