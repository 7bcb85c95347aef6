//! A response whose stored pieces turn out to be damaged or gone continues with those of peers or the origin.
//!
//! A hit on the fast path keeps no request, so the edge makes an anonymous one. Each piece must match its stored hash,
//! which makes any source safe.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use cache::{
    entry::{Body, Entry, growing::BodyError},
    tiers::body_reader::{self, BodyReader, BodyStream},
};
use futures_util::{TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use object::{
    key::Key,
    manifest::{Manifest, PIECE_BYTES},
};
use serve::visitor::Visitor;
use tracing::info;

use crate::{
    fetcher::{Fetcher, from_nodes::trusted},
    fill::piece_fetch::PieceFetch,
    prefetch::Prefetcher,
    request::pieces,
};

/// The object that a visitor has requested.
#[derive(Clone, Copy)]
pub struct RequestedObject<'a> {
    /// The site's name.
    pub site: &'a str,
    /// The visitor, with the scheme and host of the request.
    pub visitor: &'a Visitor<'a>,
    /// Path and query.
    pub target: &'a str,
    /// The key of the request, whichever variant it selects.
    pub key: Key,
}

/// A range of a stored body that is being sent.
struct StoredRange {
    fetcher: Arc<Fetcher>,
    site: String,
    url: String,
    key: Key,
    entry: Arc<Entry>,
    /// The bytes that are still to be sent.
    rest: Range<u64>,
    source: BodyStream,
    is_from_upstream: bool,
}

impl RequestedObject<'_> {
    /// Makes `body`, which is `range` of `entry`, continue from upstream if a piece cannot be read.
    pub fn with_fallback(
        self,
        fetcher: &Arc<Fetcher>,
        entry: &Arc<Entry>,
        range: Range<u64>,
        body: BodyReader,
    ) -> BodyReader {
        let source = match (body, &entry.body) {
            (BodyReader::Stream(source), Body::Pieces { .. }) => source,
            (BodyReader::Stream(source), Body::Growing(_)) if range.end > PIECE_BYTES as u64 => {
                source
            }
            (body, _) => return body,
        };
        let Visitor { scheme, host, .. } = self.visitor;
        let stored = StoredRange {
            fetcher: fetcher.clone(),
            site: self.site.to_owned(),
            url: format!("{}://{host}{}", scheme.label(), self.target),
            key: self.key,
            entry: entry.clone(),
            rest: range,
            source,
            is_from_upstream: false,
        };
        BodyReader::Stream(Box::pin(stream::try_unfold(stored, StoredRange::next)))
    }
}

impl StoredRange {
    /// Returns the next bytes and the state for the following call.
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, BodyError> {
        let next = match self.source.try_next().await {
            Err(error) if !self.is_from_upstream => {
                self.source = self.fetch_rest().ok_or_else(|| error.clone())?;
                info!(key = %self.key, %error, "cannot read stored piece; fetching the rest of the response");
                self.is_from_upstream = true;
                self.source.try_next().await
            }
            next => next,
        };
        Ok(next?.map(|bytes| {
            self.rest.start += bytes.len() as u64;
            (bytes, self)
        }))
    }

    /// Returns the manifest of the body. One that was still arriving when the response began must be stored by now.
    fn manifest(&self) -> Option<Manifest> {
        let head = &self.entry.head;
        match &self.entry.body {
            Body::Growing(body) if body.is_stored() && head.part.is_none() => {
                let hashes = body.hashes()?;
                Some(head.manifest(body.length(), hashes))
            }
            _ => self.entry.manifest(),
        }
    }

    /// Starts to fetch the rest of the range. Returns `None` if the body is incomplete, or the site is gone.
    fn fetch_rest(&self) -> Option<BodyStream> {
        let manifest = self.manifest()?;
        let fetcher = self.fetcher.clone();
        let services = &fetcher.services;
        let head = &self.entry.head;
        let headers = selecting_headers(&head.selected_by);
        let mut request = Prefetcher::new(fetcher.clone())
            .anonymous_request(&self.site, &self.url, None, headers)
            .ok()?;
        request.object.key = self.key;
        let wanted = pieces::touched(&(self.rest.start..self.rest.end.min(manifest.length)));
        let offset = pieces::bytes_of(&wanted, manifest.length).start;
        let holders = services.upstream.peers.holders(self.key);
        let holders = trusted(&holders, services.cache.distrusted(), services.now()).into_owned();
        let mut fetch = PieceFetch::new(fetcher, Arc::new(request), manifest, wanted);
        fetch.request_from_holders(None, holders);
        let pieces = stream::unfold(fetch, async |mut fetch| Some((fetch.next().await?, fetch)));
        let range = self.rest.start - offset..self.rest.end - offset;
        Some(body_reader::trim(Box::pin(pieces), range))
    }
}

/// Returns request headers that select the variant that was stored with these values.
fn selecting_headers(selected_by: &[(String, Option<Vec<u8>>)]) -> HeaderMap {
    let headers = selected_by.iter().filter_map(|(name, value)| {
        let name = HeaderName::try_from(name).ok()?;
        Some((name, HeaderValue::from_bytes(value.as_ref()?).ok()?))
    });
    headers.collect()
}
