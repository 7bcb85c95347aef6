//! The search for what can serve a visitor. It adds the visitor's policy to a [`Search`]: stale objects, slices, and the
//! rules for misses.

use std::sync::Arc;

use cache::{FillRole, Filler, Lookup, deliver::cache_status::Fwd, entry::Entry, sharing::Permit};
use http::{Method, header};
use metrics::RequestOutcome;
use runtime::request_error::{Kind, ServeError};

use crate::{
    fetcher::Fetcher,
    lookup::{Found, ROUNDS_MAX, Search, delivery::DeliveryInfo},
    page::Page,
    player::PlayerRequest,
    request::{SiteRequest, miss::Miss, slice::RangeMode},
};

/// The access rules that a request must pass before it may reach the origin. Each applies once.
pub trait MissRules: Clone + Send + 'static {
    /// Applies the limits and the access services for misses.
    fn admit(&mut self) -> impl Future<Output = Result<(), ServeError>> + Send;

    /// Applies only the access services.
    fn check(&mut self) -> impl Future<Output = Result<(), ServeError>> + Send;

    /// Checks whether an access service has yet to allow the request.
    fn has_pending_checks(&self) -> bool;

    /// Records that the visitor now waits for another node or the origin, for the reason `fwd`.
    fn record_forward(&mut self, fwd: Fwd);
}

/// A visitor's search. If a result turns out not to serve the request, the caller takes the next.
pub struct VisitorSearch<'a> {
    search: Search<'a>,
    rounds: usize,
    has_tried_head: bool,
    /// The way to fetch a range unless the file turns out to be large.
    range_mode: RangeMode,
    player: Option<Box<PlayerRequest>>,
}

impl<'a> VisitorSearch<'a> {
    /// Starts the search for `request`.
    pub fn new(fetcher: &'a Arc<Fetcher>, request: &'a Arc<SiteRequest>) -> Self {
        let player = PlayerRequest::follow(fetcher, request);
        Self {
            search: Search::new(fetcher, request),
            rounds: 0,
            has_tried_head: false,
            range_mode: (player.as_ref()).map_or(RangeMode::ByRule, |player| player.range_mode),
            player,
        }
    }

    /// Returns what the lookups have found instead of a usable response.
    pub fn miss(&self) -> &Miss {
        &self.search.miss
    }

    /// Returns the next result. After a few lookups, that is always [`Found::Pass`].
    ///
    /// # Errors
    ///
    /// The `rules` refuse the miss, or the fill fails, and no stale object may be served instead.
    pub async fn next(&mut self, rules: &mut impl MissRules) -> Result<Found, ServeError> {
        while self.rounds < ROUNDS_MAX {
            self.rounds += 1;
            if let Some(found) = self.look_up(rules).await? {
                self.follow_player(&found, rules);
                return Ok(found);
            }
        }
        self.search.miss.fwd = Fwd::UriMiss;
        Ok(Found::Pass)
    }

    /// Makes one lookup, and waits for the fill. Returns `None` if the lookup must be repeated.
    async fn look_up(&mut self, rules: &mut impl MissRules) -> Result<Option<Found>, ServeError> {
        let fetcher = self.search.fetcher;
        let request = self.search.request;
        if fetcher.needs_confirmation(request) {
            if request.cache_control.only_if_cached {
                return Err(ServeError::new(Kind::OnlyIfCached, ""));
            }
            return Ok(Some(Found::Unconfirmed));
        }
        if self.is_likely_personal() {
            return Ok(Some(Found::Pass));
        }
        let cache = &fetcher.services.cache;
        // No fill is registered for the whole object, so that no request waits for one that never starts.
        if self.prefers_slices()
            && cache.is_absent(request.object.key)
            && !request.is_in_passing_group(cache)
        {
            return Ok(Some(self.try_slices()));
        }
        let (role, stale) = match self.search.look_up().await {
            Lookup::Fresh(entry, permit) => {
                let delivery = DeliveryInfo::hit(permit, RequestOutcome::Hit);
                return Ok(Some(Found::Entry(entry, delivery)));
            }
            Lookup::Stale {
                entry,
                decision,
                role,
            } => match self.without_waiting(&entry, decision.permit()) {
                Some(found) => {
                    let may_renew =
                        matches!(found, Found::Entry(..)) && decision.permit().is_some();
                    self.give_up(role, entry, may_renew, rules);
                    return Ok(Some(found));
                }
                None => (role, Some(entry)),
            },
            // Another request may have found meanwhile that the object is cacheable.
            Lookup::Absent(filler) if self.miss().fwd != Fwd::Stale && self.prefers_slices() => {
                filler.retry_lookups();
                return Ok(Some(self.try_slices()));
            }
            Lookup::Absent(filler)
                if request.head.method == Method::HEAD && !self.has_tried_head =>
            {
                filler.retry_lookups();
                self.has_tried_head = true;
                let peers = &fetcher.services.upstream.peers;
                let has_holders = !peers.holders(request.object.key).is_empty();
                return Ok(Some(Found::Head { has_holders }));
            }
            Lookup::Absent(filler) => (FillRole::Fill(filler), None),
            Lookup::Filling(waiter) => (FillRole::Follow(waiter), None),
            Lookup::Pass | Lookup::Unsuitable(..) => return Ok(Some(Found::Pass)),
            Lookup::Unavailable => return Err(ServeError::new(Kind::OnlyIfCached, "")),
        };
        self.fill(role, stale, rules).await
    }

    /// Chooses the miss's range mode, and returns whether that is one with slices.
    fn prefers_slices(&mut self) -> bool {
        let search = &mut self.search;
        search.miss.range_mode = self.range_mode;
        let mode = search.fetcher.slicing_mode(search.request, &search.miss);
        search.miss.range_mode = mode.unwrap_or(self.range_mode);
        mode.is_some()
    }

    /// Returns [`Found::Slices`]. If the caller needs another result, slices have failed.
    fn try_slices(&mut self) -> Found {
        self.range_mode = RangeMode::Unsliced;
        Found::Slices
    }

    /// Checks whether the request has credentials, and nothing suggests that its response may be shared. It then starts no
    /// fill, so that nobody waits for it. If the response is cacheable after all, [`Pass`](crate::Pass) adopts it or
    /// marks its URL.
    fn is_likely_personal(&self) -> bool {
        let services = &self.search.fetcher.services;
        let request = self.search.request;
        let key = request.object.key;
        request.has_credentials()
            && !request.cache_control.only_if_cached
            && !request.rules.ttls.iter().any(|ttl| ttl.overrides)
            && services.cache.is_absent(key)
            && !services.cache.is_cacheable(key)
            && !services.upstream.peers.is_listed(key)
            && !request.is_for_file()
            // A relay would send neither a page that may be stored nor its files.
            && !Page::is_distant(self.search.fetcher, request)
    }

    /// Returns the result for a `stale` object, if the request does not wait for its revalidation. With a `permit`, the
    /// object may be served meanwhile.
    fn without_waiting(&mut self, stale: &Arc<Entry>, permit: Option<Permit>) -> Option<Found> {
        let fetcher = self.search.fetcher;
        let request = self.search.request;
        // A revalidation would change signed headers.
        if request.is_signed_selection() {
            self.search.miss.fwd = Fwd::Stale;
            return Some(Found::Pass);
        }
        if let Some(permit) = permit {
            let delivery = DeliveryInfo::hit(permit, RequestOutcome::Stale);
            return Some(Found::Entry(stale.clone(), delivery));
        }
        let error = fetcher.outage(request)?;
        let permit = request.fallback(stale, fetcher.services.now())?;
        let delivery = DeliveryInfo::stale_on_error(permit, &error, self.search.miss.fwd);
        Some(Found::Entry(stale.clone(), delivery))
    }

    /// Leaves the revalidation of `stale` to the background if the request `may_renew` it, or else to others.
    fn give_up(&self, role: FillRole, stale: Arc<Entry>, may_renew: bool, rules: &impl MissRules) {
        let request = self.search.request;
        // No part of the response to a request with `no-store` may be stored (RFC 9111 §5.2.1.5).
        let filler = match role {
            FillRole::Fill(filler) if may_renew && !request.cache_control.no_store => filler,
            role => return role.leave(),
        };
        if !rules.has_pending_checks() {
            return revalidate_in_background(self.search.fetcher, request, filler, stale);
        }
        // The origin gets the visitor's headers, so they must pass the checks for misses. There is at most one such task
        // for an object, because it holds the filler.
        let fetcher = self.search.fetcher.clone();
        let request = request.clone();
        let mut rules = rules.clone();
        tokio::spawn(async move {
            match rules.check().await {
                Ok(()) => revalidate_in_background(&fetcher, &request, filler, stale),
                Err(_) => filler.retry_lookups(),
            }
        });
    }

    /// Starts the fill or joins the running one. `stale` is the stored object, if any.
    async fn fill(
        &mut self,
        role: FillRole,
        stale: Option<Arc<Entry>>,
        rules: &mut impl MissRules,
    ) -> Result<Option<Found>, ServeError> {
        let search = &self.search;
        let leads = matches!(role, FillRole::Fill(_));
        if leads && let Err(error) = rules.admit().await {
            role.leave();
            let now_ms = search.fetcher.services.now();
            let fallback =
                |entry: Arc<Entry>| Some((search.request.fallback(&entry, now_ms)?, entry));
            let (permit, entry) = stale.and_then(fallback).ok_or(error)?;
            let delivery = DeliveryInfo::hit(permit, RequestOutcome::Stale);
            return Ok(Some(Found::Entry(entry, delivery)));
        }
        rules.record_forward(search.miss.fwd);
        if leads && let Some(player) = &mut self.player {
            player.record_miss();
        }
        search.fill_or_join(role, stale).await
    }

    /// Starts to fetch what a player needs after `found`. That counts as the request's miss.
    fn follow_player(&mut self, found: &Found, rules: &impl MissRules) {
        if let Found::Entry(entry, delivery) = found
            && let Some(player) = self.player.take()
        {
            let mut rules = rules.clone();
            let admit = async move { rules.admit().await.is_ok() };
            player.served(entry, delivery, admit).map(tokio::spawn);
        }
    }
}

/// Starts revalidating a `stale` entry that is served to `request` meanwhile.
fn revalidate_in_background(
    fetcher: &Arc<Fetcher>,
    request: &Arc<SiteRequest>,
    filler: Filler,
    stale: Arc<Entry>,
) {
    // The visitor does not wait for the revalidation, so it need not carry the visitor's range.
    let request = if request.head.headers.contains_key(header::RANGE) {
        let mut whole = request.for_whole(fetcher.services.now());
        whole.head.method = request.head.method.clone();
        &Arc::new(whole)
    } else {
        request
    };
    drop(Search::new(fetcher, request).begin_fill(filler, Some(stale)));
}
