//! An origin's response that a shield does not store, on its way to the one edge that requested it.

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Frame;
use hyper::ext::ReasonPhrase;
use serde::{Deserialize, Serialize};

use super::{BodyPart, ShieldBody, ShieldBodyError, invalid_response};
use crate::{
    origin::{OriginBody, is_event_stream},
    peers::{BodyReader, PeerError},
};

/// A response extension that says that the origin got the visitor's conditional headers or would ignore them, so that no
/// edge evaluates them.
#[derive(Clone, Copy, Debug)]
pub struct ConditionsSent;

/// A response without its body, as it is sent in a frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseHead {
    status: u16,
    /// The reason phrase, if it is not the usual one.
    reason: Option<Vec<u8>>,
    headers: WireHeaders,
    /// Whether the response is marked with [`ConditionsSent`].
    conditions_sent: bool,
    /// The length of the body, if it is known.
    length: Option<u64>,
}

impl ResponseHead {
    /// Copies the status and headers of `response`, whose body has `length` bytes.
    pub fn of<B>(response: &Response<B>, length: Option<u64>) -> Self {
        let reason = response.extensions().get::<ReasonPhrase>();
        Self {
            status: response.status().as_u16(),
            reason: reason.map(|reason| reason.as_bytes().to_vec()),
            headers: WireHeaders::of(response.headers()),
            conditions_sent: response.extensions().get::<ConditionsSent>().is_some(),
            length,
        }
    }

    /// Creates an interim response.
    pub fn interim(status: StatusCode, headers: &HeaderMap) -> Self {
        Self {
            status: status.as_u16(),
            reason: None,
            headers: WireHeaders::of(headers),
            conditions_sent: false,
            length: None,
        }
    }

    /// Returns the length of the body, if it is known.
    pub(in crate::shield) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns the response without a body, if it is valid and of the expected kind.
    pub(in crate::shield) fn into_response(
        self,
        is_interim: bool,
    ) -> Result<Response<()>, PeerError> {
        self.into_response_if(|status| {
            status.is_informational() == is_interim && status != StatusCode::SWITCHING_PROTOCOLS
        })
    }

    /// Returns the response without a body, if it is valid and its status `is_expected`.
    pub(in crate::shield) fn into_response_if(
        self,
        is_expected: impl Fn(StatusCode) -> bool,
    ) -> Result<Response<()>, PeerError> {
        let status = StatusCode::from_u16(self.status)
            .ok()
            .filter(|status| is_expected(*status));
        let mut response = Response::new(());
        *response.status_mut() = status.ok_or_else(|| invalid_response("invalid status".into()))?;
        *response.headers_mut() = self.headers.into_map()?;
        if let Some(Ok(reason)) = self.reason.map(ReasonPhrase::try_from) {
            response.extensions_mut().insert(reason);
        }
        if self.conditions_sent {
            response.extensions_mut().insert(ConditionsSent);
        }
        Ok(response)
    }
}

/// Headers in their order, as they are sent in a frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireHeaders(Vec<(String, Vec<u8>)>);

impl WireHeaders {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let pairs = headers.iter();
        let pairs = pairs.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
        Self(pairs.collect())
    }

    pub(super) fn into_map(self) -> Result<HeaderMap, PeerError> {
        let invalid = |error: &dyn std::error::Error| invalid_response(error.to_string());
        let mut headers = HeaderMap::new();
        for (name, value) in self.0 {
            let name = HeaderName::try_from(name).map_err(|e| invalid(&e))?;
            let value = HeaderValue::try_from(value).map_err(|e| invalid(&e))?;
            headers.try_append(name, value).map_err(|e| invalid(&e))?;
        }
        Ok(headers)
    }
}

/// A private response whose body is still to be read from the shield.
#[derive(Debug)]
pub struct PrivateResponse {
    pub(in crate::shield) body: ShieldBody<Response<()>>,
    length: Option<u64>,
}

impl PrivateResponse {
    pub(super) fn new(head: ResponseHead, frames: BodyReader) -> Result<Self, PeerError> {
        let length = head.length;
        let mut body = ShieldBody::new(head.into_response(false)?, frames);
        body.frames
            .expect(length, is_event_stream(body.head.headers()));
        Ok(Self { body, length })
    }

    /// Combines `head` with the body of an object.
    pub fn of_object(head: Response<()>, object: ShieldBody) -> Self {
        let mut body = ShieldBody::new(head, object.frames);
        body.label = object.label;
        let length = object.head.length;
        Self { body, length }
    }

    /// Returns the response as if it came from the origin.
    pub async fn into_response(mut self) -> Response<OriginBody> {
        let head = std::mem::take(&mut self.body.head);
        let length = self.length;
        let body = match length {
            Some(0) => {
                self.read_end().await;
                OriginBody::from_node(Bytes::new())
            }
            _ => {
                let next = async |mut this: Self| Some((this.next().await?, this));
                OriginBody::streamed(stream::unfold(self, next), length)
            }
        };
        head.map(|()| body)
    }

    /// Reads the next part of the body.
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, String>> {
        let error = match self.body.next().await {
            None => return Some(Ok(Frame::trailers(self.body.trailers.take()?))),
            Some(Ok(BodyPart::Bytes(bytes))) => {
                if self.length == Some(self.body.total) {
                    self.read_end().await;
                }
                return Some(Ok(Frame::data(bytes)));
            }
            Some(Ok(BodyPart::Swarm(_) | BodyPart::Piece(_))) => {
                ShieldBodyError::Shield(invalid_response("unexpected frame".into()))
            }
            Some(Err(error)) => error,
        };
        Some(Err(error.to_string()))
    }

    /// Reads the end of a complete body. A reader that knows the length stops at the last byte, and the connection to
    /// the shield could then not be reused.
    async fn read_end(&mut self) {
        let _ = self.body.next().await;
    }
}
