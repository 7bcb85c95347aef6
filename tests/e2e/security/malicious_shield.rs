//! A member that lies about what it forwards, as a shield or as the only holder of a large object, or that attributes
//! objects to an invented author.

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::{
        liar::{ADDED_HEADER, Liar, Lie, ObjectCopy},
        origin::{MockResponse, Origin},
    },
    nodes::{
        cluster::{Cluster, Node},
        process::eventually,
    },
};
use site::rules::Shield;

use crate::{
    heard_of,
    peers::shield::{one_region, settled},
};

/// One edge, and a member that lies about one object.
struct Fixture {
    cluster: Cluster,
    liar: Liar,
    path: String,
    /// The genuine body at the origin.
    body: Bytes,
    _origin: Origin,
}

impl Fixture {
    /// The object has `length` bytes, and is fresh for `max_age` seconds. If `shield` enables shields, the liar is
    /// the object's shield.
    async fn new(lie: Lie, shield: Shield, length: usize, max_age: u32) -> Self {
        let origin = Origin::start().await.unwrap();
        let plan = one_region(1, &origin.url(), shield);
        // Only an audit can detect this forgery.
        let audits = if lie == Lie::MakesUpAuthors {
            "all"
        } else {
            "0.1%"
        };
        let cluster = settled(plan.edge_setting("peer", "audits", audits)).await;
        let liar = Liar::join(&cluster, lie).await.unwrap();
        let edge = &cluster.edges[0];
        let mut paths = (0..).map(|number| format!("/object-{number}"));
        let (path, key) = eventually("the liar is the shield of an object", async || {
            let path = paths.next().unwrap();
            let reported = edge.explain(&path).await?;
            ensure!(shield == Shield::None || reported["homes"]["region"][0]["id"] == liar.id);
            Ok((path, reported["key"].as_str().unwrap().parse().unwrap()))
        })
        .await
        .unwrap();
        let body: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
        let response = MockResponse::bytes(body.clone()).max_age(max_age);
        origin.route(&path, response.header("etag", "\"v\""));
        let sent = Client::new().get(&format!("{}{path}", origin.url())).await;
        liar.advertise([(key, ObjectCopy::of(&sent.unwrap()))]);
        heard_of(edge, &liar.id, 1).await.unwrap();
        Self {
            cluster,
            liar,
            path,
            body,
            _origin: origin,
        }
    }

    fn edge(&self) -> &Node {
        &self.cluster.edges[0]
    }

    /// Checks whether a visitor gets the genuine object.
    async fn is_right(&self) -> bool {
        self.edge().get(&self.path).await.unwrap().body == self.body
    }

    async fn becomes_right(&self) {
        let right = eventually("visitors get the right object", async || {
            ensure!(self.is_right().await);
            Ok(())
        });
        right.await.unwrap();
    }

    /// Asserts that the log has this message, and that it names the liar.
    async fn reports_liar(&self, words: &str) {
        let lines = self.edge().log().wait_for(words).await.unwrap();
        assert!(lines[0].contains("=liar"), "{lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_holder_of_a_large_object_cannot_alter_the_pieces_it_distributes() {
    let fixture = Fixture::new(Lie::AltersTheRest, Shield::None, 13 << 20, 600).await;
    assert!(fixture.is_right().await);
    assert_eq!(fixture.liar.fills(), 1);
    fixture.reports_liar("peer ejected").await;
    assert!(fixture.is_right().await, "from the cache");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_object_from_a_shield_needs_a_signature() {
    let fixture = Fixture::new(Lie::ForwardsUnsigned, Shield::Region, 2_000, 600).await;
    assert!(fixture.is_right().await);
    assert_eq!(fixture.liar.fills(), 1);
    fixture.reports_liar("no known node has signed").await;
}

/// A large unsigned object is streamed to the first visitor before it can be verified, so it is always audited.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_object_without_a_signature_is_always_audited() {
    let fixture = Fixture::new(Lie::ForwardsUnsigned, Shield::Region, 200_000, 600).await;
    fixture.edge().get(&fixture.path).await.unwrap();
    assert_eq!(fixture.liar.fills(), 1);
    fixture.reports_liar("node sent a forged object").await;
    fixture.becomes_right().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_object_with_a_wrong_signature_is_never_completed() {
    let fixture = Fixture::new(Lie::ForwardsForged, Shield::Region, 3 << 20, 600).await;
    let response = fixture.edge().get(&fixture.path).await;
    assert!(response.is_err(), "the body is aborted");
    assert_eq!(fixture.liar.fills(), 1);
    fixture.reports_liar("peer ejected").await;
    assert!(fixture.is_right().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_cannot_add_headers_when_it_revalidates() {
    let fixture = Fixture::new(Lie::RewritesHeads, Shield::Region, 2_000, 1).await;
    let confirmed = eventually("the shield has responded twice", async || {
        let response = fixture.edge().get(&fixture.path).await.unwrap();
        assert_eq!(response.header(ADDED_HEADER), None);
        ensure!(fixture.liar.fills() >= 2);
        Ok(())
    });
    confirmed.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_invents_authors_is_reported_as_a_forger() {
    let fixture = Fixture::new(Lie::MakesUpAuthors, Shield::None, 2_000, 600).await;
    assert!(!fixture.is_right().await, "no audit has finished yet");
    let lines = fixture
        .edge()
        .log()
        .wait_for("node sent a forged object")
        .await;
    let lines = lines.unwrap();
    assert!(lines[0].contains("node=liar"), "{lines:?}");
    fixture.becomes_right().await;
}
