//! The trace of a response: when the response ends, it updates the counters and emits one record and one log event.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use cache::{Source, entry::growing::PeerShare};
use fetch::{BytesBySource, SiteRequest};
use http::StatusCode;
use metrics::{Metrics, RequestOutcome, SiteMetrics};
use runtime::clock::millis;
use serve::connection::{country::Country, protocol::ProtocolVersions};
use tokio::{sync::oneshot, time::Instant};
use tracing::debug;

use crate::telemetry::records::{Completion, Draft, Records};

/// The accounting data of a response. Dropping it counts and records the request.
pub(crate) struct Trace {
    /// The request's accounting data; `None` while this response may still be replaced by another.
    account: Option<Account>,
    /// The in-flight guard; `None` for tunnels, which do not count as in flight.
    guard: Option<InFlightGuard>,
    /// Method and target, for the log.
    pub request_line: String,
    /// The visitor's address, for the log.
    pub visitor: Option<IpAddr>,
    /// How the request was served.
    pub outcome: RequestOutcome,
    /// The source of the bytes that are not counted in `from_disk`.
    pub source: Source,
    /// The `detail` in `Cache-Status`.
    pub detail: String,
    /// The index of the access rule that has refused the request.
    pub refusing_rule: Option<u8>,
    /// Body bytes read from disk; some of them may not have been sent.
    pub from_disk: Arc<AtomicU64>,
    /// The peers' share of a cached body that is still growing.
    pub peer_share: Option<PeerShare>,
    /// Byte counts per upstream source, for a body assembled from several sources. `source` is then the source of its
    /// first bytes.
    pub fetched: Option<Arc<BytesBySource>>,
    /// The channel that receives this trace after the response is sent, if the connection continues as a tunnel.
    pub tunnel: Option<oneshot::Sender<Box<Self>>>,
    /// Time until the response headers were ready.
    waited: Duration,
    /// The response status.
    pub status: StatusCode,
    /// Bytes of body sent.
    pub sent: u64,
    /// Whether the body was cut short.
    pub is_truncated: bool,
    /// Whether the source of a successful response failed before its declared length.
    pub is_broken: bool,
}

impl Trace {
    /// Creates the trace of a response that has not started yet.
    pub(crate) fn new(outcome: RequestOutcome, source: Source, status: StatusCode) -> Self {
        Self {
            account: None,
            guard: None,
            request_line: String::new(),
            visitor: None,
            outcome,
            source,
            detail: String::new(),
            refusing_rule: None,
            from_disk: Arc::default(),
            peer_share: None,
            fetched: None,
            tunnel: None,
            waited: Duration::ZERO,
            status,
            sent: 0,
            is_truncated: false,
            is_broken: false,
        }
    }

    /// Creates the trace for a response to `request`.
    pub(crate) fn of(
        request: &SiteRequest,
        outcome: RequestOutcome,
        source: Source,
        status: StatusCode,
    ) -> Self {
        let mut trace = Self::new(outcome, source, status);
        // The request line and the visitor's address are only needed if requests are logged.
        if is_logged() {
            trace.request_line = format!("{} {}", request.head.method, request.head.uri);
            trace.visitor = request.client.visitor.known_address();
        }
        trace
    }

    /// Creates the trace of a request whose client left before there was a response.
    pub(super) fn aborted(account: Account) -> Self {
        // Use status 499, which nginx also logs when the client closes the connection.
        let status = StatusCode::from_u16(499).expect("499 is a valid status code");
        let mut trace = Self::new(RequestOutcome::Aborted, Source::Memory, status);
        trace.waited = account.started.elapsed();
        trace.is_truncated = true;
        trace.account = Some(account);
        trace
    }

    /// Attaches the request's accounting data to the trace, once the response headers are ready.
    pub(super) fn begin(&mut self, account: Account, guard: InFlightGuard) {
        self.waited = account.started.elapsed();
        account.metrics.observe_duration(self.outcome, self.waited);
        self.account = Some(account);
        self.guard = Some(guard);
    }

    /// Stops counting the request as in flight.
    pub(crate) fn end_in_flight(&mut self) {
        self.guard = None;
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let Some(account) = self.account.take() else {
            return;
        };
        let from_disk = self.from_disk.load(Ordering::Relaxed).min(self.sent);
        if from_disk > 0 && from_disk == self.sent {
            self.source = Source::Disk;
        }
        account.metrics.sent(self.sent);
        let site = account.site();
        site.bytes(Source::Disk, from_disk);
        let mut others = self.sent - from_disk;
        let mut count = |source, bytes: u64| {
            let bytes = bytes.min(others);
            site.bytes(source, bytes);
            others -= bytes;
        };
        if let Some(share) = &self.peer_share {
            count(Source::Peer, share.of(self.sent - from_disk));
        }
        if let Some(fetched) = &self.fetched {
            for source in Source::ALL {
                count(source, fetched.of(source));
            }
            count(Source::Memory, u64::MAX);
        }
        count(self.source, u64::MAX);
        if self.is_broken {
            site.count_broken();
        }
        account.count(&site, self.status, self.outcome, self.waited);
        let took = account.started.elapsed();
        if let Some(draft) = &account.draft {
            let ending = Completion {
                ended_ms: account.records.now_ms(),
                duration: took,
                first_byte_time: self.waited,
                site: &site.name,
                status: self.status.as_u16(),
                bytes: self.sent,
                is_truncated: self.is_truncated,
                is_broken: self.is_broken,
                outcome: self.outcome,
                source: self.source,
                detail: &self.detail,
                country: account.country.as_ref().map(|country| &*country.code),
            };
            account.records.write(draft, &ending);
        }
        if self.outcome != RequestOutcome::Aborted {
            debug!(
                target: "access",
                site = %site.name,
                what = self.request_line,
                visitor = self.visitor.map(tracing::field::display),
                status = self.status.as_u16(),
                outcome = self.outcome.label(),
                source = self.source.label(),
                bytes = self.sent,
                ms = millis(took),
                "request"
            );
        }
    }
}

/// The accounting data of a request, as known when its headers have arrived.
pub(crate) struct Account {
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
    /// The destination of the request's access record.
    pub records: Records,
    /// Metrics of the site; `None` if there is no site.
    pub site: Option<Arc<SiteMetrics>>,
    /// The protocol that the visitor uses.
    pub protocol: ProtocolVersions,
    /// The visitor's country, if it is known.
    pub country: Option<Arc<Country>>,
    /// When the request headers arrived.
    pub started: Instant,
    /// The request's unfinished access record; `None` if nothing consumes access records.
    pub draft: Option<Box<Draft>>,
}

impl Account {
    /// Counts the request and its response, whose headers were ready after `waited`.
    pub(super) fn count(
        &self,
        site: &SiteMetrics,
        status: StatusCode,
        outcome: RequestOutcome,
        waited: Duration,
    ) {
        site.request(outcome, status, waited);
        let country = self.country.as_deref();
        self.metrics.count_response(status, self.protocol, country);
    }

    /// Returns the metrics of the request's site, or those for requests without a site.
    pub(super) fn site(&self) -> Arc<SiteMetrics> {
        let site = self.site.clone();
        site.unwrap_or_else(|| self.metrics.site(""))
    }
}

/// A guard that counts a request as in flight until it is dropped.
pub(super) struct InFlightGuard(pub(super) Arc<Metrics>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight().dec();
    }
}

/// Checks whether individual requests are logged; if not, a [`Trace`] needs no log text.
fn is_logged() -> bool {
    tracing::enabled!(target: "access", tracing::Level::DEBUG)
        || tracing::enabled!(tracing::Level::DEBUG)
}
