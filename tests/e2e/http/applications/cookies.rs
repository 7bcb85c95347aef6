//! Site-configured TTLs, requests with cookies, and `strip_cookies`.

use futures_util::future::{join, join_all};
use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::cluster::Node,
};
use site::rules::Shield;
use tokio::sync::watch;

use crate::{
    hit, in_flight,
    peers::shield::{one_region, settled},
    reached,
    sites::rules::{apply_rules, edge_with_rules},
    stored,
};

const DEFAULT_TTL: &str = "default_ttl = '1h'";
const ALICE: &[(&str, &str)] = &[("cookie", "_ga=1; user=alice")];
const BOB: &[(&str, &str)] = &[("cookie", "user=bob")];
const GUEST: &[(&str, &str)] = &[];

/// Returns a page that greets the signed-in user and has no caching headers.
fn greeting(seen: &ReceivedRequest) -> MockResponse {
    let cookie = seen.header("cookie").unwrap_or_default();
    let user = cookie.split_once("user=").map_or("guest", |(_, user)| user);
    MockResponse::bytes(user.to_owned())
}

async fn page(edge: &Node, path: &str, headers: &[(&str, &str)]) -> String {
    edge.get_with(path, headers).await.unwrap().text()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_visitor_gets_their_own_page_and_guests_get_hits() {
    for rules in [DEFAULT_TTL, "[[rule]]\nttl = '1h'"] {
        let (origin, cluster) = edge_with_rules(rules).await;
        let edge = &cluster.edges[0];
        origin.route_by("/page", |seen| greeting(seen).into());
        assert_eq!(page(edge, "/page", ALICE).await, "alice");
        assert_eq!(page(edge, "/page", BOB).await, "bob");
        let explained = edge.explain("/page").await.unwrap().to_string();
        assert!(explained.contains("harmless.cookies"), "{explained}");
        assert_eq!(page(edge, "/page", GUEST).await, "guest");
        stored(edge, "/page").await;
        assert_eq!(page(edge, "/page", ALICE).await, "alice");
        let reload = [ALICE[0], ("cache-control", "no-cache")];
        assert_eq!(page(edge, "/page", &reload).await, "alice");
        let only = [ALICE[0], ("cache-control", "only-if-cached")];
        assert_eq!(edge.get_with("/page", &only).await.unwrap().status, 504);
        assert_eq!(hit(edge, "/page", GUEST).await.text(), "guest");
        assert_eq!(origin.received("/page").len(), 5);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_personal_pages_apart() {
    for shield in [Shield::None, Shield::Region] {
        let origin = Origin::start().await.unwrap();
        origin.route_by("/page", |seen| greeting(seen).into());
        let plan = one_region(3, &origin.url(), shield).site(|site| apply_rules(site, DEFAULT_TTL));
        let cluster = settled(plan).await;
        for (headers, user) in [(ALICE, "alice"), (GUEST, "guest"), (BOB, "bob")] {
            for edge in &cluster.edges {
                assert_eq!(page(edge, "/page", headers).await, user, "{shield:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cookies_in_the_key_and_analytics_cookies_do_not_count() {
    let (origin, cluster) =
        edge_with_rules("default_ttl = '1h'\n[key]\ncookies = ['currency']").await;
    let edge = &cluster.edges[0];
    origin.route_by("/page", |seen| greeting(seen).into());
    page(edge, "/page", &[("cookie", "currency=EUR; _ga=1")]).await;
    hit(edge, "/page", &[("cookie", "_gid=2; currency=EUR")]).await;
    origin.route_by("/vary", |seen| {
        greeting(seen).header("vary", "Cookie").into()
    });
    assert_eq!(hit(edge, "/vary", GUEST).await.text(), "guest");
    for _ in 0..2 {
        assert_eq!(page(edge, "/vary", ALICE).await, "alice");
    }
    assert_eq!(origin.requests(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_who_waited_for_a_personal_page_share_one_request() {
    let (origin, cluster) = edge_with_rules(DEFAULT_TTL).await;
    let edge = &cluster.edges[0];
    let (open, gate) = watch::channel(false);
    origin.route_by("/page", move |seen| {
        greeting(seen).held(gate.clone()).into()
    });
    let guests = async {
        reached(&origin, "/page", 1).await;
        let guests = join_all((0..8).map(|_| page(edge, "/page", GUEST)));
        let release = async {
            in_flight(edge, 9.0).await;
            open.send_replace(true);
        };
        join(guests, release).await.0
    };
    let (alice, guests) = join(page(edge, "/page", ALICE), guests).await;
    assert_eq!(alice, "alice");
    assert_eq!(guests, ["guest"; 8]);
    assert_eq!(origin.received("/page").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_in_visitors_do_not_wait_for_each_other() {
    let (origin, cluster) = edge_with_rules(DEFAULT_TTL).await;
    let edge = &cluster.edges[0];
    let (open, gate) = watch::channel(true);
    origin.route_by("/poll", move |seen| {
        greeting(seen).held(gate.clone()).into()
    });
    page(edge, "/poll", ALICE).await;
    open.send_replace(false);
    let polls = join(page(edge, "/poll", ALICE), page(edge, "/poll", BOB));
    let release = async {
        reached(&origin, "/poll", 3).await;
        open.send_replace(true);
    };
    let ((alice, bob), ()) = join(polls, release).await;
    assert_eq!([alice, bob], ["alice", "bob"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_403_for_one_visitor_does_not_evict_the_cached_page() {
    let (origin, cluster) = edge_with_rules(DEFAULT_TTL).await;
    let edge = &cluster.edges[0];
    origin.route_by("/page", |seen| match seen.header("cookie") {
        Some(_) => MockResponse::status(403).into(),
        None => greeting(seen).into(),
    });
    stored(edge, "/page").await;
    assert_eq!(edge.get_with("/page", BOB).await.unwrap().status, 403);
    assert!(edge.get("/page").await.unwrap().cache_status().hit);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_window_does_not_share_a_personal_page() {
    let (origin, cluster) = edge_with_rules("stale_while_revalidate = '1h'").await;
    let edge = &cluster.edges[0];
    origin.route_by("/page", |seen| {
        let tag = format!("\"{}\"", seen.header("cookie").map_or(0, str::len));
        greeting(seen).header("etag", tag).into()
    });
    assert_eq!(page(edge, "/page", ALICE).await, "alice");
    let stale = [BOB[0], ("cache-control", "max-stale")];
    assert_eq!(page(edge, "/page", &stale).await, "bob");
    assert_eq!(page(edge, "/page", GUEST).await, "guest");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_etag_for_all_visitors_does_not_share_a_page() {
    let origin = Origin::start().await.unwrap();
    origin.route_by("/page", |seen| {
        let response = match seen.header("if-none-match") {
            Some("\"revision\"") => MockResponse::status(304),
            _ => greeting(seen),
        };
        response.header("etag", "\"revision\"").into()
    });
    let cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    for (headers, user) in [
        (ALICE, "alice"),
        (GUEST, "guest"),
        (BOB, "bob"),
        (GUEST, "guest"),
    ] {
        for edge in &cluster.edges {
            assert_eq!(page(edge, "/page", headers).await, user);
        }
    }
    let edge = &cluster.edges[0];
    let cached = [BOB[0], ("if-none-match", "\"revision\"")];
    assert_eq!(edge.get_with("/page", &cached).await.unwrap().status, 304);
    assert_eq!(origin.received("/page").len(), 13);
    origin.route("/page", MockResponse::status(503));
    assert_eq!(edge.get_with("/page", BOB).await.unwrap().status, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn stripped_paths_are_hits_for_signed_in_visitors() {
    let (origin, cluster) = edge_with_rules(
        "default_ttl = '1h'\n[bypass]\ncookies = ['user']\n[key]\ncookies = ['currency']\n\
         [[rule]]\npath = '/static/'\nstrip_cookies = true",
    )
    .await;
    let edge = &cluster.edges[0];
    // Session middleware starts a session for every request without one.
    let with_session = |seen: &ReceivedRequest| greeting(seen).header("set-cookie", "user=new");
    origin.route_by("/static/a.css", move |seen| with_session(seen).into());
    origin.route_by("/static/private", move |seen| {
        with_session(seen).header("cache-control", "private").into()
    });
    origin.route_by("/page", move |seen| with_session(seen).into());
    for path in ["/static/a.css", "/static/private"] {
        let response = edge.get_with(path, ALICE).await.unwrap();
        assert_eq!(response.header("set-cookie"), None, "{path}");
        assert_eq!(origin.received(path)[0].header("cookie"), None, "{path}");
    }
    for headers in [BOB, GUEST, &[("cookie", "currency=EUR; user=bob")]] {
        assert_eq!(hit(edge, "/static/a.css", headers).await.text(), "guest");
    }
    assert_eq!(origin.received("/static/a.css").len(), 1);
    let response = edge.get_with("/page", ALICE).await.unwrap();
    assert_eq!(response.text(), "alice");
    assert_eq!(response.header("set-cookie"), Some("user=new"));
}
