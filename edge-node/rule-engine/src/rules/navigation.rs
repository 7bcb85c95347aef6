//! Classifies a request as a page, a file or another format by its path and `Accept` header. No I/O.

use http::{HeaderMap, HeaderValue, header};

/// The `Vary` value for a response that depends on [`is_navigation`].
pub const VARY: HeaderValue = HeaderValue::from_static("Accept, Sec-Fetch-Dest");
/// The prefixes of the media types that browsers and crawlers list for any URL.
const USUAL_TYPES: [&str; 7] = [
    "*/*",
    "text/html",
    "text/css",
    "image/",
    "application/xhtml+xml",
    "application/xml",
    "application/signed-exchange",
];
/// Maximum length of a file extension.
const EXTENSION_BYTES_MAX: usize = 5;

/// Checks whether a request is for a page, and not for a script, an image or data. Clients that state no preference,
/// such as curl and link previews, are judged by the path.
pub fn is_navigation(path: &str, request: &HeaderMap) -> bool {
    let has_no_preference = !request.contains_key("sec-fetch-dest")
        && accepted_types(request).all(|name| name == "*/*");
    accepts_html(request) || has_no_preference && !has_extension(path)
}

/// Checks whether a request names HTML in `Accept`, as browsers do for a page. `*/*` does not count.
pub fn accepts_html(request: &HeaderMap) -> bool {
    accepted_types(request).any(|name| name.eq_ignore_ascii_case("text/html"))
}

/// Checks whether a request asks for a format that browsers do not, such as JSON at the URL of a page.
pub(super) fn accepts_other_format(request: &HeaderMap) -> bool {
    accepted_types(request).any(|name| !USUAL_TYPES.iter().any(|usual| name.starts_with(usual)))
}

/// Checks whether a path ends like `app.js`, and not like `about` or `v1.2`.
pub(super) fn has_extension(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| {
        extension.len() <= EXTENSION_BYTES_MAX
            && extension.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && extension.bytes().any(|byte| byte.is_ascii_alphabetic())
    })
}

/// Returns the media types in `Accept`, except those with a weight of 0.
fn accepted_types(request: &HeaderMap) -> impl Iterator<Item = &str> {
    let lines = request.get_all(header::ACCEPT).into_iter();
    let members = lines.flat_map(|line| line.to_str().unwrap_or("invalid").split(','));
    members.filter_map(|member| {
        let mut parts = member.split(';').map(str::trim);
        let is_refused =
            |part: &str| (part.strip_prefix("q=")).is_some_and(|weight| weight.parse() == Ok(0.0));
        let name = parts.next().filter(|name| !name.is_empty())?;
        (!parts.any(is_refused)).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHROMIUM: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8,\
                            application/signed-exchange;v=b3;q=0.7";

    #[test]
    fn requests_are_classified_by_accept_and_path() {
        for (path, accept, destination, is_page, is_other_format) in [
            ("/users/a.js", CHROMIUM, "document", true, false),
            ("/about", "", "", true, false),
            ("/v1.2", "*/*", "", true, false),
            ("/a.b/c", "*/*", "", true, false),
            ("/app.js", "*/*", "", false, false),
            ("/api/users", "*/*", "empty", false, false),
            ("/logo", "image/webp,*/*", "", false, false),
            ("/post", "application/json, text/html;q=0", "", false, true),
            (
                "/post",
                "application/activity+json, text/html;q=0.1",
                "",
                true,
                true,
            ),
        ] {
            let sent = [("accept", accept), ("sec-fetch-dest", destination)];
            let sent = sent.into_iter().filter(|(_, value)| !value.is_empty());
            let headers: HeaderMap = sent
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let found = (
                is_navigation(path, &headers),
                accepts_other_format(&headers),
            );
            assert_eq!(found, (is_page, is_other_format), "{path} {accept}");
        }
    }
}
