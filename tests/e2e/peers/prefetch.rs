//! Cache warming: the CLI command, resuming after restarts of any node, and priority for visitors.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use harness::{
    clients::{cache_status::Source, client::Client},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, JSON, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::json;
use settings::quantity::Span;
use tokio::sync::watch;
use wire::{WarmNode, WarmSource, WarmState, WarmStatus};

use crate::{
    SECOND, heard_of,
    security::tokens::{call, command},
    started, stored,
};

/// Submits a job, which must be accepted.
async fn submit(control: &Node, job: &serde_json::Value) -> WarmStatus {
    let response = call(control, Method::POST, "/v1/warm", None, job).await;
    assert_eq!(response.status, 202, "{}", response.text());
    let status: WarmStatus = serde_json::from_slice(&response.body).unwrap();
    let at = format!("/v1/warm/{}", status.id);
    assert_eq!(response.header("location"), Some(&*at));
    status
}

/// Starts the plan and waits until the control plane knows every edge.
async fn start_registered(plan: Plan) -> Cluster {
    let cluster = started(plan).await;
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(cluster.edges.len()).await.unwrap();
    cluster
}

async fn job_status(control: &Node, id: &str) -> Result<WarmStatus> {
    let response = control.get_admin(&format!("/v1/warm/{id}")).await?;
    ensure!(response.status == 200, "{}", response.text());
    Ok(serde_json::from_slice(&response.body)?)
}

/// Waits until a job's status satisfies `fits`.
async fn until(control: &Node, id: &str, fits: impl Fn(&WarmStatus) -> bool) -> WarmStatus {
    eventually("the job reaches the expected state", async || {
        let status = job_status(control, id).await?;
        ensure!(fits(&status), "{status:?}");
        Ok(status)
    })
    .await
    .unwrap()
}

fn is_done(status: &WarmStatus) -> bool {
    status.state == WarmState::Done
}

fn settled(status: &WarmStatus) -> usize {
    let nodes = status.nodes.iter();
    nodes.map(|node| node.done + node.failed).sum()
}

fn from(node: &WarmNode, source: WarmSource) -> usize {
    node.sources.get(&source).map_or(0, |tally| tally.objects)
}

/// If an object varies by `Accept-Encoding`, the variants for browsers and other clients are fetched. If it varies by
/// another header, only the variant without that header is.
#[tokio::test(flavor = "multi_thread")]
async fn common_encodings_are_warmed_too() {
    let origin = Origin::start().await.unwrap();
    origin.route_by("/page", |request| {
        let coding = match request.header("accept-encoding") {
            None => "identity",
            Some(said) if said.contains("zstd") => "zstd",
            Some(said) if said.contains("br") => "br",
            Some(_) => "gzip",
        };
        let response = MockResponse::bytes(format!("{coding:8}"))
            .max_age(600)
            .header("vary", "accept-encoding")
            .header("x-coding", coding);
        response.into()
    });
    let spoken = MockResponse::bytes("hello").max_age(600);
    origin.route("/spoken", spoken.header("vary", "accept-language"));
    let cluster = start_registered(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let job = json!({"site": "site", "urls": ["/page", "/spoken"]});
    let job = submit(control, &job).await;
    let done = until(control, &job.id, is_done).await;
    assert_eq!((done.nodes[0].done, done.nodes[0].bytes), (2, 4 * 8 + 5));
    assert_eq!(origin.requests(), 5);
    let url = cluster.edges[0].url("/page");
    for (accepted, coding) in [
        ("gzip, deflate, br, zstd", "zstd"),
        ("gzip, deflate, br", "br"),
        ("br, deflate, gzip", "br"),
        ("gzip", "gzip"),
    ] {
        let headers = [("host", HOST), ("accept-encoding", accepted)];
        let response = Client::new().get_with(&url, &headers).await.unwrap();
        assert_eq!(response.header("x-coding"), Some(coding), "{accepted}");
        assert!(response.cache_status().hit, "{accepted}: {response:?}");
    }
    assert_eq!(origin.requests(), 5);
}

/// Each object is fetched from the origin once. After one edge is warmed, the others fetch from it.
#[tokio::test(flavor = "multi_thread")]
async fn other_edges_are_warmed_from_a_warm_peer() {
    const OBJECTS: usize = 20;
    let origin = Origin::start().await.unwrap();
    let paths: Vec<_> = (0..OBJECTS).map(|n| format!("/{n}")).collect();
    for path in &paths {
        origin.route(path, MockResponse::bytes(path.repeat(100)).max_age(600));
    }
    let cluster = start_registered(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let first = json!({"site": "site", "urls": paths, "nodes": ["edge-1"]});
    let job = submit(control, &first).await;
    let done = until(control, &job.id, is_done).await;
    let [one] = &done.nodes[..] else {
        panic!("{done:?}")
    };
    let bytes = paths.iter().map(|path| path.len() as u64 * 100).sum();
    assert_eq!(
        (one.done, one.failed, one.bytes),
        (OBJECTS, 0, bytes),
        "{one:?}"
    );
    assert_eq!(from(one, WarmSource::Origin), OBJECTS, "{one:?}");
    assert_eq!(origin.requests(), OBJECTS as u64);
    for edge in &cluster.edges[1..] {
        heard_of(edge, "edge-1", OBJECTS as u64).await.unwrap();
    }
    let list = paths.join("\n");
    let job = submit(control, &json!({"site": "site", "list": list})).await;
    let done = until(control, &job.id, is_done).await;
    assert_eq!(
        from(&done.nodes[0], WarmSource::Stored),
        OBJECTS,
        "{done:?}"
    );
    for other in &done.nodes[1..] {
        // A digest has only 16 bits of each key, so false positives occasionally send a request to the wrong peer.
        assert!(from(other, WarmSource::Peer) > OBJECTS / 2, "{other:?}");
        assert_eq!((other.done, other.bytes), (OBJECTS, bytes), "{other:?}");
    }
    for edge in &cluster.edges {
        for path in &paths {
            let response = edge.get(path).await.unwrap();
            assert_eq!(response.cache_status().source(), Source::Hit, "{path}");
            assert_eq!(response.text(), path.repeat(100));
        }
    }
    let warmed = cluster.edges[1].metric("edge_warmed_total", &["from=\"peer\""]);
    assert!(warmed.await.unwrap() > 0.0);
    // Warming does not count as visitor traffic.
    let requests = cluster.edges[1].metric("edge_requests_total", &["outcome=\"miss\""]);
    assert!(requests.await.unwrap() < 0.5);
    // No client address is sent to the origin, because there is no client.
    let request = &origin.received(&paths[0])[0];
    assert_eq!(request.header("x-forwarded-for"), None);
    assert!(
        request
            .header("forwarded")
            .unwrap()
            .starts_with("for=unknown;")
    );
}

/// A job resumes after `kill -9` of an edge and then of the control plane. In the end, every URL is fetched and counted
/// once.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_resumes_after_an_edge_and_the_control_plane_are_killed() {
    const OBJECTS: usize = 120;
    let origin = Origin::start().await.unwrap();
    let list: String = (0..OBJECTS).map(|n| format!("/{n}\n")).collect();
    let (open, gate) = watch::channel(false);
    for n in 0..OBJECTS {
        let mut response = MockResponse::bytes("object").max_age(600);
        // The job must not end before the edge is killed.
        if n == OBJECTS - 1 {
            response = response.held(gate.clone());
        }
        origin.route(&format!("/{n}"), response.head_after(SECOND / 4));
    }
    let mut cluster = start_registered(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let job = json!({"site": "site", "list": list});
    let job = submit(cluster.control.as_ref().unwrap(), &job).await;
    let begun = |status: &WarmStatus| status.nodes.iter().all(|node| node.done >= 10);
    let begun = until(cluster.control.as_ref().unwrap(), &job.id, begun).await;
    eventually("the first objects are on disk", async || {
        let on_disk = cluster.edges[1].metric("edge_cache_objects", &["tier=\"disk\""]);
        let on_disk = on_disk.await?;
        ensure!(on_disk >= begun.nodes[1].done as f64, "{on_disk}");
        Ok(())
    })
    .await
    .unwrap();
    // Real time: objects are only guaranteed to be on disk after a second.
    tokio::time::sleep(SECOND).await;
    cluster.edges[1].kill9().await.unwrap();
    open.send_replace(true);
    let waits = |status: &WarmStatus| status.nodes[1].trouble.is_some();
    let killed = until(cluster.control.as_ref().unwrap(), &job.id, waits).await;
    assert_eq!(killed.state, WarmState::Running);
    let file = cluster
        .control()
        .data_dir
        .join(format!("warm-{}.progress.json", job.id));
    eventually("the progress is saved", async || {
        let saved: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        let nodes = saved["nodes"].as_object().context("no nodes")?.values();
        let done: u64 = nodes.filter_map(|node| node["done"].as_u64()).sum();
        ensure!(done >= settled(&killed) as u64, "{saved}");
        Ok(())
    })
    .await
    .unwrap();
    cluster.control().kill9().await.unwrap();
    cluster.edges[1].start().await.unwrap();
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let again = job_status(control, &job.id).await.unwrap();
    assert!(settled(&again) >= settled(&killed), "{killed:?}\n{again:?}");
    let done = until(control, &job.id, is_done).await;
    for node in &done.nodes {
        assert_eq!((node.done, node.failed), (OBJECTS, 0), "{node:?}");
        assert_eq!(node.bytes, 6 * OBJECTS as u64, "{node:?}");
        assert_eq!(node.trouble, None);
    }
    // Objects stored at least a second before the kill are not lost.
    let young = killed.nodes[1].done - begun.nodes[1].done;
    for (edge, may_lack) in cluster.edges.iter().zip([0, young]) {
        let mut lacks = Vec::new();
        for n in 0..OBJECTS {
            let response = edge.get(&format!("/{n}")).await.unwrap();
            if response.cache_status().source() != Source::Hit {
                lacks.push(n);
            }
        }
        assert!(lacks.len() <= may_lack, "{lacks:?}, of {may_lack}");
    }
    // The finished job stays finished after a restart.
    cluster.control().terminate().await.unwrap();
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    assert_eq!(job_status(control, &job.id).await.unwrap(), done);
}

/// While clients use all origin slots, warming waits; clients never wait for it. A cancelled job starts no more
/// fetches.
#[tokio::test(flavor = "multi_thread")]
async fn clients_take_priority_over_warming_and_a_cancelled_job_stops() {
    const SLOTS: u32 = 2;
    let origin = Origin::start().await.unwrap();
    let open = watch::Sender::new(false);
    for n in 0..SLOTS {
        let response = MockResponse::bytes("held").max_age(600);
        origin.route(&format!("/held/{n}"), response.held(open.subscribe()));
    }
    for n in 0..20 {
        origin.route(&format!("/{n}"), MockResponse::bytes("ahead").max_age(600));
    }
    let long = Span(Duration::from_secs(300));
    let plan = Plan::new(1, &origin.url()).site(|site| {
        site.origin_concurrency = Some(SLOTS);
        site.first_byte_timeout = long;
        site.origin_queue_timeout = Some(long);
    });
    let cluster = start_registered(plan).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let requests: Vec<_> = (0..SLOTS)
        .map(|n| {
            let url = edge.url(&format!("/held/{n}"));
            tokio::spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await })
        })
        .collect();
    eventually("both requests reach the origin", async || {
        ensure!(origin.requests() == u64::from(SLOTS));
        Ok(())
    })
    .await
    .unwrap();
    // This client's fill must leave the queue with the client, although both jobs want its object.
    let url = edge.url("/0");
    let leaving =
        tokio::spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await });
    eventually("the third client is queued", async || {
        ensure!(edge.metric("edge_origin_queue", &[]).await? > 0.5);
        Ok(())
    })
    .await
    .unwrap();
    let urls: Vec<_> = (0..20).map(|n| format!("/{n}")).collect();
    let job = json!({"site": "site", "urls": urls});
    let first = submit(control, &job).await;
    let second = submit(control, &job).await;
    eventually("warming yields to clients", async || {
        let shed = edge
            .metric("edge_shed_total", &["reason=\"unwanted\""])
            .await?;
        ensure!(shed > 8.0, "{shed}");
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(origin.requests(), u64::from(SLOTS));
    leaving.abort();
    eventually("the origin queue is empty", async || {
        let queue = edge.metric("edge_origin_queue", &[]).await?;
        ensure!(queue < 0.5, "{queue}");
        Ok(())
    })
    .await
    .unwrap();
    let status = job_status(control, &first.id).await.unwrap();
    assert_eq!((status.state, settled(&status)), (WarmState::Running, 0));

    let at = format!("/v1/warm/{}", second.id);
    let response = call(control, Method::DELETE, &at, None, &json!(null)).await;
    assert_eq!(response.json().unwrap()["state"], "cancelled");
    open.send_replace(true);
    for response in requests {
        let response = response.await.unwrap().unwrap();
        assert_eq!((response.status, &*response.text()), (200, "held"));
    }
    let done = until(control, &first.id, is_done).await;
    assert_eq!(done.nodes[0].done, 20, "{done:?}");
    let cancelled = job_status(control, &second.id).await.unwrap();
    assert_eq!(
        (cancelled.state, settled(&cancelled)),
        (WarmState::Cancelled, 0)
    );
    let jobs = control.get_admin("/v1/warm").await.unwrap().json().unwrap();
    let jobs: Vec<_> = jobs["jobs"].as_array().unwrap().iter().collect();
    let states: Vec<_> = jobs
        .iter()
        .map(|job| job["state"].as_str().unwrap())
        .collect();
    assert_eq!(states, ["cancelled", "done"]);
}

/// The `warm` command: its output, exit codes and failure messages.
#[tokio::test(flavor = "multi_thread")]
async fn the_command_waits_and_lists_failures() {
    let origin = Origin::start().await.unwrap();
    origin.route("/good", MockResponse::bytes("good").max_age(600));
    origin.route("/gone", MockResponse::status(404).max_age(60));
    let private = MockResponse::bytes("mine").header("cache-control", "private, max-age=60");
    origin.route("/private", private);
    let cluster = start_registered(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let warm = async |more: &[&str]| command(control, &[&["warm"], more].concat(), None).await;
    let (code, output) = warm(&["--site", "site", "--url", "/good", "--wait"]).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("2 of 2 fetches, 8B, 0 failed"), "{output}");
    for edge in &cluster.edges {
        stored(edge, "/good").await;
    }
    let list = cluster.root.join("list");
    let saved = "\u{feff}# what readers want\r\n\"/good\"\r\nsite.test/gone\r\n\r\n/private\r\n";
    std::fs::write(&list, saved).unwrap();
    let list = list.to_string_lossy();
    let args = [
        "--site", "site", "--list", &list, "--node", "edge-2", "--wait",
    ];
    let (code, output) = warm(&args).await;
    assert_eq!(code, 1, "{output}");
    for words in [
        "3 of 3 fetches",
        "2 failed",
        "edge-2: http://site.test/gone: origin responded with 404",
        "edge-2: http://site.test/private: may not be stored: ",
        "2 fetches failed; fix the reported errors",
    ] {
        assert!(output.contains(words), "{words}: {output}");
    }
    let (code, output) = warm(&["--jobs", "--json"]).await;
    let jobs: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert_eq!(code, 0);
    let id = jobs["jobs"][0]["id"].as_str().context("an id").unwrap();
    let (code, output) = warm(&["--status", id]).await;
    assert!(code == 0 && output.contains("done"), "{output}");
    for (args, code, words) in [
        (
            &["--site", "elsewhere", "--url", "/"][..],
            1,
            "site: no site \"elsewhere\"",
        ),
        (&["--site", "site"], 1, "give --url URL or --list FILE"),
        (
            &["--site", "site", "--list", "/none"],
            1,
            "/none: No such file",
        ),
        (&["--site", "site", "--url", "x"], 1, "urls[0]: "),
        (&["--status", "0"], 1, "GET /v1/warm lists them"),
        (&["--url", "/"], 2, "--site"),
        (&["--jobs", "--wait"], 2, "cannot be used with"),
    ] {
        let (ended, output) = warm(args).await;
        assert_eq!(ended, code, "{args:?}: {output}");
        assert!(output.contains(words), "{args:?}: {output}");
    }
}

/// An invalid job is rejected with the right status, and the error names the field.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_jobs_are_rejected() {
    let origin = Origin::start().await.unwrap();
    let cluster = start_registered(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let url = control.url("/v1/warm");
    let post = async |headers: &[(&str, &str)], body: &str| {
        let body = Bytes::from(body.to_owned());
        Client::new()
            .send(Method::POST, &url, headers, body)
            .await
            .unwrap()
    };
    let good = r#"{"site": "site", "urls": ["/"]}"#;
    let forwarded = ("x-forwarded-for", "192.0.2.1");
    let large = format!(r#"{{"site": "site", "list": "{}"}}"#, "x".repeat(17 << 20));
    for (headers, body, status, words) in [
        (
            &[JSON, forwarded][..],
            good,
            403,
            "only from the control plane's machine",
        ),
        (&[], good, 415, "Content-Type"),
        (&[JSON], "{", 400, "JSON"),
        (
            &[JSON],
            r#"{"site": "site", "url": "/"}"#,
            422,
            "unknown field `url`",
        ),
        (&[JSON], r#"{"site": "site", "urls": true}"#, 422, "urls"),
        (
            &[JSON],
            r#"{"site": "other", "urls": ["/"]}"#,
            400,
            "\"field\":\"site\"",
        ),
        (
            &[JSON],
            r#"{"site": "site", "urls": ["http://x.test/"]}"#,
            400,
            "\"field\":\"urls\"",
        ),
        (
            &[JSON],
            r#"{"site": "site", "urls": ["/"], "nodes": ["x"]}"#,
            400,
            "\"field\":\"nodes\"",
        ),
        (
            &[JSON],
            r#"{"site": "site", "urls": ["/"], "regions": ["x"]}"#,
            400,
            "\"field\":\"regions\"",
        ),
        (&[JSON], &large, 413, "split it into several"),
    ] {
        let response = post(headers, body).await;
        let text = response.text();
        assert_eq!(response.status, status, "{text}");
        assert!(text.contains(words), "{words}: {text}");
    }
    let listed = control.get_admin("/v1/warm").await.unwrap().text();
    assert_eq!(listed, r#"{"jobs":[]}"#);
    let response = call(control, Method::DELETE, "/v1/warm/0", None, &json!(null)).await;
    assert_eq!(response.status, 404);
    let response = call(control, Method::PUT, "/v1/warm/0", None, &json!(null)).await;
    assert_eq!(response.status, 405);
    assert_eq!(origin.requests(), 0);
}
