//! Plain exchanges: a GET without a body over an idle TCP connection, whose response arrives whole and at once. Most
//! cache misses are of this kind. They bypass the HTTP client, because its tasks, channels and streams cost more than
//! the rest of such a miss.
//!
//! A response is parsed here if it is HTTP/1.1, has one `Content-Length` of at most 64 KiB, and arrives without delay.
//! Any other response is handed to the HTTP client, with the connection and the bytes read so far
//! (`PlainOutcome::Handoff`). The HTTP client then reads it as if it had sent the request. This file implements no HTTP
//! rules beyond the framing of plain responses.

mod handoff;
mod pool;

use std::{
    future::poll_fn,
    io,
    mem::{self, MaybeUninit},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use hyper::ext::ReasonPhrase;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, timeout_at},
};

pub(crate) use self::{
    handoff::HandoffStream,
    pool::{IdleConnection, PlainPool},
};
use super::{Fault, keep_alive::announced_idle_timeout, login};

/// Maximum body size read here; such a body usually arrives together with its headers.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum size and number of headers read here. The HTTP client accepts more.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADER_COUNT_MAX: usize = 64;
/// Size of the read buffer, which is on the stack.
const READ_BYTES: usize = 16 << 10;
/// How long to wait for the rest of a body after the headers, because many servers send them in two writes. The headers
/// are delayed by as much.
const BODY_WAIT: Duration = Duration::from_millis(2);

/// The header names of a message, in the sender's case and order. Empty if all are lower case, which is the default.
#[derive(Clone, Debug, Default)]
pub struct HeaderCase(Option<Arc<str>>);

impl HeaderCase {
    /// Records the spelling of these header names.
    pub fn of<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Self {
        let is_lower = |name: &str| !name.bytes().any(|b| b.is_ascii_uppercase());
        if names.clone().all(is_lower) {
            return Self(None);
        }
        let mut all = String::with_capacity(128);
        names.for_each(|name| {
            all.push_str(name);
            all.push('\n');
        });
        Self(Some(all.into()))
    }

    /// Returns the original spelling of the `nth` header with this name.
    fn name<'a>(&'a self, name: &'a str, nth: usize) -> &'a str {
        let Self(Some(all)) = self else { return name };
        let same = all
            .lines()
            .filter(|spelled| spelled.eq_ignore_ascii_case(name));
        same.clone()
            .nth(nth)
            .or_else(|| same.clone().next_back())
            .unwrap_or(name)
    }

    /// Writes `headers` in their original spelling, each followed by CRLF.
    pub fn write(&self, headers: &HeaderMap, out: &mut Vec<u8>) {
        let (mut last, mut nth) = (None, 0);
        for (name, value) in headers {
            nth = if last == Some(name) { nth + 1 } else { 0 };
            last = Some(name);
            out.extend_from_slice(self.name(name.as_str(), nth).as_bytes());
            out.extend_from_slice(if value.is_empty() { b":" } else { b": " });
            out.extend_from_slice(value.as_bytes());
            out.extend_from_slice(b"\r\n");
        }
    }
}

/// A complete response, borrowed from the read buffer.
pub struct BorrowedResponse<'a> {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: &'a [u8],
    headers: &'a [httparse::Header<'a>],
}

impl<'a> BorrowedResponse<'a> {
    /// Returns the header names and values, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a str, &'a [u8])> + Clone {
        self.headers
            .iter()
            .map(|header| (header.name, header.value))
    }
}

/// A callback that may consume a borrowed response. If it returns `true`, no [`Response`] is built.
pub type ResponseConsumer<'t> = &'t mut (dyn FnMut(&BorrowedResponse<'_>) -> bool + Send);

/// The result of an exchange.
pub(crate) enum PlainOutcome {
    /// The complete response.
    Whole(Response<Bytes>),
    /// The response is too large, slow or complex to parse here. The regular HTTP client reads it from this connection,
    /// on which the request was already sent.
    Handoff(HandoffStream),
    /// A reused connection closed before any byte of the response.
    Closed,
    /// No response arrived.
    Failed(Fault, String),
}

/// One GET request and its response, and the connection that carries them.
pub(crate) struct Exchange<'a> {
    plain_pool: &'a Arc<PlainPool>,
    authority: &'a str,
    connection: IdleConnection,
    is_reused: bool,
}

impl Exchange<'_> {
    /// Sends a GET for `target` with these headers, and reads the response.
    pub(crate) async fn get(
        mut self,
        target: &str,
        headers: &HeaderMap,
        header_case: &HeaderCase,
        deadline: Instant,
    ) -> PlainOutcome {
        let out = &mut self.connection.out;
        out.clear();
        for part in ["GET ", target, " HTTP/1.1\r\n"] {
            out.extend_from_slice(part.as_bytes());
        }
        header_case.write(headers, out);
        out.extend_from_slice(b"\r\n");
        let outcome = self.run(deadline, &mut |_| false).await;
        outcome.expect("the callback never consumes the response")
    }

    /// Sends the request in `out`, and reads the response. Returns `None` if `consume` consumed it.
    async fn run(
        mut self,
        deadline: Instant,
        consume: ResponseConsumer<'_>,
    ) -> Option<PlainOutcome> {
        let mut read = Vec::new();
        let mut timer = mem::take(&mut self.connection.timer);
        let result = {
            let mut exchange = pin!(async {
                self.send().await?;
                self.receive(&mut read, consume).await
            });
            poll_fn(|context| match exchange.as_mut().poll(context) {
                Poll::Ready(result) => Poll::Ready(Ok(result)),
                Poll::Pending => timer.poll_at(deadline, context).map(Err),
            })
            .await
        };
        Some(match result {
            Ok(Ok(Received::Whole {
                response,
                keep_alive,
                idle_timeout: idle_said,
            })) => {
                let idle_max = idle_said.unwrap_or_else(|| self.plain_pool.limits().idle_max);
                if keep_alive && !idle_max.is_zero() {
                    let idle = IdleConnection {
                        timer,
                        since: Instant::now(),
                        idle_max,
                        ..self.connection
                    };
                    self.plain_pool.put_back(self.authority, idle);
                }
                PlainOutcome::Whole(response?)
            }
            Ok(Ok(Received::Handoff)) => {
                self.plain_pool.skip(self.authority);
                PlainOutcome::Handoff(HandoffStream::new(read[..].into(), self.connection.stream))
            }
            Ok(Ok(Received::Nothing)) if self.is_reused => PlainOutcome::Closed,
            Ok(Err(_)) if self.is_reused && read.is_empty() => PlainOutcome::Closed,
            Ok(Ok(Received::Nothing)) => {
                let detail = "connection closed before a response".to_owned();
                PlainOutcome::Failed(Fault::ClosedEarly, detail)
            }
            Ok(Err(error)) => PlainOutcome::Failed(Fault::ClosedEarly, error.to_string()),
            Err(()) => PlainOutcome::Failed(
                Fault::HeadTimeout,
                "timed out waiting for the response".to_owned(),
            ),
        })
    }

    async fn send(&mut self) -> io::Result<()> {
        let mut at = 0;
        poll_fn(|context| {
            while at < self.connection.out.len() {
                let written = Pin::new(&mut self.connection.stream)
                    .poll_write(context, &self.connection.out[at..]);
                match ready!(written)? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    count => at += count,
                }
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Reads until the response can be classified. `before` collects the bytes of an incomplete response.
    async fn receive(
        &mut self,
        before: &mut Vec<u8>,
        consume: ResponseConsumer<'_>,
    ) -> io::Result<Received> {
        let mut body_deadline = None;
        loop {
            let read = poll_fn(|context| self.poll_receive(context, before, consume));
            let read = match body_deadline {
                None => read.await?,
                Some(deadline) => match timeout_at(deadline, read).await {
                    Ok(read) => read?,
                    Err(_) => return Ok(Received::Handoff),
                },
            };
            match read {
                Read::Received(received) => return Ok(received),
                Read::PartialHead => {}
                Read::PartialBody => {
                    body_deadline.get_or_insert_with(|| Instant::now() + BODY_WAIT);
                }
            }
        }
    }

    fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        before: &mut Vec<u8>,
        consume: ResponseConsumer<'_>,
    ) -> Poll<io::Result<Read>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.connection.stream).poll_read(context, &mut read))?;
        let read = read.filled();
        let received = match (read.is_empty(), before.is_empty()) {
            (true, true) => Read::Received(Received::Nothing),
            // The server closed mid-response. The regular HTTP client parses the bytes again and reports the error.
            (true, false) => Read::Received(Received::Handoff),
            (false, true) => {
                let parsed = parse(read, consume);
                if !matches!(parsed, Read::Received(Received::Whole { .. })) {
                    before.extend_from_slice(read);
                }
                parsed
            }
            (false, false) => {
                before.extend_from_slice(read);
                parse(before, consume)
            }
        };
        Poll::Ready(Ok(received))
    }
}

enum Read {
    Received(Received),
    PartialHead,
    PartialBody,
}

enum Received {
    Whole {
        /// The response; `None` if it was [consumed](ResponseConsumer).
        response: Option<Response<Bytes>>,
        /// Whether the connection stays open, and any request may use it next.
        keep_alive: bool,
        /// The idle timeout that the origin announced, if any.
        idle_timeout: Option<Duration>,
    },
    Handoff,
    Nothing,
}

/// Classifies the response that starts with `bytes`. A complete one is offered to `consume`.
fn parse(bytes: &[u8], consume: ResponseConsumer<'_>) -> Read {
    const HANDOFF: Read = Read::Received(Received::Handoff);
    let mut space = [const { MaybeUninit::uninit() }; HEADER_COUNT_MAX];
    let mut raw = httparse::Response::new(&mut []);
    let config = httparse::ParserConfig::default();
    let parsed = config.parse_response_with_uninit_headers(&mut raw, bytes, &mut space);
    let head_bytes = match parsed {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return Read::PartialHead,
        Ok(httparse::Status::Partial) | Err(_) => return HANDOFF,
    };
    let (Some(1), Some(code)) = (raw.version, raw.code) else {
        return HANDOFF;
    };
    let Some(framing) = Framing::of(raw.headers) else {
        return HANDOFF;
    };
    let length = match (code, framing.length) {
        (..200, _) | (204, Some(_)) => return HANDOFF,
        (204 | 304, _) => 0,
        (_, Some(length)) if length <= BODY_BYTES_MAX => length,
        _ => return HANDOFF,
    };
    let rest = &bytes[head_bytes..];
    if rest.len() < length {
        return Read::PartialBody;
    }
    // Bytes after the response belong to no request.
    let keep_alive = framing.keep_alive && rest.len() == length;
    let (head, body) = (&bytes[..head_bytes], &rest[..length]);
    let borrowed = BorrowedResponse {
        status: code,
        body,
        headers: &*raw.headers,
    };
    let response = match consume(&borrowed) {
        true => None,
        false => match response(head, &raw, code, body) {
            None => return HANDOFF,
            response => response,
        },
    };
    Read::Received(Received::Whole {
        response,
        keep_alive,
        idle_timeout: framing.idle_timeout,
    })
}

/// The body length and keep-alive settings from a response's headers.
struct Framing {
    length: Option<usize>,
    keep_alive: bool,
    idle_timeout: Option<Duration>,
}

impl Framing {
    /// Parses the framing headers; `None` if the response must be left to the regular HTTP client.
    fn of(headers: &[httparse::Header<'_>]) -> Option<Self> {
        let (mut length, mut keep_alive, mut idle_timeout) = (None, true, None);
        for header in headers {
            let is = |name: &str| header.name.eq_ignore_ascii_case(name);
            match header.name.len() {
                10 if is("keep-alive") => {
                    idle_timeout = announced_idle_timeout(header.value).or(idle_timeout)
                }
                10 if is("connection") => {
                    keep_alive &= header.value.eq_ignore_ascii_case(b"keep-alive")
                }
                14 if is("content-length") && length.replace(digits(header.value)?).is_some() => {
                    return None;
                }
                16 if is("www-authenticate") => {
                    keep_alive &= !login::is_connection_based(header.value)
                }
                17 if is("transfer-encoding") => return None,
                _ => {}
            }
        }
        Some(Self {
            length,
            keep_alive,
            idle_timeout,
        })
    }
}

/// Parses a length that consists only of digits.
fn digits(value: &[u8]) -> Option<usize> {
    let is_number = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(value).ok()?.parse();
    number.ok().filter(|_| is_number)
}

fn response(
    head: &[u8],
    raw: &httparse::Response<'_, '_>,
    code: u16,
    body: &[u8],
) -> Option<Response<Bytes>> {
    // Copy the header block once, so that all header values share one allocation.
    let own = Bytes::copy_from_slice(head);
    let of_own = |part: &[u8]| {
        let from = part.as_ptr().addr().checked_sub(head.as_ptr().addr())?;
        (from + part.len() <= own.len()).then(|| own.slice(from..from + part.len()))
    };
    let mut response = Response::new(match body {
        [] => Bytes::new(),
        body => Bytes::copy_from_slice(body),
    });
    let status = StatusCode::from_u16(code).ok()?;
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.reserve(raw.headers.len());
    for header in &*raw.headers {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        let value = match header.value {
            [] => HeaderValue::from_static(""),
            value => HeaderValue::from_maybe_shared(of_own(value)?).ok()?,
        };
        headers.append(name, value);
    }
    let header_case = HeaderCase::of(raw.headers.iter().map(|header| header.name));
    if header_case.0.is_some() {
        response.extensions_mut().insert(header_case);
    }
    let phrase = raw.reason.unwrap_or_default();
    if status.canonical_reason() != Some(phrase) {
        let phrase = ReasonPhrase::try_from(phrase.as_bytes()).ok()?;
        response.extensions_mut().insert(phrase);
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(bytes: &str) -> Option<(Response<Bytes>, bool)> {
        match parse(bytes.as_bytes(), &mut |_| false) {
            Read::Received(Received::Whole {
                response,
                keep_alive,
                ..
            }) => Some((response?, keep_alive)),
            _ => None,
        }
    }

    #[test]
    fn complete_response_is_parsed_unchanged() {
        let message =
            "HTTP/1.1 200 Fine\r\nX-A: 1\r\nx-b:\r\nContent-Length: 2\r\nx-a: 2\r\n\r\nhi";
        let (response, keep_alive) = whole(message).unwrap();
        assert!(keep_alive);
        assert_eq!(
            (response.status(), &response.body()[..]),
            (StatusCode::OK, &b"hi"[..])
        );
        let values: Vec<_> = response.headers().get_all("x-a").iter().collect();
        assert_eq!(values, ["1", "2"]);
        assert_eq!(response.headers()["x-b"], "");
        let phrase = response.extensions().get::<ReasonPhrase>().unwrap();
        assert_eq!(phrase.as_bytes(), b"Fine");
        let mut written = Vec::new();
        let header_case = response.extensions().get::<HeaderCase>().unwrap();
        header_case.write(response.headers(), &mut written);
        let written = String::from_utf8(written).unwrap();
        assert_eq!(written, "X-A: 1\r\nx-a: 2\r\nx-b:\r\nContent-Length: 2\r\n");
        for (message, stays) in [
            (
                "HTTP/1.1 200 OK\r\nconnection: Keep-Alive\r\ncontent-length: 0\r\n\r\n",
                true,
            ),
            (
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n",
                false,
            ),
            (
                "HTTP/1.1 200 OK\r\nconnection: x-a\r\ncontent-length: 0\r\n\r\n",
                false,
            ),
            // Bytes after the response belong to no request.
            (
                "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\nHTTP/1.1 200 OK\r\n",
                false,
            ),
            ("HTTP/1.1 204 No Content\r\n\r\n", true),
            (
                "HTTP/1.1 304 Not Modified\r\ncontent-length: 9\r\n\r\n",
                true,
            ),
        ] {
            let (response, keep_alive) = whole(message).unwrap();
            assert_eq!((keep_alive, response.body().len()), (stays, 0), "{message}");
        }
    }

    #[test]
    fn callback_can_consume_a_borrowed_response() {
        let message = "HTTP/1.1 200 OK\r\nX-A: 1\r\ncontent-length: 2\r\n\r\nhi";
        let mut taken = Vec::new();
        let mut consume = |borrowed: &BorrowedResponse<'_>| {
            let (name, value) = borrowed.headers().next().unwrap();
            taken.push((
                borrowed.status,
                name.to_owned(),
                value.to_vec(),
                borrowed.body.to_vec(),
            ));
            true
        };
        for length in [message.len() - 1, message.len()] {
            let read = parse(&message.as_bytes()[..length], &mut consume);
            let is_taken = matches!(
                read,
                Read::Received(Received::Whole {
                    response: None,
                    keep_alive: true,
                    ..
                })
            );
            assert_eq!(is_taken, length == message.len());
        }
        assert_eq!(taken, [(200, "X-A".into(), b"1".into(), b"hi".into())]);
    }

    #[test]
    fn other_responses_are_left_to_the_http_client() {
        for message in [
            "HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 103 Early Hints\r\n\r\n",
            "HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\nuntil it closes",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 2\r\ncontent-length: 2\r\n\r\nhi",
            "HTTP/1.1 200 OK\r\ncontent-length: 2, 2\r\n\r\nhi",
            "HTTP/1.1 200 OK\r\ncontent-length: +2\r\n\r\nhi",
            "HTTP/1.1 200 OK\r\ncontent-length: \r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 99999999999999999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 70000\r\n\r\n",
            "HTTP/1.1 204 No Content\r\ncontent-length: 2\r\n\r\nhi",
            "HTTP/1.1 200 OK\r\nx : y\r\ncontent-length: 0\r\n\r\n",
            "220 mail.test ESMTP\r\n",
        ] {
            let odd = matches!(
                parse(message.as_bytes(), &mut |_| false),
                Read::Received(Received::Handoff)
            );
            assert!(odd, "{message}");
        }
        let long = format!("HTTP/1.1 200 OK\r\nx: {}", "y".repeat(HEAD_BYTES_MAX));
        assert!(matches!(
            parse(long.as_bytes(), &mut |_| false),
            Read::Received(Received::Handoff)
        ));
        let head = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n";
        assert!(matches!(
            parse(&head.as_bytes()[..30], &mut |_| false),
            Read::PartialHead
        ));
        assert!(matches!(
            parse(format!("{head}four").as_bytes(), &mut |_| false),
            Read::PartialBody
        ));
    }
}
