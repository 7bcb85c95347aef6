//! A cache on several disks.

use std::fs;

use super::*;
use crate::disks::Disks;

const MIB: u64 = 1 << 20;

/// Opens a cache with little memory. Each disk is a directory in `root`, with its size in MiB.
fn open_disks(root: &Path, disks: &[(&str, u64)]) -> Cache {
    let config = |(name, mib): &(&str, u64)| StoreConfig {
        dir: root.join(name),
        disk_bytes_max: mib * MIB,
        table_bytes_max: u64::MAX,
        queue_bytes: usize::MAX,
        read_threads: 1,
    };
    let configs: Vec<_> = disks.iter().map(config).collect();
    let on_evicted: store::OnEvicted = Arc::new(|_| {});
    let disks = Disks::open(&configs[0], &configs[1..], &on_evicted, 1).unwrap();
    let holdings = Arc::new(Mutex::new(Holdings::new(1)));
    Cache::new(Memory::new(MIB), disks, holdings, 1 << 30)
}

fn root_with(volumes: &[&str]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for name in volumes {
        fs::create_dir(root.path().join(name)).unwrap();
    }
    root
}

fn key(n: usize) -> Key {
    Key::of(&[&n.to_le_bytes()])
}

/// Returns the body of object `n`. Every 40th has several pieces.
fn body(n: usize) -> Vec<u8> {
    pattern(n + usize::from(n.is_multiple_of(40)) * PIECE_BYTES * 2)
}

async fn store(cache: &Cache, key: Key, body: Vec<u8>) {
    let filler = cache.claim_absent(key, Instant::now()).unwrap();
    let length = Some(body.len() as u64);
    let head = plain().map(|head| Head { length, ..head });
    let writing = filler.share(head, Provenance::Origin);
    writing.commit_with(body.into()).await;
}

/// Returns the numbers of the objects that are stored, after checking their bodies.
async fn stored_of(cache: &Cache, count: usize) -> Vec<usize> {
    let mut found = Vec::new();
    for n in 0..count {
        if let Some(entry) = cache.stored(key(n), &HeaderMap::new()).await {
            // A body that stayed on disk can be read only through the cache.
            let read = match cache.body(&entry) {
                Some((bytes, _)) => bytes.to_vec(),
                None => read(&entry, cache).await.unwrap(),
            };
            assert!(read == body(n), "{n}");
            found.push(n);
        }
    }
    found
}

#[tokio::test]
async fn a_disk_is_added_or_lost_without_losing_the_objects_of_the_others() {
    let root = root_with(&["a", "b"]);
    let all = [("data", 64), ("a", 192), ("b", 256)];
    let reopen = async |cache: Cache, disks| {
        cache.store().close().await;
        open_disks(root.path(), disks)
    };
    let cache = open_disks(root.path(), &all[..2]);
    for n in 0..400 {
        store(&cache, key(n), body(n)).await;
    }
    let cache = reopen(cache, &all).await;
    assert_eq!(stored_of(&cache, 400).await.len(), 400);
    assert_eq!(cache.disk_stats().limit_bytes, 512 * MIB);
    let first = cache.store().data_dir();
    let on_first: Vec<_> = (0..400).filter(|n| first.contains(key(*n))).collect();
    assert!((70..130).contains(&on_first.len()), "{on_first:?}");

    fs::rename(root.path().join("a"), root.path().join("unmounted")).unwrap();
    cache.store().close().await;
    // The edge may have noticed the loss, and created the directory again.
    let _ = fs::remove_dir_all(root.path().join("a"));
    let cache = open_disks(root.path(), &all);
    assert_eq!(stored_of(&cache, 400).await, on_first);
    assert!(cache.store().problem().unwrap().contains("/a: "));
    assert!(!root.path().join("a").exists());
    assert_eq!(cache.disk_stats().limit_bytes, 320 * MIB);
}

#[tokio::test]
async fn a_returning_disk_does_not_bring_back_a_replaced_or_removed_object() {
    let root = root_with(&["a"]);
    let both = [("data", 16), ("a", 1 << 20)];
    let cache = open_disks(root.path(), &both);
    for n in 1..=3 {
        store(&cache, key(n), body(n)).await;
    }
    cache.forget(key(3)).await;
    cache.store().close().await;

    let cache = open_disks(root.path(), &both[..1]);
    store(&cache, key(1), b"newer".to_vec()).await;
    cache.store().close().await;

    let cache = open_disks(root.path(), &both);
    assert_eq!(stored_of(&cache, 4).await, [2]);
}

#[tokio::test]
async fn a_body_goes_to_a_disk_that_is_large_enough() {
    let root = root_with(&["a"]);
    let cache = open_disks(root.path(), &[("data", 16), ("a", 64)]);
    let disks = cache.store();
    let on_first = |length| {
        let is_first = |n: &usize| std::ptr::eq(disks.target(key(*n), length), disks.data_dir());
        (0..100).filter(is_first).count()
    };
    assert!(on_first(MIB) > 0);
    assert_eq!(on_first(13 * MIB), 0);
    assert_eq!(cache.object_bytes_max(), 48 * MIB);
}

#[tokio::test]
async fn a_stalled_disk_is_left_out_until_it_recovers() {
    let root = root_with(&["a"]);
    let cache = open_disks(root.path(), &[("data", 64), ("a", 64)]);
    let disks = cache.store();
    let mut targets = (0..).map(|n| (n, disks.target(key(n), 0)));
    let (n, volume) = targets
        .find(|(_, disk)| !std::ptr::eq(*disk, disks.data_dir()))
        .unwrap();
    let stall = volume.stall();
    assert!(volume.remove(KEY).await.is_err());
    assert!(disks.problem().unwrap().contains("stalled"));
    assert!(std::ptr::eq(disks.target(key(n), 0), disks.data_dir()));

    drop(stall);
    while volume.remove(KEY).await.is_err() {
        tokio::task::yield_now().await;
    }
    assert_eq!(disks.problem(), None);
}
