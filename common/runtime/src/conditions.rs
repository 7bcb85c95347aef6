//! The conditions in which a node keeps old state or drops work, for `control-plane doctor`.
//!
//! They are reported where they are logged, and kept by the same `tracing` subscriber, whatever its filter is. Without
//! a subscriber that has the [`Conditions`] layer, as in a simulation, nothing is kept.

use std::{collections::BTreeMap, fmt::Display, sync::Mutex, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{Subscriber, dispatcher};
use tracing_subscriber::Layer;

use crate::sync::locked;

/// How long a failure without a definite end is reported after it last occurred.
const OCCURRENCE_TTL: Duration = Duration::from_secs(300);
/// Maximum number of characters of a reason.
const REASON_CHARS_MAX: usize = 400;

/// The kind of failure for a subject, such as "the geo database". Subjects are constants, which bounds their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// A changed file is unusable.
    Reload,
    /// A change takes effect only after a restart.
    Restart,
    /// A control plane or the store does not deliver the subject.
    Fetch,
    /// The subject was delivered, but is unusable.
    Apply,
    /// The subject cannot be written.
    Write,
    /// Work was dropped.
    Drop,
    /// Requests are refused for lack of memory.
    Full,
    /// Alerts are not delivered.
    Notify,
    /// The resolver gives no result for the subject.
    Resolve,
    /// The process has crashed several times.
    Crash,
    /// A task fails. Also stands for the conditions of later releases.
    #[serde(other)]
    Run,
}

/// A condition that holds now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveCondition {
    /// The kind of failure.
    pub condition: Condition,
    /// The affected data or task.
    pub subject: String,
    /// The error message.
    pub reason: String,
}

impl Condition {
    /// Begins the condition if there is an error, and ends it otherwise.
    pub fn set(self, subject: &'static str, error: Option<impl Display>) {
        match error {
            Some(error) => self.begin(subject, &error, None),
            None => self.end(subject),
        }
    }

    /// Begins the condition for [`OCCURRENCE_TTL`].
    pub fn occur(self, subject: &'static str, error: impl Display) {
        self.begin(subject, &error, Some(Instant::now() + OCCURRENCE_TTL));
    }

    /// Ends the condition.
    pub fn end(self, subject: &'static str) {
        with_table(|table| table.remove(&(self, subject)));
    }

    fn begin(self, subject: &'static str, error: &dyn Display, until: Option<Instant>) {
        let reason = format!("{:.REASON_CHARS_MAX$}", error.to_string());
        with_table(|table| table.insert((self, subject), (reason.clone(), until)));
    }
}

/// Returns the conditions of this process.
pub fn active() -> Vec<ActiveCondition> {
    let list = |table: &mut Table| {
        table.retain(|_, (_, until)| until.is_none_or(|until| Instant::now() < until));
        let entries = table.clone().into_iter();
        let active = entries.map(|((condition, subject), (reason, _))| ActiveCondition {
            condition,
            subject: subject.to_owned(),
            reason,
        });
        active.collect()
    };
    with_table(list).unwrap_or_default()
}

/// Ends all conditions, because the node is rebuilt.
pub fn end_all() {
    with_table(Table::clear);
}

/// The reason and the expiry of each condition and subject.
type Table = BTreeMap<(Condition, &'static str), (String, Option<Instant>)>;

/// The layer of the subscriber that keeps the conditions.
#[derive(Debug, Default)]
pub struct Conditions(Mutex<Table>);

impl<S: Subscriber> Layer<S> for Conditions {}

fn with_table<T>(action: impl Fn(&mut Table) -> T) -> Option<T> {
    dispatcher::get_default(|subscriber| {
        let conditions = subscriber.downcast_ref::<Conditions>()?;
        Some(action(&mut locked(&conditions.0)))
    })
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_condition_lasts_until_it_ends_and_an_occurrence_expires() {
        let subscriber = tracing_subscriber::registry().with(Conditions::default());
        let _guard = tracing::subscriber::set_default(subscriber);
        let reasons = || Vec::from_iter(active().into_iter().map(|one| one.reason));
        Condition::Write.set("the sites", Some("disk full"));
        Condition::Write.occur("the cache", "read-only");
        assert_eq!(reasons(), ["read-only", "disk full"]);
        tokio::time::advance(OCCURRENCE_TTL).await;
        assert_eq!(reasons(), ["disk full"]);
        Condition::Write.set("the sites", None::<&str>);
        assert_eq!(active(), []);
    }

    #[test]
    fn the_layer_leaves_debug_events_disabled() {
        let log = tracing_subscriber::fmt().with_env_filter("info").finish();
        let level = log.with(Conditions::default()).max_level_hint();
        assert_eq!(level, Some(LevelFilter::INFO));
    }
}
