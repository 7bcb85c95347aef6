//! Scripted responses. They are written without an HTTP library, because a library would not send a wrong length.

use std::{
    io,
    path::PathBuf,
    sync::atomic::Ordering,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::watch,
    time::sleep,
};

use super::{CHUNK_BYTES, PendingGuard, ReceivedRequest, Shared, Writer, bad};
use crate::pattern::Pattern;

/// A scripted response, with its delays and faults.
#[derive(Clone, Debug)]
pub struct MockResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: Body,
    framing: Framing,
    head_after: Duration,
    held: Option<watch::Receiver<bool>>,
    end_held: Option<watch::Receiver<bool>>,
    chunk_bytes: usize,
    chunk_every: Duration,
    cut_after: Option<u64>,
    supports_ranges: bool,
    supports_conditions: bool,
}

#[derive(Clone, Debug)]
enum Body {
    Bytes(Bytes),
    Pattern(Pattern),
    File(PathBuf, u64),
}

/// The framing of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// A correct `Content-Length`.
    Length,
    /// This `Content-Length`, correct or not.
    Claims(u64),
    /// The body is sent with chunked transfer coding.
    Chunked,
    /// The body ends when the connection closes.
    UntilClose,
}

impl MockResponse {
    /// A 200 with this body.
    pub fn bytes(body: impl Into<Bytes>) -> Self {
        Self::with(Body::Bytes(body.into()))
    }

    /// A 200 with a pattern as body.
    pub fn pattern(pattern: &Pattern) -> Self {
        Self::with(Body::Pattern(pattern.clone()))
    }

    /// A 200 with a file of this length as body.
    pub(super) fn file(path: PathBuf, length: u64) -> Self {
        Self::with(Body::File(path, length))
    }

    /// An empty response with this status.
    pub fn status(status: u16) -> Self {
        Self {
            status,
            ..Self::bytes(Bytes::new())
        }
    }

    /// Sets the status code.
    #[must_use]
    pub fn with_status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    fn with(body: Body) -> Self {
        Self {
            status: 200,
            headers: Vec::new(),
            body,
            framing: Framing::Length,
            head_after: Duration::ZERO,
            held: None,
            end_held: None,
            chunk_bytes: CHUNK_BYTES,
            chunk_every: Duration::ZERO,
            cut_after: None,
            supports_ranges: true,
            supports_conditions: true,
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    /// Fresh for that many seconds, for all clients.
    #[must_use]
    pub fn max_age(self, seconds: u32) -> Self {
        self.header("cache-control", format!("max-age={seconds}"))
    }

    /// Sets how the body is framed.
    #[must_use]
    pub fn framing(self, framing: Framing) -> Self {
        Self { framing, ..self }
    }

    /// Delays the response headers.
    #[must_use]
    pub fn head_after(self, head_after: Duration) -> Self {
        Self { head_after, ..self }
    }

    /// Holds back the response headers until `open` becomes true or its sender is dropped.
    #[must_use]
    pub fn held(self, open: watch::Receiver<bool>) -> Self {
        Self {
            held: Some(open),
            ..self
        }
    }

    /// Holds back the last piece of the body until `open` becomes true or its sender is dropped.
    #[must_use]
    pub fn end_held(self, open: watch::Receiver<bool>) -> Self {
        Self {
            end_held: Some(open),
            ..self
        }
    }

    /// With the body in pieces of this size, and a pause after each.
    #[must_use]
    pub fn slowly(self, chunk_bytes: usize, chunk_every: Duration) -> Self {
        Self {
            chunk_bytes,
            chunk_every,
            ..self
        }
    }

    /// Always with the whole body, as from an origin without support for ranges.
    #[must_use]
    pub fn without_ranges(mut self) -> Self {
        self.supports_ranges = false;
        self
    }

    /// Never as a 304, as from an origin that ignores conditions.
    #[must_use]
    pub fn without_conditions(mut self) -> Self {
        self.supports_conditions = false;
        self
    }

    /// With the connection closed after `body_bytes` of the body.
    #[must_use]
    pub fn cut_after(self, body_bytes: u64) -> Self {
        Self {
            cut_after: Some(body_bytes),
            ..self
        }
    }

    fn length(&self) -> u64 {
        match &self.body {
            Body::Bytes(bytes) => bytes.len() as u64,
            Body::Pattern(pattern) => pattern.length(),
            Body::File(_, length) => *length,
        }
    }

    fn header_value(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(n, _)| n == name);
        found.map(|(_, value)| value.as_str())
    }
}

pub(super) fn not_found() -> MockResponse {
    MockResponse {
        status: 404,
        ..MockResponse::bytes("not found\n").header("content-type", "text/plain; charset=utf-8")
    }
}

/// Writes the response. Returns whether the connection stays open.
pub(super) async fn respond(
    writer: &mut Writer,
    request: &ReceivedRequest,
    response: MockResponse,
    shared: &Shared,
) -> io::Result<bool> {
    {
        let _unanswered = PendingGuard::new(shared);
        sleep(response.head_after).await;
        if let Some(mut open) = response.held.clone() {
            let _ = open.wait_for(|open| *open).await;
        }
    }
    let part = selection(request, &response);
    let framing = match part.status {
        206 => Framing::Length,
        _ => response.framing,
    };
    let wants_close = request.header("connection") == Some("close");
    let stays_open = framing != Framing::UntilClose && !wants_close;
    let head = head(&response, &part, framing, shared.now());
    writer.write_all(head.as_bytes()).await?;
    if part.is_bodiless() || request.method == "HEAD" {
        return Ok(stays_open);
    }
    send_body(writer, &response, &part, framing, shared).await?;
    if response.cut_after.is_some() {
        return Ok(false);
    }
    if framing == Framing::Chunked {
        writer.write_all(b"0\r\n\r\n").await?;
    }
    let honest = !matches!(framing, Framing::Claims(claimed) if claimed != response.length());
    Ok(honest && stays_open)
}

/// The selected part of the body, and the status for it.
struct Part {
    status: u16,
    from: u64,
    to: u64,
}

impl Part {
    fn is_bodiless(&self) -> bool {
        self.status < 200 || self.status == 204 || self.status == 304
    }
}

fn head(response: &MockResponse, part: &Part, framing: Framing, now: SystemTime) -> String {
    let length = response.length();
    let Part { status, from, to } = part;
    let mut head = format!("HTTP/1.1 {status} {}\r\n", reason(*status));
    for (name, value) in &response.headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    if response.header_value("date").is_none() {
        head.push_str(&format!("date: {}\r\n", httpdate::fmt_http_date(now)));
    }
    match status {
        206 => {
            let last = to - 1;
            head.push_str(&format!("content-range: bytes {from}-{last}/{length}\r\n"));
        }
        416 => head.push_str(&format!("content-range: bytes */{length}\r\n")),
        _ => {}
    }
    match framing {
        _ if part.is_bodiless() => {}
        Framing::Length => head.push_str(&format!("content-length: {}\r\n", to - from)),
        Framing::Claims(length) => head.push_str(&format!("content-length: {length}\r\n")),
        Framing::Chunked => head.push_str("transfer-encoding: chunked\r\n"),
        Framing::UntilClose => head.push_str("connection: close\r\n"),
    }
    head.push_str("\r\n");
    head
}

async fn send_body(
    writer: &mut Writer,
    response: &MockResponse,
    part: &Part,
    framing: Framing,
    shared: &Shared,
) -> io::Result<()> {
    let cut = response.cut_after.map(|cut| part.from + cut);
    let end = cut.map_or(part.to, |cut| part.to.min(cut));
    let mut source = Source::open(&response.body, part.from).await?;
    let mut at = part.from;
    while at < end {
        let most = usize::try_from(end - at)
            .unwrap_or(usize::MAX)
            .min(response.chunk_bytes);
        let chunk = source.next(at, most).await?;
        let length = chunk.len();
        if at + length as u64 == end
            && let Some(mut open) = response.end_held.clone()
        {
            let _ = open.wait_for(|open| *open).await;
        }
        if framing == Framing::Chunked {
            let size = format!("{length:x}\r\n");
            writer.write_all(size.as_bytes()).await?;
        }
        // Count first, because a test may read the count as soon as its client has the bytes.
        shared
            .body_bytes
            .fetch_add(length as u64, Ordering::Relaxed);
        writer.write_all(&chunk).await?;
        if framing == Framing::Chunked {
            writer.write_all(b"\r\n").await?;
        }
        at += length as u64;
        if !response.chunk_every.is_zero() {
            sleep(response.chunk_every).await;
        }
    }
    Ok(())
}

/// Status and selected bytes after conditions (RFC 9110, 13) and a single range (RFC 9110, 14).
fn selection(request: &ReceivedRequest, response: &MockResponse) -> Part {
    let length = response.length();
    let part = |status, from, to| Part { status, from, to };
    let all = part(response.status, 0, length);
    if response.status != 200 || !matches!(request.method.as_str(), "GET" | "HEAD") {
        return all;
    }
    let etag = response.header_value("etag");
    let unchanged = match (
        request.header("if-none-match"),
        request.header("if-modified-since"),
    ) {
        (Some(tags), _) => tags.split(',').any(|t| {
            let weak = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
            t.trim() == "*" || etag.is_some_and(|e| weak(e) == weak(t))
        }),
        (None, Some(since)) => response.header_value("last-modified") == Some(since),
        (None, None) => false,
    };
    if unchanged && response.supports_conditions {
        return part(304, 0, 0);
    }
    let same = request
        .header("if-range")
        .is_none_or(|tag| Some(tag) == etag || Some(tag) == response.header_value("last-modified"));
    let range = request
        .header("range")
        .and_then(|r| r.strip_prefix("bytes="));
    let Some((first, last)) = range
        .filter(|_| same && response.supports_ranges)
        .and_then(|r| r.split_once('-'))
    else {
        return all;
    };
    let (from, to) = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => (first, (last + 1).min(length)),
        (Ok(first), Err(_)) if last.is_empty() => (first, length),
        (Err(_), Ok(suffix)) if first.is_empty() => (length.saturating_sub(suffix), length),
        _ => return all,
    };
    if from < to {
        part(206, from, to)
    } else {
        part(416, 0, 0)
    }
}

enum Source<'a> {
    Bytes(&'a Bytes),
    Pattern(&'a Pattern),
    File(tokio::fs::File),
}

impl<'a> Source<'a> {
    async fn open(body: &'a Body, from: u64) -> io::Result<Self> {
        Ok(match body {
            Body::Bytes(bytes) => Self::Bytes(bytes),
            Body::Pattern(pattern) => Self::Pattern(pattern),
            Body::File(path, _) => {
                let mut file = tokio::fs::File::open(path).await?;
                if from > 0 {
                    file.seek(io::SeekFrom::Start(from)).await?;
                }
                Self::File(file)
            }
        })
    }

    async fn next(&mut self, at: u64, most: usize) -> io::Result<Bytes> {
        match self {
            Self::Bytes(bytes) => {
                let at = usize::try_from(at).expect("the offset fits in usize");
                Ok(bytes.slice(at..at + most))
            }
            Self::Pattern(pattern) => Ok(pattern.chunk(at, most)),
            Self::File(file) => {
                let mut buffer = vec![0; most];
                let read = file.read(&mut buffer).await?;
                if read == 0 {
                    return Err(bad("file became shorter"));
                }
                buffer.truncate(read);
                Ok(buffer.into())
            }
        }
    }
}

fn reason(status: u16) -> &'static str {
    http::StatusCode::from_u16(status)
        .ok()
        .and_then(|s| s.canonical_reason())
        .unwrap_or("Unknown")
}
