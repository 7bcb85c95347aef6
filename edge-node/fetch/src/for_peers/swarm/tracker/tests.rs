use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{
    model::{Fault, Model},
    *,
};

/// Returns twelve nodes in one city, whose uplinks have these multiples of the origin's rate in turn.
fn city(factors: [f64; 4]) -> Model {
    Model {
        pieces: 96,
        origin: 2.0,
        uplinks: (0..12).map(|node| 2.0 * factors[node % 4]).collect(),
        nodes_per_region: 12,
        delay: Duration::from_millis(5),
        faults: Vec::new(),
    }
}

#[test]
fn a_swarm_finishes_near_the_limit_of_its_links() {
    let equal = city([1.0; 4]);
    let mut one_slow = equal.clone();
    one_slow.uplinks[4] /= 10.0;
    let one_hung = Model {
        faults: vec![(3, Fault::Hangs, 8.0)],
        ..equal.clone()
    };
    for model in [equal, city([1.0, 2.0, 0.67, 0.33]), one_slow, one_hung] {
        let outcome = model.run();
        assert!(
            outcome.ratio < 1.25 && outcome.seed_copies < 1.25,
            "{outcome:?} {model:?}"
        );
    }
}

#[test]
fn with_spare_bandwidth_a_piece_enters_each_region_once() {
    let model = Model {
        nodes_per_region: 4,
        delay: Duration::from_millis(70),
        ..city([30.0; 4])
    };
    let outcome = model.run();
    assert!(
        outcome.crossings < 2.1 && outcome.seed_copies < 1.05,
        "{outcome:?}"
    );
}

/// The model also checks each transfer against its receiver's window and its sender's pieces.
#[test]
fn all_working_members_finish_whatever_the_others_do() {
    for seed in 0..25 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let nodes = rng.random_range(2..9);
        let faults = (0..rng.random_range(0..nodes)).map(|_| {
            let fault = [Fault::Hangs, Fault::Dies, Fault::Refuses][rng.random_range(0..3)];
            (
                rng.random_range(1..nodes),
                fault,
                rng.random_range(0.0..4.0),
            )
        });
        let model = Model {
            faults: faults.collect(),
            pieces: rng.random_range(12..50),
            origin: rng.random_range(4.0..50.0),
            uplinks: (0..nodes).map(|_| rng.random_range(1.0..20.0)).collect(),
            nodes_per_region: rng.random_range(1..5),
            delay: Duration::from_millis(rng.random_range(0..100)),
        };
        let outcome = model.run();
        assert!(
            outcome.seed_copies <= (nodes - 1) as f64,
            "seed {seed}: {outcome:?}"
        );
    }
}
