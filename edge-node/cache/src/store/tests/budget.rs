//! The budget on disk: eviction, the size of the index, and a disk that is full.

use std::{collections::HashSet, process::Command, sync::atomic::AtomicU64};

use super::*;

/// Allowed excess over the budget: the growth of the index between two measurements, and partly filled blocks.
const SLACK_BYTES: u64 = 4 << 20;

/// Writes objects of many sizes, `bytes` in all, from eight tasks. Returns the largest size of the directory.
async fn churn(store: &Store, dir: &Path, first: u64, bytes: u64, sizes: &'static [usize]) -> u64 {
    let next = Arc::new(AtomicU64::new(first));
    let written = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..8)
        .map(|_| {
            let store = store.clone();
            let next = Arc::clone(&next);
            let written = Arc::clone(&written);
            runtime::spawn(async move {
                while written.load(Relaxed) < bytes {
                    let n = next.fetch_add(1, Relaxed);
                    let len = sizes[usize::try_from(n).unwrap() % sizes.len()];
                    written.fetch_add(len as u64, Relaxed);
                    put(&store, n, n, len).await.unwrap();
                }
            })
        })
        .collect();
    let mut largest = 0;
    while !tasks.iter().all(tokio::task::JoinHandle::is_finished) {
        let dir = dir.to_owned();
        let du = runtime::task::spawn_blocking(move || index::bytes_on_disk(&dir));
        largest = largest.max(du.await.unwrap());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    for task in tasks {
        task.await.unwrap();
    }
    largest
}

#[tokio::test]
async fn the_oldest_objects_are_evicted_when_the_table_is_full() {
    let dir = tempfile::tempdir().unwrap();
    // The table has room for about 300 objects, and a segment for 100.
    let config = StoreConfig {
        table_bytes_max: 17_000,
        ..config(dir.path(), 64 * MIB)
    };
    let store = Store::open(&config, Arc::new(|_: &[Key]| {})).unwrap();
    for n in 0..800 {
        put(&store, n, n, 40_000).await.unwrap();
    }
    let objects = store.stats().objects;
    assert!((200..=410).contains(&objects), "{objects}");
    assert!(store.contains(key(799)) && !store.contains(key(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_is_bounded_whatever_the_sizes() {
    let mixed: &[usize] = &[100, 3000, 20_000, 1_000_000, 50];
    for (budget, sizes, turns) in [
        (16 * MIB, mixed, 10),
        (64 * MIB, mixed, 10),
        (16 * MIB, &[60], 1),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), budget);
        let largest = churn(&store, dir.path(), 0, turns * budget, sizes).await;
        assert!(largest <= budget + SLACK_BYTES, "{largest} of {budget}");
        assert!(
            largest > budget / 2,
            "the budget is used: {largest} of {budget}"
        );
        let stats = store.stats();
        assert!(stats.evicted_objects_total > 0 && stats.objects > 0);
        store.close().await;
        let du = index::bytes_on_disk(dir.path());
        assert!(du <= budget + SLACK_BYTES, "{du} of {budget}");
        // A smaller budget is enforced right after a restart.
        if budget > 16 * MIB {
            let store = open(dir.path(), 16 * MIB);
            churn(&store, dir.path(), 1 << 40, MIB, sizes).await;
            let du = index::bytes_on_disk(dir.path());
            assert!(du <= 16 * MIB + SLACK_BYTES, "{du}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_with_hits_survive_eviction_and_others_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let evicted = Arc::new(Mutex::new(HashSet::<Key>::new()));
    let recorded = Arc::clone(&evicted);
    let store = open_with_callback(
        dir.path(),
        32 * MIB,
        Arc::new(move |keys: &[Key]| locked(&recorded).extend(keys)),
    );
    for n in 0..20 {
        put(&store, n, n, 10_000).await.unwrap();
    }
    put_large(&store, 20, 20, 5, 100_000).await.unwrap();
    put_large(&store, 21, 21, 5, 100_000).await.unwrap();
    for turn in 0..6 {
        for n in (0..20).step_by(2).chain([20]) {
            store.touch(key(n));
        }
        churn(&store, dir.path(), 1000 * (turn + 1), 12 * MIB, &[200_000]).await;
    }
    for n in 0..20 {
        let body = get(&store, n).await.unwrap();
        let hot = n % 2 == 0;
        assert_eq!(body, hot.then(|| small(n, 10_000)), "{n}");
        assert_eq!(locked(&evicted).contains(&key(n)), !hot, "{n}");
    }
    assert_eq!(
        get(&store, 20).await.unwrap().unwrap(),
        large(20, 5, 100_000)
    );
    assert!(!store.contains(key(21)) && locked(&evicted).contains(&key(21)));
    let stats = store.stats();
    assert!(stats.reinserted_total >= 16, "{stats:?}");
    assert_eq!(stats.evicted_objects_total, locked(&evicted).len() as u64);
    assert_eq!(stats.rebuilds_total + stats.write_errors_total, 0);

    // The same objects are found after a restart, with and without an index.
    store.close().await;
    let copy = crashed_copy(dir.path());
    fs::remove_dir_all(index_dir(copy.path())).unwrap();
    for dir in [dir.path(), copy.path()] {
        let again = open(dir, 32 * MIB);
        assert_eq!(again.stats().objects, stats.objects);
        for n in (0..20).step_by(2) {
            assert_eq!(get(&again, n).await.unwrap().unwrap(), small(n, 10_000));
        }
        assert_eq!(
            get(&again, 20).await.unwrap().unwrap(),
            large(20, 5, 100_000)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_object_is_whole_or_absent() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 16 * MIB);
    let writer = runtime::spawn({
        let store = store.clone();
        async move {
            for n in 0..150 {
                // Eight pieces of 300 kB: an object spans two segments now and then.
                match put_large(&store, n % 10, n, 8, 300_000).await {
                    Ok(()) | Err(AppendError::Torn) => {}
                    Err(error) => panic!("{error}"),
                }
                store.touch(key(n % 4));
            }
        }
    });
    let mut read = 0;
    while !writer.is_finished() {
        for n in 0..10 {
            let offered = store.contains(key(n));
            let object = store.read_object(key(n), Some).await.unwrap();
            let Some(object) = object.filter(|_| offered) else {
                continue;
            };
            let Some(pieces) = store.pieces(object.object, 0..8) else {
                continue; // replaced or evicted since
            };
            for (piece, hash) in pieces.iter().zip(object.meta.as_chunks::<32>().0) {
                store.read_piece(piece, hash, drop).await.unwrap();
            }
            read += 1;
        }
    }
    writer.await.unwrap();
    assert!(read > 0);
    let whole = |store: &Store| {
        let store = store.clone();
        async move {
            let mut present = 0;
            for n in 0..10 {
                let body = get(&store, n).await.unwrap();
                assert_eq!(
                    body.is_some(),
                    store.contains(key(n)),
                    "object {n} is incomplete"
                );
                present += u64::from(body.is_some());
            }
            present
        }
    };
    let present = whole(&store).await;
    assert!(present > 0);
    store.close().await;
    let copy = crashed_copy(dir.path());
    fs::remove_dir_all(index_dir(copy.path())).unwrap();
    for dir in [dir.path(), copy.path()] {
        assert!(whole(&open(dir, 16 * MIB)).await > 0);
    }
}

#[tokio::test]
async fn compaction_shrinks_the_index_after_segments_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let mut index = index::Index::open(&path).unwrap();
    let entry = Entry {
        kind: Kind::Object,
        flags: 0,
        key: key(1),
        object: 1,
        index: 0,
        len: 100,
    };
    for segment in 1..=20 {
        index.append(segment, 0, &[entry; 40_000]).unwrap();
    }
    index.flush().unwrap();
    for segment in 1..20 {
        index.drop_segment(segment).unwrap();
    }
    let before = index.bytes_on_disk();
    assert!(index.compact().unwrap());
    let after = index.bytes_on_disk();
    assert!(after < before / 4, "{before} → {after}");
    assert!(!index.compact().unwrap());
    drop(index);
    let index = index::Index::open(&path).unwrap();
    assert_eq!(index.segment_after(0).unwrap(), Some(20));
    assert_eq!(index.image(20).unwrap().records.len(), 40_000);
    assert_eq!(index.image(20).unwrap().covered, 4_000_000);
}

/// A dedicated file system, unmounted on drop.
struct Mount(TempDir);

impl Mount {
    fn tmpfs(bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let done = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(dir.path())
            .status();
        assert!(done.unwrap().success(), "mounting needs root");
        Self(dir)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

/// Stores 80 MB of objects, numbered from `first` on, and checks that the last ten can be read.
async fn put_many(store: &Store, first: u64) -> StoreStats {
    let last = first + 400;
    for n in first..last {
        put(store, n, n, 200_000).await.unwrap();
    }
    for n in last - 10..last {
        let read = get(store, n).await.unwrap();
        assert_eq!(read, Some(small(n, 200_000)), "{n}");
    }
    assert!(!store.contains(key(first)));
    store.stats()
}

#[tokio::test]
#[ignore = "slow: mounts a file system"]
async fn on_a_full_disk_the_oldest_objects_make_room_for_new_ones() {
    let mount = Mount::tmpfs(64 * MIB);
    let [ballast, rest, dir] = ["ballast", "rest", "data"].map(|name| mount.0.path().join(name));
    fs::write(&ballast, vec![1; 16 << 20]).unwrap();
    let store = open(&dir, 256 * MIB);
    let stats = put_many(&store, 0).await;
    assert!(stats.limit_bytes < 48 * MIB, "{stats:?}");
    assert!(stats.disk_bytes > 24 * MIB, "{stats:?}");
    assert_eq!(stats.write_errors_total, 0);

    // Another program takes all remaining space at once. Then the store restarts on a full disk.
    fs::write(&rest, vec![1; 64 << 20]).unwrap_err();
    put_many(&store, 1000).await;
    drop(store);
    let store = open(&dir, 256 * MIB);
    put_many(&store, 2000).await;

    // The other files are removed, and the cache takes their space.
    fs::remove_file(&rest).unwrap();
    fs::remove_file(&ballast).unwrap();
    while store.stats().limit_bytes < 56 * MIB {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let more = put_many(&store, 3000).await;
    assert!(more.objects > stats.objects, "{more:?} after {stats:?}");
    store.close().await;
    drop(store);
    assert!(open(&dir, 256 * MIB).contains(key(3399)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_popular_object_of_several_segments_survives_eviction() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 48 * MIB);
    put_large(&store, 1, 1, 12, 1 << 20).await.unwrap();
    for turn in 1..=8 {
        store.touch(key(1));
        let largest = churn(&store, dir.path(), 1000 * turn, 12 * MIB, &[200_000]).await;
        assert!(largest <= 48 * MIB + SLACK_BYTES, "{largest}");
    }
    store.close().await;
    let store = open(dir.path(), 48 * MIB);
    assert_eq!(get(&store, 1).await.unwrap(), Some(large(1, 12, 1 << 20)));
    churn(&store, dir.path(), 10_000, 48 * MIB, &[200_000]).await;
    assert!(!store.contains(key(1)), "without hits, it is evicted");
}
