//! The sources of the rest of a body, and why one of them stops.

use bytes::Bytes;
use cluster::node::NodeId;
use http_body_util::BodyExt as _;
use upstream::{
    origin::OriginBody,
    shield::{
        protocol::{PieceAt, RelayError, Relayed, Said},
        route::Home,
    },
    transfer::multi_source::Gathering,
};

use crate::cache::growing::BodyError;

/// Why a source gives no more of a body.
pub(in crate::proxy) enum Stopped {
    /// It was lost; another may do.
    Lost(String),
    /// It has lost its own source. Another may do, if it can go on from here.
    Behind(String),
    /// From here on it is shared out; this is where its next piece is.
    SharedOut(PieceAt),
    /// For good.
    For(BodyError),
}

pub(super) fn stopped_by(error: RelayError) -> Stopped {
    match error {
        RelayError::Home(error) => Stopped::Lost(error.to_string()),
        RelayError::Source(error) => Stopped::Behind(error),
    }
}

/// Where the rest of a body comes from.
pub(in crate::proxy) enum BodySource<'a> {
    Home(Box<Relayed>, &'a Home),
    /// With the edge that has fetched it.
    Holders(Box<Gathering>, NodeId),
    Origin(Box<OriginBody>),
}

impl BodySource<'_> {
    /// The node from which it is, if it is not the origin.
    pub(super) fn node(&self) -> Option<NodeId> {
        match self {
            Self::Home(_, home) => Some(home.id.clone()),
            Self::Holders(_, by) => Some(by.clone()),
            Self::Origin(_) => None,
        }
    }

    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Stopped>> {
        match self {
            Self::Home(relayed, _) => Some(match relayed.next().await? {
                Ok(Said::Bytes(bytes)) => Ok(bytes),
                Ok(Said::Piece(at)) => Err(Stopped::SharedOut(at)),
                Err(error) => Err(stopped_by(error)),
            }),
            Self::Holders(gathering, _) => {
                let piece = gathering.next().await?;
                Some(piece.map_err(|error| Stopped::Lost(error.to_string())))
            }
            Self::Origin(body) => match body.frame().await? {
                Ok(frame) => Some(Ok(frame.into_data().unwrap_or_default())),
                Err(error) => Some(Err(Stopped::Lost(error.to_string()))),
            },
        }
    }
}
