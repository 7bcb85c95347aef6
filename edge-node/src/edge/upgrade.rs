//! The lifecycle of the process around the node: start, configuration reload, upgrade to a new process, and rollback if
//! the new process fails.

use std::sync::Arc;

use anyhow::Context;
use runtime::{
    causes::error_chain,
    conditions::Condition,
    process::{
        Shutdown, SignalStream,
        handover::Step,
        lifecycle::{self, RESUME_TRIES},
        notify,
        sockets::{self, ActivatedSocket, Sockets},
    },
};
use serve::handover::HandoverListener;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
};
use tracing::{error, info, warn};

use crate::{
    config::{Config, ListenSection},
    edge::{
        Edge, Environment, Exit, StartError,
        reload::{LoadedConfig, ReloadHandle},
    },
};

/// A function that reads the configuration.
pub type Load = lifecycle::Load<LoadedConfig>;

/// Runs a node until the process is asked to end, or until another process has taken over and no transfer is left here.
/// `loaded` is the configuration to start with, and `load` reads it again.
///
/// # Errors
///
/// Returns the problem that the operator has to fix.
pub fn run(
    loaded: LoadedConfig,
    load: Load,
    activated: Vec<ActivatedSocket>,
    takes_over: bool,
) -> anyhow::Result<()> {
    // An async function is compiled in the crate that polls it. Polling it here saves compiling much of the node twice.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve_until_done(loaded, load, activated, takes_over))
}

async fn serve_until_done(
    loaded: LoadedConfig,
    load: Load,
    activated: Vec<ActivatedSocket>,
    takes_over: bool,
) -> anyhow::Result<()> {
    let (shutdown, reloads, has_retired) = lifecycle::begin()?;
    let config = loaded.config.clone();
    let sockets = inherited(activated, &config.listen)?;
    let predecessor = lifecycle::predecessor(takes_over, &config.data_dir, &sockets).await?;
    if takes_over && predecessor.is_none() {
        info!("there is no running process to take over from");
    }
    let environment = || Environment {
        net: Arc::new(sockets.clone()),
        ..Environment::real()
    };
    let mut edge = Edge::build_successor(config.clone(), environment(), predecessor).await?;

    // From here on, this process owns the data directory and the sockets in it.
    let mut steps = lifecycle::successors(&config.data_dir, &sockets, has_retired)?;
    let in_dir = || format!("node.data_dir: {}", config.data_dir.display());
    let live = watch::Sender::new(edge.live());
    runtime::spawn(reload(reloads, loaded, load, live.subscribe()));
    let mut retired = JoinSet::new();
    loop {
        edge.serve_handed_over(
            HandoverListener::new(&sockets, &config.data_dir).with_context(in_dir)?,
        );
        close_unused(&sockets);
        notify::ready();
        let stopped = close_at_shutdown(shutdown.clone(), sockets.clone());
        let serves_again = match edge.serve(stopped, &mut steps).await {
            Exit::Stopped => break,
            Exit::Retired { rest, serves_again } => {
                retired.spawn(rest);
                serves_again
            }
        };
        if !serves_again && !successor_fails(&mut steps, shutdown.clone(), &sockets).await {
            break;
        }
        warn!("the new process failed; resuming service in this one");
        let config = live.borrow().config();
        let build = || Edge::build(Config::clone(&config), environment());
        let log = |error: &StartError| warn!(%error, "cannot resume service yet");
        edge = Box::pin(lifecycle::rebuild(&sockets, RESUME_TRIES, log, build)).await?;
        live.send_replace(edge.live());
    }
    while retired.join_next().await.is_some() {}
    Ok(())
}

/// Collects the sockets that systemd passed to this process.
fn inherited(activated: Vec<ActivatedSocket>, listen: &ListenSection) -> anyhow::Result<Sockets> {
    let listeners = [
        ("http", Some(listen.http)),
        ("https", listen.https),
        ("dns", listen.dns.first().copied()),
        ("peer", Some(listen.peer)),
        ("gossip", Some(listen.gossip)),
        ("admin", Some(listen.admin)),
    ];
    let sockets = Sockets::default();
    sockets.inherit(sockets::assign(activated, listeners)?);
    Ok(sockets)
}

fn close_unused(sockets: &Sockets) {
    for unused in sockets.close_unused() {
        info!(
            ?unused,
            "closed an inherited socket that no listener is configured for"
        );
    }
}

/// Closes the sockets at shutdown.
async fn close_at_shutdown(shutdown: Shutdown, sockets: Sockets) {
    shutdown.wait().await;
    sockets.close();
}

/// Waits until the new process fails or takes over for good, or this process shuts down. Returns whether it failed, in
/// which case this process must serve again.
async fn successor_fails(
    steps: &mut mpsc::Receiver<Step>,
    shutdown: Shutdown,
    sockets: &Sockets,
) -> bool {
    let step = tokio::select! {
        step = steps.recv() => step,
        () = shutdown.wait() => return false,
    };
    if step.is_none() {
        // The new process has taken over for good. Close our copies of the sockets, so that the ports are free when
        // that process exits.
        sockets.close();
    }
    step.is_some()
}

/// Reloads the configuration on each signal, and applies the keys that need no restart.
async fn reload(
    mut signals: SignalStream,
    started: LoadedConfig,
    load: Load,
    live: watch::Receiver<ReloadHandle>,
) {
    let mut current = started.clone();
    loop {
        signals.next().await;
        notify::reloading();
        match load_and_apply(&load, &live).await {
            Ok(loaded) => {
                let changed = loaded.changes_since(&current).applied;
                info!(?changed, "configuration reloaded");
                lifecycle::report_reload(None);
                let keys = loaded.changes_since(&started).needs_restart;
                let pending = (!keys.is_empty()).then(|| keys.join(", "));
                Condition::Restart.set("its configuration", pending);
                for key in keys {
                    warn!(
                        key,
                        "this change needs a restart; SIGUSR2 restarts without downtime"
                    );
                }
                current = loaded;
            }
            Err(error) => {
                let reason = error_chain(&*error);
                lifecycle::report_reload(Some(&reason));
                error!(reason, "reload failed; keeping the current configuration");
            }
        }
        notify::ready();
    }
}

async fn load_and_apply(
    load: &Load,
    live: &watch::Receiver<ReloadHandle>,
) -> anyhow::Result<LoadedConfig> {
    let loaded = lifecycle::reload_config(load).await?;
    let live = live.borrow().clone();
    live.apply(loaded.config.clone()).await?;
    Ok(loaded)
}
