//! Scenarios on real files, with real crashes.

mod budget;
mod crash;
mod damage;
mod data_dir_loss;
mod large_disk;
mod model;
mod objects;
mod restart;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
};

use blake3::Hash;
use tempfile::TempDir;

use super::{
    directory::segments_dir, segment::encode_record, table::locked, writer::segment_files_max, *,
};

const MIB: u64 = 1 << 20;

/// Returns pseudo-random bytes derived from `seed`.
fn bytes_of(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    bytes.into()
}

fn key(n: u64) -> Key {
    Key::of(&[b"test", &n.to_le_bytes()])
}

fn config(dir: &Path, disk_bytes_max: u64) -> StoreConfig {
    StoreConfig {
        dir: dir.into(),
        disk_bytes_max,
        table_bytes_max: u64::MAX,
        queue_bytes: usize::MAX,
        read_threads: 2,
    }
}

/// Opens the store, waiting for the previous one to release the directory.
fn open(dir: &Path, disk_bytes_max: u64) -> Store {
    open_with_callback(dir, disk_bytes_max, Arc::new(|_: &[Key]| {}))
}

fn open_with_callback(dir: &Path, disk_bytes_max: u64, on_evicted: OnEvicted) -> Store {
    for _ in 0..1000 {
        match Store::open(&config(dir, disk_bytes_max), Arc::clone(&on_evicted)) {
            Err(OpenError::Locked { .. }) => pause(),
            opened => return opened.unwrap(),
        }
    }
    panic!("the directory stays locked");
}

fn pause() {
    #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
    std::thread::sleep(Duration::from_millis(10));
}

/// Stores an inline object with the hash of its body as metadata.
async fn put(store: &Store, n: u64, seed: u64, len: usize) -> Result<(), AppendError> {
    let body = bytes_of(seed, len);
    let meta = Bytes::copy_from_slice(blake3::hash(&body).as_bytes());
    let id = new_object_id();
    store
        .append_object(key(n), id, IN_DIGEST, meta, Body::Inline(body))
        .await
}

/// Stores an object of `count` pieces; its metadata are their hashes.
async fn put_large(
    store: &Store,
    n: u64,
    seed: u64,
    count: u32,
    len: usize,
) -> Result<(), AppendError> {
    let id = new_object_id();
    let mut meta = Vec::new();
    for index in 0..count {
        let body = bytes_of(seed + u64::from(index), len);
        meta.extend_from_slice(blake3::hash(&body).as_bytes());
        if let Err(error) = store.append_piece(id, index, body).await {
            store.forget_pieces(id);
            return Err(error);
        }
    }
    let done = store
        .append_object(key(n), id, 0, meta.into(), Body::Pieces(count))
        .await;
    if done.is_err() {
        store.forget_pieces(id);
    }
    done
}

/// Reads and verifies a whole object, and returns the hash of its body; `None` if it is absent.
async fn get(store: &Store, n: u64) -> Result<Option<Hash>, ReadError> {
    let decode = |object: StoredObject| match &object.body {
        Body::Inline(body) => (*blake3::hash(body).as_bytes() == *object.meta).then_some(object),
        Body::Pieces(count) => (object.meta.len() == *count as usize * 32).then_some(object),
    };
    let Some(object) = store.read_object(key(n), decode).await? else {
        return Ok(None);
    };
    let count = match object.body {
        Body::Inline(body) => return Ok(Some(blake3::hash(&body))),
        Body::Pieces(count) => count,
    };
    let Some(pieces) = store.pieces(object.object, 0..count) else {
        return Ok(None);
    };
    let mut all = Vec::new();
    for (piece, hash) in pieces.iter().zip(object.meta.as_chunks::<32>().0) {
        all.extend(store.read_piece(piece, hash, Vec::from).await?);
    }
    Ok(Some(blake3::hash(&all)))
}

fn small(seed: u64, len: usize) -> Hash {
    blake3::hash(&bytes_of(seed, len))
}

fn large(seed: u64, count: u32, len: usize) -> Hash {
    let indices = 0..u64::from(count);
    let body: Vec<u8> = indices.flat_map(|n| bytes_of(seed + n, len)).collect();
    blake3::hash(&body)
}

/// Copies the files as a crash at this moment would leave them.
fn crashed_copy(dir: &Path) -> TempDir {
    fn copy(from: &Path, to: &Path) {
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let to = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                fs::create_dir(&to).unwrap();
                copy(&entry.path(), &to);
            } else {
                fs::copy(entry.path(), to).unwrap();
            }
        }
    }
    let to = tempfile::tempdir().unwrap();
    copy(dir, to.path());
    to
}

fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(segments_dir(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    files
}

fn damaged(dir: &Path, what: &str) -> usize {
    fs::read_dir(dir)
        .unwrap()
        .filter(|e| {
            let name = e.as_ref().unwrap().file_name();
            name.to_str().unwrap().starts_with(what)
        })
        .count()
}
