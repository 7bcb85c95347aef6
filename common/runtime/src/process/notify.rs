//! Notifications to systemd, if it started this process. The only file that uses the sd-notify crate.

use std::time::Duration;

use sd_notify::NotifyState;
use tracing::debug;

use super::handover::Retired;

/// Tells systemd that the service is up, and that this process is its main one: after an upgrade, it is not the process
/// that systemd started.
pub fn ready() {
    send(&[NotifyState::MainPid(std::process::id()), NotifyState::Ready]);
}

/// Tells systemd that the configuration is being reloaded; call [`ready`] when the reload is done.
pub fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send(&[NotifyState::Reloading, now]),
        Err(error) => debug!(%error, "cannot read the monotonic clock"),
    }
}

/// Tells systemd that the service is about to end.
pub fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Sends watchdog keep-alives if systemd requests them, and otherwise returns immediately. Run this on the runtime that
/// serves requests, so that the keep-alives stop if that runtime hangs. They also stop once this process has
/// `retired`, because they would hide a failure of its successor.
pub async fn feed_watchdog(retired: Retired) {
    let Some(limit) = sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) else {
        return;
    };
    let mut ticks = tokio::time::interval((limit / 2).max(Duration::from_millis(1)));
    while !retired.get() {
        send(&[NotifyState::Watchdog]);
        ticks.tick().await;
    }
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        debug!(%error, "cannot notify systemd");
    }
}
