//! A buffer pool for bytes that are read from disk, sent, and dropped. Buffers are reused at once, so they need no
//! zeroing and are already in the CPU caches.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use object::manifest::PIECE_BYTES;

/// The smallest buffer, and how many sizes there are, each twice the one before: none is more than half empty, so a
/// slow client holds at most twice the memory that it needs.
const SMALLEST: usize = 4 << 10;
const SIZES: usize = 6;
/// Spare buffers kept per size, 4 MiB in total: responses that are sent in one write need one per thread, others one
/// per response in flight.
const SPARE_MAX: usize = 16;
/// The record of a full piece has a size class of its own, with fewer spare buffers.
const PIECE_BUFFER_BYTES: usize = PIECE_BYTES + SMALLEST;
const PIECE_CLASS: usize = SIZES;
const SPARE_PIECES_MAX: usize = 4;

/// Spare buffers of each size. A clone-able handle.
#[derive(Clone, Default)]
pub(super) struct Buffers(Arc<[Mutex<Vec<Vec<u8>>>; SIZES + 1]>);

impl Buffers {
    /// Returns a buffer of `len` bytes filled by `read`; `None` if `read` returns false. Bytes that it does not write
    /// are left over from earlier use.
    pub(super) fn filled(&self, len: usize, read: impl FnOnce(&mut [u8]) -> bool) -> Option<Bytes> {
        let size = size_for(len);
        let (class, capacity) = match size {
            Some(class) => (Some(class), SMALLEST << class),
            None if len > PIECE_BYTES && len <= PIECE_BUFFER_BYTES => {
                (Some(PIECE_CLASS), PIECE_BUFFER_BYTES)
            }
            None => (None, len),
        };
        let spare = class.and_then(|class| self.spare(class).pop());
        let mut buffer = PooledBuffer {
            bytes: spare.unwrap_or_else(|| vec![0; capacity]),
            len,
            pool: class.map(|class| (self.clone(), class)),
        };
        read(&mut buffer.bytes[..len]).then(|| Bytes::from_owner(buffer))
    }

    fn spare(&self, class: usize) -> MutexGuard<'_, Vec<Vec<u8>>> {
        crate::locked(&self.0[class])
    }
}

runtime::debug_by_name!(Buffers);

/// Returns the smallest size class that holds `len` bytes.
fn size_for(len: usize) -> Option<usize> {
    (0..SIZES).find(|class| len <= SMALLEST << class)
}

/// A buffer in use; returns to the pool when it is dropped.
struct PooledBuffer {
    bytes: Vec<u8>,
    len: usize,
    pool: Option<(Buffers, usize)>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        if let Some((pool, class)) = self.pool.take() {
            let mut spare = pool.spare(class);
            let spare_max = if class == PIECE_CLASS {
                SPARE_PIECES_MAX
            } else {
                SPARE_MAX
            };
            if spare.len() < spare_max {
                spare.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_after_its_last_reader_drops_it() {
        let buffers = Buffers::default();
        let fill = |len, with| {
            let read = |bytes: &mut [u8]| {
                bytes.fill(with);
                true
            };
            buffers.filled(len, read).unwrap()
        };
        let first = fill(5000, 1);
        let second = fill(6000, 2);
        let kept = first.slice(10..20);
        let at = second.as_ptr();
        drop((first, second));
        assert_eq!(kept, [1; 10][..], "a buffer in use is not reused");
        let third = fill(8192, 3);
        assert_eq!((third.as_ptr(), third.len()), (at, 8192));
        assert_eq!(
            fill(1 << 20, 4).len(),
            1 << 20,
            "larger than any size class"
        );
        assert!(buffers.filled(10, |_| false).is_none());
    }

    #[test]
    fn spare_buffers_are_bounded() {
        let buffers = Buffers::default();
        let all: Vec<_> = (0..100).map(|_| buffers.filled(1, |_| true)).collect();
        drop(all);
        assert_eq!(buffers.spare(0).len(), SPARE_MAX);
    }
}
