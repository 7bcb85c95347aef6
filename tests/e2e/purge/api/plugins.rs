//! Purge requests as plugins send them to Fastly or Varnish, at a control plane or an edge.

use std::{net::Ipv4Addr, path::Path, sync::atomic::Ordering};

use anyhow::ensure;
use harness::{
    doubles::origin::MockResponse,
    nodes::{
        cluster::{HOST, Plan},
        process::{eventually, run},
    },
};
use http::Method;
use site::Site;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use toml::Value;

use super::{Fixture, PAGES, version};
use crate::{alone, installed, security::tokens::create_token, stored};

/// A request (method, path, `Host`, headers), and the pages that it purges.
type PluginRequest<'a> = (&'a str, &'a str, &'a str, &'a [&'a str], &'a [&'a str]);

/// The maximum size of Magento's tag header. It splits more tags over several requests.
const MAGENTO_BYTES_MAX: usize = 7_680;

/// Runs curl with these arguments, and returns the status and the body.
async fn curl(binary: &Path, arguments: &[&str]) -> (u16, String) {
    let fixed = ["-sS", "-m", "20", "-w", "\n%{http_code}"];
    let arguments = [&fixed[..], arguments].concat();
    let (_, output) = run(binary, &arguments, &[]).await.unwrap();
    let (body, code) = output.trim_end().rsplit_once('\n').unwrap_or(("", &output));
    (code.trim().parse().unwrap_or(0), body.to_owned())
}

/// Sends plugin requests to the control plane and to an edge; each row follows the plugin's documentation or
/// source. Many send the cache's own name or address as `Host`.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn plugin_purges_work_at_edges_and_control_planes() {
    let binary = installed("curl");
    let fixture = Fixture::with(2, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.0/8".parse().unwrap()])
    })
    .await;
    let at_control = fixture.control().url("");
    let at_edge = format!("http://{}", fixture.cluster.edges[1].http);
    let images: &[&str] = &["/img/1", "/img/2"];
    let products = (100..440).map(|n| format!("|((^|,)cat_p_{n}(,|$))"));
    let products: String = products.collect();
    let magento = format!("X-Magento-Tags-Pattern: ((^|,)a(,|$))|((^|,)b(,|$)){products}");
    assert!((7_000..MAGENTO_BYTES_MAX).contains(&magento.len()));
    let magento = [&*magento];
    let varnish: [PluginRequest<'_>; 23] = [
        // WordPress: Proxy Cache Purge, WP Rocket; W3 Total Cache.
        ("PURGE", "/a", HOST, &[], &["/a"]),
        ("PURGE", "/.*", HOST, &["X-Purge-Method: regex"], &PAGES),
        ("PURGE", "/img/.*", HOST, &["X-Purge-Method: regex"], images),
        ("PURGE", "/.*", HOST, &[], &PAGES),
        // Breeze.
        ("URLPURGE", "/a", HOST, &[], &["/a"]),
        // Magento 2, with as many tags as one request may have.
        ("PURGE", "/", "varnish:6081", &magento, &["/a", "/b"]),
        // Shopware 6: tags, and its whole cache.
        (
            "PURGE",
            "/",
            "varnish",
            &["xkey: a img-2"],
            &["/a", "/img/2"],
        ),
        ("BAN", "/", "varnish", &[], &PAGES),
        ("PURGE", "/", "varnish", &[], &PAGES),
        // FOSHttpCache.
        (
            "PURGEKEYS",
            "/",
            HOST,
            &["xkey-purge: a img-2"],
            &["/a", "/img/2"],
        ),
        (
            "BAN",
            "/",
            HOST,
            &["X-Cache-Tags: (^|,)(b|img\\-1)(,|$)"],
            &["/b", "/img/1"],
        ),
        (
            "BAN",
            "/",
            HOST,
            &["X-Host: .*", "X-Url: ^/img/.*", "X-Content-Type: .*"],
            images,
        ),
        ("PURGE", "/", HOST, &["Clear-Cache: true"], &PAGES),
        // TYPO3.
        (
            "BAN",
            "/",
            HOST,
            &["Varnish-Ban-TYPO3-Sitename: 1f", "Varnish-Ban-All: 1"],
            &PAGES,
        ),
        // API Platform.
        (
            "BAN",
            "/",
            "varnish",
            &["ApiPlatform-Ban-Regex: (a|img\\-1)($|\\,)"],
            &["/a", "/img/1"],
        ),
        // Neos.
        (
            "BAN",
            "/",
            "127.0.0.1",
            &["Varnish-Ban-All: 1", "X-Site: aB3"],
            &PAGES,
        ),
        (
            "BAN",
            "/",
            "127.0.0.1",
            &["X-Host: ^(site.test)$", "X-Cache-Tags: (^|,)(a|b)(,|$)"],
            &["/a", "/b"],
        ),
        // Drupal.
        ("BAN", "/", HOST, &["Cache-Tags: all"], &PAGES),
        (
            "BAN",
            "/tags",
            "10.0.0.1",
            &["Cache-Tags: a img-1"],
            &["/a", "/img/1"],
        ),
        ("PURGE", "/site", "10.0.0.1", &[], &PAGES),
        ("BAN", "/img/*", HOST, &[], images),
        // Varnish: a path prefix.
        ("BAN", "/img", HOST, &[], images),
        // Craft (Upper).
        ("BAN", "/", HOST, &[], &PAGES),
    ];
    for (n, (method, path, host, headers, gone)) in varnish.into_iter().enumerate() {
        for base in [&at_control, &at_edge] {
            fixture.clean().await;
            fixture.old_everywhere().await;
            let url = format!("{base}{path}");
            let host = format!("host: {host}");
            let mut arguments = vec!["--path-as-is", "-X", method, "-H", &host];
            arguments.extend(headers.iter().flat_map(|field| ["-H", field]));
            arguments.push(&url);
            let (code, output) = curl(&binary, &arguments).await;
            assert_eq!(code, 200, "{n} at {base}: {output}");
            assert!(
                output.contains("is acknowledged by 2 of 2 edges"),
                "{n}: {output}"
            );
            assert_eq!(fixture.purged_pages().await, gone, "{n} at {base}");
        }
    }
    let fastly: [(&str, &[&str], &str, &[&str]); 7] = [
        // Magento's module, with the service ID from its settings.
        (
            "/service/SU1Z0isxPaozGVKXdv0eY/purge",
            &["-d", r#"{"surrogate_keys": ["a"]}"#],
            "\"a\":",
            &["/a"],
        ),
        (
            "/service/SU1Z0isxPaozGVKXdv0eY/purge_all",
            &[],
            "\"status\":\"ok\"",
            &PAGES,
        ),
        ("/service/site/purge/b", &[], "\"status\":\"ok\"", &["/b"]),
        (
            "/service/site/purge",
            &["-H", "Surrogate-Key: a img-1"],
            "\"img-1\":",
            &["/a", "/img/1"],
        ),
        (
            "/service/site/purge",
            &["-d", r#"{"surrogate_keys": ["b"]}"#],
            "\"b\":",
            &["/b"],
        ),
        ("/service/site/purge_all", &[], "\"status\":\"ok\"", &PAGES),
        (
            &format!("/purge/{HOST}/a"),
            &[],
            "\"status\":\"ok\"",
            &["/a"],
        ),
    ];
    // An edge recognizes such a client by its token header, whatever the host.
    let host = format!("host: {HOST}");
    let key = "Fastly-Key: any";
    let senders: [(&str, &[&str]); 2] = [(&at_control, &[]), (&at_edge, &["-H", &host, "-H", key])];
    for (path, more, words, gone) in fastly {
        for (base, headers) in senders {
            fixture.clean().await;
            fixture.old_everywhere().await;
            let url = format!("{base}{path}");
            let arguments = [
                &["-X", "POST", "-H", "Accept: application/json"][..],
                headers,
                more,
                &[&*url],
            ];
            let (code, output) = curl(&binary, &arguments.concat()).await;
            assert!(
                code == 200 && output.contains(words),
                "{url}: {code} {output}"
            );
            assert_eq!(fixture.purged_pages().await, gone, "{url}");
        }
    }

    // Control plane and edge both reject an unsupported purge, name the header, and purge nothing.
    fixture.clean().await;
    fixture.old_everywhere().await;
    let host = format!("host: {HOST}");
    for (method, headers, named) in [
        ("BAN", "X-Url: \\.png$", "x-url"),
        (
            "BAN",
            "x-shopware-invalidates: a1",
            "x-shopware-invalidates",
        ),
        ("PURGE", "X-Purge-Method: fuzzy", "x-purge-method"),
        ("PURGE", "Clear-Cache: all", "clear-cache"),
        ("PURGEKEYS", "x-other: 1", "x-other"),
        ("BAN", "X-Shop-Edition: b2b", "x-shop-edition"),
        ("PURGEALL", "accept: */*", "method"),
    ] {
        for base in [&at_control, &at_edge] {
            let url = format!("{base}/");
            let (code, output) =
                curl(&binary, &["-X", method, "-H", &host, "-H", headers, &url]).await;
            assert_eq!(code, 501, "{method} {headers}: {output}");
            assert!(output.contains(named), "{method} {headers}: {output}");
        }
    }
    assert_eq!(fixture.purged_pages().await, [""; 0]);
    assert!(
        fixture
            .origin
            .received("/a")
            .iter()
            .all(|seen| seen.method == "GET"),
        "a purge reached the origin"
    );
}

/// Only the `Fastly-Key` header distinguishes a Fastly API request from a request to a site with the same path.
#[tokio::test(flavor = "multi_thread")]
async fn fastly_api_paths_reach_the_site_without_a_fastly_key() {
    let fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.1".parse().unwrap()])
    })
    .await;
    let path = "/service/5/purge_all";
    fixture
        .origin
        .route(path, MockResponse::bytes("of the site"));
    let url = fixture.cluster.edges[0].url(path);
    let own = harness::clients::client::Client::new();
    let stranger = harness::clients::client::Client::bound_to(Ipv4Addr::new(127, 0, 0, 2).into());
    let host = ("host", HOST);
    let key = ("fastly-key", "any");
    for (client, headers, status, words) in [
        (&own, &[host][..], 200, "of the site"),
        (&own, &[host, key], 403, "No site \"5\" accepts purges"),
        (&stranger, &[host, key], 403, "Purges are not accepted from"),
    ] {
        let response = client.send(Method::POST, &url, headers, "".into()).await;
        let response = response.unwrap();
        assert_eq!(response.status, status, "{}", response.text());
        assert!(response.text().contains(words), "{}", response.text());
    }
    assert_eq!(fixture.origin.received(path).len(), 1);
}

/// Older versions of Magento, and WordPress with non-blocking requests, do not wait for the response.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_applies_even_if_its_sender_disconnects() {
    let fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.0/8".parse().unwrap()])
    })
    .await;
    for address in [fixture.control().http, fixture.cluster.edges[0].http] {
        fixture.old_everywhere().await;
        let purge =
            "PURGE / HTTP/1.1\r\nHost: varnish\r\nX-Magento-Tags-Pattern: ((^|,)a(,|$))\r\n\r\n";
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(purge.as_bytes()).await.unwrap();
        drop(stream);
        eventually("the page is purged", async || {
            ensure!(fixture.purged_pages().await == ["/a"], "{address}");
            Ok(())
        })
        .await
        .unwrap();
        fixture.clean().await;
    }
}

/// HTTP/1.0 allows requests without a `Host`, and a path may start with two slashes.
#[tokio::test(flavor = "multi_thread")]
async fn a_purge_without_a_host_applies_to_the_only_site() {
    let fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.0/8".parse().unwrap()])
    })
    .await;
    let edge = &fixture.cluster.edges[0];
    let page = MockResponse::bytes("two slashes").max_age(600);
    fixture.origin.route("//a", page);
    for address in [fixture.control().http, edge.http] {
        for path in ["/a", "//a"] {
            stored(edge, path).await;
            let mut stream = TcpStream::connect(address).await.unwrap();
            let purge = format!("PURGE {path} HTTP/1.0\r\n\r\n");
            stream.write_all(purge.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(
                response.contains(" 200 OK\r\n"),
                "{address} {path}: {response}"
            );
            let again = edge.get(path).await.unwrap();
            assert!(!again.cache_status().hit, "{address} {path}");
        }
    }
}

/// One plugin purges a session's responses at each login. Everything else stays cached.
#[tokio::test(flavor = "multi_thread")]
async fn a_ban_by_cookie_purges_only_responses_that_vary_by_cookie() {
    let fixture = Fixture::new(1).await;
    let edge = &fixture.cluster.edges[0];
    let hash = MockResponse::bytes("hash")
        .max_age(600)
        .header("vary", "Cookie");
    fixture.origin.route("/hash", hash);
    fixture.old_everywhere().await;
    let session = [("cookie", "SESSION=8f2b")];
    let is_hit = async || {
        let response = edge.get_with("/hash", &session).await.unwrap();
        response.cache_status().hit
    };
    is_hit().await;
    assert!(is_hit().await);
    let ban = Method::from_bytes(b"BAN").unwrap();
    let headers = [
        ("host", HOST),
        ("x-url", ".*"),
        ("cookie", ".*SESSION=8f2b.*"),
    ];
    let url = fixture.control().url("/");
    let client = harness::clients::client::Client::new();
    let purged = client.send(ban, &url, &headers, "".into()).await.unwrap();
    assert_eq!(purged.status, 200, "{}", purged.text());
    assert!(!is_hit().await);
    assert_eq!(fixture.purged_pages().await, [""; 0]);
}

/// The tags that each plugin adds to responses, and its request to purge them.
#[tokio::test(flavor = "multi_thread")]
async fn each_plugins_tag_header_works_with_its_purge_request() {
    let fixture = Fixture::with(1, |plan| {
        plan.site(|site| site.purge_from = vec!["127.0.0.0/8".parse().unwrap()])
    })
    .await;
    let edge = &fixture.cluster.edges[0];
    let client = harness::clients::client::Client::new();
    for (n, (field, tags, method, purge_header, value)) in [
        ("Surrogate-Key", "one two", "PURGE", "Surrogate-Key", "one"),
        ("Cache-Tag", "one,two", "BAN", "Cache-Tag", "one"),
        ("Cache-Tags", "node:1 two", "BAN", "Cache-Tags", "node:1"),
        (
            "Purge-Cache-Tags",
            "one two",
            "BAN",
            "Purge-Cache-Tags",
            "one",
        ),
        ("X-Cache-Tag", "one", "BAN", "X-Cache-Tag", "one"),
        (
            "X-Cache-Tags",
            "one,two",
            "BAN",
            "X-Cache-Tags",
            "(^|,)(one)(,|$)",
        ),
        (
            "X-Cache-Tags",
            "one,two",
            "PURGETAGS",
            "X-Cache-Tags",
            "one",
        ),
        ("xkey", "one two", "PURGEKEYS", "xkey-purge", "one"),
        ("xkey", "one two", "PURGEKEYS", "xkey-softpurge", "one"),
        ("xkey", "one two", "PURGE", "xkey", "one"),
        ("TYPO3-Pid", "42", "BAN", "Varnish-Ban-TYPO3-Pid", "42"),
        (
            "xkey",
            "pages pageId_42",
            "BAN",
            "Varnish-Ban-TYPO3-Pid",
            "42",
        ),
        ("X-Pool", "green", "PURGE", "X-Pool", "green"),
        (
            "Cache-Tags",
            "/books,/books/1",
            "BAN",
            "ApiPlatform-Ban-Regex",
            "(/books/1)($|\\,)",
        ),
        (
            "X-Magento-Tags",
            "cat_p_1,store",
            "PURGE",
            "X-Magento-Tags-Pattern",
            "((^|,)cat_p_1(,|$))",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let tagged = format!("/tagged/{n}");
        let other = format!("/other/{n}");
        let response = || MockResponse::bytes("page").max_age(600);
        fixture
            .origin
            .route(&tagged, response().header(field, tags));
        fixture
            .origin
            .route(&other, response().header(field, "three"));
        let is_hit = async |path: &str| edge.get(path).await.unwrap().cache_status().hit;
        for base in [fixture.control().url(""), edge.url("")] {
            for path in [&tagged, &other] {
                is_hit(path).await;
                assert!(is_hit(path).await, "{field}: {path}");
            }
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let headers = [("host", HOST), (purge_header, value)];
            let url = format!("{}/", base.trim_end_matches('/'));
            let purged = client
                .send(method, &url, &headers, "".into())
                .await
                .unwrap();
            assert_eq!(purged.status, 200, "{field}: {}", purged.text());
            assert!(!is_hit(&tagged).await, "{purge_header} at {base}");
            assert!(is_hit(&other).await, "{purge_header} at {base}");
        }
    }
}

/// Adds a second site, `shop`, which accepts purges at edges from these addresses.
fn with_shop(mut plan: Plan, purge_from: &[&str]) -> Plan {
    let networks = purge_from.iter().map(|address| address.parse().unwrap());
    let shop = Site {
        name: "shop".into(),
        hosts: vec!["shop.test".into()],
        purge_from: networks.collect(),
        ..plan.site.clone()
    };
    let sites = [&plan.site, &shop].map(|site| Value::try_from(site).unwrap());
    let sites = Value::Array(sites.to_vec());
    plan.control_settings.insert("site".into(), sites);
    plan
}

/// At an edge, the sender's address determines which sites are purged.
#[tokio::test(flavor = "multi_thread")]
async fn a_tag_purge_applies_to_the_sites_that_allow_the_senders_address() {
    let fixture = Fixture::with(1, |mut plan| {
        plan.site.purge_from = vec!["127.0.0.2".parse().unwrap()];
        with_shop(plan, &["127.0.0.2", "127.0.0.3"])
    })
    .await;
    let edge = &fixture.cluster.edges[0];
    let is_hit = async |host: &str| {
        let response = edge.get_with("/a", &[("host", host)]).await.unwrap();
        response.cache_status().hit
    };
    for (last, status, gone) in [
        (2, 200, &["shop.test", HOST][..]),
        (3, 200, &["shop.test"]),
        (4, 421, &[]),
    ] {
        for host in ["shop.test", HOST] {
            is_hit(host).await;
            assert!(is_hit(host).await, "{host}");
        }
        let sender = Ipv4Addr::new(127, 0, 0, last);
        let client = harness::clients::client::Client::bound_to(sender.into());
        let purge = Method::from_bytes(b"PURGE").unwrap();
        let headers = [("host", "varnish"), ("xkey", "a")];
        let purged = client
            .send(purge, &edge.url("/"), &headers, "".into())
            .await;
        let purged = purged.unwrap();
        assert_eq!(purged.status, status, "{sender}: {}", purged.text());
        for host in ["shop.test", HOST] {
            assert_eq!(!is_hit(host).await, gone.contains(&host), "{sender} {host}");
        }
    }
}

/// Purges from Magento and Shopware in a cluster with two sites: the token determines which sites are purged.
#[tokio::test(flavor = "multi_thread")]
async fn a_tag_purge_applies_to_the_sites_of_the_senders_token() {
    let fixture = Fixture::with(1, |plan| with_shop(plan, &[])).await;
    let control = fixture.control();
    let edge = &fixture.cluster.edges[0];
    let admin = ["--name", "ops", "--role", "admin"];
    let admin = create_token(control, &admin, None).await;
    let one = ["--name", "one", "--role", "purge", "--site", "shop"];
    let one = create_token(control, &one, Some(&admin)).await;
    let both = ["--name", "both", "--role", "purge"];
    let both = [&both[..], &["--site", "shop", "--site", "site"]].concat();
    let both = create_token(control, &both, Some(&admin)).await;
    let is_hit = async |host: &str| {
        let response = edge.get_with("/a", &[("host", host)]).await.unwrap();
        response.cache_status().hit
    };
    let client = harness::clients::client::Client::new();
    for (token, method, headers, status, gone) in [
        (&one, "PURGE", &[("xkey", "a")][..], 200, &["shop.test"][..]),
        (&both, "PURGE", &[("xkey", "a")], 200, &["shop.test", HOST]),
        (&one, "BAN", &[], 200, &["shop.test"]),
        (&both, "BAN", &[], 200, &["shop.test", HOST]),
        (&both, "PURGE", &[], 404, &[]),
    ] {
        for host in ["shop.test", HOST] {
            is_hit(host).await;
            assert!(is_hit(host).await, "{host}");
        }
        let bearer = format!("Bearer {token}");
        let headers = [
            &[("host", "varnish"), ("authorization", &*bearer)][..],
            headers,
        ];
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let url = control.url("/");
        let purged = client
            .send(method, &url, &headers.concat(), "".into())
            .await;
        let purged = purged.unwrap();
        assert_eq!(purged.status, status, "{}", purged.text());
        let lines = purged.text().matches("acknowledged by 1 of 1").count();
        assert_eq!(lines, gone.len(), "{}", purged.text());
        for host in ["shop.test", HOST] {
            assert_eq!(!is_hit(host).await, gone.contains(&host), "{host}");
        }
    }
}

/// Ghost sends no purges; its responses to changes list the URLs to invalidate.
#[tokio::test(flavor = "multi_thread")]
async fn urls_that_an_origin_declares_changed_are_fetched_again() {
    let fixture = Fixture::new(2).await;
    let [here, there] = &fixture.cluster.edges[..] else {
        panic!("two edges");
    };
    let client = harness::clients::client::Client::new();
    for (method, status, declared, gone) in [
        ("PUT", 200, "/*", &PAGES[..]),
        ("POST", 201, "/a, /img/*", &["/a", "/img/1", "/img/2"]),
        ("POST", 422, "/*", &[]),
        ("GET", 200, "/*", &[]),
    ] {
        let response = MockResponse::status(status).header("x-cache-invalidate", declared);
        fixture.origin.route("/ghost/api/admin/posts/", response);
        fixture.clean().await;
        fixture.old_everywhere().await;
        let now = fixture.version.load(Ordering::SeqCst);
        let url = here.url("/ghost/api/admin/posts/");
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let sent = client.send(method, &url, &[("host", HOST)], "{}".into());
        assert_eq!(sent.await.unwrap().status, status);
        for page in PAGES {
            let is_new = version(here, page).await == now;
            assert_eq!(is_new, gone.contains(&page), "{declared} {page}");
        }
        eventually("the other edge has the new pages", async || {
            for page in gone {
                ensure!(version(there, page).await == now, "{page}");
            }
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(fixture.purged_pages().await, gone, "{declared}");
    }

    // The control plane rejects this path as a regular expression, so the whole site is purged.
    let response = MockResponse::status(200).header("x-cache-invalidate", "/.+");
    fixture.origin.route("/ghost/api/admin/posts/", response);
    fixture.clean().await;
    fixture.old_everywhere().await;
    let now = fixture.version.load(Ordering::SeqCst);
    let url = here.url("/ghost/api/admin/posts/");
    let sent = client.send(Method::PUT, &url, &[("host", HOST)], "{}".into());
    assert_eq!(sent.await.unwrap().status, 200);
    eventually("all pages are new at both edges", async || {
        for edge in [here, there] {
            for page in PAGES {
                ensure!(version(edge, page).await == now, "{} {page}", edge.id);
            }
        }
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_edge_invalidates_urls_that_its_origin_declares_changed() {
    let (origin, mut cluster) = alone().await;
    let edge = &cluster.edges[0];
    let changed = MockResponse::bytes("").header("x-cache-invalidate", "/*");
    origin.route("/ghost/", changed);
    for text in ["old", "new"] {
        for page in ["/", "/about/"] {
            origin.route(page, MockResponse::bytes(text).max_age(600));
            assert_eq!(edge.get(page).await.unwrap().text(), "old");
        }
    }
    let client = harness::clients::client::Client::new();
    let url = edge.url("/ghost/");
    let sent = client.send(Method::POST, &url, &[("host", HOST)], "{}".into());
    assert_eq!(sent.await.unwrap().status, 200);
    assert_eq!(edge.get("/").await.unwrap().text(), "new");
    // A restart does not bring back the older objects.
    cluster.edges[0].terminate().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    let about = cluster.edges[0].get("/about/").await.unwrap();
    assert_eq!(about.text(), "new");
}
