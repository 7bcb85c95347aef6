//! Sites with several origins: selection, failover and its reporting. Also covers what origins learn about clients.

use std::collections::BTreeSet;

use anyhow::ensure;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use settings::quantity::Span;
use site::{
    health::HealthRule,
    origin::Origin as SiteOrigin,
    privacy::{ClientAddress, Privacy},
    rules::Statuses,
};
use tokio::time::sleep;

use crate::{SECOND, operations::doctor::doctor_prints, started, stored};

/// Starts an origin that serves `objects` objects below `/o/` and passes its health check.
async fn origin(name: &'static str, objects: usize) -> Origin {
    let origin = Origin::start().await.unwrap();
    route_objects(&origin, name, objects, 200);
    origin
}

fn route_objects(origin: &Origin, name: &'static str, objects: usize, status: u16) {
    for n in 0..objects {
        let response = MockResponse::bytes(name).with_status(status).max_age(600);
        origin.route(&format!("/o/{n}.css"), response);
    }
    origin.route("/health", MockResponse::bytes("well").with_status(status));
}

fn weighed(origin: &Origin, weight: u32, backup: bool) -> SiteOrigin {
    SiteOrigin {
        weight,
        backup,
        ..SiteOrigin::from(&*origin.url())
    }
}

async fn fetched(edge: &Node, objects: std::ops::Range<usize>) -> Vec<String> {
    let mut bodies = Vec::new();
    for n in objects {
        let response = edge.get(&format!("/o/{n}.css")).await.unwrap();
        assert_eq!(response.status, 200, "{n}: {}", response.text());
        bodies.push(response.text());
    }
    bodies
}

fn count(bodies: &[String], name: &str) -> usize {
    bodies.iter().filter(|body| *body == name).count()
}

/// Returns the `origins` field of `/explain`.
async fn explained(edge: &Node, path: &str) -> serde_json::Value {
    edge.explain(path).await.unwrap()["origins"].clone()
}

/// Objects are distributed by weight, and each sticks to its origin. If that is unreachable, another origin is
/// used; the backup only if no other is left.
#[tokio::test(flavor = "multi_thread")]
async fn objects_are_distributed_by_weight_and_fail_over_when_an_origin_is_gone() {
    const OBJECTS: usize = 400;
    let a = origin("a", OBJECTS).await;
    let b = origin("b", OBJECTS).await;
    let last = origin("backup", OBJECTS).await;
    let plan = Plan::standalone(&a.url()).site(|site| {
        site.origins = vec![
            weighed(&a, 1, false),
            weighed(&b, 3, false),
            weighed(&last, 9, true),
        ];
    });
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let bodies = fetched(edge, 0..200).await;
    let from_b = count(&bodies, "b");
    assert!(
        (125..175).contains(&from_b),
        "{from_b} of 200, expected about 150"
    );
    assert_eq!(from_b + count(&bodies, "a"), 200);
    let reported = explained(edge, "/o/0.css").await;
    let first = reported[0]["url"].as_str().unwrap();
    assert_eq!(first == b.url(), bodies[0] == "b", "{reported}");
    assert_eq!(
        reported[2]["why"],
        "backup, used when no other origin is healthy"
    );

    drop(b);
    let bodies = fetched(edge, 200..300).await;
    assert_eq!(count(&bodies, "a"), 100);
    drop(a);
    let bodies = fetched(edge, 300..OBJECTS).await;
    assert_eq!(count(&bodies, "backup"), 100);
    // An origin counts as unreachable only for a few seconds after a request has tried it.
    eventually("the backup is reported first", async || {
        edge.get("/health").await?;
        let reported = explained(edge, "/o/300.css").await;
        ensure!(reported[0]["url"] == last.url(), "{reported}");
        ensure!(reported[1]["standing"] == "unreachable", "{reported}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Returns the origins that serve a visitor's polls, pages, calls and private files, through all edges.
async fn origins_of_visitor(cluster: &Cluster, number: u8) -> BTreeSet<String> {
    let client = Client::bound_to([127, 1, number, 1].into());
    let mut origins = BTreeSet::new();
    for (at, edge) in cluster.edges.iter().enumerate() {
        for (method, path, cookie) in [
            (Method::GET, format!("/poll?t={number}-{at}"), ""),
            (Method::POST, "/graphql".to_owned(), ""),
            (Method::GET, "/account".to_owned(), "session=1"),
            (
                Method::GET,
                format!("/invoice-{number}-{at}.pdf"),
                "session=1",
            ),
        ] {
            let headers = [("host", HOST), ("cookie", cookie)];
            let headers = &headers[..if cookie.is_empty() { 1 } else { 2 }];
            let response = client
                .send(method, &edge.url(&path), headers, "".into())
                .await;
            origins.insert(response.unwrap().text());
        }
    }
    origins
}

#[tokio::test(flavor = "multi_thread")]
async fn visitors_are_spread_over_the_origins_and_each_stays_with_one() {
    for client_address in [ClientAddress::Full, ClientAddress::None] {
        let start = async |name: &'static str| {
            let private = move |_: &ReceivedRequest| {
                MockResponse::bytes(name)
                    .header("cache-control", "private")
                    .into()
            };
            Origin::start_by(([127, 0, 0, 1], 0).into(), private)
                .await
                .unwrap()
        };
        let origins = [start("a").await, start("b").await];
        let plan = Plan::new(3, &origins[0].url()).site(|site| {
            site.origins = Vec::from(origins.each_ref().map(|origin| weighed(origin, 1, false)));
            site.shield = None;
            site.privacy.client_address = client_address;
        });
        let cluster = started(plan).await;
        cluster.settled().await.unwrap();
        let mut all = BTreeSet::new();
        for number in 0..32 {
            let own = origins_of_visitor(&cluster, number).await;
            assert_eq!(own.len(), 1, "visitor {number}, {client_address:?}");
            all.extend(own);
        }
        assert_eq!(all.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_page_is_revalidated_at_one_origin_for_all_visitors() {
    let a = Origin::start().await.unwrap();
    let b = Origin::start().await.unwrap();
    for (origin, name) in [(&a, "a"), (&b, "b")] {
        let page = MockResponse::bytes(name).header("etag", format!("\"{name}\""));
        origin.route("/page", page.max_age(600));
    }
    let plan = Plan::standalone(&a.url())
        .site(|site| site.origins = vec![weighed(&a, 1, false), weighed(&b, 1, false)]);
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    stored(edge, "/page").await;
    let mut bodies = BTreeSet::new();
    for number in 1..=16 {
        let client = Client::bound_to([127, 1, 0, number].into());
        let reload = [("host", HOST), ("cache-control", "max-age=0")];
        bodies.insert(
            client
                .get_with(&edge.url("/page"), &reload)
                .await
                .unwrap()
                .text(),
        );
    }
    assert_eq!(bodies.len(), 1);
    assert!(a.requests() + b.requests() > 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_download_continues_at_the_origin_that_has_its_version() {
    let start = async |name: &'static str| {
        let tag = format!("\"{name}\"");
        let respond = move |request: &ReceivedRequest| {
            let response = if request.header("if-range") == Some(&tag) {
                let part = MockResponse::bytes(name).with_status(206);
                part.header("content-range", "bytes 1-1/2")
            } else {
                MockResponse::bytes(name.repeat(2))
            };
            let response = response.without_ranges().header("cache-control", "private");
            response.header("etag", &tag).into()
        };
        Origin::start_by(([127, 0, 0, 1], 0).into(), respond)
            .await
            .unwrap()
    };
    let origins = [start("a").await, start("b").await];
    let plan = Plan::standalone(&origins[0].url()).site(|site| {
        site.origins = Vec::from(origins.each_ref().map(|origin| weighed(origin, 1, false)));
    });
    let cluster = started(plan).await;
    let get = async |tag| {
        let headers = [("range", "bytes=1-"), ("if-range", tag), ("cookie", "s=1")];
        let response = cluster.edges[0].get_with("/export", &headers).await;
        response.unwrap().text()
    };
    assert_eq!(get("\"a\"").await, "a");
    assert_eq!(get("\"b\"").await, "b");
    // A version that no origin has leaves the visitor with its own.
    let own = cluster.edges[0].get_with("/export", &[("cookie", "s=1")]);
    assert_eq!(get("\"c\"").await, own.await.unwrap().text());
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_new_site_whose_host_the_origin_refuses() {
    for (status, accepted, advice) in [
        (400, "nothing", "`origin_host` to a name"),
        (403, "localhost:", "`origin_host = \"localhost:"),
        (421, "127.0.0.1:", "`origin_host = \"127.0.0.1:"),
    ] {
        let respond = move |request: &ReceivedRequest| {
            let is_allowed = request
                .header("host")
                .is_some_and(|host| host.starts_with(accepted));
            MockResponse::status(if is_allowed { 200 } else { status }).into()
        };
        let origin = Origin::start_by(([127, 0, 0, 1], 0).into(), respond)
            .await
            .unwrap();
        let cluster = started(Plan::new(1, &origin.url())).await;
        let visits = async {
            loop {
                assert_eq!(cluster.edges[0].get("/").await.unwrap().status, status);
                sleep(SECOND / 10).await;
            }
        };
        let summary = format!("refuses requests with {status}");
        let finding = [&*summary, advice];
        tokio::select! {
            () = visits => {}
            () = doctor_prints(cluster.control.as_ref().unwrap(), &finding, &[]) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_refused_host_beside_one_that_works() {
    const REFUSED: &str = "shop.example.test";
    let respond = |request: &ReceivedRequest| {
        let is_refused = request.header("host") == Some(REFUSED);
        MockResponse::status(if is_refused { 400 } else { 200 }).into()
    };
    let origin = Origin::start_by(([127, 0, 0, 1], 0).into(), respond)
        .await
        .unwrap();
    let plan = Plan::new(1, &origin.url()).site(|site| site.hosts.push(REFUSED.into()));
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let visits = async {
        loop {
            assert_eq!(edge.get("/").await.unwrap().status, 200);
            let refused = edge.get_with("/", &[("host", REFUSED)]).await;
            assert_eq!(refused.unwrap().status, 400);
            sleep(SECOND / 10).await;
        }
    };
    let finding = ["refuses requests with 400", REFUSED];
    tokio::select! {
        () = visits => {}
        () = doctor_prints(cluster.control.as_ref().unwrap(), &finding, &[]) => {}
    }
}

/// If an origin responds with a status that the site lists as a failure, the next origin is tried, provided that
/// the request may be repeated.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_status_sends_safe_requests_to_the_next_origin() {
    let bad = origin("bad", 0).await;
    let good = origin("good", 2).await;
    route_objects(&bad, "busy", 2, 503);
    let plan = Plan::standalone(&bad.url()).site(|site| {
        site.origins = vec![weighed(&bad, 1, false), weighed(&good, 1, true)];
        site.failover = vec![Statuses {
            first: 502,
            last: 504,
        }];
    });
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    assert_eq!(fetched(edge, 0..2).await, ["good", "good"]);
    // A round of `doctor` may also request `/` from the failing origin.
    let failed = || bad.received("/o/0.css").len() + bad.received("/o/1.css").len();
    assert_eq!((failed(), good.requests()), (2, 2));
    let host = [("host", "site.test")];
    let send = Client::new();
    let posted = send
        .send(Method::POST, &edge.url("/o/0.css"), &host, "x".into())
        .await;
    assert_eq!(posted.unwrap().status, 503);
    assert_eq!((failed(), good.requests()), (3, 2));
}

/// Each node checks origin health itself, and reports the result.
#[tokio::test(flavor = "multi_thread")]
async fn an_origin_that_fails_its_health_checks_is_skipped_until_it_recovers() {
    const OBJECTS: usize = 60;
    let a = origin("a", OBJECTS).await;
    let b = origin("b", OBJECTS).await;
    let plan = Plan::standalone(&a.url()).site(|site| {
        site.origins = vec![weighed(&a, 1, false), weighed(&b, 1, false)];
        site.health = Some(HealthRule {
            interval: Span(SECOND),
            timeout: Span(SECOND * 5),
            healthy_after: 1,
            unhealthy_after: 2,
            ..HealthRule::new("/health?deep=1")
        });
    });
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let healthy = async |expected: f64| {
        eventually("the health metric is updated", async || {
            let url = a.url();
            let healthy = edge
                .metric("edge_origin_healthy", &["site=\"site\"", &url])
                .await?;
            ensure!((healthy - expected).abs() < 0.1, "{healthy}");
            Ok(())
        })
        .await
        .unwrap();
    };
    healthy(1.0).await;
    let bodies = fetched(edge, 0..20).await;
    assert!(
        count(&bodies, "a") > 0 && count(&bodies, "b") > 0,
        "{bodies:?}"
    );
    // It still serves objects, but fails its health check.
    a.route("/health", MockResponse::status(503));
    healthy(0.0).await;
    let bodies = fetched(edge, 20..40).await;
    assert_eq!(count(&bodies, "b"), 20);
    let reported = explained(edge, "/o/1.css").await;
    assert_eq!(reported[0]["url"], b.url(), "{reported}");
    assert_eq!(
        reported[1]["why"], "fails its health checks: responded with 503",
        "{reported}"
    );
    a.route("/health", MockResponse::bytes("well"));
    healthy(1.0).await;
    let bodies = fetched(edge, 40..OBJECTS).await;
    assert!(count(&bodies, "a") > 0, "{bodies:?}");
    let check = a.received("/health").pop().unwrap();
    assert_eq!(
        (check.method.as_str(), check.target.as_str()),
        ("GET", "/health?deep=1")
    );
    assert_eq!(check.header("host"), Some("site.test"));
}

/// Returns the only request for `path` that the origin has received.
fn seen(origin: &Origin, path: &str) -> ReceivedRequest {
    let mut seen = origin.received(path);
    assert_eq!(seen.len(), 1, "{path}");
    seen.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_learns_only_what_the_sites_privacy_settings_allow() {
    let origin = origin("o", 3).await;
    let reported = [
        ("user-agent", "browser"),
        ("referer", "http://elsewhere.test/secret"),
        ("cookie", "session=1"),
        ("x-forwarded-for", "192.0.2.7"),
        ("accept", "text/x"),
    ];
    let request = async |privacy: Privacy, n: usize| -> Response {
        let plan = Plan::standalone(&origin.url()).site(|site| site.privacy = privacy);
        let cluster = started(plan).await;
        cluster.edges[0]
            .get_with(&format!("/o/{n}.css"), &reported)
            .await
            .unwrap()
    };
    request(Privacy::default(), 0).await;
    let all = seen(&origin, "/o/0.css");
    assert_eq!(all.header("user-agent"), Some("browser"));
    assert_eq!(all.header("cookie"), Some("session=1"));
    assert!(all.header("forwarded").unwrap().contains("for=127.0.0.1;"));
    let some = Privacy {
        client_address: ClientAddress::Truncated,
        user_agent: false,
        ..Privacy::default()
    };
    request(some, 1).await;
    let some = seen(&origin, "/o/1.css");
    assert_eq!(some.header("user-agent"), None);
    assert_eq!(some.header("x-forwarded-for"), Some("127.0.0.0"));
    assert!(
        some.header("forwarded")
            .unwrap()
            .starts_with("for=127.0.0.0;")
    );
    assert_eq!(some.header("referer"), Some("http://elsewhere.test/secret"));
    let none = Privacy {
        client_address: ClientAddress::None,
        user_agent: false,
        referer: false,
        cookies: false,
    };
    let response = request(none, 2).await;
    assert_eq!(response.text(), "o");
    let none = seen(&origin, "/o/2.css");
    assert_eq!(none.header("accept"), Some("text/x"));
    for name in ["user-agent", "referer", "cookie", "x-forwarded-for"] {
        assert_eq!(none.header(name), None, "{name}");
    }
    assert!(
        none.header("forwarded")
            .unwrap()
            .starts_with("for=unknown;")
    );
    assert!(
        none.headers
            .iter()
            .all(|(_, value)| !value.contains("127.0.0.1")
                || value.contains(&origin.address().to_string())),
        "{:?}",
        none.headers
    );
}
