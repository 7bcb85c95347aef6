//! The sites that the latest changes affected, so that an edge need not fetch the others again. Pure.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

/// Maximum number of site names, over all remembered changes.
const NAMES_MAX: usize = 1_000;

/// The latest changes, newest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentChanges(VecDeque<Arc<Step>>);

#[derive(Debug)]
struct Step {
    /// The hash of the site set before the change.
    from: String,
    names: Vec<String>,
}

impl RecentChanges {
    /// Returns a copy with a change of the sites `names` in the set with the hash `from`.
    pub(super) fn with(&self, from: String, names: Vec<String>) -> Self {
        let all = [Arc::new(Step { from, names })].into_iter();
        let mut total = 0;
        let kept = all.chain(self.0.iter().cloned()).take_while(|step| {
            total += step.names.len().max(1);
            total <= NAMES_MAX
        });
        Self(kept.collect())
    }

    /// Returns the sites that have changed since the set had this hash, or `None` if that is not known.
    pub(super) fn since(&self, hash: &str) -> Option<BTreeSet<&str>> {
        let oldest = self.0.iter().position(|step| step.from == hash)?;
        let names = self.0.range(..=oldest).flat_map(|step| &step.names);
        Some(names.map(String::as_str).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_add_up_until_there_are_too_many() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let recent = RecentChanges::default()
            .with("1".into(), names(&["a"]))
            .with("2".into(), names(&["b", "c"]))
            .with("3".into(), names(&["b"]));
        assert_eq!(recent.since("1"), Some(["a", "b", "c"].into()));
        assert_eq!(recent.since("3"), Some(["b"].into()));
        assert_eq!(recent.since("0"), None);

        let recent = recent.with("4".into(), vec!["d".into(); NAMES_MAX - 1]);
        assert_eq!(recent.since("3"), Some(["b", "d"].into()));
        assert_eq!(recent.since("2"), None);
        let recent = recent.with("5".into(), vec!["e".into(); NAMES_MAX + 1]);
        assert_eq!((recent.since("4"), recent.since("5")), (None, None));
    }
}
