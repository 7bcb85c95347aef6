//! Requests to the origins of sites. Origins are tried in the order from [`selection`], and responses are checked for
//! valid headers, framing, timing and body digests ([`digest_mismatch`]). [`queue`] limits concurrent requests to a
//! site's origins, and [`overload`] shares the time of a saturated one. [`buffer`] keeps slow visitors from its workers.
//! [`health_check`] and [`latency`] measure the origins, and [`probe`] probes their reachability for
//! operators. [`misconfiguration`] reports setup mistakes, and [`refusals`] finds origins that refuse this edge.
//! [`bucket`] and [`redirect`] fetch from object [`storage`], and
//! [`overrides`] protects ordinary origins that turn out to be buckets. [`pools`] has the connections.
//! [`service`] uses them for the services of access rules.

mod bucket;
pub mod buffer;
pub mod credentials;
mod digest_mismatch;
mod endpoints;
mod failures;
mod framing;
mod health_check;
mod indirect;
mod isolated;
mod latency;
mod misconfiguration;
pub mod overload;
mod overrides;
mod own_urls;
mod pools;
mod probe;
pub mod queue;
mod redirect;
pub mod refusals;
mod response;
pub mod selection;
mod service;
mod storage;
mod through_tunnel;

use std::{
    collections::HashMap,
    net::IpAddr,
    pin::pin,
    sync::{Arc, Mutex},
};

use http::{
    Extensions, HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{HOST, UPGRADE},
    request::Parts,
    uri::PathAndQuery,
};
use http_body::Body as _;
use object::{key::Key, source_error::SourceError};
use runtime::{clients, net::Net, receive_window::WindowBudget, timer::TimeLimit};
use serde::{Deserialize, Serialize};
use site::{Site, origin::Origin, rules::Statuses};
use tokio::time::Instant;
use tunnel::Tunnels;
use wire::{HEALTH_PROBLEMS_MAX, OriginProblem, Overload};

pub(crate) use self::response::hold_slot;
use self::{
    credentials::Credentials,
    digest_mismatch::DigestMismatches,
    endpoints::Endpoint,
    failures::{Failures, RequestTags, Role},
    latency::Latencies,
    misconfiguration::Misconfigurations,
    overload::{Applicant, Overloads, Protection, Turn, TurnRequest, standing::Claim},
    pools::PoolKey,
    queue::{Limits, OriginQueue, OriginSlot, QueueError, Traffic},
    refusals::Refusals,
    selection::{OriginReport, OriginStates, Preferred},
};
pub use self::{
    endpoints::SiteOrigins,
    framing::{is_endless, is_event_stream, wants_event_stream},
    own_urls::OwnUrls,
    redirect::Followed,
    response::OriginBody,
    service::{CheckError, ServiceError},
};
use crate::{
    distances::Distances,
    events::Events,
    http_client::{
        Body, Fault, IncomingBody, KeepAliveLimits, Pool, RequestTimeouts, Reuse, SendError,
        WithheldBody, dial::Dialer, empty, grpc, login::Login,
    },
    locked,
};

/// Maximum number of origins tried for one request, because the client waits for each in turn.
const ORIGINS_TRIED_MAX: usize = 4;
/// The round trips that a connection through a tunnel may take beyond its timeout. On a full uplink, each takes seconds.
const CONNECT_ROUND_TRIPS: u32 = 4;

/// The reason why an origin sent no complete response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("origin {origin} {kind}: {detail}")]
pub struct OriginError {
    /// The kind of failure; [`Fault::RequestBody`] is the client's fault, everything else the origin's.
    pub kind: Fault,
    /// The origin's base URL, as configured in the site.
    pub origin: String,
    /// The details, for the log.
    pub detail: String,
}

impl From<OriginError> for SourceError {
    fn from(error: OriginError) -> Self {
        if error.kind == Fault::DigestMismatch {
            Self::DigestMismatch(error.to_string())
        } else {
            Self::other(error)
        }
    }
}

/// Sends requests to origins.
pub struct Origins {
    dialer: Dialer,
    tunnels: Tunnels,
    pool: Pool,
    /// Pools for connections with settings of their own.
    custom_pools: Mutex<HashMap<PoolKey, Pool>>,
    credentials: Credentials,
    events: Arc<dyn Events>,
    states: OriginStates,
    failures: Arc<Failures>,
    misconfigurations: Arc<Misconfigurations>,
    refusals: Arc<Refusals>,
    digest_mismatches: Arc<DigestMismatches>,
    latencies: Latencies,
    /// Queues by site name. [`Self::traffic`] drops those of removed sites.
    queues: Mutex<HashMap<String, OriginQueue>>,
    /// The queues that all edges share.
    pub protection: Protection,
    /// The round trips to origins with declared workers, by URL.
    round_trips: Latencies,
    service_failures: Failures,
    /// Queues by site name and access service.
    service_queues: Mutex<HashMap<(String, String), OriginQueue>>,
}

/// A response, and the unsent request body if the origin responded without reading it.
type Received = (Response<IncomingBody>, Option<WithheldBody>);

impl Origins {
    /// Creates the client without opening any connection.
    pub(crate) fn new(
        net: Arc<dyn Net>,
        tunnels: Tunnels,
        windows: WindowBudget,
        events: Arc<dyn Events>,
        credentials: Credentials,
        distances: Distances,
        protection: Protection,
    ) -> Self {
        let dialer = Dialer::new(net);
        Self {
            pool: Pool::new(Arc::new(dialer.clone()), KeepAliveLimits::ORIGINS)
                .with_windows(windows),
            dialer,
            tunnels,
            custom_pools: Mutex::default(),
            credentials,
            events,
            states: OriginStates::default(),
            failures: Arc::default(),
            misconfigurations: Arc::default(),
            refusals: Arc::default(),
            digest_mismatches: Arc::default(),
            protection,
            round_trips: Latencies::new(distances.clone()),
            latencies: Latencies::new(distances),
            queues: Mutex::default(),
            service_failures: Failures::of(Role::Service),
            service_queues: Mutex::default(),
        }
    }

    /// Waits for a slot at the site's origins. The slot counts towards the client's share, so that one client cannot
    /// take all slots.
    ///
    /// # Errors
    ///
    /// The queue is full, no slot became free in time, or the origin is overloaded.
    pub async fn acquire_slot(
        &self,
        site: &Site,
        client: Option<IpAddr>,
        claim: Option<Claim>,
    ) -> Result<OriginSlot, QueueError> {
        let client = client.map(clients::client);
        let queue = self.queue(&site.name);
        queue.acquire(Limits::of(site), client, claim).await
    }

    /// Takes a slot at the site's origins if at least half of them are free, and the origin is not saturated. For
    /// optional requests.
    pub fn acquire_spare_slot(&self, site: &Site) -> Option<OriginSlot> {
        let queue = self.queue(&site.name);
        let limits = Limits::of(site);
        let is_idle =
            queue.traffic().active * 2 <= limits.slots && !self.protection.is_saturated(site);
        is_idle.then(|| queue.try_acquire(limits))?
    }

    /// Returns the sites whose origins are or were overloaded; at most [`HEALTH_PROBLEMS_MAX`] of each kind.
    pub fn overloads(&self) -> Overloads {
        let mut overloads = self.protection.overloads();
        overloads
            .current
            .extend(locked(&self.queues).iter().filter_map(|(site, queue)| {
                Some(Overload {
                    for_s: queue.overloaded_for_s()?,
                    site: site.clone(),
                    ..Overload::default()
                })
            }));
        overloads.current.truncate(HEALTH_PROBLEMS_MAX);
        overloads.past.truncate(HEALTH_PROBLEMS_MAX);
        overloads
    }

    /// Forgets the queues of sites that are no longer `served`, and the idle ones of origins and access services.
    pub fn retain_sites(&self, served: impl Fn(&str) -> bool) {
        locked(&self.queues).retain(|site, _| served(site));
        self.protection.expire();
        locked(&self.service_queues).retain(|_, queue| queue.traffic().active > 0);
    }

    /// Returns the active and waiting requests of each site.
    pub fn traffic(&self) -> Vec<(String, Traffic)> {
        let queues = locked(&self.queues);
        let traffic =
            |(site, queue): (&String, &OriginQueue)| (site.clone(), queue.traffic_with_turns());
        queues.iter().map(traffic).collect()
    }

    /// Checks whether requests are queued for the origins of `site`, even if only because of their client's limit.
    pub fn has_queued_requests(&self, site: &str) -> bool {
        let queues = locked(&self.queues);
        let queue = queues.get(site);
        queue.is_some_and(|queue| queue.traffic().waiting > 0)
    }

    fn queue(&self, site: &str) -> OriginQueue {
        let mut queues = locked(&self.queues);
        match queues.get(site) {
            Some(queue) => queue.clone(),
            None => queues.entry(site.to_owned()).or_default().clone(),
        }
    }

    /// Returns the site's origins in the order in which they are tried for `key`, each with its state.
    pub fn report(&self, site: &Site, key: Key) -> Vec<OriginReport> {
        let mut report = self.states.report(site, key, Instant::now());
        for origin in &mut report {
            let remote_failure = || self.failures.describe_remote(&site.name, &origin.url);
            let own = || self.digest_mismatches.describe(key, &origin.url);
            let failure = self.tunnel_problem(site, &origin.url);
            let failure = failure.or_else(|| self.failures.describe(&site.name, &origin.url));
            let mistake = || {
                let found = self.misconfigurations.of(&site.name, &origin.url)?;
                Some(format!(
                    "it {} ({}): {}",
                    found.what, found.detail, found.hint
                ))
            };
            origin.trouble = failure
                .or_else(mistake)
                .or_else(own)
                .or_else(remote_failure);
        }
        report
    }

    /// Describes why the tunnel of the origin at `url` is not connected, if it has such a tunnel.
    fn tunnel_problem(&self, site: &Site, url: &str) -> Option<String> {
        let origin = site.origins.iter().find(|origin| origin.url == url)?;
        let problem = self.tunnels.problem(origin.tunnel.as_ref()?)?;
        Some(Role::Origin.describe(problem.refusal.into(), &problem.to_string()))
    }

    /// Returns the origins and access services that currently fail; at most [`HEALTH_PROBLEMS_MAX`].
    pub fn failing(&self) -> Vec<OriginProblem> {
        let mut failing = self.failures.recent();
        let mistakes = self.misconfigurations.all();
        for one in mistakes.into_iter().chain(self.refusals.problems()) {
            let is_same =
                |other: &OriginProblem| other.site == one.site && other.origin == one.origin;
            if !failing.iter().any(is_same) {
                failing.push(one);
            }
        }
        failing.extend(self.service_failures.recent());
        for (site, origin, flaw) in self.states.unhealthy() {
            let is_known =
                |existing: &OriginProblem| existing.site == site && existing.origin == origin;
            if !failing.iter().any(is_known) {
                failing.push(OriginProblem {
                    site,
                    origin,
                    what: "fails its health checks".to_owned(),
                    detail: flaw.unwrap_or_default(),
                    hint: "check the origin's log, or fix the site's `health` settings".to_owned(),
                    ..OriginProblem::default()
                });
            }
        }
        failing.sort_by(|a, b| (&a.site, &a.origin).cmp(&(&b.site, &b.origin)));
        failing.truncate(HEALTH_PROBLEMS_MAX);
        failing
    }

    /// Records an origin failure that another node reported while fetching for this one.
    pub fn record_remote_failure(&self, site: &Site, detail: &str, cause: &OriginError) {
        self.failures.record_remote(&site.name, detail, cause);
    }

    /// Keeps connections to the first origin of `site` ready, because this node makes the last hop for other edges.
    pub fn expect_requests(&self, site: &Site) {
        if let Some(origin) = site.origins.first() {
            self.pool(site, origin).expect_requests(&origin.url);
        }
    }

    /// Sends `request` to the site's first origin for `key`, which stands for an object or a visitor. Uses the
    /// method, path, query, headers, extensions and body of `request`. The headers must already be prepared for the
    /// origin, and the method must not be `CONNECT`. `Host` is the one that the origin or the site sets, or else
    /// `host`.
    ///
    /// An idempotent request without a body is retried once on a new connection if a reused one closed before any byte
    /// of the response (RFC 9110 §9.2.2). Any other request uses a new connection or one that was active a moment ago.
    /// A request with a [`Login`] extension goes to the origin that the login is connected to.
    ///
    /// The next origin is tried if connecting fails. A safe request without a body may be repeated, so it also goes to
    /// the next origin if this one fails to respond, or responds with a status in the site's `failover`. No other
    /// request reaches two origins.
    ///
    /// `slot` is freed when the response body ends or is dropped. A tunnel does not keep it. A request with an
    /// [`Applicant`] extension also waits for its turn at each origin.
    ///
    /// # Errors
    ///
    /// The last origin's failure.
    pub async fn fetch(
        &self,
        site: &SiteOrigins,
        key: Key,
        host: &str,
        request: Request<Body>,
        mut slot: OriginSlot,
    ) -> Result<Response<OriginBody>, OriginError> {
        let (mut parts, mut body) = request.into_parts();
        let has_no_body = body.is_end_stream();
        let repeatable = has_no_body && parts.method.is_idempotent();
        let is_safe = has_no_body && parts.method.is_safe() && !parts.headers.contains_key(UPGRADE);
        let mut last_error = None;
        let mut newest = None;
        let applicant = parts.extensions.remove::<Applicant>();
        // The URL of a call names a method, whose load all origins must share.
        let is_spread = parts.method == Method::POST && grpc::calls_method(&parts.headers);
        let random = is_spread.then(|| Key::of(&[&rand::random::<[u8; 8]>()]));
        let order = self.order(site, random.unwrap_or(key), &parts.extensions);
        let tried = order.len().min(ORIGINS_TRIED_MAX);
        for (n, endpoint) in order.into_iter().take(tried).enumerate() {
            let origin = &endpoint.origin;
            // A backup bucket cannot take an upload, and its 405 would hide the failure of the first origin.
            if origin.s3.is_some() && n > 0 && !is_safe {
                continue;
            }
            let host = site.origin_host_header(origin, host);
            let is_call = is_call(origin, &parts.headers);
            let waiting = self.turn(site, origin, applicant.as_ref(), &parts.uri, !has_no_body);
            let turn = match waiting.await {
                Ok(turn) => turn,
                Err(error) => {
                    last_error = Some(error);
                    break;
                }
            };
            let fetching = self.fetch_from(site, endpoint, host, &mut parts, body, repeatable);
            let result =
                response::wait_for_head(pin!(fetching), is_call.then_some(&mut slot)).await;
            if let Some(turn) = turn {
                turn.end(result.as_ref().ok().map(|(response, _)| response.status()));
            }
            let (response, withheld) = match result {
                Ok(received) => received,
                Err(error) => {
                    let fault = error.fault;
                    last_error =
                        Some(self.record_failure(site, &origin.url, &parts, fault, error.detail));
                    self.avoid_if_unreachable(site, origin, fault);
                    body = match error.body {
                        _ if is_safe => empty(),
                        Some(again) if fault.is_connect() => again,
                        _ => break,
                    };
                    continue;
                }
            };
            body = empty();
            let seeks_version = (newest.as_ref())
                .is_some_and(|(first, _, _)| response::has_other_version(&parts.headers, first));
            if seeks_version && response.status() != StatusCode::PARTIAL_CONTENT {
                continue;
            }
            let fails_over = triggers_failover(site, response.status())
                || response::has_other_version(&parts.headers, &response);
            // After a failover, this response is still used if all other origins fail.
            newest = Some((response, withheld, endpoint));
            if !fails_over || !is_safe {
                break;
            }
        }
        if let Some((response, withheld, endpoint)) = newest {
            let response = response::validate_response(
                response,
                withheld,
                &parts.headers,
                slot,
                site,
                endpoint,
            )?;
            return self
                .accept_response(response, &parts, site, endpoint, key)
                .await;
        }
        Err(last_error.unwrap_or_else(|| OriginError {
            kind: Fault::Connect,
            origin: String::new(),
            detail: "the site has no origin".into(),
        }))
    }

    /// Waits for a turn at `origin`, if there is an `applicant`.
    async fn turn(
        &self,
        site: &Site,
        origin: &Origin,
        applicant: Option<&Applicant>,
        uri: &Uri,
        has_body: bool,
    ) -> Result<Option<Turn>, OriginError> {
        let workers = site.origin_workers;
        let needs_turn =
            |applicant: &&Applicant| self.protection.needs_turn(applicant.claim, workers);
        let Some(applicant) = applicant.filter(needs_turn) else {
            return Ok(None);
        };
        let round_trip = workers.and_then(|_| self.round_trips.of(&latency::own_label(origin)));
        let request = TurnRequest {
            applicant,
            origin,
            workers,
            round_trip: round_trip.unwrap_or_default(),
            target: uri.path_and_query().map_or("/", PathAndQuery::as_str),
            has_body,
        };
        let _counted = self.queue(&site.name).count_awaited_turn();
        let turn = self.protection.turn(request).await;
        turn.map(Some).ok_or_else(|| OriginError {
            kind: Fault::Overloaded,
            origin: origin.url.clone(),
            detail: "other requests came first".to_owned(),
        })
    }

    /// Returns the site's origins in the order to try for `key`, starting with one that the request's `extensions` name.
    fn order<'a>(
        &self,
        site: &'a SiteOrigins,
        key: Key,
        extensions: &Extensions,
    ) -> Vec<&'a Arc<Endpoint>> {
        let mut origins = self.states.order(site, key, Instant::now());
        if let Some(Preferred(preferred)) = extensions.get() {
            origins.sort_by_key(|(index, _)| index != preferred);
        }
        let mut order = Vec::from_iter(
            origins
                .into_iter()
                .map(|(index, _)| &site.endpoints()[index]),
        );
        if let Some(existing) = extensions.get().and_then(Login::origin) {
            order.sort_by_key(|endpoint| !endpoint.has_key(&existing));
        }
        order
    }

    /// Lets the next requests try the site's other origins first, if `fault` is a failure to connect.
    fn avoid_if_unreachable(&self, site: &Site, origin: &Origin, fault: Fault) {
        if fault.is_connect() && site.origins.len() > 1 {
            // The same URL is another server in each tunnel.
            let is_own = fault.is_site_specific() || origin.tunnel.is_some();
            let site = is_own.then_some(site);
            self.states.mark_unreachable(site, origin, Instant::now());
        }
    }

    /// Records a failure, and describes it for the caller.
    fn record_failure(
        &self,
        site: &Site,
        url: &str,
        request: &Parts,
        fault: Fault,
        detail: String,
    ) -> OriginError {
        self.failures.record_fault(
            &site.name,
            url,
            fault,
            &detail,
            Some(RequestTags::of(request)),
        );
        if fault.is_unreachable() {
            self.latencies.expedite(site);
        }
        OriginError {
            kind: fault,
            origin: url.to_owned(),
            detail,
        }
    }

    /// Fetches the response of one origin, which may take several requests, and records that the origin works.
    async fn fetch_from(
        &self,
        site: &Site,
        endpoint: &Endpoint,
        host: &str,
        parts: &mut Parts,
        body: Body,
        repeatable: bool,
    ) -> Result<Received, SendError> {
        let origin = &endpoint.origin;
        // The futures of the rarer cases are boxed, so that they do not enlarge that of every request.
        if let Some(bucket) = &origin.s3 {
            let response = match bucket::object_path(origin, bucket, parts) {
                Ok(path) => {
                    let fetching = self.fetch_from_bucket(site, origin, bucket, &path, parts);
                    let fetched = Box::pin(fetching).await;
                    let response = fetched.map_err(|error| self.explain_timeout(origin, error))?;
                    self.failures.record_response(&site.name, &origin.url);
                    response
                }
                Err(status) => storage::plain_error(status, &HeaderMap::new()),
            };
            return Ok((storage::for_method(&parts.method, response), None));
        }
        let sending = self.send_to(site, endpoint, host, parts, body, repeatable);
        let (mut response, withheld) = sending.await?;
        if matches!(parts.method, Method::GET | Method::HEAD) {
            if let Some(target) = overrides::without_overrides(&parts.uri, response.headers()) {
                let again = self.repeat_for(site, endpoint, host, parts, target, response);
                response = Box::pin(again).await?;
            }
            if response.status().is_redirection() && !site.follow_redirects.is_empty() {
                let following = self.follow_redirects(site, origin, parts, response);
                response = storage::for_method(&parts.method, Box::pin(following).await?);
            }
        }
        self.failures
            .record_status(&site.name, &origin.url, response.status());
        Ok((response, withheld))
    }

    /// Repeats a request for `target`, which lacks the [`overrides`] that led to the response `first`. If the bucket
    /// refuses that, they were part of a presigned URL, and `first` is returned for this visitor alone.
    async fn repeat_for(
        &self,
        site: &Site,
        endpoint: &Endpoint,
        host: &str,
        parts: &Parts,
        target: Uri,
        mut first: Response<IncomingBody>,
    ) -> Result<Response<IncomingBody>, SendError> {
        let mut parts = parts.clone();
        parts.uri = target;
        let sending = self.send_to(site, endpoint, host, &mut parts, empty(), true);
        let (second, _) = sending.await?;
        if !matches!(second.status().as_u16(), 400 | 401 | 403) {
            return Ok(second);
        }
        overrides::forbid_storing(first.headers_mut());
        Ok(first)
    }

    /// Sends the request to one origin that is not a bucket.
    async fn send_to(
        &self,
        site: &Site,
        endpoint: &Endpoint,
        host: &str,
        parts: &mut Parts,
        body: Body,
        repeatable: bool,
    ) -> Result<Received, SendError> {
        let origin = &endpoint.origin;
        let mut timeouts = timeouts(site);
        if is_call(origin, &parts.headers) {
            timeouts.head = grpc::NO_TIMEOUT;
        }
        if let Some(tunnel) = &origin.tunnel {
            timeouts.connect += CONNECT_ROUND_TRIPS * self.tunnels.round_trip(tunnel);
        }
        if let Some(urls) = parts.extensions.get::<OwnUrls>() {
            urls.set(origin, host, &mut parts.headers);
        }
        let unusable = |detail| SendError::new(Fault::Connect, detail);
        let host =
            HeaderValue::try_from(host).map_err(|e| unusable(format!("host {host:?}: {e}")))?;
        let pool = match origin.tunnel {
            Some(_) => &self.pool(site, origin),
            None => endpoint.pool.get_or_init(|| self.pool(site, origin)),
        };
        if let Err(reason) = self.credentials.authorize(site, parts).await {
            return Err(SendError {
                body: Some(body),
                ..SendError::new(Fault::Credentials, reason)
            });
        }
        parts.headers.insert(HOST, host);
        let build = |body| {
            let mut request = Request::new(body);
            *request.method_mut() = parts.method.clone();
            *request.uri_mut() = parts.uri.clone();
            *request.headers_mut() = parts.headers.clone();
            *request.extensions_mut() = parts.extensions.clone();
            request
        };
        let reuse = if repeatable {
            Reuse::Allowed
        } else {
            Reuse::Fresh
        };
        self.events.origin_attempt(&site.name);
        let mut sent = pool
            .send_to(endpoint.destination.clone(), build(body), timeouts, reuse)
            .await;
        if repeatable && matches!(&sent, Err(e) if e.reused) {
            self.events.origin_attempt(&site.name);
            sent = pool
                .send_to(
                    endpoint.destination.clone(),
                    build(empty()),
                    timeouts,
                    Reuse::Never,
                )
                .await;
        }
        let reply = sent.map_err(|error| self.explain_timeout(origin, error))?;
        Ok((reply.response, reply.withheld))
    }
}

fn timeouts(site: &Site) -> RequestTimeouts {
    RequestTimeouts {
        connect: TimeLimit(site.connect_timeout.0).get(),
        head: TimeLimit(site.first_byte_timeout.0).get(),
    }
}

/// Checks whether a request with these headers is a gRPC call to an origin that can stream it.
pub fn is_call(origin: &Origin, headers: &HeaderMap) -> bool {
    origin.http2 && grpc::is_grpc(headers)
}

/// Checks whether this status makes the site fail over to another origin.
fn triggers_failover(site: &Site, status: StatusCode) -> bool {
    let within = |s: &Statuses| (s.first..=s.last).contains(&status.as_u16());
    site.failover.iter().any(within)
}

fn uri_at(origin: &str, path: Option<&PathAndQuery>) -> Result<Uri, http::Error> {
    let mut parts = Uri::try_from(origin)?.into_parts();
    parts.path_and_query = Some(
        path.cloned()
            .unwrap_or_else(|| PathAndQuery::from_static("/")),
    );
    Ok(Uri::from_parts(parts)?)
}

#[cfg(test)]
mod tests;
