//! The files that a player requests after a playlist, or after the start of a film.

use std::ops::Range;

use cache::{
    Cache,
    entry::{Body, Entry, Provenance},
    policy::{media::MediaFile, part::Part},
};
use http::StatusCode;
use object::manifest::PIECE_BYTES;
use upstream::shield::page_files::{FileKind, PageFile};

use super::{
    mp4,
    playlist::{Playlist, Segment},
    reader::{PlaylistReader, READ_TIMEOUT},
};
use crate::{
    media::body_start,
    request::{RANGE_AHEAD_MAX, SiteRequest},
};

/// Maximum number of slices that are fetched ahead for one range.
const SLICES_MAX: usize = 8;

/// The stage of playback of a playlist or film.
#[derive(Clone, Copy)]
pub(crate) enum Stage<'a> {
    /// It starts to play.
    Start,
    /// It has just requested the segments with these fingerprints.
    After(&'a [u32]),
}

impl Stage<'_> {
    /// Returns the stage of a file that is fetched ahead, if further files follow from it.
    pub(crate) fn of(kind: FileKind) -> Option<Self> {
        (kind == FileKind::Playlist).then_some(Self::Start)
    }
}

impl PlaylistReader {
    /// Returns the files that a player at this `stage` needs after `entry`, the response to `request`.
    pub(crate) async fn next_files(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        stage: Stage<'_>,
        cache: &Cache,
    ) -> Option<Vec<PageFile>> {
        let head = &entry.head;
        if head.status != StatusCode::OK || head.part.is_some() {
            return None;
        }
        if MediaFile::of(request.target()) == Some(MediaFile::Mp4) {
            return index_of_film(request, entry, cache).await;
        }
        let playlist = self.read(request, &request.head.uri, entry, cache).await?;
        Some(match stage {
            Stage::Start => first_files(&playlist),
            Stage::After(requested) => files_of(playlist.following(requested).flatten()),
        })
    }
}

/// Returns what a new player needs for its first frame. A request for any other rendition may start a transcoder.
fn first_files(playlist: &Playlist) -> Vec<PageFile> {
    let started = playlist
        .tracks
        .iter()
        .filter(|track| !track.start.is_empty());
    let segments = started.flat_map(|track| {
        track
            .init
            .iter()
            .chain(&track.segments[track.start.clone()])
    });
    let mut files = files_of(segments);
    files.extend(
        playlist
            .renditions
            .iter()
            .map(|target| PageFile::media(target, FileKind::Playlist)),
    );
    files
}

/// Returns the segment that follows the start of each track.
pub(crate) fn second_segments(playlist: &Playlist) -> Vec<PageFile> {
    let started = playlist
        .tracks
        .iter()
        .filter(|track| !track.start.is_empty());
    let next = started.filter_map(|track| track.segments.get(track.start.end));
    files_of(next.filter(|segment| segment.range.is_none()))
}

/// Returns the files or slices that hold `segments`.
pub(crate) fn files_of<'a>(segments: impl IntoIterator<Item = &'a Segment>) -> Vec<PageFile> {
    let mut files = Vec::new();
    for segment in segments.into_iter().filter(|segment| segment.is_short()) {
        match &segment.range {
            Some(range) => files.extend(slices_of(&segment.target, range)),
            None => files.push(PageFile::media(&segment.target, FileKind::Segment)),
        }
    }
    files.dedup();
    files
}

/// Returns the first slices that hold `range` of `target`.
pub(crate) fn slices_of(target: &str, range: &Range<u64>) -> Vec<PageFile> {
    let piece_bytes = PIECE_BYTES as u64;
    let pieces = (range.start / piece_bytes..range.end.div_ceil(piece_bytes)).take(SLICES_MAX);
    let pieces = pieces
        .filter(|_| !range.is_empty())
        .filter_map(|piece| u32::try_from(piece).ok());
    pieces
        .map(|piece| PageFile::media(target, FileKind::Slice(piece)))
        .collect()
}

/// Returns the slices with the index of a film, if it would take long to arrive. `entry` is the film or its first slice.
async fn index_of_film(
    request: &SiteRequest,
    entry: &Entry,
    cache: &Cache,
) -> Option<Vec<PageFile>> {
    // The end of a film that is stored whole, here or at a peer, does not come from slices.
    let is_arriving =
        matches!(entry.body, Body::Growing(_)) && !matches!(entry.from, Provenance::Peer(_));
    let length = match Part::of(&entry.head.headers) {
        Some(part) => part.of,
        None => entry
            .length()
            .filter(|length| is_arriving && *length > RANGE_AHEAD_MAX)?,
    };
    if !entry.head.freshness.is_shareable() {
        return None;
    }
    let start = body_start::read(entry, cache, mp4::START_BYTES, READ_TIMEOUT.get()).await?;
    Some(slices_of(
        request.target(),
        &mp4::index_at_end(&start, length)?,
    ))
}
