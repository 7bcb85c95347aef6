//! The recent requests of all sites, within a fixed amount of memory. No I/O.
//!
//! When the sample is full, two requests that are old and have many like them become one. The survivor is chosen in
//! proportion to the weights and gets their sum, so every count stays an unbiased estimate. A rare client or path
//! therefore outlasts a flood.

mod redact;
mod sample;

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use rand::{Rng, RngExt as _};

pub(crate) use self::sample::Sample;

/// Maximum memory of the sample, with its tables.
const BYTES_MAX: usize = 8 << 20;
/// Maximum number of requests, because a preview replays them all.
const REQUESTS_MAX: usize = 8_192;
/// Number of counters of similar requests. A collision only makes a request look less rare.
const COUNTERS: usize = 1 << 16;
/// The memory that is left for the requests themselves.
const SAMPLES_BYTES_MAX: usize =
    BYTES_MAX - REQUESTS_MAX * size_of::<Slot>() - COUNTERS * size_of::<u16>();
/// Number of random requests among which two are merged.
const CANDIDATES: usize = 12;
/// How long a request is kept, in milliseconds.
const AGE_MAX_MS: u64 = 24 * 3_600_000;

/// The sample of recent requests.
#[derive(Default)]
pub(super) struct RecentRequests {
    slots: Vec<Slot>,
    bytes: usize,
    /// The number of kept requests by site, and within a site by agent, by address and by path.
    counters: Vec<u16>,
    hasher: RandomState,
}

struct Slot {
    request: Weighted,
    /// The indexes of the request's counters.
    counters: [u16; 4],
}

/// A sampled request, and the number of requests that it stands for.
#[derive(Clone)]
pub(crate) struct Weighted {
    pub sample: Arc<Sample>,
    pub weight: u64,
}

impl RecentRequests {
    /// Adds a request that stands for `weight` requests.
    pub(super) fn add(&mut self, sample: Sample, weight: u64, random: &mut impl Rng) {
        // An edge without a control plane samples nothing, and needs no tables.
        if self.counters.is_empty() {
            self.counters = vec![0; COUNTERS];
            self.slots.reserve_exact(REQUESTS_MAX);
        }
        let bytes = sample.memory_bytes();
        while self.slots.len() >= REQUESTS_MAX || self.bytes + bytes > SAMPLES_BYTES_MAX {
            self.merge_two(sample.at_ms, random);
        }
        let site = &sample.site;
        let hashes = [
            self.hasher.hash_one(site),
            self.hasher.hash_one((site, sample.agent())),
            self.hasher.hash_one((site, sample.address)),
            self.hasher.hash_one((site, sample.path())),
        ];
        let counters = hashes.map(|hash| hash as u16);
        for index in counters {
            self.counters[usize::from(index)] += 1;
        }
        self.bytes += bytes;
        let sample = Arc::new(sample);
        let request = Weighted { sample, weight };
        self.slots.push(Slot { request, counters });
    }

    /// Removes the requests that are too old, and those that `keeps` rejects.
    pub(super) fn retain(&mut self, now_ms: u64, keeps: impl Fn(&Sample) -> bool) {
        for index in (0..self.slots.len()).rev() {
            let sample = &self.slots[index].request.sample;
            if now_ms.saturating_sub(sample.at_ms) > AGE_MAX_MS || !keeps(sample) {
                self.remove(index);
            }
        }
    }

    /// Returns all requests, each with a measure of how many are like it.
    pub(super) fn all(&self) -> Vec<(u64, Weighted)> {
        let slots = self.slots.iter();
        slots
            .map(|slot| (self.crowd(slot), slot.request.clone()))
            .collect()
    }

    /// Replaces two requests by one. A full sample has far more than [`CANDIDATES`], because each is small.
    fn merge_two(&mut self, now_ms: u64, random: &mut impl Rng) {
        let first = random.random_range(0..self.slots.len());
        let step = self.slots.len() / CANDIDATES;
        let mut candidates: [_; CANDIDATES] = std::array::from_fn(|n| {
            let index = (first + n * step) % self.slots.len();
            let slot = &self.slots[index];
            let age_ms = now_ms.saturating_sub(slot.request.sample.at_ms) + 1;
            (self.crowd(slot) * age_ms / slot.request.weight, index)
        });
        candidates.sort_unstable();
        let [.., (_, one), (_, other)] = candidates;
        let weight = self.slots[one].request.weight;
        let total = weight + self.slots[other].request.weight;
        let (kept, removed) = if random.random_range(0..total) < weight {
            (one, other)
        } else {
            (other, one)
        };
        self.slots[kept].request.weight = total;
        self.remove(removed);
    }

    /// Returns a measure of how many kept requests are like this one. The site counts least, because it is shared
    /// with the floods that its rare clients must outlast.
    fn crowd(&self, slot: &Slot) -> u64 {
        let counts = slot.counters.map(|index| self.counters[usize::from(index)]);
        let [site, agent, address, path] = counts.map(u64::from);
        site.isqrt() + agent + address + path
    }

    fn remove(&mut self, index: usize) {
        let slot = self.slots.swap_remove(index);
        self.bytes -= slot.request.sample.memory_bytes();
        for index in slot.counters {
            self.counters[usize::from(index)] -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn request(at_ms: u64, client: u8, agent: &str, target: &str) -> Sample {
        Sample {
            at_ms,
            address: Some([192, 0, 2, client].into()),
            ..Sample::example("GET", target, &[("user-agent", agent)], &[])
        }
    }

    fn count(recent: &RecentRequests, matches: impl Fn(&Sample) -> bool) -> (usize, u64) {
        let all = recent.all().into_iter();
        let matching = Vec::from_iter(all.filter(|(_, one)| matches(&one.sample)));
        let weight = matching.iter().map(|(_, one)| one.weight).sum();
        (matching.len(), weight)
    }

    #[test]
    fn rare_clients_outlast_a_flood_of_long_distinct_requests_within_the_memory_limit() {
        for seed in 0..2 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut recent = RecentRequests::default();
            for n in 0..20 {
                recent.add(request(n, 1, "git/2.39", "/repo/info/refs"), 1, &mut random);
            }
            let long = "x".repeat(700);
            for n in 0..30_000 {
                let flood = request(n, 2, &format!("{n}{long}"), &format!("/{n}/{long}"));
                recent.add(flood, 1, &mut random);
            }
            let all = recent.all();
            let bytes: usize = all.iter().map(|(_, one)| one.sample.memory_bytes()).sum();
            let tables = recent.slots.capacity() * size_of::<Slot>() + recent.counters.len() * 2;
            assert!((7 << 20..=8 << 20).contains(&(bytes + tables)), "{bytes}");
            assert_eq!(count(&recent, |one| one.agent() == "git/2.39"), (20, 20));
            assert_eq!(count(&recent, |_| true).1, 30_020, "seed {seed}");
        }
    }

    #[test]
    fn a_thinned_sample_still_estimates_the_share_of_each_path() {
        let mut random = StdRng::seed_from_u64(1);
        let mut recent = RecentRequests::default();
        for n in 0..40_000 {
            let path = if n % 10 == 0 { "/rare" } else { "/busy" };
            recent.add(request(n, n as u8, "curl", path), 1, &mut random);
        }
        let (_, rare) = count(&recent, |one| one.path() == "/rare");
        assert!((3_500..4_500).contains(&rare), "{rare}");
        assert_eq!(recent.slots.len(), REQUESTS_MAX);
    }

    #[test]
    fn requests_expire_after_a_day() {
        let mut recent = RecentRequests::default();
        for at_ms in [0, 1] {
            recent.add(request(at_ms, 1, "curl", "/"), 1, &mut rand::rng());
        }
        recent.retain(AGE_MAX_MS + 1, |_| true);
        assert_eq!(count(&recent, |_| true), (1, 1));
        recent.retain(0, |_| false);
        assert_eq!((recent.bytes, recent.counters.iter().max()), (0, Some(&0)));
    }
}
