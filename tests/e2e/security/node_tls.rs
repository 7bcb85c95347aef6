//! Links between nodes: what an eavesdropper sees, and how interceptors, replays and strangers are rejected.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use certificate::authority::Authority;
use crypto::{
    identity::{KEY_FILE, NodeKey},
    secret::ClusterSecret,
};
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, raw},
    },
    doubles::origin::{MockResponse, Origin},
    links::{
        interceptor::{Interceptor, Trick},
        proxy::Conditions,
        recorder::{Recorder, Traces, is_tls},
    },
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan, write_secret},
        process::{Process, eventually, free_port},
    },
    pattern::Pattern,
};
use http::{Method, Request};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use link::{
    Links, LinksParts, PlainLinks,
    auth::{self, Signer},
};
use membership::node::NodeId;
use runtime::{clock::Clock, net::SystemNet};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use serde_json::json;
use site::{credentials::OriginHeader, rules::Shield};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::watch,
    time::{Instant, timeout},
};
use toml::{Table, Value};

use crate::{
    SECOND, heard_of, installed, purge::clock_skew::an_hour_ahead, security::tokens::command,
    started, stored,
};

/// A host, a path prefix and a header value, which an eavesdropper must not learn.
const SHOP: &str = "unmistakable-shop.site.test";
const PATH: &str = "/confidential/price-list-of-august";
const PASSWORD: &str = "only-the-origin-knows-this-word";
/// The number of small pages; each edge is the shield for some.
const PAGES: u64 = 8;

const REFUSED: &str = "refused a connection between nodes";

async fn get(edge: &Node, path: &str) -> (Bytes, Source) {
    let response = edge.get_with(path, &[("host", SHOP)]).await.unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    let source = response.cache_status().source();
    (response.body, source)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_traffic_between_nodes_is_readable() {
    let origin = Origin::start().await.unwrap();
    let large = Pattern::new(1, 3 << 20).bytes();
    let text = "A line of a page that compresses well, and that is known by its words. ";
    let text = Bytes::from(text.repeat(3_000));
    let small = (2..2 + PAGES).map(|n| Pattern::new(n, 3_000).bytes());
    let small: Vec<_> = small.collect();
    let mut pages = vec![large.clone(), text.clone()];
    pages.extend(small.iter().cloned());
    let path = |n: usize| format!("{PATH}/{n}");
    for (n, body) in pages.iter().enumerate() {
        let response = MockResponse::bytes(body.clone()).max_age(600);
        origin.route(&path(n), response.header("content-type", "text/plain"));
    }
    // As a control, the plaintext traffic from the operator to the control plane and from the edges to the origin
    // is recorded too.
    let mut links = Recorder::default();
    let mut clear = Recorder::default();
    let url = format!("http://{}", clear.stream(origin.address()).await.unwrap());
    let plan = Plan::new(3, &url).site(|site| {
        site.hosts.push(SHOP.to_owned());
        site.shield = Some(Shield::Cluster);
        site.origin_header = Some(OriginHeader {
            name: "x-entrance".to_owned(),
            value: Some(PASSWORD.to_owned()),
            value_file: None,
            sealed_value: None,
        });
    });
    let mut cluster = plan.prepare().await.unwrap();
    cluster.record_with(&mut links).await.unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();

    // Objects from the shield, and from peers.
    let mut sources = Vec::new();
    for edge in &cluster.edges {
        for (n, body) in pages.iter().enumerate() {
            let (got, source) = get(edge, &path(n)).await;
            assert_eq!(&got, body, "{n} at {}", edge.id);
            sources.push(source);
        }
        for other in cluster.edges.iter().filter(|other| other.id != edge.id) {
            heard_of(other, &edge.id, pages.len() as u64).await.unwrap();
        }
    }
    let has = |is_it: fn(&Source) -> bool| sources.iter().any(is_it);
    assert!(
        has(|source| matches!(source, Source::Shield(_))),
        "{sources:?}"
    );
    assert!(
        has(|source| matches!(source, Source::Peer(_))),
        "{sources:?}"
    );

    // A certificate with its key, and a purge.
    let control = cluster.control.as_ref().unwrap();
    let api = clear.stream(control.http).await.unwrap();
    let sent = async |method, path: &str, body: serde_json::Value| {
        let headers = [("content-type", "application/json")];
        let url = format!("http://{api}{path}");
        let body = body.to_string().into();
        let response = Client::new().send(method, &url, &headers, body).await;
        let response = response.unwrap();
        assert!((200..300).contains(&response.status), "{}", response.text());
        response.json().unwrap()
    };
    let now = Clock::system().now();
    let authority = Authority::generate("test", now);
    let certificate = authority.issue(&[SHOP.to_owned()], now).unwrap();
    let body = json!({"certificate": certificate.chain(), "key": certificate.key()});
    sent(Method::PUT, "/v1/certificates/shop", body).await;
    for edge in &cluster.edges {
        eventually("the edge has the certificate", async || {
            ensure!(!edge.log().matching("certificates applied").is_empty());
            Ok(())
        })
        .await
        .unwrap();
    }
    let body = json!({"site": "site", "urls": [format!("http://{SHOP}{}", path(2))]});
    let purged = sent(Method::POST, "/v1/purges", body).await;
    assert_eq!(purged["complete"], true, "{purged}");

    let key = PrivateKeyDer::from_pem_slice(certificate.key().as_bytes()).unwrap();
    let secret = fs::read(&cluster.secret).unwrap();
    let keys: Vec<_> = cluster
        .nodes()
        .map(|node| node.data_dir.join(KEY_FILE))
        .collect();
    let keys: Vec<_> = keys.iter().map(|path| fs::read(path).unwrap()).collect();
    let mut known = vec![
        ("host", SHOP.as_bytes()),
        ("path", PATH.as_bytes()),
        ("header field", PASSWORD.as_bytes()),
        ("large object", &large[..]),
        ("text", &text[..]),
        ("key of the certificate", certificate.key().as_bytes()),
    ];
    known.extend(small.iter().map(|body| ("small object", &body[..])));
    let in_the_clear: BTreeSet<_> = known.iter().map(|(name, _)| *name).collect();
    known.push(("key in DER", key.secret_der()));
    known.push(("secret", secret.trim_ascii()));
    known.extend(keys.iter().map(|key| ("key of a node", &key[..])));
    let traces = Traces::new(known);

    cluster.stop().await.unwrap();
    assert_eq!(
        traces.found_on(&clear.tracks()),
        in_the_clear,
        "the search finds plaintext"
    );
    let tracks = links.tracks();
    let bytes: usize = tracks.iter().map(|track| track.bytes.len()).sum();
    assert!(bytes > 2 * large.len(), "only {bytes} bytes were recorded");
    assert!(
        tracks
            .iter()
            .any(|track| !track.is_stream && !track.bytes.is_empty())
    );
    for track in tracks.iter().filter(|track| track.is_stream) {
        assert!(is_tls(&track.bytes), "not only TLS at {}", track.at);
        // A server names version 1.3 in an extension of its hello (RFC 8446 §4.2.1).
        if let (false, [22, ..]) = (track.is_to_target, &track.bytes[..]) {
            let length = usize::from(u16::from_be_bytes([track.bytes[3], track.bytes[4]]));
            let hello = &track.bytes[5..5 + length];
            let mut windows = hello.windows(6);
            let is_named = windows.any(|bytes| bytes == [0, 43, 0, 2, 3, 4]);
            assert!(is_named, "not TLS 1.3 at {}", track.at);
        }
    }
    assert_eq!(traces.found_on(&tracks), BTreeSet::new());
}

/// Counts the log lines of `node` about refusing a connection with `other` for this reason.
pub(crate) fn refusals(node: &Node, other: &str, reason: &str) -> usize {
    let all = node.log().matching(REFUSED);
    let these = all
        .iter()
        .filter(|line| line.contains(other) && line.contains(reason));
    these.count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_man_in_the_middle_reads_nothing_and_is_reported() {
    let origin = Origin::start().await.unwrap();
    let page = |n: u64| (format!("/{n}"), Pattern::new(n, 2_000 + n));
    for (path, body) in (0..400).map(page) {
        origin.route(&path, MockResponse::pattern(&body).max_age(600));
    }
    let mut cluster = Plan::new(4, &origin.url()).prepare().await.unwrap();
    let mut interceptors = Vec::new();
    let mut reach = Table::new();
    for (node, (trick, reason)) in cluster.edges[1..].iter().zip([
        (Trick::TerminatesTls, "it does not know the cluster secret"),
        (Trick::RespondsInCleartext, "it uses plaintext"),
        (Trick::Replays, "it altered or replayed the handshake"),
    ]) {
        let interceptor = Interceptor::start(&node.id, node.peer.unwrap(), trick);
        let interceptor = interceptor.await.unwrap();
        reach.insert(node.id.clone(), interceptor.address().to_string().into());
        interceptors.push((interceptor, reason));
    }
    cluster.edges[0]
        .configure("cluster", "reach", reach)
        .unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();

    let edge = &cluster.edges[0];
    let mut requests = 0_u64;
    eventually("the log names all interceptors", async || {
        // Other edges hold some of these pages, and every page has a shield.
        let (path, body) = page(requests % 400);
        if requests.is_multiple_of(2) {
            cluster.edges[1 + (requests / 2 % 3) as usize]
                .get(&path)
                .await?;
        }
        requests += 1;
        let response = edge.get(&path).await.expect("visitors notice nothing");
        assert_eq!(
            (response.status, response.body),
            (200, body.bytes()),
            "{path}"
        );
        for (interceptor, reason) in &interceptors {
            let other = interceptor.address().to_string();
            ensure!(refusals(edge, &other, reason) > 0, "{reason}: {other}");
        }
        // The node behind the first interceptor has also rejected the interceptor's connection.
        let named = refusals(&cluster.edges[1], "127.0.0.1", "the cluster secret");
        ensure!(named == 1, "{named}");
        Ok(())
    })
    .await
    .unwrap();
    for (interceptor, reason) in &interceptors {
        let received = interceptor.received();
        assert!(
            received.is_empty(),
            "{}",
            String::from_utf8_lossy(&received)
        );
        // Each address and reason is logged once.
        assert_eq!(
            refusals(edge, &interceptor.address().to_string(), reason),
            1
        );
    }
    let refused = ["kind=\"refused\""];
    let count = edge.metric("edge_links_total", &refused).await.unwrap();
    assert!(count >= 3.0, "{count}");
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_recording_nor_another_secret_opens_a_connection() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let mut recorder = Recorder::default();
    let mut cluster = Plan::new(2, &origin.url()).prepare().await.unwrap();
    cluster.record_with(&mut recorder).await.unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    for edge in &cluster.edges {
        assert_eq!(edge.get("/a").await.unwrap().text(), "a");
    }
    let control = cluster.control.as_ref().unwrap();
    for (node, at) in [
        (&cluster.edges[1], cluster.edges[1].peer.unwrap()),
        (control, control.http),
    ] {
        let recording = eventually("requests were recorded", async || {
            let tracks = recorder.tracks().into_iter();
            let there =
                tracks.filter(|track| track.at == at && track.is_to_target && track.is_stream);
            let longest = there.map(|track| track.bytes).max_by_key(Vec::len);
            let longest = longest.unwrap_or_default();
            ensure!(longest.len() > 2_000, "{} bytes", longest.len());
            Ok(longest)
        });
        let recording = recording.await.unwrap();
        let response = raw(at, &recording).await.unwrap_or_default();
        assert!(
            is_tls(&response) && response.len() < 4_000,
            "{}",
            response.len()
        );
        eventually("the replay is logged", async || {
            ensure!(refusals(node, "127.0.0.1", "replayed the handshake") == 1);
            Ok(())
        })
        .await
        .unwrap();
    }

    let stranger = stranger_to(&cluster, &origin).await;
    let stranger = &stranger.edges[0];
    let other = control.http.to_string();
    eventually("both sides log the refusal", async || {
        let reason = "it does not know the cluster secret";
        ensure!(refusals(control, "127.0.0.1", reason) == 1);
        ensure!(refusals(stranger, &other, reason) == 1);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(cluster.edges[0].get("/a").await.unwrap().text(), "a");
}

/// Returns the links of a node with this name, key and secret, which does not gossip.
pub(crate) fn links_of(name: &str, key: NodeKey, secret: &Path) -> Links {
    Links::new(LinksParts {
        me: name.parse().unwrap(),
        key,
        secret: ClusterSecret::load(secret).unwrap(),
        plain: PlainLinks::Never,
        view: watch::channel(Arc::default()).1,
        reach: HashMap::new(),
    })
}

/// Returns a node's response over such a link, which is empty if the node does not trust the caller.
pub(crate) async fn response_over(links: &Links, at: SocketAddr) -> Vec<u8> {
    let mut response = Vec::new();
    if let Ok(mut stream) = links.open(&SystemNet, &at.to_string()).await {
        // The node may close the connection at any time.
        let request = b"GET /v1/nodes HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        let _ = stream.write_all(request).await;
        let _ = stream.flush().await;
        let _ = timeout(SECOND * 20, stream.read_to_end(&mut response)).await;
    }
    response
}

/// Every member knows the secret, but not another member's key.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_impersonate_another() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    control.wait_for_edges(2).await.unwrap();
    let member = |name: &str| links_of(name, NodeKey::generate(), &cluster.secret);
    let response = response_over(&member("edge-3"), control.http).await;
    assert!(
        response.starts_with(b"HTTP/1.1 "),
        "a new member gets a response"
    );

    let impostor = member("edge-2");
    for (node, at) in [(control, control.http), (edge, edge.peer.unwrap())] {
        assert_eq!(response_over(&impostor, at).await, b"", "{}", node.id);
        eventually("the impostor is logged", async || {
            let reason = "edge-2 has a different key in gossip";
            ensure!(refusals(node, "127.0.0.1", reason) > 0);
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Sends an order to an edge over such a link, signed as the node `from`. Returns the response status.
pub(crate) async fn send_order(
    links: &Links,
    (from, secret): (&str, &Path),
    edge: &Node,
    path: &str,
    order: &serde_json::Value,
) -> Result<u16> {
    let signer = Signer::new(ClusterSecret::load(secret)?, from.parse()?);
    let to: NodeId = edge.id.parse()?;
    let at = edge.peer.unwrap().to_string();
    let order = Bytes::from(order.to_string());
    let target = format!("{path}?{}", auth::body_parameter(&order));
    let mut request = Request::post(&target).header("host", &at);
    for (name, value) in signer.sign(&to, "POST", &target, Clock::system().unix_ms()) {
        request = request.header(name, value);
    }
    let request = request.body(Full::new(order))?;
    let stream = links.open(&SystemNet, &at).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await?;
    Ok(response.status().as_u16())
}

/// Every member knows the secret with which orders are signed.
#[tokio::test(flavor = "multi_thread")]
async fn an_edge_rejects_control_plane_commands_from_another_edge() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let [edge, other] = &cluster.edges[..] else {
        unreachable!()
    };
    stored(edge, "/a").await;
    let key = NodeKey::open(&other.data_dir).unwrap();
    let links = links_of(&other.id, key, &cluster.secret);
    let purges = |log: u64| {
        let purge = json!({"site": "site", "scopes": ["all"]});
        let at = json!({"log": log, "seq": 1});
        let record = json!({"at": at, "prev": 0, "purge": purge, "taken_at": 0, "by": "a"});
        json!({"records": [record]})
    };
    // Accepting this log ID would make the edge ignore all purges from logs with lower IDs.
    let now_ms = Clock::system().unix_ms();
    for (path, order, status) in [
        (wire::DRAIN, json!({"drained": true}), 403),
        (wire::SECRET, json!({"lines": ["a"], "step": 9}), 403),
        (wire::AUDIT, json!({}), 403),
        (wire::PURGES, purges(u64::MAX), 400),
        (wire::PURGES, purges(now_ms), 503),
    ] {
        let as_other = (&*other.id, &*cluster.secret);
        let found = send_order(&links, as_other, edge, path, &order).await;
        assert_eq!(found.unwrap(), status, "{path} {order}");
    }
    assert_eq!(edge.get_admin("/readyz").await.unwrap().status, 200);
    let reported = edge.log().wait_for("purges not applied").await.unwrap();
    assert!(
        reported.len() == 1 && reported[0].contains(&other.id),
        "{reported:?}"
    );
    assert!(edge.get("/a").await.unwrap().cache_status().hit);
    let control = cluster.control.as_ref().unwrap();
    let request_body = json!({"site": "site", "urls": ["/a"]});
    let purged = control
        .send(Method::POST, "/v1/purges", &[], &request_body)
        .await;
    let purged = purged.unwrap().json().unwrap();
    assert_eq!(purged["complete"], true, "{purged}");
    assert!(!edge.get("/a").await.unwrap().cache_status().hit);
}

/// A purge that an edge learns from a peer is confirmed by the control plane, and acknowledged like any other.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_from_another_edge_is_acknowledged_once_it_is_on_disk() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let [edge, other] = &cluster.edges[..] else {
        unreachable!()
    };
    // If `purges.log` is missing, the edge first writes all purges to `purges.new`. A FIFO there blocks that write.
    let disk = edge.data_dir.join("purges.new");
    mkfifoat(CWD, disk.as_path(), Mode::RUSR | Mode::WUSR).unwrap();
    fs::remove_file(edge.data_dir.join("purges.log")).unwrap();
    let control = cluster.control.as_ref().unwrap();
    let request_body = json!({"site": "site", "urls": ["/a"], "wait": "none"});
    let taken = control
        .send(Method::POST, "/v1/purges", &[], &request_body)
        .await;
    let taken = taken.unwrap().json().unwrap();
    let at = json!({"log": taken["log"], "seq": taken["seq"]});
    let purge = json!({"site": "site", "scopes": ["all"]});
    let record = json!({"at": at, "prev": 0, "purge": purge, "taken_at": 0, "by": "a"});
    let push = json!({"records": [record]});

    let key = NodeKey::open(&other.data_dir).unwrap();
    let links = links_of(&other.id, key, &cluster.secret);
    let as_other = (&*other.id, &*cluster.secret);
    let pushed = || send_order(&links, as_other, edge, wire::PURGES, &push);
    let early = timeout(SECOND, pushed()).await;
    assert!(early.is_err(), "{early:?}");
    let mut options = fs::OpenOptions::new();
    let reader = options.read(true).write(true).open(&disk).unwrap();
    fs::remove_file(&disk).unwrap();
    drop(reader);
    eventually("the purge is acknowledged", async || {
        let status = pushed().await?;
        ensure!(status == 200, "{status}");
        Ok(())
    })
    .await
    .unwrap();
}

/// A new connection takes two round trips before its first request, even if it resumes a session.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn a_fetch_from_a_peer_takes_one_round_trip() {
    const OBJECTS: u64 = 8;
    const ONE_WAY: Duration = Duration::from_millis(500);
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(2, &origin.url()).links(EdgeLinks::Perfect);
    let cluster = started(plan.site(|site| site.shield = Some(Shield::None))).await;
    cluster.settled().await.unwrap();
    let [holder, edge] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = |n: u64| format!("/{n}");
    for n in 0..OBJECTS {
        origin.route(&path(n), MockResponse::bytes("held").max_age(600));
        holder.get(&path(n)).await.unwrap();
    }
    heard_of(edge, &holder.id, OBJECTS).await.unwrap();
    cluster.link(1, 0).set(Conditions::delay(ONE_WAY));
    let round_trip = ONE_WAY * 2;
    for n in 0..OBJECTS {
        let begun = Instant::now();
        let response = edge.get(&path(n)).await.unwrap();
        let took = begun.elapsed();
        assert_eq!(response.text(), "held");
        assert_eq!(
            response.cache_status().source(),
            Source::Peer(holder.id.clone())
        );
        assert!((round_trip..round_trip * 2).contains(&took), "{took:?}");
    }
}

/// A plain HTTP proxy in front of the control plane may be left over from the first preview release, in which nodes did
/// not use TLS.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx")]
async fn a_proxy_without_tls_forwards_sites_but_cannot_read_them() {
    let nginx = installed("nginx");
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(1, &origin.url()).site(|site| site.hosts.push(SHOP.to_owned()));
    let mut cluster = plan.prepare().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let control = cluster.control().http;
    let root = dir.path().to_str().unwrap();
    let config = format!(
        "daemon off;\nmaster_process off;\npid {root}/pid;\nerror_log stderr;\nevents {{}}\nhttp {{\naccess_log off;\n\
         client_body_temp_path {root}/body;\nproxy_temp_path {root}/proxy;\nfastcgi_temp_path {root}/fastcgi;\n\
         uwsgi_temp_path {root}/uwsgi;\nscgi_temp_path {root}/scgi;\nserver {{\nlisten 127.0.0.1:{port};\n\
         location / {{\nproxy_pass http://{control};\n}}\n}}\n}}\n"
    );
    let file = format!("{root}/conf");
    fs::write(&file, config).unwrap();
    let _proxy = Process::start("nginx", &nginx, &["-c", &file, "-p", root], &[]).unwrap();
    let mut recorder = Recorder::default();
    let at = recorder.stream(([127, 0, 0, 1], port).into()).await;
    let at = at.unwrap().to_string();
    let urls = vec![Value::from(format!("http://{at}"))];
    let edge = &cluster.edges[0];
    edge.configure("cluster", "control_plane", urls).unwrap();
    // An edge is ready once it has the sites.
    cluster.start().await.unwrap();
    let edge = &cluster.edges[0];
    assert_eq!(get(edge, "/a").await.0, "a");
    edge.log().wait_for("it uses plaintext").await.unwrap();
    assert_eq!(refusals(edge, &at, "it uses plaintext"), 1);
    let tracks = recorder.tracks();
    assert!(!tracks.is_empty());
    let host = Traces::new([("the site's host", SHOP.as_bytes())]);
    assert!(host.found_on(&tracks).is_empty());

    // The edge cannot authenticate the sender of a new secret, so the rotation is refused for all nodes.
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();
    let (code, output) = command(control, &["secret", "rotate"], None).await;
    assert!(code != 0, "{output}");
    let hint = "reject a new secret: edge-1; first configure TCP passthrough";
    assert!(output.contains(hint), "{output}");
    let (_, output) = command(control, &["secret", "status"], None).await;
    assert!(output.contains("was never changed"), "{output}");

    // Gossip drops messages from a node with clock skew, so its requests must reveal the skew. Otherwise, purges
    // would not wait for it.
    let edge = an_hour_ahead(&mut cluster.edges[0]).await;
    let control = cluster.control.as_ref().unwrap();
    let late = &cluster.edges[0];
    eventually("the clock skew is reported", async || {
        let reported = control.get_admin("/v1/nodes").await?.json()?;
        ensure!(reported["clocks_off"][0]["node"] == *late.id, "{reported}");
        Ok(())
    })
    .await
    .unwrap();
    edge.abort();
}

/// An edge with another secret, which has this cluster's control plane in its configuration.
async fn stranger_to(cluster: &Cluster, origin: &Origin) -> Cluster {
    let control = cluster.control.as_ref().unwrap();
    let secret = cluster.root.join("another-secret");
    write_secret(&secret).unwrap();
    let urls = vec![Value::from(control.url(""))];
    let mut plan = Plan::new(1, &origin.url())
        .edge_setting("cluster", "name", "test")
        .edge_setting("cluster", "secret_file", secret.to_str().unwrap())
        .edge_setting("cluster", "control_plane", urls);
    plan.control_plane = false;
    let stranger = started(plan).await;
    let own = stranger.edges[0].get_with("/a", &[("host", HOST)]).await;
    assert_eq!(own.unwrap().text(), "a", "the edge serves its own site");
    stranger
}
