//! Failures of origins and access services, as requests see them. Each failure is logged once when it begins and once
//! when it ends; operators can query the current ones.
//!
//! A single request can cause a timeout or an invalid response. Control planes hear of those only if their [`Spread`] is
//! wide, or a probe fails too.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http::{StatusCode, request::Parts};
use runtime::label;
use tokio::time::Instant;
use tracing::{info, warn};
use wire::{OriginProblem, Spread, UrlTag, VisitorTag};

use super::OriginError;
use crate::{http_client::Fault, locked};

/// Maximum number of origins tracked, because removed sites leave entries behind. At the limit, the least recently
/// updated entry is dropped.
const ORIGINS_MAX: usize = 4_096;
/// Maximum number of log lines about one origin per `LOG_WINDOW`.
const LOG_LINES_MAX: u32 = 4;
/// The window of the log rate limit.
const LOG_WINDOW: Duration = Duration::from_secs(60);

/// How long a failure that another node reported is shown.
const REMOTE_FAILURE_TTL: Duration = Duration::from_secs(60);
/// How long a failure is reported to control planes after it last occurred. The origin may get no further requests, and
/// it is then unknown whether it still fails.
const REPORT_TTL: Duration = Duration::from_secs(600);

/// The visitor and the URL of a request to an origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestTags(VisitorTag, UrlTag);

impl RequestTags {
    pub(super) fn of(request: &Parts) -> Self {
        let forwarded = request.headers.get("x-forwarded-for");
        let address =
            forwarded.and_then(|list| list.to_str().ok()?.split(',').next()?.parse().ok());
        Self(
            VisitorTag::of_request(address, &request.headers),
            UrlTag::of(request.uri.path()),
        )
    }
}

/// A failure of an origin.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    fault: Fault,
    detail: String,
    since: Instant,
    /// The time when the failure last occurred.
    last_seen: Instant,
}

/// The failure state of one origin of a site.
#[derive(Debug)]
struct FailureState {
    failure: Option<Failure>,
    /// Whether `failure` is known not to depend on the request.
    is_confirmed: bool,
    /// When the last request got a 5xx, a TLS error or a fault that it may have caused, unless a request has succeeded since.
    suspected_at: Option<Instant>,
    /// The requests with such faults. Its times count from `created`.
    spread: Spread,
    created: Instant,
    /// The failure that the log reports as current, if there is one.
    logged: Option<Fault>,
    /// The number of log lines about the origin since `since`.
    count: u32,
    since: Instant,
}

/// A state change to log.
#[derive(Debug, PartialEq, Eq)]
enum StateChange {
    Failing,
    Recovered,
}

impl FailureState {
    fn new(now: Instant) -> Self {
        Self {
            failure: None,
            is_confirmed: false,
            suspected_at: None,
            spread: Spread::default(),
            created: now,
            logged: None,
            count: 0,
            since: now,
        }
    }

    /// Records the result of a request, and returns what the log should report.
    fn record(&mut self, failed: Option<(Fault, &str)>, now: Instant) -> Option<StateChange> {
        // Requests cannot tell that the origin speaks only HTTP/2, so they do not replace a probe's finding.
        let known = self.failure.as_ref().map(|failure| failure.fault);
        let failed = failed.map(|(fault, detail)| match known {
            Some(Fault::OnlyHttp2) if fault.may_be_http2() => (Fault::OnlyHttp2, detail),
            _ => (fault, detail),
        });
        let fault = failed.map(|(fault, _)| fault);
        match (failed, &mut self.failure) {
            (None, _) => {
                self.failure = None;
                self.is_confirmed = false;
                self.suspected_at = None;
            }
            (Some((fault, _)), Some(existing)) if existing.fault == fault => {
                existing.last_seen = now
            }
            (Some((fault, detail)), _) => {
                self.failure = Some(Failure {
                    fault,
                    detail: detail.to_owned(),
                    since: now,
                    last_seen: now,
                });
            }
        }
        if now.duration_since(self.since) >= LOG_WINDOW {
            self.since = now;
            self.count = 0;
        }
        if self.logged == fault || self.count >= LOG_LINES_MAX {
            return None;
        }
        self.count += 1;
        self.logged = fault;
        Some(match fault {
            Some(_) => StateChange::Failing,
            None => StateChange::Recovered,
        })
    }

    /// Checks whether the entry can be dropped.
    fn is_expired(&self, now: Instant) -> bool {
        self.failure.is_none()
            && self.logged.is_none()
            && self.suspected_at.is_none()
            && now.duration_since(self.since) >= LOG_WINDOW
    }
}

label! {
    /// The role of a server for a site.
    #[derive(Default)]
    pub(super) enum Role {
        #[default]
        Origin = "origin",
        /// The service of an access rule.
        Service = "access service",
    }
}

impl Role {
    /// Describes a fault of a server in this role, and how to fix it.
    pub(super) fn describe(self, fault: Fault, detail: &str) -> String {
        format!("it {fault} ({detail}): {}", self.hint(fault))
    }

    fn hint(self, fault: Fault) -> String {
        // The words and keys of a site that an access rule has others for.
        const RENAMED: [(&str, &str); 4] = [
            ("`origins`", "`service`"),
            ("the origin", "the service"),
            ("first_byte_timeout", "timeout"),
            ("connect_timeout", "timeout"),
        ];
        let renamed = RENAMED.iter().filter(|_| self == Self::Service);
        renamed.fold(fault.hint().to_owned(), |hint, (from, to)| {
            hint.replace(from, to)
        })
    }
}

/// The failures of all servers in one role.
#[derive(Debug, Default)]
pub(super) struct Failures {
    role: Role,
    /// Whether there are any failures. If not, this flag is all that a request reads.
    any: AtomicBool,
    /// The failure state of each origin, by site name and origin URL.
    states: Mutex<HashMap<(String, String), FailureState>>,
    /// By site, the last failure reported by a node that fetched on behalf of this one.
    remote: Mutex<HashMap<String, (String, OriginError, Instant)>>,
}

impl Failures {
    pub(super) fn of(role: Role) -> Self {
        Self {
            role,
            ..Self::default()
        }
    }

    /// Records that an origin failed, whatever the request.
    pub(super) fn record_failure(&self, site: &str, origin: &str, fault: Fault, detail: &str) {
        self.record_fault(site, origin, fault, detail, None);
    }

    /// Records a fault, and the visitor's `request` that met it.
    pub(super) fn record_fault(
        &self,
        site: &str,
        origin: &str,
        fault: Fault,
        detail: &str,
        request: Option<RequestTags>,
    ) {
        if fault == Fault::RequestBody {
            return;
        }
        // A bucket names the setting or the permission that is wrong.
        let cause = request.filter(|_| !fault.is_connect() && fault != Fault::Bucket);
        self.change(site, origin, |state, now| {
            if let Some(RequestTags(visitor, url)) = cause {
                state
                    .spread
                    .record(visitor, url, (now - state.created).as_millis() as u64);
                state.suspected_at = Some(now);
            } else {
                state.is_confirmed = true;
            }
            // After a repair, requests go through a relay again, so only a probe can clear the failure here.
            if request.is_some() && fault.is_tls() {
                state.suspected_at = Some(now);
            }
            if state.record(Some((fault, detail)), now).is_some() {
                let role = self.role;
                let mend = self.role.hint(fault);
                warn!(site, origin, why = %fault, detail, mend, "{role} is failing");
            }
        });
    }

    /// Records the status of an origin's response to a visitor.
    pub(super) fn record_status(&self, site: &str, origin: &str, status: StatusCode) {
        let still_fails = match self.fault(site, origin) {
            Some(Fault::ServerError) => status.is_server_error(),
            fault => fault == Some(Fault::BodyTimeout),
        };
        if !still_fails {
            self.record_response(site, origin);
        }
        if status.is_server_error() {
            self.change(site, origin, |state, now| state.suspected_at = Some(now));
        }
    }

    /// Records that a body has arrived whole. Unlike headers, that shows that bodies no longer stall.
    pub(super) fn record_complete_body(&self, site: &str, origin: &str) {
        if self.fault(site, origin) == Some(Fault::BodyTimeout) {
            self.record_response(site, origin);
        }
    }

    /// Checks whether a probe must show if an origin fails for everybody.
    pub(super) fn is_suspect(&self, site: &str, origin: &str) -> bool {
        let states = locked(&self.states);
        let state = states.get(&(site.to_owned(), origin.to_owned()));
        state
            .and_then(|state| state.suspected_at)
            .is_some_and(|at| at.elapsed() < REPORT_TTL)
    }

    /// Records that a suspected origin has served a probe. `/explain` still shows the fault of a single request.
    pub(super) fn record_probe_success(&self, site: &str, origin: &str) {
        let was_confirmed = self.change(site, origin, |state, _| {
            state.suspected_at = None;
            state.is_confirmed
        });
        if was_confirmed {
            self.record_response(site, origin);
        }
    }

    fn change<T>(
        &self,
        site: &str,
        origin: &str,
        change: impl FnOnce(&mut FailureState, Instant) -> T,
    ) -> T {
        self.any.store(true, Ordering::Release);
        let now = Instant::now();
        let mut existing = locked(&self.states);
        let name = (site.to_owned(), origin.to_owned());
        if existing.len() >= ORIGINS_MAX && !existing.contains_key(&name) {
            existing.retain(|_, existing| !existing.is_expired(now));
            let oldest = existing.iter().min_by_key(|(_, existing)| existing.since);
            let oldest = oldest.map(|(name, _)| name.clone());
            if let Some(oldest) = oldest.filter(|_| existing.len() >= ORIGINS_MAX) {
                existing.remove(&oldest);
            }
        }
        let existing = existing
            .entry(name)
            .or_insert_with(|| FailureState::new(now));
        change(existing, now)
    }

    /// Records that an origin responded.
    pub(super) fn record_response(&self, site: &str, origin: &str) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        let now = Instant::now();
        let mut existing = locked(&self.states);
        let name = (site.to_owned(), origin.to_owned());
        if let Some(one) = existing.get_mut(&name) {
            if one.record(None, now).is_some() {
                info!(site, origin, "{} is responding again", self.role);
            }
            if one.is_expired(now) {
                existing.remove(&name);
            }
        }
        if existing.is_empty() {
            self.any.store(false, Ordering::Release);
        }
    }

    /// Returns the fault of the last attempt to use an origin, if it failed.
    pub(super) fn fault(&self, site: &str, origin: &str) -> Option<Fault> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let existing = locked(&self.states);
        let existing = existing.get(&(site.to_owned(), origin.to_owned()))?;
        Some(existing.failure.as_ref()?.fault)
    }

    /// Records that an origin accepts connections, which clears only connection failures.
    pub(super) fn record_connect(&self, site: &str, origin: &str) {
        if self.fault(site, origin).is_some_and(Fault::is_unreachable) {
            self.record_response(site, origin);
        }
    }

    /// Records an origin failure that another node reported while fetching for this one.
    pub(super) fn record_remote(&self, site: &str, detail: &str, cause: &OriginError) {
        let now = Instant::now();
        let mut remote = locked(&self.remote);
        if remote.len() >= ORIGINS_MAX {
            remote.retain(|_, (.., at)| now.duration_since(*at) < REMOTE_FAILURE_TTL);
        }
        if remote.len() < ORIGINS_MAX || remote.contains_key(site) {
            remote.insert(site.to_owned(), (detail.to_owned(), cause.clone(), now));
        }
    }

    /// Returns the failure of this origin that another node recently reported, if any.
    pub(super) fn describe_remote(&self, site: &str, origin: &str) -> Option<String> {
        let remote = locked(&self.remote);
        let (detail, cause, at) = remote.get(site)?;
        let seconds = at.elapsed().as_secs();
        if at.elapsed() >= REMOTE_FAILURE_TTL || cause.origin != origin {
            return None;
        }
        let hint = cause.kind.hint();
        Some(format!("{seconds} s ago, {detail}: {hint}"))
    }

    /// Describes an origin's current failure, and how to fix it.
    pub(super) fn describe(&self, site: &str, origin: &str) -> Option<String> {
        let existing = locked(&self.states);
        let existing = existing.get(&(site.to_owned(), origin.to_owned()))?;
        let failure = existing.failure.as_ref()?;
        let description = self.role.describe(failure.fault, &failure.detail);
        let seconds = failure.since.elapsed().as_secs();
        Some(format!("for {seconds} s {description}"))
    }

    /// Returns the failures that requests have seen recently.
    pub(super) fn recent(&self) -> Vec<OriginProblem> {
        let existing = locked(&self.states);
        let existing = existing.iter().filter_map(|((site, origin), existing)| {
            let failure = existing.failure.as_ref()?;
            let is_recent = failure.last_seen.elapsed() < REPORT_TTL;
            let is_general = existing.is_confirmed || existing.spread.is_wide();
            (is_recent && is_general).then(|| OriginProblem {
                site: site.clone(),
                origin: origin.clone(),
                what: failure.fault.to_string(),
                detail: failure.detail.clone(),
                hint: self.role.hint(failure.fault),
                for_s: failure.since.elapsed().as_secs(),
                is_forbidden: false,
                may_be_personal: false,
            })
        });
        existing.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_for_a_service_name_the_keys_of_its_rule() {
        for (fault, words) in [
            (Fault::Refused, "the port in `service`"),
            (Fault::ConnectTimeout, "the service, or raise `timeout`"),
            (
                Fault::HeadTimeout,
                "the service is slow, or raise `timeout`",
            ),
        ] {
            let hint = Role::Service.hint(fault);
            assert!(hint.contains(words), "{hint}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_logged_once_per_change_with_a_rate_limit() {
        use Fault::{ConnectTimeout, Refused};
        let now = Instant::now();
        let mut existing = FailureState::new(now);
        for (fault, change) in [
            (Some(Refused), Some(StateChange::Failing)),
            (Some(Refused), None),
            (Some(ConnectTimeout), Some(StateChange::Failing)),
            (None, Some(StateChange::Recovered)),
            (None, None),
            (Some(Refused), Some(StateChange::Failing)),
            // The log rate limit (`LOG_LINES_MAX`) is reached, so further state changes are not logged.
            (None, None),
            (Some(ConnectTimeout), None),
            (None, None),
        ] {
            let failed = fault.map(|fault| (fault, "why"));
            assert_eq!(existing.record(failed, now), change, "{fault:?}");
        }
        let later = now + LOG_WINDOW;
        assert!(
            !existing.is_expired(later),
            "a logged failure does not expire"
        );
        assert_eq!(existing.record(None, later), Some(StateChange::Recovered));
        assert!(existing.is_expired(later + LOG_WINDOW));
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_failure_makes_room_for_a_new_one() {
        let failures = Failures::default();
        let fails = |site: &str| failures.record_failure(site, "https://o", Fault::Refused, "why");
        let is_known = |site: &str| failures.describe(site, "https://o").is_some();
        fails("removed");
        tokio::time::advance(Duration::from_secs(1)).await;
        (1..ORIGINS_MAX).for_each(|number| fails(&format!("site-{number}")));
        assert!(is_known("removed"));
        fails("new");
        assert!(is_known("new") && is_known("site-1") && !is_known("removed"));
        fails("site-1");
        assert_eq!(failures.states.lock().unwrap().len(), ORIGINS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_reported_with_its_cause_and_fix() {
        let failures = Failures::default();
        failures.record_response("www", "https://o");
        failures.record_failure(
            "www",
            "https://o",
            Fault::CertificateExpired,
            "until yesterday",
        );
        tokio::time::advance(Duration::from_secs(7)).await;
        let reported = failures.describe("www", "https://o").unwrap();
        assert_eq!(
            reported,
            "for 7 s it has an expired certificate (until yesterday): renew the certificate at the origin"
        );
        assert_eq!(failures.describe("other", "https://o"), None);
        let lately = failures.recent();
        assert_eq!((lately.len(), lately[0].for_s), (1, 7));
        assert_eq!(lately[0].what, "has an expired certificate");
        tokio::time::advance(REPORT_TTL / 2).await;
        failures.record_failure(
            "www",
            "https://o",
            Fault::CertificateExpired,
            "until yesterday",
        );
        tokio::time::advance(REPORT_TTL / 2).await;
        assert_eq!(failures.recent().len(), 1, "the failure occurred again");
        tokio::time::advance(REPORT_TTL / 2).await;
        assert_eq!(failures.recent(), [], "no request since then");
        failures.record_response("www", "https://o");
        assert_eq!(failures.describe("www", "https://o"), None);
        let error = OriginError {
            kind: Fault::Refused,
            origin: "https://o".to_owned(),
            detail: "os error 111".to_owned(),
        };
        let message = "shield edge-2: origin https://o refuses connections: os error 111";
        failures.record_remote("www", message, &error);
        let reported = failures.describe_remote("www", "https://o").unwrap();
        assert!(
            reported.ends_with(&format!("{message}: {}", Fault::Refused.hint())),
            "{reported}"
        );
        assert_eq!(failures.describe_remote("www", "https://other"), None);
        tokio::time::advance(REMOTE_FAILURE_TTL).await;
        assert_eq!(failures.describe_remote("www", "https://o"), None);
    }

    #[test]
    fn stalled_bodies_are_reported_until_one_is_complete() {
        let failures = Failures::default();
        failures.record_failure("www", "http://o", Fault::BodyTimeout, "why");
        failures.record_status("www", "http://o", StatusCode::OK);
        assert_eq!(failures.recent().len(), 1);
        failures.record_complete_body("www", "http://o");
        assert_eq!(failures.recent(), []);
    }

    #[test]
    fn a_fault_that_a_request_can_cause_is_reported_only_with_a_wide_spread() {
        for (fault, visitors, urls, count) in [
            (Fault::HeadTimeout, 1, 6, 0),
            (Fault::ClosedEarly, 6, 1, 0),
            (Fault::ClosedEarly, 2, 3, 1),
            (Fault::Refused, 1, 1, 1),
        ] {
            let failures = Failures::default();
            for n in 0..6 {
                let tags = RequestTags(
                    VisitorTag(n % visitors),
                    UrlTag::of(&format!("/{}", n % urls)),
                );
                failures.record_status("www", "http://o", StatusCode::OK);
                failures.record_fault("www", "http://o", fault, "why", Some(tags));
            }
            assert_eq!(
                failures.recent().len(),
                count,
                "{fault:?} {visitors} {urls}"
            );
        }
    }

    #[test]
    fn a_tls_failure_is_probed_until_it_is_repaired() {
        let failures = Failures::default();
        let request = RequestTags(VisitorTag(1), UrlTag::of("/"));
        failures.record_fault("www", "https://o", Fault::UnknownCa, "why", Some(request));
        assert_eq!(failures.recent().len(), 1);
        assert!(failures.is_suspect("www", "https://o"));
        failures.record_probe_success("www", "https://o");
        assert_eq!(failures.recent(), []);
        assert!(!failures.is_suspect("www", "https://o"));
    }
}
