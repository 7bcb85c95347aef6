//! Purge checks on the request path: whether a cached response is still valid, and whether this node may serve from
//! its cache at all.

use cache::{Cache, PurgeCheck, Validity, entry::Entry, key, tiers::changes::Doubts};
use http::{HeaderMap, HeaderValue, header};
use object::key::Key;
use purge::PurgeEffect;
use purge_state::{PurgeSubject, Purges};
use rule_engine::rules::CompiledSite;
use wire::timeouts;

use super::SiteRequest;

/// The URL that a request is for.
#[derive(Clone, Copy)]
pub struct SiteUrl<'a> {
    /// The site and its rules.
    pub site: &'a CompiledSite,
    /// The host without scheme and port.
    pub host: &'a str,
    /// Path and query.
    pub target: &'a str,
}

impl<'a> SiteUrl<'a> {
    /// Returns the URL in the form that purges are matched against.
    pub fn named(self) -> PurgeSubject<'a> {
        PurgeSubject {
            site: &self.site.config.name,
            host: self.host,
            target: self.target,
            rules: &self.site.key,
        }
    }

    /// Returns the key that represents all of the URL's objects, if its site can store several per URL.
    pub(crate) fn whole_key(self) -> Option<Key> {
        let rules = self.site.whole_key.as_ref()?;
        let site = &self.site.config.name;
        let headers = HeaderMap::new();
        Some(key::key(site, self.host, self.target, &headers, rules))
    }

    /// Checks whether an entry whose cache key includes headers or cookies was fetched before its URL was invalidated,
    /// possibly by a request with other header or cookie values.
    pub fn is_outdated(self, cache: &Cache, entry: &Entry) -> bool {
        let key = self.whole_key();
        key.is_some_and(|key| cache.predates_invalidation(key, entry.head.fetched_at))
    }
}

impl SiteRequest {
    pub(crate) fn url(&self) -> SiteUrl<'_> {
        self.url_of(self.target())
    }

    /// Returns the URL of another target on the same host.
    pub(crate) fn url_of<'a>(&'a self, target: &'a str) -> SiteUrl<'a> {
        SiteUrl {
            site: &self.site,
            host: &self.object.host,
            target,
        }
    }

    /// Determines whether this node's purge state is recent enough to serve the request from the cache. May wait
    /// briefly for an update. This is the last step of planning a lookup.
    pub async fn check_purge_state(&mut self) {
        let limit = self.site().purge_limit.map(|limit| limit.0);
        let checking = (self.validity.purges).is_sure(limit, timeouts::PURGE_CHECK.get());
        self.validity.is_up_to_date = checking.await;
    }

    /// Returns `Good` if no known purge matches `entry`, and otherwise `Gone`.
    pub(super) fn known_validity(&self, entry: &Entry) -> Validity {
        // A node that may have missed purges is also unsure of an entry that it knows to be soft-purged.
        let verdict = || (self.validity.purges).combined_verdict(self.url().named(), entry);
        match self.validity(entry) {
            Validity::Good => Validity::Good,
            Validity::Unsure if verdict() == PurgeEffect::Valid => Validity::Good,
            _ => Validity::Gone,
        }
    }
}

/// What decides whether a stored response is still valid for a request, on the fast path and on the full one.
pub struct ValidityCheck<'a> {
    /// The request's URL.
    pub url: SiteUrl<'a>,
    /// The purges that this node knows.
    pub purges: &'a Purges,
    /// The invalidations that this node may have missed.
    pub doubts: Doubts,
    /// Whether this node is sure to know all purges.
    pub is_up_to_date: bool,
    /// Whether the request is for a slice of the object.
    pub is_slice: bool,
}

impl ValidityCheck<'_> {
    /// Returns the validity of `entry`.
    pub fn validity(&self, entry: &Entry) -> Validity {
        let head = &entry.head;
        let has_many_objects = self.is_slice || self.url.site.whole_key.is_some();
        match self
            .purges
            .validity(self.url.named(), entry, self.is_up_to_date)
        {
            Validity::Good if self.doubts.cover(head.fetched_at, has_many_objects) => {
                Validity::Unsure
            }
            validity => validity,
        }
    }
}

impl PurgeCheck for SiteRequest {
    fn validity(&self, entry: &Entry) -> Validity {
        if self.predates_change(entry.head.fetched_at) {
            return Validity::Gone;
        }
        let check = ValidityCheck {
            url: self.url(),
            purges: &self.validity.purges,
            doubts: self.validity.doubts,
            is_up_to_date: self.validity.is_up_to_date,
            is_slice: self.object.slice.is_some(),
        };
        check.validity(entry)
    }
}

/// The `ETag` and `Last-Modified` values that identify a version of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Validators {
    tag: Option<HeaderValue>,
    modified: Option<HeaderValue>,
}

impl Validators {
    /// Returns the validators in `headers`.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        Self {
            tag: headers.get(header::ETAG).cloned(),
            modified: headers.get(header::LAST_MODIFIED).cloned(),
        }
    }

    /// Checks whether the response had no validator.
    pub(crate) fn is_empty(&self) -> bool {
        self.tag.is_none() && self.modified.is_none()
    }
}
