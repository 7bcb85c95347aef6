//! A period in which an origin is overloaded. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// An episode ends after this long without a sign of overload, and is worth a report once it has lasted as long.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The first and the latest sign of the latest episode.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::origin) struct Episode(Option<(Instant, Instant)>);

impl Episode {
    pub(in crate::origin) fn record(&mut self, now: Instant) {
        let current = self.0.filter(|_| self.is_current(now));
        self.0 = Some((current.map_or(now, |(first, _)| first), now));
    }

    pub(in crate::origin) fn is_current(self, now: Instant) -> bool {
        self.0.is_some_and(|(_, latest)| now - latest < PAUSE_MAX)
    }

    /// Returns the length of the current episode in seconds, if it is worth a report.
    pub(in crate::origin) fn lasted_s(self, now: Instant) -> Option<u64> {
        let (first, latest) = self.0?;
        (self.is_current(now) && latest - first >= PAUSE_MAX).then(|| (now - first).as_secs())
    }
}
