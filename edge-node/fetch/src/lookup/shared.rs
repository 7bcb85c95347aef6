//! The search for an object that all may share: for another node that uses this one as its shield, for a slice, or for a
//! file that a player will need. Unlike a visitor, such a request gets no stale object while the origin works.

use cache::{FillRole, Lookup, deliver::cache_status::Fwd, entry::Entry};
use metrics::RequestOutcome;
use rule_engine::forward;
use runtime::request_error::ServeError;
use upstream::shield::route::may_join;

use super::{Found, ROUNDS_MAX, Search, delivery::DeliveryInfo};

impl Search<'_> {
    /// Looks the object up, and fetches it if necessary.
    ///
    /// # Errors
    ///
    /// The fill fails, and no stale object may be served instead.
    pub(crate) async fn find_shared(&mut self) -> Result<Found, ServeError> {
        let request = self.request;
        if forward::is_loop(&request.head.headers, &self.fetcher.services.me) {
            return Ok(Found::Pass);
        }
        if request.object.slice.is_some()
            && let Some((slice, delivery)) = Box::pin(self.slice_from_whole()).await
        {
            return Ok(Found::Entry(slice, delivery));
        }
        for _ in 0..ROUNDS_MAX {
            match self.try_shared().await? {
                Some(Found::Entry(entry, delivery))
                    if !delivery.leads && !self.may_wait_for(&entry) =>
                {
                    return Ok(Found::Crossed);
                }
                Some(Found::Unvalidated(entry)) if !self.may_wait_for(&entry) => {
                    return Ok(Found::Crossed);
                }
                Some(found) => return Ok(found),
                None => {}
            }
        }
        Ok(Found::Pass)
    }

    /// Makes one lookup, and waits for the fill. Returns `None` if the lookup must be repeated.
    async fn try_shared(&mut self) -> Result<Option<Found>, ServeError> {
        let fetcher = self.fetcher;
        let request = self.request;
        let (mut role, stale) = match self.look_up().await {
            Lookup::Fresh(entry, permit) => {
                let delivery = DeliveryInfo::hit(permit, RequestOutcome::Hit);
                return Ok(Some(Found::Entry(entry, delivery)));
            }
            Lookup::Absent(filler) if self.is_served_in_slices() => {
                filler.retry_lookups();
                return Ok(Some(Found::Slices));
            }
            Lookup::Absent(filler) if fetcher.is_slicing_disabled(request) => {
                filler.not_shared(false);
                return Ok(Some(Found::Pass));
            }
            // A stale object that may still be served here is too old for another node to store.
            lookup => match lookup.into_fill() {
                Some(fill) => fill,
                None => return Ok(Some(Found::Pass)),
            },
        };
        if let FillRole::Follow(waiter) = &mut role
            && let Some(reach) = waiter.reach().await
            && !may_join(request.requester.level, reach)
        {
            return Ok(Some(Found::Crossed));
        }
        self.fill_or_join(role, stale).await
    }

    /// Checks whether another node has forwarded a visitor's request for a file that is cached in slices.
    fn is_served_in_slices(&self) -> bool {
        self.request.requester.forwarder.is_some()
            && self.miss.fwd != Fwd::Stale
            && self.needs_slices()
    }

    /// Checks whether visitors get the object from slices, so that a fill of all of it would serve nobody.
    pub(crate) fn needs_slices(&self) -> bool {
        let fetcher = self.fetcher;
        fetcher.slicing_mode(self.request, &self.miss).is_some()
            || fetcher.needs_confirmation(self.request)
    }

    /// Checks whether the request may wait for this body without a deadlock: the body is complete, or none of its
    /// sources can be waiting for the requester.
    fn may_wait_for(&self, entry: &Entry) -> bool {
        let level = self.request.requester.level;
        entry.reach().is_none_or(|reach| may_join(level, reach))
    }
}
