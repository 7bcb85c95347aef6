//! Which stored response a request selects: cache keys and `Vary` (RFC 9111 §2, §4.1).

use super::{Case, Exchange, case, get, not_reused, reused};

pub(super) fn cases() -> Vec<Case> {
    let mut cases = keys();
    cases.extend(selected());
    cases.extend(many());
    cases
}

fn fresh() -> Exchange {
    get().cc("max-age=60")
}

fn keys() -> Vec<Case> {
    let mut cases = Vec::new();
    for (name, one, other, same) in [
        (
            "different queries have different keys",
            "/?a=1",
            "/?a=2",
            false,
        ),
        ("a query differs from no query", "/", "/?a=1", false),
        ("an empty query differs from no query", "/", "/?", false),
        ("parameter order matters", "/?a=1&b=2", "/?b=2&a=1", false),
        ("paths are case-sensitive", "/A", "/a", false),
        ("the same query has the same key", "/?a=1", "/?a=1", true),
        ("a trailing slash matters", "/a", "/a/", false),
        ("%2F differs from a slash", "/a%2Fb", "/a/b", false),
        ("an encoded letter equals the letter", "/%61", "/a", true),
        (
            "percent-encoding is case-insensitive",
            "/%c3%A9",
            "/%C3%a9",
            true,
        ),
        ("a plus differs from %20", "/?a=+", "/?a=%20", false),
    ] {
        let second = get().at(other);
        let second = if same { second.hit() } else { second };
        cases.push(case("9111 §2", name).then(fresh().at(one)).then(second));
    }
    for (host, same) in [
        ("SITE.TEST", true),
        ("site.test:80", true),
        ("www.site.test", false),
    ] {
        let second = get().request_header("host", host);
        let second = if same { second.hit() } else { second };
        let verb = if same { "the same" } else { "another" };
        cases.push(
            case("9110 §4.2.3", format!("{host} is {verb} host"))
                .then(fresh())
                .then(second),
        );
    }
    for (name, value) in [
        ("accept", "text/html"),
        ("accept-encoding", "gzip"),
        ("accept-language", "de"),
        ("cookie", "a=1"),
        ("user-agent", "x"),
        ("referer", "http://a.test/"),
        ("origin", "http://a.test"),
        ("x-own", "1"),
    ] {
        cases.push(
            case(
                "9111 §4.1",
                format!("{name} does not matter unless Vary says so"),
            )
            .then(fresh())
            .then(get().request_header(name, value).hit()),
        );
    }
    cases
}

/// Returns one case per pair of requests: the response's `Vary`, the headers of both requests, and whether they
/// select the same variant.
fn selected() -> Vec<Case> {
    type Headers = &'static [(&'static str, &'static str)];
    let rows: [(&str, &str, Headers, Headers, bool); 55] = [
        (
            "a header that matches",
            "X-A",
            &[("x-a", "1")],
            &[("x-a", "1")],
            true,
        ),
        (
            "a header that differs",
            "X-A",
            &[("x-a", "1")],
            &[("x-a", "2")],
            false,
        ),
        ("a header absent in both", "X-A", &[], &[], true),
        (
            "a header absent in the second request",
            "X-A",
            &[("x-a", "1")],
            &[],
            false,
        ),
        (
            "a header absent in the first request",
            "X-A",
            &[],
            &[("x-a", "1")],
            false,
        ),
        (
            "an absent and an empty header",
            "X-A",
            &[],
            &[("x-a", "")],
            false,
        ),
        (
            "the case of a name",
            "x-A",
            &[("X-a", "1")],
            &[("x-A", "1")],
            true,
        ),
        (
            "the case of a value",
            "X-A",
            &[("x-a", "a")],
            &[("x-a", "A")],
            false,
        ),
        (
            "other headers",
            "X-A",
            &[("x-a", "1"), ("x-b", "1")],
            &[("x-a", "1"), ("x-b", "2")],
            true,
        ),
        (
            "two headers that match",
            "X-A, X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-b", "2"), ("x-a", "1")],
            true,
        ),
        (
            "two headers, the second of which differs",
            "X-A, X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-a", "1"), ("x-b", "3")],
            false,
        ),
        (
            "two headers, the first of which differs",
            "X-A, X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-a", "3"), ("x-b", "2")],
            false,
        ),
        (
            "two headers with swapped values",
            "X-A, X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-a", "2"), ("x-b", "1")],
            false,
        ),
        (
            "two headers, one of which is absent in both",
            "X-A, X-B",
            &[("x-a", "1")],
            &[("x-a", "1")],
            true,
        ),
        (
            "two headers, one of which is absent later",
            "X-A, X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-a", "1")],
            false,
        ),
        (
            "no space in Vary",
            "X-A,X-B",
            &[("x-a", "1"), ("x-b", "2")],
            &[("x-a", "1"), ("x-b", "3")],
            false,
        ),
        (
            "empty members of Vary",
            ", X-A ,,",
            &[("x-a", "1")],
            &[("x-a", "1")],
            true,
        ),
        (
            "empty members of Vary, and a difference",
            ", X-A ,,",
            &[("x-a", "1")],
            &[("x-a", "2")],
            false,
        ),
        (
            "repeated headers and one list",
            "X-A",
            &[("x-a", "1"), ("x-a", "2")],
            &[("x-a", "1, 2")],
            true,
        ),
        (
            "repeated headers in another order",
            "X-A",
            &[("x-a", "1"), ("x-a", "2")],
            &[("x-a", "2"), ("x-a", "1")],
            false,
        ),
        (
            "whitespace around commas",
            "X-A",
            &[("x-a", "1,2")],
            &[("x-a", "1 ,  2")],
            true,
        ),
        (
            "whitespace around a value",
            "X-A",
            &[("x-a", "1")],
            &[("x-a", "  1  ")],
            true,
        ),
        (
            "whitespace within quotes",
            "X-A",
            &[("x-a", "\"a,b\"")],
            &[("x-a", "\"a, b\"")],
            false,
        ),
        (
            "Accept that matches",
            "Accept",
            &[("accept", "text/html")],
            &[("accept", "text/html")],
            true,
        ),
        (
            "Accept that differs",
            "Accept",
            &[("accept", "text/html")],
            &[("accept", "text/plain")],
            false,
        ),
        (
            "Accept-Language that differs",
            "Accept-Language",
            &[("accept-language", "de")],
            &[("accept-language", "en")],
            false,
        ),
        (
            "Accept-Language in another case",
            "Accept-Language",
            &[("accept-language", "en-GB")],
            &[("accept-language", "EN-gb")],
            true,
        ),
        (
            "Accept-Language with whitespace",
            "Accept-Language",
            &[("accept-language", "en, de;q=0.5")],
            &[("accept-language", "en , de; q=0.5")],
            true,
        ),
        (
            "Accept-Language listed in another order than by weight",
            "Accept-Language",
            &[("accept-language", "en, de;q=0.5")],
            &[("accept-language", "de;q=0.5, en")],
            true,
        ),
        (
            "Accept-Language of equal weights in another order",
            "Accept-Language",
            &[("accept-language", "en, de")],
            &[("accept-language", "de, en")],
            true,
        ),
        (
            "Accept-Language of other weights",
            "Accept-Language",
            &[("accept-language", "en, de;q=0.5")],
            &[("accept-language", "en;q=0.5, de")],
            false,
        ),
        (
            "Accept-Language with weights written differently",
            "Accept-Language",
            &[("accept-language", "en, de;q=0.5")],
            &[("accept-language", "en;q=1.0, de;q=0.500")],
            true,
        ),
        (
            "Accept-Language with an extra language",
            "Accept-Language",
            &[("accept-language", "en, de")],
            &[("accept-language", "en, de, fr")],
            false,
        ),
        (
            "Accept-Encoding that differs",
            "Accept-Encoding",
            &[("accept-encoding", "gzip")],
            &[("accept-encoding", "br")],
            false,
        ),
        (
            "Accept-Encoding with whitespace",
            "Accept-Encoding",
            &[("accept-encoding", "gzip,br")],
            &[("accept-encoding", "gzip, br")],
            true,
        ),
        (
            "Accept-Encoding in another order",
            "Accept-Encoding",
            &[("accept-encoding", "gzip, br")],
            &[("accept-encoding", "br, gzip")],
            true,
        ),
        (
            "Accept-Encoding in another case",
            "Accept-Encoding",
            &[("accept-encoding", "GZip")],
            &[("accept-encoding", "gzip")],
            true,
        ),
        (
            "Accept-Encoding of other weights",
            "Accept-Encoding",
            &[("accept-encoding", "gzip, br;q=0.5")],
            &[("accept-encoding", "gzip;q=0.5, br")],
            false,
        ),
        (
            "Accept-Encoding that is absent, then gzip",
            "Accept-Encoding",
            &[],
            &[("accept-encoding", "gzip")],
            false,
        ),
        (
            "Accept-Encoding with q=0",
            "Accept-Encoding",
            &[("accept-encoding", "gzip")],
            &[("accept-encoding", "gzip;q=0")],
            false,
        ),
        (
            "Accept-Encoding with q=1",
            "Accept-Encoding",
            &[("accept-encoding", "gzip")],
            &[("accept-encoding", "gzip;q=1.0")],
            true,
        ),
        (
            "Accept-Encoding with everything else refused",
            "Accept-Encoding",
            &[("accept-encoding", "gzip")],
            &[("accept-encoding", "gzip, *;q=0")],
            false,
        ),
        (
            "Accept-Encoding that is empty and that is absent",
            "Accept-Encoding",
            &[],
            &[("accept-encoding", "")],
            false,
        ),
        (
            "Accept-Language with q=0",
            "Accept-Language",
            &[("accept-language", "en")],
            &[("accept-language", "en;q=0")],
            false,
        ),
        (
            "Accept-Language with a subtag",
            "Accept-Language",
            &[("accept-language", "en")],
            &[("accept-language", "en-US")],
            false,
        ),
        (
            "Accept-Language with a wildcard",
            "Accept-Language",
            &[("accept-language", "en")],
            &[("accept-language", "*")],
            false,
        ),
        (
            "Accept-Language with invalid weights",
            "Accept-Language",
            &[("accept-language", "en;q=x, de")],
            &[("accept-language", "en, de;q=x")],
            false,
        ),
        (
            "Accept with different parameters",
            "Accept",
            &[("accept", "text/html;level=1")],
            &[("accept", "text/html;level=2")],
            false,
        ),
        (
            "Cookie with one cookie fewer",
            "Cookie",
            &[("cookie", "a=1; b=2")],
            &[("cookie", "a=1")],
            false,
        ),
        (
            "Cookie that differs",
            "Cookie",
            &[("cookie", "a=1")],
            &[("cookie", "a=2")],
            false,
        ),
        (
            "Origin that differs",
            "Origin",
            &[("origin", "http://a.test")],
            &[("origin", "http://b.test")],
            false,
        ),
        (
            "Origin that is absent later",
            "Origin",
            &[("origin", "http://a.test")],
            &[],
            false,
        ),
        (
            "User-Agent that differs",
            "User-Agent",
            &[("user-agent", "a")],
            &[("user-agent", "b")],
            false,
        ),
        (
            "an unknown request header that is forwarded",
            "Sec-Fetch-Mode",
            &[("sec-fetch-mode", "cors")],
            &[("sec-fetch-mode", "navigate")],
            false,
        ),
        (
            "an invalid header name",
            "X-A, b@d name",
            &[("x-a", "1")],
            &[("x-a", "2")],
            false,
        ),
    ];
    let ask = |exchange: Exchange, headers: Headers| {
        (headers.iter()).fold(exchange, |all, (name, value)| {
            all.request_header(name, value)
        })
    };
    let mut cases = Vec::new();
    for (name, vary, first, second, same) in rows {
        let second = ask(get(), second);
        let second = if same { second.hit() } else { second };
        let verb = if same { "is a hit" } else { "is a miss" };
        cases.push(
            case("9111 §4.1", format!("Vary: {name}, {verb}"))
                .then(ask(fresh().origin_header("vary", vary), first))
                .then(second),
        );
    }
    for vary in ["*", "X-A, *", "*, X-A", " * ", "x-a,*"] {
        cases.push(not_reused(
            "9111 §4.1",
            format!("Vary: {vary:?} never matches"),
            fresh().origin_header("vary", vary),
        ));
    }
    cases.push(not_reused(
        "9111 §4.1",
        "Vary: * on a second line never matches",
        fresh()
            .origin_header("vary", "x-a")
            .origin_header("vary", "*"),
    ));
    cases.push(reused(
        "9111 §4.1",
        "an empty Vary is ignored",
        fresh().origin_header("vary", ""),
    ));
    cases.push(
        case("9111 §4.1", "several lines of Vary are one list")
            .then(
                fresh()
                    .origin_header("vary", "X-A")
                    .origin_header("vary", "X-B")
                    .request_header("x-b", "1"),
            )
            .then(get().request_header("x-b", "2")),
    );
    cases.push(
        case("9111 §4.1", "Vary is forwarded to the client")
            .then(fresh().origin_header("vary", "X-A"))
            .then(get().hit().has("vary", "X-A")),
    );
    cases
}

fn many() -> Vec<Case> {
    let by = |value: &str| {
        fresh()
            .origin_header("vary", "X-A")
            .request_header("x-a", value)
    };
    let again = |value: &str| get().request_header("x-a", value).hit();
    vec![
        case("9111 §4.1", "a second variant does not replace the first")
            .then(by("1"))
            .then(by("2"))
            .then(again("1"))
            .then(again("2").of(2)),
        case("9111 §4.1", "three variants are stored separately")
            .then(by("1"))
            .then(by("2"))
            .then(by("3"))
            .then(again("3").of(3))
            .then(again("2").of(2))
            .then(again("1")),
        case(
            "9111 §4.1",
            "a response that no longer varies serves all requests",
        )
        .then(by("1"))
        .then(fresh().request_header("x-a", "2"))
        .then(get().request_header("x-a", "3").either().gets(200)),
        case(
            "9111 §4.1",
            "a response with a different Vary is stored under its own headers",
        )
        .then(by("1"))
        .then(
            fresh()
                .origin_header("vary", "X-A, X-B")
                .request_header("x-a", "2")
                .request_header("x-b", "1"),
        )
        .then(
            fresh()
                .origin_header("vary", "X-A, X-B")
                .request_header("x-a", "2")
                .request_header("x-b", "2"),
        )
        .then(
            get()
                .request_header("x-a", "2")
                .request_header("x-b", "1")
                .hit()
                .of(2),
        ),
        case(
            "9111 §4.1",
            "an error without Vary does not hide the variants",
        )
        .then(by("1"))
        .then(get().origin_status(500).request_header("x-a", "2"))
        .then(again("1")),
        case("9111 §4.1", "variants expire independently")
            .then(by("1"))
            .then(
                get()
                    .cc("max-age=1")
                    .origin_header("vary", "X-A")
                    .request_header("x-a", "2"),
            )
            .then(by("2").after(super::A_SECOND_PASSES))
            .then(again("1"))
            .then(again("2").of(3)),
        case(
            "9111 §4.1",
            "an uncacheable response does not hide the variants",
        )
        .then(by("1"))
        .then(
            get()
                .cc("no-store")
                .origin_header("vary", "X-A")
                .request_header("x-a", "2"),
        )
        .then(again("1")),
    ]
}
