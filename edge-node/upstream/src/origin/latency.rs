//! Latency to the origins of sites: the time to open a connection, which excludes the origin's own work. All nodes
//! measure it in the same way, and before the first request, so that they agree early on which nodes are near
//! ([`crate::placement::near_origin`]).

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use membership::node::{ORIGINS_MAX, UNREACHABLE_MS};
use runtime::{net::Net, timer::TimeLimit};
use site::{Site, origin::Origin, rules::Shield};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};
use tracing::debug;

use super::Origins;
use crate::{distances::Distances, locked, placement::origin_label};

/// Longest time between two latency measurements of a site's origins. With a thousand nodes, an origin sees three
/// connections a second.
const INTERVAL: Duration = Duration::from_secs(300);
/// Interval between the first few measurements, which is short because the first one includes the DNS lookup.
const INITIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between two measurements of an unreachable origin, so that routes return soon after an outage.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Successes in a row after which the pauses grow to [`INTERVAL`].
const INITIAL_SAMPLES: u32 = 3;
/// The latency is the shortest of this many recent measurements; anything above it may be queueing, or a pause of a
/// machine. An origin is unreachable if all of them failed.
const RECENT_SAMPLES: usize = 3;
/// An origin that takes longer to connect to is not near.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);
/// The times to close a connection that indicate a tunnel, if that many samples in a row are in this range. A shorter
/// time is a local server's own delay, and a longer one means that it ignores the close.
const TUNNEL_ROUND_TRIPS: Range<Duration> = Duration::from_millis(40)..Duration::from_millis(600);
const TUNNEL_SAMPLES: usize = 3;
/// Maximum number of a site's origins whose latency is measured. The lowest latency counts.
const ORIGINS_MEASURED_MAX: usize = 4;
/// Maximum number of sites whose origin latency is measured concurrently.
const CONCURRENCY_MAX: usize = 8;
/// The advertised origin latency is updated only when the estimate differs from it by more than this factor, so that
/// noise does not move keys to other shields.
const CHANGE_FACTOR: f64 = 1.25;
/// A smaller difference in milliseconds is noise. A measurement that is higher by more, beyond the factor, is repeated soon.
const NOISE_MS: f64 = 1.0;

/// The latency of one site's origins.
#[derive(Clone, Copy, Debug)]
struct Latency {
    /// The recent connect times in milliseconds, newest first; [`UNREACHABLE_MS`] for a failure.
    recent_ms: [f64; RECENT_SAMPLES],
    /// The connect time that other nodes are told.
    advertised_ms: f64,
    successes: u32,
    failures: u32,
    due: Option<Instant>,
}

impl Latency {
    const UNKNOWN: Self = Self {
        recent_ms: [UNREACHABLE_MS; RECENT_SAMPLES],
        advertised_ms: UNREACHABLE_MS,
        successes: 0,
        failures: 0,
        due: None,
    };

    /// Records a measurement; `None` if no origin could be reached.
    fn record(&mut self, ms: Option<f64>, now: Instant) {
        (self.successes, self.failures) = match ms {
            Some(_) => (self.successes.saturating_add(1), 0),
            None => (0, self.failures.saturating_add(1)),
        };
        let ms = ms.unwrap_or(UNREACHABLE_MS);
        self.recent_ms.rotate_right(1);
        self.recent_ms[0] = ms;
        let shortest = self.recent_ms.into_iter().fold(ms, f64::min);
        let similar = self.advertised_ms / CHANGE_FACTOR..self.advertised_ms * CHANGE_FACTOR;
        if !similar.contains(&shortest) && (shortest - self.advertised_ms).abs() > NOISE_MS {
            // Gossip carries tenths, and this node must rank itself as the others do.
            self.advertised_ms = (shortest * 10.0).round() / 10.0;
        }
        let is_doubtful = ms > self.advertised_ms * CHANGE_FACTOR + NOISE_MS;
        let pause = if self.successes < INITIAL_SAMPLES || is_doubtful {
            // The longer an origin is unreachable, the more rarely it is tried.
            RETRY_INTERVAL_MAX.min(INITIAL_INTERVAL.saturating_mul(1 << self.failures.min(16)))
        } else {
            // All of the first measurements may have been slow, because a machine on the way was busy.
            INTERVAL.min(INITIAL_INTERVAL.saturating_mul(1 << self.successes.min(16)))
        };
        self.due = Some(now + pause);
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due.is_none_or(|due| due <= now)
    }
}

impl Origins {
    /// Measures the latency to the origins of those `sites` whose shields or queues depend on it, unless it was
    /// measured recently. `sites` must be all sites. An edge that `is_alone` has no routes to compare.
    pub async fn measure(&self, sites: impl Iterator<Item = &Site>, is_alone: bool) {
        let sites = Vec::from_iter(sites);
        let net = |site: &Site, origin: &Origin| self.net(site, origin);
        let routed = sites
            .iter()
            .copied()
            .filter(|site| !is_alone || site.shield() != Shield::Auto);
        self.latencies.measure(net, routed).await;
        let mut declared = Targets::new();
        for site in sites {
            for origin in site.origins_with_workers() {
                declared.insert(own_label(origin), (site, std::slice::from_ref(origin)));
            }
        }
        self.round_trips.measure_targets(net, declared).await;
    }

    /// Returns the origin latencies in milliseconds, by label, to publish through gossip.
    pub fn times(&self) -> BTreeMap<String, f64> {
        let mut times = self.latencies.advertised();
        for label in self.refusals.labels() {
            times.entry(label).and_modify(|ms| *ms = UNREACHABLE_MS);
        }
        times
    }
}

/// Returns the label of a single origin. The same URL is another server in each tunnel.
pub(super) fn own_label(origin: &Origin) -> String {
    format!("{origin} {}", origin.tunnel.as_deref().unwrap_or_default())
}

/// The origins to measure, with their site, by label.
type Targets<'a> = BTreeMap<String, (&'a Site, &'a [Origin])>;

/// Latency to the origins of all sites whose shields depend on it, by [label](origin_label).
#[derive(Debug)]
pub(super) struct Latencies {
    by_label: Mutex<HashMap<String, Latency>>,
    distances: Distances,
}

impl Latencies {
    pub(super) fn new(distances: Distances) -> Self {
        Self {
            by_label: Mutex::default(),
            distances,
        }
    }

    /// Returns an empty record that measures in the same way.
    pub(super) fn isolated(&self) -> Self {
        Self::new(self.distances.clone())
    }

    /// Returns the latencies to advertise, by label, in milliseconds; [`UNREACHABLE_MS`] if no origin is reachable.
    pub(super) fn advertised(&self) -> BTreeMap<String, f64> {
        let existing = locked(&self.by_label);
        let advertised = existing
            .iter()
            .map(|(label, latency)| (label.clone(), latency.advertised_ms));
        advertised.collect()
    }

    /// Schedules a measurement now, because a request could not connect to an origin of `site`. Routes must not lead
    /// to a node that has lost its connection to the origin.
    pub(super) fn expedite(&self, site: &Site) {
        let mut existing = locked(&self.by_label);
        let latency = origin_label(site).and_then(|label| existing.get_mut(&*label));
        if let Some(latency) = latency.filter(|latency| latency.successes >= INITIAL_SAMPLES) {
            latency.due = None;
        }
    }

    /// Measures those of `sites` that are due. `sites` are all sites; forgets any other. Skips sites beyond
    /// [`ORIGINS_MAX`], because their times could not be advertised. `net` returns the network for an origin.
    pub(super) async fn measure(
        &self,
        net: impl Fn(&Site, &Origin) -> Arc<dyn Net>,
        sites: impl Iterator<Item = &Site>,
    ) {
        let labelled = sites.filter_map(|site| {
            Some((
                origin_label(site)?.into_owned(),
                (site, site.main_origins()),
            ))
        });
        self.measure_targets(net, labelled.collect()).await;
    }

    /// Returns the latency with this label, if the origin is reachable.
    pub(super) fn of(&self, label: &str) -> Option<Duration> {
        let ms = locked(&self.by_label).get(label)?.advertised_ms;
        (ms < UNREACHABLE_MS).then(|| Duration::from_secs_f64(ms / 1_000.0))
    }

    async fn measure_targets(
        &self,
        net: impl Fn(&Site, &Origin) -> Arc<dyn Net>,
        labelled: Targets<'_>,
    ) {
        let now = Instant::now();
        let mut sites: Vec<_> = labelled.into_iter().take(ORIGINS_MAX).collect();
        {
            let mut existing = locked(&self.by_label);
            existing.retain(|known, _| sites.iter().any(|(label, _)| label == known));
            sites.retain(|(label, _)| {
                existing
                    .get(label)
                    .is_none_or(|latency| latency.is_due(now))
            });
        }
        let net = &net;
        stream::iter(sites)
            .for_each_concurrent(CONCURRENCY_MAX, |(label, (site, origins))| async move {
                let mut took = connect_time(net, site, origins).await;
                if !locked(&self.by_label).contains_key(&label) {
                    // The first result moves shields at once, so it must not rest on one sample.
                    let again = connect_time(net, site, origins).await;
                    took = took.into_iter().chain(again).min();
                }
                let ms = took.map(|took| self.distances.origin_ms(took));
                debug!(site = site.name, ms, "origin measured");
                let mut existing = locked(&self.by_label);
                let latency = existing.entry(label).or_insert(Latency::UNKNOWN);
                latency.record(ms, Instant::now());
            })
            .await;
    }
}

/// Measures the time to connect to the nearest of `origins`.
async fn connect_time(
    net: impl Fn(&Site, &Origin) -> Arc<dyn Net>,
    site: &Site,
    origins: &[Origin],
) -> Option<Duration> {
    let mut times = Vec::new();
    for origin in origins.iter().take(ORIGINS_MEASURED_MAX) {
        let (host, port) = origin.address()?;
        times.extend(round_trip(&*net(site, origin), &format!("{host}:{port}")).await);
    }
    times.into_iter().min()
}

/// Measures the round trip to `address` by connecting, with the kernel's timing if there is one. A loopback address may
/// be the near end of a tunnel, such as `ssh -L`, which accepts at once. The time until the far end responds to a close
/// then shows the distance.
async fn round_trip(net: &dyn Net, address: &str) -> Option<Duration> {
    let mut shortest = Duration::MAX;
    for _ in 0..TUNNEL_SAMPLES {
        let started = Instant::now();
        let dialed = timeout(CONNECT_TIMEOUT.get(), net.dial(address))
            .await
            .ok()?
            .ok()?;
        let connected = dialed.round_trip().unwrap_or_else(|| started.elapsed());
        if !dialed.to.is_some_and(|remote| remote.ip().is_loopback()) {
            return Some(connected);
        }
        let mut stream = dialed.stream;
        let closing = async { stream.shutdown().await.and(stream.read(&mut [0]).await) };
        match timeout(TUNNEL_ROUND_TRIPS.end, closing).await {
            Ok(_) if started.elapsed() >= TUNNEL_ROUND_TRIPS.start => {
                shortest = shortest.min(started.elapsed())
            }
            _ => return Some(connected),
        }
    }
    Some(shortest)
}

#[cfg(test)]
mod tests {
    use runtime::net::SystemNet;
    use tokio::net::TcpListener;

    use super::*;
    use crate::http_client::dial::Dialer;

    /// Records `samples`, and returns the latency that is advertised after each.
    fn advertised(latency: &mut Latency, samples: &[Option<f64>]) -> Vec<f64> {
        let record = |ms: &Option<f64>| {
            latency.record(*ms, Instant::now());
            latency.advertised_ms
        };
        samples.iter().map(record).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn advertised_latency_ignores_small_changes() {
        let mut latency = Latency::UNKNOWN;
        let now = Instant::now();
        assert!(latency.is_due(now));
        assert_eq!(advertised(&mut latency, &[Some(90.0)]), [90.0]);
        assert!(!latency.is_due(now) && latency.is_due(now + INITIAL_INTERVAL));
        // Later measurements exclude the DNS lookup. A lower time applies at once.
        let samples = [20.0, 24.0, 24.0, 24.0, 17.0].map(Some);
        assert_eq!(advertised(&mut latency, &samples), [20.0; 5]);
        assert!(!latency.is_due(now + INITIAL_INTERVAL) && latency.is_due(now + INTERVAL));
        // Next to the origin, noise is a large share of the latency.
        let samples = [0.5, 0.1, 0.9, 0.9, 0.9].map(Some);
        assert_eq!(advertised(&mut latency, &samples), [0.5; 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_higher_latency_is_advertised_only_when_further_samples_confirm_it() {
        let mut latency = Latency::UNKNOWN;
        let now = Instant::now();
        let samples = [2.0, 2.0, 2.0, 300.0, 2.0, 300.0, 300.0].map(Some);
        assert_eq!(advertised(&mut latency, &samples), [2.0; 7]);
        assert!(latency.is_due(now + INITIAL_INTERVAL));
        assert_eq!(advertised(&mut latency, &[Some(60.0)]), [60.0]);
        assert!(!latency.is_due(now + INITIAL_INTERVAL));
    }

    #[test]
    fn repeated_failures_clear_the_measured_origin_latency() {
        let mut latency = Latency::UNKNOWN;
        let outage = advertised(&mut latency, &[Some(5.0), None, None, None]);
        assert_eq!(outage, [5.0, 5.0, 5.0, UNREACHABLE_MS]);
        for _ in 0..100 {
            latency.record(None, Instant::now());
            assert!(latency.is_due(Instant::now() + RETRY_INTERVAL_MAX));
        }
        assert_eq!(advertised(&mut latency, &[Some(7.0)]), [7.0]);
    }

    #[tokio::test]
    async fn measures_the_nearest_origin_of_sites_with_a_cluster_shield() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let here = format!("http://{}", listener.local_addr().unwrap());
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = format!("http://{}", closed.local_addr().unwrap());
        drop(closed);
        let site = |name, origins: &[&str], shield| {
            let mut site = Site::new(name, &["www.test"], origins);
            site.shield = Some(shield);
            site
        };
        let sites = [
            site("both", &[&gone, &here], Shield::Cluster),
            site("gone", &[&gone], Shield::Cluster),
            site("own", &[&here], Shield::Region),
        ];
        let existing = Latencies::new(Distances::Measured);
        existing
            .measure(|_, _| Arc::new(SystemNet), sites.iter())
            .await;
        let advertised = existing.advertised();
        assert_eq!(advertised.keys().collect::<Vec<_>>(), ["both", "gone"]);
        assert!((0.0..1e3).contains(&advertised["both"]), "{advertised:?}");
        assert!(advertised["gone"] >= UNREACHABLE_MS);
        // The measured sites are removed from the registry, so their latencies are forgotten.
        existing
            .measure(|_, _| Arc::new(SystemNet), sites[2..].iter())
            .await;
        assert!(existing.advertised().is_empty());
    }

    #[test]
    fn an_overestimate_at_startup_is_corrected_soon_after_the_load_ends() {
        for (busy_s, corrected_s) in [(1, 2), (10, 20), (40, 52), (100, 116), (600, 800)] {
            let mut latency = Latency::UNKNOWN;
            let start = Instant::now();
            let mut now = start;
            while (now - start).as_secs() < busy_s {
                latency.record(Some(90.0), now);
                now = latency.due.unwrap();
            }
            assert_eq!((now - start).as_secs(), corrected_s);
            assert_eq!(advertised(&mut latency, &[Some(9.0)]), [9.0]);
        }
    }

    #[test]
    fn a_node_uses_its_own_latency_as_gossip_rounds_it() {
        let mut latency = Latency::UNKNOWN;
        assert_eq!(advertised(&mut latency, &[Some(9.96)]), [10.0]);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_latency_excludes_the_time_that_the_process_waits_for_a_cpu() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let net = Dialer::new(Arc::new(SystemNet));
        let stall = Duration::from_secs(3_600);
        let mut measuring = Box::pin(round_trip(&net, &address));
        assert!(futures_util::FutureExt::now_or_never(&mut measuring).is_none());
        let _accepted = listener.accept().await.unwrap();
        tokio::time::pause();
        tokio::time::advance(stall).await;
        assert!(measuring.await.unwrap() < stall);
    }
}
