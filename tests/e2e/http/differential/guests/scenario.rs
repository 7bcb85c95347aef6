//! Generates a scenario from a seed: a site, its application, and the steps of its visitors.

use std::{fmt, net::Ipv4Addr};

use super::{
    application::{Application, ENTRY_POINTS},
    site::{Settings, Site},
};
use crate::http::differential::{
    client::Protocol, generator::VISITOR_HEADERS, history::Headers, layout::EDGES, random::Random,
};

const VISITORS: u8 = 5;
const STEPS: usize = 16;

const SESSION_COOKIE: &str = "session";
pub(super) const ANALYTICS_COOKIE: &str = "_ga";
/// Cookies of a consent banner, a marketing script and a load balancer. They change pages, but not static files.
pub(super) const PAGE_COOKIES: [&str; 3] = ["CookieConsent", "hubspotutk", "SERVERID"];

const OPTIONAL_HEADERS: [(&str, &str); 6] = [
    ("cache-control", "max-stale"),
    ("cache-control", "stale-if-error=3600"),
    ("cache-control", "no-cache"),
    ("cache-control", "max-age=0"),
    ("cache-control", "only-if-cached"),
    ("range", "bytes=0-"),
];

pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) site: Site,
    pub(super) application: Application,
    pub(super) visitors: Vec<Visitor>,
    /// The views of each step are concurrent, and by different visitors.
    pub(super) steps: Vec<Vec<View>>,
}

pub(super) struct Visitor {
    pub(super) address: Ipv4Addr,
    pub(super) protocol: Protocol,
    /// The headers of all of its requests.
    pub(super) headers: Headers,
}

/// A visitor's request for an entry point, and possibly for its links.
pub(super) struct View {
    pub(super) visitor: usize,
    pub(super) edge: usize,
    pub(super) entry_point: usize,
    pub(super) method: &'static str,
    pub(super) follows_links: bool,
    pub(super) header: Option<(&'static str, &'static str)>,
    pub(super) fault: Option<Fault>,
}

/// How the origin fails for one visitor, while it serves the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Status(u16),
    Disconnect,
    /// The response is not HTTP, as when a script prints a warning before its headers.
    Garbage,
    /// The response takes longer than an edge with a stale copy waits. It also comes only after the end of all views
    /// that [must not wait](Scenario::must_not_wait) for it.
    Delay,
}

impl Scenario {
    pub(super) fn generate(seed: u64, settings: &[Settings]) -> Self {
        let random = &mut Random::new(seed);
        let member_percent = random.pick(&[0, 20, 20, 60, 90]);
        Self {
            seed,
            application: Application::generate(random),
            visitors: (0..VISITORS)
                .map(|number| visitor(random, seed, number, member_percent))
                .collect(),
            steps: steps(random),
            site: Site::generate(random, seed, settings),
        }
    }

    /// Checks whether `view` must end although the origin holds back the response for `delayed`.
    pub(super) fn must_not_wait(&self, view: &View, delayed: &View) -> bool {
        let target = &self.application.entry_points[delayed.entry_point];
        let resource = self.application.resource(target).unwrap();
        let has_member = [view, delayed]
            .iter()
            .any(|view| is_member(&self.visitors[view.visitor].headers));
        view.visitor != delayed.visitor && has_member && !resource.looks_shareable()
    }
}

/// Checks whether a request has a cookie that is a credential for every kind of resource.
pub(super) fn is_member(headers: &Headers) -> bool {
    headers.cookie(SESSION_COOKIE).is_some()
}

fn visitor(random: &mut Random, seed: u64, number: u8, member_percent: usize) -> Visitor {
    let chosen = VISITOR_HEADERS.map(|(name, values)| (name, random.pick(values)));
    let present = chosen.into_iter().filter(|(_, value)| !value.is_empty());
    let mut headers: Headers = present.collect();
    if random.chance(30) {
        headers.set("sec-gpc", 1);
    }
    let cookies = [
        (30, ANALYTICS_COOKIE),
        (20, random.pick(&PAGE_COOKIES)),
        (member_percent, SESSION_COOKIE),
    ];
    let cookies = cookies
        .iter()
        .filter(|(percent, _)| random.chance(*percent));
    let cookies = Vec::from_iter(cookies.map(|(_, name)| format!("{name}={number}")));
    if !cookies.is_empty() {
        headers.set("cookie", cookies.join("; "));
    }
    Visitor {
        address: Ipv4Addr::new(127, 0, 10 + number, 1 + (seed % 250) as u8),
        protocol: random.pick(&[Protocol::Http1, Protocol::Http2]),
        headers,
    }
}

fn steps(random: &mut Random) -> Vec<Vec<View>> {
    let usual_edge = random.below(EDGES);
    let fault_percent = random.pick(&[0, 10, 25]);
    let head_percent = random.pick(&[0, 5, 30]);
    // A delay takes real time, so there is only one. It comes when the caches are empty, or filled.
    let delayed_step = if random.chance(30) {
        0
    } else {
        STEPS / 2 + random.below(STEPS / 2 - 1)
    };
    let mut steps = Vec::new();
    for step in 0..STEPS {
        let mut visitors = Vec::from_iter(0..usize::from(VISITORS));
        random.shuffle(&mut visitors);
        // Requests are coalesced most often before an edge knows that their responses are uncacheable.
        let is_crowd = random.chance(if step < 2 { 70 } else { 15 });
        if !is_crowd {
            visitors.truncate(random.pick(&[1, 1, 1, 3, 5]));
        }
        let common_entry_point = is_crowd.then(|| random.below(ENTRY_POINTS));
        let mut views = Vec::from_iter(visitors.into_iter().map(|visitor| View {
            visitor,
            edge: if random.chance(25) {
                random.below(EDGES)
            } else {
                usual_edge
            },
            entry_point: common_entry_point.unwrap_or_else(|| random.below(ENTRY_POINTS)),
            method: if random.chance(head_percent) {
                "HEAD"
            } else {
                "GET"
            },
            follows_links: random.chance(if step < STEPS / 4 { 85 } else { 30 }),
            header: random.chance(20).then(|| random.pick(&OPTIONAL_HEADERS)),
            fault: random.chance(fault_percent).then(|| error(random)),
        }));
        if step == delayed_step {
            views[0].fault = Some(Fault::Delay);
            views[0].follows_links = false;
        }
        steps.push(views);
    }
    steps
}

fn error(random: &mut Random) -> Fault {
    if random.chance(35) {
        random.pick(&[Fault::Disconnect, Fault::Garbage, Fault::Garbage])
    } else {
        Fault::Status(random.pick(&[403, 429, 429, 500, 503]))
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, site, .. } = self;
        write!(
            f,
            "DIFFERENTIAL_SEED={seed} DIFFERENTIAL_SCENARIOS=1, {site:?}"
        )
    }
}
