//! Serving stored responses: fresh, stale, and instead of errors.

use super::*;

#[test]
fn reuse_follows_request_and_response_directives() {
    use Reuse::{Fresh, StaleAccepted, StaleWhileRevalidate, Validate};
    let stale = Validate(ValidationReason::Stale);
    let by_request = Validate(ValidationReason::Request);
    for (response, age_s, request, expected) in [
        // A response is fresh while its age is below its lifetime (RFC 9111 §4.2).
        ("max-age=60", 59, "", Fresh),
        ("max-age=60", 60, "", stale),
        // `stale-while-revalidate` allows serving stale within its window (RFC 5861 §3).
        (
            "max-age=60, stale-while-revalidate=30",
            60,
            "",
            StaleWhileRevalidate,
        ),
        (
            "max-age=60, stale-while-revalidate=30",
            89,
            "",
            StaleWhileRevalidate,
        ),
        ("max-age=60, stale-while-revalidate=30", 90, "", stale),
        ("max-age=60, stale-if-error=30", 60, "", stale),
        // `must-revalidate` forbids serving stale, even if another directive allows it (RFC 9111 §4.2.4).
        (
            "max-age=60, stale-while-revalidate=30, must-revalidate",
            60,
            "max-stale",
            stale,
        ),
        (
            "max-age=60, stale-while-revalidate=30, proxy-revalidate",
            60,
            "max-stale",
            stale,
        ),
        ("s-maxage=60", 60, "max-stale", stale),
        ("s-maxage=60, stale-while-revalidate=0", 60, "", stale),
        // An explicit stale window applies despite s-maxage; Next.js sends both.
        (
            "s-maxage=60, stale-while-revalidate=30",
            60,
            "",
            StaleWhileRevalidate,
        ),
        (
            "s-maxage=60, stale-while-revalidate",
            9_999_999,
            "",
            StaleWhileRevalidate,
        ),
        (
            "s-maxage=60, stale-while-revalidate=30, must-revalidate",
            60,
            "",
            stale,
        ),
        ("max-age=60, must-revalidate", 59, "", Fresh),
        // A response with `no-cache` is always revalidated (RFC 9111 §5.2.2.4).
        (
            "no-cache, max-age=60",
            0,
            "",
            Validate(ValidationReason::NoCache),
        ),
        (
            "no-cache, max-age=60, stale-while-revalidate=9",
            61,
            "max-stale",
            Validate(ValidationReason::NoCache),
        ),
        ("no-cache=\"x\", max-age=60", 0, "", Fresh),
        // `no-cache` in a request forces revalidation (RFC 9111 §5.2.1.4).
        ("max-age=60", 0, "no-cache", by_request),
        ("max-age=60", 60, "no-cache", stale),
        // `max-age` in a request limits the age that the client accepts (RFC 9111 §5.2.1.1).
        ("max-age=60", 10, "max-age=10", Fresh),
        ("max-age=60", 11, "max-age=10", by_request),
        ("max-age=60", 1, "max-age=0", by_request),
        ("max-age=60", 0, "max-age=x", Fresh),
        (
            "max-age=60, stale-while-revalidate=30",
            70,
            "max-age=100",
            stale,
        ),
        ("max-age=60", 70, "max-age=100, max-stale=10", StaleAccepted),
        ("max-age=60", 70, "max-age=50, max-stale=20", stale),
        // `min-fresh` in a request demands a minimum remaining TTL (RFC 9111 §5.2.1.3).
        ("max-age=60", 50, "min-fresh=10", Fresh),
        ("max-age=60", 51, "min-fresh=10", by_request),
        (
            "max-age=60, stale-while-revalidate=30",
            61,
            "min-fresh=0",
            stale,
        ),
        // `max-stale` in a request accepts a stale response (RFC 9111 §5.2.1.2).
        ("max-age=60", 70, "max-stale=10", StaleAccepted),
        ("max-age=60", 71, "max-stale=10", stale),
        ("max-age=60", 9_999_999, "max-stale", StaleAccepted),
        ("max-age=60", 61, "max-stale=x", stale),
        (
            "max-age=60, stale-while-revalidate=30",
            70,
            "max-stale",
            StaleWhileRevalidate,
        ),
        // Requests with `no-store` or `only-if-cached` may get a cached response (RFC 9111 §5.2.1.5, §5.2.1.7).
        ("max-age=60", 0, "no-store", Fresh),
        ("max-age=60", 0, "only-if-cached", Fresh),
        ("max-age=60", 60, "only-if-cached", stale),
        ("max-age=60", 0, "only-if-cached, no-cache", by_request),
        ("max-age=60", 61, "only-if-cached, max-stale", StaleAccepted),
        // A reload does not revalidate a fresh `immutable` response, unless it is forced (RFC 8246 §2).
        ("max-age=60, immutable", 10, "max-age=0", Fresh),
        ("max-age=60, immutable", 10, "no-cache", by_request),
        ("max-age=60, immutable", 60, "max-age=0", stale),
    ] {
        let stored = freshness(&[("cache-control", response)]);
        let now_ms = NOW_MS + age_s * 1000;
        let found = reuse(&stored, &cache_control(request), &Rules::default(), now_ms);
        assert_eq!(found, expected, "{response:?} at {age_s} s for {request:?}");
    }
    let ignores_client = Rules {
        honour_client: false,
        ..Rules::default()
    };
    let stored = freshness(&[("cache-control", "max-age=60")]);
    let all = cache_control("no-cache, max-age=0, min-fresh=90, max-stale");
    assert_eq!(reuse(&stored, &all, &ignores_client, NOW_MS), Fresh);
    assert_eq!(
        reuse(&stored, &all, &ignores_client, NOW_MS + 60_000),
        stale
    );
    let now_ms = NOW_MS + 60_000;
    assert_eq!(
        reuse(
            &stored,
            &cache_control("only-if-cached"),
            &ignores_client,
            now_ms
        ),
        stale
    );
}

#[test]
fn stale_if_error_lasts_a_day_or_as_configured() {
    const DAY_S: u64 = 24 * 60 * 60;
    for (response, age_s, request, expected) in [
        // `stale-if-error` allows serving stale within its window (RFC 5861 §4).
        ("max-age=60, stale-if-error=30", 89, "", true),
        ("max-age=60, stale-if-error=30", 90, "", false),
        ("max-age=60", 59 + DAY_S, "", true),
        ("max-age=60", 60 + DAY_S, "", false),
        ("max-age=60", 60 + DAY_S, "stale-if-error=99999", true),
        ("max-age=60, stale-if-error=0", 60, "", false),
        (
            "max-age=60, stale-if-error=0",
            89,
            "stale-if-error=30",
            true,
        ),
        (
            "max-age=60, stale-if-error=30",
            89,
            "stale-if-error=1",
            true,
        ),
        ("max-age=60, stale-while-revalidate=30", 9_999, "", true),
        ("public", 60, "", false),
        // A fresh response is served on an origin error, even if the client requested revalidation.
        ("max-age=60", 59, "no-cache", true),
        // `must-revalidate` forbids serving stale, even on an origin error (RFC 9111 §4.2.4).
        (
            "max-age=60, stale-if-error=30, must-revalidate",
            60,
            "",
            false,
        ),
        (
            "max-age=60, stale-if-error=30, must-revalidate",
            59,
            "",
            true,
        ),
        ("s-maxage=60", 60, "stale-if-error=30", false),
        ("s-maxage=60, stale-if-error=0", 60, "", false),
        ("s-maxage=60, stale-if-error=30", 60, "", true),
        ("s-maxage=60, stale-while-revalidate=30", 9_999, "", true),
        ("no-cache, max-age=60, stale-if-error=30", 0, "", false),
    ] {
        let stored = freshness(&[("cache-control", response)]);
        let now_ms = NOW_MS + age_s * 1000;
        let found = may_serve_on_error(&stored, &cache_control(request), &Rules::default(), now_ms);
        assert_eq!(found, expected, "{response:?} at {age_s} s for {request:?}");
    }
    let errors: Vec<_> = (100..=999).filter(|code| is_error(status(*code))).collect();
    let server_errors = (500..=599).filter(|code| *code != 501);
    let expected = Vec::from_iter([429].into_iter().chain(server_errors));
    assert_eq!(errors, expected);
}

#[test]
fn site_sets_stale_if_error_and_heuristics() {
    let now_ms = NOW_MS + 61_000;
    for (window_s, directives, expected) in [
        (None, "max-age=60", true),
        (Some(0), "max-age=60", false),
        (Some(9), "max-age=60", true),
        (Some(1), "max-age=60", false),
        (Some(0), "max-age=60, stale-if-error=9", true),
        (None, "s-maxage=60", false),
        (Some(9), "s-maxage=60", true),
        (Some(9), "s-maxage=60, proxy-revalidate", false),
    ] {
        let rules = Rules {
            stale_if_error: window_s.map(Duration::from_secs),
            ..Rules::default()
        };
        let headers = map(&[("cache-control", directives)]);
        let stored = Freshness::of(StatusCode::OK, &headers, &rules, NOW_MS);
        let found = may_serve_on_error(&stored, &CacheControl::default(), &rules, now_ms);
        assert_eq!(found, expected, "{directives} with {window_s:?}");
    }
    let rules = Rules {
        heuristic: false,
        ..Rules::default()
    };
    let modified = map(&[("last-modified", "Sat, 06 Nov 1982 08:32:57 GMT")]);
    let found = Freshness::of(StatusCode::OK, &modified, &rules, NOW_MS);
    assert_eq!(
        (found.lifetime, found.basis),
        (Duration::ZERO, Basis::Nothing)
    );
}

#[test]
fn a_possibly_personalized_response_is_not_served_stale_on_errors() {
    let cookie = ("cookie", "a=b");
    let etag = ("etag", "\"a\"");
    let cc = |value| ("cache-control", value);
    let refused = Err(UnstorableReason::Credentials);
    for (request, headers, expected) in [
        (vec![], vec![etag], Ok(false)),
        (vec![], vec![cc("public"), etag], Ok(true)),
        (vec![cookie], vec![etag], refused),
        (vec![cookie], vec![cc("max-age=0"), etag], refused),
        (
            vec![cookie],
            vec![cc("no-cache, must-revalidate"), etag],
            refused,
        ),
        (vec![cookie], vec![("last-modified", DATE.1), DATE], refused),
        (vec![cookie], vec![("vary", "cookie"), etag], refused),
        (vec![cookie], vec![cc("public, max-age=0"), etag], refused),
        (vec![cookie], vec![cc("max-age=1")], Ok(true)),
    ] {
        let facts = RequestFacts::of(&Method::GET, &map(&request));
        let rules = Rules::default();
        let stored = crate::sharing::admit(&facts, StatusCode::OK, &map(&headers), &rules, NOW_MS);
        let directives = CacheControl::default();
        let now_ms = NOW_MS + 2_000;
        let found = stored.map(|stored| may_serve_on_error(&stored, &directives, &rules, now_ms));
        assert_eq!(found, expected, "{request:?} {headers:?}");
    }
}
