//! Stale responses: served when the origin fails, but not once the origin has removed them.

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::{Client, get_h2c},
    doubles::origin::{Framing, MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{eventually, free_port},
    },
    pattern::Pattern,
};
use http::Method;
use http_body_util::BodyExt as _;
use site::rules::{RangeMiss, Shield};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
};

use crate::{
    SECOND, alone, alone_with_clock, expire, in_flight,
    peers::{
        routes::{SINGAPORE, VIRGINIA, world},
        shield::{one_region, path_at, settled},
        video::wait_until_cached,
    },
    reached,
    sites::rules::edge_with_rules,
    started, stored,
};

fn page(body: &str, control: &str) -> MockResponse {
    MockResponse::bytes(body.to_owned())
        .header("cache-control", control)
        .header("etag", format!("\"{body}\""))
}

/// Requests a response that is never a hit, and waits until it is stored.
async fn fetch_into_cache(edge: &Node, path: &str) {
    edge.get(path).await.unwrap();
    wait_until_cached(edge, &[path]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_stays_up_while_its_origin_is_down() {
    // No other test gets this port while the origin is down.
    let at = ([127, 0, 0, 1], free_port()).into();
    let origin = Origin::start_at(at, None).await.unwrap();
    let cluster = started(Plan::standalone(&origin.url()).clock(origin.clock())).await;
    let edge = &cluster.edges[0];
    for (path, control) in [
        ("/page", "max-age=120"),
        ("/next", "s-maxage=120, stale-while-revalidate=1"),
        ("/strict", "max-age=120, must-revalidate"),
        ("/never", "max-age=120, stale-if-error=0"),
        ("/asked", "no-cache"),
        ("/public", "public, max-age=0"),
        ("/shared", "s-maxage=120"),
    ] {
        origin.route(path, page("old", control));
        assert_eq!(edge.get(path).await.unwrap().text(), "old");
    }
    // Neither response has `Cache-Control`, so each may have been made for its request.
    origin.route("/plain", MockResponse::bytes("old").header("etag", "\"1\""));
    origin.route(
        "/account",
        MockResponse::bytes("yours").header("etag", "\"1\""),
    );
    edge.get("/plain").await.unwrap();
    edge.get_with("/account", &[("cookie", "session=1")])
        .await
        .unwrap();
    expire(&cluster).await;
    let address = origin.address();
    origin.stop().await.unwrap();
    for path in ["/page", "/next", "/public"] {
        let response = edge.get(path).await.unwrap();
        assert_eq!((response.status, response.text().as_str()), (200, "old"));
        let status = response.header("cache-status").unwrap().to_owned();
        assert!(
            status.contains("fwd=stale") && status.contains("origin-unreachable"),
            "{path}: {status}"
        );
    }
    for path in [
        "/strict", "/never", "/asked", "/shared", "/plain", "/account",
    ] {
        let response = edge.get(path).await.unwrap();
        assert_eq!(response.status, 502, "{path}: {}", response.text());
    }
    let head = Client::new()
        .send(
            Method::HEAD,
            &edge.url("/page"),
            &[("host", HOST)],
            Bytes::new(),
        )
        .await
        .unwrap();
    assert_eq!(head.status, 200);
    let served = edge
        .metric("edge_stale_on_error_total", &["site=\"site\""])
        .await
        .unwrap();
    assert!(served > 3.5, "{served}");
    let log = edge.log();
    let reported = log.wait_for("serving stale objects").await.unwrap();
    assert_eq!(reported.len(), 1, "{reported:?}");

    // Once the origin is back, its new content is served.
    let origin = Origin::start_at(address, None).await.unwrap();
    origin.route("/page", page("new", "max-age=600"));
    eventually("the new page is served", async || {
        let text = edge.get("/page").await?.text();
        ensure!(text == "new", "{text}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_may_forbid_stale_responses() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url())
        .clock(origin.clock())
        .site(|site| site.stale_if_error = "0s".parse().ok());
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    origin.route("/page", page("old", "max-age=120"));
    edge.get("/page").await.unwrap();
    expire(&cluster).await;
    origin.stop().await.unwrap();
    assert_eq!(edge.get("/page").await.unwrap().status, 502);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_cannot_use_the_stale_copy_gets_the_origins_error_page() {
    let (origin, cluster) = alone_with_clock().await;
    let edge = &cluster.edges[0];
    origin.route("/page", page("old", "max-age=120, stale-if-error=0"));
    stored(edge, "/page").await;
    expire(&cluster).await;
    let (release, released) = watch::channel(false);
    origin.route("/page", MockResponse::status(429).held(released));
    let leader = edge.get_with("/page", &[("cache-control", "stale-if-error=3600")]);
    let waiter = async {
        reached(&origin, "/page", 2).await;
        let respond = async {
            in_flight(edge, 2.0).await;
            release.send_replace(true);
        };
        tokio::join!(edge.get("/page"), respond).0
    };
    let (leader, waiter) = tokio::join!(leader, waiter);
    assert_eq!(leader.unwrap().text(), "old");
    assert_eq!(waiter.unwrap().status, 429);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_polls_at_a_distant_edge_do_not_wait_for_each_other() {
    let (origin, cluster) = world().await;
    let near = &cluster.edges[VIRGINIA];
    let far = &cluster.edges[SINGAPORE];
    let message = page("message", "no-cache");
    origin.route("/poll", message.clone());
    fetch_into_cache(near, "/poll").await;
    let (release, released) = watch::channel(false);
    let held = message.clone().held(released);
    origin.route("/poll", held.clone());
    // While the shield has a poll of its own, it only relays those of other edges.
    let poll_from_afar = async {
        reached(&origin, "/poll", 2).await;
        origin.route("/poll", message);
        for _ in 0..2 {
            far.get("/poll").await.unwrap();
        }
        origin.route("/poll", held);
        let respond = async {
            reached(&origin, "/poll", 6).await;
            release.send_replace(true);
        };
        tokio::join!(far.get("/poll"), far.get("/poll"), respond)
    };
    let (first, (second, third, ())) = tokio::join!(near.get("/poll"), poll_from_afar);
    assert_eq!(
        [first, second, third].map(|poll| poll.unwrap().text()),
        ["message"; 3]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_for_a_small_file_without_a_lifetime_do_not_wait_for_each_other() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    let script = page("script", "no-cache").header("content-type", "text/javascript");
    origin.route("/a.js", script.clone());
    fetch_into_cache(edge, "/a.js").await;
    let (release, released) = watch::channel(false);
    origin.route("/a.js", script.held(released));
    let respond = async {
        reached(&origin, "/a.js", 3).await;
        release.send_replace(true);
    };
    let (one, other, ()) = tokio::join!(edge.get("/a.js"), edge.get("/a.js"), respond);
    assert_eq!([one, other].map(|file| file.unwrap().text()), ["script"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_indexes_of_the_apt_preset_survive_an_outage() {
    let (origin, cluster) = edge_with_rules("preset = 'apt'").await;
    let path = "/debian/dists/stable/InRelease";
    origin.route(path, MockResponse::bytes("index").header("etag", "\"1\""));
    fetch_into_cache(&cluster.edges[0], path).await;
    origin.stop().await.unwrap();
    assert_eq!(cluster.edges[0].get(path).await.unwrap().text(), "index");
}

/// Checks that a page that is stale on the edges of a region is not served again after the origin has responded
/// with `status`.
async fn assert_removed_behind_shield(status: u16, control: &str) {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(3, &origin.url(), Shield::Region).clock(origin.clock())).await;
    let [shield, one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "page").await;
    origin.route(
        &path,
        page(
            "old",
            "max-age=120, stale-while-revalidate=600, stale-if-error=600",
        ),
    );
    for edge in [one, two] {
        assert_eq!(edge.get(&path).await.unwrap().text(), "old");
    }
    expire(&cluster).await;
    let gone = MockResponse::bytes("gone").with_status(status);
    origin.route(&path, gone.header("cache-control", control));
    // Within `stale-while-revalidate`, the first request may still get the old page.
    eventually("the edge returns the new status", async || {
        let response = one.get(&path).await?;
        ensure!(
            response.status == status && response.text() == "gone",
            "{}",
            response.status
        );
        Ok(())
    })
    .await
    .unwrap();
    origin.route(
        &path,
        MockResponse::status(503).header("cache-control", "no-store"),
    );
    for edge in &cluster.edges {
        let response = edge.get(&path).await.unwrap();
        assert_ne!(
            response.text(),
            "old",
            "{} with {status} {control}",
            edge.id
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_errors_nor_peers_bring_back_an_object_that_the_origin_removed() {
    for (status, control) in [
        (404, "no-store"),
        (410, "max-age=60"),
        (403, "private"),
        (451, "no-store"),
        (302, "no-store"),
        (200, "private"),
    ] {
        assert_removed_behind_shield(status, control).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removals_survive_a_restart_and_apply_to_partial_objects() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url())
        .clock(origin.clock())
        .site(|site| site.range_miss = Some(RangeMiss::Part));
    let mut cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let film = MockResponse::pattern(&Pattern::new(7, 4 << 20))
        .max_age(600)
        .header("etag", "\"film\"");
    origin.route("/film", film);
    let ranges = ["bytes=0-2097151", "bytes=2097152-4194303"];
    for range in ranges {
        let response = edge.get_with("/film", &[("range", range)]).await.unwrap();
        assert_eq!(response.status, 206);
    }
    origin.route("/page", page("old", "max-age=120, stale-if-error=600"));
    edge.get("/page").await.unwrap();
    expire(&cluster).await;
    let gone = MockResponse::status(404).header("cache-control", "no-store");
    for path in ["/page", "/film"] {
        origin.route(path, gone.clone());
        // A reload goes to the origin.
        let reload = [("cache-control", "no-cache")];
        let response = edge.get_with(path, &reload).await.unwrap();
        assert_eq!(response.status, 404, "{path}");
    }
    for range in ranges {
        let response = edge.get_with("/film", &[("range", range)]).await.unwrap();
        assert_eq!(response.status, 404, "{range}");
    }
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    origin.route("/page", Script::Close);
    assert_eq!(edge.get("/page").await.unwrap().status, 502);
}

const TAGS: [&str; 5] = [
    "surrogate-key",
    "cache-tag",
    "xkey",
    "x-magento-tags",
    "x-cache-tags",
];

fn tagged(response: MockResponse) -> MockResponse {
    let tags = vec!["product-4711"; 100].join(" ");
    TAGS.iter().fold(response, |response, name| {
        response.header(name, tags.clone())
    })
}

/// Returns the number of tag headers in each kind of response.
async fn tag_header_counts(origin: &Origin, cluster: &Cluster) -> Vec<(String, usize)> {
    let edge = &cluster.edges[0];
    for n in 0..4 {
        let path = format!("/page-{n}");
        origin.route(&path, tagged(page("page", "max-age=600")));
    }
    origin.route("/private", tagged(page("page", "private")));
    origin.route("/missing", tagged(MockResponse::status(404)));
    origin.route("/broken", tagged(MockResponse::status(500)));
    let client = Client::new();
    let mut reported = Vec::new();
    let mut note = |what: &str, headers: &http::HeaderMap| {
        let count = TAGS.iter().filter(|tag| headers.contains_key(**tag));
        reported.push((what.to_owned(), count.count()));
    };
    let fields = [("host", HOST)];
    for path in [
        "/page-0", "/page-1", "/page-2", "/private", "/missing", "/broken",
    ] {
        let response = client.get_with(&edge.url(path), &fields).await.unwrap();
        note(&format!("miss {path}"), &response.headers);
    }
    stored(edge, "/page-0").await;
    let response = client
        .get_with(&edge.url("/page-0"), &fields)
        .await
        .unwrap();
    note("hit", &response.headers);
    for (name, value) in [
        ("if-none-match", "\"page\""),
        ("range", "bytes=1-2"),
        ("range", "bytes=0-0,2-2"),
        ("cache-control", "no-cache"),
    ] {
        let fields = [("host", HOST), (name, value)];
        let response = client
            .get_with(&edge.url("/page-0"), &fields)
            .await
            .unwrap();
        note(
            &format!("{} for {name}", response.status),
            &response.headers,
        );
    }
    for path in ["/page-0", "/page-3"] {
        let response = get_h2c(edge.http, HOST, path).await.unwrap();
        note(&format!("HTTP/2 {path}"), &response.headers);
    }
    reported
}

/// 8 KB of tags make an nginx in front of the edge respond with 502.
#[tokio::test(flavor = "multi_thread")]
async fn purge_tags_do_not_reach_visitors_unless_the_site_forwards_them() {
    let (origin, cluster) = alone().await;
    for (what, count) in tag_header_counts(&origin, &cluster).await {
        assert_eq!(count, 0, "{what}");
    }
    for forwarding in [true, false] {
        let origin = Origin::start().await.unwrap();
        let plan = Plan::standalone(&origin.url()).site(|site| {
            if forwarding {
                site.forward_tags = Some(true);
            } else {
                site.forward_targets = Some(true);
            }
        });
        let cluster = started(plan).await;
        for (what, count) in tag_header_counts(&origin, &cluster).await {
            assert_eq!(count, TAGS.len(), "{what}");
        }
    }
}

/// A seek in a video must not wait until the fill reaches the requested position.
#[tokio::test(flavor = "multi_thread")]
async fn a_seek_in_a_video_that_must_be_revalidated_does_not_wait_for_its_fill() {
    const BYTES: u64 = 48 << 20;
    let (origin, cluster) = alone_with_clock().await;
    let edge = &cluster.edges[0];
    let film = |version: u64, control: &str| {
        MockResponse::pattern(&Pattern::new(version, BYTES))
            .header("cache-control", control)
            .header("etag", format!("\"{version}\""))
    };
    let client = Client::new();
    for (path, control) in [
        ("/asked", "no-cache"),
        ("/stale", "max-age=120"),
        ("/strict", "max-age=0, must-revalidate"),
    ] {
        for version in [1, 2] {
            let film = film(version, control);
            // A full body would reach the position after ten minutes, long after the client has given up.
            origin.route_by(path, move |seen| match seen.header("range") {
                Some(_) => film.clone().into(),
                None => film.clone().slowly(64 << 10, SECOND).into(),
            });
            let url = edge.url(path);
            let (head, mut body) = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
            assert_eq!(head.status, 200);
            body.frame().await.unwrap().unwrap();
            expire(&cluster).await;
            let headers = [("range", "bytes=41943040-41943049")];
            let response = edge.get_with(path, &headers).await.unwrap();
            assert_eq!(response.status, 206, "{path}");
            let expected = Pattern::new(version, BYTES).bytes_of(41_943_040, 41_943_050);
            assert_eq!(response.body, expected, "{path}");
            drop(body);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heuristic_lifetimes_apply_only_where_the_site_allows_them() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).site(|site| site.heuristic = Some(false));
    let cluster = started(plan).await;
    let (guessing, guessed) = alone().await;
    let modified = "Sun, 06 Nov 1994 08:49:37 GMT";
    let response = MockResponse::bytes("a").header("last-modified", modified);
    for (origin, edge, requests) in [
        (&origin, &cluster.edges[0], 3),
        (&guessing, &guessed.edges[0], 1),
    ] {
        origin.route("/file", response.clone());
        for _ in 0..3 {
            assert_eq!(Node::get(edge, "/file").await.unwrap().text(), "a");
        }
        assert_eq!(origin.received("/file").len(), requests);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_expires_on_its_way_from_a_shield_is_not_a_stale_copy() {
    let (origin, cluster) = world().await;
    let edge = &cluster.edges[SINGAPORE];
    origin.route_by("/slow", |request| {
        let visitor = request.header("x-visitor").unwrap();
        page(visitor, "max-age=1").head_after(SECOND * 4).into()
    });
    let visit = async |visitor| {
        let response = edge
            .get_with("/slow", &[("x-visitor", visitor)])
            .await
            .unwrap();
        assert_eq!(
            response.text(),
            visitor,
            "{:?}",
            response.header("cache-status")
        );
    };
    tokio::join!(visit("first"), visit("second"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_says_which_failure_its_stale_copy_replaces() {
    let (origin, cluster) = world().await;
    origin.route("/page", page("old", "public, max-age=0"));
    fetch_into_cache(&cluster.edges[VIRGINIA], "/page").await;
    origin.route("/page", MockResponse::status(503));
    let response = cluster.edges[SINGAPORE].get("/page").await.unwrap();
    let status = response.header("cache-status").unwrap();
    assert_eq!(response.text(), "old", "{status}");
    assert!(status.contains("origin-bad-answer"), "{status}");
    assert_eq!(origin.received("/page").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_no_store_starts_no_background_revalidation() {
    let (origin, cluster) = alone_with_clock().await;
    let edge = &cluster.edges[0];
    origin.route("/a", page("a", "max-age=120, stale-while-revalidate=3600"));
    stored(edge, "/a").await;
    expire(&cluster).await;
    let stale = edge.get_with("/a", &[("cache-control", "no-store")]).await;
    assert_eq!(stale.unwrap().text(), "a");
    edge.get("/a").await.unwrap();
    reached(&origin, "/a", 2).await;
    assert_eq!(origin.received("/a")[1].header("cache-control"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_not_served_from_a_revalidated_body_of_unknown_length() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    let file = page("0123456789", "no-cache").header("content-type", "application/zip");
    let unfinished = file.clone().framing(Framing::Chunked);
    origin.route("/a.zip", unfinished.slowly(2, 600 * SECOND));
    let mut download = TcpStream::connect(edge.http).await.unwrap();
    let request = format!("GET /a.zip HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
    download.write_all(request.as_bytes()).await.unwrap();
    download.read_u8().await.unwrap();
    origin.route("/a.zip", file);
    let range = edge.get_with("/a.zip", &[("range", "bytes=-3")]).await;
    assert_eq!(range.unwrap().text(), "789");
}
