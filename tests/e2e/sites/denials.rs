//! Rules that deny requests by path, address or country, and the database of countries.

use std::net::Ipv4Addr;

use anyhow::ensure;
use harness::{
    clients::client::{Client, raw, raw_status},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Plan},
        process::{eventually, run},
    },
};
use http::Method;

use super::rules::{apply_rules, edge_with_rules, fwd, origin_requests, restart_with_rules};
use crate::{installed, started};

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
