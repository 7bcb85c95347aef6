use std::{ops::Range, time::Duration};

use bytes::Bytes;
use crypto::identity::NodeKey;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use membership::node::{NodeInfo, Phase, Role};
use object::{digest::Holdings, key::Key, manifest::Manifest};
use site::{Site, rules::Shield};
use tokio::time::Instant;

use super::{
    peers::{FIRST_PIECES, PeerError, health::PeerState},
    scripted::{RecordedEvents, ScriptedServer, config, eventually, serving},
    *,
};

const BODY: &[u8] = b"the very bytes";
const FIRST: Range<u32> = 0..FIRST_PIECES;

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn key() -> Key {
    Key::of(&[b"www", b"/"])
}

/// The behaviour of a peer when an object is requested.
#[derive(Clone, Copy)]
enum Behaviour {
    Honest,
    Forgetful,
    Lying,
    Busy,
}

/// Starts an edge with [`key`] in its digest.
async fn edge(name: &str, behaviour: Behaviour) -> (ScriptedServer, NodeInfo) {
    let mut holdings = Holdings::new(7);
    holdings.add(key());
    let mut node = NodeInfo::new(id(name), Role::Edge);
    node.phase = Phase::Ready;
    node.digest = Some(holdings.version());
    let digest = holdings.update_since(None).encode();
    let server = serving(move |request: Request<Incoming>| {
        let digest = digest.clone();
        let is_digest_request = request.uri().path() == wire::DIGEST;
        async move {
            if is_digest_request {
                Response::new(Full::from(digest))
            } else {
                object_response(behaviour)
            }
        }
    })
    .await;
    node.peer = server.address();
    (server, node)
}

fn object_response(behaviour: Behaviour) -> Response<Full<Bytes>> {
    let manifest = Manifest {
        status: 200,
        fields: vec![],
        selected_by: vec![],
        length: BODY.len() as u64,
        pieces: vec![*blake3::hash(BODY).as_bytes()],
        fetched_by: id("edge-9"),
        fetched_at: 1,
        as_of: purge::Position::default(),
    };
    let mut body = peers::encode_manifest_prefix(&manifest.encode().unwrap()).to_vec();
    match behaviour {
        Behaviour::Honest => body.extend_from_slice(BODY),
        Behaviour::Lying => body.extend_from_slice(b"the evil bytes"),
        Behaviour::Forgetful => {
            return Response::builder()
                .status(404)
                .body(Full::default())
                .unwrap();
        }
        Behaviour::Busy => {
            return Response::builder()
                .status(503)
                .body(Full::default())
                .unwrap();
        }
    }
    let mut response = Response::new(Full::from(body));
    peers::set_age(response.headers_mut(), Duration::ZERO);
    response
}

struct Fixture {
    upstream: Upstream,
    events: Arc<RecordedEvents>,
    view: watch::Sender<Arc<ClusterView>>,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(nodes: impl IntoIterator<Item = NodeInfo>) -> Self {
        let nodes: Vec<NodeInfo> = nodes.into_iter().collect();
        let peers = nodes.len();
        let view = watch::Sender::new(Arc::new(ClusterView::new(nodes)));
        let events = Arc::<RecordedEvents>::default();
        let dir = tempfile::tempdir().unwrap();
        let upstream = Upstream::new(UpstreamConfig {
            data_dir: dir.path().to_owned(),
            ..config(id("me"), view.subscribe(), events.clone())
        });
        let tasks = upstream.spawn();
        let digests = || {
            upstream
                .peers
                .report()
                .iter()
                .filter(|p| p.digest.is_some())
                .count()
        };
        eventually(|| digests() == peers).await;
        Self {
            upstream,
            events,
            view,
            tasks,
            _dir: dir,
        }
    }

    fn holders(&self) -> Vec<String> {
        self.upstream
            .peers
            .holders(key())
            .into_iter()
            .map(|c| c.id.to_string())
            .collect()
    }

    /// Fetches from the best holder; returns all bytes, or the first error.
    async fn fetch(&self) -> Result<Vec<u8>, PeerError> {
        let candidate = self.upstream.peers.holders(key()).remove(0);
        let result = self
            .upstream
            .peers
            .fetch_from(&candidate, key(), &HeaderMap::new(), &FIRST)
            .await;
        let mut pieces = result?.pieces;
        let mut bytes = Vec::new();
        while let Some(piece) = pieces.next().await {
            bytes.extend_from_slice(&piece?);
        }
        Ok(bytes)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.tasks.iter().for_each(|(_, task)| task.abort());
    }
}

#[tokio::test]
async fn holder_is_found_used_and_reported() {
    let (_server, mut node) = edge("edge-1", Behaviour::Honest).await;
    node.region = "eu".into();
    let fixture = Fixture::new([node.clone()]).await;
    assert!(
        fixture
            .upstream
            .peers
            .holders(Key::of(&[b"something else"]))
            .is_empty()
    );
    assert_eq!(fixture.holders(), ["edge-1"]);
    assert_eq!(fixture.fetch().await.unwrap(), BODY);
    assert_eq!(fixture.events.of("edge-1 hit"), 1);
    assert_eq!(
        fixture
            .upstream
            .peers
            .round_trips()
            .keys()
            .collect::<Vec<_>>(),
        [&node.id]
    );

    let report = serde_json::to_value(fixture.upstream.peers.report()).unwrap();
    let report = &report[0];
    assert_eq!(report["id"], "edge-1");
    assert_eq!(report["region"], "eu");
    assert_eq!(report["rank"], 1);
    assert_eq!(report["ejected"], false);
    assert_eq!(report["digest"]["objects"], 1);
    assert_eq!(report["peer_addr"], node.peer);
    assert!(
        report["rtt_ms"].is_number() && report["score"].is_number(),
        "{report}"
    );
    let candidate = serde_json::to_value(&fixture.upstream.peers.holders(key())[0]).unwrap();
    assert!(
        candidate["why"].as_str().unwrap().ends_with("ms measured"),
        "{candidate}"
    );

    // A draining peer gets no more requests.
    node.phase = Phase::Draining;
    fixture
        .view
        .send_replace(Arc::new(ClusterView::new([node])));
    assert!(fixture.holders().is_empty());
}

#[tokio::test]
async fn a_dead_peer_is_ejected_immediately() {
    let (server, node) = edge("edge-1", Behaviour::Honest).await;
    let fixture = Fixture::new([node]).await;
    drop(server);
    let error = fixture.fetch().await.unwrap_err();
    assert!(
        matches!(error, PeerError::Connect(..) | PeerError::ClosedEarly),
        "{error}"
    );
    assert!(fixture.holders().is_empty());
    let report = &fixture.upstream.peers.report()[0];
    assert!(report.ejected && report.errors > 0.0 && report.last_failure.is_some());
    // After the ejection, only one request at a time may probe the peer.
    eventually(|| !fixture.holders().is_empty()).await;
    let candidate = fixture.upstream.peers.holders(key()).remove(0);
    let headers = HeaderMap::new();
    let (one, two) = tokio::join!(
        fixture
            .upstream
            .peers
            .fetch_from(&candidate, key(), &headers, &FIRST),
        fixture
            .upstream
            .peers
            .fetch_from(&candidate, key(), &headers, &FIRST),
    );
    assert!(matches!(one, Err(PeerError::Connect(..))));
    assert_eq!(two.unwrap_err(), PeerError::Ejected);
}

#[tokio::test]
async fn a_peer_that_sends_corrupt_data_gets_a_long_ejection() {
    let (_server, node) = edge("edge-1", Behaviour::Lying).await;
    let fixture = Fixture::new([node]).await;
    assert_eq!(
        fixture.fetch().await.unwrap_err(),
        PeerError::Corrupt { piece: 0 }
    );
    assert_eq!(fixture.events.of("edge-1 corrupt"), 1);
    let health = fixture.upstream.peers.health().of(&id("edge-1"));
    let later = Instant::now() + peers::health::EJECTION_MAX / 2;
    assert_eq!(health.state(later), PeerState::Ejected);
}

#[tokio::test]
async fn a_peer_that_omits_its_signature_gets_a_long_ejection() {
    let (_server, mut node) = edge("edge-1", Behaviour::Honest).await;
    node.key = Some(NodeKey::generate().public());
    let fixture = Fixture::new([node]).await;
    assert_eq!(fixture.fetch().await.unwrap_err(), PeerError::Forged);
    assert_eq!(fixture.events.of("edge-1 forged"), 1);
    assert!(fixture.holders().is_empty());
    let avoided = fixture.upstream.peers.avoided();
    let why = "it sent corrupt or forged data; it is temporarily ejected (forged)";
    assert_eq!((avoided.len(), &*avoided[0].why), (1, why));
}

#[tokio::test]
async fn a_false_claim_or_a_refusal_does_not_eject_a_peer() {
    let (_a, forgetful) = edge("edge-1", Behaviour::Forgetful).await;
    let fixture = Fixture::new([forgetful]).await;
    assert_eq!(fixture.fetch().await.unwrap_err(), PeerError::Miss);
    assert_eq!(fixture.events.of("edge-1 false hit"), 1);
    assert_eq!(fixture.holders(), ["edge-1"]);

    let (_b, busy) = edge("edge-2", Behaviour::Busy).await;
    let fixture = Fixture::new([busy]).await;
    assert_eq!(fixture.fetch().await.unwrap_err(), PeerError::Busy);
    assert_eq!(fixture.upstream.peers.report()[0].standing, PeerState::Busy);
    assert_eq!(fixture.holders(), ["edge-2"]);
}

#[tokio::test]
async fn a_peer_with_an_inaccurate_digest_is_used_only_as_a_shield() {
    let (_server, mut forgetful) = edge("edge-1", Behaviour::Forgetful).await;
    // A peer of the first preview release may report a miss because it has other variants.
    let fixture = Fixture::new([forgetful.clone()]).await;
    for _ in 0..100 {
        assert_eq!(fixture.fetch().await.unwrap_err(), PeerError::Miss);
    }
    assert_eq!(fixture.holders(), ["edge-1"]);
    forgetful.key = Some(NodeKey::generate().public());
    let fixture = Fixture::new([forgetful]).await;
    for _ in 0..100 {
        if fixture.holders().is_empty() {
            break;
        }
        assert_eq!(fixture.fetch().await.unwrap_err(), PeerError::Miss);
    }
    assert!(fixture.holders().is_empty());
    assert_eq!(fixture.events.of("edge-1 distrusted missing"), 1);
    let peers = &fixture.upstream.peers;
    let avoided = peers.avoided();
    assert!(avoided[0].why.contains("are missing"), "{avoided:?}");
    assert!(peers.begin_request(&id("edge-1")).is_ok());
}

#[tokio::test]
async fn abandoned_response_does_not_affect_health() {
    let (_server, node) = edge("edge-1", Behaviour::Honest).await;
    let fixture = Fixture::new([node]).await;
    let candidate = fixture.upstream.peers.holders(key()).remove(0);
    drop(
        fixture
            .upstream
            .peers
            .fetch_from(&candidate, key(), &HeaderMap::new(), &FIRST)
            .await
            .unwrap(),
    );
    assert_eq!(fixture.events.of("edge-1 abandoned"), 1);
    assert_eq!(fixture.fetch().await.unwrap(), BODY);
}

#[tokio::test]
async fn a_standalone_edge_has_no_peers_and_no_background_tasks() {
    let events = Arc::<RecordedEvents>::default();
    let (_, view) = watch::channel(Arc::default());
    let upstream = Upstream::new(UpstreamConfig {
        secret: None,
        ..config(id("me"), view, events)
    });
    assert!(upstream.spawn().is_empty());
    assert!(upstream.peers.holders(key()).is_empty() && upstream.peers.report().is_empty());
}

/// If objects need two nodes that fetched them from the origin, shields are off: only one node has fetched what a
/// shield forwards.
#[tokio::test]
async fn shields_are_not_used_with_two_witnesses() {
    let nodes = (1..=5).map(|n| {
        let mut node = NodeInfo::new(id(&format!("edge-{n}")), Role::Edge);
        node.phase = Phase::Ready;
        node
    });
    let view = watch::Sender::new(Arc::new(ClusterView::new(nodes)));
    let mut site = Site::new("www", &["www.test"], &["http://origin.test"]);
    site.shield = Some(Shield::Cluster);
    let site = origin::SiteOrigins::new(site.into());
    for two_witnesses in [false, true] {
        let upstream = Upstream::new(UpstreamConfig {
            two_witnesses,
            ..config(id("edge-1"), view.subscribe(), Arc::default())
        });
        let is_for_origin = |key| {
            upstream
                .shields
                .route(&site, Key(key), shield::route::Level::Client)
                .is_empty()
        };
        assert_eq!((0..99).all(is_for_origin), two_witnesses);
    }
}
