//! Reporting for the flood protection limits. Every client that hits a limit is counted, but at most one line per
//! minute is logged for each limit.

use runtime::{label, sync::locked};
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use runtime::clients::Tally;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Maximum delay before a flood is first logged.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of slow clients per minute that suggests a flood. A few are normal: links drop, and users pause videos.
const SLOW_CLIENTS_THRESHOLD: u64 = 10;

label! {
    /// A flood protection limit. [`Flood::keys`] returns its configuration keys.
    pub enum Flood {
        /// Connections per address.
        Connections = "connections",
        /// TLS handshakes per address.
        Handshakes = "handshakes",
        /// The timeout for request headers.
        SlowHead = "slow-head",
        /// The timeout or minimum rate for a request body.
        SlowBody = "slow-body",
        /// The timeout or minimum rate for a client reading a response.
        SlowReader = "slow-reader",
        /// The number of request headers.
        HeadFields = "head-fields",
        /// Streams that a client resets over HTTP/2 or HTTP/3.
        Resets = "h2-resets",
        /// SETTINGS frames.
        Settings = "h2-settings",
        /// PING frames.
        Pings = "h2-pings",
        /// CONTINUATION frames in a request's header block.
        Continuations = "h2-continuations",
        /// Priority frames and frames of unknown types.
        IdleFrames = "h2-idle-frames",
    }
}

impl Flood {
    /// Returns the configuration keys that control the limit.
    fn keys(self) -> &'static str {
        match self {
            Self::Connections => "limits.connections_per_address",
            Self::Handshakes => "limits.handshakes_per_address",
            Self::SlowHead => "limits.head_timeout",
            Self::SlowBody => "limits.body_timeout, limits.rate_min",
            Self::SlowReader => "limits.write_timeout, limits.rate_min",
            Self::HeadFields => "limits.head_fields",
            Self::Resets => "limits.h2_resets",
            Self::Settings => "limits.h2_settings",
            Self::Pings => "limits.h2_pings",
            Self::Continuations => "limits.head",
            Self::IdleFrames => "limits.h2_idle_frames",
        }
    }

    /// Checks whether this is a limit on HTTP/2 frames.
    pub(crate) fn is_frame_limit(self) -> bool {
        matches!(
            self,
            Self::Resets | Self::Settings | Self::Pings | Self::Continuations | Self::IdleFrames
        )
    }

    /// Returns how many clients per minute must hit the limit for it to be logged every minute.
    fn log_threshold(self) -> u64 {
        match self {
            Self::SlowHead | Self::SlowBody | Self::SlowReader => SLOW_CLIENTS_THRESHOLD,
            _ => 1,
        }
    }
}

/// Counters of the clients that hit a limit. A clone-able handle.
#[derive(Clone)]
pub struct Floods(Arc<Shared>);

struct Shared {
    on_flood: Box<dyn Fn(Flood) + Send + Sync>,
    /// Counters indexed by [`Flood`].
    tallies: Mutex<[Tally; Flood::ALL.len()]>,
}

impl Floods {
    /// Creates the counters. `on_flood` is called each time a client hits a limit.
    pub fn new(on_flood: impl Fn(Flood) + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared {
            on_flood: Box::new(on_flood),
            tallies: Mutex::default(),
        }))
    }

    /// Records that the client at `from` has hit a limit.
    pub fn count(&self, limit: Flood, from: IpAddr) {
        (self.0.on_flood)(limit);
        locked(&self.0.tallies)[limit as usize].add(from, Instant::now());
    }

    /// Logs floods until the future is dropped.
    pub async fn run_logger(self) {
        loop {
            sleep(LOG_POLL_INTERVAL).await;
            for limit in Flood::ALL {
                let report = locked(&self.0.tallies)[limit as usize]
                    .due(limit.log_threshold(), Instant::now());
                if let Some(report) = report {
                    warn!(
                        limit = limit.label(),
                        times = report.times,
                        addresses = report.clients,
                        most_from = %report.most_from,
                        most_times = report.most_times,
                        keys = limit.keys(),
                        "clients hit a flood protection limit (logged once a minute per limit)"
                    );
                }
            }
        }
    }
}
