//! Only administrators read the paths of visitors' URLs.

use anyhow::ensure;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{cluster::Plan, process::eventually},
};
use http::Method;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use wire::MAC_HEADER;

use super::tokens::{call, create_token};
use crate::started;

const LINK: &str = "/reset/opensesame";

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_token_reads_paths() {
    let origin = Origin::start().await.unwrap();
    origin.route(LINK, MockResponse::status(410));
    let cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let reader = create_token(control, &["--name", "a", "--role", "read"], Some(&admin)).await;
    let arguments = ["--name", "b", "--role", "purge", "--site", "site"];
    let purger = create_token(control, &arguments, Some(&admin)).await;
    let get = async |path: &str, token: Option<&str>| {
        call(control, Method::GET, path, token, &Value::Null).await
    };
    cluster.edges[0].get(LINK).await.unwrap();
    let urls = json!({"site": "site", "urls": [LINK]});
    let purge = async |token: &str| {
        let purged = call(control, Method::POST, "/v1/purges", Some(token), &urls).await;
        format!("/v1/purges/{}", purged.json().unwrap()["seq"])
    };
    let own = purge(&purger).await;
    assert!(get(&own, Some(&purger)).await.text().contains(LINK));
    let receipt = purge(&admin).await;
    let job = call(control, Method::POST, "/v1/warm", Some(&admin), &urls).await;

    for path in [
        "/v1/requests",
        "/v1/requests?by=path",
        "/v1/requests?by=status",
        "/v1/top",
        "/v1/top?node=edge-1",
        "/v1/purges",
        "/v1/purges?last=5&receipts=true",
        &receipt,
        "/v1/changes",
        job.header("location").unwrap(),
    ] {
        let shown = eventually(path, async || {
            ensure!(get(path, Some(&admin)).await.text().contains(LINK));
            Ok(())
        });
        shown.await.unwrap();
        for token in [Some(&*reader), Some(&*purger), None] {
            let response = get(path, token).await;
            assert!(
                !response.text().contains(LINK),
                "{path}: {}",
                response.text()
            );
            assert_eq!(response.header(MAC_HEADER), None, "{path}");
        }
        assert!(get(path, Some(&reader)).await.text().contains("/{hidden}"));
    }
    for (token, status) in [(&admin, 200), (&reader, 403), (&purger, 403)] {
        assert_eq!(
            get("/v1/requests?path=/reset/o", Some(token)).await.status,
            status
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn live_events_show_paths_only_to_an_admin_token() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let reader = create_token(control, &["--name", "a", "--role", "read"], Some(&admin)).await;
    for token in [&admin, &reader] {
        let bearer = format!("Bearer {token}");
        let (_, mut stream) = Client::new()
            .begin_get(&control.url("/v1/live"), &[("authorization", &bearer)])
            .await
            .unwrap();
        let mut events = String::new();
        let mut read_until = async |text: &str, count: usize| {
            while events.matches(text).count() < count {
                let frame = stream.frame().await.unwrap().unwrap();
                events += &String::from_utf8_lossy(frame.data_ref().unwrap());
            }
        };
        // The second pulse shows that the subscription is active.
        read_until("event: pulse", 2).await;
        let urls = json!({"site": "site", "urls": [LINK]});
        call(control, Method::POST, "/v1/purges", Some(&admin), &urls).await;
        read_until("event: purge", 1).await;
        assert_eq!(events.contains(LINK), *token == admin, "{events}");
    }
}
