//! Changes in who is served: refusals, logins, challenges, redirects and HTTPS. Pure.

use std::{collections::HashSet, net::IpAddr};

use rule_engine::{public_endpoints::SchemeDecision, rules::navigation::accepts_html};
use serve::visitor::Scheme;
use settings::host::authority;
use site::{
    access::{Access, Action},
    https::{AUTO, INTERNAL},
    normal_host,
};

use super::{
    change::{Change, Finding, Versions},
    robots::Robots,
    undecided,
};
use crate::{
    admin::replay::{Decision, Exchange},
    telemetry::agents::is_browser,
};

/// The browsers, by address and agent, that would get a challenge instead of a page, and so could solve it.
pub(super) type Solvers<'a> = HashSet<(Option<IpAddr>, &'a str)>;

pub(super) fn solvers(changes: &[Change]) -> Solvers<'_> {
    let solving = changes.iter().filter(|change| {
        let mut rules = change.after.site.access.selected(change.after.checks);
        rules.any(|(_, rule)| rule.written.action == Action::Challenge)
            && change.exchange.is_page()
            && change.sample().is_read()
            && is_browser(change.sample().agent())
    });
    solving
        .map(|change| (change.sample().address, change.sample().agent()))
        .collect()
}

/// Compares the decisions of the rules without state.
pub(super) fn compare(change: &Change, versions: &Versions, robots: &Robots<'_>) -> Vec<Finding> {
    let sample = change.sample();
    let mut findings = Vec::from_iter(certificate(change, versions));
    let rules = &change.after.site.config.access;
    let undecided = undecided::reason(&change.after, &change.exchange);
    if *rules != change.before.site.config.access {
        findings.extend(undecided.clone().map(Finding::NotChecked));
    }
    if undecided::lacks_condition_values(change) {
        findings.push(Finding::NotChecked(undecided::CONDITION.to_owned()));
    }
    findings.extend(match (&change.before.decision, &change.after.decision) {
        // Either the request is from before that rule, or the sample does not show why it was allowed.
        (Decision::Refuse { .. }, _) => {
            undecided::reason(&change.before, &change.exchange).map(Finding::NotChecked)
        }
        (Decision::ToHttps, Decision::ToHttps) => None,
        (_, Decision::Refuse { rule: Some(_), .. }) if undecided.is_some() => None,
        (
            _,
            Decision::Refuse {
                status,
                cause,
                rule,
            },
        ) => {
            let rule = rule.and_then(|index| rules.get(index));
            let is_meant = rule.is_some_and(|rule| robots.is_target(sample, rule));
            Some(refusal(format!("get {status} {cause}"), is_meant))
        }
        (_, Decision::ToHttps) => Some(to_https(change, versions)),
        (Decision::Redirect { location: old, .. }, Decision::Redirect { location, .. })
            if old == location =>
        {
            None
        }
        (
            _,
            Decision::Redirect {
                status,
                location,
                template,
            },
        ) => Some(redirect(change, versions, *status, location, template)),
        (Decision::Respond(old), Decision::Respond(status)) if old == status => None,
        (_, Decision::Respond(status)) => Some(Finding::notable(format!(
            "get a fixed response with status {status}"
        ))),
        (Decision::Serve(_), Decision::Serve(_)) => None,
        (Decision::Respond(_), Decision::Serve(_)) => Some(Finding::intended(
            "go to an origin instead of a fixed response",
        )),
        (_, Decision::Serve(_)) => Some(Finding::intended("no longer be redirected")),
    });
    findings
}

/// Compares the logins, signed links, challenges and access services of a request that is not refused outright.
pub(super) fn compare_checks(
    change: &Change,
    robots: &Robots<'_>,
    solvers: &Solvers<'_>,
) -> Vec<Finding> {
    let sample = change.sample();
    let mut findings = Vec::new();
    if undecided::reason(&change.after, &change.exchange).is_some() {
        return findings;
    }
    for (number, rule) in change.new_checks() {
        let rule = &rule.written;
        let has_passed = (change.old_checks()).any(|old| old.written.action == rule.action);
        let refused = |result: &str| {
            let result = format!("get {result} from access rule {number}");
            refusal(result, robots.is_target(sample, rule))
        };
        let not_checked = |why| Finding::NotChecked(format!("access rule {number}: {why}"));
        findings.push(match rule.action {
            Action::Login | Action::Signed if has_passed => {
                not_checked("the sample has no passwords or tokens")
            }
            Action::Login => refused("401 and a password prompt"),
            Action::Signed => refused("403 for lack of a signed link"),
            Action::Check => not_checked("only its service can decide"),
            Action::Challenge if has_passed => continue,
            Action::Challenge if can_solve(rule, &change.exchange, solvers) => {
                Finding::intended(format!("first get a challenge from access rule {number}"))
            }
            Action::Challenge => refused("403 and a challenge that they cannot solve"),
            Action::Allow | Action::Deny | Action::Limit => continue,
        });
    }
    if change.before.needs_login() && !change.after.needs_login() {
        findings.push(Finding::harmful("no longer need a login or a signed link"));
    }
    findings
}

/// Checks whether the client of a request meets a challenge when it opens a page, and so can solve it.
fn can_solve(rule: &Access, exchange: &Exchange, solvers: &Solvers<'_>) -> bool {
    let sample = &exchange.sample;
    // The page itself may have come from another edge.
    let covers_page =
        rule.methods.is_empty() && (rule.paths.is_empty() || accepts_html(&exchange.headers));
    is_browser(sample.agent()) && covers_page || solvers.contains(&(sample.address, sample.agent()))
}

pub(super) fn refusal(result: String, is_meant: bool) -> Finding {
    if is_meant {
        Finding::intended(result)
    } else {
        Finding::harmful(result)
    }
}

fn to_https(change: &Change, versions: &Versions) -> Finding {
    let host = &change.sample().host;
    let has_certificate =
        versions.endpoints.decide(Scheme::Http, host, None) != SchemeDecision::Serve;
    let tls = &change.after.site.config.tls;
    let gets_certificate = tls.is_some() && *tls != change.before.site.config.tls;
    if has_certificate || versions.endpoints.may_be_behind_tls() {
        Finding::intended("be redirected to HTTPS")
    } else if gets_certificate && versions.endpoints.sees_https() {
        Finding::NotChecked("the redirect to HTTPS: the certificate is not there yet".to_owned())
    } else {
        Finding::harmful("be redirected to HTTPS, which the edge does not serve for their host")
    }
}

/// Checks a change of the certificate, for a request whose TLS this edge has terminated.
fn certificate(change: &Change, versions: &Versions) -> Option<Finding> {
    let tls = change.after.site.config.tls.as_deref();
    if change.sample().scheme != Scheme::Https || tls == change.before.site.config.tls.as_deref() {
        return None;
    }
    Some(match tls {
        Some(INTERNAL) => {
            Finding::harmful("get a certificate of the cluster's own CA, which browsers reject")
        }
        Some(name) if name != AUTO && !versions.certificates.iter().any(|own| own == name) => {
            Finding::harmful(format!("need the certificate {name}, which the edge lacks"))
        }
        _ => Finding::NotChecked("whether the new certificate covers all hosts".to_owned()),
    })
}

fn redirect(
    change: &Change,
    versions: &Versions,
    status: u16,
    location: &str,
    template: &str,
) -> Finding {
    let sample = change.sample();
    let result = format!("be redirected with {status} to {template}");
    // RFC 9110 §15.4: after these, clients send a GET.
    if !sample.is_read() && matches!(status, 301..=303) {
        return Finding::harmful(format!("{result}, and lose their method and body"));
    }
    let moves_host = location.contains("://")
        && location.ends_with(&*sample.target)
        && (versions.draft.select(&normal_host(authority(location)))).is_some();
    if moves_host {
        Finding::intended(result)
    } else {
        Finding::notable(result)
    }
}
