//! Accepts the connections of a listener, has each served in a task of its own, and drains them at the end.

use std::{sync::Arc, time::Duration};

use cluster::net::{Accepted, BoxStream, Listener};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    task::yield_now,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use super::{
    connection::{Arrival, Connection, Opened},
    fast_path::FastPath,
    limits::ConnectionLimits,
    open_connections::{RoomMaker, spare_memory},
    preamble::Preamble,
    server::{HttpService, Place, Running, Server},
};

/// Pause after a failed accept: a process without file descriptors recovers only by time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Connections that are accepted in a row before others have their turn. The runtime itself would take 128, and requests on
/// open connections would wait for milliseconds whenever many new ones come at once.
const ACCEPTS_IN_A_ROW: usize = 8;
/// How long connections may take to end that are cut.
const CUT_MAX: Duration = Duration::from_secs(1);

/// Where connections come in.
pub(crate) struct ListenerParts {
    /// Its name, in logs.
    pub name: &'static str,
    /// What accepts them.
    pub listener: Box<dyn Listener>,
    /// What precedes HTTP on them.
    pub preamble: Preamble,
}

/// Accepts until `stop` turns true; then lets running exchanges finish for at most `drain`.
///
/// `service` makes the service of one connection.
pub(crate) async fn listen<F, S>(
    parts: ListenerParts,
    limits: ConnectionLimits,
    stop: watch::Receiver<bool>,
    drain: Duration,
    fast_path: Option<Arc<dyn FastPath>>,
    service: F,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService,
{
    let name = parts.name;
    let handover = limits.handover.clone();
    let has_fast_path = fast_path.is_some();
    let server = Arc::new(Server::new(name, limits, fast_path, service));
    let (running, mut all_ended) = mpsc::channel(1);
    tokio::select! {
        () = accept(parts.listener, parts.preamble, &server, running, stop) => {}
        () = spare_memory(&server.open, &server.limits) => {}
    }
    if let Some(handover) = handover.filter(|handover| handover.has_begun()) {
        // Only the stream under the fast path knows where a request begins.
        match has_fast_path {
            true => server.open.close_http2(),
            false => server.open.close(),
        }
        tokio::select! {
            _ = all_ended.recv() => return,
            () = handover.time_is_over() => {}
        }
    }
    server.open.close();
    if timeout(drain, all_ended.recv()).await.is_err() {
        warn!(
            listener = name,
            "transfers were still running at the end of the drain time"
        );
        // Now, and not with the process, so that what they have sent is reported.
        server.open.cut();
        let _ = timeout(CUT_MAX, all_ended.recv()).await;
    }
}

/// Accepts connections until `stop` turns true, as many at once as there are places.
async fn accept<F, S>(
    listener: Box<dyn Listener>,
    preamble: Preamble,
    server: &Arc<Server<F>>,
    running: Running,
    mut stop: watch::Receiver<bool>,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService,
{
    let preamble = Arc::new(preamble);
    let places = Arc::new(Semaphore::new(server.limits.connections));
    let mut room_maker = RoomMaker::new(server.open.clone(), server.limits.clone());
    for accepted in 1_usize.. {
        if accepted.is_multiple_of(ACCEPTS_IN_A_ROW) {
            yield_now().await;
        }
        let place = tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            place = places.clone().acquire_owned() => place.expect("the semaphore is never closed"),
            () = room_maker.make_room() => continue,
        };
        let Accepted { stream, from, to } = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    debug!(listener = server.name, %error, "accept failed");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
            () = stopped(&mut stop) => return,
        };
        let arrival = Arrival {
            from,
            to,
            is_tls: false,
            tls: None,
            proxy: None,
        };
        let place = (place, running.clone());
        if preamble.precedes(&arrival) {
            let (preamble, server) = (preamble.clone(), server.clone());
            tokio::spawn(open(preamble, server, stream, arrival, place));
        } else if let Some(connected) = server.limits.admit(from.ip(), false) {
            let opened = Opened {
                connected,
                ..Opened::at_once(stream, arrival)
            };
            tokio::spawn(server.serve(opened, place));
        }
    }
}

/// Reads what precedes HTTP on a connection, then serves it.
async fn open<F, S>(
    preamble: Arc<Preamble>,
    server: Arc<Server<F>>,
    stream: BoxStream,
    arrival: Arrival,
    place: Place,
) where
    F: Fn(Arc<Connection>) -> S + Send + Sync + 'static,
    S: HttpService,
{
    let opened = {
        // Not served yet, but it takes a place: while there are too few, it closes like an idle one.
        let unopened = Arc::new(Connection::new(arrival));
        let _registration = server.open.enter(unopened.clone(), Instant::now());
        tokio::select! {
            // Boxed, so that the task has no room for it while it serves.
            opened = Box::pin(preamble.read(stream, arrival, &server.limits)) => opened,
            () = unopened.makes_room() => None,
        }
    };
    if let Some(opened) = opened {
        server.serve(opened, place).await;
    }
}

/// Returns when `stop` has turned true, or can never turn.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}
