//! Signed requests to the edges' peer API: site announcements, purges, batches of URLs to fetch, and queries.

pub(crate) mod query;

use std::{sync::Arc, time::Duration};

use api_client::{Connection, read_body};
use bytes::Bytes;
use hyper::{Request, Response, StatusCode, body::Incoming, header, http::request};
use link::{
    LinkPeer, Links,
    auth::{self, Signer},
};
use membership::node::NodeId;
use runtime::{clock::Clock, net::Net};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use wire::ErrorResponse;

/// Maximum size of an error response that is read for its reason.
const ERROR_BYTES_MAX: usize = 16 << 10;
/// Maximum number of characters shown from an error response's reason.
const REASON_CHARS_MAX: usize = 300;

/// A client for requests to edges. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct EdgeClient {
    pub net: Arc<dyn Net>,
    pub signer: Signer,
    /// The clock for signature timestamps.
    pub clock: Clock,
    /// The links to the edges.
    pub links: Links,
}

/// A connection to the peer listener of one edge. Dropping it closes it.
pub(crate) struct EdgeConnection {
    pub address: String,
    is_plain: bool,
    http: Connection,
}

impl EdgeClient {
    /// Connects to the peer listener at `address`, with the timeout `connect_timeout`.
    pub(crate) async fn connect(
        &self,
        address: &str,
        connect_timeout: Duration,
    ) -> Result<EdgeConnection, String> {
        self.connect_to(address, None, connect_timeout).await
    }

    /// Connects to `address`, and verifies that the node there is `peer`. Used for data that no other node may read.
    ///
    /// Without a `peer`, it accepts any member of the cluster, as [`Self::connect`] does.
    pub(crate) async fn connect_to(
        &self,
        address: &str,
        peer: Option<&LinkPeer>,
        connect_timeout: Duration,
    ) -> Result<EdgeConnection, String> {
        let is_plain = || peer.is_none() && self.links.is_plain(address);
        let was_plain = is_plain();
        let linked = async {
            match peer {
                Some(peer) => {
                    let stream = self.net.connect(address).await?;
                    self.links.secure_to(stream, address, peer).await
                }
                None => self.links.open(&*self.net, address).await,
            }
        };
        let stream = timeout(connect_timeout, linked)
            .await
            .map_err(|_| format!("connecting to {address} timed out after {connect_timeout:?}"))?
            .map_err(|error| format!("{address} cannot be reached: {error}"))?;
        let http = Connection::new(stream)
            .await
            .map_err(|error| format!("{address}: {error}"))?;
        Ok(EdgeConnection {
            address: address.to_owned(),
            // Check for TLS support both before and after connecting: gossip may only briefly have shown a node without
            // TLS at this address.
            is_plain: was_plain || is_plain(),
            http,
        })
    }

    /// Checks whether a connection can be reused: it goes to `address`, and uses TLS if the node there supports it.
    pub(crate) fn is_current(&self, connection: &EdgeConnection, address: &str) -> bool {
        connection.address == address
            && (!connection.is_plain || self.links.is_plain(&connection.address))
    }

    /// Sends a GET request for `target`, a path with its query, to `node`.
    pub(crate) async fn get(
        &self,
        connection: &mut EdgeConnection,
        node: &NodeId,
        target: &str,
    ) -> Result<Response<Incoming>, String> {
        let request = Request::get(target);
        self.send(connection, node, "GET", target, request, Bytes::new())
            .await
    }

    /// Posts JSON to `path` at `node`, and returns the body of a 200 response. An error includes the node's reason.
    pub(crate) async fn post(
        &self,
        connection: &mut EdgeConnection,
        node: &NodeId,
        path: &str,
        json: Bytes,
    ) -> Result<Incoming, String> {
        let response = self.post_raw(connection, node, path, json).await?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response.into_body());
        }
        let body = read_body(response.into_body(), ERROR_BYTES_MAX).await;
        // If the body cannot be read, report just the status.
        let body = body.unwrap_or_default();
        Err(describe_error(&connection.address, status, &body))
    }

    /// Posts JSON to `path` at `node`, and parses a JSON response of at most `bytes_max` bytes.
    pub(crate) async fn post_json<T: DeserializeOwned>(
        &self,
        connection: &mut EdgeConnection,
        node: &NodeId,
        path: &str,
        json: Bytes,
        bytes_max: usize,
    ) -> Result<T, String> {
        let body = self.post(connection, node, path, json).await?;
        let body = read_body(body, bytes_max).await;
        let at = &connection.address;
        let body = body.map_err(|error| format!("{at}: cannot read the response: {error}"))?;
        serde_json::from_slice(&body)
            .map_err(|error| format!("invalid response from {at}: {error}"))
    }

    /// Posts JSON to `path` at `node`, and returns the response, whatever its status.
    pub(crate) async fn post_raw(
        &self,
        connection: &mut EdgeConnection,
        node: &NodeId,
        path: &str,
        json: Bytes,
    ) -> Result<Response<Incoming>, String> {
        let target = format!("{path}?{}", auth::body_parameter(&json));
        let request = Request::post(&target).header(header::CONTENT_TYPE, "application/json");
        self.send(connection, node, "POST", &target, request, json)
            .await
    }

    async fn send(
        &self,
        connection: &mut EdgeConnection,
        node: &NodeId,
        method: &str,
        target: &str,
        mut request: request::Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, String> {
        let at = &connection.address;
        let failed = |error: hyper::Error| {
            if error.is_incomplete_message() {
                // A node closes the connection without a response if it rejects the signature.
                format!(
                    "{at} closed the connection: does it have another secret, or a wrong clock?"
                )
            } else {
                format!("{at}: {error}")
            }
        };
        request = request.header(header::HOST, at);
        let signature = self.signer.sign(node, method, target, self.clock.unix_ms());
        for (name, value) in signature {
            request = request.header(name, value);
        }
        let request = request
            .body(body)
            .map_err(|error| format!("{at}: {error}"))?;
        connection.http.send(request).await.map_err(failed)
    }
}

impl EdgeConnection {
    /// Checks whether the connection can still send requests.
    pub(crate) fn is_open(&self) -> bool {
        self.http.is_open()
    }

    /// Waits until the connection has ended.
    pub(crate) async fn ended(&mut self) {
        self.http.ended().await;
    }
}

/// Describes why the node at `at` refused a request. Any member could have sent the message, so it is truncated and
/// stripped of control characters.
fn describe_error(at: &str, status: StatusCode, body: &[u8]) -> String {
    let message: Option<ErrorResponse> = serde_json::from_slice(body).ok();
    let message = message.map_or_else(String::new, |message| message.error);
    let printable = message
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c });
    let reason: String = printable.take(REASON_CHARS_MAX).collect();
    match (status, reason.is_empty()) {
        (StatusCode::SERVICE_UNAVAILABLE, true) => "is overloaded".to_owned(),
        (StatusCode::SERVICE_UNAVAILABLE, false) => reason,
        (_, true) => format!("{at} responded with {status}: is it an older version?"),
        (_, false) => format!("{at} responded with {status}: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_the_reason_that_the_node_gives() {
        let busy = StatusCode::SERVICE_UNAVAILABLE;
        let long = "x".repeat(1_000);
        let short = "x".repeat(REASON_CHARS_MAX);
        for (status, message, expected) in [
            (busy, None, "is overloaded"),
            (
                busy,
                Some("purges could not be written: No space left on device"),
                "purges could not be written: No space left on device",
            ),
            (busy, Some("red\u{1b}[31m\nline"), "red [31m line"),
            (busy, Some(&*long), &*short),
            (
                StatusCode::NOT_FOUND,
                None,
                "a:1 responded with 404 Not Found: is it an older version?",
            ),
            (
                StatusCode::FORBIDDEN,
                Some("only control planes purge"),
                "a:1 responded with 403 Forbidden: only control planes purge",
            ),
        ] {
            let response = message.map(|error| ErrorResponse {
                error: error.to_owned(),
                field: None,
                line: None,
            });
            let body =
                response.map_or_else(Vec::new, |response| serde_json::to_vec(&response).unwrap());
            assert_eq!(describe_error("a:1", status, &body), expected);
        }
    }
}
