use geo::GeoDb;
use membership::node::Phase;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use settings::network::masked;
use wire::LocatedNetwork;

use super::*;
use crate::learning::Measurement;

const FRANKFURT: (f64, f64) = (50.11, 8.68);
const VIRGINIA: (f64, f64) = (39.04, -77.49);
const SINGAPORE: (f64, f64) = (1.35, 103.82);

fn point((latitude, longitude): (f64, f64)) -> GeoPoint {
    GeoPoint::new(latitude, longitude).unwrap()
}

/// Returns healthy edges at these places, with the addresses 192.0.2.1 and up.
pub(crate) fn edges(places: &[(f64, f64)]) -> Vec<Edge> {
    let edge = |(last, place): (u8, &(f64, f64))| Edge {
        id: format!("edge-{last}").parse().unwrap(),
        location: Some(point(*place)),
        addresses: vec![[192, 0, 2, last].into()],
        up: vec![[192, 0, 2, last].into()],
        ports: vec![80],
        serves_https: None,
        phase: Phase::Ready,
        shed_percent: 0,
        is_spent: false,
        is_unstable: false,
    };
    (1..).zip(places).map(edge).collect()
}

/// Returns an atlas with 20.0.0.0/8 in Paris, 21.0.0.0/8 in London and 30.0.0.0/8 in Jakarta.
pub(crate) fn atlas() -> Arc<Atlas> {
    let networks = [
        ("20.0.0.0/8", (48.9, 2.4)),
        ("21.0.0.0/8", (51.5, -0.1)),
        ("30.0.0.0/8", (-6.2, 106.8)),
    ];
    let networks = networks.map(|(network, place)| LocatedNetwork {
        network: network.parse().unwrap(),
        point: point(place),
    });
    Arc::new(Atlas::default().with_networks(&networks))
}

fn table(edges: Vec<Edge>) -> Table {
    Table::new(
        atlas(),
        Inputs {
            edges,
            ..Inputs::default()
        },
    )
}

/// Returns the last bytes of the addresses for a subnet, and its scope. The resolver is in Jakarta.
fn chosen(table: &Table, subnet: IpAddr) -> (Vec<u8>, u8) {
    let choice = table
        .choose(false, Some(subnet), [30, 0, 0, 1].into())
        .unwrap();
    let last = |address: &IpAddr| (ranges::key(*address) >> 24) as u8;
    (choice.addresses.iter().map(last).collect(), choice.scope)
}

#[test]
fn a_subnet_gets_the_nearest_edges_and_the_widest_scope() {
    let table = table(edges(&[FRANKFURT, VIRGINIA, SINGAPORE, (50.0, 8.3)]));
    for (subnet, expected, scope) in [
        ("20.1.2.0", &[1, 4][..], 7),
        ("21.1.2.0", &[1, 4], 7),
        ("30.1.2.0", &[3], 8),
        ("24.1.2.0", &[3], 6),
        ("10.1.2.0", &[3], 8),
        ("172.17.0.0", &[3], 12),
        ("192.168.1.0", &[3], 16),
        ("fd00:1::", &[3], 7),
    ] {
        assert_eq!(
            chosen(&table, subnet.parse().unwrap()),
            (expected.to_vec(), scope),
            "{subnet}"
        );
    }
}

#[test]
fn resolvers_without_a_location_are_spread_by_network() {
    let table = table(edges(&[FRANKFURT, VIRGINIA, SINGAPORE]));
    let mut counts = HashMap::new();
    for network in 0..=255 {
        let choice = |last| {
            table
                .choose(false, None, [10, network, 0, last].into())
                .unwrap()
        };
        assert_eq!(choice(1), choice(2));
        *counts.entry(choice(1).addresses).or_insert(0) += 1;
    }
    assert!(
        counts.len() == 3 && counts.values().all(|count| *count > 60),
        "{counts:?}"
    );
}

#[test]
fn shedding_is_monotonic_and_prefers_networks_with_a_nearby_alternative() {
    let moved = |percent, first: u32| {
        let mut edges = edges(&[FRANKFURT, (52.4, 4.9), SINGAPORE]);
        edges[if first == 30 { 2 } else { 0 }].shed_percent = percent;
        edges[1].location = Some(point((54.0, 10.0)));
        let table = table(edges);
        let networks =
            (0..4096_u32).map(|network| std::net::Ipv4Addr::from_bits(first << 24 | network << 12));
        let is_moved = |network: &std::net::Ipv4Addr| {
            chosen(&table, (*network).into()).0 != [if first == 30 { 3 } else { 1 }]
        };
        networks.filter(is_moved).collect::<BTreeSet<_>>()
    };
    for first in [20, 30] {
        let sets = [0, 10, 20, 50, 100].map(|percent| moved(percent, first));
        assert!(
            sets.windows(2)
                .all(|pair| pair[0].is_subset(&pair[1]) && pair[0] != pair[1])
        );
        assert_eq!((sets[0].len(), sets[4].len()), (0, 4096));
        assert!(sets[1].len() < 4096 / 5);
    }
    assert!(moved(20, 20).len() > 2 * moved(20, 30).len());
}

#[test]
fn network_measurements_take_precedence_over_city_measurements() {
    let edges = edges(&[FRANKFURT, VIRGINIA, SINGAPORE]);
    let city = Group {
        cell: Cell::of(point((48.9, 2.4))),
        network: None,
    };
    let network = Group {
        network: Some(ranges::key([20, 1, 0, 0].into())),
        ..city
    };
    // The measurements of the first two edges for the city and the network, and the edges that each then gets.
    for (of_city, of_network, expected) in [
        ([Some(90.0), None], [None, None], [1, 1]),
        ([None, Some(10.0)], [None, None], [1, 1]),
        ([Some(90.0), Some(86.0)], [None, None], [1, 1]),
        ([Some(200.0), Some(192.0)], [None, None], [1, 1]),
        ([Some(90.0), Some(70.0)], [Some(10.0), None], [2, 2]),
        ([Some(90.0), Some(70.0)], [Some(10.0), Some(70.0)], [2, 1]),
        ([Some(10.0), Some(70.0)], [Some(90.0), Some(70.0)], [1, 2]),
    ] {
        let of_edge = |at: usize| {
            let mut all = Measurements::default();
            let known = [(city, of_city[at]), (network, of_network[at])].into_iter();
            all.extend(known.filter_map(|(group, ms)| {
                Some(Measurement {
                    group,
                    ms: ms?,
                    at_ms: 1,
                })
            }));
            (edges[at].id.clone(), Arc::new(all))
        };
        let table = Table::new(
            atlas(),
            Inputs {
                edges: edges.clone(),
                measurements: [0, 1].map(of_edge).into(),
                draw: 0,
            },
        );
        let found = [[20, 9, 0, 0], [20, 1, 3, 0]].map(|subnet| chosen(&table, subnet.into()).0[0]);
        assert_eq!(found, expected, "{of_city:?} {of_network:?}");
    }
}

#[test]
fn scopes_never_overlap_in_the_built_in_database() {
    let database = GeoDb::built_in();
    let atlas = Arc::new(Atlas::of(&database).with_networks(&[]));
    let mut edges = edges(&[FRANKFURT, VIRGINIA, SINGAPORE]);
    let plain = Table::new(
        atlas.clone(),
        Inputs {
            edges: edges.clone(),
            ..Inputs::default()
        },
    );
    edges[1].shed_percent = 30;
    let shedding = Table::new(
        atlas,
        Inputs {
            edges,
            ..Inputs::default()
        },
    );
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let bits: [u128; 2] = [random.random(), random.random()];
        let is_ipv6 = random.random_bool(0.3);
        let block = [0x2001, 0x2400_cb00, 0x2a02][random.random_range(0..3)];
        for table in [&plain, &shedding] {
            let address = |bits: u128| {
                if is_ipv6 {
                    IpAddr::V6(
                        (u128::from(block as u32) << (if block > 0xffff { 96 } else { 112 })
                            | bits >> 32)
                            .into(),
                    )
                } else {
                    IpAddr::V4((bits as u32).into())
                }
            };
            let subnet = address(bits[0]);
            let (edges, scope) = chosen(table, subnet);
            let host_bits = if is_ipv6 {
                u128::MAX >> scope.saturating_sub(32)
            } else {
                u128::from(u32::MAX >> scope)
            };
            let neighbour = address(bits[0] ^ (bits[1] & host_bits));
            assert_eq!(masked(neighbour, scope), masked(subnet, scope));
            assert_eq!(
                chosen(table, neighbour),
                (edges, scope),
                "{subnet} and {neighbour}"
            );
        }
    }
    // Cloudflare's resolvers share one /32.
    let resolver = |network: u16| IpAddr::from([0x2400, 0xcb00, network, 0, 0, 0, 0, 1]);
    let reached: BTreeSet<_> = (0..1000)
        .map(|network| chosen(&plain, resolver(network)).0)
        .collect();
    assert!(
        (1..=3).all(|edge| reached.contains(&vec![edge])),
        "{reached:?}"
    );
    let report = plain.report();
    let largest = |edge: usize| &*report.edges[edge].countries[0].country;
    assert_eq!([largest(0), largest(1), largest(2)], ["GB", "US", "CN"]);
}

#[test]
fn an_explanation_names_the_skipped_edges() {
    let mut edges = edges(&[FRANKFURT, VIRGINIA, SINGAPORE]);
    edges[0].up.clear();
    edges[1].shed_percent = 100;
    let found = table(edges).explain([20, 0, 0, 1].into()).unwrap();
    assert_eq!(found.addresses, [IpAddr::from([192, 0, 2, 3])]);
    let why = [
        "edge-1 is nearer, but is down",
        "edge-2 is the nearest available edge",
        "edge-2 sheds 100% of its visitors, including this network",
    ];
    assert_eq!(found.why, why);
}
