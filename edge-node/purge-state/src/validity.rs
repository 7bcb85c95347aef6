//! Validity of stored responses, checked against purges, origin-declared changes and the list of untrusted nodes.

use std::sync::{
    PoisonError, RwLock,
    atomic::{Ordering, fence},
};

use cache::{
    Validity,
    entry::Entry,
    key::{self, KeyRules},
};
use http::HeaderMap;
use purge::{Hit, Object, Position, PurgeEffect, PurgeTable};

use super::{Purges, tags::tags};

/// A requested URL, in the form that purges are matched against.
#[derive(Clone, Copy)]
pub struct PurgeSubject<'a> {
    /// The site's name.
    pub site: &'a str,
    /// The host, as used in cache keys.
    pub host: &'a str,
    /// Path and query, as sent.
    pub target: &'a str,
    /// The site's rules for cache keys.
    pub rules: &'a KeyRules,
}

impl Purges {
    /// Checks whether the object stored for this URL was purged or otherwise invalidated.
    pub fn is_invalidated(&self, site: &str, host: &str, target: &str, entry: &Entry) -> bool {
        let sites = self.shared.sites.load();
        let sent = KeyRules::default();
        let subject = PurgeSubject {
            site,
            host,
            target,
            rules: sites
                .compiled_site(site)
                .map_or(&sent, |compiled_site| &compiled_site.key),
        };
        self.validity(subject, entry, true) != Validity::Good
    }

    /// Returns the validity of a stored response to a request for `subject`. `is_sure` says whether this node may serve
    /// from its cache at all ([`Purges::is_sure`]).
    pub fn validity(&self, subject: PurgeSubject<'_>, entry: &Entry, is_sure: bool) -> Validity {
        let generation = self.shared.generation.load(Ordering::Relaxed);
        if entry.valid_at_generation.load(Ordering::Relaxed) != generation {
            // Makes the purge or other change that incremented the generation counter visible to this thread.
            fence(Ordering::Acquire);
            if self.is_distrusted(entry) || self.is_declared_changed(subject, &entry.head) {
                return Validity::Gone;
            }
            match self.combined_verdict(subject, entry) {
                PurgeEffect::Valid if entry.head.fetched_at <= self.shared.doubted_ms => {
                    return Validity::Unsure;
                }
                PurgeEffect::Valid => entry
                    .valid_at_generation
                    .store(generation, Ordering::Relaxed),
                PurgeEffect::Stale if is_sure => return Validity::Stale,
                PurgeEffect::Stale => return Validity::Unsure,
                PurgeEffect::Purged => return Validity::Gone,
            }
        }
        if is_sure {
            Validity::Good
        } else {
            Validity::Unsure
        }
    }

    /// Returns the effect of all purges on a stored response, including those that only peers have reported.
    pub fn combined_verdict(&self, subject: PurgeSubject<'_>, entry: &Entry) -> PurgeEffect {
        let head = &entry.head;
        let unconfirmed = self.unconfirmed(subject, &head.headers, head.fetched_at);
        let confirmed = self.verdict(subject, &head.headers, head.as_of);
        confirmed.max(unconfirmed)
    }

    /// Checks whether a stored response may come from an untrusted node.
    fn is_distrusted(&self, entry: &Entry) -> bool {
        let distrust = self.shared.distrust.get().filter(|list| list.any());
        distrust.is_some_and(|list| list.taint(&entry.head, self.now_ms()).is_some())
    }

    /// Checks without waiting whether this node is sure to know all purges at `now_ms`.
    pub fn is_sure_at(&self, now_ms: u64) -> bool {
        now_ms < self.shared.sure_until_ms.load(Ordering::Relaxed)
    }

    /// Checks that nothing of a site was purged since `as_of`.
    pub fn is_untouched(&self, site: &str, as_of: Position) -> bool {
        self.shared
            .table()
            .is_untouched(site, self.comparable(as_of))
    }

    /// Returns the effect of the purges after `as_of` on a response with these headers.
    pub fn verdict(
        &self,
        subject: PurgeSubject<'_>,
        headers: &HeaderMap,
        as_of: Position,
    ) -> PurgeEffect {
        if self.is_untouched(subject.site, as_of) {
            return PurgeEffect::Valid;
        }
        query_table(
            &self.shared.table,
            subject,
            headers,
            self.comparable(as_of),
            PurgeTable::judge,
        )
    }

    /// Checks whether a recent purge matches this URL, or a response with these headers. If so, copies that peers claim
    /// to have fetched since are not trusted yet.
    pub fn is_just_purged(&self, subject: PurgeSubject<'_>, headers: &HeaderMap) -> bool {
        let settled = self.shared.just_purged().settled_position(self.now_ms());
        self.verdict(subject, headers, settled) != PurgeEffect::Valid
    }

    /// Returns the purges after `as_of` that match a response, the newest first.
    pub fn hits(
        &self,
        subject: PurgeSubject<'_>,
        headers: &HeaderMap,
        as_of: Position,
    ) -> Vec<Hit> {
        query_table(
            &self.shared.table,
            subject,
            headers,
            self.comparable(as_of),
            PurgeTable::hits,
        )
    }
}

/// Runs `query` on `table`, for a response with these headers and the purges after `as_of`.
pub(super) fn query_table<T>(
    table: &RwLock<PurgeTable>,
    subject: PurgeSubject<'_>,
    headers: &HeaderMap,
    as_of: Position,
    query: impl Fn(&PurgeTable, &Object<'_>) -> T,
) -> T {
    let target = key::normalized_target(subject.target, subject.rules);
    let tags = tags(headers);
    let object = Object {
        site: subject.site,
        host: subject.host,
        target: &target,
        tags: &tags,
        as_of,
    };
    let table = table.read().unwrap_or_else(PoisonError::into_inner);
    query(&table, &object)
}
