//! The end of a fill that has an object: shares it with the waiters, and writes its body to the cache.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use cache::{
    BodyWriter, Filler,
    entry::{Entry, Head, Provenance, growing::BodyError},
    memory::transfers::{Transfer, TransferKind, UPSTREAM_BYTES},
    sharing::Admitted,
};
use futures_util::{Stream, StreamExt as _, stream};
use http::{StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyStream;
use membership::node::NodeId;
use object::manifest::PIECE_BYTES;
use tokio::time::timeout;
use tracing::debug;
use upstream::{
    origin::OriginBody,
    peers::PieceStream,
    shield::{
        protocol::ShieldBody,
        route::{self, ShieldTarget},
    },
    transfer::WINDOW_MIN,
};

use super::{
    peer_copy::PeerCopy,
    piece_fetch::PieceFetch,
    resumable_fill::{BodySource, RESUME_LEVEL, ResumableFill, StopReason},
    stored_slices::{FrameResult, SliceSkipper},
    version::strong_etag,
};
use crate::{
    fetcher::{Fetcher, admission::transfer_of},
    request::{RANGE_AHEAD_MAX, SiteRequest, audit_item::AuditItem, pieces},
};

/// How long the headers wait for a small body. Many servers send them in two writes, and a complete object is cheaper to
/// store.
const BODY_WAIT: Duration = Duration::from_millis(2);

/// An object that may be stored.
pub(super) struct Object {
    pub(super) head: Admitted<Head>,
    from: Provenance,
    body: ObjectBody,
    /// The audit that follows once the object is stored.
    pub(super) to_audit: Option<Box<AuditItem>>,
}

/// The body of an [`Object`].
pub(super) enum ObjectBody {
    /// That of the stored entry, which has been revalidated.
    Stored(Arc<Entry>),
    /// A small body from another node, which has been verified.
    Whole(Bytes),
    /// A piece of a peer's file. Its author has signed only the whole file.
    UnsignedSlice(Bytes),
    /// The origin's body, with the length that its range declares.
    Origin {
        body: OriginBody,
        expected: Option<u64>,
    },
    /// A body that a shield forwards. The `others` on the route can resume it.
    Shield {
        body: Box<ShieldBody>,
        shield: ShieldTarget,
        others: Vec<ShieldTarget>,
    },
    /// The pieces that holders have.
    Holders(Box<PeerCopy>),
}

impl Object {
    pub(super) fn new(head: Admitted<Head>, from: Provenance, body: ObjectBody) -> Box<Self> {
        Box::new(Self {
            head,
            from,
            body,
            to_audit: None,
        })
    }

    /// Describes the transfer of the body, unless that needs no admission.
    pub(super) fn transfer(&self) -> Option<Transfer> {
        let piece = PIECE_BYTES as u64;
        let bytes = match &self.body {
            ObjectBody::Stored(_) | ObjectBody::Whole(_) | ObjectBody::UnsignedSlice(_) => {
                return None;
            }
            // The chunks of the growing piece keep their read buffers, which are larger.
            ObjectBody::Origin { .. } | ObjectBody::Shield { .. } => {
                piece + piece / 4 + UPSTREAM_BYTES
            }
            ObjectBody::Holders(copy) => {
                (copy.pieces.len() as u64).min(WINDOW_MIN.into()) * piece + piece
            }
        };
        // A slice is part of a download, whatever its length.
        if self.head.headers.contains_key(header::CONTENT_RANGE) {
            return Some(Transfer::new(TransferKind::Cold, bytes));
        }
        transfer_of(
            TransferKind::Cold,
            bytes,
            self.head.length,
            &self.head.headers,
        )
    }
}

/// The writer of the object that a fill has fetched for `request`.
pub(super) struct ObjectWriter<'a> {
    pub(super) fetcher: &'a Arc<Fetcher>,
    pub(super) request: &'a Arc<SiteRequest>,
}

impl ObjectWriter<'_> {
    /// Shares `object` with the waiters of `filler`, and returns when its body is stored or has failed.
    pub(super) async fn write(&self, mut filler: Filler, object: Object) {
        let head = object.head;
        let from = object.from;
        match object.body {
            ObjectBody::Stored(entry) => Box::pin(filler.refresh(&entry, head, from)).await,
            ObjectBody::Whole(bytes) => filler.share_complete(head, from, bytes).await,
            ObjectBody::UnsignedSlice(bytes) => {
                filler.share_complete(head, from, bytes).await;
                // Peers accept no object without a signature.
                let digest = self.fetcher.services.cache.digest();
                digest.remove(self.request.object.key);
            }
            ObjectBody::Origin { body, expected } => {
                self.write_from_origin(filler, head, body, expected).await;
            }
            ObjectBody::Shield {
                body,
                shield,
                others,
            } => {
                filler.set_body_reach(route::reach(&others).max(shield.level) as u8);
                let mut writing = self.share_copy(filler, head, from, &shield.id);
                writing.store_at_most(self.request.stored_bytes_max());
                let mut resumable = ResumableFill::new(self.fetcher, self.request, writing);
                resumable.set_metadata(body.head.about.clone());
                let source = BodySource::Shield(body, &shield);
                let written = Box::pin(resumable.write_rest(Bytes::new(), source)).await;
                Box::pin(resumable.finish_or_resume(written, &others)).await;
            }
            ObjectBody::Holders(copy) => {
                if self.should_swarm(&copy) {
                    filler.set_body_reach(RESUME_LEVEL as u8);
                }
                let writing = self.share_copy(filler, head, from, &copy.holders[0].id);
                Box::pin(self.write_from_holders(writing, *copy)).await;
            }
        }
        self.fetcher.audits.add(object.to_audit);
    }

    /// Shares an object whose body the node `source` is sending. It may not be stored if that is a neighbour.
    fn share_copy(
        &self,
        filler: Filler,
        head: Admitted<Head>,
        from: Provenance,
        source: &NodeId,
    ) -> BodyWriter {
        let fetcher = self.fetcher;
        let is_duplicate =
            (fetcher.duplicates).skips(&fetcher.services, self.request, &filler, &head, source);
        let mut writing = filler.share(head, from);
        if is_duplicate {
            writing.stop_storing();
        }
        writing.start_digest_check();
        writing
    }

    /// Shares and stores the origin's `body`. `expected` is the length that its range declares.
    async fn write_from_origin(
        &self,
        filler: Filler,
        head: Admitted<Head>,
        body: OriginBody,
        expected: Option<u64>,
    ) {
        let fetcher = self.fetcher;
        let request = self.request;
        let from = Provenance::Origin;
        let length = body.size_hint().exact();
        let is_small = length.is_some_and(|length| {
            expected.is_none_or(|expected| expected == length)
                && fetcher.services.cache.fits_one_step(length as usize)
        });
        let mut frames = BodyStream::new(body);
        let mut start = Vec::new();
        if is_small && let Some(bytes) = read_whole(&mut frames, &mut start).await {
            return filler.share_complete(head, from, bytes).await;
        }
        let mut writing = filler.share(head, from);
        if is_small {
            // A client that has the whole body then gets a hit on its next request.
            writing.withhold_end();
        }
        writing.store_at_most(request.stored_bytes_max());
        let frames = stream::iter(start).chain(frames);
        let head = &writing.entry().head;
        let written = if may_skip_slices(head) {
            let skipper = SliceSkipper { fetcher, request };
            Box::pin(skipper.pump(&mut writing, frames.boxed())).await
        } else {
            pump(&mut writing, frames, expected).await
        };
        match written {
            Ok(()) => Box::pin(writing.commit()).await,
            Err(BodyError::Source(error)) if can_resume(&writing.entry().head) => {
                let body = ResumableFill::new(fetcher, request, writing);
                Box::pin(body.finish_or_resume(Err(StopReason::SourceFailed(error)), &[])).await;
            }
            Err(error) => {
                debug!(uri = %request.head.uri, %error, "fill ended early");
                writing.fail(error);
            }
        }
    }

    /// Writes the pieces of `copy` from its holders, after verifying them. The holder that is already sending is tried
    /// first. If none is left, the rest comes from the origin or from a node that has it by then.
    async fn write_from_holders(&self, mut writing: BodyWriter, copy: PeerCopy) {
        let should_swarm = self.should_swarm(&copy);
        let object = copy.object;
        let holders = copy.holders;
        let wanted = copy.pieces;
        let manifest = object.manifest;
        let mut in_progress = stream_in_progress(object.pieces, &wanted);
        if wanted.len() == 1
            && let Some(pieces) = &mut in_progress
            && let Some(Ok(bytes)) = pieces.next().await
        {
            // A single piece arrives with the first response and needs no task.
            return writing.commit_with(bytes).await;
        }
        if should_swarm && let Some(started) = &mut in_progress {
            // Read just one piece here, and have the holder distribute the rest in a swarm. It would otherwise send the
            // first pieces to every requesting node separately.
            if let Some(Ok(bytes)) = started.next().await {
                writing.count_peer_bytes(bytes.len() as u64);
                if let Err(error) = writing.write(bytes).await {
                    return writing.fail(error);
                }
            }
            drop(in_progress);
            let body = ResumableFill::new(self.fetcher, self.request, writing);
            return Box::pin(body.continue_in_swarm(manifest, &holders[0])).await;
        }
        // Discard the holder's open stream if it does not reach the wanted pieces, as after it failed at its only
        // piece.
        let in_progress = in_progress.filter(|pieces| pieces.end() > wanted.start);
        let mut fetch =
            PieceFetch::new(self.fetcher.clone(), self.request.clone(), manifest, wanted);
        fetch.request_from_holders(in_progress, holders);
        while let Some(piece) = fetch.next().await {
            let written = match piece {
                Ok(bytes) => writing.write(bytes).await,
                Err(error) => Err(error),
            };
            if let Err(error) = written {
                return writing.fail(error);
            }
        }
        // End the peer transfer before committing the body, so that the next request finds the measured peer rates and
        // a free slot.
        drop(fetch);
        self.fetcher.verify_and_commit(self.request, writing).await;
    }

    /// Checks whether the only holder should distribute this object among the nodes that request it (a swarm). The
    /// object must be large, be wanted in full, and have a strong validator so that a transfer can resume with the same
    /// version. The holder then acts as a shield, and shields are not used for objects that need two witnesses.
    fn should_swarm(&self, copy: &PeerCopy) -> bool {
        !self.fetcher.services.upstream.two_witnesses
            && copy.holders.len() == 1
            && strong_etag(&copy.head.headers).is_some()
            && copy.pieces.len() as u64 >= pieces::SWARM_PIECES_MIN
    }
}

/// Returns the stream that a holder is already sending, if it starts with the first of the `wanted` pieces.
fn stream_in_progress(sent: PieceStream, wanted: &Range<u32>) -> Option<PieceStream> {
    (sent.position() == wanted.start && sent.end() > wanted.start).then_some(sent)
}

/// Checks whether the body can be resumed from the same version if its source fails.
fn can_resume(head: &Head) -> bool {
    strong_etag(&head.headers).is_some()
}

/// Checks whether the fill of a body may take pieces from slices. A digest is verified only on an unbroken response.
fn may_skip_slices(head: &Head) -> bool {
    can_resume(head)
        && head.status == StatusCode::OK
        && head.length.is_some_and(|length| length > RANGE_AHEAD_MAX)
        && object::integrity::Check::of(&head.headers).is_none()
}

/// Returns the whole body, if it arrives at once. Otherwise `start` has the frames that were read.
async fn read_whole(
    frames: &mut BodyStream<OriginBody>,
    start: &mut Vec<FrameResult>,
) -> Option<Bytes> {
    let reading = async {
        while let Some(frame) = frames.next().await {
            start.push(frame);
            start.last()?.as_ref().ok()?.data_ref()?;
        }
        Some(())
    };
    timeout(BODY_WAIT, reading).await.ok()??;
    let parts = start.iter().flatten().filter_map(Frame::data_ref);
    Some(match &Vec::from_iter(parts)[..] {
        [only] => (*only).clone(),
        parts => parts
            .iter()
            .map(|part| &part[..])
            .collect::<Vec<_>>()
            .concat()
            .into(),
    })
}

/// Copies the origin's body into `writing`, and checks its length against `expected`, if known.
async fn pump(
    writing: &mut BodyWriter,
    mut frames: impl Stream<Item = FrameResult> + Unpin,
    expected: Option<u64>,
) -> Result<(), BodyError> {
    let mut length: u64 = 0;
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(|error| BodyError::Source(error.into()))?;
        match frame.into_data() {
            Ok(bytes) => {
                length += bytes.len() as u64;
                writing.write(bytes).await?;
            }
            Err(frame) => writing.set_trailers(frame.into_trailers().unwrap_or_default()),
        }
    }
    match expected {
        Some(expected) if expected != length => {
            let error = format!("received {length} bytes of a range, expected {expected}");
            Err(BodyError::other(error))
        }
        _ => Ok(()),
    }
}
