//! Steps that both programs take at startup, on a configuration reload, and after a failed upgrade. The callers do the
//! logging, so that a filter such as `edge_node=debug` includes the messages.

use std::{io, path::Path, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::{sync::mpsc, task::spawn_blocking, time::sleep};

use super::{
    Shutdown, SignalStream,
    handover::{self, Predecessor, Retired, Step},
    notify,
    sockets::Sockets,
};
use crate::conditions::Condition;

/// Number of retries to resume serving after a new process has failed. That process may need a moment to release the
/// data directory.
pub const RESUME_TRIES: usize = 50;
/// Delay between attempts to resume serving.
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// A function that loads the configuration.
pub type Load<T> = Arc<dyn Fn() -> anyhow::Result<T> + Send + Sync>;

/// Installs all signal handlers, feeds systemd's watchdog, and starts a new process on each SIGUSR2. Returns the
/// shutdown and reload signals, and a flag to pass to [`successors`].
///
/// # Errors
///
/// The signal handlers cannot be installed.
pub fn begin() -> io::Result<(Shutdown, SignalStream, Retired)> {
    let shutdown = Shutdown::catch()?;
    let reloads = SignalStream::reload()?;
    let upgrades = SignalStream::upgrade()?;
    let retired = Retired::default();
    tokio::spawn(notify::feed_watchdog(retired.clone()));
    tokio::spawn(handover::start_successors(upgrades, retired.clone()));
    Ok((shutdown, reloads, retired))
}

/// Connects to the running process that uses `data_dir`, if this process `takes_over` and there is one.
///
/// # Errors
///
/// The running process's response is missing or invalid.
pub async fn predecessor(
    takes_over: bool,
    data_dir: &Path,
    sockets: &Sockets,
) -> anyhow::Result<Option<Predecessor>> {
    if !takes_over {
        return Ok(None);
    }
    let found = Predecessor::find(data_dir, sockets).await;
    found.context("taking over from the running process")
}

/// Listens for new processes in `data_dir`, which this process now owns. Returns the steps that they request.
///
/// # Errors
///
/// The socket cannot be created.
pub fn successors(
    data_dir: &Path,
    sockets: &Sockets,
    retired: Retired,
) -> anyhow::Result<mpsc::Receiver<Step>> {
    let listener = sockets.unix(data_dir, handover::FILE);
    let listener = listener.with_context(|| format!("node.data_dir: {}", data_dir.display()))?;
    let (sender, steps) = mpsc::channel(1);
    tokio::spawn(handover::successors(
        listener,
        sockets.clone(),
        sender,
        retired,
    ));
    Ok(steps)
}

/// Reads the configuration again.
///
/// # Errors
///
/// The configuration is unreadable or invalid.
pub async fn reload_config<T: Send + 'static>(load: &Load<T>) -> anyhow::Result<T> {
    let load = load.clone();
    let read = spawn_blocking(move || load()).await;
    read.context("reading the configuration").flatten()
}

/// Reports the result of a reload to the doctor. The error is cut off before any value, which may be a secret.
pub fn report_reload(error: Option<&str>) {
    let location = error.and_then(|error| error.split(['=', '"']).next());
    Condition::Reload.set("its configuration", location.map(str::trim_end));
}

/// Rebuilds the node after a failed upgrade, on the sockets that this process still has. Passes the error to `log`
/// before each retry.
///
/// # Errors
///
/// The last attempt failed.
pub async fn rebuild<T, E, F: Future<Output = Result<T, E>>>(
    sockets: &Sockets,
    tries_max: usize,
    log: impl Fn(&E),
    build: impl Fn() -> F,
) -> Result<T, E> {
    let mut tries = 0;
    loop {
        sockets.mark_unused();
        match build().await {
            Err(error) if tries < tries_max => {
                tries += 1;
                log(&error);
                sleep(RESUME_PAUSE).await;
            }
            built => return built,
        }
    }
}
