//! DNS lookups for the doctor. A few names are resolved at a time, and a check of the cluster waits for them only
//! briefly: later results are used in the next check.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use cluster::{certificate::names::is_public, site::Site};
use runtime::net::Net;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

/// Maximum number of concurrent lookups. A hung lookup keeps its slot until the resolver gives up.
const LOOKUPS_MAX: usize = 16;
/// Maximum number of cached names.
const NAMES_MAX: usize = 20_000;
/// How long a check waits for lookups.
const LOOKUP_WAIT: Duration = Duration::from_secs(3);
/// How long a result is cached. A host with a problem is resolved again at each check, so that a fix is noticed.
const TTL: Duration = Duration::from_secs(600);

/// The addresses of a name; empty if it does not resolve.
type Addresses = BTreeSet<IpAddr>;

/// A caching resolver.
pub(crate) struct NameCache {
    net: Arc<dyn Net>,
    cached: HashMap<String, (Addresses, Instant)>,
    pending: HashSet<String>,
    lookups: JoinSet<(String, Addresses)>,
}

impl NameCache {
    /// Creates a resolver with an empty cache.
    pub(crate) fn new(net: Arc<dyn Net>) -> Self {
        Self {
            net,
            cached: HashMap::new(),
            pending: HashSet::new(),
            lookups: JoinSet::new(),
        }
    }

    /// Returns the addresses of those names that are cached or resolve quickly. Names for which `needs_refresh` returns
    /// true are resolved again.
    pub(crate) async fn find(
        &mut self,
        names: BTreeSet<String>,
        needs_refresh: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Addresses> {
        self.cached.retain(|name, _| names.contains(name));
        let is_due = |name: &&String| match self.cached.get(*name) {
            Some((_, at)) => at.elapsed() >= TTL || needs_refresh(name),
            None => true,
        };
        let due = names.iter().take(NAMES_MAX).filter(is_due);
        let mut due: VecDeque<String> = due.cloned().collect();
        let until = Instant::now() + LOOKUP_WAIT;
        loop {
            while self.lookups.len() < LOOKUPS_MAX
                && let Some(name) = due.pop_front()
            {
                if self.pending.insert(name.clone()) {
                    self.lookups.spawn(look_up(self.net.clone(), name));
                }
            }
            let Ok(Some(found)) = timeout_at(until, self.lookups.join_next()).await else {
                break;
            };
            let (name, addresses) = found.expect("a lookup neither panics nor is aborted");
            self.pending.remove(&name);
            if names.contains(&name) {
                self.cached.insert(name, (addresses, Instant::now()));
            }
        }
        let cached = self.cached.iter();
        let cached = cached.map(|(name, (addresses, _))| (name.clone(), addresses.clone()));
        cached.collect()
    }
}

runtime::debug_by_name!(NameCache);

async fn look_up(net: Arc<dyn Net>, name: String) -> (String, Addresses) {
    // The resolver needs a port, but it does not matter which.
    let found = net.resolve(&format!("{name}:0")).await.unwrap_or_default();
    let addresses = found.iter().map(|address| address.ip().to_canonical());
    (name, addresses.collect())
}

/// Returns the hosts of a site that are public DNS names.
pub(crate) fn public_hosts(site: &Site) -> impl Iterator<Item = &String> {
    site.hosts.iter().filter(|host| is_public(host))
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        io,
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
        let mut names = NameCache::new(resolver.clone());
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
        tokio::time::advance(TTL).await;
        names.find(wanted, |_| false).await;
        assert_eq!(resolver.0.load(Relaxed), 43 + 41);
        let rest = names.find(["host-1".to_owned()].into(), |_| false).await;
        assert_eq!(rest.len(), 1);
    }
}
