//! The memory that work in progress may use besides the tier. Work that finds its share used up is done in a cheaper
//! way. The least that a transfer needs is a matter of its [admission](super::transfers).

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Minimum size of a share: enough for one job of any kind.
const SHARE_BYTES_MIN: u64 = 4 << 20;
/// Minimum size of a share for transfers: enough to keep a disk or a distant link busy.
const TRANSFER_BYTES_MIN: u64 = 16 << 20;
/// The part of the budget that connections and the allocator use, whatever the work.
const FIXED_BYTES: u64 = 32 << 20;

/// The shares of the memory budget. Clones use the same ones.
#[derive(Clone, Debug)]
pub struct Budget {
    /// For encoders of compressed copies that are cached.
    pub cached_encoders: Share,
    /// For encoders of single responses, which a slow client keeps for long.
    pub response_encoders: Share,
    /// For whole pieces from the cache that wait to be sent.
    pub readers: Share,
    /// For slices from upstream that wait to be sent.
    pub slices: Share,
    /// For pieces that a fill holds beyond its first, on their way to the disk or to its readers.
    pub fills: Share,
}

impl Budget {
    /// Divides `bytes`, less the fixed part, into shares.
    pub fn new(bytes: u64) -> Self {
        let bytes = bytes.saturating_sub(FIXED_BYTES);
        Self {
            cached_encoders: Share::new(bytes / 4),
            response_encoders: Share::new(bytes / 8),
            readers: Share::new(bytes / 8),
            slices: Share::new((bytes / 8).max(TRANSFER_BYTES_MIN)),
            fills: Share::new((bytes / 8).max(TRANSFER_BYTES_MIN)),
        }
    }
}

/// The memory for one kind of work.
#[derive(Clone, Debug)]
pub struct Share(Arc<Semaphore>);

/// A guard for memory from a [`Share`]. Dropping it returns the memory.
pub type Reservation = OwnedSemaphorePermit;

/// Enlarges `reservation` to `bytes`. Returns false if its share lacks the difference.
pub(crate) fn enlarge(reservation: &mut Reservation, bytes: u64) -> bool {
    let missing = bytes.saturating_sub(reservation.num_permits() as u64);
    let more = Share(reservation.semaphore().clone()).reserve(missing);
    more.map(|more| reservation.merge(more)).is_some()
}

impl Share {
    fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes.max(SHARE_BYTES_MIN)).unwrap_or(usize::MAX);
        Self(Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS))))
    }

    /// Reserves `bytes`, if that many are free.
    pub fn reserve(&self, bytes: u64) -> Option<Reservation> {
        let bytes = u32::try_from(bytes).ok()?;
        Arc::clone(&self.0).try_acquire_many_owned(bytes).ok()
    }
}
