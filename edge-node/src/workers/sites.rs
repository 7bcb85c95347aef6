//! Follows the site registry: applies each new version at once, and keeps a copy on disk, so that the node starts
//! without the control plane.

use std::sync::Arc;

use arc_swap::ArcSwap;
use crypto::secret::ClusterSecret;
use membership::{Membership, node::NodeInfo};
use replica::Replica;
use rule_engine::{Sites, public_endpoints::PublicEndpoints};
use runtime::{
    conditions::Condition, process::write_behind::WriteBehind, task::spawn_blocking,
    timer::TimeLimit,
};
use site::{Site, SiteMap, SiteSet};
use tokio::{sync::watch, time::timeout};
use tracing::{info, warn};
use upstream::Upstream;
use wire::{StoreId, StoredSiteSet};

use crate::{
    admin::Readiness,
    config::{Config, site_files},
};

/// The readiness status before the node has sites.
pub(crate) const STARTING: Readiness = Readiness::NotReady("starting");
/// The readiness status when the control plane has responded but has no sites.
const WITHOUT_SITES: Readiness = Readiness::NotReady(
    "the control plane has no sites yet: add one with `control-plane sites apply`, or to its file",
);
/// The readiness status before the node knows which purges it has missed.
const CATCHING_UP: Readiness = Readiness::NotReady("catching up with purges");
/// Timeout for measuring the latency to origins, because some never respond.
const MEASURING_MAX: TimeLimit = TimeLimit::from_secs(2);

/// The parts of a node that depend on its sites.
pub(crate) struct SitesWorker {
    /// The configuration, in its newest version.
    pub config: Arc<ArcSwap<Config>>,
    /// The sites served.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The ports and schemes on which visitors reach this node.
    pub front: PublicEndpoints,
    /// Gossip membership; `None` on a standalone node.
    pub membership: Option<Arc<Membership>>,
    /// The background writer for the local copy of the site registry.
    pub copy: WriteBehind,
}

impl SitesWorker {
    /// Applies the sites from the control plane until the future is dropped. The node is ready when it has sites and
    /// `settled` reports that it no longer waits for purges.
    pub(crate) async fn run(
        self,
        upstream: Upstream,
        mut settled: watch::Receiver<bool>,
        readiness: watch::Sender<Readiness>,
    ) {
        let mut distributed = upstream.sites.newest();
        let mut last = None;
        loop {
            let newest = distributed.borrow_and_update().clone();
            let is_new =
                |set: &Arc<StoredSiteSet>| last.as_ref().is_none_or(|l| !Arc::ptr_eq(l, set));
            if let Some(set) = newest.filter(is_new) {
                self.apply(&set).await;
                upstream.sites.set_applied(self.sites.load().copy_version());
                last = Some(set);
            }
            if last.is_some() && self.sites.load().is_empty() && *readiness.borrow() == STARTING {
                readiness.send_replace(WITHOUT_SITES);
            }
            let is_settled = *settled.borrow_and_update();
            self.update_readiness(&upstream, is_settled, &readiness)
                .await;
            tokio::select! {
                changed = distributed.changed() => if changed.is_err() {
                    // No control plane distributes sites, so the file's sites stay. Wait here to be stopped.
                    return std::future::pending().await;
                },
                Ok(()) = settled.changed() => {}
            }
        }
    }

    async fn update_readiness(
        &self,
        upstream: &Upstream,
        is_settled: bool,
        readiness: &watch::Sender<Readiness>,
    ) {
        let is_waiting = || matches!(*readiness.borrow(), STARTING | WITHOUT_SITES | CATCHING_UP);
        if !is_waiting() || self.sites.load().is_empty() {
            return;
        }
        if !is_settled {
            readiness.send_replace(CATCHING_UP);
            return;
        }
        if let Some(membership) = &self.membership {
            // Measure before gossip announces this node as ready, because other nodes then also use its origin
            // latencies.
            let sites = self.sites.load_full();
            let _ = timeout(MEASURING_MAX.get(), upstream.measure_origins(sites.all())).await;
            membership.update(|me| me.origins_ms = upstream.origins.times());
            // The node may have begun to drain meanwhile.
            if !is_waiting() {
                return;
            }
        }
        readiness.send_replace(Readiness::Ready);
        if let Some(membership) = &self.membership {
            membership.update(NodeInfo::set_ready);
        }
        info!("ready");
    }

    async fn apply(&self, set: &StoredSiteSet) {
        let own = self.sites.load_full();
        Condition::Apply.end("the new sites");
        // Every change of a registry gives it a version, so version 0 means a store that is new or was lost.
        if set.version == 0 {
            let version = own.version();
            return warn!(
                version,
                "the control plane has no sites and never had any; this node keeps its own"
            );
        }
        // A copy written by an earlier version of this program may lack keys that this one knows.
        if (set.version, set.store) == (own.version(), own.store)
            && own.all().eq(&set.sites)
            && !own.changes.is_empty()
        {
            return;
        }
        let config = self.config.load_full();
        let compiled_for = config.clone();
        let new = set.clone();
        // Thousands of sites, or a geo database, would block a runtime thread for too long.
        let compiling = spawn_blocking(move || {
            let secret = compiled_for
                .cluster
                .as_ref()
                .map_or_else(ClusterSecret::random, |cluster| cluster.secret.clone());
            let version = new.version;
            let (replica, store) = next_sites(&own, new, &secret);
            let sites = replica.items.into_values().collect();
            let map = SiteMap::new(&SiteSet { version, sites })?;
            let mut sites = site_files::compile(&compiled_for, map, &own, own.geo())?;
            sites.store = store;
            sites.changes = Arc::new(replica.changes);
            Ok::<_, site_files::SitesError>(sites)
        });
        let sites = match compiling.await {
            Ok(Ok(sites)) => sites,
            Ok(Err(error)) => {
                Condition::Apply.set("the new sites", Some(&error));
                return warn!(%error, version = set.version, "invalid sites rejected; keeping the current ones");
            }
            Err(error) => {
                return warn!(%error, version = set.version, "cannot compile sites");
            }
        };
        if sites.store != set.store {
            warn!(
                "the store is new or has lost changes; keeping the sites that it lacks: see `control-plane doctor`"
            );
        }
        let sites = site_files::with_own_names(sites, &config, self.membership.as_deref());
        site_files::warn_of_http_conflicts(&sites, &self.front);
        self.sites.store(Arc::new(sites));
        if let Some(membership) = &self.membership {
            membership.update(|me| me.sites_version = set.version);
        }
        info!(
            version = set.version,
            sites = set.sites.len(),
            "sites applied"
        );
        self.copy.changed();
    }
}

/// Returns the sites to serve after a pull, and their source. Another store than that of this node's sites replaces and
/// deletes only those that it has changed later.
fn next_sites(own: &Sites, new: StoredSiteSet, secret: &ClusterSecret) -> (Replica<Site>, StoreId) {
    let before = own.replica();
    let newer = new.newer.filter(|_| new.changes.is_none());
    let mut next = Replica::of_sites(new.sites, new.changes.unwrap_or_default(), new.version);
    let mut source = new.store;
    if !new.store.may_remove_from(own.store) {
        let mut offered = next.resealed(secret);
        // A control plane of release 0.3.0 sends no times, but names what it has changed since a rollback.
        for (name, change) in &mut offered.changes {
            if newer.as_ref().is_some_and(|names| !names.contains(name)) {
                change.at_ms = 0;
            }
        }
        next = offered.merged(&[before.clone().resealed(secret)], secret);
        if next.items != offered.items || next.has_adoption_lost_by(&offered) {
            source = own.store;
        }
    }
    next.record_history(&before, secret);
    (next, source)
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path, time::Duration};

    use rustix::fs::{CWD, Mode, mkfifoat};
    use tokio::time::sleep;

    use super::*;
    use crate::config::ConfigFile;
    use rule_engine::public_endpoints::PublicEndpointsParts;

    /// Timeout for every wait in these tests.
    const WAIT_MAX: Duration = Duration::from_secs(30);

    /// Builds the worker of a node with the site `file` in its configuration.
    fn worker(data_dir: &Path) -> SitesWorker {
        let text = format!(
            "[node]\ndata_dir = {data_dir:?}\n[[site]]\nname = \"file\"\nhosts = [\"*\"]\norigins = [\"http://o\"]"
        );
        let file: ConfigFile = toml::from_str(&text).unwrap();
        let config = file.check("edge-1").unwrap();
        let sites = Arc::new(ArcSwap::from_pointee(site_files::load(&config).unwrap()));
        let config = Arc::new(ArcSwap::from_pointee(config));
        SitesWorker {
            copy: site_files::copy_writer(config.clone(), sites.clone()),
            sites,
            config,
            front: PublicEndpoints::new(PublicEndpointsParts::default()),
            membership: None,
        }
    }

    /// Offers sites to a node, and returns those that it then serves.
    async fn apply_sites(worker: &SitesWorker, version: u64, names: &[&str]) -> String {
        apply_from(worker, 0, version, names).await
    }

    /// Like [`apply_sites`], from a store with an identity. A digit after a name is not part of the site's host.
    async fn apply_from(worker: &SitesWorker, store: u64, version: u64, names: &[&str]) -> String {
        let host = |name: &str| format!("{}.test", name.trim_end_matches(char::is_numeric));
        let site = |name: &&str| Site::new(name, &[&host(name)], &["http://origin.test"]);
        let set = StoredSiteSet {
            store: StoreId(store),
            version,
            sites: names.iter().map(site).collect(),
            ..StoredSiteSet::default()
        };
        worker.apply(&set).await;
        let sites = worker.sites.load_full();
        let names: Vec<_> = sites.all().map(|site| site.name.clone()).collect();
        names.join(" ")
    }

    /// Waits until this version is on disk; 0: none.
    async fn wait_for_disk(data_dir: &Path, version: u64) {
        let has = || site_files::read_copy(data_dir).map_or(0, |set| set.version);
        let writing = async {
            while has() != version {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let written = timeout(WAIT_MAX, writing).await;
        assert!(written.is_ok(), "{} instead of {version}", has());
    }

    #[tokio::test]
    async fn sites_survive_the_loss_of_the_control_plane_store() {
        let dir = tempfile::tempdir().unwrap();
        let worker = worker(dir.path());
        for (version, names, served, on_disk) in [
            (0, &[][..], "file", 0),
            (5, &["a", "b"], "a b", 5),
            (0, &[], "a b", 5),
            // An operator has restored a backup, and then deleted the last site.
            (4, &["a"], "a", 4),
            (6, &[], "", 6),
        ] {
            assert_eq!(
                apply_sites(&worker, version, names).await,
                served,
                "{version}"
            );
            wait_for_disk(dir.path(), on_disk).await;
        }
    }

    #[tokio::test]
    async fn a_new_store_removes_no_site_until_it_has_listed_all_existing_sites() {
        let dir = tempfile::tempdir().unwrap();
        let node = worker(dir.path());
        for (store, version, names, served) in [
            (1, 1, &["a", "b", "c"][..], "a b c"),
            (1, 2, &["a", "b"], "a b"),
            (2, 3, &["d"], "a b d"),
            // Another site takes the host of `a`.
            (2, 4, &["a2", "d"], "a2 b d"),
            (2, 5, &["a2", "b", "d"], "a2 b d"),
            (2, 6, &["b", "d"], "b d"),
            (3, 7, &["b"], "b d"),
            // An operator has recovered the store.
            (0, 8, &["b"], "b"),
            (4, 9, &["b"], "b"),
        ] {
            let found = apply_from(&node, store, version, names).await;
            assert_eq!(found, served, "{version}");
        }
        wait_for_disk(dir.path(), 9).await;
        assert_eq!(worker(dir.path()).sites.load().store, StoreId(4));
    }

    #[tokio::test]
    async fn sites_change_while_the_disk_is_stalled() {
        let dir = tempfile::tempdir().unwrap();
        let worker = worker(dir.path());
        // Writing to a pipe without a reader blocks.
        let disk = dir.path().join("sites.new");
        mkfifoat(CWD, disk.as_path(), Mode::RUSR | Mode::WUSR).unwrap();
        let changing = async {
            let first = apply_sites(&worker, 5, &["a", "b"]).await;
            [first, apply_sites(&worker, 6, &["b"]).await]
        };
        let served = timeout(WAIT_MAX, changing).await;
        // Unblock the disk before any assertion can fail, because the test's shutdown waits for it.
        let aside = dir.path().join("aside");
        fs::rename(&disk, &aside).unwrap();
        let mut options = fs::OpenOptions::new();
        drop(options.read(true).write(true).open(&aside));
        assert_eq!(served.unwrap(), ["a b", "b"]);
        wait_for_disk(dir.path(), 6).await;
    }
}
