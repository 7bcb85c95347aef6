//! Which responses are stored, and which invalidate stored ones.

use super::*;

#[test]
fn with_a_heuristic_lifetime_only_static_files_serve_requests_with_credentials() {
    let modified = ("last-modified", "Sun, 06 Nov 1994 07:09:37 GMT");
    let kind = |value| ("content-type", value);
    let rules = Rules {
        default_ttl: Duration::from_secs(60),
        ..Rules::default()
    };
    for (code, headers, is_for_guests) in [
        (200, vec![modified, kind("Text/CSS; charset=utf-8")], false),
        (200, vec![modified, kind("image/webp")], false),
        (200, vec![modified, kind("text/html")], true),
        (200, vec![modified, kind("application/json")], true),
        (200, vec![modified], true),
        (200, vec![kind("image/png")], true),
        (404, vec![modified, kind("image/png")], true),
        (200, vec![("cache-control", "max-age=9")], false),
    ] {
        let status = StatusCode::from_u16(code).unwrap();
        let headers = map(&headers);
        let freshness = Freshness::of(status, &headers, &rules, NOW_MS);
        let found = credentials::is_for_guests(&freshness, status, &headers, &rules);
        assert_eq!(found, is_for_guests, "{code} {headers:?}");
    }
}

#[test]
fn a_followed_redirect_without_a_lifetime_is_always_validated() {
    let cc = |value| ("cache-control", value);
    for (redirect, expected) in [
        (vec![], "no-cache"),
        (vec![cc("public")], "no-cache"),
        (vec![cc("max-age=9")], "max-age=9"),
        (vec![cc("s-maxage=9")], "s-maxage=9"),
        (vec![cc("private")], "private"),
        (vec![("expires", "Sun, 06 Nov 1994 09:49:37 GMT")], ""),
        (vec![("cdn-cache-control", "max-age=9")], ""),
    ] {
        let mut headers = map(&redirect);
        limit_to_redirect(&mut headers, &Rules::default());
        let lines = headers.get_all("cache-control").iter();
        let lines: Vec<_> = lines.map(|line| line.to_str().unwrap()).collect();
        assert_eq!(lines.join(" "), expected, "{redirect:?}");
    }
}

#[test]
fn a_substitute_is_for_guests_and_takes_the_limits_of_its_404() {
    let cc = |value| ("cache-control", value);
    let rules = Rules::default();
    for (not_found, directives, vary) in [
        (vec![], "max-age=9", ""),
        (vec![cc("max-age=60")], "max-age=9", ""),
        (vec![cc("private")], "max-age=9 no-store", ""),
        (vec![cc("no-store")], "max-age=9 no-store", ""),
        (vec![("vary", "Cookie")], "max-age=9", "Cookie"),
    ] {
        let mut headers = map(&[cc("max-age=9")]);
        limit_to_not_found(&mut headers, &map(&not_found), &rules);
        let lines = |name| {
            let lines = headers.get_all(name).iter();
            Vec::from_iter(lines.map(|line| line.to_str().unwrap())).join(" ")
        };
        assert_eq!(lines("cache-control"), directives, "{not_found:?}");
        assert_eq!(lines("vary"), vary, "{not_found:?}");
        let status = StatusCode::OK;
        let freshness = Freshness::of(status, &headers, &rules, NOW_MS);
        let is_for_guests = credentials::is_for_guests(&freshness, status, &headers, &rules);
        assert!(is_for_guests, "{not_found:?}");
    }
}

#[test]
fn storability_follows_the_shared_cache_rules_of_rfc_9111() {
    let cc = |value| ("cache-control", value);
    let etag = ("etag", "\"a\"");
    let modified = ("last-modified", "Sun, 06 Nov 1994 07:09:37 GMT");
    for (code, headers, expected) in [
        // RFC 9111 §3: explicit freshness makes any final status storable
        (200, vec![cc("max-age=60")], None),
        (200, vec![cc("s-maxage=60")], None),
        (
            200,
            vec![("expires", "Sun, 06 Nov 1994 09:49:37 GMT")],
            None,
        ),
        (302, vec![cc("max-age=60")], None),
        (403, vec![cc("max-age=60")], None),
        (503, vec![cc("max-age=60")], None),
        (299, vec![cc("max-age=60")], None),
        (599, vec![cc("max-age=60")], None),
        // Never stored: statuses that are not final, apply to one request only, or are uncacheable by RFC 6585.
        (101, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        (600, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        (206, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        (
            304,
            vec![cc("max-age=60"), etag],
            Some(UnstorableReason::Status),
        ),
        (412, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        (416, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        (429, vec![cc("max-age=60")], Some(UnstorableReason::Status)),
        // §3, §4.2.2, RFC 9110 §15.1: heuristically cacheable statuses
        (200, vec![modified], None),
        (404, vec![modified], None),
        (301, vec![etag], None),
        (302, vec![modified], Some(UnstorableReason::NoFreshness)),
        (
            500,
            vec![modified, etag],
            Some(UnstorableReason::NoFreshness),
        ),
        (200, vec![], Some(UnstorableReason::NeverReusable)),
        (302, vec![cc("public"), modified], None), // §5.2.2.9
        // stale at once: worth storing only if it can be validated, or used stale
        (200, vec![etag], None),
        (
            200,
            vec![cc("max-age=0")],
            Some(UnstorableReason::NeverReusable),
        ),
        (200, vec![cc("max-age=0"), etag], None),
        (200, vec![cc("no-cache"), etag], None),
        (
            200,
            vec![cc("no-cache, max-age=60")],
            Some(UnstorableReason::NeverReusable),
        ),
        (200, vec![cc("max-age=0, stale-while-revalidate=9")], None),
        (200, vec![cc("max-age=0, stale-if-error=9")], None),
        (
            200,
            vec![cc("max-age=0, stale-if-error=9, must-revalidate")],
            Some(UnstorableReason::NeverReusable),
        ),
        (
            200,
            vec![("expires", "0")],
            Some(UnstorableReason::NeverReusable),
        ),
        (200, vec![cc("max-age=x"), etag], None),
        // `no-store` and `private` forbid storing a response (RFC 9111 §5.2.2.5, §5.2.2.7).
        (
            200,
            vec![cc("no-store, max-age=60")],
            Some(UnstorableReason::NoStore),
        ),
        (
            200,
            vec![cc("max-age=60"), cc("No-Store")],
            Some(UnstorableReason::NoStore),
        ),
        (
            200,
            vec![cc("private, max-age=60")],
            Some(UnstorableReason::Private),
        ),
        (
            200,
            vec![cc("Private, public, s-maxage=60")],
            Some(UnstorableReason::Private),
        ),
        (200, vec![cc("private=\"x-a\", max-age=60")], None),
        // `private` wins over `Surrogate-Control`, but not over a targeted header (RFC 9213 §2.2).
        (
            200,
            vec![cc("private"), ("surrogate-control", "max-age=60")],
            Some(UnstorableReason::Private),
        ),
        (
            200,
            vec![cc("no-store"), ("surrogate-control", "max-age=60")],
            None,
        ),
        (
            200,
            vec![cc("private"), ("cdn-cache-control", "max-age=60")],
            None,
        ),
        // `must-understand` overrides `no-store` if the cache knows the status (RFC 9111 §5.2.2.3).
        (200, vec![cc("must-understand, no-store, max-age=60")], None),
        (
            299,
            vec![cc("must-understand, max-age=60")],
            Some(UnstorableReason::MustUnderstand),
        ),
        (
            200,
            vec![cc("must-understand, no-store, private, max-age=60")],
            Some(UnstorableReason::Private),
        ),
        // A response with `Set-Cookie` is stored only if the origin explicitly allows it.
        (
            200,
            vec![cc("max-age=60"), ("set-cookie", "a=b")],
            Some(UnstorableReason::SetCookie),
        ),
        (
            200,
            vec![cc("s-maxage=60"), ("set-cookie", "a=b")],
            Some(UnstorableReason::SetCookie),
        ),
        (
            200,
            vec![cc("public, max-age=60"), ("set-cookie", "a=b")],
            None,
        ),
        (
            200,
            vec![cc("max-age=60, private=set-cookie"), ("set-cookie", "a=b")],
            None,
        ),
        (
            200,
            vec![
                cc("max-age=60, no-cache=\"Set-Cookie\""),
                ("set-cookie", "a=b"),
            ],
            None,
        ),
        // A response with `Vary: *` matches no later request, so it is not stored (RFC 9111 §4.1).
        (
            200,
            vec![cc("max-age=60"), ("vary", "*")],
            Some(UnstorableReason::Vary),
        ),
        (
            200,
            vec![cc("max-age=60"), ("vary", "a, *")],
            Some(UnstorableReason::Vary),
        ),
        (200, vec![cc("max-age=60"), ("vary", "a")], None),
    ] {
        assert_eq!(get(code, &headers).err(), expected, "{code} {headers:?}");
    }
}

#[test]
fn request_headers_can_forbid_storing() {
    let evaluate = |method, request: &[(&str, &str)], response: &str| {
        let request = map(request);
        let response = map(&[("cache-control", response)]);
        let request = RequestFacts::of(&method, &request);
        storable(
            &request,
            StatusCode::OK,
            &response,
            &Rules::default(),
            NOW_MS,
        )
        .err()
    };
    assert_eq!(evaluate(Method::GET, &[], "max-age=60"), None);
    for method in [Method::HEAD, Method::POST, "get".parse().unwrap()] {
        assert_eq!(
            evaluate(method, &[], "max-age=60"),
            Some(UnstorableReason::Method)
        );
    }
    // `no-store` in a request forbids storing the response (RFC 9111 §5.2.1.5).
    let no_store = [("cache-control", "NO-STORE")];
    assert_eq!(
        evaluate(Method::GET, &no_store, "max-age=60"),
        Some(UnstorableReason::RequestNoStore)
    );
    // The response to a request with `Authorization` is stored only if it explicitly allows that (RFC 9111 §3.5).
    let authorized = [("authorization", "Basic x")];
    for (response, expected) in [
        ("max-age=60", Some(UnstorableReason::Authorization)),
        (
            "max-age=60, proxy-revalidate",
            Some(UnstorableReason::Authorization),
        ),
        ("max-age=60, public", None),
        ("max-age=60, must-revalidate", None),
        ("s-maxage=60", None),
        ("s-maxage=60, private", Some(UnstorableReason::Private)),
    ] {
        assert_eq!(
            evaluate(Method::GET, &authorized, response),
            expected,
            "{response}"
        );
    }
}

#[test]
fn removed_or_forbidden_pages_withdraw_the_stored_response() {
    for (code, expected) in [
        (200, None),
        (401, Some(Withdrawal::Forbidden)),
        (403, Some(Withdrawal::Forbidden)),
        (404, Some(Withdrawal::Removed)),
        (410, Some(Withdrawal::Removed)),
        (429, None),
        (451, Some(Withdrawal::Removed)),
        (503, None),
    ] {
        assert_eq!(withdrawal(status(code)), expected, "{code}");
    }
}

#[test]
fn unsafe_methods_that_succeed_invalidate() {
    // A 2xx or 3xx response to an unsafe method invalidates the cached URL (RFC 9111 §4.4).
    for (method, code, expected) in [
        ("POST", 200, true),
        ("PUT", 204, true),
        ("DELETE", 303, true),
        ("PATCH", 301, true),
        ("FROB", 200, true),
        ("POST", 404, false),
        ("POST", 500, false),
        ("GET", 200, false),
        ("HEAD", 200, false),
        ("OPTIONS", 200, false),
        ("TRACE", 200, false),
    ] {
        let method = method.parse().unwrap();
        assert_eq!(
            invalidates(&method, status(code)),
            expected,
            "{method} {code}"
        );
    }
}
