//! Finds what a shield sends for another node's fill request: a shared object, the origin's response to that node's own
//! request, or a refusal with a reason.

use std::sync::Arc;

use cache::{deliver::cache_status::Fwd, entry::Entry, policy::confirmed};
use futures_util::TryStreamExt as _;
use http::{Method, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, Limited};
use rule_engine::forward;
use runtime::request_error::{Kind, ServeError};
use upstream::{
    http_client,
    origin::OriginBody,
    shield::protocol::{BLOCK_BYTES, ConditionsSent, OriginFailure, OriginFault, ShieldRefusal},
};

use crate::{
    fetcher::{
        Fetcher,
        origin_request::{Path, UpstreamResponse, origin_error},
    },
    fill::mark_if_conditions_ignored,
    lookup::{Found, Search, delivery::DeliveryInfo},
    pass::confirmation::Confirmation,
    ranges::{SlicedResult, Slices},
    request::SiteRequest,
};

/// Maximum size of an origin error page that is forwarded. For a larger one, the requester contacts the origin itself.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// A request of another node to this one as its shield.
pub(super) struct NodeRequest<'a> {
    pub(super) fetcher: &'a Arc<Fetcher>,
    pub(super) request: &'a Arc<SiteRequest>,
}

impl NodeRequest<'_> {
    /// Returns an entry or a private response, unless the object is taken down. The requester usually knows of the takedown
    /// too.
    pub(super) async fn find_admitted(&self) -> Result<Found, ShieldRefusal> {
        let takedowns = &self.fetcher.takedowns;
        (takedowns.check_node_request(self.request)).map_err(|_| ShieldRefusal::TakenDown)?;
        let found = self.find().await?;
        if let Found::Entry(entry, _) = &found {
            let checked = takedowns.check_body(self.request, entry).await;
            checked.map_err(|_| ShieldRefusal::TakenDown)?;
        }
        Ok(found)
    }

    async fn find(&self) -> Result<Found, ShieldRefusal> {
        let request = self.request;
        let is_forwarded = request.requester.forwarder.is_some() && request.object.slice.is_none();
        let mut search = Search::new(self.fetcher, request);
        match search.find_shared().await {
            Ok(found @ Found::Entry(..)) => return Ok(found),
            Ok(found @ Found::Private(_)) if is_forwarded => return Ok(found),
            Ok(Found::Private(response)) => {
                return Err(error_of(response.message)
                    .await
                    .unwrap_or(ShieldRefusal::Pass));
            }
            Ok(Found::Crossed) => return Err(ShieldRefusal::Crossed),
            Ok(Found::Unvalidated(entry)) if is_forwarded => {
                if let Some(found) = Box::pin(self.revalidate(entry, search.miss.fwd)).await? {
                    return Ok(found);
                }
            }
            Ok(_) => {}
            Err(_) if self.fetcher.admission.is_shutting_down() => {
                return Err(ShieldRefusal::Unknown);
            }
            Err(error) => return Err(refusal_of(request, &error)),
        }
        if !is_forwarded {
            return Err(ShieldRefusal::Pass);
        }
        let response = match Box::pin(self.serve_range()).await {
            Some(message) => UpstreamResponse::new(message, self.fetcher.services.moment()),
            None => Box::pin(self.relay()).await?,
        };
        Ok(Found::Private(Box::new(response)))
    }

    /// Revalidates a large `entry`, which may still be arriving, with the headers of the node's visitor. Returns `None` if
    /// that node must send the request itself.
    async fn revalidate(
        &self,
        entry: Arc<Entry>,
        fwd: Fwd,
    ) -> Result<Option<Found>, ShieldRefusal> {
        let request = self.request;
        let is_worth_it = (entry.length()).is_some_and(|length| length > BLOCK_BYTES as u64)
            && !request.is_far_ahead(&entry);
        let stored = &entry.head.headers;
        let headers = self.fetcher.conditional_headers(request, stored);
        let Some(headers) = headers.filter(|_| is_worth_it) else {
            return Ok(None);
        };
        let result = self.fetcher.request_origin(request, headers).await;
        let mut response = result.map_err(|error| refusal_of(request, &error))?;
        if response.status() != StatusCode::NOT_MODIFIED {
            mark_if_conditions_ignored(stored, &mut response.message);
            return Ok(Some(Found::Private(Box::new(response))));
        }
        let headers = response.message.into_parts().0.headers;
        let delivery = DeliveryInfo::not_modified(request, &entry, headers, fwd);
        Ok(delivery.map(|delivery| {
            let delivery = DeliveryInfo {
                leads: true,
                ..delivery
            };
            Found::Entry(entry, delivery)
        }))
    }

    /// Serves the request from slices, for a node that does not know yet that the file is cached in slices.
    async fn serve_range(&self) -> Option<Response<OriginBody>> {
        let fetcher = self.fetcher;
        let request = self.request;
        if !fetcher.needs_confirmation(request) {
            return response_from_slices(fetcher, request).await;
        }
        let headers = Confirmation::request_headers(fetcher, request)?;
        let own = fetcher.request_origin(request, headers).await.ok()?.message;
        let for_body = match Confirmation::of(fetcher, request, &own) {
            Confirmation::Granted(for_body) => for_body,
            Confirmation::Final => return Some(own),
            Confirmation::Unusable => return None,
        };
        let own = own.into_parts().0.headers;
        let mut response = response_from_slices(fetcher, &for_body).await?;
        *response.headers_mut() = confirmed::with_framing(own, response.headers());
        Some(response)
    }

    /// Sends a distant node's request to the origin although its response cannot be shared, because a refusal would cost
    /// that node another round trip. The request is refused after all if the origin's slots are in demand.
    async fn relay(&self) -> Result<UpstreamResponse, ShieldRefusal> {
        let fetcher = self.fetcher;
        let request = self.request;
        let upstream = &fetcher.services.upstream;
        let site = request.site();
        let is_relayed = !forward::is_loop(&request.head.headers, &fetcher.services.me)
            && (request.requester.node.as_ref())
                .is_some_and(|node| upstream.shields.relays_for(site, node));
        let slot = is_relayed.then(|| upstream.origins.acquire_spare_slot(site));
        let slot = slot.flatten().ok_or(ShieldRefusal::Pass)?;
        let mut headers = request.head.headers.clone();
        fetcher.add_hop(request, &mut headers);
        let message = request.to_origin(Method::GET, headers, http_client::empty());
        let result = fetcher.send(request, message, slot, Path::Fastest).await;
        let mut response = result.map_err(|error| refusal_of(request, &origin_error(error)))?;
        // The requester removes the conditions if it knows the URL as cacheable, and must then evaluate them.
        if forward::is_conditional(&request.head.headers) {
            response.message.extensions_mut().insert(ConditionsSent);
        }
        Ok(response)
    }
}

/// Assembles the response to `request` from slices, if they can serve it.
async fn response_from_slices(
    fetcher: &Arc<Fetcher>,
    request: &Arc<SiteRequest>,
) -> Option<Response<OriginBody>> {
    let mut miss = Search::new(fetcher, request).miss;
    miss.range_mode = fetcher.slicing_mode(request, &miss)?;
    let mut slices = Slices::new(fetcher, request, &miss);
    let fetching = slices.fetch(slices.first_piece(None)?, None, miss.fwd);
    let SlicedResult::Response(sliced) = fetching.await.ok()? else {
        return None;
    };
    let opening = slices.open(&sliced.first, sliced.body?, Arc::default(), Arc::default());
    let frames = opening.await?.into_stream().map_ok(Frame::data);
    let frames = frames.map_err(|error| error.to_string());
    let mut response = Response::new(OriginBody::streamed(frames, sliced.length));
    *response.status_mut() = sliced.status;
    *response.headers_mut() = sliced.headers;
    let own_headers = sliced.delivery.own_headers.unwrap_or_default();
    response.headers_mut().extend(*own_headers);
    Some(response)
}

/// Maps a local error to the refusal that the requesting node gets.
pub(super) fn refusal_of(request: &SiteRequest, error: &ServeError) -> ShieldRefusal {
    let fault = match error.kind {
        Kind::Unreachable | Kind::PrivateOrigin | Kind::NoConnector => OriginFault::Unreachable,
        Kind::BadResponse | Kind::ResponseTooLarge | Kind::ResponseLength => OriginFault::BadAnswer,
        Kind::Timeout => OriginFault::Timeout,
        Kind::Blocked => return ShieldRefusal::TakenDown,
        Kind::OriginOverloaded if request.client.claim.is_some() => {
            return ShieldRefusal::OriginOverloaded;
        }
        Kind::OriginBusy | Kind::OriginOverloaded => return ShieldRefusal::OriginBusy,
        Kind::Overloaded => return ShieldRefusal::Busy,
        // Any other error is local to this node, so the requester may succeed with another node.
        _ => return ShieldRefusal::Unknown,
    };
    let cause = error.cause().cloned();
    ShieldRefusal::OriginFailed(OriginFailure::new(fault, error.detail.clone(), cause))
}

/// Returns the origin's error page for a slice or an anonymous request, if the response is one.
async fn error_of(response: Response<OriginBody>) -> Option<ShieldRefusal> {
    let (head, body) = response.into_parts();
    if !head.status.is_server_error() || head.headers.contains_key(header::SET_COOKIE) {
        return None;
    }
    let body = Limited::new(body, ERROR_BYTES_MAX).collect().await.ok()?;
    let headers = head.headers.iter();
    Some(ShieldRefusal::OriginError {
        status: head.status.as_u16(),
        fields: headers
            .filter(|(name, _)| **name != header::CONTENT_LENGTH)
            .map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()))
            .collect(),
        body: body.to_bytes().into(),
    })
}
