//! Estimates the cost of a request to another node. Used by both edges and the control plane. No I/O.
//!
//! The best available source is used, in this order: a measured round-trip time (RTT), the distance, the region labels.

use geo::{GeoPoint, LIGHT_MS_PER_KM, MS_PER_KM, NEAR_MS};
use serde::Serialize;

use crate::node::NodeInfo;

/// Assumed RTT within a region, when either location is unknown.
const SAME_REGION_MS: f64 = 15.0;
/// Assumed RTT between regions, when either location is unknown: about halfway around the globe.
const ELSEWHERE_MS: f64 = 150.0;
/// Minimum RTT, so that limited clock resolution cannot make a request appear free.
const RTT_MS_MIN: f64 = 0.1;

/// The number of in-flight requests that doubles a node's cost.
const IN_FLIGHT_DOUBLES: f64 = 200.0;
/// The bytes per second that double a node's cost are its uplink, or else this: 1 Gbit/s.
const UPLINK_DEFAULT: u64 = 125_000_000;
/// Maximum cost that load adds, as a multiple of the base cost. At that load, a distant node is better anyway.
const LOAD_FACTOR_MAX: f64 = 9.0;

/// The source of an estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CostSource {
    /// An RTT that this node measured.
    Measured,
    /// An RTT that the other node measured, or that the control plane knows.
    Reported,
    /// The distance.
    Distance,
    /// The same region label.
    Region,
    /// No information: a location is unknown, and the nodes share no region label.
    Unknown,
}

/// The known facts about the network path between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NetworkPath {
    /// The RTT in milliseconds, as measured by the requesting node.
    pub measured_ms: Option<f64>,
    /// The RTT in milliseconds, as measured by the other node.
    pub reported_ms: Option<f64>,
    /// Great-circle distance in kilometres, if both locations are known.
    pub distance_km: Option<f64>,
    /// Whether both have the same region label.
    pub same_region: bool,
}

impl NetworkPath {
    /// Builds the path between `me` and `other` from their descriptions.
    pub fn between(me: &NodeInfo, other: &NodeInfo) -> Self {
        Self {
            measured_ms: me.round_trips_ms.get(&other.id).copied(),
            reported_ms: other.round_trips_ms.get(&me.id).copied(),
            distance_km: distance_km(me.location, other.location),
            same_region: same_region(&me.region, &other.region),
        }
    }

    /// Returns the RTT that either node measured.
    pub fn rtt_ms(&self) -> Option<f64> {
        self.measured_ms.or(self.reported_ms)
    }

    /// Returns the expected cost of a request in milliseconds, ignoring load and failures, and the estimate's source.
    pub fn cost(&self) -> (f64, CostSource) {
        let possible = |ms: f64| {
            let light = self.distance_km.unwrap_or(0.0) * LIGHT_MS_PER_KM;
            ms.max(RTT_MS_MIN).max(light)
        };
        if let Some(ms) = self.measured_ms {
            (possible(ms), CostSource::Measured)
        } else if let Some(ms) = self.reported_ms {
            (possible(ms), CostSource::Reported)
        } else if let Some(km) = self.distance_km {
            (NEAR_MS + km * MS_PER_KM, CostSource::Distance)
        } else if self.same_region {
            (SAME_REGION_MS, CostSource::Region)
        } else {
            (ELSEWHERE_MS, CostSource::Unknown)
        }
    }

    /// Returns a human-readable explanation of [`cost`](Self::cost).
    pub fn explain(&self) -> String {
        let (ms, why) = self.cost();
        let rtt_ms = self.rtt_ms().unwrap_or(ms);
        let km = || match self.distance_km {
            Some(km) => format!(", {km:.0} km"),
            None => String::new(),
        };
        match why {
            CostSource::Measured => format!("{rtt_ms:.1} ms measured{}", km()),
            CostSource::Reported => format!("{rtt_ms:.1} ms reported{}", km()),
            CostSource::Distance => format!("{ms:.1} ms by distance{}", km()),
            CostSource::Region => format!("{ms:.0} ms by the same region"),
            CostSource::Unknown => "its location is unknown".to_owned(),
        }
    }
}

/// Returns the cost that a node's load adds, as a multiple of its base cost; 0 when idle.
pub fn load_factor(node: &NodeInfo) -> f64 {
    let load = node.load;
    let requests = f64::from(load.in_flight) / IN_FLIGHT_DOUBLES;
    let bytes = load.bytes_per_s as f64 / node.uplink().unwrap_or(UPLINK_DEFAULT) as f64;
    requests.max(bytes).min(LOAD_FACTOR_MAX)
}

/// Returns the great-circle distance in kilometres, or `None` if either location is unknown.
pub fn distance_km(a: Option<GeoPoint>, b: Option<GeoPoint>) -> Option<f64> {
    Some(a?.distance_km(b?))
}

/// Checks whether two region labels are equal and not empty.
pub fn same_region(a: &str, b: &str) -> bool {
    !a.is_empty() && a == b
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_available_source_is_used_and_explained() {
        let mut path = NetworkPath {
            measured_ms: Some(40.0),
            reported_ms: Some(41.0),
            distance_km: Some(1_000.0),
            same_region: true,
        };
        let check = |path: &NetworkPath, cost: f64, why: CostSource, words: &str| {
            assert_eq!(path.cost(), (cost, why));
            assert_eq!(path.explain(), words);
        };
        check(
            &path,
            40.0,
            CostSource::Measured,
            "40.0 ms measured, 1000 km",
        );
        path.measured_ms = None;
        check(
            &path,
            41.0,
            CostSource::Reported,
            "41.0 ms reported, 1000 km",
        );
        path.reported_ms = None;
        check(
            &path,
            20.0,
            CostSource::Distance,
            "20.0 ms by distance, 1000 km",
        );
        path.distance_km = None;
        check(&path, 15.0, CostSource::Region, "15 ms by the same region");
        path.same_region = false;
        check(&path, 150.0, CostSource::Unknown, "its location is unknown");
    }

    #[test]
    fn latency_estimates_are_bounded_by_the_speed_of_light() {
        let path = NetworkPath {
            measured_ms: Some(0.2),
            distance_km: Some(9_000.0),
            ..NetworkPath::default()
        };
        assert_eq!(path.cost(), (90.0, CostSource::Measured));
        let here = NetworkPath {
            measured_ms: Some(0.0),
            ..NetworkPath::default()
        };
        assert_eq!(here.cost().0, RTT_MS_MIN);
    }
}
