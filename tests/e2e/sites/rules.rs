//! Site rules, and their effect on clients and origins.

use std::net::Ipv4Addr;

use anyhow::ensure;
use cluster::site::Site;
use harness::{
    clients::{
        cache_status::Source,
        client::{Client, Response, raw, raw_status},
    },
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{eventually, run},
    },
};
use http::Method;
use toml::{Table, Value};

use crate::{heard_of, installed, started, stored};

/// Applies `rules`, written as under `[[site]]`, to `site`.
pub(crate) fn apply_rules(site: &mut Site, rules: &str) {
    let mut written = Table::try_from(&*site).expect("the site serializes");
    written.extend(rules.parse::<Table>().expect("the rules are valid TOML"));
    *site = written.try_into().expect("the rules are valid site keys");
}

/// Starts a standalone edge with these rules, in front of a scripted origin.
pub(crate) async fn edge_with_rules(rules: &str) -> (Origin, Cluster) {
    let origin = Origin::start().await.expect("a free port");
    let plan = Plan::standalone(&origin.url()).site(|site| apply_rules(site, rules));
    (origin, started(plan).await)
}

/// Starts three edges with these rules and the default shields, in front of a scripted origin.
pub(crate) async fn cluster_with_rules(rules: &str) -> (Origin, Cluster) {
    let origin = Origin::start().await.expect("a free port");
    let plan = Plan::new(3, &origin.url()).site(|site| {
        site.shield = None;
        apply_rules(site, rules);
    });
    let cluster = started(plan).await;
    cluster.settled().await.expect("the cluster forms");
    (origin, cluster)
}

/// Replaces the rules in the edge's file and restarts it.
pub(crate) async fn restart_with_rules(edge: &mut Node, rules: &str) {
    edge.terminate().await.expect("the edge stops");
    let mut config = edge.read_config().expect("the config is readable");
    let Some(Value::Array(sites)) = config.get_mut("site") else {
        panic!("no site in {config}");
    };
    let mut site: Site = sites[0].clone().try_into().expect("a valid site");
    apply_rules(&mut site, rules);
    sites[0] = Value::try_from(&site).expect("the site serializes");
    edge.write_config(&config).expect("the config is writable");
    edge.start().await.expect("the edge starts");
}

/// Returns the number of origin requests for `path`.
fn origin_requests(origin: &Origin, path: &str) -> usize {
    origin.received(path).len()
}

fn fwd(response: &Response) -> Option<String> {
    response.cache_status().fwd
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ttl_overrides_the_origins_freshness_but_not_private() {
    let (origin, cluster) = edge_with_rules(
        "[[rule]]\npath = '/static/'\nttl_override = '1h'\n[[rule]]\npath = '/pages/'\nttl = '1h'",
    )
    .await;
    let edge = &cluster.edges[0];
    for (path, field, value, is_kept) in [
        ("/static/no-cache", "cache-control", "no-cache", true),
        ("/static/stale", "cache-control", "max-age=0", true),
        ("/static/silent", "x-nothing", "", true),
        ("/static/private", "cache-control", "private", false),
        ("/static/no-store", "cache-control", "no-store", false),
        ("/static/cookie", "set-cookie", "a=b", false),
        ("/pages/silent", "x-nothing", "", true),
        ("/pages/no-cache", "cache-control", "no-cache", false),
        ("/silent", "x-nothing", "", false),
    ] {
        origin.route(path, MockResponse::bytes("body").header(field, value));
        edge.get(path).await.unwrap();
        if is_kept {
            stored(edge, path).await;
            assert_eq!(origin_requests(&origin, path), 1, "{path}");
        } else {
            assert!(!edge.get(path).await.unwrap().cache_status().hit, "{path}");
            assert_eq!(origin_requests(&origin, path), 2, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_is_cached_for_the_ttl_of_its_status_rule() {
    let (origin, cluster) = edge_with_rules(
        "[[rule]]\nstatus = [404, '500-503']\nttl = '1h'\n\
         [[rule]]\npath = '/soon/'\nstatus = [404]\nttl = '1s'",
    )
    .await;
    let edge = &cluster.edges[0];
    for (path, status) in [("/gone", 404), ("/broken", 503)] {
        origin.route(path, MockResponse::status(status));
        assert_eq!(edge.get(path).await.unwrap().status, status);
        stored(edge, path).await;
        assert_eq!(origin_requests(&origin, path), 1);
    }
    origin.route("/odd", MockResponse::status(504));
    edge.get("/odd").await.unwrap();
    edge.get("/odd").await.unwrap();
    assert_eq!(origin_requests(&origin, "/odd"), 2);

    assert_eq!(edge.get("/soon/there").await.unwrap().status, 404);
    origin.route("/soon/there", MockResponse::bytes("here").max_age(60));
    eventually("the cached 404 expires", async || {
        let response = edge.get("/soon/there").await?;
        ensure!(response.status == 200, "{}", response.status);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_response_is_used_within_the_windows_of_its_rule() {
    let (origin, cluster) = edge_with_rules(
        "[[rule]]\nstale_if_error = '1h'\n[[rule]]\npath = '/strict/'\nstale_if_error = '0s'\n\
         [[rule]]\npath = '/swift/'\nstale_while_revalidate = '1h'",
    )
    .await;
    let edge = &cluster.edges[0];
    let stale = |body: &str| {
        let tag = format!("\"{body}\"");
        MockResponse::bytes(body.to_owned())
            .max_age(0)
            .header("etag", tag)
    };
    for path in ["/page", "/strict/page"] {
        origin.route(path, stale("old"));
        edge.get(path).await.unwrap();
        eventually("the page is cached", async || {
            let explained = edge.explain(path).await?;
            ensure!(!explained["stored"].is_null(), "{explained}");
            Ok(())
        })
        .await
        .unwrap();
        origin.route(path, Script::Close);
    }
    let page = edge.get("/page").await.unwrap();
    assert_eq!((page.status, page.text().as_str()), (200, "old"));
    assert_eq!(edge.get("/strict/page").await.unwrap().status, 502);

    origin.route("/swift/page", stale("old"));
    edge.get("/swift/page").await.unwrap();
    stored(edge, "/swift/page").await;
    origin.route("/swift/page", stale("new"));
    eventually("the background revalidation ends", async || {
        let response = edge.get("/swift/page").await?;
        ensure!(response.cache_status().hit, "{:?}", response.cache_status());
        ensure!(response.text() == "new", "{}", response.text());
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reload_is_honoured_only_if_the_site_allows_it() {
    let (origin, cluster) = edge_with_rules(
        "honour_client_reload = false\n[[rule]]\npath = '/live/'\nhonour_client_reload = true",
    )
    .await;
    let edge = &cluster.edges[0];
    for (path, times) in [("/page", 1), ("/live/page", 2)] {
        origin.route(path, MockResponse::bytes("a").max_age(600));
        edge.get(path).await.unwrap();
        stored(edge, path).await;
        let reload = [("cache-control", "no-cache")];
        edge.get_with(path, &reload).await.unwrap();
        assert_eq!(origin_requests(&origin, path), times, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_parameters_are_forwarded_but_share_an_object() {
    let (origin, cluster) =
        edge_with_rules("[query]\nignore = ['utm_*', 'fbclid']\nsort = true").await;
    let edge = &cluster.edges[0];
    origin.route_by("/a", |seen| {
        MockResponse::bytes(seen.target.clone()).max_age(600).into()
    });
    let first = "/a?b=2&utm_source=x&a=1&%66bclid=";
    assert_eq!(edge.get(first).await.unwrap().text(), first);
    stored(edge, first).await;
    for same in ["/a?a=1&b=2", "/a?utm_medium=y&b=2&a=1"] {
        let response = edge.get(same).await.unwrap();
        assert_eq!(
            (response.text().as_str(), response.cache_status().hit),
            (first, true),
            "{same}"
        );
    }
    for other in [
        "/a?a=1",
        "/a?a=1&b=2&c",
        "/a?a=2&b=1",
        "/a?a=1&b=2&b=3",
        "/a?a=1&b=3&b=2",
    ] {
        assert_eq!(edge.get(other).await.unwrap().text(), other);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_and_cookies_in_the_key_have_objects_of_their_own() {
    let (origin, cluster) =
        edge_with_rules("[key]\nheaders = ['X-Device']\ncookies = ['currency']").await;
    let edge = &cluster.edges[0];
    origin.route_by("/a", |seen| {
        let output = |name| seen.header(name).unwrap_or("none").to_owned();
        let body = format!("{} {}", output("x-device"), output("cookie"));
        MockResponse::bytes(body).max_age(600).into()
    });
    let headers: [&[(&str, &str)]; 5] = [
        &[],
        &[("x-device", "tv")],
        &[("x-device", "")],
        &[("cookie", "currency=EUR")],
        &[("x-device", "tv"), ("cookie", "currency=EUR")],
    ];
    for headers in headers {
        let first = edge.get_with("/a", headers).await.unwrap();
        assert_eq!(fwd(&first).as_deref(), Some("uri-miss"), "{headers:?}");
        eventually("the variant is cached", async || {
            let again = edge.get_with("/a", headers).await?;
            ensure!(again.cache_status().hit && again.body == first.body);
            Ok(())
        })
        .await
        .unwrap();
    }
    assert_eq!(origin_requests(&origin, "/a"), 5);
    let same = [("cookie", "theme=dark; currency=EUR"), ("x-other", "1")];
    assert!(edge.get_with("/a", &same).await.unwrap().cache_status().hit);
}

#[tokio::test(flavor = "multi_thread")]
async fn bypassed_requests_go_to_the_origin_and_are_not_stored() {
    let (origin, cluster) = edge_with_rules(
        "[bypass]\npaths = ['/cart/']\nheaders = ['X-Preview']\ncookies = ['session*']",
    )
    .await;
    let edge = &cluster.edges[0];
    for path in ["/page", "/cart/1"] {
        origin.route_by(path, |seen| {
            let who = seen.header("cookie").unwrap_or("nobody").to_owned();
            MockResponse::bytes(who).max_age(600).into()
        });
    }
    let mine = [("cookie", "a=b; session_id=me")];
    for _ in 0..2 {
        let response = edge.get_with("/page", &mine).await.unwrap();
        assert_eq!(fwd(&response).as_deref(), Some("bypass"));
        assert_eq!(response.text(), "a=b; session_id=me");
        let response = edge.get_with("/page", &[("x-preview", "")]).await.unwrap();
        assert_eq!(fwd(&response).as_deref(), Some("bypass"));
        assert_eq!(
            fwd(&edge.get("/cart/1").await.unwrap()).as_deref(),
            Some("bypass")
        );
    }
    assert_eq!(
        (
            origin_requests(&origin, "/page"),
            origin_requests(&origin, "/cart/1")
        ),
        (4, 2)
    );
    assert_eq!(edge.get("/page").await.unwrap().text(), "nobody");
    stored(edge, "/page").await;
    // A request that bypasses the cache does not get the stored response.
    let response = edge.get_with("/page", &mine).await.unwrap();
    assert_eq!(response.text(), "a=b; session_id=me");
    let only = [mine[0], ("cache-control", "only-if-cached")];
    assert_eq!(edge.get_with("/page", &only).await.unwrap().status, 504);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_request_reaches_neither_cache_nor_origin() {
    let (origin, cluster) = edge_with_rules(
        "blocked_by = 'https://legal.test/'\n\
         [[access]]\naction = 'allow'\npaths = ['/admin/']\naddresses = ['127.0.0.2']\n\
         [[access]]\naction = 'deny'\npaths = ['/admin/']\n\
         [[access]]\naction = 'deny'\nmethods = ['DELETE']\n\
         [[access]]\naction = 'deny'\naddresses = ['127.0.0.3/32']\nstatus = 451",
    )
    .await;
    let edge = &cluster.edges[0];
    for path in ["/admin/", "/page"] {
        origin.route(path, MockResponse::bytes("a").max_age(600));
    }
    // Cache the page first, so that the denied requests would be hits.
    let trusted = Client::bound_to(Ipv4Addr::new(127, 0, 0, 2).into());
    let host = [("host", HOST)];
    let url = edge.url("/admin/");
    let opened = trusted.get_with(&url, &host).await.unwrap();
    assert_eq!(opened.status, 200);
    eventually("the page is cached", async || {
        let again = trusted.get_with(&url, &host).await?;
        ensure!(again.cache_status().hit);
        Ok(())
    })
    .await
    .unwrap();
    let before = origin.requests();
    for path in [
        "/admin/",
        "/admin/x",
        "/%61dmin/",
        "/%61%64%6d%69%6e%2f",
        "/%2561dmin/",
        "/x/../admin/",
        "/x/%2e%2e/admin/",
        "/x/..%2Fadmin/",
        "/./admin/",
        "//admin/",
        "/admin;a/x",
        "/x/..;/admin/",
        "/x\\..\\admin/",
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
        let response = raw(edge.http, request.as_bytes()).await.unwrap();
        let status = raw_status(&response);
        // A path that is invalid in HTTP gets a 400, which does not bypass the rule either.
        let is_refused = status == Some(403) || (status == Some(400) && path.contains('\\'));
        assert!(is_refused, "{path}: {status:?}");
    }
    let denied = edge.get("/admin/").await.unwrap();
    assert_eq!(denied.status, 403);
    assert_eq!((fwd(&denied), denied.cache_status().hit), (None, false));
    assert_eq!(denied.header("cache-control"), Some("no-store"));
    assert_eq!(denied.header("link"), None);
    let client = Client::new();
    let page = edge.url("/page");
    let nothing = bytes::Bytes::new();
    let deleted = client
        .send(Method::DELETE, &page, &host, nothing.clone())
        .await
        .unwrap();
    assert_eq!(deleted.status, 403);
    // RFC 7725 §4
    let blocked = Client::bound_to(Ipv4Addr::new(127, 0, 0, 3).into());
    let response = blocked.get_with(&page, &host).await.unwrap();
    assert_eq!(response.status, 451);
    assert_eq!((fwd(&response), response.cache_status().hit), (None, false));
    assert_eq!(
        response.header("link"),
        Some("<https://legal.test/>; rel=\"blocked-by\"")
    );
    let head = blocked
        .send(Method::HEAD, &page, &host, nothing)
        .await
        .unwrap();
    assert_eq!((head.status, head.body.len()), (451, 0));
    assert_eq!(origin.requests(), before);

    assert_eq!(edge.get("/page").await.unwrap().status, 200);
    assert_eq!(edge.get("/administration").await.unwrap().status, 404);
    let errors = edge
        .metric(
            "edge_requests_total",
            &["site=\"site\"", "outcome=\"error\""],
        )
        .await;
    assert!(errors.unwrap() >= 15.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_country_is_blocked_by_the_operators_database() {
    let origin = Origin::start().await.unwrap();
    origin.route("/film", MockResponse::bytes("film").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let database = dir.path().join("country.mmdb");
    std::fs::write(&database, database_of("FR")).unwrap();
    let rules = "[[access]]\naction = 'deny'\ncountries = ['FR']\nstatus = 451";
    let plan = Plan::standalone(&origin.url())
        .site(|site| apply_rules(site, rules))
        .edge_setting("geo", "database", database.to_str().unwrap());
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    let response = edge.get("/film").await.unwrap();
    assert_eq!(
        (response.status, origin_requests(&origin, "/film")),
        (451, 0)
    );
    eventually("the visitor's country is counted", async || {
        let name = "edge_country_responses_total";
        let france = ["country=\"FR\""];
        ensure!(edge.metric(name, &france).await? == 1.0);
        Ok(())
    })
    .await
    .unwrap();
    // `/explain` shows the rule's outcome for this address, and for one that the geo database does not know.
    for (client, then) in [
        ("127.0.0.1", "denied with 451"),
        ("::1", "fetched from the origin: "),
    ] {
        let question = format!("/explain?client={client}&url=http://{HOST}/film");
        let reported = edge.get_admin(&question).await.unwrap().json().unwrap();
        assert!(
            reported["then"].as_str().unwrap().starts_with(then),
            "{reported}"
        );
    }
    // The built-in database has no country for loopback.
    edge.terminate().await.unwrap();
    let mut config = edge.read_config().unwrap();
    config.remove("geo");
    edge.write_config(&config).unwrap();
    edge.start().await.unwrap();
    assert_eq!(edge.get("/film").await.unwrap().status, 200);
    let unknown = "[[access]]\naction = 'deny'\ncountries = ['??']\nstatus = 451";
    restart_with_rules(edge, unknown).await;
    assert_eq!(edge.get("/film").await.unwrap().status, 451);
    edge.terminate().await.unwrap();
    edge.configure("geo", "database", "/nonexistent.mmdb")
        .unwrap();
    let error = format!("{:#}", edge.start().await.unwrap_err());
    assert!(
        error.contains("geo.database") && error.contains("/nonexistent.mmdb"),
        "{error}"
    );
}

/// The geo database file is replaced while the edge runs, as by geoipupdate or by an operator who moves a download over
/// it.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs tar")]
async fn a_replaced_geo_database_is_read_again() {
    let tar = installed("tar");
    let origin = Origin::start().await.unwrap();
    origin.route("/film", MockResponse::bytes("film").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(file("geo"), database_of("FJ")).unwrap();
    let plan = Plan::standalone(&origin.url())
        .site(|site| apply_rules(site, "[[access]]\naction = 'deny'\ncountries = ['SE']"))
        .edge_setting("geo", "database", file("geo"));
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    assert_eq!(edge.get("/film").await.unwrap().status, 200);

    std::fs::write(file("GeoLite2-Country.mmdb"), database_of("SE")).unwrap();
    let packed = file("download.tar.gz");
    let place = file("");
    let arguments = ["-czf", &packed, "-C", &place, "GeoLite2-Country.mmdb"];
    run(&tar, &arguments, &[]).await.unwrap();
    std::fs::rename(&packed, file("geo")).unwrap();
    eventually("the new database is applied", async || {
        let status = edge.get("/film").await?.status;
        ensure!(status == 403, "{status}");
        Ok(())
    })
    .await
    .unwrap();

    std::fs::write(file("geo"), "half a file").unwrap();
    let log = edge.log();
    eventually("the corrupt database is logged", async || {
        ensure!(
            !log.matching("the new geo database cannot be used")
                .is_empty()
        );
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.get("/film").await.unwrap().status, 403);
}

/// The control plane uses the geo database to rank edges and steer visitors.
#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_reads_a_replaced_geo_database_again() {
    let dir = tempfile::tempdir().unwrap();
    let [file, new] = ["geo.mmdb", "new"].map(|name| dir.path().join(name));
    std::fs::write(&file, database_of("FR")).unwrap();
    let plan = Plan::new(1, "http://127.0.0.1:9");
    let plan = plan.control_setting("geo", "database", file.to_str().unwrap());
    let mut cluster = plan.prepare().await.unwrap();
    let control = cluster.control();
    control.start().await.unwrap();
    for country in ["FR", "SE"] {
        std::fs::write(&new, database_of(country)).unwrap();
        std::fs::rename(&new, &file).unwrap();
        eventually("the new country is reported", async || {
            let reported = control
                .get_admin("/v1/edges?client=8.8.8.8")
                .await?
                .json()?;
            ensure!(reported["location"]["country"] == country, "{reported}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Returns a MaxMind database that puts every IPv4 address in one country: one node whose two branches lead to the
/// same record.
pub(crate) fn database_of(country: &str) -> Vec<u8> {
    let text = |s: &str| [&[0x40 | u8::try_from(s.len()).unwrap()], s.as_bytes()].concat();
    // Unsigned numbers of up to 32 bits, by their type; 64 bits and arrays are extended types.
    let number = |kind: u8, n: u8| vec![kind << 5 | 1, n];
    let map = |entries: &[(&str, Vec<u8>)]| {
        let mut bytes = vec![0xe0 | u8::try_from(entries.len()).unwrap()];
        for (key, value) in entries {
            bytes.extend([text(key), value.clone()].concat());
        }
        bytes
    };
    let nodes = 1;
    let separator = 16;
    let record = [0, 0, nodes + separator];
    let mut bytes = [record, record].concat();
    bytes.extend([0; 16]);
    bytes.extend(map(&[("country_code", text(country))]));
    bytes.extend(b"\xab\xcd\xefMaxMind.com");
    bytes.extend(map(&[
        ("binary_format_major_version", number(5, 2)),
        ("binary_format_minor_version", number(5, 0)),
        ("build_epoch", vec![1, 2, 9]),
        ("database_type", text("Test")),
        ("description", map(&[("en", text("test"))])),
        ("ip_version", number(5, 4)),
        ("languages", vec![0, 4]),
        ("node_count", number(6, nodes)),
        ("record_size", number(5, 24)),
    ]));
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn directives_for_this_cache_are_not_forwarded() {
    let (origin, mut cluster) = edge_with_rules(
        "targets = ['X-Edge-Cache-Control', 'Surrogate-Control']\nforward_targets = false",
    )
    .await;
    let edge = &mut cluster.edges[0];
    let response = |own: &str| {
        MockResponse::bytes("a")
            .header("surrogate-control", "max-age=1")
            .header("x-edge-cache-control", own)
            .header("cdn-cache-control", "no-store")
            .header("cache-control", "no-cache")
    };
    origin.route("/kept", response("max-age=600"));
    origin.route("/passed", response("no-store"));
    for path in ["/kept", "/passed"] {
        let response = edge.get(path).await.unwrap();
        assert_eq!(response.header("x-edge-cache-control"), None, "{path}");
        assert_eq!(response.header("surrogate-control"), None, "{path}");
        assert_eq!(
            response.header("cdn-cache-control"),
            Some("no-store"),
            "{path}"
        );
        assert_eq!(response.header("cache-control"), Some("no-cache"), "{path}");
    }
    stored(edge, "/kept").await;
    let hit = edge.get("/kept").await.unwrap();
    assert_eq!(hit.header("x-edge-cache-control"), None);
    assert!(!edge.get("/passed").await.unwrap().cache_status().stored);

    restart_with_rules(edge, "forward_targets = true").await;
    let hit = edge.get("/kept").await.unwrap();
    assert!(hit.cache_status().hit, "{:?}", hit.cache_status());
    assert_eq!(hit.header("x-edge-cache-control"), Some("max-age=600"));
    assert_eq!(hit.header("surrogate-control"), None);
    let passed = edge.get("/passed").await.unwrap();
    assert_eq!(passed.header("x-edge-cache-control"), Some("no-store"));
}

#[tokio::test(flavor = "multi_thread")]
async fn range_miss_selects_between_fetching_the_whole_object_and_the_range() {
    let (origin, cluster) =
        edge_with_rules("[[rule]]\npath = '/parts/'\nrange_miss = 'part'").await;
    let edge = &cluster.edges[0];
    let range = Some("bytes=2-4");
    for (path, second) in [("/whole", None), ("/parts/a", Some("bytes=0-1048575"))] {
        let whole = MockResponse::bytes("0123456789").max_age(600);
        origin.route(path, whole.header("etag", "\"v\""));
        let response = edge
            .get_with(path, &[("range", "bytes=2-4")])
            .await
            .unwrap();
        assert_eq!(
            (response.status, response.text().as_str()),
            (206, "234"),
            "{path}"
        );
        crate::hit(edge, path, &[("range", "bytes=2-4")]).await;
        let seen = origin.received(path);
        let ranges: Vec<_> = seen.iter().map(|seen| seen.header("range")).collect();
        assert_eq!(ranges, [range, second], "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_larger_than_a_rule_allows_is_passed_through() {
    let (origin, cluster) =
        edge_with_rules("object_max = '1KiB'\n[[rule]]\npath = '/large/'\nobject_max = '1MiB'")
            .await;
    let edge = &cluster.edges[0];
    for (path, times) in [("/file", 2), ("/large/file", 1)] {
        origin.route(path, MockResponse::bytes(vec![7; 2_000]).max_age(600));
        let first = edge.get(path).await.unwrap();
        assert_eq!(first.body.len(), 2_000);
        if times == 1 {
            stored(edge, path).await;
        }
        edge.get(path).await.unwrap();
        assert_eq!(origin_requests(&origin, path), times, "{path}");
    }
    let reported = edge.explain("/file").await.unwrap();
    assert!(
        reported["why"][0].as_str().unwrap().contains("object_max"),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_rules_apply_to_objects_that_are_already_stored() {
    let (origin, mut cluster) = edge_with_rules("").await;
    let edge = &mut cluster.edges[0];
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    origin.route("/silent", MockResponse::bytes("a"));
    edge.get("/page").await.unwrap();
    stored(edge, "/page").await;
    edge.get("/silent").await.unwrap();
    edge.get("/silent").await.unwrap();
    assert_eq!(origin_requests(&origin, "/silent"), 2);
    let rules = "[[rule]]\nttl = '1h'\n[[access]]\naction = 'deny'\npaths = ['/page']";
    restart_with_rules(edge, rules).await;
    assert_eq!(edge.get("/page").await.unwrap().status, 403);
    edge.get("/silent").await.unwrap();
    stored(edge, "/silent").await;
    restart_with_rules(edge, "access = []\n[bypass]\npaths = ['/silent']").await;
    assert!(edge.get("/page").await.unwrap().cache_status().hit);
    assert_eq!(
        fwd(&edge.get("/silent").await.unwrap()).as_deref(),
        Some("bypass")
    );
    assert_eq!(origin_requests(&origin, "/page"), 1);
}

/// The control plane sends the rules to every edge, so that all compute the same cache keys.
#[tokio::test(flavor = "multi_thread")]
async fn peers_compute_keys_by_the_same_rules() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let rules = "[query]\nignore = ['utm_*']\n[key]\ncookies = ['currency']";
    let cluster = started(Plan::new(2, &origin.url()).site(|site| apply_rules(site, rules))).await;
    cluster.settled().await.unwrap();
    let [one, two] = &cluster.edges[..] else {
        unreachable!()
    };
    let euro = [("cookie", "currency=EUR")];
    eventually("the page is cached", async || {
        let response = one.get_with("/a?utm_source=one", &euro).await?;
        ensure!(response.cache_status().hit, "{:?}", response.cache_status());
        Ok(())
    })
    .await
    .unwrap();
    heard_of(two, "edge-1", 1).await.unwrap();
    let response = two.get_with("/a?utm_source=two", &euro).await.unwrap();
    assert_eq!(
        response.cache_status().source(),
        Source::Peer("edge-1".into())
    );
    let other = two.get("/a").await.unwrap();
    assert_eq!(other.cache_status().source(), Source::Origin);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_explains_the_rules_before_an_edge_starts() {
    let rules = "[query]\nignore = ['utm_*']\n[bypass]\ncookies = ['session*']\n\
                 [[rule]]\npath = '/static/'\nttl_override = '1h'\n\
                 [[access]]\naction = 'deny'\npaths = ['/admin/']";
    let plan = Plan::standalone("http://127.0.0.1:9").site(|site| apply_rules(site, rules));
    let cluster = plan.prepare().await.unwrap();
    let edge = &cluster.edges[0];
    let check = ["check", "--config", edge.config.to_str().unwrap()];
    let (status, output) = run(&edge.binary, &check, &[]).await.unwrap();
    assert!(status.success(), "{output}");
    for sentence in [
        "# Site site:",
        "# - site.test and *.site.test from http://127.0.0.1:9",
        "# - under /static/: responses with status 200-299 are fresh for 1h regardless of the origin's TTL; private \
         and no-store responses are still not stored",
        "# - the query parameter utm_… is not part of the cache key, though the origin gets it",
        "# - a request with a cookie session… goes straight to the origin, and nothing is stored",
        "# - access rule 1: a request for a path that begins with /admin/ is denied with 403",
        "# - requests that no rule refuses are served",
    ] {
        assert!(
            output.lines().any(|line| line == sentence),
            "no {sentence:?} in {output}"
        );
    }
    // The output is itself a valid configuration with the same meaning.
    edge.write_config(&output.parse().unwrap()).unwrap();
    let (status, again) = run(&edge.binary, &check, &[]).await.unwrap();
    assert!(status.success());
    assert_eq!(again, output);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_explains_why_a_request_is_not_a_hit() {
    let (origin, cluster) = edge_with_rules(
        "[bypass]\ncookies = ['session*']\n[[access]]\naction = 'deny'\nmethods = ['DELETE']",
    )
    .await;
    let edge = &cluster.edges[0];
    origin.route(
        "/kept",
        MockResponse::bytes("a").header("cdn-cache-control", "max-age=600"),
    );
    origin.route(
        "/private",
        MockResponse::bytes("a").header("cache-control", "private"),
    );
    for path in ["/kept", "/private"] {
        edge.get(path).await.unwrap();
    }
    stored(edge, "/kept").await;
    for (path, more, then, why) in [
        (
            "/kept",
            "",
            "served from this node's cache",
            "max-age=600 in CDN-Cache-Control: fresh for ",
        ),
        (
            "/private",
            "",
            "fetched from the origin",
            "had `private` in Cache-Control",
        ),
        (
            "/kept",
            "&header=Cookie:session=1",
            "sent to the origin",
            "bypass.cookies of site site",
        ),
        (
            "/kept",
            "&header=Cache-Control:no-cache",
            "revalidated with",
            "honour_client_reload",
        ),
        (
            "/kept",
            "&header=Authorization:x",
            "sent to the origin",
            "with Authorization",
        ),
        (
            "/kept",
            "&method=DELETE",
            "denied with 403",
            "access rule 1 of site site",
        ),
        (
            "/new",
            "&header=Range:bytes=0-1",
            "fetched from the origin",
            "range_miss",
        ),
    ] {
        let reported = edge.explain(&format!("{path}{more}")).await.unwrap();
        assert!(
            reported["then"].as_str().unwrap().starts_with(then),
            "{path}{more}: {reported}"
        );
        let mut sentences = reported["why"].as_array().unwrap().iter();
        let cites = sentences.any(|sentence| sentence.as_str().unwrap().contains(why));
        assert!(cites, "{path}{more}: {reported}");
    }
    assert_eq!(
        edge.get_admin("/explain?url=http://site.test/&client=me")
            .await
            .unwrap()
            .status,
        400
    );
}
