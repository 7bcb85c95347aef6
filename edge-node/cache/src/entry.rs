//! A cached response: its [`packed`] headers, and a body that is in memory, [on disk](disk_backed), or still
//! [`growing`].
//!
//! [`meta`] is the disk format, [`variants`] lists the variants of a key, and [`validity`] is the effect of purges.

pub(crate) mod disk_backed;
pub mod growing;
pub mod meta;
pub mod packed;
pub(crate) mod validity;
pub(crate) mod variants;

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use link::auth::TIME_WINDOW;
use membership::node::NodeId;
use object::{
    key::Key,
    manifest::{Manifest, PieceHash, author::Author, content_hash, content_hash_of, piece_hashes},
};
use purge::Position;
use runtime::request_error::Kind;
use site::compression::Coding;

use self::{disk_backed::DiskBackedBody, growing::GrowingBody, packed::PackedHeaders};
use super::policy::{
    Freshness, Rules,
    checked::{self, Doubt},
    part::Part,
};
use crate::Source;

/// Maximum clock skew between nodes; beyond it, they reject each other's messages.
const CLOCK_SKEW_MAX_MS: u64 = TIME_WINDOW.as_millis() as u64;
/// Interval at which the disk tier is notified that an entry in memory is in use. Short compared to the hours until the
/// disk evicts a record, long compared to the time between hits on a hot entry, because each notification takes a lock.
const TOUCH_EVERY_S: u32 = 8;

/// A response without its body: status, headers and cache metadata.
#[derive(Clone, Debug)]
pub struct Head {
    /// Status code.
    pub status: StatusCode,
    /// The headers as stored.
    pub headers: PackedHeaders,
    /// When the upstream request was sent, in Unix milliseconds; the age counts from then.
    pub requested_ms: u64,
    /// The freshness, computed once when the response is stored.
    pub freshness: Freshness,
    /// The request's values of the headers named in `Vary`.
    pub selected_by: Vec<(String, Option<Vec<u8>>)>,
    /// Length of the whole body, if known (while it grows it may not be).
    pub length: Option<u64>,
    /// The byte range of a partial object; `None` if the object is complete. Only earlier releases store those.
    pub part: Option<Part>,
    /// The edge that fetched the body from the origin.
    pub fetched_by: NodeId,
    /// When an edge last requested the object from the origin, in Unix milliseconds by that edge's clock.
    pub fetched_at: u64,
    /// The position in the purge log up to which the response is known to be newer than every purge.
    pub as_of: Position,
    /// The author's signature, for other nodes. `None` for an object that this node fetched itself, until a peer
    /// requests it; and for an object that arrived unsigned, which is never passed on.
    pub author: Option<Arc<Author>>,
}

/// Returns the edge to record as having fetched an object from the origin, when node `from` reports `fetched_by` and
/// `author`. An unsigned object is never attributed to this node, even if `from` claims so.
pub fn credited_fetcher(
    fetched_by: &NodeId,
    author: Option<&Author>,
    from: &NodeId,
    me: &NodeId,
) -> NodeId {
    if author.is_none() && fetched_by == me {
        from.clone()
    } else {
        fetched_by.clone()
    }
}

impl Head {
    /// Builds the manifest for a peer.
    pub fn manifest(&self, length: u64, pieces: Vec<PieceHash>) -> Manifest {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()));
        Manifest {
            status: self.status.as_u16(),
            fields: headers.collect(),
            selected_by: self.selected_by.clone(),
            length,
            pieces,
            fetched_by: self.fetched_by.clone(),
            fetched_at: self.fetched_at,
            as_of: self.as_of,
        }
    }

    /// Builds the head that a manifest describes, for a request sent at `requested_ms`.
    pub fn from_manifest(
        manifest: &Manifest,
        headers: HeaderMap,
        freshness: Freshness,
        requested_ms: u64,
    ) -> Self {
        Self {
            status: status_of(manifest),
            headers: headers.into(),
            requested_ms,
            freshness,
            selected_by: manifest.selected_by.clone(),
            length: Some(manifest.length),
            part: None,
            fetched_by: manifest.fetched_by.clone(),
            fetched_at: manifest.fetched_at,
            as_of: manifest.as_of,
            author: None,
        }
    }

    /// Sets the `author` that another node sent with the manifest `manifest`. `from` is the sender, as for
    /// [`credited_fetcher`].
    #[must_use]
    pub fn with_author(
        mut self,
        from: &NodeId,
        me: &NodeId,
        manifest: &Manifest,
        author: Option<Author>,
    ) -> Self {
        self.fetched_by = credited_fetcher(&self.fetched_by, author.as_ref(), from, me);
        let author = author.map(|author| self.author_to_store(manifest, author));
        Self { author, ..self }
    }

    /// Clamps a peer's claims to what an honest node could report: `as_of` to `purge_position`, this node's purge log
    /// position when it sent the request, and `fetched_at` to the present. Otherwise later invalidations would miss the
    /// object.
    #[must_use]
    pub fn clamp_dates(self, purge_position: Position, now_ms: u64) -> Self {
        Self {
            fetched_at: self.fetched_at.min(now_ms + CLOCK_SKEW_MAX_MS),
            as_of: self.as_of.min(purge_position),
            ..self
        }
    }

    /// Returns the `author` to store with this head, for the manifest `manifest`. Drops the voucher (another node's
    /// countersignature) if the head's dates were [clamped](Self::clamp_dates): it would no longer verify, and the next
    /// node would suspect this one of forgery.
    pub fn author_to_store(&self, manifest: &Manifest, author: Author) -> Arc<Author> {
        let is_unchanged = (self.fetched_at, self.as_of) == (manifest.fetched_at, manifest.as_of);
        if is_unchanged || author.voucher.is_none() {
            Arc::new(author)
        } else {
            Arc::new(author.without_voucher())
        }
    }

    /// Keeps the fetcher and author of `before`, whose body the origin has revalidated rather than sent again: the edge
    /// that fetched the body remains responsible for it.
    #[must_use]
    pub fn with_authorship_of(self, before: &Self) -> Self {
        let author = before.author.as_ref().map(|author| match author.voucher {
            None => author.clone(),
            Some(_) => Arc::new(author.without_voucher()),
        });
        Self {
            fetched_by: before.fetched_by.clone(),
            author,
            ..self
        }
    }

    /// Returns what may be wrong with the response, if an earlier release has stored it.
    pub fn doubt(&self, rules: &Rules) -> Option<Doubt> {
        checked::doubt(&self.freshness, self.status, &self.headers, rules)
    }

    fn bytes(&self) -> u64 {
        let size = self.headers.size();
        (size.bytes + 48 * size.count) as u64 + 256
    }
}

/// Returns the status code in a manifest.
pub fn status_of(manifest: &Manifest) -> StatusCode {
    StatusCode::from_u16(manifest.status).unwrap_or(StatusCode::OK)
}

/// Returns the headers in a manifest.
pub fn headers_of(manifest: &Manifest) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(manifest.fields.len() + 1);
    for (name, value) in &manifest.fields {
        let name = HeaderName::from_bytes(name.as_bytes());
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
            headers.append(name, value);
        }
    }
    headers
}

/// The location of a body.
#[derive(Clone)]
pub enum Body {
    /// The whole body is in memory.
    Whole(Bytes),
    /// On disk, in one record with the head. The cache reads the body before it returns such an entry.
    DiskBacked(Arc<DiskBackedBody>),
    /// On disk, in pieces.
    Pieces {
        /// Hash of each piece.
        hashes: Arc<[PieceHash]>,
        /// Total length in bytes.
        length: u64,
    },
    /// Still arriving from a peer or the origin.
    Growing(Arc<GrowingBody>),
}

/// The source of an entry's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// Read back from the store.
    Store,
    /// A peer that had the object cached.
    Peer(NodeId),
    /// The key's shield, which fetched the object for this node. With an error, the shield could not fetch it, and sent
    /// its stale copy.
    Shield(NodeId, Option<Kind>),
    /// The origin.
    Origin,
}

impl Provenance {
    /// Returns the source (tier, peer, shield or origin) that metrics report for the body while it arrives.
    pub fn source(&self) -> Source {
        match self {
            Self::Store => Source::Disk,
            Self::Peer(_) => Source::Peer,
            Self::Shield(..) => Source::Shield,
            Self::Origin => Source::Origin,
        }
    }
}

impl fmt::Display for Provenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store => f.write_str("store"),
            Self::Peer(id) => write!(f, "peer:{id}"),
            Self::Shield(id, _) => write!(f, "home:{id}"),
            Self::Origin => f.write_str("origin"),
        }
    }
}

/// Precomputed response headers for hits on an entry, without the time-dependent headers.
pub struct PreparedHead {
    /// The rules under which the headers were computed.
    pub rules: Arc<Rules>,
    /// Whether access rules have made the headers private.
    pub is_private: bool,
    /// The requests for which the headers are valid, if URLs in them are rewritten; `None`: all requests.
    pub scope: Option<Box<PreparedScope>>,
    /// The headers of a hit on the whole body.
    pub headers: HeaderMap,
    /// The most recently built copy of `headers` with the headers that change every second.
    pub timed: ArcSwapOption<TimedHeaders>,
    /// The status line and `headers`, serialized for HTTP/1.1.
    pub head: OnceLock<Bytes>,
    /// The head of a 304, serialized for HTTP/1.1.
    pub not_modified: OnceLock<Bytes>,
    /// The head of a single-range 206, serialized for HTTP/1.1, without the range-specific headers.
    pub partial: OnceLock<Bytes>,
    /// Whether the response is compressed for visitors that accept a content coding.
    pub is_compressible: bool,
}

/// The parts of a request on which the rewritten URLs of a [`PreparedHead`] depend.
pub struct PreparedScope {
    /// The host, as the visitor wrote it.
    pub host: String,
    /// The port that the visitor used.
    pub port: u16,
    /// Path and query, if the response is a redirect.
    pub target: Option<String>,
}

/// The response headers of a hit, valid for one second.
pub struct TimedHeaders {
    /// The response's age, in seconds, for which these headers were built.
    pub age_s: u64,
    /// All response headers.
    pub headers: HeaderMap,
}

/// A cached response.
pub struct Entry {
    /// The key in the store: the variant's key, if there are variants.
    pub key: Key,
    /// The object's unique ID; another response under the same key has a different one.
    pub object: u64,
    /// Everything but the body.
    pub head: Head,
    /// The body.
    pub body: Body,
    /// The source of the bytes.
    pub from: Provenance,
    /// The cache tier that held the body when the entry was requested. An entry that is read from disk for one request
    /// is not shared with other requests.
    pub source: Source,
    /// Precomputed headers for hits, built on the first hit: most entries of a large tier never get one.
    pub prepared: OnceLock<ArcSwap<PreparedHead>>,
    memory_bytes: u64,
    /// The content hash of the body, computed on first use.
    content: OnceLock<Box<PieceHash>>,
    /// When the store was last notified that the entry is in use, in Unix seconds.
    touched_s: AtomicU32,
    /// Whether the entry is kept off the disk until it is requested a second time.
    pub held_back: AtomicBool,
    /// The purge generation at which the entry was last found valid; 0: not checked yet.
    pub valid_at_generation: AtomicU64,
    /// The compressed copies that this node has made.
    pub codings: Codings,
}

impl Entry {
    /// Creates an entry.
    pub fn new(key: Key, object: u64, head: Head, body: Body, from: Provenance) -> Self {
        let author = head.author.as_ref().map_or(0, |_| size_of::<Author>());
        // The memory estimate counts the headers five times: as stored, and in four precomputed forms for hits.
        let memory_bytes = 5 * head.bytes()
            + author as u64
            + match &body {
                Body::Whole(bytes) => bytes.len() as u64,
                Body::Pieces { hashes, .. } => 32 * hashes.len() as u64,
                Body::DiskBacked(_) | Body::Growing(_) => 0,
            };
        Self {
            key,
            object,
            head,
            body,
            from,
            memory_bytes,
            source: Source::Memory,
            prepared: OnceLock::new(),
            content: OnceLock::new(),
            touched_s: AtomicU32::new(0),
            held_back: AtomicBool::new(false),
            valid_at_generation: AtomicU64::new(0),
            codings: Codings::default(),
        }
    }

    /// Returns a copy of this entry with the body in another location.
    #[must_use]
    pub fn with_body(&self, body: Body) -> Self {
        let head = self.head.clone();
        let from = self.from.clone();
        Self::new(self.key, self.object, head, body, from).with_codings(self.codings.clone())
    }

    /// Replaces the entry's compressed copies.
    #[must_use]
    pub fn with_codings(mut self, codings: Codings) -> Self {
        self.memory_bytes += codings.memory_bytes();
        self.memory_bytes -= self.codings.memory_bytes();
        self.codings = codings;
        self
    }

    /// Returns a copy that can replace this entry in the memory tier.
    #[must_use]
    pub fn copied(&self) -> Self {
        let copy = self.with_body(self.body.clone());
        let is_held_back = self.held_back.load(Ordering::Relaxed);
        copy.held_back.store(is_held_back, Ordering::Relaxed);
        copy
    }

    /// Returns a copy signed by `author`.
    #[must_use]
    pub fn signed(&self, author: Arc<Author>) -> Self {
        let mut signed = self.copied();
        if signed.head.author.replace(author).is_none() {
            signed.memory_bytes += size_of::<Author>() as u64;
        }
        signed
    }

    /// Checks whether the store should be notified again that the entry is in use; true once per `TOUCH_EVERY_S`.
    pub fn is_touch_due(&self, now_ms: u64) -> bool {
        let now_s = u32::try_from(now_ms / 1000).unwrap_or(u32::MAX);
        let touched_s = self.touched_s.load(Ordering::Relaxed);
        let due = now_s.abs_diff(touched_s) >= TOUCH_EVERY_S;
        if due {
            self.touched_s.store(now_s, Ordering::Relaxed);
        }
        due
    }

    /// Returns the [fill level](GrowingBody::reach) of a body that is still arriving, which decides whether a request
    /// may wait for it without a deadlock.
    pub fn reach(&self) -> Option<u8> {
        match &self.body {
            Body::Growing(growing) => growing.reach(),
            Body::Whole(_) | Body::DiskBacked(_) | Body::Pieces { .. } => None,
        }
    }

    /// Returns the length of the whole body, if it is known.
    pub fn length(&self) -> Option<u64> {
        if let Some(part) = &self.head.part {
            return Some(part.of);
        }
        match &self.body {
            Body::Whole(bytes) => Some(bytes.len() as u64),
            Body::DiskBacked(disk_backed) => Some(disk_backed.length()),
            Body::Pieces { length, .. } => Some(*length),
            Body::Growing(_) => self.head.length,
        }
    }

    /// Returns the approximate size in memory, precomputed so that an eviction need not walk the entry.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns the manifest of a complete entry; `None` if it is growing or partial.
    pub fn manifest(&self) -> Option<Manifest> {
        if self.head.part.is_some() {
            return None;
        }
        let pieces = self.piece_hashes()?;
        Some(self.head.manifest(self.length()?, pieces))
    }

    fn piece_hashes(&self) -> Option<Vec<PieceHash>> {
        match &self.body {
            Body::Whole(bytes) => Some(piece_hashes(bytes)),
            Body::Pieces { hashes, .. } => Some(hashes.to_vec()),
            Body::DiskBacked(_) | Body::Growing(_) => None,
        }
    }

    /// Returns the [hash of the body](content_hash), using `bytes` if the body is disk-backed; `None` if the entry is
    /// growing or partial.
    pub fn content_hash(&self, bytes: Option<&Bytes>) -> Option<PieceHash> {
        if self.head.part.is_some() {
            return None;
        }
        let cached = || self.content.get().map(|hash| **hash);
        let of_bytes = |bytes: &Bytes| **self.content.get_or_init(|| content_hash_of(bytes).into());
        match (&self.body, bytes) {
            (Body::Pieces { hashes, .. }, _) => {
                Some(**self.content.get_or_init(|| content_hash(hashes).into()))
            }
            (Body::Whole(bytes), _) | (Body::DiskBacked(_), Some(bytes)) => Some(of_bytes(bytes)),
            (Body::DiskBacked(_), None) => cached(),
            (Body::Growing(_), _) => None,
        }
    }

    /// Returns the offset of the stored bytes within the whole body.
    pub fn offset(&self) -> u64 {
        self.head.part.as_ref().map_or(0, |part| part.range.start)
    }
}

/// The result of compressing an object.
#[derive(Clone)]
pub enum CompressionResult {
    /// The compressed object.
    Entry(Arc<Entry>),
    /// Compression would not make the object smaller.
    NotSmaller,
}

/// The compressed copies of an object; usually none.
#[derive(Clone, Default)]
pub struct Codings(Option<Arc<[Option<CompressionResult>; Coding::ALL.len()]>>);

impl Codings {
    /// Returns the compression result for `coding`; `None` if it is not known.
    pub fn of(&self, coding: Coding) -> Option<&CompressionResult> {
        self.0.as_ref()?[coding as usize].as_ref()
    }

    /// Returns a copy with the result for `coding` set to `result`.
    #[must_use]
    pub fn with(&self, coding: Coding, result: CompressionResult) -> Self {
        let mut all = self.0.as_deref().cloned().unwrap_or_default();
        all[coding as usize] = Some(result);
        Self(Some(Arc::new(all)))
    }

    /// Returns the approximate size in memory.
    pub fn memory_bytes(&self) -> u64 {
        let all = self.0.iter().flat_map(|all| all.iter());
        all.map(|result| match result {
            Some(CompressionResult::Entry(entry)) => entry.memory_bytes(),
            Some(CompressionResult::NotSmaller) | None => 0,
        })
        .sum()
    }
}

/// Returns the value of the `Content-Length` header.
pub fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}
