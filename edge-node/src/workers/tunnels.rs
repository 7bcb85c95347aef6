//! Keeps this edge's tunnels up to date: their secrets, the edges that connectors learn of, what gossip says about the
//! connectors, and sessions through peers for the tunnels that have no connector here.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use crypto::{identity::NodeKey, tunnel::TunnelSecret};
use futures_util::future::join_all;
use membership::{Membership, node::NodeInfo, tunnels::ConnectedTunnels};
use rule_engine::Sites;
use runtime::{task::spawn_blocking, timer::TimeLimit};
use site::Site;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};
use tunnel::Edge;
use upstream::Upstream;

use crate::trust::TrustState;

/// Interval between updates while no session changes, and the minimum interval otherwise.
const INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Maximum number of peers that are asked for a session in one update, and the time for all of them.
const LENDERS_MAX: usize = 3;
const BORROW_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Delay before an unreadable node key is read again.
const KEY_RETRY_DELAY: Duration = Duration::from_secs(10);

type Secrets = BTreeMap<String, TunnelSecret>;

/// The source of the tunnels' secrets.
pub(crate) enum SecretSource {
    /// Control planes list the tunnels.
    Listed(TrustState),
    /// The sites name the tunnels, and their secrets are derived from the node key in this data directory.
    Derived(Arc<ArcSwap<Sites>>, PathBuf),
}

/// Runs until the future is dropped.
pub(crate) async fn run(upstream: Upstream, source: SecretSource, gossip: Option<Arc<Membership>>) {
    let tunnels = upstream.origins.tunnels();
    let mut secrets = Secrets::new();
    let mut published = ConnectedTunnels::default();
    loop {
        let changed = tunnels.changed();
        secrets = source.secrets(secrets).await;
        tunnels.set(&secrets);
        upstream.origins.close_outdated_connections();
        if let Some(gossip) = &gossip {
            let connected = ConnectedTunnels::new(&tunnels.connected());
            if connected != published {
                gossip.update(|me| me.tunnels.clone_from(&connected));
                published = connected;
            }
            if !secrets.is_empty() {
                use_peers(&upstream).await;
            }
        }
        sleep(INTERVAL_MIN).await;
        let _ = timeout(INTERVAL, changed).await;
    }
}

impl SecretSource {
    /// Returns the current secrets, given the `previous` ones.
    async fn secrets(&self, mut previous: Secrets) -> Secrets {
        let (sites, data_dir) = match self {
            Self::Derived(sites, data_dir) => (sites.load_full(), data_dir.clone()),
            Self::Listed(trust) => {
                let list = trust.current();
                let secrets = list.tunnels.iter().filter_map(|one| {
                    let opened = TunnelSecret::open(trust.secret(), &one.name, &one.sealed_secret);
                    // While the cluster secret is rotated, the list may be ahead of this edge or behind it.
                    Some((
                        one.name.clone(),
                        opened.ok().or_else(|| previous.remove(&one.name))?,
                    ))
                });
                return secrets.collect();
            }
        };
        let names = || sites.all().flat_map(Site::tunnels);
        previous.retain(|known, _| names().any(|name| name == known));
        if names().all(|name| previous.contains_key(name)) {
            return previous;
        }
        let key = spawn_blocking(move || NodeKey::open(&data_dir)).await;
        match key.unwrap_or_else(|error| Err(error.into())) {
            Ok(key) => {
                let derive = |name: &str| (name.to_owned(), TunnelSecret::derive(&key, name));
                previous.extend(names().map(derive));
            }
            Err(error) => {
                warn!(%error, "cannot read the node key, which tunnels need; will retry");
                sleep(KEY_RETRY_DELAY).await;
            }
        }
        previous
    }
}

/// Announces the other edges to the connectors, and opens a session through a peer for each tunnel that has none.
async fn use_peers(upstream: &Upstream) {
    let peers = &upstream.peers;
    let tunnels = upstream.origins.tunnels();
    let view = peers.view();
    let nearest = peers.nearest();
    let nearest: Vec<&NodeInfo> = nearest
        .iter()
        .filter_map(|id| Some(&**view.node(id)?))
        .collect();
    tunnels.announce(nearest.iter().filter_map(|node| {
        Some(Edge {
            id: node.id.to_string(),
            address: node.connector_address()?,
            ipv6_address: node.connector_ipv6_address(),
        })
    }));
    let nearest = &nearest;
    let borrow = |name: String| async move {
        let lenders = nearest.iter().filter(|node| node.tunnels.contains(&name));
        for node in lenders.take(LENDERS_MAX) {
            match peers.open_tunnel(node, &name).await {
                Ok(stream) => return tunnels.borrow(name, stream, node.id.clone()).await,
                Err(error) => debug!(peer = %node.id, %error, "no session through a peer"),
            }
        }
    };
    let borrowing = join_all(tunnels.without_session().into_iter().map(borrow));
    // The next update tries again.
    let _ = timeout(BORROW_TIMEOUT.get(), borrowing).await;
}
