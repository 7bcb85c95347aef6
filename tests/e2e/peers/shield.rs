//! Shields: however many clients request an object, the origin gets one request per region, or one for the whole
//! cluster.

use std::{collections::HashSet, fmt, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use crypto::secret::ClusterSecret;
use futures_util::future::join_all;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, Response},
    },
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    links::region::REGIONS,
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http_body_util::BodyExt as _;
use link::auth::Signer;
use object::key::Key;
use runtime::clock::Clock;
use site::{Site, rules::Shield};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use toml::Value;
use wire::FILL;

use crate::{SECOND, expire, in_flight, reached, started, stored};

/// Returns the plan for eight edges in three regions: three, three and two.
fn three_regions(origin: &str) -> Plan {
    let mut plan = Plan::new(8, origin);
    plan.regions = [0, 0, 0, 1, 1, 1, 2, 2].map(|at| REGIONS[at]).to_vec();
    plan
}

/// Returns the plan for edges in a single region.
pub(crate) fn one_region(edges: usize, origin: &str, shield: Shield) -> Plan {
    let mut plan = Plan::new(edges, origin).site(|site| site.shield = Some(shield));
    plan.regions = vec![REGIONS[0]; edges];
    plan
}

pub(crate) async fn settled(plan: Plan) -> Cluster {
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    cluster
}

/// Returns the ID of the shield for `path` in the region of `edge`, according to `edge`.
async fn shield_of(edge: &Node, path: &str) -> String {
    let explained = edge.explain(path).await.unwrap();
    let shield = &explained["homes"]["region"][0]["id"];
    shield
        .as_str()
        .unwrap_or_else(|| panic!("{explained}"))
        .to_owned()
}

/// Returns a path for which `edge` is the region's shield.
pub(crate) async fn path_at(edge: &Node, name: &str) -> String {
    first_at(edge, |n| format!("/{name}-{n}")).await
}

/// Like [`path_at`], with the extension of a static file. Even a member's first request for it goes through the shield.
pub(crate) async fn file_at(edge: &Node, name: &str) -> String {
    first_at(edge, |n| format!("/{name}-{n}.pdf")).await
}

async fn first_at(edge: &Node, numbered: impl Fn(u32) -> String) -> String {
    for n in 0..200 {
        let path = numbered(n);
        if shield_of(edge, &path).await == edge.id {
            return path;
        }
    }
    panic!("{} is not the shield of any path", edge.id)
}

/// The times to first and to last byte of concurrent clients, each sorted.
struct Crowd {
    first: Vec<Duration>,
    last: Vec<Duration>,
}

impl Crowd {
    /// Runs one client per URL concurrently, and checks that each gets exactly `body`.
    async fn at(urls: impl Iterator<Item = String>, host: &str, body: &Bytes) -> Self {
        let began = Instant::now();
        let requests = urls.map(|url| {
            let host = host.to_owned();
            let body = body.clone();
            tokio::spawn(async move {
                let client = Client::new();
                client.get_expecting(&url, &[("host", &host)], &body).await
            })
        });
        let responses = join_all(requests.collect::<Vec<_>>()).await.into_iter();
        let responses = responses.map(|response| response.unwrap().unwrap());
        let took = responses.map(|(first, last)| (first - began, last - began));
        let (mut first, mut last): (Vec<_>, Vec<_>) = took.unzip();
        first.sort_unstable();
        last.sort_unstable();
        Self { first, last }
    }

    fn slowest(&self) -> (Duration, Duration) {
        let slowest = |took: &[Duration]| *took.last().expect("there are clients");
        (slowest(&self.first), slowest(&self.last))
    }
}

impl fmt::Display for Crowd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = |took: &[Duration]| {
            let at = |percent: usize| took[(took.len() * percent).div_ceil(100) - 1].as_secs_f64();
            format!("{:.2}/{:.2}/{:.2} s", at(50), at(99), at(100))
        };
        let first = words(&self.first);
        let last = words(&self.last);
        write!(f, "first byte p50/p99/max {first}, last {last}")
    }
}

/// 8 edges in 3 regions with 50 clients each request one cold 8 MiB object, from an origin that takes a second. The
/// baseline is the same number of clients on a single server that has the object.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_stampede_reaches_the_origin_once_for_the_cluster_or_the_region() {
    const CLIENTS: usize = 50;
    let origin = Origin::start().await.unwrap();
    let pattern = Pattern::new(1, 8 << 20);
    let body = pattern.bytes();
    let sites = [Shield::None, Shield::Region, Shield::Cluster].map(|shield| {
        let name = format!("{shield:?}").to_lowercase();
        let mut site = Site::new(&name, &[&format!("{name}.test")], &[&origin.url()]);
        site.shield = Some(shield);
        site
    });
    let mut plan = three_regions(&origin.url());
    let written = sites.iter().map(|site| Value::try_from(site).unwrap());
    plan.control_settings
        .insert("site".into(), Value::Array(written.collect()));
    let cluster = settled(plan).await;

    let from_memory = MockResponse::bytes(body.clone()).head_after(SECOND);
    origin.route("/direct", from_memory);
    let url = format!("{}/direct", origin.url());
    let one = Crowd::at(std::iter::once(url.clone()), HOST, &body).await;
    println!("one client of the origin: {one}");
    let (_, direct) = one.slowest();
    let everybody = cluster.edges.len() * CLIENTS;
    // The first run pays for page faults on untouched memory.
    let mut bare = Crowd::at(std::iter::repeat_n(url.clone(), everybody), HOST, &body).await;
    println!("{everybody} clients of the origin: {bare}");
    let again = Crowd::at(std::iter::repeat_n(url, everybody), HOST, &body).await;
    println!("{everybody} clients of the origin: {again}");
    if again.slowest().1 < bare.slowest().1 {
        bare = again;
    }

    // The runs follow each other directly, so gossip still carries the previous run's load, and only some nodes
    // know it.
    for (site, most) in sites.iter().zip([8, 3, 1]) {
        let path = format!("/{}", site.name);
        let response = MockResponse::pattern(&pattern)
            .max_age(600)
            .head_after(SECOND);
        origin.route(&path, response);
        let before = origin.requests();
        let edges = cluster.edges.iter();
        let urls = edges.flat_map(|edge| std::iter::repeat_n(edge.url(&path), CLIENTS));
        let crowd = Crowd::at(urls, &site.hosts[0], &body).await;
        let requests = origin.requests() - before;
        let (first, last) = crowd.slowest();
        let (bare_first, bare) = bare.slowest();
        let ratio = last.as_secs_f64() / bare.as_secs_f64();
        println!(
            "shield = {}: {requests} requests at the origin, {crowd}, {ratio:.2} of what one server takes",
            site.name
        );
        assert!(
            (1..=most).contains(&requests),
            "{requests} requests with shield = {}",
            site.name
        );
        // This detects needless waiting. The time to last byte mostly measures how fast the machine moves 3.3 GB.
        let first_max = (direct * 5).max(bare_first * 2);
        assert!(first < first_max, "{first:?} of {first_max:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shield_forwards_stores_and_is_reported_as_the_source() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    let [shield, one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "page").await;
    // The first part is forwarded while the origin holds back the last.
    let body = Pattern::new(2, 300 << 10);
    let (open, gate) = watch::channel(false);
    origin.route(
        &path,
        MockResponse::pattern(&body).max_age(600).end_held(gate),
    );
    let url = one.url(&path);
    let download = Client::new()
        .download(&url, &[("host", HOST)])
        .await
        .unwrap();
    open.send_replace(true);
    let response = download.finish().await.unwrap();
    assert!(response.body == body.bytes());
    assert_eq!(
        response.cache_status().source(),
        Source::Shield(shield.id.clone())
    );
    // The shield stores the object.
    stored(shield, &path).await;
    let response = two.get(&path).await.unwrap();
    assert_eq!(response.body, body.bytes());
    assert_eq!(origin.requests(), 1);
    eventually("the response is counted", async || {
        let labels = ["source=\"home\""];
        let bytes = one.metric("edge_response_bytes_total", &labels).await?;
        ensure!(bytes >= body.bytes().len() as f64, "{bytes}");
        Ok(())
    })
    .await
    .unwrap();
    let filled = one
        .metric("edge_peer_requests_total", &["result=\"filled\""])
        .await
        .unwrap();
    assert!((filled - 1.0).abs() < 0.1, "{filled}");

    let other = path_at(shield, "other").await;
    let explained = one.explain(&other).await.unwrap();
    let then = explained["then"].as_str().unwrap_or_default();
    assert!(
        then.contains(&format!("its shield \"{}\"", shield.id)),
        "{explained}"
    );
    let why = explained["homes"]["region"][0]["why"].as_str();
    assert!(
        why.unwrap_or_default().contains("by its hash"),
        "{explained}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn clients_do_not_notice_a_shield_killed_during_a_fill() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    let body = Pattern::new(3, 6 << 20);
    for (name, tag, head_after) in [
        ("tagged", true, Duration::ZERO),
        ("untagged", false, Duration::ZERO),
        ("headless", false, SECOND * 3),
    ] {
        let path = path_at(&cluster.edges[0], name).await;
        let mut response = MockResponse::pattern(&body)
            .max_age(600)
            .head_after(head_after)
            .slowly(512 << 10, SECOND / 4);
        if tag {
            response = response.header("etag", "\"v\"");
        }
        origin.route(&path, response);
        let urls: Vec<_> = cluster.edges[1..]
            .iter()
            .map(|edge| edge.url(&path))
            .collect();
        let clients: Vec<_> = urls
            .iter()
            .flat_map(|url| [url; 3])
            .map(|url| {
                let url = url.clone();
                tokio::spawn(async move { Client::new().digest(&url, &[("host", HOST)]).await })
            })
            .collect();
        reached(&origin, &path, 1).await;
        sleep(SECOND).await;
        assert!(clients.iter().all(|client| !client.is_finished()));
        cluster.edges[0].kill9().await.unwrap();
        for client in clients {
            let response = client.await.unwrap().unwrap();
            assert_eq!(
                (response.status, response.hash),
                (200, body.hash()),
                "{name}"
            );
        }
        println!(
            "{name}: {} requests at the origin",
            origin.received(&path).len()
        );
        cluster.edges[0].start().await.unwrap();
        cluster.settled().await.unwrap();
        // Wait until the ejected shield is tried again (half-open).
        eventually("the shield is tried again", async || {
            let peers = cluster.edges[1].get_admin("/peers").await?.json()?;
            let peers = peers["peers"].as_array().cloned().unwrap_or_default();
            ensure!(
                peers.iter().all(|peer| peer["ejected"] == false),
                "{peers:?}"
            );
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_responses_are_never_shared_through_a_shield() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    for (name, field, value) in [
        ("private", "cache-control", "private, max-age=600"),
        ("no-store", "cache-control", "no-store"),
        ("cookie", "set-cookie", "session=1"),
    ] {
        let path = path_at(&cluster.edges[0], name).await;
        let number = std::sync::atomic::AtomicU64::new(0);
        origin.route_by(&path, move |_| {
            let number = number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let response = MockResponse::bytes(format!("for number {number} alone"))
                .head_after(SECOND / 4)
                .header(field, value);
            response.into()
        });
        for _ in 0..2 {
            let requests = cluster
                .edges
                .iter()
                .flat_map(|edge| (0..5).map(|_| edge.get(&path)).collect::<Vec<_>>());
            let responses: Vec<Response> = (join_all(requests).await.into_iter())
                .collect::<Result<_>>()
                .unwrap();
            let own: HashSet<String> = responses.iter().map(Response::text).collect();
            assert_eq!(own.len(), 15, "{name}: {own:?}");
            assert!(responses.iter().all(|response| response.status == 200));
            assert!(
                name != "cookie"
                    || responses
                        .iter()
                        .all(|a| a.header("set-cookie") == Some(value))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_object_is_revalidated_once_through_its_shield() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(3, &origin.url(), Shield::Region).clock(origin.clock())).await;
    let [shield, one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "stale").await;
    let body = Pattern::new(4, 2 << 20);
    let pattern = body.clone();
    let response = move |seen: &ReceivedRequest| {
        let response = match seen.header("if-none-match") {
            Some("\"v1\"") => MockResponse::status(304),
            _ => MockResponse::pattern(&pattern),
        };
        response.header("etag", "\"v1\"").max_age(120).into()
    };
    origin.route_by(&path, response);
    for edge in [one, two] {
        assert_eq!(edge.get(&path).await.unwrap().status, 200);
    }
    assert_eq!(origin.requests(), 1);
    let sent = origin.body_bytes();
    expire(&cluster).await;
    let (a, b) = tokio::join!(one.get(&path), two.get(&path));
    for response in [a.unwrap(), b.unwrap()] {
        assert_eq!(response.body, body.bytes());
        let status = response.cache_status();
        assert_eq!(
            status.source(),
            Source::Shield(shield.id.clone()),
            "{status:?}"
        );
    }
    // One revalidation, and no body bytes.
    assert_eq!(origin.requests(), 2);
    assert_eq!(origin.body_bytes(), sent);
    let same = one
        .metric("edge_peer_requests_total", &["result=\"same\""])
        .await
        .unwrap();
    assert!((same - 1.0).abs() < 0.1, "{same}");
}

/// When the shield's origin request fails, waiters get the stale response just like the first request. They neither
/// bypass the shield nor get the error.
#[tokio::test(flavor = "multi_thread")]
async fn all_waiters_get_the_stale_response_when_the_shields_origin_fails() {
    for header in ["etag", "x-no-validator"] {
        waiters_get_the_stale_response_with(header).await;
    }
}

async fn waiters_get_the_stale_response_with(header: &str) {
    // RFC 5861 §4
    let origin = Origin::start().await.unwrap();
    let plan = one_region(2, &origin.url(), Shield::Region).clock(origin.clock());
    let plan = plan.site(|site| {
        site.stale_if_error = "1h".parse().ok();
        site.stale_while_revalidate = "0s".parse().ok();
    });
    let cluster = settled(plan).await;
    let [shield, edge] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "page").await;
    let response = MockResponse::bytes("as it was")
        .max_age(120)
        .header(header, "\"1\"");
    origin.route(&path, response);
    assert_eq!(edge.get(&path).await.unwrap().text(), "as it was");
    expire(&cluster).await;
    let fails = MockResponse::status(503).header("cache-control", "no-store");
    let (open, gate) = watch::channel(false);
    origin.route(&path, fails.held(gate).head_after(SECOND));
    let requests = origin.received(&path).len();
    let release = async {
        in_flight(edge, 5.0).await;
        open.send_replace(true);
    };
    let (responses, ()) = tokio::join!(join_all((0..5).map(|_| edge.get(&path))), release);
    for response in responses {
        let response = response.unwrap();
        assert_eq!(
            (response.status, response.text().as_str()),
            (200, "as it was")
        );
        let status = response.header("cache-status").unwrap();
        assert!(
            status.contains("fwd=stale;") && !status.contains("304"),
            "{status}"
        );
    }
    assert_eq!(origin.received(&path).len(), requests + 1);
}

/// Only the shield has the rule that admits a member's response, as during a change of the site.
#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_served_although_the_shields_object_cannot_be_stored() {
    let origin = Origin::start().await.unwrap();
    let mut plan = one_region(2, &origin.url(), Shield::Region).clock(origin.clock());
    plan.control_plane = false;
    let mut cluster = plan.prepare().await.unwrap();
    let mut config = cluster.edges[0].read_config().unwrap();
    let rules: toml::Table = "rule = [{ ttl_override = '2m' }]".parse().unwrap();
    config["site"][0].as_table_mut().unwrap().extend(rules);
    cluster.edges[0].write_config(&config).unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let edge = &cluster.edges[1];
    let path = path_at(&cluster.edges[0], "file").await;
    let file =
        MockResponse::bytes("0123456789").header("last-modified", "Sun, 09 Sep 2001 01:46:40 GMT");
    origin.route(&path, file.clone().max_age(120));
    stored(edge, &path).await;
    expire(&cluster).await;

    origin.route(&path, file.max_age(0));
    let headers = [("cookie", "session=1"), ("range", "bytes=2-4")];
    let response = edge.get_with(&path, &headers).await.unwrap();
    assert_eq!((response.status, &*response.text()), (206, "234"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_failure_is_not_retried_and_no_peer_is_blamed() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region).clock(origin.clock());
    let cluster = settled(plan.site(|site| site.stale_if_error = "1h".parse().ok())).await;
    let [shield, one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let page = path_at(shield, "page").await;
    let broken = path_at(shield, "broken").await;
    origin.route(&page, MockResponse::bytes("as it was").max_age(120));
    assert_eq!(one.get(&page).await.unwrap().text(), "as it was");
    // The origin's own error response is forwarded unchanged.
    origin.route(
        &broken,
        MockResponse::bytes("sorry")
            .with_status(503)
            .header("x-why", "maintenance"),
    );
    let response = one.get(&broken).await.unwrap();
    assert_eq!(
        (
            response.status,
            response.text().as_str(),
            response.header("x-why")
        ),
        (503, "sorry", Some("maintenance"))
    );
    assert_eq!(origin.received(&broken).len(), 1);

    expire(&cluster).await;
    origin.route(&page, MockResponse::status(500));
    let before = origin.received(&page).len();
    assert_eq!(one.get(&page).await.unwrap().text(), "as it was");
    assert_eq!(origin.received(&page).len() - before, 1);
    origin.stop().await.unwrap();
    assert_eq!(one.get(&page).await.unwrap().text(), "as it was");
    let missing = path_at(shield, "missing").await;
    let response = two.get(&missing).await.unwrap();
    assert_eq!(response.status, 502, "{}", response.text());
    for edge in [one, two] {
        let peers = edge.get_admin("/peers").await.unwrap().json().unwrap();
        for peer in peers["peers"].as_array().unwrap() {
            assert_eq!(peer["ejected"], false, "{peer}");
            assert_eq!(peer["errors"], 0.0, "{peer}");
        }
    }
}

/// If nodes disagree on the shield, one may send a request to another that is already waiting for it. That node
/// refuses immediately, which prevents a deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_disagree_on_the_shield_do_not_deadlock() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(with_plain_links(one_region(
        2,
        &origin.url(),
        Shield::Region,
    )))
    .await;
    let [shield, other] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "crossed").await;
    let (open, held) = watch::channel(false);
    let response = MockResponse::bytes("at last").max_age(600).held(held);
    origin.route(&path, response);
    // `other` sends its client's request to the shield, and the shield sends it to the origin.
    let url = other.url(&path);
    let client = tokio::spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await });
    eventually("the request reaches the origin", async || {
        ensure!(origin.requests() == 1, "{}", origin.requests());
        Ok(())
    })
    .await
    .unwrap();
    // If the shield believed that `other` was the shield, it would send this request.
    let crossed = request_fill(&cluster, other, &path, "region").await;
    assert_eq!(crossed, [6, 1], "refused: crossed");
    // The same applies to a node that believes `other` is the cluster's shield.
    assert_eq!(
        request_fill(&cluster, other, &path, "cluster").await,
        [6, 1]
    );
    assert!(!client.is_finished());
    // The shield's own fill waits only for the origin, so a request may join it.
    let waiting = request_fill(&cluster, shield, &path, "region").await;
    assert_eq!(waiting[0], 0, "not yet");
    open.send_replace(true);
    assert_eq!(client.await.unwrap().unwrap().text(), "at last");
    assert_eq!(origin.requests(), 1);
}

/// An edge does not forward an unfinished body to a peer that it may itself be waiting for. Otherwise, two shields
/// that have both lost their source would request the rest from each other, each would claim to have the object,
/// and their clients would wait forever. The simulation finds this in one run of twenty.
#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_body_causes_no_circular_wait() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(with_plain_links(one_region(
        2,
        &origin.url(),
        Shield::Region,
    )))
    .await;
    let [shield, other] = &cluster.edges[..] else {
        unreachable!()
    };
    let path = path_at(shield, "circle").await;
    let body = Pattern::new(4, 640 << 10);
    let response = MockResponse::pattern(&body).max_age(600);
    origin.route(&path, response.slowly(64 << 10, SECOND));
    let url = other.url(&path);
    let (head, mut rest) = Client::new()
        .begin_get(&url, &[("host", HOST)])
        .await
        .unwrap();
    assert_eq!(head.status, 200);
    rest.frame().await.unwrap().unwrap();
    // `other` has the first part from the shield, and waits for the rest.
    for level in ["region", "cluster"] {
        let frame_kind = request_fill(&cluster, other, &path, level).await;
        assert_eq!(frame_kind, [6, 1], "refused: crossed");
    }
    // The shield waits for the origin only.
    let frame_kind = request_fill(&cluster, shield, &path, "region").await;
    assert_eq!(frame_kind, [1], "an object");
    let rest = rest.collect().await.unwrap().to_bytes();
    assert!(body.bytes().ends_with(&rest));
    // With the whole object stored, `other` waits for no node.
    stored(other, &path).await;
    let frame_kind = request_fill(&cluster, other, &path, "region").await;
    assert_eq!(frame_kind, [1], "an object");
    assert_eq!(origin.requests(), 1);
}

/// Lets the edges accept unencrypted peer connections, so that a test can act as a peer.
fn with_plain_links(plan: Plan) -> Plan {
    plan.edge_setting("cluster", "plain_links", "any")
}

/// Sends a fill request to `node` as a peer would. Returns the type of the first response frame, followed by the
/// reason if it is a refusal.
async fn request_fill(cluster: &Cluster, node: &Node, path: &str, level: &str) -> Vec<u8> {
    let explained = node.explain(path).await.unwrap();
    let key: Key = explained["key"].as_str().unwrap().parse().unwrap();
    let target = format!("{}/{key}?level={level}", FILL);
    let secret = ClusterSecret::load(&cluster.secret).unwrap();
    let signer = Signer::new(secret, "edge-9".parse().unwrap());
    let to = node.id.parse().unwrap();
    let signed = signer.sign(&to, "GET", &target, Clock::system().unix_ms());
    let mut headers: Vec<(&str, &str)> = vec![
        ("cdn-site", "site"),
        ("cdn-host", HOST),
        ("cdn-target", path),
    ];
    headers.extend(signed.iter().map(|(name, value)| (*name, value.as_str())));
    let url = format!("http://{}{target}", node.peer.unwrap());
    let (head, mut body) = Client::new().begin_get(&url, &headers).await.unwrap();
    assert_eq!(head.status, 200);
    let frame = tokio::time::timeout(SECOND * 10, body.frame()).await;
    let bytes = frame.unwrap().unwrap().unwrap().into_data().unwrap();
    let mut frame_kind = vec![bytes[0]];
    if bytes[0] == 6 {
        frame_kind.push(bytes[5]);
    }
    frame_kind
}
