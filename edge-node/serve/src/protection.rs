//! Flood protection for the public listeners, using the current configuration.
//!
//! Per-address limits apply to the address in a PROXY header, if there is one. They do not apply to trusted proxies,
//! through which any number of visitors may come.

mod vanished;

use std::{net::IpAddr, sync::Arc};

use arc_swap::ArcSwap;
use runtime::{
    clients::{Clients, ConnectionGuard},
    task::spawn_blocking,
};
use settings::network::Network;
use tokio::{sync::Semaphore, time::Instant};

use self::vanished::has_vanished;
use super::connection::ConnectionInfo;
use crate::{
    config::LimitsSection,
    floods::{Flood, Floods},
};

/// A client that holds more than 1/`LARGE_SHARE` of all connection slots is disconnected before others.
const LARGE_SHARE: usize = 16;
/// Connections per second that may be closed while their clients are still sending a body. More count as a flood.
const EARLY_CLOSES_PER_S: u32 = 10;

/// Flood protection shared by several listeners: a client's connections count across all of them. A clone-able handle.
#[derive(Clone)]
pub struct FloodProtection(Arc<Shared>);

/// The settings of a [`FloodProtection`].
pub struct FloodProtectionConfig {
    /// The limits.
    pub limits: LimitsSection,
    /// The proxies to which no per-address limit applies.
    pub trusted_proxies: Vec<Network>,
}

/// The frames that an HTTP/2 client may send per second, averaged over a few seconds; 0: no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameLimits {
    pub(crate) resets: u32,
    pub(crate) settings: u32,
    pub(crate) pings: u32,
    /// Priority frames and other frames that request nothing.
    pub(crate) idle: u32,
    /// Maximum size of a request's header block, which determines the allowed number of CONTINUATION frames.
    pub(crate) head_bytes_max: usize,
}

struct Shared {
    config: ArcSwap<FloodProtectionConfig>,
    floods: Floods,
    clients: Clients,
    /// QUIC handshakes from addresses that may be spoofed.
    unvalidated: Clients,
    /// The rate of connections closed during an upload. It is tracked per local address, not per client, because a
    /// flood may come from many clients.
    closed_early: Clients,
    scarce_memory: fn() -> Option<u64>,
    /// Allows only one check for a vanished client at a time.
    vanish_check: Semaphore,
}

impl FloodProtection {
    /// Creates the flood protection. `scarce_memory` returns the free bytes if memory is low, and may block briefly.
    pub fn new(
        config: FloodProtectionConfig,
        floods: Floods,
        scarce_memory: fn() -> Option<u64>,
    ) -> Self {
        Self(Arc::new(Shared {
            config: ArcSwap::from_pointee(config),
            floods,
            clients: Clients::default(),
            unvalidated: Clients::default(),
            closed_early: Clients::default(),
            scarce_memory,
            vanish_check: Semaphore::new(1),
        }))
    }

    /// Applies new settings, also to open connections.
    pub fn configure(&self, config: FloodProtectionConfig) {
        self.0.config.store(Arc::new(config));
    }

    /// Counts a connection from `from`. Returns `None` if that address has too many.
    pub(super) fn connect(&self, from: IpAddr) -> Option<ConnectionGuard> {
        let Some(max) = self.limit(from, |limits| limits.connections_max(from)) else {
            return Some(ConnectionGuard::default());
        };
        let connected = self.0.clients.connect(from, max);
        if connected.is_none() {
            self.count(Flood::Connections, from);
        }
        connected
    }

    /// Checks whether a TLS handshake may start. Over QUIC, an address may be spoofed unless it `is_validated`, so such
    /// handshakes do not count against the client at that address.
    pub(super) fn allows_handshake(&self, from: IpAddr, is_validated: bool) -> bool {
        let Some(per_s) = self.limit(from, |limits| limits.handshakes_max(from)) else {
            return true;
        };
        let clients = if is_validated {
            &self.0.clients
        } else {
            &self.0.unvalidated
        };
        let may_begin = clients.allow(from, per_s, Instant::now());
        if is_validated && !may_begin {
            self.count(Flood::Handshakes, from);
        }
        may_begin
    }

    /// Returns a client's connection count if it holds an excessive share of the `slots` slots, otherwise 0.
    pub(super) fn excess(&self, from: IpAddr, slots: usize) -> usize {
        let connections = self.0.clients.connections(from);
        if connections > slots / LARGE_SHARE {
            connections
        } else {
            0
        }
    }

    /// Counts a connection that closes while its client is still sending a body. Returns false during a flood of those.
    pub(super) fn may_close_early(&self, arrival: &ConnectionInfo) -> bool {
        let closed = &self.0.closed_early;
        closed.allow(arrival.to.ip(), EARLY_CLOSES_PER_S, Instant::now())
    }

    /// Returns the frame limits for an HTTP/2 client. A trusted proxy has no rate limits, because it carries any number
    /// of clients, but it has the same header size limit.
    pub(super) fn frame_limits(&self, arrival: &ConnectionInfo) -> FrameLimits {
        let config = self.0.config.load();
        let limits = &config.limits;
        let is_proxy = contains(&config.trusted_proxies, arrival.from.ip());
        let of_client = |per_s: u32| if is_proxy { 0 } else { per_s };
        FrameLimits {
            resets: of_client(limits.h2_resets),
            settings: of_client(limits.h2_settings),
            pings: of_client(limits.h2_pings),
            idle: of_client(limits.h2_idle_frames),
            head_bytes_max: usize::try_from(limits.head.0).unwrap_or(usize::MAX),
        }
    }

    /// Returns the rate in bytes per second below which a client is slow.
    pub(super) fn rate_min(&self) -> u64 {
        self.0.config.load().limits.rate_min.0
    }

    /// Returns the free memory in bytes if it is low, otherwise `None`.
    pub(super) async fn scarce_memory(&self) -> Option<u64> {
        spawn_blocking(self.0.scarce_memory).await.ok().flatten()
    }

    /// Checks whether the client of an open connection has vanished. A check reads all of this machine's connections,
    /// so only one runs at a time; other clients that end meanwhile count as slow.
    pub(super) async fn has_vanished(&self, arrival: &ConnectionInfo) -> bool {
        let Ok(_turn) = self.0.vanish_check.try_acquire() else {
            return false;
        };
        let from = arrival.from;
        let port = arrival.to.port();
        let checked = spawn_blocking(move || has_vanished(from, port)).await;
        checked.unwrap_or(false)
    }

    /// Records that the client at `from` has hit a limit.
    pub(super) fn count(&self, limit: Flood, from: IpAddr) {
        self.0.floods.count(limit, from);
    }

    /// Returns the limit for the client at `from`, or `None` if there is none or the client is a trusted proxy.
    fn limit<T>(&self, from: IpAddr, of: impl Fn(&LimitsSection) -> Option<T>) -> Option<T> {
        let config = self.0.config.load();
        let is_proxy = contains(&config.trusted_proxies, from);
        of(&config.limits).filter(|_| !is_proxy)
    }
}

fn contains(networks: &[Network], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(address))
}
