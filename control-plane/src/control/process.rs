//! Process lifecycle: start, reload and upgrade. A control plane starts quickly, so reload and upgrade work the same
//! way: the running instance stops, and a new one, with the new configuration or in a new process, takes over its
//! listening sockets. Meanwhile connections wait in the listen backlog; none is refused.

use std::sync::Arc;

use anyhow::Context;
use runtime::{
    causes::error_chain,
    clock::Clock,
    conditions::{self, Condition},
    process::{
        Shutdown, SignalStream,
        handover::Step,
        lifecycle::{self, RESUME_TRIES},
        notify,
        reload::Changes,
        sockets::{self, ActivatedSocket, Sockets},
    },
};
use tokio::sync::mpsc;
use tracing::{error, info, warn};

use crate::{
    api::{App, sites::preview::reload_warnings},
    config::{Config, ConfigFile, StoreAddress},
    control::{Control, Environment, ShutdownMode, StartError},
    store::Store,
};

/// Number of attempts to start with a new configuration. The previous instance may need a moment to close its files.
const RELOAD_TRIES: usize = 5;

/// The configuration file as parsed, and the validated configuration.
type LoadedConfig = (ConfigFile, Config);
/// The function that loads the configuration.
pub(crate) type Load = lifecycle::Load<LoadedConfig>;

/// Runs a control plane until the process receives a stop signal or a new process has taken over.
pub(crate) async fn run(
    load: Load,
    activated: Vec<ActivatedSocket>,
    takes_over: bool,
) -> anyhow::Result<()> {
    let (shutdown, reloads, has_retired) = lifecycle::begin()?;
    let (file, config) = load()?;
    let sockets = Sockets::default();
    let listen = &config.listen;
    let listeners = [
        ("http", Some(listen.http)),
        ("steer", Some(listen.steer)),
        ("steer_https", listen.steer_https),
        ("gossip", Some(listen.gossip)),
    ];
    sockets.inherit(sockets::assign(activated, listeners)?);
    let mut control = start(&config, &sockets, takes_over).await?;
    let steps = lifecycle::successors(&config.data_dir, &sockets, has_retired)?;
    let mut process = Process {
        load,
        file,
        config,
        sockets,
        shutdown,
        reloads,
        steps,
    };
    while let Some(next) = process.serve(control).await? {
        control = next;
    }
    Ok(())
}

/// Builds the first control plane. With `takes_over`, first waits for the old process to release its files.
async fn start(config: &Config, sockets: &Sockets, takes_over: bool) -> anyhow::Result<Control> {
    let build = || Control::build(config.clone(), environment(sockets));
    let found = lifecycle::predecessor(takes_over, &config.data_dir, sockets).await?;
    let Some(mut predecessor) = found else {
        if takes_over {
            info!("there is no running process to take over from");
        }
        return Ok(build().await?);
    };
    // Check the store before taking over: if it rejects connections, the old process could not resume after releasing
    // its files.
    check_store(config, sockets).await?;
    predecessor.release().await?;
    let control = build().await?;
    predecessor.retire().await?;
    predecessor.confirm().await?;
    Ok(control)
}

/// The reason for stopping a control plane instance.
enum StopReason {
    Stop,
    /// Rebuild the control plane with this configuration, and log the warnings of its preview.
    Reload(Box<LoadedConfig>, Vec<String>),
    /// A new process wants to take over; `None` if it already has.
    HandOver(Option<Step>),
}

struct Process {
    load: Load,
    /// The active configuration as parsed from the file, before validation.
    file: ConfigFile,
    config: Config,
    sockets: Sockets,
    shutdown: Shutdown,
    reloads: SignalStream,
    /// Handover steps requested by a new process.
    steps: mpsc::Receiver<Step>,
}

impl Process {
    /// Runs a control plane until it stops, then builds the next one. Returns `None` if the process should exit.
    async fn serve(&mut self, control: Control) -> anyhow::Result<Option<Control>> {
        self.sockets.close_unused();
        notify::ready();
        let app = control.app.clone();
        match control.serve(self.wait_for_stop(app)).await {
            StopReason::Stop => Ok(None),
            StopReason::Reload(loaded, warnings) => {
                Ok(Some(self.reload(*loaded, &warnings).await?))
            }
            StopReason::HandOver(step) => {
                if self.hand_over(step).await {
                    Ok(None)
                } else {
                    warn!("the new process failed; resuming service in this one");
                    Ok(Some(self.build(&self.config, RESUME_TRIES).await?))
                }
            }
        }
    }

    /// Waits for a stop, reload or handover request. Reloads are refused while the store cannot accept writes, because
    /// state that only this instance has could be lost.
    async fn wait_for_stop(&mut self, app: Arc<App>) -> (ShutdownMode, StopReason) {
        loop {
            tokio::select! {
                () = self.shutdown.clone().wait() => {
                    self.sockets.close();
                    return (ShutdownMode::Stopped, StopReason::Stop);
                }
                step = self.steps.recv() => return (ShutdownMode::Replaced, StopReason::HandOver(step)),
                () = self.reloads.next() => {
                    notify::reloading();
                    if let Some(reason) = app.store.embedded_write_error() {
                        reload_failed(&reason);
                    } else if let Some(loaded) = self.reload_file().await {
                        let warnings = Box::pin(reload_warnings(&app, loaded.1.sites.clone())).await;
                        return (ShutdownMode::Replaced, StopReason::Reload(loaded, warnings));
                    }
                    notify::ready();
                }
            }
        }
    }

    /// Builds a control plane with the new configuration, and rolls back to the current one if that fails.
    async fn reload(
        &mut self,
        (file, mut config): LoadedConfig,
        warnings: &[String],
    ) -> Result<Control, StartError> {
        conditions::end_all();
        if config.data_dir != self.config.data_dir {
            Condition::Restart.set("its configuration", Some("node.data_dir"));
            warn!(key = "node.data_dir", "this change needs a restart");
            config.data_dir.clone_from(&self.config.data_dir);
        }
        match self.build(&config, RELOAD_TRIES).await {
            Ok(control) => {
                for warning in warnings {
                    warn!(warning, "the reloaded sites may harm visitors");
                }
                let changed = Changes::between(&self.file, &file, &[]).needs_restart;
                info!(?changed, "configuration reloaded");
                self.file = file;
                self.config = config;
                Ok(control)
            }
            Err(error) => {
                lifecycle::report_reload(Some(&error.to_string()));
                error!(%error, "reload failed; keeping the current configuration");
                self.build(&self.config, RESUME_TRIES).await
            }
        }
    }

    /// Builds a control plane on this process's existing sockets.
    async fn build(&self, config: &Config, tries_max: usize) -> Result<Control, StartError> {
        let build = || Control::build(config.clone(), environment(&self.sockets));
        let log = |error: &StartError| warn!(%error, "cannot start yet");
        lifecycle::rebuild(&self.sockets, tries_max, log, build).await
    }

    /// Reloads the configuration file. Returns `None` if it is invalid or its store is unusable: the new instance would
    /// fail to start, and so might the rollback.
    async fn reload_file(&self) -> Option<Box<LoadedConfig>> {
        let read = Box::pin(async {
            let loaded = Box::new(lifecycle::reload_config(&self.load).await?);
            check_store(&loaded.1, &self.sockets).await?;
            anyhow::Ok(loaded)
        });
        match read.await {
            Ok(loaded) => Some(loaded),
            Err(error) => {
                reload_failed(&error_chain(&*error));
                None
            }
        }
    }

    /// Performs the handover steps that a new process requests. Returns true if this process should exit, because the
    /// new one is serving or a signal arrived.
    async fn hand_over(&mut self, first: Option<Step>) -> bool {
        let mut next = first;
        loop {
            match next {
                None => return true,
                // The control plane has stopped, so its files are already closed.
                Some(Step::Release(done)) => drop(done.send(())),
                Some(Step::Retire(done)) => drop(done.send(serde_json::Value::Null)),
                Some(Step::Resume) => return false,
            }
            next = tokio::select! {
                step = self.steps.recv() => step,
                () = self.shutdown.clone().wait() => return true,
            };
        }
    }
}

fn reload_failed(reason: &str) {
    lifecycle::report_reload(Some(reason));
    error!(reason, "reload failed; keeping the current configuration");
}

/// Checks that etcd is usable with this configuration. The embedded store is checked by `Store::embedded_write_error`.
async fn check_store(config: &Config, sockets: &Sockets) -> anyhow::Result<()> {
    match &config.store {
        StoreAddress::Embedded => Ok(()),
        StoreAddress::Etcd(etcd) => {
            let checked = Store::check_etcd(etcd, environment(sockets).net).await;
            checked.context("store")
        }
    }
}

fn environment(sockets: &Sockets) -> Environment {
    Environment {
        net: Arc::new(sockets.clone()),
        clock: Clock::system(),
    }
}
