//! Stays ahead of video players.
//!
//! When a playlist or the start of a film is a miss, a distant edge [sends](crate::page) the files that follow. From then
//! on, this edge fetches the next segments itself, as the [viewers](crate::media::viewers) advance.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cache::{
    entry::Entry,
    policy::{media::MediaFile, part::Part},
};
use cluster::object::key::Key;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use http::{HeaderMap, Method, StatusCode};
use tokio::task::JoinHandle;
use upstream::{
    http_client::OnInterim,
    shield::page_files::{FILES_MAX, FileKind, Needs, PageFile, path_fingerprint},
};

use crate::{
    fill::Fetcher,
    for_peers::shield_result::ShieldResult,
    lookup::DeliveryInfo,
    media::{
        next_files::{Stage, files_of, second_segments, slices_of},
        playlist::Playlist,
        viewers::Version,
    },
    request::{SiteRequest, player::is_blocking_reload},
};

/// A player that requests adjacent byte ranges within this time is filling its buffer.
const HURRY: Duration = Duration::from_secs(1);

/// A request that may be from a player.
pub(crate) struct PlayerRequest {
    file: MediaFile,
    /// When the requested segment was fetched ahead, in Unix milliseconds.
    triggered_ms: Option<u64>,
    /// The files that the player needs next, if the request is a miss of a playlist or of the start of a film.
    needs: Option<Needs>,
    /// The task that receives those files from another edge.
    transfer: Option<JoinHandle<Option<()>>>,
}

impl Fetcher {
    /// Checks whether a hit of `target`, which has this `key`, must not skip the [search](crate::search).
    pub fn follows_player(&self, key: Key, target: &str) -> bool {
        match MediaFile::of(target) {
            Some(MediaFile::Playlist) => !is_blocking_reload(target) && !self.viewers.knows(key),
            Some(_) => self.viewers.has_trigger(key),
            None => false,
        }
    }

    /// Starts to follow `request`, if it is for a file that players request.
    pub(crate) fn player_request(&self, request: &SiteRequest) -> Option<Box<PlayerRequest>> {
        let file = MediaFile::of(request.target()).filter(|_| {
            request.head.method == Method::GET
                && !request.rules.share_bodies
                && request.rules.confirmed.is_none()
        })?;
        let key = request.object.key;
        if request.single_range().is_some() && self.viewers.is_ranged(key) && request.is_anonymous()
        {
            request
                .progress
                .is_listed_range
                .store(true, Ordering::Relaxed);
            self.services.cache.mark_cacheable(key);
        }
        let triggered_ms = self.viewers.take_trigger(key);
        if triggered_ms.is_some() {
            self.record_position(request);
        }
        Some(Box::new(PlayerRequest {
            file,
            triggered_ms,
            needs: None,
            transfer: None,
        }))
    }

    fn record_position(&self, segment: &SiteRequest) {
        let target = segment.target();
        (self.viewers).record_request(segment.folder_key(target), path_fingerprint(target));
    }

    /// Records that `request` has passed the access rules and starts a fill.
    pub(crate) fn player_missed(
        self: &Arc<Self>,
        player: &mut PlayerRequest,
        request: &Arc<SiteRequest>,
    ) {
        if player.needs.is_some() {
            return;
        }
        let needs = if player.file == MediaFile::Playlist {
            self.viewers
                .record_miss(request.playlist_key(), self.services.now())
        } else {
            self.record_position(request);
            if !is_start_of_film(request) {
                return;
            }
            Needs {
                is_player: true,
                ..Needs::default()
            }
        };
        // A client that only reloads a playlist needs no segments.
        if self.may_fetch_ahead(request)
            && needs.after.as_ref().is_none_or(|after| !after.is_empty())
        {
            player.transfer = self.request_player_files(request, needs.clone());
            player.needs = Some(needs);
        }
    }

    fn may_fetch_ahead(&self, request: &SiteRequest) -> bool {
        request.is_anonymous()
            && self.admission.has_spare_capacity()
            && !self.services.announcer.is_turned_off()
    }

    /// Returns the work that follows when `request` gets `entry`, if there is any. It contacts the origin only if `admit`
    /// returns true.
    pub(crate) fn player_served<A: Future<Output = bool>>(
        self: &Arc<Self>,
        player: PlayerRequest,
        request: &Arc<SiteRequest>,
        entry: &Arc<Entry>,
        delivery: &DeliveryInfo,
        admit: A,
    ) -> Option<impl Future<Output = Option<()>> + use<A>> {
        let is_due = if player.file == MediaFile::Playlist {
            let key = request.playlist_key();
            let is_new =
                delivery.leads || player.triggered_ms.is_some() || !self.viewers.knows(key);
            if is_new {
                let version = Version {
                    key: entry.key,
                    uri: request.head.uri.clone(),
                };
                self.viewers.record_version(key, version);
                self.viewers
                    .record_folder(key, request.folder_key(request.target()));
            }
            is_new
        } else {
            (delivery.leads || player.triggered_ms.is_some())
                && entry.head.freshness.is_shareable()
                && self.may_fetch_ahead(request)
        };
        let fetcher = self.clone();
        let request = request.clone();
        let entry = entry.clone();
        (is_due && entry.head.status == StatusCode::OK).then_some(async move {
            let _slot = fetcher.spare_slot()?;
            let files = fetcher.files_after(player, &request, &entry).await?;
            if !files.is_empty() && admit.await {
                fetcher.fetch_ahead(&request, files).await;
            }
            Some(())
        })
    }

    /// Returns the files that follow `entry` for the player, once another edge has sent those that it can.
    async fn files_after(
        &self,
        player: PlayerRequest,
        request: &SiteRequest,
        entry: &Entry,
    ) -> Option<Vec<PageFile>> {
        let cache = &self.services.cache;
        if player.file == MediaFile::Playlist {
            let playlist = self
                .playlists
                .read(request, &request.head.uri, entry, cache)
                .await?;
            self.record_listed_files(request, &playlist);
            if player.triggered_ms.is_some() && player.needs.is_none() {
                // The player has chosen the rendition whose start is on its way.
                return self
                    .may_fetch_ahead(request)
                    .then(|| second_segments(&playlist));
            }
        } else if let Some(files) = self.next_segments(request, player.triggered_ms).await {
            return Some(files);
        }
        let needs = player.needs?;
        if let Some(transfer) = player.transfer {
            transfer.await.ok()?;
        }
        let stage = needs.after.as_deref().map_or(Stage::Start, Stage::After);
        self.playlists
            .next_files(request, entry, stage, cache)
            .await
    }

    /// Records where the segments of `playlist` are, which `request` has got.
    fn record_listed_files(&self, request: &SiteRequest, playlist: &Playlist) {
        let key = request.playlist_key();
        for track in &playlist.tracks {
            for segment in [track.segments.first(), track.segments.last()]
                .into_iter()
                .flatten()
            {
                self.viewers
                    .record_folder(key, request.folder_key(&segment.target));
                let file = PageFile::media(&segment.target, FileKind::Slice(0));
                if segment.range.is_some()
                    && let Some(slice) = request.for_file(&self.services, &file, "")
                {
                    self.viewers.record_ranged(slice.object_key());
                }
            }
        }
    }

    /// Returns the segments after the one in `request`, if a playlist lists it.
    async fn next_segments(
        &self,
        request: &SiteRequest,
        triggered_ms: Option<u64>,
    ) -> Option<Vec<PageFile>> {
        let cache = &self.services.cache;
        let requested = [path_fingerprint(request.target())];
        let no_headers = HeaderMap::new();
        for (key, version) in self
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
                self.viewers
                    .record_folder(key, request.folder_key(&segment.target));
            }
            return Some(files_of(
                segments.iter().filter(|segment| segment.range.is_none()),
            ));
        }
        None
    }

    fn has_waited(&self, since_ms: Option<u64>, time: Duration) -> bool {
        since_ms.is_some_and(|ms| Duration::from_millis(self.services.now().abs_diff(ms)) >= time)
    }

    /// Starts to fetch the slices that a player needs after the range in `request`. `first` is the range's first slice.
    pub(crate) fn follow_slices(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        first: &Arc<Entry>,
        delivery: &DeliveryInfo,
    ) -> Option<()> {
        let range = request.single_range()?;
        let is_segment =
            request.progress.is_listed_range.load(Ordering::Relaxed) && range.end < u64::MAX;
        let is_due = is_segment || is_start_of_film(request) && delivery.leads;
        let slot = (is_due && self.may_fetch_ahead(request)).then(|| self.spare_slot())??;
        let length = Part::of(&first.head.headers)?.of;
        let fetcher = self.clone();
        let request = request.clone();
        let first = first.clone();
        tokio::spawn(async move {
            let _slot = slot;
            let files = if is_segment {
                // The segments in a file are adjacent, and of similar size.
                let trigger_at = |at: u64| Key(request.object.key.0 ^ u128::from(at + 1));
                let triggered_ms = fetcher.viewers.take_trigger(trigger_at(range.start));
                fetcher
                    .viewers
                    .set_trigger(trigger_at(range.end), fetcher.services.now());
                let count = if fetcher.has_waited(triggered_ms, HURRY) {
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
                    .next_files(&request, &first, Stage::Start, cache)
                    .await?
            };
            fetcher.fetch_ahead(&request, files).await;
            Some(())
        });
        Some(())
    }

    /// Fetches `files` for the player that sent `request`, and the files that follow from those.
    async fn fetch_ahead(self: &Arc<Self>, request: &SiteRequest, files: Vec<PageFile>) {
        let mut room = FILES_MAX;
        let mut fetches = FuturesUnordered::new();
        let mut next = Some(Some(files));
        while let Some(files) = next {
            for file in files.into_iter().flatten().take(room) {
                room -= 1;
                fetches.push(self.fetch_file_ahead(request, file));
            }
            next = fetches.next().await;
        }
    }

    /// Fetches `file` unless it is fresh here. Returns the files that follow from it.
    async fn fetch_file_ahead(
        self: &Arc<Self>,
        player: &SiteRequest,
        file: PageFile,
    ) -> Option<Vec<PageFile>> {
        let services = &self.services;
        let mut request = player.for_file(services, &file, "")?;
        if self.has_fresh(&request) || !self.may_prefetch(&request) {
            return None;
        }
        self.record_fetched_ahead(&request, &file);
        // A response that cannot be shared is then returned, and pauses its folder.
        request.requester.forwarder = Some(OnInterim::new(|_, _| ()));
        let request = Arc::new(request);
        let found = self.find_as_shield(&request).await;
        let entry = match &found {
            ShieldResult::Entry(entry, _) => Some(entry.clone()),
            _ => None,
        };
        self.keep_prefetched(&request, found);
        let stage = Stage::of(file.kind)?;
        self.playlists
            .next_files(&request, &*entry?, stage, &services.cache)
            .await
    }
}

fn is_start_of_film(request: &SiteRequest) -> bool {
    MediaFile::of(request.target()) == Some(MediaFile::Mp4)
        && request.single_range() == Some(0..u64::MAX)
}
