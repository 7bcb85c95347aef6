//! The queue in which fills wait for memory.
//!
//! The memory may be held by fills whose sources are slow, or wait for this node in turn. So the first fill in the queue
//! continues without a reservation after a short time. A used-up share thus limits the rate of fills, and never stops them.

use std::{sync::Arc, time::Duration};

use cluster::object::manifest::PIECE_BYTES;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// How long the first fill in the queue waits for each piece of memory, if a reader is waiting for it.
const AWAITED_WAIT_MAX: Duration = Duration::from_millis(50);
/// The same for a fill that is ahead of its readers.
const BACKGROUND_WAIT_MAX: Duration = Duration::from_millis(250);

/// The share of the memory budget for fills. Clones use the same one.
#[derive(Clone, Debug)]
pub struct FillQueue {
    share: Arc<Semaphore>,
    awaited: Arc<Semaphore>,
    background: Arc<Semaphore>,
}

impl FillQueue {
    pub(super) fn new(share: Arc<Semaphore>) -> Self {
        Self {
            share,
            awaited: Arc::new(Semaphore::new(1)),
            background: Arc::new(Semaphore::new(1)),
        }
    }

    /// Waits until a fill may use `bytes`. It overtakes background fills once `awaited` has completed.
    pub async fn admit(
        &self,
        bytes: u64,
        awaited: impl Future<Output = ()>,
    ) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).ok()?;
        if let Ok(reservation) = self.share.clone().try_acquire_many_owned(bytes) {
            return Some(reservation);
        }
        tokio::select! {
            biased;
            () = awaited => self.wait(&self.awaited, bytes, AWAITED_WAIT_MAX).await,
            reservation = self.wait(&self.background, bytes, BACKGROUND_WAIT_MAX) => reservation,
        }
    }

    async fn wait(
        &self,
        queue: &Semaphore,
        bytes: u32,
        per_piece: Duration,
    ) -> Option<OwnedSemaphorePermit> {
        let _first = queue.acquire().await.ok()?;
        let wait_max = per_piece.mul_f64(f64::from(bytes) / PIECE_BYTES as f64);
        timeout(wait_max, self.share.clone().acquire_many_owned(bytes))
            .await
            .ok()?
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_used_up_share_slows_fills_down_and_awaited_ones_go_first() {
        let fills = FillQueue::new(Arc::new(Semaphore::new(16 << 20)));
        let all = fills.admit(16 << 20, pending()).await.unwrap();
        let start = Instant::now();
        let background = join_all((0..4).map(|_| fills.admit(1 << 20, pending())));
        let awaited = async {
            fills.admit(1 << 20, ready(())).await;
            start.elapsed()
        };
        assert_eq!(tokio::join!(background, awaited).1, AWAITED_WAIT_MAX);
        assert_eq!(start.elapsed(), 4 * BACKGROUND_WAIT_MAX);
        drop(all);
        assert!(fills.admit(1 << 20, pending()).await.is_some());
    }
}
