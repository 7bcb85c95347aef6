//! Ranges of a large object that no edge holds: each slice is fetched once for the cluster, and stored as a
//! separate object.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, Response},
    },
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;
use site::{
    Site,
    origin::Origin as SiteOrigin,
    rules::{RangeMiss, Shield},
    takedown::Takedown,
};

use crate::{SECOND, expire, heard_of, peers::shield, security::tokens::call};

const PATH: &str = "/film";
const PIECE: u64 = 1 << 20;
const BYTES: u64 = 24 * PIECE + 5;

/// Edges with `range_miss = "part"` in front of a versioned object.
struct Fixture {
    origin: Origin,
    version: Arc<AtomicU64>,
    cluster: Cluster,
}

impl Fixture {
    async fn new(edges: usize, shield: Shield, change: fn(MockResponse) -> MockResponse) -> Self {
        Self::with(edges, |site| site.shield = Some(shield), change).await
    }

    async fn with(
        edges: usize,
        ruled: impl FnOnce(&mut Site),
        change: fn(MockResponse) -> MockResponse,
    ) -> Self {
        let origin = Origin::start().await.unwrap();
        let version = Arc::new(AtomicU64::new(1));
        let newest = version.clone();
        origin.route_by(PATH, move |_| {
            let version = newest.load(Ordering::SeqCst);
            let response = MockResponse::pattern(&Pattern::new(version, BYTES))
                .max_age(600)
                .header("etag", format!("\"{version}\""))
                .header("surrogate-key", "films");
            change(response).into()
        });
        let plan = Plan::new(edges, &origin.url())
            .clock(origin.clock())
            .site(|site| {
                site.range_miss = Some(RangeMiss::Part);
                ruled(site);
            });
        Self {
            cluster: shield::settled(plan).await,
            origin,
            version,
        }
    }

    fn next_version(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
    }

    fn bytes(version: u64, first: u64, last: u64) -> Bytes {
        Pattern::new(version, BYTES).bytes_of(first, last + 1)
    }
}

async fn request_range(edge: &Node, first: u64, last: u64) -> anyhow::Result<Response> {
    let range = format!("bytes={first}-{last}");
    edge.get_with(PATH, &[("range", &range)]).await
}

/// Requests bytes `first` to `last`, and checks that they belong to `version`.
async fn range(edge: &Node, version: u64, first: u64, last: u64) -> Response {
    let response = request_range(edge, first, last).await.unwrap();
    assert_eq!(response.status, 206, "{response:?}");
    let content = format!("bytes {first}-{last}/{BYTES}");
    assert_eq!(response.header("content-range"), Some(&*content));
    let tag = format!("\"{version}\"");
    assert_eq!(response.header("etag"), Some(&*tag));
    assert!(
        response.body == Fixture::bytes(version, first, last),
        "wrong bytes"
    );
    response
}

fn unchanged(response: MockResponse) -> MockResponse {
    response
}

/// Many clients of several edges concurrently request the same range of an uncached object. Each slice is fetched
/// once for the cluster, and so is the whole object if the site fetches that on a range miss.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_range_that_many_clients_request_is_fetched_once() {
    const CLIENTS: usize = 20;
    const BYTES: u64 = 64 * PIECE;
    for (miss, first, wanted, wholes, slices) in [
        (RangeMiss::Whole, 0, 2 * PIECE, 1, 0),
        (RangeMiss::Whole, 30 * PIECE, 2 * PIECE, 1, 2),
        (RangeMiss::Part, 30 * PIECE, 2 * PIECE, 0, 2),
        (RangeMiss::Part, 30 * PIECE - 7, 7 * PIECE + 14, 0, 9),
        (RangeMiss::Part, BYTES - 10, 10, 0, 1),
    ] {
        let origin = Origin::start().await.unwrap();
        let body = Pattern::new(72, BYTES);
        let response = MockResponse::pattern(&body)
            .max_age(600)
            .header("etag", "\"1\"");
        origin.route(PATH, response.head_after(SECOND / 2));
        let plan = Plan::new(3, &origin.url()).site(|site| {
            site.range_miss = Some(miss);
            site.shield = Some(Shield::Cluster);
        });
        let cluster = shield::settled(plan).await;
        let expected = body.bytes_of(first, first + wanted);
        let requests = cluster.edges.iter().flat_map(|edge| [edge; CLIENTS]);
        let requests = requests.map(|edge| async {
            let range = format!("bytes={first}-{}", first + wanted - 1);
            let response = edge.get_with(PATH, &[("range", &range)]).await.unwrap();
            assert_eq!(response.status, 206);
            assert!(response.body == expected, "wrong bytes");
        });
        join_all(requests).await;
        let requested = origin.requests();
        let sent = origin.body_bytes();
        println!("{miss:?} from {first} on: {requested} requests at the origin, {sent} bytes");
        // If machine load delays a shield, the request goes to another node.
        let mut most = 1;
        for edge in &cluster.edges {
            let peers = edge.get_admin("/peers").await.unwrap().json().unwrap();
            let mut peers = peers["peers"].as_array().unwrap().iter();
            if peers.any(|peer| peer["last_failure"] == "silent") {
                most = 2;
            }
        }
        // The origin first gets the visitor's original range: once through the shield, or once from each edge.
        let firsts = if miss == RangeMiss::Whole { 1 } else { 3 };
        let needed = wholes + slices;
        // The shield cuts a slice from the whole object if that has already reached it.
        let least = if miss == RangeMiss::Whole {
            wholes
        } else {
            slices
        };
        let seen = origin.received(PATH);
        let seen = seen
            .iter()
            .map(|seen| [seen.header("range"), seen.header("via")]);
        assert!(
            (least + 1..=most * needed + firsts).contains(&requested),
            "{:?}",
            seen.collect::<Vec<_>>()
        );
        let bytes = most * (wholes * BYTES + slices * PIECE) + firsts * wanted;
        assert!(sent <= bytes, "{sent}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slices_are_hits_and_are_fetched_from_peers() {
    let fixture = Fixture::new(2, Shield::None, unchanged).await;
    let [one, other] = &fixture.cluster.edges[..] else {
        unreachable!()
    };
    let response = range(one, 1, 5 * PIECE + 7, 8 * PIECE).await;
    let status = response.cache_status();
    assert!(
        status.stored && status.source() == Source::Origin,
        "{status:?}"
    );
    // The visitor's own range, which shows that the object is cacheable, and one for four slices.
    assert_eq!(fixture.origin.requests(), 2);
    // Any range within the slices is a hit as soon as they are stored; until then it joins their fill.
    eventually("the range is a hit", async || {
        let within = range(one, 1, 6 * PIECE - 1, 7 * PIECE).await;
        ensure!(within.cache_status().hit, "{:?}", within.cache_status());
        Ok(())
    })
    .await
    .unwrap();
    // The digest also lists the record of the version.
    heard_of(other, &one.id, 5).await.unwrap();
    let reported = async |edge: &Node| {
        let header = format!("Range:bytes={}-{}", 4 * PIECE, 6 * PIECE - 1);
        let question = format!("{PATH}&header={header}");
        edge.explain(&question).await.unwrap()
    };
    let here = reported(one).await;
    let words = here["why"].to_string();
    assert!(words.contains("1 of 2 are cached here"), "{here}");
    assert_eq!(here["slices"][1]["stored"]["fresh"], true, "{here}");
    let there = reported(other).await;
    assert_eq!(there["slices"][0]["holders"], json!([]), "{there}");
    assert_eq!(there["slices"][1]["holders"], json!([one.id]), "{there}");
    let then = there["then"].as_str().unwrap();
    assert!(then.starts_with("assembled from slices: "), "{there}");
    let response = range(other, 1, 5 * PIECE, 9 * PIECE - 1).await;
    assert!(matches!(response.cache_status().source(), Source::Peer(_)));
    assert_eq!(fixture.origin.requests(), 2);
    // The last slice is short, and reveals the total length, which a suffix range depends on.
    range(one, 1, BYTES - 3, BYTES - 1).await;
    let tail = one.get_with(PATH, &[("range", "bytes=-4")]).await.unwrap();
    assert_eq!(tail.status, 206);
    assert!(tail.body == Fixture::bytes(1, BYTES - 4, BYTES - 1));
    let behind = request_range(one, BYTES, BYTES + 1).await.unwrap();
    assert_eq!(behind.status, 416);
    // Conditions are evaluated as for the whole object.
    let since = [("range", "bytes=0-9"), ("if-none-match", "\"1\"")];
    assert_eq!(one.get_with(PATH, &since).await.unwrap().status, 304);
    let since = [("range", "bytes=9000000-9000009"), ("if-range", "\"0\"")];
    let whole = one.get_with(PATH, &since).await.unwrap();
    assert_eq!((whole.status, whole.body.len() as u64), (200, BYTES));
}

/// Each slice's bytes are counted under its own source, not under that of the first one.
#[tokio::test(flavor = "multi_thread")]
async fn bytes_are_counted_by_the_source_of_each_slice() {
    let fixture = Fixture::new(1, Shield::None, unchanged).await;
    let edge = &fixture.cluster.edges[0];
    let counted = async |source: &str| {
        let label = format!("source=\"{source}\"");
        let counted = edge.metric("edge_response_bytes_total", &[&label]).await;
        counted.unwrap()
    };
    range(edge, 1, 0, PIECE - 1).await;
    range(edge, 1, 2 * PIECE, 3 * PIECE - 1).await;
    eventually("both slices are counted", async || {
        ensure!(counted("origin").await == 2.0 * PIECE as f64);
        Ok(())
    })
    .await
    .unwrap();
    // Slices are stored in the background. Until then a request joins their fill, which counts as the origin.
    let question = format!("{PATH}&header=Range:bytes=0-{}", 4 * PIECE - 1);
    eventually("the first and third slices are stored", async || {
        let here = edge.explain(&question).await?;
        let stored = |slice: usize| here["slices"][slice]["stored"]["fresh"] == true;
        ensure!(stored(0) && stored(2), "{here}");
        Ok(())
    })
    .await
    .unwrap();
    range(edge, 1, 10, 4 * PIECE - 1).await;
    eventually("bytes are counted by source", async || {
        let here = counted("memory").await + counted("disk").await;
        let all = (counted("origin").await, here);
        ensure!(
            all == (4.0 * PIECE as f64, (2 * PIECE - 10) as f64),
            "{all:?}"
        );
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_assembled_from_slices_has_one_version() {
    let changes: [fn(MockResponse) -> MockResponse; 2] = [unchanged, |response| {
        response.header("vary", "accept-encoding")
    }];
    for change in changes {
        let fixture = Fixture::new(2, Shield::Cluster, change).await;
        let edge = &fixture.cluster.edges[0];
        range(edge, 1, 5 * PIECE, 8 * PIECE - 1).await;
        fixture.next_version();
        range(edge, 2, 10 * PIECE, 11 * PIECE - 1).await;
        // The range starts with a newer slice, so the older ones are fetched again.
        range(edge, 2, 4 * PIECE, 7 * PIECE - 1).await;
        // The range begins with an older slice, and the next is newer.
        range(edge, 2, 7 * PIECE, 9 * PIECE).await;
        // The third slice turns out to be newer after the first was sent: the response is aborted, so versions are
        // never mixed.
        range(edge, 2, 13 * PIECE, 15 * PIECE - 1).await;
        fixture.next_version();
        let requests = request_range(edge, 13 * PIECE, 16 * PIECE).await;
        assert!(
            requests.is_err(),
            "{:?}",
            requests.map(|response| response.status)
        );
        for edge in &fixture.cluster.edges {
            range(edge, 3, 13 * PIECE, 18 * PIECE).await;
        }
    }
}

/// Two origins have the same bytes, but different ETags.
#[tokio::test(flavor = "multi_thread")]
async fn all_slices_of_an_object_come_from_one_origin() {
    let origins = [
        Origin::start().await.unwrap(),
        Origin::start().await.unwrap(),
    ];
    for (n, origin) in origins.iter().enumerate() {
        let response = MockResponse::pattern(&Pattern::new(1, BYTES)).max_age(600);
        origin.route(PATH, response.header("etag", format!("\"at-{n}\"")));
    }
    let ruled = |site: &mut Site| {
        site.origins = origins
            .iter()
            .map(|o| SiteOrigin::from(&*o.url()))
            .collect();
    };
    let fixture = Fixture::with(2, ruled, unchanged).await;
    for edge in &fixture.cluster.edges {
        let response = request_range(edge, 3 * PIECE + 1, 12 * PIECE)
            .await
            .unwrap();
        assert_eq!(response.status, 206);
        assert!(
            response.body == Fixture::bytes(1, 3 * PIECE + 1, 12 * PIECE),
            "wrong bytes"
        );
    }
}

/// An origin that fails at first, and one with `no-cache`, so that every client's response is revalidated.
#[tokio::test(flavor = "multi_thread")]
async fn a_later_slice_that_cannot_be_shared_does_not_end_the_body() {
    let fixture = Fixture::new(1, Shield::Region, unchanged).await;
    let edge = &fixture.cluster.edges[0];
    let failures = AtomicU64::new(0);
    fixture.origin.route_by(PATH, move |seen| {
        let is_sixth = seen
            .header("range")
            .is_some_and(|range| range.contains(&format!("={}-", 6 * PIECE)));
        if is_sixth && failures.fetch_add(1, Ordering::SeqCst) < 2 {
            return MockResponse::status(503).into();
        }
        MockResponse::pattern(&Pattern::new(1, BYTES))
            .max_age(600)
            .header("etag", "\"1\"")
            .into()
    });
    range(edge, 1, 4 * PIECE, 9 * PIECE).await;

    let fixture = Fixture::new(1, Shield::Region, |response| {
        response
            .header("cache-control", "no-cache")
            .head_after(SECOND / 20)
    })
    .await;
    let edge = &fixture.cluster.edges[0];
    join_all((0..6).map(|_| range(edge, 1, 4 * PIECE, 9 * PIECE))).await;
}

/// A truncated slice, whether the first or a later one, must not end the whole body.
#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_slice_is_resumed() {
    for shield in [Shield::None, Shield::Cluster] {
        let fixture = Fixture::new(2, shield, unchanged).await;
        let cuts: Vec<_> = [4, 6]
            .map(|piece| format!("={}-", piece * PIECE))
            .into_iter()
            .collect();
        let left = Mutex::new(cuts);
        fixture.origin.route_by(PATH, move |seen| {
            let response = MockResponse::pattern(&Pattern::new(1, BYTES))
                .max_age(600)
                .header("etag", "\"1\"");
            let range = seen.header("range").unwrap_or_default();
            let mut left = left.lock().unwrap();
            let before = left.len();
            left.retain(|cut| !range.contains(cut));
            if before > left.len() {
                response.cut_after(PIECE / 2).into()
            } else {
                response.into()
            }
        });
        range(&fixture.cluster.edges[0], 1, 4 * PIECE + 9, 8 * PIECE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takedown_also_applies_to_slices() {
    let small = Pattern::new(3, 100_000);
    let hash = small.hash().to_hex().to_string();
    let taken_down = |site: &mut Site| {
        site.shield = Some(Shield::None);
        site.takedown.push(Takedown {
            url: None,
            prefix: None,
            hash: Some(hash.clone()),
            reason: "court order 7".to_owned(),
            by: "legal".to_owned(),
        });
    };
    for miss in [RangeMiss::Part, RangeMiss::Whole] {
        let ruled = |site: &mut Site| {
            taken_down(site);
            site.range_miss = Some(miss);
        };
        let fixture = Fixture::with(2, ruled, unchanged).await;
        let response = MockResponse::pattern(&small)
            .max_age(600)
            .header("etag", "\"1\"");
        fixture.origin.route(PATH, response);
        for (edge, firsts) in fixture.cluster.edges.iter().zip([[1, 0], [0, 1]]) {
            for first in firsts {
                assert_eq!(
                    request_range(edge, first, 2_000_000).await.unwrap().status,
                    451
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_or_a_change_invalidates_all_slices() {
    let fixture = Fixture::new(4, Shield::Region, unchanged).await;
    let control = fixture.cluster.control.as_ref().unwrap();
    let mut version = 1;
    for scope in [
        json!({"site": "site", "urls": [PATH]}),
        json!({"site": "site", "tags": ["films"]}),
        json!(null),
    ] {
        for edge in &fixture.cluster.edges[1..3] {
            range(edge, version, 3 * PIECE, 5 * PIECE).await;
        }
        fixture.next_version();
        for edge in &fixture.cluster.edges[1..3] {
            range(edge, version, 3 * PIECE, 5 * PIECE).await;
        }
        version += 1;
        if scope.is_null() {
            let client = Client::new();
            let url = fixture.cluster.edges[0].url(PATH);
            let sent = client.send(Method::PUT, &url, &[("host", HOST)], Bytes::new());
            assert_eq!(sent.await.unwrap().status, 200);
        } else {
            // A purge only goes to the nodes that the control plane already knows.
            eventually("all edges have the purge", async || {
                let purged = call(control, Method::POST, "/v1/purges", None, &scope).await;
                let purged = purged.json()?;
                let nodes = purged["nodes"].as_array().map_or(0, Vec::len);
                ensure!(nodes == 4 && purged["complete"] == true, "{purged}");
                Ok(())
            })
            .await
            .unwrap();
        }
        for edge in &fixture.cluster.edges {
            range(edge, version, 3 * PIECE, 5 * PIECE).await;
        }
    }
}

/// Invalidations outlive a restart, so older slices are not hits again.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_invalidates_slices_across_a_restart() {
    for is_killed in [false, true] {
        let mut fixture = Fixture::new(1, Shield::None, unchanged).await;
        let edge = &mut fixture.cluster.edges[0];
        eventually("the slices are hits", async || {
            ensure!(
                range(edge, 1, 3 * PIECE, 5 * PIECE)
                    .await
                    .cache_status()
                    .hit
            );
            Ok(())
        })
        .await
        .unwrap();
        // The index is synced at intervals, and no metric shows that, but a clean stop waits for it.
        edge.terminate().await.unwrap();
        edge.start().await.unwrap();
        let client = Client::new();
        let url = edge.url(PATH);
        let post = client.send(Method::POST, &url, &[("host", HOST)], Bytes::new());
        assert_eq!(post.await.unwrap().status, 200);
        fixture.version.fetch_add(1, Ordering::SeqCst);
        if is_killed {
            edge.kill9().await.unwrap();
        } else {
            edge.terminate().await.unwrap();
        }
        edge.start().await.unwrap();
        range(edge, 2, 3 * PIECE, 5 * PIECE).await;
        // The last slice is stored in the background after the response.
        eventually("the new slices are hits", async || {
            let response = range(edge, 2, 3 * PIECE, 5 * PIECE).await;
            ensure!(response.cache_status().hit);
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_slices_are_revalidated() {
    let fixture = Fixture::new(1, Shield::Region, |response| {
        response.header("cache-control", "max-age=120")
    })
    .await;
    let edge = &fixture.cluster.edges[0];
    range(edge, 1, 3 * PIECE, 5 * PIECE).await;
    expire(&fixture.cluster).await;
    let response = range(edge, 1, 3 * PIECE, 5 * PIECE).await;
    let status = response.header("cache-status").unwrap();
    assert!(status.contains("fwd=stale; fwd-status=304"), "{status}");
    // The edge drops the first response, and the origin may go on writing it for a while.
    let bytes_max = (2 * PIECE + 1) + 3 * PIECE;
    assert!(
        fixture.origin.body_bytes() <= bytes_max,
        "a slice was fetched again"
    );
    let seen = fixture.origin.received(PATH);
    assert_eq!(
        seen.len(),
        3,
        "the visitor's range, the slices, and one revalidation"
    );
    assert_eq!(seen[2].header("if-none-match"), Some("\"1\""));
}

/// If an origin does not support ranges or has no strong validator, no response is assembled from slices, and every
/// client gets the right bytes.
#[tokio::test(flavor = "multi_thread")]
async fn objects_that_cannot_be_sliced_are_fetched_normally() {
    let changes: [fn(MockResponse) -> MockResponse; 3] = [
        MockResponse::without_ranges,
        |response| response.header("etag", "W/\"1\""),
        |response| response.header("cache-control", "private"),
    ];
    for change in changes {
        let fixture = Fixture::new(2, Shield::Region, change).await;
        for edge in &fixture.cluster.edges {
            for first in [3 * PIECE, 3 * PIECE + 9] {
                let response = request_range(edge, first, 5 * PIECE).await.unwrap();
                assert_eq!(response.status, 206);
                assert!(
                    response.body == Fixture::bytes(1, first, 5 * PIECE),
                    "wrong bytes"
                );
            }
        }
        // Four ranges, plus one attempt at slicing on each edge.
        let requests = fixture.origin.requests();
        assert!(requests <= 6, "{requests} requests at the origin");
    }
}

/// Clients request random ranges of a constantly changing object from all edges. Every complete response has only
/// the version that its ETag names.
#[tokio::test(flavor = "multi_thread")]
async fn random_ranges_of_a_changing_object_never_mix_versions() {
    const CLIENTS: u64 = 24;
    const TURNS: u64 = 16;
    for (seed, miss) in [(5, RangeMiss::Part), (6, RangeMiss::Whole)] {
        let ruled = |site: &mut Site| {
            site.shield = Some(Shield::Cluster);
            site.range_miss = Some(miss);
        };
        let fixture = Fixture::with(3, ruled, |response| {
            response
                .header("cache-control", "max-age=1")
                .slowly(256 << 10, SECOND / 100)
        })
        .await;
        let clients = (0..CLIENTS).map(|client| {
            let mut rng = StdRng::seed_from_u64(seed * 1_000 + client);
            let fixture = &fixture;
            async move {
                let mut whole = 0;
                let mut cut = 0;
                for turn in 0..TURNS {
                    let edge = &fixture.cluster.edges[rng.random_range(0..3)];
                    let first = rng.random_range(0..BYTES);
                    let last = (first + rng.random_range(0..4 * PIECE)).min(BYTES - 1);
                    if client == 0 && turn % 4 == 0 {
                        fixture.next_version();
                    }
                    let Ok(response) = request_range(edge, first, last).await else {
                        cut += 1;
                        continue;
                    };
                    let version = response.header("etag").unwrap().trim_matches('"');
                    // An edge may ignore the range, and send the whole object.
                    let (first, last) = match response.status {
                        206 => (first, last),
                        status => {
                            assert_eq!(status, 200);
                            (0, BYTES - 1)
                        }
                    };
                    let expected = Fixture::bytes(version.parse().unwrap(), first, last);
                    assert!(response.body == expected, "{first}-{last} of {version}");
                    whole += 1;
                }
                (whole, cut)
            }
        });
        let counts: Vec<(u64, u64)> = join_all(clients).await;
        let (whole, cut) = counts
            .iter()
            .fold((0, 0), |sum, n| (sum.0 + n.0, sum.1 + n.1));
        let requests = fixture.origin.requests();
        println!("{miss:?}: {whole} in full, {cut} cut, {requests} requests at the origin");
        assert!(whole > cut * 2, "{whole} in full, {cut} cut");
    }
}
