//! Site rules, and their effect on clients and origins.

use anyhow::ensure;
use harness::{
    clients::{cache_status::Source, client::Response},
    doubles::origin::{MockResponse, Origin, Script},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{eventually, run},
    },
};
use site::Site;
use toml::{Table, Value};

use crate::{heard_of, started, stored};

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
pub(super) fn origin_requests(origin: &Origin, path: &str) -> usize {
    origin.received(path).len()
}

pub(super) fn fwd(response: &Response) -> Option<String> {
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
