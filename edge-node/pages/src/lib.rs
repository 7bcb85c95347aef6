//! The files that each page needs, learned from the `Referer` of requests.
//!
//! Each page, style sheet and script has a [list] of the files that it loads. Each host has one more, with the
//! files that its pages have in common. Anybody's requests count, so a list may hold secrets. A visitor is told only of
//! the files that guests get [links] to.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod file_request;
mod links;
mod list;

use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use cache::{entry::Head, key};
use http::HeaderMap;
use object::key::Key;
use purge::PurgeEffect;
use purge_state::{PurgeSubject, Purges};
use quick_cache::{Weighter, unsync::Cache};
use runtime::{forwarded::HeaderSource, sync::locked, token_bucket::TokenBucket};
use serve::visitor::Visitor;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use upstream::shield::page_files::{FILES_MAX, FileKind, PageFile};

pub use self::{file_request::is_plain, list::NeededFile};
use self::{
    links::PublicLinks,
    list::{FileList, Scope},
};

/// The target under which a host's list is kept. A purge of the whole site or of the prefix `/` covers it.
const HOST_TARGET: &str = "/*";
/// Maximum length of a chain of style sheets or modules below a page.
pub const DEPTH_MAX: usize = 5;
/// Maximum number of cache hits per second that are learned from. This keeps the average hit cheap.
const HITS_PER_S_MAX: u64 = 1_000;
/// Typical memory of a list.
const LIST_BYTES: u64 = 1_000;
/// The time between two requests for the files of one page, and the number of pages for which it is kept.
const REQUEST_INTERVAL_MS: u64 = 10_000;
const REQUESTS_MAX: usize = 1_024;
/// The rate of such requests for all pages, so that a flood of new URLs costs little more than its misses.
const REQUEST_RATE: TokenBucket = TokenBucket::new(100.0, 100.0);
/// Limits for reading the links of pages: the time between two readings of a page for guests or for others, the rate for all pages, and
/// the number at a time.
const READ_INTERVAL_MS: u64 = 1_000;
/// Minimum time between two reads of a module, in milliseconds.
const MODULE_READ_INTERVAL_MS: u64 = 60_000;
const READ_RATE: TokenBucket = TokenBucket::new(20.0, 100.0);
const READERS_MAX: usize = 16;

/// The lists of all sites, within a fixed amount of memory.
pub struct Pages {
    lists: Mutex<Cache<Key, FileList, ListBytes>>,
    /// When the files of each page were last requested from another edge, in Unix milliseconds.
    requested_ms: Mutex<Cache<Key, u64>>,
    request_rate: Mutex<TokenBucket>,
    read_rate: Mutex<TokenBucket>,
    readers: Arc<Semaphore>,
    /// The current second times [`HITS_PER_S_MAX`], plus the hits that were learned from in it.
    hit_count: AtomicU64,
    purges: Purges,
}

#[derive(Clone)]
struct ListBytes;

impl Weighter<Key, FileList> for ListBytes {
    fn weight(&self, _: &Key, list: &FileList) -> u64 {
        list.memory_bytes() as u64
    }
}

/// A visitor's request, and the stored response that it gets.
pub struct Delivery<'a, H> {
    /// The requested URL.
    pub url: PurgeSubject<'a>,
    /// The client.
    pub visitor: &'a Visitor<'a>,
    /// The request headers.
    pub headers: &'a H,
    /// The response.
    pub stored: &'a Head,
    /// The time of the request in Unix milliseconds.
    pub now_ms: u64,
}

impl Pages {
    /// Creates empty lists that may use `bytes_max` of memory.
    pub fn new(purges: Purges, bytes_max: u64) -> Self {
        let lists = usize::try_from(bytes_max / LIST_BYTES).unwrap_or(usize::MAX);
        Self {
            lists: Mutex::new(Cache::with_weighter(lists, bytes_max, ListBytes)),
            requested_ms: Mutex::new(Cache::new(REQUESTS_MAX)),
            request_rate: Mutex::new(REQUEST_RATE),
            read_rate: Mutex::new(READ_RATE),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            hit_count: AtomicU64::new(0),
            purges,
        }
    }

    /// Checks whether a cache hit is to be learned from, which it is unless there were enough others in this second.
    pub fn samples_hit(&self, now_ms: u64) -> bool {
        let first = now_ms / 1_000 * HITS_PER_S_MAX;
        let count = self.hit_count.load(Ordering::Relaxed);
        if count == first + HITS_PER_S_MAX - 1 {
            return false;
        }
        let is_same_second = (first..first + HITS_PER_S_MAX).contains(&count);
        let next = if is_same_second { count + 1 } else { first };
        // A count that is lost to another thread does no harm.
        self.hit_count.store(next, Ordering::Relaxed);
        true
    }

    /// Records the request, if it is a browser's for a shared file of a page on the same host.
    pub fn learn(&self, delivery: &Delivery<'_, impl HeaderSource>) {
        if let Some((target, file)) = file_request::parse(delivery) {
            let page = PurgeSubject {
                target,
                ..delivery.url
            };
            self.record(
                page,
                file,
                delivery.visitor.known_address(),
                delivery.now_ms,
            );
        }
    }

    /// Records that `page` needs `file`. `client` has requested it, or else it was found in the page.
    pub fn record(
        &self,
        page: PurgeSubject<'_>,
        file: PageFile,
        client: Option<IpAddr>,
        now_ms: u64,
    ) {
        let client = client.map(runtime::clients::client);
        let is_new = self.change(page, now_ms, |list| {
            list.record(Scope::Page, &file, client, now_ms)
        });
        let scope = Scope::Host {
            is_new_for_page: is_new,
        };
        self.change(host_of(page), now_ms, |list| {
            list.record(scope, &file, client, now_ms)
        });
    }

    /// Checks whether any file of `page` is known.
    pub fn is_known(&self, page: PurgeSubject<'_>) -> bool {
        !self.read(page, FileList::for_page).is_empty()
    }

    /// Returns the files that `page` needs, the most urgent first. If no style sheet or script of its own is known, it
    /// probably has those of the other pages.
    pub fn files(&self, page: PurgeSubject<'_>) -> Vec<NeededFile> {
        let mut files = self.read(page, FileList::for_page);
        if !files.iter().any(|needed| loads_files(&needed.file)) {
            files.extend(self.read(host_of(page), FileList::for_any_page));
        }
        let mut files = self.with_nested(page, files, FILES_MAX, |_, _, _| true);
        files.sort_by_key(|needed| needed.file.kind);
        files
    }

    /// Returns the files of `page`, and recent ones of other pages on its host.
    pub fn related_files(&self, page: PurgeSubject<'_>) -> Vec<NeededFile> {
        let mut files = self.files(page);
        files.extend(self.read(host_of(page), FileList::all));
        self.with_nested(page, files, 3 * FILES_MAX, |_, _, _| true)
    }

    /// Returns the files of `page` that any visitor may be told to load, the most urgent first.
    pub fn hints(&self, page: PurgeSubject<'_>) -> Vec<PageFile> {
        let mut files = self.linked_files(page);
        self.read(host_of(page), |list| list.unlinked.remove_from(&mut files));
        // A style sheet is the same for everybody, and so are its fonts and imports. Of what a script loads, only the
        // imports at its start are.
        let nested = |outer: &NeededFile, list: &FileList, inner: &NeededFile| {
            inner.may_hint
                && match outer.file.kind {
                    FileKind::Style => matches!(inner.file.kind, FileKind::Style | FileKind::Font),
                    _ => list.links.shows("", &inner.file.target),
                }
        };
        let files = self.with_nested(page, files, FILES_MAX, nested);
        let mut files = Vec::from_iter(files.into_iter().map(|needed| needed.file));
        files.sort_by_key(|file| file.kind);
        files
    }

    /// Returns the modules of `page` that load further files, and whose imports are due to be read.
    pub fn unread_modules(&self, page: PurgeSubject<'_>, now_ms: u64) -> Vec<PageFile> {
        let is_due = |list: &FileList| {
            let [_, read_ms] = list.read_ms;
            read_ms.abs_diff(now_ms) >= MODULE_READ_INTERVAL_MS && !list.for_page().is_empty()
        };
        let files = self.files(page).into_iter().map(|needed| needed.file);
        let modules = files.filter(|file| file.kind == FileKind::Script && file.is_cors);
        let unread = modules.filter(|file| {
            let target = &file.target;
            self.read(PurgeSubject { target, ..page }, is_due)
        });
        unread.collect()
    }

    /// Returns the files that guests get links to, and that `page` seems to link to.
    fn linked_files(&self, page: PurgeSubject<'_>) -> Vec<NeededFile> {
        let path = page.target.split('?').next().unwrap_or_default();
        let linked = |list: &FileList, mut files: Vec<NeededFile>| {
            files.retain(|needed| needed.may_hint && list.links.shows(path, &needed.file.target));
            files
        };
        let mut files = self.read(page, |list| linked(list, list.for_page()));
        if !files.iter().any(|needed| loads_files(&needed.file)) {
            files.extend(self.read(host_of(page), |list| linked(list, list.for_any_page())));
        }
        self.read(page, |list| list.unlinked.remove_from(&mut files));
        files
    }

    /// Records that a visitor got `page` with links to only these `files`. Any other file is never again hinted for this
    /// page, because it belongs to an earlier deployment or to some visitors only. For other pages, it is not hinted until
    /// one of them links to it.
    pub fn record_unlinked(&self, page: PurgeSubject<'_>, files: &[PageFile], now_ms: u64) {
        let mut unlinked = self.linked_files(page);
        unlinked.retain(|needed| files.iter().all(|file| file.target != needed.file.target));
        self.change(page, now_ms, |list| list.unlinked.add(&unlinked));
        self.change(host_of(page), now_ms, |list| {
            list.unlinked.forget(files);
            list.unlinked.add(&unlinked);
        });
    }

    /// Returns a permit to read the links of `page` for a guest or for another visitor, if that is due, and notes that
    /// they will be read.
    pub fn start_reading(
        &self,
        page: PurgeSubject<'_>,
        is_guest: bool,
        now_ms: u64,
    ) -> Option<OwnedSemaphorePermit> {
        let audience = usize::from(is_guest);
        if self
            .read(page, |list| list.read_ms[audience])
            .abs_diff(now_ms)
            < READ_INTERVAL_MS
        {
            return None;
        }
        let permit = self.readers.clone().try_acquire_owned().ok()?;
        if !locked(&self.read_rate).take(Instant::now()) {
            return None;
        }
        self.change(page, now_ms, |list| list.read_ms[audience] = now_ms);
        Some(permit)
    }

    /// Records that a guest got `page` with links to these `files`. `is_open` tells whether the site's rules admit
    /// everybody to it.
    pub fn record_links(
        &self,
        page: PurgeSubject<'_>,
        files: &[PageFile],
        is_open: bool,
        now_ms: u64,
    ) {
        self.change(page, now_ms, |list| {
            list.links = PublicLinks::of_page(files)
        });
        // A query may be what unlocks the page.
        if is_open && is_plain(page.target) && !page.target.contains('?') {
            self.change(host_of(page), now_ms, |list| {
                list.links.add_page(page.target, files)
            });
        }
    }

    /// Records that a visitor of `page` got hints.
    pub fn record_hints(&self, page: PurgeSubject<'_>, now_ms: u64) {
        let own = self.read(page, FileList::for_page);
        let has_own = own.iter().any(|needed| loads_files(&needed.file));
        let source = if has_own { page } else { host_of(page) };
        self.change(source, now_ms, |list| list.record_hints(now_ms));
    }

    /// Checks whether the files of `page` should be requested from another edge, and notes that they will be.
    pub fn should_request(&self, page: PurgeSubject<'_>, now_ms: u64) -> bool {
        let key = key_of(page);
        let mut requested = locked(&self.requested_ms);
        let is_due = requested
            .get(&key)
            .is_none_or(|ms| ms.abs_diff(now_ms) >= REQUEST_INTERVAL_MS);
        if !is_due || !locked(&self.request_rate).take(Instant::now()) {
            return false;
        }
        requested.insert(key, now_ms);
        true
    }

    /// Returns up to `count_max` distinct files: those in `level`, and the ones that they load in turn, if
    /// `follows` accepts the outer file, its list and the inner file.
    fn with_nested(
        &self,
        page: PurgeSubject<'_>,
        mut level: Vec<NeededFile>,
        count_max: usize,
        follows: fn(&NeededFile, &FileList, &NeededFile) -> bool,
    ) -> Vec<NeededFile> {
        let mut all: Vec<NeededFile> = Vec::new();
        for _ in 0..DEPTH_MAX {
            for needed in std::mem::take(&mut level) {
                let target = &needed.file.target;
                if all.len() == count_max || all.iter().any(|other| other.file.target == *target) {
                    continue;
                }
                if loads_files(&needed.file) {
                    level.extend(self.read(PurgeSubject { target, ..page }, |list| {
                        let mut inner = list.for_page();
                        inner.retain(|inner| follows(&needed, list, inner));
                        inner
                    }));
                }
                all.push(needed);
            }
        }
        all
    }

    fn read<T: Default>(&self, url: PurgeSubject<'_>, select: impl FnOnce(&FileList) -> T) -> T {
        let key = key_of(url);
        let lists = locked(&self.lists);
        let list = lists.get(&key).filter(|list| self.is_valid(url, list));
        list.map(select).unwrap_or_default()
    }

    fn change<T>(
        &self,
        url: PurgeSubject<'_>,
        now_ms: u64,
        change: impl FnOnce(&mut FileList) -> T,
    ) -> T {
        let key = key_of(url);
        let mut lists = locked(&self.lists);
        let list = lists
            .get_mut(&key)
            .map(|mut list| std::mem::take(&mut *list));
        let list = list.filter(|list| self.is_valid(url, list));
        let mut list = list.unwrap_or_else(|| FileList::new(self.purges.as_of(), now_ms));
        let result = change(&mut list);
        // Only an insertion makes room for a list that has grown.
        lists.insert(key, list);
        result
    }

    fn is_valid(&self, url: PurgeSubject<'_>, list: &FileList) -> bool {
        self.purges.verdict(url, &HeaderMap::new(), list.as_of) == PurgeEffect::Valid
    }
}

fn loads_files(file: &PageFile) -> bool {
    matches!(file.kind, FileKind::Style | FileKind::Script)
}

fn host_of(page: PurgeSubject<'_>) -> PurgeSubject<'_> {
    PurgeSubject {
        target: HOST_TARGET,
        ..page
    }
}

fn key_of(url: PurgeSubject<'_>) -> Key {
    let target = key::normalized_target(url.target, url.rules);
    Key::of(&[url.site.as_bytes(), url.host.as_bytes(), &target])
}
