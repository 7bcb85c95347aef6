//! Who responds to a request, and within which limits: fixed responses, origins by method and header, Unix sockets, upload
//! limits and timeouts.

use std::path::Path;

use anyhow::ensure;
use harness::{
    clients::{
        client::{Client, raw_status},
        wire::Wire,
    },
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Node, Plan},
        process::{Binaries, Process, eventually, free_port, run},
    },
    pattern::Pattern,
};
use http::Method;
use serde_json::{Value, json};
use tokio::{
    io::copy_bidirectional,
    net::{TcpStream, UnixListener},
    task::JoinSet,
};
use toml::Table;

use super::rules::{apply_rules, cluster_with_rules, edge_with_rules};
use crate::{
    hit,
    peers::routes::{SINGAPORE, world_with},
    security::tokens::call,
    started, text,
};

/// Makes `origin` reachable at a Unix socket, until the result is dropped.
pub(super) fn socket_to(path: &Path, origin: &Origin) -> JoinSet<()> {
    let listener = UnixListener::bind(path).unwrap();
    let address = origin.address();
    let mut accepting = JoinSet::new();
    accepting.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            connections.spawn(async move {
                copy_bidirectional(&mut near, &mut TcpStream::connect(address).await?).await
            });
        }
    });
    accepting
}

/// Announces an upload. Returns 100 if the origin asks for its body, or else the status and the text of the refusal.
pub(super) async fn upload_status(
    edge: &Node,
    host: &str,
    path: &str,
    length: u64,
) -> (u16, String) {
    let mut client = Wire::open(edge.http).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: {host}\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
    );
    client.send(head).await.unwrap();
    match raw_status(client.head().await.unwrap().as_bytes()).unwrap() {
        100 => (100, String::new()),
        status => (status, client.until("\n").await.unwrap()),
    }
}

async fn send(edge: &Node, method: Method, path: &str, headers: &[(&str, &str)]) -> String {
    let headers = [headers, &[("host", HOST)]].concat();
    let response = edge.send(method, path, &headers, &Value::Null).await;
    response.unwrap().text()
}

/// Waits until `edge` responds to `path` with `body`.
async fn serves(edge: &Node, path: &str, headers: &[(&str, &str)], body: &str) {
    eventually(body, async || {
        let found = edge.get_with(path, headers).await?.text();
        ensure!(found == body, "{found}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_without_origins_redirects_and_responds() {
    let (origin, cluster) = cluster_with_rules(
        "origins = []\nredirects = '/old /new'\nredirect_existing = false\nerrors.4xx = '<p>Not here'\n\
         access = [{ action = 'deny', paths = ['/a/secret'] }]\n\
         rule = [{ path = '/a/', respond = { status = 410, body = 'gone' } }, \
                 { path = '/a/', when.methods = ['delete'], respond.status = 204 }]",
    )
    .await;
    let edge = &cluster.edges[0];
    for (path, status, body) in [
        ("/old", 301, ""),
        ("/a/b", 410, "gone"),
        ("/a/secret", 403, "<p>Not here"),
        ("/other", 404, "<p>Not here"),
    ] {
        let response = edge
            .get_with(path, &[("accept", "text/html")])
            .await
            .unwrap();
        assert_eq!(
            (response.status, &*response.text()),
            (status, body),
            "{path}"
        );
    }
    assert_eq!(send(edge, Method::DELETE, "/a/b", &[]).await, "");
    assert_eq!(edge.explain("/a/b").await.unwrap()["action"], "respond");
    assert_eq!(origin.requests(), 0);
    super::switches::succeeds(cluster.control.as_ref().unwrap(), &["doctor"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_origin_of_a_url_has_its_own_copy_until_a_write_or_a_purge() {
    let api = Origin::start().await.unwrap();
    let (pages, cluster) = cluster_with_rules(&format!(
        "shield = 'cluster'\nrule = [{{ when.headers.Accept = 'application/json', origins = ['{0}'] }}, \
         {{ when.methods = ['POST'], origins = ['{0}'] }}]",
        api.url()
    ))
    .await;
    let variants = [(&pages, "text/html"), (&api, "application/json")];
    let publish = |version: u32| {
        for (origin, accept) in variants {
            // A cache may serve this response to a POST for later GETs, but not in place of another origin's.
            let response = MockResponse::bytes(format!("{accept} {version}")).max_age(600);
            origin.route("/a", response.header("content-location", "/a"));
        }
    };
    let all_serve = async |version: u32| {
        for edge in &cluster.edges {
            for (_, accept) in variants {
                let headers = [("accept", accept)];
                let body = format!("{accept} {version}");
                serves(edge, "/a", &headers, &body).await;
                assert_eq!(hit(edge, "/a", &headers).await.text(), body);
            }
        }
    };
    publish(1);
    all_serve(1).await;
    assert_eq!(
        variants.map(|(origin, _)| origin.received("/a").len()),
        [1, 1]
    );

    publish(2);
    let written = send(
        &cluster.edges[0],
        Method::POST,
        "/a",
        &[("accept", "text/html")],
    )
    .await;
    assert_eq!(written, "application/json 2");
    all_serve(2).await;

    publish(3);
    let control = cluster.control.as_ref().unwrap();
    super::switches::succeeds(control, &["purge", &format!("http://{HOST}/a")]).await;
    all_serve(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_header_the_edge_removes_is_routed_by_it_and_not_cached() {
    let beta = Origin::start().await.unwrap();
    let (stable, cluster) = cluster_with_rules(&format!(
        "rule = [{{ strip_cookies = true }}, {{ when.headers.Cookie = 'beta=1', origins = ['{}'] }}]",
        beta.url()
    ))
    .await;
    stable.route("/a", MockResponse::bytes("stable").max_age(600));
    beta.route("/a", MockResponse::bytes("beta").max_age(600));
    for edge in cluster.edges.iter().chain(&cluster.edges) {
        assert_eq!(
            send(edge, Method::GET, "/a", &[("cookie", "beta=1")]).await,
            "beta"
        );
        assert_eq!(send(edge, Method::GET, "/a", &[]).await, "stable");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_selects_the_origin_that_the_first_edge_would() {
    let api = Origin::start().await.unwrap();
    api.route("/probe", MockResponse::bytes("api"));
    let rules = format!(
        "rule = [{{ when.methods = ['PUT'], origins = ['{0}'] }}, {{ when.headers.X-Api = true, origins = ['{0}'] }}, \
         {{ when.headers.Cookie = true, origins = ['{0}'] }}, {{ strip_cookies = true }}]",
        api.url()
    );
    let (_origin, cluster) = world_with(|plan| plan.site(|site| apply_rules(site, &rules))).await;
    for (method, header, body, source) in [
        (Method::PUT, "x-other", "api", "home:edge-2"),
        (Method::POST, "x-api", "api", "home:edge-2"),
        (Method::POST, "x-other", "ok", "home:edge-2"),
        // The relay would not see the cookie.
        (Method::POST, "cookie", "api", "origin"),
    ] {
        eventually("the request takes its route", async || {
            let headers = [("host", HOST), (header, "a=1")];
            let edge = &cluster.edges[SINGAPORE];
            let response = edge
                .send(method.clone(), "/probe", &headers, &json!("data"))
                .await?;
            assert_eq!(response.text(), body, "{method} {header}");
            let status = response.header("cache-status").unwrap_or_default();
            ensure!(status.contains(source), "{status}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_upload_names_its_limit_in_the_response_and_the_log() {
    let origin = Origin::start().await.unwrap();
    let rules = "body_max = '1MiB'\n\
                 rule = [{ path = '/large/', body_max = '8GiB' }, { path = '/small/', body_max = '1KiB' }]";
    let plan = Plan::standalone(&origin.url()).site(|site| apply_rules(site, rules));
    let cluster = started(plan.edge_setting("limits", "body", "4GiB")).await;
    let edge = &cluster.edges[0];
    for (path, limit, setting) in [
        ("/a", 1 << 20, "body_max"),
        ("/large/a", 4 << 30, "limits.body"),
        ("/large/../a", 1 << 20, "body_max"),
        ("/large/../small/a", 1 << 10, "body_max"),
        ("//small/a", 1 << 10, "body_max"),
    ] {
        assert_eq!(
            upload_status(edge, HOST, path, limit).await.0,
            100,
            "{path}"
        );
        let (status, message) = upload_status(edge, HOST, path, limit + 1).await;
        assert!(
            status == 413 && message.contains(setting),
            "{status} {message}"
        );
        edge.log().wait_for(setting).await.unwrap();
    }
    origin.route("/large/a", MockResponse::bytes("stored"));
    let body = Pattern::new(1, 2 << 20);
    let stored = Client::new()
        .upload(&edge.url("/large/a"), &[("host", HOST)], &body)
        .await;
    assert_eq!(stored.unwrap().text(), "stored");
    let mut client = Wire::open(edge.http).await.unwrap();
    let chunk = "a".repeat(0x10_0001);
    let request = format!(
        "POST /a HTTP/1.1\r\nhost: {HOST}\r\ntransfer-encoding: chunked\r\n\r\n100001\r\n{chunk}"
    );
    client.send(request).await.unwrap();
    assert!(
        client
            .until("body_max")
            .await
            .unwrap()
            .starts_with("HTTP/1.1 413")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_edges_own_file_may_name_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    let url = format!("unix:{}", text(&path));
    let (origin, alone) = edge_with_rules(&format!("origins = ['{url}']")).await;
    origin.route("/a", MockResponse::bytes("a"));
    let edge = &alone.edges[0];
    assert_eq!(edge.get("/a").await.unwrap().status, 502);
    edge.log().wait_for(text(&path)).await.unwrap();
    let _forwarder = socket_to(&path, &origin);
    serves(edge, "/a", &[], "a").await;

    let mut cluster = started(Plan::new(0, &origin.url())).await;
    let control = cluster.control();
    let site = json!({"name": "b", "hosts": ["b.test"], "rule": [{"origins": [url]}]});
    let draft = json!({"node": control.id, "sites": [site]});
    for (method, path, body) in [
        (Method::PUT, "/v1/sites/b", &site),
        (Method::POST, "/v1/preview", &draft),
    ] {
        let refusal = call(control, method, path, None, body).await.text();
        assert!(
            refusal.contains("only an edge's own file"),
            "{path}: {refusal}"
        );
    }
    let file = directory.path().join("control-plane.toml");
    let sites = format!("[[site]]\nname = 'b'\nhosts = ['b.test']\norigins = ['{url}']");
    std::fs::write(&file, sites).unwrap();
    let checking = run(&control.binary, &["check", "--config", text(&file)], &[]).await;
    let (status, output) = checking.unwrap();
    assert!(
        !status.success() && output.contains("only an edge's own file"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flag_may_name_a_unix_socket() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a"));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    let _forwarder = socket_to(&path, &origin);
    let [listen, admin] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let socket = format!("unix:{}", text(&path));
    let flags = [
        ["--origin", socket.as_str()],
        ["--listen", &listen],
        ["--admin", &admin],
        ["--data-dir", text(directory.path())],
    ];
    let binaries = Binaries::find().await.unwrap();
    let _edge = Process::start("edge", &binaries.edge_node, &flags.concat(), &[]).unwrap();
    let url = format!("http://{listen}/a");
    let client = Client::new();
    let response = eventually("the edge responds", async || client.get(&url).await);
    assert_eq!(response.await.unwrap().text(), "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_with_a_control_plane_warns_about_its_own_sites() {
    let origin = Origin::start().await.unwrap();
    let mut plan = Plan::new(1, &origin.url());
    let site = "site = [{ name = 'b', hosts = ['b.test'], origins = ['unix:/run/app.sock'] }]";
    plan.edge_settings.extend(site.parse::<Table>().unwrap());
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    edge.log().wait_for("ignores its own sites").await.unwrap();
    let arguments = ["check", "--config", text(&edge.config)];
    let (status, output) = run(&edge.binary, &arguments, &[]).await.unwrap();
    assert!(
        status.success() && output.contains("ignores its own sites"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_to_another_application_of_the_site_keeps_its_path() {
    let dash = Origin::start().await.unwrap();
    let (_main, cluster) = edge_with_rules(&format!(
        "rule = [{{ path = '/dash/*', origins = ['{0}'], rewrite = '/:splat' }}, {{ path = '/auth/', origins = ['{0}'] }}]",
        dash.url()
    ))
    .await;
    for (base, path, expected) in [
        ("http://site.test", "/auth/start", "/auth/start"),
        ("http://site.test", "/login", "/dash/login"),
        ("", "/auth/start", "/dash/auth/start"),
    ] {
        let redirect = MockResponse::status(302).header("location", format!("{base}{path}"));
        let refresh = format!("0; url={base}{path}");
        dash.route("/a", redirect.header("refresh", refresh));
        let response = cluster.edges[0].get("/dash/a").await.unwrap();
        assert_eq!(
            response.header("location"),
            Some(&*format!("{base}{expected}"))
        );
        assert_eq!(
            response.header("refresh"),
            Some(&*format!("0; url={base}{expected}"))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_variable_of_nginx_fails_the_check_but_the_edge_starts() {
    let (origin, cluster) = edge_with_rules("request_headers.X-Real-IP = '$remote_addr'").await;
    origin.route("/a", MockResponse::bytes("a"));
    let edge = &cluster.edges[0];
    assert_eq!(edge.get("/a").await.unwrap().text(), "a");
    edge.log().wait_for("write {address}").await.unwrap();
    let checking = run(
        &edge.binary,
        &["check", "--config", text(&edge.config)],
        &[],
    )
    .await;
    let (status, output) = checking.unwrap();
    assert!(
        !status.success() && output.contains("write {address}"),
        "{output}"
    );
}
