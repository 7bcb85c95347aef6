//! Pass-through requests, which go to the origin on behalf of one client, and the effect of their responses on the
//! cache.

pub(super) mod tunnel;
pub(super) mod upload;

use std::sync::Arc;

use cache::{
    deliver::cache_status::Fwd,
    entry::{self, Entry},
    policy,
};
use fetch::{DeliveryInfo, SiteRequest, StoreResult, mark_if_conditions_ignored, origin_error};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, header};
use http_body::Body as _;
use runtime::request_error::{Kind, ServeError};
use serve::body::RequestBody;
use settings::quantity::Bytes;
use sites::forward;
use state::Moment;
use tracing::warn;
use upstream::{
    http_client,
    origin::{OriginBody, is_call},
};

use self::upload::UploadLimits;
use super::{Proxy, respond::body::Payload};

impl Proxy {
    /// Forwards the request to the origin and streams the response to this client.
    pub(super) async fn pass(
        &self,
        request: &Arc<SiteRequest>,
        body: Option<RequestBody>,
        fwd: Fwd,
    ) -> Result<Response<Payload>, ServeError> {
        // If the request is passed only because the last response was not shareable, this response may be cacheable.
        let may_store = body.is_none()
            && request.head.method == Method::GET
            && matches!(fwd, Fwd::UriMiss | Fwd::VaryMiss)
            && !forward::is_selective(&request.head.headers);
        let headers = if may_store {
            self.fetcher().whole_object_headers(request)
        } else {
            let mut headers = request.head.headers.clone();
            self.fetcher().add_hop(request, &mut headers);
            headers
        };
        let PassResponse {
            response,
            moment,
            is_unread,
        } = self.send(request, body, headers, fwd).await?;
        let status = response.status();
        let header_map = response.headers();
        self.fetcher()
            .invalidate(request, status, header_map, moment)
            .await;
        let storable = may_store.then(|| request.admit(status, header_map));
        if let Some(storable) = &storable {
            self.fetcher()
                .update_hit_for_pass(request, &response, storable);
        }
        let mut response = if request.head.method == Method::POST
            && request.client.login.is_none()
            && request.is_reusable(&response)
        {
            // The conditional and range headers of a POST do not apply to its response.
            let plain = HeaderMap::new();
            Box::pin(self.store_and_deliver(request, response, moment, Fwd::Method, &plain)).await?
        } else if let Some(Ok(_)) = storable {
            Box::pin(self.store_and_deliver(request, response, moment, fwd, &request.head.headers))
                .await?
        } else {
            self.pass_response(request, response, fwd)
        };
        if request.firewalls().next().is_some()
            && http_client::grpc::is_native(&request.head.headers)
        {
            response.body_mut().report_refusal_of(request);
        }
        if is_unread {
            // The client may or may not send its body, so the start of its next request is unknown.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        Ok(response)
    }

    /// Forwards a request that `entry` can serve only after revalidation, as a conditional request if possible.
    pub(super) async fn pass_validating(
        &self,
        request: &Arc<SiteRequest>,
        entry: &Arc<Entry>,
        fwd: Fwd,
    ) -> Result<Response<Payload>, ServeError> {
        if request.is_far_ahead(entry) {
            // Even if it is still valid, the entry would deliver the requested range much later, so forward the request
            // instead.
            return self.pass(request, None, fwd).await;
        }
        let stored = &entry.head.headers;
        let conditional = self.fetcher().conditional_headers(request, stored);
        let conditional = conditional
            .filter(|_| request.head.method == Method::GET && !request.is_signed_selection());
        let Some(headers) = conditional else {
            return self.pass(request, None, fwd).await;
        };
        let response = self.send(request, None, headers, fwd).await;
        let fallback = request.fallback(entry, self.services().now());
        let delivery = match response {
            Ok(PassResponse { response, .. }) if response.status() == StatusCode::NOT_MODIFIED => {
                match DeliveryInfo::not_modified(
                    request,
                    entry,
                    response.into_parts().0.headers,
                    fwd,
                ) {
                    Some(delivery) => delivery,
                    None => return self.pass(request, None, fwd).await,
                }
            }
            Ok(PassResponse { response, .. })
                if let Some(permit) = fallback
                    && policy::is_error(response.status()) =>
            {
                let detail = format!("origin responded with {}", response.status());
                DeliveryInfo::stale_on_error(
                    permit,
                    &ServeError::new(Kind::BadResponse, detail),
                    fwd,
                )
            }
            Ok(PassResponse {
                mut response,
                moment,
                ..
            }) => {
                mark_if_conditions_ignored(stored, &mut response);
                let status = response.status();
                self.fetcher().withdraw(request, status, moment).await;
                return Ok(self.pass_fill_response(request, response, fwd));
            }
            Err(error) if let Some(permit) = fallback => {
                DeliveryInfo::stale_on_error(permit, &error, fwd)
            }
            Err(error) => return Err(error),
        };
        match self
            .deliver(request, &request.head.headers, entry, delivery)
            .await?
        {
            Some(response) => Ok(response),
            None => self.pass(request, None, fwd).await,
        }
    }

    /// Sends the client's request to the origin, after acquiring an origin slot.
    pub(super) async fn send(
        &self,
        site_request: &Arc<SiteRequest>,
        mut body: Option<RequestBody>,
        mut headers: HeaderMap,
        fwd: Fwd,
    ) -> Result<PassResponse, ServeError> {
        self.admit_miss(site_request, &mut body).await?;
        let site = site_request.site();
        let is_call = (site_request.origins().iter()).any(|origin| is_call(origin, &headers));
        let body = match body.filter(|body| !body.is_end_stream()) {
            // The server may speak first, so do not wait for the client's first message.
            Some(body) if is_call => Some(Box::pin(self.inspect_call(site_request, body)).await?),
            None if is_call => None,
            body => upload::content(body, &site_request.head, &mut headers).await,
        };
        // RFC 9110 §10.1.1: `Expect` applies only to requests with content, and not to HTTP/1.0.
        if body.is_none() || site_request.head.version == Version::HTTP_10 {
            policy::headers::remove(&mut headers, |name| name == header::EXPECT);
        }
        if body.is_some() && !headers.contains_key(header::CONTENT_LENGTH) {
            // Without `Transfer-Encoding: chunked`, hyper would send a GET without its body.
            let chunked = HeaderValue::from_static("chunked");
            headers.insert(header::TRANSFER_ENCODING, chunked);
        }
        let settings = &site_request.settings;
        let limits = (self.state.upload.load()).adapted(settings, site.has_tunnel(), is_call);
        if body.is_some()
            && entry::content_length(&headers).is_some_and(|length| length > limits.bytes_max())
        {
            return Err(self.refuse_upload(site_request, limits));
        }
        let (body, upload) = match body {
            Some(body) => {
                let origins = self.services().upstream.origins.clone();
                let request = site_request.clone();
                let floods = self.state.floods.clone();
                let (body, upload) = upload::limited(body, request, limits, origins, floods);
                (body, Some(upload))
            }
            None => (http_client::empty(), None),
        };
        let slot = self.fetcher().origin_slot(site_request).await?;
        let moment = self.services().moment();
        let sending = self.fetcher().pass(site_request, headers, body, slot, fwd);
        let result = sending.await;
        let response = result.map_err(|error| match &upload {
            Some(upload) if upload.is_too_large() => self.refuse_upload(site_request, limits),
            _ => match site_request.progress.refusal.get() {
                Some(refusal) if is_call => ServeError::new(refusal.kind(), error),
                _ => origin_error(error),
            },
        })?;
        if let Some(upload) = &upload {
            upload.response_started();
        }
        self.fetcher()
            .record_response(site_request, response.status());
        let is_unread = site_request.head.version == Version::HTTP_11
            && upload.is_some_and(|upload| upload.is_unread());
        Ok(PassResponse {
            response,
            moment,
            is_unread,
        })
    }

    /// Logs that a request body is over its limit, and returns the error. Both name the setting.
    fn refuse_upload(&self, request: &SiteRequest, limits: UploadLimits) -> ServeError {
        let (kind, setting) = limits.size_setting();
        let site = &request.site().name;
        let limit = Bytes(limits.bytes_max());
        let detail = format!("{setting} is {limit} for site {site}");
        if self.state.refused_upload_log.is_due(&detail) {
            warn!(site, setting, %limit, "request body too large; raise the setting to accept it");
        }
        ServeError::new(kind, detail)
    }

    /// Stores the response to a pass-through request, such as a POST, and streams it to the client.
    async fn store_and_deliver(
        &self,
        request: &Arc<SiteRequest>,
        response: Response<OriginBody>,
        moment: Moment,
        fwd: Fwd,
        headers: &HeaderMap,
    ) -> Result<Response<Payload>, ServeError> {
        let response = match self.fetcher().store(request, response, moment, fwd).await {
            StoreResult::Stored(entry, delivery) => {
                self.deliver(request, headers, &entry, delivery).await?
            }
            StoreResult::Declined(response) => Some(self.pass_response(request, response, fwd)),
            StoreResult::Lost => None,
        };
        response.ok_or_else(|| ServeError::new(Kind::Internal, "the origin's response was lost"))
    }
}

/// The result of forwarding a client's request to the origin.
pub(super) struct PassResponse {
    pub(super) response: Response<OriginBody>,
    /// When the request was sent, which may be long after it arrived.
    moment: Moment,
    /// Whether the client's body was left unread on HTTP/1.1.
    is_unread: bool,
}
