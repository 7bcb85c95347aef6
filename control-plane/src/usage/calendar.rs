//! UTC calendar arithmetic for minutes, days and months. Times are minutes since the Unix epoch.

use std::{fmt, str::FromStr};

use jiff::{ToSpan as _, civil::Date};
use runtime::clock::{day_start_ms, utc};

/// Minutes per hour.
pub(crate) const HOUR: u32 = 60;
/// Minutes per day.
pub(crate) const DAY: u32 = 24 * HOUR;
const MINUTE_MS: u64 = 60_000;

/// Converts Unix milliseconds to minutes.
pub(crate) fn minute_of(ms: u64) -> u32 {
    u32::try_from(ms / MINUTE_MS).unwrap_or(u32::MAX)
}

/// Returns the start of a minute, in Unix milliseconds.
pub(crate) fn ms_of(minute: u32) -> u64 {
    u64::from(minute) * MINUTE_MS
}

/// Returns the day of the month, starting at 1.
pub(crate) fn day_of_month(minute: u32) -> u64 {
    utc(ms_of(minute)).day().unsigned_abs().into()
}

/// Formats a date as `2026-12-18`.
pub(crate) fn date(minute: u32) -> String {
    utc(ms_of(minute)).date().to_string()
}

/// Formats a time as `2026-12-18T09:05:00Z`.
pub(crate) fn timestamp(minute: u32) -> String {
    format!("{}Z", utc(ms_of(minute)))
}

/// Parses a date such as `2026-12-18`, and returns the first minute of that day.
pub(crate) fn parse_date(text: &str) -> Option<u32> {
    let minute = minute_of(day_start_ms(text.parse().ok()?));
    // This refuses the other forms of ISO 8601, and days before 1970.
    (date(minute) == text).then_some(minute)
}

/// A UTC month, written as `2026-12`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Month {
    first_day: Date,
}

impl Month {
    /// Returns the month that contains `minute`.
    pub(crate) fn of(minute: u32) -> Self {
        let first_day = utc(ms_of(minute)).date().first_of_month();
        Self { first_day }
    }

    /// Returns the first minute of the month.
    pub(crate) fn start(self) -> u32 {
        minute_of(day_start_ms(self.first_day))
    }

    /// Returns the following month.
    pub(crate) fn next(self) -> Self {
        let first_day = self.first_day.saturating_add(1.month());
        Self { first_day }
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first_day.strftime("%Y-%m").fmt(f)
    }
}

/// An error from parsing a month.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write a month as 2026-12, not {0:?}")]
pub(crate) struct InvalidMonth(String);

impl FromStr for Month {
    type Err = InvalidMonth;

    fn from_str(text: &str) -> Result<Self, InvalidMonth> {
        let start = parse_date(&format!("{text}-01"));
        let invalid = || InvalidMonth(text.chars().take(40).collect());
        start.map(Self::of).ok_or_else(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn months_follow_each_other_without_a_gap() {
        let mut month: Month = "1970-01".parse().unwrap();
        assert_eq!(month.start(), 0);
        while month < "2101-01".parse().unwrap() {
            let begin = month.start();
            let end = month.next().start();
            assert!((28 * DAY..=31 * DAY).contains(&(end - begin)), "{month}");
            assert_eq!((Month::of(begin), Month::of(end - 1)), (month, month));
            assert_eq!(
                (day_of_month(begin), date(begin)),
                (1, format!("{month}-01"))
            );
            assert_eq!(month.to_string().parse(), Ok(month));
            month = month.next();
        }
    }

    #[test]
    fn times_are_formatted_and_parsed() {
        let minute = minute_of(1_797_584_759_999);
        assert_eq!(timestamp(minute), "2026-12-18T09:05:00Z");
        assert_eq!(date(minute), "2026-12-18");
        assert_eq!(parse_date("2026-12-18"), Some(minute / DAY * DAY));
        for wrong in [
            "2026-02-29",
            "2026-12-00",
            "2026-12-32",
            "2026-12",
            "18.12.2026",
            "2026-12-1",
        ] {
            assert_eq!(parse_date(wrong), None, "{wrong}");
        }
        assert!(parse_date("2028-02-29").is_some());
        for wrong in [
            "",
            "2026",
            "2026-13",
            "2026-00",
            "12-2026",
            "2026-1",
            "1969-12",
            "+202-12",
            "2026-12-18",
        ] {
            assert!(wrong.parse::<Month>().is_err(), "{wrong}");
        }
    }
}
