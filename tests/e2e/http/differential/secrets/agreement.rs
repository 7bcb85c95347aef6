//! `/explain` and previews predict what the proxy then does, for generated sites.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use anyhow::ensure;
use futures_util::future::join_all;
use harness::nodes::{
    cluster::{Cluster, Node},
    process::eventually,
};
use http::Method;
use serde_json::{Value, json};
use site::{Site, access::Action, https::PlainHttp};
use tokio::time::sleep;
use wire::Preview;

use super::{
    BATCH_SEEDS,
    application::RESOURCES,
    client::Client,
    history::{Request, VISIT_ID, header},
    scenario::{OTHER_PATHS, Scenario, Step},
    services::ATTACK,
    testbed::Testbed,
};
use crate::{
    SECOND,
    http::differential::{layout::Layout, wait_for_turn},
    security::tokens::call,
};

/// Returns a parameter of a `Cache-Status`.
fn parameter<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    let mut parameters = status
        .split(';')
        .filter_map(|text| text.trim().split_once('='));
    Some(
        parameters
            .find(|(own, _)| *own == name)?
            .1
            .trim_matches('"'),
    )
}

/// Returns the action that a `Cache-Status` shows. `None` if a password, a limit or a service has decided first.
fn action_of(status: &str) -> Option<&'static str> {
    match (parameter(status, "fwd"), parameter(status, "detail")) {
        (Some("bypass" | "method"), _) => Some("pass"),
        (Some(_), _) | (None, None) => Some("lookup"),
        (_, Some("denied" | "blocked" | "maintenance" | "ambiguous-path" | "plain-http")) => {
            Some("refuse")
        }
        (_, Some("redirect" | "to-https")) => Some("redirect"),
        (_, Some("preflight")) => Some("preflight"),
        (_, Some("respond" | "no-origin")) => Some("respond"),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_predicts_the_action_and_the_cache_key() {
    wait_for_turn().await;
    let (testbed, scenarios) =
        Box::pin(Testbed::start(Layout::Standalone, 0..2 * BATCH_SEEDS)).await;
    let runs = scenarios
        .iter()
        .map(|scenario| Box::pin(compare_explanations(&testbed, scenario)));
    let seen = BTreeSet::from_iter(join_all(runs).await.into_iter().flatten());
    assert!(
        seen.is_superset(&["lookup", "pass", "redirect", "refuse"].into()),
        "{seen:?}"
    );
}

/// Explains and then sends each request of `scenario`. Returns the actions that were compared.
async fn compare_explanations(testbed: &Testbed, scenario: &Scenario) -> Vec<&'static str> {
    let mut clients = Vec::from_iter(
        scenario
            .visitors
            .iter()
            .map(|visitor| Client::new(visitor.address, testbed.tls.clone())),
    );
    let requests = scenario.steps.iter().flat_map(|step| match step {
        Step::Requests(requests) => &requests[..],
        Step::Outage(_) | Step::Revocation(_) => &[],
    });
    // The key may include an identity that only the service knows.
    let has_identity = scenario
        .site
        .access
        .iter()
        .any(|rule| !rule.copy.is_empty());
    let mut compared = Vec::new();
    for mut request in requests.cloned() {
        request.add(VISIT_ID, "0");
        // `/explain` describes a request without a body.
        request.body.clear();
        request.trailers.clear();
        let explained = explain(
            &testbed.cluster.edges[0],
            &request,
            scenario.visitors[request.visitor].address,
        )
        .await;
        let response = clients[request.visitor]
            .send(testbed.listener(&request), &request)
            .await;
        let status = header(&response.headers, "cache-status").unwrap_or("detail=none");
        // These refusals depend on the response of a firewall or of the origin.
        let may_be_denied_later = format!("{request:?}").contains(ATTACK)
            || explained["why"].to_string().contains("denies the fallback");
        if let Some(action) =
            action_of(status).filter(|action| *action != "refuse" || !may_be_denied_later)
        {
            let key = parameter(status, "key").filter(|_| !has_identity);
            assert!(
                explained["action"] == action && key.is_none_or(|key| explained["key"] == key),
                "{scenario}\n{request:?}\n{status}\n{explained}"
            );
            compared.push(action);
        }
    }
    compared
}

async fn explain(edge: &Node, request: &Request, client: Ipv4Addr) -> Value {
    let escaped =
        |text: String| Vec::from_iter(text.bytes().map(|byte| format!("%{byte:02x}"))).concat();
    let mut target = format!(
        "/explain?method={}&client={client}&url={}",
        request.method,
        escaped(request.url())
    );
    for (name, value) in &request.headers {
        target += "&header=";
        target += &escaped(format!("{name}:{value}"));
    }
    edge.get_admin(&target).await.unwrap().json().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_predicts_the_refusals_and_redirects() {
    wait_for_turn().await;
    let (mut testbed, scenarios) = Box::pin(Testbed::start(Layout::Near, 0..BATCH_SEEDS)).await;
    let origin = testbed.servers.origin.url();
    let cluster = &mut testbed.cluster;
    let mut drafts = Vec::from_iter(scenarios.into_iter().map(|scenario| scenario.site));
    for site in &mut drafts {
        // Passwords, services and files are not part of a draft's decisions.
        site.origin_header = None;
        site.access.retain(|rule| {
            matches!(rule.action, Action::Allow | Action::Deny) && rule.addresses_file.is_none()
        });
        while site
            .access
            .pop_if(|rule| rule.action == Action::Allow)
            .is_some()
        {}
    }
    let without_rules = |site: &Site| Site {
        http: Some(PlainHttp::Allow),
        ..Site::new(&site.name, &[&site.hosts[0]], &[&origin])
    };
    apply(cluster, &Vec::from_iter(drafts.iter().map(without_rules))).await;
    let mut served = Vec::new();
    for site in &drafts {
        for path in RESOURCES.iter().map(|(path, ..)| *path).chain(OTHER_PATHS) {
            // An edge samples every request only up to 200 a second.
            sleep(SECOND / 100).await;
            let (status, _) = visit(cluster, site, path).await;
            served.extend((status < 400).then_some((site, path)));
        }
    }

    let control = cluster.control();
    let mut predicted = BTreeMap::<_, u64>::new();
    for site in &drafts {
        let draft = json!({"node": control.id, "sites": Vec::from_iter(drafts.iter().map(|other| if other == site { other.clone() } else { without_rules(other) }))});
        let previewing = eventually("the sample is replayed", async || {
            let previews = call(control, Method::POST, "/v1/preview", None, &draft)
                .await
                .json()?;
            let preview = &previews["sites"][&site.name];
            ensure!(
                preview["requests"] == RESOURCES.len() + OTHER_PATHS.len(),
                "{previews}"
            );
            Ok(serde_json::from_value::<Preview>(preview.clone())?)
        });
        for effect in previewing
            .await
            .unwrap()
            .effects
            .iter()
            .filter(|effect| !effect.is_from_trial)
        {
            for (start, action) in [("get 4", "refuse"), ("be redirected", "redirect")] {
                if effect.result.starts_with(start) {
                    *predicted.entry((&site.name, action)).or_default() += effect.count;
                }
            }
        }
    }

    apply(cluster, &drafts).await;
    let mut observed = BTreeMap::new();
    for (site, path) in served {
        if let (_, Some(action @ ("refuse" | "redirect"))) = visit(cluster, site, path).await {
            *observed.entry((&site.name, action)).or_default() += 1;
        }
    }
    assert_eq!(predicted, observed);
    assert!(observed.len() >= 5, "{observed:?}");
}

async fn visit(cluster: &Cluster, site: &Site, path: &str) -> (u16, Option<&'static str>) {
    let headers = [("host", &*site.hosts[0]), (VISIT_ID, "0")];
    let response = cluster.edges[0].get_with(path, &headers).await.unwrap();
    (
        response.status,
        response.header("cache-status").and_then(action_of),
    )
}

/// Replaces the sites in the control plane's file, and waits until the first edge has them.
async fn apply(cluster: &mut Cluster, sites: &[Site]) {
    let log = cluster.edges[0].log();
    let before = log.matching("sites applied").len();
    let control = cluster.control();
    let mut config = control.read_config().unwrap();
    config.insert("site".into(), toml::Value::try_from(sites).unwrap());
    control.write_config(&config).unwrap();
    control.process().signal_reload();
    eventually("the sites are applied", async || {
        ensure!(log.matching("sites applied").len() > before);
        Ok(())
    })
    .await
    .unwrap();
    cluster.settled().await.unwrap();
}
