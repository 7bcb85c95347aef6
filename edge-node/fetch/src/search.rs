//! The search for what can serve a visitor: looks the object up, and starts or joins its fill.

use std::sync::{Arc, atomic::Ordering};

use cache::{FillRole, Filler, deliver::cache_status::Fwd, entry::Entry};
use http::{Method, Response};
use runtime::request_error::{Kind, ServeError};
use state::metrics::Outcome;
use upstream::origin::OriginBody;

use crate::{
    fill::Fetcher,
    lookup::{DeliveryInfo, FetchResult, LookupResult, ROUNDS_MAX, StaleEntry},
    player::PlayerRequest,
    request::SiteRequest,
};

/// The access rules that a request must pass before it may reach the origin.
pub trait MissRules: Clone + Send + Sync + 'static {
    /// Applies the limits and the access services for misses.
    fn admit(
        &self,
        request: &Arc<SiteRequest>,
    ) -> impl Future<Output = Result<(), ServeError>> + Send;

    /// Applies only the access services.
    fn check(
        &self,
        request: &Arc<SiteRequest>,
    ) -> impl Future<Output = Result<(), ServeError>> + Send;
}

/// The way to serve a request.
pub enum Found {
    /// An entry, complete or growing.
    Entry(Arc<Entry>, DeliveryInfo),
    /// An entry that the request must revalidate by itself.
    Unvalidated(Arc<Entry>, Fwd),
    /// A response of the origin for this request only.
    Private(Box<Response<OriginBody>>, Fwd),
    /// The response is to be assembled from slices.
    Slices,
    /// A HEAD request for an uncached object. It goes to the origin as it is, because the body may be large and a
    /// signature may cover the method. If that fails and there are holders, the next result is their object.
    Head {
        /// Whether a peer has the object.
        has_holders: bool,
    },
    /// The cache can supply the body once the origin has given a [confirmation](crate::Confirmation).
    Unconfirmed,
    /// The request goes to the origin without the cache.
    Pass(Fwd),
}

/// One request's search. If a result turns out not to serve the request, the caller takes the next.
pub struct Search<'a, R> {
    fetcher: &'a Arc<Fetcher>,
    request: &'a Arc<SiteRequest>,
    rules: &'a R,
    rounds: usize,
    has_tried_head: bool,
    player: Option<Box<PlayerRequest>>,
}

impl Fetcher {
    /// Starts the search for `request`.
    pub fn search<'a, R>(
        self: &'a Arc<Self>,
        request: &'a Arc<SiteRequest>,
        rules: &'a R,
    ) -> Search<'a, R> {
        Search {
            fetcher: self,
            request,
            rules,
            rounds: 0,
            has_tried_head: false,
            player: self.player_request(request),
        }
    }
}

impl<R: MissRules> Search<'_, R> {
    /// Returns the next result. After a few lookups, that is always [`Found::Pass`].
    ///
    /// # Errors
    ///
    /// The rules refuse the miss, or the fill fails, and no stale object may be served instead.
    pub async fn next(&mut self) -> Result<Found, ServeError> {
        if self.rounds == 0 {
            self.request.check_purge_state().await;
        }
        if self
            .request
            .progress
            .has_tried_slices
            .load(Ordering::Relaxed)
        {
            self.request
                .progress
                .is_large
                .store(false, Ordering::Relaxed);
            self.request
                .progress
                .is_listed_range
                .store(false, Ordering::Relaxed);
        }
        while self.rounds < ROUNDS_MAX {
            self.rounds += 1;
            if let Some(found) = self.look_up().await? {
                self.follow_player(&found);
                return Ok(found);
            }
        }
        Ok(Found::Pass(Fwd::UriMiss))
    }

    /// Starts to fetch what a player needs after `found`. That counts as the request's miss.
    fn follow_player(&mut self, found: &Found) {
        if let Found::Entry(entry, delivery) = found
            && let Some(player) = self.player.take()
        {
            let rules = self.rules.clone();
            let request = self.request.clone();
            let admit = async move { rules.admit(&request).await.is_ok() };
            let work = (self.fetcher).player_served(*player, self.request, entry, delivery, admit);
            work.map(tokio::spawn);
        }
    }

    /// Returns `None` if the lookup must be repeated.
    async fn look_up(&mut self) -> Result<Option<Found>, ServeError> {
        let fetcher = self.fetcher;
        let request = self.request;
        if fetcher.needs_confirmation(request) {
            if request.cache_control.only_if_cached {
                return Err(ServeError::new(Kind::OnlyIfCached, ""));
            }
            return Ok(Some(Found::Unconfirmed));
        }
        let may_slice = !request.progress.has_tried_slices.load(Ordering::Relaxed);
        let in_slices = || may_slice && fetcher.prefers_slices(request);
        let (role, stored, fwd) = match fetcher.look_up(request, in_slices).await {
            LookupResult::Fresh(entry, permit) => {
                return Ok(Some(Found::Entry(
                    entry,
                    DeliveryInfo::hit(permit, Outcome::Hit),
                )));
            }
            LookupResult::Stale(stale) => match self.without_waiting(&stale) {
                Some(found) => {
                    self.give_up(stale, &found);
                    return Ok(Some(found));
                }
                None => (stale.role, Some(stale.entry), stale.fwd),
            },
            LookupResult::MissingSlices => {
                request
                    .progress
                    .has_tried_slices
                    .store(true, Ordering::Relaxed);
                return Ok(Some(Found::Slices));
            }
            LookupResult::Missing {
                role: FillRole::Fill(filler),
                ..
            } if request.head.method == Method::HEAD && !self.has_tried_head => {
                filler.retry_lookups();
                self.has_tried_head = true;
                let peers = &fetcher.services.upstream.peers;
                let has_holders = !peers.holders(request.object.key).is_empty();
                return Ok(Some(Found::Head { has_holders }));
            }
            LookupResult::Missing { role, fwd } => (role, None, fwd),
            LookupResult::Retry => return Ok(None),
            LookupResult::Pass(fwd) => return Ok(Some(Found::Pass(fwd))),
            LookupResult::Unavailable => return Err(ServeError::new(Kind::OnlyIfCached, "")),
        };
        self.fill(role, stored, fwd).await
    }

    /// Returns the result for a `stale` object, if the request does not wait for its revalidation.
    fn without_waiting(&self, stale: &StaleEntry) -> Option<Found> {
        let request = self.request;
        let entry = &stale.entry;
        // A revalidation would change signed headers.
        if request.is_signed_selection() {
            return Some(Found::Pass(Fwd::Stale));
        }
        if let Some(permit) = stale.permit {
            return Some(Found::Entry(
                entry.clone(),
                DeliveryInfo::hit(permit, Outcome::Stale),
            ));
        }
        let error = self.fetcher.outage(request)?;
        let permit = request.fallback(entry, self.fetcher.services.now())?;
        let delivery = DeliveryInfo::stale_on_error(permit, &error, stale.fwd);
        Some(Found::Entry(entry.clone(), delivery))
    }

    /// Leaves the revalidation of `stale` to the background if the request is served the object, or else to others.
    fn give_up(&self, stale: StaleEntry, found: &Found) {
        // No part of the response to a request with `no-store` may be stored (RFC 9111 §5.2.1.5).
        let may_renew = stale.permit.is_some() && !self.request.cache_control.no_store;
        match (stale.role, found) {
            (FillRole::Fill(filler), Found::Entry(..)) if may_renew => {
                self.revalidate_if_allowed(filler, stale.entry);
            }
            (role, _) => role.leave(),
        }
    }

    /// Revalidates `entry` in the background. The origin gets the visitor's headers, so they must pass the checks for
    /// misses. There is at most one such task for an object, because it holds the `filler`.
    fn revalidate_if_allowed(&self, filler: Filler, entry: Arc<Entry>) {
        if self.request.pending_checks().next().is_none() {
            return self
                .fetcher
                .revalidate_in_background(filler, self.request, entry);
        }
        let fetcher = self.fetcher.clone();
        let request = self.request.clone();
        let rules = self.rules.clone();
        tokio::spawn(async move {
            match rules.check(&request).await {
                Ok(()) => fetcher.revalidate_in_background(filler, &request, entry),
                Err(_) => FillRole::Fill(filler).leave(),
            }
        });
    }

    /// Starts the fill or joins the running one. `stored` is the stale object, if any.
    async fn fill(
        &mut self,
        role: FillRole,
        stored: Option<Arc<Entry>>,
        fwd: Fwd,
    ) -> Result<Option<Found>, ServeError> {
        let request = self.request;
        if matches!(role, FillRole::Fill(_))
            && let Err(error) = self.rules.admit(request).await
        {
            role.leave();
            let now_ms = self.fetcher.services.now();
            let stale = stored.and_then(|entry| Some((request.fallback(&entry, now_ms)?, entry)));
            let (permit, entry) = stale.ok_or(error)?;
            return Ok(Some(Found::Entry(
                entry,
                DeliveryInfo::hit(permit, Outcome::Stale),
            )));
        }
        request.progress.forwarded.get_or_init(|| fwd);
        self.fetcher.prepare_page(request);
        if let (Some(player), FillRole::Fill(_)) = (&mut self.player, &role) {
            self.fetcher.player_missed(player, request);
        }
        Ok(Some(
            match self.fetcher.fill_or_join(request, role, stored, fwd).await {
                FetchResult::Entry(entry, delivery) => Found::Entry(entry, delivery),
                FetchResult::StaleOnError(entry, permit, error) => {
                    Found::Entry(entry, DeliveryInfo::stale_on_error(permit, &error, fwd))
                }
                FetchResult::NeedsValidation(entry) => Found::Unvalidated(entry, fwd),
                FetchResult::Private(Some(response)) => Found::Private(response, fwd),
                FetchResult::Private(None) => Found::Pass(fwd),
                FetchResult::Retry => return Ok(None),
                FetchResult::Failed(error) => return Err(error),
            },
        ))
    }
}
