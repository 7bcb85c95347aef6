//! Logs and records connections that were refused because the other end was not trusted.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use tokio::time::Instant;
use tracing::warn;
use wire::{HEALTH_PROBLEMS_MAX, RefusedLink};

use super::locked;

/// Maximum number of recorded refusals, one per address and reason. Further ones are only counted.
const REFUSALS_MAX: usize = 1024;
/// How long a refused connection stays in health reports.
const RECENT: Duration = Duration::from_secs(600);

/// When each address was last refused for each reason; `None` if the cause has ended.
#[derive(Default)]
pub(super) struct Refusals(Mutex<HashMap<RefusedLink, Option<Instant>>>);

impl Refusals {
    /// Records a refusal, and logs it once per address and reason.
    pub(super) fn add(&self, refusal: RefusedLink) {
        let mut refusals = locked(&self.0);
        if refusals.len() >= REFUSALS_MAX {
            // Drop expired entries, or old port scans would fill the table and hide all later refused connections.
            refusals.retain(|_, at| at.is_some_and(|at| at.elapsed() < RECENT));
        }
        let is_known = refusals.contains_key(&refusal);
        if is_known || refusals.len() < REFUSALS_MAX {
            if !is_known {
                let RefusedLink { other, why } = &refusal;
                warn!(%other, reason = why, "refused a connection between nodes; logged only once");
            }
            refusals.insert(refusal, Some(Instant::now()));
        }
    }

    /// Stops reporting a refusal, until it recurs.
    pub(super) fn end(&self, refusal: &RefusedLink) {
        if let Some(at) = locked(&self.0).get_mut(refusal) {
            *at = None;
        }
    }

    /// Forgets all refusals with a reason that no longer applies. If it recurs, it is logged again.
    pub(super) fn forget(&self, why: &str) {
        locked(&self.0).retain(|refusal, _| refusal.why != why);
    }

    /// Returns the refusals of the last ten minutes, up to [`HEALTH_PROBLEMS_MAX`].
    pub(super) fn recent(&self) -> Vec<RefusedLink> {
        let refusals = locked(&self.0);
        let recent = refusals
            .iter()
            .filter(|(_, at)| at.is_some_and(|at| at.elapsed() < RECENT));
        let mut recent: Vec<_> = recent.map(|(refusal, _)| refusal.clone()).collect();
        drop(refusals);
        recent.sort();
        recent.truncate(HEALTH_PROBLEMS_MAX);
        recent
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expired_refusals_make_room_for_new_ones() {
        let refusals = Refusals::default();
        let refusal = |n: usize| RefusedLink {
            other: n.to_string(),
            why: "it uses plaintext".into(),
        };
        for n in 0..REFUSALS_MAX {
            refusals.add(refusal(n));
        }
        advance(RECENT).await;
        refusals.add(refusal(REFUSALS_MAX));
        assert_eq!(refusals.recent(), [refusal(REFUSALS_MAX)]);
        refusals.end(&refusal(REFUSALS_MAX));
        assert_eq!(refusals.recent(), []);
    }
}
