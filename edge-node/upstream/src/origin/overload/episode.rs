//! A period in which an origin is overloaded. Pure.

use std::time::Duration;

use tokio::time::Instant;
use wire::{Spread, VisitorTag};

/// An episode ends after this long without a sign of overload, and is worth a report once it has lasted as long.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The latest episode.
#[derive(Debug, Default)]
pub(in crate::origin) struct Episode {
    /// The times of its first and its latest sign.
    signs: Option<(Instant, Instant)>,
    spread: Spread,
}

impl Episode {
    /// Records a sign of overload, and the visitors that it has delayed, challenged or refused.
    pub(in crate::origin) fn record(
        &mut self,
        visitors: impl IntoIterator<Item = VisitorTag>,
        now: Instant,
    ) {
        if !self.is_current(now) {
            *self = Self::default();
        }
        let first = self.signs.map_or(now, |(first, _)| first);
        self.signs = Some((first, now));
        for visitor in visitors {
            self.spread
                .record_visitor(visitor, (now - first).as_millis() as u64);
        }
    }

    fn is_current(&self, now: Instant) -> bool {
        self.signs
            .is_some_and(|(_, latest)| now - latest < PAUSE_MAX)
    }

    /// Returns the length of the current episode in seconds, if it is worth a report.
    pub(in crate::origin) fn lasted_s(&self, now: Instant) -> Option<u64> {
        let (first, latest) = self.signs.filter(|_| self.spread.has_many_visitors())?;
        (self.is_current(now) && latest - first >= PAUSE_MAX).then(|| (now - first).as_secs())
    }
}
