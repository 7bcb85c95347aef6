use std::sync::atomic::AtomicBool;

use crypto::identity::PublicKey;
use membership::node::{NodeInfo, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::*;

pub(super) fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

pub(super) fn secret(text: &str) -> ClusterSecret {
    ClusterSecret::from_bytes(text.as_bytes()).unwrap()
}

pub(super) fn edge(name: &str, key: Option<PublicKey>) -> NodeInfo {
    let mut node = NodeInfo::new(id(name), Role::Edge);
    node.peer = format!("{name}:7947");
    node.key = key;
    node
}

pub(super) const OURS: &str = "0123456789abcdef";

/// A test node with its view of the cluster.
pub(super) struct Node {
    pub(super) links: Links,
    pub(super) view: watch::Sender<Arc<ClusterView>>,
}

impl Node {
    pub(super) fn new(
        name: &str,
        key: &NodeKey,
        secret: &ClusterSecret,
        plain: PlainLinks,
    ) -> Self {
        let view = watch::Sender::new(Arc::default());
        let links = Links::new(LinksParts {
            me: id(name),
            key: key.clone(),
            secret: secret.clone(),
            plain,
            view: view.subscribe(),
            reach: HashMap::new(),
        });
        Self { links, view }
    }

    pub(super) fn with_nodes<const N: usize>(self, nodes: [NodeInfo; N]) -> Self {
        self.view.send_replace(Arc::new(ClusterView::new(nodes)));
        self
    }
}

/// Connects `from` to `to` at `address`, and returns the result at each end.
pub(super) async fn connect(
    from: &Node,
    to: &Node,
    address: &str,
) -> (io::Result<BoxStream>, io::Result<AcceptedConnection>) {
    let (near, far) = duplex(64 << 10);
    tokio::join!(
        from.links.secure(Box::new(near), address),
        to.links
            .accept(Box::new(far), [192, 0, 2, 1].into(), Duration::from_secs(1)),
    )
}

/// Opens a link and sends data over it. Returns `from` as the accepting end identified it.
async fn connect_and_send(from: &Node, to: &Node, address: &str) -> LinkPeer {
    let (near, far) = connect(from, to, address).await;
    let (mut near, AcceptedConnection::Link(mut far, peer)) = (near.unwrap(), far.unwrap()) else {
        panic!("no link")
    };
    far.write_all(b"hello").await.unwrap();
    far.flush().await.unwrap();
    let mut read = [0; 5];
    near.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"hello");
    peer
}

pub(super) fn error_text<T>(result: io::Result<T>) -> String {
    result
        .err()
        .map_or_else(String::new, |error| error.to_string())
}

#[tokio::test]
async fn members_authenticate_each_other() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let secret = secret(OURS);
    let nodes = || {
        [
            edge("edge-1", Some(one.public())),
            edge("edge-2", Some(two.public())),
        ]
    };
    let a = Node::new("edge-1", &one, &secret, PlainLinks::Older).with_nodes(nodes());
    let b = Node::new("edge-2", &two, &secret, PlainLinks::Older).with_nodes(nodes());
    // Later links resume the session with a ticket.
    for _ in 0..3 {
        let peer = connect_and_send(&a, &b, "edge-2:7947").await;
        assert_eq!((peer.id, peer.key), (id("edge-1"), one.public()));
    }
    for node in [&a, &b] {
        let stats = node.links.stats();
        let counted = [&stats.links, &stats.resumed].map(|count| count.load(Relaxed));
        assert_eq!(counted, [3, 2]);
    }
}

#[tokio::test]
async fn tls_sessions_are_resumed_until_the_secret_changes() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let secret = secret(OURS);
    let a = Node::new("edge-1", &one, &secret, PlainLinks::Older);
    let b = Node::new("edge-2", &two, &secret, PlainLinks::Older);
    let at = "edge-2:7947";
    let resumed = || [&a, &b].map(|node| node.links.stats().resumed.load(Relaxed));
    connect_and_send(&a, &b, at).await;
    // Use up the four session tickets from the first connection; these connections fetch no new ones.
    for _ in 0..4 {
        assert!(connect(&a, &b, at).await.0.is_ok());
    }
    assert_eq!(resumed(), [4, 4]);
    connect_and_send(&a, &b, at).await;
    assert_eq!(resumed(), [4, 4]);
    secret.replace(&self::secret("fedcba9876543210"));
    connect_and_send(&a, &b, at).await;
    assert_eq!(resumed(), [4, 4]);
    connect_and_send(&a, &b, at).await;
    assert_eq!(resumed(), [5, 5]);
}

#[tokio::test]
async fn a_plaintext_response_is_rejected() {
    let key = NodeKey::generate();
    let node = Node::new("edge-1", &key, &secret(OURS), PlainLinks::Older);
    let (near, mut far) = duplex(64 << 10);
    let responder = async move {
        let mut hello = [0; 16];
        far.read_exact(&mut hello).await.unwrap();
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
    };
    let (secured, ()) = tokio::join!(node.links.secure(Box::new(near), "a.test:80"), responder);
    let error = error_text(secured);
    assert!(error.contains("uses plaintext"), "{error}");
}

/// Forwards both directions and returns what `client` sent. While `changes` is set, corrupts what `server` sends.
async fn intercept(
    mut client: DuplexStream,
    mut server: DuplexStream,
    changes: Arc<AtomicBool>,
) -> Vec<u8> {
    let mut sent = Vec::new();
    let mut there = [0; 4096];
    let mut back = [0; 4096];
    loop {
        // Either end may have closed its connection.
        tokio::select! {
            read = client.read(&mut there) => match read.unwrap_or(0) {
                0 => return sent,
                count => {
                    sent.extend_from_slice(&there[..count]);
                    let _ = server.write_all(&there[..count]).await;
                }
            },
            read = server.read(&mut back) => match read.unwrap_or(0) {
                0 => return sent,
                count => {
                    back[count - 1] ^= u8::from(changes.load(Relaxed));
                    let _ = client.write_all(&back[..count]).await;
                }
            },
        }
    }
}

#[tokio::test]
async fn a_replayed_handshake_is_rejected() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let secret = secret(OURS);
    let a = Node::new("edge-1", &one, &secret, PlainLinks::Older);
    let b = Node::new("edge-2", &two, &secret, PlainLinks::Older);
    let accepted = async |stream: DuplexStream| {
        let from = [192, 0, 2, 1].into();
        let first_byte = Duration::from_secs(1);
        b.links.accept(Box::new(stream), from, first_byte).await
    };
    let (near, client) = duplex(64 << 10);
    let (server, far) = duplex(64 << 10);
    let intercepting = runtime::spawn(intercept(client, server, Arc::default()));
    let (near, far) = tokio::join!(a.links.secure(Box::new(near), "edge-2:7947"), accepted(far));
    let mut near = near.unwrap();
    let _far = far.unwrap();
    near.write_all(&[0; 4096]).await.unwrap();
    near.flush().await.unwrap();
    drop(near);
    let recording = intercepting.await.unwrap();

    let (mut near, far) = duplex(64 << 10);
    near.write_all(&recording).await.unwrap();
    let error = error_text(accepted(far).await);
    assert!(error.contains("replayed the handshake"), "{error}");
    let other = "192.0.2.1".to_owned();
    assert_eq!(b.links.refusals(), [RefusedLink { other, why: error }]);
}

#[tokio::test]
async fn tampering_in_transit_is_reported() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let secret = secret(OURS);
    let a = Node::new("edge-1", &one, &secret, PlainLinks::Older);
    let b = Node::new("edge-2", &two, &secret, PlainLinks::Older);
    let changes = Arc::<AtomicBool>::default();
    let (near, client) = duplex(64 << 10);
    let (server, far) = duplex(64 << 10);
    runtime::spawn(intercept(client, server, changes.clone()));
    let (near, far) = tokio::join!(
        a.links.secure(Box::new(near), "edge-2:7947"),
        b.links
            .accept(Box::new(far), [192, 0, 2, 1].into(), Duration::from_secs(1)),
    );
    let (mut near, AcceptedConnection::Link(mut far, _)) = (near.unwrap(), far.unwrap()) else {
        panic!("no link")
    };
    changes.store(true, Relaxed);
    far.write_all(b"hello").await.unwrap();
    far.flush().await.unwrap();
    let error = near.read_exact(&mut [0; 5]).await.unwrap_err().to_string();
    assert!(error.contains("altered in transit"), "{error}");
    let other = "edge-2:7947".to_owned();
    assert_eq!(a.links.refusals(), [RefusedLink { other, why: error }]);
}
