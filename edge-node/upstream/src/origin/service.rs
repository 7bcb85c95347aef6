//! Requests to the services of access rules. They use the connection pools of origins, but have their own queues, so
//! that a slow service does not delay the site's other requests.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri, header::HOST, request::Parts};
use http_body_util::{BodyExt as _, Full, Limited};
use runtime::clients;
use site::{Site, origin::Origin};
use tokio::time::{Instant, timeout_at};

use super::{
    Origins,
    queue::{Limits, OriginQueue},
};
use crate::{
    http_client::{Fault, IncomingBody, RequestTimeouts, Reuse, SendError},
    locked,
};

/// The limits for one service of a site: enough for 5,000 checks a second at a distance of 100 ms.
const LIMITS: Limits = Limits {
    slots: 512,
    queue: 2_048,
    wait: Duration::from_secs(1),
};
/// Maximum size of a response body.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Why an access service has not decided about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceError {
    /// The service works, but too many requests wait for it.
    Busy,
    /// The service has failed. The cause is recorded for the log, `/explain` and `doctor`.
    Failed,
    /// The service has failed for this request, but it decides about others.
    Undecided,
}

/// Why one request to an access service has no decision.
#[derive(Debug)]
pub enum CheckError {
    /// The request got no slot.
    NotSent(ServiceError),
    /// The request has failed, with these details. The caller [records](Origins::record_service) that.
    Failed(Fault, String),
}

impl Origins {
    /// Sends a request on behalf of `client` to an access service, and returns the response. Its body is `None` if it
    /// is too large or incomplete. The caller records whether the response is [valid](Self::record_service).
    ///
    /// # Errors
    ///
    /// There is no response within `timeout`.
    pub async fn send_to_service(
        &self,
        site: &Site,
        service: &Origin,
        request: Request<Bytes>,
        client: IpAddr,
        timeout: Duration,
    ) -> Result<Response<Option<Bytes>>, CheckError> {
        let queue = self.service_queue(site, service);
        let client = clients::client(client);
        let acquired = queue.acquire(LIMITS, Some(client), None).await;
        let _slot = acquired.map_err(|_| CheckError::NotSent(self.not_sent(site, service)))?;
        let deadline = Instant::now() + timeout;
        let sending = timeout_at(deadline, self.exchange(site, service, request, timeout));
        let late = || {
            let detail = format!("no response within {timeout:?}");
            let outage = self.tunnel_outage(service);
            outage.unwrap_or_else(|| SendError::new(Fault::HeadTimeout, detail))
        };
        let response = sending.await.unwrap_or_else(|_| Err(late()));
        let response = response.map_err(|error| CheckError::Failed(error.fault, error.detail))?;
        let (parts, body) = response.into_parts();
        let body = timeout_at(deadline, Limited::new(body, BODY_BYTES_MAX).collect()).await;
        let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes());
        Ok(Response::from_parts(parts, body))
    }

    /// Records that an access service works, or its fault with the details.
    pub fn record_service(
        &self,
        site: &Site,
        service: &Origin,
        result: Result<(), (Fault, String)>,
    ) {
        let failures = &self.service_failures;
        let name = service.name();
        match result {
            // One response does not end an overload.
            Ok(())
                if failures.fault(&site.name, name) == Some(Fault::Overloaded)
                    && self.service_queue(site, service).traffic().waiting > 0 => {}
            Ok(()) => failures.record_response(&site.name, name),
            Err((fault, detail)) => failures.record_failure(&site.name, name, fault, &detail),
        }
    }

    /// Describes the current failure of an access service, and how to fix it.
    pub fn service_problem(&self, site: &Site, service: &Origin) -> Option<String> {
        self.service_failures.describe(&site.name, service.name())
    }

    fn service_queue(&self, site: &Site, service: &Origin) -> OriginQueue {
        let name = (site.name.clone(), service.name().to_owned());
        locked(&self.service_queues)
            .entry(name)
            .or_default()
            .clone()
    }

    /// Returns the error for a request that got no slot. A flood is no failure, because that may let requests pass.
    fn not_sent(&self, site: &Site, service: &Origin) -> ServiceError {
        let fault = self.service_failures.fault(&site.name, service.name());
        if fault.is_some_and(|fault| fault != Fault::Overloaded) {
            return ServiceError::Failed;
        }
        let detail = "visitors get 503, because too many checks are pending".to_owned();
        self.record_service(site, service, Err((Fault::Overloaded, detail)));
        ServiceError::Busy
    }

    /// Sends a request, and once more on a new connection if a reused one has closed. A check can always be repeated.
    async fn exchange(
        &self,
        site: &Site,
        service: &Origin,
        request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Response<IncomingBody>, SendError> {
        let (mut parts, body) = request.into_parts();
        address(&mut parts, service).map_err(|e| SendError::new(Fault::Connect, e.to_string()))?;
        // An application that decides itself may accept no request without the site's secret header.
        if site
            .all_origins()
            .any(|origin| origin.is_same_server(service))
        {
            let authorized = self.credentials.authorize(site, &mut parts).await;
            authorized.map_err(|reason| SendError::new(Fault::Credentials, reason))?;
        }
        let pool = self.pool(site, service);
        let timeouts = RequestTimeouts {
            connect: timeout,
            head: timeout,
        };
        let send = |reuse| {
            let body = Full::new(body.clone()).map_err(Into::into).boxed_unsync();
            pool.send(Request::from_parts(parts.clone(), body), timeouts, reuse)
        };
        let sent = match send(Reuse::Allowed).await {
            Err(error) if error.reused => send(Reuse::Never).await,
            sent => sent,
        };
        let reply = sent.map_err(|error| self.explain_timeout(service, error))?;
        Ok(reply.response)
    }
}

/// Sets the URL and the `Host` of a request to those of `service`.
fn address(request: &mut Parts, service: &Origin) -> Result<(), http::Error> {
    request.uri = Uri::try_from(&service.url)?;
    let own = request.uri.authority().map_or("", |own| own.as_str());
    let host = HeaderValue::try_from(service.host.as_deref().unwrap_or(own))?;
    request.headers.insert(HOST, host);
    Ok(())
}
