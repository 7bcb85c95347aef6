//! Round-trip times of visitors, by city and by network. Each edge collects [`samples`], and name servers compare the
//! edges' measurements. Pure.
//!
//! **Invariant:** no address is kept, and no measurement rests on fewer than eight visitors.

pub mod samples;

use std::collections::HashMap;

use geo::GeoPoint;
use serde::{Deserialize, Serialize};

/// Maximum number of groups that one edge has measurements for.
pub const GROUPS_MAX: usize = 20_000;
/// Maximum size of one edge's measurements as JSON.
pub const MEASUREMENTS_BYTES_MAX: usize = 128 * GROUPS_MAX;
/// How long samples and measurements are kept: a week.
const LIFETIME_MS: u64 = 7 * 86_400_000;

/// A square of half a degree. It stands for a city, independently of any geo database's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cell(i16, i16);

impl Cell {
    /// Returns the cell that contains `point`.
    pub fn of(point: GeoPoint) -> Self {
        let index = |degrees: f64| (2.0 * degrees).round() as i16;
        Self(index(point.latitude()), index(point.longitude()))
    }
}

/// The visitors of a city, or of one network (/20 or /40) in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Group {
    /// The city.
    pub cell: Cell,
    /// The first [key](crate::ranges) of the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<u64>,
}

impl Group {
    /// Returns a number that identifies the group on all nodes.
    pub(crate) fn number(self) -> u64 {
        let Cell(north, east) = self.cell;
        let cell = u64::from(north.cast_unsigned()) << 16 | u64::from(east.cast_unsigned());
        crate::ranges::mix(cell) ^ self.network.map_or(0, |network| network + 1)
    }
}

/// The round-trip time between a group and an edge.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// The group.
    pub group: Group,
    /// The lower quartile of the visitors' round-trip times, in milliseconds.
    pub ms: f32,
    /// The time of the last change, in Unix milliseconds.
    pub at_ms: u64,
}

/// The measurements of one edge.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    by_group: HashMap<Group, Measurement>,
    version: u64,
}

/// Compares two states of one edge's measurements, cheaply: every addition raises the version.
impl PartialEq for Measurements {
    fn eq(&self, other: &Self) -> bool {
        (self.version, self.by_group.len()) == (other.version, other.by_group.len())
    }
}

impl Measurements {
    /// Returns the time of the newest measurement; 0 if there was none.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the measurements that are newer than `version`.
    pub fn since(&self, version: u64) -> Vec<Measurement> {
        let newer = self.by_group.values().filter(|one| one.at_ms > version);
        newer.copied().collect()
    }

    /// Adds measurements. Beyond [`GROUPS_MAX`], the oldest tenth is dropped.
    pub fn extend(&mut self, new: impl IntoIterator<Item = Measurement>) {
        for one in new
            .into_iter()
            .filter(|one| one.ms.is_finite() && one.ms >= 0.0)
        {
            self.version = self.version.max(one.at_ms);
            self.by_group.insert(one.group, one);
        }
        if self.by_group.len() > GROUPS_MAX {
            let mut times: Vec<_> = self.by_group.values().map(|one| one.at_ms).collect();
            let dropped = times.len() - GROUPS_MAX / 10 * 9;
            let (_, &mut oldest_kept, _) = times.select_nth_unstable(dropped);
            self.by_group.retain(|_, one| one.at_ms > oldest_kept);
        }
    }

    /// Drops the measurements that are older than a week.
    pub fn expire(&mut self, now_ms: u64) {
        self.by_group
            .retain(|_, one| now_ms.saturating_sub(one.at_ms) < LIFETIME_MS);
    }

    /// Returns the round-trip time of a group, in milliseconds.
    pub fn ms(&self, group: Group) -> Option<f64> {
        self.by_group.get(&group).map(|one| one.ms.into())
    }

    /// Returns the measured groups.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        self.by_group.keys().copied()
    }
}
