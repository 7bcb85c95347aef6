//! A swarm in simulated time. The transfers of a node share its uplink equally.

use super::*;

const STEP: Duration = Duration::from_millis(20);
const STEPS_MAX: u32 = 50_000;
const WINDOW: u32 = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The member neither sends nor reports anything.
    Hangs,
    /// The member's connection to the seed is closed.
    Dies,
    /// Requests to the member fail.
    Refuses,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) pieces: u32,
    /// Pieces per second from the origin to the seed.
    pub(super) origin: f64,
    /// Pieces per second, by node.
    pub(super) uplinks: Vec<f64>,
    pub(super) nodes_per_region: usize,
    /// The time for a message between two nodes.
    pub(super) delay: Duration,
    /// A member, its fault, and the seconds after which that starts.
    pub(super) faults: Vec<(usize, Fault, f64)>,
}

#[derive(Debug)]
pub(super) struct SwarmResult {
    /// The time until the last working member is complete, as a multiple of the limit that the links set.
    pub(super) ratio: f64,
    /// The copies that the seed has sent.
    pub(super) seed_copies: f64,
    /// The copies that have crossed between regions.
    pub(super) crossings: f64,
}

impl Model {
    pub(super) fn run(&self) -> SwarmResult {
        let mut tracker = Tracker::new(Duration::from_millis(250));
        let members = 1..self.uplinks.len();
        let region = |node: usize| node / self.nodes_per_region;
        for member in members.clone() {
            tracker.join(
                member,
                (SEED..member).filter(|other| region(*other) == region(member)),
            );
            tracker.set_window(member, WINDOW);
        }
        tracker.set_uplinks(
            members
                .clone()
                .map(|member| (member, (self.uplinks[member] * 1e6) as u64)),
        );
        let start = Instant::now();
        let mut all = Vec::new();

        // When the first byte leaves, and the share of the piece that is left.
        let mut running = BTreeMap::<Transfer, (Instant, f64)>::new();
        let mut reports = VecDeque::<(Instant, Transfer)>::new();
        for step in 0..STEPS_MAX {
            let now = start + STEP * step;
            let seconds = (STEP * step).as_secs_f64();
            let is = |node, fault| {
                self.faults
                    .iter()
                    .any(|f| f.0 == node && f.1 == fault && f.2 <= seconds)
            };
            let is_down = |node| is(node, Fault::Hangs) || is(node, Fault::Dies);
            while let Some((_, done)) = reports.pop_front_if(|(at, _)| *at <= now) {
                tracker.received(done.to, done.piece, Some(done.from), now);
            }
            for member in members.clone().filter(|member| is(*member, Fault::Dies)) {
                tracker.leave(member);
            }
            if members
                .clone()
                .all(|member| is_down(member) || tracker.next_piece(member) == self.pieces)
            {
                let copies = |counts: &dyn Fn(&&Transfer) -> bool| {
                    all.iter().filter(counts).count() as f64 / f64::from(self.pieces)
                };
                return SwarmResult {
                    ratio: seconds / self.limit(),
                    seed_copies: copies(&|transfer| transfer.from == SEED),
                    crossings: copies(&|transfer| region(transfer.from) != region(transfer.to)),
                };
            }
            let available = self.pieces.min((seconds * self.origin) as u32);
            for transfer in tracker.assign(available, now) {
                assert!(transfer.piece < available.min(tracker.next_piece(transfer.to) + WINDOW));

                assert!(transfer.from == SEED || tracker.nodes[transfer.from].has(transfer.piece));
                let messages = if transfer.from == SEED { 0 } else { 2 };
                assert!(
                    running
                        .insert(transfer, (now + self.delay * messages, 1.0))
                        .is_none()
                );
                all.push(transfer);
            }
            running.retain(|transfer, (since, _)| {
                let has_timed_out = is_down(transfer.from) && *since + Duration::from_secs(2) < now;
                let has_failed = has_timed_out || is(transfer.from, Fault::Refuses) && *since < now;
                if has_failed && !is_down(transfer.to) {
                    tracker.failed(*transfer, now);
                }
                tracker.transfers.contains_key(transfer)
            });
            for sender in 0..self.uplinks.len() {
                let flows = running.iter_mut().filter(|(transfer, (since, left))| {
                    transfer.from == sender
                        && !is_down(sender)
                        && !is_down(transfer.to)
                        && *since <= now
                        && *left > 0.0
                });
                let flows: Vec<_> = flows.collect();
                let share = self.uplinks[sender] * STEP.as_secs_f64() / flows.len() as f64;
                for (transfer, (_, left)) in flows {
                    *left -= share;
                    if *left <= 0.0 {
                        reports.push_back((now + self.delay * 2, *transfer));
                    }
                }
            }
        }
        panic!("the swarm did not finish: {self:?}");
    }

    fn limit(&self) -> f64 {
        let each = self.uplinks.iter().sum::<f64>() / (self.uplinks.len() - 1) as f64;
        f64::from(self.pieces) / self.origin.min(self.uplinks[SEED]).min(each)
    }
}
