//! Opens connections by host name. All addresses of a name are tried, starting the next whenever one is slow (RFC
//! 8305), and addresses that failed are tried last for a while. Sites can be barred from private addresses; the check
//! applies to the resolved address of every connection.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use runtime::net::{BoxStream, Datagrams, DialedStream, Listener, Net};
use site::private_origins::PrivateOrigins;
use tokio::time::{Instant, sleep};

use super::resolver::Resolver;
use crate::locked;

/// How long an address is tried alone before the next one is tried in parallel (RFC 8305 §8).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long an address that failed is tried last. After that, one connection tries it first again.
const FAILURE_PENALTY: Duration = Duration::from_secs(60);
/// How long other connections keep avoiding a failed address while one connection retries it.
const RETRY_WINDOW: Duration = Duration::from_secs(2);
/// Maximum number of addresses tried for one name.
const ADDRESSES_MAX: usize = 16;
/// Maximum number of failed addresses remembered; more than all origins of a cluster have.
const FAILED_ADDRESSES_MAX: usize = 4_096;

/// A connection failure that has no system error code. Wrapped in an [`io::Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DialError {
    /// The name has no address.
    #[error("{0}")]
    Unresolved(String),
    /// The name resolves only to private addresses that are not allowed.
    #[error("{address} is {kind}")]
    Private {
        /// One of the addresses.
        address: std::net::IpAddr,
        /// The kind of private address.
        kind: &'static str,
    },
}

impl From<DialError> for io::Error {
    fn from(error: DialError) -> Self {
        Self::other(error)
    }
}

/// A network that tries all addresses of a name. Clones share the list of failed addresses.
#[derive(Clone)]
pub(crate) struct Dialer {
    net: Arc<dyn Net>,
    resolver: Resolver,
    failed: Arc<FailedAddresses>,
    /// Which private addresses may be connected to; `None`: all.
    private: Option<PrivateOrigins>,
}

impl Dialer {
    pub(crate) fn new(net: Arc<dyn Net>) -> Self {
        Self {
            resolver: Resolver::new(net.clone()),
            net,
            failed: Arc::default(),
            private: None,
        }
    }

    /// Returns a copy that connects only to those private addresses that `private` allows.
    pub(crate) fn restricted_to(&self, private: Option<PrivateOrigins>) -> Self {
        Self {
            private,
            ..self.clone()
        }
    }

    async fn addresses(&self, to: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = to.parse() {
            return Ok(vec![address]);
        }
        let found = self.resolver.resolve(to).await;
        let found = found.map_err(|error| DialError::Unresolved(error.to_string()))?;
        if found.is_empty() {
            return Err(DialError::Unresolved("the name has no address".to_owned()).into());
        }
        Ok(found)
    }

    fn allowed(&self, addresses: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, DialError> {
        let Some(private) = &self.private else {
            return Ok(addresses);
        };
        let mut refused = None;
        let mut allowed = addresses;
        allowed.retain(|address| match private.allow_address(address.ip()) {
            Ok(()) => true,
            Err(kind) => {
                let address = address.ip();
                refused.get_or_insert(DialError::Private { address, kind });
                false
            }
        });
        match refused {
            Some(refused) if allowed.is_empty() => Err(refused),
            _ => Ok(allowed),
        }
    }

    async fn connect_to_any(&self, addresses: Vec<SocketAddr>) -> io::Result<DialedStream> {
        let mut order = self
            .failed
            .sort_failed_last(interleave_families(addresses), Instant::now());
        order.truncate(ADDRESSES_MAX);
        let mut order = order.into_iter();
        let mut pending = PendingAttempts {
            failed: &self.failed,
            since: Vec::new(),
        };
        let mut attempts = FuturesUnordered::new();
        let mut failed = None;
        loop {
            if let Some(address) = order.next() {
                pending.since.push((address, Instant::now()));
                let connecting = async move {
                    let connected = self.net.dial(&address.to_string()).await;
                    (address, connected)
                };
                attempts.push(connecting);
            }
            let has_more = order.len() > 0;
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some((address, Ok(stream))) => {
                        pending.ended(address);
                        self.failed.forget(address);
                        return Ok(stream);
                    }
                    Some((address, Err(error))) => {
                        pending.ended(address);
                        self.failed.add(address, Instant::now());
                        failed.get_or_insert(error);
                    }
                    // The connection attempts to all addresses have failed.
                    None => return Err(failed.unwrap_or_else(|| io::ErrorKind::NotFound.into())),
                },
                () = sleep(ATTEMPT_DELAY), if has_more => {}
            }
        }
    }
}

/// Pending connection attempts. This is dropped when another address wins or the caller stops waiting; attempts that
/// have had enough time then count as failed.
struct PendingAttempts<'a> {
    failed: &'a FailedAddresses,
    since: Vec<(SocketAddr, Instant)>,
}

impl PendingAttempts<'_> {
    fn ended(&mut self, address: SocketAddr) {
        self.since.retain(|(other, _)| *other != address);
    }
}

impl Drop for PendingAttempts<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        for (address, since) in &self.since {
            if now.duration_since(*since) >= ATTEMPT_DELAY {
                self.failed.add(*address, now);
            }
        }
    }
}

/// Interleaves IPv6 and IPv4 addresses, keeping the resolver's order within each family (RFC 8305 §4).
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let Some(first) = addresses.first().map(SocketAddr::is_ipv6) else {
        return addresses;
    };
    let count = addresses.len();
    let (one, other): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|a| a.is_ipv6() == first);
    let mut one = one.into_iter();
    let mut other = other.into_iter();
    let mut sorted = Vec::with_capacity(count);
    while sorted.len() < count {
        sorted.extend(one.next());
        sorted.extend(other.next());
    }
    sorted
}

/// Failed addresses, each with the time until which it is tried last.
#[derive(Default)]
struct FailedAddresses(Mutex<HashMap<SocketAddr, Instant>>);

impl FailedAddresses {
    fn add(&self, address: SocketAddr, now: Instant) {
        let mut failed = locked(&self.0);
        if failed.len() >= FAILED_ADDRESSES_MAX {
            failed.retain(|_, until| *until > now);
        }
        if failed.len() < FAILED_ADDRESSES_MAX {
            failed.insert(address, now + FAILURE_PENALTY);
        }
    }

    fn forget(&self, address: SocketAddr) {
        locked(&self.0).remove(&address);
    }

    /// Moves failed addresses to the end, the earliest failure first. When an address's penalty expires, one connection
    /// retries it in its usual position; the others keep it at the end until the result is known.
    fn sort_failed_last(&self, addresses: Vec<SocketAddr>, now: Instant) -> Vec<SocketAddr> {
        let mut failed = locked(&self.0);
        if failed.is_empty() {
            return addresses;
        }
        let mut sorted: Vec<_> = addresses
            .into_iter()
            .map(|address| {
                let until = failed.get_mut(&address).and_then(|until| {
                    if *until > now {
                        return Some(*until);
                    }
                    *until = now + RETRY_WINDOW;
                    None
                });
                (until, address)
            })
            .collect();
        sorted.sort_by_key(|(until, _)| *until);
        sorted.into_iter().map(|(_, address)| address).collect()
    }
}

#[async_trait]
impl Net for Dialer {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.net.listen(at).await
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        Ok(self.dial(to).await?.stream)
    }

    async fn dial(&self, to: &str) -> io::Result<DialedStream> {
        let addresses = self.allowed(self.addresses(to).await?)?;
        match addresses[..] {
            [one] => self.net.dial(&one.to_string()).await,
            _ => self.connect_to_any(addresses).await,
        }
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        self.net.datagrams(at).await
    }

    async fn packets(&self, at: SocketAddr) -> io::Result<std::net::UdpSocket> {
        self.net.packets(at).await
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        self.resolver.resolve(name).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    /// A network in which a name resolves to these addresses, each with a scripted behaviour. Records the attempts.
    struct Fake {
        addresses: Mutex<Vec<(&'static str, Behaviour)>>,
        tried: Mutex<Vec<String>>,
    }

    #[derive(Clone, Copy)]
    enum Behaviour {
        Accepts,
        Refuses,
        Hangs,
    }
    use Behaviour::{Accepts, Hangs, Refuses};

    #[async_trait]
    impl Net for Fake {
        async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
            unreachable!("the test does not listen")
        }

        async fn connect(&self, to: &str) -> io::Result<BoxStream> {
            self.tried.lock().unwrap().push(to.to_owned());
            let existing = self.addresses.lock().unwrap().clone();
            let (_, behaviour) = existing.iter().find(|(address, _)| *address == to).unwrap();
            match behaviour {
                Accepts => Ok(Box::new(tokio::io::duplex(1).0)),
                Refuses => Err(io::ErrorKind::ConnectionRefused.into()),
                Hangs => pending().await,
            }
        }

        async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
            unreachable!("the test sends no datagrams")
        }

        async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
            assert_eq!(name, "origin.test:80");
            let existing = self.addresses.lock().unwrap();
            Ok(existing.iter().map(|(a, _)| a.parse().unwrap()).collect())
        }
    }

    fn bench(addresses: &[(&'static str, Behaviour)]) -> (Arc<Fake>, Dialer) {
        let net = Arc::new(Fake {
            addresses: Mutex::new(addresses.to_vec()),
            tried: Mutex::default(),
        });
        (net.clone(), Dialer::new(net))
    }

    const A: &str = "192.0.2.1:80";
    const B: &str = "192.0.2.2:80";

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_delays_only_one_connection() {
        let (net, dial) = bench(&[(A, Hangs), (B, Accepts)]);
        let tried = || std::mem::take(&mut *net.tried.lock().unwrap());
        let begun = Instant::now();
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!(begun.elapsed(), ATTEMPT_DELAY);
        assert_eq!(tried(), [A, B]);
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!((begun.elapsed(), tried()), (ATTEMPT_DELAY, vec![B.into()]));
        // After the penalty expires, one connection retries the failed address, and the others still avoid it.
        tokio::time::advance(FAILURE_PENALTY).await;
        let one = dial.connect("origin.test:80");
        let other = dial.connect("origin.test:80");
        let (one, other) = tokio::join!(one, other);
        assert!(one.is_ok() && other.is_ok());
        assert_eq!(tried(), [A, B, B]);
        *net.addresses.lock().unwrap() = vec![(A, Accepts), (B, Hangs)];
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!(tried(), [B, A]);
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!(tried(), [A]);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_address_adds_no_delay_and_total_failure_is_reported() {
        let (_, dial) = bench(&[(A, Refuses), (B, Accepts)]);
        let begun = Instant::now();
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!(begun.elapsed(), Duration::ZERO);
        let (_, dial) = bench(&[(A, Refuses), (B, Refuses)]);
        let error = dial.connect("origin.test:80").await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_timeout_at_one_address_the_next_attempt_begins_with_the_other() {
        let (net, dial) = bench(&[(A, Hangs), (B, Hangs)]);
        let connecting = dial.connect("origin.test:80");
        let gave_up = tokio::time::timeout(Duration::from_secs(3), connecting).await;
        assert!(gave_up.is_err());
        *net.addresses.lock().unwrap() = vec![(A, Hangs), (B, Accepts)];
        dial.connect("origin.test:80").await.unwrap();
        *net.addresses.lock().unwrap() = vec![(A, Hangs), (B, Accepts)];
        net.tried.lock().unwrap().clear();
        dial.connect("origin.test:80").await.unwrap();
        assert_eq!(*net.tried.lock().unwrap(), [B]);
    }

    #[tokio::test]
    async fn a_name_that_resolves_to_a_private_address_is_refused() {
        let (net, dial) = bench(&[("10.0.0.1:80", Accepts), ("[::ffff:127.0.0.1]:80", Accepts)]);
        let restricted = dial.restricted_to(Some(PrivateOrigins::default()));
        let error = restricted.connect("origin.test:80").await.err().unwrap();
        assert_eq!(error.to_string(), "10.0.0.1 is a private address");
        // The name now resolves to a private address; an IP literal is checked too.
        let error = restricted.connect("10.0.0.1:80").await.err().unwrap();
        assert!(error.to_string().contains("private"), "{error}");
        assert!(net.tried.lock().unwrap().is_empty());
        let some = PrivateOrigins::In(vec!["10.0.0.0/8".parse().unwrap()]);
        let restricted = dial.restricted_to(Some(some));
        restricted.connect("origin.test:80").await.unwrap();
        assert_eq!(*net.tried.lock().unwrap(), ["10.0.0.1:80"]);
        dial.connect("origin.test:80").await.unwrap();
    }

    #[test]
    fn address_families_are_interleaved() {
        let parsed = |all: &[&str]| all.iter().map(|a| a.parse().unwrap()).collect::<Vec<_>>();
        let a = "[::1]:1";
        let b = "[::2]:1";
        let c = "1.1.1.1:1";
        let d = "2.2.2.2:1";
        assert_eq!(
            interleave_families(parsed(&[a, b, c, d])),
            parsed(&[a, c, b, d])
        );
        assert_eq!(interleave_families(parsed(&[c, a, b])), parsed(&[c, a, b]));
        assert_eq!(interleave_families(vec![]), vec![]);
    }
}
