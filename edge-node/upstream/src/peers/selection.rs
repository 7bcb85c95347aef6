//! Chooses which holder of an object to request it from, and explains the choice. No I/O.

use membership::{node::NodeId, proximity::load_factor};
use rand::{Rng, RngExt as _};
use serde::Serialize;

use super::{health::PeerState, ranking::PeerDistance};

/// Maximum number of holders tried before the origin. The second covers a wrong digest or a peer that just died. A
/// third would cost the client more than the origin does.
pub const HOLDERS_TRIED_MAX: usize = 2;
/// Maximum number of holders that a shield tries; the requesting node has already tried some. One holder saves an
/// origin request for objects cached near a former shield, and costs a round trip if its digest was wrong.
pub const HOLDERS_TRIED_BY_SHIELD_MAX: usize = 1;
/// Maximum number of holders that send pieces of one object: more would wait for each other's pieces.
const HOLDERS_MAX: usize = 8;
/// The holder to try first is chosen at random among this many of the cheapest.
const NEAR_HOLDERS_MAX: usize = 4;
/// Maximum cost of the first holder, as a multiple of the best. The random choice spreads load over equals, and must
/// not send a request across an ocean when a neighbour could serve it.
const NEAR_FACTOR: f64 = 2.0;
/// Maximum extra cost of the first holder over the best, in milliseconds. Between continents, a factor is too lax.
const NEAR_MS: f64 = 10.0;
/// One in this many choices starts with a peer that is as near as the best, but ranks lower because of its rate or
/// failures. Otherwise that peer would get no requests, and those values would never be updated. Round trips need no
/// such trial, because they are measured in turn ([`probe`](super::probe)). One trial in a hundred would affect p99.
const TRIAL_ONE_IN: u32 = 128;
/// Weight of the failure rate: a peer's cost is multiplied by `1 + ERRORS_WEIGHT * errors`.
const ERRORS_WEIGHT: f64 = 10.0;
/// Cost multiplier for a peer that recently reported being busy.
const BUSY_FACTOR: f64 = 4.0;

/// A holder to try, with the reason.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Candidate {
    /// The peer's node ID.
    pub id: NodeId,
    /// The peer's region label.
    pub region: String,
    /// `host:port` of its peer listener, as reached from here.
    pub addr: String,
    /// Expected cost in milliseconds, with load and errors; lower is better.
    pub score: f64,
    /// Expected round trip in milliseconds.
    pub round_trip_ms: f64,
    /// The reason for the score.
    pub why: String,
}

/// A peer with the object in its digest.
#[derive(Clone, Debug)]
pub struct Claim<'a> {
    /// The peer, and how far it is.
    pub distance: &'a PeerDistance,
    /// `host:port` of its peer listener, as reached from here.
    pub addr: &'a str,
    /// The peer's availability.
    pub state: PeerState,
    /// The average failure rate, 0 to 1.
    pub errors: f64,
    /// The transfer rate of large objects, once measured.
    pub bytes_per_s: Option<f64>,
}

impl Claim<'_> {
    /// Returns the expected cost of fetching `bytes` from the peer, in milliseconds: its distance and transfer time,
    /// multiplied by factors for load and failures.
    pub(super) fn score(&self, bytes: f64) -> f64 {
        // Zero without a measurement or an uplink, so that the peer is tried and its rate measured.
        let uplink = self.distance.node.uplink().map(|rate| rate as f64);
        let rate = self.bytes_per_s.into_iter().chain(uplink).reduce(f64::min);
        let transfer_ms = rate.map_or(0.0, |rate| bytes / rate.max(1.0) * 1e3);
        let load = 1.0 + load_factor(&self.distance.node);
        let errors = 1.0 + ERRORS_WEIGHT * self.errors;
        let busy = match self.state {
            PeerState::Busy => BUSY_FACTOR,
            _ => 1.0,
        };
        (self.distance.cost_ms + transfer_ms) * load * errors * busy
    }
}

/// Returns the holders to try in order, at most [`HOLDERS_MAX`]. The first is the better of two random ones among the
/// best few, or occasionally one that gets another trial. The others follow by cost. Peers that are ejected or not
/// serving are left out. `bytes` is the average size of an object, or of a first response.
pub fn choose(claims: &[Claim<'_>], bytes: f64, rng: &mut impl Rng) -> Vec<Candidate> {
    let mut ranked: Vec<(f64, &Claim<'_>)> = claims
        .iter()
        .filter(|c| c.state != PeerState::Ejected && c.distance.node.serves_peers())
        .map(|c| (c.score(bytes), c))
        .collect();
    ranked.sort_by(|a, b| {
        a.0.total_cmp(&b.0)
            .then_with(|| a.1.distance.node.id.cmp(&b.1.distance.node.id))
    });
    if let Some(&(best, _)) = ranked.first() {
        let near = ranked
            .iter()
            .take(NEAR_HOLDERS_MAX)
            .filter(|(score, _)| is_near(*score, best))
            .count();
        let nearest = ranked.iter().map(|(_, claim)| claim.distance.cost_ms);
        let nearest = nearest.fold(f64::MAX, f64::min);
        let demoted: Vec<usize> = (1..ranked.len())
            .filter(|&at| {
                let (score, claim) = ranked[at];
                !is_near(score, best)
                    && is_near(claim.distance.cost_ms, nearest)
                    && claim.state != PeerState::Busy
            })
            .collect();
        let first = if !demoted.is_empty() && rng.random_range(0..TRIAL_ONE_IN) == 0 {
            demoted[rng.random_range(0..demoted.len())]
        } else if near > 2 {
            // The holders are sorted by cost, so the lower of two random indexes is the better holder.
            two_of(near, rng)
        } else {
            0
        };
        ranked[..=first].rotate_right(1);
    }
    let taken = ranked.into_iter().take(HOLDERS_MAX);
    taken
        .map(|(score, claim)| candidate(score, claim))
        .collect()
}

/// Checks whether a holder's `cost` is close enough to the `best` cost for it to be tried first.
fn is_near(cost: f64, best: f64) -> bool {
    cost <= (best * NEAR_FACTOR).min(best + NEAR_MS)
}

/// Returns the lower of two different random numbers below `n`.
fn two_of(n: usize, rng: &mut impl Rng) -> usize {
    let a = rng.random_range(0..n);
    let b = rng.random_range(0..n - 1);
    a.min(if b >= a { b + 1 } else { b })
}

fn candidate(score: f64, claim: &Claim<'_>) -> Candidate {
    let node = &claim.distance.node;
    let mut why = claim.distance.path.explain();
    if node.load.in_flight > 0 {
        why.push_str(&format!(", {} requests in flight", node.load.in_flight));
    }
    if claim.errors > 0.01 {
        why.push_str(&format!(", {:.0} % errors", claim.errors * 100.0));
    }
    if let Some(rate) = claim.bytes_per_s {
        why.push_str(&format!(", {:.1} MB/s", rate / 1e6));
    }
    match claim.state {
        PeerState::Busy => why.push_str(", recently busy"),
        PeerState::HalfOpen => why.push_str(", probed after an ejection"),
        PeerState::Good | PeerState::Ejected => {}
    }
    Candidate {
        id: node.id.clone(),
        region: node.region.clone(),
        addr: claim.addr.to_owned(),
        score,
        round_trip_ms: claim
            .distance
            .path
            .rtt_ms()
            .unwrap_or(claim.distance.cost_ms),
        why,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::{BTreeMap, BTreeSet},
        sync::Arc,
    };

    use membership::{
        node::{NodeInfo, Phase, Role},
        proximity::NetworkPath,
    };
    use proptest::prelude::*;
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    fn placed(id: &str, cost_ms: f64) -> PeerDistance {
        let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        PeerDistance {
            node: Arc::new(node),
            path: NetworkPath {
                measured_ms: Some(cost_ms),
                ..NetworkPath::default()
            },
            cost_ms,
        }
    }

    fn claim(placed: &PeerDistance) -> Claim<'_> {
        Claim {
            distance: placed,
            addr: "peer:7947",
            state: PeerState::Good,
            errors: 0.0,
            bytes_per_s: None,
        }
    }

    fn names(claims: &[Claim<'_>], seed: u64) -> Vec<String> {
        let chosen = choose(claims, 0.0, &mut SmallRng::seed_from_u64(seed));
        chosen.into_iter().map(|c| c.id.to_string()).collect()
    }

    #[test]
    fn holders_are_tried_nearest_first() {
        let near = placed("near", 2.0);
        let far = placed("far", 90.0);
        let farther = placed("farther", 250.0);
        for seed in 0..50 {
            let chosen = names(&[claim(&farther), claim(&near), claim(&far)], seed);
            assert_eq!(chosen, ["near", "far", "farther"]);
        }
    }

    #[test]
    fn transfer_rate_matters_for_large_objects() {
        let near = placed("near", 5.0);
        let far = placed("far", 20.0);
        let slow = Claim {
            bytes_per_s: Some(1e6),
            ..claim(&near)
        };
        let quick = Claim {
            bytes_per_s: Some(100e6),
            ..claim(&far)
        };
        let claims = [slow, quick];
        let first = |bytes| choose(&claims, bytes, &mut SmallRng::seed_from_u64(1)).remove(0);
        assert_eq!(first(4e3).id.as_str(), "near");
        assert_eq!(first(1e6).id.as_str(), "far");
        assert_eq!(first(1e6).why, "20.0 ms measured, 100.0 MB/s");
    }

    #[test]
    fn equally_near_holders_share_the_load() {
        let peers: Vec<PeerDistance> = ["a", "b", "c", "d", "e"]
            .iter()
            .map(|id| placed(id, 10.0))
            .collect();
        let claims: Vec<Claim<'_>> = peers.iter().map(claim).collect();
        let mut first: BTreeMap<String, usize> = BTreeMap::new();
        for seed in 0..400 {
            *first.entry(names(&claims, seed).remove(0)).or_default() += 1;
        }
        // Taking the better of two among four holders picks them with probability 3/6, 2/6, 1/6 and 0.
        assert_eq!(first.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
        assert!(first.values().all(|&n| n > 30), "{first:?}");
    }

    #[test]
    fn farther_holders_do_not_share_the_load() {
        let peers =
            [("a", 80.0), ("b", 89.0), ("c", 95.0), ("d", 150.0)].map(|(id, ms)| placed(id, ms));
        let claims: Vec<Claim<'_>> = peers.iter().map(claim).collect();
        for seed in 0..50 {
            assert_eq!(
                names(&claims, seed)[0],
                "a",
                "the better of two equal holders is chosen"
            );
        }
        let peers =
            [("a", 80.0), ("b", 81.0), ("c", 89.0), ("d", 91.0)].map(|(id, ms)| placed(id, ms));
        let claims: Vec<Claim<'_>> = peers.iter().map(claim).collect();
        let first: BTreeSet<String> = (0..100)
            .map(|seed| names(&claims, seed).remove(0))
            .collect();
        assert_eq!(first, ["a", "b"].map(String::from).into());
    }

    #[test]
    fn a_slow_peer_is_retried_occasionally_unless_it_is_far() {
        let peers = [("quick", 10.0), ("once-slow", 10.0), ("once-failing", 11.0)];
        let [quick, slow, failing] = peers.map(|(id, ms)| placed(id, ms));
        let far = placed("far", 60.0);
        let claims = [
            Claim {
                bytes_per_s: Some(100e6),
                ..claim(&quick)
            },
            Claim {
                bytes_per_s: Some(1e5),
                ..claim(&slow)
            },
            Claim {
                errors: 0.9,
                ..claim(&failing)
            },
            claim(&far),
        ];
        let mut first: BTreeMap<String, u32> = BTreeMap::new();
        for seed in 0..10_000 {
            let chosen = choose(&claims, 1e6, &mut SmallRng::seed_from_u64(seed));
            assert_eq!(chosen.len(), 4);
            *first.entry(chosen[0].id.to_string()).or_default() += 1;
        }
        assert!(!first.contains_key("far"), "{first:?}");
        let tried = first["once-slow"] + first["once-failing"];
        let expected = 10_000 / TRIAL_ONE_IN;
        assert!(
            (expected / 2..expected * 2).contains(&tried) && first["once-slow"] > 10,
            "{first:?}"
        );
    }

    #[test]
    fn load_errors_and_refusals_lower_a_peers_rank() {
        let plain = placed("plain", 15.0);
        let mut loaded = placed("loaded", 10.0);
        Arc::get_mut(&mut loaded.node).unwrap().load.in_flight = 400;
        assert_eq!(names(&[claim(&loaded), claim(&plain)], 1)[0], "plain");
        let shaky = placed("shaky", 10.0);
        let with_errors = Claim {
            errors: 0.3,
            ..claim(&shaky)
        };
        assert_eq!(names(&[with_errors, claim(&plain)], 1)[0], "plain");
        let busy = Claim {
            state: PeerState::Busy,
            ..claim(&shaky)
        };
        let chosen = choose(&[busy, claim(&plain)], 0.0, &mut SmallRng::seed_from_u64(1));
        assert_eq!(chosen[0].id.as_str(), "plain");
        assert_eq!(chosen[1].why, "10.0 ms measured, recently busy");
    }

    proptest! {
        /// The result has at most [`HOLDERS_MAX`] distinct holders, all available; and every available one if there are
        /// fewer.
        #[test]
        fn chosen_holders_are_distinct_and_available(
            peers in prop::collection::vec((0.1..500.0_f64, 0..4_u8, 0..3_u8), 0..12),
            seed: u64,
        ) {
            let placed: Vec<(PeerDistance, PeerState)> = peers.iter().enumerate().map(|(i, &(cost, state, phase))| {
                let mut placed = placed(&format!("edge-{i}"), cost);
                Arc::get_mut(&mut placed.node).unwrap().phase =
                    [Phase::Starting, Phase::Ready, Phase::Draining][usize::from(phase)];
                let standings = [PeerState::Good, PeerState::Busy, PeerState::HalfOpen, PeerState::Ejected];
                (placed, standings[usize::from(state)])
            }).collect();
            let claims: Vec<Claim<'_>> =
                placed.iter().map(|(p, state)| Claim { state: *state, ..claim(p) }).collect();
            let available = claims.iter()
                .filter(|c| c.state != PeerState::Ejected && c.distance.node.phase == Phase::Ready);
            let available: Vec<String> = available.map(|c| c.distance.node.id.to_string()).collect();
            let chosen = names(&claims, seed);
            prop_assert_eq!(chosen.len(), available.len().min(HOLDERS_MAX));
            prop_assert!(chosen.iter().all(|id| available.contains(id)));
            let different: BTreeSet<_> = chosen.iter().collect();
            prop_assert_eq!(different.len(), chosen.len());
        }
    }
}
