use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use settings::quantity::Span;

use super::{
    stored::{HISTORY_MAX, changes_of},
    *,
};

fn site(name: &str) -> Site {
    Site::new(name, &[&format!("{name}.test")], &["http://o.example.com"])
}

fn put(site: Site) -> SiteEdit {
    SiteEdit::put(site, "me".into())
}

fn delete(name: &str) -> SiteEdit {
    SiteEdit::delete(name.into(), "me".into())
}

struct Fixture {
    dir: tempfile::TempDir,
    now_ms: u64,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { dir, now_ms: 1_000 }
    }

    fn store(&self) -> Store {
        Store::embedded(&Path::new(self.dir.path()).join("store")).unwrap()
    }

    fn parts(&self, store: Store, me: &str, sites: &[&str]) -> SitesParts {
        SitesParts {
            store,
            me: me.parse().unwrap(),
            configured: sites.iter().map(|name| site(name)).collect(),
            private: None,
            secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
            version_before: 0,
            clock: Clock::fixed(UNIX_EPOCH + Duration::from_millis(self.now_ms)),
        }
    }

    async fn open(&self, sites: &[&str]) -> Sites {
        Sites::open(self.parts(self.store(), "cp", sites))
            .await
            .unwrap()
    }
}

/// Spawns the task that keeps `sites` in sync with the store.
fn spawn_sync(sites: &Sites) -> tokio::task::JoinHandle<()> {
    runtime::spawn(sites.clone().run())
}

async fn changed(sites: &Sites, edit: SiteEdit) -> SiteChangeResponse {
    sites
        .change(edit, Precondition::Anything, Members::default())
        .await
        .unwrap()
}

#[tokio::test]
async fn the_version_increases_only_when_the_file_changes() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.open(&[]).await.snapshot().version(), 0);
    for (now_ms, file, version) in [
        (1_000, &["a"][..], 1_000),
        (2_000, &["a"], 1_000),
        (2_000, &["a", "b"], 2_000),
        // The version of the site set still increases after the clock is set back.
        (500, &["b"], 2_001),
        (9_000, &["b"], 2_001),
        (500, &[], 2_002),
        (500, &[], 2_002),
    ] {
        fixture.now_ms = now_ms;
        let sites = fixture.open(file).await;
        assert_eq!(sites.snapshot().version(), version, "{file:?}");
        let now = sites.snapshot();
        let names: Vec<_> = now.records().filter_map(Record::name).collect();
        assert_eq!(names, if file.is_empty() { &["b"] } else { file });
    }
    // The new version also exceeds the one that a release without a store last published.
    let other = Fixture::new();
    let mut parts = other.parts(other.store(), "cp", &["a"]);
    parts.version_before = 5_000;
    assert_eq!(
        Sites::open(parts).await.unwrap().snapshot().version(),
        5_001
    );
}

#[tokio::test]
async fn a_file_without_sites_leaves_its_sites_to_the_api() {
    let fixture = Fixture::new();
    drop(fixture.open(&["a", "b", "c"]).await);
    let sites = fixture.open(&[]).await;
    let _task = spawn_sync(&sites);
    assert!(changed(&sites, delete("a")).await.changed);
    assert!(changed(&sites, put(site("b"))).await.changed);
    let now = sites.snapshot();
    let left = now
        .records()
        .map(|one| (one.name().unwrap(), one.is_orphan));
    assert_eq!(Vec::from_iter(left), [("b", false), ("c", true)]);
}

#[tokio::test]
async fn an_absent_allow_private_keeps_existing_origins_and_admits_no_new_ones() {
    let fixture = Fixture::new();
    let store = fixture.store();
    for (name, configured, is_admitted, is_served) in [
        ("a", Some(true), true, true),
        ("b", None, false, true),
        ("c", Some(false), false, false),
        ("d", None, false, false),
    ] {
        let mut parts = fixture.parts(store.clone(), "cp", &[]);
        parts.private = configured.map(PrivateOrigins::All);
        let sites = Sites::open(parts).await.unwrap();
        let task = spawn_sync(&sites);
        let edit = put(Site::new(
            name,
            &[&format!("{name}.test")],
            &["http://10.0.0.1"],
        ));
        let result = sites.change(edit, Precondition::Anything, Members::default());
        assert_eq!(result.await.is_ok(), is_admitted, "{name}");
        let first = sites.snapshot().map().sites()[0].clone();
        assert_eq!(first.private_origins.is_none(), is_served, "{name}");
        task.abort();
    }
}

#[tokio::test]
async fn a_change_survives_a_restart_with_its_history() {
    let fixture = Fixture::new();
    let sites = fixture.open(&["a"]).await;
    let task = spawn_sync(&sites);
    let first = changed(&sites, put(site("b"))).await;
    assert_eq!(
        (first.version, first.set_version, first.changed),
        (1_001, 1_001, true)
    );
    assert!(
        sites.snapshot().site("b").is_some(),
        "the new site is visible immediately"
    );
    let again = changed(&sites, put(site("b"))).await;
    assert_eq!(
        (again.version, again.changed, again.diff.len()),
        (1_001, false, 0)
    );
    let mut longer = site("b");
    longer.default_ttl = Span(Duration::from_secs(60));
    let second = changed(&sites, put(longer)).await;
    assert_eq!(second.diff[0].field, "default_ttl");
    changed(&sites, delete("b")).await;
    assert!(sites.snapshot().site("b").is_none());
    let back = sites
        .roll_back(
            "b",
            first.version,
            "you".into(),
            Precondition::Anything,
            Members::default(),
        )
        .await
        .unwrap();
    assert_eq!(sites.snapshot().site("b"), Some(&site("b")));
    let missing = sites
        .roll_back(
            "b",
            7,
            "you".into(),
            Precondition::Anything,
            Members::default(),
        )
        .await;
    assert!(missing.unwrap_err().to_string().contains("no version 7"));
    // The version that deleted the site has no site to restore.
    let deleted = sites.at_version("b", second.version + 1).await;
    assert!(deleted.is_err());

    task.abort();
    let _ = task.await;
    drop(sites);
    let sites = fixture.open(&["a"]).await;
    assert_eq!(sites.snapshot().version(), back.set_version);
    assert_eq!(sites.snapshot().site("b"), Some(&site("b")));
    let history = sites.history("b").await.unwrap().unwrap();
    let reported: Vec<_> = history
        .versions
        .iter()
        .map(|v| (v.version, v.action, v.by.as_str(), v.current))
        .collect();
    assert_eq!(
        reported,
        [
            (1_004, SiteAction::Rollback { to: 1_001 }, "you", true),
            (1_003, SiteAction::Delete, "me", false),
            (1_002, SiteAction::Put, "me", false),
            (1_001, SiteAction::Put, "me", false),
        ]
    );
    assert_eq!(sites.history("c").await.unwrap(), None);
    let of_file = sites.history("a").await.unwrap().unwrap();
    assert_eq!(of_file.in_file_of.as_deref(), Some("cp"));
    let refused = sites
        .change(delete("a"), Precondition::Anything, Members::default())
        .await;
    assert!(matches!(
        refused,
        Err(ChangeError::Refused(SiteRejection::InFile { .. }))
    ));
}

#[tokio::test]
async fn the_history_is_bounded() {
    let fixture = Fixture::new();
    let sites = fixture.open(&[]).await;
    let _task = spawn_sync(&sites);
    for n in 0..HISTORY_MAX as u64 + 5 {
        let mut site = site("a");
        site.default_ttl = Span(Duration::from_secs(n));
        changed(&sites, put(site)).await;
    }
    let history = sites.history("a").await.unwrap().unwrap();
    assert_eq!(history.versions.len(), HISTORY_MAX);
    assert!(history.versions[0].current);
    assert_eq!(history.versions.last().unwrap().version, 1_000 + 5);
}

#[tokio::test]
async fn two_control_planes_serialize_their_changes_and_agree() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let open = async |me| {
        Sites::open(fixture.parts(store.clone(), me, &["file"]))
            .await
            .unwrap()
    };
    // In an embedded store, another name would be a new host name, which takes over the sites of the file.
    let one = open("cp").await;
    let two = open("cp").await;
    assert_eq!(
        two.snapshot().version(),
        one.snapshot().version(),
        "the second file changes nothing"
    );
    let _tasks = [spawn_sync(&one), spawn_sync(&two)];
    let mut changing = tokio::task::JoinSet::new();
    for n in 0..20 {
        let sites = if n % 2 == 0 { one.clone() } else { two.clone() };
        changing.spawn(async move { changed(&sites, put(site(&format!("s{n}")))).await.version });
    }
    let mut versions = changing.join_all().await;
    versions.sort_unstable();
    versions.dedup();
    assert_eq!(versions.len(), 20, "every change has a version of its own");
    let newest = *versions.last().unwrap();
    for sites in [&one, &two] {
        let mut follow = sites.subscribe();
        let now = follow
            .wait_for(|now| now.version() == newest)
            .await
            .unwrap()
            .clone();
        assert_eq!(now.records().len(), 21);
    }
    assert_eq!(one.snapshot().json(), two.snapshot().json());
    // Of two changes that expect the same version, exactly one succeeds.
    let known = one.snapshot().record("s1").unwrap().version;
    let mut other = site("s1");
    other.default_ttl = Span(Duration::from_secs(5));
    let expected = Precondition::Versions(vec![known]);
    let (a, b) = tokio::join!(
        one.change(put(other), expected.clone(), Members::default()),
        two.change(delete("s1"), expected, Members::default()),
    );
    assert!(a.is_ok() != b.is_ok(), "{a:?} {b:?}");
    let lost = a.err().or_else(|| b.err()).unwrap();
    assert!(
        matches!(lost, ChangeError::Refused(SiteRejection::Outdated { .. })),
        "{lost}"
    );
}

#[tokio::test]
async fn a_local_change_builds_one_snapshot_that_matches_other_control_planes() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let open = async |me| {
        let parts = fixture.parts(store.clone(), me, &[]);
        Sites::open(parts).await.unwrap()
    };
    let one = open("cp-1").await;
    let two = open("cp-2").await;
    let _tasks = [spawn_sync(&one), spawn_sync(&two)];
    for (own, edit) in [
        (&one, put(site("a"))),
        (&two, put(site("b"))),
        (&one, delete("b")),
    ] {
        let version = changed(own, edit).await.set_version;
        let is_used = locked(&own.committing).is_none();
        assert!(is_used, "the validated snapshot is reused");
        for sites in [&one, &two] {
            let mut follow = sites.subscribe();
            let seen = follow.wait_for(|now| now.version() == version).await;
            assert!(seen.is_ok());
        }
        let one = one.snapshot();
        let two = two.snapshot();
        assert_eq!((one.json(), one.revision), (two.json(), two.revision));
        assert!(one.records().eq(two.records()));
    }
}

/// Validating and serializing ten thousand sites is slow.
#[tokio::test]
async fn a_remote_change_does_not_rebuild_unchanged_sites() {
    let fixture = Fixture::new();
    let store = fixture.store();
    let one = Sites::open(fixture.parts(store.clone(), "cp-1", &["a"]));
    let one = one.await.unwrap();
    let two = Sites::open(fixture.parts(store, "cp-2", &[]))
        .await
        .unwrap();
    let _tasks = [spawn_sync(&one), spawn_sync(&two)];
    let before = two.snapshot();
    let version = changed(&one, put(site("b"))).await.set_version;
    let mut follow = two.subscribe();
    let seen = follow.wait_for(|now| now.version() == version).await;
    let after = seen.unwrap().clone();
    let [known, _] = after.map().sites() else {
        panic!("{after:?}");
    };
    assert!(Arc::ptr_eq(known, &before.map().sites()[0]));
}

#[tokio::test]
async fn a_dry_run_validates_like_a_change_but_stores_nothing() {
    let fixture = Fixture::new();
    let sites = fixture.open(&["a"]).await;
    let before = sites.snapshot().version();
    let reported = sites
        .check(put(site("b")), Precondition::Absent, Members::default())
        .await
        .unwrap();
    assert_eq!(
        (reported.version, reported.set_version, reported.changed),
        (0, before, true)
    );
    assert!(!reported.diff.is_empty());
    let mut taken = site("b");
    taken.hosts = vec!["a.test".into()];
    let refused = sites
        .check(put(taken), Precondition::Anything, Members::default())
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("hosts"), "{refused}");
    assert_eq!(sites.snapshot().version(), before);
    assert_eq!(sites.history("b").await.unwrap(), None);
}

#[tokio::test]
async fn many_configured_sites_get_one_version_and_an_interrupted_start_is_repaired() {
    let fixture = Fixture::new();
    let names: Vec<_> = (0..150).map(|n| format!("s{n:03}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let sites = fixture.open(&names).await;
    assert_eq!(
        (sites.snapshot().version(), sites.snapshot().records().len()),
        (1_000, 150)
    );
    drop(sites);
    // Simulate a process that was killed after storing a site, but before storing the new version of the site set.
    let store = fixture.store();
    let record = Record::put(1_001, site("half"));
    store
        .commit(vec![], changes_of("half", &record))
        .await
        .unwrap();
    drop(store);
    let sites = fixture.open(&names).await;
    assert_eq!(
        sites.snapshot().version(),
        1_001,
        "different content needs a different version"
    );
    assert_eq!(sites.snapshot().records().len(), 151);
}

/// A process is killed while it writes a change that needs several commits.
#[tokio::test]
async fn an_interrupted_change_is_applied_completely_or_not_at_all() {
    use super::commit::{PENDING_KEY, STAGED_PREFIX};
    use crate::store::json;

    for (is_decided, count) in [(false, 0), (true, 100)] {
        let fixture = Fixture::new();
        let edit = |n| (put(site(&format!("s{n}"))), Precondition::Anything);
        let edits: Vec<_> = (0..100).map(edit).collect();
        let planned = plan(
            &Snapshot::default(),
            &edits,
            &ChangeContext::default(),
            900_000,
        )
        .unwrap();
        let prefix = format!("{STAGED_PREFIX}{}/", planned.head.hash);
        let staged = planned.changed.iter();
        let staged =
            staged.map(|(name, record)| Change::put(format!("{prefix}{name}"), json(record)));
        let mut changes: Vec<_> = staged.collect();
        if is_decided {
            changes.push(Change::put(PENDING_KEY, json(&planned.head)));
            changes.extend(changes_of("s0", &planned.changed["s0"]));
        }
        let store = fixture.store();
        store.commit(vec![], changes).await.unwrap();
        let sites = Sites::open(fixture.parts(store.clone(), "cp", &[]))
            .await
            .unwrap();
        assert_eq!(sites.snapshot().records().len(), count);

        // The next large change leaves nothing staged.
        let task = spawn_sync(&sites);
        sites
            .change_all((100..200).map(edit).collect(), Members::default())
            .await
            .unwrap();
        assert_eq!(sites.snapshot().records().len(), count + 100);
        assert_eq!(store.list_all(STAGED_PREFIX).await.unwrap().0, []);
        task.abort();
    }
}

#[tokio::test]
async fn startup_migrates_old_defaults_but_not_explicit_values() {
    let fixture = Fixture::new();
    let mut stored = site("a");
    stored.first_byte_timeout = Span(Duration::from_secs(15));
    // A record as written by the first preview release.
    let record = Record {
        defaults: 0,
        ..Record::put(900, stored.clone())
    };
    let store = fixture.store();
    store
        .commit(vec![], changes_of("a", &record))
        .await
        .unwrap();
    drop(store);
    let timeout = |sites: &Sites| sites.snapshot().site("a").unwrap().first_byte_timeout.0;
    let sites = fixture.open(&[]).await;
    assert_eq!(timeout(&sites), Duration::from_secs(60));
    let task = spawn_sync(&sites);
    changed(&sites, put(stored)).await;
    task.abort();
    let _ = task.await;
    drop(sites);
    let sites = fixture.open(&[]).await;
    assert_eq!(timeout(&sites), Duration::from_secs(15));
}

#[tokio::test]
async fn config_file_sites_that_conflict_with_the_registry_prevent_startup() {
    let fixture = Fixture::new();
    let sites = fixture.open(&[]).await;
    let task = spawn_sync(&sites);
    let mut taken = site("other");
    taken.hosts = vec!["a.test".into()];
    changed(&sites, put(taken)).await;
    task.abort();
    let _ = task.await;
    drop(sites);
    let error = Sites::open(fixture.parts(fixture.store(), "cp", &["a"]))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("\"a.test\" is also claimed by"),
        "{error}"
    );
}

#[tokio::test]
async fn api_sites_have_encrypted_secrets_and_no_private_origins() {
    let fixture = Fixture::new();
    let sites = fixture.open(&["file"]).await;
    let task = spawn_sync(&sites);
    let mut api = site("api");
    let header = r#"{"name": "X-Origin-Secret", "value": "s3cret"}"#;
    api.origin_header = Some(serde_json::from_str(header).unwrap());
    // An API request cannot set `private_origins`.
    api.private_origins = Some(PrivateOrigins::All(true));
    let reported = changed(&sites, put(api.clone())).await;
    assert!(
        reported.changed && !format!("{reported:?}").contains("s3cret"),
        "{reported:?}"
    );
    assert!(
        !changed(&sites, put(api)).await.changed,
        "the site is unchanged"
    );
    let json: serde_json::Value = serde_json::from_slice(&sites.snapshot().json()).unwrap();
    assert!(!json.to_string().contains("s3cret"), "{json}");
    let restrictions = json["sites"].as_array().unwrap().iter();
    let restrictions: Vec<_> = restrictions
        .map(|site| site.get("private_origins"))
        .collect();
    assert_eq!(
        restrictions,
        [Some(&serde_json::json!(false)), None],
        "the API site, then the file site"
    );
    task.abort();
}
