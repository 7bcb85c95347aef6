//! Chooses between TLS and plaintext for connections between nodes, based on their versions in gossip.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use membership::{
    node::{NodeId, NodeInfo, Role},
    view::ClusterView,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};
use tracing::{info, warn};

use super::locked;

/// How long a node still accepts plaintext after it starts, and after it last saw an older version. Gossip takes a
/// moment to discover the other nodes, and may briefly lose one later.
const GRACE: Duration = Duration::from_secs(10);
/// How long a newly started node waits for gossip to report an older version at an address that responds in plaintext.
const GOSSIP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long [envelopes](crate::envelope) are sent without retrying TLS, after an address responded to TLS in
/// plaintext.
const WITHOUT_TLS: Duration = Duration::from_secs(60);
/// Maximum number of recorded addresses without TLS. A cluster has only a few control planes.
const WITHOUT_TLS_MAX: usize = 64;

/// The policy for plaintext connections with other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PlainLinks {
    /// Never use plaintext.
    Never,
    /// Use plaintext with nodes of the first preview release, while gossip reports one.
    #[default]
    Older,
    /// Also use plaintext with control planes, for a proxy in front of one that does not pass TLS through.
    Any,
}

/// How to reach an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LinkMode {
    /// Over TLS, to one of these nodes, or to any cluster member if the list is empty.
    Link(Vec<NodeId>),
    /// Over a plaintext connection.
    Plain,
    /// No connection: the node at this address supports only plaintext, which is not allowed.
    Refused,
}

/// The state for choosing between TLS and plaintext, for inbound and outbound connections.
pub(super) struct LinkPolicy {
    plain: PlainLinks,
    view: watch::Receiver<Arc<ClusterView>>,
    /// Node addresses (`host:port`) that override those from gossip.
    reach: HashMap<NodeId, String>,
    started: Instant,
    /// When this node started, or when the last node of an older version disappeared from gossip.
    plain_since: Mutex<Instant>,
    /// When each address last responded to TLS in plaintext.
    without_tls: Mutex<HashMap<String, Instant>>,
}

impl LinkPolicy {
    pub(super) fn new(
        plain: PlainLinks,
        view: watch::Receiver<Arc<ClusterView>>,
        reach: HashMap<NodeId, String>,
    ) -> Self {
        let now = Instant::now();
        Self {
            plain,
            view,
            reach,
            started: now,
            plain_since: Mutex::new(now),
            without_tls: Mutex::default(),
        }
    }

    /// Returns how to reach `to` (`host:port`).
    pub(super) fn mode(&self, to: &str) -> LinkMode {
        mode(&self.view.borrow(), &self.reach, to, self.plain)
    }

    /// Checks whether a new connection to `to` (`host:port`) would be plaintext. Cheap if all nodes support links.
    pub(super) fn is_plain(&self, to: &str) -> bool {
        let view = self.view.borrow();
        (view.has_older() || self.plain == PlainLinks::Any)
            && mode(&view, &self.reach, to, self.plain) == LinkMode::Plain
    }

    /// Checks whether gossip reports a node of an older version at `to`. Just after startup, waits briefly for gossip.
    pub(super) async fn is_older_node(&self, to: &str) -> bool {
        let Self { reach, plain, .. } = self;
        let mut view = self.view.clone();
        let found = mode(&view.borrow(), reach, to, *plain);
        if found != LinkMode::Link(Vec::new()) || self.started.elapsed() >= GRACE {
            return found == LinkMode::Plain;
        }
        let named = view.wait_for(|view| mode(view, reach, to, *plain) == LinkMode::Plain);
        matches!(timeout(GOSSIP_TIMEOUT, named).await, Ok(Ok(_)))
    }

    /// Records that `to` responded to TLS in plaintext.
    pub(super) fn note_without_tls(&self, to: &str) {
        let mut known = locked(&self.without_tls);
        known.retain(|_, at| at.elapsed() < WITHOUT_TLS);
        if known.len() < WITHOUT_TLS_MAX {
            known.insert(to.to_owned(), Instant::now());
        }
    }

    /// Checks whether `to` recently responded to TLS in plaintext, and may be sent [envelopes](crate::envelope).
    pub(super) fn needs_envelopes(&self, to: &str) -> bool {
        let found = locked(&self.without_tls).get(to).copied();
        found.is_some_and(|at| at.elapsed() < WITHOUT_TLS)
            && self.plain != PlainLinks::Never
            // Older versions do not support envelopes.
            && !self.is_plain(to)
    }

    /// Checks whether this node currently accepts plaintext from other nodes.
    pub(super) fn accepts_plain(&self) -> bool {
        let since = locked(&self.plain_since).elapsed();
        accepts_plain(&self.view.borrow(), self.plain, since)
    }

    /// Logs which nodes use plaintext, and when the last one is gone. Returns when gossip stops.
    pub(super) async fn watch(&self) {
        let mut view = self.view.clone();
        let mut has_seen_older = false;
        let mut ends_at = None;
        loop {
            let older: Vec<_> = older(&view.borrow_and_update()).collect();
            if older.is_empty() {
                if has_seen_older && ends_at.is_none() {
                    let now = Instant::now();
                    *locked(&self.plain_since) = now;
                    ends_at = Some(now + GRACE);
                }
            } else {
                ends_at = None;
                if !std::mem::replace(&mut has_seen_older, true) {
                    log_older(&older.join(", "), self.plain);
                }
            }
            tokio::select! {
                changed = view.changed() => if changed.is_err() {
                    return;
                },
                () = sleep_until(ends_at.unwrap_or_else(Instant::now)), if ends_at.is_some() => {
                    (has_seen_older, ends_at) = (false, None);
                    info!("all nodes use TLS; plaintext connections are now refused");
                }
            }
        }
    }
}

fn log_older(nodes: &str, plain: PlainLinks) {
    match plain {
        PlainLinks::Never => warn!(
            nodes,
            "refusing nodes of an older version: upgrade them, or remove cluster.plain_links = \"never\" until they \
             are upgraded"
        ),
        PlainLinks::Older | PlainLinks::Any => info!(
            nodes,
            "nodes of an older version use plaintext until they are upgraded"
        ),
    }
}

/// Returns the names of the nodes that do not support links.
fn older(view: &ClusterView) -> impl Iterator<Item = String> {
    let older = view.nodes().filter(|node| node.key.is_none());
    older.map(|node| node.id.to_string())
}

/// Checks whether plaintext is accepted. `since` is the time since startup, or since the last older node disappeared.
fn accepts_plain(view: &ClusterView, plain: PlainLinks, since: Duration) -> bool {
    match plain {
        PlainLinks::Never => false,
        // Until gossip finds another node, their versions are unknown.
        PlainLinks::Older => view.has_older() || view.len() <= 1 || since < GRACE,
        PlainLinks::Any => true,
    }
}

/// Decides how to reach `to`, based on what gossip reports about the nodes there.
fn mode(
    view: &ClusterView,
    reach: &HashMap<NodeId, String>,
    to: &str,
    plain: PlainLinks,
) -> LinkMode {
    let is_there = |node: &&Arc<NodeInfo>| match reach.get(&node.id) {
        Some(address) => address == to,
        None => node.peer == to || node.role == Role::Control && authority(&node.http) == to,
    };
    let there: Vec<_> = view.nodes().filter(is_there).collect();
    // A control plane's address may be that of a proxy, which several control planes may share.
    let is_control = there.iter().any(|node| node.role == Role::Control);
    let may_be_plain = match plain {
        PlainLinks::Never => false,
        PlainLinks::Older => there.iter().any(|node| node.key.is_none()),
        PlainLinks::Any => true,
    };
    if is_control && may_be_plain {
        return LinkMode::Plain;
    }
    let sealed = there.iter().filter(|node| node.key.is_some());
    let sealed: Vec<_> = sealed.map(|node| node.id.clone()).collect();
    if !sealed.is_empty() {
        return LinkMode::Link(sealed);
    }
    if !there.is_empty() {
        return match plain {
            PlainLinks::Never => LinkMode::Refused,
            PlainLinks::Older | PlainLinks::Any => LinkMode::Plain,
        };
    }
    // No node in gossip has this address, so it must be a control plane under another host name.
    let is_old_control = |node: &Arc<NodeInfo>| node.role == Role::Control && node.key.is_none();
    let may_be_old = match plain {
        PlainLinks::Never => false,
        PlainLinks::Older => view.nodes().any(is_old_control),
        PlainLinks::Any => true,
    };
    if may_be_old {
        LinkMode::Plain
    } else {
        LinkMode::Link(Vec::new())
    }
}

/// Returns the `host:port` of a base URL.
fn authority(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest)
}

#[cfg(test)]
mod tests;
