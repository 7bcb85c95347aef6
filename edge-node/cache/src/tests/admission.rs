//! Which small objects go to disk, and when.

use super::*;
use crate::{store, tiers::ADMISSIONS_MAX};

/// Opens a cache whose ring of segments has just wrapped around.
async fn under_pressure(dir: &Path) -> Cache {
    let config = StoreConfig {
        dir: dir.to_owned(),
        disk_bytes_max: store::DISK_BYTES_MIN,
        table_bytes_max: u64::MAX,
        queue_bytes: usize::MAX,
        read_threads: 2,
    };
    let store = Store::open(&config, Arc::new(|_| {})).unwrap();
    let holdings = Arc::new(Mutex::new(Holdings::new(1)));
    let cache = Cache::new(Memory::new(16 << 20), store, holdings, 1 << 30);
    let body = Bytes::from(vec![0; PIECE_BYTES]);
    for n in 0..64 {
        let store = cache.store();
        let body = store::Body::Inline(body.clone());
        let key = Key::of(&[b"churn", &[n]]);
        let id = store::new_object_id();
        let append = store
            .data_dir()
            .append_object(key, id, 0, Bytes::new(), body);
        append.await.unwrap();
    }
    assert!(cache.store().data_dir().holds_back());
    cache
}

async fn fill(cache: &Cache, body: &'static str) {
    let mut writing = filler(cache).await.share(plain(), Provenance::Origin);
    writing
        .write(Bytes::from_static(body.as_bytes()))
        .await
        .unwrap();
    writing.commit().await;
}

#[tokio::test]
async fn under_pressure_objects_are_written_on_the_second_request() {
    let dir = tempfile::tempdir().unwrap();
    let cache = under_pressure(dir.path()).await;
    let before = cache.digest().version().seq;
    fill(&cache, "once").await;
    assert_eq!(cache.held_back(), 1);
    assert!(
        !cache.store().contains(KEY),
        "not written on the first request"
    );
    assert_eq!(
        cache.digest().version().seq,
        before,
        "not listed in the digest"
    );

    let entry = fresh(&cache).await;
    assert_eq!(read(&entry, &cache).await.unwrap(), b"once");
    // The write runs in the background; all slots are free again only when it is done.
    let _all = cache
        .shared
        .admission_slots
        .acquire_many(u32::try_from(ADMISSIONS_MAX).unwrap())
        .await
        .unwrap();
    assert!(
        cache.store().contains(KEY),
        "written after the second request"
    );
    assert_eq!(cache.digest().version().seq, before + 1);
}

#[tokio::test]
async fn invalidated_held_back_object_does_not_reappear() {
    let dir = tempfile::tempdir().unwrap();
    let cache = under_pressure(dir.path()).await;
    fill(&cache, "old").await;
    // A second request starts the disk write, and the object is invalidated while that write is in progress.
    let held = fresh(&cache).await;
    cache.forget(KEY).await;
    let all = u32::try_from(ADMISSIONS_MAX).unwrap();
    drop(
        cache
            .shared
            .admission_slots
            .acquire_many(all)
            .await
            .unwrap(),
    );
    drop(held);
    assert!(!cache.store().contains(KEY));
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

#[tokio::test]
async fn replacement_of_an_object_on_disk_is_written_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let cache = under_pressure(dir.path()).await;
    fill(&cache, "held back").await;
    fresh(&cache).await;
    let all = u32::try_from(ADMISSIONS_MAX).unwrap();
    drop(
        cache
            .shared
            .admission_slots
            .acquire_many(all)
            .await
            .unwrap(),
    );
    assert!(cache.store().contains(KEY));
    // The object has become stale, and the next response is a different one.
    let site = TestSite::default();
    let headers = HeaderMap::new();
    let ask = LookupRequest {
        key: KEY,
        recipient: &site.recipient("/", &headers),
        purge_check: &NoPurges,
        now_ms: NOW + 3_600_000,
    };
    let Lookup::Stale {
        role: FillRole::Fill(filler),
        ..
    } = cache.lookup(ask).await
    else {
        panic!("expected a stale entry")
    };
    let mut writing = filler.share(plain(), Provenance::Origin);
    writing.write(Bytes::from_static(b"newer")).await.unwrap();
    writing.commit().await;
    cache.shared.memory.remove(KEY);
    assert_eq!(read(&*fresh(&cache).await, &cache).await.unwrap(), b"newer");
    assert_eq!(cache.held_back(), 1);
}
