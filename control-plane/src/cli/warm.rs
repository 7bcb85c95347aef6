//! `control-plane warm`: starts, shows and cancels cache warming jobs.

use std::{path::PathBuf, time::Duration};

use anyhow::bail;
use axum::http::Method;
use bytes::Bytes;
use clap::Args;
use membership::node::NodeId;
use tokio::time::Instant;
use wire::{WARM, WarmList, WarmNode, WarmRequest, WarmState, WarmStatus};

use super::{
    Api,
    client::{parsed, path_of_id},
    pause, per_second,
    progress::ProgressLine,
    table, text_of,
    watch::Watch,
};
use crate::{api::warm::REQUEST_BYTES_MAX, store::json};

/// Polling interval for the status of a job.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between progress lines when standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long the control plane may be unreachable: it resumes the job after a restart.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of failures listed.
const FAILURES_SHOWN: usize = 5;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  control-plane warm --site www --list sitemap.xml --wait")]
#[command(group = clap::ArgGroup::new("what").required(true).multiple(true)
    .args(["site", "status", "cancel", "jobs"]))]
pub(super) struct WarmArgs {
    /// Name of the site.
    #[arg(long)]
    site: Option<String>,
    /// URL of the site, or a path on its first host. May be repeated.
    #[arg(long, requires = "site")]
    url: Vec<String>,
    /// File with one URL or path per line, a CSV table or a sitemap; "-" for standard input.
    #[arg(long, requires = "site")]
    list: Option<PathBuf>,
    /// Edge that fetches the URLs. May be repeated (default: all edges).
    #[arg(long, requires = "site")]
    node: Vec<NodeId>,
    /// Region in which all edges fetch the URLs. May be repeated.
    #[arg(long, requires = "site")]
    region: Vec<String>,
    /// Wait until the job has ended, and fail if a fetch has failed.
    #[arg(long, conflicts_with_all = ["cancel", "jobs"])]
    wait: bool,
    /// Show the progress of this job.
    #[arg(long, value_name = "ID", conflicts_with_all = ["site", "cancel", "jobs"])]
    status: Option<String>,
    /// Cancel this job.
    #[arg(long, value_name = "ID", conflicts_with_all = ["site", "jobs"])]
    cancel: Option<String>,
    /// List all jobs.
    #[arg(long, conflicts_with = "site")]
    jobs: bool,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    api: Api,
}

impl WarmArgs {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.jobs {
            return self.watch.show(&self.api, WARM, jobs_table);
        }
        if let (true, Some(id)) = (self.watch.is_enabled(), &self.status) {
            return self
                .watch
                .show(&self.api, &path_of_id(WARM, id), status_text);
        }
        let response = match (&self.status, &self.cancel) {
            (Some(id), _) => self.api.get(&path_of_id(WARM, id))?,
            (_, Some(id)) => self.api.delete(&path_of_id(WARM, id))?,
            (None, None) => self.start()?,
        };
        if !self.wait {
            return self.api.print(&response, status_text);
        }
        let response = self.watch(response)?;
        self.api.print(&response, status_text)?;
        let status: WarmStatus = parsed(&response)?;
        let failed: usize = status.nodes.iter().map(|node| node.failed).sum();
        match status.state {
            WarmState::Done if failed == 0 => Ok(()),
            WarmState::Done => {
                bail!("{failed} fetches failed; fix the reported errors, and warm these URLs again")
            }
            state => bail!("the job is {state}"),
        }
    }

    fn start(&self) -> anyhow::Result<Bytes> {
        let request = WarmRequest {
            site: self.site.clone().unwrap_or_default(),
            urls: self.url.clone(),
            list: match &self.list {
                Some(list) => text_of(list, REQUEST_BYTES_MAX as u64, "jobs")?,
                None => String::new(),
            },
            nodes: self.node.clone(),
            regions: self.region.clone(),
        };
        if request.urls.is_empty() && request.list.is_empty() {
            bail!("nothing to fetch: give --url URL or --list FILE");
        }
        self.api.send(Method::POST, WARM, json(&request))
    }

    /// Waits until a job has ended, and shows its progress on standard error.
    fn watch(&self, mut response: Bytes) -> anyhow::Result<Bytes> {
        let started = Instant::now();
        let line = ProgressLine::new();
        let mut last_response = Instant::now();
        let mut written = None;
        loop {
            let status: WarmStatus = parsed(&response)?;
            let has_ended = status.state != WarmState::Running;
            let is_due = written.is_none_or(|at: Instant| at.elapsed() >= PROGRESS_INTERVAL);
            if line.on_terminal || is_due || has_ended {
                written = Some(Instant::now());
                line.write(&progress(&status, started.elapsed()), has_ended);
            }
            if has_ended {
                return Ok(response);
            }
            pause(POLL_INTERVAL);
            match self.api.get(&path_of_id(WARM, &status.id)) {
                Ok(newer) => (response, last_response) = (newer, Instant::now()),
                Err(error) if last_response.elapsed() > UNREACHABLE_MAX => {
                    let id = status.id;
                    return Err(
                        error.context(format!("the job continues; check it with `--status {id}`"))
                    );
                }
                Err(_) => {}
            }
        }
    }
}

fn sum(status: &WarmStatus, of: impl Fn(&WarmNode) -> u64) -> u64 {
    status.nodes.iter().map(of).sum()
}

/// Formats a job's progress as one line.
fn progress(status: &WarmStatus, elapsed: Duration) -> String {
    let all = status.urls * status.nodes.len();
    let finished = sum(status, |node| (node.done + node.failed) as u64);
    let bytes = sum(status, |node| node.bytes);
    let failed = sum(status, |node| node.failed as u64);
    let troubled = status.nodes.iter().filter(|node| node.trouble.is_some());
    let mut line = format!(
        "{} {}: {finished} of {all} fetches, {}, {failed} failed, {} s",
        status.id,
        status.state,
        per_second(bytes),
        elapsed.as_secs(),
    );
    match troubled.count() {
        0 => {}
        count => line.push_str(&format!("; {count} of the nodes waiting")),
    }
    line
}

fn status_text(status: &WarmStatus) -> String {
    let rows = status.nodes.iter().map(|node| {
        let from = |source| node.sources.get(&source).map_or(0, |tally| tally.objects);
        use wire::WarmSource::{Home, Origin, Peer, Stored};
        [
            node.node.to_string(),
            format!("{}/{}", node.done + node.failed, status.urls),
            node.failed.to_string(),
            per_second(node.bytes),
            from(Stored).to_string(),
            (from(Peer) + from(Home)).to_string(),
            from(Origin).to_string(),
            node.trouble.clone().unwrap_or_default(),
        ]
    });
    let head = [
        "NODE",
        "FINISHED",
        "FAILED",
        "BYTES",
        "STORED",
        "PEERS",
        "ORIGIN",
        "WAITING BECAUSE",
    ];
    let mut text = format!(
        "job {} of site {}: {}\n{}",
        status.id,
        status.site,
        status.state,
        table(head, rows, [12, 13, 6, 6, 6, 6, 6, 18])
    );
    let failures = status.nodes.iter().flat_map(|node| {
        let of = move |failure| (&node.node, failure);
        node.failures.iter().map(of)
    });
    for (node, failure) in failures.take(FAILURES_SHOWN) {
        text.push_str(&format!("{node}: {}: {}\n", failure.url, failure.reason));
    }
    text
}

fn jobs_table(list: &WarmList) -> String {
    let rows = list.jobs.iter().map(|job| {
        [
            job.id.clone(),
            job.site.clone(),
            job.state.to_string(),
            job.urls.to_string(),
            job.nodes.len().to_string(),
            sum(job, |node| node.done as u64).to_string(),
            sum(job, |node| node.failed as u64).to_string(),
            per_second(sum(job, |node| node.bytes)),
        ]
    });
    table(
        [
            "JOB", "SITE", "STATE", "URLS", "NODES", "DONE", "FAILED", "BYTES",
        ],
        rows,
        [13, 18, 9, 7, 6, 9, 6, 6],
    )
}

#[cfg(test)]
mod tests {
    use wire::{WarmFailure, WarmSource, WarmTally};

    use super::*;
    use crate::cli::tests::assert_fits;

    fn status() -> WarmStatus {
        let node = WarmNode {
            node: "x".repeat(64).parse().unwrap(),
            done: 99_990,
            failed: 10,
            bytes: 999_000_000_000,
            sources: [(
                WarmSource::Origin,
                WarmTally {
                    objects: 99_990,
                    bytes: 999_000_000_000,
                },
            )]
            .into(),
            failures: vec![WarmFailure {
                url: "http://www.test/a".into(),
                reason: "answered 404".into(),
            }],
            trouble: Some("10.0.0.1:7947 has been silent for 15s".into()),
        };
        WarmStatus {
            id: "19a5b3c7d2e".into(),
            site: "s".repeat(64),
            state: WarmState::Running,
            urls: 100_000,
            taken_at: 0,
            expires_at: 1,
            nodes: vec![node],
        }
    }

    #[test]
    fn output_fits_80_columns() {
        let text = status_text(&status());
        let list = jobs_table(&WarmList {
            jobs: vec![status()],
        });
        let tables = text.lines().skip(1).take(2).chain(list.lines());
        for line in tables {
            assert_fits(line);
        }
        assert!(text.contains("http://www.test/a: answered 404"), "{text}");
        let line = progress(&status(), Duration::from_secs(7));
        assert_eq!(
            line,
            "19a5b3c7d2e running: 100000 of 100000 fetches, 999GB, 10 failed, 7 s; \
             1 of the nodes waiting"
        );
    }

    #[test]
    fn a_job_id_is_sanitized_in_the_api_path() {
        assert_eq!(path_of_id(WARM, "19a5/../x?y"), "/v1/warm/19a5xy");
    }
}
