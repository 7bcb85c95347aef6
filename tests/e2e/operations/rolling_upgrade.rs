//! A rolling upgrade of a cluster from the released version: what visitors and operators notice, and what an
//! eavesdropper can read.
//!
//! `TESTS_RELEASES` names the directory with the released programs; `.ci/run` builds them. Without it, these tests fail.

mod from_0_3;
mod from_0_4;
mod late_0_2;

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use harness::{
    clients::client::{Client, raw},
    doubles::origin::{MockResponse, Origin},
    links::recorder::{Recorder, Traces},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Binaries, Release, eventually, run},
    },
};
use http::Method;
use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};
use toml::{Table, Value};

use crate::{
    hit,
    http::applications::credentials::{MEMBERS, file, is_member},
    security::tokens::{call, command},
    sites::rules::apply_rules,
};

const EDGES: usize = 3;
/// The number of pages. Each is a miss at every edge after each purge.
const PAGES: u64 = 24;
/// Concurrent visitors, and the pause between each one's requests.
const VISITORS: u64 = 4;
const PAUSE: Duration = Duration::from_millis(20);
/// The text on each page.
const WORDS: &str = "a page that everybody may read, but nobody on the way";

/// The log messages while some nodes still use plaintext, and when that ends.
const SPEAK_IN_THE_CLEAR: &str = "use plaintext until they are upgraded";
const ALL_SPEAK_TLS: &str = "all nodes use TLS; plaintext connections are now refused";

/// Versioned pages, and visitors that request them from the edges like a load balancer that skips edges that are
/// not ready.
#[derive(Default)]
struct Service {
    /// For each edge: whether visitors may use it, and how many are waiting for a response.
    edges: [(AtomicBool, AtomicUsize); EDGES],
    /// The version of all pages at the origin.
    version: AtomicU64,
    /// The lowest version that has not been purged.
    purged: AtomicU64,
    responses: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Service {
    async fn start() -> (Arc<Self>, Origin) {
        let service = Arc::<Self>::default();
        let origin = Origin::start().await.unwrap();
        for n in 0..PAGES {
            let service = service.clone();
            origin.route_by(&format!("/page-{n}"), move |seen| {
                let version = service.version.load(SeqCst);
                let text = format!("{}, {WORDS}, version {version}", seen.path());
                MockResponse::bytes(text).max_age(600).into()
            });
        }
        (service, origin)
    }

    /// Opens all edges, and starts the visitors.
    async fn start_visitors(self: &Arc<Self>, cluster: &Cluster) -> JoinSet<()> {
        let mut visitors = JoinSet::new();
        let edges = [0, 1, 2].map(|edge: usize| cluster.edges[edge].http);
        for edge in 0..EDGES {
            self.open(edge, true).await;
        }
        for visitor in 0..VISITORS {
            visitors.spawn(self.clone().visit(edges, visitor * 7));
        }
        visitors
    }

    /// Requests pages until the future is dropped.
    async fn visit(self: Arc<Self>, edges: [SocketAddr; EDGES], first: u64) {
        let client = Client::new();
        for n in first.. {
            let edge = usize::try_from(n).unwrap() % EDGES;
            let (is_open, waiting) = &self.edges[edge];
            waiting.fetch_add(1, SeqCst);
            if is_open.load(SeqCst) {
                let path = format!("/page-{}", n / 3 % PAGES);
                match self.check_page(&client, edges[edge], &path).await {
                    Ok(()) => {
                        self.responses.fetch_add(1, SeqCst);
                    }
                    Err(error) => {
                        let failure = format!("{path} at edge-{}: {error:#}", edge + 1);
                        let failures = self.failures.lock();
                        failures
                            .unwrap_or_else(PoisonError::into_inner)
                            .push(failure);
                    }
                }
            }
            waiting.fetch_sub(1, SeqCst);
            sleep(PAUSE).await;
        }
    }

    async fn check_page(&self, client: &Client, edge: SocketAddr, path: &str) -> Result<()> {
        let least = self.purged.load(SeqCst);
        let url = format!("http://{edge}{path}");
        let response = client.get_with(&url, &[("host", HOST)]).await?;
        let text = response.text();
        ensure!(response.status == 200, "{} {text}", response.status);
        let version = text.rsplit(' ').next().context("no version")?;
        let version: u64 = version.parse().with_context(|| text.clone())?;
        ensure!(
            version >= least,
            "got version {version}, but versions before {least} are purged"
        );
        Ok(())
    }

    /// Starts or stops sending visitors to this edge. When stopping, waits for their requests to finish.
    async fn open(&self, edge: usize, is_open: bool) {
        self.edges[edge].0.store(is_open, SeqCst);
        eventually("no visitor waits", async || {
            ensure!(is_open || self.edges[edge].1.load(SeqCst) == 0);
            Ok(())
        })
        .await
        .unwrap();
    }

    /// Changes all pages, and purges them everywhere.
    async fn renew(&self, control: &Node) {
        let newest = self.version.fetch_add(1, SeqCst) + 1;
        let urls: Vec<_> = (0..PAGES).map(|n| format!("/page-{n}")).collect();
        let request_body = json!({"site": "site", "urls": urls});
        eventually("a purge is complete", async || {
            let response = call(control, Method::POST, "/v1/purges", None, &request_body).await;
            let reported = response.json()?;
            ensure!(reported["complete"] == true, "{reported}");
            Ok(())
        })
        .await
        .unwrap();
        self.purged.store(newest, SeqCst);
    }

    fn has_not_failed(&self) {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let first: Vec<_> = failures.iter().take(10).collect();
        assert!(
            failures.is_empty(),
            "{} failures: {first:#?}",
            failures.len()
        );
    }
}

/// Prepares a cluster without starting it, with a site that the released version understands.
async fn prepared(plan: Plan, origin: &str) -> Cluster {
    let cluster = plan.prepare().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let mut config = control.read_config().unwrap();
    let site = Table::from_iter([
        ("name".to_owned(), Value::from("site")),
        ("hosts".to_owned(), Value::from(vec![HOST])),
        ("origins".to_owned(), Value::from(vec![origin])),
    ]);
    config.insert("site".to_owned(), Value::Array(vec![Value::Table(site)]));
    control.write_config(&config).unwrap();
    cluster
}

/// Stops a node as an operator would, and starts it with these programs.
async fn upgrade(cluster: &mut Cluster, service: &Service, id: &str, programs: &Binaries) {
    let edge = cluster.edges.iter().position(|edge| edge.id == id);
    if let Some(edge) = edge {
        service.open(edge, false).await;
    }
    let node = match edge {
        Some(edge) => &mut cluster.edges[edge],
        None => cluster.control(),
    };
    node.terminate().await.unwrap();
    node.run_with(programs);
    node.start().await.unwrap();
    cluster.control().wait_for_edges(EDGES).await.unwrap();
    if let Some(edge) = edge {
        service.open(edge, true).await;
    }
}

/// Upgrades the nodes one by one while visitors come. After each step, runs `check` on every upgraded edge.
async fn upgrade_all(cluster: &mut Cluster, service: &Arc<Service>, check: impl AsyncFn(&Node)) {
    let present = Binaries::find().await.unwrap();
    let mut visitors = service.start_visitors(cluster).await;
    for (step, id) in ["edge-1", "control", "edge-2", "edge-3"].iter().enumerate() {
        upgrade(cluster, service, id, present).await;
        service.renew(cluster.control()).await;
        cluster.settled().await.unwrap();
        for edge in &cluster.edges[..step.max(1)] {
            println!("{} after the upgrade of {id}", edge.id);
            check(edge).await;
        }
    }
    visitors.shutdown().await;
    service.has_not_failed();
}

/// Returns the nodes that use plaintext, according to `control-plane nodes`.
async fn plaintext_nodes(control: &Node) -> Result<Vec<String>> {
    let (code, output) = command(control, &["nodes"], None).await;
    ensure!(code == 0, "{output}");
    let lines = output
        .lines()
        .skip_while(|line| !line.starts_with("clear: "));
    let lines = lines.skip(1).map_while(|line| line.strip_prefix("    "));
    Ok(lines.map(str::to_owned).collect())
}

/// Starts the cluster of `plan` with the programs of `release`. All edges accept connectors.
async fn earlier_cluster(
    release: Release,
    plan: Plan,
    change: impl FnOnce(&mut Cluster),
) -> Cluster {
    let mut cluster = plan.prepare().await.unwrap();
    change(&mut cluster);
    cluster.accept_connectors(EDGES).unwrap();
    for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
        node.run_with(&release.binaries());
    }
    cluster.start().await.unwrap();
    if cluster.control.is_some() {
        cluster.settled().await.unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn released_nodes_are_upgraded_one_by_one_and_no_visitor_notices() {
    let released = Release::Preview.binaries();
    let present = Binaries::find().await.unwrap();
    let (service, origin) = Service::start().await;
    let mut cluster = prepared(Plan::new(EDGES, &origin.url()), &origin.url()).await;
    let mut recorder = Recorder::default();
    cluster.record_with(&mut recorder).await.unwrap();
    for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
        node.run_with(&released);
    }
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    cluster.control().wait_for_edges(EDGES).await.unwrap();

    // The command-line tool may be upgraded first.
    let url = cluster.control().url("");
    let doctor = ["doctor", "--api", &url];
    let (_, output) = run(&present.control_plane, &doctor, &[]).await.unwrap();
    assert!(output.contains("older than this command"), "{output}");
    let nodes = ["nodes", "--api", &url];
    let (_, output) = run(&present.control_plane, &nodes, &[]).await.unwrap();
    assert!(output.contains("clear: this control plane is"), "{output}");

    let mut visitors = service.start_visitors(&cluster).await;
    let words = Traces::new([("words", WORDS.as_bytes())]);
    service.renew(cluster.control()).await;
    eventually("traffic of released nodes is plaintext", async || {
        ensure!(!words.found_on(&recorder.tracks()).is_empty());
        Ok(())
    })
    .await
    .unwrap();

    let seed = rand::random();
    let mut order = ["control", "edge-1", "edge-2", "edge-3"];
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    println!("seed {seed}: {order:?}");
    for (done, id) in order.iter().enumerate() {
        upgrade(&mut cluster, &service, id, present).await;
        let control = cluster.control();
        service.renew(control).await;
        service.has_not_failed();
        if order[..=done].contains(&"control") {
            let mut left = order[done + 1..].to_vec();
            left.sort_unstable();
            eventually("the remaining plaintext nodes are listed", async || {
                let reported = plaintext_nodes(control).await?;
                ensure!(reported == left, "{reported:?}, not {left:?}");
                let (_, output) = command(control, &["doctor"], None).await;
                let is_told = output.contains("Versions older than");
                ensure!(is_told != left.is_empty(), "{left:?}: {output}");
                Ok(())
            })
            .await
            .unwrap();
        }
    }

    // After the last upgrade, no plaintext remains.
    let has_logged = |node: &&Node, text: &str| !node.log().matching(text).is_empty();
    let all: Vec<_> = cluster.nodes().collect();
    let first = all.iter().find(|node| node.id == order[0]).unwrap();
    assert!(has_logged(first, SPEAK_IN_THE_CLEAR), "{}", first.id);
    for node in all
        .iter()
        .filter(|node| has_logged(node, SPEAK_IN_THE_CLEAR))
    {
        eventually("the switch to TLS is logged", async || {
            ensure!(has_logged(node, ALL_SPEAK_TLS), "{}", node.id);
            Ok(())
        })
        .await
        .unwrap();
    }
    recorder.forget();
    service.renew(cluster.control.as_ref().unwrap()).await;
    let responses = service.responses.load(SeqCst);
    eventually("visitors have seen all pages", async || {
        let since = service.responses.load(SeqCst) - responses;
        ensure!(since > 2 * PAGES * EDGES as u64, "{since}");
        Ok(())
    })
    .await
    .unwrap();
    let tracks = recorder.tracks();
    let streams = tracks.iter().filter(|track| track.is_stream);
    let recorded: usize = streams.map(|track| track.bytes.len()).sum();
    assert!(recorded > 1_000, "{recorded}");
    assert!(words.found_on(&tracks).is_empty());

    let edge = &cluster.edges[0];
    eventually(
        "a new plaintext connection is refused and logged",
        async || {
            let ping = b"GET /v1/ping HTTP/1.1\r\nhost: a\r\n\r\n";
            let response = raw(edge.peer.unwrap(), ping).await.unwrap_or_default();
            assert!(response.is_empty(), "{response:?}");
            let refused = edge.log().matching("refused a connection between nodes");
            ensure!(
                refused
                    .iter()
                    .any(|line| line.contains("it uses plaintext"))
            );
            Ok(())
        },
    )
    .await
    .unwrap();
    visitors.shutdown().await;
    service.has_not_failed();
    for edge in &cluster.edges {
        let forged = edge.metric("edge_peer_requests_total", &["result=\"forged\""]);
        let forged = forged.await.unwrap();
        assert!(forged < 0.5, "{} blames honest nodes", edge.id);
    }
    println!("{} answers", service.responses.load(SeqCst));
}

/// Adds a route that responds to members with `response`, and to guests with 401.
fn protect(origin: &Origin, path: &str, response: MockResponse) {
    origin.route_by(path, move |seen| {
        if is_member(seen) {
            response.clone().into()
        } else {
            MockResponse::status(401).into()
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn upgraded_edges_serve_beside_0_2_0_without_its_leaks() {
    let earlier = Release::V0_2.binaries();
    let (service, origin) = Service::start().await;
    origin.route("/lasting", MockResponse::bytes("lasting").max_age(3600));
    origin.route("/a.css", file("text/css", "public"));
    let mut cluster = prepared(Plan::new(EDGES, &origin.url()), &origin.url()).await;
    for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
        node.run_with(&earlier);
    }
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    // Several keys, so that each edge is likely to be a shield.
    let private: Vec<_> = (0..9).map(|n| format!("/private-{n}.png")).collect();
    for path in &private {
        protect(&origin, path, file("image/png", "private"));
        for edge in &cluster.edges {
            hit(edge, path, &MEMBERS[..1]).await;
            assert_eq!(edge.get(path).await.unwrap().text(), "private");
        }
    }
    for edge in &cluster.edges {
        hit(edge, "/lasting", &[]).await;
    }
    let fetched = origin.received("/lasting").len();

    upgrade_all(&mut cluster, &service, async |edge| {
        for path in &private {
            let member = edge.get_with(path, &MEMBERS[..1]).await.unwrap();
            assert_eq!(member.text(), "private");
            let guest = edge.get(path).await.unwrap();
            assert_eq!(guest.status, 401, "{path}");
        }
        hit(edge, "/a.css", &[]).await;
    })
    .await;
    for edge in &cluster.edges {
        assert_eq!(edge.get("/lasting").await.unwrap().text(), "lasting");
    }
    assert_eq!(origin.received("/lasting").len(), fetched);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn private_responses_that_0_2_0_stored_are_not_served() {
    let origin = Origin::start().await.unwrap();
    let storage = Origin::start().await.unwrap();
    storage.route("/blob", file("application/zip", "private"));
    let redirect = MockResponse::status(302).header("location", storage.url() + "/blob");
    let plain = MockResponse::bytes("private");
    let data = plain.clone().header("cache-control", "s-maxage=31536000");
    let follow = "follow_redirects = ['127.0.0.1']";
    let with_override = format!("{follow}\n[[rule]]\nttl_override = '1h'");
    for (rules, path, response) in [
        ("default_ttl = '1h'", "/page", &plain),
        (follow, "/download", &redirect),
        (&with_override, "/overridden", &redirect),
        ("preset = 'apt'", "/pool/a.deb", &plain),
        ("preset = 'nextjs'", "/_next/data/1/a.json", &data),
    ] {
        protect(&origin, path, response.clone());
        let plan = Plan::standalone(&origin.url()).site(|site| apply_rules(site, rules));
        let mut cluster = plan.prepare().await.unwrap();
        let edge = &mut cluster.edges[0];
        edge.run_with(&Release::V0_2.binaries());
        edge.start().await.unwrap();
        hit(edge, path, &MEMBERS[1..2]).await;
        edge.terminate().await.unwrap();
        edge.start().await.unwrap();
        assert_eq!(edge.get(path).await.unwrap().text(), "private", "{path}");

        edge.terminate().await.unwrap();
        edge.run_with(Binaries::find().await.unwrap());
        edge.start().await.unwrap();
        assert_eq!(edge.get(path).await.unwrap().status, 401, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn plain_links_never_rejects_nodes_of_the_preview() {
    let released = Release::Preview.binaries();
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(2, &origin.url()).control_setting("cluster", "plain_links", "never");
    let mut cluster = prepared(plan, &origin.url()).await;
    cluster.edges[0]
        .configure("cluster", "plain_links", "never")
        .unwrap();
    cluster.edges[1].run_with(&released);
    cluster.control().start().await.unwrap();
    cluster.edges[1].launch().unwrap();
    cluster.edges[0].start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let [new, old] = &cluster.edges[..] else {
        unreachable!()
    };
    eventually("both sides log the refusal", async || {
        for node in [control, new] {
            let reported = node.log().matching("refusing nodes of an older version");
            ensure!(
                reported.len() == 1 && reported[0].contains("edge-2"),
                "{reported:?}"
            );
        }
        let reported = old.log().matching("nodes must use TLS here");
        ensure!(!reported.is_empty());
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(new.get("/a").await.unwrap().text(), "a");
    // The old edge has received no sites.
    let ready = old.get_admin("/readyz").await.unwrap();
    assert_eq!(ready.status, 503, "{}", ready.text());
}
