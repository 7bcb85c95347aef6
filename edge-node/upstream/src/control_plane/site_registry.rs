//! Keeps this node's copy of the site registry in sync with the control planes.

use std::{sync::Arc, time::Duration};

use membership::{node::Role, view::ClusterView};
use runtime::conditions::Condition;
use site::{SiteMap, SiteSet, keys::newest_generation};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tracing::{debug, info, warn};
use wire::{CopyVersion, StoredSiteSet};

use super::{ControlError, ControlPlanes, retry_after};

/// Polling interval for the registry when no change is announced.
const SITES_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum pause after a pull that returned changes, so that a burst of changes is pulled together.
const SITES_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Pause after a pull, as a multiple of its duration. A node validates and compiles all sites after each pull, and
/// would do nothing else while thousands of sites are created in batches.
const PAUSE_PER_PULL: u32 = 4;
/// Cap on the pause after a site registry pull, per site in the registry, so that a slow link does not delay changes in
/// a small registry.
const PAUSE_PER_SITE: Duration = Duration::from_micros(500);
/// Pause after a pull that returned nothing new although a newer version was announced: gossip may lag, or two control
/// planes may differ.
const SITES_INTERVAL_IDLE: Duration = Duration::from_secs(5);
/// Number of pulls without changes that are still retried after the short pause: the queried control plane may be a
/// moment behind the one that announced the change.
const SITES_PULLS_QUICK: u32 = 5;

/// The newest site registry. Clones share it.
#[derive(Clone, Debug)]
pub struct SiteRegistry {
    newest: watch::Sender<Option<Arc<StoredSiteSet>>>,
    /// The latest site registry version that a control plane announced directly, not through gossip.
    announced: watch::Sender<u64>,
    /// The version of the registry that this node serves.
    applied: watch::Sender<CopyVersion>,
}

impl SiteRegistry {
    /// Creates the registry without pulling. `at_start` is the version that this node already has.
    pub(crate) fn new(at_start: CopyVersion) -> Self {
        Self {
            newest: watch::Sender::new(None),
            announced: watch::Sender::new(0),
            applied: watch::Sender::new(at_start),
        }
    }

    /// Subscribes to the newest registry from a control plane; `None` until the first pull. It is already validated;
    /// the caller should save it to disk.
    pub fn newest(&self) -> watch::Receiver<Option<Arc<StoredSiteSet>>> {
        self.newest.subscribe()
    }

    /// Records that a control plane announced this version.
    pub fn announced(&self, version: u64) {
        self.announced.send_replace(version);
    }

    /// Records the version that this node serves now.
    pub fn set_applied(&self, copy: CopyVersion) {
        self.applied.send_replace(copy);
    }

    /// Keeps the registry in sync. Pulls it periodically, and whenever a control plane announces a different version,
    /// directly or through gossip. Publishes each registry that differs.
    ///
    /// An older version than ours comes from a restored store, and is published too: the store's identity tells what
    /// to keep. But while any control plane announces a newer version, that version is requested first.
    pub(crate) async fn follow(
        self,
        planes: ControlPlanes,
        mut view: watch::Receiver<Arc<ClusterView>>,
    ) {
        let mut current_version = self.applied.borrow().version;
        let mut announced = self.announced.subscribe();
        let mut failures = 0;
        let mut unchanged_pulls = 0;
        loop {
            let gossiped = versions(&view.borrow()).max().unwrap_or(0);
            let newest = gossiped.max(*announced.borrow_and_update());
            // Accept nothing older than the local version, if gossip says that a control plane still has it.
            let version_min = if gossiped >= current_version {
                current_version
            } else {
                0
            };
            let started = Instant::now();
            let before = self.newest.borrow().clone().unwrap_or_default();
            let copy = *self.applied.borrow();
            let sites = match pull(&planes, &before, copy, newest, version_min).await {
                Err(error) => {
                    Condition::Fetch.occur("the sites", &error);
                    failures += 1;
                    match failures {
                        1 => {
                            warn!(%error, "cannot pull the site registry; keeping the current sites")
                        }
                        _ => debug!(%error, failures, "cannot pull the site registry"),
                    }
                    wait_for_retry(&mut view, gossiped, failures).await;
                    continue;
                }
                Ok(set) => {
                    Condition::Fetch.end("the sites");
                    failures = 0;
                    let sites = set.sites.len();
                    let is_new = set.version != current_version
                        || self.newest.borrow().is_none()
                        || (set.store, &set.hash) != (before.store, &before.hash);
                    unchanged_pulls = if is_new || newest == current_version {
                        0
                    } else {
                        unchanged_pulls + 1
                    };
                    if is_new {
                        info!(
                            version = set.version,
                            before = current_version,
                            sites,
                            "site registry pulled"
                        );
                        current_version = set.version;
                        self.newest.send_replace(Some(Arc::new(set)));
                    }
                    sites
                }
            };
            if unchanged_pulls > SITES_PULLS_QUICK {
                // A new announcement ends the pause early.
                let _ = timeout(SITES_INTERVAL_IDLE, announced.changed()).await;
                continue;
            }
            sleep(pause(started.elapsed(), sites)).await;
            wait_for_new_version(&mut view, &mut announced, current_version).await;
        }
    }
}

/// Returns the pause after a pull of `sites` sites that took `pull`.
fn pause(pull: Duration, sites: usize) -> Duration {
    let sites = u32::try_from(sites).unwrap_or(u32::MAX);
    let longest = PAUSE_PER_SITE * sites;
    SITES_INTERVAL_MIN + (pull * PAUSE_PER_PULL).min(longest)
}

/// Waits after `failures` failed pulls. The wait ends early once gossip shows another version than `gossiped`, as it
/// does when a control plane is back.
async fn wait_for_retry(
    view: &mut watch::Receiver<Arc<ClusterView>>,
    gossiped: u64,
    failures: u32,
) {
    let deadline = Instant::now() + retry_after(failures);
    sleep(retry_after(1)).await;
    let differs = view.wait_for(|view| {
        versions(view)
            .max()
            .is_some_and(|newest| newest != gossiped)
    });
    let is_gone = matches!(timeout_at(deadline, differs).await, Ok(Err(_)));
    if is_gone {
        sleep_until(deadline).await;
    }
}

/// Waits until a control plane announces a version other than `current_version`, for [`SITES_INTERVAL`] at most.
async fn wait_for_new_version(
    view: &mut watch::Receiver<Arc<ClusterView>>,
    announced: &mut watch::Receiver<u64>,
    current_version: u64,
) {
    let differs = view.wait_for(|view| versions(view).any(|version| version != current_version));
    let announcement = announced.wait_for(|announced| *announced > current_version);
    let waited = async {
        tokio::select! {
            seen = differs => seen.is_err(),
            received = announcement => received.is_err(),
        }
    };
    let is_gone = matches!(timeout(SITES_INTERVAL, waited).await, Ok(true));
    if is_gone {
        sleep(SITES_INTERVAL).await;
    }
}

/// Pulls version `newest` or newer if available, otherwise version `version_min` or newer. Sites that are the same as
/// in `before` are not transferred again.
async fn pull(
    planes: &ControlPlanes,
    before: &StoredSiteSet,
    copy: CopyVersion,
    newest: u64,
    version_min: u64,
) -> Result<StoredSiteSet, ControlError> {
    let mut pulled = pull_since(planes, before, copy, newest.max(version_min)).await;
    if pulled.is_err() && newest > version_min {
        pulled = pull_since(planes, before, copy, version_min).await;
    }
    pulled
}

async fn pull_since(
    planes: &ControlPlanes,
    before: &StoredSiteSet,
    copy: CopyVersion,
    version_min: u64,
) -> Result<StoredSiteSet, ControlError> {
    let validate = |set: StoredSiteSet| {
        if set.version < version_min {
            return Err(format!("only has version {}", set.version));
        }
        let set = set.completed(before);
        let version = set.version;
        let sites = set.sites.clone();
        SiteMap::new(&SiteSet { version, sites }).map_err(|e| e.to_string())?;
        Ok(set)
    };
    // Without `keys`, a control plane assumes that this node runs the first preview release. Control planes of that
    // release ignore the parameter, and all earlier ones ignore `identity` and `since`.
    let since = &before.hash;
    let keys = newest_generation();
    let path = format!("{}?keys={keys}&identity=true&since={since}", wire::SITES);
    planes
        .document(&path, copy, wire::SITES_BYTES_MAX, validate)
        .await
}

/// Returns the registry versions that control planes announce through gossip.
fn versions(view: &ClusterView) -> impl Iterator<Item = u64> {
    let planes = view.nodes().filter(|node| node.role == Role::Control);
    planes.map(|node| node.sites_version)
}

#[cfg(test)]
mod tests {
    use membership::node::NodeInfo;

    use super::*;
    use crate::{
        control_plane::tests::{control_plane, planes, shared_sites},
        scripted::eventually,
    };

    #[tokio::test]
    async fn the_registry_is_pulled_when_gossip_announces_a_change() {
        let shelf = shared_sites(1, &["a.test"]);
        let server = control_plane(shelf.clone(), None).await;
        let view = watch::Sender::new(Arc::<ClusterView>::default());
        let registry = SiteRegistry::new(CopyVersion::default());
        let following = registry.clone();
        let running = runtime::spawn(following.follow(planes(&[&server], None), view.subscribe()));
        let version = || registry.newest.borrow().as_ref().map(|set| set.version);
        eventually(|| version() == Some(1)).await;
        shelf.lock().unwrap().version = 2;
        let mut control = NodeInfo::new("control".parse().unwrap(), Role::Control);
        control.sites_version = 2;
        view.send_replace(Arc::new(ClusterView::new([control])));
        eventually(|| version() == Some(2)).await;
        // A version that was announced directly is pulled before gossip knows it.
        shelf.lock().unwrap().version = 3;
        registry.announced(3);
        eventually(|| version() == Some(3)).await;
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn a_control_plane_that_is_back_ends_the_wait_for_a_retry() {
        for (announced, expected_s) in [(None, 32), (Some(1), 32), (Some(2), 1)] {
            let control = announced.map(|version| {
                let mut control = NodeInfo::new("control".parse().unwrap(), Role::Control);
                control.sites_version = version;
                control
            });
            let (_sender, mut view) = watch::channel(Arc::new(ClusterView::new(control)));
            let started = Instant::now();
            wait_for_retry(&mut view, 1, 6).await;
            assert_eq!(started.elapsed().as_secs(), expected_s, "{announced:?}");
        }
    }

    #[test]
    fn many_sites_are_pulled_less_often_while_they_change() {
        for (pull_ms, sites, expected_ms) in [
            (0, 0, 100),
            (5_000, 2, 101),
            (200, 10_000, 900),
            (30_000, 10_000, 5_100),
        ] {
            let pause = pause(Duration::from_millis(pull_ms), sites);
            assert_eq!(
                pause.as_millis(),
                expected_ms,
                "{pull_ms} ms, {sites} sites"
            );
        }
    }

    #[tokio::test]
    async fn prefers_the_control_plane_with_the_newer_version() {
        let old = shared_sites(1, &["a.test"]);
        let new = shared_sites(2, &["a.test"]);
        let behind = control_plane(old, None).await;
        let ahead = control_plane(new, None).await;
        let planes = planes(&[&behind, &ahead], None);
        let pulled = async |newest, version_min| {
            pull(
                &planes,
                &StoredSiteSet::default(),
                CopyVersion::default(),
                newest,
                version_min,
            )
            .await
            .map(|set| set.version)
        };
        assert_eq!(pulled(2, 0).await, Ok(2));
        assert_eq!(pulled(0, 0).await, Ok(1));
        // No control plane has that version yet: accept what is available, but nothing older than the local version.
        assert_eq!(pulled(3, 0).await, Ok(1));
        assert_eq!(pulled(3, 2).await, Ok(2));
        assert!(
            pulled(3, 3)
                .await
                .unwrap_err()
                .reason
                .contains("only has version 2")
        );
    }
}
