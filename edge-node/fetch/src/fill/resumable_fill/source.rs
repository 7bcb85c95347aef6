//! The sources of the rest of a body, and why one of them stops.

use bytes::Bytes;
use cache::entry::growing::BodyError;
use http_body_util::BodyExt as _;
use membership::node::NodeId;
use object::source_error::SourceError;
use upstream::{
    origin::OriginBody,
    shield::{
        protocol::{BodyPart, ShieldBody, ShieldBodyError, SwarmStart},
        route::ShieldTarget,
    },
    transfer::multi_source::MultiSourceFetch,
};

/// The reason why a source stopped sending a body.
pub(crate) enum StopReason {
    /// The source failed; another one may be tried.
    SourceFailed(SourceError),
    /// The source's own upstream failed. Another source may be tried if it can resume at this offset.
    UpstreamFailed(SourceError),
    /// The source switched to swarm distribution.
    Swarm(SwarmStart),
    /// The source gets the body from the swarm of the cluster's shield, which this node should join too.
    InSwarm,
    /// A permanent failure; no other source is tried.
    Fatal(BodyError),
}

impl StopReason {
    /// Creates a failure of the source that is known only by its message.
    pub(super) fn failed(message: impl ToString) -> Self {
        Self::SourceFailed(SourceError::other(message))
    }
}

pub(super) fn stop_reason(error: ShieldBodyError) -> StopReason {
    match error {
        ShieldBodyError::Shield(error) => StopReason::failed(error),
        ShieldBodyError::Source(error) => StopReason::UpstreamFailed(error),
        ShieldBodyError::InSwarm => StopReason::InSwarm,
    }
}

/// The source of the rest of a body.
pub(crate) enum BodySource<'a> {
    Shield(Box<ShieldBody>, &'a ShieldTarget),
    /// The peers that hold the object, and the edge that fetched their copy from the origin.
    Holders(Box<MultiSourceFetch>, NodeId),
    Origin(OriginBody),
}

impl BodySource<'_> {
    /// Returns the node to credit for the body, or `None` for the origin.
    pub(super) fn node(&self) -> Option<NodeId> {
        match self {
            Self::Shield(_, shield) => Some(shield.id.clone()),
            Self::Holders(_, by) => Some(by.clone()),
            Self::Origin(_) => None,
        }
    }

    pub(super) async fn next(&mut self) -> Option<Result<Bytes, StopReason>> {
        match self {
            Self::Shield(incoming, _) => Some(match incoming.next().await? {
                Ok(BodyPart::Bytes(bytes)) => Ok(bytes),
                Ok(BodyPart::Swarm(start)) => Err(StopReason::Swarm(start)),
                Ok(BodyPart::Piece(_)) => Err(StopReason::failed(super::PIECE_OUT_OF_ORDER)),
                Err(error) => Err(stop_reason(error)),
            }),
            Self::Holders(gathering, _) => {
                let piece = gathering.next().await?;
                Some(piece.map_err(StopReason::failed))
            }
            Self::Origin(body) => match body.frame().await? {
                Ok(frame) => Some(Ok(frame.into_data().unwrap_or_default())),
                Err(error) => Some(Err(StopReason::SourceFailed(error.into()))),
            },
        }
    }
}
