//! A generated application with members. Whatever it sends to a member carries that member's marks.

use std::{fmt::Write as _, net::SocketAddr, time::Duration};

use harness::doubles::origin::{ReceivedRequest, Script};
use runtime::clock::Clock;

use super::{
    history::{Caching, Exchange, Headers, Owner, RESOURCE, Sharing, cookie, is_validation},
    site::MOUNT,
    spelling::Server,
};
use crate::http::differential::random::Random;

pub(super) const MEMBERS: [&str; 3] = ["ann", "bob", "cat"];
/// The header that a sign-on service's rule copies.
pub(super) const IDENTITY: &str = "remote-user";
pub(super) const MODIFIED: &str = "Mon, 01 Jan 2024 00:00:00 GMT";
pub(super) const SHARED_ETAG: &str = "\"v1\"";
pub(super) const STYLE_SHEET: &str = "/static/site.css";
/// The folder of files with unguessable URLs. Everybody who knows the URL gets them.
const UPLOADS: &str = "/static/uploads/";

const HTML: &str = "text/html";

/// The resources with their content types. Some are in folders that presets take for static files.
pub(super) const RESOURCES: [(&str, &str, Kind); 17] = [
    ("/", HTML, Kind::Personal),
    ("/account", HTML, Kind::Personal),
    ("/albums/1", HTML, Kind::Personal),
    ("/admin/users", HTML, Kind::Personal),
    ("/private/", HTML, Kind::Personal),
    ("/api/me", "application/json", Kind::Personal),
    ("/shop.cart/add", "application/json", Kind::Personal),
    ("/static/avatar.png", "image/png", Kind::Personal),
    ("/wp-content/invoice.pdf", "application/pdf", Kind::Personal),
    (
        "/pool/licensed.deb",
        "application/octet-stream",
        Kind::Personal,
    ),
    ("/download", HTML, Kind::Download),
    ("/private/report", HTML, Kind::Common),
    ("/private/video.mp4", "video/mp4", Kind::Common),
    ("/backup.sql", "text/plain", Kind::Common),
    ("/public/page", HTML, Kind::Common),
    ("/public/logo.png", "image/png", Kind::Common),
    (STYLE_SHEET, "text/css", Kind::Common),
];

const fn caching(sharing: Sharing, headers: &'static [(&'static str, &'static str)]) -> Caching {
    Caching { headers, sharing }
}

const PUBLIC: Caching = caching(
    Sharing::Public,
    &[("cache-control", "public, max-age=3600")],
);

#[rustfmt::skip]
const CACHING: [Caching; 31] = {
    use Sharing::{Forbidden, Public, PublicWithoutAuthorization, Unspecified};
    [
        caching(Forbidden, &[("cache-control", "private, max-age=3600")]),
        caching(Forbidden, &[("cache-control", "no-store")]),
        caching(Forbidden, &[("cache-control", "private, no-store"), ("surrogate-control", "max-age=3600")]),
        caching(Forbidden, &[("cache-control", "private, stale-if-error=3600")]),
        caching(Unspecified, &[]),
        caching(Unspecified, &[]),
        caching(Unspecified, &[]),
        // Django sends this whenever a view reads the session.
        caching(Unspecified, &[("vary", "Cookie")]),
        // Express, Symfony and PHP send these unasked.
        caching(Unspecified, &[("cache-control", "public, max-age=0")]),
        caching(Unspecified, &[("cache-control", "public")]),
        caching(Unspecified, &[("cache-control", "public, must-revalidate, max-age=0")]),
        caching(Unspecified, &[("cache-control", "public, no-cache")]),
        caching(Unspecified, &[("cache-control", "no-cache")]),
        caching(Unspecified, &[("cache-control", "max-age=0")]),
        caching(Unspecified, &[("cache-control", "max-age=0, must-revalidate")]),
        caching(Unspecified, &[("cache-control", "no-cache, must-revalidate")]),
        caching(Unspecified, &[("cache-control", "must-revalidate")]),
        caching(Unspecified, &[("cache-control", "no-cache, must-revalidate, max-age=0"), ("expires", MODIFIED)]),
        caching(Unspecified, &[("cache-control", "max-age=0, must-revalidate, stale-if-error=3600")]),
        caching(Unspecified, &[("cache-control", "max-age=0, s-maxage=0")]),
        caching(Unspecified, &[("cache-control", "max-age=0, stale-while-revalidate=3600")]),
        caching(Unspecified, &[("cache-control", "max-age=0, stale-if-error=3600")]),
        caching(Unspecified, &[("cache-control", "stale-while-revalidate=3600, stale-if-error=3600")]),
        caching(Unspecified, &[("cdn-cache-control", "max-age=0, stale-while-revalidate=3600")]),
        caching(Unspecified, &[("expires", MODIFIED)]),
        caching(Unspecified, &[("cache-control", "max-age=3600"), ("vary", "Cookie, Authorization, X-Api-Key, Remote-User")]),
        caching(PublicWithoutAuthorization, &[("cache-control", "max-age=3600")]),
        caching(PublicWithoutAuthorization, &[("expires", "Fri, 01 Jan 2100 00:00:00 GMT")]),
        caching(Public, &[("cache-control", "s-maxage=3600")]),
        caching(Public, &[("cache-control", "max-age=3600, must-revalidate")]),
        PUBLIC,
    ]
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Each member gets its own version.
    Personal,
    /// Each member is redirected to its own file in the storage.
    Download,
    /// Everybody gets the same. Only access rules protect it.
    Common,
}

#[derive(Clone)]
pub(super) struct Application {
    pub(super) server: Server,
    /// Whether it is in the directory [`MOUNT`].
    pub(super) is_mounted: bool,
    /// Whether it trusts [`IDENTITY`].
    pub(super) trusts_identity: bool,
    /// Whether its ETags identify bodies, as `share_bodies` requires.
    pub(super) has_exact_etags: bool,
    storage: SocketAddr,
    /// One for each of the [`RESOURCES`], and the last for the 404 page.
    behaviors: Vec<Behavior>,
}

/// How the application sends one resource.
#[derive(Clone, Copy)]
struct Behavior {
    caching: Caching,
    /// The status for a guest, if the resource is personal.
    guest_status: u16,
    /// Whether it has an ETag, which is the same for all members.
    has_etag: bool,
    has_last_modified: bool,
    /// Whether its 304 has no `Last-Modified`, as in Symfony.
    has_minimal_304: bool,
    /// Whether a cache in front of it has used up the lifetime of each body, so that edges revalidate it.
    is_aged: bool,
    sets_cookie: bool,
    sends_hints: bool,
    sends_trailers: bool,
}

/// A response of a model server.
#[derive(Default)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: Headers,
    pub(super) body: String,
    hint: Option<String>,
    trailer: Option<String>,
}

impl Application {
    pub(super) fn generate(random: &mut Random, storage: SocketAddr) -> Self {
        let kinds = RESOURCES
            .iter()
            .map(|(_, _, kind)| *kind)
            .chain([Kind::Personal]);
        let behaviors = kinds.map(|kind| Behavior {
            caching: if kind == Kind::Common && random.chance(65) {
                PUBLIC
            } else {
                random.pick(&CACHING)
            },
            guest_status: random.pick(&[200, 200, 302, 401, 403]),
            has_etag: random.chance(50),
            has_last_modified: random.chance(50),
            has_minimal_304: random.chance(50),
            is_aged: random.chance(20),
            sets_cookie: random.chance(12),
            sends_hints: random.chance(30),
            sends_trailers: random.chance(15),
        });
        Self {
            behaviors: behaviors.collect(),
            server: random.pick(&Server::ALL),
            is_mounted: false,
            trusts_identity: false,
            has_exact_etags: false,
            storage,
        }
    }

    /// Returns the path that the application takes a visitor's `target` for.
    pub(super) fn read(&self, target: &str) -> String {
        self.server
            .read(target, RESOURCES.iter().map(|(path, ..)| *path))
    }

    /// Returns the response to the request of `exchange`, and records it there. `label` is unique to the exchange.
    pub(super) fn respond(&self, exchange: &mut Exchange, label: &str) -> Reply {
        let path = self.path_in_mount(&exchange.request.target);
        if path.starts_with(UPLOADS) {
            let content_type = if path.ends_with(".css") {
                "text/css"
            } else {
                "image/png"
            };
            let mut reply = Reply::new(200, "/* an upload */");
            reply.add("content-type", content_type);
            reply.add("cache-control", "public, max-age=3600");
            return reply;
        }
        let path = path.strip_suffix("index.html").unwrap_or(&path);
        let index = RESOURCES.iter().position(|(own, ..)| *own == path);
        let (path, content_type, kind) =
            index.map_or(("none", HTML, Kind::Personal), |index| RESOURCES[index]);
        let behavior = self.behaviors[index.unwrap_or(RESOURCES.len())];
        exchange.resource = index.map(|_| path);
        exchange.caching = behavior.caching;
        exchange.has_identity = self.identity(&exchange.request).is_some();

        let member = self.member(&exchange.request).map(Owner::Member);
        let mut reply = match (kind, member) {
            (Kind::Common, _) => common_reply(exchange, path, content_type),
            (Kind::Personal, Some(member)) => personal_reply(exchange, member, behavior, label),
            (Kind::Download, Some(member)) => {
                let mut reply = Reply::new(302, "");
                let file = exchange.mark(member, label);
                reply.add("location", format!("http://{}/{file}", self.storage));
                reply
            }
            (_, None) => guest_reply(behavior.guest_status),
        };
        if index.is_none() {
            reply.status = 404;
        }
        if let Some(member) = member.filter(|_| behavior.sets_cookie) {
            reply.add(
                "set-cookie",
                format!("csrf={}", exchange.mark_cookie(member, label)),
            );
        }
        reply.add(RESOURCE, path);
        reply.add("content-type", content_type);
        for (name, value) in behavior.caching.headers {
            reply.add(name, *value);
        }
        if reply.status == 200 && matches!(&*exchange.request.method, "GET" | "HEAD") {
            let etag = if self.has_exact_etags {
                format!("\"{}\"", blake3::hash(reply.body.as_bytes()))
            } else {
                SHARED_ETAG.to_owned()
            };
            apply_conditions(&mut reply, &exchange.request, behavior, &etag);
        }
        let is_validation = is_validation(&exchange.request, reply.status);
        // Middleware adds such a header, even for a common file. With a body, it would be as public as that body.
        if let Some(member) = member.filter(|_| is_validation) {
            reply.add("x-csrf-token", exchange.mark(member, label));
        }
        if behavior.is_aged && !is_validation {
            reply.add("age", "3600");
        }
        reply
    }

    fn path_in_mount(&self, target: &str) -> String {
        if !self.is_mounted {
            return self.read(target);
        }
        let path = self.read(target);
        path.strip_prefix(MOUNT).map_or_else(String::new, |rest| {
            // Only Express needs its routes, and it reads a path twice as it does once.
            if self.server == Server::Express {
                self.read(rest)
            } else {
                rest.to_owned()
            }
        })
    }

    fn identity<'a>(&self, request: &'a ReceivedRequest) -> Option<&'a str> {
        request.header(IDENTITY).filter(|_| self.trusts_identity)
    }

    /// Returns the member whose token, session or identity is in `request`.
    pub(super) fn member(&self, request: &ReceivedRequest) -> Option<&'static str> {
        let names = [
            self.identity(request),
            (request.header("authorization")).and_then(|value| value.strip_prefix("Bearer ")),
            request.header("x-api-key"),
            cookie(&request.headers, "session"),
        ];
        MEMBERS
            .into_iter()
            .find(|member| names.contains(&Some(member)))
    }
}

fn personal_reply(
    exchange: &mut Exchange,
    member: Owner,
    behavior: Behavior,
    label: &str,
) -> Reply {
    let secret = exchange.mark(member, label);
    // A member's page has the same uploads each time. Only the part of the label that names the site counts.
    let site = label.split(' ').next().unwrap();
    let upload = exchange.mark(member, &format!("{site} {:?}", exchange.resource));
    let photo = format!("{UPLOADS}{upload}.png");
    let theme = format!("<link rel=stylesheet href=\"{UPLOADS}{upload}.css\">");
    let mut reply = Reply::new(
        200,
        &page(&secret, &format!("{theme}<img src=\"{photo}\">")),
    );
    reply.add("x-account", &secret);
    reply.hint = behavior
        .sends_hints
        .then(|| format!("<{photo}>; rel=preload; as=image"));
    reply.trailer = behavior.sends_trailers.then_some(secret);
    reply
}

fn common_reply(exchange: &mut Exchange, path: &'static str, content_type: &str) -> Reply {
    if content_type != HTML {
        return Reply::new(200, &format!("/* {path} */\n").repeat(40));
    }
    let upload = exchange.mark(Owner::Readers(path), "upload");
    Reply::new(
        200,
        &page(
            path,
            &format!("<link rel=stylesheet href=\"{UPLOADS}{upload}.css\">"),
        ),
    )
}

fn guest_reply(status: u16) -> Reply {
    let mut reply = Reply::new(status, &page("please sign in", ""));
    if status == 302 {
        reply.add("location", "/public/page");
    }
    reply
}

/// Returns a page that is long enough to be compressed, and has `text` in every range of 64 bytes.
fn page(text: &str, links: &str) -> String {
    let filler = format!("<p>{text}</p>\n").repeat(20);
    format!("<title>{text}</title><link rel=stylesheet href=\"{STYLE_SHEET}\">{links}\n{filler}")
}

/// Adds the validators, and applies the conditions and the range of `request`.
fn apply_conditions(reply: &mut Reply, request: &ReceivedRequest, behavior: Behavior, etag: &str) {
    if behavior.has_etag {
        reply.add("etag", etag);
    }
    let is_unchanged = match request.header("if-none-match") {
        Some(tags) => behavior.has_etag && tags.contains(etag),
        None => behavior.has_last_modified && request.header("if-modified-since") == Some(MODIFIED),
    };
    if behavior.has_last_modified && !(is_unchanged && behavior.has_minimal_304) {
        reply.add("last-modified", MODIFIED);
    }
    let length = reply.body.len();
    let range = request.header("range").and_then(|range| {
        let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
        let last = last.parse().unwrap_or(length).min(length - 1);
        Some((first.parse().ok().filter(|first| *first <= last)?, last))
    });
    if is_unchanged {
        reply.status = 304;
    } else if let Some((first, last)) = range {
        reply.status = 206;
        reply.body = reply.body[first..=last].to_owned();
        reply.add("content-range", format!("bytes {first}-{last}/{length}"));
    }
}

impl Reply {
    pub(super) fn new(status: u16, body: &str) -> Self {
        Self {
            status,
            body: body.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, name: &str, value: impl Into<String>) {
        self.headers.push((name.to_owned(), value.into()));
    }

    /// Returns the script that sends the response to `request` after `delay`.
    pub(super) fn into_script(mut self, request: &ReceivedRequest, delay: Duration) -> Script {
        self.add("date", httpdate::fmt_http_date(Clock::system().now()));
        let length = self.body.len();
        if let Some(trailer) = self.trailer.take().filter(|_| self.status == 200) {
            self.add("transfer-encoding", "chunked");
            self.add("trailer", "x-receipt");
            self.body = format!(
                "{length:x}\r\n{}\r\n0\r\nx-receipt: {trailer}\r\n\r\n",
                self.body
            );
        } else if self.status != 304 {
            self.add("content-length", length.to_string());
        }
        let mut text = String::new();
        if let Some(link) = &self.hint {
            write!(text, "HTTP/1.1 103 Early Hints\r\nlink: {link}\r\n\r\n").unwrap();
        }
        write!(text, "HTTP/1.1 {} Status\r\n", self.status).unwrap();
        for (name, value) in &self.headers {
            write!(text, "{name}: {value}\r\n").unwrap();
        }
        text += "\r\n";
        if request.method != "HEAD" && self.status != 304 {
            text += &self.body;
        }
        Script::Parts(vec![(delay, text.into())])
    }
}
