//! Rules about sites: their switches, origins and certificates. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use membership::node::{NodeId, Role};
use site::{Site, access::Access, origin::Origin};
use wire::{CertificateKind, CertificateState, CertificateStatus, OriginProblem, origin_id};

use super::{Finding, site_page};
use crate::doctor::{
    Facts, Severity,
    format::{list, sentence, span},
};

/// Maximum number of edges or names named in one message.
const SHOWN_MAX: usize = 3;

/// Finds what is kept although the configuration file lacks it, or ignored although the file has it.
pub(super) fn absent_settings(facts: &Facts) -> Vec<Finding> {
    let orphans = (!facts.orphans.is_empty()).then(|| {
        let names = list(&facts.orphans, SHOWN_MAX);
        let summary = format!("edges still serve {names}, although the configuration file had no [[site]] at a start");
        let hint = "Put the sites back into the file, and reload the control plane. Or keep them with \
            `control-plane sites apply`, or end them with `control-plane sites delete`.";
        Finding::warn("kept-sites", summary, hint)
    });
    let private = facts.is_private_kept.then(|| {
        let summary = "origins.allow_private is missing from the configuration, so sites keep their private origins";
        let hint = "Put it back, or set it to false to cut them off. Then reload the control plane.";
        Finding::warn("kept-origins", summary, hint)
    });
    let outdated = (!facts.outdated_in_file.is_empty()).then(|| {
        let names = list(&facts.outdated_in_file, SHOWN_MAX);
        let summary = format!("the configuration file has an outdated definition of {names}, which is ignored");
        let hint = "Copy the settings from `control-plane sites show NAME`, writing `[[site.access]]` for `[[access]]` and \
            so on, or remove the site if it was deleted. Then reload. \
            Any edit of the site in the file applies its whole definition again.";
        Finding::warn("outdated-file", summary, hint)
    });
    let adopted = (!facts.adopted_in_file.is_empty()).then(|| {
        let names = list(&facts.adopted_in_file, SHOWN_MAX);
        let summary = format!("the configuration file still defines {names}, which is ignored since `sites adopt`");
        let hint = "Remove the [[site]] from the file, and reload the control plane. Edges keep serving the site.";
        Finding::warn("adopted-sites", summary, hint)
    });
    [orphans, outdated, adopted, private]
        .into_iter()
        .flatten()
        .collect()
}

/// Finds nodes whose release does not support the settings of a site.
pub(super) fn older_nodes(facts: &Facts) -> Vec<Finding> {
    let finding = |(node, (role, generation)): (&NodeId, &(Role, u32))| {
        let sites = facts
            .sites
            .iter()
            .filter(|site| site.required_key(*generation).is_some());
        let sites: Vec<_> = sites.collect();
        let first = &sites.first()?.name;
        let key = sites.first()?.required_key(*generation)?;
        let sites = list(sites.iter().map(|site| &site.name), SHOWN_MAX);
        let (summary, or) = match role {
            Role::Edge => (format!("{node} denies all requests for {sites}"), "drain"),
            Role::Control => (format!("{node} cannot distribute {sites}"), "stop"),
        };
        let hint = format!(
            "Its release does not support {key}, which {first} uses. Upgrade this node, or {or} it."
        );
        Some(Finding::bad(format!("older-{node}"), summary, hint).at(node))
    };
    facts.lacking_site_keys.iter().filter_map(finding).collect()
}

/// Finds sites in maintenance or development mode.
pub(super) fn switches(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    for site in &facts.sites {
        let name = &site.name;
        let mut add = |command: &str, summary: String| {
            let hint = format!("`control-plane sites {command} {name} --off` ends it.");
            found.push(Finding::warn(format!("{command}-{name}"), summary, hint).of_site(name));
        };
        if site.maintenance.is_some() {
            add(
                "maintenance",
                format!("{name} is in maintenance mode: visitors get 503"),
            );
        }
        if let Some(until_ms) = site.develop_until_ms {
            let left = span(until_ms.saturating_sub(facts.now_ms) / 1_000);
            add(
                "develop",
                format!("{name} is in development mode: nothing is cached for another {left}"),
            );
        }
    }
    found
}

/// Finds edges that cannot load an address list.
pub(super) fn address_files(facts: &Facts) -> Vec<Finding> {
    let findings = facts.health_reports().filter_map(|(node, health)| {
        let worst = (health.address_files.iter()).min_by_key(|file| file.has_previous)?;
        let (kind, effect) = if worst.has_previous {
            (Severity::Warn, "uses the previous version")
        } else {
            (Severity::Bad, "its rules fail closed")
        };
        let id = &node.status.id;
        let summary = format!("{id} cannot load an address list, and {effect}");
        let hint = format!("Correct the file on that edge: {}", worst.error);
        Some(Finding::new(format!("addresses-{id}"), kind, summary, hint).at(id))
    });
    findings.collect()
}

/// Finds origins and access services that edges report as failing.
pub(super) fn origins(facts: &Facts) -> Vec<Finding> {
    let mut failing: BTreeMap<(&str, &str), Vec<(&NodeId, &OriginProblem)>> = BTreeMap::new();
    let mut edges = 0;
    for (node, health) in facts.health_reports() {
        edges += 1;
        // An origin may refuse everybody without a login.
        for trouble in health.origins.iter().filter(|one| !one.is_forbidden) {
            let traffic = facts.traffic.get(&*trouble.site);
            if trouble.may_be_personal
                && traffic.is_some_and(|traffic| !matches!(traffic.statuses, [_, 0, ..]))
            {
                continue;
            }
            let key = (trouble.site.as_str(), trouble.origin.as_str());
            let reporters = failing.entry(key).or_default();
            reporters.push((&node.status.id, trouble));
        }
    }
    let failing_now: BTreeSet<_> = failing.keys().copied().collect();
    let finding = |((site, origin), reporters): ((&str, &str), Vec<(&NodeId, &OriginProblem)>)| {
        let longest = reporters.iter().max_by_key(|(_, trouble)| trouble.for_s)?.1;
        let by = if reporters.len() == edges {
            String::new()
        } else {
            let nodes = reporters.iter().map(|(node, _)| node);
            format!(", as seen from {}", list(nodes, SHOWN_MAX))
        };
        // An edge may still report a site or a server that has been removed.
        let known = facts.sites.iter().find(|known| known.name == site)?;
        let (role, kind) = role_of(known, origin, &failing_now)?;
        let summary = format!("the {role} {origin} of {site} {}{by}", longest.what);
        let detail = if longest.detail.is_empty() {
            String::new()
        } else {
            format!(" {}", sentence(&longest.detail))
        };
        let since_ms = facts
            .now_ms
            .saturating_sub(longest.for_s.saturating_mul(1_000));
        let change = super::outcomes::change_before(facts, site, since_ms, since_ms);
        let hint = format!(
            "{}{detail}{}",
            sentence(&longest.hint),
            change.unwrap_or_default()
        );
        let id = origin_id(site, origin);
        let since = (longest.for_s > 0).then_some(since_ms);
        let finding = Finding::new(format!("origin-{id}"), kind, summary, hint);
        Some(Finding {
            node: Some(id),
            ..finding.of_site(site).since(since)
        })
    };
    failing.into_iter().filter_map(finding).collect()
}

/// Returns what the failing server `name` is to a site, and how severe its failure is. `failing` has all failing
/// servers, each with its site.
fn role_of(
    site: &Site,
    name: &str,
    failing: &BTreeSet<(&str, &str)>,
) -> Option<(&'static str, Severity)> {
    let uses = |rule: &&Access| rule.service.as_ref().is_some_and(|own| own.name() == name);
    let (role, is_served) = if site.all_origins().any(|own| own.url == name) {
        let works = |other: &Origin| !failing.contains(&(&*site.name, &*other.url));
        ("origin", site.origins.iter().any(works))
    } else {
        let mut rules = site.access.iter().filter(uses).peekable();
        rules.peek()?;
        ("access service", rules.all(Access::fails_open))
    };
    Some((
        role,
        if is_served {
            Severity::Warn
        } else {
            Severity::Bad
        },
    ))
}

/// Finds certificates of an internal CA that the store has lost. Their successors will have a new root.
pub(super) fn earlier_root(facts: &Facts) -> Vec<Finding> {
    let earlier = facts.certificates.iter().filter(|one| {
        let is_internal = matches!(CertificateKind::id(&one.id), CertificateKind::Internal(_));
        is_internal
            && !one.sites.is_empty()
            && one.issuer.is_some()
            && one.issuer != facts.internal_ca
    });
    let Some(first) = earlier.min_by_key(|one| one.renews_at) else {
        return Vec::new();
    };
    let left = span(first.renews_at.unwrap_or(0).saturating_sub(facts.now_ms) / 1_000);
    let summary = format!("the internal CA was lost, and certificates get a new root in {left}");
    let hint = format!(
        "Before that, install the root that `control-plane certificates root` prints on all clients, or restore a \
         backup. `control-plane certificates renew {}` changes the first one now.",
        first.id
    );
    vec![Finding::warn("root", summary, hint)]
}

/// Finds certificates that sites need and that are missing, or expire without a renewal.
pub(super) fn certificates(facts: &Facts) -> Vec<Finding> {
    let needed = facts
        .certificates
        .iter()
        .filter(|one| !one.sites.is_empty());
    let statuses = needed.filter_map(|status| certificate(status, facts.now_ms));
    let uncovered = facts.uncovered.iter().map(|one| {
        let site = &one.site;
        let name = &one.certificate;
        let hosts = list(&one.hosts, SHOWN_MAX);
        let summary = format!("the certificate {name} of {site} does not cover {hosts}");
        let hint = format!(
            "Upload one that covers all hosts of the site: `control-plane certificates put {name} --cert FILE --key \
             FILE`."
        );
        let id = format!("uncovered-{site}");
        Finding::bad(id, summary, hint).of_site(site)
    });
    let mut missing: BTreeMap<&str, Vec<&NodeId>> = BTreeMap::new();
    for (node, health) in facts.health_reports() {
        for name in &health.lacks_certificates {
            missing.entry(name).or_default().push(&node.status.id);
        }
    }
    let missing = missing.into_iter().map(|(name, edges)| {
        let summary = format!(
            "the certificate {name} is missing on {}",
            list(edges, SHOWN_MAX)
        );
        let hint = format!(
            "Sites refer to it. Upload it with `control-plane certificates put {name} --cert FILE --key FILE`."
        );
        Finding::bad(format!("missing-{name}"), summary, hint).on_page("#/certificates")
    });
    statuses.chain(uncovered).chain(missing).collect()
}

fn certificate(status: &CertificateStatus, now_ms: u64) -> Option<Finding> {
    let of = CertificateKind::id(&status.id);
    let own = of.name();
    let named = match of {
        CertificateKind::Uploaded(name) => format!("the certificate {name}"),
        CertificateKind::Auto(host) | CertificateKind::Internal(host) => {
            format!("the certificate of {host}")
        }
    };
    let failure = status.failure.as_deref();
    let left_s = status.not_after.unwrap_or_default().saturating_sub(now_ms) / 1_000;
    let (kind, summary) = match (status.state, failure) {
        (CertificateState::Expired, _) => (Severity::Bad, format!("{named} has expired")),
        (CertificateState::Ending, _) => (
            Severity::Bad,
            format!("{named} expires in {}", span(left_s)),
        ),
        (CertificateState::Failed, _) => (Severity::Bad, format!("{own} cannot get a certificate")),
        (CertificateState::Impossible, _) => (Severity::Warn, format!("{own} has no certificate")),
        (CertificateState::Valid, Some(_)) => {
            (Severity::Warn, format!("{named} could not be renewed"))
        }
        // The certificate order has not failed, but advice in its status means that it cannot complete without the
        // operator.
        (CertificateState::Ordering, _) if status.advice.is_some() => {
            (Severity::Warn, format!("{own} has no certificate yet"))
        }
        (CertificateState::Valid | CertificateState::Ordering, _) => return None,
    };
    let reason = failure.map(sentence);
    let hint = status.advice.as_deref().map(sentence);
    let then: Vec<_> = hint.into_iter().chain(reason).collect();
    let then = if then.is_empty() {
        format!(
            "`control-plane certificates show {}` has details.",
            status.id
        )
    } else {
        then.join(" ")
    };
    let finding = Finding::new(format!("certificate-{}", status.id), kind, summary, then);
    let href = match &status.sites[..] {
        [site] => format!("{}?at=certificates", site_page(site)),
        _ => "#/certificates".to_owned(),
    };
    Some(finding.on_page(href).since(status.failed_at))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use site::Site;
    use wire::EdgeHealth;

    use super::{
        super::tests::{healthy, run_rule},
        *,
    };
    use crate::doctor::{Health, UncoveredHosts};

    fn failing(for_s: u64) -> Health {
        let trouble = OriginProblem {
            site: "shop".into(),
            origin: "http://192.0.2.9:80".into(),
            what: "refuses connections".into(),
            detail: "os error 111".into(),
            hint: "start the server".into(),
            for_s,
            is_forbidden: false,
            may_be_personal: false,
        };
        Health::Reported(EdgeHealth {
            origins: vec![trouble],
            ..EdgeHealth::default()
        })
    }

    #[test]
    fn a_failing_origin_is_one_problem_however_many_edges_report_it() {
        let mut facts = healthy();
        let site = Site::new("shop", &["shop.example.com"], &["http://192.0.2.9:80"]);
        facts.nodes[1].health = failing(0);
        assert_eq!(origins(&facts), [], "the site was removed");
        facts.sites = vec![Arc::new(site)];
        let found = origins(&facts);
        assert_eq!(
            (found.len(), &*found[0].summary, &*found[0].hint),
            (
                1,
                "the origin http://192.0.2.9:80 of shop refuses connections, as seen from edge-1",
                "Start the server. Os error 111."
            )
        );
        assert_eq!(found[0].since, None);
        assert_eq!(found[0].node.as_deref(), Some("shop/192.0.2.9:80"));
        facts.nodes[2].health = failing(7);
        let found = origins(&facts);
        assert_eq!(found.len(), 1);
        assert!(
            found[0].summary.ends_with("refuses connections"),
            "{found:?}"
        );
        assert_eq!(found[0].since, Some(facts.now_ms - 7_000));
        assert_eq!(found[0].href, "#/sites/shop");
        assert_eq!(found[0].kind, Severity::Bad);
        let site = Site::new(
            "shop",
            &["shop.example.com"],
            &["http://192.0.2.9:80", "http://192.0.2.10"],
        );
        facts.sites = vec![Arc::new(site)];
        assert_eq!(
            origins(&facts)[0].kind,
            Severity::Warn,
            "the other origin is healthy"
        );
    }

    #[test]
    fn a_certificate_that_will_not_be_renewed_is_reported() {
        use CertificateState::{Ending, Expired, Failed, Impossible, Ordering, Valid};
        let status = |state, failure: Option<&str>, advice: Option<&str>| CertificateStatus {
            id: "auto:a.example.com".into(),
            state,
            version: 1,
            names: vec![],
            sites: vec!["a".into()],
            issuer: None,
            not_before: None,
            not_after: Some(healthy().now_ms + 3 * 86_400_000),
            renews_at: None,
            by: None,
            served_by: vec![],
            missing_at: vec![],
            failed_at: failure.map(|_| 5),
            failure: failure.map(str::to_owned),
            advice: advice.map(str::to_owned),
            chain: None,
        };
        for (status, expected) in [
            (status(Valid, None, None), None),
            (status(Ordering, None, None), None),
            (
                status(Ordering, None, Some("set listen.https")),
                Some("a.example.com has no certificate yet: Set listen.https."),
            ),
            (
                status(Valid, Some("no A record"), Some("add one")),
                Some(
                    "the certificate of a.example.com could not be renewed: Add one. No A record.",
                ),
            ),
            (
                status(Ending, None, None),
                Some("the certificate of a.example.com expires in 3 days: `control-plane cert"),
            ),
            (
                status(Expired, None, Some("upload it")),
                Some("the certificate of a.example.com has expired: Upload it."),
            ),
            (
                status(Failed, Some("refused"), None),
                Some("a.example.com cannot get a certificate: Refused."),
            ),
            (
                status(Impossible, Some("a wildcard"), None),
                Some("a.example.com has no certificate: A wildcard."),
            ),
        ] {
            let mut facts = healthy();
            facts.certificates = vec![status];
            let findings = run_rule(certificates, &facts);
            let text = findings.first().map(|(_, _, text)| text.as_str());
            assert_eq!(text.is_some(), expected.is_some(), "{findings:?}");
            if let (Some(text), Some(expected)) = (text, expected) {
                assert!(text.starts_with(expected), "{text}");
                assert_eq!(certificates(&facts)[0].href, "#/sites/a?at=certificates");
            }
            // No site uses the certificate.
            facts.certificates[0].sites.clear();
            assert_eq!(certificates(&facts), []);
        }
        let mut facts = healthy();
        facts.certificates = vec![CertificateStatus {
            id: "shop".into(),
            ..status(Expired, None, None)
        }];
        let summary = &certificates(&facts)[0].summary;
        assert_eq!(summary, "the certificate shop has expired");
    }

    #[test]
    fn missing_certificates_and_uncovered_hosts_are_reported() {
        let mut facts = healthy();
        facts.uncovered = vec![UncoveredHosts {
            site: "shop".into(),
            certificate: "www".into(),
            hosts: vec!["a.example".into()],
        }];
        for node in &mut facts.nodes[1..] {
            node.health = Health::Reported(EdgeHealth {
                lacks_certificates: vec!["img".into()],
                ..EdgeHealth::default()
            });
        }
        let found = certificates(&facts);
        let found: Vec<_> = found.iter().map(|one| &*one.summary).collect();
        let expected = [
            "the certificate www of shop does not cover a.example",
            "the certificate img is missing on edge-1 and edge-2",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn the_redirect_loop_of_one_visitor_is_no_problem_while_others_are_served() {
        let mut facts = healthy();
        facts.sites = vec![Arc::new(Site::new(
            "shop",
            &["a.test"],
            &["http://192.0.2.9:80"],
        ))];
        facts.nodes[1].health = failing(0);
        if let Health::Reported(health) = &mut facts.nodes[1].health {
            health.origins[0].may_be_personal = true;
        }
        assert_eq!(origins(&facts).len(), 1);
        facts.traffic.entry("shop".into()).or_default().statuses[1] = 1;
        assert_eq!(origins(&facts), []);
    }
}
