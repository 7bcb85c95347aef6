//! What a check must know of earlier ones. Pure.

use std::{collections::BTreeMap, sync::Arc};

use membership::node::NodeId;
use site::Site;
use wire::{Regression, Traffic};

/// How long a response may be in a site's recent traffic, in milliseconds.
const RECENT_MS: u64 = 45_000;

/// The state that each check updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    checked_ms: u64,
    regressions: Vec<(NodeId, Regression)>,
    /// Regressions that edges no longer report, while the recent traffic may still have successes from before them.
    undecided: Vec<(NodeId, Regression)>,
    /// The sites that are or just were in maintenance mode, each with the time when it was first seen to be over.
    maintenance: BTreeMap<String, Option<u64>>,
}

impl Memory {
    /// Takes the regressions that edges report now. An edge forgets its own at a restart, so earlier ones are kept for as
    /// long as their site has errors and no success.
    pub(crate) fn update_regressions(
        &mut self,
        reported: Vec<(NodeId, Regression)>,
        traffic: &BTreeMap<Arc<str>, Traffic>,
        now_ms: u64,
    ) {
        let elapsed_s = (now_ms / 1_000).saturating_sub(self.checked_ms / 1_000);
        self.checked_ms = now_ms;
        let mut earlier = std::mem::replace(&mut self.regressions, reported);
        earlier.append(&mut self.undecided);
        earlier.retain(|(_, old)| self.regressions.iter().all(|(_, new)| new.site != old.site));
        for (edge, mut old) in earlier {
            for age_s in [&mut old.for_s, &mut old.idle_s, &mut old.worked_s] {
                *age_s = age_s.saturating_add(elapsed_s);
            }
            let statuses = traffic.get(&*old.site).map(|traffic| traffic.statuses);
            if matches!(statuses, Some([_, 0, 0, 1..=u64::MAX, _])) {
                self.regressions.push((edge, old));
            } else if old.idle_s < RECENT_MS / 1_000 {
                self.undecided.push((edge, old));
            }
        }
    }

    /// Notes which of `sites` are in maintenance mode.
    pub(crate) fn update_maintenance(&mut self, sites: &[Arc<Site>], now_ms: u64) {
        (self.maintenance)
            .retain(|_, ended_ms| ended_ms.get_or_insert(now_ms).abs_diff(now_ms) < RECENT_MS);
        let current = sites.iter().filter(|site| site.maintenance.is_some());
        self.maintenance
            .extend(current.map(|site| (site.name.clone(), None)));
    }

    /// Returns the current regressions, each with its edge.
    pub(crate) fn regressions(&self) -> &[(NodeId, Regression)] {
        &self.regressions
    }

    /// Checks whether a site's recent traffic may have the responses of maintenance mode.
    pub(super) fn had_maintenance(&self, site: &str) -> bool {
        self.maintenance.contains_key(site)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regression_outlasts_the_restart_of_its_edge_until_a_request_succeeds() {
        let regression = Regression {
            site: "www".to_owned(),
            ..Regression::default()
        };
        let traffic = |statuses| {
            BTreeMap::from([(
                "www".into(),
                Traffic {
                    statuses,
                    ..Traffic::default()
                },
            )])
        };
        let mut memory = Memory::default();
        memory.update_regressions(
            vec![("fra".parse().unwrap(), regression)],
            &BTreeMap::new(),
            1_000,
        );
        for (now_s, successes, for_s) in [
            (11, 5, None),
            (31, 0, Some(30)),
            (51, 1, None),
            (71, 0, None),
        ] {
            memory.update_regressions(Vec::new(), &traffic([0, successes, 0, 9, 0]), 1_000 * now_s);
            assert_eq!(
                memory.regressions().first().map(|(_, one)| one.for_s),
                for_s,
                "{now_s}"
            );
        }
    }

    #[test]
    fn maintenance_counts_until_its_responses_have_left_the_recent_traffic() {
        let mut site = Site::new("www", &["a.test"], &["http://o"]);
        site.maintenance = Some(Default::default());
        let mut memory = Memory::default();
        memory.update_maintenance(&[Arc::new(site)], 0);
        for (now_ms, expected) in [(20_000, true), (60_000, true), (70_000, false)] {
            memory.update_maintenance(&[], now_ms);
            assert_eq!(memory.had_maintenance("www"), expected, "{now_ms}");
        }
    }
}
