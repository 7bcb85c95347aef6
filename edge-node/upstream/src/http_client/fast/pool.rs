//! The connection pool for plain exchanges: simple GETs that bypass hyper. It also tracks which origins are left to the
//! regular HTTP client.

use std::{
    collections::HashMap,
    future::poll_fn,
    mem::MaybeUninit,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::Poll,
    time::Duration,
};

use crate::locked;
use cluster::object::key::KeyHashes;
use futures_util::FutureExt as _;
use runtime::{net::BoxStream, timer::Alarm};
use tokio::{
    io::{AsyncRead as _, ReadBuf},
    time::Instant,
};

use super::{Exchange, PlainOutcome, ResponseConsumer};
use crate::http_client::{IDLE_PER_HOST_MAX, KeepAliveLimits, sweeper::Sweeper};

/// Number of requests to an origin that skip the fast path after it had to hand a response to the regular HTTP client.
/// Each handoff costs a connection, and the next responses are likely to be similar.
const SKIPS_AFTER_HANDOFF: u32 = 32;
/// Maximum number of origins tracked; more than any site registry has. Further origins are not pooled.
const ORIGINS_MAX: usize = 4096;

/// Idle origin connections for simple GETs that bypass hyper.
pub(crate) struct PlainPool {
    limits: KeepAliveLimits,
    origins: Mutex<ByAuthority>,
    sweeper: Sweeper,
}

/// Site owners control the origin host names, so hash them with a secret key against collision attacks.
type ByAuthority = HashMap<String, Origin, KeyHashes>;

#[derive(Default)]
struct Origin {
    /// Idle connections to the origin, the most recently used one last.
    idle: Vec<IdleConnection>,
    skips: u32,
}

/// An idle connection with its reusable buffer and timer.
pub(crate) struct IdleConnection {
    pub(super) stream: BoxStream,
    /// The buffer for the next request.
    pub(crate) out: Vec<u8>,
    /// The timer for the next response's timeout.
    pub(super) timer: Alarm,
    /// When the connection stops taking requests, because the origin's name may resolve to another address by then.
    pub(super) expires: Instant,
    pub(super) since: Instant,
    /// How long the connection may stay idle before it is closed.
    pub(super) idle_max: Duration,
}

impl IdleConnection {
    fn is_usable(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) < self.idle_max && now < self.expires
    }
}

impl PlainPool {
    pub(crate) fn new(limits: KeepAliveLimits) -> Self {
        Self {
            limits,
            origins: Mutex::default(),
            sweeper: Sweeper::default(),
        }
    }

    pub(super) fn limits(&self) -> KeepAliveLimits {
        self.limits
    }

    fn origins(&self) -> MutexGuard<'_, ByAuthority> {
        locked(&self.origins)
    }

    /// Checks whether the next request to `authority` (`host` or `host:port`) should try a plain exchange.
    pub(crate) fn should_try(&self, authority: &str) -> bool {
        match self.origins().get_mut(authority) {
            Some(Origin { skips, .. }) if *skips > 0 => {
                *skips -= 1;
                false
            }
            _ => true,
        }
    }

    /// Returns an exchange on an idle connection to `authority`, if there is one.
    pub(crate) async fn reuse<'a>(self: &'a Arc<Self>, authority: &'a str) -> Option<Exchange<'a>> {
        loop {
            let mut connection = self.last_used(authority)?;
            if connection.is_usable(Instant::now())
                && is_open_and_idle(&mut connection.stream).await
            {
                return Some(Exchange {
                    plain_pool: self,
                    authority,
                    connection,
                    is_reused: true,
                });
            }
        }
    }

    /// Returns an exchange on a new connection to `authority`, whose `host:port` is `address`.
    pub(crate) fn adopt<'a>(
        self: &'a Arc<Self>,
        authority: &'a str,
        address: &str,
        stream: BoxStream,
    ) -> Exchange<'a> {
        let now = Instant::now();
        let connection = IdleConnection {
            stream,
            out: Vec::new(),
            timer: Alarm::default(),
            expires: now + self.limits.lifetime(address),
            since: now,
            idle_max: self.limits.idle_max,
        };
        Exchange {
            plain_pool: self,
            authority,
            connection,
            is_reused: false,
        }
    }

    fn last_used(&self, authority: &str) -> Option<IdleConnection> {
        self.origins().get_mut(authority)?.idle.pop()
    }

    /// Takes an idle connection, if the next request to `authority` should try a plain exchange. The server may have
    /// closed it in the meantime.
    pub(crate) fn take(&self, authority: &str) -> Option<IdleConnection> {
        let mut origins = self.origins();
        let origin = origins.get_mut(authority).filter(|o| o.skips == 0)?;
        let mut idle = origin.idle.pop()?;
        idle.out.clear();
        Some(idle)
    }

    /// Sends the request buffered in `idle`, and reads the response. Returns `None` if `consume` consumed it.
    pub(crate) async fn send(
        self: &Arc<Self>,
        authority: &str,
        mut idle: IdleConnection,
        [now, deadline]: [Instant; 2],
        sent: impl FnOnce(),
        consume: ResponseConsumer<'_>,
    ) -> Option<PlainOutcome> {
        if !idle.is_usable(now) || !is_open_and_idle(&mut idle.stream).await {
            return Some(PlainOutcome::Closed);
        }
        sent();
        let exchange = Exchange {
            plain_pool: self,
            authority,
            connection: idle,
            is_reused: true,
        };
        exchange.run(deadline, consume).await
    }

    fn update_origin(&self, authority: &str, change: impl FnOnce(&mut Origin)) {
        let mut origins = self.origins();
        if let Some(origin) = origins.get_mut(authority) {
            change(origin);
        } else if origins.len() < ORIGINS_MAX {
            change(origins.entry(authority.to_owned()).or_default());
        }
    }

    pub(super) fn put_back(self: &Arc<Self>, authority: &str, idle: IdleConnection) {
        self.update_origin(authority, |origin| {
            if origin.idle.len() < IDLE_PER_HOST_MAX {
                origin.idle.push(idle);
            }
        });
        self.sweeper.start(self, |pool| pool.sweep(Instant::now()));
    }

    pub(super) fn skip(&self, authority: &str) {
        self.update_origin(authority, |origin| origin.skips = SKIPS_AFTER_HANDOFF);
    }

    /// Closes connections that have been idle for too long. Returns `false` if nothing is left; the sweeper then ends.
    fn sweep(&self, now: Instant) -> bool {
        let mut origins = self.origins();
        origins.retain(|_, origin| {
            // Polling a connection that the origin has closed returns at once.
            origin.idle.retain_mut(|idle| {
                idle.is_usable(now)
                    && is_open_and_idle(&mut idle.stream).now_or_never() == Some(true)
            });
            self.limits.trim(&mut origin.idle, |idle| now - idle.since);
            // Let the skips expire, because the origin may have changed or been removed.
            origin.skips = origin.skips.saturating_sub(1);
            !origin.idle.is_empty() || origin.skips > 0
        });
        self.sweeper.set_running(!origins.is_empty())
    }
}

/// Checks that an idle connection is open and has no unsolicited data. Costs a system call only if the check fails.
async fn is_open_and_idle(stream: &mut BoxStream) -> bool {
    poll_fn(|context| {
        let mut space = [MaybeUninit::uninit()];
        let read = Pin::new(&mut *stream).poll_read(context, &mut ReadBuf::uninit(&mut space));
        Poll::Ready(read.is_pending())
    })
    .await
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use runtime::net::{Net as _, SystemNet};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::{
        http_client::fast::HeaderCase,
        scripted::{ScriptedServer, read_head},
    };

    #[tokio::test]
    async fn idle_connection_is_closed() {
        let (closed, mut is_closed) = tokio::sync::mpsc::channel(1);
        let origin = ScriptedServer::start(move |_, mut stream| {
            let closed = closed.clone();
            async move {
                read_head(&mut stream).await;
                let message = b"HTTP/1.1 204 No Content\r\n\r\n";
                stream.write_all(message).await.unwrap();
                let mut rest = Vec::new();
                stream.read_to_end(&mut rest).await.unwrap();
                closed.send(()).await.unwrap();
            }
        })
        .await;
        let (plain_pool, authority) = (
            Arc::new(PlainPool::new(KeepAliveLimits::ORIGINS)),
            origin.address(),
        );
        let deadline = Instant::now() + Duration::from_secs(20);
        let stream = SystemNet.connect(&authority).await.unwrap();
        let exchange = plain_pool.adopt(&authority, &authority, stream);
        let (headers, spelling) = (HeaderMap::new(), HeaderCase::default());
        let response = exchange.get("/", &headers, &spelling, deadline).await;
        assert!(matches!(response, PlainOutcome::Whole(_)));
        assert!(
            plain_pool.sweep(Instant::now()),
            "the idle timeout has not passed"
        );
        assert!(is_closed.try_recv().is_err());
        assert!(!plain_pool.sweep(Instant::now() + KeepAliveLimits::ORIGINS.idle_max));
        is_closed.recv().await.unwrap();
    }
}
