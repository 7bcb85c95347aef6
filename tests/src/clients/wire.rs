//! Connections on which a test reads and writes single bytes, as client or as server, for messages that no HTTP library
//! allows.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use runtime::net::{BoxStream, Listener, Net, SystemNet};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// Longest wait for the other end. It is long, because other processes may load the machine.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bytes that are read while looking for a delimiter.
const READ_BYTES_MAX: usize = 64 << 20;

/// An origin with connections that a test scripts.
pub struct WireOrigin {
    listener: Box<dyn Listener>,
}

impl WireOrigin {
    /// Starts the origin's listener.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub async fn start() -> io::Result<Self> {
        Self::start_on(&SystemNet, (Ipv4Addr::LOCALHOST, 0).into()).await
    }

    /// Starts the origin's listener at `at` on `net`.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be bound.
    pub async fn start_on(net: &dyn Net, at: SocketAddr) -> io::Result<Self> {
        let listener = net.listen(at).await?;
        Ok(Self { listener })
    }

    /// Its base URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.listener.local_addr())
    }

    /// Accepts the next connection to the origin.
    ///
    /// # Errors
    ///
    /// No connection comes.
    pub async fn accept(&self) -> Result<Wire> {
        let accepted = timeout(IO_TIMEOUT, self.listener.accept()).await;
        let accepted = accepted.context("no connection to the origin")??;
        Ok(Wire::over(accepted.stream))
    }

    /// Returns the connection on which the next request arrives: `open`, or a new one.
    ///
    /// # Errors
    ///
    /// No request comes.
    pub async fn next(&self, mut open: Wire) -> Result<Wire> {
        if !open.read.is_empty() {
            return Ok(open);
        }
        tokio::select! {
            accepted = self.accept() => accepted,
            more = open.more() => match more {
                Ok(true) => Ok(open),
                Ok(false) | Err(_) => self.accept().await,
            },
        }
    }
}

/// One end of a connection.
pub struct Wire {
    stream: BoxStream,
    read: BytesMut,
}

impl Wire {
    /// A connection to `to`.
    ///
    /// # Errors
    ///
    /// Fails if the connection is refused.
    pub async fn open(to: SocketAddr) -> Result<Self> {
        Ok(Self::over(Box::new(TcpStream::connect(to).await?)))
    }

    /// A connection with the smallest receive buffer, so that the other end soon notices a client that does not read.
    ///
    /// # Errors
    ///
    /// Fails if the connection is refused.
    pub async fn open_narrow(to: SocketAddr) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(1)?;
        Ok(Self::over(Box::new(socket.connect(to).await?)))
    }

    /// Takes over an open connection.
    pub fn over(stream: BoxStream) -> Self {
        Self {
            stream,
            read: BytesMut::new(),
        }
    }

    /// Sends `text`.
    ///
    /// # Errors
    ///
    /// Fails if the other end has disconnected.
    pub async fn send(&mut self, text: impl AsRef<[u8]>) -> Result<()> {
        let written = timeout(IO_TIMEOUT, self.stream.write_all(text.as_ref())).await;
        Ok(written.context("write timed out")??)
    }

    /// Half-closes the connection: nothing more will be sent.
    ///
    /// # Errors
    ///
    /// Fails if the other end has disconnected.
    pub async fn end(&mut self) -> Result<()> {
        Ok(self.stream.shutdown().await?)
    }

    /// Reads the next header block, including the empty line that ends it.
    ///
    /// # Errors
    ///
    /// Fails on a timeout or if the connection closes first.
    pub async fn head(&mut self) -> Result<String> {
        self.until("\r\n\r\n").await
    }

    /// Reads up to and including `mark`.
    ///
    /// # Errors
    ///
    /// Fails on a timeout or if the connection closes first.
    pub async fn until(&mut self, mark: &str) -> Result<String> {
        let mark = mark.as_bytes();
        loop {
            let found = self.read.windows(mark.len()).position(|w| w == mark);
            if let Some(at) = found {
                let text = self.read.split_to(at + mark.len());
                return Ok(String::from_utf8_lossy(&text).into_owned());
            }
            let more = self.more().await;
            let received = String::from_utf8_lossy(&self.read).into_owned();
            ensure!(
                more.with_context(|| format!("after {received:?}"))?,
                "closed after {received:?}"
            );
        }
    }

    /// The next `length` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the connection closes first.
    pub async fn exactly(&mut self, length: usize) -> Result<Bytes> {
        while self.read.len() < length {
            ensure!(self.more().await?, "closed after {} bytes", self.read.len());
        }
        Ok(self.read.split_to(length).freeze())
    }

    /// Everything up to the end of the connection.
    ///
    /// # Errors
    ///
    /// It is not closed.
    pub async fn rest(&mut self) -> Result<String> {
        loop {
            match self.more().await {
                Ok(true) => {}
                Ok(false) => break,
                // The other end closed without reading all bytes, which also ends the connection.
                Err(error) if is_reset(&error) => break,
                Err(error) => {
                    let received = String::from_utf8_lossy(&self.read).into_owned();
                    return Err(error.context(format!("after {received:?}")));
                }
            }
        }
        let all = self.read.split();
        Ok(String::from_utf8_lossy(&all).into_owned())
    }

    async fn more(&mut self) -> Result<bool> {
        ensure!(self.read.len() < READ_BYTES_MAX, "too much data");
        let read = timeout(IO_TIMEOUT, self.stream.read_buf(&mut self.read)).await;
        Ok(read.context("read timed out")?? > 0)
    }
}

fn is_reset(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|e| e.kind() == io::ErrorKind::ConnectionReset)
}
