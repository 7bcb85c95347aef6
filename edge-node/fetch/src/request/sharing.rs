//! The inputs that a request gives to [`sharing::decide`] on each occasion, and to [`sharing::admit`].

use cache::{
    PurgeCheck as _, Validity,
    entry::{Entry, Head},
    policy::{CacheControl, Freshness, RequestFacts, UnstorableReason},
    sharing::{self, Admitted, Decision, Occasion, Permit, Recipient, Renewal},
};
use http::{HeaderMap, StatusCode};

use super::SiteRequest;
use crate::services::Services;

impl SiteRequest {
    /// Returns the freshness of the origin's response to this request, or the reason why it may not be stored.
    pub fn admit(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Result<Admitted<Freshness>, UnstorableReason> {
        let now_ms = self.validity.now_ms;
        sharing::admit(&self.facts(), status, headers, &self.rules, now_ms)
    }

    /// Returns the effect of the `received` headers, with which the origin has validated `stored` for this request.
    pub(crate) fn renew(&self, stored: &Head, received: &HeaderMap, requested_ms: u64) -> Renewal {
        // The request's own directives must not affect the copy for others.
        let facts = RequestFacts {
            cache_control: CacheControl::default(),
            ..self.facts()
        };
        sharing::renew(&facts, stored, received, &self.rules, requested_ms)
    }

    pub(crate) fn recipient(&self) -> Recipient<'_> {
        Recipient {
            url: self.spelled_url(),
            headers: &self.head.headers,
            is_authorized: self.is_authorized(),
            cache_control: &self.cache_control,
            rules: &self.rules,
        }
    }

    /// Checks whether `entry`, which this request selects, would be a fresh hit.
    pub(crate) fn is_hit(&self, entry: &Entry, now_ms: u64) -> bool {
        let validity = self.known_validity(entry);
        sharing::decide(
            &self.recipient(),
            &entry.head,
            validity,
            Occasion::Lookup,
            now_ms,
        )
        .fresh()
        .is_some()
    }

    /// Checks whether a fresh response for this request is stored, as far as that can be seen without blocking.
    pub(crate) fn has_fresh(&self, services: &Services) -> bool {
        let now_ms = services.now();
        let headers = |_: &[_]| self.head.headers.clone();
        let entry = (services.cache).find_nonblocking(self.object.key, headers, now_ms);
        entry.is_some_and(|entry| self.is_hit(&entry, now_ms))
    }

    /// Returns the permit for `entry`, which the origin has sent or confirmed for this request.
    pub fn confirmed(&self, entry: &Entry) -> Option<Permit> {
        let now_ms = self.validity.now_ms;
        sharing::decide(
            &self.recipient(),
            &entry.head,
            Validity::Good,
            Occasion::Confirmation,
            now_ms,
        )
        .permit()
    }

    /// Returns the permit for `entry`, if it may replace an error of the origin.
    pub fn fallback(&self, entry: &Entry, now_ms: u64) -> Option<Permit> {
        sharing::decide(
            &self.recipient(),
            &entry.head,
            self.validity(entry),
            Occasion::Failure,
            now_ms,
        )
        .permit()
    }

    /// Decides about a response that this request's own fill has got from another node. The fill has applied the purges
    /// and the client's directives, and a response that was fresh when the request arrived may expire on its way.
    pub(crate) fn decide_fetched(&self, head: &Head) -> Decision {
        let recipient = Recipient {
            cache_control: &CacheControl::default(),
            ..self.recipient()
        };
        sharing::decide(
            &recipient,
            head,
            Validity::Good,
            Occasion::Arrival,
            self.validity.now_ms,
        )
    }

    /// Decides about the `entry` of another request's fill, which may have started before a purge. `cache_control` are the
    /// client's directives that apply to it.
    pub(crate) fn decide_joined(
        &self,
        entry: &Entry,
        cache_control: &CacheControl,
        now_ms: u64,
    ) -> Decision {
        let recipient = Recipient {
            cache_control,
            ..self.recipient()
        };
        sharing::decide(
            &recipient,
            &entry.head,
            self.known_validity(entry),
            Occasion::Arrival,
            now_ms,
        )
    }
}
