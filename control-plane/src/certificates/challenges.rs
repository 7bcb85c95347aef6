//! Distributes the zone with the certificates, and publishes DNS-01 challenges: in the zone, and through the owner's
//! command.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use cluster::{
    certificate::acme::DnsChallenges,
    wire::{Zone, challenge_name},
};
use runtime::sync::locked;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use tracing::warn;

use super::{
    Certificates, CertificatesError,
    snapshot::{CHALLENGES_KEY, ZONE_KEY},
};
use crate::{
    nodes::{
        dns::{Dns, records::is_alias},
        topology::Topology,
    },
    store::{Change, Condition, json},
};

/// How long an order waits for all live name servers to serve its challenge.
const NAME_SERVERS_TIMEOUT: Duration = Duration::from_secs(20);

impl Certificates {
    /// Checks whether DNS challenges can be published.
    pub(crate) fn has_dns_challenges(&self, dns: &Dns) -> bool {
        dns.command.is_some() || self.snapshot().zone().is_some()
    }

    /// Stores the configured zone, if it differs. A shared store keeps a zone that this control plane lacks, because
    /// removing it would take all sites offline.
    pub(crate) async fn set_zone(
        &self,
        configured: Option<&Zone>,
    ) -> Result<(), CertificatesError> {
        let change = match configured {
            _ if self.snapshot().zone().map(AsRef::as_ref) == configured => return Ok(()),
            Some(zone) => Change::put(ZONE_KEY, json(zone)),
            None if self.store.is_shared() => return Ok(()),
            None => Change::delete(ZONE_KEY),
        };
        self.change(Vec::new(), "", None, vec![change], None)
            .await
            .map(drop)
    }
}

/// The challenges of the control plane that holds the lease.
pub(super) struct Challenges {
    certificates: Certificates,
    term: Condition,
    dns: Dns,
    topology: watch::Receiver<Arc<Topology>>,
    /// The values, by the name of their order.
    current: Mutex<BTreeMap<String, String>>,
    /// Lets one change be published at a time, so that an older state never replaces a newer one.
    turn: Semaphore,
}

impl Challenges {
    pub(super) fn new(
        certificates: Certificates,
        term: Condition,
        dns: Dns,
        topology: watch::Receiver<Arc<Topology>>,
    ) -> Self {
        Self {
            certificates,
            term,
            dns,
            topology,
            current: Mutex::default(),
            turn: Semaphore::new(1),
        }
    }

    /// Publishes the current values after those of `name` have changed. Returns the version that name servers need.
    async fn apply(&self, name: &str) -> Result<u64, String> {
        let _turn = self.turn.acquire().await;
        let (current, zone) = (
            locked(&self.current).clone(),
            self.certificates.snapshot().zone().cloned(),
        );
        let mut version = 0;
        if zone.is_some() {
            let put = vec![Change::put(CHALLENGES_KEY, json(&current))];
            let stored = self
                .certificates
                .change(Vec::new(), "", None, put, Some(&self.term))
                .await;
            version = stored.map_err(|error| format!("cannot store the challenge: {error}"))?;
        }
        if let Some(command) = self
            .dns
            .command
            .as_ref()
            .filter(|_| zone.is_none_or(|zone| !zone.contains(name)))
        {
            let record = challenge_name(name);
            let values = current
                .iter()
                .filter(|(other, _)| challenge_name(other) == record);
            let arguments: Vec<_> = [&record]
                .into_iter()
                .chain(values.map(|(_, value)| value))
                .cloned()
                .collect();
            command.call("challenge", &arguments).await?;
        }
        Ok(version)
    }
}

#[async_trait]
impl DnsChallenges for Challenges {
    async fn is_delegated(&self, name: &str) -> bool {
        if self.dns.command.is_some() {
            return true;
        }
        let Some(zone) = self.certificates.snapshot().zone().cloned() else {
            return false;
        };
        let is_served = self
            .topology
            .borrow()
            .name_servers()
            .any(|server| server.steering.zone_version > 0);
        let (record, target) = (challenge_name(name), zone.challenge_target(name));
        is_served
            && (zone.contains(name)
                || is_alias(&self.dns.resolver, &record, &target).await == Some(true))
    }

    async fn publish(&self, name: &str, value: String) -> Result<(), String> {
        locked(&self.current).insert(name.to_owned(), value);
        let version = self.apply(name).await?;
        let mut topology = self.topology.clone();
        let is_served = |topology: &Arc<Topology>| {
            topology
                .name_servers()
                .all(|server| server.steering.zone_version >= version)
        };
        if timeout(NAME_SERVERS_TIMEOUT, topology.wait_for(is_served))
            .await
            .is_err()
        {
            warn!(
                name,
                "some name servers lack the DNS challenge; the order may fail"
            );
        }
        Ok(())
    }

    async fn withdraw(&self, name: &str) {
        let was_published = locked(&self.current).remove(name).is_some();
        if was_published && let Err(error) = self.apply(name).await {
            warn!(name, error, "cannot remove the DNS challenge");
        }
    }
}
