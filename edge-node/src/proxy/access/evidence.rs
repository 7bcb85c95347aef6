//! What a request or a response says about its client. Pure.

use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use runtime::headers::HeaderText as _;

/// Parts of the URLs at which applications sign users in, in lower case.
const LOGIN_WORDS: [&str; 9] = [
    "login", "logon", "log-in", "signin", "sign-in", "sign_in", "session", "auth", "anmelden",
];
/// Parts of URLs that have one of those words, but sign nobody in.
const OTHER_WORDS: [&str; 6] = [
    "logout", "log-out", "signout", "sign-out", "sign_out", "regist",
];
/// Minimum length of a session's value, and maximum number of cookies that one response may add.
const SESSION_BYTES_MIN: usize = 8;
const SESSIONS_PER_RESPONSE_MAX: usize = 6;
/// The ends of paths that feed readers and crawlers request, whatever their headers say.
const ROBOT_ENDINGS: [&str; 6] = [".xml", ".rss", ".atom", "/feed", "/feed/", "/robots.txt"];

/// The kind of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proxy) enum Content {
    Page,
    /// A style sheet, script, image or font.
    File,
    Other,
}

impl Content {
    pub(in crate::proxy) fn of(status: StatusCode, headers: &HeaderMap) -> Self {
        let media_type = text(headers, header::CONTENT_TYPE);
        let starts_with_any =
            |starts: &[&str]| starts.iter().any(|start| media_type.starts_with(start));
        if !status.is_success() {
            Self::Other
        } else if starts_with_any(&["text/html", "application/xhtml"]) {
            Self::Page
        } else if starts_with_any(&["text/css", "image/", "font/"]) || media_type.contains("script")
        {
            Self::File
        } else {
            Self::Other
        }
    }
}

/// Checks whether a request is a browser's for a page in its window. Only such a request can bear a challenge.
pub(in crate::proxy) fn is_browser_page(method: &Method, path: &str, headers: &HeaderMap) -> bool {
    let agent = || text(headers, header::USER_AGENT);
    let others = [
        header::AUTHORIZATION,
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
        header::RANGE,
        header::UPGRADE,
    ];
    method == Method::GET
        && text(headers, header::ACCEPT).starts_with("text/html")
        && headers.get("sec-fetch-dest").is_none_or(|value| value == "document")
        // Plain HTTP has no `Sec-Fetch-Dest`. Script libraries send one of these.
        && headers.get("x-requested-with").is_none_or(|value| value != "XMLHttpRequest")
        && !text(headers, header::ACCEPT).ends_with("q=0.01")
        // Honest robots start like a browser, and then name themselves.
        && agent().starts_with("Mozilla/")
        && !["compatible", "http", "bot"].iter().any(|word| agent().contains(word))
        && !others.iter().any(|name| headers.contains_key(name))
        && !ROBOT_ENDINGS.iter().any(|ending| path.ends_with(ending))
}

/// Checks whether a response is that of a successful login. After a wrong password, applications show the form again,
/// redirect to it, or respond with an error. Other forms may start a session too, but for anybody.
pub(in crate::proxy) fn is_login(
    method: &Method,
    uri: &Uri,
    status: StatusCode,
    response: &HeaderMap,
) -> bool {
    let names_login = |url: &str| {
        let url = url.to_ascii_lowercase();
        let (path, query) = url.split_once('?').unwrap_or((&url, ""));
        // Anybody can add a query, but PHP applications select the page by it.
        let query = if path.ends_with(".php") { query } else { "" };
        let has_word = |part: &str| {
            LOGIN_WORDS
                .iter()
                .any(|word| part.replace("author", "").contains(word))
        };
        has_word(path) || has_word(query)
    };
    let is_success = || {
        let location = text(response, header::LOCATION);
        let location = location.split_once("://").map_or(location, |(_, rest)| {
            rest.find('/').map_or("", |at| &rest[at..])
        });
        match status.as_u16() {
            302 | 303 => !names_login(location),
            200..300 => Content::of(status, response) != Content::Page,
            _ => false,
        }
    };
    let target = uri.path_and_query().map_or("", |target| target.as_str());
    let is_other = || {
        OTHER_WORDS
            .iter()
            .any(|word| target.to_ascii_lowercase().contains(word))
    };
    method == Method::POST && names_login(target) && !is_other() && is_success()
}

/// Returns the names and values of the cookies that a response sets, and that may be sessions.
pub(in crate::proxy) fn new_sessions(response: &HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    let lines = response.get_all(header::SET_COOKIE).iter();
    lines.filter_map(session_in).take(SESSIONS_PER_RESPONSE_MAX)
}

/// Returns a cookie that a response sets, and that a browser returns with every request.
pub(in crate::proxy) fn new_site_cookie(response: &HeaderMap) -> Option<(&[u8], &[u8])> {
    let is_for_site = |line: &&HeaderValue| {
        let mut parts = line.as_bytes().split(|byte| *byte == b';');
        parts.any(|part| part.trim_ascii().eq_ignore_ascii_case(b"path=/"))
    };
    let lines = response.get_all(header::SET_COOKIE).iter();
    lines.filter(is_for_site).find_map(session_in)
}

/// Returns the name and value in a `Set-Cookie` header, if they may be those of a session.
fn session_in(line: &HeaderValue) -> Option<(&[u8], &[u8])> {
    let mut parts = line.as_bytes().split(|byte| *byte == b';');
    let pair = parts.next()?;
    let at = pair.iter().position(|byte| *byte == b'=')?;
    let value = pair[at + 1..].trim_ascii();
    let is_deleted = parts.any(|part| part.trim_ascii().eq_ignore_ascii_case(b"max-age=0"));
    (may_be_session(value) && !is_deleted).then(|| (pair[..at].trim_ascii(), value))
}

/// Checks whether a cookie's value is too long to be a setting that many visitors share, such as a language.
pub(super) fn may_be_session(value: &[u8]) -> bool {
    value.len() >= SESSION_BYTES_MIN
}

fn text(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers.text(name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().filter_map(|line| line.split_once(": "));
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(
                name.parse::<header::HeaderName>().unwrap(),
                value.parse().unwrap(),
            );
        }
        headers
    }

    #[test]
    fn only_a_browser_that_requests_a_page_can_bear_a_challenge() {
        let browser = "accept: text/html,*/*;q=0.8\nuser-agent: Mozilla/5.0 (X11) Firefox/140.0\n";
        for (method, path, changes, expected) in [
            ("GET", "/a", "", true),
            ("GET", "/a", "sec-fetch-dest: document", true),
            ("GET", "/a", "sec-fetch-dest: iframe", false),
            ("GET", "/a", "x-requested-with: XMLHttpRequest", false),
            ("GET", "/a", "accept: text/html, */*; q=0.01", false),
            ("POST", "/a", "", false),
            ("HEAD", "/a", "", false),
            ("GET", "/a", "content-length: 3", false),
            ("GET", "/a", "authorization: Bearer x", false),
            ("GET", "/a", "accept: application/rss+xml, text/html", false),
            ("GET", "/a", "user-agent: git/2.47", false),
            (
                "GET",
                "/a",
                "user-agent: Mozilla/5.0 (compatible; Miniflux/2.2)",
                false,
            ),
            ("GET", "/commits.atom", "", false),
            ("GET", "/robots.txt", "", false),
        ] {
            let headers = headers(&format!("{browser}{changes}"));
            let found = is_browser_page(&method.parse().unwrap(), path, &headers);
            assert_eq!(found, expected, "{method} {path} {changes}");
        }
    }

    #[test]
    fn a_login_is_a_post_to_a_login_url_that_leads_elsewhere() {
        let wiki = "/index.php?title=Special:UserLogin";
        for (method, target, status, response, expected) in [
            ("POST", "/user/login", 303, "location: /", true),
            (
                "POST",
                wiki,
                302,
                "location: https://auth.test/wiki/Main_Page",
                true,
            ),
            (
                "POST",
                "/api/session",
                200,
                "content-type: application/json",
                true,
            ),
            ("POST", "/user/login", 200, "content-type: text/html", false),
            (
                "POST",
                "/user/login",
                302,
                "location: /user/login?error",
                false,
            ),
            ("POST", "/api/session", 401, "", false),
            ("GET", "/user/login", 303, "location: /", false),
            ("POST", "/language", 303, "location: /", false),
            ("POST", "/language?login", 303, "location: /", false),
            ("POST", "/auth/logout", 302, "location: /", false),
            ("POST", "/author/ann", 303, "location: /", false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let uri = target.parse().unwrap();
            let found = is_login(&method.parse().unwrap(), &uri, status, &headers(response));
            assert_eq!(found, expected, "{method} {target} {status} {response}");
        }
    }
}
