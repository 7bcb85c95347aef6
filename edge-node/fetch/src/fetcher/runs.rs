//! Runs: origin responses with several missing slices of a file. The fill of each slice reads its piece, and leaves the
//! response to the fill of the next. So the response is read at the pace of its readers, and all its pieces are of one
//! version even if the file is replaced.

use std::{
    collections::HashMap,
    ops::Range,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use cache::{FillWaiter, Filler, memory::transfers::TransferMemory};
use futures_util::stream;
use http_body::Frame;
use http_body_util::BodyExt as _;
use object::key::Key;
use runtime::sync::locked;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{sleep, timeout},
};
use upstream::{
    http_client::Fault,
    origin::{OriginBody, OriginError},
};

use crate::request::slice::AHEAD_MAX;

/// How long a response stays open for the fill of its next piece. It occupies a worker of the origin meanwhile.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long a fill waits for those of the pieces before it, whose requests it may have overtaken.
const ORDER_WAIT_MAX: Duration = Duration::from_millis(500);

/// The runs of this node, by their file and their next piece. Their number is limited by their memory.
#[derive(Clone, Default)]
pub(crate) struct Runs(Arc<Shared>);

type Offers = HashMap<(Key, u32), Offer>;

#[derive(Default)]
struct Shared {
    offers: Mutex<Offers>,
    offered: Notify,
}

/// The right to continue a run with its next piece.
pub(crate) struct Offer {
    /// The end of the run's pieces.
    pub(crate) end: u32,
    /// The fill of the piece before, whose entry has the run's headers.
    pub(crate) before: FillWaiter,
    pub(crate) turn: Turn,
    memory: Arc<TransferMemory>,
    /// Ends the task that would withdraw the offer.
    _expiry: oneshot::Receiver<()>,
}

/// The response of a run, once the pieces before have been read.
pub(crate) struct Turn(mpsc::Receiver<Rest>);

/// The duty to leave a run to the fill of the next piece.
pub(crate) struct Handover(mpsc::Sender<Rest>, oneshot::Sender<()>);

/// The unread part of a run.
struct Rest {
    chunk: Bytes,
    body: OriginBody,
}

impl Runs {
    /// Takes the offer for a `piece` of `file`, if a run is there or about to get there. The `filler` then offers the next.
    pub(crate) async fn join(
        &self,
        file: Key,
        piece: u32,
        filler: &Filler,
    ) -> Option<(Offer, Option<Handover>)> {
        let joining = async {
            loop {
                let offered = pin!(self.0.offered.notified());
                {
                    let mut offers = locked(&self.0.offers);
                    if let Some(offer) = offers.remove(&(file, piece)) {
                        let memory = offer.memory.clone();
                        let next = self.offer(&mut offers, file, piece..offer.end, filler, memory);
                        return Some((offer, next));
                    }
                    let reaches =
                        |earlier| (offers.get(&(file, earlier))).is_some_and(|run| piece < run.end);
                    if !(piece.saturating_sub(AHEAD_MAX as u32)..piece).any(reaches) {
                        return None;
                    }
                }
                offered.await;
            }
        };
        timeout(ORDER_WAIT_MAX, joining).await.ok()?
    }

    /// Begins a run with these `pieces` of `file`, if they are several. The `filler` reads the first.
    pub(crate) fn begin(
        &self,
        file: Key,
        pieces: Range<u32>,
        filler: &Filler,
        memory: TransferMemory,
    ) -> Option<Handover> {
        self.offer(
            &mut locked(&self.0.offers),
            file,
            pieces,
            filler,
            Arc::new(memory),
        )
    }

    /// Offers the `pieces` after the first, which the `filler` reads.
    fn offer(
        &self,
        offers: &mut Offers,
        file: Key,
        mut pieces: Range<u32>,
        filler: &Filler,
        memory: Arc<TransferMemory>,
    ) -> Option<Handover> {
        let place = (file, pieces.nth(1)?);
        let (rest, turn) = mpsc::channel(1);
        let (handing_over, handed_over) = oneshot::channel();
        let (mut is_open, expiry) = oneshot::channel();
        let offer = Offer {
            end: pieces.end,
            before: filler.follow(),
            turn: Turn(turn),
            memory,
            _expiry: expiry,
        };
        offers.insert(place, offer);
        self.0.offered.notify_waiters();
        let runs = self.clone();
        tokio::spawn(async move {
            let idle = async {
                if handed_over.await.is_ok() {
                    sleep(IDLE_MAX).await;
                }
            };
            tokio::select! {
                biased;
                () = is_open.closed() => {}
                () = idle => drop(locked(&runs.0.offers).remove(&place)),
            }
        });
        Some(Handover(rest, handing_over))
    }

    /// Closes the responses that no fill is reading. Returns whether there were any.
    pub(crate) fn close_idle(&self) -> bool {
        let mut offers = locked(&self.0.offers);
        offers
            .extract_if(|_, offer| !offer.turn.0.is_empty())
            .count()
            > 0
    }
}

impl Turn {
    /// Returns the turn of the first piece of `body`.
    pub(crate) fn first(body: OriginBody) -> Self {
        let (rest, turn) = mpsc::channel(1);
        let chunk = Bytes::new();
        // The channel has room.
        let _ = rest.try_send(Rest { chunk, body });
        Self(turn)
    }

    /// Checks whether the run has ended before this piece.
    pub(crate) fn is_over(&self) -> bool {
        self.0.is_closed() && self.0.is_empty()
    }

    /// Returns the next `length` bytes of the run as a body. The rest goes to `next`.
    pub(crate) fn read(self, length: u64, next: Option<Handover>) -> OriginBody {
        let piece = Piece {
            turn: self,
            rest: None,
            left: length as usize,
            next,
        };
        OriginBody::from_frames(stream::try_unfold(piece, Piece::next_frame), Some(length))
    }
}

/// The reader of one piece of a run.
struct Piece {
    turn: Turn,
    rest: Option<Rest>,
    left: usize,
    next: Option<Handover>,
}

impl Piece {
    async fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, OriginError> {
        if self.left == 0 {
            return Ok(None);
        }
        let ended = || ended_early("the response with several slices has ended early");
        let mut rest = match self.rest.take() {
            Some(rest) => rest,
            None => self.turn.0.recv().await.ok_or_else(ended)?,
        };
        while rest.chunk.is_empty() {
            let frame = rest.body.frame().await.ok_or_else(ended)??;
            rest.chunk = frame.into_data().unwrap_or_default();
        }
        let bytes = rest.chunk.split_to(self.left.min(rest.chunk.len()));
        self.left -= bytes.len();
        if self.left > 0 {
            self.rest = Some(rest);
        } else if let Some(Handover(next, handed_over)) = self.next.take() {
            // If the offer is gone, this closes the response.
            let _ = next.try_send(rest);
            let _ = handed_over.send(());
        }
        Ok(Some((Frame::data(bytes), self)))
    }
}

/// Returns the error of a body that consists of slices.
pub(crate) fn ended_early(detail: impl ToString) -> OriginError {
    OriginError {
        kind: Fault::ClosedEarly,
        origin: "(slices)".to_owned(),
        detail: detail.to_string(),
    }
}
