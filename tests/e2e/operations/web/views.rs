//! All views: their figures match the API, they are accessible, and they escape untrusted text.

use std::path::PathBuf;

use anyhow::ensure;
use harness::{
    clients::client::{raw, raw_status},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Plan},
        process::{checkout, eventually, free_port, run},
    },
};
use http::Method;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::{HOSTILE, assert_page_clean, show, sign_in_with, signed_in};
use crate::{
    installed,
    security::tokens::{call, create_token},
    sites::registry,
};

/// The screenshot name and the route of each view.
const VIEWS: [(&str, &str); 22] = [
    ("overview", "#/"),
    ("purge", "#/purge"),
    ("sites", "#/sites"),
    ("site", "#/sites/shop"),
    ("site-editor", "#/sites/shop?tab=editor"),
    ("site-setup", "#/sites/shop?tab=setup"),
    ("new-site", "#/sites/new"),
    ("explain", "#/explain?url=http://site.test/page"),
    ("requests", "#/requests"),
    ("request-groups", "#/requests?by=agent"),
    ("edges", "#/edges"),
    ("invitation", "#/edges?invite"),
    ("edge", "#/edges/edge-1"),
    ("changes", "#/changes"),
    ("problems", "#/problems"),
    ("tokens", "#/tokens"),
    ("warm", "#/warm"),
    ("certificates", "#/certificates"),
    ("dns", "#/dns"),
    ("tunnels", "#/tunnels"),
    ("missing", "#/nothing"),
    // The sign-in view comes last, because it hides the rest of the UI, although it does not sign out.
    ("sign-in", "#/sign-in"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn the_overview_lists_problems_first_and_figures_match_the_api() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("x".repeat(1_000)).max_age(600));
    let cluster = registry::cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, token) = signed_in(control, &chromium).await;
    let read = async |path: &str| {
        let response = call(control, Method::GET, path, Some(&token), &Value::Null).await;
        response.json()
    };
    for edge in cluster.edges.iter().cycle().take(40) {
        edge.get("/page").await.unwrap();
    }

    // An address that refuses connections.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let away = format!("http://{}", closed.local_addr().unwrap());
    let down = json!({"hosts": ["down.test"], "origins": [away]});
    let put = call(control, Method::PUT, "/v1/sites/down", Some(&token), &down);
    assert_eq!(put.await.status, 201);
    let what = format!("The origin {away} of down refuses connections");
    eventually("doctor reports the origin", async || {
        let report = read("/v1/doctor").await?.to_string();
        ensure!(report.contains(&what), "{report}");
        Ok(())
    })
    .await
    .unwrap();
    let below = "Traffic by source";
    page.wait_for_text(&[&*what, below, "of all requests", "made with Natural Earth"])
        .await
        .unwrap();
    let text = page.text().await.unwrap();
    assert!(text.find(&what) < text.find(below), "{text}");
    page.click(&what).await.unwrap();
    page.wait_for_text(&["down.test", "History"]).await.unwrap();

    // The Problems page matches the doctor's report.
    show(&mut page, control, "#/problems").await.unwrap();
    let report = read("/v1/doctor").await.unwrap();
    for problem in report["problems"].as_array().unwrap() {
        let [what, then] = ["what", "then"].map(|field| {
            let words = problem[field].as_str().unwrap();
            words.replace('`', "")
        });
        page.wait_for_text(&[&*what, &*then]).await.unwrap();
    }

    // The usage card on a site's page matches the usage API.
    eventually("usage has all visits", async || {
        let usage = read("/v1/usage?site=site").await?;
        ensure!(usage["requests"] == 40, "{usage}");
        Ok(())
    })
    .await
    .unwrap();
    show(&mut page, control, "#/sites/site").await.unwrap();
    eventually("the page has the same sums", async || {
        let sums = page.evaluate("document.querySelector('dl.meters')?.textContent");
        let sums = sums.await?;
        let is_right = sums.as_str().is_some_and(|sums| {
            sums.starts_with("To visitors40.0 kB") && sums.ends_with("Requests40")
        });
        ensure!(is_right, "{sums}");
        Ok(())
    })
    .await
    .unwrap();

    // Neither the token nor the cookie is visible to scripts or in the URL.
    let known =
        "JSON.stringify([location.href, document.cookie, {...localStorage}, {...sessionStorage}])";
    let known = page.evaluate(known).await.unwrap().to_string();
    assert!(!known.contains("cdn_"), "{known}");
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

/// Runs the unit tests of the modules that do not use the DOM, in Node.js.
#[tokio::test]
#[ignore = "slow: a browser"]
async fn the_javascript_unit_tests_pass() {
    let node = installed("node");
    let tests = checkout().join("tests/web/logic.test.mjs");
    let (status, output) = run(&node, &[&tests.to_string_lossy()], &[]).await.unwrap();
    assert!(status.success(), "{output}");
}

/// Starts a cluster with data for every view: traffic, sites, a zone, tokens, purges and a warming job.
async fn busy(origin: &Origin) -> (Cluster, String) {
    let private = vec!["127.0.0.0/8"];
    let plan = Plan::new(4, &origin.url())
        .control_setting("origins", "allow_private", private)
        .control_setting("dns", "zone", "cdn.test")
        .control_setting("dns", "name_servers", vec!["ns.example.test"])
        .control_setting("dns", "resolver", format!("127.0.0.1:{}", free_port()));
    let mut cluster = plan.prepare().await.unwrap();
    let name_server = format!("127.0.0.1:{}", free_port());
    cluster.edges[0]
        .configure("listen", "dns", name_server)
        .unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let change = async |method, path: &str, body: Value| {
        let response = call(control, method, path, Some(&token), &body).await;
        assert!(response.status < 300, "{path}: {}", response.text());
    };
    let long = "a-shop-whose-name-is-wider-than-the-window-of-a-telephone";
    for (name, ttl) in [
        (long, "1m"),
        ("blog", "1m"),
        ("shop", "5m"),
        ("shop", "10m"),
    ] {
        let site = json!({"hosts": [format!("{name}.test"), format!("www.{name}.test")], "origins": [origin.url()],
            "default_ttl": ttl, "rule": [{"path": "/static/", "ttl_override": "1h"}],
            "headers": {"X-Note": HOSTILE, "Server": false}, "redirects": "/old /new\n/a /b 308\n",
            "access": [{"action": "limit", "rate": "1000/s"}], "tls": "internal", "http": "allow",
            "takedown": [{"url": "/gone", "reason": HOSTILE, "by": "legal"}]});
        change(Method::PUT, &format!("/v1/sites/{name}"), site).await;
    }
    let names = [("shop-cms", "purge"), ("dashboards", "read")];
    for (name, role) in names {
        let sites = if role == "purge" {
            vec!["shop"]
        } else {
            vec![]
        };
        let token = json!({"name": name, "role": role, "sites": sites});
        change(Method::POST, "/v1/tokens", token).await;
    }
    for purge in [
        json!({"site": "shop", "tags": ["product-17"]}),
        json!({"site": "site", "urls": ["/page", "/img/*"], "tags": [HOSTILE]}),
        json!({"site": "site", "urls": [format!("/{}", "x".repeat(200))]}),
    ] {
        change(Method::POST, "/v1/purges", purge).await;
    }
    let job = json!({"site": "site", "urls": ["/page", "/none"]});
    change(Method::POST, "/v1/warm", job).await;
    for (n, edge) in cluster.edges.iter().cycle().take(400).enumerate() {
        let path = match n % 9 {
            0 => "none".to_owned(),
            1 => HOSTILE.to_owned(),
            n => format!("page?{n}"),
        };
        let host = ["site.test", "shop.test", "blog.test"][n % 3];
        // Sent over a raw socket, because a client library rejects such a path.
        let request = format!(
            "GET /{path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {HOSTILE}\r\nReferer: http://{HOSTILE}\r\n\
             Connection: close\r\n\r\n"
        );
        let response = raw(edge.http, request.as_bytes()).await.unwrap();
        assert!(raw_status(&response).is_some(), "{response:?}");
    }
    (cluster, token)
}

/// Writes screenshots of each view to `TESTS_PICTURES`: wide and narrow, light and dark.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes pictures for people: TESTS_PICTURES=DIR cargo e2e -- --ignored pictures"]
async fn pictures_of_each_view() {
    let directory = std::env::var_os("TESTS_PICTURES").map(PathBuf::from);
    let directory = directory.expect("TESTS_PICTURES names a directory");
    std::fs::create_dir_all(&directory).unwrap();
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route(
        "/page",
        MockResponse::bytes("a".repeat(40_000)).max_age(600),
    );
    let (cluster, token) = busy(&origin).await;
    let control = cluster.control.as_ref().unwrap();
    let mut page = sign_in_with(control, &chromium, &token).await;
    for (width, is_dark) in [(1440, false), (1440, true), (390, false), (390, true)] {
        page.set_viewport(width, is_dark).await.unwrap();
        for (name, view) in VIEWS {
            show(&mut page, control, view).await.unwrap();
            let shade = if is_dark { "dark" } else { "light" };
            let file = directory.join(format!("{name}-{width}-{shade}.png"));
            let picture = page.screenshot().await.unwrap();
            std::fs::write(&file, picture).unwrap();
        }
    }
    page.close().await.unwrap();
}

/// Checks each view, wide and light as well as narrow and dark, for console errors, injected elements, horizontal
/// overflow and axe violations. The axe check needs the script in `TESTS_AXE`, which `.ci/run` downloads.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn every_view_is_accessible_and_escapes_html() {
    let chromium = installed("chromium");
    let axe = std::env::var_os("TESTS_AXE").expect("this test needs axe.min.js; set TESTS_AXE");
    let axe = std::fs::read_to_string(axe).unwrap();
    let origin = Origin::start().await.unwrap();
    origin.route(
        "/page",
        MockResponse::bytes("a".repeat(40_000)).max_age(600),
    );
    let (cluster, token) = busy(&origin).await;
    let control = cluster.control.as_ref().unwrap();
    let mut page = sign_in_with(control, &chromium, &token).await;

    page.bypass_csp().await.unwrap();
    page.open("about:blank").await.unwrap();
    let mut faults = Vec::new();
    for (width, is_dark) in [(1440, false), (390, true)] {
        page.set_viewport(width, is_dark).await.unwrap();
        for (name, view) in VIEWS {
            show(&mut page, control, view).await.unwrap();
            assert_page_clean(&mut page).await;
            let wide = "document.documentElement.scrollWidth - innerWidth";
            let wide = page.evaluate(wide).await.unwrap();
            if wide.as_f64() > Some(0.0) {
                faults.push(format!("{name}, {width}: {wide} pixels too wide"));
            }
            // The browser is set to prefer reduced motion.
            let moving = page.evaluate("document.getAnimations().length");
            let moving = moving.await.unwrap();
            if moving != 0 {
                faults.push(format!("{name}, {width}: {moving} animations"));
            }

            let is_new = page.evaluate("globalThis.axe === undefined").await;
            if is_new.unwrap() == true {
                page.evaluate(&format!("{axe}\n;0")).await.unwrap();
            }
            let found = page.evaluate(AXE).await.unwrap();
            let found = found.as_array().unwrap().iter();
            faults.extend(found.map(|fault| format!("{name}, {width}: {fault}")));
        }
    }
    page.close().await.unwrap();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Runs axe and lists each violation with its location.
const AXE: &str = "axe.run(document, {resultTypes: ['violations']}).then(({violations}) => violations.map(({id, help, nodes}) =>
  `${id}: ${help}: ${nodes.slice(0, 4).map((node) => `${node.target} ${node.any[0]?.message ?? ''}`).join('; ')}`))";
