//! Errors of requests to peers.

use http::StatusCode;

use crate::http_client::{self, Fault};

/// The reason why a peer delivered no complete object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The peer does not have the object.
    #[error("does not have the object")]
    Miss,
    /// The peer's copy is stale.
    #[error("has only a stale copy")]
    Stale,
    /// The peer has another version or variant under that key.
    #[error("has a different version")]
    OtherVersion,
    /// The peer reports that the site took the object down.
    #[error("reports that the object was taken down")]
    TakenDown,
    /// The peer has not received the requested piece yet.
    #[error("does not have the piece yet")]
    NotYet,
    /// The peer is overloaded.
    #[error("is busy")]
    Busy,
    /// The peer failed recently, so no request was sent.
    #[error("is ejected")]
    Ejected,
    /// Connecting failed.
    #[error("cannot be reached: {1}")]
    Connect(Fault, String),
    /// The response timed out.
    #[error("does not answer in time")]
    Timeout,
    /// The peer stopped in the middle of its response, or sends too slowly.
    #[error("stalled during the response")]
    Stalled,
    /// The peer does not accept this node as a cluster member.
    #[error("does not accept this node as a cluster member")]
    Denied,
    /// The peer closed the connection early. A node also does so, without a response, if it does not accept this node
    /// as a member.
    #[error("closed the connection early")]
    ClosedEarly,
    /// A piece does not match its hash in the manifest.
    #[error("sent corrupt piece {piece}")]
    Corrupt {
        /// The number of the piece.
        piece: u32,
    },
    /// The manifest is unsigned, or its signature is for a different manifest.
    #[error("sent a manifest with a missing or invalid signature")]
    Forged,
    /// The author of the object is not known here, and no known node vouches for it.
    #[error("sent an object signed by an unknown node")]
    UnknownAuthor,
    /// The response is malformed.
    #[error("sent an invalid response: {0}")]
    InvalidResponse(String),
}

impl PeerError {
    /// Maps an unsuccessful status to an error.
    pub(crate) fn from_status(status: StatusCode) -> Self {
        match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Self::Busy,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Self::Denied,
            other => Self::InvalidResponse(format!("status {other}")),
        }
    }

    /// Checks whether the peer was unresponsive. It may be hung, and each further request would wait just as long.
    pub(super) fn is_unresponsive(&self) -> bool {
        matches!(
            self,
            Self::Timeout | Self::Stalled | Self::Connect(Fault::ConnectTimeout, _)
        )
    }

    /// Returns a label for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Miss => "miss",
            Self::Stale => "stale",
            Self::OtherVersion => "other",
            Self::TakenDown => "taken_down",
            Self::NotYet => "not_yet",
            Self::Busy => "busy",
            Self::Ejected => "ejected",
            Self::Connect(..) => "connect",
            Self::Timeout => "timeout",
            Self::Stalled => "stalled",
            Self::Denied => "denied",
            Self::ClosedEarly => "closed_early",
            Self::Corrupt { .. } => "corrupt",
            Self::Forged => "forged",
            Self::UnknownAuthor => "unproven",
            Self::InvalidResponse(_) => "garbage",
        }
    }
}

impl From<http_client::SendError> for PeerError {
    fn from(error: http_client::SendError) -> Self {
        match error.fault {
            fault if fault.is_connect() => Self::Connect(fault, error.to_string()),
            Fault::HeadTimeout => Self::Timeout,
            Fault::BodyTimeout => Self::Stalled,
            Fault::ClosedEarly | Fault::RequestBody => Self::ClosedEarly,
            _ => Self::InvalidResponse(error.to_string()),
        }
    }
}
