//! The edges for every network, as an immutable table. A background task builds it, and queries only read it. Pure.

pub mod atlas;
mod rank;
pub mod report;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use geo::GeoPoint;
use membership::node::NodeId;

use self::{
    atlas::Atlas,
    rank::{Preference, Ranking, Target},
};
use crate::{
    TTL,
    health::{Edge, usable},
    learning::{Cell, Group, Measurements},
    ranges::{self, PackedMap, RangeMap},
};

/// A group explores another edge in one of this many time slots.
const SLOTS_PER_EXPLORATION: u64 = 50;

/// The inputs of a table, besides the atlas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inputs {
    /// All known edges.
    pub edges: Vec<Edge>,
    /// The round-trip times that each edge has measured.
    pub measurements: BTreeMap<NodeId, Arc<Measurements>>,
    /// The [`draw`] that decides which groups explore.
    pub draw: u64,
}

/// Returns the number that decides which groups explore at `now_ms`. It changes with each TTL, and is the same on all
/// name servers that have the same `seed`.
pub fn draw(seed: u64, now_ms: u64) -> u64 {
    ranges::mix(seed ^ (now_ms / 1000 / TTL.as_secs()))
}

/// The edges for every network.
#[derive(Debug)]
pub struct Table {
    atlas: Arc<Atlas>,
    inputs: Inputs,
    /// The tables for A and AAAA queries; `None` if no edge is offered in that family.
    families: [Option<Family>; 2],
}

/// The addresses for one query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The addresses of the chosen edges, which are equally near.
    pub addresses: Vec<IpAddr>,
    /// The length of the client subnet's widest prefix that gets the same addresses; 0 without a subnet.
    pub scope: u8,
}

/// The table for one address family of the edges.
#[derive(Debug)]
struct Family {
    targets: Vec<Target>,
    rankings: Vec<Ranking>,
    /// The index in `rankings`, by client address.
    ranges: PackedMap,
}

impl Table {
    /// Builds a table. Takes some milliseconds, because it visits every range of the atlas.
    pub fn new(atlas: Arc<Atlas>, inputs: Inputs) -> Self {
        let families = [false, true].map(|is_ipv6| Family::new(&atlas, &inputs, is_ipv6));
        Self {
            atlas,
            inputs,
            families,
        }
    }

    /// Checks whether the table was built from this atlas and these inputs.
    pub fn is_current(&self, atlas: &Arc<Atlas>, inputs: &Inputs) -> bool {
        Arc::ptr_eq(&self.atlas, atlas) && self.inputs == *inputs
    }

    /// Returns all known edges.
    pub fn edges(&self) -> &[Edge] {
        &self.inputs.edges
    }

    /// Checks whether the table has no edge to offer.
    pub fn is_empty(&self) -> bool {
        self.families.iter().all(Option::is_none)
    }

    /// Chooses the IPv4 or IPv6 addresses for a client in `subnet`, or for the resolver if the subnet is absent or has
    /// no location. Returns `None` if no edge is offered in that family.
    pub fn choose(
        &self,
        is_ipv6: bool,
        subnet: Option<IpAddr>,
        resolver: IpAddr,
    ) -> Option<Choice> {
        let family = self.families[usize::from(is_ipv6)].as_ref()?;
        let (located, scope) = subnet.map_or((None, 0), |subnet| family.for_subnet(subnet));
        let (ranking, key) = located.unwrap_or_else(|| family.for_address(resolver));
        let chosen = ranking.choose(&family.targets, key);
        let addresses = chosen.iter().flat_map(|target| &target.addresses);
        Some(Choice {
            addresses: addresses.copied().collect(),
            scope,
        })
    }
}

impl Family {
    fn new(atlas: &Atlas, inputs: &Inputs, is_ipv6: bool) -> Option<Self> {
        let target = |(edge, addresses): (&Edge, _)| {
            Target::new(
                edge,
                atlas.point_of(edge),
                addresses,
                inputs.measurements.get(&edge.id).cloned(),
            )
        };
        let targets: Vec<_> = usable(&inputs.edges, is_ipv6)
            .into_iter()
            .map(target)
            .collect();
        if targets.is_empty() {
            return None;
        }
        let mut rankings = Rankings::default();
        let for_place = |place: &Option<atlas::Place>| match place {
            Some(place) => rankings.shared(
                preference(&targets, place.point, None, Some(inputs.draw)).ranking(&targets),
            ),
            // Each has its own entry, so that a private block keeps its own scope.
            None => rankings.push(Ranking::Unlocated),
        };
        let by_place: Vec<u32> = atlas.places().iter().map(for_place).collect();

        let measured = targets.iter().flat_map(Target::groups);
        let networks: BTreeSet<_> = measured
            .filter_map(|group| Some((group.network?, group.cell)))
            .collect();
        let mut learned = RangeMap::default();
        for (network, cell) in networks {
            for (place, range) in atlas.places_in(ranges::network(network)) {
                if Cell::of(place.point) == cell {
                    let preferred =
                        preference(&targets, place.point, Some(network), Some(inputs.draw));
                    learned.set(range, rankings.shared(preferred.ranking(&targets)));
                }
            }
        }
        let ranked = |(place, range): (u32, _)| (by_place[place as usize], range);
        let ranges = learned.over(atlas.ranges().map(ranked)).collect();
        Some(Self {
            targets,
            rankings: rankings.all,
            ranges,
        })
    }

    /// Returns the ranking for an address, and the address's key.
    fn for_address(&self, address: IpAddr) -> (&Ranking, u64) {
        let key = ranges::key(address);
        (&self.rankings[self.ranges.get(key).0 as usize], key)
    }

    /// Returns the ranking and key of a client subnet, if it has a location, and its scope.
    fn for_subnet(&self, subnet: IpAddr) -> (Option<(&Ranking, u64)>, u8) {
        let key = ranges::key(subnet);
        let scope_max = ranges::subnet_prefix(key);
        let key = ranges::block(key, scope_max).start;
        let (index, range) = self.ranges.get(key);
        let ranking = &self.rankings[index as usize];
        let scope_min = if ranking.sheds() {
            ranges::network_prefix(key)
        } else {
            1
        };
        let scope = ranges::widest_prefix(key, &range).clamp(scope_min, scope_max);
        (
            (*ranking != Ranking::Unlocated).then_some((ranking, key)),
            scope,
        )
    }
}

/// Orders the edges for the visitors at `point`, or for those of one `network` there. Without a `draw`, they do not
/// explore.
fn preference(
    targets: &[Target],
    point: GeoPoint,
    network: Option<u64>,
    draw: Option<u64>,
) -> Preference {
    let city = Group {
        cell: Cell::of(point),
        network: None,
    };
    let mut preference = Preference::by_distance(targets, point);
    let mut finest = city;
    preference.learn(targets, city);
    if network.is_some() && preference.learn(targets, Group { network, ..city }) {
        finest.network = network;
    }
    if draw.is_some_and(|draw| {
        ranges::mix(draw ^ finest.number()).is_multiple_of(SLOTS_PER_EXPLORATION)
    }) {
        preference.explore(targets, finest);
    }
    preference
}

/// The rankings of a table under construction.
#[derive(Default)]
struct Rankings {
    all: Vec<Ranking>,
    indexes: HashMap<Ranking, u32>,
}

impl Rankings {
    fn push(&mut self, ranking: Ranking) -> u32 {
        self.all.push(ranking);
        self.all.len() as u32 - 1
    }

    /// Returns one index for equal rankings, so that their ranges merge into wide scopes.
    fn shared(&mut self, ranking: Ranking) -> u32 {
        if let Some(index) = self.indexes.get(&ranking) {
            return *index;
        }
        let index = self.push(ranking.clone());
        self.indexes.insert(ranking, index);
        index
    }
}
