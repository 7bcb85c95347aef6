//! `103 Early Hints` over HTTP/2 and HTTP/3: the origin's, and those that an edge has learned.

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::{http2::Http2, http3::read_response},
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
};
use http::{Method, Request};
use serde_json::json;
use site::Site;
use tokio::sync::watch;

use super::http3::edge::Http3Edge;
use crate::{peers::shield::settled, sites::rules::edge_with_rules, started};

/// A browser, with an address and a connection of its own.
pub(crate) struct Browser(Http2);

impl Browser {
    pub(crate) async fn at(edge: &Node, number: u8) -> Self {
        Self(
            Http2::connect([127, 0, 1, number].into(), edge.http)
                .await
                .unwrap(),
        )
    }

    fn request(path: &str, headers: &[(&str, &str)]) -> Request<Bytes> {
        let request = Request::get(format!("http://{HOST}{path}"));
        let request = (headers.iter()).fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        request.body(Bytes::new()).unwrap()
    }

    /// Navigates to `path`, with further headers, and returns the hints.
    pub(crate) async fn open(&self, path: &str, headers: &[(&str, &str)]) -> Vec<String> {
        let request = Self::request(path, &[headers, &[("sec-fetch-dest", "document")]].concat());
        let mut hints = Vec::new();
        self.0.send(request, |link| hints.push(link)).await.unwrap();
        hints
    }

    /// Loads `path` for the page or style sheet `referer`, with further headers.
    pub(crate) async fn load(
        &self,
        path: &str,
        referer: &str,
        headers: &[(&str, &str)],
    ) -> http::Response<Bytes> {
        let referer = format!("http://{HOST}{referer}");
        let (destination, _) = kind_of(path);
        let own = [("sec-fetch-dest", destination), ("referer", &referer)];
        let request = Self::request(path, &[headers, &own].concat());
        self.0.send(request, drop).await.unwrap()
    }
}

/// Returns the destination and the content type of a file.
fn kind_of(path: &str) -> (&'static str, &'static str) {
    match path.rsplit('.').next() {
        Some("css") => ("style", "text/css"),
        Some("js") => ("script", "text/javascript"),
        Some("woff2") => ("font", "font/woff2"),
        Some("png") => ("image", "image/png"),
        _ => ("document", "text/html"),
    }
}

/// Returns a response with the content type of `path`.
pub(crate) fn file(path: &str, body: &str, cache_control: &str) -> MockResponse {
    let response = MockResponse::bytes(body.to_owned()).header("content-type", kind_of(path).1);
    response.header("cache-control", cache_control)
}

fn hinting(link: &str) -> Script {
    let response = "HTTP/1.1 200 OK\r\ncache-control: private\r\ncontent-length: 2\r\n\r\nok";
    Script::Raw(format!("HTTP/1.1 103 Early Hints\r\nlink: {link}\r\n\r\n{response}").into())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_http2_stream_gets_the_origins_hints_for_its_own_request() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(Plan::standalone(&origin.url())).await;
    let link = |path: &str| format!("<{path}{}.css>", "-long".repeat(100));
    let paths = Vec::from_iter((0..40).map(|number| format!("/{number}")));
    for path in &paths {
        origin.route(path, hinting(&link(path)));
    }
    let browser = Browser::at(&cluster.edges[0], 1).await;
    let all = join_all(paths.iter().map(|path| browser.open(path, &[]))).await;
    for (path, hints) in paths.iter().zip(all) {
        assert_eq!(hints, [link(path)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_origins_hints_reach_an_http3_client() {
    let fixture = Http3Edge::start().await;
    fixture.origin.route("/", hinting("</a.css>"));
    let client = fixture.client().await;
    let request = Request::get(fixture.url("/")).body(());
    let mut exchange = client.begin(request.unwrap()).await.unwrap();
    exchange.finish().await.unwrap();
    let hints = exchange.recv_response().await.unwrap();
    assert_eq!(
        (hints.status().as_u16(), &hints.headers()["link"]),
        (103, &"</a.css>".parse().unwrap())
    );
    assert_eq!(read_response(&mut exchange).await.unwrap().body, "ok");
}

/// Returns a page that is not stored, and links to `files`.
fn page(files: &[&str]) -> MockResponse {
    let link = |path: &&str| match kind_of(path).0 {
        "style" => format!("<link rel=stylesheet href={path}>"),
        "script" => format!("<script src={path}></script>"),
        _ => format!("<img src={path}>"),
    };
    file("/", &String::from_iter(files.iter().map(link)), "no-store")
}

/// Waits until `browser` gets these `hints` for `path`. An edge reads a page's links after it has sent the page.
async fn gets_hints(browser: &Browser, path: &str, hints: &str) {
    eventually(&format!("{path} has its hints"), async || {
        let found = browser.open(path, &[]).await;
        ensure!(found == [hints], "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
}

const FILES_OF_A: [&str; 5] = ["/site.css", "/a.js", "/a.png", "/private.js", "/user-1.css"];

/// Starts an edge, at which two guests then view the pages `/a` and `/b`.
async fn after_two_visitors(change: fn(&mut Site)) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", page(&FILES_OF_A));
    origin.route("/b", page(&["/site.css"]));
    origin.route("/c", MockResponse::status(403));
    origin.route("/private.js", file("/private.js", "private", "private"));
    for path in [
        "/site.css",
        "/a.js",
        "/a.woff2",
        "/a.png",
        "/user-1.css",
        "/user-2.css",
    ] {
        origin.route(path, file(path, "shared", "max-age=600"));
    }
    let cluster = settled(Plan::new(1, &origin.url()).site(change)).await;
    for number in [1, 2] {
        let browser = Browser::at(&cluster.edges[0], number).await;
        let personal = format!("/user-{number}.css");
        assert_eq!(
            browser.open("/a", &[]).await,
            [""; 0],
            "one client is not enough"
        );
        for path in ["/site.css", "/a.js", "/a.png", "/private.js", &personal] {
            browser.load(path, "/a", &[]).await;
        }
        browser
            .load("/a.woff2", "/site.css", &[("sec-fetch-mode", "cors")])
            .await;
        browser.open("/b", &[]).await;
        browser.load("/site.css", "/b", &[]).await;
    }
    (origin, cluster)
}

const STYLE: &str = "</site.css>; rel=preload; as=style";
const FONT: &str = "</a.woff2>; rel=preload; as=font; crossorigin";
const IMAGE: &str = "</a.png>; rel=preload; as=image";

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_gets_the_shared_files_of_a_page_while_the_origin_works() {
    let (origin, cluster) = after_two_visitors(|site| site.early_hints = Some(true)).await;
    let browser = Browser::at(&cluster.edges[0], 3).await;
    let expected = format!("{STYLE}, </a.js>; rel=preload; as=script, {FONT}, {IMAGE}");
    gets_hints(&browser, "/a", &expected).await;
    let (release, released) = watch::channel(false);
    origin.route("/a", page(&FILES_OF_A).held(released));
    let request = Browser::request("/a", &[("sec-fetch-dest", "document")]);
    let on_link = |link| {
        assert_eq!(link, expected);
        release.send_replace(true);
    };
    assert_eq!(
        browser.0.send(request, on_link).await.unwrap().status(),
        200
    );

    // A new page gets the common files.
    gets_hints(&browser, "/c", &format!("{STYLE}, {FONT}")).await;
    let other = browser.0.send(Browser::request("/a", &[]), |link| {
        panic!("not a navigation: {link}")
    });
    other.await.unwrap();

    let control = cluster.control.as_ref().unwrap();
    let purge = json!({ "site": "site", "all": true });
    let purged = control
        .send(Method::POST, "/v1/purges", &[], &purge)
        .await
        .unwrap();
    assert_eq!(purged.json().unwrap()["complete"], true);
    assert_eq!(browser.open("/a", &[]).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_sends_no_hints_before_those_of_the_origin() {
    let (origin, cluster) = after_two_visitors(|site| site.early_hints = Some(true)).await;
    let browser = Browser::at(&cluster.edges[0], 3).await;
    let link = "<https://fonts.test/a.woff2>";
    gets_hints(&browser, "/b", &format!("{STYLE}, {FONT}")).await;
    origin.route("/b", hinting(link));
    browser.open("/b", &[]).await;
    assert_eq!(browser.open("/b", &[]).await, [link]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_deployment_one_page_shows_that_a_file_is_no_longer_needed_anywhere() {
    let (origin, cluster) = after_two_visitors(|site| site.early_hints = Some(true)).await;
    let browser = Browser::at(&cluster.edges[0], 3).await;
    gets_hints(&browser, "/b", &format!("{STYLE}, {FONT}")).await;
    origin.route("/b", page(&["/new.css"]));
    let has_no_hints = async || {
        let hints = browser.open("/b", &[("cookie", "session=1")]).await;
        anyhow::ensure!(hints.is_empty(), "{hints:?}");
        Ok(())
    };
    eventually("the old style sheet is withdrawn", has_no_hints)
        .await
        .unwrap();
    assert_eq!(browser.open("/c", &[]).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_static_imports_of_a_module_are_hinted_and_its_lazy_ones_are_not() {
    let (origin, cluster) = edge_with_rules("early_hints = true").await;
    origin.route("/", page(&["/app.js"]));
    for (path, code) in [
        ("/app.js", "import './view.js'; import('./lazy.js')"),
        ("/view.js", "0"),
        ("/lazy.js", "0"),
    ] {
        origin.route(path, file(path, code, "max-age=600"));
    }
    let edge = &cluster.edges[0];
    for number in [1, 2] {
        let browser = Browser::at(edge, number).await;
        browser.open("/", &[]).await;
        for (path, referer) in [
            ("/app.js", "/"),
            ("/view.js", "/app.js"),
            ("/lazy.js", "/app.js"),
        ] {
            browser
                .load(path, referer, &[("sec-fetch-mode", "cors")])
                .await;
        }
    }
    let links = ["/app.js", "/view.js"]
        .map(|path| format!("<{path}>; rel=preload; as=script; crossorigin"));
    gets_hints(&Browser::at(edge, 3).await, "/", &links.join(", ")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_are_off_by_default() {
    let (_origin, cluster) = after_two_visitors(|_| ()).await;
    let browser = Browser::at(&cluster.edges[0], 3).await;
    assert_eq!(browser.open("/a", &[]).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_follow_the_access_rules() {
    let (_origin, cluster) = after_two_visitors(|site| {
        site.early_hints = Some(true);
        let rules = json!([
            { "action": "deny", "addresses": ["127.0.1.3/32"] },
            { "action": "deny", "addresses": ["127.0.1.4/32"], "paths": ["/a.js"] },
        ]);
        site.access = serde_json::from_value(rules).unwrap();
    })
    .await;
    let edge = &cluster.edges[0];
    gets_hints(
        &Browser::at(edge, 4).await,
        "/a",
        &format!("{STYLE}, {FONT}, {IMAGE}"),
    )
    .await;
    assert_eq!(Browser::at(edge, 3).await.open("/a", &[]).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hint_names_nothing_that_only_members_or_the_holders_of_a_link_can_find() {
    const SECRETS: [&str; 3] = ["/s/9f41.png", "/s/9f41.css", "/s/9f41.js"];
    let (origin, cluster) = edge_with_rules(
        "early_hints = true\nkey.cookies = ['keyed']\nquery.ignore = ['token']\n\
         rule = [{ path = '/s/', strip_cookies = true }]",
    )
    .await;
    let edge = &cluster.edges[0];
    for path in SECRETS.iter().chain(&["/site.css"]) {
        origin.route(path, file(path, "shared", "max-age=600"));
    }
    // Each is a page with the secrets, a header that opens it, and a URL at which a guest gets no link to them.
    let pages = [
        ("/album", ("cookie", "session=ann"), "/album"),
        ("/keyed", ("cookie", "keyed=ann"), "/keyed"),
        ("/api", ("x-api-key", "ann"), "/api"),
        ("/doc?token=ann", ("accept", "*/*"), "/doc"),
        ("/share?id=ann", ("accept", "*/*"), "/share?id=bob"),
        ("/share/ann/1", ("accept", "*/*"), "/share/bob/1"),
        ("/share/ann/2", ("accept", "*/*"), "/new"),
    ];
    for (target, login, _) in pages {
        origin.route_by(target.split('?').next().unwrap(), |seen| {
            let is_ann = seen.target.contains("ann")
                || seen.headers.iter().any(|(_, value)| value.ends_with("ann"));
            page(if is_ann { &SECRETS } else { &["/site.css"] }).into()
        });
        for address in [1, 2] {
            let browser = Browser::at(edge, address).await;
            browser.open(target, &[login]).await;
            // These requests look like a guest's, as they do if the cookie has a path.
            for path in SECRETS.iter().chain(&["/site.css"]) {
                browser.load(path, target, &[]).await;
            }
            browser.load(SECRETS[0], "/site.css", &[]).await;
        }
    }
    origin.route("/", page(&["/site.css"]));
    let guest = Browser::at(edge, 3).await;
    gets_hints(&guest, "/", STYLE).await;
    for (_, _, target) in pages {
        assert_eq!(guest.open(target, &[]).await, [STYLE], "{target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hint_names_no_file_of_a_page_that_an_ordinary_header_selects() {
    let staff = [("user-agent", "staff")];
    for keys in [
        "key.headers = ['User-Agent']",
        "rule = [{ path = '/staff', when.headers.User-Agent = 'guest', respond.status = 403 }]",
    ] {
        let (origin, cluster) = edge_with_rules(&format!("early_hints = true\n{keys}")).await;
        let pages = [
            ("/staff", "/staff.css", &staff[..]),
            ("/", "/site.css", &[]),
        ];
        for (path, style, headers) in pages {
            origin.route(path, page(&[style]));
            origin.route(style, file(style, "shared", "max-age=600"));
            for address in [1, 2] {
                let browser = Browser::at(&cluster.edges[0], address).await;
                browser.open(path, headers).await;
                browser.load(style, path, &[]).await;
            }
        }
        let guest = Browser::at(&cluster.edges[0], 3).await;
        gets_hints(&guest, "/", STYLE).await;
        assert_eq!(guest.open("/staff", &[]).await, [""; 0], "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_images_of_a_page_that_the_origin_calls_private_are_not_hinted() {
    let (origin, cluster) = after_two_visitors(|site| site.early_hints = Some(true)).await;
    let html = "<link rel=stylesheet href=/user-1.css><img src=/a.png>";
    origin.route("/office", file("/office", html, "private"));
    for address in [1, 2] {
        let browser = Browser::at(&cluster.edges[0], address).await;
        browser.open("/office", &[]).await;
        for path in ["/user-1.css", "/a.png"] {
            browser.load(path, "/office", &[]).await;
        }
    }
    let stranger = Browser::at(&cluster.edges[0], 3).await;
    gets_hints(&stranger, "/office", "</user-1.css>; rel=preload; as=style").await;
}
