//! The relay's side of a request that [passes](upstream::shield::pass) through this node to the origin.

use std::sync::Arc;

use bytes::Bytes;
use cache::entry::growing::BodyError;
use futures_util::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper_util::rt::TokioIo;
use rule_engine::rules::selection::Selection;
use runtime::request_error::RETRY_AFTER;
use tokio::sync::{mpsc, oneshot};
use upstream::{
    http_client::{self, Body, OnInterim, header_case},
    origin::{OriginBody, overload::Applicant, queue::OriginSlot},
    shield::{
        pass::{PassedRequest, SiteObject, tunnel},
        protocol::{Frame, ResponseHead, ShieldRefusal},
    },
};

use super::frame_sender::{FRAME_QUEUE_MAX, FrameSender, RequesterGone};
use crate::{
    fetcher::{
        Fetcher,
        admission::{WhenFull, relayed},
        last_hop,
    },
    request::server_timing,
};

/// The body of the response to the requesting node.
type ResponseStream = BoxStream<'static, Result<http_body::Frame<Bytes>, BodyError>>;

/// Starts to send `passed` to the origin. Returns the protocol's frames, followed by the origin's body.
pub(super) fn serve(fetcher: Arc<Fetcher>, passed: PassedRequest) -> ResponseStream {
    let (frames, mut received) = mpsc::channel(FRAME_QUEUE_MAX);
    let (send_body, body) = oneshot::channel();
    tokio::spawn(async move {
        // A requester that disconnects early is not an error.
        if let Ok(Some(body)) = fetch(&fetcher, FrameSender::new(frames), passed).await {
            let _ = send_body.send(body);
        }
    });
    let frames = stream::poll_fn(move |context| received.poll_recv(context));
    let body = stream::once(body).flat_map(stream::iter).flatten();
    Box::pin(
        frames
            .map(|bytes| Ok(http_body::Frame::data(bytes)))
            .chain(body),
    )
}

/// Sends the frames up to the origin's headers, and returns the origin's body if there is a response.
async fn fetch(
    fetcher: &Fetcher,
    mut out: FrameSender,
    PassedRequest {
        site,
        key,
        host,
        claim,
        request,
    }: PassedRequest,
) -> Result<Option<ResponseStream>, RequesterGone> {
    let services = &*fetcher.services;
    let site = services.sites.load().compiled_site(&site).cloned();
    let started_ms = services.now();
    let Some((site, slot)) = site
        .as_deref()
        .and_then(|site| Some((site, OriginSlot::held_elsewhere(&site.config)?)))
    else {
        return out
            .send(&[Frame::Refused(ShieldRefusal::Unknown)])
            .await
            .map(|()| None);
    };
    let (mut parts, body) = request.into_parts();
    header_case::unpack(&mut parts.headers, &mut parts.extensions);
    let mut request = Request::from_parts(parts, body);
    let mut from_visitor = None;
    if request.headers().contains_key(header::UPGRADE) {
        from_visitor = Some(std::mem::replace(request.body_mut(), http_client::empty()));
    } else if !request.body().is_end_stream() {
        request = request.map(|body| continued(body, out.on_interim()));
    }
    request.extensions_mut().insert(out.on_interim());
    if let Some(applicant) = Applicant::new(&site.origins, claim) {
        request.extensions_mut().insert(applicant);
    }
    let when_full = WhenFull::for_response_to(request.method());
    let origins = &services.upstream.origins;
    let host = &host;
    let object = SiteObject { site, key, host };
    let selection = Selection::of(&site.config, request.method(), request.headers());
    let fetching = runtime::boxed(|| last_hop::fetch(origins, object, selection, request, slot));
    let mut response = match out.wait(fetching).await? {
        Ok(response) => response,
        Err(error) => {
            return out
                .send(&[Frame::OriginError(Box::new(error))])
                .await
                .map(|()| None);
        }
    };
    let memory = fetcher
        .admission
        .memory(relayed(&response), None, when_full);
    let memory = out.wait(memory).await?.unwrap_or_else(|_| {
        response = unavailable();
        None
    });
    server_timing::add_hop(services, &site.config, started_ms, response.headers_mut());
    let (mut parts, body) = response.into_parts();
    header_case::pack(&mut parts.headers, &parts.extensions);
    let response = Response::from_parts(parts, body);
    let length = response.body().size_hint().exact();
    let head = ResponseHead::of(&response, length);
    out.send(&[Frame::Private(Box::new(head))]).await?;
    Ok(
        match from_visitor.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            Some(from_visitor) => connect(response, from_visitor).await,
            None => {
                let frames = BodyStream::new(response.into_body());
                Some(stream_of(frames.inspect(move |_| {
                    let _held = &memory;
                })))
            }
        },
    )
}

/// Returns the response in place of one that this node has no memory for. After a refusal, the requester would send
/// the request to the origin again.
fn unavailable() -> Response<OriginBody> {
    let mut response = Response::new(OriginBody::from_node(Bytes::new()));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let no_store = HeaderValue::from_static("no-store");
    (response.headers_mut()).extend([
        (header::RETRY_AFTER, RETRY_AFTER),
        (header::CACHE_CONTROL, no_store),
    ]);
    response
}

/// Makes the first read of `body` send `100 Continue` to the requester, which holds back all or most of the
/// body until then.
fn continued(body: Body, on_interim: OnInterim) -> Body {
    let frames = stream::once(async move {
        on_interim.send(StatusCode::CONTINUE, &HeaderMap::new());
        BodyStream::new(body)
    });
    StreamBody::new(frames.flatten()).boxed_unsync()
}

/// Passes the visitor's bytes to the connection that `response` has upgraded, and returns the origin's bytes.
async fn connect(response: Response<OriginBody>, from_visitor: Body) -> Option<ResponseStream> {
    let origin = TokioIo::new(hyper::upgrade::on(response).await.ok()?);
    let (from_origin, to_origin) = tokio::io::split(origin);
    tokio::spawn(tunnel::write_frames(
        BodyStream::new(from_visitor),
        to_origin,
    ));
    Some(stream_of(tunnel::frames_of(from_origin)))
}

fn stream_of<E: ToString>(
    frames: impl Stream<Item = Result<http_body::Frame<Bytes>, E>> + Send + 'static,
) -> ResponseStream {
    Box::pin(frames.map(|frame| frame.map_err(BodyError::other)))
}
