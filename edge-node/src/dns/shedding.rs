//! Counts this edge's traffic, measures its load, and announces the share of visitors that it sheds.

use std::{fs, sync::Arc, thread::available_parallelism, time::Duration};

use membership::Membership;
use runtime::{sync::locked, task::spawn_blocking};
use serde::{Deserialize, Serialize};
use steering::load::{STEP_INTERVAL, Shedder};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Dns;

/// Interval between checks of the allowance.
const INTERVAL: Duration = Duration::from_secs(1);
/// Clock ticks per second in `/proc`, on all architectures of Linux.
const TICKS_PER_S: f64 = 100.0;

/// The traffic of the billing month, and the share to shed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Usage {
    /// The start of the month, in Unix milliseconds.
    month_ms: u64,
    pub bytes: u64,
    shed_share: f64,
    /// The meter's reading that `bytes` includes.
    #[serde(skip)]
    counted: u64,
}

impl Usage {
    pub(super) fn shed_percent(self) -> u8 {
        (100.0 * self.shed_share).round() as u8
    }
}

/// Adds the traffic since the last call to the usage, and returns that.
pub(super) fn count(dns: &Dns) -> Usage {
    let parts = &dns.0.parts;
    let mut usage = locked(&dns.0.usage);
    if let Some(allowance) = parts.config.load().traffic.allowance() {
        let month_ms = allowance.month(parts.clock.unix_ms()).start;
        if month_ms > usage.month_ms {
            usage.month_ms = month_ms;
            usage.bytes = 0;
        }
        let total = parts.meter.total();
        usage.bytes += total - usage.counted;
        usage.counted = total;
    }
    *usage
}

/// Runs until the future is dropped.
pub(super) async fn run(dns: Dns, membership: Arc<Membership>) {
    let clock = &dns.0.parts.clock;
    let mut before = None::<Reading>;
    let mut was_spent = false;
    let mut shedder = Shedder::new(locked(&dns.0.usage).shed_share);
    loop {
        let allowance = dns.0.parts.config.load().traffic.allowance();
        let mut usage = count(&dns);
        if dns.zone().1.is_some()
            && before
                .as_ref()
                .is_none_or(|before| before.at.elapsed() >= STEP_INTERVAL)
        {
            let now = Reading::take(&dns).await;
            if let Some(before) = &before {
                let floor = allowance.map_or(0.0, |allowance| {
                    allowance.share_to_shed(usage.bytes, clock.unix_ms())
                });
                let utilization = now.utilization(before, &dns);
                let percent_before = usage.shed_percent();
                usage.shed_share = shedder.step(utilization, floor);
                locked(&dns.0.usage).shed_share = usage.shed_share;
                if (percent_before == 0) != (usage.shed_percent() == 0) {
                    info!(
                        percent = usage.shed_percent(),
                        utilization, "share of visitors shed to other edges changed"
                    );
                }
            }
            before = Some(now);
        }
        let is_spent = allowance.is_some_and(|allowance| allowance.is_spent(usage.bytes));
        if is_spent && !was_spent {
            warn!(
                bytes = usage.bytes,
                "traffic.allowance is nearly used up; visitors and peers use other edges until it resets"
            );
        }
        was_spent = is_spent;
        membership.update(|me| {
            (me.steering.shed_percent, me.steering.is_spent) = (usage.shed_percent(), is_spent)
        });
        sleep(INTERVAL).await;
    }
}

/// The resources that this process has used so far.
struct Reading {
    at: Instant,
    /// CPU time divided by the number of cores, in seconds.
    cpu_s: f64,
    sent_bytes: u64,
}

impl Reading {
    async fn take(dns: &Dns) -> Self {
        let cpu_s = spawn_blocking(cpu_s).await.ok().flatten().unwrap_or(0.0);
        Self {
            at: Instant::now(),
            cpu_s,
            sent_bytes: dns.0.parts.meter.sent(),
        }
    }

    /// Returns the utilization of the scarcest resource since `before`: CPU, bandwidth or connections.
    fn utilization(&self, before: &Self, dns: &Dns) -> f64 {
        let config = dns.0.parts.config.load();
        let seconds = (self.at - before.at).as_secs_f64();
        let cpu = (self.cpu_s - before.cpu_s) / seconds;
        let bandwidth = match config.traffic.bytes_per_s.0 {
            0 => 0.0,
            max => (self.sent_bytes - before.sent_bytes) as f64 / seconds / max as f64,
        };
        let requests =
            dns.0.parts.metrics.in_flight().get() as f64 / config.limits.connections as f64;
        cpu.max(bandwidth).max(requests)
    }
}

/// Returns this process's CPU time per available core; `None` except on Linux. Blocking.
fn cpu_s() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The user and the system time are the 12th and 13th field after the program's name.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks: f64 = times.filter_map(|field| field.parse::<f64>().ok()).sum();
    Some(ticks / TICKS_PER_S / available_parallelism().ok()?.get() as f64)
}
