//! On-demand probes of whether origins and access services accept connections, for operators. They may have had no
//! requests for a long time. An origin whose last request has failed also gets a request for `/`.

use std::{sync::Arc, time::Duration};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, ready},
    stream,
};
use http::{
    Method, Request, Response, Uri,
    header::{self, HOST},
};
use http_body_util::BodyExt as _;
use rand::seq::SliceRandom as _;
use runtime::{causes::error_chain, timer::TimeLimit};
use site::{Site, origin::Origin};
use tokio::time::timeout;

use super::{Origins, endpoints::Endpoint, failures::Failures, health_check::USER_AGENT, timeouts};
use crate::http_client::{Fault, IncomingBody, Reuse, SendError, body_fault, empty};

/// Connect timeout of a probe.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Time limit for probing all origins, during which a control plane waits. If many time out, some stay unprobed.
const PROBE_ALL_TIMEOUT: TimeLimit = TimeLimit::from_millis(2_300);
/// Time limit for probing only the failing origins.
const PROBE_FAILING_TIMEOUT: TimeLimit = TimeLimit::from_millis(700);
/// Time limit for the request to a suspected origin, and the number of frames of its body that are read.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BODY_FRAMES_MAX: usize = 16;
/// Maximum number of concurrent probes.
const CONCURRENCY_MAX: usize = 64;

impl Origins {
    /// Probes `all` origins and access services of these sites, or only those whose last failure a probe may clear or
    /// explain. Records the results like those of requests.
    pub async fn probe(&self, sites: impl Iterator<Item = &Site>, all: bool) {
        let servers = sites.flat_map(|site| {
            let origins = site
                .all_origins()
                .map(move |origin| (site, origin, &*self.failures));
            origins.chain(
                site.services()
                    .map(move |service| (site, service, &self.service_failures)),
            )
        });
        let is_due = |(site, server, failures): &(&Site, &Origin, &Failures)| {
            let fault = failures.fault(&site.name, server.name());
            all || fault.is_some_and(|fault| fault.is_unreachable() || fault.may_be_http2())
        };
        let mut due: Vec<_> = servers.filter(is_due).collect();
        // Start at a random origin, so that with thousands of them each run covers different ones.
        let first = rand::random::<u32>() as usize % due.len().max(1);
        due.rotate_left(first);
        let probing = stream::iter(due).for_each_concurrent(
            CONCURRENCY_MAX,
            |(site, server, failures)| async move {
                self.connect_to(site, server, failures).await;
            },
        );
        let limit = if all {
            PROBE_ALL_TIMEOUT.get()
        } else {
            PROBE_FAILING_TIMEOUT.get()
        };
        // Origins that are not probed in time are left to the next run.
        let _ = timeout(limit, probing).await;
    }

    /// Finds out whether the origins whose last request has failed do so for everybody. A slow probe continues in the
    /// background, and counts for the next report.
    pub async fn probe_suspects(self: &Arc<Self>, sites: impl Iterator<Item = &Site>) {
        let mut due = Vec::new();
        for site in sites {
            let is_suspect = |origin: &&Origin| self.failures.is_suspect(&site.name, &origin.url);
            due.extend(
                site.all_origins()
                    .filter(is_suspect)
                    .map(|origin| (site, origin)),
            );
        }
        due.shuffle(&mut rand::rng());
        let mut probes = Vec::new();
        for (site, origin) in due.into_iter().take(CONCURRENCY_MAX) {
            probes.push(runtime::spawn(
                self.clone().probe_suspect(site.clone(), origin.clone()),
            ));
        }
        let _ = timeout(PROBE_FAILING_TIMEOUT.get(), join_all(probes)).await;
    }

    async fn probe_suspect(self: Arc<Self>, site: Site, origin: Origin) {
        let mut is_responding = false;
        let probing = async {
            let response = self
                .request_path(&site, &origin, site_host(&site, &origin), "/")
                .await?;
            if response.status().is_server_error() {
                return Err(SendError::new(
                    Fault::ServerError,
                    format!("status {} for /", response.status().as_u16()),
                ));
            }
            is_responding = true;
            let frames = response
                .into_body()
                .into_data_stream()
                .take(BODY_FRAMES_MAX);
            let read = frames.try_for_each(|_| ready(Ok(()))).await;
            read.map_err(|error| SendError::new(body_fault(&error), error_chain(&error)))
        };
        let error = match timeout(REQUEST_TIMEOUT, probing).await {
            Ok(Err(error)) => error,
            Err(_) if !is_responding => SendError::new(
                Fault::HeadTimeout,
                format!("no response for / within {REQUEST_TIMEOUT:?}"),
            ),
            _ => return self.failures.record_probe_success(&site.name, &origin.url),
        };
        // Some origins drop requests for `/`, or from bots. That confirms no error of another kind.
        let is_unrelated = error.fault == Fault::ClosedEarly
            && self.failures.fault(&site.name, &origin.url) != Some(error.fault);
        // A visitor may have been served meanwhile.
        if !is_unrelated && self.failures.is_suspect(&site.name, &origin.url) {
            self.failures
                .record_failure(&site.name, &origin.url, error.fault, &error.detail);
        }
    }

    /// Sends a request of this edge's own, which no visitor can influence.
    pub(super) async fn request_path(
        &self,
        site: &Site,
        origin: &Origin,
        host: String,
        path: &'static str,
    ) -> Result<Response<IncomingBody>, SendError> {
        let (mut request, ()) = Request::new(()).into_parts();
        request.uri = Uri::from_static(path);
        request.headers.insert(header::USER_AGENT, USER_AGENT);
        let endpoint = Endpoint::new(site, origin);
        let sending = self.send_to(site, &endpoint, &host, &mut request, empty(), true);
        Ok(sending.await?.0)
    }

    async fn connect_to(&self, site: &Site, origin: &Origin, failures: &Failures) {
        let Some((host, port)) = origin.address() else {
            return;
        };
        let net = self.net(site, origin);
        let address = format!("{host}:{port}");
        let (fault, detail) = match timeout(CONNECT_TIMEOUT.get(), net.connect(&address)).await {
            Ok(Ok(stream)) => {
                drop(stream);
                failures.record_connect(&site.name, origin.name());
                let fault = failures.fault(&site.name, origin.name());
                let is_suspect = !origin.http2 && fault.is_some_and(Fault::may_be_http2);
                if !is_suspect || !self.speaks_only_http2(site, origin, &address).await {
                    return;
                }
                (
                    Fault::OnlyHttp2,
                    "HTTP/1.1 fails, but HTTP/2 works".to_owned(),
                )
            }
            Ok(Err(error)) => (Fault::from_connect_error(&error), error.to_string()),
            Err(_) => {
                let detail = format!("no connection within {CONNECT_TIMEOUT:?}");
                let error = SendError::new(Fault::ConnectTimeout, detail);
                let error = self.explain_timeout(origin, error);
                (error.fault, error.detail)
            }
        };
        failures.record_failure(&site.name, origin.name(), fault, &detail);
    }

    /// Checks whether requests to the origin have failed because they use HTTP/1.1.
    async fn speaks_only_http2(&self, site: &Site, origin: &Origin, host: &str) -> bool {
        let pool = self.pool(site, origin);
        if !pool.accepts_http2(&origin.url).await {
            return false;
        }
        let request = Request::builder().method(Method::OPTIONS).uri(&origin.url);
        let Ok(request) = request.header(HOST, host).body(empty()) else {
            return false;
        };
        let sent = pool.send(request, timeouts(site), Reuse::Never).await;
        sent.is_err_and(|error| error.fault.may_be_http2())
    }
}

/// Returns the `Host` that visitors' requests have at `origin`.
pub(super) fn site_host(site: &Site, origin: &Origin) -> String {
    let mut hosts = site.hosts.iter();
    let host = hosts.find(|host| !host.contains('*') && origin.s3.is_none());
    let (own, _) = origin.address().unwrap_or_default();
    site.origin_host_header(origin, host.unwrap_or(&own))
        .to_owned()
}
