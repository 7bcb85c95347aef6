//! Peer selection accuracy on 49 sites with real round-trip times: how often the chosen peer is the best or nearly so.

use harness::planet::world::{Matrix, noisy};
use membership::{
    node::{NodeInfo, Role},
    proximity::NetworkPath,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use tokio::time::Instant;
use upstream::peers::health::PeerHealth;

/// A choice is correct if no other candidate is faster by more than this.
const WITHIN_MS: f64 = 10.0;
/// Samples that each node takes in the warm-up: one a second, as the edge's prober does, for ten minutes.
const SAMPLES: usize = 600;

struct Sites {
    matrix: Matrix,
    nodes: Vec<NodeInfo>,
    /// Each node's health record for each other node, with its measurements.
    health: Vec<Vec<PeerHealth>>,
}

impl Sites {
    /// Runs the warm-up.
    fn warm(seed: u64) -> Self {
        let matrix = Matrix::shipped();
        let count = matrix.sites.len();
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut sites = Self {
            nodes: (matrix.sites.iter())
                .map(|site| {
                    let mut node = NodeInfo::new(site.id.parse().unwrap(), Role::Edge);
                    node.location = Some(site.point);
                    node
                })
                .collect(),
            health: vec![vec![PeerHealth::default(); count]; count],
            matrix,
        };
        for _ in 0..SAMPLES {
            for a in 0..count {
                let b = rng.random_range(0..count);
                let Some(ms) = sites.matrix.measured_ms(a, b) else {
                    continue;
                };
                sites.health[a][b].measured(noisy(ms, &mut rng), Instant::now());
            }
        }
        sites
    }

    fn path(&self, a: usize, b: usize) -> NetworkPath {
        NetworkPath {
            measured_ms: self.health[a][b].round_trip_ms(),
            ..NetworkPath::between(&self.nodes[a], &self.nodes[b])
        }
    }

    /// Returns the fraction of correct choices among random sets of `candidates` peers.
    fn accuracy(&self, candidates: usize, cost: impl Fn(usize, usize) -> f64) -> f64 {
        let mut rng = SmallRng::seed_from_u64(9);
        let mut right = 0;
        let mut all = 0;
        for a in 0..self.nodes.len() {
            let others: Vec<(usize, f64)> = (0..self.nodes.len())
                .filter(|&b| a != b)
                .filter_map(|b| Some((b, self.matrix.measured_ms(a, b)?)))
                .collect();
            if others.len() < candidates {
                continue;
            }
            for _ in 0..200 {
                let set: Vec<&(usize, f64)> = others.sample(&mut rng, candidates).collect();
                let best = set.iter().map(|(_, ms)| *ms).fold(f64::MAX, f64::min);
                let by_cost =
                    |x: &&&(usize, f64), y: &&&(usize, f64)| cost(a, x.0).total_cmp(&cost(a, y.0));
                let chosen = set.iter().min_by(by_cost).unwrap();
                all += 1;
                right += usize::from(chosen.1 <= best + WITHIN_MS);
            }
        }
        f64::from(u32::try_from(right).unwrap()) / f64::from(all)
    }

    fn km(&self, a: usize, b: usize) -> f64 {
        self.matrix.sites[a]
            .point
            .distance_km(self.matrix.sites[b].point)
    }
}

#[test]
fn measurements_choose_better_peers_than_distance() {
    let sites = Sites::warm(1);
    for candidates in [2, 4, 8] {
        let by_distance = sites.accuracy(candidates, |a, b| sites.km(a, b));
        let chosen = sites.accuracy(candidates, |a, b| sites.path(a, b).cost().0);
        println!("of {candidates}: by distance {by_distance:.3}, as chosen {chosen:.3}");
        assert!(chosen >= 0.97, "of {candidates}: {chosen}");
        assert!(by_distance < 0.93, "of {candidates}: {by_distance}");
    }
}
