//! Latency to the origins of sites: the time to open a connection, which excludes the origin's own work. All nodes
//! measure it in the same way, and before the first request, so that they agree early on which nodes are near
//! ([`cluster::placement::near_origin`]).

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::Mutex,
    time::Duration,
};

use cluster::{
    membership::node::{ORIGINS_MAX, UNREACHABLE_MS},
    placement::origin_label,
    site::{Site, origin::Origin, rules::Shield},
};
use futures_util::{StreamExt as _, stream};
use runtime::net::Net;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};
use tracing::debug;

use super::Origins;
use crate::lock;

/// Time between two latency measurements of a site's origins. With a thousand nodes, an origin sees three connections a
/// second.
const INTERVAL: Duration = Duration::from_secs(300);
/// Interval between the first few measurements, which is short because the first one includes the DNS lookup.
const INITIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between two measurements of an unreachable origin, so that routes return soon after an outage.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Successes in a row after which a site is measured every [`INTERVAL`].
const INITIAL_SAMPLES: u32 = 3;
/// Failures in a row after which an origin no longer counts as near.
const FAILURES_MAX: u32 = 3;
/// An origin that takes longer to connect to is not near.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The times to close a connection that indicate a tunnel, if that many samples in a row are in this range. A shorter
/// time is a local server's own delay, and a longer one means that it ignores the close.
const TUNNEL_ROUND_TRIPS: Range<Duration> = Duration::from_millis(40)..Duration::from_millis(600);
const TUNNEL_SAMPLES: usize = 3;
/// Maximum number of a site's origins whose latency is measured. The lowest latency counts.
const ORIGINS_MEASURED_MAX: usize = 4;
/// Maximum number of sites whose origin latency is measured concurrently.
const CONCURRENCY_MAX: usize = 8;
/// When a measured connect time is higher than the latency estimate, the estimate rises by this fraction of the
/// difference. The shortest recent time is the network latency; anything above it may be queueing.
const DRIFT: f64 = 0.25;
/// The advertised origin latency is updated only when the estimate differs from it by more than this factor, so that
/// noise does not move keys to other shields.
const CHANGE_FACTOR: f64 = 1.25;

/// The latency of one site's origins.
#[derive(Clone, Copy, Debug, Default)]
struct Latency {
    /// The connect time to the origin, in milliseconds: as measured, and as advertised to other nodes.
    times: Option<(f64, f64)>,
    successes: u32,
    failures: u32,
    due: Option<Instant>,
}

impl Latency {
    /// Records a measurement; `None` if no origin could be reached.
    fn record(&mut self, ms: Option<f64>, now: Instant) {
        match ms {
            Some(ms) => {
                self.failures = 0;
                self.successes = self.successes.saturating_add(1);
                self.times = Some(match self.times {
                    None => (ms, ms),
                    Some((existing, advertised)) => {
                        let ms = ms.min(existing + DRIFT * (ms - existing).max(0.0));
                        let same =
                            (advertised / CHANGE_FACTOR..advertised * CHANGE_FACTOR).contains(&ms);
                        (ms, if same { advertised } else { ms })
                    }
                });
            }
            None => {
                self.failures = self.failures.saturating_add(1);
                self.successes = 0;
                if self.failures >= FAILURES_MAX {
                    self.times = None;
                }
            }
        }
        let pause = match self.successes < INITIAL_SAMPLES {
            // The longer an origin is unreachable, the more rarely it is tried.
            true => {
                RETRY_INTERVAL_MAX.min(INITIAL_INTERVAL.saturating_mul(1 << self.failures.min(16)))
            }
            false => INTERVAL,
        };
        self.due = Some(now + pause);
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due.is_none_or(|due| due <= now)
    }
}

impl Origins {
    /// Measures the latency to the origins of those `sites` whose shields depend on it, unless it was measured
    /// recently. `sites` must be all sites. An edge that `is_alone` has no routes to compare.
    pub async fn measure(&self, sites: impl Iterator<Item = &Site>, is_alone: bool) {
        let sites = sites.filter(|site| !is_alone || site.shield() != Shield::Auto);
        self.latencies.measure(|site| self.net(site), sites).await;
    }

    /// Returns the origin latencies in milliseconds, by label, to publish through gossip.
    pub fn times(&self) -> BTreeMap<String, f64> {
        self.latencies.advertised()
    }
}

/// Latency to the origins of all sites whose shields depend on it, by [label](origin_label).
#[derive(Debug, Default)]
pub(super) struct Latencies(Mutex<HashMap<String, Latency>>);

impl Latencies {
    /// Returns the latencies to advertise, by label, in milliseconds; [`UNREACHABLE_MS`] if no origin is reachable.
    pub(super) fn advertised(&self) -> BTreeMap<String, f64> {
        let existing = lock(&self.0);
        let advertised = |latency: &Latency| {
            latency
                .times
                .map_or(UNREACHABLE_MS, |(_, advertised)| advertised)
        };
        let advertised = existing
            .iter()
            .map(|(site, latency)| (site.clone(), advertised(latency)));
        advertised.collect()
    }

    /// Schedules a measurement now, because a request could not connect to an origin of `site`. Routes must not lead
    /// to a node that has lost its connection to the origin.
    pub(super) fn expedite(&self, site: &Site) {
        let mut existing = lock(&self.0);
        let latency = origin_label(site).and_then(|label| existing.get_mut(&*label));
        if let Some(latency) = latency.filter(|latency| latency.successes >= INITIAL_SAMPLES) {
            latency.due = None;
        }
    }

    /// Measures those of `sites` that are due. `sites` are all sites; forgets any other. Skips sites beyond
    /// [`ORIGINS_MAX`], because their times could not be advertised. `net` is the network as a site may use it.
    pub(super) async fn measure<N: Net>(
        &self,
        net: impl Fn(&Site) -> N,
        sites: impl Iterator<Item = &Site>,
    ) {
        let now = Instant::now();
        let labelled = sites.filter_map(|site| Some((origin_label(site)?.into_owned(), site)));
        let labelled: BTreeMap<String, &Site> = labelled.collect();
        let mut sites: Vec<_> = labelled.into_iter().take(ORIGINS_MAX).collect();
        {
            let mut existing = lock(&self.0);
            existing.retain(|known, _| sites.iter().any(|(label, _)| label == known));
            sites.retain(|(label, _)| {
                existing
                    .get(label)
                    .is_none_or(|latency| latency.is_due(now))
            });
        }
        let net = &net;
        stream::iter(sites)
            .for_each_concurrent(CONCURRENCY_MAX, |(label, site)| async move {
                let ms = connect_ms(&net(site), site).await;
                debug!(site = site.name, ms, "origin measured");
                let mut existing = lock(&self.0);
                let latency = existing.entry(label).or_default();
                latency.record(ms, Instant::now());
            })
            .await;
    }
}

/// Measures the time to connect to the site's nearest origin, in milliseconds.
async fn connect_ms(net: &dyn Net, site: &Site) -> Option<f64> {
    let addresses = site.origins.iter().filter_map(Origin::address);
    stream::iter(addresses.take(ORIGINS_MEASURED_MAX))
        .filter_map(|(host, port)| async move {
            let took = round_trip(net, &format!("{host}:{port}")).await?;
            Some(took.as_secs_f64() * 1e3)
        })
        .collect::<Vec<f64>>()
        .await
        .into_iter()
        .min_by(f64::total_cmp)
}

/// Measures the round trip to `address` as the time to connect. A loopback address may be the near end of a tunnel, such
/// as `ssh -L`, which accepts at once. The time until the far end responds to a close then shows the distance.
async fn round_trip(net: &dyn Net, address: &str) -> Option<Duration> {
    let mut shortest = Duration::MAX;
    for _ in 0..TUNNEL_SAMPLES {
        let started = Instant::now();
        let (mut stream, remote) = timeout(CONNECT_TIMEOUT, net.dial(address))
            .await
            .ok()?
            .ok()?;
        let connected = started.elapsed();
        if !remote.is_some_and(|remote| remote.ip().is_loopback()) {
            return Some(connected);
        }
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

    fn times(latency: &Latency) -> (f64, f64) {
        latency.times.unwrap()
    }

    #[test]
    fn advertised_latency_ignores_small_changes() {
        let (mut latency, now) = (Latency::default(), Instant::now());
        assert!(latency.is_due(now));
        latency.record(Some(90.0), now);
        assert_eq!(times(&latency), (90.0, 90.0));
        assert!(!latency.is_due(now) && latency.is_due(now + INITIAL_INTERVAL));
        // Later measurements exclude the DNS lookup. A lower time applies at once; a higher one may be due to queueing,
        // so it counts only in part.
        latency.record(Some(20.0), now);
        latency.record(Some(24.0), now);
        assert_eq!(times(&latency), (21.0, 20.0));
        assert!(!latency.is_due(now + INITIAL_INTERVAL) && latency.is_due(now + INTERVAL));
        for _ in 0..30 {
            latency.record(Some(60.0), now);
        }
        let (ms, advertised) = times(&latency);
        assert!(
            ms > 59.0 && (48.0..=60.0).contains(&advertised),
            "{ms} {advertised}"
        );
    }

    #[test]
    fn repeated_failures_clear_the_measured_origin_latency() {
        let (mut latency, now) = (Latency::default(), Instant::now());
        latency.record(Some(5.0), now);
        latency.record(None, now);
        latency.record(None, now);
        assert_eq!(times(&latency), (5.0, 5.0));
        latency.record(None, now);
        assert_eq!(latency.times, None);
        for _ in 0..100 {
            latency.record(None, now);
            assert!(latency.is_due(now + INTERVAL));
        }
        latency.record(Some(7.0), now);
        assert_eq!(times(&latency), (7.0, 7.0));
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
        let existing = Latencies::default();
        existing.measure(|_| SystemNet, sites.iter()).await;
        let advertised = existing.advertised();
        assert_eq!(advertised.keys().collect::<Vec<_>>(), ["both", "gone"]);
        assert!((0.0..1e3).contains(&advertised["both"]), "{advertised:?}");
        assert!(advertised["gone"] >= UNREACHABLE_MS);
        // The measured sites are removed from the registry, so their latencies are forgotten.
        existing.measure(|_| SystemNet, sites[2..].iter()).await;
        assert!(existing.advertised().is_empty());
    }
}
