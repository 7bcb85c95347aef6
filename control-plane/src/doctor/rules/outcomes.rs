//! Rules that judge by what visitors get, whatever the cause, and name the change or the edges that coincide. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use membership::node::NodeId;
use wire::{Regression, SiteAction, SiteVersion, Spread, Traffic};

use super::Finding;
use crate::doctor::{
    Facts, Severity,
    format::{list, span},
};

/// Maximum number of edges or hosts named in one message.
const SHOWN_MAX: usize = 3;
/// Minimum number and percentage of a site's recent responses that must be 5xx to be reported.
const ERRORS_MIN: u64 = 3;
const ERRORS_PERCENT_MIN: u64 = 5;
/// Minimum number of requests in a regression.
const REQUESTS_MIN: u64 = 10;
/// Without a change, errors from the origin are reported only if there are at most this many hits for each. Fewer errors
/// are usual after a deployment, for its predecessor's files.
const HITS_PER_ERROR_MAX: u64 = 4;
/// With at most one success for this many errors, the whole site fails.
const ERRORS_PER_SUCCESS_MIN: u64 = 4;
/// The statuses that rules against some clients give.
const REFUSALS: [u16; 3] = [401, 403, 429];
/// A change coincides with errors that begin up to this long after it, in milliseconds.
const COINCIDENCE_MS: u64 = 600_000;
/// Allowance for the rounding of an edge's times, and for a change to reach it.
const MARGIN_MS: u64 = 3_000;

/// Finds sites whose visitors get server errors.
pub(super) fn errors(facts: &Facts) -> Vec<Finding> {
    let sites = (facts.sites.iter()).filter(|site| !facts.memory.had_maintenance(&site.name));
    // The finding about an overload explains its errors.
    let sites = sites.filter(|site| !facts.overloads().any(|own| own.site == site.name));
    let found = sites.filter_map(|site| {
        let name = &site.name;
        let traffic = facts.traffic.get(name.as_str()).filter(|_| are_errors_general(facts, name))?;
        let (percent, response) = match error_percent(facts, name) {
            Some(percent) => (percent, "a 5xx response"),
            None => (percent_unless_rare(traffic.broken, traffic)?, "an incomplete response"),
        };
        let summary = format!("{percent}% of the requests for {name} get {response}");
        let hint = "Check the origin and its log. If an edge generates the errors, their `Cache-Status` has the cause.";
        let hint = format!("{hint}{}", change_before(facts, name, facts.now_ms, facts.now_ms).unwrap_or_default());
        let finding = Finding::bad(format!("errors-{name}"), summary, hint);
        Some(finding.of_site(name))
    });
    found.collect()
}

/// Checks whether the server errors of `site` are more than those of one visitor or URL.
fn are_errors_general(facts: &Facts, site: &str) -> bool {
    let mut spread = Spread::default();
    for (_, health) in facts.health_reports() {
        let has_cause = health
            .origins
            .iter()
            .any(|one| one.site == site && !one.is_forbidden && !one.may_be_personal);
        match &health.server_errors {
            Some(by_site) if !has_cause => {
                spread = by_site.get(site).into_iter().fold(spread, Spread::merged)
            }
            // An edge that reports no spread must not hide an outage.
            _ => return true,
        }
    }
    let nobody_succeeds = facts
        .traffic
        .get(site)
        .is_some_and(|traffic| traffic.statuses[1] <= traffic.broken);
    spread.is_wide() || spread.has_many_visitors() && nobody_succeeds
}

/// Returns the percentage of the recent responses of `site` that are server errors, unless those are rare.
pub(super) fn error_percent(facts: &Facts, site: &str) -> Option<u64> {
    let traffic = facts.traffic.get(site)?;
    let [.., errors] = traffic.statuses;
    percent_unless_rare(errors, traffic)
}

fn percent_unless_rare(errors: u64, traffic: &Traffic) -> Option<u64> {
    let percent = errors.saturating_mul(100).checked_div(traffic.requests)?;
    (errors >= ERRORS_MIN && percent >= ERRORS_PERCENT_MIN).then_some(percent)
}

/// Finds sites whose visitors get client errors for requests that used to succeed.
pub(super) fn regressions(facts: &Facts) -> Vec<Finding> {
    let mut by_kind = BTreeMap::<_, Vec<_>>::new();
    for (edge, one) in facts.memory.regressions() {
        // A later change may have fixed it.
        let changed_ms = versions(facts, &one.site)
            .first()
            .map_or(0, |last| last.at_ms);
        if changed_ms <= time_before(facts, one.idle_s) + MARGIN_MS {
            let kind = (&one.site, one.status, one.is_from_origin);
            by_kind.entry(kind).or_default().push((edge, one));
        }
    }
    let found = by_kind
        .into_values()
        .filter_map(|reports| regression(facts, &reports));
    let mut found = Vec::from_iter(found);
    found.dedup_by(|a, b| a.id == b.id);
    found
}

/// Judges the edges' `reports` about one site, which all have the same status and source.
fn regression(facts: &Facts, reports: &[(&NodeId, &Regression)]) -> Option<Finding> {
    let all = reports
        .iter()
        .map(|(_, one)| (*one).clone())
        .reduce(combined)?;
    let site = &all.site;
    let since_ms = time_before(facts, all.for_s);
    let worked_ms = time_before(facts, all.worked_s);
    let change = change_before(facts, site, worked_ms, since_ms);
    let is_since_success = |version: &SiteVersion| {
        (worked_ms.saturating_sub(MARGIN_MS)..=since_ms + MARGIN_MS).contains(&version.at_ms)
    };
    let mut problems = facts.origin_problems();
    let evidence = Evidence {
        change: change.as_ref().map(|_| {
            if versions(facts, site).iter().any(is_since_success) {
                Change::SinceSuccess
            } else {
                Change::Earlier
            }
        }),
        nobody_succeeds: (facts.traffic.get(&**site))
            .is_some_and(|traffic| successes(traffic) == 0),
        refuses_edges: problems.any(|one| one.site == *site && one.is_forbidden),
    };
    let kind = match (severity(&all, evidence)?, versions(facts, site)) {
        // A deletion through the API is a decision, unlike a site that is missing from a file.
        (_, [last, before, ..])
            if last.action == SiteAction::Delete && before.action != SiteAction::File =>
        {
            Severity::Warn
        }
        (kind, _) => kind,
    };
    let edges = BTreeSet::from_iter(reports.iter().map(|(edge, _)| edge));
    let place = if evidence.nobody_succeeds || edges.len() == facts.health_reports().count() {
        String::new()
    } else {
        format!(" on {}", list(edges, SHOWN_MAX))
    };
    let hosts = BTreeSet::from_iter(reports.iter().map(|(_, one)| &one.host));
    let (summary, hint) = describe(&all, &list(hosts, SHOWN_MAX));
    let hint = format!("{hint}{}", change.unwrap_or_default());
    let finding = Finding::new(
        format!("regression-{site}"),
        kind,
        format!("{summary}{place}"),
        hint,
    );
    Some(finding.of_site(site).since(Some(since_ms)))
}

fn combined(one: Regression, other: Regression) -> Regression {
    Regression {
        requests: one.requests.saturating_add(other.requests),
        successes: one.successes.saturating_add(other.successes),
        hits: one.hits.saturating_add(other.hits),
        spread: one
            .spread
            .zip(other.spread)
            .map(|(one, other)| one.merged(&other)),
        has_many_urls: one.has_many_urls || other.has_many_urls,
        has_most_clients: one.has_most_clients || other.has_most_clients,
        is_cached: one.is_cached || other.is_cached,
        for_s: one.for_s.max(other.for_s),
        worked_s: one.worked_s.min(other.worked_s),
        ..one
    }
}

/// What else is known about a site with a regression.
#[derive(Clone, Copy, Default)]
struct Evidence {
    change: Option<Change>,
    /// Whether no recent request for the site has succeeded, on any edge.
    nobody_succeeds: bool,
    /// Whether the origin also refuses an edge's own request.
    refuses_edges: bool,
}

/// A change of the site that coincides with a regression.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The failing requests have not succeeded since.
    SinceSuccess,
    /// They have, but perhaps only from the cache.
    Earlier,
}

/// Checks whether a regression is more than the errors of one visitor or URL.
fn is_general(all: &Regression, evidence: Evidence) -> bool {
    let spread = all.spread.as_ref();
    let has_many_visitors = spread.is_none_or(Spread::has_many_visitors);
    let has_many_urls = spread.map_or(all.has_many_urls, Spread::has_many_urls);
    match all.status {
        // Long polls end this way, whatever has changed.
        499 => has_many_visitors && has_many_urls,
        _ if evidence.change == Some(Change::SinceSuccess) => true,
        // These do not depend on the visitor, or not on the URL.
        421 if !all.is_from_origin => true,
        413 if !all.is_from_origin => has_many_visitors,
        404 => has_many_urls,
        _ => has_many_urls && (has_many_visitors || evidence.refuses_edges),
    }
}

/// Decides whether a regression is a problem, and how severe.
fn severity(all: &Regression, evidence: Evidence) -> Option<Severity> {
    let has_change = evidence.change.is_some();
    let is_refusal = REFUSALS.contains(&all.status);
    let is_total = all.successes.saturating_mul(ERRORS_PER_SUCCESS_MIN) <= all.requests;
    // A refusal of a few clients is a rule against them, even after a change.
    let is_explained = evidence.refuses_edges || has_change && !is_refusal && is_total;
    if all.requests < REQUESTS_MIN
        || !is_general(all, evidence)
        || !(all.has_most_clients || is_explained)
    {
        return None;
    }
    if all.is_from_origin {
        let is_frequent = all.hits <= all.requests.saturating_mul(HITS_PER_ERROR_MAX);
        let is_widespread =
            all.has_many_urls && is_total && (is_frequent || evidence.refuses_edges);
        return (is_widespread || has_change || evidence.nobody_succeeds).then_some(Severity::Bad);
    }
    match all.status {
        413 | 421 => Some(Severity::Bad),
        // Logins and rate limits refuse visitors all the time.
        401 | 429 if !has_change => None,
        _ if evidence.nobody_succeeds => Some(Severity::Bad),
        // The owner may have meant it.
        _ => has_change.then_some(Severity::Warn),
    }
}

/// Returns the summary and the hint for a regression on these `hosts`.
fn describe(all: &Regression, hosts: &str) -> (String, String) {
    let Regression { site, status, .. } = all;
    let visitors_fail =
        format!("visitors of {site} get {status} for requests that used to succeed");
    let (summary, hint) = match status {
        _ if all.is_cached => {
            let hint = format!(
                "The edges have cached that response. When the origin is fixed, run `control-plane purge --site {site} \
                 --all`."
            );
            return (visitors_fail, hint);
        }
        499 => (
            format!("visitors of {site} give up waiting for requests that used to succeed"),
            "Check why the origin does not respond to them.",
        ),
        _ if all.is_from_origin => (
            format!("the origin of {site} responds with {status} to requests that used to succeed"),
            "Check the origin's log, and its last deployment.",
        ),
        421 => (
            format!(
                "{hosts}, served by {site} before, still has visitors, but no site or certificate"
            ),
            "If the host was removed on purpose, remove its DNS records too.",
        ),
        413 => (
            visitors_fail,
            "Their uploads exceed the site's `body_max` or the edges' `limits.body`.",
        ),
        _ => (
            visitors_fail,
            "Check the site's access rules; `control-plane explain URL` names the one that applies.",
        ),
    };
    (summary, hint.to_owned())
}

fn successes(traffic: &Traffic) -> u64 {
    let [_, successful, redirected, ..] = traffic.statuses;
    successful + redirected
}

const fn time_before(facts: &Facts, seconds: u64) -> u64 {
    facts.now_ms.saturating_sub(seconds.saturating_mul(1_000))
}

/// Returns the versions of a site, the newest first.
fn versions<'a>(facts: &'a Facts, site: &str) -> &'a [SiteVersion] {
    facts
        .histories
        .get(site)
        .map_or(&[], |history| &history.versions)
}

/// Describes the change of `site` that coincides with errors since `since_ms`, and how to undo it. That is the first
/// change since the requests last worked, or else the last one shortly before: the cache may have hidden its effect.
pub(super) fn change_before(
    facts: &Facts,
    site: &str,
    worked_ms: u64,
    since_ms: u64,
) -> Option<String> {
    let changes = versions(facts, site)
        .windows(2)
        .filter(|pair| pair[0].at_ms <= since_ms + MARGIN_MS);
    let first = changes
        .clone()
        .rfind(|pair| pair[0].at_ms + MARGIN_MS >= worked_ms);
    let last = changes
        .take(1)
        .find(|pair| pair[0].at_ms + COINCIDENCE_MS >= since_ms);
    let [change, before] = first.or(last)? else {
        return None;
    };
    // The version before a recovery is one that the edges had long replaced.
    if change.by.ends_with(crate::store::backup::IN_RECOVERY) {
        return None;
    }
    let verb = if change.action == SiteAction::Delete {
        "deleted"
    } else {
        "changed"
    };
    let undo = match (change.action, before.action) {
        (SiteAction::File, _) | (SiteAction::Delete, SiteAction::File) => format!(
            "put what `control-plane sites show {site} --version {}` prints back into the file, and reload",
            before.version
        ),
        (_, SiteAction::Delete) => return None,
        _ => format!(
            "run `control-plane sites rollback {site} --version {}`",
            before.version
        ),
    };
    let ago = span(facts.now_ms.saturating_sub(change.at_ms) / 1_000);
    Some(format!(
        " The site was {verb} {ago} ago by {}. To undo that, {undo}.",
        change.by
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use site::Site;
    use wire::{SiteHistory, UrlTag, VisitorTag};

    use super::{super::tests::healthy, *};

    #[test]
    fn server_errors_are_reported_unless_they_are_rare() {
        let mut facts = healthy();
        facts.sites = vec![Arc::new(Site::new("shop", &["a.test"], &["http://o"]))];
        for (requests, failed, count) in [(0, 0, 0), (2, 2, 0), (3, 3, 1), (100, 4, 0), (100, 5, 1)]
        {
            let traffic = facts.traffic.entry("shop".into()).or_default();
            traffic.requests = requests;
            traffic.statuses[4] = failed;
            assert_eq!(errors(&facts).len(), count, "{failed} of {requests}");
        }
    }

    #[test]
    fn errors_for_a_part_of_a_site_and_its_own_refusals_need_a_change() {
        let changed = Evidence {
            change: Some(Change::SinceSuccess),
            ..Evidence::default()
        };
        let silent = Evidence {
            nobody_succeeds: true,
            ..Evidence::default()
        };
        let nothing = Evidence::default();
        for (status, is_from_origin, successes, has_most_clients, evidence, expected) in [
            (404, true, 0, true, nothing, Some(Severity::Bad)),
            (404, true, 0, false, nothing, None),
            (404, true, 0, false, changed, Some(Severity::Bad)),
            (404, true, 20, true, nothing, None),
            (404, true, 20, true, changed, Some(Severity::Bad)),
            (403, false, 0, true, silent, Some(Severity::Bad)),
            (403, false, 0, false, changed, None),
            (403, false, 20, true, nothing, None),
            (403, false, 20, true, changed, Some(Severity::Warn)),
            (429, false, 0, true, silent, None),
            (429, false, 0, true, changed, Some(Severity::Warn)),
            (413, false, 20, true, nothing, Some(Severity::Bad)),
        ] {
            let all = Regression {
                status,
                is_from_origin,
                requests: 10,
                successes,
                has_most_clients,
                has_many_urls: true,
                ..Regression::default()
            };
            assert_eq!(severity(&all, evidence), expected, "{all:?}");
        }
    }

    #[test]
    fn the_advice_returns_to_the_last_version_that_worked() {
        let mut facts = healthy();
        let start_ms = facts.now_ms - 100_000;
        let version = |second: u64| SiteVersion {
            version: second,
            at_ms: start_ms + 1_000 * second,
            by: "ann".to_owned(),
            action: SiteAction::Put,
            current: false,
        };
        let history = SiteHistory {
            site: "www".to_owned(),
            in_file_of: None,
            versions: [52, 50, 20, 1].map(version).to_vec(),
        };
        facts.histories.insert("www".to_owned(), history);
        for (worked_s, since_s, expected) in [(50, 51, 20), (10, 60, 1), (90, 91, 50)] {
            let [worked_ms, since_ms] = [worked_s, since_s].map(|second| start_ms + 1_000 * second);
            let advice = change_before(&facts, "www", worked_ms, since_ms).unwrap();
            assert!(
                advice.contains(&format!("--version {expected}`")),
                "{advice}"
            );
        }
        // Undoing a recovery would lose what it has brought back.
        facts.histories.get_mut("www").unwrap().versions[0].by += crate::store::backup::IN_RECOVERY;
        assert_eq!(
            change_before(&facts, "www", facts.now_ms, facts.now_ms),
            None
        );
    }

    #[test]
    fn errors_of_one_visitor_or_url_need_a_change_since_their_last_success() {
        for (status, visitors, urls, change, is_reported) in [
            (401, 1, 6, None, false),
            (401, 2, 3, None, true),
            (499, 2, 3, None, true),
            (499, 6, 1, Some(Change::SinceSuccess), false),
            (404, 6, 1, None, false),
            (404, 1, 3, None, true),
            (401, 1, 1, Some(Change::Earlier), false),
            (401, 1, 1, Some(Change::SinceSuccess), true),
        ] {
            let mut spread = Spread::default();
            for n in 0..6 {
                spread.record(
                    VisitorTag(n % visitors),
                    UrlTag::of(&format!("/{}", n % urls)),
                    0,
                );
            }
            let all = Regression {
                status,
                is_from_origin: true,
                requests: 10,
                has_most_clients: true,
                spread: Some(spread),
                ..Regression::default()
            };
            let evidence = Evidence {
                change,
                nobody_succeeds: true,
                refuses_edges: false,
            };
            assert_eq!(severity(&all, evidence).is_some(), is_reported, "{all:?}");
        }
    }
}
