//! CrowdSec's protocol, against a scripted server that follows its documentation.

use std::time::Duration;

use anyhow::ensure;
use harness::{
    clients::{
        client::{Client, post_h2c},
        wire::Wire,
    },
    doubles::origin::{MockResponse, Origin},
    external::browser::Page,
    nodes::{
        cluster::{HOST, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use tokio::time::timeout;

use super::get;
use crate::{
    hit, installed,
    operations::doctor::doctor_finds,
    origins::grpc,
    reached,
    sites::rules::{apply_rules, edge_with_rules},
    started, stored,
};

const KEY: &str = "Zm9vYmFy+YmF6/cXV4MDEyMzQ1Njc4OQ";
const ATTACK: &str = "a=' OR 1=1 --";
const SCANNER: (&str, &str) = ("user-agent", "scanner");

/// Starts a firewall that bans [`SCANNER`] and the body [`ATTACK`], and wants a captcha for `/captcha`.
async fn crowdsec() -> Origin {
    let service = Origin::start().await.unwrap();
    service.route_by("/", |seen| {
        let own = |name: &str| seen.header(&format!("x-crowdsec-appsec-{name}"));
        let (status, action) = match ["ip", "uri", "host", "verb", "http-version"].map(own) {
            _ if own("api-key") != Some(KEY) => {
                return MockResponse::bytes("null").with_status(401).into();
            }
            fields if fields.contains(&None) => {
                return MockResponse::bytes("null").with_status(500).into();
            }
            _ if own("user-agent") == Some(SCANNER.1)
                || seen.body_hash == blake3::hash(ATTACK.as_bytes()) =>
            {
                (403, "ban")
            }
            [_, Some("/captcha"), ..] => (403, "captcha"),
            _ => (200, "allow"),
        };
        let body = format!(r#"{{"action":"{action}","http_status":{status}}}"#);
        MockResponse::bytes(body)
            .with_status(status)
            .without_ranges()
            .into()
    });
    service
}

fn rule(service: &Origin, keys: &str) -> String {
    format!(
        "[[access]]\naction = 'check'\nprotocol = 'crowdsec'\nservice = '{}'\nkeys = ['{KEY}']\ntimeout = '1m'\n{keys}\n",
        service.url()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn attacks_get_the_sites_page_unless_an_allow_rule_exempts_them() {
    let service = crowdsec().await;
    let exempt =
        "errors.403 = '<p>Blocked</p>'\n[[access]]\naction = 'allow'\naddresses = ['127.0.0.9']\n";
    let (origin, cluster) = edge_with_rules(&format!("{exempt}{}", rule(&service, ""))).await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    stored(edge, "/a").await;
    let headers = [
        SCANNER,
        ("accept", "text/html"),
        ("x-crowdsec-appsec-user-agent", "browser"),
        ("host", HOST),
    ];
    assert_eq!(
        get(edge, "/a", &headers).await,
        (403, "<p>Blocked</p>".into())
    );
    let (before, office) = (service.requests(), Client::bound_to([127, 0, 0, 9].into()));
    assert_eq!(
        office
            .get_with(&edge.url("/a"), &headers)
            .await
            .unwrap()
            .status,
        200
    );
    assert_eq!(service.requests(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_are_inspected_however_they_are_sent() {
    let service = crowdsec().await;
    for count in ["all", "misses"] {
        let (origin, cluster) =
            edge_with_rules(&rule(&service, &format!("count = '{count}'"))).await;
        let edge = &cluster.edges[0];
        origin.route("/form", MockResponse::status(201));
        for (body, status) in [(ATTACK, 403), ("a=1", 201)] {
            let (length, (first, rest)) =
                (format!("content-length: {}", body.len()), body.split_at(1));
            let chunks = format!("1\r\n{first}\r\n{:x}\r\n{rest}\r\n0\r\n\r\n", rest.len());
            for (headers, sent) in [
                (length.clone(), body),
                (format!("{length}\r\nexpect: 100-continue"), body),
                // Headers alone make a request neither a gRPC call nor an upgrade.
                (
                    format!("{length}\r\ncontent-type: application/grpc-web"),
                    body,
                ),
                (
                    format!("{length}\r\nconnection: upgrade\r\nupgrade: websocket"),
                    body,
                ),
                ("transfer-encoding: chunked".to_owned(), &chunks),
            ] {
                let mut wire = Wire::open(edge.http).await.unwrap();
                wire.send(format!(
                    "POST /form HTTP/1.1\r\nhost: {HOST}\r\n{headers}\r\n\r\n"
                ))
                .await
                .unwrap();
                if headers.contains("expect") {
                    assert!(wire.head().await.unwrap().starts_with("HTTP/1.1 100"));
                }
                wire.send(sent).await.unwrap();
                assert_eq!(
                    wire.head().await.unwrap()[9..12],
                    status.to_string(),
                    "{headers}"
                );
            }
            let response = post_h2c(edge.http, HOST, "/form", &[], body.into()).await;
            assert_eq!(response.unwrap().0.status, status);
        }
        let bodies = Vec::from_iter(origin.received("/form").iter().map(|seen| seen.body_hash));
        assert_eq!(bodies, [blake3::hash(b"a=1"); 6]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_trickles_is_neither_passed_nor_awaited_forever() {
    let (origin, service) = (Origin::start().await.unwrap(), crowdsec().await);
    let plan = Plan::standalone(&origin.url()).edge_setting("limits", "body_timeout", "1s");
    let cluster =
        started(plan.site(|site| apply_rules(site, &rule(&service, "on_error = 'allow'")))).await;
    let mut wire = Wire::open(cluster.edges[0].http).await.unwrap();
    wire.send(format!(
        "POST / HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: 9000\r\n\r\n"
    ))
    .await
    .unwrap();
    let head = eventually("the edge responds", async || {
        let _ = wire.send("a").await;
        timeout(Duration::from_millis(200), wire.head()).await?
    });
    assert!(head.await.unwrap().starts_with("HTTP/1.1 400"));
    assert_eq!(origin.requests(), 0);
}

/// Sends an upload through the firewall, and checks the edge's memory.
async fn upload(bytes: u64) {
    let service = crowdsec().await;
    let (origin, mut cluster) = edge_with_rules(&rule(&service, "count = 'misses'")).await;
    let (edge, mut peaks) = (&mut cluster.edges[0], Vec::new());
    origin.route("/file", MockResponse::status(201));
    for upload in [Pattern::new(1, 100 << 10), Pattern::new(1, bytes)] {
        let response = Client::new()
            .upload(&edge.url("/file"), &[("host", HOST)], &upload)
            .await;
        assert_eq!(response.unwrap().status, 201);
        assert_eq!(
            origin.received("/file").pop().unwrap().body_hash,
            upload.hash()
        );
        let asked = service.received("/").pop().unwrap();
        assert_eq!(
            (&*asked.method, asked.body_hash),
            ("POST", blake3::hash(&upload.chunk(0, 64 << 10)))
        );
        peaks.push(edge.process().peak_resident_bytes().unwrap());
    }
    let growth = peaks[1].saturating_sub(peaks[0]);
    println!("the upload took {} KiB more memory", growth >> 10);
    assert!(growth < 16 << 20, "{peaks:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_start_of_an_upload_is_inspected_and_the_rest_is_streamed() {
    upload(64 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn an_upload_of_1_gib_takes_little_memory() {
    upload(1 << 30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_count_misses_hits_are_free_and_no_unchecked_request_reaches_the_origin() {
    let (origin, service) = (Origin::start().await.unwrap(), crowdsec().await);
    let plan = Plan::new(2, &origin.url())
        .clock(origin.clock())
        .site(|site| {
            site.shield = None;
            apply_rules(
                site,
                &format!(
                    "range_miss = 'part'\n{}",
                    rule(&service, "count = 'misses'")
                ),
            );
        });
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let (edge, directives) = (
        &cluster.edges[0],
        "public, max-age=120, stale-while-revalidate=3600",
    );
    origin.route(
        "/a",
        MockResponse::bytes("a").header("cache-control", directives),
    );
    origin.route(
        "/large",
        MockResponse::pattern(&Pattern::new(1, 3 << 20)).max_age(3600),
    );
    assert_eq!(get(edge, "/a", &[SCANNER]).await.0, 403);
    stored(edge, "/a").await;
    let before = service.requests();
    assert_eq!(
        hit(edge, "/a", &[SCANNER]).await.header("cache-control"),
        Some(directives)
    );
    assert_eq!(service.requests(), before);

    // A revalidation in the background, and a later slice, would carry the visitor's headers too.
    cluster
        .advance_clock(Duration::from_secs(150))
        .await
        .unwrap();
    assert_eq!(get(edge, "/a", &[SCANNER]).await.0, 200);
    eventually("another visitor revalidates", async || {
        ensure!(get(edge, "/a", &[]).await.0 == 200 && origin.received("/a").len() > 1);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(
        get(edge, "/large", &[("range", "bytes=0-1048575")]).await.0,
        206
    );
    assert_eq!(
        get(edge, "/large", &[("range", "bytes=0-2500000"), SCANNER])
            .await
            .0,
        403
    );
    let received = [origin.received("/a"), origin.received("/large")].concat();
    assert!(
        received
            .iter()
            .all(|seen| seen.header(SCANNER.0) != Some(SCANNER.1)),
        "{received:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_closes_the_site_and_doctor_says_so() {
    let (origin, service) = (Origin::start().await.unwrap(), crowdsec().await);
    let rules = rule(&service, "").replace(KEY, "V3JvbmdLZXkwMTIzNDU2Nzg5");
    let mut cluster =
        started(Plan::new(1, &origin.url()).site(|site| apply_rules(site, &rules))).await;
    assert_eq!(get(&cluster.edges[0], "/a", &[]).await.0, 503);
    doctor_finds(
        cluster.control(),
        &[&service.url(), "rejects the API key", "cscli"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs grpcio")]
async fn grpc_streams_are_checked_by_their_headers() {
    let ((_server, address), service) = (grpc::server().await, crowdsec().await);
    let plan = Plan::standalone(&format!("h2c://{address}"));
    let cluster = started(plan.site(|site| apply_rules(site, &rule(&service, "")))).await;
    let (direct, checked) = (
        grpc::client("all", &address).await,
        grpc::client("all", &cluster.edges[0].http).await,
    );
    assert_eq!(checked, direct);
    let asked = service.received("/");
    assert!(
        asked.len() > 4 && asked.iter().all(|one| one.body_bytes == 0),
        "{asked:?}"
    );

    service.route("/", MockResponse::status(403));
    let refused = grpc::client("one", &cluster.edges[0].http).await;
    assert!(refused.contains("PERMISSION_DENIED"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs chromium")]
async fn a_captcha_is_the_browser_challenge() {
    let service = crowdsec().await;
    let (origin, cluster) = edge_with_rules(&rule(&service, "count = 'misses'")).await;
    origin.route(
        "/captcha",
        MockResponse::bytes("<p>Welcome").header("content-type", "text/html"),
    );
    assert_eq!(get(&cluster.edges[0], "/captcha", &[]).await.0, 403);
    let resolver = format!("--host-resolver-rules=MAP * {}", cluster.edges[0].http);
    let mut page = Page::start_with(&installed("chromium"), &[&resolver])
        .await
        .unwrap();
    page.open(&format!("http://{HOST}/captcha")).await.unwrap();
    // The page reloads itself, which interrupts scripts.
    reached(&origin, "/captcha", 1).await;
    page.wait_for_text(&["Welcome"]).await.unwrap();
    page.close().await.unwrap();
}
