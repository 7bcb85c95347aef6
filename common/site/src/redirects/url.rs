//! The forms of a source or a target in a list of redirects.

/// Checks whether a text is a path from the root, or a URL with `http` or `https`.
pub(super) fn is_url(text: &str) -> bool {
    text.starts_with('/') || split_url(text).0.is_some()
}

/// Checks whether a text starts with a host instead of a scheme, as `example.com/old` does.
pub(super) fn starts_with_host(text: &str) -> bool {
    let host = text.split('/').next().unwrap_or_default();
    host.contains('.') && (host.chars()).all(|c| c.is_alphanumeric() || ".-".contains(c))
}

/// Splits a URL into whether it has `https` and its authority, if it is absolute, and the rest.
pub(super) fn split_url(url: &str) -> (Option<(bool, &str)>, &str) {
    let Some((scheme, rest)) = url.split_once("://") else {
        return (None, url);
    };
    let is_https = scheme.eq_ignore_ascii_case("https");
    if !is_https && !scheme.eq_ignore_ascii_case("http") {
        return (None, url);
    }
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    (
        Some((is_https, authority)),
        if path.is_empty() { "/" } else { path },
    )
}
