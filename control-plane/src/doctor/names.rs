//! DNS lookups for the doctor. A few names are resolved at a time, and a check of the cluster waits for them only
//! briefly: later results are used in the next check.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use certificate::names::is_public;
use runtime::net::Net;
use steering::dns::client::Rtype;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::nodes::dns::Dns;

/// Maximum number of concurrent lookups. A hung lookup keeps its slot until the resolver gives up.
const LOOKUPS_MAX: usize = 16;
/// Maximum number of cached names.
const NAMES_MAX: usize = 20_000;
/// How long a check waits for lookups.
const LOOKUP_WAIT: Duration = Duration::from_secs(2);
/// How long a result is cached: longer with many names, which limits the rate of lookups. Hosts are also resolved again
/// before they are visited.
const TTL_PER_NAME: Duration = Duration::from_millis(500);
const TTL_MIN: Duration = Duration::from_secs(50);
const TTL_MAX: Duration = Duration::from_secs(600);

/// The addresses of a name; empty if it has none, although the resolver works.
type Addresses = BTreeSet<IpAddr>;

/// A caching resolver.
pub(crate) struct NameCache {
    net: Arc<dyn Net>,
    dns: Dns,
    /// The results; `None` for a name of which nothing is known.
    cached: HashMap<String, (Option<Addresses>, Instant)>,
    pending: HashSet<String>,
    lookups: JoinSet<(String, Option<Addresses>)>,
}

impl NameCache {
    /// Creates a resolver with an empty cache.
    pub(crate) fn new(net: Arc<dyn Net>, dns: Dns) -> Self {
        Self {
            net,
            dns,
            cached: HashMap::new(),
            pending: HashSet::new(),
            lookups: JoinSet::new(),
        }
    }

    /// Returns the addresses of those names that are cached or resolve quickly. Names for which `needs_refresh` returns
    /// true are resolved again, before all others.
    pub(crate) async fn find(
        &mut self,
        names: BTreeSet<String>,
        needs_refresh: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Addresses> {
        self.cached.retain(|name, _| names.contains(name));
        let ttl = (TTL_PER_NAME * names.len() as u32).clamp(TTL_MIN, TTL_MAX);
        let is_due = |name: &&String| match self.cached.get(*name) {
            Some((_, at)) => at.elapsed() >= ttl || needs_refresh(name),
            None => true,
        };
        let due = names.iter().take(NAMES_MAX).filter(is_due);
        let mut due: VecDeque<String> = due.cloned().collect();
        due.make_contiguous()
            .sort_by_cached_key(|name| !needs_refresh(name));
        let until = Instant::now() + LOOKUP_WAIT;
        loop {
            while self.lookups.len() < LOOKUPS_MAX
                && let Some(name) = due.pop_front()
            {
                if self.pending.insert(name.clone()) {
                    let lookup = look_up(self.net.clone(), self.dns.clone(), name.clone());
                    self.lookups.spawn(async move { (name, lookup.await) });
                }
            }
            let Ok(Some(found)) = timeout_at(until, self.lookups.join_next()).await else {
                break;
            };
            let (name, addresses) = found.expect("a lookup neither panics nor is aborted");
            self.pending.remove(&name);
            if names.contains(&name) {
                // A name that once resolved has lost its records, or its name servers.
                let was_known = matches!(self.cached.get(&name), Some((Some(_), _)));
                let addresses = addresses.or_else(|| was_known.then(Addresses::new));
                self.cached.insert(name, (addresses, Instant::now()));
            }
        }
        let cached = self.cached.iter();
        let cached =
            cached.filter_map(|(name, (addresses, _))| Some((name.clone(), addresses.clone()?)));
        cached.collect()
    }
}

runtime::debug_by_name!(NameCache);

/// Resolves a name. Returns `None` if the resolver fails, or if the name is made up, as in a trial.
async fn look_up(net: Arc<dyn Net>, dns: Dns, name: String) -> Option<Addresses> {
    let found = if dns.has_own_resolver {
        dns.resolver.addresses(&name).await
    } else {
        system_addresses(&*net, &name).await
    };
    match found {
        Ok(addresses) if !addresses.is_empty() => Some(addresses),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(Addresses::new()),
        // The C library's error does not say whether the name or the resolver is at fault.
        _ => {
            let zone = dns.resolver.lookup(domain(&name), Rtype::SOA).await.ok()?;
            let exists = is_public(&name) || !zone.is_empty();
            (exists && !is_example(&name)).then(Addresses::new)
        }
    }
}

async fn system_addresses(net: &dyn Net, name: &str) -> io::Result<Addresses> {
    // The resolver needs a port, but it does not matter which.
    let found = net.resolve(&format!("{name}:0")).await?;
    Ok(found.iter().map(|at| at.ip().to_canonical()).collect())
}

/// Returns the last two labels of a name.
fn domain(name: &str) -> &str {
    let dot = name.rmatch_indices('.').nth(1);
    dot.map_or(name, |(at, _)| &name[at + 1..])
}

/// Checks whether a name is reserved for examples (RFC 2606 §3).
pub(super) fn is_example(name: &str) -> bool {
    matches!(domain(name), "example.com" | "example.net" | "example.org")
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        net::SocketAddr,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use async_trait::async_trait;
    use runtime::net::{BoxStream, Datagrams, Listener};

    use super::*;

    /// A resolver that resolves every name except `none`, and hangs on `slow`.
    #[derive(Default)]
    struct Resolver(AtomicUsize);

    #[async_trait]
    impl Net for Resolver {
        async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn connect(&self, _: &str) -> io::Result<BoxStream> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
            self.0.fetch_add(1, Relaxed);
            match name {
                "none:0" => Err(io::ErrorKind::NotFound.into()),
                "slow:0" => pending().await,
                _ => Ok(vec![([192, 0, 2, 1], 0).into()]),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_are_cached_and_repeated_when_in_doubt() {
        let resolver = Arc::new(Resolver::default());
        let mut names = NameCache::new(resolver.clone(), Dns::new(None, &[]));
        let wanted: BTreeSet<String> = (0..40)
            .map(|n| format!("host-{n}"))
            .chain(["none".to_owned(), "slow".to_owned()])
            .collect();
        let found = names.find(wanted.clone(), |_| false).await;
        assert_eq!(found.len(), 41, "all names but the slow one");
        let here: Addresses = ["192.0.2.1".parse().unwrap()].into();
        assert_eq!(found["host-7"], here);
        assert!(found["none"].is_empty());
        assert_eq!(resolver.0.load(Relaxed), 42);
        names.find(wanted.clone(), |name| name == "none").await;
        assert_eq!(
            resolver.0.load(Relaxed),
            43,
            "only the doubtful name is looked up again"
        );
        tokio::time::advance(TTL_MIN).await;
        names.find(wanted, |_| false).await;
        assert_eq!(resolver.0.load(Relaxed), 43 + 41);
        let rest = names.find(["host-1".to_owned()].into(), |_| false).await;
        assert_eq!(rest.len(), 1);
    }
}
