//! Revalidation at the origin (RFC 9111 §4.3).

use super::{A_SECOND_PASSES, Case, Exchange, LATER, MODIFIED, case, get, head};

pub(super) fn cases() -> Vec<Case> {
    let mut cases = revalidation();
    cases.extend(renewed());
    cases.extend(of_variants());
    cases.extend(by_head());
    cases
}

fn stale() -> Exchange {
    get().cc("max-age=1")
}

fn later() -> Exchange {
    get().after(A_SECOND_PASSES)
}

fn revalidation() -> Vec<Case> {
    let section = "9111 §4.3.1";
    let mut cases = vec![
        case(section, "a strong entity tag is sent")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated()
                    .with("if-none-match", "\"a\""),
            ),
        case(section, "a weak entity tag is sent as it is")
            .then(stale().origin_header("etag", "W/\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "W/\"a\"")
                    .validated()
                    .with("if-none-match", "W/\"a\""),
            ),
        case(section, "Last-Modified is sent as If-Modified-Since")
            .then(stale().origin_header("last-modified", MODIFIED))
            .then(
                later()
                    .origin_status(304)
                    .validated()
                    .with("if-modified-since", MODIFIED),
            ),
        case(section, "ETag and date are both sent")
            .then(
                stale()
                    .origin_header("etag", "\"a\"")
                    .origin_header("last-modified", MODIFIED),
            )
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated()
                    .with("if-none-match", "\"a\"")
                    .with("if-modified-since", MODIFIED),
            ),
        case(section, "without validators there is no condition")
            .then(stale())
            .then(later()),
        case(section, "an entity tag with a comma is sent whole")
            .then(stale().origin_header("etag", "\"a,b\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a,b\"")
                    .validated()
                    .with("if-none-match", "\"a,b\""),
            ),
        case(section, "the stored ETag is sent instead of the client's")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .request_header("if-none-match", "\"b\"")
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated()
                    .of(1),
            ),
        case("9111 §4.3.3", "a 200 replaces the stored response")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .cc("max-age=60")
                    .origin_header("etag", "\"b\"")
                    .validated(),
            )
            .then(get().hit().of(2).has("etag", "\"b\"")),
        case("9111 §4.3.3", "a 404 replaces the stored response")
            .then(stale().origin_header("etag", "\"a\""))
            .then(later().origin_status(404).cc("max-age=60").validated())
            .then(get().hit().of(2)),
        case(
            "9111 §4.3.3",
            "an unstorable 200 removes the stored response",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(later().cc("no-store").validated())
        .then(get().forwarded()),
        case(
            "9111 §4.3.3",
            "503 is forwarded and keeps the stored response",
        )
        .then(
            get()
                .cc("max-age=1, stale-if-error=0")
                .origin_header("etag", "\"a\""),
        )
        .then(later().origin_status(503).validated())
        .then(
            get()
                .origin_status(304)
                .origin_header("etag", "\"a\"")
                .validated()
                .of(1),
        ),
        case("9111 §4.3.3", "a 500 during revalidation is not reused")
            .then(
                get()
                    .cc("max-age=1, stale-if-error=0")
                    .origin_header("etag", "\"a\""),
            )
            .then(later().origin_status(500).validated())
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("etag", "\"c\"")
                    .forwarded(),
            )
            .then(get().hit().of(3)),
        case(
            "9111 §4.3.2",
            "a matching conditional request gets 304 after revalidation",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .request_header("if-none-match", "\"a\"")
                .origin_status(304)
                .origin_header("etag", "\"a\"")
                .forwarded()
                .gets(304),
        ),
        case(
            "9111 §4.3.2",
            "a conditional request for a changed object gets 200",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .request_header("if-none-match", "\"a\"")
                .cc("max-age=60")
                .origin_header("etag", "\"b\"")
                .forwarded(),
        )
        .then(get().hit().of(2)),
        case(
            "9111 §4.3.2",
            "a 304 for a conditional miss is not served to others",
        )
        .then(
            get()
                .request_header("if-none-match", "\"a\"")
                .cc("max-age=60")
                .origin_header("etag", "\"a\"")
                .forwarded()
                .either()
                .gets(304),
        )
        .then(get().either().gets(200)),
    ];
    for status in [500, 502, 503, 504] {
        cases.push(
            case(
                "9111 §4.3.3",
                format!("{status} during revalidation is forwarded to the client"),
            )
            .then(
                get()
                    .cc("max-age=1, stale-if-error=0")
                    .origin_header("etag", "\"a\""),
            )
            .then(
                later()
                    .origin_status(status)
                    .origin_header("x-own", "1")
                    .validated()
                    .has("x-own", "1"),
            ),
        );
    }
    cases
}

/// RFC 9111 §3.2: how a 304 updates a stored response.
fn renewed() -> Vec<Case> {
    let mut cases = vec![
        case("9111 §4.3.4", "a 304 refreshes the stored response")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .cc("max-age=60")
                    .origin_header("etag", "\"a\"")
                    .validated(),
            )
            .then(get().after(A_SECOND_PASSES).hit()),
        case(
            "9111 §4.3.4",
            "a 304 without a lifetime renews the stored one",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .origin_status(304)
                .origin_header("etag", "\"a\"")
                .validated(),
        )
        .then(get().hit()),
        case(
            "9111 §4.3.4",
            "a 304 without validators applies to the revalidated response",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(later().origin_status(304).cc("max-age=60").validated())
        .then(get().after(A_SECOND_PASSES).hit()),
        case("9111 §4.3.4", "a 304 resets the age")
            .then(
                get()
                    .cc("max-age=60")
                    .origin_header("etag", "\"a\"")
                    .origin_header("age", "90"),
            )
            .then(
                get()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated(),
            )
            .then(get().hit().age(0)),
        case(
            "9111 §4.3.4",
            "a weak ETag in a 304 matches a strong stored one",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .origin_status(304)
                .cc("max-age=60")
                .origin_header("etag", "W/\"a\"")
                .validated(),
        )
        .then(get().hit()),
        case("9111 §4.3.4", "a 304 matches a weak stored ETag")
            .then(stale().origin_header("etag", "W/\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .cc("max-age=60")
                    .origin_header("etag", "W/\"a\"")
                    .validated(),
            )
            .then(get().after(A_SECOND_PASSES).hit()),
        case("9111 §4.3.4", "a 304 may set no-cache")
            .then(get().cc("max-age=60").origin_header("etag", "\"a\""))
            .then(
                get()
                    .request_header("cache-control", "no-cache")
                    .origin_status(304)
                    .cc("no-cache")
                    .origin_header("etag", "\"a\"")
                    .validated(),
            )
            .then(
                get()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .validated(),
            ),
        case("9111 §4.3.4", "a 304 may set Age")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .cc("max-age=60")
                    .origin_header("age", "30")
                    .validated()
                    .age(30),
            ),
        case(
            "9111 §4.3.4",
            "a 304 with no-store removes the stored response",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .origin_status(304)
                .cc("no-store")
                .origin_header("etag", "\"a\"")
                .forwarded()
                .gets(200)
                .either(),
        )
        .then(get().forwarded()),
        case(
            "9111 §4.3.4",
            "a 304 with another ETag does not update the stored response",
        )
        .then(
            stale()
                .origin_header("etag", "\"a\"")
                .origin_header("x-own", "old"),
        )
        .then(
            later()
                .origin_status(304)
                .cc("max-age=60")
                .origin_header("etag", "\"b\"")
                .forwarded()
                .gets(200)
                .body("answer 2"),
        )
        .then(get().either().gets(200).lacks_part("x-own", "old")),
        case("9111 §3.2", "a 304 adds headers")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .origin_header("x-new", "1")
                    .cc("max-age=60")
                    .validated()
                    .has("x-new", "1"),
            )
            .then(get().hit().has("x-new", "1")),
        case("9111 §3.2", "a 304 keeps headers that it omits")
            .then(
                stale()
                    .origin_header("etag", "\"a\"")
                    .origin_header("x-old", "1"),
            )
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .cc("max-age=60")
                    .validated(),
            )
            .then(get().hit().has("x-old", "1")),
        case("9111 §3.2", "a 304 replaces all values of a header")
            .then(
                stale()
                    .origin_header("etag", "\"a\"")
                    .origin_header("x-a", "1")
                    .origin_header("x-a", "2"),
            )
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .origin_header("x-a", "3")
                    .cc("max-age=60")
                    .validated(),
            )
            .then(get().hit().has("x-a", "3")),
        case("9111 §3.1", "a 304's hop-by-hop headers are not stored")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .cc("max-age=60")
                    .origin_header("keep-alive", "timeout=5")
                    .origin_header("connection", "x-hop")
                    .origin_header("x-hop", "1")
                    .validated(),
            )
            .then(get().hit().lacks("keep-alive").lacks("x-hop")),
        case(
            "9111 §4.3.4",
            "a 304 with private removes the stored response",
        )
        .then(stale().origin_header("etag", "\"a\""))
        .then(
            later()
                .origin_status(304)
                .cc("private")
                .origin_header("etag", "\"a\"")
                .either()
                .gets(200),
        )
        .then(get().forwarded()),
        case("this project", "Set-Cookie in a 304 is not shared")
            .then(stale().origin_header("etag", "\"a\""))
            .then(
                later()
                    .origin_status(304)
                    .cc("max-age=60")
                    .origin_header("etag", "\"a\"")
                    .origin_header("set-cookie", "id=1")
                    .either()
                    .gets(200),
            )
            .then(get().either().lacks("set-cookie")),
    ];
    for (name, value, new) in [
        ("content-type", "text/plain", "text/html"),
        ("content-language", "de", "en"),
        ("content-location", "/a", "/b"),
        ("content-disposition", "inline", "attachment"),
        ("content-security-policy", "default-src a", "default-src b"),
        (
            "expires",
            "Fri, 01 Jan 2100 00:00:00 GMT",
            "Sat, 01 Jan 2101 00:00:00 GMT",
        ),
        ("last-modified", MODIFIED, LATER),
        ("server", "a", "b"),
        ("set-nothing", "a", "b"),
        ("x-own", "a", "b"),
        ("link", "</a>", "</b>"),
        ("clear-site-data", "\"cache\"", "\"cookies\""),
    ] {
        cases.push(
            case("9111 §3.2", format!("a 304 replaces {name}"))
                .then(
                    stale()
                        .origin_header("etag", "\"a\"")
                        .origin_header(name, value),
                )
                .then(
                    later()
                        .origin_status(304)
                        .origin_header("etag", "\"a\"")
                        .cc("max-age=60")
                        .origin_header(name, new)
                        .validated(),
                )
                .then(get().hit().has(name, new)),
        );
    }
    for (name, value, new) in [
        ("content-encoding", "x-a", "x-b"),
        ("content-range", "bytes 0-7/8", "bytes 0-1/2"),
        ("content-length", "8", "36"),
        ("etag", "\"a\"", "\"a\""),
    ] {
        cases.push(
            case("9111 §3.2", format!("a 304 leaves {name}"))
                .then(
                    stale()
                        .origin_header("x-tag", "1")
                        .origin_header(name, value)
                        .origin_header("last-modified", MODIFIED),
                )
                .then(
                    later()
                        .origin_status(304)
                        .cc("max-age=60")
                        .origin_header(name, new)
                        .validated(),
                )
                .then(get().hit().has(name, value)),
        );
    }
    cases
}

/// RFC 9111 §4.1 and §4.3.1: revalidation of responses with several variants.
fn of_variants() -> Vec<Case> {
    let by = |value: &str, tag: &str| {
        get()
            .cc("max-age=60")
            .origin_header("vary", "X-A")
            .origin_header("etag", tag)
            .request_header("x-a", value)
    };
    vec![
        case(
            "9111 §4.3.1",
            "a Vary miss does not send the ETag of another variant",
        )
        .then(by("1", "\"a\""))
        .then(by("2", "\"a\"").without("if-none-match")),
        case(
            "9111 §4.1",
            "variants with the same ETag keep their own headers and bodies",
        )
        .then(by("1", "\"a\"").origin_header("x-own", "1"))
        .then(by("2", "\"a\"").origin_header("x-own", "2"))
        .then(get().request_header("x-a", "1").hit().has("x-own", "1"))
        .then(
            get()
                .request_header("x-a", "2")
                .hit()
                .of(2)
                .has("x-own", "2"),
        ),
        case(
            "9111 §4.3.2",
            "a client's own ETag for another variant gets a 304",
        )
        .then(by("1", "\"a\""))
        .then(
            by("2", "\"c\"")
                .request_header("if-none-match", "\"c\"")
                .forwarded()
                .gets(304)
                .body(""),
        )
        .then(get().request_header("x-a", "1").hit()),
        case(
            "9111 §4.3.1",
            "a variant fetched with Authorization is not used for others",
        )
        .then(by("1", "\"a\"").request_header("authorization", "Basic eDp5"))
        .then(
            by("2", "\"a\"")
                .origin_status(304)
                .without("if-none-match")
                .gets(200),
        ),
        case("9111 §4.3.1", "a variant invalidated by POST is not served")
            .then(by("1", "\"a\""))
            .then(super::request("POST"))
            .then(by("2", "\"b\"").forwarded().gets(200).body("answer 3")),
        case(
            "9111 §4.1",
            "a 200 with another ETag is stored as another variant",
        )
        .then(by("1", "\"a\""))
        .then(by("2", "\"b\"").forwarded())
        .then(get().request_header("x-a", "1").hit())
        .then(get().request_header("x-a", "2").hit().of(2)),
    ]
}

/// RFC 9111 §4.3.5: a response to HEAD updates or invalidates a stored response to GET.
fn by_head() -> Vec<Case> {
    let section = "9111 §4.3.5";
    let stored = || {
        get()
            .cc("max-age=1")
            .origin_header("etag", "\"a\"")
            .origin_header("last-modified", MODIFIED)
            .origin_header("x-own", "old")
    };
    // The edge may send a GET instead, and then stores that response.
    let forwarded = || {
        head()
            .request_header("cache-control", "no-cache")
            .forwarded()
            .cc("max-age=60")
            .origin_header("x-own", "new")
    };
    vec![
        case(
            section,
            "a HEAD with the same validators and length refreshes",
        )
        .then(stored())
        .then(
            forwarded()
                .origin_header("etag", "\"a\"")
                .origin_header("last-modified", MODIFIED),
        )
        .then(
            get()
                .after(A_SECOND_PASSES)
                .hit()
                .gets(200)
                .has("x-own", "new"),
        ),
        case(section, "a HEAD with another ETag invalidates")
            .then(stored().cc("max-age=60"))
            .then(
                forwarded()
                    .origin_header("etag", "\"b\"")
                    .origin_header("last-modified", MODIFIED),
            )
            .then(get().either().gets(200).lacks_part("x-own", "old")),
        case(section, "a HEAD with another length invalidates")
            .then(stored().cc("max-age=60"))
            .then(
                forwarded()
                    .origin_header("etag", "\"a\"")
                    .content("a longer answer"),
            )
            .then(get().either().gets(200).lacks_part("x-own", "old")),
        case(section, "a HEAD with another date invalidates")
            .then(stored().cc("max-age=60"))
            .then(forwarded().origin_header("last-modified", LATER))
            .then(get().either().gets(200).lacks_part("x-own", "old")),
        case(section, "a stale response to GET is revalidated for HEAD")
            .then(stored())
            .then(
                head()
                    .after(A_SECOND_PASSES)
                    .origin_status(304)
                    .origin_header("etag", "\"a\"")
                    .forwarded()
                    .gets(200)
                    .has("content-length", "8"),
            ),
    ]
}
