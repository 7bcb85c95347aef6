//! A generated application: resources that link to each other, and whose responses may differ for each request.

use std::{fmt::Write as _, time::Duration};

use super::site::FILES;
use crate::http::differential::{
    application::{LIFETIME_S, State, Support, modification_date, short_hash},
    generator::{Caching, FRESH, PUBLIC_WITHOUT_LIFETIME, STALE, UNCACHEABLE},
    history::{Headers, Request, Response},
    random::Random,
};

/// The number of URLs at which visitors start.
pub(super) const ENTRY_POINTS: usize = 4;

/// Headers that allow a stale copy.
const STALE_ALLOWED: [Caching; 2] = [
    &[("cache-control", "max-age=0, stale-if-error=3600")],
    &[("cache-control", "max-age=0, stale-while-revalidate=3600")],
];
const REVALIDATED: [Caching; 3] = [
    &[("cache-control", "no-cache")],
    &[("cache-control", "no-cache, stale-if-error=3600")],
    &[("cache-control", "must-revalidate")],
];
const UNSPECIFIED: [Caching; 1] = [&[]];

#[derive(Clone, Default)]
pub(super) struct Application {
    pub(super) entry_points: Vec<String>,
    pub(super) resources: Vec<Resource>,
}

#[derive(Clone, Debug)]
pub(super) struct Resource {
    pub(super) target: String,
    pub(super) kind: Kind,
    /// The targets that the body names.
    pub(super) links: Vec<String>,
    /// The time that the healthy origin takes.
    pub(super) latency: Duration,
    pub(super) is_chunked: bool,
    input: Input,
    has_vary: bool,
    caching: Caching,
    /// The number of initial steps in which `Age` has used up the origin's lifetime on arrival.
    aged_steps: u64,
    /// Whether different bodies have the same validators, as when those come from a file's size and time.
    has_colliding_validators: bool,
    has_etag: bool,
    has_last_modified: bool,
    sets_cookie: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Api,
    Download,
    Page,
    StyleSheet,
    Script,
    Image,
    MasterPlaylist,
    LivePlaylist,
    FinishedPlaylist,
    Segment,
}

/// The input that determines the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Nothing,
    Address,
    Time,
    Count,
    Header(&'static str),
}

impl Application {
    pub(super) fn generate(random: &mut Random) -> Self {
        use Kind::{Api, Download, LivePlaylist, MasterPlaylist, Page};
        let mut application = Self::default();
        for number in 0..ENTRY_POINTS {
            let kind = random.pick(&[Api, Api, Download, Page, Page, MasterPlaylist, LivePlaylist]);
            let target = application.add(random, kind, &number.to_string());
            application.entry_points.push(target);
        }
        application
    }

    /// Adds a resource and all that it links to. Returns its target.
    fn add(&mut self, random: &mut Random, kind: Kind, name: &str) -> String {
        let linked = match kind {
            Kind::Page => vec![Kind::Script, random.pick(&[Kind::StyleSheet, Kind::Image])],
            Kind::StyleSheet => vec![Kind::Image],
            Kind::MasterPlaylist => {
                vec![random.pick(&[Kind::LivePlaylist, Kind::FinishedPlaylist]); 2]
            }
            Kind::LivePlaylist | Kind::FinishedPlaylist => vec![Kind::Segment; 2],
            _ => Vec::new(),
        };
        let links = linked.into_iter().enumerate();
        let links = Vec::from_iter(
            links.map(|(number, kind)| self.add(random, kind, &format!("{name}/{number}"))),
        );
        let folder = if kind.is_file() && random.chance(60) {
            FILES
        } else {
            "/"
        };
        let (extension, _) = kind.format();
        let query = if random.chance(20) {
            random.pick(&["?v=2", "?expires=1&token=k7Qp2x"])
        } else {
            ""
        };
        let target = format!("{folder}{name}{extension}{query}");
        let group = caching_group(random, kind);
        let header = Input::Header(random.pick(&["cookie", "cookie", "origin", "sec-gpc"]));
        let is_entry_point = !name.contains('/');
        self.resources.push(Resource {
            target: target.clone(),
            kind,
            links,
            latency: Duration::from_millis(if is_entry_point {
                random.pick(&[20, 200])
            } else {
                0
            }),
            is_chunked: random.chance(15),
            input: if kind.is_file() && random.chance(40) {
                Input::Nothing
            } else {
                random.pick(&[
                    Input::Nothing,
                    Input::Address,
                    Input::Time,
                    Input::Count,
                    header,
                ])
            },
            has_vary: random.chance(60),
            caching: random.pick(group),
            aged_steps: if group == FRESH {
                random.pick(&[0, 0, 0, 4, 8, u64::MAX, u64::MAX])
            } else {
                0
            },
            has_colliding_validators: random.chance(35),
            has_etag: random.chance(70),
            has_last_modified: random.chance(if kind.is_file() { 70 } else { 30 }),
            sets_cookie: random.chance(6),
        });
        target
    }

    pub(super) fn resource(&self, target: &str) -> Option<&Resource> {
        (self.resources.iter()).find(|resource| resource.target == target)
    }
}

/// Returns the caching headers to choose from. Those that are usual for a kind of resource are more likely.
fn caching_group(random: &mut Random, kind: Kind) -> &'static [Caching] {
    match kind {
        Kind::Page | Kind::MasterPlaylist if random.chance(50) => &FRESH,
        Kind::LivePlaylist if random.chance(30) => &STALE[..2],
        Kind::Script if random.chance(20) => &UNCACHEABLE,
        _ => random.pick::<&[Caching]>(&[
            &UNSPECIFIED,
            &UNSPECIFIED,
            &UNSPECIFIED,
            &FRESH,
            &FRESH,
            &FRESH,
            &STALE,
            &STALE_ALLOWED,
            &PUBLIC_WITHOUT_LIFETIME,
            &REVALIDATED,
            &UNCACHEABLE,
        ]),
    }
}

impl Resource {
    /// Returns the response before conditions and `Range` are applied.
    pub(super) fn full_response(&self, request: &Request, state: State) -> Response {
        let header = |name| request.headers.get(name).unwrap_or("nobody");
        let label = match self.input {
            Input::Nothing => "for everybody".to_owned(),
            Input::Address => format!("for {}", header("x-forwarded-for")),
            Input::Time => format!("time {}", state.revision),
            Input::Count => format!("count {}", state.requests),
            Input::Header(name) => format!("for {}", header(name)),
        };
        let mut headers: Headers = self.caching.iter().copied().collect();
        let (_, content_type) = self.kind.format();
        headers.set("content-type", content_type);
        if let Input::Header(name) = self.input
            && self.has_vary
        {
            headers.set("vary", name);
        }
        if state.revision < self.aged_steps {
            headers.set("age", LIFETIME_S);
        }
        if self.has_etag {
            let prefix = if self.kind.is_file() { "" } else { "W/" };
            let version = if self.has_colliding_validators {
                &self.target
            } else {
                &label
            };
            headers.set("etag", format!("{prefix}\"{}\"", short_hash(version)));
        }
        if self.has_last_modified {
            headers.set("last-modified", modification_date(0));
        }
        if self.sets_cookie {
            headers.set("set-cookie", format!("token={}", state.requests));
        }
        Response {
            status: 200,
            headers,
            body: self.body(&label).into(),
        }
    }

    /// Returns the parts of HTTP that apply to `request`. Without collisions, a 304 means that the body is the same.
    pub(super) fn support(&self, request: &Request) -> Support {
        Support {
            conditions: self.has_colliding_validators
                || self.input == Input::Nothing
                || request.headers.has("if-none-match"),
            ranges: self.kind.is_file(),
        }
    }

    /// Checks whether its path or its lifetime lets an edge expect a response that members can share.
    pub(super) fn looks_shareable(&self) -> bool {
        self.kind.is_file() || FRESH.contains(&self.caching)
    }

    /// Returns the links that a browser or player follows. A player stays with the first rendition.
    pub(super) fn followed_links(&self) -> &[String] {
        if self.kind == Kind::MasterPlaylist {
            &self.links[..1]
        } else {
            &self.links
        }
    }

    fn body(&self, label: &str) -> String {
        let mut text = match self.kind {
            Kind::Page => format!("<title>{label}</title>\n"),
            Kind::MasterPlaylist => format!("#EXTM3U\n# {label}\n"),
            Kind::LivePlaylist | Kind::FinishedPlaylist => {
                format!("#EXTM3U\n# {label}\n#EXT-X-TARGETDURATION:10\n")
            }
            _ => format!("/* {label} */\n"),
        };
        for link in &self.links {
            let written = match self.kind {
                Kind::Page if link.contains(".js") => {
                    writeln!(text, "<script src=\"{link}\"></script>")
                }
                Kind::Page if link.contains(".css") => {
                    writeln!(text, "<link rel=stylesheet href=\"{link}\">")
                }
                Kind::Page => writeln!(text, "<img src=\"{link}\">"),
                Kind::StyleSheet => writeln!(text, "body {{ background: url(\"{link}\") }}"),
                Kind::MasterPlaylist => writeln!(text, "#EXT-X-STREAM-INF:BANDWIDTH=1\n{link}"),
                _ => writeln!(text, "#EXTINF:10,\n{link}"),
            };
            written.unwrap();
        }
        if self.kind == Kind::FinishedPlaylist {
            text += "#EXT-X-ENDLIST\n";
        }
        text
    }
}

impl Kind {
    /// Checks whether the content type is that of a static file.
    pub(super) const fn is_file(self) -> bool {
        !matches!(self, Self::Api | Self::Page)
    }

    pub(super) const fn is_playlist(self) -> bool {
        matches!(
            self,
            Self::MasterPlaylist | Self::LivePlaylist | Self::FinishedPlaylist
        )
    }

    /// Returns a browser's `Sec-Fetch-Dest` and `Sec-Fetch-Mode`.
    pub(super) const fn fetch_metadata(self) -> (&'static str, &'static str) {
        match self {
            Self::Page => ("document", "navigate"),
            Self::StyleSheet => ("style", "no-cors"),
            Self::Script => ("script", "no-cors"),
            Self::Image => ("image", "no-cors"),
            _ => ("empty", "cors"),
        }
    }

    /// Returns the end of the path, and the content type.
    const fn format(self) -> (&'static str, &'static str) {
        match self {
            Self::Api => ("", "application/json"),
            Self::Download => (".zip", "application/zip"),
            Self::Page => ("/", "text/html"),
            Self::StyleSheet => (".css", "text/css"),
            Self::Script => (".js", "text/javascript"),
            Self::Image => (".png", "image/png"),
            Self::MasterPlaylist | Self::LivePlaylist | Self::FinishedPlaylist => {
                ("/index.m3u8", "application/vnd.apple.mpegurl")
            }
            Self::Segment => (".ts", "video/mp2t"),
        }
    }
}
