//! A member's report to the node that runs a swarm: `GET /v1/swarm?SWARM,PIECE,ARRIVED,WINDOW[,HOLDER]`.

use std::time::Duration;

use http::HeaderMap;
use membership::node::NodeId;
use tokio::time::sleep;
use wire::timeouts;

use crate::{
    http_client::RequestTimeouts,
    peers::{PeerError, Peers},
    shield::route::ShieldTarget,
};

/// A report that arrives twice does no harm, and a lost one would cost a piece.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The result of one transfer in a swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceReport {
    /// The swarm's number.
    pub swarm: u64,
    /// The piece's number.
    pub piece: u32,
    /// Whether the member now has the piece.
    pub has_arrived: bool,
    /// The number of pieces, from its first missing one, that the member has memory for.
    pub window: u32,
    /// The sender, unless it was the shield.
    pub holder: Option<NodeId>,
}

impl PieceReport {
    /// Parses the query of a request.
    pub fn parse(query: &str) -> Option<Self> {
        let mut fields = query.split(',');
        Some(Self {
            swarm: fields.next()?.parse().ok()?,
            piece: fields.next()?.parse().ok()?,
            has_arrived: fields.next()?.parse().ok()?,
            window: fields.next()?.parse().ok()?,
            holder: fields.next().map(str::parse).transpose().ok()?,
        })
    }

    fn query(&self) -> String {
        let holder = self
            .holder
            .as_ref()
            .map(|id| format!(",{id}"))
            .unwrap_or_default();
        format!(
            "{},{},{},{}{holder}",
            self.swarm, self.piece, self.has_arrived, self.window
        )
    }

    pub(super) async fn send(self, peers: Peers, shield: ShieldTarget) -> Result<(), PeerError> {
        let path = format!("{}?{}", wire::SWARM, self.query());
        let client = peers.client()?;
        // The response queues behind pieces, and nothing waits for it.
        let timeouts = RequestTimeouts {
            connect: timeouts::HEAD.get(),
            head: timeouts::SWARM_SILENCE.get(),
        };
        let request = || client.request(&shield.id, &shield.addr, &path, HeaderMap::new());
        let send = || client.pool.send_with_retry(request, timeouts);
        for _ in 1..ATTEMPTS_MAX {
            if send().await.is_ok() {
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
        send().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_round_trip_and_malformed_ones_are_refused() {
        for query in ["7,0,true,8", "18446744073709551615,41,false,32,edge-2"] {
            assert_eq!(PieceReport::parse(query).unwrap().query(), query);
        }
        for query in ["", "7,0,true", "7,-1,true,8", "7,0,1,8", "7,0,true,8,"] {
            assert_eq!(PieceReport::parse(query), None, "{query}");
        }
    }
}
