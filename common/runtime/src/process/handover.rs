//! Zero-downtime upgrades: a new process takes over from a running one on the same data directory.
//!
//! The running process listens on a Unix socket in its data directory. The new process validates its configuration,
//! connects to that socket and receives all listening sockets. It then sends two requests, in this order:
//!
//! 1. *Release:* the old process closes its files but keeps serving. The new process opens them.
//! 2. *Retire:* the old process stops accepting connections and finishes its requests. The new process starts accepting
//!    connections, and confirms that.
//!
//! If the new process exits before it confirms, the old one reopens its files and continues. If it crashes later, while
//! the old one still drains, that one exits too, so that the service manager restarts the node.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
    path::Path,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{UnixListener, UnixStream},
    process::Command,
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tracing::{error, info, warn};

use super::{
    SignalStream,
    sockets::{Socket, SocketUse, Sockets, socket_path},
};
use crate::conditions::Condition;

/// Name of the socket file in the data directory.
pub const FILE: &str = "upgrade.sock";
/// Version of the handover protocol between the old and the new process.
const VERSION: u32 = 1;
/// Maximum number of sockets handed over. The kernel allows up to 253 descriptors per message.
const SOCKETS_MAX: usize = 64;
/// Maximum size of a handover message, which is enough for the state that the old process passes to the new one.
const MESSAGE_BYTES_MAX: u32 = 8 << 20;
/// Timeout for one step of the handover. It is long because a store without its index must be read completely.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
/// Delay after an accept error.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A request from the new process to the old one during an upgrade.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Send the listening sockets.
    Sockets { version: u32, process: u32 },
    /// Close the files in the data directory, but keep serving.
    Release,
    /// Stop accepting connections.
    Retire,
    /// The new process is serving.
    Serving,
}

/// A step that the old process must take during an upgrade.
#[derive(Debug)]
pub enum Step {
    /// Close the files, but keep serving. Reply once the files are closed.
    Release(oneshot::Sender<()>),
    /// Stop accepting connections. Reply with the state for the new process, as JSON.
    Retire(oneshot::Sender<serde_json::Value>),
    /// The new process exited too early: reopen the files and continue.
    Resume,
}

/// Whether a new process has taken over from this one. A cloneable handle.
#[derive(Clone, Debug, Default)]
pub struct Retired(Arc<AtomicBool>);

impl Retired {
    pub(super) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The new process's connection to the running one.
#[derive(Debug)]
pub struct Predecessor(UnixStream);

impl Predecessor {
    /// Connects to the process that uses `dir`, and adds copies of its sockets to `sockets`. Returns `None` if there is
    /// no such process, or it does not support upgrades.
    ///
    /// # Errors
    ///
    /// The running process's response is missing or invalid.
    pub async fn find(dir: &Path, sockets: &Sockets) -> io::Result<Option<Self>> {
        let to = match socket_path(dir, FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            to => to?,
        };
        let stream = match UnixStream::connect(to.path()).await {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) =>
            {
                return Ok(None);
            }
            stream => stream?,
        };
        let mut found = Self(stream);
        let process = std::process::id();
        let version = VERSION;
        let uses: Vec<SocketUse> = found.call(&Request::Sockets { version, process }).await?;
        let descriptors = receive(&found.0, uses.len()).await?;
        let all = uses.into_iter().zip(descriptors);
        sockets.inherit(
            all.map(|(for_use, descriptor)| Socket {
                for_use,
                descriptor,
            })
            .collect(),
        );
        Ok(Some(found))
    }

    /// Tells the old process to close its files but keep serving.
    ///
    /// # Errors
    ///
    /// The old process does not respond.
    pub async fn release(&mut self) -> io::Result<()> {
        self.call(&Request::Release).await
    }

    /// Tells the old process to stop accepting connections, and returns its state.
    ///
    /// # Errors
    ///
    /// The old process does not respond.
    pub async fn retire(&mut self) -> io::Result<serde_json::Value> {
        self.call(&Request::Retire).await
    }

    /// Tells the old process that this one is now serving. If `self` is dropped instead, the old process continues.
    ///
    /// # Errors
    ///
    /// The old process is gone.
    pub async fn confirm(mut self) -> io::Result<()> {
        self.call(&Request::Serving).await
    }

    async fn call<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<T> {
        write(&mut self.0, request).await?;
        let response = timeout(STEP_TIMEOUT, read(&mut self.0)).await;
        response.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}

/// Accepts connections from new processes, and turns their requests into `steps`. Returns when this process has
/// retired, or the receiver of `steps` is dropped.
pub async fn successors(
    listener: UnixListener,
    sockets: Sockets,
    steps: mpsc::Sender<Step>,
    retired: Retired,
) {
    loop {
        let mut stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                warn!(%error, "cannot accept on the upgrade socket");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let mut has_released = false;
        let ended = serve_successor(&mut stream, &sockets, &steps, &mut has_released).await;
        match ended {
            Ok(true) => {
                retired.0.store(true, Ordering::Relaxed);
                info!("new process has taken over");
                return;
            }
            Ok(false) => info!("new process exited before taking over; this process keeps serving"),
            Err(error) => {
                Condition::Run.set("an upgrade", Some(&error));
                warn!(%error, "new process failed to take over; this process keeps serving");
            }
        }
        if has_released && steps.send(Step::Resume).await.is_err() {
            return;
        }
    }
}

/// Handles the requests of one new process. Returns `true` if it has taken over.
async fn serve_successor(
    stream: &mut UnixStream,
    sockets: &Sockets,
    steps: &mpsc::Sender<Step>,
    has_released: &mut bool,
) -> io::Result<bool> {
    let gone = || io::Error::other("this process is shutting down");
    loop {
        let request = match timeout(STEP_TIMEOUT, read(stream)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            Ok(request) => request?,
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        };
        match request {
            Request::Sockets { .. } if is_init() => return Err(io::Error::other(INIT_REFUSAL)),
            Request::Sockets { version, process } if version == VERSION => {
                info!(process, "a new process is about to take over");
                let mut all = sockets.copies()?;
                all.truncate(SOCKETS_MAX);
                let uses: Vec<_> = all.iter().map(|socket| &socket.for_use).collect();
                write(stream, &uses).await?;
                let descriptors: Vec<_> = all.iter().map(|s| s.descriptor.as_fd()).collect();
                send(stream, &descriptors).await?;
            }
            Request::Sockets { version, .. } => {
                let reason = format!(
                    "it uses upgrade protocol version {version}, but this process uses {VERSION}"
                );
                return Err(io::Error::other(reason));
            }
            Request::Release => {
                let (done, released) = oneshot::channel();
                steps.send(Step::Release(done)).await.map_err(|_| gone())?;
                *has_released = true;
                released.await.map_err(|_| gone())?;
                write(stream, &()).await?;
            }
            Request::Retire => {
                let (done, retired) = oneshot::channel();
                steps.send(Step::Retire(done)).await.map_err(|_| gone())?;
                *has_released = true;
                let state = retired.await.map_err(|_| gone())?;
                write(stream, &state).await?;
            }
            Request::Serving => {
                // The new process keeps serving even if this acknowledgement does not reach it.
                let _ = write(stream, &()).await;
                return Ok(true);
            }
        }
    }
}

/// The flag that makes a new process take over from the running one.
const FLAG: &str = "--take-over";
/// Why the first process of a container does not hand over.
const INIT_REFUSAL: &str =
    "this is process 1, whose exit would end the new process too; replace the container instead";

fn is_init() -> bool {
    std::process::id() == 1
}

/// Starts a new instance of this program on each signal, with the same arguments, to take over from this process.
pub async fn start_successors(mut signals: SignalStream, retired: Retired) {
    loop {
        signals.next().await;
        if is_init() {
            Condition::Run.set("an upgrade", Some(INIT_REFUSAL));
            error!(
                reason = INIT_REFUSAL,
                "cannot upgrade in place; this process keeps serving"
            );
            continue;
        }
        let mut arguments: Vec<_> = std::env::args_os().collect();
        // Start the program by its path, because the binary may have been replaced with a new version.
        let program = arguments.remove(0);
        if !arguments.iter().any(|argument| argument == FLAG) {
            arguments.push(FLAG.into());
        }
        let started = Command::new(&program)
            .args(&arguments)
            // systemd sets these variables for this process only.
            .env_remove("LISTEN_FDNAMES")
            .env_remove("WATCHDOG_PID")
            .stdin(Stdio::null())
            .spawn();
        let mut child = match started {
            Ok(child) => child,
            Err(error) => {
                Condition::Run.set("an upgrade", Some(&error));
                error!(?program, %error, "cannot start a new process; this process keeps serving");
                continue;
            }
        };
        info!(
            process = child.id(),
            "started a new process for the upgrade"
        );
        match child.wait().await {
            // The service manager cannot see the exit of this process's child.
            Ok(status) if retired.get() && !status.success() => {
                error!(%status, "new process failed after taking over; exiting, so that the node is restarted");
                std::process::exit(1);
            }
            Ok(status) => {
                Condition::Run.set("an upgrade", Some(status));
                warn!(%status, "new process exited");
            }
            Err(error) => warn!(%error, "cannot wait for the new process"),
        }
    }
}

async fn write(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(&bytes).await
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the message is too long"));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Sends file descriptors, along with the one byte of data that the kernel requires.
async fn send(stream: &UnixStream, descriptors: &[std::os::fd::BorrowedFd<'_>]) -> io::Result<()> {
    let send = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::other("too many sockets"));
        }
        let sent = sendmsg(
            stream,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::empty(),
        );
        Ok(sent.map(|_| ())?)
    };
    stream.async_io(Interest::WRITABLE, send).await
}

/// Receives `count` descriptors.
async fn receive(stream: &UnixStream, count: usize) -> io::Result<Vec<OwnedFd>> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let mut bytes = [IoSliceMut::new(&mut byte)];
        recvmsg(stream, &mut bytes, &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut received = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                received.extend(descriptors);
            }
        }
        Ok(received)
    };
    let received = timeout(STEP_TIMEOUT, stream.async_io(Interest::READABLE, receive)).await;
    let received = received.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    if received.len() != count {
        return Err(io::Error::other("not all sockets were handed over"));
    }
    Ok(received)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::net::Net;

    #[tokio::test]
    async fn a_handover_completes_or_the_old_process_resumes() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = Sockets::default();
        assert!(
            Predecessor::find(dir.path(), &sockets)
                .await
                .unwrap()
                .is_none()
        );
        let at = ([127, 0, 0, 1], 0).into();
        let address = sockets.listen(at).await.unwrap().local_addr();
        let listener = sockets.unix(dir.path(), FILE).unwrap();
        let (steps, mut requests) = mpsc::channel(1);
        let serving = tokio::spawn(successors(listener, sockets, steps, Retired::default()));
        let old = tokio::spawn(async move {
            let mut events = Vec::new();
            while let Some(step) = requests.recv().await {
                match step {
                    Step::Release(done) => {
                        events.push("release");
                        done.send(()).unwrap();
                    }
                    Step::Resume => events.push("resume"),
                    Step::Retire(done) => {
                        events.push("retire");
                        done.send(json!(["a"])).unwrap();
                    }
                }
            }
            events
        });

        let begin = async || {
            let new = Sockets::default();
            let found = Predecessor::find(dir.path(), &new).await.unwrap().unwrap();
            assert_eq!(new.listen(at).await.unwrap().local_addr(), address);
            found
        };
        // Two upgrades fail: one new process has a bad configuration, and another cannot open the store.
        drop(begin().await);
        begin().await.release().await.unwrap();
        for serves in [false, true] {
            let mut next = begin().await;
            next.release().await.unwrap();
            assert_eq!(next.retire().await.unwrap(), json!(["a"]));
            if serves {
                next.confirm().await.unwrap();
            }
        }
        serving.await.unwrap();
        let events = old.await.unwrap().join(" ");
        assert_eq!(
            events,
            "release resume release retire resume release retire"
        );
    }
}
