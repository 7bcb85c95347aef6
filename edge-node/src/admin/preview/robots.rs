//! Tells the clients that an owner means to stop from those that a rule hits by accident. Pure.

use std::{collections::HashMap, net::IpAddr};

use site::access::{Access, Action};

use crate::telemetry::{
    agents::{is_browser, is_robot, is_welcome},
    records::recent::{Sample, Weighted},
};

/// Minimum number of requests of a scraper, and of requests for missing URLs of a scanner.
const SCRAPER_REQUESTS_MIN: u64 = 30;
const SCANNER_MISSES_MIN: u64 = 3;

/// A site, an agent, and for a browser its address, because many visitors share a browser's agent.
type Client<'a> = (&'a str, &'a str, Option<IpAddr>);

/// The clients of all sites that behave like no browser or member, and that are scrapers or scanners.
pub(super) struct Robots<'a> {
    clients: HashMap<Client<'a>, Kind>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Sends most of a site's requests, from one address.
    Scraper,
    /// The same from several addresses, as the site's own app or a package manager does too.
    Crowd,
    /// Mostly requests URLs that do not exist.
    Scanner,
}

#[derive(Default)]
struct Behaviour {
    requests: u64,
    /// The number of requests that got 404 or 405.
    misses: u64,
    addresses: Addresses,
    is_visitor: bool,
}

/// The addresses that a client's requests came from.
#[derive(Clone, Copy, Default)]
enum Addresses {
    #[default]
    None,
    One(Option<IpAddr>),
    Several,
}

impl<'a> Robots<'a> {
    pub(super) fn among(recent: &'a [Weighted]) -> Self {
        let mut totals: HashMap<&str, u64> = HashMap::new();
        let mut clients: HashMap<Client<'_>, Behaviour> = HashMap::new();
        for Weighted { sample, weight } in recent {
            *totals.entry(&sample.site).or_default() += weight;
            clients
                .entry(client(sample))
                .or_default()
                .add(sample, *weight);
        }
        let clients = clients.into_iter().filter_map(|(client, behaviour)| {
            let (site, ..) = client;
            Some((client, behaviour.kind(totals[site])?))
        });
        Self {
            clients: clients.collect(),
        }
    }

    /// Checks whether a request comes from a scraper, a scanner, or a robot that is no search engine, monitor or feed reader.
    pub(super) fn has(&self, sample: &Sample) -> bool {
        is_unwelcome_robot(sample) || self.clients.contains_key(&client(sample))
    }

    /// Checks whether `rule` is probably meant to stop this request. A scraper looks like the one busy client of an
    /// API, so the rule must single it out.
    pub(super) fn is_target(&self, sample: &Sample, rule: &Access) -> bool {
        let names_it = if is_browser(sample.agent()) {
            !rule.addresses.is_empty()
        } else {
            rule.has_address_condition() || !rule.agents.is_empty()
        };
        match self.clients.get(&client(sample)) {
            _ if is_unwelcome_robot(sample) => true,
            Some(Kind::Scanner) => true,
            Some(Kind::Scraper) => {
                names_it || matches!(rule.action, Action::Limit | Action::Challenge)
            }
            Some(Kind::Crowd) => !rule.agents.is_empty() || !rule.addresses.is_empty(),
            None => false,
        }
    }
}

impl Behaviour {
    fn add(&mut self, sample: &Sample, weight: u64) {
        self.addresses = match self.addresses {
            Addresses::None => Addresses::One(sample.address),
            Addresses::One(address) if address == sample.address => Addresses::One(address),
            Addresses::One(_) | Addresses::Several => Addresses::Several,
        };
        self.requests += weight;
        if matches!(sample.status, 404 | 405) {
            self.misses += weight;
        }
        self.is_visitor |= is_welcome(sample.agent())
            || sample.has_header("authorization")
            || is_browser(sample.agent()) && (is_page_file(sample) || sample.has_header("cookie"));
    }

    /// Classifies a client of a site with `total` requests.
    fn kind(&self, total: u64) -> Option<Kind> {
        if self.is_visitor {
            None
        } else if self.misses >= SCANNER_MISSES_MIN && self.misses * 3 > self.requests * 2 {
            Some(Kind::Scanner)
        } else if self.requests < SCRAPER_REQUESTS_MIN || self.requests * 2 <= total {
            None
        } else if matches!(self.addresses, Addresses::One(_)) {
            Some(Kind::Scraper)
        } else {
            Some(Kind::Crowd)
        }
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
