//! The frames of a shield's response, and their encoding.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use membership::node::NodeId;
use object::{
    manifest::{Manifest, PieceHash, STORED_HEADERS_MAX, author::Author},
    source_error::SourceError,
};
use serde::{Deserialize, Serialize};

use super::{
    failure::{self, OriginFailure},
    invalid_response,
    page_file::{FILE_RESPONSE_BYTES_MAX, PageFile},
    private::{ResponseHead, WireHeaders},
};
use crate::{
    origin::OriginError,
    peers::{BodyReader, PeerError},
};

/// Size of the body blocks that are verified and forwarded: less than a piece, so that the first byte does not wait for
/// a whole piece.
pub const BLOCK_BYTES: usize = 64 << 10;
/// Interval of a shield's heartbeat: short enough to stay within the idle timeout of peer responses.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum frame size: the largest header block that an origin may send, plus a margin.
const FRAME_BYTES_MAX: usize = 512 << 10;
const FRAME_HEAD_BYTES: usize = 5;
/// Maximum size of a control frame, such as a heartbeat or the end of a response. Frames up to this size bypass the
/// upload limit.
pub const CONTROL_FRAME_BYTES_MAX: usize = 64;

/// An encoded [`Frame::Wait`] that is larger than a packet. Its content is ignored.
pub const PADDED_WAIT_FRAME: [u8; 1_500] = {
    let mut frame = [0; 1_500];
    frame[0] = WAIT;
    [frame[1], frame[2]] = ((frame.len() - FRAME_HEAD_BYTES) as u16).to_le_bytes();
    frame
};

/// An object's metadata without its body, as a shield sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShieldHead {
    /// The object's manifest. Its length and pieces are not known yet, and are meaningless.
    pub about: Manifest,
    /// Length of the body, if it is known.
    pub length: Option<u64>,
    /// The object's age in milliseconds.
    pub age_ms: u64,
    /// Whether the shield fetched from the origin because of this request.
    pub asked_for_you: bool,
    /// The number of the piece at which the body starts.
    pub from: u32,
    /// The author of an object that the requester already has. It is sent in a separate frame.
    #[serde(skip)]
    pub author: Option<Author>,
    /// The content of [`Frame::OwnHeaders`], if the shield sent that frame.
    #[serde(skip)]
    pub own_headers: Option<HeaderMap>,
    /// The failure that the object replaces, if it is a stale copy. It is encoded after the other fields, where older
    /// releases ignore it.
    #[serde(skip)]
    pub failure: Option<ShieldRefusal>,
}

impl ShieldHead {
    fn encode(&self) -> postcard::Result<Vec<u8>> {
        postcard::to_stdvec(&(self, &self.failure))
    }

    fn decode(payload: &[u8]) -> postcard::Result<Self> {
        let (mut head, rest): (Self, _) = postcard::take_from_bytes(payload)?;
        if !rest.is_empty() {
            head.failure = postcard::from_bytes(rest)?;
        }
        Ok(head)
    }
}

/// The reason why a shield returns no object. None of these counts as a failure of the shield.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShieldRefusal {
    /// The shield has no response for this request: the requester must send it to the origin itself.
    Pass,
    /// The shield's running fill for this key may itself be waiting for the requester, so joining it could deadlock.
    Crossed,
    /// The shield does not know the site, or computes its keys differently.
    Unknown,
    /// The shield is at its load limit.
    Busy,
    /// The request to the origin failed.
    OriginFailed(OriginFailure),
    /// The origin responded with an error.
    OriginError {
        /// The status, 500 or above.
        status: u16,
        /// The response headers.
        fields: Vec<(String, Vec<u8>)>,
        /// The response body.
        body: Vec<u8>,
    },
    /// The shield has reached the origin's request limit. The requester must not go to the origin directly.
    OriginBusy,
    /// Like `OriginBusy`, because the origin is overloaded and other requests came first.
    OriginOverloaded,
    /// The shield lacks purges that the requester knows.
    Behind,
    /// The site has taken the object down.
    TakenDown,
}

/// The start of a node's part in a swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmStart {
    /// The swarm's number, for reports.
    pub swarm: u64,
    /// The first piece that was not sent before.
    pub first: u32,
}

/// A piece of an object in a swarm, and the node that has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceAt {
    /// The piece's number.
    pub index: u32,
    /// The piece's hash.
    pub hash: PieceHash,
    /// The node that has it, or will have it shortly; `None`: it follows now, in blocks.
    pub holder: Option<NodeId>,
}

impl ShieldRefusal {
    /// Returns a label for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Crossed => "crossed",
            Self::Unknown => "unknown",
            Self::Busy => "busy",
            Self::OriginBusy | Self::OriginOverloaded => "origin_busy",
            Self::Behind => "behind",
            Self::TakenDown => "taken_down",
            Self::OriginFailed(_) | Self::OriginError { .. } => "origin_failed",
        }
    }
}

/// A part of a shield's response, written as its kind (one byte), its length (u32, little-endian) and its content. A
/// response is one of these sequences, and [`Frame::Wait`] and [`Frame::Interim`] may come anywhere in it:
///
/// - an object: `OwnHeaders`?, `Head`, `Block`*, (`Swarm`, (`Piece` | `Block`)*)?, `Trailers`?, `Author`?, `End`;
/// - a confirmation of the requester's copy: `OwnHeaders`?, `Author`?, `Same`;
/// - a response for the requester alone: `Private`, `Block`*, `Trailers`?, `End`;
/// - `Refused`.
///
/// `Interim`, `OwnHeaders`, `Private` and `Trailers` are sent only in response to a
/// [forwarded request](super::ShieldRequest::forwarded).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// A heartbeat: there is no result yet.
    Wait,
    /// An object; its bytes follow.
    Head(Box<ShieldHead>),
    /// The requester's copy is still valid.
    Same(Box<ShieldHead>),
    /// Body bytes, preceded by their BLAKE3 hash.
    Block(Bytes),
    /// The rest of the body is transferred as pieces, in any order.
    Swarm(SwarmStart),
    /// The source of a piece.
    Piece(PieceAt),
    /// The body ends here, because this shield gets it from a swarm that the requester should join too.
    InSwarm,
    /// The author of the object. Sent only if the request has `cdn-authors`.
    Author(Box<Author>),
    /// The end of the body, with the number of bytes sent in blocks. A body without this frame is truncated.
    End(u64),
    /// The shield's own fetch failed in the middle of the body.
    Failed(SourceError),
    /// The shield returns no object; holds the reason.
    Refused(ShieldRefusal),
    /// An interim response of the origin, such as 103 Early Hints.
    Interim(Box<ResponseHead>),
    /// Says that the origin responded to this very request. Has the headers of that response that are not stored, such
    /// as `Set-Cookie`.
    OwnHeaders(HeaderMap),
    /// The origin's response to this request, which is not stored; its bytes follow.
    Private(Box<ResponseHead>),
    /// The trailers of the body.
    Trailers(HeaderMap),
    /// The origin's failure, in response to a request that [passes](crate::shield::pass) through this node.
    OriginError(Box<OriginError>),
    /// Further [files of a page](crate::shield::page_files). Each follows in a [`Frame::File`].
    Files(Vec<PageFile>),
    /// The number of an announced file, and frames of a shield's response for it; none if it is not sent after all. A
    /// page's file has one such frame, and a player's has as many as it needs.
    File(u8, Bytes),
}

const WAIT: u8 = 0;
const HEAD: u8 = 1;
const SAME: u8 = 2;
const BLOCK: u8 = 3;
const END: u8 = 4;
const FAILED: u8 = 5;
const REFUSED: u8 = 6;
const PIECE: u8 = 7;
const AUTHOR: u8 = 8;
const INTERIM: u8 = 9;
const OWN_HEADERS: u8 = 10;
const PRIVATE: u8 = 11;
const TRAILERS: u8 = 12;
const ORIGIN_ERROR: u8 = 13;
const FILES: u8 = 14;
const FILE: u8 = 15;
const SWARM: u8 = 16;
const IN_SWARM: u8 = 17;

impl Frame {
    /// Appends the encoded frame to `out`.
    ///
    /// # Errors
    ///
    /// The frame is too large, or cannot be encoded.
    pub fn write(&self, out: &mut BytesMut) -> Result<(), PeerError> {
        let encoded =
            |value: postcard::Result<Vec<u8>>| value.map_err(|e| invalid_response(e.to_string()));
        let headers = |headers| encoded(postcard::to_stdvec(&WireHeaders::of(headers)));
        let (kind, payload): (u8, Vec<u8>) = match self {
            Self::Wait => (WAIT, Vec::new()),
            Self::Head(head) => (HEAD, encoded(head.encode())?),
            Self::Same(head) => (SAME, encoded(head.encode())?),
            Self::Block(bytes) => {
                let hash = *blake3::hash(bytes).as_bytes();
                put_head(out, BLOCK, hash.len() + bytes.len())?;
                out.put(&hash[..]);
                out.put(&bytes[..]);
                return Ok(());
            }
            Self::Swarm(start) => (SWARM, encoded(postcard::to_stdvec(start))?),
            Self::Piece(at) => (PIECE, encoded(postcard::to_stdvec(at))?),
            Self::InSwarm => (IN_SWARM, Vec::new()),
            Self::Author(author) => (AUTHOR, encoded(postcard::to_stdvec(author))?),
            Self::End(total) => (END, total.to_le_bytes().to_vec()),
            Self::Failed(error) => (FAILED, failure::encode(error)),
            Self::Refused(refusal) => (REFUSED, encoded(postcard::to_stdvec(refusal))?),
            Self::Interim(head) => (INTERIM, encoded(postcard::to_stdvec(head))?),
            Self::OwnHeaders(own) => (OWN_HEADERS, headers(own)?),
            Self::Private(head) => (PRIVATE, encoded(postcard::to_stdvec(head))?),
            Self::Trailers(trailers) => (TRAILERS, headers(trailers)?),
            Self::OriginError(error) => (ORIGIN_ERROR, encoded(postcard::to_stdvec(error))?),
            Self::Files(files) => (FILES, encoded(postcard::to_stdvec(files))?),
            Self::File(number, frames) => (FILE, [&[*number], &frames[..]].concat()),
        };
        put_head(out, kind, payload.len())?;
        out.put(&payload[..]);
        Ok(())
    }

    /// Decodes a frame; `block` is the number of a block, for the error if its hash is wrong.
    fn read(kind: u8, mut payload: Bytes, block: u32) -> Result<Self, PeerError> {
        let invalid = |e: postcard::Error| invalid_response(e.to_string());
        let checked = |head: ShieldHead| {
            let manifest = &head.about;
            let fits = (200..=599).contains(&manifest.status)
                && manifest.fields.len() <= STORED_HEADERS_MAX;
            fits.then(|| Box::new(head))
                .ok_or_else(|| invalid_response("invalid status or too many headers".into()))
        };
        let headers = |bytes| {
            let headers: WireHeaders = postcard::from_bytes(bytes).map_err(invalid)?;
            headers.into_map()
        };
        Ok(match kind {
            WAIT => Self::Wait,
            HEAD => Self::Head(checked(ShieldHead::decode(&payload).map_err(invalid)?)?),
            SAME => Self::Same(checked(ShieldHead::decode(&payload).map_err(invalid)?)?),
            BLOCK if payload.len() > size_of::<blake3::Hash>() => {
                let hash = payload.split_to(size_of::<blake3::Hash>());
                if blake3::hash(&payload).as_bytes()[..] != hash[..] {
                    return Err(PeerError::Corrupt { piece: block });
                }
                Self::Block(payload)
            }
            SWARM => Self::Swarm(postcard::from_bytes(&payload).map_err(invalid)?),
            PIECE => Self::Piece(postcard::from_bytes(&payload).map_err(invalid)?),
            IN_SWARM => Self::InSwarm,
            AUTHOR => Self::Author(postcard::from_bytes(&payload).map_err(invalid)?),
            END if payload.len() == size_of::<u64>() => Self::End(payload.get_u64_le()),
            FAILED => Self::Failed(failure::decode(&payload)),
            REFUSED => Self::Refused(postcard::from_bytes(&payload).map_err(invalid)?),
            INTERIM => Self::Interim(postcard::from_bytes(&payload).map_err(invalid)?),
            OWN_HEADERS => Self::OwnHeaders(headers(&payload)?),
            PRIVATE => Self::Private(postcard::from_bytes(&payload).map_err(invalid)?),
            TRAILERS => Self::Trailers(headers(&payload)?),
            ORIGIN_ERROR => Self::OriginError(postcard::from_bytes(&payload).map_err(invalid)?),
            FILES => Self::Files(postcard::from_bytes(&payload).map_err(invalid)?),
            FILE if !payload.is_empty() => Self::File(payload.get_u8(), payload),
            _ => return Err(invalid_response(format!("invalid frame of type {kind}"))),
        })
    }
}

fn check_length(kind: u8, length: usize) -> Result<(), PeerError> {
    let length_max = match kind {
        FILE => 1 + FILE_RESPONSE_BYTES_MAX,
        _ => FRAME_BYTES_MAX,
    };
    if length <= length_max {
        Ok(())
    } else {
        Err(invalid_response(format!(
            "frame too large ({length} bytes)"
        )))
    }
}

fn put_head(out: &mut BytesMut, kind: u8, length: usize) -> Result<(), PeerError> {
    check_length(kind, length)?;
    out.reserve(FRAME_HEAD_BYTES + length);
    out.put_u8(kind);
    out.put_u32_le(u32::try_from(length).expect("the length was checked"));
    Ok(())
}

/// Receives the next frame; `block` is as for [`Frame::read`].
pub(in crate::shield) async fn next_frame(
    frames: &mut BodyReader,
    block: u32,
) -> Result<Frame, PeerError> {
    let mut head = frames.take(FRAME_HEAD_BYTES).await?;
    let kind = head.get_u8();
    let length = head.get_u32_le() as usize;
    check_length(kind, length)?;
    let payload = match length {
        0 => Bytes::new(),
        length => frames.take_in_time(length).await?,
    };
    Frame::read(kind, payload, block)
}

#[cfg(test)]
pub(super) mod tests {
    use crypto::identity::NodeKey;
    use object::key::Key;

    use super::*;
    use crate::scripted::shield_head;

    pub(in crate::shield) fn author() -> Author {
        Author::sign(&NodeKey::generate(), Key(7), &shield_head().about)
    }

    #[test]
    fn a_head_with_a_failure_is_compatible_with_older_releases() {
        let head = ShieldHead {
            failure: Some(ShieldRefusal::OriginBusy),
            ..shield_head()
        };
        let new = head.encode().unwrap();
        let old = postcard::to_stdvec(&head).unwrap();
        assert_eq!(ShieldHead::decode(&new), Ok(head));
        assert_eq!(ShieldHead::decode(&old), Ok(shield_head()));
        assert_eq!(postcard::from_bytes(&new), Ok(shield_head()));
    }

    #[test]
    fn frames_round_trip_and_a_flipped_bit_is_detected() {
        let mut response = http::Response::new(());
        for cookie in ["a=1", "b=2"] {
            let value = cookie.parse().unwrap();
            response.headers_mut().append("set-cookie", value);
        }
        let head = Box::new(ResponseHead::of(&response, Some(5)));
        let frames = [
            Frame::Wait,
            Frame::Interim(head.clone()),
            Frame::Private(head),
            Frame::OwnHeaders(response.headers().clone()),
            Frame::Trailers(HeaderMap::new()),
            Frame::Head(Box::new(shield_head())),
            Frame::Same(Box::new(shield_head())),
            Frame::Block(Bytes::from_static(b"bytes")),
            Frame::Piece(PieceAt {
                index: 7,
                hash: [3; 32],
                holder: Some("edge-2".parse().unwrap()),
            }),
            Frame::Author(Box::new(author())),
            Frame::Swarm(SwarmStart { swarm: 9, first: 2 }),
            Frame::InSwarm,
            Frame::End(5),
            Frame::Failed(SourceError::other("why")),
            Frame::Refused(ShieldRefusal::Crossed),
            Frame::Refused(ShieldRefusal::OriginBusy),
            Frame::Refused(ShieldRefusal::OriginError {
                status: 503,
                fields: vec![],
                body: b"sorry".to_vec(),
            }),
        ];
        for frame in frames {
            let mut out = BytesMut::new();
            frame.write(&mut out).unwrap();
            let mut bytes = out.freeze();
            let kind = bytes.get_u8();
            let length = bytes.get_u32_le();
            assert_eq!(length as usize, bytes.len());
            assert_eq!(Frame::read(kind, bytes, 0).unwrap(), frame);
        }
        let mut out = BytesMut::new();
        Frame::Block(Bytes::from_static(b"bytes"))
            .write(&mut out)
            .unwrap();
        let last = out.len() - 1;
        out[last] ^= 1;
        let bytes = out.freeze().slice(FRAME_HEAD_BYTES..);
        assert_eq!(
            Frame::read(BLOCK, bytes, 7).unwrap_err(),
            PeerError::Corrupt { piece: 7 }
        );
        let mut impossible = shield_head();
        impossible.about.status = 100;
        let payload = postcard::to_stdvec(&impossible).unwrap();
        assert!(Frame::read(HEAD, payload.into(), 0).is_err());
        assert!(Frame::read(99, Bytes::new(), 0).is_err());
        assert!(Frame::read(END, Bytes::from_static(b"1"), 0).is_err());
    }
}
