//! The search for what can serve a request: a cache lookup, and the fill that the request then starts or joins.
//! Visitors, other nodes and prefetches share it, and each has its own policy between the two: a visitor may get a stale
//! object at once, a node must not wait for a fill that may wait for it, and a prefetch yields to all other work.
//!
//! The result passes through three types. The cache returns a [`Lookup`], a fill gives its waiters an
//! [`FillOutcome`](cache::FillOutcome), and the caller gets a [`Found`].

pub(crate) mod delivery;
mod shared;
mod slice_from_whole;
mod waiting;

use std::sync::{Arc, OnceLock};

use cache::{
    FillRole, Filler, Lookup, LookupRequest, PurgeCheck, Validity,
    deliver::cache_status::Fwd,
    entry::Entry,
    policy::{CacheControl, ValidationReason},
    sharing::{Decision, PassReason, Recipient},
    tiers::versions::VersionOrder,
};
use http::header;

use self::delivery::DeliveryInfo;
use crate::{
    fetcher::{Fetcher, origin_request::UpstreamResponse},
    request::{SiteRequest, miss::Miss, validity::Validators},
};

/// Maximum number of rounds of each lookup loop. A request starts over if the entry or fill it found does not suit it.
pub(crate) const ROUNDS_MAX: usize = 4;

/// The way to serve a request.
pub enum Found {
    /// An entry, complete or growing.
    Entry(Arc<Entry>, DeliveryInfo),
    /// An entry that the request must revalidate by itself.
    Unvalidated(Arc<Entry>),
    /// A response of the origin for this request only.
    Private(Box<UpstreamResponse>),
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
    Pass,
    /// The running fill may be waiting for the node that has sent the request, which must try its next source.
    Crossed,
}

/// The lookups and fills of one request.
pub(crate) struct Search<'a> {
    pub(crate) fetcher: &'a Arc<Fetcher>,
    pub(crate) request: &'a Arc<SiteRequest>,
    /// The details of the cache miss, from the lookups so far.
    pub(crate) miss: Miss,
}

impl<'a> Search<'a> {
    pub(crate) fn new(fetcher: &'a Arc<Fetcher>, request: &'a Arc<SiteRequest>) -> Self {
        let is_part =
            request.object.slice.is_some() || request.head.headers.contains_key(header::RANGE);
        let miss = Miss {
            peer_file: is_part.then(Arc::default),
            ..Miss::new(Fwd::UriMiss)
        };
        Self {
            fetcher,
            request,
            miss,
        }
    }

    /// Looks up the request's object. A stored response that is not for this request counts as absent, or makes the
    /// request pass.
    pub(crate) async fn look_up(&mut self) -> Lookup {
        let request = &**self.request;
        let cache = &self.fetcher.services.cache;
        self.miss.fwd = Fwd::UriMiss;
        let passes = || request.is_in_passing_group(cache);
        let skips_fill = || passes() && !request.may_be_public_file(cache);
        // This spares a private response the fill that the lookup would start.
        if skips_fill()
            && cache.is_absent(request.object.key)
            && !request.cache_control.only_if_cached
        {
            return Lookup::Pass;
        }
        match self.look_up_usable().await {
            Lookup::Unsuitable(_, PassReason::Authorization) => {
                self.miss.fwd = Fwd::Request;
                Lookup::Pass
            }
            Lookup::Unsuitable(entry, reason) => {
                self.miss.unsuitable = Some((entry, reason));
                Lookup::Pass
            }
            Lookup::Stale {
                entry,
                decision,
                role,
            } => self.stale(entry, decision, role),
            Lookup::Filling(_) if passes() || request.is_unshared_reload(cache) => Lookup::Pass,
            Lookup::Absent(filler) if skips_fill() => {
                filler.retry_lookups();
                Lookup::Pass
            }
            Lookup::Absent(filler) if filler.varies() => {
                self.miss.fwd = Fwd::VaryMiss;
                Lookup::Absent(filler)
            }
            found => found,
        }
    }

    /// Repeats the cache's lookup while it finds an entry that has to be dropped.
    async fn look_up_usable(&mut self) -> Lookup {
        let request = &**self.request;
        let cache = &self.fetcher.services.cache;
        let recipient = request.recipient();
        let purge_check = RecordingCheck {
            request,
            purged: OnceLock::new(),
        };
        let query = LookupRequest {
            key: request.object.key,
            recipient: &recipient,
            purge_check: &purge_check,
            now_ms: request.validity.now_ms,
        };
        let mut usable = Lookup::Pass;
        for _ in 0..ROUNDS_MAX {
            match cache.lookup(query).await {
                Lookup::Fresh(entry, _) if self.drop_if_unusable(&entry).await => {}
                Lookup::Fresh(entry, _)
                    if request.url().is_outdated(cache, &entry)
                        || !request.is_satisfied_by(&entry) =>
                {
                    Box::pin(cache.forget(entry.key)).await;
                }
                Lookup::Stale { entry, role, .. } if self.drop_if_unusable(&entry).await => {
                    role.leave()
                }
                found => {
                    usable = found;
                    break;
                }
            }
        }
        if let Some(purged) = purge_check.purged.into_inner() {
            self.miss.purged = Some(purged);
        }
        usable
    }

    /// Applies the cache's `decision` about a stale `entry`.
    fn stale(&mut self, entry: Arc<Entry>, mut decision: Decision, role: FillRole) -> Lookup {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        let passes = match decision {
            Decision::Serve(_) => false,
            Decision::Revalidate(_) => {
                matches!(role, FillRole::Follow(_)) && request.is_unshared_reload(cache)
            }
            Decision::Pass(reason) => {
                self.miss.unsuitable = Some((entry.clone(), reason));
                request.is_authorized() || request.is_in_passing_group(cache)
            }
        };
        self.miss.fwd = match decision {
            _ if passes && !request.is_authorized() => Fwd::UriMiss,
            Decision::Revalidate(ValidationReason::Request) if !passes => Fwd::Request,
            _ => Fwd::Stale,
        };
        if passes {
            role.leave();
            return Lookup::Pass;
        }
        if decision.permit().is_some() && request.url().is_outdated(cache, &entry) {
            decision = Decision::Revalidate(ValidationReason::Stale);
        }
        match (decision, role) {
            // The entry is not revalidated for this request, but the new response may replace it.
            (Decision::Pass(_), FillRole::Fill(filler)) => Lookup::Absent(filler),
            (Decision::Pass(_), FillRole::Follow(waiter)) => Lookup::Filling(waiter),
            (decision, role) => Lookup::Stale {
                entry,
                decision,
                role,
            },
        }
    }

    /// Drops a stored `entry` whose body is gone, or that is a slice of an earlier version. Returns whether it did.
    async fn drop_if_unusable(&self, entry: &Entry) -> bool {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        if cache.has_lost_pieces(entry) {
            Box::pin(cache.forget(entry.key)).await;
            return true;
        }
        request.object.slice.is_some() && !Box::pin(self.adopt_version(entry)).await
    }

    /// Makes the version of `entry` the current one of its file. Returns false, and drops the entry, if it is an earlier one.
    async fn adopt_version(&self, entry: &Entry) -> bool {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        let whole = request.object_key();
        let order = cache.adopt_version(whole, &entry.head).await;
        match order {
            VersionOrder::Older => cache.forget(entry.key).await,
            VersionOrder::Newer if request.object.slice.is_some() => cache.forget(whole).await,
            VersionOrder::Newer | VersionOrder::Same => {}
        }
        order != VersionOrder::Older
    }

    /// Claims the right to store a response that was fetched without a lookup. Returns `None` if the object is already
    /// stored or being fetched.
    pub(crate) async fn claim(&self) -> Option<Filler> {
        let request = &**self.request;
        let recipient = Recipient {
            cache_control: &CacheControl::default(),
            ..request.recipient()
        };
        let query = LookupRequest {
            key: request.object.key,
            recipient: &recipient,
            purge_check: request,
            now_ms: request.validity.now_ms,
        };
        match self.fetcher.services.cache.lookup(query).await {
            Lookup::Absent(filler) => Some(filler),
            Lookup::Stale { role, .. } => {
                role.leave();
                None
            }
            _ => None,
        }
    }
}

/// The purge check of a request, which also records the stored version that a recent purge has invalidated.
struct RecordingCheck<'a> {
    request: &'a SiteRequest,
    purged: OnceLock<Box<Validators>>,
}

impl PurgeCheck for RecordingCheck<'_> {
    fn validity(&self, entry: &Entry) -> Validity {
        let request = self.request;
        let headers = &entry.head.headers;
        let validity = request.validity(entry);
        if validity == Validity::Gone
            && (request.validity.purges).is_just_purged(request.url().named(), headers)
        {
            self.purged
                .get_or_init(|| Box::new(Validators::of(headers)));
        }
        validity
    }
}
