//! etcd watches, which resume on another member if theirs dies or lags.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use hyper::body::Incoming;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout_at},
};
use tracing::{debug, error, warn};

use super::{
    Etcd,
    error::GatewayError,
    gateway::Member,
    is_family,
    lines::JsonLines,
    messages::{self, Events, WatchRequest},
};
use crate::store::{Change, WatchEvent, deliver, family};

/// Interval at which a watch is renewed from its last revision, which bounds the delay if a member vanishes. A renewal
/// costs one request.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// If a member does not report this process's own write within this time, the watch moves to another member. Longer
/// than the usual lag between members, and shorter than a purge request waits.
const STALL_TIMEOUT: Duration = Duration::from_millis(300);
/// Delay before retrying a watch on the next member.
const WATCH_RETRY: Duration = Duration::from_millis(200);
/// Delay before retrying a watch after an error that an operator has to fix.
const REFUSED_RETRY: Duration = Duration::from_secs(2);

/// A watch and its position.
pub(super) struct WatchTask {
    pub(super) etcd: Etcd,
    pub(super) prefix: String,
    /// The revision up to which the receiver has all events.
    pub(super) from: u64,
    pub(super) events: mpsc::Sender<WatchEvent>,
}

/// The reason an event stream ended.
enum StreamEnd {
    /// The stream is due for renewal from its last revision.
    Renew,
    /// The member is not reporting the latest changes; resume on another one.
    Stalled(Member),
    /// The member died, or the stream could not be opened.
    Failed(GatewayError),
    /// Events were missed, or the receiver was dropped.
    Finished,
}

impl WatchTask {
    pub(super) async fn open_stream(&self) -> Result<(Member, JsonLines<Incoming>), GatewayError> {
        let key = self.etcd.key(&self.prefix);
        let mut end = messages::range_end(&key);
        if is_family(&self.prefix) {
            // Also watch the key just after the prefix: heartbeats written there advance the revision of an idle watch.
            end.push(0);
        }
        let request = WatchRequest::new(end, key, self.from + 1);
        self.etcd.0.gateway.stream("/v3/watch", &request).await
    }

    pub(super) async fn run(mut self, first: (Member, JsonLines<Incoming>)) {
        let mut opened = Ok(first);
        loop {
            let ended = match opened {
                Ok(stream) => {
                    let watch_event = self.events.clone();
                    tokio::select! {
                        ended = self.read_stream(stream) => ended,
                        () = watch_event.closed() => StreamEnd::Finished,
                    }
                }
                Err(error) => StreamEnd::Failed(error),
            };
            match ended {
                StreamEnd::Renew => {}
                StreamEnd::Stalled(member) => {
                    debug!(
                        prefix = self.prefix,
                        "etcd watch stalled; moving it to another member"
                    );
                    self.etcd.0.gateway.demote(member);
                }
                StreamEnd::Finished => return,
                StreamEnd::Failed(GatewayError::TooLong) => {
                    drop(self.events.try_send(WatchEvent::Reset));
                    return;
                }
                StreamEnd::Failed(error) => {
                    debug!(%error, prefix = self.prefix, "etcd watch failed; restarting it");
                    let pause = if error.is_permanent() {
                        REFUSED_RETRY
                    } else {
                        WATCH_RETRY
                    };
                    tokio::select! {
                        () = sleep(pause) => {}
                        () = self.events.closed() => return,
                    }
                }
            }
            opened = self.open_stream().await;
        }
    }

    async fn read_stream(
        &mut self,
        (member, mut stream): (Member, JsonLines<Incoming>),
    ) -> StreamEnd {
        let end = Instant::now() + RENEW_INTERVAL;
        let mut changed = self.etcd.0.changed.subscribe();
        // The revision the member is known to have, and its deadline for reporting a newer one.
        let mut member_revision = self.from;
        let mut stalled_at = None;
        loop {
            let last_write = changed
                .borrow_and_update()
                .get(family(&self.prefix))
                .copied();
            stalled_at = if last_write.is_some_and(|last_write| last_write > member_revision) {
                stalled_at.or_else(|| Some(Instant::now() + STALL_TIMEOUT))
            } else {
                None
            };
            let until = stalled_at.map_or(end, |at: Instant| at.min(end));
            let received = tokio::select! {
                received = timeout_at(until, stream.next()) => received,
                // After a write by this process, recompute the stall deadline. The channel stays open as long as the
                // store exists.
                Ok(()) = changed.changed() => continue,
            };
            let events: Events = match received {
                Err(_) if Instant::now() < end => return StreamEnd::Stalled(member),
                Err(_) => return StreamEnd::Renew,
                Ok(Err(error)) => return StreamEnd::Failed(error),
                Ok(Ok(events)) => events,
            };
            member_revision = member_revision.max(events.header.revision);
            let is_behind = events.created && events.header.revision < self.from;
            if is_behind && !self.is_lost().await {
                // Only this member lags, as after its restart. No event was missed.
                sleep(WATCH_RETRY).await;
                return StreamEnd::Stalled(member);
            }
            if events.compact_revision > 0 || is_behind {
                self.log_missed(is_behind);
                drop(self.events.try_send(WatchEvent::Reset));
                return StreamEnd::Finished;
            }
            if events.canceled {
                // etcd cancelled the watch, probably because the auth token has expired. A read renews it, or reports
                // why it cannot be renewed.
                let read = self.etcd.read_key(&self.prefix).await;
                let reason = || GatewayError::Response(events.cancel_reason);
                return StreamEnd::Failed(read.err().unwrap_or_else(reason));
            }
            // A write to a heartbeat key is not delivered to the receiver, but it advances the watch's revision.
            let last = events
                .events
                .last()
                .map_or(0, |event| event.kv.mod_revision);
            for (revision, changes) in self.commits(events) {
                self.from = revision;
                if !deliver(&self.events, WatchEvent::Commit { revision, changes }) {
                    return StreamEnd::Finished;
                }
            }
            self.from = self.from.max(last);
        }
    }

    /// Logs that the receiver must reload its keys. `is_lost` means that etcd's revision is below the watch's.
    fn log_missed(&self, is_lost: bool) {
        if is_lost {
            // Log only once: receivers that keep their newer state retry every second.
            if !self.etcd.0.is_loss_logged.swap(true, Relaxed) {
                error!(
                    "etcd has lost changes: stop all control planes, restore etcd from a backup if you have not \
                     already, and start them again"
                );
            }
            return;
        }
        warn!(
            prefix = self.prefix,
            from = self.from,
            "etcd watch missed events; reloading"
        );
    }

    /// Checks whether the whole etcd cluster is behind this watch, because it lost its data or was rolled back.
    async fn is_lost(&self) -> bool {
        let read = self.etcd.read_key(&self.prefix).await;
        read.is_ok_and(|read| read.header.revision < self.from)
    }

    /// Groups events by commit. etcd reports all events of a revision together.
    fn commits(&self, events: Events) -> Vec<(u64, Vec<Change>)> {
        let mut commits: Vec<(u64, Vec<Change>)> = Vec::new();
        for event in events.events {
            let revision = event.kv.mod_revision;
            // Another member may have reported this event already.
            let Ok(key) = self.etcd.strip_prefix(&event.kv.key) else {
                continue;
            };
            if revision <= self.from || !key.starts_with(&self.prefix) {
                continue;
            }
            let change = if event.is_delete {
                Change::delete(key)
            } else {
                Change::put(key, event.kv.value)
            };
            match commits.last_mut() {
                Some((last, changes)) if *last == revision => changes.push(change),
                _ => commits.push((revision, vec![change])),
            }
        }
        commits
    }
}
