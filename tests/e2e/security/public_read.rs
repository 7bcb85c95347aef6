//! API reads without a token.

use anyhow::ensure;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan},
        process::eventually,
    },
};
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use wire::{MAC_HEADER, NODE_HEADER};

use super::tokens::{call, command, create_token};
use crate::{sites::registry, started};

/// Part of every secret value in [`site`].
const SECRET: &str = "s3cr3t";

fn site(origin: &Origin, generation: u8) -> Value {
    let value = format!("{SECRET}-{generation}");
    let mut site = registry::site(origin);
    site["request_headers"] = json!({"X-Site": value});
    site["headers"] = json!({"X-Out": value});
    // The long value makes the journal store the rule as cut-off text.
    site["rule"] = json!([{"headers": {"A": value, "B": "b".repeat(2_000)}, "request_headers": {"X-Rule": value}}]);
    site["redirects"] = json!(format!("/moved https://other.test/?key={value}"));
    site["access"] = json!([
        {"action": "allow", "paths": ["/admin/"], "headers": {"X-Key": value}},
        {"action": "allow", "query": {"pass": value}},
        {"action": "allow", "query": [value]},
        {"action": "allow", "paths": [format!("/{value}/")]},
        {"action": "deny", "paths": ["/admin/"], "except": {"paths": [format!("/admin/{value}/")]}},
        {"action": "limit", "rate": "1000/s", "paths": ["/limited"], "query": {"key": format!("{SECRET}*")}},
        {"action": "deny", "headers": {"X-Denied": format!("{SECRET}*")}},
        {"action": "limit", "rate": "1000/s", "headers": {"X-Limited": format!("{SECRET}*")}},
    ]);
    site
}

async fn read(control: &Node, path: &str, headers: &[(&str, &str)]) -> String {
    let response = control
        .send(Method::GET, path, headers, &Value::Null)
        .await
        .unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response.text()
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_values_need_a_token_for_all_sites() {
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(0, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let first = registry::put(control, "api", &site(&origin, 1))
        .await
        .version;
    registry::put(control, "api", &site(&origin, 2)).await;
    let old = format!("/v1/sites/api?version={first}");
    let paths = [
        "/v1/sites",
        "/v1/sites?keys=1",
        "/v1/sites/api",
        &old,
        "/v1/changes",
        "/v1/changes?site=api",
    ];

    // Before the first token, this machine has all rights, but a page under another host name has none.
    assert!(read(control, "/v1/sites", &[]).await.contains(SECRET));
    let rebound = [("host", "other.test")];
    assert!(!read(control, "/v1/sites", &rebound).await.contains(SECRET));
    let backup = control
        .send(Method::GET, "/v1/backup", &rebound, &Value::Null)
        .await;
    assert_eq!(backup.unwrap().status, 403);

    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let bearer = async |arguments: &[&str]| {
        format!(
            "Bearer {}",
            create_token(control, arguments, Some(&admin)).await
        )
    };
    let reader = bearer(&["--name", "look", "--role", "read"]).await;
    let purger = bearer(&["--name", "cms", "--role", "purge", "--site", "site"]).await;
    for path in paths {
        let shown = read(control, path, &[("authorization", &reader)]).await;
        assert!(
            shown.contains(SECRET) || path.contains("keys"),
            "{path}: {shown}"
        );
        for header in [
            ("accept", "*/*"),
            ("accept", "application/toml"),
            ("authorization", &purger),
        ] {
            let shown = read(control, path, &[header]).await;
            assert!(
                shown.contains("{hidden}") && !shown.contains(SECRET),
                "{path}: {shown}"
            );
        }
    }
    for path in [
        "/v1/sites?brief=true",
        "/v1/sites/api/history",
        "/v1/origins",
        "/v1/doctor",
        "/metrics",
    ] {
        assert!(!read(control, path, &[]).await.contains(SECRET), "{path}");
    }

    // Neither an edge nor the registry gets the placeholders.
    let list = control.get_admin("/v1/sites").await.unwrap();
    assert_eq!(list.header(MAC_HEADER), None);
    let forged = [(NODE_HEADER, "edge-1"), (MAC_HEADER, "00")];
    let refused = control
        .send(Method::GET, "/v1/sites", &forged, &Value::Null)
        .await;
    assert_eq!(refused.unwrap().status, 403);
    let hidden = control
        .get_admin("/v1/sites/api")
        .await
        .unwrap()
        .json()
        .unwrap();
    let refused = call(control, Method::PUT, "/v1/sites/api", Some(&admin), &hidden).await;
    assert!(
        refused.status == 422 && refused.text().contains("admin token"),
        "{}",
        refused.text()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn live_changes_show_secret_values_only_with_a_token() {
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(0, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    registry::put(control, "api", &site(&origin, 1)).await;
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let bearer = format!("Bearer {admin}");
    for (generation, headers) in [(2, &[][..]), (3, &[("authorization", &*bearer)])] {
        let (_, mut stream) = Client::new()
            .begin_get(&control.url("/v1/live"), headers)
            .await
            .unwrap();
        let mut events = String::new();
        let mut read_until = async |text: &str, count: usize| {
            while events.matches(text).count() < count {
                let frame = stream.frame().await.unwrap().unwrap();
                events += &String::from_utf8_lossy(frame.data_ref().unwrap());
            }
        };
        // The second pulse shows that the subscription is active.
        read_until("event: pulse", 2).await;
        call(
            control,
            Method::PUT,
            "/v1/sites/api",
            Some(&admin),
            &site(&origin, generation),
        )
        .await;
        read_until("\"field\":\"rule\"", 2).await;
        assert_eq!(events.contains(SECRET), !headers.is_empty(), "{events}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_apply_header_values_but_hide_them_in_explain() {
    let origin = Origin::start().await.unwrap();
    origin.route("/admin/a", MockResponse::bytes("a"));
    origin.route(
        "/a",
        MockResponse::bytes("a")
            .max_age(600)
            .header("vary", "X-Site, X-Rule"),
    );
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    registry::put(control, "api", &site(&origin, 1)).await;
    create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let host = ("host", registry::HOST);
    let key = format!("{SECRET}-1");
    eventually("the key opens the path", async || {
        ensure!(
            edge.get_with("/admin/a", &[host, ("x-key", &key)])
                .await?
                .status
                == 200
        );
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.get_with("/a", &[host]).await.unwrap().status, 200);

    for header in ["", "&header=X-Denied:s3cr3t", "&header=X-Limited:s3cr3t"] {
        let query = format!("explain?url=http://{}/a{header}", registry::HOST);
        let explained = edge.get_admin(&format!("/{query}")).await.unwrap().text();
        assert!(
            explained.contains(r#"["x-site","{hidden}"]"#),
            "{explained}"
        );
        let combined = read(control, &format!("/v1/{query}"), &[]).await;
        assert!(
            !explained.contains(SECRET) && !combined.contains(SECRET),
            "{explained} {combined}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_quotes_redirects_and_access_rules_only_with_a_token() {
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    registry::put(control, "api", &site(&origin, 1)).await;
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let bearer = format!("Bearer {admin}");
    let explain = |path: &str| format!("/v1/explain?url=http://{}{path}", registry::HOST);
    eventually("an administrator sees the target", async || {
        let headers = [("authorization", &*bearer)];
        let target = explain("/moved");
        let shown = control.send(Method::GET, &target, &headers, &Value::Null);
        ensure!(shown.await?.text().contains(SECRET));
        Ok(())
    })
    .await
    .unwrap();

    for path in ["/moved", "/admin/a", "/limited?key=s3cr3t"] {
        let shown: Value = serde_json::from_str(&read(control, &explain(path), &[]).await).unwrap();
        let edges = shown["edges"].to_string();
        assert!(
            edges.contains("{hidden}") && !edges.contains(SECRET),
            "{edges}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_the_session_report_a_public_api() {
    for public_read in [true, false] {
        let origin = Origin::start().await.unwrap();
        let plan = Plan::new(0, &origin.url()).control_setting("api", "public_read", public_read);
        let mut cluster = plan.prepare().await.unwrap();
        let control = cluster.control();
        let port = control.url("").rsplit(':').next().unwrap().to_owned();
        control
            .configure("listen", "http", format!("0.0.0.0:{port}"))
            .unwrap();
        control.start().await.unwrap();
        let (_, report) = command(control, &["doctor", "--json"], None).await;
        assert_eq!(
            report.contains("public_read = false"),
            public_read,
            "{report}"
        );
        let session = control
            .get_admin("/v1/session")
            .await
            .unwrap()
            .json()
            .unwrap();
        assert_eq!(session["public_read"], public_read);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_on_this_machine_finds_the_edges_of_a_private_api() {
    let origin = Origin::start().await.unwrap();
    let cluster =
        started(Plan::new(1, &origin.url()).control_setting("api", "public_read", false)).await;
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(1).await.unwrap();
    create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let admin = cluster.edges[0].admin;
    assert_eq!(
        read(control, "/v1/targets", &[]).await,
        format!(r#"[{{"labels":{{"instance":"edge-1"}},"targets":["{admin}"]}}]"#)
    );
    assert!(
        read(control, "/v1/targets/edge-1", &[])
            .await
            .contains("edge_build_info")
    );
    let elsewhere = [("x-forwarded-for", "192.0.2.1")];
    for path in ["/v1/targets", "/v1/targets/edge-1"] {
        let refused = control
            .send(Method::GET, path, &elsewhere, &Value::Null)
            .await;
        assert_eq!(refused.unwrap().status, 401);
    }
}
