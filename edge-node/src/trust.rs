//! This node's trust in others: the list of untrusted nodes and of control planes, and the cluster secret, both
//! delivered by control planes. The list is stored on disk, and applied before the first request after a start.
//!
//! - Links of revoked nodes are refused.
//! - Revoked and quarantined nodes are left out of the view, so that they are neither peers nor shields.
//! - Nothing signed by a revoked or quarantined node is served.
//! - Only listed control planes may send commands, and only their purges are applied immediately.

pub(crate) mod adoption;
mod authority;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use cache::{
    Cache,
    store::{INDEX, SEGMENTS},
    tiers::distrust::Listing,
};
use crypto::{
    identity::PublicKey,
    secret::{ClusterSecret, NewSecret},
};
use futures_util::future::join_all;
use link::{LinkPeer, Links};
use membership::{
    Membership,
    node::{NodeId, NodeInfo, Role},
};
use runtime::{
    clock::Clock, conditions::Condition, net::Net, process::json_file, task::spawn_blocking,
    timer::TimeLimit,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};
use wire::{QuarantinedNode, Trust};

pub(crate) use self::authority::PurgeHandling;
use self::authority::{ControlPlaneEvidence, are_replaced, control_plane_evidence, purge_handling};

/// The file in the data directory that stores the trust list.
pub(crate) const FILE: &str = "trust.json";
/// Timeout for the node at a configured control plane address to present its key.
const KEY_CHECK_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Maximum time for an edge to learn of an untrusted node, in milliseconds, including clock skew. After a restart, the
/// edge does not know when it actually learned of it.
const PROPAGATION_MAX_MS: u64 = 60_000;
/// Interval between checks of the secret file.
const SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// This node's trust in others, shared between clones.
#[derive(Clone)]
pub(crate) struct TrustState(Arc<Shared>);

struct Shared {
    list: ArcSwap<Trust>,
    /// The latest version of the trust list that a control plane has announced directly, not through gossip.
    announced: watch::Sender<u64>,
    file: PathBuf,
    parts: TrustParts,
}

/// The parts of the node that the trust list affects.
pub(crate) struct TrustParts {
    /// This node's ID.
    pub me: NodeId,
    /// Links to other nodes.
    pub links: Links,
    /// Gossip. A weak reference, because gossip must end with this node, not with its last request.
    pub membership: Weak<Membership>,
    /// The objects that this node has.
    pub cache: Cache,
    /// The secret that all nodes share.
    pub secret: ClusterSecret,
    /// The wall clock.
    pub clock: Clock,
    /// The network.
    pub net: Arc<dyn Net>,
    /// The URLs of the control planes in use.
    pub control_planes: Arc<ArcSwap<Vec<String>>>,
    /// The URLs in `cluster.control_plane`.
    pub configured: Vec<String>,
    /// Whether control planes may connect without TLS, whatever gossip says about their versions.
    pub allows_plaintext: bool,
}

impl TrustState {
    /// Reads and applies the last stored list.
    pub(crate) async fn open(data_dir: &Path, parts: TrustParts) -> Self {
        let file = data_dir.join(FILE);
        let path = file.clone();
        let what = "the list of untrusted nodes; fetching it again";
        let reading = spawn_blocking(move || json_file::read_or_default(&path, what));
        let list: Trust = reading.await.unwrap_or_default();
        let trust = Self(Arc::new(Shared {
            list: ArcSwap::default(),
            announced: watch::Sender::default(),
            file,
            parts,
        }));
        trust.enforce(list);
        trust.resume_adoption().await;
        trust
    }

    /// Returns the current list.
    pub(crate) fn current(&self) -> Arc<Trust> {
        self.0.list.load_full()
    }

    /// Returns the cluster secret.
    pub(crate) fn secret(&self) -> &ClusterSecret {
        &self.0.parts.secret
    }

    /// Checks whether an operator has revoked the node `id`.
    pub(crate) fn is_revoked(&self, id: &NodeId) -> bool {
        self.0.parts.links.is_revoked(id)
    }

    /// Checks whether this node itself is in quarantine.
    pub(crate) fn is_in_quarantine(&self) -> bool {
        quarantine_of(&self.0.list.load(), &self.0.parts.me).is_some()
    }

    /// Applies a list from a control plane.
    pub(crate) fn apply(&self, mut list: Trust) {
        let before = self.current();
        if !list.store.may_remove_from(before.store) && list.merge(&before, self.secret()) {
            list.store = before.store;
        }
        list.keep_withdrawn(&before);
        if before.revoked != list.revoked || before.quarantined != list.quarantined {
            let revoked = list.revoked.len();
            let quarantined = list.quarantined.len();
            info!(
                version = list.version,
                revoked, quarantined, "the list of untrusted nodes has changed"
            );
        }
        let me = &self.0.parts.me;
        if let (None, Some(own)) = (quarantine_of(&before, me), quarantine_of(&list, me)) {
            warn!(
                reason = own.reason,
                "this node is in quarantine: it is not ready, and fetches its objects again; end the quarantine \
                 with `control-plane nodes readmit {me}`"
            );
        }
        // If all control planes were replaced, the node may have moved to another cluster. That is not certain, so keep
        // the cache and only warn.
        if are_replaced(&before, &list) {
            let [segments, index] = [SEGMENTS, INDEX].map(|name| self.0.file.with_file_name(name));
            warn!(
                segments = %segments.display(),
                index = %index.display(),
                "none of the former control planes is left; if this node was in another cluster, it still serves \
                 that cluster's objects: stop it, delete these two directories, and start it again"
            );
        }
        self.enforce(list);
    }

    /// Writes the list to disk. Blocking.
    pub(crate) fn write(&self) -> io::Result<()> {
        let list = self.current();
        match list.version {
            0 => Ok(()),
            _ => json_file::write(&self.0.file, &*list),
        }
    }

    /// Records that a control plane has announced this version of the list.
    pub(crate) fn announce(&self, version: u64) {
        self.0.announced.send_replace(version);
    }

    /// Subscribes to the trust list versions that control planes announce directly, not through gossip.
    pub(crate) fn announced(&self) -> watch::Receiver<u64> {
        self.0.announced.subscribe()
    }

    /// Checks whether the node at the other end of a link may send commands to this one.
    pub(crate) fn accepts_commands_from(&self, peer: &LinkPeer) -> bool {
        self.evidence_for(&peer.id, Some(&peer.key)) != ControlPlaneEvidence::Unknown
    }

    /// Decides how to handle purges that `from` sends, over a link as `peer` or without TLS.
    pub(crate) fn purges_from(&self, from: &NodeId, peer: Option<&LinkPeer>) -> PurgeHandling {
        let parts = &self.0.parts;
        let evidence = self.evidence_for(from, peer.map(|peer| &peer.key));
        let is_plaintext_allowed = peer.is_none() && parts.allows_plaintext;
        purge_handling(evidence, is_plaintext_allowed, !parts.configured.is_empty())
    }

    fn evidence_for(&self, id: &NodeId, key: Option<&PublicKey>) -> ControlPlaneEvidence {
        let membership = self.0.parts.membership.upgrade();
        let view = membership.map(|membership| membership.view().borrow().clone());
        let node = view.as_ref().and_then(|view| view.node(id));
        control_plane_evidence(&self.effective_list(), id, key, node.map(|node| &**node))
    }

    /// Returns the trust list used to recognize control planes. If no control plane is configured, nobody updates the
    /// list, so the stored one is ignored: a control plane may have changed its key since.
    fn effective_list(&self) -> Arc<Trust> {
        if self.0.parts.configured.is_empty() {
            Arc::default()
        } else {
            self.current()
        }
    }

    /// Checks whether `peer` is the node that responds at a configured control plane address.
    pub(crate) async fn is_configured(&self, peer: &LinkPeer) -> bool {
        // Plaintext is allowed for control planes behind proxies that do not pass links through.
        let is_unverifiable = self.0.parts.allows_plaintext || self.0.parts.configured.is_empty();
        let urls = self.0.parts.control_planes.load_full();
        is_unverifiable || self.identify(&urls).await.contains(peer)
    }

    /// Returns the nodes that respond at these base URLs.
    async fn identify(&self, urls: &[String]) -> Vec<LinkPeer> {
        let TrustParts { links, net, .. } = &self.0.parts;
        let checks = urls.iter().map(|url| async move {
            let url = url.parse::<http::Uri>().ok()?;
            let at = format!("{}:{}", url.host()?, url.port_u16().unwrap_or(80));
            let found = timeout(KEY_CHECK_TIMEOUT.get(), links.identify(&**net, &at)).await;
            found.ok()?.ok()
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Stores and applies a new cluster secret. The error says why that failed.
    pub(crate) async fn apply_secret(&self, new: NewSecret) -> Result<(), String> {
        let TrustParts { secret, cache, .. } = &self.0.parts;
        let secret = secret.clone();
        let held = cache.store().data_dir().directory_lock();
        let taking = move || {
            held.check().map_err(|error| error.to_string())?;
            secret
                .apply_delivered(&new)
                .map_err(|error| error.to_string())
        };
        let taken = spawn_blocking(taking).await;
        taken.map_err(|error| error.to_string())?
    }

    /// Rewrites the cluster secret if only its file has vanished; otherwise this node would need a new token after a
    /// restart. Runs until the future is dropped.
    pub(crate) async fn watch_secret_file(self) {
        let TrustParts { secret, cache, .. } = &self.0.parts;
        let mut logged = None;
        loop {
            sleep(SECRET_CHECK_INTERVAL).await;
            let secret = secret.clone();
            let held = cache.store().data_dir().directory_lock();
            let checks = move || {
                let is_gone = held.check().is_ok() && secret.is_file_missing();
                is_gone.then(|| secret.restore_files())
            };
            // Aborted only when the process is about to end.
            let Ok(written) = spawn_blocking(checks).await else {
                return;
            };
            let reason = match written {
                None => None,
                Some(Ok(())) => {
                    warn!("the cluster secret was missing from the data directory; rewrote it");
                    None
                }
                Some(Err(error)) => Some(error.to_string()),
            };
            if let Some(reason) = reason.as_ref().filter(|_| reason != logged) {
                warn!(
                    reason,
                    "the cluster secret is missing from the data directory and cannot be rewritten"
                );
            }
            Condition::Write.set("the cluster secret", reason.as_ref());
            logged = reason;
        }
    }

    fn enforce(&self, list: Trust) {
        let TrustParts {
            links,
            membership,
            cache,
            clock,
            ..
        } = &self.0.parts;
        let revoked = list.revoked.iter();
        links.revoke(revoked.clone().map(|one| one.node.clone()).collect());
        let revoked = revoked.map(|one| (&one.node, one.at, "revoked", false));
        let quarantined = list.quarantined.iter();
        let quarantined = quarantined.map(|one| (&one.node, one.at, "in quarantine", false));
        let readmitted = list.readmitted.iter();
        let readmitted = readmitted.map(|one| {
            (
                &one.node,
                one.untrusted_at,
                "readmitted after a quarantine or revocation",
                true,
            )
        });
        let now_ms = clock.unix_ms();
        let all = readmitted.chain(quarantined).chain(revoked);
        let untrusted = all.map(|(node, at_ms, reason, is_over)| {
            let since_ms = at_ms.saturating_add(PROPAGATION_MAX_MS).min(now_ms);
            let listed = Listing {
                since_ms,
                reason,
                is_lifted: is_over,
            };
            (node.clone(), listed)
        });
        let untrusted: BTreeMap<_, _> = untrusted.collect();
        if let Some(membership) = membership.upgrade() {
            membership.exclude(list.untrusted().cloned().collect());
            membership.update(|me| me.trust_version = list.version);
        }
        cache.distrust(untrusted);
        self.0.list.store(Arc::new(list));
    }
}

fn quarantine_of<'a>(list: &'a Trust, node: &NodeId) -> Option<&'a QuarantinedNode> {
    list.quarantined.iter().find(|one| one.node == *node)
}

/// Checks whether a node is a control plane, according to gossip and, if this node has one, the list.
pub(crate) fn is_control_plane(trust: Option<&TrustState>, node: &NodeInfo) -> bool {
    let list = trust.map(TrustState::effective_list).unwrap_or_default();
    let evidence = control_plane_evidence(&list, &node.id, node.key.as_ref(), Some(node));
    node.role == Role::Control && evidence != ControlPlaneEvidence::Unknown
}

#[cfg(test)]
mod tests {
    use std::{collections::HashMap, sync::Mutex};

    use cache::{
        memory::Memory,
        store::{DISK_BYTES_MIN, Store, StoreConfig},
    };
    use crypto::identity::NodeKey;
    use link::{LinksParts, PlainLinks};
    use object::digest::Holdings;
    use runtime::net::SystemNet;
    use tempfile::tempdir;
    use wire::ControlPlane;

    use super::*;

    #[tokio::test]
    async fn gossip_names_the_control_planes_if_the_configuration_names_none() {
        let dir = tempdir().unwrap();
        let [former, present] = [(); 2].map(|()| NodeKey::generate().public());
        let control = NodeInfo {
            key: Some(present),
            ..NodeInfo::new("control".parse().unwrap(), Role::Control)
        };
        let list = Trust {
            version: 7,
            control_planes: vec![ControlPlane {
                node: control.id.clone(),
                key: former,
            }],
            ..Trust::default()
        };
        json_file::write(&dir.path().join(FILE), &list).unwrap();

        let store = StoreConfig {
            dir: dir.path().join("data"),
            disk_bytes_max: DISK_BYTES_MIN,
            table_bytes_max: u64::MAX,
            queue_bytes: usize::MAX,
            read_threads: 0,
        };
        let store = Store::open(&store, Arc::new(|_| {})).unwrap();
        let holdings = Arc::new(Mutex::new(Holdings::new(1)));
        let cache = Cache::new(Memory::new(1 << 20), store, holdings, 1 << 20);
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        let links = Links::new(LinksParts {
            me: "edge".parse().unwrap(),
            key: NodeKey::generate(),
            secret: secret.clone(),
            plain: PlainLinks::Never,
            view: watch::Sender::new(Arc::default()).subscribe(),
            reach: HashMap::new(),
        });
        for has_control_planes in [true, false] {
            let parts = TrustParts {
                links: links.clone(),
                membership: Weak::new(),
                cache: cache.clone(),
                secret: secret.clone(),
                me: "edge".parse().unwrap(),
                clock: Clock::system(),
                net: Arc::new(SystemNet),
                control_planes: Arc::default(),
                configured: Vec::from_iter(has_control_planes.then(String::new)),
                allows_plaintext: false,
            };
            let trust = TrustState::open(dir.path(), parts).await;
            let is_one = is_control_plane(Some(&trust), &control);
            assert_eq!(is_one, !has_control_planes);
        }
    }
}
