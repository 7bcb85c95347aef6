use std::{io, net::SocketAddr};

use async_trait::async_trait;
use crypto::identity::NodeKey;
use runtime::net::{BoxStream, Datagrams, Listener, Net};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, duplex},
    time::{advance, sleep},
};

use super::*;
use crate::tests::{Node, OURS, edge, error_text, id, secret};

/// A network with a node of an older version at every address.
struct OlderNet;

#[async_trait]
impl Net for OlderNet {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        unreachable!("the test does not listen")
    }

    async fn connect(&self, _: &str) -> io::Result<BoxStream> {
        let (near, mut far) = duplex(64 << 10);
        runtime::spawn(async move {
            let mut first = [0];
            far.read_exact(&mut first).await?;
            far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await
        });
        Ok(Box::new(near))
    }

    async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        unreachable!("the test sends no datagrams")
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        unreachable!("the test resolves no names")
    }
}

/// A newly started node knows its control plane's URL before gossip reports that control plane's version.
#[tokio::test(start_paused = true)]
async fn a_starting_node_waits_for_gossip_about_an_older_control_plane() {
    let key = NodeKey::generate();
    let secret = secret(OURS);
    let at = "cdn.test:7900";
    for (named_after_ms, age, expected) in [
        (800, Duration::ZERO, ""),
        (5_000, Duration::ZERO, "uses plaintext"),
        (800, GRACE, "uses plaintext"),
    ] {
        let node = Node::new("edge-1", &key, &secret, PlainLinks::Older);
        advance(age).await;
        let naming = async {
            sleep(Duration::from_millis(named_after_ms)).await;
            let control = NodeInfo::new(id("control"), Role::Control);
            let view = ClusterView::new([edge("edge-1", Some(key.public())), control]);
            node.view.send_replace(Arc::new(view));
        };
        let (opened, ()) = tokio::join!(node.links.open(&OlderNet, at), naming);
        let error = error_text(opened);
        assert_eq!(error.is_empty(), expected.is_empty(), "{error}");
        assert!(error.contains(expected), "{error}");
        assert!(node.links.is_plain(at));
    }
}

#[test]
fn plaintext_is_used_only_when_required() {
    use PlainLinks::{Any, Never, Older};
    let key = Some(NodeKey::generate().public());
    let control = |key| {
        let mut node = NodeInfo::new(id("control"), Role::Control);
        (node.http, node.peer) = ("http://10.0.0.9:7900".into(), "10.0.0.9:7900".into());
        node.key = key;
        node
    };
    let all = ClusterView::new([edge("edge-1", key), edge("edge-2", key), control(key)]);
    let mixed = ClusterView::new([edge("edge-1", key), edge("edge-2", None), control(key)]);
    let old = ClusterView::new([edge("edge-1", key), control(None)]);
    let mut second = control(None);
    second.id = id("control-2");
    let half = ClusterView::new([control(key), second]);
    let link = |ids: &[&str]| LinkMode::Link(ids.iter().map(|name| id(name)).collect());
    for (view, to, plain, expected) in [
        (&all, "edge-2:7947", Older, link(&["edge-2"])),
        (&all, "edge-2:7947", Any, link(&["edge-2"])),
        (&mixed, "edge-2:7947", Older, LinkMode::Plain),
        (&mixed, "edge-2:7947", Never, LinkMode::Refused),
        (&mixed, "edge-1:7947", Older, link(&["edge-1"])),
        (&mixed, "10.0.0.9:7900", Older, link(&["control"])),
        (&mixed, "cdn.test:7900", Older, link(&[])),
        (&all, "cdn.test:7900", Any, LinkMode::Plain),
        (&old, "cdn.test:7900", Older, LinkMode::Plain),
        // Try TLS at an unknown address, because a newer control plane may be there.
        (&old, "cdn.test:7900", Never, link(&[])),
        (&old, "10.0.0.9:7900", Never, LinkMode::Refused),
        // A control plane's address may be that of a plaintext proxy.
        (&all, "10.0.0.9:7900", Any, LinkMode::Plain),
        (&half, "10.0.0.9:7900", Older, LinkMode::Plain),
        (&half, "10.0.0.9:7900", Never, link(&["control"])),
    ] {
        let found = mode(view, &HashMap::new(), to, plain);
        assert_eq!(found, expected, "{to} {plain:?}");
    }
    let reach = HashMap::from([(id("edge-2"), "10.1.1.1:1".to_owned())]);
    assert_eq!(mode(&all, &reach, "10.1.1.1:1", Older), link(&["edge-2"]));
    assert_eq!(mode(&all, &reach, "edge-2:7947", Older), link(&[]));
    let alone = ClusterView::new([edge("edge-1", key)]);
    for (view, plain, since, expected) in [
        (&all, Older, GRACE, false),
        // Gossip does not discover all nodes at once, and may briefly lose one.
        (&all, Older, GRACE / 2, true),
        (&mixed, Older, GRACE, true),
        (&alone, Older, GRACE, true),
        (&all, Any, GRACE, true),
        (&mixed, Never, Duration::ZERO, false),
        (&alone, Never, Duration::ZERO, false),
    ] {
        let accepted = accepts_plain(view, plain, since);
        assert_eq!(accepted, expected, "{plain:?} {since:?}");
    }
}
