//! The access action `check`: another service decides whether a request passes.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use fetch::SiteRequest;
use http::{HeaderMap, HeaderValue, Method, Response, Version, header};
use rule_engine::{
    forward,
    rules::access::{AccessRefusal, AccessRule},
};
use runtime::request_error::Kind;
use serve::body::RequestBody;
use site::origin::Origin;
use tokio::time::Instant;
use tracing::debug;
use upstream::{
    http_client::{Fault, grpc},
    origin::{CheckError, ServiceError},
};

use crate::proxy::{
    Proxy,
    access::{
        CheckedRequest, decoding,
        denial::Denial,
        permissions,
        service::{Decision, Subject, suggests_wrong_url},
    },
};

/// Maximum number of further checks for a request that servers read in several ways. One that needs more is refused.
const READINGS_MAX: usize = 16;

/// One `check` rule, applied to one request.
struct Check<'a> {
    proxy: &'a Proxy,
    rule: &'a AccessRule,
    service: &'a Origin,
    request: &'a SiteRequest,
    /// Receives the `Set-Cookie` headers of the service.
    cookies: &'a mut Vec<HeaderValue>,
}

/// A host, method and target that the cache or the origin may take a request for.
struct Reading {
    host: String,
    method: Method,
    target: String,
}

impl Proxy {
    /// Applies a `check` rule to a request that had these `headers`. Returns the headers for the origin, and adds the
    /// service's to `cookies`.
    pub(super) async fn check_with_service(
        &self,
        rule: &AccessRule,
        request: &SiteRequest,
        headers: &HeaderMap,
        body: &mut Option<RequestBody>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<HeaderMap, Denial> {
        let bytes_max = rule.written.inspected_bytes();
        let start = match body
            .as_mut()
            .filter(|_| bytes_max > 0 && !is_streamed_call(request))
        {
            Some(body) => {
                let deadline = Instant::now() + self.state.upload.load().idle_timeout;
                let start = body.peek(bytes_max, deadline).await;
                start.map_err(|_| AccessRefusal::Other(Kind::RequestBody))?
            }
            None => Bytes::new(),
        };
        self.check_with_body(rule, request, headers, start, cookies)
            .await
    }

    /// Applies a `check` rule to a request with these `headers`, and with this part of its `body`.
    pub(super) async fn check_with_body(
        &self,
        rule: &AccessRule,
        request: &SiteRequest,
        headers: &HeaderMap,
        body: Bytes,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<HeaderMap, Denial> {
        let service = rule.written.service.as_ref();
        let service = service.ok_or(AccessRefusal::Other(Kind::Internal))?;
        let mut check = Check {
            proxy: self,
            rule,
            service,
            request,
            cookies,
        };
        let subject = Subject {
            visitor: &request.client.visitor,
            host: &request.host_for_origin(),
            method: &request.head.method,
            target: request.target(),
            version: request.head.version,
            headers,
        };
        let readings = check.other_readings(subject);
        let readings = readings.ok_or(AccessRefusal::Other(Kind::AmbiguousPath))?;
        let mut result = "remembered";
        let deciding = async {
            result = "allowed";
            Box::pin(check.decide_all(subject, &readings, body)).await
        };
        let access = &self.state.access;
        let remember = rule.written.remember.as_ref();
        let key =
            remember.and_then(|own| permissions::key(rule.id, own, &request.site.key, &subject));
        let decision = match key {
            Some(key) => {
                (access
                    .permissions
                    .remembered_or(key, &request.site, &rule.written, deciding))
                .await
            }
            None => deciding.await,
        };
        let result = match decision {
            Ok(Decision::Allow(_)) => result,
            Ok(_) => "refused",
            Err(_) => "failed",
        };
        (self.services().metrics).access_check(&request.site().name, result);
        check.enforce(decision)
    }
}

/// Checks whether a request is a gRPC call whose client may send nothing before it has a response. A firewall gets its
/// headers at once, and [its messages](super::inspected_call) as they arrive.
pub(super) fn is_streamed_call(request: &SiteRequest) -> bool {
    grpc::is_native(&request.head.headers)
        && request.head.version >= Version::HTTP_2
        && request.origins().iter().all(|origin| origin.http2)
}

impl Check<'_> {
    /// Returns the other requests that the cache or the origin may take `subject` for; `None` if there are too many. A
    /// firewall needs none, because it judges the spelling itself.
    fn other_readings(&self, subject: Subject<'_>) -> Option<Vec<Reading>> {
        if self.rule.written.is_crowdsec() {
            return Some(Vec::new());
        }
        let request = self.request;
        let mut hosts = vec![subject.host];
        if self.has_foreign_port() && subject.host != request.object.host {
            hosts.push(&request.object.host);
        }
        let mut methods = vec![subject.method.clone()];
        for method in forward::methods(subject.method, subject.headers) {
            let method = Method::from_bytes(&method.to_ascii_uppercase()).ok();
            methods.extend(method.filter(|method| !methods.contains(method)));
            if methods.len() > READINGS_MAX {
                return None;
            }
        }
        let others = (request.site).other_readings(
            self.rule,
            request.redirect_url(),
            request.head.uri.query(),
        );
        let targets = Vec::from_iter(
            [subject.target]
                .into_iter()
                .chain(others.iter().map(String::as_str)),
        );
        let mut readings = Vec::new();
        if hosts.len() * methods.len() * targets.len() > READINGS_MAX + 1 {
            return None;
        }
        for host in hosts {
            for method in &methods {
                let is_other = |target: &&&str| {
                    (host, method, **target) != (subject.host, subject.method, subject.target)
                };
                readings.extend(targets.iter().filter(is_other).map(|target| Reading {
                    host: host.to_owned(),
                    method: method.clone(),
                    target: (*target).to_owned(),
                }));
            }
        }
        Some(readings)
    }

    /// Checks whether `Host` has a port that is not the edge's. Origins ignore it, and a service may not.
    fn has_foreign_port(&self) -> bool {
        let endpoints = &self.proxy.services().endpoints;
        endpoints
            .foreign_port(&self.request.client.visitor)
            .is_some()
    }

    /// Returns a permission if the service gives one for `subject` and for all other `readings`, or else its refusal.
    async fn decide_all(
        &mut self,
        subject: Subject<'_>,
        readings: &[Reading],
        body: Bytes,
    ) -> Result<Decision, ServiceError> {
        let mut identity = match self.decide(subject, body.clone()).await? {
            Decision::Allow(identity) => identity,
            refusal => return Ok(refusal),
        };
        // Some applications decompress a body, and others do not.
        let text =
            decoding::decompressed(subject.headers, body, self.rule.written.inspected_bytes())
                .await;
        if !text.is_empty() {
            return self.decide(subject, text).await;
        }
        for Reading {
            host,
            method,
            target,
        } in readings
        {
            let reading = Subject {
                host,
                method,
                target,
                ..subject
            };
            match self.decide(reading, Bytes::new()).await? {
                Decision::Allow(other) if identity.is_empty() => identity = other,
                Decision::Allow(_) => {}
                // Behind a forwarded port, the service may know the host only with that port.
                Decision::Respond(response)
                    if host != subject.host && suggests_wrong_url(response.status()) => {}
                refusal => {
                    debug!(host, %method, target, "access service refused another reading of a request");
                    return Ok(refusal);
                }
            }
        }
        Ok(Decision::Allow(identity))
    }

    /// Requests the decision of the service, and records whether it works.
    async fn decide(
        &mut self,
        subject: Subject<'_>,
        body: Bytes,
    ) -> Result<Decision, ServiceError> {
        let rule = self.rule;
        let started = Instant::now();
        let failure = match self
            .send(subject, body, rule.written.service_timeout().get())
            .await
        {
            Ok(response) => {
                let status = response.status();
                let cookies = response.headers().get_all(header::SET_COOKIE);
                let cookies = Vec::from_iter(cookies.into_iter().cloned());
                match subject.decision(&rule.written, response) {
                    Ok(decision) => {
                        self.cookies.extend(cookies);
                        let is_allowed = matches!(decision, Decision::Allow(_));
                        let has_allowed = rule.has_allowed.fetch_or(is_allowed, Ordering::Relaxed);
                        let doubt = || {
                            (
                                Fault::NoDecision,
                                format!("status {status}, and it has allowed no request"),
                            )
                        };
                        self.record((suggests_wrong_url(status) && !has_allowed).then(doubt));
                        return Ok(decision);
                    }
                    Err(failure) => failure,
                }
            }
            Err(CheckError::Failed(fault, detail)) => (fault, detail),
            Err(CheckError::NotSent(error)) => return Err(error),
        };
        if rule.written.fails_open() {
            self.confirm_outage(subject, started).await?;
        }
        self.record(Some(failure));
        Err(ServiceError::Failed)
    }

    /// Succeeds if the service also fails for a request in which the visitor has chosen nothing. Otherwise a visitor
    /// could open the rule with a request that the service cannot handle.
    async fn confirm_outage(
        &self,
        subject: Subject<'_>,
        started: Instant,
    ) -> Result<(), ServiceError> {
        let plain = Subject {
            host: if self.has_foreign_port() {
                &self.request.object.host
            } else {
                subject.host
            },
            method: &Method::GET,
            target: "/",
            version: Version::HTTP_11,
            headers: &HeaderMap::new(),
            ..subject
        };
        let timeout = self.rule.written.service_timeout().get();
        let timeout = timeout.saturating_sub(started.elapsed()).max(timeout / 2);
        let response = self.send(plain, Bytes::new(), timeout).await;
        match response.map(|response| plain.decision(&self.rule.written, response)) {
            Ok(Ok(_)) => Err(ServiceError::Undecided),
            Err(CheckError::NotSent(error)) => Err(error),
            Ok(Err(_)) | Err(CheckError::Failed(..)) => Ok(()),
        }
    }

    async fn send(
        &self,
        subject: Subject<'_>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<Option<Bytes>>, CheckError> {
        let services = self.proxy.services();
        let site = self.request.site();
        let invalid = |detail| CheckError::Failed(Fault::Credentials, detail);
        let message = match self.rule.written.keys.first() {
            Some(key) => {
                let key = site.reveal(key, self.proxy.state.access.secret.as_ref());
                let key = key.map_err(|error| invalid(format!("its key is {error}")))?;
                subject.crowdsec_request(&key, body)
            }
            None => subject.forward_request(),
        };
        let mut message = message.map_err(|error| invalid(error.to_string()))?;
        forward::join_loop(message.headers_mut(), &services.me);
        let origins = &services.upstream.origins;
        (origins.send_to_service(
            site,
            self.service,
            message,
            subject.visitor.address,
            timeout,
        ))
        .await
    }

    fn record(&self, failure: Option<(Fault, String)>) {
        let origins = &self.proxy.services().upstream.origins;
        origins.record_service(
            self.request.site(),
            self.service,
            failure.map_or(Ok(()), Err),
        );
    }

    /// Returns the headers for the origin if the request passes with this `decision`.
    fn enforce(&self, decision: Result<Decision, ServiceError>) -> Result<HeaderMap, Denial> {
        let kind = match decision {
            Ok(Decision::Allow(identity)) => return Ok(identity),
            Ok(Decision::Challenge) => {
                let access = &self.proxy.state.access;
                let solved = access.check_challenge(self.rule, CheckedRequest::of(self.request));
                return solved.map(|()| HeaderMap::new()).map_err(Denial::from);
            }
            Ok(Decision::Ban) => Kind::Denied,
            Ok(Decision::Respond(response)) => {
                return Err(Denial {
                    refusal: AccessRefusal::Other(Kind::ServiceRefusal),
                    response: Some(response),
                });
            }
            Err(ServiceError::Failed) if self.rule.written.fails_open() => {
                return Ok(HeaderMap::new());
            }
            Err(ServiceError::Failed) => Kind::ServiceFailure,
            Err(ServiceError::Undecided) => Kind::Undecided,
            Err(ServiceError::Busy) => Kind::Overloaded,
        };
        Err(AccessRefusal::Other(kind).into())
    }
}
