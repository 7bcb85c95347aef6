//! Site rules as people tend to write them, and their effect on visitors: the same from a file, the API, and a
//! registry written by the first preview.

use anyhow::ensure;
use control_plane::store::{Change, CommitOutcome, Store};
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan, set},
        process::{eventually, run},
    },
};
use http::Method;
use serde_json::{Value, json};

use crate::{
    security::tokens::{call, command},
    sites::{denials::database_of, registry},
};

/// Returns a site with these rules and the host `<name>.test`.
fn site(name: &str, rules: Value, origin: &Origin) -> Value {
    let mut site = rules;
    site["name"] = name.into();
    site["hosts"] = json!([format!("{name}.test")]);
    site["origins"] = json!([origin.url()]);
    site
}

/// Returns sites with rules that the first preview accepted, but ignored or inverted.
fn sites(origin: &Origin) -> Vec<Value> {
    let film = json!({"url": "/films/*", "reason": "court order 7", "by": "legal"});
    let all = [
        ("login", json!({"bypass": {"cookies": ["session="]}})),
        ("pages", json!({"query": {"only": ["id, page"]}})),
        ("films", json!({"takedown": [film]})),
        (
            "local",
            json!({"access": [{"action": "deny", "addresses": ["::ffff:127.0.0.1/128"]}]}),
        ),
        (
            "closed",
            json!({"access": [{"action": "deny", "methods": ["*"]}]}),
        ),
    ];
    let all = all.into_iter();
    all.map(|(name, rules)| site(name, rules, origin)).collect()
}

async fn origin() -> Origin {
    let origin = Origin::start().await.unwrap();
    origin.route_by("/page", |seen| {
        let visitor = seen.header("cookie").unwrap_or("nobody").to_owned();
        MockResponse::bytes(visitor).max_age(600).into()
    });
    origin.route_by("/list", |seen| {
        MockResponse::bytes(seen.target.clone()).max_age(600).into()
    });
    for path in ["/film", "/films/a.mp4"] {
        origin.route(path, MockResponse::bytes("film").max_age(600));
    }
    origin
}

async fn request(edge: &Node, site: &str, path: &str, cookie: &str) -> Response {
    let host = format!("{site}.test");
    let headers = [("host", host.as_str()), ("cookie", cookie)];
    edge.get_with(path, &headers).await.unwrap()
}

/// Asserts the behaviour that visitors of [`sites`] see.
async fn assert_rules_apply(edge: &Node) {
    // A logged-in visitor's page is not stored for others, and that visitor gets no stored page.
    for cookie in ["session=one", "session=two", "theme=dark", "session=three"] {
        assert_eq!(request(edge, "login", "/page", cookie).await.text(), cookie);
    }
    // Each value of `id` and `page` has its own cache entry.
    for target in ["/list?id=1", "/list?id=2", "/list?page=2"] {
        assert_eq!(request(edge, "pages", target, "a=b").await.text(), target);
    }
    for (site, path, status) in [
        ("films", "/films/a.mp4", 451),
        ("films", "/film", 200),
        ("local", "/page", 403),
        ("closed", "/page", 403),
    ] {
        let response = request(edge, site, path, "a=b").await;
        assert_eq!(response.status, status, "{site}{path}: {}", response.text());
    }
}

/// Asserts that parameters other than `id` and `page` are not part of the cache key.
async fn pages_are_shared(edge: &Node) {
    eventually("a page is stored", async || {
        let response = request(edge, "pages", "/list?id=1", "a=b").await;
        ensure!(response.cache_status().hit, "{:?}", response.cache_status());
        Ok(())
    })
    .await
    .unwrap();
    let same = request(edge, "pages", "/list?id=1&from=mail", "a=b").await;
    assert_eq!(same.text(), "/list?id=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn loosely_written_rules_in_a_config_file_are_normalized_and_applied() {
    let origin = origin().await;
    let mut cluster = Plan::standalone(&origin.url()).prepare().await.unwrap();
    let database = cluster.root.join("country.mmdb");
    std::fs::write(&database, database_of("GB")).unwrap();
    let edge = &mut cluster.edges[0];
    let mut config = edge.read_config().unwrap();
    let kingdom = json!({"access": [{"action": "deny", "countries": ["uk"], "status": 451}]});
    let mut all = sites(&origin);
    all.push(site("kingdom", kingdom, &origin));
    config.insert("site".into(), toml::Value::try_from(all).unwrap());
    set(
        &mut config,
        "geo",
        "database",
        database.to_str().unwrap().to_owned(),
    );
    edge.write_config(&config).unwrap();
    edge.start().await.unwrap();
    assert_rules_apply(edge).await;
    pages_are_shared(edge).await;
    let denied = edge.get_with("/page", &[("host", "kingdom.test")]).await;
    assert_eq!(denied.unwrap().status, 451);
}

#[tokio::test(flavor = "multi_thread")]
async fn loosely_written_rules_from_the_api_are_normalized_and_applied() {
    let origin = origin().await;
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    for site in sites(&origin) {
        registry::put(control, site["name"].as_str().unwrap(), &site).await;
    }
    serves(edge, "closed").await;
    assert_rules_apply(edge).await;
    pages_are_shared(edge).await;
    // Nodes of the first preview only understand a path prefix in `prefix`, and "all methods" only as an absent
    // list.
    let shown = async |name: &str| {
        let site = control
            .get_admin(&format!("/v1/sites/{name}"))
            .await
            .unwrap();
        site.json().unwrap()
    };
    let films = shown("films").await;
    let takedown = &films["takedown"][0];
    assert_eq!(
        (&takedown["url"], &takedown["prefix"]),
        (&json!(null), &json!("/films/"))
    );
    let closed = shown("closed").await;
    assert_eq!(closed["access"], json!([{"action": "deny"}]));
}

/// Runs `control-plane sites`, asserts success, and returns the output.
async fn sites_command(control: &Node, args: &[&str]) -> String {
    let (code, output) = command(control, &[&["sites"], args].concat(), None).await;
    assert_eq!(code, 0, "{args:?}: {output}");
    output
}

/// Waits until an edge has a site with this name.
async fn serves(edge: &Node, name: &str) {
    let host = format!("{name}.test");
    eventually("the edge has the site", async || {
        let response = edge.get_with("/page", &[("host", &host)]).await?;
        ensure!(response.status != 421, "{}", response.text());
        Ok(())
    })
    .await
    .unwrap();
}

/// The registry of a control plane and the copy of an edge, as the first preview wrote them.
#[tokio::test(flavor = "multi_thread")]
async fn sites_stored_by_the_first_preview_are_normalized_and_applied() {
    let origin = origin().await;
    let mut cluster = registry::cluster(1, &origin).await;
    let mut all = sites(&origin);
    for site in &mut all {
        site["default_ttl"] = "0ms".into();
        site["connect_timeout"] = "3s".into();
        site["first_byte_timeout"] = "1m".into();
        site["between_bytes_timeout"] = "1m".into();
    }
    // This entry is invalid, and must not keep the others from being served.
    all[0]["bypass"]["cookies"] = json!(["session=", "cart=1"]);

    cluster.control().terminate().await.unwrap();
    let store = Store::embedded(&cluster.control().data_dir.join("store")).unwrap();
    let changes = all.iter().map(|site| {
        let record = json!({"version": 1, "at_ms": 1, "by": "alice", "action": "put", "defaults": 1, "site": site});
        let key = format!("sites/now/{}", site["name"].as_str().unwrap());
        Change::put(key, record.to_string())
    });
    let committed = store.commit(vec![], changes.collect()).await.unwrap();
    assert!(matches!(committed, CommitOutcome::At(_)));
    drop(store);
    cluster.control().start().await.unwrap();
    let log = cluster.control().log();
    let reported = log.wait_for("no request can match an entry of this site");
    let reported = reported.await.unwrap();
    assert!(
        reported.len() == 1
            && reported[0].contains("bypass.cookies")
            && reported[0].contains("cart=1"),
        "{reported:?}"
    );
    serves(&cluster.edges[0], "closed").await;
    assert_rules_apply(&cluster.edges[0]).await;
    let control = cluster.control.as_ref().unwrap();
    let shown = sites_command(control, &["show", "login", "--json"]).await;
    let file = cluster.root.join("login.json");
    std::fs::write(&file, shown).unwrap();
    let applied = sites_command(control, &["apply", "-f", file.to_str().unwrap()]).await;
    assert!(applied.contains("0 of 1 sites changed"), "{applied}");

    cluster.control().terminate().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    let copy = json!({"version": 7, "sites": all});
    std::fs::write(edge.data_dir.join("sites.json"), copy.to_string()).unwrap();
    edge.start().await.unwrap();
    assert_rules_apply(edge).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_rules_are_rejected_with_a_hint() {
    let origin = origin().await;
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let alone = Plan::standalone(&origin.url()).prepare().await.unwrap();
    let edge = &alone.edges[0];
    let denied = |list: &str, entry: &str| json!({"access": [{"action": "deny", list: [entry]}]});
    for (rules, field, reported) in [
        (
            json!({"bypass": {"cookies": ["session=abc"]}}),
            "bypass.cookies",
            r#"write "session""#,
        ),
        (
            json!({"bypass": {"cookies": ["^session|cart"]}}),
            "bypass.cookies",
            r#"write "session", "cart""#,
        ),
        (json!({"origin_host": "$host"}), "origin_host", "without"),
        (
            json!({"bypass": {"paths": ["*.{php,asp}"]}}),
            "bypass.paths",
            r#""*.css""#,
        ),
        (
            json!({"key": {"headers": ["X-*"]}}),
            "key.headers",
            "list them",
        ),
        (
            denied("countries", "GER"),
            "access.countries",
            r#"write "DE""#,
        ),
        (
            denied("paths", "/a/:id.json"),
            "access.paths",
            "use * instead",
        ),
        (
            json!({"query": {"ignore": ["*_source"]}}),
            "query.ignore",
            r#"such as "utm_*""#,
        ),
        (
            json!({"takedown": [{"url": "*.mp4", "reason": "r", "by": "b"}]}),
            "takedown.url",
            r#""/static/*""#,
        ),
    ] {
        let site = site("new", rules, &origin);
        let path = "/v1/sites/new";
        let response = call(control, Method::PUT, path, None, &site).await;
        assert_eq!(response.status, 422, "{}", response.text());
        let response = response.json().unwrap();
        let error = response["error"].as_str().unwrap();
        assert!(
            response["field"] == field && error.contains(reported),
            "{response}"
        );

        let mut config = edge.read_config().unwrap();
        let sites = toml::Value::try_from(vec![site]).unwrap();
        config.insert("site".into(), sites);
        edge.write_config(&config).unwrap();
        let check = ["check", "--config", edge.config.to_str().unwrap()];
        let (status, output) = run(&edge.binary, &check, &[]).await.unwrap();
        assert!(!status.success(), "{output}");
        assert!(
            output.contains(field) && output.contains(reported),
            "{output}"
        );
    }
}

/// Hosts and origins as pasted from a browser or another configuration, and a site as `sites show` prints it.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_is_accepted_in_commonly_pasted_forms() {
    let origin = origin().await;
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let site = json!({
        "hosts": ["https://WWW.People.test/", "www.people.test:443", "bücher.test"],
        "origins": origin.address().to_string(),
        "default_ttl": "10m",
        "rule": [{"path": "/static/", "ttl_override": "1h"}],
    });
    registry::put(control, "people", &site).await;
    serves(edge, "www.people").await;
    for host in ["www.people.test", "xn--bcher-kva.test"] {
        let response = edge.get_with("/film", &[("host", host)]).await.unwrap();
        assert_eq!(response.text(), "film", "{host}");
    }
    let sites = async |args: &[&str]| sites_command(control, args).await;
    let shown = sites(&["show", "people", "--json"]).await;
    sites(&["delete", "people"]).await;
    // An editor has saved it with a BOM and CRLF, under another file name.
    let file = cluster.root.join("people.txt");
    std::fs::write(&file, format!("\u{feff}{shown}\r\n")).unwrap();
    let applied = sites(&["apply", "-f", file.to_str().unwrap()]).await;
    assert!(applied.contains("1 of 1 sites changed"), "{applied}");
    let again = sites(&["show", "people", "--json"]).await;
    assert_eq!(again, shown);
    // A node configuration file, sent unchanged.
    let origins = origin.address();
    let file = format!(
        "\u{feff}[[site]]\r\nname = 'sent'\r\nhosts = 'sent.test'\r\norigins = '{origins}'\r\n"
    );
    let client = Client::new();
    let url = control.url("/v1/sites/sent");
    let toml = [("content-type", "application/toml")];
    let response = client.send(Method::PUT, &url, &toml, file.into()).await;
    let response = response.unwrap();
    assert_eq!(response.status, 201, "{}", response.text());
}
