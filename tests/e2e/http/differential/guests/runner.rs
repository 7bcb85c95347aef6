//! Runs a scenario on a testbed, and records its history.

use std::{collections::VecDeque, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{
    application::Resource,
    scenario::{Fault, Scenario, View},
    testbed::Testbed,
};
use crate::http::differential::{
    client::Client,
    history::{History, Request, VISIT_ID, Visit},
};

/// The head start of views with a fault, so that edges coalesce the others with them. No check depends on it.
const HEAD_START: Duration = Duration::from_millis(10);

pub(super) async fn run(testbed: &Testbed, scenario: &Scenario) -> History {
    let mut visits = Vec::new();
    for views in &scenario.steps {
        testbed.run_of(scenario).step += 1;
        visits.extend(step(testbed, scenario, views).await);
    }
    visits.sort_by_key(|visit| visit.id);
    History {
        visits,
        exchanges: testbed.run_of(scenario).exchanges.clone(),
        ..History::default()
    }
}

/// Runs concurrent views. If an edge makes one wait for a delayed view although it must not, both time out.
async fn step(testbed: &Testbed, scenario: &Scenario, views: &[View]) -> Vec<Visit> {
    let delayed = views.iter().find(|view| view.fault == Some(Fault::Delay));
    let has_fault = views.iter().any(|view| view.fault.is_some());
    let start = async |view: &View| {
        if has_fault && view.fault.is_none() {
            sleep(HEAD_START).await;
        }
        browse(testbed, scenario, view).await
    };
    let (independent, others): (Vec<_>, Vec<_>) = (views.iter())
        .partition(|view| delayed.is_some_and(|delayed| scenario.must_not_wait(view, delayed)));
    let independent = async {
        let visits = join_all(independent.into_iter().map(&start)).await;
        if delayed.is_some() {
            testbed.run_of(scenario).gate.send_replace(true);
        }
        visits
    };
    let others = join_all(others.into_iter().map(&start));
    let (others, independent) = tokio::join!(others, independent);
    others.into_iter().chain(independent).flatten().collect()
}

/// Requests the entry point of `view`, and then its links, as a browser or player does.
async fn browse(testbed: &Testbed, scenario: &Scenario, view: &View) -> Vec<Visit> {
    let visitor = &scenario.visitors[view.visitor];
    // An edge may close a connection that has been idle since an earlier step.
    let mut client = Client::new(visitor.address, visitor.protocol);
    let application = &scenario.application;
    let edge = testbed.edge(view.edge);
    let mut queue = VecDeque::from([(&application.entry_points[view.entry_point], None)]);
    let mut visits = Vec::new();
    while let Some((target, referer)) = queue.pop_front() {
        let resource = application.resource(target).unwrap();
        let mut request = request(scenario, view, resource, referer);
        let id = testbed.run_of(scenario).add_visit(view.fault);
        request.headers.set(VISIT_ID, id);
        let sent = testbed.run_of(scenario).tick();
        let began = Instant::now();
        let (hints, response) = client.send(edge.http, &request).await;
        let has_links = (response.as_ref())
            .is_ok_and(|response| response.status < 300 && !response.body.is_empty());
        if view.follows_links && has_links {
            let links = resource.followed_links().iter();
            queue.extend(links.map(|link| (link, Some(target.as_str()))));
        }
        visits.push(Visit {
            id,
            address: client.address,
            edge: Some(edge.id.clone()),
            sent,
            finished: testbed.run_of(scenario).tick(),
            took: began.elapsed(),
            request,
            hints,
            response: response.map_err(|error| format!("{error:#}")),
        });
    }
    visits
}

fn request(
    scenario: &Scenario,
    view: &View,
    resource: &Resource,
    referer: Option<&str>,
) -> Request {
    let host = &scenario.site.host;
    let (destination, mode) = resource.kind.fetch_metadata();
    let mut headers = scenario.visitors[view.visitor].headers.clone();
    headers.set("host", host);
    headers.set("sec-fetch-dest", destination);
    headers.set("sec-fetch-mode", mode);
    if let Some(referer) = referer {
        headers.set("referer", format!("http://{host}{referer}"));
    }
    if let Some((name, value)) = view.header {
        headers.set(name, value);
    }
    Request {
        method: view.method.into(),
        target: resource.target.clone(),
        headers,
    }
}
