//! The record of which volumes were in use. A volume that was not has missed removals, so it may have objects that clients
//! have deleted since.

use std::path::{Path, PathBuf};

use runtime::process::json_file;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The name of the record in the data directory.
pub const FILE: &str = "volumes.json";

/// The content of [`FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attendance {
    /// The volumes that have got every removal since the last start.
    pub complete: Vec<PathBuf>,
    /// Objects fetched up to this time may have been deleted while their volume was out, in Unix milliseconds.
    pub doubtful_ms: u64,
}

impl Attendance {
    /// Reads the record in `data_dir`, and writes that for a start with these `volumes`, each with whether it has
    /// objects. `changed_ms` is the latest time at which a client may have modified an object. Blocks.
    pub(super) fn begin(
        data_dir: &Path,
        is_new: bool,
        volumes: &[(&Path, bool)],
        changed_ms: u64,
    ) -> Self {
        let before = match json_file::read::<Self>(&data_dir.join(FILE)) {
            // Earlier releases kept no record.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_new => None,
            read => Some(read.unwrap_or_default()),
        };
        let has_returned = |before: &Self| {
            let was_out = |dir: &Path| before.complete.iter().all(|known| known != dir);
            (volumes.iter()).any(|(dir, has_objects)| *has_objects && was_out(dir))
        };
        let now = Self {
            complete: volumes.iter().map(|(dir, _)| dir.to_path_buf()).collect(),
            doubtful_ms: match &before {
                Some(before) if has_returned(before) => changed_ms.max(before.doubtful_ms),
                Some(before) => before.doubtful_ms,
                None => 0,
            },
        };
        if before.as_ref() != Some(&now) {
            now.write(data_dir);
        }
        now
    }

    /// Writes the record. Blocks.
    pub(super) fn write(&self, data_dir: &Path) {
        if let Err(error) = json_file::write(&data_dir.join(FILE), self) {
            warn!(%error, "cannot record which cache volumes are in use");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_that_returns_with_objects_makes_objects_doubtful() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b, new] = ["/a", "/b", "/new"].map(Path::new);
        for (volumes, changed_ms, doubtful_ms) in [
            (&[(a, true), (b, true)][..], 10, 0),
            (&[(a, true), (b, true), (new, false)], 20, 0),
            (&[(a, true)], 30, 0),
            (&[(a, true), (b, true)], 40, 40),
            (&[(a, true), (b, true)], 50, 40),
        ] {
            let attendance = Attendance::begin(dir.path(), false, volumes, changed_ms);
            assert_eq!(attendance.doubtful_ms, doubtful_ms, "{changed_ms}");
        }
    }
}
