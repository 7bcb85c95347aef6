//! A pull of the purge log, page by page. An interrupted pull can be continued. No I/O.
//!
//! A page omits purges that a later page repeats. So the node is complete only after all pages, up to the furthest end
//! of the log that any page has announced: one of several control planes may be behind, and its log may end before a
//! record on which an earlier page relied. Until then, the pages' records are in effect, but the node's log position
//! does not advance.

use purge::{LogRange, Position, Record};
use wire::PurgePage;

/// The progress of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pull {
    /// The start of the pull: this node had every record up to here.
    from: Position,
    /// The log position at which the last page ended. Any purge omitted before it is repeated on a later page.
    after: Position,
    /// The furthest end of the log that any page has announced. The pull is complete when `after` reaches it.
    furthest: Position,
}

/// The records and log range to apply from one page of the purge log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Batch {
    /// The page has nothing new.
    Nothing,
    /// The pull has a single page, whose records and log range are applied together.
    Whole(Vec<Record>, LogRange),
    /// One of several pages: first its records, then, on the last page, the range of the log that is now complete.
    Part(Vec<Record>, Option<LogRange>),
}

impl Pull {
    /// Starts a pull for a node that has every record up to `applied`. Resumes the interrupted pull `interrupted` if
    /// that got further.
    pub fn begin(applied: Position, interrupted: Option<Self>) -> Self {
        let is_ahead =
            |pull: &Self| pull.after > applied && (pull.from <= applied || pull.from.seq == 0);
        interrupted.filter(is_ahead).unwrap_or(Self {
            from: applied,
            after: applied,
            furthest: applied,
        })
    }

    /// Returns the log position after which the next page begins.
    pub fn after(&self) -> Position {
        self.after
    }

    /// Returns whichever of the two pulls got further.
    pub fn further(self, other: Option<Self>) -> Self {
        other
            .filter(|other| other.after > self.after)
            .unwrap_or(self)
    }

    /// Advances by a page that was requested from [`Pull::after`]. The caller must apply the returned batch before it
    /// uses this pull again.
    pub fn advance(&mut self, mut page: PurgePage) -> Batch {
        let log = page.log;
        let before = self.after;
        if log < before.log {
            // The page is from an older log, which no longer counts.
            return Batch::Nothing;
        }
        let position = |seq| Position { log, seq };
        if log > self.from.log {
            self.from = position(0);
        }
        let is_first = log > before.log || self.from == before;
        self.after = before.max(position(page.through));
        self.furthest = self.furthest.max(position(page.head));
        let range = self.is_complete().then_some(LogRange {
            from: self.from,
            to: self.after,
        });
        let is_new = range.is_some_and(|range| range.to > before || !is_first);
        // Only the range advances the position, so a crash within a page cannot hide an omitted purge.
        page.unlink();
        match range {
            _ if page.records.is_empty() && !is_new => Batch::Nothing,
            Some(range) if is_first => Batch::Whole(page.records, range),
            range => Batch::Part(page.records, range),
        }
    }

    /// Checks whether the pull has reached the last page.
    pub fn is_complete(&self) -> bool {
        self.after >= self.furthest
    }

    /// Returns the log position that this pull must reach to be complete.
    pub fn furthest(&self) -> Position {
        self.furthest
    }
}

#[cfg(test)]
mod tests {
    use purge::{Purge, Scope};

    use super::*;

    const fn at(log: u64, seq: u64) -> Position {
        Position { log, seq }
    }

    fn page(log: u64, head: u64, through: u64, seqs: &[u64]) -> PurgePage {
        let record = |seq: &u64| Record {
            at: at(log, *seq),
            prev: 0,
            purge: Purge {
                site: "a".into(),
                scopes: vec![Scope::All],
                soft: false,
            },
            taken_at: 0,
            by: String::new(),
        };
        PurgePage {
            log,
            head,
            through,
            records: seqs.iter().map(record).collect(),
            ..PurgePage::default()
        }
    }

    /// A batch in comparable form: for each record, its predecessor's sequence number and its own; then the log range
    /// that the batch completes.
    type BatchSummary = (Vec<(u64, u64)>, Option<(Position, Position)>);

    fn summary(batch: Batch) -> BatchSummary {
        let (records, range) = match batch {
            Batch::Nothing => (Vec::new(), None),
            Batch::Whole(records, range) => (records, Some(range)),
            Batch::Part(records, range) => (records, range),
        };
        let numbers = records.iter().map(|record| (record.prev, record.at.seq));
        (
            numbers.collect(),
            range.map(|LogRange { from, to }| (from, to)),
        )
    }

    #[test]
    fn a_single_page_completes_a_pull() {
        let mut pull = Pull::begin(at(5, 3), None);
        assert_eq!(pull.after(), at(5, 3));
        let batch = pull.advance(page(5, 9, 9, &[4, 9]));
        assert!(matches!(batch, Batch::Whole(..)));
        let expected = (vec![(3, 4), (8, 9)], Some((at(5, 3), at(5, 9))));
        assert_eq!(summary(batch), expected);
        assert!(pull.is_complete());
        // A node that is at or beyond the end of the purge log gets an empty page, which completes the pull.
        for head in [2, 3] {
            let mut pull = Pull::begin(at(5, 3), None);
            assert_eq!(pull.advance(page(5, head, head, &[])), Batch::Nothing);
            assert!(pull.is_complete() && pull.furthest() == at(5, 3));
        }
        // A page from a newer purge log is applied; one from an older log is ignored.
        let mut pull = Pull::begin(at(5, 3), None);
        let range = summary(pull.advance(page(6, 2, 2, &[2]))).1;
        assert_eq!(range, Some((at(6, 0), at(6, 2))));
        let mut pull = Pull::begin(at(5, 3), None);
        assert_eq!(pull.advance(page(4, 9, 9, &[9])), Batch::Nothing);
    }

    #[test]
    fn an_interrupted_pull_resumes() {
        let mut pull = Pull::begin(at(5, 3), None);
        let batch = pull.advance(page(5, 9, 6, &[4, 6]));
        assert!(matches!(batch, Batch::Part(..)));
        assert_eq!(summary(batch), (vec![(3, 4), (5, 6)], None));
        assert!(!pull.is_complete());
        for applied in [at(5, 3), at(5, 4)] {
            let mut next = Pull::begin(applied, Some(pull));
            assert_eq!(next.after(), at(5, 6));
            let expected = (vec![(7, 8), (10, 11)], Some((at(5, 3), at(5, 11))));
            assert_eq!(summary(next.advance(page(5, 11, 11, &[8, 11]))), expected);
        }
        // An interrupted pull is not resumed if its records have arrived another way, or if there is a new log.
        for applied in [at(5, 6), at(5, 9), at(6, 0)] {
            assert_eq!(Pull::begin(applied, Some(pull)).after(), applied);
        }
        // An interrupted pull of a new purge log is resumed, although the node's position is still in the old log.
        let mut pull = Pull::begin(at(5, 3), None);
        pull.advance(page(6, 9, 4, &[4]));
        let mut next = Pull::begin(at(5, 3), Some(pull));
        assert_eq!(next.after(), at(6, 4));
        let range = summary(next.advance(page(6, 9, 9, &[9]))).1;
        assert_eq!(range, Some((at(6, 0), at(6, 9))));
    }

    #[test]
    fn a_control_plane_that_is_behind_does_not_end_a_pull() {
        // The first page omits record 1 because record 9 purges the same scope. The second control plane does not have
        // record 9 yet.
        let mut pull = Pull::begin(at(5, 0), None);
        assert_eq!(
            summary(pull.advance(page(5, 9, 4, &[4]))),
            (vec![(3, 4)], None)
        );
        for (head, seqs) in [(3, &[][..]), (4, &[]), (6, &[6])] {
            let mut other = pull;
            let range = summary(other.advance(page(5, head, head, seqs))).1;
            assert_eq!(range, None, "{head}");
            assert!(!other.is_complete());
            assert_eq!(other.furthest(), at(5, 9));
        }
        let range = summary(pull.advance(page(5, 9, 9, &[9]))).1;
        assert_eq!(range, Some((at(5, 0), at(5, 9))));
    }
}
