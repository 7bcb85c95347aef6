//! The `hold` protocol, by which an edge gets an object from a peer: first its manifest, then its pieces. Each piece is
//! verified before it is used.
//!
//! On the wire: `GET /v1/hold/{key}` with the headers that select a variant and `cdn-pieces: A-B`, the first and the
//! last piece wanted; all of them when absent. The responses are:
//!
//! - 200 with the age in `age` and `cdn-age-ms`. The body is a length (u32, little-endian), that many bytes of manifest
//!   and author, and then those of the wanted pieces that exist. The author is included only if the request has
//!   `cdn-authors: 1`. Nodes of the first preview release neither send that header nor support authors.
//! - 404 with `cdn-answer: miss`, `stale`, `other` (other variants only) or `taken-down`.
//! - 429 or 503 when busy.
//!
//! A node that already has the manifest adds `cdn-pieces-hash`, the [`run_hash`](object::manifest::run_hash)
//! of the wanted pieces. The response then contains only their bytes, whatever the version and age of the peer's
//! object; or it is a 404 with `cdn-answer: other` if the peer's pieces differ.
//!
//! A single piece can be requested while the peer is still receiving the object. If the piece has not arrived, the peer
//! waits briefly for it, and then responds with `cdn-answer: not-yet`.

use std::{ops::Range, time::Duration};

use bytes::Buf as _;
use http::{HeaderMap, HeaderValue, StatusCode};
use membership::node::NodeId;
use object::{
    key::Key,
    manifest::{MANIFEST_BYTES_MAX, Manifest, author::Author},
};
use runtime::timer::timeout_excluding_stalls;
use tokio::time::Instant;
use wire::timeouts;

use super::{
    PeerClient, PeerError,
    headers::{AUTHORS_HEADER, PIECES_HASH_HEADER, RESULT_HEADER, age_of, piece_request_headers},
    pieces::{BodyReader, PieceRun, PieceStream},
};
use crate::http_client::RequestTimeouts;

/// An object from a peer.
#[derive(Debug)]
pub struct PeerObject {
    /// The object's manifest.
    pub manifest: Manifest,
    /// The object's author. `None`: only the peer vouches for the object, see [`authors`](super::authors).
    pub author: Option<Author>,
    /// An upper bound on the object's age: the age that the peer reported plus the response time (RFC 9111 §4.2.3).
    pub age: Duration,
    /// The pieces that were requested.
    pub pieces: PieceStream,
}

impl PeerClient {
    /// Requests the object `key` from `to`, which listens at `addr`: its manifest, and the pieces in `wanted` that
    /// exist. Omits headers that identify the client ([`may_reach_peers`](super::headers::may_reach_peers)). Also
    /// returns the time to the response headers, as in [`TimedResponse`](crate::http_client::TimedResponse). The caller
    /// verifies the author.
    ///
    /// # Errors
    ///
    /// The peer does not have the object, or failed before the manifest arrived.
    pub(super) async fn fetch_object(
        &self,
        to: &NodeId,
        addr: &str,
        key: Key,
        headers: &HeaderMap,
        wanted: Range<u32>,
    ) -> Result<(PeerObject, Option<Duration>), PeerError> {
        let sent_at = Instant::now();
        let mut headers = piece_request_headers(headers, &wanted);
        headers.insert(AUTHORS_HEADER, HeaderValue::from_static("1"));
        let exchange = self.exchange(to, addr, key, headers, self.timeouts(to));
        let (head, mut bytes, round_trip) = exchange.await?;
        let age =
            age_of(&head).ok_or_else(|| PeerError::InvalidResponse("missing Age header".into()))?;
        let reading = read_manifest(&mut bytes);
        let manifest = timeout_excluding_stalls(timeouts::HEAD.get(), reading).await;
        let (manifest, author) = manifest.unwrap_or(Err(PeerError::Timeout))?;
        let pieces = PieceRun::of(&manifest, wanted).into_stream(bytes);
        let object = PeerObject {
            manifest,
            author,
            age: age + sent_at.elapsed(),
            pieces,
        };
        Ok((object, round_trip))
    }

    /// Requests just these pieces of `key` from `to`.
    ///
    /// # Errors
    ///
    /// The peer does not have the pieces, or failed before the first one.
    pub(super) async fn fetch_pieces(
        &self,
        to: &NodeId,
        addr: &str,
        key: Key,
        headers: &HeaderMap,
        run: PieceRun,
    ) -> Result<PieceStream, PeerError> {
        let count = u32::try_from(run.expected.len()).unwrap_or(u32::MAX);
        let mut headers =
            piece_request_headers(headers, &(run.first..run.first.saturating_add(count)));
        let hash = blake3::Hash::from_bytes(run.hash()).to_hex();
        headers.insert(
            PIECES_HASH_HEADER,
            HeaderValue::from_str(&hash).expect("hex digits are a valid header value"),
        );
        // On a link saturated with other pieces, each step of a handshake queues behind them. A probe detects a dead
        // peer sooner.
        let mut limits = self.timeouts(to);
        limits.connect = limits.head;
        let exchange = self.exchange(to, addr, key, headers, limits);
        let (_, bytes, _) = exchange.await?;
        Ok(run.into_stream(bytes))
    }

    /// Sends a request, and returns the headers, body stream and round-trip time of the response if its status is 200.
    async fn exchange(
        &self,
        to: &NodeId,
        addr: &str,
        key: Key,
        headers: HeaderMap,
        timeouts: RequestTimeouts,
    ) -> Result<(HeaderMap, BodyReader, Option<Duration>), PeerError> {
        let path = format!("{}/{key}", wire::HOLD);
        // Sign each attempt again: a peer that has seen the first one would reject a copy as a replay.
        let request = || self.request(to, addr, &path, headers.clone());
        let response = self.pool.send_with_retry(request, timeouts).await?;
        let (head, incoming) = response.response.into_parts();
        let reason = head.headers.get(RESULT_HEADER).map(HeaderValue::as_bytes);
        match (head.status, reason) {
            (StatusCode::OK, _) => {}
            (StatusCode::NOT_FOUND, Some(b"stale")) => return Err(PeerError::Stale),
            (StatusCode::NOT_FOUND, Some(b"other")) => return Err(PeerError::OtherVersion),
            (StatusCode::NOT_FOUND, Some(b"taken-down")) => return Err(PeerError::TakenDown),
            (StatusCode::NOT_FOUND, Some(b"not-yet")) => return Err(PeerError::NotYet),
            (StatusCode::NOT_FOUND, _) => return Err(PeerError::Miss),
            (other, _) => return Err(PeerError::from_status(other)),
        }
        let body = BodyReader::new(incoming);
        Ok((head.headers, body, response.round_trip))
    }
}

async fn read_manifest(bytes: &mut BodyReader) -> Result<(Manifest, Option<Author>), PeerError> {
    let length = bytes.take(size_of::<u32>()).await?.get_u32_le() as usize;
    if length > MANIFEST_BYTES_MAX {
        return Err(PeerError::InvalidResponse(format!(
            "manifest too large ({length} bytes)"
        )));
    }
    let encoded = bytes.take(length).await?;
    Manifest::decode_signed(&encoded).map_err(|e| PeerError::InvalidResponse(e.to_string()))
}

#[cfg(test)]
mod tests;
