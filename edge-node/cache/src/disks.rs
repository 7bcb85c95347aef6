//! The disks of the cache, each with a [`Store`] of its own: the data directory, and any further volumes.
//!
//! An object is on one disk, with all its pieces. A lookup checks the table of each, so a disk can be added or lost
//! without moving the objects of the others. A disk that fails, stalls or is unmounted is left out until it recovers.

pub mod attendance;

use std::{
    future::Future,
    ops::Range,
    panic::resume_unwind,
    sync::{Arc, Once},
    thread,
};

use futures_util::future::join_all;
use object::key::Key;
use runtime::task::spawn_blocking;
use tracing::error;

use self::attendance::Attendance;
use crate::{
    dirty_marker::{CHANGES_FILE, DirtyMarker},
    store::{AppendError, INDEX, OnEvicted, OpenError, PieceRef, Store, StoreConfig, StoreStats},
};

/// All disks of the cache.
pub struct Disks {
    /// The store in the data directory, followed by those of the volumes.
    stores: Vec<Store>,
    /// The reason why a volume could not be opened, if any.
    unopened: Option<String>,
    /// See [`Attendance::doubtful_ms`].
    doubtful_ms: u64,
    /// Completed when it is recorded that a volume has missed a removal.
    missed_removal: Once,
}

impl From<Store> for Disks {
    fn from(data_dir: Store) -> Self {
        Self {
            stores: vec![data_dir],
            unopened: None,
            doubtful_ms: 0,
            missed_removal: Once::new(),
        }
    }
}

impl Disks {
    /// Opens the stores, those of the volumes concurrently. Blocks. A volume that cannot be opened is left out.
    ///
    /// # Errors
    ///
    /// The store in the data directory cannot be opened.
    pub fn open(
        data_dir: &StoreConfig,
        volumes: &[StoreConfig],
        on_evicted: &OnEvicted,
        now_ms: u64,
    ) -> Result<Self, OpenError> {
        let is_new = !data_dir.dir.join(INDEX).exists();
        let mut disks = Self::from(Store::open(data_dir, Arc::clone(on_evicted))?);
        // The directory is not created: without its disk, it would fill the one that has the mount point.
        let open = |volume: &StoreConfig| match volume.dir.read_dir() {
            Ok(_) => Store::open(volume, Arc::clone(on_evicted)).map_err(|e| e.to_string()),
            Err(error) => Err(format!("{}: {error}", volume.dir.display())),
        };
        thread::scope(|scope| {
            let threads = volumes.iter().map(|volume| scope.spawn(|| open(volume)));
            for thread in Vec::from_iter(threads) {
                match thread.join().unwrap_or_else(|panic| resume_unwind(panic)) {
                    Ok(store) => disks.add(store),
                    Err(reason) => {
                        error!(reason, "cannot open a cache volume; serving without it");
                        disks.unopened = Some(format!("{reason}; restart when it is available"));
                    }
                }
            }
        });
        let opened = disks.stores[1..].iter();
        let opened = Vec::from_iter(opened.map(|store| (store.dir(), store.stats().objects > 0)));
        let changed_ms = if is_new {
            // The volumes may have outlived a data directory, with its records of purges and changes.
            now_ms
        } else {
            DirtyMarker::open(data_dir.dir.join(CHANGES_FILE)).inherited_ms()
        };
        let attendance = Attendance::begin(&data_dir.dir, is_new, &opened, changed_ms);
        disks.doubtful_ms = attendance.doubtful_ms;
        Ok(disks)
    }

    /// Returns the time up to which fetched objects may have been deleted while their volume was out.
    pub(crate) fn doubtful_ms(&self) -> u64 {
        self.doubtful_ms
    }

    /// Records that a client has modified an object. A volume that is out now may never learn of that.
    pub(crate) fn note_change(&self) {
        if self.stores[1..].iter().all(Store::is_usable) {
            return;
        }
        self.missed_removal.call_once(|| {
            let dir = self.data_dir().dir().to_owned();
            let attendance = Attendance {
                complete: Vec::new(),
                doubtful_ms: self.doubtful_ms,
            };
            drop(spawn_blocking(move || attendance.write(&dir)));
        });
    }

    /// Adds a disk. An object that another one has too was stored again while one of them was out. It is not known which
    /// copy is newer, so both are dropped.
    fn add(&mut self, new: Store) {
        for known in &self.stores {
            known.forget_common(&new);
        }
        self.stores.push(new);
    }

    /// Returns the store in the data directory.
    pub fn data_dir(&self) -> &Store {
        &self.stores[0]
    }

    /// Returns the disks in use. If none works, that of the data directory serves what it still can.
    fn usable(&self) -> impl Iterator<Item = &Store> + Clone {
        let is_alone = self.stores.len() == 1 || !self.stores.iter().any(Store::is_usable);
        let stores = &self.stores[..if is_alone { 1 } else { self.stores.len() }];
        stores
            .iter()
            .filter(move |store| is_alone || store.is_usable())
    }

    /// Returns the disk that has the object under `key`, or any other one in use if none has it.
    pub fn holder(&self, key: Key) -> &Store {
        match &self.stores[..] {
            [only] => only,
            _ => self
                .usable()
                .find(|store| store.contains(key))
                .or_else(|| self.usable().next())
                .unwrap_or_else(|| self.data_dir()),
        }
    }

    /// Checks whether an object with this key is stored. No disk access.
    pub fn contains(&self, key: Key) -> bool {
        self.holder(key).contains(key)
    }

    /// Counts a hit; see [`Store::touch`].
    pub fn touch(&self, key: Key) {
        self.holder(key).touch(key);
    }

    /// Returns the disk for a new object under `key` with a body of `length` bytes: the one that has the key, or else
    /// one in proportion to their sizes. All other disks forget the key.
    pub fn target(&self, key: Key, length: u64) -> &Store {
        if let [only] = &self.stores[..] {
            return only;
        }
        let fitting = self.usable().filter(|one| length <= one.object_bytes_max());
        let holder = fitting.clone().find(|store| store.contains(key));
        let target = holder.or_else(|| weighted(fitting, Store::configured_bytes, key));
        let target = target.unwrap_or_else(|| self.data_dir());
        let others = self.stores.iter().filter(|one| !std::ptr::eq(*one, target));
        others.for_each(|other| other.forget(key));
        target
    }

    /// Removes the object under `key` from all disks; see [`Store::remove`].
    ///
    /// # Errors
    ///
    /// A disk could not write the removal.
    pub fn remove(&self, key: Key) -> impl Future<Output = Result<(), AppendError>> + use<> {
        let removals = join_all(self.stores.iter().map(|store| store.remove(key)));
        async { removals.await.into_iter().collect() }
    }

    /// Returns these pieces of an object; see [`Store::pieces`].
    pub fn pieces(&self, object: u64, numbers: Range<u32>) -> Option<Vec<PieceRef>> {
        self.usable()
            .find_map(|store| store.pieces(object, numbers.clone()))
    }

    /// Returns the disk that a piece is on.
    pub(crate) fn owner(&self, piece: &PieceRef) -> &Store {
        let store = self.stores.iter().find(|store| store.owns(piece));
        store.unwrap_or_else(|| self.data_dir())
    }

    /// Discards the pieces of an object that will not be committed.
    pub fn forget_pieces(&self, object: u64) {
        self.stores.iter().for_each(|one| one.forget_pieces(object));
    }

    /// Returns the keys of all objects that the digest lists.
    pub fn digest_keys(&self) -> Vec<Key> {
        self.stores.iter().flat_map(Store::digest_keys).collect()
    }

    /// Returns the size of the largest body that fits on a disk.
    pub(crate) fn object_bytes_max(&self) -> u64 {
        let sizes = self.usable().map(Store::object_bytes_max);
        sizes.max().unwrap_or(0)
    }

    /// Returns the sum of the disks' statistics. The limit is that of the disks in use.
    pub fn stats(&self) -> StoreStats {
        let mut stats = self.data_dir().stats();
        for volume in &self.stores[1..] {
            stats.add(&volume.stats());
        }
        stats.limit_bytes = self.usable().map(Store::limit_bytes).sum();
        stats
    }

    /// Describes a volume that is not in use, if there is one.
    pub fn problem(&self) -> Option<String> {
        let failed = self.stores[1..].iter().find(|volume| !volume.is_usable());
        let failed = failed.map(|volume| volume.dir().display());
        let failed = failed.map(|dir| format!("{dir} is unmounted, stalled or failing"));
        failed.or_else(|| self.unopened.clone())
    }

    /// Closes all disks, the data directory last: the next process waits for that one.
    pub async fn close(&self) {
        join_all(self.stores[1..].iter().map(Store::close_unless_stalled)).await;
        self.data_dir().close().await;
    }
}

/// Chooses one of the `items` for `key`, each with a probability in proportion to its `weight`.
fn weighted<T: Copy>(
    mut items: impl Iterator<Item = T> + Clone,
    weight: impl Fn(T) -> u64,
    key: Key,
) -> Option<T> {
    let total = items.clone().map(|item| u128::from(weight(item))).sum();
    let point = key.0.checked_rem(total)?;
    let mut end = 0;
    items.find(|item| {
        end += u128::from(weight(*item));
        point < end
    })
}
