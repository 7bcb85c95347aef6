//! Edges in front of MinIO and Garage.

use std::fs;

use anyhow::ensure;
use harness::{
    clients::{cache_status::Source, client::Client},
    clock::TestClock,
    doubles::origin::{MockResponse, Origin},
    links::region::REGIONS,
    nodes::{
        cluster::{Cluster, EdgeLinks, Node, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use site::Site;

use super::{
    documented,
    s3::{KEY_ID, S3, SECRET},
    send,
};
use crate::{SECOND, hit, sites::rules::apply_rules};

const EXAMPLE_URL: &str = "https://s3.example.com";
const MIB: u64 = 1 << 20;
/// Object names: as S3 signs them, and as a browser may request them.
const NAMES: [(&str, &str); 9] = [
    ("/a%2Bb%20%C3%A9.txt", "/a+b%20%c3%a9.txt"),
    ("/a%20b%20%C3%A9.txt", "/a%20b%20%C3%A9.txt"),
    ("/100%25", "/100%25"),
    ("/%252F", "/%252F"),
    ("/q%3Facl%23x", "/q%3Facl%23x"),
    ("/%21%24%26%27%28%29%2A%2C%3B%3D%3A%40", "/!$&'()*,;=:@"),
    ("/%5Bv%5D%7B1%7D~", "/[v]%7B1%7D%7E"),
    ("/%F0%9F%93%A6/.hidden", "/%F0%9F%93%A6/.hidden"),
    ("/docs/index.html", "/docs/"),
];

/// Returns the manual's site for a private bucket, without its fallback.
fn private_site(s3: &S3, more: &[(&str, &str)]) -> Site {
    let own = [
        (EXAMPLE_URL, &*s3.url),
        ("EXAMPLEKEYID", KEY_ID),
        ("fallback =", "# fallback ="),
    ];
    documented("www", &[&own, more].concat())
}

/// Starts `plan` with `site`, changed by `rules`, and with `secret` in the file that the manual names.
async fn start(mut plan: Plan, mut site: Site, rules: &str, secret: &str) -> Cluster {
    apply_rules(&mut site, rules);
    plan.site = site;
    let mut cluster = plan.prepare().await.unwrap();
    let file = cluster.edges[0].config.with_file_name("s3.key");
    fs::write(file, format!("{secret}\n")).unwrap();
    cluster.start().await.unwrap();
    if cluster.edges.len() > 1 {
        cluster.settled().await.unwrap();
    }
    cluster
}

async fn standalone(site: Site, rules: &str) -> Cluster {
    start(Plan::standalone(EXAMPLE_URL), site, rules, SECRET).await
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO")]
async fn a_private_minio_bucket_works_as_an_origin() {
    Box::pin(serves_a_private_bucket(&S3::minio().await)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs Garage")]
async fn a_private_garage_bucket_works_as_an_origin() {
    Box::pin(serves_a_private_bucket(&S3::garage().await)).await;
}

/// Runs the same requests on a standalone edge, and on two edges of which one is the shield.
async fn serves_a_private_bucket(s3: &S3) {
    for (name, _) in NAMES {
        s3.put(name, name).await;
    }
    s3.put("/empty", "").await;
    s3.put("/live/a", "0123456789").await;
    let direct = Client::new().get(&format!("{}/site/empty", s3.url)).await;
    assert_eq!(direct.unwrap().status, 403);
    for (plan, shield) in [
        (Plan::standalone(EXAMPLE_URL), "none"),
        (Plan::new(2, EXAMPLE_URL), "cluster"),
    ] {
        let rules = format!("shield = '{shield}'\nrange_miss = 'part'\nbypass.paths = ['/live/']");
        let cluster = start(plan, private_site(s3, &[]), &rules, SECRET).await;
        let shielded = awkward_names_are_cached(&cluster).await;
        assert_eq!(shielded > 0, shield == "cluster");
        for edge in &cluster.edges {
            only_objects_are_reachable(edge).await;
            conditions_hold_without_the_cache(edge).await;
            ranges_are_of_one_version(s3, edge, &format!("/{shield}-{}", edge.id)).await;
        }
        assert!(
            cluster
                .nodes()
                .all(|node| node.log().matching(SECRET).is_empty())
        );
    }
}

/// Returns how many responses came through a shield.
async fn awkward_names_are_cached(cluster: &Cluster) -> usize {
    let mut shielded = 0;
    // Each edge is the first for some names, so some requests pass a shield whichever edge that is.
    for round in 0..cluster.edges.len() {
        for (n, (name, path)) in NAMES.into_iter().enumerate() {
            let edge = &cluster.edges[(n + round) % cluster.edges.len()];
            let target = format!("{path}?response-content-type=text/html&acl");
            let miss = edge.get(&target).await.unwrap();
            shielded += usize::from(matches!(miss.cache_status().source(), Source::Shield(_)));
            for response in [miss, hit(edge, path, &[]).await] {
                assert_eq!((response.status, &*response.text()), (200, name));
                assert_eq!(response.header("content-type"), Some("text/plain"));
                let headers = format!("{:?}", response.headers).to_lowercase();
                for leak in [
                    "x-amz",
                    "strict-transport",
                    "minio",
                    "ratelimit",
                    "\"origin\"",
                ] {
                    assert!(!headers.contains(leak), "{leak} in {headers}");
                }
            }
        }
    }
    shielded
}

async fn only_objects_are_reachable(edge: &Node) {
    for (method, path, status, body) in [
        (Method::GET, "/missing", 404, "404 Not Found\n"),
        (Method::HEAD, "/missing-too", 404, ""),
        (Method::GET, "/?list-type=2", 404, "404 Not Found\n"),
        (Method::GET, "//empty", 404, "404 Not Found\n"),
        (Method::GET, "/%FF", 404, "404 Not Found\n"),
        (Method::GET, "/..%2Fsite/empty", 404, "404 Not Found\n"),
        (Method::PUT, "/empty", 405, "405 Method Not Allowed\n"),
        (Method::DELETE, "/empty", 405, "405 Method Not Allowed\n"),
        (Method::GET, "/empty", 200, ""),
    ] {
        let response = send(edge, method, path).await;
        assert_eq!(
            (response.status, &*response.text()),
            (status, body),
            "{path}"
        );
    }
}

async fn conditions_hold_without_the_cache(edge: &Node) {
    let head = send(edge, Method::HEAD, "/live/a").await;
    assert_eq!(head.header("content-length"), Some("10"));
    let tag = head.header("etag").unwrap();
    let old = "\"old\"";
    for (range, condition, status, body) in [
        ("bytes=2-4", ("if-range", tag), 206, "234"),
        ("bytes=2-4", ("if-range", old), 200, "0123456789"),
        ("bytes=50-", ("if-range", old), 200, "0123456789"),
        ("bytes=-2", ("authorization", "Bearer a"), 206, "89"),
        (
            "bytes=50-",
            ("if-match", tag),
            416,
            "416 Range Not Satisfiable\n",
        ),
        ("bytes=0-", ("if-none-match", tag), 304, ""),
    ] {
        let response = edge
            .get_with("/live/a", &[("range", range), condition])
            .await;
        let response = response.unwrap();
        let found = (response.status, &*response.text());
        assert_eq!(found, (status, body), "{range} {condition:?}");
    }
}

async fn ranges_are_of_one_version(s3: &S3, edge: &Node, path: &str) {
    let [old, new] = [1, 2].map(|seed| Pattern::new(seed, 5 * MIB + 7));
    s3.put(path, old.bytes()).await;
    for (start, end) in [(0, 100), (MIB - 5, 2 * MIB + 5), (5 * MIB, 5 * MIB + 7)] {
        let range = format!("bytes={start}-{}", end - 1);
        let response = edge.get_with(path, &[("range", &range)]).await.unwrap();
        assert_eq!(response.status, 206, "{range}");
        assert!(response.body == old.bytes_of(start, end), "{range}");
    }
    // A response that began with cached bytes may be aborted, but must never continue with the new version.
    s3.put(path, new.bytes()).await;
    let whole = async || edge.get_with(path, &[("range", "bytes=0-")]).await;
    let response = eventually("a complete response", whole).await.unwrap();
    assert!(response.body == new.bytes() || response.body == old.bytes());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO and Garage")]
async fn wrong_settings_are_reported_with_their_fix() {
    let (minio, garage) = tokio::join!(S3::minio(), S3::garage());
    let same = ("s3.key", "s3.key");
    let bucket = ("\"site\"", "\"other\"");
    for (s3, change, secret, skew_s, fix) in [
        (&minio, same, "wrong", 0, "`s3.secret`"),
        (&garage, same, "wrong", 0, "`s3.secret`"),
        (
            &garage,
            ("\"auto\"", "\"eu\""),
            SECRET,
            0,
            "fix `s3.region`",
        ),
        (&garage, bucket, SECRET, 0, "fix `s3.bucket`"),
        (&minio, same, SECRET, 3_600, "synchronise it"),
    ] {
        let clock = TestClock::new().unwrap();
        clock.advance(SECOND * skew_s);
        let plan = Plan::standalone(EXAMPLE_URL).clock(&clock);
        let cluster = start(plan, private_site(s3, &[change]), "", secret).await;
        let edge = &cluster.edges[0];
        let response = edge.get("/a").await.unwrap();
        assert_eq!(response.status, 502, "{fix}");
        assert!(!response.text().contains(KEY_ID));
        edge.log().wait_for(fix).await.unwrap();
        // A request that never reaches the bucket does not show that it works again.
        assert_eq!(edge.get("//a").await.unwrap().status, 404);
        let report = edge.explain("/a").await.unwrap().to_string();
        assert!(report.contains(fix), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO and Garage")]
async fn health_checks_are_signed_and_a_second_bucket_takes_over() {
    let (minio, garage) = tokio::join!(S3::minio(), S3::garage());
    for (s3, body) in [(&minio, "first"), (&garage, "backup")] {
        s3.put("/a", body).await;
    }
    garage.put("/health", "").await;
    minio.put("/health", "").await;
    let mut site = private_site(&minio, &[(KEY_ID, "unknown")]);
    site.origins.extend(private_site(&garage, &[]).origins);
    site.origins[1].backup = true;
    let rules =
        "health = { path = '/health', interval = '1s', timeout = '30s', unhealthy_after = 1 }";
    let cluster = standalone(site, rules).await;
    let edge = &cluster.edges[0];
    assert_eq!(edge.get("/a").await.unwrap().text(), "backup");
    let failed = edge.log().wait_for("failed its health checks").await;
    let failed = failed.unwrap().concat();
    assert!(
        failed.contains("InvalidAccessKeyId") && !failed.contains(&garage.url),
        "{failed}"
    );

    // A check that passes turns an unhealthy bucket healthy.
    let rules =
        "health = { path = '/later', interval = '1s', unhealthy_after = 1, healthy_after = 1 }";
    let cluster = standalone(private_site(&garage, &[]), rules).await;
    let log = cluster.edges[0].log();
    log.wait_for("failed its health checks").await.unwrap();
    garage.put("/later", "").await;
    log.wait_for("origin is healthy again").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO")]
async fn index_and_fallback_work_whether_a_missing_key_is_404_or_403() {
    let s3 = S3::minio().await;
    s3.put("/index.html", "app").await;
    s3.put("/docs/index.html", "docs").await;
    s3.publish("/*index.html").await;
    let direct = Client::new().get(&format!("{}/site/users/7", s3.url)).await;
    assert_eq!(direct.unwrap().status, 403);
    let private = documented("www", &[(EXAMPLE_URL, &s3.url), ("EXAMPLEKEYID", KEY_ID)]);
    let mut public = private.clone();
    public.origins = documented("files", &[(EXAMPLE_URL, &s3.url)]).origins;
    for site in [private, public] {
        let cluster = standalone(site, "").await;
        let edge = &cluster.edges[0];
        assert_eq!(send(edge, Method::HEAD, "/users/8").await.status, 200);
        for (path, body) in [
            ("/", "app"),
            ("/docs/", "docs"),
            ("/users/7", "app"),
            ("/users/", "app"),
        ] {
            let response = edge.get(path).await.unwrap();
            assert_eq!((response.status, &*response.text()), (200, body), "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO")]
async fn a_visitor_cannot_choose_the_cached_headers_of_a_public_object() {
    let s3 = S3::minio().await;
    s3.publish("/*").await;
    let queries = [
        "v=1",
        "response-content-type=text/html",
        "v=1&RESPONSE-Content-Type=text/html",
        "%72esponse-content-type=text/html&response-cache-control=max-age=9999",
    ];
    for (n, query) in queries.into_iter().enumerate() {
        s3.put(&format!("/{n}"), "<script>").await;
        let direct = Client::new()
            .get(&format!("{}/site/{n}?{query}", s3.url))
            .await;
        assert_eq!(
            direct.unwrap().header("content-type") == Some("text/html"),
            n > 0
        );
    }
    let public = documented("files", &[(EXAMPLE_URL, &s3.url)]);
    let mut plain = public.clone();
    plain.origins[0].s3 = None;
    for (site, prefix) in [(public, ""), (plain, "/site")] {
        let cluster = standalone(site, "").await;
        let edge = &cluster.edges[0];
        for (n, query) in queries.into_iter().enumerate() {
            let path = format!("{prefix}/{n}");
            let miss = edge.get(&format!("{path}?{query}")).await.unwrap();
            for response in [miss, hit(edge, &path, &[]).await] {
                assert_eq!(
                    response.header("content-type"),
                    Some("text/plain"),
                    "{query}"
                );
                assert_eq!(response.header("cache-control"), Some("max-age=600"));
            }
        }
        // The bucket's policy allows listing, but `s3` never asks for it.
        let listing = edge.get(&format!("{prefix}/")).await.unwrap();
        assert_eq!(listing.status, if prefix.is_empty() { 404 } else { 200 });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO")]
async fn ranges_follow_a_redirect_to_minio() {
    let s3 = S3::minio().await;
    let origin = Origin::start().await.unwrap();
    s3.publish("/*").await;
    s3.put("/live/a", "0123456789").await;
    for path in ["/live/a", "/edge-1", "/edge-2"] {
        let redirect =
            MockResponse::status(302).header("location", format!("{}/site{path}", s3.url));
        origin.route(path, redirect.max_age(600));
    }
    let replacements = [
        ("https://releases.example.com", &*origin.url()),
        ("*.blob.example.net", "127.0.0.1"),
    ];
    let site = documented("downloads", &replacements);
    let plan = Plan::new(2, EXAMPLE_URL);
    let rules = "shield = 'cluster'\nrange_miss = 'part'\nbypass.paths = ['/live/']";
    let cluster = start(plan, site, rules, SECRET).await;
    for edge in &cluster.edges {
        conditions_hold_without_the_cache(edge).await;
        ranges_are_of_one_version(&s3, edge, &format!("/{}", edge.id)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs Garage")]
async fn an_edge_near_the_bucket_signs_the_requests_that_it_relays() {
    let s3 = S3::garage().await;
    s3.put("/live/a", "0123456789").await;
    let plan = Plan::new(3, EXAMPLE_URL).links(EdgeLinks::Delayed { origin: REGIONS[1] });
    let cluster = start(
        plan,
        private_site(&s3, &[]),
        "bypass.paths = ['/live/']",
        SECRET,
    )
    .await;
    let far = &cluster.edges[2];
    eventually("the request is relayed", async || {
        let response = far.get("/live/a?response-content-type=text/html").await?;
        assert_eq!(response.text(), "0123456789");
        assert_eq!(response.header("content-type"), Some("text/plain"));
        let source = response.cache_status().source();
        ensure!(source == Source::Shield("edge-2".to_owned()), "{source:?}");
        Ok(())
    })
    .await
    .unwrap();
    conditions_hold_without_the_cache(far).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs MinIO")]
async fn the_name_of_a_bucket_may_be_in_the_host() {
    let s3 = S3::minio().await;
    s3.put("/a", "object").await;
    let mut site = private_site(&s3, &[("s3 = {", "s3 = { virtual_host = true,")]);
    site.origins[0].host = Some("site.minio.test".to_owned());
    let cluster = standalone(site, "").await;
    assert_eq!(cluster.edges[0].get("/a").await.unwrap().text(), "object");
}

/// rclone responds to a range request with the part, but with status 200.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: rclone"]
async fn ranges_from_rclone_do_not_truncate_a_file() {
    let film = Pattern::new(1, 8 * MIB).bytes();
    let s3 = S3::rclone(&[("whole.mp4", &film), ("parts.mp4", &film)]).await;
    let rules = "rule = [{ ttl = '1h' }, { path = '/parts.mp4', range_miss = 'part' }]";
    let cluster = start(
        Plan::new(3, EXAMPLE_URL),
        private_site(&s3, &[]),
        rules,
        SECRET,
    )
    .await;
    for path in ["/whole.mp4", "/parts.mp4"] {
        for (edge, first) in cluster.edges.iter().zip([0, 5_000_000, 100]) {
            let range = format!("bytes={first}-{}", first + 99);
            let part = edge.get_with(path, &[("range", &range)]).await.unwrap();
            assert_eq!(part.status, 206);
            assert!(part.body == film[first..first + 100], "{path} {range}");
        }
        for edge in &cluster.edges {
            assert!(
                edge.get(path).await.unwrap().body == film,
                "{path} at {}",
                edge.id
            );
            assert!(
                hit(edge, path, &[]).await.body == film,
                "{path} at {}",
                edge.id
            );
        }
    }
}
