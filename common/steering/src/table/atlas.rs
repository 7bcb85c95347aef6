//! The location of every address: a geo database as sorted ranges, with private and configured networks on top. Pure.

use std::{collections::HashMap, net::IpAddr, ops::Range, sync::Arc};

use geo::{GeoDb, GeoPoint};
use settings::network::Network;
use wire::LocatedNetwork;

use crate::{
    health::Edge,
    learning::Cell,
    ranges::{self, IPV6_START, NONE, PackedMap, RangeMap},
};

/// Blocks that have no location, whatever a database says (RFC 6890).
const PRIVATE: [&str; 8] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
    "fe80::/10",
];

/// A city, or a configured network.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub point: GeoPoint,
    pub country: Option<String>,
    pub city: Option<String>,
    /// The place's share of the IPv4 address space, in keys.
    pub weight: u64,
}

/// The location of every address. The default knows none.
#[derive(Clone, Debug)]
pub struct Atlas {
    /// The places; `None` for unknown addresses, which come first, and for private blocks.
    places: Vec<Option<Place>>,
    /// The index in `places` according to the database.
    database: Arc<PackedMap>,
    /// The index in `places` for private and configured networks.
    networks: RangeMap,
}

impl Default for Atlas {
    fn default() -> Self {
        Self {
            places: vec![None],
            database: Arc::new(PackedMap::from_iter([])),
            networks: RangeMap::default(),
        }
    }
}

impl Atlas {
    /// Reads all networks of a database. Takes about a second.
    pub fn of(database: &GeoDb) -> Self {
        let mut places = vec![None];
        let mut by_record = HashMap::new();
        let mut by_cell = HashMap::new();
        let mut end = 0;
        let ranges = database.networks().filter_map(|(address, prefix, record)| {
            let range = ranges::block(ranges::key(address), prefix);
            // Networks that are longer than a key share it; the first one counts.
            if range.start < end {
                return None;
            }
            end = range.end;
            let index = *by_record.entry(record).or_insert_with(|| {
                let Some(found) = database.locate(address) else {
                    return NONE;
                };
                *by_cell
                    .entry((Cell::of(found.point), found.country.clone()))
                    .or_insert_with(|| {
                        places.push(Some(Place {
                            point: found.point,
                            country: found.country,
                            city: found.city,
                            weight: 0,
                        }));
                        places.len() as u32 - 1
                    })
            });
            if let Some(place) = places[index as usize]
                .as_mut()
                .filter(|_| end <= IPV6_START)
            {
                place.weight += end - range.start;
            }
            Some((index, range))
        });
        let map = ranges.collect();
        Self {
            places,
            database: Arc::new(map),
            networks: RangeMap::default(),
        }
    }

    /// Returns a copy with the private blocks, and with these networks at their configured locations.
    pub fn with_networks(&self, configured: &[LocatedNetwork]) -> Self {
        let mut configured = configured.to_vec();
        configured.sort_by_key(|one| one.network.prefix());
        let private = PRIVATE.map(|block| {
            (
                block.parse::<Network>().expect("the blocks are valid"),
                None,
            )
        });
        let configured = configured.iter().map(|one| (one.network, Some(one.point)));
        let mut atlas = self.clone();
        for (network, point) in private.into_iter().chain(configured) {
            let range = ranges::block(ranges::key(network.first()), network.prefix());
            atlas.networks.set(range, atlas.places.len() as u32);
            atlas.places.push(point.map(|point| Place {
                point,
                country: None,
                city: None,
                weight: 0,
            }));
        }
        atlas
    }

    pub(super) fn places(&self) -> &[Option<Place>] {
        &self.places
    }

    /// Returns all ranges in order, each with the index of its place.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.networks.over(self.database.iter())
    }

    /// Returns the location of an address.
    pub fn point(&self, address: IpAddr) -> Option<GeoPoint> {
        Some(self.locate(address)?.point)
    }

    pub(super) fn locate(&self, address: IpAddr) -> Option<&Place> {
        self.get(ranges::key(address)).0
    }

    /// Returns the configured location of an edge, or else that of its address.
    pub(super) fn point_of(&self, edge: &Edge) -> Option<GeoPoint> {
        let located = |address: &IpAddr| self.point(*address);
        edge.location
            .or_else(|| edge.addresses.iter().find_map(located))
    }

    /// Returns the parts of a range that have a location.
    pub(super) fn places_in(&self, mut rest: Range<u64>) -> Vec<(&Place, Range<u64>)> {
        let mut parts = Vec::new();
        while !rest.is_empty() && rest.end <= 2 * IPV6_START {
            let (place, end) = self.get(rest.start);
            let part = rest.start..end.min(rest.end);
            rest.start = part.end;
            parts.extend(place.map(|place| (place, part)));
        }
        parts
    }

    /// Returns the place of a key, and the end of its range.
    fn get(&self, key: u64) -> (Option<&Place>, u64) {
        let (index, end) = match self.networks.get(key) {
            (NONE, gap) => {
                let (index, range) = self.database.get(key);
                (index, range.end.min(gap.end))
            }
            (index, range) => (index, range.end),
        };
        (self.places[index as usize].as_ref(), end)
    }
}
