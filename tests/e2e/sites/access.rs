//! Site rules that need a browser, files, time or the command line. For tables of requests, see `examples.rs`.

use std::{fs, path::Path};

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    external::browser::Page,
    nodes::{
        cluster::{HOST, Node, Plan},
        process::{eventually, run},
    },
};
use http::Method;
use serde_json::json;
use site::signed::{Grant, sign};

use super::{
    registry,
    rules::{apply_rules, edge_with_rules},
    switches::responds,
};
use crate::{
    installed,
    limits::scrapers::{BROWSER, solve},
    operations::access_log::access,
    security::tokens::{call, command},
    started, stored, text,
};

/// Runs `edge-node check` on a site with these rules, in `dir`. Returns whether it passed, and its output.
async fn check(edge: &Node, dir: &Path, rules: &str) -> (bool, String) {
    let file = dir.join("edge.toml");
    let site = "[[site]]\nname = 'www'\nhosts = ['www.test']\norigins = ['http://origin.test']\n";
    fs::write(&file, format!("{site}{rules}")).unwrap();
    let checking = run(&edge.binary, &["check", "--config", text(&file)], &[]).await;
    let (status, output) = checking.unwrap();
    (status.success(), output)
}

#[tokio::test(flavor = "multi_thread")]
async fn check_prints_presets_hides_secrets_and_names_bad_lines() {
    let cluster = Plan::standalone("http://origin.test")
        .prepare()
        .await
        .unwrap();
    let edge = &cluster.edges[0];
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("link.key", "very-secret\n"),
        ("loop.csv", "from;to\r\n/a;/b\r\n/b;/a\r\n"),
        ("htpasswd", "ann:{SHA}very-secret\n"),
        ("blocked.txt", "10.0.0.0/8\nbad\n"),
    ] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let signed =
        "preset = 'nextjs'\n[[site.access]]\naction = 'signed'\nkeys = [{ file = 'link.key' }]";
    let (passed, output) = check(edge, dir.path(), signed).await;
    assert!(
        passed && output.contains("ttl_max = \"1m\"") && !output.contains("very-secret"),
        "{output}"
    );

    let blocked = format!(
        "access = [{{ action = 'deny', addresses_file = '{}/blocked.txt' }}]",
        dir.path().display()
    );
    for (rules, expected) in [
        (
            "redirects = { file = 'loop.csv' }",
            "line 2: /a is redirected in a loop",
        ),
        ("redirects = { file = 'none' }", "none: No such file"),
        (
            "access = [{ action = 'login', users = { file = 'htpasswd' } }]",
            "htpasswd -B",
        ),
        (&blocked, "blocked.txt: line 2"),
        (
            "access = [{ action = 'limit' }]",
            "required with action = \"limit\"",
        ),
        (
            "access = [{ action = 'limit', rate = '10' }]",
            "not a rate such as",
        ),
        (
            "access = [{ action = 'deny', rate = '1/s' }]",
            "only possible with action = \"limit\"",
        ),
        (
            "access = [{ action = 'deny', agents = ['@bots'] }]",
            "\"@ai\"",
        ),
        ("headers.X-A = \"a\\r\\nSet-Cookie: b\"", "line break"),
        ("headers.Content-Length = 1", "sets this header itself"),
        ("request_headers.X-A = '{city}'", "{city} is not one of"),
        ("request_headers.X-A = '{remote_host}'", "write {address}"),
        ("rewrite = '/v2/$1'", "write :splat"),
        (
            "redirects = '/a https://$host/b'",
            "$host would be sent as text",
        ),
        (
            "redirects = '/a/* /b{uri}'",
            "line 1: {uri} would be sent as text",
        ),
        ("respond.status = 404", "would replace the site's origins"),
        ("body_max = 0", "would refuse every upload"),
        (
            "rule = [{ respond = { status = 204, body = 'a' } }]",
            "has no body",
        ),
        (
            "rule = [{ when.methods = ['PUT'], ttl = '1h' }]",
            "works only with",
        ),
        (
            "rule = [{ when.headers.Host = 'a', respond = {} }]",
            "is set by the edge",
        ),
        (
            "rule = [{ when.headers.Accept = '~^text/', respond = {} }]",
            "is a regular expression",
        ),
        ("rule = [{ respond = {}, ttl = '1h' }]", "works only with"),
        ("rule = [{ respond.status = 301 }]", "without a target"),
        ("rule = [{ first_byte_timeout = '0s' }]", "over 0s"),
        ("cors = ['app.test']", "an origin such as"),
        ("errors.404 = 'missing.html'", "file ="),
        ("errors.200 = '<p>'", "not an error status"),
        (
            "rule = [{ path = '*.{css,js}', ttl = '1h' }]",
            "one pattern per entry",
        ),
        (
            "rule = [{ path = '/a/', rewrite = '/b/:id' }]",
            "does not define",
        ),
        ("preset = 'drupal'", "wordpress"),
    ] {
        let (passed, output) = check(edge, dir.path(), rules).await;
        assert!(
            !passed && output.contains(expected) && !output.contains("very-secret"),
            "{rules}: {output}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn api_refuses_empty_conditions_and_keys_that_anyone_can_guess() {
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(0, &origin).await;
    for (rule, expected) in [
        (
            json!({"action": "allow", "addresses": []}),
            "matches nobody",
        ),
        (json!({"action": "allow", "addresses": null}), "addresses"),
        (json!({"action": "allow", "headers": []}), "matches nobody"),
        (
            json!({"action": "signed", "keys": ["video.key"]}),
            "file name",
        ),
        (
            json!({"action": "signed", "keys": ["hidden"]}),
            "placeholder",
        ),
    ] {
        let mut site = registry::site(&origin);
        site["access"] = json!([rule, {"action": "deny"}]);
        let response = call(
            cluster.control.as_ref().unwrap(),
            Method::PUT,
            "/v1/sites/api",
            None,
            &site,
        )
        .await;
        let text = response.text();
        assert!(response.status == 422 && text.contains(expected), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_refuses_a_key_that_names_an_existing_file() {
    let (_origin, cluster) = edge_with_rules("").await;
    let dir = tempfile::tempdir().unwrap();
    let rules = "access = [{ action = 'signed', keys = ['video-signing-key'] }]";
    assert!(check(&cluster.edges[0], dir.path(), rules).await.0);
    fs::write(dir.path().join("video-signing-key"), "0123456789abcdef").unwrap();
    let (passed, output) = check(&cluster.edges[0], dir.path(), rules).await;
    assert!(!passed && output.contains("file name"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_rule_that_admits_nobody_by_mistake() {
    let origin = Origin::start().await.unwrap();
    let rules = "access = [{ action = 'signed', keys = ['video.key'] }]";
    let cluster = started(Plan::new(1, &origin.url()).site(|site| apply_rules(site, rules))).await;
    let reported = eventually("doctor names the rule", async || {
        let (_, output) = command(cluster.control.as_ref().unwrap(), &["doctor"], None).await;
        ensure!(output.contains("ignoring a signing key"), "{output}");
        Ok(())
    });
    reported.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_applications_own_token_reaches_the_origin() {
    let rules = "access = [{ action = 'signed', paths = ['/v/'], keys = ['0123456789abcdef'] }]";
    let (origin, cluster) = edge_with_rules(rules).await;
    origin.route("/reset", MockResponse::bytes("form"));
    // This has the form of a link in the legacy format.
    let target = format!("/reset?token={}&expires=1900000000", "a".repeat(43));
    let referer = [("referer", &*target)];
    cluster.edges[0].get_with(&target, &referer).await.unwrap();
    let seen = &origin.received("/reset")[0];
    assert_eq!(
        (&*seen.target, seen.header("referer")),
        (&*target, Some(&*target))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deny_for_some_methods_applies_to_the_target_of_a_rewrite() {
    let rules = "redirects = '/docs/* /manual/:splat 200!'\n\
                 access = [{ action = 'deny', paths = ['/manual/'], methods = ['GET'] }]";
    let (_origin, cluster) = edge_with_rules(rules).await;
    assert_eq!(cluster.edges[0].get("/docs/a").await.unwrap().status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_match_queries_and_know_search_engines_by_their_address() {
    let origin = Origin::start().await.unwrap();
    origin.route("/w", MockResponse::bytes("page").max_age(600));
    let rules = "access = [{ action = 'deny', addresses = ['@search'], query = ['diff'] }, \
                 { action = 'challenge', query = { action = 'history' } }]";
    let plan = Plan::standalone(&origin.url())
        .edge_setting("listen", "trusted_proxies", vec!["127.0.0.1"])
        .site(|site| apply_rules(site, rules));
    let cluster = started(plan).await;
    let [google, other] = ["66.249.66.1", "192.0.2.1"];
    // The second round has cache hits.
    for _ in 0..2 {
        for (address, target, status) in [
            (google, "/w?action=history", 200),
            (other, "/w?action=history", 403),
            (other, "/w?title=A&action=%68istory", 403),
            (other, "/w?action=view", 200),
            (other, "/w?diff=1", 200),
            (google, "/w?diff=1", 403),
        ] {
            let headers = [
                ("x-forwarded-for", address),
                ("user-agent", "Googlebot/2.1"),
            ];
            let response = cluster.edges[0].get_with(target, &headers).await.unwrap();
            assert_eq!(response.status, status, "{address} {target}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_valid_address_list_survives_a_site_change_and_a_restart() {
    let origin = Origin::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    origin.route("/", MockResponse::bytes("page"));
    let file = dir.path().join("blocked.txt");
    let deny = format!(
        "{{ action = 'deny', addresses_file = '{}' }}",
        file.display()
    );
    for plan in [Plan::standalone(&origin.url()), Plan::new(1, &origin.url())] {
        fs::write(&file, "192.0.2.1\n").unwrap();
        let plan = plan.edge_setting("listen", "trusted_proxies", vec!["127.0.0.1"]);
        let mut cluster =
            started(plan.site(|site| apply_rules(site, &format!("access = [{deny}]")))).await;
        fs::write(&file, "<html>503 Service Unavailable</html>\n").unwrap();

        let node = cluster.control.as_mut().unwrap_or(&mut cluster.edges[0]);
        let mut config = node.read_config().unwrap();
        let changed = format!("access = [{{ action = 'deny', paths = ['/new'] }}, {deny}]");
        let site = config["site"][0].as_table_mut().unwrap();
        site.extend(changed.parse::<toml::Table>().unwrap());
        node.write_config(&config).unwrap();
        node.process().signal_reload();
        let edge = &mut cluster.edges[0];
        responds(edge, "/new", 403).await;
        assert_eq!(edge.get("/").await.unwrap().status, 200);

        edge.terminate().await.unwrap();
        edge.start().await.unwrap();
        for (address, status) in [("192.0.2.1", 403), ("192.0.2.2", 200)] {
            let response = edge.get_with("/", &[("x-forwarded-for", address)]).await;
            assert_eq!(response.unwrap().status, status, "{address}");
        }
        if let Some(control) = &cluster.control {
            let reported = eventually("doctor names the file", async || {
                let (_, output) = command(control, &["doctor"], None).await;
                ensure!(output.contains("blocked.txt:"), "{output}");
                Ok(())
            });
            reported.await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_path_is_refused_only_if_it_is_ambiguous() {
    let (_origin, cluster) =
        edge_with_rules("access = [{ action = 'deny', paths = ['*.sql'] }]").await;
    for (length, end, status) in [
        (60_000, ".sql", 403),
        (8_000, ".%2573ql", 403),
        (9_000, ".%2573ql", 414),
    ] {
        let path = format!("/{}{end}", "a".repeat(length));
        let response = cluster.edges[0].get(&path).await.unwrap();
        assert_eq!(response.status, status, "{length} {end}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_list_is_reloaded_and_an_invalid_file_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("blocked.txt");
    fs::write(&file, "").unwrap();
    let rules = format!(
        "access = [{{ action = 'deny', addresses_file = '{}' }}]",
        file.display()
    );
    let (origin, cluster) = edge_with_rules(&rules).await;
    let edge = &cluster.edges[0];
    origin.route("/", MockResponse::bytes("page").max_age(600));
    stored(edge, "/").await;

    fs::write(&file, "127.0.0.0/8\n").unwrap();
    let denied = eventually("the list is read again", async || {
        ensure!(edge.get("/").await?.status == 403);
        Ok(())
    });
    denied.await.unwrap();
    fs::write(&file, "127.0.0.\n").unwrap();
    edge.log()
        .wait_for("keeping the previous one")
        .await
        .unwrap();
    assert_eq!(edge.get("/").await.unwrap().status, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_stay_out_of_the_access_log_and_links_expire() {
    let origin = Origin::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let plan = Plan::standalone(&origin.url()).edge_setting(
        "log",
        "access",
        access(log.display(), "combined"),
    );
    let cluster = started(
        plan.site(|site| apply_rules(site, "access = [{ action = 'signed', keys = ['key'] }]")),
    )
    .await;
    let edge = &cluster.edges[0];
    origin.route("/a", MockResponse::bytes("film").max_age(600));
    for (expires, in_path, status) in [
        (4_000_000_000, false, 200),
        (4_000_000_000, true, 200),
        (1_700_000_000, false, 403),
    ] {
        let link = sign(
            "key",
            "/a?b=1",
            &Grant {
                expires,
                in_path,
                ..Grant::default()
            },
        )
        .unwrap();
        // `Pragma` keeps a request off the fast path.
        let referer = ("referer", &*format!("http://{HOST}{link}"));
        for headers in [&[referer][..], &[referer, ("pragma", "a")]] {
            assert_eq!(
                edge.get_with(&link, headers).await.unwrap().status,
                status,
                "{link}"
            );
        }
        let unknown = edge.get_with(&link, &[("host", "unknown.test")]).await;
        assert_eq!(unknown.unwrap().status, 421);
    }
    let logged = eventually("all requests are logged", async || {
        let text = fs::read_to_string(&log)?;
        ensure!(text.lines().count() == 9, "{text}");
        Ok(text)
    });
    let logged = logged.await.unwrap();
    assert!(
        logged
            .lines()
            .all(|line| line.contains("\"GET /a?b=1 HTTP/1.1\"") && !line.contains("HS256")),
        "{logged}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_are_limited() {
    let rules =
        "access = [{ action = 'login', users = 'ann:$apr1$abcdefgh$0000000000000000000000' }]";
    let (_origin, cluster) = edge_with_rules(rules).await;
    let wrong = [("authorization", "Basic YW5uOndyb25n")];
    let mut statuses = Vec::new();
    for _ in 0..20 {
        statuses.push(cluster.edges[0].get_with("/", &wrong).await.unwrap().status);
    }
    assert!(
        statuses.starts_with(&[401; 10]) && statuses.contains(&429),
        "{statuses:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn write_purges_pages_but_not_images_and_explain_names_the_rule() {
    let (origin, cluster) = edge_with_rules("preset = 'wordpress'\nredirects = '/old /new'").await;
    let edge = &cluster.edges[0];
    origin.route(
        "/",
        MockResponse::bytes("page").header("content-type", "text/html"),
    );
    origin.route(
        "/a.png",
        MockResponse::bytes("image").header("content-type", "image/png"),
    );
    origin.route("/wp-admin/post.php", MockResponse::bytes("saved"));
    for path in ["/", "/a.png"] {
        stored(edge, path).await;
    }
    for (cookie, is_kept) in [("other=1", true), ("wordpress_logged_in_1=a", false)] {
        let url = edge.url("/wp-admin/post.php");
        let headers = [("host", HOST), ("cookie", cookie)];
        let saved = Client::new()
            .send(Method::POST, &url, &headers, Bytes::new())
            .await;
        assert_eq!(saved.unwrap().status, 200);
        assert_eq!(
            edge.get("/").await.unwrap().cache_status().hit,
            is_kept,
            "{cookie}"
        );
        assert!(edge.get("/a.png").await.unwrap().cache_status().hit);
    }
    let rules = edge.explain("/").await.unwrap()["rules"].to_string();
    assert!(
        rules.contains("preset wordpress (/): responses with status 200-299 are fresh for 1m"),
        "{rules}"
    );
    assert_eq!(
        edge.explain("/old").await.unwrap()["then"],
        "redirected with 301 to /new"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cross_site_request_gains_no_cookies_from_a_challenge_at_another_edge() {
    let origin = Origin::start().await.unwrap();
    let rules = "access = [{ action = 'challenge', difficulty = 12 }]";
    let cluster = started(Plan::new(2, &origin.url()).site(|site| apply_rules(site, rules))).await;
    origin.route("/logout", MockResponse::bytes("done"));
    let open = async |edge: usize, initiator: &str, cookies: &str| {
        let own = [("sec-fetch-site", initiator), ("cookie", cookies)];
        let headers = [&BROWSER[..], &own].concat();
        let response = cluster.edges[edge].get_with("/logout", &headers).await;
        response.unwrap()
    };
    let challenge = open(0, "cross-site", "lax=1").await;
    let set = challenge.header("set-cookie").unwrap();
    let (marker, _) = set.split_once(';').unwrap();
    let solved = solve(&challenge.text()).unwrap();
    let cookies = format!("lax=1; strict=2; {marker}; {solved}");
    let reload = open(1, "same-origin", &cookies).await;
    assert_eq!(reload.text(), "done");
    let request = &origin.received("/logout")[0];
    assert_eq!(request.header("cookie"), Some("lax=1"));
    assert_eq!(request.header("sec-fetch-site"), Some("cross-site"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs chromium")]
async fn browser_solves_the_challenge_once_for_all_edges() {
    let origin = Origin::start().await.unwrap();
    let rules = "default_ttl = '1h'\nheaders.Content-Security-Policy = \"script-src 'none'\"\n\
                 access = [{ action = 'challenge', difficulty = 12 }]";
    let cluster = started(Plan::new(2, &origin.url()).site(|site| apply_rules(site, rules))).await;
    origin.route(
        "/",
        MockResponse::bytes("<p>Welcome").header("content-type", "text/html"),
    );
    let resolver = format!("--host-resolver-rules=MAP * {}", cluster.edges[0].http);
    let mut page = Page::start_with(&installed("chromium"), &[&resolver])
        .await
        .unwrap();
    page.open(&format!("http://{HOST}/")).await.unwrap();
    // The page reloads itself, which interrupts scripts.
    let solved = eventually("the challenge is solved", async || {
        ensure!(!origin.received("/").is_empty());
        Ok(())
    });
    solved.await.unwrap();
    page.wait_for_text(&["Welcome"]).await.unwrap();
    let sent = page
        .evaluate("[document.cookie, navigator.userAgent]")
        .await
        .unwrap();
    page.close().await.unwrap();

    let [cookie, agent] = [0, 1].map(|at| sent[at].as_str().unwrap());
    assert_eq!(origin.received("/")[0].header("cookie"), None);
    for edge in &cluster.edges {
        crate::hit(edge, "/", &[("cookie", cookie), ("user-agent", agent)]).await;
        assert_eq!(
            edge.get_with("/", &[("cookie", cookie)])
                .await
                .unwrap()
                .status,
            403
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_action_that_has_revalidated_a_page_purges_its_data() {
    let (origin, cluster) = edge_with_rules("preset = 'nextjs'").await;
    let edge = &cluster.edges[0];
    origin.route_by("/notes", |request| {
        let response = MockResponse::bytes("notes").header("content-type", "text/x-component");
        match request.header("x-result") {
            Some(result) => response.header("x-action-revalidated", result).into(),
            None => response.header("cache-control", "s-maxage=31536000").into(),
        }
    });
    for (result, is_kept) in [("[[],0,1]", true), ("[[],1,0]", false), ("1", false)] {
        stored(edge, "/notes?_rsc=1").await;
        let headers = [("host", HOST), ("x-result", result)];
        let acted = Client::new()
            .send(Method::POST, &edge.url("/notes"), &headers, Bytes::new())
            .await;
        assert_eq!(acted.unwrap().status, 200);
        let data = edge.get("/notes?_rsc=1").await.unwrap();
        assert_eq!(data.cache_status().hit, is_kept, "{result}");
    }
}
