//! Measures this node's uplink by sending padding to its nearest peers. Real transfers cannot show it, because the origin
//! or the receiver may be the slower side.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::{BodyExt as _, Full};
use membership::node::{FAST_UPLINK, NodeId};
use tokio::time::{Instant, timeout};

use super::Peers;
use crate::http_client::{RequestTimeouts, Reuse};

/// The number of peers that are tried. One of them may be slower than this node.
const PEERS_MAX: usize = 2;
/// Over a longer round trip, the padding would have ended before TCP has reached its speed.
const ROUND_TRIP_MS_MAX: f64 = 20.0;
/// The padding is repeated at most this often, until one round takes long enough to outweigh a pause of either node.
const ROUNDS_MAX: usize = 4;
const ROUND_MIN: Duration = Duration::from_millis(500);
/// The time for one round: enough for 2 Mbit/s.
const ROUND_TIMEOUT: Duration = Duration::from_secs(9);

impl Peers {
    /// Returns the rate at which this node can send, in bytes per second; `None` if no peer is near enough to show it.
    /// `sent_bytes` counts its other traffic.
    pub async fn measure_uplink(&self, sent_bytes: impl Fn() -> u64) -> Option<u64> {
        let is_near = |peer: &NodeId| {
            self.distance_ms(peer)
                .is_some_and(|ms| ms <= ROUND_TRIP_MS_MAX)
        };
        let mut best = None;
        for peer in self.nearest().into_iter().filter(is_near).take(PEERS_MAX) {
            for _ in 0..ROUNDS_MAX {
                let before = sent_bytes();
                let Ok(Some(taken)) = timeout(ROUND_TIMEOUT, self.send_padding(&peer)).await else {
                    break;
                };
                let bytes = wire::PADDING_BYTES_MAX as u64 + sent_bytes() - before;
                let rate = (bytes as f64 / taken.as_secs_f64()) as u64;
                best = best.max(Some(rate));
                if rate >= FAST_UPLINK {
                    return best;
                }
                if taken >= ROUND_MIN {
                    break;
                }
            }
        }
        best
    }

    /// Returns the time that padding takes to `peer`, unless that is on this machine, or either node has used up its
    /// traffic allowance.
    async fn send_padding(&self, peer: &NodeId) -> Option<Duration> {
        let view = self.view();
        let node = view.node(peer)?;
        if node.steering.is_spent || view.node(self.me())?.steering.is_spent {
            return None;
        }
        let address = self.address(node);
        if address
            .parse::<SocketAddr>()
            .is_ok_and(|at| at.ip().is_loopback())
        {
            return None;
        }
        let client = self.client().ok()?;
        let request =
            client.request_with(Method::POST, peer, address, wire::PADDING, HeaderMap::new());
        let zeros = Full::new(Bytes::from(vec![0; wire::PADDING_BYTES_MAX]));
        let request = request
            .ok()?
            .map(|_| zeros.map_err(Into::into).boxed_unsync());
        let timeouts = RequestTimeouts {
            connect: ROUND_TIMEOUT,
            head: ROUND_TIMEOUT,
        };
        let began = Instant::now();
        let reply = client
            .pool
            .send(request, timeouts, Reuse::Allowed)
            .await
            .ok()?;
        reply
            .response
            .status()
            .is_success()
            .then(|| began.elapsed())
    }
}
