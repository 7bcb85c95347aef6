//! Decides which pieces of an object to request from which holder, and when, for [`super::multi_source`]. No I/O: the
//! caller reports events and the time, and gets the next request.
//!
//! Pieces go to the reader in order, so what counts is when a piece is *needed*. The next ones are requested from the
//! holder that would deliver them first; a slow holder gets pieces far enough ahead to send them in time. A piece that
//! the reader waits for is requested again elsewhere once another holder could have delivered it twice, and the first
//! copy wins. No holder has more pieces in flight than it takes to fill its link.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use tokio::time::Instant;

/// Minimum read-ahead window, in pieces buffered or in flight: two each from the first holder and three others.
pub const WINDOW_MIN: u32 = 8;
/// Maximum read-ahead window, if memory allows: one second of a fast link, and enough for a holder with a tenth of the
/// others' rate to take part.
pub const WINDOW_MAX: u32 = 32;
/// Maximum number of copies of one piece in flight. The second copy wastes at most one piece.
pub(super) const COPIES_MAX: u8 = 2;
/// Maximum number of pieces in flight from one holder: enough for a link of 100 ms at 80 MB/s.
const HOLDER_PIECES_MAX: u32 = 16;
/// Work queued at a holder beyond its round trips, to keep its link busy and requests few.
const QUEUED_WORK: Duration = Duration::from_millis(25);
/// How far ahead of the reader pieces are requested, at the reader's recent rate.
const READ_AHEAD: Duration = Duration::from_secs(2);
/// Assumed seconds per piece while no rate is known: 12.5 MB/s, or 100 Mbit/s.
const PIECE_TIME_UNKNOWN: f64 = (1 << 20) as f64 / 12.5e6;
/// Weight of the newest piece in a holder's average.
const PIECE_TIME_ALPHA: f64 = 0.25;
/// A piece that the reader waits for is late after this multiple of the time that another holder would need.
const LATE_FACTOR: f64 = 2.0;
/// Half of the first backoff after a holder's temporary refusal; the backoff doubles with each consecutive refusal.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Consecutive refusals after which a holder is abandoned; the last backoff was over a second.
const PAUSES_MAX: u32 = 6;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    /// All requested pieces arrived.
    Done,
    /// The holder is busy, or does not have those pieces yet.
    RetryLater,
    /// The holder cannot deliver the pieces, or failed.
    Failed,
    /// The request was cancelled, because the remaining pieces came from elsewhere.
    Cancelled,
}

/// The next request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    /// Number of the request, to report its result.
    pub(super) request: u64,
    /// The holder's index, in the order of [`Schedule::add`].
    pub(super) holder: usize,
    /// The pieces to request.
    pub(super) pieces: Range<u32>,
}

/// The progress of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferProgress {
    /// The reader has received every piece.
    Complete,
    /// Pieces are in flight, or can be requested.
    InProgress,
    /// No holder is left for the next piece.
    Stuck,
}

/// The state of one fetch from many holders.
#[derive(Debug)]
pub(super) struct Schedule {
    count: u32,
    next: u32,
    window_max: u32,
    /// Extra time before a piece is late, because a busy machine may be slow to notice its arrival.
    late_margin: Duration,
    /// The state of each piece, from the next one that the reader needs to the last one requested.
    slots: VecDeque<Slot>,
    holders: Vec<Holder>,
    requests: BTreeMap<u64, PieceRequest>,
    next_request_id: u64,
    taken_at: Instant,
    /// Average seconds between two pieces that the reader took.
    reader_time: Option<f64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    copies: u8,
    ready: bool,
}

#[derive(Debug)]
struct Holder {
    /// The time from which the holder may get requests; `None` if it was abandoned.
    free_at: Option<Instant>,
    in_flight: u32,
    /// Average seconds that the holder takes per piece, excluding idle time.
    piece_time: Option<f64>,
    round_trip: f64,
    /// When the holder last delivered a piece, or got work after being idle.
    progress_at: Instant,
    pauses: u32,
    arrived: u32,
}

#[derive(Debug)]
struct PieceRequest {
    holder: usize,
    /// The outstanding pieces.
    pieces: Range<u32>,
    progress_at: Instant,
}

impl Schedule {
    /// Creates a schedule for `pieces`, with at most `window_max` of them ahead of the reader.
    pub(super) fn new(
        pieces: Range<u32>,
        window_max: u32,
        late_margin: Duration,
        now: Instant,
    ) -> Self {
        Self {
            count: pieces.end,
            next: pieces.start,
            window_max: window_max.max(1),
            late_margin,
            slots: VecDeque::new(),
            holders: Vec::new(),
            requests: BTreeMap::new(),
            next_request_id: 0,
            taken_at: now,
            reader_time: None,
        }
    }

    /// Adds a holder, with its round-trip time and, if known, its seconds per piece.
    pub(super) fn add(&mut self, round_trip: Duration, piece_time: Option<f64>, now: Instant) {
        self.holders.push(Holder {
            free_at: Some(now),
            in_flight: 0,
            piece_time,
            round_trip: round_trip.as_secs_f64(),
            progress_at: now,
            pauses: 0,
            arrived: 0,
        });
    }

    /// Registers a request that was already sent: `holder` is sending the next pieces, up to `end`.
    pub(super) fn adopt(&mut self, holder: usize, end: u32, now: Instant) -> Assignment {
        let pieces = self.next..end.clamp(self.next, self.count);
        self.begin(holder, pieces, now)
    }

    /// Returns the next request to send now, if any. Call it until it returns `None`.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<Assignment> {
        let (holder, pieces) = self.plan_new(now).or_else(|| {
            let again = self.plan_duplicate(now)?;
            (again.due <= now).then_some((again.holder, again.pieces))
        })?;
        Some(self.begin(holder, pieces, now))
    }

    /// Returns when [`Schedule::next_request`] may have a new request even if no event occurs.
    pub(super) fn next_wake(&self, now: Instant) -> Option<Instant> {
        let late = self.plan_duplicate(now).map(|again| again.due);
        let paused = self.holders.iter().filter_map(|h| h.free_at);
        paused.filter(|at| *at > now).chain(late).min()
    }

    /// Records that the next piece of `request` arrived and was verified. Returns `false` for a duplicate.
    pub(super) fn arrived(&mut self, request: u64, now: Instant) -> bool {
        let Some(pending) = self.requests.get_mut(&request) else {
            return false;
        };
        let piece = pending.pieces.start;
        pending.pieces.start += 1;
        pending.progress_at = now;
        let holder = &mut self.holders[pending.holder];
        holder.in_flight -= 1;
        holder.pauses = 0;
        holder.arrived += 1;
        holder.sample(now);
        holder.progress_at = now;
        let slot = piece.checked_sub(self.next);
        match slot.and_then(|at| self.slots.get_mut(at as usize)) {
            Some(slot) => {
                slot.copies -= 1;
                !std::mem::replace(&mut slot.ready, true)
            }
            None => false,
        }
    }

    /// Records that `request` ended; its missing pieces may be requested again.
    pub(super) fn ended(&mut self, request: u64, how: RunOutcome, now: Instant) {
        let Some(PieceRequest { holder, pieces, .. }) = self.requests.remove(&request) else {
            return;
        };
        let missing = pieces.len() as u32;
        for piece in pieces {
            let slot = piece.checked_sub(self.next);
            if let Some(slot) = slot.and_then(|at| self.slots.get_mut(at as usize)) {
                slot.copies -= 1;
            }
        }
        let holder = &mut self.holders[holder];
        holder.in_flight -= missing;
        match how {
            RunOutcome::Done if missing == 0 => {}
            RunOutcome::Done | RunOutcome::Failed => holder.free_at = None,
            // Record the time so far as a sample: the holder would have needed at least this long for the piece.
            RunOutcome::Cancelled => holder.sample(now),
            RunOutcome::RetryLater => {
                holder.pauses += 1;
                let pause = PAUSE_MIN * (1 << holder.pauses.min(16));
                let free_at = holder.free_at.map(|at| at.max(now + pause));
                holder.free_at = free_at.filter(|_| holder.pauses < PAUSES_MAX);
            }
        }
    }

    /// Returns the requests whose pieces are all no longer needed. End each with [`RunOutcome::Cancelled`].
    pub(super) fn obsolete_requests(&self) -> Vec<u64> {
        let unwanted = |piece: u32| match piece.checked_sub(self.next) {
            None => true,
            Some(at) => self.slots.get(at as usize).is_none_or(|slot| slot.ready),
        };
        let pointless = |q: &PieceRequest| !q.pieces.is_empty() && q.pieces.clone().all(unwanted);
        let requests = self.requests.iter().filter(|(_, q)| pointless(q));
        requests.map(|(number, _)| *number).collect()
    }

    /// Hands the next piece to the reader if it has arrived, and returns its number.
    pub(super) fn take(&mut self, now: Instant) -> Option<u32> {
        self.slots.pop_front_if(|slot| slot.ready)?;
        let took = now.saturating_duration_since(self.taken_at).as_secs_f64();
        self.reader_time = Some(average(self.reader_time, took));
        self.taken_at = now;
        self.next += 1;
        Some(self.next - 1)
    }

    /// Returns the number of the piece that the reader gets next.
    pub(super) fn position(&self) -> u32 {
        self.next
    }

    /// Returns the progress of the fetch.
    pub(super) fn progress(&self) -> TransferProgress {
        let is_unrequested = self.slots.front().is_none_or(|s| !s.ready && s.copies == 0);
        if self.next == self.count {
            TransferProgress::Complete
        } else if is_unrequested && self.holders.iter().all(|h| h.free_at.is_none()) {
            TransferProgress::Stuck
        } else {
            TransferProgress::InProgress
        }
    }

    /// Returns the rate of `holder` in bytes per second, once measured in this fetch.
    pub(super) fn bytes_per_s(&self, holder: usize, piece_bytes: usize) -> Option<f64> {
        let holder = &self.holders[holder];
        let measured = holder.piece_time.filter(|_| holder.arrived > 1)?;
        Some(piece_bytes as f64 / measured.max(1e-6))
    }

    /// Returns the current read-ahead window, in pieces buffered or in flight.
    fn window(&self) -> u32 {
        let wanted = self.reader_time.map_or(f64::INFINITY, |time| {
            READ_AHEAD.as_secs_f64() / time.max(1e-6)
        });
        (wanted as u32).clamp(WINDOW_MIN.min(self.window_max), self.window_max)
    }

    /// Returns the holders that may get a request now.
    fn usable(&self, now: Instant) -> impl Iterator<Item = (usize, &Holder)> {
        let usable = move |h: &Holder| h.free_at.is_some_and(|at| at <= now);
        let holders = self.holders.iter().enumerate();
        holders.filter(move |(_, h)| usable(h))
    }

    /// Chooses a holder and a range of pieces that were never requested, or were lost.
    fn plan_new(&self, now: Instant) -> Option<(usize, Range<u32>)> {
        let end = self.count.min(self.next.saturating_add(self.window()));
        let is_open = |piece: &u32| match self.slots.get((piece - self.next) as usize) {
            Some(slot) => slot.copies == 0 && !slot.ready,
            None => true,
        };
        let first_open = (self.next..end).find(is_open)?;
        let unknown = self.piece_time_unknown();
        let finish = |h: &Holder| h.finish_time(unknown);
        let soonest = self.usable(now).map(|(_, h)| finish(h));
        let soonest = soonest.min_by(f64::total_cmp)?;
        let together: f64 = self.usable(now).map(|(_, h)| 1.0 / h.time(unknown)).sum();
        let mut free: Vec<_> = self
            .usable(now)
            .filter(|(_, h)| h.in_flight <= h.allowed(unknown) / 2)
            .collect();
        free.sort_by(|a, b| finish(a.1).total_cmp(&finish(b.1)));
        free.into_iter().find_map(|(number, holder)| {
            let takes = finish(holder);
            // Estimate when the reader reaches this piece, at the combined rate of all holders.
            let in_time = |piece: &u32| {
                let needed = f64::from(piece - self.next) / together;
                takes <= needed.max(soonest * LATE_FACTOR)
            };
            let first = (first_open..end).find(|p| is_open(p) && in_time(p))?;
            let most = holder.allowed(unknown) - holder.in_flight;
            let end = end.min(first + most);
            let end = (first..end).find(|p| !is_open(p)).unwrap_or(end);
            Some((number, first..end))
        })
    }

    /// Plans a duplicate request for the pieces that the reader waits for, to the fastest other holder.
    fn plan_duplicate(&self, now: Instant) -> Option<DuplicatePlan> {
        let copies = self.slots.front().filter(|slot| !slot.ready)?.copies;
        if copies == 0 || copies >= COPIES_MAX {
            return None;
        }
        let mut holding = self
            .requests
            .values()
            .filter(|q| q.pieces.contains(&self.next));
        let waited_for = holding.next()?;
        let unknown = self.piece_time_unknown();
        let others = self.usable(now).filter(|(number, holder)| {
            *number != waited_for.holder && holder.in_flight < holder.allowed(unknown)
        });
        let (number, holder) = others.min_by(|a, b| {
            a.1.finish_time(unknown)
                .total_cmp(&b.1.finish_time(unknown))
        })?;
        let delay = Duration::from_secs_f64(LATE_FACTOR * holder.finish_time(unknown));
        let most = self.next + holder.allowed(unknown) - holder.in_flight;
        let is_late = |piece: &u32| {
            let slot = self.slots.get((piece - self.next) as usize);
            slot.is_some_and(|slot| !slot.ready && slot.copies < COPIES_MAX)
        };
        let end = most.min(waited_for.pieces.end);
        let end = (self.next..end).find(|p| !is_late(p)).unwrap_or(end);
        Some(DuplicatePlan {
            due: waited_for.progress_at + delay + self.late_margin,
            holder: number,
            pieces: self.next..end,
        })
    }

    /// Returns the piece time assumed for an unmeasured holder: that of the best one.
    fn piece_time_unknown(&self) -> f64 {
        let existing = self.holders.iter().filter_map(|h| h.piece_time);
        existing
            .min_by(f64::total_cmp)
            .unwrap_or(PIECE_TIME_UNKNOWN)
    }

    fn begin(&mut self, holder: usize, pieces: Range<u32>, now: Instant) -> Assignment {
        let reach = (pieces.end - self.next) as usize;
        if self.slots.len() < reach {
            self.slots.resize(reach, Slot::default());
        }
        for piece in pieces.clone() {
            self.slots[(piece - self.next) as usize].copies += 1;
        }
        let state = &mut self.holders[holder];
        if state.in_flight == 0 {
            state.progress_at = now;
        }
        state.in_flight += pieces.len() as u32;
        let request = self.next_request_id;
        self.next_request_id += 1;
        self.requests.insert(
            request,
            PieceRequest {
                holder,
                pieces: pieces.clone(),
                progress_at: now,
            },
        );
        Assignment {
            request,
            holder,
            pieces,
        }
    }
}

struct DuplicatePlan {
    due: Instant,
    holder: usize,
    pieces: Range<u32>,
}

impl Holder {
    fn time(&self, unknown: f64) -> f64 {
        self.piece_time.unwrap_or(unknown).max(1e-6)
    }

    /// Returns the seconds until the holder would have delivered one more piece.
    fn finish_time(&self, unknown: f64) -> f64 {
        self.round_trip + f64::from(self.in_flight + 1) * self.time(unknown)
    }

    /// Returns how many pieces may be in flight from the holder: enough for two round trips plus [`QUEUED_WORK`].
    fn allowed(&self, unknown: f64) -> u32 {
        let seconds = 2.0 * self.round_trip + QUEUED_WORK.as_secs_f64();
        ((seconds / self.time(unknown)).ceil() as u32).clamp(2, HOLDER_PIECES_MAX)
    }

    fn sample(&mut self, now: Instant) {
        let took = now
            .saturating_duration_since(self.progress_at)
            .as_secs_f64();
        self.piece_time = Some(average(self.piece_time, took));
    }
}

fn average(before: Option<f64>, new: f64) -> f64 {
    before.map_or(new, |old| old + PIECE_TIME_ALPHA * (new - old))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::peers::FIRST_PIECES;

    const MS: Duration = Duration::from_millis(1);
    const LATE_MARGIN: Duration = Duration::from_millis(50);

    /// A simulated holder with its own link, which sends one piece at a time.
    #[derive(Clone, Debug)]
    struct SimulatedHolder {
        round_trip: Duration,
        piece_time: Duration,
        /// The number of pieces after which the holder fails.
        dies_after: Option<u32>,
        /// The number of pieces after which the holder stalls until the timeout.
        stalls_after: Option<u32>,
        /// The number of initial busy responses.
        refuses: u32,
    }

    fn good(round_trip_ms: u32, piece_ms: u32) -> SimulatedHolder {
        SimulatedHolder {
            round_trip: MS * round_trip_ms,
            piece_time: MS * piece_ms,
            dies_after: None,
            stalls_after: None,
            refuses: 0,
        }
    }

    /// The time after which a request to a stalled holder times out.
    const STALL: Duration = Duration::from_secs(3);

    #[derive(Debug, Default)]
    struct FinishedTransfer {
        took: Duration,
        /// The pieces, in the order in which the reader got them.
        delivered: Vec<u32>,
        sent: u32,
        assignments: Vec<Assignment>,
        stuck_at: Option<u32>,
    }

    /// Runs a fetch of `count` pieces in virtual time. `reader` is the reader's time per piece.
    fn run(
        count: u32,
        holders: &[SimulatedHolder],
        window: u32,
        reader: Duration,
    ) -> FinishedTransfer {
        #[derive(Clone, Copy, Debug)]
        enum SimulatedEvent {
            Piece,
            End(RunOutcome),
            ReaderFree,
        }
        let begun = Instant::now();
        let mut now = begun;
        let mut schedule = Schedule::new(0..count, window, LATE_MARGIN, now);
        let mut events: BTreeMap<(Instant, u64), (u64, SimulatedEvent)> = BTreeMap::new();
        let mut serial = 0;
        let mut link_free: Vec<Instant> = vec![now; holders.len()];
        let mut sent = vec![0; holders.len()];
        let mut refused = vec![0; holders.len()];
        let mut live: BTreeSet<u64> = BTreeSet::new();
        let mut out = FinishedTransfer::default();
        let mut reader_free = true;
        for h in holders {
            schedule.add(h.round_trip, None, now);
        }
        let mut first = Some(schedule.adopt(0, FIRST_PIECES, now));
        for _ in 0..1_000_000 {
            for dropped in schedule.obsolete_requests() {
                live.remove(&dropped);
                schedule.ended(dropped, RunOutcome::Cancelled, now);
            }
            while let Some(assignment) = first.take().or_else(|| schedule.next_request(now)) {
                assert!(
                    !assignment.pieces.is_empty() && assignment.pieces.end <= count,
                    "{assignment:?}"
                );
                assert!(
                    assignment.pieces.end - schedule.position() <= window.max(FIRST_PIECES),
                    "{assignment:?}"
                );
                assert!(schedule.slots.iter().all(|s| s.copies <= COPIES_MAX));
                let h = &holders[assignment.holder];
                live.insert(assignment.request);
                let mut put = |at, what| {
                    serial += 1;
                    events.insert((at, serial), (assignment.request, what));
                };
                if refused[assignment.holder] < h.refuses {
                    refused[assignment.holder] += 1;
                    put(
                        now + h.round_trip,
                        SimulatedEvent::End(RunOutcome::RetryLater),
                    );
                } else {
                    let mut at = link_free[assignment.holder].max(now + h.round_trip);
                    let mut end = RunOutcome::Done;
                    for _ in assignment.pieces.clone() {
                        if h.dies_after.is_some_and(|n| sent[assignment.holder] >= n) {
                            end = RunOutcome::Failed;
                            break;
                        }
                        if h.stalls_after.is_some_and(|n| sent[assignment.holder] >= n) {
                            at += STALL;
                            end = RunOutcome::Failed;
                            break;
                        }
                        sent[assignment.holder] += 1;
                        at += h.piece_time;
                        put(at, SimulatedEvent::Piece);
                    }
                    put(at, SimulatedEvent::End(end));
                    link_free[assignment.holder] = at;
                }
                out.assignments.push(assignment);
            }
            if reader_free && let Some(piece) = schedule.take(now) {
                out.delivered.push(piece);
                reader_free = false;
                serial += 1;
                events.insert(
                    (now + reader, serial),
                    (u64::MAX, SimulatedEvent::ReaderFree),
                );
                continue;
            }
            match schedule.progress() {
                TransferProgress::Complete => {
                    out.took = now - begun;
                    out.sent = sent.iter().sum();
                    return out;
                }
                TransferProgress::Stuck => {
                    out.stuck_at = Some(schedule.position());
                    return out;
                }
                TransferProgress::InProgress => {}
            }
            let next = events.first_key_value().map(|(key, _)| *key);
            let wake = schedule.next_wake(now).filter(|at| *at > now);
            match (next, wake) {
                (Some((at, _)), Some(wake)) if wake < at => now = wake,
                (Some(key), _) => {
                    let (request, what) = events.remove(&key).unwrap();
                    now = now.max(key.0);
                    match what {
                        SimulatedEvent::ReaderFree => reader_free = true,
                        _ if !live.contains(&request) => {}
                        SimulatedEvent::Piece => {
                            schedule.arrived(request, now);
                        }
                        SimulatedEvent::End(how) => {
                            live.remove(&request);
                            schedule.ended(request, how, now);
                        }
                    }
                }
                (None, Some(wake)) => now = wake,
                (None, None) => panic!("deadlock: {schedule:?}"),
            }
        }
        panic!("the fetch did not end: {schedule:?}");
    }

    fn whole(count: u32) -> Vec<u32> {
        (0..count).collect()
    }

    #[test]
    fn small_object_takes_one_request() {
        for count in 1..=FIRST_PIECES {
            let out = run(count, &[good(10, 5), good(1, 1)], WINDOW_MAX, MS);
            assert_eq!(out.delivered, whole(count));
            assert_eq!(out.assignments.len(), 1, "{:?}", out.assignments);
        }
    }

    #[test]
    fn four_equal_holders_are_nearly_four_times_as_fast_as_one() {
        let one = run(128, &[good(2, 100)], WINDOW_MAX, MS);
        let four = run(128, &vec![good(2, 100); 4], WINDOW_MAX, MS);
        assert_eq!(
            (&one.delivered, &four.delivered),
            (&whole(128), &whole(128))
        );
        assert!(
            one.took < MS * 13_500,
            "a single holder is underused: {:?}",
            one.took
        );
        assert!(four.took < one.took * 10 / 35, "{:?}", four.took);
        assert!(four.sent <= 132, "{} copies of pieces", four.sent);
    }

    #[test]
    fn high_latency_link_is_kept_full() {
        // 100 MB/s over 100 ms: one request at a time would take ten times as long.
        let out = run(256, &[good(100, 10)], WINDOW_MAX, MS);
        assert!(out.took < MS * 4_000, "{:?}", out.took);
    }

    #[test]
    fn slow_holder_does_not_delay_the_transfer() {
        let three = run(128, &vec![good(2, 100); 3], WINDOW_MAX, MS);
        for slow in 0..4 {
            let mut holders = vec![good(2, 100); 4];
            holders[slow] = good(2, 1_000);
            let out = run(128, &holders, WINDOW_MAX, MS);
            assert_eq!(out.delivered, whole(128));
            assert!(
                out.took < three.took * 13 / 10,
                "slow {slow}: {:?} against {:?}",
                out.took,
                three.took
            );
            assert!(out.sent <= 128 + 12, "slow {slow}: {} sent", out.sent);
        }
    }

    #[test]
    fn a_holder_that_dies_or_stalls_is_replaced() {
        let all = run(128, &vec![good(2, 100); 4], WINDOW_MAX, MS);
        let dying = SimulatedHolder {
            dies_after: Some(7),
            ..good(2, 100)
        };
        let stalling = SimulatedHolder {
            stalls_after: Some(7),
            ..good(2, 100)
        };
        for bad in [dying, stalling] {
            for at in 0..4 {
                let mut holders = vec![good(2, 100); 4];
                holders[at] = bad.clone();
                let out = run(128, &holders, WINDOW_MAX, MS);
                assert_eq!(out.delivered, whole(128));
                assert!(out.took < all.took * 17 / 10, "{bad:?}: {:?}", out.took);
            }
        }
    }

    #[test]
    fn busy_holder_is_retried_with_backoff_up_to_a_limit() {
        let busy = |refuses| SimulatedHolder {
            refuses,
            ..good(2, 10)
        };
        let out = run(16, &[busy(3)], WINDOW_MAX, MS);
        assert_eq!(out.delivered, whole(16));
        let out = run(16, &[busy(1_000)], WINDOW_MAX, MS);
        assert_eq!(out.stuck_at, Some(0));
        assert_eq!(out.assignments.len(), PAUSES_MAX as usize);
    }

    #[test]
    fn a_slow_reader_makes_the_window_small() {
        let now = Instant::now();
        let mut schedule = Schedule::new(0..100, WINDOW_MAX, LATE_MARGIN, now);
        assert_eq!(schedule.window(), WINDOW_MAX);
        schedule.reader_time = Some(0.2);
        assert_eq!(schedule.window(), 10);
        schedule.reader_time = Some(5.0);
        assert_eq!(schedule.window(), WINDOW_MIN);
    }

    #[test]
    fn transfer_is_stuck_when_all_holders_fail() {
        let dying = SimulatedHolder {
            dies_after: Some(6),
            ..good(2, 10)
        };
        let out = run(40, &[dying.clone(), dying], WINDOW_MAX, MS);
        assert!((6..=12).contains(&out.stuck_at.unwrap()), "{out:?}");
        assert_eq!(out.delivered, whole(out.stuck_at.unwrap()));
    }

    fn any_holder() -> impl Strategy<Value = SimulatedHolder> {
        let faults = (
            prop::option::weighted(0.3, 0..20_u32),
            prop::option::weighted(0.2, 0..20_u32),
        );
        (0..200_u32, 1..800_u32, faults, 0..3_u32).prop_map(
            |(round_trip, piece, (dies_after, stalls_after), refuses)| SimulatedHolder {
                dies_after,
                stalls_after,
                refuses,
                ..good(round_trip, piece)
            },
        )
    }

    proptest! {
        /// Whatever the holders do, each piece is delivered once, in order, within the limits on window and copies. The
        /// fetch ends, and is complete if a working holder remains.
        #[test]
        fn every_piece_is_delivered_once_in_order(
            holders in prop::collection::vec(any_holder(), 1..6),
            count in 1..80_u32,
            window in 1..40_u32,
            reader_ms in 0..300_u32,
        ) {
            let out = run(count, &holders, window, MS * reader_ms);
            let end = out.stuck_at.unwrap_or(count);
            prop_assert_eq!(&out.delivered, &whole(end));
            let sound = holders.iter().any(|h| h.dies_after.is_none() && h.stalls_after.is_none());
            prop_assert!(!sound || out.stuck_at.is_none(), "stuck at {}", end);
        }
    }
}
