//! An HTTP/2 connection: accepts its streams, and starts an [`Exchange`] for each.

mod exchange;

use std::{
    mem,
    task::{Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::{
    RecvStream,
    server::{Builder, SendResponse},
};
use http::{Request, header::CONTENT_LENGTH};
use runtime::{headers::HeaderText as _, receive_window::WINDOW_MIN};
use tokio::time::sleep;

use self::exchange::Exchange;
use super::{BoxError, HttpService, drive};
use crate::{
    body::{RequestBody, expects_continue, http2::Http2Body, interim_queue::StreamInterimQueue},
    connection::{
        Connection, WaitingFor,
        priority::{Priority, body::Ticket},
    },
    floods::Flood,
    limits::ConnectionLimits,
    stream::ConnectionStream,
};

/// Number of streams that a client may reset before they are served (CVE-2023-44487) until it is disconnected. After
/// packet loss, the requests for all images of a page may arrive together with their resets.
const H2_RESETS_MAX: usize = 128;
const PEER_RESETS_MAX: usize = 16_384;
/// A stream's body is not read further while h2 has this many unsent bytes of it.
const SEND_BUFFER_BYTES: usize = 32 << 10;

/// The number of checks within the write timeout, and the bytes between two that are more than replies to PING frames.
const UNREAD_CHECKS: u32 = 4;
const READ_BYTES_MIN: u64 = 1 << 10;

/// Serves requests until the connection ends.
pub(crate) async fn serve(
    stream: &mut ConnectionStream,
    service: impl HttpService<Future: Unpin>,
    connection: &Connection,
    limits: &ConnectionLimits,
) -> Result<(), BoxError> {
    let mut handshake = builder(limits).handshake(stream);
    let mut streams = drive(connection, move |context, _| handshake.poll_unpin(context)).await?;
    let streams = &mut streams;
    let serving = drive(connection, move |context, must_close| {
        if must_close {
            streams.graceful_shutdown();
        }
        while let Some((request, responder)) = ready!(streams.poll_accept(context)?) {
            start_exchange(request, responder, &service, connection, limits);
        }
        Poll::Ready(Ok::<_, h2::Error>(()))
    });
    tokio::select! {
        biased;
        ended = serving => ended,
        // A node passes on the pauses of its visitors, and closes their streams itself.
        () = unread(connection, limits.write_timeout), if !limits.gated => {
            connection.set_flood(Flood::SlowReader);
            Err("the client reads none of its responses".into())
        }
    }
}

/// Returns once the client has taken nothing of its responses for `timeout`. Flow control lets it do so without ever
/// blocking a write.
async fn unread(connection: &Connection, timeout: Duration) {
    let mut sent = 0;
    let mut checks = 0;
    while checks < UNREAD_CHECKS {
        sleep(timeout / UNREAD_CHECKS).await;
        let before = mem::replace(&mut sent, connection.bytes_sent());
        let is_unread =
            connection.waits_for() == WaitingFor::Client && sent - before < READ_BYTES_MIN;
        checks = if is_unread { checks + 1 } else { 0 };
    }
}

fn start_exchange(
    request: Request<RecvStream>,
    responder: SendResponse<Bytes>,
    service: &impl HttpService<Future: Unpin>,
    connection: &Connection,
    limits: &ConnectionLimits,
) {
    connection.note_call();
    let (parts, stream) = request.into_parts();
    let ticket = connection.scheduler.get().map(|scheduler| Ticket {
        scheduler: scheduler.clone(),
        request: responder.stream_id().as_u32().into(),
        requested: Priority::requested(&parts.headers),
    });
    let interim = StreamInterimQueue::default();
    let body = (!stream.is_end_stream()).then(|| Http2Body {
        stream: Some(stream),
        remaining: parts.headers.parsed(CONTENT_LENGTH),
        window: limits.windows.window(WINDOW_MIN),
        lingers: !limits.gated,
        send_continue: expects_continue(&parts.headers).then(|| interim.clone()),
    });
    let request = Request::from_parts(parts, RequestBody::http2(body, interim.clone()));
    let mut exchange = Exchange::Waiting {
        response: service.call(request),
        responder,
        interim,
        ticket,
    };
    // A response that is ready at once needs no task.
    if (&mut exchange).now_or_never().is_none() {
        tokio::spawn(exchange);
    }
}

fn builder(limits: &ConnectionLimits) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.h2_streams)
        .max_header_list_size(u32::try_from(limits.field_section_max()).unwrap_or(u32::MAX))
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .initial_window_size(WINDOW_MIN)
        .initial_connection_window_size(limits.connection_window())
        .max_pending_accept_reset_streams(if limits.gated {
            // A node passes on the resets of all its visitors.
            PEER_RESETS_MAX
        } else {
            H2_RESETS_MAX
        });
    builder
}
