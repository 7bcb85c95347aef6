//! Microbenchmarks of the steps of a request: `cargo bench --bench parts --features tests/microbenchmarks`.
//! Add `-- key` to run only those with `key` in their name.

use std::{hint::black_box, sync::Arc};

use bytes::Bytes;
use cache::{
    Validity,
    deliver::{
        self,
        cache_status::{CacheStatus, Handling},
    },
    entry::{Body, Entry, Head, Provenance},
    key::{KeyRules, key, spelling::SpelledUrl},
    memory::{Item, Memory},
    policy::{CacheControl, Freshness, RequestFacts, Rules},
    sharing::{self, Occasion, Permit, Recipient},
};
use control_plane::rank::{PlacedNode, peers_for};
use criterion::Criterion;
use harness::links::region::REGIONS;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use membership::{
    node::{NodeInfo, Phase, Role},
    proximity::NetworkPath,
};
use object::{
    digest::{Digest, Holdings},
    key::Key,
};
use rand::{SeedableRng, rngs::SmallRng};
use runtime::forwarded::Scheme;
use upstream::peers::{
    health::PeerState,
    ranking::PeerDistance,
    selection::{self, Claim},
};

const NOW_MS: u64 = 1_700_000_000_000;
/// Entries in memory and keys in a digest: more than the CPU caches hold.
const KEYS: u64 = 1_000_000;
const ENTRIES: u64 = 20_000;
const MEMORY_BYTES: u64 = 256 << 20;
const BODY_BYTES: usize = 1 << 10;
/// Nodes that a control plane ranks, and holders that an edge chooses from.
const NODES: usize = 100;
const HOLDERS: usize = 8;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    bench_lookup(&mut criterion);
    bench_policy(&mut criterion);
    bench_delivery(&mut criterion);
    bench_peer_selection(&mut criterion);
    criterion.final_summary();
}

fn bench_lookup(criterion: &mut Criterion) {
    let request_headers = header_map(&[("accept-encoding", "gzip, br"), ("accept-language", "en")]);
    criterion.bench_function("key", |bench| {
        let rules = KeyRules::default();
        bench.iter(|| {
            let target = black_box("/assets/app.css?v=3");
            key("www", "www.example.com", target, &request_headers, &rules)
        });
    });
    criterion.bench_function("key: what has to be normalised", |bench| {
        let rules = KeyRules::default();
        bench.iter(|| {
            let target = black_box("/%7euser/%e2%82%ac?q=%41");
            key("www", "www.example.com", target, &request_headers, &rules)
        });
    });
    criterion.bench_function("memory: find", |bench| {
        let memory = Memory::new(MEMORY_BYTES);
        for n in 0..ENTRIES {
            memory.insert(nth(n), Item::Entry(Arc::new(entry(nth(n)))));
        }
        let mut n = 0;
        bench.iter(|| {
            n = (n + 7919) % ENTRIES;
            memory.find(nth(n))
        });
    });
    criterion.bench_function("vary: matches", |bench| {
        let names = ["accept-encoding", "accept-language"].map(HeaderName::from_static);
        let selected_by = cache::vary::normal_values(&names, &request_headers);
        bench.iter(|| cache::vary::matches(black_box(&selected_by), black_box(&request_headers)));
    });
    criterion.bench_function("digest: contains", |bench| {
        let mut holdings = Holdings::new(NOW_MS);
        (0..KEYS).for_each(|n| {
            holdings.add(nth(n));
        });
        let mut digest = Digest::empty();
        digest
            .apply(&holdings.update_since(None).encode())
            .expect("a snapshot applies to an empty digest");
        let mut n = 0;
        bench.iter(|| {
            // Half of the looked-up keys are not in the digest.
            n = (n + 7919) % (2 * KEYS);
            digest.contains(nth(n))
        });
    });
}

fn bench_policy(criterion: &mut Criterion) {
    let rules = Rules::default();
    let method = Method::GET;
    criterion.bench_function("policy: storable", |bench| {
        let headers = response();
        let request = RequestFacts::of(&method, &HeaderMap::new());
        bench.iter(|| {
            let headers = black_box(&headers);
            sharing::admit(&request, StatusCode::OK, headers, &rules, NOW_MS)
        });
    });
    criterion.bench_function("policy: reuse", |bench| {
        let entry = entry(nth(1));
        with_guest(|guest| bench.iter(|| permit(guest, black_box(&entry))));
    });
}

fn with_guest<T>(run: impl FnOnce(&Recipient<'_>) -> T) -> T {
    run(&Recipient {
        url: SpelledUrl {
            scheme: Scheme::Https,
            host: "www.example.com",
            target: "/",
            rules: &Default::default(),
        },
        headers: &HeaderMap::new(),
        is_authorized: false,
        cache_control: &CacheControl::default(),
        rules: &Rules::default(),
    })
}

fn permit(guest: &Recipient<'_>, entry: &Entry) -> Permit {
    let decision = sharing::decide(guest, &entry.head, Validity::Good, Occasion::Lookup, NOW_MS);
    decision.permit().expect("the entry is fresh")
}

fn bench_delivery(criterion: &mut Criterion) {
    let entry = entry(nth(1));
    let permit = with_guest(|guest| permit(guest, &entry));
    let mut plan = |name: &str, request_headers: HeaderMap| {
        criterion.bench_function(name, |bench| {
            bench.iter(|| {
                deliver::plan(
                    &Method::GET,
                    black_box(&request_headers),
                    &entry,
                    permit,
                    NOW_MS,
                )
            });
        });
    };
    plan("deliver: all of it", HeaderMap::new());
    plan("deliver: a 304", header_map(&[("if-none-match", "\"1\"")]));
    plan(
        "deliver: a range",
        header_map(&[("range", "bytes=100-199")]),
    );
    criterion.bench_function("range: parse", |bench| {
        bench.iter(|| deliver::range::parse(black_box(b"bytes=65536-131071"), 32 << 20));
    });
    criterion.bench_function("cache-status: value", |bench| {
        let status = CacheStatus {
            node: "fra-1",
            handling: Handling::Hit,
            ttl_s: Some(3_599),
            key: None,
            detail: None,
        };
        bench.iter(|| black_box(&status).value());
    });
}

fn bench_peer_selection(criterion: &mut Criterion) {
    let nodes: Vec<_> = (0..NODES).map(|n| Arc::new(node(n))).collect();
    criterion.bench_function("select: choose", |bench| {
        let placed: Vec<_> = nodes[..HOLDERS].iter().map(placed).collect();
        let claims: Vec<_> = placed
            .iter()
            .map(|placed| Claim {
                distance: placed,
                addr: &placed.node.peer,
                state: PeerState::Good,
                errors: 0.0,
                bytes_per_s: Some(1e7 * placed.cost_ms),
            })
            .collect();
        let mut rng = SmallRng::seed_from_u64(1);
        bench.iter(|| selection::choose(black_box(&claims), 1e6, &mut rng));
    });
    criterion.bench_function("rank: peers of a node", |bench| {
        let seats: Vec<_> = nodes
            .iter()
            .zip(REGIONS.iter().cycle())
            .map(|(node, region)| PlacedNode {
                node,
                point: Some(region.point()),
                region: &node.region,
            })
            .collect();
        bench.iter(|| peers_for(&seats[0], black_box(&seats).iter().copied(), HOLDERS));
    });
}

fn nth(n: u64) -> Key {
    Key::of(&[&n.to_le_bytes()])
}

fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let named = pairs.iter().map(|&(name, value)| {
        let name = HeaderName::from_static(name);
        (name, HeaderValue::from_static(value))
    });
    named.collect()
}

/// Returns typical origin response headers.
fn response() -> HeaderMap {
    header_map(&[
        ("date", "Tue, 14 Nov 2023 22:13:20 GMT"),
        ("server", "nginx"),
        ("content-type", "text/css; charset=utf-8"),
        ("content-length", "1024"),
        ("last-modified", "Mon, 13 Nov 2023 10:00:00 GMT"),
        ("etag", "\"1\""),
        (
            "cache-control",
            "public, max-age=3600, stale-while-revalidate=60",
        ),
        ("vary", "accept-encoding"),
    ])
}

fn entry(key: Key) -> Entry {
    let headers = response();
    let head = Head {
        status: StatusCode::OK,
        freshness: Freshness::of(StatusCode::OK, &headers, &Rules::default(), NOW_MS),
        headers: headers.into(),
        requested_ms: NOW_MS,
        selected_by: Vec::new(),
        length: Some(BODY_BYTES as u64),
        part: None,
        fetched_by: "fra-1".parse().expect("a valid name"),
        fetched_at: NOW_MS,
        as_of: purge::Position::default(),
        author: None,
    };
    let body = Body::Whole(Bytes::from_static(&[0; BODY_BYTES]));
    Entry::new(key, 1, head, body, Provenance::Origin)
}

fn node(n: usize) -> NodeInfo {
    NodeInfo {
        peer: format!("node-{n}:7947"),
        phase: Phase::Ready,
        ..NodeInfo::new(
            format!("node-{n}").parse().expect("a valid name"),
            Role::Edge,
        )
    }
}

fn placed(node: &Arc<NodeInfo>) -> PeerDistance {
    PeerDistance {
        node: node.clone(),
        path: NetworkPath {
            measured_ms: Some(10.0),
            distance_km: Some(500.0),
            ..NetworkPath::default()
        },
        cost_ms: 10.0,
    }
}
