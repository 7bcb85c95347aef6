//! The prepared response headers for hits on an entry. They are built on the first hit, and rebuilt when they no longer
//! match the request.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use bytes::Bytes;
use cache::{
    coding::choice,
    deliver::{
        self, Content,
        conditional::{self, Preconditions},
        range::{self, Ranges},
    },
    entry::{Body, CompressionResult, PreparedHead, PreparedScope},
    policy::headers::FALLBACK,
};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use object::integrity::CONTENT_DIGEST;
use rule_engine::{
    forward,
    rules::{
        own_names::{self, VisitedUrl},
        response_edits::make_private,
    },
};
use runtime::forwarded::HeaderSource;

use super::{FastProxy, hit::Hit, write::write_head};

impl FastProxy {
    /// Returns the hit in the content coding that the visitor accepts, with its prepared headers. Returns `None` if the
    /// compressed copy does not exist yet.
    pub(super) fn select_coding<'a>(
        &self,
        mut hit: Hit<'a>,
        request: &impl HeaderSource,
    ) -> Option<(Hit<'a>, Guard<Arc<PreparedHead>>)> {
        let mut prepared = self.prepared(&hit);
        let has = |name: HeaderName| request.values(name.as_str()).next().is_some();
        if !prepared.is_compressible || hit.is_head || has(header::RANGE) || has(header::IF_MATCH) {
            return Some((hit, prepared));
        }
        let accepted = request.values(header::ACCEPT_ENCODING.as_str());
        let Some(coding) = choice::coding_for(accepted, hit.settings.rules.compression.codings())
        else {
            return Some((hit, prepared));
        };
        let cache = &self.services().cache;
        if let CompressionResult::Entry(compressed) = hit.entry.codings.of(coding)? {
            let compressed = compressed.clone();
            hit.body = match &compressed.body {
                Body::Pieces { .. } => None,
                _ => Some(cache.body(&compressed)?),
            };
            if compressed.is_touch_due(hit.now_ms) {
                cache.store().touch(compressed.key);
            }
            hit.entry = compressed;
            prepared = self.prepared(&hit);
        }
        Some((hit, prepared))
    }

    /// Returns the status, the prepared header bytes and the body range of a hit over HTTP/1.1. Headers that are not
    /// prepared are written to `out`.
    pub(super) fn serialize_hit(
        &self,
        hit: &Hit<'_>,
        prepared: &PreparedHead,
        method: &Method,
        headers: &HeaderMap,
        out: &mut Vec<u8>,
    ) -> Option<(StatusCode, Bytes, Range<u64>)> {
        let entry = &hit.entry;
        let stored = &hit.entry.head;
        if !forward::is_selective(headers) {
            let end = match *method {
                Method::HEAD => 0,
                _ => entry.length()?,
            };
            let head = prepared
                .head
                .get_or_init(|| serialized(stored.status, &prepared.headers));
            return Some((stored.status, head.clone(), 0..end));
        }
        match conditional::evaluate(headers, stored.status, &stored.headers) {
            Preconditions::NotModified => {
                return Some((StatusCode::NOT_MODIFIED, not_modified(hit, prepared), 0..0));
            }
            Preconditions::Proceed if *method == Method::GET && stored.status == StatusCode::OK => {
                let length = entry.length()?;
                if let Ranges::One(range) = range::requested(headers, &stored.headers, length) {
                    range::write_headers(&range, length, out);
                    return Some((StatusCode::PARTIAL_CONTENT, partial(prepared), range));
                }
            }
            Preconditions::Proceed | Preconditions::PreconditionFailed => {}
        }
        let plan = deliver::plan(method, headers, entry, hit.permit, hit.now_ms);
        let range = match plan.content {
            Content::None => 0..0,
            Content::Range(range) => range,
            Content::Multipart(_) => return None,
        };
        write_head(
            plan.head.status,
            &self.hit_headers(
                plan.head.status,
                plan.head.headers,
                hit,
                prepared.is_compressible,
            ),
            out,
        );
        Some((plan.head.status, Bytes::new(), range))
    }

    /// Returns the prepared response headers for a hit.
    fn prepared(&self, hit: &Hit<'_>) -> Guard<Arc<PreparedHead>> {
        let slot = (hit.entry.prepared).get_or_init(|| ArcSwap::new(self.prepare(hit)));
        let head = slot.load();
        if fits(&head, hit) {
            return head;
        }
        let head = self.prepare(hit);
        slot.store(head.clone());
        Guard::from_inner(head)
    }

    fn prepare(&self, hit: &Hit<'_>) -> Arc<PreparedHead> {
        let plan = deliver::plan(&Method::GET, &HeaderMap::new(), &hit.entry, hit.permit, 0);
        let stored = &hit.entry.head;
        let compression = &hit.settings.rules.compression;
        let length = hit.entry.length();
        let is_compressible =
            choice::is_compressible(compression, stored.status, &*stored.headers, length);
        let headers = self.hit_headers(plan.head.status, plan.head.headers, hit, is_compressible);
        Arc::new(PreparedHead {
            rules: hit.settings.rules.clone(),
            is_private: hit.checks.is_private,
            scope: validity_scope(hit),
            headers,
            timed: ArcSwapOption::empty(),
            head: OnceLock::new(),
            not_modified: OnceLock::new(),
            partial: OnceLock::new(),
            is_compressible,
        })
    }

    /// Turns stored headers into those of a hit, without `Age` and `Cache-Status`, which change with time.
    pub(super) fn hit_headers(
        &self,
        status: StatusCode,
        mut headers: HeaderMap,
        hit: &Hit<'_>,
        is_compressible: bool,
    ) -> HeaderMap {
        if is_compressible {
            choice::vary(&mut headers);
        }
        headers.remove(header::AGE);
        // A stored response has no trailers.
        headers.remove(header::TRAILER);
        // The scheme is part of the key, so it is the same for all hits on an entry.
        let visited = VisitedUrl {
            visitor: hit.visitor,
            target: hit.target,
            https_port: self.services().endpoints.https_port(),
        };
        (hit.context.site.edits).apply(&mut headers, visited, &self.proxy.state.via);
        apply_settings(hit, status, &mut headers);
        headers
    }
}

/// Makes the changes to the headers of a hit that depend on its path.
fn apply_settings(hit: &Hit<'_>, status: StatusCode, headers: &mut HeaderMap) {
    let is_fallback = hit.entry.head.headers.contains_key(FALLBACK);
    (hit.settings.headers).edit_response(status, is_fallback, headers);
    if hit.checks.is_private {
        make_private(headers, &hit.settings.rules.targets);
    }
}

/// Checks whether the prepared response headers in `head` are still valid for `hit`.
fn fits(head: &PreparedHead, hit: &Hit<'_>) -> bool {
    Arc::ptr_eq(&head.rules, &hit.settings.rules)
        && head.is_private == hit.checks.is_private
        && head.scope.as_deref().is_none_or(|only| {
            only.host == hit.visitor.host
                && only.port == hit.visitor.port
                && only.target.as_deref().is_none_or(|own| own == hit.target)
        })
}

/// Returns the host, port and target for which the headers of `hit` are valid, if URLs in them are rewritten per
/// request.
fn validity_scope(hit: &Hit<'_>) -> Option<Box<PreparedScope>> {
    let stored = &hit.entry.head.headers;
    let mut lines = stored.iter();
    let names_origin =
        lines.any(|(name, value)| hit.context.may_rewrite(name.as_str(), value.as_bytes()));
    names_origin.then(|| {
        Box::new(PreparedScope {
            host: hit.context.raw_host.clone(),
            port: hit.visitor.port,
            target: (stored.keys().any(own_names::redirects)).then(|| hit.target.to_owned()),
        })
    })
}

fn serialized(status: StatusCode, headers: &HeaderMap) -> Bytes {
    let mut head = Vec::new();
    write_head(status, headers, &mut head);
    head.into()
}

/// Returns the serialized headers of a 304.
fn not_modified(hit: &Hit<'_>, prepared: &PreparedHead) -> Bytes {
    let head = prepared.not_modified.get_or_init(|| {
        let mut headers = conditional::not_modified_headers(&prepared.headers);
        apply_settings(hit, StatusCode::NOT_MODIFIED, &mut headers);
        serialized(StatusCode::NOT_MODIFIED, &headers)
    });
    head.clone()
}

/// Returns the serialized headers of a single-range 206, without those that describe the range.
fn partial(prepared: &PreparedHead) -> Bytes {
    let head = prepared.partial.get_or_init(|| {
        let mut headers = prepared.headers.clone();
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(CONTENT_DIGEST);
        serialized(StatusCode::PARTIAL_CONTENT, &headers)
    });
    head.clone()
}
