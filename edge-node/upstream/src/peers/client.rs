//! The client that sends signed requests to peers.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use link::auth::Signer;
use membership::node::{NodeId, NodeInfo};
use object::key::Key;
use runtime::{clock::Clock, net::BoxStream};
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use wire::timeouts;

use super::{PeerError, Peers, headers::is_impersonal, health::Health};
use crate::http_client::{self, Pool, RequestTimeouts, Reuse, TimedResponse};

/// Timeout for a whole document.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that sends requests to peers, signed as this node.
#[derive(Clone)]
pub(crate) struct PeerClient {
    pub(crate) pool: Pool,
    pub(crate) signer: Signer,
    /// The clock for the timestamps in request signatures.
    pub(crate) clock: Clock,
    /// The health of all peers, including their round-trip times.
    pub(crate) health: Arc<Health>,
    /// Whether peers may get visitors' headers beyond the [impersonal](is_impersonal) ones.
    pub(crate) shares_headers: bool,
}

impl PeerClient {
    /// Returns the timeouts for requests to `to`.
    pub(crate) fn timeouts(&self, to: &NodeId) -> RequestTimeouts {
        RequestTimeouts {
            connect: timeouts::connect(self.health.round_trip_ms(to)),
            head: timeouts::HEAD.get(),
        }
    }

    /// Builds a signed `GET` of `path_and_query` for the node `to`, which listens at `addr`.
    pub(crate) fn request(
        &self,
        to: &NodeId,
        addr: &str,
        path_and_query: &str,
        headers: HeaderMap,
    ) -> Result<http::Request<http_client::Body>, PeerError> {
        self.request_with(Method::GET, to, addr, path_and_query, headers)
    }

    /// Builds a signed request like [`Self::request`], with this method. The caller adds the body.
    pub(crate) fn request_with(
        &self,
        method: Method,
        to: &NodeId,
        addr: &str,
        path_and_query: &str,
        mut headers: HeaderMap,
    ) -> Result<http::Request<http_client::Body>, PeerError> {
        if !self.shares_headers {
            let is_sent =
                |name: &HeaderName| name.as_str().starts_with("cdn-") || is_impersonal(name);
            let sent = headers.iter().filter(|(name, _)| is_sent(name));
            let sent = sent.map(|(name, value)| (name.clone(), value.clone()));
            headers = sent.collect();
        }
        let unusable =
            |e: String| PeerError::Connect(http_client::Fault::Connect, format!("{addr:?}: {e}"));
        let mut request = http_client::get(&format!("http://{addr}{path_and_query}"), headers)
            .map_err(|e| unusable(e.to_string()))?;
        for (name, value) in
            self.signer
                .sign(to, method.as_str(), path_and_query, self.clock.unix_ms())
        {
            let value = HeaderValue::try_from(value).map_err(|e| unusable(e.to_string()))?;
            request
                .headers_mut()
                .insert(HeaderName::from_static(name), value);
        }
        *request.method_mut() = method;
        Ok(request)
    }

    /// Sends a request without a body, with the timeouts for a peer whose round-trip time is unknown.
    pub(super) async fn send(
        &self,
        to: &NodeId,
        addr: &str,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<TimedResponse, PeerError> {
        let timeouts = RequestTimeouts {
            connect: timeouts::CONNECT_MAX.get(),
            head: timeouts::HEAD.get(),
        };
        let request = || self.request(to, addr, path, headers.clone());
        self.pool.send_with_retry(request, timeouts).await
    }
}

impl Peers {
    /// Fetches a JSON document of at most `bytes_max` from a node.
    ///
    /// # Errors
    ///
    /// The node is unreachable, or has no such document.
    pub async fn fetch_json<T: DeserializeOwned>(
        &self,
        node: &NodeInfo,
        path: &str,
        bytes_max: usize,
    ) -> Result<T, PeerError> {
        let client = self.client()?;
        let request = || client.request(&node.id, &node.peer, path, HeaderMap::new());
        let deadline = Instant::now() + DOCUMENT_TIMEOUT;
        let document = client
            .pool
            .document(request, client.timeouts(&node.id), bytes_max, deadline)
            .await?;
        match document.head.status {
            StatusCode::OK => serde_json::from_slice(&document.body)
                .map_err(|error| PeerError::InvalidResponse(error.to_string())),
            other => Err(PeerError::InvalidResponse(format!("status {other}"))),
        }
    }

    /// Opens a connection for a session through the connectors that `node` has for the tunnel `name`.
    ///
    /// # Errors
    ///
    /// The peer is unreachable, or has no connector.
    pub async fn open_tunnel(&self, node: &NodeInfo, name: &str) -> Result<BoxStream, PeerError> {
        let path = format!("{}/{name}", wire::TUNNEL);
        self.upgrade(node, &path, tls::tunnel::PROTOCOL).await
    }

    /// Opens a connection to `node`, and upgrades it to `protocol`.
    pub(super) async fn upgrade(
        &self,
        node: &NodeInfo,
        path: &str,
        protocol: &'static str,
    ) -> Result<BoxStream, PeerError> {
        let client = self.client()?;
        let mut request = client.request(&node.id, self.address(node), path, HeaderMap::new())?;
        let upgrade = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
        (request.headers_mut())
            .extend(upgrade.map(|(name, value)| (name, HeaderValue::from_static(value))));
        let sending = client
            .pool
            .send(request, client.timeouts(&node.id), Reuse::Never);
        let response = sending.await?.response;
        let status = response.status();
        match hyper::upgrade::on(response).await {
            Ok(upgraded) => Ok(Box::new(TokioIo::new(upgraded))),
            Err(_) => Err(PeerError::InvalidResponse(format!("status {status}"))),
        }
    }

    /// Notifies a node that `key` is popular near it. `url_headers` are the headers that identify the URL. No request
    /// waits for this, so the result does not affect the peer's health.
    ///
    /// # Errors
    ///
    /// The peer declines, or is unreachable.
    pub async fn offer(
        &self,
        to: &NodeId,
        addr: &str,
        key: Key,
        url_headers: &HeaderMap,
    ) -> Result<(), PeerError> {
        let path = format!("{}/{key}", wire::OFFER);
        let response = self.client()?.send(to, addr, &path, url_headers).await?;
        match response.response.status() {
            StatusCode::ACCEPTED => Ok(()),
            StatusCode::SERVICE_UNAVAILABLE => Err(PeerError::Busy),
            other => Err(PeerError::InvalidResponse(format!("status {other}"))),
        }
    }

    /// Notifies a node that a client's request has changed the object `key` at its origin.
    ///
    /// # Errors
    ///
    /// The node could not be notified.
    pub async fn notify_changed(&self, to: &NodeId, addr: &str, key: Key) -> Result<(), PeerError> {
        let path = format!("{}/{key}", wire::CHANGED);
        let client = self.client()?;
        let response = client.send(to, addr, &path, &HeaderMap::new()).await;
        if response.as_ref().is_err_and(PeerError::is_unresponsive) {
            self.start_probe(to, Duration::ZERO);
        }
        match response?.response.status() {
            StatusCode::NO_CONTENT => Ok(()),
            other => Err(PeerError::InvalidResponse(format!("status {other}"))),
        }
    }
}
