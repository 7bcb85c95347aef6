//! Startup: which data is recovered, and which errors prevent it.

use super::*;

#[tokio::test]
async fn the_cache_is_warm_after_a_close_a_drop_or_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), 64 * MIB);
    let headless = new_object_id();
    for round in 0..4 {
        for n in 0..200 {
            put(&store, n, n + round, 2000).await.unwrap();
        }
        put_large(&store, 1000 + round, round, 3, 50_000)
            .await
            .unwrap();
        store
            .append_piece(headless, 0, bytes_of(1, 10))
            .await
            .unwrap();
        put(&store, 500, 500, 10).await.unwrap();
        store.remove(key(500)).await.unwrap();
        store.remove(key(7)).await.unwrap();
        let copy;
        let mut path = dir.path();
        match round {
            0 => {
                store.close().await;
            }
            1 => {}
            2 => {
                copy = crashed_copy(dir.path());
                path = copy.path();
            }
            _ => {
                copy = crashed_copy(dir.path());
                fs::remove_dir_all(index_dir(copy.path())).unwrap();
                path = copy.path();
            }
        }
        drop(store);
        let again = open(path, 64 * MIB);
        assert_eq!(again.stats().objects, 200 + round);
        for n in (0..200).filter(|n| *n != 7) {
            assert_eq!(
                get(&again, n).await.unwrap().unwrap(),
                small(n + round, 2000)
            );
        }
        assert!(!again.contains(key(7)) && !again.contains(key(500)));
        for n in 0..=round {
            assert_eq!(
                get(&again, 1000 + n).await.unwrap().unwrap(),
                large(n, 3, 50_000)
            );
        }
        assert!(
            again.pieces(headless, 0..1).is_none(),
            "orphaned pieces are dropped"
        );
        assert_eq!(again.flags(key(3)), Some(IN_DIGEST));
        assert_eq!(again.stats().rebuilds_total, 0);
        again.close().await;
        drop(again);
        store = open(dir.path(), 64 * MIB);
    }
}

#[test]
fn an_unusable_or_foreign_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let refused = |path: &Path, budget| {
        Store::open(&config(path, budget), Arc::new(|_: &[Key]| {}))
            .err()
            .unwrap()
    };
    let file = dir.path().join("file");
    fs::write(&file, "x").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = refused(&path, 64 * MIB);
        assert!(matches!(error, OpenError::NotADirectory { .. }), "{error}");
        assert!(error.to_string().contains(path.to_str().unwrap()));
    }
    let data = dir.path().join("data");
    let small = refused(&data, MIB);
    assert!(matches!(small, OpenError::BudgetTooSmall { .. }), "{small}");
    let store = open(&data, 64 * MIB);
    let locked = refused(&data, 64 * MIB);
    assert!(matches!(locked, OpenError::Locked { .. }), "{locked}");
    drop(store);
    drop(open(&data, 64 * MIB));

    for (version, newer) in [("2\n", true), ("0", false), ("no number", false)] {
        fs::write(data.join("VERSION"), version).unwrap();
        let error = loop {
            match refused(&data, 64 * MIB) {
                OpenError::Locked { .. } => pause(),
                error => break error,
            }
        };
        assert_eq!(
            matches!(
                error,
                OpenError::NewerVersion {
                    found: 2,
                    known: 1,
                    ..
                }
            ),
            newer
        );
        assert_eq!(matches!(error, OpenError::BadVersion { .. }), !newer);
    }
}

#[tokio::test]
async fn many_restarts_do_not_accumulate_segment_files() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), 64 * MIB).close().await;
    let most = u32::try_from(segment_files_max(64 * MIB)).unwrap();
    for id in 1..=most + 50 {
        let mut record = Vec::new();
        let entry = Entry {
            kind: Kind::Object,
            flags: 0,
            key: key(u64::from(id)),
            object: 1,
            index: 0,
            len: 64,
        };
        encode_record(&entry, &[], &[], &mut record);
        let segment = Segment::create(&segments_dir(dir.path()), id).unwrap();
        segment.write(0, &record).unwrap();
    }
    let store = open(dir.path(), 64 * MIB);
    put(&store, 0, 0, 10).await.unwrap();
    assert!(segment_files(dir.path()).len() <= most as usize);
    assert!(!store.contains(key(1)) && store.contains(key(u64::from(most + 50))));
}

#[tokio::test]
async fn removal_during_a_disk_stall_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    put(&store, 1, 1, 1000).await.unwrap();
    let stall = store.stall();
    // Other writers have taken all slots in the queue.
    let mut slots = Vec::new();
    while slots.len() < QUEUE_BYTES.end() / QUEUE_RECORD_BYTES_MIN - 1 {
        match store.try_reserve(0) {
            Some(slot) => slots.push(slot),
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    let removed = store.remove(key(1)).await;
    assert!(matches!(removed, Err(AppendError::Stalled)), "{removed:?}");
    drop((slots, stall));
    store.close().await;
    drop(store);
    assert!(!open(dir.path(), 64 * MIB).contains(key(1)));
}
