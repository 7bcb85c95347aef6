//! gRPC with a real client and a real server: calls behave as they do directly.

use std::path::PathBuf;

use harness::nodes::{
    cluster::{HOST, Plan},
    process::{Process, checkout, free_port, run},
};

use super::tunnels::with_tunnel;
use crate::{operations::doctor::doctor_finds, started, text};

pub(crate) fn python() -> PathBuf {
    std::env::var_os("TESTS_PYTHON").map_or_else(|| "/usr/bin/python3".into(), PathBuf::from)
}

fn script() -> PathBuf {
    checkout().join("tests/e2e/origins/grpc_calls.py")
}

/// Starts the server, and returns its address.
pub(crate) async fn server() -> (Process, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let server = Process::start(
        "server",
        &python(),
        &[text(&script()), "serve", &address],
        &[],
    )
    .unwrap();
    server.log().wait_for("serving").await.unwrap();
    (server, address)
}

/// Runs the client's `calls` against `address`, and returns what it saw.
pub(crate) async fn client(calls: &str, address: &impl ToString) -> String {
    let script = script();
    let arguments = [text(&script), calls, &address.to_string(), HOST];
    let (status, output) = run(&python(), &arguments, &[]).await.unwrap();
    assert!(status.success(), "{output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs grpcio")]
async fn calls_behave_as_they_do_directly_also_through_a_tunnel() {
    let (_server, address) = server().await;
    let direct = client("all", &address).await;
    assert!(direct.contains("the server saw: cancelled"), "{direct}");
    let url = format!("h2c://{address}");
    let plan = |edges| Plan::new(edges, &url).site(|site| site.origin_concurrency = Some(8));
    let cluster = started(plan(1)).await;
    assert_eq!(client("all", &cluster.edges[0].http).await, direct);

    let (cluster, token) = with_tunnel(plan(3), 2).await;
    let mut connector = cluster.connect(&token, &url, 2).await.unwrap();
    for edge in &cluster.edges[1..] {
        assert_eq!(client("all", &edge.http).await, direct, "{}", edge.id);
    }
    connector.terminate().await.unwrap();
    let failed = client("one", &cluster.edges[0].http).await;
    assert!(failed.contains("UNAVAILABLE The origin"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs grpcio")]
async fn doctor_names_the_key_for_an_origin_that_speaks_only_http2() {
    let (_server, address) = server().await;
    let url = format!("http://{address}");
    let mut cluster = started(Plan::new(1, &url)).await;
    let failed = client("one", &cluster.edges[0].http).await;
    assert!(failed.contains("UNAVAILABLE The origin"), "{failed}");
    doctor_finds(cluster.control(), &["speaks only HTTP/2", "`http2 = true`"]).await;
}
