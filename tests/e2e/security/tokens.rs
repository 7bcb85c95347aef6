//! API tokens over HTTP and from the command line: their life cycle, and which changes each role may make.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{JSON, Node, Plan},
        process::{eventually, run},
    },
};
use http::Method;
use serde_json::{Value, json};

use crate::{SECOND, expire, started};

/// Sends a request to a control plane, with an optional token.
pub(crate) async fn call(
    control: &Node,
    method: Method,
    path: &str,
    token: Option<&str>,
    body: &Value,
) -> Response {
    let bearer = token.map(|token| format!("Bearer {token}"));
    let headers = bearer.as_deref().map(|bearer| ("authorization", bearer));
    let headers: Vec<_> = headers.into_iter().collect();
    control.send(method, path, &headers, body).await.unwrap()
}

async fn get(control: &Node, path: &str, token: Option<&str>) -> Response {
    call(control, Method::GET, path, token, &Value::Null).await
}

/// Runs an operator command and returns its exit code and output.
pub(crate) async fn command(
    control: &Node,
    arguments: &[&str],
    token: Option<&str>,
) -> (i32, String) {
    let api = control.url("");
    let mut env = vec![("CONTROL_PLANE_API", api.as_str())];
    env.extend(token.map(|token| ("CONTROL_PLANE_TOKEN", token)));
    let (status, output) = run(&control.binary, arguments, &env).await.unwrap();
    (status.code().unwrap_or(-1), output)
}

/// Returns the one line of the output that is a token.
fn token_in(output: &str) -> String {
    let tokens: Vec<_> = output.lines().filter(|l| l.starts_with("cdn_")).collect();
    let [token] = tokens[..] else {
        panic!("no token, or several: {output}");
    };
    token.to_owned()
}

/// Creates a token from the command line.
pub(crate) async fn create_token(
    control: &Node,
    arguments: &[&str],
    token: Option<&str>,
) -> String {
    let arguments = [&["tokens", "create"][..], arguments].concat();
    let (code, output) = command(control, &arguments, token).await;
    assert_eq!(code, 0, "{output}");
    token_in(&output)
}

fn id(token: &str) -> &str {
    token.split('_').nth(1).unwrap()
}

fn error_field(response: &Response) -> String {
    let response = response.json().unwrap();
    response["field"].as_str().unwrap_or_default().to_owned()
}

/// Returns the number of warm jobs. A rejected request must not add one.
async fn jobs(control: &Node, token: Option<&str>) -> usize {
    let response = get(control, "/v1/warm", token).await;
    response.json().unwrap()["jobs"].as_array().unwrap().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn once_a_token_exists_every_change_needs_a_token_with_the_right_role() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control.as_ref().unwrap();
    let job = json!({"site": "site", "urls": ["/a"], "nodes": ["edge-1"]});
    let warm =
        async |token: Option<&str>| call(control, Method::POST, "/v1/warm", token, &job).await;
    control.wait_for_edges(1).await.unwrap();

    // Before the first token, requests from this machine need none, unless they are forwarded for another client.
    assert_eq!(warm(None).await.status, 202);
    let forwarded = [JSON, ("x-forwarded-for", "192.0.2.1")];
    for path in ["/v1/warm", "/v1/tokens"] {
        let body = Bytes::from(job.to_string());
        let url = control.url(path);
        let client = Client::new();
        let sent = client.send(Method::POST, &url, &forwarded, body).await;
        let refused = sent.unwrap();
        assert_eq!(refused.status, 403, "{path}");
        assert!(refused.text().contains("until a token exists"));
    }
    let list = get(control, "/v1/tokens", None).await.json().unwrap();
    assert_eq!(list, json!({"tokens": []}));
    for (body, status, named) in [
        (json!({"name": "a", "role": "read"}), 409, "role"),
        (json!({"name": "a b", "role": "admin"}), 400, "name"),
        (
            json!({"name": "a", "role": "purge", "sites": ["nil"]}),
            400,
            "sites",
        ),
        (json!({"name": "a", "role": "root"}), 422, "role"),
        (
            json!({"name": "a", "role": "admin", "expires": "0s"}),
            400,
            "expires",
        ),
        (
            json!({"name": "a", "role": "admin", "expires": "1d"}),
            409,
            "role",
        ),
    ] {
        let refused = call(control, Method::POST, "/v1/tokens", None, &body).await;
        assert_eq!(refused.status, status, "{body}: {}", refused.text());
        assert_eq!(error_field(&refused), named, "{body}: {}", refused.text());
    }

    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let (code, output) = command(control, &["tokens", "list"], None).await;
    assert!(
        code == 1 && output.contains("a token is needed"),
        "{output}"
    );
    let some = Some(&*admin);
    let purge = ["--name", "cms", "--role", "purge", "--site", "site"];
    let purge = create_token(control, &purge, some).await;
    let read = create_token(control, &["--name", "look", "--role", "read"], some).await;
    let (code, table) = command(control, &["tokens", "list"], some).await;
    assert_eq!(code, 0, "{table}");
    for words in [
        "ops", "admin", "cms", "purge", "site", "look", "read", "loopback",
    ] {
        assert!(table.contains(words), "{words}: {table}");
    }
    for token in [&admin, &purge, &read] {
        let secret = token.rsplit('_').next().unwrap();
        assert!(!table.contains(secret));
    }

    // Now requests from this machine need a token too.
    let before = jobs(control, None).await;
    let refused = warm(None).await;
    assert_eq!(refused.status, 401, "{}", refused.text());
    assert_eq!(
        refused.header("www-authenticate"),
        Some(r#"Bearer realm="control-plane""#)
    );
    assert_eq!(error_field(&refused), "authorization");
    let unknown = admin.replace(id(&admin), "000000000000");
    let half = &admin[..admin.len() - 1];
    for wrong in [&*unknown, half, "", "x"] {
        let refused = warm(Some(wrong)).await;
        assert_eq!(refused.status, 401, "{wrong}");
        let challenge = refused.header("www-authenticate").unwrap();
        assert!(challenge.contains("invalid_token"), "{challenge}");
    }
    for (token, name) in [(&purge, "cms"), (&read, "look")] {
        let refused = warm(Some(token)).await;
        assert_eq!(
            (refused.status, error_field(&refused)),
            (403, "role".into())
        );
        assert!(refused.text().contains(name), "{}", refused.text());
        let tokens = get(control, "/v1/tokens", Some(token)).await;
        assert_eq!(tokens.status, 403);
        let path = format!("/v1/tokens/{}", id(&admin));
        let revoke = call(control, Method::DELETE, &path, Some(token), &Value::Null);
        assert_eq!(revoke.await.status, 403);
    }
    assert_eq!(jobs(control, None).await, before, "nothing was changed");

    // A purge needs a token that may purge this site, whichever API it comes through.
    let request_body = json!({"site": "site", "urls": ["/a"]});
    let purging = async |token: Option<&str>, request_body: &Value| {
        call(control, Method::POST, "/v1/purges", token, request_body).await
    };
    let purged = purging(Some(&purge), &request_body).await;
    assert_eq!(purged.status, 200, "{}", purged.text());
    let purged = purged.json().unwrap();
    assert_eq!(purged["by"], "cms");
    let receipt = format!("/v1/purges/{}", purged["seq"]);
    assert_eq!(get(control, &receipt, Some(&purge)).await.status, 200);
    assert_eq!(purging(some, &request_body).await.status, 200);
    for (token, status) in [(None, 401), (Some(&*read), 403), (Some("x"), 401)] {
        assert_eq!(purging(token, &request_body).await.status, status);
    }
    let other = purging(Some(&purge), &json!({"site": "other", "all": true})).await;
    assert_eq!((other.status, error_field(&other)), (403, "site".into()));
    let fastly = ["/service/site/purge/t", "/service/site/purge_all"];
    for path in fastly {
        let url = control.url(path);
        for (token, status) in [(&*purge, 200), (&*read, 403), ("x", 401)] {
            let headers = [("fastly-key", token)];
            let client = Client::new();
            let sent = client
                .send(Method::POST, &url, &headers, Bytes::new())
                .await;
            assert_eq!(sent.unwrap().status, status, "{path}");
        }
    }
    let elsewhere = "/service/other/purge_all";
    let refused = call(control, Method::POST, elsewhere, Some(&purge), &Value::Null).await;
    assert_eq!(refused.status, 403);
    let method = Method::from_bytes(b"PURGE").unwrap();
    for (token, status) in [(None, 401), (Some(&*read), 403), (Some(&*purge), 200)] {
        let bearer = token.map(|token| format!("Bearer {token}"));
        let headers: Vec<_> = [("host", "site.test")]
            .into_iter()
            .chain(bearer.as_deref().map(|bearer| ("authorization", bearer)))
            .collect();
        let url = control.url("/a");
        let client = Client::new();
        let sent = client.send(method.clone(), &url, &headers, Bytes::new());
        assert_eq!(sent.await.unwrap().status, status);
    }
    assert_eq!(warm(some).await.status, 202);
    assert_eq!(jobs(control, None).await, before + 1);
    // The token is also accepted in the forms that Fastly clients and browsers use.
    let url = control.url("/v1/tokens");
    let basic = "Basic ".to_owned() + &base64(&format!("any:{admin}"));
    for headers in [[("fastly-key", &*admin)], [("authorization", &*basic)]] {
        let response = Client::new().get_with(&url, &headers).await.unwrap();
        assert_eq!(response.status, 200, "{headers:?}");
    }
    let log = eventually("the log names who has changed what", async || {
        let log = control.log().matching("change requested");
        let mut accepted = log.iter().filter(|line| line.contains("status=202"));
        ensure!(accepted.any(|line| line.contains("ops")), "{log:?}");
        Ok(log)
    });
    let log = log.await.unwrap();
    assert!(log.iter().all(|line| !line.contains("cdn_")));
}

fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut encoded = String::new();
    for three in text.as_bytes().chunks(3) {
        let bits = (0..3).fold(0, |bits, n| {
            bits << 8 | u32::from(three.get(n).copied().unwrap_or(0))
        });
        for n in 0..4 {
            let digit = DIGITS[(bits >> (18 - 6 * n)) as usize & 63];
            encoded.push(if n <= three.len() { digit.into() } else { '=' });
        }
    }
    encoded
}

/// Checks whether any file below `dir` contains `text`.
fn any_file_contains(dir: &Path, text: &str) -> Result<bool> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let found = if path.is_dir() {
            any_file_contains(&path, text)?
        } else if path.is_file() {
            let bytes = fs::read(&path)?;
            bytes.windows(text.len()).any(|w| w == text.as_bytes())
        } else {
            // The socket for handing over to a new process.
            false
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_rotated_expire_are_revoked_and_survive_a_restart() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(1, &origin.url()).clock(origin.clock())).await;
    let control = cluster.control();
    let first = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let file = control.data_dir.with_extension("token");
    fs::write(&file, format!("{first}\n")).unwrap();
    let file = file.to_string_lossy().into_owned();
    let with_file = ["--token-file", &file];

    let status =
        async |control: &Node, token: &str| get(control, "/v1/tokens", Some(token)).await.status;
    let rotate = ["tokens", "rotate", id(&first)];
    let (code, output) = command(control, &[&rotate[..], &with_file].concat(), None).await;
    assert_eq!(code, 0, "{output}");
    let second = token_in(&output);
    assert_eq!(
        status(control, &first).await,
        200,
        "valid during the grace period"
    );
    assert_eq!(status(control, &second).await, 200);
    let at_once = [&rotate[..], &["--grace", "0s"]].concat();
    let (code, output) = command(control, &at_once, Some(&second)).await;
    assert_eq!(code, 0, "{output}");
    let third = token_in(&output);
    for (token, expected) in [(&first, 401), (&second, 401), (&third, 200)] {
        assert_eq!(status(control, token).await, expected);
    }
    let (code, output) = command(control, &rotate, Some(&second)).await;
    assert!(code == 1 && output.contains("unknown token"), "{output}");
    let too_long = [&rotate[..], &["--grace", "8d"]].concat();
    let (code, output) = command(control, &too_long, Some(&third)).await;
    assert!(
        code == 1 && output.contains("grace: at most 7d"),
        "{output}"
    );

    let short = ["--name", "short", "--role", "admin", "--expires", "2m"];
    let short = create_token(control, &short, Some(&third)).await;
    assert_eq!(status(control, &short).await, 200);
    expire(&cluster).await;
    let control = cluster.control();
    let expired = get(control, "/v1/tokens", Some(&short)).await;
    assert_eq!(expired.status, 401);
    assert!(expired.text().contains("expired"), "{}", expired.text());

    let read = create_token(control, &["--name", "look", "--role", "read"], Some(&third)).await;
    let log = control.log();
    control.kill9().await.unwrap();
    for token in [&first, &second, &third, &short, &read] {
        let secret = token.rsplit('_').next().unwrap();
        assert!(!any_file_contains(&control.data_dir, secret).unwrap());
        assert!(log.matching(secret).is_empty());
    }
    control.start().await.unwrap();
    assert_eq!(status(control, &third).await, 200);
    assert_eq!(status(control, &first).await, 401);
    assert_eq!(get(control, "/v1/tokens", None).await.status, 401);

    let revoke = |token: &str| {
        let id = id(token).to_owned();
        async move |control: &Node, by: &str| {
            command(control, &["tokens", "revoke", &id], Some(by)).await
        }
    };
    let (code, output) = revoke(&third)(control, &third).await;
    assert!(code == 1 && output.contains("last admin token"), "{output}");
    let (code, output) = revoke(&read)(control, &third).await;
    assert!(code == 0 && output.contains("look"), "{output}");
    assert_eq!(get(control, "/v1/nodes", Some(&read)).await.status, 401);
    let (code, output) = revoke(&read)(control, &third).await;
    assert!(code == 1 && output.contains("no such token"), "{output}");
    assert_eq!(revoke(&short)(control, &third).await.0, 0);
    // Once the last token is revoked, local requests need none again.
    assert_eq!(revoke(&third)(control, &third).await.0, 0);
    assert_eq!(get(control, "/v1/tokens", None).await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_keep_working_without_a_token_when_reads_require_one() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(2, &origin.url()).control_setting("api", "public_read", false);
    let mut cluster = started(plan).await;
    // The edges get their sites from the control plane.
    cluster.settled().await.unwrap();
    for edge in &cluster.edges {
        let response = eventually("the edge has its site", async || {
            let response = edge.get("/a").await?;
            ensure!(response.status == 200, "{}", response.status);
            Ok(response)
        });
        assert_eq!(response.await.unwrap().text(), "a");
    }
    let control = cluster.control();
    // Before the first token, requests from this machine need none.
    assert_eq!(get(control, "/v1/sites", None).await.status, 200);
    let elsewhere = [("forwarded", "for=192.0.2.1")];
    let refused = Client::new()
        .get_with(&control.url("/v1/sites"), &elsewhere)
        .await
        .unwrap();
    assert_eq!(refused.status, 403);

    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let read = ["--name", "look", "--role", "read"];
    let read = create_token(control, &read, Some(&admin)).await;
    let purge = ["--name", "cms", "--role", "purge", "--site", "site"];
    let purge = create_token(control, &purge, Some(&admin)).await;
    for path in [
        "/v1/nodes",
        "/v1/sites",
        "/v1/sites/site",
        "/v1/warm",
        "/v1/peers?node=edge-1",
        "/v1/edges?client=192.0.2.1",
    ] {
        let nobody = get(control, path, None).await;
        assert_eq!(nobody.status, 401, "{path}");
        assert_eq!(get(control, path, Some(&read)).await.status, 200, "{path}");
        assert_eq!(get(control, path, Some(&admin)).await.status, 200, "{path}");
        assert_eq!(get(control, path, Some(&purge)).await.status, 403, "{path}");
        let challenges = nobody.headers.get_all("www-authenticate").iter().count();
        assert_eq!(challenges, 1, "{path}");
    }
    // The control room page contains no data; it loads its data with a token.
    for path in ["/", "/metrics", "/livez", "/readyz"] {
        assert_eq!(get(control, path, None).await.status, 200, "{path}");
        assert_eq!(get(control, path, Some("x")).await.status, 200, "{path}");
    }
    let (code, output) = command(control, &["nodes"], Some(&read)).await;
    assert!(code == 0 && output.contains("edge-2"), "{output}");

    // Site changes still reach the edges.
    control
        .configure("limits", "drain", "1s")
        .context("configuration")
        .unwrap();
    let mut config = control.read_config().unwrap();
    config["site"][0]["hosts"] = vec!["site.test", "new.test"].into();
    control.write_config(&config).unwrap();
    control.terminate().await.unwrap();
    control.start().await.unwrap();
    for edge in &cluster.edges {
        eventually("the edge serves the new host", async || {
            let response = edge.get_with("/a", &[("host", "new.test")]).await?;
            ensure!(response.status == 200, "{}", response.status);
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_admin_token_is_reset_in_the_data_directory() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(1, &origin.url())).await;
    let control = cluster.control();
    let lost = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let config = control.config.to_string_lossy().into_owned();
    let reset = ["tokens", "reset", "--config", &config];
    let good = async |control: &Node, token: &str| {
        get(control, "/v1/tokens", Some(token)).await.status == 200
    };

    // Reset while the control plane is running.
    let (code, output) = command(control, &reset, None).await;
    assert!(code == 0 && output.contains("has applied it"), "{output}");
    let first = token_in(&output);
    assert!(good(control, &first).await && good(control, &lost).await);

    // Reset while the control plane is stopped: it applies the reset at startup, before it serves any request.
    control.terminate().await.unwrap();
    let alone = [&reset[..], &["--revoke-others", "--name", "new"]].concat();
    let (code, output) = command(control, &alone, None).await;
    assert!(
        code == 0 && output.contains("at the next start"),
        "{output}"
    );
    let second = token_in(&output);
    control.start().await.unwrap();
    assert!(good(control, &second).await);
    assert!(!good(control, &first).await && !good(control, &lost).await);
    let list = get(control, "/v1/tokens", Some(&second)).await;
    let list = list.json().unwrap();
    assert_eq!(list["tokens"].as_array().unwrap().len(), 1);
    assert_eq!(list["tokens"][0]["name"], "new");

    // A damaged reset file grants no access, and harms nothing.
    fs::write(control.data_dir.join("tokens.reset"), "{\"token\": ").unwrap();
    eventually("the damaged file is renamed", async || {
        ensure!(control.data_dir.join("tokens.reset.damaged").exists());
        Ok(())
    })
    .await
    .unwrap();
    // Real time: the damaged file must not take effect later either.
    tokio::time::sleep(SECOND).await;
    assert!(good(control, &second).await);
    let elsewhere = ["tokens", "reset", "--data-dir", "nowhere", "--name", "x"];
    let (code, output) = command(control, &elsewhere, None).await;
    assert!(
        code == 1 && output.contains("node.data_dir: nowhere"),
        "{output}"
    );
}
