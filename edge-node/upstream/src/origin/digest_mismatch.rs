//! Responses whose body does not match their digest header (RFC 9530, [`object::integrity`]). Such a body is
//! cut off before its last bytes. The mismatch is logged, and operators can query it.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use object::{
    integrity::{Check, DigestMismatch},
    key::Key,
};
use tokio::time::Instant;
use tracing::warn;

use super::OriginError;
use crate::{events::Events, http_client::Fault, locked};

/// Maximum number of bytes hashed before yielding to other tasks.
const HASH_BATCH_BYTES_MAX: usize = 32 << 10;
/// Maximum number of objects remembered; the oldest is evicted.
const OBJECTS_MAX: usize = 1_024;
/// How long a mismatch is reported after it last occurred.
const REPORT_TTL: Duration = Duration::from_secs(600);
/// How long a site must have had no mismatch before the next one is logged.
const LOG_QUIET_PERIOD: Duration = Duration::from_secs(60);

/// Recent digest mismatches, by object key.
#[derive(Default)]
pub(super) struct DigestMismatches(Mutex<HashMap<Key, MismatchRecord>>);

struct MismatchRecord {
    site: String,
    origin: String,
    mismatch: DigestMismatch,
    at: Instant,
}

impl DigestMismatches {
    /// Describes a recent mismatch of an object at an origin, and how to fix it.
    pub(super) fn describe(&self, key: Key, origin: &str) -> Option<String> {
        let records = locked(&self.0);
        let one = records.get(&key).filter(|one| one.origin == origin)?;
        let fault = Fault::DigestMismatch;
        let ago = one.at.elapsed();
        let mismatch = one.mismatch;
        let seconds = ago.as_secs();
        let hint = fault.hint();
        (ago < REPORT_TTL).then(|| format!("{seconds} s ago it {fault} ({mismatch}): {hint}"))
    }

    /// Records a mismatch, and returns whether to log it.
    fn record(&self, from: &Source, mismatch: DigestMismatch, now: Instant) -> bool {
        let mut records = locked(&self.0);
        let should_log = records
            .values()
            .all(|one| one.site != from.site || now.duration_since(one.at) >= LOG_QUIET_PERIOD);
        if records.len() >= OBJECTS_MAX && !records.contains_key(&from.key) {
            let oldest = records.iter().min_by_key(|(_, one)| one.at);
            if let Some(oldest) = oldest.map(|(key, _)| *key) {
                records.remove(&oldest);
            }
        }
        let one = MismatchRecord {
            site: from.site.clone(),
            origin: from.origin.clone(),
            mismatch,
            at: now,
        };
        records.insert(from.key, one);
        should_log
    }
}

/// The source of a response.
pub(super) struct Source {
    pub(super) key: Key,
    pub(super) site: String,
    pub(super) origin: String,
    pub(super) path: String,
    pub(super) mismatches: Arc<DigestMismatches>,
    pub(super) events: Arc<dyn Events>,
}

impl Source {
    /// Records a digest mismatch, and returns it as an error.
    fn report_mismatch(&self, mismatch: DigestMismatch) -> OriginError {
        let fault = Fault::DigestMismatch;
        self.events.body_digest_mismatch("origin");
        if self.mismatches.record(self, mismatch, Instant::now()) {
            let Self {
                site, origin, path, ..
            } = self;
            let hint = fault.hint();
            warn!(site, origin, path, why = %fault, detail = %mismatch, mend = hint, "origin response discarded: digest mismatch");
        }
        OriginError {
            kind: fault,
            origin: self.origin.clone(),
            detail: mismatch.to_string(),
        }
    }

    /// Verifies a complete body.
    ///
    /// # Errors
    ///
    /// The body does not match its digest header.
    pub(super) fn verify(&self, mut check: Check, body: &[u8]) -> Result<(), OriginError> {
        check.add(body);
        check
            .end()
            .map_err(|mismatch| self.report_mismatch(mismatch))
    }
}

/// The result of polling a body.
type FramePoll = Poll<Option<Result<Frame<Bytes>, OriginError>>>;

/// The state of verifying a body while it streams.
pub(super) struct BodyVerifier {
    source: Source,
    /// The running check; `None` once the whole body has been verified.
    check: Option<Box<Check>>,
    /// Bytes received but not hashed yet.
    next: Bytes,
    /// The most recently hashed body bytes. They are held back until more arrive or the whole body is verified, so that
    /// a corrupt body is never delivered in full.
    held: Bytes,
    trailers: Option<HeaderMap>,
    /// Bytes hashed since the last yield.
    hashed_since_yield: usize,
}

impl BodyVerifier {
    pub(super) fn new(check: Box<Check>, source: Source) -> Self {
        Self {
            source,
            check: Some(check),
            next: Bytes::new(),
            held: Bytes::new(),
            trailers: None,
            hashed_since_yield: 0,
        }
    }

    /// Returns the number of bytes received but not released yet.
    pub(super) fn buffered_bytes(&self) -> u64 {
        (self.next.len() + self.held.len()) as u64
    }

    /// Polls `receive`, and returns the next frame that may be released.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        mut receive: impl FnMut(&mut Context<'_>) -> FramePoll,
    ) -> FramePoll {
        loop {
            let Some(check) = &mut self.check else {
                let held = mem::take(&mut self.held);
                let last = if held.is_empty() {
                    self.trailers.take().map(Frame::trailers)
                } else {
                    Some(Frame::data(held))
                };
                return Poll::Ready(last.map(Ok));
            };
            if self.hashed_since_yield >= HASH_BATCH_BYTES_MAX {
                self.hashed_since_yield = 0;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !self.next.is_empty() {
                let most = self.next.len().min(HASH_BATCH_BYTES_MAX);
                let part = self.next.split_to(most);
                check.add(&part);
                self.hashed_since_yield += part.len();
                let before = mem::replace(&mut self.held, part);
                if !before.is_empty() {
                    return Poll::Ready(Some(Ok(Frame::data(before))));
                }
                continue;
            }
            match receive(context) {
                Poll::Pending => {
                    self.hashed_since_yield = 0;
                    return Poll::Pending;
                }
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(bytes) => {
                        self.next = bytes;
                        continue;
                    }
                    Err(frame) => self.trailers = frame.into_trailers().ok(),
                },
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => {}
            }
            if let Some(Err(mismatch)) = self.check.take().map(|check| check.end()) {
                self.held = Bytes::new();
                return Poll::Ready(Some(Err(self.source.report_mismatch(mismatch))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::RecordedEvents;

    #[tokio::test(start_paused = true)]
    async fn mismatch_is_logged_per_site_and_recorded_per_object() {
        let mismatches = Arc::<DigestMismatches>::default();
        let mismatch = DigestMismatch {
            field: "Repr-Digest",
            algorithm: "sha-256",
        };
        let record = |key: u128, site: &str| {
            let source = Source {
                key: Key(key),
                site: site.to_owned(),
                origin: "https://o".to_owned(),
                path: "/".to_owned(),
                mismatches: mismatches.clone(),
                events: Arc::<RecordedEvents>::default(),
            };
            mismatches.record(&source, mismatch, Instant::now())
        };
        assert!(record(1, "a") && !record(1, "a") && !record(2, "a") && record(3, "b"));
        tokio::time::advance(LOG_QUIET_PERIOD).await;
        assert!(record(4, "a"));
        let reported = mismatches.describe(Key(1), "https://o").unwrap();
        assert!(reported.starts_with("60 s ago it sends"), "{reported}");
        assert!(
            reported.contains("(sha-256 in Repr-Digest): "),
            "{reported}"
        );
        assert_eq!(mismatches.describe(Key(1), "https://other"), None);
        tokio::time::advance(Duration::from_secs(1)).await;
        for key in 10..10 + OBJECTS_MAX as u128 {
            record(key, "a");
        }
        assert_eq!(mismatches.describe(Key(4), "https://o"), None);
        tokio::time::advance(REPORT_TTL).await;
        assert_eq!(mismatches.describe(Key(10), "https://o"), None);
    }
}
