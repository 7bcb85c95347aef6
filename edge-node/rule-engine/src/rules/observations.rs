//! What an edge has learned about a site from its traffic. A change of the site starts it again. No I/O.

use std::{
    cmp::Reverse,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use runtime::sync::locked;
use site::rules::RULES_MAX;
use wire::{CredentialName, LostHits, Spread, VisitorTag};

/// After this time, all counts are halved. Without a lost hit for as long, none are reported.
const HALF_LIFE_MS: u64 = 600_000;
/// Maximum number of names that are counted, and that are reported.
const NAMES_MAX: usize = 16;
const REPORTED_MAX: usize = 3;

/// Unshared playlists are reported after this many reloads, until there is none for this long.
const RELOADS_MIN: u64 = 20;
const RELOAD_PAUSE_MS: u64 = 120_000;

/// The observations of one site.
#[derive(Debug, Default)]
pub struct Observations {
    /// Whether the origin has sent Early Hints of its own.
    pub origin_sends_hints: AtomicBool,
    losses: Mutex<Option<Losses>>,
    /// The number of reloads of live playlists that could not be shared, and their viewers.
    unshared_reloads: Mutex<(u64, Spread)>,
    /// The number of refused requests, by access rule.
    refusals: OnceLock<Box<[AtomicU64]>>,
}

#[derive(Debug, Default)]
struct Losses {
    spread: Spread,
    requests: u64,
    hits: u64,
    /// The site's total number of hits at the last loss.
    hits_total: u64,
    last_ms: u64,
    halved_ms: u64,
    /// The credentials with their numbers of requests, the most frequent first.
    names: Vec<(CredentialName, u64)>,
}

impl Observations {
    /// Counts a request that the access rule at `index` has refused.
    pub fn record_refusal(&self, index: u8) {
        let counters = (self.refusals).get_or_init(|| (0..RULES_MAX).map(|_| 0.into()).collect());
        if let Some(counter) = counters.get(usize::from(index)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the index of each access rule that has refused requests, and their number.
    pub fn refusals(&self) -> impl Iterator<Item = (usize, u64)> {
        let counters = self.refusals.get().into_iter().flatten();
        let counts = counters.map(|counter| counter.load(Ordering::Relaxed));
        counts.enumerate().filter(|(_, count)| *count > 0)
    }

    /// Records a request that got the same response from the origin that guests get from the cache, because of these
    /// `credentials`. The site has had `hits_total` hits.
    pub fn record_lost_hit(
        &self,
        visitor: VisitorTag,
        credentials: Vec<CredentialName>,
        hits_total: u64,
        now_ms: u64,
    ) {
        let mut losses = locked(&self.losses);
        let losses = losses.get_or_insert_with(|| Losses {
            hits_total,
            halved_ms: now_ms,
            ..Losses::default()
        });
        losses.hits += hits_total.saturating_sub(losses.hits_total);
        losses.hits_total = hits_total;
        losses.last_ms = now_ms;
        if losses.halved_ms.abs_diff(now_ms) >= HALF_LIFE_MS {
            losses.halved_ms = now_ms;
            losses.requests /= 2;
            losses.hits /= 2;
            losses.names.iter_mut().for_each(|(_, count)| *count /= 2);
        }
        losses.requests += 1;
        losses.spread.record_visitor(visitor, now_ms);
        for name in credentials {
            if let Some((_, count)) = losses.names.iter_mut().find(|(known, _)| *known == name) {
                *count += 1;
            } else {
                losses.names.truncate(NAMES_MAX - 1);
                losses.names.push((name, 1));
            }
        }
        losses.names.sort_by_key(|(_, count)| Reverse(*count));
    }

    /// Records that the origin has sent a live playlist that other viewers cannot get from the cache.
    pub fn record_unshared_reload(&self, viewer: VisitorTag, now_ms: u64) {
        let (count, spread) = &mut *locked(&self.unshared_reloads);
        if !spread.forget_before(now_ms.saturating_sub(RELOAD_PAUSE_MS)) {
            *count = 0;
        }
        *count += 1;
        spread.record_visitor(viewer, now_ms);
    }

    /// Checks whether the origin has recently got many [such reloads](Self::record_unshared_reload).
    pub fn has_unshared_playlists(&self, now_ms: u64) -> bool {
        let (count, spread) = &mut *locked(&self.unshared_reloads);
        spread.forget_before(now_ms.saturating_sub(RELOAD_PAUSE_MS));
        *count >= RELOADS_MIN && spread.has_many_visitors()
    }

    /// Returns the recent losses of the site with this name, with the credentials that a quarter of them had.
    pub fn lost_hits(&self, site: &str, now_ms: u64) -> Option<LostHits> {
        let losses = locked(&self.losses);
        let losses = losses
            .as_ref()
            .filter(|losses| losses.spread.has_many_visitors())
            .filter(|losses| losses.last_ms.abs_diff(now_ms) < HALF_LIFE_MS)?;
        let frequent = losses
            .names
            .iter()
            .filter(|(_, count)| 4 * count >= losses.requests);
        Some(LostHits {
            site: site.to_owned(),
            requests: losses.requests,
            hits: losses.hits,
            credentials: frequent
                .take(REPORTED_MAX)
                .map(|(name, _)| name.clone())
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_hits_name_the_frequent_credentials_and_fade() {
        let cookie = |name: &str| CredentialName::Cookie(name.to_owned());
        let observations = Observations::default();
        for n in 0..100 {
            let names = vec![cookie(&format!("rare-{n}")), cookie("banner")];
            observations.record_lost_hit(VisitorTag(n as u8), names, 500 + n / 10, n);
        }
        let lost = observations.lost_hits("www", 100).unwrap();
        assert_eq!((lost.requests, lost.hits), (100, 9));
        assert_eq!(lost.credentials, [cookie("banner")]);
        assert_eq!(observations.lost_hits("www", 100 + HALF_LIFE_MS), None);
        observations.record_lost_hit(VisitorTag(1), Vec::new(), 600, HALF_LIFE_MS);
        assert_eq!(
            observations.lost_hits("www", HALF_LIFE_MS),
            None,
            "one visitor"
        );
        observations.record_lost_hit(VisitorTag(2), Vec::new(), 600, HALF_LIFE_MS);
        let lost = observations.lost_hits("www", HALF_LIFE_MS).unwrap();
        assert_eq!((lost.requests, lost.hits), (52, 50));
    }

    #[test]
    fn unshared_playlists_need_several_viewers() {
        for (viewers, expected) in [(1, false), (2, true)] {
            let observations = Observations::default();
            for n in 0..30 {
                observations.record_unshared_reload(VisitorTag(n % viewers), 0);
            }
            assert_eq!(observations.has_unshared_playlists(0), expected);
        }
    }
}
