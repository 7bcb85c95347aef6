//! A token bucket that refills with time, and may be overdrawn. No I/O; the time is an argument.

use tokio::time::Instant;

/// A token bucket. The caller decides what a token is, and whether it may take more than there are.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    per_second: f64,
    capacity: f64,
    /// The tokens left; negative while the bucket is overdrawn.
    pub tokens: f64,
    refilled_at: Option<Instant>,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub const fn new(per_second: f64, capacity: f64) -> Self {
        Self {
            per_second,
            capacity,
            tokens: capacity,
            refilled_at: None,
        }
    }

    /// Adds the tokens earned since the last call, and returns the tokens left.
    pub fn refill(&mut self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at.replace(now).unwrap_or(now));
        self.tokens = (self.tokens + elapsed.as_secs_f64() * self.per_second).min(self.capacity);
        self.tokens
    }

    /// Takes a token if a whole one is left, and returns whether it did.
    pub fn take(&mut self, now: Instant) -> bool {
        let is_left = self.refill(now) >= 1.0;
        if is_left {
            self.tokens -= 1.0;
        }
        is_left
    }
}
