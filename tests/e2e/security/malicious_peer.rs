//! A malicious member: no visitor gets a wrong byte or waits long, and the edges report the member.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use certificate::authority::Authority;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use futures_util::future::join_all;
use harness::{
    clients::client::Client,
    doubles::{
        liar::{Liar, Lie, ObjectCopy},
        origin::{MockResponse, Origin},
    },
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::eventually,
    },
};
use http::Method;
use link::auth::{self, Signer};
use membership::node::NodeId;
use object::{digest::UPDATE_BYTES_MAX, key::Key};
use runtime::clock::Clock;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    SECOND, heard_of,
    peers::shield::settled,
    security::{
        node_tls::{links_of, send_order},
        tokens::command,
    },
    stored,
};

/// The number of objects that the liar advertises. All are requested from each edge.
const OBJECTS: usize = 100;

/// Three edges in three regions, and a member that lies.
struct Fixture {
    version: Arc<AtomicU64>,
    cluster: Cluster,
    liar: Liar,
    _origin: Origin,
}

fn path(number: usize) -> String {
    format!("/page-{number}")
}

fn page(path: &str, version: u64) -> String {
    format!("{path} in version {version}\n").repeat(50)
}

impl Fixture {
    /// Starts the cluster and a liar that advertises all objects and has genuine copies of them.
    async fn new(lie: Lie) -> Self {
        let origin = Origin::start().await.unwrap();
        let version = Arc::new(AtomicU64::new(1));
        let plan = Plan::new(3, &origin.url()).edge_setting("cluster", "offers", "0B");
        let plan = match lie {
            // Otherwise, the first visitors would get the forgery before an audit detects it.
            Lie::Invents => plan.edge_setting("peer", "witnesses", 2),
            Lie::Stalls => plan.short_timeouts(),
            _ => plan,
        };
        let cluster = settled(plan).await;
        let liar = Liar::join(&cluster, lie).await.unwrap();
        let client = Client::new();
        let mut copies = Vec::new();
        for path in (0..OBJECTS).map(path) {
            let version = version.clone();
            origin.route_by(&path, move |seen| {
                let version = version.load(Ordering::SeqCst);
                let response = MockResponse::bytes(page(seen.path(), version)).max_age(600);
                response.header("etag", format!("\"{version}\"")).into()
            });
            let response = client.get(&format!("{}{path}", origin.url())).await;
            let known = cluster.edges[0].explain(&path).await.unwrap();
            let key: Key = known["key"].as_str().unwrap().parse().unwrap();
            copies.push((key, ObjectCopy::of(&response.unwrap())));
        }
        liar.advertise(copies);
        Self {
            version,
            cluster,
            liar,
            _origin: origin,
        }
    }

    /// Waits until all edges have the liar's digest.
    async fn wait_for_digest(self) -> Self {
        for edge in &self.cluster.edges {
            let received = heard_of(edge, &self.liar.id, OBJECTS as u64).await;
            received.unwrap();
        }
        self
    }

    /// Requests all objects from each edge, in a different order per edge. Checks that all responses are correct.
    async fn visit(&self) {
        self.visit_first(OBJECTS).await;
    }

    /// Requests the first `count` objects in each edge's order. Up to a third of them, no two edges share one.
    async fn visit_first(&self, count: usize) {
        let version = self.version.load(Ordering::SeqCst);
        let visitors = self.cluster.edges.iter().enumerate().map(|(index, edge)| {
            let url = edge.url("");
            let id = edge.id.clone();
            tokio::spawn(async move {
                let client = Client::new();
                for number in 0..count {
                    let path = path((number + index * OBJECTS / 3) % OBJECTS);
                    let full = format!("{url}{path}");
                    let response = client.get_with(&full, &[("host", HOST)]);
                    let response = response.await.unwrap();
                    assert_eq!(response.status, 200, "{id} {path}: {}", response.text());
                    assert_eq!(response.text(), page(&path, version), "{id} {path}");
                    // Leave time for the edge's background work.
                    sleep(Duration::from_millis(10)).await;
                }
            })
        });
        for visitor in join_all(visitors).await {
            visitor.unwrap();
        }
    }

    /// The origin gets a new version of all objects, and the old ones are purged everywhere.
    async fn renew(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
        let control = self.cluster.control.as_ref().unwrap();
        let request_body = json!({"site": "site", "prefixes": ["/"], "wait": "all"});
        let purged = control
            .send(Method::POST, "/v1/purges", &[], &request_body)
            .await;
        let purged = purged.unwrap().json().unwrap();
        assert_eq!(purged["complete"], true, "{purged}");
    }

    /// Checks that every edge reports the liar in its log with one of `messages`, and in `/explain` and `/peers`.
    async fn all_report_liar(&self, messages: &[&str]) {
        let name = &*self.liar.id;
        for edge in &self.cluster.edges {
            eventually(&format!("{} names the liar", edge.id), async || {
                let log = edge.log().matching(&format!("peer={name}"));
                let is_named = |line: &String| messages.iter().any(|words| line.contains(words));
                ensure!(log.iter().any(is_named), "{log:#?}");
                let explained = edge.explain("/nothing").await?;
                let avoided = explained["avoided"].as_array().context("no such field")?;
                let is_avoided = avoided.iter().any(|peer| peer["id"] == name);
                ensure!(is_avoided, "{explained}");
                let peers = edge.get_admin("/peers").await?.json()?;
                let peers = peers["peers"].as_array().cloned().unwrap_or_default();
                let liar = peers.iter().find(|peer| peer["id"] == name);
                let liar = liar.context("not a peer")?;
                let is_told = !liar["distrust"].is_null() || !liar["last_failure"].is_null();
                ensure!(is_told, "{liar}");
                Ok(())
            })
            .await
            .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn altered_bytes_reach_no_client() {
    let fixture = Fixture::new(Lie::AltersBytes).await.wait_for_digest().await;
    fixture.visit().await;
    assert!(fixture.liar.requests() >= 3);
    fixture.all_report_liar(&["peer ejected"]).await;
}

/// The manifests name an honest edge, which has not signed them.
#[tokio::test(flavor = "multi_thread")]
async fn forged_manifests_are_rejected() {
    let fixture = Fixture::new(Lie::ForgesManifest)
        .await
        .wait_for_digest()
        .await;
    fixture.visit().await;
    assert!(fixture.liar.requests() >= 3);
    fixture.all_report_liar(&["peer ejected"]).await;
}

/// The liar has signed the forgeries itself, and no other node has fetched the same content.
#[tokio::test(flavor = "multi_thread")]
async fn forgeries_reach_no_client_when_two_witnesses_are_required() {
    let fixture = Fixture::new(Lie::Invents).await.wait_for_digest().await;
    fixture.visit().await;
    assert!(fixture.liar.requests() >= 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_digest_that_lists_everything_is_not_trusted() {
    let fixture = Fixture::new(Lie::AdvertisesEverything).await;
    fixture.all_report_liar(&["peer digest distrusted"]).await;
    fixture.visit().await;
    assert_eq!(fixture.liar.requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_an_inaccurate_digest_is_soon_skipped() {
    let fixture = Fixture::new(Lie::LacksWhatItLists)
        .await
        .wait_for_digest()
        .await;
    fixture.visit().await;
    fixture.all_report_liar(&["peer digest distrusted"]).await;
    // Each edge needs a few requests to detect that the liar's digest is false.
    let requests = fixture.liar.requests();
    assert!(requests < 3 * OBJECTS as u64 / 2, "{requests}");
}

#[tokio::test(flavor = "multi_thread")]
async fn purged_objects_do_not_return_from_a_member_that_claims_they_are_new() {
    let fixture = Fixture::new(Lie::ServesOldVersions)
        .await
        .wait_for_digest()
        .await;
    // Before the purge, all of the liar's copies are valid. Each edge requests objects that only the liar has too,
    // because an edge checks one random holder of a purged object.
    fixture.visit_first(OBJECTS / 3).await;
    fixture.renew().await;
    fixture.visit_first(OBJECTS / 3).await;
    fixture.all_report_liar(&["peer digest distrusted"]).await;
    fixture.visit().await;
}

/// The node that fetched an object declares which purges it postdates. If it could claim any position, no purge
/// would ever apply to the object.
#[tokio::test(flavor = "multi_thread")]
async fn a_forged_purge_position_does_not_protect_an_object_from_later_purges() {
    let fixture = Fixture::new(Lie::ForeseesPurges)
        .await
        .wait_for_digest()
        .await;
    fixture.visit().await;
    assert!(fixture.liar.requests() >= 3);
    fixture.renew().await;
    fixture.visit().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_stalls_is_skipped() {
    let fixture = Fixture::new(Lie::Stalls).await.wait_for_digest().await;
    let begun = Instant::now();
    fixture.visit().await;
    // An edge ejects the liar for a second at first, and then twice as long each time.
    let per_edge_max = 3 + u64::from((begun.elapsed().as_secs() + 1).ilog2());
    let requests = fixture.liar.requests();
    assert!((3..=3 * per_edge_max).contains(&requests), "{requests}");
    let messages = ["peer did not respond to a request", "peer ejected"];
    fixture.all_report_liar(&messages).await;
}

/// While the control plane is down, the liar claims that there are no purges up to a far later sequence number. It
/// gossips that position too.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_hides_purges_is_not_trusted() {
    let origin = Origin::start().await.unwrap();
    let version = Arc::new(AtomicU64::new(1));
    let now = version.clone();
    origin.route_by("/a", move |_| {
        let version = now.load(Ordering::SeqCst);
        MockResponse::bytes(version.to_string()).max_age(600).into()
    });
    let plan = Plan::new(2, &origin.url());
    let plan = plan.site(|site| site.purge_limit = Some("6s".parse().unwrap()));
    let mut cluster = settled(plan).await;
    let liar = Liar::join(&cluster, Lie::HidesPurges).await.unwrap();
    for edge in &cluster.edges {
        stored(edge, "/a").await;
        eventually("the edge sees the liar", async || {
            let members = edge.metric("edge_members", &["state=\"ready\""]).await?;
            ensure!(members > 3.5, "{members}");
            Ok(())
        })
        .await
        .unwrap();
    }
    let log = async |cluster: &Cluster| {
        let control = cluster.control.as_ref().unwrap();
        let page = control.get_admin("/v1/purges").await.unwrap();
        page.json().unwrap()["log"].as_u64().unwrap()
    };
    let before = log(&cluster).await;

    cluster.control().kill9().await.unwrap();
    version.store(2, Ordering::SeqCst);
    // Real time: the edge's purge checks must keep failing to confirm that it is up to date, until `purge_limit` has
    // passed.
    sleep(SECOND * 9).await;
    for edge in &cluster.edges {
        assert_eq!(edge.get("/a").await.unwrap().text(), "2", "{}", edge.id);
    }

    // Later purges follow the sequence number that the edges have really reached.
    cluster.control().start().await.unwrap();
    version.store(3, Ordering::SeqCst);
    let control = cluster.control.as_ref().unwrap();
    let request_body = json!({"site": "site", "urls": ["/a"]});
    eventually("both edges acknowledge a purge", async || {
        let reported = control
            .send(Method::POST, "/v1/purges", &[], &request_body)
            .await?;
        let reported = reported.json()?;
        let nodes = reported["nodes"].as_array().context("no receipts")?.iter();
        let honest: Vec<_> = nodes.filter(|node| node["node"] != *liar.id).collect();
        let has_it = |node: &&Value| node["state"] == "acknowledged";
        ensure!(honest.len() == 2 && honest.iter().all(has_it), "{reported}");
        Ok(())
    })
    .await
    .unwrap();
    for edge in &cluster.edges {
        assert_eq!(edge.get("/a").await.unwrap().text(), "3", "{}", edge.id);
    }
    assert_eq!(log(&cluster).await, before, "no new log was started");
}

/// Each of the digests has four million keys.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a flood"]
async fn a_flood_of_digests_is_bounded() {
    const BYTES_PER_S_MAX: u64 = 256 << 10;
    const DIGEST_BYTES: u64 = 9 << 20;
    let begun = Instant::now();
    let fixture = Fixture::new(Lie::FloodsDigests).await;
    fixture
        .all_report_liar(&["peer digest changes too often"])
        .await;
    fixture.visit().await;
    sleep(SECOND * 3).await;
    let sent = fixture.liar.digest_bytes();
    let seconds = begun.elapsed().as_secs() + 1;
    let most = UPDATE_BYTES_MAX as u64 + DIGEST_BYTES + BYTES_PER_S_MAX * seconds;
    assert!(sent <= 3 * most, "{sent} bytes in {seconds} s");
}

/// Any member can gossip under any name, with a key of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_replace_another_by_using_its_name() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(Plan::new(2, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let real = &cluster.edges[1];
    let [gossip, peer] = [real.gossip, real.peer].map(|at| at.unwrap().to_string());
    let nodes = async || control.get_admin("/v1/nodes").await?.json();
    let _liar = Liar::join_as(&cluster, Lie::LacksWhatItLists, &real.id)
        .await
        .unwrap();
    eventually("the duplicate id is reported", async || {
        let reported = nodes().await?;
        let same = &reported["same_id"][0];
        ensure!(same["node"] == *real.id, "{reported}");
        ensure!(same["addresses"][0] == *gossip, "{reported}");
        Ok(())
    })
    .await
    .unwrap();
    for _ in 0..20 {
        let reported = nodes().await.unwrap();
        let mut listed = reported["nodes"].as_array().unwrap().iter();
        let seen = listed.find(|node| node["id"] == *real.id).unwrap();
        assert_eq!(seen["peer"], *peer);
        sleep(SECOND / 10).await;
    }

    let (code, output) = command(control, &["secret", "rotate"], None).await;
    assert_eq!(code, 0, "{output}");
    eventually("only the real node is left", async || {
        let reported = nodes().await?;
        ensure!(reported["same_id"].is_null(), "{reported}");
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(real.get_admin("/readyz").await.unwrap().status, 200);
}

/// With the cluster's secret, a member can sign as any node.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_send_reports_as_another_node() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    control.wait_for_edges(1).await.unwrap();
    let secret = ClusterSecret::load(&cluster.secret).unwrap();
    let signer = Signer::new(secret, edge.id.parse().unwrap());
    let own = NodeKey::open(&edge.data_dir).unwrap();
    let other = NodeKey::generate();
    let report = async |path: &str, body: &Value, key: Option<&NodeKey>| {
        let body = Bytes::from(body.to_string());
        let path = format!("{path}?{}", auth::body_parameter(&body));
        let to: NodeId = wire::CONTROL_PLANES.parse().unwrap();
        let now_ms = Clock::system().unix_ms();
        let signed = match key {
            Some(key) => Vec::from(signer.sign_with(key, &to, "POST", &path, now_ms)),
            None => Vec::from(signer.sign(&to, "POST", &path, now_ms)),
        };
        let headers = signed.iter().map(|(name, value)| (*name, value.as_str()));
        let headers: Vec<_> = headers.collect();
        let url = control.url(&path);
        let response = Client::new().send(Method::POST, &url, &headers, body).await;
        let response = response.unwrap();
        (response.status, response.text())
    };
    let joins = json!({"generation": 1, "peer": "127.0.0.1:9", "applied": {"log": 9, "seq": 9}});
    for (path, body) in [
        (wire::JOIN, joins),
        (wire::MISBEHAVIOUR_REPORTS, json!({})),
        (wire::SUMMARIES, json!({})),
    ] {
        for key in [None, Some(&other)] {
            let (status, output) = report(path, &body, key).await;
            assert_eq!(status, 403, "{path}: {output}");
            assert!(output.contains("is not signed with the key"), "{output}");
        }
    }
    // The edge's own key is accepted.
    let (status, output) = report(wire::MISBEHAVIOUR_REPORTS, &json!({}), Some(&own)).await;
    assert_eq!(status, 400, "{output}");
}

/// Each edge has a list of the control planes with their keys.
#[tokio::test(flavor = "multi_thread")]
async fn commands_from_a_member_that_poses_as_a_control_plane_are_rejected() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(Plan::new(1, &origin.url())).await;
    let edge = &cluster.edges[0];
    eventually("the edge knows its control plane", async || {
        let list = fs::read_to_string(edge.data_dir.join("trust.json"))?;
        ensure!(list.contains("\"control\""), "{list}");
        Ok(())
    })
    .await
    .unwrap();
    for name in ["liar", "control"] {
        let liar = Liar::join_as(&cluster, Lie::PosesAsControlPlane, name);
        let liar = liar.await.unwrap();
        let links = links_of(name, liar.key(), &cluster.secret);
        let from = (name, &*cluster.secret);
        for (path, order) in [
            (wire::DRAIN, json!({"drained": true})),
            (
                wire::SECRET,
                json!({"lines": ["0123456789abcdef"], "step": u64::MAX}),
            ),
        ] {
            // Until gossip has delivered the liar's key, the edge closes the connection.
            eventually("the edge refuses the command", async || {
                let status = send_order(&links, from, edge, path, &order).await?;
                ensure!(status == 403, "{path} of {name}: {status}");
                Ok(())
            })
            .await
            .unwrap();
        }
    }
    assert_eq!(edge.get_admin("/readyz").await.unwrap().status, 200);
}

/// In gossip, any member can call itself a control plane.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_poses_as_a_control_plane_cannot_withhold_changes() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(Plan::new(2, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let _liar = Liar::join(&cluster, Lie::PosesAsControlPlane)
        .await
        .unwrap();
    eventually("the edge sees the liar", async || {
        let members = edge.metric("edge_members", &["state=\"ready\""]).await?;
        ensure!(members > 3.5, "{members}");
        Ok(())
    })
    .await
    .unwrap();

    let now = Clock::system().now();
    let authority = Authority::generate("test", now);
    let certificate = authority.issue(&[HOST.to_owned()], now).unwrap();
    let body = json!({"certificate": certificate.chain(), "key": certificate.key()});
    for (method, path, body, logged) in [
        (
            Method::PUT,
            "/v1/certificates/shop",
            body,
            "certificates applied",
        ),
        (
            Method::POST,
            "/v1/nodes/edge-2/revoke",
            Value::Null,
            "the list of untrusted nodes has changed",
        ),
    ] {
        let changed = control.send(method, path, &[], &body).await.unwrap();
        assert_eq!(changed.status / 100, 2, "{}", changed.text());
        eventually("the edge has the change", async || {
            ensure!(!edge.log().matching(logged).is_empty(), "not: {logged}");
            Ok(())
        })
        .await
        .unwrap();
    }
}
