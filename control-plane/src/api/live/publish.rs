//! Watches the cluster and publishes live events, while there are subscribers.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use membership::node::NodeId;
use serde::Serialize;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};
use wire::{PurgeReceipt, PurgeState};

use super::{
    clients::Rights,
    events::{Pulse, empty_pulse, event, minutes},
    recheck_clients,
};
use crate::{
    api::{
        App, blocking,
        changes::purge_entry,
        nodes::{States, node_list},
        paths::{HidePaths, Paths},
    },
    doctor::Report,
    journal::Entry,
};

/// Interval between `pulse` events.
const PULSE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between `transfer` events: five per second.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between keep-alives, and between checks of the subscribers' rights.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A keep-alive: a comment line, which clients do not see as an event.
static KEEP_ALIVE: Bytes = Bytes::from_static(b":\n\n");
/// Minimum interval between checks of purge receipts, which may arrive one by one.
const PURGES_INTERVAL: Duration = Duration::from_millis(100);
/// Number of recent purges whose receipts are tracked.
const PURGES_MAX: usize = 10;
/// Number of `pulse` events after which node statistics are sent again, even if no node's state has changed.
const PULSES_PER_NODES_EVENT: u32 = 5;
/// Cluster size above which the `nodes` event is sent only when a node's state changes.
const NODES_MAX: usize = 250;

/// Publishes events to subscribers, until the future is dropped.
pub(crate) async fn run(app: Arc<App>) {
    loop {
        app.live.clients.wait_for_subscriber().await;
        let here = app.clone();
        let Ok(publisher) = blocking(move || Publisher::new(here)).await else {
            // The process is shutting down.
            return;
        };
        Box::pin(publisher.run()).await;
    }
}

/// The event publisher, with the state that it last sent.
struct Publisher {
    app: Arc<App>,
    /// The start of the minute in the last `minute` traffic event.
    minute: u64,
    nodes: States,
    /// Number of `pulse` events since the last `nodes` event.
    pulses: u32,
    /// The state of each recent purge at each edge.
    receipts: BTreeMap<(u64, NodeId), PurgeState>,
    /// The sequence number of the latest purge.
    purge: u64,
    changes: BTreeSet<String>,
    report: Arc<Report>,
}

/// The result of a purge at one edge.
#[derive(Debug, Serialize)]
struct Receipt<'a> {
    seq: u64,
    #[serde(flatten)]
    receipt: &'a PurgeReceipt,
}

fn ticks(every: Duration) -> Interval {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

impl Publisher {
    /// Creates a publisher from the current state, so that earlier events are not sent.
    fn new(app: Arc<App>) -> Self {
        let last = app.receipts.last(PURGES_MAX);
        let receipts = last.iter().flat_map(|status| {
            let nodes = status.nodes.iter();
            nodes.map(|receipt| ((status.seq, receipt.node.clone()), receipt.state))
        });
        Self {
            minute: app.usage.minutes(1).last().map_or(0, |last| last.at_ms),
            nodes: node_list(&app).states(),
            pulses: 0,
            receipts: receipts.collect(),
            purge: last.last().map_or(0, |status| status.seq),
            changes: app.journal.entries().iter().map(entry_key).collect(),
            report: app.doctor.follow().borrow().clone(),
            app,
        }
    }

    /// Runs until there are no subscribers.
    async fn run(mut self) {
        let app = self.app.clone();
        let mut pulses = ticks(PULSE_INTERVAL);
        let mut keep_alives = ticks(KEEP_ALIVE_INTERVAL);
        let mut transfers = ticks(TRANSFER_INTERVAL);
        let mut purges = app.receipts.subscribe();
        let mut changes = app.journal.subscribe();
        let mut reports = app.doctor.follow();
        while !app.live.clients.is_empty() {
            tokio::select! {
                _ = pulses.tick() => self.pulse().await,
                _ = transfers.tick() => {
                    if let Some(fetched) = app.live.transfers.next() {
                        self.send_usage("transfer", &fetched);
                    }
                }
                Ok(()) = purges.changed() => {
                    self.purges();
                    sleep(PURGES_INTERVAL).await;
                }
                Ok(()) = changes.changed() => self.changes().await,
                Ok(()) = reports.changed() => self.problems(),
                _ = keep_alives.tick() => {
                    recheck_clients(&app);
                    app.live.clients.send(&KEEP_ALIVE, Rights::Read);
                }
            }
        }
    }

    fn send(&self, kind: &str, data: &(impl HidePaths + Clone + Serialize)) {
        let hidden = event(kind, &Paths::Hidden.apply(data.clone()));
        let clients = &self.app.live.clients;
        clients.send_or(&event(kind, data), Rights::Admin, &hidden);
    }

    fn send_usage(&self, kind: &str, data: &impl Serialize) {
        let clients = &self.app.live.clients;
        clients.send(&event(kind, data), Rights::Usage);
    }

    /// Sends any number of changes as one frame, so that a burst cannot overflow the queue of a client that keeps up.
    fn send_changes(&self, entries: &[Entry]) {
        self.app.live.clients.send_by_rights(|rights| {
            let events = entries
                .iter()
                .filter_map(|entry| change_event(entry.clone(), rights));
            Vec::from_iter(events).concat().into()
        });
    }

    async fn pulse(&mut self) {
        let app = self.app.clone();
        // With many sites and edges, this would block a runtime thread for too long.
        let found = blocking(move || {
            let pulse = event("pulse", &Pulse::new(&app.usage.pulse()));
            let minute = minutes(&app.usage.minutes(1)).pop();
            (pulse, minute, node_list(&app))
        });
        let Ok((pulse, minute, nodes)) = found.await else {
            return;
        };
        let clients = &self.app.live.clients;
        let beat = empty_pulse(self.app.clock.unix_ms());
        clients.send_or(&pulse, Rights::Usage, &beat);
        if let Some(last) = minute.filter(|last| last.at > self.minute) {
            self.minute = last.at;
            self.send_usage("minute", &last);
        }
        let states = nodes.states();
        if states != self.nodes {
            // Refresh the list of cluster problems now, or the control room would show an edge as both alive and gone
            // for a while.
            self.app.doctor.request_check();
        }
        self.pulses += 1;
        let is_due = self.pulses >= PULSES_PER_NODES_EVENT && states.len() <= NODES_MAX;
        if is_due || states != self.nodes {
            self.send("nodes", &nodes);
            self.nodes = states;
            self.pulses = 0;
        }
    }

    fn purges(&mut self) {
        let now_ms = self.app.clock.unix_ms();
        let last = self.app.receipts.last(PURGES_MAX);
        let mut receipts = BTreeMap::new();
        let mut changes = Vec::new();
        let mut events = Vec::new();
        for status in last {
            let status = self.app.requests.clocks.annotate(status, now_ms);
            let seq = status.seq;
            if seq > self.purge {
                self.purge = seq;
                changes.push(purge_entry(&status));
            }
            for receipt in &status.nodes {
                let of = (seq, receipt.node.clone());
                let is_new = self.receipts.get(&of) != Some(&receipt.state);
                if is_new && receipt.state != PurgeState::Pending {
                    events.push(event("purge", &Receipt { seq, receipt }));
                }
                receipts.insert(of, receipt.state);
            }
        }
        self.receipts = receipts;
        self.send_changes(&changes);
        if !events.is_empty() {
            self.app
                .live
                .clients
                .send(&events.concat().into(), Rights::Read);
        }
    }

    async fn changes(&mut self) {
        let app = self.app.clone();
        let before = mem::take(&mut self.changes);
        let found = blocking(move || new_entries(app.journal.entries(), &before)).await;
        let Ok((known, entries)) = found else {
            return;
        };
        self.changes = known;
        self.send_changes(&entries);
    }

    fn problems(&mut self) {
        let report = self.app.doctor.follow().borrow().clone();
        if report.problems != self.report.problems {
            self.send("problems", &report.problems);
        }
        self.report = report;
    }
}

/// Returns the keys of all entries, and the entries that are not in `before`.
fn new_entries(
    mut entries: Vec<Entry>,
    before: &BTreeSet<String>,
) -> (BTreeSet<String>, Vec<Entry>) {
    let known = entries.iter().map(entry_key).collect();
    entries.retain(|entry| !before.contains(&entry_key(entry)));
    (known, entries)
}

/// Returns the event for a change, as far as a subscriber with these rights may see it.
fn change_event(mut entry: Entry, rights: Rights) -> Option<Bytes> {
    if rights < Rights::Admin {
        if entry.is_confidential() {
            return None;
        }
        entry.hide_paths();
    }
    if rights < Rights::Usage {
        entry.hide();
    }
    Some(event("change", &entry))
}

/// Returns a key that uniquely identifies a journal entry.
fn entry_key(entry: &Entry) -> String {
    let Entry {
        at,
        by,
        kind,
        what,
        subject,
        ..
    } = entry;
    format!("{at} {kind} {by} {what} {subject}")
}
