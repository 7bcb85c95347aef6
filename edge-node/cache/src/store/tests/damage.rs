//! Damaged, lost and foreign files.

use std::os::unix::fs::FileExt;

use super::*;

#[tokio::test]
async fn a_damaged_index_is_rebuilt_from_the_segments() {
    let origin = tempfile::tempdir().unwrap();
    let store = open(origin.path(), 64 * MIB);
    for n in 0..3000 {
        put(&store, n, n, 300).await.unwrap();
    }
    put_large(&store, 5000, 5000, 4, 10_000).await.unwrap();
    store.remove(key(0)).await.unwrap();
    store.close().await;

    let scribble = |seed: u64| {
        move |index: &Path| {
            let db = fs::OpenOptions::new()
                .write(true)
                .open(index.join("db"))
                .unwrap();
            let len = db.metadata().unwrap().len();
            for n in 0..20 {
                let noise = bytes_of(seed * 100 + n, 108);
                let at = u64::from_le_bytes(noise[100..].try_into().unwrap()) % len;
                db.write_all_at(&noise[..100], at).unwrap();
            }
        }
    };
    type Damage = Box<dyn Fn(&Path)>;
    let mut damages: Vec<(&str, Damage)> = vec![
        (
            "cut",
            Box::new(|index| {
                let db = fs::OpenOptions::new()
                    .write(true)
                    .open(index.join("db"))
                    .unwrap();
                db.set_len(db.metadata().unwrap().len() / 2).unwrap();
            }),
        ),
        (
            "emptied",
            Box::new(|index| fs::write(index.join("db"), "").unwrap()),
        ),
        (
            "no conf",
            Box::new(|index| fs::remove_file(index.join("conf")).unwrap()),
        ),
        (
            "noise",
            Box::new(|index| {
                for name in ["db", "conf"] {
                    fs::write(index.join(name), bytes_of(1, 100_000)).unwrap();
                }
            }),
        ),
        (
            "a file",
            Box::new(|index| {
                fs::remove_dir_all(index).unwrap();
                fs::write(index, "not a directory").unwrap();
            }),
        ),
        ("gone", Box::new(|index| fs::remove_dir_all(index).unwrap())),
        (
            "died opening it",
            Box::new(|index| {
                fs::write(index.with_extension("opening"), "").unwrap();
            }),
        ),
    ];
    for seed in 0..8 {
        damages.push(("scribbled", Box::new(scribble(seed))));
    }
    for (what, damage) in damages {
        let dir = crashed_copy(origin.path());
        damage(&index_dir(dir.path()));
        let store = open(dir.path(), 64 * MIB);
        let rebuilds = store.stats().rebuilds_total;
        assert_eq!(
            damaged(dir.path(), "index.damaged-") as u64,
            rebuilds,
            "{what}"
        );
        if ["noise", "a file", "died opening it"].contains(&what) {
            assert_eq!(rebuilds, 1, "{what}");
        }
        for n in 1..3000 {
            assert_eq!(
                get(&store, n).await.unwrap().unwrap(),
                small(n, 300),
                "{what}"
            );
        }
        let whole = get(&store, 5000).await.unwrap().unwrap();
        assert_eq!(whole, large(5000, 4, 10_000), "{what}");
        assert!(!store.contains(key(0)), "{what}");
        // The new index is as good as the old one.
        put(&store, 0, 1, 10).await.unwrap();
        store.close().await;
        let store = open(dir.path(), 64 * MIB);
        assert_eq!(store.stats().rebuilds_total, 0, "{what}");
        assert_eq!(store.stats().objects, 3001, "{what}");
    }
}

#[tokio::test]
async fn only_a_few_damaged_files_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..5 {
        let store = open(dir.path(), 64 * MIB);
        assert_eq!(store.stats().rebuilds_total, u64::from(n > 0));
        put(&store, n, n, 10).await.unwrap();
        store.close().await;
        assert!(damaged(dir.path(), "index.damaged-") <= 2);
        fs::write(index_dir(dir.path()).join("conf"), bytes_of(n, 1000)).unwrap();
    }
    let store = open(dir.path(), 64 * MIB);
    assert_eq!(store.stats().objects, 5);
    assert_eq!(damaged(dir.path(), "index.damaged-"), 2);
    let du = index::bytes_on_disk(dir.path());
    assert!(store.stats().disk_bytes <= du && du < store.stats().disk_bytes + MIB);
}

#[tokio::test]
async fn corrupt_bodies_and_headers_give_read_errors() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    for n in 0..4 {
        put(&store, n, n, 1000).await.unwrap();
    }
    put_large(&store, 4, 40, 2, 1000).await.unwrap();
    let file = fs::OpenOptions::new()
        .write(true)
        .open(&segment_files(dir.path())[0])
        .unwrap();
    let record = HEADER_BYTES as u64 + 32 + 1000;
    file.write_all_at(b"scribbled", record + 500).unwrap(); // the body of 1
    file.write_all_at(b"scribbled", 2 * record + 10).unwrap(); // the header of 2
    file.write_all_at(b"scribbled", 4 * record + 500).unwrap(); // the first piece of 4
    for (n, corrupt) in [(0, false), (1, true), (2, true), (3, false), (4, true)] {
        let read = get(&store, n).await;
        assert_eq!(
            matches!(read, Err(ReadError::Corrupt)),
            corrupt,
            "{n}: {read:?}"
        );
    }
    assert_eq!(store.stats().checksum_failures_total, 3);
    file.set_len(3 * record).unwrap();
    assert!(matches!(get(&store, 3).await, Err(ReadError::Corrupt)));
    store.remove(key(1)).await.unwrap();
    assert_eq!(get(&store, 1).await.unwrap(), None);
}

#[tokio::test]
async fn lost_and_foreign_segments_do_not_prevent_startup() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), 64 * MIB);
    // 4 MiB segments; object 0 is in the first, then replaced in the second.
    for n in 0..30 {
        put(&store, n, n, 300_000).await.unwrap();
        if n == 20 {
            put(&store, 0, 777, 10).await.unwrap();
            put_large(&store, 100, 100, 20, 300_000).await.unwrap();
        }
    }
    store.close().await;
    drop(store);
    let files = segment_files(dir.path());
    assert!(files.len() >= 4);
    fs::remove_file(&files[1]).unwrap();
    fs::write(
        dir.path().join("segments/00000009.seg"),
        bytes_of(1, 10_000),
    )
    .unwrap();
    fs::write(dir.path().join("segments/00000010.seg"), "").unwrap();
    fs::write(dir.path().join("segments/notes.txt"), "hello").unwrap();
    fs::write(dir.path().join("segments/-0000011.seg"), "hello").unwrap();
    fs::create_dir(dir.path().join("segments/00000012.seg")).unwrap();

    let store = open(dir.path(), 64 * MIB);
    assert!(
        get(&store, 0).await.unwrap().is_none(),
        "a replaced object does not reappear"
    );
    assert!(
        !store.contains(key(100)),
        "an object with lost pieces is dropped"
    );
    let mut there = 0;
    for n in 1..30 {
        if let Some(body) = get(&store, n).await.unwrap() {
            assert_eq!(body, small(n, 300_000));
            there += 1;
        }
    }
    assert!((14..29).contains(&there), "{there}");
    assert_eq!(store.stats().objects, there);
    assert_eq!(damaged(dir.path(), "segment.damaged-"), 1);
    put(&store, 0, 5, 10).await.unwrap();
    assert_eq!(get(&store, 0).await.unwrap().unwrap(), small(5, 10));
}

#[tokio::test]
async fn a_truncated_record_ends_its_segment() {
    for cut in [1, 64, 3000] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), 64 * MIB);
        for n in 0..3 {
            put(&store, n, n, 5000).await.unwrap();
        }
        let copy = crashed_copy(dir.path());
        let path = segment_files(copy.path()).remove(0);
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() - cut).unwrap();
        for _ in 0..2 {
            let store = open(copy.path(), 64 * MIB);
            assert_eq!(store.stats().objects, 2);
            assert_eq!(get(&store, 1).await.unwrap().unwrap(), small(1, 5000));
            assert_eq!(get(&store, 2).await.unwrap(), None);
            store.close().await;
        }
    }
}
