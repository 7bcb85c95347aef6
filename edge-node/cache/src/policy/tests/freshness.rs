//! Tests of freshness lifetime and age calculation.

use super::*;

#[test]
fn lifetime_sources_are_used_in_order_of_precedence() {
    let cc = |value| ("cache-control", value);
    let hour = ("expires", "Sun, 06 Nov 1994 09:49:37 GMT");
    let minute = ("expires", "Sun, 06 Nov 1994 08:50:37 GMT");
    let thousand_s = ("last-modified", "Sun, 06 Nov 1994 08:32:57 GMT");
    let years = ("last-modified", "Sat, 06 Nov 1982 08:32:57 GMT");
    let future = ("last-modified", "Sun, 06 Nov 1994 08:49:38 GMT");
    for (headers, seconds, basis) in [
        // `s-maxage` takes precedence over `max-age`, and that over `Expires` (RFC 9111 §4.2.1).
        (vec![cc("max-age=1, s-maxage=2"), hour], 2, Basis::SMaxage),
        (vec![cc("max-age=1"), hour, DATE], 1, Basis::MaxAge),
        (vec![cc("max-age=x"), hour, DATE], 0, Basis::MaxAge),
        (vec![cc("max-age=2147483649")], 1 << 31, Basis::MaxAge),
        (vec![hour, DATE], 3600, Basis::Expires),
        (
            vec![hour, ("date", "Sun, 06 Nov 1994 09:39:37 GMT")],
            600,
            Basis::Expires,
        ),
        (vec![hour, minute, DATE], 60, Basis::Expires),
        (vec![minute, hour, DATE], 60, Basis::Expires),
        (vec![hour, ("expires", "0"), DATE], 0, Basis::Expires),
        // `Expires` (RFC 9111 §5.3); the time of arrival replaces a missing `Date` (RFC 9110 §6.6.1).
        (vec![hour], 3600, Basis::Expires),
        (vec![hour, ("date", "now")], 3600, Basis::Expires),
        (vec![("expires", "0"), DATE], 0, Basis::Expires),
        (vec![("expires", ""), DATE], 0, Basis::Expires),
        (
            vec![("expires", "Sun, 06 Nov 1994 08:49:36 GMT"), DATE],
            0,
            Basis::Expires,
        ),
        (
            vec![("expires", "Fri, 31 Dec 9999 23:59:59 GMT"), DATE],
            1 << 31,
            Basis::Expires,
        ),
        // The heuristic lifetime is 10 % of the time since `Last-Modified`, at most a day (RFC 9111 §4.2.2).
        (vec![thousand_s, DATE], 100, Basis::Heuristic),
        (vec![thousand_s], 100, Basis::Heuristic),
        (vec![years, DATE], 86_400, Basis::Heuristic),
        (vec![future, DATE], 0, Basis::Nothing),
        (vec![("last-modified", "x")], 0, Basis::Nothing),
        (vec![], 0, Basis::Nothing),
    ] {
        let found = freshness(&headers);
        assert_eq!(found.lifetime, Duration::from_secs(seconds), "{headers:?}");
        assert_eq!(found.basis, basis, "{headers:?}");
    }
    let rules = Rules {
        default_ttl: Duration::from_secs(7),
        ..Rules::default()
    };
    for (code, headers, seconds) in [
        (200, vec![], 7),
        (404, vec![], 7),
        (302, vec![], 0),
        (200, vec![thousand_s, DATE], 100),
        (200, vec![cc("max-age=1")], 1),
        (200, vec![("expires", "0")], 0),
    ] {
        let found = Freshness::of(status(code), &map(&headers), &rules, NOW_MS);
        assert_eq!(
            found.lifetime,
            Duration::from_secs(seconds),
            "{code} {headers:?}"
        );
    }
}

#[test]
fn age_comes_from_the_age_and_date_headers() {
    let age = |value| ("age", value);
    for (headers, seconds) in [
        (vec![], 0),
        (vec![DATE], 0),
        // The `Age` header gives the response's initial age (RFC 9111 §5.1).
        (vec![age("100")], 100),
        (vec![age("100"), DATE], 100),
        (vec![age("0100")], 100),
        (vec![age("100, 7")], 100),
        (vec![age("100"), age("7")], 100),
        (vec![age("7"), age("100")], 7),
        (vec![age("-7")], 0),
        (vec![age("7.5")], 0),
        (vec![age("x, 7")], 0),
        (vec![age("")], 0),
        (vec![age("99999999999999999999")], 1 << 31),
        // A `Date` in the past also makes the response older (RFC 9111 §4.2.3).
        (vec![("date", "Sun, 06 Nov 1994 08:49:07 GMT")], 30),
        (
            vec![("date", "Sun, 06 Nov 1994 08:49:07 GMT"), age("7")],
            30,
        ),
        (
            vec![("date", "Sun, 06 Nov 1994 08:49:07 GMT"), age("70")],
            70,
        ),
        (vec![("date", "Sun, 06 Nov 1994 09:49:37 GMT")], 0),
        (vec![("date", "yesterday")], 0),
    ] {
        let found = freshness(&headers);
        assert_eq!(
            found.age(NOW_MS),
            Duration::from_secs(seconds),
            "{headers:?}"
        );
        assert_eq!(
            found.age_s(NOW_MS + 5999),
            (seconds + 5).min(1 << 31),
            "{headers:?}"
        );
    }
    let found = freshness(&[("cache-control", "max-age=60"), age("50")]);
    assert_eq!(
        [0, 9_999, 10_000, 20_000].map(|ms| found.ttl_s(NOW_MS + ms)),
        [10, 1, 0, -10]
    );
    assert!(found.is_fresh(NOW_MS + 9_999) && !found.is_fresh(NOW_MS + 10_000));
    assert_eq!(found.age(NOW_MS - 60_000), Duration::ZERO); // a clock that was set back
}

#[test]
fn freshness_stored_by_an_earlier_version_is_corrected() {
    for (directives, expected) in [
        ("s-maxage=60, stale-while-revalidate=30", false),
        (
            "s-maxage=60, stale-while-revalidate=30, must-revalidate",
            true,
        ),
        ("s-maxage=60", true),
        ("max-age=60, must-revalidate", true),
    ] {
        let headers = map(&[("cache-control", directives)]);
        let then = Freshness {
            must_revalidate: true,
            ..freshness(&[("cache-control", directives)])
        };
        assert_eq!(
            then.upgraded_with(&headers).must_revalidate,
            expected,
            "{directives}"
        );
    }
}
