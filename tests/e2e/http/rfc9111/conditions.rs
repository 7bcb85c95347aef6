//! Conditional requests from clients (RFC 9110 §13).

use super::{Case, EARLIER, LATER, MODIFIED, NONE_MATCH, SINCE, case, get, head};

/// Returns the cases for conditional requests against a fresh response with the ETag `"a"` and a date (RFC 9110
/// §13.2.2).
pub(super) fn cases() -> Vec<Case> {
    type Headers = &'static [(&'static str, &'static str)];
    let rows: [(&str, Headers, u16); 34] = [
        ("If-None-Match that matches", &[(NONE_MATCH, "\"a\"")], 304),
        ("If-None-Match that differs", &[(NONE_MATCH, "\"b\"")], 200),
        ("a weak If-None-Match", &[(NONE_MATCH, "W/\"a\"")], 304),
        (
            "If-None-Match with a list",
            &[(NONE_MATCH, "\"x\", \"a\" , \"y\"")],
            304,
        ),
        (
            "If-None-Match with a weak list",
            &[(NONE_MATCH, "W/\"x\", W/\"a\"")],
            304,
        ),
        (
            "If-None-Match on two lines",
            &[(NONE_MATCH, "\"x\""), (NONE_MATCH, "\"a\"")],
            304,
        ),
        ("If-None-Match: *", &[(NONE_MATCH, "*")], 304),
        ("If-None-Match without quotes", &[(NONE_MATCH, "a")], 200),
        (
            "If-None-Match in another case",
            &[(NONE_MATCH, "\"A\"")],
            200,
        ),
        (
            "If-None-Match with a comma inside an ETag",
            &[(NONE_MATCH, "\"x,a\"")],
            200,
        ),
        (
            "If-None-Match with empty members",
            &[(NONE_MATCH, ", \"a\",")],
            304,
        ),
        ("an empty If-None-Match", &[(NONE_MATCH, "")], 200),
        ("If-Modified-Since equal", &[(SINCE, MODIFIED)], 304),
        ("If-Modified-Since later", &[(SINCE, LATER)], 304),
        ("If-Modified-Since earlier", &[(SINCE, EARLIER)], 200),
        ("If-Modified-Since now", &[(SINCE, "{+0}")], 304),
        (
            "If-Modified-Since in RFC 850 format",
            &[(SINCE, "Sunday, 06-Nov-94 08:49:37 GMT")],
            304,
        ),
        (
            "If-Modified-Since in asctime format",
            &[(SINCE, "Sun Nov  6 08:49:37 1994")],
            304,
        ),
        ("an invalid If-Modified-Since", &[(SINCE, "yesterday")], 200),
        ("an empty If-Modified-Since", &[(SINCE, "")], 200),
        (
            "a matching ETag and an earlier date",
            &[(NONE_MATCH, "\"a\""), (SINCE, EARLIER)],
            304,
        ),
        (
            "another ETag and a later date",
            &[(NONE_MATCH, "\"b\""), (SINCE, LATER)],
            200,
        ),
        ("If-Match that matches", &[("if-match", "\"a\"")], 200),
        (
            "If-Match with a matching list",
            &[("if-match", "\"x\", \"a\"")],
            200,
        ),
        ("If-Match: *", &[("if-match", "*")], 200),
        ("If-Match that differs", &[("if-match", "\"b\"")], 412),
        ("a weak If-Match", &[("if-match", "W/\"a\"")], 412),
        (
            "If-Unmodified-Since equal",
            &[("if-unmodified-since", MODIFIED)],
            200,
        ),
        (
            "If-Unmodified-Since later",
            &[("if-unmodified-since", LATER)],
            200,
        ),
        (
            "If-Unmodified-Since earlier",
            &[("if-unmodified-since", EARLIER)],
            412,
        ),
        (
            "an invalid If-Unmodified-Since",
            &[("if-unmodified-since", "x")],
            200,
        ),
        (
            "a matching If-Match and an earlier If-Unmodified-Since",
            &[("if-match", "\"a\""), ("if-unmodified-since", EARLIER)],
            200,
        ),
        (
            "If-Match and If-None-Match both match",
            &[("if-match", "\"a\""), (NONE_MATCH, "\"a\"")],
            304,
        ),
        (
            "If-Match differs and If-None-Match matches",
            &[("if-match", "\"b\""), (NONE_MATCH, "\"a\"")],
            412,
        ),
    ];
    let stored = || {
        get()
            .cc("max-age=60")
            .origin_header("etag", "\"a\"")
            .origin_header("last-modified", MODIFIED)
            .origin_header("content-type", "text/plain")
            .origin_header("vary", "X-A")
    };
    let mut cases = Vec::new();
    for (name, headers, status) in rows {
        let second =
            (headers.iter()).fold(get(), |all, (name, value)| all.request_header(name, value));
        let second = second.hit();
        let second = match status {
            200 => second,
            304 => second
                .gets(304)
                .body("")
                .has("etag", "\"a\"")
                .has("cache-control", "max-age=60")
                .has("vary", "X-A"),
            _ => second.gets(status),
        };
        let name = format!("{name}: {status}");
        cases.push(case("9110 §13.2.2", name).then(stored()).then(second));
    }
    cases.push(
        case("9110 §13.1.2", "If-None-Match and HEAD: 304")
            .then(stored())
            .then(head().request_header(NONE_MATCH, "\"a\"").hit().gets(304)),
    );
    cases.push(
        case("9110 §13.1.2", "a weak stored ETag and If-None-Match: 304")
            .then(get().cc("max-age=60").origin_header("etag", "W/\"a\""))
            .then(get().request_header(NONE_MATCH, "\"a\"").hit().gets(304)),
    );
    cases.push(
        case("9110 §13.1.1", "a weak stored ETag and If-Match: 412")
            .then(get().cc("max-age=60").origin_header("etag", "W/\"a\""))
            .then(get().request_header("if-match", "W/\"a\"").hit().gets(412)),
    );
    cases.push(
        case(
            "9110 §13.1.3",
            "If-Modified-Since before Date, without Last-Modified: 200",
        )
        .then(get().cc("max-age=60"))
        .then(get().request_header(SINCE, EARLIER).hit()),
    );
    cases.push(
        case("9110 §13.2.1", "conditions are ignored for a stored 404")
            .then(
                get()
                    .origin_status(404)
                    .cc("max-age=60")
                    .origin_header("etag", "\"a\""),
            )
            .then(get().request_header(NONE_MATCH, "\"a\"").hit()),
    );
    cases.push(
        case(
            "9111 §4.3.2",
            "If-None-Match on a miss is forwarded, and a 200 is stored for others",
        )
        .then(
            get()
                .request_header(NONE_MATCH, "\"a\"")
                .cc("max-age=60")
                .origin_header("etag", "\"a\"")
                .with(NONE_MATCH, "\"a\"")
                .gets(304)
                .body(""),
        )
        .then(get().hit()),
    );
    for (name, value, status) in [
        ("if-none-match", "\"b\"", 200),
        ("if-modified-since", MODIFIED, 304),
        ("if-modified-since", EARLIER, 200),
        ("if-match", "\"a\"", 200),
        ("if-match", "\"b\"", 412),
        ("if-unmodified-since", MODIFIED, 200),
        ("if-unmodified-since", EARLIER, 412),
    ] {
        // The scripted origin ignores conditional headers, so the edge must evaluate this one.
        let first = stored().request_header(name, value).with(name, value);
        let first = if status == 200 {
            first
        } else {
            first.gets(status)
        };
        cases.push(
            case(
                "9110 §13.2.1",
                format!("{name}: {value} on a miss is {status}, and stores the full response"),
            )
            .then(first)
            .then(get().hit()),
        );
    }
    cases
}
