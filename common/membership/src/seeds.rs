//! Contacts the seeds periodically: names may not resolve yet, nodes may not be up yet, and the cluster may have been
//! partitioned.

use std::{collections::HashSet, io, sync::Arc, time::Duration};

use runtime::net::Net;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{address::RESOLVE_TIMEOUT, gossip::Gossip};
use crate::view::ClusterView;

/// Retry interval while this node knows no other node. The seeds may be starting too.
const RETRY_ALONE: Duration = Duration::from_secs(1);
/// Retry interval once other nodes are known.
const RETRY_JOINED: Duration = Duration::from_secs(30);
/// Maximum number of addresses contacted per seed name.
const ADDRESSES_PER_SEED_MAX: usize = 16;

/// Contacts the seeds for as long as the node is in the cluster.
pub(super) async fn contact(
    mut seeds: watch::Receiver<Vec<String>>,
    net: Arc<dyn Net>,
    gossip: Gossip,
    view: watch::Receiver<Arc<ClusterView>>,
) {
    let mut unresolved = HashSet::new();
    let mut waited = RETRY_JOINED;
    while let Ok(has_changed) = seeds.has_changed() {
        let alone = view.borrow().len() <= 1;
        if alone || has_changed || waited >= RETRY_JOINED {
            waited = Duration::ZERO;
            let seeds = seeds.borrow_and_update().clone();
            contact_all(&seeds, &net, &gossip, &mut unresolved).await;
        }
        sleep(RETRY_ALONE).await;
        waited += RETRY_ALONE;
    }
}

/// Resolves all seeds concurrently, and contacts each as soon as it resolves. `unresolved` holds the seeds whose
/// failure is already logged.
async fn contact_all(
    seeds: &[String],
    net: &Arc<dyn Net>,
    gossip: &Gossip,
    unresolved: &mut HashSet<String>,
) {
    let mut lookups = JoinSet::new();
    for seed in seeds {
        let seed = seed.clone();
        let net = Arc::clone(net);
        lookups.spawn(async move {
            let found = timeout(RESOLVE_TIMEOUT, net.resolve(&seed)).await;
            let timed_out = |_| Err(io::ErrorKind::TimedOut.into());
            (seed, found.unwrap_or_else(timed_out))
        });
    }
    while let Some(Ok((seed, found))) = lookups.join_next().await {
        match found {
            Ok(addresses) => {
                unresolved.remove(&seed);
                let some = addresses.into_iter().take(ADDRESSES_PER_SEED_MAX);
                some.for_each(|address| gossip.contact(address));
            }
            Err(reason) => {
                if unresolved.insert(seed.clone()) {
                    warn!(%seed, %reason, "seed does not resolve; retrying");
                }
            }
        }
    }
}
