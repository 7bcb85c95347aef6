//! Measures the round-trip time of each visitor's connection, once, after its TLS handshake.

use std::{net::SocketAddr, sync::OnceLock, time::Duration};

use membership::Membership;
use runtime::{net::RoundTrips, sync::locked};
use serve::{ConnectionInfo, ConnectionObserver};
use site::privacy::ClientAddress;
use tokio::{sync::mpsc, time::interval};
use tracing::warn;

use super::Dns;

/// Maximum number of connections that wait to be measured. Further ones give no sample.
const VISITS_MAX: usize = 256;
/// Interval between announcements of new measurements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between removals of old samples.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The queue of connections to measure; unset until the cluster has a zone.
pub(super) type VisitQueue = OnceLock<mpsc::Sender<Visit>>;

/// A visitor's connection.
pub(super) struct Visit {
    local: SocketAddr,
    remote: SocketAddr,
    /// The round-trip time, unless the kernel has it.
    round_trip: Option<Duration>,
}

impl ConnectionObserver for Dns {
    fn established(
        &self,
        arrival: &ConnectionInfo,
        host: Option<&str>,
        round_trip: Option<Duration>,
    ) {
        let (Some(visits), Some(host)) = (self.0.visits.get(), host) else {
            return;
        };
        let config = self.0.parts.config.load();
        let sites = self.0.parts.sites.load();
        let is_proxy = config
            .listen
            .trusted_proxies
            .iter()
            .any(|proxy| proxy.contains(arrival.from.ip()));
        let is_allowed = sites
            .map()
            .select(host)
            .is_some_and(|found| found.site.privacy.client_address != ClientAddress::None);
        if is_allowed && !is_proxy && arrival.proxy.is_none() {
            let _ = visits.try_send(Visit {
                local: arrival.to,
                remote: arrival.from,
                round_trip,
            });
        }
    }

    fn count_quic_traffic(&self, sent: u64, received: u64) {
        self.0.parts.meter.add_sent(sent);
        self.0.parts.meter.add_received(received);
    }
}

/// Runs until the future is dropped.
pub(super) async fn run(dns: &Dns, membership: &Membership) {
    let (sender, mut visits) = mpsc::channel(VISITS_MAX);
    let _ = dns.0.visits.set(sender);
    let kernel = RoundTrips::open();
    let mut kernel = kernel.inspect_err(|error| warn!(%error, "cannot open a netlink socket; only HTTP/3 visitors are measured")).ok();
    let mut announce = interval(ANNOUNCE_INTERVAL);
    let mut expire = interval(EXPIRY_INTERVAL);
    loop {
        tokio::select! {
            Some(visit) = visits.recv() => drop(measure(dns, kernel.as_mut(), &visit)),
            _ = announce.tick() => {
                let version = locked(&dns.0.samples).measurements.version();
                membership.update(|me| me.steering.measured = version);
            }
            _ = expire.tick() => locked(&dns.0.samples).expire(dns.0.parts.clock.unix_ms()),
        }
    }
}

/// Records a sample, if the visitor has a location and is still connected.
fn measure(dns: &Dns, kernel: Option<&mut RoundTrips>, visit: &Visit) -> Option<()> {
    let visitor = visit.remote.ip();
    let zone = dns.zone().1?;
    let configured = zone
        .networks
        .iter()
        .filter(|one| one.network.contains(visitor));
    let point = match configured.max_by_key(|one| one.network.prefix()) {
        Some(configured) => configured.point,
        None => dns.0.locations.load().as_ref()?.point(visitor)?,
    };
    let round_trip = visit
        .round_trip
        .or_else(|| kernel?.of(visit.local, visit.remote))?;
    let now_ms = dns.0.parts.clock.unix_ms();
    locked(&dns.0.samples).add(visitor, point, 1e3 * round_trip.as_secs_f32(), now_ms);
    Some(())
}
