//! Scenarios with concurrent exchanges, or with an origin that goes down.

mod changes;
mod conditions;
mod others;
mod parts;
mod variants;

use anyhow::ensure;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, Response, digest},
    },
    doubles::origin::{MockResponse, Origin, ReceivedRequest, Script},
    nodes::{
        cluster::{HOST, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use tokio::sync::watch;

use crate::{
    SECOND, expire,
    http::rfc9111::setup::{Setup, in_both_setups},
    reached, started, stored, unshared,
};

in_both_setups!(
    a_request_shares_a_response_that_is_arriving,
    a_request_right_after_a_response_does_not_reach_the_origin,
    a_request_does_not_share_an_arriving_response_that_must_be_validated,
    a_request_with_no_cache_does_not_share_an_arriving_response,
    a_response_that_becomes_cacheable_is_stored_at_once,
    a_stale_response_is_revalidated_once_in_the_background,
    stored_responses_are_served_while_the_origin_is_down,
    waiters_stop_waiting_when_the_fill_fails,
    stored_responses_behave_the_same_after_a_restart,
    cache_control_named_in_connection_still_applies,
);

/// Makes a response cacheable but already stale on arrival.
fn stale(response: MockResponse) -> MockResponse {
    response.max_age(60).header("age", "60")
}

/// Routes `path` to `by`, which gets the request and whether it is a revalidation.
fn route_with(
    origin: &Origin,
    path: &str,
    by: impl Fn(&ReceivedRequest, bool) -> MockResponse + Send + Sync + 'static,
) {
    origin.route_by(path, move |seen| {
        by(seen, seen.header("if-none-match").is_some()).into()
    });
}

/// Returns the number of full requests and of revalidations for `path`.
fn request_counts(origin: &Origin, path: &str) -> (usize, usize) {
    let seen = origin.received(path);
    let validations = seen.iter().filter(|s| s.header("if-none-match").is_some());
    let validations = validations.count();
    (seen.len() - validations, validations)
}

/// RFC 9111 §4: a response may satisfy several requests if it may be reused for each of them.
async fn a_request_shares_a_response_that_is_arriving(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(1, 1 << 20);
    let (open, gate) = watch::channel(false);
    origin.route(
        "/page",
        MockResponse::pattern(&body).max_age(60).end_held(gate),
    );
    let url = edge.url("/page");
    let host = [("host", HOST)];
    let (parts, first) = Client::new().begin_get(&url, &host).await.unwrap();
    let (head, second) = Client::new().begin_get(&url, &host).await.unwrap();
    open.send_replace(true);
    let second = digest(head, second).await.unwrap();
    let first = digest(parts, first).await.unwrap();
    assert_eq!((first.hash, second.hash), (body.hash(), body.hash()));
    assert_eq!(origin.received("/page").len(), 1);
    let directives = |response: &harness::clients::client::HashedResponse| {
        let field = response.headers.get("cache-status").unwrap();
        field.to_str().unwrap().to_owned()
    };
    // RFC 9211 §2.7.
    assert!(
        directives(&second).contains("; collapsed"),
        "{}",
        directives(&second)
    );
    assert!(
        !directives(&first).contains("; collapsed"),
        "{}",
        directives(&first)
    );
}

/// There is no gap between the end of a response and its storage in which a request would reach the origin.
async fn a_request_right_after_a_response_does_not_reach_the_origin(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    for number in 0..100 {
        let path = format!("/page-{number}");
        origin.route(&path, MockResponse::bytes(path.clone()).max_age(60));
        for _ in 0..3 {
            assert_eq!(edge.get(&path).await.unwrap().text(), path);
        }
        assert_eq!(origin.received(&path).len(), 1, "{path}");
    }
}

/// RFC 9111 §4 and §5.2.2.4: a response that must always be revalidated satisfies only one request.
async fn a_request_does_not_share_an_arriving_response_that_must_be_validated(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(1, 1 << 20);
    for (path, directives, age) in [
        ("/no-cache", "no-cache, max-age=60", "0"),
        ("/stale", "max-age=60", "90"),
        ("/at-once", "max-age=0", "0"),
    ] {
        let slow = MockResponse::pattern(&body).slowly(64 << 10, SECOND / 8);
        let slow = slow.header("cache-control", directives).header("age", age);
        origin.route(path, slow.header("etag", "\"a\""));
        let url = edge.url(path);
        let host = [("host", HOST)];
        let (_parts, _first) = Client::new().begin_get(&url, &host).await.unwrap();
        let second = Client::new().digest(&url, &host).await.unwrap();
        assert_eq!(second.hash, body.hash(), "{path}");
        assert_eq!(origin.received(path).len(), 2, "{path}");
    }
}

/// RFC 9111 §5.2.1.4: a request with `no-cache` does not join a fill that began before it.
async fn a_request_with_no_cache_does_not_share_an_arriving_response(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let body = Pattern::new(1, 1 << 20);
    let slow = MockResponse::pattern(&body).slowly(64 << 10, SECOND / 8);
    origin.route("/page", slow.max_age(60).header("etag", "\"a\""));
    let url = edge.url("/page");
    let host = ("host", HOST);
    let (_parts, _first) = Client::new().begin_get(&url, &[host]).await.unwrap();
    let directives = [host, ("cache-control", "no-cache")];
    let second = Client::new().digest(&url, &directives).await.unwrap();
    assert_eq!(second.hash, body.hash());
    assert_eq!(origin.received("/page").len(), 2);
}

/// RFC 9111 §3: an earlier private response does not prevent a later one from being stored.
async fn a_response_that_becomes_cacheable_is_stored_at_once(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    origin.route(
        "/page",
        MockResponse::bytes("mine").header("cache-control", "private"),
    );
    for _ in 0..2 {
        assert_eq!(edge.get("/page").await.unwrap().text(), "mine");
    }
    origin.route("/page", MockResponse::bytes("ours").max_age(60));
    for _ in 0..3 {
        assert_eq!(edge.get("/page").await.unwrap().text(), "ours");
    }
    assert_eq!(origin.received("/page").len(), 3);
}

/// RFC 5861 §3: there is one revalidation, however many requests are served meanwhile.
async fn a_stale_response_is_revalidated_once_in_the_background(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let directives = "max-age=120, stale-while-revalidate=600";
    let response =
        |text: &'static str| MockResponse::bytes(text).header("cache-control", directives);
    origin.route("/page", response("old"));
    stored(edge, "/page").await;
    expire(&cluster).await;
    let before = origin.received("/page").len();
    let open = watch::Sender::new(false);
    origin.route("/page", response("new").held(open.subscribe()));
    assert_eq!(edge.get("/page").await.unwrap().text(), "old");
    reached(&origin, "/page", before + 1).await;
    for _ in 0..20 {
        assert_eq!(edge.get("/page").await.unwrap().text(), "old");
    }
    assert_eq!(origin.received("/page").len(), before + 1);
}

/// RFC 9111 §4.2.4 and RFC 5861 §4, when the origin no longer listens.
async fn stored_responses_are_served_while_the_origin_is_down(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let rows = [
        ("/fresh", "max-age=600", 200),
        ("/behind", "max-age=120, stale-while-revalidate=600", 200),
        ("/window", "max-age=120, stale-if-error=600", 200),
        ("/passed", "max-age=120, stale-if-error=0", 502),
        ("/none", "max-age=120", 200),
        (
            "/must",
            "max-age=120, stale-if-error=600, must-revalidate",
            502,
        ),
        ("/no-cache", "no-cache, stale-if-error=600", 502),
        ("/shared", "s-maxage=120, stale-if-error=600", 200),
        ("/shared-alone", "s-maxage=120", 502),
    ];
    for (path, directives, _) in rows {
        let response = MockResponse::bytes(path).header("cache-control", directives);
        origin.route(path, response.header("etag", "\"a\""));
        assert_eq!(edge.get(path).await.unwrap().status, 200);
    }
    origin.stop().await.unwrap();
    expire(&cluster).await;
    for (path, directives, status) in rows {
        let response = edge.get(path).await.unwrap();
        assert_eq!(response.status, status, "{directives}");
        assert!(status != 200 || response.text() == path, "{directives}");
    }
    let unknown = edge.get("/unknown").await.unwrap();
    assert_eq!(unknown.status, 502);
    // RFC 9110 §15.6: no cache may store an error that the gateway generated.
    assert_eq!(unknown.header("cache-control"), Some("no-store"));
}

/// If a fill fails, its waiters get an error or contact the origin themselves; none waits forever.
async fn waiters_stop_waiting_when_the_fill_fails(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let close = MockResponse::pattern(&Pattern::new(4, 1 << 20)).max_age(60);
    origin.route("/late", MockResponse::status(503).head_after(SECOND / 2));
    origin.route("/cut", close.head_after(SECOND / 2).cut_after(300_000));
    for (path, whole) in [("/late", true), ("/cut", false)] {
        let visits = (0..10).map(|_| {
            let url = edge.url(path);
            tokio::spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await })
        });
        for visit in Vec::from_iter(visits) {
            let response = visit.await.unwrap();
            // Truncation must be detectable, by a short body or by the status.
            let failed = response
                .as_ref()
                .map_or(true, |response| response.status >= 500);
            assert!(failed && response.is_ok() >= whole, "{path}: {response:?}");
        }
    }
}

/// RFC 9111 §3: after a restart, stored responses still have their age, variants and directives.
async fn stored_responses_behave_the_same_after_a_restart(setup: Setup) {
    let (origin, mut cluster) = setup.start().await;
    let tagged = |text: &'static str, directives: &str| {
        let response = MockResponse::bytes(text).header("cache-control", directives);
        response.header("etag", format!("\"{text}\""))
    };
    origin.route(
        "/fresh",
        tagged("fresh", "max-age=600").header("x-own", "1"),
    );
    origin.route("/aged", tagged("aged", "max-age=600").header("age", "100"));
    origin.route("/always", tagged("always", "no-cache"));
    origin.route("/error", tagged("error", "max-age=120, stale-if-error=600"));
    origin.route(
        "/must",
        tagged("must", "max-age=120, stale-if-error=600, must-revalidate"),
    );
    origin.route(
        "/moved",
        MockResponse::status(301)
            .max_age(600)
            .header("location", "/fresh"),
    );
    origin.route_by("/varied", |seen| {
        let value = seen.header("x-a").unwrap_or_default().to_owned();
        MockResponse::bytes(value)
            .max_age(600)
            .header("vary", "X-A")
            .into()
    });
    let body = Pattern::new(5, 3 << 20);
    origin.route("/large", MockResponse::pattern(&body).max_age(600));
    let once = [
        "/fresh", "/aged", "/always", "/error", "/must", "/moved", "/large",
    ];
    let varied = |value: &'static str| [("x-a", value)];
    {
        let edge = &cluster.edges[0];
        for path in once {
            edge.get(path).await.unwrap();
        }
        for value in ["1", "2"] {
            edge.get_with("/varied", &varied(value)).await.unwrap();
        }
        stored(edge, "/large").await;
    }
    expire(&cluster).await;
    cluster.edges[0].terminate().await.unwrap();
    cluster.edges[0].start().await.unwrap();

    let edge = &cluster.edges[0];
    let age = |response: &Response| response.header("age").unwrap().parse::<u32>();
    let fresh = edge.get("/fresh").await.unwrap();
    assert_eq!(
        (fresh.text().as_str(), fresh.header("x-own")),
        ("fresh", Some("1"))
    );
    assert!((150..248).contains(&age(&fresh).unwrap()));
    let aged = edge.get("/aged").await.unwrap();
    assert!((250..348).contains(&age(&aged).unwrap()));
    let moved = edge.get("/moved").await.unwrap();
    assert_eq!(
        (moved.status, moved.header("location")),
        (301, Some("/fresh"))
    );
    for value in ["2", "1"] {
        let response = edge.get_with("/varied", &varied(value)).await.unwrap();
        assert_eq!(response.text(), value);
    }
    let range = [("range", "bytes=2000000-2000099")];
    let part = edge.get_with("/large", &range).await.unwrap();
    assert_eq!(
        (part.status, &part.body[..]),
        (206, &body.bytes()[2_000_000..2_000_100])
    );
    let always = edge.get("/always").await.unwrap();
    assert_eq!((always.status, always.text().as_str()), (200, "always"));
    for (path, requests) in [
        ("/fresh", 1),
        ("/aged", 1),
        ("/moved", 1),
        ("/varied", 2),
        ("/large", 1),
        ("/always", 2),
    ] {
        assert_eq!(origin.received(path).len(), requests, "{path}");
    }
    let seen = origin.received("/always");
    assert_eq!(seen[1].header("if-none-match"), Some("\"always\""));

    origin.stop().await.unwrap();
    let error = edge.get("/error").await.unwrap();
    assert_eq!((error.status, error.text().as_str()), (200, "error"));
    assert_eq!(edge.get("/must").await.unwrap().status, 502);
}

/// RFC 9111 §4: a peer's copy is reused under the same rules as a local one.
#[tokio::test(flavor = "multi_thread")]
async fn a_peers_copy_is_used_like_a_local_one() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url()).clock(origin.clock())).await;
    cluster.settled().await.unwrap();
    let [one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    type Fields = &'static [(&'static str, &'static str)];
    const FRESH: (&str, &str) = ("cache-control", "max-age=600");
    const CDN_FRESH: (&str, &str) = ("cdn-cache-control", "max-age=600");
    // The origin's response headers, the request headers at the second edge, and whether the first edge may serve
    // it.
    let rows: [(Fields, Fields, bool); 13] = [
        (&[FRESH], &[], true),
        (&[FRESH, ("age", "100")], &[], true),
        (&[("cache-control", "max-age=120")], &[], false),
        (&[("cache-control", "no-cache")], &[], false),
        (&[CDN_FRESH, ("cache-control", "no-cache")], &[], true),
        (&[("cdn-cache-control", "max-age=120"), FRESH], &[], false),
        (&[FRESH], &[("cache-control", "no-cache")], false),
        (&[FRESH], &[("cache-control", "max-age=120")], false),
        (&[FRESH], &[("pragma", "no-cache")], false),
        (&[FRESH], &[("authorization", "Basic eDp5")], false),
        (&[FRESH, ("vary", "X-A")], &[], true),
        (&[FRESH, ("vary", "X-A")], &[("x-a", "2")], false),
        (
            &[
                ("cache-control", "public, max-age=600"),
                ("set-cookie", "a=1"),
            ],
            &[],
            true,
        ),
    ];
    let path = |number: usize| format!("/row-{number}");
    for (number, (directives, ..)) in rows.iter().enumerate() {
        let response = MockResponse::bytes(path(number)).header("etag", "\"a\"");
        let response =
            (directives.iter()).fold(response, |all, (name, value)| all.header(name, *value));
        origin.route(&path(number), response);
        one.get(&path(number)).await.unwrap();
    }
    // Stale responses are not in the digest.
    let lasts = |directives: Fields| {
        let says = |what| directives.iter().any(|(_, value)| *value == what);
        !says("max-age=120") && (!says("no-cache") || says("max-age=600"))
    };
    for (number, _) in (rows.iter().enumerate()).filter(|(_, (directives, ..))| lasts(directives)) {
        let is_listed = eventually("the other edge lists the holder", async || {
            let reported = two.explain(&path(number)).await?;
            ensure!(reported["holders"][0]["id"] == "edge-1", "{reported}");
            Ok(())
        });
        is_listed.await.unwrap();
    }
    expire(&cluster).await;
    for (number, (directives, requests, shared)) in rows.iter().enumerate() {
        let response = two.get_with(&path(number), requests).await.unwrap();
        assert_eq!(response.text(), path(number));
        let source = if *shared {
            Source::Peer("edge-1".into())
        } else {
            Source::Origin
        };
        let status = response.cache_status();
        assert_eq!(
            status.source(),
            source,
            "{directives:?} {requests:?}: {status:?}"
        );
        assert_eq!(response.header("set-cookie"), None);
        let seen = origin.received(&path(number)).len();
        assert_eq!(
            seen,
            if *shared { 1 } else { 2 },
            "{directives:?} {requests:?}"
        );
        if *shared {
            let age: u32 = response.header("age").unwrap().parse().unwrap();
            let before = if directives.contains(&("age", "100")) {
                100
            } else {
                0
            };
            assert!(
                (before + 150..before + 238).contains(&age),
                "{directives:?}: {age}"
            );
        }
    }
}

async fn cache_control_named_in_connection_still_applies(setup: Setup) {
    // RFC 9111 §5.2.2.4: if `Cache-Control: no-cache` were dropped, the old `Last-Modified` would give the response a
    // long heuristic lifetime (§4.2.2).
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    let response = "HTTP/1.1 200 OK\r\nConnection: cache-control, close\r\nCache-Control: no-cache\r\nLast-Modified: Thu, 01 Jan 2015 00:00:00 GMT\r\nContent-Length: 4\r\n\r\nbody";
    origin.route("/", Script::Raw(response.into()));
    for times in 1..=3 {
        let response = unshared(edge, "/", &[]).await;
        assert!(!response.cache_status().hit, "{response:?}");
        assert_eq!(response.text(), "body");
        assert!(
            origin.received("/").len() >= times,
            "the origin got the request"
        );
    }
}
