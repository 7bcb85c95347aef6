//! The short timeouts between nodes, by which a node decides that another is late, stalled or hung.

use std::time::Duration;

use runtime::timer::TimeLimit;

/// Round trips that a connection or a probe may take, before its margin.
const ROUND_TRIPS: f64 = 4.0;

/// Longest pause of a healthy node; cheap virtual machines stop for a few hundred milliseconds. No node is given up
/// sooner, because the next source may send a second request to the origin.
pub const PAUSE: TimeLimit = TimeLimit::from_millis(400);
/// Margin beyond its usual time after which a response or a piece is late.
pub const LATE_MARGIN: TimeLimit = TimeLimit::from_millis(50);
/// The same for a piece in a swarm, which takes more messages to arrange.
pub const SWARM_MARGIN: TimeLimit = TimeLimit::from_millis(250);
/// Timeout between two frames from the node that runs a swarm. Its link is saturated, so probes prove nothing.
pub const SWARM_SILENCE: TimeLimit = TimeLimit::from_secs(5);
/// Margin of the connect timeout, for the TLS handshake on a busy machine at either end.
pub const CONNECT_MARGIN: TimeLimit = TimeLimit::from_millis(500);
/// Longest wait for a connection: more than a round trip around the globe. Waiting longer gains nothing: a dead
/// machine never responds, and a lost packet is retransmitted only after a second.
pub const CONNECT_MAX: TimeLimit = TimeLimit::from_secs(1);
/// Minimum timeout for a peer that sends nothing. An overloaded node can take this long to respond.
pub const UNRESPONSIVE_MIN: TimeLimit = TimeLimit::from_millis(800);
/// Timeout for a peer's response headers, and again for the manifest. Beyond that, the origin is the better choice.
pub const HEAD: TimeLimit = TimeLimit::from_secs(2);
/// Timeout for the headers of a digest, which the peer may have to build first.
pub const DIGEST_HEAD: TimeLimit = TimeLimit::from_secs(5);
/// If a request is abandoned after this long without a byte on its shared connection, the connection takes no more
/// requests: it may be hung although new connections work.
pub const STALLED_LINK: TimeLimit = TimeLimit::from_millis(750);
/// Minimum time without data before a body from a hung peer counts as stalled.
pub const STALLED_BODY: TimeLimit = TimeLimit::from_millis(500);
/// The same while this machine is busy, so that an overdue probe proves less.
pub const STALLED_BODY_WHEN_BUSY: TimeLimit = TimeLimit::from_millis(1_600);
/// Timeout between two reads of a body.
pub const BETWEEN_BYTES: TimeLimit = TimeLimit::from_secs(3);
/// Time allowed for a piece or a frame, besides the time for its length.
pub const PIECE_BASE: TimeLimit = TimeLimit::from_secs(2);
/// How long requests are held back for one piece of a large object, which takes this long at 34 Mbit/s.
pub const FIRST_PIECE: TimeLimit = TimeLimit::from_millis(250);
/// How long requests wait for the headers of another's response that may be personal. It may have to cross an ocean.
pub const PERSONAL_WAIT: TimeLimit = TimeLimit::from_secs(1);
/// Timeout for looking up an object on disk for another node. A slower lookup means that the disk is stalled.
pub const DISK_LOOKUP: TimeLimit = TimeLimit::from_millis(250);
/// Timeout for a piece that another node has requested, from the disk or from a fill. It is shorter than
/// [`HEAD`], which leaves time for a slow connection.
pub const PIECE_READ: TimeLimit = TimeLimit::from_secs(1);
/// How long a response waits for other nodes to learn what its request has changed, so that a client that next
/// uses another node usually sees its own change.
pub const NOTIFY: TimeLimit = TimeLimit::from_millis(250);
/// How long a shield waits to catch up with the purges that the requester knows: two round trips to a control
/// plane.
pub const PURGE_CATCH_UP: TimeLimit = TimeLimit::from_millis(500);
/// Longest time for which a request waits for a check for missed purges: a round trip around the globe.
pub const PURGE_CHECK: TimeLimit = TimeLimit::from_millis(300);
/// Timeout for a control plane or a peer to start sending a page of the purge log.
pub const PURGE_PAGE: TimeLimit = TimeLimit::from_millis(1_500);
/// How long a visitor's purge waits for a control plane that responded recently and may be restarting.
pub const RESTART: TimeLimit = TimeLimit::from_secs(5);
/// How long a control plane waits for the edges' previews of a site change.
pub const PREVIEW: TimeLimit = TimeLimit::from_millis(1_800);
/// How long an edge replays requests for a preview, once the draft is compiled. The rarest come first.
pub const PREVIEW_REPLAY: TimeLimit = TimeLimit::from_millis(500);
/// Time added to the silence after which gossip declares a node dead, which depends on the gossip interval.
pub const GOSSIP_MARGIN: TimeLimit = TimeLimit::from_secs(0);

/// Returns the connect timeout for a peer with this round-trip time in milliseconds.
pub fn connect(round_trip_ms: Option<f64>) -> Duration {
    round_trips_plus(round_trip_ms, CONNECT_MARGIN)
}

/// Returns how long a probe of such a peer may be unanswered, on a machine that is not busy.
pub fn probe(round_trip_ms: Option<f64>) -> Duration {
    round_trips_plus(round_trip_ms, PAUSE)
}

/// Returns several round trips plus `margin`, but at most [`CONNECT_MAX`], which also applies without a measurement.
fn round_trips_plus(round_trip_ms: Option<f64>, margin: TimeLimit) -> Duration {
    let longest = CONNECT_MAX.get();
    let seconds = round_trip_ms.map_or(f64::MAX, |ms| ROUND_TRIPS * ms / 1e3);
    let trips = Duration::from_secs_f64(seconds.clamp(0.0, longest.as_secs_f64()));
    longest.min(trips + margin.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_peer_has_less_time_to_connect_and_to_answer_a_probe() {
        for (round_trip_ms, connect_ms, probe_ms) in [
            (None, 1_000, 1_000),
            (Some(0.0), 500, 400),
            (Some(10.0), 540, 440),
            (Some(100.0), 900, 800),
            (Some(300.0), 1_000, 1_000),
            (Some(f64::MAX), 1_000, 1_000),
        ] {
            let found = [connect(round_trip_ms), probe(round_trip_ms)];
            let expected = [connect_ms, probe_ms].map(Duration::from_millis);
            assert_eq!(found, expected, "{round_trip_ms:?}");
        }
    }
}
