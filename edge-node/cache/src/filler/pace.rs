//! The pace of a film's fill. No I/O.
//!
//! A fill at full speed fills the queue of the slowest link, and a viewer who seeks then waits behind it. So a fill that
//! is far ahead of its readers slows down to half the speed that it had until then.

use std::time::Duration;

use http::{HeaderMap, header};
use tokio::time::Instant;

/// A fill slows down when it is this far ahead of its first reader.
const LEAD_BYTES_MAX: u64 = 8 << 20;
/// Maximum time for a piece. A source that was slow at the start may have recovered.
const PIECE_TIME_MAX: Duration = Duration::from_millis(500);

/// The progress of one fill.
pub(super) struct Pace {
    last_piece_at: Instant,
    /// The pieces before the first pause, and their time.
    measured: (u32, Duration),
    has_paused: bool,
}

impl Pace {
    /// Returns the pace of a body with these headers, if it is video or audio.
    pub(super) fn of(headers: &HeaderMap, now: Instant) -> Option<Self> {
        let media_type = headers.get(header::CONTENT_TYPE)?.as_bytes();
        (media_type.starts_with(b"video/") || media_type.starts_with(b"audio/")).then_some(Self {
            last_piece_at: now,
            measured: (0, Duration::ZERO),
            has_paused: false,
        })
    }

    /// Records a complete piece that ends `lead` bytes after the first reader. Returns when the next may begin.
    pub(super) fn after_piece(&mut self, lead: u64, now: Instant) -> Instant {
        let (pieces, time) = &mut self.measured;
        if !self.has_paused {
            *pieces += 1;
            *time += now - self.last_piece_at;
        }
        self.last_piece_at = if lead > LEAD_BYTES_MAX {
            self.has_paused = true;
            now.max(self.last_piece_at + (*time * 2 / *pieces).min(PIECE_TIME_MAX))
        } else {
            now
        };
        self.last_piece_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fill_takes_twice_as_long_while_it_is_far_ahead() {
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, "video/mp4".parse().unwrap())]);
        let mut now = Instant::now();
        let mut pace = Pace::of(&headers, now).unwrap();
        for (lead_mib, expected_ms) in [(1, 30), (8, 30), (9, 60), (10, 60), (3, 30), (9, 60)] {
            let next = pace.after_piece(lead_mib << 20, now + Duration::from_millis(30));
            assert_eq!((next - now).as_millis(), expected_ms, "{lead_mib}");
            now = next;
        }
        assert!(Pace::of(&HeaderMap::new(), now).is_none());
    }
}
