//! A body that resumes from another source if its source fails: the next shield, another holder, or the origin. Before
//! its bytes are used, the new source must prove that it has the same version or resend the same bytes.

mod resume;
mod source;
mod writing;

use std::sync::Arc;

use cache::{
    BodyWriter,
    entry::{self, Provenance, growing::BodyError},
};
use membership::node::NodeId;
use object::{
    manifest::{Manifest, author::Author},
    source_error::SourceError,
};
use tokio::time::sleep;
use tracing::info;
use upstream::{
    peers::{PeerError, selection::Candidate},
    shield::{
        protocol::ShieldBodyError,
        route::{self, Level, ShieldTarget},
    },
};

pub(crate) use self::source::{BodySource, StopReason};
use super::{
    next_source::{NextSource, RemainingSources},
    piece_verifier::PieceVerifier,
    version::strong_etag,
};
use crate::{fetcher::Fetcher, request::SiteRequest};

/// The shield level at which the only holder of an object is asked to forward it. At this level, the holder fetches any
/// pieces that it has lost from the origin, never from a shield.
pub(crate) const RESUME_LEVEL: Level = Level::ClusterNext;

/// A body that is written to the cache as it arrives from a shield or the origin, and resumed if its source fails.
pub(crate) struct ResumableFill<'a> {
    fetcher: &'a Fetcher,
    request: &'a SiteRequest,
    writing: BodyWriter,
    /// The shield's metadata for the object, kept as long as the whole body comes from that shield.
    manifest: Option<Box<Manifest>>,
    /// The body's author, according to the shield.
    author: Option<Author>,
    /// The last node that resumed the body.
    resumed_by: Option<NodeId>,
    /// The piece verifier, if a manifest arrived before the body.
    verifier: Option<Box<PieceVerifier>>,
}

/// The edge that fetched a body, and the author that signed it, if any.
type Authorship = (NodeId, Option<Arc<Author>>);

impl<'a> ResumableFill<'a> {
    /// Wraps `writing`, which may already contain part of the body.
    pub(crate) fn new(fetcher: &'a Fetcher, request: &'a SiteRequest, writing: BodyWriter) -> Self {
        Self {
            fetcher,
            request,
            writing,
            manifest: None,
            author: None,
            resumed_by: None,
            verifier: None,
        }
    }

    /// Sets the shield's `metadata` for a body that is still empty. The signature arrives after the body.
    pub(crate) fn set_metadata(&mut self, metadata: Manifest) {
        self.writing.withhold_end();
        self.manifest = Some(Box::new(metadata));
    }

    /// Resumes, at a piece boundary, a body that only `holder` has. The holder is asked to forward the rest, so that it
    /// can distribute it among all nodes that currently want it. Each piece must match the `manifest`.
    pub(crate) async fn continue_in_swarm(mut self, manifest: Manifest, holder: &Candidate) {
        let shield = ShieldTarget {
            id: holder.id.clone(),
            addr: holder.addr.clone(),
            level: RESUME_LEVEL,
        };
        let rest = Err(StopReason::failed(
            "switching to the only holder as a shield",
        ));
        self.verifier = Some(Box::new(PieceVerifier::new(Arc::new(manifest))));
        self.finish_or_resume(rest, std::slice::from_ref(&shield))
            .await;
    }

    /// Commits the complete body, if it matches its digest headers and its author's signature.
    async fn commit(mut self) {
        if let Err(error) = self
            .fetcher
            .verify_digest(self.request, &mut self.writing)
            .await
        {
            return self.writing.fail(error);
        }
        let fetcher = self.fetcher;
        let entry = self.writing.entry().clone();
        let mut to_audit = None;
        match self.authorship().await {
            Ok(None) => {}
            Ok(Some((by, author))) => self.writing.set_authorship(by, author),
            // The body is unsigned, so audit it: the shield may have lost its own source midway, or may be avoiding
            // blame for a forgery.
            Err((shield, PeerError::UnknownAuthor)) => {
                to_audit = fetcher.audits.suspect(self.request, &entry.head, &shield);
                self.writing.set_authorship(shield, None);
            }
            Err((_, error)) => {
                let error = format!("its shield {error}");
                return self.writing.fail(BodyError::other(error));
            }
        }
        self.writing.commit().await;
        fetcher.audits.add(to_audit);
    }

    /// Returns the body's fetching node and author, if they differ from those in its `Head`.
    ///
    /// # Errors
    ///
    /// Returns the shield that sent the body if no known author signed it in this form.
    async fn authorship(&mut self) -> Result<Option<Authorship>, (NodeId, PeerError)> {
        let fetcher = self.fetcher;
        let entry = self.writing.entry().clone();
        let head = &entry.head;
        let sender = match &entry.from {
            Provenance::Peer(id) | Provenance::Shield(id, _) => Some(id),
            Provenance::Origin | Provenance::Store => self.resumed_by.as_ref(),
        };
        // If the entry already has an author, each piece was verified against that author's signed manifest.
        let Some(sender) = sender.filter(|_| head.author.is_none()) else {
            return Ok(None);
        };
        let unsigned = (
            entry::credited_fetcher(&head.fetched_by, None, sender, &fetcher.services.me),
            None,
        );
        let Some(metadata) = self.manifest.take() else {
            return Ok(Some(unsigned));
        };
        let manifest = Manifest {
            pieces: self.writing.pieces().await,
            length: self.writing.length(),
            ..*metadata
        };
        match fetcher.verify_author_from_shield(self.request, sender, &manifest, self.author.take())
        {
            Ok(Some(author)) => {
                let author = head.author_to_store(&manifest, author);
                Ok(Some((manifest.fetched_by, Some(author))))
            }
            Ok(None) => Ok(Some(unsigned)),
            Err(error) => Err((sender.clone(), error)),
        }
    }

    /// Completes the body, or resumes it from other sources if it stopped early.
    pub(crate) async fn finish_or_resume(
        mut self,
        mut stopped: Result<(), StopReason>,
        others: &[ShieldTarget],
    ) {
        let head = &self.writing.entry().head;
        let length = head.length;
        let has_strong_etag = strong_etag(&head.headers).is_some();
        let mut remaining = RemainingSources::new(others, has_strong_etag);
        let mut has_changed = false;
        loop {
            let written = self.writing.length();
            let is_complete = length.is_some_and(|length| length == written);
            let joins_swarm = matches!(stopped, Err(StopReason::InSwarm));
            let lost = match stopped {
                Err(StopReason::Fatal(error)) => return self.writing.fail(error),
                Err(StopReason::SourceFailed(error) | StopReason::UpstreamFailed(error))
                    if matches!(error, SourceError::DigestMismatch(_)) =>
                {
                    return self.writing.fail(BodyError::Source(error));
                }
                Ok(()) if is_complete || length.is_none() => return self.commit().await,
                // All bytes have arrived; only the end marker is missing.
                Err(StopReason::SourceFailed(_) | StopReason::UpstreamFailed(_)) if is_complete => {
                    return self.commit().await;
                }
                Ok(()) => SourceError::Other(format!("received only {written} bytes")),
                Err(StopReason::UpstreamFailed(error)) if !has_strong_etag => {
                    return self.writing.fail(BodyError::Source(error));
                }
                Err(StopReason::SourceFailed(error) | StopReason::UpstreamFailed(error)) => error,
                Err(StopReason::Swarm(_)) => SourceError::other(PIECE_OUT_OF_ORDER),
                Err(StopReason::InSwarm) => SourceError::other(ShieldBodyError::InSwarm),
            };
            if joins_swarm {
                remaining.skip_regional_shields();
            } else {
                info!(uri = %self.request.head.uri, written, error = lost.to_string(), "source failed mid-body");
            }
            has_changed |= lost == SourceError::Changed;
            let Some((next, pause)) = remaining.next(written, has_changed) else {
                let reason = if has_changed {
                    SourceError::Changed
                } else {
                    lost
                };
                return self.writing.fail(BodyError::Source(reason));
            };
            // Recompute the highest shield level that this body may wait for, without the source that failed.
            let level = match next {
                NextSource::Shield(shield) => shield.level,
                NextSource::Holders | NextSource::Origin => Level::Origin,
            };
            let reach = route::reach(remaining.shields).max(level);
            self.writing.set_reach(reach as u8);
            if !pause.is_zero() {
                sleep(pause).await;
            }
            stopped = self.resume(next, written).await;
        }
    }

    /// Continues the body from the `next` source, after `written` bytes.
    async fn resume(&mut self, next: NextSource<'_>, written: u64) -> Result<(), StopReason> {
        let opened = match next {
            NextSource::Shield(shield) => {
                let opened = self.resume_from_shield(shield, written).await;
                opened.map_err(SourceError::Other)
            }
            NextSource::Holders => {
                let opened = self.resume_from_holders(written).await;
                opened.map_err(SourceError::Other)
            }
            NextSource::Origin => self.resume_from_origin(written).await,
        };
        self.manifest = None;
        if let Some(verifier) = &mut self.verifier {
            verifier.resume_at(written);
        }
        let (mut rest, from) = opened.map_err(StopReason::SourceFailed)?;
        if let Some(node) = rest.node() {
            self.resumed_by = Some(node);
        }
        match self.skip_written(&mut rest, from..written).await {
            Ok(bytes) => self.write_rest(bytes, rest).await,
            Err(StopReason::Swarm(at)) => self.write_from_piece(rest, at).await,
            Err(stopped) => Err(stopped),
        }
    }
}

/// The error message for a source that announces a piece out of order.
const PIECE_OUT_OF_ORDER: &str = "piece out of order";
