//! Origins that refuse this edge, with 400, 403, 421 or 429. Such an edge counts as unable to reach the origin, so that
//! others take over as shields. If all edges are refused, the origin may not know the site's host name.
//!
//! Visitors can cause these statuses, and must not be able to move shields. So their responses only raise a suspicion,
//! and requests of the edge's own decide: shields move only if the origin refuses these here, and accepts them from
//! another edge.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, StatusCode, header, request::Parts};
use runtime::timer::TimeLimit;
use site::{Site, origin::Origin};
use tokio::time::{Instant, timeout};
use tracing::warn;
use wire::OriginProblem;

use super::{Origins, probe::site_host};
use crate::{locked, placement::origin_label};

/// The suspicion from which an origin is probed: five refusals.
const SUSPICION_MAX: u32 = 5 * REFUSAL_WEIGHT;
/// A refusal raises the suspicion by this much. Another response lowers it by one after a 429, because rate limits let
/// some requests pass, and otherwise ends it.
const REFUSAL_WEIGHT: u32 = 3;
/// The paths of a probe. A file host refuses `/` to everybody, and a private site may refuse everything else.
const PROBE_PATHS: [&str; 2] = ["/cdn-check", "/"];
/// Interval between the probes of an origin.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a probe.
const PROBE_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// How long a refused probe counts. A suspicion without further refusals ends after the same time.
const REFUSAL_TTL: Duration = Duration::from_secs(20);
/// Maximum number of sites tracked, and of concurrent probes.
const SITES_MAX: usize = 1_024;
const CONCURRENCY_MAX: usize = 64;

/// The sites whose origin has recently refused a request.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// Whether there is any such site. If not, this flag is all that a request reads.
    any: AtomicBool,
    by_site: Mutex<HashMap<String, Suspect>>,
}

#[derive(Debug)]
struct Suspect {
    origin: String,
    /// The `Host` of the last refused request.
    host: Option<HeaderValue>,
    status: StatusCode,
    suspicion: u32,
    /// Whether a refused request had no session or token that could have expired.
    has_guests: bool,
    last_refusal: Instant,
    next_probe: Instant,
    confirmed: Option<Confirmation>,
}

/// A series of refused probes.
#[derive(Debug)]
struct Confirmation {
    since: Instant,
    until: Instant,
    scope: Scope,
    /// The label of the site's latency in gossip.
    label: Option<String>,
}

/// The requests that an origin refuses.
#[derive(Debug, PartialEq, Eq)]
enum Scope {
    /// Those of this edge, but not of all edges.
    Edge,
    /// Those for this host, but not for all hosts of the site.
    Host(String),
    /// All for the site. It may accept another `Host`.
    Site { other_host: Option<String> },
}

impl Suspect {
    fn is_rate_limited(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Returns the refused `Host`, if `site` lists it. Visitors can make up others that match a wildcard.
    fn listed_host(&self, site: &Site) -> Option<String> {
        let host = self.host.as_ref()?.to_str().ok()?;
        let name = host.split(':').next()?;
        let is_listed = site
            .hosts
            .iter()
            .any(|listed| listed == name && !name.contains('*'));
        is_listed.then(|| name.to_owned())
    }

    /// Describes the refusals, if a probe has confirmed them.
    fn problem(&self, site: &str) -> Option<OriginProblem> {
        let confirmed = self.confirmed.as_ref()?;
        let status = self.status.as_u16();
        let is_general = !self.is_rate_limited() && matches!(confirmed.scope, Scope::Site { .. });
        // An origin may refuse everybody without a login.
        let is_forbidden = status == 403 && confirmed.scope == Scope::Site { other_host: None };
        let allow = |hosts: &str, setting: &str| {
            format!(
                "add {hosts} to those that the application allows, as with Django's ALLOWED_HOSTS, or set {setting}"
            )
        };
        let any_name = "`origin_host` to a name that it accepts";
        let hint = match &confirmed.scope {
            _ if self.is_rate_limited() => {
                "exempt the edges from the origin's rate limit, or make it count by X-Forwarded-For".to_owned()
            }
            Scope::Host(host) => allow(&format!("the host {host}"), any_name),
            Scope::Site { other_host: Some(host) } => {
                let setting = format!("`origin_host = \"{host}\"` if that shows the same site");
                allow("the site's hosts", &setting)
            }
            Scope::Site { .. } if !is_forbidden => allow("the site's hosts", any_name),
            Scope::Site { .. } | Scope::Edge => {
                "allow the edge's address at the origin, and check that the edge has the current `origin_header`".to_owned()
            }
        };
        (!is_general || self.has_guests).then(|| OriginProblem {
            site: site.to_owned(),
            origin: self.origin.clone(),
            what: format!("refuses requests with {status}"),
            detail: String::new(),
            hint,
            for_s: confirmed.since.elapsed().as_secs(),
            is_forbidden,
            may_be_personal: is_general,
        })
    }

    /// Returns the confirmation that the origin refuses this edge, but not all edges.
    fn specific(&self) -> Option<&Confirmation> {
        self.confirmed
            .as_ref()
            .filter(|confirmed| confirmed.scope == Scope::Edge)
    }
}

fn is_refusal(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 403 | 421 | 429)
}

fn is_accepted(status: StatusCode) -> bool {
    !is_refusal(status) && !status.is_server_error()
}

/// Checks whether `status` is how applications refuse an unknown `Host`, and not a visitor.
fn may_be_about_host(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 421)
}

impl Refusals {
    /// Records the status with which an origin has responded to a visitor's request.
    pub(super) fn record(&self, site: &str, origin: &str, request: &Parts, status: StatusCode) {
        if !is_refusal(status) && !self.any.load(Ordering::Relaxed) {
            return;
        }
        let mut by_site = locked(&self.by_site);
        let now = Instant::now();
        let is_guest = request.uri.query().is_none()
            && !request.headers.contains_key(header::COOKIE)
            && !request.headers.contains_key(header::AUTHORIZATION);
        let host = request.headers.get(header::HOST);
        let has_room = by_site.len() < SITES_MAX;
        match by_site.get_mut(site) {
            // A visitor's bad request does not end a rate limit.
            Some(suspect) if suspect.is_rate_limited() && status == StatusCode::BAD_REQUEST => {}
            Some(suspect) if is_refusal(status) => {
                suspect.suspicion = SUSPICION_MAX.min(suspect.suspicion + REFUSAL_WEIGHT);
                suspect.host = host.cloned();
                suspect.status = status;
                suspect.last_refusal = now;
                suspect.has_guests |= is_guest;
            }
            Some(suspect) if suspect.is_rate_limited() => {
                suspect.suspicion = suspect.suspicion.saturating_sub(1)
            }
            Some(suspect) if may_be_about_host(suspect.status) && suspect.host.as_ref() != host => {
            }
            Some(_) => drop(by_site.remove(site)),
            None if is_refusal(status) && has_room => {
                let suspect = Suspect {
                    origin: origin.to_owned(),
                    host: host.cloned(),
                    status,
                    suspicion: REFUSAL_WEIGHT,
                    has_guests: is_guest,
                    last_refusal: now,
                    next_probe: now,
                    confirmed: None,
                };
                by_site.insert(site.to_owned(), suspect);
                self.any.store(true, Ordering::Relaxed);
            }
            None => {}
        }
    }

    /// Forgets what has ended, and returns the origins to probe now, by site.
    fn due_probes(&self, now: Instant) -> HashMap<String, String> {
        let mut by_site = locked(&self.by_site);
        by_site.retain(|_, suspect| {
            suspect
                .confirmed
                .take_if(|confirmed| confirmed.until <= now);
            suspect.specific().is_some() || now - suspect.last_refusal < REFUSAL_TTL
        });
        self.any.store(!by_site.is_empty(), Ordering::Relaxed);
        let due = by_site.iter_mut().filter(|(_, suspect)| {
            let is_suspected = suspect.suspicion + REFUSAL_WEIGHT > SUSPICION_MAX;
            suspect.next_probe <= now && (is_suspected || suspect.confirmed.is_some())
        });
        let due = due.map(|(site, suspect)| {
            suspect.next_probe = now + PROBE_INTERVAL;
            (site.clone(), suspect.origin.clone())
        });
        due.collect()
    }

    fn record_probe(&self, site: &Site, status: StatusCode, scope: Scope, now: Instant) {
        let mut by_site = locked(&self.by_site);
        let Some(suspect) = by_site.get_mut(&site.name) else {
            return;
        };
        if !is_refusal(status) {
            if !suspect.is_rate_limited() {
                by_site.remove(&site.name);
            }
            return;
        }
        suspect.status = status;
        if scope == Scope::Edge && suspect.specific().is_none() {
            warn!(site = site.name, origin = suspect.origin, %status, "origin refuses this edge; other edges take over");
        }
        suspect.confirmed = Some(Confirmation {
            since: (suspect.confirmed.as_ref()).map_or(now, |earlier| earlier.since),
            until: now + REFUSAL_TTL,
            scope: if suspect.specific().is_some() {
                Scope::Edge
            } else {
                scope
            },
            label: origin_label(site).map(Into::into),
        });
    }

    /// Returns the labels of the origins that refuse this edge.
    pub(super) fn labels(&self) -> Vec<String> {
        let by_site = locked(&self.by_site);
        let labels = by_site
            .values()
            .filter_map(|suspect| suspect.specific()?.label.clone());
        labels.collect()
    }

    /// Describes the origins that refuse this edge.
    pub(super) fn problems(&self) -> Vec<OriginProblem> {
        let by_site = locked(&self.by_site);
        by_site
            .iter()
            .filter_map(|(site, suspect)| suspect.problem(site))
            .collect()
    }
}

/// The other edges, which repeat a probe that the origin has refused.
#[async_trait]
pub trait OtherEdges: Sync {
    /// Checks whether the site's origin at `index` accepts one of a few other edges. Each call chooses them again.
    async fn is_any_accepted(&self, site: &Site, index: usize, limit: Duration) -> bool;
}

impl Origins {
    /// Probes those origins of `sites` that are suspected of refusing this edge.
    pub async fn probe_refusals(
        &self,
        sites: impl Iterator<Item = &Site>,
        peers: &impl OtherEdges,
    ) {
        let due = self.refusals.due_probes(Instant::now());
        if due.is_empty() {
            return;
        }
        let due = Vec::from_iter(sites.filter_map(|site| Some((site, due.get(&site.name)?))));
        let probes =
            stream::iter(due).for_each_concurrent(CONCURRENCY_MAX, |(site, url)| async move {
                self.probe_refusal(site, url, peers).await;
            });
        probes.await;
    }

    async fn probe_refusal(&self, site: &Site, url: &str, peers: &impl OtherEdges) -> Option<()> {
        // A bucket refuses unsigned requests in any case.
        let index = site
            .origins
            .iter()
            .position(|origin| origin.url == url && origin.s3.is_none())?;
        let origin = &site.origins[index];
        let (is_specific, refused_host) = {
            let by_site = locked(&self.refusals.by_site);
            let suspect = by_site.get(&site.name)?;
            (suspect.specific().is_some(), suspect.listed_host(site))
        };
        let mut status = self
            .probe_status(site, origin, &site_host(site, origin))
            .await?;
        let mut scope = Scope::Site { other_host: None };
        if !is_refusal(status) {
            if let Some(host) = refused_host {
                let for_host = self.probe_status(site, origin, &host).await?;
                if may_be_about_host(for_host) {
                    status = for_host;
                    scope = Scope::Host(host);
                }
            }
        } else if !may_be_about_host(status)
            && (is_specific || (peers.is_any_accepted(site, index, 2 * PROBE_TIMEOUT.get())).await)
        {
            scope = Scope::Edge;
        } else if status != StatusCode::TOO_MANY_REQUESTS {
            let other_host = self.accepted_host(site, origin).await;
            scope = Scope::Site { other_host };
        }
        self.refusals
            .record_probe(site, status, scope, Instant::now());
        Some(())
    }

    /// Returns one of the names that applications allow by default, if `origin` does not refuse it.
    async fn accepted_host(&self, site: &Site, origin: &Origin) -> Option<String> {
        let (own, port) = origin.address()?;
        for host in [format!("{own}:{port}"), format!("localhost:{port}")] {
            let requesting = self.request_path(site, origin, host.clone(), "/");
            let status = timeout(PROBE_TIMEOUT.get(), requesting)
                .await
                .ok()?
                .ok()?
                .status();
            if is_accepted(status) {
                return Some(host);
            }
        }
        None
    }

    /// Checks whether an origin accepts this edge's own requests.
    pub async fn accepts(&self, site: &Site, origin: &Origin) -> bool {
        let status = self
            .probe_status(site, origin, &site_host(site, origin))
            .await;
        status.is_some_and(is_accepted)
    }

    /// Returns the status of a probe, which is a refusal only if the origin refuses all of its paths.
    async fn probe_status(&self, site: &Site, origin: &Origin, host: &str) -> Option<StatusCode> {
        let mut status = None;
        for path in PROBE_PATHS {
            if status.is_none_or(is_refusal) {
                let response = timeout(
                    PROBE_TIMEOUT.get(),
                    self.request_path(site, origin, host.to_owned(), path),
                )
                .await;
                status = Some(response.ok()?.ok()?.status());
            }
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_series_of_refusals_causes_a_probe_and_only_that_decides() {
        let site = Site::new("www", &["a.test"], &["http://o"]);
        let (request, ()) = http::Request::new(()).into_parts();
        for (statuses, is_probed, probe, is_refused) in [
            ("403 403 403 403", false, 0, false),
            ("403 403 403 200 403 403", false, 0, false),
            ("403 403 403 403 403", true, 404, false),
            ("403 403 403 403 403", true, 403, true),
            (
                "429 200 429 200 429 200 429 200 429 200 429",
                true,
                429,
                true,
            ),
            (
                "429 200 200 200 429 200 200 200 429 200 200 200 429 429",
                false,
                0,
                false,
            ),
        ] {
            let refusals = Refusals::default();
            for status in statuses.split(' ') {
                refusals.record("www", "http://o", &request, status.parse().unwrap());
            }
            let now = Instant::now();
            assert_eq!(
                !refusals.due_probes(now).is_empty(),
                is_probed,
                "{statuses}"
            );
            assert!(refusals.problems().is_empty(), "{statuses}");
            if is_probed {
                let status = StatusCode::from_u16(probe).unwrap();
                refusals.record_probe(&site, status, Scope::Site { other_host: None }, now);
                assert!(refusals.labels().is_empty(), "all edges are refused");
                refusals.record_probe(&site, status, Scope::Edge, now);
            }
            assert_eq!(
                refusals.labels().len(),
                usize::from(is_refused),
                "{statuses}"
            );
            refusals.due_probes(now + REFUSAL_TTL);
            assert!(refusals.problems().is_empty(), "{statuses}");
        }
    }
}
