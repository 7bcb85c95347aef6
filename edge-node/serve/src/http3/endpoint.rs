//! The UDP socket for HTTP/3, and the QUIC connections on it, over quinn.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use h3::error::Code;
use quinn::{
    ConnectionError, EndpointConfig, IdleTimeout, ServerConfig, TokioRuntime, TransportConfig,
    congestion::BbrConfig, crypto::rustls::QuicServerConfig,
};
use tls::quic::QuicTls;
use tokio::time::sleep;
use tracing::warn;

use super::transport::{Transport, UNACKNOWLEDGED_BYTES_MAX, code};
use crate::limits::{ConnectionLimits, STREAM_WINDOW};

/// Maximum number of unidirectional streams per client: the control and QPACK streams, and a few of reserved types.
const UNIDIRECTIONAL_STREAMS: u32 = 8;
/// The initial congestion window: 32 packets. quinn's default for BBR, 200 packets, overflows the queue of a home line.
const INITIAL_WINDOW_BYTES: u64 = 32 * 1_200;
/// Idle timeout for a client that sends no packets. A client waiting for a response gets several keep-alive pings
/// within this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// Maximum number and total bytes of connections waiting to be accepted or refused: as many as may arrive between two
/// polls of the endpoint's task.
const WAITING_MAX: usize = 1024;
const WAITING_BYTES_MAX: u64 = 4 << 20;
/// Time allowed for notifying all clients that their connections are closing.
const CLOSE_PAUSE: Duration = Duration::from_millis(20);
/// An address that gets no packets. The QUIC endpoint rebinds to it to release its socket to the new process.
const UNUSED_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

/// The UDP socket for HTTP/3, not yet served.
pub struct Endpoint(quinn::Endpoint);

impl Endpoint {
    /// Creates an HTTP/3 endpoint on `socket`.
    ///
    /// # Errors
    ///
    /// Returns the OS error.
    pub fn new(
        socket: std::net::UdpSocket,
        tls: QuicTls,
        limits: &ConnectionLimits,
    ) -> io::Result<Self> {
        let tls = QuicServerConfig::try_from(tls.0).map_err(io::Error::other)?;
        let mut config = ServerConfig::with_crypto(Arc::new(tls));
        config
            .transport_config(Arc::new(transport_config(limits)))
            .max_incoming(WAITING_MAX)
            .incoming_buffer_size_total(WAITING_BYTES_MAX);
        let runtime = Arc::new(TokioRuntime);
        let endpoint =
            quinn::Endpoint::new(EndpointConfig::default(), Some(config), socket, runtime)?;
        Ok(Self(endpoint))
    }

    /// Returns the listen address.
    ///
    /// # Errors
    ///
    /// Returns the OS error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Returns the next incoming connection, or `None` if the endpoint is closed.
    pub(super) async fn accept(&self) -> Option<Handshake> {
        self.0.accept().await
    }

    /// Refuses all connections from now on.
    pub(super) async fn refuse_all(&self) {
        while let Some(handshake) = self.accept().await {
            handshake.refuse();
        }
    }

    /// Closes all connections, and leaves the socket to the process that has taken over.
    pub(super) async fn release_socket(self) {
        self.0.close(code(Code::H3_NO_ERROR), b"");
        sleep(CLOSE_PAUSE).await;
        let moved =
            std::net::UdpSocket::bind(UNUSED_ADDRESS).and_then(|socket| self.0.rebind(socket));
        if let Err(error) = moved {
            warn!(%error, "cannot release the HTTP/3 socket; this process keeps receiving packets until it exits");
        }
    }

    /// Closes all connections and waits until the last packets have been sent.
    pub(super) async fn close(self) {
        self.0.close(code(Code::H3_NO_ERROR), b"");
        self.0.wait_idle().await;
    }
}

fn transport_config(limits: &ConnectionLimits) -> TransportConfig {
    let mut config = TransportConfig::default();
    let mut bbr = BbrConfig::default();
    bbr.initial_window(INITIAL_WINDOW_BYTES);
    let idle_timeout = IdleTimeout::try_from(IDLE_TIMEOUT).expect("30 s is a valid idle timeout");
    config
        .max_concurrent_bidi_streams(limits.h2_streams.max(1).into())
        .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS.into())
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(limits.connection_window().into())
        .send_window(UNACKNOWLEDGED_BYTES_MAX)
        .congestion_controller_factory(Arc::new(bbr))
        .datagram_receive_buffer_size(None)
        .max_idle_timeout(Some(idle_timeout))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL));
    config
}

/// An incoming connection before its handshake.
pub(super) type Handshake = quinn::Incoming;

/// The QUIC connection to one client.
#[derive(Clone)]
pub(super) struct Peer(quinn::Connection);

impl Peer {
    pub(super) async fn accept(handshake: Handshake) -> Result<Self, ConnectionError> {
        Ok(Self(handshake.accept()?.await?))
    }

    /// Returns the client's current address, which may change.
    pub(super) fn address(&self) -> SocketAddr {
        let address = self.0.remote_address();
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    /// Returns the local address that the client connected to.
    pub(super) fn local_address(&self, listening: SocketAddr) -> SocketAddr {
        let ip = self.0.local_ip().unwrap_or_else(|| listening.ip());
        SocketAddr::new(ip.to_canonical(), listening.port())
    }

    /// Returns the round-trip time.
    pub(super) fn round_trip(&self) -> Duration {
        self.0.rtt()
    }

    /// Returns the server name that the client sent.
    pub(super) fn server_name(&self) -> Option<String> {
        let handshake = self
            .0
            .handshake_data()?
            .downcast::<quinn::crypto::rustls::HandshakeData>();
        handshake.ok()?.server_name
    }

    /// Returns the bytes sent and received.
    pub(super) fn traffic(&self) -> [u64; 2] {
        let stats = self.0.stats();
        [stats.udp_tx.bytes, stats.udp_rx.bytes]
    }

    /// Returns the number of frames with stream data that were sent. It stops growing if the client stops reading.
    pub(super) fn data_frames_sent(&self) -> u64 {
        self.0.stats().frame_tx.stream
    }

    /// Returns the number of ACK frames received.
    pub(super) fn acks_received(&self) -> u64 {
        self.0.stats().frame_rx.acks
    }

    /// Returns the number of requests that the client has cancelled.
    pub(super) fn resets(&self) -> u64 {
        let frames = self.0.stats().frame_rx;
        // A client may cancel one request with both RESET_STREAM and STOP_SENDING, so do not add the two counts.
        frames.reset_stream.max(frames.stop_sending)
    }

    pub(super) fn close(&self) {
        self.0.close(code(Code::H3_NO_ERROR), b"");
    }

    /// Closes the connection with `H3_EXCESSIVE_LOAD`.
    pub(super) fn close_for_load(&self) {
        self.0.close(code(Code::H3_EXCESSIVE_LOAD), b"");
    }

    /// Returns the transport for `h3`.
    pub(super) fn transport(&self, head_bytes_max: usize) -> Transport {
        Transport::new(self.0.clone(), head_bytes_max)
    }
}
