//! The health of one address of an edge: its probes, and the delay before it returns after a failure. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// Interval between probes in a small cluster, and of an address that fails.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Longest interval between the probes that test delivery, which take 3 kB more. Confirming a failure takes another 10 s.
const DELIVERY_INTERVAL: Duration = Duration::from_secs(19);
/// Interval between the probes that confirm a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failed probes after which a prober votes against an address.
const FAILURES_MAX: u32 = 3;
/// How long an address must be good before it returns. Doubles with each relapse, up to [`HOLD_MAX`].
const HOLD_MIN: Duration = Duration::from_secs(10);
const HOLD_MAX: Duration = Duration::from_secs(300);
/// A failure within this time after a return is a relapse.
const RELAPSE_TIME: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct AddressHealth {
    /// The start of the last probe, or the time of the first.
    probed: Instant,
    next_probe: Option<Instant>,
    next_delivery_test: Instant,
    /// The index of the port that was last probed alone.
    last_port: usize,
    failures: u32,
    has_succeeded: bool,
    /// Whether this machine has a route to the address.
    is_routable: bool,
    state: State,
    /// The delay before the last or the coming return.
    hold: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Not judged yet.
    New,
    /// In use, since this time.
    Up(Instant),
    Down,
    /// Good again since this time, but not in use yet.
    Recovering(Instant),
}

impl AddressHealth {
    pub(super) fn new(was_up: bool, now: Instant) -> Self {
        Self {
            probed: now,
            next_probe: Some(now),
            next_delivery_test: now,
            last_port: 0,
            failures: 0,
            has_succeeded: false,
            is_routable: true,
            state: if was_up { State::Up(now) } else { State::New },
            hold: Duration::ZERO,
        }
    }

    /// Brings the next probe forward, unless one is running.
    pub(super) fn probe_at(&mut self, at: Instant) {
        self.next_probe = self.next_probe.map(|next| next.min(at));
    }

    /// Checks whether a probe is due, and if so, marks it as running.
    pub(super) fn begin_probe(&mut self, now: Instant) -> bool {
        let is_due = self.next_probe.take_if(|next| *next <= now).is_some();
        if is_due {
            self.probed = now;
        }
        is_due
    }

    /// Checks whether the probe that begins now should test delivery, because the next one, after `interval`, would be
    /// too late. After a failure, every probe does.
    pub(super) fn begin_delivery_test(&mut self, interval: Duration, now: Instant) -> bool {
        let is_due = self.failures > 0 || self.next_delivery_test <= now + interval;
        if is_due {
            self.next_delivery_test = now + DELIVERY_INTERVAL;
        }
        is_due
    }

    /// Returns the ports for the probe that begins now: one in turn while the address works, and otherwise all.
    pub(super) fn next_ports(&mut self, ports: &[u16]) -> Vec<u16> {
        if ports.is_empty() || !self.has_succeeded || !self.responds() {
            return ports.to_vec();
        }
        self.last_port = (self.last_port + 1) % ports.len();
        vec![ports[self.last_port]]
    }

    /// Shortens the wait for the next probe to that of a small cluster.
    pub(super) fn probe_soon(&mut self) {
        self.probe_at(self.probed + PROBE_INTERVAL);
    }

    /// Records the result of a probe. After a success, the next one is due after `interval`.
    pub(super) fn record(&mut self, succeeded: Option<bool>, interval: Duration) {
        self.is_routable = succeeded.is_some();
        self.has_succeeded |= succeeded == Some(true);
        self.failures = match succeeded {
            Some(true) => 0,
            _ => self.failures.saturating_add(1),
        };
        let pause = match self.failures {
            0 => interval,
            1..FAILURES_MAX => RETRY_INTERVAL,
            _ => PROBE_INTERVAL,
        };
        self.next_probe = Some(self.probed + pause);
    }

    /// Checks whether the last probe succeeded, if there was one.
    pub(super) fn responds(&self) -> bool {
        self.failures == 0
    }

    /// Returns whether this node reaches the address, or `None` if it cannot tell. Probes of its own address bypass
    /// firewalls, and never succeed behind some NAT routers, so only a new failure counts.
    pub(super) fn vote(&self, is_own: bool) -> Option<bool> {
        let is_reached = self.failures < FAILURES_MAX;
        let counts = !is_own || (self.has_succeeded && !is_reached);
        (self.is_routable && counts).then_some(is_reached)
    }

    /// Applies the current verdict.
    pub(super) fn judge(&mut self, is_good: bool, now: Instant) {
        // One more probe than a vote takes gives the other voters time to vote too.
        let is_probed = self.has_succeeded || self.failures > FAILURES_MAX;
        self.state = match (self.state, is_good) {
            (State::New, true) if is_probed => State::Up(now),
            (State::Down, true) => State::Recovering(now),
            (State::Recovering(since), true) if now - since >= self.hold => State::Up(now),
            (state, true) => state,
            (State::Up(since), false) if now - since < RELAPSE_TIME => {
                self.hold = (2 * self.hold).clamp(HOLD_MIN, HOLD_MAX);
                State::Down
            }
            (State::New | State::Up(_), false) => {
                self.hold = HOLD_MIN;
                State::Down
            }
            (State::Down | State::Recovering(_), false) => State::Down,
        };
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }
}
