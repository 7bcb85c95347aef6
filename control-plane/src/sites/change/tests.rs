use super::*;

const NOW_MS: u64 = 1_700_000_000_000;

fn site(name: &str, origin: &str) -> Site {
    Site::new(name, &[&format!("{name}.test")], &[origin])
}

fn put(site: Site) -> SiteEdit {
    SiteEdit::put(site, "me".into())
}

fn delete(name: &str) -> SiteEdit {
    SiteEdit::delete(name.into(), "me".into())
}

fn context(nodes: &[&str]) -> ChangeContext {
    ChangeContext {
        private: PrivateOrigins::All(false),
        members: Members {
            urls: nodes.iter().map(|&node| node.to_owned()).collect(),
            older: Vec::new(),
        },
        ..ChangeContext::default()
    }
}

fn planned(
    before: &Snapshot,
    edit: &SiteEdit,
    expected: &Precondition,
) -> Result<PlannedChange, SiteRejection> {
    let conditional = (edit.clone(), expected.clone());
    plan(before, &[conditional], &context(&[]), NOW_MS)
}

fn with(sites: &[Site]) -> Snapshot {
    let mut all = Snapshot::default();
    for site in sites {
        all = planned(&all, &put(site.clone()), &Precondition::Anything)
            .unwrap()
            .after;
    }
    all
}

#[test]
fn only_real_changes_get_a_new_version() {
    let a = site("a", "http://o.example.com");
    let one = with(std::slice::from_ref(&a));
    assert_eq!(
        (one.version(), one.record("a").unwrap().version),
        (NOW_MS, NOW_MS)
    );
    let again = planned(&one, &put(a), &Precondition::Anything).unwrap();
    assert!(again.changed.is_empty() && again.after.version() == one.version());
    let is_shared = std::ptr::eq(again.after.map(), one.map());
    assert!(is_shared, "a check of a few sites does not copy thousands");
    let two = planned(
        &one,
        &put(site("b", "http://o.example.com")),
        &Precondition::Absent,
    )
    .unwrap();
    assert_eq!(two.after.version(), one.version() + 1);
    assert_eq!(two.after.record("a").unwrap().version, one.version());
    let gone = planned(&two.after, &delete("a"), &Precondition::Present).unwrap();
    assert!(gone.after.site("a").is_none() && gone.after.site("b").is_some());
    assert_eq!(gone.changed["a"].site, None);
    assert_eq!(gone.after.version(), one.version() + 2);
}

#[test]
fn a_failed_precondition_changes_nothing() {
    let one = with(&[site("a", "http://o.example.com")]);
    let version = one.version();
    let other = put(site("a", "http://p.example.com"));
    for (edit, expected, message) in [
        (&other, Precondition::Absent, "is at version 1700000000000"),
        (
            &other,
            Precondition::Versions(vec![7]),
            "is at version 1700000000000",
        ),
        (
            &put(site("b", "http://o.example.com")),
            Precondition::Versions(vec![7]),
            "does not exist",
        ),
        (&delete("b"), Precondition::Anything, "no site \"b\""),
        (&delete("b"), Precondition::Present, "no site \"b\""),
    ] {
        let refused = planned(&one, edit, &expected).unwrap_err().to_string();
        assert!(refused.contains(message), "{expected:?}: {refused}");
    }
    assert!(planned(&one, &other, &Precondition::Versions(vec![7, version])).is_ok());
}

#[test]
fn a_site_that_conflicts_with_others_is_refused() {
    let one = with(&[site("a", "http://o.example.com")]);
    let twice = Site::new("b", &["a.test"], &["http://o.example.com"]);
    let refused = planned(&one, &put(twice), &Precondition::Anything).unwrap_err();
    let SiteRejection::Invalid(bad) = refused else {
        panic!("{refused}")
    };
    assert_eq!((bad.field, &*bad.site), ("hosts", "b"));
    let mut large = site("b", "http://o.example.com");
    large.bypass.paths = (0..200)
        .map(|n| format!("/{n}{}", "x".repeat(1_000)))
        .collect();
    large.rule = (0..90)
        .map(|n| site::rules::PathRule {
            path: format!("/{n}{}", "x".repeat(1_000)),
            object_max: Some(settings::quantity::Bytes(1 << 20)),
            ..Default::default()
        })
        .collect();
    large.access = (0..100)
        .map(|_| {
            let paths = (0..50).map(|n| format!("/{n}{}", "x".repeat(1_000)));
            let rule = serde_json::json!({"action": "deny", "paths": paths.collect::<Vec<_>>()});
            serde_json::from_value(rule).unwrap()
        })
        .collect();
    let refused = planned(&one, &put(large), &Precondition::Anything).unwrap_err();
    assert!(
        matches!(refused, SiteRejection::TooLarge { .. }),
        "{refused}"
    );
}

#[test]
fn several_sites_change_together_or_not_at_all() {
    let on = |name: &str, host: &str| Site::new(name, &[host], &["http://o.example.com"]);
    let together = |before: &Snapshot, sites: &[Site]| {
        let conditional: Vec<_> = sites
            .iter()
            .map(|site| (put(site.clone()), Precondition::Anything))
            .collect();
        plan(before, &conditional, &context(&[]), NOW_MS)
    };
    let before = together(
        &Snapshot::default(),
        &[on("a", "x.test"), on("b", "y.test")],
    );
    let before = before.unwrap().after;
    assert_eq!(before.version(), NOW_MS);
    // Applied one at a time, these changes would give one host to two sites.
    let swapped = [on("a", "y.test"), on("b", "x.test")];
    assert!(together(&before, &swapped[..1]).is_err());
    let after = together(&before, &swapped).unwrap();
    assert_eq!(after.after.version(), before.version() + 1);
    let names: Vec<_> = after.changed.keys().map(String::as_str).collect();
    assert_eq!(names, ["a", "b"]);
    // An unchanged site keeps its version.
    let some = together(&before, &[on("a", "x.test"), on("c", "z.test")]).unwrap();
    let names: Vec<_> = some.changed.keys().map(String::as_str).collect();
    assert_eq!(names, ["c"]);
    assert_eq!(some.after.record("a").unwrap().version, before.version());
    for (sites, message) in [
        (vec![on("c", "z.test"), on("d", "x.test")], "x.test"),
        (
            vec![on("c", "z.test"), on("c", "v.test")],
            "\"c\" is listed twice",
        ),
        (
            (0..41)
                .map(|n| on(&format!("s{n}"), &format!("h{}.test", n % 40)))
                .collect(),
            "h0.test",
        ),
    ] {
        let refused = together(&before, &sites).unwrap_err().to_string();
        assert!(refused.contains(message), "{refused}");
    }
}

#[test]
fn sites_from_the_config_file_cannot_be_changed_through_the_api() {
    let mut records = Records::new();
    let record = Record {
        version: 5,
        at_ms: 1,
        by: "file".into(),
        action: SiteAction::File,
        in_file_of: Some("cp-1".into()),
        is_orphan: false,
        changed: None,
        defaults: defaults::NEWEST,
        site: Some(Arc::new(site("a", "http://127.0.0.1"))),
        switches: Switches::default(),
    };
    records.insert("a".into(), Arc::new(record));
    let one = Snapshot::new(5, 1, &records, &PrivateOrigins::All(true)).unwrap();
    for edit in [put(site("a", "http://o.example.com")), delete("a")] {
        let refused = planned(&one, &edit, &Precondition::Anything).unwrap_err();
        assert!(
            refused.to_string().contains("configuration file of cp-1"),
            "{refused}"
        );
    }
}

#[test]
fn an_entry_that_matches_nothing_is_refused_unless_it_was_stored_before() {
    let mut old = site("a", "http://o.example.com");
    old.bypass.cookies = vec!["session=abc".to_owned().try_into().unwrap()];
    let mut edit = put(old);
    let refused = planned(&Snapshot::default(), &edit, &Precondition::Anything).unwrap_err();
    assert!(
        refused.to_string().contains("write \"session\""),
        "{refused}"
    );
    edit.action = SiteAction::Rollback { to: 7 };
    let stored = planned(&Snapshot::default(), &edit, &Precondition::Anything).unwrap();
    edit.action = SiteAction::Put;
    let again = planned(&stored.after, &edit, &Precondition::Anything).unwrap();
    assert!(again.changed.is_empty(), "resubmitting the site is a no-op");
}

#[test]
fn private_origins_must_be_allowed_by_the_operator() {
    let inside = put(site("a", "http://10.0.0.1"));
    let refused = planned(&Snapshot::default(), &inside, &Precondition::Anything).unwrap_err();
    let message = refused.to_string();
    assert!(
        message.contains("site \"a\": origins: ") && message.contains("a private address"),
        "{message}"
    );
    let allowed = ChangeContext {
        private: PrivateOrigins::In(vec!["10.0.0.0/8".parse().unwrap()]),
        ..ChangeContext::default()
    };
    let conditional = (inside, Precondition::Anything);
    let planned = plan(&Snapshot::default(), &[conditional], &allowed, NOW_MS);
    assert!(planned.is_ok());
}

#[test]
fn an_origin_that_points_back_at_the_cdn_is_rejected() {
    let nodes = [
        "http://{host}:8081",
        "http://edge-2.cdn.example.net:8080",
        "http://192.0.2.7:8080",
    ];
    let refused = |site: Site| {
        let before = with(&[Site::new(
            "w",
            &["*.w.test", "w.test"],
            &["http://o.example.com"],
        )]);
        let conditional = (put(site), Precondition::Anything);
        let planned = plan(&before, &[conditional], &context(&nodes), NOW_MS);
        planned.err().map(|refusal| refusal.to_string())
    };
    for (origin, message) in [
        ("http://o.example.com", None),
        ("http://a.test:8081", Some("a host of site \"a\"")),
        ("http://A.test:8080", Some("a host of site \"a\"")),
        ("http://a.test", None),
        ("http://x.w.test:8081", Some("a host of site \"w\"")),
        (
            "http://edge-2.cdn.example.net:8080",
            Some("requests would loop"),
        ),
        ("http://edge-2.cdn.example.net:9000", None),
        (
            "http://edge-2.cdn.example.net.:8080",
            Some("requests would loop"),
        ),
        (
            "http://[::ffff:192.0.2.7]:8080",
            Some("requests would loop"),
        ),
    ] {
        let found = refused(site("a", origin));
        match message {
            None => assert_eq!(found, None, "{origin}"),
            Some(message) => {
                let found = found.unwrap_or_default();
                assert!(found.contains(message), "{origin}: {found}");
            }
        }
    }
    // An origin with a different `host` is not a loop: its requests reach another virtual server at that address.
    let mut other = site("a", "http://a.test:8081");
    other.origins[0].host = Some("origin.a.test".into());
    assert_eq!(refused(other), None);
    // A catch-all site does not claim any particular host.
    let all = Site::new("a", &["*"], &["http://o.example.com:8081"]);
    assert_eq!(refused(all), None);
}

fn with_keys(keys: &str) -> SiteEdit {
    let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o.example.com']\n";
    put(toml::from_str(&format!("{known}{keys}")).unwrap())
}

#[test]
fn rules_have_the_same_origin_and_file_restrictions_as_their_site() {
    for (keys, message) in [
        (
            "[[rule]]\npath = '/a/'\norigins = ['http://10.0.0.1']",
            "a private address",
        ),
        (
            "[[rule]]\npath = '/a/'\norigins = ['http://192.0.2.7:8080']",
            "requests would loop",
        ),
        (
            "[[access]]\naction = 'deny'\naddresses_file = '/etc/list'",
            "not allowed through the API",
        ),
    ] {
        let edits = [(with_keys(keys), Precondition::Anything)];
        let context = context(&["http://192.0.2.7:8080"]);
        let refused = plan(&Snapshot::default(), &edits, &context, NOW_MS).unwrap_err();
        assert!(refused.to_string().contains(message), "{refused}");
    }
}

/// Returns a site for each key that names a file on the edges, with that key.
fn with_file(file: &str) -> [(&'static str, SiteEdit); 3] {
    [
        (
            "ca_file",
            format!("ca_file = '{file}'\n[[rule]]\norigins = ['https://o.example.com']"),
        ),
        (
            "origin_header.value_file",
            format!("[origin_header]\nname = 'X-Secret'\nvalue_file = '{file}'"),
        ),
        (
            "access.addresses_file",
            format!("[[access]]\naction = 'deny'\naddresses_file = '{file}'"),
        ),
    ]
    .map(|(key, keys)| (key, with_keys(&keys)))
}

#[test]
fn api_sites_name_files_in_one_directory_only() {
    for (file, is_allowed) in [
        ("/etc/cdn/api-files/a", true),
        ("/etc/cdn/secret", false),
        ("/etc/cdn/api-files/../secret", false),
        ("/etc/cdn/api-files/..", false),
        ("/etc/cdn/api-files/", false),
        ("/etc/cdn/api-files-old/a", false),
        ("etc/cdn/api-files/a", false),
        ("secret", false),
    ] {
        for action in [SiteAction::Put, SiteAction::Rollback { to: 1 }] {
            for (key, edit) in with_file(file) {
                let edits = [(SiteEdit { action, ..edit }, Precondition::Anything)];
                let refused = plan(&Snapshot::default(), &edits, &context(&[]), NOW_MS).err();
                assert_eq!(refused.is_none(), is_allowed, "{key} = {file}: {refused:?}");
                assert!(refused.is_none_or(|error| error.to_string().contains(key)));
            }
        }
    }
}

#[test]
fn a_stored_site_keeps_its_file_but_cannot_name_another() {
    for ((key, stored), (_, other)) in with_file("/srv/a").into_iter().zip(with_file("/srv/b")) {
        let mut site = stored.site.unwrap();
        let records = [("a".to_owned(), Arc::new(Record::put(1, site.clone())))].into();
        let before = Snapshot::new(1, 1, &records, &PrivateOrigins::default()).unwrap();
        site.hosts.push("b.test".to_owned());
        for (edit, is_allowed) in [(put(site), true), (other, false)] {
            let planned = plan(
                &before,
                &[(edit, Precondition::Anything)],
                &context(&[]),
                NOW_MS,
            );
            assert_eq!(planned.is_ok(), is_allowed, "{key}");
        }
    }
}
