//! A queue's first requests, before it knows any usual time. Pure.
//!
//! If a flood is already running, all responses include a backlog, so the origin looks like one that is always slow. In a
//! *rush* of new browsers, their first pages therefore go to the origin one at a time, to measure it without a backlog.

use super::meter::Seconds;

/// The number of responses in calm after which a long silence is more likely a backlog than a slow origin.
const CALM_RESPONSES_MIN: u8 = 4;
/// Measuring ends after this many responses in calm, or this long after the start of the rush.
const MEASUREMENTS: u8 = 2;
const MEASURING_MAX: Seconds = 1.5;
/// Each new browser prolongs a rush by this time, so it lasts only at more than twenty a second.
const RUSH_STEP: Seconds = 0.05;
/// How long a rush lasts after its first browser, and at most after its last.
const RUSH_AT_START: Seconds = 0.15;
const RUSH_AHEAD_MAX: Seconds = 0.3;

/// The progress of a queue's start.
#[derive(Debug, Default)]
pub(super) struct ColdStart {
    /// The number of responses whose time was measured in calm.
    calm_responses: u8,
    rush_began_at: Seconds,
    rush_ends_at: Seconds,
}

impl ColdStart {
    pub(super) fn record_calm_response(&mut self) {
        self.calm_responses = self.calm_responses.saturating_add(1);
    }

    /// Records a new browser's first page. A rush can begin only while the origin `is_idle`.
    pub(super) fn record_new_browser(&mut self, is_idle: impl FnOnce() -> bool, now: Seconds) {
        if self.calm_responses >= CALM_RESPONSES_MIN {
            return;
        }
        if now < self.rush_ends_at {
            self.rush_ends_at = (self.rush_ends_at + RUSH_STEP).min(now + RUSH_AHEAD_MAX);
        } else if is_idle() {
            self.rush_began_at = now;
            self.rush_ends_at = now + RUSH_AT_START;
        }
    }

    /// Checks whether new browsers' first pages go to the origin one at a time.
    pub(super) fn is_measuring(&self, now: Seconds) -> bool {
        self.calm_responses < MEASUREMENTS
            && now < self.rush_ends_at.min(self.rush_began_at + MEASURING_MAX)
    }

    /// Checks whether enough is known about the origin to take a long silence for a backlog.
    pub(super) fn is_over(&self, now: Seconds) -> bool {
        let is_rush = now < self.rush_ends_at;
        self.calm_responses >= if is_rush { 1 } else { CALM_RESPONSES_MIN }
    }
}
