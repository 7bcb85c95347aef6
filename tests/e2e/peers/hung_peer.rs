//! An edge that hangs without dying accepts connections and requests but never responds; the other edges skip it.
//! An edge whose disk hangs keeps serving without the disk.

use std::{
    fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use futures_util::future::join_all;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    links::proxy::Conditions,
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node},
        process::{eventually, run},
    },
    pattern::Pattern,
};
use http::Method;
use http_body_util::BodyExt as _;
use serde_json::json;
use site::rules::Shield;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    SECOND, heard_of, installed,
    peers::shield::{one_region, path_at, settled},
    text,
};

/// Time to detect a hung edge and get a response from another. Detection normally takes 500 ms; on a busy machine,
/// with all nodes on two cores, it takes 0.8 s from when the response is overdue.
const DETECTION_TIME: Duration = Duration::from_millis(1_250);
/// A miss that takes longer than this has waited for the detection.
const WAITED: Duration = Duration::from_millis(400);

/// Stores some objects on the first edge, and lets the others learn of them and of normal response times. Returns
/// the longest response time as a baseline, because other tests may load the machine.
async fn warm_up(cluster: &Cluster, origin: &Origin, held: usize) -> Duration {
    for path in ["/held", "/new", "/before"] {
        origin.route(path, MockResponse::bytes("there").max_age(600));
    }
    let (first, others) = cluster.edges.split_first().unwrap();
    for n in 0..held {
        first.get(&format!("/held?{n}")).await.unwrap();
    }
    let mut longest = Duration::ZERO;
    for edge in others {
        heard_of(edge, &first.id, held as u64).await.unwrap();
        for n in 0..60 {
            let begun = Instant::now();
            edge.get(&format!("/before?{}-{n}", edge.id)).await.unwrap();
            longest = longest.max(begun.elapsed());
        }
    }
    longest
}

/// Returns paths of new objects, interleaved with those that the first edge holds.
fn mixed_paths(new: usize, held: usize) -> Vec<String> {
    let mut paths: Vec<_> = (0..new).map(|n| format!("/new?{n}")).collect();
    for n in 0..held {
        paths.insert(n * 3, format!("/held?{n}"));
    }
    paths
}

/// A visitor's results.
struct Visit {
    /// The response times, longest first.
    took: Vec<Duration>,
    hits: usize,
}

/// Spawns a visitor that requests `paths` from `edge` in order.
fn visit(edge: &Node, paths: &[String]) -> JoinHandle<Visit> {
    let urls: Vec<_> = paths.iter().map(|path| edge.url(path)).collect();
    tokio::spawn(async move {
        let client = Client::new();
        let mut took = Vec::new();
        let mut hits = 0;
        for url in urls {
            let begun = Instant::now();
            let response = client.get_with(&url, &[("host", HOST)]).await.unwrap();
            took.push(begun.elapsed());
            assert_eq!((response.status, response.text().as_str()), (200, "there"));
            hits += usize::from(response.cache_status().hit);
            sleep(SECOND / 20).await;
        }
        took.sort_unstable_by(|one, other| other.cmp(one));
        Visit { took, hits }
    })
}

/// Hundreds of misses, some of which have the hung edge as their shield or only holder.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn misses_bypass_a_hung_edge() {
    const HELD: usize = 50;
    const NEW: usize = 100;
    /// Misses per visitor that may wait: the first, the next if a timeout ended the wait before the hang was
    /// detected, and one for noise.
    const WAITED_MAX: usize = 3;
    let origin = Origin::start().await.unwrap();
    let plan = one_region(4, &origin.url(), Shield::Region).production_timing();
    let mut cluster = settled(plan.edge_setting("cluster", "offers", "0B")).await;
    let usual = warm_up(&cluster, &origin, HELD).await;
    cluster.edges[0].process().freeze();

    let paths = mixed_paths(NEW, HELD);
    let visits = cluster.edges[1..].iter().map(|edge| visit(edge, &paths));
    for visit in join_all(visits).await {
        let took = visit.unwrap().took;
        println!(
            "the longest misses beside an edge that hangs: {:.0?}, at most {usual:.0?} before",
            &took[..5]
        );
        let waited = took.iter().filter(|took| **took > WAITED + usual).count();
        let is_soon = took[0] < DETECTION_TIME + usual;
        assert!(is_soon && waited <= WAITED_MAX, "{:.1?}", &took[..5]);
    }
    // All edges choose the same replacement shield. Objects that only the hung edge holds are fetched once more.
    let held = origin.received("/held").len();
    let new = origin.received("/new").len();
    println!("requests at the origin: {held} for {HELD} held objects, {new} for {NEW} new ones");
    assert!(held <= HELD * 2 + HELD / 10, "{held}");
    assert!(new <= NEW + NEW / 10, "{new}");

    cluster.edges[0].process().thaw();
    let mut requests = 0;
    eventually("the resumed edge is used again", async || {
        requests += 1;
        let path = path_at(&cluster.edges[0], &format!("after-{requests}")).await;
        origin.route(&path, MockResponse::bytes("after").max_age(600));
        let detail = cluster.edges[1].get(&path).await?.cache_status().detail;
        let shield = format!("home:{}", cluster.edges[0].id);
        ensure!(detail.as_deref() == Some(&shield), "{detail:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// The shield freezes while it waits for the origin on behalf of another edge.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn misses_in_progress_bypass_an_edge_when_it_hangs() {
    const UNDER_WAY: usize = 12;
    /// The origin's response time.
    const ORIGIN: Duration = SECOND;
    let origin = Origin::start().await.unwrap();
    let mut cluster =
        settled(one_region(3, &origin.url(), Shield::Region).production_timing()).await;
    let usual = warm_up(&cluster, &origin, 1).await;
    let mut paths = Vec::new();
    for n in 0..UNDER_WAY {
        let path = path_at(&cluster.edges[0], &format!("slow-{n}")).await;
        let response = MockResponse::bytes("there").max_age(600).head_after(ORIGIN);
        origin.route(&path, response);
        paths.push(path);
    }
    let visits = paths.iter().map(|path| {
        let url = cluster.edges[1].url(path);
        tokio::spawn(async move {
            let begun = Instant::now();
            let client = Client::new();
            let response = client.get_with(&url, &[("host", HOST)]).await.unwrap();
            assert_eq!((response.status, response.text().as_str()), (200, "there"));
            begun.elapsed()
        })
    });
    let visits: Vec<_> = visits.collect();
    eventually("all misses reach the origin", async || {
        let requests: usize = paths.iter().map(|path| origin.received(path).len()).sum();
        ensure!(requests >= UNDER_WAY, "{requests}");
        Ok(())
    })
    .await
    .unwrap();
    cluster.edges[0].process().freeze();
    let mut took = Vec::new();
    for visit in visits {
        took.push(visit.await.unwrap());
    }
    println!("misses under way when an edge hangs: {took:.0?}, at most {usual:.0?} before");
    // The next shield sends the request to the origin again.
    let most = ORIGIN * 2 + DETECTION_TIME + usual;
    assert!(took.iter().all(|took| *took < most), "{took:.1?}");
    cluster.edges[0].process().thaw();
}

/// Downloads `url`, and returns the body's hash and the longest pause in the transfer.
async fn hash_and_longest_pause(url: String) -> (blake3::Hash, Duration) {
    let client = Client::new();
    let (head, mut body) = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
    assert_eq!(head.status, 200);
    let mut hasher = blake3::Hasher::new();
    let mut longest = Duration::ZERO;
    let mut last = Instant::now();
    while let Some(frame) = body.frame().await {
        let bytes = frame.expect("the body is complete").into_data().unwrap();
        hasher.update(&bytes);
        longest = longest.max(last.elapsed());
        last = Instant::now();
    }
    (hasher.finalize(), longest)
}

/// The edge has sent part of two objects: one from its cache, and one that is still arriving from the origin.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: compares wall times"]
async fn transfers_from_a_hung_edge_continue() {
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region)
        .production_timing()
        .links(EdgeLinks::Perfect)
        .edge_setting("cluster", "offers", "0B");
    let mut cluster = settled(plan).await;
    let body = Pattern::new(81, 40 << 20);
    let response = MockResponse::pattern(&body)
        .max_age(600)
        .header("etag", "\"1\"");
    let held = path_at(&cluster.edges[0], "held").await;
    let coming = path_at(&cluster.edges[0], "coming").await;
    origin.route(&held, response.clone());
    // The first response is sent at 8 MiB/s.
    let slowly = response.clone().slowly(64 << 10, SECOND / 128);
    let requests = AtomicU32::new(0);
    origin.route_by(&coming, move |_| {
        match requests.fetch_add(1, Ordering::Relaxed) {
            0 => slowly.clone().into(),
            _ => response.clone().into(),
        }
    });
    let (hash, _) = hash_and_longest_pause(cluster.edges[0].url(&held)).await;
    assert_eq!(hash, body.hash());
    heard_of(&cluster.edges[1], &cluster.edges[0].id, 1)
        .await
        .unwrap();
    cluster.link(1, 0).set(Conditions::limited(16 << 20));
    let visits = [held, coming].map(|path| {
        let url = cluster.edges[1].url(&path);
        (path, tokio::spawn(hash_and_longest_pause(url)))
    });
    sleep(SECOND * 2).await;
    assert!(visits.iter().all(|(_, visit)| !visit.is_finished()));
    cluster.edges[0].process().freeze();
    for (path, visit) in visits {
        let (hash, longest) = visit.await.unwrap();
        println!("{path}: the longest silence took {longest:.1?}");
        assert_eq!(hash, body.hash(), "{path}");
        // An edge counts as hung after half a second without data, or after two on a busy machine.
        assert!(longest < SECOND * 5 / 2, "{path}: {longest:?}");
    }
    cluster.edges[0].process().thaw();
}

/// A separate file system for a data directory. It can be frozen: writes then block, while cached data can still be
/// read.
struct Disk {
    dir: PathBuf,
    fsfreeze: PathBuf,
    /// A process that thaws the disk eventually, even if the test process dies.
    thawing: Option<Child>,
}

impl Disk {
    /// Maximum duration of a freeze.
    const STALL_MAX: Duration = Duration::from_secs(40);

    /// Mounts a disk at `dir`, backed by a file next to it. Needs root.
    async fn mount(dir: &Path) -> Self {
        let mkfs = installed("mkfs.ext4");
        let mount = installed("mount");
        let fsfreeze = installed("fsfreeze");
        let file = dir.with_extension("ext4");
        fs::create_dir_all(dir).unwrap();
        let made = fs::File::create(&file).and_then(|file| file.set_len(256 << 20));
        made.unwrap();
        let (status, output) = run(&mkfs, &["-q", "-F", text(&file)], &[]).await.unwrap();
        assert!(status.success(), "{output}");
        let (status, output) = run(&mount, &["-o", "loop", text(&file), text(dir)], &[])
            .await
            .unwrap();
        assert!(
            status.success(),
            "this test needs root and a loop device: {output}"
        );
        Self {
            dir: dir.to_owned(),
            fsfreeze,
            thawing: None,
        }
    }

    fn freeze(&mut self) {
        // While the disk is frozen, the kernel cannot even kill a process that writes to it.
        let seconds = Self::STALL_MAX.as_secs();
        let script = format!("sleep {seconds}; exec \"$0\" --unfreeze \"$1\"");
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &script])
            .arg(&self.fsfreeze)
            .arg(&self.dir);
        shell.stdin(Stdio::null()).stdout(Stdio::null());
        let thawing = shell.stderr(Stdio::null()).process_group(0).spawn();
        self.thawing = Some(thawing.unwrap());
        assert!(self.call("--freeze"), "{} is mounted", self.dir.display());
    }

    fn thaw(&mut self) {
        if let Some(mut thawing) = self.thawing.take() {
            self.call("--unfreeze");
            let _ = thawing.kill();
            let _ = thawing.wait();
        }
    }

    fn call(&self, how: &str) -> bool {
        let status = Command::new(&self.fsfreeze)
            .arg(how)
            .arg(&self.dir)
            .status();
        status.is_ok_and(|status| status.success())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        // The kernel detaches the backing file once no file on the disk is open.
        let _ = Command::new("umount").arg("-l").arg(&self.dir).status();
    }
}

/// All writes block for some seconds, as on a hung network volume.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn an_edge_with_a_stalled_disk_keeps_serving_and_delays_no_other() {
    const HELD: usize = 40;
    const NEW: usize = 80;
    let origin = Origin::start().await.unwrap();
    let plan = one_region(3, &origin.url(), Shield::Region)
        .production_timing()
        .edge_setting("cluster", "offers", "0B")
        .edge_setting("cache", "disk", "64MiB");
    let mut cluster = plan.prepare().await.unwrap();
    let mut disk = Disk::mount(&cluster.edges[0].data_dir).await;
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let usual = warm_up(&cluster, &origin, HELD).await;
    let large = path_at(&cluster.edges[0], "large").await;
    let body = Pattern::new(86, 11 << 20);
    origin.route(&large, MockResponse::pattern(&body).max_age(600));
    let version = Arc::new(AtomicU32::new(1));
    let current = version.clone();
    origin.route_by("/page", move |_| {
        let text = current.load(Ordering::Relaxed).to_string();
        MockResponse::bytes(text).max_age(600).into()
    });
    let stalling = &cluster.edges[0];
    assert_eq!(stalling.get("/page").await.unwrap().text(), "1");

    disk.freeze();
    let begun = Instant::now();
    let paths = mixed_paths(NEW, HELD);
    let visits = cluster.edges.iter().map(|edge| visit(edge, &paths));
    let visits: Vec<_> = visits.collect();
    // The body waits up to a second for the shield's disk.
    let (hash, longest) = hash_and_longest_pause(cluster.edges[1].url(&large)).await;
    println!("a large body stood still for {longest:.1?}");
    assert_eq!(hash, body.hash());
    assert!(longest < SECOND * 2 + usual, "{longest:?}");
    for now in 2..=3 {
        version.store(now, Ordering::Relaxed);
        let purge = json!({"site": "site", "urls": ["/page"], "wait": "none"});
        let control = cluster.control.as_ref().unwrap();
        let purged = control.send(Method::POST, "/v1/purges", &[], &purge).await;
        assert_eq!(purged.unwrap().status, 200);
        eventually("the purge is in force", async || {
            let page = stalling.get("/page").await?.text();
            ensure!(page == now.to_string(), "{page}");
            Ok(())
        })
        .await
        .unwrap();
    }
    for (edge, visit) in cluster.edges.iter().zip(join_all(visits).await) {
        let Visit { took, hits } = visit.unwrap();
        println!(
            "{}: {hits} hits, the longest took {:.0?}",
            edge.id,
            &took[..5]
        );
        assert!(
            took[0] < DETECTION_TIME + usual,
            "{}: {:.1?}",
            edge.id,
            &took[..5]
        );
        assert!(edge.id != stalling.id || hits >= HELD, "{hits}");
    }
    let noticed = stalling.log().matching("cache disk stalled");
    assert!(!noticed.is_empty(), "the disk did not stall");
    assert!(begun.elapsed() < Disk::STALL_MAX, "{:?}", begun.elapsed());

    disk.thaw();
    // Objects that arrived during the stall are on disk too.
    let stalled = &mut cluster.edges[0];
    stalled.terminate().await.unwrap();
    stalled.start().await.unwrap();
    let only_there = [("cache-control", "only-if-cached")];
    for path in ["/held?0", "/new?0"] {
        eventually(&format!("{path} is cached"), async || {
            let status = stalled.get_with(path, &only_there).await?.status;
            ensure!(status == 200, "{status}");
            Ok(())
        })
        .await
        .unwrap();
    }
}
