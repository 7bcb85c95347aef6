//! Ranges of a large object that other edges hold: only the requested pieces are transferred, and the origin gets
//! no request.

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, Response},
    },
    doubles::origin::{MockResponse, Origin},
    links::{proxy::Conditions, region::REGIONS},
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use site::rules::RangeMiss;

use crate::{heard_of, started, stored};

const BYTES: u64 = 32 << 20;
const PIECE: u64 = 1 << 20;

/// A 32 MiB object that two of four edges hold; the other two know that.
struct Fixture {
    origin: Origin,
    cluster: Cluster,
    whole: Bytes,
}

const PATH: &str = "/large";

impl Fixture {
    async fn new(miss: RangeMiss) -> Self {
        let origin = Origin::start().await.unwrap();
        let body = Pattern::new(71, BYTES);
        let response = MockResponse::pattern(&body)
            .max_age(600)
            .header("etag", "\"1\"");
        origin.route(PATH, response);
        let mut plan = Plan::new(4, &origin.url())
            .links(EdgeLinks::Uplinks)
            // Otherwise, hot objects would be prefetched in full.
            .edge_setting("cluster", "offers", "0B")
            .site(|site| site.range_miss = Some(miss));
        plan.regions = vec![REGIONS[0]; 4];
        let cluster = started(plan).await;
        cluster.settled().await.unwrap();
        for holder in &cluster.edges[..2] {
            let response = Client::new()
                .digest(&holder.url(PATH), &[("host", HOST)])
                .await;
            assert_eq!(response.unwrap().hash, body.hash());
            stored(holder, PATH).await;
            for edge in &cluster.edges[2..] {
                heard_of(edge, &holder.id, 1).await.unwrap();
            }
        }
        Self {
            origin,
            cluster,
            whole: body.bytes(),
        }
    }

    /// Returns the bytes transferred between edges so far.
    fn moved(&self) -> u64 {
        (0..4)
            .map(|edge| self.cluster.uplink(edge).response_bytes())
            .sum()
    }

    /// Requests bytes `first` to `last` from `edge`, and checks the response.
    async fn range(&self, edge: &Node, first: u64, last: u64) -> Response {
        let range = format!("bytes={first}-{last}");
        let response = edge.get_with(PATH, &[("range", &range)]).await.unwrap();
        assert_eq!(response.status, 206, "{response:?}");
        let content = format!("bytes {first}-{last}/{BYTES}");
        assert_eq!(response.header("content-range"), Some(&*content));
        let at = |position: u64| usize::try_from(position).unwrap();
        let expected = &self.whole[at(first)..=at(last)];
        assert!(response.body == expected, "{range}: wrong bytes");
        response
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_the_whole_object_during_the_fill_of_a_range_is_served_by_peers() {
    let fixture = Fixture::new(RangeMiss::Part).await;
    let edge = &fixture.cluster.edges[2];
    let requests = fixture.origin.requests();
    let set_links = |conditions| (0..2).for_each(|e| fixture.cluster.uplink(e).set(conditions));
    set_links(Conditions::limited(PIECE));
    let before = fixture.moved();
    let whole = async {
        eventually("the range is arriving", async || {
            ensure!(fixture.moved() - before > PIECE / 2);
            Ok(())
        })
        .await
        .unwrap();
        let client = Client::new();
        let url = edge.url(PATH);
        client.digest(&url, &[("host", HOST)]).await.unwrap()
    };
    let range = async {
        fixture.range(edge, 0, 3 * PIECE - 1).await;
        set_links(Conditions::default());
    };
    let (whole, ()) = tokio::join!(whole, range);
    assert_eq!(whole.hash, Pattern::new(71, BYTES).hash());
    assert_eq!(fixture.origin.requests(), requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_pieces_of_a_range_are_transferred_from_peers() {
    for miss in [RangeMiss::Whole, RangeMiss::Part] {
        let fixture = Fixture::new(miss).await;
        let [.., edge, other] = &fixture.cluster.edges[..] else {
            unreachable!()
        };
        let requests = fixture.origin.requests();
        let before = fixture.moved();
        let middle = 14 * PIECE + 1_000;
        let response = fixture.range(edge, middle, middle + (64 << 10) - 1).await;
        assert!(
            matches!(response.cache_status().source(), Source::Peer(_)),
            "{:?}",
            response.cache_status()
        );
        let moved = fixture.moved() - before;
        println!("{miss:?}: {moved} bytes for 64 KiB of {BYTES}");
        // The piece that contains the range, protocol overhead, and some digest gossip.
        assert!(moved < PIECE + PIECE / 4, "{moved}");
        // The piece is stored.
        eventually("the piece is kept", async || {
            let again = fixture.range(edge, middle + (64 << 10), middle + (128 << 10));
            let status = again.await.cache_status();
            ensure!(status.hit, "{status:?}");
            Ok(())
        })
        .await
        .unwrap();

        // Ten pieces come from both holders. On unlimited links, one might send them all before the other is
        // needed.
        let set_links = |conditions| (0..2).for_each(|e| fixture.cluster.uplink(e).set(conditions));
        set_links(Conditions::limited(8 * PIECE));
        let before: Vec<_> = (0..2)
            .map(|e| fixture.cluster.uplink(e).response_bytes())
            .collect();
        fixture.range(edge, 20 * PIECE - 5, 30 * PIECE + 5).await;
        for (holder, before) in before.into_iter().enumerate() {
            let sent = fixture.cluster.uplink(holder).response_bytes() - before;
            assert!(sent > PIECE && sent < 12 * PIECE, "{holder} sent {sent}");
        }
        set_links(Conditions::default());
        // A suffix range, and a range beyond the end.
        let tail = edge
            .get_with(PATH, &[("range", "bytes=-100")])
            .await
            .unwrap();
        assert_eq!((tail.status, tail.body.len()), (206, 100));
        assert!(tail.body == fixture.whole[fixture.whole.len() - 100..]);
        let behind = other
            .get_with(PATH, &[("range", "bytes=99999999-")])
            .await
            .unwrap();
        assert_eq!(behind.status, 416);
        let content = format!("bytes */{BYTES}");
        assert_eq!(behind.header("content-range"), Some(&*content));

        // Concurrent ranges at different offsets, as a download manager sends them.
        let before = fixture.moved();
        let parts = (0..8).map(|n| fixture.range(other, n * 4 * PIECE, n * 4 * PIECE + 1_000));
        join_all(parts).await;
        let moved = fixture.moved() - before;
        println!("{miss:?}: {moved} bytes for eight places at once");
        assert!(moved < 12 * PIECE, "{moved}");
        assert_eq!(
            fixture.origin.requests(),
            requests,
            "a request reached the origin"
        );

        // Stored slices are not mistaken for the whole object.
        let url = other.url(PATH);
        let response = Client::new().digest(&url, &[("host", HOST)]).await.unwrap();
        assert_eq!(response.hash, Pattern::new(71, BYTES).hash());
        assert_eq!(fixture.origin.requests(), requests);
        stored(other, PATH).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_whose_holder_dies_comes_from_the_other_or_the_origin() {
    let mut fixture = Fixture::new(RangeMiss::Whole).await;
    let requests = fixture.origin.requests();
    fixture.cluster.edges[0].kill9().await.unwrap();
    for n in 0..4 {
        let at = n * 9 * PIECE + 17;
        fixture
            .range(&fixture.cluster.edges[2], at, at + PIECE)
            .await;
    }
    assert_eq!(fixture.origin.requests(), requests);
    fixture.cluster.edges[1].kill9().await.unwrap();
    fixture
        .range(&fixture.cluster.edges[3], 5 * PIECE, 5 * PIECE + 10)
        .await;
    assert!(fixture.origin.requests() > requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_pieces_from_peers_stay_cached() {
    let fixture = Fixture::new(RangeMiss::Whole).await;
    let edge = &fixture.cluster.edges[2];
    let requests = fixture.origin.requests();
    let before = fixture.moved();
    for piece in [20, 3, 11, 3, 20, 11, 19] {
        fixture
            .range(edge, piece * PIECE + 9, (piece + 1) * PIECE + 9)
            .await;
    }
    assert_eq!((fixture.moved() - before) / PIECE, 7);
    assert_eq!(fixture.origin.requests(), requests);
}
