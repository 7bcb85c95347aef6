//! `control-plane purge` sends a purge, waits for the receipts, and shows them; `control-plane purges` lists the log.

mod batches;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context, anyhow, ensure};
use axum::http::Method;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use purge::Scope;
use settings::url_list;
use tokio::time::Instant;
use wire::{
    PURGE_PAGE_MAX, PURGES, PurgePage, PurgeReceipt, PurgeRequest, PurgeState, PurgeStatus,
    PurgeWait,
};

use self::batches::{PurgeUrl, batches};
use super::{
    Api, ago, client::parsed, doctor::wrapped, pause, progress::ProgressLine, table,
    tables::joined, text_of, watch::Watch,
};
use crate::{
    purge_log::receipts::{WAIT_MAX, acknowledged, is_timed},
    store::json,
};

/// Polling interval for the status of a purge.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the command waits for an unreachable edge, in case the failure is brief.
const UNREACHABLE_MAX: Duration = Duration::from_secs(3);
/// Maximum size of the `--list` file, in bytes: that of the largest sitemap.
const LIST_BYTES_MAX: u64 = 50 << 20;
/// How long the command waits for a control plane that has just started, and does not know the edges yet.
const UNSETTLED_MAX: Duration = Duration::from_secs(5);
/// Number of scopes shown for each purge.
const SCOPES_SHOWN: usize = 3;

const EXAMPLES: &str = "\
Examples:
  control-plane purge https://www.example.com/news 'https://www.example.com/img/*'
  control-plane purge --site www /cart --tag product-17
  control-plane purge --list sitemap.xml
  control-plane purge --site www --all --soft";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = clap::ArgGroup::new("what").required(true).multiple(true)
    .args(["urls", "url", "list", "prefix", "tag", "all"]))]
pub(super) struct PurgeCommand {
    /// URLs to purge, or with --site, paths on all of its hosts; with * at the end, prefixes.
    #[arg(value_name = "URL")]
    urls: Vec<String>,
    /// Name of the site (default: the site that serves each URL).
    #[arg(long)]
    site: Option<String>,
    /// The same as a URL argument. May be repeated.
    #[arg(long)]
    url: Vec<String>,
    /// File with one URL or path per line, a CSV table or a sitemap; "-" for standard input.
    #[arg(long)]
    list: Option<PathBuf>,
    /// Prefix of URLs, or of paths on all hosts of the site. May be repeated.
    #[arg(long, requires = "site")]
    prefix: Vec<String>,
    /// Tag that the origin set on objects. May be repeated.
    #[arg(long, requires = "site")]
    tag: Vec<String>,
    /// Purge the whole site.
    #[arg(long, requires = "site")]
    all: bool,
    /// Mark the objects stale instead of deleting them. Edges serve them while they revalidate, and when the origin
    /// fails.
    #[arg(long)]
    soft: bool,
    /// Edges that must acknowledge the purge before the command ends. It waits for 10 s at most.
    #[arg(long, value_enum, default_value_t = Wait::All)]
    wait: Wait,
    #[command(flatten)]
    api: Api,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Wait {
    /// Every live edge.
    All,
    /// More than half of the live edges.
    Quorum,
    /// No edge.
    None,
}

#[derive(Debug, Subcommand)]
pub(super) enum PurgesCommand {
    /// List the newest purges that are still in effect, oldest first.
    List {
        /// List the purges after this number, instead of the newest.
        #[arg(long)]
        after: Option<u64>,
        /// Maximum number of purges to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=PURGE_PAGE_MAX as i64))]
        limit: u16,
        #[command(flatten)]
        watch: Watch,
        #[command(flatten)]
        api: Api,
    },
    /// Show whether each edge has acknowledged a purge.
    Show {
        /// Sequence number of the purge.
        seq: u64,
        #[command(flatten)]
        watch: Watch,
        #[command(flatten)]
        api: Api,
    },
}

/// The purge is in the log, but some of the edges that the command waited for have not acknowledged it.
#[derive(Debug, thiserror::Error)]
#[error(
    "purge {seq} is in the log, but {}; edges get it as soon as they are reachable; check with `control-plane purges \
     show {seq}`",
    match (reason, all) {
        (Some(reason), _) => reason.clone(),
        (None, 0) => "this control plane currently knows no edges".to_owned(),
        (None, all) => format!("{missing} of {all} edges have not acknowledged it yet"),
    }
)]
pub(super) struct IncompletePurge {
    seq: u64,
    missing: usize,
    all: usize,
    /// The reason why the purge is incomplete, if it is something other than missing acknowledgements.
    reason: Option<String>,
}

impl IncompletePurge {
    fn of(status: PurgeStatus) -> Self {
        let all = status.nodes.len();
        Self {
            seq: status.seq,
            missing: all - acknowledged(&status),
            all,
            reason: status.reason,
        }
    }
}

/// Builds the error for a purge that the control plane accepted, but whose status it then failed to report.
fn status_unknown(error: anyhow::Error, status: PurgeStatus) -> anyhow::Error {
    let reason = "the control plane did not report which edges have it".to_owned();
    error.context(IncompletePurge {
        reason: Some(reason),
        ..IncompletePurge::of(status)
    })
}

impl PurgeCommand {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let request = PurgeRequest {
            site: self.site.clone().unwrap_or_default(),
            urls: Vec::new(),
            prefixes: self.prefix.clone(),
            tags: self.tag.clone(),
            all: self.all,
            soft: self.soft,
            // Do not have the control plane wait for edges: the command polls the purge status, so that it can show the
            // progress.
            wait: PurgeWait::None,
        };
        let batches = batches(&request, self.read_urls()?);
        let mut last_by_site = BTreeMap::new();
        let all = batches.len();
        for (sent, batch) in batches.iter().enumerate() {
            let response = self.api.send(Method::POST, PURGES, json(&batch.request));
            let response = response.map_err(|error| batch.explain(error, sent, all))?;
            last_by_site.insert(parsed::<PurgeStatus>(&response)?.site, response);
        }
        if all > 1 {
            let line = format!("sent as {all} purges; showing the last one of each site");
            ProgressLine::new().write(&line, true);
        }
        // Edges apply the log in order, so a receipt for the last purge covers those before it.
        let reports: Vec<_> = last_by_site
            .into_values()
            .map(|last| self.report(last))
            .collect();
        reports.into_iter().collect()
    }

    /// Returns the URLs from the command line and the list.
    fn read_urls(&self) -> anyhow::Result<Vec<PurgeUrl>> {
        let given = self.urls.iter().chain(&self.url);
        let mut urls: Vec<_> = given.map(|url| (url.clone(), None)).collect();
        let Some(path) = &self.list else {
            return Ok(urls);
        };
        let listed = url_list::parse(&text_of(path, LIST_BYTES_MAX, "files")?);
        let file = path.display();
        for one in listed
            .map_err(|reason| anyhow!(reason))
            .context(file.to_string())?
        {
            // Purge both readings of an ambiguous line: a needless purge costs only a cache miss.
            let readings = [one.url].into_iter().chain(one.alternative);
            urls.extend(readings.map(|url| (url, Some(format!("{file}, {}", one.position)))));
        }
        let has_others = self.all || !self.prefix.is_empty() || !self.tag.is_empty();
        ensure!(
            has_others || !urls.is_empty(),
            "{file}: nothing to purge: it has no URLs"
        );
        Ok(urls)
    }

    /// Waits for the receipts of a purge, and prints them.
    fn report(&self, response: Bytes) -> anyhow::Result<()> {
        let response = match self.wait {
            Wait::None => response,
            _ => self.watch(response)?,
        };
        self.api.print(&response, status_text)?;
        let status: PurgeStatus = parsed(&response)?;
        let done = acknowledged(&status);
        let is_enough = match self.wait {
            Wait::All => status.complete,
            Wait::Quorum => done * 2 > status.nodes.len() || status.complete,
            Wait::None => true,
        };
        if is_enough {
            Ok(())
        } else {
            Err(IncompletePurge::of(status).into())
        }
    }

    /// Waits until enough edges have acknowledged the purge, and shows how many have.
    fn watch(&self, mut response: Bytes) -> anyhow::Result<Bytes> {
        let started = Instant::now();
        let progress = ProgressLine::new();
        let mut before = None;
        loop {
            let status: PurgeStatus = parsed(&response)?;
            let done = acknowledged(&status);
            let is_open = |node: &&PurgeReceipt| node.state == PurgeState::Pending;
            let wait_max = match status.reason {
                Some(_) => UNSETTLED_MAX,
                None => UNREACHABLE_MAX,
            };
            let is_known = started.elapsed() >= wait_max;
            let ends = match self.wait {
                Wait::Quorum => done * 2 > status.nodes.len(),
                _ => status.complete && !status.nodes.is_empty(),
            } || (is_known && status.nodes.iter().find(is_open).is_none())
                || started.elapsed() >= WAIT_MAX;
            if before != Some(done) || (ends && progress.on_terminal) {
                before = Some(done);
                let line = format!(
                    "purge {}: acknowledged by {done} of {} edges, {} ms",
                    status.seq,
                    status.nodes.len(),
                    started.elapsed().as_millis()
                );
                progress.write(&line, ends);
            }
            if ends {
                return Ok(response);
            }
            pause(POLL_INTERVAL);
            match self.api.get(&purge_path(status.seq)) {
                Ok(newer) => response = newer,
                // Retry failed status requests until the deadline: the control plane may be restarting, and the purge
                // is already in the log.
                Err(error) if started.elapsed() >= WAIT_MAX => {
                    return Err(status_unknown(error, status));
                }
                Err(_) => {}
            }
        }
    }
}

impl PurgesCommand {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::List {
                after,
                limit,
                watch,
                api,
            } => {
                let path = match after {
                    Some(after) => format!("{PURGES}?after={after}&limit={limit}"),
                    None => format!("{PURGES}?last={limit}"),
                };
                watch.show(api, &path, page_text)
            }
            Self::Show { seq, watch, api } => watch.show(api, &purge_path(*seq), status_text),
        }
    }
}

fn purge_path(seq: u64) -> String {
    format!("{PURGES}/{seq}")
}

fn status_text(status: &PurgeStatus) -> String {
    let rows = status.nodes.iter().map(|node| {
        [
            node.node.to_string(),
            node.state.to_string(),
            node.ms.map_or_else(String::new, |ms| ms.to_string()),
        ]
    });
    // List the reasons below the table, which would truncate them and cut off the fix at their end.
    let reasons = status.nodes.iter().filter_map(|node| {
        let reason = node.reason.as_deref()?;
        Some(wrapped(&format!("{}: ", node.node), reason))
    });
    let reasons: String = reasons.collect();
    let how = if status.soft { "soft purge" } else { "purge" };
    let done = acknowledged(status);
    let last = if done > 0 && is_timed(status) {
        format!(", the last after {} ms", status.elapsed_ms)
    } else {
        String::new()
    };
    let reason = status.reason.as_ref();
    let reason = reason.map_or_else(String::new, |why| format!("not complete: {why}\n"));
    format!(
        "{how} {} of site {}: {}\nacknowledged by {done} of {} edges{last}\n{reason}{}{reasons}",
        status.seq,
        status.site,
        scopes(&status.scopes),
        status.nodes.len(),
        table(["NODE", "STATE", "MS"], rows, [40, 12, 6])
    )
}

fn page_text(page: &PurgePage) -> String {
    let newest = page.records.iter().map(|record| record.taken_at).max();
    let rows = page.records.iter().map(|record| {
        [
            record.at.seq.to_string(),
            record.purge.site.clone(),
            if record.purge.soft { "soft" } else { "hard" }.to_owned(),
            ago(record.taken_at, newest.unwrap_or(record.taken_at)),
            record.by.clone(),
            scopes(&record.purge.scopes),
        ]
    });
    let table = table(
        ["SEQ", "SITE", "TYPE", "BEFORE", "BY", "WHAT"],
        rows,
        [10, 14, 4, 6, 10, 31],
    );
    let more = if page.through < page.head {
        format!("more: --after {}\n", page.through)
    } else {
        String::new()
    };
    let earlier = match page.records.first() {
        Some(first) if first.prev > 0 && more.is_empty() => "earlier: --after 0\n",
        _ => "",
    };
    format!(
        "log {}, up to {}\n{table}{earlier}{more}",
        page.log, page.head
    )
}

fn scopes(scopes: &[Scope]) -> String {
    let mut text = joined(scopes.iter().take(SCOPES_SHOWN), ", ");
    if scopes.len() > SCOPES_SHOWN {
        text.push_str(&format!(", and {} more", scopes.len() - SCOPES_SHOWN));
    }
    text
}

#[cfg(test)]
mod tests {
    use purge::{Position, Purge, Record};

    use super::*;
    use crate::cli::tests::assert_fits;

    #[test]
    fn output_fits_80_columns() {
        let long = "x".repeat(64);
        let all: Vec<_> = (0..5).map(|n| Scope::Tag(format!("t{n}"))).collect();
        let receipt = |state, ms, reason: Option<&str>| PurgeReceipt {
            node: long.parse().unwrap(),
            state,
            ms,
            reason: reason.map(str::to_owned),
        };
        let status = PurgeStatus {
            seq: u64::from(u32::MAX),
            site: "www".into(),
            scopes: all.clone(),
            soft: true,
            by: "ops".into(),
            reason: Some("this control plane does not know yet which edges there are".into()),
            elapsed_ms: 86_400_000,
            nodes: vec![
                receipt(PurgeState::Acknowledged, Some(999_999), None),
                receipt(
                    PurgeState::Unreachable,
                    None,
                    Some("has the id of 2 nodes: give each its own node.id"),
                ),
            ],
            ..PurgeStatus::default()
        };
        let text = status_text(&status);
        assert!(
            text.starts_with(
                "soft purge 4294967295 of site www: tag t0, tag t1, tag t2, and 2 more\n"
            ),
            "{text}"
        );
        assert!(text.contains("acknowledged by 1 of 2 edges"), "{text}");
        assert!(text.trim_end().ends_with("node.id"), "{text}");
        let record = Record {
            at: Position {
                log: 1,
                seq: 9_999_999_999,
            },
            prev: 0,
            purge: Purge {
                site: long.clone(),
                scopes: all,
                soft: false,
            },
            taken_at: 0,
            by: long.clone(),
        };
        let list = page_text(&PurgePage {
            log: 1_780_000_000_000,
            head: 9_999_999_999,
            through: 7,
            records: vec![record],
            ..PurgePage::default()
        });
        assert!(list.ends_with("more: --after 7\n"), "{list}");
        for line in text.lines().skip(1).chain(list.lines()) {
            assert_fits(line);
        }
        let untimed = PurgeStatus {
            elapsed_ms: 0,
            nodes: vec![receipt(PurgeState::Acknowledged, None, None)],
            ..status
        };
        let text = status_text(&untimed);
        assert!(text.contains("by 1 of 1 edges\n"), "{text}");
    }

    /// Checks that the error is `IncompletePurge`, whose exit code means that the purge need not be repeated.
    #[test]
    fn a_purge_is_in_the_log_even_if_the_control_plane_stops_responding() {
        let status = PurgeStatus {
            seq: 7,
            ..PurgeStatus::default()
        };
        let error = status_unknown(anyhow::anyhow!("cannot be reached"), status);
        assert!(error.is::<IncompletePurge>());
        let reported = format!("{error:#}");
        assert!(reported.starts_with("purge 7 is in the log, but the control plane"));
        assert!(reported.ends_with(": cannot be reached"), "{reported}");
    }
}
