//! Limits that keep floods away from other visitors. Each client that reaches one is counted, and the log has one line a
//! minute for each limit, however many there are.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use cluster::clients::Tally;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::metrics::{Flood, Metrics};

/// How soon the log tells of a flood.
const TELL_PAUSE: Duration = Duration::from_secs(2);
/// Some clients are slow on any day: their line vanishes, or their user pauses a film. So many within a minute are more
/// than that.
const SLOW_FEW: u64 = 10;

impl Flood {
    /// The settings that change the limit.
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

    /// Whether it is a limit on the frames of an HTTP/2 connection.
    pub(crate) fn is_of_frames(self) -> bool {
        matches!(
            self,
            Self::Resets | Self::Settings | Self::Pings | Self::Continuations | Self::IdleFrames
        )
    }

    /// How many clients within a minute are worth a line in the log each minute.
    fn few(self) -> u64 {
        match self {
            Self::SlowHead | Self::SlowBody | Self::SlowReader => SLOW_FEW,
            _ => 1,
        }
    }
}

/// Counts the clients that reach a limit. A clone-able handle.
#[derive(Clone)]
pub(crate) struct Floods(Arc<Shared>);

struct Shared {
    metrics: Arc<Metrics>,
    /// By [`Flood`].
    tallies: Mutex<[Tally; Flood::ALL.len()]>,
}

impl Floods {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(Shared {
            metrics,
            tallies: Mutex::default(),
        }))
    }

    /// The client at `from` has reached a limit.
    pub(crate) fn count(&self, limit: Flood, from: IpAddr) {
        self.0.metrics.flooded(limit);
        self.tallies()[limit as usize].add(from, Instant::now());
    }

    /// Tells the log, for as long as it is polled.
    pub(crate) async fn tell(self) {
        loop {
            sleep(TELL_PAUSE).await;
            for limit in Flood::ALL {
                let report = self.tallies()[limit as usize].due(limit.few(), Instant::now());
                if let Some(report) = report {
                    warn!(
                        limit = limit.label(),
                        times = report.times,
                        addresses = report.clients,
                        most_from = %report.most_from,
                        most_times = report.most_times,
                        keys = limit.keys(),
                        "clients were stopped at a limit against floods; told once a minute for each limit"
                    );
                }
            }
        }
    }

    fn tallies(&self) -> MutexGuard<'_, [Tally; Flood::ALL.len()]> {
        // Nothing panics half-way through a change.
        self.0
            .tallies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
