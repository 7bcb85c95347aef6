//! The disk tier's guarantees, tested on a real process: killed at any instant, or with a disk that is full,
//! read-only, corrupted or missing files. Each fault causes a miss that repairs itself, a metric and a log line;
//! none causes a wrong byte or a crash.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use harness::{
    clients::client::Response,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::Instant,
};

use crate::{SECOND, started};

/// A memory tier so small that hits come from disk.
const NO_MEMORY: &str = "64KiB";
/// The smallest disk: segments of 4 MiB.
const SMALL_DISK: &str = "32MiB";

/// Objects at `/0`, `/1`, …, each with a body that identifies it.
struct Objects {
    origin: Origin,
    bodies: Vec<Pattern>,
}

impl Objects {
    async fn new(count: usize, length: impl Fn(usize) -> u64) -> Self {
        let origin = Origin::start().await.expect("a free port");
        let bodies: Vec<_> = (0..count)
            .map(|n| Pattern::new(n as u64, length(n)))
            .collect();
        for (n, body) in bodies.iter().enumerate() {
            origin.route(&format!("/{n}"), MockResponse::pattern(body).max_age(3600));
        }
        Self { origin, bodies }
    }

    /// Starts one edge in front of the objects, with these cache sizes.
    async fn edge(&self, memory: &str, disk: &str) -> Cluster {
        let plan = Plan::standalone(&self.origin.url())
            .edge_setting("cache", "memory", memory)
            .edge_setting("cache", "disk", disk);
        started(plan).await
    }

    /// Requests object `n`. A complete response must always have the right body.
    async fn get(&self, edge: &Node, n: usize) -> Result<Response> {
        let response = edge.get(&format!("/{n}")).await?;
        ensure!(response.status == 200, "/{n}: {}", response.status);
        assert!(response.body == self.bodies[n].bytes(), "/{n}: wrong bytes");
        Ok(response)
    }

    /// Requests all objects, retrying once if a response is truncated, and returns the number of hits.
    async fn hits(&self, edge: &Node) -> usize {
        let mut hits = 0;
        for n in 0..self.bodies.len() {
            let response = match self.get(edge, n).await {
                Ok(response) => response,
                Err(_) => self.get(edge, n).await.expect("the edge is alive"),
            };
            hits += usize::from(response.cache_status().hit);
        }
        hits
    }

    /// Requests the last `count` objects until they are hits, which shows that new objects are stored. An object
    /// that is requested only once may be skipped while the cache is churning.
    async fn newest_hit(&self, edge: &Node, count: usize) {
        eventually("the newest are hits", async || {
            for n in self.bodies.len() - count..self.bodies.len() {
                let response = self.get(edge, n).await?;
                ensure!(
                    response.cache_status().hit,
                    "{n}: {:?}",
                    response.cache_status()
                );
            }
            Ok(())
        })
        .await
        .unwrap();
    }

    /// Requests all objects until all are hits, which shows that the cache has recovered.
    async fn all_hit(&self, edge: &Node) {
        eventually("all objects are hits", async || {
            let hits = self.hits(edge).await;
            ensure!(hits == self.bodies.len(), "{hits} hits");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Waits until a counter of the edge is at least 1.
async fn counted(edge: &Node, name: &str) {
    eventually(name, async || {
        let count = edge.metric(name, &[]).await?;
        ensure!(count >= 1.0);
        Ok(())
    })
    .await
    .unwrap();
}

/// Returns the segment files, oldest first.
fn segments(edge: &Node) -> Vec<PathBuf> {
    let entries = fs::read_dir(edge.data_dir.join("segments")).unwrap();
    let mut found: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    found.sort();
    found
}

/// Flips a bit every `step` bytes of every segment, from `from` on.
fn flip_bits(edge: &Node, from: u64, step: usize) {
    for path in segments(edge) {
        let file = fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .unwrap();
        let length = file.metadata().unwrap().len();
        for at in (from..length).step_by(step) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
        }
    }
}

/// Returns sizes like those of a page and its assets: mostly small, some of several pieces.
fn mixed(n: usize) -> u64 {
    match n % 16 {
        15 => (2 << 20) + n as u64,
        n => 1 + (n * n * 900) as u64,
    }
}

#[tokio::test]
async fn a_missing_volume_costs_only_its_own_objects() {
    let objects = Objects::new(96, mixed).await;
    let disks = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let volumes = disks.iter().map(|disk| {
        let dir = disk.path().to_str().unwrap();
        BTreeMap::from([("dir", dir), ("size", "128MiB")])
    });
    let plan = Plan::standalone(&objects.origin.url())
        .edge_setting("cache", "memory", NO_MEMORY)
        .edge_setting("cache", "disk", "128MiB")
        .edge_setting("cache", "volume", volumes.collect::<Vec<_>>());
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    objects.all_hit(edge).await;
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    assert_eq!(objects.hits(edge).await, 96);

    edge.terminate().await.unwrap();
    fs::remove_dir_all(disks[0].path()).unwrap();
    edge.start().await.unwrap();
    // About two thirds are on the other disks.
    let hits = objects.hits(edge).await;
    assert!((40..88).contains(&hits), "{hits}");
    objects.all_hit(edge).await;
    assert!(!disks[0].path().exists());
}

#[tokio::test]
async fn deleted_pages_do_not_return_with_a_volume_that_was_missing() {
    let objects = Objects::new(20, |_| 1_000).await;
    let disk = tempfile::tempdir().unwrap();
    let mounted = disk.path().join("cache");
    let away = disk.path().join("away");
    fs::create_dir(&mounted).unwrap();
    let volume = BTreeMap::from([("dir", crate::text(&mounted)), ("size", "512MiB")]);
    let plan = Plan::standalone(&objects.origin.url())
        .edge_setting("cache", "disk", SMALL_DISK)
        .edge_setting("cache", "volume", vec![volume]);
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    objects.all_hit(edge).await;
    edge.terminate().await.unwrap();

    fs::rename(&mounted, &away).unwrap();
    edge.start().await.unwrap();
    let paths = Vec::from_iter((0..20).map(|n| format!("/{n}")));
    for path in &paths {
        objects.origin.route(path, MockResponse::status(204));
        let host = [("host", harness::nodes::cluster::HOST)];
        let client = harness::clients::client::Client::new();
        let deleted = client
            .send(http::Method::DELETE, &edge.url(path), &host, Bytes::new())
            .await;
        assert_eq!(deleted.unwrap().status, 204);
        objects.origin.route(path, MockResponse::status(410));
    }
    edge.terminate().await.unwrap();

    fs::rename(&away, &mounted).unwrap();
    edge.start().await.unwrap();
    for path in &paths {
        assert_eq!(edge.get(path).await.unwrap().status, 410, "{path}");
    }
}

#[tokio::test]
async fn purged_pages_do_not_return_from_a_volume_after_the_data_directory_is_lost() {
    let objects = Objects::new(20, |_| 1_000).await;
    let disk = tempfile::tempdir().unwrap();
    let volume = BTreeMap::from([("dir", crate::text(disk.path())), ("size", "512MiB")]);
    let plan = Plan::standalone(&objects.origin.url())
        .edge_setting("cache", "disk", SMALL_DISK)
        .edge_setting("cache", "volume", vec![volume]);
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    objects.all_hit(edge).await;
    crate::purge::standalone::purge(edge, &["--all"])
        .await
        .unwrap();
    edge.terminate().await.unwrap();

    fs::remove_dir_all(&edge.data_dir).unwrap();
    edge.start().await.unwrap();
    for path in (0..20).map(|n| format!("/{n}")) {
        objects.origin.route(&path, MockResponse::status(410));
        assert_eq!(edge.get(&path).await.unwrap().status, 410, "{path}");
    }
}

/// Pieces that a client has yet to receive stay unchanged, whichever tier the first ones came from.
#[tokio::test]
async fn an_object_evicted_during_a_slow_download_arrives_unchanged() {
    /// Larger than the buffers between the edge and a client.
    const LARGE_BYTES: u64 = 8 << 20;
    /// Enough other objects to overwrite the disk cache so often that even an object with hits is evicted.
    const OTHERS: usize = 23;
    for memory in [NO_MEMORY, "16MiB"] {
        let objects = Objects::new(1, |_| LARGE_BYTES).await;
        let other = Bytes::from(vec![0; usize::try_from(LARGE_BYTES).unwrap()]);
        for n in 0..OTHERS {
            let response = MockResponse::bytes(other.clone()).max_age(3600);
            objects.origin.route(&format!("/other/{n}"), response);
        }
        let cluster = objects.edge(memory, SMALL_DISK).await;
        let edge = &cluster.edges[0];
        eventually("the object is cached", async || {
            let hit = objects.get(edge, 0).await?.cache_status().hit;
            ensure!(hit);
            Ok(())
        })
        .await
        .unwrap();
        let mut slow = TcpStream::connect(edge.http).await.unwrap();
        let host = harness::nodes::cluster::HOST;
        let request = format!("GET /0 HTTP/1.1\r\nhost: {host}\r\n\r\n");
        slow.write_all(request.as_bytes()).await.unwrap();
        let mut response = vec![slow.read_u8().await.unwrap()];
        for n in 0..OTHERS {
            let status = edge.get(&format!("/other/{n}")).await.unwrap().status;
            assert_eq!(status, 200);
        }
        let again = objects.get(edge, 0).await.unwrap();
        assert!(
            !again.cache_status().hit,
            "{memory}: the object was evicted"
        );
        let head_bytes = loop {
            let end = response.windows(4).position(|at| at == b"\r\n\r\n");
            if let Some(end) = end {
                break end + 4;
            }
            response.push(slow.read_u8().await.unwrap());
        };
        assert!(response.starts_with(b"HTTP/1.1 200 "));
        let mut body = vec![0; usize::try_from(LARGE_BYTES).unwrap()];
        slow.read_exact(&mut body).await.unwrap();
        assert_eq!(response.len(), head_bytes);
        assert!(body == objects.bodies[0].bytes(), "{memory}: wrong bytes");
    }
}

const CLIENTS: usize = 4;

/// Starts clients that request the objects with these `numbers`, until `end` or an error. Each returns those that it got.
fn request_until(edge: &Node, numbers: Range<usize>, end: Instant) -> JoinSet<Vec<usize>> {
    let client = |first| {
        let url = edge.url("");
        let numbers = numbers.clone().skip(first).step_by(CLIENTS);
        async move {
            let mut answered = Vec::new();
            for n in numbers.take_while(|_| Instant::now() < end) {
                let path = format!("{url}/{n}");
                let headers = [("host", harness::nodes::cluster::HOST)];
                let client = harness::clients::client::Client::new();
                match client.get_with(&path, &headers).await {
                    Ok(response) if response.status == 200 => answered.push(n),
                    _ => break,
                }
            }
            answered
        }
    };
    (0..CLIENTS).map(client).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kill_at_any_instant_loses_no_stored_object() {
    /// A slow machine needs more rounds to store enough objects.
    const ROUNDS_MIN: u64 = 10;
    const ROUNDS_MAX: u64 = 50;
    const KEPT_MIN: usize = 100;
    /// More than all rounds together can request.
    const OBJECTS: usize = 60_000;
    let seed: u64 = rand::random();
    eprintln!("seed {seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    // One in 64 spans several pieces.
    let objects = Objects::new(OBJECTS, |n| match n % 64 {
        63 => (2 << 20) + n as u64,
        n => 1 + (n * n * 3) as u64,
    })
    .await;
    let mut cluster = objects.edge(NO_MEMORY, "4GiB").await;
    let mut next = 0;
    let mut kept: Vec<usize> = Vec::new();
    for round in 0..ROUNDS_MAX {
        if round >= ROUNDS_MIN && kept.len() > KEPT_MIN {
            break;
        }
        let edge = &cluster.edges[0];
        let clients = request_until(edge, next..OBJECTS, Instant::now() + SECOND / 2);
        let stored = clients.join_all().await.concat();
        eventually("all objects are stored", async || {
            ensure!(edge.metric("edge_cache_fills", &[]).await? < 0.5);
            Ok(())
        })
        .await
        .unwrap();
        next = stored.iter().max().map_or(next, |n| n + 1);
        kept.extend(stored);

        let clients = request_until(edge, next..OBJECTS, Instant::now() + 600 * SECOND);
        tokio::time::sleep(Duration::from_millis(random.random_range(0..900))).await;
        cluster.edges[0].kill9().await.unwrap();
        let answered = clients.join_all().await.concat();
        next = answered.iter().max().map_or(next, |n| n + 1 + CLIENTS);
        cluster.edges[0].start().await.unwrap();
        let edge = &cluster.edges[0];
        // The objects of this round, and some of all others.
        let requests = kept.iter().rev().take(200);
        let old = kept.iter().step_by(kept.len() / 50 + 1);
        for n in requests.chain(old) {
            let response = objects.get(edge, *n).await.unwrap();
            assert!(
                response.cache_status().hit,
                "/{n} is lost (round {round}, seed {seed})"
            );
        }
        // An object that was being written is whole or absent: `get` compares every byte.
        for n in next.saturating_sub(3 * CLIENTS)..next.min(OBJECTS) {
            objects.get(edge, n).await.unwrap();
        }
    }
    assert!(
        kept.len() > KEPT_MIN,
        "too few to mean anything: {}",
        kept.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_rot_while_running_causes_misses_that_heal() {
    let objects = Objects::new(48, mixed).await;
    let cluster = objects.edge(NO_MEMORY, "256MiB").await;
    let edge = &cluster.edges[0];
    objects.hits(edge).await;
    objects.all_hit(edge).await;
    flip_bits(edge, 100, 1 << 10);
    let hits = objects.hits(edge).await;
    assert!(hits < objects.bodies.len(), "no object was corrupted");
    counted(edge, "edge_checksum_failures_total").await;
    edge.log().wait_for("from disk; dropping").await.unwrap();
    objects.all_hit(edge).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_rot_while_stopped_causes_misses_that_heal() {
    let objects = Objects::new(48, mixed).await;
    let mut cluster = objects.edge(NO_MEMORY, "256MiB").await;
    let edge = &mut cluster.edges[0];
    objects.hits(edge).await;
    objects.all_hit(edge).await;
    edge.terminate().await.unwrap();
    flip_bits(edge, 100, 1 << 10);
    edge.start().await.unwrap();
    let hits = objects.hits(edge).await;
    assert!(hits < objects.bodies.len(), "no object was corrupted");
    counted(edge, "edge_checksum_failures_total").await;
    objects.all_hit(edge).await;

    // Again without the index, so that it is rebuilt from the corrupted segments.
    edge.terminate().await.unwrap();
    flip_bits(edge, 4_000, 64 << 10);
    fs::remove_dir_all(edge.data_dir.join("index")).unwrap();
    edge.start().await.unwrap();
    objects.hits(edge).await;
    objects.all_hit(edge).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_segment_is_detected_and_its_objects_are_stored_again() {
    let objects = Objects::new(48, mixed).await;
    let mut cluster = objects.edge(NO_MEMORY, "256MiB").await;
    let edge = &mut cluster.edges[0];
    objects.hits(edge).await;
    objects.all_hit(edge).await;
    // While the edge runs: all segments, including the current one.
    let removed = segments(edge);
    removed
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    // The edge notices the missing files one by one, and can still read each until then.
    eventually("all lost segments are detected", async || {
        objects.hits(edge).await;
        let missed = edge.metric("edge_lost_segments_total", &[]).await?;
        ensure!(missed >= removed.len() as f64, "{missed}");
        Ok(())
    })
    .await
    .unwrap();
    edge.log()
        .wait_for("segment file is missing")
        .await
        .unwrap();
    objects.all_hit(edge).await;
    // Once the writes finish, all objects are in existing files.
    eventually("all objects are on disk", async || {
        let on_disk = edge
            .metric("edge_cache_objects", &["tier=\"disk\""])
            .await?;
        ensure!(on_disk == objects.bodies.len() as f64, "{on_disk}");
        Ok(())
    })
    .await
    .unwrap();
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    assert_eq!(objects.hits(edge).await, objects.bodies.len());

    // Delete a segment file while the edge is stopped.
    edge.terminate().await.unwrap();
    fs::remove_file(&segments(edge)[0]).unwrap();
    edge.start().await.unwrap();
    counted(edge, "edge_lost_segments_total").await;
    objects.hits(edge).await;
    objects.all_hit(edge).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_index_while_running_only_slows_the_next_start() {
    let objects = Objects::new(48, mixed).await;
    let mut cluster = objects.edge(NO_MEMORY, "256MiB").await;
    let edge = &mut cluster.edges[0];
    for n in 0..24 {
        objects.get(edge, n).await.unwrap();
    }
    fs::remove_dir_all(edge.data_dir.join("index")).unwrap();
    objects.hits(edge).await;
    objects.all_hit(edge).await;
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    assert_eq!(objects.hits(edge).await, objects.bodies.len());

    // Overwrite the index while the edge runs. It has the old entries in memory and cannot notice that new ones are
    // lost, so only the next start detects the damage.
    for entry in fs::read_dir(edge.data_dir.join("index")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            let length = fs::metadata(&path).unwrap().len();
            let garbage = Pattern::new(7, length).bytes();
            fs::File::options()
                .write(true)
                .open(path)
                .and_then(|file| file.write_all_at(&garbage, 0))
                .unwrap();
        }
    }
    objects.all_hit(edge).await;
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    counted(edge, "edge_index_rebuilds_total").await;
    assert_eq!(objects.hits(edge).await, objects.bodies.len());
}

/// A mount that is removed when it is dropped.
struct Mount(PathBuf);

impl Mount {
    /// Returns `None` if mounting fails; it needs root.
    fn new(args: &[&str], at: &Path) -> Option<Self> {
        mount(args, at).then(|| Self(at.to_owned()))
    }
}

fn mount(args: &[&str], at: &Path) -> bool {
    Command::new("mount")
        .args(args)
        .arg(at)
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn a_full_disk_keeps_the_newest_objects_and_the_cache_grows_when_space_is_freed() {
    let objects = Objects::new(200, |n| 300_000 + n as u64).await;
    let mut cluster = objects.edge(NO_MEMORY, "64MiB").await;
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    fs::create_dir_all(&edge.data_dir).unwrap();
    let _mount = Mount::new(&["-t", "tmpfs", "-o", "size=48m", "tmpfs"], &edge.data_dir)
        .expect("this test needs root to mount a file system");
    let ballast = edge.data_dir.join("ballast");
    fs::write(&ballast, vec![1; 16 << 20]).unwrap();
    edge.start().await.unwrap();
    objects.hits(edge).await;
    edge.log()
        .wait_for("cache.disk does not fit on the disk")
        .await
        .unwrap();
    objects.newest_hit(edge, 30).await;
    // A start on a full disk.
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    objects.hits(edge).await;
    objects.newest_hit(edge, 30).await;
    let limit = async |edge: &Node| edge.metric("edge_disk_limit_bytes", &[]).await;
    let before = limit(edge).await.unwrap();
    assert!(before < f64::from(33 << 20), "{before}");
    fs::remove_file(ballast).unwrap();
    eventually("the cache grows", async || {
        objects.hits(edge).await;
        let now = limit(edge).await?;
        ensure!(now > before + f64::from(8 << 20), "{now} after {before}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts a file system"]
async fn a_read_only_directory_is_still_served_from_until_it_is_writable_again() {
    let objects = Objects::new(60, |n| 100_000 + n as u64).await;
    let cluster = objects.edge(NO_MEMORY, SMALL_DISK).await;
    let edge = &cluster.edges[0];
    for n in 0..20 {
        objects.get(edge, n).await.unwrap();
    }
    let dir = edge.data_dir.join("segments");
    let text = dir.to_str().context("a temporary directory").unwrap();
    // Permissions do not stop root, but a read-only mount does.
    let mode = |mode| fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();
    mode(0o555);
    let mounted = Mount::new(&["--bind", text], &dir);
    if mounted.is_some() {
        mount(&["-o", "remount,ro,bind"], &dir);
    }
    assert!(
        fs::write(dir.join("probe"), b"").is_err(),
        "this test needs a read-only directory, but neither permissions nor a mount made one"
    );
    objects.hits(edge).await;
    counted(edge, "edge_disk_write_errors_total").await;
    edge.log()
        .wait_for("cannot write to the disk cache")
        .await
        .unwrap();
    let kept = objects.hits(edge).await;
    assert!((10..60).contains(&kept), "{kept}");
    drop(mounted);
    mode(0o755);
    objects.all_hit(edge).await;
}
