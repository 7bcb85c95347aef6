//! Checks the routes, headers and upload limits of the sites in `docs/reference/applications.md`.

use harness::nodes::cluster::Plan;

use super::{echo, run_rows};
use crate::{
    sites::{
        applications::{local_sites, page},
        handlers::{socket_to, upload_status},
    },
    started, text,
};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The ports of the page's origins. Each gets a mock with this name.
const PORTS: [&str; 11] = [
    "1234", "2283", "2368", "3000", "4000", "8000", "8008", "8096", "8536", "9000", "11000",
];
const SOCKET: &str = "/var/discourse/shared/standalone/nginx.http.sock";

/// The requests for each application, in the format of [`super::cases`].
const CASES: [(&str, &str); 11] = [
    (
        "Synapse",
        r"
        PUT matrix./_matrix/client/v3/rooms/%21a%3Ab/state/c/d%2Fe | | 8008 got PUT /_matrix/client/v3/rooms/%21a%3Ab/state/c/d%2Fe;
        GET matrix./_synapse/client/pick_idp | | 8008 got  >x-forwarded-for: 127.0.0.1;
        GET matrix./_synapse/admin/v1/server_version | | =404  no-origin
        GET /.well-known/matrix/server | | =200  <content-type: application/json;  matrix.example.com:443
        GET /.well-known/matrix/client | | =200  <access-control-allow-origin: *;  https://matrix.example.com",
    ),
    (
        "Discourse",
        r"
        GET forum./latest | | socket got GET /latest;  >host: forum.example.com;  >x-real-ip: 127.0.0.1;  >x-forwarded-proto: http;
        POST forum./message-bus/1/poll | | socket got POST",
    ),
    (
        "Ghost",
        r"
        GET blog./ghost/ | | 2368 got GET /ghost/;  >host: blog.example.com;  >x-forwarded-for: 127.0.0.1;  >x-forwarded-proto: http;
        POST blog./.ghost/activitypub/inbox | | hosted got POST  >host: blog.example.com;
        GET blog./.well-known/webfinger | | hosted got  <x-content-type-options: nosniff;",
    ),
    (
        "Grafana",
        r"
        GET ops./grafana | | =301  <location: /grafana/;
        GET ops./grafana/ | | 3000 got GET /;  >host: ops.example.com;
        GET ops./grafana/api/live/ws | connection: upgrade & upgrade: websocket | =101  3000 got /api/live/ws;
        GET ops./login | | =404  no-origin",
    ),
    (
        "Immich",
        r"
        POST photos./api/assets | | 2283 got POST  >host: photos.example.com;  >x-real-ip: 127.0.0.1;  >x-forwarded-for: 127.0.0.1;
        GET photos./api/socket.io/ | connection: upgrade & upgrade: websocket | =101  2283 got",
    ),
    (
        "Jellyfin",
        r"
        GET media./web/ | | 8096 got GET /web/;  <x-content-type-options: nosniff;  >x-forwarded-host: media.example.com;
        GET media./socket | connection: upgrade & upgrade: websocket | =101  8096 got",
    ),
    (
        "Lemmy",
        r#"
        GET lemmy./post/1 | accept: text/html | cached  1234 got  <vary: Accept;  <x-frame-options: DENY;
        GET lemmy./post/1 | accept: application/activity+json | cached  8536 got
        GET lemmy./post/1 | accept: application/json, application/ld+json; profile="a" | cached  8536 got
        GET lemmy./post/1 | accept: */* | cached  1234 got
        POST lemmy./inbox | | 8536 got POST
        GET lemmy./api/v3/site | accept: text/html | 8536 got
        GET lemmy./pictrs/image/a.png | | 8536 got
        GET lemmy./feeds/all.xml | | 8536 got
        GET lemmy./nodeinfo/2.1 | | 8536 got
        GET lemmy./sitemap.xml | | 8536 got
        GET lemmy./version | | 8536 got
        GET lemmy./.well-known/webfinger | | 8536 got
        GET lemmy./.well-known/security.txt | | 1234 got"#,
    ),
    (
        "Mastodon",
        r"
        GET social./@ann | proxy: a | 3000 got GET /@ann;  !>proxy:  >x-real-ip: 127.0.0.1;
        GET social./api/v1/streaming/public | accept: text/event-stream | 4000 got
        GET social./api/v1/streaming | connection: upgrade & upgrade: websocket | =101  4000 got
        GET social./packs/a.js | | cached  3000 got",
    ),
    (
        "Nextcloud",
        r"
        PROPFIND cloud./.well-known/caldav | | =301  <location: /remote.php/dav/;
        GET cloud./.well-known/carddav | | =301  <location: /remote.php/dav/;
        PROPFIND cloud./remote.php/dav/files/ann/ | depth: 1 | 11000 got PROPFIND  >depth: 1;
        GET cloud./dist/a.js | | cached
        GET cloud./s/a | | 11000 got
        GET cloud./s/a | | 11000 got  !; hit
        GET cloud./push/ws | connection: upgrade & upgrade: websocket | =101",
    ),
    (
        "PeerTube",
        r"
        GET video./api/v1/config | | 9000 got GET /api/v1/config;  >x-real-ip: 127.0.0.1;
        GET video./static/web-videos/a.mp4 | | cached
        GET video./tracker/socket | connection: upgrade & upgrade: websocket | =101  9000 got",
    ),
    (
        "Vaultwarden",
        r"
        POST vault./identity/connect/token | x-real-ip: 192.0.2.1 | 8000 got POST  >x-real-ip: 127.0.0.1;
        GET vault./notifications/hub | connection: upgrade & upgrade: websocket | =101  8000 got",
    ),
];

/// The largest upload for a subdomain and a path.
const UPLOADS: [(&str, &str, u64); 14] = [
    ("blog", "/ghost/api/admin/images/upload/", GIB),
    ("photos", "/api/assets", 50 * GIB),
    ("media", "/Items/1/Images/Primary", 20 * MIB),
    ("lemmy", "/pictrs/image", 20 * MIB),
    ("social", "/api/v2/media", 100 * MIB),
    ("cloud", "/remote.php/dav/files/ann/a", 1_024 * GIB),
    ("video", "/api/v1/users/me/avatar/pick", 12 * MIB),
    ("video", "/api/v1/videos/upload-resumable", 12 * GIB),
    (
        "video",
        "/api/v1/videos/1/source/replace-resumable",
        12 * GIB,
    ),
    ("video", "/api/v1/videos/1/studio/edit", 12 * GIB),
    ("video", "/api/v1/runners/jobs/1/success", 12 * GIB),
    (
        "video",
        "/api/v1/users/1/imports/import-resumable",
        12 * GIB,
    ),
    ("matrix", "/_matrix/media/v3/upload", 50 * MIB),
    ("vault", "/api/ciphers/1/attachment", 525 * MIB),
];

#[tokio::test(flavor = "multi_thread")]
async fn each_site_of_the_manual_does_what_its_application_needs() {
    let page = page();
    let headings = page.lines().filter_map(|line| line.strip_prefix("### "));
    assert_eq!(Vec::from_iter(headings), CASES.map(|(name, _)| name));
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("app.sock");
    let behind_socket = echo("socket").await;
    let _forwarder = socket_to(&socket, &behind_socket);
    let hosted = echo("hosted").await;
    let mut replacements = vec![
        (SOCKET.to_owned(), text(&socket).to_owned()),
        ("https://ap.ghost.org".to_owned(), hosted.url()),
    ];
    let mut origins = Vec::new();
    for port in PORTS {
        let origin = echo(port).await;
        let url = format!("{}\"", origin.url());
        replacements.push((format!("http://127.0.0.1:{port}\""), url));
        origins.push(origin);
    }
    let sites = CASES.map(|(name, _)| local_sites(name, &replacements));
    let mut plan = Plan::standalone(&behind_socket.url());
    plan.edge_settings
        .insert("site".into(), sites.concat().into());
    let cluster = started(plan).await;
    let edge = &cluster.edges[0];

    for (_, rows) in CASES {
        run_rows(edge, false, "example.com", rows).await;
    }
    for (subdomain, path, limit) in UPLOADS {
        let host = format!("{subdomain}.example.com");
        for (length, status) in [(limit, 100), (limit + 1, 413)] {
            let (found, _) = upload_status(edge, &host, path, length).await;
            assert_eq!(found, status, "{length} bytes to {host}{path}");
        }
    }
}
