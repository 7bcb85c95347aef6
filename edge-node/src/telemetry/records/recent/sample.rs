//! One sampled request and its response, without credentials or values. Pure.

use std::net::IpAddr;

use cache::Source;
use metrics::RequestOutcome;
use serve::visitor::Scheme;
use site::{Site, privacy::Privacy};

use super::redact;
use crate::telemetry::records::{Draft, Record};

/// Maximum size of a method, and of the reason for a refusal.
const METHOD_BYTES_MAX: usize = 20;
const REASON_BYTES_MAX: usize = 200;
/// Maximum size of a host name.
const HOST_BYTES_MAX: usize = 255;

/// A sampled request. All its text is printable ASCII.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// When the response ended, in Unix milliseconds.
    pub at_ms: u64,
    pub site: Box<str>,
    /// The site's settings when the request was sampled.
    pub privacy: Privacy,
    pub address: Option<IpAddr>,
    pub method: Box<str>,
    pub scheme: Scheme,
    /// The host, with the port unless that is the scheme's.
    pub host: Box<str>,
    /// The path, and the names in the query.
    pub target: Box<str>,
    /// Whether the path is as it was sent.
    pub is_path_whole: bool,
    /// The request headers, as `name:value` lines. Most values are empty.
    pub headers: Box<str>,
    pub status: u16,
    /// The response headers that decide about caching, in the same form, before the site's rules changed them.
    pub response_headers: Box<str>,
    pub outcome: RequestOutcome,
    /// Whether the edge made the response itself, as an error or a redirect.
    pub is_generated: bool,
    /// The index of the access rule that refused the request.
    pub rule: Option<u8>,
    /// Why the edge made the response itself.
    pub reason: Box<str>,
    /// The time to the first byte, and to the last.
    pub wait_ms: u64,
    pub duration_ms: u64,
    pub bytes: u64,
}

impl Sample {
    /// Copies the parts of a request of `site` that may be kept.
    pub(crate) fn of(record: &Record<'_>, draft: &Draft, site: &Site) -> Self {
        let completion = &record.completion;
        let privacy = site.privacy;
        let (request, response) = draft.header_lines();
        let target = redact::target(record.target);
        let is_generated = completion.outcome == RequestOutcome::Error
            || completion.outcome == RequestOutcome::Pass && completion.source == Source::Memory;
        let rule = draft.refusing_rule;
        let reason = match rule.and_then(|index| site.access.get(usize::from(index))) {
            Some(rule) => rule.hidden().describe(),
            None if completion.detail == "challenge" => {
                "a challenge, because the origin is overloaded".to_owned()
            }
            None if is_generated => completion.detail.to_owned(),
            None => String::new(),
        };
        let mut host = redact::printable(record.host.as_bytes(), HOST_BYTES_MAX);
        host.extend(draft.port.map(|port| format!(":{port}")));
        Self {
            at_ms: completion.ended_ms,
            site: completion.site.into(),
            privacy,
            address: (record.visitor).and_then(|address| privacy.client_address.disclosed(address)),
            method: redact::printable(record.method.as_bytes(), METHOD_BYTES_MAX).into(),
            scheme: record.scheme,
            host: host.into(),
            is_path_whole: target.split('?').next() == record.target.split('?').next(),
            target: target.into(),
            headers: redact::request_headers(request, privacy).into(),
            status: completion.status,
            response_headers: redact::response_headers(response, privacy).into(),
            outcome: completion.outcome,
            is_generated,
            rule,
            reason: redact::printable(reason.as_bytes(), REASON_BYTES_MAX).into(),
            wait_ms: completion.first_byte_time.as_millis() as u64,
            duration_ms: completion.duration.as_millis() as u64,
            bytes: completion.bytes,
        }
    }

    /// Returns an upper bound for the memory of the request in an `Arc`. Allocators round up by a quarter at most.
    pub(super) fn memory_bytes(&self) -> usize {
        let texts = [
            &self.site,
            &self.method,
            &self.host,
            &self.target,
            &self.headers,
            &self.response_headers,
            &self.reason,
        ];
        let sizes = texts.into_iter().map(|text| text.len());
        let sizes = sizes.chain([size_of::<Self>()]);
        sizes.map(|bytes| bytes + bytes / 4 + 16).sum()
    }

    /// Checks whether the request has nothing that `privacy` hides.
    pub(crate) fn obeys(&self, privacy: Privacy) -> bool {
        let own = self.privacy;
        own.client_address as u8 >= privacy.client_address as u8
            && (privacy.user_agent || !own.user_agent)
            && (privacy.referer || !own.referer)
            && (privacy.cookies || !own.cookies)
    }

    pub(crate) fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, self.host, self.target)
    }

    pub(crate) fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    pub(crate) fn query(&self) -> Option<&str> {
        self.target.split_once('?').map(|(_, query)| query)
    }

    pub(crate) fn agent(&self) -> &str {
        let mut lines = self.headers.lines();
        let agent = lines.find_map(|line| line.strip_prefix("user-agent:"));
        agent.unwrap_or_default()
    }

    /// Checks whether the request has had a header with this lower-case name.
    pub(crate) fn has_header(&self, name: &str) -> bool {
        let mut names = self
            .headers
            .lines()
            .filter_map(|line| line.split(':').next());
        names.any(|own| own == name)
    }

    /// Checks whether the value of the request header with this lower-case name was kept.
    pub(crate) fn has_value_of(&self, name: &str) -> bool {
        redact::keeps_value(name, self.privacy)
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(&*self.method, "GET" | "HEAD")
    }

    /// Checks whether the response came from the origin, or from another edge.
    pub(crate) fn is_fetched(&self) -> bool {
        use RequestOutcome::{Miss, Pass, Revalidated};
        matches!(self.outcome, Miss | Pass | Revalidated) && !self.is_generated
    }
}

#[cfg(test)]
impl Sample {
    /// Returns a request for `a.test` that the origin has served with 200.
    pub(crate) fn example(
        method: &str,
        target: &str,
        request: &[(&str, &str)],
        response: &[(&str, &str)],
    ) -> Self {
        let lines = |headers: &[(&str, &str)]| {
            let lines = headers
                .iter()
                .map(|(name, value)| format!("{name}:{value}\n"));
            String::from_iter(lines).into_bytes()
        };
        let privacy = Privacy::default();
        Self {
            at_ms: 0,
            site: "www".into(),
            privacy,
            address: Some([192, 0, 2, 1].into()),
            method: method.into(),
            scheme: Scheme::Http,
            host: "a.test".into(),
            target: redact::target(target).into(),
            is_path_whole: true,
            headers: redact::request_headers(&lines(request), privacy).into(),
            status: 200,
            response_headers: redact::response_headers(&lines(response), privacy).into(),
            outcome: RequestOutcome::Pass,
            is_generated: false,
            rule: None,
            reason: "".into(),
            wait_ms: 50,
            duration_ms: 50,
            bytes: 0,
        }
    }
}
