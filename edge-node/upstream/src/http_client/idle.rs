//! The pool of idle HTTP/1.1 connections. It observes how long each server keeps them open, checks that names still
//! resolve to their addresses, and opens spare connections to distant origins that are in use.
//!
//! Some servers have a worker for each connection, and accept a new one only when another closes. So no connection stays
//! idle while a new one has been waiting for long.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::Context,
    time::Duration,
};

use http::{HeaderMap, HeaderName, header};
use object::key::KeyHashes;
use runtime::timer::TimeLimit;
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{
    IDLE_PER_HOST_MAX,
    connect::Destination,
    keep_alive::{AGE_MAX, KeepAliveLimits, ObservedTimeout, announced_idle_timeout},
    opener::{Link, Opener},
    sweeper::Sweeper,
};
use crate::locked;

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
/// A destination is in use for this long after its last response. Its spares and observations last as long.
const ACTIVE_FOR: Duration = Duration::from_secs(300);
/// Number of idle connections that are kept open to a distant destination in use.
const SPARES: usize = 2;
/// A destination is distant if no connection to it was opened faster than this.
pub(super) const DISTANT_OPENING: TimeLimit = TimeLimit::from_millis(5);
/// Minimum time between two rounds of opening spares or resolving the name, and the timeout for each.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a new connection may be waiting for the worker of an idle one.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(1);
/// A connection to Apache holds a worker that another edge may need. So it idles only this many times as long as opening
/// one takes, within these bounds.
const APACHE_IDLE_FACTOR: u32 = 4;
const APACHE_IDLE_MIN: Duration = Duration::from_millis(20);
const APACHE_IDLE_MAX: Duration = Duration::from_secs(1);

/// A connection that has been idle for this long is checked before it is used, so that its timeout is observed.
const REFRESH_AFTER: Duration = Duration::from_millis(50);

/// Site owners control the origin host names, so hash them with a secret key against collision attacks.
type ByDestination = HashMap<String, Server, KeyHashes>;

/// Idle connections by destination.
pub(super) struct IdlePool {
    opener: Opener,
    servers: Mutex<ByDestination>,
    /// Wakes requests that are opening a connection when another one becomes free.
    freed: Notify,
    sweeper: Sweeper,
    /// The number of the next [`Unaccepted`].
    new_connections: AtomicU64,
}

/// The idle connections to one destination, and what they have shown about it.
struct Server {
    to: Arc<Destination>,
    /// The connections, most recently used last.
    idle: Vec<IdleLink>,
    /// The timeouts before a connection's first request and between requests, which servers configure separately.
    timeouts: [ObservedTimeout; 2],
    /// The shortest time that opening a connection took.
    opening: Duration,
    /// When a connection last stayed open after a response.
    used_at: Option<Instant>,
    upkeep_at: Instant,
    /// The start of each [`Unaccepted`], by its number.
    unaccepted: BTreeMap<u64, Instant>,
    is_apache: bool,
}

struct IdleLink {
    link: Link,
    since: Instant,
    /// The idle time at the last sweep that found the connection open.
    open_after: Duration,
    /// Whether the connection has carried a response. A 408 with which the server closes it does not count.
    has_responded: bool,
}

impl IdleLink {
    fn is_usable(&self, now: Instant) -> bool {
        now - self.since < self.link.idle_max
            && now < self.link.expires
            && !self.link.sender.is_closed()
    }
}

impl Server {
    fn new(to: Arc<Destination>, now: Instant) -> Self {
        Self {
            to,
            idle: Vec::new(),
            timeouts: Default::default(),
            opening: Duration::MAX,
            used_at: None,
            upkeep_at: now,
            unaccepted: BTreeMap::new(),
            is_apache: false,
        }
    }

    /// Checks whether a new connection may be waiting until another one closes.
    fn is_full(&self, now: Instant) -> bool {
        let oldest = self.unaccepted.first_key_value();
        oldest.is_some_and(|(_, since)| now - *since > ACCEPT_WAIT_MAX)
    }

    fn timeout(&mut self, has_responded: bool) -> &mut ObservedTimeout {
        &mut self.timeouts[usize::from(has_responded)]
    }

    fn is_active(&self, now: Instant) -> bool {
        self.used_at.is_some_and(|at| now - at < ACTIVE_FOR)
    }

    /// Closes the connections that are no longer usable, and records those that the server has closed.
    fn sweep(&mut self, limits: KeepAliveLimits, now: Instant) {
        for one in &mut self.idle {
            let timeout = &mut self.timeouts[usize::from(one.has_responded)];
            one.link.refresh();
            if one.link.sender.is_closed() {
                timeout.record_close(one.open_after)
            } else {
                one.open_after = now - one.since;
            }
        }
        let is_full = self.is_full(now);
        self.idle.retain(|one| one.is_usable(now) && !is_full);
        limits.trim(&mut self.idle, |one| now - one.since);
    }

    /// Returns whether to resolve the name and how many spares to open, if either is due.
    fn due_upkeep(&mut self, limits: KeepAliveLimits, now: Instant) -> Option<(bool, usize)> {
        let is_expiring = |one: &IdleLink| one.link.expires < now + 2 * UPKEEP_INTERVAL;
        let resolves =
            limits.lifetime(&self.to.address) < AGE_MAX && self.idle.iter().any(is_expiring);
        let is_distant = self.opening >= DISTANT_OPENING.get();
        let has_room = !self.is_apache && !self.is_full(now);
        let spares = if limits.has_spares && is_distant && has_room && self.is_active(now) {
            SPARES.saturating_sub(self.idle.len())
        } else {
            0
        };
        (now >= self.upkeep_at && (resolves || spares > 0)).then(|| {
            self.upkeep_at = now + UPKEEP_INTERVAL;
            (resolves, spares)
        })
    }
}

impl IdlePool {
    pub(super) fn new(opener: Opener) -> Self {
        Self {
            opener,
            servers: Mutex::default(),
            freed: Notify::new(),
            sweeper: Sweeper::default(),
            new_connections: AtomicU64::new(0),
        }
    }

    /// Takes the most recently used connection that is still usable. With `safe_only`, the server must not be about to
    /// close it.
    pub(super) fn take(&self, to: &str, safe_only: bool) -> Option<Link> {
        let now = Instant::now();
        let mut servers = locked(&self.servers);
        let Server { idle, timeouts, .. } = servers.get_mut(to)?;
        let at = idle.iter_mut().rposition(|one| {
            if now - one.since > REFRESH_AFTER {
                one.link.refresh();
            }
            let timeout = timeouts[usize::from(one.has_responded)];
            one.is_usable(now)
                && one.link.sender.is_ready()
                && (!safe_only || now - one.since < timeout.safe_idle_time())
        })?;
        let IdleLink {
            mut link, since, ..
        } = idle.remove(at);
        link.idled = Some((now - since, link.has_responded()));
        Some(link)
    }

    /// Waits for a connection to this destination to become free.
    pub(super) async fn next(&self, to: &str) -> Link {
        loop {
            let mut freed = pin!(self.freed.notified());
            // Register for the notification before checking the pool, so that no freed connection is missed.
            freed.as_mut().enable();
            if let Some(link) = self.take(to, true) {
                return link;
            }
            freed.await;
        }
    }

    /// Counts the destination as in use, so that it gets spare connections without any request.
    pub(super) fn expect_requests(self: &Arc<Self>, to: &Arc<Destination>) {
        self.with_server(to, |server, now| server.used_at = Some(now));
    }

    /// Records that a request needs a connection that the server has yet to accept.
    pub(super) fn await_accept(self: &Arc<Self>, to: &Arc<Destination>) -> Unaccepted {
        let number = self.new_connections.fetch_add(1, Ordering::Relaxed);
        self.with_server(to, |server, now| _ = server.unaccepted.insert(number, now));
        Unaccepted {
            pool: self.clone(),
            to: to.clone(),
            number,
        }
    }

    /// Applies `change` to the server at `to`, and keeps the sweeper running.
    fn with_server(
        self: &Arc<Self>,
        to: &Arc<Destination>,
        change: impl FnOnce(&mut Server, Instant),
    ) {
        let now = Instant::now();
        let mut servers = locked(&self.servers);
        let server = match servers.get_mut(&to.key) {
            Some(server) => server,
            None => servers
                .entry(to.key.clone())
                .or_insert_with(|| Server::new(to.clone(), now)),
        };
        change(server, now);
        drop(servers);
        self.sweeper.start(self, Self::sweep);
    }

    /// Records that a request was lost because the server had closed `link` unnoticed. Its idle timeout is then unknown.
    pub(super) fn record_lost(&self, to: &str, link: &Link) {
        if let Some((server, (_, had_responded))) =
            locked(&self.servers).get_mut(to).zip(link.idled)
        {
            server.timeout(had_responded).record_close(Duration::ZERO);
        }
    }

    /// Keeps a connection after a response with these headers. Returns its lease while that response is being read.
    pub(super) fn put_back(
        self: &Arc<Self>,
        to: Arc<Destination>,
        mut link: Link,
        headers: &HeaderMap,
    ) -> Option<Box<Lease>> {
        let software = headers.get(header::SERVER);
        if software.is_some_and(|name| {
            name.as_bytes().split(|byte| *byte == b'/').next() == Some(b"Apache")
        }) {
            self.with_server(&to, |server, _| server.is_apache = true);
        }
        let announced = headers.get(KEEP_ALIVE);
        let announced = announced.and_then(|value| announced_idle_timeout(value.as_bytes()));
        link.idle_max = announced.unwrap_or(link.idle_max);
        if link.idle_max.is_zero() {
            return None;
        }
        if link.sender.is_ready() {
            self.insert(&to, link);
            return None;
        }
        Some(Box::new(Lease(Some((self.clone(), to, link)))))
    }

    /// Adds a connection to the pool as soon as it can take a request.
    pub(super) async fn insert_when_ready(self: &Arc<Self>, to: Arc<Destination>, mut link: Link) {
        if link.ready().await {
            self.insert(&to, link);
        }
    }

    fn insert(self: &Arc<Self>, to: &Arc<Destination>, link: Link) {
        self.with_server(to, |server, now| {
            server.opening = server.opening.min(link.opening);
            if server.is_apache {
                let limit = server.opening.saturating_mul(APACHE_IDLE_FACTOR);
                let limit = limit.clamp(APACHE_IDLE_MIN, APACHE_IDLE_MAX);
                tokio::spawn(self.clone().close_idle_after(to.clone(), limit));
            }
            if link.has_responded() {
                server.used_at = Some(now);
            }
            if let Some((idle, had_responded)) = link.idled {
                server.timeout(had_responded).record_response(idle);
            }
            if server.idle.len() < IDLE_PER_HOST_MAX && now < link.expires && !server.is_full(now) {
                // A connection that has carried responses is preferred, because its congestion window may be larger.
                let at = if link.has_responded() {
                    server.idle.len()
                } else {
                    0
                };
                server.idle.insert(
                    at,
                    IdleLink {
                        has_responded: link.has_responded(),
                        link,
                        since: now,
                        open_after: Duration::ZERO,
                    },
                );
            }
        });
        self.freed.notify_waiters();
    }

    /// Waits for `limit`, and closes the connections that have been idle all the while.
    async fn close_idle_after(self: Arc<Self>, to: Arc<Destination>, limit: Duration) {
        sleep(limit).await;
        if let Some(server) = locked(&self.servers).get_mut(&to.key) {
            server.idle.retain(|one| one.since.elapsed() < limit);
        }
    }

    /// Maintains the connections to all destinations. Returns `false` if none is left; the sweeper then ends.
    fn sweep(self: &Arc<Self>) -> bool {
        let now = Instant::now();
        let limits = self.opener.limits;
        let mut servers = locked(&self.servers);
        servers.retain(|_, server| {
            server.sweep(limits, now);
            if let Some((resolves, spares)) = server.due_upkeep(limits, now) {
                if resolves {
                    tokio::spawn(self.clone().confirm_addresses(server.to.clone()));
                }
                for _ in 0..spares {
                    tokio::spawn(self.clone().open_spare(server.to.clone()));
                }
            }
            !server.idle.is_empty() || !server.unaccepted.is_empty() || server.is_active(now)
        });
        self.sweeper.set_running(!servers.is_empty())
    }

    /// Extends the life of the idle connections whose address the destination's name still has.
    async fn confirm_addresses(self: Arc<Self>, to: Arc<Destination>) {
        let found = timeout(UPKEEP_INTERVAL, self.opener.net.resolve(&to.address)).await;
        let found: Vec<SocketAddr> = found.ok().and_then(Result::ok).unwrap_or_default();
        let until = Instant::now() + self.opener.limits.address_ttl;
        let mut servers = locked(&self.servers);
        let idle = servers.get_mut(&to.key).map(|server| &mut server.idle);
        for IdleLink { link, .. } in idle.into_iter().flatten() {
            if link.address.is_some_and(|address| found.contains(&address)) {
                link.expires = until.min(link.opened + AGE_MAX);
            }
        }
    }

    /// Opens a connection for a later request. A failure is left for that request to report.
    async fn open_spare(self: Arc<Self>, to: Arc<Destination>) {
        if let Ok(Ok(link)) = timeout(
            UPKEEP_INTERVAL,
            self.opener.open(&to, None, UPKEEP_INTERVAL),
        )
        .await
        {
            self.insert_when_ready(to, link).await;
        }
    }
}

/// A request on a connection that may still be in the server's backlog. Dropping it ends the wait.
pub(super) struct Unaccepted {
    pool: Arc<IdlePool>,
    to: Arc<Destination>,
    number: u64,
}

impl Unaccepted {
    /// Records that the server has accepted the connection, and so all earlier ones.
    pub(super) fn accepted(self) {
        self.pool.with_server(&self.to, |server, _| {
            server.unaccepted = server.unaccepted.split_off(&self.number);
        });
    }
}

impl Drop for Unaccepted {
    fn drop(&mut self) {
        if let Some(server) = locked(&self.pool.servers).get_mut(&self.to.key) {
            server.unaccepted.remove(&self.number);
        }
    }
}

/// A connection that its response body drives. Dropping the lease returns the connection to the pool; if that is still
/// busy, a task drives it first.
pub(crate) struct Lease(Option<(Arc<IdlePool>, Arc<Destination>, Link)>);

runtime::debug_by_name!(Lease);

impl Lease {
    /// Drives the connection, and returns whether it has read the whole response.
    pub(super) fn poll_is_done(&mut self, context: &mut Context<'_>) -> bool {
        self.0.as_mut().is_none_or(|(.., link)| {
            link.driver.poll(context);
            link.sender.is_ready()
        })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let (Some((pool, to, mut link)), Ok(runtime)) = (self.0.take(), Handle::try_current())
        else {
            return;
        };
        if !link.sender.is_ready() {
            link.refresh();
        }
        if link.sender.is_ready() {
            pool.insert(&to, link);
        } else if !link.sender.is_closed() {
            runtime.spawn(async move { pool.insert_when_ready(to, link).await });
        }
    }
}

#[cfg(test)]
mod tests;
