//! Protects the public listeners from floods, by what the configuration says now.
//!
//! Limits by address hold for the address that a PROXY header names. They do not hold for trusted proxies, through which
//! any number of visitors may come.

use std::{net::IpAddr, sync::Arc};

use arc_swap::ArcSwap;
use cluster::{
    clients::{Clients, Connected},
    network::Network,
};
use tokio::{sync::Semaphore, task::spawn_blocking, time::Instant};

use super::{connection::Arrival, stream::FrameLimits, vanished::has_vanished};
use crate::{
    config::{Config, LimitsSection},
    floods::Floods,
    metrics::Flood,
};

/// A client with more than this part of all places has so many more than others that it gives way before them.
const LARGE_SHARE: usize = 16;
/// Connections a second that are closed while their clients still send a body. More of them are a flood.
const EARLY_CLOSES_PER_S: u32 = 10;

/// Protects listeners together: a client's connections count whichever it comes to. A clone-able handle.
#[derive(Clone)]
pub(crate) struct Guard(Arc<Shared>);

struct Shared {
    config: Arc<ArcSwap<Config>>,
    floods: Floods,
    clients: Clients,
    /// Handshakes over QUIC from addresses that may be forged.
    unproven: Clients,
    /// Connections that were closed within an upload, by the address of this node: a flood may come from many clients.
    closed_early: Clients,
    scarce_memory: fn() -> Option<u64>,
    /// For one look at a time whether a client has vanished.
    looking: Semaphore,
}

impl Guard {
    /// `scarce_memory` gives the bytes that are left, if they are few. It may block for a moment.
    pub(crate) fn new(
        config: Arc<ArcSwap<Config>>,
        floods: Floods,
        scarce_memory: fn() -> Option<u64>,
    ) -> Self {
        Self(Arc::new(Shared {
            config,
            floods,
            clients: Clients::default(),
            unproven: Clients::default(),
            closed_early: Clients::default(),
            scarce_memory,
            looking: Semaphore::new(1),
        }))
    }

    /// Counts a connection from `from`; `None`: there are too many from there.
    pub(super) fn connect(&self, from: IpAddr) -> Option<Connected> {
        let Some(most) = self.limit(from, |limits| limits.connections_of(from)) else {
            return Some(Connected::default());
        };
        let connected = self.0.clients.connect(from, most);
        if connected.is_none() {
            self.count(Flood::Connections, from);
        }
        connected
    }

    /// Whether a TLS handshake may begin. Over QUIC an address may be forged as long as it `is_proven` by nothing, so such
    /// handshakes do not count for the client at that address.
    pub(super) fn may_shake_hands(&self, from: IpAddr, is_proven: bool) -> bool {
        let Some(per_s) = self.limit(from, |limits| limits.handshakes_of(from)) else {
            return true;
        };
        let clients = match is_proven {
            true => &self.0.clients,
            false => &self.0.unproven,
        };
        let may_begin = clients.may_begin(from, per_s, Instant::now());
        if is_proven && !may_begin {
            self.count(Flood::Handshakes, from);
        }
        may_begin
    }

    /// How many connections a client has, if it has far more than others while there are so many `places`; else 0.
    pub(super) fn excess(&self, from: IpAddr, places: usize) -> usize {
        let connections = self.0.clients.connections(from);
        match connections > places / LARGE_SHARE {
            true => connections,
            false => 0,
        }
    }

    /// Counts a connection that ends while its client still sends a body. `false`: there is a flood of those.
    pub(super) fn may_close_early(&self, arrival: &Arrival) -> bool {
        let closed = &self.0.closed_early;
        closed.may_begin(arrival.to.ip(), EARLY_CLOSES_PER_S, Instant::now())
    }

    /// The frames that an HTTP/2 client may send. A trusted proxy may send any number of them, because it speaks for any
    /// number of clients; but its heads have the same limit.
    pub(super) fn frames(&self, arrival: &Arrival) -> FrameLimits {
        let config = self.0.config.load();
        let limits = &config.limits;
        let is_proxy = contains(&config.listen.trusted_proxies, arrival.from.ip());
        let of_client = |per_s: u32| if is_proxy { 0 } else { per_s };
        FrameLimits {
            resets: of_client(limits.h2_resets),
            settings: of_client(limits.h2_settings),
            pings: of_client(limits.h2_pings),
            idle: of_client(limits.h2_idle_frames),
            head_bytes_max: usize::try_from(limits.head.0).unwrap_or(usize::MAX),
        }
    }

    /// Bytes per second below which a client is slow.
    pub(super) fn rate_min(&self) -> u64 {
        self.0.config.load().limits.rate_min.0
    }

    /// How many bytes of memory are left; `None`: enough.
    pub(super) async fn scarce_memory(&self) -> Option<u64> {
        spawn_blocking(self.0.scarce_memory).await.ok().flatten()
    }

    /// Whether the client of an open connection has vanished. A look reads all connections of this machine, so there is one at a
    /// time. Clients that end meanwhile count as slow.
    pub(super) async fn has_vanished(&self, arrival: &Arrival) -> bool {
        let Ok(_turn) = self.0.looking.try_acquire() else {
            return false;
        };
        let (from, port) = (arrival.from, arrival.to.port());
        let looked = spawn_blocking(move || has_vanished(from, port)).await;
        looked.unwrap_or(false)
    }

    /// The client at `from` has reached a limit.
    pub(super) fn count(&self, limit: Flood, from: IpAddr) {
        self.0.floods.count(limit, from);
    }

    /// The limit for the client at `from`; `None`: there is none, or it is a trusted proxy.
    fn limit<T>(&self, from: IpAddr, of: impl Fn(&LimitsSection) -> Option<T>) -> Option<T> {
        let config = self.0.config.load();
        let is_proxy = contains(&config.listen.trusted_proxies, from);
        of(&config.limits).filter(|_| !is_proxy)
    }
}

fn contains(networks: &[Network], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(address))
}
