//! A generated application: one resource whose response is a pure function of the request and a [`State`].

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use bytes::Bytes;

use super::history::{EXCHANGE_ID, Headers, Request, Response};

/// Response header that depends on the request, like `Access-Control-Allow-Origin`.
pub(super) const VIEW: &str = "x-view";
/// The only lifetime that responses have. No run takes this long, so a response is either always fresh or always stale.
pub(super) const LIFETIME_S: u64 = 3600;
/// A body repeats a block of this length. It is prime, so a misplaced range has different bytes.
const BLOCK_BYTES: usize = 1021;

#[derive(Clone, Debug)]
pub(super) struct Application {
    /// The request headers that the response depends on.
    pub(super) inputs: Vec<&'static str>,
    /// Whether the body depends on the inputs too, or only the [`VIEW`] header.
    pub(super) personal_body: bool,
    pub(super) vary: Option<String>,
    pub(super) page: Page,
    /// A different page for some visitors.
    pub(super) exception: Option<(Audience, Page)>,
    /// Other spellings of the URL are redirected to the one with this suffix.
    pub(super) canonical: Option<&'static str>,
    pub(super) content: Content,
    pub(super) etag: Option<Etag>,
    pub(super) weak_etag: bool,
    pub(super) last_modified: bool,
    /// Who gets `Set-Cookie`.
    pub(super) sets_cookie: Option<Audience>,
    /// The number of initial responses that are stale on arrival, because of their `Age`. A response to HEAD never is.
    pub(super) aged_responses: usize,
    pub(super) support: Support,
    /// Whether a 304 omits the headers that RFC 9110 §15.4.5 does not require.
    pub(super) minimal_304: bool,
    pub(super) body_bytes: usize,
    pub(super) compressible: bool,
    pub(super) chunked: bool,
    pub(super) early_hints: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Page {
    pub(super) status: u16,
    /// `Cache-Control` and related headers.
    pub(super) caching: &'static [(&'static str, &'static str)],
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Audience {
    Everybody,
    SignedIn,
    /// Visitors who send this header.
    With(&'static str),
    Without(&'static str),
    /// Visitors without the session cookie.
    SignedOut,
    ForeignReferer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The page changes only when the application's revision does.
    Document,
    /// The page changes with each request.
    Counter,
    /// Only the first request gets the page. Later ones get 410.
    OneTimeToken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Etag {
    /// One ETag per revision, shared by all variants.
    PerRevision,
    PerBody,
}

/// The optional parts of HTTP that a server implements.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Support {
    pub(super) conditions: bool,
    pub(super) ranges: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    pub(super) revision: u64,
    /// The number of requests that the application has received so far.
    pub(super) requests: usize,
}

impl Application {
    /// Returns the response before conditions, `Range` and HEAD are applied.
    pub(super) fn full_response(&self, request: &Request, state: State) -> Response {
        let (page, location) = self.page_for(request, state);
        let inputs = self.inputs.iter().map(|name| request.headers.get(name));
        let view = short_hash(&format!("{:?}", inputs.collect::<Vec<_>>()));
        let mut label = format!("revision {}", state.revision);
        if self.personal_body {
            label += &format!(" for {view}");
        }
        if self.content == Content::Counter {
            label += &format!(" count {}", state.requests);
        }

        let mut headers: Headers = page.caching.iter().copied().collect();
        headers.set(EXCHANGE_ID, state.requests);
        headers.set(VIEW, view);
        let content_type = if self.compressible {
            "text/html"
        } else {
            "image/png"
        };
        headers.set("content-type", content_type);
        if let Some(vary) = &self.vary {
            headers.set("vary", vary);
        }
        if let Some(location) = location {
            headers.set("location", location);
        }
        if (self.sets_cookie).is_some_and(|audience| audience.includes(request)) {
            headers.set("set-cookie", format!("token={}", state.requests));
        }
        if state.requests < self.aged_responses && request.method != "HEAD" {
            headers.set("age", LIFETIME_S);
        }
        if page.status == 200 && request.method != "POST" {
            self.add_validators(&mut headers, &label, state.revision);
        }
        let length = match page.status {
            200 => self.body_bytes,
            204 => 0,
            _ => self.body_bytes.min(BLOCK_BYTES),
        };
        Response {
            status: page.status,
            headers,
            body: body(&label, length),
        }
    }

    /// Returns the response to send, given the result of [`Self::full_response`].
    pub(super) fn response(&self, request: &Request, full: &Response) -> Response {
        let mut response = select(request, full, self.support);
        if response.status == 304 && self.minimal_304 {
            response.headers = response
                .headers
                .without(&[VIEW, "content-type", "last-modified"]);
        }
        response
    }

    /// Returns the page and its `Location`.
    fn page_for(&self, request: &Request, state: State) -> (Page, Option<String>) {
        let uncacheable = |status| Page {
            status,
            caching: &[("cache-control", "no-store")],
        };
        if request.method == "POST" {
            return (uncacheable(200), None);
        }
        if self.content == Content::OneTimeToken && state.requests > 0 {
            return (uncacheable(410), None);
        }
        let (directory, suffix) = request.target.rsplit_once('/').expect("a path");
        if let Some(canonical) = self.canonical.filter(|canonical| *canonical != suffix) {
            let redirect = Page {
                status: 301,
                ..self.page
            };
            return (redirect, Some(format!("{directory}/{canonical}")));
        }
        let page = match self.exception {
            Some((audience, page)) if audience.includes(request) => page,
            _ => self.page,
        };
        let redirects = (300..400).contains(&page.status);
        (page, redirects.then(|| format!("/login/{suffix}")))
    }

    fn add_validators(&self, headers: &mut Headers, label: &str, revision: u64) {
        if let Some(etag) = self.etag {
            let prefix = if self.weak_etag { "W/" } else { "" };
            let tag = match etag {
                Etag::PerRevision => format!("r{revision}"),
                Etag::PerBody => short_hash(label),
            };
            headers.set("etag", format!("{prefix}\"{tag}\""));
        }
        if self.last_modified {
            headers.set("last-modified", modification_date(revision));
        }
    }
}

impl Audience {
    /// Returns the request header that decides whether a visitor belongs to this audience.
    pub(super) const fn header(self) -> Option<&'static str> {
        match self {
            Self::Everybody => None,
            Self::SignedIn | Self::SignedOut => Some("cookie"),
            Self::With(name) | Self::Without(name) => Some(name),
            Self::ForeignReferer => Some("referer"),
        }
    }

    fn includes(self, request: &Request) -> bool {
        let headers = &request.headers;
        match self {
            Self::Everybody => true,
            Self::SignedIn => headers.cookie("session").is_some(),
            Self::SignedOut => headers.cookie("session").is_none(),
            Self::With(name) => headers.has(name),
            Self::Without(name) => !headers.has(name),
            Self::ForeignReferer => headers.get("referer") != Some("https://a.test/"),
        }
    }
}

/// Applies the request's conditions (RFC 9110 §13.2.2), `Range` (§14.2) and method to a full response.
pub(super) fn select(request: &Request, full: &Response, support: Support) -> Response {
    let mut response = full.clone();
    let length = full.body.len();
    if full.status == 200 && request.method != "POST" {
        let failed = failed_condition(&request.headers, &full.headers);
        if let Some(status) = failed.filter(|_| support.conditions) {
            response.status = status;
            response.body = Bytes::new();
        } else if let Some(range) = range(request, full).filter(|_| support.ranges) {
            let (status, selected) = if range.is_empty() {
                (416, "*".to_owned())
            } else {
                (206, format!("{}-{}", range.start, range.end - 1))
            };
            (response.headers).set("content-range", format!("bytes {selected}/{length}"));
            response.status = status;
            response.body = full.body.slice(range);
        }
    }
    if !matches!(response.status, 204 | 304) {
        response.headers.set("content-length", response.body.len());
    }
    if request.method == "HEAD" {
        response.body = Bytes::new();
    }
    response
}

/// Returns 304 or 412 if a condition is false.
fn failed_condition(request: &Headers, response: &Headers) -> Option<u16> {
    let etag = response.get("etag");
    let date = |headers: &Headers, name| httpdate::parse_http_date(headers.get(name)?).ok();
    let modified_since = |name| Some(date(response, "last-modified")? > date(request, name)?);
    let changed = if request.has("if-match") {
        !request.list("if-match").any(|tag| is_strong(tag, etag))
    } else {
        modified_since("if-unmodified-since") == Some(true)
    };
    let unchanged = if request.has("if-none-match") {
        (request.list("if-none-match")).any(|tag| Some(opaque(tag)) == etag.map(opaque))
    } else {
        modified_since("if-modified-since") == Some(false)
    };
    changed.then_some(412).or_else(|| unchanged.then_some(304))
}

/// Returns the bytes that `Range` selects, if it applies. An empty range is not satisfiable.
fn range(request: &Request, full: &Response) -> Option<Range<usize>> {
    let range = request.headers.get("range")?.strip_prefix("bytes=")?;
    let is_current = request.headers.get("if-range").is_none_or(|validator| {
        is_strong(validator, full.headers.get("etag"))
            || full.headers.get("last-modified") == Some(validator)
    });
    let length = full.body.len();
    if request.method != "GET" || !is_current || length == 0 {
        return None;
    }
    let (first, last) = range.split_once('-')?;
    let (start, end) = match (first.parse::<usize>(), last.parse::<usize>()) {
        (Ok(first), Ok(last)) => (first, last + 1),
        (Ok(first), Err(_)) => (first, length),
        (Err(_), suffix) => (length.saturating_sub(suffix.ok()?), length),
    };
    Some(start.min(length)..end.min(length))
}

/// Checks whether `tag` matches `etag` by strong comparison.
fn is_strong(tag: &str, etag: Option<&str>) -> bool {
    Some(tag) == etag && !tag.starts_with("W/")
}

/// Returns an entity tag without its weakness prefix.
fn opaque(tag: &str) -> &str {
    tag.trim_start_matches("W/")
}

/// Returns a date long ago, so that it is a strong validator and gives the longest heuristic lifetime.
pub(super) fn modification_date(revision: u64) -> String {
    let since_epoch = Duration::from_secs(1_000_000_000 + revision * 60);
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + since_epoch)
}

/// Returns a body that starts with `label` and differs throughout from bodies with other labels.
fn body(label: &str, length: usize) -> Bytes {
    let mut block = vec![0; BLOCK_BYTES];
    let mut hasher = blake3::Hasher::new();
    (hasher.update(label.as_bytes()).finalize_xof()).fill(&mut block);
    block[..=label.len()].copy_from_slice(format!("{label}\n").as_bytes());
    Bytes::from(block.repeat(length.div_ceil(BLOCK_BYTES))).slice(..length)
}

pub(super) fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..8].to_owned()
}
