//! Stays ahead of video players.
//!
//! When a playlist or the start of a film is a miss, a distant edge [sends](crate::page) the files that follow. From then
//! on, this edge fetches the next segments itself, as the [viewers](crate::media::viewers) advance.

use std::{sync::Arc, time::Duration};

use cache::{
    entry::Entry,
    policy::{media::MediaFile, part::Part},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use http::{HeaderMap, Method, StatusCode};
use object::key::Key;
use tokio::task::JoinHandle;
use upstream::shield::page_files::{FILES_MAX, FileKind, Needs, PageFile, path_fingerprint};

use crate::{
    fetcher::Fetcher,
    lookup::{Found, Search, delivery::DeliveryInfo},
    media::{
        next_files::{Stage, files_of, second_segments, slices_of},
        playlist::Playlist,
        viewers::Version,
    },
    page::Page,
    prefetch,
    request::{SiteRequest, player::is_blocking_reload, slice::RangeMode},
};

/// A player that requests adjacent byte ranges within this time is filling its buffer.
const HURRY: Duration = Duration::from_secs(1);

/// A video player, known by its latest request.
#[derive(Clone)]
pub struct Player {
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) request: Arc<SiteRequest>,
}

/// A request that may be from a player, on its way through the cache.
pub(crate) struct PlayerRequest {
    player: Player,
    file: MediaFile,
    /// How the requested range is fetched.
    pub(crate) range_mode: RangeMode,
    /// When the requested segment was fetched ahead, in Unix milliseconds.
    triggered_ms: Option<u64>,
    /// The files that the player needs next, if the request is a miss of a playlist or of the start of a film.
    needs: Option<Needs>,
    /// The task that receives those files from another edge.
    transfer: Option<JoinHandle<Option<()>>>,
}

impl PlayerRequest {
    /// Starts to follow `request`, if it is for a file that players request.
    pub(crate) fn follow(fetcher: &Arc<Fetcher>, request: &Arc<SiteRequest>) -> Option<Box<Self>> {
        let file = MediaFile::of(request.target()).filter(|_| {
            request.head.method == Method::GET
                && !request.rules.share_bodies
                && request.rules.confirmed.is_none()
        })?;
        let player = Player {
            fetcher: fetcher.clone(),
            request: request.clone(),
        };
        let key = request.object.key;
        let mut range_mode = RangeMode::ByRule;
        if request.single_range().is_some()
            && fetcher.viewers.is_ranged(key)
            && request.is_anonymous()
        {
            range_mode = RangeMode::Listed;
            fetcher.services.cache.mark_cacheable(key);
        }
        let triggered_ms = fetcher.viewers.take_trigger(key);
        if triggered_ms.is_some() {
            player.record_position();
        }
        Some(Box::new(Self {
            player,
            file,
            range_mode,
            triggered_ms,
            needs: None,
            transfer: None,
        }))
    }

    /// Records that the request has passed the access rules and starts a fill.
    pub(crate) fn record_miss(&mut self) {
        if self.needs.is_some() {
            return;
        }
        let Player { fetcher, request } = &self.player;
        let needs = if self.file == MediaFile::Playlist {
            (fetcher.viewers).record_miss(request.playlist_key(), fetcher.services.now())
        } else {
            self.player.record_position();
            if !is_start_of_film(request) {
                return;
            }
            Needs {
                is_player: true,
                ..Needs::default()
            }
        };
        // A client that only reloads a playlist needs no segments.
        if self.player.may_fetch_ahead()
            && needs.after.as_ref().is_none_or(|after| !after.is_empty())
        {
            let page = Page {
                fetcher: fetcher.clone(),
                request: request.clone(),
            };
            self.transfer = page.request_player_files(needs.clone());
            self.needs = Some(needs);
        }
    }

    /// Returns the work that follows when the request gets `entry`, if there is any. It contacts the origin only if
    /// `admit` returns true.
    pub(crate) fn served<A: Future<Output = bool>>(
        mut self,
        entry: &Arc<Entry>,
        delivery: &DeliveryInfo,
        admit: A,
    ) -> Option<impl Future<Output = Option<()>> + use<A>> {
        let request = &self.player.request;
        let viewers = &self.player.fetcher.viewers;
        let is_ahead_or_miss = delivery.leads || self.triggered_ms.is_some();
        let is_due = if self.file == MediaFile::Playlist {
            let key = request.playlist_key();
            let is_new = is_ahead_or_miss || !viewers.knows(key);
            if is_new {
                let version = Version {
                    key: entry.key,
                    uri: request.head.uri.clone(),
                };
                viewers.record_version(key, version);
                viewers.record_folder(key, request.folder_key(request.target()));
            }
            is_new
        } else {
            is_ahead_or_miss && entry.head.freshness.is_shareable() && self.player.may_fetch_ahead()
        };
        let entry = entry.clone();
        (is_due && entry.head.status == StatusCode::OK).then_some(async move {
            let _slot = self.player.fetcher.spare_slot()?;
            let files = self.files_after(&entry).await?;
            if !files.is_empty() && admit.await {
                self.player.fetch_ahead(files).await;
            }
            Some(())
        })
    }

    /// Returns the files that follow `entry` for the player, once another edge has sent those that it can.
    async fn files_after(&mut self, entry: &Entry) -> Option<Vec<PageFile>> {
        let player = &self.player;
        let request = &player.request;
        let playlists = &player.fetcher.playlists;
        let cache = &player.fetcher.services.cache;
        if self.file == MediaFile::Playlist {
            let playlist = playlists
                .read(request, &request.head.uri, entry, cache)
                .await?;
            player.record_listed_files(&playlist);
            if self.triggered_ms.is_some() && self.needs.is_none() {
                // The player has chosen the rendition whose start is on its way.
                return player.may_fetch_ahead().then(|| second_segments(&playlist));
            }
        } else if let Some(files) = player.next_segments(self.triggered_ms).await {
            return Some(files);
        }
        let needs = self.needs.as_ref()?;
        if let Some(transfer) = self.transfer.take() {
            transfer.await.ok()?;
        }
        let stage = needs.after.as_deref().map_or(Stage::Start, Stage::After);
        playlists.next_files(request, entry, stage, cache).await
    }
}

impl Player {
    /// Checks whether a hit of `target`, which has this `key`, must not skip the [search](crate::VisitorSearch).
    pub fn is_followed(fetcher: &Fetcher, key: Key, target: &str) -> bool {
        match MediaFile::of(target) {
            Some(MediaFile::Playlist) => !is_blocking_reload(target) && !fetcher.viewers.knows(key),
            Some(_) => fetcher.viewers.has_trigger(key),
            None => false,
        }
    }

    fn record_position(&self) {
        let target = self.request.target();
        let folder = self.request.folder_key(target);
        (self.fetcher.viewers).record_request(folder, path_fingerprint(target));
    }

    fn may_fetch_ahead(&self) -> bool {
        self.request.is_anonymous()
            && self.fetcher.admission.has_spare_capacity()
            && !self.fetcher.services.announcer.is_turned_off()
    }

    /// Records where the segments of `playlist` are.
    fn record_listed_files(&self, playlist: &Playlist) {
        let request = &self.request;
        let key = request.playlist_key();
        for track in &playlist.tracks {
            for segment in [track.segments.first(), track.segments.last()]
                .into_iter()
                .flatten()
            {
                self.fetcher
                    .viewers
                    .record_folder(key, request.folder_key(&segment.target));
                let file = PageFile::media(&segment.target, FileKind::Slice(0));
                if segment.range.is_some()
                    && let Some(slice) = request.for_file(&self.fetcher.services, &file, "")
                {
                    self.fetcher.viewers.record_ranged(slice.object_key());
                }
            }
        }
    }

    /// Returns the segments after the requested one, if a playlist lists it.
    async fn next_segments(&self, triggered_ms: Option<u64>) -> Option<Vec<PageFile>> {
        let request = &self.request;
        let cache = &self.fetcher.services.cache;
        let requested = [path_fingerprint(request.target())];
        let no_headers = HeaderMap::new();
        for (key, version) in self
            .fetcher
            .viewers
            .playlists_in(request.folder_key(request.target()))
        {
            let Some(Some(entry)) = cache
                .read_with_timeout(cache.stored(version.key, &no_headers))
                .await
            else {
                continue;
            };
            let Some(playlist) = self
                .fetcher
                .playlists
                .read(request, &version.uri, &entry, cache)
                .await
            else {
                continue;
            };
            let Some(mut segments) = playlist.following(&requested).next() else {
                continue;
            };
            // A player whose buffer is full requests one segment in the time that it plays one.
            if let Some(next) = segments.first()
                && self.has_waited(triggered_ms, next.duration / 2)
            {
                segments = &segments[..1];
            }
            for segment in segments {
                self.fetcher
                    .viewers
                    .record_folder(key, request.folder_key(&segment.target));
            }
            return Some(files_of(
                segments.iter().filter(|segment| segment.range.is_none()),
            ));
        }
        None
    }

    fn has_waited(&self, since_ms: Option<u64>, time: Duration) -> bool {
        since_ms.is_some_and(|ms| {
            Duration::from_millis(self.fetcher.services.now().abs_diff(ms)) >= time
        })
    }

    /// Starts to fetch the slices that the player needs after its range. `first` is the range's first slice.
    pub(crate) fn follow_slices(
        self,
        mode: RangeMode,
        first: &Arc<Entry>,
        delivery: &DeliveryInfo,
    ) -> Option<()> {
        let range = self.request.single_range()?;
        let is_segment = mode == RangeMode::Listed && range.end < u64::MAX;
        let is_due = is_segment || is_start_of_film(&self.request) && delivery.leads;
        let slot = (is_due && self.may_fetch_ahead()).then(|| self.fetcher.spare_slot())??;
        let length = Part::of(&first.head.headers)?.of;
        let first = first.clone();
        tokio::spawn(async move {
            let _slot = slot;
            let Self { fetcher, request } = &self;
            let files = if is_segment {
                // The segments in a file are adjacent, and of similar size.
                let trigger_at = |at: u64| Key(request.object.key.0 ^ u128::from(at + 1));
                let triggered_ms = fetcher.viewers.take_trigger(trigger_at(range.start));
                fetcher
                    .viewers
                    .set_trigger(trigger_at(range.end), fetcher.services.now());
                let count = if self.has_waited(triggered_ms, HURRY) {
                    1
                } else {
                    2
                };
                let end = range
                    .end
                    .saturating_add((range.end - range.start).saturating_mul(count));
                slices_of(request.target(), &(range.end..end.min(length)))
            } else {
                let cache = &fetcher.services.cache;
                fetcher
                    .playlists
                    .next_files(request, &first, Stage::Start, cache)
                    .await?
            };
            self.fetch_ahead(files).await;
            Some(())
        });
        Some(())
    }

    /// Fetches `files` for the player, and the files that follow from those.
    async fn fetch_ahead(&self, files: Vec<PageFile>) {
        let mut room = FILES_MAX;
        let mut fetches = FuturesUnordered::new();
        let mut next = Some(Some(files));
        while let Some(files) = next {
            for file in files.into_iter().flatten().take(room) {
                room -= 1;
                fetches.push(self.fetch_file_ahead(file));
            }
            next = fetches.next().await;
        }
    }

    /// Fetches `file` unless it is fresh here. Returns the files that follow from it.
    async fn fetch_file_ahead(&self, file: PageFile) -> Option<Vec<PageFile>> {
        let fetcher = &self.fetcher;
        let services = &fetcher.services;
        let mut request = self.request.for_file(services, &file, "")?;
        if request.has_fresh(services) || !fetcher.may_prefetch(&request) {
            return None;
        }
        (fetcher.viewers).record_fetched_ahead(&request, &file, services.now());
        request.check_purge_state().await;
        let request = Arc::new(request);
        let mut search = Search::new(fetcher, &request);
        if search.needs_slices() {
            return None;
        }
        let found = search.find_shared().await.ok()?;
        prefetch::judge(fetcher, &request, &found);
        let Found::Entry(entry, _) = found else {
            return None;
        };
        let stage = Stage::of(file.kind)?;
        (fetcher.playlists)
            .next_files(&request, &entry, stage, &services.cache)
            .await
    }
}

fn is_start_of_film(request: &SiteRequest) -> bool {
    MediaFile::of(request.target()) == Some(MediaFile::Mp4)
        && request.single_range() == Some(0..u64::MAX)
}
