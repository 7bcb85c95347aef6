//! The round-trip times of an edge's recent visitors, from which its measurements are computed. Pure.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
};

use geo::GeoPoint;
use runtime::clients::client;

use super::{Cell, GROUPS_MAX, Group, LIFETIME_MS, Measurement, Measurements};
use crate::ranges;

/// Number of different visitors that a measurement needs.
const VISITORS_MIN: usize = 8;
/// Number of samples kept per group.
const SAMPLES_MAX: usize = 16;
/// Maximum number of groups with samples. Most never reach [`VISITORS_MIN`].
const SAMPLED_GROUPS_MAX: usize = 4 * GROUPS_MAX;
/// A measurement is updated when it is off by this share and 1 ms, or this old. Name servers fetch every update.
const TOLERANCE: f32 = 0.05;
const REFRESH_MS: u64 = 86_400_000;

/// The samples of one edge, and the measurements made from them.
#[derive(Debug, Default)]
pub struct Samples {
    /// The samples of each group, oldest first.
    groups: HashMap<Group, Vec<Sample>>,
    /// The key for the tags of samples. It never leaves the process.
    tag_key: u128,
    /// The measurements.
    pub measurements: Measurements,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// A tag that tells most visitors of a group apart, but is too short to identify one.
    visitor: u8,
    /// A tag for the visitor's network.
    network: u8,
    ms: f32,
    at_ms: u64,
}

impl Samples {
    /// Creates an empty set of samples. With a random `tag_key`, visitors cannot choose their tags.
    pub fn new(tag_key: u128) -> Self {
        Self {
            tag_key,
            ..Self::default()
        }
    }

    /// Records the round-trip time of a visitor at `point`.
    pub fn add(&mut self, visitor: IpAddr, point: GeoPoint, ms: f32, now_ms: u64) {
        let network = ranges::network(ranges::key(visitor)).start;
        let sample = Sample {
            visitor: self.tag(client(visitor)),
            network: self.tag(network),
            ms,
            at_ms: now_ms,
        };
        if self.groups.len() >= SAMPLED_GROUPS_MAX {
            self.drop_idle_half();
        }
        for network in [None, Some(network)] {
            let group = Group {
                cell: Cell::of(point),
                network,
            };
            let samples = self.groups.entry(group).or_default();
            insert(samples, sample);
            if let Some(ms) = lower_quartile(samples) {
                self.publish(group, ms, now_ms);
            }
        }
    }

    fn tag(&self, value: impl Hash) -> u8 {
        let mut hasher = DefaultHasher::new();
        (self.tag_key, value).hash(&mut hasher);
        hasher.finish() as u8
    }

    fn publish(&mut self, group: Group, ms: f32, now_ms: u64) {
        let is_current = |old: &Measurement| {
            (old.ms - ms).abs() <= (TOLERANCE * ms).max(1.0)
                && now_ms.saturating_sub(old.at_ms) < REFRESH_MS
        };
        if !self
            .measurements
            .by_group
            .get(&group)
            .is_some_and(is_current)
        {
            let at_ms = now_ms.max(self.measurements.version + 1);
            self.measurements.extend([Measurement { group, ms, at_ms }]);
        }
    }

    /// Drops the samples and measurements that are older than a week.
    pub fn expire(&mut self, now_ms: u64) {
        self.measurements.expire(now_ms);
        self.groups.retain(|_, samples| {
            samples.retain(|sample| now_ms.saturating_sub(sample.at_ms) < LIFETIME_MS);
            !samples.is_empty()
        });
    }

    fn drop_idle_half(&mut self) {
        let last = |samples: &Vec<Sample>| samples.last().map_or(0, |sample| sample.at_ms);
        let mut times: Vec<_> = self.groups.values().map(last).collect();
        let (_, &mut median, _) = times.select_nth_unstable(SAMPLED_GROUPS_MAX / 2);
        self.groups.retain(|_, samples| last(samples) > median);
    }
}

/// Adds a sample in place of the visitor's previous one. If the group is full, the network with the most samples loses
/// its oldest, so that one large network does not decide for a whole city.
fn insert(samples: &mut Vec<Sample>, new: Sample) {
    samples.retain(|old| (old.visitor, old.network) != (new.visitor, new.network));
    samples.push(new);
    if samples.len() > SAMPLES_MAX {
        let crowd = |at: &usize| {
            samples
                .iter()
                .filter(|other| other.network == samples[*at].network)
                .count()
        };
        let oldest_of_largest = (0..samples.len()).rev().max_by_key(crowd);
        samples.remove(oldest_of_largest.unwrap_or(0));
    }
}

/// Returns the lower quartile, which slow last miles do not affect; `None` if there are too few samples.
fn lower_quartile(samples: &[Sample]) -> Option<f32> {
    if samples.len() < VISITORS_MIN {
        return None;
    }
    let mut times: Vec<_> = samples.iter().map(|sample| sample.ms).collect();
    Some(
        *times
            .select_nth_unstable_by(samples.len() / 4, f32::total_cmp)
            .1,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn city() -> (GeoPoint, Group) {
        let point = GeoPoint::new(50.1, 8.7).unwrap();
        (
            point,
            Group {
                cell: Cell::of(point),
                network: None,
            },
        )
    }

    #[test]
    fn a_measurement_needs_eight_visitors_and_lasts_a_week() {
        let (point, city) = city();
        let mut samples = Samples::default();
        for visit in 0..100 {
            samples.add([198, 51, 100, visit % 7].into(), point, 20.0, 1);
        }
        assert_eq!(samples.measurements.since(0), []);
        for visitor in 7..40 {
            samples.add([198, 51, 100, visitor].into(), point, 20.0, 2);
        }
        assert_eq!(samples.measurements.ms(city), Some(20.0));
        assert_eq!(
            samples.measurements.since(0).len(),
            2,
            "one for the city, one for the network"
        );
        assert_eq!(
            samples.measurements.since(samples.measurements.version()),
            []
        );
        samples.expire(LIFETIME_MS + 10);
        assert!(samples.groups.is_empty() && samples.measurements.since(0).is_empty());
    }

    #[test]
    fn one_busy_network_does_not_skew_the_measurement_of_its_city() {
        let (point, city) = city();
        let mut samples = Samples::default();
        for network in 0..64 {
            samples.add([100, network, 0, 1].into(), point, 80.0, 1);
        }
        for visitor in 0..200 {
            samples.add([198, 51, 100, visitor].into(), point, 10.0, 2);
        }
        assert_eq!(samples.measurements.ms(city), Some(80.0));
    }

    #[test]
    fn the_number_of_groups_is_bounded() {
        let (point, _) = city();
        let mut samples = Samples::default();
        for network in 0..SAMPLED_GROUPS_MAX as u32 + 100 {
            for visitor in 0..if network < 25_000 { 12 } else { 1 } {
                let address = std::net::Ipv4Addr::from_bits(network << 12 | visitor);
                samples.add(address.into(), point, 20.0, network.into());
            }
        }
        assert!(samples.groups.len() < SAMPLED_GROUPS_MAX);
        assert!((GROUPS_MAX / 2..=GROUPS_MAX).contains(&samples.measurements.groups().count()));
    }
}
