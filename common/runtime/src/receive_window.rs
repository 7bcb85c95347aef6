//! The flow-control windows of HTTP/2 streams. No I/O.
//!
//! The sender fills the whole window of a stream whose reader has paused, and distance needs a large window for speed.
//! So each stream starts with a small one. It grows while the reader keeps up, out of a budget for all streams.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

/// The window that a stream starts with: 20 Mbit/s over 100 ms.
pub const WINDOW_MIN: u32 = 256 << 10;
/// The largest window: more than Linux lets a TCP connection have in flight by default.
pub const WINDOW_MAX: u32 = 8 << 20;
/// The window of a connection. It is the largest possible, so that streams that are not being read do not block others.
pub const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// A window limits the speed only if it is used up within a round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// A window grows by this factor at most, and by this part of the free budget at most.
const GROWTH_MAX: usize = 4;
const BUDGET_PARTS: usize = 4;

/// The memory by which windows may grow. Clones share it. The default is none.
#[derive(Clone, Debug, Default)]
pub struct WindowBudget(Arc<AtomicUsize>);

impl WindowBudget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    /// Returns the window of a new stream that has this `initial` size.
    pub fn window(&self, initial: u32) -> ReceiveWindow {
        ReceiveWindow {
            budget: self.clone(),
            initial: initial as usize,
            extra: 0,
            to_withhold: 0,
            sample: None,
            read_without_waiting: 0,
        }
    }

    fn take_up_to(&self, bytes: usize) -> usize {
        let share = |free: usize| bytes.min(free / BUDGET_PARTS);
        let before = (self.0).fetch_update(Relaxed, Relaxed, |free| Some(free - share(free)));
        before.map_or(0, share)
    }
}

/// The window of one stream. Dropping it returns its growth to the budget.
#[derive(Debug)]
pub struct ReceiveWindow {
    budget: WindowBudget,
    initial: usize,
    extra: usize,
    /// The part of `extra` that is being given up.
    to_withhold: usize,
    /// The start of the current measurement, and the bytes read since.
    sample: Option<(Instant, usize)>,
    read_without_waiting: usize,
}

impl ReceiveWindow {
    /// Records that the reader has taken `bytes`. Returns the capacity to release, which is less while the window
    /// shrinks: it halves if the reader has not had to wait for two windows.
    pub fn record_read(&mut self, bytes: usize, now: impl FnOnce() -> Instant) -> usize {
        self.record_released(bytes, now);
        self.read_without_waiting += bytes;
        if self.read_without_waiting > 2 * self.size() {
            self.read_without_waiting = 0;
            self.to_withhold = self.extra.min(self.size() / 2);
        }
        let withheld = bytes.min(self.to_withhold);
        if withheld > 0 {
            self.to_withhold -= withheld;
            self.extra -= withheld;
            self.budget.0.fetch_add(withheld, Relaxed);
        }
        bytes - withheld
    }

    /// Records that the reader has taken `bytes`, and that their capacity is already released.
    pub fn record_released(&mut self, bytes: usize, now: impl FnOnce() -> Instant) {
        self.sample.get_or_insert_with(|| (now(), 0)).1 += bytes;
    }

    /// Records that the reader has to wait. Returns the capacity by which the window grows.
    pub fn record_wait(&mut self, now: impl FnOnce() -> Instant) -> usize {
        self.read_without_waiting = 0;
        self.to_withhold = 0;
        let size = self.size();
        let Some((since, bytes)) = self.sample else {
            return 0;
        };
        if now() - since > ROUND_TRIP_MAX {
            self.sample = None;
            return 0;
        }
        if bytes < size / 2 {
            return 0;
        }
        self.sample = None;
        let wanted = (GROWTH_MAX * size).min(WINDOW_MAX as usize);
        let growth = self.budget.take_up_to(wanted.saturating_sub(size));
        self.extra += growth;
        growth
    }

    fn size(&self) -> usize {
        self.initial + self.extra
    }
}

impl Drop for ReceiveWindow {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.extra, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a whole window in `time`, and then waits.
    fn read_window(window: &mut ReceiveWindow, time: Duration) {
        let start = Instant::now();
        window.record_read(window.size(), || start);
        window.record_wait(|| start + time);
    }

    #[test]
    fn a_window_grows_only_while_it_limits_the_reader() {
        let mut window = WindowBudget::new(1 << 30).window(WINDOW_MIN);
        read_window(&mut window, 2 * ROUND_TRIP_MAX);
        assert_eq!(window.size(), 256 << 10);
        for expected in [1 << 20, 4 << 20, 8 << 20, 8 << 20] {
            read_window(&mut window, ROUND_TRIP_MAX / 2);
            assert_eq!(window.size(), expected);
        }
        let released = (0..1_000).map(|_| window.record_read(64 << 10, Instant::now));
        let withheld = (64_000 << 10) - released.sum::<usize>();
        assert_eq!(withheld, (WINDOW_MAX - WINDOW_MIN) as usize);
        assert_eq!(window.size(), 256 << 10);
    }

    #[test]
    fn all_windows_together_grow_by_the_budget_and_return_it() {
        let budget = WindowBudget::new(16 << 20);
        let mut windows = Vec::from_iter((0..150).map(|_| budget.window(WINDOW_MIN)));
        for window in &mut windows {
            (0..5).for_each(|_| read_window(window, Duration::ZERO));
        }
        let extra: usize = windows.iter().map(|window| window.extra).sum();
        assert!((15 << 20..=16 << 20).contains(&extra), "{extra}");
        drop(windows);
        assert_eq!(budget.0.load(Relaxed), 16 << 20);
    }
}
