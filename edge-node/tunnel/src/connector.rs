//! The connector: keeps a session with each of the nearest edges, and connects their streams to the allowed origins.

mod edges;
mod proxy;

use std::{collections::BTreeMap, io, path::Path, pin::pin, sync::Arc, time::Duration};

use crypto::tunnel::TunnelToken;
use futures_util::{FutureExt as _, future::select_ok};
use hyper_util::client::proxy::matcher::Matcher;
use runtime::{
    net::{BoxStream, Net},
    receive_window::WindowBudget,
    sync::publish,
    timer::TimeLimit,
};
use settings::host::{strip_brackets, without_port};
use site::origin::{SOCKET_PREFIX, is_path};
use tokio::{
    net::UnixStream,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{info, warn};

use self::edges::{KnownEdge, KnownEdges};
use crate::{
    handshake,
    protocol::{Notice, TunnelError, TunnelRefusal},
    service::{self, Dial, OriginConnection},
};

/// Timeouts for connecting to an edge, and for the handshakes, which take several round trips of a full uplink.
const EDGE_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an edge's IPv4 address is tried alone.
const IPV6_DELAY: Duration = Duration::from_millis(250);
/// The memory by which the windows of fast uploads from one edge may grow.
const WINDOW_BUDGET_BYTES: usize = 64 << 20;
/// The time between two attempts to connect to an edge. It doubles with each failure.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(100);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Timeout for connecting to an origin. Edges usually give up sooner.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for running requests to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which edges learn of the shutdown, and move to other connectors.
const DRAIN_MIN: Duration = Duration::from_secs(1);

/// The addresses of `localhost`.
const LOCALHOST: [&str; 2] = ["127.0.0.1", "[::1]"];

/// A connector's settings.
pub struct Connector {
    /// The tunnel, and the edges to begin with.
    pub token: TunnelToken,
    /// The `host:port`, `unix:/path` or `/folder` of each origin that edges may reach. They may change at any time. Each
    /// connection to an origin holds a receiver.
    pub origins: watch::Sender<Vec<String>>,
    /// The addresses that the edges have listed last. Those of an earlier run are tried beside the token's.
    pub learned: watch::Sender<Vec<String>>,
    /// The HTTP proxies for the edges.
    pub proxies: Matcher,
    /// The network.
    pub net: Arc<dyn Net>,
}

impl Connector {
    /// Serves until `shutdown`, and then until no request is running.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let this = Arc::new(self);
        let mut shutdown = pin!(shutdown);
        let (known, mut changes) = watch::channel(KnownEdges::new());
        // Dropping an edge's sender drains its sessions.
        let mut wanted: BTreeMap<String, watch::Sender<()>> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let first = [this.token.edges.clone(), this.learned.borrow().clone()].concat();
        loop {
            let addresses = edges::wanted(&changes.borrow_and_update(), &first);
            let listed = edges::wanted(&changes.borrow(), &[]);
            if !listed.is_empty() {
                publish(&this.learned, listed);
            }
            wanted.retain(|address, _| addresses.contains(address));
            known.send_if_modified(|known| {
                known.retain(|address, _| addresses.contains(address));
                false
            });
            for address in addresses {
                wanted.entry(address).or_insert_with_key(|address| {
                    let (sender, unwanted) = watch::channel(());
                    let address = address.clone();
                    let known = known.clone();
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
        tokio::select! {
            _ = tasks.join_all() => {}
            () = sleep(DRAIN_MIN).then(|()| this.origins.closed()) => {}
            () = sleep(DRAIN_TIMEOUT) => warn!("drain timeout expired; closing the remaining connections"),
        }
    }

    /// Keeps a session with the edge at `address` until `unwanted` closes, and then waits until it is drained.
    async fn stay_connected(
        self: Arc<Self>,
        address: String,
        known: watch::Sender<KnownEdges>,
        mut unwanted: watch::Receiver<()>,
    ) {
        let mut sessions = JoinSet::new();
        let drain = unwanted.clone();
        let connecting = async {
            let mut interval = RETRY_INTERVAL_MIN;
            let mut logged = None;
            let mut ipv6_address = self.token.ipv6_addresses.get(&address).cloned();
            loop {
                let started = Instant::now();
                let listed = edges::ipv6_address(&known.borrow(), &address);
                ipv6_address = listed.or(ipv6_address);
                match self.open(&address, ipv6_address.as_deref()).await {
                    Ok((stream, round_trip)) => {
                        let (sender, notices) = watch::channel(Notice::default());
                        let this = self.clone();
                        let address = &address;
                        sessions.spawn(this.serve(address.clone(), stream, sender, drain.clone()));
                        follow(notices, address, round_trip, &known).await;
                        interval = RETRY_INTERVAL_MIN;
                        logged = None;
                    }
                    Err(error) => {
                        let error = error.to_string();
                        if logged.as_ref() != Some(&error) {
                            warn!(
                                edge = address,
                                error,
                                "cannot connect to an edge; will retry. If all edges have moved, give one with --edge"
                            );
                        }
                        interval = RETRY_INTERVAL_MAX.min(2 * interval);
                        logged = Some(error);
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
    async fn open(
        &self,
        address: &str,
        ipv6_address: Option<&str>,
    ) -> io::Result<(BoxStream, Duration)> {
        let stream = self.connect(address, ipv6_address).await?;
        let host = strip_brackets(without_port(address));
        within(HANDSHAKE_TIMEOUT, async {
            let (mut stream, binding) = tls::tunnel::connect(stream, host).await?;
            let started = Instant::now();
            handshake::introduce(&mut stream, &self.token, &binding).await?;
            Ok((stream, started.elapsed()))
        })
        .await
    }

    /// Opens a stream to an edge through its proxy, or else directly.
    async fn connect(&self, address: &str, ipv6_address: Option<&str>) -> io::Result<BoxStream> {
        let url = format!("https://{address}").parse();
        let mut proxy_error = None;
        if let Some(proxy) = url.ok().and_then(|url| self.proxies.intercept(&url)) {
            match within(
                EDGE_TIMEOUT.get(),
                proxy::connect(&*self.net, &proxy, address),
            )
            .await
            {
                Ok(stream) => return Ok(stream),
                Err(error) => {
                    proxy_error = Some(format!("the proxy in HTTPS_PROXY fails: {error}"))
                }
            }
        }
        let mut attempts = vec![self.net.connect(address)];
        let later = |address| sleep(IPV6_DELAY).then(move |()| self.net.connect(address));
        attempts.extend(ipv6_address.map(|address| later(address).boxed()));
        match (
            within(EDGE_TIMEOUT.get(), select_ok(attempts)).await,
            proxy_error,
        ) {
            (Ok((stream, _)), None) => Ok(stream),
            (Ok((stream, _)), Some(error)) => {
                warn!(edge = address, error, "connected without the proxy");
                Ok(stream)
            }
            (Err(error), None) => Err(error),
            (Err(error), Some(first)) => {
                Err(io::Error::other(format!("{first}; without it: {error}")))
            }
        }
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
        let ended = service::serve(
            stream,
            dial,
            WindowBudget::new(WINDOW_BUDGET_BYTES),
            notices,
            drain,
        )
        .await;
        let error = ended.err().map(|error| error.to_string());
        info!(edge, error, "disconnected");
    }

    async fn dial(self: Arc<Self>, wanted: String) -> Result<OriginConnection, TunnelError> {
        let mut origins = self.origins.subscribe();
        let Some(origin) = allowed(&origins.borrow(), &wanted).map(str::to_owned) else {
            let allowed = self.origins.borrow().join(", ");
            return Err(
                TunnelRefusal::NotAllowed.because(format!("the connector allows only {allowed}"))
            );
        };
        let connected = within(ORIGIN_TIMEOUT, self.connect_to_origin(&origin)).await;
        let stream = connected.map_err(|error| {
            let refusal = match error.kind() {
                io::ErrorKind::ConnectionRefused => TunnelRefusal::Refused,
                _ => TunnelRefusal::Unreachable,
            };
            refusal.because(format!(
                "the connector runs, but cannot connect to {origin}: {error}"
            ))
        })?;
        let withdrawn = async move {
            // The sender lives as long as the connector.
            let _ = origins
                .wait_for(|now| allowed(now, &origin).is_none())
                .await;
        };
        let withdrawn = withdrawn.boxed();
        Ok(OriginConnection { stream, withdrawn })
    }

    async fn connect_to_origin(&self, origin: &str) -> io::Result<BoxStream> {
        if is_path(origin) {
            connect_to_path(origin).await
        } else {
            self.net.connect(origin).await
        }
    }
}

/// Connects to the socket at `unix:/path`, or to the files of the folder at `/path`.
///
/// # Errors
///
/// The socket or the folder is missing, or this process may not use it.
pub async fn connect_to_path(path: &str) -> io::Result<BoxStream> {
    match path.strip_prefix(SOCKET_PREFIX) {
        Some(path) => Ok(Box::new(UnixStream::connect(format!("/{path}")).await?)),
        None => folder::connect(Path::new(path)).await,
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = timeout(limit, work).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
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
    if is_path(wanted) {
        return origins.find(|own| *own == wanted);
    }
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
            ("unix:/a.sock", "unix:/a.sock", Some("unix:/a.sock")),
            ("unix:/a.sock", "unix:/A.sock", None),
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
