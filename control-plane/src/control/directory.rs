//! Monitors the data directory of a running control plane. If it disappears, this process has the only copy of the
//! store, the warming jobs and perhaps the cluster secret, and writes them again. It also restores the secret if only
//! that is missing, because the next start would generate a new one that no other node knows.

use std::{sync::Arc, time::Duration};

use crypto::secret::ClusterSecret;
use runtime::{conditions::Condition, task::spawn_blocking};
use tokio::time::sleep;
use tracing::warn;

use crate::{
    store::{Store, data_dir::DataDir},
    warm::Warming,
};

/// Interval between checks of the data directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the data directory and restores missing files, until the future is dropped.
pub(super) async fn monitor(
    data_dir: Arc<DataDir>,
    store: Store,
    warming: Warming,
    secret: ClusterSecret,
) {
    let mut lacks_files = false;
    let mut is_logged = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let dir = data_dir.clone();
        let kept = secret.clone();
        let checked =
            spawn_blocking(move || (dir.recreate_if_missing(), kept.is_file_missing())).await;
        // The blocking task that checks the data directory is cancelled only during shutdown.
        let Ok((renewed, is_secret_gone)) = checked else {
            return;
        };
        if renewed == Ok(true) {
            warn!("data directory was missing; recreating it");
            lacks_files = true;
        } else if renewed == Ok(false) && is_secret_gone && !lacks_files {
            warn!("the cluster secret was missing from the data directory; rewriting it");
            lacks_files = true;
        }
        let is_there = renewed.is_ok();
        store.check_files(renewed.err()).await;
        if lacks_files && is_there {
            let written = rewrite_files(&warming, &secret).await;
            Condition::Write.set("its new data directory", written.as_ref().err());
            match written {
                Ok(()) => (lacks_files, is_logged) = (false, false),
                // The failure to rewrite the files was already logged; the next check retries.
                Err(_) if is_logged => {}
                Err(error) => {
                    warn!(%error, "cannot rewrite the warming jobs or the cluster secret");
                    is_logged = true;
                }
            }
        }
    }
}

async fn rewrite_files(warming: &Warming, secret: &ClusterSecret) -> anyhow::Result<()> {
    warming.rewrite_files().await?;
    let secret = secret.clone();
    spawn_blocking(move || secret.restore_files()).await??;
    Ok(())
}
