//! Purges on disk: a snapshot of the table, and a log of later changes, each synced before it is acknowledged.
//!
//! A truncated end of the log is dropped, because it was not acknowledged. If a file is lost or damaged, the log
//! position that it recorded is lost too. This node then pulls the purges again before it serves from its cache.
//! Records may be applied twice.
//!
//! Files that vanish while the node runs are rewritten, with the whole table, before anything else is acknowledged.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use cache::store::crc;
use purge::{LogRange, PurgeTable, Step};
use runtime::{
    conditions::Condition,
    process::directory::{LockedDir, if_exists, refers_to},
};
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The names of the purge files in the data directory.
pub const LOG: &str = "purges.log";
/// The name of the snapshot file in the data directory.
pub const SNAPSHOT: &str = "purges.snapshot";
/// First bytes of a snapshot, with its version.
const MAGIC: &[u8; 8] = b"purges-1";
/// Maximum size of a frame in the log file: ten times the largest purge.
const FRAME_BYTES_MAX: usize = 1 << 20;
const FRAME_HEAD_BYTES: usize = 8;
/// The log is compacted when it is larger than this and than two snapshots.
const LOG_BYTES_MIN: u64 = 4 << 20;
/// Maximum number of frames kept while writes fail. Beyond it, the whole table is written instead.
const PENDING_MAX: usize = 10_000;

/// One change to the purge table, as stored in the log file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Frame {
    /// A purge.
    Step(Step),
    /// A confirmation that no record is missing between two log positions.
    Complete(LogRange),
}

/// The purge files on disk: a snapshot of the purge table, and a log of later changes.
pub struct Journal {
    dir: PathBuf,
    /// The lock on the directory; if `None`, files are rewritten without checking a lock.
    dir_lock: Option<Arc<LockedDir>>,
    log: File,
    /// Whether the file system has inode numbers that identify the log file.
    has_inode_numbers: bool,
    /// Bytes of the log that are valid.
    length: u64,
    snapshot_bytes: u64,
    /// Frames that could not be written.
    pending: Vec<Frame>,
    /// Whether frames were dropped, so that the whole table must be written.
    is_behind: bool,
    /// Whether the purge files have been handed over to a successor process.
    is_closed: bool,
    /// Whether a file was corrupt when the journal was opened, or only one of the two was there.
    was_incomplete: bool,
}

impl Journal {
    /// Reads the valid part of the files in `dir` into a table of at most `scopes_max` scopes.
    ///
    /// # Errors
    ///
    /// The files cannot be read or created.
    pub fn open(dir: &Path, scopes_max: usize) -> io::Result<(Self, PurgeTable)> {
        let read = if_exists(std::fs::read(dir.join(SNAPSHOT)))?;
        let body = read.as_deref().and_then(verified_body);
        let table = body.and_then(|body| PurgeTable::from_bytes(body, scopes_max));
        let is_corrupt = read.is_some() && table.is_none();
        if is_corrupt {
            warn!("purge snapshot is corrupt; pulling all purges again");
        }
        let has_log = dir.join(LOG).exists();
        let mut table = table.unwrap_or_else(|| PurgeTable::new(scopes_max));
        let mut log = open_log(dir)?;
        let mut bytes = Vec::new();
        log.read_to_end(&mut bytes)?;
        let mut good = 0;
        while let Some((frame, length)) = first_frame(&bytes[good..]) {
            match frame {
                Frame::Step(step) => {
                    table.apply(&step);
                }
                Frame::Complete(range) => table.mark_complete(range),
            }
            good += length;
        }
        if good < bytes.len() {
            let lost = bytes.len() - good;
            warn!(
                bytes = lost,
                "purge log on disk is truncated; dropping the incomplete tail"
            );
        }
        let lacks_file = if read.is_some() { !has_log } else { good > 0 };
        let journal = Self {
            was_incomplete: is_corrupt || lacks_file || good < bytes.len(),
            dir: dir.to_owned(),
            dir_lock: None,
            has_inode_numbers: refers_to(&dir.join(LOG), &log),
            log,
            length: good as u64,
            snapshot_bytes: read.map_or(0, |bytes| bytes.len() as u64),
            pending: Vec::new(),
            is_behind: false,
            is_closed: false,
        };
        Ok((journal, table))
    }

    /// Checks whether purges may have been lost, if the journal was last used with a snapshot.
    pub(crate) fn was_incomplete(&self) -> bool {
        self.was_incomplete
    }

    /// Makes the journal rewrite vanished files only while their directory is still the one locked by `dir_lock`.
    pub(crate) fn with_dir_lock(self, dir_lock: Arc<LockedDir>) -> Self {
        Self {
            dir_lock: Some(dir_lock),
            ..self
        }
    }

    /// Writes and syncs `frames`, after those that could not be written before. `table` returns the whole table, for a
    /// new snapshot.
    ///
    /// # Errors
    ///
    /// Not all frames are on disk. The next call tries again.
    pub fn append(
        &mut self,
        frames: Vec<Frame>,
        table: impl FnOnce() -> Vec<u8>,
    ) -> io::Result<()> {
        if self.is_closed {
            return Err(io::Error::other("another process has taken over"));
        }
        self.pending.extend(frames);
        let written = match self.reopen_if_missing() {
            Err(error) => Err(error),
            Ok(()) if self.is_behind => self.compact(&table()),
            Ok(()) if self.pending.is_empty() => return Ok(()),
            Ok(()) => self.write(table),
        };
        match &written {
            Ok(()) => {
                self.pending.clear();
                self.is_behind = false;
            }
            Err(_) if self.pending.len() > PENDING_MAX => {
                self.pending.clear();
                self.is_behind = true;
            }
            Err(_) => {}
        }
        written
    }

    /// Makes the next write save the whole table, because some frames were dropped.
    pub fn fall_behind(&mut self) {
        self.is_behind = true;
    }

    /// Stops all writes, because another process is taking over the files.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Starts a new log if a file is gone. The whole table must then be written.
    fn reopen_if_missing(&mut self) -> io::Result<()> {
        let has_log = !self.has_inode_numbers || refers_to(&self.dir.join(LOG), &self.log);
        let has_snapshot = self.snapshot_bytes == 0 || self.dir.join(SNAPSHOT).exists();
        if has_log && has_snapshot {
            return Ok(());
        }
        if let Some(dir_lock) = &self.dir_lock {
            dir_lock.check().map_err(io::Error::other)?;
        }
        if !self.is_behind {
            warn!("purge files disappeared; rewriting them");
        }
        self.log = open_log(&self.dir)?;
        self.is_behind = true;
        Ok(())
    }

    fn write(&mut self, table: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        let mut bytes = Vec::new();
        for frame in &self.pending {
            let body = postcard::to_stdvec(frame).map_err(io::Error::other)?;
            if body.len() > FRAME_BYTES_MAX {
                return Err(io::Error::other("purge too large for the log file"));
            }
            bytes.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
            bytes.extend_from_slice(&crc(&body).to_le_bytes());
            bytes.extend_from_slice(&body);
        }
        // Remove anything left by a failed write.
        self.log.set_len(self.length)?;
        self.log.seek(SeekFrom::Start(self.length))?;
        self.log.write_all(&bytes)?;
        self.log.sync_data()?;
        self.length += bytes.len() as u64;
        if self.length > LOG_BYTES_MIN.max(2 * self.snapshot_bytes)
            && let Err(error) = self.compact(&table())
        {
            Condition::Write.occur("the purge snapshot", &error);
            warn!(%error, "cannot compact the purge log on disk; it keeps growing");
        }
        Ok(())
    }

    fn compact(&mut self, table: &[u8]) -> io::Result<()> {
        let new = self.dir.join(SNAPSHOT).with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(MAGIC)?;
        file.write_all(&crc(table).to_le_bytes())?;
        file.write_all(table)?;
        file.sync_all()?;
        std::fs::rename(&new, self.dir.join(SNAPSHOT))?;
        File::open(&self.dir)?.sync_all()?;
        self.snapshot_bytes = table.len() as u64;
        // The snapshot now has everything that is in the log.
        self.log.set_len(0)?;
        self.length = 0;
        self.log.sync_all()
    }
}

fn open_log(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).read(true).write(true);
    options.open(dir.join(LOG))
}

/// Returns the content of a snapshot, if its checksum matches.
fn verified_body(bytes: &[u8]) -> Option<&[u8]> {
    let (sum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    (u32::from_le_bytes(*sum) == crc(body)).then_some(body)
}

/// Decodes the first frame in `bytes`, and returns it with its length; `None` if it is incomplete or corrupt.
fn first_frame(bytes: &[u8]) -> Option<(Frame, usize)> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    let body = rest.get(..length).filter(|_| length <= FRAME_BYTES_MAX)?;
    if crc(body) != u32::from_le_bytes(*sum) {
        return None;
    }
    Some((postcard::from_bytes(body).ok()?, FRAME_HEAD_BYTES + length))
}

#[cfg(test)]
mod tests {
    use purge::{Mark, Position};
    use tempfile::tempdir;

    use super::*;

    const SCOPES_MAX: usize = 100_000;

    fn at(seq: u64) -> Position {
        Position { log: 7, seq }
    }

    fn frame(seq: u64) -> Frame {
        Frame::Step(Step {
            at: at(seq),
            prev: seq - 1,
            site: "a".into(),
            soft: false,
            // The table is slow unless keys differ in their high bits. The top bit gives all frames the same size.
            marks: vec![Mark::Exact(
                (1 << 127) | (u128::from(seq) * 0x9e37_79b9_7f4a_7c15),
            )],
        })
    }

    fn append(journal: &mut Journal, table: &mut PurgeTable, frames: &[Frame]) {
        for frame in frames {
            match frame {
                Frame::Step(step) => {
                    table.apply(step);
                }
                Frame::Complete(range) => table.mark_complete(*range),
            }
        }
        journal
            .append(frames.to_vec(), || table.to_bytes())
            .unwrap();
    }

    #[test]
    fn failed_writes_are_retried_when_the_disk_recovers() {
        let dir = tempdir().unwrap();
        let (mut journal, mut table) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        // Swap in a read-only file, so that writes fail.
        let full = std::mem::replace(&mut journal.log, File::open(dir.path().join(LOG)).unwrap());
        for seq in 1..=3 {
            let Frame::Step(step) = frame(seq) else {
                unreachable!()
            };
            table.apply(&step);
            assert!(
                journal
                    .append(vec![frame(seq)], || table.to_bytes())
                    .is_err()
            );
        }
        // Even without new frames, nothing is acknowledged while earlier ones are unwritten.
        assert!(journal.append(Vec::new(), || table.to_bytes()).is_err());
        journal.log = full;
        journal.append(Vec::new(), || table.to_bytes()).unwrap();
        let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        assert_eq!(read.content(), table.content());

        journal.log = File::open(dir.path().join(LOG)).unwrap();
        let many: Vec<_> = (4..=PENDING_MAX as u64 + 10).map(frame).collect();
        for frame in &many {
            let Frame::Step(step) = frame else {
                unreachable!()
            };
            table.apply(step);
        }
        assert!(journal.append(many, || table.to_bytes()).is_err());
        assert!(journal.pending.is_empty());
        journal.log = OpenOptions::new()
            .write(true)
            .open(dir.path().join(LOG))
            .unwrap();
        journal.append(Vec::new(), || table.to_bytes()).unwrap();
        let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        assert_eq!(read.content(), table.content());
    }

    #[test]
    fn missing_files_are_rewritten_before_anything_is_acknowledged() {
        let parent = tempdir().unwrap();
        let [path, aside] = ["data", "aside"].map(|name| parent.path().join(name));
        std::fs::create_dir(&path).unwrap();
        let (mut journal, mut table) = Journal::open(&path, SCOPES_MAX).unwrap();
        append(&mut journal, &mut table, &[frame(1), frame(2)]);
        std::fs::rename(&path, &aside).unwrap();
        let Frame::Step(third) = frame(3) else {
            unreachable!()
        };
        table.apply(&third);
        let refused = journal.append(vec![frame(3)], || table.to_bytes());
        assert!(refused.is_err(), "there is no directory");
        // Recreate the data directory with an outdated copy of the purge log.
        std::fs::create_dir(&path).unwrap();
        std::fs::copy(aside.join(LOG), path.join(LOG)).unwrap();
        for gone in [None, Some(LOG), Some(SNAPSHOT)] {
            if let Some(file) = gone {
                std::fs::remove_file(path.join(file)).unwrap();
            }
            journal.append(Vec::new(), || table.to_bytes()).unwrap();
            let (_, read) = Journal::open(&path, SCOPES_MAX).unwrap();
            assert_eq!(read.content(), table.content(), "{gone:?}");
        }
        append(&mut journal, &mut table, &[frame(4)]);
        let (_, read) = Journal::open(&path, SCOPES_MAX).unwrap();
        assert_eq!(read.applied(), at(4));
    }

    #[test]
    fn written_frames_are_read_back() {
        let dir = tempdir().unwrap();
        let (mut journal, mut table) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        assert_eq!(table.applied(), Position::default());
        append(&mut journal, &mut table, &[frame(1), frame(2)]);
        let range = LogRange {
            from: at(2),
            to: at(6),
        };
        append(
            &mut journal,
            &mut table,
            &[Frame::Complete(range), frame(9)],
        );
        let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        assert_eq!(read.content(), table.content());
        assert_eq!(read.applied(), at(6));
    }

    #[test]
    fn a_truncated_tail_is_dropped_and_overwritten() {
        let dir = tempdir().unwrap();
        let (mut journal, mut table) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        append(&mut journal, &mut table, &[frame(1)]);
        let one = std::fs::read(dir.path().join(LOG)).unwrap();
        append(&mut journal, &mut table, &[frame(2)]);
        let both = std::fs::read(dir.path().join(LOG)).unwrap();
        for length in one.len()..both.len() {
            std::fs::write(dir.path().join(LOG), &both[..length]).unwrap();
            let (mut journal, mut read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
            assert_eq!(read.applied(), at(1), "{length}");
            append(&mut journal, &mut read, &[frame(2)]);
            assert_eq!(std::fs::read(dir.path().join(LOG)).unwrap(), both);
        }
    }

    #[test]
    fn a_flipped_bit_drops_all_later_frames() {
        let dir = tempdir().unwrap();
        let (mut journal, mut table) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        append(&mut journal, &mut table, &[frame(1), frame(2), frame(3)]);
        let good = std::fs::read(dir.path().join(LOG)).unwrap();
        for offset in 0..good.len() {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            std::fs::write(dir.path().join(LOG), &bad).unwrap();
            let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
            assert!(read.applied() < at(3), "{offset}");
            assert_eq!(
                read.applied().seq,
                (offset * 3 / good.len()) as u64,
                "{offset}"
            );
        }
    }

    #[test]
    fn a_long_log_is_compacted_and_a_lost_snapshot_resets_the_position() {
        let dir = tempdir().unwrap();
        let (mut journal, mut table) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        let mut seq = 0;
        while journal.snapshot_bytes == 0 {
            let frames: Vec<_> = (seq + 1..=seq + 1_000).map(frame).collect();
            seq += 1_000;
            append(&mut journal, &mut table, &frames);
        }
        append(&mut journal, &mut table, &[frame(seq + 1)]);
        assert!(journal.length < LOG_BYTES_MIN);
        let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
        assert_eq!(read.content(), table.content());
        assert_eq!(read.applied(), at(seq + 1));
        let path = dir.path().join(SNAPSHOT);
        let good = std::fs::read(&path).unwrap();
        for damage in [None, Some(0), Some(9), Some(good.len() / 2)] {
            match damage {
                None => std::fs::remove_file(&path).unwrap(),
                Some(offset) => {
                    let mut bad = good.clone();
                    bad[offset] ^= 1;
                    std::fs::write(&path, bad).unwrap();
                }
            }
            let (_, read) = Journal::open(dir.path(), SCOPES_MAX).unwrap();
            assert_eq!(read.applied(), Position::default(), "{damage:?}");
            assert!(read.has_gap());
        }
    }
}
