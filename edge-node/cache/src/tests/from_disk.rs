//! Small objects that are read from disk.

use super::*;
use crate::{Source, entry::meta::Meta, store};

#[tokio::test]
async fn corrupt_disk_gives_a_miss_and_never_wrong_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    writing.write(Bytes::from(vec![b'a'; 5000])).await.unwrap();
    writing.commit().await;
    cache.store().close().await;
    drop(cache);
    for file in std::fs::read_dir(dir.path().join("segments")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(100)
            .position(|w| w.iter().all(|&b| b == b'a'))
        {
            bytes[at + 50] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
    let cache = open(dir.path(), 1 << 30);
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
    assert_eq!(cache.disk_stats().checksum_failures_total, 1);
}

/// Stores an object of 32 KiB on disk only, and fills the memory tier. Panics if the file system cannot report
/// whether data is in the page cache.
async fn on_disk_only(dir: &Path) -> (Cache, Vec<u8>) {
    let body = pattern(32 << 10);
    let cache = cache_with(dir, 1 << 20, &body).await;
    // A commit does not wait for the disk.
    let written = async {
        while !cache.store().contains(KEY) {
            tokio::task::yield_now().await;
        }
    };
    let deadline = Duration::from_secs(60);
    tokio::time::timeout(deadline, written).await.unwrap();
    cache.shared.memory.remove(KEY);
    fill_memory(&cache);
    let read = cache
        .store()
        .data_dir()
        .read_object_nonblocking(KEY, |_| true);
    assert!(
        read.is_some(),
        "the file system does not support RWF_NOWAIT"
    );
    (cache, body)
}

/// Fills the memory tier with objects that are never requested.
fn fill_memory(cache: &Cache) {
    for n in 0..400 {
        let body = Body::Whole(Bytes::from(vec![0; 4 << 10]));
        let key = Key(1000 + n);
        let entry = Entry::new(key, 1, plain().into_inner(), body, Provenance::Origin);
        cache
            .shared
            .memory
            .insert(key, Item::Entry(Arc::new(entry)));
    }
}

fn hot(cache: &Cache) -> Option<(Bytes, Source)> {
    let entry = cache.find_nonblocking(KEY, |_| HeaderMap::new(), NOW)?;
    cache.body(&entry)
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn body_in_the_page_cache_is_promoted_after_many_reads() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, body) = on_disk_only(dir.path()).await;
    let mut reads = 0;
    while reads < 100 {
        let (bytes, source) = hot(&cache).expect("the body is in the page cache");
        assert!(bytes == body);
        let entry = fresh(&cache).await;
        assert!(
            read(&entry, &cache).await.unwrap() == body,
            "the full lookup returns the same body"
        );
        if source == Source::Memory {
            break;
        }
        reads += 1;
    }
    assert!((40..90).contains(&reads), "{reads}");
    cache.forget(KEY).await;
    assert!(hot(&cache).is_none());
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn corruption_of_a_verified_body_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, body) = on_disk_only(dir.path()).await;
    for _ in 0..3 {
        assert!(hot(&cache).is_some_and(|(bytes, _)| bytes == body));
    }
    for segment in std::fs::read_dir(dir.path().join("segments")).unwrap() {
        let path = segment.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.len() - 100;
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
    }
    assert!(hot(&cache).is_none());
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
    assert_eq!(cache.disk_stats().checksum_failures_total, 1);
    assert!(hot(&cache).is_none());
}

/// Regression test: each hit on an object without variants counted twice, so it survived one turn of the ring too many.
#[tokio::test]
async fn a_hit_counts_once_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_with(dir.path(), 16 << 20, b"hit").await;
    cache.store().close().await;
    drop(cache);
    let cache = open(dir.path(), 1 << 30);
    assert_eq!(cache.store().data_dir().hits(KEY), Some(0));
    fresh(&cache).await;
    assert_eq!(cache.store().data_dir().hits(KEY), Some(1));
    assert!(hot(&cache).is_some());
    assert_eq!(cache.store().data_dir().hits(KEY), Some(2));
}

/// A head in memory is served only with its own body, even if another object has taken its key on disk.
#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn a_disk_backed_body_is_not_taken_for_that_of_another_object() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, _) = on_disk_only(dir.path()).await;
    assert!(hot(&cache).is_some());
    let entry = cache
        .find_nonblocking(KEY, |_| HeaderMap::new(), NOW)
        .unwrap();
    assert!(matches!(entry.body, Body::DiskBacked(_)));
    let store = cache.store();
    let other = store::new_object_id();
    let meta = Bytes::new();
    let body = store::Body::Inline(Bytes::from_static(b"x"));
    let append = store.data_dir().append_object(KEY, other, 0, meta, body);
    append.await.unwrap();
    assert!(cache.body(&entry).is_none());
}

#[tokio::test]
async fn a_small_body_on_disk_is_known_by_its_crc_and_has_a_hash_for_peers() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), u64::MAX);
    let body = Bytes::from(pattern(1000));
    let filler = cache.claim_absent(KEY, Instant::now()).unwrap();
    assert!(
        cache.claim_absent(KEY, Instant::now()).is_none(),
        "the key is already claimed"
    );
    let waiter = filler.follow();
    let head = plain().map(|head| Head {
        length: Some(1000),
        ..head
    });
    let meta = Meta::encode_small(&head, &body).unwrap();
    for (changed, expected) in [(None, true), (Some(0), false), (Some(999), false)] {
        let mut read = body.to_vec();
        changed.into_iter().for_each(|at: usize| read[at] ^= 1);
        assert_eq!(Meta::matches_body(&meta, &read), expected, "{changed:?}");
    }
    for cut in 0..meta.len() {
        // Decoding a truncated block must not panic.
        let _ = Meta::matches_body(&meta[..cut], &body);
        let _ = Meta::decode(&meta[..cut]);
    }
    assert!(!Meta::matches_body(&meta[..4], &body) && Meta::decode(&meta[..3]).is_none());

    filler
        .share_complete(head, Provenance::Origin, body.clone())
        .await;
    let FillOutcome::Shared(shared) = waiter.outcome().await else {
        panic!("expected a shared entry");
    };
    assert_eq!(read(&shared, &cache).await.unwrap(), body);
    assert!(
        cache.claim_absent(KEY, Instant::now()).is_none(),
        "the object is in memory"
    );
    cache.store().close().await;
    drop(cache);

    let cache = open(dir.path(), u64::MAX);
    assert!(
        cache.claim_absent(KEY, Instant::now()).is_none(),
        "the object is on disk"
    );
    let stored = cache.stored(KEY, &HeaderMap::new()).await.unwrap();
    assert_eq!(read(&stored, &cache).await.unwrap(), body);
    let manifest = stored.manifest().unwrap();
    assert_eq!(manifest.pieces, [*blake3::hash(&body).as_bytes()]);
    assert_eq!(manifest.length, 1000);
}
