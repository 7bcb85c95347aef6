//! The rule that finds origins with more requests than they can serve. No I/O.

use std::collections::BTreeMap;

use wire::Overload;

use super::{Finding, outcomes::error_percent};
use crate::doctor::{Facts, Severity, format::list};

/// Maximum number of URL shapes named.
const SHOWN_MAX: usize = 3;
/// With a single worker, one slow page would hold up all others.
const SUGGESTED_WORKERS_MIN: u32 = 2;

/// Finds sites whose origin is overloaded.
pub(super) fn overloads(facts: &Facts) -> Vec<Finding> {
    let mut by_site = BTreeMap::<&str, Vec<&Overload>>::new();
    for overload in facts.overloads() {
        by_site.entry(&overload.site).or_default().push(overload);
    }
    let finding = |(site, reports): (&str, Vec<&Overload>)| {
        let (severity, errors) = match error_percent(facts, site) {
            Some(percent) => (
                Severity::Bad,
                format!("{percent}% of all requests get a 5xx response. "),
            ),
            None => (Severity::Warn, String::new()),
        };
        let summary = format!("the origin of {site} is overloaded{}", causes(&reports));
        let is_declared =
            |report: &&Overload| report.estimated_workers.is_none() && !report.shapes.is_empty();
        let order = if reports.iter().any(is_declared) {
            "Signed-in users and known readers go first; new browsers get a challenge, and other clients wait."
        } else {
            "New browsers may get a challenge, and all other requests keep their order."
        };
        let hint = format!(
            "{errors}{order} To relieve the origin, cache these URLs, or add an access rule for them."
        );
        let for_s = reports.iter().map(|report| report.for_s).max();
        let since = for_s.map(|for_s| facts.now_ms.saturating_sub(for_s.saturating_mul(1_000)));
        let finding = Finding::new(format!("overload-{site}"), severity, summary, hint);
        finding.of_site(site).since(since)
    };
    by_site.into_iter().map(finding).collect()
}

/// Finds sites without `origin_workers` whose origin has been overloaded.
pub(super) fn undeclared_workers(facts: &Facts) -> Vec<Finding> {
    let past = facts
        .health_reports()
        .flat_map(|(_, health)| &health.past_overloads);
    let estimates = past
        .chain(facts.overloads())
        .filter_map(|report| Some((&*report.site, report.estimated_workers?)));
    let finding = |(site, workers): (&str, u32)| {
        let summary =
            format!("the origin of {site} has been overloaded, and its capacity is not declared");
        let hint = format!(
            "Scrapers that solve challenges or are no browsers can then take most of its time. To serve people first, set \
             `origin_workers` beside its `origins` to the number of requests that it works on at once, such as PHP-FPM's \
             `pm.max_children`. Its response times suggest at least `origin_workers = {}`.",
            workers.max(SUGGESTED_WORKERS_MIN)
        );
        Finding::warn(format!("workers-{site}"), summary, hint).of_site(site)
    };
    BTreeMap::from_iter(estimates)
        .into_iter()
        .map(finding)
        .collect()
}

/// Names the URL shapes with the greatest mean share in the edges' `reports`.
fn causes(reports: &[&Overload]) -> String {
    let mut sums = BTreeMap::<&str, usize>::new();
    for share in reports.iter().flat_map(|report| &report.shapes) {
        *sums.entry(&share.shape).or_default() += usize::from(share.percent);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
    let edges = reports
        .iter()
        .filter(|report| !report.shapes.is_empty())
        .count();
    let named = |(shape, sum): &(&str, usize)| format!("{shape} ({}%)", sum / edges);
    let shapes = Vec::from_iter(sums.iter().take(SHOWN_MAX).map(named));
    if shapes.is_empty() {
        String::new()
    } else {
        format!(" by requests for {}", list(&shapes, SHOWN_MAX))
    }
}

#[cfg(test)]
mod tests {
    use wire::ShapeShare;

    use super::*;

    #[test]
    fn shapes_are_ordered_by_their_mean_share_on_all_edges() {
        let report = |shapes: &[(&str, u8)]| Overload {
            shapes: (shapes.iter())
                .map(|(shape, percent)| ShapeShare {
                    shape: (*shape).to_owned(),
                    percent: *percent,
                })
                .collect(),
            ..Overload::default()
        };
        let first = report(&[("/blame/*", 60), ("/commit/*", 40)]);
        let second = report(&[("/commit/*", 100)]);
        let text = causes(&[&first, &second]);
        assert!(
            text.starts_with(" by requests for /commit/* (70%)"),
            "{text}"
        );
        assert!(text.ends_with("/blame/* (30%)"), "{text}");
        assert_eq!(causes(&[&report(&[])]), "");
    }
}
