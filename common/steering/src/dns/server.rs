//! The sockets of the name server. Each UDP socket has a thread, so that busy HTTP workers delay no query.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use runtime::net::{AcceptedStream, Listener, Net};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

use super::{
    batch::{self, QUERY_BYTES_MAX},
    rate_limit::RateLimit,
    response::{Authority, DnsOutcome, Transport, respond},
};

/// Interval at which an idle UDP thread checks whether the server has stopped.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of TCP connections per listener. A new one closes the oldest.
const CONNECTIONS_MAX: usize = 512;
/// Maximum number of queries on one connection.
const QUERIES_PER_CONNECTION_MAX: usize = 1000;
/// Timeout for receiving a query over TCP and sending its response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failure to accept a connection, such as too many open files.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Returns the maximum number of UDP responses per second to the network of an address; `None` for no limit.
pub type ResponseLimit = Box<dyn Fn(IpAddr) -> Option<u32> + Send + Sync>;

/// The state that all sockets of a name server share.
pub struct NameServer {
    /// The data that queries read. Until it is set, they get SERVFAIL.
    pub authority: ArcSwapOption<Authority>,
    limit: ResponseLimit,
    /// The number of queries, by [`DnsOutcome`].
    counts: [AtomicU64; DnsOutcome::LABELS.len()],
}

/// The UDP and TCP sockets of one address.
pub struct DnsSockets {
    udp: UdpSocket,
    tcp: Box<dyn Listener>,
}

impl DnsSockets {
    /// Binds both sockets.
    ///
    /// # Errors
    ///
    /// The OS error.
    pub async fn bind(net: &dyn Net, at: SocketAddr) -> io::Result<Self> {
        let tcp = net.listen(at).await?;
        let udp = net.packets(tcp.local_addr()).await?;
        udp.set_nonblocking(false)?;
        udp.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        udp.set_write_timeout(Some(STOP_CHECK_INTERVAL))?;
        Ok(Self { udp, tcp })
    }

    /// Returns the sockets' address.
    pub fn address(&self) -> SocketAddr {
        self.tcp.local_addr()
    }
}

impl NameServer {
    /// Creates a name server without data.
    pub fn new(limit: ResponseLimit) -> Self {
        Self {
            authority: ArcSwapOption::empty(),
            limit,
            counts: Default::default(),
        }
    }

    /// Returns the number of queries so far, by the label of their [`DnsOutcome`].
    pub fn counts(&self) -> [(&'static str, u64); DnsOutcome::LABELS.len()] {
        std::array::from_fn(|at| {
            (
                DnsOutcome::LABELS[at],
                self.counts[at].load(Ordering::Relaxed),
            )
        })
    }

    /// Responds to queries until the future is dropped.
    ///
    /// # Errors
    ///
    /// The thread for UDP cannot be started.
    pub async fn serve(self: Arc<Self>, DnsSockets { udp, tcp }: DnsSockets) -> io::Result<()> {
        let running = Arc::new(());
        let server = self.clone();
        let watcher = Arc::downgrade(&running);
        let serve_udp = move || server.serve_udp(&udp, || watcher.strong_count() > 0);
        thread::Builder::new().name("dns".into()).spawn(serve_udp)?;
        let mut connections = JoinSet::new();
        let mut oldest_first = VecDeque::<AbortHandle>::new();
        loop {
            let Ok(accepted) = tcp.accept().await else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            oldest_first.retain(|task| !task.is_finished());
            if oldest_first.len() >= CONNECTIONS_MAX
                && let Some(oldest) = oldest_first.pop_front()
            {
                oldest.abort();
            }
            oldest_first.push_back(connections.spawn(self.clone().serve_connection(accepted)));
        }
    }

    fn serve_udp(&self, socket: &UdpSocket, is_running: impl Fn() -> bool) {
        let mut rate_limit = RateLimit::new(rand::random());
        let started = Instant::now();
        batch::serve(socket, is_running, |query, from, response| {
            let transport = match (self.limit)(from.ip()) {
                Some(max) => rate_limit.admit(from.ip(), max, started.elapsed().as_secs() as u32),
                None => Some(Transport::Udp),
            };
            if transport.is_none() {
                self.count(DnsOutcome::Limited);
            }
            transport.is_some_and(|transport| self.respond(query, from, transport, response))
        });
    }

    async fn serve_connection(self: Arc<Self>, mut connection: AcceptedStream) {
        for _ in 0..QUERIES_PER_CONNECTION_MAX {
            if !matches!(
                timeout(EXCHANGE_TIMEOUT, self.exchange(&mut connection)).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
    }

    async fn exchange(&self, connection: &mut AcceptedStream) -> io::Result<()> {
        let mut query = [0; QUERY_BYTES_MAX];
        let mut response = Vec::new();
        let length = usize::from(connection.stream.read_u16().await?);
        let query = query.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
        connection.stream.read_exact(query).await?;
        if !self.respond(query, connection.from, Transport::Tcp, &mut response) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let length = (response.len() as u16).to_be_bytes();
        connection
            .stream
            .write_all(&[&length[..], &response].concat())
            .await
    }

    /// Builds and counts the response to a query. Returns whether there is one.
    fn respond(
        &self,
        query: &[u8],
        from: SocketAddr,
        transport: Transport,
        response: &mut Vec<u8>,
    ) -> bool {
        let authority = self.authority.load();
        self.count(respond(
            authority.as_deref(),
            query,
            from.ip(),
            transport,
            response,
        ));
        !response.is_empty()
    }

    fn count(&self, outcome: DnsOutcome) {
        self.counts[outcome as usize].fetch_add(1, Ordering::Relaxed);
    }
}
