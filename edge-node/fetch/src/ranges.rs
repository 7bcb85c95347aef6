//! Ranges of large objects that this edge lacks, and downloads that exceed its disk. Each piece that the range touches is a *slice*: a separate
//! object with its own key. A slice is the origin's 206 for that piece, and its `Content-Range` identifies the part. It
//! is claimed, fetched from its shield, forwarded, stored, listed in digests, revalidated and purged like any object, and
//! all requests for the same piece, on any edge, share one fetch.
//!
//! Clients never get a slice as such. This module joins slices in order, as long as they are certainly of one version
//! (RFC 9110 §13.1.5, RFC 9111 §3.4). Otherwise the rest of the range comes from the origin in one request.

mod collector;
pub(crate) mod first_range;
mod rest;
pub(crate) mod unreadable;

use std::{
    collections::VecDeque,
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use cache::{
    Cache, Source,
    deliver::{self, Content, cache_status::Fwd},
    entry::{Body, Entry, growing::BodyError},
    key,
    memory::budget::Reservation,
    policy::{part::Part, validator},
    tiers::body_reader::{BodyReader, BodyStream},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, StatusCode, header};
use object::{key::Key, manifest::PIECE_BYTES};
use runtime::request_error::{Kind, ServeError};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, info};

use crate::{
    fetcher::{Fetcher, origin_request::UpstreamResponse, runs},
    lookup::{Found, Search, delivery::DeliveryInfo},
    player::Player,
    request::{
        SiteRequest,
        miss::Miss,
        peer_file::SharedPeerFile,
        pieces,
        slice::{AHEAD_MAX, RangeMode, bytes_of, slices_of},
    },
};

/// Maximum attempts to get a slice that is outdated or temporarily unavailable.
const TRIES: u32 = 3;
/// The bytes of a slice that a reader holds without memory from the budget. It looks the slice up again for the next.
const UNRESERVED_BYTES_MAX: u64 = 128 << 10;
/// Backoff step: the first retry waits this long, the second twice as long.
const PAUSE: Duration = Duration::from_secs(1);
/// The digest of one response's bytes (RFC 9530 §2), which no longer applies once slices are joined.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("content-digest");

/// Checks whether two slices, or a slice and the stored object, are certainly of the same version.
fn is_same_version(one: &Entry, other: &Entry) -> bool {
    let length = |entry: &Entry| match Part::of(&entry.head.headers) {
        Some(part) => Some(part.of),
        None => entry.length(),
    };
    validator::same_strong_validator(&one.head.headers, &other.head.headers)
        && length(one) == length(other)
}

/// Returns the upstream source of a slice's bytes, if they were fetched for this request or for another.
fn fetched_from(slice: &Entry, delivery: &DeliveryInfo) -> Option<Source> {
    (delivery.is_fetched() || matches!(slice.body, Body::Growing(_))).then(|| slice.from.source())
}

/// Builds a bodiless entry for the whole object, `length` bytes long, from the headers of one of its slices.
fn object_of(slice: &Entry, key: Key, length: u64) -> Entry {
    let mut head = slice.head.clone();
    for name in [header::CONTENT_RANGE, header::TRAILER, CONTENT_DIGEST] {
        head.headers.remove(name);
    }
    head.part = Some(Part {
        range: 0..length,
        of: length,
    });
    let empty = Body::Whole(Bytes::new());
    Entry::new(key, 0, head, empty, slice.from.clone())
}

/// Reserves the memory for a whole slice that waits to be sent. One that `is_cached` takes nothing from cold transfers.
fn reserve_slice(cache: &Cache, is_cached: bool) -> Option<Reservation> {
    let budget = cache.budget();
    let share = if is_cached {
        &budget.readers
    } else {
        &budget.slices
    };
    share.reserve(PIECE_BYTES as u64)
}

/// Derives the cache status of a range request from that of its first slice.
fn range_delivery(slice: DeliveryInfo, fwd: Fwd) -> DeliveryInfo {
    DeliveryInfo {
        fwd: match slice.fwd {
            Some(Fwd::Stale | Fwd::Request) | None => slice.fwd,
            Some(_) => Some(fwd),
        },
        fwd_status: match slice.fwd_status {
            // Slices are stored as 200, but the origin sent 206.
            Some(StatusCode::OK) => Some(StatusCode::PARTIAL_CONTENT),
            status => status,
        },
        ..slice
    }
}

/// The slices of the object that one request is for.
#[derive(Clone)]
pub struct Slices {
    fetcher: Arc<Fetcher>,
    request: Arc<SiteRequest>,
    mode: RangeMode,
    peer_file: SharedPeerFile,
    /// The slice that was fetched early to compare versions, and its source. Its bytes do not count as a cache hit.
    early: Option<(u32, Source)>,
    /// Whether the client reads too slowly to keep an origin's response open.
    is_slow: bool,
}

/// The result of [`Slices::fetch`].
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation")]
pub enum SlicedResult {
    /// The first slice has arrived.
    Response(SlicedResponse),
    /// An error response from the origin.
    Failed(Box<UpstreamResponse>),
    /// Slices cannot serve the request: the origin sends no ranges, uncacheable ones, or ones without a strong
    /// validator.
    Unavailable,
}

/// The response to a range request that is served from slices.
pub struct SlicedResponse {
    /// The status code.
    pub status: StatusCode,
    /// The headers, without `Cache-Status`.
    pub headers: HeaderMap,
    /// The length of the body.
    pub length: Option<u64>,
    /// The first slice.
    pub first: Arc<Entry>,
    /// The way the request obtained the first slice.
    pub delivery: DeliveryInfo,
    /// The source of the first slice's bytes.
    pub source: Source,
    /// The body, unless the response has none.
    pub body: Option<SlicedBody>,
    /// Whether this edge has all slices of the body.
    pub is_cached: bool,
}

/// The body of a [`SlicedResponse`], before it is opened.
pub struct SlicedBody {
    object: Entry,
    range: Range<u64>,
    /// The source of the first slice, if its bytes come from upstream.
    fetched_from: Option<Source>,
}

/// Bytes of one body, by where they came from.
#[derive(Debug, Default)]
pub struct BytesBySource([AtomicU64; Source::ALL.len()]);

impl BytesBySource {
    /// Adds `bytes` to the count of `source`.
    fn add(&self, source: Source, bytes: u64) {
        self.0[source as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the count of `source`.
    pub fn of(&self, source: Source) -> u64 {
        self.0[source as usize].load(Ordering::Relaxed)
    }
}

/// A range that is assembled from slices.
#[derive(Clone)]
struct SlicedRange {
    slices: Slices,
    /// A bodiless entry for the whole object, built from the first slice.
    object: Arc<Entry>,
    /// The index of the piece that the response starts with.
    first: u32,
    /// The byte range of the object that remains to be delivered.
    range: Range<u64>,
    /// The counter for bytes read from disk.
    from_disk: Arc<AtomicU64>,
    /// The counters for bytes fetched from upstream, by source.
    fetched: Arc<BytesBySource>,
}

/// The ordered stream of slices that remain to be delivered.
struct SliceStream {
    wanted: SlicedRange,
    /// The bytes of the slice that is being delivered; `piece` is the slice's index.
    current: BodyStream,
    piece: u32,
    piece_began: Instant,
    /// Whether `current` is the whole rest of the range instead of one slice.
    is_rest: bool,
    /// Number of retries left for a slice that ends early.
    tries: u32,
    ahead: VecDeque<JoinHandle<Result<Option<BodyStream>, BodyError>>>,
    /// The pieces that have not been requested yet.
    unrequested: Range<u32>,
}

impl Slices {
    /// Creates the slices for `request`, whose lookup has had this `miss`.
    pub fn new(fetcher: &Arc<Fetcher>, request: &Arc<SiteRequest>, miss: &Miss) -> Self {
        Self {
            fetcher: fetcher.clone(),
            request: request.clone(),
            mode: miss.range_mode,
            peer_file: miss.peer_file.clone().unwrap_or_default(),
            early: None,
            is_slow: false,
        }
    }

    /// Returns the first piece that the request wants, or `None` if it cannot use slices. `stored` is the growing entry
    /// that has not reached the range, if any.
    pub fn first_piece(&self, stored: Option<&Entry>) -> Option<u32> {
        self.request.first_slice(self.mode, stored)
    }

    /// Starts the response with the [first piece](Self::first_piece) `at`.
    ///
    /// # Errors
    ///
    /// Fails if the fetch fails.
    pub async fn fetch(
        &mut self,
        at: u32,
        stored: Option<&Entry>,
        fwd: Fwd,
    ) -> Result<SlicedResult, ServeError> {
        if let Some(stored) = stored {
            self.fetcher.record_cacheable(&self.request, stored);
            let cache = &self.fetcher.services.cache;
            cache
                .adopt_version(self.request.object.key, &stored.head)
                .await;
        }
        Ok(match self.first_slice(at).await? {
            Found::Entry(first, delivery) => {
                let player = Player {
                    fetcher: self.fetcher.clone(),
                    request: self.request.clone(),
                };
                player.follow_slices(self.mode, &first, &delivery);
                let response = self.response(first, delivery, fwd);
                response.map_or(SlicedResult::Unavailable, SlicedResult::Response)
            }
            Found::Private(error) => SlicedResult::Failed(error),
            _ => SlicedResult::Unavailable,
        })
    }

    /// Builds the response that starts with the slice `first`. Returns `None` if slices cannot serve the request after
    /// all.
    fn response(
        &self,
        first: Arc<Entry>,
        delivery: DeliveryInfo,
        fwd: Fwd,
    ) -> Option<SlicedResponse> {
        let request = &self.request;
        let object_length = Part::of(&first.head.headers)?.of;
        self.fetcher.record_cacheable(request, &first);
        let object = object_of(&first, request.object.key, object_length);
        let now_ms = self.fetcher.services.now();
        let plan = deliver::plan(
            &request.head.method,
            &request.head.headers,
            &object,
            delivery.permit,
            now_ms,
        );
        let head = plan.head;
        let length = plan.length;
        let is_as_requested = head.status == StatusCode::PARTIAL_CONTENT
            || !request.head.headers.contains_key(header::RANGE);
        let range = match plan.content {
            Content::Range(range) if is_as_requested => Some(range),
            Content::None => None,
            Content::Range(_) | Content::Multipart(_) => return None,
        };
        let pieces = range.as_ref().map_or(0..0, pieces::touched);
        if pieces.len() > 1 && !is_same_version(&first, &first) {
            self.fetcher.disable_slicing(request.object.key);
            return None;
        }
        // With `range_miss = "part"`, the owner has said that requests can be repeated.
        let must_fetch_now = request.may_expire()
            && (self.mode == RangeMode::Large || request.rules.confirmed.is_some());
        if must_fetch_now && !self.fetch_missing_now(pieces.start + 1..pieces.end) {
            return None;
        }
        let fetched_from = fetched_from(&first, &delivery);
        let source = fetched_from.unwrap_or(first.source);
        Some(SlicedResponse {
            status: head.status,
            headers: head.headers,
            length,
            first,
            delivery: range_delivery(delivery, fwd),
            source,
            is_cached: self.fetcher.has_slices(request.object.key, pieces),
            body: range.map(|range| SlicedBody {
                object,
                range,
                fetched_from,
            }),
        })
    }

    /// Starts to fetch those of `pieces` that no edge has, while the origin still admits the request. Returns false if they are
    /// too many.
    fn fetch_missing_now(&self, pieces: Range<u32>) -> bool {
        let request = &self.request;
        let services = &self.fetcher.services;
        let has_whole = services.cache.growing_entry(request.object.key).is_some()
            || !services
                .upstream
                .peers
                .holders(request.object.key)
                .is_empty();
        if has_whole {
            return true;
        }
        let is_missing = |piece: &u32| {
            let key = key::slice_key(request.object.key, *piece);
            services.cache.is_absent(key) && !services.upstream.peers.is_listed(key)
        };
        let missing: Vec<_> = pieces.filter(is_missing).take(AHEAD_MAX + 1).collect();
        if missing.len() > AHEAD_MAX {
            return false;
        }
        for piece in missing {
            let slices = self.clone();
            tokio::spawn(async move { slices.slice(piece).await.map(drop) });
        }
        true
    }

    /// Opens the `body` that starts with the slice `first`, and starts fetching the next slice. The counters get the
    /// bytes as they are read. Returns `None` if the first slice has been evicted.
    pub async fn open(
        self,
        first: &Entry,
        body: SlicedBody,
        from_disk: Arc<AtomicU64>,
        fetched: Arc<BytesBySource>,
    ) -> Option<BodyReader> {
        let pieces = pieces::touched(&body.range);
        let wanted = SlicedRange {
            slices: self,
            object: Arc::new(body.object),
            first: pieces.start,
            range: body.range,
            from_disk,
            fetched,
        };
        let Ok(current) = wanted.open(first, pieces.start, body.fetched_from).await else {
            wanted.slices.fetcher.services.cache.forget(first.key).await;
            return None;
        };
        Some(SliceStream::start(wanted, current, pieces))
    }

    /// Returns the first slice of the response: that of piece `at`, unless the object's length shows that a suffix
    /// range starts elsewhere.
    ///
    /// # Errors
    ///
    /// Fails if the fetch fails or the object is taken down.
    async fn first_slice(&mut self, at: u32) -> Result<Found, ServeError> {
        let inputs = self.request.slice_inputs(self.mode);
        // Any slice shows that a range is beyond the end.
        let at = self.peer_file.get().map_or(at, |file| {
            slices_of(inputs, Some(file.manifest.length)).map_or(0, |pieces| pieces.start)
        });
        let found = self.slice(at).await?;
        let Found::Entry(first, delivery) = &found else {
            return Ok(found);
        };
        let Some(pieces) = slices_of(inputs, Part::of(&first.head.headers).map(|part| part.of))
        else {
            return Ok(found);
        };
        if pieces.start != at {
            return self.slice(pieces.start).await;
        }
        if fetched_from(first, delivery).is_some() || pieces.len() <= 1 {
            return Ok(found);
        }
        let Ok(Ok(Found::Entry(next, next_delivery))) = timeout(PAUSE, self.slice(at + 1)).await
        else {
            return Ok(found);
        };
        self.early = fetched_from(&next, &next_delivery).map(|source| (at + 1, source));
        if !is_same_version(&next, first) && next.head.fetched_at >= first.head.fetched_at {
            // The next slice is of a newer version, so the first slice is outdated: fetch it again.
            self.forget(at).await;
            return self.slice(at).await;
        }
        Ok(found)
    }

    /// Looks up or fetches one slice. Returns its entry, the origin's error response, or [`Found::Pass`]. The client's own
    /// range is then requested from the origin, so the client sees any other error from there.
    ///
    /// # Errors
    ///
    /// Fails if the fetch fails or the object is taken down.
    async fn slice(&self, piece: u32) -> Result<Found, ServeError> {
        let fetcher = &self.fetcher;
        let length = (fetcher.services.cache).recorded_length(self.request.object.key);
        let wanted = slices_of(self.request.slice_inputs(self.mode), length);
        let end = wanted
            .filter(|wanted| wanted.contains(&piece) && !self.is_slow)
            .map_or(piece, |wanted| wanted.end);
        let mut request = self.request.for_first_slice(piece..end, &fetcher.services);
        request.check_purge_state().await;
        let request = Arc::new(request);
        let mut search = Search::new(fetcher, &request);
        search.miss.peer_file = Some(self.peer_file.clone());
        match search.find_shared().await {
            Ok(Found::Entry(slice, delivery)) => {
                fetcher.takedowns.check_body(&request, &slice).await?;
                let is_piece = Part::of(&slice.head.headers).is_some_and(|part| {
                    part.range == bytes_of(piece, part.of) && slice.length() == Some(part.length())
                });
                if is_piece {
                    return Ok(Found::Entry(slice, delivery));
                }
                fetcher.services.cache.forget(slice.key).await;
                Ok(Found::Pass)
            }
            Ok(Found::Private(response)) if response.status().is_server_error() => {
                Ok(Found::Private(response))
            }
            // A player cannot solve a challenge.
            Err(error) if error.kind == Kind::OriginOverloaded => {
                Err(ServeError::new(Kind::OriginBusy, ""))
            }
            Err(error) if error.kind != Kind::Internal && !fetcher.admission.is_shutting_down() => {
                Err(error)
            }
            Ok(_) | Err(_) => Ok(Found::Pass),
        }
    }

    /// Drops an outdated slice, and rejects the existing copies of it on other nodes.
    async fn forget(&self, piece: u32) {
        let services = &self.fetcher.services;
        let key = key::slice_key(self.request.object.key, piece);
        services.cache.outdate(key, services.now()).await;
    }
}

impl SlicedRange {
    /// Returns the object's length.
    fn length(&self) -> u64 {
        self.object.length().unwrap_or(0)
    }

    /// Returns the part of the requested range that lies in `piece`, as byte offsets in the object.
    fn of_piece(&self, piece: u32) -> Range<u64> {
        let bytes = bytes_of(piece, self.length());
        self.range.start.max(bytes.start)..self.range.end.min(bytes.end)
    }

    /// Opens the wanted bytes of a cached or fetched slice. While memory is short, returns a copy of the first of them.
    async fn open(
        &self,
        slice: &Entry,
        piece: u32,
        fetched_from: Option<Source>,
    ) -> Result<BodyStream, BodyError> {
        let offset = bytes_of(piece, self.length()).start;
        let Range { start, end } = self.of_piece(piece);
        let cache = &self.slices.fetcher.services.cache;
        let memory = reserve_slice(cache, fetched_from.is_none());
        let end = if memory.is_some() {
            end
        } else {
            end.min(start + UNRESERVED_BYTES_MAX)
        };
        let range = start - offset..end - offset;
        let open = |from_disk| self.slices.request.open(slice, range, cache, from_disk);
        let bytes = match fetched_from {
            // The slice may have reached the disk meanwhile, which does not make it a hit.
            Some(source) => self.counted(source, open(&Arc::default())?),
            None => open(&self.from_disk)?.into_stream(),
        };
        Ok(match memory {
            Some(memory) => Box::pin(bytes.inspect(move |_| {
                let _held = &memory;
            })),
            None => Box::pin(stream::once(std::future::ready(
                bytes.try_collect().await.map(BytesMut::freeze),
            ))),
        })
    }

    /// Wraps `bytes` in a stream that counts them for `source` as they are read.
    fn counted(&self, source: Source, bytes: BodyReader) -> BodyStream {
        let fetched = self.fetched.clone();
        let count = move |read: &Result<Bytes, BodyError>| {
            let bytes = read.as_ref().map_or(0, Bytes::len);
            fetched.add(source, bytes as u64);
        };
        Box::pin(bytes.into_stream().inspect(count))
    }

    /// Returns the slice of a later piece, or `None` if there is no cacheable one of the same version. Retries after a
    /// failure, and if the slice is older than the first one.
    async fn open_later_slice(self, piece: u32) -> Result<Option<BodyStream>, BodyError> {
        let fetcher = &self.slices.fetcher;
        let request = &self.slices.request;
        let object = &self.object;
        let cache = &fetcher.services.cache;
        let mut failed = None;
        for attempt in 1..=TRIES {
            match self.slices.slice(piece).await {
                Ok(Found::Entry(slice, delivery)) if is_same_version(&slice, object) => {
                    let source = match self.slices.early {
                        Some((early, source)) if early == piece => Some(source),
                        _ => fetched_from(&slice, &delivery),
                    };
                    match self.open(&slice, piece, source).await {
                        Ok(bytes) => return Ok(Some(bytes)),
                        // The slice has just been evicted.
                        Err(_) => cache.forget(slice.key).await,
                    }
                    continue;
                }
                Ok(Found::Entry(slice, ..)) if slice.head.fetched_at < object.head.fetched_at => {
                    debug!(uri = %request.head.uri, piece, "a slice is of an older version");
                    self.slices.forget(piece).await;
                    continue;
                }
                Ok(Found::Entry(..)) => {
                    info!(uri = %request.head.uri, piece, "slices have different validators; requesting the rest from \
                        the origin");
                    self.slices.forget(self.first).await;
                    fetcher.disable_slicing(request.object.key);
                    return Ok(None);
                }
                // The origin may limit its clients' connections or requests, and accept one request for the rest.
                Ok(Found::Private(_)) => failed = None,
                Ok(_) => return Ok(None),
                Err(error) if error.kind == Kind::Blocked => {
                    return Err(BodyError::other(error.detail));
                }
                // This response has the memory for the origin's.
                Err(error) if error.kind == Kind::Overloaded => return Ok(None),
                Err(error) => failed = Some(error.detail),
            }
            if attempt < TRIES {
                sleep(PAUSE * attempt).await;
            }
        }
        failed.map_or(Ok(None), |detail| Err(BodyError::other(detail)))
    }

    /// Returns the rest of the range from the origin, or else from the whole file.
    async fn fetch_rest(&self) -> Result<BodyStream, BodyError> {
        let wanted = Part {
            range: self.range.clone(),
            of: self.length(),
        };
        let Slices {
            fetcher, request, ..
        } = &self.slices;
        let error = match rest::fetch(fetcher, request, &self.object.head.headers, wanted).await {
            Ok(body) => return Ok(self.counted(Source::Origin, BodyReader::Stream(body))),
            Err(error) => error,
        };
        // The request's permission may have expired, while a fill of the whole file needs it no longer.
        let cache = &fetcher.services.cache;
        let whole = cache
            .arriving_or_stored(request.object.key, &request.head.headers)
            .await;
        let whole = whole
            .filter(|whole| is_same_version(whole, &self.object))
            .ok_or(error)?;
        let body = request.open(&whole, self.range.clone(), cache, &self.from_disk)?;
        Ok(body.into_stream())
    }
}

impl SliceStream {
    /// Returns the bytes of `pieces` as one stream. `current` is the stream of the first piece.
    fn start(wanted: SlicedRange, current: BodyStream, pieces: Range<u32>) -> BodyReader {
        let mut rest = Self {
            wanted,
            current,
            piece: pieces.start,
            piece_began: Instant::now(),
            is_rest: false,
            tries: TRIES,
            ahead: VecDeque::new(),
            unrequested: pieces.start + 1..pieces.end,
        };
        rest.look_ahead();
        let bytes = stream::unfold(Some(rest), async |rest| rest?.next().await);
        BodyReader::Stream(Box::pin(bytes))
    }

    /// Starts fetching the next slices. The look-ahead grows the longer the client keeps reading, and ends while memory is short.
    fn look_ahead(&mut self) {
        let delivered = (self.piece - self.wanted.first) as usize;
        let slices = &self.wanted.slices;
        let cache = &slices.fetcher.services.cache;
        let is_cached = !cache.is_absent(key::slice_key(
            slices.request.object.key,
            self.unrequested.start,
        ));
        let count = if reserve_slice(cache, is_cached).is_some() {
            AHEAD_MAX.min(delivered + 1)
        } else {
            delivered.min(1)
        };
        while self.ahead.len() < count
            && let Some(piece) = self.unrequested.next()
        {
            self.ahead
                .push_back(tokio::spawn(self.wanted.clone().open_later_slice(piece)));
        }
    }

    /// Returns the next bytes and the state for the following call.
    async fn next(mut self) -> Option<(Result<Bytes, BodyError>, Option<Self>)> {
        loop {
            let next = match self.current.next().await {
                Some(Ok(bytes)) => {
                    self.wanted.range.start += bytes.len() as u64;
                    return Some((Ok(bytes), Some(self)));
                }
                Some(Err(_)) | None if self.wanted.range.is_empty() => return None,
                None if self.is_rest => {
                    let error = BodyError::other("origin sent an incomplete range");
                    return Some((Err(error), None));
                }
                Some(Err(error))
                    if self.is_rest || !self.wanted.of_piece(self.piece).is_empty() =>
                {
                    let Some(tries) = self.tries.checked_sub(1) else {
                        return Some((Err(error), None));
                    };
                    self.tries = tries;
                    info!(uri = %self.wanted.slices.request.head.uri, piece = self.piece, %error, "slice ended early");
                    if self.is_rest {
                        Ok(None)
                    } else {
                        self.wanted.clone().open_later_slice(self.piece).await
                    }
                }
                None if !self.wanted.of_piece(self.piece).is_empty() => {
                    self.wanted.clone().open_later_slice(self.piece).await
                }
                Some(Err(_)) | None => {
                    self.piece += 1;
                    self.tries = TRIES;
                    let began = mem::replace(&mut self.piece_began, Instant::now());
                    self.wanted.slices.is_slow = began.elapsed() > runs::IDLE_MAX / 2;
                    self.look_ahead();
                    let next = self.ahead.front_mut()?.await;
                    self.ahead.pop_front();
                    next.unwrap_or_else(|error| Err(BodyError::other(error)))
                }
            };
            let next = match next.transpose() {
                Some(next) => next,
                None => {
                    self.is_rest = true;
                    self.ahead.drain(..).for_each(|slice| slice.abort());
                    // Drop the current slice's stream first, so that it releases its origin slot for the new request.
                    self.current = Box::pin(stream::empty());
                    Box::pin(self.wanted.fetch_rest()).await
                }
            };
            match next {
                Ok(bytes) => self.current = bytes,
                Err(error) => {
                    info!(uri = %self.wanted.slices.request.head.uri, %error, "cannot complete a response from slices");
                    return Some((Err(error), None));
                }
            }
        }
    }
}

impl Drop for SliceStream {
    /// Cancels the look-ahead. Fills that have already started continue for other requests.
    fn drop(&mut self) {
        self.ahead.iter().for_each(JoinHandle::abort);
    }
}
