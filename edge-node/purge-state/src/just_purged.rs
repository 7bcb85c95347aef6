//! Tracks which purges are recent. No I/O.
//!
//! A peer states how new its object is, and a dishonest peer can claim anything. So for a while after a purge, the
//! purged objects are not accepted from peers.

use std::collections::VecDeque;

use purge::Position;

/// How long a purge counts as recent. This covers the time in which all nodes refetch the object; later, most have it.
const RECENT_FOR_MS: u64 = 60_000;
/// Log positions reached within this interval are merged into one entry.
const STEP_MS: u64 = 5_000;

/// The purge log positions that this node has reached recently.
#[derive(Debug)]
pub(super) struct JustPurged {
    /// The log position up to which purges are no longer recent.
    position: Position,
    /// The log positions reached since then, oldest first; at most one for each [`STEP_MS`].
    later: VecDeque<Checkpoint>,
}

/// A log position, and when it was reached, in Unix milliseconds.
#[derive(Debug)]
struct Checkpoint {
    position: Position,
    /// When the earliest log position merged into this checkpoint was reached.
    from_ms: u64,
    until_ms: u64,
}

impl JustPurged {
    /// Creates the state for a node that had reached `position` before it started.
    pub(super) fn new(position: Position) -> Self {
        Self {
            position,
            later: VecDeque::new(),
        }
    }

    /// Records that the node has reached the log position `position`.
    pub(super) fn reached(&mut self, position: Position, now_ms: u64) {
        let settled = self.settled_position(now_ms);
        let newest = self.later.back().map_or(settled, |last| last.position);
        if position == newest {
            return;
        }
        match self.later.back_mut() {
            Some(last) if now_ms < last.from_ms + STEP_MS => {
                last.position = position;
                last.until_ms = now_ms;
            }
            _ => self.later.push_back(Checkpoint {
                position,
                from_ms: now_ms,
                until_ms: now_ms,
            }),
        }
    }

    /// Returns the log position after which purges count as recent.
    pub(super) fn settled_position(&mut self, now_ms: u64) -> Position {
        let is_old = |first: &mut Checkpoint| first.until_ms + RECENT_FOR_MS <= now_ms;
        while let Some(first) = self.later.pop_front_if(is_old) {
            self.position = first.position;
        }
        self.position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seq: u64) -> Position {
        Position { log: 7, seq }
    }

    #[test]
    fn a_purge_is_recent_for_a_minute() {
        let mut settled = JustPurged::new(at(5));
        let begun_ms = 1_000_000;
        for (seq, after_ms) in [(6, 0), (7, 4_000), (8, 20_000), (8, 50_000)] {
            settled.reached(at(seq), begun_ms + after_ms);
        }
        for (after_ms, seq) in [
            (50_000, 5),
            // Position 7 came so soon after 6 that both stop being recent at the same time.
            (60_000, 5),
            (63_999, 5),
            (64_000, 7),
            (79_999, 7),
            (80_000, 8),
            (900_000, 8),
        ] {
            assert_eq!(
                settled.settled_position(begun_ms + after_ms),
                at(seq),
                "{after_ms}"
            );
        }
    }

    #[test]
    fn many_purges_take_few_entries() {
        let mut settled = JustPurged::new(at(0));
        for second in 1..10_000 {
            settled.reached(at(second), second * 1_000);
            assert!(settled.later.len() as u64 <= RECENT_FOR_MS / STEP_MS + 2);
        }
        assert!(settled.settled_position(10_000_000) >= at(9_930));
    }
}
