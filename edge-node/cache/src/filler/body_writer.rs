//! Writing a shared response as its body arrives: piece by piece to its readers, to memory and to disk.

use std::{mem, sync::Arc};

use bytes::Bytes;
use http::HeaderMap;
use membership::node::NodeId;
use object::{
    integrity::{Check, DigestMismatch},
    manifest::{PIECE_BYTES, PieceHash, author::Author},
};
use runtime::task::spawn_blocking;
use tokio::{
    sync::Semaphore,
    time::{Duration, Instant, sleep_until, timeout},
};

use super::{Filler, pace::Pace, stored_body, whole::storable};
use crate::{
    entry::{
        Body, Entry, Head, Provenance,
        growing::{BodyError, GrowingBody, UNWRITTEN_PIECES_MAX, WINDOW_PIECES, Window},
        meta::Meta,
    },
    memory::Item,
    sharing::Admitted,
    store::{IN_DIGEST, Store, new_object_id},
    tiers::fill::FillOutcome,
};

/// Maximum bytes that are checked against a digest inline; more go to a blocking thread.
const CHECK_INLINE_MAX: usize = 32 << 10;
/// How long a body that is not stored waits for its first reader.
const FIRST_READER_TIMEOUT: Duration = Duration::from_secs(5);

/// A shared response whose body is being written. Dropping it before [`BodyWriter::commit`] ends the body early for all
/// readers, and stores nothing.
pub struct BodyWriter {
    filler: Filler,
    entry: Arc<Entry>,
    growing: Arc<GrowingBody>,
    hashes: Vec<PieceHash>,
    /// The disk that has the pieces, once there are any.
    disk: Option<Store>,
    unwritten: Arc<Semaphore>,
    storing: bool,
    stored_bytes_max: u64,
    pace: Option<Pace>,
    /// Set once the last piece is closed; holds the body if that is its only piece.
    closed: Option<SinglePiece>,
    /// The check of the body against the digests in its headers.
    check: Option<Box<Check>>,
    /// The node that fetched the body, and its author, if they differ from those in the head.
    authorship: Option<(NodeId, Option<Arc<Author>>)>,
}

/// The bytes of a body that has at most one piece; `None` if it has more.
type SinglePiece = Option<Bytes>;

impl Filler {
    /// Shares the response: all waiters read its body from now on. If `head` has `Vary`, the entry is stored under its
    /// variant's key.
    pub fn share(mut self, head: Admitted<Head>, from: Provenance) -> BodyWriter {
        let head = head.into_inner();
        let growing = GrowingBody::new(self.body_reach);
        let object = new_object_id();
        let key = self.storage_key(&head);
        let body = Body::Growing(growing.clone());
        let entry = Arc::new(Entry::new(key, object, head, body, from));
        if key != self.claimed {
            let mut fills = self.cache.fills();
            if self.is_current() {
                fills.entry(key).or_insert_with(|| self.fill.clone());
            }
            drop(fills);
            self.variant = Some(key);
        }
        self.conclude(FillOutcome::Shared(entry.clone()));
        BodyWriter {
            pace: Pace::of(&entry.head.headers, Instant::now()),
            filler: self,
            entry,
            growing,
            hashes: Vec::new(),
            disk: None,
            unwritten: Arc::new(Semaphore::new(UNWRITTEN_PIECES_MAX)),
            storing: true,
            stored_bytes_max: u64::MAX,
            closed: None,
            check: None,
            authorship: None,
        }
    }
}

impl BodyWriter {
    /// Returns the growing entry.
    pub fn entry(&self) -> &Arc<Entry> {
        &self.entry
    }

    /// Limits the size of the stored body. A larger one continues only while it has readers.
    pub fn store_at_most(&mut self, bytes: u64) {
        self.stored_bytes_max = bytes;
    }

    /// Appends `bytes`. Waits when the disk is behind, or, for a body that is not stored, when the slowest reader is. A
    /// film also keeps its [`Pace`].
    ///
    /// # Errors
    ///
    /// The body is longer than its declared length, or it cannot be stored and has no readers left.
    pub async fn write(&mut self, mut bytes: Bytes) -> Result<(), BodyError> {
        let length = self.length() + bytes.len() as u64;
        if self
            .entry
            .head
            .length
            .is_some_and(|declared| declared < length)
        {
            let error = "the body is longer than its declared length".to_owned();
            return Err(BodyError::other(error));
        }
        while !bytes.is_empty() {
            let part = bytes.split_to(self.growing.piece_space().min(bytes.len()));
            self.growing.push(part);
            if self.growing.piece_space() == 0 {
                self.finish_piece().await?;
                self.keep_pace().await;
            }
        }
        Ok(())
    }

    async fn keep_pace(&mut self) {
        let now = Instant::now();
        let next = (self.pace.as_mut()).map(|pace| pace.after_piece(self.growing.lead(), now));
        if let Some(next) = next.filter(|next| *next > now) {
            sleep_until(next).await;
        }
    }

    /// Sets the trailers; see [`GrowingBody::set_trailers`].
    pub fn set_trailers(&self, trailers: HeaderMap) {
        self.growing.set_trailers(trailers);
    }

    /// Adds a whole piece with a verified hash, in any order. Peers can have it at once; readers see it when all pieces
    /// before it are there. Waits like [`BodyWriter::write`].
    ///
    /// # Errors
    ///
    /// Like [`BodyWriter::write`].
    pub async fn put(
        &mut self,
        index: u32,
        bytes: Bytes,
        hash: PieceHash,
    ) -> Result<(), BodyError> {
        self.growing.put_out_of_order(index, bytes, hash);
        while let Some((index, bytes, hash)) = self.growing.finish_out_of_order() {
            self.store_piece(index, bytes, hash).await?;
        }
        Ok(())
    }

    /// Sets the fill level of the rest of the body, which decides which requests may wait for it; see
    /// [`GrowingBody::set_reach`].
    pub fn set_reach(&self, reach: u8) {
        self.growing.set_reach(reach);
    }

    /// Adds `bytes` to the body bytes received from peers, even if the entry's main source is the shield or the origin.
    pub fn count_peer_bytes(&self, bytes: u64) {
        self.growing.count_peer_bytes(bytes);
    }

    /// Returns the number of bytes received so far.
    pub fn length(&self) -> u64 {
        self.growing.length()
    }

    /// Withholds the last byte from readers until the body is [committed](Self::commit), for example because it may
    /// still fail verification. Call before the first byte. A body of unknown length always ends only with the commit.
    pub fn withhold_end(&self) {
        if let Some(length) = self.entry.head.length {
            self.growing.withhold_end(length);
        }
    }

    /// Starts checking the body against the digests in its headers, if there are any. Call before the first byte.
    pub fn start_digest_check(&mut self) {
        self.check = Check::of(&self.entry.head.headers);
        if self.check.is_some() {
            self.withhold_end();
        }
    }

    /// Finishes the [digest check](Self::start_digest_check), after the whole body has arrived.
    ///
    /// # Errors
    ///
    /// The body does not match the digests in its headers.
    pub async fn finish_digest_check(&mut self) -> Result<(), DigestMismatch> {
        if self.check.is_some() {
            self.add_to_check(self.growing.tail()).await;
        }
        self.check.take().map_or(Ok(()), |check| check.end())
    }

    /// Returns the hashes of the complete pieces received so far, in order.
    pub fn hashes(&self) -> &[PieceHash] {
        &self.hashes
    }

    async fn add_to_check(&mut self, chunks: Vec<Bytes>) {
        if let Some(check) = self.check.take() {
            self.check = update_check(check, chunks).await;
        }
    }

    /// Closes the last piece and returns the hashes of all pieces. Nothing can be written after this.
    pub async fn pieces(&mut self) -> Vec<PieceHash> {
        self.close().await;
        self.hashes.clone()
    }

    /// Records that `by`, not the edge named in the head, fetched some or all of the body from the origin. `author`, if
    /// any, is responsible for the whole body.
    pub fn set_authorship(&mut self, by: NodeId, author: Option<Arc<Author>>) {
        self.growing.set_author(author.clone());
        self.authorship = Some((by, author));
    }

    async fn finish_piece(&mut self) -> Result<(), BodyError> {
        let Some((index, bytes)) = self.growing.finish_piece() else {
            return Ok(());
        };
        let hash = self.filler.cache.hash(bytes.clone()).await;
        self.growing.add_hash(hash);
        self.store_piece(index, bytes, hash).await
    }

    async fn store_piece(
        &mut self,
        index: u32,
        bytes: Bytes,
        hash: PieceHash,
    ) -> Result<(), BodyError> {
        self.hashes.push(hash);
        if self.check.is_some() {
            self.add_to_check(vec![bytes.clone()]).await;
        }
        let cache = self.filler.cache.clone();
        let store = self.disk();
        let bytes_max = cache.object_bytes_max().min(store.object_bytes_max());
        if self.storing && self.growing.length() > bytes_max.min(self.stored_bytes_max) {
            self.stop_storing();
        }
        if !self.storing {
            let _ = timeout(FIRST_READER_TIMEOUT, self.growing.wait_for_first_reader()).await;
            // Readers finish the last piece only after the body has ended.
            let is_last =
                bytes.len() < PIECE_BYTES || self.entry.head.length == Some(self.length());
            return if is_last || self.growing.wait_for_window().await {
                Ok(())
            } else {
                Err(BodyError::Abandoned)
            };
        }
        let growing = self.growing.clone();
        // A failed write closes this semaphore, and so does a stalled disk.
        let slot = self.unwritten.clone().acquire_owned();
        let slot = store.wait_for_readers(slot).await;
        let Some(slot) = slot.filter(|_| !self.unwritten.is_closed()) else {
            self.unwritten.close();
            self.stop_storing();
            return Ok(());
        };
        let object = self.entry.object;
        let unwritten = self.unwritten.clone();
        let memory = &cache.shared.memory;
        memory.insert_piece(object, index, bytes.clone());
        let reservation = cache.budget().fills.reserve(bytes.len() as u64);
        let has_memory = reservation.is_some();
        let disk = store.clone();
        runtime::spawn(async move {
            let _held = (slot, reservation);
            match store.append_piece(object, index, bytes).await {
                // The write finished too late: the body is no longer being stored.
                Ok(_) if unwritten.is_closed() => store.forget_pieces(object),
                Ok(piece) => growing.mark_stored(index, piece, hash),
                Err(error) => {
                    cache.store_failed(&error);
                    unwritten.close();
                }
            }
        });
        // Without memory of its own, this piece must be on disk before the next one begins.
        if !has_memory && disk.wait_for_readers(self.all_written()).await != Some(true) {
            self.unwritten.close();
            self.stop_storing();
        }
        Ok(())
    }

    /// Waits until all finished pieces are on disk. Returns false after a failed write.
    async fn all_written(&self) -> bool {
        let slots = u32::try_from(UNWRITTEN_PIECES_MAX).expect("a small constant");
        self.unwritten.acquire_many(slots).await.is_ok()
    }

    /// Returns the disk for the body. It is chosen once, so that all pieces are on one.
    fn disk(&mut self) -> Store {
        let disks = &self.filler.cache.shared.store;
        let entry = &self.entry;
        let choose = || {
            disks
                .target(entry.key, entry.head.length.unwrap_or(0))
                .clone()
        };
        self.disk.get_or_insert_with(choose).clone()
    }

    /// Gives the body only to the readers that it has.
    pub fn stop_storing(&mut self) {
        self.storing = false;
        let further_bytes = (WINDOW_PIECES - 1) * PIECE_BYTES;
        let further = (self.filler.cache.budget().fills).reserve(further_bytes as u64);
        self.growing.stop_storing(Window {
            pieces: if further.is_some() { WINDOW_PIECES } else { 1 },
            _memory: Box::new((self.filler.memory.take(), further)),
        });
        // A new request could no longer read the start of this body, so it must not join the fill.
        self.filler.release();
    }

    /// Ends the complete body, and stores it if it passes the digest check and the fill was not cancelled.
    pub async fn commit(mut self) {
        if let Err(contradiction) = self.finish_digest_check().await {
            return self.fail(BodyError::other(contradiction));
        }
        let bytes = self.close().await;
        if bytes.is_none() {
            self.finish_pieces().await;
        }
        let Some((entry, meta)) = self.complete(bytes.as_ref()) else {
            self.growing.end(Ok(()));
            self.forget_pieces();
            return;
        };
        let memory = &self.filler.cache.shared.memory;
        match bytes {
            Some(bytes) if memory.accepts(&entry.body) && entry.key == self.filler.primary => {
                let kept = self.filler.store_whole(entry, meta, bytes).await;
                // End the body only now, so that a client that has received all of it gets a hit on its next request.
                self.growing.end(Ok(()));
                self.filler.finish(kept).await;
            }
            _ => self.store(entry, meta).await,
        }
    }

    /// Writes `bytes`, which are all of the body, and commits it.
    pub async fn commit_with(mut self, bytes: Bytes) {
        match self.write(bytes).await {
            Ok(()) => self.commit().await,
            Err(error) => self.fail(error),
        }
    }

    /// Finishes the body's last piece. Returns the body's bytes if it has only one piece.
    async fn close(&mut self) -> SinglePiece {
        if let Some(closed) = &self.closed {
            return closed.clone();
        }
        // A body of one piece goes into one record together with its head.
        let is_single = self.growing.length() <= PIECE_BYTES as u64 && self.hashes.is_empty();
        let single = if is_single {
            Some(self.finish_single().await)
        } else {
            if self.finish_piece().await.is_err() {
                self.storing = false;
            }
            None
        };
        self.closed.insert(single).clone()
    }

    /// Closes the only piece of the body.
    async fn finish_single(&mut self) -> Bytes {
        let Some((_, bytes)) = self.growing.finish_piece() else {
            return Bytes::new();
        };
        let hash = self.filler.cache.hash(bytes.clone()).await;
        self.growing.add_hash(hash);
        self.hashes.push(hash);
        bytes
    }

    /// Ends the body, and waits until all of it is on disk.
    async fn finish_pieces(&mut self) {
        self.growing.end(Ok(()));
        self.storing = self.storing && self.all_written().await;
    }

    /// Builds the entry with its complete body (`bytes`, or else its pieces) and its meta block; `None` if it is not to
    /// be stored.
    fn complete(&mut self, bytes: Option<&Bytes>) -> Option<(Arc<Entry>, Bytes)> {
        if !self.storing || !self.filler.is_current() {
            return None;
        }
        let length = self.growing.length();
        let mut head = self.entry.head.clone();
        head.length = Some(length);
        if let Some((by, author)) = self.authorship.take() {
            head.fetched_by = by;
            head.author = author;
        }
        let hashes = mem::take(&mut self.hashes);
        let meta = storable(Meta::encode_object(&head, length, &hashes))?;
        let body = match bytes {
            Some(bytes) => Body::Whole(bytes.clone()),
            None => Body::Pieces {
                hashes: hashes.into(),
                length,
            },
        };
        let key = self.entry.key;
        let object = self.entry.object;
        let from = self.entry.from.clone();
        Some((Arc::new(Entry::new(key, object, head, body, from)), meta))
    }

    /// Writes `entry`, which is a variant, large or in pieces, to disk, and waits for that.
    async fn store(&mut self, entry: Arc<Entry>, meta: Bytes) {
        let cache = self.filler.cache.clone();
        let memory = &cache.shared.memory;
        let store = self.disk();
        let key = entry.key;
        let primary = self.filler.primary;
        let is_whole = matches!(entry.body, Body::Whole(_));
        let fits = memory.accepts(&entry.body);
        if is_whole && fits {
            self.filler
                .insert_if_current(key, Item::Entry(entry.clone()));
        }
        self.growing.end(Ok(()));
        let flags = if key == primary { IN_DIGEST } else { 0 };
        let Some(body) = stored_body(&entry.body) else {
            return;
        };
        let mut written = store
            .append_object(key, entry.object, flags, meta, body)
            .await;
        if written.is_ok() && key != primary {
            written = self.filler.store_marker().await;
        }
        // An object that was invalidated while it was written must not come back.
        if !self.filler.is_current() {
            return cache.forget(key).await;
        }
        if let Err(error) = written {
            self.forget_pieces();
            return cache.store_failed(&error);
        }
        if !is_whole && self.filler.is_newest() {
            self.filler
                .insert_if_current(key, Item::Entry(entry.clone()));
        } else if is_whole && !fits {
            memory.remove(key);
        }
        cache.digest().list(primary, &entry.head);
    }

    /// Ends the body with `error` for all readers, and discards its pieces.
    pub fn fail(self, error: BodyError) {
        // A reader that retries after the error must not join this fill again.
        self.filler.release();
        self.growing.end(Err(error));
        self.forget_pieces();
    }

    fn forget_pieces(&self) {
        let count = self.growing.length().div_ceil(PIECE_BYTES as u64);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let cache = &self.filler.cache;
        cache.forget_pieces(self.entry.object, count);
    }
}

impl Drop for BodyWriter {
    fn drop(&mut self) {
        // Has no effect if the body has already ended.
        self.growing.end(Err(BodyError::Abandoned));
    }
}

/// Adds the next bytes of a body to a `check`. Returns `None` if the process is shutting down.
pub async fn update_check(mut check: Box<Check>, chunks: Vec<Bytes>) -> Option<Box<Check>> {
    let bytes: usize = chunks.iter().map(Bytes::len).sum();
    let add = move || {
        chunks.iter().for_each(|chunk| check.add(chunk));
        check
    };
    if bytes <= CHECK_INLINE_MAX {
        Some(add())
    } else {
        spawn_blocking(add).await.ok()
    }
}
