//! Detection of a stalled disk. Other nodes are better off fetching elsewhere than waiting for it, so disk reads on
//! their behalf have a short timeout. Once a read has timed out, later ones hardly wait at all.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt as _;
use object::key::Key;
use runtime::timer::timeout_excluding_stalls;
use tokio::time::Instant;
use wire::timeouts;

use super::{Cache, CacheState};
use crate::{entry::Body, locked, memory::Item};

/// Timeout of a disk read while the disk is known to be stalled.
const STALLED_READ_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval at which one read gets the full timeout, to probe whether the disk is still stalled.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether the disk is stalled. Pure.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    /// The time at which the disk was last found stalled or probed; `None` if it is not stalled.
    stalled_at: Option<Instant>,
}

impl StallDetector {
    /// Returns the timeout of the next read, unless that read is a probe.
    fn timeout(&self) -> Duration {
        match self.stalled_at {
            None => timeouts::DISK_LOOKUP.get(),
            Some(_) => STALLED_READ_TIMEOUT,
        }
    }

    /// Returns the timeout of a read that begins `now`.
    fn begin(&mut self, now: Instant) -> Duration {
        match self.stalled_at {
            Some(at) if now >= at + PROBE_INTERVAL => {
                self.stalled_at = Some(now);
                timeouts::DISK_LOOKUP.get()
            }
            _ => self.timeout(),
        }
    }

    /// Records whether a read with the timeout `limit` finished in time.
    fn end(&mut self, limit: Duration, in_time: bool, now: Instant) {
        if limit == timeouts::DISK_LOOKUP.get() {
            self.stalled_at = (!in_time).then_some(now);
        }
    }
}

impl Cache {
    /// Returns the current timeout for disk reads made on behalf of other nodes.
    pub fn read_timeout(&self) -> Duration {
        locked(&self.shared.stalls).timeout()
    }

    /// Runs the disk read `read` for another node, with a timeout; `None` if the disk is stalled.
    pub async fn read_with_timeout<T>(&self, read: impl Future<Output = T>) -> Option<T> {
        let mut read = pin!(read);
        // A result from memory says nothing about the disk.
        if let Some(found) = read.as_mut().now_or_never() {
            return Some(found);
        }
        let stalls = &self.shared.stalls;
        let limit = locked(stalls).begin(Instant::now());
        let found = timeout_excluding_stalls(limit, read).await;
        locked(stalls).end(limit, found.is_some(), Instant::now());
        found
    }

    /// Checks whether the object under `key`, if any, can be read in time. Call only when a response is slow: this may
    /// cost a disk read.
    pub async fn is_readable(&self, key: Key) -> bool {
        let CacheState { memory, store, .. } = &*self.shared;
        let is_here = match memory.peek(key) {
            Some(Item::Entry(entry)) => !matches!(entry.body, Body::DiskBacked(_)),
            Some(Item::Variants(_)) => true,
            None => !store.contains(key),
        };
        // Check only that the read finishes in time; the cache lookup decides whether the object is usable.
        is_here
            || self
                .read_with_timeout(store.holder(key).read_object(key, Some))
                .await
                .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ_TIMEOUT: Duration = Duration::from_millis(250);

    #[test]
    fn stalled_disk_is_probed_once_a_second() {
        let now = Instant::now();
        let mut stalls = StallDetector::default();
        // Every read that began before the stall was detected gets the full timeout.
        let timeouts = [0; 3].map(|_| stalls.begin(now));
        assert_eq!(timeouts, [READ_TIMEOUT; 3]);
        stalls.end(READ_TIMEOUT, false, now);
        for second in 1..4 {
            let then = now + PROBE_INTERVAL * second;
            let timeouts = [0; 3].map(|_| stalls.begin(then));
            assert_eq!(
                timeouts,
                [READ_TIMEOUT, STALLED_READ_TIMEOUT, STALLED_READ_TIMEOUT]
            );
            // A fast read during a stall is assumed to come from the page cache, so the disk still counts as stalled.
            stalls.end(STALLED_READ_TIMEOUT, true, then);
            assert_eq!(stalls.timeout(), STALLED_READ_TIMEOUT);
        }
        stalls.end(READ_TIMEOUT, true, now + PROBE_INTERVAL * 4);
        assert_eq!(stalls.timeout(), READ_TIMEOUT);
    }
}
