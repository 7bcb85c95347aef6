//! Variants of one key.

use super::*;
use crate::entry::variants::VARIANTS_MAX;

#[tokio::test]
async fn variants_coexist_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let response = || map(&[("cache-control", "max-age=60"), ("vary", "Accept-Language")]);
    let en = map(&[("accept-language", "en")]);
    let fr = map(&[("accept-language", "fr")]);
    let cache = open(dir.path(), 1 << 30);
    for request in [&en, &fr] {
        let Lookup::Absent(filler) = lookup(&cache, request).await else {
            panic!("expected a miss")
        };
        let mut writing = filler.share(admitted(response(), request), Provenance::Origin);
        let body = request["accept-language"].as_bytes().to_vec();
        writing.write(body.into()).await.unwrap();
        writing.commit().await;
    }
    cache.store().close().await;
    drop(cache);
    let cache = open(dir.path(), 1 << 30);
    for request in [&en, &fr] {
        let Lookup::Fresh(entry, _) = lookup(&cache, request).await else {
            panic!("expected a fresh entry")
        };
        let body = read(&entry, &cache).await.unwrap();
        assert_eq!(body, request["accept-language"].as_bytes());
    }
    assert!(matches!(
        lookup(&cache, &HeaderMap::new()).await,
        Lookup::Absent(_)
    ));
    cache.forget(KEY).await;
    assert!(
        matches!(lookup(&cache, &en).await, Lookup::Absent(_)),
        "all variants are removed together"
    );
}

#[tokio::test]
async fn an_invalidation_during_the_fill_of_a_variant_is_not_undone() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let varied = |value: &'static str| {
        let request = map(&[("accept-language", value)]);
        let response = map(&[("cache-control", "max-age=60"), ("vary", "accept-language")]);
        (admitted(response, &request), request)
    };
    let (german, german_request) = varied("de");
    let writing = filler(&cache).await.share(german, Provenance::Origin);
    writing.commit().await;
    assert!(matches!(
        lookup(&cache, &german_request).await,
        Lookup::Fresh(..)
    ));

    let (english, english_request) = varied("en");
    let Lookup::Absent(filler) = lookup(&cache, &english_request).await else {
        panic!("expected a miss for another variant")
    };
    let writing = filler.share(english, Provenance::Origin);
    cache.forget(KEY).await;
    writing.commit().await;
    for asks in [&german_request, &english_request] {
        assert!(matches!(lookup(&cache, asks).await, Lookup::Absent(_)));
    }
}

/// A variant that is only on disk must be found, or this node would report a miss for an object that its digest lists.
#[tokio::test]
async fn a_variant_that_is_only_on_disk_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let request = map(&[("accept", "image/webp")]);
    let response = map(&[("cache-control", "max-age=60"), ("vary", "accept")]);
    let cache = open_with(dir.path(), 1 << 20, 1 << 30);
    assert!(!cache.has_page(KEY));
    let filler = filler(&cache).await;
    let mut writing = filler.share(admitted(response, &request), Provenance::Origin);
    writing.write(pattern(300 << 10).into()).await.unwrap();
    writing.commit().await;
    cache.clear_memory();
    assert!(cache.has_page(KEY));
    cache.forget(KEY).await;
    assert!(!cache.has_page(KEY));
}

#[tokio::test]
async fn a_key_has_a_bounded_number_of_variants() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 30);
    let request = |n: usize| {
        let mut headers = HeaderMap::new();
        headers.insert("user-agent", n.to_string().parse().unwrap());
        headers
    };
    for n in 0..=VARIANTS_MAX {
        let Lookup::Absent(filler) = lookup(&cache, &request(n)).await else {
            panic!("expected a miss for variant {n}")
        };
        let response = map(&[("cache-control", "max-age=60"), ("vary", "user-agent")]);
        let writing = filler.share(admitted(response, &request(n)), Provenance::Origin);
        writing.commit().await;
    }
    let newest = lookup(&cache, &request(VARIANTS_MAX)).await;
    assert!(matches!(newest, Lookup::Fresh(..)));
    assert!(matches!(
        lookup(&cache, &request(1)).await,
        Lookup::Fresh(..)
    ));
    assert!(matches!(
        lookup(&cache, &request(0)).await,
        Lookup::Absent(_)
    ));
}
