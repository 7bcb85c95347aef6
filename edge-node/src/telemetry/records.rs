//! Request records: one per visitor request, created when its response has ended. The access [`log`] reads all of them,
//! and the [`summary`], the search for [`regressions`] and the list of [`recent`] requests a sample.
//!
//! A record starts as a [`Draft`], which holds the request's details until the response has ended. If neither reader is
//! enabled, a request costs two relaxed atomic loads.
//!
//! Imports go one way: from the readers to [`draft`].

mod draft;
pub(crate) mod log;
pub(crate) mod recent;
mod regressions;
pub(crate) mod summary;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use cache::Source;
use membership::node::NodeId;
use metrics::{Metrics, RequestOutcome};
use rule_engine::Sites;
use runtime::{clock::Clock, forwarded::HeaderSource, task::spawn_blocking};
use serve::{connection::protocol::Protocol, visitor::Scheme};
use tokio::time::timeout;

pub(crate) use self::draft::{Draft, Head};
use self::{
    log::{AccessLog, AccessLogConfig},
    recent::Sample,
    summary::Samples,
};

/// Timeout for flushing the access log when the process exits.
const FLUSH_MAX: Duration = Duration::from_secs(2);

/// A visitor's request and its response.
pub(crate) struct Record<'a> {
    /// The visitor's address, as far as the site's privacy settings allow.
    pub visitor: Option<IpAddr>,
    /// The scheme that the visitor used, to this node or to a proxy in front of it.
    pub scheme: Scheme,
    /// The HTTP version.
    pub protocol: Protocol,
    /// The TLS version, if this node terminates TLS.
    pub tls: Option<&'static str>,
    /// The host without port; as sent if there is no site.
    pub host: &'a str,
    /// The method; empty if the request could not be parsed.
    pub method: &'a str,
    /// Path and query.
    pub target: &'a str,
    /// `Referer`.
    pub referer: &'a [u8],
    /// `User-Agent`.
    pub agent: &'a [u8],
    /// The request ID, if the access log needs it.
    pub id: &'a str,
    /// The response, its timing and its site.
    pub completion: Completion<'a>,
}

/// The parts of a record that are known only once the response has ended.
#[derive(Clone, Copy)]
pub(crate) struct Completion<'a> {
    /// The time at which the response ended, in Unix milliseconds.
    pub ended_ms: u64,
    /// Time from the request headers to the end of the response.
    pub duration: Duration,
    /// Time until the response headers were ready.
    pub first_byte_time: Duration,
    /// The site's name; empty if there is none.
    pub site: &'a str,
    /// The status.
    pub status: u16,
    /// Bytes of the body that were sent.
    pub bytes: u64,
    /// Whether the response ended early.
    pub is_truncated: bool,
    /// Whether it did so because its source failed.
    pub is_broken: bool,
    /// The outcome of the request.
    pub outcome: RequestOutcome,
    /// The source of the response's bytes.
    pub source: Source,
    /// The `detail` in `Cache-Status`.
    pub detail: &'a str,
    /// ISO code of the visitor's country, if it is known.
    pub country: Option<&'a str>,
}

/// The parts of the node that records need.
#[derive(Clone)]
pub(crate) struct RecordsParts {
    /// This node's ID.
    pub me: NodeId,
    /// The sites, which set the share of their requests that is logged.
    pub sites: Arc<ArcSwap<Sites>>,
    /// Metrics, for counting log lines.
    pub metrics: Arc<Metrics>,
    /// The wall clock.
    pub clock: Clock,
}

/// The consumers of request records: the access log and the sampler for traffic summaries. A cloneable handle.
#[derive(Clone)]
pub(crate) struct Records(Arc<Readers>);

struct Readers {
    parts: RecordsParts,
    /// The data that the readers need, as a bit set of [`RECORDS`], [`IDENTITIES`], [`FIELDS`] and [`MESSAGES`]; 0 if
    /// there is no reader.
    wanted: AtomicU8,
    log: ArcSwapOption<AccessLog>,
    samples: Samples,
}

/// Flag: records are needed.
const RECORDS: u8 = 1;
/// Flag: request IDs and traces are needed.
const IDENTITIES: u8 = 2;
/// Flag: headers other than `Referer` and `User-Agent` are needed.
const FIELDS: u8 = 4;
/// Flag: the size of the request, and the response headers, are needed.
const MESSAGES: u8 = 8;

impl Records {
    /// Creates a handle without any reader.
    pub(crate) fn new(parts: RecordsParts) -> Self {
        Self(Arc::new(Readers {
            parts,
            wanted: AtomicU8::new(0),
            log: ArcSwapOption::empty(),
            samples: Samples::default(),
        }))
    }

    /// Checks whether this request needs a record. Call it once per request.
    pub(crate) fn wants(&self) -> bool {
        self.wanted() != 0 || self.0.samples.draw()
    }

    /// Decides whether a request that needs a record is sampled.
    fn is_sampled(&self) -> bool {
        match self.wanted() {
            // Without an access log, the record exists only because it was sampled.
            0 => self.0.samples.is_enabled(),
            _ => self.0.samples.draw(),
        }
    }

    /// Returns the sample for summaries.
    pub(crate) fn samples(&self) -> &Samples {
        &self.0.samples
    }

    fn wanted(&self) -> u8 {
        self.0.wanted.load(Ordering::Relaxed)
    }

    /// Returns the current time in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.0.parts.clock.unix_ms()
    }

    /// Starts the record of a request.
    pub(crate) fn draft(&self, head: &Head<'_, impl HeaderSource>) -> Draft {
        let mut draft = Draft::default();
        draft.fill(self, head);
        draft
    }

    /// Completes the record from `draft` and passes it to all readers.
    pub(crate) fn write(&self, draft: &Draft, completion: &Completion<'_>) {
        let record = draft.record(completion);
        if let Some(log) = &*self.0.log.load() {
            log.write(&record, draft);
        }
        if draft.is_sampled {
            let samples = &self.0.samples;
            if let Some(site) = self.0.parts.sites.load().compiled_site(completion.site) {
                samples.keep(Sample::of(&record, draft, &site.config));
            }
            samples.note(&record);
        }
    }

    /// Opens an access log.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be written. The message says how to fix that.
    pub(crate) async fn open(
        &self,
        config: Option<&AccessLogConfig>,
    ) -> Result<Option<AccessLog>, String> {
        let Some(config) = config.cloned() else {
            return Ok(None);
        };
        let parts = self.0.parts.clone();
        let opened = spawn_blocking(move || AccessLog::open(config, &parts)).await;
        opened.map_err(|error| error.to_string())?.map(Some)
    }

    /// Replaces the access log with `log`. The previous one is flushed and closed.
    pub(crate) fn log_to(&self, log: Option<AccessLog>) {
        let wanted = log.as_ref().map_or(0, |AccessLog { format, .. }| {
            let flag = |is_used: bool, flag: u8| if is_used { flag } else { 0 };
            let identities = flag(format.uses_identities(), IDENTITIES);
            let fields = flag(!format.fields().is_empty(), FIELDS);
            let messages = flag(format.uses_messages(), MESSAGES);
            RECORDS | identities | fields | messages
        });
        let before = self.0.log.swap(log.map(Arc::new));
        self.0.wanted.store(wanted, Ordering::Relaxed);
        if let Some(before) = before {
            drop(spawn_blocking(move || before.close()));
        }
    }

    /// Waits, with a timeout, until all lines so far are written.
    pub(crate) async fn flush(&self) {
        if let Some(log) = self.0.log.load_full() {
            let _ = timeout(FLUSH_MAX, log.flushed()).await;
        }
    }
}
