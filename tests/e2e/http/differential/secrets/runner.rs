//! Runs a scenario on a testbed, and records its history.

use std::{
    mem,
    sync::atomic::{AtomicUsize, Ordering},
};

use futures_util::future::join_all;

use super::{
    client::Client,
    history::{Headers, History, Request, VISIT_ID, Visit, header},
    scenario::{Scenario, Step},
    testbed::Testbed,
};

/// The visits of one scenario.
struct Runner<'a> {
    testbed: &'a Testbed,
    scenario: &'a Scenario,
    next_id: AtomicUsize,
}

pub(super) async fn run(testbed: &Testbed, scenario: &Scenario) -> History {
    let runner = Runner {
        testbed,
        scenario,
        next_id: AtomicUsize::new(0),
    };
    let addresses = scenario.visitors.iter().map(|visitor| visitor.address);
    let mut clients =
        Vec::from_iter(addresses.map(|address| Client::new(address, testbed.tls.clone())));
    let servers = &testbed.servers;
    let mut visits = Vec::new();
    for step in &scenario.steps {
        match step {
            Step::Outage(outage) => servers.with_run(scenario.seed, |run| run.outage = *outage),
            Step::Revocation(members) => {
                servers.with_run(scenario.seed, |run| run.revoked.clone_from(members));
            }
            Step::Requests(requests) => {
                servers.with_run(scenario.seed, |run| run.is_concurrent = requests.len() > 1);
                let browsing = clients
                    .iter_mut()
                    .enumerate()
                    .filter_map(|(visitor, client)| {
                        let request = requests.iter().find(|request| request.visitor == visitor)?;
                        Some(runner.browse(client, request))
                    });
                visits.extend(join_all(browsing).await.into_iter().flatten());
            }
        }
    }
    visits.sort_by_key(|visit| visit.id);
    let history = servers.with_run(scenario.seed, |run| mem::take(&mut run.history));
    History { visits, ..history }
}

impl Runner<'_> {
    /// Sends `request`. If it is a browser's and gets a page, loads the files that the page names.
    async fn browse(&self, client: &mut Client, request: &Request) -> Vec<Visit> {
        let page = self.visit(client, request.clone()).await;
        let is_shown = header(&request.headers, "sec-fetch-dest").is_some()
            && page.response.status == 200
            && header(&page.response.headers, "content-type") == Some("text/html");
        let links = page.response.body.split('"').filter(|text| {
            is_shown
                && text.starts_with("/static/")
                && (text.ends_with(".css") || text.ends_with(".png"))
        });
        let mut visits = Vec::new();
        for link in links {
            visits.push(self.visit(client, self.file_request(request, link)).await);
        }
        visits.push(page);
        visits
    }

    fn file_request(&self, page: &Request, link: &str) -> Request {
        let mut request = Request {
            method: "GET",
            target: link.to_owned(),
            signed_prefix: None,
            headers: self.scenario.visitors[page.visitor].headers.clone(),
            body: String::new(),
            trailers: Headers::new(),
            ..page.clone()
        };
        request.add("accept", "*/*");
        request.add("referer", page.url());
        request.add(
            "sec-fetch-dest",
            if link.ends_with(".css") {
                "style"
            } else {
                "image"
            },
        );
        request.add("sec-fetch-mode", "no-cors");
        request
    }

    async fn visit(&self, client: &mut Client, mut request: Request) -> Visit {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        request.add(VISIT_ID, id.to_string());
        let response = client.send(self.testbed.listener(&request), &request).await;
        let member = self.scenario.visitors[request.visitor].member;
        self.testbed
            .servers
            .with_run(self.scenario.seed, |run| Visit {
                id,
                request,
                response,
                is_revoked: run.is_revoked(member),
                is_origin_down: run.is_origin_down(),
            })
    }
}
