use std::time::{Duration, SystemTime};

use certificate::authority::{Authority, cluster_name};
use crypto::secret::ClusterSecret;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use site::Site;

use super::*;

fn secret() -> ClusterSecret {
    ClusterSecret::from_bytes(b"0123456789abcdef").unwrap()
}

/// Parses sites such as `a:x:5`: the name, the host or `-` for a deletion, and the time of the change.
fn sites(text: &str) -> Replica<Site> {
    let mut sites = Vec::new();
    let mut changes = LastChanges::new();
    for word in text.split_whitespace() {
        let parts = Vec::from_iter(word.split(':'));
        let mut change = LastChange::at(parts[2].parse().unwrap());
        change.is_deletion = parts[1] == "-";
        if !change.is_deletion {
            sites.push(Site::new(parts[0], &[parts[1]], &["http://origin.test"]));
        }
        changes.insert(parts[0].to_owned(), change);
    }
    Replica::of_sites(sites, changes, 0)
}

#[test]
fn the_newest_change_of_each_site_wins() {
    for (store, edge, expected) in [
        ("", "a:x:1", "a:x:1"),
        ("a:x:2 b:y:1", "a:v:1 b:w:2", "a:x:2 b:w:2"),
        ("a:x:1", "a:y:1", "a:x:1"),
        ("a:x:1 b:-:2", "a:-:2 b:y:1", "a:-:2 b:-:2"),
        ("a:-:1", "a:x:2", "a:x:2"),
        // The site was renamed.
        ("a:x:1", "b:x:2", "a:-:1 b:x:2"),
    ] {
        assert_eq!(
            sites(store).merged(&[sites(edge)], &secret()),
            sites(expected)
        );
    }
}

#[test]
fn a_new_store_applies_a_changed_file_but_not_an_outdated_one() {
    let mut edge = sites("a:y:2 b:-:2 c:w:1");
    edge.record_history(&sites("a:x:1 b:v:1 c:w:1"), &secret());
    let mut store = sites("a:x:9 b:v:9 c:z:9");
    for change in store.changes.values_mut() {
        change.is_undated = true;
    }
    assert_eq!(
        store.merged(&[edge], &secret()).items,
        sites("a:y:0 c:z:0").items
    );
}

/// Like [`sites`], with the flags `f` for a site from a file and `a` for an adopted one.
fn flagged(text: &str) -> Replica<Site> {
    let (site, flag) = text.rsplit_once(':').unwrap();
    let mut replica = sites(site);
    for change in replica.changes.values_mut() {
        change.is_undated = flag == "f";
        change.is_adopted = flag == "a";
    }
    replica
}

#[test]
fn a_file_takes_back_only_a_site_that_had_returned_to_it() {
    for (copies, expected) in [
        ("a:y:2:a", "a:y:2:a"),
        ("a:-:2:a", "a:-:2:a"),
        ("a:y:2:a a:z:3:a", "a:z:3:a"),
        // One edge has joined the new store, and one was offline during the adoption.
        ("a:x:9:f a:y:2:a a:x:1:f", "a:y:2:a"),
        ("a:y:2:a a:x:3:f", "a:x:9:f"),
        ("a:y:2:", "a:x:9:f"),
    ] {
        let copies = Vec::from_iter(copies.split(' ').map(flagged));
        let store = flagged("a:x:9:f");
        let merged = store.merged(&copies, &secret());
        assert_eq!(merged, flagged(expected), "{copies:?}");
        assert_eq!(merged.has_adoption_lost_by(&store), merged != store);
    }
}

#[test]
fn a_placeholder_replaces_only_a_site_that_it_cannot_stand_for() {
    let plain = sites("a:x:1");
    let mut limited = sites("a:x:2");
    let site = limited.items.get_mut("a").unwrap();
    site.body_max = Some("1KiB".parse().unwrap());
    let mut placeholder = sites("a:x:3");
    placeholder.items = [("a".to_owned(), site.on_previous_release())].into();
    for (winner, loser) in [(&limited, &placeholder), (&placeholder, &plain)] {
        for (own, other) in [(winner, loser), (loser, winner)] {
            assert_eq!(own.merged(std::slice::from_ref(other), &secret()), *winner);
        }
    }
}

#[test]
fn an_upgraded_edge_does_not_remove_keys_that_it_never_got() {
    let mut whole = sites("a:x:1");
    whole.items.get_mut("a").unwrap().origin_workers = Some(4);
    let upgraded = |text| {
        let mut replica = sites(text);
        replica.changes.get_mut("a").unwrap().is_estimated = true;
        replica
    };
    for (copies, expected) in [
        (vec![upgraded("a:x:9")], &whole),
        (vec![upgraded("a:x:9"), upgraded("a:x:8")], &whole),
        // The owner has removed the key, or changed the site.
        (vec![sites("a:x:9")], &sites("a:x:0")),
        (vec![upgraded("a:x:9"), sites("a:x:2")], &sites("a:x:0")),
        (vec![upgraded("a:y:9")], &sites("a:y:0")),
    ] {
        let merged = whole.merged(&copies, &secret());
        assert_eq!(merged.items, expected.items, "{copies:?}");
    }
}

#[test]
fn copies_of_any_age_merge_into_the_last_state_in_any_order() {
    for seed in 0..100 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut last = sites("");
        let mut copies = Vec::new();
        for at in 1..20 {
            let name = format!("s{}", rng.random_range(0..4));
            let before = last.clone();
            last.items.remove(&name);
            last.changes.remove(&name);
            if rng.random() {
                let new = sites(&format!("{name}:h{at}:{at}0"));
                last.items.extend(new.items);
                last.changes.extend(new.changes);
            }
            last.record_history(&before, &secret());
            copies.push(last.clone());
        }
        copies.shuffle(&mut rng);
        assert_eq!(
            copies[0].merged(&copies[1..], &secret()).items,
            last.items,
            "seed {seed}"
        );
    }
}

#[test]
fn a_valid_certificate_of_the_oldest_ca_wins() {
    let day =
        |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs((20_000 + number) * 86_400);
    let replica = |(ca, issued)| {
        let ca = Authority::generate(&cluster_name(ca), day(0));
        let certificate = ca.issue(&["a.test".to_owned()], day(issued)).unwrap();
        Replica::new(
            [("internal:a.test".to_owned(), certificate)].into(),
            LastChanges::new(),
            issued,
        )
    };
    let slow_clock = wire::CaAge {
        name: format!("CN={}", cluster_name(0)),
        used_since_ms: 3,
    };
    // The CA and the day of issue. Today is day 10.
    for (better, worse) in [
        ((1, 9), (1, 8)),
        ((1, 8), (0, 9)),
        ((1, 8), (2, 9)),
        ((2, 9), (1, 1)),
        ((1, 9), (1, 17)),
    ] {
        let better = replica(better);
        let worse = replica(worse);
        for (mut own, other) in [(better.clone(), &worse), (worse.clone(), &better)] {
            own.merge(other, Some(&slow_clock), 20_010 * 86_400);
            assert_eq!(own, better);
        }
    }
}
