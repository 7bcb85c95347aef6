//! An unfinished record: the request's details, kept until the response has ended. A draft is reusable, so that a
//! connection does not allocate for each request.

use std::{io::Write as _, net::IpAddr};

use http::{HeaderMap, StatusCode};
use runtime::forwarded::HeaderSource;
use serve::{
    TlsVersion,
    connection::protocol::{Protocol, ProtocolVersions},
    visitor::{Scheme, identity::Identity},
};
use site::{
    privacy::Privacy,
    signed::{value_without_token, without_token},
};

use super::{Completion, FIELDS, IDENTITIES, MESSAGES, Record, Records};

/// Maximum number of headers in a log format, besides `Referer` and `User-Agent`: each is kept in memory until the
/// response has ended.
pub(super) const FIELDS_MAX: usize = 8;
/// Maximum memory that a connection keeps for the next record.
const KEPT_BYTES_MAX: usize = 4 << 10;
/// The initial size of a draft's buffers, so that they rarely grow.
const USUAL_BYTES: usize = 256;

/// The request line and headers, as input for a record.
pub(crate) struct Head<'a, F> {
    /// The HTTP and TLS versions of the connection.
    pub versions: ProtocolVersions,
    /// The visitor's address and scheme.
    pub source: (IpAddr, Scheme),
    /// The host without port, or as sent.
    pub host: &'a str,
    /// The port in `Host`, unless it is the scheme's or not yet known.
    pub port: Option<u16>,
    /// The method.
    pub method: &'a str,
    /// Path and query.
    pub target: &'a str,
    /// The request headers.
    pub headers: &'a F,
    /// Whether a trusted proxy sent the request.
    pub is_proxied: bool,
    /// The request's ID and trace, if already assigned.
    pub identity: Option<&'a Identity>,
}

/// A request's details, kept for the access log and traffic summaries until the response has ended.
pub(crate) struct Draft {
    versions: ProtocolVersions,
    scheme: Scheme,
    visitor: Option<IpAddr>,
    /// Method, target, ID, trace and host, concatenated, and the end offsets of the first four.
    words: String,
    word_ends: [usize; 4],
    /// The values of `Referer`, `User-Agent` and the headers in the log format, and the end offset of each.
    fields: Vec<u8>,
    field_ends: [usize; 2 + FIELDS_MAX],
    /// The request's ID and trace, if the access log needs them.
    identity: Option<Identity>,
    /// The size of the request in HTTP/1.1, if the access log needs it. Only then is `response` filled.
    request_bytes: Option<u64>,
    /// The status line and headers of the response, as in HTTP/1.1.
    response: Vec<u8>,
    /// Whether the request is sampled.
    pub(super) is_sampled: bool,
    /// The request headers as `name:value` lines, if the request is sampled.
    request: Vec<u8>,
    /// The response headers before the site's rules changed them, in the same form.
    unedited: Vec<u8>,
    /// The port in `Host`, unless it is the scheme's.
    pub port: Option<u16>,
    /// The index of the access rule that has refused the request.
    pub refusing_rule: Option<u8>,
}

impl Default for Draft {
    fn default() -> Self {
        Self {
            versions: ProtocolVersions {
                protocol: Protocol::Http11,
                tls: None,
            },
            scheme: Scheme::Http,
            visitor: None,
            words: String::new(),
            word_ends: [0; 4],
            fields: Vec::new(),
            field_ends: [0; 2 + FIELDS_MAX],
            identity: None,
            request_bytes: None,
            response: Vec::new(),
            is_sampled: false,
            request: Vec::new(),
            unedited: Vec::new(),
            port: None,
            refusing_rule: None,
        }
    }
}

impl Draft {
    /// Copies the parts of a request that the readers of `records` need.
    pub(crate) fn fill(&mut self, records: &Records, head: &Head<'_, impl HeaderSource>) {
        let wanted = records.wanted();
        self.versions = head.versions;
        let (address, scheme) = head.source;
        self.visitor = specified_address(address);
        self.scheme = scheme;
        self.identity = (wanted & IDENTITIES != 0).then(|| match head.identity {
            Some(identity) => identity.clone(),
            None => Identity::of(head.headers, head.is_proxied),
        });
        self.request_bytes = (wanted & MESSAGES != 0).then(|| request_bytes(head));
        self.response.clear();
        self.port = head.port;
        self.is_sampled = records.is_sampled();
        self.request.clear();
        self.unedited.clear();
        if self.is_sampled {
            self.copy_request_headers(head.headers);
        }
        self.words.clear();
        self.words.reserve(USUAL_BYTES);
        self.word(0, head.method);
        self.word(1, &without_token(head.target));
        if let Some(identity) = &self.identity {
            self.words.push_str(identity.id());
            self.word_ends[2] = self.words.len();
            self.words.push_str(identity.traceparent().as_str());
        } else {
            self.word_ends[2] = self.words.len();
        }
        self.word(3, "");
        self.words.push_str(head.host);
        self.fields.clear();
        self.fields.reserve(USUAL_BYTES);
        self.field(0, head.headers, "referer");
        self.field(1, head.headers, "user-agent");
        if wanted & FIELDS != 0
            && let Some(log) = &*records.0.log.load()
        {
            for (at, name) in (2..self.field_ends.len()).zip(log.format.fields()) {
                self.whole_field(at, head, name);
            }
        }
    }

    /// Frees oversized buffers once the record is written, because thousands of connections may be idle.
    pub(crate) fn shrink(&mut self) {
        let headers = self.request.capacity() + self.unedited.capacity() + self.response.capacity();
        if self.words.capacity() + self.fields.capacity() + headers > KEPT_BYTES_MAX {
            *self = Self::default();
        }
    }

    /// Creates the draft for a request that could not be parsed, from its first line.
    pub(crate) fn from_request_line(
        records: &Records,
        versions: ProtocolVersions,
        address: IpAddr,
        line: &[u8],
    ) -> Self {
        let mut draft = Self {
            versions,
            scheme: match versions.tls {
                Some(_) => Scheme::Https,
                None => Scheme::Http,
            },
            visitor: specified_address(address),
            is_sampled: records.is_sampled(),
            ..Self::default()
        };
        let line = String::from_utf8_lossy(line.trim_ascii_end());
        let mut words = line.split(' ');
        let is_method = |word: &&str| word.bytes().all(|b| b.is_ascii_uppercase());
        match (words.next().filter(is_method), words.next()) {
            (Some(method), Some(target)) if !method.is_empty() => {
                draft.word(0, method);
                draft.word(1, &without_token(target));
            }
            _ => draft.word(1, &without_token(&line)),
        }
        let end = draft.words.len();
        draft.word_ends[2..].fill(end);
        draft
    }

    /// Sets the request's host and applies its site's privacy settings.
    pub(crate) fn set_site(&mut self, privacy: &Privacy, host: &str) {
        let anonymize = |address| privacy.client_address.disclosed(address);
        self.visitor = self.visitor.and_then(anonymize);
        self.words.truncate(self.word_ends[3]);
        self.words.push_str(host);
    }

    /// Appends a part of the serialized response headers, if the access log needs them.
    pub(crate) fn add_response_bytes(&mut self, head: &[u8]) {
        if self.request_bytes.is_some() {
            self.response.extend_from_slice(head);
        }
    }

    /// Keeps the response headers, if the access log needs them.
    pub(crate) fn set_response(&mut self, status: StatusCode, headers: &HeaderMap) {
        if self.request_bytes.is_none() {
            return;
        }
        // Writing to memory does not fail.
        let _ = write!(self.response, "HTTP/1.1 {status}\r\n");
        for (name, value) in headers {
            for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
                self.response.extend_from_slice(part);
            }
        }
        self.response.extend_from_slice(b"\r\n");
    }

    /// Keeps the response headers before the site's rules change them, if the request is sampled. The cache judges
    /// these, and a preview applies other rules to them.
    pub(crate) fn set_unedited_response(&mut self, headers: &HeaderMap) {
        if self.is_sampled {
            for (name, value) in headers {
                add_line(&mut self.unedited, name.as_str(), value.as_bytes());
            }
        }
    }

    /// Returns the header lines of a sampled request, and of its response.
    pub(super) fn header_lines(&self) -> (&[u8], &[u8]) {
        (&self.request, &self.unedited)
    }

    /// Returns the sizes of the request and of the response headers.
    pub(super) fn message_bytes(&self) -> (u64, u64) {
        (
            self.request_bytes.unwrap_or_default(),
            self.response.len() as u64,
        )
    }

    /// Returns the values of a response header.
    pub(super) fn response_values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
        named_values(&self.response, b'\n', b':', |own| {
            own.eq_ignore_ascii_case(name.as_bytes())
        })
    }

    /// Returns the value of a cookie. `at` is the index of the `Cookie` header in the log format.
    pub(super) fn cookie(&self, at: usize, name: &str) -> &[u8] {
        let is_named = |own: &[u8]| own.eq_ignore_ascii_case(name.as_bytes());
        named_values(self.header_value(at), b';', b'=', is_named)
            .next()
            .unwrap_or_default()
    }

    /// Returns the request's ID and trace.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the `traceparent` sent to the origin; empty if the access log does not need it.
    pub(super) fn traceparent(&self) -> &str {
        &self.words[self.word_ends[2]..self.word_ends[3]]
    }

    /// Returns the value of a header in the log format, by index.
    pub(super) fn header_value(&self, at: usize) -> &[u8] {
        self.value(2 + at)
    }

    pub(super) fn record<'a>(&'a self, completion: &Completion<'a>) -> Record<'a> {
        let [method, target, id, trace] = self.word_ends;
        Record {
            visitor: self.visitor,
            scheme: self.scheme,
            protocol: self.versions.protocol,
            tls: self.versions.tls.map(TlsVersion::name),
            host: &self.words[trace..],
            method: &self.words[..method],
            target: &self.words[method..target],
            referer: self.value(0),
            agent: self.value(1),
            id: &self.words[target..id],
            completion: *completion,
        }
    }

    fn copy_request_headers(&mut self, headers: &impl HeaderSource) {
        let mut names = Vec::from_iter(headers.names().map(str::to_ascii_lowercase));
        // `User-Agent` comes first, because the sample drops the headers that exceed its limit.
        names.sort_by(|a, b| (a != "user-agent", a).cmp(&(b != "user-agent", b)));
        names.dedup();
        for name in &names {
            for value in headers.values(name) {
                add_line(&mut self.request, name, value);
            }
        }
    }

    fn word(&mut self, at: usize, word: &str) {
        self.words.push_str(word);
        self.word_ends[at] = self.words.len();
    }

    fn field(&mut self, at: usize, fields: &impl HeaderSource, name: &str) {
        let value = fields.values(name).next();
        self.fields
            .extend_from_slice(&value_without_token(value.unwrap_or_default()));
        self.field_ends[at] = self.fields.len();
    }

    /// Stores all values of a header joined into one, as nginx does. Over HTTP/2, browsers send each cookie separately.
    fn whole_field(&mut self, at: usize, head: &Head<'_, impl HeaderSource>, name: &str) {
        let between: &[u8] = if name == "cookie" { b"; " } else { b", " };
        let mut values = head.headers.values(name).peekable();
        // HTTP/2 and HTTP/3 carry the host in `:authority`.
        if name == "host" && values.peek().is_none() {
            self.fields.extend_from_slice(head.host.as_bytes());
        }
        for (n, value) in values.enumerate() {
            if n > 0 {
                self.fields.extend_from_slice(between);
            }
            self.fields.extend_from_slice(&value_without_token(value));
        }
        self.field_ends[at] = self.fields.len();
    }

    fn value(&self, at: usize) -> &[u8] {
        let start = at
            .checked_sub(1)
            .map_or(0, |before| self.field_ends[before]);
        // The value may be missing, if a reload has changed the log format since the request began.
        self.fields
            .get(start..self.field_ends[at])
            .unwrap_or_default()
    }
}

fn add_line(lines: &mut Vec<u8>, name: &str, value: &[u8]) {
    for part in [name.as_bytes(), b":", value, b"\n"] {
        lines.extend_from_slice(part);
    }
}

/// Returns the size of a request in HTTP/1.1, with the body length that it declares.
fn request_bytes(head: &Head<'_, impl HeaderSource>) -> u64 {
    let line = head.method.len() + head.target.len() + "  HTTP/1.1\r\n\r\n".len();
    let declared = head.headers.values("content-length").next();
    let body = declared.and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    body.unwrap_or_default()
        .saturating_add((line + head.headers.line_bytes()) as u64)
}

/// Returns the values with a matching name in a list of pairs. `between` separates pairs, and `within` their parts.
fn named_values(
    list: &[u8],
    between: u8,
    within: u8,
    is_named: impl Fn(&[u8]) -> bool,
) -> impl Iterator<Item = &[u8]> {
    list.split(move |byte| *byte == between)
        .filter_map(move |pair| {
            let at = pair.iter().position(|byte| *byte == within)?;
            is_named(pair[..at].trim_ascii()).then(|| pair[at + 1..].trim_ascii())
        })
}

/// Returns a visitor's address, or `None` if it is unspecified.
fn specified_address(address: IpAddr) -> Option<IpAddr> {
    Some(address.to_canonical()).filter(|address| !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_buffers_are_freed() {
        let mut draft = Draft::default();
        for (length, is_kept) in [(100, true), (2 * KEPT_BYTES_MAX, false)] {
            draft.word(0, &"x".repeat(length));
            draft.shrink();
            assert_eq!(draft.words.capacity() > 0, is_kept, "{length}");
        }
    }
}
