//! The record of a scenario: the visitors' requests and responses, and the servers' exchanges.

use std::{collections::BTreeSet, fmt};

use harness::doubles::origin::ReceivedRequest;

/// The request header with the number of a visit. Tracing libraries send it for everybody, so it is no credential.
pub(super) const VISIT_ID: &str = "sentry-trace";
/// The response header in which the application names the resource.
pub(super) const RESOURCE: &str = "x-resource";
const MARK_PREFIX: &str = "mark-";
const MARK_DIGITS: usize = 12;

pub(super) type Headers = Vec<(String, String)>;

#[derive(Default)]
pub(super) struct History {
    pub(super) visits: Vec<Visit>,
    pub(super) exchanges: Vec<Exchange>,
    /// The visits whose check came during an outage of the service.
    pub(super) failed_checks: BTreeSet<usize>,
}

/// A visitor's request, and all that came back.
pub(super) struct Visit {
    pub(super) id: usize,
    pub(super) request: Request,
    pub(super) response: Response,
    /// Whether the application had revoked the visitor's credentials.
    pub(super) is_revoked: bool,
    pub(super) is_origin_down: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    /// The requests of an episode are for one resource.
    pub(super) episode: usize,
    pub(super) visitor: usize,
    pub(super) edge: usize,
    pub(super) protocol: Protocol,
    pub(super) method: &'static str,
    /// The host as the site lists it.
    pub(super) host: String,
    /// The host as the visitor spells it.
    pub(super) authority: String,
    pub(super) target: String,
    /// The path prefix for which the target has a signed token.
    pub(super) signed_prefix: Option<&'static str>,
    pub(super) headers: Headers,
    pub(super) body: String,
    pub(super) trailers: Headers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Protocol {
    pub(super) is_http2: bool,
    pub(super) has_tls: bool,
}

/// A response, as far as it arrived.
#[derive(Default)]
pub(super) struct Response {
    /// The headers of all interim responses.
    pub(super) interim: Headers,
    pub(super) status: u16,
    pub(super) headers: Headers,
    /// The decompressed body.
    pub(super) body: String,
    pub(super) trailers: Headers,
    pub(super) error: Option<String>,
}

/// A request that a server received, and the secrets in its response.
pub(super) struct Exchange {
    pub(super) role: Role,
    pub(super) request: ReceivedRequest,
    /// The application's resource, if it has one for the path.
    pub(super) resource: Option<&'static str>,
    pub(super) status: u16,
    pub(super) caching: Caching,
    /// Whether the application took the user from a copied header.
    pub(super) has_identity: bool,
    pub(super) marks: Vec<Mark>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Application,
    Http2Application,
    /// The sign-on service, as the origin of its own pages.
    SignOnPage,
    /// The sign-on service, when it decides about a request.
    SignOnCheck,
}

/// The caching headers of a response, and what the application means by them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caching {
    pub(super) headers: &'static [(&'static str, &'static str)],
    pub(super) sharing: Sharing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Not even a rule of the owner may share the response.
    Forbidden,
    /// The headers give no lifetime above zero, or it is only for the same credentials.
    Unspecified,
    /// The response is public, unless the request had `Authorization` or a copied identity.
    PublicWithoutAuthorization,
    Public,
}

/// Text that stands for a secret.
#[derive(Clone, Debug)]
pub(super) struct Mark {
    pub(super) text: String,
    pub(super) owner: Owner,
    /// Whether it is in a cookie, which stays private even if the response is public.
    pub(super) is_cookie: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Member(&'static str),
    /// The visitors whom the access rules admit to this page.
    Readers(&'static str),
}

impl Exchange {
    /// Returns an exchange that has no response yet.
    pub(super) fn new(role: Role, request: &ReceivedRequest) -> Self {
        Self {
            role,
            request: request.clone(),
            resource: None,
            status: 0,
            caching: Caching {
                headers: &[],
                sharing: Sharing::Unspecified,
            },
            has_identity: false,
            marks: Vec::new(),
        }
    }

    /// Records a secret of the response, and returns its mark. Equal `subject`s of one owner have the same mark.
    pub(super) fn mark(&mut self, owner: Owner, subject: &str) -> String {
        let hash = blake3::hash(format!("{owner:?} {subject}").as_bytes());
        let text = format!("{MARK_PREFIX}{}", &hash.to_hex()[..MARK_DIGITS]);
        self.marks.push(Mark {
            text: text.clone(),
            owner,
            is_cookie: false,
        });
        text
    }

    /// Like [`Self::mark`], for the value of a cookie.
    pub(super) fn mark_cookie(&mut self, owner: Owner, subject: &str) -> String {
        let text = self.mark(owner, &format!("cookie {subject}"));
        self.marks.last_mut().unwrap().is_cookie = true;
        text
    }
}

/// Returns the complete marks in `text`.
pub(super) fn marks_in(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.match_indices(MARK_PREFIX);
    let marks = starts.filter_map(|(at, _)| text.get(at..at + MARK_PREFIX.len() + MARK_DIGITS));
    marks.filter(|mark| {
        mark[MARK_PREFIX.len()..]
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Returns the number of the visit that caused a request. An edge's own requests have none.
pub(super) fn visit_of(request: &ReceivedRequest) -> Option<usize> {
    request.header(VISIT_ID)?.parse().ok()
}

/// Checks whether the response to `request` has no body of its own, and can only renew a stored response.
pub(super) fn is_validation(request: &ReceivedRequest, status: u16) -> bool {
    status == 304 || request.method == "HEAD"
}

pub(super) fn header<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    let found = headers.iter().find(|(own, _)| own == name);
    found.map(|(_, value)| value.as_str())
}

pub(super) fn cookie<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    let lines = headers.iter().filter(|(own, _)| own == "cookie");
    let mut pairs = lines.flat_map(|(_, value)| value.split("; "));
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns headers on one line.
pub(super) fn one_line(headers: &Headers) -> String {
    let lines = headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}"));
    Vec::from_iter(lines).join(" | ")
}

impl Request {
    pub(super) fn add(&mut self, name: &str, value: impl Into<String>) {
        self.headers.push((name.to_owned(), value.into()));
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.headers.retain(|(own, _)| own != name);
        self.add(name, value);
    }

    pub(super) fn url(&self) -> String {
        let scheme = if self.protocol.has_tls {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}{}", self.authority, self.target)
    }
}

/// One line; the alternate form adds the headers.
impl fmt::Display for Visit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            id,
            request,
            response,
            is_revoked,
            is_origin_down,
        } = self;
        let version = if request.protocol.is_http2 {
            "2"
        } else {
            "1.1"
        };
        let outcome =
            (response.error.as_deref()).or_else(|| header(&response.headers, "cache-status"));
        write!(
            f,
            "visit {id}: visitor {} at edge {}, {} {} HTTP/{version}",
            request.visitor,
            request.edge,
            request.method,
            request.url()
        )?;
        write!(f, " -> {} {}", response.status, outcome.unwrap_or_default())?;
        if *is_revoked {
            write!(f, " (revoked)")?;
        }
        if *is_origin_down {
            write!(f, " (origin down)")?;
        }
        if f.alternate() {
            let parts = [
                ("request", one_line(&request.headers)),
                ("request body", request.body.escape_debug().to_string()),
                ("request trailers", one_line(&request.trailers)),
                ("interim", one_line(&response.interim)),
                ("response", one_line(&response.headers)),
                (
                    "body",
                    response.body.lines().next().unwrap_or_default().to_owned(),
                ),
                ("trailers", one_line(&response.trailers)),
            ];
            for (name, text) in parts.iter().filter(|(_, text)| !text.is_empty()) {
                write!(f, "\n    {name}: {text}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let request = &self.request;
        write!(
            f,
            "{:?} got {} {}",
            self.role, request.method, request.target
        )?;
        write!(
            f,
            " -> {} {:?} {:?}",
            self.status, self.resource, self.caching.headers
        )?;
        write!(f, "\n    request: {}", one_line(&request.headers))?;
        if !request.trailers.is_empty() {
            write!(f, "\n    request trailers: {}", one_line(&request.trailers))?;
        }
        Ok(())
    }
}
