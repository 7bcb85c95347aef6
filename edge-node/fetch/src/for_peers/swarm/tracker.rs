//! Decides which node of a swarm sends which piece to which other. No I/O: the caller reports events and the time.
//!
//! A node gets its next transfer when an earlier one has ended. So each uploads as much as its link carries, and no rate
//! has to be known. Only a member with a very slow uplink sends nothing, because all others would wait for its pieces.

#[cfg(test)]
mod model;
mod node_set;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use self::node_set::NodeSet;

/// The number of the node that runs the swarm. The other nodes are its members.
pub(super) const SEED: usize = 0;
/// Maximum number of nodes, including the seed.
pub(super) const NODES_MAX: usize = NodeSet::CAPACITY;
/// The transfers that a node may always send at once. One connection rarely fills a long link, and more lose packets.
const UPLOADS_MIN: usize = 3;
/// A node sends one less if its transfers take this multiple of the average time.
const SLOW_FACTOR: f64 = 1.5;
/// A member only receives if the median uplink is more than this multiple of its own.
const MEDIAN_UPLINK_FACTOR: u64 = 4;
/// The transfers that a member may always receive at once. A member that hangs occupies that many senders.
const DOWNLOADS_MIN: usize = 10;
/// The time over which a node's rate is measured.
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// A fast node gets as many transfers as it completes in this time, which covers two long round trips.
const QUEUED_WORK: Duration = Duration::from_millis(750);
/// The members are behind with a piece that is this far before the seed's newest.
const LAG_PIECES_MAX: u32 = 6;
/// The seed then helps them while it has fewer transfers than this.
const SEED_BACKLOG_MAX: f64 = 2.0;
/// A piece goes first if it is this far before the newest that a member has. It would soon block the window.
const OLD_PIECES: u32 = 16;
/// The extra cost of a transfer from the seed to another region. Its link limits everyone, and fills best at short range.
const SEED_DISTANCE_FACTOR: u32 = 4;
/// The weight of a receiver's backlog, against the time to reach it.
const BACKLOG_WEIGHT: f64 = 0.25;
/// The assumed time of a transfer before one has ended.
const PIECE_TIME_UNKNOWN: Duration = Duration::from_secs(1);
/// Weight of the newest transfer in an average time.
const PIECE_TIME_ALPHA: f64 = 0.125;
/// A transfer is late after this multiple of the average time.
const LATE_FACTOR: u32 = 4;
/// A sender whose late transfer was overtaken pauses for this multiple of the time after which it was late.
const SLOW_PAUSE_FACTOR: u32 = 3;
/// How long a member gets no pieces from a sender that has failed it.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

/// One piece on its way between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Transfer {
    pub(super) to: usize,
    pub(super) piece: u32,
    pub(super) from: usize,
}

/// The pieces and transfers of all nodes in one swarm.
#[derive(Debug)]
pub(super) struct Tracker {
    nodes: Vec<Node>,
    /// The running transfers, with their start times.
    transfers: BTreeMap<Transfer, Instant>,
    /// The average time of a transfer.
    piece_time: Duration,
    late_margin: Duration,
    /// The members that only receive.
    receivers: NodeSet,
}

/// A node. The default value is a vacant number, which neither has nor wants a piece.
#[derive(Clone, Debug, Default)]
struct Node {
    /// The other nodes in its region.
    neighbours: NodeSet,
    /// The first piece that it lacks.
    next: u32,
    /// The time since which it has been waiting for `next`.
    waiting_since: Option<Instant>,
    /// The pieces that it has beyond `next`.
    ahead: BTreeSet<u32>,
    /// The number of pieces from `next` on that it has memory for.
    window: u32,
    /// The times at which its recent uploads ended.
    uploaded: VecDeque<Instant>,
    /// The times at which its recent downloads ended.
    downloaded: VecDeque<Instant>,
    upload_time: Option<Duration>,
    /// The recent time of its uploads to each member.
    link_times: BTreeMap<usize, Duration>,

    /// The senders that it does not use, and until when.
    avoided: BTreeMap<usize, Instant>,
}

/// The nodes that have, are receiving and need one piece.
#[derive(Clone, Copy, Default)]
struct Copies {
    /// Without the seed.
    holders: NodeSet,
    /// Without those whose transfer is late.
    receiving: NodeSet,
    wanting: NodeSet,
}

/// A node's free transfer slots and backlog in one round of assignments.
#[derive(Clone, Copy, Default)]
struct Capacity {
    uploads: usize,
    downloads: usize,
    /// The senders that have failed it, or are late with a piece for it.
    avoided: NodeSet,
    /// Its share of the transfers that its pieces still need.
    backlog: f64,
}

impl Tracker {
    pub(super) fn new(late_margin: Duration) -> Self {
        Self {
            nodes: vec![Node::default(); NODES_MAX],
            transfers: BTreeMap::new(),
            piece_time: PIECE_TIME_UNKNOWN,
            late_margin,
            receivers: NodeSet::default(),
        }
    }

    /// Adds a member in the region of `neighbours`.
    pub(super) fn join(&mut self, member: usize, neighbours: impl Iterator<Item = usize>) {
        for neighbour in neighbours {
            self.nodes[member].neighbours.insert(neighbour);
            self.nodes[neighbour].neighbours.insert(member);
        }
    }

    /// Sets the uplinks of all members.
    pub(super) fn set_uplinks(&mut self, uplinks: impl Iterator<Item = (usize, u64)>) {
        let mut uplinks = Vec::from_iter(uplinks);
        uplinks.sort_by_key(|(_, uplink)| *uplink);
        let median = uplinks
            .get(uplinks.len() / 2)
            .map_or(0, |(_, uplink)| *uplink);
        uplinks.retain(|(_, uplink)| uplink * MEDIAN_UPLINK_FACTOR < median);
        self.receivers = uplinks.into_iter().map(|(member, _)| member).collect();
    }

    /// Records that a member has got the pieces before `next` outside the swarm.
    pub(super) fn start_at(&mut self, member: usize, next: u32) {
        self.nodes[member].next = next;
    }

    /// Removes a member with its transfers.
    pub(super) fn leave(&mut self, member: usize) {
        self.nodes[member] = Node::default();
        self.transfers
            .retain(|transfer, _| transfer.from != member && transfer.to != member);
        for node in &mut self.nodes {
            node.neighbours.remove(member);
            node.link_times.remove(&member);
        }
    }

    /// Sets how far a member may receive beyond its first missing piece.
    pub(super) fn set_window(&mut self, member: usize, pieces: u32) {
        self.nodes[member].window = pieces;
    }

    /// Returns the first piece that a member lacks.
    pub(super) fn next_piece(&self, member: usize) -> u32 {
        self.nodes[member].next
    }

    /// Records that `member` has received `piece`. `from` is the sender, unless that has left.
    pub(super) fn received(
        &mut self,
        member: usize,
        piece: u32,
        from: Option<usize>,
        now: Instant,
    ) {
        let copies = self.transfers.extract_if(.., |transfer, _| {
            transfer.to == member && transfer.piece == piece
        });
        let mut copies: Vec<_> = copies.collect();
        copies.sort_by_key(|(_, started)| *started);
        for (transfer, started) in copies {
            let took = now - started;
            let sender = &mut self.nodes[transfer.from];
            sender.upload_time = Some(sender.upload_time.map_or(took, |time| average(time, took)));
            sender
                .link_times
                .entry(member)
                .and_modify(|time| *time = (*time + took) / 2)
                .or_insert(took);
            if Some(transfer.from) == from {
                sender.uploaded.push_back(now);
                self.nodes[member].downloaded.push_back(now);
                // A member whose visitor has paused reports much later.
                self.piece_time = average(self.piece_time, took.min(self.late_after()));
                break;
            }
            let until = now + self.late_after() * SLOW_PAUSE_FACTOR;
            for node in &mut self.nodes {
                node.avoided.insert(transfer.from, until);
            }
        }
        self.nodes[member].add(piece);
    }

    /// Records that a transfer has ended without its piece.
    pub(super) fn failed(&mut self, transfer: Transfer, now: Instant) {
        self.transfers.remove(&transfer);
        self.nodes[transfer.to]
            .avoided
            .insert(transfer.from, now + FAILURE_PAUSE);
    }

    /// Returns the transfers to start now that the seed has the pieces before `available`.
    pub(super) fn assign(&mut self, available: u32, now: Instant) -> Vec<Transfer> {
        for node in &mut self.nodes {
            node.update(available, now);
        }

        let mut pieces = Vec::from_iter(self.wanted_pieces(available, now));
        let newest = pieces
            .iter()
            .rfind(|(_, copies)| !copies.sources().is_empty());
        let old_end = newest.map_or(0, |(piece, _)| piece.saturating_sub(OLD_PIECES));
        // The rarest go first, so that every member has something to send.
        pieces.sort_by_key(|(piece, copies)| {
            if *piece < old_end {
                0
            } else {
                copies.sources().count()
            }
        });
        let mut capacities = self.capacities(&pieces, now);
        let mut assigned = Vec::new();
        for is_second_round in [false, true] {
            for (piece, copies) in &mut pieces {
                let is_behind = is_second_round && available - *piece > LAG_PIECES_MAX;
                while let Some(transfer) = self.choose(*piece, copies, &capacities, is_behind, now)
                {
                    copies.wanting.remove(transfer.to);
                    copies.receiving.insert(transfer.to);
                    copies.receiving = copies.receiving - self.receivers;
                    capacities[transfer.from].uploads -= 1;
                    capacities[transfer.from].backlog += 1.0;
                    let receiver = &mut capacities[transfer.to];
                    receiver.downloads = receiver.downloads.saturating_sub(1);
                    receiver.backlog += copies.backlog_each();
                    self.transfers.insert(transfer, now);
                    assigned.push(transfer);
                }
            }
        }
        assigned
    }

    fn late_after(&self) -> Duration {
        self.piece_time * LATE_FACTOR + self.late_margin
    }

    fn wanted_pieces(&self, available: u32, now: Instant) -> BTreeMap<u32, Copies> {
        let mut pieces = BTreeMap::<u32, Copies>::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let window = node.next..available.min(node.next.saturating_add(node.window));
            for piece in window.filter(|piece| !node.has(*piece)) {
                pieces.entry(piece).or_default().wanting.insert(number);
            }
        }
        let late_after = self.late_after();
        let mut previous = None;
        for (transfer, started) in &self.transfers {
            let Some(copies) = pieces.get_mut(&transfer.piece) else {
                continue;
            };
            // A late transfer gets a second one beside it, but no third.
            let target = (transfer.to, transfer.piece);
            let is_second = previous.replace(target) == Some(target);
            let is_in_time = now - *started < late_after;
            if is_in_time {
                copies.receiving.insert(transfer.to);
            }
            if is_in_time || is_second {
                copies.wanting.remove(transfer.to);
            }
        }
        for (piece, copies) in &mut pieces {
            let holders: NodeSet = (0..NODES_MAX)
                .filter(|number| self.nodes[*number].has(*piece))
                .collect();
            copies.holders = holders - self.receivers;
            copies.receiving = copies.receiving - self.receivers;
        }
        pieces
    }

    fn capacities(&self, pieces: &[(u32, Copies)], now: Instant) -> Vec<Capacity> {
        let mut capacities: Vec<_> = self
            .nodes
            .iter()
            .map(|node| node.capacity(self.piece_time))
            .collect();
        let late_after = self.late_after();
        for (transfer, started) in &self.transfers {
            let receiver = &mut capacities[transfer.to];
            receiver.downloads = receiver.downloads.saturating_sub(1);
            if now - *started < late_after {
                let sender = &mut capacities[transfer.from];
                sender.uploads = sender.uploads.saturating_sub(1);
                sender.backlog += 1.0;
            } else {
                // The receiver may be the cause, so the sender goes on with others.
                receiver.avoided.insert(transfer.from);
            }
        }
        for (_, copies) in pieces {
            for node in copies.sources() {
                capacities[node].backlog += copies.backlog_each();
            }
        }
        capacities
    }

    /// Returns the next transfer of `piece`: the one after which it can be passed on soonest. If the members are behind
    /// with it, the seed and other regions help.
    fn choose(
        &self,
        piece: u32,
        copies: &Copies,
        capacities: &[Capacity],
        is_behind: bool,
        now: Instant,
    ) -> Option<Transfer> {
        let idle: NodeSet = copies
            .holders
            .filter(|node| capacities[*node].uploads > 0)
            .collect();
        let late_after = self.late_after();
        let seed = &capacities[SEED];
        let transfers = copies.wanting.filter_map(|to| {
            let node = &self.nodes[to];
            let capacity = &capacities[to];
            let waited = node
                .waiting_since
                .filter(|_| piece == node.next)
                .map_or(Duration::ZERO, |since| now - since);
            let is_urgent = waited >= late_after;
            if capacity.downloads == 0 && !is_urgent {
                return None;
            }
            let sources = copies.sources() - capacity.avoided;
            let near = sources & node.neighbours;
            let preferred = if near.is_empty() { sources } else { near };
            let needs_help = is_behind && !(preferred & copies.holders).is_empty();
            let senders = if is_urgent || needs_help {
                sources
            } else {
                preferred
            };
            let member = (senders & idle)
                .min_by_key(|from| (!near.contains(*from), self.link_time(*from, to)));
            let needs_seed =
                sources.is_empty() || is_urgent || needs_help && seed.backlog < SEED_BACKLOG_MAX;
            let seed_sends = needs_seed && seed.uploads > 0 && !capacity.avoided.contains(SEED);
            // Several hung holders could take turns for ever.
            let from = if seed_sends && (member.is_none() || waited >= late_after * 2) {
                SEED
            } else {
                member?
            };
            Some(Transfer { to, piece, from })
        });
        transfers.min_by_key(|&Transfer { to, from, .. }| {
            let backlog = BACKLOG_WEIGHT * (capacities[to].backlog + 1.0);
            let time = self.link_time(from, to) + self.upload_time(to).mul_f64(backlog);
            (self.receivers.contains(to), time)
        })
    }

    fn upload_time(&self, node: usize) -> Duration {
        self.nodes[node].upload_time.unwrap_or(self.piece_time)
    }

    fn link_time(&self, from: usize, to: usize) -> Duration {
        let sender = &self.nodes[from];
        let time = sender
            .link_times
            .get(&to)
            .copied()
            .unwrap_or_else(|| self.upload_time(from));
        if from == SEED && !sender.neighbours.contains(to) {
            time * SEED_DISTANCE_FACTOR
        } else {
            time
        }
    }
}

impl Node {
    /// Returns the capacity without running transfers. `piece_time` is the average of all nodes.
    fn capacity(&self, piece_time: Duration) -> Capacity {
        let is_slow = self
            .upload_time
            .is_some_and(|time| time > piece_time.mul_f64(SLOW_FACTOR));
        let by_rate = self.uploaded.len() as f64 * QUEUED_WORK.div_duration_f64(RATE_PERIOD);
        Capacity {
            uploads: (UPLOADS_MIN - usize::from(is_slow)).max(by_rate as usize),
            downloads: DOWNLOADS_MIN + self.downloaded.len(),
            // The seed is the last resort.
            avoided: self
                .avoided
                .keys()
                .copied()
                .filter(|sender| *sender != SEED)
                .collect(),
            backlog: 0.0,
        }
    }

    fn has(&self, piece: u32) -> bool {
        piece < self.next || self.ahead.contains(&piece)
    }

    fn add(&mut self, piece: u32) {
        if (self.next..self.next.saturating_add(self.window)).contains(&piece) {
            self.ahead.insert(piece);
        }
        while self.ahead.remove(&self.next) {
            self.next += 1;
            self.waiting_since = None;
        }
    }

    /// Drops what has expired, and notes when the wait for the next piece starts.
    fn update(&mut self, available: u32, now: Instant) {
        for times in [&mut self.uploaded, &mut self.downloaded] {
            times.retain(|ended| now - *ended < RATE_PERIOD);
        }
        self.avoided.retain(|_, until| now < *until);
        if self.next < available {
            self.waiting_since.get_or_insert(now);
        }
    }
}

impl Copies {
    fn sources(&self) -> NodeSet {
        self.holders | self.receiving
    }

    /// Returns the number of transfers that each node with the piece has yet to make, on average.
    fn backlog_each(&self) -> f64 {
        self.wanting.count() as f64 / self.sources().count().max(1) as f64
    }
}

fn average(before: Duration, sample: Duration) -> Duration {
    before.mul_f64(1.0 - PIECE_TIME_ALPHA) + sample.mul_f64(PIECE_TIME_ALPHA)
}
