//! Connections that stay silent: event streams, bodies that wait for `100 Continue`, and idle connections to the origin.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use harness::{
    clients::wire::{Wire, WireOrigin},
    nodes::cluster::HOST,
    simulation::SimNet,
};
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use runtime::net::Net as _;
use tokio::{
    sync::mpsc::{Sender, channel},
    time::{Instant, sleep},
};

use super::world::{EDGE, SECOND, lasted, send, wire_origin, with_one_edge};

const EXPECT: &str = "content-length: 5\r\nexpect: 100-continue\r\n";

/// Returns the origin's next connection, once it has read the request's headers.
async fn next_request(origin: &WireOrigin) -> Result<Wire> {
    let mut upstream = origin.accept().await?;
    upstream.head().await?;
    Ok(upstream)
}

/// Responds to the origin's next request with an event stream that begins with `event`.
async fn start_events(origin: &WireOrigin, event: &str) -> Result<Wire> {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream; charset=utf-8\r\n\
                cache-control: max-age=600\r\n\r\n";
    let mut upstream = next_request(origin).await?;
    upstream.send(format!("{head}{event}")).await?;
    Ok(upstream)
}

async fn events_over_http2(accept: &str) -> Result<Incoming> {
    let stream = SimNet.connect(&format!("{EDGE}:8080")).await?;
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await?;
    tokio::spawn(connection);
    let request = Request::get(format!("http://{HOST}/events")).header("accept", accept);
    let response = sender.send_request(request.body(Empty::<Bytes>::new())?);
    Ok(response.await?.into_body())
}

async fn next_event(body: &mut Incoming) -> Result<Bytes> {
    let frame = body.frame().await.context("the stream has ended")??;
    frame.into_data().ok().context("no data")
}

#[test]
fn server_sent_events_are_streamed_and_do_not_time_out() {
    with_one_edge("", async || {
        let origin = wire_origin().await?;
        for accept in ["*/*", "text/event-stream"] {
            let mut visitor = send("GET", "/events", &format!("accept: {accept}\r\n")).await?;
            let mut source = start_events(&origin, "data: 1\n\n").await?;
            visitor.until("data: 1\n\n").await?;
            // A second client gets its own event stream, without the earlier events.
            let starting = start_events(&origin, "data: first\n\n");
            let (mut body, mut other) = tokio::try_join!(events_over_http2(accept), starting)?;
            ensure!(next_event(&mut body).await? == "data: first\n\n");
            // Longer than every timeout of the site and of the listener.
            sleep(70 * SECOND).await;
            source.send("data: 2\n\n").await?;
            visitor.until("data: 2\n\n").await?;
            other.send("data: second\n\n").await?;
            ensure!(next_event(&mut body).await? == "data: second\n\n");
        }
        Ok(())
    });
}

#[test]
fn an_origin_that_sends_no_100_continue_gets_the_body_after_a_second() {
    with_one_edge("", async || {
        let origin = wire_origin().await?;
        let begun = Instant::now();
        let mut client = send("PUT", "/", EXPECT).await?;
        let mut upstream = next_request(&origin).await?;
        ensure!(client.head().await? == "HTTP/1.1 100 Continue\r\n\r\n");
        lasted(begun.elapsed(), SECOND)?;
        client.send("hello").await?;
        ensure!(upstream.exactly(5).await? == "hello");
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nthanks";
        upstream.send(response).await?;
        client.until("thanks").await?;
        Ok(())
    });
}

#[test]
fn a_client_that_is_refused_need_not_send_its_body() {
    with_one_edge("", async || {
        let origin = wire_origin().await?;
        for status in [
            "417 Expectation Failed",
            "401 Unauthorized",
            "413 Payload Too Large",
            "200 OK",
        ] {
            let mut client = send("POST", "/", EXPECT).await?;
            let mut upstream = next_request(&origin).await?;
            let line = format!("HTTP/1.1 {status}\r\n");
            upstream
                .send(format!("{line}Content-Length: 6\r\n\r\n"))
                .await?;
            let head = client.head().await?;
            ensure!(head.starts_with(&line), "{head}");
            // The request body was never sent, so the edge cannot know where the next request starts and must close.
            ensure!(head.contains("\r\nconnection: close\r\n"), "{head}");
            // The origin delays the rest of its response for longer than the edge would wait for a 100.
            sleep(2 * SECOND).await;
            upstream.send("sorry!").await?;
            ensure!(client.rest().await? == "sorry!", "{status}");
            // The origin is not left waiting for the body either.
            ensure!(upstream.rest().await?.is_empty(), "{status}");
        }
        Ok(())
    });
}

/// Responds to requests with these further header `lines`, and reports each one to `served`. A request that arrives after
/// `idle_timeout` meets a connection that is being closed.
async fn serve_until_idle(
    mut wire: Wire,
    lines: &str,
    idle_timeout: Duration,
    served: Sender<String>,
) -> Result<()> {
    loop {
        let since = Instant::now();
        let head = wire.head().await?;
        if since.elapsed() > idle_timeout {
            return Ok(());
        }
        served.send(head).await?;
        let response = format!("HTTP/1.1 204 No Content\r\n{lines}cache-control: no-store\r\n\r\n");
        wire.send(response).await?;
    }
}

/// A request that must not be sent twice never uses a connection that may be closing.
#[test]
fn a_post_does_not_use_a_connection_that_is_about_to_close() {
    const METHODS: [&str; 2] = ["GET", "POST"];
    for (lines, seconds) in [("", 4.25), ("Keep-Alive: timeout=2\r\n", 1.25)] {
        with_one_edge("", async move || {
            let idle_timeout = Duration::from_secs_f64(seconds);
            let origin = wire_origin().await?;
            let (sender, mut served) = channel(2 * METHODS.len());
            tokio::spawn(async move {
                while let Ok(wire) = origin.accept().await {
                    tokio::spawn(serve_until_idle(wire, lines, idle_timeout, sender.clone()));
                }
            });
            for method in METHODS.repeat(3) {
                let head = send(method, "/", "").await?.head().await?;
                ensure!(head.starts_with("HTTP/1.1 204"), "{method}: {head}");
                ensure!(served.try_recv()?.starts_with(method));
                ensure!(served.is_empty(), "{method} was sent twice");
                sleep(idle_timeout + SECOND / 4).await;
            }
            Ok(())
        });
    }
}
