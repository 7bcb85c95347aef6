//! Requests for [`confirmed`] bodies.

use std::sync::Arc;

use cache::policy::{CacheControl, confirmed, version::Version};

use super::SiteRequest;

impl SiteRequest {
    /// Returns the request for the whole body of `version`, which the origin has confirmed for this request.
    pub(crate) fn for_version(&self, version: Version, now_ms: u64) -> Self {
        let mut request = self.for_whole(now_ms);
        request.select_version(version);
        request
    }

    /// Turns this request into one for the body of `version`.
    pub(crate) fn select_version(&mut self, version: Version) {
        self.object.key = confirmed::key(self.object.key, version);
        self.rules = Arc::new(confirmed::rules(&self.rules, version));
        self.cache_control = CacheControl::default();
    }
}
