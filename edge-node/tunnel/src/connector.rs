//! The connector: keeps a session with each of the nearest edges, and connects their streams to the allowed origins.

mod edges;

use std::{collections::BTreeMap, io, pin::pin, sync::Arc, time::Duration};

use cluster::{crypto::tunnel::TunnelToken, tls};
use futures_util::FutureExt as _;
use runtime::net::{BoxStream, Net};
use settings::host::{strip_brackets, without_port};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tracing::{info, warn};

use self::edges::{KnownEdge, KnownEdges};
use crate::{
    handshake,
    protocol::{Notice, Refusal, TunnelError},
    service::{self, Dial},
};

/// Timeout for connecting to an edge, including the handshakes.
const EDGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two attempts to connect to an edge. It doubles with each failure.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(100);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Timeout for connecting to an origin. Edges usually give up sooner.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for running requests to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses of `localhost`.
const LOCALHOST: [&str; 2] = ["127.0.0.1", "[::1]"];

/// A connector's settings.
pub struct Connector {
    /// The tunnel, and the edges to begin with.
    pub token: TunnelToken,
    /// The `host:port` of each origin that edges may reach.
    pub origins: Vec<String>,
    /// The network.
    pub net: Arc<dyn Net>,
}

impl Connector {
    /// Serves until `shutdown`, and then lets running requests finish.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let (this, mut shutdown) = (Arc::new(self), pin!(shutdown));
        let (known, mut changes) = watch::channel(KnownEdges::new());
        // Dropping an edge's sender drains its sessions.
        let mut wanted: BTreeMap<String, watch::Sender<()>> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            let addresses = edges::wanted(&changes.borrow_and_update(), &this.token.edges);
            wanted.retain(|address, _| addresses.contains(address));
            known.send_if_modified(|known| {
                known.retain(|address, _| addresses.contains(address));
                false
            });
            for address in addresses {
                wanted.entry(address).or_insert_with_key(|address| {
                    let (sender, unwanted) = watch::channel(());
                    let (address, known) = (address.clone(), known.clone());
                    tasks.spawn(this.clone().stay_connected(address, known, unwanted));
                    sender
                });
            }
            while tasks.try_join_next().is_some() {}
            tokio::select! {
                () = &mut shutdown => break,
                _ = changes.changed() => {}
            }
        }
        info!("draining");
        drop(wanted);
        if timeout(DRAIN_TIMEOUT, tasks.join_all()).await.is_err() {
            warn!("drain timeout expired; closing the remaining connections");
        }
    }

    /// Keeps a session with the edge at `address` until `unwanted` closes, and then waits until it is drained.
    async fn stay_connected(
        self: Arc<Self>,
        address: String,
        known: watch::Sender<KnownEdges>,
        mut unwanted: watch::Receiver<()>,
    ) {
        let (mut sessions, drain) = (JoinSet::new(), unwanted.clone());
        let connecting = async {
            let (mut interval, mut logged) = (RETRY_INTERVAL_MIN, None);
            loop {
                let started = Instant::now();
                let opened = timeout(EDGE_TIMEOUT, self.open(&address)).await;
                match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok((stream, round_trip)) => {
                        let (sender, notices) = watch::channel(Notice::default());
                        let (this, address) = (self.clone(), &address);
                        sessions.spawn(this.serve(address.clone(), stream, sender, drain.clone()));
                        follow(notices, address, round_trip, &known).await;
                        (interval, logged) = (RETRY_INTERVAL_MIN, None);
                    }
                    Err(error) => {
                        let error = error.to_string();
                        if logged.as_ref() != Some(&error) {
                            warn!(
                                edge = address,
                                error, "cannot connect to an edge; will retry"
                            );
                        }
                        (interval, logged) = (RETRY_INTERVAL_MAX.min(2 * interval), Some(error));
                        known.send_if_modified(|known| edges::disconnect(known, &address));
                    }
                }
                while sessions.try_join_next().is_some() {}
                sleep_until(started + interval).await;
            }
        };
        tokio::select! {
            () = connecting => {}
            _ = unwanted.changed() => {}
        }
        sessions.join_all().await;
    }

    /// Connects to an edge. Also returns the round trip to it.
    async fn open(&self, address: &str) -> io::Result<(BoxStream, Duration)> {
        let stream = self.net.connect(address).await?;
        let host = strip_brackets(without_port(address));
        let (mut stream, binding) = tls::tunnel::connect(stream, host).await?;
        let started = Instant::now();
        handshake::introduce(&mut stream, &self.token, &binding).await?;
        Ok((stream, started.elapsed()))
    }

    async fn serve(
        self: Arc<Self>,
        edge: String,
        stream: BoxStream,
        notices: watch::Sender<Notice>,
        mut drain: watch::Receiver<()>,
    ) {
        info!(tunnel = self.token.name, edge, "connected");
        let dial: Dial = Arc::new(move |origin| self.clone().dial(origin).boxed());
        let drain = async move { drain.changed().await.unwrap_or_default() };
        let ended = service::serve(stream, dial, notices, drain).await;
        let error = ended.err().map(|error| error.to_string());
        info!(edge, error, "disconnected");
    }

    async fn dial(self: Arc<Self>, wanted: String) -> Result<BoxStream, TunnelError> {
        let Some(origin) = allowed(&self.origins, &wanted) else {
            let allowed = self.origins.join(", ");
            return Err(Refusal::NotAllowed.because(format!("the connector allows only {allowed}")));
        };
        let connected = timeout(ORIGIN_TIMEOUT, self.net.connect(origin)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected.map_err(|error| {
            let refusal = match error.kind() {
                io::ErrorKind::ConnectionRefused => Refusal::Refused,
                _ => Refusal::Unreachable,
            };
            refusal.because(format!(
                "the connector runs, but cannot connect to {origin}: {error}"
            ))
        })
    }
}

/// Records an edge's notices until its session ends, or the edge asks for a new one.
async fn follow(
    mut notices: watch::Receiver<Notice>,
    address: &str,
    round_trip: Duration,
    known: &watch::Sender<KnownEdges>,
) {
    while notices.changed().await.is_ok() && !notices.borrow().is_leaving {
        let edge = KnownEdge {
            round_trip: Some(round_trip),
            notice: notices.borrow().clone(),
        };
        known.send_modify(|known| drop(known.insert(address.to_owned(), edge)));
    }
}

/// Returns the `host:port` to connect to for `wanted`, if `origins` allow that server. `localhost` stands for 127.0.0.1
/// and ::1, but different addresses are different servers.
fn allowed<'a>(origins: &'a [String], wanted: &'a str) -> Option<&'a str> {
    let mut origins = origins.iter().map(String::as_str);
    if let Some(same) = origins.clone().find(|own| own.eq_ignore_ascii_case(wanted)) {
        return Some(same);
    }
    let is_name_of = |name: &str, address: &str| {
        let port = name
            .to_ascii_lowercase()
            .strip_prefix("localhost:")
            .map(str::to_owned);
        port.is_some_and(|port| {
            LOCALHOST
                .iter()
                .any(|host| address == format!("{host}:{port}"))
        })
    };
    if origins.clone().any(|own| is_name_of(own, wanted)) {
        return Some(wanted);
    }
    origins.find(|own| is_name_of(wanted, own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_server_is_allowed() {
        for (origins, wanted, expected) in [
            ("localhost:3000", "LOCALHOST:3000", Some("localhost:3000")),
            ("localhost:3000", "127.0.0.1:3000", Some("127.0.0.1:3000")),
            ("localhost:3000", "[::1]:3000", Some("[::1]:3000")),
            ("localhost:3000", "127.0.0.2:3000", None),
            ("localhost:3000", "localhost:22", None),
            ("localhost:3000", "localhost:13000", None),
            ("localhost:3000", "localhost", None),
            ("localhost:3000", "localhost.example.com:3000", None),
            ("localhost:3000", "192.168.1.1:3000", None),
            ("app:3000", "localhost:3000", None),
            ("127.0.0.1:80", "[::1]:80", None),
            (
                "127.0.0.1:80 127.0.0.2:80",
                "127.0.0.2:80",
                Some("127.0.0.2:80"),
            ),
            (
                "127.0.0.2:80 127.0.0.1:80",
                "localhost:80",
                Some("127.0.0.1:80"),
            ),
        ] {
            let origins = Vec::from_iter(origins.split(' ').map(str::to_owned));
            assert_eq!(allowed(&origins, wanted), expected, "{origins:?} {wanted}");
        }
    }
}
