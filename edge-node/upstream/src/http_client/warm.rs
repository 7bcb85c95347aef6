//! Warm connections: one HTTP/2 connection per distant node that is opened before it is needed. Padding opens its
//! congestion window, which BBR then keeps, so a request on it costs one round trip even after a long pause.

use std::time::Duration;

use futures_util::future::try_join_all;
use http::{Request, uri::PathAndQuery};
use http_body_util::BodyExt as _;

use super::{
    Body, Fault, Pool, RequestTimeouts, SendError, TimedResponse,
    connect::Destination,
    http2::{STREAMS_MAX, tenant::Tenant},
    shared::{PooledConnection, Stream},
    upload::track_upload,
};

/// Time limit for opening a warm connection and sending its padding.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// A stream on a warm connection, for one request.
pub(crate) struct WarmStream(Stream);

impl Pool {
    /// Keeps the warm connection to the node at `address` open. Returns `false` if it needs a new one.
    pub(crate) fn keep_warm(&self, address: &str) -> bool {
        let links = self.opener.links.as_ref();
        self.shared.keep_warm(address) || !links.is_some_and(|links| links.requires_tls(address))
    }

    /// Opens a warm connection, and makes it available once the `padding` requests have their responses.
    ///
    /// # Errors
    ///
    /// The connection or a request failed.
    pub(crate) async fn warm_up(&self, padding: [Request<Body>; 2]) -> Result<(), SendError> {
        let no_stream = || SendError::new(Fault::Connect, "no stream for the padding");
        let to = Destination::of(padding[0].uri()).ok_or_else(no_stream)?;
        let timeouts = RequestTimeouts {
            connect: WARM_UP_TIMEOUT,
            head: WARM_UP_TIMEOUT,
        };
        let window = self.opener.limits.stream_window();
        let mut connection = PooledConnection::open(&self.opener, &to, window, timeouts);
        let padding =
            padding.map(|request| (request, connection.join(Tenant::Anyone, STREAMS_MAX)));
        let exchanges = padding.map(|(request, pending)| async {
            let stream = pending.ok_or_else(no_stream)?.stream().await?;
            let mut body = WarmStream(stream)
                .send(request, timeouts)
                .await?
                .response
                .into_body();
            while let Some(Ok(_)) = body.frame().await {}
            Ok::<_, SendError>(())
        });
        let exchanged = tokio::time::timeout(WARM_UP_TIMEOUT, try_join_all(exchanges)).await;
        exchanged.map_err(|_| timeouts.response_timeout_error())??;
        self.shared.set_warm(&to.key, connection);
        Ok(())
    }

    /// Takes a stream on the warm connection to the node at `address`, if more than `reserved` are free.
    pub(crate) fn warm_stream(&self, address: &str, reserved: usize) -> Option<WarmStream> {
        self.shared.warm_stream(address, reserved).map(WarmStream)
    }
}

impl WarmStream {
    /// Sends `request`, which may have a body, and waits for the response headers.
    ///
    /// # Errors
    ///
    /// The request failed. The fault is [`Fault::Connect`] if it was not sent.
    pub(crate) async fn send(
        self,
        request: Request<Body>,
        timeouts: RequestTimeouts,
    ) -> Result<TimedResponse, SendError> {
        let (mut request, _) = track_upload(request);
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = path
            .unwrap_or_else(|| PathAndQuery::from_static("/"))
            .into();
        let sent = self.0.send_to_node(&request, timeouts).await;
        sent.unwrap_or_else(|| Err(SendError::new(Fault::Connect, "the link has closed")))
    }
}
