//! Descriptions of a table for operators: the edges, the countries that go to each, and the choice for one address. Pure.

use std::{collections::BTreeMap, net::IpAddr};

use membership::node::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Family, Table,
    atlas::Place,
    preference,
    rank::{Reason, Target},
};
use crate::{
    health::{Edge, EdgeState},
    learning::{Cell, Group},
    ranges,
};

/// Maximum size of a [`SteeringReport`] or a [`SteeringExplanation`] as JSON: enough for a thousand edges.
pub const REPORT_BYTES_MAX: usize = 1 << 20;
/// An edge is listed for a country if it gets at least this share of it.
const SHARE_MIN: f64 = 0.01;

/// A name server's view of all edges.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SteeringReport {
    /// The edges, sorted by name.
    pub edges: Vec<SteeredEdge>,
}

/// An edge in a name server's view.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SteeredEdge {
    /// The edge's name.
    pub id: NodeId,
    /// The edge's state.
    pub state: EdgeState,
    /// The edge's public addresses.
    pub addresses: Vec<IpAddr>,
    /// The addresses that are down.
    pub down: Vec<IpAddr>,
    /// The percentage of its visitors that the edge sheds, because of load or its traffic allowance.
    pub shed_percent: u8,
    /// The number of cities and networks whose round-trip time the edge has measured.
    pub measured_groups: usize,
    /// The countries that prefer the edge, those with the most addresses first.
    pub countries: Vec<CountryShare>,
}

/// The part of a country that prefers an edge.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CountryShare {
    /// The country's ISO code.
    pub country: String,
    /// The share of its IPv4 addresses, from 0 to 1.
    pub share: f64,
}

/// The edges that an address is sent to, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SteeringExplanation {
    /// The visitor's address.
    pub client: IpAddr,
    /// The visitor's city, if the geo database has one.
    pub city: Option<String>,
    /// The visitor's country, as an ISO code.
    pub country: Option<String>,
    /// The chosen edges.
    pub edges: Vec<NodeId>,
    /// The addresses in the DNS response.
    pub addresses: Vec<IpAddr>,
    /// The reasons, in the order of the decisions.
    pub why: Vec<String>,
    /// All edges, nearest first.
    pub candidates: Vec<SteeringCandidate>,
}

/// An edge as a candidate for one visitor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SteeringCandidate {
    /// The edge's name.
    pub id: NodeId,
    /// The edge's state.
    pub state: EdgeState,
    /// The distance to the visitor; null if either location is unknown.
    pub distance_km: Option<f64>,
    /// The measured round-trip time of the visitor's network, or else of its city; null if there is none.
    pub measured_ms: Option<f64>,
    /// The percentage of its visitors that the edge sheds.
    pub shed_percent: u8,
}

impl Table {
    /// Describes all edges.
    pub fn report(&self) -> SteeringReport {
        let mut countries = self.countries();
        let describe = |edge: &Edge| SteeredEdge {
            id: edge.id.clone(),
            state: self.state_of(edge),
            addresses: edge.addresses.clone(),
            down: edge
                .addresses
                .iter()
                .copied()
                .filter(|address| !edge.up.contains(address))
                .collect(),
            shed_percent: edge.shed_percent,
            measured_groups: self
                .inputs
                .measurements
                .get(&edge.id)
                .map_or(0, |all| all.groups().count()),
            countries: countries.remove(&edge.id).unwrap_or_default(),
        };
        SteeringReport {
            edges: self.inputs.edges.iter().map(describe).collect(),
        }
    }

    fn state_of(&self, edge: &Edge) -> EdgeState {
        let state = edge.state(|_| true);
        let mut targets = self.families.iter().flatten().flat_map(|one| &one.targets);
        if state == EdgeState::Serving && targets.all(|target| target.id != edge.id) {
            EdgeState::Withheld
        } else {
            state
        }
    }

    /// Returns the share of each country that prefers each edge.
    fn countries(&self) -> BTreeMap<NodeId, Vec<CountryShare>> {
        let Some(Family { targets, .. }) = self.families.iter().flatten().next() else {
            return BTreeMap::new();
        };
        let mut totals: BTreeMap<&str, f64> = BTreeMap::new();
        let mut weights: BTreeMap<(NodeId, &str), f64> = BTreeMap::new();
        for place in self.atlas.places().iter().flatten() {
            let Some(country) = place.country.as_deref().filter(|_| place.weight > 0) else {
                continue;
            };
            *totals.entry(country).or_default() += place.weight as f64;
            let preferred = preference(targets, place.point, None, None);
            let count = preferred.first(targets).count() as f64;
            for target in preferred.first(targets) {
                *weights.entry((target.id.clone(), country)).or_default() +=
                    place.weight as f64 / count;
            }
        }
        let mut weights: Vec<_> = weights.into_iter().collect();
        weights.sort_by(|a, b| b.1.total_cmp(&a.1));
        let mut shares: BTreeMap<NodeId, Vec<CountryShare>> = BTreeMap::new();
        for ((edge, country), weight) in weights {
            let share = (100.0 * weight / totals[country]).round() / 100.0;
            if share >= SHARE_MIN {
                shares.entry(edge).or_default().push(CountryShare {
                    country: country.to_owned(),
                    share,
                });
            }
        }
        shares
    }

    /// Explains the choice for a client; `None` if the table has no edge.
    pub fn explain(&self, client: IpAddr) -> Option<SteeringExplanation> {
        let own_family = self.families[usize::from(client.to_canonical().is_ipv6())].as_ref();
        let family = own_family.or_else(|| self.families.iter().flatten().next())?;
        let (ranking, key) = family.for_address(client);
        let chosen = ranking.choose(&family.targets, key);
        let place = self.atlas.locate(client);
        let network = ranges::network(key).start;
        let mut candidates: Vec<_> = self
            .inputs
            .edges
            .iter()
            .map(|edge| self.candidate(edge, place, network))
            .collect();
        candidates.sort_by_key(|candidate| candidate.distance_km.map_or(u64::MAX, |km| km as u64));
        let why = match place {
            Some(place) => self.reasons(family, place, network, &candidates, &chosen),
            None => vec![
                "the address has no known location, so its resolver's location counts".to_owned(),
                "as a resolver, it gets an edge chosen by hash".to_owned(),
            ],
        };
        Some(SteeringExplanation {
            client,
            city: place.and_then(|place| place.city.clone()),
            country: place.and_then(|place| place.country.clone()),
            edges: chosen.iter().map(|target| target.id.clone()).collect(),
            addresses: chosen
                .iter()
                .flat_map(|target| target.addresses.clone())
                .collect(),
            why,
            candidates,
        })
    }

    fn candidate(&self, edge: &Edge, visitor: Option<&Place>, network: u64) -> SteeringCandidate {
        let points = visitor
            .map(|place| place.point)
            .zip(self.atlas.point_of(edge));
        let measured = |network| {
            let group = Group {
                cell: Cell::of(visitor?.point),
                network,
            };
            self.inputs.measurements.get(&edge.id)?.ms(group)
        };
        SteeringCandidate {
            id: edge.id.clone(),
            state: self.state_of(edge),
            distance_km: points.map(|(visitor, edge)| visitor.distance_km(edge).round()),
            measured_ms: measured(Some(network)).or_else(|| measured(None)),
            shed_percent: edge.shed_percent,
        }
    }

    fn reasons(
        &self,
        family: &Family,
        place: &Place,
        network: u64,
        candidates: &[SteeringCandidate],
        chosen: &[&Target],
    ) -> Vec<String> {
        let targets = &family.targets;
        let is_unused =
            |candidate: &&SteeringCandidate| targets.iter().all(|target| target.id != candidate.id);
        let skipped = candidates.iter().take_while(is_unused);
        let reason = |state| match state {
            EdgeState::Serving => "has no usable address of this family",
            _ => state.describe(),
        };
        let mut why: Vec<_> = skipped
            .map(|edge| format!("{} is nearer, but {}", edge.id, reason(edge.state)))
            .collect();
        let preferred = preference(targets, place.point, Some(network), Some(self.inputs.draw));
        for target in preferred.first(targets) {
            let reason = match preferred.reason {
                Reason::Nearest if target.point.is_none() => {
                    "has no known location, like all available edges"
                }
                Reason::Nearest => "is the nearest available edge",
                Reason::Faster(Group { network: None, .. }) => {
                    "is measured as faster than the nearest edge for this city"
                }
                Reason::Faster(_) => "is measured as the fastest edge for this network",
                Reason::Exploring => {
                    "is tried for 30 seconds, because it may be faster and has no measurement yet"
                }
            };
            why.push(format!("{} {reason}", target.id));
            if chosen.iter().all(|other| other.id != target.id) {
                why.push(format!(
                    "{} sheds {}% of its visitors, including this network",
                    target.id, target.shed_percent
                ));
            }
        }
        why
    }
}
