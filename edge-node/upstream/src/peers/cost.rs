//! Decides for each site and size class whether to try peers before the origin, by their recent response times.
//! [`CostBalance`] is pure and takes the time as an argument; [`Costs`] is a map of them.
//!
//! The cost is the time that a client waits: for the first byte and, with large bodies, also for a body of average
//! length. The origin's cost is measured from this node, through shields if the site has them. If a peer request fails,
//! its cost is the whole time until the client got the object from elsewhere.
//!
//! **Guarantees for operators.** Peers come first until both sides have been measured, and as long as they do not make
//! requests slower. A site with a `shield` wants fewer origin requests, so peers then come first unless they are slower
//! by more than a factor ([`tolerance`]), and no request goes to the origin only to measure it. If the origin comes
//! first, peers are the fallback when it fails.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use cluster::{
    membership::node::NodeId,
    object::manifest::PIECE_BYTES,
    placement::routes::{ORIGIN_ROUND_TRIPS, TOLERANCE_MS},
    site::{Site, rules::Shield},
};
use serde::Serialize;
use tokio::time::Instant;

use super::Peers;
use crate::locked;

/// Bodies of at least this size are large: they have more than one piece, and take longer than their first byte.
const LARGE_BYTES_MIN: u64 = PIECE_BYTES as u64;
/// One in this many requests tries the slower source (peers or origin) first, to notice when it becomes the faster one.
const TRIAL_INTERVAL: u32 = 50;
/// A source (peers or origin) that was measured within this time needs no trial request.
const FRESH_FOR: Duration = Duration::from_secs(10);
/// The cost of a source counts as unknown if it was not measured for this long.
const SAMPLE_TTL: Duration = Duration::from_secs(600);
/// Minimum number of timed fetches before peers and the origin are compared.
const SAMPLES_MIN: u32 = 5;
/// Weight of the newest fetch in the moving averages.
const ALPHA: f64 = 0.1;
/// Hysteresis factor: how much slower peers must be before the origin comes first, and how much faster before they come
/// first again. Without it, two equally fast sources would keep swapping.
const MARGIN: f64 = 1.1;
/// Minimum latency gain in milliseconds for preferring the origin to peers: an unnoticeable gain is not worth an origin
/// request.
const MARGIN_MS: f64 = 1.0;
/// Minimum latency gain in milliseconds for preferring the origin to peers, for sites with a shield.
const SHIELD_MARGIN_MS: f64 = 10.0;
/// How many times slower than the origin peers may be, if the site has a shield in each region.
const SHIELD_REGION_TOLERANCE: f64 = 2.0;
/// How many times slower than the origin peers may be, if the site has one shield for the whole cluster.
const SHIELD_CLUSTER_TOLERANCE: f64 = 4.0;
/// Maximum number of sites remembered. No node serves more in practice.
const SITES_MAX: usize = 10_000;
/// File name extensions remembered for one site, with the sizes of their files. Further ones share an entry.
const EXTENSIONS_MAX: usize = 64;
/// Longest file name extension. A longer one counts as none.
const EXTENSION_BYTES_MAX: usize = 8;

/// Returns how many times slower than the origin peers may be.
fn tolerance(shield: Shield) -> f64 {
    match shield {
        Shield::None => 1.0,
        Shield::Region => SHIELD_REGION_TOLERANCE,
        Shield::Cluster | Shield::Auto => SHIELD_CLUSTER_TOLERANCE,
    }
}

/// The source that is tried first for an object that peers advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// The peers that advertise the object.
    PeersFirst,
    /// The origin, through any shields; peers if that fails.
    OriginFirst,
}

impl Order {
    fn other(self) -> Self {
        match self {
            Self::PeersFirst => Self::OriginFirst,
            Self::OriginFirst => Self::PeersFirst,
        }
    }
}

/// The choice of source for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Decision {
    /// Whether to try peers or the origin first.
    order: Order,
    /// Whether the source was chosen only to measure its response time.
    is_trial: bool,
}

/// Where an object came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchSource {
    /// A peer that had the object cached.
    Peer,
    /// The origin, directly or through shields.
    Origin,
}

/// The measurements of one fetch.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Time to the first byte, or to the last if the body arrives at once.
    pub first: Duration,
    /// Time from the first byte to the last.
    pub rest: Duration,
    /// Length of the body.
    pub bytes: u64,
}

/// The comparison of peers and the origin, for one site and one size class.
#[derive(Clone, Debug, Default)]
struct CostBalance {
    peers: Side,
    origin: Side,
    /// The usual length of a large body.
    bytes: Mean,
    /// The number of source choices since the slower source was last tried to measure it.
    since_trial: u32,
    order: Option<Order>,
}

/// The cost of one source: peers or the origin.
#[derive(Clone, Debug, Default)]
struct Side {
    first_ms: Mean,
    ms_per_byte: Mean,
    last: Option<Instant>,
}

/// A moving geometric mean of fetch measurements: one stalled fetch changes little, and a lasting change shows soon.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    ln: f64,
    samples: u32,
}

impl Mean {
    fn add(&mut self, value: f64) {
        self.samples = self.samples.saturating_add(1);
        // The first samples have equal weight.
        let weight = ALPHA.max(1.0 / f64::from(self.samples));
        self.ln += weight * (value.max(1e-9).ln() - self.ln);
    }

    fn value(&self) -> Option<f64> {
        (self.samples > 0).then(|| self.ln.exp())
    }
}

impl Side {
    fn add(&mut self, sample: Sample, is_large: bool, now: Instant) {
        if self.is_expired(now) {
            *self = Self::default();
        }
        self.first_ms.add(sample.first.as_secs_f64() * 1e3);
        if is_large && sample.bytes > 0 {
            let ms = sample.rest.as_secs_f64() * 1e3;
            self.ms_per_byte.add(ms / sample.bytes as f64);
        }
        self.last = Some(now);
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.last
            .is_some_and(|last| now.saturating_duration_since(last) > SAMPLE_TTL)
    }

    fn is_fresh(&self, now: Instant) -> bool {
        self.last
            .is_some_and(|last| now.saturating_duration_since(last) < FRESH_FOR)
    }

    /// Returns the cost of a body of `bytes` in milliseconds, once known.
    fn cost_ms(&self, bytes: f64, now: Instant) -> Option<f64> {
        let existing = self.first_ms.samples >= SAMPLES_MIN && !self.is_expired(now);
        let first = self.first_ms.value().filter(|_| existing)?;
        Some(first + self.ms_per_byte.value().unwrap_or(0.0) * bytes)
    }
}

impl CostBalance {
    /// Records a fetch.
    fn add(&mut self, from: FetchSource, sample: Sample, now: Instant) {
        let is_large = sample.bytes >= LARGE_BYTES_MIN;
        if is_large {
            self.bytes.add(sample.bytes as f64);
        }
        match from {
            FetchSource::Peer => self.peers.add(sample, is_large, now),
            FetchSource::Origin => self.origin.add(sample, is_large, now),
        }
    }

    /// Decides whether to try peers or the origin first, if peers may be slower by the factor `tolerance`. Occasionally
    /// picks the slower source to measure it.
    fn decide(&mut self, tolerance: f64, now: Instant) -> Decision {
        let order = self.order(tolerance, now);
        self.order = Some(order);
        self.since_trial = self.since_trial.saturating_add(1);
        let other = match order {
            Order::PeersFirst => &self.origin,
            Order::OriginFirst => &self.peers,
        };
        // With a shield, send no request to the origin only to measure it: cache misses measure it anyway.
        let may_try = order == Order::OriginFirst || tolerance <= 1.0;
        let is_trial = may_try && self.since_trial >= TRIAL_INTERVAL && !other.is_fresh(now);
        if is_trial {
            self.since_trial = 0;
        }
        Decision {
            order: if is_trial { order.other() } else { order },
            is_trial,
        }
    }

    /// Returns whether peers or the origin come first, ignoring requests made only to measure the slower source.
    fn order(&self, tolerance: f64, now: Instant) -> Order {
        let [Some(peers), Some(origin)] = self.costs_ms(now) else {
            return Order::PeersFirst;
        };
        let acceptable_ms = origin * tolerance;
        let margin_ms = if tolerance > 1.0 {
            SHIELD_MARGIN_MS
        } else {
            MARGIN_MS
        };
        match self.order {
            Some(Order::OriginFirst) if peers > acceptable_ms / MARGIN => Order::OriginFirst,
            Some(Order::OriginFirst) => Order::PeersFirst,
            _ if peers > acceptable_ms * MARGIN + margin_ms => Order::OriginFirst,
            _ => Order::PeersFirst,
        }
    }

    /// Returns the costs of peers and of the origin in milliseconds, once known.
    fn costs_ms(&self, now: Instant) -> [Option<f64>; 2] {
        let bytes = self.bytes.value().unwrap_or(0.0);
        [&self.peers, &self.origin].map(|side| side.cost_ms(bytes, now))
    }
}

/// The comparisons of peers and the origin for one site: one for small bodies and one for large ones.
#[derive(Debug, Default)]
struct SizeClasses {
    small: CostBalance,
    large: CostBalance,
    /// By extension, the recent share of large bodies, from 0 to 1.
    large_share: HashMap<Extension, f64>,
}

impl SizeClasses {
    fn is_large(&self, path: &str) -> bool {
        let share = self.large_share.get(&extension(path));
        share.is_some_and(|share| *share > 0.5)
    }

    fn record_size(&mut self, path: &str, is_large: bool) {
        let mut extension = extension(path);
        if !self.large_share.contains_key(&extension) && self.large_share.len() >= EXTENSIONS_MAX {
            extension = Extension::default();
        }
        let now = f64::from(u8::from(is_large));
        let share = self.large_share.entry(extension).or_insert(now);
        *share += 0.2 * (now - *share);
    }

    fn class(&mut self, is_large: bool) -> &mut CostBalance {
        match is_large {
            true => &mut self.large,
            false => &mut self.small,
        }
    }
}

/// Returns the file name extension of a path, in lower case. Files with the same extension tend to have similar sizes.
fn extension(path: &str) -> Extension {
    let file = path.rsplit('/').next().unwrap_or_default();
    let extension = file.rsplit_once('.').map_or("", |(_, extension)| extension);
    let mut padded = Extension::default();
    if let Some(start) = padded.get_mut(..extension.len()) {
        start.copy_from_slice(extension.as_bytes());
    }
    padded.make_ascii_lowercase();
    padded
}

/// A file name extension, padded with zeros; all zeros if there is none.
type Extension = [u8; EXTENSION_BYTES_MAX];

/// The comparisons of peers and the origin, for all sites.
#[derive(Debug, Default)]
pub(super) struct Costs {
    sites: Mutex<HashMap<String, SizeClasses>>,
}

/// How peers and the origin compare for a URL, for operators.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Comparison {
    /// Whether peers or the origin are tried first.
    pub order: Order,
    /// The size class expected for the path: `small` or `large`.
    pub size: &'static str,
    /// The cost of peers in milliseconds, once known.
    pub peers_ms: Option<f64>,
    /// The cost of the origin in milliseconds, once known.
    pub origin_ms: Option<f64>,
    /// How many times slower than the origin peers may be and still be tried first.
    pub patience: f64,
}

impl Comparison {
    /// Explains in a sentence why peers or the origin are tried first.
    pub fn describe(&self) -> String {
        let Self {
            size,
            patience: tolerance,
            ..
        } = self;
        let (Some(peers), Some(origin)) = (self.peers_ms, self.origin_ms) else {
            return format!(
                "peers come first: peers and origin have not both been measured recently for {size} bodies"
            );
        };
        let measured =
            format!("for {size} bodies, peers take {peers:.1} ms, the origin {origin:.1} ms");
        match self.order {
            Order::PeersFirst if *tolerance > 1.0 => format!(
                "peers come first: {measured}, and with a shield peers may take {tolerance} times as long"
            ),
            Order::PeersFirst => format!("peers come first: {measured}"),
            Order::OriginFirst => {
                format!("the origin comes first, with peers as the fallback: {measured}")
            }
        }
    }
}

impl Peers {
    /// Decides which source to try first for an object at `path` that peers advertise.
    pub fn choose_source(&self, site: &Site, path: &str) -> Order {
        let Decision { order, is_trial } = self.0.costs.decide(site, path, Instant::now());
        let first = match (order, is_trial) {
            (Order::PeersFirst, false) => "peers",
            (Order::PeersFirst, true) => "peers_trial",
            (Order::OriginFirst, false) => "origin",
            (Order::OriginFirst, true) => "origin_trial",
        };
        self.0.events.first_source_chosen(&site.name, first);
        order
    }

    /// Checks whether `holder` is so far away that the route to the origin has proved faster, on a site with
    /// `shield = "auto"`. A holder sends a whole object in one round trip, and the origin takes longer than its first byte.
    pub fn is_too_far(&self, site: &Site, path: &str, holder: &NodeId) -> bool {
        let distance_ms = || self.health().with_distances(|distance| distance(holder));
        site.shield() == Shield::Auto
            && distance_ms().is_some_and(|ms| {
                let origin_ms = || self.compare(site, path).origin_ms;
                ms > TOLERANCE_MS
                    && origin_ms()
                        .is_some_and(|origin| ms > origin * ORIGIN_ROUND_TRIPS + TOLERANCE_MS)
            })
    }

    /// Records the timing of a fetch for `path`.
    pub fn record_fetch(&self, site: &Site, path: &str, from: FetchSource, sample: Sample) {
        if self.is_enabled() && self.health().distances.are_measured() {
            self.0.costs.add(site, path, from, sample, Instant::now());
        }
    }

    /// Records that the holders of an object at `path` did not deliver it, and how long the whole fetch took.
    pub fn record_failed_fetch(&self, site: &Site, path: &str, took: Duration) {
        self.0.costs.add_failure(site, path, took, Instant::now());
    }

    /// Compares peers and the origin for an object at `path`.
    pub fn compare(&self, site: &Site, path: &str) -> Comparison {
        self.0.costs.compare(site, path, Instant::now())
    }
}

impl Costs {
    /// Decides whether to try peers or the origin first for `path` of `site`.
    fn decide(&self, site: &Site, path: &str, now: Instant) -> Decision {
        let mut sites = self.sites();
        match sites.get_mut(&site.name) {
            Some(classes) => {
                let is_large = classes.is_large(path);
                let tolerance = tolerance(site.shield());
                classes.class(is_large).decide(tolerance, now)
            }
            None => Decision {
                order: Order::PeersFirst,
                is_trial: false,
            },
        }
    }

    /// Records a fetch for `path` of `site`.
    fn add(&self, site: &Site, path: &str, from: FetchSource, sample: Sample, now: Instant) {
        let mut sites = self.sites();
        if !sites.contains_key(&site.name) {
            if sites.len() >= SITES_MAX {
                return;
            }
            sites.insert(site.name.clone(), SizeClasses::default());
        }
        if let Some(classes) = sites.get_mut(&site.name) {
            let is_large = sample.bytes >= LARGE_BYTES_MIN;
            classes.record_size(path, is_large);
            classes.class(is_large).add(from, sample, now);
        }
    }

    /// Records that peers did not deliver `path` of `site`. `first` is the total time to the first byte from another
    /// source.
    fn add_failure(&self, site: &Site, path: &str, first: Duration, now: Instant) {
        if let Some(classes) = self.sites().get_mut(&site.name) {
            let sample = Sample {
                first,
                rest: Duration::ZERO,
                bytes: 0,
            };
            let is_large = classes.is_large(path);
            classes.class(is_large).add(FetchSource::Peer, sample, now);
        }
    }

    /// Compares peers and the origin for `path` of `site`.
    fn compare(&self, site: &Site, path: &str, now: Instant) -> Comparison {
        let mut sites = self.sites();
        let mut none = SizeClasses::default();
        let classes = sites.get_mut(&site.name).unwrap_or(&mut none);
        let is_large = classes.is_large(path);
        let (balance, tolerance) = (classes.class(is_large), tolerance(site.shield()));
        let [peers_ms, origin_ms] = balance.costs_ms(now);
        Comparison {
            order: balance.order(tolerance, now),
            size: if is_large { "large" } else { "small" },
            peers_ms,
            origin_ms,
            patience: tolerance,
        }
    }

    fn sites(&self) -> MutexGuard<'_, HashMap<String, SizeClasses>> {
        locked(&self.sites)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn small(ms: f64) -> Sample {
        Sample {
            first: MS.mul_f64(ms),
            rest: Duration::ZERO,
            bytes: 1_000,
        }
    }

    /// Returns the cost comparison after `count` fetches each from peers and from the origin, and the time at that
    /// point.
    fn after(count: u32, peers: Sample, origin: Sample) -> (CostBalance, Instant) {
        let (mut balance, mut now) = (CostBalance::default(), Instant::now());
        for _ in 0..count {
            now += MS * 100;
            balance.add(FetchSource::Peer, peers, now);
            balance.add(FetchSource::Origin, origin, now);
        }
        (balance, now)
    }

    #[test]
    fn the_faster_of_peers_and_origin_goes_first_once_both_are_measured() {
        use Order::{OriginFirst, PeersFirst};
        let none = tolerance(Shield::None);
        let (region, cluster) = (tolerance(Shield::Region), tolerance(Shield::Cluster));
        for (count, peers, origin, tolerance, expected) in [
            (0, 100.0, 1.0, none, PeersFirst),
            (SAMPLES_MIN - 1, 100.0, 1.0, none, PeersFirst),
            (SAMPLES_MIN, 100.0, 1.0, none, OriginFirst),
            (20, 100.0, 50.0, none, OriginFirst),
            (20, 50.0, 100.0, none, PeersFirst),
            // Peers that are only slightly slower than the origin still come first.
            (20, 52.0, 50.0, none, PeersFirst),
            (20, 0.9, 0.2, none, PeersFirst),
            // With a shield, peers may be slower, but not by any amount.
            (20, 95.0, 50.0, region, PeersFirst),
            (20, 120.0, 50.0, region, PeersFirst),
            (20, 125.0, 50.0, region, OriginFirst),
            (20, 9.0, 0.4, region, PeersFirst),
            (20, 190.0, 50.0, cluster, PeersFirst),
            (20, 240.0, 50.0, cluster, OriginFirst),
        ] {
            let (balance, now) = after(count, small(peers), small(origin));
            let order = balance.order(tolerance, now);
            assert_eq!(order, expected, "{count} {peers} {origin} {tolerance}");
        }
    }

    #[test]
    fn the_cost_of_a_large_body_includes_its_transfer_time() {
        let large = |first, rest| Sample {
            first: MS * first,
            rest: MS * rest,
            bytes: 10 * LARGE_BYTES_MIN,
        };
        // A near peer with little bandwidth, and a far origin with much.
        let (balance, now) = after(20, large(5, 2_000), large(100, 500));
        assert_eq!(balance.order(1.0, now), Order::OriginFirst);
        let (balance, now) = after(20, large(5, 500), large(100, 500));
        assert_eq!(balance.order(1.0, now), Order::PeersFirst);
    }

    #[test]
    fn order_ignores_one_stall_but_follows_a_lasting_change() {
        let (mut balance, mut now) = after(50, small(20.0), small(60.0));
        balance.decide(1.0, now);
        balance.add(FetchSource::Peer, small(2_000.0), now);
        assert_eq!(balance.order(1.0, now), Order::PeersFirst);
        for _ in 0..30 {
            now += MS;
            balance.add(FetchSource::Peer, small(200.0), now);
        }
        assert_eq!(balance.decide(1.0, now).order, Order::OriginFirst);
        // To come first again, peers must be faster, not only equal.
        for _ in 0..100 {
            balance.add(FetchSource::Peer, small(58.0), now);
        }
        assert_eq!(balance.order(1.0, now), Order::OriginFirst);
        for _ in 0..100 {
            balance.add(FetchSource::Peer, small(40.0), now);
        }
        assert_eq!(balance.order(1.0, now), Order::PeersFirst);
    }

    #[test]
    fn old_measurements_expire() {
        let (mut balance, now) = after(50, small(100.0), small(10.0));
        assert_eq!(balance.order(1.0, now), Order::OriginFirst);
        let later = now + SAMPLE_TTL + MS;
        assert_eq!(balance.order(1.0, later), Order::PeersFirst);
        balance.add(FetchSource::Peer, small(1.0), later);
        assert_eq!(balance.costs_ms(later), [None, None]);
    }

    #[test]
    fn size_is_predicted_by_file_extension() {
        let site = Site::new("www", &["a.test"], &["http://o"]);
        let (costs, now) = (Costs::default(), Instant::now());
        let size = |path| costs.compare(&site, path, now).size;
        assert_eq!(size("/a.mp4"), "small");
        let large = Sample {
            bytes: LARGE_BYTES_MIN,
            ..small(1.0)
        };
        for _ in 0..3 {
            costs.add(&site, "/b/c.MP4", FetchSource::Origin, large, now);
            costs.add(&site, "/b.d/e", FetchSource::Origin, small(1.0), now);
        }
        assert_eq!(size("/a.mp4"), "large");
        assert_eq!(size("/a.mp4/x"), "small");
        assert_eq!(size("/x.css"), "small");
        // The number of extensions is limited. Those beyond the limit share an entry.
        for n in 0..2 * EXTENSIONS_MAX {
            costs.add(&site, &format!("/a.k{n}"), FetchSource::Origin, large, now);
        }
        let existing = costs.sites()["www"].large_share.len();
        assert!(existing <= EXTENSIONS_MAX + 1, "{existing}");
    }

    #[test]
    fn shielded_origin_gets_no_trial_requests() {
        for (shield, expected) in [(Shield::None, 4), (Shield::Region, 0), (Shield::Cluster, 0)] {
            let (mut balance, mut now) = (CostBalance::default(), Instant::now());
            let mut trials = 0;
            for _ in 0..4 * TRIAL_INTERVAL {
                now += MS * 100;
                balance.add(FetchSource::Peer, small(20.0), now);
                trials += u32::from(balance.decide(tolerance(shield), now).is_trial);
            }
            assert_eq!(trials, expected, "{shield:?}");
        }
    }

    proptest! {
        /// Whatever peers and the origin cost, most requests soon go to the cheaper source, even after the costs are
        /// swapped. The other source is still tried, but no more often than allowed.
        #[test]
        fn the_order_converges_on_the_faster_source_and_keeps_probing_the_other(
            near in 2.0..50.0_f64,
            times in 1.5..20.0_f64,
            peers_are_near in any::<bool>(),
            noise in prop::collection::vec(0.8..1.25_f64, 64),
            every_ms in 20..2_000_u32,
        ) {
            const ROUNDS: u32 = 2_000;
            let far = near * times + 3.0;
            let mut noise = noise.iter().cycle();
            let (mut balance, mut now) = (CostBalance::default(), Instant::now());
            for swapped in [false, true] {
                let (peers, origin) = match peers_are_near != swapped {
                    true => (near, far),
                    false => (far, near),
                };
                let (mut expensive, mut trials, mut last) = (0, 0, [now; 2]);
                for round in 0..ROUNDS {
                    now += MS * every_ms;
                    // Cache misses of objects that no peer holds measure the origin now and then.
                    if round % 3 == 0 {
                        balance.add(FetchSource::Origin, small(origin * noise.next().unwrap()), now);
                    }
                    let decision = balance.decide(1.0, now);
                    let (from, ms) = match decision.order {
                        Order::PeersFirst => (FetchSource::Peer, peers),
                        Order::OriginFirst => (FetchSource::Origin, origin),
                    };
                    balance.add(from, small(ms * noise.next().unwrap()), now);
                    last[usize::from(from == FetchSource::Origin)] = now;
                    trials += u32::from(decision.is_trial);
                    // Count requests to the slower source only in the second half of the run, when both have been
                    // measured.
                    if round >= ROUNDS / 2 {
                        expensive += u32::from(ms > near.max(1.0) * 1.01);
                    }
                    let unmeasured = now - last[0];
                    let bound = MS * every_ms * (TRIAL_INTERVAL + 1) + FRESH_FOR;
                    prop_assert!(unmeasured <= bound.max(SAMPLE_TTL), "{unmeasured:?}");
                }
                prop_assert!(trials <= ROUNDS / TRIAL_INTERVAL);
                prop_assert!(expensive <= ROUNDS / 2 / TRIAL_INTERVAL + SAMPLES_MIN + 1, "{expensive} of {ROUNDS}");
            }
        }
    }
}
