use proptest::prelude::*;

use super::*;

const LOG: u64 = 1_000;

fn at(seq: u64) -> Position {
    Position { log: LOG, seq }
}

/// Test key rules: targets stay as sent, except that the site `ruled` drops the query and `unknown` is not known.
struct TestCanonicalizer;

impl Canonicalizer for TestCanonicalizer {
    fn canonicalize(&self, site: &str, sent: &str) -> CanonicalTarget {
        let canonical = match sent {
            "" => b"/".to_vec(),
            sent => sent.as_bytes().to_vec(),
        };
        match site {
            "ruled" => CanonicalTarget::Ruled {
                ruled: sent
                    .split('?')
                    .next()
                    .unwrap_or_default()
                    .as_bytes()
                    .to_vec(),
                canonical,
            },
            "unknown" => CanonicalTarget::Unknown(canonical),
            _ => CanonicalTarget::AsSent(canonical),
        }
    }
}

fn record(seq: u64, site: &str, scopes: &[Scope], soft: bool) -> Record {
    Record {
        at: at(seq),
        prev: seq - 1,
        purge: Purge {
            site: site.to_owned(),
            scopes: scopes.to_vec(),
            soft,
        },
        taken_at: 0,
        by: "test".to_owned(),
    }
}

fn step(record: &Record) -> Step {
    Step::of(record, &TestCanonicalizer)
}

fn table(records: &[Record]) -> PurgeTable {
    let mut table = PurgeTable::new(1_000);
    for record in records {
        table.apply(&step(record));
    }
    table
}

fn object<'a>(site: &'a str, host: &'a str, target: &'a str, tags: &'a [&'a [u8]]) -> Object<'a> {
    Object {
        site,
        host,
        target: target.as_bytes(),
        tags,
        as_of: at(0),
    }
}

fn url(text: &str) -> Scope {
    Scope::Url(text.to_owned())
}

fn prefix(text: &str) -> Scope {
    Scope::Prefix(text.to_owned())
}

fn tag(text: &str) -> Scope {
    Scope::Tag(text.to_owned())
}

#[test]
fn a_scope_matches_only_its_objects() {
    for (scope, hits, misses) in [
        (
            url("/a?b=1"),
            &[("a.test", "/a?b=1"), ("b.test", "/a?b=1")][..],
            &[
                ("a.test", "/a"),
                ("a.test", "/a?b=1&c"),
                ("a.test", "/A?b=1"),
            ][..],
        ),
        (
            url("//A.test.:8080/a"),
            &[("a.test", "/a")],
            &[
                ("b.test", "/a"),
                ("a.test", "/ab"),
                ("a.test", "//A.test/a"),
            ],
        ),
        (url("//a.test"), &[("a.test", "/")], &[("b.test", "/")]),
        (
            url("/.//a"),
            &[("a.test", "//a")],
            &[("a.test", "/a"), ("a", "/")],
        ),
        (
            prefix("/img/"),
            &[("a.test", "/img/"), ("b.test", "/img/x?y")],
            &[("a.test", "/img"), ("a.test", "/im"), ("a.test", "/x/img/")],
        ),
        (
            prefix("//a.test/img"),
            &[("a.test", "/img"), ("a.test", "/imgs")],
            &[("b.test", "/img"), ("a.test", "/im")],
        ),
        (
            prefix("//a.test"),
            &[("a.test", "/"), ("a.test", "/x?y")],
            &[("b.test", "/")],
        ),
        (
            prefix("/a?b"),
            &[("a.test", "/a?b"), ("a.test", "/a?bc")],
            &[("a.test", "/a"), ("a.test", "/a?c")],
        ),
        (Scope::All, &[("a.test", "/"), ("b.test", "/x")], &[]),
    ] {
        for soft in [false, true] {
            let table = table(&[record(7, "site", std::slice::from_ref(&scope), soft)]);
            let hit = if soft {
                PurgeEffect::Stale
            } else {
                PurgeEffect::Purged
            };
            for (host, target) in hits {
                let old = object("site", host, target, &[]);
                assert_eq!(table.judge(&old), hit, "{scope:?} {host}{target}");
                assert_eq!(table.hits(&old).len(), 1, "{scope:?} {host}{target}");
                assert_eq!(table.hits(&old)[0].at, at(7));
                let new = Object {
                    as_of: at(7),
                    ..old
                };
                assert_eq!(
                    table.judge(&new),
                    PurgeEffect::Valid,
                    "{scope:?} {host}{target}"
                );
                assert!(table.hits(&new).is_empty());
                let other = Object {
                    site: "other",
                    ..old
                };
                assert_eq!(table.judge(&other), PurgeEffect::Valid);
            }
            for (host, target) in misses {
                let other = object("site", host, target, &[]);
                assert_eq!(
                    table.judge(&other),
                    PurgeEffect::Valid,
                    "{scope:?} {host}{target}"
                );
            }
        }
    }
}

#[test]
fn a_tag_matches_only_tagged_objects() {
    let table = table(&[record(1, "site", &[tag("News")], false)]);
    let judged = |tags: &[&[u8]]| table.judge(&object("site", "a.test", "/News", tags));
    assert_eq!(judged(&[b"x", b"News"]), PurgeEffect::Purged);
    assert_eq!(judged(&[b"news", b"New", b"News2"]), PurgeEffect::Valid);
    let hits = table.hits(&object("site", "a.test", "/", &[b"News"]));
    assert_eq!(hits[0].scope, "tag News");
}

#[test]
fn query_rules_and_unknown_sites_widen_a_purge() {
    let judged = |site: &str, scope: Scope, target: &str| {
        table(&[record(1, site, &[scope], false)]).judge(&object(site, "a.test", target, &[]))
    };
    assert_eq!(judged("ruled", url("/a?utm=1"), "/a"), PurgeEffect::Purged);
    assert_eq!(
        judged("ruled", url("/a?utm=1"), "/a?utm=1"),
        PurgeEffect::Purged
    );
    assert_eq!(judged("ruled", url("/a?utm=1"), "/a?b"), PurgeEffect::Valid);
    assert_eq!(judged("ruled", prefix("/a?utm"), "/a"), PurgeEffect::Purged);
    assert_eq!(
        judged("ruled", prefix("/a?utm"), "/a?b"),
        PurgeEffect::Purged
    );
    assert_eq!(judged("ruled", prefix("/a?utm"), "/ab"), PurgeEffect::Valid);
    assert_eq!(judged("unknown", url("/a?x"), "/a"), PurgeEffect::Purged);
    assert_eq!(judged("unknown", url("/a?x"), "/a?y"), PurgeEffect::Purged);
    assert_eq!(judged("unknown", url("/a?x"), "/ab"), PurgeEffect::Valid);
    assert_eq!(judged("unknown", url("/a"), "/a?y"), PurgeEffect::Valid);
}

/// Browsers send these characters literally, while most programs encode some or all of them.
#[test]
fn punctuation_matches_in_any_encoding() {
    for spellings in [
        &["/a*b", "/a%2Ab"][..],
        &["/a,b(c)", "/a%2Cb(c)", "/a,b%28c%29", "/a%2Cb%28c%29"],
        &[
            "/it's%20(1).jpg",
            "/it%27s%20%281%29.jpg",
            "/it's%20%281).jpg",
        ],
        &["/\"a\"?q=x,y", "/%22a%22?q=x%2Cy", "/%22a\"?q=x,y"],
        &["/b/../a(1)", "/a%281%29", "/b/../a%281)"],
        &["/g++_1+u1.deb", "/g%2b%2b_1%2bu1.deb", "/g++_1%2Bu1.deb"],
        &["/q&a=<1>", "/q%26a%3D%3C1%3E"],
        &["/café", "/caf%C3%A9", "/caf%c3%a9"],
        &["/list?f[]=1|2", "/list?f%5B%5D=1%7C2", "/list?f[%5d=1|2"],
        &["/go?to=/a+b", "/go?to=%2Fa%20b", "/go?to=/a%20b"],
    ] {
        for written in spellings {
            for scope in [url(written), prefix(written)] {
                let table = table(&[record(1, "site", std::slice::from_ref(&scope), false)]);
                for stored in spellings {
                    let object = object("site", "a.test", stored, &[]);
                    assert_eq!(
                        table.judge(&object),
                        PurgeEffect::Purged,
                        "{scope:?} {stored}"
                    );
                }
                let other = object("site", "a.test", "/a%2Fb%28c%29", &[]);
                assert_eq!(table.judge(&other), PurgeEffect::Valid, "{scope:?}");
            }
        }
    }
    let table = table(&[record(1, "site", &[url("/a%2Cb"), prefix("/a")], false)]);
    let hits = table.hits(&object("site", "a.test", "/a%2Cb", &[]));
    let hits: Vec<_> = hits.iter().map(|hit| &*hit.scope).collect();
    assert_eq!(hits, ["url /a,b", "prefix /a"]);
}

/// After a rollback, an older version reads the same table and looks up a URL only as it was sent.
#[test]
fn a_url_purge_also_marks_the_unnormalized_url() {
    let marks = step(&record(1, "site", &[url("/a%2Ab")], false)).marks;
    for form in ["/a%2Ab", "/a*b"] {
        let mark = Mark::Exact(scope::hash(scope::Kind::Url, "", form.as_bytes()));
        assert!(marks.contains(&mark), "{form}");
    }
}

#[test]
fn an_object_still_matches_the_marks_of_an_older_version() {
    let mut forms = scope::forms(b"/a%2B%28b%29");
    assert!(forms.any(|form| *form == *b"/a%2B(b)"));
}

#[test]
fn a_hard_purge_overrides_a_soft_one() {
    let table = table(&[
        record(1, "site", &[tag("a")], false),
        record(2, "site", &[tag("a")], true),
    ]);
    let of = |seq| Object {
        as_of: at(seq),
        ..object("site", "a.test", "/", &[b"a"])
    };
    assert_eq!(table.judge(&of(0)), PurgeEffect::Purged);
    assert_eq!(table.judge(&of(1)), PurgeEffect::Stale);
    assert_eq!(table.judge(&of(2)), PurgeEffect::Valid);
    let hits = table.hits(&of(0));
    assert_eq!([hits[0].soft, hits[1].soft], [true, false]);
}

#[test]
fn records_after_a_gap_take_effect_but_do_not_advance_the_position() {
    let mut table = PurgeTable::new(100);
    let take = |table: &mut PurgeTable, seq: u64, prev: u64, name: &str| {
        let record = Record {
            prev,
            ..record(seq, "site", &[tag(name)], false)
        };
        table.apply(&step(&record))
    };
    assert!(take(&mut table, 10, 4, "b"));
    assert!(!take(&mut table, 10, 4, "b"));
    assert_eq!(table.applied(), Position::default());
    assert!(table.has_gap());
    let old = object("site", "a.test", "/", &[b"b"]);
    assert_eq!(table.judge(&old), PurgeEffect::Purged);
    take(&mut table, 4, 0, "a");
    assert_eq!(table.applied(), at(10));
    assert!(!table.has_gap());
    // Sequence numbers need not be contiguous, and late records change nothing.
    take(&mut table, 70, 11, "c");
    assert_eq!(table.applied(), at(10));
    table.mark_complete(LogRange {
        from: at(11),
        to: at(69),
    });
    assert_eq!(table.applied(), at(10), "records before 11 are unknown");
    table.mark_complete(LogRange {
        from: at(7),
        to: at(50),
    });
    assert_eq!(table.applied(), at(70));
    table.mark_complete(LogRange {
        from: at(0),
        to: at(60),
    });
    assert_eq!(table.applied(), at(70));
}

#[test]
fn positions_in_a_newer_log_follow_all_positions_in_an_older_log() {
    let later = |seq, prev| Record {
        at: Position { log: LOG + 1, seq },
        prev,
        ..record(seq, "site", &[tag("a")], false)
    };
    let mut table = table(&[record(1, "site", &[tag("a")], false)]);
    let fetched = Object {
        as_of: at(900),
        ..object("site", "a.test", "/", &[b"a"])
    };
    assert_eq!(table.judge(&fetched), PurgeEffect::Valid);
    table.apply(&step(&later(5, 3)));
    assert_eq!(table.judge(&fetched), PurgeEffect::Purged);
    assert_eq!(
        table.applied(),
        at(1),
        "record 3 of the newer log is missing"
    );
    // A later purge log applies once its first records are present, whatever is missing from the earlier log.
    table.mark_complete(LogRange {
        from: Position {
            log: LOG + 1,
            seq: 0,
        },
        to: Position {
            log: LOG + 1,
            seq: 3,
        },
    });
    assert_eq!(table.applied(), later(5, 3).at);
    table.apply(&step(&record(2, "site", &[tag("a")], false)));
    assert_eq!(table.applied(), later(5, 3).at);
}

#[test]
fn a_full_table_merges_the_oldest_purges_of_the_largest_site_and_loses_none() {
    let mut table = PurgeTable::new(800);
    table.apply(&step(&record(1, "small", &[tag("a")], false)));
    for seq in 2..=1_500 {
        let name = format!("t{seq}");
        table.apply(&step(&record(seq, "large", &[tag(&name)], false)));
        assert!(table.scopes() <= 800);
    }
    let judged = |site, tag: &[u8], seq| {
        table.judge(&Object {
            as_of: at(seq),
            ..object(site, "a.test", "/", &[tag])
        })
    };
    // Objects without a purge of their own are affected only if they are older than the dropped scopes.
    assert_eq!(judged("large", b"t3", 2), PurgeEffect::Purged);
    assert_eq!(judged("large", b"other", 500), PurgeEffect::Purged);
    assert_eq!(judged("large", b"other", 900), PurgeEffect::Valid);
    assert_eq!(judged("large", b"t1400", 1_399), PurgeEffect::Purged);
    assert_eq!(judged("large", b"t1400", 1_400), PurgeEffect::Valid);
    assert_eq!(judged("small", b"b", 0), PurgeEffect::Valid);
    assert_eq!(judged("small", b"a", 0), PurgeEffect::Purged);
}

#[test]
fn purging_a_whole_site_replaces_its_scopes() {
    let mut table = PurgeTable::new(800);
    for seq in 1..=300 {
        table.apply(&step(&record(
            seq,
            "site",
            &[tag(&format!("t{seq}"))],
            false,
        )));
    }
    assert_eq!(table.scopes(), 301);
    table.apply(&step(&record(301, "site", &[Scope::All], false)));
    assert_eq!(table.scopes(), 1);
    // A tag purge that is older than the purge of the whole site adds no entry.
    assert!(!table.apply(&step(&record(4, "site", &[tag("late")], false))));
    assert_eq!(table.scopes(), 1);
}

#[test]
fn the_number_of_sites_in_the_table_is_bounded() {
    let mut table = PurgeTable::new(10);
    for seq in 1..=100 {
        let name = format!("site-{seq}");
        table.apply(&step(&record(seq, &name, &[Scope::All], false)));
        assert!(table.scopes() <= 10);
    }
    for seq in 1..=100 {
        let name = format!("site-{seq}");
        let old = Object {
            as_of: at(seq - 1),
            ..object(&name, "a.test", "/", &[])
        };
        assert_eq!(table.judge(&old), PurgeEffect::Purged);
    }
}

#[test]
fn a_scope_uses_less_than_72_bytes() {
    let mut table = PurgeTable::new(1_000_000);
    for seq in 1..=200_000 {
        let mark = Mark::Exact(scope::hash(
            scope::Kind::Tag,
            "",
            &seq.to_string().into_bytes(),
        ));
        let step = Step {
            marks: vec![mark],
            ..step(&record(seq, "site", &[], false))
        };
        table.apply(&step);
    }
    assert_eq!(table.scopes(), 200_001);
    assert!(table.bytes() < 200_000 * 72, "{}", table.bytes());
    let bytes = table.to_bytes();
    let read = PurgeTable::from_bytes(&bytes, 1_000_000).unwrap();
    assert_eq!(read.content(), table.content());
}

fn scopes() -> impl Strategy<Value = Scope> {
    prop_oneof![
        "(//[ab]\\.test)?/[ab]{0,2}(\\?[ab])?".prop_map(Scope::Url),
        "(//[ab]\\.test)?/[ab]{0,2}(\\?[ab])?".prop_map(Scope::Prefix),
        "[ab]".prop_map(Scope::Tag),
        Just(Scope::All),
    ]
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let one = (
        "site|ruled|unknown",
        prop::collection::vec(scopes(), 1..3),
        any::<bool>(),
    );
    prop::collection::vec(one, 1..20).prop_map(|purges| {
        let numbered = purges.into_iter().zip(1..);
        numbered
            .map(|((site, scopes, soft), seq)| record(seq, &site, &scopes, soft))
            .collect()
    })
}

/// Computes the expected verdict by checking every record.
fn by_definition(records: &[Record], object: &Object<'_>) -> PurgeEffect {
    let covers = |record: &Record| {
        let marks = step(record).marks;
        let url = |host: &str| Mark::Exact(scope::hash(scope::Kind::Url, host, object.target));
        record.purge.site == object.site
            && record.at > object.as_of
            && marks.iter().any(|mark| match mark {
                Mark::All => true,
                Mark::Exact(_) => {
                    *mark == url("")
                        || *mark == url(object.host)
                        || object
                            .tags
                            .iter()
                            .any(|tag| *mark == Mark::Exact(scope::hash(scope::Kind::Tag, "", tag)))
                }
                Mark::Prefix { hash, length } => ["", object.host].iter().any(|host| {
                    let begins = object.target.get(..usize::from(*length));
                    begins.is_some_and(|b| scope::hash(scope::Kind::Prefix, host, b) == *hash)
                }),
            })
    };
    let hit = |soft| records.iter().any(|r| r.purge.soft == soft && covers(r));
    match (hit(false), hit(true)) {
        (true, _) => PurgeEffect::Purged,
        (false, true) => PurgeEffect::Stale,
        (false, false) => PurgeEffect::Valid,
    }
}

proptest! {
    #[test]
    fn reordered_and_duplicate_records_give_the_same_table(
        (records, shuffled) in records().prop_flat_map(|records| {
            let twice = [&records[..], &records[..]].concat();
            (Just(records), Just(twice).prop_shuffle())
        }),
        cut in 0_usize..40,
    ) {
        let in_order = table(&records);
        let mut other = PurgeTable::new(1_000);
        for (index, record) in shuffled.iter().enumerate() {
            if index == cut {
                // Serialize and reload the table midway.
                other = PurgeTable::from_bytes(&other.to_bytes(), 1_000).unwrap();
            }
            other.apply(&step(record));
        }
        prop_assert_eq!(other.content(), in_order.content());
        prop_assert_eq!(in_order.applied(), at(records.len() as u64));
        let again = PurgeTable::from_bytes(&other.to_bytes(), 1_000).unwrap();
        prop_assert_eq!(again.content(), in_order.content());
    }

    #[test]
    fn the_table_agrees_with_a_reference_implementation(
        records in records(),
        site in "site|ruled|unknown",
        host in "[ab]\\.test",
        target in "/[ab]{0,3}(\\?[ab])?",
        tags in prop::collection::vec("[abc]", 0..2),
        as_of in 0_u64..20,
        scopes_max in 1_usize..40,
    ) {
        let tags: Vec<&[u8]> = tags.iter().map(|tag| tag.as_bytes()).collect();
        let object = Object { as_of: at(as_of), ..object(&site, &host, &target, &tags) };
        let expected = by_definition(&records, &object);
        prop_assert_eq!(table(&records).judge(&object), expected);
        let hits = table(&records).hits(&object);
        prop_assert_eq!(hits.is_empty(), expected == PurgeEffect::Valid);
        // A table that is too small gives the same verdict or a stricter one.
        let mut small = PurgeTable::new(scopes_max);
        for record in &records {
            small.apply(&step(record));
            prop_assert!(small.scopes() <= scopes_max);
        }
        let judged = small.judge(&object);
        prop_assert!(judged == PurgeEffect::Purged || judged == expected);
    }
}

#[test]
fn a_log_id_in_the_far_future_is_implausible() {
    let now_ms = 1_800_000_000_000;
    for (log, expected) in [
        (0, true),
        (now_ms, true),
        (now_ms + 1_000_000_000, true),
        (u64::MAX / 2, false),
        (u64::MAX, false),
    ] {
        let position = Position { log, seq: u64::MAX };
        assert_eq!(position.is_plausible(now_ms), expected, "{log}");
    }
}
