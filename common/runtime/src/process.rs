//! Process infrastructure shared by both programs: logging, signals and configuration changes ([`reload`]); the data
//! [`directory`] and its [`owner`], [atomic replacement](replace) of its files, and background writes ([`write_behind`]); and, for
//! upgrades, [`sockets`] that outlive a process, the [`handover`] to a new process, and systemd notifications
//! ([`notify`]). [`lifecycle`] has the steps that both programs share, [`memory`] the limit on their memory, and
//! [`metrics`] the table in which they declare their metrics.

pub mod directory;
pub mod handover;
pub mod json_file;
pub mod lifecycle;
pub mod memory;
pub mod metrics;
pub mod notify;
pub mod owner;
pub mod reload;
pub mod replace;
pub mod sockets;
pub mod test_variable;
pub mod write_behind;

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};
use tracing::{info, warn};
use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt};

use crate::conditions::Conditions;

/// Default log filter for the HTTP/2 library, which warns about individual frames and would let a client flood the log.
/// A configured filter that names `h2` overrides this.
const QUIET: &str = "h2=error";
/// The targets in a log filter that stand for several crates: those in `edge-node/`, and those in `common/`.
const GROUPS: [(&str, &str); 2] = [
    (
        "edge_node",
        "cache fetch folder metrics pages popularity purge_state rule_engine serve tunnel upstream",
    ),
    (
        "cluster",
        "api_client certificate crypto geo link membership object replica runtime settings site steering tls wire",
    ),
];

/// Exit code after a second signal, as shells report it for an interrupted program.
const INTERRUPTED: i32 = 130;

/// Starts logging to standard error. `filter` selects messages (`info`, `info,cluster=debug`); the environment variable
/// `variable` overrides it if set and not empty. With `json`, each line is a JSON object.
///
/// # Errors
///
/// The filter is invalid, or logging is already set up.
pub fn init_telemetry(filter: &str, variable: &str, json: bool) -> Result<(), TelemetryError> {
    let (source, text) = effective_filter(filter, variable, std::env::var_os(variable));
    let filter = EnvFilter::builder().parse(with_default_directives(&text));
    let filter = filter.map_err(|e| TelemetryError::Filter {
        source_name: source,
        filter: text,
        reason: e.to_string(),
    })?;
    // See https://no-color.org.
    let allows_color = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let base = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal() && allows_color);
    let installed = if json {
        let log = base.json().flatten_event(true).finish();
        log.with(Conditions::default()).try_init()
    } else {
        base.finish().with(Conditions::default()).try_init()
    };
    installed.map_err(|e| TelemetryError::Installed(e.to_string()))
}

/// Prepends the default directives to the log filter `filter`, and those that a directive for one of the [`GROUPS`] stands
/// for. An empty filter has its own meaning, and stays empty.
fn with_default_directives(filter: &str) -> String {
    if filter.is_empty() {
        return String::new();
    }
    let mut directives = vec![QUIET.to_owned()];
    for directive in filter.split(',') {
        let (target, level) = directive.split_once('=').unwrap_or((directive, "trace"));
        let groups = GROUPS.iter().filter(|(group, _)| *group == target);
        let crates = groups.flat_map(|(_, crates)| crates.split_whitespace());
        directives.extend(crates.map(|name| format!("{name}={level}")));
    }
    format!("{},{filter}", directives.join(","))
}

/// Returns the name of the setting or environment variable that supplies the log filter, and the filter itself.
fn effective_filter(filter: &str, variable: &str, value: Option<OsString>) -> (String, String) {
    match value {
        Some(value) if !value.is_empty() => {
            (variable.to_owned(), value.to_string_lossy().into_owned())
        }
        _ => ("the configuration".to_owned(), filter.to_owned()),
    }
}

/// The reason why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log filter is invalid.
    #[error("log filter {filter:?} from {source_name} is invalid: {reason}")]
    Filter {
        /// The setting or environment variable that holds the filter.
        source_name: String,
        /// The log filter as written.
        filter: String,
        /// The reason why the log filter is invalid.
        reason: String,
    },
    /// Logging is already set up.
    #[error("cannot set up logging: {0}")]
    Installed(String),
}

/// Raises the limit on open files and sockets to the hard limit, and returns the new limit. The usual soft limit of
/// 1,024 exists only for programs that call `select`.
pub fn raise_descriptor_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let current = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    current.unwrap_or(u64::MAX)
}

/// Returns the current limit of open files.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Checks whether a file descriptor with a number below `limit` is free. The system always hands out the lowest.
pub fn has_descriptor_below(limit: u64) -> bool {
    use std::os::fd::AsRawFd as _;
    let lowest = rustix::io::fcntl_dupfd_cloexec(io::stderr(), 0);
    lowest.is_ok_and(|lowest| u64::from(lowest.as_raw_fd().unsigned_abs()) < limit)
}

/// Returns a future that completes on SIGTERM or SIGINT. Signals are caught from this call on, not from the first poll.
/// A second signal exits the process immediately, without draining.
///
/// # Errors
///
/// The signal handlers cannot be installed.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut next = async move || {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    };
    Ok(async move {
        let name = next().await;
        info!(
            signal = name,
            "shutting down; a second signal exits immediately"
        );
        tokio::spawn(async move {
            let name = next().await;
            warn!(signal = name, "exiting immediately");
            std::process::exit(INTERRUPTED);
        });
    })
}

/// A shutdown notification for all parts of the process. Clones share the state.
#[derive(Clone, Debug)]
pub struct Shutdown(watch::Receiver<bool>);

impl Shutdown {
    /// Catches the signals of [`shutdown_signal`], and notifies systemd when one arrives.
    ///
    /// # Errors
    ///
    /// The signal handlers cannot be installed.
    pub fn catch() -> io::Result<Self> {
        let signalled = shutdown_signal()?;
        let (end, ending) = watch::channel(false);
        tokio::spawn(async move {
            signalled.await;
            notify::stopping();
            end.send_replace(true);
        });
        Ok(Self(ending))
    }

    /// Waits until shutdown is requested.
    pub async fn wait(mut self) {
        let _ = self.0.wait_for(|is_ending| *is_ending).await;
    }
}

/// A signal that may arrive more than once. It is caught as soon as this value is created.
#[derive(Debug)]
pub struct SignalStream(tokio::signal::unix::Signal);

impl SignalStream {
    /// Catches SIGHUP, which requests a configuration reload.
    ///
    /// # Errors
    ///
    /// The signal handler cannot be installed.
    pub fn reload() -> io::Result<Self> {
        signal(SignalKind::hangup()).map(Self)
    }

    /// Catches SIGUSR2, which requests an upgrade to a new process.
    ///
    /// # Errors
    ///
    /// The signal handler cannot be installed.
    pub fn upgrade() -> io::Result<Self> {
        signal(SignalKind::user_defined2()).map(Self)
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        process::{Child, Command, Stdio},
        time::Duration,
    };

    use super::*;

    /// Not a test by itself: the test below runs it as a separate process.
    #[tokio::test]
    #[ignore = "a process for the test below"]
    async fn child_process_that_never_finishes_draining() {
        init_telemetry("info", "TEST_LOG", true).unwrap();
        let signalled = shutdown_signal().unwrap();
        warn!("ready");
        signalled.await;
        warn!("draining");
        tokio::time::sleep(Duration::from_secs(60)).await;
    }

    fn signal_to(child: &Child, signal: rustix::process::Signal) {
        let id = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(id, signal).unwrap();
    }

    #[test]
    fn the_first_signal_starts_draining_and_the_second_exits() {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "process::tests::child_process_that_never_finishes_draining",
                "--ignored",
                "--nocapture",
            ])
            .env("TEST_LOG", "warn")
            .stderr(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut next = |expected: &str| {
            let line = lines.next().unwrap().unwrap();
            assert!(line.starts_with('{') && line.contains(expected), "{line}");
        };
        next("ready");
        signal_to(&child, rustix::process::Signal::TERM);
        next("draining");
        signal_to(&child, rustix::process::Signal::INT);
        next("exiting immediately");
        assert_eq!(child.wait().unwrap().code(), Some(INTERRUPTED));
    }

    #[test]
    fn a_filter_for_a_group_covers_its_crates_unless_they_have_their_own() {
        let filter = with_default_directives("cache=warn,edge_node=debug");
        let filter = EnvFilter::builder().parse(filter).unwrap().to_string();
        let directives = Vec::from_iter(filter.split(','));
        for expected in ["edge_node=debug", "fetch=debug", "cache=warn"] {
            assert!(directives.contains(&expected), "{filter}");
        }
        assert!(!filter.contains("cache=debug") && !filter.contains("tls"));
    }

    #[test]
    fn the_environment_overrides_the_log_filter_and_an_invalid_filter_is_reported() {
        let set = |text: &str| Some(OsString::from(text));
        assert_eq!(
            effective_filter("info", "EDGE_LOG", set("debug")).1,
            "debug"
        );
        assert_eq!(effective_filter("info", "EDGE_LOG", set("")).1, "info");
        assert_eq!(effective_filter("info", "EDGE_LOG", None).1, "info");
        let message = init_telemetry("cluster=loud", "TEST_UNSET", false)
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("cluster=loud") && message.contains("the configuration"),
            "{message}"
        );
    }
}
