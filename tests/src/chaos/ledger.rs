//! The results of a run: every exchange is judged immediately and counted per minute.

use std::{fmt::Write as _, time::Duration};

use super::{
    judge::{Exchange, ExchangeOutcome, ExchangeVerdict, ExpectedCounts, Judge},
    schedule::EDGES,
};

/// Findings that are shown; the others are counted.
const FINDINGS_SHOWN: u64 = 50;

/// The results so far.
pub struct Ledger {
    /// Decides which responses purges forbid, and which errors faults excuse.
    pub judge: Judge,
    /// The results by edge since the current faults began.
    pub(super) tallies: [Tally; EDGES],
    minutes: Vec<Minute>,
    counted: [ExpectedCounts; EDGES],
    findings: u64,
    print: fn(&str),
}

/// The requests to one edge since the current faults began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) requests: u64,
    pub(super) failures: u64,
}

#[derive(Default)]
struct Minute {
    requests: u64,
    excused: u64,
    findings: u64,
    slow: u64,
    /// Times to first byte in milliseconds, for responses unaffected by faults.
    first_ms: Vec<u32>,
    purges_complete: u64,
    purges_incomplete: u64,
}

impl Ledger {
    /// Creates an empty ledger. `print` prints a line immediately.
    pub fn new(print: fn(&str)) -> Self {
        Self {
            judge: Judge::default(),
            tallies: Default::default(),
            minutes: Vec::new(),
            counted: [ExpectedCounts::default(); EDGES],
            findings: 0,
            print,
        }
    }

    /// Judges and counts an exchange.
    pub fn record(&mut self, exchange: &Exchange) {
        let verdict = self.judge.record(exchange);
        self.counted[exchange.edge] += exchange.counted;
        let tally = &mut self.tallies[exchange.edge];
        tally.requests += 1;
        tally.failures += u64::from(!matches!(exchange.outcome, ExchangeOutcome::Correct { .. }));
        let minute = self.minute(exchange.begun);
        minute.requests += 1;
        if matches!(verdict, ExchangeVerdict::Good | ExchangeVerdict::Slow) {
            let ms = exchange.first_byte.unwrap_or_default().as_millis();
            minute.first_ms.push(u32::try_from(ms).unwrap_or(u32::MAX));
        }
        match verdict {
            ExchangeVerdict::Good => {}
            ExchangeVerdict::Excused => minute.excused += 1,
            ExchangeVerdict::Slow => minute.slow += 1,
            ExchangeVerdict::Finding(what) => {
                let what = format!("{}: {what}", exchange.describe());
                self.add_finding(exchange.begun, exchange.ended, &what);
            }
        }
    }

    /// Records a finding, and prints it with the faults that were active at the time.
    pub fn add_finding(&mut self, from: Duration, to: Duration, what: &str) {
        self.minute(from).findings += 1;
        self.findings += 1;
        if self.findings <= FINDINGS_SHOWN {
            let faults = self.judge.describe_faults(from, to);
            (self.print)(&format!("FINDING at {what} [{faults}]"));
        }
    }

    /// Counts a finished purge request.
    pub fn purged(&mut self, at: Duration, is_complete: bool) {
        let minute = self.minute(at);
        if is_complete {
            minute.purges_complete += 1
        } else {
            minute.purges_incomplete += 1
        }
    }

    /// Returns the requests and bytes that an edge's metrics must have counted.
    pub const fn counted(&self, edge: usize) -> ExpectedCounts {
        self.counted[edge]
    }

    /// The number of findings.
    pub const fn findings(&self) -> u64 {
        self.findings
    }

    /// The fraction of slow responses among those unaffected by faults.
    pub fn slow_share(&self) -> f64 {
        let slow: u64 = self.minutes.iter().map(|minute| minute.slow).sum();
        let all: usize = self.minutes.iter().map(|m| m.first_ms.len()).sum();
        slow as f64 / all.max(1) as f64
    }

    /// Returns the results as a table with one line per minute.
    pub fn table(&self) -> String {
        let mut text = String::from(
            "minute  requests  excused  findings  over 1 s | first byte, ms: p50    p99    max | \
             purges: complete  incomplete\n",
        );
        for (number, minute) in self.minutes.iter().enumerate() {
            let mut sorted = minute.first_ms.clone();
            sorted.sort_unstable();
            let at = |percent: usize| sorted.get(sorted.len() * percent / 100).copied();
            let _ = writeln!(
                text,
                "{:>6}  {:>8}  {:>7}  {:>8}  {:>8} | {:>19} {:>6} {:>6} | {:>16}  {:>10}",
                number + 1,
                minute.requests,
                minute.excused,
                minute.findings,
                minute.slow,
                at(50).unwrap_or_default(),
                at(99).unwrap_or_default(),
                sorted.last().copied().unwrap_or_default(),
                minute.purges_complete,
                minute.purges_incomplete,
            );
        }
        text
    }

    fn minute(&mut self, at: Duration) -> &mut Minute {
        let number = (at.as_secs() / 60) as usize;
        while self.minutes.len() <= number {
            self.minutes.push(Minute::default());
        }
        &mut self.minutes[number]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::{
        judge::{ExchangeOutcome, ServedFrom},
        verifier::{ObjectRequest, RequestKind},
        world::Object,
    };

    fn exchange(begun_s: u64, took_ms: u64, outcome: ExchangeOutcome) -> Exchange {
        let begun = Duration::from_secs(begun_s);
        Exchange {
            edge: 2,
            request: ObjectRequest {
                object: Object(0),
                reader: String::new(),
                kind: RequestKind::Whole,
            },
            begun,
            first_byte: Some(Duration::from_millis(took_ms)),
            ended: begun + Duration::from_millis(took_ms),
            newest: 1,
            outcome,
            counted: ExpectedCounts {
                requests: (1, 1),
                bytes: (0, 300),
            },
        }
    }

    #[test]
    fn the_table_has_one_row_per_minute_and_totals_are_summed() {
        let mut ledger = Ledger::new(|_| {});
        let right = || ExchangeOutcome::Correct {
            version: 1,
            outdated_since: None,
            by: ServedFrom::Fetch,
        };
        for n in 0..99 {
            ledger.record(&exchange(1, n, right()));
        }
        ledger.record(&exchange(130, 1_500, right()));
        ledger.record(&exchange(131, 1, ExchangeOutcome::Wrong("planted".into())));
        ledger.purged(Duration::from_secs(70), true);
        assert_eq!((ledger.findings(), ledger.slow_share()), (1, 0.01));
        let counted = ledger.counted(2);
        assert_eq!((counted.requests, counted.bytes), ((101, 101), (0, 30_300)));
        let table = ledger.table();
        let cells = |line: &str| {
            let words = line.split([' ', '|']).filter(|word| !word.is_empty());
            words.collect::<Vec<_>>().join(" ")
        };
        let rows: Vec<String> = table.lines().skip(1).map(cells).collect();
        assert_eq!(
            rows,
            [
                "1 99 0 0 0 49 98 98 0 0",
                "2 0 0 0 0 0 0 0 1 0",
                "3 2 0 1 1 1500 1500 1500 0 0",
            ]
        );
    }
}
