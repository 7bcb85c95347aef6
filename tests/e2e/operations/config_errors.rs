//! Clear errors for bad configurations, bad requests, bad origins and unauthorized nodes.

use std::{fs, path::Path};

use anyhow::ensure;
use harness::{
    clients::client::{Client, raw, raw_status},
    doubles::origin::{Framing, MockResponse, Origin, Script},
    nodes::{
        cluster::{HOST, Node, Plan, write_secret},
        process::{eventually, run},
    },
    pattern::Pattern,
};
use toml::Value;

use crate::{SECOND, alone, started, stored};

/// Runs `check` on a node's configuration file, and returns the output if the check fails.
async fn check_error(node: &Node) -> Option<String> {
    let config = node.config.to_str().expect("a readable path");
    let (status, output) = run(&node.binary, &["check", "--config", config], &[])
        .await
        .expect("the check command runs");
    (!status.success()).then_some(output)
}

/// Starts a node that must fail to start, and returns the error.
async fn failed_start(node: &mut Node) -> String {
    let error = node.start().await.expect_err("the node must not start");
    format!("{error:#}")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_configuration_is_rejected_with_its_key_and_value() {
    let mut cluster = Plan::new(2, "http://127.0.0.1:9").prepare().await.unwrap();
    let good = cluster.edges[0].read_config().unwrap();
    for (section, key, value, words) in [
        ("cache", "memry", Value::from("1MiB"), &["memry"][..]),
        ("cache", "memory", "lots".into(), &["cache.memory", "lots"]),
        ("cache", "disk", "1MiB".into(), &["cache.disk", "1MiB"]),
        ("node", "latitude", 91.0.into(), &["node.latitude", "91"]),
        ("node", "id", "No Name".into(), &["node.id", "No Name"]),
        (
            "listen",
            "http",
            "nowhere".into(),
            &["listen.http", "nowhere"],
        ),
        (
            "cluster",
            "seeds",
            Value::Array(vec!["no-port".into()]),
            &["cluster.seeds", "no-port"],
        ),
        (
            "cluster",
            "secret_file",
            "/nonexistent/secret".into(),
            &["cluster.secret_file", "/nonexistent/secret"],
        ),
        ("limits", "head", "1B".into(), &["limits.head", "1B"]),
        ("nonsense", "key", 1.into(), &["nonsense"]),
    ] {
        let edge = &cluster.edges[0];
        edge.configure(section, key, value).unwrap();
        let output = check_error(edge)
            .await
            .unwrap_or_else(|| panic!("{section}.{key} is accepted"));
        for word in words {
            assert!(
                output.contains(word),
                "{section}.{key}: no {word:?} in {output}"
            );
        }
        edge.write_config(&good).unwrap();
    }
    assert_eq!(check_error(&cluster.edges[0]).await, None);
    fs::write(&cluster.edges[0].config, "[node\nid = 1").unwrap();
    assert!(check_error(&cluster.edges[0]).await.is_some());

    let control = cluster.control();
    let good = control.read_config().unwrap();
    let foreign = harness::nodes::process::checkout()
        .join("common/geo/data/maxmind-test/GeoLite2-ASN-Test.mmdb");
    assert!(foreign.is_file());
    let junk = cluster.root.join("junk.mmdb");
    fs::write(&junk, "this is no database").unwrap();
    for path in [Path::new("/nonexistent.mmdb"), &junk, &foreign] {
        let path = path.to_str().unwrap();
        let control = cluster.control();
        control.configure("geo", "database", path).unwrap();
        let output = failed_start(control).await;
        assert!(
            output.contains(path) && output.contains("database"),
            "{output}"
        );
    }
    let control = cluster.control();
    control.write_config(&good).unwrap();
    control.configure("listen", "htttp", "127.0.0.1:1").unwrap();
    assert!(check_error(control).await.unwrap().contains("htttp"));
    control.write_config(&good).unwrap();
    control.start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_startup_failure_names_its_cause() {
    let (_origin, mut cluster) = alone().await;
    // A second process on the same address, with a directory of its own.
    let http = cluster.edges[0].http;
    let data_dir = cluster.edges[0].data_dir.clone();
    let other = Plan::standalone("http://127.0.0.1:9")
        .prepare()
        .await
        .unwrap()
        .edges
        .remove(0);
    let mut other = other;
    fs::create_dir_all(other.config.parent().unwrap()).unwrap();
    let mut config = cluster.edges[0].read_config().unwrap();
    let mut with = |section: &str, key: &str, value: &str| {
        harness::nodes::cluster::set(&mut config, section, key, value);
        config.clone()
    };
    let spare = cluster.root.join("spare");
    with("node", "data_dir", spare.to_str().unwrap());
    let admin = format!("127.0.0.1:{}", harness::nodes::process::free_port());
    other
        .write_config(&with("listen", "admin", &admin))
        .unwrap();
    let output = failed_start(&mut other).await;
    assert!(
        output.contains("listen.http") && output.contains(&http.to_string()),
        "{output}"
    );

    // A second process with the same data directory, on another address.
    let free = format!("127.0.0.1:{}", harness::nodes::process::free_port());
    with("listen", "http", &free);
    other
        .write_config(&with("node", "data_dir", data_dir.to_str().unwrap()))
        .unwrap();
    let output = failed_start(&mut other).await;
    assert!(
        output.contains("in use") && output.contains(data_dir.to_str().unwrap()),
        "{output}"
    );

    // A file instead of the directory; an unwritable location; data from a later version.
    let file = cluster.root.join("file");
    fs::write(&file, "").unwrap();
    for unusable in [file.to_str().unwrap(), "/proc/cdn-data"] {
        other
            .write_config(&with("node", "data_dir", unusable))
            .unwrap();
        let output = failed_start(&mut other).await;
        assert!(
            output.contains("data_dir") && output.contains(unusable),
            "{output}"
        );
    }
    cluster.edges[0].terminate().await.unwrap();
    fs::write(data_dir.join("VERSION"), "99\n").unwrap();
    let output = failed_start(&mut cluster.edges[0]).await;
    assert!(
        output.contains("99") && output.contains(data_dir.to_str().unwrap()),
        "{output}"
    );
    // The failed start has not damaged the data directory.
    fs::write(data_dir.join("VERSION"), "1\n").unwrap();
    cluster.edges[0].start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_get_an_error_and_never_reach_the_origin() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    let long = "x".repeat(140 << 10);
    for (what, request, statuses) in [
        (
            "an unknown host",
            "GET / HTTP/1.1\r\nHost: elsewhere.test\r\n\r\n".to_owned(),
            &[421][..],
        ),
        ("no host", "GET / HTTP/1.1\r\n\r\n".into(), &[400]),
        (
            "two hosts",
            format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nHost: b.test\r\n\r\n"),
            &[400],
        ),
        (
            "another's URL",
            "GET http://elsewhere.test/ HTTP/1.1\r\nHost: elsewhere.test\r\n\r\n".into(),
            &[421],
        ),
        (
            "a malformed request line",
            format!("GET / nonsense\r\nHost: {HOST}\r\n\r\n"),
            &[400],
        ),
        (
            "not an HTTP request",
            "\u{1}\u{2}\u{3}\r\n\r\n".into(),
            &[400],
        ),
        (
            "a space in a header name",
            format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nbad name: x\r\n\r\n"),
            &[400],
        ),
        (
            "oversized headers",
            format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nx: {long}\r\n\r\n"),
            &[431],
        ),
        (
            "an oversized target",
            format!("GET /{long} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"),
            &[414],
        ),
        (
            "two lengths",
            format!(
                "POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
            ),
            &[400],
        ),
        (
            "lengths that differ",
            format!(
                "POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\nabcd"
            ),
            &[400],
        ),
        (
            "CONNECT",
            "CONNECT elsewhere.test:443 HTTP/1.1\r\nHost: elsewhere.test:443\r\n\r\n".into(),
            &[400, 405, 421],
        ),
    ] {
        // If the connection stays open, this second request closes it, so that the read ends.
        let request =
            request + "GET / HTTP/1.1\r\nHost: elsewhere.test\r\nConnection: close\r\n\r\n";
        let response = raw(edge.http, request.as_bytes()).await.unwrap();
        let status = raw_status(&response);
        assert!(
            status.is_some_and(|s| statuses.contains(&s)),
            "{what}: {:.300}",
            String::from_utf8_lossy(&response)
        );
        // RFC 9211 §2.2: nothing was forwarded.
        let response = String::from_utf8_lossy(&response);
        assert!(!response.contains("fwd="), "{what}: {response:.600}");
        // Each response says which node rejected the request, and why.
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        assert!(
            head.contains("cache-status: edge-1; detail="),
            "{what}: {response:.600}"
        );
        assert!(body.contains(".\n"), "{what}: {response:.600}");
    }
    assert_eq!(origin.requests(), 0);
    origin.route("/", MockResponse::bytes("still here").max_age(60));
    assert_eq!(edge.get("/").await.unwrap().text(), "still here");
    // A body that merely looks like such an error is forwarded unchanged.
    let text = "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
    let body = text.repeat(3);
    let response = MockResponse::bytes(body.clone()).slowly(text.len(), SECOND / 20);
    origin.route("/text", response);
    assert_eq!(edge.get("/text").await.unwrap().text(), body);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_over_the_limit_gets_413_and_never_reaches_the_origin() {
    let (origin, mut cluster) = alone().await;
    origin.route("/upload", MockResponse::bytes("taken"));
    let edge = &mut cluster.edges[0];
    edge.configure("limits", "body", "64KiB").unwrap();
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    let url = edge.url("/upload");
    let post = async |length: usize| {
        let body = vec![b'x'; length].into();
        let client = Client::new();
        let sent = client.send(http::Method::POST, &url, &[("host", HOST)], body);
        sent.await.unwrap().status
    };
    assert_eq!(post(100 << 10).await, 413);
    assert_eq!(origin.requests(), 0);
    assert_eq!(post(60 << 10).await, 200);
    assert_eq!(origin.requests(), 1);
}

/// If the control plane closed while the client was still sending, the client would see a broken connection instead
/// of the response.
#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_error_reaches_a_client_that_is_still_uploading() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap().http;
    for (method, path, status) in [
        ("PUT", "/v1/sites/b", 413),
        ("POST", "/v1/purges", 413),
        ("POST", "/v1/tokens", 413),
        ("POST", "/v1/none", 404),
    ] {
        let length = 20 << 20;
        let mut request = format!(
            "{method} {path} HTTP/1.1\r\nhost: control\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\nconnection: close\r\n\r\n"
        )
        .into_bytes();
        request.resize(request.len() + length, b' ');
        let response = raw(control, &request).await.unwrap();
        assert_eq!(raw_status(&response), Some(status), "{method} {path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_that_misbehaves_is_reported_and_never_cached() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(1, 300_000);
    let good = MockResponse::pattern(&body).max_age(600);
    let cluster = started(Plan::standalone(&origin.url())).await;
    let edge = &cluster.edges[0];
    for (path, script) in [
        (
            "/garbage",
            Script::Raw("\u{0}nonsense nonsense\r\n\r\n".into()),
        ),
        (
            "/half-a-head",
            Script::Raw("HTTP/1.1 200 OK\r\ncontent-le".into()),
        ),
        (
            "/bad-length",
            Script::Raw("HTTP/1.1 200 OK\r\ncontent-length: ten\r\n\r\nabc".into()),
        ),
        ("/closes", Script::Close),
    ] {
        origin.route(path, script);
        let response = edge.get(path).await.unwrap();
        assert_eq!(response.status, 502, "{path}: {}", response.text());
        assert_eq!(response.cache_status().node, "edge-1", "{path}");
    }

    // Once the headers are sent, the edge can only abort the response.
    for (path, response) in [
        ("/short", good.clone().cut_after(100_000)),
        (
            "/short-chunked",
            good.clone().framing(Framing::Chunked).cut_after(100_000),
        ),
        (
            "/promises-more",
            good.clone()
                .framing(Framing::Claims(400_000))
                .cut_after(300_000),
        ),
    ] {
        origin.route(path, response);
        let url = edge.url(path);
        let outcome = Client::new().digest(&url, &[("host", HOST)]).await;
        assert!(
            outcome
                .as_ref()
                .is_err_and(|e| !format!("{e:#}").contains("too long")),
            "{path}: {outcome:?}"
        );
    }
    // As soon as the origin recovers, the responses are correct.
    for path in [
        "/garbage",
        "/closes",
        "/short",
        "/short-chunked",
        "/promises-more",
    ] {
        origin.route(path, good.clone());
        let response = edge.get(path).await.unwrap();
        assert_eq!(
            (response.status, &response.body),
            (200, &body.bytes()),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn a_disk_smaller_than_configured_keeps_the_newest_objects() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(1, 1 << 20);
    for n in 0..60 {
        origin.route(&format!("/{n}"), MockResponse::pattern(&body).max_age(600));
    }
    let plan = Plan::standalone(&origin.url()).edge_setting("cache", "memory", "4MiB");
    let cluster = plan.prepare().await.unwrap();
    let edge = &cluster.edges[0];
    let process = edge.start_on_small_disk().await.unwrap();
    for n in 0..60 {
        let response = edge.get(&format!("/{n}")).await.unwrap();
        assert_eq!(
            (response.status, &response.body),
            (200, &body.bytes()),
            "/{n}"
        );
    }
    // Too large for the memory tier, so these hits come from disk.
    for n in 55..60 {
        stored(edge, &format!("/{n}")).await;
    }
    let limit = edge.metric("edge_disk_limit_bytes", &[]).await.unwrap();
    assert!(limit < f64::from(24 << 20), "{limit}");
    for (text, count) in [
        ("cache.disk is larger than the disk", 1),
        ("cache.disk does not fit on the disk", 1),
        ("cannot write to the disk cache", 0),
    ] {
        let output = process.log().matching(text);
        assert_eq!(output.len(), count, "{text}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_secret_is_kept_out_and_logged_once() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    // The third edge loses the secret and comes back with another one, under another name.
    cluster.edges[2].terminate().await.unwrap();
    let wrong = cluster.root.join("wrong-secret");
    write_secret(&wrong).unwrap();
    let intruder = &mut cluster.edges[2];
    intruder
        .configure("cluster", "secret_file", wrong.to_str().unwrap())
        .unwrap();
    intruder.configure("node", "id", "intruder").unwrap();
    intruder.launch().unwrap();
    let rejected = "result=\"rejected\"";
    let [one, two, intruder] = &cluster.edges[..] else {
        unreachable!()
    };
    eventually("the intruder's datagrams arrive", async || {
        let count = one
            .metric("edge_gossip_datagrams_total", &[rejected])
            .await?;
        ensure!(count >= 10.0, "{count}");
        Ok(())
    })
    .await
    .unwrap();
    for (edge, others) in [(one, vec!["edge-2"]), (two, vec!["edge-1"])] {
        eventually("the edge that left is no longer a peer", async || {
            ensure!(edge.peers().await? == others);
            Ok(())
        })
        .await
        .unwrap();
    }
    let nodes = cluster
        .control
        .as_ref()
        .unwrap()
        .get_admin("/v1/nodes")
        .await
        .unwrap()
        .text();
    assert!(!nodes.contains("intruder"), "{nodes}");
    // Dozens of datagrams are rejected, but only one or two lines are logged.
    let warnings = one.log().matching(" WARN ");
    let about: Vec<_> = warnings
        .iter()
        .filter(|l| l.contains("datagram") || l.contains("gossip"))
        .collect();
    assert!(about.len() <= 2, "{about:#?}");
    assert!(intruder.peers().await.unwrap_or_default().is_empty());

    // The peer listener responds to none of its requests.
    one.get("/a").await.unwrap();
    stored(one, "/a").await;
    let peer = one.peer.unwrap();
    for path in [
        "/v1/digest",
        "/v1/hold/00000000000000000000000000000000",
        "/a",
        "/",
    ] {
        for forged in [
            "",
            "cdn-node: edge-2\r\ncdn-time: 0\r\ncdn-nonce: 00\r\ncdn-mac: 00\r\n",
        ] {
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{forged}Connection: close\r\n\r\n");
            let response = raw(peer, request.as_bytes()).await.unwrap();
            assert!(
                response.is_empty(),
                "{path}: {}",
                String::from_utf8_lossy(&response)
            );
        }
    }
    // For some seconds after startup, the node rejects individual requests instead of the connection.
    let refused = ["peer request refused", "refused a connection between nodes"];
    let warnings = eventually("the refusal is logged", async || {
        let warnings: Vec<_> = refused.map(|text| one.log().matching(text)).concat();
        ensure!(!warnings.is_empty());
        Ok(warnings)
    });
    let warnings = warnings.await.unwrap();
    assert!(warnings.len() <= 2, "{warnings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_ends_with_the_settings_that_have_no_effect_and_a_verdict() {
    let cluster = Plan::standalone("http://origin.test")
        .prepare()
        .await
        .unwrap();
    let edge = &cluster.edges[0];
    let plain = edge.read_config().unwrap();
    let allow = "{ action = 'allow', paths = ['/admin/'], addresses = ['10.0.0.0/8'] }";
    for (keys, expected) in [
        (String::new(), &["is valid."][..]),
        (
            "tls = 'auto'".to_owned(),
            &[
                "edge-node: warning: site site: `tls` has no effect",
                "with 1 warning.",
            ],
        ),
        (
            format!("access = [{{ action = 'deny', paths = ['/admin/'] }}, {allow}]"),
            &["warning: site site: access rule 2 has no effect"],
        ),
        (
            format!("access = [{allow}]"),
            &[r#"with action = "deny" and paths = ["/admin/"]"#],
        ),
    ] {
        let mut config = plain.clone();
        config["site"][0]
            .as_table_mut()
            .unwrap()
            .extend(keys.parse::<toml::Table>().unwrap());
        edge.write_config(&config).unwrap();
        let arguments = ["check", "--config", crate::text(&edge.config)];
        let (_, output) = run(&edge.binary, &arguments, &[]).await.unwrap();
        assert!(
            expected.iter().all(|words| output.contains(words)),
            "{output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_taken_admin_port_is_reported_with_its_flag() {
    let mut cluster = Plan::standalone("http://origin.test")
        .prepare()
        .await
        .unwrap();
    let edge = &mut cluster.edges[0];
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    edge.configure("listen", "admin", other.local_addr().unwrap().to_string())
        .unwrap();
    let error = failed_start(edge).await;
    assert!(error.contains("another address with --admin"), "{error}");
}
