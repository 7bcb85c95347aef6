//! One series of errors, with one status for one host. Pure.

use wire::{Regression, Spread, UrlTag, VisitorTag};

/// A series is reported when it has lasted this long, and until it has paused for [`IDLE_MS_MAX`].
const LASTING_MS_MIN: u64 = 15_000;
const IDLE_MS_MAX: u64 = 60_000;
/// A series ends after a pause of this length, or with more than this many successes for each error.
const PAUSE_MS_MAX: u64 = 600_000;
const SUCCESSES_PER_ERROR_MAX: u64 = 4;
/// A stream was playing if its files succeeded within this time before a series.
const PLAYING_MS_MAX: u64 = 60_000;
/// The number of user agents from which a series is not a rule against some clients.
const MANY: usize = 3;

pub(super) struct Series {
    report: Regression,
    first_ms: u64,
    last_ms: u64,
    /// The last success of any of the failing URLs.
    worked_ms: u64,
    spread: Spread,
    patterns: Distinct,
    /// The user agents that have failed although they used to succeed.
    agents: Distinct,
    ends_at_any_success: bool,
}

/// A failed request of a kind that used to succeed.
pub(super) struct Failure {
    pub at_ms: u64,
    pub worked_ms: u64,
    pub visitor: VisitorTag,
    pub url: UrlTag,
    pub pattern: u64,
    /// The user agent, if the client used to succeed.
    pub known_agent: Option<u64>,
    pub is_handshake: bool,
    pub is_cached: bool,
    pub missing: Option<MissingFile>,
    pub weight: u64,
}

/// A kind of file that disappears from working sites.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingFile {
    /// A script or a style sheet. Open pages request those of the last deployment for a while.
    Built,
    /// A playlist or a segment. Those of a broadcast disappear together, so they count as one URL.
    Stream,
}

impl Series {
    /// Starts a series with the site, host, status and source of `kind`.
    pub(super) fn new(kind: Regression, first: &Failure) -> Self {
        Self {
            report: kind,
            first_ms: first.at_ms,
            last_ms: first.at_ms,
            worked_ms: first.worked_ms,
            spread: Spread::default(),
            patterns: Distinct::default(),
            agents: Distinct::default(),
            ends_at_any_success: false,
        }
    }

    pub(super) const fn has_kind(&self, status: u16, is_from_origin: bool) -> bool {
        self.report.status == status && self.report.is_from_origin == is_from_origin
    }

    pub(super) const fn is_current(&self, now_ms: u64) -> bool {
        self.last_ms.abs_diff(now_ms) <= PAUSE_MS_MAX
    }

    /// Adds a failure. `served` are the last user agents that succeeded on the host.
    pub(super) fn add(&mut self, failure: &Failure, served: &Distinct) {
        self.last_ms = failure.at_ms;
        self.worked_ms = self.worked_ms.max(failure.worked_ms).min(self.first_ms);
        let has_ended = failure.missing == Some(MissingFile::Stream)
            && failure.worked_ms + PLAYING_MS_MAX >= self.first_ms;
        let url = if has_ended {
            UrlTag::of("")
        } else {
            failure.url
        };
        self.spread.record(failure.visitor, url, failure.at_ms);
        self.patterns.add(failure.pattern);
        self.ends_at_any_success = failure.missing == Some(MissingFile::Built);
        if let Some(agent) = failure.known_agent {
            self.agents.add(agent);
        }
        let has_all = served.0.iter().all(|agent| self.agents.0.contains(agent));
        self.report.has_most_clients |= failure.is_handshake || has_all || self.agents.has_many();
        self.report.is_cached = failure.is_cached;
        self.report.requests += failure.weight;
    }

    /// Counts a success on the host, and returns whether the series goes on. A hit, here or on a peer, says nothing
    /// about the origin.
    pub(super) fn survives(&mut self, pattern: u64, is_hit: bool, weight: u64) -> bool {
        if is_hit && self.report.is_from_origin {
            self.report.hits += weight;
            return true;
        }
        self.report.successes += weight;
        !self.ends_at_any_success
            && !self.patterns.0.contains(&pattern)
            && self.report.successes <= SUCCESSES_PER_ERROR_MAX * self.report.requests
    }

    /// Returns the report of a lasting series.
    pub(super) fn report(&self, now_ms: u64) -> Option<Regression> {
        let is_lasting = self.last_ms >= self.first_ms + LASTING_MS_MIN
            && self.last_ms.abs_diff(now_ms) < IDLE_MS_MAX;
        let age_s = |at_ms| now_ms.saturating_sub(at_ms) / 1_000;
        is_lasting.then(|| Regression {
            has_many_urls: self.spread.has_many_urls(),
            spread: Some(self.spread.clone()),
            for_s: age_s(self.first_ms),
            idle_s: age_s(self.last_ms),
            worked_s: age_s(self.worked_ms),
            ..self.report.clone()
        })
    }
}

/// The last [`MANY`] different hashes.
#[derive(Default)]
pub(super) struct Distinct(Vec<u64>);

impl Distinct {
    pub(super) fn of(hash: u64) -> Self {
        Self(vec![hash])
    }

    pub(super) fn add(&mut self, hash: u64) {
        self.0.retain(|known| *known != hash);
        self.0.truncate(MANY - 1);
        self.0.insert(0, hash);
    }

    const fn has_many(&self) -> bool {
        self.0.len() == MANY
    }
}
