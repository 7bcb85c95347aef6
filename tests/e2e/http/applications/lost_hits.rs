//! Visitors with cookies get hits where that is safe, and the owner is told where it is not.

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{Node, Plan},
};

use super::credentials::file;
use crate::{
    hit,
    operations::doctor::doctor_prints,
    reached,
    sites::rules::{apply_rules, edge_with_rules},
    started, stored,
};

const STATIC: &str = "preset = 'static'";
const BANNER: [(&str, &str); 1] = [("cookie", "_ga=1; banner_choice=yes")];

/// Requests `path` as the visitor with this number, and returns the body.
async fn visit(edge: &Node, path: &str, visitor: u32) -> String {
    let cookie = format!("session={visitor}");
    edge.get_with(path, &[("cookie", &cookie)])
        .await
        .unwrap()
        .text()
}

fn guest_requests(origin: &Origin, path: &str) -> usize {
    let received = origin.received(path);
    received
        .iter()
        .filter(|seen| seen.header("cookie").is_none())
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_two_members_got_is_requested_as_a_guest_and_again_when_it_expires() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).clock(origin.clock());
    let cluster = started(plan.site(|site| apply_rules(site, STATIC))).await;
    let edge = &cluster.edges[0];
    origin.route("/a.css", file("text/css", "style"));
    origin.route("/a.html", file("text/html", "page"));
    for visitor in 1..=3 {
        visit(edge, "/a.html", visitor).await;
        visit(edge, "/a.css", 1).await;
    }
    assert_eq!(guest_requests(&origin, "/a.css"), 0);
    let second = [("cookie", "session=2")];
    assert_eq!(hit(edge, "/a.css", &second).await.text(), "style");
    assert_eq!(guest_requests(&origin, "/a.css"), 1);

    cluster
        .advance_clock(48 * 3_600 * crate::SECOND)
        .await
        .unwrap();
    visit(edge, "/a.css", 1).await;
    hit(edge, "/a.css", &second).await;
    assert!(guest_requests(&origin, "/a.css") > 1);
    assert_eq!(guest_requests(&origin, "/a.html"), 0);
    let mut received = origin.received("/a.css").into_iter();
    let own = received
        .find(|seen| seen.header("cookie").is_none())
        .unwrap();
    assert_eq!(own.header("x-forwarded-for"), Some("192.88.99.0"));
    assert_eq!(own.header("sec-purpose"), Some("prefetch"));
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_refusal_nor_a_placeholder_for_guests_reaches_a_member() {
    let (origin, cluster) = edge_with_rules(STATIC).await;
    let edge = &cluster.edges[0];
    for (folder, for_guests) in [
        ("refused", MockResponse::status(403)),
        ("replaced", file("image/png", "please sign in")),
        ("same-length", file("image/png", "login")),
    ] {
        let [first, second] = ["a", "b"].map(|name| format!("/{folder}/{name}.png"));
        for path in [&first, &second] {
            let for_guests = for_guests.clone();
            origin.route_by(path, move |seen| match seen.header("cookie") {
                Some(_) => file("image/png", "photo").into(),
                None => for_guests.clone().into(),
            });
        }
        visit(edge, &first, 1).await;
        visit(edge, &first, 2).await;
        reached(&origin, &first, 3).await;
        for visitor in 3..20 {
            assert_eq!(visit(edge, &first, visitor).await, "photo", "{folder}");
        }
        for visitor in 1..20 {
            visit(edge, &second, visitor).await;
        }
        assert_eq!(guest_requests(&origin, &second), 0, "{folder}");
        assert_ne!(edge.get(&first).await.unwrap().text(), "photo", "{folder}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_request_as_a_guest_has_nothing_by_which_the_visitors_were_admitted() {
    let (origin, cluster) = edge_with_rules("preset = 'static'\nquery.ignore = ['token']").await;
    let edge = &cluster.edges[0];
    origin.route("/a.png", file("image/png", "photo"));
    for (target, visitor) in [
        ("/a.png?expires=9&signature=1", "id=1"),
        ("/a.png?expires=9&signature=1", "id=2"),
        ("/a.png?token=key", "id=1"),
        ("/a.png?token=key", "id=2"),
    ] {
        let mut headers = vec![("cookie", visitor)];
        headers.extend(["user-agent", "origin", "referer", "accept"].map(|name| (name, "key")));
        edge.get_with(target, &headers).await.unwrap();
    }
    reached(&origin, "/a.png", 5).await;
    let own = origin.received("/a.png").pop().unwrap();
    assert_eq!(guest_requests(&origin, "/a.png"), 1);
    let text = format!("{own:?}");
    assert!(
        !text.contains("key") && !text.contains("signature"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_small_files_on_static_paths_are_requested_as_a_guest() {
    let (origin, cluster) =
        edge_with_rules("rule = [{ path = '/static/', static_files = true }]").await;
    let edge = &cluster.edges[0];
    let files = [
        ("/share/a.zip", 9),
        ("/static/large.zip", 2 << 20),
        ("/static/a.zip", 9),
    ];
    for (path, length) in files {
        origin.route(path, file("application/zip", "a".repeat(length).leak()));
        visit(edge, path, 1).await;
        visit(edge, path, 2).await;
    }
    hit(edge, "/static/a.zip", &[("cookie", "session=2")]).await;
    assert_eq!(
        files.map(|(path, _)| guest_requests(&origin, path)),
        [0, 0, 1]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn consent_marketing_and_balancer_cookies_are_harmless_for_static_files_only() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    origin.route("/a.css", file("text/css", "style"));
    origin.route_by("/a.html", |seen| {
        file("text/html", "page")
            .header("x-cookie", seen.header("cookie").unwrap())
            .into()
    });
    for cookie in [
        "CookieConsent=yes",
        "CookieConsent=no",
        "hubspotutk=1",
        "SERVERID=b",
    ] {
        let headers = [("cookie", cookie)];
        let page = edge.get_with("/a.html", &headers).await.unwrap();
        assert_eq!(page.header("x-cookie"), Some(cookie));
        hit(edge, "/a.css", &headers).await;
    }
    assert_eq!(origin.received("/a.css").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_get_hits_beside_a_deny_rule_and_a_cookie_in_the_key() {
    let rules = "preset = 'static'\nkey.cookies = ['lang']\naccess = [{ action = 'deny', addresses = ['203.0.113.7'] }]";
    let (origin, cluster) = edge_with_rules(rules).await;
    let edge = &cluster.edges[0];
    origin.route("/a.css", file("text/css", "style"));
    edge.get_with("/a.css", &[("cookie", "id=1; lang=de")])
        .await
        .unwrap();
    hit(edge, "/a.css", &[("cookie", "id=2; lang=de")]).await;
    let received = origin.received("/a.css");
    assert!(
        received
            .iter()
            .any(|seen| seen.header("cookie") == Some("lang=de"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_is_enough_in_a_folder_that_is_known_to_be_public() {
    let (origin, cluster) = edge_with_rules(STATIC).await;
    let edge = &cluster.edges[0];
    for number in 0..5 {
        let path = format!("/static/{number}.png");
        origin.route(&path, file("image/png", "icon"));
        if number < 4 {
            visit(edge, &path, 1).await;
        }
        hit(edge, &path, &[("cookie", "session=2")]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_varies_by_cookie_does_not_outlast_the_session() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    origin.route(
        "/a.png",
        file("image/png", "photo").header("vary", "Cookie"),
    );
    assert_eq!(visit(edge, "/a.png", 1).await, "photo");
    origin.route("/a.png", MockResponse::status(403));
    assert_ne!(visit(edge, "/a.png", 1).await, "photo");
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_clients_are_guests() {
    let (origin, cluster) = edge_with_rules(STATIC).await;
    let edge = &cluster.edges[0];
    origin.route("/a.html", file("text/html", "page"));
    stored(edge, "/a.html").await;
    for (header, is_guest) in [
        (("x-requested-with", "com.example.social"), true),
        (("from", "crawler(at)search.example"), true),
        (("git-protocol", "version=2"), true),
        (("pacote-req-type", "packument"), true),
        (("cloudfront-viewer-country", "DE"), true),
        (("cookie", "_ga=1; __stripe_mid=3"), true),
        (("cookie", "OptanonConsent=1"), false),
        (("x-requested-with", "XMLHttpRequest"), false),
        (("npm-otp", "123456"), false),
        (("turbo-frame", "cart"), false),
    ] {
        let response = edge.get_with("/a.html", &[header]).await.unwrap();
        assert_eq!(response.cache_status().hit, is_guest, "{header:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_an_outage_a_visitor_with_a_cookie_gets_the_page_of_guests() {
    let (origin, cluster) = edge_with_rules(STATIC).await;
    let edge = &cluster.edges[0];
    origin.route("/a.html", file("text/html", "page"));
    stored(edge, "/a.html").await;
    origin.route("/a.html", MockResponse::status(429));
    assert_eq!(edge.get_with("/a.html", &BANNER).await.unwrap().status, 429);
    origin.route("/a.html", MockResponse::status(503));
    let substitute = edge.get_with("/a.html", &BANNER).await.unwrap();
    assert_eq!(substitute.text(), "page");
    assert_eq!(substitute.header("cache-control"), Some("no-store"));
    origin.stop().await.unwrap();
    assert_eq!(
        edge.get_with("/a.html", &BANNER).await.unwrap().text(),
        "page"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_explain_name_the_cookie_that_costs_the_hits() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a.html", file("text/html", "page"));
    let cluster = started(Plan::new(1, &origin.url()).site(|site| apply_rules(site, STATIC))).await;
    let edge = &cluster.edges[0];
    stored(edge, "/a.html").await;
    for agent in ["Firefox", "Chrome"].repeat(15) {
        edge.get_with("/a.html", &[BANNER[0], ("user-agent", agent)])
            .await
            .unwrap();
    }
    let explanation = edge.explain("/a.html").await.unwrap().to_string();
    for words in ["went to the origin", "the cookie banner_choice"] {
        assert!(explanation.contains(words), "{explanation}");
    }
    let line = r#"harmless = { cookies = ["banner_choice"] }"#;
    doctor_prints(cluster.control.as_ref().unwrap(), &[line], &["_ga"]).await;

    let (origin, cluster) = edge_with_rules(&format!("{STATIC}\n{line}")).await;
    origin.route("/a.html", file("text/html", "page"));
    hit(&cluster.edges[0], "/a.html", &BANNER).await;
}
