//! The connection limits of a listener.

use std::{net::IpAddr, sync::Arc, time::Duration};

use runtime::{
    clients::ConnectionGuard,
    receive_window::{WINDOW_MAX, WindowBudget},
};
use wire::{HEAD_BYTES_MAX, HEADER_COUNT_MAX};

use super::{handover::Handover, protection::FloodProtection, unserved::UnservedRecorder};
use crate::{ConnectionObserver, config::LimitsSection, floods::Flood};

/// Receive window of a stream over HTTP/3, and the largest over HTTP/2: enough for uploads of 300 Mbit/s at 200 ms.
pub(super) const STREAM_WINDOW: u32 = WINDOW_MAX;
/// Receive window of a visitor's connection. It caps the total of all streams, and one stalled upload blocks no other.
const CONNECTION_WINDOW: u32 = 2 * STREAM_WINDOW;
/// Receive window of a node's connection, which carries the uploads of up to 64 visitors.
const PEER_CONNECTION_WINDOW: u32 = 64 * STREAM_WINDOW;

/// Write timeout for a peer that reads nothing of a response. When an object is distributed, the shield announces
/// pieces far ahead, and itself sends few to a node that was late. The node reads them only when it gets to them, and
/// the socket is writable again only after 1 MiB was read. A dead peer ties up two 64 KiB blocks for this long.
const PEER_WRITE_TIMEOUT: Duration = Duration::from_secs(180);

/// Maximum concurrent streams on a node's HTTP/2 connection: four times as many as a node uses, because cancelled
/// streams still count briefly.
const PEER_STREAMS: u32 = 256;

/// Extra header space in requests between nodes, on top of the visitor's headers, for those that name the node and the
/// object.
const PEER_HEADER_BYTES: usize = 80 << 10;

/// Called for each idle connection that is closed, on the listener's task: it must not block.
type OnIdleClosed = Arc<dyn Fn() + Send + Sync>;

/// The connection limits of a listener. The default allows nothing.
#[derive(Clone, Default)]
pub struct ConnectionLimits {
    /// Maximum number of concurrent connections.
    pub connections: usize,
    /// Maximum size of a request's header block, in bytes.
    pub head_bytes_max: usize,
    /// Maximum number of request headers.
    pub header_count_max: usize,
    /// Timeout for a request's headers, and between requests.
    pub head_timeout: Duration,
    /// Timeout for a client that reads nothing.
    pub write_timeout: Duration,
    /// Maximum concurrent streams per HTTP/2 connection; 0: HTTP/1.1 only.
    pub h2_streams: u32,
    /// The memory for the windows of HTTP/2 request bodies.
    pub windows: WindowBudget,
    /// Whether the case of request header names is preserved for forwarding.
    pub preserves_case: bool,
    /// Whether nothing is written before [`Connection::admit`](super::Connection::admit) was called: a client that is
    /// not admitted does not get a byte, not even an error.
    pub gated: bool,
    /// Called for each idle connection that is closed to free a slot for a new one. If `None`, idle connections stay
    /// open.
    pub on_idle_closed: Option<OnIdleClosed>,
    /// Flood protection, on a public listener.
    pub protection: Option<FloodProtection>,
    /// The recorder of requests that end before they reach the service.
    pub unserved: Option<Arc<dyn UnservedRecorder>>,
    /// The observer of visitors' connections.
    pub observer: Option<Arc<dyn ConnectionObserver>>,
    /// The handover of connections to a process that takes over.
    pub handover: Option<Handover>,
}

impl ConnectionLimits {
    /// Returns the limits of the public listener.
    pub fn public(limits: &LimitsSection) -> Self {
        Self {
            connections: limits.connections,
            head_bytes_max: usize::try_from(limits.head.0).unwrap_or(usize::MAX),
            header_count_max: limits.head_fields,
            head_timeout: limits.head_timeout.0,
            write_timeout: limits.write_timeout.0,
            h2_streams: limits.h2_streams,
            preserves_case: true,
            ..Self::default()
        }
    }

    /// Returns the limits of the peer listener: enough connections for a whole cluster, and only for peers that prove
    /// that they know the secret. HTTP/2 works only on links, because it starts with a frame from the server.
    pub fn peer() -> Self {
        Self {
            connections: 4096,
            head_bytes_max: HEAD_BYTES_MAX + PEER_HEADER_BYTES,
            header_count_max: HEADER_COUNT_MAX,
            head_timeout: Duration::from_secs(120),
            write_timeout: PEER_WRITE_TIMEOUT,
            h2_streams: PEER_STREAMS,
            gated: true,
            ..Self::default()
        }
    }

    /// Returns the limits of the admin listener.
    pub fn admin() -> Self {
        Self {
            connections: 128,
            head_bytes_max: 16 << 10,
            header_count_max: HEADER_COUNT_MAX,
            head_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(30),
            h2_streams: 16,
            ..Self::default()
        }
    }

    /// Counts a connection from `from`, and its handshake if `begins_tls`. Returns `None` if it must be closed
    /// immediately.
    pub(super) fn admit(&self, from: IpAddr, begins_tls: bool) -> Option<ConnectionGuard> {
        let Some(protection) = &self.protection else {
            return Some(ConnectionGuard::default());
        };
        let connected = protection.connect(from)?;
        (!begins_tls || protection.allows_handshake(from, true)).then_some(connected)
    }

    /// Records that the client at `from` has hit a flood protection limit.
    pub(super) fn count(&self, limit: Flood, from: IpAddr) {
        if let Some(protection) = &self.protection {
            protection.count(limit, from);
        }
    }

    /// Returns the receive window of an HTTP/2 or HTTP/3 connection.
    pub(super) fn connection_window(&self) -> u32 {
        if self.gated {
            PEER_CONNECTION_WINDOW
        } else {
            CONNECTION_WINDOW
        }
    }

    /// Returns the header size limit for HTTP/2 and HTTP/3, which add 32 bytes per header (RFC 9113 §6.5.2). Headers
    /// that fit over HTTP/1.1 also fit this limit, unless there is more than one per 512 bytes.
    pub(super) fn field_section_max(&self) -> usize {
        self.head_bytes_max.saturating_add(self.head_bytes_max / 16)
    }
}
