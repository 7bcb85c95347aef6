//! A client for trial requests to origins.

use std::sync::{Arc, Mutex};

use super::{
    Origins,
    failures::{Failures, Role},
    overload::Protection,
    selection::OriginStates,
};

impl Origins {
    /// Returns a client with the same network and credentials, but with its own queues and its own record of failures.
    pub fn isolated(&self) -> Self {
        Self {
            dialer: self.dialer.clone(),
            tunnels: self.tunnels.clone(),
            pool: self.pool.clone(),
            custom_pools: Mutex::default(),
            credentials: self.credentials.isolated(),
            events: self.events.clone(),
            states: OriginStates::default(),
            failures: Arc::default(),
            misconfigurations: Arc::default(),
            refusals: Arc::default(),
            digest_mismatches: Arc::default(),
            latencies: self.latencies.isolated(),
            queues: Mutex::default(),
            protection: Protection::default(),
            round_trips: self.round_trips.isolated(),
            service_failures: Failures::of(Role::Service),
            service_queues: Mutex::default(),
        }
    }
}
