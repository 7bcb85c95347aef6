//! A member's side of a swarm, in which a shield distributes an object among the nodes that fetch it at the same time.
//! The shield names the source of each piece, and the member reports each result. It decides nothing itself.

mod report;

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use membership::node::NodeId;
use object::{
    key::Key,
    manifest::{PIECE_BYTES, PieceHash, author::Author, piece_length},
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    task::{AbortHandle, JoinSet},
};
use wire::timeouts;

pub use self::report::PieceReport;
use super::{Transfers, scheduler::WINDOW_MAX};
use crate::{
    peers::{PeerError, Peers, PieceRun, selection::Candidate},
    shield::{
        protocol::{BodyPart, PieceAt, ShieldBody, ShieldBodyError, SwarmStart},
        route::ShieldTarget,
    },
};

/// Maximum number of buffered parts of the shield's response, which are blocks of 64 KiB.
const BUFFERED_PARTS_MAX: usize = 2;
/// Maximum number of running requests: two for each piece of the window, and their reports.
const REQUESTS_MAX: usize = 4 * WINDOW_MAX as usize;

/// A verified piece.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The piece's number.
    pub index: u32,
    /// The piece's hash.
    pub hash: PieceHash,
    /// The piece's bytes.
    pub bytes: Bytes,
    /// Whether the piece came from a peer instead of the shield.
    pub from_peer: bool,
}

/// The object to fetch in a swarm, and its shield.
#[derive(Debug)]
pub struct SwarmObject<'a> {
    /// The cache key.
    pub key: Key,
    /// The visitor's headers; those that identify the visitor are not sent.
    pub headers: &'a HeaderMap,
    /// The shield that distributes the object.
    pub shield: &'a ShieldTarget,
    /// The length of the whole object.
    pub length: u64,
}

/// The pieces of an object in a swarm, in order of arrival. Dropping it cancels all requests.
pub struct Swarm {
    peers: Peers,
    key: Key,
    headers: HeaderMap,
    shield: ShieldTarget,
    length: u64,
    number: u64,
    /// The first missing piece.
    next: u32,
    /// The pieces that have arrived beyond `next`.
    ahead: BTreeSet<u32>,
    window: u32,
    /// The piece that the shield is sending, and its bytes so far.
    pushed: Option<(PieceAt, BytesMut)>,
    /// The piece that was returned last. It is reported once the caller has made it available to peers.
    unreported: Option<PieceAt>,
    shield_parts: mpsc::Receiver<Result<BodyPart, ShieldBodyError>>,
    author: oneshot::Receiver<Author>,
    /// The reader of the shield's response, and the reports.
    shield_tasks: JoinSet<Result<(), PeerError>>,
    fetches: JoinSet<(PieceAt, Option<Bytes>)>,
    /// The piece of each task in `fetches`.
    fetching: Vec<(u32, AbortHandle)>,
    _budget_permit: Option<OwnedSemaphorePermit>,
}

impl Transfers {
    /// Starts fetching the pieces of the object that `incoming` describes.
    pub fn swarm(
        &self,
        object: &SwarmObject<'_>,
        mut incoming: ShieldBody,
        start: SwarmStart,
    ) -> Swarm {
        let count = object.length.div_ceil(PIECE_BYTES as u64);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let (window, budget_permit) = self.read_ahead.window(count.saturating_sub(start.first));
        let (parts_sender, shield_parts) = mpsc::channel(BUFFERED_PARTS_MAX);
        let (author_sender, author) = oneshot::channel();
        incoming.tolerate(timeouts::SWARM_SILENCE.get());
        let mut shield_tasks = JoinSet::new();
        shield_tasks.spawn(async move {
            while let Some(part) = incoming.next().await {
                // The send fails if the swarm transfer was dropped, which is harmless.
                let _ = parts_sender.send(part).await;
            }
            if let Some(author) = incoming.author {
                let _ = author_sender.send(author);
            }
            // The author must be available when the parts end.
            drop(parts_sender);
            Ok(())
        });
        Swarm {
            peers: self.peers.clone(),
            key: object.key,
            headers: object.headers.clone(),
            shield: object.shield.clone(),
            length: object.length,
            number: start.swarm,
            next: start.first,
            ahead: BTreeSet::new(),
            window,
            pushed: None,
            unreported: None,
            shield_parts,
            author,
            shield_tasks,
            fetches: JoinSet::new(),
            fetching: Vec::new(),
            _budget_permit: budget_permit,
        }
    }
}

impl Swarm {
    /// Returns the next piece that arrives, in any order; `None` when the shield's response has ended. Cancel-safe.
    ///
    /// # Errors
    ///
    /// The shield failed; earlier pieces are valid.
    pub async fn next(&mut self) -> Result<Option<Piece>, ShieldBodyError> {
        if let Some(at) = self.unreported.take() {
            self.report(at, true);
        }
        loop {
            let has_room = self.fetches.len() + self.shield_tasks.len() < REQUESTS_MAX;
            let received = tokio::select! {
                biased;
                Some(fetched) = self.fetches.join_next() => fetched.ok().and_then(|(at, bytes)| self.accept(at, bytes)),
                part = self.shield_parts.recv(), if has_room => match part {
                    Some(part) => self.handle_part(part?).map_err(ShieldBodyError::Shield)?,
                    None => return Ok(None),
                },
                Some(ended) = self.shield_tasks.join_next() => match ended {
                    Ok(Err(error)) => return Err(ShieldBodyError::Shield(error)),
                    _ => None,
                },
            };
            if received.is_some() {
                return Ok(received);
            }
        }
    }

    /// Returns the author that the shield reported; available once its response has ended.
    pub fn author(&mut self) -> Option<Author> {
        self.author.try_recv().ok()
    }

    fn handle_part(&mut self, part: BodyPart) -> Result<Option<Piece>, PeerError> {
        let unexpected = || PeerError::InvalidResponse("unexpected frame".into());
        match part {
            BodyPart::Piece(at)
                if at.index < self.next.saturating_add(self.window)
                    && piece_length(self.length, at.index) > 0 =>
            {
                if at.holder.is_none() {
                    let buffer = BytesMut::with_capacity(piece_length(self.length, at.index));
                    self.pushed = Some((at, buffer));
                } else if !self.has(at.index) {
                    self.fetch(at);
                }
                Ok(None)
            }
            BodyPart::Bytes(bytes) => {
                let (at, mut piece) = self.pushed.take().ok_or_else(unexpected)?;
                piece.extend_from_slice(&bytes);
                let length = piece_length(self.length, at.index);
                if piece.len() < length {
                    self.pushed = Some((at, piece));
                    return Ok(None);
                }
                if piece.len() > length || *blake3::hash(&piece).as_bytes() != at.hash {
                    return Err(PeerError::Corrupt { piece: at.index });
                }
                Ok(self.accept(at, Some(piece.freeze())))
            }
            BodyPart::Piece(_) | BodyPart::Swarm(_) => Err(unexpected()),
        }
    }

    fn fetch(&mut self, at: PieceAt) {
        let index = at.index;
        let run = PieceRun::one(index, at.hash, piece_length(self.length, index));
        let holder = at.holder.as_ref().and_then(|id| candidate(&self.peers, id));
        let peers = self.peers.clone();
        let key = self.key;
        let headers = self.headers.clone();
        let fetching = async move {
            let mut pieces = peers
                .fetch_pieces(&holder?, key, &headers, run)
                .await
                .ok()?;
            pieces.next().await?.ok()
        };
        let task = self.fetches.spawn(async move { (at, fetching.await) });
        self.fetching.retain(|(_, task)| !task.is_finished());
        self.fetching.push((index, task));
    }

    /// Handles the end of a transfer, whose `bytes` are verified. Returns the piece if it is new.
    fn accept(&mut self, at: PieceAt, bytes: Option<Bytes>) -> Option<Piece> {
        if self.has(at.index) {
            return None;
        }
        let Some(bytes) = bytes else {
            self.report(at, false);
            return None;
        };
        for (_, task) in self
            .fetching
            .extract_if(.., |(index, _)| *index == at.index)
        {
            task.abort();
        }
        self.ahead.insert(at.index);
        while self.ahead.remove(&self.next) {
            self.next += 1;
        }
        let piece = Piece {
            index: at.index,
            hash: at.hash,
            bytes,
            from_peer: at.holder.is_some(),
        };
        self.unreported = Some(at);
        Some(piece)
    }

    fn report(&mut self, at: PieceAt, has_arrived: bool) {
        let report = PieceReport {
            swarm: self.number,
            piece: at.index,
            has_arrived,
            window: self.window,
            holder: at.holder,
        };
        self.shield_tasks
            .spawn(report.send(self.peers.clone(), self.shield.clone()));
    }

    fn has(&self, index: u32) -> bool {
        index < self.next || self.ahead.contains(&index)
    }
}

/// Returns a node as a candidate for piece requests; `None` if it is not in the cluster view.
fn candidate(peers: &Peers, id: &NodeId) -> Option<Candidate> {
    let view = peers.view();
    Some(Candidate {
        id: id.clone(),
        addr: peers.address(view.node(id)?).to_owned(),
        region: String::new(),
        score: 0.0,
        round_trip_ms: 0.0,
        why: String::new(),
    })
}
