//! Conditional requests: whether a stored response is sent, or a 304 because the client already has it (RFC 9110 §13,
//! RFC 9111 §4.3.2). Pure.

use http::{HeaderMap, HeaderName, StatusCode, header};
use object::integrity::{CONTENT_DIGEST, REPR_DIGEST};

use crate::{
    coding::etag,
    policy::validator::{EntityTag, date, date_of, single_value},
};

/// The result of evaluating a request's preconditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preconditions {
    /// Respond as if there were no preconditions.
    Proceed,
    /// Respond with 304 Not Modified and the [`not_modified_headers`].
    NotModified,
    /// Respond with 412 Precondition Failed.
    PreconditionFailed,
}

/// Evaluates the preconditions of a GET or HEAD against the stored `status` and headers, in the order of RFC 9110
/// §13.2.2. `Range` and `If-Range` are evaluated afterwards.
///
/// The first two steps are for origin servers. A cache may skip them, but a gateway is an origin server towards its
/// clients (RFC 9110 §3.7). They are done because a client that sends `If-Match` wants an error rather than bytes of
/// another version to mix with its own.
pub fn evaluate(request: &HeaderMap, status: StatusCode, stored: &HeaderMap) -> Preconditions {
    // Compression does not change which version an ETag names.
    let own = EntityTag::of(stored).map(etag::original);
    // RFC 9110 §13.2.1: preconditions apply only if the response would otherwise be a success. They come before the
    // range, so they also apply to a 416, if it shows which version the origin has.
    let has_validator = own.is_some() || stored.contains_key(header::LAST_MODIFIED);
    let applies =
        status.is_success() || (status == StatusCode::RANGE_NOT_SATISFIABLE && has_validator);
    if !applies {
        return Preconditions::Proceed;
    }
    if request.contains_key(header::IF_MATCH) {
        let matches = |tag: &EntityTag<'_>| own.is_some_and(|own| own.strongly_matches(tag));
        if !lists_etag(request, &header::IF_MATCH, matches) {
            return Preconditions::PreconditionFailed;
        }
    } else if let Some(since) = condition_date(request, &header::IF_UNMODIFIED_SINCE)
        && date_of(stored, &header::LAST_MODIFIED).is_some_and(|modified| modified > since)
    {
        return Preconditions::PreconditionFailed;
    }
    if request.contains_key(header::IF_NONE_MATCH) {
        let matches = |tag: &EntityTag<'_>| own.is_some_and(|own| own.weakly_matches(tag));
        if lists_etag(request, &header::IF_NONE_MATCH, matches) {
            return Preconditions::NotModified;
        }
    } else if let Some(since) = condition_date(request, &header::IF_MODIFIED_SINCE)
        && modified_time(stored).is_some_and(|changed| changed <= since)
    {
        return Preconditions::NotModified;
    }
    Preconditions::Proceed
}

/// Returns the 304 or 412 that replaces a response fetched without the client's preconditions, if they call for one.
pub fn conditional_response(
    request: &HeaderMap,
    status: StatusCode,
    headers: &HeaderMap,
) -> Option<(StatusCode, HeaderMap)> {
    match evaluate(request, status, headers) {
        Preconditions::Proceed => None,
        Preconditions::NotModified => {
            Some((StatusCode::NOT_MODIFIED, not_modified_headers(headers)))
        }
        Preconditions::PreconditionFailed => {
            let mut headers = headers.clone();
            for name in [
                header::CONTENT_TYPE,
                header::CONTENT_ENCODING,
                header::CONTENT_RANGE,
                header::TRAILER,
            ] {
                headers.remove(name);
            }
            for name in [CONTENT_DIGEST, REPR_DIGEST] {
                headers.remove(name);
            }
            headers.insert(header::CONTENT_LENGTH, 0.into());
            Some((StatusCode::PRECONDITION_FAILED, headers))
        }
    }
}

/// Returns the headers of a 304 for a stored response (RFC 9110 §15.4.5): all except those that describe the content,
/// which is not sent, or advertise ranges. `Last-Modified` is kept only if there is no `ETag`.
pub fn not_modified_headers(stored: &HeaderMap) -> HeaderMap {
    let mut headers = stored.clone();
    for name in [
        "accept-ranges",
        "content-digest",
        "content-encoding",
        "content-language",
        "content-length",
        "content-range",
        "content-type",
        "repr-digest",
    ] {
        headers.remove(name);
    }
    if EntityTag::of(stored).is_some() {
        headers.remove(header::LAST_MODIFIED);
    }
    headers
}

/// Checks whether a list of ETags matches the stored response: `*`, or a tag that matches.
fn lists_etag(
    request: &HeaderMap,
    name: &HeaderName,
    matches: impl Fn(&EntityTag<'_>) -> bool,
) -> bool {
    request.get_all(name).iter().any(|line| {
        let line = line.as_bytes();
        line.trim_ascii() == b"*" || EntityTag::list(line).any(|tag| matches(&etag::original(tag)))
    })
}

/// Returns the date in a request's precondition. An invalid date or a repeated header is ignored (RFC 9110 §13.1.3,
/// §13.1.4).
fn condition_date(request: &HeaderMap, name: &HeaderName) -> Option<u64> {
    single_value(request, name).and_then(|value| date(value.as_bytes()))
}

/// Returns the modification time for `If-Modified-Since`: `Last-Modified`, or else `Date`, which every stored response
/// has (RFC 9111 §4.3.2).
fn modified_time(stored: &HeaderMap) -> Option<u64> {
    if stored.contains_key(header::LAST_MODIFIED) {
        date_of(stored, &header::LAST_MODIFIED)
    } else {
        date_of(stored, &header::DATE)
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use proptest::prelude::*;

    use super::{super::map, *};

    const BEFORE: &str = "Sun, 06 Nov 1994 08:49:36 GMT";
    const MODIFIED: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const SENT: &str = "Sun, 06 Nov 1994 09:00:00 GMT";

    #[test]
    fn preconditions_are_evaluated_in_order() {
        use Preconditions::{NotModified, PreconditionFailed, Proceed};
        let m = "if-match";
        let um = "if-unmodified-since";
        let nm = "if-none-match";
        let ms = "if-modified-since";
        let stored = map(&[
            ("etag", "\"a\""),
            ("last-modified", MODIFIED),
            ("date", SENT),
        ]);
        for (request, expected) in [
            (vec![], Proceed),
            // `If-None-Match` uses weak comparison (RFC 9110 §13.1.2, RFC 9111 §4.3.2).
            (vec![(nm, "\"a\"")], NotModified),
            (vec![(nm, "W/\"a\"")], NotModified),
            (vec![(nm, "\"b\", \"a\"")], NotModified),
            (vec![(nm, "\"b\""), (nm, "\"a\"")], NotModified),
            (vec![(nm, "*")], NotModified),
            (vec![(nm, "\"b\"")], Proceed),
            (vec![(nm, "\"*\"")], Proceed),
            (vec![(nm, "a")], Proceed),
            (vec![(nm, "")], Proceed),
            // `If-Modified-Since` with an equal, later, earlier, obsolete-format or invalid date (RFC 9110 §13.1.3).
            (vec![(ms, MODIFIED)], NotModified),
            (vec![(ms, SENT)], NotModified),
            (vec![(ms, BEFORE)], Proceed),
            (vec![(ms, "Sunday, 06-Nov-94 08:49:37 GMT")], NotModified),
            (vec![(ms, "0")], Proceed),
            (vec![(ms, MODIFIED), (ms, MODIFIED)], Proceed),
            // `If-Modified-Since` is ignored if the request has `If-None-Match` (RFC 9110 §13.1.3).
            (vec![(nm, "\"b\""), (ms, MODIFIED)], Proceed),
            (vec![(nm, "\"a\""), (ms, BEFORE)], NotModified),
            // `If-Match` uses strong comparison (RFC 9110 §13.1.1).
            (vec![(m, "\"a\"")], Proceed),
            (vec![(m, "\"b\", \"a\"")], Proceed),
            (vec![(m, "*")], Proceed),
            (vec![(m, "W/\"a\"")], PreconditionFailed),
            (vec![(m, "\"b\"")], PreconditionFailed),
            // `If-Unmodified-Since` fails if the object was modified after that date (RFC 9110 §13.1.4).
            (vec![(um, MODIFIED)], Proceed),
            (vec![(um, BEFORE)], PreconditionFailed),
            (vec![(um, "0")], Proceed),
            // Several preconditions are evaluated in the order of RFC 9110 §13.2.2.
            (vec![(m, "\"a\""), (um, BEFORE)], Proceed),
            (vec![(m, "\"b\""), (nm, "\"a\"")], PreconditionFailed),
            (vec![(m, "\"a\""), (nm, "\"a\"")], NotModified),
            (vec![(um, MODIFIED), (ms, MODIFIED)], NotModified),
        ] {
            let request = map(&request);
            let beyond_end = StatusCode::RANGE_NOT_SATISFIABLE;
            for status in [StatusCode::OK, beyond_end] {
                let verdict = evaluate(&request, status, &stored);
                assert_eq!(verdict, expected, "{status} {request:?}");
            }
            // Preconditions are ignored for other errors (RFC 9110 §13.2.1), and for a 416 without a validator.
            assert_eq!(evaluate(&request, StatusCode::NOT_FOUND, &stored), Proceed);
            let dated = map(&[("date", SENT)]);
            assert_eq!(evaluate(&request, beyond_end, &dated), Proceed);
        }
    }

    #[test]
    fn a_response_without_validators_uses_its_date() {
        // Without `Last-Modified`, `If-Modified-Since` is compared with `Date` (RFC 9111 §4.3.2).
        let stored = map(&[("date", MODIFIED)]);
        for (request, expected) in [
            (("if-modified-since", MODIFIED), Preconditions::NotModified),
            (("if-modified-since", BEFORE), Preconditions::Proceed),
            (("if-unmodified-since", BEFORE), Preconditions::Proceed), // RFC 9110 §13.1.4
            (("if-none-match", "\"a\""), Preconditions::Proceed),
            (("if-match", "\"a\""), Preconditions::PreconditionFailed),
        ] {
            assert_eq!(
                evaluate(&map(&[request]), StatusCode::OK, &stored),
                expected
            );
        }
        let unclear = map(&[("date", MODIFIED), ("last-modified", "yesterday")]);
        let request = map(&[("if-modified-since", SENT)]);
        assert_eq!(
            evaluate(&request, StatusCode::OK, &unclear),
            Preconditions::Proceed
        );
    }

    #[test]
    fn a_304_has_no_content_headers() {
        // The headers that a 304 keeps (RFC 9110 §15.4.5).
        let kept = [
            ("content-location", "/a"),
            ("date", SENT),
            ("etag", "\"a\""),
            ("vary", "accept-encoding"),
            ("cache-control", "max-age=60"),
            ("expires", SENT),
            ("via", "1.1 x"),
        ];
        let mut stored = map(&kept);
        for (name, value) in [
            ("accept-ranges", "bytes"),
            ("content-type", "text/plain"),
            ("content-length", "5"),
            ("content-encoding", "gzip"),
            ("content-language", "en"),
            ("last-modified", MODIFIED),
        ] {
            stored.insert(name, value.parse().unwrap());
        }
        assert_eq!(not_modified_headers(&stored), map(&kept));
        let dated = map(&[("last-modified", MODIFIED), ("date", SENT)]);
        assert_eq!(not_modified_headers(&dated), dated);
    }

    #[test]
    fn a_412_has_no_content_headers() {
        // A 412 that replaces a 206 must not keep its `Content-Range` (RFC 9110 §14.4, §15.5.13).
        let part = map(&[
            ("content-range", "bytes 0-4/10"),
            ("content-type", "text/plain"),
            ("content-length", "5"),
            ("etag", "\"a\""),
        ]);
        let request = map(&[("if-match", "\"b\"")]);
        let expected = map(&[("content-length", "0"), ("etag", "\"a\"")]);
        let shortened = conditional_response(&request, StatusCode::PARTIAL_CONTENT, &part);
        assert_eq!(shortened, Some((StatusCode::PRECONDITION_FAILED, expected)));
    }

    proptest! {
        #[test]
        fn arbitrary_preconditions_do_not_panic(values in prop::collection::vec(any::<Vec<u8>>(), 4)) {
            let names = ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since"];
            let mut request = HeaderMap::new();
            for (name, value) in names.into_iter().zip(&values) {
                if let Ok(value) = HeaderValue::from_bytes(value) {
                    request.append(name, value);
                }
            }
            for value in &values {
                let _ = EntityTag::list(value).count();
            }
            evaluate(&request, StatusCode::OK, &map(&[("etag", "\"a\""), ("date", SENT)]));
        }
    }
}
