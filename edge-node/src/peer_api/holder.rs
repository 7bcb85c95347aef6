//! Serving this node's objects to its peers: whole objects, and single pieces of objects that are still arriving.

use std::sync::Arc;

use bytes::Bytes;
use cache::{entry::Entry, tiers::body_reader::BodyReader};
use fetch::SwarmBody;
use http::{HeaderMap, Response, StatusCode, header};
use object::{
    key::Key,
    manifest::{Manifest, PieceHash, author::Author, run_hash},
};
use tokio::time::timeout;
use upstream::{
    peers::{self, WantedPieces},
    shield::protocol,
};
use wire::timeouts;

use super::{PeerApi, PeerBody, Transfer, empty_response, pieces, upload_limits::Upload};

impl PeerApi {
    pub(super) async fn serve_object(&self, key: Key, headers: &HeaderMap) -> Response<PeerBody> {
        let cache = &self.cache;
        let service = &self.service;
        let refuse = |reason, status| self.refuse(reason, status);
        let Some(wanted) = peers::wanted_pieces(headers) else {
            return empty_response(StatusCode::BAD_REQUEST);
        };
        if service.takedowns().is_taken_down(headers, None) {
            return refuse("taken-down", StatusCode::NOT_FOUND);
        }
        if let Some(hash) = wanted.hash
            && wanted.pieces.len() == 1
            && let Some((_, growing)) = cache.growing_entry(key)
        {
            let index = wanted.pieces.start;
            let body = SwarmBody::Growing(growing, cache.clone());
            if body.has(index, hash) || !self.has_stored(key, headers, &wanted).await {
                return self.serve_piece(&body, index, hash).await;
            }
        }
        let Some(upload) = self.uploads.begin() else {
            return refuse("busy", StatusCode::SERVICE_UNAVAILABLE);
        };
        let Some(stored) = cache.read_with_timeout(cache.stored(key, headers)).await else {
            return refuse("busy", StatusCode::SERVICE_UNAVAILABLE);
        };
        let Some(entry) = stored else {
            // The cache digest lists the URL regardless of which variants are stored.
            let has_others = cache.has_page(key);
            let reason = if has_others { "other" } else { "miss" };
            return refuse(reason, StatusCode::NOT_FOUND);
        };
        if service.takedowns().is_taken_down(headers, Some(&entry)) {
            return refuse("taken-down", StatusCode::NOT_FOUND);
        }
        if self.is_stale(key, &entry, wanted.hash.is_some(), headers) {
            return refuse("stale", StatusCode::NOT_FOUND);
        }
        self.serve_stored(key, &entry, &wanted, headers, upload)
            .await
    }

    /// Returns the author to put into the manifest for a request with the headers `headers`. If this node fetched the
    /// object, it signs it on the first request and stores the signature with it.
    fn author_of(
        &self,
        key: Key,
        entry: &Entry,
        manifest: &Manifest,
        headers: &HeaderMap,
    ) -> Result<Option<Arc<Author>>, &'static str> {
        let peers = self.service.peers();
        let stored_author = entry.head.author.as_ref();
        if !(peers.can_sign() && headers.contains_key(peers::AUTHORS_HEADER)) {
            return Ok(None);
        }
        let Some(author) = peers.author_to_send(key, manifest, stored_author) else {
            // The object arrived without a signature, so no peer would trust it. Stop advertising it.
            self.cache.digest().remove(key);
            return Err("stale");
        };
        if stored_author.is_none_or(|stored_author| !Arc::ptr_eq(stored_author, &author)) {
            self.cache.cache_author(entry, author.clone());
        }
        Ok(Some(author))
    }

    /// Checks whether the cache has the requested pieces. They may belong to an older version of an object that is
    /// being fetched again.
    async fn has_stored(&self, key: Key, headers: &HeaderMap, wanted: &WantedPieces) -> bool {
        let cache = &self.cache;
        if !cache.store().contains(key) {
            return false;
        }
        let stored = cache
            .read_with_timeout(cache.stored(key, headers))
            .await
            .flatten();
        stored.is_some_and(|entry| pieces::select(&entry, wanted, |_| Ok(None)).is_ok())
    }

    /// Serves the requested pieces of a stored object.
    async fn serve_stored(
        &self,
        key: Key,
        entry: &Entry,
        wanted: &WantedPieces,
        headers: &HeaderMap,
        mut upload: Upload,
    ) -> Response<PeerBody> {
        let cache = &self.cache;
        let metrics = &self.metrics;
        let sign = |manifest: &Manifest| self.author_of(key, entry, manifest, headers);
        let (head, range) = match pieces::select(entry, wanted, sign) {
            Ok(pieces) => pieces,
            Err(reason) => return self.refuse(reason, StatusCode::NOT_FOUND),
        };
        let length = head.len() as u64 + range.end - range.start;
        upload.add_backlog(length);
        let reading = if range.is_empty() {
            // The peer wants only the manifest, or the object has no such pieces.
            Ok(BodyReader::Whole(Bytes::new()))
        } else {
            entry.open(range, cache)
        };
        let Ok(reading) = reading else {
            cache.forget(entry.key).await;
            return self.refuse("miss", StatusCode::NOT_FOUND);
        };
        metrics.count_peer_response("object");
        let transfer = Transfer::new(metrics.clone(), upload, head);
        let mut response = response_with_length(length, PeerBody::Object(Some(reading), transfer));
        let age = entry.head.freshness.age(self.clock.unix_ms());
        peers::set_age(response.headers_mut(), age);
        response
    }

    /// Checks whether a stored object must not be served to a peer. A stale or purged object is also removed from the
    /// digest.
    fn is_stale(&self, key: Key, entry: &Entry, by_hash: bool, headers: &HeaderMap) -> bool {
        let cache = &self.cache;
        let head = &entry.head;
        let now_ms = self.clock.unix_ms();
        // Freshness is not checked for pieces requested by hash: the peer decides that from its own manifest.
        let is_old = !by_hash
            && (head.freshness.no_cache
                || !head.freshness.is_fresh(now_ms)
                || cache.doubts(now_ms).cover(head.fetched_at, false));
        if !is_old && !by_hash && self.may_have_missed_purges(headers) {
            // Keep the object in the digest: it is usable again once this node reaches a control plane.
            return true;
        }
        let slice = protocol::parse_slice(headers);
        let is_stale = is_old
            || slice.is_some_and(|slice| cache.predates_invalidation(slice.whole, head.fetched_at))
            || !by_hash && self.is_purged(headers, entry);
        if is_stale {
            cache.digest().remove(key);
        }
        is_stale
    }

    /// Serves piece `index` of a body that is still arriving, if the piece matches the
    /// hash that the peer requested ([`run_hash`]).
    async fn serve_piece(
        &self,
        body: &SwarmBody,
        index: u32,
        run: PieceHash,
    ) -> Response<PeerBody> {
        let wait_max = timeouts::PIECE_READ.get();
        match timeout(wait_max, body.piece_hash(index)).await {
            Ok(Ok(hash)) if run_hash([&hash]) == run => {}
            Ok(Ok(_)) => return self.refuse("other", StatusCode::NOT_FOUND),
            Ok(Err(_)) => return self.refuse("miss", StatusCode::NOT_FOUND),
            Err(_) => return self.refuse("not-yet", StatusCode::NOT_FOUND),
        }
        let Some(mut upload) = self.uploads.begin() else {
            return self.refuse("busy", StatusCode::SERVICE_UNAVAILABLE);
        };
        let Ok(Ok(bytes)) = timeout(wait_max, body.read_piece(index)).await else {
            return self.refuse("miss", StatusCode::NOT_FOUND);
        };
        let length = bytes.len() as u64;
        upload.add_backlog(length);
        self.metrics.count_peer_response("piece");
        let transfer = Transfer::new(self.metrics.clone(), upload, bytes);
        response_with_length(length, PeerBody::Object(None, transfer))
    }
}

/// Builds a response with `Content-Length`. The peer can then read a small body in one go and reuse the connection
/// immediately.
fn response_with_length(length: u64, body: PeerBody) -> Response<PeerBody> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, length.into());
    response
}
