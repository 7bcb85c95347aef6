//! Plain HTTP alongside HTTPS: what each serves, and under which names. The tests act as a trusted proxy that
//! terminates TLS, so the edge treats their requests as HTTPS.

use anyhow::ensure;
use bytes::Bytes;
use crypto::secret::ClusterSecret;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use link::auth::Signer;
use runtime::clock::Clock;
use site::{
    Site, SiteSet,
    https::{Hsts, PlainHttp},
    keys::newest_generation,
};
use wire::CONTROL_PLANES;

use crate::{SECOND, sites::registry, started, unshared};

const HTTPS: (&str, &str) = ("x-forwarded-proto", "https");

/// Makes the edges trust a proxy on this machine.
fn behind_tls(plan: Plan) -> Plan {
    plan.edge_setting("listen", "trusted_proxies", vec!["127.0.0.1"])
}

/// Starts one edge behind such a proxy.
async fn alone(change: impl FnOnce(&mut Site)) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    let plan = behind_tls(Plan::standalone(&origin.url())).site(change);
    (origin, started(plan).await)
}

async fn secure(edge: &Node, path: &str) -> Response {
    unshared(edge, path, &[HTTPS]).await
}

/// An application that redirects plain HTTP to HTTPS.
fn https_only(seen: &ReceivedRequest) -> MockResponse {
    match seen.header("x-forwarded-proto") {
        Some("https") => MockResponse::bytes("secure").max_age(600),
        _ => MockResponse::status(301)
            .header("location", format!("https://{HOST}{}", seen.target))
            .max_age(600),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_redirect_to_https_is_never_served_over_https() {
    let (origin, cluster) = alone(|_| ()).await;
    let edge = &cluster.edges[0];
    origin.route_by("/a", |seen| https_only(seen).into());
    for hit in [false, true] {
        let plain = unshared(edge, "/a", &[]).await;
        assert_eq!((plain.status, plain.cache_status().hit), (301, hit));
        let page = secure(edge, "/a").await;
        assert_eq!((page.status, page.text().as_str()), (200, "secure"));
        assert_eq!(page.cache_status().hit, hit);
    }
    assert_eq!(origin.received("/a").len(), 2);
    // Each scheme has its own entry in `/explain`.
    let key = async |scheme: &str| {
        let path = format!("/explain?url={scheme}://{HOST}/a");
        let reported = edge.get_admin(&path).await.unwrap().json().unwrap();
        assert!(!reported["stored"].is_null(), "{reported}");
        reported["key"].as_str().unwrap().to_owned()
    };
    assert_ne!(key("http").await, key("https").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_and_a_change_invalidate_both_schemes() {
    let origin = Origin::start().await.unwrap();
    let cluster = started(behind_tls(Plan::new(2, &origin.url()))).await;
    cluster.settled().await.unwrap();
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().unwrap();
    for path in ["/a", "/b"] {
        origin.route_by(path, |seen| match seen.method.as_str() {
            "POST" => MockResponse::status(204).into(),
            _ => MockResponse::bytes("page").max_age(600).into(),
        });
    }
    let hits = async |path: &str| {
        let plain = unshared(edge, path, &[]).await.cache_status().hit;
        [plain, secure(edge, path).await.cache_status().hit]
    };
    for path in ["/a", "/b"] {
        hits(path).await;
        assert_eq!(hits(path).await, [true, true], "{path}");
    }
    let purge = serde_json::json!({"site": "site", "urls": [format!("https://{HOST}/a")]});
    let purged = control.send(Method::POST, "/v1/purges", &[], &purge).await;
    assert_eq!(purged.unwrap().status, 200);
    assert_eq!(hits("/a").await, [false, false]);
    let client = Client::new();
    let url = edge.url("/b");
    let headers = [("host", HOST), HTTPS];
    let posted = client
        .send(Method::POST, &url, &headers, Bytes::from("x"))
        .await;
    assert_eq!(posted.unwrap().status, 204);
    assert_eq!(hits("/b").await, [false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn hsts_is_on_every_response_over_https_and_on_no_other() {
    let (origin, cluster) = alone(|site| {
        site.hsts = Some(Hsts {
            max_age: "365d".parse().unwrap(),
            subdomains: true,
            preload: false,
        });
    })
    .await;
    let edge = &cluster.edges[0];
    let page = MockResponse::bytes("page").max_age(600);
    origin.route("/a", page.header("strict-transport-security", "max-age=1"));
    origin.route(
        "/private",
        MockResponse::bytes("x").header("cache-control", "no-store"),
    );
    let reported = |response: &Response| {
        let all = response.headers.get_all("strict-transport-security").iter();
        let all: Vec<_> = all
            .map(|value| value.to_str().unwrap().to_owned())
            .collect();
        all.join(" and ")
    };
    // On a reused connection, the second and third requests take faster code paths.
    for path in ["/a", "/a", "/a", "/private", "/private", "/none"] {
        let response = secure(edge, path).await;
        assert_eq!(
            reported(&response),
            "max-age=31536000; includeSubDomains",
            "{path}"
        );
    }
    let partly = [HTTPS, ("range", "bytes=0-1")];
    let partly = edge.get_with("/a", &partly).await.unwrap();
    assert_eq!((partly.status, reported(&partly).len()), (206, 35));
    assert_eq!(reported(&edge.get("/none").await.unwrap()), "");
    origin.stop().await.unwrap();
    let failed = secure(edge, "/other").await;
    assert_eq!((failed.status, reported(&failed).len()), (502, 35));
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_is_redirected_or_refused_as_configured() {
    let (origin, cluster) = alone(|site| site.http = Some(PlainHttp::Redirect)).await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("page").max_age(600));
    let port = edge
        .url("/")
        .rsplit(':')
        .next()
        .unwrap()
        .trim_matches('/')
        .to_owned();
    let client = Client::new();
    let path = "/a/../b%2f?x=%20&&y";
    for (method, host, status) in [
        (Method::GET, HOST.to_owned(), 301),
        (Method::HEAD, format!("{HOST}:{port}"), 301),
        (Method::POST, format!("{HOST}:{port}"), 308),
    ] {
        let headers = [("host", host.as_str())];
        let body = Bytes::from(if status == 308 { "x" } else { "" });
        let url = edge.url(path);
        let response = client.send(method.clone(), &url, &headers, body).await;
        let response = response.unwrap();
        assert_eq!(response.status, status, "{method}");
        let to = format!("https://{HOST}{path}");
        assert_eq!(response.header("location"), Some(&*to), "{method}");
        assert_eq!(response.header("strict-transport-security"), None);
    }
    assert_eq!(secure(edge, "/a").await.text(), "page");
    // A response stored for HTTPS is not served over plain HTTP.
    assert_eq!(edge.get("/a").await.unwrap().status, 301);
    assert_eq!(origin.requests(), 1);

    let (origin, cluster) = alone(|site| site.http = Some(PlainHttp::Refuse)).await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("page").max_age(600));
    assert_eq!(secure(edge, "/a").await.text(), "page");
    let refused = edge.get("/a").await.unwrap();
    assert_eq!(refused.status, 403);
    assert!(refused.text().contains("https://"), "{}", refused.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_host_port_does_not_poison_the_cache() {
    let (origin, cluster) = alone(|_| ()).await;
    let edge = &cluster.edges[0];
    origin.route_by("/a", |seen| {
        let host = seen.header("host").unwrap_or_default();
        MockResponse::bytes(format!("<a href=\"http://{host}/\">"))
            .max_age(600)
            .into()
    });
    let own = edge
        .url("")
        .trim_start_matches("http://")
        .trim_matches('/')
        .to_owned();
    let own = format!("{HOST}:{}", own.rsplit(':').next().unwrap());
    let request = async |host: &str| unshared(edge, "/a", &[("host", host)]).await;
    let made_up = request(&format!("{HOST}:1337")).await;
    assert!(!made_up.cache_status().hit);
    for (host, hit) in [
        (HOST, false),
        (HOST, true),
        (&own, true),
        (&format!("{HOST}:80"), true),
    ] {
        let response = request(host).await;
        assert!(
            !response.text().contains("1337"),
            "{host}: {}",
            response.text()
        );
        assert_eq!(response.cache_status().hit, hit, "{host}");
    }
}

/// Applications redirect visitors to URLs that they build from `Host`.
#[tokio::test(flavor = "multi_thread")]
async fn the_origin_gets_the_port_that_the_visitor_sent() {
    let (origin, cluster) = alone(|_| ()).await;
    let edge = &cluster.edges[0];
    let client = Client::new();
    for (port, reported) in [("", ""), (":80", ""), (":8080", ":8080")] {
        let host = format!("{HOST}{port}");
        let reported = format!("{HOST}{reported}");
        // Misses over a new and over a pooled origin connection, and an uncacheable request.
        for (n, method) in ["GET", "GET", "GET", "POST"].into_iter().enumerate() {
            let path = format!("/{}/{n}", port.len());
            origin.route_by(&path, |seen| {
                let lines = ["host", "x-forwarded-host"].map(|name| seen.header(name));
                let reported = lines.map(Option::unwrap_or_default).join(" ");
                MockResponse::bytes(reported).max_age(60).into()
            });
            let headers = [("host", host.as_str())];
            let method = method.parse().unwrap();
            let url = edge.url(&path);
            let response = client.send(method, &url, &headers, Bytes::new()).await;
            let expected = format!("{reported} {reported}");
            assert_eq!(response.unwrap().text(), expected, "{host} {n}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_that_names_the_origin_leads_to_the_site() {
    let (origin, cluster) = alone(|_| ()).await;
    let edge = &cluster.edges[0];
    let to = format!("{}/login?a#b", origin.url());
    let redirect = MockResponse::status(302).header("location", to.clone());
    origin.route("/own", redirect.clone());
    origin.route("/stored", redirect.max_age(600));
    let page = MockResponse::bytes("page")
        .header("content-location", to)
        .max_age(600);
    origin.route("/page", page);
    for path in [
        "/own", "/own", "/stored", "/stored", "/stored", "/page", "/page", "/page",
    ] {
        let field = if path == "/page" {
            "content-location"
        } else {
            "location"
        };
        for (headers, expected) in [
            (vec![("host", HOST)], format!("http://{HOST}/login?a#b")),
            (
                vec![("host", HOST), HTTPS],
                format!("https://{HOST}/login?a#b"),
            ),
        ] {
            let response = edge.get_with(path, &headers).await.unwrap();
            assert_eq!(response.header(field), Some(&*expected), "{path}");
        }
    }
}

/// Edges of the first preview reject all sites if one has an unknown key.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_only_the_site_keys_that_they_support() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let mut site = registry::site(&origin);
    site["http"] = "refuse".into();
    site["hsts"] = "30d".into();
    let changed = registry::put(control, "api", &site).await;

    let secret = ClusterSecret::load(&cluster.secret).unwrap();
    let signer = Signer::new(secret, "edge-0".parse().unwrap());
    let pulled = async |path: &str, signs: bool| {
        let now_ms = Clock::system().unix_ms();
        let headers = if signs {
            signer
                .sign(&CONTROL_PLANES.parse().unwrap(), "GET", path, now_ms)
                .to_vec()
        } else {
            Vec::new()
        };
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let response = Client::new()
            .get_with(&control.url(path), &headers)
            .await
            .unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        let tag = response.header("etag").unwrap().to_owned();
        let set: SiteSet = serde_json::from_slice(&response.body).unwrap();
        assert_eq!(set.version, changed.set_version);
        let api = set
            .sites
            .into_iter()
            .find(|site| site.name == "api")
            .unwrap();
        (api.http.is_some() && api.hsts.is_some(), tag)
    };
    let first = pulled("/v1/sites", true).await;
    let newest = pulled(&format!("/v1/sites?keys={}", newest_generation()), true).await;
    let people = pulled("/v1/sites", false).await;
    assert!(!first.0 && newest.0 && people.0);
    assert_ne!(first.1, newest.1);
    assert_eq!(newest.1, people.1);

    let refuses = async |edge: &Node| {
        eventually("the edge refuses plain HTTP", async || {
            let response = edge.get_with("/a", &[("host", registry::HOST)]).await?;
            ensure!(response.status == 403, "{}", response.status);
            Ok(())
        })
        .await
        .unwrap();
    };
    refuses(&cluster.edges[0]).await;

    // Sites that an edge of the first preview release saved to disk lack `http` and `hsts`, but have the same version.
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    let kept = edge.data_dir.join("sites.json");
    let mut set: SiteSet = serde_json::from_slice(&std::fs::read(&kept).unwrap()).unwrap();
    for site in &mut set.sites {
        site.http = None;
        site.hsts = None;
    }
    std::fs::write(&kept, serde_json::to_vec(&set).unwrap()).unwrap();
    tokio::time::timeout(60 * SECOND, edge.start())
        .await
        .unwrap()
        .unwrap();
    refuses(edge).await;
}
