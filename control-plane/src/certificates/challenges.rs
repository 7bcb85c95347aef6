//! Distributes the zone with the certificates, and publishes ACME challenges: HTTP tokens to all nodes, and DNS values
//! in the zone and through the owner's command.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use certificate::acme::{AcmeChallenges, ChallengeKind, self_check};
use membership::node::NodeInfo;
use runtime::{net::Net, sync::locked, timer::TimeLimit};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use tracing::warn;
use wire::acme_challenge_name;

use super::{
    Certificates, CertificatesError,
    snapshot::{CHALLENGES_KEY, TOKENS_KEY, ZONE_KEY},
};
use crate::{
    config::DnsConfig,
    nodes::{
        dns::{
            Dns,
            records::{is_alias, is_delegated},
        },
        topology::Topology,
    },
    store::{Change, Condition, json},
};

/// How long an order waits for all live name servers to serve its challenge.
const NAME_SERVERS_TIMEOUT: TimeLimit = TimeLimit::from_secs(20);
/// How long a resolver may reuse a response with TTL 0. A name and its wildcard share a TXT record, so the CA's resolver
/// may have just fetched it for the other order.
const RESOLVER_REUSE_MAX: Duration = Duration::from_secs(1);
/// How long an order waits for all live nodes to have its HTTP token.
const NODES_TIMEOUT: TimeLimit = TimeLimit::from_secs(10);

impl Certificates {
    /// Checks whether DNS challenges can be published.
    pub(crate) fn has_dns_challenges(&self, dns: &Dns) -> bool {
        dns.command.is_some() || self.snapshot().zone().is_some()
    }

    /// Stores the configured zone, if it differs.
    pub(crate) async fn set_zone(&self, config: &DnsConfig) -> Result<(), CertificatesError> {
        let stored = self.snapshot().zone().cloned();
        if let Some(record) = stored.as_ref().and_then(|stored| config.cut_record(stored)) {
            let reason = format!(
                "it ends in the middle of a line and lacks a record of {}, so it may be cut off; if it is complete, \
                 end it with a line break",
                record.name
            );
            tracing::error!(reason, "zone file rejected; keeping the current records");
            runtime::conditions::Condition::Reload.set("the zone file", Some(reason));
        }
        let mut zone = config.zone_after(stored.as_deref());
        if let Some((zone, stored)) = zone.as_mut().zip(stored.as_deref()) {
            zone.follow(stored, self.clock.unix_ms());
        }
        let change = match zone {
            zone if zone.as_ref() == stored.as_deref() => return Ok(()),
            Some(zone) => Change::put(ZONE_KEY, json(&zone)),
            None => Change::delete(ZONE_KEY),
        };
        self.change_items(vec![change], None).await.map(drop)
    }
}

/// The challenges of the control plane that holds the lease.
pub(super) struct ClusterChallenges {
    certificates: Certificates,
    term: Condition,
    dns: Dns,
    topology: watch::Receiver<Arc<Topology>>,
    net: Arc<dyn Net>,
    /// The HTTP tokens, by the name of their order.
    tokens: Mutex<BTreeMap<String, String>>,
    /// The DNS values, by the name of their order.
    current: Mutex<BTreeMap<String, String>>,
    /// Lets one change be published at a time, so that an older state never replaces a newer one.
    turn: Semaphore,
}

impl ClusterChallenges {
    pub(super) fn new(
        certificates: Certificates,
        term: Condition,
        dns: Dns,
        topology: watch::Receiver<Arc<Topology>>,
        net: Arc<dyn Net>,
    ) -> Self {
        Self {
            certificates,
            term,
            dns,
            topology,
            net,
            tokens: Mutex::default(),
            current: Mutex::default(),
            turn: Semaphore::new(1),
        }
    }

    /// Publishes the current HTTP tokens. Returns the version that nodes need.
    pub(super) async fn apply_tokens(&self) -> Result<u64, String> {
        let _turn = self.turn.acquire().await;
        let tokens: Vec<_> = locked(&self.tokens).values().cloned().collect();
        self.store(Change::put(TOKENS_KEY, json(&tokens))).await
    }

    async fn store(&self, change: Change) -> Result<u64, String> {
        let stored = self
            .certificates
            .change_items(vec![change], Some(&self.term));
        stored
            .await
            .map_err(|error| format!("cannot store the challenge: {error}"))
    }

    /// Publishes the current DNS values after those of `name` have changed. Returns the version that name servers need.
    async fn apply(&self, name: &str) -> Result<u64, String> {
        let _turn = self.turn.acquire().await;
        let current = locked(&self.current).clone();
        let zone = self.certificates.snapshot().zone().cloned();
        let mut version = 0;
        if zone.is_some() {
            version = self
                .store(Change::put(CHALLENGES_KEY, json(&current)))
                .await?;
        }
        if let Some(command) = self
            .dns
            .command
            .as_ref()
            .filter(|_| zone.is_none_or(|zone| !zone.contains(name)))
        {
            let record = acme_challenge_name(name);
            let values = current
                .iter()
                .filter(|(other, _)| acme_challenge_name(other) == record);
            let arguments: Vec<_> = [&record]
                .into_iter()
                .chain(values.map(|(_, value)| value))
                .cloned()
                .collect();
            command.call("challenge", &arguments).await?;
        }
        Ok(version)
    }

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
        let record = acme_challenge_name(name);
        let target = zone.acme_challenge_target(name);
        let resolver = &self.dns.resolver;
        is_served
            && if zone.contains(name) {
                // A domain with a zone file is served elsewhere until it moves.
                zone.records.is_empty()
                    || is_delegated(resolver, &zone.name, &zone).await == Some(true)
                    || is_delegated(resolver, &record, &zone).await == Some(true)
            } else {
                is_alias(resolver, &record, &target).await == Some(true)
            }
    }
}

#[async_trait]
impl AcmeChallenges for ClusterChallenges {
    async fn is_reachable(&self, kind: ChallengeKind, name: &str) -> bool {
        let account = self.certificates.snapshot().account().cloned();
        match (kind, account) {
            (ChallengeKind::Dns, _) => self.is_delegated(name).await,
            (ChallengeKind::Http, Some(account)) => {
                self_check(&*self.net, name, &account.thumbprint).await
            }
            (ChallengeKind::Http, None) => false,
        }
    }

    async fn publish(&self, kind: ChallengeKind, name: &str, value: String) -> Result<(), String> {
        let (version, limit) = match kind {
            ChallengeKind::Http => {
                locked(&self.tokens).insert(name.to_owned(), value);
                (self.apply_tokens().await?, NODES_TIMEOUT)
            }
            ChallengeKind::Dns => {
                locked(&self.current).insert(name.to_owned(), value);
                (self.apply(name).await?, NAME_SERVERS_TIMEOUT)
            }
        };
        // A node without HTTPS and without certificates does not follow the control planes.
        let has_token = |node: &NodeInfo| {
            node.certificates_version >= version
                || (node.certificates_version == 0 && node.https.is_empty())
        };
        let is_served = |topology: &Arc<Topology>| match kind {
            ChallengeKind::Http => topology.live_nodes().all(has_token),
            ChallengeKind::Dns => topology
                .name_servers()
                .all(|server| server.steering.zone_version >= version),
        };
        let mut topology = self.topology.clone();
        let serving = topology.wait_for(is_served);
        if timeout(limit.get(), serving).await.is_err() {
            warn!(
                name,
                "some nodes lack the ACME challenge, so the order may fail; `control-plane nodes` shows them"
            );
        }
        if kind == ChallengeKind::Dns {
            sleep(RESOLVER_REUSE_MAX).await;
        }
        Ok(())
    }

    async fn withdraw(&self, kind: ChallengeKind, name: &str) {
        if kind == ChallengeKind::Http {
            // A used token is harmless, so the nodes keep it until the next one is published.
            locked(&self.tokens).remove(name);
            return;
        }
        let was_published = locked(&self.current).remove(name).is_some();
        if was_published && let Err(error) = self.apply(name).await {
            warn!(name, error, "cannot remove the DNS challenge");
        }
    }
}
