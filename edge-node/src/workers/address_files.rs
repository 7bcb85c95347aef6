//! Reads the address lists of access rules again when their files change.

use std::{path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use rule_engine::Sites;
use runtime::task::spawn_blocking;
use tokio::time::sleep;

/// Time between two checks of the files.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the future is dropped. Copies of the lists are kept in `data_dir`.
pub(crate) async fn follow(sites: Arc<ArcSwap<Sites>>, data_dir: PathBuf) {
    loop {
        sleep(INTERVAL).await;
        let sites = sites.load_full();
        if sites.has_address_files {
            let data_dir = data_dir.clone();
            // A failed check is repeated.
            let _ = spawn_blocking(move || sites.refresh_address_files(&data_dir)).await;
        }
    }
}
