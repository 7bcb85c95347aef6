//! When a stale response may be served (RFC 9111 §4.2.4, RFC 5861, RFC 8246).

use super::{A_SECOND_PASSES, Case, Exchange, case, get};

pub(super) fn cases() -> Vec<Case> {
    let mut cases = background_revalidation();
    cases.extend(instead_of_errors());
    cases.extend(immutable());
    cases
}

/// Returns a GET that is sent after a response with a one-second lifetime has become stale.
fn later() -> Exchange {
    get().after(A_SECOND_PASSES)
}

fn background_revalidation() -> Vec<Case> {
    let mut cases = vec![
        case(
            "5861 §3",
            "stale-while-revalidate serves stale and revalidates in the background",
        )
        .then(
            get()
                .cc("max-age=1, stale-while-revalidate=60")
                .origin_header("etag", "\"a\""),
        )
        .then(
            later()
                .origin_status(304)
                .cc("max-age=60")
                .origin_header("etag", "\"a\"")
                .in_background()
                .of(1)
                .with("if-none-match", "\"a\""),
        )
        .then(get().after(A_SECOND_PASSES).hit()),
        case("5861 §3", "a background fetch replaces the stale response")
            .then(get().cc("max-age=1, stale-while-revalidate=60"))
            .then(later().cc("max-age=60").in_background())
            .then(get().hit().of(2)),
        case("5861 §3", "a background error keeps the stale response")
            .then(get().cc("max-age=1, stale-while-revalidate=60, stale-if-error=60"))
            .then(later().origin_status(503).in_background())
            .then(get().origin_status(503).in_background()),
        case("5861 §3", "max-age=0 has a window too")
            .then(get().cc("max-age=0, stale-while-revalidate=60"))
            .then(
                get()
                    .cc("max-age=0, stale-while-revalidate=60")
                    .in_background(),
            ),
        case("5861 §3", "after the window the request is forwarded")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=1")
                    .origin_header("etag", "\"a\""),
            )
            .then(later().after(A_SECOND_PASSES * 3 / 2).forwarded()),
        case("5861 §3", "a zero window serves nothing stale")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=0")
                    .origin_header("etag", "\"a\""),
            )
            .then(later().forwarded()),
        case("5861 §3", "a non-numeric window is ignored")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=x")
                    .origin_header("etag", "\"a\""),
            )
            .then(later().forwarded()),
        case("5861 §3", "a stale hit has Age and a negative ttl")
            .then(get().cc("max-age=1, stale-while-revalidate=60"))
            .then(later().in_background().age(2).cache_status("hit").ttl(-1)),
        case("5861 §3", "the window starts when Age reaches the lifetime")
            .then(
                get()
                    .cc("max-age=60, stale-while-revalidate=60")
                    .origin_header("age", "90"),
            )
            .then(get().cc("max-age=60").in_background()),
        case("5861 §3", "an Age beyond the window serves nothing stale")
            .then(
                get()
                    .cc("max-age=60, stale-while-revalidate=60")
                    .origin_header("age", "150"),
            )
            .then(get().forwarded()),
        case("5861 §3", "no-cache in a request forbids a stale response")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=60")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                later()
                    .request_header("cache-control", "no-cache")
                    .cc("max-age=60")
                    .forwarded(),
            ),
        case("5861 §3", "min-fresh in a request forbids a stale response")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=60")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                later()
                    .request_header("cache-control", "min-fresh=1")
                    .cc("max-age=60")
                    .forwarded(),
            ),
        case("5861 §3", "a range is served from a stale response")
            .then(
                get()
                    .cc("max-age=1, stale-while-revalidate=60")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                later()
                    .request_header("range", "bytes=0-1")
                    .cc("max-age=60")
                    .origin_header("etag", "\"b\"")
                    .in_background()
                    .gets(206)
                    .body("an")
                    .without("range"),
            )
            .then(get().hit().of(2)),
        case("5861 §3", "a background 404 replaces the stale response")
            .then(get().cc("max-age=1, stale-while-revalidate=60"))
            .then(later().origin_status(404).cc("max-age=60").in_background())
            .then(get().hit().of(2)),
        case(
            "5861 §3",
            "a private background response removes the stale one",
        )
        .then(get().cc("max-age=1, stale-while-revalidate=60"))
        .then(later().cc("private").in_background())
        .then(get().forwarded()),
        case("9213 §2", "CDN-Cache-Control may set the window")
            .then(
                get()
                    .origin_header("cdn-cache-control", "max-age=1, stale-while-revalidate=60")
                    .cc("no-store"),
            )
            .then(later().cc("max-age=60").in_background()),
        case("5861 §3", "s-maxage does not cancel an explicit window")
            .then(get().cc("s-maxage=1, stale-while-revalidate=60"))
            .then(later().cc("max-age=60").in_background()),
        case("5861 §3", "a window without a value is unlimited")
            .then(get().cc("s-maxage=1, stale-while-revalidate"))
            .then(later().cc("max-age=60").in_background()),
        case(
            "9111 §5.2.2.10",
            "s-maxage overrides the client's max-stale",
        )
        .then(get().cc("s-maxage=1").origin_header("etag", "\"a\""))
        .then(
            later()
                .request_header("cache-control", "max-stale")
                .forwarded(),
        ),
    ];
    for forbidding in ["must-revalidate", "proxy-revalidate", "no-cache"] {
        cases.push(
            case("9111 §4.2.4", format!("{forbidding} disables the window"))
                .then(
                    get()
                        .cc(&format!(
                            "max-age=1, stale-while-revalidate=60, {forbidding}"
                        ))
                        .origin_header("etag", "\"a\""),
                )
                .then(later().forwarded()),
        );
    }
    cases
}

fn instead_of_errors() -> Vec<Case> {
    let mut cases = Vec::new();
    let tagged = |directives: &str| get().cc(directives).origin_header("etag", "\"a\"");
    for status in [500, 502, 503, 504] {
        cases.push(
            case("5861 §4", format!("{status} within the window"))
                .then(tagged("max-age=1, stale-if-error=60"))
                .then(later().origin_status(status).validated().of(1)),
        );
        cases.push(
            case("5861 §4", format!("{status} outside the window"))
                .then(tagged("max-age=1, stale-if-error=1"))
                .then(
                    later()
                        .after(A_SECOND_PASSES * 3 / 2)
                        .origin_status(status)
                        .forwarded(),
                ),
        );
        cases.push(
            case("5861 §4", format!("{status} without a window"))
                .then(tagged("max-age=1, stale-if-error=0"))
                .then(later().origin_status(status).forwarded()),
        );
        cases.push(
            case("9111 §4.2.4", format!("{status} with the default window"))
                .then(tagged("max-age=1"))
                .then(
                    later()
                        .origin_status(status)
                        .validated()
                        .of(1)
                        .cache_status("fwd=stale")
                        .cache_status("detail="),
                ),
        );
    }
    for status in [401, 403, 404, 410, 451] {
        let name = format!("{status} removes the stale response");
        cases.push(
            case("5861 §4", name)
                .then(tagged("max-age=1, stale-if-error=60"))
                .then(later().origin_status(status).cc("no-store").forwarded())
                .then(get().origin_status(503).forwarded()),
        );
        cases.push(
            case(
                "5861 §3",
                format!("{status} in the background ends the window"),
            )
            .then(tagged("max-age=1, stale-while-revalidate=60"))
            .then(later().origin_status(status).cc("no-store").in_background())
            .then(get().origin_status(503).forwarded()),
        );
        cases.push(
            case("9111 §4.1", format!("{status} removes all variants"))
                .then(
                    get()
                        .request_header("accept-language", "en")
                        .cc("max-age=60")
                        .origin_header("vary", "accept-language"),
                )
                .then(
                    get()
                        .request_header("accept-language", "de")
                        .origin_status(status)
                        .cc("no-store")
                        .forwarded(),
                )
                .then(get().request_header("accept-language", "en").forwarded()),
        );
    }
    cases.push(
        case(
            "5861 §4",
            "403 for one cookie does not affect other variants",
        )
        .then(
            get()
                .request_header("cookie", "a=1")
                .cc("max-age=60")
                .origin_header("vary", "cookie"),
        )
        .then(
            get()
                .request_header("cookie", "a=2")
                .origin_status(403)
                .cc("no-store")
                .forwarded(),
        )
        .then(get().request_header("cookie", "a=1").hit()),
    );
    for status in [400, 403, 404, 410, 501] {
        cases.push(
            case(
                "5861 §4",
                format!("{status} does not trigger stale-if-error"),
            )
            .then(tagged("max-age=1, stale-if-error=60"))
            .then(later().origin_status(status).forwarded()),
        );
    }
    cases.push(
        case("5861 §4", "origin closes within the window")
            .then(tagged("max-age=1, stale-if-error=60"))
            .then(later().closes().validated().of(1)),
    );
    cases.push(
        case("5861 §4", "origin truncates its headers within the window")
            .then(tagged("max-age=1, stale-if-error=60"))
            .then(later().breaks().validated().of(1)),
    );
    cases.push(
        case("5861 §4", "origin closes outside the window")
            .then(tagged("max-age=1, stale-if-error=1"))
            .then(
                later()
                    .after(A_SECOND_PASSES * 3 / 2)
                    .closes()
                    .forwarded()
                    .gets(502),
            ),
    );
    cases.push(
        case("9111 §4.2.4", "origin closes with the default window")
            .then(tagged("max-age=1"))
            .then(later().closes().validated().of(1).cache_status("fwd=stale")),
    );
    cases.push(
        case("9111 §4.2.4", "origin closes with a zero window")
            .then(tagged("max-age=1, stale-if-error=0"))
            .then(later().closes().forwarded().gets(502)),
    );
    cases.push(
        case("9111 §4.2.4", "origin closes and nothing is stored").then(get().closes().gets(502)),
    );
    cases.push(
        case("5861 §4", "a request may set stale-if-error")
            .then(tagged("max-age=1, stale-if-error=0"))
            .then(
                later()
                    .request_header("cache-control", "stale-if-error=60")
                    .origin_status(503)
                    .validated()
                    .of(1),
            ),
    );
    for (forbidding, window) in [
        ("must-revalidate", ", stale-if-error=60"),
        ("proxy-revalidate", ", stale-if-error=60"),
        ("no-cache", ", stale-if-error=60"),
        ("s-maxage=1", ""),
    ] {
        let directives = format!("max-age=1, {forbidding}{window}");
        cases.push(
            case(
                "9111 §4.2.4",
                format!("{forbidding} forbids a stale response on 503"),
            )
            .then(tagged(&directives))
            .then(later().origin_status(503).forwarded()),
        );
        cases.push(
            case(
                "9111 §4.2.4",
                format!("{forbidding} forbids a stale response if the origin closes"),
            )
            .then(tagged(&directives))
            .then(later().closes().forwarded().gets(502)),
        );
    }
    cases.push(
        case("5861 §4", "the origin is retried after an error")
            .then(tagged("max-age=1, stale-if-error=60"))
            .then(later().origin_status(503).validated().of(1))
            .then(get().cc("max-age=60").validated())
            .then(get().hit().of(3)),
    );
    cases
}

fn immutable() -> Vec<Case> {
    let stored = || {
        get()
            .cc("max-age=60, immutable")
            .origin_header("etag", "\"a\"")
    };
    vec![
        case("8246 §2", "a reload of an immutable response is a hit")
            .then(stored())
            .then(get().request_header("cache-control", "max-age=0").hit()),
        case(
            "8246 §2",
            "a forced reload of an immutable response is forwarded",
        )
        .then(stored())
        .then(
            get()
                .request_header("cache-control", "no-cache")
                .forwarded(),
        ),
        case("8246 §2", "a stale immutable response is revalidated")
            .then(
                get()
                    .cc("max-age=1, immutable")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated(),
            ),
        case("8246 §2", "immutable with a value is immutable")
            .then(
                get()
                    .cc("max-age=60, immutable=1")
                    .origin_header("etag", "\"a\""),
            )
            .then(get().request_header("cache-control", "max-age=0").hit()),
    ]
}
