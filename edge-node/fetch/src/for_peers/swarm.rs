//! Swarm distribution of a large object. When several nodes request it at once, this node sends each piece to one of
//! them, and tells the others where to fetch it ([`upstream::transfer::swarm`] is their side). A shield does this while
//! the object is still arriving, and so does the only holder of an object. The [tracker] makes the decisions.

mod body;
mod tracker;

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map},
    mem,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use cache::entry::{
    Entry,
    growing::{BodyError, Follower},
};
use membership::node::{FAST_UPLINK, NodeId};
use object::manifest::PIECE_BYTES;
use runtime::sync::locked;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use upstream::{
    shield::protocol::{BLOCK_BYTES, Frame, PieceAt, SwarmStart},
    transfer::{WINDOW_MAX, WINDOW_MIN, swarm::PieceReport},
};
use wire::timeouts;

pub use self::body::SwarmBody;
use self::tracker::{NODES_MAX, SEED, Tracker, Transfer};
use super::frame_sender::{FrameSender, RequesterGone};
use crate::services::Services;

/// How often late transfers are looked for while nothing else happens.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A member is dropped if it takes no available piece for this long. Its visitor may have paused a file that it does not store.
const STALL_MAX: Duration = Duration::from_secs(180);

/// The swarms that this node runs, by object number. A cloneable handle.
#[derive(Clone, Default)]
pub(crate) struct Swarms(Arc<Mutex<HashMap<u64, Arc<Swarm>>>>);

struct Swarm {
    body: SwarmBody,
    state: Mutex<SwarmState>,
}

struct SwarmState {
    tracker: Tracker,
    /// The members, by their numbers in the tracker.
    seats: BTreeMap<usize, Seat>,
    /// The number of leading pieces that this node has.
    available: u32,
    assigned_at: Instant,
}

struct Seat {
    id: NodeId,
    region: String,
    uplink: u64,
    /// Whether the member has the whole object, and only sends.
    is_complete: bool,
    /// The assignments that it has yet to be told, at most two for each piece of its window.
    unsent: Vec<PieceAt>,
    changed: Arc<Notify>,
}

/// A node's membership in a swarm, held while the object is forwarded to that node.
pub(crate) struct Member {
    swarms: Swarms,
    object: u64,
    swarm: Arc<Swarm>,
    number: usize,
    changed: Arc<Notify>,
    is_complete: bool,
}

impl Swarms {
    /// Adds the node `id` to the swarm for `entry`. Returns `None` if it is a member already, the swarm is full, or the
    /// object is not stored in pieces.
    pub(crate) fn join(&self, entry: &Entry, services: &Services, id: NodeId) -> Option<Member> {
        let view = services.upstream.peers.view();
        let changed = Arc::new(Notify::new());
        let seat = Seat {
            region: view
                .node(&id)
                .map(|node| node.region.clone())
                .unwrap_or_default(),
            uplink: view
                .node(&id)
                .map_or(FAST_UPLINK, |node| node.compared_uplink()),
            id,
            is_complete: false,
            unsent: Vec::new(),
            changed: changed.clone(),
        };
        let is_near = view
            .node(&services.me)
            .is_some_and(|me| me.region == seat.region);
        let mut swarms = locked(&self.0);
        let swarm = match swarms.entry(entry.object) {
            hash_map::Entry::Occupied(swarm) => swarm.into_mut(),
            hash_map::Entry::Vacant(vacant) => vacant.insert(Arc::new(Swarm {
                body: SwarmBody::of(entry, &services.cache)?,
                state: Mutex::new(SwarmState {
                    tracker: Tracker::new(timeouts::SWARM_MARGIN.get()),
                    seats: BTreeMap::new(),
                    available: 0,
                    assigned_at: Instant::now(),
                }),
            })),
        };
        let number = locked(&swarm.state).add(seat, is_near)?;
        Some(Member {
            swarms: self.clone(),
            object: entry.object,
            swarm: swarm.clone(),
            number,
            changed,
            is_complete: false,
        })
    }

    /// Records the end of a transfer to the node `id`. Returns `None` if that is no member of the swarm.
    pub(crate) fn report(&self, id: &NodeId, report: &PieceReport) -> Option<()> {
        let swarm = locked(&self.0).get(&report.swarm)?.clone();
        let mut state = locked(&swarm.state);
        let to = state.number_of(id)?;
        let from = report
            .holder
            .as_ref()
            .map_or(Some(SEED), |holder| state.number_of(holder));
        let piece = report.piece;
        let now = Instant::now();
        state
            .tracker
            .set_window(to, report.window.clamp(WINDOW_MIN, WINDOW_MAX));
        if report.has_arrived {
            state.tracker.received(to, piece, from, now);
        } else if let Some(from) = from {
            state.tracker.failed(Transfer { to, piece, from }, now);
        }
        state.assign(&swarm.body);
        state.seats.get(&to)?.changed.notify_one();
        Some(())
    }
}

impl SwarmState {
    /// Adds a member, which `is_near` if it is in this node's region.
    fn add(&mut self, seat: Seat, is_near: bool) -> Option<usize> {
        if self.number_of(&seat.id).is_some() {
            return None;
        }
        let number = (SEED + 1..NODES_MAX).find(|number| !self.seats.contains_key(number))?;
        let neighbours = self
            .seats
            .iter()
            .filter(|(_, other)| other.region == seat.region);
        self.tracker.join(
            number,
            neighbours
                .map(|(number, _)| *number)
                .chain(is_near.then_some(SEED)),
        );
        self.seats.insert(number, seat);
        let seats = self.seats.iter();
        self.tracker
            .set_uplinks(seats.map(|(number, seat)| (*number, seat.uplink)));
        Some(number)
    }

    fn number_of(&self, id: &NodeId) -> Option<usize> {
        self.seats
            .iter()
            .find_map(|(number, seat)| (seat.id == *id).then_some(*number))
    }

    /// Queues the transfers that can start now for their receivers.
    fn assign(&mut self, body: &SwarmBody) {
        while body.known_hash(self.available).is_some() {
            self.available += 1;
        }
        self.assigned_at = Instant::now();
        for transfer in self.tracker.assign(self.available, self.assigned_at) {
            let holder = self.seats.get(&transfer.from).map(|seat| seat.id.clone());
            if let Some(seat) = self.seats.get_mut(&transfer.to)
                && let Some(hash) = body.known_hash(transfer.piece)
            {
                seat.unsent.push(PieceAt {
                    index: transfer.piece,
                    hash,
                    holder,
                });
                seat.changed.notify_one();
            }
        }
    }
}

impl Member {
    /// Checks whether the swarm has other members.
    pub(crate) fn is_shared(&self) -> bool {
        locked(&self.swarm.state).seats.len() > 1
    }

    /// Sends this member the source of each of `pieces`, and the bytes of those that come from this node. `follower`
    /// keeps its missing pieces available while the body arrives. Returns the number of bytes sent once it has them all.
    pub(crate) async fn send_pieces(
        &mut self,
        out: &mut FrameSender,
        mut follower: Option<Follower>,
        pieces: Range<u32>,
    ) -> Result<Option<u64>, RequesterGone> {
        out.send(&[Frame::Swarm(SwarmStart {
            swarm: self.object,
            first: pieces.start,
        })])
        .await?;
        self.start_at(pieces.start);
        let mut own_pieces = VecDeque::new();
        let mut bytes = Bytes::new();
        let mut sent = 0;
        let mut active_at = Instant::now();
        while active_at.elapsed() < STALL_MAX {
            let (missing, assignments) = self.take_assignments();
            if missing.start >= pieces.end {
                self.is_complete = true;
                return Ok(Some(sent));
            }
            if missing.is_empty() || !assignments.is_empty() {
                active_at = Instant::now();
            }
            if let Some(follower) = &mut follower {
                follower.advance_to(u64::from(missing.start) * PIECE_BYTES as u64);
            }
            let (own, others): (Vec<_>, Vec<_>) =
                assignments.into_iter().partition(|at| at.holder.is_none());
            own_pieces.extend(own);
            own_pieces.retain(|at| at.index >= missing.start);
            let mut frames: Vec<_> = others.into_iter().map(Frame::Piece).collect();
            if bytes.is_empty()
                && let Some(at) = own_pieces.pop_front()
            {
                let reading = timeout(
                    timeouts::PIECE_READ.get(),
                    self.swarm.body.read_piece(at.index),
                );
                let Ok(Ok(piece)) = out.wait(reading).await? else {
                    // The fault is this node's. With no end frame, the requester resumes from another source.
                    return Ok(None);
                };
                bytes = piece;
                frames.push(Frame::Piece(at));
            }
            if !bytes.is_empty() {
                let block = bytes.split_to(bytes.len().min(BLOCK_BYTES));
                sent += block.len() as u64;
                frames.push(Frame::Block(block));
            }
            if !frames.is_empty() {
                out.send(&frames).await?;
            } else if let Err(error) = out
                .wait(self.wait_for_change(missing.end..pieces.end))
                .await?
            {
                out.send(&[Frame::Failed(error.into())]).await?;
                break;
            }
        }
        Ok(None)
    }

    fn start_at(&self, piece: u32) {
        let mut state = locked(&self.swarm.state);
        state.tracker.start_at(self.number, piece);
        state.tracker.set_window(self.number, WINDOW_MIN);
        state.assign(&self.swarm.body);
    }

    /// Returns the available pieces from the first that this member lacks, and its new assignments.
    fn take_assignments(&self) -> (Range<u32>, Vec<PieceAt>) {
        let body = &self.swarm.body;
        let mut state = locked(&self.swarm.state);
        if state.assigned_at.elapsed() >= CHECK_INTERVAL
            || body.known_hash(state.available).is_some()
        {
            state.assign(body);
        }
        let unsent = state
            .seats
            .get_mut(&self.number)
            .map(|seat| mem::take(&mut seat.unsent));
        (
            state.tracker.next_piece(self.number)..state.available,
            unsent.unwrap_or_default(),
        )
    }

    /// Waits until there may be something to send. Fails if the body ends without the `outstanding` pieces.
    async fn wait_for_change(&self, outstanding: Range<u32>) -> Result<(), BodyError> {
        tokio::select! {
            () = self.changed.notified() => Ok(()),
            () = sleep(CHECK_INTERVAL) => Ok(()),
            hash = self.swarm.body.piece_hash(outstanding.start), if !outstanding.is_empty() => hash.map(drop),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut swarms = locked(&self.swarms.0);
        let mut state = locked(&self.swarm.state);
        if self.is_complete
            && let Some(seat) = state.seats.get_mut(&self.number)
        {
            seat.is_complete = true;
        } else {
            state.seats.remove(&self.number);
            state.tracker.leave(self.number);
        }
        if state.seats.values().all(|seat| seat.is_complete) {
            swarms.remove(&self.object);
        }
    }
}
