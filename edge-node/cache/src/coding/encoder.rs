//! The codecs. The only file that uses brotli and, for encoding, flate2 and zstd.

use std::{
    io::{self, Read as _, Write as _},
    sync::{Arc, Mutex},
};

use brotli::enc::BrotliEncoderParams;
use bytes::Bytes;
use flate2::{read::GzDecoder, write::GzEncoder};
use object::manifest::{PieceHash, content_hash_of};
use runtime::{label, sync::locked};
use site::compression::Coding;

use crate::memory::budget::{self, Budget, Reservation};

/// Size of brotli's internal buffer.
const BROTLI_BUFFER_BYTES: usize = 4 << 10;
/// Smallest window, as a power of two. With a smaller one, the brotli crate allocates a hash table of 32 MiB.
const WINDOW_BITS_MIN: u32 = 17;
/// Largest window for a cached copy, which every browser supports, and for a single response.
const WINDOW_BITS_MAX: [u32; 2] = [22, 18];
/// Memory that brotli and zstd need for each byte in their window.
const MEMORY_PER_WINDOW_BYTE: u64 = 7;

/// Brotli quality for cached bodies, by maximum body length. A visitor waits for a small body. A larger one is
/// compressed in the background, where saving another 5 % is worth four times the work, unless that takes minutes.
const BROTLI_CACHED: [(u64, i32); 3] = [(128 << 10, 6), (4 << 20, 9), (u64::MAX, 5)];
/// Brotli quality and zstd level for bodies that are compressed on the fly.
const BROTLI_ON_THE_FLY: i32 = 4;
const ZSTD_ON_THE_FLY: i32 = 3;

/// Maximum size of a response that zstd compresses in one step: its block size, which a stream would collect too.
const ONE_STEP_BYTES_MAX: usize = 128 << 10;
/// Maximum number of unused zstd contexts, of up to 1.3 MiB each. A thread needs one only while it compresses.
const IDLE_CONTEXTS_MAX: usize = 4;

/// Maximum number of bytes preallocated for a decompressed body.
const DECODED_CAPACITY: usize = 4 << 20;

label! {
    /// How much CPU time a compression is worth.
    pub enum Effort {
        /// Compressed once and cached, sent often.
        Cached = "kept",
        /// Compressed on the fly for one visitor, who is waiting.
        OnTheFly = "passing",
    }
}

/// The parameters of a codec.
#[derive(Clone, Copy, Debug)]
struct Parameters {
    level: i32,
    window_bits: u32,
    /// The part of the window that the body fills.
    window_bytes: u64,
    /// An estimate of the memory that the codec needs.
    memory_bytes: u64,
}

impl Parameters {
    fn of(coding: Coding, effort: Effort, length: Option<u64>) -> Self {
        let is_cached = effort == Effort::Cached;
        let length = length.unwrap_or(u64::MAX);
        let bits_max = WINDOW_BITS_MAX[usize::from(!is_cached)];
        let window_bits = (u64::BITS - length.leading_zeros()).clamp(WINDOW_BITS_MIN, bits_max);
        let window_bytes = length.min(1 << window_bits);
        let brotli = BROTLI_CACHED.iter().find(|(most, _)| length <= *most);
        // Above these levels, a typical page hardly gets smaller for the extra work. Below level 7, the output of
        // zlib-rs is twice as large for repetitive text.
        let level = match (coding, is_cached) {
            (Coding::Br, true) => brotli.map_or(BROTLI_ON_THE_FLY, |(_, quality)| *quality),
            (Coding::Br, false) => BROTLI_ON_THE_FLY,
            (Coding::Gzip, true) => 9,
            (Coding::Gzip, false) => 8,
            (Coding::Zstd, true) => 12,
            (Coding::Zstd, false) => ZSTD_ON_THE_FLY,
        };
        let window = MEMORY_PER_WINDOW_BYTE * window_bytes;
        let memory_bytes = match (coding, level) {
            (Coding::Gzip, _) => 512 << 10,
            (Coding::Br, 9) => (36 << 20) + window,
            (Coding::Br, 5..) => (3 << 20) + window,
            (Coding::Zstd, 12) => (512 << 10) + 2 * window,
            (Coding::Br, _) => (1_400 << 10) + window,
            (Coding::Zstd, _) if length <= ONE_STEP_BYTES_MAX as u64 => 2 * length,
            (Coding::Zstd, _) => zstd_stream_bytes(window_bytes),
        };
        Self {
            level,
            window_bits,
            window_bytes,
            memory_bytes,
        }
    }
}

/// Estimates the memory of a zstd stream for one response.
fn zstd_stream_bytes(window_bytes: u64) -> u64 {
    (768 << 10) + MEMORY_PER_WINDOW_BYTE * window_bytes
}

/// A compressor for one body.
pub struct Encoder {
    codec: Codec,
    memory: Reservation,
}

enum Codec {
    Brotli(Box<brotli::CompressorWriter<Vec<u8>>>),
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    /// The start of a body for zstd, which may still end before it needs a stream.
    Collecting {
        input: Vec<u8>,
        parameters: Parameters,
        length: Option<u64>,
        contexts: ZstdContexts,
    },
}

impl Codec {
    fn zstd(parameters: Parameters, length: Option<u64>) -> io::Result<Self> {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), parameters.level)?;
        encoder.window_log(parameters.window_bits)?;
        encoder.set_pledged_src_size(length)?;
        Ok(Self::Zstd(encoder))
    }

    /// Returns the stream's input, after starting the stream if necessary.
    fn stream(&mut self) -> io::Result<&mut dyn io::Write> {
        match self {
            Self::Brotli(writer) => Ok(writer),
            Self::Gzip(writer) => Ok(writer),
            Self::Zstd(writer) => Ok(writer),
            Self::Collecting {
                input,
                parameters,
                length,
                ..
            } => {
                let input = std::mem::take(input);
                *self = Self::zstd(*parameters, *length)?;
                let stream = self.stream()?;
                stream.write_all(&input)?;
                Ok(stream)
            }
        }
    }
}

/// The zstd contexts for bodies that are compressed in one step. Clones share them.
#[derive(Clone, Default)]
pub struct ZstdContexts(Arc<Mutex<Vec<zstd::bulk::Compressor<'static>>>>);

impl ZstdContexts {
    fn compress(&self, input: &[u8]) -> io::Result<Vec<u8>> {
        let idle = locked(&self.0).pop();
        let mut context = idle.map_or_else(|| zstd::bulk::Compressor::new(ZSTD_ON_THE_FLY), Ok)?;
        let mut output = context.compress(input)?;
        output.shrink_to_fit();
        let mut idle = locked(&self.0);
        if idle.len() < IDLE_CONTEXTS_MAX {
            idle.push(context);
        }
        Ok(output)
    }
}

impl Encoder {
    /// Creates an encoder for a body of `length` bytes, if that is known. It makes less effort if the `budget` lacks the
    /// memory for more, and is `None` if there is none left.
    pub fn new(
        coding: Coding,
        effort: Effort,
        length: Option<u64>,
        budget: &Budget,
        contexts: &ZstdContexts,
    ) -> Option<Self> {
        let share = match effort {
            Effort::Cached => &budget.cached_encoders,
            Effort::OnTheFly => &budget.response_encoders,
        };
        let (parameters, memory) = [effort, Effort::OnTheFly].into_iter().find_map(|effort| {
            let parameters = Parameters::of(coding, effort, length);
            Some((parameters, share.reserve(parameters.memory_bytes)?))
        })?;
        let codec = match coding {
            Coding::Br => {
                let params = BrotliEncoderParams {
                    quality: parameters.level,
                    lgwin: parameters.window_bits.cast_signed(),
                    size_hint: usize::try_from(parameters.window_bytes).ok()?,
                    ..BrotliEncoderParams::default()
                };
                let writer =
                    brotli::CompressorWriter::with_params(Vec::new(), BROTLI_BUFFER_BYTES, &params);
                Codec::Brotli(Box::new(writer))
            }
            Coding::Gzip => {
                let level = flate2::Compression::new(parameters.level.cast_unsigned());
                Codec::Gzip(GzEncoder::new(Vec::new(), level))
            }
            Coding::Zstd if parameters.level == ZSTD_ON_THE_FLY => Codec::Collecting {
                input: Vec::with_capacity(
                    length.unwrap_or(0).min(ONE_STEP_BYTES_MAX as u64) as usize
                ),
                parameters,
                length,
                contexts: contexts.clone(),
            },
            Coding::Zstd => Codec::zstd(parameters, length).ok()?,
        };
        Some(Self { codec, memory })
    }

    /// Compresses a whole body at once.
    ///
    /// # Errors
    ///
    /// As [`Encoder::write`].
    pub fn encode(mut self, bytes: &[u8]) -> io::Result<Bytes> {
        self.write(bytes)?;
        self.finish()
    }

    /// Compresses the next bytes of the body.
    ///
    /// # Errors
    ///
    /// The codec could not allocate memory.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.codec {
            Codec::Collecting { input, .. } if input.len() + bytes.len() <= ONE_STEP_BYTES_MAX => {
                input.write_all(bytes)
            }
            codec => codec.stream()?.write_all(bytes),
        }
    }

    /// Flushes the codec, so that the client can decode everything written so far. Does nothing if that needs a stream,
    /// and the budget lacks the memory for it.
    ///
    /// # Errors
    ///
    /// As [`Encoder::write`].
    pub fn flush(&mut self) -> io::Result<()> {
        if let Codec::Collecting { parameters, .. } = &self.codec
            && !budget::enlarge(&mut self.memory, zstd_stream_bytes(parameters.window_bytes))
        {
            return Ok(());
        }
        self.codec.stream()?.flush()
    }

    /// Returns how many compressed bytes are ready to [take](Encoder::take).
    pub fn ready(&self) -> usize {
        match &self.codec {
            Codec::Brotli(writer) => writer.get_ref().len(),
            Codec::Gzip(writer) => writer.get_ref().len(),
            Codec::Zstd(writer) => writer.get_ref().len(),
            Codec::Collecting { .. } => 0,
        }
    }

    /// Takes the compressed bytes that are ready.
    pub fn take(&mut self) -> Bytes {
        let ready = match &mut self.codec {
            Codec::Brotli(writer) => std::mem::take(writer.get_mut()),
            Codec::Gzip(writer) => std::mem::take(writer.get_mut()),
            Codec::Zstd(writer) => std::mem::take(writer.get_mut()),
            Codec::Collecting { .. } => Vec::new(),
        };
        ready.into()
    }

    /// Ends the body, and returns the remaining compressed bytes.
    ///
    /// # Errors
    ///
    /// As [`Encoder::write`].
    pub fn finish(self) -> io::Result<Bytes> {
        Ok(match self.codec {
            Codec::Brotli(writer) => writer.into_inner(),
            Codec::Gzip(writer) => writer.finish()?,
            Codec::Zstd(writer) => writer.finish()?,
            Codec::Collecting {
                input, contexts, ..
            } => contexts.compress(&input)?,
        }
        .into())
    }
}

/// Checks whether `bytes` decompress to a body of `length` bytes with the hash `content`.
pub fn decodes_to(bytes: &[u8], coding: Coding, length: u64, content: &PieceHash) -> bool {
    // Read one extra byte, to detect a longer body.
    let limit = length.saturating_add(1);
    let mut decoded =
        Vec::with_capacity(usize::try_from(length).unwrap_or(0).min(DECODED_CAPACITY));
    let read = decoder(bytes, coding).and_then(|d| d.take(limit).read_to_end(&mut decoded));
    read.is_ok() && decoded.len() as u64 == length && content_hash_of(&decoded) == *content
}

/// Returns a reader that decompresses `bytes`.
///
/// # Errors
///
/// The decoder cannot be created.
pub fn decoder<'b>(bytes: &'b [u8], coding: Coding) -> io::Result<Box<dyn io::Read + 'b>> {
    Ok(match coding {
        Coding::Br => Box::new(brotli::Decompressor::new(bytes, BROTLI_BUFFER_BYTES)),
        Coding::Gzip => Box::new(GzDecoder::new(bytes)),
        Coding::Zstd => Box::new(zstd::stream::read::Decoder::new(bytes)?),
    })
}

/// Returns up to `bytes_max` bytes from the start of `bytes`, which are compressed with the coding `name` and may be
/// truncated. Returns nothing if they are not in that coding, or if it is unknown.
pub fn decoded_start(bytes: &[u8], name: &str, bytes_max: usize) -> Vec<u8> {
    let reader: Option<Box<dyn io::Read + '_>> = match name {
        "deflate" => Some(Box::new(flate2::read::ZlibDecoder::new(bytes))),
        "gzip" | "x-gzip" => Some(Box::new(flate2::read::MultiGzDecoder::new(bytes))),
        _ => {
            let coding = Coding::ALL
                .into_iter()
                .find(|coding| coding.label() == name);
            coding.and_then(|coding| Some(Box::new(decoder(bytes, coding).ok()?) as _))
        }
    };
    let mut text = Vec::new();
    if let Some(reader) = reader {
        // A truncated body ends with an error, after its text.
        let _ = reader.take(bytes_max as u64).read_to_end(&mut text);
    }
    text
}

#[cfg(test)]
pub(super) fn decode(bytes: &[u8], coding: Coding) -> Vec<u8> {
    let mut decoded = Vec::new();
    let mut decoder = decoder(bytes, coding).unwrap();
    decoder.read_to_end(&mut decoded).unwrap();
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(bytes: &[u8], coding: Coding, effort: Effort) -> io::Result<Bytes> {
        let length = Some(bytes.len() as u64);
        let budget = Budget::new(1 << 30);
        Encoder::new(coding, effort, length, &budget, &ZstdContexts::default())
            .unwrap()
            .encode(bytes)
    }

    /// zstd is left out, because it does not use Rust's allocator.
    #[test]
    fn an_encoder_stays_within_its_reservation() {
        let words = (0..600_000_u64).map(|n| format!("{:x} ", n * n % 9_973));
        let text: String = words.collect();
        for coding in [Coding::Br, Coding::Gzip] {
            for effort in [Effort::Cached, Effort::OnTheFly] {
                for length in [2_000, 60_000, 128 << 10, 1 << 20] {
                    let parameters = Parameters::of(coding, effort, Some(length));
                    let budget = Budget::new(1 << 30);
                    let used = allocation_counter::measure(|| {
                        let mut encoder = Encoder::new(
                            coding,
                            effort,
                            Some(length),
                            &budget,
                            &ZstdContexts::default(),
                        )
                        .unwrap();
                        for step in text.as_bytes()[..length as usize].chunks(16 << 10) {
                            encoder.write(step).unwrap();
                            encoder.take();
                        }
                        encoder.finish().unwrap();
                    });
                    let used = used.bytes_max;
                    assert!(
                        used <= parameters.memory_bytes,
                        "{coding}, {length}: {used}, {parameters:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_small_budget_lowers_the_effort_and_then_refuses() {
        let budget = Budget::new(0);
        let new = || {
            Encoder::new(
                Coding::Br,
                Effort::Cached,
                Some(1 << 20),
                &budget,
                &ZstdContexts::default(),
            )
        };
        let first = new().unwrap();
        assert!(new().is_none());
        let compressed = first.encode(&[b'a'; 1 << 20]).unwrap();
        assert_eq!(decode(&compressed, Coding::Br), [b'a'; 1 << 20]);
        assert!(new().is_some());
    }

    #[test]
    fn each_coding_is_smaller_and_gives_the_same_bytes_back() {
        let page = "<p>a page with a line that comes again</p>\n".repeat(5_000);
        for coding in Coding::ALL {
            for effort in [Effort::Cached, Effort::OnTheFly] {
                let compressed = encode(page.as_bytes(), coding, effort).unwrap();
                assert!(
                    compressed.len() * 20 < page.len(),
                    "{coding}: {}",
                    compressed.len()
                );
                assert_eq!(decode(&compressed, coding), page.as_bytes(), "{coding}");
                let length = page.len() as u64;
                let content = content_hash_of(page.as_bytes());
                assert!(decodes_to(&compressed, coding, length, &content));
                assert!(!decodes_to(&compressed, coding, length - 1, &content));
                assert!(!decodes_to(&compressed[1..], coding, length, &content));
                let empty = encode(b"", coding, effort).unwrap();
                assert_eq!(decode(&empty, coding), b"", "{coding}");
            }
        }
    }

    #[test]
    fn many_pages_fit_into_the_smallest_budget_and_share_a_context() {
        let budget = Budget::new(0);
        let contexts = ZstdContexts::default();
        let new = |_| {
            Encoder::new(
                Coding::Zstd,
                Effort::OnTheFly,
                Some(30 << 10),
                &budget,
                &contexts,
            )
            .unwrap()
        };
        for (number, encoder) in (0..).zip(Vec::from_iter((0..64).map(new))) {
            let page = vec![number; 30 << 10];
            assert_eq!(decode(&encoder.encode(&page).unwrap(), Coding::Zstd), page);
        }
        assert_eq!(locked(&contexts.0).len(), 1);
    }
}
