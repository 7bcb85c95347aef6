//! Decides when a file that only visitors with credentials request is worth a request as a guest. Pure.
//!
//! A file that two visitors have received is not behind a link that works only once. Refusals stop further requests, so
//! that the origin sees few failed logins.

use std::hash::{BuildHasher as _, Hash, RandomState};

use quick_cache::unsync::Cache;

/// Maximum number of files with one visitor, and of folders and sites, that are remembered.
const FILES_MAX: usize = 16_384;
const PLACES_MAX: usize = 4_096;
/// How long a refusal counts, in milliseconds.
const REFUSAL_TTL_MS: u64 = 3_600_000;
/// How long a folder is left alone after an error of the origin, in milliseconds.
const FAILURE_PAUSE_MS: u64 = 10_000;
/// In a folder with this many public files and no refusal, one visitor is enough.
const PUBLIC_FILES_MIN: u8 = 4;
/// After this many refusals on a site, only folders with a public file are tried.
const SITE_REFUSALS_MAX: u8 = 4;

/// The folder of a file.
#[derive(Clone, Copy, Hash)]
pub(super) struct Folder<'a> {
    /// The site, and whether the file is code. Refusals of protected photos say nothing about style sheets.
    pub site: (&'a str, bool),
    pub host: &'a str,
    pub path: &'a str,
}

/// The result of a request as a guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GuestResult {
    /// The guest got the file.
    Public,
    /// The guest got something else.
    Refused,
    /// The origin has failed.
    Failed,
}

/// The state of all sites.
pub(super) struct Witnesses {
    hasher: RandomState,
    /// By file and version, the first visitor.
    visitors: Cache<u64, u64>,
    /// By folder and by site, the results of earlier requests.
    places: Cache<u64, Results>,
}

#[derive(Clone, Copy, Default)]
struct Results {
    public_files: u8,
    refusals: u8,
    refused_ms: u64,
    paused_until_ms: u64,
}

impl Default for Witnesses {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            visitors: Cache::new(FILES_MAX),
            places: Cache::new(PLACES_MAX),
        }
    }
}

impl Witnesses {
    /// Records that `visitor` has received this `version` of a file. Returns whether another one had, and starts again
    /// if so.
    pub(super) fn is_second(&mut self, version: impl Hash, visitor: u64) -> bool {
        let file = self.hasher.hash_one(version);
        let is_second = self
            .visitors
            .get(&file)
            .is_some_and(|first| *first != visitor);
        if is_second {
            self.visitors.remove(&file);
        } else {
            self.visitors.insert(file, visitor);
        }
        is_second
    }

    /// Checks whether the files in `folder` may be requested as a guest.
    pub(super) fn may_try(&self, folder: Folder<'_>, now_ms: u64) -> bool {
        let own = self.results(folder, now_ms);
        own.refusals == 0
            && own.paused_until_ms <= now_ms
            && (own.public_files > 0
                || self.results(folder.site, now_ms).refusals < SITE_REFUSALS_MAX)
    }

    /// Checks whether `folder` has turned out to be public.
    pub(super) fn is_public(&self, folder: Folder<'_>, now_ms: u64) -> bool {
        let own = self.results(folder, now_ms);
        own.public_files >= PUBLIC_FILES_MIN && own.refused_ms == 0
    }

    /// Records the `result` for a file in `folder`.
    pub(super) fn record(&mut self, folder: Folder<'_>, result: GuestResult, now_ms: u64) {
        self.add_result(folder, result, now_ms);
        self.add_result(folder.site, result, now_ms);
    }

    fn add_result(&mut self, place: impl Hash + Copy, result: GuestResult, now_ms: u64) {
        let mut results = self.results(place, now_ms);
        match result {
            GuestResult::Public => results.public_files = results.public_files.saturating_add(1),
            GuestResult::Refused => {
                results.refusals = results.refusals.saturating_add(1);
                results.refused_ms = now_ms;
            }
            GuestResult::Failed => results.paused_until_ms = now_ms + FAILURE_PAUSE_MS,
        }
        self.places.insert(self.hasher.hash_one(place), results);
    }

    fn results(&self, place: impl Hash, now_ms: u64) -> Results {
        let mut results = self
            .places
            .get(&self.hasher.hash_one(place))
            .copied()
            .unwrap_or_default();
        if results.refused_ms.abs_diff(now_ms) >= REFUSAL_TTL_MS {
            results.refusals = 0;
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_needs_two_visitors_of_one_version() {
        let mut witnesses = Witnesses::default();
        let visits = [("v1", 1), ("v1", 1), ("v2", 2), ("v1", 2), ("v1", 3)];
        let results = visits.map(|(version, visitor)| witnesses.is_second(version, visitor));
        assert_eq!(results, [false, false, false, true, false]);
    }

    #[test]
    fn a_refusal_stops_its_folder_and_several_stop_the_unknown_folders_of_the_site() {
        let folder = |site, path| Folder {
            site: (site, false),
            host: "a.test",
            path,
        };
        let mut witnesses = Witnesses::default();
        witnesses.record(folder("www", "/static"), GuestResult::Public, 0);
        witnesses.record(folder("www", "/1"), GuestResult::Refused, 0);
        assert!(!witnesses.may_try(folder("www", "/1"), 1));
        assert!(witnesses.may_try(folder("www", "/new"), 1));
        for path in ["/2", "/3", "/4"] {
            witnesses.record(folder("www", path), GuestResult::Refused, 0);
        }
        assert!(!witnesses.may_try(folder("www", "/new"), 1));
        assert!(witnesses.may_try(folder("www", "/static"), 1));
        assert!(witnesses.may_try(folder("shop", "/1"), 1));
        assert!(witnesses.may_try(folder("www", "/1"), REFUSAL_TTL_MS));
        witnesses.record(folder("shop", "/1"), GuestResult::Failed, 0);
        assert!(!witnesses.may_try(folder("shop", "/1"), 1));
        assert!(witnesses.may_try(folder("shop", "/1"), FAILURE_PAUSE_MS));
    }
}
