//! Tests of an in-process control plane on real sockets, with gossiping edges, as seen by users, edges and Prometheus.

#![expect(
    clippy::unwrap_used,
    reason = "a panic is the right way for a test to fail"
)]

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::http::{HeaderMap, Request, StatusCode};
use bytes::Bytes;
use control_plane::{
    config::ConfigFile,
    control::{Control, Environment},
};
use crypto::secret::ClusterSecret;
use geo::GeoPoint;
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use link::auth::verify_document;
use membership::{
    Membership, MembershipConfig,
    node::{Load, NodeInfo, Phase, Role},
};
use runtime::{clock::Clock, net::SystemNet};
use serde::de::DeserializeOwned;
use site::SiteSet;
use tokio::{
    net::TcpStream,
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};
use wire::{EdgesResponse, ErrorResponse, NodesResponse, PeersResponse};

/// Timeout of these tests; nothing takes this long unless it is broken.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    http: SocketAddr,
    steer: SocketAddr,
    gossip: SocketAddr,
    secret: ClusterSecret,
    data: tempfile::TempDir,
    stop: Option<oneshot::Sender<()>>,
    running: JoinHandle<()>,
}

const SITES: &str = "
    [[site]]
    name = 'www'
    hosts = ['www.example.com']
    origins = ['http://origin.example.com']
    [[site]]
    name = 'img'
    hosts = ['*.img.example.com']
    origins = ['http://origin.example.com']";

impl Cluster {
    /// Starts a control plane with `more` in its configuration.
    async fn start(more: &str) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), more).await
    }

    async fn start_in(data: tempfile::TempDir, more: &str) -> Self {
        let secret_file = data.path().join("secret");
        if !secret_file.exists() {
            std::fs::write(&secret_file, crypto::secret::generate()).unwrap();
        }
        let mut file: ConfigFile = toml::from_str(more).unwrap();
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        file.node.id = Some("control".into());
        file.node.data_dir = data.path().join("data");
        file.listen.http = any;
        file.listen.gossip = any;
        file.listen.steer = any;
        file.cluster.name = "test".into();
        file.cluster.secret_file = Some(secret_file);
        file.cluster.gossip_interval = "100ms".parse().unwrap();
        let config = file.check("").unwrap();
        let secret = config.secret.clone();
        let environment = Environment {
            net: Arc::new(SystemNet),
            clock: Clock::system(),
        };
        let control = Control::build(config, environment).await.unwrap();
        let (stop, stopped) = oneshot::channel();
        let http = control.http_addr();
        let steer = control.steer_addr();
        let gossip = control.gossip_addr();
        let running = tokio::spawn(control.run(async {
            let _ = stopped.await;
        }));
        Self {
            http,
            steer,
            gossip,
            secret,
            data,
            stop: Some(stop),
            running,
        }
    }

    /// Joins gossip as an edge.
    async fn edge(&self, id: &str, describe: impl FnOnce(&mut NodeInfo)) -> Membership {
        let mut me = NodeInfo::new(id.parse().unwrap(), Role::Edge);
        me.phase = Phase::Ready;
        me.http = format!("http://{id}.edges.test:8080");
        me.peer = "127.0.0.1:7947".into();
        describe(&mut me);
        let config = MembershipConfig {
            cluster_name: "test".into(),
            me,
            generation: Clock::system().unix_ms(),
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            advertise: String::new(),
            seeds: vec![self.gossip.to_string()],
            secret: self.secret.clone(),
            interval: Duration::from_millis(100),
            margin: Duration::from_secs(10),
        };
        Membership::join(config, Arc::new(SystemNet), Clock::system())
            .await
            .unwrap()
    }

    async fn get(&self, path: &str) -> TestResponse {
        send(self.http, "GET", path, &[("host", "control")]).await
    }

    /// Polls `path` until `fits` accepts the response.
    async fn get_until<T: DeserializeOwned>(&self, path: &str, fits: impl Fn(&T) -> bool) -> T {
        timeout(TIMEOUT, async {
            loop {
                let response = self.get(path).await;
                if response.status == StatusCode::OK
                    && let Ok(parsed) = serde_json::from_slice(&response.body)
                    && fits(&parsed)
                {
                    return parsed;
                }
                sleep(Duration::from_millis(50)).await;
            }
        })
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for the expected response from {path}"))
    }

    async fn wait_for_edges(&self, count: usize) {
        let serving = |response: &EdgesResponse| response.edges.len() == count;
        self.get_until("/v1/edges?client=127.0.0.1", serving).await;
    }

    async fn shut_down(mut self) -> tempfile::TempDir {
        self.stop.take().unwrap().send(()).unwrap();
        timeout(TIMEOUT, self.running).await.unwrap().unwrap();
        self.data
    }
}

struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }

    fn error(&self) -> ErrorResponse {
        serde_json::from_slice(&self.body).unwrap()
    }
}

async fn send(at: SocketAddr, method: &str, path: &str, headers: &[(&str, &str)]) -> TestResponse {
    let exchange = async {
        let stream = TcpStream::connect(at).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Empty::<Bytes>::new()).unwrap();
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        TestResponse {
            status: head.status,
            headers: head.headers,
            body: body.collect().await.unwrap().to_bytes(),
        }
    };
    timeout(TIMEOUT, exchange)
        .await
        .expect("a response in time")
}

fn at(latitude: f64, longitude: f64) -> Option<GeoPoint> {
    GeoPoint::new(latitude, longitude)
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_and_clients_get_the_nearest_first_with_reasons() {
    let cluster = Cluster::start(SITES).await;
    let fra = cluster
        .edge("fra", |me| me.location = at(50.11, 8.68))
        .await;
    // This edge has no configured coordinates: its IP address locates it in Amsterdam.
    let ams = |me: &mut NodeInfo| {
        me.peer = "193.0.6.139:7947".into();
        me.region = "eu-west".into();
        me.load = Load {
            in_flight: 7,
            bytes_per_s: 1_000,
        };
    };
    let _ams = cluster.edge("ams", ams).await;
    let _sin = cluster
        .edge("sin", |me| me.location = at(1.35, 103.82))
        .await;
    cluster.wait_for_edges(3).await;

    let path = "/v1/peers?node=fra&limit=5";
    let response = cluster.get(path).await;
    assert_eq!(response.header("content-type"), "application/json");
    let mac = response.header("cdn-mac");
    assert!(verify_document(&cluster.secret, path, &response.body, mac));
    assert!(!verify_document(
        &cluster.secret,
        "/v1/peers?node=sin",
        &response.body,
        mac
    ));
    let parsed: PeersResponse = serde_json::from_slice(&response.body).unwrap();
    assert_eq!((parsed.node.as_str(), parsed.ttl_s), ("fra", 30));
    assert!(parsed.generated_at > 1_700_000_000_000);
    let ids: Vec<_> = parsed.peers.iter().map(|p| p.id.as_str()).collect();
    assert_eq!(ids, ["ams", "sin"]);
    let near = &parsed.peers[0];
    assert!((near.distance_km.unwrap() - 364.0).abs() < 60.0, "{near:?}");
    assert_eq!(
        (near.region.as_str(), near.peer_addr.as_str()),
        ("eu-west", "193.0.6.139:7947")
    );
    assert_eq!((near.load.in_flight, near.rtt_ms), (7, None));

    // Measured round trips override distance: the link to the nearest peer is slow.
    fra.update(|me| {
        me.round_trips_ms.insert("ams".parse().unwrap(), 400.0);
        me.round_trips_ms.insert("sin".parse().unwrap(), 160.5);
    });
    let measured = |response: &PeersResponse| response.peers[0].id.as_str() == "sin";
    let parsed = cluster.get_until(path, measured).await;
    assert_eq!(parsed.peers[0].rtt_ms, Some(160.5));
    let parsed: PeersResponse = cluster
        .get_until("/v1/peers?node=fra&limit=1", |_| true)
        .await;
    assert_eq!(parsed.peers.len(), 1);

    // Rank the edges for a client at the University of Tokyo, then for one in Amsterdam.
    let parsed: EdgesResponse = cluster
        .get_until("/v1/edges?client=133.11.0.1", |_| true)
        .await;
    assert_eq!(parsed.location.unwrap().country.as_deref(), Some("JP"));
    assert_eq!(parsed.edges[0].id.as_str(), "sin");
    let parsed: EdgesResponse = cluster
        .get_until("/v1/edges?client=193.0.6.139", |_| true)
        .await;
    assert_eq!(parsed.edges[0].http, "http://ams.edges.test:8080");
    assert!(parsed.edges.is_sorted_by(|a, b| a.score <= b.score));

    // A draining edge is no longer recommended, but still listed.
    fra.update(|me| me.phase = Phase::Draining);
    cluster.wait_for_edges(2).await;
    let parsed: NodesResponse = cluster.get_until("/v1/nodes", |_| true).await;
    let nodes: Vec<_> = parsed
        .nodes
        .iter()
        .map(|n| {
            let source = n.location.as_ref().map_or("unknown", |p| &p.source);
            (n.id.as_str(), n.role, n.phase, n.alive, source)
        })
        .collect();
    assert_eq!(
        nodes,
        [
            ("ams", Role::Edge, Phase::Ready, true, "city"),
            ("control", Role::Control, Phase::Ready, true, "unknown"),
            ("fra", Role::Edge, Phase::Draining, true, "configured"),
            ("sin", Role::Edge, Phase::Ready, true, "configured"),
        ]
    );
    let version = parsed.nodes[1].sites_version;
    assert!(version > 1_700_000_000);
    assert_eq!(parsed.nodes[1].peer, cluster.http.to_string());

    // An edge that has left is listed as not alive.
    fra.leave().await;
    let gone = |response: &NodesResponse| response.nodes.last().is_some_and(|n| !n.alive);
    let parsed = cluster.get_until("/v1/nodes", gone).await;
    assert_eq!(parsed.nodes.last().unwrap().id.as_str(), "fra");
    assert_eq!(
        cluster.get("/v1/peers?node=fra").await.status,
        StatusCode::NOT_FOUND
    );
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_clear_errors() {
    let cluster = Cluster::start("").await;
    cluster
        .get_until::<NodesResponse>("/v1/nodes", |a| a.nodes.len() == 1)
        .await;
    for (path, status, field) in [
        ("/v1/peers", 400, Some("node")),
        ("/v1/peers?node=A%20B", 400, Some("node")),
        ("/v1/peers?node=control&limit=0", 400, Some("limit")),
        ("/v1/peers?node=control&limit=x", 400, Some("limit")),
        ("/v1/peers?node=control&limt=3", 400, Some("limt")),
        ("/v1/peers?node=nobody", 404, None),
        ("/v1/edges", 400, Some("client")),
        ("/v1/edges?client=www.example.com", 400, Some("client")),
        ("/v1/sites/none", 404, None),
        ("/v1/else", 404, None),
    ] {
        let response = cluster.get(path).await;
        assert_eq!(response.status.as_u16(), status, "{path}");
        assert_eq!(response.error().field.as_deref(), field, "{path}");
        assert!(!response.error().error.is_empty());
    }
    let response = send(cluster.http, "POST", "/v1/nodes", &[("host", "c")]).await;
    assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(response.header("allow"), "GET,HEAD");
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_request_for_a_site_is_sent_to_the_nearest_healthy_edge() {
    let more = "
        [steer]
        trust_forwarded = ['127.0.0.1']
        [[geo.network]]
        cidr = '198.51.100.0/24'
        latitude = 1.0
        longitude = 104.0";
    let cluster = Cluster::start(&format!("{more}\n{SITES}")).await;
    let steer =
        |method: &'static str, path: &'static str, host: &'static str, from: &'static str| {
            let at = cluster.steer;
            async move {
                send(
                    at,
                    method,
                    path,
                    &[("host", host), ("x-forwarded-for", from)],
                )
                .await
            }
        };
    let nobody = steer("GET", "/", "www.example.com", "193.0.6.139").await;
    assert_eq!(nobody.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(nobody.header("retry-after"), "3");

    let fra = cluster
        .edge("fra", |me| {
            me.location = at(50.11, 8.68);
            me.http = "http://{host}.fra.test:8080".into();
        })
        .await;
    let sin = |me: &mut NodeInfo| {
        me.location = at(1.35, 103.82);
        me.http = "http://{host}.sin.test".into();
        me.https = "https://{host}.sin.test".into();
    };
    let _sin = cluster.edge("sin", sin).await;
    let _starting = cluster
        .edge("starting", |me| me.phase = Phase::Starting)
        .await;
    cluster.wait_for_edges(2).await;
    let everybody = |response: &NodesResponse| response.nodes.len() == 4;
    cluster.get_until("/v1/nodes", everybody).await;

    let to_fra = "http://www.example.com.fra.test:8080/a%20b/../c?x=%2F&y";
    let to_sin = "http://www.example.com.sin.test/a%20b/../c?x=%2F&y";
    let path = "/a%20b/../c?x=%2F&y";
    for (method, host, from, to) in [
        ("GET", "www.example.com", "193.0.6.139", to_fra),
        ("POST", "WWW.Example.com:8088", "193.0.6.139", to_fra),
        ("DELETE", "www.example.com", "133.11.0.1", to_sin),
        ("GET", "www.example.com", "198.51.100.7", to_sin),
        (
            "GET",
            "www.example.com",
            "6.6.6.6, 198.51.100.7, 127.0.0.1",
            to_sin,
        ),
    ] {
        let response = steer(method, path, host, from).await;
        assert_eq!(
            response.status,
            StatusCode::TEMPORARY_REDIRECT,
            "{method} {host}"
        );
        assert_eq!(response.header("location"), to, "{method} {host} {from}");
        assert_eq!(response.header("cache-control"), "no-store");
    }
    let wild = steer("GET", "/", "a.img.example.com", "133.11.0.1").await;
    assert_eq!(
        wild.header("location"),
        "http://a.img.example.com.sin.test/"
    );

    // TLS ends at the trusted proxy, so only an edge that serves HTTPS will do.
    let visitor = [
        ("host", "www.example.com"),
        ("x-forwarded-for", "193.0.6.139"),
        ("x-forwarded-proto", "https"),
    ];
    let secure = send(cluster.steer, "GET", "/", &visitor).await;
    assert_eq!(
        secure.header("location"),
        "https://www.example.com.sin.test/"
    );

    // A loopback client has no location, so it is sent to both edges in turn.
    let mut first = std::collections::BTreeSet::new();
    for _ in 0..8 {
        let response = steer("GET", "/", "www.example.com", "unreadable").await;
        first.insert(response.header("location").to_owned());
    }
    assert_eq!(first.len(), 2, "{first:?}");

    for (host, status) in [("example.org", 421), ("", 400), ("a b", 400)] {
        let response = steer("GET", "/", host, "193.0.6.139").await;
        assert_eq!(response.status.as_u16(), status, "{host:?}");
    }

    // While the nearest edge drains, clients are sent to the other one.
    fra.update(|me| me.phase = Phase::Draining);
    cluster.wait_for_edges(1).await;
    let response = steer("GET", path, "www.example.com", "193.0.6.139").await;
    assert_eq!(response.header("location"), to_sin);

    let metrics = String::from_utf8(cluster.get("/metrics").await.body.to_vec()).unwrap();
    for line in [
        "control_plane_steered_total{edge=\"fra\",reason=\"nearest\"} 2",
        "control_plane_steering_failures_total{reason=\"no-edge\"} 1",
        "control_plane_steering_failures_total{reason=\"unknown-host\"} 1",
        "control_plane_nodes{state=\"ready\"} 2",
        "control_plane_nodes{state=\"draining\"} 1",
        "control_plane_nodes{state=\"starting\"} 1",
        "control_plane_sites 2",
    ] {
        assert!(metrics.lines().any(|l| l == line), "{line}\n{metrics}");
    }
    let received = metrics
        .lines()
        .find_map(|l| l.strip_prefix("control_plane_gossip_received_datagrams_total "))
        .unwrap();
    assert!(received.parse::<u64>().unwrap() > 0);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn steering_returns_404_without_sites() {
    let cluster = Cluster::start("").await;
    let response = send(cluster.steer, "GET", "/", &[("host", "www.example.com")]).await;
    assert_eq!(response.status, StatusCode::NOT_FOUND);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sites_are_signed_and_their_version_survives_a_restart() {
    let cluster = Cluster::start(SITES).await;
    let response = cluster.get("/v1/sites").await;
    let mac = response.header("cdn-mac");
    assert!(verify_document(
        &cluster.secret,
        "/v1/sites",
        &response.body,
        mac
    ));
    let set: SiteSet = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(set.sites.len(), 2);
    let etag = response.header("etag").to_owned();
    assert_eq!(etag, format!("\"{}\"", set.version));
    let headers = [("host", "c"), ("if-none-match", etag.as_str())];
    let same = send(cluster.http, "GET", "/v1/sites", &headers).await;
    assert_eq!(
        (same.status, same.body.len()),
        (StatusCode::NOT_MODIFIED, 0)
    );
    let one = cluster.get("/v1/sites/img").await;
    let one: site::Site = serde_json::from_slice(&one.body).unwrap();
    assert!(set.sites.contains(&one) && one.name == "img");

    let data = cluster.shut_down().await;
    let again = Cluster::start_in(data, SITES).await;
    let kept: SiteSet = again.get_until("/v1/sites", |_| true).await;
    assert_eq!(kept, set);
    let data = again.shut_down().await;
    let fewer = SITES
        .split("[[site]]")
        .take(2)
        .collect::<Vec<_>>()
        .join("[[site]]");
    let changed = Cluster::start_in(data, &fewer).await;
    let parsed: SiteSet = changed.get_until("/v1/sites", |_| true).await;
    assert!(parsed.version > set.version);
    assert_eq!(parsed.sites.len(), 1);
    // Edges learn the new version through gossip.
    let edge = changed.edge("e", |_| ()).await;
    let has_version = edge
        .view()
        .wait_for(|view| {
            let control = view.node(&"control".parse().unwrap());
            control.is_some_and(|c| c.sites_version == parsed.version)
        })
        .await
        .is_ok();
    assert!(has_version);
    changed.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_checks_control_room_and_shutdown() {
    let cluster = Cluster::start(SITES).await;
    let edge = cluster.edge("e", |_| {}).await;
    cluster.wait_for_edges(1).await;
    for (path, body) in [("/livez", "alive\n"), ("/readyz", "ready\n")] {
        let response = cluster.get(path).await;
        assert_eq!(
            (response.status, &response.body[..]),
            (StatusCode::OK, body.as_bytes())
        );
    }
    let page = cluster.get("/").await;
    assert!(page.header("content-type").starts_with("text/html"));
    // The licence of the shipped database requires this link on every page with its results.
    let session = send(cluster.http, "GET", "/v1/session", &[("host", "localhost")]).await;
    let session: serde_json::Value = serde_json::from_slice(&session.body).unwrap();
    assert_eq!(session["credit"]["url"], "https://db-ip.com", "{session}");

    // An idle connection does not delay shutdown, and other nodes see the control plane leave.
    let idle = TcpStream::connect(cluster.http).await.unwrap();
    let mut view = edge.view();
    let id = "control".parse().unwrap();
    timeout(TIMEOUT, view.wait_for(|v| v.node(&id).is_some()))
        .await
        .unwrap()
        .unwrap();
    let http = cluster.http;
    cluster.shut_down().await;
    timeout(
        TIMEOUT,
        view.wait_for(|v| v.node(&id).is_none_or(|n| n.phase == Phase::Draining)),
    )
    .await
    .unwrap()
    .unwrap();
    assert!(TcpStream::connect(http).await.is_err());
    drop(idle);
}
