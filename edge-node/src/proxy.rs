//! The visitor's path. This file has the phases of a request, in order:
//!
//! 1. [`Proxy::respond`] starts its accounting.
//! 2. [`Proxy::dispatch`] validates it, and gets its site and its [plan](rule_engine::plan).
//! 3. [`Proxy::apply_access_rules`] applies the access checks. Those for misses follow in its [`Gate`], if it needs the origin.
//! 4. [`Proxy::serve`] carries out the plan's action: this node's own response, a pass, or a lookup, for which a
//!    [`VisitorSearch`](fetch::VisitorSearch) finds or fetches the object.
//! 5. [`Proxy::admit_transfer`] takes the memory for a large body.
//! 6. [`Proxy::finish`] turns an error into a response, and applies the site's response headers.
//!
//! A cacheable response is always read from an entry, complete or growing, so the same code delivers a hit, a miss and
//! a coalesced request.
//!
//! The modules form layers. Each uses only those that come later in this list:
//!
//! 1. [`fast`]: [`FastProxy`] serves hits for plain requests, and leaves the rest to `Proxy`.
//! 2. [`receive`], [`cached`], [`pass`], [`respond`]: the steps by which [`Proxy`] serves a client.
//! 3. [`access`]: rate limits, logins, signed links, the browser challenge and the protocols of access services.

mod access;
mod cached;
mod fast;
mod pass;
mod receive;
pub(crate) mod respond;

use std::sync::Arc;

use arc_swap::ArcSwap;
use cache::{
    Source,
    deliver::cache_status::Fwd,
    memory::transfers::{Transfer, TransferKind, UPSTREAM_BYTES},
    policy::headers::FALLBACK,
};
use fetch::{
    Fetcher, GuestRequests, Miss, MissRules as _, Page, Services, SiteRequest, WhenFull,
    add_server_timing,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::Body as _;
use metrics::RequestOutcome;
use rule_engine::{forward, plan::Action, public_endpoints::SchemeDecision};
use runtime::{
    log_limit::LogLimit,
    request_error::{Kind, ServeError},
};
use serve::{Connection, body::RequestBody, floods::Floods, visitor::TrustedProxies};
use tokio::sync::watch;
use upstream::http_client::grpc;
use wire::visit;

use self::{
    access::AccessControl,
    receive::gate::Gate,
    respond::{
        alt_svc,
        body::{InFlightRequest, Payload, Trace},
        build_response,
        compressor::Compressor,
    },
};
pub(crate) use self::{
    fast::{FastProxy, multiplexed::LastSite},
    pass::upload::UploadLimits,
    receive::purge_methods::is_purge,
};
use crate::{certificates::Certificates, config::Config, telemetry::records::Records};

/// The memory of a response that its client reads slowly: chunks, TLS records and the kernel's send queue.
const HTTP1_BYTES: u64 = 192 << 10;
/// The same over HTTP/2 and HTTP/3, whose libraries hold a further chunk.
const STREAM_BYTES: u64 = 256 << 10;

/// The handler for client requests. A cloneable handle.
#[derive(Clone)]
pub(crate) struct Proxy {
    state: Arc<ProxyState>,
}

/// The state that only client requests need.
struct ProxyState {
    fetcher: Arc<Fetcher>,
    guests: Arc<GuestRequests>,
    /// The counters and keys of access rules.
    access: AccessControl,
    compressor: Compressor,
    /// The certificates, which supply responses to ACME challenges.
    certificates: Certificates,
    floods: Floods,
    records: Records,
    /// Maximum number of headers in a request.
    head_fields_max: usize,
    upload: ArcSwap<UploadLimits>,
    trusted_proxies: ArcSwap<TrustedProxies>,
    /// The rate limit for warnings about untrusted proxies.
    untrusted_proxy_log: LogLimit,
    /// The rate limit for warnings about refused uploads.
    refused_upload_log: LogLimit,
    /// The shutdown signal for tunnels. Each tunnel holds a receiver.
    tunnels: watch::Sender<bool>,
    /// This node's member of `Via` in responses.
    via: HeaderValue,
    /// The `Alt-Svc` value that advertises HTTP/3.
    http3: Option<HeaderValue>,
}

impl Proxy {
    /// Creates a proxy that fills the cache through `fetcher`. `http3` is the port advertised for HTTP/3.
    pub(crate) fn new(
        fetcher: Fetcher,
        config: &Config,
        certificates: Certificates,
        floods: Floods,
        records: Records,
        http3: Option<u16>,
    ) -> Self {
        let via = forward::via(Version::HTTP_11, &fetcher.services().me).concat();
        let secret = config
            .cluster
            .as_ref()
            .map(|cluster| cluster.secret.clone());
        let trusted_proxies = TrustedProxies::new(&config.listen.trusted_proxies);
        let fetcher = Arc::new(fetcher);
        let state = Arc::new(ProxyState {
            compressor: Compressor::new(fetcher.services().clone()),
            access: AccessControl::new(secret),
            guests: Arc::new(GuestRequests::new(fetcher.clone())),
            fetcher,
            certificates,
            floods,
            records,
            head_fields_max: config.limits.head_fields,
            upload: ArcSwap::from_pointee(UploadLimits::of(&config.limits)),
            trusted_proxies: ArcSwap::from_pointee(trusted_proxies),
            untrusted_proxy_log: LogLimit::default(),
            refused_upload_log: LogLimit::default(),
            tunnels: watch::Sender::new(false),
            via: HeaderValue::try_from(via).expect("a node ID is visible ASCII"),
            http3: http3.map(alt_svc::http3),
        });
        Self { state }
    }

    /// Returns the fetcher, which fills the cache for visitors and other nodes.
    pub(crate) fn fetcher(&self) -> &Arc<Fetcher> {
        &self.state.fetcher
    }

    fn services(&self) -> &Services {
        self.state.fetcher.services()
    }

    /// Sets the trusted proxies. The change applies to new connections.
    pub(crate) fn set_trusted_proxies(&self, proxies: TrustedProxies) {
        self.state.trusted_proxies.store(Arc::new(proxies));
    }

    /// Sets the limits for request bodies.
    pub(crate) fn set_upload_limits(&self, limits: UploadLimits) {
        self.state.upload.store(Arc::new(limits));
    }

    /// Waits briefly for running fills to finish, then refuses new ones.
    pub(crate) async fn drain(&self) {
        self.fetcher().drain().await;
    }

    /// Handles one request. Errors are turned into responses.
    pub(crate) async fn handle(
        &self,
        request: Request<RequestBody>,
        connection: &Arc<Connection>,
    ) -> Response<Payload> {
        let version = request.version();
        let request_guard = connection.begin_response();
        let mut response = self.respond(request, connection).await;
        self.add_alt_svc(connection, version, response.headers_mut());
        response.body_mut().attach_guard(request_guard);
        response
    }

    async fn respond(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
    ) -> Response<Payload> {
        if let Some(is_own) = visit::is_from_cluster(&request, self.state.access.secret.as_ref()) {
            return Box::pin(self.respond_to_visit(request, connection, is_own)).await;
        }
        let is_head = request.method() == Method::HEAD;
        let is_call = grpc::is_native(request.headers());
        let mut in_flight = self.start_accounting(&request, connection);
        let mut response = self.dispatch(request, connection, &mut in_flight).await;
        if is_head {
            // Error responses may be built without knowing the request method, so drop the body here.
            response.body_mut().discard();
        }
        in_flight.attach_to(&mut response, &self.services().me);
        if is_call {
            // Logs and metrics keep the HTTP status.
            respond::convert_error_for_grpc(&mut response);
        }
        response
    }

    /// Validates a request, finds its site, and serves it.
    async fn dispatch(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
        in_flight: &mut InFlightRequest,
    ) -> Response<Payload> {
        let flaw = connection.next_flaw();
        if let Some(origin_response) = self.acme_challenge(&request) {
            return origin_response;
        }
        if is_purge(&request) {
            if let Err(error) = receive::parse::check_framing(flaw, request.headers()) {
                let request_line = format!("{} {}", request.method(), request.uri());
                return self.error_response(None, request_line, &error, true);
            }
            return Box::pin(self.purge(request, connection)).await;
        }
        let method = request.method().clone();
        let uri = request.uri().clone();
        // If the request is rejected, close the connection: its body is not read, so the start of the next request
        // cannot be found. No further request is read after a malformed header block either.
        let closes = flaw.is_some()
            || request.version() < Version::HTTP_2 && !request.body().is_end_stream();
        let (mut site_request, upgrade, body) =
            match self.receive(request, connection, flaw, in_flight.identity()) {
                Ok((request, upgrade, body)) => (Arc::new(request), upgrade, body),
                Err(error) => {
                    return self.error_response(None, format!("{method} {uri}"), &error, closes);
                }
            };
        in_flight.belongs_to(&site_request);
        let has_body = !body.is_end_stream();
        let mut body = Some(body);
        let mut cookies = Vec::new();
        let unshared = Arc::get_mut(&mut site_request).expect("the request is new");
        let admitted = (self.apply_access_rules(unshared, &mut body, &mut cookies)).await;
        let mut gate = Gate::new(self, site_request, cookies);
        let result = match admitted {
            Ok(()) => self.serve(&mut gate, upgrade, body, has_body).await,
            Err(error) => Err(error),
        };
        let result = match result {
            Ok(response) => self.admit_transfer(&gate.request, response).await,
            Err(error) => Err(error),
        };
        if let Ok(response) = &result {
            in_flight.set_unedited_response(response.headers());
        }
        let response = self.finish(gate, result, closes).await;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            connection.set_tunnel();
        }
        response
    }

    /// Applies the access rules, which may add an identity, and checks the purge state. The request does not change after
    /// that.
    async fn apply_access_rules(
        &self,
        request: &mut SiteRequest,
        body: &mut Option<RequestBody>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<(), ServeError> {
        if request.decisions.scheme == SchemeDecision::Serve {
            self.authorize(request, body, cookies).await?;
        }
        if matches!(request.action, Action::LookUp) {
            request.check_purge_state().await;
        }
        Ok(())
    }

    /// Carries out the request's plan.
    async fn serve(
        &self,
        gate: &mut Gate,
        upgrade: Option<hyper::upgrade::OnUpgrade>,
        body: Option<RequestBody>,
        has_body: bool,
    ) -> Result<Response<Payload>, ServeError> {
        let request = &gate.request;
        let mut own_response = match &request.action {
            Action::RefusePlainHttp => return Err(ServeError::new(Kind::PlainHttp, "")),
            Action::RedirectToHttps => self.redirect_to_https(request)?,
            // The access checks have already returned the exact reason.
            Action::Refuse => return Err(ServeError::new(Kind::Denied, "")),
            Action::Preflight(headers) => self.own_response(
                request,
                StatusCode::NO_CONTENT,
                HeaderMap::clone(headers),
                "preflight",
            ),
            Action::Redirect(line) => self.redirect(request, line)?,
            Action::RefuseAmbiguousPath => return Err(ServeError::new(Kind::AmbiguousPath, "")),
            Action::Respond(fixed) => self.fixed_response(request, fixed),
            Action::NoOrigin => return Err(ServeError::new(Kind::NoOrigin, "")),
            Action::LookUp if !has_body && request.client.login.is_none() => {
                return self.serve_from_cache(gate).await;
            }
            Action::LookUp | Action::Pass => {
                return self.forward(gate, upgrade, body, has_body).await;
            }
        };
        // On HTTP/1.1, the next request cannot be found if this body is not read.
        if has_body && request.head.version < Version::HTTP_2 {
            own_response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(own_response)
    }

    /// Sends a request to the origin without a lookup.
    async fn forward(
        &self,
        gate: &mut Gate,
        upgrade: Option<hyper::upgrade::OnUpgrade>,
        body: Option<RequestBody>,
        has_body: bool,
    ) -> Result<Response<Payload>, ServeError> {
        let request = &gate.request;
        if let Some(last) = self.max_forwards_response(request) {
            return last;
        }
        if let Some(upgrade) = upgrade {
            gate.admit().await?;
            return Box::pin(self.tunnel(gate, upgrade)).await;
        }
        if !matches!(request.head.method, Method::GET | Method::HEAD) {
            // The response cannot be refused, so the request waits until there is room for one.
            let page = Transfer::new(TransferKind::Page, UPSTREAM_BYTES);
            self.fetcher()
                .transfer_memory(Some(page), request, WhenFull::Wait)
                .await?;
            return self.pass(gate, body, &Miss::new(Fwd::Method)).await;
        }
        if request.cache_control.only_if_cached && !has_body {
            return Err(ServeError::new(Kind::OnlyIfCached, ""));
        }
        let body = body.filter(|_| has_body);
        self.pass(gate, body, &Miss::new(Fwd::Bypass)).await
    }

    /// Waits for the memory that the body of `response` needs on its way to the client.
    async fn admit_transfer(
        &self,
        request: &SiteRequest,
        mut response: Response<Payload>,
    ) -> Result<Response<Payload>, ServeError> {
        let bytes = if request.head.version < Version::HTTP_2 {
            HTTP1_BYTES
        } else {
            STREAM_BYTES
        };
        let transfer = response.body().transfer(response.headers(), bytes);
        let when_full = WhenFull::for_response_to(&request.head.method);
        let memory = (self.fetcher().transfer_memory(transfer, request, when_full)).await?;
        response.body_mut().hold(memory);
        Ok(response)
    }

    /// Stops interim responses, and returns the final response with the site's changes. An error `closes` the
    /// connection.
    async fn finish(
        &self,
        mut gate: Gate,
        result: Result<Response<Payload>, ServeError>,
        closes: bool,
    ) -> Response<Payload> {
        let request = &gate.request;
        if let Some(interim) = &request.client.interim {
            interim.end().await;
        }
        let result = match result {
            Ok(response)
                if request.site.protects_substitutes
                    && response.headers().contains_key(FALLBACK) =>
            {
                let (verdict, checks) = request.decisions.fallback;
                let checks = checks.without(request.decisions.checks);
                let checking =
                    Box::pin(self.check_fallback(request, verdict, checks, &mut gate.cookies));
                checking.await.map(|()| response)
            }
            result => result,
        };
        let (mut response, error) = match self.apply_standing(request, result) {
            Ok(response) => (response, None),
            Err(error) => {
                let request_line = format!("{} {}", request.head.method, request.head.uri);
                let planned = Some((&**request, gate.forwarded));
                let response = self.error_response(planned, request_line, &error, closes);
                (response, Some(error))
            }
        };
        if error.is_none() {
            let reader = Page::reader(self.fetcher(), request, &response);
            response.body_mut().set_reader(reader);
        }
        self.edit_response(request, &mut response, error.as_ref(), gate.cookies);
        let started_ms = request.validity.now_ms;
        add_server_timing(
            self.services(),
            request.site(),
            started_ms,
            response.headers_mut(),
        );
        response
    }

    /// Returns this node's own response if `Max-Forwards` forbids forwarding the request (RFC 9110 §7.6.2).
    fn max_forwards_response(
        &self,
        request: &SiteRequest,
    ) -> Option<Result<Response<Payload>, ServeError>> {
        if forward::forwards_left(&request.head.method, &request.head.headers) != Some(0) {
            return None;
        }
        if request.head.method == Method::TRACE {
            return Some(Err(ServeError::new(Kind::Trace, "")));
        }
        let status = StatusCode::OK;
        let mut headers = HeaderMap::new();
        headers.insert(header::ALLOW, forward::ALLOW);
        // RFC 9110 §9.3.7: a response to OPTIONS without content states its length as zero.
        headers.insert(header::CONTENT_LENGTH, 0.into());
        let trace = Trace::of(request, RequestOutcome::Pass, Source::Memory, status);
        Some(Ok(build_response(status, headers, Payload::empty(trace))))
    }
}
