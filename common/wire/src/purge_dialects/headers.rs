//! Classifies the headers of a purge request: those that select what to purge, those that are irrelevant, and unknown
//! ones that might select something. No I/O.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use purge::SCOPES_MAX;

use super::{
    SESSION_TAGS, TranslateError,
    pattern::{self, Tags},
};

/// The header that requests a soft purge.
pub(super) const SOFT: &str = "fastly-soft-purge";
/// Request headers with tags, in the order in which they are read, each with the response header that carries such tags
/// and whether the purge is soft.
pub(super) const TAG_HEADERS: [(&str, &str, bool); 13] = [
    ("xkey-purge", "xkey", false),
    ("xkey-softpurge", "xkey", true),
    ("x-magento-tags-pattern", "x-magento-tags", false),
    ("x-cache-tags-pattern", "x-cache-tags", false),
    ("surrogate-key", "surrogate-key", false),
    ("cache-tags", "cache-tags", false),
    ("cache-tag", "cache-tag", false),
    ("x-cache-tags", "x-cache-tags", false),
    ("x-cache-tag", "x-cache-tag", false),
    ("purge-cache-tags", "purge-cache-tags", false),
    ("xkey", "xkey", false),
    ("apiplatform-ban-regex", "cache-tags", false),
    ("x-pool", "x-pool", false),
];
/// The header with a TYPO3 page ID. The page's responses carry the ID in `TYPO3-Pid`, and in `xkey` after `pageId_`.
const PAGE: &str = "varnish-ban-typo3-pid";
/// Headers that request a purge of everything.
const EVERYTHING: [&str; 3] = ["varnish-ban-all", "x-ban-all", "clear-cache"];
/// Headers that say how to interpret the path.
pub(super) const PATH_METHODS: [&str; 2] = ["x-purge-method", "x-vc-purge-method"];
/// Headers with a `BAN`'s patterns for hosts, paths and content types.
pub(super) const BAN_HEADERS: [&str; 3] = ["x-host", "x-url", "x-content-type"];
/// Headers that look relevant but are not: the requesting installation (a site has only one), the host (also in
/// `Host`), and passwords.
const IGNORED: [&str; 6] = [
    "varnish-ban-typo3-sitename",
    "x-site",
    "x-vc-purge-host",
    "x-vc-purge-key",
    "x-purge-key",
    SOFT,
];

/// Words in the names of headers that clients, proxies and tracers add, or that carry a password.
const INFRASTRUCTURE_WORDS: &str = "akamai amz amzn appengine auth azure b3 baggage cloud csrf csrftoken datadog \
    dynatrace envoy fastly forwarded google instana newrelic nonce password secret sentry signature sucuri token \
    trace traceid traceparent tracestate waws xsrf";
/// Words in the names of headers that select what to purge.
const SCOPE_WORDS: &str = "ban bans expression flush invalidate invalidates invalidation pattern purge purges regex regexp \
                      tag tags xkey";
/// Words in the names of other headers that describe the client, its connection or its request.
const HARMLESS_WORDS: &str = "accel api app application arr balancer client connection consumer correlation correlationid \
                        country debug deployment device edge email environment geo goog haproxy http https ip language \
                        nginx original pingback port powered proto protocol proxy queue real region remote request \
                        requested requestid scheme sendfile server session span ssl time tls unique user version";
/// Standard HTTP headers and those of intermediaries. An entry that ends with `-` is a prefix.
const STANDARD: &str = "accept accept- access-control- authorization cache-control cdn-loop cf- connection content- cookie \
                        date dnt early-data expect from host http2-settings if- keep-alive max-forwards origin pragma \
                        prefer priority proxy- purpose range referer save-data sec- surrogate-capability te trailer \
                        transfer-encoding upgrade upgrade- via warning x-varnish";

/// Rejects an unknown header that may select what to purge, because clients would take the response to a
/// half-understood purge for success. If a path or tag `is_given`, or a known header selects what to purge, only header
/// names that mention purging are rejected.
pub(super) fn check(headers: &HeaderMap, is_given: bool) -> Result<(), TranslateError> {
    let is_given = is_given
        || is_everything(headers)?
        || PATH_METHODS.iter().any(|name| headers.contains_key(*name))
        || BAN_HEADERS.iter().any(|name| restricts(headers, name));
    let is_known = |name: &str| {
        let others = EVERYTHING.iter().chain(&PATH_METHODS).chain(&BAN_HEADERS);
        let mut known = others.chain(&IGNORED);
        name == PAGE
            || TAG_HEADERS.iter().any(|(field, ..)| *field == name)
            || known.any(|field| *field == name)
    };
    let names = headers.keys().map(header::HeaderName::as_str);
    let mut odd = names.filter(|name| may_be_scope(name, is_given) && !is_known(name));
    match odd.find(|name| restricts(headers, name)) {
        Some(name) => {
            let reason = "unknown header that may select what to purge; remove it, and purge by URL, or by tag with \
                          Cache-Tags";
            Err(TranslateError::unsupported(name, reason))
        }
        None => Ok(()),
    }
}

/// Checks whether a header with this name may select what to purge.
fn may_be_scope(name: &str, is_given: bool) -> bool {
    let has = |words: &str| {
        let mut parts = name.split(['-', '_']);
        parts.any(|part| words.split(' ').any(|word| word == part))
    };
    let is_standard = || {
        let mut known = STANDARD.split(' ');
        known.any(|known| name == known || known.ends_with('-') && name.starts_with(known))
    };
    !has(INFRASTRUCTURE_WORDS)
        && (has(SCOPE_WORDS) || !is_given && !has(HARMLESS_WORDS) && !is_standard())
}

/// Checks whether a header is present and restricts the purge.
pub(super) fn restricts(headers: &HeaderMap, field: &str) -> bool {
    let mut values = headers.get_all(field).iter();
    values.any(|value| !matches!(value.as_bytes(), b".*" | b"^.*$" | b"^.*" | b""))
}

/// Checks whether a header requests a purge of everything.
pub(super) fn is_everything(headers: &HeaderMap) -> Result<bool, TranslateError> {
    for field in EVERYTHING {
        let is_set = flag(headers, field);
        if is_set.map_err(|error| TranslateError::unsupported(field, error.reason))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the tags for a purge of one session's responses. FOSHttpCache 1 identifies the session with a pattern for
/// the `Cookie` or `Authorization` request header.
fn session(headers: &HeaderMap) -> Vec<String> {
    let is_pattern = |value: &HeaderValue| value.as_bytes().starts_with(b".*");
    let is_named = |field: &str| headers.get_all(field).iter().any(is_pattern);
    let named = SESSION_TAGS.iter().filter(|(field, _)| is_named(field));
    named.map(|(_, tag)| (*tag).to_owned()).collect()
}

/// Returns the tags from all headers and whether the purge is soft, or `None` if no header has tags.
pub(super) fn tags(
    headers: &HeaderMap,
    is_ban: bool,
) -> Result<Option<(Tags, bool)>, TranslateError> {
    let mut found: Option<(Tags, bool)> = None;
    for (field, _, soft) in TAG_HEADERS {
        for value in headers.get_all(field) {
            let tags = pattern::tags(as_text(field, value)?)
                .map_err(|reason| TranslateError::unsupported(field, reason))?;
            found = match (found, tags) {
                (None, tags) => Some((tags, soft)),
                (Some((_, known)), _) if known != soft => {
                    let reason = "hard and soft purges need separate requests";
                    return Err(TranslateError::unsupported(field, reason));
                }
                (Some((Tags::Named(mut known), _)), Tags::Named(tags)) => {
                    known.extend(tags);
                    Some((Tags::Named(known), soft))
                }
                _ => Some((Tags::All, soft)),
            };
            if let Some((Tags::Named(tags), _)) = &found
                && tags.len() > SCOPES_MAX
            {
                let reason =
                    format!("more than {SCOPES_MAX} tags: split them into several requests");
                return Err(TranslateError::new(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    field,
                    reason,
                ));
            }
        }
    }
    if found.is_none()
        && let Some(page) = text(headers, PAGE)?
    {
        if page.is_empty() || !page.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(TranslateError::unsupported(PAGE, "must be a page ID"));
        }
        let tags = vec![page.to_owned(), format!("pageId_{page}")];
        found = Some((Tags::Named(tags), false));
    }
    if found.is_none() && is_ban {
        let tags = Some(session(headers)).filter(|tags| !tags.is_empty());
        found = tags.map(|tags| (Tags::Named(tags), false));
    }
    if let Some((Tags::Named(tags), _)) = &found
        && tags.is_empty()
    {
        let mut given = TAG_HEADERS.iter().map(|(field, ..)| *field);
        let field = given.find(|field| headers.contains_key(*field));
        let field = field.unwrap_or("tags");
        return Err(TranslateError::unsupported(field, "contains no tag"));
    }
    Ok(found)
}

/// Parses a boolean header; absent means `false`.
pub(super) fn flag(headers: &HeaderMap, field: &str) -> Result<bool, TranslateError> {
    match text(headers, field)? {
        Some("1" | "true") => Ok(true),
        None | Some("0" | "false" | "") => Ok(false),
        Some(_) => Err(TranslateError::malformed(field, "must be 1 or 0")),
    }
}

pub(super) fn text<'a>(
    headers: &'a HeaderMap,
    field: &str,
) -> Result<Option<&'a str>, TranslateError> {
    let value = headers.get(field).map(|value| as_text(field, value));
    Ok(value.transpose()?.map(str::trim))
}

pub(super) fn as_text<'a>(field: &str, value: &'a HeaderValue) -> Result<&'a str, TranslateError> {
    let text = std::str::from_utf8(value.as_bytes());
    text.map_err(|_| TranslateError::malformed(field, "not UTF-8"))
}
