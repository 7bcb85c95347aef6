//! Compression of responses that origins send uncompressed. A cached object is compressed once: a small one before the
//! first response, a larger one in the background. Until then, and for uncached responses, each body is compressed on
//! the fly.

use std::{io, sync::Arc, thread, time::Duration};

use bytes::{Bytes, BytesMut};
use cache::{
    BodyWriter, Cache,
    coding::{
        choice,
        encoder::{self, Effort, Encoder, ZstdContexts},
        etag,
    },
    entry::{self, Body, CompressionResult, Entry, Head, Provenance, growing::BodyError},
    filler::compressed,
    key,
};
use fetch::{Services, SiteRequest};
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Body as _;
use object::manifest::PieceHash;
use runtime::task::spawn_blocking;
use site::compression::Coding;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};
use tracing::debug;
use upstream::{origin::is_endless, peers::FIRST_PIECES};

use super::body::Payload;

/// Maximum size of a body that is compressed before its first response, which takes a few milliseconds.
const INLINE_BYTES_MAX: u64 = 128 << 10;
/// Maximum size of a body whose compressed copies are cached. Larger bodies are compressed for each visitor.
const CACHED_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of running or queued background compressions.
const BACKGROUND_MAX: usize = 64;
/// How long a visitor waits for a free CPU to compress a cached object.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Approximate compression throughput of one CPU. If a peer can send its compressed copy sooner, that copy is used.
const BYTES_PER_S: f64 = 20e6;
/// The default order for a response that is sent once. zstd takes half the time of Brotli, for 8 % more bytes.
const UNCACHED_CODINGS: [Coding; 3] = [Coding::Zstd, Coding::Br, Coding::Gzip];

/// The compressor for cached objects and responses, with limits on concurrency. Clones share their state.
#[derive(Clone)]
pub(in crate::proxy) struct Compressor {
    services: Arc<Services>,
    cpu_slots: Arc<Semaphore>,
    background_slots: Arc<Semaphore>,
    contexts: ZstdContexts,
}

/// The encoding in which a visitor gets an entry.
pub(super) enum Encoding {
    /// The entry as it is stored.
    Identity,
    /// A cached compressed copy.
    Cached(Arc<Entry>),
    /// The entry, compressed on the fly.
    OnTheFly(Coding),
}

/// Returns the content coding to apply to an uncompressed response to `request`. `headers` are the request
/// headers whose range and conditions apply to the response.
fn coding_for(request: &SiteRequest, headers: &HeaderMap, offered: &[Coding]) -> Option<Coding> {
    // HEAD reports the length that ranges refer to, whether or not a compressed copy exists. `If-Match` needs the
    // strong ETag, which only the uncompressed body has.
    if request.head.method == Method::HEAD
        || headers.contains_key(header::RANGE)
        || headers.contains_key(header::IF_MATCH)
        || choice::has_no_transform(&request.head.headers)
    {
        return None;
    }
    let accepted = request.head.headers.get_all(header::ACCEPT_ENCODING).iter();
    let accepted = accepted.map(HeaderValue::as_bytes);
    choice::coding_for(accepted, offered)
}

impl Compressor {
    pub(in crate::proxy) fn new(services: Arc<Services>) -> Self {
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        Self {
            services,
            cpu_slots: Arc::new(Semaphore::new(cpus)),
            background_slots: Arc::new(Semaphore::new(BACKGROUND_MAX)),
            contexts: ZstdContexts::default(),
        }
    }

    /// Returns the form in which the request gets `entry`, and whether the response varies by `Accept-Encoding`.
    pub(super) async fn select_encoding(
        &self,
        request: &SiteRequest,
        headers: &HeaderMap,
        entry: &Arc<Entry>,
    ) -> (Encoding, bool) {
        let compression = &request.rules.compression;
        let head = &entry.head;
        if !choice::is_compressible(compression, head.status, &*head.headers, entry.length()) {
            return (Encoding::Identity, false);
        }
        let Some(coding) = coding_for(request, headers, compression.codings()) else {
            return (Encoding::Identity, true);
        };
        let encoding = match entry.codings.of(coding) {
            Some(CompressionResult::Entry(compressed)) => Encoding::Cached(compressed.clone()),
            Some(CompressionResult::NotSmaller) => Encoding::Identity,
            None => self.compress_for(request, entry, coding).await,
        };
        (encoding, true)
    }

    async fn compress_for(
        &self,
        request: &SiteRequest,
        entry: &Arc<Entry>,
        coding: Coding,
    ) -> Encoding {
        let length = entry.length().unwrap_or(u64::MAX);
        if matches!(entry.body, Body::Growing(_)) || length > CACHED_BYTES_MAX {
            return Encoding::OnTheFly(coding);
        }
        if length <= INLINE_BYTES_MAX && matches!(entry.body, Body::Whole(_)) {
            let encoders = self.cpu_slots.clone();
            let Ok(Ok(slot)) = timeout(WAIT_MAX, encoders.acquire_owned()).await else {
                return Encoding::Identity;
            };
            return match Box::pin(self.compressed_copy(entry, coding, slot)).await {
                Some(CompressionResult::Entry(compressed)) => Encoding::Cached(compressed),
                Some(CompressionResult::NotSmaller) => Encoding::Identity,
                None => Encoding::OnTheFly(coding),
            };
        }
        if let Ok(queue_slot) = self.background_slots.clone().try_acquire_owned() {
            let compressor = self.clone();
            let entry = entry.clone();
            let uri = request.head.uri.clone();
            tokio::spawn(async move {
                let cpu_slots = compressor.cpu_slots.clone();
                if let Ok(slot) = cpu_slots.acquire_owned().await {
                    let copy = compressor.compressed_copy(&entry, coding, slot).await;
                    debug!(%uri, %coding, is_made = copy.is_some(), "background compression finished");
                }
                drop(queue_slot);
            });
        }
        Encoding::OnTheFly(coding)
    }

    /// Compresses `entry` with `coding`, or reuses a compressed copy from the cache or a peer. Returns `None` if
    /// compression is already running, lacks memory or fails.
    async fn compressed_copy(
        &self,
        entry: &Arc<Entry>,
        coding: Coding,
        slot: OwnedSemaphorePermit,
    ) -> Option<CompressionResult> {
        let cache = &self.services.cache;
        let content = entry.content_hash(None)?;
        let copy = match cache.compressed_copy(&content, coding).await {
            Some(compressed) => {
                CompressionResult::Entry(with_compressed_body(entry, coding, &compressed))
            }
            None => {
                self.create_compressed_copy(entry, &content, coding, slot)
                    .await?
            }
        };
        cache.attach_coding(entry, coding, copy.clone());
        Some(copy)
    }

    async fn create_compressed_copy(
        &self,
        entry: &Arc<Entry>,
        content: &PieceHash,
        coding: Coding,
        slot: OwnedSemaphorePermit,
    ) -> Option<CompressionResult> {
        let cache = &self.services.cache;
        let metrics = &self.services.metrics;
        let key = key::compressed_key(content, coding);
        let filler = cache.claim_absent(key, Instant::now())?;
        let head = compressed::head(coding, &self.services.me, self.services.clock.unix_ms());
        let length = entry.length()?;
        let (bytes, from) = match self.fetch_compressed_copy(content, coding, length).await {
            Some((bytes, from)) => (bytes, from),
            None => match (
                &entry.body,
                self.encoder(coding, Effort::Cached, Some(length))?,
            ) {
                (Body::Whole(bytes), encoder) => {
                    let bytes = bytes.clone();
                    let compressed = spawn_blocking(move || {
                        let compressed = encoder.encode(&bytes);
                        drop(slot);
                        compressed
                    });
                    (compressed.await.ok()?.ok()?, Provenance::Origin)
                }
                (_, encoder) => {
                    let mut writing = filler.share(head, Provenance::Origin);
                    let written =
                        write_compressed(entry, encoder, length, cache, &mut writing).await;
                    drop(slot);
                    if let Err(error) = written {
                        writing.fail(entry_error(&error));
                        return None;
                    }
                    writing.commit().await;
                    let compressed = cache.compressed_copy(content, coding).await?;
                    metrics.compressed(coding, Effort::Cached.label());
                    if compressed.length()? >= length {
                        return Some(CompressionResult::NotSmaller);
                    }
                    let copy = with_compressed_body(entry, coding, &compressed);
                    return Some(CompressionResult::Entry(copy));
                }
            },
        };
        if bytes.len() as u64 >= length {
            filler.retry_lookups();
            return Some(CompressionResult::NotSmaller);
        }
        if from == Provenance::Origin {
            metrics.compressed(coding, Effort::Cached.label());
        }
        let body = Body::Whole(bytes.clone());
        let object = Entry::new(key, 0, Head::clone(&head), body, from.clone());
        let copy = with_compressed_body(entry, coding, &object);
        filler.share_complete(head, from, bytes).await;
        Some(CompressionResult::Entry(copy))
    }

    fn encoder(&self, coding: Coding, effort: Effort, length: Option<u64>) -> Option<Encoder> {
        Encoder::new(
            coding,
            effort,
            length,
            self.services.cache.budget(),
            &self.contexts,
        )
    }

    /// Fetches the compressed copy from a peer, if that is faster than compressing. The copy is used only if it decodes
    /// to `content`.
    async fn fetch_compressed_copy(
        &self,
        content: &PieceHash,
        coding: Coding,
        length: u64,
    ) -> Option<(Bytes, Provenance)> {
        let upstream = &self.services.upstream;
        let key = key::compressed_key(content, coding);
        let holders = upstream.peers.holders(key);
        let nearest = holders.first()?;
        if nearest.round_trip_ms / 1e3 > length as f64 / BYTES_PER_S {
            return None;
        }
        let headers = HeaderMap::new();
        let pending = (upstream.peers).fetch(nearest, key, &headers, 0..FIRST_PIECES);
        let mut object = Box::pin(pending).await.ok()?;
        let from = nearest.id.clone();
        let pieces = u32::try_from(object.manifest.pieces.len()).ok()?;
        let is_usable = pieces <= FIRST_PIECES
            && object.manifest.length < length
            && compressed::has_coding(&entry::headers_of(&object.manifest), coding);
        if !is_usable {
            return None;
        }
        let mut bytes = BytesMut::new();
        while let Some(piece) = object.pieces.next().await {
            bytes.extend_from_slice(&piece.ok()?);
        }
        let compressed = bytes.freeze();
        let content = *content;
        let checked = compressed.clone();
        let is_same =
            spawn_blocking(move || encoder::decodes_to(&checked, coding, length, &content));
        match is_same.await {
            Ok(true) => Some((compressed, Provenance::Peer(from))),
            Ok(false) | Err(_) => {
                debug!(peer = %from, %key, "peer's compressed copy does not match the content");
                None
            }
        }
    }

    /// Compresses an uncached response, if the visitor accepts that and the response is compressible.
    pub(in crate::proxy) fn compress(
        &self,
        request: &SiteRequest,
        response: &mut Response<Payload>,
    ) {
        let status = response.status();
        let headers = response.headers();
        let length = entry::content_length(headers);
        let compression = &request.rules.compression;
        let is_compressible = match status {
            // A 304 must have the ETag of the client's copy (RFC 9110 §15.4.5).
            StatusCode::NOT_MODIFIED => request.client.has_weakened_etag,
            _ => {
                choice::is_compressible(compression, status, headers, length)
                    && !is_endless(headers)
            }
        };
        if !is_compressible {
            return;
        }
        choice::vary(response.headers_mut());
        let offered = compression.codings.as_deref().unwrap_or(&UNCACHED_CODINGS);
        if let Some(coding) = coding_for(request, &HeaderMap::new(), offered) {
            self.encode_response(response, coding);
        }
    }

    /// Compresses `response` with `coding` on the fly, and adjusts its headers. Does nothing while memory is short.
    pub(in crate::proxy) fn encode_response(
        &self,
        response: &mut Response<Payload>,
        coding: Coding,
    ) {
        if response.status() == StatusCode::NOT_MODIFIED {
            return etag::weaken(response.headers_mut());
        }
        // There is nothing to compress, for example because a precondition failed.
        if response.body().is_end_stream() {
            return;
        }
        // Trailers may describe the uncompressed body, as a checksum does.
        if response.headers().contains_key(header::TRAILER) {
            return;
        }
        let Some(encoder) = self.encoder(coding, Effort::OnTheFly, response.body().length()) else {
            return;
        };
        choice::set_coding_headers(response.headers_mut(), coding);

        let metrics = &self.services.metrics;
        metrics.compressed(coding, Effort::OnTheFly.label());
        if let Some(length) = response.body_mut().encode(encoder) {
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_LENGTH, length.into());
        }
    }
}

/// Combines the compressed body with the headers of `entry`.
fn with_compressed_body(entry: &Entry, coding: Coding, compressed: &Entry) -> Arc<Entry> {
    let mut headers = entry.head.headers.to_map();
    choice::vary(&mut headers);
    choice::set_coding_headers(&mut headers, coding);
    let head = Head {
        headers: headers.into(),
        length: compressed.length(),
        ..entry.head.clone()
    };
    let body = compressed.body.clone();
    let from = compressed.from.clone();
    Arc::new(Entry::new(
        compressed.key,
        compressed.object,
        head,
        body,
        from,
    ))
}

/// Compresses a body as a stream, holding only one piece in memory at a time.
async fn write_compressed(
    entry: &Entry,
    mut encoder: Encoder,
    length: u64,
    cache: &Cache,
    writing: &mut BodyWriter,
) -> io::Result<()> {
    let mut body = entry
        .open(0..length, cache)
        .map_err(io::Error::other)?
        .into_stream();
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(io::Error::other)?;
        let step = spawn_blocking(move || {
            encoder.write(&bytes)?;
            let ready = encoder.take();
            Ok::<_, io::Error>((encoder, ready))
        });
        let (back, ready) = step.await.map_err(io::Error::other)??;
        encoder = back;
        writing.write(ready).await.map_err(io::Error::other)?;
    }
    let last = spawn_blocking(move || encoder.finish());
    let last = last.await.map_err(io::Error::other)??;
    writing.write(last).await.map_err(io::Error::other)
}

fn entry_error(error: &io::Error) -> BodyError {
    BodyError::other(error)
}
