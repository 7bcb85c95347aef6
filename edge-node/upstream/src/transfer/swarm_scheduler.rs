//! Decides from which node to request each piece of an object in a swarm, for [`super::swarm`]. No I/O: the caller
//! reports events and the time, and gets the next request.
//!
//! When several nodes fetch one large object at the same time, its shield sends each piece to only one of them, and
//! tells the others which node that is. A piece that the shield sends unrequested is *pushed*; the others are requested
//! from peers one by one. If a peer fails, or is late with the piece that the reader waits for, this node reports it to
//! the shield, which sends the piece itself or names a node that has it by now. So the shield learns which peers should
//! get no more pieces, and need not send a piece to all nodes because one is slow.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    ops::Range,
    time::Duration,
};

use cluster::membership::node::NodeId;
use tokio::time::Instant;

/// The time that a piece is assumed to take before any has been timed, in seconds.
const PIECE_TIME_UNKNOWN: f64 = 0.375;
/// A peer is late when a piece has taken this multiple of the average time.
const LATE_FACTOR: f64 = 2.0;
/// Maximum timeout for the piece that the reader waits for. Beyond it, the shield is the better choice, however slow
/// all other pieces are.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Maximum timeout for pieces that the reader does not wait for yet.
const READ_AHEAD_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Maximum concurrent requests to the shield, besides the one for the piece that the reader waits for. All nodes share
/// the shield's link: if each requested a whole window, it would be saturated beyond their timeouts.
const SHIELD_CONCURRENCY_MAX: usize = 2;
/// Failed shield requests for one piece, each after a timeout of seconds, after which the shield counts as lost. One
/// may stall on a saturated link, but each further request to a dead shield delays the reader.
const SHIELD_FAILURES_MAX: u32 = 2;
/// Backoff after the shield failed to deliver a piece.
const SHIELD_FAILURE_BACKOFF: Duration = Duration::from_secs(1);
/// Weight of the newest piece in the average.
const PIECE_TIME_ALPHA: f64 = 0.25;
/// Backoff after a peer was busy or did not have the piece yet.
const PEER_BACKOFF: Duration = Duration::from_millis(50);
/// Backoff after the shield was busy. It gets [`SHIELD_REQUESTS_MAX`] attempts, and a saturated link takes seconds to
/// clear.
const SHIELD_BUSY_BACKOFF: Duration = Duration::from_millis(250);
/// Maximum number of shield requests for one piece; more would yield nothing new.
const SHIELD_REQUESTS_MAX: u32 = 8;

/// The node that a request goes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The peer that has the piece, as the shield said.
    Peer(NodeId),
    /// The shield, as the fallback for the named peer, which did not deliver the piece.
    Shield(NodeId),
}

/// The next request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    /// Number of the request, to report its result.
    pub(super) request: u64,
    /// The piece to request.
    pub(super) piece: u32,
    /// The node to request it from.
    pub(super) target: Target,
}

/// The outcome of a request that returned no piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestOutcome {
    /// Retry later: the node is busy, or does not have the piece yet.
    RetryLater,
    /// The shield says that the named node has the piece.
    Elsewhere(NodeId),
    /// The node cannot deliver the piece, or failed.
    Failed,
    /// The request was cancelled, because the piece came from elsewhere.
    Cancelled,
}

/// The state of one fetch in a swarm.
#[derive(Debug)]
pub(super) struct SwarmSchedule {
    count: u32,
    window: u32,
    /// Extra time before a peer is late.
    late_margin: Duration,
    /// The first missing piece.
    next: u32,
    /// The time since which the reader has been waiting for `next`.
    next_since: Instant,
    /// The state of each piece, from the first missing one to the last one that the shield announced.
    slots: VecDeque<Slot>,
    requests: BTreeMap<u64, SwarmRequest>,
    next_request_id: u64,
    /// Peers that were late or failed, and have not been in time since. Their pieces are requested elsewhere even
    /// before the reader waits for them.
    distrusted: HashSet<NodeId>,
    /// Average seconds from a request to its piece.
    piece_time: Option<f64>,
    is_stuck: bool,
}

#[derive(Debug)]
struct Slot {
    has_arrived: bool,
    /// The peer that has the piece; `None` if the shield pushes it.
    holder: Option<Holder>,
    shield_requests: u32,
    shield_failures: u32,
}

#[derive(Debug)]
struct Holder {
    id: NodeId,
    since: Instant,
    not_before: Instant,
    failed: bool,
}

impl Holder {
    fn new(id: NodeId, now: Instant) -> Self {
        Self {
            id,
            since: now,
            not_before: now,
            failed: false,
        }
    }
}

#[derive(Debug)]
struct SwarmRequest {
    piece: u32,
    target: Target,
    since: Instant,
}

impl SwarmSchedule {
    /// Creates the state for `pieces`, with at most `window` of them announced ahead of the reader.
    pub(super) fn new(
        pieces: Range<u32>,
        window: u32,
        late_margin: Duration,
        now: Instant,
    ) -> Self {
        Self {
            count: pieces.end,
            window: window.max(1),
            late_margin,
            next: pieces.start,
            next_since: now,
            slots: VecDeque::new(),
            requests: BTreeMap::new(),
            next_request_id: 0,
            distrusted: HashSet::new(),
            piece_time: None,
            is_stuck: false,
        }
    }

    /// Returns the next piece that the shield will announce, if the window has room for it.
    pub(super) fn next_announced(&self) -> Option<u32> {
        let next = self.next + self.slots.len() as u32;
        let has_room = self.slots.len() < self.window as usize;
        (next < self.count && has_room).then_some(next)
    }

    /// Records the shield's announcement of the next piece; without a `holder`, the shield pushes it.
    pub(super) fn announced(&mut self, holder: Option<NodeId>, now: Instant) {
        self.slots.push_back(Slot {
            has_arrived: false,
            holder: holder.map(|id| Holder::new(id, now)),
            shield_requests: 0,
            shield_failures: 0,
        });
    }

    /// Returns the next request to send now, if any. Call it until it returns `None`.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<Assignment> {
        let at_shield = |q: &&SwarmRequest| matches!(q.target, Target::Shield(_));
        let at_shield = self.requests.values().filter(at_shield).count();
        let (piece, target) = (self.next..).zip(&self.slots).find_map(|(piece, slot)| {
            let holder = slot.holder.as_ref().filter(|_| !slot.has_arrived)?;
            let is_requested = |shield| {
                let mut requests = self.requests.values();
                requests
                    .any(|q| q.piece == piece && matches!(q.target, Target::Shield(_)) == shield)
            };
            if now < holder.not_before || is_requested(true) {
                None
            } else if holder.failed || self.late_at(piece, holder) <= now {
                let has_room = piece == self.next || at_shield < SHIELD_CONCURRENCY_MAX;
                has_room.then(|| (piece, Target::Shield(holder.id.clone())))
            } else if is_requested(false) {
                None
            } else {
                Some((piece, Target::Peer(holder.id.clone())))
            }
        })?;
        if let Target::Shield(late) = &target {
            self.distrusted.insert(late.clone());
            let slot = &mut self.slots[(piece - self.next) as usize];
            slot.shield_requests += 1;
            if slot.shield_requests > SHIELD_REQUESTS_MAX {
                self.is_stuck = true;
                return None;
            }
        }
        let request = self.next_request_id;
        self.next_request_id += 1;
        let pending = SwarmRequest {
            piece,
            target: target.clone(),
            since: now,
        };
        self.requests.insert(request, pending);
        Some(Assignment {
            request,
            piece,
            target,
        })
    }

    /// Returns when [`SwarmSchedule::next_request`] may have a new request even if no event occurs.
    pub(super) fn next_wake(&self, now: Instant) -> Option<Instant> {
        let missing = (self.next..)
            .zip(&self.slots)
            .filter(|(_, s)| !s.has_arrived);
        let times = missing.filter_map(|(piece, slot)| {
            let holder = slot.holder.as_ref()?;
            Some([self.late_at(piece, holder), holder.not_before])
        });
        times.flatten().filter(|at| *at > now).min()
    }

    /// Records that a verified piece arrived. Returns `false` for a duplicate.
    pub(super) fn arrived(&mut self, piece: u32, now: Instant) -> bool {
        let at = piece.checked_sub(self.next);
        let Some(slot) = at.and_then(|at| self.slots.get_mut(at as usize)) else {
            return false;
        };
        if std::mem::replace(&mut slot.has_arrived, true) {
            return false;
        }
        while self.slots.pop_front_if(|slot| slot.has_arrived).is_some() {
            self.next += 1;
            self.next_since = now;
        }
        true
    }

    /// Records that `request` delivered its piece. Returns whether the piece is new.
    pub(super) fn delivered(&mut self, request: u64, now: Instant) -> bool {
        let Some(pending) = self.requests.remove(&request) else {
            return false;
        };
        let took = now.saturating_duration_since(pending.since).as_secs_f64();
        if let Target::Peer(id) = &pending.target
            && took <= self.expected_time().as_secs_f64()
        {
            self.distrusted.remove(id);
        }
        let average = |old: f64| old + PIECE_TIME_ALPHA * (took - old);
        self.piece_time = Some(self.piece_time.map_or(took, average));
        self.arrived(pending.piece, now)
    }

    /// Records that `request` ended without its piece.
    pub(super) fn ended(&mut self, request: u64, how: RequestOutcome, now: Instant) {
        let Some(SwarmRequest { piece, target, .. }) = self.requests.remove(&request) else {
            return;
        };
        let at = piece.checked_sub(self.next);
        let slot = at.and_then(|at| self.slots.get_mut(at as usize));
        let Some(Slot {
            holder: Some(holder),
            shield_failures,
            ..
        }) = slot
        else {
            return;
        };
        match (how, target) {
            (RequestOutcome::Cancelled, _) => {}
            (RequestOutcome::RetryLater, Target::Peer(_)) => holder.not_before = now + PEER_BACKOFF,
            (RequestOutcome::RetryLater, Target::Shield(_)) => {
                holder.not_before = now + SHIELD_BUSY_BACKOFF
            }
            (RequestOutcome::Elsewhere(id), Target::Shield(_)) => *holder = Holder::new(id, now),
            (RequestOutcome::Failed, Target::Shield(_)) => {
                holder.not_before = now + SHIELD_FAILURE_BACKOFF;
                *shield_failures += 1;
                self.is_stuck |= *shield_failures >= SHIELD_FAILURES_MAX;
            }
            // The failure of a peer that has been replaced meanwhile does not matter.
            (_, Target::Peer(id)) if id == holder.id => holder.failed = true,
            _ => {}
        }
    }

    /// Returns the requests that are no longer needed: the piece came from elsewhere, or has another holder by now. End
    /// each with [`RequestOutcome::Cancelled`].
    pub(super) fn obsolete_requests(&self) -> Vec<u64> {
        let is_obsolete = |pending: &SwarmRequest| {
            let at = pending.piece.checked_sub(self.next);
            let slot = at.and_then(|at| self.slots.get(at as usize));
            let slot = slot.filter(|slot| !slot.has_arrived);
            match (slot.and_then(|slot| slot.holder.as_ref()), &pending.target) {
                (None, _) => true,
                (Some(_), Target::Shield(_)) => false,
                (Some(holder), Target::Peer(id)) => holder.id != *id,
            }
        };
        let requests = self.requests.iter();
        let pointless = requests.filter(|(_, pending)| is_obsolete(pending));
        pointless.map(|(number, _)| *number).collect()
    }

    /// Checks whether every piece has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.next == self.count
    }

    /// Checks whether the shield has failed to deliver a piece.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck
    }

    /// Returns the usual time for a piece; a peer that takes longer is slow.
    fn expected_time(&self) -> Duration {
        let took = self.piece_time.unwrap_or(PIECE_TIME_UNKNOWN);
        let usual = Duration::from_secs_f64((LATE_FACTOR * took).min(1e6)) + self.late_margin;
        usual.min(READ_AHEAD_TIMEOUT_MAX)
    }

    /// Returns when the holder of a piece is late: counted from when the reader starts to wait for the piece, or from
    /// its announcement if the holder was late before.
    fn late_at(&self, piece: u32, holder: &Holder) -> Instant {
        if piece == self.next {
            holder.since.max(self.next_since) + self.expected_time().min(TIMEOUT_MAX)
        } else if self.distrusted.contains(&holder.id) {
            // The holder was late before, so allow it only the usual time for a piece.
            holder.since + self.expected_time()
        } else {
            // A piece is not late until the reader waits for it, so use a distant deadline, which is recomputed long
            // before it is reached.
            holder.since + TIMEOUT_MAX * 60
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const LATE_MARGIN: Duration = Duration::from_millis(250);
    /// The timeout for a peer before any piece has been timed.
    const INITIAL_TIMEOUT: Duration = Duration::from_secs(1);

    fn id(number: usize) -> NodeId {
        format!("edge-{number}").parse().unwrap()
    }

    /// Returns all requests that are due now, as text.
    fn due_requests(schedule: &mut SwarmSchedule, now: Instant) -> Vec<(u64, String)> {
        let requests = std::iter::from_fn(|| schedule.next_request(now));
        requests
            .map(|assignment| {
                let words = match assignment.target {
                    Target::Peer(id) => format!("{} of {id}", assignment.piece),
                    Target::Shield(late) => format!("{} of shield, {late} late", assignment.piece),
                };
                (assignment.request, words)
            })
            .collect()
    }

    fn words(requests: &[(u64, String)]) -> Vec<&str> {
        requests.iter().map(|(_, words)| words.as_str()).collect()
    }

    #[test]
    fn pieces_are_requested_from_their_holders_and_late_holders_are_named() {
        let begun = Instant::now();
        let mut schedule = SwarmSchedule::new(3..9, 4, LATE_MARGIN, begun);
        assert_eq!(schedule.next_announced(), Some(3));
        for holder in [Some(id(1)), None, Some(id(1)), Some(id(2))] {
            schedule.announced(holder, begun);
        }
        assert_eq!(schedule.next_announced(), None, "the window is full");
        let first = due_requests(&mut schedule, begun);
        let all = ["3 of edge-1", "5 of edge-1", "6 of edge-2"];
        assert_eq!(words(&first), all);
        assert!(schedule.arrived(4, begun + MS) && !schedule.arrived(4, begun + MS));
        // Only the piece that the reader waits for is late.
        let late = begun + INITIAL_TIMEOUT;
        assert_eq!(schedule.next_wake(begun), Some(late));
        let second = due_requests(&mut schedule, late);
        let shield = [
            "3 of shield, edge-1 late",
            // A peer that was late is not waited for any longer.
            "5 of shield, edge-1 late",
        ];
        assert_eq!(words(&second), shield);
        schedule.ended(second[1].0, RequestOutcome::Elsewhere(id(7)), late);
        assert_eq!(
            schedule.obsolete_requests(),
            [first[1].0],
            "another peer has the piece now"
        );
        schedule.ended(first[1].0, RequestOutcome::Cancelled, late);
        let third = due_requests(&mut schedule, late);
        assert_eq!(words(&third), ["5 of edge-7"]);
        assert!(schedule.delivered(second[0].0, late));
        assert_eq!(schedule.obsolete_requests(), [first[0].0]);
        assert_eq!(
            schedule.next_announced(),
            Some(7),
            "the window has room for two more"
        );
    }

    #[test]
    fn failed_holder_is_reported_and_unready_holder_is_retried() {
        let now = Instant::now();
        let mut schedule = SwarmSchedule::new(0..2, 8, LATE_MARGIN, now);
        schedule.announced(Some(id(1)), now);
        schedule.announced(Some(id(2)), now);
        let first = due_requests(&mut schedule, now);
        schedule.ended(first[0].0, RequestOutcome::Failed, now);
        schedule.ended(first[1].0, RequestOutcome::RetryLater, now);
        let second = due_requests(&mut schedule, now);
        assert_eq!(words(&second), ["0 of shield, edge-1 late"]);
        let third = due_requests(&mut schedule, now + PEER_BACKOFF);
        assert_eq!(words(&third), ["1 of edge-2"]);
    }

    /// One request may stall on the shield's saturated link. That must not make this node abandon a shield that is
    /// still forwarding, and request the rest from the next one.
    #[test]
    fn failed_shield_request_is_retried() {
        let mut now = Instant::now();
        let mut schedule = SwarmSchedule::new(0..1, 8, LATE_MARGIN, now);
        schedule.announced(Some(id(1)), now);
        let first = due_requests(&mut schedule, now);
        schedule.ended(first[0].0, RequestOutcome::Failed, now);
        for failed in 1..=SHIELD_FAILURES_MAX {
            let shield = due_requests(&mut schedule, now);
            assert_eq!(words(&shield), ["0 of shield, edge-1 late"]);
            schedule.ended(shield[0].0, RequestOutcome::Failed, now);
            assert!(due_requests(&mut schedule, now).is_empty());
            assert_eq!(schedule.is_stuck(), failed == SHIELD_FAILURES_MAX);
            assert_eq!(schedule.next_wake(now), Some(now + SHIELD_FAILURE_BACKOFF));
            now += SHIELD_FAILURE_BACKOFF;
        }
    }

    #[test]
    fn concurrent_shield_requests_are_limited() {
        let now = Instant::now();
        let mut schedule = SwarmSchedule::new(0..9, 8, LATE_MARGIN, now);
        (0..8).for_each(|_| schedule.announced(Some(id(1)), now));
        let first = due_requests(&mut schedule, now);
        assert_eq!(first.len(), 8);
        let late = now + INITIAL_TIMEOUT;
        let second = due_requests(&mut schedule, late);
        let shield = ["0 of shield, edge-1 late", "1 of shield, edge-1 late"];
        assert_eq!(words(&second), shield);
        assert!(schedule.delivered(second[0].0, late));
        // The next piece that the reader needs is already requested from the shield, so one more request is allowed.
        assert_eq!(
            words(&due_requests(&mut schedule, late)),
            ["2 of shield, edge-1 late"]
        );
    }

    #[test]
    fn a_late_holder_gets_the_normal_timeout_again_after_a_timely_piece() {
        let now = Instant::now();
        let mut schedule = SwarmSchedule::new(0..9, 8, LATE_MARGIN, now);
        (0..3).for_each(|_| schedule.announced(Some(id(1)), now));
        let first = due_requests(&mut schedule, now);
        let late = now + INITIAL_TIMEOUT;
        let second = due_requests(&mut schedule, late);
        assert_eq!(
            second.len(),
            2,
            "the reader's piece and one other late piece"
        );
        assert!(schedule.delivered(first[0].0, late));
        schedule.announced(Some(id(1)), late);
        let third = due_requests(&mut schedule, late);
        assert!(
            schedule.delivered(first[2].0, late)
                && schedule.delivered(third.last().unwrap().0, late + MS)
        );
        schedule.announced(Some(id(1)), late + MS);
        due_requests(&mut schedule, late + MS);
        // A piece that the reader does not wait for gets the longer timeout again.
        let much_later = late + TIMEOUT_MAX;
        let shield = due_requests(&mut schedule, much_later);
        assert!(
            shield.iter().all(|(_, words)| !words.starts_with('4')),
            "{shield:?}"
        );
    }

    #[test]
    fn shield_that_keeps_redirecting_is_abandoned() {
        let now = Instant::now();
        let mut schedule = SwarmSchedule::new(0..1, 8, LATE_MARGIN, now);
        schedule.announced(Some(id(0)), now);
        let mut shields = 0;
        for round in 1.. {
            let Some(assignment) = schedule.next_request(now) else {
                break;
            };
            let how = match assignment.target {
                Target::Peer(_) => RequestOutcome::Failed,
                Target::Shield(_) => {
                    shields += 1;
                    RequestOutcome::Elsewhere(id(round))
                }
            };
            schedule.ended(assignment.request, how, now);
        }
        assert!(schedule.is_stuck());
        assert_eq!(shields, SHIELD_REQUESTS_MAX);
    }

    /// Generates a peer's behaviour: a delay in milliseconds, then the piece or this outcome.
    fn behaviour() -> impl Strategy<Value = (u32, Option<RequestOutcome>)> {
        let how = prop_oneof![
            4 => Just(None),
            1 => Just(Some(RequestOutcome::RetryLater)),
            1 => Just(Some(RequestOutcome::Failed)),
        ];
        (0..8_000_u32, how)
    }

    proptest! {
        /// Whatever peers do, if the shield serves its requests: every piece arrives once, with at most two concurrent
        /// requests for it, and announcements never exceed the window.
        #[test]
        fn every_piece_is_delivered_exactly_once(
            count in 1..40_u32,
            window in 1..12_u32,
            holders in prop::collection::vec(prop::option::of(0..4_usize), 40),
            behaviours in prop::collection::vec(behaviour(), 1..50),
        ) {
            let mut now = Instant::now();
            let mut schedule = SwarmSchedule::new(0..count, window, LATE_MARGIN, now);
            let mut events: BTreeMap<(Instant, u64), (u64, u32, Option<RequestOutcome>)> = BTreeMap::new();
            let mut received = HashSet::new();
            let mut pending = 0_u64;
            for _ in 0..10_000 {
                for request in schedule.obsolete_requests() {
                    events.retain(|_, event| event.0 != request);
                    schedule.ended(request, RequestOutcome::Cancelled, now);
                }
                if let Some(piece) = schedule.next_announced() {
                    prop_assert!(schedule.slots.len() < window as usize);
                    let holder = holders[piece as usize];
                    schedule.announced(holder.map(id), now);
                    if holder.is_none() {
                        pending += 1;
                        events.insert((now + MS * 20, pending), (u64::MAX, piece, None));
                    }
                    continue;
                }
                while let Some(assignment) = schedule.next_request(now) {
                    pending += 1;
                    let (ms, how) = match assignment.target {
                        Target::Shield(_) => (30, None),
                        Target::Peer(_) => behaviours[pending as usize % behaviours.len()].clone(),
                    };
                    let event = (assignment.request, assignment.piece, how);
                    events.insert((now + MS * ms, pending), event);
                    let same = schedule.requests.values().filter(|q| q.piece == assignment.piece);
                    prop_assert!(same.count() <= 2);
                }
                if schedule.is_complete() {
                    break;
                }
                let wake = schedule.next_wake(now);
                match events.pop_first() {
                    Some((key, event)) if wake.is_some_and(|wake| wake < key.0) => {
                        now = wake.unwrap();
                        events.insert(key, event);
                    }
                    Some(((at, _), (request, piece, how))) => {
                        now = at;
                        let is_new = match how {
                            Some(how) => {
                                schedule.ended(request, how, now);
                                continue;
                            }
                            None if request == u64::MAX => schedule.arrived(piece, now),
                            None => schedule.delivered(request, now),
                        };
                        prop_assert!(!is_new || received.insert(piece));
                    }
                    None => now = wake.expect("an event or a timer is pending"),
                }
            }
            prop_assert!(schedule.is_complete() && !schedule.is_stuck(), "{schedule:?}");
            prop_assert_eq!(received.len(), count as usize);
        }
    }
}
