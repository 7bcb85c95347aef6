//! A request that goes through a shield reaches the origin once and unchanged, and its response reaches the visitor.

use futures_util::future::join_all;
use harness::{
    clients::{cache_status::Source, client::Client, wire::Wire},
    doubles::origin::{Framing, MockResponse, Origin, ReceivedRequest, Script},
    links::region::REGIONS,
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::Release,
    },
    pattern::Pattern,
};
use site::rules::Shield;
use tokio::sync::watch;

use crate::{
    peers::shield::{file_at, one_region, path_at, settled},
    reached, stored,
};

const BROWSER: [(&str, &str); 6] = [
    ("cookie", "session=alice"),
    ("origin", "https://a.test"),
    ("referer", "https://a.test/page"),
    ("user-agent", "Browser/1"),
    ("x-custom", "one"),
    ("if-none-match", "\"old\""),
];

/// Returns the headers that the origin got, without those that name a node or one request.
fn comparable(seen: &ReceivedRequest) -> Vec<(String, String)> {
    let own = ["via", "cdn-loop", "x-request-id", "traceparent"];
    let mut headers = seen.headers.clone();
    headers.retain(|(name, _)| !own.contains(&name.as_str()));
    headers.sort();
    headers
}

/// Returns the node that has sent a request to the origin.
fn sender(seen: &ReceivedRequest) -> &str {
    seen.header("via").unwrap().rsplit(' ').next().unwrap()
}

async fn three_edges(origin: &Origin) -> Cluster {
    settled(one_region(3, &origin.url(), Shield::Region)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_response_is_fetched_once_with_the_visitors_headers() {
    let origin = Origin::start().await.unwrap();
    let cluster = three_edges(&origin).await;
    let shield = &cluster.edges[0];
    let edge = &cluster.edges[1];
    let large = Pattern::new(1, 3 << 20);
    let private = |reply: MockResponse| reply.header("cache-control", "private");
    let responses = [
        private(MockResponse::bytes("welcome")),
        private(MockResponse::pattern(&large)),
        private(MockResponse::pattern(&large)).framing(Framing::Chunked),
        MockResponse::status(302).header("location", "/account"),
        MockResponse::status(204),
        MockResponse::bytes("sorry").with_status(500),
    ];
    for (n, response) in responses.into_iter().enumerate() {
        let forwarded = file_at(shield, &format!("forwarded-{n}")).await;
        let direct = file_at(edge, &format!("direct-{n}")).await;
        let mut got = Vec::new();
        for path in [&forwarded, &direct] {
            let response = response.clone().header("set-cookie", "a=1");
            origin.route(path, response.header("set-cookie", "b=2"));
            let response = edge.get_with(path, &BROWSER).await.unwrap();
            assert_eq!(response.headers.get_all("set-cookie").iter().count(), 2);
            got.push((response.status, response.body));
        }
        assert!(got[0] == got[1], "response {n} differs through the shield");
        let forwarded = origin.received(&forwarded);
        let direct = origin.received(&direct);
        assert_eq!((forwarded.len(), direct.len()), (1, 1), "response {n}");
        assert_eq!(sender(&forwarded[0]), shield.id);
        assert_eq!(comparable(&forwarded[0]), comparable(&direct[0]));
        for (name, value) in BROWSER {
            assert_eq!(forwarded[0].header(name), Some(value));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn visitors_who_wait_at_a_shield_each_get_their_own_page() {
    let origin = Origin::start().await.unwrap();
    let cluster = three_edges(&origin).await;
    for (name, header) in [("private", "cache-control"), ("tagged", "etag")] {
        let path = file_at(&cluster.edges[0], name).await;
        let (open, gate) = watch::channel(false);
        origin.route_by(&path, move |seen| {
            let user = seen.header("cookie").unwrap_or("guest");
            let value = match header {
                "etag" => format!("\"{user}\""),
                _ => "private".to_owned(),
            };
            let page = MockResponse::bytes(user.to_owned()).header(header, value);
            page.held(gate.clone()).into()
        });
        let users: Vec<_> = (0..12).map(|n| format!("user={n}")).collect();
        let visits = users.iter().zip(cluster.edges.iter().cycle());
        let visits = visits.map(async |(user, edge)| {
            let response = edge.get_with(&path, &[("cookie", user)]).await.unwrap();
            assert_eq!(response.text(), *user);
        });
        tokio::join!(join_all(visits), async {
            reached(&origin, &path, 1).await;
            open.send_replace(true);
        });
        assert_eq!(origin.received(&path).len(), users.len(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn set_cookie_on_a_shared_response_reaches_only_the_original_visitor() {
    let origin = Origin::start().await.unwrap();
    let cluster = three_edges(&origin).await;
    let [shield, first, second] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "shared").await;
    let page = MockResponse::bytes("page").header("cache-control", "public, max-age=600");
    origin.route(&path, page.header("set-cookie", "id=1"));
    let response = first.get(&path).await.unwrap();
    assert_eq!(response.header("set-cookie"), Some("id=1"));
    for edge in [second, shield, first] {
        assert_eq!(edge.get(&path).await.unwrap().header("set-cookie"), None);
    }
    assert_eq!(origin.received(&path).len(), 1);

    // A cookie in a 304 to the edge's own revalidation also goes only to the visitor that it was set for.
    let path = path_at(shield, "validated").await;
    origin.route_by(&path, |seen| {
        let page = MockResponse::bytes("page").header("cache-control", "public, no-cache");
        let cookie = format!("id={}", seen.header("user-agent").unwrap());
        let page = page.header("etag", "\"1\"").header("set-cookie", cookie);
        page.into()
    });
    for (n, edge) in [first, first, shield, second].into_iter().enumerate() {
        let visit = [("user-agent", &*n.to_string())];
        let response = edge.get_with(&path, &visit).await.unwrap();
        assert_eq!(response.text(), "page");
        assert_eq!(response.header("set-cookie"), Some(&*format!("id={n}")));
    }
    let seen = origin.received(&path);
    assert_eq!(seen.len(), 4);
    assert_eq!(seen[3].header("if-none-match"), Some("\"1\""));
}

#[tokio::test(flavor = "multi_thread")]
async fn early_hints_and_trailers_pass_a_shield() {
    let origin = Origin::start().await.unwrap();
    let cluster = three_edges(&origin).await;
    for (name, policy) in [("private", "private"), ("shared", "max-age=600")] {
        let path = path_at(&cluster.edges[0], name).await;
        let raw = format!(
            "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n\
             HTTP/1.1 200 OK\r\nCache-Control: {policy}\r\nConnection: close\r\nTrailer: x-sum\r\n\
             Transfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\nx-sum: 7\r\n\r\n"
        );
        origin.route(&path, Script::Raw(raw.into()));
        let mut client = Wire::open(cluster.edges[1].http).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\nTE: trailers\r\n\r\n");
        client.send(request).await.unwrap();
        let hints = client.head().await.unwrap().to_ascii_lowercase();
        assert_eq!(hints, "http/1.1 103 early hints\r\nlink: </a.css>\r\n\r\n");
        assert!(client.head().await.unwrap().starts_with("HTTP/1.1 200"));
        // A shared body may be complete by now. It then has a length, and no trailers.
        let end = if name == "private" {
            "x-sum: 7"
        } else {
            "body"
        };
        client.until(end).await.unwrap();
        let seen = origin.received(&path);
        assert_eq!(sender(&seen[0]), cluster.edges[0].id);
        assert_eq!(seen[0].header("te"), Some("trailers"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_visitors_with_analytics_cookies_cause_one_origin_request() {
    const CLIENTS: usize = 400;
    let origin = Origin::start().await.unwrap();
    let mut plan = Plan::new(8, &origin.url()).site(|site| {
        site.shield = Some(Shield::Cluster);
        site.default_ttl = settings::quantity::Span(crate::SECOND * 600);
    });
    plan.regions = [0, 0, 0, 1, 1, 1, 2, 2].map(|at| REGIONS[at]).to_vec();
    let cluster = settled(plan).await;
    let responses = [
        MockResponse::bytes("page").max_age(600),
        MockResponse::bytes("page"),
    ];
    for (path, response) in ["/explicit", "/default"].into_iter().zip(responses) {
        let (open, gate) = watch::channel(false);
        origin.route(path, response.held(gate));
        let visits = (0..CLIENTS).zip(cluster.edges.iter().cycle());
        let visits = visits.map(async |(n, edge)| {
            let cookie = format!("_ga=GA1.1.{n}; _gid={n}");
            let agent = format!("Browser/{n}");
            let headers = [("host", HOST), ("cookie", &cookie), ("user-agent", &agent)];
            let response = Client::new().get_with(&edge.url(path), &headers).await;
            assert_eq!(response.unwrap().text(), "page");
        });
        tokio::join!(join_all(visits), async {
            reached(&origin, path, 1).await;
            open.send_replace(true);
        });
        assert_eq!(origin.received(path).len(), 1, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_shared_headers_a_browsers_request_skips_the_shield() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region);
    let cluster = settled(plan.edge_setting("peer", "share_headers", false)).await;
    let shield = &cluster.edges[0];
    let edge = &cluster.edges[1];
    for (n, header) in BROWSER.into_iter().enumerate() {
        let path = file_at(shield, &format!("personal-{n}")).await;
        origin.route(&path, MockResponse::bytes("page").max_age(600));
        assert_eq!(
            edge.get_with(&path, &[header]).await.unwrap().text(),
            "page"
        );
        let seen = origin.received(&path);
        assert_eq!(sender(&seen[0]), edge.id, "{header:?}");
        assert_eq!(seen[0].header(header.0), Some(header.1));
    }
    let path = path_at(shield, "impersonal").await;
    origin.route(&path, MockResponse::bytes("page").max_age(600));
    let response = edge.get_with(&path, &[("accept", "*/*")]).await.unwrap();
    let source = response.cache_status().source();
    assert!(matches!(&source, Source::Shield(id) if *id == shield.id));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_shield_of_the_previous_release_is_skipped_and_uses_new_shields() {
    let previous = Release::V0_1.binaries();
    let origin = Origin::start().await.unwrap();
    let plan = one_region(2, &origin.url(), Shield::Region);
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0].run_with(&previous);
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let old = &cluster.edges[0];
    let new = &cluster.edges[1];
    for (n, headers) in [&BROWSER[..], &[]].into_iter().enumerate() {
        let path = file_at(old, &format!("link-{n}")).await;
        origin.route(
            &path,
            MockResponse::bytes("once").header("cache-control", "no-store"),
        );
        assert_eq!(new.get_with(&path, headers).await.unwrap().text(), "once");
        let seen = origin.received(&path);
        assert_eq!((seen.len(), sender(&seen[0])), (1, &*new.id));
    }
    let path = path_at(new, "shared").await;
    let page = MockResponse::bytes("page").header("cache-control", "public, max-age=600");
    origin.route(&path, page.header("set-cookie", "id=1"));
    assert_eq!(old.get(&path).await.unwrap().text(), "page");
    stored(new, &path).await;
    assert_eq!(origin.received(&path).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn audits_do_not_repeat_a_request_for_a_page_that_is_never_fresh() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(2, &origin.url(), Shield::Region);
    let cluster = settled(plan.edge_setting("peer", "audits", 1.0)).await;
    let shield = &cluster.edges[0];
    let edge = &cluster.edges[1];
    let link = path_at(shield, "link").await;
    let file = path_at(shield, "file").await;
    origin.route(&link, MockResponse::bytes("once").header("etag", "\"1\""));
    origin.route(&file, MockResponse::bytes("file").max_age(600));
    edge.get(&link).await.unwrap();
    edge.get(&file).await.unwrap();
    // Audits start in order, so once `file` is audited, any audit of `link` would have started too.
    reached(&origin, &file, 2).await;
    assert_eq!(origin.received(&link).len(), 1);
}
