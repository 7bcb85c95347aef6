//! Which objects this node advertises to peers in its digest. An object is listed only while it is fresh, because nodes
//! do not serve stale objects to peers. Size does not matter: a small object costs the peer one round trip, as it would
//! at the origin. The peer measures whether that pays off, separately for small and large objects.
//!
//! An object leaves the digest when it expires. Beyond [`WITHDRAWALS_MAX`] objects, and after a restart, it leaves only
//! when a peer's request for it first misses.

use std::{
    collections::{BTreeMap, hash_map::Entry as Slot},
    sync::{Arc, Mutex, MutexGuard},
};

use membership::node::DigestVersion;
use object::{
    digest::Holdings,
    key::{Key, KeyMap},
};
use runtime::clock::millis;

use crate::{entry::Head, locked, policy::Freshness};

/// Minimum remaining TTL of a listed object: peers learn of it after one or two seconds, and with less it would expire
/// soon after they fetch it.
const TTL_MIN_MS: u64 = 5_000;
/// An object leaves the digest this long before it becomes stale, because peers see the update this much later.
const LAG_MS: u64 = 2_000;
/// Maximum number of listed keys whose expiry is tracked: 8 MiB at most.
const WITHDRAWALS_MAX: usize = 1 << 17;
/// Maximum number of queued expiries, including outdated ones. Beyond it, a revalidated object still leaves the digest
/// at its old expiry time.
const EXPIRIES_MAX: usize = 2 * WITHDRAWALS_MAX;

/// Returns until when the digest lists an object with this freshness, in Unix milliseconds; `None`: not listed.
///
/// A stale object is not listed even if it has a validator: a peer may not use it, and revalidates its own copy with
/// the shield or the origin.
fn listed_until(freshness: &Freshness, now_ms: u64) -> Option<u64> {
    let ttl = freshness.lifetime.checked_sub(freshness.age(now_ms))?;
    let ttl_ms = millis(ttl);
    let is_worth_it = !freshness.no_cache && ttl_ms >= TTL_MIN_MS;
    is_worth_it.then(|| now_ms.saturating_add(ttl_ms - LAG_MS))
}

/// The schedule for removing keys from the digest. Pure.
#[derive(Debug, Default)]
struct Withdrawals {
    until_s: KeyMap<u64>,
    due: BTreeMap<u64, Vec<Key>>,
    /// The number of keys in `due`, including duplicates.
    queued: usize,
}

impl Withdrawals {
    /// Schedules the removal of `key` at `until_s`. If it has several variants, the latest expiry applies.
    fn schedule(&mut self, key: Key, until_s: u64) {
        if self.queued >= EXPIRIES_MAX {
            return;
        }
        let is_full = self.until_s.len() >= WITHDRAWALS_MAX;
        match self.until_s.entry(key) {
            Slot::Occupied(known) if *known.get() >= until_s => return,
            Slot::Occupied(mut known) => {
                known.insert(until_s);
            }
            Slot::Vacant(_) if is_full => return,
            Slot::Vacant(new) => {
                new.insert(until_s);
            }
        }
        self.due.entry(until_s).or_default().push(key);
        self.queued += 1;
    }

    /// Takes the next batch of due keys, all with the same expiry second; empty if none are due.
    fn take_due(&mut self, now_s: u64) -> Vec<Key> {
        while let Some(first) = self.due.first_entry().filter(|first| *first.key() <= now_s) {
            let (at, mut keys) = first.remove_entry();
            self.queued -= keys.len();
            // Skip keys whose expiry was extended after they were queued.
            keys.retain(|key| self.until_s.get(key) == Some(&at));
            for key in &keys {
                self.until_s.remove(key);
            }
            if !keys.is_empty() {
                return keys;
            }
        }
        Vec::new()
    }
}

/// The digest of this node, which peers fetch.
pub struct Digest {
    /// The listed keys. The store's evictions change them, too.
    holdings: Arc<Mutex<Holdings>>,
    withdrawals: Mutex<Withdrawals>,
}

impl Digest {
    /// Creates a digest that lists `holdings` and all of `keys`.
    pub(crate) fn new(holdings: Arc<Mutex<Holdings>>, keys: Vec<Key>) -> Self {
        let digest = Self {
            holdings,
            withdrawals: Mutex::default(),
        };
        let mut holdings = digest.holdings();
        for key in keys {
            holdings.add(key);
        }
        drop(holdings);
        digest
    }

    /// Lists `key` if an object with this head is useful to peers, and removes it otherwise.
    pub(crate) fn list(&self, key: Key, head: &Head) {
        match listed_until(&head.freshness, head.requested_ms) {
            Some(until_ms) => {
                locked(&self.withdrawals).schedule(key, until_ms / 1_000);
                self.holdings().add(key);
            }
            None => self.remove(key),
        }
    }

    /// Removes `key`, because the stored object is of no use to peers.
    pub fn remove(&self, key: Key) {
        self.holdings().remove(key);
    }

    /// Removes keys that are about to become stale. To be called every second or so.
    pub fn remove_expiring(&self, now_ms: u64) {
        loop {
            let due_keys = locked(&self.withdrawals).take_due(now_ms / 1_000);
            if due_keys.is_empty() {
                return;
            }
            let mut holdings = self.holdings();
            for key in due_keys {
                holdings.remove(key);
            }
        }
    }

    /// Returns the current version.
    pub fn version(&self) -> DigestVersion {
        self.holdings().version()
    }

    /// Encodes the digest, or its changes since `since`. Can take milliseconds: do not call on a runtime thread.
    pub fn encoded(&self, since: Option<DigestVersion>) -> Vec<u8> {
        let response = self.holdings().update_since(since);
        response.encode()
    }

    fn holdings(&self) -> MutexGuard<'_, Holdings> {
        locked(&self.holdings)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use http::{HeaderMap, StatusCode, header};
    use proptest::prelude::*;

    use super::*;
    use crate::policy::Rules;

    #[test]
    fn fresh_objects_are_listed_until_shortly_before_expiry() {
        const NOW: u64 = 1_790_000_000_000;
        for (control, age_s, for_ms) in [
            ("max-age=600", 0, Some(598_000)),
            ("max-age=600", 590, Some(8_000)),
            ("max-age=600", 594, Some(4_000)),
            ("max-age=600", 596, None),
            ("max-age=600", 10_000, None),
            ("max-age=5", 0, Some(3_000)),
            ("max-age=4", 0, None),
            ("max-age=0, stale-while-revalidate=600", 0, None),
            ("max-age=600, no-cache", 0, None),
            ("s-maxage=60, max-age=0", 0, Some(58_000)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::CACHE_CONTROL, control.parse().unwrap());
            headers.insert(header::AGE, age_s.into());
            headers.insert(header::ETAG, "\"1\"".parse().unwrap());
            let freshness = Freshness::of(StatusCode::OK, &headers, &Rules::default(), NOW);
            let until = listed_until(&freshness, NOW);
            assert_eq!(until.map(|at| at - NOW), for_ms, "{control}, {age_s} s old");
        }
    }

    proptest! {
        /// Every key leaves the digest once, at the right time, however often it was renewed; and the schedule stays
        /// bounded.
        #[test]
        fn keys_leave_the_digest_on_time(listings in prop::collection::vec((0..20_u128, 0..50_u64), 0..200)) {
            let mut withdrawals = Withdrawals::default();
            let mut expected: HashMap<Key, u64> = HashMap::new();
            for (key, until) in listings {
                withdrawals.schedule(Key(key), until);
                let latest = expected.entry(Key(key)).or_default();
                *latest = until.max(*latest);
            }
            for now in 0..50 {
                loop {
                    let due_keys = withdrawals.take_due(now);
                    if due_keys.is_empty() {
                        break;
                    }
                    for key in due_keys {
                        prop_assert_eq!(expected.remove(&key), Some(now));
                    }
                }
            }
            prop_assert!(expected.is_empty());
            prop_assert!(withdrawals.due.is_empty() && withdrawals.until_s.is_empty());
            prop_assert_eq!(withdrawals.queued, 0);
        }
    }

    #[test]
    fn tracked_expiries_are_bounded() {
        let mut withdrawals = Withdrawals::default();
        for key in 0..WITHDRAWALS_MAX as u128 + 10 {
            withdrawals.schedule(Key(key), 7);
        }
        assert_eq!(withdrawals.take_due(7).len(), WITHDRAWALS_MAX);
        // Endless renewals of one key are bounded too.
        for until in 0..EXPIRIES_MAX as u64 * 2 {
            withdrawals.schedule(Key(1), until);
        }
        assert_eq!(withdrawals.queued, EXPIRIES_MAX);
    }
}
