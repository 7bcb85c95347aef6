//! The sources that begin their connections with a PROXY header, and the reading of these headers.

use std::{io, time::Duration};

use bytes::{Buf as _, BytesMut};
use runtime::{log_limit::LogLimit, net::BoxStream};
use settings::network::Network;
use tokio::{io::AsyncReadExt as _, time::timeout};
use tracing::{debug, warn};

use super::proxy_header::{self, ProxyHeader, ProxyHeaderError};
use crate::connection::{ConnectionInfo, OpenedConnection};

/// Timeout for receiving a PROXY header.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The destination port that implies TLS if the header has no TLS information.
const HTTPS_PORT: u16 = 443;

/// The sources that begin their connections with a PROXY header.
#[derive(Default)]
pub(super) struct ProxyProtocol {
    pub(super) sources: Vec<Network>,
    /// Whether the header is optional and has no effect.
    pub(super) is_ignored: bool,
    /// The rate limit for warnings about sources with missing or malformed PROXY headers.
    log_limit: LogLimit,
}

impl ProxyProtocol {
    /// Checks whether this connection must start with a PROXY header.
    pub(super) fn is_expected(&self, arrival: &ConnectionInfo) -> bool {
        let from = arrival.from.ip();
        self.sources.iter().any(|network| network.contains(from))
    }

    /// Reads the header. From then on, the connection counts as opened by the visitor that the header names.
    pub(super) async fn read(&self, mut opened: OpenedConnection) -> Option<OpenedConnection> {
        let from = opened.arrival.from;
        let header = read_header(&mut opened.stream, &mut opened.buffered);
        let header = match timeout(TIMEOUT, header).await {
            Ok(Ok(Some(Ok(_) | Err(ProxyHeaderError::Missing)))) if self.is_ignored => {
                return Some(opened);
            }
            Ok(Ok(Some(Ok(header)))) => header,
            Ok(Ok(Some(Err(flaw)))) => {
                if self.log_limit.is_due(&from.ip().to_string()) {
                    warn!(
                        %from,
                        "{flaw}; listen.proxy_protocol requires a valid one from this source: make it send one \
                         (HAProxy: send-proxy-v2-ssl, nginx: proxy_protocol on), or remove it from the list (logged \
                         once an hour per source)"
                    );
                }
                return None;
            }
            outcome => {
                debug!(%from, silent = ?outcome, "proxy disconnected or timed out before sending its PROXY header");
                return None;
            }
        };
        opened.arrival = through_proxy(opened.arrival, header);
        Some(opened)
    }
}

/// Reads a PROXY header from the stream, leaving any following bytes in `read`. Returns `None` if the stream ends
/// first.
async fn read_header(
    stream: &mut BoxStream,
    read: &mut BytesMut,
) -> io::Result<Option<Result<ProxyHeader, ProxyHeaderError>>> {
    // The loop ends: each iteration reads at least one byte, and no PROXY header is longer than 16 KiB.
    loop {
        match proxy_header::read(read) {
            Ok(Some((header, length))) => {
                read.advance(length);
                return Ok(Some(Ok(header)));
            }
            Ok(None) if stream.read_buf(read).await? == 0 => return Ok(None),
            Ok(None) => {}
            Err(flaw) => return Ok(Some(Err(flaw))),
        }
    }
}

/// Returns the details of the visitor's original connection to the proxy.
fn through_proxy(arrival: ConnectionInfo, header: ProxyHeader) -> ConnectionInfo {
    let Some((from, to)) = header.addresses else {
        return arrival;
    };
    // A version 1 PROXY header cannot say whether the visitor used TLS, so infer that from the port.
    let is_tls = header.is_tls.unwrap_or_else(|| to.port() == HTTPS_PORT);
    ConnectionInfo {
        from,
        to,
        is_tls,
        tls: None,
        proxy: Some(arrival.from.ip()),
    }
}
