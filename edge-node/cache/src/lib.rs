//! The object cache. Each request does one lookup ([`Cache::lookup`]) and gets one result ([`Lookup`]). On a miss, the
//! result is the exclusive right to fetch the object ([`Filler`]).
//!
//! The modules are layers. Each imports only from those before it:
//!
//! 1. Pure rules: access to [`headers`]; the [`key`] of a request and its variants ([`vary`]); what may be stored and
//!    reused ([`policy`]).
//! 2. [`store`] is the disk tier, which holds records and knows nothing about HTTP; [`disks`] has one for each
//!    disk. A [`dirty_marker`] is a time that survives a restart. [`usage`] has types for statistics.
//! 3. An [`entry`] is a cached response, and [`sharing`] decides what is stored, and who gets it.
//! 4. The [`memory`] tier holds entries, and pieces of large bodies.
//! 5. [`tiers`] is the state of the cache: both tiers, and the fills in progress.
//! 6. A [`filler`] stores an object; [`coding`] compresses one; [`deliver`] turns an entry into a response.
//! 7. The lookup, in this file.
//!
//! **Invariant:** the cache knows no upstream. It reports a miss; where the object is fetched from is decided
//! elsewhere.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod key;
pub mod policy;
pub mod vary;

pub mod dirty_marker;
pub mod disks;
pub mod store;

pub mod entry;

pub mod memory;
pub mod sharing;

pub mod tiers;

pub mod coding;
pub mod deliver;
pub mod filler;
pub mod headers;

mod usage;

#[cfg(test)]
mod tests;

pub use self::usage::{Source, TierUsage};

use std::sync::Arc;

use object::key::{Key, KeyMap};
use runtime::sync::locked;
use tokio::time::Instant;

use self::{
    entry::Entry,
    memory::Item,
    policy::credentials,
    sharing::{Decision, Occasion, PassReason, Permit, Recipient},
    tiers::{CacheState, fill::Fill, search::StoredMatch},
};
pub use self::{
    entry::validity::{PurgeCheck, Validity},
    filler::{
        Filler,
        body_writer::{BodyWriter, update_check},
    },
    tiers::{
        Cache,
        fill::{FillObserver, FillOutcome, FillStart, FillWaiter},
        pieces::PinnedPieces,
    },
};

/// Maximum number of fills of one key that may queue for the disk; each holds its object's body in memory.
const UNWRITTEN_FILLS_MAX: usize = 4;
/// Maximum number of lookup attempts when the cache changes concurrently.
const LOOKUP_TRIES: usize = 4;

/// The result of a cache lookup.
pub enum Lookup {
    /// A cached response that can be served without revalidation.
    Fresh(Arc<Entry>, Permit),
    /// A fresh response that is not for this request.
    Unsuitable(Arc<Entry>, PassReason),
    /// A cached response that is to be revalidated or replaced.
    Stale {
        /// The stale cached response.
        entry: Arc<Entry>,
        /// Whether the request gets it meanwhile, after the revalidation, or not at all.
        decision: Decision,
        /// Whether this request revalidates it, or waits for another that does.
        role: FillRole,
    },
    /// Another request is fetching the object.
    Filling(FillWaiter),
    /// A miss: the caller must fetch the object.
    Absent(Filler),
    /// The client accepts stored responses only (`only-if-cached`), and none is usable.
    Unavailable,
    /// Fetch without coalescing, mostly because of hit-for-pass: the last response for this key could not be shared.
    Pass,
}

impl Lookup {
    /// Returns the request's role in the fill, and the stale response that this revalidates; `None` if there is no fill.
    pub fn into_fill(self) -> Option<(FillRole, Option<Arc<Entry>>)> {
        match self {
            Self::Stale { entry, role, .. } => Some((role, Some(entry))),
            Self::Filling(waiter) => Some((FillRole::Follow(waiter), None)),
            Self::Absent(filler) => Some((FillRole::Fill(filler), None)),
            Self::Fresh(..) | Self::Unsuitable(..) | Self::Unavailable | Self::Pass => None,
        }
    }
}

/// Whether a request fetches, or waits for one that does.
pub enum FillRole {
    /// This request fetches the object.
    Fill(Filler),
    /// This request waits for the fill in progress.
    Follow(FillWaiter),
}

impl FillRole {
    /// Gives up the role without fetching or waiting. Requests that have joined this fill in the meantime repeat their
    /// lookup.
    pub fn leave(self) {
        if let Self::Fill(filler) = self {
            filler.retry_lookups();
        }
    }
}

/// A request, as the cache sees it.
#[derive(Clone, Copy)]
pub struct LookupRequest<'a> {
    /// The key of its URL.
    pub key: Key,
    /// The request itself.
    pub recipient: &'a Recipient<'a>,
    /// Checks cached responses against purges.
    pub purge_check: &'a dyn PurgeCheck,
    /// Now, in Unix milliseconds.
    pub now_ms: u64,
}

impl Cache {
    /// Looks up the cached response for `request`; see [`Lookup`]. A fresh entry may be a [part](entry::Head::part) that
    /// lacks the requested bytes.
    pub async fn lookup(&self, request: LookupRequest<'_>) -> Lookup {
        let recipient = request.recipient;
        for _ in 0..LOOKUP_TRIES {
            let found = self.find(request.key, recipient.headers).await;
            let mut stale = None;
            let mut is_gone = false;
            if let Some(entry) = &found.entry {
                let head = &entry.head;
                let validity = request.purge_check.validity(entry);
                let decision =
                    sharing::decide(recipient, head, validity, Occasion::Lookup, request.now_ms);
                if let Some(permit) = decision.fresh() {
                    return Lookup::Fresh(entry.clone(), permit);
                }
                let is_fresh =
                    head.freshness.is_shareable() && head.freshness.is_fresh(request.now_ms);
                match decision {
                    Decision::Pass(PassReason::Gone) => is_gone = true,
                    Decision::Pass(reason)
                        if is_fresh && !recipient.cache_control.only_if_cached =>
                    {
                        return Lookup::Unsuitable(entry.clone(), reason);
                    }
                    // A stale partial object is not worth revalidating.
                    _ if head.part.is_some() => {}
                    _ => stale = Some((entry.clone(), decision)),
                }
            }
            let usable = matches!(stale, Some((_, Decision::Serve(_))));
            if !usable && recipient.cache_control.only_if_cached {
                return Lookup::Unavailable;
            }
            // Hit-for-pass may stem from another variant, such as a member's. That must not hide the guests' stale copy.
            let has_variant = stale.is_some() && found.variants.is_some();
            let is_passing =
                || !has_variant && self.hit_for_pass().is_passing(request.key, Instant::now());
            // The response to a request with `no-store` must not be stored, so the request bypasses the cache (RFC 9111
            // §5.2.1.5).
            if !usable && (recipient.cache_control.no_store || is_passing()) {
                return Lookup::Pass;
            }
            let Some(role) = self.claim(request, &found) else {
                continue;
            };
            if is_gone && let FillRole::Fill(filler) = &role {
                filler.forget_stored().await;
            }
            return match (stale, role) {
                (Some((entry, decision)), role) => Lookup::Stale {
                    entry,
                    decision,
                    role,
                },
                (None, FillRole::Fill(filler)) => Lookup::Absent(filler),
                (None, FillRole::Follow(waiter)) => Lookup::Filling(waiter),
            };
        }
        Lookup::Pass
    }

    /// Returns the result of the fill in progress for `key`, or else the stored response. Starts no fill.
    pub async fn arriving_or_stored(
        &self,
        key: Key,
        headers: &http::HeaderMap,
    ) -> Option<Arc<Entry>> {
        let waiter = self.fills().get(&key).map(|fill| fill.follow());
        if let Some(waiter) = waiter
            && let FillOutcome::Shared(entry) = waiter.outcome().await
        {
            return Some(entry);
        }
        self.stored(key, headers).await
    }

    /// Starts a fill, or joins the one in progress. Returns `None` if the cache has changed since `found`: retry.
    fn claim(&self, request: LookupRequest<'_>, found: &StoredMatch) -> Option<FillRole> {
        let Recipient {
            url,
            headers,
            rules,
            ..
        } = *request.recipient;
        let is_shared =
            |entry: &Entry| credentials::has_explicit_lifetime(&entry.head.freshness, rules);
        let start = FillStart {
            at: Instant::now(),
            has_credentials: credentials::in_request(headers, url.rules, rules)
                .next()
                .is_some(),
            replaces_shared: found.entry.as_deref().is_some_and(is_shared),
        };
        let mut fills = self.fills();
        let in_progress = found.candidates.iter().find_map(|key| fills.get(key));
        let before = match in_progress {
            // This fill fetched the entry that was found, and is only writing it to disk: a new fill may start.
            Some(fill)
                if fill.has_produced(|entry| found.is_up_to_date_with(entry))
                    && fill.with_replaced().count() < UNWRITTEN_FILLS_MAX =>
            {
                Some(fill.clone())
            }
            // This fill's entry has been purged, so new requests must not get it.
            Some(fill)
                if fill.has_produced(|entry| {
                    request.purge_check.validity(entry) == Validity::Gone
                }) =>
            {
                fill.cancel();
                None
            }
            Some(fill) => {
                return Some(FillRole::Follow(fill.follow()));
            }
            None => None,
        };
        // Another fill may have stored or revalidated the object between the lookup and taking this lock.
        let current = found
            .candidates
            .iter()
            .find_map(|key| self.shared.memory.find(*key));
        let changed = match current {
            Some(Item::Entry(entry)) => !found.is_up_to_date_with(&entry),
            Some(Item::Variants(_)) => found.variants.is_none(),
            None => {
                found.entry.is_none()
                    && found
                        .candidates
                        .iter()
                        .any(|key| self.shared.store.contains(*key))
            }
        };
        if changed {
            return None;
        }
        let key = *found.candidates.first()?;
        let fill = Fill::new(request.key, start, before);
        fills.insert(key, fill.clone());
        drop(fills);
        let variants = found.variants.clone();
        Some(FillRole::Fill(Filler::new(self, key, variants, fill)))
    }

    /// Lets a guest take over `key` from requests with credentials that have no response yet. They still get theirs, but
    /// store nothing.
    pub fn cancel_fills_with_credentials(&self, key: Key) {
        self.cancel_fills(|_, fill| {
            fill.primary == key && fill.start.has_credentials && fill.outcome().is_none()
        });
    }

    /// Starts a fill for `key`, unless it is stored, being fetched or hit-for-pass. Holds locks for a few instructions
    /// only.
    pub fn claim_absent(&self, key: Key, current: Instant) -> Option<Filler> {
        if self.hit_for_pass().is_passing(key, current) {
            return None;
        }
        let mut fills = self.fills();
        if !self.is_absent_among(&fills, key) {
            return None;
        }
        let start = FillStart {
            at: current,
            has_credentials: false,
            replaces_shared: false,
        };
        let fill = Fill::new(key, start, None);
        fills.insert(key, fill.clone());
        drop(fills);
        Some(Filler::new(self, key, None, fill))
    }

    /// Checks whether `key` is neither stored, being fetched nor hit-for-pass.
    pub fn is_absent(&self, key: Key) -> bool {
        !self.is_hit_for_pass(key) && self.is_absent_among(&self.fills(), key)
    }

    fn is_absent_among(&self, fills: &KeyMap<Arc<Fill>>, key: Key) -> bool {
        let CacheState { memory, store, .. } = &*self.shared;
        !fills.contains_key(&key) && memory.peek(key).is_none() && !store.contains(key)
    }
}
