//! Trial fetches, for the changes that only an origin can tell about. A few cached URLs are requested without credentials,
//! with the current sites and with the draft, and the results are compared.

mod selection;
mod visit;

use std::{collections::HashMap, sync::Arc, time::Duration};

use fetch::Fetcher;
use rule_engine::Sites;
use site::Site;
use tokio::time::{Instant, timeout_at};
use wire::NOTHING_TRIED;

pub(super) use self::selection::Trials;
use self::visit::{Page, Visit, Visitor};
use super::{
    change::{Finding, Report, Versions},
    headers::is_other_type,
};
use crate::telemetry::records::recent::{Sample, Weighted};

/// An origin counts as silent if its first response takes this long, and this many times as long as the current one's.
const SILENCE_MIN: Duration = Duration::from_millis(600);
const SLOWER_MIN: u32 = 4;

impl Trials {
    /// Requests up to `urls_max` URLs, and connects to the new servers, until `deadline`. With 0, it contacts no server.
    pub(super) async fn run(
        self,
        versions: &Versions,
        fetcher: &Fetcher,
        urls_max: usize,
        deadline: Instant,
        report: &mut Report,
    ) {
        for Weighted { sample, weight } in self.untried_rewrites() {
            let result = "be rewritten to a path that cannot be tried";
            report.add(sample, *weight, Finding::harmful(result));
        }
        if urls_max == 0 {
            return;
        }
        // A failure with the draft must not mark an origin as down for visitors.
        let origins = fetcher.services().upstream.origins.isolated();
        let urls = self.urls(urls_max);
        let started = Instant::now();
        let visit_all = async |sites: &Sites| {
            let visitor = Visitor {
                fetcher,
                origins: &origins,
                sites,
                endpoints: &versions.endpoints,
            };
            // One at a time, so that the origin hardly notices.
            let mut visits = Vec::new();
            for sample in &urls {
                match timeout_at(deadline, Box::pin(visitor.visit(sample))).await {
                    Ok(visit) => visits.push((visit, started.elapsed())),
                    Err(_) => break,
                }
            }
            visits
        };
        let (old, new, unreachable) = tokio::join!(
            visit_all(&versions.current),
            visit_all(&versions.draft),
            unreachable_servers(fetcher, &self.sites_with_new_servers, deadline),
        );
        compare_all(
            &urls,
            &old,
            &new,
            deadline.saturating_duration_since(started),
            report,
        );
        for sample in self.wanted() {
            let preview = report.of_site(sample);
            if preview.tried_urls == 0 {
                preview.skip(NOTHING_TRIED.to_owned());
            }
        }
        for (servers, Weighted { sample, weight }) in &self.new_servers {
            let problems: Option<Vec<_>> = servers.iter().map(|url| unreachable.get(url)).collect();
            if let (Some(url), Some([problem, ..])) = (servers.first(), problems.as_deref()) {
                let finding = Finding::harmful(format!("fail, because {url} {problem}"));
                report.add(sample, *weight, finding);
            }
        }
    }
}

/// Connects to the servers of `sites`, and returns the symptom of each that fails, by its URL.
async fn unreachable_servers(
    fetcher: &Fetcher,
    sites: &[Arc<Site>],
    deadline: Instant,
) -> HashMap<String, String> {
    let origins = fetcher.services().upstream.origins.isolated();
    // A server that has not responded by then is left to the trial fetches.
    let _ = timeout_at(
        deadline,
        origins.probe(sites.iter().map(|site| &**site), true),
    )
    .await;
    let problems = origins.failing().into_iter();
    problems
        .map(|problem| (problem.origin, problem.what))
        .collect()
}

/// Compares the visits that have ended within `time`. Each comes with the time since the first began.
fn compare_all(
    urls: &[Arc<Sample>],
    old: &[(Visit, Duration)],
    new: &[(Visit, Duration)],
    time: Duration,
    report: &mut Report,
) {
    for (index, sample) in urls.iter().enumerate() {
        let finding = match (old.get(index), new.get(index)) {
            (Some((Visit::Page(old), _)), Some((new, _))) => compare(old, new),
            // The URL says nothing about the draft if it fails for a guest anyway.
            (Some((Visit::Failed(_), _)), _) => continue,
            (Some((Visit::Unknown(reason), _)), _) => {
                report.of_site(sample).skip(reason.clone());
                continue;
            }
            (Some((_, took)), None) if index == 0 && time > SILENCE_MIN.max(*took * SLOWER_MIN) => {
                Some(Finding::harmful(
                    "get no response in time, unlike from the current origin",
                ))
            }
            _ => {
                let reason = "some URLs: the origin did not respond in time";
                report.of_site(sample).skip(reason.to_owned());
                continue;
            }
        };
        report.of_site(sample).tried_urls += 1;
        if let Some(finding) = finding {
            report.add_tried(sample, finding);
        }
    }
}

fn compare(old: &Page, new: &Visit) -> Option<Finding> {
    let new = match new {
        Visit::Page(page) => page,
        Visit::Failed(result) => return Some(Finding::harmful(result)),
        Visit::Unknown(reason) => return Some(Finding::NotChecked(reason.clone())),
    };
    let blocked = new
        .blocked
        .iter()
        .filter(|part| !old.blocked.contains(part));
    let blocked = Vec::from_iter(blocked.copied()).join(" and ");
    let result = if is_other_type(&old.media_type, &new.media_type) {
        format!("get {} instead of {}", new.media_type, old.media_type)
    } else if !blocked.is_empty() {
        format!("lose their {blocked} to the Content-Security-Policy")
    } else if old.title.is_some() && new.title != old.title && !new.is_moved {
        let title = new.title.as_deref().unwrap_or_default();
        format!("get another page, with the title \"{title}\"")
    } else {
        return None;
    };
    Some(Finding::harmful(result))
}
