//! The details of a cache miss, which the lookup gives to the fill or the pass that follows.

use std::sync::Arc;

use cache::{
    deliver::cache_status::Fwd,
    entry::Entry,
    sharing::{PassReason, Permit},
};

use super::{SiteRequest, peer_file::SharedPeerFile, slice::RangeMode, validity::Validators};

/// The reason why a request goes upstream, and what its lookup has found instead of a usable response.
#[derive(Clone)]
pub struct Miss {
    /// The reason for `Cache-Status`.
    pub fwd: Fwd,
    /// A stored response that is only for guests, or for another spelling of the URL.
    pub(crate) unsuitable: Option<(Arc<Entry>, PassReason)>,
    /// The validators of the stored version that a recent purge has invalidated.
    pub(crate) purged: Option<Box<Validators>>,
    /// How a range is fetched.
    pub(crate) range_mode: RangeMode,
    /// The place for the holders' copy that slices come from; `None` if the request cannot use slices of it.
    pub(crate) peer_file: Option<SharedPeerFile>,
}

impl Miss {
    /// Creates the miss of a request for which nothing was found.
    pub fn new(fwd: Fwd) -> Self {
        Self {
            fwd,
            unsuitable: None,
            purged: None,
            range_mode: RangeMode::ByRule,
            peer_file: None,
        }
    }

    /// Checks whether `request` has credentials, and guests may get another response from the cache.
    pub(crate) fn may_be_personalized(&self, request: &SiteRequest) -> bool {
        (self.unsuitable.is_some() || request.rules.has_site_ttl()) && request.has_credentials()
    }

    /// Returns the stored response that the request would have got without its credentials.
    pub(crate) fn guest_copy(&self) -> Option<&Arc<Entry>> {
        let (entry, reason) = self.unsuitable.as_ref()?;
        (*reason == PassReason::Credentials && entry.head.status.is_success()).then_some(entry)
    }

    /// Returns the response that guests get from the cache, if it may replace an error of the origin for `request`.
    pub fn guest_copy_on_error(
        &self,
        request: &SiteRequest,
        now_ms: u64,
    ) -> Option<(&Arc<Entry>, Permit)> {
        let entry = self.guest_copy()?;
        let permit = request.fallback(entry, now_ms)?;
        request.is_satisfied_by(entry).then_some((entry, permit))
    }
}
