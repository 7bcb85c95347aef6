//! Control plane stores: the embedded store and a real etcd behave the same.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::ensure;
use control_plane::store::{
    COMMIT_MAX, Change, CommitOutcome, Condition, EtcdConfig, Page, Store, StoreError,
    VALUE_BYTES_MAX, WATCH_QUEUE_MAX, WatchEvent,
};
use harness::{clients::client::Client, external::etcd::Etcd, nodes::process::eventually};
use http::Method;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use runtime::net::SystemNet;
use serde_json::json;

use crate::{SECOND, installed};

/// Timeout for a watch to report a commit. It may first wait for a request on a dead link.
const WATCH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

pub(crate) fn config(etcd: &Etcd, prefix: &str) -> EtcdConfig {
    EtcdConfig {
        members: etcd.members(),
        prefix: prefix.into(),
        name: "control".into(),
        user: None,
        tls: None,
        history: None,
    }
}

pub(crate) async fn connected(config: EtcdConfig) -> Store {
    Store::etcd(config, Arc::new(SystemNet)).await.unwrap()
}

/// Declares two tests for each `async fn(Store)`: on an empty embedded store, and on an empty etcd.
macro_rules! on_both_stores {
    ($($check:ident),+ $(,)?) => {$(
        mod $check {
            #[tokio::test(flavor = "multi_thread")]
            async fn embedded() {
                let dir = tempfile::tempdir().unwrap();
                super::$check(super::Store::embedded(&dir.path().join("store")).unwrap()).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
            async fn etcd() {
                let (_etcd, store) = super::shared_etcd().await;
                super::$check(store).await;
            }
        }
    )+};
}

on_both_stores!(
    committed_values_are_found_by_key_and_by_revision,
    a_commit_is_atomic_and_is_reported_as_a_whole,
    a_watch_reports_every_change_in_order_or_a_reset,
    pages_are_limited_in_size_and_invalid_commits_are_rejected,
    a_store_behaves_like_a_map,
);

/// Starts an etcd that holds keys under other prefixes, and returns an empty store in it.
async fn shared_etcd() -> (Etcd, Store) {
    let etcd = Etcd::start(&installed("etcd"), 1).await.unwrap();
    for foreign in ["geo", "geo-cdm/a/1", "geo-cdn", "geo-cdn0"] {
        let others = connected(config(&etcd, foreign)).await;
        put(&others, "a/1", "another's").await;
    }
    let store = connected(config(&etcd, "geo-cdn/")).await;
    (etcd, store)
}

pub(crate) async fn put(store: &Store, key: &str, value: &str) -> u64 {
    let change = Change::put(key, value.to_owned());
    match store.commit(vec![], vec![change]).await.unwrap() {
        CommitOutcome::At(revision) => revision,
        CommitOutcome::Conflict => panic!("an unconditional commit cannot conflict"),
    }
}

async fn revision(store: &Store) -> u64 {
    store.list("a/", 1, None).await.unwrap().revision
}

fn keys(page: &Page, base: u64) -> Vec<(&str, u64)> {
    let items = page.items.iter();
    items
        .map(|item| (&*item.key, item.revision - base))
        .collect()
}

pub(crate) fn commit(revision: u64, changes: &[Change]) -> WatchEvent {
    WatchEvent::Commit {
        revision,
        changes: changes.to_vec(),
    }
}

pub(crate) async fn next(watch: &mut control_plane::store::Watch) -> WatchEvent {
    let next = tokio::time::timeout(WATCH_TIMEOUT, watch.next()).await;
    next.expect("a watch event arrives in time")
}

async fn committed_values_are_found_by_key_and_by_revision(store: Store) {
    let base = revision(&store).await;
    assert_eq!(store.get("a/1").await.unwrap(), None);
    assert!(store.list("a/", 10, None).await.unwrap().items.is_empty());
    for (n, key) in ["a/2", "b/1", "a/1", "a/3", "a/2"].iter().enumerate() {
        let at = put(&store, key, &format!("v{n}")).await;
        assert_eq!(at, base + n as u64 + 1);
    }
    let both = vec![Change::delete("a/3"), Change::put("a/4", "v5")];
    let done = store.commit(vec![], both).await.unwrap();
    assert_eq!(done, CommitOutcome::At(base + 6));
    let item = store.get("a/2").await.unwrap().unwrap();
    assert_eq!((&item.value[..], item.revision), (&b"v4"[..], base + 5));
    assert_eq!(store.get("a/3").await.unwrap(), None);
    let all = store.list("a/", 10, None).await.unwrap();
    assert_eq!(keys(&all, base), [("a/1", 3), ("a/2", 5), ("a/4", 6)]);
    assert_eq!((all.revision, all.more), (base + 6, false));
    let exact = store.list("a/", 3, None).await.unwrap();
    assert_eq!((exact.items.len(), exact.more), (3, false));
    let some = store.list("a/", 1, Some("a/1")).await.unwrap();
    assert_eq!((keys(&some, base), some.more), (vec![("a/2", 5)], true));
    let late = store.since("a/", base + 3, 10).await.unwrap();
    assert_eq!(keys(&late, base), [("a/2", 5), ("a/4", 6)]);
    let first = store.since("a/", base, 1).await.unwrap();
    assert_eq!((keys(&first, base), first.more), (vec![("a/1", 3)], true));
    let two = store.since("a/", base, 3).await.unwrap();
    assert_eq!((two.items.len(), two.more), (3, false));
    let none = store.since("a/", u64::MAX, 1).await.unwrap();
    assert_eq!((none.items.len(), none.revision), (0, base + 6));
}

async fn a_commit_is_atomic_and_is_reported_as_a_whole(store: Store) {
    let first = put(&store, "a/1", "x").await;
    let change = || vec![Change::put("a/1", "y"), Change::put("a/2", "y")];
    for conditions in [
        vec![Condition::absent("a/1")],
        vec![Condition::at("a/1", first), Condition::at("a/2", first)],
        vec![Condition::at("a/1", first + 1)],
    ] {
        let conflict = store.commit(conditions, change()).await.unwrap();
        assert_eq!(conflict, CommitOutcome::Conflict);
    }
    assert_eq!(store.get("a/2").await.unwrap(), None);
    let holds = vec![Condition::at("a/1", first), Condition::absent("a/2")];
    let done = store.commit(holds, change()).await.unwrap();
    assert_eq!(done, CommitOutcome::At(first + 1));
    for changes in [vec![], vec![Change::delete("a/9")]] {
        let none = store.commit(vec![], changes).await.unwrap();
        assert_eq!(none, CommitOutcome::At(first + 1));
    }
    // A commit of the maximum size is never split across pages.
    let many: Vec<_> = (0..COMMIT_MAX)
        .map(|n| Change::put(format!("a/many/{n:03}"), "v"))
        .collect();
    let done = store.commit(vec![], many).await.unwrap();
    assert_eq!(done, CommitOutcome::At(first + 2));
    let page = store.since("a/many/", first, 1).await.unwrap();
    assert_eq!((page.items.len(), page.more), (COMMIT_MAX, false));
    put(&store, "a/many/one more", "v").await;
    let page = store.since("a/many/", first, 5).await.unwrap();
    assert_eq!((page.items.len(), page.more), (COMMIT_MAX, true));
    let again = store.since("a/many/", page.items[0].revision, 5).await;
    let again = again.unwrap();
    assert_eq!((again.items.len(), again.more), (1, false));
}

async fn a_watch_reports_every_change_in_order_or_a_reset(store: Store) {
    let base = revision(&store).await;
    put(&store, "a/1", "x").await;
    let mut late = store.watch("a/", base + 1).await.unwrap();
    let mut again = store.watch("a/", base).await.unwrap();
    put(&store, "b/1", "x").await;
    put(&store, "a/2", "x").await;
    let changes = vec![
        Change::delete("a/1"),
        Change::put("b/1", "y"),
        Change::put("a/1/2", ""),
    ];
    store.commit(vec![], changes.clone()).await.unwrap();
    let of_a = [changes[0].clone(), changes[2].clone()];
    let first = next(&mut again).await;
    assert_eq!(first, commit(base + 1, &[Change::put("a/1", "x")]));
    for watch in [&mut late, &mut again] {
        let second = next(watch).await;
        assert_eq!(second, commit(base + 3, &[Change::put("a/2", "x")]));
        assert_eq!(next(watch).await, commit(base + 4, &of_a));
    }
    let mut ahead = store.watch("a/", base + 1_000).await.unwrap();
    assert_eq!(next(&mut ahead).await, WatchEvent::Reset);

    let mut slow = store.watch("a/", base + 4).await.unwrap();
    let mut commits = tokio::task::JoinSet::new();
    for n in 0..WATCH_QUEUE_MAX + 10 {
        let store = store.clone();
        commits.spawn(async move { put(&store, &format!("a/{n}"), "x").await });
    }
    let mut revisions = commits.join_all().await;
    revisions.sort_unstable();
    let all = base + 5..base + 15 + WATCH_QUEUE_MAX as u64;
    assert!(
        revisions.into_iter().eq(all),
        "each commit has its own revision"
    );
    // etcd reports a commit some time after acknowledging it. Reading before that would make room in the queue.
    eventually("the watch's queue overflows", async || {
        ensure!(slow.has_ended(), "the watch is still open");
        Ok(())
    })
    .await
    .unwrap();
    for n in 0..WATCH_QUEUE_MAX as u64 {
        let reported = next(&mut slow).await;
        assert!(
            matches!(reported, WatchEvent::Commit { revision, .. } if revision == base + 5 + n),
            "{n}: {reported:?}"
        );
    }
    assert_eq!(next(&mut slow).await, WatchEvent::Reset);
}

async fn pages_are_limited_in_size_and_invalid_commits_are_rejected(store: Store) {
    let base = revision(&store).await;
    let large = "x".repeat(VALUE_BYTES_MAX);
    for n in 0..6 {
        put(&store, &format!("a/{n}"), &large).await;
    }
    let page = store.list("a/", 10, None).await.unwrap();
    assert!(page.more && (1..6).contains(&page.items.len()));
    let mut found = page.items;
    while found.len() < 6 {
        let after = found.last().unwrap().key.clone();
        let page = store.list("a/", 10, Some(&after)).await.unwrap();
        assert!(!page.items.is_empty() && page.items[0].value == large);
        found.extend(page.items);
    }
    let mut from = base;
    for _ in 0..6 {
        let page = store.since("a/", from, 1).await.unwrap();
        assert_eq!(page.items[0].value, large);
        from = page.items[0].revision;
    }
    // Many small values after the large ones come back in as few pages as possible.
    let small = (0..300).map(|n| Change::put(format!("a/small/{n:03}"), "v"));
    let small: Vec<_> = small.collect();
    for some in small.chunks(COMMIT_MAX) {
        store.commit(vec![], some.to_vec()).await.unwrap();
    }
    let page = store.list("a/small/", 299, None).await.unwrap();
    assert_eq!((page.items.len(), page.more), (299, true));
    for (changes, reported) in [
        (vec![Change::put("a", "")], "family/rest"),
        (vec![Change::put("a/1", large.clone() + "x")], "more than"),
        (
            vec![Change::delete("a/1"), Change::put("a/1", "")],
            "changed twice",
        ),
    ] {
        match store.commit(vec![], changes).await {
            Err(StoreError::Refused(reason)) => assert!(reason.contains(reported), "{reason}"),
            other => panic!("{reported}: {other:?}"),
        }
    }
}

/// Compares the store with a model made of a map and a counter. Some conditions are chosen to hold, others to fail.
async fn a_store_behaves_like_a_map(store: Store) {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut map = BTreeMap::<String, u64>::new();
    let mut at = revision(&store).await;
    let name = |n: u32| format!("{}/{n}", if n.is_multiple_of(2) { "a" } else { "b" });
    let mut watch = store.watch("a/", at).await.unwrap();
    for step in 0..200 {
        let should_hold = rng.random_bool(0.7);
        let conditions: Vec<_> = (0..rng.random_range(0..3))
            .map(|_| {
                let key = name(rng.random_range(0..6));
                let known = map.get(&key).copied().unwrap_or(0);
                Condition::at(key, known + u64::from(!should_hold))
            })
            .collect();
        let mut changes = BTreeMap::new();
        for _ in 0..rng.random_range(0..4) {
            changes.insert(name(rng.random_range(0..6)), rng.random_bool(0.6));
        }
        let requested: Vec<_> = (changes.iter())
            .map(|(key, put)| {
                if *put {
                    Change::put(key, step.to_string())
                } else {
                    Change::delete(key)
                }
            })
            .collect();
        let holds = should_hold || conditions.is_empty();
        let done = store.commit(conditions, requested.clone()).await.unwrap();
        if !holds {
            assert_eq!(done, CommitOutcome::Conflict, "seed {seed}, step {step}");
            continue;
        }
        let is_change = |(key, put): (&String, &bool)| *put || map.contains_key(key);
        let changed = changes.iter().any(is_change);
        at += u64::from(changed);
        assert_eq!(done, CommitOutcome::At(at), "seed {seed}, step {step}");
        let reported: Vec<_> = (requested.into_iter())
            .filter(|change| change.key().starts_with("a/"))
            .filter(|change| map.contains_key(change.key()) || matches!(change, Change::Put { .. }))
            .collect();
        for (key, put) in &changes {
            if *put {
                map.insert(key.clone(), at);
            } else {
                map.remove(key);
            }
        }
        while changed && !reported.is_empty() {
            let WatchEvent::Commit { revision, changes } = next(&mut watch).await else {
                panic!("seed {seed}, step {step}: the watch was reset");
            };
            // A watch may report the deletion of a missing key, even in a commit with no other change.
            if revision < at {
                let is_put = |change: &Change| matches!(change, Change::Put { .. });
                assert!(!changes.iter().any(is_put), "seed {seed}, step {step}");
                continue;
            }
            let news: Vec<_> = (changes.into_iter())
                .filter(|change| reported.contains(change))
                .collect();
            assert_eq!((revision, news), (at, reported), "seed {seed}, step {step}");
            break;
        }
        let listed = store.list("a/", 10, None).await.unwrap();
        let of_a = || map.iter().filter(|(key, _)| key.starts_with("a/"));
        let expected: Vec<_> = of_a().map(|(key, at)| (key.as_str(), *at)).collect();
        assert_eq!(keys(&listed, 0), expected, "seed {seed}, step {step}");
        assert_eq!(listed.revision, at, "seed {seed}, step {step}");
        let from = at.saturating_sub(3);
        let late = store.since("a/", from, 10).await.unwrap();
        let mut expected: Vec<_> = of_a()
            .filter(|(_, at)| **at > from)
            .map(|(key, at)| (key.as_str(), *at))
            .collect();
        expected.sort_by_key(|(key, at)| (*at, key.to_owned()));
        assert_eq!(keys(&late, 0), expected, "seed {seed}, step {step}");
    }
}

/// One of three members is killed at a time while two clients write and one watches.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn the_loss_of_an_etcd_member_loses_no_data_and_blocks_no_client() {
    let binary = installed("etcd");
    let mut etcd = Etcd::start(&binary, 3).await.unwrap();
    let store = connected(config(&etcd, "geo-cdn/")).await;
    let base = revision(&store).await;
    let mut watch = store.watch("a/", base).await.unwrap();
    let writing = |writer: usize, count: usize| {
        let store = store.clone();
        tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for n in 0..count {
                let key = format!("a/{writer}/{n}");
                let change = vec![Change::put(&key, "v")];
                let once = vec![Condition::absent(&key)];
                match store.commit(once, change).await {
                    Ok(CommitOutcome::At(revision)) => acknowledged.push((revision, key)),
                    // The commit may or may not have been applied.
                    Ok(CommitOutcome::Conflict) | Err(_) => {}
                }
                tokio::time::sleep(SECOND / 50).await;
            }
            acknowledged
        })
    };
    let writers = [writing(1, 400), writing(2, 400)];
    for member in [0, 1, 2] {
        // Real time: the writers keep running before, during and after each outage.
        tokio::time::sleep(SECOND).await;
        etcd.kill9(member).await.unwrap();
        tokio::time::sleep(SECOND).await;
        etcd.restart(member).await.unwrap();
    }
    let mut acknowledged = Vec::new();
    for writer in writers {
        let written = writer.await.unwrap();
        assert!(written.len() > 200, "only {} of 400", written.len());
        acknowledged.extend(written);
    }
    acknowledged.sort();
    let mut reported = Vec::new();
    while reported.last().map(|(revision, _)| *revision) < acknowledged.last().map(|(at, _)| *at) {
        match next(&mut watch).await {
            WatchEvent::Commit { revision, changes } => {
                reported.extend(changes.iter().map(|c| (revision, c.key().to_owned())));
            }
            WatchEvent::Reset => panic!("nothing was compacted"),
        }
    }
    assert!(reported.is_sorted(), "in order, none twice");
    for (revision, key) in acknowledged {
        let item = store.get(&key).await.unwrap().unwrap();
        assert_eq!(item.revision, revision);
        assert!(
            reported.contains(&(revision, key.clone())),
            "the watch missed {key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn compaction_resets_a_watch_and_an_unreachable_etcd_is_reported() {
    let binary = installed("etcd");
    let mut etcd = Etcd::start(&binary, 1).await.unwrap();
    let store = connected(config(&etcd, "geo-cdn/")).await;
    let first = put(&store, "a/1", "x").await;
    let last = put(&store, "a/1", "y").await;
    let url = format!("{}/v3/kv/compaction", etcd.client(0));
    let body = json!({"revision": last}).to_string();
    let client = Client::new();
    let sent = client.send(Method::POST, &url, &[], body.into()).await;
    assert_eq!(sent.unwrap().status, 200);
    let mut old = store.watch("a/", first - 1).await.unwrap();
    assert_eq!(next(&mut old).await, WatchEvent::Reset);
    let mut watch = store.watch("a/", last).await.unwrap();

    etcd.kill9(0).await.unwrap();
    let change = vec![Change::put("a/2", "z")];
    for failed in [
        store.commit(vec![], change).await.unwrap_err(),
        store.get("a/1").await.unwrap_err(),
        store.watch("a/", last).await.unwrap_err(),
    ] {
        let reported = failed.to_string();
        let member = &etcd.members()[0];
        assert!(
            reported.contains("etcd: ")
                && reported.contains(member)
                && reported.contains("reached"),
            "{reported}"
        );
    }
    etcd.restart(0).await.unwrap();
    let next_one = put(&store, "a/2", "z").await;
    // The watch resumes where it left off.
    let reported = next(&mut watch).await;
    assert_eq!(reported, commit(next_one, &[Change::put("a/2", "z")]));
}
