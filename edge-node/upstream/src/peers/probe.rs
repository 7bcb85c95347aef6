//! Pings one peer after the other, so that round trips are known before they matter.

use std::{collections::HashMap, time::Duration};

use http::{HeaderMap, StatusCode};
use membership::node::NodeId;
use rand::{Rng, RngExt as _};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::{
    PeerClient, PeerError, Peers,
    health::{PeerState, Severity},
    ranking::PeerDistance,
};

/// Time between two pings in a small cluster, until each of the [`NEIGHBOURS`] has had its turn.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// Time between later pings. Distances rarely change, and a ping to a random peer needs a new connection.
const LATER_INTERVAL: Duration = Duration::from_secs(4);
/// Every other ping goes to one of this many nearest peers in turn. Their round trips decide which peer gets a request,
/// so they are kept a few minutes old at most. The other pings go to random peers.
const NEIGHBOURS: usize = 30;

/// Pings peers for as long as it runs.
pub(super) async fn probe(peers: Peers, client: PeerClient) {
    let health = peers.health();
    let mut due = Instant::now();
    let mut probed: HashMap<NodeId, u64> = HashMap::new();
    for turn in 1.. {
        sleep_until(due).await;
        let interval = if turn < 2 * NEIGHBOURS as u64 {
            FIRST_INTERVAL
        } else {
            LATER_INTERVAL
        };
        due = Instant::now() + interval * peers.view().slowdown();
        let mut candidates = peers.ranked_peers();
        let now = Instant::now();
        candidates.retain(|p| {
            !p.node.peer.is_empty() && health.of(&p.node.id).state(now) != PeerState::Ejected
        });
        let Some(peer) = next_peer(&mut candidates, &probed, turn, &mut rand::rng()) else {
            continue;
        };
        probed.retain(|id, _| candidates.iter().any(|p| p.node.id == *id));
        probed.insert(peer.node.id.clone(), turn);
        ping(&peers, &client, &peer.node.id, peers.address(&peer.node)).await;
    }
}

/// Chooses the peer to ping in this turn: the near peer that was pinged longest ago, or a random one.
fn next_peer(
    candidates: &mut [PeerDistance],
    probed: &HashMap<NodeId, u64>,
    turn: u64,
    rng: &mut impl Rng,
) -> Option<PeerDistance> {
    if candidates.is_empty() {
        return None;
    }
    if turn.is_multiple_of(2) {
        return candidates
            .get(rng.random_range(0..candidates.len()))
            .cloned();
    }
    candidates.sort_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms));
    let nearest = candidates.iter().take(NEIGHBOURS);
    nearest
        .min_by_key(|p| probed.get(&p.node.id).copied().unwrap_or(0))
        .cloned()
}

/// Pings a peer and records the round trip. Returns the new average in milliseconds; `None` without a valid response.
pub(super) async fn ping(
    peers: &Peers,
    client: &PeerClient,
    id: &NodeId,
    addr: &str,
) -> Option<f64> {
    match client.send(id, addr, wire::PING, &HeaderMap::new()).await {
        Ok(response) if response.response.status() == StatusCode::NO_CONTENT => {
            let took = response.round_trip.filter(|took| !took.is_zero())?;
            peers.health().record_round_trip(id, took);
            peers.health().round_trip_ms(id)
        }
        // The peer's version does not support pings. Its other responses provide the round-trip time.
        Ok(_) => None,
        Err(error) => {
            debug!(peer = %id, %error, "probe failed");
            if let PeerError::Connect(..) = error {
                let now = Instant::now();
                peers
                    .health()
                    .with(id, |h| h.failed(Severity::Failed, error.label(), now));
            }
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use membership::{
        node::{NodeInfo, Role},
        proximity::NetworkPath,
    };
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    fn placed(n: u32) -> PeerDistance {
        PeerDistance {
            node: Arc::new(NodeInfo::new(
                format!("edge-{n}").parse().unwrap(),
                Role::Edge,
            )),
            path: NetworkPath::default(),
            cost_ms: f64::from(n),
        }
    }

    #[test]
    fn nearest_peers_are_pinged_in_turn_and_others_at_random() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut peers: Vec<PeerDistance> = (0..100).rev().map(placed).collect();
        let mut probed = HashMap::new();
        let mut pings = [0; 100];
        for turn in 1..=1_000 {
            let peer = next_peer(&mut peers, &probed, turn, &mut rng).unwrap();
            probed.insert(peer.node.id.clone(), turn);
            pings[peer.cost_ms as usize] += 1;
        }
        let nearest = &pings[..NEIGHBOURS];
        assert!(nearest.iter().all(|&n| n >= 14), "{pings:?}");
        let others = &pings[NEIGHBOURS..];
        assert!(
            others.iter().sum::<u32>() > 300 && others.iter().all(|&n| n < 14),
            "{pings:?}"
        );
        assert!(next_peer(&mut [], &probed, 1, &mut rng).is_none());
    }
}
