//! Purge requests sent to an edge, with the usual proxy methods (`PURGE`, `BAN`, …) or Fastly's API. They are
//! translated, and submitted to a control plane unless the edge is standalone. They are accepted only from addresses in
//! the site's `purge_from`, and not through a proxy that may hide the client's address. They are never forwarded to the
//! origin, which might trust them because they come from the edge.

use std::net::IpAddr;

use cache::Source;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use metrics::RequestOutcome;
use rule_engine::Sites;
use runtime::{
    conditions::Condition,
    request_error::{ERROR_TYPE, Kind, ServeError},
};
use serve::{Connection, body::RequestBody, visitor::VisitorSource};
use site::{Site, SiteMap};
use tokio::time::{Duration, Instant, sleep, timeout};
use upstream::control_plane::submit_purge::SubmitPurgeError;
use wire::{
    PurgeRequest, PurgeStatus,
    purge_dialects::{SiteSelector, TranslateError, is_purge_at_edge, resolve, translate},
    timeouts,
};

use super::no_site;
use crate::proxy::{
    Proxy,
    receive::parse,
    respond::{
        body::{Payload, Trace},
        build_response,
    },
};

/// Maximum body size of a purge request. Only Fastly API requests have a body: at most 256 tags of 1 KiB.
const BODY_BYTES_MAX: usize = 512 << 10;
/// Timeout for reading the body of a purge request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts to submit a purge.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The reason why a purge request is rejected.
enum PurgeRejection {
    /// An error that any request could get.
    Serve(ServeError),
    /// A purge-specific status and message.
    Message(StatusCode, String),
}

impl From<ServeError> for PurgeRejection {
    fn from(error: ServeError) -> Self {
        Self::Serve(error)
    }
}

impl From<TranslateError> for PurgeRejection {
    fn from(error: TranslateError) -> Self {
        Self::Message(error.status, error.to_string())
    }
}

/// Checks whether a request is a purge request.
pub(crate) fn is_purge<B>(request: &Request<B>) -> bool {
    let method = request.method().as_str();
    let path = request.uri().path();
    is_purge_at_edge(method, path, request.headers())
}

impl Proxy {
    /// Handles a request for which [`is_purge`] is true.
    pub(in crate::proxy) async fn purge(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
    ) -> Response<Payload> {
        let request_line = format!("{} {}", request.method(), request.uri());
        let visitors = self.visitors(connection);
        let visitor = visitors.of("", request.headers()).address;
        let is_multiplexed = request.version() >= Version::HTTP_2;
        // A rejected request's body may be unread, so an HTTP/1 connection is then closed.
        let (status, kind, text, closes) = match self.forward_purge(request, &visitors).await {
            Ok((kind, text)) => (StatusCode::OK, HeaderValue::from_static(kind), text, false),
            Err(PurgeRejection::Serve(error)) => {
                return self.error_response(None, request_line, &error, !is_multiplexed);
            }
            Err(PurgeRejection::Message(status, text)) => {
                (status, ERROR_TYPE, format!("{text}\n"), !is_multiplexed)
            }
        };
        let outcome = match status {
            StatusCode::OK => RequestOutcome::Pass,
            _ => RequestOutcome::Error,
        };
        let mut trace = Trace::new(outcome, Source::Memory, status);
        trace.request_line = request_line;
        trace.visitor = Some(visitor);
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, kind);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if closes {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        build_response(status, headers, Payload::whole(text.into(), trace))
    }

    /// Authorizes and translates a purge request, and performs it. Returns the content type and body of the response.
    async fn forward_purge(
        &self,
        request: Request<RequestBody>,
        visitors: &VisitorSource,
    ) -> Result<(&'static str, String), PurgeRejection> {
        let host = parse::host_of(&request)?;
        let visitor = visitors.of(&host, request.headers()).into_owned();
        let from = visitor.address;
        let host = visitor.host;
        let sites = self.services().sites.load_full();
        let allowed =
            self.sites_purgeable_from(from, &host, &sites, visitors, request.headers())?;
        let (head, body) = request.into_parts();
        let body = timeout(BODY_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect()).await;
        let body = match body {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                return Err(ServeError::new(Kind::PurgeTooLarge, "").into());
            }
            Ok(Err(error)) => return Err(ServeError::new(Kind::RequestBody, error).into()),
            Err(_) => return Err(ServeError::new(Kind::RequestBody, "too slow").into()),
        };
        let mut headers = head.headers;
        // A host in the request target overrides the `Host` header.
        if let Ok(host) = HeaderValue::try_from(&*host) {
            headers.insert(header::HOST, host);
        }
        let translated = translate(head.method.as_str(), &head.uri, &headers, &body)?;
        let purges = translated.purges(sites.map(), &allowed)?;
        // The request may name a different site than the one its host belongs to.
        let forbidden = purges.iter().find(|purge| !allowed.contains(&purge.site));
        if let Some(purge) = forbidden {
            if let SiteSelector::Site(name) = &translated.selector {
                return Err(forbidden_site(name));
            }
            let site = sites.compiled_site(&purge.site);
            return Err(forbidden_sender(site.map(|site| &*site.config)));
        }
        let statuses = if self.services().purges.is_standalone() {
            self.accept_all(purges, sites.map(), from).await?
        } else {
            self.submit_all(&purges, &host, from).await?
        };
        Ok(translated.response(&statuses))
    }

    /// Applies the purges that the address `from` sent to this standalone edge.
    async fn accept_all(
        &self,
        requests: Vec<PurgeRequest>,
        sites: &SiteMap,
        from: IpAddr,
    ) -> Result<Vec<PurgeStatus>, PurgeRejection> {
        let services = self.services();
        let mut statuses = Vec::with_capacity(requests.len());
        for request in requests {
            let purge = resolve(request, sites)?;
            let accepted = services
                .purges
                .accept(purge, from.to_string(), &services.me);
            statuses.push(accepted.await.map_err(|error| {
                PurgeRejection::Message(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("{error}; try again."),
                )
            })?);
        }
        Ok(statuses)
    }

    /// Submits the `purges` that the address `from` sent to `host`, concurrently.
    async fn submit_all(
        &self,
        purges: &[PurgeRequest],
        host: &str,
        from: IpAddr,
    ) -> Result<Vec<PurgeStatus>, PurgeRejection> {
        if !self.services().upstream.control_planes.is_configured() {
            let text = "Purging in a cluster needs a control plane, and this edge has none. Set cluster.control_plane.";
            return Err(PurgeRejection::Message(
                StatusCode::SERVICE_UNAVAILABLE,
                text.to_owned(),
            ));
        }
        let mut submitting = Vec::with_capacity(purges.len());
        for purge in purges {
            submitting.push(self.submit(purge));
        }
        let submitted = join_all(submitting).await.into_iter();
        match submitted.collect::<Result<Vec<_>, _>>() {
            Ok(statuses) => Ok(statuses),
            Err(SubmitPurgeError::Refused { status, reason }) => {
                Err(PurgeRejection::Message(status, reason))
            }
            Err(SubmitPurgeError::Unavailable(reason)) => {
                Condition::Drop.occur("purges", &reason);
                tracing::warn!(%host, %from, reason, "cannot forward purge to a control plane");
                let text =
                    "No control plane is available to accept the purge; try again.".to_owned();
                Err(PurgeRejection::Message(
                    StatusCode::SERVICE_UNAVAILABLE,
                    text,
                ))
            }
        }
    }

    /// Submits a purge to a control plane. Many clients ignore purge errors, so this waits for a control plane that is
    /// restarting. It does not wait for one that has been down longer, because a client may send many purges in
    /// sequence.
    async fn submit(&self, purge: &PurgeRequest) -> Result<PurgeStatus, SubmitPurgeError> {
        let services = self.services();
        let restart = timeouts::RESTART.get();
        let deadline = Instant::now() + restart;
        let was_recently_up = || {
            let age_ms = services.purges.age_ms();
            age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) < restart)
        };
        loop {
            match services
                .upstream
                .control_planes
                .submit_purge(purge, "")
                .await
            {
                Err(SubmitPurgeError::Unavailable(_))
                    if Instant::now() < deadline && was_recently_up() =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                submitted => return submitted,
            }
        }
    }

    /// Returns the names of the sites that accept purges from this address. A request for any other host, such as this
    /// node's name, applies to these sites.
    fn sites_purgeable_from(
        &self,
        from: IpAddr,
        host: &str,
        sites: &Sites,
        visitors: &VisitorSource,
        headers: &HeaderMap,
    ) -> Result<Vec<String>, PurgeRejection> {
        let is_open = |site: &&Site| site.purge_from.iter().any(|network| network.contains(from));
        let open: Vec<&Site> = sites.all().filter(is_open).collect();
        let Some(first) = open.first() else {
            return Err(match sites.select(host) {
                Some(selected) => forbidden_sender(Some(&selected.site.config)),
                None => ServeError::new(no_site(sites, host), host).into(),
            });
        };
        if self.detect_untrusted_proxy(visitors, first, headers) {
            let text = format!(
                "This purge came through a proxy at {from}, which hides the client's address. Add the proxy to \
                 the edge's listen.trusted_proxies, or send the purge directly to the edge."
            );
            return Err(PurgeRejection::Message(StatusCode::FORBIDDEN, text));
        }
        Ok(open.iter().map(|site| site.name.clone()).collect())
    }
}

/// Returns the rejection for a purge of the named site. It does not reveal whether the site exists.
fn forbidden_site(name: &str) -> PurgeRejection {
    let name: String = name.chars().take(64).collect();
    let text = format!(
        "No site {name:?} accepts purges from this address. Name a site that has the address in its purge_from."
    );
    PurgeRejection::Message(StatusCode::FORBIDDEN, text)
}

/// Returns the rejection for a purge of a site that does not accept purges from this sender.
fn forbidden_sender(site: Option<&Site>) -> PurgeRejection {
    let text = if site.is_none_or(|site| site.purge_from.is_empty()) {
        "This edge does not accept purges for this site: add the sender to its purge_from, or use the `purge` command."
    } else {
        "Purges are not accepted from this address."
    };
    PurgeRejection::Message(StatusCode::FORBIDDEN, text.to_owned())
}
