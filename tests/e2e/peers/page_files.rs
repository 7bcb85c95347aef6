//! A page's files follow the page from Virginia, beside the origin, to Singapore.

use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Node},
        process::{Release, eventually},
    },
};
use http::Method;
use serde_json::json;

use super::{
    routes::{SINGAPORE, VIRGINIA, world, world_with},
    video::wait_until_cached,
};
use crate::http::early_hints::{Browser, file};

const SHARED: &str = "max-age=600";
/// The files of `/page`, each with the file that loads it. A script loads the last, so only a visitor reveals it.
const FILES: [(&str, &str); 4] = [
    ("/site.css", "/page"),
    ("/theme.css", "/site.css"),
    ("/a.woff2", "/theme.css"),
    ("/late.js", "/page"),
];

fn publish(origin: &Origin, page_cache_control: &str) {
    origin.route(
        "/page",
        file(
            "/page",
            "<link rel=stylesheet href=site.css>",
            page_cache_control,
        ),
    );
    for (path, body) in [
        ("/site.css", "@import 'theme.css';"),
        ("/theme.css", "@font-face{src:url(a.woff2)}"),
        ("/a.woff2", "font"),
        ("/late.js", "script"),
    ] {
        origin.route(path, file(path, body, SHARED));
    }
}

async fn view(edge: &Node, number: u8) {
    let browser = Browser::at(edge, number).await;
    browser.open("/page", &[]).await;
    for (path, referer) in FILES {
        assert_eq!(browser.load(path, referer, &[]).await.status(), 200);
    }
}

/// Opens `/page` in Singapore, and waits until Virginia has sent all that it is going to.
async fn open_in_singapore(cluster: &Cluster, headers: &[(&str, &str)]) -> Browser {
    let browser = Browser::at(&cluster.edges[SINGAPORE], 9).await;
    browser.open("/page", headers).await;
    wait_for_transfers(cluster, 1.0).await;
    browser
}

async fn wait_for_transfers(cluster: &Cluster, count: f64) {
    let edge = &cluster.edges[SINGAPORE];
    let has_ended = async || {
        ensure!(
            edge.metric("edge_peer_requests_total", &["result=\"page_files\""])
                .await?
                == count
        );
        Ok(())
    };
    eventually("the files have arrived", has_ended)
        .await
        .unwrap();
}

/// Returns the files that are in the cache of Singapore.
async fn cached(browser: &Browser) -> Vec<&'static str> {
    let mut cached = Vec::new();
    for (path, referer) in FILES {
        let response = browser
            .load(path, referer, &[("cache-control", "only-if-cached")])
            .await;
        cached.extend(response.status().is_success().then_some(path));
    }
    cached
}

fn origin_requests(origin: &Origin) -> [usize; 4] {
    FILES.map(|(path, _)| origin.received(path).len())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_that_a_visitor_needed_follow_a_shared_or_private_page() {
    for cache_control in [SHARED, "private"] {
        let (origin, cluster) = world().await;
        publish(&origin, cache_control);
        view(&cluster.edges[VIRGINIA], 1).await;
        let browser = open_in_singapore(&cluster, &[]).await;
        let paths = FILES.map(|(path, _)| path);
        wait_until_cached(&cluster.edges[SINGAPORE], &paths).await;
        assert_eq!(cached(&browser).await, paths);
        assert_eq!(
            browser.load("/a.woff2", "/theme.css", &[]).await.body(),
            "font"
        );
        assert_eq!(origin_requests(&origin), [1; 4]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_file_is_neither_sent_nor_fetched_and_one_that_the_edge_has_is_not_sent() {
    let (origin, cluster) = world().await;
    publish(&origin, SHARED);
    view(&cluster.edges[VIRGINIA], 1).await;
    Browser::at(&cluster.edges[SINGAPORE], 2)
        .await
        .load("/site.css", "/other", &[])
        .await;
    let control = cluster.control.as_ref().unwrap();
    let purge = json!({ "site": "site", "urls": ["/late.js"] });
    let purged = control
        .send(Method::POST, "/v1/purges", &[], &purge)
        .await
        .unwrap();
    assert_eq!(purged.json().unwrap()["complete"], true);
    let browser = open_in_singapore(&cluster, &[]).await;
    let expected = ["/site.css", "/theme.css", "/a.woff2"];
    wait_until_cached(&cluster.edges[SINGAPORE], &expected).await;
    assert_eq!(cached(&browser).await, expected);
    assert_eq!(origin_requests(&origin), [1; 4]);
    let sent = cluster.edges[VIRGINIA].metric("edge_page_file_bytes_total", &["result=\"sent\""]);
    assert_eq!(
        sent.await.unwrap(),
        "@font-face{src:url(a.woff2)}font".len() as f64
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_links_of_an_unknown_page_are_fetched_only_if_it_is_shared_and_for_a_guest() {
    for (cache_control, headers, count) in [
        (SHARED, &[][..], 3),
        ("private", &[], 0),
        (SHARED, &[("cookie", "id=1")], 0),
    ] {
        let (origin, cluster) = world().await;
        publish(&origin, cache_control);
        let browser = open_in_singapore(&cluster, headers).await;
        let paths = FILES.map(|(path, _)| path);
        wait_until_cached(&cluster.edges[SINGAPORE], &paths[..count]).await;
        assert_eq!(cached(&browser).await, paths[..count]);
        assert_eq!(
            origin.requests() as usize - origin.received("/probe").len(),
            1 + count
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_imports_of_an_unknown_pages_modules_are_fetched() {
    let (origin, cluster) = world().await;
    for (path, body) in [
        ("/page", "<script type=module src=app.js></script>"),
        ("/app.js", "import './late.js'; import('./lazy.js')"),
        ("/late.js", "script"),
    ] {
        origin.route(path, file(path, body, SHARED));
    }
    let browser = open_in_singapore(&cluster, &[]).await;
    wait_until_cached(&cluster.edges[SINGAPORE], &["/late.js"]).await;
    assert_eq!(cached(&browser).await, ["/late.js"]);
    assert!(origin.received("/lazy.js").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_sent_or_fetched_without_a_budget() {
    let (origin, cluster) = world_with(|plan| plan.edge_setting("cluster", "offers", "0B")).await;
    publish(&origin, SHARED);
    let browser = open_in_singapore(&cluster, &[]).await;
    assert_eq!(
        (cached(&browser).await, origin_requests(&origin)),
        (vec![], [0; 4])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetched_response_that_cannot_be_shared_reaches_nobody() {
    let (origin, cluster) = world().await;
    let html = "<img src=/no-store.png><img src=/no-cache.png><img src=/private.png><img src=/logout><img src=/a.png?token=1>";
    origin.route("/page", file("/page", html, SHARED));
    let files = [
        ("/no-store.png", "no-store"),
        ("/no-cache.png", "no-cache"),
        ("/private.png", "private"),
    ];
    for (path, cache_control) in files {
        origin.route_by(path, move |request| {
            let cookie = request.header("cookie").unwrap_or("nobody");
            MockResponse::bytes(cookie.to_owned())
                .header("cache-control", cache_control)
                .into()
        });
    }
    let headers = [("cookie", "CookieConsent=no")];
    let browser = open_in_singapore(&cluster, &headers).await;
    for (path, _) in files {
        assert_eq!(
            origin.received(path)[0].header("sec-purpose"),
            Some("prefetch")
        );
        assert_eq!(
            browser.load(path, "/page", &headers).await.body(),
            headers[0].1
        );
    }
    assert!(origin.received("/logout").is_empty() && origin.received("/a.png").is_empty());

    // Their folder is now left alone.
    origin.route("/next", file("/next", "<img src=/next.png>", SHARED));
    browser.open("/next", &[]).await;
    wait_for_transfers(&cluster, 2.0).await;
    assert!(origin.received("/next.png").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_link_is_fetched_for_a_site_without_prefetch() {
    let (origin, cluster) = world_with(|plan| plan.site(|site| site.prefetch = Some(false))).await;
    publish(&origin, SHARED);
    open_in_singapore(&cluster, &[]).await;
    assert_eq!(origin_requests(&origin), [0; 4]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_holder_of_the_latest_release_serves_the_files_one_by_one() {
    let (origin, mut cluster) = world().await;
    let virginia = &mut cluster.edges[VIRGINIA];
    virginia.terminate().await.unwrap();
    virginia.run_with(&Release::V0_2.binaries());
    virginia.start().await.unwrap();
    cluster.settled().await.unwrap();
    publish(&origin, SHARED);
    let old = &cluster.edges[VIRGINIA];
    let new = &cluster.edges[SINGAPORE];
    view(old, 1).await;
    let are_listed = async || {
        ensure!(
            new.metric("edge_digest_objects", &["peer=\"edge-2\""])
                .await?
                >= 5.0
        );
        Ok(())
    };
    eventually("the digest lists the page and its files", are_listed)
        .await
        .unwrap();
    view(new, 2).await;
    assert_eq!(origin_requests(&origin), [1; 4]);
}
