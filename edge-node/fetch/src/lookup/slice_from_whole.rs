//! Slices that are cut from the whole object, complete or growing, instead of being fetched.

use std::sync::Arc;

use bytes::BytesMut;
use cache::{
    entry::{Body, Entry},
    policy::validator,
};
use futures_util::TryStreamExt as _;
use http::StatusCode;
use metrics::RequestOutcome;
use object::manifest::PIECE_BYTES;
use tokio::time::{Duration, timeout};

use super::{Search, delivery::DeliveryInfo};
use crate::request::slice::{AHEAD_MAX, bytes_of, head_of};

/// How long a slice waits for the fill of the whole object, before it is fetched by itself.
const WAIT_MAX: Duration = Duration::from_secs(5);

impl Search<'_> {
    /// Returns the requested slice, if the whole object has its bytes or is about to get them.
    pub(super) async fn slice_from_whole(&self) -> Option<(Arc<Entry>, DeliveryInfo)> {
        let request = self.request;
        let cache = &self.fetcher.services.cache;
        let slice = request
            .object
            .slice
            .filter(|_| cache.is_absent(request.object.key))?;
        let (whole, arrived) = match cache.growing_entry(slice.whole) {
            Some((entry, growing)) => (entry, growing.length()),
            None => (
                cache.stored(slice.whole, &request.head.headers).await?,
                u64::MAX,
            ),
        };
        let length = whole.length()?;
        let bytes = bytes_of(slice.piece, length);
        // Another node needs a signature, which only the node that has fetched the object can give.
        let is_usable = (request.requester.node.is_none()
            || whole.head.fetched_by == self.fetcher.services.me)
            && whole.head.status == StatusCode::OK
            && whole.head.part.is_none()
            && validator::range_condition(&whole.head.headers).is_some()
            && !request.site.takedowns.has_hashes()
            && !request.url().is_outdated(cache, &whole)
            && !bytes.is_empty()
            && bytes.start.saturating_sub(arrived) <= (AHEAD_MAX * PIECE_BYTES) as u64;
        let now_ms = self.fetcher.services.now();
        if !is_usable || !request.is_hit(&whole, now_ms) {
            return None;
        }
        let permit = request
            .decide_joined(&whole, &request.cache_control, now_ms)
            .fresh()?;
        let reading = whole
            .open(bytes, cache)
            .ok()?
            .into_stream()
            .try_collect::<BytesMut>();
        let body = timeout(WAIT_MAX, reading).await.ok()?.ok()?.freeze();
        let head = head_of(whole.head.clone(), slice.piece, length);
        let outcome = if arrived < length {
            RequestOutcome::Collapsed
        } else {
            RequestOutcome::Hit
        };
        let entry = Entry::new(
            request.object.key,
            0,
            head,
            Body::Whole(body),
            whole.from.clone(),
        );
        Some((Arc::new(entry), DeliveryInfo::hit(permit, outcome)))
    }
}
