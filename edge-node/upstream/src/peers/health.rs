//! The health of each peer, as this node sees it: recent failures, busy responses and round trips. A peer that fails is
//! ejected here at once; gossip's failure detector notices it later.
//!
//! [`PeerHealth`] is a state machine that takes the time as an argument; [`Health`] is a map of them.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Mutex,
    time::Duration,
};

use membership::node::NodeId;
use serde::Serialize;
use tokio::time::Instant;
use wire::timeouts;

use super::{
    digest_accuracy::DigestAccuracy,
    lateness::{self, RecentSamples},
};
use crate::{distances::Distances, locked};

/// Length of the first ejection: long enough to protect current requests, short enough for a brief failure.
const EJECTION_MIN: Duration = Duration::from_secs(1);
/// Longest ejection. A peer that is gone for good leaves the view earlier.
pub(crate) const EJECTION_MAX: Duration = Duration::from_secs(60);
/// How long one request may hold the right to probe a peer, if its result is never reported.
const PROBE_MAX: Duration = Duration::from_secs(30);
/// How long a peer that reported being busy ranks below others.
const BUSY_FOR: Duration = Duration::from_secs(2);
/// Weight of the newest outcome in the error average.
const ERRORS_ALPHA: f64 = 0.3;
/// Errors lose half their weight in this time. Otherwise a peer that gets no requests would stay bad for ever.
const ERRORS_HALF_LIFE: Duration = Duration::from_secs(30);
/// Weight of the newest round trip in its average (RFC 6298 §2 takes 1/8 for many more samples).
const ROUND_TRIP_ALPHA: f64 = 0.2;
/// One round trip counts for at most this many times the average. So a single stall changes little, and a route that
/// has become longer counts in full after a few more.
const ROUND_TRIP_JUMP_MAX: f64 = 2.0;
/// The network's round trip is the shortest one measured in the current and the previous period of this length. Longer
/// ones include queueing and the peer's load, which must not change routes.
const DISTANCE_PERIOD: Duration = Duration::from_secs(120);
/// Number of round trips needed before the distance counts as known, because the first ones may be slow.
pub(super) const DISTANCE_SAMPLES_MIN: u32 = 3;
/// Weight of the newest transfer in the average rate.
const RATE_ALPHA: f64 = 0.3;

/// The severity of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The request failed.
    Failed,
    /// The peer sent data that contradicts its own manifest: ejected for [`EJECTION_MAX`] at once.
    Corrupt,
}

/// The availability of a peer for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// The peer is available.
    Good,
    /// The peer is available, but recently reported being busy.
    Busy,
    /// One request may test whether the peer works again.
    HalfOpen,
    /// The peer gets no requests.
    Ejected,
}

/// How strongly a peer is suspected of hanging. A small request, the [probe](super::hang_detection), settles the
/// question.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Suspicion {
    /// The peer responds.
    #[default]
    None,
    /// A request is overdue, and a probe is running. The peer still gets new requests.
    Probing,
    /// The probe is overdue too. New object requests go elsewhere, and so do bodies that stall for long.
    Suspected,
    /// The probe is overdue although this machine is not busy. Stalled bodies move elsewhere sooner.
    Hanging,
    /// The probe has been overdue for long. All bodies in progress move elsewhere.
    Unresponsive,
}

impl Suspicion {
    /// Checks whether to abandon a body that has sent nothing for `quiet`, if gaps of up to `gap_max` are normal for
    /// it.
    pub(super) fn aborts_body(self, quiet: Duration, gap_max: Duration) -> bool {
        match self {
            Self::None | Self::Probing => false,
            Self::Suspected => quiet >= gap_max.max(timeouts::STALLED_BODY_WHEN_BUSY.get()),
            Self::Hanging => quiet >= gap_max,
            Self::Unresponsive => true,
        }
    }
}

/// The health of one peer.
#[derive(Clone, Debug, Default)]
pub struct PeerHealth {
    errors: f64,
    errors_at: Option<Instant>,
    /// Ejections since the last success.
    ejections: u32,
    ejected_until: Option<Instant>,
    probing_until: Option<Instant>,
    busy_until: Option<Instant>,
    suspicion: Suspicion,
    /// When anything was last received from the peer.
    last_received_at: Option<Instant>,
    /// When response data was last received from the peer, not counting probes.
    delivered_at: Option<Instant>,
    round_trip: Option<(f64, Instant)>,
    distance: Option<Distance>,
    /// Recent response times, in milliseconds.
    response_times: RecentSamples,
    bytes_per_s: Option<f64>,
    false_hits: u64,
    /// How often the peer sent data that contradicts its own manifest.
    corrupt_responses: u64,
    /// The state that decides whether the peer's digest is trusted.
    pub(super) digest_accuracy: DigestAccuracy,
    /// Whether the peer's digest changes too much to pull every version.
    pub(super) is_digest_throttled: bool,
    last_failure: Option<&'static str>,
}

/// The shortest recent round trips to a peer.
#[derive(Clone, Copy, Debug)]
struct Distance {
    /// The minimum of the previous and of the current period, in milliseconds.
    shortest_ms: [f64; 2],
    period_start: Instant,
    samples: u32,
}

impl PeerHealth {
    /// Returns the peer's availability at `now`.
    pub fn state(&self, now: Instant) -> PeerState {
        let ahead = |until: Option<Instant>| until.is_some_and(|until| now < until);
        let is_silent = self.suspicion == Suspicion::Unresponsive;
        if is_silent || ahead(self.ejected_until) || ahead(self.probing_until) {
            PeerState::Ejected
        } else if self.ejected_until.is_some() {
            PeerState::HalfOpen
        } else if ahead(self.busy_until) {
            PeerState::Busy
        } else {
            PeerState::Good
        }
    }

    /// Checks whether a request may be sent now. The first request to a half-open peer is its probe.
    pub fn admit(&mut self, now: Instant) -> bool {
        let state = self.state(now);
        if state == PeerState::HalfOpen {
            self.probing_until = Some(now + PROBE_MAX);
        }
        state != PeerState::Ejected
    }

    /// Checks whether a request for more pieces of an object may be sent now. The probe of a half-open peer may be the
    /// request for that object's first pieces, so others need not wait once its response has begun.
    pub(super) fn admit_pieces(&mut self, now: Instant) -> bool {
        let probe = self.probing_until.zip(self.delivered_at);
        let has_responded = probe.is_some_and(|(until, at)| now < until && until <= at + PROBE_MAX);
        has_responded || self.admit(now)
    }

    /// Records that the peer served a request, or declined it properly.
    pub fn succeeded(&mut self, now: Instant) {
        self.record_activity(now);
        self.observe(0.0, now);
        // A request from before the ejection does not end it. Only the probe does.
        if self.ejected_until.is_none_or(|until| now >= until) {
            self.ejections = 0;
            self.ejected_until = None;
            self.probing_until = None;
        }
    }

    /// Records the failure `label`, and ejects the peer.
    pub fn failed(&mut self, severity: Severity, label: &'static str, now: Instant) {
        self.observe(1.0, now);
        self.last_failure = Some(label);
        self.corrupt_responses += u64::from(severity == Severity::Corrupt);
        // A dying peer fails many requests at once. They count as one failure.
        let again = self.ejected_until.is_none_or(|until| now >= until);
        if again {
            self.ejections = self.ejections.saturating_add(1);
            self.probing_until = None;
        }
        let length = match severity {
            Severity::Corrupt => EJECTION_MAX,
            Severity::Failed => ejection(self.ejections),
        };
        if again || severity == Severity::Corrupt {
            self.ejected_until = Some(now + length);
        }
    }

    /// Records that the peer is too busy. This is not a failure.
    pub(crate) fn refused(&mut self, now: Instant) {
        self.succeeded(now);
        self.busy_until = Some(now + BUSY_FOR);
    }

    /// Records that the peer lacked an object that its digest lists. This is not a failure.
    pub fn missed(&mut self, now: Instant) {
        self.succeeded(now);
        self.false_hits += 1;
    }

    /// Records a cancelled request, which releases the right to probe.
    pub(crate) fn abandoned(&mut self) {
        self.probing_until = None;
    }

    /// Records an overdue request. Returns whether to start a probe: none is running, and the peer sent nothing within
    /// `recent_window`.
    pub(super) fn start_probe(&mut self, recent_window: Duration, now: Instant) -> bool {
        let was_active = self
            .last_received_at
            .is_some_and(|at| now < at + recent_window);
        let begins = self.suspicion == Suspicion::None && !was_active;
        if begins {
            self.suspicion = Suspicion::Probing;
        }
        begins
    }

    /// Records that something was received from the peer.
    pub(super) fn record_activity(&mut self, now: Instant) {
        self.last_received_at = Some(now);
    }

    /// Records that response data was received from the peer.
    pub(super) fn record_data(&mut self, now: Instant) {
        self.record_activity(now);
        self.delivered_at = Some(now);
    }

    /// Checks whether the peer has sent data of other responses since `then`, and is not suspected of hanging.
    pub(super) fn is_sending(&self, then: Instant) -> bool {
        self.delivered_at.is_some_and(|at| at > then) && !self.is_suspected()
    }

    /// Raises the suspicion to `level` after a probe has been unanswered for `long`, and returns whether it changed. A
    /// peer that sent anything else in that time is only busy.
    pub(super) fn escalate_suspicion(
        &mut self,
        long: Duration,
        level: Suspicion,
        now: Instant,
    ) -> bool {
        let is_alive = self.last_received_at.is_some_and(|at| now < at + long);
        let has_changed = !is_alive && self.suspicion != Suspicion::None && self.suspicion < level;
        if has_changed {
            self.suspicion = level;
            self.last_failure = Some("silent");
        }
        if has_changed && level == Suspicion::Unresponsive {
            self.observe(1.0, now);
        }
        has_changed
    }

    /// Clears the suspicion when the probe has ended.
    pub(super) fn clear_suspicion(&mut self) {
        self.suspicion = Suspicion::None;
    }

    /// Returns how strongly the peer is suspected of hanging.
    pub(super) fn suspicion(&self) -> Suspicion {
        self.suspicion
    }

    /// Checks whether a probe of the peer is overdue.
    pub(super) fn is_suspected(&self) -> bool {
        self.suspicion >= Suspicion::Suspected
    }

    /// Records a round trip of `ms` milliseconds.
    pub fn measured(&mut self, ms: f64, now: Instant) {
        self.response_times.push(ms);
        let average = match self.round_trip {
            None => ms,
            // A slow first sample would otherwise weigh on the average for dozens more.
            Some((old, _)) if self.distance_ms().is_none() && ms * ROUND_TRIP_JUMP_MAX < old => ms,
            Some((old, _)) => old + ROUND_TRIP_ALPHA * (ms.min(ROUND_TRIP_JUMP_MAX * old) - old),
        };
        self.round_trip = Some((average, now));
        let distance = self.distance.get_or_insert(Distance {
            shortest_ms: [ms; 2],
            period_start: now,
            samples: 0,
        });
        let [previous, current] = distance.shortest_ms;
        distance.samples = distance.samples.saturating_add(1);
        distance.shortest_ms = [previous, current.min(ms)];
        if now - distance.period_start >= DISTANCE_PERIOD {
            distance.shortest_ms = [current, ms];
            distance.period_start = now;
        }
    }

    /// Returns the network's round-trip time in milliseconds, once it is known.
    pub(crate) fn distance_ms(&self) -> Option<f64> {
        let distance = self
            .distance
            .filter(|one| one.samples >= DISTANCE_SAMPLES_MIN)?;
        Some(distance.shortest_ms[0].min(distance.shortest_ms[1]))
    }

    /// Checks whether the peer has neither failed recently nor is suspected of hanging.
    pub(crate) fn is_reliable(&self, now: Instant) -> bool {
        !self.is_suspected() && matches!(self.state(now), PeerState::Good | PeerState::Busy)
    }

    /// Records the transfer rate of a large object, or of part of one.
    pub(crate) fn transferred(&mut self, bytes_per_s: f64) {
        let average = self.bytes_per_s;
        self.bytes_per_s =
            Some(average.map_or(bytes_per_s, |old| old + RATE_ALPHA * (bytes_per_s - old)));
    }

    /// Returns the average transfer rate of large objects, once measured.
    pub(crate) fn bytes_per_s(&self) -> Option<f64> {
        self.bytes_per_s
    }

    /// Returns the average failure rate, from 0 (no failures) to 1 (all requests fail).
    pub fn errors(&self, now: Instant) -> f64 {
        let age = self
            .errors_at
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.errors * 0.5_f64.powf(age.as_secs_f64() / ERRORS_HALF_LIFE.as_secs_f64())
    }

    /// Returns the average round-trip time in milliseconds, once measured.
    pub fn round_trip_ms(&self) -> Option<f64> {
        self.round_trip.map(|(ms, _)| ms)
    }

    /// Returns how often the peer lacked an object that its digest lists.
    pub(crate) fn false_hits(&self) -> u64 {
        self.false_hits
    }

    /// Returns how often the peer sent data that contradicts its own manifest.
    pub(super) fn corrupt_responses(&self) -> u64 {
        self.corrupt_responses
    }

    /// Returns the label of the last failure.
    pub(crate) fn last_failure(&self) -> Option<&'static str> {
        self.last_failure
    }

    fn observe(&mut self, outcome: f64, now: Instant) {
        self.errors = self.errors(now) * (1.0 - ERRORS_ALPHA) + ERRORS_ALPHA * outcome;
        self.errors_at = Some(now);
    }
}

/// Returns the length of the `nth` consecutive ejection.
fn ejection(nth: u32) -> Duration {
    EJECTION_MIN
        .saturating_mul(1 << nth.saturating_sub(1).min(16))
        .min(EJECTION_MAX)
}

/// The health of all peers. [`Health::retain`] limits the number of entries.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The source of the peers' round-trip times.
    pub(crate) distances: Distances,
    peers: Mutex<HashMap<NodeId, PeerHealth>>,
    /// Recent response times of all peers, each divided by the median of its peer.
    response_times: Mutex<RecentSamples>,
}

impl Health {
    pub(crate) fn new(distances: Distances) -> Self {
        Self {
            distances,
            ..Self::default()
        }
    }

    /// Returns the current health of `peer`.
    pub(crate) fn of(&self, peer: &NodeId) -> PeerHealth {
        locked(&self.peers).get(peer).cloned().unwrap_or_default()
    }

    /// Changes the health of `peer`.
    pub(crate) fn with<T>(&self, peer: &NodeId, change: impl FnOnce(&mut PeerHealth) -> T) -> T {
        let mut peers = locked(&self.peers);
        match peers.get_mut(peer) {
            Some(health) => change(health),
            None => change(peers.entry(peer.clone()).or_default()),
        }
    }

    /// Records a round trip to `peer` that `took` this long.
    pub(crate) fn record_round_trip(&self, peer: &NodeId, took: Duration) {
        let ms = self.distances.peer_ms(peer, took);
        self.with(peer, |health| health.measured(ms, Instant::now()));
    }

    /// Records that a holder's response `took` this long, or that the request was abandoned after that long.
    pub(crate) fn record_response_time(&self, peer: &NodeId, took: Duration) {
        let ms = self.distances.peer_ms(peer, took);
        let median = self.with(peer, |health| {
            health.measured(ms, Instant::now());
            health.response_times.percentile(0.5)
        });
        if let Some(median) = median {
            locked(&self.response_times).push(ms / median.max(1e-3));
        }
    }

    /// Returns the time after which a response of `peer` is late; `None` while there are too few samples.
    pub(crate) fn late_after(&self, peer: &NodeId) -> Option<Duration> {
        let own = locked(&self.peers).get(peer)?.response_times.clone();
        lateness::delay(&own, &locked(&self.response_times))
    }

    /// Returns the average round-trip time of `peer` in milliseconds, once measured.
    pub(crate) fn round_trip_ms(&self, peer: &NodeId) -> Option<f64> {
        locked(&self.peers).get(peer)?.round_trip_ms()
    }

    /// Calls `read` with a lookup of each peer's [distance](PeerHealth::distance_ms).
    pub(crate) fn with_distances<T>(
        &self,
        read: impl FnOnce(&dyn Fn(&NodeId) -> Option<f64>) -> T,
    ) -> T {
        let peers = locked(&self.peers);
        read(&|peer| peers.get(peer)?.distance_ms())
    }

    /// Returns how strongly `peer` is suspected of hanging.
    pub(super) fn suspicion(&self, peer: &NodeId) -> Suspicion {
        let peers = locked(&self.peers);
        peers
            .get(peer)
            .map_or(Suspicion::None, PeerHealth::suspicion)
    }

    /// Checks whether a probe of `peer` is overdue. Such a peer gets no object requests.
    pub(super) fn is_suspected(&self, peer: &NodeId) -> bool {
        self.suspicion(peer) >= Suspicion::Suspected
    }

    /// Checks whether the digest of `peer` is trusted.
    pub(crate) fn trusts_digest(&self, peer: &NodeId) -> bool {
        let peers = locked(&self.peers);
        let health = peers.get(peer);
        health.is_none_or(|health| health.digest_accuracy.distrust(Instant::now()).is_none())
    }

    /// Forgets the peers for which `keep` is false.
    pub(crate) fn retain(&self, keep: impl Fn(&NodeId) -> bool) {
        locked(&self.peers).retain(|id, _| keep(id));
    }

    /// Returns the round-trip times of the `limit` peers measured last, in milliseconds.
    pub(crate) fn round_trips(&self, limit: usize) -> BTreeMap<NodeId, f64> {
        let existing = |(id, health): (&NodeId, &PeerHealth)| {
            let (ms, at) = health.round_trip?;
            Some((at, id.clone(), ms))
        };
        let mut measured: Vec<_> = locked(&self.peers).iter().filter_map(existing).collect();
        measured.sort_by(|a, b| (b.0, &a.1).cmp(&(a.0, &b.1)));
        measured
            .into_iter()
            .take(limit)
            .map(|(_, id, ms)| (id, ms))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn fail(health: &mut PeerHealth, now: Instant) {
        health.failed(Severity::Failed, "timeout", now);
    }

    #[test]
    fn each_ejection_in_a_row_lasts_twice_as_long() {
        let mut now = Instant::now();
        let mut health = PeerHealth::default();
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            assert!(health.admit(now));
            fail(&mut health, now);
            now += SECOND * seconds - Duration::from_millis(1);
            assert_eq!(health.state(now), PeerState::Ejected, "{seconds} s");
            now += Duration::from_millis(1);
            assert_eq!(health.state(now), PeerState::HalfOpen, "{seconds} s");
        }
        health.succeeded(now);
        assert_eq!(health.state(now), PeerState::Good);
        fail(&mut health, now);
        assert_eq!(health.state(now + SECOND), PeerState::HalfOpen);
    }

    #[test]
    fn one_request_probes_and_the_others_wait_for_it() {
        let start = Instant::now();
        let mut health = PeerHealth::default();
        fail(&mut health, start);
        let now = start + SECOND;
        assert!(!health.admit(start));
        assert!(health.admit(now));
        assert!(!health.admit(now));
        health.abandoned();
        assert!(health.admit(now), "a cancelled probe allows another one");
        assert!(!health.admit(now));
        assert!(
            health.admit(now + PROBE_MAX),
            "a probe without a result expires"
        );
    }

    #[test]
    fn more_pieces_are_admitted_once_the_probe_response_begins() {
        let start = Instant::now();
        let mut health = PeerHealth::default();
        fail(&mut health, start);
        health.record_data(start);
        let now = start + SECOND;
        assert!(health.admit(now) && !health.admit_pieces(now));
        health.record_data(now);
        assert!(health.admit_pieces(now) && !health.admit(now));
        fail(&mut health, now);
        assert!(!health.admit_pieces(now));
    }

    #[test]
    fn burst_of_failures_counts_once() {
        let now = Instant::now();
        let mut health = PeerHealth::default();
        for _ in 0..50 {
            fail(&mut health, now);
        }
        assert_eq!(health.state(now + SECOND), PeerState::HalfOpen);
        // A request from before the ejection does not end it.
        health.succeeded(now);
        assert_eq!(health.state(now), PeerState::Ejected);
    }

    #[test]
    fn corrupt_data_causes_the_longest_ejection() {
        let now = Instant::now();
        let mut health = PeerHealth::default();
        fail(&mut health, now);
        health.failed(Severity::Corrupt, "corrupt", now);
        health.succeeded(now);
        assert_eq!(
            health.state(now + EJECTION_MAX - SECOND),
            PeerState::Ejected
        );
        assert_eq!(health.state(now + EJECTION_MAX), PeerState::HalfOpen);
    }

    #[test]
    fn refusals_and_misses_are_not_failures() {
        let now = Instant::now();
        let mut health = PeerHealth::default();
        health.refused(now);
        assert_eq!(health.state(now), PeerState::Busy);
        assert_eq!(health.state(now + BUSY_FOR), PeerState::Good);
        health.missed(now);
        assert_eq!((health.false_hits(), health.errors(now)), (1, 0.0));
    }

    #[test]
    fn peer_is_unresponsive_if_a_probe_is_overdue_and_nothing_else_arrives() {
        let recent_window = SECOND / 10;
        let now = Instant::now();
        let mut health = PeerHealth::default();
        assert!(health.start_probe(recent_window, now) && !health.start_probe(recent_window, now));
        assert_eq!(health.state(now), PeerState::Good);
        // Data of another response arrives from the peer, so it does not count as hung.
        health.record_activity(now + SECOND);
        assert!(!health.escalate_suspicion(SECOND * 2, Suspicion::Unresponsive, now + SECOND * 2));
        assert!(!health.is_suspected());

        let then = now + SECOND * 4;
        for (level, state) in [
            (Suspicion::Suspected, PeerState::Good),
            (Suspicion::Unresponsive, PeerState::Ejected),
        ] {
            assert!(health.escalate_suspicion(SECOND * 2, level, then));
            assert!(!health.escalate_suspicion(SECOND * 2, level, then));
            assert!(health.is_suspected());
            assert_eq!(health.state(then + EJECTION_MAX), state);
        }
        assert_eq!(health.last_failure(), Some("silent"));
        // A response from before the peer hung does not end the ejection. Only the probe does.
        health.succeeded(then);
        assert_eq!(health.state(then), PeerState::Ejected);
        health.clear_suspicion();
        assert_eq!(health.state(then), PeerState::Good);
        // The peer has just responded, so it is alive.
        assert!(!health.start_probe(recent_window, then));
        assert!(health.start_probe(recent_window, then + recent_window));
    }

    #[test]
    fn body_moves_to_another_source_when_its_peer_hangs() {
        for (suspicion, expected) in [
            (Suspicion::None, [false, false, false]),
            (Suspicion::Probing, [false, false, false]),
            // While this machine is busy, the peer's may be too, so only a long stall aborts the body.
            (Suspicion::Suspected, [false, false, true]),
            (Suspicion::Hanging, [false, true, true]),
            (Suspicion::Unresponsive, [true, true, true]),
        ] {
            let quiet = [SECOND / 2, SECOND, SECOND * 2];
            let ends = quiet.map(|quiet| suspicion.aborts_body(quiet, SECOND));
            assert_eq!(ends, expected, "{suspicion:?}");
        }
        let has_long_gaps = Suspicion::Suspected.aborts_body(SECOND * 2, SECOND * 3);
        assert!(!has_long_gaps);
    }

    #[test]
    fn one_slow_sample_does_not_change_the_distance_wherever_it_falls() {
        for slow in 0..8 {
            let mut health = PeerHealth::default();
            let now = Instant::now();
            for sample in 0..8 {
                health.measured(if sample == slow { 310.0 } else { 10.0 }, now);
            }
            assert_eq!(health.distance_ms(), Some(10.0), "sample {slow}");
            let average = health.round_trip_ms().unwrap();
            assert!(average <= 12.0, "sample {slow}: {average}");
        }
    }

    #[test]
    fn error_rate_and_round_trip_time_are_moving_averages() {
        let now = Instant::now();
        let mut health = PeerHealth::default();
        fail(&mut health, now);
        let fresh = health.errors(now);
        assert!((health.errors(now + ERRORS_HALF_LIFE) - fresh / 2.0).abs() < 1e-9);
        health.measured(10.0, now);
        health.measured(20.0, now);
        assert_eq!(health.round_trip_ms(), Some(12.0));
        health.measured(1_000.0, now);
        let after_stall = health.round_trip_ms().unwrap();
        assert!((after_stall - 12.0 * 1.2).abs() < 1e-9, "{after_stall}");
        health.transferred(1e6);
        health.transferred(2e6);
        assert_eq!(health.bytes_per_s(), Some(1.3e6));
    }

    #[test]
    fn the_newest_round_trips_come_first() {
        let now = Instant::now();
        let health = Health::default();
        for i in 0..40_u32 {
            let id = format!("edge-{i:02}").parse().unwrap();
            health.with(&id, |h| h.measured(f64::from(i), now + SECOND * i));
        }
        let published = health.round_trips(32);
        assert_eq!(published.len(), 32);
        assert_eq!(published.keys().next().unwrap().as_str(), "edge-08");
        health.retain(|id| id.as_str() == "edge-39");
        assert_eq!(health.round_trips(32).len(), 1);
    }

    proptest! {
        /// In any sequence of events, errors stay an average, no ejection exceeds the limit, and an ejected peer gets
        /// at most one probe per ejection or lost probe.
        #[test]
        fn health_invariants_hold_for_any_event_sequence(events in prop::collection::vec((0..6_u8, 0..90_u64), 0..200)) {
            let mut now = Instant::now();
            let mut health = PeerHealth::default();
            for (event, seconds) in events {
                now += SECOND * u32::try_from(seconds).unwrap();
                match event {
                    0 => health.succeeded(now),
                    1 => fail(&mut health, now),
                    2 => health.failed(Severity::Corrupt, "corrupt", now),
                    3 => health.refused(now),
                    4 => health.missed(now),
                    _ => {
                        let before = health.state(now);
                        prop_assert_eq!(health.admit(now), before != PeerState::Ejected);
                        if before == PeerState::HalfOpen {
                            prop_assert!(!health.admit(now));
                        }
                    }
                }
                prop_assert!((0.0..=1.0).contains(&health.errors(now)));
                prop_assert_ne!(health.state(now + EJECTION_MAX + PROBE_MAX), PeerState::Ejected);
            }
        }
    }
}
