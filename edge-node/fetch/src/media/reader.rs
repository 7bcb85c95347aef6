//! Parses playlists outside the runtime's threads, and keeps the results for a while.

use std::sync::{Arc, Mutex};

use cache::{Cache, entry::Entry, policy::Basis};
use http::Uri;
use quick_cache::{Weighter, unsync};
use runtime::{log_limit::LogLimit, sync::locked, task::spawn_blocking, timer::TimeLimit};
use tokio::sync::Semaphore;
use tracing::warn;

use super::playlist::{LONG_PLAYLIST_BYTES_MAX, Location, PLAYLIST_BYTES_MAX, Playlist};
use crate::{
    media::body_start::{self, BodyCoding},
    request::SiteRequest,
};

/// How long to wait for the body of a playlist.
pub(super) const READ_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);
/// Maximum number of playlists that are parsed at a time.
const PARSERS_MAX: usize = 2;
/// The memory for parsed playlists, and their typical number.
const PARSED_BYTES_MAX: u64 = 4 << 20;
const PARSED_COUNT: usize = 256;

/// The reader for the playlists of all sites.
pub(crate) struct PlaylistReader {
    /// The playlists by the object IDs of their entries.
    parsed: Mutex<unsync::Cache<u64, Arc<Playlist>, PlaylistBytes>>,
    parsers: Arc<Semaphore>,
    /// The slots for reading more than [`PLAYLIST_BYTES_MAX`].
    pub(super) long_reads: Semaphore,
    log_limit: LogLimit,
}

#[derive(Clone)]
struct PlaylistBytes;

impl Weighter<u64, Arc<Playlist>> for PlaylistBytes {
    fn weight(&self, _: &u64, playlist: &Arc<Playlist>) -> u64 {
        playlist.memory_bytes() as u64
    }
}

impl Default for PlaylistReader {
    fn default() -> Self {
        Self {
            parsed: Mutex::new(unsync::Cache::with_weighter(
                PARSED_COUNT,
                PARSED_BYTES_MAX,
                PlaylistBytes,
            )),
            parsers: Arc::new(Semaphore::new(PARSERS_MAX)),
            long_reads: Semaphore::new(PARSERS_MAX),
            log_limit: LogLimit::default(),
        }
    }
}

impl PlaylistReader {
    /// Returns the playlist in `entry`, which has this `uri` on the host of `request`. Returns `None` if it may have been
    /// made for one viewer, with links that work only once.
    pub(crate) async fn read(
        &self,
        request: &SiteRequest,
        uri: &Uri,
        entry: &Entry,
        cache: &Cache,
    ) -> Option<Arc<Playlist>> {
        let freshness = &entry.head.freshness;
        // A file that has just been written gets no lifetime from `Last-Modified`.
        let is_new_file = freshness.basis == Basis::Heuristic && !freshness.no_cache;
        let was_fresh = freshness.is_shareable() && freshness.is_fresh(entry.head.requested_ms);
        if !was_fresh && !is_new_file {
            return None;
        }
        if let Some(playlist) = locked(&self.parsed).get(&entry.object) {
            return Some(playlist.clone());
        }
        let coding = BodyCoding::of(&entry.head.headers)?;
        let bytes = body_start::read(entry, cache, PLAYLIST_BYTES_MAX, READ_TIMEOUT.get()).await?;
        let playlist = Arc::new(
            self.parse(request, uri, coding, bytes)
                .await
                .unwrap_or_default(),
        );
        locked(&self.parsed).insert(entry.object, playlist.clone());
        Some(playlist)
    }

    /// Parses the `bytes` of a playlist.
    pub(super) async fn parse(
        &self,
        request: &SiteRequest,
        uri: &Uri,
        coding: BodyCoding,
        bytes: Vec<u8>,
    ) -> Option<Playlist> {
        let permit = self.parsers.clone().acquire_owned().await.ok()?;
        let path = uri.path();
        let uri = uri.clone();
        let host = request.client.visitor.host.to_string();
        let parsing = spawn_blocking(move || {
            let _permit = permit;
            let location = Location {
                uri: &uri,
                host: &host,
            };
            Playlist::parse(&coding.text(bytes, LONG_PLAYLIST_BYTES_MAX), location)
        });
        let playlist = parsing.await.ok()??;
        let site = &request.site().name;
        if playlist.is_too_complex && self.log_limit.is_due(site) {
            let hint = "reduce its size, its nesting, or the attributes of its elements";
            warn!(
                site,
                path,
                mend = hint,
                "DASH manifest is too complex; serving it without prefetching"
            );
        }
        Some(playlist)
    }
}
