//! The `response-*` query parameters of S3, which set headers of the response. Where an ordinary origin turns out to be
//! a bucket, they would let a visitor choose the headers that are cached, such as `Content-Type: text/html`. No I/O.

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use settings::path::decoded;

/// Response headers that identify object storage: S3 and its clones, Google, Alibaba and Tencent.
const STORAGE_HEADERS: [&str; 4] = [
    "x-amz-request-id",
    "x-guploader-uploadid",
    "x-oss-request-id",
    "x-cos-request-id",
];

/// Checks whether a query has a parameter that overrides a response header.
pub(super) fn has_overrides(query: &str) -> bool {
    query.split(['&', ';']).any(|parameter| {
        // MinIO decodes names, and ignores their case.
        let name = parameter.split('=').next().unwrap_or_default();
        let plain = name.contains('%').then(|| decoded(name)).flatten();
        let prefix = plain.as_deref().unwrap_or(name).get(..9);
        prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("response-"))
    })
}

/// Returns the request target without its overrides, if it has any and the `response` came from object storage.
pub(super) fn without_overrides(target: &Uri, response: &HeaderMap) -> Option<Uri> {
    let query = target.query().filter(|query| has_overrides(query))?;
    let mut signs = STORAGE_HEADERS.into_iter();
    signs.find(|name| response.contains_key(*name))?;
    let kept: Vec<_> = query.split('&').filter(|one| !has_overrides(one)).collect();
    let separator = if kept.is_empty() { "" } else { "?" };
    [target.path(), separator, &kept.join("&")]
        .concat()
        .parse()
        .ok()
}

/// Keeps a response out of all caches.
pub(super) fn forbid_storing(headers: &mut HeaderMap) {
    // Headers such as `CDN-Cache-Control` would take precedence.
    let is_target = |name: &&HeaderName| name.as_str().ends_with("-control");
    let targets: Vec<_> = headers.keys().filter(is_target).cloned().collect();
    for name in targets {
        headers.remove(name);
    }
    let value = HeaderValue::from_static("private, no-store");
    headers.insert(header::CACHE_CONTROL, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_are_removed_in_any_spelling_and_only_for_storage() {
        let name = HeaderName::from_static("x-amz-request-id");
        let storage = HeaderMap::from_iter([(name, HeaderValue::from_static("1"))]);
        for (target, expected) in [
            ("/a?response-content-type=text/html", Some("/a")),
            ("/a?v=1&Response-Expires=0&w", Some("/a?v=1&w")),
            ("/a?%72esponse%2Dcache-control=%FF", Some("/a")),
            ("/a?v=1;response-content-type=a&w=2", Some("/a?w=2")),
            ("/a?response_type=code&v=response-a", None),
            ("/response-a", None),
        ] {
            let target = Uri::from_static(target);
            let plain = without_overrides(&target, &storage).map(|uri| uri.to_string());
            assert_eq!(plain.as_deref(), expected, "{target}");
            assert_eq!(without_overrides(&target, &HeaderMap::new()), None);
        }
    }
}
