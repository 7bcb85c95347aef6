//! Where this edge's viewers are in their streams.
//!
//! Nothing is kept for each viewer. A segment that was fetched ahead has a *trigger*, and its first request fetches the
//! next segments. So does a miss. Viewers of cached segments therefore cost nothing.

use std::{collections::VecDeque, sync::Mutex};

use http::Uri;
use object::key::Key;
use quick_cache::unsync::Cache;
use runtime::sync::locked;
use upstream::shield::page_files::{FileKind, Needs, PageFile};

use crate::request::SiteRequest;

/// Maximum number of entries in each table, and of triggers.
const STREAMS_MAX: usize = 1_024;
const TRIGGERS_MAX: usize = 8_192;
/// Maximum number of playlists in which the segments of one folder are looked for.
const PLAYLISTS_PER_FOLDER_MAX: usize = 16;
/// How many requested segments are remembered for a playlist, and how many that were fetched ahead.
const REQUESTED_MAX: usize = 16;
const FETCHED_MAX: usize = 32;
/// After this time without a miss of a playlist, the next one is from a viewer who starts.
const PAUSE_MS: u64 = 30_000;
/// A player may reload a playlist for this long before it requests its first segment.
const START_MS: u64 = 1_000;
/// A file counts as growing for this long after its length has increased.
const GROWING_MS: u64 = 60_000;

/// The tables for all sites.
pub(crate) struct Viewers(Mutex<Tables>);

struct Tables {
    /// The playlists, by the key that their versions have in common.
    playlists: Cache<Key, Watched>,
    /// The playlists that list segments in each folder, the newest first.
    folders: Cache<Key, VecDeque<Key>>,
    /// When each trigger was set, in Unix milliseconds.
    triggers: Cache<Key, u64>,
    /// The files of which a playlist lists byte ranges.
    ranged: Cache<Key, ()>,
    /// The last known length of files that are requested in ranges, and when it increased.
    lengths: Cache<Key, (u64, Option<u64>)>,
}

/// A playlist that a viewer has requested.
#[derive(Default)]
struct Watched {
    newest: Option<Version>,
    /// The fingerprints of segments, the newest first.
    requested: VecDeque<u32>,
    fetched: VecDeque<u32>,
    started_ms: u64,
    missed_ms: u64,
}

/// A stored version of a playlist.
#[derive(Clone)]
pub(crate) struct Version {
    /// The key of its entry.
    pub(crate) key: Key,
    pub(crate) uri: Uri,
}

impl Default for Viewers {
    fn default() -> Self {
        Self(Mutex::new(Tables {
            playlists: Cache::new(STREAMS_MAX),
            folders: Cache::new(STREAMS_MAX),
            triggers: Cache::new(TRIGGERS_MAX),
            ranged: Cache::new(STREAMS_MAX),
            lengths: Cache::new(STREAMS_MAX),
        }))
    }
}

impl Viewers {
    /// Records that `file` is on its way here, before a player has sent this `request` for it.
    pub(crate) fn record_fetched_ahead(&self, request: &SiteRequest, file: &PageFile, now_ms: u64) {
        if matches!(file.kind, FileKind::Playlist | FileKind::Segment) {
            self.set_trigger(request.object.key, now_ms);
        }
        self.record_fetched(request.folder_key(&file.target), file.fingerprint());
    }

    /// Checks whether the segments of `playlist` can be found.
    pub(crate) fn knows(&self, playlist: Key) -> bool {
        let tables = locked(&self.0);
        tables
            .playlists
            .get(&playlist)
            .is_some_and(|watched| watched.newest.is_some())
    }

    /// Records that a viewer has got this `version` of `playlist`.
    pub(crate) fn record_version(&self, playlist: Key, version: Version) {
        locked(&self.0).change(playlist, |watched| watched.newest = Some(version));
    }

    /// Records that `playlist` lists segments in `folder`.
    pub(crate) fn record_folder(&self, playlist: Key, folder: Key) {
        let mut tables = locked(&self.0);
        let mut playlists = tables.folders.get(&folder).cloned().unwrap_or_default();
        remember(&mut playlists, playlist, PLAYLISTS_PER_FOLDER_MAX);
        tables.folders.insert(folder, playlists);
    }

    /// Returns the playlists that list segments in `folder`.
    pub(crate) fn playlists_in(&self, folder: Key) -> Vec<(Key, Version)> {
        let tables = locked(&self.0);
        let keys = tables.folders.get(&folder).into_iter().flatten();
        keys.filter_map(|key| Some((*key, tables.playlists.get(key)?.newest.clone()?)))
            .collect()
    }

    /// Records a miss of `playlist`, and returns what its viewers need.
    pub(crate) fn record_miss(&self, playlist: Key, now_ms: u64) -> Needs {
        locked(&self.0).change(playlist, |watched| {
            if now_ms.abs_diff(watched.missed_ms) >= PAUSE_MS {
                watched.started_ms = now_ms;
                watched.requested.clear();
            }
            watched.missed_ms = now_ms;
            let is_playing =
                !watched.requested.is_empty() || now_ms.abs_diff(watched.started_ms) >= START_MS;
            Needs {
                is_player: true,
                has: watched.fetched.iter().copied().collect(),
                after: is_playing.then(|| watched.requested.iter().copied().collect()),
            }
        })
    }

    /// Records that a viewer has requested the segment in `folder` with this `fingerprint`.
    pub(crate) fn record_request(&self, folder: Key, fingerprint: u32) {
        let mut tables = locked(&self.0);
        for playlist in tables.folders.get(&folder).cloned().unwrap_or_default() {
            tables.change(playlist, |watched| {
                remember(&mut watched.requested, fingerprint, REQUESTED_MAX)
            });
        }
    }

    /// Records that the segment in `folder` with this `fingerprint` is being fetched ahead.
    pub(crate) fn record_fetched(&self, folder: Key, fingerprint: u32) {
        let mut tables = locked(&self.0);
        for playlist in tables.folders.get(&folder).cloned().unwrap_or_default() {
            tables.change(playlist, |watched| {
                remember(&mut watched.fetched, fingerprint, FETCHED_MAX)
            });
        }
    }

    pub(crate) fn set_trigger(&self, segment: Key, now_ms: u64) {
        locked(&self.0).triggers.insert(segment, now_ms);
    }

    pub(crate) fn has_trigger(&self, segment: Key) -> bool {
        locked(&self.0).triggers.contains_key(&segment)
    }

    /// Removes the trigger of `segment`, and returns when it was set.
    pub(crate) fn take_trigger(&self, segment: Key) -> Option<u64> {
        Some(locked(&self.0).triggers.remove(&segment)?.1)
    }

    /// Records that a playlist lists byte ranges of `file`.
    pub(crate) fn record_ranged(&self, file: Key) {
        locked(&self.0).ranged.insert(file, ());
    }

    pub(crate) fn is_ranged(&self, file: Key) -> bool {
        locked(&self.0).ranged.get(&file).is_some()
    }

    /// Records the `length` of `file`, and checks whether something is appending to it.
    pub(crate) fn is_growing(&self, file: Key, length: u64, now_ms: u64) -> bool {
        let lengths = &mut locked(&self.0).lengths;
        let (before, grown_ms) = lengths.get(&file).copied().unwrap_or((length, None));
        let grown_ms = if length > before {
            Some(now_ms)
        } else {
            grown_ms
        };
        lengths.insert(file, (length, grown_ms));
        grown_ms.is_some_and(|ms| now_ms.abs_diff(ms) < GROWING_MS)
    }
}

impl Tables {
    fn change<T>(&mut self, playlist: Key, change: impl FnOnce(&mut Watched) -> T) -> T {
        if let Some(mut watched) = self.playlists.get_mut(&playlist) {
            return change(&mut watched);
        }
        let mut watched = Watched::default();
        let result = change(&mut watched);
        self.playlists.insert(playlist, watched);
        result
    }
}

/// Puts `item` first in `list`, which keeps at most `length_max` distinct ones.
fn remember<T: PartialEq>(list: &mut VecDeque<T>, item: T, length_max: usize) {
    list.retain(|other| *other != item);
    list.push_front(item);
    list.truncate(length_max);
}
