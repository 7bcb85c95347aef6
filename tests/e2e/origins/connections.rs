//! Origin connections: which requests may use them, how long they are kept, which addresses they go to, and how
//! failures are reported.

use std::{
    fs, net::SocketAddr, os::unix::fs::PermissionsExt as _, path::PathBuf, time::UNIX_EPOCH,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use certificate::authority::Authority;
use harness::{
    clients::{client::Client, wire::Wire},
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::{Process, eventually, free_port, run},
    },
};
use http::{Method, Request};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http2::SendRequest;
use runtime::clock::Clock;
use serde_json::json;
use settings::quantity::Span;
use site::credentials::OriginHeader;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{SECOND, http::slow_origins::over_http2, installed, sites::registry, started};

/// An HTTP message: its start line and headers, and its body.
#[derive(Debug)]
struct Message {
    head: Vec<String>,
    body: String,
}

impl Message {
    fn header(&self, name: &str) -> Option<&str> {
        let headers = self.head.iter().filter_map(|line| line.split_once(": "));
        let mut headers = headers.filter(|(own, _)| own.eq_ignore_ascii_case(name));
        headers.next().map(|(_, value)| value)
    }

    fn status(&self) -> &str {
        self.head[0].split(' ').nth(1).unwrap_or_default()
    }
}

/// Reads a message whose body, if any, has a `Content-Length`. Returns `None` if the other end has closed.
async fn read(stream: &mut BufReader<TcpStream>) -> Result<Option<Message>> {
    let mut head = Vec::new();
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return Ok(None);
        }
        match line.trim_end() {
            "" => break,
            line => head.push(line.to_owned()),
        }
    }
    let mut message = Message {
        head,
        body: String::new(),
    };
    let length = message.header("content-length").unwrap_or("0").parse()?;
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    message.body = String::from_utf8(body)?;
    Ok(Some(message))
}

/// One connection of a visitor.
struct Visitor(BufReader<TcpStream>);

impl Visitor {
    async fn new(edge: &str) -> Self {
        Self(BufReader::new(TcpStream::connect(edge).await.unwrap()))
    }

    async fn request(&mut self, request: &str, headers: &str) -> Message {
        let request = format!("{request} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n");
        self.0.write_all(request.as_bytes()).await.unwrap();
        read(&mut self.0).await.unwrap().expect("a response")
    }
}

/// Listens on `at`, and calls `serve` with each connection and its number.
async fn listening<F>(
    at: SocketAddr,
    serve: impl Fn(usize, BufReader<TcpStream>) -> F + Send + 'static,
) -> (SocketAddr, JoinHandle<()>)
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind(at).await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepting = tokio::spawn(async move {
        for number in 0.. {
            let (stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            tokio::spawn(serve(number, BufReader::new(stream)));
        }
    });
    (address, accepting)
}

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Imitates IIS with Windows authentication: a login takes three requests on one connection, and applies to all
/// later requests on it. The headers of its pages allow any cache to store them.
async fn ntlm_server(_: usize, mut stream: BufReader<TcpStream>) -> Result<()> {
    let mut challenged = None;
    let mut user = None;
    while let Some(request) = read(&mut stream).await? {
        let credentials = request.header("authorization").unwrap_or_default();
        let step = credentials.strip_prefix("NTLM ").unwrap_or_default();
        let mut challenge = "NTLM";
        if let Some(name) = step.strip_prefix("hello-") {
            challenged = Some(name.to_owned());
            challenge = "NTLM challenge";
        } else if let Some(name) = step.strip_prefix("proof-") {
            user = challenged.take().filter(|known| known == name);
        }
        let response = match &user {
            Some(user) => {
                let body = format!("mail of {user}");
                let length = body.len();
                format!(
                    "HTTP/1.1 200 OK\r\nCache-Control: max-age=600\r\nContent-Length: {length}\r\n\r\n{body}"
                )
            }
            None => format!(
                "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {challenge}\r\nContent-Length: 0\r\n\r\n"
            ),
        };
        stream.write_all(response.as_bytes()).await?;
    }
    Ok(())
}

/// A login that is bound to a connection works through the edge, and no other visitor gets it.
#[tokio::test(flavor = "multi_thread")]
async fn an_ntlm_login_is_never_shared_between_visitors() {
    let (origin, _accepting) = listening(loopback(), ntlm_server).await;
    let cluster = started(Plan::standalone(&format!("http://{origin}"))).await;
    let edge = cluster.edges[0].url("").replace("http://", "");
    let edge = edge.trim_end_matches('/');
    let mut ann = Visitor::new(edge).await;
    let mut bob = Visitor::new(edge).await;
    for (visitor, name) in [(&mut ann, "ann"), (&mut bob, "bob")] {
        let first = visitor.request("GET /mail", "").await;
        assert_eq!(
            (first.status(), first.header("www-authenticate")),
            ("401", Some("NTLM"))
        );
        let hello = format!("Authorization: NTLM hello-{name}\r\n");
        let second = visitor.request("GET /mail", &hello).await;
        assert_eq!(second.header("www-authenticate"), Some("NTLM challenge"));
        let proof = format!("Authorization: NTLM proof-{name}\r\n");
        let third = visitor.request("GET /mail", &proof).await;
        assert_eq!(third.body, format!("mail of {name}"));
    }
    for _ in 0..3 {
        assert_eq!(ann.request("GET /mail", "").await.body, "mail of ann");
        assert_eq!(bob.request("GET /mail", "").await.body, "mail of bob");
        let sent = ann.request("POST /mail", "Content-Length: 0\r\n").await;
        assert_eq!(sent.body, "mail of ann");
        for path in ["GET /mail", "GET /other", "POST /mail"] {
            let mut stranger = Visitor::new(edge).await;
            let headers = ["", "Cookie: a=b\r\n"][usize::from(path.starts_with("POST"))];
            let response = stranger.request(path, headers).await;
            assert_eq!(response.status(), "401", "{path}: {}", response.body);
        }
    }
    // A login ends with the connection of the visitor that logged in.
    drop((ann, bob));
    assert_eq!(
        Visitor::new(edge)
            .await
            .request("GET /mail", "")
            .await
            .status(),
        "401"
    );
    // Behind a proxy, several visitors may share a connection.
    let mut proxy = Visitor::new(edge).await;
    for step in ["hello-eve", "proof-eve"] {
        let headers = format!("X-Forwarded-For: 192.0.2.1\r\nAuthorization: NTLM {step}\r\n");
        assert_eq!(proxy.request("GET /mail", &headers).await.status(), "401");
    }
}

/// A connection-bound (NTLM) login also works over HTTP/2, where a visitor's requests are concurrent.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_bound_login_applies_to_all_its_streams() {
    let (origin, _accepting) = listening(loopback(), ntlm_server).await;
    let cluster = started(Plan::standalone(&format!("http://{origin}"))).await;
    let edge = cluster.edges[0].http;
    let ask = async |visitor: &SendRequest<Empty<Bytes>>, credentials: &str| {
        let mut request = Request::get(format!("http://{HOST}/mail"));
        if !credentials.is_empty() {
            request = request.header("authorization", format!("NTLM {credentials}"));
        }
        let sent = visitor
            .clone()
            .send_request(request.body(Empty::new()).unwrap());
        let response = sent.await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.into()).unwrap())
    };
    let ann = over_http2(edge).await;
    let bob = over_http2(edge).await;
    for (visitor, name) in [(&ann, "ann"), (&bob, "bob")] {
        assert_eq!(ask(visitor, "").await.0, 401);
        assert_eq!(ask(visitor, &format!("hello-{name}")).await.0, 401);
        let response = ask(visitor, &format!("proof-{name}")).await;
        assert_eq!(response, (200, format!("mail of {name}")));
    }
    for _ in 0..10 {
        let responses = tokio::join!(ask(&ann, ""), ask(&bob, ""), ask(&ann, ""), ask(&bob, ""));
        let ann = (200, "mail of ann".to_owned());
        let bob = (200, "mail of bob".to_owned());
        assert_eq!(responses, (ann.clone(), bob.clone(), ann, bob));
        assert_eq!(ask(&over_http2(edge).await, "").await.0, 401);
    }
}

/// A private `/etc/hosts` for the edges.
struct Hosts {
    file: PathBuf,
}

impl Hosts {
    /// Mounts the file for every edge. Panics if this machine does not allow a private mount namespace.
    async fn of(cluster: &mut Cluster) -> Self {
        let file = cluster.root.join("hosts");
        let hosts = Self { file };
        hosts.write(&[]);
        let bind = format!("mount --bind '{}' /etc/hosts", hosts.file.display());
        let args = ["--user", "--map-root-user", "--mount", "sh", "-c"];
        let attempt = [&args[..], &[bind.as_str()]].concat();
        let (status, output) = run(&installed("unshare"), &attempt, &[]).await.unwrap();
        assert!(
            status.success(),
            "this test needs mounts in a user namespace: {output}"
        );
        for (n, edge) in cluster.edges.iter_mut().enumerate() {
            let script = cluster.root.join(format!("edge-{n}.sh"));
            let text = format!(
                "#!/bin/sh\n[ -n \"$MOUNTED\" ] && {bind} && exec '{}' \"$@\"\n\
                 MOUNTED=1 exec unshare --user --map-root-user --mount \"$0\" \"$@\"\n",
                edge.binary.display()
            );
            fs::write(&script, text).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
            edge.binary = script;
        }
        hosts
    }

    fn write(&self, names: &[(&str, &str)]) {
        let mut text = "127.0.0.1 localhost\n".to_owned();
        for (address, name) in names {
            text.push_str(&format!("{address} {name}\n"));
        }
        // Write in place, because the edge has bind-mounted this file.
        fs::write(&self.file, text).unwrap();
    }
}

/// Starts an edge in front of `http://app.test`, a name that only it can resolve.
async fn edge_with_hosts(port: u16, names: &[(&str, &str)]) -> (Cluster, Hosts) {
    let plan = Plan::standalone(&format!("http://app.test:{port}"));
    let mut cluster = plan.prepare().await.unwrap();
    let hosts = Hosts::of(&mut cluster).await;
    hosts.write(names);
    cluster.edges[0].start().await.unwrap();
    (cluster, hosts)
}

/// Starts an origin that responds with its name and `no-store`.
async fn named_origin(name: &'static str, at: SocketAddr) -> Origin {
    let origin = Origin::start_at(at, None).await.unwrap();
    let response = MockResponse::bytes(name).header("cache-control", "no-store");
    origin.route("/", response);
    origin
}

/// A DNS change takes effect under continuous load, even though the old server still responds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts /etc/hosts"]
async fn a_dns_change_is_followed_under_steady_load() {
    let old = named_origin("old", ([127, 0, 0, 2], 0).into()).await;
    let port = old.address().port();
    let _new = named_origin("new", ([127, 0, 0, 3], port).into()).await;
    let (cluster, hosts) = edge_with_hosts(port, &[("127.0.0.2", "app.test")]).await;
    let edge = &cluster.edges[0];
    assert_eq!(edge.get("/").await.unwrap().text(), "old");
    hosts.write(&[("127.0.0.3", "app.test")]);
    let begun = Instant::now();
    while edge.get("/").await.unwrap().text() == "old" {
        assert!(
            begun.elapsed() < SECOND * 60,
            "the edge still uses the old address"
        );
        sleep(SECOND / 10).await;
    }
}

/// Returns a listener with a full backlog, which drops all packets to its address.
async fn blackhole(at: SocketAddr) -> (TcpListener, Vec<JoinHandle<()>>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(at).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let connecting = || async move {
        let _connected = TcpStream::connect(address).await;
        std::future::pending::<()>().await;
    };
    let waiting = (0..8).map(|_| tokio::spawn(connecting())).collect();
    sleep(SECOND / 4).await;
    (listener, waiting)
}

/// If one of an origin's two addresses loses all packets, requests still reach the other.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts /etc/hosts"]
async fn a_dead_address_does_not_affect_the_origins_other_address() {
    let good = named_origin("good", ([127, 0, 0, 3], 0).into()).await;
    let port = good.address().port();
    let dead = blackhole(([127, 0, 0, 2], port).into()).await;
    let names = [("127.0.0.2", "app.test"), ("127.0.0.3", "app.test")];
    let (cluster, _hosts) = edge_with_hosts(port, &names).await;
    for _ in 0..20 {
        let response = cluster.edges[0].get("/").await.unwrap();
        assert_eq!((response.status, response.text()), (200, "good".to_owned()));
    }
    drop(dead);
}

async fn origin_error(cluster: &Cluster, url: &str) -> String {
    let explained = cluster.edges[0]
        .get_admin(&format!("/explain?url={url}"))
        .await;
    let explained: serde_json::Value = explained.unwrap().json().unwrap();
    let trouble = explained["origins"][0]["trouble"].as_str();
    trouble.unwrap_or_default().to_owned()
}

/// The reason for an origin failure is logged once, at the default level, and shown in `/explain`.
#[tokio::test(flavor = "multi_thread")]
async fn an_origin_failure_is_logged_once_with_a_hint() {
    for (origin, why, hint) in [
        (
            format!("http://127.0.0.1:{}", free_port()),
            "refuses connections",
            "start the server",
        ),
        (
            "http://no-such-origin.invalid".to_owned(),
            "a name that does not resolve",
            "fix the host name",
        ),
    ] {
        let plan = Plan::standalone(&origin).site(|site| site.connect_timeout = Span(SECOND * 20));
        let cluster = started(plan).await;
        let edge = &cluster.edges[0];
        for n in 0..10 {
            assert_eq!(edge.get(&format!("/{n}")).await.unwrap().status, 502);
        }
        let output = edge.log().wait_for("origin is failing").await.unwrap();
        assert_eq!(output.len(), 1, "{output:?}");
        assert!(
            output[0].contains(why) && output[0].contains(hint),
            "{output:?}"
        );
        let reported = origin_error(&cluster, "http://site.test/0").await;
        assert!(
            reported.contains(why) && reported.contains(hint),
            "{reported}"
        );
    }
}

/// An nginx that only serves clients with a certificate from its CA and the secret header.
struct MutualTlsOrigin {
    dir: tempfile::TempDir,
    port: u16,
    client: (String, String),
    _process: Process,
    _echo: Origin,
}

impl MutualTlsOrigin {
    async fn start() -> Self {
        let nginx = installed("nginx");
        let echo = Origin::start().await.unwrap();
        echo.route("/socket", Script::Echo);
        let sockets = echo.url();
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        let port = free_port();
        let now = UNIX_EPOCH + std::time::Duration::from_millis(Clock::system().unix_ms());
        let authority = Authority::generate("Test", now);
        let server = authority.issue(&["127.0.0.1".to_owned()], now).unwrap();
        for (name, text) in [
            ("ca.pem", authority.root()),
            ("server.pem", server.chain()),
            ("server.key", server.key()),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let config = format!(
            "daemon off; master_process off; pid {root}/pid; error_log stderr;
             events {{ worker_connections 64; }}
             http {{
               access_log off;
               client_body_temp_path {root}/a; proxy_temp_path {root}/b; fastcgi_temp_path {root}/c;
               uwsgi_temp_path {root}/d; scgi_temp_path {root}/e;
               server {{
                 listen 127.0.0.1:{port} ssl http2;
                 ssl_certificate {root}/server.pem; ssl_certificate_key {root}/server.key;
                 ssl_client_certificate {root}/ca.pem; ssl_verify_client on;
                 location /protocol {{ return 200 \"$server_protocol $connection\"; }}
                 location /socket {{
                   proxy_pass {sockets}; proxy_http_version 1.1;
                   proxy_set_header Connection upgrade; proxy_set_header Upgrade $http_upgrade;
                 }}
                 location / {{
                   if ($http_x_origin_secret != \"s3cret\") {{ return 403 \"a stranger\"; }}
                   add_header cache-control no-store;
                   return 200 \"welcome\";
                 }}
               }}
             }}"
        );
        let file = dir.path().join("nginx.conf");
        fs::write(&file, config).unwrap();
        let client = client_certificate(&authority);
        let args = ["-p", crate::text(dir.path()), "-c", crate::text(&file)];
        let process = Process::start("nginx", &nginx, &args, &[]).unwrap();
        eventually("nginx listens", async || {
            TcpStream::connect(("127.0.0.1", port)).await?;
            Ok(())
        })
        .await
        .unwrap();
        Self {
            dir,
            port,
            client,
            _process: process,
            _echo: echo,
        }
    }

    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

/// Returns a client certificate and its key.
fn client_certificate(authority: &Authority) -> (String, String) {
    let mut params = rcgen::CertificateParams::new(vec!["edge".to_owned()]).unwrap();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let signer = rcgen::KeyPair::from_pem(authority.key()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(authority.root(), signer).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let signed = params.signed_by(&key, &issuer).unwrap();
    (signed.pem(), key.serialize_pem())
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx")]
async fn an_http2_origin_over_tls_gets_websockets_and_ntlm_over_http1() {
    let origin = MutualTlsOrigin::start().await;
    let plan = Plan::new(1, &origin.url()).site(|site| {
        site.origins[0].http2 = true;
        site.ca_file = Some(origin.file("ca.pem"));
        site.client_certificate = Some("to-origins".to_owned());
    });
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    let certificate = json!({"certificate": origin.client.0, "key": origin.client.1});
    let uploaded = control.send(
        Method::PUT,
        "/v1/certificates/to-origins",
        &[],
        &certificate,
    );
    assert!(uploaded.await.unwrap().status < 300);
    eventually("the origin is asked over HTTP/2", async || {
        let text = edge.get("/protocol").await?.text();
        ensure!(text.starts_with("HTTP/2.0"), "{text}");
        Ok(())
    })
    .await
    .unwrap();

    // A login keeps one origin connection for its visitor, also for later requests without the header.
    let address = edge.http.to_string();
    let mut seen = Vec::new();
    for _ in 0..2 {
        let mut visitor = Visitor::new(&address).await;
        for headers in ["Authorization: NTLM TlRMTVNTUAAB\r\n", ""] {
            seen.push(visitor.request("GET /protocol", headers).await.body);
        }
    }
    assert!(
        seen.iter().all(|one| one.starts_with("HTTP/1.1")),
        "{seen:?}"
    );
    assert!(
        seen[0] == seen[1] && seen[1] != seen[2] && seen[2] == seen[3],
        "{seen:?}"
    );

    let mut socket = Wire::open(edge.http).await.unwrap();
    let upgrade = "connection: upgrade\r\nupgrade: websocket";
    socket
        .send(format!(
            "GET /socket HTTP/1.1\r\nhost: {HOST}\r\n{upgrade}\r\n\r\n"
        ))
        .await
        .unwrap();
    assert!(socket.head().await.unwrap().starts_with("HTTP/1.1 101"));
    socket.send("ping").await.unwrap();
    assert_eq!(socket.exactly(4).await.unwrap(), "ping");
}

/// An origin may refuse every client but the CDN. The API never shows the secrets for that: edges get them with the
/// site and the uploaded certificate.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx")]
async fn an_origin_can_require_a_client_certificate_and_a_secret_header() {
    let private = MutualTlsOrigin::start().await;
    let plan = Plan::new(1, &private.url()).site(|site| {
        site.ca_file = Some(private.file("ca.pem"));
        site.client_certificate = Some("to-origins".to_owned());
        site.origin_header = Some(OriginHeader {
            name: "X-Origin-Secret".to_owned(),
            value: Some("s3cret".to_owned()),
            value_file: None,
            sealed_value: None,
        });
        site.health = Some(site::health::HealthRule::new("/"));
    });
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    let response = edge.get("/").await.unwrap();
    assert_eq!(response.status, 502, "there is no certificate yet");
    let reported = origin_error(&cluster, "http://site.test/").await;
    assert!(
        reported.contains("certificates put to-origins"),
        "{reported}"
    );

    let upload = json!({"certificate": private.client.0, "key": private.client.1}).to_string();
    let url = control.url("/v1/certificates/to-origins");
    let headers = [("content-type", "application/json")];
    let client = Client::new();
    let put = client.send(Method::PUT, &url, &headers, upload.into());
    let put = put.await.unwrap();
    assert!(put.status < 300, "{}", put.text());
    eventually("the origin responds", async || {
        // A visitor's own value for the secret header is ignored.
        let headers = [("x-origin-secret", "guessed")];
        let response = edge
            .get_with("/", &[&[("host", HOST)], &headers[..]].concat())
            .await?;
        ensure!(response.status == 200, "{}", response.text());
        ensure!(response.text() == "welcome");
        Ok(())
    })
    .await
    .unwrap();
    eventually("the origin passes its health checks", async || {
        let well = edge.metric("edge_origin_healthy", &[]).await?;
        ensure!(well == 1.0, "{well}");
        Ok(())
    })
    .await
    .unwrap();
    for path in ["/v1/sites", "/v1/sites/site"] {
        let shown = control.get_admin(path).await.unwrap().text();
        assert!(
            shown.contains("X-Origin-Secret") && !shown.contains("s3cret"),
            "{shown}"
        );
    }
    let explained = edge
        .get_admin("/explain?url=http://site.test/")
        .await
        .unwrap();
    assert!(!explained.text().contains("s3cret"));
    for log in [edge.log(), control.log()] {
        assert!(log.matching("s3cret").is_empty());
    }
}

/// A site created through the API may not connect to private addresses, whatever name resolves to them. A site in
/// the operator's own file may.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts /etc/hosts"]
async fn api_sites_cannot_use_a_name_that_resolves_to_a_private_address() {
    let origin = named_origin("inside", loopback()).await;
    let port = origin.address().port();
    let inside = format!("http://origin.example.com:{port}");
    let mut cluster = Plan::new(1, &inside).prepare().await.unwrap();
    let hosts = Hosts::of(&mut cluster).await;
    hosts.write(&[("127.0.0.1", "origin.example.com")]);
    cluster.control().start().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    assert_eq!(edge.get("/").await.unwrap().text(), "inside");

    let site = json!({"hosts": [registry::HOST], "origins": [inside]});
    registry::put(control, "api", &site).await;
    let response = eventually("the edge has the site", async || {
        let response = registry::get(edge, "/").await;
        ensure!(response.status != 421);
        Ok(response)
    })
    .await
    .unwrap();
    assert_eq!(response.status, 502, "{}", response.text());
    let status = response
        .header("cache-status")
        .context("no Cache-Status")
        .unwrap();
    assert!(
        status.contains("private-address") && status.contains("origins.allow_private"),
        "{status}"
    );
    let output = edge.log().wait_for("origin is failing").await.unwrap();
    assert!(
        output[0].contains("127.0.0.1 is a loopback address"),
        "{output:?}"
    );
    assert!(output[0].contains("allow_private"), "{output:?}");
    let reported = origin_error(&cluster, &format!("http://{}/", registry::HOST)).await;
    assert!(reported.contains("allow_private"), "{reported}");
    // A site as the API returns it can be written back unchanged.
    let shown = control.get_admin("/v1/sites").await.unwrap();
    let shown: serde_json::Value = shown.json().unwrap();
    let mut shown = shown["sites"].as_array().unwrap().iter();
    let api = shown.find(|site| site["name"] == "api").unwrap();
    assert!(!registry::put(control, "api", api).await.changed);
}
