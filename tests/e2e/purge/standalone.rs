//! Purges on an edge without a cluster.

use std::net::{IpAddr, Ipv4Addr};

use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::run,
    },
};
use http::Method;

use crate::{alone, started, stored};

const PAGES: [&str; 4] = ["/a", "/img/b", "/tagged", "/other"];

/// Makes the origin send `version` for all pages.
fn publish(origin: &Origin, version: &'static str) {
    for page in PAGES {
        let tag = page.trim_start_matches('/');
        let response = MockResponse::bytes(version).header("surrogate-key", tag);
        origin.route(page, response.max_age(600));
    }
}

/// Caches the old version of all pages, and then changes them at the origin.
async fn make_outdated(origin: &Origin, edge: &Node) {
    publish(origin, "old");
    assert_eq!(
        purge(edge, &["--all"]).await,
        Ok("purged from site site: everything".into())
    );
    for page in PAGES {
        stored(edge, page).await;
    }
    publish(origin, "new");
}

async fn renewed_pages(edge: &Node) -> Vec<&'static str> {
    let mut renewed = Vec::new();
    for page in PAGES {
        if edge.get(page).await.unwrap().text() == "new" {
            renewed.push(page);
        }
    }
    renewed
}

/// Runs `edge-node purge`, and returns its output as the result or as the error.
pub(crate) async fn purge(edge: &Node, args: &[&str]) -> Result<String, String> {
    let config = edge.config.to_str().unwrap();
    let args = [&["purge", "--config", config], args].concat();
    let (status, output) = run(&edge.binary, &args, &[]).await.unwrap();
    if status.success() {
        Ok(output)
    } else {
        Err(output)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_purges_by_url_prefix_tag_and_site() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    for (args, expected) in [
        (&["http://site.test/a"][..], &["/a"][..]),
        (&["/img/*"], &["/img/b"]),
        (
            &["--site", "site", "--tag", "tagged", "/a"],
            &["/a", "/tagged"],
        ),
        (&["--all"], &PAGES),
    ] {
        make_outdated(&origin, edge).await;
        purge(edge, args).await.unwrap();
        assert_eq!(renewed_pages(edge).await, expected, "{args:?}");
    }
    let error = purge(edge, &["--site", "none", "--all"]).await.unwrap_err();
    assert!(
        error.contains("no site has this name; name one of site"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_survives_a_kill_and_other_objects_stay_cached() {
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    make_outdated(&origin, edge).await;
    // Only a regular stop is sure to write the objects to disk.
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    purge(edge, &["/a", "--tag", "tagged"]).await.unwrap();
    edge.kill9().await.unwrap();
    let error = purge(edge, &["--all"]).await.unwrap_err();
    assert!(error.contains("no edge responds"), "{error}");
    edge.start().await.unwrap();
    assert_eq!(renewed_pages(edge).await, ["/a", "/tagged"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn plugins_at_listed_addresses_can_purge_and_strangers_cannot() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url());
    let cluster =
        started(plan.site(|site| site.purge_from = vec!["127.0.0.2".parse().unwrap()])).await;
    let edge = &cluster.edges[0];
    let plugin = Client::bound_to(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)));
    let host = ("host", HOST);
    for (method, path, header, expected) in [
        ("PURGE", "/a", None, "/a"),
        ("BAN", "/img/", None, "/img/b"),
        ("PURGE", "/", Some(("xkey", "tagged")), "/tagged"),
        (
            "POST",
            "/service/site/purge/other",
            Some(("fastly-key", "any")),
            "/other",
        ),
    ] {
        make_outdated(&origin, edge).await;
        let method: Method = method.parse().unwrap();
        let url = edge.url(path);
        let headers = Vec::from_iter(header.into_iter().chain([host]));
        let stranger = Client::new();
        let refused = stranger.send(method.clone(), &url, &headers, "".into());
        assert_eq!(refused.await.unwrap().status, 403);
        assert_eq!(renewed_pages(edge).await, [""; 0]);
        let accepted = plugin
            .send(method, &url, &headers, "".into())
            .await
            .unwrap();
        assert_eq!(accepted.status, 200, "{}", accepted.text());
        assert_eq!(renewed_pages(edge).await, [expected]);
    }

    make_outdated(&origin, edge).await;
    let api = format!("http://{}/v1/purges", edge.admin);
    for indirect in [
        ("origin", "https://other.test"),
        ("x-forwarded-for", "192.0.2.1"),
    ] {
        let headers = [indirect, ("content-type", "application/json")];
        let refused = plugin.send(Method::POST, &api, &headers, r#"{"all": true}"#.into());
        assert_eq!(refused.await.unwrap().status, 403);
    }
    assert_eq!(renewed_pages(edge).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_in_a_cluster_refers_to_the_control_plane() {
    let cluster = started(Plan::new(1, "http://127.0.0.1:9")).await;
    let error = purge(&cluster.edges[0], &["--all"]).await.unwrap_err();
    assert!(error.contains("run `control-plane purge`"), "{error}");
}
