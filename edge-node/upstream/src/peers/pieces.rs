//! Pieces of an object as they arrive from a peer, each verified before it is used.

use std::{ops::Range, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::BodyExt as _;
use object::manifest::{Manifest, PIECE_BYTES, PieceHash, run_hash};
use runtime::{causes::error_chain, timer::timeout_excluding_stalls};
use wire::timeouts;

use super::{PeerError, PeerRequest};
use crate::http_client::{self, Fault, IncomingBody};

/// Time allowed per full piece, so that a peer cannot trickle bytes forever. Less than 35 kB/s is of no use.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns how long a peer may take to send this many bytes, once it has started.
pub(super) fn read_timeout(base: Duration, bytes: usize) -> Duration {
    base + PIECE_TIMEOUT.mul_f64(bytes as f64 / PIECE_BYTES as f64)
}

/// A run of consecutive pieces to request from a peer, with their expected hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PieceRun {
    pub(super) first: u32,
    /// The hash and length of each piece, in order.
    pub(super) expected: Vec<(PieceHash, usize)>,
}

impl PieceRun {
    /// Creates a run of the single piece `index`.
    pub(crate) fn one(index: u32, hash: PieceHash, length: usize) -> Self {
        Self {
            first: index,
            expected: vec![(hash, length)],
        }
    }

    /// Creates a run of the pieces in `wanted` that `manifest` lists.
    pub(crate) fn of(manifest: &Manifest, wanted: Range<u32>) -> Self {
        let hashes = manifest.pieces.iter().zip(0_u32..);
        let hashes = hashes.skip(wanted.start as usize).take(wanted.len());
        Self {
            first: wanted.start,
            expected: hashes
                .map(|(hash, index)| (*hash, manifest.piece_length(index)))
                .collect(),
        }
    }

    pub(super) fn hash(&self) -> PieceHash {
        run_hash(self.expected.iter().map(|(hash, _)| hash))
    }

    /// Returns a stream that reads these pieces from `bytes`.
    pub(super) fn into_stream(self, bytes: BodyReader) -> PieceStream {
        let mut expected = self.expected;
        expected.reverse();
        PieceStream {
            bytes,
            expected,
            next: self.first,
            prefetched: None,
        }
    }
}

/// The pieces of an object, in order, each verified against the length and hash in the manifest. Dropping the stream
/// early closes the connection.
pub struct PieceStream {
    bytes: BodyReader,
    /// The hashes and lengths of the pieces that are still to come, the next one last.
    expected: Vec<(PieceHash, usize)>,
    /// The number of the next piece to read.
    next: u32,
    /// The piece before `next`, if it was read ahead and not returned yet.
    prefetched: Option<Bytes>,
}

impl PieceStream {
    /// Returns the next piece; `None` after the last one, and after an error. Cancel-safe.
    ///
    /// # Errors
    ///
    /// The peer failed. Earlier pieces are valid.
    pub async fn next(&mut self) -> Option<Result<Bytes, PeerError>> {
        if let Some(proved) = self.prefetched.take() {
            return Some(Ok(proved));
        }
        let (hash, length) = *self.expected.last()?;
        let piece = self.next;
        let taken = self.bytes.take_in_time(length).await;
        let checked = taken.and_then(|bytes| {
            if blake3::hash(&bytes) == blake3::Hash::from_bytes(hash) {
                Ok(bytes)
            } else {
                Err(PeerError::Corrupt { piece })
            }
        });
        match &checked {
            Ok(_) => {
                self.expected.pop();
                self.next += 1;
            }
            Err(_) => self.expected.clear(),
        }
        if self.expected.is_empty()
            && let Some(request) = self.bytes.request.take()
        {
            request.finish("hit", checked.as_ref().map(drop));
        }
        Some(checked)
    }

    /// Waits for the next piece, which proves that the peer has what its manifest lists. [`next`](Self::next) then
    /// returns that piece at once.
    ///
    /// # Errors
    ///
    /// The peer failed, and the stream has ended.
    pub async fn verify_next(&mut self) -> Result<(), PeerError> {
        if self.prefetched.is_none()
            && let Some(piece) = self.next().await
        {
            self.prefetched = Some(piece?);
        }
        Ok(())
    }

    /// Returns the number of the next piece.
    pub fn position(&self) -> u32 {
        self.next - u32::from(self.prefetched.is_some())
    }

    /// Returns the number of the last piece plus one.
    pub fn end(&self) -> u32 {
        self.next
            + u32::try_from(self.expected.len()).expect("the manifest limits the number of pieces")
    }

    /// Attaches `request` to this stream, so that the stream's result counts towards the peer's health; at once if no
    /// pieces remain.
    pub(super) fn report_to(&mut self, request: PeerRequest) {
        if self.expected.is_empty() {
            request.finish("hit", Ok(()));
        } else {
            self.bytes.request = Some(request);
        }
    }
}

runtime::debug_by_name!(PieceStream);

/// A body that is read in parts of known length.
pub(crate) struct BodyReader {
    /// The rest of the body.
    incoming: IncomingBody,
    frame: Bytes,
    /// The beginning of a part that spans several frames.
    partial: BytesMut,
    /// The request that this body belongs to; it ends with the body.
    pub(crate) request: Option<PeerRequest>,
    /// The timeout between two reads.
    pub(crate) idle_timeout: Duration,
    /// Whether a failed probe of the peer ends the body before that timeout.
    pub(crate) is_probed: bool,
}

impl BodyReader {
    pub(crate) fn new(incoming: IncomingBody) -> Self {
        Self {
            incoming,
            frame: Bytes::new(),
            partial: BytesMut::new(),
            idle_timeout: timeouts::BETWEEN_BYTES.get(),
            request: None,
            is_probed: true,
        }
    }

    /// Describes the rest of the body, as [`IncomingBody::expect`] does.
    pub(crate) fn expect(&mut self, length: Option<u64>, is_endless: bool) {
        self.incoming.expect(length, is_endless);
    }

    /// Returns the bytes that were received but not taken, and the rest of the body.
    pub(crate) fn into_rest(self) -> (Bytes, IncomingBody) {
        (self.frame, self.incoming)
    }

    /// Reads a piece or a frame of `length` bytes, which the peer must not trickle.
    pub(crate) async fn take_in_time(&mut self, length: usize) -> Result<Bytes, PeerError> {
        let longest = read_timeout(timeouts::PIECE_BASE.get(), length);
        let taken = timeout_excluding_stalls(longest, self.take(length)).await;
        taken.unwrap_or(Err(PeerError::Stalled))
    }

    /// Reads the next `length` bytes, without copying if one frame holds them.
    pub(crate) async fn take(&mut self, length: usize) -> Result<Bytes, PeerError> {
        loop {
            if self.partial.is_empty() && self.frame.len() >= length {
                return Ok(self.frame.split_to(length));
            }
            let missing = length - self.partial.len();
            if self.partial.is_empty() {
                self.partial.reserve(length);
            }
            self.partial
                .put(self.frame.split_to(missing.min(self.frame.len())));
            if self.partial.len() == length {
                return Ok(self.partial.split().freeze());
            }
            let frame = timeout_excluding_stalls(self.idle_timeout, self.incoming.frame());
            let frame = async { frame.await.ok_or(PeerError::Stalled) };
            let frame = match self.request.as_mut().filter(|_| self.is_probed) {
                Some(request) => request.await_part(frame).await,
                None => frame.await,
            };
            self.frame = match frame? {
                None => return Err(PeerError::ClosedEarly),
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
                Some(Err(e)) if http_client::body_fault(&e) == Fault::InvalidHttp => {
                    return Err(PeerError::InvalidResponse(error_chain(&e)));
                }
                Some(Err(_)) => return Err(PeerError::ClosedEarly),
            };
        }
    }
}
