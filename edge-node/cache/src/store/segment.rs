//! Segment files: append-only sequences of self-describing records.
//!
//! ```text
//! record = header (64 bytes) | meta | body                         numbers are little-endian
//! header = "CDNr" | format 1 | kind 1 | flags 1 | 0 | key 16 | object 8 | index 4
//!        | meta_len 4 | body_len 4 | check 20
//! check  = first 20 bytes of BLAKE3(header without check | meta)
//! ```
//!
//! The segments are the source of truth: everything else that the store keeps can be rebuilt from them. A record is
//! expected only where the previous one ends, never found by searching for the magic, because a body may contain bytes
//! that look like a record. The checksum therefore covers the fields that say where the next record begins. Bodies have
//! hashes of their own, which the cache keeps in `meta`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSliceMut},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use object::{key::Key, manifest::PIECE_BYTES};
use runtime::sync::locked;
use rustix::io::{ReadWriteFlags, preadv2};

use super::buffers::Buffers;

/// Size of a record's header.
pub(super) const HEADER_BYTES: usize = 64;
/// Maximum record size: the largest manifest and the largest piece, with their header. Half of the smallest segment, so
/// that a record fits after the objects copied from a reclaimed segment.
pub(super) const RECORD_BYTES_MAX: usize = 2 << 20;
/// Version of the record format.
const FORMAT: u8 = 1;
const MAGIC: [u8; 4] = *b"CDNr";
const CHECK_AT: usize = 44;
/// Read size when scanning a segment file: enough for a record with a small body; large bodies are skipped.
const SCAN_BYTES: usize = 32 << 10;
/// Maximum number of segment files of a disk that are kept open: the newest. A large disk has tens of thousands.
pub(super) const OPEN_FILES_MAX: usize = 640;

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// An object: `meta`, and the body if `index`, the number of its pieces, is 0.
    Object = 1,
    /// Piece `index` of the body of `object`.
    Piece = 2,
    /// A deletion of the object with this key.
    Tombstone = 3,
}

impl Kind {
    fn of(byte: u8) -> Option<Self> {
        [Self::Object, Self::Piece, Self::Tombstone]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// The header fields of a record, without `meta` and body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The record type.
    pub kind: Kind,
    /// Caller-defined flags.
    pub flags: u8,
    /// The object's key; zero for pieces.
    pub key: Key,
    /// The object's ID; zero for tombstones.
    pub object: u64,
    /// For a piece, its number; for an object, its piece count (0: the body is in the record).
    pub index: u32,
    /// Length of the whole record, at least [`HEADER_BYTES`].
    pub len: u32,
}

/// Size of an encoded [`Entry`].
pub(super) const ENTRY_BYTES: usize = 34;

impl Entry {
    /// Creates the entry of a record without flags, `meta` and body.
    pub(super) fn new(kind: Kind, key: Key, object: u64, index: u32) -> Self {
        Self {
            kind,
            flags: 0,
            key,
            object,
            index,
            len: HEADER_BYTES as u32,
        }
    }

    /// Appends the entry to `to` in the index format.
    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(&[self.kind as u8, self.flags]);
        to.extend_from_slice(&self.key.0.to_le_bytes());
        to.extend_from_slice(&self.object.to_le_bytes());
        to.extend_from_slice(&self.index.to_le_bytes());
        to.extend_from_slice(&self.len.to_le_bytes());
    }

    /// Decodes the output of [`Entry::encode`].
    pub(super) fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let entry = Self {
            kind: Kind::of(bytes[0])?,
            flags: bytes[1],
            key: Key(u128::from_le_bytes(array(bytes, 2))),
            object: u64::from_le_bytes(array(bytes, 18)),
            index: u32::from_le_bytes(array(bytes, 26)),
            len: u32::from_le_bytes(array(bytes, 30)),
        };
        (HEADER_BYTES..=RECORD_BYTES_MAX)
            .contains(&(entry.len as usize))
            .then_some(entry)
    }
}

/// Appends a record to `to`. `entry.len` must equal the encoded length.
pub(super) fn encode_record(entry: &Entry, meta: &[u8], body: &[u8], to: &mut Vec<u8>) {
    let len = record_len(meta.len(), body.len());
    assert_eq!(
        len, entry.len as usize,
        "the record length matches its entry"
    );
    let start = to.len();
    to.reserve(len);
    to.extend_from_slice(&MAGIC);
    to.extend_from_slice(&[FORMAT, entry.kind as u8, entry.flags, 0]);
    to.extend_from_slice(&entry.key.0.to_le_bytes());
    to.extend_from_slice(&entry.object.to_le_bytes());
    to.extend_from_slice(&entry.index.to_le_bytes());
    for part in [meta, body] {
        let part = u32::try_from(part.len()).expect("RECORD_BYTES_MAX is far below 4 GiB");
        to.extend_from_slice(&part.to_le_bytes());
    }
    let check = check(&to[start..], meta);
    to.extend_from_slice(&check);
    to.extend_from_slice(meta);
    to.extend_from_slice(body);
}

/// Returns the length of a record with `meta` and `body` bytes.
pub(super) fn record_len(meta: usize, body: usize) -> usize {
    HEADER_BYTES + meta + body
}

/// A record read from disk. Its header and `meta` are verified by the checksum, its body is not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// The header fields.
    pub entry: Entry,
    /// The caller's metadata.
    pub meta: Bytes,
    /// The body; may be empty.
    pub body: Bytes,
}

impl Record {
    /// Decodes `bytes`, which must be exactly one record.
    pub(super) fn decode(bytes: Bytes) -> Option<Self> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let (entry, meta_len) = decode_header(header)?;
        let meta = rest.get(..meta_len)?;
        if bytes.len() != entry.len as usize
            || check(&header[..CHECK_AT], meta) != header[CHECK_AT..]
        {
            return None;
        }
        Some(Self {
            entry,
            meta: bytes.slice(HEADER_BYTES..HEADER_BYTES + meta_len),
            body: bytes.slice(HEADER_BYTES + meta_len..),
        })
    }
}

fn decode_header(header: &[u8; HEADER_BYTES]) -> Option<(Entry, usize)> {
    if header[..4] != MAGIC || header[4] != FORMAT || header[7] != 0 {
        return None;
    }
    let meta = u32::from_le_bytes(array(header, 36)) as usize;
    let body = u32::from_le_bytes(array(header, 40)) as usize;
    let len = record_len(meta, body);
    if len > RECORD_BYTES_MAX {
        return None;
    }
    let entry = Entry {
        kind: Kind::of(header[5])?,
        flags: header[6],
        key: Key(u128::from_le_bytes(array(header, 8))),
        object: u64::from_le_bytes(array(header, 24)),
        index: u32::from_le_bytes(array(header, 32)),
        len: u32::try_from(len).expect("RECORD_BYTES_MAX is far below 4 GiB"),
    };
    Some((entry, meta))
}

fn check(header: &[u8], meta: &[u8]) -> [u8; 20] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(header);
    hasher.update(meta);
    array(hasher.finalize().as_bytes(), 0)
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

/// One segment file. While it is open, it can be read through this handle even after it was unlinked.
#[derive(Debug)]
pub(super) struct Segment {
    /// The segment number; later segments have higher numbers, and no number is used twice.
    pub id: u32,
    path: PathBuf,
    /// The file's device and inode number.
    inode: (u64, u64),
    /// The open file. Without it, each read opens the file.
    file: Mutex<Option<Arc<File>>>,
}

/// How the scan of a segment file ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScanEnd {
    /// The scan reached the end of the file, after a whole record.
    Clean,
    /// The scan stopped at a truncated record: the process had stopped in the middle of a write.
    Torn(u32),
    /// The scan stopped at data that is not a record.
    Garbage(u32),
}

impl Segment {
    /// Creates segment `id` in `dir`.
    ///
    /// # Errors
    ///
    /// Any I/O error, including that the segment already exists.
    pub(super) fn create(dir: &Path, id: u32) -> io::Result<Self> {
        let path = dir.join(format!("{id:08}.seg"));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        Self::new(id, path, file)
    }

    fn new(id: u32, path: PathBuf, file: File) -> io::Result<Self> {
        Ok(Self {
            id,
            path,
            inode: inode(&file.metadata()?),
            file: Mutex::new(Some(Arc::new(file))),
        })
    }

    /// Returns every segment in `dir`, lowest number first, the last [`OPEN_FILES_MAX`] open. Files with other names
    /// are left alone.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn open_all(dir: &Path) -> io::Result<Vec<Self>> {
        let mut files = Vec::new();
        for found in fs::read_dir(dir)? {
            let path = found?.path();
            let id = path
                .file_name()
                .and_then(|name| name.to_str()?.strip_suffix(".seg"))
                .filter(|stem| stem.len() >= 8 && stem.bytes().all(|b| b.is_ascii_digit()))
                .and_then(|stem| stem.parse().ok());
            if let (Some(id), true) = (id, path.is_file()) {
                files.push((id, path));
            }
        }
        files.sort();
        let closed = files.len().saturating_sub(OPEN_FILES_MAX);
        let segments = files.into_iter().enumerate().map(|(n, (id, path))| {
            let file = open(&path)?;
            let segment = Self::new(id, path, file)?;
            if n < closed {
                segment.close();
            }
            Ok(segment)
        });
        segments.collect()
    }

    /// Returns the directory of the file.
    pub(super) fn dir(&self) -> Option<&Path> {
        self.path.parent()
    }

    /// Closes the file.
    pub(super) fn close(&self) {
        *locked(&self.file) = None;
    }

    /// Checks whether the file is open.
    pub(super) fn is_open(&self) -> bool {
        locked(&self.file).is_some()
    }

    /// Returns the open file, or opens it for one use.
    fn file(&self) -> io::Result<Arc<File>> {
        let kept = locked(&self.file).clone();
        kept.map_or_else(|| open(&self.path).map(Arc::new), Ok)
    }

    /// Returns the length of the file.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn file_len(&self) -> io::Result<u64> {
        Ok(self.file()?.metadata()?.len())
    }

    /// Checks whether the file or its directory was removed. It then stays readable while it is open, and is lost when
    /// the process exits.
    pub(super) fn is_gone(&self) -> bool {
        let metadata = self.file().and_then(|file| file.metadata());
        let is_unlinked = metadata.is_ok_and(|file| file.nlink() == 0);
        is_unlinked || matches!(self.path.try_exists(), Ok(false))
    }

    /// Checks whether the segment's path still refers to this file, so that the next startup finds it.
    pub(super) fn is_in_place(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|found| inode(&found) == self.inode)
    }

    /// Reads `len` bytes at `offset`. Blocks.
    ///
    /// # Errors
    ///
    /// Any I/O error; `UnexpectedEof` if the file is too short.
    pub(super) fn read(&self, offset: u32, len: u32) -> io::Result<Bytes> {
        let mut bytes = vec![0; len as usize];
        self.file()?.read_exact_at(&mut bytes, u64::from(offset))?;
        Ok(Bytes::from(bytes))
    }

    /// Reads the record of a piece. A full one gets a spare buffer, because a new one costs as much as the read. Blocks.
    pub(super) fn read_piece(&self, offset: u32, len: u32, buffers: &Buffers) -> io::Result<Bytes> {
        if len as usize <= PIECE_BYTES {
            return self.read(offset, len);
        }
        let file = self.file()?;
        let mut result = Ok(());
        let bytes = buffers.filled(len as usize, |bytes| {
            result = file.read_exact_at(bytes, u64::from(offset));
            result.is_ok()
        });
        result.map(|()| bytes.unwrap_or_default())
    }

    /// Reads `len` bytes at `offset` if the file is open and all of them are in the page cache. Does not block.
    pub(super) fn read_nonblocking(
        &self,
        offset: u32,
        len: u32,
        buffers: &Buffers,
    ) -> Option<Bytes> {
        let file = locked(&self.file).clone()?;
        buffers.filled(len as usize, |bytes| {
            let mut into = [IoSliceMut::new(bytes)];
            let flags = ReadWriteFlags::NOWAIT;
            let read = preadv2(&*file, &mut into, u64::from(offset), flags);
            // Any other failure, such as a file system without non-blocking reads, is left to the blocking read.
            read.is_ok_and(|read| read == len as usize)
        })
    }

    /// Reads up to `len` bytes at `offset` into the page cache. Blocks.
    pub(super) fn warm(&self, offset: u32, len: usize) {
        // Ignore read-ahead errors: a request that needs these bytes will report them.
        let read = |file: Arc<File>| file.read_at(&mut vec![0; len], u64::from(offset));
        let _ = self.file().and_then(read);
    }

    /// Writes `bytes` at `offset`. Truncates a partial write, so that only complete records precede a later one.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn write(&self, offset: u32, bytes: &[u8]) -> io::Result<()> {
        self.file()?
            .write_all_at(bytes, u64::from(offset))
            .inspect_err(|_| {
                if let Err(error) = self.truncate(offset) {
                    tracing::warn!(path = %self.path.display(), %error, "cannot truncate segment");
                }
            })
    }

    /// Truncates the file to `len`.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn truncate(&self, len: u32) -> io::Result<()> {
        self.file()?.set_len(u64::from(len))
    }

    /// Waits until all written bytes are on the disk itself.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file()?.sync_data()
    }

    /// Removes the file. This handle can still read it.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn unlink(&self) -> io::Result<()> {
        let file = self.file().ok();
        *locked(&self.file) = file;
        fs::remove_file(&self.path)
    }

    /// Renames the file.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn rename(&self, to: &Path) -> io::Result<()> {
        fs::rename(&self.path, to)
    }

    /// Visits every whole record from `offset` on, which must be where a record begins. Reads
    /// headers and `meta` only.
    ///
    /// # Errors
    ///
    /// Any I/O error.
    pub(super) fn scan(
        &self,
        offset: u32,
        mut visit: impl FnMut(u32, Entry),
    ) -> io::Result<ScanEnd> {
        let file = self.file()?;
        let file_len = file.metadata()?.len();
        let mut window = Window {
            file: &file,
            file_len,
            start: 0,
            bytes: Vec::new(),
        };
        let mut at = offset;
        while u64::from(at) < file_len {
            let Some(header) = window.get(at, HEADER_BYTES)? else {
                let rest =
                    window.get(at, usize::try_from(file_len - u64::from(at)).unwrap_or(0))?;
                return Ok(match rest {
                    Some(rest) if rest.iter().zip(MAGIC).all(|(a, b)| *a == b) => ScanEnd::Torn(at),
                    _ => ScanEnd::Garbage(at),
                });
            };
            let header: [u8; HEADER_BYTES] = array(header, 0);
            let Some((entry, meta_len)) = decode_header(&header) else {
                return Ok(ScanEnd::Garbage(at));
            };
            let end = u64::from(at) + u64::from(entry.len);
            let (true, Ok(next)) = (end <= file_len, u32::try_from(end)) else {
                return Ok(ScanEnd::Torn(at));
            };
            let whole = window
                .get(at, HEADER_BYTES + meta_len)?
                .is_some_and(|read| {
                    check(&header[..CHECK_AT], &read[HEADER_BYTES..]) == header[CHECK_AT..]
                });
            if !whole {
                return Ok(ScanEnd::Garbage(at));
            }
            visit(at, entry);
            at = next;
        }
        Ok(ScanEnd::Clean)
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

fn inode(file: &fs::Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// A part of a file in memory, moved forward as the scan goes.
struct Window<'a> {
    file: &'a File,
    file_len: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// Returns `len` bytes at `at`; `None` if the file is too short.
    fn get(&mut self, at: u32, len: usize) -> io::Result<Option<&[u8]>> {
        let at = u64::from(at);
        if at + len as u64 > self.file_len {
            return Ok(None);
        }
        if at < self.start || at + len as u64 > self.start + self.bytes.len() as u64 {
            let want = (self.file_len - at).min(len.max(SCAN_BYTES) as u64);
            self.bytes
                .resize(usize::try_from(want).expect("at most RECORD_BYTES_MAX"), 0);
            self.start = at;
            self.file.read_exact_at(&mut self.bytes, at)?;
        }
        let from = usize::try_from(at - self.start).expect("inside the window");
        Ok(Some(&self.bytes[from..from + len]))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(kind: Kind, meta: &[u8], body: &[u8]) -> Entry {
        Entry {
            kind,
            flags: 5,
            key: Key::of(&[meta]),
            object: 77,
            index: 3,
            len: u32::try_from(record_len(meta.len(), body.len())).unwrap(),
        }
    }

    fn record(meta: &[u8], body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_record(&entry(Kind::Object, meta, body), meta, body, &mut bytes);
        bytes
    }

    fn scan(segment: &Segment) -> (Vec<(u32, Entry)>, ScanEnd) {
        let mut found = Vec::new();
        let end = segment
            .scan(0, |at, entry| found.push((at, entry)))
            .unwrap();
        (found, end)
    }

    proptest! {
        #[test]
        fn records_round_trip_and_corrupt_headers_or_metadata_are_detected(
            meta in prop::collection::vec(any::<u8>(), 0..200),
            body in prop::collection::vec(any::<u8>(), 0..200),
            at in any::<prop::sample::Index>(),
            bit in 0..8u8,
        ) {
            let mut bytes = record(&meta, &body);
            let read = Record::decode(Bytes::from(bytes.clone())).unwrap();
            prop_assert_eq!(read.entry, entry(Kind::Object, &meta, &body));
            prop_assert_eq!(&read.meta[..], &meta[..]);
            prop_assert_eq!(&read.body[..], &body[..]);
            let at = at.index(HEADER_BYTES + meta.len());
            bytes[at] ^= 1u8 << bit;
            prop_assert_eq!(Record::decode(Bytes::from(bytes)), None);
        }

        #[test]
        fn scanning_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let dir = tempfile::tempdir().unwrap();
            let segment = Segment::create(dir.path(), 1).unwrap();
            segment.write(0, &bytes).unwrap();
            prop_assert!(scan(&segment).0.is_empty());
        }
    }

    #[test]
    fn an_entry_round_trips_through_its_encoding() {
        let one = entry(Kind::Piece, b"meta", b"body");
        let mut bytes = Vec::new();
        one.encode(&mut bytes);
        assert_eq!(bytes.len(), ENTRY_BYTES);
        assert_eq!(Entry::decode(&array(&bytes, 0)), Some(one));
        assert_eq!(Entry::decode(&[0; ENTRY_BYTES]), None);
    }

    #[test]
    fn a_scan_ends_where_records_end() {
        let dir = tempfile::tempdir().unwrap();
        let mut whole = record(b"one", &[1; 100_000]);
        whole.extend(record(&[2; 70_000], b"two"));
        whole.extend(record(b"", b""));
        let last = u32::try_from(whole.len()).unwrap();
        for (n, (tail, end)) in [
            (vec![], ScanEnd::Clean),
            (record(b"x", b"yz")[..66].to_vec(), ScanEnd::Torn(last)),
            (record(b"x", b"yz")[..10].to_vec(), ScanEnd::Torn(last)),
            (b"CD".to_vec(), ScanEnd::Torn(last)),
            (vec![0; 3], ScanEnd::Garbage(last)),
            (vec![0; 5000], ScanEnd::Garbage(last)),
        ]
        .into_iter()
        .enumerate()
        {
            let segment = Segment::create(dir.path(), u32::try_from(n).unwrap()).unwrap();
            segment.write(0, &whole).unwrap();
            segment.write(last, &tail).unwrap();
            let (found, ended) = scan(&segment);
            assert_eq!(ended, end);
            assert_eq!(found.len(), 3);
            for (at, entry) in found {
                let bytes = segment.read(at, entry.len).unwrap();
                assert_eq!(Record::decode(bytes).unwrap().entry, entry);
            }
        }
    }

    #[test]
    fn a_record_inside_a_body_is_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let segment = Segment::create(dir.path(), 1).unwrap();
        let mut bytes = record(b"outer", &record(b"inner", b"forged"));
        segment.write(0, &bytes).unwrap();
        assert_eq!(scan(&segment).0.len(), 1);
        bytes[50] ^= 1;
        segment.write(0, &bytes).unwrap();
        assert_eq!(scan(&segment), (vec![], ScanEnd::Garbage(0)));
    }
}
