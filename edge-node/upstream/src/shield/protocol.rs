//! The protocol between a shield and the nodes that request objects from it.
//!
//! `GET /v1/fill/{key}?level=region` (or `cluster`) requests an object from the key's shield, which fetches it on a
//! miss. The key is derived from `cdn-site`, `cdn-host` and the target: the shield recomputes it, so they need no MAC
//! of their own. `cdn-have` is the entity tag of the requester's copy.
//!
//! A *forwarded* request carries the visitor's request: `cdn-request: VERSION TARGET`, and `cdn-header: NAME:VALUE` for
//! each of its headers. The shield sends it to the origin, and forwards the response even if it may not be stored. It has
//! no `cdn-target`, so a shield of an older release refuses it before contacting the origin.
//!
//! An *anonymous* request has `cdn-target`, and those of the visitor's headers that [may reach
//! peers](crate::peers::may_reach_peers). It only gets responses that may be stored. Older releases send no others.
//!
//! `cdn-purged` says which purges the requester knows. A shield that lacks some of them catches up first, or responds
//! that it is behind.
//!
//! `cdn-next: asked` marks the request to a second shield.
//!
//! `cdn-slice: PIECE,KEY` requests one piece as an object of its own: piece number `PIECE` of the object `KEY`.
//! Requests to holders use the header in the same way.
//!
//! `cdn-confirmed: VERSION` requests the body of one version, without any visitor's headers. The version is part of the
//! key, so a shield of an older release refuses the request.
//!
//! `cdn-swarm: 1` says that the requester can get pieces from other nodes that fetch the object at the same time. Older
//! releases have another header and protocol for that, so the whole body is forwarded between them and this one.
//!
//! `cdn-authors: 1` says that the requester verifies the [author](object::manifest::author) of an object. A
//! body that is forwarded while it arrives can be signed only at its end, so the signature follows in a
//! [frame](Frame::Author) of its own. A node may store an unsigned object, but does not pass it to other nodes.
//!
//! The response begins at once, with 200, or 503 when busy. [Frames](Frame) follow as soon as there is something to
//! send. Until then, [`Frame::Wait`] distinguishes a shield that is waiting from one that is down.

mod failure;
mod frame;
pub(super) mod page_file;
mod private;
mod request;

use std::{fmt, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use object::{manifest::author::Author, source_error::SourceError};
use runtime::clock::millis;

use self::request::set_next_header;
pub use self::{
    failure::{OriginFailure, OriginFault},
    frame::{
        BLOCK_BYTES, CONTROL_FRAME_BYTES_MAX, Frame, HEARTBEAT_INTERVAL, PADDED_WAIT_FRAME,
        PieceAt, ShieldHead, ShieldRefusal, SwarmStart,
    },
    private::{ConditionsSent, PrivateResponse, ResponseHead},
    request::{
        CLAIM_HEADER, Forwarded, HAVE_HEADER, SLICE_HEADER, SWARM_HEADER, ShieldRequest, Slice,
        VisitorRequest, anonymous_headers, is_for_second_shield, parse_claim, parse_confirmed,
        parse_first_piece, parse_purge_position, parse_scheme_and_port, parse_slice, parse_visitor,
        request_headers,
    },
};
pub(super) use self::{
    frame::next_frame,
    request::{REQUEST_HEADER, can_forward, pack_headers, split, unpack_headers},
};
use super::route::ShieldTarget;
pub use crate::peers::{
    AUTHORS_HEADER, HOST_HEADER, PORT_HEADER, SCHEME_HEADER, SITE_HEADER, TARGET_HEADER,
    url_headers,
};
use crate::{
    http_client::OnInterim,
    peers::{BodyReader, PeerClient, PeerError, PeerRequest},
};

/// The response of a shield.
#[derive(Debug)]
pub enum ShieldResponse {
    /// An object, whose body follows.
    Object(Box<ShieldBody>),
    /// This node's copy is still valid, with this metadata.
    NotModified(Box<ShieldHead>),
    /// The origin's response to this request, which the shield does not store.
    Private(Box<PrivateResponse>),
    /// The shield returned no object; holds the reason.
    Refused(ShieldRefusal),
}

/// Why a body that a shield forwards ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShieldBodyError {
    /// The shield failed; another one may work.
    #[error("shield {0}")]
    Shield(PeerError),
    /// The shield's own fetch of the body failed.
    #[error("{0}")]
    Source(SourceError),
    /// The shield gets the body from a swarm, which this node should join too.
    #[error("the cluster's shield distributes the object in a swarm")]
    InSwarm,
}

/// A part of a forwarded body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BodyPart {
    /// The next bytes: of the body, or of the last piece that was announced without a holder.
    Bytes(Bytes),
    /// The rest of the body is transferred as pieces.
    Swarm(SwarmStart),
    /// The source of a piece.
    Piece(PieceAt),
}

/// An object that a shield forwards, perhaps while it is still being filled.
pub struct ShieldBody<Head = ShieldHead> {
    /// The object's metadata.
    pub head: Head,
    /// The author that the shield reports, once the body has ended.
    pub author: Option<Author>,
    /// The trailers, once the body has ended.
    pub trailers: Option<HeaderMap>,
    frames: BodyReader,
    label: &'static str,
    total: u64,
    blocks: u32,
    ended: bool,
}

impl<Head: fmt::Debug> fmt::Debug for ShieldBody<Head> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShieldBody")
            .field("head", &self.head)
            .finish_non_exhaustive()
    }
}

impl<Head> ShieldBody<Head> {
    fn new(head: Head, frames: BodyReader) -> Self {
        Self {
            head,
            author: None,
            trailers: None,
            frames,
            label: "",
            total: 0,
            blocks: 0,
            ended: false,
        }
    }

    /// Attaches `request` to the body, so that it ends when the body does. A success is counted under the metric
    /// `label`.
    pub(super) fn report_to(&mut self, request: PeerRequest, label: &'static str) {
        self.frames.request = Some(request);
        self.label = label;
    }

    /// Gives up the shield only after this `silence`, whatever its probes say.
    pub(crate) fn tolerate(&mut self, silence: Duration) {
        self.frames.is_probed = false;
        self.frames.idle_timeout = silence;
    }

    /// Returns the next part, with verified bytes; `None` after the end and after an error.
    ///
    /// # Errors
    ///
    /// The shield or its source failed; earlier parts are valid.
    pub async fn next(&mut self) -> Option<Result<BodyPart, ShieldBodyError>> {
        while !self.ended {
            let failed = match next_frame(&mut self.frames, self.blocks).await {
                Ok(Frame::Wait | Frame::Interim(_)) => continue,
                Ok(Frame::Trailers(trailers)) => {
                    self.trailers = Some(trailers);
                    continue;
                }
                Ok(Frame::Block(bytes)) => {
                    self.total += bytes.len() as u64;
                    self.blocks += 1;
                    return Some(Ok(BodyPart::Bytes(bytes)));
                }
                Ok(Frame::Swarm(start)) => return Some(Ok(BodyPart::Swarm(start))),
                Ok(Frame::Piece(at)) => return Some(Ok(BodyPart::Piece(at))),
                Ok(Frame::Author(author)) => {
                    self.author = Some(*author);
                    continue;
                }
                Ok(Frame::End(total)) if total == self.total => None,
                Ok(Frame::End(total)) => {
                    let detail = format!("received {} of {total} bytes", self.total);
                    Some(ShieldBodyError::Shield(invalid_response(detail)))
                }
                Ok(Frame::Failed(error)) => Some(ShieldBodyError::Source(error)),
                Ok(Frame::InSwarm) => Some(ShieldBodyError::InSwarm),
                Ok(_) => Some(ShieldBodyError::Shield(invalid_response(
                    "unexpected frame".into(),
                ))),
                Err(error) => Some(ShieldBodyError::Shield(error)),
            };
            self.ended = true;
            if let Some(request) = self.frames.request.take() {
                let result = match &failed {
                    Some(ShieldBodyError::Shield(error)) => Err(error),
                    Some(ShieldBodyError::Source(_) | ShieldBodyError::InSwarm) | None => Ok(()),
                };
                request.finish(self.label, result);
            }
            return failed.map(Err);
        }
        None
    }
}

/// Requests `wanted` from `shield`, and waits for the response headers, which the shield sends at once. Also
/// returns how long that took, as in [`TimedResponse`](crate::http_client::TimedResponse).
///
/// # Errors
///
/// The shield failed.
pub(super) async fn send_request(
    client: &PeerClient,
    shield: &ShieldTarget,
    wanted: ShieldRequest<'_>,
) -> Result<(BodyReader, Option<Duration>), PeerError> {
    let path = format!(
        "{}/{}?level={}",
        wire::FILL,
        wanted.key,
        shield.level.as_str()
    );
    let mut headers = request_headers(wanted)?;
    headers.insert(AUTHORS_HEADER, HeaderValue::from_static("1"));
    set_next_header(shield, &mut headers);
    let timeouts = client.timeouts(&shield.id);
    // Sign each attempt again: a node that received the first one would reject a copy as a replay.
    let request = || client.request(&shield.id, &shield.addr, &path, headers.clone());
    let response = client.pool.send_with_retry(request, timeouts).await?;
    match response.response.status() {
        StatusCode::OK => Ok((
            BodyReader::new(response.response.into_body()),
            response.round_trip,
        )),
        other => Err(PeerError::from_status(other)),
    }
}

/// Reads frames up to the shield's result. `round_trip` is the time that the response headers took. The caller sets the
/// deadline.
///
/// # Errors
///
/// The shield failed.
pub(super) async fn read_response(
    mut frames: BodyReader,
    round_trip: Duration,
    on_interim: Option<&OnInterim>,
) -> Result<ShieldResponse, PeerError> {
    let mut author = None;
    let mut own_headers = None;
    Ok(loop {
        match next_frame(&mut frames, 0).await? {
            Frame::Wait => {}
            Frame::Interim(head) => {
                let response = head.into_response(true)?;
                if let Some(on_interim) = on_interim {
                    on_interim.send(response.status(), response.headers());
                }
            }
            Frame::Author(signed) => author = Some(*signed),
            Frame::OwnHeaders(headers) => own_headers = Some(headers),
            Frame::Head(mut head) => {
                head.own_headers = own_headers;
                let mut incoming = ShieldBody::new(add_transfer_age(*head, round_trip), frames);
                incoming.author = author;
                break ShieldResponse::Object(Box::new(incoming));
            }
            Frame::Same(mut head) => {
                head.author = author;
                head.own_headers = own_headers;
                break ShieldResponse::NotModified(Box::new(add_transfer_age(*head, round_trip)));
            }
            Frame::Private(head) => {
                break ShieldResponse::Private(Box::new(PrivateResponse::new(*head, frames)?));
            }
            Frame::Refused(refusal) => break ShieldResponse::Refused(refusal),
            _ => return Err(invalid_response("unexpected frame".into())),
        }
    })
}

/// Adds the transfer time to the age (RFC 9111 §4.2.3), using the round trip of the headers as its upper bound. Time
/// that the shield spent waiting is not included.
fn add_transfer_age(mut head: ShieldHead, round_trip: Duration) -> ShieldHead {
    let transfer_ms = millis(round_trip);
    head.age_ms = head.age_ms.saturating_add(transfer_ms);
    head
}

pub(super) fn invalid_response(detail: String) -> PeerError {
    PeerError::InvalidResponse(detail)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use crypto::secret::ClusterSecret;
    use http::{HeaderMap, Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use link::auth::Signer;
    use purge::Position;
    use runtime::{clock::Clock, forwarded::Scheme, net::SystemNet};

    use super::{frame::tests::author, *};
    use crate::{
        http_client::{KeepAliveLimits, Pool},
        scripted::{serving, shield_head, shield_request},
    };

    fn encoded(frames: &[Frame]) -> Bytes {
        let mut out = BytesMut::new();
        frames
            .iter()
            .for_each(|frame| frame.write(&mut out).unwrap());
        out.freeze()
    }

    /// Sends a request to a shield that responds with these bytes; returns the parts of the body.
    async fn received_parts(
        response: Bytes,
    ) -> Result<Vec<Result<BodyPart, ShieldBodyError>>, PeerError> {
        let server = serving(move |_: Request<Incoming>| {
            let response = response.clone();
            async move { Response::new(Full::from(response)) }
        })
        .await;
        let client = PeerClient {
            pool: Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES),
            signer: Signer::new(
                ClusterSecret::from_bytes(b"0123456789abcdef0123456789abcdef").unwrap(),
                "edge-1".parse().unwrap(),
            ),
            clock: Clock::system(),
            health: Arc::default(),
            shares_headers: true,
        };
        let shield = server.as_shield("edge-2");
        let headers = HeaderMap::new();
        let wanted = ShieldRequest {
            scheme: Scheme::Https,
            port: Some(8443),
            target: "/a?b",
            purge_position: Position { log: 3, seq: 4 },
            ..shield_request(&headers)
        };
        let (frames, round_trip) = send_request(&client, &shield, wanted).await?;
        let mut received = Vec::new();
        let response = read_response(frames, round_trip.unwrap_or_default(), None).await?;
        if let ShieldResponse::Object(mut incoming) = response {
            while let Some(bytes) = incoming.next().await {
                received.push(bytes);
            }
        }
        Ok(received)
    }

    #[tokio::test]
    async fn complete_truncated_and_corrupt_bodies_are_distinguished() {
        let one = Frame::Block(Bytes::from_static(b"one"));
        let head = Frame::Head(Box::new(shield_head()));
        let good = Ok(BodyPart::Bytes(Bytes::from_static(b"one")));
        let signed = Frame::Author(Box::new(author()));
        let whole = [
            head.clone(),
            Frame::Wait,
            one.clone(),
            signed,
            Frame::End(3),
        ];
        let received = received_parts(encoded(&whole)).await.unwrap();
        assert_eq!(received, std::slice::from_ref(&good));
        let shield = |error| Err(ShieldBodyError::Shield(error));
        let lost = received_parts(encoded(&[head.clone(), one.clone()]))
            .await
            .unwrap();
        assert_eq!(lost, [good.clone(), shield(PeerError::ClosedEarly)]);
        let short = received_parts(encoded(&[head.clone(), one.clone(), Frame::End(4)]));
        let Err(ShieldBodyError::Shield(PeerError::InvalidResponse(_))) = &short.await.unwrap()[1]
        else {
            panic!("a length mismatch must be an error");
        };
        let failed = Frame::Failed(SourceError::Changed);
        let failed = received_parts(encoded(&[head.clone(), one.clone(), failed]))
            .await
            .unwrap();
        let source = Err(ShieldBodyError::Source(SourceError::Changed));
        assert_eq!(failed, [good.clone(), source]);
        let moved = received_parts(encoded(&[head.clone(), one.clone(), Frame::InSwarm]));
        let in_swarm = Err(ShieldBodyError::InSwarm);
        assert_eq!(moved.await.unwrap(), [good.clone(), in_swarm]);
        let mut bytes = encoded(&[head, one.clone(), one]).to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        let corrupt = received_parts(bytes.into()).await.unwrap();
        assert_eq!(corrupt, [good, shield(PeerError::Corrupt { piece: 1 })]);
    }

    #[tokio::test]
    async fn invalid_frame_sequence_is_an_error() {
        for frames in [
            &[][..],
            &[Frame::Wait],
            &[Frame::Block(Bytes::from_static(b"one"))],
            &[Frame::End(0)],
        ] {
            assert!(received_parts(encoded(frames)).await.is_err(), "{frames:?}");
        }
        let huge = [encoded(&[Frame::End(0)])[0], 0xff, 0xff, 0xff, 0xff];
        assert!(matches!(
            received_parts(huge.to_vec().into()).await,
            Err(PeerError::InvalidResponse(_))
        ));
    }
}
