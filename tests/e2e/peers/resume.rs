//! Large bodies whose source is lost mid-transfer: visitors still get every byte.

use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::{Client, HashedResponse},
    doubles::origin::{MockResponse, Origin},
    links::proxy::{Conditions, Proxy},
    nodes::{
        cluster::{EdgeLinks, HOST, Node},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use site::rules::Shield;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinHandle,
    time::sleep,
};

use crate::{
    SECOND, alone, heard_of,
    peers::shield::{file_at, one_region, path_at, settled},
};

const PATH: &str = "/film";
const MEMBER: (&str, &str) = ("cookie", "ann=1");

/// Spawns a visitor that downloads all of `url`.
fn visit(url: String) -> JoinHandle<HashedResponse> {
    tokio::spawn(async move {
        let response = Client::new().digest(&url, &[("host", HOST)]).await;
        response.unwrap_or_else(|error| panic!("{url}: {error:#}"))
    })
}

/// The visitors of one edge are limited to 2 MiB/s; those of the other are unlimited. The caches have room for two
/// of the four objects.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn fast_and_slow_visitors_get_complete_objects_despite_eviction() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region)
        .edge_setting("cluster", "offers", "0B")
        .edge_setting("cache", "memory", "4MiB")
        .edge_setting("cache", "disk", "96MiB");
    let cluster = settled(plan).await;
    let [shield, slow, fast] = &cluster.edges[..] else {
        unreachable!()
    };
    let mut links = Vec::new();
    let mut visits = Vec::new();
    for round in 0..4 {
        let path = path_at(shield, &format!("film-{round}")).await;
        let body = Pattern::new(90 + round, 40 << 20);
        let response = MockResponse::pattern(&body)
            .max_age(600)
            .header("etag", "\"1\"");
        origin.route(&path, response);
        if round % 2 == 0 {
            visit(shield.url(&path)).await.unwrap();
        }
        let link = Proxy::start(&slow.http.to_string(), Conditions::limited(2 << 20))
            .await
            .unwrap();
        let urls = [format!("http://{}{path}", link.address()), fast.url(&path)];
        visits.extend(urls.map(|url| (visit(url), body.hash())));
        links.push(link);
        sleep(SECOND * 2).await;
    }
    for (visit, hash) in visits {
        assert_eq!(visit.await.unwrap().hash, hash);
    }
}

/// Has an edge send a cached object to two peers, one of them slow, while `lose` removes the object from its cache.
async fn arrives_complete_after(lose: impl AsyncFnOnce(&Origin, &Node)) {
    let origin = Origin::start().await.expect("a free port");
    let plan = one_region(3, &origin.url(), Shield::None)
        .links(EdgeLinks::Perfect)
        .edge_setting("cluster", "offers", "0B")
        .edge_setting("cache", "memory", "4MiB")
        .edge_setting("cache", "disk", "48MiB")
        .edge_setting("peer", "upload_bytes_per_s", "5MiB");
    let cluster = settled(plan).await;
    let (holder, others) = cluster.edges.split_first().expect("three edges");
    let body = Pattern::new(82, 16 << 20);
    let response = MockResponse::pattern(&body)
        .max_age(600)
        .header("etag", "\"1\"");
    origin.route_by(PATH, move |seen| match seen.method.as_str() {
        "PUT" => MockResponse::status(204).into(),
        _ => response.clone().into(),
    });
    (visit(holder.url(PATH)).await).expect("the visitor gets the object");
    for edge in others {
        (heard_of(edge, &holder.id, 1).await).expect("gossip carries the digest");
    }
    let slow = cluster.link(1, 0);
    let slower = cluster.link(2, 0);
    let visits = [0, 1].map(|edge: usize| visit(others[edge].url(PATH)));
    eventually("both transfers have started", async || {
        let sent = slow.response_bytes().min(slower.response_bytes());
        ensure!(sent > 3 << 20, "{sent} bytes");
        Ok(())
    })
    .await
    .expect("both links carry data");
    // Only the upload limit paces the start. There, each edge cancels its first request and sends a `fill` request, and the
    // socket buffers of a limited proxy would hold that response behind seconds of cancelled data.
    slow.set(Conditions::limited(2 << 20));
    slower.set(Conditions::limited(512 << 10));
    lose(&origin, holder).await;
    assert!(!visits[1].is_finished());
    slow.set(Conditions::default());
    slower.set(Conditions::default());
    for visit in visits {
        assert_eq!(visit.await.expect("no visitor panics").hash, body.hash());
    }
    let seen = origin.received(PATH);
    let fetched = seen.iter().filter(|seen| seen.method == "GET").count();
    assert_eq!(fetched, 1, "the holder sent the whole object");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn an_object_evicted_mid_transfer_arrives_complete() {
    arrives_complete_after(async |origin: &Origin, holder: &Node| {
        for round in 0..10 {
            // Write four times the disk's capacity per round: an object in use survives the first rounds.
            for n in 0..12 {
                let path = format!("/other-{round}-{n}");
                let response = MockResponse::pattern(&Pattern::new(n, 16 << 20)).max_age(600);
                origin.route(&path, response);
                visit(holder.url(&path)).await.unwrap();
            }
            let only_there = [("cache-control", "only-if-cached")];
            if holder.get_with(PATH, &only_there).await.unwrap().status == 504 {
                return;
            }
        }
        panic!("the object was not evicted");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_changed_mid_transfer_arrives_complete() {
    arrives_complete_after(async |_: &Origin, holder: &Node| {
        let client = Client::new();
        let url = holder.url(PATH);
        let put = client.send(Method::PUT, &url, &[("host", HOST)], Bytes::new());
        assert_eq!(put.await.unwrap().status, 204);
    })
    .await;
}

/// The edge requests the remaining range, and retries if that request fails too.
#[tokio::test(flavor = "multi_thread")]
async fn a_body_truncated_by_the_origin_arrives_complete() {
    let origin = Origin::start().await.expect("a free port");
    let cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    let body = Pattern::new(83, 3 << 20);
    for failures in [0, 1] {
        let path = path_at(&cluster.edges[0], &format!("failures-{failures}")).await;
        let response = MockResponse::pattern(&body)
            .max_age(600)
            .header("etag", "\"1\"");
        let requests = AtomicU32::new(0);
        origin.route_by(&path, move |_| {
            match requests.fetch_add(1, Ordering::Relaxed) {
                0 => response.clone().cut_after(1_300_000).into(),
                n if n <= failures => MockResponse::status(503).into(),
                _ => response.clone().into(),
            }
        });
        // One of the two edges gets the object through the other.
        let visits = [0, 1].map(|edge: usize| visit(cluster.edges[edge].url(&path)));
        for visit in visits {
            assert_eq!(visit.await.expect("no visitor panics").hash, body.hash());
        }
        let seen = origin.received(&path);
        let ranges: Vec<_> = seen.iter().map(|seen| seen.header("range")).collect();
        assert_eq!(ranges.len(), 2 + failures as usize, "{ranges:?}");
        assert!(ranges[1..].iter().all(Option::is_some), "{ranges:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_body_is_resumed_as_a_guest_if_the_member_gets_a_private_range_or_an_error() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let [shared, private] = [86, 87].map(|seed| Pattern::new(seed, 900 << 10));
    let file = |body| MockResponse::pattern(body).header("etag", "\"1\"");
    let for_all = file(&shared).max_age(600);
    let own = file(&private).header("cache-control", "private");
    for (path, own) in [("/a.pdf", own), ("/b.pdf", MockResponse::status(401))] {
        let for_all = for_all.clone();
        origin.route_by(path, move |seen| {
            match (seen.header("cookie"), seen.header("range")) {
                (None, _) => for_all.clone().into(),
                (Some(_), None) => for_all.clone().cut_after(300_000).into(),
                (Some(_), Some(_)) => own.clone().into(),
            }
        });
        let response = edge.get_with(path, &[MEMBER]).await.unwrap();
        assert!(response.body == shared.bytes(), "{path}: wrong bytes");
    }
}

/// The file has a guessed lifetime, so the member gets the copy that the shield is fetching for a guest.
#[tokio::test(flavor = "multi_thread")]
async fn a_guests_copy_is_resumed_without_the_members_credentials() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    let path = file_at(&cluster.edges[0], "a").await;
    let [shared, private] = [86, 87].map(|seed| Pattern::new(seed, 900 << 10));
    let [for_guests, own] = [&shared, &private].map(|body| {
        MockResponse::pattern(body)
            .header("content-type", "application/pdf")
            .header("last-modified", "Mon, 01 Jun 2020 00:00:00 GMT")
            .header("etag", "\"1\"")
    });
    origin.route_by(&path, move |seen| {
        match (seen.header("cookie"), seen.header("range")) {
            (None, None) => for_guests.clone().slowly(128 << 10, SECOND * 10).into(),
            (None, Some(_)) => for_guests.clone().into(),
            (Some(_), _) => own.clone().into(),
        }
    });
    let mut streams = Vec::new();
    for (edge, lines) in cluster.edges.iter().zip(["", "cookie: ann=1\r\n"]) {
        let mut stream = TcpStream::connect(edge.http).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\n{lines}connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_exact(&mut [0; 4096]).await.unwrap();
        streams.push(stream);
    }
    cluster.edges[0].kill9().await.unwrap();
    let mut received = Vec::new();
    streams[1].read_to_end(&mut received).await.unwrap();
    assert!(received.ends_with(&shared.bytes()[4096..]));
}

/// The shield dies mid-body, and the origin's second response starts like its first. Neither has an ETag.
#[tokio::test(flavor = "multi_thread")]
async fn a_body_is_not_resumed_from_a_response_with_other_headers() {
    const MONDAY: &str = "Mon, 01 Jun 2020 00:00:00 GMT";
    const TUESDAY: &str = "Tue, 02 Jun 2020 00:00:00 GMT";
    let origin = Origin::start().await.expect("a free port");
    let mut cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    let page = MockResponse::pattern(&Pattern::new(85, 900 << 10)).max_age(600);
    let with = |name, value| page.clone().header(name, value);
    let dated = || with("last-modified", MONDAY);
    let mut visits = Vec::new();
    for (name, first, second, is_resumed) in [
        ("same", page.clone(), page.clone(), true),
        ("id", dated(), dated().header("x-id", "2"), true),
        ("newer", dated(), with("last-modified", TUESDAY), false),
        ("nonce", with("x-nonce", "1"), with("x-nonce", "2"), false),
        (
            "private",
            dated(),
            dated().header("cache-control", "private"),
            false,
        ),
    ] {
        let path = path_at(&cluster.edges[0], name).await;
        origin.route(&path, first.slowly(128 << 10, SECOND * 10));
        let mut stream = TcpStream::connect(cluster.edges[1].http).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
        origin.route(&path, second);
        visits.push((name, stream, is_resumed));
    }
    cluster.edges[0].kill9().await.unwrap();
    for (name, mut stream, is_resumed) in visits {
        let received = stream.read_to_end(&mut Vec::new()).await;
        assert_eq!(
            received.is_ok_and(|bytes| bytes > 900 << 10),
            is_resumed,
            "{name}"
        );
    }
}

/// A visitor requests a range far ahead of the running fill, so it is fetched separately from the holder.
#[tokio::test(flavor = "multi_thread")]
async fn a_range_from_a_killed_holder_arrives_complete() {
    let origin = Origin::start().await.expect("a free port");
    let plan = one_region(2, &origin.url(), Shield::None)
        .links(EdgeLinks::Perfect)
        .edge_setting("cluster", "offers", "0B");
    let mut cluster = settled(plan).await;
    let body = Pattern::new(84, 48 << 20);
    let response = MockResponse::pattern(&body)
        .max_age(600)
        .header("etag", "\"1\"");
    origin.route(PATH, response);
    visit(cluster.edges[0].url(PATH)).await.unwrap();
    let holder = cluster.edges[0].id.clone();
    heard_of(&cluster.edges[1], &holder, 1).await.unwrap();

    let link = cluster.link(1, 0);
    link.set(Conditions::limited(4 << 20));
    let before = link.response_bytes();
    let url = cluster.edges[1].url(PATH);
    let whole = visit(url.clone());
    let sent = async |least: u64| {
        eventually("the holder sends", async || {
            let sent = link.response_bytes() - before;
            ensure!(sent > least, "{sent} bytes");
            Ok(())
        })
        .await
        .unwrap();
    };
    sent(2 << 20).await;
    let start = 30 << 20;
    let end = 42 << 20;
    let range = tokio::spawn(async move {
        let range = format!("bytes={start}-{}", end - 1);
        let headers = [("host", HOST), ("range", range.as_str())];
        Client::new().digest(&url, &headers).await.unwrap()
    });
    sent(8 << 20).await;
    assert!(!whole.is_finished() && !range.is_finished());
    cluster.edges[0].kill9().await.unwrap();
    let range = range.await.unwrap();
    assert_eq!((range.status, range.hash), (206, body.hash_of(start, end)));
    assert_eq!(whole.await.unwrap().hash, body.hash());
}
