//! Tracking of the frames that an HTTP/2 client sends (RFC 9113 §4.1), with limits on those that cost this node more
//! than the client. h2 (0.4.20) limits streams that are reset before the service has seen them, CONTINUATION frames, and
//! small DATA frames. It acknowledges any number of SETTINGS and PING frames, and accepts any number of other resets
//! and of WINDOW_UPDATE frames. No I/O.
//!
//! A client that requests and receives a lot may send more:
//!
//! - a WINDOW_UPDATE frame for each DATA frame that it receives
//! - a PING frame after each of those: gRPC measures the link this way, with every message if latency is low
//! - a reset for one in [`RESETS_SHARE`] streams: many visitors may share a proxy's connection

use std::{mem, time::Duration};

use tokio::time::Instant;

use crate::{floods::Flood, protection::FrameLimits};

/// Length of a frame header.
const HEAD_BYTES: usize = 9;
/// Length of the client's connection preface (§3.4).
const PREFACE_BYTES: u64 = 24;
/// Maximum payload size that h2 accepts.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The flag on the last frame of a header block.
const END_HEADERS: u8 = 4;
/// The window over which rates are measured, so that a client may send a burst and then pause.
pub(crate) const WINDOW_S: u32 = 10;
pub(crate) const WINDOW: Duration = Duration::from_secs(WINDOW_S as u64);
/// For each this many bytes sent to it, a client may send one more WINDOW_UPDATE frame. A PING reply alone is too small
/// for that; together with the smallest gRPC message, it is large enough.
const UPDATE_BYTES: u64 = 24;
/// A client may always reset one in this many of its streams, even beyond the rate limit on resets.
pub(crate) const RESETS_SHARE: u64 = 4;

/// The HTTP/2 frame types (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

/// The frame tracker for one client.
#[derive(Debug)]
pub(super) struct FrameTracker {
    limits: FrameLimits,
    /// The received part of the next frame header.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// Bytes to skip before the next frame header.
    skips: u64,
    /// Whether the skipped bytes belong to a request's header block or to the preface.
    skips_head: bool,
    /// Whether CONTINUATION frames have to follow.
    is_head_open: bool,
    /// Number of CONTINUATION frames in the last header block.
    continuations: usize,
    last_stream: u32,
    /// Number of requests that the client has started, and the stream of the last one.
    requests: u64,
    last_request: u32,
    /// Counts of the rate-limited frame types in the current window.
    counts: [u32; 5],
    /// Streams opened in the current window.
    opened: u64,
    /// Bytes sent to the client: the total, and the total at the start of the window.
    bytes_sent: u64,
    bytes_sent_before: u64,
    /// Whether a WINDOW_UPDATE frame has come since the last PING frame.
    may_ping: bool,
    window: Instant,
    flood: Option<Flood>,
}

impl FrameTracker {
    /// Creates the tracker for a new connection.
    pub(super) fn new(limits: FrameLimits, now: Instant) -> Self {
        Self {
            limits,
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            skips: PREFACE_BYTES,
            skips_head: true,
            is_head_open: false,
            continuations: 0,
            last_stream: 0,
            requests: 0,
            last_request: 0,
            counts: [0; 5],
            opened: 0,
            bytes_sent: 0,
            bytes_sent_before: 0,
            may_ping: false,
            window: now,
            flood: None,
        }
    }

    /// Checks whether a header block or the preface is partly received.
    pub(super) fn is_within_head(&self) -> bool {
        self.is_head_open || (self.skips_head && self.skips > 0)
    }

    /// Returns the limit that the client has hit, if any.
    pub(super) fn flood(&self) -> Option<Flood> {
        self.flood
    }

    /// Returns the last stream that the client opened.
    pub(super) fn last_stream(&self) -> u32 {
        self.last_stream
    }

    /// Returns the number of requests whose headers are complete.
    pub(super) fn requests(&self) -> u64 {
        let is_within = self.is_within_head();
        self.requests.saturating_sub(is_within.into())
    }

    /// Checks whether a request's header block is partly received.
    pub(super) fn is_within_request(&self) -> bool {
        self.requests > 0 && self.is_within_head()
    }

    /// Sets the total number of bytes sent to the client.
    pub(super) fn set_bytes_sent(&mut self, bytes: u64) {
        self.bytes_sent = bytes;
    }

    /// Scans the next bytes. Reads the clock only when a client has used up its allowance for a window.
    pub(super) fn scan(&mut self, mut bytes: &[u8], now: impl Fn() -> Instant) {
        while self.flood.is_none() {
            let skipped = usize::try_from(self.skips).unwrap_or(usize::MAX);
            let skipped = skipped.min(bytes.len());
            self.skips -= skipped as u64;
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                return;
            }
            let missing = &mut self.head[self.head_bytes..];
            let count = missing.len().min(bytes.len());
            missing[..count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            self.head_bytes += count;
            if self.head_bytes == HEAD_BYTES {
                self.head_bytes = 0;
                self.flood = self.begin(&now);
            }
        }
    }

    /// Processes a complete frame header.
    fn begin(&mut self, now: &impl Fn() -> Instant) -> Option<Flood> {
        let [a, b, c, kind, flags, stream @ ..] = self.head;
        self.skips = u32::from_be_bytes([0, a, b, c]).into();
        self.skips_head = matches!(kind, HEADERS | CONTINUATION);
        if self.skips_head {
            self.is_head_open = flags & END_HEADERS == 0;
        }
        match kind {
            DATA => None,
            HEADERS => {
                self.last_stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                self.continuations = 0;
                self.opened += 1;
                // Only a HEADERS frame on a new stream starts a request; on an open stream, it carries trailers.
                if self.last_stream > self.last_request {
                    self.last_request = self.last_stream;
                    self.requests += 1;
                }
                None
            }
            CONTINUATION => {
                self.continuations += 1;
                let is_flood = self.continuations > continuations_max(self.limits.head_bytes_max);
                is_flood.then_some(Flood::Continuations)
            }
            RST_STREAM => {
                let earned = self.opened / RESETS_SHARE;
                self.count(0, self.limits.resets, earned, Flood::Resets, now)
            }
            SETTINGS => self.count(1, self.limits.settings, 0, Flood::Settings, now),
            PING => {
                if mem::take(&mut self.may_ping) {
                    None
                } else {
                    self.count(2, self.limits.pings, 0, Flood::Pings, now)
                }
            }
            WINDOW_UPDATE => {
                self.may_ping = true;
                let earned = self.bytes_sent.saturating_sub(self.bytes_sent_before) / UPDATE_BYTES;
                self.count(3, self.limits.idle, earned, Flood::IdleFrames, now)
            }
            _ => self.count(4, self.limits.idle, 0, Flood::IdleFrames, now),
        }
    }

    /// Counts a frame that is allowed `per_s` times a second, or as often as the client has `earned` in the current
    /// window.
    fn count(
        &mut self,
        kind: usize,
        per_s: u32,
        earned: u64,
        limit: Flood,
        now: &impl Fn() -> Instant,
    ) -> Option<Flood> {
        self.counts[kind] = self.counts[kind].saturating_add(1);
        let most = u64::from(per_s.saturating_mul(WINDOW_S)).max(earned);
        if per_s == 0 || u64::from(self.counts[kind]) <= most {
            return None;
        }
        let now = now();
        if now.duration_since(self.window) < WINDOW {
            return Some(limit);
        }
        self.window = now;
        self.counts = [0; 5];
        (self.opened, self.bytes_sent_before) = (0, self.bytes_sent);
        self.counts[kind] = 1;
        None
    }
}

/// Returns how many CONTINUATION frames the largest header block may need: a quarter more than if all were full. h2 has
/// the same limit, but does not report hitting it.
fn continuations_max(head_bytes_max: usize) -> usize {
    let full = head_bytes_max / PAYLOAD_BYTES_MAX;
    (full + full / 4).max(5)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: FrameLimits = FrameLimits {
        resets: 1,
        settings: 2,
        pings: 3,
        idle: 4,
        head_bytes_max: 128 << 10,
    };
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const PRIORITY_UPDATE: u8 = 16;

    /// Builds a frame with `length` bytes of payload on stream 5.
    fn frame(kind: u8, flags: u8, length: u8) -> Vec<u8> {
        let mut frame = vec![0, 0, length, kind, flags, 0, 0, 0, 5];
        frame.resize(HEAD_BYTES + usize::from(length), 0xff);
        frame
    }

    fn scanned(bytes: &[u8]) -> FrameTracker {
        let now = Instant::now();
        let mut frames = FrameTracker::new(LIMITS, now);
        frames.scan(PREFACE, || now);
        frames.scan(bytes, || now);
        frames
    }

    #[test]
    fn each_frame_type_is_rate_limited() {
        for (kind, length, most, limit) in [
            (RST_STREAM, 4, 10, Flood::Resets),
            (SETTINGS, 0, 20, Flood::Settings),
            (SETTINGS, 12, 20, Flood::Settings),
            (PING, 8, 30, Flood::Pings),
            (WINDOW_UPDATE, 4, 40, Flood::IdleFrames),
            (2, 5, 40, Flood::IdleFrames),
            (PRIORITY_UPDATE, 7, 40, Flood::IdleFrames),
            (200, 0, 40, Flood::IdleFrames),
        ] {
            let frame = frame(kind, 0, length);
            assert_eq!(scanned(&frame.repeat(most)).flood(), None, "{kind}");
            assert_eq!(
                scanned(&frame.repeat(most + 1)).flood(),
                Some(limit),
                "{kind}"
            );
        }
        assert_eq!(scanned(&frame(DATA, 0, 4).repeat(10_000)).flood(), None);
    }

    #[test]
    fn busy_client_earns_a_higher_frame_limit() {
        let now = Instant::now();
        let streams = frame(HEADERS, END_HEADERS, 10).repeat(4);
        let pings = [frame(WINDOW_UPDATE, 0, 4), frame(PING, 0, 8)].concat();
        for (frames, bytes, flood) in [
            ([streams, frame(RST_STREAM, 0, 4)].concat(), 0, None),
            // 31 bytes are the smallest gRPC message plus a PING reply, which is enough to allow the next PING.
            (pings.clone(), 31, None),
            (pings, 17, Some(Flood::IdleFrames)),
        ] {
            let mut client = FrameTracker::new(LIMITS, now);
            client.scan(PREFACE, || now);
            for round in 1..=1_000 {
                client.set_bytes_sent(round * bytes);
                client.scan(&frames, || now);
            }
            assert_eq!(client.flood(), flood, "{bytes}");
        }
    }

    #[test]
    fn frame_rate_is_averaged_over_a_window() {
        let begun = Instant::now();
        let mut frames = FrameTracker::new(LIMITS, begun);
        frames.scan(PREFACE, || begun);
        for second in 0..600 {
            let now = begun + Duration::from_secs(second);
            frames.scan(&frame(PING, 0, 8).repeat(3), || now);
        }
        assert_eq!(frames.flood(), None);
        let now = begun + Duration::from_secs(601);
        frames.scan(&frame(PING, 0, 8).repeat(61), || now);
        assert_eq!(frames.flood(), Some(Flood::Pings));
    }

    #[test]
    fn zero_disables_the_limit() {
        let now = Instant::now();
        let limits = FrameLimits { pings: 0, ..LIMITS };
        let mut frames = FrameTracker::new(limits, now);
        frames.scan(PREFACE, || now);
        frames.scan(&frame(PING, 0, 8).repeat(10_000), || now);
        assert_eq!(frames.flood(), None);
    }

    #[test]
    fn header_block_ends_with_its_last_frame() {
        let open = frame(HEADERS, 0, 100);
        let more = frame(CONTINUATION, 0, 100);
        let last = frame(CONTINUATION, END_HEADERS, 100);
        let whole = frame(HEADERS, END_HEADERS, 100);
        for (frames, is_within) in [
            (&[][..], false),
            (&[&open], true),
            (&[&open, &more], true),
            (&[&open, &more, &last], false),
            (&[&whole], false),
            (&[&whole, &open], true),
        ] {
            let bytes: Vec<u8> = frames.iter().copied().flatten().copied().collect();
            assert_eq!(scanned(&bytes).is_within_head(), is_within, "{frames:?}");
            assert_eq!(scanned(&bytes).is_within_request(), is_within);
            // With its last byte cut off, any non-empty input ends inside a header block.
            let cut = &bytes[..bytes.len().saturating_sub(1)];
            assert_eq!(scanned(cut).is_within_head(), !bytes.is_empty());
        }
        let now = Instant::now();
        let mut begun = FrameTracker::new(LIMITS, now);
        begun.scan(&PREFACE[..20], || now);
        assert!(begun.is_within_head() && !begun.is_within_request());
    }

    #[test]
    fn each_stream_has_one_request() {
        let whole = frame(HEADERS, END_HEADERS, 10);
        let mut next = whole.clone();
        // Change the last byte of the stream ID, to put the frame on stream 7.
        next[HEAD_BYTES - 1] = 7;
        let begun = frame(HEADERS, 0, 10);
        for (frames, requests) in [
            (&[][..], 0),
            (&[&begun], 0),
            (&[&whole], 1),
            (&[&whole, &next], 2),
            // A second HEADERS frame on the same stream carries trailers and is not a new request.
            (&[&whole, &next, &whole], 2),
        ] {
            let bytes: Vec<u8> = frames.iter().copied().flatten().copied().collect();
            assert_eq!(scanned(&bytes).requests(), requests, "{frames:?}");
        }
    }

    #[test]
    fn endless_continuation_frames_are_a_flood() {
        let bytes = |continuations: usize| {
            let more = frame(CONTINUATION, 0, 0).repeat(continuations);
            [frame(HEADERS, 0, 10), more].concat()
        };
        assert_eq!(scanned(&bytes(10)).flood(), None);
        let flood = scanned(&bytes(11));
        assert_eq!(flood.flood(), Some(Flood::Continuations));
        assert_eq!(flood.last_stream(), 5);
        // The limit on CONTINUATION frames applies to each header block separately.
        let heads = [bytes(9), frame(CONTINUATION, END_HEADERS, 0)].concat();
        assert_eq!(scanned(&heads.repeat(100)).flood(), None);
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_read_boundaries(cuts in prop::collection::vec(0_usize..2_000, 0..20)) {
            let all = [
                PREFACE.to_vec(),
                frame(SETTINGS, 0, 6),
                frame(HEADERS, 0, 200),
                frame(CONTINUATION, END_HEADERS, 50),
                frame(DATA, 1, 0),
                frame(PING, 0, 8).repeat(31),
            ]
            .concat();
            let mut cuts: Vec<_> = cuts.into_iter().map(|cut| cut.min(all.len())).collect();
            cuts.extend([0, all.len()]);
            cuts.sort_unstable();
            let now = Instant::now();
            let mut frames = FrameTracker::new(LIMITS, now);
            for part in cuts.windows(2) {
                frames.scan(&all[part[0]..part[1]], || now);
            }
            prop_assert_eq!(frames.flood(), Some(Flood::Pings));
        }

        #[test]
        fn arbitrary_input_does_not_panic(reads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..8)) {
            let now = Instant::now();
            let mut frames = FrameTracker::new(LIMITS, now);
            for read in reads {
                frames.scan(&read, || now);
            }
        }
    }
}
