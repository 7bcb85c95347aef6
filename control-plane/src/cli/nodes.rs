//! `control-plane nodes`: lists nodes, invites new ones, drains and resumes edges, and forgets, revokes and readmits nodes.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use anyhow::bail;
use clap::{Args, Subcommand};
use membership::node::{Load, NodeId};
use wire::{DrainResponse, NODES, NodesResponse};

use super::{
    Api,
    client::parsed,
    invitations, pause, secret,
    tables::{nodes_table, warning_lines},
    watch::Watch,
};
use crate::api::trust::{ForgottenEdge, TrustOutcome};

/// Maximum time that `drain --wait` waits, in seconds.
const DRAIN_WAIT_S: u32 = 900;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Nodes {
    #[command(subcommand)]
    command: Option<Change>,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    api: Api,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Print a token with which a new machine joins the cluster: `edge-node join TOKEN`. It is shown once.
    Invite(invitations::InviteArgs),
    /// List the invitations: whether each is still valid, and which machines have joined.
    Invitations(Api),
    /// Cancel an invitation that is still valid.
    Withdraw {
        /// ID of the invitation; `nodes invitations` shows it.
        id: String,
        #[command(flatten)]
        api: Api,
    },
    /// Take an edge out of rotation: steering, load balancers and other edges avoid it, but it still serves the
    /// requests that it gets. This lasts until `nodes resume`, or until the edge is restarted or upgraded.
    Drain {
        /// Name of the edge.
        id: NodeId,
        /// Wait until the edge's visitors have left, for up to 15 minutes. Browsers keep addresses longer than their TTL.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        api: Api,
    },
    /// Put a drained edge back into rotation.
    Resume {
        /// Name of the edge.
        id: NodeId,
        #[command(flatten)]
        api: Api,
    },
    /// Forget an edge that is gone permanently: it is no longer listed, and purges no longer wait for it. It keeps the
    /// cluster secret, and is known again if it returns.
    Forget {
        /// Name of the edge.
        id: NodeId,
        #[command(flatten)]
        api: Api,
    },
    /// Point all known edges to this control plane, after a restore at another address.
    Adopt(Api),
    /// Remove a node permanently: all other nodes refuse its connections. They then get a new secret, because this node
    /// knows the old one.
    Revoke {
        /// Name of the node.
        id: NodeId,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        api: Api,
    },
    /// Trust a revoked or quarantined node again.
    Readmit {
        /// Name of the node.
        id: NodeId,
        #[command(flatten)]
        api: Api,
    },
}

impl Nodes {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Some(command) = self.command else {
            return self.watch.show(&self.api, NODES, nodes_table);
        };
        match command {
            Change::Invite(invite) => invite.run(),
            Change::Invitations(api) => invitations::list(&api),
            Change::Withdraw { id, api } => invitations::withdraw(&id, &api),
            Change::Drain { id, wait, api } => {
                let response = api.post(&format!("{NODES}/{id}/drain"))?;
                api.print(&response, drain_text)?;
                if wait {
                    wait_until_idle(&id, &api)?;
                }
                Ok(())
            }
            Change::Resume { id, api } => {
                let response = api.delete(&format!("{NODES}/{id}/drain"))?;
                api.print(&response, drain_text)
            }
            Change::Forget { id, api } => {
                let response = api.post(&format!("{NODES}/{id}/forget"))?;
                api.print(&response, |edge: &ForgottenEdge| {
                    format!("{} is forgotten\n", edge.node)
                })
            }
            Change::Adopt(api) => super::backup::adopt(&api),
            Change::Revoke { id, yes, api } => revoke(&id, yes, &api),
            Change::Readmit { id, api } => {
                let response = api.post(&format!("{NODES}/{id}/readmit"))?;
                api.print(&response, trust_text)
            }
        }
    }
}

/// Waits until an edge has served nothing for a whole TTL.
fn wait_until_idle(id: &NodeId, api: &Api) -> anyhow::Result<()> {
    let mut idle_s = 0;
    for _ in 0..DRAIN_WAIT_S {
        pause(Duration::from_secs(1));
        let all: NodesResponse = parsed(&api.get(NODES)?)?;
        let is_busy = all
            .nodes
            .iter()
            .any(|node| node.id == *id && node.alive && node.load != Load::default());
        idle_s = if is_busy { 0 } else { idle_s + 1 };
        if idle_s >= steering::TTL.as_secs() {
            return Ok(());
        }
    }
    bail!(
        "{id} still gets requests after 15 minutes; it stays drained, and its access log shows the clients"
    )
}

fn revoke(id: &NodeId, yes: bool, api: &Api) -> anyhow::Result<()> {
    if !yes && !confirm(id)? {
        bail!("cancelled; {id} is still trusted");
    }
    let response = api.post(&format!("{NODES}/{id}/revoke"))?;
    api.print(&response, trust_text)?;
    let verdict: TrustOutcome = parsed(&response)?;
    if verdict.knows_secret {
        // A warning has already explained why the secret was not rotated.
        bail!("{id} is revoked, but still knows the cluster's secret")
    } else {
        secret::finish(api)
    }
}

/// Prompts the user to confirm a node's revocation. Fails if standard input is not a terminal.
fn confirm(id: &NodeId) -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() {
        bail!("cannot ask for confirmation without a terminal: add --yes");
    }
    super::confirm(&format!(
        "{id} will no longer be trusted, and can rejoin only with a new invitation. Revoke it?"
    ))
}

fn trust_text(verdict: &TrustOutcome) -> String {
    let what = if verdict.trusted {
        "is trusted again"
    } else {
        "is revoked"
    };
    format!("{} {what}\n", verdict.node) + &warning_lines(&verdict.warnings)
}

fn drain_text(done: &DrainResponse) -> String {
    let what = if done.drained {
        "is drained: it still serves the requests that it gets"
    } else {
        "is back in rotation"
    };
    format!("edge {} {what}\n", done.node) + &warning_lines(&done.warnings)
}
