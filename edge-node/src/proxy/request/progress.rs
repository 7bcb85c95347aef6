//! The state that a request accumulates while it is processed.

use std::sync::{
    Mutex, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use cache::deliver::cache_status::Fwd;
use cluster::purge::Position;
use http::{HeaderMap, Response};
use runtime::sync::locked;
use tokio::{sync::oneshot, time::Instant};
use upstream::origin::{OriginBody, fast_path::StartedExchange};

use super::{audit_item::AuditItem, validity::Validators};
use crate::{proxy::guard::Refusal, telemetry::records::identity::Identity};

/// The state that a request accumulates while it is processed.
#[derive(Default)]
pub(in crate::proxy) struct RequestProgress {
    /// The slice that was fetched early to compare versions. Its bytes do not count as a cache hit.
    pub fetched_slice: OnceLock<u32>,
    /// The origin exchange that the fast path started before falling back, and the purge log position at that time.
    pub(in crate::proxy) fast_path_exchange: Mutex<Option<(StartedExchange, Position)>>,
    /// The deadline for the fill's response, set when shields are first queried.
    pub(in crate::proxy) deadline: OnceLock<Instant>,
    /// Whether a shield reported that the response is not shareable. The origin then gets its full timeout.
    pub(in crate::proxy) is_unshareable: AtomicBool,
    /// Whether the response to the next origin request will probably not be stored, so that it may come over a link.
    pub(in crate::proxy) is_likely_private: AtomicBool,
    /// Whether the lookup found a response that is only for guests, or for another spelling of the URL.
    pub(in crate::proxy) is_other_audience: AtomicBool,
    /// Whether the origin has responded to this very request with a response that is stored.
    pub(in crate::proxy) has_reached_origin: AtomicBool,
    /// The response headers that are not stored, such as `Set-Cookie` (RFC 9111 §3.1). Set if the origin responded to
    /// this very request and the response is stored.
    pub(super) own_headers: Mutex<Option<Box<HeaderMap>>>,
    /// The origin's error response, kept while holders are tried, and the channel that delivers it if they fail too.
    pub(in crate::proxy) error_page: Mutex<Option<Box<ErrorPage>>>,
    /// The reason why the request was sent upstream, for `fwd` in `Cache-Status`; unset until then.
    pub(in crate::proxy) forwarded: OnceLock<Fwd>,
    /// Why an access rule has refused the request.
    pub(in crate::proxy) refusal: OnceLock<Refusal>,
    /// Whether the request has been counted for the limits on misses.
    pub(in crate::proxy) is_counted_miss: AtomicBool,
    /// The request ID and trace context, created on first use.
    pub(in crate::proxy) identity: OnceLock<Identity>,
    /// The validators of the stored version that a recent purge invalidated. The inner `None` means that it had none.
    pub(in crate::proxy) purged: OnceLock<Option<Validators>>,
    /// Peers' copies of the object that were rejected because too few nodes had fetched them.
    pub(in crate::proxy) rejected_copies: Mutex<Vec<AuditItem>>,
}

impl RequestProgress {
    /// Records that the origin has responded to this very request, with the headers that only this request gets.
    pub(in crate::proxy) fn set_own_headers(&self, headers: HeaderMap) {
        self.has_reached_origin.store(true, Ordering::Relaxed);
        *locked(&self.own_headers) = Some(Box::new(headers));
    }

    /// Takes the headers that were [recorded](Self::set_own_headers).
    pub(in crate::proxy) fn take_own_headers(&self) -> Option<Box<HeaderMap>> {
        locked(&self.own_headers).take()
    }
}

/// The channel that delivers an unshareable response to the request that leads the fill.
pub(in crate::proxy) type LeaderSender = oneshot::Sender<Response<OriginBody>>;

/// An origin's error response, and the channel to the request that it is for.
pub(in crate::proxy) type ErrorPage = (Response<OriginBody>, LeaderSender);
