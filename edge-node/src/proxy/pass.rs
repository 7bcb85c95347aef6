//! Pass-through requests, which go to the origin on behalf of one client, and the effect of their responses on the
//! cache.

pub(super) mod tunnel;
pub(super) mod upload;

use std::sync::Arc;

use cache::{
    entry::{self, Entry},
    policy,
};
use fetch::{
    DeliveryInfo, Found, Miss, MissRules as _, Pass, SiteRequest, UpstreamResponse,
    mark_if_conditions_ignored, origin_error,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version, header};
use http_body::Body as _;
use runtime::request_error::{Kind, ServeError};
use serve::body::RequestBody;
use settings::quantity::Bytes;
use tracing::warn;
use upstream::{
    http_client,
    origin::{buffer::Buffered, is_call},
};

use self::upload::UploadLimits;
use super::{
    Proxy,
    receive::{gate::Gate, inspected_call::CallRefusal},
    respond::body::Payload,
};

impl Proxy {
    /// Forwards the request to the origin and streams the response to this client.
    pub(super) async fn pass(
        &self,
        gate: &mut Gate,
        body: Option<RequestBody>,
        miss: &Miss,
    ) -> Result<Response<Payload>, ServeError> {
        let request = &gate.request.clone();
        let pass = self.pass_of(request, miss);
        let may_be_cacheable = body.is_none() && pass.may_be_cacheable();
        let headers = pass.headers(may_be_cacheable);
        let sent = self.send(gate, body, headers, miss).await?;
        pass.invalidate(&sent.response).await;
        let mut response = if request.head.method == Method::POST
            && request.client.login.is_none()
            && request.is_reusable(&sent.response.message)
        {
            // The conditional and range headers of a POST do not apply to its response.
            Box::pin(self.adopt(pass, sent.response, &HeaderMap::new())).await?
        } else if may_be_cacheable && pass.learn(&sent.response) {
            Box::pin(self.adopt(pass, sent.response, &request.head.headers)).await?
        } else {
            self.pass_response(request, sent.response, miss)
        };
        if let Some(refusal) = sent.call_refusal {
            response.body_mut().report_refusal(refusal);
        }
        if sent.is_unread {
            // The client may or may not send its body, so the start of its next request is unknown.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        Ok(response)
    }

    fn pass_of<'a>(&'a self, request: &'a Arc<SiteRequest>, miss: &'a Miss) -> Pass<'a> {
        Pass {
            fetcher: self.fetcher(),
            request,
            miss,
        }
    }

    /// Forwards a request that `entry` can serve only after revalidation, as a conditional request if possible.
    pub(super) async fn pass_validating(
        &self,
        gate: &mut Gate,
        entry: &Arc<Entry>,
        miss: &Miss,
    ) -> Result<Response<Payload>, ServeError> {
        let request = &gate.request.clone();
        let stored = &entry.head.headers;
        // Even if it is still valid, an entry that is far behind would deliver the requested range much later.
        let may_validate = request.head.method == Method::GET
            && !request.is_signed_selection()
            && !request.is_far_ahead(entry);
        let conditional = self.fetcher().conditional_headers(request, stored);
        let Some(headers) = conditional.filter(|_| may_validate) else {
            return self.pass(gate, None, miss).await;
        };
        let sent = self.send(gate, None, headers, miss).await;
        let fallback = request.fallback(entry, self.services().now());
        let delivery = match (sent.map(|sent| sent.response), fallback) {
            (Ok(response), _) if response.status() == StatusCode::NOT_MODIFIED => {
                let headers = response.message.into_parts().0.headers;
                DeliveryInfo::not_modified(request, entry, headers, miss.fwd)
            }
            (Ok(response), Some(permit)) if policy::is_error(response.status()) => {
                let detail = format!("origin responded with {}", response.status());
                let error = ServeError::new(Kind::BadResponse, detail);
                Some(DeliveryInfo::stale_on_error(permit, &error, miss.fwd))
            }
            (Ok(mut response), _) => {
                mark_if_conditions_ignored(stored, &mut response.message);
                self.pass_of(request, miss).withdraw(&response).await;
                return Ok(self.pass_fill_response(request, response, miss));
            }
            (Err(error), Some(permit)) => {
                Some(DeliveryInfo::stale_on_error(permit, &error, miss.fwd))
            }
            (Err(error), None) => return Err(error),
        };
        if let Some(delivery) = delivery
            && let Some(response) = self
                .deliver(request, &request.head.headers, entry, delivery)
                .await?
        {
            return Ok(response);
        }
        self.pass(gate, None, miss).await
    }

    /// Sends the client's request to the origin, after acquiring an origin slot.
    pub(super) async fn send(
        &self,
        gate: &mut Gate,
        mut body: Option<RequestBody>,
        mut headers: HeaderMap,
        miss: &Miss,
    ) -> Result<PassResponse, ServeError> {
        gate.admit_with(&mut body).await?;
        let site_request = &gate.request;
        let site = site_request.site();
        let is_call = (site_request.origins().iter()).any(|origin| is_call(origin, &headers));
        let call_refusal = is_call.then(CallRefusal::default);
        let body = match body.filter(|body| !body.is_end_stream()) {
            // The server may speak first, so do not wait for the client's first message.
            Some(body) if let Some(refusal) = call_refusal.clone() => {
                let inspecting = self.inspect_call(site_request, body, refusal, &mut gate.cookies);
                Some(Box::pin(inspecting).await?)
            }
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
                let body = if settings.buffer() == Some(true) && !is_call {
                    let buffering = self.buffer_upload(site_request, body, &mut headers);
                    Box::pin(buffering).await.map_err(|error| {
                        if upload.is_too_large() {
                            self.refuse_upload(site_request, limits)
                        } else {
                            error
                        }
                    })?
                } else {
                    body
                };
                (body, Some(upload))
            }
            None => (http_client::empty(), None),
        };
        let slot = self.fetcher().origin_slot(site_request).await?;
        gate.record_forward(miss.fwd);
        let site_request = &gate.request;
        let pass = self.pass_of(site_request, miss);
        let result = pass.send(headers, body, slot).await;
        let response = result.map_err(|error| {
            if upload.as_ref().is_some_and(|upload| upload.is_too_large()) {
                return self.refuse_upload(site_request, limits);
            }
            let refusal = call_refusal.as_ref().and_then(|refusal| refusal.get());
            refusal.cloned().unwrap_or_else(|| origin_error(error))
        })?;
        if let Some(upload) = &upload {
            upload.response_started();
        }
        let is_unread = site_request.head.version == Version::HTTP_11
            && upload.is_some_and(|upload| upload.is_unread());
        Ok(PassResponse {
            response,
            is_unread,
            call_refusal,
        })
    }

    /// Takes the `body` of `request` from the visitor, and adapts the `headers` for the origin to that.
    async fn buffer_upload(
        &self,
        request: &SiteRequest,
        body: http_client::Body,
        headers: &mut HeaderMap,
    ) -> Result<http_client::Body, ServeError> {
        let buffers = &self.services().upstream.buffers;
        let (body, buffered) = buffers.upload(body, request.client.visitor.address).await;
        policy::headers::remove(headers, |name| name == header::EXPECT);
        match buffered {
            Buffered::Whole(length) => {
                policy::headers::remove(headers, |name| name == header::TRANSFER_ENCODING);
                headers.insert(header::CONTENT_LENGTH, length.into());
            }
            Buffered::Part => {}
            Buffered::Failed(detail) => return Err(ServeError::new(Kind::RequestBody, detail)),
        }
        Ok(body)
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

    /// Stores the `response` to a passed request, and streams it to the client. `headers` has its range and conditions.
    async fn adopt(
        &self,
        pass: Pass<'_>,
        response: UpstreamResponse,
        headers: &HeaderMap,
    ) -> Result<Response<Payload>, ServeError> {
        let request = pass.request;
        let response = match pass.adopt(response).await? {
            Some(Found::Entry(entry, delivery)) => {
                self.deliver(request, headers, &entry, delivery).await?
            }
            Some(Found::Private(response)) => {
                Some(self.pass_response(request, *response, pass.miss))
            }
            _ => None,
        };
        response.ok_or_else(|| ServeError::new(Kind::Internal, "the origin's response was lost"))
    }
}

/// The result of forwarding a client's request to the origin.
pub(super) struct PassResponse {
    pub(super) response: UpstreamResponse,
    /// Whether the client's body was left unread on HTTP/1.1.
    is_unread: bool,
    /// For a gRPC call, the place for the refusal of a later message.
    call_refusal: Option<CallRefusal>,
}
