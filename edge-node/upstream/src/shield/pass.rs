//! Uncacheable requests, uploads and WebSockets that reach the origin over a warm link, through the edge nearest to it:
//! the *relay*. The relay neither caches nor changes them.
//!
//! `POST /v1/pass/{key}` carries the request as the origin is to get it: `cdn-request: METHOD TARGET`, `cdn-site`,
//! `cdn-host`, `cdn-claim`, a `cdn-header` for each header, and the body.
//! The response starts with [frames](Frame): `Wait` and
//! `Interim`, then `Private` with the origin's headers, or `OriginError`, or `Refused`. After `Private`, the body
//! follows without frames. An interim 100 says that the origin is reading the request body.
//! After a 101, the two bodies are the two directions of the tunnel.
//!
//! **Invariant:** a request goes to the origin directly as well only if the relay has not sent it, or if it is safe,
//! has no body, and the relay has failed.

mod replay;
pub mod tunnel;

use std::{future::pending, time::Duration};

use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Body as _;
use http_body_util::BodyStream;
use membership::node::NodeId;
use object::key::Key;
use runtime::{causes::error_chain, headers::HeaderText as _, timer::TimeLimit};
use site::Site;
use tokio::time::Instant;
use tracing::debug;

use self::{replay::Replay, tunnel::Tunnel};
use super::{
    Shields,
    protocol::{self, Frame, HOST_HEADER, REQUEST_HEADER, ResponseHead, SITE_HEADER},
};
use crate::{
    http_client::{
        self, Body, Fault, OnInterim, RequestTimeouts, WarmStream, expects_continue, header_case,
        login::{self, Login},
    },
    origin::{
        OriginBody, OriginError, OwnUrls, SiteOrigins, hold_slot, is_event_stream,
        overload::{Applicant, standing::Claim},
        queue::OriginSlot,
        wants_event_stream,
    },
    peers::{BodyReader, PeerError},
};

/// Streams of a warm link that passing requests leave free for fills. A site this busy has warm origin connections.
const RESERVED_STREAMS: usize = 16;
/// Streams that tunnels and event streams leave free, because they keep theirs for long.
const RESERVED_FROM_LONG_LIVED: usize = 32;

/// The result of trying to send a request over a link.
pub enum PassOutcome {
    /// The origin's response or failure, and the relay.
    Relayed(Result<Response<OriginBody>, OriginError>, NodeId),
    /// The request must be sent to the origin directly.
    Direct(Request<Body>, OriginSlot),
}

/// The object that a request to the origin is for.
#[derive(Debug)]
pub struct SiteObject<'a, S = Site> {
    /// The site's settings.
    pub site: &'a S,
    /// The key that selects the origin.
    pub key: Key,
    /// The host that the visitor requested.
    pub host: &'a str,
}

/// A relay, with a stream for one request.
pub struct Relay {
    /// The relay's node ID.
    pub id: NodeId,
    address: String,
    stream: WarmStream,
}

/// The reason why a relay returned no response.
enum Failure {
    /// The request has not reached the origin.
    Unsent(String),
    /// The origin failed.
    Origin(OriginError),
    /// The relay failed, and may have sent the request.
    Relay(PeerError),
}

impl From<PeerError> for Failure {
    fn from(error: PeerError) -> Self {
        Self::Relay(error)
    }
}

impl Shields {
    /// Returns the relay for `request`, if one is faster than the direct route and has a warm link. Logins belong to one
    /// origin connection, and WebDAV headers depend on the origin that is chosen, and gRPC calls have no
    /// timeouts, so such requests have none.
    pub fn relay(&self, site: &SiteOrigins, request: &Request<Body>) -> Option<Relay> {
        let pool = &self.peers.client().ok()?.pool;
        let view = self.peers.view();
        let relays = self.routes(&view, site)?.relays();
        let headers = request.headers();
        let extensions = request.extensions();
        let target = request.uri().path_and_query()?.as_str();
        if relays.is_empty()
            || !self.shares_headers
            || http_client::grpc::is_grpc(headers)
            || !protocol::can_forward(target, headers)
            || login::is_login_request(headers)
            || extensions.get::<Login>().is_some()
            || extensions.get::<OwnUrls>().is_some()
        {
            return None;
        }
        let reserved = if headers.contains_key(header::UPGRADE) || wants_event_stream(headers) {
            RESERVED_FROM_LONG_LIVED
        } else {
            RESERVED_STREAMS
        };
        let health = self.peers.health();
        relays.into_iter().find_map(|hop| {
            let id = &hop.node.id;
            let address = self.peers.address(hop.node);
            let is_reliable = health.with(id, |health| health.is_reliable(Instant::now()));
            Some(Relay {
                stream: is_reliable.then(|| pool.warm_stream(address, reserved))??,
                id: id.clone(),
                address: address.to_owned(),
            })
        })
    }

    /// Sends `request` to the origin through `relay`. The other arguments are as for
    /// [`Origins::fetch`](crate::origin::Origins::fetch). A 101 response has a [`Tunnel`] extension.
    pub async fn pass(
        &self,
        relay: Relay,
        object: SiteObject<'_>,
        request: Request<Body>,
        slot: OriginSlot,
    ) -> PassOutcome {
        let id = relay.id.clone();
        let (parts, body) = request.into_parts();
        let is_upgrade = parts.headers.contains_key(header::UPGRADE);
        let is_safe = parts.method.is_safe() && body.is_end_stream() && !is_upgrade;
        let replay = Replay::new(body, expects_continue(&parts.headers));
        let (tunnel, body) = if is_upgrade {
            Some(tunnel::open()).unzip()
        } else {
            (None, None)
        };
        let body = body.unwrap_or_else(|| replay.body());
        let exchange = self.exchange(relay, object, &parts, body, &replay);
        // Waiting for the relay also probes it, so that other requests avoid it if it hangs.
        let hang = async {
            let error = self.peers.until_suspected(&id).await;
            if is_safe { error } else { pending().await }
        };
        let result = tokio::select! {
            biased;
            result = exchange => result,
            error = hang => Err(error.into()),
        };
        let (may_repeat, kind, detail) = match result {
            Ok((head, frames)) => match response(head, frames, tunnel, replay) {
                Ok(mut response) => {
                    if response.body().is_end_stream() {
                        return self.relayed(Ok(response), id);
                    }
                    return self.relayed(hold_slot(&mut response, slot).map(|()| response), id);
                }
                Err(error) => {
                    return self.relayed(Err(relay_error(&id, Fault::InvalidHttp, error)), id);
                }
            },
            Err(Failure::Origin(error)) => return self.relayed(Err(error), id),
            Err(_) if replay.has_failed() => (false, Fault::RequestBody, String::new()),
            Err(Failure::Unsent(detail)) => (true, Fault::Connect, detail),
            Err(Failure::Relay(error)) => (is_safe, Fault::ClosedEarly, error.to_string()),
        };
        debug!(relay = %id, detail, may_repeat, "request over a link failed");
        self.peers.count_result(&id, "pass_failed");
        match may_repeat.then(|| replay.restart()).flatten() {
            Some(body) => PassOutcome::Direct(Request::from_parts(parts, body), slot),
            None => PassOutcome::Relayed(Err(relay_error(&id, kind, detail)), id),
        }
    }

    fn relayed(
        &self,
        result: Result<Response<OriginBody>, OriginError>,
        id: NodeId,
    ) -> PassOutcome {
        self.peers.count_result(&id, "pass");
        PassOutcome::Relayed(result, id)
    }

    /// Sends the request, and reads frames up to the origin's headers. The relay enforces the origin's timeouts.
    async fn exchange(
        &self,
        relay: Relay,
        SiteObject { site, key, host }: SiteObject<'_>,
        parts: &Parts,
        body: Body,
        replay: &Replay,
    ) -> Result<(ResponseHead, BodyReader), Failure> {
        let unsent = |error: &dyn ToString| Failure::Unsent(error.to_string());
        let headers = packed(&site.name, host, parts).map_err(|error| unsent(&error))?;
        let client = self.peers.client()?;
        let path = format!("{}/{key}", wire::PASS);
        let request = client.request_with(Method::POST, &relay.id, &relay.address, &path, headers);
        let request = request.map_err(|error| unsent(&error))?.map(|_| body);
        let first_byte = TimeLimit(site.first_byte_timeout.0).get();
        let timeouts = RequestTimeouts {
            connect: Duration::ZERO,
            head: first_byte,
        };
        let response = match relay.stream.send(request, timeouts).await {
            Ok(timed) if timed.response.status() == StatusCode::OK => timed.response,
            Ok(timed) => return Err(unsent(&timed.response.status())),
            Err(error) if error.fault.is_connect() => return Err(unsent(&error)),
            Err(error) => return Err(Failure::Relay(error.into())),
        };
        let mut frames = BodyReader::new(response.into_body());
        // Heartbeats may be late, and giving up would lose a request that cannot be repeated.
        frames.idle_timeout = frames.idle_timeout.max(first_byte);
        loop {
            match protocol::next_frame(&mut frames, 0).await? {
                Frame::Wait => {}
                Frame::Interim(head) => {
                    let interim = head.into_response(true)?;
                    if interim.status() == StatusCode::CONTINUE {
                        replay.confirm();
                    } else if let Some(on_interim) = parts.extensions.get::<OnInterim>() {
                        on_interim.send(interim.status(), interim.headers());
                    }
                }
                Frame::Private(head) => return Ok((*head, frames)),
                Frame::Refused(refusal) => return Err(unsent(&refusal.label())),
                Frame::OriginError(error) if error.kind.is_connect() => return Err(unsent(&error)),
                Frame::OriginError(error) => return Err(Failure::Origin(*error)),
                _ => return Err(PeerError::InvalidResponse("unexpected frame".into()).into()),
            }
        }
    }
}

fn relay_error(relay: &NodeId, kind: Fault, detail: impl ToString) -> OriginError {
    OriginError {
        kind,
        origin: format!("(through {relay})"),
        detail: detail.to_string(),
    }
}

/// Builds the origin's response from its `head` and the rest of `frames`. The body keeps `replay` until it is dropped.
fn response(
    head: ResponseHead,
    frames: BodyReader,
    tunnel: Option<Tunnel>,
    replay: Replay,
) -> Result<Response<OriginBody>, PeerError> {
    replay.record_response();
    let length = head.length();
    let is_switch = |status| status == StatusCode::SWITCHING_PROTOCOLS && tunnel.is_some();
    let head = head.into_response_if(|status| is_switch(status) || !status.is_informational())?;
    let (mut parts, ()) = head.into_parts();
    header_case::unpack(&mut parts.headers, &mut parts.extensions);
    let mut head = Response::from_parts(parts, ());
    let (first, mut rest) = frames.into_rest();
    rest.expect(length, tunnel.is_some() || is_event_stream(head.headers()));
    let first = stream::iter((!first.is_empty()).then(|| Ok(http_body::Frame::data(first))));
    let rest =
        first.chain(BodyStream::new(rest).map(|frame| frame.map_err(|error| error_chain(&error))));
    if let Some(tunnel) = tunnel.clone().filter(|_| is_switch(head.status())) {
        tunnel.receive(rest);
        head.extensions_mut().insert(tunnel);
    } else if length != Some(0) {
        let rest = rest.inspect(move |_| _ = &replay);
        return Ok(head.map(|()| OriginBody::streamed(rest, length)));
    }
    Ok(head.map(|()| OriginBody::from_node(bytes::Bytes::new())))
}

/// Builds the headers of the request to the relay.
fn packed(site: &str, host: &str, parts: &Parts) -> Result<HeaderMap, PeerError> {
    let target = parts
        .uri
        .path_and_query()
        .map_or("/", |target| target.as_str());
    let mut headers = HeaderMap::new();
    let line = format!("{} {target}", parts.method);
    for (name, value) in [
        (REQUEST_HEADER, &*line),
        (SITE_HEADER, site),
        (HOST_HEADER, host),
    ] {
        let value = HeaderValue::from_bytes(value.as_bytes());
        let mut value = value.map_err(|error| PeerError::InvalidResponse(error.to_string()))?;
        value.set_sensitive(name == REQUEST_HEADER);
        headers.insert(name, value);
    }
    let claim = parts
        .extensions
        .get::<Applicant>()
        .map(|applicant| applicant.claim.to_string());
    if let Some(Ok(claim)) = claim.map(HeaderValue::try_from) {
        headers.insert(protocol::CLAIM_HEADER, claim);
    }
    let mut visitors = parts.headers.clone();
    header_case::pack(&mut visitors, &parts.extensions);
    protocol::pack_headers(&visitors, &mut headers)?;
    Ok(headers)
}

/// A request that passes through this node, as the relay receives it.
pub struct PassedRequest {
    /// The site's name.
    pub site: String,
    /// The key that selects the origin.
    pub key: Key,
    /// The site's name at the origin.
    pub host: String,
    /// The visitor's claim to the time of a saturated origin.
    pub claim: Option<Claim>,
    /// The request for the origin. With `Upgrade`, its body is the visitor's side of the tunnel.
    pub request: Request<Body>,
}

impl PassedRequest {
    /// Reads the request to the origin from a node's `request`. Returns `None` if it is malformed.
    pub fn unpack(request: Request<Body>) -> Option<Self> {
        let (parts, body) = request.into_parts();
        let key = parts
            .uri
            .path()
            .strip_prefix(wire::PASS)?
            .strip_prefix('/')?;
        let text = |name| Some(parts.headers.text(name)?.to_owned());
        let (method, target) = protocol::split(parts.headers.get(REQUEST_HEADER)?, b' ')?;
        let request = Request::builder().method(method).uri(target.as_bytes());
        let mut request = request
            .body(body)
            .ok()
            .filter(|one| one.method() != Method::CONNECT)?;
        *request.headers_mut() = protocol::unpack_headers(&parts.headers)?;
        Some(Self {
            site: text(SITE_HEADER)?,
            key: key.parse().ok()?,
            host: text(HOST_HEADER)?,
            claim: protocol::parse_claim(&parts.headers),
            request,
        })
    }
}
