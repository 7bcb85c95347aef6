//! A guessed lifetime never shares what a credential unlocked, and public files stay hits.

use std::{fs, net::Ipv4Addr, time::Duration};

use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::{
        cluster::{Cluster, Plan},
        process::{Process, eventually, free_port},
    },
};
use site::rules::Shield;
use tokio::net::TcpStream;

use crate::{
    alone_with_clock, expire, heard_of, hit, installed,
    peers::shield::{one_region, settled},
    sites::rules::{apply_rules, edge_with_rules, restart_with_rules},
    stored, text, unshared,
};

/// Headers that each sign a visitor in.
pub(crate) const MEMBERS: [(&str, &str); 3] = [
    ("cookie", "session=1"),
    ("x-api-key", "1"),
    ("anything", "1"),
];
/// Longer than any guess from `Last-Modified`.
const TWO_DAYS: Duration = Duration::from_secs(48 * 3600);

pub(crate) fn is_member(seen: &ReceivedRequest) -> bool {
    (MEMBERS.iter()).any(|(name, value)| seen.header(name) == Some(value))
}

/// Returns a file as a web server sends it: with `Last-Modified`, and without a lifetime.
pub(crate) fn file(media_type: &str, body: &'static str) -> MockResponse {
    MockResponse::bytes(body)
        .header("content-type", media_type)
        .header("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")
}

/// Starts nginx with `auth_request` in front of `/members/`, and three edges with default settings.
async fn behind_nginx(dir: &tempfile::TempDir) -> (Process, Cluster) {
    let root = dir.path().display();
    let port = free_port();
    let config = format!(
        "daemon off; master_process off; pid {root}/pid; error_log stderr;
         events {{}}
         http {{
           access_log off;
           types {{ text/html html; text/css css; image/png png; }}
           client_body_temp_path {root}/a; proxy_temp_path {root}/b; fastcgi_temp_path {root}/c;
           uwsgi_temp_path {root}/d; scgi_temp_path {root}/e;
           server {{
             listen 127.0.0.1:{port};
             root {root};
             location /members/ {{ auth_request /login; }}
             location = /login {{
               set $login $cookie_session$http_x_api_key$http_anything;
               if ($login = 1) {{ return 204; }}
               return 401;
             }}
           }}
         }}"
    );
    let path = dir.path().join("nginx.conf");
    fs::write(&path, config).unwrap();
    let args = ["-p", text(dir.path()), "-c", text(&path)];
    let nginx = Process::start("nginx", &installed("nginx"), &args, &[]).unwrap();
    let connect = async || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?);
    eventually("nginx listens", connect).await.unwrap();
    let plan = Plan::new(3, &format!("http://127.0.0.1:{port}")).site(|site| site.shield = None);
    (nginx, settled(plan).await)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx")]
async fn a_login_in_nginx_protects_static_files_and_public_ones_are_hits() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["a.html", "a.css", "a.png"];
    for folder in ["members", "public"] {
        fs::create_dir(dir.path().join(folder)).unwrap();
        for name in names {
            let path = dir.path().join(folder).join(name);
            fs::write(&path, folder).unwrap();
            let file = fs::File::options().write(true).open(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + TWO_DAYS).unwrap();
        }
    }
    let (_nginx, cluster) = behind_nginx(&dir).await;
    for name in names {
        let private = format!("/members/{name}");
        let public = format!("/public/{name}");
        for (member, edge) in MEMBERS.iter().zip(&cluster.edges) {
            let response = edge.get_with(&private, &[*member]).await.unwrap();
            assert_eq!(response.text(), "members");
            let part = [*member, ("range", "bytes=0-2")];
            assert_eq!(edge.get_with(&private, &part).await.unwrap().text(), "mem");
            for edge in &cluster.edges {
                for guest in [&[][..], &[(member.0, "session=2")], &part[1..]] {
                    let response = edge.get_with(&private, guest).await.unwrap();
                    assert_eq!(response.status, 401, "{private} {guest:?}");
                }
            }
        }
        for edge in &cluster.edges {
            assert_eq!(hit(edge, &public, &[]).await.header("cdn-checked"), None);
            for member in MEMBERS {
                let response = edge.get_with(&public, &[member]).await.unwrap();
                assert_eq!(response.text(), "public");
                assert_eq!(response.cache_status().hit, name != "a.html", "{name}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_preset_or_default_shares_a_signed_in_response() {
    let with_directives = |value| MockResponse::bytes("private").header("cache-control", value);
    for (rules, response) in [
        ("", file("image/png", "private")),
        (
            "stale_while_revalidate = '1h'",
            file("text/html", "private"),
        ),
        ("default_ttl = '1h'", MockResponse::bytes("private")),
        ("preset = 'static'", file("text/css", "private")),
        ("preset = 'apt'", file("application/zip", "private")),
        ("preset = 'nextjs'", with_directives("s-maxage=31536000")),
        // Without a lifetime, the copy would replace the origin's errors.
        ("", MockResponse::bytes("private").header("etag", "\"1\"")),
        ("", with_directives("max-age=0, stale-while-revalidate=600")),
        ("", with_directives("max-age=0, stale-if-error=600")),
        ("", with_directives("s-maxage=0, stale-if-error=600")),
    ] {
        let (origin, cluster) = edge_with_rules(rules).await;
        let edge = &cluster.edges[0];
        origin.route_by("/pool/a", move |seen| {
            if is_member(seen) {
                response.clone().into()
            } else {
                MockResponse::status(500).into()
            }
        });
        for member in MEMBERS {
            let own = edge.get_with("/pool/a", &[member]).await.unwrap();
            assert_eq!(own.text(), "private");
            let explained = edge.explain("/pool/a").await.unwrap().to_string();
            assert!(
                member != MEMBERS[0] || explained.contains("had the cookie session:"),
                "{explained}"
            );
            assert_eq!(
                edge.get("/pool/a").await.unwrap().status,
                500,
                "{rules} {member:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_cannot_skip_the_validation_of_a_signed_in_response() {
    for rules in ["", "stale_while_revalidate = '1h'"] {
        let (origin, cluster) = edge_with_rules(rules).await;
        let edge = &cluster.edges[0];
        // Express sends this for static files, even behind a login.
        let private = file("image/png", "private").header("cache-control", "public, max-age=0");
        origin.route_by("/a", move |seen| {
            if is_member(seen) {
                private.clone().into()
            } else {
                MockResponse::status(500).into()
            }
        });
        assert_eq!(
            edge.get_with("/a", &MEMBERS).await.unwrap().text(),
            "private"
        );
        for directive in ["max-stale", "stale-if-error=600", "no-transform"] {
            let guest = edge.get_with("/a", &[("cache-control", directive)]).await;
            assert_eq!(guest.unwrap().status, 500, "{rules} {directive}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_in_visitors_get_their_own_page_and_do_not_evict_the_guest_page() {
    let (origin, cluster) = edge_with_rules("").await;
    let edge = &cluster.edges[0];
    origin.route_by("/", |seen| {
        match (is_member(seen), seen.header("x-api-key")) {
            (true, _) => file("text/html", "member").into(),
            (false, Some(_)) => MockResponse::status(401).into(),
            (false, None) => file("text/html", "guest").into(),
        }
    });
    stored(edge, "/").await;
    for member in MEMBERS {
        assert_eq!(
            edge.get_with("/", &[member]).await.unwrap().text(),
            "member"
        );
    }
    let wrong = edge.get_with("/", &[("x-api-key", "2")]).await.unwrap();
    assert_eq!(wrong.status, 401);
    let guest = edge.get("/").await.unwrap();
    assert!(guest.cache_status().hit && guest.text() == "guest");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_in_visitor_gets_a_public_file_from_a_peer() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a.css", file("text/css", "public"));
    let cluster = settled(one_region(2, &origin.url(), Shield::None)).await;
    let [first, second] = &cluster.edges[..] else {
        unreachable!()
    };
    // This starts hit-for-pass for requests with credentials.
    second.get_with("/a.css", &MEMBERS).await.unwrap();
    stored(first, "/a.css").await;
    heard_of(second, &first.id, 1).await.unwrap();
    assert_eq!(hit(second, "/a.css", &MEMBERS).await.text(), "public");
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_in_visitors_get_a_public_file_from_the_shield_once_it_is_cached() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a.css", file("text/css", "public"));
    let cluster = settled(one_region(3, &origin.url(), Shield::Region)).await;
    for edge in &cluster.edges {
        edge.get_with("/a.css", &MEMBERS).await.unwrap();
    }
    stored(&cluster.edges[0], "/a.css").await;
    let fetched = origin.received("/a.css").len();
    for edge in &cluster.edges {
        assert_eq!(
            edge.get_with("/a.css", &MEMBERS).await.unwrap().text(),
            "public"
        );
    }
    assert_eq!(origin.received("/a.css").len(), fetched);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_in_request_does_not_refresh_a_file_that_is_no_longer_public() {
    let (origin, mut cluster) = alone_with_clock().await;
    restart_with_rules(&mut cluster.edges[0], "stale_if_error = '7d'").await;
    let edge = &cluster.edges[0];
    let image = file("image/png", "image").header("etag", "\"1\"");
    origin.route("/a.png", image.clone());
    stored(edge, "/a.png").await;
    origin.route_by("/a.png", move |seen| {
        if is_member(seen) {
            image.clone().into()
        } else {
            MockResponse::status(401).into()
        }
    });
    cluster.advance_clock(TWO_DAYS).await.unwrap();
    for member in MEMBERS {
        assert_eq!(unshared(edge, "/a.png", &[member]).await.text(), "image");
        let last = origin
            .received("/a.png")
            .into_iter()
            .rfind(is_member)
            .unwrap();
        // After two members, the edge's own request as a guest removes the stored copy.
        let validates = last.header("if-none-match") == Some("\"1\"");
        assert!(validates || member == MEMBERS[2]);
    }
    assert_eq!(edge.get("/a.png").await.unwrap().status, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_in_request_does_not_add_to_the_pieces_of_a_guest() {
    const PIECE: usize = 1 << 20;
    let (origin, cluster) = edge_with_rules("range_miss = 'part'").await;
    let edge = &cluster.edges[0];
    let body: &str = ("p".repeat(PIECE) + "film").leak();
    let video = file("video/mp4", body).header("etag", "\"1\"");
    origin.route_by("/a.mp4", move |seen| {
        let is_preview = matches!(seen.header("range"), Some("bytes=0-6" | "bytes=0-1048575"));
        if is_member(seen) || is_preview {
            video.clone().into()
        } else {
            MockResponse::status(402).into()
        }
    });
    let preview = hit(edge, "/a.mp4", &[("range", "bytes=0-6")]).await;
    assert_eq!(preview.text(), "ppppppp");

    let rest = ("range", "bytes=1048576-");
    let whole = edge.get_with("/a.mp4", &MEMBERS).await.unwrap();
    assert!(whole.text() == body);
    let film = edge.get_with("/a.mp4", &[MEMBERS[0], rest]).await.unwrap();
    assert_eq!(film.text(), "film");
    assert_eq!(edge.get_with("/a.mp4", &[rest]).await.unwrap().status, 402);
    assert_eq!(edge.get("/a.mp4").await.unwrap().status, 402);
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_in_the_key_or_set_by_the_site_are_not_credentials() {
    let origin = Origin::start().await.unwrap();
    origin.route("/", file("text/html", "page"));
    let rules =
        "key.headers = ['X-Tenant']\nrequest_headers = { X-Site = 'secret', X-Debug = false }";
    let plan = one_region(2, &origin.url(), Shield::Region).site(|site| apply_rules(site, rules));
    let cluster = settled(plan).await;
    for edge in &cluster.edges {
        hit(edge, "/", &[("x-tenant", "a"), ("x-debug", "1")]).await;
    }
    assert_eq!(origin.received("/").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_nextjs_page_is_treated_like_the_page() {
    let rules = "preset = 'nextjs'\nbypass.paths = ['/members']\naccess = [{ action = 'deny', paths = ['/staff/'] }]";
    let (origin, cluster) = edge_with_rules(rules).await;
    let edge = &cluster.edges[0];
    for path in [
        "/_next/data/1/staff.json",
        "/_next/data/1/en/st%61ff/a.json",
    ] {
        assert_eq!(edge.get(path).await.unwrap().status, 403, "{path}");
    }
    let page = MockResponse::bytes("{}").header("cache-control", "s-maxage=31536000");
    for path in [
        "/_next/data/1/members.json",
        "/_next/data/1/de/members/a.json",
    ] {
        origin.route(path, page.clone());
        let status = edge.get(path).await.unwrap().cache_status();
        assert_eq!(status.fwd.as_deref(), Some("bypass"), "{path}");
    }
    origin.route("/_next/data/1/price.json", page);
    let status = hit(edge, "/_next/data/1/price.json", &[]).await;
    assert!(matches!(status.cache_status().ttl, Some(..=60)));

    let script = MockResponse::bytes("").header("cache-control", "public, max-age=31536000");
    origin.route("/_next/static/a.js", script);
    let status = hit(edge, "/_next/static/a.js", &MEMBERS).await;
    assert!(status.cache_status().ttl > Some(30_000_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_only_harmless_headers_and_cookies_is_a_guests() {
    let rules = "default_ttl = '1h'\nharmless = { headers = ['X-App-*'], cookies = ['consent'] }";
    let (origin, cluster) = edge_with_rules(rules).await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("a"));
    hit(
        edge,
        "/a",
        &[("x-app-version", "7"), ("cookie", "consent=1")],
    )
    .await;
    let seen = origin.received("/a").remove(0);
    assert_eq!(seen.header("x-app-version"), Some("7"));
    assert_eq!(seen.header("cookie"), Some("consent=1"));
    for other in [("test-id", "1"), ("cookie", "consent=1; session=1")] {
        let response = edge.get_with("/a", &[other]).await.unwrap();
        assert!(!response.cache_status().hit, "{other:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_304_that_makes_a_response_personal_does_not_change_the_copy_for_others() {
    let (origin, cluster) = alone_with_clock().await;
    let edge = &cluster.edges[0];
    origin.route_by("/a", |seen| {
        let response = MockResponse::bytes("a").header("etag", "\"1\"");
        if is_member(seen) {
            let personal =
                response.header("cache-control", "max-age=0, stale-while-revalidate=600");
            personal.header("x-user", "ann").into()
        } else {
            response.max_age(120).into()
        }
    });
    stored(edge, "/a").await;
    expire(&cluster).await;
    let own = edge.get_with("/a", &MEMBERS[..1]).await.unwrap();
    assert_eq!(own.header("x-user"), Some("ann"));
    assert!(origin.received("/a")[1].header("if-none-match").is_some());
    assert_eq!(edge.get("/a").await.unwrap().header("x-user"), None);
}

/// Starts three edges with a stale copy of `/`. Guests get it with `headers`. Members get a private page with the same
/// date, and a 304 only if the origin `evaluates_conditions` for them.
async fn with_stale_guest_page(
    headers: &'static [(&str, &str)],
    evaluates_conditions: bool,
) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route_by("/", move |seen| {
        let page = if is_member(seen) {
            let page = file("text/html", "member").header("cache-control", "private, no-cache");
            if evaluates_conditions {
                page
            } else {
                page.without_conditions()
            }
        } else {
            let with = |page: MockResponse, (name, value): &(&str, &str)| page.header(name, *value);
            headers.iter().fold(file("text/html", "guest"), with)
        };
        page.into()
    });
    let plan = Plan::new(3, &origin.url()).clock(origin.clock());
    let cluster = settled(plan.site(|site| site.shield = None)).await;
    for edge in &cluster.edges {
        assert_eq!(edge.get("/").await.unwrap().text(), "guest");
    }
    expire(&cluster).await;
    (origin, cluster)
}

const GUEST_LIFETIMES: [&[(&str, &str)]; 2] = [
    &[("cache-control", "max-age=120")],
    &[("cache-control", "public, no-cache")],
];

#[tokio::test(flavor = "multi_thread")]
async fn a_private_304_does_not_give_a_member_the_guest_page() {
    for headers in GUEST_LIFETIMES {
        let (_origin, cluster) = with_stale_guest_page(headers, true).await;
        for edge in &cluster.edges {
            let response = edge.get_with("/", &MEMBERS[..1]).await.unwrap();
            assert_eq!(response.text(), "member", "{headers:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_the_guest_page_gets_no_304_that_the_origin_would_not_send() {
    let condition = ("if-modified-since", "Mon, 01 Jan 2024 00:00:00 GMT");
    for headers in GUEST_LIFETIMES {
        let (_origin, cluster) = with_stale_guest_page(headers, false).await;
        let response = cluster.edges[0]
            .get_with("/", &[MEMBERS[0], condition])
            .await;
        assert_eq!(response.unwrap().text(), "member", "{headers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_variant_does_not_hide_the_stale_guest_page_when_the_origin_fails() {
    let headers = &[("cache-control", "max-age=120"), ("vary", "cookie")];
    let (origin, cluster) = with_stale_guest_page(headers, true).await;
    for edge in &cluster.edges {
        let response = edge.get_with("/", &MEMBERS[..1]).await.unwrap();
        assert_eq!(response.text(), "member");
    }
    origin.route("/", MockResponse::status(503));
    for edge in &cluster.edges {
        assert_eq!(edge.get("/").await.unwrap().text(), "guest");
    }
}
