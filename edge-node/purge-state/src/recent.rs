//! The latest records of the purge log, for peers that miss some while no control plane is reachable. No I/O.

use std::collections::BTreeMap;

use purge::{LogRange, Position, Record, Scope};
use wire::PurgePage;

/// Maximum number of records: a few minutes at a high purge rate.
const RECORDS_MAX: usize = 16_384;
/// Maximum total size of the records, in bytes.
const BYTES_MAX: usize = 16 << 20;
/// Size of a record without the text of its scopes, in memory and on the wire.
const RECORD_BYTES: usize = 160;
const SCOPE_BYTES: usize = 40;

/// The recent part of the purge log, as a chain: each link leads from one log position to a later one.
#[derive(Debug, Default)]
pub struct RecentRecords {
    /// The links, keyed by their end position.
    links: BTreeMap<Position, Link>,
    bytes: usize,
}

#[derive(Debug)]
struct Link {
    /// The sequence number at which this log range starts. A node that has every record up to here needs only `record`
    /// to reach the range's end.
    from: u64,
    /// The purge record at the end of this log range; `None` if later purges repeat all records in between.
    record: Option<Record>,
}

impl RecentRecords {
    /// Adds `records`. `range` is a log range that is known to contain no other records.
    pub fn add(&mut self, records: Vec<Record>, range: Option<LogRange>) {
        let mut last = range.map(|range| range.from);
        for record in records {
            let at = record.at;
            let through = last.filter(|last| last.log == at.log && last.seq < at.seq);
            let from = through.map_or(record.prev, |last| last.seq.min(record.prev));
            if let Some(last) = &mut last {
                *last = at;
            }
            self.link(at, from, Some(record));
        }
        if let (Some(last), Some(LogRange { to, .. })) = (last, range)
            && last.log == to.log
            && last.seq < to.seq
            && !self.has_links_between(last, to)
        {
            self.link(to, last.seq, None);
        }
        while self.links.len() > RECORDS_MAX || self.bytes > BYTES_MAX {
            let Some((_, link)) = self.links.pop_first() else {
                return;
            };
            self.bytes -= link.bytes();
        }
    }

    /// Checks whether purge records between the two log positions are stored. If so, they came from earlier pages of
    /// the same pull, and the range must not be recorded as empty.
    fn has_links_between(&self, from: Position, to: Position) -> bool {
        let next = Position {
            seq: from.seq.saturating_add(1),
            ..from
        };
        next < to && self.links.range(next..to).next().is_some()
    }

    fn link(&mut self, to: Position, from: u64, record: Option<Record>) {
        let link = match self.links.remove(&to) {
            Some(existing) => {
                self.bytes -= existing.bytes();
                Link {
                    from: existing.from.min(from),
                    record: existing.record.or(record),
                }
            }
            None => Link { from, record },
        };
        self.bytes += link.bytes();
        self.links.insert(to, link);
    }

    /// Returns the records after sequence number `after` of `log`, or from the start if this node has another log: up
    /// to the first gap, and at most `limit` records and `bytes_max` bytes. `applied` is this node's log position.
    pub fn page(
        &self,
        applied: Position,
        log: u64,
        after: u64,
        limit: usize,
        bytes_max: usize,
    ) -> PurgePage {
        let mut through = if log == applied.log { after } else { 0 };
        let mut records = Vec::new();
        let mut bytes = 0;
        let next = Position {
            seq: through.saturating_add(1),
            ..applied
        };
        let links = (next <= applied).then(|| self.links.range(next..=applied));
        for (at, link) in links.into_iter().flatten() {
            bytes += link.bytes();
            if link.from > through || records.len() >= limit || bytes > bytes_max {
                break;
            }
            through = at.seq;
            records.extend(link.record.clone());
        }
        PurgePage {
            log: applied.log,
            head: applied.seq,
            through,
            records,
            ..PurgePage::default()
        }
    }
}

impl Link {
    fn bytes(&self) -> usize {
        let scopes = self.record.iter().flat_map(|record| &record.purge.scopes);
        let texts = scopes.map(|scope| {
            SCOPE_BYTES
                + match scope {
                    // An estimate: JSON may escape one byte as up to six.
                    Scope::Url(text) | Scope::Prefix(text) | Scope::Tag(text) => 2 * text.len(),
                    Scope::All => 0,
                }
        });
        RECORD_BYTES + texts.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use purge::Purge;

    use super::*;

    fn at(seq: u64) -> Position {
        Position { log: 5, seq }
    }

    fn record(seq: u64, prev: u64) -> Record {
        Record {
            at: at(seq),
            prev,
            purge: Purge {
                site: "a".into(),
                scopes: vec![Scope::Tag(format!("t{seq}"))],
                soft: false,
            },
            taken_at: 0,
            by: String::new(),
        }
    }

    fn seqs(page: &PurgePage) -> Vec<u64> {
        page.records.iter().map(|record| record.at.seq).collect()
    }

    #[test]
    fn a_page_ends_at_the_first_gap() {
        let mut recent = RecentRecords::default();
        for (seq, prev) in [(2, 0), (5, 2), (9, 5), (20, 15), (22, 20)] {
            recent.add(vec![record(seq, prev)], None);
        }
        let page = |log, after, limit| recent.page(at(22), log, after, limit, 1 << 20);
        for (log, after, limit, expected, through) in [
            (5, 0, 10, &[2, 5, 9][..], 9),
            (5, 2, 10, &[5, 9], 9),
            (5, 3, 10, &[5, 9], 9),
            (5, 0, 2, &[2, 5], 5),
            (5, 9, 10, &[], 9),
            (5, 15, 10, &[20, 22], 22),
            (5, 22, 10, &[], 22),
            (5, 99, 10, &[], 99),
            (4, 7, 10, &[2, 5, 9], 9),
        ] {
            let page = page(log, after, limit);
            assert_eq!(
                (&seqs(&page)[..], page.through),
                (expected, through),
                "{log} {after}"
            );
            assert_eq!((page.log, page.head), (5, 22));
        }
        // Records that this node has not applied are not sent.
        let page = recent.page(at(9), 5, 2, 10, 1 << 20);
        assert_eq!((seqs(&page), page.through), (vec![5, 9], 9));
    }

    #[test]
    fn records_omitted_from_a_page_are_skipped() {
        let mut recent = RecentRecords::default();
        let range = LogRange {
            from: at(3),
            to: at(12),
        };
        recent.add(vec![record(6, 5), record(8, 7)], Some(range));
        let page = recent.page(at(12), 5, 3, 10, 1 << 20);
        assert_eq!((seqs(&page), page.through), (vec![6, 8], 12));
        let page = recent.page(at(12), 5, 2, 10, 1 << 20);
        assert_eq!((seqs(&page), page.through), (vec![], 2));
    }

    #[test]
    fn record_count_and_size_are_bounded() {
        let mut recent = RecentRecords::default();
        for seq in 1..=20_000 {
            recent.add(vec![record(seq, seq - 1)], None);
        }
        assert_eq!(recent.links.len(), RECORDS_MAX);
        let mut large = record(20_001, 20_000);
        large.purge.scopes = vec![Scope::Url("/".repeat(9 << 20))];
        recent.add(vec![large], None);
        assert!(recent.bytes <= BYTES_MAX);
        let left: usize = recent.links.values().map(Link::bytes).sum();
        assert_eq!(left, recent.bytes);
    }
}
