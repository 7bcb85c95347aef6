//! Learning on the measured round trips between cloud regions. The last mile and its noise are assumptions.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use harness::planet::world::Matrix;
use membership::node::Phase;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::index};
use steering::{
    TTL,
    health::Edge,
    learning::samples::Samples,
    table::{Inputs, Table, atlas::Atlas, draw},
};
use wire::LocatedNetwork;

/// Time slots of one TTL, in each of which every region sends a visitor: one day.
const SLOTS: u64 = 2_880;
/// Name servers fetch the edges' measurements after this many slots.
const SLOTS_PER_PULL: u64 = 10;

/// Sums of the round trips of all regions, in milliseconds.
#[derive(Debug, Default)]
struct Totals {
    nearest: f64,
    learned: f64,
    fastest: f64,
    /// The time that all visits lost against the final choice, per slot.
    on_the_way: f64,
}

/// Region `n` has the network `20 + n`.0.0.0/8.
fn address(region: usize, host: u32) -> IpAddr {
    Ipv4Addr::from_bits((20 + region as u32) << 24 | host & 0xff_ffff).into()
}

fn simulate(matrix: &Matrix, size: usize, seed: u64, totals: &mut Totals) {
    let mut random = StdRng::seed_from_u64(seed);
    let regions = matrix.sites.len();
    let network = |region: usize| LocatedNetwork {
        network: format!("{}/8", address(region, 0)).parse().unwrap(),
        point: matrix.sites[region].point,
    };
    let atlas =
        Arc::new(Atlas::default().with_networks(&(0..regions).map(network).collect::<Vec<_>>()));
    let fleet = index::sample(&mut random, regions, size).into_vec();
    let edge = |region: &usize| Edge {
        id: format!("edge-{region}").parse().unwrap(),
        location: Some(matrix.sites[*region].point),
        addresses: vec![address(*region, 1)],
        up: vec![address(*region, 1)],
        ports: vec![80],
        serves_https: None,
        phase: Phase::Ready,
        shed_percent: 0,
        is_spent: false,
        is_unstable: false,
    };
    let mut inputs = Inputs {
        edges: fleet.iter().map(edge).collect(),
        ..Inputs::default()
    };
    let visitors: Vec<_> = (0..regions)
        .filter(|region| !fleet.contains(region))
        .map(|region| (region, random.random_range(2.0..30.0)))
        .collect();
    let chosen = |table: &Table, region| -> Vec<usize> {
        let addresses = table
            .choose(false, None, address(region, 53))
            .unwrap()
            .addresses;
        (0..size)
            .filter(|at| addresses.contains(&address(fleet[*at], 1)))
            .collect()
    };
    let sum = |table: &Table| -> f64 {
        let mean = |region| {
            let edges = chosen(table, region);
            edges
                .iter()
                .map(|at| matrix.rtt_ms(region, fleet[*at]))
                .sum::<f64>()
                / edges.len() as f64
        };
        visitors.iter().map(|(region, _)| mean(*region)).sum()
    };
    totals.nearest += sum(&Table::new(atlas.clone(), inputs.clone()));
    let fastest = |region| {
        fleet
            .iter()
            .map(|edge| matrix.rtt_ms(region, *edge))
            .fold(f64::MAX, f64::min)
    };
    totals.fastest += visitors
        .iter()
        .map(|(region, _)| fastest(*region))
        .sum::<f64>();

    let mut samples: Vec<_> = (0..size).map(|_| Samples::new(random.random())).collect();
    for slot in 0..SLOTS {
        let now_ms = slot * 1000 * TTL.as_secs();
        if slot % SLOTS_PER_PULL == 0 {
            let all = inputs.edges.iter().zip(&samples);
            inputs.measurements = all
                .map(|(edge, own)| (edge.id.clone(), Arc::new(own.measurements.clone())))
                .collect();
        }
        inputs.draw = draw(seed, now_ms);
        let table = Table::new(atlas.clone(), inputs.clone());
        for (region, last_mile_ms) in &visitors {
            let edges = chosen(&table, *region);
            let at = edges[random.random_range(0..edges.len())];
            let ms = matrix.rtt_ms(*region, fleet[at]) + last_mile_ms
                - 10.0 * (1.0 - random.random::<f64>()).ln();
            samples[at].add(
                address(*region, random.random()),
                matrix.sites[*region].point,
                ms as f32,
                now_ms,
            );
        }
        if slot >= SLOTS - 100 {
            totals.learned += sum(&table) / 100.0
        } else {
            totals.on_the_way += sum(&table) / (SLOTS - 100) as f64
        }
    }
}

#[test]
fn learning_closes_most_of_the_gap_between_the_nearest_and_the_fastest_edge() {
    let matrix = Matrix::shipped();
    let mut totals = Totals::default();
    for seed in 0..12 {
        simulate(&matrix, [3, 5, 10][seed as usize % 3], seed, &mut totals);
    }
    let closed = (totals.nearest - totals.learned) / (totals.nearest - totals.fastest);
    println!("{totals:?}: {closed:.2} of the gap closed");
    assert!(closed >= 0.8, "{closed}");
    assert!(
        totals.on_the_way < totals.nearest,
        "exploring costs more than it gains"
    );
}
