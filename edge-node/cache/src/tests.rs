//! Tests of the cache as a whole, by subject.

mod admission;
mod disks;
mod fills;
mod from_disk;
mod pieces;
mod variants;

use std::{path::Path, sync::Mutex, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use http::{HeaderMap, Method, StatusCode};
use object::{digest::Holdings, manifest::PIECE_BYTES};
use runtime::forwarded::Scheme;

use super::{
    entry::{Body, Head, Provenance},
    memory::Memory,
    policy::{Freshness, tests::map},
    store::{Store, StoreConfig},
    vary::Vary,
    *,
};
use crate::{
    entry::growing::BodyError,
    policy::{CacheControl, RequestFacts, Rules, checked},
    sharing::Admitted,
    tiers::body_reader::BodyReader,
};

const NOW: u64 = 1_800_000_000_000;
const KEY: Key = Key(7);

fn open(dir: &Path, object_max: u64) -> Cache {
    open_with(dir, 16 << 20, object_max)
}

fn open_with(dir: &Path, memory_bytes_max: u64, object_max: u64) -> Cache {
    let config = StoreConfig {
        dir: dir.to_owned(),
        disk_bytes_max: 256 << 20,
        table_bytes_max: u64::MAX,
        queue_bytes: usize::MAX,
        read_threads: 2,
    };
    let store = Store::open(&config, Arc::new(|_| {})).unwrap();
    let holdings = Arc::new(Mutex::new(Holdings::new(1)));
    Cache::new(Memory::new(memory_bytes_max), store, holdings, object_max)
}

/// The settings of a request.
#[derive(Default)]
pub(crate) struct TestSite {
    pub key: key::KeyRules,
    pub rules: Rules,
    pub cache_control: CacheControl,
}

impl TestSite {
    pub(crate) fn recipient<'a>(
        &'a self,
        target: &'a str,
        headers: &'a HeaderMap,
    ) -> Recipient<'a> {
        Recipient {
            url: key::spelling::SpelledUrl {
                scheme: Scheme::Http,
                host: "a.test",
                target,
                rules: &self.key,
            },
            headers,
            is_authorized: headers.contains_key("authorization"),
            cache_control: &self.cache_control,
            rules: &self.rules,
        }
    }
}

/// A purge check that finds every entry valid.
struct NoPurges;

impl PurgeCheck for NoPurges {
    fn validity(&self, _: &Entry) -> Validity {
        Validity::Good
    }
}

async fn lookup(cache: &Cache, headers: &HeaderMap) -> Lookup {
    let site = TestSite::default();
    cache
        .lookup(LookupRequest {
            key: KEY,
            recipient: &site.recipient("/", headers),
            purge_check: &NoPurges,
            now_ms: NOW,
        })
        .await
}

async fn filler(cache: &Cache) -> Filler {
    match lookup(cache, &HeaderMap::new()).await {
        Lookup::Absent(filler) => filler,
        _ => panic!("expected this request to start the fill"),
    }
}

pub(crate) fn head(headers: HeaderMap, request: &HeaderMap) -> Head {
    let selected_by = match vary::selecting_headers(&headers) {
        Vary::Headers(header_map) => vary::normal_values(&header_map, request),
        _ => Vec::new(),
    };
    Head {
        status: StatusCode::OK,
        freshness: Freshness::of(StatusCode::OK, &headers, &Rules::default(), NOW),
        headers: headers.into(),
        requested_ms: NOW,
        selected_by,
        length: None,
        part: None,
        fetched_by: "edge-1".parse().unwrap(),
        fetched_at: NOW,
        as_of: purge::Position::default(),
        author: None,
    }
}

/// Returns the head of a guest's response, as a fill stores it.
fn admitted(mut headers: HeaderMap, request: &HeaderMap) -> Admitted<Head> {
    checked::mark(&mut headers);
    let guest = RequestFacts::of(&Method::GET, &HeaderMap::new());
    let admitted = sharing::admit(&guest, StatusCode::OK, &headers, &Rules::default(), NOW);
    admitted.unwrap().map(|_| head(headers, request))
}

fn plain() -> Admitted<Head> {
    admitted(map(&[("cache-control", "max-age=60")]), &HeaderMap::new())
}

async fn read(entry: &Entry, cache: &Cache) -> Result<Vec<u8>, BodyError> {
    let mut all = Vec::new();
    match entry.open(0..entry.length().unwrap_or(u64::MAX), cache)? {
        BodyReader::Whole(bytes) => all.extend_from_slice(&bytes),
        BodyReader::Stream(mut stream) => {
            while let Some(bytes) = stream.next().await {
                all.extend_from_slice(&bytes?);
            }
        }
    }
    Ok(all)
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length)
        .map(|i| (i.wrapping_mul(31) >> 3) as u8)
        .collect()
}

/// Opens a cache with a memory tier of `memory` bytes, and stores one body under [`KEY`].
async fn cache_with(dir: &Path, memory: u64, body: &[u8]) -> Cache {
    let cache = open_with(dir, memory, 1 << 30);
    let mut writing = filler(&cache).await.share(plain(), Provenance::Origin);
    writing.write(Bytes::copy_from_slice(body)).await.unwrap();
    writing.commit().await;
    cache
}

async fn fresh(cache: &Cache) -> Arc<Entry> {
    match lookup(cache, &HeaderMap::new()).await {
        Lookup::Fresh(entry, _) => entry,
        _ => panic!("expected a fresh entry"),
    }
}

#[tokio::test]
async fn a_lookup_that_a_revalidation_overtakes_starts_no_second_one() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 1 << 20);
    let headers = HeaderMap::new();
    let stale = admitted(
        map(&[("cache-control", "max-age=0"), ("etag", "1")]),
        &headers,
    );
    let writing = filler(&cache).await.share(stale, Provenance::Origin);
    writing.commit_with(Bytes::from_static(b"body")).await;
    let site = TestSite::default();
    let request = LookupRequest {
        key: KEY,
        recipient: &site.recipient("/", &headers),
        purge_check: &NoPurges,
        now_ms: NOW,
    };
    let found = cache.find(KEY, &headers).await;
    let Some(FillRole::Fill(first)) = cache.claim(request, &found) else {
        panic!("expected this request to start the revalidation");
    };
    let fresh = plain().map(|head| Head {
        fetched_at: NOW + 1,
        ..head
    });
    let entry = found.entry.as_ref().unwrap();
    first.refresh(entry, fresh, Provenance::Origin).await;
    assert!(cache.claim(request, &found).is_none());
}
