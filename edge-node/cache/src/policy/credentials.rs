//! Credentials, and the lifetimes that hold for requests with them.
//!
//! An origin can take any request header for a login, so every header is a credential unless it is known to be none. A
//! *guest* is a request without credentials.

use std::sync::LazyLock;

use http::{HeaderName, StatusCode, header};
use runtime::forwarded::HeaderSource;

use super::{Basis, Freshness, Rules, media::MediaFile};
use crate::{
    headers::{HeaderLines, NameList, cookie},
    key::KeyRules,
};

/// Request headers that clients and proxies send automatically for any visitor.
static NOT_CREDENTIALS: LazyLock<NameList> =
    LazyLock::new(|| NameList::parse(include_str!("../../data/harmless-headers.txt")));
/// The header in which Android's in-app browsers name their application. Scripts use it to get a part of a page.
const REQUESTED_WITH: &str = "x-requested-with";
/// Request headers by which scripts select a part or a format of a page. They identify nobody, but a cache must tell their
/// responses apart.
#[rustfmt::skip]
const SELECTORS: &[&str] = &["rsc", "next-router-*", "hx-request", "turbo-frame", "x-inertia", "x-pjax", REQUESTED_WITH];

/// The extensions of files with one of the [`FILE_TYPES`], apart from those of a [`MediaFile`].
#[rustfmt::skip]
const FILE_EXTENSIONS: &[&str] = &[
    "css", "js", "mjs", "wasm", "avif", "bmp", "gif", "ico", "jpeg", "jpg", "png", "svg", "webp", "eot", "otf", "ttf", "woff",
    "woff2", "avi", "flac", "mkv", "ogg", "opus", "wav", "docx", "epub", "pdf", "pptx", "xlsx", "7z", "apk", "bin", "bz2",
    "deb", "dmg", "exe", "gguf", "gz", "img", "iso", "jar", "msi", "rar", "rpm", "safetensors", "tar", "tgz", "whl", "xz",
    "zip", "zst",
];

/// The media types of files, as opposed to pages and data. A final `*` matches any ending.
#[rustfmt::skip]
const FILE_TYPES: &[&str] = &[
    "image/*", "video/*", "audio/*", "font/*", "text/css", "text/javascript", "application/javascript",
    "application/x-javascript", "application/wasm", "application/font-*", "application/vnd.ms-*", "text/vtt",
    "application/vnd.apple.mpegurl", "application/x-mpegurl", "application/dash+xml", "application/vnd.android.*",
    "application/vnd.openxmlformats-*", "application/vnd.oasis.*", "application/epub+zip", "application/java-archive",
    "application/pdf", "application/octet-stream", "application/zip", "application/gzip", "application/x-gzip",
    "application/x-tar", "application/x-xz", "application/zstd", "application/x-7z-compressed",
    "application/x-iso9660-image", "application/vnd.debian.binary-package", "application/x-debian-package",
];

/// Returns the names of the request headers that may be credentials, reach the origin, and are not in the cache key.
pub fn in_request<'a>(
    request: &'a impl HeaderSource,
    key: &'a KeyRules,
    rules: &'a Rules,
) -> impl Iterator<Item = &'a str> {
    request.names().filter(move |name| {
        let is = |other: &HeaderName| name.eq_ignore_ascii_case(other.as_str());
        is_credential(name, key)
            && rules.forwards_credentials
            && !rules.replaced_headers.iter().chain(key.headers()).any(is)
            && (!is(&header::COOKIE) || key.has_unkeyed_cookie(request))
            && !(name.eq_ignore_ascii_case(REQUESTED_WITH)
                && request.values(REQUESTED_WITH).all(is_android_package))
    })
}

/// Checks whether a request's cookies can at most change a page, so that they are no credential for a
/// [static file](is_static_file).
pub fn has_only_page_cookies(request: &impl HeaderSource, key: &KeyRules) -> bool {
    key.unkeyed_cookies(request)
        .all(|(name, _)| cookie::is_for_pages(name))
}

/// Returns those [credentials](in_request) that count for a static file.
pub fn for_static_file<'a>(
    request: &'a impl HeaderSource,
    key: &'a KeyRules,
    rules: &'a Rules,
) -> impl Iterator<Item = &'a str> {
    in_request(request, key, rules)
        .filter(move |name| *name != header::COOKIE || !has_only_page_cookies(request, key))
}

/// Checks whether a value has the form `com.example.app`.
fn is_android_package(value: &[u8]) -> bool {
    let is_segment = |segment: &[u8]| {
        segment.first().is_some_and(u8::is_ascii_alphabetic)
            && (segment.iter()).all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
    };
    value.contains(&b'.') && value.split(|byte| *byte == b'.').all(is_segment)
}

/// Checks whether a server may take a request header for a login.
pub fn is_credential(name: &str, key: &KeyRules) -> bool {
    !is_listed(name.as_bytes(), NOT_CREDENTIALS.candidates(name.as_bytes()))
        && !key.harmless.has_header(name)
}

/// Checks whether one of a request's [`credentials`](in_request) may have unlocked a response. A name in `Vary` is no
/// excuse for a credential: the copy would be for this session alone, but it would outlast the session.
pub fn any_for_response(
    credentials: impl IntoIterator<Item = impl AsRef<str>>,
    has_only_page_cookies: impl Fn() -> bool,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
) -> bool {
    let is_harmless = |name: &str| {
        if name == header::COOKIE {
            is_static_file(status, headers, rules) && has_only_page_cookies()
        } else {
            is_listed(name.as_bytes(), SELECTORS) && headers.lists(&header::VARY, name.as_bytes())
        }
    };
    (credentials.into_iter()).any(|name| !is_harmless(name.as_ref()))
}

/// Checks whether a response has a lifetime above zero by which the origin or the owner allows sharing it. `public` alone
/// is no permission, because frameworks send it unasked.
pub fn has_explicit_lifetime(freshness: &Freshness, rules: &Rules) -> bool {
    freshness.is_shareable() && !is_guess(freshness, rules)
}

/// Checks whether a lifetime is neither the origin's nor the owner's permission to share a response.
pub const fn is_guess(freshness: &Freshness, rules: &Rules) -> bool {
    match freshness.basis {
        Basis::Nothing => false,
        _ if rules.is_for_guests => true,
        Basis::Heuristic | Basis::Site => true,
        Basis::Rule => rules.override_is_guess,
        Basis::SMaxage => rules.s_maxage_is_guess,
        Basis::MaxAge | Basis::Expires => false,
    }
}

/// Checks whether a stored response may be served only to guests, because the origin may have another one for other
/// visitors. A file that a guest has obtained is public.
pub fn is_for_guests(
    freshness: &Freshness,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
) -> bool {
    is_guess(freshness, rules)
        && (rules.is_for_guests || !freshness.basis.is_explicit())
        && !is_static_file(status, headers, rules)
}

/// Checks whether a response is a static file, by its headers or by the site's rules.
pub fn is_static_file(status: StatusCode, headers: &impl HeaderLines, rules: &Rules) -> bool {
    status == StatusCode::OK
        && (rules.static_files || headers.has(&header::LAST_MODIFIED) && has_file_type(headers))
}

/// Checks whether the response for `path` will probably be a [static file](is_static_file).
pub fn names_static_file(path: &str, rules: &Rules) -> bool {
    let extension = path.rsplit_once('.').map(|(_, extension)| extension);
    rules.static_files
        || MediaFile::of(path).is_some()
        || extension.is_some_and(|extension| is_listed(extension.as_bytes(), FILE_EXTENSIONS))
}

/// Checks whether a response is an image, a medium, a font, a style sheet, a script or a download.
pub fn has_file_type(headers: &impl HeaderLines) -> bool {
    let name = header::CONTENT_TYPE;
    let value = headers.lines(&name).next();
    let media_type = value.and_then(|value| value.split(|byte| *byte == b';').next());
    media_type.is_some_and(|media_type| is_listed(media_type.trim_ascii(), FILE_TYPES))
}

/// Checks whether `name` is in `list`, ignoring case. A final `*` in the list matches any ending.
pub(crate) fn is_listed(name: &[u8], list: &[&str]) -> bool {
    list.iter().any(|listed| match listed.as_bytes() {
        [prefix @ .., b'*'] => {
            (name.get(..prefix.len())).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        }
        exact => name.eq_ignore_ascii_case(exact),
    })
}
