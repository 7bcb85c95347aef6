//! Tracking of the frames of an HTTP/3 stream as its bytes arrive (RFC 9114 §7.1), ahead of `h3`. `h3` buffers every
//! frame except `DATA` in full, whatever its declared length, and treats a stream that ends inside a `DATA` frame as
//! complete. No I/O.

/// `DATA`: the only frame that is read incrementally.
const DATA: u64 = 0;
/// The type of a control stream (§6.2.1), the only unidirectional stream with frames.
const CONTROL: u64 = 0;

/// The frame parser state of a stream.
#[derive(Debug)]
pub(super) struct FrameScanner {
    next: ScanState,
    /// The variable-length integer that is being read: a stream type, frame type or frame length.
    number: VarIntReader,
    /// Maximum length of a frame that is buffered in full.
    frame_bytes_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanState {
    /// The scanner expects the type of a unidirectional stream.
    StreamType,
    /// The scanner expects a frame type.
    Type,
    /// The scanner expects the length of a frame of this type.
    Length(u64),
    /// The scanner expects this many more bytes of frame payload.
    Payload(u64),
    /// The stream does not consist of frames, so the rest is not scanned.
    Anything,
}

/// Why a stream is not read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadFrame {
    /// A frame exceeds the length limit.
    #[error("frame too large ({0} bytes)")]
    TooLong(u64),
    /// The stream ended inside a frame.
    #[error("truncated frame")]
    Truncated,
}

impl FrameScanner {
    /// Creates a parser for a request stream.
    pub(super) fn for_request(frame_bytes_max: u64) -> Self {
        Self::new(ScanState::Type, frame_bytes_max)
    }

    /// Creates a parser for a unidirectional stream, which starts with its type.
    pub(super) fn for_unidirectional(frame_bytes_max: u64) -> Self {
        Self::new(ScanState::StreamType, frame_bytes_max)
    }

    fn new(next: ScanState, frame_bytes_max: u64) -> Self {
        Self {
            next,
            number: VarIntReader::default(),
            frame_bytes_max,
        }
    }

    /// Scans the next bytes of the stream.
    ///
    /// # Errors
    ///
    /// Fails if a frame exceeds the length limit.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Result<(), BadFrame> {
        while !bytes.is_empty() {
            self.next = match self.next {
                ScanState::Anything => return Ok(()),
                ScanState::Payload(left) => {
                    let here = left.min(bytes.len() as u64);
                    // The conversion cannot fail, because `here` is at most the slice's length.
                    bytes = &bytes[usize::try_from(here).unwrap_or(bytes.len())..];
                    match left - here {
                        0 => ScanState::Type,
                        left => ScanState::Payload(left),
                    }
                }
                before => {
                    let Some(number) = self.number.read(bytes[0]) else {
                        bytes = &bytes[1..];
                        continue;
                    };
                    bytes = &bytes[1..];
                    match before {
                        ScanState::StreamType if number == CONTROL => ScanState::Type,
                        ScanState::StreamType => ScanState::Anything,
                        ScanState::Length(frame)
                            if frame != DATA && number > self.frame_bytes_max =>
                        {
                            return Err(BadFrame::TooLong(number));
                        }
                        ScanState::Length(_) if number == 0 => ScanState::Type,
                        ScanState::Length(_) => ScanState::Payload(number),
                        _ => ScanState::Length(number),
                    }
                }
            };
        }
        Ok(())
    }

    /// Checks that the stream may end at this point.
    ///
    /// # Errors
    ///
    /// Fails if the stream ends inside a frame.
    pub(super) fn end(&self) -> Result<(), BadFrame> {
        let is_whole = match self.next {
            ScanState::Type | ScanState::StreamType => self.number.left == 0,
            ScanState::Anything => true,
            ScanState::Length(_) | ScanState::Payload(_) => false,
        };
        is_whole.then_some(()).ok_or(BadFrame::Truncated)
    }
}

/// A partly read variable-length integer of one to eight bytes (RFC 9000 §16).
#[derive(Debug, Default)]
struct VarIntReader {
    value: u64,
    left: u32,
}

impl VarIntReader {
    /// Consumes one byte, and returns the number if it is complete.
    fn read(&mut self, byte: u8) -> Option<u64> {
        if self.left == 0 {
            self.left = 1 << (byte >> 6);
            self.value = u64::from(byte & 0x3f);
        } else {
            self.value = self.value << 8 | u64::from(byte);
        }
        self.left -= 1;
        (self.left == 0).then_some(self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADERS: u8 = 1;

    /// Returns the result of parsing `bytes`, and asserts that it does not depend on how they are split.
    fn outcome(frames: fn(u64) -> FrameScanner, bytes: &[u8]) -> Result<(), BadFrame> {
        let outcomes = (1..=bytes.len().max(1)).map(|part| {
            let mut frames = frames(16);
            bytes
                .chunks(part)
                .try_for_each(|part| frames.read(part))
                .and_then(|()| frames.end())
        });
        let outcomes: Vec<_> = outcomes.collect();
        assert!(outcomes.iter().all(|outcome| *outcome == outcomes[0]));
        outcomes[0]
    }

    #[test]
    fn varints_of_one_to_eight_bytes_are_decoded() {
        // RFC 9000 §A.1
        for (bytes, expected) in [
            (
                &[0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c][..],
                151_288_809_941_952_652,
            ),
            (&[0x9d, 0x7f, 0x3e, 0x7d], 494_878_333),
            (&[0x7b, 0xbd], 15_293),
            (&[0x25], 37),
            (&[0x40, 0x25], 37),
        ] {
            let mut number = VarIntReader::default();
            let (last, first) = bytes.split_last().unwrap();
            assert!(first.iter().all(|byte| number.read(*byte).is_none()));
            assert_eq!(number.read(*last), Some(expected));
        }
    }

    #[test]
    fn truncated_frames_and_oversized_non_data_frames_are_rejected() {
        for (bytes, expected) in [
            (&[][..], Ok(())),
            (&[HEADERS, 2, 7, 7], Ok(())),
            (&[HEADERS, 2, 7, 7, 0, 0], Ok(())),
            (&[HEADERS, 1, 7, 0, 3, 1, 2, 3, HEADERS, 1, 7], Ok(())),
            (&[HEADERS, 2, 7, 7, 0], Err(BadFrame::Truncated)),
            (&[HEADERS, 2, 7], Err(BadFrame::Truncated)),
            (&[HEADERS, 1, 7, 0, 3, 1, 2], Err(BadFrame::Truncated)),
            (&[0x40], Err(BadFrame::Truncated)),
            (&[HEADERS, 17], Err(BadFrame::TooLong(17))),
            (&[0x21, 0x40, 17], Err(BadFrame::TooLong(17))),
        ] {
            assert_eq!(
                outcome(FrameScanner::for_request, bytes),
                expected,
                "{bytes:?}"
            );
        }
        let long = [&[HEADERS, 1, 7, 0, 0x41, 0][..], &[0; 256]].concat();
        assert_eq!(outcome(FrameScanner::for_request, &long), Ok(()));
    }

    #[test]
    fn only_the_control_stream_has_frames_among_unidirectional_streams() {
        for (bytes, expected) in [
            (&[0, 4, 2, 1, 1][..], Ok(())),
            (&[0, 4, 17], Err(BadFrame::TooLong(17))),
            // The QPACK encoder stream, and a stream of a reserved type.
            (&[2, 4, 17], Ok(())),
            (&[0x21, 0x7f, 0xff], Ok(())),
        ] {
            assert_eq!(
                outcome(FrameScanner::for_unidirectional, bytes),
                expected,
                "{bytes:?}"
            );
        }
    }
}
