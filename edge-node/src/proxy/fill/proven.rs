//! Whether a body from other nodes is what its head says (RFC 9530, [`cluster::integrity`]), and what its author has signed.
//!
//! A body that its head contradicts is no object of the origin: the edge that fetched it has lied, or has not noticed that the
//! origin did. It is counted, logged and not used, and neither is any copy of it on other nodes. The origin is asked instead.

use bytes::Bytes;
use cluster::{
    integrity::{Check, Contradiction},
    manifest::{Manifest, author::Author},
    node::NodeId,
};
use tracing::warn;
use upstream::{Events as _, http_client::Fault, peers::PeerError};

use crate::{
    cache::{
        Writing, compared,
        entry::{Head, Provenance},
        growing::BodyError,
        refusals::Refusal,
    },
    proxy::{SiteRequest, shared::Shared},
};

impl Shared {
    /// Whether a `body` that is all here, `from` there, is the one of which its head has digests, to be compared by `check`.
    pub(in crate::proxy) async fn is_as_said(
        &self,
        asked: &SiteRequest,
        (head, from): (&Head, &Provenance),
        check: Box<Check>,
        body: &Bytes,
    ) -> bool {
        let check = compared(check, vec![body.clone()]).await;
        let compared = check.map_or(Ok(()), |check| check.end());
        compared
            .map_err(|what| self.contradicted(asked, (head, from), what))
            .is_ok()
    }

    /// The same for a body that was written.
    ///
    /// # Errors
    ///
    /// It is not. Readers do not get the end of it.
    pub(in crate::proxy) async fn examined(
        &self,
        asked: &SiteRequest,
        writing: &mut Writing,
    ) -> Result<(), BodyError> {
        let Err(what) = writing.examine().await else {
            return Ok(());
        };
        let entry = writing.entry();
        self.contradicted(asked, (&entry.head, &entry.from), what);
        self.cache.outdate(asked.object.key, self.now()).await;
        let (from, fault) = (&writing.entry().from, Fault::Contradiction);
        Err(BodyError::Source(format!("{from} {fault}: {what}")))
    }

    /// Keeps a body, unless its head speaks of another one.
    pub(in crate::proxy) async fn keep(&self, asked: &SiteRequest, mut writing: Writing) {
        match self.examined(asked, &mut writing).await {
            Ok(()) => writing.commit().await,
            Err(error) => writing.fail(error),
        }
    }

    fn contradicted(
        &self,
        asked: &SiteRequest,
        (head, from): (&Head, &Provenance),
        what: Contradiction,
    ) {
        self.metrics.contradicted(from.source().label());
        let (by, uri) = (&head.fetched_by, &asked.head.uri);
        let refusal = Refusal::contradicted(from, by, what, self.now());
        self.refusals.remember(asked.object.key, refusal);
        if self.contradictions.is_due(by.as_str()) {
            warn!(%uri, %from, fetched_by = %by, digest = %what, "an object is not what its head says");
        }
    }

    /// The author of a body that the shield `home` has relayed, if that has signed the `manifest`: what the shield said of the
    /// object, and the pieces that came. `None`: there is none, and the shield [owes](upstream::peers::Peers::owes_signatures)
    /// none.
    ///
    /// # Errors
    ///
    /// [`PeerError::Forged`]: what came is not what the author has signed, and the shield is ejected.
    /// [`PeerError::Unproven`]: no known node has signed it.
    pub(in crate::proxy) fn author_behind(
        &self,
        asked: &SiteRequest,
        home: &NodeId,
        manifest: &Manifest,
        author: Option<Author>,
    ) -> Result<Option<Author>, PeerError> {
        let (peers, key) = (&self.upstream.peers, asked.object.key);
        let verified = author.map(|author| peers.verified(home, key, manifest, Some(author)));
        match verified {
            Some(Ok(Some(author))) => Ok(Some(author)),
            Some(Err(PeerError::Forged)) => {
                peers.caught(home, &PeerError::Forged);
                Err(PeerError::Forged)
            }
            _ if !peers.owes_signatures(home) => Ok(None),
            _ => {
                // An honest shield has such objects too, so it is not ejected.
                if self.unsigned.is_due(home.as_str()) {
                    warn!(peer = %home, uri = %asked.head.uri, "a shield has sent an object that no known node has signed");
                }
                Err(PeerError::Unproven)
            }
        }
    }
}
