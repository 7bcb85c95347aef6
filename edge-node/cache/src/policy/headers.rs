//! Headers: which are stored, which are forwarded, and how a 304 updates them (RFC 9110 §7.6.1, RFC 9111 §3.1 and
//! §3.2).

use bytes::BytesMut;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{
    targeted::GoverningDirectives,
    validator::{EntityTag, date_of, date_value, is_same_response},
};
use crate::headers::members;

/// The response header that marks a fallback in the cache and between nodes, so that the access rules of its path apply.
pub const FALLBACK: HeaderName = HeaderName::from_static("cdn-fallback");
/// The response header that marks a [substitute](super::limit_to_not_found) for a 404. The origin has not given
/// this URL that lifetime, so it counts as a guess.
pub const BORROWED_LIFETIME: HeaderName = HeaderName::from_static("cdn-borrowed-lifetime");

/// Hop-by-hop headers, in addition to those that `Connection` names.
const HOP_BY_HOP: [&str; 10] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Headers that a 304 never updates, because they describe the stored bytes (RFC 9111 §3.2: `Content-Length`, headers
/// that the stored response depends on, and headers that the recipient processes and removes). `Content-Type` is not
/// among them: §3.2 lets it be updated.
const BODY_HEADERS: [&str; 4] = [
    "content-digest",
    "content-encoding",
    "content-length",
    "content-range",
];

/// Removes the headers that must not be forwarded in either direction: connection-specific headers, those that
/// `Connection` names, and proxy credentials, because a gateway is not a forward proxy.
///
/// The caller adds `TE: trailers` and `Upgrade` again if it supports them on the next connection.
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let named = named_by_connection(headers);
    remove(headers, |name| is_connection_specific(name, &named));
}

/// Checks whether `Connection` names the header `name`, which is then neither stored nor forwarded.
pub fn is_named_by_connection(headers: &HeaderMap, name: &HeaderName) -> bool {
    named_by_connection(headers).contains(name)
}

/// Returns the headers that `Connection` names, except `Keep-Alive`, which is hop-by-hop anyway.
fn named_by_connection(headers: &HeaderMap) -> Vec<HeaderName> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(|line| members(line.as_bytes()))
        .filter(|option| !option.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|option| HeaderName::from_bytes(option).ok())
        .collect()
}

fn is_connection_specific(name: &HeaderName, named: &[HeaderName]) -> bool {
    HOP_BY_HOP.contains(&name.as_str()) || named.contains(name)
}

/// Removes the headers that match `unwanted`. The others keep their order, in which they are forwarded;
/// [`HeaderMap::remove`] would move the last one into the gap.
pub fn remove(headers: &mut HeaderMap, unwanted: impl Fn(&HeaderName) -> bool) {
    headers.retain_names(|name| !unwanted(name));
}

/// Returns the response headers to store. `targets` are the site's targeted cache-control headers (RFC 9213 §2.2).
/// `received_ms` (Unix milliseconds) becomes the `Date` if there is no valid one (RFC 9110 §6.6.1).
///
/// Dropped: the headers that [`strip_hop_by_hop`] drops, those named by `no-cache="…"` and `private="…"` (RFC 9111
/// §3.1), and always `Set-Cookie`: if the origin allows such a response to be shared, its content is shared and its
/// cookie is not. The client that caused the fetch still gets the withheld headers ([`split_headers`]).
///
/// Kept: everything else. `Age` as received, because every cache that stores the response computes freshness from it;
/// each delivery replaces it. `Via` and `Cache-Status` as received: they show the path from the origin, and this node's
/// own members are appended at each delivery, never stored.
pub(super) fn storable_headers(
    received: &HeaderMap,
    targets: &[HeaderName],
    received_ms: u64,
) -> HeaderMap {
    split_headers(received, targets, received_ms).0
}

/// Splits response headers into those to store ([`storable_headers`]) and those that only the client that caused the
/// fetch may get: headers named by `no-cache="…"` and `private="…"`, and cookies.
pub fn split_headers(
    received: &HeaderMap,
    targets: &[HeaderName],
    received_ms: u64,
) -> (HeaderMap, HeaderMap) {
    let named = named_by_connection(received);
    let mut to_withhold = GoverningDirectives::of(received, targets)
        .directives
        .withheld;
    to_withhold.push(header::SET_COOKIE);
    let stays =
        |name: &HeaderName| !is_connection_specific(name, &named) && !to_withhold.contains(name);
    let has_date = stays(&header::DATE) && date_of(received, &header::DATE).is_some();
    let kept = |name: &HeaderName| stays(name) && (has_date || name != header::DATE);
    let stored = compact(received, kept, !has_date, received_ms);
    let mut withheld = HeaderMap::new();
    for name in &to_withhold {
        for value in received.get_all(name) {
            withheld.append(name, value.clone());
        }
    }
    (stored, withheld)
}

/// Copies the headers that match `kept`, with their values in one allocation. A received value is a slice of its read
/// buffer, and would keep the whole buffer alive for as long as it is stored. Adds a new `Date` if `adds_date`.
fn compact(
    headers: &HeaderMap,
    kept: impl Fn(&HeaderName) -> bool,
    adds_date: bool,
    received_ms: u64,
) -> HeaderMap {
    let mut length = 0;
    let mut count = usize::from(adds_date);
    for (_, value) in headers.iter().filter(|(name, _)| kept(name)) {
        length += value.len();
        count += 1;
    }
    let mut values = BytesMut::with_capacity(length);
    for (_, value) in headers.iter().filter(|(name, _)| kept(name)) {
        values.extend_from_slice(value.as_bytes());
    }
    let mut values = values.freeze();
    let mut compacted = HeaderMap::with_capacity(count);
    for (name, value) in headers.iter().filter(|(name, _)| kept(name)) {
        let own = values.split_to(value.len());
        let own = HeaderValue::from_maybe_shared(own).unwrap_or_else(|_| value.clone());
        compacted.append(name, own);
    }
    if adds_date {
        compacted.append(header::DATE, date_value(received_ms / 1000));
    }
    // Cloning drops the spare capacity, which can be as large as the headers themselves.
    compacted.clone()
}

/// Returns the stored headers updated by a 304 received at `received_ms`; `None` if the 304 refers to a different
/// response ([`is_same_response`]), which must then be fetched in full.
///
/// Headers in the 304 replace the stored ones, except those that are never stored and those that describe the stored
/// bytes. The stored `Age` is always removed: it belonged to the earlier response. The result may be unstorable (the
/// 304 may have `private`) and may vary by other headers, so evaluate it again.
pub fn freshen(
    stored: &HeaderMap,
    not_modified: &HeaderMap,
    targets: &[HeaderName],
    received_ms: u64,
) -> Option<HeaderMap> {
    if !is_same_response(stored, not_modified) {
        return None;
    }
    let updates = storable_headers(not_modified, targets, received_ms);
    let mut headers = stored.clone();
    headers.remove(header::AGE);
    for name in updates.keys() {
        if BODY_HEADERS.contains(&name.as_str()) {
            continue;
        }
        headers.remove(name);
        for value in updates.get_all(name) {
            // More headers than a map can hold: such a response is not worth storing.
            headers.try_append(name.clone(), value.clone()).ok()?;
        }
    }
    if is_weaker(stored, not_modified)
        && let Some(tag) = stored.get(header::ETAG)
    {
        headers.insert(header::ETAG, tag.clone());
    }
    withhold(&mut headers, targets);
    Some(headers)
}

/// Checks whether the stored ETag is weak and the new one strong. The stored ETag is then kept: nginx weakens the ETag
/// of a response that it compresses, but not that of the 304 for it.
fn is_weaker(stored: &HeaderMap, response: &HeaderMap) -> bool {
    let is_weak = |headers| EntityTag::of(headers).map(|tag| tag.weak);
    (is_weak(stored), is_weak(response)) == (Some(true), Some(false))
}

/// Removes cookies and the headers that the response's own directives withhold.
fn withhold(headers: &mut HeaderMap, targets: &[HeaderName]) {
    for name in GoverningDirectives::of(headers, targets)
        .directives
        .withheld
    {
        headers.remove(name);
    }
    headers.remove(header::SET_COOKIE);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        super::{directives::CacheControl, tests::map},
        *,
    };

    const NOW_MS: u64 = 784_111_777_500;

    #[test]
    fn hop_by_hop_headers_are_stripped() {
        // Hop-by-hop headers, and those that `Connection` names, are not forwarded (RFC 9110 §7.6.1).
        let mut headers = map(&[
            ("connection", "close, X-Mine"),
            ("connection", "keep-alive,, \"?"),
            ("x-mine", "1"),
            ("x-mine", "2"),
            ("keep-alive", "timeout=5"),
            ("proxy-connection", "keep-alive"),
            ("proxy-authorization", "Basic x"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("x-yours", "3"),
            ("trailer", "x-checksum"),
        ]);
        strip_hop_by_hop(&mut headers);
        assert_eq!(headers, map(&[("x-yours", "3"), ("trailer", "x-checksum")]));
    }

    proptest! {
        #[test]
        fn removal_keeps_the_order_and_values_of_other_headers(
            lines in prop::collection::vec(("via|age|[a-d]{1,2}", "[0-9]{3}"), 0..40),
            unwanted in prop::collection::vec("via|age|[a-d]{1,2}", 0..12),
        ) {
            let is_unwanted = |name: &str| unwanted.iter().any(|other| other == name);
            let mut lines = Vec::from_iter(lines.iter().map(|(name, value)| (&**name, &**value)));
            let mut headers = map(&lines);
            remove(&mut headers, |name| is_unwanted(name.as_str()));
            for (name, _) in &lines {
                let values = lines.iter().filter(|(other, _)| other == name && !is_unwanted(name));
                let found = headers.get_all(name.to_uppercase());
                prop_assert!(found.iter().eq(values.map(|(_, value)| value)), "{name}");
            }
            lines.retain(|(name, _)| !is_unwanted(name));
            let expected = map(&lines);
            prop_assert_eq!(Vec::from_iter(&headers), Vec::from_iter(&expected));
        }
    }

    #[test]
    fn all_but_forbidden_headers_are_stored() {
        // A cache stores all response headers except those that RFC 9111 §3.1 excludes.
        let stored = storable_headers(
            &map(&[
                ("connection", "x-hop"),
                ("x-hop", "1"),
                (
                    "cache-control",
                    "max-age=1, private=\"x-user\", no-cache=\"x-once\"",
                ),
                ("x-user", "me"),
                ("x-once", "now"),
                ("set-cookie", "a=b"),
                ("age", "7"),
                ("via", "1.1 other"),
                ("cache-status", "other; hit"),
                ("x-unknown", "1"),
                ("x-unknown", "2"),
            ]),
            &[],
            NOW_MS,
        );
        let expected = map(&[
            (
                "cache-control",
                "max-age=1, private=\"x-user\", no-cache=\"x-once\"",
            ),
            ("age", "7"),
            ("via", "1.1 other"),
            ("cache-status", "other; hit"),
            ("x-unknown", "1"),
            ("x-unknown", "2"),
            ("date", "Sun, 06 Nov 1994 08:49:37 GMT"), // RFC 9110 §6.6.1
        ]);
        assert_eq!(stored, expected);
        let adds_date = map(&[("date", "Sun Nov  6 08:49:30 1994")]);
        assert_eq!(storable_headers(&adds_date, &[], NOW_MS), adds_date);
        let misdated = map(&[("date", "today")]);
        let expected = map(&[("date", "Sun, 06 Nov 1994 08:49:37 GMT")]);
        assert_eq!(storable_headers(&misdated, &[], NOW_MS), expected);
    }

    #[test]
    fn a_304_updates_all_but_body_headers() {
        // A 304 updates the stored headers, except those that describe the body (RFC 9111 §3.2).
        let stored = map(&[
            ("date", "Sun, 06 Nov 1994 08:00:00 GMT"),
            ("etag", "\"a\""),
            ("age", "100"),
            ("cache-control", "max-age=60"),
            ("content-type", "text/plain"),
            ("content-length", "5"),
            ("content-encoding", "gzip"),
            ("x-kept", "old"),
            ("x-many", "1"),
            ("x-many", "2"),
        ]);
        let not_modified = map(&[
            ("date", "Sun, 06 Nov 1994 08:49:37 GMT"),
            ("etag", "\"a\""),
            ("cache-control", "max-age=120, no-cache=\"x-secret\""),
            ("content-type", "text/html"),
            ("content-length", "0"),
            ("content-encoding", "br"),
            ("content-range", "bytes 0-1/5"),
            ("content-digest", "sha-256=:x:"),
            ("connection", "x-hop"),
            ("x-hop", "1"),
            ("x-secret", "1"),
            ("set-cookie", "a=b"),
            ("x-many", "3"),
            ("x-new", "4"),
        ]);
        let expected = map(&[
            ("date", "Sun, 06 Nov 1994 08:49:37 GMT"),
            ("etag", "\"a\""),
            ("cache-control", "max-age=120, no-cache=\"x-secret\""),
            ("content-type", "text/html"),
            ("content-length", "5"),
            ("content-encoding", "gzip"),
            ("x-kept", "old"),
            ("x-many", "3"),
            ("x-new", "4"),
        ]);
        assert_eq!(freshen(&stored, &not_modified, &[], NOW_MS), Some(expected));
        // RFC 9110 §6.6.1: an undated 304 is dated by its arrival.
        let undated = freshen(&stored, &HeaderMap::new(), &[], NOW_MS).unwrap();
        assert_eq!(undated["date"], "Sun, 06 Nov 1994 08:49:37 GMT");
        assert!(!undated.contains_key("age"));
        // A 304 with a different ETag does not update the stored response (RFC 9111 §4.3.4).
        assert_eq!(
            freshen(&stored, &map(&[("etag", "\"b\"")]), &[], NOW_MS),
            None
        );
    }

    fn some_headers() -> impl Strategy<Value = HeaderMap> {
        let names = prop::sample::select(vec![
            "age",
            "cache-control",
            "connection",
            "content-digest",
            "content-encoding",
            "content-length",
            "content-range",
            "content-type",
            "date",
            "etag",
            "set-cookie",
            "x-a",
            "x-b",
        ]);
        let values = prop_oneof![
            Just("x-a, x-b".to_owned()),
            Just("private=\"x-a\"".to_owned()),
            Just("\"a\"".to_owned()),
            "[ -~\u{e9}]{0,12}",
        ];
        prop::collection::vec((names, values), 0..16).prop_map(|headers| {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                    map.append(name, value);
                }
            }
            map
        })
    }

    proptest! {
        #[test]
        fn freshening_never_changes_body_headers(
            received in some_headers(), not_modified in some_headers()
        ) {
            let stored = storable_headers(&received, &[], NOW_MS);
            if let Some(fresh) = freshen(&stored, &not_modified, &[], NOW_MS + 1000) {
                for name in BODY_HEADERS {
                    // Headers that the updated response withholds may be removed; none may be added or changed.
                    if fresh.contains_key(name) {
                        let (new, old) = (fresh.get_all(name), stored.get_all(name));
                        prop_assert!(new.iter().eq(old.iter()));
                    }
                }
                prop_assert!(!fresh.contains_key("set-cookie"));
                prop_assert!(!fresh.contains_key("connection"));
                for name in CacheControl::of(&fresh).withheld {
                    prop_assert!(!fresh.contains_key(name));
                }
                prop_assert!(date_of(&fresh, &header::DATE).is_some());
            }
        }

        #[test]
        fn storable_headers_is_idempotent(received in some_headers()) {
            let once = storable_headers(&received, &[], NOW_MS);
            prop_assert_eq!(&storable_headers(&once, &[], NOW_MS + 5000), &once);
        }
    }
}
