//! Site changes are tried on recent requests before visitors get them.

use std::path::Path;

use anyhow::ensure;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{Release, eventually, free_port, run},
    },
};
use http::Method;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use wire::{Preview, SiteChangeResponse};

use super::{
    reload::reload,
    requests::{CHROME, recent, serve, site_with, visit},
};
use crate::{
    installed,
    security::tokens::{call, command},
    sites::registry::{self, HOST, all_respond, put},
    started, text,
};

pub(super) const USERS: &str = "ann:$apr1$UiCVSwXH$SZfJ..WIm9ImPtRUjvbyb0";
const PAGES: [&str; 2] = ["/", "/about/"];

/// Starts an origin whose pages have an inline script, and this `name` in their titles.
async fn origin_of(name: &'static str) -> Origin {
    origin_with(name, "max-age=600").await
}

async fn origin_with(name: &'static str, cache_control: &'static str) -> Origin {
    let origin = Origin::start().await.unwrap();
    for page in PAGES {
        origin.route_by(page, move |request| match request.header("host") {
            Some("wrong.test") => MockResponse::status(301)
                .header("location", "http://other.test/")
                .into(),
            _ => MockResponse::bytes(format!("<title>{name} {page}</title><script>a()</script>"))
                .header("content-type", "text/html")
                .header("cache-control", cache_control)
                .into(),
        });
    }
    origin.route(
        "/about",
        MockResponse::status(301).header("location", "/about/"),
    );
    origin
}

/// Starts a cluster in which Chrome has requested each uncached page twice at each edge.
pub(super) async fn visited(edges: usize) -> (Origin, Cluster) {
    visited_with(edges, origin_with("Shop", "no-store").await).await
}

async fn visited_with(edges: usize, origin: Origin) -> (Origin, Cluster) {
    let cluster = registry::cluster(edges, &origin).await;
    serve(&cluster, &site_with(&origin, json!({}))).await;
    for edge in &cluster.edges {
        for page in PAGES.repeat(2) {
            assert_eq!(visit(edge, page, CHROME).await, 200);
        }
    }
    recent(cluster.control.as_ref().unwrap(), "", 4 * edges as u64).await;
    (origin, cluster)
}

async fn check(control: &Node, site: &Value) -> (Preview, String) {
    let response = call(control, Method::POST, "/v1/sites/api/check", None, site).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let checked: SiteChangeResponse = serde_json::from_slice(&response.body).unwrap();
    let preview = checked.preview.unwrap();
    let warnings = Vec::from_iter(preview.warnings()).join("\n");
    (preview, warnings)
}

fn denying(origin: &Origin, agent: &str) -> Value {
    site_with(
        origin,
        json!({"name": "api", "access": [{"action": "deny", "agents": [agent]}]}),
    )
}

fn file_with(site: &Value) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, site.to_string()).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_gets_a_warning_unless_it_asks_for_a_refusal() {
    let (origin, cluster) = visited(2).await;
    let control = cluster.control.as_ref().unwrap();
    let site = denying(&origin, "Safari");
    let file = file_with(&site);
    let warning =
        "warning: site api: 8 of 8 recent requests would get 403 from access rule 1, such as GET";
    let apply = ["sites", "apply", "-f", text(file.path())];
    for (flags, expected) in [(&["--dry-run"][..], 3), (&["--strict"], 1)] {
        let (code, output) = command(control, &[&apply[..], flags].concat(), None).await;
        assert!(
            code == expected && output.contains(warning),
            "{code}: {output}"
        );
    }
    let (code, output) = command(control, &["sites", "delete", "api", "--strict"], None).await;
    assert!(code == 1 && output.contains("would get 421"), "{output}");
    let refusing = control.send(
        Method::PUT,
        "/v1/sites/api",
        &[("cdn-preview", "refuse")],
        &site,
    );
    assert_eq!(refusing.await.unwrap().status, 409);

    let (code, output) = command(control, &apply, None).await;
    assert!(code == 0 && output.contains(warning), "{output}");
    assert!(output.contains("1 of 1 sites changed"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs script")]
async fn a_terminal_asks_before_a_harmful_change() {
    let script = installed("script");
    let (origin, cluster) = visited(1).await;
    let control = cluster.control.as_ref().unwrap();
    for (agent, answer, is_asked, is_changed) in [
        ("Safari", "n", true, false),
        ("GPTBot", "n", false, true),
        ("Safari", "y", true, true),
    ] {
        let file = file_with(&denying(&origin, agent));
        let line = format!(
            "echo {answer} | {} -qec '{} sites apply -f {} --api {}' /dev/null",
            text(&script),
            text(&control.binary),
            text(file.path()),
            control.url("")
        );
        let (status, output) = run(Path::new("sh"), &["-c", &line], &[]).await.unwrap();
        assert_eq!(
            output.contains("Make this change anyway?"),
            is_asked,
            "{output}"
        );
        assert_eq!(
            output.contains("1 of 1 sites changed"),
            is_changed,
            "{output}"
        );
        assert_eq!(status.success(), is_changed, "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_on_a_scraper_gets_no_warning() {
    let (origin, cluster) = visited(1).await;
    let control = cluster.control.as_ref().unwrap();
    for _ in 0..36 {
        visit(&cluster.edges[0], "/", "python-requests/2.31").await;
    }
    recent(control, "", 40).await;
    let (preview, warnings) = check(control, &denying(&origin, "python")).await;
    assert_eq!((preview.effects[0].count, &*warnings), (36, ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn trial_fetches_find_what_only_the_origin_can_tell_and_affect_no_visitor() {
    let (origin, cluster) = visited_with(1, origin_of("Shop").await).await;
    let control = cluster.control.as_ref().unwrap();
    let twin = origin_of("Shop").await;
    let other = origin_of("Wiki").await;
    let closed = format!("http://127.0.0.1:{}", free_port());
    let policy = |value| json!({"headers": {"Content-Security-Policy": value}});
    for (keys, expected) in [
        (json!({"origins": [twin.url()]}), ""),
        (json!({"redirects": "/about/ / 302"}), ""),
        (policy("script-src 'unsafe-inline'"), ""),
        (policy("default-src 'self'"), "lose their inline scripts"),
        (
            json!({"origins": [other.url()]}),
            "another page, with the title \"Wiki /\"",
        ),
        (
            json!({"origins": [closed]}),
            "2 of 2 URLs that were tried would get 502",
        ),
        (
            json!({"origin_host": "wrong.test"}),
            "redirected by the origin to http://other.test",
        ),
        (
            json!({"rewrite": "/blog/:splat"}),
            "would get 404 from the origin",
        ),
        (
            json!({"redirects": "/about/ /none"}),
            "be redirected, and get 404",
        ),
        (
            json!({"access": [{"action": "check", "service": closed}]}),
            "refuses connections",
        ),
    ] {
        let site = site_with(&origin, keys);
        // On a busy machine, the time for the trial may run out.
        let checked = eventually("the trial is complete", async || {
            let (preview, warnings) = check(control, &site).await;
            let is_expected =
                warnings.contains(expected) && warnings.is_empty() == expected.is_empty();
            ensure!(is_expected, "{site}: {preview:#?}");
            ensure!(
                preview.tried_urls > 0 || site["access"].is_array(),
                "{preview:#?}"
            );
            Ok(())
        });
        checked.await.unwrap();
    }
    assert!(
        twin.received("/")
            .iter()
            .all(|request| request.header("host") == Some(HOST))
    );
    assert_eq!(
        cluster.edges[0]
            .get_with("/", &[("host", HOST)])
            .await
            .unwrap()
            .status,
        200
    );
    let report = call(control, Method::GET, "/v1/doctor", None, &Value::Null)
        .await
        .text();
    assert!(!report.contains(&closed), "{report}");
    recent(control, "", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_fetch_passes_no_login() {
    let (origin, cluster) = visited_with(1, origin_of("Shop").await).await;
    let twin = origin_of("Shop").await;
    let signed = json!({"action": "signed", "paths": ["/about/"], "keys": ["0123456789abcdef0123456789abcdef"]});
    let site = site_with(
        &origin,
        json!({"origins": [twin.url()], "access": [signed]}),
    );
    let checked = eventually("both URLs are tried", async || {
        let (preview, _) = check(cluster.control.as_ref().unwrap(), &site).await;
        ensure!(preview.tried_urls == 2, "{preview:#?}");
        Ok(preview.not_checked)
    });
    assert_eq!(
        checked.await.unwrap(),
        ["the origin's responses behind a login"]
    );
    assert!(!twin.received("/").is_empty() && twin.received("/about/").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn check_previews_the_sites_of_a_file_and_obeys_the_list_of_private_origins() {
    let origin = origin_of("Shop").await;
    let other = origin_of("Wiki").await;
    let cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();
    for _ in 0..2 {
        cluster.edges[0].get("/").await.unwrap();
    }
    recent(control, "", 2).await;
    for (key, value, expected_code, expected) in [
        (
            "default_ttl",
            toml::Value::from("1m"),
            0,
            "no result differs",
        ),
        ("hosts", vec!["b.test"].into(), 1, "would get 421"),
        ("rewrite", "/blog/:splat".into(), 1, "would get 404"),
        (
            "origins",
            vec![other.url()].into(),
            0,
            "not checked: the new origins",
        ),
    ] {
        let mut config = control.read_config().unwrap();
        config["site"][0]
            .as_table_mut()
            .unwrap()
            .insert(key.to_owned(), value);
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, config.to_string()).unwrap();
        let arguments = ["check", "--preview", "--config", text(file.path())];
        let (code, output) = command(control, &arguments, None).await;
        assert!(
            code == expected_code && output.contains(expected),
            "{key}: {output}"
        );
    }
    assert_eq!(other.requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_logs_the_warnings_of_the_preview() {
    let origin = origin_with("Shop", "no-store").await;
    let mut cluster = started(Plan::new(1, &origin.url())).await;
    assert_eq!(cluster.edges[0].get("/").await.unwrap().status, 200);
    let control = cluster.control();
    control.wait_for_edges(1).await.unwrap();
    recent(control, "", 1).await;
    assert_eq!(reload_with(control, "default_ttl = '1s'").await, "");
    // The reloaded control plane has to find the edge again.
    control.wait_for_edges(1).await.unwrap();
    recent(control, "", 1).await;
    let warnings = reload_with(control, "access = [{ action = 'deny' }]").await;
    assert!(
        warnings.contains("site site: 1 of 1 recent requests would get 403"),
        "{warnings}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_logs_what_the_preview_could_not_check() {
    let origin = origin_of("Shop").await;
    let mut cluster = started(Plan::new(0, &origin.url())).await;
    let control = cluster.control();
    reload_with(control, "access = [{ action = 'deny' }]").await;
    let lines = control.log().matching("not checked").concat();
    assert!(lines.contains("knows no running edge"), "{lines}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_of_a_standalone_edge_logs_lifted_protections() {
    let origin = origin_of("Shop").await;
    let mut cluster = started(Plan::standalone(&origin.url())).await;
    let edge = &mut cluster.edges[0];
    let login = format!("access = [{{ action = 'login', users = '{USERS}' }}]");
    assert_eq!(reload_with(edge, &login).await, "");
    let warnings = reload_with(edge, "access = []").await;
    assert!(warnings.contains("no longer need the login"), "{warnings}");
}

/// Sets keys of the site in a node's file, reloads the node, and returns the warnings that it has logged so far.
async fn reload_with(node: &mut Node, keys: &str) -> String {
    let mut config = node.read_config().unwrap();
    let keys: toml::Table = keys.parse().unwrap();
    config["site"][0].as_table_mut().unwrap().extend(keys);
    node.write_config(&config).unwrap();
    reload(node).await;
    node.log().matching("may harm visitors").concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_waits_for_a_silent_edge_only_until_a_deadline_and_force_asks_no_edge() {
    let (origin, mut cluster) = visited(2).await;
    cluster.edges[1].process().freeze();
    let control = cluster.control.as_ref().unwrap();
    let changed = put(control, "api", &denying(&origin, "Safari")).await;
    let preview = changed.preview.unwrap();
    let [reason] = &preview.not_checked[..] else {
        panic!("{preview:?}");
    };
    assert!(
        reason.contains("edge-2")
            && ["1.5s", "11.8s"]
                .iter()
                .any(|limit| reason.ends_with(limit)),
        "{reason}"
    );
    assert!(
        changed.warnings[0].starts_with("4 of 4"),
        "{:?}",
        changed.warnings
    );

    let previews = async || {
        cluster.edges[0]
            .metric("edge_peer_answers_total", &["preview"])
            .await
    };
    let before = previews().await.unwrap();
    let file = file_with(&site_with(&origin, json!({"name": "api"})));
    let version = changed.version.to_string();
    for arguments in [
        ["sites", "apply", "--force", "-f", text(file.path())],
        ["sites", "rollback", "api", "--version", &version],
    ] {
        let (code, output) = command(control, &arguments, None).await;
        assert_eq!(code, 0, "{output}");
    }
    assert!(before > 0.0 && previews().await.unwrap() == before);
    cluster.edges[1].process().thaw();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn an_older_edge_is_named_and_does_not_hold_up_a_change() {
    let origin = origin_of("Shop").await;
    let plan = Plan::new(2, &origin.url()).control_setting("origins", "allow_private", true);
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0].run_with(&Release::V0_2.binaries());
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(2).await.unwrap();
    put(control, "api", &site_with(&origin, json!({}))).await;
    all_respond(&cluster, "/", 200).await;
    let changed = put(
        control,
        "api",
        &site_with(&origin, json!({"access": [{"action": "deny"}]})),
    )
    .await;
    let reasons = changed.preview.unwrap().not_checked.join("\n");
    assert!(
        reasons.contains("edge-1") && reasons.contains("older version"),
        "{reasons}"
    );
    all_respond(&cluster, "/", 403).await;
    let (code, output) = command(control, &["requests"], None).await;
    assert!(code == 0 && output.contains("edge-1: missing"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_repeats_only_cache_hits_and_marks_them_as_prefetches() {
    let (origin, cluster) = visited(1).await;
    let control = cluster.control.as_ref().unwrap();
    let cached = || {
        MockResponse::bytes("a")
            .max_age(600)
            .header("content-type", "text/css")
    };
    for path in ["/hit", "/once", "/query", "/moved"] {
        origin.route(path, cached());
    }
    origin.route("/hook", MockResponse::bytes("a").header("etag", "\"1\""));
    let twice = ["/hit", "/query?id=1", "/hook", "/moved"].repeat(2);
    for target in twice.into_iter().chain(["/once"]) {
        assert_eq!(visit(&cluster.edges[0], target, CHROME).await, 200);
    }
    recent(control, "", 13).await;
    origin.route(
        "/moved",
        MockResponse::status(302).header("location", "/hook"),
    );
    let counts =
        || ["/", "/about/", "/once", "/query", "/hook"].map(|path| origin.received(path).len());
    let before = counts();
    let site = site_with(&origin, json!({"request_headers": {"X-New": "1"}}));
    let tried = eventually("the hits are tried", async || {
        let (preview, _) = check(control, &site).await;
        ensure!(preview.tried_urls > 0 && origin.received("/moved").len() > 1);
        Ok(())
    });
    tried.await.unwrap();
    assert_eq!(counts(), before);
    for trial in &origin.received("/hit")[1..] {
        assert_eq!(trial.header("sec-purpose"), Some("prefetch"));
    }

    let site = site_with(
        &origin,
        json!({"request_headers": {"X-New": "2"}, "prefetch": false}),
    );
    check(control, &site).await;
    for trial in origin.received("/hit") {
        assert_ne!(trial.header("x-new"), Some("2"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_lifts_a_protection_gets_a_warning_without_traffic() {
    let origin = origin_of("Shop").await;
    let cluster = registry::cluster(0, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let site = |access| site_with(&origin, json!({"access": access}));
    let allow = json!({"action": "allow", "countries": ["FR"]});
    for rule in [
        json!({"action": "login", "users": USERS}),
        json!({"action": "signed", "keys": ["0123456789abcdef0123456789abcdef"]}),
        json!({"action": "check", "service": origin.url()}),
    ] {
        put(control, "api", &site(json!([rule]))).await;
        let (_, warnings) = check(control, &site(json!([allow, rule]))).await;
        assert!(warnings.contains("rule 1 allows them"), "{warnings}");
        let (_, warnings) = check(control, &site(json!([]))).await;
        assert!(warnings.contains("no longer need"), "{warnings}");
        assert_eq!(check(control, &site(json!([rule, allow]))).await.1, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exception_lifts_only_its_own_rule() {
    let (origin, cluster) = visited_with(1, origin_of("Shop").await).await;
    origin.route("/feed", MockResponse::bytes("a").max_age(600));
    let except = json!({"addresses": ["127.0.0.9"], "agents": ["Miniflux"], "paths": ["/feed$"]});
    let login = json!({"action": "login", "paths": ["/about/"], "users": USERS});
    let access = json!([{"action": "deny", "except": except}, login]);
    serve(&cluster, &site_with(&origin, json!({"access": access}))).await;
    for (address, agent, path, status) in [
        (9, CHROME, "/", 200),
        (9, CHROME, "/about/", 401),
        (8, "Miniflux/2", "/", 200),
        (8, "Miniflux/2", "/about/", 401),
        (8, CHROME, "/feed", 200),
        (8, CHROME, "/FEED", 403),
        (8, CHROME, "/", 403),
    ]
    .repeat(2)
    {
        let client = Client::bound_to([127, 0, 0, address].into());
        let headers = [("host", HOST), ("user-agent", agent)];
        let response = client.get_with(&cluster.edges[0].url(path), &headers).await;
        assert_eq!(response.unwrap().status, status, "{address} {agent} {path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_change_is_checked_after_a_reload_and_refused_if_it_cannot_be() {
    let (origin, mut cluster) = visited(1).await;
    let control = cluster.control.as_mut().unwrap();
    let file = file_with(&denying(&origin, "Safari"));
    let apply = ["sites", "apply", "--strict", "-f", text(file.path())];
    reload(control).await;
    let (code, output) = command(control, &apply, None).await;
    assert!(code == 1 && output.contains("would get 403"), "{output}");

    cluster.edges[0].kill9().await.unwrap();
    let (code, output) = command(control, &apply, None).await;
    assert!(code == 1 && output.contains("could not check"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_leads_with_the_cause_and_a_fix_that_works() {
    let (origin, cluster) = visited(2).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    origin.route(
        "/news",
        MockResponse::bytes("a").header("set-cookie", "id=1"),
    );
    let mut rule = json!({});
    for (cause, key) in [
        ("Set-Cookie", "strip_cookies"),
        ("no lifetime", "ttl_override"),
    ] {
        assert_eq!(visit(edge, "/news", CHROME).await, 200);
        let (_, output) = command(control, &["explain", "http://api.test/news"], None).await;
        let output = Vec::from_iter(output.split_whitespace()).join(" ");
        let (start, edges) = output.split_once("edge-1: ").unwrap();
        assert!(
            start.contains(cause) && start.contains(key) && !edges.contains(cause),
            "{output}"
        );
        let explained = control
            .get_admin("/v1/explain?url=http://api.test/news")
            .await
            .unwrap()
            .json()
            .unwrap();
        let keys = explained["fix"]["rule"].as_object().unwrap().clone();
        rule.as_object_mut().unwrap().extend(keys);
        serve(&cluster, &site_with(&origin, json!({"rule": [rule]}))).await;
    }
    crate::hit(edge, "/news", &[("host", HOST)]).await;
}
