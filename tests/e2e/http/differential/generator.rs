//! Generates a scenario from a seed: a site, an application, and the requests of several visitors.

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::{
    application::{Application, Audience, Content, Etag, Page, State, Support, modification_date},
    check::IDENTITY,
    history::{Headers, Request},
    site::{OBJECT_BYTES_MAX, Site},
};

/// The number of visitors in a scenario.
pub(super) const VISITORS: usize = 5;

/// Request headers that differ between guests, with their values. An empty value means that the header is absent.
pub(super) const VISITOR_HEADERS: [(&str, &[&str]); 6] = [
    ("accept", &["*/*", "text/html"]),
    ("accept-encoding", &["", "gzip"]),
    ("accept-language", &["", "de", "en"]),
    ("origin", &["", "https://a.test", "https://b.test"]),
    ("referer", &["", "https://a.test/", "https://b.test/"]),
    ("user-agent", &["desktop", "mobile"]),
];

/// Request headers by which applications recognise a visitor, besides `Cookie`.
const LOGIN_HEADERS: [&str; 8] = [
    "authorization",
    "authorization",
    "x-api-key",
    "private-token",
    "remote-user",
    "x-tenant",
    "sec-member",
    "accept-ticket",
];

/// Spellings of one URL, and last a different URL.
const SUFFIXES: [&str; 5] = [
    "~page?a=1&b=2",
    "%7Epage?a=1&b=2",
    "~page?b=2&a=1",
    "~page?a=1&b=2&fbclid=1",
    "~page?a=2&b=2",
];

pub(super) type Caching = &'static [(&'static str, &'static str)];

pub(super) const FRESH: [Caching; 6] = [
    &[("cache-control", "max-age=3600")],
    &[("cache-control", "public, max-age=3600")],
    &[("cache-control", "max-age=0, s-maxage=3600")],
    &[("cache-control", "max-age=3600, must-revalidate")],
    &[("cache-control", "max-age=3600, stale-while-revalidate=3600")],
    &[
        ("cache-control", "no-store"),
        ("cdn-cache-control", "max-age=3600"),
    ],
];
pub(super) const STALE: [Caching; 4] = [
    &[("cache-control", "no-cache")],
    &[("cache-control", "max-age=0")],
    &[("cache-control", "public, max-age=0, must-revalidate")],
    &[("expires", "Thu, 19 Nov 1981 08:52:00 GMT")],
];
/// Headers that frameworks send unasked with any file, even a personal one.
pub(super) const PUBLIC_WITHOUT_LIFETIME: [Caching; 4] = [
    // Express's `sendFile`.
    &[("cache-control", "public, max-age=0")],
    // Symfony's `BinaryFileResponse`.
    &[("cache-control", "public")],
    // PHP's PDF libraries.
    &[("cache-control", "public, must-revalidate, max-age=0")],
    &[("cache-control", "public, no-cache")],
];
pub(super) const UNCACHEABLE: [Caching; 5] = [
    &[("cache-control", "no-store")],
    &[("cache-control", "private")],
    &[("cache-control", "private, max-age=3600")],
    &[
        ("cache-control", "max-age=3600"),
        ("cdn-cache-control", "no-store"),
    ],
    &[
        ("cache-control", "private, no-store"),
        ("surrogate-control", "max-age=3600"),
    ],
];

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) site: Site,
    pub(super) application: Application,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug)]
pub(super) enum Step {
    /// Concurrent requests of different visitors. The next step starts when all have their responses.
    Requests(Vec<PlannedRequest>),
    /// The revision changes at the origin, without the edges' knowledge.
    Edit,
}

#[derive(Debug)]
pub(super) struct PlannedRequest {
    pub(super) visitor: usize,
    /// Selects the edge, modulo the number of edges.
    pub(super) edge: usize,
    /// The request. Its target is relative to the URL prefix of the test run.
    pub(super) request: Request,
}

impl Scenario {
    /// Generates a scenario. With an access service, the application recognises visitors by the copied header.
    pub(super) fn generate(seed: u64, is_checked: bool) -> Self {
        let mut generator = Generator(SmallRng::seed_from_u64(seed));
        let site = Site::ALL[usize::try_from(seed).expect("64 bits") % Site::ALL.len()];
        let login = generator.pick(if is_checked {
            &[IDENTITY]
        } else {
            &LOGIN_HEADERS
        });
        let respells = site == Site::QueryRules || generator.chance(15);
        // Edges guess no lifetime for a URL with a query other than a version.
        let single = [generator.pick(&["~page", "~page", "~page?v=2", SUFFIXES[0]])];
        let suffixes: &[_] = if respells { &SUFFIXES } else { &single };
        let application = match generator.0.random_range(0..100) {
            0..25 => generator.protected_file(site, login),
            25..55 => generator.public_page(site, login),
            _ => generator.application(site, login, suffixes),
        };
        let steps = generator.steps(&application, login, suffixes);
        Self {
            seed,
            site,
            application,
            steps,
        }
    }
}

/// Returns the HEAD request of an uptime monitor.
fn monitor(suffix: &str) -> Step {
    let request = Request {
        method: "HEAD".into(),
        target: format!("/{suffix}"),
        headers: Headers::from_iter([("user-agent", "monitor")]),
    };
    Step::Requests(vec![PlannedRequest {
        visitor: 0,
        edge: 0,
        request,
    }])
}

struct Generator(SmallRng);

impl Generator {
    /// Returns a file behind a login, by cookie or by the header `login`. A web server sends the same file to all
    /// members. A framework may send each their own, with the same modification time.
    fn protected_file(&mut self, site: Site, login: &'static str) -> Application {
        let guests = self.pick(&[Audience::SignedOut, Audience::Without(login)]);
        let refusal = Page {
            status: self.pick(&[302, 401, 403]),
            caching: &[],
        };
        let is_personal = self.chance(40);
        let caching: Caching = match site {
            _ if is_personal => self.pick(&PUBLIC_WITHOUT_LIFETIME),
            Site::Nextjs => &[("cache-control", "max-age=0, s-maxage=3600")],
            _ => self.pick::<Caching>(&[&[], &[], &[], &[("cache-control", "must-revalidate")]]),
        };
        let mut application = self.application(site, login, &SUFFIXES[..1]);
        // The owner's rule would let an edge join the ranges of different members.
        application.support.ranges &= !(is_personal && site.has_override());
        Application {
            inputs: guests.header().into_iter().collect(),
            personal_body: is_personal,
            // Django names the cookie whenever a view reads the session.
            vary: guests
                .header()
                .filter(|_| self.chance(30))
                .map(str::to_owned),
            page: Page {
                status: 200,
                caching,
            },
            exception: Some((guests, refusal)),
            canonical: None,
            content: Content::Document,
            last_modified: true,
            sets_cookie: None,
            ..application
        }
    }

    /// Returns a page with a lifetime that soon ends, to which middleware adds a personal header. Like most PHP pages,
    /// it may have no validators.
    fn public_page(&mut self, site: Site, login: &'static str) -> Application {
        let application = self.application(site, login, &SUFFIXES[..1]);
        let has_validators = self.chance(70);
        Application {
            inputs: vec![self.pick(&["cookie", login])],
            personal_body: false,
            vary: None,
            page: Page {
                status: 200,
                caching: self.pick(&FRESH),
            },
            exception: None,
            content: Content::Document,
            etag: application.etag.filter(|_| has_validators),
            last_modified: application.last_modified && has_validators,
            sets_cookie: None,
            aged_responses: self.pick(&[1, 3, 5]),
            ..application
        }
    }

    fn application(
        &mut self,
        site: Site,
        login: &'static str,
        suffixes: &[&'static str],
    ) -> Application {
        let exception = self.chance(25).then(|| self.exception(login));
        let mut inputs: Vec<_> = (0..self.pick(&[0, 1, 1, 1, 2]))
            .map(|_| {
                if self.chance(50) {
                    self.pick(&["cookie", "cookie", login])
                } else {
                    self.pick(&VISITOR_HEADERS).0
                }
            })
            .collect();
        inputs.extend(exception.and_then(|(audience, _)| audience.header()));
        inputs.sort_unstable();
        inputs.dedup();
        let declares_inputs = !inputs.is_empty() && self.chance(60);
        let vary = if declares_inputs {
            Some(inputs.join(", "))
        } else {
            self.chance(20)
                .then(|| self.pick(&["*", "accept-encoding", "user-agent"]).into())
        };
        let personal_body = !inputs.is_empty() && self.chance(70);
        let content = match self.0.random_range(0..10) {
            0 => Content::OneTimeToken,
            1 | 2 => Content::Counter,
            _ => Content::Document,
        };
        let revision_identifies_body =
            content != Content::Counter && (declares_inputs || !personal_body);
        let weak_etag = self.chance(25);
        let etag = self.pick(&[
            None,
            None,
            Some(Etag::PerBody),
            Some(Etag::PerRevision),
            Some(Etag::PerRevision),
        ]);
        let last_modified = self.chance(40);
        // A strong validator that stays the same for different bodies of one variant lets any cache join their ranges.
        let has_strong_collision = !revision_identifies_body
            && (last_modified || etag == Some(Etag::PerRevision) && !weak_etag);
        let page = Page {
            status: self.status(site),
            caching: self.caching(site),
        };
        let sets_cookie = self.pick(&[
            Audience::Everybody,
            Audience::Without("cookie"),
            Audience::SignedIn,
        ]);
        Application {
            inputs,
            personal_body,
            vary,
            page,
            exception,
            canonical: (suffixes.len() > 1 && self.chance(60)).then(|| self.pick(&suffixes[..3])),
            content,
            etag,
            weak_etag,
            last_modified,
            sets_cookie: self.chance(25).then_some(sets_cookie),
            aged_responses: self.pick(&[0, 0, 1, 1, 3]),
            support: Support {
                conditions: self.chance(85),
                ranges: !has_strong_collision && self.chance(90),
            },
            minimal_304: self.chance(50),
            body_bytes: self.body_bytes(site),
            compressible: self.chance(30),
            chunked: self.chance(20),
            early_hints: self.chance(15),
        }
    }

    fn status(&mut self, site: Site) -> u16 {
        // After a 404, the preset `static` requests other URLs in search of an index file.
        let missing = if site == Site::Static { 410 } else { 404 };
        if self.chance(75) {
            200
        } else {
            self.pick(&[204, 301, 302, 308, 403, missing, 410, 500])
        }
    }

    fn exception(&mut self, login: &'static str) -> (Audience, Page) {
        let (audience, status) = self.pick(&[
            (Audience::SignedIn, 200),
            (Audience::SignedIn, 200),
            (Audience::Without("cookie"), 302),
            (Audience::With(login), 200),
            (Audience::Without(login), 401),
            (Audience::ForeignReferer, 302),
            (Audience::ForeignReferer, 403),
        ]);
        let caching = if self.chance(70) {
            self.pick(&UNCACHEABLE)
        } else {
            self.caching(Site::Default)
        };
        (audience, Page { status, caching })
    }

    fn caching(&mut self, site: Site) -> Caching {
        let has_ttl = site == Site::DefaultTtl || site.has_ttl() || site.follows_redirects();
        if self.chance(if has_ttl { 60 } else { 25 }) {
            return &[];
        }
        let group = self.pick::<&[Caching]>(&[
            &FRESH,
            &FRESH,
            &FRESH,
            &STALE,
            &PUBLIC_WITHOUT_LIFETIME,
            &UNCACHEABLE,
        ]);
        self.pick(group)
    }

    fn body_bytes(&mut self, site: Site) -> usize {
        match self.0.random_range(0..100) {
            0..60 if site == Site::SmallObjects => 3 * OBJECT_BYTES_MAX,
            0..3 => 0,
            // More than one piece of 1 MiB.
            3..7 => 1_200_000,
            7..20 => 100_000,
            _ => self.0.random_range(100..5_000),
        }
    }

    fn steps(&mut self, application: &Application, login: &str, suffixes: &[&str]) -> Vec<Step> {
        let login = (application.inputs.contains(&login) || self.chance(15)).then_some(login);
        let visitors: Vec<_> = (0..VISITORS)
            .map(|visitor| self.visitor(visitor, login))
            .collect();
        let range_percent = self.pick(&[0, 15, 70]);
        let monitor_percent = self.pick(&[0, 50, 50]);
        let mut steps = Vec::new();
        let mut revision = 0;
        for _ in 0..self.0.random_range(4..10) {
            if self.chance(8) {
                steps.push(Step::Edit);
                revision += 1;
            }
            let mut order: Vec<usize> = (0..VISITORS).collect();
            order.shuffle(&mut self.0);
            order.truncate(self.pick(&[1, 1, 1, 1, 1, 3, VISITORS]));
            let mut requests = Vec::new();
            for visitor in order {
                let mut request = Request {
                    method: "GET".into(),
                    target: format!("/{}", self.pick(suffixes)),
                    headers: visitors[visitor].clone(),
                };
                if self.chance(4) {
                    request.method = "POST".into();
                    request.headers.set("content-length", 4);
                    revision += 1;
                } else {
                    self.refine(&mut request, application, revision, range_percent);
                }
                requests.push(PlannedRequest {
                    visitor,
                    edge: self.pick(&[0, 0, 0, 1, 2, 3]),
                    request,
                });
            }
            steps.push(Step::Requests(requests));
            if self.chance(monitor_percent) {
                steps.push(monitor(suffixes[0]));
            }
        }
        steps
    }

    /// Returns the headers that a visitor sends with each request.
    fn visitor(&mut self, visitor: usize, login: Option<&str>) -> Headers {
        let chosen = VISITOR_HEADERS.map(|(name, values)| (name, self.pick(values)));
        let present = chosen.into_iter().filter(|(_, value)| !value.is_empty());
        let mut headers: Headers = present.collect();
        if self.chance(25) {
            return headers;
        }
        let cookies = [
            (40, format!("_ga=GA1.1.{visitor}")),
            (20, format!("currency={}", self.pick(&["eur", "usd"]))),
            (50, format!("session={visitor}")),
        ];
        let cookies: Vec<_> = (cookies.into_iter())
            .filter_map(|(percent, cookie)| self.chance(percent).then_some(cookie))
            .collect();
        if !cookies.is_empty() {
            headers.set("cookie", cookies.join("; "));
        }
        if let Some(name) = login.filter(|_| self.chance(70)) {
            // Two visitors may share an account.
            headers.set(name, format!("Bearer {}", visitor % 4));
        }
        headers
    }

    /// Turns some GET requests into HEAD requests, reloads, range requests or conditional requests.
    fn refine(
        &mut self,
        request: &mut Request,
        application: &Application,
        revision: u64,
        range_percent: u32,
    ) {
        // The visitor has the current revision or the one before it.
        let revision = revision.saturating_sub(self.pick(&[0, 0, 1]));
        let state = State {
            revision,
            requests: 0,
        };
        let cached = application.full_response(request, state);
        let etag = cached.headers.get("etag").filter(|_| self.chance(80));
        let etag = etag.unwrap_or("\"unknown\"");
        let date = modification_date(revision);

        if self.chance(8) {
            request.method = "HEAD".into();
        } else if application.body_bytes > 0 && self.chance(range_percent) {
            let range = self.range(application.body_bytes);
            request.headers.set("range", range);
            if self.chance(25) {
                request.headers.set("if-range", self.pick(&[etag, &date]));
            }
        }
        // Without `Last-Modified`, a cache may compare dates with `Date`, which an origin does not.
        let conditions = [
            ("if-none-match", etag),
            ("if-none-match", etag),
            ("if-match", etag),
            ("if-modified-since", &date),
            ("if-unmodified-since", &date),
        ];
        let usable = if application.last_modified { 5 } else { 3 };
        if self.chance(20) {
            let (name, value) = self.pick(&conditions[..usable]);
            request.headers.set(name, value);
        }
        if self.chance(6) {
            let directive = self.pick(&["no-cache", "max-age=0", "no-store"]);
            request.headers.set("cache-control", directive);
        }
    }

    fn range(&mut self, length: usize) -> String {
        let first = self.0.random_range(0..length);
        match self.0.random_range(0..10) {
            0 => format!("bytes={length}-"),
            1 => "bytes=0-".into(),
            2 | 3 => "bytes=0-1".into(),
            4 => format!("bytes=-{}", length - first),
            5 | 6 => format!("bytes={first}-"),
            _ => format!("bytes={first}-{}", first + 99),
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.0).expect("at least one choice")
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.0.random_ratio(percent, 100)
    }
}
