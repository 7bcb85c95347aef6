//! Keep-alive connections after an upgrade: the next request on each is handed over to the new process, byte for byte, over
//! a Unix socket.
//!
//! The old process no longer receives purges or site changes, so it must not respond. It cannot close the connection
//! either, because the client may be sending a request at that moment. The new process responds and announces that the
//! connection will then close.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::BytesMut;
use runtime::{
    net::{AcceptedStream, BoxStream, Listener},
    process::sockets::{Sockets, socket_path},
    timer::TimeLimit,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{UnixListener, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};
use tracing::debug;

use super::connection::ConnectionInfo;

/// The socket's file in the data directory.
const FILE: &str = "requests.sock";
/// The byte that the new process sends once it has accepted a connection. No request data is sent before it, so that
/// connecting can be retried.
const ACCEPTED: u8 = b'+';
/// Number of connection attempts, and the delay between them: the new process may itself be being replaced.
const TRIES_MAX: usize = 20;
const TRY_PAUSE: Duration = Duration::from_millis(100);
/// Timeout for either side's first message.
const HANDSHAKE_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Maximum size of the serialized connection details.
const CONNECTION_INFO_BYTES_MAX: u16 = 1024;

/// The state of a handover: whether a new process has taken over, and how to reach it. A clone-able handle.
#[derive(Clone, Debug)]
pub struct Handover(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    has_begun: AtomicBool,
    time_max: Duration,
    is_over: watch::Sender<bool>,
}

impl Handover {
    /// Creates the handover for a process that uses `dir`. After a takeover, its transfers may continue for `time_max`.
    pub fn new(dir: PathBuf, time_max: Duration) -> Self {
        Self(Arc::new(Shared {
            dir,
            has_begun: AtomicBool::new(false),
            time_max,
            is_over: watch::Sender::new(false),
        }))
    }

    /// Records that the new process has taken over.
    pub fn begin(&self) {
        self.0.has_begun.store(true, Ordering::Release);
    }

    /// Checks whether the new process has taken over.
    pub fn has_begun(&self) -> bool {
        self.0.has_begun.load(Ordering::Acquire)
    }

    /// Ends the grace period for running transfers.
    pub fn end(&self) {
        self.0.is_over.send_replace(true);
    }

    /// Waits until the grace period for running transfers is over.
    pub(super) async fn wait_for_grace_period(&self) {
        let mut is_over = self.0.is_over.subscribe();
        let _ = timeout(self.0.time_max, is_over.wait_for(|is_over| *is_over)).await;
    }

    /// Forwards a connection until it ends. `buffered` holds the bytes of the next request that were already read.
    /// Returns the connection if no process accepts it.
    pub(super) async fn forward(
        self,
        mut client: BoxStream,
        buffered: BytesMut,
        arrival: ConnectionInfo,
    ) -> Option<(BoxStream, BytesMut)> {
        let Some(mut next) = self.connect(arrival).await else {
            return Some((client, buffered));
        };
        let handed_over = async {
            next.write_all(&buffered).await?;
            copy_bidirectional(&mut client, &mut next).await
        };
        if let Err(error) = handed_over.await {
            debug!(from = %arrival.from, %error, "connection handed over to the new process failed");
        }
        None
    }

    async fn connect(&self, arrival: ConnectionInfo) -> Option<UnixStream> {
        for _ in 0..TRIES_MAX {
            match timeout(HANDSHAKE_TIMEOUT.get(), self.try_connect(arrival)).await {
                Ok(Ok(next)) => return Some(next),
                Ok(Err(error)) => {
                    debug!(%error, "cannot hand a connection over to the new process")
                }
                Err(_) => debug!("timed out handing a connection over to the new process"),
            }
            if *self.0.is_over.borrow() {
                break;
            }
            sleep(TRY_PAUSE).await;
        }
        None
    }

    async fn try_connect(&self, arrival: ConnectionInfo) -> io::Result<UnixStream> {
        let mut next = UnixStream::connect(socket_path(&self.0.dir, FILE)?.path()).await?;
        let arrival = serde_json::to_vec(&arrival)?;
        next.write_u16(u16::try_from(arrival.len()).map_err(io::Error::other)?)
            .await?;
        next.write_all(&arrival).await?;
        match next.read_u8().await? {
            ACCEPTED => Ok(next),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Reads the original connection's details from the old process, and accepts the connection.
pub(super) async fn read_connection_info(stream: &mut BoxStream) -> io::Result<ConnectionInfo> {
    let arrival = async {
        let length = stream.read_u16().await?;
        if length > CONNECTION_INFO_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut arrival = vec![0; usize::from(length)];
        stream.read_exact(&mut arrival).await?;
        let arrival = serde_json::from_slice(&arrival)?;
        // The acceptance byte is the first that the new process writes to this socket, so the write cannot block.
        stream.write_all(&[ACCEPTED]).await?;
        Ok(arrival)
    };
    let arrival = timeout(HANDSHAKE_TIMEOUT.get(), arrival).await;
    arrival.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// The listener for connections handed over by older processes.
pub struct HandoverListener(UnixListener);

/// A placeholder address for both ends of a Unix socket until the handed over connection's addresses are known.
const UNKNOWN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

impl HandoverListener {
    /// Listens in the data directory `dir`.
    ///
    /// # Errors
    ///
    /// Returns the OS error.
    pub fn new(sockets: &Sockets, dir: &Path) -> io::Result<Self> {
        sockets.unix(dir, FILE).map(Self)
    }
}

#[async_trait]
impl Listener for HandoverListener {
    async fn accept(&self) -> io::Result<AcceptedStream> {
        let (stream, _) = self.0.accept().await?;
        Ok(AcceptedStream {
            stream: Box::new(stream),
            from: UNKNOWN,
            to: UNKNOWN,
        })
    }

    fn local_addr(&self) -> SocketAddr {
        UNKNOWN
    }
}
