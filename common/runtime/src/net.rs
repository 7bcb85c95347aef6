//! An injectable network: the machine's own sockets, or those of a simulation.
//!
//! All network access of the project goes through the trait [`Net`]. Tests implement it with simulated hosts.

mod counting;
mod prefixed;
mod remote;
mod round_trip;
mod writes;

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, BorrowedFd},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
};

use self::remote::RemoteStream;
pub use self::{
    counting::{ByteCounter, CountingStream, ReadCounter},
    prefixed::PrefixedStream,
    remote::{QueueSize, allows_bbr},
    round_trip::RoundTrips,
};

/// The byte stream of a connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// A boxed [`Stream`]; vectored writes pass through the box.
pub type BoxStream = Box<dyn Stream>;

/// An accepted stream.
pub struct AcceptedStream {
    /// The stream.
    pub stream: BoxStream,
    /// The remote address.
    pub from: SocketAddr,
    /// The local address.
    pub to: SocketAddr,
}

/// A stream that this node has opened.
pub struct DialedStream {
    /// The stream.
    pub stream: BoxStream,
    /// The local address, if the stream is a TCP socket of this machine.
    pub from: Option<SocketAddr>,
    /// The remote address, if it is known.
    pub to: Option<SocketAddr>,
}

impl DialedStream {
    /// Returns the round trip that the kernel has measured. It excludes the time that this process waited for a CPU.
    pub fn round_trip(&self) -> Option<Duration> {
        let (from, to) = self.from.zip(self.to)?;
        RoundTrips::open().ok()?.of(from, to)
    }
}

/// A listener that accepts streams.
#[async_trait]
pub trait Listener: Send + Sync + 'static {
    /// Accepts the next stream.
    ///
    /// # Errors
    ///
    /// The OS error. The caller decides whether it is temporary (such as too many open files).
    async fn accept(&self) -> io::Result<AcceptedStream>;

    /// Returns the listener's address, with the actual port if port 0 was requested.
    fn local_addr(&self) -> SocketAddr;
}

/// A datagram socket.
#[async_trait]
pub trait Datagrams: Send + Sync + 'static {
    /// Sends one datagram of at most 1,500 bytes.
    ///
    /// # Errors
    ///
    /// The OS error for this datagram; later calls may succeed.
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Waits for a datagram. Returns its length and its sender's address.
    ///
    /// # Errors
    ///
    /// The OS error; later calls may succeed.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Returns the socket's address.
    fn local_addr(&self) -> SocketAddr;
}

/// The network.
#[async_trait]
pub trait Net: Send + Sync + 'static {
    /// Listens on `at`.
    ///
    /// # Errors
    ///
    /// The OS error (address in use, not permitted, …).
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Opens a stream to `host:port`, with packets that pass every line. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// The name does not resolve, or the connection fails.
    async fn connect(&self, to: &str) -> io::Result<BoxStream>;

    /// Opens a stream with packets of full size, to test what a visitor gets.
    ///
    /// # Errors
    ///
    /// The connection fails.
    async fn connect_as_visitor(&self, to: SocketAddr) -> io::Result<BoxStream> {
        self.connect(&to.to_string()).await
    }

    /// Opens a stream like [`Self::connect`], and also returns its addresses.
    ///
    /// # Errors
    ///
    /// As [`Self::connect`].
    async fn dial(&self, to: &str) -> io::Result<DialedStream> {
        Ok(DialedStream {
            stream: self.connect(to).await?,
            from: None,
            to: to.parse().ok(),
        })
    }

    /// Binds a datagram socket at `at`.
    ///
    /// # Errors
    ///
    /// The OS error.
    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>>;

    /// Binds a UDP socket at `at` for the QUIC library. `[::]` means all addresses, as for a listener.
    ///
    /// # Errors
    ///
    /// The OS error, or this network does not support QUIC.
    async fn packets(&self, _at: SocketAddr) -> io::Result<std::net::UdpSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Resolves `host:port`, and returns the addresses in the resolver's order.
    ///
    /// # Errors
    ///
    /// The name does not resolve.
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>>;
}

/// The machine's own network.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemNet;

#[async_trait]
impl Net for SystemNet {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(listen_at(at)?))
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        Ok(self.dial(to).await?.stream)
    }

    async fn dial(&self, to: &str) -> io::Result<DialedStream> {
        let mut result = Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the name has no address",
        ));
        for address in tokio::net::lookup_host(to).await? {
            let is_remote = !address.ip().to_canonical().is_loopback();
            result = connect_to(address, is_remote.then_some(SEGMENT_BYTES_MAX)).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn connect_as_visitor(&self, to: SocketAddr) -> io::Result<BoxStream> {
        Ok(connect_to(to, None).await?.stream)
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(datagrams_of(std::net::UdpSocket::bind(at)?)?))
    }

    async fn packets(&self, at: SocketAddr) -> io::Result<std::net::UdpSocket> {
        quic_socket(at)
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(name).await?.collect())
    }
}

/// Maximum number of connections waiting to be accepted. Further ones are delayed by a second. The OS may have a lower
/// limit.
const BACKLOG: u32 = 4096;

/// Maximum TCP segment on connections that this node opens to other machines: it fits the smallest MTU of IPv6, 1,280
/// bytes. PPPoE lines and VPNs drop larger packets, often without the ICMP message that would tell the sender. The
/// receiver cannot tell that from a slow response, so there would be no sign for a retry with smaller segments.
const SEGMENT_BYTES_MAX: u32 = 1_220;

/// TCP keep-alive: the other end is probed after 20 s of idleness, and dropped after three unanswered probes 10 s apart.
/// This closes connections to dead machines, whatever the protocol.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(20))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Send buffer size for a client on this machine, such as a TLS terminator in front of a node without TLS. Such a
/// connection has few bytes in flight, and a larger buffer does not fit in the CPU cache: with the kernel's default of
/// 4 MiB, a 1 MiB body costs a twelfth more, and a 32 MiB body a fifth more. At half this size, the node is woken too
/// often.
#[cfg(target_os = "linux")]
const SAME_MACHINE_BYTES: usize = 1 << 20;

/// Within this round trip, a receive buffer of this size carries more than 1 Gbit/s. The kernel would let it grow to
/// several MiB with the first burst of a response, and the sender would then fill it for each slow visitor. Over longer
/// paths, the buffer grows only as fast as the response is read.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(1);
const NEAR_RECEIVE_BYTES: usize = 128 << 10;

/// Connects to an address. `segment_bytes` limits the segments in both directions.
async fn connect_to(to: SocketAddr, segment_bytes: Option<u32>) -> io::Result<DialedStream> {
    let socket = tcp_socket(to)?;
    if let Some(bytes) = segment_bytes {
        // The connection works without the limit on most lines, and some sandboxes lack the option.
        let _ = SockRef::from(&socket).set_tcp_mss(bytes);
    }
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    // The probes also keep an idle connection in the tables of NAT routers and firewalls.
    SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
    let from = stream.local_addr().ok();
    let round_trip = from.and_then(|from| RoundTrips::open().ok()?.of(from, to));
    if round_trip.is_some_and(|time| time < NEAR_ROUND_TRIP) {
        // The connection works with the kernel's own choice too.
        let _ = SockRef::from(&stream).set_recv_buffer_size(NEAR_RECEIVE_BYTES);
    }
    Ok(DialedStream {
        from,
        to: Some(to),
        stream: boxed(stream, to),
    })
}

fn tcp_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }
}

/// Boxes a connection, and tunes it if `remote` is another machine.
fn boxed(stream: TcpStream, remote: SocketAddr) -> BoxStream {
    if remote.ip().to_canonical().is_loopback() {
        Box::new(stream)
    } else {
        Box::new(RemoteStream::new(stream))
    }
}

/// Opens a socket at `at`. `[::]` means all addresses including IPv4, even on a kernel without IPv6.
fn open_at<T>(at: SocketAddr, open: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    match open(at) {
        Err(error) if at.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6(&error) => {
            open((Ipv4Addr::UNSPECIFIED, at.port()).into())
        }
        opened => opened,
    }
}

/// Checks whether an error means that the system has no IPv6.
fn lacks_ipv6(error: &io::Error) -> bool {
    let refusals = [
        rustix::io::Errno::AFNOSUPPORT,
        rustix::io::Errno::ADDRNOTAVAIL,
    ];
    refusals
        .map(|refusal| Some(refusal.raw_os_error()))
        .contains(&error.raw_os_error())
}

/// Converts an IPv4-mapped address (`::ffff:192.0.2.1`), as an IPv6 socket reports it, to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Send and receive buffer of a QUIC socket: 100 Mbit/s for a third of a second. The system may allow less
/// (`net.core.rmem_max`, `net.core.wmem_max`).
const PACKET_BYTES_MAX: usize = 4 << 20;

pub(crate) fn quic_socket(at: SocketAddr) -> io::Result<std::net::UdpSocket> {
    open_at(at, |at| {
        let socket = Socket::new(Domain::for_address(at), Type::DGRAM, None)?;
        if at.ip() == Ipv6Addr::UNSPECIFIED {
            socket.set_only_v6(false)?;
        }
        socket.bind(&at.into())?;
        quic_socket_of(socket)
    })
}

/// Sets the buffer sizes of a QUIC socket, which may be inherited from another process.
pub(crate) fn quic_socket_of(socket: Socket) -> io::Result<std::net::UdpSocket> {
    socket.set_recv_buffer_size(PACKET_BYTES_MAX)?;
    socket.set_send_buffer_size(PACKET_BYTES_MAX)?;
    Ok(socket.into())
}

/// Listens on `at`. `[::]` means all addresses, as in [`open_at`].
pub(crate) fn listen_at(at: SocketAddr) -> io::Result<SystemListener> {
    open_at(at, |at| {
        let socket = tcp_socket(at)?;
        if at.ip() == Ipv6Addr::UNSPECIFIED {
            SockRef::from(&socket).set_only_v6(false)?;
        }
        socket.set_reuseaddr(true)?;
        prepare(&SockRef::from(&socket))?;
        socket.bind(at)?;
        accepting(socket.listen(BACKLOG)?)
    })
}

/// Wraps a listening socket, which may be inherited from another process.
pub(crate) fn listener_of(listener: std::net::TcpListener) -> io::Result<SystemListener> {
    listener.set_nonblocking(true)?;
    prepare(&SockRef::from(&listener))?;
    accepting(TcpListener::from_std(listener)?)
}

fn accepting(listener: TcpListener) -> io::Result<SystemListener> {
    let local = listener.local_addr()?;
    Ok(SystemListener {
        listener,
        local,
        #[cfg(target_os = "linux")]
        limits_loopback_buffer: allows_send_buffer(SAME_MACHINE_BYTES).unwrap_or(false),
    })
}

/// Checks whether the kernel allows a send buffer of this size (`wmem_max`). A smaller fixed buffer would be worse than
/// the default one, which grows on demand.
#[cfg(target_os = "linux")]
fn allows_send_buffer(bytes: usize) -> io::Result<bool> {
    let socket = TcpSocket::new_v4()?;
    set_send_buffer(&SockRef::from(&socket), bytes)?;
    Ok(SockRef::from(&socket).send_buffer_size()? >= bytes)
}

/// Sets the send buffer to `bytes`. The kernel doubles the requested size for bookkeeping (`man 7 socket`).
#[cfg(target_os = "linux")]
fn set_send_buffer(socket: &SockRef<'_>, bytes: usize) -> io::Result<()> {
    socket.set_send_buffer_size(bytes / 2)
}

/// Sets the socket options for client connections. On Linux, accepted connections inherit them from the listener, which
/// saves six system calls per connection.
fn prepare(socket: &SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(remote::QUEUE_BYTES_MAX as u32)?;
    Ok(())
}

pub(crate) struct SystemListener {
    listener: TcpListener,
    local: SocketAddr,
    #[cfg(target_os = "linux")]
    limits_loopback_buffer: bool,
}

impl AsFd for SystemListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl SystemListener {
    async fn accept_tcp(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, from) = self.listener.accept().await?;
        #[cfg(not(target_os = "linux"))]
        prepare(&SockRef::from(&stream))?;
        #[cfg(target_os = "linux")]
        if self.limits_loopback_buffer && from.ip().to_canonical().is_loopback() {
            set_send_buffer(&SockRef::from(&stream), SAME_MACHINE_BYTES)?;
        }
        Ok((stream, from))
    }
}

#[async_trait]
impl Listener for SystemListener {
    async fn accept(&self) -> io::Result<AcceptedStream> {
        let (stream, from) = self.accept_tcp().await?;
        // Ask the kernel for the connection's local address only if the listener is bound to all addresses.
        let to = if self.local.ip().is_unspecified() {
            canonical(stream.local_addr()?)
        } else {
            self.local
        };
        Ok(AcceptedStream {
            stream: boxed(stream, from),
            from: canonical(from),
            to,
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

/// Wraps a UDP socket, which may be inherited from another process.
pub(crate) fn datagrams_of(socket: std::net::UdpSocket) -> io::Result<SystemDatagrams> {
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    let local = socket.local_addr()?;
    Ok(SystemDatagrams { socket, local })
}

pub(crate) struct SystemDatagrams {
    socket: UdpSocket,
    local: SocketAddr,
}

#[async_trait]
impl Datagrams for SystemDatagrams {
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.socket.send_to(datagram, to).await.map(|_| ())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.recv_from(buffer).await
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl fmt::Debug for dyn Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Net")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepted_sockets_inherit_the_listener_options() {
        let listener = listen_at(([127, 0, 0, 1], 0).into()).unwrap();
        let _client = TcpStream::connect(listener.local).await.unwrap();
        let accepted = listener.accept_tcp().await.unwrap().0;
        let socket = SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.keepalive().unwrap());
        assert_eq!(
            socket.tcp_keepalive_time().unwrap(),
            Duration::from_secs(20)
        );
        assert_eq!(
            socket.tcp_keepalive_interval().unwrap(),
            Duration::from_secs(10)
        );
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 3);
        #[cfg(target_os = "linux")]
        {
            assert_eq!(
                socket.tcp_notsent_lowat().unwrap() as usize,
                remote::QUEUE_BYTES_MAX
            );
            let holds_less = socket.send_buffer_size().unwrap() == SAME_MACHINE_BYTES;
            assert_eq!(holds_less, allows_send_buffer(SAME_MACHINE_BYTES).unwrap());
        }
    }

    #[tokio::test]
    async fn a_wildcard_listener_reports_the_local_address() {
        let listener = SystemNet.listen("[::]:0".parse().unwrap()).await.unwrap();
        let port = listener.local_addr().port();
        let client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let accepted = listener.accept().await.unwrap();
        assert_eq!(accepted.from, client.local_addr().unwrap());
        assert_eq!(accepted.to, client.peer_addr().unwrap());
    }
}
