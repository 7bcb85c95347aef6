//! Draining an edge: it still serves the requests that reach it, but no new traffic is steered to it.

use anyhow::{Result, ensure};
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::{Value, json};

use crate::{
    security::tokens::{call, command},
    started,
};

/// Returns an edge's entry in the control plane's node list.
async fn node_entry(control: &Node, id: &str) -> Result<Value> {
    let nodes = control.get_admin("/v1/nodes").await?.json()?;
    let nodes = nodes["nodes"].as_array().cloned().unwrap_or_default();
    let node = nodes.into_iter().find(|node| node["id"] == id);
    Ok(node.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_edge_serves_requests_but_gets_no_new_traffic() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let all_ready = async || {
        for id in ["edge-1", "edge-2"] {
            let node = node_entry(control, id).await?;
            ensure!(node["phase"] == "ready", "{node}");
        }
        Ok(())
    };
    eventually("both edges are ready", all_ready).await.unwrap();
    let nodes = async |words: &[&str]| command(control, &[&["nodes"], words].concat(), None).await;
    let (code, output) = nodes(&["drain", "edge-1"]).await;
    assert!(code == 0 && !output.contains("warning"), "{output}");
    // The command returns once all nodes have been informed.
    let node = node_entry(control, "edge-1").await.unwrap();
    assert_eq!(
        (&node["phase"], &node["drained"]),
        (&json!("draining"), &json!(true))
    );
    let (_, table) = nodes(&[]).await;
    assert!(table.contains("drained"), "{table}");

    let [drained, other] = &cluster.edges[..] else {
        panic!("two edges");
    };
    let ready = drained.get_admin("/readyz").await.unwrap();
    assert_eq!(ready.status, 503);
    assert!(
        ready.text().contains("nodes resume edge-1"),
        "{}",
        ready.text()
    );
    assert_eq!(drained.get("/a").await.unwrap().text(), "a");
    let steer = format!("http://{}/a", control.steer.unwrap());
    for _ in 0..4 {
        let steered = Client::new()
            .get_with(&steer, &[("host", HOST)])
            .await
            .unwrap();
        let to = steered.header("location").unwrap_or_default().to_owned();
        let port = format!(":{}/", other.http.port());
        assert!(steered.status == 307 && to.contains(&port), "{to}");
    }
    // A purge still waits for the drained edge, because it still serves requests.
    let purge = json!({"site": "site", "urls": ["/a"]});
    let purged = call(control, Method::POST, "/v1/purges", None, &purge).await;
    let purged = purged.json().unwrap();
    assert_eq!(purged["complete"], true, "{purged}");
    assert_eq!(purged["nodes"].as_array().unwrap().len(), 2, "{purged}");

    // Draining the last edge leaves none for new visitors.
    let (code, output) = nodes(&["drain", "edge-2"]).await;
    assert!(code == 0 && output.contains("no edge is ready"), "{output}");
    for (words, expected) in [
        (&["drain", "edge-9"][..], "no live edge"),
        (&["drain", "control"], "no live edge"),
    ] {
        let (code, output) = nodes(words).await;
        assert!(
            code != 0 && output.contains(expected),
            "{words:?}: {output}"
        );
    }
    let (code, output) = nodes(&["resume", "edge-2"]).await;
    assert!(code == 0, "{output}");
    assert_eq!(other.get_admin("/readyz").await.unwrap().status, 200);

    // A restart also ends the drain.
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    eventually("the edge is back in service", async || {
        let node = node_entry(control, "edge-1").await?;
        ensure!(
            node["phase"] == "ready" && node["drained"] != true,
            "{node}"
        );
        Ok(())
    })
    .await
    .unwrap();
}
