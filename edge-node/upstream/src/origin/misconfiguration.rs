//! Setup mistakes that show in valid responses of an origin: a redirect loop, 421 for the wrong SNI name, and a download
//! that is left to a web server. The log, `/explain` and `doctor` report the cause and the fix.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Response, StatusCode, Uri, header, request::Parts};
use runtime::{label, request_error::ERROR_TYPE};
use site::{
    Site, normal_host,
    origin::{Origin, WEB_SERVER_RECIPE},
};
use tokio::time::Instant;
use tracing::warn;
use wire::OriginProblem;

use crate::locked;

/// Maximum number of origins with a recorded misconfiguration.
const ORIGINS_MAX: usize = 1_024;
/// How long an origin's misconfiguration is reported after the last response that showed it.
const REPORT_TTL: Duration = Duration::from_secs(600);
/// Minimum time between two log lines about one origin.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of characters of a path in a report.
const PATH_CHARS_MAX: usize = 200;

/// The headers with which an application tells nginx or Apache to send a file as the body.
const INTERNAL_REDIRECTS: [HeaderName; 2] = [
    HeaderName::from_static("x-accel-redirect"),
    HeaderName::from_static("x-sendfile"),
];

/// A request to an origin, and the headers of its response.
pub(super) struct Exchange<'a> {
    pub(super) site: &'a Site,
    pub(super) origin: &'a Origin,
    pub(super) request: &'a Parts,
    pub(super) status: StatusCode,
    pub(super) response: &'a HeaderMap,
}

label! {
    enum Mistake {
        /// An `http://` origin redirects an HTTPS visitor to the requested URL.
        RedirectLoop = "redirects HTTPS visitors to HTTPS in an endless loop",
        /// An `https://` origin responds with 421 to a `Host` that differs from the SNI name.
        SniMismatch = "responds with 421 because SNI and Host differ",
        /// The response has one of the [`INTERNAL_REDIRECTS`].
        InternalRedirect = "sends X-Accel-Redirect or X-Sendfile instead of a file",
    }
}

/// The misconfigurations of all origins. Unlike a failure, a misconfiguration may affect only some hosts or paths, so
/// other responses clear only a temporary redirect.
#[derive(Debug, Default)]
pub(super) struct Misconfigurations {
    /// Whether any origin misconfiguration is recorded. If not, this flag is all that a request reads.
    any: AtomicBool,
    /// The misconfiguration reports, by site name and origin URL.
    reports: Mutex<HashMap<(String, String), Report>>,
}

#[derive(Debug)]
struct Report {
    mistake: Mistake,
    /// The [scope](Exchange::scope) of the last request that showed the misconfiguration; `None` if a request with that
    /// scope has succeeded since.
    scope: Option<String>,
    /// Whether the response was a temporary redirect, which may concern only one visitor or URL.
    is_temporary: bool,
    detail: String,
    fix: String,
    /// When the misconfiguration was last logged.
    since: Instant,
    seen_at: Instant,
}

impl Misconfigurations {
    /// Records an origin misconfiguration that `exchange` shows, or that it no longer shows.
    pub(super) fn observe(&self, exchange: &Exchange<'_>) {
        let mistake = exchange.mistake();
        if mistake.is_none() && !self.any.load(Ordering::Acquire) {
            return;
        }
        let site = &exchange.site.name;
        let origin = &exchange.origin.url;
        let name = (site.clone(), origin.clone());
        let now = Instant::now();
        let mut reports = locked(&self.reports);
        reports.retain(|_, report| now.duration_since(report.seen_at) < REPORT_TTL);
        let has_room = reports.len() < ORIGINS_MAX;
        match (mistake, reports.get_mut(&name)) {
            (None, Some(report))
                if report.scope == Some(exchange.scope(report.mistake))
                    || report.is_temporary && exchange.status.is_success() =>
            {
                report.scope = None;
            }
            (Some(mistake), Some(report))
                if report.scope.is_some() || now.duration_since(report.since) < LOG_INTERVAL =>
            {
                *report = exchange.report(mistake, report.since, now);
            }
            (Some(mistake), existing) if has_room || existing.is_some() => {
                let report = exchange.report(mistake, now, now);
                let why = mistake.label();
                let detail = &report.detail;
                let hint = &report.fix;
                warn!(
                    site,
                    origin,
                    why,
                    detail,
                    mend = hint,
                    "origin is misconfigured"
                );
                reports.insert(name, report);
            }
            _ => {}
        }
        self.any.store(!reports.is_empty(), Ordering::Release);
    }

    /// Returns the current misconfiguration of an origin.
    pub(super) fn of(&self, site: &str, origin: &str) -> Option<OriginProblem> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let name = (site.to_owned(), origin.to_owned());
        locked(&self.reports).get(&name)?.to_failure(&name)
    }

    /// Returns the current misconfigurations of all origins.
    pub(super) fn all(&self) -> Vec<OriginProblem> {
        let reports = locked(&self.reports);
        let troubles = reports
            .iter()
            .filter_map(|(name, report)| report.to_failure(name));
        troubles.collect()
    }
}

fn internal_redirect_fix() -> String {
    format!(
        "put a web server such as nginx between the edges and the application, as in {WEB_SERVER_RECIPE}"
    )
}

/// Returns the response that replaces an [internal redirect](Exchange::is_internal_redirect).
pub(super) fn internal_redirect_error() -> Response<Bytes> {
    let what = Mistake::InternalRedirect.label();
    let text = format!("The origin {what}: {}.\n", internal_redirect_fix());
    let response = Response::builder()
        .status(StatusCode::BAD_GATEWAY)
        .header(header::CONTENT_TYPE, ERROR_TYPE)
        .header(header::CONTENT_LENGTH, text.len())
        .header(header::CACHE_CONTROL, "no-store");
    response.body(text.into()).expect("the headers are valid")
}

impl Report {
    fn to_failure(&self, (site, origin): &(String, String)) -> Option<OriginProblem> {
        let is_current = self.scope.is_some() && self.seen_at.elapsed() < REPORT_TTL;
        is_current.then(|| OriginProblem {
            is_forbidden: false,
            may_be_personal: self.is_temporary,
            site: site.clone(),
            origin: origin.clone(),
            what: self.mistake.label().to_owned(),
            detail: self.detail.clone(),
            hint: self.fix.clone(),
            for_s: self.since.elapsed().as_secs(),
        })
    }
}

impl Exchange<'_> {
    fn mistake(&self) -> Option<Mistake> {
        if self.is_internal_redirect() {
            Some(Mistake::InternalRedirect)
        } else if self.origin.url.starts_with("https:") {
            self.is_sni_mismatch().then_some(Mistake::SniMismatch)
        } else {
            self.is_redirect_loop().then_some(Mistake::RedirectLoop)
        }
    }

    /// Checks whether the response stands for a file that a web server should send.
    pub(super) fn is_internal_redirect(&self) -> bool {
        INTERNAL_REDIRECTS
            .iter()
            .any(|name| self.response.contains_key(name))
    }

    fn is_sni_mismatch(&self) -> bool {
        self.status == StatusCode::MISDIRECTED_REQUEST && self.sni() != normal_host(self.host())
    }

    fn is_redirect_loop(&self) -> bool {
        // A form, or a page that sets a cookie, may redirect to itself once.
        let is_safe = matches!(self.request.method, Method::GET | Method::HEAD);
        let repeats = match self.status.as_u16() {
            308 => true,
            301 => is_safe,
            302 | 303 | 307 => is_safe && !self.response.contains_key(header::SET_COOKIE),
            _ => false,
        };
        if !repeats || self.header("x-forwarded-proto") != "https" {
            return false;
        }
        let location = self.response.get(header::LOCATION);
        let Some(Ok(to)) = location.map(|value| Uri::try_from(value.as_bytes())) else {
            return false;
        };
        // Servers often omit the visitor's port from the redirect's `Location`.
        let is_target = |host: &str| {
            to.authority().is_some_and(|to| {
                to.as_str().eq_ignore_ascii_case(host)
                    || to.port_u16().is_none_or(|port| port == 443)
                        && normal_host(to.host()) == normal_host(host)
            })
        };
        to.scheme_str() == Some("https")
            && (to.path(), to.query()) == (self.request.uri.path(), self.request.uri.query())
            && (is_target(self.host()) || is_target(self.header("x-forwarded-host")))
    }

    /// Returns the part of the request that `mistake` depends on. It leaves out the query, which may hold secrets.
    fn scope(&self, mistake: Mistake) -> String {
        let host = self.header("x-forwarded-host");
        match mistake {
            Mistake::SniMismatch => host.to_owned(),
            Mistake::RedirectLoop | Mistake::InternalRedirect => {
                let scheme = self.header("x-forwarded-proto");
                let path = self.request.uri.path();
                format!("{scheme}://{host}{path:.PATH_CHARS_MAX$}")
            }
        }
    }

    fn report(&self, mistake: Mistake, since: Instant, seen_at: Instant) -> Report {
        let scope = self.scope(mistake);
        let host = normal_host(self.host());
        let (detail, fix) = match mistake {
            Mistake::RedirectLoop => (
                format!("the request for {scope} reaches the origin over plain HTTP"),
                format!(
                    "use https:// in `origins`, with `sni = \"{host}\"`, or make the origin trust `X-Forwarded-Proto`"
                ),
            ),
            Mistake::InternalRedirect => (
                format!("visitors get a 502 for {scope}"),
                internal_redirect_fix(),
            ),
            Mistake::SniMismatch => (
                format!(
                    "the TLS connection is for {}, the request for {host}",
                    self.sni()
                ),
                format!(
                    "set `sni = \"{host}\"` for the origin, or set `origin_host` to the name in its certificate"
                ),
            ),
        };
        Report {
            mistake,
            scope: Some(scope),
            is_temporary: matches!(self.status.as_u16(), 302 | 303 | 307),
            detail,
            fix,
            since,
            seen_at,
        }
    }

    /// Returns the `Host` that the origin received.
    fn host(&self) -> &str {
        self.site
            .origin_host_header(self.origin, self.header("x-forwarded-host"))
    }

    /// Returns the name for which the TLS connection was opened.
    fn sni(&self) -> String {
        let in_url = || Some(self.origin.address()?.0);
        self.origin.sni.clone().or_else(in_url).unwrap_or_default()
    }

    fn header(&self, name: &str) -> &str {
        let value = self.request.headers.get(name);
        value
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    /// Passes a request, as `METHOD URL`, and its response, as `STATUS LOCATION [COOKIE]`, to `then`.
    fn exchange<T>(
        site: &Site,
        request: &str,
        response: &str,
        then: impl Fn(&Exchange<'_>) -> T,
    ) -> T {
        let (method, url) = request.split_once(' ').unwrap();
        let url: Uri = url.parse().unwrap();
        let request = Request::builder()
            .method(method)
            .uri(url.path_and_query().unwrap().as_str())
            .header("x-forwarded-proto", url.scheme_str().unwrap())
            .header("x-forwarded-host", url.authority().unwrap().as_str());
        let mut words = response.split(' ');
        let status = words.next().unwrap().parse().unwrap();
        let values = words.map(|value| value.parse().unwrap());
        then(&Exchange {
            site,
            origin: &site.origins[0],
            request: &request.body(()).unwrap().into_parts().0,
            status,
            response: &[header::LOCATION, header::SET_COOKIE]
                .into_iter()
                .zip(values)
                .collect(),
        })
    }

    #[test]
    fn only_a_redirect_that_repeats_is_a_loop() {
        let mut site = Site::new("www", &["a.test"], &["http://192.0.2.1"]);
        site.origin_host = Some("app.test".to_owned());
        for (request, response, is_loop) in [
            ("GET https://a.test/p?q", "301 https://a.test/p?q", true),
            ("GET https://a.test/", "302 https://A.test:443", true),
            ("GET https://a.test:8443/p", "301 https://a.test/p", true),
            ("GET https://a.test/p", "301 https://app.test/p", true),
            ("POST https://a.test/p", "308 https://a.test/p", true),
            ("GET http://a.test/p", "301 https://a.test/p", false),
            ("GET https://a.test/p", "301 https://a.test/p/", false),
            ("GET https://a.test/p?q", "301 https://a.test/p", false),
            ("GET https://a.test/p", "301 https://b.test/p", false),
            ("GET https://a.test/p", "301 https://a.test:8443/p", false),
            ("GET https://a.test/p", "302 https://a.test/p seen=1", false),
            ("POST https://a.test/p", "303 https://a.test/p", false),
            ("GET https://a.test/p", "421", false),
        ] {
            let found = exchange(&site, request, response, |exchange| exchange.mistake());
            assert_eq!(
                found,
                is_loop.then_some(Mistake::RedirectLoop),
                "{request} {response}"
            );
        }
    }

    #[test]
    fn another_working_page_clears_only_a_temporary_loop() {
        let site = Site::new("www", &["a.test"], &["http://192.0.2.1"]);
        for (response, count) in [("301 https://a.test/p", 1), ("302 https://a.test/p", 0)] {
            let existing = Misconfigurations::default();
            exchange(&site, "GET https://a.test/p", response, |one| {
                existing.observe(one)
            });
            exchange(&site, "GET https://a.test/", "200", |one| {
                existing.observe(one)
            });
            assert_eq!(existing.all().len(), count, "{response}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_mistake_is_reported_until_it_is_fixed_or_expires() {
        let site = Site::new("www", &["*"], &["https://a.test"]);
        let existing = Misconfigurations::default();
        let reported = |request, response| {
            exchange(&site, request, response, |exchange| {
                existing.observe(exchange)
            });
            existing.all().pop().map(|trouble| trouble.hint)
        };
        assert_eq!(
            reported("GET http://a.test/", "421"),
            None,
            "the host matches the SNI name"
        );
        let fix = reported("GET http://b.test/", "421").unwrap();
        assert!(fix.starts_with("set `sni = \"b.test\"`"), "{fix}");
        assert!(
            reported("GET http://a.test/", "200").is_some(),
            "a 200 for another host clears nothing"
        );
        assert_eq!(reported("GET http://b.test/p", "200"), None);
        assert!(reported("GET http://b.test/", "421").is_some());
        tokio::time::advance(REPORT_TTL).await;
        assert_eq!(existing.of("www", "https://a.test"), None);
    }
}
