//! Decides whether the holders of an object are tried before the origin. They are, unless the round trip to the best of
//! them takes much longer than a response from the origin. If the origin comes first, holders are the fallback.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use serde::Serialize;
use site::{Site, rules::Shield};
use tokio::time::Instant;

use super::{Peers, selection::Candidate};
use crate::{
    locked,
    placement::routes::{ORIGIN_ROUND_TRIPS, TOLERANCE_MS},
};

/// The origin's response time counts as unknown if it was not measured for this long.
const SAMPLE_TTL: Duration = Duration::from_secs(600);
/// Minimum number of responses before the origin's response time is known.
const SAMPLES_MIN: u32 = 5;
/// Weight of the newest response in the moving average.
const ALPHA: f64 = 0.1;
/// Maximum number of sites remembered. No node serves more in practice.
const SITES_MAX: usize = 10_000;

/// The source that is tried first for an object that peers advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// The peers that advertise the object.
    PeersFirst,
    /// The origin, through any shields; peers if that fails.
    OriginFirst,
}

/// How the best holder of an object and the origin compare.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Comparison {
    /// Whether peers or the origin are tried first.
    pub order: Order,
    /// Always `small`. The field is part of `/explain`.
    size: &'static str,
    /// The round trip to the best holder in milliseconds, if it is known.
    peers_ms: Option<f64>,
    /// The origin's time to first byte in milliseconds, through any shields, if it is known.
    origin_ms: Option<f64>,
    /// How many times slower than the origin peers may be and still be tried first.
    patience: f64,
}

impl Comparison {
    /// Compares the two times for a site with this `shield`.
    pub fn new(shield: Shield, peers_ms: Option<f64>, origin_ms: Option<f64>) -> Self {
        // A site with a shield wants few origin requests.
        let patience = match shield {
            Shield::None => 1.0,
            Shield::Auto | Shield::Region => ORIGIN_ROUND_TRIPS,
            Shield::Cluster => 2.0 * ORIGIN_ROUND_TRIPS,
        };
        let order = match peers_ms.zip(origin_ms) {
            Some((peers, origin)) if peers > origin * patience + TOLERANCE_MS => Order::OriginFirst,
            _ => Order::PeersFirst,
        };
        Self {
            order,
            size: "small",
            peers_ms,
            origin_ms,
            patience,
        }
    }

    /// Explains in a sentence why peers or the origin are tried first.
    pub fn describe(&self) -> String {
        let Some((peers, origin)) = self.peers_ms.zip(self.origin_ms) else {
            return "peers come first: peers and origin have not both been measured recently"
                .to_owned();
        };
        let measured = format!("peers take {peers:.1} ms, the origin {origin:.1} ms");
        match self.order {
            Order::PeersFirst => format!("peers come first: {measured}"),
            Order::OriginFirst => {
                format!("the origin comes first, with peers as the fallback: {measured}")
            }
        }
    }
}

impl Peers {
    /// Compares the first of `holders` with the origin of `site`.
    pub fn compare(&self, site: &Site, holders: &[Candidate]) -> Comparison {
        let distance_ms = |holder: &Candidate| {
            if site.shield() == Shield::None {
                return Some(holder.round_trip_ms);
            }
            // A peer's load must not cause origin requests.
            self.health()
                .with_distances(|distance| distance(&holder.id))
        };
        let times = &self.0.origin_times.0;
        let origin_ms = locked(times)
            .get(&site.name)
            .and_then(|time| time.ms(Instant::now()));
        Comparison::new(
            site.shield(),
            holders.first().and_then(distance_ms),
            origin_ms,
        )
    }

    /// Counts a fill of an object that peers hold.
    pub fn record_order(&self, site: &Site, order: Order) {
        let first = match order {
            Order::PeersFirst => "peers",
            Order::OriginFirst => "origin",
        };
        self.0.events.first_source_chosen(&site.name, first);
    }

    /// Records the time to first byte of a response from the origin of `site`.
    pub fn record_origin_time(&self, site: &Site, time: Duration) {
        if !self.health().distances.are_measured() {
            return;
        }
        let mut times = locked(&self.0.origin_times.0);
        if let Some(known) = times.get_mut(&site.name) {
            known.add(time, Instant::now());
        } else if times.len() < SITES_MAX {
            times
                .entry(site.name.clone())
                .or_default()
                .add(time, Instant::now());
        }
    }
}

/// The response times of origins, by site.
#[derive(Debug, Default)]
pub(super) struct OriginTimes(Mutex<HashMap<String, ResponseTime>>);

/// A moving geometric mean: one stalled response changes little, and a lasting change shows soon.
#[derive(Debug, Default)]
struct ResponseTime {
    ln_ms: f64,
    samples: u32,
    last: Option<Instant>,
}

impl ResponseTime {
    fn add(&mut self, time: Duration, now: Instant) {
        if self.is_expired(now) {
            self.samples = 0;
        }
        self.samples = self.samples.saturating_add(1);
        self.last = Some(now);
        // The first samples have equal weight.
        let weight = ALPHA.max(1.0 / f64::from(self.samples));
        let ms = (time.as_secs_f64() * 1e3).max(1e-9);
        self.ln_ms += weight * (ms.ln() - self.ln_ms);
    }

    fn ms(&self, now: Instant) -> Option<f64> {
        (self.samples >= SAMPLES_MIN && !self.is_expired(now)).then(|| self.ln_ms.exp())
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.last.is_some_and(|last| now - last > SAMPLE_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_comes_first_only_if_the_holder_is_much_farther() {
        for (shield, peers_ms, origin_ms, expected) in [
            (Shield::None, Some(30.0), Some(10.0), Order::PeersFirst),
            (Shield::None, Some(40.0), Some(10.0), Order::OriginFirst),
            (Shield::Auto, Some(40.0), Some(10.0), Order::PeersFirst),
            (Shield::Auto, Some(50.0), Some(10.0), Order::OriginFirst),
            (Shield::Cluster, Some(50.0), Some(10.0), Order::PeersFirst),
            (Shield::None, Some(300.0), None, Order::PeersFirst),
            (Shield::None, None, Some(1.0), Order::PeersFirst),
        ] {
            let comparison = Comparison::new(shield, peers_ms, origin_ms);
            assert_eq!(comparison.order, expected, "{shield:?} {comparison:?}");
        }
    }

    #[test]
    fn a_response_time_needs_five_samples_resists_a_stall_and_expires() {
        let now = Instant::now();
        let mut time = ResponseTime::default();
        for count in 0..20 {
            assert_eq!(time.ms(now).is_some(), count >= SAMPLES_MIN);
            time.add(Duration::from_millis(10), now);
        }
        time.add(Duration::from_secs(5), now);
        assert!((10.0..20.0).contains(&time.ms(now).unwrap()));
        assert_eq!(time.ms(now + 2 * SAMPLE_TTL), None);
    }
}
