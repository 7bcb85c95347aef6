//! A request with credentials gives nothing to other visitors: no body, header, delay or error.

use std::time::Duration;

use futures_util::future::join_all;
use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::cluster::{Cluster, Plan},
};
use http::Method;
use tokio::sync::watch;

use super::{compression::send, credentials::file};
use crate::{
    expire, hit,
    http::head_requests::head,
    in_flight,
    peers::shield::settled,
    reached,
    sites::rules::{apply_rules, cluster_with_rules, edge_with_rules},
    unshared,
};

const ANN: (&str, &str) = ("cookie", "ann=1");
const BOB: (&str, &str) = ("cookie", "bob=1");

/// Returns the name of the member who has sent a request, or `guest`.
pub(crate) fn visitor(seen: &ReceivedRequest) -> String {
    let cookie = seen.header("cookie").unwrap_or("guest=1");
    cookie.trim_end_matches("=1").to_owned()
}

/// Returns the visitor's own file, with the same validators for all of them.
pub(crate) fn own_file(seen: &ReceivedRequest, cache_control: &str) -> MockResponse {
    MockResponse::bytes(visitor(seen))
        .header("content-type", "application/pdf")
        .header("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")
        .header("etag", "W/\"3-18cc251f400\"")
        .header("cache-control", cache_control)
}

async fn cluster_with_clock(rules: &str) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(3, &origin.url()).clock(origin.clock());
    let plan = plan.site(|site| {
        site.shield = None;
        apply_rules(site, rules);
    });
    (origin, settled(plan).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn public_without_a_lifetime_shares_nothing_with_or_between_members() {
    for rules in ["", "preset = 'app'"] {
        let (origin, cluster) = cluster_with_rules(rules).await;
        for (path, directives) in [("/a", "public, max-age=0"), ("/b", "public, no-cache")] {
            origin.route_by(path, move |seen| own_file(seen, directives).into());
            for edge in &cluster.edges {
                for (headers, name) in [(&[ANN][..], "ann"), (&[], "guest"), (&[BOB], "bob")] {
                    let response = edge.get_with(path, headers).await.unwrap();
                    assert_eq!(response.text(), name, "{rules} {directives}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_304_renews_the_lifetime_and_its_other_headers_stay_its_own() {
    let (origin, cluster) = cluster_with_clock("").await;
    origin.route_by("/a", |seen| {
        let page = file("text/html", "page").header("etag", "\"1\"");
        match seen.header("cookie") {
            Some(_) => page.header("x-user", visitor(seen)).max_age(120).into(),
            None => page.max_age(120).into(),
        }
    });
    for edge in &cluster.edges {
        hit(edge, "/a", &[]).await;
    }
    for renewing in &cluster.edges {
        expire(&cluster).await;
        let own = unshared(renewing, "/a", &[ANN]).await;
        assert_eq!(own.header("x-user"), Some("ann"));
        let requests = origin.received("/a");
        assert!(requests.last().unwrap().header("if-none-match").is_some());
        assert_eq!(hit(renewing, "/a", &[BOB]).await.header("x-user"), None);
        assert_eq!(origin.received("/a").len(), requests.len());
        for edge in &cluster.edges {
            assert_eq!(hit(edge, "/a", &[]).await.header("x-user"), None);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_304_without_a_lifetime_does_not_keep_a_closed_page_public() {
    let (origin, cluster) = cluster_with_clock("").await;
    let page = MockResponse::bytes("page").header("etag", "\"1\"");
    origin.route("/a", page.clone().max_age(120));
    for edge in &cluster.edges {
        hit(edge, "/a", &[]).await;
    }
    origin.route_by("/a", move |seen| match seen.header("cookie") {
        Some(_) => page.clone().into(),
        None => MockResponse::status(401).into(),
    });
    expire(&cluster).await;
    for edge in &cluster.edges {
        assert_eq!(edge.get_with("/a", &[ANN]).await.unwrap().text(), "page");
    }
    for edge in &cluster.edges {
        assert_eq!(edge.get("/a").await.unwrap().status, 401);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_get_hits_again_although_the_origins_304_omits_the_lifetime() {
    let (origin, cluster) = cluster_with_clock("").await;
    origin.route_by("/app.js", |seen| {
        let script = MockResponse::bytes("script").header("etag", "\"1\"");
        match seen.header("if-none-match") {
            Some(_) => script.into(),
            None => script.max_age(120).into(),
        }
    });
    for _ in 0..2 {
        for edge in &cluster.edges {
            assert_eq!(hit(edge, "/app.js", &[ANN]).await.text(), "script");
        }
        expire(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_security_policy_reaches_a_file_that_only_members_request() {
    let (origin, cluster) = cluster_with_clock("").await;
    for policy in ["default-src *", "default-src 'self'"] {
        let script = file("text/javascript", "script").max_age(120);
        origin.route("/app.js", script.header("content-security-policy", policy));
        for edge in &cluster.edges {
            let response = hit(edge, "/app.js", &[ANN]).await;
            assert_eq!(response.header("content-security-policy"), Some(policy));
        }
        expire(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vary_does_not_let_a_guess_store_a_members_page() {
    let (origin, cluster) = cluster_with_rules("rule = [{ path = '/', ttl = '1h' }]").await;
    for (member, name) in [(ANN, "Cookie"), (("x-api-key", "1"), "X-Api-Key")] {
        for cart in ["empty", "one item"] {
            origin.route("/cart", file("text/html", cart).header("vary", name));
            for edge in &cluster.edges {
                let response = edge.get_with("/cart", &[member]).await.unwrap();
                assert_eq!(response.text(), cart, "{name}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_header_that_selects_a_format_is_no_credential_if_vary_names_it() {
    let (origin, cluster) = edge_with_rules("preset = 'nextjs'").await;
    origin.route_by("/a", |seen| {
        MockResponse::bytes(seen.header("rsc").unwrap_or("html").to_owned())
            .header("cache-control", "s-maxage=31536000")
            .header("vary", "RSC, Next-Router-State-Tree")
            .into()
    });
    let router = [("rsc", "1"), ("next-router-state-tree", "a")];
    assert_eq!(hit(&cluster.edges[0], "/a", &router).await.text(), "1");
    assert_eq!(hit(&cluster.edges[0], "/a", &[]).await.text(), "html");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_slow_page_holds_up_nobody() {
    let (origin, cluster) = cluster_with_rules("").await;
    let (release, held) = watch::channel(false);
    origin.route_by("/dashboard", move |seen| {
        let page = MockResponse::bytes(visitor(seen)).header("vary", "Cookie");
        match &*visitor(seen) {
            "ann" => page.held(held.clone()).into(),
            "guest" => page.max_age(3600).into(),
            _ => page.into(),
        }
    });
    let others = async {
        reached(&origin, "/dashboard", 1).await;
        let visitors = [(&[BOB][..], "bob"), (&[], "guest"), (&[], "guest")];
        let requests = cluster.edges.iter().flat_map(|edge| {
            visitors.map(async |(headers, name)| {
                let response = edge.get_with("/dashboard", headers).await.unwrap();
                assert_eq!(response.text(), name);
            })
        });
        join_all(requests).await;
        release.send_replace(true);
    };
    let (slow, ()) = tokio::join!(cluster.edges[0].get_with("/dashboard", &[ANN]), others);
    assert_eq!(slow.unwrap().text(), "ann");
    let received = origin.received("/dashboard");
    let of_guests = received.iter().filter(|seen| visitor(seen) == "guest");
    assert_eq!(of_guests.count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_request_for_an_unknown_url_starts_no_fill_but_may_be_stored() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    let (release, held) = watch::channel(false);
    let shared = MockResponse::bytes("shared").max_age(600);
    origin.route("/api/news", shared.held(held));
    let fills = async {
        reached(&origin, "/api/news", 1).await;
        let fills = edge.metric("edge_cache_fills", &[]).await.unwrap();
        release.send_replace(true);
        fills
    };
    let (response, fills) = tokio::join!(edge.get_with("/api/news", &[ANN]), fills);
    assert_eq!(response.unwrap().text(), "shared");
    assert!(fills < 0.5, "{fills}");
    assert_eq!(hit(edge, "/api/news", &[BOB]).await.text(), "shared");
    assert_eq!(origin.received("/api/news").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_response_from_before_a_write_is_not_stored() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    let (release, held) = watch::channel(false);
    origin.route(
        "/api/news",
        MockResponse::bytes("old").max_age(600).held(held),
    );
    let write = async {
        reached(&origin, "/api/news", 1).await;
        origin.route("/api/news", MockResponse::bytes("new").max_age(600));
        let written = send(edge, Method::PUT, "/api/news", &[ANN]).await;
        assert_eq!(written.status, 200);
        release.send_replace(true);
    };
    let (response, ()) = tokio::join!(edge.get_with("/api/news", &[ANN]), write);
    assert_eq!(response.unwrap().text(), "old");
    assert_eq!(edge.get("/api/news").await.unwrap().text(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_gets_the_error_of_a_members_request() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    for path in ["/dashboard", "/report.pdf"] {
        let (release, held) = watch::channel(false);
        origin.route_by(path, move |seen| {
            let page = MockResponse::bytes(visitor(seen));
            if visitor(seen) == "ann" {
                let invalid = page.header("content-length", "many");
                invalid.held(held.clone()).into()
            } else {
                page.held(held.clone()).into()
            }
        });
        let others = async {
            reached(&origin, path, 1).await;
            let fail = async {
                in_flight(edge, 3.0).await;
                release.send_replace(true);
            };
            tokio::join!(edge.get_with(path, &[BOB]), edge.get(path), fail)
        };
        let (ann, (bob, guest, ())) = tokio::join!(edge.get_with(path, &[ANN]), others);
        assert_eq!(ann.unwrap().status, 502, "{path}");
        assert_eq!(bob.unwrap().text(), "bob", "{path}");
        assert_eq!(guest.unwrap().text(), "guest", "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_share_one_slow_request_for_a_file_or_a_page_that_was_shared() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).clock(origin.clock());
    let cluster = plan.production_timing().start().await.unwrap();
    let edge = &cluster.edges[0];
    let shared = MockResponse::bytes("shared").max_age(120);
    origin.route("/page", shared.clone());
    hit(edge, "/page", &[ANN]).await;
    expire(&cluster).await;
    for (path, requests) in [("/page", 2), ("/film.mp4", 1)] {
        // This is longer than a member waits for a response that may be personal.
        origin.route(path, shared.clone().head_after(Duration::from_secs(2)));
        let members = (0..4).map(|_| edge.get_with(path, &[BOB]));
        for response in join_all(members).await {
            assert_eq!(response.unwrap().text(), "shared");
        }
        assert_eq!(origin.received(path).len(), requests, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sites_stale_periods_need_a_lifetime_and_a_rules_do_not() {
    let periods = "stale_if_error = '7d'\nstale_while_revalidate = '10m'\n";
    for (more, path, is_served_stale) in [
        ("", "/token", false),
        ("preset = 'app'", "/token", false),
        (
            "rule = [{ path = '/news', stale_if_error = '1h' }]",
            "/news",
            true,
        ),
        ("preset = 'apt'", "/debian/dists/stable/InRelease", true),
    ] {
        let (origin, cluster) = edge_with_rules(&format!("{periods}{more}")).await;
        let edge = &cluster.edges[0];
        for body in ["first", "second"] {
            origin.route(path, MockResponse::bytes(body).header("etag", body));
            assert_eq!(unshared(edge, path, &[]).await.text(), body, "{more}");
        }
        origin.route(path, MockResponse::status(429));
        let expected = if is_served_stale { 200 } else { 429 };
        assert_eq!(edge.get(path).await.unwrap().status, expected, "{more}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_without_a_validator_neither_renews_nor_drops_a_page() {
    let (origin, cluster) = cluster_with_clock("").await;
    let edge = &cluster.edges[0];
    origin.route("/", MockResponse::bytes("old").max_age(120));
    hit(edge, "/", &[]).await;
    expire(&cluster).await;
    let new = MockResponse::bytes("new").max_age(120);
    for (then, expected) in [(MockResponse::status(503), "old"), (new.clone(), "new")] {
        origin.route("/", new.clone());
        assert_eq!(head(edge, "/", &[]).await.status, 200);
        origin.route("/", then);
        assert_eq!(edge.get("/").await.unwrap().text(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_wins_over_surrogate_control() {
    let (origin, cluster) = cluster_with_rules("").await;
    origin.route_by("/account", |seen| {
        let page = own_file(seen, "private, no-store");
        page.header("surrogate-control", "max-age=3600").into()
    });
    for edge in &cluster.edges {
        for (member, name) in [(ANN, "ann"), (BOB, "bob")] {
            let response = edge.get_with("/account", &[member]).await.unwrap();
            assert_eq!(response.text(), name);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ignoring_a_signature_for_share_bodies_opens_no_other_file() {
    let rules =
        "query.ignore = ['sig', 'utm_*']\nrule = [{ path = '/files/', share_bodies = true }]";
    let (origin, cluster) = cluster_with_rules(rules).await;
    let picture = file("image/png", "paid");
    for (path, picture) in [
        ("/a.png", picture.clone()),
        ("/b.png", picture.max_age(3600)),
    ] {
        origin.route_by(path, move |seen| {
            if seen.target.ends_with("sig=valid") {
                picture.clone().into()
            } else {
                MockResponse::status(403).into()
            }
        });
        for edge in &cluster.edges {
            let signed = edge.get(&format!("{path}?sig=valid")).await.unwrap();
            assert_eq!(signed.text(), "paid");
            assert_eq!(edge.get(path).await.unwrap().status, 403, "{path}");
        }
    }
    origin.route("/offer", MockResponse::bytes("offer").max_age(3600));
    hit(&cluster.edges[0], "/offer?utm_source=mail", &[]).await;
    hit(&cluster.edges[1], "/offer?sig=any", &[]).await;
    assert_eq!(origin.received("/offer").len(), 1);
}
