//! Repopulates a data directory that was recreated after it vanished. Each part writes its files only when they change,
//! and the node may restart before that.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use cache::Cache;
use purge_state::Purges;
use rule_engine::Sites;
use runtime::{causes::error_chain, conditions::Condition, task::spawn_blocking};
use tokio::time::sleep;
use tracing::warn;

use crate::{
    certificates::Certificates,
    config::{Config, site_files},
    trust::TrustState,
};

/// Delay before retrying a failed write.
const RETRY: Duration = Duration::from_secs(10);

/// The parts that have files in the data directory, beside the cache itself.
pub(crate) struct DataDirRestorer {
    /// The configuration, in its newest version.
    pub config: Arc<ArcSwap<Config>>,
    /// The cache, which detects when the directory was recreated.
    pub cache: Cache,
    /// The purges that this node knows.
    pub purges: Purges,
    /// The sites served.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The certificates of this node.
    pub certificates: Certificates,
    /// The list of untrusted nodes and of control planes; `None` on a standalone node.
    pub trust: Option<TrustState>,
}

impl DataDirRestorer {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let mut renewals = self.cache.store().data_dir().recreations();
        while renewals.changed().await.is_ok() {
            let mut logged = String::new();
            while let Err(error) = self.write().await {
                let reason = error_chain(&*error);
                Condition::Write.occur("its new data directory", &reason);
                if reason != logged {
                    warn!(
                        reason,
                        "cannot write purges, sites, certificates and the secret to the new data directory"
                    );
                    logged = reason;
                }
                sleep(RETRY).await;
            }
        }
    }

    async fn write(&self) -> anyhow::Result<()> {
        // Purges first, because they decide which stored objects the next start serves.
        self.purges.rewrite_all().await?;
        self.cache.write_changes().await?;
        self.certificates.rewrite_all().await?;
        let config = self.config.load_full();
        let sites = self.sites.load_full();
        if let Some(cluster) = &config.cluster {
            let secret = cluster.secret.clone();
            spawn_blocking(move || secret.restore_files()).await??;
        }
        if let Some(trust) = self.trust.clone() {
            spawn_blocking(move || trust.write()).await??;
        }
        spawn_blocking(move || site_files::write_copy(&config.data_dir, &sites)).await??;
        Ok(())
    }
}
