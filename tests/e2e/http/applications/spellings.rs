//! Responses that depend on how a URL is spelled, where several spellings share a cache key.

use futures_util::future::{join, join_all};
use harness::{
    clients::client::get_h2c,
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::cluster::{HOST, Node},
};
use site::rules::Shield;
use tokio::sync::watch;

use crate::{
    hit, in_flight,
    peers::shield::{one_region, settled},
    reached,
    sites::rules::{apply_rules, edge_with_rules, restart_with_rules},
    stored,
};

const RULES: &str = "[query]\nignore = ['fbclid']\nsort = true";

fn redirect(location: &str) -> MockResponse {
    MockResponse::status(301)
        .header("location", location)
        .max_age(600)
}

/// Returns the response of an application that cares about spellings.
fn application(seen: &ReceivedRequest) -> MockResponse {
    let query = &seen.target[seen.path().len()..];
    let page = MockResponse::bytes("page").max_age(600);
    match (seen.path(), query) {
        ("/folder", _) => redirect(&format!("/folder/{query}")),
        ("/clean", "?fbclid=1") => redirect("/clean"),
        ("/list", "?b=1&a=2") => redirect("/list?a=2&b=1"),
        ("/reversed", "?a=2&b=1") => redirect("/reversed?b=1&a=2"),
        ("/%7Euser", _) => redirect("/~user"),
        ("/strict", "?fbclid=1") => page.with_status(400),
        ("/~raw", _) => page.with_status(404),
        ("/refresh", "?fbclid=1") => page.header("refresh", "0; url=/refresh"),
        _ => page,
    }
}

/// Requests in their order, each with the status and the `Location` or `Refresh` that the application sends.
const VISITS: [(&str, u16, &str); 19] = [
    ("/clean?fbclid=1", 301, "/clean"),
    ("/clean", 200, ""),
    ("/list?b=1&a=2", 301, "/list?a=2&b=1"),
    ("/list?a=2&b=1", 200, ""),
    ("/reversed?a=2&b=1", 301, "/reversed?b=1&a=2"),
    ("/reversed?b=1&a=2", 200, ""),
    ("/%7Euser", 301, "/~user"),
    ("/~user", 200, ""),
    ("/folder?fbclid=1", 301, "/folder/?fbclid=1"),
    ("/folder?fbclid=2", 301, "/folder/?fbclid=2"),
    ("/folder", 301, "/folder/"),
    ("/folder?fbclid=3", 301, "/folder/?fbclid=3"),
    ("/folder", 301, "/folder/"),
    ("/strict?fbclid=1", 400, ""),
    ("/strict", 200, ""),
    ("/~raw", 404, ""),
    ("/%7Eraw", 200, ""),
    ("/refresh?fbclid=1", 200, "0; url=/refresh"),
    ("/refresh", 200, ""),
];

fn install(origin: &Origin) {
    for (target, ..) in VISITS {
        let path = target.split('?').next().unwrap();
        origin.route_by(path, |seen| application(seen).into());
    }
}

async fn visit_all(edges: &[Node]) {
    for (target, status, leads_to) in VISITS {
        for edge in edges {
            let response = edge.get(target).await.unwrap();
            let found = response
                .header("location")
                .or_else(|| response.header("refresh"));
            let found = (response.status, found.unwrap_or_default());
            assert_eq!(found, (status, leads_to), "{target} at {}", edge.id);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_spelling_gets_its_own_redirect_or_error() {
    let (origin, cluster) = edge_with_rules(RULES).await;
    install(&origin);
    visit_all(&cluster.edges).await;
    let edge = &cluster.edges[0];
    // Pages are shared between spellings, and the redirect of the normal spelling is stored.
    for target in ["/clean?fbclid=2", "/%7euser", "/folder"] {
        stored(edge, target).await;
    }
    let address = edge.url("").trim_start_matches("http://").parse().unwrap();
    get_h2c(address, HOST, "/folder?fbclid=4").await.unwrap();
    let last = origin.received("/folder").pop().unwrap();
    assert_eq!(last.target, "/folder?fbclid=4");
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_and_shields_keep_spellings_apart() {
    for shield in [Shield::None, Shield::Region] {
        let origin = Origin::start().await.unwrap();
        install(&origin);
        let plan = one_region(3, &origin.url(), shield).site(|site| apply_rules(site, RULES));
        visit_all(&settled(plan).await.edges).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn coalesced_requests_keep_spellings_apart() {
    let (origin, cluster) = edge_with_rules(RULES).await;
    let edge = &cluster.edges[0];
    for (path, first, others, location, requests) in [
        ("/clean", "/clean?fbclid=1", "/clean", None, 2),
        (
            "/folder",
            "/folder",
            "/folder?fbclid=1",
            Some("/folder/?fbclid=1"),
            5,
        ),
    ] {
        let (open, gate) = watch::channel(false);
        origin.route_by(path, move |seen| {
            application(seen).held(gate.clone()).into()
        });
        let waiters = async {
            reached(&origin, path, 1).await;
            let release = async {
                in_flight(edge, 5.0).await;
                open.send_replace(true);
            };
            join(join_all((0..4).map(|_| edge.get(others))), release)
                .await
                .0
        };
        for response in join(edge.get(first), waiters).await.1 {
            assert_eq!(response.unwrap().header("location"), location, "{others}");
        }
        assert_eq!(origin.received(path).len(), requests, "{others}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_redirect_of_another_spelling_is_replaced() {
    // Store a redirect under `/folder`, as an older release did for the response to `/folder?fbclid=1`.
    let (origin, mut cluster) = edge_with_rules("").await;
    let edge = &mut cluster.edges[0];
    origin.route("/folder", redirect("/folder/?fbclid=1"));
    stored(edge, "/folder").await;
    install(&origin);
    restart_with_rules(edge, RULES).await;
    let response = hit(edge, "/folder", &[]).await;
    assert_eq!(response.header("location"), Some("/folder/"));
}
