//! The last contact with a control plane, saved on disk for the next startup.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purge::Position;
use runtime::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::Purges;

/// File for [`LastContact`], as JSON.
pub const LAST_CONTACT_FILE: &str = "purges.heard";
/// Interval between writes of the last-contact file.
const WRITE_INTERVAL_MS: u64 = 5_000;
/// Timeout for writing the last-contact file. The next check must not wait for a stalled disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The last successful check for missed purges, saved for the next startup.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LastContact {
    /// When a control plane last confirmed that no record is missing here, in Unix milliseconds.
    pub head_ms: u64,
    /// The log position up to which this node had every record, at that time or shortly after.
    pub place: Position,
    /// The number of edges at that time; 0 if unknown.
    #[serde(default)]
    pub edges: usize,
}

impl LastContact {
    /// Reads the file in `dir`, for a node that has every record up to `applied`. Returns `None` if purges were lost
    /// since, or if an earlier version of this program wrote the file without the position.
    pub(super) fn read(dir: &Path, applied: Position) -> Option<Self> {
        let bytes = std::fs::read(dir.join(LAST_CONTACT_FILE)).ok()?;
        let last_contact: Self = serde_json::from_slice(&bytes)
            .inspect_err(|error| info!(%error, "the time of the last contact with a control plane is unknown"))
            .ok()?;
        if applied < last_contact.place {
            warn!(?applied, lost = ?last_contact.place, "some purges are missing on disk");
            return None;
        }
        Some(last_contact)
    }
}

impl Purges {
    /// Writes the last successful check to disk, if a write is due. After a restart without a control plane, peers rely
    /// on each other's saved checks.
    pub async fn write_last_contact(&self) {
        let head_ms = self.shared.watch().head_ms();
        let written_ms = &self.shared.last_contact_written_ms;
        let last_contact = &self.shared.last_contact_path;
        let Some(head_ms) = head_ms else {
            return;
        };
        if self.shared.is_released.load(Ordering::Acquire)
            || head_ms.abs_diff(written_ms.load(Ordering::Relaxed)) < WRITE_INTERVAL_MS
        {
            return;
        }
        let Ok(permit) = Arc::clone(&self.shared.last_contact_permit).try_acquire_owned() else {
            // The previous write is still in progress.
            return;
        };
        // Read the log position after the confirmation time, so that it covers every purge known at that time.
        let position = self.as_of();
        let written = serde_json::to_vec(&LastContact {
            head_ms,
            place: position,
            edges: self.edges(),
        })
        .expect("numbers always serialize");
        let file = last_contact.clone();
        let writing = spawn_blocking(move || {
            let _permit = permit;
            std::fs::write(file, written)
        });
        match timeout(WRITE_TIMEOUT, writing).await {
            Ok(Ok(Ok(()))) => written_ms.store(head_ms, Ordering::Relaxed),
            Ok(Ok(Err(error))) => {
                debug!(%error, "cannot record the last contact with a control plane");
            }
            // The disk is stalled, or the process is shutting down.
            Err(_) | Ok(Err(_)) => {}
        }
    }
}
