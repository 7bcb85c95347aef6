//! Remembers the gossip addresses of other nodes, so that this node finds them after a restart even if no configured
//! seed responds.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use membership::{Membership, node::NodeId};
use runtime::{conditions::Condition, process::json_file, task::spawn_blocking};
use tokio::time::{Duration, sleep};
use tracing::warn;

/// The file in the data directory that stores the remembered gossip addresses.
pub(crate) const FILE: &str = "seeds.json";
/// Maximum number of remembered addresses, besides the configured ones; gossip finds the rest.
const REMEMBERED_MAX: usize = 16;
/// Interval between checks of the member list, which rarely changes.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the configured seeds and the remembered ones.
pub fn with_remembered(configured: &[String], data_dir: &Path) -> Vec<String> {
    let mut seeds = configured.to_vec();
    let remembered: Vec<_> = json_file::read_or_default(&data_dir.join(FILE), "the saved seeds");
    seeds.extend(remembered.into_iter().take(REMEMBERED_MAX));
    seeds
}

/// Keeps the list up to date, until the future is dropped.
pub(crate) async fn remember(me: NodeId, membership: Arc<Membership>, data_dir: PathBuf) {
    let mut saved = BTreeSet::new();
    let mut is_logged = false;
    loop {
        sleep(INTERVAL).await;
        let view = membership.view().borrow().clone();
        let others = view
            .nodes()
            .filter(|node| node.id != me && !node.gossip.is_empty());
        let now: BTreeSet<_> = others
            .map(|node| node.gossip.clone())
            .take(REMEMBERED_MAX)
            .collect();
        let path = data_dir.join(FILE);
        // Keep the last list while no other node is visible, because it is needed to find them again.
        let is_saved = now == saved && tokio::fs::try_exists(&path).await.unwrap_or(false);
        if now.is_empty() || is_saved {
            continue;
        }
        let list = now.clone();
        match spawn_blocking(move || json_file::write(&path, &list)).await {
            Ok(Ok(())) => {
                Condition::Write.end("the seeds");
                saved = now;
                is_logged = false;
            }
            // The write error was already logged; the next round retries.
            Ok(Err(_)) if is_logged => {}
            Ok(Err(error)) => {
                Condition::Write.set("the seeds", Some(&error));
                warn!(%error, "cannot save seeds to disk");
                is_logged = true;
            }
            Err(_) => return,
        }
    }
}
