//! Tracks sites whose origin is failing, and counts and logs the stale objects served instead. While no connection to
//! the origin succeeds, visitors do not wait for its timeout again. A slow response says nothing about other URLs.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use runtime::{
    request_error::{Kind, ServeError},
    sync::locked,
};
use site::origin::Origin;
use tokio::time::Instant;
use tracing::{info, warn};
use upstream::{http_client::Fault, origin::OriginError};

/// Maximum number of concurrent fetches from an unreachable origin. Beyond it, stale objects are served without a
/// fetch.
const ATTEMPTS_MAX: usize = 4;
/// A successful origin response ends an outage only if no stale object has been served for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// How long an origin counts as unreachable after a failed connection, unless it responds.
const UNREACHABLE_PERIOD: Duration = Duration::from_secs(10);

/// The outages of all sites. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Outages(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// Number of sites with an origin outage. It is usually zero, and then no request takes the lock.
    count: AtomicUsize,
    /// The outages by site name.
    sites: Mutex<HashMap<String, Outage>>,
}

#[derive(Default)]
struct Outage {
    /// The failure of the last origin request, if it got no connection.
    last_error: Option<ConnectFailure>,
    /// Number of running fetches from the unreachable origin.
    attempts: usize,
    /// When a stale object was last served.
    stale_served_at: Option<Instant>,
}

struct ConnectFailure {
    error: ServeError,
    /// The origins of the request's path. Other paths may have others.
    origins: Vec<Origin>,
    at: Instant,
}

/// A guard that counts one running fetch from an unreachable origin.
pub(crate) struct AttemptGuard {
    outages: Outages,
    site: String,
}

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        if let Some(outage) = self.outages.sites().get_mut(&self.site) {
            outage.attempts = outage.attempts.saturating_sub(1);
        }
    }
}

impl Outages {
    /// Records a failed request to these `origins`. Only a connection failure marks them as unreachable.
    pub(crate) fn failed(&self, site: &str, origins: &[Origin], error: &ServeError) {
        let is_unreachable = match error.kind {
            Kind::Unreachable | Kind::NoConnector => true,
            Kind::Timeout => error
                .cause::<OriginError>()
                .is_some_and(|cause| cause.kind == Fault::ConnectTimeout),
            _ => false,
        };
        if is_unreachable {
            let failure = ConnectFailure {
                error: error.clone(),
                origins: origins.to_vec(),
                at: Instant::now(),
            };
            self.change(site, |outage| outage.last_error = Some(failure));
        }
    }

    /// Records an origin response, even an error. Returns whether it ends an outage that was logged.
    fn record_response(&self, site: &str, is_error: bool, now: Instant) -> bool {
        if self.0.count.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let mut sites = self.sites();
        let Some(outage) = sites.get_mut(site) else {
            return false;
        };
        outage.last_error = None;
        let is_quiet = |served| now.saturating_duration_since(served) >= QUIET_PERIOD;
        let was_logged = outage.stale_served_at.is_some();
        let ends = !is_error && outage.stale_served_at.is_none_or(is_quiet);
        if ends {
            sites.remove(site);
            self.0.count.store(sites.len(), Ordering::Relaxed);
        }
        ends && was_logged
    }

    /// Records an origin response, even an error, and logs the end of an outage.
    pub(crate) fn responded(&self, site: &str, is_error: bool) {
        if self.record_response(site, is_error, Instant::now()) {
            info!(site, "origin recovered; no longer serving stale objects");
        }
    }

    /// Records that a stale object is served because the origin failed, and logs `why` the first time.
    pub(crate) fn served_stale(&self, site: &str, why: &str) {
        if self.record_stale(site, Instant::now()) {
            warn!(site, why, "origin is failing; serving stale objects");
        }
    }

    /// Records that a stale object was served. Returns whether it is the first of this outage.
    fn record_stale(&self, site: &str, now: Instant) -> bool {
        self.change(site, |outage| outage.stale_served_at.replace(now).is_none())
    }

    /// Returns the last error if these `origins` are unreachable, and whether to try them anyway.
    pub(crate) fn unreachable(&self, site: &str, origins: &[Origin]) -> Option<(ServeError, bool)> {
        if self.0.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let sites = self.sites();
        let outage = sites.get(site)?;
        let failure = outage.last_error.as_ref()?;
        (failure.origins == origins && failure.at.elapsed() < UNREACHABLE_PERIOD)
            .then(|| (failure.error.clone(), outage.attempts < ATTEMPTS_MAX))
    }

    /// Counts a fetch from an unreachable origin until the returned guard is dropped.
    pub(crate) fn begin_attempt(&self, site: &str, origins: &[Origin]) -> Option<AttemptGuard> {
        self.unreachable(site, origins)?;
        self.change(site, |outage| outage.attempts += 1);
        Some(AttemptGuard {
            outages: self.clone(),
            site: site.to_owned(),
        })
    }

    fn change<T>(&self, site: &str, change: impl FnOnce(&mut Outage) -> T) -> T {
        let mut sites = self.sites();
        let changed = match sites.get_mut(site) {
            Some(outage) => change(outage),
            None => change(sites.entry(site.to_owned()).or_default()),
        };
        self.0.count.store(sites.len(), Ordering::Relaxed);
        changed
    }

    fn sites(&self) -> MutexGuard<'_, HashMap<String, Outage>> {
        locked(&self.0.sites)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(kind: Kind) -> ServeError {
        ServeError::new(kind, "down")
    }

    fn timeout(kind: Fault) -> ServeError {
        let cause = OriginError {
            kind,
            origin: "http://origin".to_owned(),
            detail: "3 s".to_owned(),
        };
        ServeError::caused_by(Kind::Timeout, cause)
    }

    #[tokio::test(start_paused = true)]
    async fn outage_is_logged_once_and_ends_after_a_quiet_period() {
        let outages = Outages::default();
        let now = Instant::now;
        assert!(!outages.record_response("a", false, now()));
        assert!(outages.record_stale("a", now()) && !outages.record_stale("a", now()));
        // The origin serves some pages while others fail, so one success does not end the outage.
        assert!(!outages.record_response("a", false, now()));
        assert!(!outages.record_stale("a", now()));
        tokio::time::advance(QUIET_PERIOD).await;
        assert!(!outages.record_response("a", true, now()));
        assert!(!outages.record_response("b", false, now()));
        assert!(outages.record_response("a", false, now()));
        assert!(!outages.record_response("a", false, now()));
        assert!(outages.record_stale("a", now()));
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_limited_until_the_origin_responds() {
        let outages = Outages::default();
        outages.failed("a", &[], &error(Kind::BadResponse));
        outages.failed("a", &[], &timeout(Fault::HeadTimeout));
        assert!(
            outages.unreachable("a", &[]).is_none() && outages.begin_attempt("a", &[]).is_none()
        );
        outages.failed("a", &[], &timeout(Fault::ConnectTimeout));
        let other = site::Site::new("a", &[], &["http://other"]);
        assert!(outages.unreachable(&other.name, &other.origins).is_none());
        assert!(
            outages.unreachable("a", &[]).unwrap().1 && outages.unreachable("b", &[]).is_none()
        );
        let tries: Vec<_> = (0..ATTEMPTS_MAX)
            .map(|_| outages.begin_attempt("a", &[]))
            .collect();
        assert!(!outages.unreachable("a", &[]).unwrap().1);
        drop(tries);
        assert!(outages.unreachable("a", &[]).unwrap().1);
        // An error page counts as a response, because it causes no long wait.
        outages.record_response("a", true, Instant::now());
        assert!(outages.unreachable("a", &[]).is_none());
    }
}
