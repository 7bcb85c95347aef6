//! Output for operators: Prometheus metrics, command output, and `/explain`.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Plan},
        process::{Process, checkout, eventually, free_port, run},
    },
};

use crate::{installed, security::tokens::command, started, stored};

/// Starts three edges that have each served a miss and a hit.
async fn cluster_with_traffic() -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(60));
    let cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    // A label's series appear with the first request.
    for edge in &cluster.edges {
        edge.get("/a").await.unwrap();
        stored(edge, "/a").await;
    }
    (origin, cluster)
}

/// Starts Prometheus with `config`, and returns it with its address.
fn start_prometheus(cluster: &Cluster, config: &str) -> (Process, String) {
    let file = cluster.root.join("prometheus.yml");
    fs::write(&file, config).unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let data = cluster.root.join("prometheus");
    let args = [
        format!("--config.file={}", file.display()),
        format!("--web.listen-address={address}"),
        format!("--storage.tsdb.path={}", data.display()),
    ];
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let process = Process::start("prometheus", &installed("prometheus"), &args, &[]).unwrap();
    (process, address)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_exports_its_metrics() {
    let (_origin, cluster) = cluster_with_traffic().await;
    for node in cluster.nodes() {
        let text = node.get_admin("/metrics").await.unwrap().text();
        let families: &[&str] = if node.steer.is_some() {
            &["control_plane_nodes"]
        } else {
            &[
                "edge_requests_total",
                "edge_response_bytes_total",
                "edge_request_duration_seconds",
                "edge_cache_bytes",
                "edge_cache_objects",
                "edge_members",
                "edge_purge_seq_applied",
                "edge_digest_false_hits_total",
            ]
        };
        for family in families {
            assert!(
                text.contains(&format!("# TYPE {family} ")),
                "{}: no {family}",
                node.id
            );
        }
    }
    let edge = &cluster.edges[0];
    eventually("the hit is counted", async || {
        let labels = ["site=\"site\"", "outcome=\"hit\""];
        ensure!(edge.metric("edge_requests_total", &labels).await? >= 1.0);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(
        edge.metric("edge_origin_requests_total", &["site=\"site\""])
            .await
            .unwrap(),
        1.0
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs promtool and prometheus")]
async fn prometheus_accepts_the_metrics_of_every_node() {
    let promtool = installed("promtool");
    let (_origin, cluster) = cluster_with_traffic().await;
    for node in cluster.nodes() {
        let text = node.get_admin("/metrics").await.unwrap().text();
        let mut check = Command::new(&promtool)
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        check
            .stdin
            .take()
            .unwrap()
            .write_all(text.as_bytes())
            .unwrap();
        let output = check.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && said.is_empty(),
            "{}: {said}",
            node.id
        );
    }

    // The configuration that ships with the project, with this cluster's ports.
    let shipped = fs::read_to_string(checkout().join("deploy/prometheus-local.yml")).unwrap();
    let mut config = shipped.replace(
        "alerts.yml",
        checkout().join("deploy/alerts.yml").to_str().unwrap(),
    );
    let control = cluster.control.as_ref().unwrap();
    let ports = [
        ("9091", &cluster.edges[0]),
        ("9092", &cluster.edges[1]),
        ("9093", &cluster.edges[2]),
        ("7900", control),
    ];
    for (usual, node) in ports {
        let usual = format!("127.0.0.1:{usual}");
        assert!(config.contains(&usual), "{shipped}");
        config = config.replace(&usual, &format!("127.0.0.1:{}", node.admin.port()));
    }
    config = config
        .replace("scrape_interval: 5s", "scrape_interval: 1s")
        .replace("scrape_timeout: 4s", "scrape_timeout: 1s");
    let (_process, address) = start_prometheus(&cluster, &config);
    let client = Client::new();
    eventually("every node is scraped", async || {
        let url = format!("http://{address}/api/v1/query?query=up");
        let response = client.get(&url).await?.json()?;
        let series = response["data"]["result"].as_array().context("no result")?;
        let up = series.iter().filter(|s| s["value"][1] == "1").count();
        ensure!(
            (up, series.len()) == (4, 4),
            "{up} of {}: {response}",
            series.len()
        );
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_commands_work() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    eventually("the nodes are listed", async || {
        let (code, table) = command(control, &["nodes"], None).await;
        ensure!(
            code == 0 && table.contains("edge-1") && table.contains("edge-2"),
            "{table}"
        );
        Ok(())
    })
    .await
    .unwrap();
    for (words, key) in [
        (&["nodes", "--json"][..], "nodes"),
        (&["peers", "--node", "edge-1", "--json"], "peers"),
        (&["edges", "--client", "8.8.8.8", "--json"], "edges"),
    ] {
        let (code, output) = command(control, words, None).await;
        assert_eq!(code, 0, "{words:?}: {output}");
        let json: serde_json::Value = serde_json::from_str(&output).unwrap();
        assert!(
            !json[key].as_array().unwrap().is_empty(),
            "{words:?}: {output}"
        );
    }
    let (code, output) = command(control, &["peers", "--node", "nobody"], None).await;
    assert!(code != 0 && output.contains("nobody"), "{output}");
    let healthy = ["healthy", "--admin", &cluster.edges[0].admin.to_string()];
    let (status, output) = run(&cluster.edges[0].binary, &healthy, &[]).await.unwrap();
    assert!(status.success(), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_explains_what_is_cached_and_why() {
    let (origin, cluster) = crate::alone().await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    edge.get("/a").await.unwrap();
    stored(edge, "/a").await;
    let known = edge
        .get_admin("/explain?url=http://site.test/a")
        .await
        .unwrap();
    assert_eq!(known.status, 200, "{}", known.text());
    let known = known.json().unwrap();
    let key = known["key"].as_str().unwrap();
    assert!(key.parse::<object::key::Key>().is_ok(), "{known}");
    let unknown = edge.explain("/b").await.unwrap();
    assert_ne!(known["key"], unknown["key"]);
    assert_eq!(edge.get_admin("/livez").await.unwrap().status, 200);
    assert!(
        edge.get_admin("/explain?url=nonsense")
            .await
            .unwrap()
            .status
            >= 400
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_has_the_same_series_as_the_admin_port() {
    let (_origin, cluster) = cluster_with_traffic().await;
    let control = cluster.control.as_ref().unwrap();
    let relayed = control
        .get_admin("/v1/targets/edge-1")
        .await
        .unwrap()
        .text();
    for series in [
        "edge_members{state=\"ready\"} 4",
        "edge_gossip_datagrams_total{",
    ] {
        assert!(relayed.contains(series), "no {series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_object_is_no_eviction() {
    let (origin, cluster) = crate::alone_with_clock().await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("a").max_age(120));
    stored(edge, "/a").await;
    crate::expire(&cluster).await;
    stored(edge, "/a").await;
    assert_eq!(origin.received("/a").len(), 2);
    assert_eq!(
        edge.metric("edge_evictions_total", &["tier=\"memory\""])
            .await
            .unwrap(),
        0.0
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs prometheus")]
async fn the_manuals_prometheus_alerts_only_for_a_killed_edge() {
    let (_origin, mut cluster) = cluster_with_traffic().await;
    let manual = fs::read_to_string(checkout().join("docs/monitoring.md")).unwrap();
    let config = manual
        .split("```yaml\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    // Edges that seem to be on another machine than Prometheus are scraped through the relay.
    let api = format!("0.0.0.0:{}", cluster.control().admin.port());
    let config = config
        .replace(
            "/usr/share/skerry",
            checkout().join("deploy").to_str().unwrap(),
        )
        .replace("localhost:7900", &api);
    let config = format!("global: {{ scrape_interval: 2s, evaluation_interval: 1s }}\n{config}");
    let (_process, address) = start_prometheus(&cluster, &config);
    let client = Client::new();
    let query = async |expression: &str, label: &str| {
        let response = client
            .get(&format!("http://{address}/api/v1/query?query={expression}"))
            .await?
            .json()?;
        let series = response["data"]["result"].as_array().context("no result")?;
        let mut labels = Vec::from_iter(
            series
                .iter()
                .filter_map(|one| Some(one["metric"][label].as_str()?.to_owned())),
        );
        labels.sort();
        anyhow::Ok(labels.join(" "))
    };
    // An alert is listed from the first time that its condition holds.
    eventually(
        "the rules have seen three scrapes of each edge",
        async || {
            let scraped =
                query("count_over_time(edge_members_max%5B5m%5D)%3E2", "instance").await?;
            let alerts = query("ALERTS", "alertname").await?;
            ensure!(
                scraped == "edge-1 edge-2 edge-3" && alerts.is_empty(),
                "{scraped}: {alerts}"
            );
            Ok(())
        },
    )
    .await
    .unwrap();
    cluster.edges[1].kill9().await.unwrap();
    eventually("the killed edge is reported", async || {
        let alerts = [
            query("ALERTS", "alertname").await?,
            query("ALERTS", "instance").await?,
        ];
        ensure!(alerts == ["EdgeDown", "edge-2"], "{alerts:?}");
        Ok(())
    })
    .await
    .unwrap();
}
