//! Judges each response: whether a purge forbids it, whether it is too old or too slow, and whether a fault excuses an
//! error. Times are relative to the start of the run.

use std::{collections::HashMap, time::Duration};

use super::{
    schedule::{EDGES, Fault, OriginFault, SMALL, TIGHT, edge_id},
    verifier::{ObjectRequest, RequestKind},
    world::{Kind, Object},
};

/// The reason for a missing response that was neither refused nor cut off.
pub const SILENCE: &str = "silence";
/// A fault still excuses errors for this long after it ends, because affected requests and connections linger.
const GRACE: Duration = Duration::from_secs(3);
/// How long an edge drains transfers on shutdown: the default of `limits.drain`.
const DRAIN: Duration = Duration::from_secs(30);
/// Tolerance beyond a response's lifetime: the fetch takes time, and `Date` has a resolution of one second.
const LIFETIME_TOLERANCE: Duration = Duration::from_secs(10);
/// A response counts as slow if its first byte takes longer than this.
pub const SLOW: Duration = Duration::from_secs(1);
/// After a cache hit, the edge is assumed to keep its copy for at least this long.
const COPY_KEPT: Duration = Duration::from_secs(10);
/// Purges that are remembered for each object and edge.
const FLOORS_MAX: usize = 16;

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Exchange {
    /// The edge that received the request.
    pub edge: usize,
    /// The request.
    pub request: ObjectRequest,
    /// When the request was sent.
    pub begun: Duration,
    /// The time until the response headers arrived, if they did.
    pub first_byte: Option<Duration>,
    /// When the exchange ended.
    pub ended: Duration,
    /// The version that the origin had at the end.
    pub newest: u64,
    /// The outcome.
    pub outcome: ExchangeOutcome,
    /// The requests and bytes that the edge's metrics must have counted for this exchange.
    pub counted: ExpectedCounts,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeOutcome {
    /// A response that matches a version of the origin's object.
    Correct {
        /// The version.
        version: u64,
        /// Since when the origin has had a newer version, if it has one.
        outdated_since: Option<Duration>,
        /// How the edge obtained the response.
        by: ServedFrom,
    },
    /// A response that the origin never sent.
    Wrong(String),
    /// A status of 400 or above, with the edge's `Cache-Status`.
    Error(u16, String),
    /// No connection, or no response.
    NoResponse(String),
    /// A truncated body of this version.
    Truncated(u64, String),
}

/// How an edge obtained a response, according to `Cache-Status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedFrom {
    /// Served from the edge's own cache.
    Hit,
    /// From a stale copy, because the origin failed.
    Failure,
    /// Neither a cache hit nor a stale fallback: the response was fetched or revalidated.
    Fetch,
}

/// The minimum and maximum number of requests and body bytes that an edge should have counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpectedCounts {
    /// The minimum and maximum number of requests.
    pub requests: (u64, u64),
    /// The minimum and maximum number of body bytes.
    pub bytes: (u64, u64),
}

impl std::ops::AddAssign for ExpectedCounts {
    fn add_assign(&mut self, other: Self) {
        self.requests.0 += other.requests.0;
        self.requests.1 += other.requests.1;
        self.bytes.0 += other.bytes.0;
        self.bytes.1 += other.bytes.1;
    }
}

/// The verdict on one exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExchangeVerdict {
    /// Correct. The time to first byte is included in the statistics.
    Good,
    /// A fault explains the error or the delay.
    Excused,
    /// Slow, although no fault was active. The machine may have been busy.
    Slow,
    /// A defect in the product.
    Finding(String),
}

/// Tracks faults, purges and cached copies.
#[derive(Default)]
pub struct Judge {
    faults: Vec<FaultPeriod>,
    floors: [HashMap<Object, Vec<Floor>>; EDGES],
    copies: [HashMap<Object, CachedCopy>; EDGES],
}

/// A fault with its start and end time.
struct FaultPeriod {
    fault: Fault,
    begun: Duration,
    ended: Option<Duration>,
}

/// The oldest version that may be served for requests that start after a given time.
#[derive(Clone, Copy)]
struct Floor {
    after: Duration,
    version: u64,
}

/// The last cache hit for an object on an edge.
struct CachedCopy {
    version: u64,
    at: Duration,
}

impl Judge {
    /// Records the start of a fault.
    pub fn fault_started(&mut self, fault: Fault, now: Duration) {
        self.faults.push(FaultPeriod {
            fault,
            begun: now,
            ended: None,
        });
    }

    /// Records that a fault has ended and the node is ready again.
    pub fn fault_ended(&mut self, fault: Fault, now: Duration) {
        let mut open = self.faults.iter_mut().rev();
        if let Some(period) = open.find(|period| period.fault == fault && period.ended.is_none()) {
            period.ended = Some(now);
        }
    }

    /// Records a purge: for requests that start after `after`, the edge must not serve anything older than `version`.
    pub fn purged(&mut self, edge: usize, object: Object, after: Duration, version: u64) {
        let floors = self.floors[edge].entry(object).or_default();
        floors.retain(|old| old.after < after || old.version > version);
        if floors.len() == FLOORS_MAX {
            floors.remove(0);
        }
        floors.push(Floor { after, version });
    }

    /// Judges an exchange, and records what it shows about the edge's cache.
    pub fn record(&mut self, exchange: &Exchange) -> ExchangeVerdict {
        let verdict = self.judge(exchange);
        let edge = exchange.edge;
        let object = exchange.request.object;
        if let ExchangeOutcome::Correct {
            version,
            by: ServedFrom::Hit,
            ..
        } = exchange.outcome
            && exchange.request.kind == RequestKind::Whole
            && object.kind() == Kind::Page
        {
            let at = exchange.ended;
            self.copies[edge].insert(object, CachedCopy { version, at });
        }
        verdict
    }

    fn judge(&self, exchange: &Exchange) -> ExchangeVerdict {
        match &exchange.outcome {
            ExchangeOutcome::Correct {
                version,
                outdated_since,
                by,
            } => self.judge_correct(exchange, *version, *outdated_since, *by),
            ExchangeOutcome::Wrong(what) => ExchangeVerdict::Finding(what.clone()),
            _ if self.is_excused(exchange) => ExchangeVerdict::Excused,
            ExchangeOutcome::Error(status, why) => {
                ExchangeVerdict::Finding(format!("status {status}: {why}"))
            }
            ExchangeOutcome::NoResponse(why) => {
                ExchangeVerdict::Finding(format!("no answer: {why}"))
            }
            ExchangeOutcome::Truncated(version, why) => {
                ExchangeVerdict::Finding(format!("the body of version {version} broke off: {why}"))
            }
        }
    }

    fn judge_correct(
        &self,
        exchange: &Exchange,
        version: u64,
        outdated_since: Option<Duration>,
        by: ServedFrom,
    ) -> ExchangeVerdict {
        let object = exchange.request.object;
        let floors = self.floors[exchange.edge]
            .get(&object)
            .into_iter()
            .flatten();
        let binding = floors.filter(|floor| floor.after < exchange.begun);
        if let Some(floor) = binding.max_by_key(|floor| floor.version)
            && version < floor.version
        {
            return ExchangeVerdict::Finding(format!(
                "version {version}, which a purge has forbidden since {:.1} s; {} is the oldest that \
                 may be served",
                floor.after.as_secs_f64(),
                floor.version
            ));
        }
        let is_disturbed = self.during(exchange).any(|period| match period.fault {
            Fault::OriginFails(_) => true,
            fault => fault.stops(exchange.edge),
        });
        if is_disturbed {
            return ExchangeVerdict::Excused;
        }
        let age = outdated_since.map(|since| exchange.begun.saturating_sub(since));
        if age.is_some_and(|age| age > object.usable() + LIFETIME_TOLERANCE) {
            return match by {
                // The edge timed out waiting for the origin, which can happen on a busy machine.
                ServedFrom::Failure => ExchangeVerdict::Slow,
                ServedFrom::Hit | ServedFrom::Fetch => ExchangeVerdict::Finding(format!(
                    "version {version}, outdated for {:.1} s, of which {} s are allowed",
                    age.unwrap_or_default().as_secs_f64(),
                    object.usable().as_secs()
                )),
            };
        }
        match exchange.first_byte {
            Some(took) if took > SLOW => ExchangeVerdict::Slow,
            _ => ExchangeVerdict::Good,
        }
    }

    fn is_excused(&self, exchange: &Exchange) -> bool {
        let is_cut = matches!(exchange.outcome, ExchangeOutcome::Truncated(..));
        // Once the origin has replaced a version, the rest of it may be unavailable. That can truncate a download,
        // whose pieces come from many nodes. A small body is only lost if the node that sends it fails.
        let is_replaced = matches!(exchange.outcome, ExchangeOutcome::Truncated(version, _) if version < exchange.newest);
        if is_replaced && exchange.request.object.kind() == Kind::Download {
            return true;
        }
        self.during(exchange).any(|period| match period.fault {
            _ if is_replaced => true,
            // A rate limit says nothing about a page, so a copy must be served instead.
            fault if fault.client_error().is_some() => match exchange.outcome {
                ExchangeOutcome::Error(status, _) => {
                    fault.client_error() == Some(status)
                        && !(status == 429 && self.has_copy(exchange))
                }
                _ => is_cut,
            },
            // A graceful restart must finish the transfers in progress.
            Fault::EdgeRestarted(edge) if edge == exchange.edge && is_cut => {
                exchange.ended >= period.begun + DRAIN
            }
            Fault::OriginFails(trouble) => match exchange.outcome {
                ExchangeOutcome::Error(500.., _) => {
                    trouble == OriginFault::Cuts || !self.has_copy(exchange)
                }
                // The fault lasts until `doctor` fails, which can take longer than a visitor waits.
                ExchangeOutcome::NoResponse(ref why) if why == SILENCE => {
                    trouble == OriginFault::Hangs && !self.has_copy(exchange)
                }
                _ => is_cut,
            },
            // The other connector takes all new requests. Those in progress are lost, unless they can be repeated.
            Fault::ConnectorKilled => {
                (is_cut || exchange.request.kind == RequestKind::Post)
                    && exchange.begun < period.begun + SLOW
            }
            fault => fault.stops(exchange.edge),
        })
    }

    /// Whether the edge certainly had a cached copy, which it should have served instead of an error.
    fn has_copy(&self, exchange: &Exchange) -> bool {
        let edge = exchange.edge;
        let object = exchange.request.object;
        let evicts = edge == SMALL || edge == TIGHT;
        let Some(copy) = self.copies[edge].get(&object) else {
            return false;
        };
        let is_disturbed = |period: &FaultPeriod| {
            let removes_copies = matches!(period.fault.client_error(), Some(403 | 404));
            (period.fault.is_of_edge(edge) || removes_copies)
                && period.overlaps(copy.at, exchange.ended)
        };
        !evicts
            && exchange.request.kind != RequestKind::Post
            && copy.version == exchange.newest
            && exchange.begun < copy.at + COPY_KEPT
            && !self.faults.iter().any(is_disturbed)
    }

    /// Returns the faults that may have affected an exchange.
    fn during(&self, exchange: &Exchange) -> impl Iterator<Item = &FaultPeriod> {
        let from = exchange.begun;
        let to = exchange.ended;
        self.faults.iter().filter(move |s| s.overlaps(from, to))
    }

    /// Whether a control plane fault overlaps this interval.
    pub fn is_control_down(&self, from: Duration, to: Duration) -> bool {
        let mut spells = self.faults.iter();
        spells.any(|period| period.fault.is_of_control() && period.overlaps(from, to))
    }

    /// Describes the faults that overlap this interval.
    pub fn describe_faults(&self, from: Duration, to: Duration) -> String {
        let during = self
            .faults
            .iter()
            .filter(|period| period.overlaps(from, to));
        let description = during.map(|period| {
            let begun = period.begun.as_secs_f64();
            match period.ended {
                Some(ended) => {
                    format!(
                        "{} ({begun:.1} to {:.1} s)",
                        period.fault,
                        ended.as_secs_f64()
                    )
                }
                None => format!("{} (since {begun:.1} s)", period.fault),
            }
        });
        let description: Vec<String> = description.collect();
        if description.is_empty() {
            "no fault".to_owned()
        } else {
            description.join(", ")
        }
    }

    /// Whether the process of an edge has lived through the whole run.
    pub fn never_restarted(&self, edge: usize) -> bool {
        !self.faults.iter().any(|period| period.fault.ends(edge))
    }
}

impl FaultPeriod {
    fn overlaps(&self, from: Duration, to: Duration) -> bool {
        self.begun <= to && self.ended.is_none_or(|ended| ended + GRACE >= from)
    }
}

impl Exchange {
    /// Describes the request and its time.
    pub fn describe(&self) -> String {
        let begun = self.begun.as_secs_f64();
        format!("{begun:.1} s: {} {}", edge_id(self.edge), self.request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A request at 20 s for a page that is fresh for two seconds.
    fn exchange(edge: usize, outcome: ExchangeOutcome) -> Exchange {
        let request = ObjectRequest {
            object: Object(1),
            reader: String::new(),
            kind: RequestKind::Whole,
        };
        Exchange {
            edge,
            request,
            begun: s(20),
            first_byte: Some(Duration::from_millis(5)),
            ended: s(21),
            newest: 5,
            outcome,
            counted: ExpectedCounts::default(),
        }
    }

    const fn right(
        version: u64,
        outdated_since: Option<Duration>,
        by: ServedFrom,
    ) -> ExchangeOutcome {
        ExchangeOutcome::Correct {
            version,
            outdated_since,
            by,
        }
    }

    fn is_finding(verdict: &ExchangeVerdict) -> bool {
        matches!(verdict, ExchangeVerdict::Finding(_))
    }

    #[test]
    fn serving_purged_content_is_a_finding_once_the_purge_applies_to_the_edge() {
        let mut judge = Judge::default();
        // One edge is bound immediately, another only after the purge limit.
        judge.purged(1, Object(1), s(19), 4);
        judge.purged(2, Object(1), s(49), 4);
        judge.purged(3, Object(2), s(19), 4);
        let old = || right(3, Some(s(18)), ServedFrom::Hit);
        let verdicts = [0, 1, 2, 3].map(|edge| judge.record(&exchange(edge, old())));
        assert!(is_finding(&verdicts[1]), "{verdicts:?}");
        assert_eq!(verdicts.iter().filter(|v| is_finding(v)).count(), 1);
        assert_eq!(
            judge.record(&exchange(1, right(4, None, ServedFrom::Hit))),
            ExchangeVerdict::Good
        );
        let mut later = exchange(2, old());
        later.begun = s(50);
        later.ended = s(51);
        assert!(is_finding(&judge.record(&later)));
        // No fault excuses serving purged content.
        judge.fault_started(Fault::EdgeFrozen(1), s(19));
        judge.fault_started(Fault::OriginFails(OriginFault::Errors), s(19));
        assert!(is_finding(&judge.record(&exchange(1, old()))));
    }

    #[test]
    fn a_later_purge_does_not_lift_an_earlier_one() {
        let mut judge = Judge::default();
        judge.purged(1, Object(1), s(10), 3);
        judge.purged(1, Object(1), s(40), 4);
        let now = |version| exchange(1, right(version, Some(s(15)), ServedFrom::Hit));
        assert!(is_finding(&judge.record(&now(2))));
        assert_eq!(judge.record(&now(3)), ExchangeVerdict::Good);
    }

    #[test]
    fn errors_need_a_fault_that_can_cause_them() {
        let error = || ExchangeOutcome::Error(502, "origin-unreachable".into());
        let nothing = || ExchangeOutcome::NoResponse("refused".into());
        let cut = || ExchangeOutcome::Truncated(5, "reset".into());
        let by = |fault, ended: Option<u64>, outcome| {
            let mut judge = Judge::default();
            judge.fault_started(fault, s(10));
            if let Some(ended) = ended {
                judge.fault_ended(fault, s(ended));
            }
            judge.record(&exchange(1, outcome))
        };
        for outcome in [
            error(),
            nothing(),
            cut(),
            ExchangeOutcome::Wrong("bytes".into()),
        ] {
            assert!(is_finding(&Judge::default().record(&exchange(1, outcome))));
        }
        let errors = Fault::OriginFails(OriginFault::Errors);
        for (fault, ended, outcome, excused) in [
            (Fault::EdgeKilled(1), None, nothing(), true),
            (Fault::EdgeKilled(1), None, cut(), true),
            (Fault::EdgeKilled(1), Some(18), nothing(), true),
            (Fault::EdgeKilled(1), Some(12), nothing(), false),
            (Fault::EdgeKilled(2), None, nothing(), false),
            (Fault::EdgeRestarted(1), None, nothing(), true),
            (Fault::EdgeRestarted(1), None, cut(), false),
            (Fault::EdgeUpgraded(1), None, nothing(), false),
            (Fault::ControlKilled, None, error(), false),
            (Fault::LinkCut(1, 2), None, error(), false),
            (errors, None, error(), true),
            (errors, None, nothing(), false),
            (
                errors,
                None,
                ExchangeOutcome::Error(421, String::new()),
                false,
            ),
            (errors, None, ExchangeOutcome::Wrong("bytes".into()), false),
        ] {
            let verdict = by(fault, ended, outcome.clone());
            let description = format!("{fault}, {ended:?}, {outcome:?}: {verdict:?}");
            assert_eq!(
                verdict == ExchangeVerdict::Excused,
                excused,
                "{description}"
            );
            assert_eq!(is_finding(&verdict), !excused, "{description}");
        }
    }

    #[test]
    fn an_origin_failure_does_not_excuse_an_error_from_an_edge_with_a_copy() {
        let error = |edge| exchange(edge, ExchangeOutcome::Error(503, String::new()));
        let mut judge = Judge::default();
        judge.fault_started(Fault::OriginFails(OriginFault::Errors), s(19));
        let mut before = exchange(1, right(5, None, ServedFrom::Hit));
        before.begun = s(15);
        before.ended = s(15);
        judge.record(&before);
        assert!(is_finding(&judge.record(&error(1))));
        assert_eq!(judge.record(&error(2)), ExchangeVerdict::Excused);
        // The object has changed since, so a POST or a purge has removed the copy.
        let mut changed = error(1);
        changed.newest = 6;
        assert_eq!(judge.record(&changed), ExchangeVerdict::Excused);
        // The edge has been killed since.
        judge.fault_started(Fault::EdgeKilled(1), s(16));
        judge.fault_ended(Fault::EdgeKilled(1), s(17));
        assert_eq!(judge.record(&error(1)), ExchangeVerdict::Excused);
    }

    #[test]
    fn a_response_may_slightly_exceed_its_lifetime() {
        let mut judge = Judge::default();
        let old = |since, by| exchange(1, right(4, Some(s(since)), by));
        assert_eq!(
            judge.record(&old(10, ServedFrom::Hit)),
            ExchangeVerdict::Good
        );
        assert!(is_finding(&judge.record(&old(7, ServedFrom::Hit))));
        assert_eq!(
            judge.record(&old(7, ServedFrom::Failure)),
            ExchangeVerdict::Slow
        );
        judge.fault_started(Fault::OriginFails(OriginFault::Hangs), s(8));
        assert_eq!(
            judge.record(&old(7, ServedFrom::Failure)),
            ExchangeVerdict::Excused
        );
    }

    #[test]
    fn slow_responses_are_distinguished_from_excused_ones() {
        let mut late = exchange(1, right(5, None, ServedFrom::Fetch));
        late.first_byte = Some(s(2));
        let mut judge = Judge::default();
        assert_eq!(judge.record(&late), ExchangeVerdict::Slow);
        judge.fault_started(Fault::EdgeFrozen(2), s(15));
        assert_eq!(judge.record(&late), ExchangeVerdict::Slow);
        judge.fault_started(Fault::EdgeFrozen(1), s(15));
        assert_eq!(judge.record(&late), ExchangeVerdict::Excused);
        assert!(
            judge
                .describe_faults(s(16), s(17))
                .contains("edge-2 is frozen")
        );
        assert!(judge.never_restarted(1) && !judge.is_control_down(s(16), s(17)));
    }
}
