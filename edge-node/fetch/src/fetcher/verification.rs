//! Verifies a body from another node against its digest headers (RFC 9530, [`object::integrity`]) and its
//! author's signature.
//!
//! A body that does not match its digest is not the origin's object: the edge that fetched it either forged it or
//! missed the origin's error. The mismatch is counted and logged, and neither this body nor any copy on other nodes is
//! used. The object is fetched from the origin instead.

use bytes::Bytes;
use cache::{
    BodyWriter,
    entry::{Head, Provenance, growing::BodyError},
    policy::refusals::CacheRefusal,
    update_check,
};
use membership::node::NodeId;
use object::{
    integrity::{Check, DigestMismatch},
    manifest::{Manifest, author::Author},
    source_error::SourceError,
};
use tracing::warn;
use upstream::{Events as _, http_client::Fault, peers::PeerError};

use super::Fetcher;
use crate::request::SiteRequest;

impl Fetcher {
    /// Checks whether a complete `body` matches the digests in its headers, using `check`. `from` is its source.
    pub(crate) async fn matches_digest(
        &self,
        request: &SiteRequest,
        head: &Head,
        from: &Provenance,
        check: Box<Check>,
        body: &Bytes,
    ) -> bool {
        let check = update_check(check, vec![body.clone()]).await;
        let compared = check.map_or(Ok(()), |check| check.end());
        compared
            .map_err(|mismatch| self.report_digest_mismatch(request, head, from, mismatch))
            .is_ok()
    }

    /// Checks whether a written body matches the digests in its headers.
    ///
    /// # Errors
    ///
    /// Fails on a mismatch. Readers then do not get the end of the body.
    pub(crate) async fn verify_digest(
        &self,
        request: &SiteRequest,
        writing: &mut BodyWriter,
    ) -> Result<(), BodyError> {
        let Err(mismatch) = writing.finish_digest_check().await else {
            return Ok(());
        };
        let entry = writing.entry();
        self.report_digest_mismatch(request, &entry.head, &entry.from, mismatch);
        let cache = &self.services.cache;
        cache.outdate(request.object.key, self.services.now()).await;
        let from = &writing.entry().from;
        let fault = Fault::DigestMismatch;
        let detail = format!("{from} {fault}: {mismatch}");
        Err(BodyError::Source(SourceError::DigestMismatch(detail)))
    }

    /// Commits a body, unless it does not match the digests in its headers.
    pub(crate) async fn verify_and_commit(&self, request: &SiteRequest, mut writing: BodyWriter) {
        match self.verify_digest(request, &mut writing).await {
            Ok(()) => writing.commit().await,
            Err(error) => writing.fail(error),
        }
    }

    fn report_digest_mismatch(
        &self,
        request: &SiteRequest,
        head: &Head,
        from: &Provenance,
        mismatch: DigestMismatch,
    ) {
        let metrics = &self.services.metrics;
        metrics.body_digest_mismatch(from.source().label());
        let by = &head.fetched_by;
        let uri = &request.head.uri;
        let refusal = CacheRefusal::digest_mismatch(from, by, mismatch, self.services.now());
        self.refusals.record(request.object.key, refusal);
        if self.digest_mismatch_log.is_due(by.as_str()) {
            warn!(%uri, %from, fetched_by = %by, digest = %mismatch, "object does not match its digest header");
        }
    }

    /// Returns the author of a body forwarded by `shield`, if that author signed `manifest` (the shield's
    /// metadata plus the received pieces). Returns `None` if there is no author and the shield is not
    /// [required](upstream::peers::Peers::requires_signatures) to send one.
    ///
    /// # Errors
    ///
    /// [`PeerError::Forged`] if the body is not what the author signed; the shield is then ejected.
    /// [`PeerError::UnknownAuthor`] if no known node signed it.
    pub(crate) fn verify_author_from_shield(
        &self,
        request: &SiteRequest,
        shield: &NodeId,
        manifest: &Manifest,
        author: Option<Author>,
    ) -> Result<Option<Author>, PeerError> {
        let peers = &self.services.upstream.peers;
        let key = request.object.key;
        let verified =
            author.map(|author| peers.verify_author(shield, key, manifest, Some(author)));
        match verified {
            Some(Ok(Some(author))) => Ok(Some(author)),
            Some(Err(PeerError::Forged)) => {
                peers.report_bad_response(shield, &PeerError::Forged);
                Err(PeerError::Forged)
            }
            _ if !peers.requires_signatures(shield) => Ok(None),
            _ => {
                // An honest shield can also have unsigned objects, so it is not ejected.
                if self.unsigned_object_log.is_due(shield.as_str()) {
                    warn!(peer = %shield, uri = %request.head.uri, "shield sent an object that no known node has signed");
                }
                Err(PeerError::UnknownAuthor)
            }
        }
    }
}
