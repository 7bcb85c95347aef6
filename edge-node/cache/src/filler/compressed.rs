//! Compressed copies of an object, made by an edge. A compressed body is an object of its own, keyed by the hash of the
//! uncompressed body ([`key::compressed_key`]). So it is stored on disk, listed in digests and fetched from peers like
//! any object, stays valid as long as the content does, and survives a restart. The entry in memory points to its
//! compressed copies, whose headers are ready to send.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use membership::node::NodeId;
use object::manifest::PieceHash;
use purge::Position;
use site::compression::Coding;

use crate::{
    entry::{Codings, CompressionResult, Entry, Head},
    key,
    policy::{RequestFacts, Rules},
    sharing::{Admitted, admit},
    tiers::Cache,
};

impl Cache {
    /// Returns the compressed copy of the body with hash `content`, if it is stored on this node.
    pub async fn compressed_copy(&self, content: &PieceHash, coding: Coding) -> Option<Arc<Entry>> {
        let key = key::compressed_key(content, coding);
        self.stored(key, &HeaderMap::new()).await
    }

    /// Attaches the compression result `copy` to `entry`, for as long as the entry stays in memory.
    pub fn attach_coding(&self, entry: &Entry, coding: Coding, copy: CompressionResult) {
        self.replace(entry, |current| {
            let is_same = current.head.requested_ms == entry.head.requested_ms;
            is_same.then(|| {
                current
                    .copied()
                    .with_codings(current.codings.with(coding, copy))
            })
        });
    }

    /// Detaches the compressed copies from `entry`, so that requests no longer find them.
    pub fn detach_codings(&self, entry: &Entry) {
        self.replace(entry, |current| {
            let has_any = current.codings.memory_bytes() > 0;
            has_any.then(|| current.copied().with_codings(Codings::default()))
        });
    }
}

/// Returns the head that is stored with a compressed body. The head is independent of any URL: key, freshness and
/// purges are those of the uncompressed entry.
pub fn head(coding: Coding, me: &NodeId, now_ms: u64) -> Admitted<Head> {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        (header::CONTENT_ENCODING, coding.label()),
        (header::CACHE_CONTROL, "max-age=31536000, immutable"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    let request = RequestFacts::of(&Method::GET, &HeaderMap::new());
    let admitted = admit(
        &request,
        StatusCode::OK,
        &headers,
        &Rules::default(),
        now_ms,
    );
    let admitted = admitted.expect("the headers have a lifetime");
    admitted.map(|freshness| Head {
        status: StatusCode::OK,
        freshness,
        headers: headers.into(),
        requested_ms: now_ms,
        selected_by: Vec::new(),
        length: None,
        part: None,
        fetched_by: me.clone(),
        fetched_at: now_ms,
        as_of: Position::default(),
        author: None,
    })
}

/// Checks whether a peer's object has the `Content-Encoding` of a compressed copy in `coding`.
pub fn has_coding(headers: &HeaderMap, coding: Coding) -> bool {
    let encoding = headers.get(header::CONTENT_ENCODING);
    encoding.is_some_and(|encoding| encoding == coding.label())
}
