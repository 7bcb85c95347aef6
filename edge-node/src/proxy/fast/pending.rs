//! Plain requests that cannot be served immediately: misses, and requests that take the full path. A response with a
//! complete body is still written without hyper.

use std::sync::Arc;

use bytes::Bytes;
use cache::{Filler, policy};
use fetch::{Caller, PreviousHop, RequestHead, SiteRequest};
use http::{Response, Version};
use serve::{
    Connection,
    connection::protocol::ProtocolVersions,
    fast_path::{self, FastResponse, PendingResponse, PlainRequest},
    visitor::{Visitor, identity::Identity},
};
use state::sites::ResolvedSite;
use tokio::time::Instant;
use upstream::http_client::fast::HeaderCase;

use super::{FastProxy, filter_headers, host_context::HostContext, method_of};
use crate::{
    proxy::respond::body::{Account, InFlightRequest, Payload},
    telemetry::records::Head,
};

/// The context of a pending plain request: its visitor, connection, and request and trace IDs.
pub(super) struct PendingRequest<'a> {
    pub(super) visitor: &'a Visitor<'a>,
    pub(super) connection: &'a Arc<Connection>,
    pub(super) protocol: ProtocolVersions,
    /// When the request headers arrived.
    pub(super) at: Instant,
    pub(super) identity: Identity,
}

/// The result of a pending plain request.
pub(super) enum PendingResult {
    /// The serialized headers and the body of an object that was fetched and stored on the fast path.
    Stored(Bytes, Bytes),
    /// A response from the full path.
    Response(Box<Response<Payload>>),
}

impl FastProxy {
    /// Starts accounting for the request. The returned value tracks it until it has a response.
    pub(super) fn start_accounting(
        &self,
        context: &HostContext,
        request: &PlainRequest<'_>,
        pending: &PendingRequest<'_>,
    ) -> InFlightRequest {
        let (records, visitor) = (&self.proxy.state.records, pending.visitor);
        let draft = || {
            let method = method_of(request);
            let head =
                context.record_head(pending.protocol, visitor, &method, request.target, request);
            let identity = Some(&pending.identity);
            Box::new(records.draft(&Head { identity, ..head }))
        };
        let country = (self.proxy).country(&context.sites, pending.connection, visitor.address);
        InFlightRequest::new(Account {
            metrics: self.services().metrics.clone(),
            records: records.clone(),
            site: Some(context.metrics.clone()),
            protocol: pending.protocol,
            country,
            started: pending.at,
            draft: records.wants().then(draft),
        })
    }

    /// Converts a plain request, which needs no further validation, into a `SiteRequest`.
    pub(super) fn site_request_from_plain(
        &self,
        context: &HostContext,
        request: &PlainRequest<'_>,
        pending: &PendingRequest<'_>,
    ) -> Option<SiteRequest> {
        let uri = request.target.parse().ok()?;
        let mut headers = filter_headers(request, |_| true);
        let is_proxied = !self.proxy.visitors(pending.connection).has_one_visitor();
        let previous_hop = PreviousHop::of(&headers, is_proxied);
        policy::strip_hop_by_hop(&mut headers);
        let caller = Caller {
            visitor: pending.visitor.clone().into_owned(),
            foreign_port: context.foreign_port,
            decision: context.decision,
            identity: Some(pending.identity.clone()),
            interim: Some(pending.connection.fast_interim()),
            metrics: context.metrics.clone(),
            previous_hop,
        };
        let head = RequestHead {
            method: method_of(request),
            spelling: Some(HeaderCase::of(request.headers().map(|(name, _)| name))),
            ..RequestHead::get(uri, headers)
        };
        let selected = ResolvedSite {
            site: context.site.clone(),
            host: context.host.clone(),
        };
        let (services, sites) = (self.services(), &context.sites);
        Some(SiteRequest::new(services, sites, selected, head, caller))
    }

    /// Serves a request on the full path. Starts with a lookup, unless an earlier lookup has already yielded `filler`.
    pub(super) fn serve_on_full_path(
        &self,
        connection: &Arc<Connection>,
        in_flight: InFlightRequest,
        request: SiteRequest,
        filler: Option<Filler>,
    ) -> PendingResponse {
        // Allocate outside the future to keep the future small.
        let (fast, mut request) = (self.clone(), Arc::new(request));
        let work = async move { Some(fast.run_full_path(&mut request, filler).await) };
        let work = Box::pin(work);
        Box::pin((self.clone()).await_response(connection.clone(), in_flight, work))
    }

    /// Runs the full path and returns its response.
    pub(super) async fn run_full_path(
        &self,
        request: &mut Arc<SiteRequest>,
        filler: Option<Filler>,
    ) -> PendingResult {
        PendingResult::Response(Box::new(self.proxy.serve_bodiless(request, filler).await))
    }

    /// Awaits `work` and serializes its response. Returns `None` if hyper has to write it. If this future is dropped
    /// early, the client has disconnected.
    pub(super) async fn await_response(
        self,
        connection: Arc<Connection>,
        in_flight: InFlightRequest,
        work: impl Future<Output = Option<PendingResult>> + Unpin + Send,
    ) -> Option<FastResponse> {
        let mut response = match work.await {
            Some(PendingResult::Response(response)) => response,
            Some(PendingResult::Stored(head, body)) => {
                let (body, counts) = in_flight.stored(&head, body);
                return Some(FastResponse {
                    head,
                    body: fast_path::Body::Bytes(body),
                    recorder: counts,
                });
            }
            None => {
                in_flight.forget();
                return None;
            }
        };
        in_flight.attach_to(&mut response, &self.services().me);
        (self.proxy).add_alt_svc(&connection, Version::HTTP_11, response.headers_mut());
        match self.serialize(&mut response) {
            Some((head, body)) => Some(FastResponse {
                head,
                body: fast_path::Body::Bytes(body),
                recorder: Some(Box::new((*response).into_body())),
            }),
            None => {
                connection.store_response(*response);
                None
            }
        }
    }
}
