//! A sum that forgets old values. Pure.

/// A time or a duration in seconds. Times count from the creation of the queue.
pub(super) type Seconds = f64;

/// A sum whose values lose weight exponentially, with a time constant of `SPAN_S` seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Meter<const SPAN_S: u32> {
    sum: f64,
    at: Seconds,
}

impl<const SPAN_S: u32> Meter<SPAN_S> {
    /// Returns the sum. With a steady input, it is the input of `SPAN_S` seconds.
    pub(super) fn sum(self, now: Seconds) -> f64 {
        self.sum * ((self.at - now) / f64::from(SPAN_S)).exp()
    }

    /// Returns the input per second.
    pub(super) fn rate(self, now: Seconds) -> f64 {
        self.sum(now) / f64::from(SPAN_S)
    }

    pub(super) fn add(&mut self, value: f64, now: Seconds) {
        self.sum = self.sum(now) + value;
        self.at = now;
    }

    /// Raises the sum to at least `value`, so that the meter tracks a recent maximum.
    pub(super) fn raise(&mut self, value: f64, now: Seconds) {
        self.sum = self.sum(now).max(value);
        self.at = now;
    }
}
