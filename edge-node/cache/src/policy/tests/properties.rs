//! Property tests of the cache policy on arbitrary responses.

use proptest::prelude::*;

use super::*;

/// Computes a response's age in seconds, with the literal formula of RFC 9111 §4.2.3.
fn rfc_age(age: u64, date: u64, request_time: u64, response_time: u64, now: u64) -> u64 {
    let apparent_age = response_time.saturating_sub(date);
    let response_delay = response_time - request_time;
    let corrected_age_value = age + response_delay;
    let corrected_initial_age = apparent_age.max(corrected_age_value);
    let resident_time = now - response_time;
    corrected_initial_age + resident_time
}

fn some_response() -> impl Strategy<Value = HeaderMap> {
    let directive = prop::sample::select(vec![
        "max-age=60",
        "max-age=5",
        "max-age=x",
        "s-maxage=30",
        "public",
        "private",
        "private=\"x\"",
        "no-store",
        "no-cache",
        "must-revalidate",
        "immutable",
        "stale-while-revalidate=20",
        "stale-if-error=20",
        "must-understand",
        "\"",
    ]);
    let control = prop::collection::vec(directive, 0..4).prop_map(|all| all.join(", "));
    let other = prop_oneof![
        Just(("etag", "\"a\"".to_owned())),
        Just(("set-cookie", "a=b".to_owned())),
        Just(("last-modified", "Sun, 06 Nov 1994 08:32:57 GMT".to_owned())),
        Just(("expires", "Sun, 06 Nov 1994 09:49:37 GMT".to_owned())),
        Just(("date", DATE.1.to_owned())),
        "[0-9]{1,12}".prop_map(|age| ("age", age)),
        "[ -~]{0,20}".prop_map(|text| ("expires", text)),
        "[ -~]{0,20}".prop_map(|text| ("cache-control", text)),
        "[ -~]{0,20}".prop_map(|text| ("vary", text)),
    ];
    let others = prop::collection::vec(other, 0..5);
    (control, others).prop_map(|(control, others)| {
        let mut map = map(&[("cache-control", &control)]);
        for (name, value) in others {
            map.append(name, HeaderValue::from_str(&value).unwrap());
        }
        map
    })
}

proptest! {
    #[test]
    fn age_matches_the_rfc_formula(
        age in 0u64..10_000, skew in -5_000i64..5_000, delay in 0u64..100, stay in 0u64..10_000,
    ) {
        let request_time = NOW_MS / 1000;
        let date = request_time.checked_add_signed(skew).unwrap();
        let mut headers = map(&[("age", &age.to_string())]);
        headers.insert("date", validator::date_value(date));
        let found = Freshness::of(StatusCode::OK, &headers, &Rules::default(), request_time * 1000);
        let now = request_time + delay + stay;
        let expected = rfc_age(age, date, request_time, request_time + delay, now);
        prop_assert_eq!(found.age_s(now * 1000), expected);
    }

    #[test]
    fn freshness_never_increases_over_time(
        headers in some_response(), requested_ms: u64, early in 0u64..200_000, late in 0u64..200_000,
    ) {
        let stored = Freshness::of(StatusCode::OK, &headers, &Rules::default(), requested_ms);
        let (then, later) = (
            requested_ms.saturating_add(early),
            requested_ms.saturating_add(early).saturating_add(late),
        );
        prop_assert!(stored.age(then) <= stored.age(later));
        prop_assert!(stored.ttl_s(then) >= stored.ttl_s(later));
        let nothing = CacheControl::default();
        let rank = |now_ms| match reuse(&stored, &nothing, &Rules::default(), now_ms) {
            Reuse::Fresh => 0,
            Reuse::StaleWhileRevalidate => 1,
            _ => 2,
        };
        prop_assert!(rank(then) <= rank(later));
        let covered = |now_ms| may_serve_on_error(&stored, &nothing, &Rules::default(), now_ms);
        prop_assert!(covered(then) || !covered(later));
        prop_assert!(rank(then) > 0 || covered(then));
    }

    #[test]
    fn adding_a_restrictive_directive_never_permits_more(
        headers in some_response(),
        further in prop::sample::select(vec![
            "no-store", "private", "no-cache", "max-age=1", "max-age=x", "s-maxage=0",
            "must-revalidate", "unknown", "unknown=\"public\"", "",
        ]),
    ) {
        let request = RequestFacts::of(&Method::GET, &HeaderMap::new());
        let judge = |h: &HeaderMap| storable(&request, StatusCode::OK, h, &Rules::default(), NOW_MS);
        let before = judge(&headers);
        let mut stricter = headers;
        stricter.append("cache-control", HeaderValue::from_static(further));
        match (before, judge(&stricter)) {
            (Ok(before), Ok(after)) => {
                // An added `max-age` or `s-maxage` may override a shorter lifetime, so compare only lifetimes from the
                // same source.
                if before.basis == after.basis {
                    prop_assert!(after.lifetime <= before.lifetime);
                }
                prop_assert!(after.no_cache >= before.no_cache);
                prop_assert!(after.must_revalidate >= before.must_revalidate);
            }
            // Only an added lifetime can make an unstorable response storable.
            (Err(before), Ok(_)) => prop_assert!(
                further.contains("age=")
                    && matches!(before, UnstorableReason::NoFreshness | UnstorableReason::NeverReusable)
            ),
            (_, Err(_)) => {}
        }
    }

    #[test]
    fn stored_headers_are_as_fresh_as_the_received_ones(
        headers in some_response(), delay_ms in 0u64..3_000,
    ) {
        let received = Freshness::of(StatusCode::OK, &headers, &Rules::default(), NOW_MS);
        let stored = storable_headers(&headers, &[], NOW_MS + delay_ms);
        let again = Freshness::of(StatusCode::OK, &stored, &Rules::default(), NOW_MS);
        prop_assert_eq!(received.age(NOW_MS), again.age(NOW_MS));
        prop_assert_eq!(received.no_cache, again.no_cache);
        if headers.contains_key("date") {
            prop_assert_eq!(received, again);
        }
    }
}
