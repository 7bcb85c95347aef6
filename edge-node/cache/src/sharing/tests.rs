//! Who gets a response that a guest has fetched.

use http::{Method, StatusCode};
use proptest::{prelude::*, sample::select};

use super::*;
use crate::{
    policy::{self, RequestFacts, checked, tests::map},
    tests::{TestSite, head},
};

const NOW_MS: u64 = 784_111_777_000;
const OLD: &str = "last-modified: Tue, 06 Nov 1984 08:49:37 GMT";
const NEW: &str = "last-modified: Sun, 06 Nov 1994 08:49:37 GMT";
const IMAGE: &str = "content-type: image/png";

pub(super) fn headers(lines: &[&str]) -> HeaderMap {
    map(&Vec::from_iter(
        lines.iter().filter_map(|line| line.split_once(": ")),
    ))
}

/// Stores the response to a guest's request for `target`.
fn stored(target: &str, lines: &[&str]) -> Head {
    let site = TestSite::default();
    let guest = HeaderMap::new();
    let mut response = headers(&["etag: \"1\""]);
    checked::mark(&mut response);
    response.extend(headers(lines));
    let facts = RequestFacts {
        url: Some(site.recipient(target, &guest).url),
        ..RequestFacts::of(&Method::GET, &guest)
    };
    let freshness = policy::storable(&facts, StatusCode::OK, &response, &site.rules, NOW_MS);
    Head {
        freshness: freshness.unwrap(),
        requested_ms: NOW_MS,
        ..head(response, &guest)
    }
}

fn decision(response: &[&str], request: &str, occasion: Occasion, age_s: u64) -> Decision {
    let request = headers(&[request]);
    let site = TestSite {
        cache_control: CacheControl::of_request(&request),
        ..TestSite::default()
    };
    let recipient = site.recipient("/", &request);
    decide(
        &recipient,
        &stored("/", response),
        Validity::Good,
        occasion,
        NOW_MS + age_s * 1000,
    )
}

#[test]
fn the_decision_names_its_reason() {
    use Occasion::{Arrival, Confirmation, Failure, Lookup};
    let serve = |reason| Decision::Serve(Permit(reason));
    let fresh = serve(ServeReason::Fresh);
    let fallback = serve(ServeReason::InsteadOfError);
    let stale = Decision::Revalidate(ValidationReason::Stale);
    let earlier = Decision::Revalidate(ValidationReason::EarlierRules);
    let personal = Decision::Pass(PassReason::Credentials);
    let minute = "cache-control: max-age=60";
    for (response, request, occasion, expected) in [
        (&[minute][..], "cookie: id=1", Lookup, fresh),
        (
            &[minute],
            "authorization: a",
            Failure,
            Decision::Pass(PassReason::Authorization),
        ),
        (
            &[minute, "vary: dnt"],
            "dnt: 1",
            Arrival,
            Decision::Pass(PassReason::Variant),
        ),
        (&[OLD], "cookie: _ga=1", Lookup, fresh),
        (&[OLD], "cookie: CookieConsent=no", Lookup, personal),
        (&[OLD], "cookie: id=1", Arrival, personal),
        (&[OLD], "cookie: id=1", Failure, fallback),
        (&[OLD, IMAGE], "cookie: id=1", Lookup, fresh),
        (&[NEW, IMAGE], "cookie: id=1", Lookup, personal),
        (&[NEW, IMAGE], "cookie: SERVERID=a", Lookup, stale),
        (&[], "", Failure, stale),
        (&[], "", Confirmation, serve(ServeReason::Confirmed)),
        (&["cache-control: public"], "", Failure, fallback),
        (&["cache-control: max-age=1"], "", Failure, fallback),
        (&["cache-control: stale-if-error=9"], "", Failure, fallback),
        (
            &[OLD, "cdn-checked: 2"],
            "",
            Lookup,
            Decision::Pass(PassReason::Gone),
        ),
        (&[OLD, IMAGE, "cdn-checked: 2"], "", Failure, earlier),
        (&[minute, "cdn-checked: 2"], "", Lookup, fresh),
        (&["cache-control: public"], "cookie: id=1", Lookup, personal),
        (
            &["cache-control: public, no-cache"],
            "authorization: a",
            Lookup,
            personal,
        ),
    ] {
        assert_eq!(
            decision(response, request, occasion, 5),
            expected,
            "{response:?} for {request:?} at {occasion:?}"
        );
    }
}

/// Checks whether a lookup serves `stored` as fresh. Otherwise it must treat it as gone.
fn is_still_served(site: &TestSite, request: &HeaderMap, stored: &Head) -> bool {
    let recipient = site.recipient("/", request);
    match decide(&recipient, stored, Validity::Good, Occasion::Lookup, NOW_MS) {
        Decision::Serve(Permit(ServeReason::Fresh)) => true,
        Decision::Pass(PassReason::Gone) => false,
        other => panic!("unexpected decision: {other:?}"),
    }
}

#[test]
fn what_0_4_may_have_stored_wrongly_is_not_served() {
    let minute = "cache-control: max-age=60";
    let etag = "etag: \"1\"";
    let marked = "cdn-checked: 3";
    let length = "content-length: 1";
    for (response, is_served) in [
        (&[minute, etag, "server: a", "x-amz-id-2: a"][..], true),
        (&[minute, length, "x-user: ann"], true),
        (&[OLD, marked, "vary: Accept-Encoding", "x-app: 1"], true),
        (
            &["cache-control: public, max-age=0", IMAGE, OLD, marked],
            false,
        ),
        (&[minute, etag, "x-user: ann"], false),
        (&[OLD, IMAGE, marked, "vary: X-Api-Key"], false),
        (&["cache-control: stale-if-error=9", length, marked], false),
        (&[minute], false),
        // An ambiguous path escaped `ttl_max`.
        (&["cache-control: max-age=90000", length], false),
        (
            &[
                "cache-control: private",
                "surrogate-control: max-age=9",
                length,
            ],
            false,
        ),
    ] {
        let mut site = TestSite::default();
        let guest = HeaderMap::new();
        let received = headers(response);
        let mut as_read_then = received.clone();
        if received.contains_key("surrogate-control") {
            as_read_then.remove("cache-control");
        }
        let stored = Head {
            freshness: policy::Freshness::of(StatusCode::OK, &as_read_then, &site.rules, NOW_MS),
            requested_ms: NOW_MS,
            ..head(received, &guest)
        };
        site.rules.ttl_max = std::time::Duration::from_hours(24);
        let found = is_still_served(&site, &guest, &stored);
        assert_eq!(found, is_served, "{response:?}");
    }
}

#[test]
fn what_0_4_may_have_stored_for_a_404_is_not_served() {
    let page = "content-type: text/html; charset=utf-8";
    let moved = "location: /help";
    for (status, response, replaces_not_found, is_served) in [
        (200, &[IMAGE, "cdn-fallback: 1"][..], false, false),
        (200, &[page], true, false),
        (301, &[moved], true, false),
        (200, &[page], false, true),
        (301, &[moved], false, true),
        (200, &[IMAGE], true, true),
        (200, &["content-type: application/json"], true, false),
        (200, &[page, "cdn-checked: 4"], true, true),
    ] {
        let mut site = TestSite::default();
        site.rules.replaces_not_found = replaces_not_found;
        let status = StatusCode::from_u16(status).unwrap();
        let mut received = headers(&["cache-control: max-age=60", "content-length: 0"]);
        received.extend(headers(response));
        let stored = Head {
            status,
            freshness: policy::Freshness::of(status, &received, &site.rules, NOW_MS),
            requested_ms: NOW_MS,
            ..head(received, &HeaderMap::new())
        };
        let member = headers(&["cookie: sid=ann"]);
        let found = is_still_served(&site, &member, &stored);
        assert_eq!(found, is_served, "{response:?} {replaces_not_found}");
    }
}

#[test]
fn a_guessed_lifetime_depends_on_the_url() {
    const DAY_S: u64 = 86_400;
    let live = &format!(
        "cdn-media: {}",
        Mark::Live(std::time::Duration::from_secs(2))
    );
    for (target, response, expected_s) in [
        ("/a.zip", &[OLD][..], DAY_S),
        ("/a.css?v=3", &[OLD], DAY_S),
        ("/a.zip?expires=1&md5=a", &[OLD], 0),
        ("/a.zip?v=3&token=a", &[OLD], 0),
        ("/a.mpd", &[OLD], 10),
        ("/0.ts?CMCD=a", &[OLD], 10),
        ("/0.ts", &[NEW, "cdn-media: segment"], 10),
        ("/init.mp4", &[OLD, "content-length: 900"], 10),
        (
            "/film.mp4",
            &[
                OLD,
                "content-range: bytes 0-1/90000000",
                "content-length: 2",
            ],
            DAY_S,
        ),
        ("/secret.bin", &[OLD, "content-length: 16"], 10),
        ("/a.key", &[NEW], 0),
        ("/a.m3u8", &[OLD, live], 2),
        ("/a.m3u8", &[NEW, live], 0),
        ("/a.m3u8", &["cache-control: max-age=12", live], 12),
    ] {
        let lifetime = stored(target, response).freshness.lifetime;
        assert_eq!(lifetime.as_secs(), expected_s, "{target} {response:?}");
    }
}

#[test]
fn a_response_that_left_the_origin_stale_is_not_fresh_for_an_earlier_request() {
    let head = stored(
        "/",
        &[
            "cache-control: max-age=60",
            "age: 60",
            "cdn-media: live 1000 unknown",
        ],
    );
    let site = TestSite::default();
    let guest = HeaderMap::new();
    for (occasion, now_ms) in [(Occasion::Lookup, NOW_MS - 5), (Occasion::Arrival, NOW_MS)] {
        let decision = decide(
            &site.recipient("/", &guest),
            &head,
            Validity::Good,
            occasion,
            now_ms,
        );
        assert_eq!(decision, Decision::Revalidate(ValidationReason::Stale));
    }
}

proptest! {
    #[test]
    fn a_response_without_a_lifetime_needs_the_origins_confirmation(
        lifetime in select(&["", NEW, "expires: 0", "cache-control: max-age=0", "cache-control: no-cache"][..]),
        kind in select(&["", IMAGE, "cdn-media: live 1000 viewers 7"][..]),
        request in select(&["", "cookie: id=1", "cache-control: max-stale", "cache-control: stale-if-error=99"][..]),
        occasion in select(&[Occasion::Lookup, Occasion::Arrival, Occasion::Failure][..]),
        age_s in 0..3_u64,
    ) {
        prop_assert_eq!(decision(&[lifetime, kind], request, occasion, age_s).permit(), None);
    }
}
