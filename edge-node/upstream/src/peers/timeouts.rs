//! Timeouts for requests to peers.

use std::{pin::pin, time::Duration};

use tokio::time::timeout;

/// Longest wait for a connection to a peer: more than a round trip around the globe.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Connect timeout in round trips, if the round-trip time is known.
const CONNECT_ROUND_TRIPS: f64 = 4.0;
/// Time added to the connect timeout, for the TLS handshake on a busy machine at either end.
const CONNECT_MARGIN: Duration = Duration::from_millis(500);
/// Timeout for a peer's response headers, and again for the manifest. Beyond that, the origin is the better choice.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of slices that a timeout is split into. A stall of this process, however long, uses up only one slice.
const SLICES: u32 = 16;

/// Returns the connect timeout for a peer with this round-trip time in milliseconds: several round trips plus
/// `CONNECT_MARGIN`. A healthy peer responds within it. Waiting longer gains nothing: a dead machine never responds,
/// and a lost packet is retransmitted only after a second.
pub fn connect_timeout(round_trip_ms: Option<f64>) -> Duration {
    round_trips_plus(round_trip_ms, CONNECT_MARGIN)
}

/// Returns several round trips plus `margin`, capped at [`CONNECT_TIMEOUT`], which also applies without a measurement.
pub(super) fn round_trips_plus(round_trip_ms: Option<f64>, margin: Duration) -> Duration {
    let Some(ms) = round_trip_ms else {
        return CONNECT_TIMEOUT;
    };
    let ms = ms.clamp(0.0, CONNECT_TIMEOUT.as_secs_f64() * 1e3);
    let trips = Duration::from_secs_f64(CONNECT_ROUND_TRIPS * ms / 1e3);
    CONNECT_TIMEOUT.min(trips + margin)
}

/// Waits up to `longest` for `future`, not counting stalls of this process.
pub(crate) async fn timeout_excluding_stalls<F: Future>(
    longest: Duration,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    // One extra slice: after a stall, this process must first read what has arrived in the meantime.
    for _ in 0..=SLICES {
        if let Ok(result) = timeout(longest / SLICES, future.as_mut()).await {
            return Some(result);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_peer_has_a_shorter_connect_timeout() {
        for (round_trip_ms, expected_ms) in [
            (None, 1_000),
            (Some(0.0), 500),
            (Some(10.0), 540),
            (Some(100.0), 900),
            (Some(300.0), 1_000),
            (Some(f64::MAX), 1_000),
        ] {
            let within = connect_timeout(round_trip_ms);
            assert_eq!(within.as_millis(), expected_ms, "{round_trip_ms:?}");
        }
    }
}
