//! Seeded random numbers that are the same on every machine.

/// A SplitMix64 generator.
#[derive(Clone, Debug)]
pub(super) struct Random(pub u64);

impl Random {
    pub(super) fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a number from 0 to 1.
    pub(super) fn uniform(&mut self) -> f64 {
        (self.number() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a number whose logarithm is uniform.
    pub(super) fn between(&mut self, low: f64, high: f64) -> f64 {
        low * (high / low).powf(self.uniform())
    }

    pub(super) fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[(self.number() % all.len() as u64) as usize]
    }

    /// Returns a log-normal number with this mean.
    pub(super) fn around(&mut self, mean: f64, spread: f64) -> f64 {
        let angle = std::f64::consts::TAU * self.uniform();
        let normal = (-2.0 * (1.0 - self.uniform()).ln()).sqrt() * angle.cos();
        mean * (spread * normal - spread * spread / 2.0).exp()
    }

    /// Returns the times of a Poisson process.
    pub(super) fn arrivals(&mut self, rate: f64, from: f64, to: f64) -> Vec<f64> {
        let times = std::iter::successors(Some(from), |at| {
            Some(at - (1.0 - self.uniform()).ln() / rate)
        });
        times.skip(1).take_while(|at| *at < to).collect()
    }
}
