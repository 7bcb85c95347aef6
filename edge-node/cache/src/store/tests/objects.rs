//! Objects that are stored, replaced, read and refused.

use super::*;

#[tokio::test]
async fn objects_are_stored_replaced_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    assert_eq!(get(&store, 1).await.unwrap(), None);
    put(&store, 1, 10, 5000).await.unwrap();
    put(&store, 2, 20, 0).await.unwrap();
    put_large(&store, 3, 30, 3, 100_000).await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap().unwrap(), small(10, 5000));
    assert_eq!(get(&store, 2).await.unwrap().unwrap(), small(0, 0));
    let whole = large(30, 3, 100_000);
    assert_eq!(get(&store, 3).await.unwrap().unwrap(), whole);
    assert_eq!(store.stats().objects, 3);

    put(&store, 1, 11, 70).await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap().unwrap(), small(11, 70));
    put_large(&store, 1, 12, 2, 10).await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap().unwrap(), large(12, 2, 10));
    put(&store, 1, 13, 7).await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap().unwrap(), small(13, 7));

    let removal = store.remove(key(1));
    assert!(
        !store.contains(key(1)),
        "the removal takes effect before it is awaited"
    );
    removal.await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap(), None);

    assert_eq!(store.digest_keys(), [key(2)]);
    assert_eq!(
        [2, 3].map(|n| store.flags(key(n))),
        [Some(IN_DIGEST), Some(0)]
    );
}

#[tokio::test]
async fn cold_read_of_a_small_object_triggers_read_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), 64 * MIB);
    for n in 0..3 {
        put(&store, n, n, 4_000).await.unwrap();
    }
    put(&store, 9, 9, 1 << 20).await.unwrap();
    let after = async |store: &Store, n| {
        assert!(get(store, n).await.unwrap().is_some());
        store.stats().read_aheads_total
    };
    // No read takes an hour, so every read counts as served from the page cache.
    store.cold_read = Duration::from_secs(3600);
    assert_eq!(after(&store, 0).await, 0);
    // With a threshold of zero, every read counts as a page cache miss.
    store.cold_read = Duration::ZERO;
    assert_eq!(after(&store, 1).await, 1);
    assert_eq!(
        after(&store, 9).await,
        1,
        "no read-ahead for a large object"
    );
    // Read-aheads are bounded, however many requests arrive.
    let slots = u32::try_from(READ_AHEADS_MAX).unwrap();
    let _taken = store.read_aheads.acquire_many(slots).await.unwrap();
    assert_eq!(after(&store, 2).await, 1, "all read-ahead slots are taken");
}

#[tokio::test]
async fn updating_metadata_keeps_the_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    let id = new_object_id();
    let piece = store.append_piece(id, 0, bytes_of(1, 100)).await.unwrap();
    for meta in ["first", "second"] {
        store
            .append_object(key(1), id, 0, meta.into(), Body::Pieces(1))
            .await
            .unwrap();
    }
    let read = store.read_object(key(1), Some).await.unwrap().unwrap();
    assert_eq!((&read.meta[..], read.object), (&b"second"[..], id));
    assert_eq!(store.pieces(id, 0..1).unwrap().len(), 1);
    let hash = small(1, 100);
    let body = store
        .read_piece(&piece, hash.as_bytes(), Vec::from)
        .await
        .unwrap();
    assert_eq!(body, bytes_of(1, 100));
    store.forget_pieces(id);
    assert!(store.pieces(id, 0..1).is_some(), "the object was committed");
}

#[tokio::test]
async fn failed_appends_report_their_reason() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    let id = new_object_id();
    let torn = |count| store.append_object(key(1), id, 0, Bytes::new(), Body::Pieces(count));
    assert!(matches!(torn(1).await, Err(AppendError::Torn)));
    assert!(matches!(torn(0).await, Err(AppendError::Torn)));
    assert!(matches!(torn(1 << 16).await, Err(AppendError::TooLarge)));
    store.append_piece(id, 1, bytes_of(1, 9)).await.unwrap();
    assert!(matches!(torn(2).await, Err(AppendError::Torn)));
    store.append_piece(id, 0, bytes_of(0, 9)).await.unwrap();
    store.forget_pieces(id);
    assert!(matches!(torn(2).await, Err(AppendError::Torn)));
    assert!(store.pieces(id, 0..1).is_none() && !store.contains(key(1)));
    let big = put(&store, 1, 1, RECORD_BYTES_MAX).await;
    assert!(matches!(big, Err(AppendError::TooLarge)));
    let far = store.append_piece(id, 1 << 16, Bytes::new()).await;
    assert!(matches!(far, Err(AppendError::TooLarge)));

    put(&store, 2, 2, 10).await.unwrap();
    store.close().await;
    assert!(matches!(
        put(&store, 3, 3, 10).await,
        Err(AppendError::Closed)
    ));
    assert!(matches!(
        store.remove(key(9)).await,
        Err(AppendError::Closed)
    ));
    assert_eq!(get(&store, 2).await.unwrap().unwrap(), small(2, 10));
    store.close().await;
}
