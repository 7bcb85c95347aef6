//! Fills, their waiters, and what is cached afterwards.

use futures_util::FutureExt as _;
use runtime::request_error::Kind;

use super::*;
use crate::tiers::hit_for_pass::HIT_FOR_PASS_TTL;

#[tokio::test]
async fn one_request_fills_others_wait_and_a_restart_keeps_the_object() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    let Lookup::Filling(second) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected the second request to wait for the fill");
    };
    let mut writing = filler.share(plain(), Provenance::Origin);
    writing.write(Bytes::from_static(b"hello ")).await.unwrap();
    let FillOutcome::Shared(entry) = second.outcome().await else {
        panic!("expected a shared entry")
    };
    let BodyReader::Stream(mut early) = entry.open(0..11, &cache).unwrap() else {
        panic!("expected a streaming body");
    };
    assert_eq!(
        early.next().await.unwrap().unwrap(),
        "hello ",
        "before the body is complete"
    );
    writing.write(Bytes::from_static(b"world")).await.unwrap();
    assert_eq!(early.next().await.unwrap().unwrap(), "world");
    writing.commit().await;
    assert!(early.next().await.is_none());
    let Lookup::Fresh(entry, _) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected a fresh entry")
    };
    assert_eq!(read(&entry, &cache).await.unwrap(), b"hello world");
    cache.store().close().await;
    drop((cache, entry, early));

    let cache = open(dir.path(), 1 << 30);
    let Lookup::Fresh(entry, _) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected a fresh entry after the restart")
    };
    assert_eq!(read(&entry, &cache).await.unwrap(), b"hello world");
    assert_eq!(
        cache.digest().version().seq,
        1,
        "objects on disk are listed in the digest again"
    );
}

#[tokio::test]
async fn a_body_over_the_limit_reaches_its_waiters_and_is_not_kept() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 2 * PIECE_BYTES as u64);
    let body = pattern(12 * PIECE_BYTES);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    let entry = writing.entry().clone();
    let cached = cache.clone();
    let follower = entry.open(0..u64::MAX, &cached).unwrap();
    let follower = runtime::spawn(async move {
        let mut all = Vec::new();
        let mut stream = follower.into_stream();
        while let Some(bytes) = stream.next().await {
            all.extend_from_slice(&bytes.unwrap());
        }
        all
    });
    for chunk in body.chunks(300_000) {
        writing.write(Bytes::copy_from_slice(chunk)).await.unwrap();
    }
    writing.commit().await;
    assert!(follower.await.unwrap() == body);
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

#[tokio::test]
async fn waiters_try_again_if_the_leader_leaves_before_the_fill_begins() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    let waiter = filler.follow();
    drop(filler);
    assert!(matches!(waiter.outcome().await, FillOutcome::Retry));
}

#[tokio::test]
async fn dropped_fill_fails_its_waiters() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    filler.set_reach(0);
    let waiter = filler.follow();
    drop(filler);
    let FillOutcome::Failed(error) = waiter.outcome().await else {
        panic!("expected a failed fill")
    };
    assert_eq!(error.kind, Kind::Internal);
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

#[tokio::test]
async fn truncated_body_is_an_error_and_is_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    writing
        .write(Bytes::from(pattern(2 * PIECE_BYTES + 5)))
        .await
        .unwrap();
    let entry = writing.entry().clone();
    writing.fail(BodyError::other("cut"));
    assert_eq!(read(&entry, &cache).await, Err(BodyError::other("cut")));
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

/// Returns the head for a body of `length` bytes with this SHA-256.
fn with_digest(digest: &str, length: usize) -> Admitted<Head> {
    let digest = format!("sha-256=:{digest}:");
    let headers = map(&[("cache-control", "max-age=60"), ("repr-digest", &digest)]);
    let length = Some(length as u64);
    admitted(headers, &HeaderMap::new()).map(|head| Head { length, ..head })
}

#[tokio::test]
async fn readers_never_get_the_end_of_a_body_with_a_wrong_digest() {
    for (end, is_right) in [("world", true), ("wormd", false)] {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), 1 << 30);
        let digest_head = with_digest("uU0nuZNNPgilLlLX2n2r+sSE7+N6U4DukIj3rOLvzek=", 11);
        let mut writing = filler(&cache).await.share(digest_head, Provenance::Origin);
        writing.start_digest_check();
        let entry = writing.entry().clone();
        writing.write(Bytes::from_static(b"hello ")).await.unwrap();
        writing.write(Bytes::from(end)).await.unwrap();
        assert_eq!(writing.length(), 11);
        let BodyReader::Stream(mut early) = entry.open(0..11, &cache).unwrap() else {
            panic!("expected a streaming body");
        };
        assert_eq!(early.next().await.unwrap().unwrap(), "hello ");
        assert_eq!(early.next().await.unwrap().unwrap(), end[..4]);
        let next = early.next().now_or_never();
        assert!(next.is_none(), "the last byte waits for the digest check");
        writing.commit().await;
        let last = early.next().await.unwrap();
        let found = lookup(&cache, &HeaderMap::new()).await;
        if is_right {
            assert!(last.unwrap() == "d" && matches!(found, Lookup::Fresh(..)))
        } else {
            assert!(last.is_err() && matches!(found, Lookup::Absent(_)))
        }
    }
}

#[tokio::test]
async fn a_body_ends_as_soon_as_it_is_longer_than_declared() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let digest_head = with_digest("uU0nuZNNPgilLlLX2n2r+sSE7+N6U4DukIj3rOLvzek=", 11);
    let mut writing = filler(&cache).await.share(digest_head, Provenance::Origin);
    writing.start_digest_check();
    writing.write("hello world".into()).await.unwrap();
    let more = writing.write("!".into()).await;
    assert!(matches!(more, Err(BodyError::Source(_))), "{more:?}");
}

/// When a body is fetched from several peers at once, it arrives as whole pieces in any order.
#[tokio::test]
async fn the_last_byte_is_withheld_until_the_digest_check_in_any_piece_order() {
    for length in [2 * PIECE_BYTES, 2 * PIECE_BYTES - 5] {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), 1 << 30);
        let body = pattern(length);
        let digest_head = with_digest("uU0nuZNNPgilLlLX2n2r+sSE7+N6U4DukIj3rOLvzek=", length);
        let mut writing = filler(&cache).await.share(digest_head, Provenance::Origin);
        writing.start_digest_check();
        let opened = writing.entry().open(0..length as u64, &cache);
        let mut early = opened.unwrap().into_stream();
        for (index, piece) in [(1, &body[PIECE_BYTES..]), (0, &body[..PIECE_BYTES])] {
            let hash = *blake3::hash(piece).as_bytes();
            let put = writing.put(index, Bytes::copy_from_slice(piece), hash);
            put.await.unwrap();
        }
        let mut got = 0;
        while got < length - 1 {
            got += early.next().await.unwrap().unwrap().len();
        }
        assert_eq!(got, length - 1);
        writing.commit().await;
        assert!(early.next().await.unwrap().is_err());
    }
}

#[tokio::test]
async fn a_digest_is_compared_over_all_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let body = pattern(2 * PIECE_BYTES + 5);
    let digest_head = with_digest("tZQPn8gK79SADJjLyyIA7Y+3eC1ITmgOCON9PkVWRbM=", body.len());
    let mut writing = filler(&cache).await.share(digest_head, Provenance::Origin);
    writing.start_digest_check();
    for chunk in body.chunks(300_000) {
        writing.write(Bytes::copy_from_slice(chunk)).await.unwrap();
    }
    writing.commit().await;
    let entry = fresh(&cache).await;
    assert!(read(&entry, &cache).await.unwrap() == body);
}

#[tokio::test]
async fn requests_for_a_key_that_cannot_be_shared_do_not_wait_for_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    let Lookup::Filling(other) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected a running fill")
    };
    filler.not_shared(true);
    assert!(matches!(other.outcome().await, FillOutcome::NotShared));
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Pass
    ));
    tokio::time::pause();
    tokio::time::advance(HIT_FOR_PASS_TTL).await;
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

#[tokio::test]
async fn object_removed_during_its_fill_does_not_reappear() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    cache.forget(KEY).await;
    writing.write(Bytes::from_static(b"old")).await.unwrap();
    writing.commit().await;
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
}

#[tokio::test]
async fn a_late_waiter_gets_the_outcome_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), u64::MAX);
    let filler = cache.claim_absent(KEY, Instant::now()).unwrap();
    filler.no_waiters().await;
    let first = filler.follow();
    let deserted = tokio::time::timeout(Duration::from_millis(10), filler.no_waiters());
    assert!(deserted.await.is_err(), "the fill has a waiter");
    assert!(!first.is_ready());
    let fill = filler.fill.clone();
    filler.retry_lookups();
    let late = fill.follow();
    assert!(first.is_ready() && late.is_ready());
    for waiter in [first, late] {
        assert!(matches!(waiter.outcome().await, FillOutcome::Retry));
    }
}

#[tokio::test]
async fn shield_level_of_a_fill_only_decreases() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    for (level, expected) in [(3, 3), (1, 1), (4, 1)] {
        filler.set_reach(level);
        assert_eq!(filler.follow().reach().await, Some(expected));
    }
}

#[tokio::test]
async fn a_private_response_for_a_new_key_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let filler = filler(&cache).await;
    let before = cache.disk_stats().disk_bytes;
    // A removal would wait for the disk's thread.
    assert!(futures_util::FutureExt::now_or_never(filler.forget_stored()).is_some());
    assert_eq!(cache.disk_stats().disk_bytes, before);
}
