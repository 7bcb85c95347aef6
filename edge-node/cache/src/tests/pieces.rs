//! Bodies in pieces, in memory and on disk.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::tiers::BACKGROUND_REMOVALS_MAX;

#[tokio::test]
async fn large_body_is_the_same_for_readers_during_and_after_the_fill() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let body = pattern(9 * PIECE_BYTES + 12_345);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    let entry = writing.entry().clone();
    let early = entry.clone();
    let cached = cache.clone();
    let early = runtime::spawn(async move { read(&early, &cached).await });
    for chunk in body.chunks(100_000) {
        writing.write(Bytes::copy_from_slice(chunk)).await.unwrap();
    }
    let late = entry.clone();
    let cached = cache.clone();
    let late = runtime::spawn(async move { read(&late, &cached).await });
    writing.commit().await;
    assert!(early.await.unwrap().unwrap() == body);
    assert!(late.await.unwrap().unwrap() == body);
    let Lookup::Fresh(entry, _) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected a fresh entry")
    };
    assert!(matches!(entry.body, Body::Pieces { .. }));
    assert!(read(&entry, &cache).await.unwrap() == body);
}

#[tokio::test]
async fn large_bodies_reach_their_readers_without_spare_memory() {
    for (length, is_stored) in [
        (3 * PIECE_BYTES, false),
        (3 * PIECE_BYTES + 5, false),
        (3 * PIECE_BYTES + 5, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let cache = open(dir.path(), 1 << 30);
        let _taken = Vec::from_iter(std::iter::from_fn(|| cache.budget().fills.reserve(1 << 20)));
        let body = pattern(length);
        let length = Some(length as u64);
        let head = plain().map(|head| Head { length, ..head });
        let mut writing = filler(&cache).await.share(head, Provenance::Origin);
        writing.withhold_end();
        if !is_stored {
            writing.stop_storing();
        }
        let entry = writing.entry().clone();
        let (received, ()) = tokio::join!(
            read(&entry, &cache),
            writing.commit_with(body.clone().into())
        );
        assert!(received.unwrap() == body);
        assert_eq!(cache.store().contains(KEY), is_stored);
    }
}

#[tokio::test]
async fn large_body_reaches_its_readers_while_the_disk_is_stalled() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let body = pattern(12 * PIECE_BYTES + 12_345);
    let fetch = async || {
        let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
        let entry = writing.entry().clone();
        let cached = cache.clone();
        let reading = runtime::spawn(async move { read(&entry, &cached).await });
        for chunk in body.chunks(100_000) {
            writing.write(Bytes::copy_from_slice(chunk)).await.unwrap();
        }
        writing.commit().await;
        assert!(reading.await.unwrap().unwrap() == body);
    };
    let stall = cache.store().data_dir().stall();
    for _ in 0..2 {
        fetch().await;
        assert!(!cache.store().contains(KEY));
    }
    drop(stall);
    while cache.store().remove(KEY).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    fetch().await;
    assert!(read(&*fresh(&cache).await, &cache).await.unwrap() == body);
}

/// The object is gone at once, and the removal is written when the disk recovers.
#[tokio::test]
async fn removal_does_not_wait_for_a_stalled_disk() {
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_with(dir.path(), 16 << 20, b"old").await;
    let stall = cache.store().data_dir().stall();
    let removed = tokio::time::timeout(Duration::from_secs(2), cache.forget(KEY));
    removed.await.unwrap();
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
    drop(stall);
    cache.store().close().await;
    drop(cache);
    let cache = open(dir.path(), 1 << 30);
    assert!(!cache.store().contains(KEY));
}

#[tokio::test]
async fn a_removal_blocks_when_the_background_removal_limit_is_reached() {
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_with(dir.path(), 16 << 20, b"old").await;
    let all = u32::try_from(BACKGROUND_REMOVALS_MAX).unwrap();
    let others = cache.shared.removal_slots.acquire_many(all).await.unwrap();
    let stall = cache.store().data_dir().stall();
    let removed = tokio::time::timeout(Duration::from_secs(1), cache.forget(KEY));
    assert!(removed.await.is_err());
    drop((stall, others));
}

#[tokio::test]
async fn pieces_can_arrive_in_any_order_and_are_readable_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let body = pattern(7 * PIECE_BYTES + 12_345);
    let hash = |piece: &[u8]| *blake3::hash(piece).as_bytes();
    assert!(cache.growing_entry(KEY).is_none());
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    let entry = writing.entry().clone();
    let cached = cache.clone();
    let reading = runtime::spawn(async move { read(&entry, &cached).await });
    let (entry, growing) = cache.growing_entry(KEY).unwrap();
    assert_eq!(entry.object, writing.entry().object);
    // Write the first piece as a stream, and the others as whole pieces.
    let (first, others) = body.split_at(PIECE_BYTES);
    writing.write(Bytes::copy_from_slice(first)).await.unwrap();
    let others: Vec<_> = (1..).zip(others.chunks(PIECE_BYTES)).collect();
    for at in [6, 1, 0, 4, 2, 3, 5] {
        let (index, piece) = others[at];
        let bytes = Bytes::copy_from_slice(piece);
        writing.put(index, bytes, hash(piece)).await.unwrap();
        assert_eq!(growing.piece_hash(index).await.unwrap(), hash(piece));
        assert!(cache.piece_of(&growing, index).await.unwrap() == piece);
    }
    assert_eq!(writing.length(), body.len() as u64);
    writing.commit().await;
    assert!(reading.await.unwrap().unwrap() == body);
    let (last, piece) = others[6];
    assert_eq!(growing.piece_hash(last).await.unwrap(), hash(piece));
    assert_eq!(growing.piece_hash(8).await, Err(BodyError::Gone));
    let Lookup::Fresh(entry, _) = lookup(&cache, &HeaderMap::new()).await else {
        panic!("expected a fresh entry")
    };
    assert!(read(&entry, &cache).await.unwrap() == body);
    assert_eq!(entry.manifest().unwrap().pieces.len(), 8);
}

#[tokio::test]
async fn a_large_body_is_read_from_disk_once_and_then_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let body = pattern(32 * PIECE_BYTES);
    let cache = cache_with(dir.path(), 256 << 20, &body).await;
    for _ in 0..3 {
        assert!(read(&*fresh(&cache).await, &cache).await.unwrap() == body);
    }
    assert_eq!(
        cache.disk_stats().read_bytes_total,
        0,
        "new pieces are still in memory"
    );
    cache.store().close().await;
    drop(cache);

    let cache = open_with(dir.path(), 256 << 20, 1 << 30);
    assert!(read(&*fresh(&cache).await, &cache).await.unwrap() == body);
    let once = cache.disk_stats().read_bytes_total;
    assert!(once >= body.len() as u64, "{once}");
    let entry = fresh(&cache).await;
    for _ in 0..3 {
        assert!(read(&entry, &cache).await.unwrap() == body);
    }
    let piece = PIECE_BYTES as u64;
    for range in [
        0..1,
        piece - 1..piece + 1,
        5 * piece..6 * piece,
        7..31 * piece,
    ] {
        let mut all = Vec::new();
        let mut stream = entry.open(range.clone(), &cache).unwrap().into_stream();
        while let Some(bytes) = stream.next().await {
            all.extend_from_slice(&bytes.unwrap());
        }
        let wanted = range.start as usize..range.end as usize;
        assert!(all == body[wanted], "{range:?}");
    }
    assert_eq!(cache.disk_stats().read_bytes_total, once);
}

#[tokio::test]
async fn removing_an_object_removes_its_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let body = pattern(8 * PIECE_BYTES);
    let cache = cache_with(dir.path(), 64 << 20, &body).await;
    let entry = fresh(&cache).await;
    let usage = cache.memory_usage();
    assert!(usage.bytes > body.len() as u64, "{}", usage.bytes);
    assert_eq!(usage.objects, 1, "pieces are not objects");
    cache.forget(KEY).await;
    let usage = cache.memory_usage();
    assert_eq!((usage.bytes, usage.objects), (0, 0));
    assert_eq!(read(&entry, &cache).await, Err(BodyError::Gone));

    // An aborted fill leaves no pieces behind either.
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    writing.write(body.into()).await.unwrap();
    writing.fail(BodyError::other("cut"));
    assert_eq!(cache.memory_usage().bytes, 0);
}

#[tokio::test]
async fn object_lost_on_disk_serves_only_ranges_within_a_piece_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let body = pattern(3 * PIECE_BYTES);
    let cache = cache_with(dir.path(), 64 << 20, &body).await;
    let entry = fresh(&cache).await;
    // Simulate the eviction of the object's segment: it is gone from disk, but still in memory.
    cache.store().remove(KEY).await.unwrap();
    assert_eq!(read(&entry, &cache).await, Err(BodyError::Gone));
    let Ok(BodyReader::Whole(part)) = entry.open(10..20, &cache) else {
        panic!("expected the range from the piece in memory")
    };
    assert_eq!(part, body[10..20]);
}

/// Frequently requested small objects stay in memory during one scan of a file many times the size of the tier.
#[test]
fn reading_a_large_file_does_not_evict_small_objects() {
    const SMALL: u64 = 4_000;
    const PIECES: u32 = 4_096;
    let memory = Memory::new(128 << 20);
    let piece = Bytes::from(vec![0; PIECE_BYTES]);
    let small = |n: u64| {
        let body = Body::Whole(piece.slice(..4096));
        let entry = Entry::new(
            Key(n.into()),
            n,
            plain().into_inner(),
            body,
            Provenance::Origin,
        );
        Item::Entry(Arc::new(entry))
    };
    let mut requests = 0;
    let mut hits = 0;
    for index in 0..PIECES {
        memory.insert_piece(u64::MAX, index, piece.clone());
        for n in 0..20 {
            // Request each small object once per 200 scanned pieces, which is more data than the memory tier holds.
            let n = (u64::from(index) * 20 + n) % SMALL;
            let found = memory.find(Key(n.into())).is_some();
            if !found {
                memory.insert(Key(n.into()), small(n));
            }
            if index > PIECES / 2 {
                requests += 1;
                hits += u32::from(found);
            }
        }
    }
    assert!(hits * 100 >= requests * 99, "{hits} of {requests}");
}

#[tokio::test]
async fn a_body_can_be_read_in_small_chunks() {
    const PART_MAX: usize = 64 << 10;
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let body = pattern(2 * PIECE_BYTES + 12_345);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    let growing = writing.entry().clone();
    writing.write(body.clone().into()).await.unwrap();
    writing.commit().await;
    let stored = fresh(&cache).await;
    let length = body.len() as u64;
    let piece = PIECE_BYTES as u64;
    for entry in [&*growing, &*stored] {
        for range in [
            0..length,
            1..2,
            piece - 7..piece + 100_000,
            2 * piece..length,
        ] {
            let mut all = Vec::new();
            let from_disk = Arc::default();
            let reading = entry.open_on_demand(range.clone(), &cache, &from_disk);
            let mut stream = reading.unwrap().into_stream();
            while let Some(part) = stream.next().await {
                let part = part.unwrap();
                assert!(part.len() <= PART_MAX, "{}", part.len());
                all.extend_from_slice(&part);
            }
            let wanted = range.start as usize..range.end as usize;
            assert!(all == body[wanted], "{range:?}");
        }
    }
}

/// Regression test: pieces from memory were counted as read from disk.
#[tokio::test]
async fn pieces_from_memory_are_not_counted_as_read_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    let body = pattern(4 * PIECE_BYTES);
    let cache = cache_with(dir.path(), 64 << 20, &body).await;
    cache.store().close().await;
    drop(cache);
    let cache = open_with(dir.path(), 64 << 20, 1 << 30);
    let entry = fresh(&cache).await;
    let piece = PIECE_BYTES as u64;
    for (range, expected) in [(10..2 * piece, 2 * piece - 10), (0..3 * piece, piece)] {
        let from_disk = Arc::new(AtomicU64::new(0));
        let reading = entry.open_counted(range, &cache, &from_disk).unwrap();
        let mut stream = reading.into_stream();
        while let Some(bytes) = stream.next().await {
            bytes.unwrap();
        }
        assert_eq!(from_disk.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test]
async fn readers_beyond_the_budget_hold_small_chunks_and_read_the_disk_twice_at_most() {
    let dir = tempfile::tempdir().unwrap();
    let body = pattern(3 * PIECE_BYTES + 5);
    // The tier is too small for pieces, and its budget is enough for one reader.
    let cache = cache_with(dir.path(), 1 << 20, &body).await;
    let entry = fresh(&cache).await;
    let open = || {
        entry
            .open(7..body.len() as u64, &cache)
            .unwrap()
            .into_stream()
    };
    let mut first = open();
    assert_eq!(first.next().await.unwrap().unwrap().len(), PIECE_BYTES - 7);

    let before = cache.disk_stats().read_bytes_total;
    let chunks: Vec<_> = open().map(Result::unwrap).collect().await;
    assert!(chunks.iter().all(|chunk| chunk.len() <= 64 << 10));
    assert!(chunks.concat() == body[7..]);
    // The first reader may finish reading ahead meanwhile.
    let read = cache.disk_stats().read_bytes_total - before;
    assert!(read < 2 * body.len() as u64 + (2 << 20), "{read}");

    drop(first);
    assert_eq!(open().next().await.unwrap().unwrap().len(), PIECE_BYTES - 7);
}

#[tokio::test]
async fn a_slow_reader_of_a_miss_reads_the_disk_twice_at_most() {
    let dir = tempfile::tempdir().unwrap();
    // The tier is too small for pieces.
    let cache = open_with(dir.path(), 1 << 20, 1 << 30);
    let body = pattern(3 * PIECE_BYTES + 5);
    let length = body.len() as u64;
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    let reading = (writing.entry()).open_on_demand(7..length, &cache, &Arc::default());
    writing.write(body.clone().into()).await.unwrap();
    writing.commit().await;

    let chunks = reading.unwrap().into_stream().map(Result::unwrap);
    assert!(chunks.collect::<Vec<_>>().await.concat() == body[7..]);
    let read = cache.disk_stats().read_bytes_total;
    assert!((length..3 * length).contains(&read), "{read}");
}

#[tokio::test]
async fn a_chunk_that_is_damaged_after_its_piece_was_verified_is_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_with(dir.path(), 1 << 20, &pattern(2 * PIECE_BYTES)).await;
    let entry = fresh(&cache).await;
    let reading = entry.open_on_demand(0..PIECE_BYTES as u64, &cache, &Arc::default());
    let mut stream = reading.unwrap().into_stream();
    stream.next().await.unwrap().unwrap();
    let segment = dir.path().join(store::SEGMENTS).join("00000001.seg");
    let length = std::fs::metadata(&segment).unwrap().len();
    std::fs::write(segment, vec![0; length as usize]).unwrap();
    assert!(stream.next().await.unwrap().is_err());
    assert!(!cache.store().contains(KEY));
}
