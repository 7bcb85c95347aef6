//! Tests of the behaviour that every store must have, run against the embedded store.

use std::{collections::BTreeMap, fs, path::Path};

use proptest::prelude::*;
use tokio::runtime::Runtime;

use super::*;
use crate::control::StartError;

fn open(dir: &Path) -> Store {
    Store::embedded(&dir.join("store")).unwrap()
}

fn keys(page: &Page) -> Vec<(&str, u64)> {
    let items = page.items.iter();
    items.map(|item| (&*item.key, item.revision)).collect()
}

async fn put(store: &Store, key: &str, value: &str) -> u64 {
    let change = Change::put(key, value.to_owned());
    match store.commit(vec![], vec![change]).await.unwrap() {
        CommitOutcome::At(revision) => revision,
        CommitOutcome::Conflict => panic!("an unconditional commit cannot conflict"),
    }
}

fn commit(revision: u64, changes: &[Change]) -> WatchEvent {
    WatchEvent::Commit {
        revision,
        changes: changes.to_vec(),
    }
}

#[tokio::test]
async fn commits_are_found_by_key_by_revision_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    assert_eq!(store.get("a/1").await.unwrap(), None);
    assert_eq!(store.list("a/", 10, None).await.unwrap(), Page::default());
    for (n, key) in ["a/2", "b/1", "a/1", "a/3", "a/2"].iter().enumerate() {
        assert_eq!(put(&store, key, &format!("v{n}")).await, n as u64 + 1);
    }
    let gone = vec![Change::delete("a/3"), Change::put("a/4", "v5")];
    let both = store.commit(vec![], gone).await.unwrap();
    assert_eq!(both, CommitOutcome::At(6));
    let mut store = Some(store);
    for _ in 0..2 {
        let store = store.take().unwrap_or_else(|| open(dir.path()));
        let item = store.get("a/2").await.unwrap().unwrap();
        assert_eq!((&item.value[..], item.revision), (&b"v4"[..], 5));
        assert_eq!(store.get("a/3").await.unwrap(), None);
        let all = store.list("a/", 10, None).await.unwrap();
        assert_eq!(keys(&all), [("a/1", 3), ("a/2", 5), ("a/4", 6)]);
        assert_eq!((all.revision, all.more), (6, false));
        let some = store.list("a/", 1, Some("a/1")).await.unwrap();
        assert_eq!((keys(&some), some.more), (vec![("a/2", 5)], true));
        let late = store.since("a/", 3, 10).await.unwrap();
        assert_eq!(keys(&late), [("a/2", 5), ("a/4", 6)]);
        let first = store.since("a/", 0, 1).await.unwrap();
        assert_eq!((keys(&first), first.more), (vec![("a/1", 3)], true));
        let none = store.since("a/", u64::MAX, 1).await.unwrap();
        assert_eq!((keys(&none), none.revision), (vec![], 6));
        assert_eq!(
            keys(&store.since("a/4", 0, 10).await.unwrap()),
            [("a/4", 6)]
        );
    }
}

#[tokio::test]
async fn a_watch_reports_all_commits_in_order_or_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    put(&store, "a/1", "x").await;
    let mut late = store.watch("a/", 1).await.unwrap();
    let mut again = store.watch("a/", 0).await.unwrap();
    put(&store, "b/1", "x").await;
    put(&store, "a/2", "x").await;
    let changes = vec![
        Change::delete("a/1"),
        Change::put("b/1", "y"),
        Change::put("a/1/2", ""),
    ];
    store.commit(vec![], changes.clone()).await.unwrap();
    let of_a = [changes[0].clone(), changes[2].clone()];
    assert_eq!(
        again.next().await,
        commit(1, &[Change::put("a/1", "x")]),
        "earlier commits are replayed"
    );
    for watch in [&mut late, &mut again] {
        assert_eq!(watch.next().await, commit(3, &[Change::put("a/2", "x")]));
        assert_eq!(watch.next().await, commit(4, &of_a));
    }
    // Deletions from before a restart are unknown, so a watch cannot start at a revision before the restart.
    drop((store, again));
    let store = open(dir.path());
    let mut old = store.watch("a/", 3).await.unwrap();
    assert_eq!(old.next().await, WatchEvent::Reset);
    assert_eq!(old.next().await, WatchEvent::Reset);
    let mut ahead = store.watch("a/", 5).await.unwrap();
    assert_eq!(ahead.next().await, WatchEvent::Reset);
    let mut now = store.watch("a/", 4).await.unwrap();
    put(&store, "a/1", "z").await;
    assert_eq!(now.next().await, commit(5, &[Change::put("a/1", "z")]));
    // The store that `late` was watching is closed.
    assert_eq!(late.next().await, WatchEvent::Reset);
}

#[tokio::test]
async fn a_watcher_that_falls_behind_gets_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut slow = store.watch("a/", 0).await.unwrap();
    let mut commits = tokio::task::JoinSet::new();
    for n in 0..WATCH_QUEUE_MAX + 10 {
        let store = store.clone();
        commits.spawn(async move { put(&store, &format!("a/{n}"), "x").await });
    }
    let mut revisions: Vec<_> = commits.join_all().await;
    revisions.sort_unstable();
    let all = 1..=WATCH_QUEUE_MAX as u64 + 10;
    assert!(
        revisions.into_iter().eq(all),
        "each commit has a revision of its own"
    );
    for n in 1..=WATCH_QUEUE_MAX as u64 {
        assert!(matches!(slow.next().await, WatchEvent::Commit { revision, .. } if revision == n));
    }
    assert_eq!(slow.next().await, WatchEvent::Reset);
    // A watch that starts before the retained commits is also reset.
    let mut old = store.watch("a/", 0).await.unwrap();
    assert_eq!(old.next().await, WatchEvent::Reset);
    let mut recent = store.watch("a/", 20).await.unwrap();
    assert!(matches!(
        recent.next().await,
        WatchEvent::Commit { revision: 21, .. }
    ));
}

#[tokio::test]
async fn requests_over_the_size_limits_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let large = "x".repeat(VALUE_BYTES_MAX + 1);
    let many: Vec<_> = (0..=COMMIT_MAX)
        .map(|n| Change::delete(format!("a/{n}")))
        .collect();
    for (changes, told) in [
        (vec![Change::put("a", "")], "family/rest"),
        (vec![Change::put("/a", "")], "family/rest"),
        (vec![Change::put("a/\0", "")], "family/rest"),
        (vec![Change::delete("a/".repeat(300))], "at most 512 bytes"),
        (vec![Change::put("a/1", large)], "more than 1048576"),
        (many, "at most 127"),
        (
            vec![Change::delete("a/1"), Change::put("a/1", "")],
            "changed twice",
        ),
        (
            (0..2)
                .map(|n| Change::put(format!("a/{n}"), "x".repeat(VALUE_BYTES_MAX)))
                .collect(),
            "more than 1310720",
        ),
    ] {
        match store.commit(vec![], changes).await {
            Err(StoreError::Refused(reason)) => assert!(reason.contains(told), "{reason}"),
            other => panic!("{told}: {other:?}"),
        }
    }
    assert!(store.list("a", 1, None).await.is_err());
    assert_eq!(store.list("a/", 1, None).await.unwrap().revision, 0);
}

#[tokio::test]
async fn a_page_is_limited_in_size_but_has_at_least_one_item() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let value = "x".repeat(VALUE_BYTES_MAX);
    for n in 0..6 {
        put(&store, &format!("a/{n}"), &value).await;
    }
    let page = store.list("a/", 10, None).await.unwrap();
    assert_eq!((page.items.len(), page.more), (3, true));
    let page = store.since("a/", 3, 10).await.unwrap();
    assert_eq!((page.items.len(), page.more), (3, false));
    assert_eq!(page.items[2].value, value);
    // Overwriting a value also removes its old parts.
    for (value, revision) in [("", 7), (&value[..20_000], 8), ("x", 9), (&value[..], 10)] {
        put(&store, "a/5", value).await;
        let item = store.get("a/5").await.unwrap().unwrap();
        assert_eq!((item.value.len(), item.revision), (value.len(), revision));
    }
    drop(store);
    let blobs = dir.path().join("store/blobs").read_dir().unwrap();
    assert_eq!(blobs.count(), 0, "no blob files, which sled does not sync");
    let item = open(dir.path()).get("a/5").await.unwrap().unwrap();
    assert_eq!(item.value, value);
}

#[test]
fn a_damaged_store_is_set_aside_and_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    for round in 0..3 {
        let store = open(dir.path());
        runtime.block_on(async {
            assert_eq!(store.list("a/", 1, None).await.unwrap().revision, 0);
            for n in 0..100 {
                put(&store, &format!("a/{n}"), "x").await;
            }
        });
        drop(store);
        // Opening waits until the previous instance has released the lock.
        drop(open(dir.path()));
        let file = dir.path().join("store");
        match round {
            // Corrupt sled's configuration file; sled would ignore one of up to eight bytes.
            0 => fs::write(file.join("conf"), "nonsense of some length").unwrap(),
            // Simulate three unfinished attempts to open the store, one byte each in the marker file.
            1 => fs::write(dir.path().join("store.opening"), "...").unwrap(),
            _ => {
                let bytes = fs::read(file.join("db")).unwrap();
                fs::write(file.join("db"), vec![0xa5; bytes.len()]).unwrap();
            }
        }
        drop(open(dir.path()));
        assert!(
            dir.path().join("store.damaged").is_dir(),
            "round {round}: nothing was set aside"
        );
        fs::remove_dir_all(dir.path().join("store.damaged")).unwrap();
    }
    // One or two unfinished attempts are tolerated: a process may be killed during startup.
    let store = open(dir.path());
    runtime.block_on(put(&store, "a/1", "x"));
    drop(store);
    fs::write(dir.path().join("store.opening"), "..").unwrap();
    let store = open(dir.path());
    let item = runtime.block_on(store.get("a/1")).unwrap();
    assert_eq!(item.unwrap().revision, 1);
}

#[test]
fn a_snapshot_truncated_by_a_full_disk_is_not_treated_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let store = open(dir.path());
    runtime.block_on(put(&store, "a/1", "x"));
    drop(store);
    drop(open(dir.path()));
    let cut_off = "store/snap.7FFFFFFFFFFFFFFF.generating";
    fs::write(dir.path().join(cut_off), "cut off").unwrap();
    let store = open(dir.path());
    let item = runtime.block_on(store.get("a/1")).unwrap();
    assert_eq!(item.unwrap().revision, 1);
}

/// Attempts a commit and returns the reason it is rejected.
async fn refusal(store: &Store) -> String {
    let change = vec![Change::put("a/refused", "x")];
    match store.commit(vec![], change).await {
        Err(StoreError::Failed(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_store_whose_files_vanish_refuses_changes_until_it_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let [files, aside] = ["store", "aside"].map(|name| dir.path().join(name));
    let store = open(dir.path());
    for n in 0..300 {
        put(&store, &format!("a/{n}"), &"x".repeat(40 * n)).await;
    }
    let mut watch = store.watch("a/", 300).await.unwrap();

    // The files are moved away and then restored.
    fs::rename(&files, &aside).unwrap();
    let reason = refusal(&store).await;
    assert!(reason.contains("is gone from the disk"), "{reason}");
    assert!(store.is_unavailable());
    assert_eq!(store.get("a/7").await.unwrap().unwrap().revision, 8);
    fs::rename(&aside, &files).unwrap();
    assert_eq!(put(&store, "a/back", "x").await, 301);

    // The files are deleted for good, and at first there is no directory for new ones.
    let all = store.list_all("a/").await.unwrap();
    fs::remove_dir_all(&files).unwrap();
    store.check_files(Some("no volume".into())).await;
    assert_eq!(refusal(&store).await, "no volume");
    assert!(!files.exists());
    store.check_files(None).await;
    assert_eq!(store.embedded_write_error(), None);
    assert_eq!(store.list_all("a/").await.unwrap(), all);
    assert_eq!(put(&store, "a/new", "x").await, 302);
    for (revision, key) in [(301, "a/back"), (302, "a/new")] {
        let told = commit(revision, &[Change::put(key, "x")]);
        assert_eq!(watch.next().await, told);
    }

    // A different store at the same path is not overwritten.
    let other = tempfile::tempdir().unwrap();
    put(&open(other.path()), "a/other", "x").await;
    fs::rename(&files, &aside).unwrap();
    fs::rename(other.path().join("store"), &files).unwrap();
    store.check_files(None).await;
    let reason = refusal(&store).await;
    assert!(reason.contains("holds another store now"), "{reason}");
    fs::remove_dir_all(&files).unwrap();
    store.check_files(None).await;
    assert_eq!(put(&store, "a/last", "x").await, 303);
    drop(store);
    let item = open(dir.path()).get("a/last").await.unwrap();
    assert_eq!(item.unwrap().revision, 303);
}

#[test]
fn an_unusable_store_path_is_rejected_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "").unwrap();
    let error = Store::embedded(&dir.path().join("file/store")).unwrap_err();
    let error = StartError::Store(error);
    assert!(error.to_string().starts_with("store: "), "{error}");
}

/// One commit in a generated history.
#[derive(Clone, Debug)]
struct Step {
    conditions: Vec<(u8, bool)>,
    changes: BTreeMap<u8, bool>,
    restart: bool,
}

fn step() -> impl Strategy<Value = Step> {
    (
        proptest::collection::vec((0_u8..6, any::<bool>()), 0..2),
        proptest::collection::btree_map(0_u8..6, any::<bool>(), 0..4),
        proptest::bool::weighted(0.1),
    )
        .prop_map(|(conditions, changes, restart)| Step {
            conditions,
            changes,
            restart,
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Compares the store with a model made of a map and a counter. About half the conditions hold.
    #[test]
    fn a_store_behaves_like_a_map(steps in proptest::collection::vec(step(), 1..30)) {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let mut store = open(dir.path());
        let (mut map, mut revision) = (BTreeMap::<String, u64>::new(), 0);
        let name = |n: &u8| format!("{}/{n}", if n.is_multiple_of(2) { "a" } else { "b" });
        for Step { conditions, changes, restart } in steps {
            if restart {
                drop(store);
                store = open(dir.path());
            }
            let known = |key: &str| map.get(key).copied().unwrap_or(0);
            let holds = conditions.iter().all(|(_, meant)| *meant);
            let conditions = conditions.iter().map(|(n, meant)| {
                let key = name(n);
                let at = known(&key) + u64::from(!meant);
                Condition::at(key, at)
            });
            let asked = changes.iter().map(|(n, put)| match put {
                true => Change::put(name(n), vec![*n; 3]),
                false => Change::delete(name(n)),
            });
            let done = runtime.block_on(store.commit(conditions.collect(), asked.collect())).unwrap();
            if !holds {
                prop_assert_eq!(done, CommitOutcome::Conflict);
                continue;
            }
            let changes_something =
                changes.iter().any(|(n, put)| *put || map.contains_key(&name(n)));
            revision += u64::from(changes_something);
            prop_assert_eq!(done, CommitOutcome::At(revision));
            for (n, put) in &changes {
                match put {
                    true => drop(map.insert(name(n), revision)),
                    false => drop(map.remove(&name(n))),
                }
            }
            let listed = runtime.block_on(store.list("a/", 10, None)).unwrap();
            let of_a = || map.iter().filter(|(key, _)| key.starts_with("a/"));
            let expected: Vec<_> = of_a().map(|(key, at)| (key.as_str(), *at)).collect();
            prop_assert_eq!(keys(&listed), expected);
            prop_assert_eq!(listed.revision, revision);
            let from = revision.saturating_sub(3);
            let late = runtime.block_on(store.since("a/", from, 10)).unwrap();
            let mut expected: Vec<_> =
                of_a().filter(|(_, at)| **at > from).map(|(key, at)| (key.as_str(), *at)).collect();
            expected.sort_by_key(|(key, at)| (*at, key.to_owned()));
            prop_assert_eq!(keys(&late), expected);
        }
    }
}
