//! Invalid and unauthorized purges.

use harness::nodes::cluster::HOST;
use http::Method;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{Fixture, log, post};

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_purge_is_rejected_with_its_field_and_changes_nothing() {
    let fixture = Fixture::new(1).await;
    let control = fixture.control();
    let before = log(control).await.unwrap();
    let long = "x".repeat(2_049);
    let many = vec!["/a"; 10_000];
    for (body, code, field) in [
        (json!({"site": "none", "all": true}), 404, "site"),
        (json!({"all": true}), 422, "site"),
        (json!({"site": "site"}), 422, "urls"),
        (
            json!({"site": "site", "urls": ["/a", "a b"]}),
            422,
            "urls[1]",
        ),
        (
            json!({"site": "site", "urls": ["http://other.test/"]}),
            422,
            "urls[0]",
        ),
        (json!({"site": "site", "tags": [long]}), 422, "tags[0]"),
        (json!({"site": "site", "urls": many}), 413, "urls"),
        (json!({"site": "site", "url": "/a"}), 422, "url"),
        (json!({"site": "site", "all": true, "wait": 3}), 422, "wait"),
    ] {
        let response = post(control, &body).await;
        let text: String = body.to_string().chars().take(80).collect();
        assert_eq!(response.status, code, "{text}: {}", response.text());
        assert_eq!(response.json().unwrap()["field"], field, "{text}");
    }
    let url = control.url("/v1/purges");
    let client = harness::clients::client::Client::new();
    let broken = client
        .send(Method::POST, &url, &[], "{\"site\": ".into())
        .await;
    assert_eq!(broken.unwrap().status, 400);
    let large = client
        .send(Method::POST, &url, &[], vec![b' '; 3 << 20].into())
        .await;
    assert_eq!(large.unwrap().status, 413);
    // The body has no valid chunk size.
    let mut stream = TcpStream::connect(control.http).await.unwrap();
    let head = format!("PURGE /a HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n");
    let broken = format!("{head}Transfer-Encoding: chunked\r\n\r\nx\r\n");
    stream.write_all(broken.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    for (path, code) in [
        ("/v1/purges/1000000", 404),
        ("/v1/purges/x", 404),
        ("/v1/purges?limit=0", 400),
        ("/v1/purges?limit=9999", 400),
        ("/v1/purges?after=x", 400),
        ("/v1/purges?befor=1", 400),
    ] {
        let response = control.get_admin(path).await.unwrap();
        assert_eq!(response.status, code, "{path}: {}", response.text());
    }
    assert_eq!(log(control).await.unwrap(), before);
    let elsewhere = [("x-forwarded-for", "192.0.2.1")];
    let body = json!({"site": "site", "all": true}).to_string();
    let refused = client
        .send(Method::POST, &url, &elsewhere, body.into())
        .await;
    assert_eq!(refused.unwrap().status, 403);
    assert_eq!(log(control).await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_accepts_purges_only_from_the_sites_allowed_addresses() {
    let fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["192.0.2.0/24".parse().unwrap()])
    })
    .await;
    fixture.old_everywhere().await;
    let edge = &fixture.cluster.edges[0];
    let url = format!("http://{}/a", edge.http);
    let client = harness::clients::client::Client::new();
    let before = fixture.origin.received("/a").len();
    for headers in [
        &[("host", HOST)][..],
        &[("host", HOST), ("x-forwarded-for", "192.0.2.1")],
    ] {
        for method in ["PURGE", "BAN", "PURGEKEYS"] {
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let response = client.send(method, &url, headers, "".into()).await.unwrap();
            assert_eq!(response.status, 403, "{}", response.text());
        }
    }
    let purge = || Method::from_bytes(b"PURGE").unwrap();
    let other = [("host", "other.test")];
    let unknown = client.send(purge(), &url, &other, "".into()).await.unwrap();
    assert_eq!(unknown.status, 421);
    for (method, path) in [(purge(), "/a"), (Method::POST, "/service/site/purge_all")] {
        let url = format!("http://{}{path}", edge.admin);
        let response = client.send(method, &url, &[], "".into()).await.unwrap();
        assert_eq!(response.status, 421, "{path}");
        let text = response.text();
        assert!(text.contains("a public port"), "{path}: {text}");
    }
    assert_eq!(fixture.origin.received("/a").len(), before);
    assert_eq!(fixture.purged_pages().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_without_a_control_plane_rejects_purges_with_the_reason() {
    let mut fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.1".parse().unwrap()])
    })
    .await;
    fixture.cluster.control().kill9().await.unwrap();
    let url = format!("http://{}/a", fixture.cluster.edges[0].http);
    let client = harness::clients::client::Client::new();
    let purge = Method::from_bytes(b"PURGE").unwrap();
    let response = client
        .send(purge, &url, &[("host", HOST)], "".into())
        .await
        .unwrap();
    assert_eq!(response.status, 503, "{}", response.text());
}

/// Magento ignores the response, and never retries a purge.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_at_an_edge_outlasts_a_restart_of_the_control_plane() {
    let mut fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.1".parse().unwrap()])
    })
    .await;
    fixture.old_everywhere().await;
    let url = format!("http://{}/a", fixture.cluster.edges[0].http);
    let client = harness::clients::client::Client::new();
    let purge = Method::from_bytes(b"PURGE").unwrap();
    let headers = [("host", HOST)];
    fixture.cluster.control().kill9().await.unwrap();
    let (response, started) = tokio::join!(
        client.send(purge, &url, &headers, "".into()),
        fixture.cluster.control().start(),
    );
    started.unwrap();
    let response = response.unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(fixture.purged_pages().await, ["/a"]);
}
