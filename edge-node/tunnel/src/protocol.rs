//! The messages of a session, and its pings.
//!
//! `CONNECT host:port` opens a stream to an origin. The response is 200 once the connector has connected, or else a
//! [`TunnelRefusal`]. For a Unix socket, a header has the origin instead. One `POST` lasts as long as the session: its body is the edge's [`Notice`]s, one JSON line each. Its
//! response is padding, and the end of that response asks the edge to drain the session.

use std::{io, pin::pin, sync::Arc, time::Duration};

use h2::{Ping, PingPong};
use http::{HeaderValue, Response, StatusCode};
use runtime::net::ReadCounter;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of edges that a connector connects to.
pub(crate) const EDGES_MAX: usize = 16;
/// Maximum number of streams in a session: as many as the visitors' connections that an edge accepts by default.
pub(crate) const STREAMS_MAX: u32 = 16_384;
/// Interval between pings. They also keep the connection in the tables of NAT routers.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A session ends when no byte arrives for this long after a ping. A full uplink delays everything and loses packets, so
/// the limit grows with the round trip, up to a maximum.
pub(crate) const SILENCE_MIN: Duration = Duration::from_secs(7);
const SILENCE_ROUND_TRIPS: u32 = 3;
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Interval at which other signs of life are looked for while a ping is unanswered.
const LATE_INTERVAL: Duration = Duration::from_secs(1);
/// The request header that names a Unix socket or a folder as the origin.
pub(crate) const PATH_HEADER: &str = "cdn-socket";
/// The header of the control response by which a connector says that it ends a drained session itself.
pub(crate) const ENDS_ITSELF_HEADER: &str = "cdn-ends-itself";
/// The response header with the details of a refusal, and their maximum length.
const DETAIL_HEADER: &str = "cdn-detail";
const DETAIL_CHARS_MAX: usize = 500;

/// An edge that accepts connectors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edge {
    /// The edge's node ID.
    pub id: String,
    /// The `host:port` of its HTTPS listener.
    pub address: String,
    /// The listener's IPv6 address, if that is an IPv4 address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_address: Option<String>,
}

/// A message from an edge to its connectors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Notice {
    /// The edge's node ID.
    pub id: String,
    /// The other edges, nearest first.
    pub edges: Vec<Edge>,
    /// Whether this process is ending. The session continues, but a successor needs one of its own.
    pub is_leaving: bool,
}

/// The reason why there is no stream to an origin. The number is the status of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelRefusal {
    /// No connector is connected, and one has presented a wrong token.
    WrongToken = 401,
    /// The connector has no `--to` for the origin.
    NotAllowed = 403,
    /// The tunnel does not exist.
    UnknownTunnel = 404,
    /// The origin refuses the connector's connection.
    Refused = 502,
    /// No connector is connected.
    NoConnector = 503,
    /// The connector cannot reach the origin.
    Unreachable = 504,
}

/// A refusal with its details.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct TunnelError {
    /// The kind of refusal.
    pub refusal: TunnelRefusal,
    /// The details, for the operator.
    pub detail: String,
}

impl TunnelRefusal {
    pub(crate) fn because(self, detail: impl ToString) -> TunnelError {
        TunnelError {
            refusal: self,
            detail: detail.to_string(),
        }
    }
}

impl TunnelError {
    /// Returns the error of a peer that has lent a session which it no longer has.
    pub(crate) fn lost_by_peer() -> Self {
        TunnelRefusal::NoConnector.because("the peer has lost its connector")
    }

    pub(crate) fn to_response(&self) -> Response<()> {
        let mut response = Response::new(());
        *response.status_mut() =
            StatusCode::from_u16(self.refusal as u16).expect("each refusal is a status");
        if let Ok(detail) = HeaderValue::try_from(&self.detail) {
            response.headers_mut().insert(DETAIL_HEADER, detail);
        }
        response
    }

    pub(crate) fn from_response<B>(response: &Response<B>) -> Self {
        use TunnelRefusal::{
            NoConnector, NotAllowed, Refused, UnknownTunnel, Unreachable, WrongToken,
        };
        let mut all = [WrongToken, NotAllowed, UnknownTunnel, Refused, NoConnector].into_iter();
        let refusal = all.find(|one| response.status() == *one as u16);
        let detail = response.headers().get(DETAIL_HEADER);
        let detail = detail.and_then(|detail| str::from_utf8(detail.as_bytes()).ok());
        let detail = format!("{:.DETAIL_CHARS_MAX$}", detail.unwrap_or_default());
        refusal.unwrap_or(Unreachable).because(detail)
    }
}

/// What a ping has shown.
#[derive(Clone, Copy)]
pub(crate) enum PingResult {
    /// It was answered after this time.
    Answered(Duration),
    /// It is late, and other bytes have arrived for this time since.
    Late(Duration),
}

/// Pings the other end, and reports the results, until the connection with this `counter` is silent.
pub(crate) async fn keep_alive(
    pings: Option<PingPong>,
    counter: Arc<ReadCounter>,
    report: impl Fn(PingResult),
) -> io::Error {
    let mut pings = pings.expect("only this function takes the pings of a connection");
    let mut recent_round_trip = Duration::ZERO;
    loop {
        let sent = Instant::now();
        let mut reply = pin!(pings.ping(Ping::opaque()));
        let mut bytes_read = counter.bytes_read();
        let mut last_byte = sent;
        loop {
            match timeout(LATE_INTERVAL, &mut reply).await {
                Ok(Ok(_)) => break,
                Ok(Err(error)) => return io::Error::other(error),
                Err(_) => {}
            }
            if counter.bytes_read() != bytes_read {
                bytes_read = counter.bytes_read();
                last_byte = Instant::now();
            }
            report(PingResult::Late(last_byte - sent));
            let round_trip = recent_round_trip.max(last_byte - sent);
            let limit = SILENCE_MAX.min(SILENCE_MIN + SILENCE_ROUND_TRIPS * round_trip);
            if last_byte.elapsed() >= limit {
                return io::Error::other(format!(
                    "no reply to a ping, and no data for {limit:.0?}"
                ));
            }
        }
        report(PingResult::Answered(sent.elapsed()));
        recent_round_trip = sent.elapsed().max(recent_round_trip / 2);
        sleep(PING_INTERVAL).await;
    }
}
