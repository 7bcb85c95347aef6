use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crypto::identity::NodeKey;
use membership::view::Claim;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use super::*;
use crate::{
    AcceptedConnection, PlainLinks,
    tests::{Node, OURS, connect, edge, error_text, id, secret},
};

#[tokio::test]
async fn a_node_that_does_not_match_gossip_is_refused() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let other = NodeKey::generate();
    let ours = secret(OURS);
    let foreign = secret("fedcba9876543210");
    let known = || {
        [
            edge("edge-2", Some(two.public())),
            edge("edge-3", Some(other.public())),
        ]
    };
    let a = || Node::new("edge-1", &one, &ours, PlainLinks::Older).with_nodes(known());
    let at = "edge-2:7947";
    for (there, complaint) in [
        (
            Node::new("edge-2", &two, &foreign, PlainLinks::Older),
            "does not know the cluster secret",
        ),
        (
            Node::new("edge-2", &other, &ours, PlainLinks::Older),
            "has a different key in gossip",
        ),
        (
            Node::new("edge-3", &other, &ours, PlainLinks::Older),
            "edge-3 responds at this address",
        ),
    ] {
        let (near, _) = connect(&a(), &there, at).await;
        let error = error_text(near);
        assert!(error.contains(complaint), "{error}");
    }
    // A second process gossips with this node ID. It may send requests, but is accepted at the node's address only if
    // it may be the restarted node.
    let there = Node::new("edge-2", &other, &ours, PlainLinks::Older);
    for (may_succeed, complaint) in [(true, ""), (false, "has a different key in gossip")] {
        let claim = Claim {
            node: id("edge-2"),
            key: other.public(),
            may_succeed,
        };
        let here = a();
        let view = ClusterView::new(known()).with_claims(vec![claim]);
        here.view.send_replace(Arc::new(view));
        let error = error_text(connect(&here, &there, at).await.0);
        assert!(error.contains(complaint), "{error}");
        assert_eq!(error.is_empty(), complaint.is_empty(), "{error}");
        assert!(connect(&there, &here, "edge-1:7947").await.1.is_ok());
    }
    // The side that accepts a connection makes the same trust checks.
    let b = Node::new("edge-2", &two, &ours, PlainLinks::Older);
    let stranger = Node::new("edge-1", &one, &foreign, PlainLinks::Older).with_nodes(known());
    let error = error_text(connect(&stranger, &b, at).await.1);
    assert!(error.contains("secret"), "{error}");
    b.links.revoke([id("edge-1")].into());
    let error = error_text(connect(&a(), &b, at).await.1);
    assert!(error.contains("edge-1 was revoked"), "{error}");
    // A revoked node does not get the new secret.
    let error = error_text(connect(&stranger, &b, at).await.1);
    assert!(error.contains("edge-1 was revoked"), "{error}");
    assert_eq!(b.links.stats().refused.load(Relaxed), 3);
    // Once the node is readmitted, its refusals are no longer reported.
    for (revoked, expected) in [(vec![id("edge-1")], 1), (vec![], 0)] {
        b.links.revoke(revoked.into_iter().collect());
        let refusals = b.links.refusals().into_iter();
        let refusals = refusals.filter(|link| link.why.contains("was revoked"));
        assert_eq!(refusals.count(), expected);
    }
}

#[test]
fn a_member_cannot_sign_as_another_node() {
    let [own, key, other] = [(); 3].map(|()| NodeKey::generate());
    let node = Node::new("control", &own, &secret(OURS), PlainLinks::Older);
    let claim = |may_succeed| Claim {
        node: id("edge-1"),
        key: other.public(),
        may_succeed,
    };
    for (name, claims, signed_with, expected) in [
        ("edge-1", vec![], &key, true),
        ("edge-1", vec![], &other, false),
        // The node has lost its data directory, or another node uses its name.
        ("edge-1", vec![claim(true)], &other, true),
        ("edge-1", vec![claim(false)], &other, false),
        // A node of the first preview release, and an unknown node.
        ("edge-2", vec![], &other, true),
        ("edge-3", vec![], &other, true),
    ] {
        let known = [edge("edge-1", Some(key.public())), edge("edge-2", None)];
        let view = ClusterView::new(known).with_claims(claims);
        node.view.send_replace(Arc::new(view));
        let has_signed = |key: &PublicKey| *key == signed_with.public();
        let found = node.links.verify_sender(&id(name), has_signed);
        assert_eq!(found, expected, "{name}");
    }
}

#[tokio::test]
async fn a_control_plane_unknown_to_gossip_is_trusted_by_the_secret() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let old = secret(OURS);
    let new = secret("fedcba9876543210");
    let edge = Node::new("edge-1", &one, &old, PlainLinks::Older);
    let control = Node::new("control", &two, &old, PlainLinks::Older);
    assert!(connect(&edge, &control, "cdn.test:7900").await.0.is_ok());
    // The secret is rotated at one end first, which still accepts the old one.
    old.replace(&secret("fedcba9876543210\n0123456789abcdef"));
    assert!(connect(&edge, &control, "cdn.test:7900").await.0.is_ok());
    let later = Node::new("control", &two, &new, PlainLinks::Older);
    assert!(connect(&edge, &later, "cdn.test:7900").await.0.is_ok());
}

/// Session tickets from before the rotation are useless after it, and must not break new links.
#[tokio::test]
async fn links_keep_working_during_secret_rotation() {
    const NEXT: &str = "fedcba9876543210";
    let keys = [NodeKey::generate(), NodeKey::generate()];
    let secrets = [secret(OURS), secret(OURS)];
    let node = |n: usize, name| Node::new(name, &keys[n], &secrets[n], PlainLinks::Never);
    let a = node(0, "edge-1");
    let b = node(1, "edge-2");
    let steps = [
        OURS.to_owned(),
        format!("{OURS}\n{NEXT}"),
        format!("{NEXT}\n{OURS}"),
        NEXT.to_owned(),
    ];
    for lines in &steps {
        for changed in &secrets {
            changed.replace(&secret(lines));
            for (from, to) in [(&a, &b), (&b, &a), (&a, &b)] {
                let (near, far) = connect(from, to, "there:7947").await;
                let (Ok(mut near), Ok(AcceptedConnection::Link(mut far, _))) = (near, far) else {
                    panic!("no link with {lines}");
                };
                // Read one byte, so that the client receives the session tickets that precede it.
                far.write_all(b"a").await.unwrap();
                far.flush().await.unwrap();
                near.read_exact(&mut [0]).await.unwrap();
            }
        }
    }
    let late = Node::new("edge-3", &keys[0], &secret(OURS), PlainLinks::Never);
    let error = error_text(connect(&late, &b, "there:7947").await.0);
    assert!(error.contains("edge-node join"), "{error}");
}

#[tokio::test]
async fn a_link_for_secret_delivery_requires_the_expected_name_and_key() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let secret = secret(OURS);
    let control = Node::new("control", &one, &secret, PlainLinks::Older);
    let edge = Node::new("edge-1", &two, &secret, PlainLinks::Older);
    for (name, key, complaint) in [
        ("edge-1", &two, ""),
        ("edge-1", &one, "has a different key"),
        ("edge-2", &two, "edge-1 responds at this address"),
    ] {
        let peer = LinkPeer {
            id: id(name),
            key: key.public(),
        };
        let (near, far) = duplex(64 << 10);
        let (near, _) = tokio::join!(
            control
                .links
                .secure_to(Box::new(near), "edge-1:7947", &peer),
            edge.links
                .accept(Box::new(far), [192, 0, 2, 1].into(), Duration::from_secs(1)),
        );
        let error = error_text(near);
        assert!(error.contains(complaint), "{error}");
        assert_eq!(error.is_empty(), complaint.is_empty(), "{error}");
    }
}
