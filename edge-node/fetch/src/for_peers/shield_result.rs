//! The response that a shield forwards to another node: a shared object, the origin's response to that node's request, or
//! a refusal with a reason. Slices for visitors are looked up in the same way.

use std::sync::Arc;

use cache::{FillRole, deliver::cache_status::Fwd, entry::Entry, policy::media::MediaFile};
use http::{Method, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use runtime::request_error::{Kind, ServeError};
use sites::forward;
use state::metrics;
use upstream::{
    http_client,
    origin::OriginBody,
    shield::{
        protocol::{BLOCK_BYTES, ConditionsSent, OriginFailure, OriginFault, Refusal},
        route::may_join,
    },
};

use crate::{
    fill::{Fetcher, origin::mark_if_conditions_ignored, origin_request::origin_error},
    lookup::{DeliveryInfo, FetchResult, LookupResult, ROUNDS_MAX},
    request::SiteRequest,
};

/// Maximum size of an origin error page that is forwarded. For a larger one, the requester contacts the origin itself.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// The result of a fill request from another node.
pub(crate) enum ShieldResult {
    /// An entry, and how this node obtained it.
    Entry(Arc<Entry>, DeliveryInfo),
    /// A stale object that may be served because the origin failed. If the requester has the same one, it gets the
    /// refusal and serves its own.
    StaleOnError(Arc<Entry>, DeliveryInfo, Refusal),
    /// The origin's response to a forwarded request, which is not stored.
    Private(Box<Response<OriginBody>>),
    /// A refusal, with its reason.
    Refused(Refusal),
}

impl Fetcher {
    /// Looks up the object for another node's request or for a slice, and fetches it if necessary.
    pub(crate) async fn find_as_shield(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
    ) -> ShieldResult {
        request.check_purge_state().await;
        if forward::is_loop(&request.head.headers, &self.services.me) {
            return ShieldResult::Refused(Refusal::Pass);
        }
        if request.object.slice.is_some()
            && let Some((slice, delivery)) = Box::pin(self.slice_from_whole(request)).await
        {
            return ShieldResult::Entry(slice, delivery);
        }
        let in_slices = || {
            request.requester.forwarder.is_some()
                && (self.prefers_slices(request) || self.needs_confirmation(request))
        };
        for _ in 0..ROUNDS_MAX {
            let (role, stored, fwd) = match self.look_up(request, in_slices).await {
                LookupResult::Fresh(entry, _) if !may_wait_for(request, &entry) => {
                    return ShieldResult::Refused(Refusal::Crossed);
                }
                LookupResult::Fresh(entry, permit) => {
                    return ShieldResult::Entry(
                        entry,
                        DeliveryInfo::hit(permit, metrics::Outcome::Hit),
                    );
                }
                // A stale object that may still be served here is too old for another node to store.
                LookupResult::Stale(stale) => (stale.role, Some(stale.entry), stale.fwd),
                LookupResult::Missing {
                    role: FillRole::Fill(filler),
                    ..
                } if self.is_slicing_disabled(request) => {
                    filler.not_shared(false);
                    return ShieldResult::Refused(Refusal::Pass);
                }
                LookupResult::Missing { role, fwd } => (role, None, fwd),
                LookupResult::Retry => continue,
                LookupResult::Pass(_) | LookupResult::Unavailable | LookupResult::MissingSlices => {
                    return ShieldResult::Refused(Refusal::Pass);
                }
            };
            if let Some(found) = self.fill_as_shield(request, role, stored, fwd).await {
                return found;
            }
        }
        ShieldResult::Refused(Refusal::Pass)
    }

    /// Checks whether the origin may get the request for `file`, which no visitor has made.
    pub(crate) fn may_prefetch(&self, file: &SiteRequest) -> bool {
        file.site().prefetches() && !self.paused_folders.has(file)
    }

    /// Returns what was `found` for a prefetch, if it can serve the visitor's own request from the cache.
    pub(crate) fn keep_prefetched(
        &self,
        request: &SiteRequest,
        found: ShieldResult,
    ) -> Option<(Arc<Entry>, DeliveryInfo)> {
        let status = match found {
            ShieldResult::Entry(entry, delivery) if entry.head.freshness.is_shareable() => {
                return Some((entry, delivery));
            }
            ShieldResult::Entry(entry, _) => entry.head.status,
            ShieldResult::Private(response) => response.status(),
            ShieldResult::StaleOnError(..) | ShieldResult::Refused(_) => return None,
        };
        // Neither an error nor a playlist says anything about the files beside it.
        if status < StatusCode::BAD_REQUEST
            && MediaFile::of(request.target()) != Some(MediaFile::Playlist)
        {
            self.paused_folders.pause(request);
        }
        None
    }

    /// Sends a distant node's request to the origin although its response cannot be shared, because a refusal would cost
    /// that node another round trip. The request is refused after all if the origin's slots are in demand.
    pub(super) async fn pass_as_relay(&self, request: &SiteRequest) -> ShieldResult {
        let upstream = &self.services.upstream;
        let site = request.site();
        let requester = &request.requester;
        let is_relayed = requester.forwarder.is_some()
            && request.object.slice.is_none()
            && !forward::is_loop(&request.head.headers, &self.services.me)
            && (requester.node.as_ref())
                .is_some_and(|node| upstream.shields.relays_for(site, node));
        let Some(slot) = is_relayed
            .then(|| upstream.origins.acquire_spare_slot(site))
            .flatten()
        else {
            return ShieldResult::Refused(Refusal::Pass);
        };
        let mut headers = request.head.headers.clone();
        self.add_hop(request, &mut headers);
        let to_origin = request.to_origin(Method::GET, headers, http_client::empty());
        match self.send_by_fastest_route(request, to_origin, slot).await {
            Ok(mut response) => {
                self.mark(request, &mut response).await;
                // The requester removes the conditions if it knows the URL as cacheable, and must then evaluate them.
                if forward::is_conditional(&request.head.headers) {
                    response.extensions_mut().insert(ConditionsSent);
                }
                ShieldResult::Private(Box::new(response))
            }
            Err(error) => ShieldResult::Refused(refusal_of(request, &origin_error(error))),
        }
    }

    /// Revalidates a large `entry`, which may still be arriving, with the headers of another node's visitor. Returns `None`
    /// if that node must send the request itself.
    async fn revalidate_for_node(
        &self,
        request: &SiteRequest,
        entry: Arc<Entry>,
        fwd: Fwd,
    ) -> Option<ShieldResult> {
        let is_worth_it = request.requester.forwarder.is_some()
            && entry.length()? > BLOCK_BYTES as u64
            && request.object.slice.is_none()
            && !request.is_far_ahead(&entry);
        let stored = &entry.head.headers;
        let headers = self
            .conditional_headers(request, stored)
            .filter(|_| is_worth_it)?;
        let mut response = match self
            .request_origin(None, request, Method::GET, headers)
            .await
        {
            Ok((response, _)) => response,
            Err(error) => return Some(ShieldResult::Refused(refusal_of(request, &error))),
        };
        if response.status() != StatusCode::NOT_MODIFIED {
            mark_if_conditions_ignored(stored, &mut response);
            return Some(ShieldResult::Private(Box::new(response)));
        }
        let delivery =
            DeliveryInfo::not_modified(request, &entry, response.into_parts().0.headers, fwd)?;
        Some(ShieldResult::Entry(
            entry,
            DeliveryInfo {
                leads: true,
                ..delivery
            },
        ))
    }

    /// Starts a fill or joins the running one. Returns `None` if the lookup must be repeated.
    async fn fill_as_shield(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        mut role: FillRole,
        stored: Option<Arc<Entry>>,
        fwd: Fwd,
    ) -> Option<ShieldResult> {
        if let FillRole::Follow(waiter) = &mut role
            && let Some(reach) = waiter.reach().await
            && !may_join(request.requester.level, reach)
        {
            return Some(ShieldResult::Refused(Refusal::Crossed));
        }
        let result = self.fill_or_join(request, role, stored, fwd).await;
        self.shield_result(request, result, fwd).await
    }

    /// Converts the outcome of a fill into the response to forward. Returns `None` if the lookup must be repeated.
    async fn shield_result(
        &self,
        request: &SiteRequest,
        result: FetchResult,
        fwd: Fwd,
    ) -> Option<ShieldResult> {
        let refusal = match result {
            FetchResult::Entry(entry, delivery)
                if !delivery.leads && !may_wait_for(request, &entry) =>
            {
                Refusal::Crossed
            }
            FetchResult::NeedsValidation(entry) if !may_wait_for(request, &entry) => {
                Refusal::Crossed
            }
            FetchResult::Entry(entry, delivery) => {
                return Some(ShieldResult::Entry(entry, delivery));
            }
            FetchResult::Retry => return None,
            FetchResult::Private(Some(response))
                if request.requester.forwarder.is_some() && request.object.slice.is_none() =>
            {
                return Some(ShieldResult::Private(response));
            }
            FetchResult::Private(Some(origin_response)) => {
                error_of(*origin_response).await.unwrap_or(Refusal::Pass)
            }
            FetchResult::NeedsValidation(entry) => {
                match Box::pin(self.revalidate_for_node(request, entry, fwd)).await {
                    Some(result) => return Some(result),
                    None => Refusal::Pass,
                }
            }
            FetchResult::Private(None) => Refusal::Pass,
            FetchResult::StaleOnError(entry, permit, error) => {
                let delivery = DeliveryInfo::stale_on_error(permit, &error, fwd);
                return Some(ShieldResult::StaleOnError(
                    entry,
                    delivery,
                    refusal_of(request, &error),
                ));
            }
            FetchResult::Failed(_) if self.admission.is_shutting_down() => Refusal::Unknown,
            FetchResult::Failed(error) => refusal_of(request, &error),
        };
        Some(ShieldResult::Refused(refusal))
    }
}

/// Checks whether the request may wait for this body without a deadlock: the body is complete, or none of its sources
/// can be waiting for the requester.
fn may_wait_for(request: &SiteRequest, entry: &Entry) -> bool {
    entry
        .reach()
        .is_none_or(|reach| may_join(request.requester.level, reach))
}

/// Maps a local error to the refusal that the requesting node gets.
pub(super) fn refusal_of(request: &SiteRequest, error: &ServeError) -> Refusal {
    let fault = match error.kind {
        Kind::Unreachable | Kind::PrivateOrigin | Kind::NoConnector => OriginFault::Unreachable,
        Kind::BadResponse | Kind::ResponseTooLarge | Kind::ResponseLength => OriginFault::BadAnswer,
        Kind::Timeout => OriginFault::Timeout,
        Kind::Blocked => return Refusal::TakenDown,
        Kind::OriginOverloaded if request.client.claim.is_some() => {
            return Refusal::OriginOverloaded;
        }
        Kind::OriginBusy | Kind::OriginOverloaded => return Refusal::OriginBusy,
        Kind::Overloaded => return Refusal::Busy,
        // Any other error is local to this node, so the requester may succeed with another node.
        _ => return Refusal::Unknown,
    };
    let cause = error.cause().cloned();
    Refusal::OriginFailed(OriginFailure::new(fault, error.detail.clone(), cause))
}

/// Returns the origin's error page for a slice or an anonymous request, if the response is one.
async fn error_of(response: Response<OriginBody>) -> Option<Refusal> {
    let (head, body) = response.into_parts();
    if !head.status.is_server_error() || head.headers.contains_key(header::SET_COOKIE) {
        return None;
    }
    let body = Limited::new(body, ERROR_BYTES_MAX).collect().await.ok()?;
    let headers = head.headers.iter();
    Some(Refusal::OriginError {
        status: head.status.as_u16(),
        fields: headers
            .filter(|(name, _)| **name != header::CONTENT_LENGTH)
            .map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()))
            .collect(),
        body: body.to_bytes().into(),
    })
}
