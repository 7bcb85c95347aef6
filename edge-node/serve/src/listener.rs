//! The accept loop of a listener: serves each connection in its own task, and drains them at shutdown.

use std::{sync::Arc, time::Duration};

use runtime::{
    net::{AcceptedStream, BoxStream, Listener},
    process::{descriptor_limit, has_descriptor_below},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::yield_now,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use super::{
    connection::{Connection, ConnectionInfo, OpenedConnection},
    fast_path::FastPath,
    limits::ConnectionLimits,
    open_connections::{Evictor, evict_on_low_memory},
    preamble::Preamble,
    server::{ConnectionSlot, HttpService, RunningToken, Server},
};

/// Delay after a failed accept: a process that is out of file descriptors can only wait.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Number of connections accepted in a row before yielding. The runtime's own budget is 128, which would delay requests
/// on open connections by milliseconds during a burst of new ones.
const ACCEPTS_IN_A_ROW: usize = 8;
/// Maximum number of file descriptors that are left for origins, peers and files.
const RESERVED_DESCRIPTORS_MAX: u64 = 2_048;
/// Interval between checks for a free file descriptor.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(1);
/// Timeout for aborted connections to end.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A listener and its settings.
pub struct ListenerParts {
    /// The listener's name in logs.
    pub name: &'static str,
    /// The source of connections.
    pub listener: Box<dyn Listener>,
    /// The protocols that precede HTTP on the connections.
    pub preamble: Preamble,
}

/// Accepts connections until `stop` turns true, then lets running requests finish for at most `drain`.
///
/// `service` creates the service for a connection.
pub async fn listen<F, S>(
    parts: ListenerParts,
    limits: ConnectionLimits,
    stop: watch::Receiver<bool>,
    drain: Duration,
    fast_path: Option<Arc<dyn FastPath>>,
    service: F,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService<Future: Unpin>,
{
    let name = parts.name;
    let handover = limits.handover.clone();
    // An HTTP/1 connection can be handed over only with a fast path, which knows where a request begins. One that was
    // handed over to this process has a request on its way, and closes after the response.
    let keeps_http1 = fast_path.is_some() || parts.preamble.is_handed_over();
    let server = Arc::new(Server::new(name, limits, fast_path, service));
    let (running, mut all_ended) = mpsc::channel(1);
    tokio::select! {
        () = accept(parts.listener, parts.preamble, &server, running, stop) => {}
        () = evict_on_low_memory(&server.open, &server.limits) => {}
    }
    if let Some(handover) = handover.filter(|handover| handover.has_begun()) {
        if keeps_http1 {
            server.open.close_http2()
        } else {
            server.open.close()
        }
        tokio::select! {
            _ = all_ended.recv() => return,
            () = handover.wait_for_grace_period() => {}
        }
    }
    server.open.close();
    if timeout(drain, all_ended.recv()).await.is_err() {
        warn!(
            listener = name,
            "drain timeout expired; aborting the remaining transfers"
        );
        // Abort the remaining connections now rather than at process exit, so that their traffic is reported.
        server.open.abort();
        let _ = timeout(ABORT_TIMEOUT, all_ended.recv()).await;
    }
}

/// Accepts connections, up to the connection limit, until `stop` turns true.
async fn accept<F, S>(
    listener: Box<dyn Listener>,
    preamble: Preamble,
    server: &Arc<Server<F>>,
    running: RunningToken,
    mut stop: watch::Receiver<bool>,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService<Future: Unpin>,
{
    let preamble = Arc::new(preamble);
    let slots = Arc::new(Semaphore::new(server.limits.connections));
    let descriptors = descriptor_limit();
    let mut evictor = Evictor::new(server.open.clone(), server.limits.clone());
    for accepted in 1_usize.. {
        if accepted.is_multiple_of(ACCEPTS_IN_A_ROW) {
            yield_now().await;
        }
        let slot = tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            slot = free_slot(&slots, server.limits.connections, descriptors) => slot,
            () = evictor.evict_connections() => continue,
        };
        let AcceptedStream { stream, from, to } = tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    debug!(listener = server.name, %error, "accept failed");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
        };
        let arrival = ConnectionInfo {
            from,
            to,
            is_tls: false,
            tls: None,
            proxy: None,
        };
        let slot = (slot, running.clone());
        if preamble.is_expected(&arrival) {
            let preamble = preamble.clone();
            let server = server.clone();
            tokio::spawn(open(preamble, server, stream, arrival, slot));
        } else if let Some(connected) = server.limits.admit(from.ip(), false) {
            let opened = OpenedConnection {
                connected,
                ..OpenedConnection::new(stream, arrival)
            };
            tokio::spawn(server.serve(opened, slot));
        }
    }
}

/// Waits for one of the `connections` slots, and for a file descriptor outside the reserve of the `descriptors`. A
/// listener with few connections may use the reserve, so that another listener cannot starve it.
async fn free_slot(
    slots: &Arc<Semaphore>,
    connections: usize,
    descriptors: u64,
) -> OwnedSemaphorePermit {
    let slot = slots.clone().acquire_owned().await;
    let reserve = (descriptors / 4).min(RESERVED_DESCRIPTORS_MAX);
    let has_many = || (connections - slots.available_permits()) as u64 > reserve / 2;
    while has_many() && !has_descriptor_below(descriptors - reserve) {
        sleep(DESCRIPTOR_PAUSE).await;
    }
    slot.expect("the semaphore is never closed")
}

/// Reads what precedes HTTP on a connection, then serves it.
async fn open<F, S>(
    preamble: Arc<Preamble>,
    server: Arc<Server<F>>,
    stream: BoxStream,
    arrival: ConnectionInfo,
    slot: ConnectionSlot,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService<Future: Unpin>,
{
    let opened = {
        // The connection is not served yet but holds a slot, so it is closed like an idle one when slots run out.
        let unopened = Arc::new(Connection::new(arrival));
        let _registration = server.open.register(unopened.clone(), Instant::now());
        tokio::select! {
            // Boxed, so that this future does not enlarge the task while it serves.
            opened = Box::pin(preamble.read(stream, arrival, &server.limits)) => opened,
            () = unopened.wait_for_eviction() => None,
        }
    };
    if let Some(opened) = opened {
        server.serve(opened, slot).await;
    }
}

/// Waits until `stop` is true or its sender is dropped.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}
