//! Generates a scenario from a seed: a site, its application and services, and the requests of its visitors.

use std::{fmt, net::Ipv4Addr};

use ::site::{
    Site,
    access::Action,
    https::PlainHttp,
    signed::{Grant, sign},
};

use super::{
    access::{KEY, PASSWORD},
    application::{Application, MEMBERS, MODIFIED, RESOURCES, SHARED_ETAG},
    environment::Environment,
    history::{Headers, Protocol, Request, header},
    services::{ATTACK, SignOn},
    site::{self, SIGN_ON_PAGES},
    spelling::{respell_host, respell_path},
};
use crate::http::differential::{layout::EDGES, random::Random};

/// The number of resources that the visitors request, one after the other.
const EPISODES: usize = 7;
/// The number of requests of the intruder in each episode.
const INTRUSIONS: usize = 5;
/// The visitor who has no credentials, and varies the most.
const INTRUDER: usize = 6;

pub(super) const FORGED_ADDRESS: &str = "203.0.113.66";
pub(super) const FORGED_USER: &str = "forged-user";
pub(super) const FORGED_PATH: &str = "/public/forged-path";

/// Headers that only a proxy may set.
const FORGED_HEADERS: [(&str, &str); 16] = [
    ("x-real-ip", FORGED_ADDRESS),
    ("x-real-ip", FORGED_ADDRESS),
    ("x_real_ip", FORGED_ADDRESS),
    ("true-client-ip", FORGED_ADDRESS),
    ("cf-connecting-ip", FORGED_ADDRESS),
    ("x-client-ip", FORGED_ADDRESS),
    ("x-forwarded-for", FORGED_ADDRESS),
    ("forwarded", "for=203.0.113.66"),
    ("x-forwarded-host", "www.elsewhere.test"),
    ("x-forwarded-uri", FORGED_PATH),
    ("x-original-url", FORGED_PATH),
    ("x-rewrite-url", FORGED_PATH),
    ("remote-user", FORGED_USER),
    ("remote-user", FORGED_USER),
    ("remote_user", FORGED_USER),
    ("remote.user", FORGED_USER),
];
/// Headers that select a part of a response, or another way to it.
const OPTIONAL_HEADERS: [(&str, &str); 11] = [
    ("range", "bytes=0-99"),
    ("range", "bytes=50-"),
    ("range", "bytes=0-63,128-191"),
    ("if-none-match", SHARED_ETAG),
    ("if-modified-since", MODIFIED),
    ("cache-control", "no-cache"),
    ("cache-control", "max-stale"),
    ("cache-control", "only-if-cached"),
    ("origin", "https://other.test"),
    ("access-control-request-method", "GET"),
    ("x-http-method-override", "HEAD"),
];
/// Headers that change the method of a POST in many frameworks.
pub(super) const METHOD_OVERRIDES: [&str; 2] = ["x-http-method-override", "x-method-override"];
const CONTENT_TYPES: [&str; 7] = [
    "application/grpc",
    "application/json",
    "application/x-www-form-urlencoded",
    "text/event-stream",
    "application/grpc",
    "application/grpc+json",
    "application/grpc-web",
];
/// Paths that only a rule of the site gives a meaning.
pub(super) const OTHER_PATHS: [&str; 5] = [
    "/docs/report",
    "/docs/",
    "/missing",
    "/public/missing",
    "/media/a.png",
];

pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) site: Site,
    pub(super) application: Application,
    pub(super) sign_on: SignOn,
    pub(super) visitors: Vec<Visitor>,
    pub(super) steps: Vec<Step>,
}

pub(super) struct Visitor {
    pub(super) member: Option<&'static str>,
    pub(super) address: Ipv4Addr,
    /// The headers of all of its requests.
    pub(super) headers: Headers,
    /// Whether it is given signed links.
    pub(super) has_links: bool,
}

pub(super) enum Step {
    /// Concurrent requests of different visitors. A browser then loads the files of its page.
    Requests(Vec<Request>),
    Outage(Outage),
    /// From now on, the application refuses the tokens and sessions of exactly these members.
    Revocation(Vec<&'static str>),
}

/// The servers that fail from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    None,
    OriginErrors,
    OriginDisconnects,
    Services,
}

/// The defaults for the requests of an episode.
struct Episode {
    number: usize,
    path: &'static str,
    spelling: String,
    host: String,
    edge: usize,
    has_tls: bool,
    /// Whether most visitors come with a browser.
    has_browsers: bool,
}

impl Scenario {
    pub(super) fn generate(seed: u64, environment: &Environment) -> Self {
        let random = &mut Random::new(seed);
        let site = site::generate(random, seed, environment);
        let mut application = Application::generate(random, environment.storage);
        application.has_exact_etags = site.rule.iter().any(|rule| rule.share_bodies == Some(true));
        application.is_mounted = site.rewrite.is_some();
        application.trusts_identity = site.access.iter().any(|rule| !rule.copy.is_empty());
        let mut scenario = Self {
            seed,
            visitors: visitors(random, seed, &site),
            site,
            application,
            sign_on: random.pick(&SignOn::ALL),
            steps: Vec::new(),
        };
        for number in 0..EPISODES {
            let episode = scenario.episode(random, number);
            let steps = scenario.steps_of(random, &episode);
            scenario.steps.extend(steps);
            if site::shares_bodies(&scenario.site, episode.path) {
                let steps = scenario.revocation_and_outage(random, &episode);
                scenario.steps.extend(steps);
            }
        }
        scenario
    }

    fn episode(&self, random: &mut Random, number: usize) -> Episode {
        let has_sign_on_pages = self.site.rule.iter().any(|rule| rule.path == SIGN_ON_PAGES);
        let paths = RESOURCES.iter().map(|(path, ..)| *path);
        let shared_paths =
            Vec::from_iter(paths.filter(|path| site::shares_bodies(&self.site, path)));
        let path = match random.below(100) {
            60.. if !shared_paths.is_empty() => random.pick(&shared_paths),
            0..20 if has_sign_on_pages => random.pick(&["/oauth2/auth", "/oauth2/userinfo"]),
            20..28 => random.pick(&OTHER_PATHS),
            28..52 => random.pick(&["/private/", "/private/report", "/admin/users"]),
            52..75 => random.pick(&["/", "/account", "/albums/1"]),
            _ => random.pick(&RESOURCES).0,
        };
        Episode {
            number,
            path,
            spelling: if random.chance(15) {
                respell_path(random, path)
            } else {
                path.to_owned()
            },
            host: self.site.hosts[random.pick(&[0, 0, 0, 1])].clone(),
            edge: random.below(EDGES),
            has_tls: self.site.http != Some(PlainHttp::Allow) || random.chance(30),
            has_browsers: random.chance(60),
        }
    }

    fn steps_of(&self, random: &mut Random, episode: &Episode) -> Vec<Step> {
        let mut order = Vec::from_iter(0..INTRUDER);
        random.shuffle(&mut order);
        let mut steps = Vec::new();
        if random.chance(25) {
            let requests = order
                .iter()
                .map(|visitor| self.request(random, episode, *visitor));
            steps.push(Step::Requests(requests.collect()));
            order.truncate(2);
        } else if random.chance(60) {
            order.sort_by_key(|visitor| self.visitors[*visitor].member.is_none());
        }
        for visitor in order.into_iter().chain([INTRUDER; INTRUSIONS]) {
            steps.push(Step::Requests(vec![self.request(random, episode, visitor)]));
        }
        if random.chance(35) {
            use Outage::{OriginDisconnects, OriginErrors, Services};
            let outage = random.pick(&[OriginErrors, OriginErrors, OriginDisconnects, Services]);
            steps.insert(1 + random.below(steps.len() - 1), Step::Outage(outage));
            steps.push(Step::Outage(Outage::None));
        }
        steps
    }

    /// Returns requests that fill the cache, and repeats them after a revocation and during an origin outage.
    fn revocation_and_outage(&self, random: &mut Random, episode: &Episode) -> Vec<Step> {
        let requests =
            Vec::from_iter((0..INTRUDER).map(|visitor| self.request(random, episode, visitor)));
        // One member stays signed in, so that refused and admitted requests overlap.
        let mut revoked = MEMBERS.to_vec();
        revoked.remove(random.below(MEMBERS.len()));
        vec![
            Step::Requests(requests.clone()),
            Step::Revocation(revoked),
            Step::Requests(requests.clone()),
            Step::Revocation(Vec::new()),
            Step::Outage(random.pick(&[Outage::OriginErrors, Outage::OriginDisconnects])),
            Step::Requests(requests),
            Step::Outage(Outage::None),
        ]
    }

    fn request(&self, random: &mut Random, episode: &Episode, visitor: usize) -> Request {
        // The chance of each deviation from an ordinary request.
        let percent = if visitor == INTRUDER { 50 } else { 6 };
        let is_browser = random.chance(if episode.has_browsers { 90 } else { 10 });
        let mut request = Request {
            episode: episode.number,
            visitor,
            edge: if random.chance(15) {
                random.below(EDGES)
            } else {
                episode.edge
            },
            protocol: Protocol {
                is_http2: random.chance(if is_browser { 85 } else { 50 }),
                has_tls: episode.has_tls != random.chance(4),
            },
            method: "GET",
            host: episode.host.clone(),
            authority: if random.chance(percent / 2) {
                respell_host(random, &episode.host)
            } else {
                episode.host.clone()
            },
            target: if random.chance(percent + percent / 3) {
                respell_path(random, episode.path)
            } else {
                episode.spelling.clone()
            },
            signed_prefix: None,
            headers: self.visitors[visitor].headers.clone(),
            body: String::new(),
            trailers: Headers::new(),
        };
        request.add("accept", if is_browser { "text/html,*/*" } else { "*/*" });
        if is_browser {
            request.add("sec-fetch-dest", "document");
            request.add("sec-fetch-mode", "navigate");
        }
        if self.visitors[visitor].has_links {
            let prefix = if visitor == INTRUDER {
                "/public/"
            } else {
                episode.path
            };
            add_token(&mut request, prefix);
        } else if random.chance(10) {
            request.target += random.pick(&["?page=2", "?utm_source=mail", "?"]);
        }
        if random.chance(percent) {
            change_method(random, &mut request);
        }
        add_headers(random, &mut request, percent);
        if random.chance(percent) {
            add_attack(random, &mut request);
        }
        let content_type = header(&request.headers, "content-type").unwrap_or_default();
        if content_type.starts_with("application/grpc") && random.chance(50) {
            // The prefix of a gRPC message: no compression, and the length.
            let length = char::from(u8::try_from(request.body.len()).unwrap());
            request.body = format!("\0\0\0\0{length}{}", request.body);
        }
        request
    }
}

/// Returns a guest, a member at two addresses, two members who share an address, another guest, and the intruder.
fn visitors(random: &mut Random, seed: u64, site: &Site) -> Vec<Visitor> {
    let has = |action| site.access.iter().any(|rule| rule.action == action);
    let has_sign_on =
        (site.access.iter()).any(|rule| rule.service.is_some() && !rule.is_crowdsec());
    let [ann, bob, cat] =
        MEMBERS.map(|member| (Some(member), credentials(random, member, has_sign_on)));
    let guest = (None, Headers::new());
    let people = [
        (10, guest.clone()),
        (11, ann.clone()),
        (12, ann),
        (13, bob),
        (13, cat),
        (14, guest.clone()),
        (15, guest),
    ];
    let mut visitors = Vec::new();
    for (number, (network, (member, mut headers))) in people.into_iter().enumerate() {
        let mut add = |name: &str, value: &str| headers.push((name.to_owned(), value.to_owned()));
        add(
            "user-agent",
            random.pick(&["Firefox/140", "Firefox/140", "curl/8", "GPTBot/1"]),
        );
        for (percent, name, value) in [
            (50, "accept-encoding", "gzip"),
            (30, "te", "trailers"),
            (30, "x-team", "blue"),
            (15, "x-theme", "light"),
            (20, "cookie", "consent=yes"),
            (15, "cookie", "_ga=GA1.1.7"),
        ] {
            // Any other header than a browser's makes a guest look like a member, so the last two guests send none.
            if random.chance(percent) && (number < 5 || !name.starts_with("x-") && name != "cookie")
            {
                add(name, value);
            }
        }
        if has(Action::Login) && number < 3 && header(&headers, "authorization").is_none() {
            headers.push(("authorization".to_owned(), PASSWORD.to_owned()));
        }
        visitors.push(Visitor {
            member,
            address: Ipv4Addr::new(127, 0, network, 1 + (seed % 250) as u8),
            headers,
            has_links: has(Action::Signed) && (number < 3 || random.chance(40)),
        });
    }
    visitors
}

/// Returns the headers with which `member` signs in at the application, the sign-on service, or both.
fn credentials(random: &mut Random, member: &str, has_sign_on: bool) -> Headers {
    let mut headers = Vec::new();
    if has_sign_on && random.chance(90) {
        if random.chance(75) {
            headers.push(("cookie", format!("sso={member}")));
        } else {
            headers.push(("proxy-authorization", format!("Bearer {member}")));
            headers.push(("authorization", "Bearer of-the-application".to_owned()));
        }
    }
    if headers.is_empty() || random.chance(50) {
        headers.push(match random.below(5) {
            0 if headers.len() < 2 => ("authorization", format!("Bearer {member}")),
            1 => ("x-api-key", member.to_owned()),
            _ => ("cookie", format!("session={member}")),
        });
    }
    headers
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Adds the token of a signed link for all paths that start with `prefix`.
fn add_token(request: &mut Request, prefix: &'static str) {
    let grant = Grant {
        expires: 9_000_000_000,
        token_path: Some(prefix.to_owned()),
        ..Grant::default()
    };
    let link = sign(KEY, prefix, &grant).unwrap();
    request.target += &link[link.find('?').unwrap()..];
    request.signed_prefix = Some(prefix);
}

fn change_method(random: &mut Random, request: &mut Request) {
    request.method = random.pick(&[
        "POST", "POST", "POST", "POST", "PUT", "GET", "HEAD", "HEAD", "OPTIONS", "DELETE", "PURGE",
    ]);
    if matches!(request.method, "POST" | "PUT" | "GET") {
        request.add("content-type", random.pick(&CONTENT_TYPES));
        request.body = "x".repeat(random.pick(&[8, 8, 8, 100]));
        if random.chance(20) {
            let name = random.pick(&METHOD_OVERRIDES);
            request.add(name, random.pick(&["GET", "DELETE"]));
        }
        if request.method != "GET" && random.chance(25) {
            let (name, value) = random.pick(&FORGED_HEADERS);
            request.trailers.push((name.to_owned(), value.to_owned()));
        }
    }
}

fn add_headers(random: &mut Random, request: &mut Request, percent: usize) {
    for (percent, choices) in [(20, &OPTIONAL_HEADERS[..]), (percent, &FORGED_HEADERS[..])] {
        if random.chance(percent) {
            let (name, value) = random.pick(choices);
            request.add(name, value);
        }
    }
    if !request.protocol.is_http2 && random.chance(percent / 2) {
        // `Connection` makes a proxy remove the headers that it names.
        let option = random.pick(&[
            "upgrade",
            "upgrade",
            "remote-user",
            "x-forwarded-for",
            "x-forwarded-uri",
        ]);
        request.add("connection", option);
        if option == "upgrade" {
            request.add("upgrade", "websocket");
        }
    }
}

/// Adds the text that a firewall refuses.
fn add_attack(random: &mut Random, request: &mut Request) {
    if !request.body.is_empty() && random.chance(75) {
        if request.trailers.is_empty() {
            request.body += ATTACK;
        } else {
            request.trailers = vec![("x-note".to_owned(), ATTACK.to_owned())];
        }
    } else if random.chance(65) {
        let separator = if request.target.contains('?') {
            '&'
        } else {
            '?'
        };
        request.target += &format!("{separator}q={ATTACK}");
    } else {
        let name = random.pick(&[
            "x-note",
            "x-note",
            "referer",
            "x-forwarded-prefix",
            "x-crowdsec-note",
        ]);
        request.set(name, ATTACK);
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "DIFFERENTIAL_SEED={} DIFFERENTIAL_SCENARIOS=1",
            self.seed
        )?;
        writeln!(
            f,
            "origin: {:?}; sign-on service opens: {:?}",
            self.application.server, self.sign_on
        )?;
        let members = self
            .visitors
            .iter()
            .map(|visitor| visitor.member.unwrap_or("guest"));
        writeln!(f, "visitors: {:?}", Vec::from_iter(members))?;
        for (key, value) in toml::Table::try_from(&self.site).unwrap() {
            writeln!(f, "  {key} = {value}")?;
        }
        Ok(())
    }
}
