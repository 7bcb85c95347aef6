//! The edge's end of a session.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, TryFutureExt as _, future::ready};
use h2::client::SendRequest;
use http::Request;
use runtime::{
    net::{BoxStream, CountingStream},
    receive_window::{CONNECTION_WINDOW, WINDOW_MIN, WindowBudget},
    sync::locked,
};
use site::origin::is_path;
use tokio::{
    io::{AsyncWriteExt as _, copy_buf, sink},
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use crate::{
    protocol::{
        ENDS_ITSELF_HEADER, Notice, PATH_HEADER, PingResult, TunnelError, TunnelRefusal, keep_alive,
    },
    stream::{Reader, Writer},
};

/// How long a session is tried last for an origin after it could not connect to it.
const REFUSAL_PENALTY: Duration = Duration::from_secs(5);
/// Sessions whose round trips are within this factor and this time of the shortest share the load.
const NEAR_FACTOR: u32 = 2;
const NEAR_MARGIN: Duration = Duration::from_millis(10);
/// Interval at which a draining session checks whether its streams have ended.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

/// When a new stream can be written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Confirmation {
    /// After the connector has connected to the origin. What is refused was never sent, and can be sent elsewhere.
    Required,
    /// At once, if the tunnel has one session and its last stream to this origin worked. This saves a round trip, but
    /// a refusal then looks like a closed connection.
    Optional,
}

/// A session with a connector, or with a peer that has one.
pub(crate) struct Session {
    sender: SendRequest<Bytes>,
    pub(crate) is_through_peer: bool,
    /// Whether the session ends as soon as it has no streams.
    pub(crate) is_draining: watch::Sender<bool>,
    /// Whether the connector ends the session when it has drained.
    pub(crate) ends_itself: AtomicBool,
    windows: WindowBudget,
    round_trip: Mutex<Duration>,
    /// The result of the last stream to each origin: the time of the refusal, if it was refused.
    results: Mutex<HashMap<String, Result<(), Instant>>>,
    /// Each stream holds a clone.
    streams: Arc<()>,
}

/// The facts by which sessions are ordered for a new stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Standing {
    has_refused: bool,
    is_draining: bool,
    round_trip: Duration,
    streams: usize,
}

impl Session {
    /// Starts a session whose streams grow their windows within `windows`. The future runs it, and sends the `notices`.
    pub(crate) async fn start(
        stream: BoxStream,
        is_through_peer: bool,
        windows: WindowBudget,
        notices: watch::Receiver<Notice>,
    ) -> Result<(Arc<Self>, impl Future<Output = io::Result<()>>), h2::Error> {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(WINDOW_MIN)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false)
            // Frames of a dropped connection keep arriving for a while. That is no misbehaviour.
            .max_local_error_reset_streams(None);
        let (stream, counter) = CountingStream::new(stream);
        let (mut sender, mut connection) = builder.handshake(stream).await?;
        let control = Request::post("https://tunnel/").body(());
        let control = control.expect("the URL is valid");
        let (drain_request, body) = sender.send_request(control, false)?;
        let session = Arc::new(Self {
            sender,
            is_through_peer,
            is_draining: watch::Sender::new(false),
            ends_itself: AtomicBool::new(false),
            windows,
            round_trip: Mutex::new(Duration::ZERO),
            results: Mutex::default(),
            streams: Arc::default(),
        });
        let this = session.clone();
        let running = async move {
            let is_late = Notify::new();
            let report = |result| {
                let mut round_trip = locked(&this.round_trip);
                match result {
                    PingResult::Answered(took) => *round_trip = took,
                    PingResult::Late(at_least) => {
                        *round_trip = at_least.max(*round_trip);
                        is_late.notify_one();
                    }
                }
            };
            let silence = keep_alive(connection.ping_pong(), counter, report);
            let drain_request = async {
                if let Ok(response) = drain_request.await {
                    let ends_itself = response.headers().contains_key(ENDS_ITSELF_HEADER);
                    this.ends_itself.store(ends_itself, Relaxed);
                    let mut padding = Reader::new(response.into_body(), &WindowBudget::default());
                    // An error also means that the session is of no further use.
                    let _ = copy_buf(&mut padding, &mut sink()).await;
                }
                this.is_draining.send_replace(true);
            };
            let sending = send_notices(notices, &is_late, Writer(body));
            let control = async { tokio::join!(drain_request, sending) };
            tokio::select! {
                ended = connection => ended.map_err(io::Error::other),
                error = silence => Err(error),
                () = control.then(|_| std::future::pending()) => Ok(()),
            }
        };
        Ok((session, running))
    }

    /// Waits until the session is draining.
    pub(crate) async fn draining(&self) {
        // The sender lives as long as the session.
        let _ = self.is_draining.subscribe().wait_for(|is| *is).await;
    }

    /// Waits until the session has no streams.
    pub(crate) async fn idle(&self) {
        loop {
            sleep(DRAIN_INTERVAL).await;
            if Arc::strong_count(&self.streams) == 1 {
                return;
            }
        }
    }

    pub(crate) fn round_trip(&self) -> Duration {
        *locked(&self.round_trip)
    }

    pub(crate) fn standing(&self, origin: &str) -> Standing {
        let refused_at = locked(&self.results)
            .get(origin)
            .and_then(|last| last.err());
        Standing {
            has_refused: refused_at.is_some_and(|at| at.elapsed() < REFUSAL_PENALTY),
            is_draining: *self.is_draining.borrow(),
            round_trip: self.round_trip(),
            streams: Arc::strong_count(&self.streams),
        }
    }

    /// Opens a stream to the origin at `host:port`, `unix:/path` or `/folder`. The caller sets the timeout.
    pub(crate) async fn open(
        self: Arc<Self>,
        origin: &str,
        confirmation: Confirmation,
    ) -> Result<BoxStream, TunnelError> {
        let lost =
            |error| TunnelRefusal::NoConnector.because(format!("its session failed: {error}"));
        let request = if is_path(origin) {
            Request::connect("socket.invalid:1").header(PATH_HEADER, origin)
        } else {
            Request::connect(origin)
        };
        let request = request.body(());
        let request = request.map_err(|error| TunnelRefusal::Unreachable.because(error))?;
        let guard = self.streams.clone();
        let windows = self.windows.clone();
        let sent = self.sender.clone().send_request(request, false);
        let (response, writer) = sent.map_err(lost)?;
        let is_expected_to_work =
            locked(&self.results).get(origin) == Some(&Ok(())) && !*self.is_draining.borrow();
        let origin = origin.to_owned();
        let confirmed = async move {
            let response = response.await.map_err(lost)?;
            let works = response.status().is_success();
            let result = works.then_some(()).ok_or_else(Instant::now);
            locked(&self.results).insert(origin, result);
            if works {
                Ok(response.into_body())
            } else {
                Err(TunnelError::from_response(&response))
            }
        };
        let opening = if confirmation == Confirmation::Optional && is_expected_to_work {
            confirmed.map_err(io::Error::other).boxed()
        } else {
            ready(Ok(confirmed.await?)).boxed()
        };
        let reader = Reader::opening(opening, &windows, guard);
        Ok(Box::new(tokio::io::join(reader, Writer(writer))))
    }
}

/// Sends each new notice. While a ping `is_late`, the last one is repeated: the connector's own pings wait on the full
/// uplink too, so it would get no sign of life.
async fn send_notices(
    mut notices: watch::Receiver<Notice>,
    is_late: &Notify,
    mut body: Writer,
) -> Option<()> {
    loop {
        let mut line = serde_json::to_vec(&*notices.borrow_and_update()).ok()?;
        line.push(b'\n');
        body.write_all(&line).await.ok()?;
        tokio::select! {
            changed = notices.changed() => changed.ok()?,
            () = is_late.notified() => {}
        }
    }
}

/// Sorts sessions in the order to try: healthy ones first, and of these the near ones, the least busy first.
pub(crate) fn sort<T>(sessions: &mut [(Standing, T)]) {
    let health = |one: &Standing| (one.is_draining, one.has_refused);
    let best = sessions
        .iter()
        .map(|(one, _)| (health(one), one.round_trip));
    let near = best.min().unwrap_or_default().1 * NEAR_FACTOR + NEAR_MARGIN;
    sessions.sort_by_key(|(one, _)| (health(one), one.round_trip.max(near), one.streams));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_healthy_sessions_share_the_load() {
        let at = |ms, streams| Standing {
            round_trip: Duration::from_millis(ms),
            streams,
            ..Standing::default()
        };
        let has_refused = true;
        let is_draining = true;
        let mut sessions = [
            (
                Standing {
                    has_refused,
                    ..at(1, 0)
                },
                "refusing",
            ),
            (
                Standing {
                    is_draining,
                    ..at(1, 0)
                },
                "draining",
            ),
            (at(300, 0), "farthest"),
            (at(100, 5), "far"),
            (at(20, 3), "nearest"),
            (at(35, 2), "near and less busy"),
        ];
        sort(&mut sessions);
        let expected = [
            "near and less busy",
            "nearest",
            "far",
            "farthest",
            "refusing",
            "draining",
        ];
        assert_eq!(sessions.map(|(_, name)| name), expected);
    }
}
