//! `doctor` finds nothing in a healthy cluster, and reports each problem with its fix. Also covers the control
//! plane's event stream, `/v1/explain` and change log.

use std::fs;

use anyhow::{Context, Result, ensure};
use certificate::authority::Authority;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::{eventually, run},
    },
};
use http::Method;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use runtime::clock::Clock;
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpSocket},
    time::timeout,
};

use crate::{
    SECOND,
    purge::clock_skew::an_hour_ahead,
    security::tokens::{call, command},
    sites::registry,
    started, stored,
};

/// Runs `control-plane doctor`. Returns whether it passed, and its output as one line.
pub(crate) async fn run_doctor(control: &Node) -> Result<(bool, String)> {
    let (code, output) = command(control, &["doctor"], None).await;
    ensure!(matches!(code, 0 | 1), "{code}: {output}");
    let words: Vec<_> = output.split_whitespace().collect();
    Ok((code == 0, words.join(" ")))
}

/// Waits until `doctor` fails and prints all of `expected`.
pub(crate) async fn doctor_finds(control: &Node, expected: &[&str]) {
    eventually("doctor reports the problem", async || {
        let (is_good, output) = run_doctor(control).await?;
        for words in expected {
            ensure!(output.contains(words), "not {words:?}: {output}");
        }
        ensure!(!is_good, "{output}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Waits until `doctor` prints all of `present` and none of `absent`.
pub(crate) async fn doctor_prints(control: &Node, present: &[&str], absent: &[&str]) {
    eventually(&format!("{present:?} without {absent:?}"), async || {
        let (_, output) = run_doctor(control).await?;
        let has = |words: &&str| output.contains(words);
        ensure!(has(&"Checked: "), "{output}");
        ensure!(
            present.iter().all(has) && !absent.iter().any(has),
            "{output}"
        );
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn old_state_and_failed_writes_are_reported_until_they_end_at_any_log_level() {
    let origin = Origin::start().await.unwrap();
    let mut plan = Plan::new(1, &origin.url()).edge_setting("cache", "disk", "64MiB");
    plan.env = vec![("RUST_LOG".into(), "off".into())];
    let mut cluster = plan.prepare().await.unwrap();
    let now = Clock::system().now();
    let made = Authority::generate("x", now)
        .issue(&["other.test".to_owned()], now)
        .unwrap();
    let cert = cluster.root.join("cert");
    let key = cluster.root.join("key");
    fs::write(&cert, made.chain()).unwrap();
    fs::write(&key, made.key()).unwrap();
    let mut config = cluster.edges[0].read_config().unwrap();
    let files = toml::Value::try_from(json!([{"cert": cert, "key": key}]));
    config.insert("certificate".into(), files.unwrap());
    harness::nodes::cluster::set(&mut config, "listen", "https", "127.0.0.1:0");
    cluster.edges[0].write_config(&config).unwrap();
    let seeds = cluster.edges[0].data_dir.join("seeds.json");
    fs::create_dir_all(&seeds).unwrap();
    cluster.start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &mut cluster.edges[0];

    edge.configure("cache", "disk", "65MiB").unwrap();
    let log = toml::Value::try_from(json!({"to": "/dev/full"}));
    edge.configure("log", "access", log.unwrap()).unwrap();
    edge.process().signal_reload();
    doctor_prints(control, &["Restart it for these keys: cache.disk"], &[]).await;
    edge.get("/").await.unwrap();
    fs::write(&cert, "half a file").unwrap();
    edge.configure("cache", "disk", "much").unwrap();
    edge.process().signal_reload();
    let expected = [
        "edge-1 cannot reload its configuration",
        "edge-1 cannot reload a certificate",
        "edge-1 cannot write the access log",
        "edge-1 cannot write the seeds",
    ];
    doctor_prints(control, &expected, &[]).await;

    fs::remove_dir(seeds).unwrap();
    fs::write(&cert, made.chain()).unwrap();
    edge.write_config(&config).unwrap();
    edge.process().signal_reload();
    doctor_prints(control, &["No problems found"], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_cluster_has_no_problems() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(2, &origin.url()).edge_setting("cache", "disk", "64MiB");
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    stored(&cluster.edges[0], "/a").await;
    let control = cluster.control.as_ref().unwrap();
    eventually("the doctor finds nothing", async || {
        let (is_good, output) = run_doctor(control).await?;
        let expected =
            "No problems found. Checked: the clocks and names of 2 edges and one control plane";
        ensure!(is_good && output.starts_with(expected), "{output}");
        ensure!(
            output.contains("2 edges, and their connections to one origin"),
            "{output}"
        );
        Ok(())
    })
    .await
    .unwrap();
    let (code, output) = command(control, &["doctor", "--json"], None).await;
    let report: Value = serde_json::from_str(&output).unwrap();
    assert!(code == 0 && report["problems"] == json!([]), "{output}");
    assert_eq!(
        control.get_admin("/v1/problems").await.unwrap().text(),
        "[]"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_problem_is_reported_with_its_fix() {
    // An origin that closes every connection, and an address where nothing listens.
    let broken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", broken.local_addr().unwrap());
    let hanging_up = tokio::spawn(async move {
        while let Ok((stream, _)) = broken.accept().await {
            drop(stream);
        }
    });
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed_at = closed.local_addr().unwrap().to_string();

    let mut cluster = Plan::new(4, &origin).prepare().await.unwrap();
    let copied = &cluster.edges[3];
    copied.configure("node", "id", "edge-3").unwrap();
    let hidden = &cluster.edges[1];
    hidden
        .configure("advertise", "peer", closed_at.as_str())
        .unwrap();
    cluster.start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    eventually("the edge has tried the origin", async || {
        let response = cluster.edges[0].get("/a").await?;
        ensure!(response.status >= 500, "{}", response.status);
        let hidden =
            format!("edge-2 is alive, but cannot be reached at its peer address {closed_at} ");
        let origin = format!("The origin {origin} of site ");
        let (_, output) = run_doctor(control).await?;
        for words in [
            &*hidden,
            "Open this port (TCP) between all nodes",
            &*origin,
            "2 nodes have the id edge-3 ",
            "Give each its own `node.id`",
        ] {
            ensure!(output.contains(words), "not {words:?}: {output}");
        }
        Ok(())
    })
    .await
    .unwrap();
    let origins = control
        .get_admin("/v1/origins")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(origins[0]["healthy"], false, "{origins}");
    drop(closed);
    hanging_up.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_that_is_down_is_reported_before_a_visitor_needs_it() {
    let origin = TcpSocket::new_v4().unwrap();
    origin.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", origin.local_addr().unwrap());
    let cluster = started(Plan::new(3, &url)).await;
    let control = cluster.control.as_ref().unwrap();
    let what = format!("The origin {url} of site refuses connections");
    doctor_finds(control, &[&*what, "Start the server"]).await;
    let _listener = origin.listen(64).unwrap();
    eventually("doctor finds no problem", async || {
        let (is_good, output) = run_doctor(control).await?;
        ensure!(is_good, "{output}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_that_accepts_connections_but_fails_visitors_is_reported() {
    let origin = Origin::start().await.unwrap();
    origin.route("/", MockResponse::bytes(vec![1; 1_000]).cut_after(10));
    origin.route("/error", MockResponse::status(500));
    origin.route("/cut", MockResponse::bytes(vec![1; 1_000]).cut_after(10));
    let cluster = started(Plan::new(1, &origin.url())).await;
    for path in ["/error", "/error", "/error", "/cut"] {
        let response = cluster.edges[0].get(path).await;
        assert!(!response.is_ok_and(|response| response.status == 200));
    }
    let expected = [
        "of the requests for site get a 5xx response",
        "The origin http://",
    ];
    doctor_finds(cluster.control.as_ref().unwrap(), &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn downloads_that_break_off_are_reported() {
    let origin = Origin::start().await.unwrap();
    origin.route("/", MockResponse::bytes("home"));
    let cluster = started(Plan::new(1, &origin.url())).await;
    for path in ["/a", "/b", "/c"] {
        origin.route(
            path,
            MockResponse::bytes(vec![1; 200_000]).cut_after(100_000),
        );
        for agent in ["Wget", "curl"] {
            let headers = [("user-agent", agent)];
            assert!(cluster.edges[0].get_with(path, &headers).await.is_err());
        }
    }
    let expected = ["of the requests for site get an incomplete response"];
    doctor_finds(cluster.control.as_ref().unwrap(), &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_bucket_permission_is_reported() {
    let bucket = Origin::start().await.unwrap();
    let refusal =
        "<Code>AccessDenied</Code><Message>not authorized to perform: kms:Decrypt</Message>";
    bucket.route("/files/a", MockResponse::bytes(refusal).with_status(403));
    let s3 = serde_json::from_value(json!({"bucket": "files"})).unwrap();
    let cluster = started(Plan::new(1, &bucket.url()).site(|site| site.origins[0].s3 = s3)).await;
    assert_eq!(cluster.edges[0].get("/a").await.unwrap().status, 502);
    let fix = "give the key the permission kms:Decrypt";
    doctor_finds(cluster.control.as_ref().unwrap(), &[fix]).await;
}

/// Visitors steered to an edge's own name get its only site. With several sites, the edge cannot know which one
/// they want.
#[tokio::test(flavor = "multi_thread")]
async fn an_advertised_url_without_host_placeholder_is_reported_with_two_sites() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let private = vec!["127.0.0.0/8"];
    let plan = Plan::new(1, &origin.url()).control_setting("origins", "allow_private", private);
    let mut cluster = plan.prepare().await.unwrap();
    let edge = &cluster.edges[0];
    let name = edge.url("");
    edge.configure("advertise", "http", name.as_str()).unwrap();
    let check = ["check", "--config", edge.config.to_str().unwrap()];
    let (_, output) = run(&edge.binary, &check, &[]).await.unwrap();
    let warning = "# advertise has a URL without {host}: as soon as there are several sites";
    assert!(output.contains(warning), "{output}");
    cluster.start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();

    let client = Client::new();
    let steer = format!("http://{}/a", control.steer.unwrap());
    let steered = async || client.get_with(&steer, &[("host", HOST)]).await;
    let sent = steered().await.unwrap();
    assert_eq!(sent.status, 307, "{}", sent.text());
    assert_eq!(sent.header("location"), Some(&*format!("{name}/a")));
    let page = client.get(&format!("{name}/a")).await.unwrap();
    assert_eq!((page.status, page.text().as_str()), (200, "a"));

    let second = json!({"hosts": ["second.test"], "origins": [origin.url()]});
    registry::put(control, "second", &second).await;
    eventually("steering returns 503", async || {
        let refused = steered().await?;
        let reported = refused.text();
        ensure!(
            refused.status == 503 && reported.contains("needs {host}"),
            "{reported}"
        );
        Ok(())
    })
    .await
    .unwrap();
    let what = "be steered to edge-1, because the advertised URL does not identify the site";
    doctor_finds(control, &[what, "set the edge's `advertise.http`"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_is_reported_with_its_fix() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let ahead = an_hour_ahead(&mut cluster.edges[1]).await;
    let expected = [
        "The clock of edge-2 is ",
        " min ahead of that of control ",
        "Run an NTP client there",
    ];
    doctor_finds(cluster.control.as_ref().unwrap(), &expected).await;
    ahead.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_certificate_is_reported_with_its_fix() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(1, &origin.url()).site(|site| site.tls = Some("www".to_owned()));
    let cluster = started(plan).await;
    let control = cluster.control.as_ref().unwrap();
    // The certificate was issued six days ago, and is valid for a week.
    let now = Clock::system().now();
    let authority = Authority::generate("x", now);
    let issued = now - SECOND * 6 * 86_400;
    let hosts = [HOST, "*.site.test"].map(str::to_owned);
    let made = authority.issue(&hosts, issued).unwrap();
    let body = json!({"certificate": made.chain(), "key": made.key()});
    let path = "/v1/certificates/www";
    let put = call(control, Method::PUT, path, None, &body).await;
    assert_eq!(put.status, 201, "{}", put.text());
    let expected = [
        "The certificate www expires in 23 h",
        "Upload the renewed one",
    ];
    doctor_finds(control, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn a_full_disk_is_reported_with_its_fix() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = Plan::new(1, &origin.url()).prepare().await.unwrap();
    cluster.control().start().await.unwrap();
    let edge = &cluster.edges[0];
    let process = edge.start_on_small_disk().await.unwrap();
    // The edge's view of its disk.
    let root = format!("/proc/{}/root", process.id().unwrap());
    let ballast = format!("{root}{}", edge.data_dir.join("ballast").display());
    fs::write(&ballast, "").expect("this test needs access to the edge's disk through /proc");
    let control = cluster.control.as_ref().unwrap();
    eventually("doctor reports the full disk", async || {
        // Fill the disk on every attempt, because the edge may have freed space.
        let written = fs::write(&ballast, vec![1; 32 << 20]);
        ensure!(written.is_err(), "the disk is small");
        let (is_good, output) = run_doctor(control).await?;
        for words in [
            "The disk of edge-1 is full",
            "lower the edge's `cache.disk`",
        ] {
            ensure!(output.contains(words), "not {words:?}: {output}");
        }
        ensure!(!is_good, "{output}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Reads a stream until it has contained all of `expected`.
async fn read_until(stream: &mut Incoming, reported: &mut String, expected: &[&str]) {
    while !expected.iter().all(|words| reported.contains(words)) {
        let frame = timeout(60 * SECOND, stream.frame()).await;
        let frame = frame.unwrap_or_else(|_| panic!("timed out after receiving {reported}"));
        let frame = frame.expect("the stream stays open").unwrap();
        let data = frame.into_data().unwrap_or_default();
        reported.push_str(std::str::from_utf8(&data).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_live_stream_reports_fetches_and_purges_until_shutdown() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a page").max_age(600));
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let url = control.url("/v1/live");
    let (head, mut stream) = Client::new().begin_get(&url, &[]).await.unwrap();
    assert_eq!(head.headers["content-type"], "text/event-stream");
    assert_eq!(head.headers["x-accel-buffering"], "no");
    let first = ["event: pulse\n", "event: minute\n"];
    read_until(&mut stream, &mut String::new(), &first).await;
    // The next `pulse` event shows that the subscription to the event stream is active.
    let mut reported = String::new();
    read_until(&mut stream, &mut reported, &["event: pulse\n"]).await;

    let request_body = json!({"site": "site", "tags": ["product-17"]});
    let purged = call(control, Method::POST, "/v1/purges", None, &request_body).await;
    let seq = &purged.json().unwrap()["seq"];
    let receipts = ["edge-1", "edge-2"].map(|edge| {
        format!(
            "event: purge\ndata: {{\"seq\":{seq},\"node\":\"{edge}\",\"state\":\"acknowledged\""
        )
    });
    let subject = "\"subject\":\"product-17\"";
    let expected = [&*receipts[0], &*receipts[1], "event: change\n", subject];
    read_until(&mut stream, &mut reported, &expected).await;

    cluster.edges[0].get("/a").await.unwrap();
    let from = origin.url().replace("http://", "\"from\":\"site/");
    let expected = ["event: transfer\n", &*from, "\"kind\":\"origin\""];
    read_until(&mut stream, &mut reported, &expected).await;

    // The stream ends cleanly, and does not delay the shutdown.
    let rest = async {
        while let Some(frame) = stream.frame().await {
            frame.unwrap();
        }
    };
    let (ended, ()) = tokio::join!(cluster.control().terminate(), rest);
    assert!(ended.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_reports_what_edges_hold_and_who_changed_what() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let cluster = registry::cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    stored(&cluster.edges[0], "/a").await;
    let response = control
        .get_admin("/v1/explain?url=http://site.test/a")
        .await;
    let reported = response.unwrap().json().unwrap();
    let held = |n: usize| reported["edges"][n]["held"].as_str().unwrap_or_default();
    assert!(["memory", "disk"].contains(&held(0)), "{reported}");
    assert_eq!(held(1), "no", "{reported}");
    assert_eq!(reported["length"], 1, "{reported}");
    assert_eq!(
        reported["cause"],
        "Fresh for 10m according to the origin's `max-age`"
    );
    let unknown = control
        .get_admin("/v1/explain?url=http://nobody.test/a")
        .await;
    assert_eq!(unknown.unwrap().status, 404);

    let path = "/v1/sites/api";
    for ttl in ["1s", "2s"] {
        let site = json!({"hosts": ["api.test"], "origins": [origin.url()], "default_ttl": ttl});
        let put = call(control, Method::PUT, path, None, &site).await;
        assert!(put.status < 300, "{}", put.text());
    }
    let request_body = json!({"site": "api", "all": true});
    let purged = call(control, Method::POST, "/v1/purges", None, &request_body).await;
    assert_eq!(purged.json().unwrap()["complete"], true);
    let deleted = call(control, Method::DELETE, path, None, &Value::Null).await;
    assert_eq!(deleted.status, 200);
    eventually("all changes are in the journal", async || {
        for path in ["/v1/changes", "/v1/changes?site=api"] {
            let reported = control.get_admin(path).await?.json()?;
            let entries = reported.as_array().context("a list")?.iter();
            let of_site = entries.filter(|one| one["subject"] == "api" || one["site"] == "api");
            let what: Vec<_> = of_site.filter_map(|one| one["what"].as_str()).collect();
            let expected = ["deleted", "purged", "changed", "created"];
            ensure!(what == expected, "{path}: {reported}");
            let diff = json!([{"field": "default_ttl", "removed": "1s", "added": "2s"}]);
            let differs = reported.as_array().context("a list")?.iter();
            ensure!(
                differs.filter(|one| one["diff"] == diff).count() == 1,
                "{reported}"
            );
        }
        Ok(())
    })
    .await
    .unwrap();

    let last = control.get_admin("/v1/purges?last=1&receipts=true").await;
    let last = last.unwrap().json().unwrap();
    let receipts = last[0]["nodes"].as_array().unwrap();
    let has_it = |one: &&Value| one["state"] == "acknowledged";
    assert_eq!(receipts.iter().filter(has_it).count(), 2, "{last}");
    eventually("edges have reported their state", async || {
        let nodes = control.get_admin("/v1/nodes").await?.json()?;
        let nodes = nodes["nodes"].as_array().context("a list")?;
        for edge in nodes.iter().filter(|node| node["role"] == "edge") {
            ensure!(edge["state"] == "ready", "{edge}");
            ensure!(edge["purges_behind"] == 0, "{edge}");
            ensure!(edge["started_at"].as_u64() > Some(0), "{edge}");
            for figure in ["version", "cpu", "cores", "memory", "disk", "objects"] {
                ensure!(!edge[figure].is_null(), "no {figure}: {edge}");
            }
        }
        Ok(())
    })
    .await
    .unwrap();
}
