//! Purges at an edge: it never serves an object after it has acknowledged its purge, and catches up on missed
//! purges before serving.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use harness::{
    clients::client::{Client, get_h2c},
    doubles::{
        origin::{MockResponse, Origin, ReceivedRequest},
        purger::Purger,
    },
    links::proxy::{Conditions, Proxy},
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan, write_secret},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use purge::Scope;
use site::Site;
use tokio::{sync::watch, time::sleep};

use crate::{SECOND, heard_of, started, stored, unshared};

/// An origin with versioned pages, edges in front of it, and a purge log.
struct Fixture {
    origin: Origin,
    version: Arc<AtomicU64>,
    purger: Purger,
    /// The link from the edges to the purge log.
    link: Proxy,
    cluster: Cluster,
    _secret: tempfile::TempDir,
}

/// The origin's pages. Each is tagged with `all` and its own name.
const PAGES: [&str; 6] = ["/a", "/b", "/img/1", "/img/2", "/c?x=1", "/c?x=2"];

impl Fixture {
    async fn new(edges: usize) -> Self {
        Self::with(edges, |_| {}).await
    }

    async fn with(edges: usize, change: impl FnOnce(&mut Site)) -> Self {
        let origin = Origin::start().await.unwrap();
        let version = Arc::new(AtomicU64::new(1));
        for page in PAGES {
            let path = page.split('?').next().unwrap();
            let version = version.clone();
            origin.route_by(path, move |seen| {
                page_of(seen, version.load(Ordering::SeqCst)).into()
            });
        }
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        write_secret(&secret).unwrap();
        let purger = Purger::start(&secret).await.unwrap();
        let link = Proxy::start(&purger.address(), Conditions::default())
            .await
            .unwrap();
        let urls = vec![toml::Value::from(format!("http://{}", link.address()))];
        let mut plan = Plan::new(edges, &origin.url())
            .links(EdgeLinks::Perfect)
            .edge_setting("cluster", "name", "test")
            .edge_setting("cluster", "secret_file", secret.to_str().unwrap())
            .edge_setting("cluster", "control_plane", urls)
            // The mock purge log does not use TLS.
            .edge_setting("cluster", "plain_links", "any")
            .site(change);
        plan.control_plane = false;
        plan.env = vec![("RUST_LOG".into(), "info,edge_node=debug".into())];
        let cluster = started(plan).await;
        cluster.settled().await.unwrap();
        Self {
            origin,
            version,
            purger,
            link,
            cluster,
            _secret: dir,
        }
    }

    fn edge(&self) -> &Node {
        &self.cluster.edges[0]
    }

    /// Updates all pages at the origin to the next version.
    fn next_version(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
    }
}

fn page_of(seen: &ReceivedRequest, version: u64) -> MockResponse {
    let tag = format!("\"{version}\"");
    if seen.header("if-none-match") == Some(&tag) {
        return MockResponse::status(304).header("etag", tag);
    }
    let name = seen.path().trim_matches('/').replace('/', "-");
    MockResponse::bytes(format!("{} version {version}", seen.target))
        .max_age(600)
        .header("etag", tag)
        .header("surrogate-key", format!("all {name}"))
}

/// Returns the version of a page that the edge serves, and whether it was a hit.
pub(crate) async fn version(edge: &Node, page: &str) -> (u64, bool) {
    let response = unshared(edge, page, &[]).await;
    assert_eq!(response.status, 200, "{page}: {}", response.text());
    let text = response.text();
    let version = text.rsplit(' ').next().unwrap().parse().unwrap();
    (version, response.cache_status().hit)
}

async fn all_hits(edge: &Node, version_expected: u64) {
    for page in PAGES {
        version(edge, page).await;
        assert_eq!(
            version(edge, page).await,
            (version_expected, true),
            "{page}"
        );
    }
}

fn url(text: &str) -> Scope {
    Scope::Url(text.to_owned())
}

fn prefix(text: &str) -> Scope {
    Scope::Prefix(text.to_owned())
}

fn tag(text: &str) -> Scope {
    Scope::Tag(text.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_scope_purges_only_matching_objects() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    let cases = [
        (url("/a"), &["/a"][..]),
        (url(&format!("//{HOST}/c?x=1")), &["/c?x=1"]),
        (url("//other.test/b"), &[]),
        (prefix("/img/"), &["/img/1", "/img/2"]),
        (prefix(&format!("//{HOST}/c")), &["/c?x=1", "/c?x=2"]),
        (tag("b"), &["/b"]),
        (tag("B"), &[]),
        (tag("all"), &PAGES),
        (Scope::All, &PAGES),
    ];
    for (now, (scope, gone)) in (1..).zip(cases) {
        fixture
            .purger
            .purge(edge, &[Scope::All], false)
            .await
            .unwrap();
        all_hits(edge, now).await;
        fixture.next_version();
        fixture
            .purger
            .purge(edge, std::slice::from_ref(&scope), false)
            .await
            .unwrap();
        for page in PAGES {
            let expected = if gone.contains(&page) {
                (now + 1, false)
            } else {
                (now, true)
            };
            assert_eq!(version(edge, page).await, expected, "{scope:?} {page}");
            if gone.contains(&page) {
                assert_eq!(
                    version(edge, page).await,
                    (now + 1, true),
                    "{scope:?} {page}"
                );
            }
        }
    }
    let applied = edge
        .metric("edge_purges_applied_total", &["kind=\"tag\""])
        .await
        .unwrap();
    assert_eq!(applied, 3.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_object_is_gone_for_every_kind_of_request() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    let client = Client::new();
    let kinds = ["get", "h2", "head", "range", "condition", "only-if-cached"];
    for (now, kind) in (1..).zip(kinds) {
        version(edge, "/a").await;
        assert_eq!(version(edge, "/a").await, (now, true), "{kind}");
        fixture.next_version();
        let requests = fixture.origin.received("/a").len();
        fixture
            .purger
            .purge(edge, &[url("/a")], false)
            .await
            .unwrap();
        let old = format!("\"{now}\"");
        let new = format!("\"{}\"", now + 1);
        let get = async |headers: &[(&str, &str)]| edge.get_with("/a", headers).await.unwrap();
        match kind {
            "get" => assert_eq!(get(&[]).await.header("etag"), Some(&*new)),
            "h2" => {
                let response = get_h2c(edge.http, HOST, "/a").await.unwrap();
                assert_eq!(response.headers["etag"], new);
            }
            "head" => {
                let url = edge.url("/a");
                let headers = [("host", HOST)];
                let sent = client.send(Method::HEAD, &url, &headers, "".into());
                assert_eq!(sent.await.unwrap().header("etag"), Some(&*new));
            }
            "range" => {
                let response = get(&[("range", "bytes=0-1")]).await;
                assert_eq!(
                    (response.status, response.header("etag")),
                    (206, Some(&*new))
                );
            }
            "condition" => {
                let response = get(&[("if-none-match", &old)]).await;
                assert_eq!(
                    (response.status, response.header("etag")),
                    (200, Some(&*new))
                );
            }
            _ => {
                let response = get(&[("cache-control", "only-if-cached")]).await;
                assert_eq!(response.status, 504);
            }
        }
        // The old version was not revalidated at the origin either.
        let later = fixture.origin.received("/a").split_off(requests);
        let asks_for_old = |seen: &ReceivedRequest| seen.header("if-none-match") == Some(&old);
        assert!(!later.iter().any(asks_for_old), "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_soft_purged_object_is_revalidated_and_valid_again() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    version(edge, "/a").await;
    let requests = fixture.origin.requests();
    fixture
        .purger
        .purge(edge, &[url("/a")], true)
        .await
        .unwrap();
    let explained = edge.explain("/a").await.unwrap();
    assert_eq!(explained["purges"]["verdict"], "stale", "{explained}");
    assert_eq!(explained["purges"]["hit_by"][0]["scope"], "url /a");
    let response = edge.get("/a").await.unwrap();
    let status = response.cache_status();
    assert_eq!(
        (status.hit, status.fwd.as_deref()),
        (false, Some("stale")),
        "{status:?}"
    );
    assert_eq!(fixture.origin.requests(), requests + 1);
    let seen = fixture.origin.received("/a");
    assert_eq!(seen.last().unwrap().header("if-none-match"), Some("\"1\""));
    // The object was revalidated after the soft purge, so it is a hit again.
    assert_eq!(version(edge, "/a").await, (1, true));
    assert_eq!(fixture.origin.requests(), requests + 1);
    // Soft-purge it again, with a newer version at the origin.
    fixture.next_version();
    fixture.purger.purge(edge, &[tag("a")], true).await.unwrap();
    assert_eq!(version(edge, "/a").await, (2, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_error_does_not_bring_back_a_purged_object() {
    let fixture = Fixture::with(1, |site| {
        site.stale_if_error = Some("1h".parse().unwrap());
        site.stale_while_revalidate = Some("1h".parse().unwrap());
    })
    .await;
    let edge = fixture.edge();
    for page in ["/a", "/b"] {
        version(edge, page).await;
        fixture.origin.route(page, MockResponse::status(503));
    }
    fixture
        .purger
        .purge(edge, &[url("/a")], true)
        .await
        .unwrap();
    fixture
        .purger
        .purge(edge, &[url("/b")], false)
        .await
        .unwrap();
    for _ in 0..3 {
        assert_eq!(edge.get("/a").await.unwrap().status, 200);
        assert_eq!(edge.get("/b").await.unwrap().status, 503);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_in_flight_during_a_purge_serves_only_earlier_requests() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    // Purge before the headers arrive, and during the body.
    let body = Pattern::new(3, 3 << 20);
    for (path, headless) in [("/head", true), ("/body", false)] {
        let (open, held) = watch::channel(false);
        let old = MockResponse::pattern(&body)
            .max_age(600)
            .header("surrogate-key", "late");
        let old = if headless {
            old.held(held)
        } else {
            old.slowly(256 << 10, Duration::from_millis(250))
        };
        fixture.origin.route(path, old);
        let sent = fixture.origin.body_bytes();
        let at = edge.url(path);
        let client = Client::new();
        let early = tokio::spawn(async move { client.get_with(&at, &[("host", HOST)]).await });
        eventually("the request reaches the origin", async || {
            ensure!(!fixture.origin.received(path).is_empty());
            Ok(())
        })
        .await
        .unwrap();
        eventually("part of the body is sent", async || {
            ensure!(headless || fixture.origin.body_bytes() >= sent + (512 << 10));
            Ok(())
        })
        .await
        .unwrap();
        fixture
            .origin
            .route(path, MockResponse::bytes("new").max_age(600));
        fixture
            .purger
            .purge(edge, &[tag("late")], false)
            .await
            .unwrap();
        if headless {
            open.send_replace(true);
        }
        let late = edge.get(path).await.unwrap();
        assert_eq!(late.text(), "new", "{path}");
        let early = early.await.unwrap().unwrap();
        assert_eq!(early.body, body.bytes(), "{path}");
        let last = unshared(edge, path, &[]).await;
        assert_eq!(
            (last.text().as_str(), last.cache_status().hit),
            ("new", true)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_is_behind_does_not_bring_back_a_purged_object() {
    let fixture = Fixture::new(2).await;
    let [behind, ahead] = &fixture.cluster.edges[..] else {
        unreachable!()
    };
    for page in PAGES {
        version(behind, page).await;
        stored(behind, page).await;
    }
    heard_of(ahead, "edge-1", PAGES.len() as u64).await.unwrap();
    fixture.next_version();
    // `behind` learns of the purge a little later; `ahead` knows it, and fetches all pages at once.
    fixture
        .purger
        .purge(ahead, &[tag("all")], false)
        .await
        .unwrap();
    let requests = PAGES.map(|page| version(ahead, page));
    for (page, response) in PAGES
        .iter()
        .zip(futures_util::future::join_all(requests).await)
    {
        assert_eq!(response.0, 2, "{page}");
    }
    eventually("both edges have the purge", async || {
        let seqs = [behind, ahead].map(|edge| edge.metric("edge_purge_seq_applied", &[]));
        let [one, other] = seqs;
        ensure!(one.await? == other.await?);
        Ok(())
    })
    .await
    .unwrap();
    for page in PAGES {
        assert_eq!(version(behind, page).await.0, 2, "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_that_was_acknowledged_survives_kill_9() {
    let mut fixture = Fixture::new(1).await;
    all_hits(fixture.edge(), 1).await;
    eventually("all pages are on disk", async || {
        let held = fixture
            .edge()
            .metric("edge_cache_objects", &["tier=\"disk\""])
            .await?;
        ensure!(held >= PAGES.len() as f64, "{held}");
        Ok(())
    })
    .await
    .unwrap();
    // The disk is synced at intervals, and no metric shows that, but a clean stop waits for it.
    fixture.cluster.edges[0].terminate().await.unwrap();
    fixture.cluster.edges[0].start().await.unwrap();
    fixture.next_version();
    fixture
        .purger
        .purge(fixture.edge(), &[url("/a")], false)
        .await
        .unwrap();
    fixture.cluster.edges[0].kill9().await.unwrap();
    // From now on the purge log reports that nothing was missed, so the edge can only know the purge from its own
    // disk.
    fixture.purger.forget();
    fixture.cluster.edges[0].start().await.unwrap();
    assert_eq!(version(fixture.edge(), "/a").await, (2, false));
    assert_eq!(version(fixture.edge(), "/b").await, (1, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_purged_while_a_node_was_down_is_not_served_after_its_start() {
    let mut fixture = Fixture::new(1).await;
    all_hits(fixture.edge(), 1).await;
    fixture.cluster.edges[0].terminate().await.unwrap();
    fixture.next_version();
    for page in 0..250 {
        fixture
            .purger
            .log(&[url(&format!("/nothing/{page}"))], false);
    }
    fixture.purger.log(&[url("/a")], false);
    // Send a request before the edge is ready.
    fixture.link.set(Conditions {
        stalled: true,
        ..Conditions::default()
    });
    fixture.cluster.edges[0].launch().unwrap();
    let edge = fixture.edge();
    let first = eventually("the edge listens", async || edge.get("/a").await)
        .await
        .unwrap();
    assert!(first.text().ends_with("version 2"), "{}", first.text());
    assert!(!first.cache_status().hit);
    let ready = eventually("the edge has started", async || {
        let ready = edge.get_admin("/readyz").await?;
        ensure!(ready.text().trim() != "starting");
        Ok(ready)
    })
    .await
    .unwrap();
    assert_eq!(
        (ready.status, ready.text().trim()),
        (503, "catching up with purges")
    );
    // An object that was not purged is revalidated at the origin.
    assert!(!version(edge, "/b").await.1);
    fixture.link.set(Conditions::default());
    fixture.cluster.edges[0].ready().await.unwrap();
    let edge = fixture.edge();
    eventually("the edge has caught up", async || {
        let seq = edge.metric("edge_purge_seq_applied", &[]).await?;
        ensure!(seq == 753.0, "{seq}");
        Ok(())
    })
    .await
    .unwrap();
    version(edge, "/b").await;
    assert!(version(edge, "/b").await.1);
}

/// Returns an edge that has cached all pages and is cut off from the purge log, while the origin has new versions.
async fn cut_off() -> Fixture {
    let fixture = Fixture::new(1).await;
    all_hits(fixture.edge(), 1).await;
    fixture.link.set(Conditions {
        cut: true,
        ..Conditions::default()
    });
    fixture.next_version();
    fixture
}

async fn reaches(edge: &Node, seq: u64) {
    eventually("the edge has all purges", async || {
        let applied = edge.metric("edge_purge_seq_applied", &[]).await?;
        ensure!(applied == seq as f64, "{applied} of {seq}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_page_does_not_acknowledge_omitted_purges() {
    let fixture = cut_off().await;
    let edge = fixture.edge();
    let purger = &fixture.purger;
    let early = purger.log(&[url("/a")], false);
    let others: Vec<_> = (0..150)
        .map(|n| purger.log(&[url(&format!("/nothing/{n}"))], false))
        .collect();
    let late = purger.log(&[url("/a")], false);
    purger.omit(&early);
    purger.silent_from(Some(1));
    fixture.link.set(Conditions::default());
    eventually("the first page is applied", async || {
        let applied = edge
            .metric("edge_purges_applied_total", &["kind=\"url\""])
            .await?;
        ensure!(applied == 100.0, "{applied}");
        Ok(())
    })
    .await
    .unwrap();
    // The edge must not report a log position that a control plane would treat as a receipt for the first purge.
    let applied = purger.push(edge, &others[..1]).await.unwrap();
    assert!(applied < early.at, "{applied:?}");
    assert_eq!(
        edge.metric("edge_purge_seq_applied", &[]).await.unwrap(),
        0.0
    );
    purger.silent_from(None);
    reaches(edge, late.at.seq).await;
    assert_eq!(version(edge, "/a").await, (2, false));
    assert_eq!(version(edge, "/b").await, (1, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_pull_resumes_where_it_stopped() {
    let fixture = cut_off().await;
    let edge = fixture.edge();
    let purger = &fixture.purger;
    let log = |n| purger.log(&[url(&format!("/nothing/{n}"))], false).at.seq;
    let seqs: Vec<_> = (0..1_050).map(log).collect();
    let before = purger.requested().len();
    // The pull first hangs, and then the link breaks.
    for silent_from in [seqs[299], seqs[699]] {
        purger.silent_from(Some(silent_from));
        fixture.link.set(Conditions::default());
        eventually("the pull reaches the gap", async || {
            ensure!(purger.requested().contains(&silent_from));
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(
            edge.metric("edge_purge_seq_applied", &[]).await.unwrap(),
            0.0
        );
        if silent_from == seqs[699] {
            fixture.link.set(Conditions {
                cut: true,
                ..Conditions::default()
            });
            // Real time: the link stays cut for a whole check interval.
            sleep(SECOND).await;
        }
    }
    purger.silent_from(None);
    fixture.link.set(Conditions::default());
    reaches(edge, *seqs.last().unwrap()).await;
    let requests = purger.requested().split_off(before);
    assert!(requests.is_sorted(), "{requests:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_frozen_during_a_purge_catches_up_before_its_first_response() {
    let mut fixture = Fixture::new(1).await;
    all_hits(fixture.edge(), 1).await;
    fixture.cluster.edges[0].process().freeze();
    // Real time: the outage must outlast the two seconds after which an edge counts as cut off.
    sleep(SECOND * 3).await;
    fixture.next_version();
    fixture.purger.log(&[tag("all")], false);
    fixture.cluster.edges[0].process().thaw();
    let edge = fixture.edge();
    for page in PAGES {
        assert_eq!(version(edge, page).await, (2, false), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn a_hundred_thousand_purged_tags_use_bounded_memory_and_spare_other_objects() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    all_hits(edge, 1).await;
    let tags = |of: u64| -> Vec<Scope> {
        (0..1_000)
            .map(|n| tag(&format!("t{}", of * 1_000 + n)))
            .collect()
    };
    let mut waiting = Vec::new();
    for of in 0..100 {
        waiting.push(fixture.purger.log(&tags(of), false));
        if waiting.len() == 20 {
            let applied = fixture.purger.push(edge, &waiting).await.unwrap();
            assert_eq!(applied, waiting.last().unwrap().at);
            waiting.clear();
        }
    }
    let scopes = edge.metric("edge_purge_scopes", &[]).await.unwrap();
    assert_eq!(scopes, 100_001.0);
    let bytes = edge.metric("edge_purge_table_bytes", &[]).await.unwrap();
    assert!(bytes < 8e6, "{bytes}");
    all_hits(edge, 1).await;
    fixture.next_version();
    fixture
        .purger
        .purge(edge, &[tag("a"), tag("t7")], false)
        .await
        .unwrap();
    assert_eq!(version(edge, "/a").await, (2, false));
    assert_eq!(version(edge, "/b").await, (1, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_push_is_rejected_and_changes_nothing() {
    let fixture = Fixture::new(1).await;
    let edge = fixture.edge();
    all_hits(edge, 1).await;
    let record = fixture.purger.log(&[], false);
    let refused = fixture.purger.push(edge, &[record]).await.unwrap_err();
    assert!(refused.to_string().starts_with("400"), "{refused}");
    let many = fixture.purger.log(&vec![Scope::All; 1_001], false);
    let refused = fixture.purger.push(edge, &[many]).await.unwrap_err();
    assert!(refused.to_string().contains("scopes"), "{refused}");
    // A push without the cluster's secret is refused.
    let peer = edge.peer.unwrap();
    let sent = Client::new()
        .send(
            Method::POST,
            &format!("http://{peer}/v1/purges"),
            &[],
            "{}".into(),
        )
        .await;
    assert!(sent.is_err());
    assert_eq!(version(edge, "/a").await, (1, true));
}

/// Sends a purge to the control plane, as an operator does, and returns the result.
async fn request_purge(control: &Node, request_body: serde_json::Value) -> serde_json::Value {
    let response = control
        .send(Method::POST, "/v1/purges", &[], &request_body)
        .await;
    let response = response.unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json().unwrap()
}

fn states(purge: &serde_json::Value) -> Vec<&str> {
    let nodes = purge["nodes"].as_array().unwrap();
    nodes
        .iter()
        .map(|node| node["state"].as_str().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_reaches_every_edge_even_one_that_was_down() {
    let origin = Origin::start().await.unwrap();
    let now = Arc::new(AtomicU64::new(1));
    for page in ["/a", "/b"] {
        let now = now.clone();
        origin.route_by(page, move |seen| {
            page_of(seen, now.load(Ordering::SeqCst)).into()
        });
    }
    let next = || now.fetch_add(1, Ordering::SeqCst) + 1;
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    for edge in &cluster.edges {
        for page in ["/a", "/b"] {
            version(edge, page).await;
            stored(edge, page).await;
        }
    }
    let newest = next();
    let request_body = serde_json::json!({"site": "site", "urls": ["/a"], "wait": "all"});
    let purged = request_purge(cluster.control(), request_body.clone()).await;
    assert_eq!(states(&purged), ["acknowledged"; 3], "{purged}");
    assert_eq!(purged["complete"], true);
    for edge in &cluster.edges {
        let (version_now, _) = version(edge, "/a").await;
        assert_eq!(version_now, newest, "{}", edge.id);
        assert_eq!(version(edge, "/b").await, (1, true), "{}", edge.id);
    }

    // One edge is down during the next two purges.
    cluster.edges[2].kill9().await.unwrap();
    for request_body in [
        serde_json::json!({"site": "site", "tags": ["b"], "wait": "quorum"}),
        serde_json::json!({"site": "site", "prefixes": ["/nothing"], "wait": "none"}),
    ] {
        next();
        request_purge(cluster.control(), request_body).await;
    }
    let newest = now.load(Ordering::SeqCst);
    cluster.edges[2].start().await.unwrap();
    for edge in &cluster.edges {
        assert_eq!(version(edge, "/b").await.0, newest, "{}", edge.id);
    }

    // A control plane that has lost its data starts a new log, which counts as later than the lost one.
    for edge in &cluster.edges {
        version(edge, "/a").await;
        stored(edge, "/a").await;
    }
    let data_dir = cluster.control().data_dir.clone();
    cluster.control().kill9().await.unwrap();
    std::fs::remove_dir_all(&data_dir).unwrap();
    cluster.control().start().await.unwrap();
    let newest = next();
    eventually(
        "every edge acknowledges a purge of the new log",
        async || {
            let control = cluster.control.as_ref().unwrap();
            let purged = request_purge(control, request_body.clone()).await;
            ensure!(states(&purged) == ["acknowledged"; 3], "{purged}");
            Ok(())
        },
    )
    .await
    .unwrap();
    for edge in &cluster.edges {
        assert_eq!(version(edge, "/a").await.0, newest, "{}", edge.id);
    }
}
