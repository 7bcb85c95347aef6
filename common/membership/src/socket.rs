//! The socket for chitchat. Encrypts each message (see [`crate::datagram`]), drops datagrams that fail to
//! decrypt, and rate-limits each source.

pub mod datagram;

use std::{
    collections::{HashMap, HashSet},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use chitchat::{
    ChitchatId, ChitchatMessage, Deserializable, Serializable,
    transport::{Socket, Transport},
};
use crypto::secret::ClusterSecret;
use runtime::{clock::Clock, net::Datagrams, sync::locked, token_bucket::TokenBucket};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, warn};

use super::{
    config::NODES_MAX,
    stats::{GossipStats, LOGGED_MAX},
};
use crate::datagram::{DATAGRAM_BYTES_MAX, DatagramError, Opener, Sealer};

/// The start of a direct heartbeat, which the sender's ID follows. No message of chitchat starts like this.
const HEARTBEAT: &[u8] = b"alive";
/// Delay after a socket error, so that a broken socket does not cause a busy loop.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);

/// A socket that encrypts and decrypts chitchat's messages.
///
/// Failures are counted, and never returned to chitchat: an error would end gossip for good, or make chitchat skip the
/// rest of a round.
pub(super) struct SealedSocket {
    datagrams: Arc<dyn Datagrams>,
    outlet: Arc<Outlet>,
    opener: Opener,
    /// Whether this node has started an exchange since chitchat last received a message.
    has_contacted: bool,
    rates: RateLimiter,
    /// Sources for which a rejected datagram was already logged.
    logged: HashSet<SocketAddr>,
    /// Whether the last attempt to receive failed. Only the first failure is logged.
    receive_failed: bool,
    /// One byte longer than the longest valid datagram, so that longer ones are recognised.
    buffer: Box<[u8; DATAGRAM_BYTES_MAX + 1]>,
}

#[async_trait]
impl Socket for SealedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.has_contacted |= matches!(message, ChitchatMessage::Syn { .. });
        if message != empty_message() {
            self.outlet.send(to, &message.serialize_to_vec()).await;
        }
        Ok(())
    }

    /// Receives the next message. Cancel-safe: a cancelled call loses no datagram.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // Any message makes chitchat increase the heartbeat. A node that only sends must not look dead to the others.
        if std::mem::take(&mut self.has_contacted) {
            return Ok((self.datagrams.local_addr(), empty_message()));
        }
        loop {
            match self.datagrams.recv_from(&mut self.buffer[..]).await {
                Ok((len, from)) => {
                    self.receive_failed = false;
                    if let Some(message) = self.accept(len, from) {
                        return Ok((from, message));
                    }
                }
                Err(reason) => {
                    if !std::mem::replace(&mut self.receive_failed, true) {
                        warn!(%reason, "cannot receive gossip; retrying");
                    }
                    sleep(RECEIVE_PAUSE).await;
                }
            }
        }
    }
}

impl SealedSocket {
    /// Wraps `datagrams` for the cluster with this secret and name.
    pub(super) fn new(
        datagrams: Arc<dyn Datagrams>,
        secret: &ClusterSecret,
        cluster_name: &str,
        clock: Clock,
        stats: Arc<GossipStats>,
    ) -> Self {
        let outlet = Outlet {
            datagrams: Arc::downgrade(&datagrams),
            sealer: Sealer::new(secret, cluster_name),
            clock,
            stats,
            heartbeats: Mutex::default(),
        };
        Self {
            datagrams,
            outlet: Arc::new(outlet),
            opener: Opener::new(secret, cluster_name),
            has_contacted: false,
            rates: RateLimiter::new(Instant::now()),
            logged: HashSet::new(),
            receive_failed: false,
            buffer: Box::new([0; DATAGRAM_BYTES_MAX + 1]),
        }
    }

    /// Returns the part of the socket that can be used beside chitchat.
    pub(super) fn outlet(&self) -> Arc<Outlet> {
        Arc::clone(&self.outlet)
    }

    /// Processes the datagram in the buffer, and returns the message that it completes, if any.
    fn accept(&mut self, len: usize, from: SocketAddr) -> Option<ChitchatMessage> {
        let Outlet { clock, stats, .. } = &*self.outlet;
        add(&stats.datagrams_received, 1);
        add(&stats.bytes_received, len as u64);
        if !self.rates.allow(from.ip(), Instant::now()) {
            add(&stats.datagrams_rejected, 1);
            return None;
        }
        let opened = self.opener.open(from, &self.buffer[..len], clock.unix_ms());
        stats
            .messages_expired
            .store(self.opener.expired(), Ordering::Relaxed);
        let rejected = match opened {
            Ok(None) => return None,
            Ok(Some(bytes)) if bytes.starts_with(HEARTBEAT) => {
                self.outlet.record_heartbeat(&bytes[HEARTBEAT.len()..]);
                return None;
            }
            Ok(Some(bytes)) => match ChitchatMessage::deserialize(&mut &bytes[..]) {
                Ok(message) => return Some(message),
                Err(_) => DatagramError::Malformed,
            },
            Err(rejected) => rejected,
        };
        add(&stats.datagrams_rejected, 1);
        // Networks occasionally duplicate datagrams, so a replay does not indicate a bad sender.
        let should_log = !matches!(rejected, DatagramError::Replayed | DatagramError::Full);
        if should_log && self.logged.len() < LOGGED_MAX && self.logged.insert(from) {
            warn!(source = %from, reason = %rejected, "gossip rejected; logged once per source");
            if self.logged.len() == LOGGED_MAX {
                warn!("gossip rejected from many sources; further sources are not logged");
            }
        }
        None
    }
}

/// Returns the last message of an exchange that has nothing to add.
fn empty_message() -> ChitchatMessage {
    ChitchatMessage::Ack {
        delta: Default::default(),
    }
}

/// The sending side of the socket, and the direct heartbeats that it has received. It does not keep the socket open.
pub(super) struct Outlet {
    datagrams: Weak<dyn Datagrams>,
    sealer: Sealer,
    clock: Clock,
    stats: Arc<GossipStats>,
    heartbeats: Mutex<Vec<ChitchatId>>,
}

impl Outlet {
    /// Checks whether gossip has stopped.
    pub(super) fn is_closed(&self) -> bool {
        self.datagrams.strong_count() == 0
    }

    /// Sends a direct heartbeat of the process `me`.
    pub(super) async fn send_heartbeat(&self, me: &ChitchatId, to: SocketAddr) {
        self.send(to, &[HEARTBEAT, &me.serialize_to_vec()].concat())
            .await;
    }

    /// Returns the senders of the direct heartbeats since the last call.
    pub(super) fn take_heartbeats(&self) -> Vec<ChitchatId> {
        std::mem::take(&mut locked(&self.heartbeats))
    }

    fn record_heartbeat(&self, mut sender: &[u8]) {
        let mut heartbeats = locked(&self.heartbeats);
        if heartbeats.len() < 4 * NODES_MAX {
            heartbeats.extend(ChitchatId::deserialize(&mut sender));
        }
    }

    async fn send(&self, to: SocketAddr, message: &[u8]) {
        let Some(socket) = self.datagrams.upgrade() else {
            return;
        };
        let sealed = self.sealer.seal(message, self.clock.unix_ms());
        let datagrams = sealed.unwrap_or_else(|reason| {
            error!(%reason, "gossip message not sent: too many nodes or keys");
            add(&self.stats.send_failures, 1);
            Vec::new()
        });
        for datagram in datagrams {
            if let Err(reason) = socket.send_to(&datagram, to).await {
                debug!(%to, %reason, "gossip datagram not sent");
                return add(&self.stats.send_failures, 1);
            }
            add(&self.stats.datagrams_sent, 1);
            add(&self.stats.bytes_sent, datagram.len() as u64);
        }
    }
}

fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

/// A transport that gives chitchat an already bound socket.
pub(super) struct OpenSocket(Mutex<Option<SealedSocket>>);

impl OpenSocket {
    pub(super) fn new(socket: SealedSocket) -> Self {
        Self(Mutex::new(Some(socket)))
    }
}

#[async_trait]
impl Transport for OpenSocket {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = locked(&self.0).take();
        match socket {
            Some(socket) => Ok(Box::new(socket)),
            None => anyhow::bail!("the gossip socket is in use already"),
        }
    }
}

/// A per-source rate limiter, applied before any cryptography. Decrypting a datagram takes microseconds, so a flood
/// costs at most a few percent of one CPU.
struct RateLimiter {
    sources: HashMap<IpAddr, TokenBucket>,
    /// The token bucket shared by all source addresses beyond [`Self::SOURCES_MAX`].
    others: TokenBucket,
    swept_at: Instant,
}

impl RateLimiter {
    /// Datagrams per second per source: enough for a hundred nodes behind one address, at a gossip interval of 200 ms.
    const PER_SECOND: f64 = 5_000.0;
    const BURST: f64 = 10_000.0;
    const FULL: TokenBucket = TokenBucket::new(Self::PER_SECOND, Self::BURST);
    const SOURCES_MAX: usize = 1024;

    fn new(now: Instant) -> Self {
        Self {
            sources: HashMap::new(),
            others: Self::FULL,
            swept_at: now,
        }
    }

    fn allow(&mut self, source: IpAddr, now: Instant) -> bool {
        let full = self.sources.len() >= Self::SOURCES_MAX && !self.sources.contains_key(&source);
        if full && now.duration_since(self.swept_at) >= Duration::from_secs(1) {
            self.swept_at = now;
            self.sources
                .retain(|_, allowance| allowance.refill(now) < Self::BURST);
        }
        let has_capacity = !full || self.sources.len() < Self::SOURCES_MAX;
        let allowance = if has_capacity {
            self.sources.entry(source).or_insert(Self::FULL)
        } else {
            &mut self.others
        };
        allowance.take(now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn each_source_is_rate_limited_and_excess_sources_share_a_limit() {
        let start = Instant::now();
        let mut rates = RateLimiter::new(start);
        let source = |n: u32| IpAddr::from(Ipv4Addr::from(n));
        let allowed = |rates: &mut RateLimiter, n, now| {
            (0..20_000).filter(|_| rates.allow(source(n), now)).count()
        };
        assert_eq!(allowed(&mut rates, 1, start), 10_000);
        assert_eq!(
            allowed(&mut rates, 1, start + Duration::from_secs(1)),
            5_000
        );
        assert_eq!(allowed(&mut rates, 2, start), 10_000);
        for n in 10..3_000 {
            rates.allow(source(n), start);
        }
        assert_eq!(rates.sources.len(), RateLimiter::SOURCES_MAX);
        assert!(allowed(&mut rates, 5_000, start) < 10_000);
        assert!(rates.allow(source(5_000), start + Duration::from_secs(9)));
        assert_eq!(rates.sources.len(), 1);
    }
}
