//! Cached timestamps. Thousands of lines share the same second, so it is formatted only once.

use runtime::clock::utc;

/// One second in UTC, formatted for the log.
#[derive(Default)]
pub(in crate::telemetry::records::log) struct Second {
    at_s: Option<u64>,
    /// The time as in `combined`: `24/Dec/2026:06:45:01 +0000`.
    pub(super) local: Vec<u8>,
    /// The time as `2026-12-24T06:45:01`.
    pub(super) iso8601: Vec<u8>,
}

impl Second {
    /// Updates the cached texts to the second that contains `ms`, in Unix milliseconds.
    pub(super) fn of(&mut self, ms: u64) -> &Self {
        let at_s = ms / 1_000;
        if self.at_s != Some(at_s) {
            self.at_s = Some(at_s);
            let time = utc(ms);
            self.local = time.strftime("%d/%b/%Y:%T +0000").to_string().into();
            self.iso8601 = time.strftime("%FT%T").to_string().into();
        }
        self
    }
}
