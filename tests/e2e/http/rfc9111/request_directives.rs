//! Cache directives in requests (RFC 9111 §5.2.1, §5.4).

use super::{A_SECOND_PASSES, Case, case, get, head, reused_if};

pub(super) fn cases() -> Vec<Case> {
    let mut cases = fresh_cases();
    cases.extend(stale_cases());
    cases.extend(others());
    cases
}

/// Returns the cases for a response that is 30 seconds old and fresh for another 30.
fn fresh_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (section, directives, hit) in [
        ("9111 §5.2.1.1", "max-age=0", false),
        ("9111 §5.2.1.1", "max-age=10", false),
        ("9111 §5.2.1.1", "max-age=50", true),
        ("9111 §5.2.1.1", "max-age=3600", true),
        ("9111 §5.2.1.1", "Max-Age=0", false),
        ("9111 §5.2.1.1", "max-age=\"0\"", false),
        ("9111 §5.2.1.2", "max-stale", true),
        ("9111 §5.2.1.2", "max-stale=60", true),
        ("9111 §5.2.1.3", "min-fresh=10", true),
        ("9111 §5.2.1.3", "min-fresh=50", false),
        ("9111 §5.2.1.3", "min-fresh=3600", false),
        ("9111 §5.2.1.4", "no-cache", false),
        ("9111 §5.2.1.4", "No-Cache", false),
        ("9111 §5.2.1.4", "max-age=60, no-cache", false),
        ("9111 §5.2.1.5", "no-store", true),
        ("9111 §5.2.1.6", "no-transform", true),
        ("9111 §5.2.1.7", "only-if-cached", true),
        ("9111 §5.2.3", "x-unknown=1", true),
        ("9111 §5.2.3", "x=\"no-cache\"", true),
    ] {
        let second = get().request_header("cache-control", directives);
        let second = if hit {
            second.hit()
        } else {
            second.forwarded()
        };
        cases.push(
            case(
                section,
                format!("a request with {directives} for a fresh response"),
            )
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("age", "30")
                    .origin_header("etag", "\"a\""),
            )
            .then(second),
        );
    }
    cases
}

/// Returns the cases for a response that has been stale for 30 seconds.
fn stale_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (directives, hit) in [
        ("max-stale", true),
        ("max-stale=50", true),
        ("max-stale=10", false),
        ("max-stale=0", false),
        ("max-stale=x", false),
        ("max-stale=50, max-age=30", false),
        ("max-stale=50, max-age=120", true),
        ("max-age=120", false),
        ("max-stale, no-cache", false),
    ] {
        let second = get().request_header("cache-control", directives);
        // A stale response may be revalidated in the background.
        let second = if hit {
            second.either().of(1)
        } else {
            second.forwarded()
        };
        let second = if hit {
            second.cache_status("hit")
        } else {
            second
        };
        cases.push(
            case(
                "9111 §5.2.1.2",
                format!("a request with {directives} for a stale response"),
            )
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("age", "90")
                    .origin_header("etag", "\"a\""),
            )
            .then(second),
        );
    }
    for forbidding in [
        "must-revalidate",
        "proxy-revalidate",
        "s-maxage=60",
        "no-cache",
    ] {
        cases.push(
            case("9111 §4.2.4", format!("{forbidding} forbids max-stale"))
                .then(
                    get()
                        .cc(&format!("max-age=60, {forbidding}"))
                        .origin_header("age", "90")
                        .origin_header("etag", "\"a\""),
                )
                .then(
                    get()
                        .request_header("cache-control", "max-stale=600")
                        .forwarded(),
                ),
        );
    }
    cases
}

fn others() -> Vec<Case> {
    let mut cases = vec![
        case(
            "9111 §5.2.1.7",
            "only-if-cached without anything stored is 504",
        )
        .then(
            get()
                .request_header("cache-control", "only-if-cached")
                .hit()
                .gets(504),
        ),
        case(
            "9111 §5.2.1.7",
            "only-if-cached for a stale response is 504",
        )
        .then(get().cc("max-age=1").origin_header("etag", "\"a\""))
        .then(
            get()
                .after(A_SECOND_PASSES)
                .request_header("cache-control", "only-if-cached")
                .hit()
                .gets(504),
        ),
        case(
            "9111 §5.2.1.7",
            "only-if-cached with max-stale for a stale response is a hit",
        )
        .then(get().cc("max-age=1").origin_header("etag", "\"a\""))
        .then(
            get()
                .after(A_SECOND_PASSES)
                .request_header("cache-control", "only-if-cached, max-stale")
                .either()
                .gets(200)
                .cache_status("hit"),
        ),
        case("9111 §5.2.1.7", "only-if-cached for another variant is 504")
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("vary", "X-A")
                    .request_header("x-a", "1"),
            )
            .then(
                get()
                    .request_header("cache-control", "only-if-cached")
                    .request_header("x-a", "2")
                    .hit()
                    .gets(504),
            ),
        case("9111 §5.2.1.7", "only-if-cached and HEAD").then(
            head()
                .request_header("cache-control", "only-if-cached")
                .hit()
                .gets(504),
        ),
        case(
            "9111 §5.2.1.4",
            "the response to a no-cache request is stored",
        )
        .then(get().cc("max-age=60").origin_header("etag", "\"a\""))
        .then(
            get()
                .request_header("cache-control", "no-cache")
                .cc("max-age=60")
                .origin_header("etag", "\"b\"")
                .forwarded(),
        )
        .then(get().hit().of(2)),
        case("9111 §5.2.1.4", "no-cache is validated")
            .then(get().cc("max-age=60").origin_header("etag", "\"a\""))
            .then(
                get()
                    .request_header("cache-control", "no-cache")
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated(),
            ),
        case("9111 §5.2.1.4", "no-cache on a miss stores the response")
            .then(
                get()
                    .request_header("cache-control", "no-cache")
                    .cc("max-age=60"),
            )
            .then(get().hit()),
        case("9111 §5.2.1.1", "max-age=0 on a miss stores the response")
            .then(
                get()
                    .request_header("cache-control", "max-age=0")
                    .cc("max-age=60"),
            )
            .then(get().hit()),
    ];
    for (first, second) in [
        ("x", "no-cache"),
        ("no-cache", "x"),
        ("max-age=600", "max-age=0"),
    ] {
        cases.push(
            case(
                "9110 §5.3",
                format!("a request with {first} and {second} on two lines"),
            )
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("age", "1")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                get()
                    .request_header("cache-control", first)
                    .request_header("cache-control", second)
                    .forwarded(),
            ),
        );
    }
    cases.push(reused_if(
        false,
        "9111 §5.2.1.5",
        "the response to a no-store request",
        get()
            .request_header("cache-control", "no-store")
            .cc("max-age=60"),
    ));
    for (headers, hit) in [
        (&[("pragma", "no-cache")][..], false),
        (&[("pragma", "No-Cache")], false),
        (&[("pragma", "x, no-cache")], false),
        (&[("pragma", "x")], true),
        (
            &[("pragma", "no-cache"), ("cache-control", "max-age=60")],
            true,
        ),
        (&[("pragma", "no-cache"), ("cache-control", "x")], true),
    ] {
        let second =
            (headers.iter()).fold(get(), |all, (name, value)| all.request_header(name, value));
        let second = if hit {
            second.hit()
        } else {
            second.forwarded()
        };
        cases.push(
            case("9111 §5.4", format!("a request with {headers:?}"))
                .then(get().cc("max-age=60").origin_header("etag", "\"a\""))
                .then(second),
        );
    }
    cases
}
