//! Writes the body bytes from one source: as blocks, or as pieces that a shield distributes in a swarm.

use std::ops::Range;

use bytes::Bytes;
use cache::{
    entry::{Body, growing::BodyError},
    tiers::body_reader::BodyStream,
};
use futures_util::StreamExt as _;
use membership::node::NodeId;
use object::{manifest::PIECE_BYTES, source_error::SourceError};
use upstream::{
    peers::PeerError,
    shield::{
        protocol::{ShieldBody, SwarmStart},
        route::ShieldTarget,
    },
    transfer::swarm::SwarmObject,
};

use super::{BodySource, PIECE_OUT_OF_ORDER, ResumableFill, StopReason, source::stop_reason};
use crate::fill::version::changed_error;

impl ResumableFill<'_> {
    /// Skips the `written` range, which is already written. The resent bytes must be identical, because only then is
    /// the rest of the same version. Returns the first bytes after that range.
    pub(super) async fn skip_written(
        &self,
        rest: &mut BodySource<'_>,
        written: Range<u64>,
    ) -> Result<Bytes, StopReason> {
        let mut left = written.end - written.start;
        if left == 0 {
            return Ok(Bytes::new());
        }
        let cache = &self.fetcher.services.cache;
        let own = self.writing.entry().open(written, cache);
        let mut own = ReadBack {
            stream: own.map_err(cannot_compare)?.into_stream(),
            bytes: Bytes::new(),
        };
        while let Some(bytes) = rest.next().await {
            let mut bytes = bytes?;
            while left > 0 && !bytes.is_empty() {
                let own = own.next(bytes.len()).await?;
                left -= own.len() as u64;
                if bytes.split_to(own.len()) != own {
                    return Err(StopReason::Fatal(changed_error()));
                }
            }
            if left == 0 {
                return Ok(bytes);
            }
        }
        let error = "the object became shorter at the origin during the transfer";
        Err(StopReason::Fatal(BodyError::other(error)))
    }

    /// Writes the pieces that `rest` distributes in a swarm.
    pub(super) async fn write_from_piece(
        &mut self,
        rest: BodySource<'_>,
        start: SwarmStart,
    ) -> Result<(), StopReason> {
        match rest {
            BodySource::Shield(incoming, shield) => {
                self.write_from_swarm(shield, *incoming, start).await
            }
            _ => Err(StopReason::failed(PIECE_OUT_OF_ORDER)),
        }
    }

    /// Writes the pieces that `shield` distributes, as they arrive from the shield and
    /// other nodes. Part of the first piece may already be written.
    async fn write_from_swarm(
        &mut self,
        shield: &ShieldTarget,
        incoming: ShieldBody,
        start: SwarmStart,
    ) -> Result<(), StopReason> {
        let request = self.request;
        let offset = u64::from(start.first) * PIECE_BYTES as u64;
        let length = self.writing.entry().head.length;
        let first_index = start.first;
        let is_next = (offset..offset + PIECE_BYTES as u64).contains(&self.writing.length());
        let Some(length) = length.filter(|length| is_next && offset < *length) else {
            return Err(StopReason::failed(PIECE_OUT_OF_ORDER));
        };
        let swarm_spec = SwarmObject {
            key: request.object.key,
            headers: &request.head.headers,
            shield,
            length,
        };
        let transfers = &self.fetcher.services.upstream.transfers;
        let mut swarm = transfers.swarm(&swarm_spec, incoming, start);
        while let Some(piece) = swarm.next().await.map_err(stop_reason)? {
            if let Some(verifier) = &self.verifier {
                let checked = verifier.check(piece.index, &piece.hash);
                checked.map_err(|error| self.eject(&shield.id, &error))?;
            }
            if let Body::Growing(growing) = &self.writing.entry().body
                && piece.index == first_index
                && !growing.matches_partial_piece(&piece.bytes)
            {
                return Err(StopReason::Fatal(changed_error()));
            }
            if piece.from_peer {
                self.writing.count_peer_bytes(piece.bytes.len() as u64);
            }
            let put = self.writing.put(piece.index, piece.bytes, piece.hash).await;
            put.map_err(StopReason::Fatal)?;
        }
        self.author = swarm.author();
        Ok(())
    }

    /// Writes `first`, then the remaining bytes from `rest`.
    pub(crate) async fn write_rest(
        &mut self,
        first: Bytes,
        mut rest: BodySource<'_>,
    ) -> Result<(), StopReason> {
        let shield = match &rest {
            BodySource::Shield(_, shield) => Some(&shield.id),
            BodySource::Holders(..) | BodySource::Origin(_) => None,
        };
        self.write(first, shield).await?;
        while let Some(bytes) = rest.next().await {
            let bytes = match bytes {
                Err(StopReason::Swarm(at)) => return self.write_from_piece(rest, at).await,
                bytes => bytes?,
            };
            if let BodySource::Holders(..) = rest {
                self.writing.count_peer_bytes(bytes.len() as u64);
            }
            self.write(bytes, shield).await?;
        }
        if let BodySource::Shield(incoming, _) = rest {
            self.author = incoming.author;
            if let Some(trailers) = incoming.trailers {
                self.writing.set_trailers(trailers);
            }
        }
        Ok(())
    }

    /// Writes the next bytes; `shield` is the shield that forwarded them, if any. If a manifest is known, the bytes are
    /// buffered until their piece is complete and verified.
    async fn write(&mut self, mut bytes: Bytes, shield: Option<&NodeId>) -> Result<(), StopReason> {
        let Some(verifier) = &mut self.verifier else {
            return self.writing.write(bytes).await.map_err(StopReason::Fatal);
        };
        while !bytes.is_empty() {
            match (verifier.take(&mut bytes), shield) {
                (Ok(None), _) => {}
                (Ok(Some((index, piece, hash))), _) => {
                    let put = self.writing.put(index, piece, hash).await;
                    put.map_err(StopReason::Fatal)?;
                }
                (Err(error), Some(shield)) => return Err(self.eject(shield, &error)),
                (Err(_), None) => return Err(StopReason::SourceFailed(SourceError::Changed)),
            }
        }
        Ok(())
    }

    /// Ejects `shield`, which forwarded bytes that do not match the manifest.
    fn eject(&self, shield: &NodeId, error: &PeerError) -> StopReason {
        let peers = &self.fetcher.services.upstream.peers;
        peers.report_bad_response(shield, error);
        StopReason::failed(format!("peer {shield} {error}"))
    }
}

/// Gives up a source whose resent bytes are no longer here. Another source may send only the rest.
fn cannot_compare(error: BodyError) -> StopReason {
    StopReason::failed(format!("cannot compare the resent bytes: {error}"))
}

/// A reader for the part of a body that is already written, in chunks of any length.
struct ReadBack {
    stream: BodyStream,
    bytes: Bytes,
}

impl ReadBack {
    /// Returns the next bytes: at least one and at most `bytes_max`.
    async fn next(&mut self, bytes_max: usize) -> Result<Bytes, StopReason> {
        while self.bytes.is_empty() {
            let next = self.stream.next().await;
            self.bytes = next
                .unwrap_or(Err(BodyError::Gone))
                .map_err(cannot_compare)?;
        }
        Ok(self.bytes.split_to(bytes_max.min(self.bytes.len())))
    }
}
