//! Routes by measurement, the default: edges in Frankfurt, Virginia and Singapore, with the delays of those distances,
//! in front of an origin in Virginia.

use anyhow::ensure;
use futures_util::future::join_all;
use harness::{
    clients::{
        client::{Client, Response},
        wire::Wire,
    },
    doubles::origin::{MockResponse, Origin, Script},
    links::{proxy::Conditions, region::REGIONS},
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use serde_json::json;

use super::shield::settled;
use crate::{
    SECOND,
    limits::long_lived::{EVENTS, open_idle},
    stored,
};

const FRANKFURT: usize = 0;
pub(crate) const VIRGINIA: usize = 1;
pub(crate) const SINGAPORE: usize = 2;

/// Starts the cluster, and waits until Singapore sends uncacheable requests through Virginia.
pub(crate) async fn world() -> (Origin, Cluster) {
    world_with(|plan| plan).await
}

pub(crate) async fn world_with(change: impl FnOnce(Plan) -> Plan) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route("/probe", MockResponse::bytes("ok"));
    let links = EdgeLinks::Delayed {
        origin: REGIONS[VIRGINIA],
    };
    let plan = Plan::new(3, &origin.url())
        .links(links)
        .site(|site| (site.shield, site.server_timing) = (None, true));
    let cluster = settled(change(plan)).await;
    for edge in [FRANKFURT, SINGAPORE].map(|at| &cluster.edges[at]) {
        eventually("the link is warm", async || {
            ensure!(source(&post(edge, "/probe").await) == "home:edge-2");
            Ok(())
        })
        .await
        .unwrap();
    }
    (origin, cluster)
}

async fn post(edge: &Node, path: &str) -> Response {
    edge.send(Method::POST, path, &[("host", HOST)], &json!("data"))
        .await
        .unwrap()
}

/// Returns the `detail` of the edge's `Cache-Status`.
fn source(response: &Response) -> &str {
    let status = response.header("cache-status").unwrap_or_default();
    let (_, detail) = status.split_once("detail=").unwrap_or_default();
    detail.trim_matches('"')
}

/// Returns the names and descriptions in `Server-Timing`, without the times.
fn timed_hops(response: &Response) -> Vec<&str> {
    let entries = response.headers.get_all("server-timing").into_iter();
    entries
        .map(|entry| entry.to_str().unwrap().split(";dur=").next().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_goes_over_a_warm_link_to_the_edge_nearest_to_the_origin() {
    let (origin, cluster) = world().await;
    let singapore = &cluster.edges[SINGAPORE];
    let route = &singapore.explain("/0").await.unwrap()["homes"]["route"];
    assert_eq!(
        (&route["via"][0]["id"], &route["relay"]),
        (&json!("edge-2"), &json!("edge-2"))
    );
    assert!(
        route["expected_ms"].as_f64() < route["direct_ms"].as_f64(),
        "{route}"
    );
    let paths: Vec<_> = (0..20).map(|number| format!("/{number}")).collect();
    for path in &paths {
        let response = MockResponse::bytes("object").max_age(600);
        origin.route(path, response.header("server-timing", "db;dur=1"));
    }
    let connections = cluster.link(SINGAPORE, VIRGINIA).connections();
    for response in join_all(paths.iter().map(|path| singapore.get(path))).await {
        let response = response.unwrap();
        assert_eq!(
            timed_hops(&response),
            [
                "db",
                "shield;desc=\"edge-2\"",
                "edge;desc=\"edge-3 home:edge-2\""
            ]
        );
    }
    assert_eq!(cluster.link(SINGAPORE, VIRGINIA).connections(), connections);
    let hit = singapore.get("/0").await.unwrap();
    assert_eq!(timed_hops(&hit), ["db", "edge;desc=\"edge-3 cache\""]);
    for edge in &cluster.edges {
        assert_eq!(edge.get("/1").await.unwrap().text(), "object");
    }
    assert_eq!(origin.received("/1").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_uncacheable_request_takes_the_link_and_reaches_the_origin_once() {
    let (origin, cluster) = world().await;
    origin.route_by("/private", |request| {
        let visitor = request.header("x-visitor").unwrap_or_default().to_owned();
        MockResponse::bytes(visitor)
            .header("cache-control", "private, no-store")
            .into()
    });
    // In the first round, requests wait for each other; later they bypass the cache.
    for (round, extra) in [("a", "x-plain"), ("b", "x-plain"), ("c", "authorization")] {
        let visits = (0..6).map(async |number| {
            let edge = &cluster.edges[[FRANKFURT, SINGAPORE][number % 2]];
            let name = format!("{round}{number}");
            let path = if extra == "authorization" {
                format!("/private?{name}")
            } else {
                "/private".to_owned()
            };
            let response = edge
                .get_with(&path, &[("x-visitor", &name), (extra, "Bearer 1")])
                .await
                .unwrap();
            assert_eq!((response.text(), source(&response)), (name, "home:edge-2"));
        });
        join_all(visits).await;
    }
    assert_eq!(origin.received("/private").len(), 18);

    origin.route("/upload", MockResponse::bytes("stored"));
    let url = cluster.edges[SINGAPORE].url("/upload");
    let body = Pattern::new(1, 3 << 20);
    let response = Client::new()
        .upload(&url, &[("host", HOST)], &body)
        .await
        .unwrap();
    assert_eq!(
        (&*response.text(), source(&response)),
        ("stored", "home:edge-2")
    );
    let hashes: Vec<_> = origin
        .received("/upload")
        .iter()
        .map(|request| request.body_hash)
        .collect();
    assert_eq!(hashes, [body.hash()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_apply_to_a_relayed_private_response_of_a_url_that_guests_share() {
    let (origin, cluster) = world().await;
    let conditions = [
        (("if-none-match", "\"member\""), 304),
        (("if-match", "\"other\""), 412),
    ];
    for (condition, status) in conditions {
        let path = format!("/{status}");
        origin.route_by(&path, move |request| {
            let page = if request.header(condition.0).is_some() {
                MockResponse::status(status)
            } else if request.header("cookie").is_some() {
                MockResponse::bytes("member")
                    .header("etag", "\"member\"")
                    .header("cache-control", "private")
            } else {
                MockResponse::bytes("guest")
                    .header("last-modified", "Sun, 09 Sep 2001 01:46:40 GMT")
            };
            page.header("content-type", "text/html").into()
        });
        let singapore = &cluster.edges[SINGAPORE];
        // The edge learns from a stale copy that the URL is cacheable, and then loses it. Only the relay gets a new one.
        let control = cluster.control.as_ref().unwrap();
        for soft in [true, false] {
            stored(singapore, &path).await;
            let purge = json!({ "site": "site", "urls": [path], "soft": soft });
            let purged = control.send(Method::POST, "/v1/purges", &[], &purge).await;
            assert_eq!(purged.unwrap().status, 200);
        }
        stored(&cluster.edges[VIRGINIA], &path).await;

        let cookie = ("cookie", "session=1");
        let response = singapore.get_with(&path, &[cookie, condition]).await;
        assert_eq!(response.unwrap().status, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relayed_response_that_is_too_large_does_not_make_its_url_cacheable() {
    let (origin, cluster) =
        world_with(|plan| plan.site(|site| site.object_max = "1KiB".parse().ok())).await;
    let edge = &cluster.edges[SINGAPORE];
    let report = MockResponse::bytes(vec![b'x'; 2_000]).header("etag", "\"1\"");
    origin.route("/report", report.max_age(600));
    let relayed = edge
        .get_with("/report", &[("x-api-key", "1")])
        .await
        .unwrap();
    assert_eq!(relayed.status, 200);
    edge.get_with("/report", &[("if-none-match", "\"1\"")])
        .await
        .unwrap();
    assert_eq!(
        origin.received("/report")[1].header("if-none-match"),
        Some("\"1\"")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interim_responses_trailers_header_case_and_tunnels_cross_the_link() {
    let (origin, cluster) = world().await;
    let raw = "HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 200 Fine\r\nX-MiXed: 1\r\nTrailer: x-sum\r\n\
               Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\nx-sum: 7\r\n\r\n";
    origin.route("/form", Script::Raw(raw.into()));
    origin.route("/socket", Script::Echo);
    let mut client = Wire::open(cluster.edges[SINGAPORE].http).await.unwrap();
    let request = format!(
        "POST /form HTTP/1.1\r\nHost: {HOST}\r\nTE: trailers\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n"
    );
    client.send(request).await.unwrap();
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 100 "));
    client.send("data").await.unwrap();
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 103 "));
    let head = client.head().await.unwrap();
    for part in ["HTTP/1.1 200 Fine\r\n", "\r\nX-MiXed: 1\r\n", "home:edge-2"] {
        assert!(head.contains(part), "{head}");
    }
    assert_eq!(
        client.head().await.unwrap(),
        "2\r\nok\r\n0\r\nx-sum: 7\r\n\r\n"
    );
    assert_eq!(origin.received("/form")[0].body_bytes, 4);

    let upgrade = format!(
        "GET /socket HTTP/1.1\r\nHost: {HOST}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n"
    );
    client.send(upgrade).await.unwrap();
    let head = client.head().await.unwrap();
    assert!(
        head.starts_with("HTTP/1.1 101 ") && head.contains("shield;desc=\"edge-2\""),
        "{head}"
    );
    client.send("ping").await.unwrap();
    assert_eq!(client.exactly(4).await.unwrap(), "ping");
    client.send("last words").await.unwrap();
    client.end().await.unwrap();
    assert_eq!(client.rest().await.unwrap(), "last words");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_safe_request_is_repeated_when_its_relay_fails() {
    let (origin, cluster) = world().await;
    let (open, gate) = tokio::sync::watch::channel(false);
    origin.route(
        "/held",
        MockResponse::bytes("ok")
            .header("cache-control", "no-store")
            .held(gate),
    );
    let singapore = &cluster.edges[SINGAPORE];
    let cut = async {
        let both = async || {
            ensure!(origin.received("/held").len() == 2);
            Ok(())
        };
        eventually("both requests are at the origin", both)
            .await
            .unwrap();
        let cut = Conditions {
            cut: true,
            ..Conditions::default()
        };
        cluster.link(SINGAPORE, VIRGINIA).set(cut);
        open.send_replace(true);
    };
    let safe = singapore.get_with("/held", &[("accept", "text/event-stream")]);
    let (unsafe_response, safe, ()) = tokio::join!(post(singapore, "/held"), safe, cut);
    assert_eq!(
        (unsafe_response.status, source(&safe.unwrap())),
        (502, "origin")
    );
    let posts = origin
        .received("/held")
        .into_iter()
        .filter(|request| request.method == "POST");
    assert_eq!(posts.count(), 1);
    assert_eq!(source(&post(singapore, "/probe").await), "origin");
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_over_a_link_do_not_keep_origin_slots() {
    let (origin, cluster) =
        world_with(|plan| plan.site(|site| site.origin_concurrency = Some(2))).await;
    let open = open_idle(&origin, &cluster.edges[SINGAPORE], [EVENTS; 2], 4).await;
    let status = open[0].headers()["cache-status"].to_str().unwrap();
    assert!(status.contains("home:edge-2"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_outlasts_a_stalled_link() {
    let (origin, cluster) = world_with(Plan::short_timeouts).await;
    let (open, gate) = tokio::sync::watch::channel(false);
    origin.route("/held", MockResponse::bytes("ok").held(gate));
    let stall = async {
        let has_arrived = async || {
            ensure!(origin.received("/held").len() == 1);
            Ok(())
        };
        eventually("the request is at the origin", has_arrived)
            .await
            .unwrap();
        let link = cluster.link(SINGAPORE, VIRGINIA);
        link.set(Conditions {
            stalled: true,
            ..Conditions::default()
        });
        open.send_replace(true);
        // Real time: longer than the timeout after which a fill goes to another source.
        tokio::time::sleep(6 * SECOND).await;
        link.set(Conditions::default());
    };
    let (response, ()) = tokio::join!(post(&cluster.edges[SINGAPORE], "/held"), stall);
    assert_eq!(
        (&*response.text(), origin.received("/held").len()),
        ("ok", 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_post_goes_to_the_origin_directly_if_the_relay_does_not_know_its_site() {
    let origin = Origin::start().await.unwrap();
    origin.route("/form", MockResponse::bytes("ok"));
    let mut plan = Plan::new(3, &origin.url()).links(EdgeLinks::Delayed {
        origin: REGIONS[VIRGINIA],
    });
    plan.control_plane = false;
    plan.site.shield = None;
    let mut cluster = plan.prepare().await.unwrap();
    let mut config = cluster.edges[VIRGINIA].read_config().unwrap();
    config["site"][0]["name"] = "other".into();
    cluster.edges[VIRGINIA].write_config(&config).unwrap();
    cluster.start().await.unwrap();
    let singapore = &cluster.edges[SINGAPORE];
    eventually("a request is refused by the relay", async || {
        let before = origin.received("/form").len();
        let response = post(singapore, "/form").await;
        assert_eq!(response.status, 200);
        let lengths: Vec<_> = origin.received("/form")[before..]
            .iter()
            .map(|request| request.body_bytes)
            .collect();
        assert_eq!(lengths, [6]);
        let failed = singapore.metric("edge_peer_requests_total", &["result=\"pass_failed\""]);
        ensure!(failed.await? > 0.0 && source(&response) == "origin");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_requested_at_a_second_edge_is_offered_to_distant_active_edges() {
    let (origin, cluster) = world().await;
    for path in ["/first", "/second", "/once", "/own"] {
        origin.route(path, MockResponse::bytes("object").max_age(600));
    }
    let [frankfurt, virginia, singapore] =
        [FRANKFURT, VIRGINIA, SINGAPORE].map(|at| &cluster.edges[at]);
    let offered = async |result: &str| {
        let label = format!("result=\"{result}\"");
        let is_counted = async || {
            ensure!(frankfurt.metric("edge_offers_total", &[&label]).await? == 1.0);
            Ok(())
        };
        eventually(result, is_counted).await.unwrap();
    };
    eventually(
        "Frankfurt has measured Singapore and has its digest",
        async || {
            let pulls = frankfurt
                .metric("edge_digest_pulls_total", &["peer=\"edge-3\""])
                .await?;
            ensure!(pulls > 0.0 && cluster.link(FRANKFURT, SINGAPORE).response_bytes() > 1 << 20);
            Ok(())
        },
    )
    .await
    .unwrap();
    virginia.get("/first").await.unwrap();
    frankfurt.get("/first").await.unwrap();
    offered("not_taken").await;

    singapore.get("/own").await.unwrap();
    frankfurt.get("/once").await.unwrap();
    virginia.get("/second").await.unwrap();
    frankfurt.get("/second").await.unwrap();
    offered("taken").await;
    let is_stored = async |path| anyhow::Ok(!singapore.explain(path).await?["stored"].is_null());
    eventually("Singapore has the object", async || {
        ensure!(is_stored("/second").await?);
        Ok(())
    })
    .await
    .unwrap();
    assert!(!is_stored("/once").await.unwrap() && !is_stored("/first").await.unwrap());
    assert_eq!(origin.received("/second").len(), 1);
}
