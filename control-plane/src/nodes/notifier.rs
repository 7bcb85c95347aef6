//! Notifies all edges immediately when the sites or the list of untrusted nodes have a new version. Gossip also carries
//! the version, one or a few rounds later, so an edge that misses the notification still gets the update.

use std::{sync::Arc, time::Duration};

use membership::node::Role;
use runtime::timer::TimeLimit;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::debug;

use crate::nodes::{edge_client::EdgeClient, topology::Topology};

/// Maximum number of edges notified concurrently.
const CONCURRENCY_MAX: usize = 64;
/// Timeout per edge, from connecting to the response. After that, gossip delivers the version anyway.
const EDGE_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Minimum delay between two rounds, so that a burst of changes results in one notification.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Notifies edges of each new version of the document at `path`, until the future is dropped.
pub(crate) async fn run<T>(
    edges: EdgeClient,
    path: &'static str,
    mut documents: watch::Receiver<Arc<T>>,
    version_of: fn(&T) -> u64,
    topology: watch::Receiver<Arc<Topology>>,
) {
    let mut announced = version_of(&documents.borrow_and_update());
    while documents.changed().await.is_ok() {
        let version = version_of(&documents.borrow_and_update());
        if version == announced {
            continue;
        }
        announced = version;
        let nodes = topology.borrow().statuses().into_iter();
        let nodes =
            nodes.filter(|node| node.role == Role::Edge && node.alive && !node.peer.is_empty());
        let mut sending = JoinSet::new();
        for node in nodes {
            if sending.len() >= CONCURRENCY_MAX {
                sending.join_next().await;
            }
            let edges = edges.clone();
            let target = format!("{path}?version={version}");
            sending.spawn(async move {
                let sending = async {
                    let mut connection = edges.connect(&node.peer, EDGE_TIMEOUT.get()).await?;
                    edges
                        .get(&mut connection, &node.id, &target)
                        .await
                        .map(drop)
                };
                if let Ok(Err(error)) = timeout(EDGE_TIMEOUT.get(), sending).await {
                    debug!(edge = %node.id, path, error, "cannot notify edge of a new version");
                }
            });
        }
        while sending.join_next().await.is_some() {}
        sleep(ROUND_PAUSE).await;
    }
}
