//! Methods that invalidate stored responses (RFC 9111 §4.4).

use super::{Case, Exchange, case, get, request};

pub(super) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for method in ["POST", "PUT", "DELETE", "PATCH", "M-SEARCH", "FOO"] {
        cases.push(
            case("9111 §4.4", format!("{method} invalidates its target"))
                .then(stored())
                .then(request(method))
                .then(get().forwarded()),
        );
        for status in [201, 202, 204, 301, 302, 303] {
            cases.push(
                case(
                    "9111 §4.4",
                    format!("{method} with status {status} invalidates its target"),
                )
                .then(stored())
                .then(request(method).origin_status(status))
                .then(get().forwarded()),
            );
        }
        for status in [400, 403, 404, 409, 500, 503] {
            cases.push(
                case(
                    "9111 §4.4",
                    format!("{method} with status {status} invalidates nothing"),
                )
                .then(stored())
                .then(request(method).origin_status(status))
                .then(get().hit()),
            );
        }
    }
    for method in ["OPTIONS", "TRACE"] {
        let section = "9110 §9.2.1";
        cases.push(
            case(
                section,
                format!("the safe method {method} invalidates nothing"),
            )
            .then(stored())
            .then(request(method))
            .then(get().hit()),
        );
    }
    for field in ["location", "content-location"] {
        for method in ["POST", "PUT", "DELETE", "PATCH", "FOO"] {
            cases.push(reference_case(
                &format!("{method}'s {field}"),
                method,
                "/",
                field,
                "{base}/item/5",
                true,
            ));
        }
        // The name, the request path, the reference, and whether it resolves to `/item/5` on this host.
        for (name, from, reference, same) in [
            ("an absolute path", "/", "{base}/item/5", true),
            (
                "an absolute URL",
                "/",
                "http://site.test{base}/item/5",
                true,
            ),
            (
                "an absolute URL with an upper-case host",
                "/",
                "http://SITE.test{base}/item/5",
                true,
            ),
            (
                "an absolute URL with the default port",
                "/",
                "http://site.test:80{base}/item/5",
                true,
            ),
            (
                "a reference without a scheme",
                "/",
                "//site.test{base}/item/5",
                true,
            ),
            ("a relative path", "/", "item/5", true),
            ("a relative path with a dot", "/", "./item/5", true),
            ("a relative path to a sibling", "/item/4", "5", true),
            ("a relative path with ..", "/other/x", "../item/5", true),
            ("a path with dot segments", "/", "{base}/x/../item/5", true),
            ("a path with a fragment", "/", "{base}/item/5#part", true),
            ("an encoded path", "/", "{base}/%69tem/5", true),
            (
                "another host",
                "/",
                "http://elsewhere.test{base}/item/5",
                false,
            ),
            (
                "another host without a scheme",
                "/",
                "//elsewhere.test{base}/item/5",
                false,
            ),
            (
                "another port",
                "/",
                "http://site.test:8{base}/item/5",
                false,
            ),
            ("another path", "/", "{base}/item/6", false),
            ("an invalid reference", "/", "http://[::", false),
        ] {
            let name = format!("{field} as {name}");
            cases.push(reference_case(&name, "POST", from, field, reference, same));
        }
        cases.push(
            case("9111 §4.4", format!("{field} as a query"))
                .then(stored().at("/item/5?q"))
                .then(request("POST").at("/item/5").origin_header(field, "?q"))
                .then(get().at("/item/5?q").forwarded()),
        );
        cases.push(
            case(
                "9111 §4.4",
                format!("{field} of a failed POST changes nothing"),
            )
            .then(stored().at("/item/5"))
            .then(
                request("POST")
                    .origin_status(400)
                    .origin_header(field, "{base}/item/5"),
            )
            .then(get().at("/item/5").hit()),
        );
        cases.push(
            case("9111 §4.4", format!("{field} of a GET changes nothing"))
                .then(stored().at("/item/5"))
                .then(get().origin_header(field, "{base}/item/5"))
                .then(get().at("/item/5").hit()),
        );
    }
    cases.push(
        case("9111 §4.4", "POST invalidates all variants")
            .then(
                stored()
                    .origin_header("vary", "X-A")
                    .request_header("x-a", "1"),
            )
            .then(
                stored()
                    .origin_header("vary", "X-A")
                    .request_header("x-a", "2"),
            )
            .then(request("POST"))
            .then(get().request_header("x-a", "1").forwarded())
            .then(get().request_header("x-a", "2").forwarded()),
    );
    cases.push(
        case("9111 §4.4", "POST does not invalidate other queries")
            .then(stored().at("/?a=1"))
            .then(request("POST").at("/?a=2"))
            .then(get().at("/?a=1").hit()),
    );
    cases.push(
        case("9111 §4.4", "a response fetched after a POST is stored")
            .then(stored())
            .then(request("POST"))
            .then(stored())
            .then(get().hit().of(3)),
    );
    cases.push(
        case("9111 §4.4", "a POST without a response invalidates nothing")
            .then(stored())
            .then(request("POST").closes().gets(502))
            .then(get().hit()),
    );
    cases
}

fn stored() -> Exchange {
    get().cc("max-age=60")
}

/// Returns a case in which the response to `method` on `from` has a header that may refer to `/item/5`.
fn reference_case(
    name: &str,
    method: &str,
    from: &str,
    field: &str,
    value: &str,
    same: bool,
) -> Case {
    let again = get().at("/item/5");
    let (verb, again) = if same {
        ("invalidates that URL", again.forwarded())
    } else {
        ("invalidates nothing", again.hit())
    };
    case("9111 §4.4", format!("{name} {verb}"))
        .then(stored().at("/item/5"))
        .then(request(method).at(from).origin_header(field, value))
        .then(again)
}
