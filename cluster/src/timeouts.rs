//! The short timeouts between nodes, by which a node decides that another is late, stalled or hung. Each node is given
//! one [`Timeouts`] value, as it is given its network and its clock.

use std::{env, time::Duration};

/// The environment variable with which tests lengthen every timeout of a node, by a number of milliseconds.
pub const TEST_SLACK: &str = "CDN_TEST_TIMEOUT_SLACK";

/// Round trips that a connection or a probe may take, before its margin.
const ROUND_TRIPS: f64 = 4.0;

/// The timeouts between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Longest pause of a healthy node; cheap virtual machines stop for a few hundred milliseconds. No node is given up
    /// sooner, because the next source may send a second request to the origin.
    pub pause: Duration,
    /// Minimum delay before a second holder gets a request. Shorter delays are noise of the machine, not of the peer.
    pub hedge_min: Duration,
    /// Margin beyond its usual time after which a response or a piece is late.
    pub late_margin: Duration,
    /// The same for a piece in a swarm, which takes more messages to arrange.
    pub swarm_margin: Duration,
    /// Timeout between two frames from the node that runs a swarm. Its link is saturated, so probes prove nothing.
    pub swarm_silence: Duration,
    /// Margin of the connect timeout, for the TLS handshake on a busy machine at either end.
    pub connect_margin: Duration,
    /// Longest wait for a connection: more than a round trip around the globe. Waiting longer gains nothing: a dead
    /// machine never responds, and a lost packet is retransmitted only after a second.
    pub connect_max: Duration,
    /// Minimum timeout for a peer that sends nothing. An overloaded node can take this long to respond.
    pub unresponsive_min: Duration,
    /// Timeout for a peer's response headers, and again for the manifest. Beyond that, the origin is the better choice.
    pub head: Duration,
    /// Timeout for the headers of a digest, which the peer may have to build first.
    pub digest_head: Duration,
    /// If a request is abandoned after this long without a byte on its shared connection, the connection takes no more
    /// requests: it may be hung although new connections work.
    pub stalled_link: Duration,
    /// Minimum time without data before a body from a hung peer counts as stalled.
    pub stalled_body: Duration,
    /// The same while this machine is busy, so that an overdue probe proves less.
    pub stalled_body_when_busy: Duration,
    /// Timeout between two reads of a body.
    pub between_bytes: Duration,
    /// Time allowed for a piece or a frame, besides the time for its length.
    pub piece_base: Duration,
    /// How long requests are held back for one piece of a large object, which takes this long at 34 Mbit/s.
    pub first_piece: Duration,
    /// How long requests wait for the headers of another's response that may be personal. It may have to cross an ocean.
    pub personal_wait: Duration,
    /// Timeout for looking up an object on disk for another node. A slower lookup means that the disk is stalled.
    pub disk_lookup: Duration,
    /// Timeout for a piece that another node has requested, from the disk or from a fill. It is shorter than
    /// [`head`](Self::head), which leaves time for a slow connection.
    pub piece_read: Duration,
    /// How long a response waits for other nodes to learn what its request has changed, so that a client that next
    /// uses another node usually sees its own change.
    pub notify: Duration,
    /// How long a shield waits to catch up with the purges that the requester knows: two round trips to a control
    /// plane.
    pub purge_catch_up: Duration,
    /// Longest time for which a request waits for a check for missed purges: a round trip around the globe.
    pub purge_check: Duration,
    /// Timeout for a control plane or a peer to start sending a page of the purge log.
    pub purge_page: Duration,
    /// How long a visitor's purge waits for a control plane that responded recently and may be restarting.
    pub restart: Duration,
    /// How long a control plane waits for the edges' previews of a site change.
    pub preview: Duration,
    /// How long an edge replays requests for a preview, once the draft is compiled. The rarest come first.
    pub preview_replay: Duration,
    /// Time added to the silence after which gossip declares a node dead, which depends on the gossip interval.
    pub gossip_margin: Duration,
}

impl Timeouts {
    /// Returns the timeouts of this process: the defaults, made longer if [`TEST_SLACK`] is set.
    pub fn system() -> Self {
        let slack_ms = env::var_os(TEST_SLACK).and_then(|ms| ms.to_str()?.parse().ok());
        Self::with_slack(Duration::from_millis(slack_ms.unwrap_or(0)))
    }

    /// Returns the defaults, each longer by `slack`. A node that pauses for that long then changes no decision.
    pub fn with_slack(slack: Duration) -> Self {
        let ms = |ms| Duration::from_millis(ms) + slack;
        Self {
            pause: ms(400),
            hedge_min: ms(2),
            late_margin: ms(50),
            swarm_margin: ms(250),
            swarm_silence: ms(5_000),
            connect_margin: ms(500),
            connect_max: ms(1_000),
            unresponsive_min: ms(800),
            head: ms(2_000),
            digest_head: ms(5_000),
            stalled_link: ms(750),
            stalled_body: ms(500),
            stalled_body_when_busy: ms(1_600),
            between_bytes: ms(3_000),
            piece_base: ms(2_000),
            first_piece: ms(250),
            personal_wait: ms(1_000),
            disk_lookup: ms(250),
            piece_read: ms(1_000),
            notify: ms(250),
            purge_catch_up: ms(500),
            purge_check: ms(300),
            purge_page: ms(1_500),
            restart: ms(5_000),
            preview: ms(1_800),
            preview_replay: ms(500),
            gossip_margin: ms(0),
        }
    }

    /// Returns the connect timeout for a peer with this round-trip time in milliseconds.
    pub fn connect(&self, round_trip_ms: Option<f64>) -> Duration {
        self.round_trips_plus(round_trip_ms, self.connect_margin)
    }

    /// Returns how long a probe of such a peer may be unanswered, on a machine that is not busy.
    pub fn probe(&self, round_trip_ms: Option<f64>) -> Duration {
        self.round_trips_plus(round_trip_ms, self.pause)
    }

    /// Returns several round trips plus `margin`, but at most `connect_max`, which also applies without a measurement.
    fn round_trips_plus(&self, round_trip_ms: Option<f64>, margin: Duration) -> Duration {
        let seconds = round_trip_ms.map_or(f64::MAX, |ms| ROUND_TRIPS * ms / 1e3);
        let trips = Duration::from_secs_f64(seconds.clamp(0.0, self.connect_max.as_secs_f64()));
        self.connect_max.min(trips + margin)
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self::with_slack(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_peer_has_less_time_to_connect_and_to_answer_a_probe() {
        let slack = Duration::from_secs(10);
        let usual = Timeouts::default();
        let longer = Timeouts::with_slack(slack);
        for (round_trip_ms, connect_ms, probe_ms) in [
            (None, 1_000, 1_000),
            (Some(0.0), 500, 400),
            (Some(10.0), 540, 440),
            (Some(100.0), 900, 800),
            (Some(300.0), 1_000, 1_000),
            (Some(f64::MAX), 1_000, 1_000),
        ] {
            let of = |all: &Timeouts| [all.connect(round_trip_ms), all.probe(round_trip_ms)];
            let expected = [connect_ms, probe_ms].map(Duration::from_millis);
            assert_eq!(of(&usual), expected, "{round_trip_ms:?}");
            assert_eq!(of(&longer), expected.map(|usual| usual + slack));
        }
    }
}
