//! Responses that come from another path than the visitor's: fallbacks, rewrites and the pages of static sites.

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::HOST,
};
use site::signed::{Grant, sign};

use super::rules::{cluster_with_rules, edge_with_rules};
use crate::hit;

const NAVIGATION: [(&str, &str); 2] = [("accept", "text/html,*/*"), ("sec-fetch-dest", "document")];

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_is_missing_for_a_moment_never_gets_the_fallback() {
    let (origin, cluster) = cluster_with_rules(
        "preset = 'static'\nfallback = '/index.html'\n\
         rule = [{ path = '/assets/', ttl = '365d', headers.Cache-Control = 'max-age=31536000' }]",
    )
    .await;
    origin.route("/index.html", MockResponse::bytes("app"));
    let script = [("accept", "*/*"), ("sec-fetch-dest", "script")];
    for edge in &cluster.edges {
        let first = edge.get_with("/assets/a.js", &NAVIGATION).await.unwrap();
        for page in [first, hit(edge, "/assets/a.js", &NAVIGATION).await] {
            assert_eq!(
                (&*page.text(), page.header("cache-control")),
                ("app", Some("no-cache"))
            );
        }
        assert_eq!(
            edge.get_with("/assets/a.js", &script).await.unwrap().status,
            404
        );
    }
    origin.route("/assets/a.js", MockResponse::bytes("start()"));
    for edge in &cluster.edges {
        let response = edge.get_with("/assets/a.js", &script).await.unwrap();
        assert_eq!(response.text(), "start()");
        assert_eq!(response.header("cache-control"), Some("max-age=31536000"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fallback_that_is_not_a_page_is_for_every_request() {
    let (origin, cluster) = edge_with_rules("redirects = '/images/* /img/:splat 200'").await;
    origin.route("/img/a.png", MockResponse::bytes("image"));
    let response = cluster.edges[0]
        .get_with("/images/a.png", &[("accept", "image/*")])
        .await;
    assert_eq!(response.unwrap().text(), "image");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_substitute_for_one_visitors_404_does_not_hide_anothers_page() {
    let fallback = "fallback = '/index.html'";
    let redirect = "redirects = '/reports/* /help 301'\nredirect_existing = false";
    let lookups = "preset = 'static'";
    let private = ("cache-control", "private");
    let by_cookie = ("vary", "Cookie");
    let member = ("cookie", "sid=bob");
    let guest = ("accept-language", "en");
    let silent = ("server", "express");
    for (rules, page, visitor, (name, value)) in [
        (fallback, "/index.html", member, silent),
        (fallback, "/index.html", guest, silent),
        (fallback, "/index.html", guest, private),
        (fallback, "/index.html", guest, by_cookie),
        (redirect, "/help", member, silent),
        (redirect, "/help", member, private),
        (redirect, "/help", member, ("cache-control", "max-age=1")),
        (redirect, "/help", guest, silent),
        (redirect, "/help", guest, by_cookie),
        (lookups, "/reports/7.html", member, silent),
        (lookups, "/reports/7.html", guest, private),
        (lookups, "/reports/7/index.html", member, silent),
    ] {
        let (origin, cluster) = cluster_with_rules(rules).await;
        origin.route(page, MockResponse::bytes("app").max_age(600));
        origin.route_by("/reports/7", move |request| {
            if request.header("cookie") == Some("sid=ann") {
                MockResponse::bytes("report").into()
            } else {
                MockResponse::status(404).header(name, value).into()
            }
        });
        for edge in &cluster.edges {
            let other = edge.get_with("/reports/7", &[visitor]).await.unwrap();
            assert_ne!(other.status, 404);
            assert_eq!(other.header("cdn-borrowed-lifetime"), None);
            let owner = edge.get_with("/reports/7", &[("cookie", "sid=ann")]).await;
            assert_eq!(owner.unwrap().text(), "report", "{rules} {page} {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_share_a_fallback_only_under_ttl_override() {
    let (origin, cluster) = cluster_with_rules(
        "fallback = '/index.html'\nrule = [{ path = '/app/', ttl_override = '10m' }]",
    )
    .await;
    origin.route("/index.html", MockResponse::bytes("app").max_age(600));
    let member = [("cookie", "sid=bob")];
    for edge in &cluster.edges {
        assert_eq!(hit(edge, "/app/7", &member).await.text(), "app");
    }
    assert_eq!(origin.received("/app/7").len(), 1);
    for edge in &cluster.edges {
        let response = edge.get_with("/reports/7", &member).await.unwrap();
        assert_eq!(response.text(), "app");
    }
    assert_eq!(origin.received("/reports/7").len(), cluster.edges.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_api_at_another_origin_keeps_its_404s() {
    let api = Origin::start().await.unwrap();
    api.route("/index.html", MockResponse::bytes("wrong"));
    for fallback in [
        "fallback = '/index.html'",
        "redirects = '/* /index.html 200'",
    ] {
        let url = api.url();
        let rules = format!(
            "preset = 'static'\n{fallback}\nrule = [{{ path = '/api/', origins = ['{url}'] }}]"
        );
        let (_origin, cluster) = edge_with_rules(&rules).await;
        let before = api.requests();
        let response = cluster.edges[0].get_with("/api/users/7", &NAVIGATION).await;
        assert_eq!(
            (response.unwrap().status, api.requests() - before),
            (404, 1)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_from_a_rewritten_path_leads_to_the_visitors_path() {
    let (origin, cluster) =
        cluster_with_rules("rule = [{ path = '/wiki/*', rewrite = '/:splat' }]").await;
    let moved = MockResponse::status(301).max_age(600);
    origin.route(
        "/guide",
        moved.header("location", format!("{}/guide/", origin.url())),
    );
    for edge in &cluster.edges {
        for (path, expected) in [("/wiki/guide", "/wiki/guide/"), ("/guide", "/guide/")] {
            let first = edge.get(path).await.unwrap();
            for response in [first, hit(edge, path, &[]).await] {
                assert_eq!(
                    response.header("location"),
                    Some(&*format!("http://{HOST}{expected}"))
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_in_the_path_outlasts_redirects_within_the_site() {
    const KEY: &str = "a-key-that-signs-links";
    let (origin, cluster) = edge_with_rules(&format!(
        "access = [{{ action = 'signed', paths = ['/v/'], keys = ['{KEY}'] }}]\nredirects = '/v/old /v/a.m3u8 301!'"
    ))
    .await;
    origin.route("/v/a.m3u8", MockResponse::bytes("playlist"));
    origin.route(
        "/v/live",
        MockResponse::status(302).header("location", "/v/a.m3u8"),
    );
    let grant = Grant {
        expires: 4_000_000_000,
        token_path: Some("/v/".into()),
        in_path: true,
        ..Grant::default()
    };
    let edge = &cluster.edges[0];
    let location = async |path| {
        let response = edge.get(&sign(KEY, path, &grant).unwrap()).await.unwrap();
        response.header("location").unwrap().to_owned()
    };
    for path in ["/v/old", "/v/live"] {
        let next = format!("{}?_HLS_msn=3&CMCD=bl%3D0", location(path).await);
        assert_eq!(edge.get(&next).await.unwrap().text(), "playlist", "{next}");
    }
    assert_eq!(
        origin.received("/v/a.m3u8")[0].target,
        "/v/a.m3u8?_HLS_msn=3"
    );
    for elsewhere in ["https://other.test/v/a", &format!("https://{HOST}:1/v/a")] {
        origin.route(
            "/v/away",
            MockResponse::status(302).header("location", elsewhere),
        );
        assert_eq!(location("/v/away").await, elsewhere);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_static_preset_serves_pages_without_their_file_names() {
    let (origin, cluster) = cluster_with_rules(
        "preset = 'static'\naccess = [{ action = 'deny', paths = ['/draft.html'] },\n\
         { action = 'deny', paths = ['/team.html'], headers = { X-Guest = '1' } }]",
    )
    .await;
    for path in [
        "/about/index.html",
        "/contact.html",
        "/draft.html",
        "/team.html",
    ] {
        origin.route(path, MockResponse::bytes(path));
    }
    for edge in &cluster.edges {
        assert_eq!(hit(edge, "/contact", &[]).await.text(), "/contact.html");
        assert_eq!(
            hit(edge, "/team", &[]).await.header("location"),
            Some("/team.html")
        );
        assert_eq!(
            hit(edge, "/about?a", &[]).await.header("location"),
            Some("/about/?a")
        );
        assert_eq!(hit(edge, "/about/", &[]).await.text(), "/about/index.html");
        for (path, status) in [
            ("/draft", 403),
            ("/dr%61ft", 403),
            ("/none", 404),
            ("/none.js", 404),
        ] {
            assert_eq!(edge.get(path).await.unwrap().status, status, "{path}");
        }
    }
    for path in ["/draft.html", "/none.js.html"] {
        assert!(origin.received(path).is_empty(), "{path}");
    }
}
