//! How long idle connections are kept, and which requests may use them. No I/O.
//!
//! The other end closes idle connections too, and a request that is sent at that moment is lost. A request that may be
//! repeated takes that risk. Any other uses a connection only for as long as this server was seen to keep one open.

use std::time::Duration;

use runtime::receive_window::WINDOW_MIN;

/// Number of idle connections per destination that are kept for the full idle time. The rest are left from a burst.
const LONG_IDLE_CONNECTIONS: usize = 4;
/// A connection is closed this much earlier than the other end announces.
const MARGIN: Duration = Duration::from_secs(1);
/// Longest idle time, however long the other end would wait.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// An idle time that is safe for any request, because no server closes so early.
const FRESH_IDLE_MAX: Duration = Duration::from_secs(1);
/// The share of a server's observed idle timeout that counts as safe. The rest is for the request's travel time.
const SAFE_SHARE: f64 = 0.75;
/// Largest initial window of a stream on a warm connection. Padding opens the congestion window no further.
const WARM_WINDOW_MAX: u32 = 2 << 20;
/// Maximum age of a connection.
pub(super) const AGE_MAX: Duration = Duration::from_secs(3_600);

/// How long connections are kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepAliveLimits {
    /// Maximum idle time, unless the server announces a keep-alive timeout.
    pub(crate) idle_max: Duration,
    /// Maximum idle time of the connections beyond [`LONG_IDLE_CONNECTIONS`].
    surplus_idle_max: Duration,
    /// How long a connection to a host name is used after the name last resolved to its address.
    pub(super) address_ttl: Duration,
    /// Whether spare connections to distant servers are opened.
    pub(super) has_spares: bool,
    /// The [time without a byte](wire::timeouts::STALLED_LINK) after which an HTTP/2 connection gets no
    /// requests, and the time after which it is closed.
    pub(crate) stall_timeout: Duration,
    pub(super) silence_max: Duration,
    /// The memory for a stream's flow-control window on a warm connection.
    pub(crate) warm_window: u32,
}

impl KeepAliveLimits {
    /// Limits for origins. Their addresses may change, and the DNS TTL of such names is usually a minute or less.
    pub(crate) const ORIGINS: Self = Self {
        idle_max: IDLE_MAX,
        surplus_idle_max: Duration::from_secs(10),
        address_ttl: Duration::from_secs(30),
        has_spares: true,
        stall_timeout: Duration::from_secs(3),
        // A server with one thread is silent while it works on a slow request.
        silence_max: Duration::from_secs(120),
        warm_window: 0,
    };

    /// Limits for origins behind a tunnel, whose names only the connector resolves.
    pub(crate) const TUNNELS: Self = Self {
        address_ttl: AGE_MAX,
        ..Self::ORIGINS
    };

    /// Limits for cluster nodes, whose keep-alive timeout is two minutes. Gossip reports address changes.
    pub(crate) const NODES: Self = Self {
        idle_max: Duration::from_secs(100),
        surplus_idle_max: Duration::from_secs(30),
        address_ttl: AGE_MAX,
        has_spares: false,
        stall_timeout: Duration::from_secs(3),
        silence_max: Duration::from_secs(20),
        warm_window: u32::MAX,
    };

    /// Returns the flow-control window that a stream on a warm connection starts with.
    pub(crate) fn stream_window(self) -> u32 {
        self.warm_window.clamp(WINDOW_MIN, WARM_WINDOW_MAX)
    }

    /// Closes the surplus connections in `idle`, which is sorted by last use, most recent last.
    pub(super) fn trim<T>(self, idle: &mut Vec<T>, idle_time: impl Fn(&T) -> Duration) {
        let surplus = &idle[..idle.len().saturating_sub(LONG_IDLE_CONNECTIONS)];
        let expired = surplus.partition_point(|one| idle_time(one) >= self.surplus_idle_max);
        idle.drain(..expired);
    }

    /// Returns how long the connection with this position among those to its server may be idle.
    pub(super) fn idle_max_at(self, position: usize) -> Duration {
        if position < LONG_IDLE_CONNECTIONS {
            self.idle_max
        } else {
            self.surplus_idle_max
        }
    }

    /// Returns how long a new connection to `address` (`host:port`) may be used without another DNS lookup.
    pub(super) fn lifetime(self, address: &str) -> Duration {
        match address.parse::<std::net::SocketAddr>() {
            Ok(_) => AGE_MAX,
            Err(_) => self.address_ttl,
        }
    }
}

/// Returns how long a connection may be idle according to a `Keep-Alive` response header (RFC 2068 §19.7.1); `None` if
/// the header has no timeout.
pub(super) fn announced_idle_timeout(keep_alive: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(keep_alive).ok()?;
    let seconds = text.split(',').find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        let is_it = name.trim().eq_ignore_ascii_case("timeout");
        is_it.then(|| value.trim().trim_matches('"').parse().ok())?
    });
    let announced = Duration::from_secs(seconds?);
    Some(announced.saturating_sub(MARGIN).min(IDLE_MAX))
}

/// The observed idle timeout of one server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ObservedTimeout {
    /// The longest idle time after which a request got a response.
    survived: Duration,
    /// The shortest idle time after which the server closed a connection.
    pub(super) closed: Option<Duration>,
}

impl ObservedTimeout {
    /// Records that a request got a response on a connection that had been `idle` for this long.
    pub(super) fn record_response(&mut self, idle: Duration) {
        self.survived = self.survived.max(idle);
    }

    /// Records that the server closed a connection that was last known to work after this `idle` time.
    pub(super) fn record_close(&mut self, idle: Duration) {
        self.closed = Some(self.closed.map_or(idle, |closed| closed.min(idle)));
    }

    /// Returns how long a connection may have been idle for a request that must not be sent twice.
    pub(super) fn safe_idle_time(self) -> Duration {
        let timeout = self.closed.unwrap_or(self.survived);
        timeout.mul_f64(SAFE_SHARE).max(FRESH_IDLE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_timeout_is_shorter_than_the_servers() {
        for (announced, seconds) in [
            ("timeout=5", Some(4)),
            ("timeout=5, max=100", Some(4)),
            ("max=100, Timeout = 15", Some(14)),
            ("timeout=1", Some(0)),
            ("timeout=0", Some(0)),
            ("timeout=100000", Some(120)),
            ("max=100", None),
            ("timeout=soon", None),
            ("", None),
        ] {
            let found = announced_idle_timeout(announced.as_bytes());
            assert_eq!(found, seconds.map(Duration::from_secs), "{announced}");
        }
    }

    #[test]
    fn the_safe_idle_time_stays_below_all_observed_timeouts() {
        for (responses, closes, safe_s) in [
            (&[][..], &[][..], 1),
            (&[8, 4], &[], 6),
            (&[], &[60], 45),
            (&[40], &[60, 4, 60], 3),
            (&[40], &[0], 1),
        ] {
            let mut observed = ObservedTimeout::default();
            for seconds in responses {
                observed.record_response(Duration::from_secs(*seconds));
            }
            for seconds in closes {
                observed.record_close(Duration::from_secs(*seconds));
            }
            assert_eq!(observed.safe_idle_time(), Duration::from_secs(safe_s));
        }
    }

    #[test]
    fn only_a_few_connections_stay_idle_for_long() {
        for (idle_s, expected) in [
            (vec![90, 80, 70], vec![90, 80, 70]),
            (vec![90, 80, 70, 60, 50, 40], vec![70, 60, 50, 40]),
            (vec![11, 9, 4, 3, 2, 1], vec![9, 4, 3, 2, 1]),
        ] {
            let mut idle = idle_s;
            KeepAliveLimits::ORIGINS.trim(&mut idle, |s| Duration::from_secs(*s));
            assert_eq!(idle, expected);
        }
    }
}
