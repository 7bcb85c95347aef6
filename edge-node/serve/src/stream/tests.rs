//! Tests of the stream with hyper on top.

use std::{
    convert::Infallible,
    future::poll_fn,
    mem,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Empty, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use proptest::prelude::*;
use runtime::request_error::Kind;
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split},
    sync::Notify,
    time::sleep,
};

use super::{response_writer::TURN_BYTES_MAX, *};
use crate::{
    body::RequestBody,
    config::LimitsSection,
    connection::{ConnectionInfo, framing::Flaw},
    fast_path::{Body, Chunks, FastResponse, PlainRequest},
    server::http2,
};

/// Different encodings of a request, and the filler allowed between two requests.
const MESSAGES: [(&str, usize); 8] = [
    ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", 1),
    ("GET / HTTP/1.1\nHost: a\n\n", 1),
    ("POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\n\r\n\r\n\n", 1),
    (
        "PUT / HTTP/1.1\r\nTransfer-Encoding:chunked\r\n\r\n0\r\n\r\n",
        1,
    ),
    (
        "PUT / HTTP/1.1\r\ntransfer-encoding: Chunked\r\n\r\n003 ;a=\"b\"\r\n\r\n\n\r\nA\r\n0\r\n\r\n0\r\n\r\n\r\n0;x\r\nA: \r\nB: 0\r\n\r\n",
        1,
    ),
    ("\r\n", 0),
    ("\n\r\n", 0),
    (
        "OPTIONS * HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nG",
        1,
    ),
];
const BOTH: &str =
    "POST / HTTP/1.1\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";

fn stream_over(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    limits: &ConnectionLimits,
    connection: &Arc<Connection>,
    session: Option<Box<dyn Session>>,
) -> ConnectionStream {
    let opened = OpenedConnection::new(Box::new(socket), connection.arrival);
    ConnectionStream::new(opened, limits, connection.clone(), session)
}

/// Returns the flaw reported for each request that hyper finds in `text`.
async fn reported_flaws(text: String, read_bytes: usize) -> Vec<Option<Flaw>> {
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let (client, server) = duplex(read_bytes);
    let limits = ConnectionLimits::admin();
    let stream = stream_over(server, &limits, &connection, None);
    let reported = Mutex::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| {
        reported.lock().unwrap().push(connection.next_flaw());
        async {
            let _ = request.into_body().collect().await;
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let (mut responses, mut requests) = split(client);
    let serve = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let send = async {
        let _ = requests.write_all(text.as_bytes()).await;
        let _ = requests.shutdown().await;
    };
    let mut sink = Vec::new();
    let _ = tokio::join!(serve, send, responses.read_to_end(&mut sink));
    reported.into_inner().unwrap()
}

/// A response is still being written to a slow client when the next request gets an interim response. That request
/// arrived after a body whose response was sent early. hyper waits in this case on streams with vectored writes, but
/// not on others.
#[tokio::test]
async fn an_interim_response_waits_for_the_response_before_it() {
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let (mut client, server) = duplex(256);
    let limits = ConnectionLimits::admin();
    let stream = stream_over(server, &limits, &connection, None);
    let first = Notify::new();
    let second = Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        let _ = connection.next_flaw();
        let mut request = request.map(Into::into);
        let interim = connection.interim(&mut request).expect("HTTP/1.1");
        let first = &first;
        let second = &second;
        async move {
            if request.method() == Method::PUT {
                runtime::spawn(request.into_body().collect());
                first.notify_one();
                return Ok::<_, Infallible>(Response::new(Full::new(vec![b'1'; 1 << 20].into())));
            }
            interim.open();
            interim.send(StatusCode::EARLY_HINTS, &HeaderMap::new());
            second.notify_one();
            interim.end().await;
            Ok(Response::new(Full::new(Bytes::from_static(b"2"))))
        }
    });
    let serve = http1::Builder::new()
        .writev(false)
        .serve_connection(TokioIo::new(stream), service);
    let send = async {
        let put = "PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\nh";
        client.write_all(put.as_bytes()).await.unwrap();
        first.notified().await;
        let get = "iGET / HTTP/1.1\r\nConnection: close\r\n\r\n";
        client.write_all(get.as_bytes()).await.unwrap();
        second.notified().await;
        let mut responses = Vec::new();
        client.read_to_end(&mut responses).await.unwrap();
        String::from_utf8(responses).unwrap()
    };
    let (served, responses) = tokio::join!(serve, send);
    served.unwrap();
    let (one, rest) = responses.split_once("\r\n\r\n").unwrap();
    assert!(one.starts_with("HTTP/1.1 200 OK\r\n"), "{one}");
    let (body, rest) = rest.split_at(1 << 20);
    assert!(body.bytes().all(|b| b == b'1'));
    let rest = rest
        .strip_prefix("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n")
        .unwrap_or_else(|| panic!("{rest}"));
    assert!(rest.ends_with("\r\n\r\n2"), "{rest}");
}

/// A stream that counts what is written to it.
struct CountingStream(DuplexStream, Arc<AtomicUsize>);

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// HTTP/2 flushes after every frame; one write per frame would be most of the cost of a small response.
#[tokio::test]
async fn http2_responses_are_written_in_batches() {
    const RESPONSES: usize = 64;
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let (client, server) = duplex(1 << 20);
    let writes = Arc::new(AtomicUsize::new(0));
    let counting = CountingStream(server, writes.clone());
    let limits = ConnectionLimits::public(&LimitsSection::default());
    let mut stream = stream_over(counting, &limits, &connection, None);
    let service = service_fn(|_: Request<RequestBody>| {
        let body = Full::new(Bytes::from(vec![b'x'; 1 << 10]));
        std::future::ready(Ok::<_, Infallible>(Response::new(body)))
    });
    runtime::spawn(async move { http2::serve(&mut stream, service, &connection, &limits).await });
    let (sender, driver) = hyper::client::conn::http2::handshake(
        hyper_util::rt::TokioExecutor::new(),
        TokioIo::new(client),
    )
    .await
    .unwrap();
    runtime::spawn(driver);
    let requests = (0..RESPONSES).map(|_| {
        let mut sender = sender.clone();
        async move {
            let request = Request::get("http://a/").body(Empty::<Bytes>::new());
            let response = sender.send_request(request.unwrap()).await.unwrap();
            response
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes()
                .len()
        }
    });
    let lengths = futures_util::future::join_all(requests).await;
    assert!(lengths.iter().all(|length| *length == 1 << 10));
    let writes = writes.load(Ordering::Relaxed);
    assert!(writes <= RESPONSES / 4, "{writes} writes");
}

/// The requests that did not reach the service: their HTTP versions, and why they were rejected.
#[derive(Default)]
struct UnservedLog(Mutex<Vec<(Version, Option<Kind>)>>);

impl UnservedRecorder for UnservedLog {
    fn record_unserved(
        &self,
        _: &ConnectionInfo,
        version: Version,
        refusal: Option<Kind>,
        _: &[u8],
    ) {
        self.0.lock().unwrap().push((version, refusal));
    }
}

/// The client closes its side before h2 has given the request to hyper, which then never gets it.
#[tokio::test]
async fn http2_request_is_reported_if_the_client_disconnects_immediately() {
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let (mut client, server) = duplex(1 << 10);
    let reported = Arc::new(UnservedLog::default());
    let limits = ConnectionLimits {
        unserved: Some(reported.clone()),
        ..ConnectionLimits::public(&LimitsSection::default())
    };
    let mut stream = stream_over(server, &limits, &connection, None);
    stream.frame_limits = Some(FrameLimits {
        resets: 0,
        settings: 0,
        pings: 0,
        idle: 0,
        head_bytes_max: limits.head_bytes_max,
    });
    let service = service_fn(|_: Request<RequestBody>| {
        std::future::ready(Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())))
    });
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    // A HEADERS frame for `GET http://a/`, encoded with the HPACK static table (RFC 7541 Appendix A).
    let get = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x84\x86\x41\x01a";
    let sent = [&settings[..], get].concat();
    client.write_all(&sent).await.unwrap();
    client.shutdown().await.unwrap();
    let _ = http2::serve(&mut stream, service, &connection, &limits).await;
    drop(stream);
    let reported = reported.0.lock().unwrap();
    assert_eq!(connection.calls() + reported.len() as u64, 1);
    assert!(
        reported
            .iter()
            .all(|reported| *reported == (Version::HTTP_2, None))
    );
}

/// Connections handed over by an older process have no fast path.
#[tokio::test]
async fn request_rejected_by_hyper_is_reported_without_a_fast_path() {
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let (mut client, server) = duplex(1 << 10);
    let reported = Arc::new(UnservedLog::default());
    let limits = ConnectionLimits {
        unserved: Some(reported.clone()),
        ..ConnectionLimits::public(&LimitsSection::default())
    };
    let stream = stream_over(server, &limits, &connection, None);
    let service = service_fn(|_: Request<Incoming>| async {
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let bad = b"GET / HTTP/1.1\r\nbad name: x\r\n\r\n";
    client.write_all(bad).await.unwrap();
    client.shutdown().await.unwrap();
    let serve = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let _ = serve.await;
    let due = [(Version::HTTP_11, Some(Kind::BadHead))];
    assert_eq!(*reported.0.lock().unwrap(), due);
}

/// A session that responds with a body declared to be four bytes long.
struct FourByteSession(&'static [&'static str]);

impl Session for FourByteSession {
    fn respond(&mut self, _: &PlainRequest<'_>, headers: &mut Vec<u8>) -> Option<FastResponse> {
        headers.extend_from_slice(b"fields;");
        let chunks = self.0.iter().map(|chunk| match *chunk {
            "!" => Err(io::Error::other("bad")),
            chunk => Ok(Bytes::from_static(chunk.as_bytes())),
        });
        // Delay the first chunk of the body by a millisecond.
        let late = stream::once(sleep(Duration::from_millis(1)));
        let chunks = late.map(|()| Ok(Bytes::new())).chain(stream::iter(chunks));
        Some(FastResponse {
            head: Bytes::from_static(b"head;"),
            body: Body::Chunks(Chunks::new(4, chunks)),
        })
    }

    fn record_sent(&mut self, _: u64) {}
}

/// A client must not mistake the next response for the rest of a body.
#[tokio::test]
async fn body_with_the_wrong_length_closes_the_connection() {
    let cases: [(&[&str], &str); 5] = [
        (&["1", "", "234"], "head;fields;1234head;fields;1234"),
        (&[], "head;fields;"),
        (&["12"], "head;fields;12"),
        (&["12", "!"], "head;fields;12"),
        (&["12", "345"], "head;fields;12"),
    ];
    for (chunks, expected) in cases {
        let connection = Arc::new(Connection::new(ConnectionInfo::local()));
        let (mut client, server) = duplex(64 << 10);
        let limits = ConnectionLimits::admin();
        let session = Box::new(FourByteSession(chunks));
        let stream = stream_over(server, &limits, &connection, Some(session));
        let service = service_fn(|_: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        });
        let serve = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        let send = async {
            let get = "GET / HTTP/1.1\r\nHost: a\r\n\r\n".repeat(2);
            client.write_all(get.as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            let mut responses = String::new();
            client.read_to_string(&mut responses).await.unwrap();
            responses
        };
        let serve = async {
            let _ = serve.await;
            assert!(connection.all_responses_ended(), "{chunks:?}");
        };
        let (_, responses) = tokio::join!(serve, send);
        assert_eq!(responses, expected, "{chunks:?}");
    }
}

#[tokio::test]
async fn request_is_served_however_it_is_split() {
    for part_bytes in [1, 2, 3, 20, 60] {
        let connection = Arc::new(Connection::new(ConnectionInfo::local()));
        let (client, server) = duplex(part_bytes);
        let limits = ConnectionLimits::admin();
        let session = Box::new(FourByteSession(&["1234"]));
        let stream = stream_over(server, &limits, &connection, Some(session));
        let service = service_fn(|_: Request<Incoming>| async {
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        });
        let serve = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        let (mut responses, mut requests) = split(client);
        let send = async {
            for end in ["\r\n\r\n", "\n\n", "\n\r\n"] {
                let get = format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}{end}", "y".repeat(100));
                requests.write_all(get.as_bytes()).await.unwrap();
            }
            requests.shutdown().await.unwrap();
        };
        let mut read = String::new();
        let _ = tokio::join!(serve, send, responses.read_to_string(&mut read));
        assert_eq!(read, "head;fields;1234".repeat(3), "{part_bytes}");
    }
}

/// A stream that accepts every write immediately and never yields.
struct SinkStream {
    request: &'static [u8],
    taken: Arc<AtomicUsize>,
}

impl AsyncRead for SinkStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        buffer.put_slice(mem::take(&mut self.request));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SinkStream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.taken.fetch_add(bytes.len(), Ordering::Relaxed);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A session that responds with this many chunks of [`CHUNK_BYTES`], all ready immediately.
struct LargeSession(usize);

const CHUNK_BYTES: usize = 1 << 20;

impl Session for LargeSession {
    fn respond(&mut self, _: &PlainRequest<'_>, _: &mut Vec<u8>) -> Option<FastResponse> {
        let chunk = Bytes::from(vec![0; CHUNK_BYTES]);
        let chunks = stream::iter(vec![chunk; self.0]).map(Ok);
        let length = (self.0 * CHUNK_BYTES) as u64;
        Some(FastResponse {
            head: Bytes::new(),
            body: Body::Chunks(Chunks::new(length, chunks)),
        })
    }

    fn record_sent(&mut self, _: u64) {}
}

#[tokio::test]
async fn bytes_written_per_turn_are_limited() {
    const CHUNKS: usize = 64;
    let connection = Arc::new(Connection::new(ConnectionInfo::local()));
    let bytes_sent = Arc::new(AtomicUsize::new(0));
    let taking = SinkStream {
        request: b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        taken: bytes_sent.clone(),
    };
    let limits = ConnectionLimits::admin();
    let session = Box::new(LargeSession(CHUNKS));
    let stream = stream_over(taking, &limits, &connection, Some(session));
    let service = service_fn(|_: Request<Incoming>| async {
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let serve = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let mut serve = Box::pin(serve);
    let _ = poll_fn(|context| {
        connection.begin_turn();
        let before = bytes_sent.load(Ordering::Relaxed);
        let served = serve.as_mut().poll(context);
        let after = bytes_sent.load(Ordering::Relaxed);
        assert!(after - before < TURN_BYTES_MAX + CHUNK_BYTES);
        served
    })
    .await;
    assert_eq!(bytes_sent.load(Ordering::Relaxed), CHUNKS * CHUNK_BYTES);
}

proptest! {
    /// hyper and the scanner agree on where requests begin.
    #[test]
    fn a_framing_error_is_reported_for_the_right_request(
        before in prop::collection::vec(0..MESSAGES.len(), 0..8),
        read_bytes in 1_usize..200,
    ) {
        let before: Vec<_> = before.into_iter().map(|n| MESSAGES[n]).collect();
        let text: String = before.iter().map(|(text, _)| *text).chain([BOTH]).collect();
        let count: usize = before.iter().map(|(_, count)| count).sum();
        let mut expected = vec![None; count];
        expected.push(Some(Flaw::TwoLengths));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        prop_assert_eq!(runtime.block_on(reported_flaws(text, read_bytes)), expected);
    }
}
