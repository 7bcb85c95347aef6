//! Summaries left undelivered when a process exited. They are stored in a file in the data directory, and the next
//! process sends them.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use runtime::{
    conditions::Condition,
    process::{directory::if_exists, json_file},
};
use tracing::{debug, warn};

use super::{Reports, outbox::Outbox};

/// Prefix of the files with undelivered summaries. It is followed by the process start time and [`SUFFIX`].
pub(crate) const PREFIX: &str = "summaries-";
const SUFFIX: &str = ".json";
/// Maximum number of processes whose summaries are kept.
const RUNS_MAX: usize = 16;
/// Number of undelivered summaries above which they are written to a file, in case this process crashes.
const BACKLOG_MAX: usize = 24;

impl Reports {
    /// Loads the summaries left by earlier processes. Those still running leave theirs when they exit. Blocking.
    pub(super) fn load_leftovers(&self, is_start: bool) {
        if self.state().is_retired {
            return;
        }
        let found = self.runs().unwrap_or_else(|error| {
            debug!(%error, "cannot list the traffic summaries of earlier processes");
            Vec::new()
        });
        let (old, newest) = found.split_at(found.len().saturating_sub(RUNS_MAX));
        for run in old {
            Condition::Drop.occur("usage reports", "too many were undelivered");
            warn!(
                run,
                "too many files of undelivered traffic summaries; dropping the oldest"
            );
            self.remove(*run);
        }
        for run in newest {
            if self.state().outboxes.contains_key(run) {
                continue;
            }
            let path = self.file(*run);
            match json_file::read::<Outbox>(&path) {
                Ok(mut left) if is_start || left.has_ended => {
                    left.has_ended = true;
                    self.state().outboxes.insert(*run, left);
                }
                Ok(_) => {}
                Err(error) => {
                    Condition::Drop.occur("usage reports", &error);
                    warn!(%error, path = %path.display(), "cannot read traffic summaries; renaming the file to \
                     *.damaged");
                    // Rename the damaged file, so that it is not read again.
                    let _ = fs::rename(&path, path.with_extension("damaged"));
                }
            }
        }
    }

    /// Returns the start times of the processes that left files, in order.
    fn runs(&self) -> io::Result<Vec<u64>> {
        let mut runs = Vec::new();
        for entry in if_exists(fs::read_dir(&self.parts.data_dir))?
            .into_iter()
            .flatten()
        {
            runs.extend(run_of(&entry?.path()));
        }
        runs.sort_unstable();
        Ok(runs)
    }

    /// Writes undelivered summaries to files, and removes the files of delivered ones. Blocking.
    pub(super) fn save_leftovers(&self, is_end: bool) {
        let _files = self.files.lock();
        let own = self.parts.run;
        let mut left = Vec::new();
        let mut done = Vec::new();
        let mut state = self.state();
        let is_retired = state.is_retired;
        for (run, outbox) in &mut state.outboxes {
            let is_behind = *run == own && !is_retired && outbox.unconfirmed() > BACKLOG_MAX;
            if !outbox.is_empty() && (is_end || is_behind) {
                left.push((*run, outbox.clone()));
            } else if *run == own || outbox.is_empty() {
                done.push(*run);
            } else {
                // The control planes may have the summaries on disk by now.
                outbox.resend_unsaved();
            }
        }
        state
            .outboxes
            .retain(|run, outbox| *run == own || !outbox.is_empty());
        drop(state);
        for (run, outbox) in left {
            if let Err(error) = json_file::write(&self.file(run), &outbox) {
                Condition::Write.occur("usage reports", &error);
                warn!(%error, "cannot save undelivered traffic summaries to disk");
            }
        }
        done.into_iter().for_each(|run| self.remove(run));
    }

    fn file(&self, run: u64) -> PathBuf {
        let name = format!("{PREFIX}{run}{SUFFIX}");
        self.parts.data_dir.join(name)
    }

    pub(super) fn remove(&self, run: u64) {
        if let Err(error) = if_exists(fs::remove_file(self.file(run))) {
            debug!(%error, "cannot remove the file of delivered traffic summaries");
        }
    }
}

/// Returns the start time of the process that left this file, or `None` if it is not a summary file.
fn run_of(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    let run = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    run.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_files_are_recognized_by_name() {
        for (name, run) in [
            ("summaries-1797584700000.json", Some(1_797_584_700_000)),
            ("summaries-1797584700000.new", None),
            ("summaries-x.json", None),
            ("seeds.json", None),
        ] {
            assert_eq!(run_of(&Path::new("/data").join(name)), run, "{name}");
        }
    }
}
