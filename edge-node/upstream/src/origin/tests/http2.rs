//! Requests to scripted HTTP/2 origins.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::future::join_all;
use h2::{Reason, RecvStream, server::SendResponse};
use tokio::{net::TcpListener, sync::Barrier};

use super::*;
use crate::origin::selection::HealthCheck;

type Exchange = (Request<RecvStream>, SendResponse<Bytes>);

/// An origin whose requests the test responds to.
struct Server {
    fixture: Fixture,
    connections: Arc<AtomicUsize>,
    /// Makes the existing connections send GOAWAY.
    go_away: Arc<tokio::sync::Notify>,
}

async fn start(streams_max: u32) -> (Server, mpsc::Receiver<Exchange>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut fixture = Fixture::new(&[&format!("http://{}", listener.local_addr().unwrap())]);
    fixture.site.origins[0].http2 = true;
    let connections = Arc::<AtomicUsize>::default();
    let go_away = Arc::<tokio::sync::Notify>::default();
    let count = connections.clone();
    let notify = go_away.clone();
    let (sender, requests) = mpsc::channel(100);
    runtime::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            count.fetch_add(1, SeqCst);
            let sender = sender.clone();
            let notify = notify.clone();
            runtime::spawn(async move {
                let handshake = h2::server::Builder::new()
                    .max_concurrent_streams(streams_max)
                    .handshake(stream);
                let mut connection = handshake.await.ok()?;
                loop {
                    tokio::select! {
                        accepted = connection.accept() => sender.try_send(accepted?.ok()?).ok()?,
                        () = notify.notified() => connection.graceful_shutdown(),
                    }
                    if sender.is_closed() {
                        return Some(());
                    }
                }
            });
        }
    });
    (
        Server {
            fixture,
            connections,
            go_away,
        },
        requests,
    )
}

fn post_of(length: usize) -> Request<Body> {
    let body = Full::new(Bytes::from(vec![7; length])).map_err(Into::into);
    Request::post("/").body(body.boxed_unsync()).unwrap()
}

/// Returns a request whose body arrives in parts.
fn chunked_post_of(length: usize) -> Request<Body> {
    let frames = (0..length / 10_000).map(|_| Ok(Frame::data(Bytes::from(vec![7; 10_000]))));
    let body = StreamBody::new(futures_util::stream::iter(frames));
    Request::post("/").body(body.boxed_unsync()).unwrap()
}

async fn body_length(request: Request<RecvStream>) -> usize {
    let mut body = request.into_body();
    let mut length = 0;
    while let Some(data) = body.data().await {
        let count = data.unwrap().len();
        body.flow_control().release_capacity(count).unwrap();
        length += count;
    }
    length
}

#[tokio::test]
async fn requests_beyond_the_origins_stream_limit_get_further_connections() {
    let (server, mut requests) = start(2).await;
    let all_arrived = Arc::new(Barrier::new(6));
    runtime::spawn(async move {
        while let Some((request, mut respond)) = requests.recv().await {
            assert_eq!(request.uri(), "http://www.example.com/");
            let all_arrived = all_arrived.clone();
            runtime::spawn(async move {
                all_arrived.wait().await;
                respond.send_response(Response::new(()), true).unwrap();
            });
        }
    });
    for _ in 0..2 {
        let results = join_all((0..6).map(|_| server.fixture.whole(post_of(0)))).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!(server.connections.load(SeqCst), 3);
    }
}

#[tokio::test]
async fn a_connection_with_an_unread_response_gets_no_further_requests() {
    let (server, mut requests) = start(100).await;
    runtime::spawn(async move {
        while let Some((_, mut respond)) = requests.recv().await {
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            stream.send_data(vec![0; 1 << 20].into(), true).unwrap();
        }
    });
    let _unread = server.fixture.send(post_of(0)).await.unwrap();
    // The first request may start before the unread bytes arrive.
    for _ in 0..2 {
        server.fixture.whole(post_of(0)).await.unwrap();
    }
    assert_eq!(server.connections.load(SeqCst), 2);
}

#[tokio::test]
async fn only_unprocessed_requests_are_sent_again() {
    for (reason, length, is_repeated) in [
        (Reason::REFUSED_STREAM, 0, true),
        (Reason::REFUSED_STREAM, 60_000, true),
        (Reason::REFUSED_STREAM, 200_000, false),
        (Reason::INTERNAL_ERROR, 0, false),
    ] {
        let (server, mut requests) = start(100).await;
        let origin = runtime::spawn(async move {
            let (request, mut respond) = requests.recv().await.unwrap();
            assert_eq!(body_length(request).await, length);
            respond.send_reset(reason);
            let (request, mut respond) = requests.recv().await.unwrap();
            assert_eq!(body_length(request).await, length);
            respond.send_response(Response::new(()), true).unwrap();
            requests
        });
        let result = server.fixture.whole(chunked_post_of(length)).await;
        assert_eq!(
            result.is_ok(),
            is_repeated,
            "{reason:?} {length}: {result:?}"
        );
        origin.abort();
    }
}

#[tokio::test]
async fn no_request_is_lost_or_repeated_while_the_origin_sends_goaway() {
    let (server, mut requests) = start(100).await;
    let received = Arc::<AtomicUsize>::default();
    let go_away = server.go_away.clone();
    let count = received.clone();
    runtime::spawn(async move {
        while let Some((request, mut respond)) = requests.recv().await {
            if count.fetch_add(1, SeqCst) % 10 == 9 {
                go_away.notify_waiters();
            }
            assert_eq!(body_length(request).await, 1_000);
            respond.send_response(Response::new(()), true).unwrap();
        }
    });
    let client = async || {
        for _ in 0..50 {
            server.fixture.whole(post_of(1_000)).await.unwrap();
        }
    };
    tokio::join!(client(), client(), client());
    assert_eq!(received.load(SeqCst), 150);
    assert!(server.connections.load(SeqCst) > 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_outlasts_all_timeouts_without_holding_an_origin_slot() {
    let (mut server, mut requests) = start(100).await;
    // The paused clock jumps whenever all tasks wait for a socket.
    server.fixture.site.connect_timeout = Span(Duration::from_hours(24));
    let fixture = &server.fixture;
    let silence = Duration::from_secs(600);
    let grpc = HeaderValue::from_static("application/grpc");
    let mut call = post_of(5);
    call.headers_mut().insert("content-type", grpc.clone());
    let origin = async {
        let (_request, mut respond) = requests.recv().await.unwrap();
        tokio::time::sleep(silence).await;
        assert_eq!(fixture.origins.traffic()[0].1.active, 0);
        let head = Response::builder().header("content-type", grpc).body(());
        let mut stream = respond.send_response(head.unwrap(), false).unwrap();
        tokio::time::sleep(silence).await;
        stream.send_data("late".into(), true).unwrap();
    };
    let ticks = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        (body, ()) = async { tokio::join!(fixture.whole(call), origin) } => assert_eq!(body.unwrap(), "late"),
        () = ticks => {}
    }
}

#[tokio::test]
async fn an_origin_without_http2_gets_no_request() {
    let origin = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut fixture = Fixture::new(&[&format!("http://{}", origin.local_addr().unwrap())]);
    fixture.site.origins[0].http2 = true;
    let refusing = async {
        let (mut stream, _) = origin.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        stream
    };
    let (result, _stream) = tokio::join!(fixture.whole(post_of(5)), refusing);
    assert_eq!(result.unwrap_err().kind, Fault::NoHttp2);
}

fn call_of(kind: &'static str) -> Request<Body> {
    let mut call = post_of(5);
    let kind = HeaderValue::from_static(kind);
    call.headers_mut().insert("content-type", kind);
    call
}

#[tokio::test]
async fn a_reset_call_ends_with_the_status_that_its_client_would_see() {
    for (reason, status) in [
        (Reason::CANCEL, "1"),
        (Reason::ENHANCE_YOUR_CALM, "8"),
        (Reason::INTERNAL_ERROR, "13"),
    ] {
        let (server, mut requests) = start(100).await;
        let call = || server.fixture.send(call_of("application/grpc"));
        let resetting = async { requests.recv().await.unwrap().1.send_reset(reason) };
        let (response, ()) = tokio::join!(call(), resetting);
        assert_eq!(response.unwrap().headers()["grpc-status"], status);

        let beginning = async {
            let head = Response::builder().header("content-type", "application/grpc");
            let mut respond = requests.recv().await.unwrap().1;
            respond
                .send_response(head.body(()).unwrap(), false)
                .unwrap()
        };
        let (response, mut stream) = tokio::join!(call(), beginning);
        stream.send_reset(reason);
        let body = response.unwrap().into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], status);
    }
}

#[tokio::test]
async fn the_calls_of_one_method_go_to_all_origins() {
    let (mut server, first) = start(100).await;
    let (other, second) = start(100).await;
    (server.fixture.site.origins).extend(other.fixture.site.origins.clone());
    for (mut requests, status) in [(first, 200), (second, 201)] {
        runtime::spawn(async move {
            while let Some((_, mut respond)) = requests.recv().await {
                let head = Response::builder().status(status).body(());
                respond.send_response(head.unwrap(), true).unwrap();
            }
        });
    }
    for kind in ["application/grpc", "application/connect+proto"] {
        let mut statuses = std::collections::HashSet::new();
        for _ in 0..60 {
            statuses.insert(server.fixture.send(call_of(kind)).await.unwrap().status());
        }
        assert_eq!(statuses.len(), 2, "{kind}");
    }
}

#[tokio::test]
async fn a_large_upload_is_sent_again_if_the_origin_refuses_it_unread() {
    let (server, mut requests) = start(100).await;
    let origin = async {
        let (_, mut respond) = requests.recv().await.unwrap();
        respond.send_reset(Reason::REFUSED_STREAM);
        let (request, mut respond) = requests.recv().await.unwrap();
        assert_eq!(body_length(request).await, 300_000);
        respond.send_response(Response::new(()), true).unwrap();
    };
    let (result, ()) = tokio::join!(server.fixture.whole(chunked_post_of(300_000)), origin);
    result.unwrap();
}

#[tokio::test]
async fn a_silent_connection_gets_no_further_calls() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut fixture = Fixture::new(&[&format!("http://{}", listener.local_addr().unwrap())]);
    fixture.site.origins[0].http2 = true;
    let origin = async {
        let (mut silent, _) = listener.accept().await.unwrap();
        let empty_settings = b"\0\0\0\x04\0\0\0\0\0";
        silent.write_all(empty_settings).await.unwrap();
        listener.accept().await.unwrap()
    };
    let impatient_client = async {
        // More cancelled calls would retire the connection too.
        for _ in 0..60 {
            let call = fixture.send(call_of("application/grpc"));
            tokio::time::timeout(Duration::from_millis(500), call)
                .await
                .unwrap_err();
        }
    };
    tokio::select! {
        _ = origin => {}
        () = impatient_client => panic!("all calls took the silent connection"),
    }
}

#[tokio::test]
async fn a_grpc_server_is_healthy_while_it_says_that_it_is_serving() {
    let (mut server, mut requests) = start(100).await;
    let mut rule = site::health::HealthRule::new("/grpc.health.v1.Health/Check");
    rule.timeout = Span(Duration::from_secs(20));
    server.fixture.site.health = Some(rule.clone());
    let site = Arc::new(server.fixture.site.clone());
    let check = HealthCheck {
        origin: site.origins[0].clone(),
        host: "api.test".to_owned(),
        site,
        rule,
    };
    for (status, is_healthy) in [(1, true), (2, false)] {
        let responding = async {
            let (request, mut respond) = requests.recv().await.unwrap();
            assert_eq!(request.method(), "POST");
            assert_eq!(body_length(request).await, 5);
            let mut body = respond.send_response(Response::new(()), false).unwrap();
            body.send_data(vec![0, 0, 0, 0, 2, 8, status].into(), true)
                .unwrap();
        };
        let (result, ()) = tokio::join!(server.fixture.origins.run_check(&check), responding);
        assert_eq!(result.is_ok(), is_healthy, "{result:?}");
    }
}
