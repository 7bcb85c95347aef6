//! Detection of the requests that h2 (0.4.20) rejects by itself. It resets the stream if the headers are malformed,
//! responds with 431 if they are too large, and closes the connection if it cannot continue after them. The service sees
//! none of these requests.
//!
//! h2's output shows that it has rejected something. That could also be the body of a request that the service has, so
//! a rejection counts only if the service is also missing a request. No I/O.

use std::mem;

use runtime::request_error::Kind;

/// Length of a frame header (RFC 9113 §4.1).
const HEAD_BYTES: usize = 9;

/// The HTTP/2 frame types (RFC 9113 §6).
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;

/// The flag on the last frame of a response.
const END_STREAM: u8 = 1;

/// The HTTP/2 error codes (RFC 9113 §7).
const PROTOCOL_ERROR: u32 = 1;
const FRAME_SIZE_ERROR: u32 = 6;
const REFUSED_STREAM: u32 = 7;
const COMPRESSION_ERROR: u32 = 9;

/// h2's encoding of status 431, and its maximum length once it is in the HPACK table (RFC 7541 §6). The service's
/// responses have other headers after the status.
const STATUS_431: [u8; 5] = [0x48, 0x83, 0x69, 0x90, 0xff];
const KNOWN_STATUS_BYTES_MAX: usize = 2;

/// The debug data that ends h2's GOAWAY frame when headers are many times too large.
const TOO_LARGE: &[u8] = b"header_list_way_too_large";

/// The requests that h2 rejected on one connection.
#[derive(Debug, Default)]
pub(super) struct RejectedRequests {
    /// Rejections found since the last comparison with the service's request count.
    refusals: Vec<RejectedStreams>,
    /// The poll (turn) of the connection's task in which the rejections were found.
    turn: u64,
    /// Number of requests that the service will never get and that are already accounted for.
    settled: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RejectedStreams {
    /// A rejection of one request.
    One(Kind),
    /// A rejection of all requests that h2 still had, because the connection ends.
    Rest(Kind),
    /// A rejection of a stream beyond the limit, which the client should retry later.
    Later,
}

impl RejectedRequests {
    /// Returns how many requests are unaccounted for, if the service has received `served` of `sent`.
    pub(super) fn missing(&self, sent: u64, served: u64) -> u64 {
        sent.saturating_sub(served.saturating_add(self.settled))
    }

    /// Scans h2's outgoing frames for rejections. Call it only while the service is missing requests.
    pub(super) fn scan(&mut self, mut frames: &[u8], turn: u64) {
        self.turn = turn;
        let mut responded_stream = None;
        while let Some((head, rest)) = frames.split_first_chunk::<HEAD_BYTES>() {
            let [a, b, c, kind, flags, stream @ ..] = *head;
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            let (payload, behind) = rest.split_at(length.min(rest.len()));
            frames = behind;
            let refusal = match kind {
                HEADERS if flags & END_STREAM != 0 && is_bare_431(payload) => {
                    responded_stream = Some(stream);
                    Some(RejectedStreams::One(Kind::HeadTooLarge))
                }
                // h2 also resets the stream after its own 431 if a request body would follow; do not count that request
                // twice.
                RST_STREAM if responded_stream != Some(stream) => match code(payload) {
                    Some(PROTOCOL_ERROR) => Some(RejectedStreams::One(Kind::BadHead)),
                    Some(REFUSED_STREAM) => Some(RejectedStreams::Later),
                    _ => None,
                },
                GOAWAY if payload.ends_with(TOO_LARGE) => {
                    Some(RejectedStreams::Rest(Kind::HeadTooLarge))
                }
                GOAWAY => match payload.get(4..).and_then(code) {
                    Some(PROTOCOL_ERROR | FRAME_SIZE_ERROR | COMPRESSION_ERROR) => {
                        Some(RejectedStreams::Rest(Kind::BadHead))
                    }
                    _ => None,
                },
                _ => None,
            };
            self.refusals.extend(refusal);
        }
    }

    /// Checks for rejections from an earlier turn; by now, the service has received every request that it will get.
    pub(super) fn are_due(&self, turn: u64) -> bool {
        !self.refusals.is_empty() && self.turn != turn
    }

    /// Matches the rejections to the missing requests, and returns the reason for each.
    pub(super) fn settle(&mut self, sent: u64, served: u64) -> Vec<Kind> {
        let mut missing = self.missing(sent, served);
        let mut refused = Vec::new();
        for refusal in mem::take(&mut self.refusals) {
            let (count, kind) = match refusal {
                RejectedStreams::One(kind) => (missing.min(1), Some(kind)),
                RejectedStreams::Rest(kind) => (missing, Some(kind)),
                RejectedStreams::Later => (missing.min(1), None),
            };
            missing -= count;
            self.settled += count;
            (0..count).for_each(|_| refused.extend(kind));
        }
        refused
    }
}

/// Checks whether a response has status 431 and no other headers.
fn is_bare_431(headers: &[u8]) -> bool {
    headers.len() <= KNOWN_STATUS_BYTES_MAX || headers.ends_with(&STATUS_431)
}

/// Returns the error code at the start of `payload`.
fn code(payload: &[u8]) -> Option<u32> {
    payload.first_chunk().map(|code| u32::from_be_bytes(*code))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a frame on `stream` with the END_STREAM flag.
    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, 5, 0, 0, 0, stream][..], payload].concat()
    }

    fn reset(stream: u8, code: u32) -> Vec<u8> {
        frame(RST_STREAM, stream, &code.to_be_bytes())
    }

    fn goaway(code: u32, reason: &[u8]) -> Vec<u8> {
        frame(
            GOAWAY,
            0,
            &[&[0; 4][..], &code.to_be_bytes(), reason].concat(),
        )
    }

    #[test]
    fn rejections_count_only_for_requests_that_never_reached_the_service() {
        use Kind::{BadHead, HeadTooLarge};
        let response = frame(HEADERS, 1, &[0x88, 0xbe, 0xbf]);
        let too_large = frame(HEADERS, 3, &[&[0x3f, 0xe1, 0x1f][..], &STATUS_431].concat());
        let data = frame(0, 1, &reset(3, PROTOCOL_ERROR));
        let malformed = reset(3, PROTOCOL_ERROR);
        for (written, sent, served, expected) in [
            (malformed.clone(), 2, 1, &[BadHead][..]),
            ([&response[..], &malformed].concat(), 2, 1, &[BadHead]),
            (too_large.clone(), 2, 1, &[HeadTooLarge]),
            (frame(HEADERS, 3, &[0xc0]), 2, 1, &[HeadTooLarge]),
            ([too_large, malformed].concat(), 3, 1, &[HeadTooLarge]),
            (response.clone(), 2, 1, &[]),
            // A reset for the body of a request that reached the service is not a rejected request.
            (reset(1, PROTOCOL_ERROR), 1, 1, &[]),
            (reset(1, PROTOCOL_ERROR).repeat(2), 3, 2, &[BadHead]),
            // A stream that the service cancels is not a rejected request.
            (reset(1, 8), 2, 1, &[]),
            ([response, data].concat(), 2, 1, &[]),
            (goaway(PROTOCOL_ERROR, b""), 3, 1, &[BadHead, BadHead]),
            (goaway(COMPRESSION_ERROR, b""), 1, 0, &[BadHead]),
            (goaway(11, TOO_LARGE), 1, 0, &[HeadTooLarge]),
            (goaway(11, b"too_many_resets"), 1, 0, &[]),
            (goaway(0, b""), 1, 0, &[]),
            (b"\0\0\xffcut".to_vec(), 1, 0, &[]),
            (b"\0\0\xff\x07\0\0\0\0\0".to_vec(), 1, 0, &[]),
        ] {
            let mut heads = RejectedRequests::default();
            heads.scan(&written, 1);
            assert!(!heads.are_due(1), "{written:?}");
            assert_eq!(heads.settle(sent, served), expected, "{written:?}");
            assert!(!heads.are_due(2), "{written:?}");
        }
    }

    #[test]
    fn rejected_request_is_reported_once() {
        let mut heads = RejectedRequests::default();
        // The client retries the first request; the second one is malformed.
        let written = [reset(1, REFUSED_STREAM), reset(3, PROTOCOL_ERROR)].concat();
        heads.scan(&written, 1);
        assert!(heads.are_due(2));
        assert_eq!(heads.settle(2, 0), [Kind::BadHead]);
        assert_eq!(heads.missing(3, 1), 0);
        heads.scan(&reset(5, PROTOCOL_ERROR), 2);
        assert!(heads.settle(3, 1).is_empty());
    }
}
