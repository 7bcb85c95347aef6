//! Tells the clients that an owner means to stop from those that a rule hits by accident. Pure.

use std::{collections::HashMap, net::IpAddr};

use cluster::site::access::{Access, Action};

use crate::telemetry::{
    agents::{is_browser, is_robot, is_welcome},
    records::recent::{Sample, Weighted},
};

/// Minimum number of requests of a scraper.
const SCRAPER_REQUESTS_MIN: u64 = 30;

/// A site, an agent, and for a browser its address, because many visitors share a browser's agent.
type Client<'a> = (&'a str, &'a str, Option<IpAddr>);

/// The scrapers of all sites: clients that send most of a site's requests, and behave like no browser or member.
pub(super) struct Robots<'a> {
    scrapers: Vec<Client<'a>>,
}

#[derive(Default)]
struct Behaviour {
    requests: u64,
    is_visitor: bool,
}

impl<'a> Robots<'a> {
    pub(super) fn among(recent: &'a [Weighted]) -> Self {
        let mut totals: HashMap<&str, u64> = HashMap::new();
        let mut clients: HashMap<Client<'_>, Behaviour> = HashMap::new();
        for Weighted { sample, weight } in recent {
            *totals.entry(&sample.site).or_default() += weight;
            let behaviour = clients.entry(client(sample)).or_default();
            behaviour.requests += weight;
            behaviour.is_visitor |= sample.headers.contains("\nauthorization:")
                || is_browser(sample.agent()) && is_page_file(sample);
        }
        let is_scraper = |((site, agent, _), behaviour): &(Client<'_>, Behaviour)| {
            behaviour.requests >= SCRAPER_REQUESTS_MIN
                && behaviour.requests * 2 > totals[site]
                && !behaviour.is_visitor
                && !is_welcome(agent)
        };
        let scrapers = clients.into_iter().filter(is_scraper);
        Self {
            scrapers: scrapers.map(|(client, _)| client).collect(),
        }
    }

    /// Checks whether a request comes from a scraper, or from a robot that is no search engine, monitor or feed reader.
    pub(super) fn has(&self, sample: &Sample) -> bool {
        is_unwelcome_robot(sample) || self.scrapers.contains(&client(sample))
    }

    /// Checks whether `rule` is probably meant to stop this request. A scraper looks like the one busy client of an
    /// API, so the rule must single it out.
    pub(super) fn is_target(&self, sample: &Sample, rule: &Access) -> bool {
        let singles_out = match rule.action {
            Action::Limit | Action::Challenge => true,
            _ if is_browser(sample.agent()) => !rule.addresses.is_empty(),
            _ => rule.selects_by_address() || !rule.agents.is_empty(),
        };
        is_unwelcome_robot(sample) || singles_out && self.has(sample)
    }
}

fn client(sample: &Sample) -> Client<'_> {
    let agent = sample.agent();
    let is_shared = agent.is_empty() || is_browser(agent);
    (&sample.site, agent, sample.address.filter(|_| is_shared))
}

fn is_unwelcome_robot(sample: &Sample) -> bool {
    is_robot(sample.agent().as_bytes()) && !is_welcome(sample.agent())
}

/// Checks whether a request is for a style sheet or a script, which scrapers do not need.
fn is_page_file(sample: &Sample) -> bool {
    [".css", ".js"]
        .iter()
        .any(|end| sample.path().ends_with(end))
}
