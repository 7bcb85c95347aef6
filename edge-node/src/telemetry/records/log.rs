//! The access log: a line for each record.
//!
//! The thread that sent a response's last byte formats the line into its own buffer ([`lines`]). The log's thread
//! ([`writer`]) collects the buffers about ten times a second and writes them to a file or a syslog server. While that
//! fails, lines are queued up to a limit and then dropped. Visitors never wait for any of this.
//!
//! The writer imports the outputs ([`file`](mod@file), [`syslog`]) and the buffers; those import only the settings
//! ([`destination`], [`format`](mod@format)).

mod destination;
mod file;
mod format;
mod lines;
mod syslog;
mod writer;

use std::{
    convert::Infallible,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, Receiver},
    },
    thread,
};

use arc_swap::ArcSwap;
use rule_engine::Sites;
use runtime::sync::locked;
use settings::quantity::Share;

pub(crate) use self::{
    destination::{Destination, Rotation},
    format::Format,
};
use self::{lines::Lines, writer::Writer};
use super::{Draft, FLUSH_MAX, Record, RecordsParts};

/// The configuration of an access log.
#[derive(Clone, Debug)]
pub struct AccessLogConfig {
    /// The destination.
    pub to: Destination,
    /// The line format.
    pub format: Format,
    /// Share of requests to log, unless their site sets its own.
    pub sample: Share,
}

/// An open access log. Dropping it blocks until the queued lines are written.
pub(crate) struct AccessLog {
    pub(super) format: Format,
    sample: Share,
    /// Whether each site has a file of its own.
    is_by_site: bool,
    sites: Arc<ArcSwap<Sites>>,
    lines: Arc<Lines>,
    /// A channel that closes when the writer exits; `None` if someone else is waiting on it.
    ended: Mutex<Option<Receiver<Infallible>>>,
}

impl AccessLog {
    /// Opens the log and starts its writer. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be written. The message says how to fix that.
    pub(super) fn open(config: AccessLogConfig, parts: &RecordsParts) -> Result<Self, String> {
        let format = match &config.to {
            Destination::Syslog(_) => config.format.for_syslog(),
            _ => config.format,
        };
        let lines = Arc::new(Lines::new());
        let is_by_site = config.to.is_by_site();
        let writer = Writer::open(config.to, lines.clone(), parts)?;
        let (running, ended) = mpsc::sync_channel(0);
        let thread = thread::Builder::new().name("access-log".to_owned());
        let started = thread.spawn(move || {
            writer.run();
            drop(running);
        });
        let writer =
            started.map_err(|error| format!("cannot start the access log thread: {error}"))?;
        lines.set_writer(writer.thread().clone());
        Ok(Self {
            format: format.with_hostname(parts.me.as_str()),
            sample: config.sample,
            is_by_site,
            sites: parts.sites.clone(),
            lines,
            ended: Mutex::new(Some(ended)),
        })
    }

    /// Writes a line for `record`, unless logging is off for its site or the request is not sampled.
    pub(super) fn write(&self, record: &Record<'_>, draft: &Draft) {
        let site = record.completion.site;
        let site_sample = self.sites.load().log_share(site, record.host);
        if !site_sample.unwrap_or(self.sample).sample() {
            return;
        }
        self.lines.push(|line, second| {
            if self.is_by_site {
                line.extend_from_slice(site.as_bytes());
                line.push(lines::SITE_END);
            }
            self.format.write(record, draft, second, line);
            line.push(b'\n');
        });
    }

    /// Waits, with a timeout, until no thread is formatting a line and all lines are written. Blocking.
    pub(super) fn close(self: Arc<Self>) {
        let ended = locked(&self.ended).take();
        // A thread that is formatting a line right now will drop the log afterwards, and must not block.
        drop(self);
        wait(ended);
    }

    /// Waits until all lines so far are written or have failed.
    pub(super) async fn flushed(&self) {
        let _ = self.lines.flushed().await;
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.lines.end();
        let ended = self.ended.get_mut().unwrap_or_else(PoisonError::into_inner);
        wait(ended.take());
    }
}

/// Waits, with a timeout, for a writer to exit.
fn wait(ended: Option<Receiver<Infallible>>) {
    if let Some(ended) = ended {
        let _ = ended.recv_timeout(FLUSH_MAX);
    }
}

#[cfg(test)]
mod tests;
