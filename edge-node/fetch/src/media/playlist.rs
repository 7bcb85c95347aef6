//! Predicts a player's next requests from an HLS playlist or a DASH manifest. Pure.

mod dash;
mod hls;
#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

use http::Uri;
use pages::is_plain;
use upstream::shield::page_files::path_fingerprint;

use crate::invalidation::targets::resolve;

/// How much of a playlist is parsed.
pub(crate) const PLAYLIST_BYTES_MAX: usize = 1 << 20;
/// How much is read to find the end of a longer one, before and after decompression.
pub(crate) const LONG_PLAYLIST_BYTES_MAX: usize = 16 << 20;
/// Maximum number of segments that are read, in all tracks. A short template can describe any number.
const SEGMENTS_MAX: usize = 40_000;
/// Maximum number of renditions that are read.
const RENDITIONS_MAX: usize = 16;
/// A longer segment is a whole recording, which is never fetched ahead.
const SEGMENT_DURATION_MAX: Duration = Duration::from_secs(30);
/// How far an edge stays ahead of a player that fills its buffer: in playing time, and in segments.
const AHEAD: Duration = Duration::from_secs(4);
const AHEAD_SEGMENTS_MAX: usize = 8;
/// The limits for the lifetime of a live playlist.
const LIFETIME_MIN: Duration = Duration::from_millis(100);
pub(super) const LIFETIME_MAX: Duration = Duration::from_secs(5);

/// The URL of a playlist.
#[derive(Clone, Copy)]
pub(crate) struct Location<'a> {
    pub(crate) uri: &'a Uri,
    pub(crate) host: &'a str,
}

impl Location<'_> {
    /// Returns path and query of `reference`, if it is on the same host.
    fn resolve(self, reference: &str) -> Option<String> {
        // Only the player knows the values of variables.
        resolve(reference, self.uri, self.host)
            .filter(|target| is_plain(target) && !target.contains("{$"))
    }
}

/// A playlist or manifest.
#[derive(Debug, Default)]
pub(crate) struct Playlist {
    /// The playlists of a master playlist with which most players start: the first variant, and its audio.
    pub(crate) renditions: Vec<String>,
    pub(crate) tracks: Vec<Track>,
    /// How long a copy is recent enough for a player; `None` if the playlist does not change any more.
    pub(crate) lifetime: Option<Duration>,
    /// Whether this is a manifest whose segments were not read, because it exceeds a limit.
    pub(super) is_too_complex: bool,
}

/// The segments that a player requests in turn.
#[derive(Debug, Default)]
pub(crate) struct Track {
    pub(crate) init: Option<Segment>,
    pub(crate) segments: Vec<Segment>,
    /// The indexes of the segments that a new player needs first; none if few players start with this track.
    pub(crate) start: Range<usize>,
}

/// A segment, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) target: String,
    /// Its bytes, if it is not the whole file.
    pub(crate) range: Option<Range<u64>>,
    pub(crate) duration: Duration,
    fingerprint: u32,
}

impl Playlist {
    /// Parses HLS or DASH; `None` for other text. Lines and elements that are not understood are skipped.
    pub(crate) fn parse(text: &str, location: Location<'_>) -> Option<Self> {
        let text = text.trim_start_matches('\u{feff}').trim_start();
        let mut playlist = if text.starts_with("#EXTM3U") {
            hls::parse(text, location)
        } else if text.len() > PLAYLIST_BYTES_MAX || !dash::is_simple(text) {
            Self {
                is_too_complex: text.contains("<MPD"),
                lifetime: (!dash::is_static(text)).then_some(LIFETIME_MAX),
                ..Self::default()
            }
        } else {
            // The file may be half written, or not yet.
            let is_unfinished = "#EXTM3U".starts_with(text)
                || text.starts_with("<?xml")
                || text.starts_with("<MPD");
            let unfinished = || Self {
                lifetime: Some(LIFETIME_MAX),
                ..Self::default()
            };
            dash::parse(text, location).or_else(|| is_unfinished.then(unfinished))?
        };
        playlist.lifetime =
            (playlist.lifetime).map(|lifetime| lifetime.clamp(LIFETIME_MIN, LIFETIME_MAX));
        Some(playlist)
    }

    /// Returns the segments that follow the last of `requested` in each track. These are fingerprints of paths.
    pub(crate) fn following<'a>(
        &'a self,
        requested: &'a [u32],
    ) -> impl Iterator<Item = &'a [Segment]> {
        self.tracks.iter().filter_map(|track| {
            let is_requested = |segment: &Segment| requested.contains(&segment.fingerprint);
            let last = track.segments.iter().rposition(is_requested)?;
            Some(within_reach(&track.segments[last + 1..]))
        })
    }

    /// Returns the approximate size in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        let segments = self.tracks.iter().flat_map(|track| &track.segments);
        let bytes = segments.map(|segment| size_of::<Segment>() + segment.target.capacity());
        1_024 + bytes.sum::<usize>()
    }
}

/// Returns the first of `segments`, and those after it that start within [`AHEAD`].
fn within_reach(segments: &[Segment]) -> &[Segment] {
    let mut start = Duration::ZERO;
    let near = segments
        .iter()
        .take(AHEAD_SEGMENTS_MAX)
        .take_while(|segment| {
            // Durations such as 1.96 s are meant as whole seconds.
            let is_near = start < AHEAD.mul_f64(0.95);
            start = start.saturating_add(segment.duration);
            is_near
        });
    &segments[..near.count()]
}

impl Segment {
    fn new(target: String, range: Option<Range<u64>>, duration: Duration) -> Self {
        let fingerprint = path_fingerprint(&target);
        Self {
            target,
            range,
            duration,
            fingerprint,
        }
    }

    /// Checks whether the segment is short enough to be fetched ahead.
    pub(crate) fn is_short(&self) -> bool {
        self.duration <= SEGMENT_DURATION_MAX
    }
}

fn duration_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

/// Parses arbitrary bytes as a playlist and checks the limits. For fuzzing; panics on a defect.
#[doc(hidden)]
pub fn fuzz_playlist(data: &[u8]) {
    let location = Location {
        uri: &Uri::from_static("/film/index.m3u8"),
        host: "a.test",
    };
    let Some(playlist) = Playlist::parse(&String::from_utf8_lossy(data), location) else {
        return;
    };
    let segments = playlist.tracks.iter().flat_map(|track| &track.segments);
    assert!(segments.clone().count() <= SEGMENTS_MAX);
    assert!(playlist.renditions.len() <= RENDITIONS_MAX);
    assert!(
        playlist
            .lifetime
            .is_none_or(|lifetime| lifetime <= LIFETIME_MAX)
    );
    for segment in segments {
        assert!(segment.target.starts_with('/') && is_plain(&segment.target));
    }
    for track in &playlist.tracks {
        assert!(track.segments[track.start.clone()].len() <= AHEAD_SEGMENTS_MAX);
    }
}
