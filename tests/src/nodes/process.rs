//! The real binaries as processes: builds, starts and ends them, and reads their logs.

use std::{
    collections::{BTreeSet, VecDeque},
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use runtime::timer::TEST_SLACK;
use rustix::{
    net,
    process::{Pid, Signal, kill_process},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, BufReader},
    net::TcpSocket,
    process::{Child, Command},
    sync::{OnceCell, broadcast},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::pauses::Pausable;

/// The time that is added to every timeout by default: longer than any pause of a busy machine.
pub(super) const TIMEOUT_SLACK: Duration = Duration::from_secs(10);
/// Maximum number of lines of a process's log that are kept.
const LOG_LINES_MAX: usize = 20_000;
/// Lines of the log shown when a test fails.
const LOG_LINES_SHOWN: usize = 30;
/// Timeout for a process to become ready, and for [`eventually`].
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a process to exit. It drains its clients first, and an idle connection can last a minute.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The ports that tests use, below the system's ephemeral port range.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Where the binaries are.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// `edge-node`.
    pub edge_node: PathBuf,
    /// `control-plane`.
    pub control_plane: PathBuf,
}

static FOUND: OnceCell<Binaries> = OnceCell::const_new();

/// An earlier release, whose nodes must serve beside the present ones.
#[derive(Clone, Copy, Debug)]
pub enum Release {
    /// The first preview.
    Preview,
    /// 0.1.0.
    V0_1,
    /// 0.2.0.
    V0_2,
    /// The later release that also reports 0.2.0. It has tunnels and access services.
    V0_2Late,
    /// 0.3.0.
    V0_3,
    /// 0.4.0.
    V0_4,
}

impl Release {
    /// Returns the release's programs, from the directory for its commit in `TESTS_RELEASES`.
    ///
    /// # Panics
    ///
    /// Panics if the variable is not set, or a program is missing.
    pub fn binaries(self) -> Binaries {
        let commit = match self {
            Self::Preview => "fc54f63",
            Self::V0_1 => "1bbe82aa",
            Self::V0_2 => "9ba2bb40",
            Self::V0_2Late => "d4ab58aa",
            Self::V0_3 => "826e80f2",
            Self::V0_4 => "618e0ebb",
        };
        let all = std::env::var_os("TESTS_RELEASES");
        let all =
            all.expect("this test needs released programs: set TESTS_RELEASES, as `.ci/run` does");
        Binaries::in_directory(&Path::new(&all).join(commit))
            .unwrap_or_else(|error| panic!("TESTS_RELEASES: {error:#}"))
    }
}

impl Binaries {
    /// Makes [`Binaries::find`] return the binaries in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a binary is missing.
    pub fn use_directory(directory: &Path) -> Result<()> {
        let found = Self::in_directory(directory)?;
        FOUND.set(found).context("the binaries are in use already")
    }

    /// Returns the binaries in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a binary is missing.
    pub fn in_directory(directory: &Path) -> Result<Self> {
        let binary = |name: &str| {
            let path = std::path::absolute(directory.join(name))?;
            ensure!(path.is_file(), "{} is missing", path.display());
            Ok(path)
        };
        Ok(Self {
            edge_node: binary("edge-node")?,
            control_plane: binary("control-plane")?,
        })
    }

    /// The paths in `TESTS_EDGE_NODE` and `TESTS_CONTROL_PLANE`. Without them, cargo builds this checkout in the
    /// profile of this executable, at most once per process.
    ///
    /// # Errors
    ///
    /// Fails if the build fails; cargo prints the reason.
    pub async fn find() -> Result<&'static Self> {
        FOUND
            .get_or_try_init(|| async {
                let given = |name| std::env::var_os(name).map(PathBuf::from);
                match (given("TESTS_EDGE_NODE"), given("TESTS_CONTROL_PLANE")) {
                    (Some(edge_node), Some(control_plane)) => Ok(Self {
                        edge_node,
                        control_plane,
                    }),
                    _ => Self::build().await,
                }
            })
            .await
    }

    async fn build() -> Result<Self> {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
        let profile = if cfg!(debug_assertions) {
            "dev"
        } else {
            "release"
        };
        // With a test among the targets, dependencies get the features that `cargo test` built them with.
        let mut command = Command::new(cargo);
        for (variable, _) in std::env::vars_os() {
            // cargo sets these variables for this package. Build scripts (ring's) would see changed values, and would
            // run again with all packages that depend on them.
            let text = variable.to_string_lossy();
            if [
                "CARGO_PKG_",
                "CARGO_MANIFEST_",
                "CARGO_BIN_",
                "CARGO_CRATE_",
            ]
            .iter()
            .any(|prefix| text.starts_with(prefix))
            {
                command.env_remove(&variable);
            }
        }
        let output = command
            // `.ci/timed` sets it, and build scripts would run again.
            .env_remove("RUSTC_BOOTSTRAP")
            .current_dir(checkout())
            .args(["build", "--locked", "--profile", profile, "--workspace"])
            .args(["--bin=edge-node", "--bin=control-plane"])
            .args(cfg!(debug_assertions).then_some("--test=cluster"))
            .args(cfg!(feature = "external").then_some("--features=tests/external"))
            .arg("--message-format=json-render-diagnostics")
            .stderr(Stdio::inherit())
            .output()
            .await
            .context("cargo cannot be started")?;
        ensure!(output.status.success(), "cargo build failed");
        let binary = |name: &str| {
            let messages = output.stdout.split(|&b| b == b'\n');
            messages
                .filter_map(|m| serde_json::from_slice::<serde_json::Value>(m).ok())
                .filter(|m| m["target"]["name"] == name)
                .find_map(|m| m["executable"].as_str().map(PathBuf::from))
                .with_context(|| format!("cargo built no {name}"))
        };
        Ok(Self {
            edge_node: binary("edge-node")?,
            control_plane: binary("control-plane")?,
        })
    }
}

/// The root of the checkout that this was built from.
pub fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("this package is in the workspace")
}

/// Returns a loopback port that is free for TCP and UDP, is outside the ephemeral range, and was not given to another
/// test in this process, which may not have bound it yet.
pub fn free_port() -> u16 {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    for _ in 0..1_000 {
        let port = rand::random_range(PORTS);
        let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
        // In this order, because the check binds the port, which would keep its owner from starting.
        if given.insert(port) && is_free(port) {
            return port;
        }
    }
    panic!("no free port in {PORTS:?}");
}

/// Whether this loopback port is free.
pub fn is_free(port: u16) -> bool {
    let at = (Ipv4Addr::LOCALHOST, port);
    // A process that another thread starts holds a copy of this socket for a moment. If the socket listened, that would
    // keep the caller from binding the port.
    let bound = TcpSocket::new_v4().and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(at.into())
    });
    bound.is_ok() && UdpSocket::bind(at).is_ok()
}

/// Returns which of the process IDs in `candidates` owns the loopback connection `from` one address `to` another.
/// Blocks while it reads /proc.
pub fn connection_owner(from: SocketAddr, to: SocketAddr, candidates: &[u32]) -> Option<u32> {
    let socket = format!("socket:[{}]", socket_inode(from, to)?);
    candidates.iter().copied().find(|id| {
        let Ok(open) = std::fs::read_dir(format!("/proc/{id}/fd")) else {
            return false;
        };
        open.flatten()
            .filter_map(|entry| std::fs::read_link(entry.path()).ok())
            .any(|target| target.as_os_str() == &*socket)
    })
}

/// Looks up an IPv4 TCP socket with `sock_diag(7)`. `/proc/net/tcp` is slow on a busy machine, and skips entries.
fn socket_inode(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    const REQUEST_BYTES: usize = 72;
    const BY_FAMILY: u16 = 20;
    const INODE_AT: usize = 84;
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else {
        return None;
    };
    let request: [&[u8]; 14] = [
        // The netlink header: length, type, the request flag, sequence number and port.
        &(REQUEST_BYTES as u32).to_ne_bytes(),
        &BY_FAMILY.to_ne_bytes(),
        &1_u16.to_ne_bytes(),
        &[0; 8],
        // IPv4, TCP, and any state.
        &[2, 6, 0, 0],
        &[0xff; 4],
        &from.port().to_be_bytes(),
        &to.port().to_be_bytes(),
        &from.ip().octets(),
        &[0; 12],
        &to.ip().octets(),
        &[0; 12],
        // Any interface, and no cookie.
        &[0; 4],
        &[0xff; 8],
    ];
    let socket = net::socket(
        net::AddressFamily::NETLINK,
        net::SocketType::DGRAM,
        Some(net::netlink::SOCK_DIAG),
    );
    let socket = socket.ok()?;
    let mut response = [0; 256];
    rustix::io::write(&socket, &request.concat()).ok()?;
    rustix::io::read(&socket, &mut response).ok()?;
    let inode = response[INODE_AT..].first_chunk()?;
    (response[4..6] == BY_FAMILY.to_ne_bytes()).then(|| u32::from_ne_bytes(*inode))
}

/// A running process. Dropping it kills it, and prints the end of its log if the test has failed.
pub struct Process {
    name: String,
    child: Child,
    pausable: Arc<Pausable>,
    log: Log,
    readers: Vec<JoinHandle<()>>,
}

/// The output of a process.
#[derive(Clone)]
pub struct Log {
    lines: Arc<Mutex<VecDeque<String>>>,
    new_lines: broadcast::Sender<String>,
}

impl Log {
    fn new() -> Self {
        Self {
            lines: Arc::default(),
            new_lines: broadcast::channel(1_024).0,
        }
    }

    /// Lines that contain `text`.
    pub fn matching(&self, text: &str) -> Vec<String> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().filter(|l| l.contains(text)).cloned().collect()
    }

    /// Waits for log lines that contain `text`, and returns them. The log comes through a pipe, so it may lag behind
    /// the process's other effects.
    ///
    /// # Errors
    ///
    /// Fails if none appear within a minute.
    pub async fn wait_for(&self, text: &str) -> Result<Vec<String>> {
        eventually(&format!("the log contains {text:?}"), async || {
            let lines = self.matching(text);
            ensure!(!lines.is_empty(), "{}", self.tail(5).join("\n"));
            Ok(lines)
        })
        .await
    }

    /// The newest lines, oldest first.
    pub fn tail(&self, count: usize) -> Vec<String> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines
            .iter()
            .skip(lines.len().saturating_sub(count))
            .cloned()
            .collect()
    }

    /// Lines from now on; a reader that falls behind by 1,024 misses some.
    pub fn follow(&self) -> broadcast::Receiver<String> {
        self.new_lines.subscribe()
    }

    async fn read(self, from: impl AsyncRead + Unpin) {
        let mut lines = BufReader::new(from).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            // There may be no receiver.
            let _ = self.new_lines.send(line.clone());
            let mut kept = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
            if kept.len() == LOG_LINES_MAX {
                kept.pop_front();
            }
            kept.push_back(line);
        }
    }
}

impl Process {
    /// Starts `binary`, called `name` in messages. It has its own process group, so that a Ctrl-C at the terminal
    /// reaches only the harness, which ends the processes in order.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn start(name: &str, binary: &Path, args: &[&str], env: &[(&str, &str)]) -> Result<Self> {
        let mut command = Command::new(binary);
        for (variable, _) in std::env::vars_os() {
            let text = variable.to_string_lossy();
            if text.starts_with("EDGE_") || text.starts_with("CONTROL_PLANE_") {
                command.env_remove(&variable);
            }
        }
        let mut child = command
            .args(args)
            .env(TEST_SLACK, TIMEOUT_SLACK.as_millis().to_string())
            // Otherwise connectors would write into the user's home directory.
            .env(
                "STATE_DIRECTORY",
                std::env::temp_dir().join("cdn-test-connectors"),
            )
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}", binary.display()))?;
        let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pausable = Pausable::new(id.context("it has no process ID")?)?;
        let log = Log::new();
        let out = child.stdout.take().expect("stdout is piped");
        let err = child.stderr.take().expect("stderr is piped");
        let readers = vec![
            runtime::spawn(log.clone().read(out)),
            runtime::spawn(log.clone().read(err)),
        ];
        Ok(Self {
            name: name.to_owned(),
            child,
            pausable,
            log,
            readers,
        })
    }

    /// Returns the name by which messages refer to the process.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its process ID, or `None` once it has exited.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns its output.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Resident memory in bytes, as the kernel counts it.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.status_bytes("VmRSS:")
    }

    /// Returns its anonymous resident memory. This excludes the program's own pages, which differ between builds.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn anonymous_bytes(&self) -> Result<u64> {
        self.status_bytes("RssAnon:")
    }

    /// The maximum of its resident memory so far.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn peak_resident_bytes(&self) -> Result<u64> {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, field: &str) -> Result<u64> {
        let id = self.id().context("the process has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
        let line = status.lines().find_map(|l| l.strip_prefix(field));
        let kib: u64 = line
            .and_then(|l| l.trim().strip_suffix(" kB"))
            .with_context(|| format!("no {field}"))?
            .parse()?;
        Ok(kib << 10)
    }

    /// Returns the exit status if the process has exited.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits for the process to exit and for the rest of its log.
    ///
    /// # Errors
    ///
    /// Fails if it has not exited after two minutes.
    pub async fn wait(&mut self) -> Result<ExitStatus> {
        let ended = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        let status = ended.with_context(|| format!("{} does not end", self.name))??;
        for reader in self.readers.drain(..) {
            let _ = timeout(WAIT_TIMEOUT, reader).await;
        }
        Ok(status)
    }

    /// Sends SIGTERM without waiting.
    pub fn signal_terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// SIGTERM, then waits.
    ///
    /// # Errors
    ///
    /// Fails if it has not exited after two minutes.
    pub async fn terminate(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM);
        self.wait().await
    }

    /// SIGKILL, then waits.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub async fn kill9(&mut self) -> Result<()> {
        self.signal(Signal::KILL);
        self.wait().await.map(|_| ())
    }

    /// Suspends it, to simulate a machine that hangs; see [`Process::thaw`].
    pub fn freeze(&self) {
        self.pausable.set_frozen(true);
    }

    /// Resumes the suspended process.
    pub fn thaw(&self) {
        self.pausable.set_frozen(false);
    }

    /// Sends SIGHUP, which reloads its configuration.
    pub fn signal_reload(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends SIGUSR2, which starts a new process that takes over.
    pub fn signal_upgrade(&self) {
        self.signal(Signal::USR2);
    }

    fn signal(&self, signal: Signal) {
        // A child's process ID is not reused before `wait`, so the signal cannot reach another process.
        if let Some(id) = self.id().and_then(|id| Pid::from_raw(id.cast_signed()))
            && let Err(error) = kill_process(id, signal)
        {
            tracing::warn!(name = self.name, %error, "cannot signal");
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let tail = self.log.tail(LOG_LINES_SHOWN).join("\n  ");
            #[expect(
                clippy::print_stderr,
                reason = "the test's own output is the place for it"
            )]
            {
                eprintln!("--- last log lines of {}:\n  {tail}", self.name);
            }
        }
    }
}

/// Runs a command to completion. Returns its status and its combined stdout and stderr.
///
/// # Errors
///
/// Fails if it cannot be started, or runs for more than two minutes.
pub async fn run(
    binary: &Path,
    args: &[&str],
    env: &[(&str, &str)],
) -> Result<(ExitStatus, String)> {
    let name = binary.file_name().unwrap_or_default().to_string_lossy();
    let mut process = Process::start(&name, binary, args, env)?;
    let status = process.wait().await?;
    Ok((status, process.log.tail(LOG_LINES_MAX).join("\n")))
}

/// Repeats `check` until it succeeds.
///
/// # Errors
///
/// Returns the last error if it does not succeed within a minute.
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let begun = tokio::time::Instant::now();
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if begun.elapsed() > WAIT_TIMEOUT => {
                bail!("{what}: not within {WAIT_TIMEOUT:?}: {error:#}")
            }
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_is_started_logged_and_terminated() {
        let sh = Path::new("/bin/sh");
        let script = "trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 0.05; done";
        let mut process = Process::start("shell", sh, &["-c", script], &[]).unwrap();
        let log = process.log().clone();
        eventually("the shell is ready", async || {
            ensure!(!log.matching("ready").is_empty());
            Ok(())
        })
        .await
        .unwrap();
        let resident = process.resident_bytes().unwrap();
        assert!(resident > 100 << 10);
        assert!(process.peak_resident_bytes().unwrap() >= resident);
        assert_eq!(process.terminate().await.unwrap().code(), Some(3));
        assert_eq!(log.tail(1), ["bye"]);
        let (status, output) = run(sh, &["-c", "echo a; echo b >&2; exit 4"], &[])
            .await
            .unwrap();
        assert_eq!(status.code(), Some(4));
        assert!(output.contains('a') && output.contains('b'));
    }

    #[tokio::test]
    async fn a_process_has_stopped_when_freeze_returns() {
        let process = Process::start("sleep", Path::new("/bin/sleep"), &["1000"], &[]).unwrap();
        let file = format!("/proc/{}/stat", process.id().unwrap());
        for _ in 0..100 {
            process.freeze();
            let stat = std::fs::read_to_string(&file).unwrap();
            assert!(stat.contains(") T "), "{stat}");
            process.thaw();
        }
    }

    #[tokio::test]
    async fn a_dropped_process_is_gone() {
        let process = Process::start("sleep", Path::new("/bin/sleep"), &["1000"], &[]).unwrap();
        let id = process.id().unwrap();
        drop(process);
        eventually("the process is gone", async || {
            let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
            ensure!(stat.is_empty() || stat.contains(") Z "), "{stat}");
            Ok(())
        })
        .await
        .unwrap();
    }

    #[tokio::test]
    async fn the_process_that_owns_a_connection_is_found() {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let near = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let me = std::process::id();
        let from = near.local_addr().unwrap();
        let to = near.peer_addr().unwrap();
        assert_eq!(connection_owner(from, to, &[1, me]), Some(me));
        assert_eq!(connection_owner(from, to, &[1]), None);
    }
}
