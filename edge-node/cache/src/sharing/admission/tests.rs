//! Tests of storing and renewing responses for requests with credentials.

use std::time::Duration;

use http::Method;
use proptest::{prelude::*, sample::subsequence};

use super::*;
use crate::{policy::Ttl, sharing::tests::headers, tests::head};

const NOW_MS: u64 = 784_111_777_000;
const OLD: &str = "last-modified: Tue, 06 Nov 1984 08:49:37 GMT";
const IMAGE: &str = "content-type: image/png";
const BORROWED: &str = "cdn-borrowed-lifetime: 1";
const MINUTE: &str = "cache-control: max-age=60";
const ETAG: &str = "etag: \"1\"";
const MEMBER: &str = "cookie: id=1";

fn facts(request: &[&str]) -> RequestFacts<'static> {
    RequestFacts::of(&Method::GET, &headers(request))
}

fn with_ttl(overrides: bool) -> Rules {
    Rules {
        ttls: vec![Ttl {
            statuses: 200..=299,
            lifetime: Duration::from_secs(60),
            overrides,
        }],
        ..Rules::default()
    }
}

/// Stores a guest's `response`, and validates it for `request` with the `received` headers.
fn renewal(response: &[&str], request: &str, received: &[&str], rules: &Rules) -> Renewal {
    let response = headers(response);
    let admitted = admit(&facts(&[]), StatusCode::OK, &response, rules, NOW_MS);
    let stored = Head {
        freshness: *admitted.unwrap(),
        ..head(response, &HeaderMap::new())
    };
    renew(
        &facts(&[request]),
        &stored,
        &headers(received),
        rules,
        NOW_MS,
    )
}

#[test]
fn a_request_with_credentials_stores_only_an_explicit_lifetime() {
    let plain = &Rules::default();
    let ttl = &with_ttl(false);
    let app = &Rules {
        ttl_max: Duration::ZERO,
        ..Rules::default()
    };
    let key = "x-api-key: 1";
    let token = "authorization: Bearer a";
    for (rules, request, response, is_stored) in [
        (plain, MEMBER, &[MINUTE][..], true),
        (plain, token, &["cache-control: public, max-age=1"], true),
        (&with_ttl(true), MEMBER, &["cache-control: no-cache"], true),
        (
            app,
            MEMBER,
            &["cache-control: public, max-age=9", ETAG],
            false,
        ),
        (plain, MEMBER, &[MINUTE, BORROWED], false),
        (&with_ttl(true), MEMBER, &[BORROWED], true),
        // Guesses
        (ttl, MEMBER, &[], false),
        (ttl, MEMBER, &["cache-control: public"], false),
        (ttl, MEMBER, &["vary: Cookie"], false),
        (plain, key, &[OLD, "cache-control: public"], false),
        (plain, key, &[OLD, "vary: X-Api-Key"], false),
        (
            plain,
            token,
            &[OLD, "cache-control: must-revalidate"],
            false,
        ),
        (plain, "x-forwarded-user: a", &[OLD], false),
        // No lifetime
        (plain, key, &[ETAG], false),
        (plain, MEMBER, &[ETAG, "vary: Cookie"], false),
        (
            plain,
            MEMBER,
            &[ETAG, "cache-control: public, max-age=0"],
            false,
        ),
        (
            plain,
            token,
            &[ETAG, "cache-control: public, no-cache"],
            false,
        ),
        (
            plain,
            key,
            &[ETAG, "cache-control: s-maxage=9, no-cache"],
            false,
        ),
        (
            plain,
            key,
            &["cache-control: public, stale-if-error=9"],
            false,
        ),
        // No credentials
        (ttl, "cookie: _ga=1", &[], true),
        (plain, "sec-fetch-dest: image", &[OLD], true),
        (plain, "cookie: CookieConsent=no", &[OLD, IMAGE], true),
        (plain, "cookie: CookieConsent=no", &[OLD], false),
        (ttl, "rsc: 1", &["vary: RSC"], true),
        (ttl, "rsc: 1", &[], false),
    ] {
        let received = headers(response);
        let found = admit(&facts(&[request]), StatusCode::OK, &received, rules, NOW_MS);
        let expected = (!is_stored).then_some(UnstorableReason::Credentials);
        assert_eq!(found.err(), expected, "{request} {response:?}");
    }
}

#[test]
fn an_override_does_not_share_the_response_for_a_copied_identity() {
    let request = RequestFacts {
        authorized: true,
        has_identity: true,
        ..facts(&["remote-user: ann"])
    };
    for (directives, is_stored) in [
        ("cache-control: public", false),
        ("cache-control: public, max-age=0", false),
        ("cache-control: public, max-age=1", true),
    ] {
        let response = headers(&[directives, OLD]);
        let found = admit(&request, StatusCode::OK, &response, &with_ttl(true), NOW_MS);
        assert_eq!(found.is_ok(), is_stored, "{directives}");
    }
}

#[test]
fn a_304_for_credentials_needs_a_lifetime_of_its_own() {
    let plain = &Rules::default();
    let page = &[ETAG, MINUTE][..];
    let guessed_file = &[OLD, IMAGE][..];
    for (rules, stored, request, received, expected) in [
        (plain, page, "", &[][..], "shared"),
        (plain, page, MEMBER, &[MINUTE], "shared"),
        (plain, page, MEMBER, &[], "own"),
        (
            plain,
            page,
            MEMBER,
            &[MINUTE, "x-frame-options: deny"],
            "own",
        ),
        (
            plain,
            page,
            MEMBER,
            &["cache-control: public, max-age=0"],
            "unconfirmed",
        ),
        (
            plain,
            page,
            MEMBER,
            &["cache-control: private, max-age=9"],
            "unconfirmed",
        ),
        (
            plain,
            page,
            MEMBER,
            &[MINUTE, "vary: Cookie"],
            "unconfirmed",
        ),
        (plain, page, MEMBER, &[MINUTE, "etag: \"2\""], "unconfirmed"),
        (plain, page, "", &["cache-control: private"], "own"),
        (&with_ttl(true), &[ETAG], MEMBER, &[], "shared"),
        (plain, guessed_file, "", &[], "shared"),
        (plain, guessed_file, MEMBER, &[], "own"),
        (plain, guessed_file, MEMBER, &[MINUTE], "shared"),
        (
            plain,
            guessed_file,
            MEMBER,
            &["cache-control: private"],
            "unconfirmed",
        ),
    ] {
        let found = match renewal(stored, request, received, rules) {
            Renewal::Shared(_) => "shared",
            Renewal::Own(..) => "own",
            Renewal::Unconfirmed => "unconfirmed",
        };
        assert_eq!(found, expected, "{stored:?} {request:?} {received:?}");
    }
}

#[test]
fn a_304_for_credentials_does_not_replace_a_targeted_lifetime_with_the_browsers() {
    let stored = [ETAG, "cdn-cache-control: max-age=5", MINUTE];
    let Renewal::Shared(renewed) = renewal(&stored, MEMBER, &[MINUTE], &Rules::default()) else {
        panic!("not renewed");
    };
    assert_eq!(renewed.into_inner().1.lifetime, Duration::from_secs(5));
}

proptest! {
    #[test]
    fn a_304_for_credentials_changes_no_other_header(
        received in subsequence(
            vec!["x-user: ann", "x-token: ann", "set-cookie: id=ann", "content-type: text/ann", "link: </ann>", OLD, ETAG],
            0..7,
        ),
        overrides: bool,
    ) {
        let stored = [ETAG, MINUTE, "x-user: guest", "content-type: text/html"];
        let received = [&received[..], &[MINUTE]].concat();
        let Renewal::Shared(renewed) = renewal(&stored, MEMBER, &received, &with_ttl(overrides)) else {
            panic!("not renewed");
        };
        let (mut found, _) = renewed.into_inner();
        found.remove(header::DATE);
        prop_assert_eq!(found, headers(&stored));
    }
}
