//! Fetches the pieces of an object with a known manifest from its holders. If they fail, it falls back to the origin or
//! to nodes that hold the object by then. Each piece is verified against the manifest, so versions never mix.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use cache::{
    deliver::range,
    entry::{self, growing::BodyError},
};
use http::{StatusCode, header};
use http_body_util::BodyExt as _;
use object::{
    manifest::{Manifest, PIECE_BYTES},
    source_error::SourceError,
};
use tokio::time::sleep;
use tracing::info;
use upstream::{
    origin::OriginBody,
    peers::{PieceStream, selection::Candidate},
    transfer::multi_source::MultiSourceFetch,
};

use super::{
    next_source::{NextSource, RemainingSources},
    piece_verifier::PieceVerifier,
    version::{begins_at, strong_etag},
};
use crate::{
    fetcher::Fetcher,
    request::{SiteRequest, pieces},
};

/// An ordered stream of verified pieces. Dropping it cancels the requests for them.
pub(crate) struct PieceFetch {
    fetcher: Arc<Fetcher>,
    request: Arc<SiteRequest>,
    manifest: Arc<Manifest>,
    /// The pieces that are still to come.
    missing: Range<u32>,
    source: Option<PieceSource>,
    remaining: RemainingSources<'static>,
    /// Why the last source failed.
    reason: SourceError,
}

enum PieceSource {
    Holders(Box<MultiSourceFetch>),
    Origin(Box<OriginPieces>),
}

/// An origin response body, split into verified pieces.
struct OriginPieces {
    body: OriginBody,
    /// Number of bytes to skip before the first missing piece.
    skip: u64,
    /// Received bytes that are not yet part of a piece.
    bytes: Bytes,
    pieces: PieceVerifier,
}

impl PieceFetch {
    /// Creates the fetch of these `pieces` of the object of `request`.
    pub(crate) fn new(
        fetcher: Arc<Fetcher>,
        request: Arc<SiteRequest>,
        manifest: Manifest,
        pieces: Range<u32>,
    ) -> Self {
        // Only a strong ETag allows range requests to the origin for this version.
        let has_strong_etag = strong_etag(&entry::headers_of(&manifest)).is_some();
        Self {
            fetcher,
            request,
            manifest: Arc::new(manifest),
            missing: pieces,
            source: None,
            remaining: RemainingSources::new(&[], has_strong_etag),
            reason: SourceError::other("no source has the pieces"),
        }
    }

    /// Returns the next piece, or `None` after the last.
    ///
    /// # Errors
    ///
    /// Fails if no source is left. Earlier pieces are valid, and no more follow.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, BodyError>> {
        while !self.missing.is_empty() {
            let piece = match &mut self.source {
                Some(source) => source.piece().await,
                None => match self.next_source() {
                    Some((next, pause)) => {
                        if !pause.is_zero() {
                            sleep(pause).await;
                        }
                        // Boxed because the future that opens a fallback source is large, and most transfers never need
                        // it.
                        match Box::pin(self.open_source(next)).await {
                            Ok(()) => continue,
                            Err(error) => Err(SourceError::Other(error)),
                        }
                    }
                    None => {
                        self.missing.start = self.missing.end;
                        return Some(Err(BodyError::Source(self.reason.clone())));
                    }
                },
            };
            match piece {
                Ok(bytes) => {
                    self.missing.start += 1;
                    return Some(Ok(bytes));
                }
                Err(error) => {
                    let piece = self.missing.start;
                    info!(uri = %self.request.head.uri, piece, error = error.to_string(), "source failed mid-body");
                    self.source = None;
                    // Once the object has changed, keep that as the reported reason, whatever fails later.
                    if self.reason != SourceError::Changed {
                        self.reason = error;
                    }
                }
            }
        }
        None
    }

    fn next_source(&mut self) -> Option<(NextSource<'static>, Duration)> {
        let received_bytes = u64::from(self.missing.start) * PIECE_BYTES as u64;
        let has_changed = self.reason == SourceError::Changed;
        self.remaining.next(received_bytes, has_changed)
    }

    async fn open_source(&mut self, next: NextSource<'_>) -> Result<(), String> {
        match next {
            NextSource::Origin => {
                let origin = self.request_from_origin().await?;
                self.source = Some(PieceSource::Origin(Box::new(origin)));
            }
            NextSource::Shield(_) | NextSource::Holders => {
                let peers = &self.fetcher.services.upstream.peers;
                let holders = peers.holders(self.request.object.key);
                self.request_from_holders(None, holders);
            }
        }
        Ok(())
    }

    /// Requests the missing pieces from `holders`. The first is already sending those `in_progress`.
    pub(crate) fn request_from_holders(
        &mut self,
        in_progress: Option<PieceStream>,
        holders: Vec<Candidate>,
    ) {
        let gathering = self.fetcher.services.upstream.transfers.gather(
            self.request.object.key,
            &self.request.head.headers,
            self.manifest.clone(),
            self.missing.clone(),
            in_progress,
            holders,
        );
        self.source = Some(PieceSource::Holders(Box::new(gathering)));
    }

    async fn request_from_origin(&self) -> Result<OriginPieces, String> {
        let fetcher = &self.fetcher;
        let request = &self.request;
        let Range { start, end } = pieces::bytes_of(&self.missing, self.manifest.length);
        let mut headers = fetcher.whole_object_headers(request);
        let stored = entry::headers_of(&self.manifest);
        let is_part = start > 0 || end < self.manifest.length;
        if let Some(tag) = strong_etag(&stored).filter(|_| is_part) {
            let range = range::header_value(&(start..end), self.manifest.length);
            headers.insert(header::RANGE, range);
            headers.insert(header::IF_RANGE, tag.clone());
        }
        let result = fetcher.request_origin(request, headers).await;
        let response = result.map_err(|error| error.detail)?.message;
        let offset = request.slice_offset() + start;
        let skip = match response.status() {
            StatusCode::PARTIAL_CONTENT if begins_at(response.headers(), offset) => 0,
            StatusCode::OK => offset,
            status => {
                return Err(format!(
                    "origin responded with {status} instead of the rest of an object"
                ));
            }
        };
        let mut pieces = PieceVerifier::new(self.manifest.clone());
        pieces.resume_at(start);
        Ok(OriginPieces {
            body: response.into_body(),
            skip,
            bytes: Bytes::new(),
            pieces,
        })
    }
}

impl PieceSource {
    /// Returns the next piece.
    async fn piece(&mut self) -> Result<Bytes, SourceError> {
        match self {
            Self::Holders(gathering) => match gathering.next().await {
                Some(piece) => piece.map_err(SourceError::other),
                None => Err(SourceError::other("holders sent too few pieces")),
            },
            Self::Origin(origin) => origin.piece().await,
        }
    }
}

impl OriginPieces {
    async fn piece(&mut self) -> Result<Bytes, SourceError> {
        loop {
            let taken = self.pieces.take(&mut self.bytes);
            if let Some((_, piece, _)) = taken.map_err(|_| SourceError::Changed)? {
                return Ok(piece);
            }
            let bytes = match self.body.frame().await {
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
                Some(Err(error)) => return Err(error.into()),
                None => {
                    return Err(SourceError::other(
                        "the origin's body is shorter than the peer's",
                    ));
                }
            };
            let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX);
            let skipped = skipped.min(bytes.len());
            self.skip -= skipped as u64;
            self.bytes = bytes.slice(skipped..);
        }
    }
}
