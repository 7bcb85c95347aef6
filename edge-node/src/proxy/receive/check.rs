//! The access action `check`: another service decides whether a request passes.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cluster::site::origin::Origin;
use fetch::SiteRequest;
use http::{HeaderMap, Version, header};
use runtime::{request_error::Kind, sync::locked};
use serve::body::RequestBody;
use state::sites::{
    forward,
    rules::access::{AccessRule, Refusal},
};
use tokio::time::Instant;
use upstream::{
    http_client::{Fault, grpc},
    origin::ServiceError,
};

use crate::proxy::{
    Proxy,
    access::{
        CheckedRequest, permissions,
        service::{Decision, Subject, suggests_wrong_url},
    },
};

impl Proxy {
    /// Applies a `check` rule to a request that had these `headers`. Returns the headers for the origin.
    pub(super) async fn check_with_service(
        &self,
        rule: &AccessRule,
        request: &SiteRequest,
        headers: &HeaderMap,
        body: &mut Option<RequestBody>,
    ) -> Result<HeaderMap, Refusal> {
        let service = rule.written.service.as_ref();
        let service = service.ok_or(Refusal::Other(Kind::Internal))?;
        let subject = Subject {
            visitor: &request.client.visitor,
            method: &request.head.method,
            target: request.target(),
            version: request.head.version,
            headers,
        };
        let start = self.inspected_body(rule, request, body).await?;
        let mut result = "remembered";
        let check = async {
            result = "allowed";
            Box::pin(self.decide(rule, service, request, subject, start)).await
        };
        let (access, remember) = (&self.state.access, rule.written.remember.as_ref());
        let decision = match remember.and_then(|own| permissions::key(rule.id, own, &subject)) {
            Some(key) => {
                let (table, site) = (&access.permissions, &request.site);
                table.remembered_or(key, site, &rule.written, check).await
            }
            None => check.await,
        };
        let result = match decision {
            Ok(Decision::Allow(_)) => result,
            Ok(_) => "refused",
            Err(_) => "failed",
        };
        (self.services().metrics).access_check(&request.site().name, result);
        let kind = match decision {
            Ok(Decision::Allow(identity)) => return Ok(identity),
            Ok(Decision::Challenge) => {
                let solved = access.check_challenge(rule, CheckedRequest::of(request));
                return solved.map(|()| HeaderMap::new());
            }
            Ok(Decision::Ban) => Kind::Denied,
            Ok(Decision::Respond(response)) => {
                *locked(&request.progress.service_response) = Some(response);
                Kind::ServiceRefusal
            }
            Err(ServiceError::Failed) if rule.written.fails_open() => return Ok(HeaderMap::new()),
            Err(ServiceError::Failed) => Kind::ServiceFailure,
            Err(ServiceError::Busy) => Kind::Overloaded,
        };
        Err(Refusal::Other(kind))
    }

    /// Returns the start of the body, as far as the rule's service inspects it. A gRPC client may send nothing before
    /// it has a response, so only the headers of a call are checked.
    async fn inspected_body(
        &self,
        rule: &AccessRule,
        request: &SiteRequest,
        body: &mut Option<RequestBody>,
    ) -> Result<Bytes, Refusal> {
        let is_call = grpc::is_native(&request.head.headers)
            && request.head.version >= Version::HTTP_2
            && request.site().all_origins().any(|origin| origin.http2);
        let bytes_max = rule.written.inspected_bytes();
        let Some(body) = body.as_mut().filter(|_| bytes_max > 0 && !is_call) else {
            return Ok(Bytes::new());
        };
        let deadline = Instant::now() + self.state.upload.load().idle_timeout;
        let start = body.peek(bytes_max, deadline).await;
        start.map_err(|_| Refusal::Other(Kind::RequestBody))
    }

    /// Requests the decision of `service`, and records whether it works.
    async fn decide(
        &self,
        rule: &AccessRule,
        service: &Origin,
        request: &SiteRequest,
        subject: Subject<'_>,
        body: Bytes,
    ) -> Result<Decision, ServiceError> {
        let (site, origins) = (request.site(), &self.services().upstream.origins);
        let fail = |failure| {
            origins.record_service(site, service, Err(failure));
            ServiceError::Failed
        };
        let message = match rule.written.keys.first() {
            Some(key) => {
                let key = site.reveal(key, self.state.access.secret.as_ref());
                let key =
                    key.map_err(|error| fail((Fault::Credentials, format!("its key is {error}"))))?;
                subject.crowdsec_request(&key, body)
            }
            None => subject.forward_request(),
        };
        let mut message = message.map_err(|error| fail((Fault::Credentials, error.to_string())))?;
        forward::join_loop(message.headers_mut(), &self.services().me);
        let (client, timeout) = (subject.visitor.address, rule.written.service_timeout());
        let response = (origins.send_to_service(site, service, message, client, timeout)).await?;
        let status = response.status();
        let cookies = response.headers().get_all(header::SET_COOKIE);
        let cookies = Vec::from_iter(cookies.into_iter().cloned());
        let decision = subject.decision(&rule.written, response).map_err(fail)?;
        locked(&request.progress.service_cookies).extend(cookies);
        let is_allowed = matches!(decision, Decision::Allow(_));
        let has_allowed = rule.has_allowed.fetch_or(is_allowed, Ordering::Relaxed);
        let health = match suggests_wrong_url(status) && !has_allowed {
            true => Err((
                Fault::NoDecision,
                format!("status {status}, and it has allowed no request"),
            )),
            false => Ok(()),
        };
        origins.record_service(site, service, health);
        Ok(decision)
    }
}
