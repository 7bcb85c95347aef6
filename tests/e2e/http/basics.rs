//! One edge in front of one origin: the basic HTTP guarantees to clients and origins.

use futures_util::future::join_all;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, get_h2c, raw, raw_status},
    },
    doubles::origin::{Framing, MockResponse, Script},
    nodes::{
        cluster::HOST,
        process::{Binaries, Process, eventually, free_port},
    },
    pattern::Pattern,
};
use http::Method;
use http_body_util::BodyExt as _;
use tokio::sync::watch;

use crate::{SECOND, alone, alone_with_clock, expire, stored};

/// Maximum memory of a node with an empty cache, excluding the binary. About 10 MiB is normal.
const IDLE_BYTES_MAX: u64 = 20 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_page_is_fetched_once_and_then_served_from_the_cache() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(1, 100_000);
    origin.route(
        "/page",
        MockResponse::pattern(&body)
            .max_age(60)
            .header("etag", "\"v1\""),
    );

    let first = edge.get("/page").await.unwrap();
    assert_eq!((first.status, &first.body), (200, &body.bytes()));
    let status = first.cache_status();
    assert_eq!(
        (status.node.as_str(), status.source()),
        ("edge-1", Source::Origin)
    );
    assert_eq!(status.fwd.as_deref(), Some("uri-miss"));
    assert!(status.stored && first.header("via").is_some());

    stored(edge, "/page").await;
    let second = edge.get("/page").await.unwrap();
    assert_eq!(second.body, first.body);
    assert!(second.header("age").is_some() && second.header("etag") == Some("\"v1\""));
    let ttl = second.cache_status().ttl.unwrap();
    assert!((1..=60).contains(&ttl), "{ttl}");

    let unchanged = edge
        .get_with("/page", &[("if-none-match", "\"v1\"")])
        .await
        .unwrap();
    assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
    let part = edge
        .get_with("/page", &[("range", "bytes=70000-70099")])
        .await
        .unwrap();
    assert_eq!(
        (part.status, &part.body[..]),
        (206, &body.bytes()[70_000..70_100])
    );
    assert_eq!(
        part.header("content-range"),
        Some("bytes 70000-70099/100000")
    );
    let beyond = edge
        .get_with("/page", &[("range", "bytes=100000-")])
        .await
        .unwrap();
    assert_eq!(beyond.status, 416);
    let url = edge.url("/page");
    let head = Client::new()
        .send(Method::HEAD, &url, &[("host", HOST)], "".into())
        .await
        .unwrap();
    assert_eq!(
        (head.status, head.header("content-length")),
        (200, Some("100000"))
    );
    assert_eq!(origin.received("/page").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_response_is_fetched_every_time() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route(
        "/private",
        MockResponse::bytes("p").header("cache-control", "Private, max-age=60"),
    );
    origin.route(
        "/no-store",
        MockResponse::bytes("n").header("cache-control", "no-store"),
    );
    origin.route(
        "/cookie",
        MockResponse::bytes("c")
            .max_age(60)
            .header("set-cookie", "id=1"),
    );
    origin.route("/authorized", MockResponse::bytes("a").max_age(60));
    for (path, headers) in [
        ("/private", &[][..]),
        ("/no-store", &[]),
        ("/cookie", &[]),
        ("/authorized", &[("authorization", "Basic eDp5")]),
    ] {
        for _ in 0..3 {
            let response = edge.get_with(path, headers).await.unwrap();
            assert_eq!(
                (response.status, response.cache_status().hit),
                (200, false),
                "{path}"
            );
        }
        assert_eq!(origin.received(path).len(), 3, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn variants_are_kept_apart() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route_by("/", |seen| {
        let language = seen.header("accept-language").unwrap_or("none").to_owned();
        MockResponse::bytes(language)
            .max_age(60)
            .header("vary", "Accept-Language")
            .into()
    });
    for _ in 0..2 {
        for language in ["de", "fr"] {
            let response = edge
                .get_with("/", &[("accept-language", language)])
                .await
                .unwrap();
            assert_eq!(response.text(), language);
            crate::hit(edge, "/", &[("accept-language", language)]).await;
        }
    }
    assert_eq!(origin.received("/").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_object_is_revalidated_not_fetched_again() {
    let (origin, cluster) = alone_with_clock().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(2, 50_000);
    origin.route(
        "/page",
        MockResponse::pattern(&body)
            .max_age(120)
            .header("etag", "\"v1\""),
    );
    assert_eq!(edge.get("/page").await.unwrap().body, body.bytes());
    expire(&cluster).await;
    assert_eq!(edge.get("/page").await.unwrap().body, body.bytes());
    let seen = origin.received("/page");
    assert_eq!(seen.len(), 2);
    assert_eq!(seen[1].header("if-none-match"), Some("\"v1\""));
    assert_eq!(origin.body_bytes(), 50_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_upload_streams_through() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route("/up", MockResponse::bytes("thanks"));
    let body = Pattern::new(3, 20 << 20);
    let headers = [("host", HOST)];
    let response = Client::new()
        .upload(&edge.url("/up"), &headers, &body)
        .await
        .unwrap();
    assert_eq!((response.status, response.text().as_str()), (200, "thanks"));
    let seen = &origin.received("/up")[0];
    assert_eq!((seen.body_bytes, seen.body_hash), (20 << 20, body.hash()));
    assert_eq!(seen.method, "POST");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_gets_forwarding_headers_and_no_hop_by_hop_headers() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route(
        "/",
        MockResponse::bytes("x")
            .header("keep-alive", "timeout=5")
            .header("x-own", "1"),
    );
    let headers = [
        ("connection", "x-hop"),
        ("x-hop", "1"),
        ("te", "gzip"),
        ("x-forwarded-for", "192.0.2.7"),
    ];
    let response = edge.get_with("/?q=1", &headers).await.unwrap();
    assert_eq!(
        (response.header("keep-alive"), response.header("x-own")),
        (None, Some("1"))
    );
    let seen = &origin.received("/")[0];
    assert_eq!(
        (seen.target.as_str(), seen.header("host")),
        ("/?q=1", Some(HOST))
    );
    for gone in ["x-hop", "te"] {
        assert_eq!(seen.header(gone), None, "{gone}");
    }
    let forwarded_for = seen.header("x-forwarded-for").unwrap();
    assert!(forwarded_for.ends_with("127.0.0.1"), "{forwarded_for}");
    assert_eq!(seen.header("x-forwarded-proto"), Some("http"));
    assert_eq!(seen.header("x-forwarded-host"), Some(HOST));
    assert!(seen.header("forwarded").unwrap().contains("127.0.0.1"));
    assert!(seen.header("via").is_some() && seen.header("cdn-loop").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_tunnelled() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (origin, cluster) = alone().await;
    origin.route("/chat", Script::Echo);
    let mut stream = tokio::net::TcpStream::connect(cluster.edges[0].http)
        .await
        .unwrap();
    let head = format!(
        "GET /chat HTTP/1.1\r\nhost: {HOST}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(stream.read_u8().await.unwrap());
    }
    assert_eq!(
        raw_status(&response),
        Some(101),
        "{}",
        String::from_utf8_lossy(&response)
    );
    for word in ["hello", "and again"] {
        stream.write_all(word.as_bytes()).await.unwrap();
        let mut echo = vec![0; word.len()];
        stream.read_exact(&mut echo).await.unwrap();
        assert_eq!(echo, word.as_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http2_works_without_tls() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(4, 3 << 20);
    origin.route(
        "/big",
        MockResponse::pattern(&body)
            .max_age(60)
            .framing(Framing::Chunked),
    );
    for _ in 0..2 {
        let response = get_h2c(edge.http, HOST, "/big").await.unwrap();
        assert_eq!((response.status, response.hash), (200, body.hash()));
    }
    let stranger = get_h2c(edge.http, "elsewhere.test", "/big").await.unwrap();
    assert_eq!(stranger.status, 421);
    assert_eq!(origin.received("/big").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fill_is_shared_and_continues_after_its_first_client_disconnects() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(5, 4 << 20);
    // The origin takes three seconds to send this body.
    let (open, gate) = watch::channel(false);
    origin.route(
        "/slow",
        MockResponse::pattern(&body).max_age(60).end_held(gate),
    );
    let headers = [("host", HOST)];
    let url = edge.url("/slow");
    let beginner = Client::new();
    let (parts, mut first) = beginner.begin_get(&url, &headers).await.unwrap();
    assert_eq!(parts.status, 200);
    first.frame().await.unwrap().unwrap();
    // The second client gets its first bytes before the origin has sent the last, and before the first disconnects.
    let second = Client::new().download(&url, &headers).await.unwrap();
    drop(first);
    drop(beginner);
    open.send_replace(true);
    let third = Client::new().digest(&url, &headers).await.unwrap();
    assert_eq!(third.hash, body.hash());
    assert!(second.finish().await.unwrap().body == body.bytes());
    assert_eq!(origin.received("/slow").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_concurrent_misses_cause_one_origin_request() {
    const CLIENTS: usize = 100;
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(6, 2 << 20);
    // One second until the headers, then 3.5 seconds of body.
    let slow = MockResponse::pattern(&body).max_age(60).head_after(SECOND);
    let (open, gate) = watch::channel(false);
    origin.route("/cold", slow.end_held(gate));
    let url = edge.url("/cold");
    let clients = (0..CLIENTS).map(async |_| {
        Client::new()
            .download(&url, &[("host", HOST)])
            .await
            .unwrap()
    });
    // All clients get their first bytes before the body ends.
    let begun = join_all(clients).await;
    open.send_replace(true);
    let expected = body.bytes();
    let ends = begun.into_iter().map(async |download| {
        let response = download.finish().await.unwrap();
        assert_eq!(response.status, 200);
        assert!(response.body == expected);
    });
    join_all(ends).await;
    assert_eq!(origin.received("/cold").len(), 1);
}

/// Regression test: unused index histograms once took 20 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_an_empty_cache_uses_little_memory() {
    let origin = harness::doubles::origin::Origin::start().await.unwrap();
    let mut cluster =
        crate::started(harness::nodes::cluster::Plan::standalone(&origin.url())).await;
    let bytes = cluster.edges[0].process().anonymous_bytes().unwrap();
    println!("{} MiB", bytes >> 20);
    assert!(bytes < IDLE_BYTES_MAX, "{} MiB resident", bytes >> 20);
}

/// The memory tier is the operator's budget for objects. A node's other memory use is bounded at all times, however
/// many objects there are.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn memory_use_beyond_the_memory_tier_is_bounded() {
    const TIER_MIB: u64 = 32;
    const BEYOND_MIB: u64 = 150;
    const SMALL: usize = 20_000;
    const AT_ONCE: usize = 32;
    let origin = harness::doubles::origin::Origin::start().await.unwrap();
    let plan = harness::nodes::cluster::Plan::standalone(&origin.url()).edge_setting(
        "cache",
        "memory",
        format!("{TIER_MIB}MiB"),
    );
    let mut cluster = crate::started(plan).await;
    // From 1 to 8 KiB each, 90 MiB in total.
    let bytes = Pattern::new(5, 8 << 10).bytes();
    let small = |n: usize| bytes.slice(..1024 + n * 7919 % 7169);
    for n in 0..SMALL {
        let response = MockResponse::bytes(small(n)).max_age(3600);
        origin.route(&format!("/small/{n}"), response);
    }
    let large = Pattern::new(6, 32 << 20);
    for n in 0..4 {
        let response = MockResponse::pattern(&large).max_age(3600);
        origin.route(&format!("/large/{n}"), response);
    }
    let edge = &cluster.edges[0];
    // Request all of them, and then some again: evicted objects come back from disk.
    for step in [1, 8] {
        let requests = (0..AT_ONCE).map(|first| async move {
            let client = Client::new();
            for n in (first * step..SMALL).step_by(AT_ONCE * step) {
                let url = edge.url(&format!("/small/{n}"));
                let response = client.get_with(&url, &[("host", HOST)]).await.unwrap();
                assert!(response.body == small(n), "/small/{n}");
            }
        });
        join_all(requests).await;
        let requests = (0..AT_ONCE).map(|n| {
            let large = &large;
            let path = format!("/large/{}", n % 4);
            async move {
                let client = Client::new();
                let url = edge.url(&path);
                let whole = client.digest(&url, &[("host", HOST)]).await.unwrap();
                assert_eq!((whole.status, whole.hash), (200, large.hash()));
                let headers = [("host", HOST), ("range", "bytes=1000-66535")];
                let part = client.digest(&url, &headers).await.unwrap();
                let expected = (206, large.hash_of(1000, 66536));
                assert_eq!((part.status, part.hash), expected);
            }
        });
        join_all(requests).await;
    }
    assert_eq!(origin.requests(), SMALL as u64 + 4);
    let held = edge.metric("edge_cache_bytes", &["tier=\"memory\""]);
    let held = held.await.unwrap() as u64;
    // The measurement only means something if the tier is in use.
    assert!(held > TIER_MIB << 19, "{} KiB in memory", held >> 10);
    let peak = cluster.edges[0].process().peak_resident_bytes().unwrap();
    println!(
        "{} MiB beyond {TIER_MIB}",
        (peak >> 20) as i64 - TIER_MIB as i64
    );
    let bound = (TIER_MIB + BEYOND_MIB) << 20;
    assert!(peak < bound, "{} MiB resident at most", peak >> 20);
}

/// The body is 1 GiB by default; set `TESTS_BODY_MIB=4096` for 4 GiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_body_larger_than_memory_passes_in_little_memory() {
    let mib = std::env::var_os("TESTS_BODY_MIB");
    let mib: u64 = mib.map_or(1024, |v| v.to_str().unwrap().parse().unwrap());
    let origin = harness::doubles::origin::Origin::start().await.unwrap();
    let plan = harness::nodes::cluster::Plan::standalone(&origin.url())
        .edge_setting("cache", "memory", "64MiB")
        // An object may take three quarters of the disk at most.
        .edge_setting("cache", "disk", format!("{}MiB", mib * 3));
    let mut cluster = crate::started(plan).await;
    let body = Pattern::new(7, mib << 20);
    origin.route("/huge", MockResponse::pattern(&body).max_age(3600));
    let url = cluster.edges[0].url("/huge");
    let fetch = |url: String| {
        tokio::spawn(async move { Client::new().digest(&url, &[("host", HOST)]).await })
    };
    let mut most = 0;
    for (times, source) in [(1, Source::Origin), (2, Source::Hit)] {
        let fetching = fetch(url.clone());
        while !fetching.is_finished() {
            most = most.max(cluster.edges[0].process().resident_bytes().unwrap());
            tokio::time::sleep(SECOND / 20).await;
        }
        let response = fetching.await.unwrap().unwrap();
        assert_eq!(
            (response.bytes, response.hash),
            (mib << 20, body.hash()),
            "request {times}"
        );
        assert_eq!(response.cache_status().source(), source);
    }
    println!("{mib} MiB in at most {} MiB", most >> 20);
    assert!(most < 300 << 20, "{} MiB resident", most >> 20);
    assert_eq!(origin.received("/huge").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_caches_without_a_config_file() {
    let origin = harness::doubles::origin::Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("hello").max_age(60));
    let dir = tempfile::tempdir().unwrap();
    let listen = free_port();
    let admin = free_port();
    let args = [
        "--origin",
        &origin.url(),
        "--listen",
        &format!("127.0.0.1:{listen}"),
        "--admin",
        &format!("127.0.0.1:{admin}"),
        "--data-dir",
        dir.path().to_str().unwrap(),
    ];
    let binary = &Binaries::find().await.unwrap().edge_node;
    let _edge = Process::start("alone", binary, &args, &[]).unwrap();
    let client = Client::new();
    let url = format!("http://127.0.0.1:{listen}/page");
    for host in ["one.example", "two.example", "127.0.0.1"] {
        let hit = eventually("a hit", async || {
            let response = client.get_with(&url, &[("host", host)]).await?;
            anyhow::ensure!(response.cache_status().hit, "{:?}", response.cache_status());
            Ok(response)
        });
        assert_eq!(hit.await.unwrap().text(), "hello");
    }
    let readyz = format!("http://127.0.0.1:{admin}/readyz");
    eventually("the edge is ready", async || {
        let status = client.get(&readyz).await?.status;
        anyhow::ensure!(status == 200, "{status}");
        Ok(())
    })
    .await
    .unwrap();
    let bare = raw(
        ([127, 0, 0, 1], listen).into(),
        b"GET /page HTTP/1.0\r\nHost: a.test\r\n\r\n",
    )
    .await;
    assert!(bare.unwrap().ends_with(b"hello"));
}
