//! An HTTP/2 connection to an origin or a node, and the exchanges on it. [`super::shared`] has the pool.

mod body;
mod liveness;
pub(super) mod tenant;

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, client::SendRequest};
use http::{Request, Response, Uri, Version, header, uri::Scheme};
use runtime::{
    causes::error_chain,
    net::{BoxStream, CountingStream},
    receive_window::{CONNECTION_WINDOW, WINDOW_MIN, WindowBudget},
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use self::{body::BodySender, liveness::Liveness, tenant::Tenant};
use super::{
    Fault, HEADER_LIST_BYTES_MAX, IncomingBody, RequestTimeouts, SendError, TimedResponse,
    connect::Destination,
    grpc,
    opener::Opener,
    response_body::{Http2Body, StreamCounts, StreamSlot},
    upload::Upload,
};

/// Maximum number of concurrent requests on a connection. Nodes accept more.
pub(super) const STREAMS_MAX: usize = 64;
/// Maximum size of the part of a request body that waits for the connection.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// Maximum frame size. Larger frames would delay small responses.
const FRAME_BYTES_MAX: u32 = 64 << 10;
/// A connection to an origin takes no requests after this many were cancelled. Servers take a few hundred for an attack,
/// and close the connection with all its requests.
const CANCELLED_MAX: usize = 64;
/// With this many unread bytes, a connection to an origin takes no requests from other visitors.
const UNREAD_BYTES_MAX: usize = WINDOW_MIN as usize / 2;

/// A connection. It closes when it is dropped and its streams have ended.
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    liveness: Arc<Liveness>,
    is_to_node: bool,
    /// The window that streams start with, and the memory for more.
    window: u32,
    windows: WindowBudget,
    has_responded: AtomicBool,
    counts: Arc<StreamCounts>,
}

/// A request that can be sent on several connections in turn.
pub(super) struct Http2Request {
    head: Request<()>,
    body: BodySender,
}

/// The failure of one attempt to send a request.
pub(super) enum Failure {
    /// The server has not processed the request, and it can be sent again.
    Unprocessed(SendError),
    /// Any other failure.
    Other(SendError),
}

impl Http2Request {
    /// Converts a request for a node, whose URI is a path.
    pub(super) fn to_node(request: &Request<Upload>) -> Self {
        let mut head = Request::new(());
        *head.method_mut() = request.method().clone();
        *head.uri_mut() = request.uri().clone();
        *head.headers_mut() = request.headers().clone();
        for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
            head.headers_mut().remove(name);
        }
        let body = BodySender::new(request.body().clone());
        Self { head, body }
    }

    /// Converts a request for an origin, for which `Host` becomes part of the URI (RFC 9113 §8.3.1).
    pub(super) fn to_origin(
        request: &Request<Upload>,
        to: &Destination,
        tenant: Tenant,
    ) -> Result<Self, SendError> {
        let Self { mut head, mut body } = Self::to_node(request);
        body.sends_trailers = tenant != Tenant::Anyone;
        let mut uri = std::mem::take(head.uri_mut()).into_parts();
        uri.scheme = Some(if to.is_tls {
            Scheme::HTTPS
        } else {
            Scheme::HTTP
        });
        let host = head.headers_mut().remove(header::HOST);
        let host = host
            .as_ref()
            .map_or(to.address.as_bytes(), |host| host.as_bytes());
        uri.authority = host.try_into().ok();
        *head.uri_mut() = Uri::from_parts(uri)
            .map_err(|error| SendError::new(Fault::Connect, format!("invalid Host: {error}")))?;
        *head.version_mut() = Version::HTTP_2;
        Ok(Self { head, body })
    }
}

impl Connection {
    /// Starts HTTP/2 on a `stream` from `opener`, with this initial flow-control `window`. For an origin, it waits for
    /// the settings, which prove that the origin has HTTP/2. The caller sets the deadline.
    pub(super) async fn open(
        stream: BoxStream,
        opener: &Opener,
        window: u32,
    ) -> Result<Self, SendError> {
        let is_to_node = opener.links.is_some();
        let fault = if is_to_node {
            Fault::ClosedEarly
        } else {
            Fault::NoHttp2
        };
        let failed = |error: h2::Error| {
            let tls_fault = error
                .get_io()
                .and_then(|error| Fault::from_tls_error(error));
            SendError::new(tls_fault.unwrap_or(fault), error_chain(&error))
        };
        let mut builder = h2::client::Builder::new();
        builder
            .initial_max_send_streams(if is_to_node { STREAMS_MAX } else { 0 })
            .initial_window_size(window)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .max_send_buffer_size(UNSENT_BYTES_MAX)
            .enable_push(false)
            // Frames of a cancelled response keep arriving for a while. That is not misbehaviour by the server.
            .max_local_error_reset_streams(None);
        let (stream, counter) = CountingStream::new(stream);
        let (sender, mut connection) = builder.handshake(stream).await.map_err(failed)?;
        poll_fn(|cx| match Pin::new(&mut connection).poll(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(failed(error))),
            Poll::Ready(Ok(())) => Poll::Ready(Err(SendError::new(fault, "connection closed"))),
            Poll::Pending if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        })
        .await?;
        let liveness = Arc::new(Liveness::new(counter));
        tokio::spawn(liveness.clone().run(connection, window, opener.limits));
        Ok(Self {
            sender,
            liveness,
            is_to_node,
            window,
            windows: opener.windows.clone(),
            has_responded: AtomicBool::new(false),
            counts: Arc::default(),
        })
    }

    /// Returns the number of concurrent requests that the connection can carry.
    pub(super) fn streams_max(&self) -> usize {
        self.sender.current_max_send_streams().min(STREAMS_MAX)
    }

    /// Checks whether the connection will take no more requests.
    pub(super) fn is_retired(&self) -> bool {
        self.liveness.is_retired()
            || !self.is_to_node && self.counts.cancelled.load(Relaxed) >= CANCELLED_MAX
    }

    /// Checks whether a reply is overdue, so that the connection should get no request for now.
    pub(super) fn is_stalled(&self) -> bool {
        self.liveness.is_stalled()
    }

    pub(super) fn has_responded(&self) -> bool {
        self.has_responded.load(Relaxed)
    }

    /// Returns the number of large responses in progress.
    pub(super) fn large_responses(&self) -> usize {
        self.counts.large.load(Relaxed)
    }

    /// Checks whether the origin may be holding much of a response for this connection. Node.js then refuses all new
    /// streams.
    pub(super) fn is_backlogged(&self) -> bool {
        !self.is_to_node
            && (self.large_responses() > 0 || self.sender.unreleased_bytes() >= UNREAD_BYTES_MAX)
    }

    /// Sends `request` until the response headers arrive. A task then sends the rest of its body. Both directions hold
    /// the `permit`.
    pub(super) async fn exchange(
        &self,
        request: &mut Http2Request,
        permit: OwnedSemaphorePermit,
        timeouts: RequestTimeouts,
    ) -> Result<TimedResponse, Failure> {
        let was_used = self.has_responded();
        let Http2Request { head, body } = request;
        let sent = self
            .sender
            .clone()
            .send_request(head.clone(), body.is_done());
        let (mut response, mut stream) = sent.map_err(|error| {
            let has_closed = error.is_io() || error.is_go_away();
            self.failure(&error, has_closed, was_used)
        })?;
        let permit = Arc::new(permit);
        let slot = StreamSlot::new(permit.clone(), self.counts.clone());
        let upload = body.upload().clone();
        let receiving = poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = body.poll_send(&mut stream, cx) {
                return Poll::Ready(Err(SendError::new(
                    Fault::RequestBody,
                    error_chain(&*error),
                )));
            }
            while let Some(Ok(interim)) = ready!(response.poll_informational(cx)) {
                upload.receive_interim(interim.status(), interim.headers());
            }
            Pin::new(&mut response).poll(cx).map(Ok)
        });
        let received = tokio::select! {
            biased;
            received = pin!(receiving) => received.map_err(Failure::Other)?,
            () = upload.wait_for_timeout(Instant::now(), timeouts.head) => {
                return Err(Failure::Other(timeouts.response_timeout_error()));
            }
        };
        let response = match received {
            Ok(response) => response,
            Err(error) => return self.after_error(&error, request, was_used),
        };
        self.has_responded.store(true, Relaxed);
        let withheld = upload.withhold();
        let sending = body.finish(stream, &permit);
        let (head, stream) = response.into_parts();
        let window = self.windows.window(self.window);
        let body = Http2Body::new(stream, &head.headers, window, sending, slot);
        Ok(TimedResponse {
            response: Response::from_parts(head, IncomingBody::Http2(Box::new(body))),
            round_trip: None,
            withheld,
        })
    }

    /// Returns the result of a request whose stream has failed before the response.
    fn after_error(
        &self,
        error: &h2::Error,
        request: &mut Http2Request,
        was_used: bool,
    ) -> Result<TimedResponse, Failure> {
        let is_unprocessed = error.is_remote()
            && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM));
        if is_unprocessed {
            self.liveness.retire();
        }
        let is_call = grpc::is_native(request.head.headers());
        let Some(headers) = grpc::reset_trailers(error).filter(|_| is_call) else {
            return Err(self.failure(error, is_unprocessed && request.body.rewind(), was_used));
        };
        let mut response = Response::new(IncomingBody::Whole(Bytes::new()));
        *response.headers_mut() = grpc::with_media_type(headers);
        Ok(TimedResponse {
            response,
            round_trip: None,
            withheld: None,
        })
    }

    fn failure(&self, error: &h2::Error, can_repeat: bool, was_used: bool) -> Failure {
        let is_overloaded = error.reason() == Some(Reason::ENHANCE_YOUR_CALM);
        let is_connection_error = error.is_io() || error.is_go_away() || is_overloaded;
        if is_connection_error {
            self.liveness.retire();
        }
        let fault = if error.is_io() || error.is_remote() {
            Fault::ClosedEarly
        } else {
            Fault::InvalidHttp
        };
        let error = SendError {
            reused: was_used && is_connection_error,
            ..SendError::new(fault, error_chain(error))
        };
        if can_repeat {
            Failure::Unprocessed(error)
        } else {
            Failure::Other(error)
        }
    }
}
