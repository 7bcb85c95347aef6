//! A TCP proxy that simulates a network link: delay, rate limits, stalls, cuts and corruption. The conditions can
//! change while connections are open.
//!
//! The delay does not reduce throughput: bytes are timestamped on arrival and forwarded when they are due.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep_until},
};

/// Maximum number of bytes read at once.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of reads in flight per direction: 16 MiB, enough for a 300 ms link at 400 Mbit/s.
const IN_FLIGHT_MAX: usize = 256;
/// The queue length of a rate-limited link. It is short, so that connections share the link fairly and a new one does
/// not wait behind megabytes from others.
const QUEUE: Duration = Duration::from_millis(20);
/// A read of this size must be part of a body, because headers are shorter.
const BODY_READ_BYTES: usize = 16 << 10;

/// The conditions of a link. The default is a perfect link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Delay one way.
    pub one_way: Duration,
    /// Bytes per second each way, of all connections together; unlimited when `None`.
    pub bytes_per_s: Option<u64>,
    /// Whether some bytes of response bodies are changed.
    pub corrupted: bool,
    /// No bytes are forwarded, and connections stay open.
    pub stalled: bool,
    /// Connections are broken, and new ones closed at once.
    pub cut: bool,
}

impl Conditions {
    /// A reliable link with this delay.
    pub fn delay(one_way: Duration) -> Self {
        Self {
            one_way,
            ..Self::default()
        }
    }

    /// A reliable link with this rate limit.
    pub fn limited(bytes_per_s: u64) -> Self {
        Self {
            bytes_per_s: Some(bytes_per_s),
            ..Self::default()
        }
    }
}

/// A listening proxy. Dropping it breaks its connections.
pub struct Proxy {
    address: SocketAddr,
    conditions: watch::Sender<Conditions>,
    link: Arc<LinkState>,
    accepting: JoinHandle<()>,
}

/// Returns the delay for a connection from a client's address to the proxy's, if there is one.
pub type ByClient = Arc<dyn Fn(SocketAddr, SocketAddr) -> Option<Duration> + Send + Sync>;

impl Proxy {
    /// Starts a link to `to` (`host:port`) on a free loopback port.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub async fn start(to: &str, conditions: Conditions) -> io::Result<Self> {
        Self::start_by(to, conditions, Arc::new(|_, _| None)).await
    }

    /// Starts a link whose delay depends on the client's address, if `by` returns one for it.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub async fn start_by(to: &str, conditions: Conditions, by: ByClient) -> io::Result<Self> {
        Self::start_at((Ipv4Addr::LOCALHOST, 0).into(), to, conditions, by).await
    }

    /// Like [`Self::start_by`], on the address `at`.
    ///
    /// # Errors
    ///
    /// The address cannot be bound.
    pub async fn start_at(
        at: SocketAddr,
        to: &str,
        conditions: Conditions,
        by: ByClient,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(at).await?;
        let address = listener.local_addr()?;
        let (conditions, watched) = watch::channel(conditions);
        let link = Arc::<LinkState>::default();
        let accepting = runtime::spawn(accept(listener, to.to_owned(), watched, by, link.clone()));
        Ok(Self {
            address,
            conditions,
            link,
            accepting,
        })
    }

    /// The address to use in place of the real one.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of response bytes forwarded so far.
    pub fn response_bytes(&self) -> u64 {
        self.link.response_bytes.load(Ordering::Relaxed)
    }

    /// Connections so far.
    pub fn connections(&self) -> u64 {
        self.link.connections.load(Ordering::Relaxed)
    }

    /// Changes the conditions for bytes that arrive from now on.
    pub fn set(&self, conditions: Conditions) {
        self.conditions.send_replace(conditions);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(
    listener: TcpListener,
    to: String,
    conditions: watch::Receiver<Conditions>,
    by: ByClient,
    link: Arc<LinkState>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((client, from)) = accepted else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        link.connections.fetch_add(1, Ordering::Relaxed);
        let to = to.clone();
        let conditions = conditions.clone();
        let by = by.clone();
        let link = link.clone();
        connections.spawn(async move {
            // Either side may close the connection; then the other side is closed as well.
            let _ = carry(client, from, &to, conditions, by, &link).await;
        });
    }
}

/// State shared by the connections of a link.
#[derive(Default)]
struct LinkState {
    connections: AtomicU64,
    /// Response bytes forwarded.
    response_bytes: AtomicU64,
    /// When each direction of the link will have finished sending its queued bytes.
    free: [Mutex<Option<Instant>>; 2],
}

/// The direction of bytes.
#[derive(Clone, Copy, PartialEq)]
enum Direction {
    ToServer,
    ToClient,
}

impl LinkState {
    /// Applies the conditions to the bytes of a read, and returns when the link will have sent them.
    fn take(
        &self,
        direction: Direction,
        now: &Conditions,
        bytes: &mut BytesMut,
        from: Instant,
    ) -> Instant {
        let mut sent = from;
        if direction == Direction::ToClient {
            self.response_bytes
                .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        if let Some(rate) = now.bytes_per_s {
            let free = &mut *self.free[direction as usize]
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let begins = free.map_or(from, |free| free.max(from));
            sent = begins + Duration::from_secs_f64(bytes.len() as f64 / rate.max(1) as f64);
            *free = Some(sent);
        }
        if now.corrupted && direction == Direction::ToClient && bytes.len() >= BODY_READ_BYTES {
            let last = bytes.len() - 1;
            bytes[last] ^= 1;
        }
        sent
    }
}

async fn carry(
    client: TcpStream,
    from: SocketAddr,
    to: &str,
    mut conditions: watch::Receiver<Conditions>,
    by: ByClient,
    link: &LinkState,
) -> io::Result<()> {
    let accepted = Instant::now();
    if conditions.borrow().cut {
        return Ok(());
    }
    // Looking up the client's delay may read `/proc`, which blocks.
    let local = client.local_addr()?;
    let own = tokio::task::spawn_blocking(move || by(from, local)).await?;
    let one_way = move |c: &Conditions| own.unwrap_or(c.one_way);
    let server = TcpStream::connect(to).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (client_in, client_out) = client.into_split();
    let (server_in, server_out) = server.into_split();
    // The kernel accepted the connection immediately. Over a real link, the handshake takes one round trip.
    let handshake_done = accepted + one_way(&conditions.borrow()) * 2;
    let watched = conditions.clone();
    let cut = conditions.wait_for(|c| c.cut);
    tokio::select! {
        _ = cut => Ok(()),
        result = async {
            tokio::try_join!(
                pass(client_in, server_out, handshake_done, watched.clone(), one_way, (link, Direction::ToServer)),
                pass(server_in, client_out, handshake_done, watched.clone(), one_way, (link, Direction::ToClient)),
            )
        } => result.map(|_| ()),
    }
}

/// Forwards one direction of one connection.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    handshake_done: Instant,
    mut conditions: watch::Receiver<Conditions>,
    one_way: impl Fn(&Conditions) -> Duration,
    (link, direction): (&LinkState, Direction),
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Bytes)>(IN_FLIGHT_MAX);
    let read_conditions = conditions.clone();
    let reading = async move {
        let mut free = handshake_done;
        loop {
            let mut buffer = BytesMut::with_capacity(READ_BYTES);
            let is_end = from.read_buf(&mut buffer).await? == 0;
            let now = *read_conditions.borrow();
            if is_end {
                // The end of the stream travels as long as data does.
                sleep_until(Instant::now() + one_way(&now)).await;
                return io::Result::Ok(());
            }
            free = link.take(direction, &now, &mut buffer, free.max(Instant::now()));
            let due = free + one_way(&now);
            if sender.send((due, buffer.freeze())).await.is_err() {
                return Ok(());
            }
            if now.bytes_per_s.is_some() {
                sleep_until(free - QUEUE).await;
            }
        }
    };
    let writing = async move {
        while let Some((due, bytes)) = receiver.recv().await {
            sleep_until(due).await;
            if conditions.wait_for(|c| !c.stalled).await.is_err() {
                break;
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clients::client::Client,
        doubles::origin::{MockResponse, Origin},
        pattern::Pattern,
    };

    async fn link(conditions: Conditions) -> (Origin, Proxy, String) {
        let origin = Origin::start().await.unwrap();
        let pattern = Pattern::new(3, 4 << 20);
        origin.route("/big", MockResponse::pattern(&pattern));
        origin.route("/small", MockResponse::bytes("ok"));
        let proxy = Proxy::start(&origin.address().to_string(), conditions)
            .await
            .unwrap();
        let url = format!("http://{}", proxy.address());
        (origin, proxy, url)
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_link_keeps_order_and_throughput() {
        // The paused clock jumps to the next timer whenever the runtime waits for a socket.
        tokio::spawn(async {
            loop {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let one_way = Duration::from_millis(100);
        let (_origin, _proxy, url) = link(Conditions::delay(one_way)).await;
        let client = Client::new();
        let begun = Instant::now();
        assert_eq!(
            client.get(&format!("{url}/small")).await.unwrap().body,
            "ok"
        );
        // One round trip for the handshake, one for the request and response.
        assert!(begun.elapsed() >= one_way * 4);
        let begun = Instant::now();
        let big = client.digest(&format!("{url}/big"), &[]).await.unwrap();
        assert_eq!(big.hash, Pattern::new(3, 4 << 20).hash());
        assert!(begun.elapsed() >= one_way * 2);
        // If each 64 KiB waited for the previous ones, the transfer would take 64 delays.
        assert!(begun.elapsed() < one_way * 40);
    }

    #[tokio::test]
    async fn a_rate_limit_slows_a_transfer() {
        let (_origin, _proxy, url) = link(Conditions::limited(8 << 20)).await;
        let begun = Instant::now();
        let big = Client::new()
            .digest(&format!("{url}/big"), &[])
            .await
            .unwrap();
        assert_eq!(big.bytes, 4 << 20);
        assert!(begun.elapsed() >= Duration::from_millis(490));
    }

    #[tokio::test]
    async fn connections_share_a_rate_limited_link() {
        let (_origin, _proxy, url) = link(Conditions::limited(16 << 20)).await;
        let begun = Instant::now();
        let fetching = (0..3).map(|_| {
            let url = format!("{url}/big");
            async move { Client::new().digest(&url, &[]).await.unwrap().bytes }
        });
        let got = futures_util::future::join_all(fetching).await;
        assert_eq!(got, [4 << 20; 3]);
        assert!(begun.elapsed() >= Duration::from_millis(740));
    }

    #[tokio::test]
    async fn a_link_can_corrupt_bodies() {
        let (_origin, _proxy, url) = link(Conditions {
            corrupted: true,
            ..Conditions::default()
        })
        .await;
        let client = Client::new();
        assert_eq!(
            client.get(&format!("{url}/small")).await.unwrap().body,
            "ok"
        );
        let big = client.digest(&format!("{url}/big"), &[]).await.unwrap();
        assert_eq!(big.bytes, 4 << 20);
        assert_ne!(big.hash, Pattern::new(3, 4 << 20).hash());
    }

    #[tokio::test]
    async fn a_link_can_be_stalled_and_cut() {
        let (_origin, proxy, url) = link(Conditions::default()).await;
        let client = Client::new();
        let small = format!("{url}/small");
        client.get(&small).await.unwrap();
        proxy.set(Conditions {
            stalled: true,
            ..Conditions::default()
        });
        let waiting = runtime::spawn({
            let client = client.clone();
            let small = small.clone();
            async move { client.get(&small).await }
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(!waiting.is_finished());
        proxy.set(Conditions::default());
        assert_eq!(waiting.await.unwrap().unwrap().status, 200);
        proxy.set(Conditions {
            cut: true,
            ..Conditions::default()
        });
        assert!(client.get(&small).await.is_err());
        proxy.set(Conditions::default());
        assert_eq!(client.get(&small).await.unwrap().status, 200);
    }
}
