//! Prefetching: a control plane sends a batch of URLs to the peer listener, and gets the result of each as soon as it
//! is known. The control plane keeps the state of a batch, and sends URLs without a result again; objects that were
//! stored meanwhile are then found in the cache.
//!
//! Fetches for clients have priority ([`Prefetcher::warm`]).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use fetch::{PrefetchError, Prefetcher, RetryAdvice};
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use metrics::Metrics;
use object::key::Key;
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::debug;
use wire::{WARM_IDLE_TIMEOUT_S, WarmBatch, WarmResult, WarmSource, WarmStep};

/// Maximum number of concurrent prefetches: enough for small files from an origin 100 ms away, and few compared with
/// the fills that clients may cause.
const FETCHES_MAX: usize = 8;
/// Maximum number of queued offers; further ones are refused.
const OFFERS_MAX: usize = 64;
/// Attempts before a URL counts as failed.
const TRIES_MAX: u32 = 3;
/// Delay before a retry; doubles with each failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Attempts while this node is busy, with [`BUSY_PAUSE`] between them: ten minutes. Then the URL fails, so that it does
/// not block the rest of the batch.
const BUSY_TRIES_MAX: u32 = 600;
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// Keep-alive interval within a response; the control plane's timeout is three times as long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(WARM_IDLE_TIMEOUT_S / 3);

/// The prefetch runner. A cloneable handle.
#[derive(Clone)]
pub(crate) struct Warmer {
    prefetcher: Prefetcher,
    slots: Arc<Semaphore>,
    offers: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

impl Warmer {
    /// Creates a runner that fetches through `prefetcher`.
    pub(crate) fn new(prefetcher: Prefetcher, metrics: Arc<Metrics>) -> Self {
        let slots = Arc::new(Semaphore::new(FETCHES_MAX));
        Self {
            prefetcher,
            slots,
            offers: Arc::new(Semaphore::new(OFFERS_MAX)),
            metrics,
        }
    }

    /// Fetches the URLs of `batch` while the returned stream is read. The stream has one line per result, in order of
    /// completion. Once it is dropped, no further fetch starts.
    pub(crate) fn batch(&self, batch: WarmBatch) -> BoxStream<'static, Bytes> {
        let warmer = self.clone();
        let site = Arc::<str>::from(batch.site);
        let steps = stream::iter(batch.urls.into_iter().enumerate())
            .map(move |(url, text)| {
                let warmer = warmer.clone();
                let site = site.clone();
                async move {
                    let result = warmer.fetch_and_count(&site, &text).await;
                    WarmStep { url, result }
                }
            })
            .buffer_unordered(FETCHES_MAX)
            .boxed();
        let next = |mut steps: BoxStream<'static, WarmStep>| async move {
            let line = match timeout(KEEP_ALIVE_INTERVAL, steps.next()).await {
                Ok(step) => line(&step?),
                Err(_) => Bytes::from_static(b"\n"),
            };
            Some((line, steps))
        };
        stream::unfold(steps, next).boxed()
    }

    /// Accepts a peer's offer unless too many are queued. Returns whether it was accepted.
    pub(crate) fn accept_offer(&self, key: Key, site: &str, url: String) -> bool {
        let Ok(slot) = self.offers.clone().try_acquire_owned() else {
            return false;
        };
        let warmer = self.clone();
        let site = site.to_owned();
        runtime::spawn(async move {
            let Ok(_fetching) = warmer.slots.acquire().await else {
                return;
            };
            match warmer.prefetcher.warm(&site, &url, Some(key)).await {
                Ok((from, _)) => warmer.metrics.warmed(from.label()),
                Err(error) => debug!(url, %error, "cannot fetch an offered object"),
            }
            drop(slot);
        });
        true
    }

    /// Fetches one URL, and counts and returns the result.
    async fn fetch_and_count(&self, site: &str, url: &str) -> WarmResult {
        match self.fetch(site, url).await {
            Ok((from, bytes)) => {
                self.metrics.warmed(from.label());
                WarmResult::Held { from, bytes }
            }
            Err(PrefetchError { reason, .. }) => {
                self.metrics.warmed("failed");
                WarmResult::Failed { reason }
            }
        }
    }

    async fn fetch(&self, site: &str, url: &str) -> Result<(WarmSource, u64), PrefetchError> {
        let mut failures = 0;
        let mut waits = 0;
        loop {
            let slot = self.slots.acquire().await;
            // Boxed, because `FETCHES_MAX` of these futures are polled together.
            let error = match Box::pin(self.prefetcher.warm(site, url, None)).await {
                Ok(warmed) => return Ok(warmed),
                Err(error) => error,
            };
            drop(slot);
            match error.retry {
                RetryAdvice::Later if failures + 1 < TRIES_MAX => {
                    sleep(RETRY_PAUSE * (1 << failures)).await;
                    failures += 1;
                }
                RetryAdvice::WhenIdle if waits < BUSY_TRIES_MAX => {
                    sleep(BUSY_PAUSE).await;
                    waits += 1;
                }
                RetryAdvice::Never | RetryAdvice::Later | RetryAdvice::WhenIdle => {
                    return Err(error);
                }
            }
        }
    }
}

fn line(step: &WarmStep) -> Bytes {
    let mut line = serde_json::to_vec(step).expect("plain data with text keys");
    line.push(b'\n');
    line.into()
}
