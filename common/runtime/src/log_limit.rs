//! A rate limit for log messages that outsiders can trigger: each subject is logged at most once an hour.

use std::{collections::HashSet, sync::Mutex, time::Duration};

use crate::sync::locked;
use tokio::time::Instant;

/// Interval within which a message about the same subject, such as a host name, is logged only once.
const INTERVAL: Duration = Duration::from_hours(1);
/// Maximum number of distinct message subjects, such as host names, logged per interval. Remote clients can choose some
/// subjects, so their number needs a limit.
const SUBJECTS_MAX: usize = 100;

/// A log rate limiter. Remembers the message subjects, such as host names, logged in the current interval.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<LoggedSubjects>);

#[derive(Debug, Default)]
struct LoggedSubjects {
    since: Option<Instant>,
    subjects: HashSet<String>,
}

impl LogLimit {
    /// Checks whether `subject` may be logged now, and records it if so.
    pub fn is_due(&self, subject: &str) -> bool {
        let now = Instant::now();
        let mut logged = locked(&self.0);
        if logged.since.is_none_or(|since| now - since >= INTERVAL) {
            logged.since = Some(now);
            logged.subjects.clear();
        }
        logged.subjects.len() < SUBJECTS_MAX && logged.subjects.insert(subject.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_log_key_is_logged_once_an_hour_and_the_number_of_keys_is_limited() {
        let limit = LogLimit::default();
        assert!(limit.is_due("a") && !limit.is_due("a") && limit.is_due("b"));
        let due = (0..1_000).filter(|n| limit.is_due(&n.to_string()));
        assert_eq!(due.count(), SUBJECTS_MAX - 2);
        tokio::time::advance(INTERVAL).await;
        assert!(limit.is_due("a"));
    }
}
