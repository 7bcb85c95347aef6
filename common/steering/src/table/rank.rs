//! The order of edges for one place: by distance, corrected by measurements, and thinned out by shedding. Pure.

use std::{net::IpAddr, sync::Arc};

use geo::{GeoPoint, LIGHT_MS_PER_KM, MS_PER_KM};
use membership::node::NodeId;

use crate::{
    health::Edge,
    learning::{Group, Measurements},
    ranges,
};

/// Edges whose estimated round trips are this close share a response. Resolvers shuffle the addresses, so a farther edge
/// would get as many visitors as the nearest.
const TIE_MS: f64 = 2.0;
/// Maximum number of edges in one response.
const TIER_EDGES_MAX: usize = 12;
/// Maximum number of edges considered for a place.
const CANDIDATES_MAX: usize = 32;
/// The distance assumed for an edge without a location: more than any real one.
const UNKNOWN_KM: f64 = 25_000.0;
/// Number of the nearest tiers that are compared by measurement. They include the fastest in over 97 % of cases.
const RIVALS_MAX: usize = 4;
/// A farther edge is preferred if it is faster by both of these.
const MARGIN_MS: f64 = 5.0;
const MARGIN: f64 = 0.05;
/// Visitors who lose this much by moving are shed at an edge's announced share; others earlier or later.
const TYPICAL_LOSS_MS: f64 = 30.0;

/// An edge that gets visitors.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub id: NodeId,
    pub point: Option<GeoPoint>,
    pub addresses: Vec<IpAddr>,
    pub shed_percent: u8,
    /// A hash of the name, so that edges shed different networks.
    salt: u64,
    measurements: Option<Arc<Measurements>>,
}

impl Target {
    pub(super) fn new(
        edge: &Edge,
        point: Option<GeoPoint>,
        addresses: Vec<IpAddr>,
        measurements: Option<Arc<Measurements>>,
    ) -> Self {
        let hash = blake3::hash(edge.id.as_str().as_bytes());
        let salt = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        Self {
            id: edge.id.clone(),
            point,
            addresses,
            shed_percent: edge.shed_percent,
            salt,
            measurements,
        }
    }

    /// Returns the groups that the edge has measured.
    pub(super) fn groups(&self) -> impl Iterator<Item = Group> {
        self.measurements.iter().flat_map(|all| all.groups())
    }

    pub(super) fn measured_ms(&self, group: Group) -> Option<f64> {
        self.measurements.as_ref()?.ms(group)
    }

    /// Returns a stable hash of this edge and the network of `key`.
    fn hash(&self, key: u64) -> u64 {
        ranges::mix(self.salt ^ ranges::network(key).start)
    }

    fn sheds(&self, key: u64, percent: u8) -> bool {
        percent > 0 && self.hash(key) % 100 < u64::from(percent)
    }
}

/// The reason why the first tier of a [`Preference`] is first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Nearest,
    /// This group measures it as faster.
    Faster(Group),
    /// It gets visitors in this time slot in order to be measured.
    Exploring,
}

/// The edges for some visitors, best first.
#[derive(Clone, Debug)]
pub(super) struct Preference {
    tiers: Vec<Tier>,
    pub reason: Reason,
}

/// Edges that are equally far away.
#[derive(Clone, Debug)]
struct Tier {
    /// Indexes of targets, ascending.
    edges: Vec<u16>,
    km: f64,
}

impl Tier {
    fn measured_ms(&self, targets: &[Target], group: Group) -> Option<f64> {
        let times = self
            .edges
            .iter()
            .filter_map(|edge| targets[usize::from(*edge)].measured_ms(group));
        times.min_by(f64::total_cmp)
    }
}

impl Preference {
    pub(super) fn by_distance(targets: &[Target], from: GeoPoint) -> Self {
        let km = |target: &Target| {
            target
                .point
                .map_or(UNKNOWN_KM, |point| point.distance_km(from))
        };
        let mut nearest: Vec<(f64, u16)> = targets.iter().map(km).zip(0..).collect();
        nearest.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut tiers: Vec<Tier> = Vec::new();
        for (km, edge) in nearest.into_iter().take(CANDIDATES_MAX) {
            match tiers.last_mut() {
                Some(tier)
                    if (km - tier.km) * MS_PER_KM <= TIE_MS
                        && tier.edges.len() < TIER_EDGES_MAX =>
                {
                    tier.edges.push(edge)
                }
                _ => tiers.push(Tier {
                    edges: vec![edge],
                    km,
                }),
            }
        }
        tiers.iter_mut().for_each(|tier| tier.edges.sort_unstable());
        Self {
            tiers,
            reason: Reason::Nearest,
        }
    }

    /// Puts the tier first that `group` measures as clearly faster than the first. Returns whether the group has measured
    /// the first tier: estimates lack the last mile, so measurements are compared only with measurements.
    pub(super) fn learn(&mut self, targets: &[Target], group: Group) -> bool {
        let Some(current) = self.tiers[0].measured_ms(targets, group) else {
            return false;
        };
        let rivals = self.tiers.iter().take(RIVALS_MAX).enumerate();
        let measured =
            rivals.filter_map(|(at, tier)| Some((tier.measured_ms(targets, group)?, at)));
        if let Some((ms, at)) = measured.min_by(|a, b| a.0.total_cmp(&b.0))
            && current - ms > MARGIN_MS.max(MARGIN * current)
        {
            self.promote(at, Reason::Faster(group));
        }
        true
    }

    /// Puts a rival first that `group` has not measured, if it sheds nothing and light could make it the fastest.
    pub(super) fn explore(&mut self, targets: &[Target], group: Group) {
        let Some(current) = self.tiers[0].measured_ms(targets, group) else {
            return;
        };
        let is_worth_trying = |tier: &Tier| {
            let has_room = |edge: &u16| targets[usize::from(*edge)].shed_percent == 0;
            tier.measured_ms(targets, group).is_none()
                && tier.edges.iter().all(has_room)
                && tier.km * LIGHT_MS_PER_KM < current - MARGIN_MS
        };
        if let Some(at) = self.tiers.iter().take(RIVALS_MAX).position(is_worth_trying) {
            self.promote(at, Reason::Exploring);
        }
    }

    fn promote(&mut self, at: usize, reason: Reason) {
        self.tiers[..=at].rotate_right(1);
        self.reason = reason;
    }

    /// Returns the edges of the first tier.
    pub(super) fn first<'a>(&'a self, targets: &'a [Target]) -> impl Iterator<Item = &'a Target> {
        self.tiers[0]
            .edges
            .iter()
            .map(|edge| &targets[usize::from(*edge)])
    }

    /// Returns the tiers up to the first that takes every network, with the share that each edge sheds here.
    pub(super) fn ranking(&self, targets: &[Target]) -> Ranking {
        let mut ranking = Vec::new();
        for (at, tier) in self.tiers.iter().enumerate() {
            let next = self.tiers.get(at + 1).filter(|_| tier.edges.len() == 1);
            let loss_ms = next.map_or(0.0, |next| (next.km - tier.km).abs() * MS_PER_KM);
            let shed = |edge: &u16| {
                (
                    *edge,
                    shed_percent(targets[usize::from(*edge)].shed_percent, loss_ms),
                )
            };
            let edges: Vec<_> = tier.edges.iter().map(shed).collect();
            let takes_all = edges.iter().any(|(_, percent)| *percent == 0);
            ranking.push(edges);
            if takes_all {
                break;
            }
        }
        Ranking::Located(ranking)
    }
}

/// Returns the share of a place's networks that an edge sheds. Those that lose least go first, but each place moves
/// gradually, because one city may be all the visitors that the edge has.
fn shed_percent(announced: u8, loss_ms: f64) -> u8 {
    let share = f64::from(announced) / 100.0;
    let eagerness = (TYPICAL_LOSS_MS - loss_ms) / (TYPICAL_LOSS_MS + loss_ms);
    (100.0 * share * (1.0 + eagerness * (1.0 - share))).round() as u8
}

/// The edges for a range of addresses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Ranking {
    /// Networks are spread over all edges by hash.
    Unlocated,
    /// Tiers of equally near edges, best first. Each edge has its index and the percentage of networks that it sheds.
    Located(Vec<Vec<(u16, u8)>>),
}

impl Ranking {
    /// Checks whether the networks of a located range get different edges.
    pub(super) fn sheds(&self) -> bool {
        matches!(self, Self::Located(tiers) if tiers[0].iter().any(|(_, percent)| *percent > 0))
    }

    /// Returns the edges for the network of `key`. If every edge sheds it, the best ones keep it.
    pub(super) fn choose<'a>(&self, targets: &'a [Target], key: u64) -> Vec<&'a Target> {
        let Self::Located(tiers) = self else {
            // The second hash is independent of the one that decides on shedding.
            let order = |target: &&Target| {
                (
                    !target.sheds(key, target.shed_percent),
                    ranges::mix(target.hash(key)),
                )
            };
            return targets.iter().max_by_key(order).into_iter().collect();
        };
        for tier in tiers {
            let edges = tier
                .iter()
                .map(|(edge, percent)| (&targets[usize::from(*edge)], *percent));
            let keeping = edges.filter(|(target, percent)| !target.sheds(key, *percent));
            let keeping: Vec<_> = keeping.map(|(target, _)| target).collect();
            if !keeping.is_empty() {
                return keeping;
            }
        }
        tiers[0]
            .iter()
            .map(|(edge, _)| &targets[usize::from(*edge)])
            .collect()
    }
}
