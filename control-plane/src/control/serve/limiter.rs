//! Limits each client's connections across all public listeners, so that one client cannot take every slot.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
};

use runtime::{
    clients::{Clients, ConnectionGuard, Tally},
    sync::locked,
};
use settings::network::Network;
use tokio::time::Instant;
use tracing::warn;

use crate::metrics::Metrics;

/// Per-client connection counters. Clones share them.
#[derive(Clone)]
pub(crate) struct ClientLimiter(Arc<Shared>);

struct Shared {
    /// Maximum connections per client; 0 means no limit.
    connections_max: usize,
    /// Proxies, which are exempt because they carry many clients. Loopback addresses are exempt too.
    proxies: Vec<Network>,
    clients: Clients,
    refused: Mutex<Tally>,
    metrics: Arc<Metrics>,
}

impl ClientLimiter {
    pub(crate) fn new(max: usize, proxies: Vec<Network>, metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(Shared {
            connections_max: max,
            proxies,
            clients: Clients::default(),
            refused: Mutex::default(),
            metrics,
        }))
    }

    /// Admits and counts a connection from `from`. Returns `None` if the client is at its limit.
    pub(crate) fn admit(&self, from: IpAddr) -> Option<ConnectionGuard> {
        let Shared {
            connections_max: max,
            proxies,
            ..
        } = &*self.0;
        let is_exempt = *max == 0
            || from.to_canonical().is_loopback()
            || proxies.iter().any(|proxy| proxy.contains(from));
        if is_exempt {
            return Some(ConnectionGuard::default());
        }
        let connected = self.0.clients.connect(from, *max);
        if connected.is_none() {
            self.count_refusal(from);
        }
        connected
    }

    fn count_refusal(&self, from: IpAddr) {
        self.0.metrics.refused_connection();
        let now = Instant::now();
        let mut refused = locked(&self.0.refused);
        refused.add(from, now);
        let report = refused.due(1, now);
        drop(refused);
        if let Some(report) = report {
            warn!(
                times = report.times,
                addresses = report.clients,
                most_from = %report.most_from,
                "refused connections from clients that reached limits.connections_per_address; logged once a minute"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_to_all_but_proxies_and_loopback() {
        let proxies = vec!["192.0.2.0/24".parse().unwrap()];
        let limiter = ClientLimiter::new(2, proxies, Arc::new(Metrics::new()));
        for (from, admitted) in [
            ("198.51.100.1", 2),
            ("2001:db8::1", 2),
            ("192.0.2.7", 5),
            ("127.0.0.1", 5),
            ("::ffff:127.0.0.1", 5),
        ] {
            let open: Vec<_> = (0..5)
                .filter_map(|_| limiter.admit(from.parse().unwrap()))
                .collect();
            assert_eq!(open.len(), admitted, "{from}");
            drop(open);
            assert!(limiter.admit(from.parse().unwrap()).is_some());
        }
    }
}
