//! Requests for [`confirmed`] bodies.

use std::sync::{Arc, atomic::Ordering};

use cache::policy::{CacheControl, confirmed, version::Version};

use super::SiteRequest;

impl SiteRequest {
    /// Returns the request for the whole body of `version`, which the origin has confirmed for this request.
    pub(crate) fn for_version(&self, version: Version, now_ms: u64) -> Self {
        let mut request = self.for_whole(now_ms);
        request.select_version(version);
        // The visitor's own request has been through these steps.
        let progress = &request.progress;
        for step in [
            &progress.is_checked_miss,
            &progress.is_counted_miss,
            &progress.has_prepared_page,
        ] {
            step.store(true, Ordering::Relaxed);
        }
        request
    }

    /// Turns this request into one for the body of `version`.
    pub(crate) fn select_version(&mut self, version: Version) {
        self.object.key = confirmed::key(self.object.key, version);
        self.rules = Arc::new(confirmed::rules(&self.rules, version));
        self.cache_control = CacheControl::default();
    }
}
