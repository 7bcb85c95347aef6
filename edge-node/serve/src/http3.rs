//! HTTP/3 (RFC 9114). Experimental, like the `h3` crate that implements it. Requests go to the same service as over
//! HTTP/1.1 and HTTP/2.

mod endpoint;
mod exchange;
mod frames;
mod head;
mod pending_request;
mod resets;
mod transport;
mod upload;

use std::{convert::Infallible, fmt, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body::Body;
use runtime::clock::Clock;
use tokio::{
    sync::{Semaphore, mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

pub use self::endpoint::Endpoint;
use self::{
    endpoint::{Handshake, Peer},
    exchange::{Exchange, Resolver},
    pending_request::PendingRequest,
    resets::ResetLimiter,
    transport::{StreamMonitor, Transport},
};
use super::{
    connection::{Connection, ConnectionInfo, TlsVersion},
    limits::ConnectionLimits,
    listener::stopped,
    server::HttpService,
};
use crate::{ConnectionObserver, floods::Flood};

/// Interval between reports of a connection's traffic.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the handshake and the first streams.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent handshakes from unvalidated addresses. Beyond that, clients must first validate their
/// address, which costs them a round trip.
const UNVALIDATED_MAX: usize = 256;
/// Grace period for requests after a client was asked to disconnect, in round trips, and its minimum duration.
const CLOSE_ROUND_TRIPS: u32 = 2;
const CLOSE_GRACE: Duration = Duration::from_millis(20);

/// Serves HTTP/3 until `stop` turns true. Then asks clients to disconnect, and lets running requests finish for at most
/// `drain`.
///
/// `service` creates the service for a connection, and is called again if the client migrates to another address.
pub async fn listen<F, S, B>(
    endpoint: Endpoint,
    limits: ConnectionLimits,
    mut stop: watch::Receiver<bool>,
    drain: Duration,
    clock: Clock,
    service: F,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService<Body = B, Error = Infallible> + Sync,
    B: Body<Data = Bytes, Error: fmt::Display + Send> + Send + 'static,
{
    let listening = match endpoint.local_addr() {
        Ok(listening) => listening,
        Err(error) => return warn!(%error, "cannot serve HTTP/3"),
    };
    let handover = limits.handover.clone();
    let server = Arc::new(Server {
        limits,
        listening,
        clock,
        service,
    });
    // Each connection holds a sender of this channel, which carries no messages and closes when all have ended.
    let (running, mut all_ended) = mpsc::channel(1);
    let accepting = server.accept(&endpoint, running, stop.clone());
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = accepting => {}
    }
    if handover.is_some_and(|handover| handover.has_begun()) {
        return endpoint.release_socket().await;
    }
    tokio::select! {
        biased;
        ended = timeout(drain, all_ended.recv()) => if ended.is_err() {
            warn!(listener = "http3", "drain timeout expired; aborting the remaining transfers");
        },
        () = endpoint.refuse_all() => {}
    }
    endpoint.close().await;
}

/// The state shared by all connections.
struct Server<F> {
    limits: ConnectionLimits,
    listening: SocketAddr,
    clock: Clock,
    service: F,
}

type Http3 = h3::server::Connection<Transport, Bytes>;

impl<F> Server<F> {
    /// Accepts connections, up to the connection limit, until the endpoint is closed.
    async fn accept<S, B>(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        running: mpsc::Sender<Infallible>,
        stop: watch::Receiver<bool>,
    ) where
        F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
        S: HttpService<Body = B, Error = Infallible> + Sync,
        B: Body<Data = Bytes, Error: fmt::Display + Send> + Send + 'static,
    {
        let slots = Arc::new(Semaphore::new(self.limits.connections));
        let unvalidated = Arc::new(());
        while let Some(handshake) = endpoint.accept().await {
            let Ok(slot) = slots.clone().try_acquire_owned() else {
                // Refuse immediately, so that the client falls back to HTTP/2.
                handshake.refuse();
                continue;
            };
            // Whether the client's address is not yet validated, and a Retry is possible (RFC 9000 §8.1.2).
            let is_unvalidated = !handshake.remote_address_validated() && handshake.may_retry();
            let from = handshake.remote_address().ip();
            let protection = self.limits.protection.as_ref();
            let is_admitted = protection
                .is_none_or(|protection| protection.allows_handshake(from, !is_unvalidated));
            if is_unvalidated && (Arc::strong_count(&unvalidated) > UNVALIDATED_MAX || !is_admitted)
            {
                // Send a Retry to validate the address; the client then starts again. This fails only where no Retry is
                // possible.
                let _ = handshake.retry();
                continue;
            }
            if !is_admitted {
                handshake.refuse();
                continue;
            }
            let unvalidated = is_unvalidated.then(|| unvalidated.clone());
            let server = self.clone();
            let stop = stop.clone();
            let running = running.clone();
            tokio::spawn(async move {
                let from = handshake.remote_address();
                match open(handshake, &server.limits).await {
                    Ok((peer, connection)) => {
                        drop(unvalidated);
                        match server.limits.admit(from.ip(), false) {
                            Some(_connected) => tokio::select! {
                            biased;
                            () = server.observe(&peer) => {}
                            () = server.clone().serve(peer.clone(), connection, stop) => {}
                            },
                            None => peer.close(),
                        }
                    }
                    Err(error) => debug!(listener = "http3", %from, error, "handshake failed"),
                }
                drop((slot, running));
            });
        }
    }

    /// Reports a connection and its traffic to the observer, until the future is dropped.
    async fn observe(&self, peer: &Peer) {
        let Some(observer) = &self.limits.observer else {
            return std::future::pending().await;
        };
        observer.established(
            &self.arrival(peer),
            peer.server_name().as_deref(),
            Some(peer.round_trip()),
        );
        let mut traffic = TrafficReport {
            peer,
            observer: &**observer,
            reported: [0; 2],
        };
        loop {
            sleep(TRAFFIC_INTERVAL).await;
            traffic.send();
        }
    }

    /// Serves the requests of one connection.
    async fn serve<S, B>(
        self: Arc<Self>,
        peer: Peer,
        mut connection: Http3,
        mut stop: watch::Receiver<bool>,
    ) where
        F: Fn(Arc<Connection>) -> S,
        S: HttpService<Body = B, Error = Infallible> + Sync,
        B: Body<Data = Bytes, Error: fmt::Display + Send> + Send + 'static,
    {
        let mut requests = JoinSet::new();
        let mut arrival = self.arrival(&peer);
        let mut service = self.service_for(arrival);
        let mut resets = ResetLimiter::new(self.resets_max(&arrival), Instant::now());
        // Idle timer: when it fires, the client is asked to disconnect, and then the connection is closed.
        let mut idle_timer = pin!(sleep(self.limits.head_timeout));
        let mut is_closing = false;
        loop {
            let is_idle = requests.is_empty();
            tokio::select! {
                biased;
                next = next_request(&mut connection, arrival.from) => {
                    let Some((resolver, monitor)) = next else {
                        break;
                    };
                    if resets.are_too_many(peer.resets(), Instant::now()) {
                        self.limits.count(Flood::Resets, arrival.from.ip());
                        return peer.close_for_load();
                    }
                    if arrival.from != peer.address() {
                        arrival = self.arrival(&peer);
                        service = self.service_for(arrival);
                    }
                    let exchange = self.exchange(&peer, arrival, monitor);
                    requests.spawn(exchange.run(resolver, service.clone()));
                    continue;
                }
                Some(ended) = requests.join_next(), if !is_idle => {
                    if let Err(error) = ended {
                        warn!(listener = "http3", %error, "request task failed");
                    }
                    idle_timer.as_mut().reset(self.idle_deadline(&peer, is_closing));
                    continue;
                }
                () = stopped(&mut stop), if !is_closing => {}
                () = &mut idle_timer, if is_idle => if is_closing {
                    break;
                },
            }
            is_closing = true;
            // Refuse all streams after those already accepted.
            if connection.shutdown(1).await.is_err() {
                break;
            }
            connection.inner.conn.refuse_requests();
            let deadline = self.idle_deadline(&peer, is_closing);
            idle_timer.as_mut().reset(deadline);
        }
        peer.close();
    }

    /// Returns the time at which the idle timer of a connection fires next.
    fn idle_deadline(&self, peer: &Peer, is_closing: bool) -> Instant {
        if is_closing {
            Instant::now() + close_grace(peer)
        } else {
            Instant::now() + self.limits.head_timeout
        }
    }

    /// Returns how many requests a client may reset per second; 0: no limit.
    fn resets_max(&self, arrival: &ConnectionInfo) -> u32 {
        let protection = self.limits.protection.as_ref();
        protection.map_or(0, |protection| protection.frame_limits(arrival).resets)
    }

    fn exchange(&self, peer: &Peer, arrival: ConnectionInfo, monitor: StreamMonitor) -> Exchange {
        Exchange {
            limits: self.limits.clone(),
            clock: self.clock.clone(),
            pending: PendingRequest::new(self.limits.unserved.clone(), arrival),
            peer: peer.clone(),
            monitor,
        }
    }

    fn service_for<S>(&self, arrival: ConnectionInfo) -> Arc<S>
    where
        F: Fn(Arc<Connection>) -> S,
    {
        let connection = Connection::new(arrival);
        Arc::new((self.service)(Arc::new(connection)))
    }

    fn arrival(&self, peer: &Peer) -> ConnectionInfo {
        ConnectionInfo {
            from: peer.address(),
            to: peer.local_address(self.listening),
            is_tls: true,
            // QUIC always uses TLS 1.3 (RFC 9001 §4.2).
            tls: Some(TlsVersion::V13),
            proxy: None,
        }
    }
}

/// The traffic of a connection that its observer has been told of. Dropping it reports the rest.
struct TrafficReport<'a> {
    peer: &'a Peer,
    observer: &'a dyn ConnectionObserver,
    reported: [u64; 2],
}

impl TrafficReport<'_> {
    fn send(&mut self) {
        let [sent, received] = std::mem::replace(&mut self.reported, self.peer.traffic());
        self.observer
            .count_quic_traffic(self.reported[0] - sent, self.reported[1] - received);
    }
}

impl Drop for TrafficReport<'_> {
    fn drop(&mut self) {
        self.send();
    }
}

/// Completes the handshakes of QUIC and of HTTP/3.
async fn open(handshake: Handshake, limits: &ConnectionLimits) -> Result<(Peer, Http3), String> {
    let opening = async {
        let peer = Peer::accept(handshake).await;
        let peer = peer.map_err(|error| error.to_string())?;
        let transport = peer.transport(limits.head_bytes_max);
        let connection = h3::server::builder()
            .max_field_section_size(limits.field_section_max() as u64)
            .build(transport)
            .await
            .map_err(|error| error.to_string())?;
        Ok((peer, connection))
    };
    match timeout(HANDSHAKE_TIMEOUT, opening).await {
        Ok(opened) => opened,
        Err(_) => Err("timed out".to_owned()),
    }
}

/// Returns the next request, or `None` if the connection has ended or the client is leaving and has all its responses.
async fn next_request(
    connection: &mut Http3,
    from: SocketAddr,
) -> Option<(Resolver, StreamMonitor)> {
    loop {
        match connection.accept().await {
            Ok(Some(resolver)) => {
                if let Some(monitor) = connection.inner.conn.accepted() {
                    return Some((resolver, monitor));
                }
            }
            Ok(None) => return None,
            Err(error) => {
                debug!(listener = "http3", %from, %error, "connection ended");
                return None;
            }
        }
    }
}

/// Returns how long requests may still be in flight from a client that was asked to disconnect.
fn close_grace(peer: &Peer) -> Duration {
    (peer.round_trip() * CLOSE_ROUND_TRIPS).max(CLOSE_GRACE)
}
