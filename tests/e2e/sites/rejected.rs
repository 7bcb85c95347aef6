//! Changes to sites that the API rejects.

use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::JSON,
};
use http::Method;
use serde_json::{Value, json};
use wire::SiteChangeResponse;

use super::registry::{HOST, all_respond, cluster, put, site};
use crate::security::tokens::call;

/// Invalid changes are rejected with the right status and field, and change nothing on any node.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_change_changes_nothing() {
    let origin = Origin::start().await.unwrap();
    origin.route("/0", MockResponse::bytes("x").max_age(600));
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let known = put(control, "api", &site(&origin)).await;
    all_respond(&cluster, "/0", 200).await;
    let with = |field: &str, value: Value| {
        let mut site = site(&origin);
        site[field] = value;
        site
    };
    let edge_port = edge.http.port();
    let version = format!("\"{}\"", known.version);
    for (name, headers, site, status, field, words) in [
        (
            "b",
            &[][..],
            json!({"hosts": ["b.test"]}),
            422,
            "origins",
            "nothing to serve",
        ),
        (
            "b",
            &[],
            json!({"origins": []}),
            422,
            "hosts",
            "missing field",
        ),
        (
            "b",
            &[],
            with("origins", json!(["unix:/nonexistent/app.sock"])),
            422,
            "origins.socket",
            "only an edge's own file",
        ),
        (
            "b",
            &[],
            with("origins", json!(["/nonexistent/www"])),
            422,
            "origins.folder",
            "only an edge's own file",
        ),
        (
            "b",
            &[],
            with("hosts", json!(["a..b"])),
            422,
            "hosts",
            "two dots",
        ),
        (
            "b",
            &[],
            with("hosts", json!(["*."])),
            422,
            "hosts",
            "no domain after",
        ),
        (
            "b",
            &[],
            with("hosts", json!(["b.test/x"])),
            422,
            "hosts",
            "only the host",
        ),
        (
            "b",
            &[],
            with("hosts", json!(["b test"])),
            422,
            "hosts",
            "space",
        ),
        (
            "b",
            &[],
            site(&origin),
            422,
            "hosts",
            "also claimed by \"api\"",
        ),
        (
            "b",
            &[],
            with("origins", json!(["http://10.0.0.1"])),
            422,
            "origins",
            "private address",
        ),
        (
            "b",
            &[],
            with("origins", json!(["http://redis:6379"])),
            422,
            "origins",
            "local network",
        ),
        (
            "api",
            &[],
            with("origins", json!([format!("http://{HOST}:{edge_port}")])),
            422,
            "origins",
            "leads back to the edges",
        ),
        (
            "b",
            &[],
            with("ttl", json!("1h")),
            422,
            "ttl",
            "unknown field",
        ),
        (
            "b",
            &[],
            with("name", json!("c")),
            422,
            "name",
            "in the path",
        ),
        (
            "B",
            &[],
            with("hosts", json!(["b.test"])),
            422,
            "name",
            "1 to 64",
        ),
        (
            "api",
            &[("if-none-match", "*")],
            site(&origin),
            412,
            "",
            "is at version",
        ),
        (
            "api",
            &[("if-match", "\"7\"")],
            site(&origin),
            412,
            "",
            "is at version",
        ),
        // An error about a value of the wrong type names the field, too.
        (
            "b",
            &[],
            with("hosts", json!({"www": "b.test"})),
            422,
            "hosts",
            "expected a list of tables",
        ),
        (
            "b",
            &[],
            with("default_ttl", json!("5 parsecs")),
            422,
            "default_ttl",
            "not a duration",
        ),
        (
            "b",
            &[],
            with("shield", json!("planet")),
            422,
            "shield",
            "unknown variant",
        ),
        (
            "b",
            &[],
            with("takedown", json!([{"url": "/x", "by": "me"}])),
            422,
            "takedown[0].reason",
            "missing field",
        ),
        // An invalid port is rejected, not treated as 80.
        (
            "b",
            &[],
            with("origins", json!(["http://o.example.com:70000"])),
            422,
            "origins",
            "1 to 65535",
        ),
        ("b", &[("if-match", "*")], site(&origin), 404, "", "no site"),
        (
            "b",
            &[("if-match", "7")],
            site(&origin),
            400,
            "if-match",
            "ETag",
        ),
        (
            "site",
            &[],
            with("hosts", json!(["b.test"])),
            409,
            "",
            "configuration file of control",
        ),
        (
            "api",
            &[("x-forwarded-for", "192.0.2.1")],
            site(&origin),
            403,
            "",
            "only from the control plane's machine",
        ),
    ] {
        let response = control
            .send(Method::PUT, &format!("/v1/sites/{name}"), headers, &site)
            .await
            .unwrap();
        let reported = response.text();
        assert_eq!(response.status, status, "{name} {site}: {reported}");
        let response = response.json().unwrap();
        assert_eq!(
            response["field"].as_str().unwrap_or_default(),
            field,
            "{reported}"
        );
        assert!(
            response["error"].as_str().unwrap().contains(words),
            "{words}: {reported}"
        );
    }
    for (method, path, status) in [
        (Method::DELETE, "/v1/sites/site", 409),
        (Method::DELETE, "/v1/sites/none", 404),
        (Method::GET, "/v1/sites/none/history", 404),
        (Method::GET, "/v1/sites/api?version=7", 404),
        (Method::GET, "/v1/sites/api?versio=7", 400),
        (Method::PUT, "/v1/sites", 405),
    ] {
        let response = call(control, method.clone(), path, None, &json!(null)).await;
        assert_eq!(
            response.status,
            status,
            "{method} {path}: {}",
            response.text()
        );
    }
    let unknown = json!({"version": 7});
    let client = Client::new();
    let back = call(
        control,
        Method::POST,
        "/v1/sites/api/rollback",
        None,
        &unknown,
    )
    .await;
    assert_eq!(back.status, 404);
    let origins = json!(["http://192.0.2.1"]);
    let good = json!({"name": "good", "hosts": ["good.test"], "origins": origins});
    let mut bad = good.clone();
    bad["hosts"] = json!([true]);
    let several = json!({"sites": [good, bad]});
    let several = call(control, Method::POST, "/v1/sites", None, &several).await;
    assert_eq!(several.status, 422, "{}", several.text());
    assert_eq!(several.json().unwrap()["field"], "sites[1].hosts[0]");
    let url = control.url("/v1/sites/b");
    let text = [("content-type", "text/plain")];
    let text = client.send(Method::PUT, &url, &text, "x".into()).await;
    assert_eq!(text.unwrap().status, 415);
    let large = Bytes::from(vec![b' '; 7 << 20]);
    let large = client.send(Method::PUT, &url, &[JSON], large).await;
    // Errors that occur before any handler runs are JSON too.
    let large = large.unwrap();
    assert_eq!(large.status, 413);
    let nameless = call(control, Method::GET, "/v1/sites/%ff", None, &json!(null)).await;
    assert_eq!(nameless.status, 404);
    for response in [large, nameless] {
        assert!(response.json().unwrap()["error"].is_string());
    }
    // A check gives the same results, and changes nothing either.
    let path = "/v1/sites/api/check";
    let checked = call(
        control,
        Method::POST,
        path,
        None,
        &with("default_ttl", json!("2h")),
    )
    .await;
    let checked: SiteChangeResponse = serde_json::from_slice(&checked.body).unwrap();
    assert_eq!((checked.version, checked.changed), (known.version, true));
    assert_eq!(checked.diff[0].field, "default_ttl");
    let checked = call(control, Method::POST, path, None, &with("hosts", json!([]))).await;
    assert_eq!(
        (checked.status, checked.json().unwrap()["field"].clone()),
        (422, json!("hosts"))
    );

    let now = control.get_admin("/v1/sites/api").await.unwrap();
    assert_eq!(now.header("etag"), Some(&*version));
    let all = control
        .get_admin("/v1/sites")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(all["version"], known.set_version);
    let served = edge.metric("edge_sites_version", &[]).await.unwrap();
    assert!((served - known.set_version as f64).abs() < 0.5, "{served}");
    // Of many concurrent changes to the same version, one succeeds.
    let changing = (1..=8).map(|n| {
        let site = with("default_ttl", json!(format!("{n}m")));
        let version = version.clone();
        async move {
            let headers = [("if-match", version.as_str())];
            control
                .send(Method::PUT, "/v1/sites/api", &headers, &site)
                .await
                .unwrap()
                .status
        }
    });
    let mut statuses = Vec::new();
    for status in futures_util::future::join_all(changing).await {
        statuses.push(status);
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412, 412, 412, 412, 412, 412]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_with_too_many_values_is_rejected_on_every_route() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let tables = format!(r#"{{"sites": [{}{{}}]}}"#, r#"{"a":1},"#.repeat(200_000));
    let dotted = format!("a = [{}]", "{a.b.c.d = 1},".repeat(20_000));
    let list = format!("origins = 'o'\nhosts = '{}'", "a,".repeat(600_000));
    let site = json!({"name": "a", "hosts": "a.test", "origins": "o,".repeat(20_000)});
    let origins = json!({"sites": vec![site; 10]}).to_string();
    for (method, path, format, body) in [
        (Method::PUT, "sites/a", "json", &tables),
        (Method::PUT, "sites/a", "toml", &dotted),
        (Method::POST, "sites/a/check", "toml", &list),
        (Method::POST, "sites", "json", &tables),
        (Method::POST, "sites", "json", &origins),
        (Method::POST, "preview", "json", &tables),
        (Method::POST, "purges", "json", &tables),
        (Method::POST, "warm", "json", &tables),
    ] {
        let url = format!(
            "http://{}/v1/{path}",
            cluster.control.as_ref().unwrap().admin
        );
        let kind = format!("application/{format}");
        let response = Client::new()
            .send(
                method,
                &url,
                &[("content-type", &kind)],
                body.clone().into(),
            )
            .await
            .unwrap();
        assert_eq!(response.status, 413, "{path}: {}", response.text());
        assert!(response.text().contains("too many values"), "{path}");
    }
}
