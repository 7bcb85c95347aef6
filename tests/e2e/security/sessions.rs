//! The control room's static files and browser sessions: what a session cookie allows, when it expires, and
//! protection against cross-site requests.

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::Origin,
    nodes::{
        cluster::{Cluster, JSON, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::{Value, json};

use crate::{
    security::tokens::{call, create_token},
    started,
};

const SESSION: &str = "/v1/session";
const ROOM: (&str, &str) = ("x-cdn-room", "1");
const FOREIGN: (&str, &str) = ("origin", "http://evil.test");

/// Starts a cluster whose control plane requires a token for reads.
async fn closed() -> Cluster {
    let origin = Origin::start().await.unwrap();
    started(Plan::new(1, &origin.url()).control_setting("api", "public_read", false)).await
}

async fn send(
    control: &Node,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> Response {
    let url = control.url(path);
    let client = Client::new();
    let sent = client.send(method, &url, headers, body.into()).await;
    sent.unwrap()
}

async fn sign_in(control: &Node, token: &str, headers: &[(&str, &str)]) -> Response {
    let headers = [headers, &[JSON]].concat();
    let body = json!({"token": token}).to_string();
    send(control, Method::POST, SESSION, &headers, body).await
}

/// Returns the cookie as a browser would send it back.
fn cookie_of(response: &Response) -> String {
    let set = response.header("set-cookie").unwrap();
    set.split(';').next().unwrap().to_owned()
}

async fn with_cookie(control: &Node, path: &str, cookie: &str) -> Response {
    send(control, Method::GET, path, &[("cookie", cookie)], "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_control_room_is_served_with_a_strict_policy() {
    let cluster = closed().await;
    let control = cluster.control.as_ref().unwrap();
    let page = send(control, Method::GET, "/", &[], "").await;
    assert_eq!(page.status, 200);
    assert!(page.text().contains("<html"), "{}", page.text());
    for (name, part) in [
        ("content-type", "text/html"),
        ("content-security-policy", "default-src 'none'"),
        ("content-security-policy", "frame-ancestors 'none'"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cache-control", "no-cache"),
    ] {
        let value = page.header(name).unwrap_or_default();
        assert!(value.contains(part), "{name}: {value:?}");
    }
    let script = send(control, Method::GET, "/app.js", &[], "").await;
    assert_eq!(script.status, 200);
    assert_eq!(
        script.header("content-type"),
        Some("text/javascript; charset=utf-8")
    );
    let gzip = [("accept-encoding", "gzip")];
    let packed = send(control, Method::GET, "/app.js", &gzip, "").await;
    assert_eq!(packed.header("content-encoding"), Some("gzip"));
    assert!(packed.body.len() < script.body.len());
    let known = [("if-none-match", script.header("etag").unwrap())];
    let again = send(control, Method::GET, "/app.js", &known, "").await;
    assert_eq!((again.status, again.body.len()), (304, 0));
    for path in ["/none.js", "/../Cargo.toml", "/views", "/views/"] {
        let missing = send(control, Method::GET, path, &[], "").await;
        assert_eq!(missing.status, 404, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cookie_has_the_rights_of_its_token_until_that_is_revoked() {
    let cluster = closed().await;
    let control = cluster.control.as_ref().unwrap();
    // Until there is a token, this machine needs none, and others are refused.
    let here = send(control, Method::GET, SESSION, &[], "")
        .await
        .json()
        .unwrap();
    assert_eq!(
        (&here["name"], &here["role"]),
        (&json!("loopback"), &json!("admin"))
    );
    let elsewhere = [("x-forwarded-for", "192.0.2.1")];
    let refused = send(control, Method::GET, SESSION, &elsewhere, "").await;
    assert_eq!(refused.status, 403);
    assert!(
        refused.text().contains("tokens create"),
        "{}",
        refused.text()
    );
    assert_eq!(sign_in(control, "cdn_x", &elsewhere).await.status, 403);

    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let purge = ["--name", "cms", "--role", "purge", "--site", "site"];
    let purge = create_token(control, &purge, Some(&admin)).await;
    let nobody = send(control, Method::GET, SESSION, &[], "").await;
    assert_eq!(nobody.status, 401);
    let challenge = nobody.header("www-authenticate").unwrap();
    assert!(
        !challenge.contains("Basic"),
        "a browser would prompt for a password"
    );
    // The page gets the same error with status 200, so that the browser logs nothing to its console.
    let quiet = [("x-cdn-quiet", "1")];
    let reported = send(control, Method::GET, SESSION, &quiet, "").await;
    assert_eq!(
        (reported.status, reported.header("x-cdn-status")),
        (200, Some("401"))
    );
    assert_eq!(reported.text(), nobody.text());
    // A program that sends a token can rely on the status.
    let program = [quiet[0], ("authorization", "Bearer cdn_x")];
    let reported = send(control, Method::GET, SESSION, &program, "").await;
    assert_eq!(
        (reported.status, reported.header("x-cdn-status")),
        (401, None)
    );

    let signed_in = sign_in(control, &admin, &[]).await;
    assert_eq!(signed_in.status, 200, "{}", signed_in.text());
    let reported = signed_in.json().unwrap();
    assert_eq!(
        (&reported["name"], &reported["node"]),
        (&json!("ops"), &json!("control"))
    );
    let set = signed_in.header("set-cookie").unwrap();
    for part in [
        "cdn_session=",
        "; Path=/v1;",
        "; HttpOnly",
        "; SameSite=Strict",
    ] {
        assert!(set.contains(part), "{set}");
    }
    let secret = admin.rsplit('_').next().unwrap();
    assert!(!set.contains("Secure") && !set.contains(secret), "{set}");
    let proxied = [
        ("x-forwarded-for", "192.0.2.1"),
        ("x-forwarded-proto", "https"),
    ];
    let over_tls = sign_in(control, &admin, &proxied).await;
    assert!(over_tls.header("set-cookie").unwrap().ends_with("; Secure"));

    // The cookie has the rights of the token, and no others.
    let ops = cookie_of(&signed_in);
    let cms = cookie_of(&sign_in(control, &purge, &[]).await);
    for (cookie, path, status) in [
        (&ops, "/v1/tokens", 200),
        (&ops, "/v1/nodes", 200),
        (&cms, "/v1/tokens", 403),
        (&cms, SESSION, 200),
        (&"cdn_session=00".to_owned(), "/v1/nodes", 401),
    ] {
        let response = with_cookie(control, path, cookie).await;
        assert_eq!(response.status, status, "{path}: {}", response.text());
    }
    let reported = with_cookie(control, SESSION, &cms).await.json().unwrap();
    assert_eq!(
        (&reported["role"], &reported["sites"], &reported["reads"]),
        (&json!("purge"), &json!(["site"]), &json!(false))
    );

    // The session ends when the token is revoked, or on sign-out.
    let id = purge.split('_').nth(1).unwrap();
    let path = format!("/v1/tokens/{id}");
    let revoked = send(
        control,
        Method::DELETE,
        &path,
        &[("cookie", &ops), ROOM],
        "",
    )
    .await;
    assert_eq!(revoked.status, 200, "{}", revoked.text());
    let ended = with_cookie(control, SESSION, &cms).await;
    assert_eq!(ended.status, 401);
    assert!(ended.text().contains("sign in again"), "{}", ended.text());
    let out = send(
        control,
        Method::DELETE,
        SESSION,
        &[("cookie", &ops), ROOM],
        "",
    )
    .await;
    assert_eq!(out.status, 204);
    assert!(out.header("set-cookie").unwrap().contains("Max-Age=0"));
    assert_eq!(with_cookie(control, SESSION, &ops).await.status, 401);

    // Neither secret is in the log.
    let cookie = ops.split('=').nth(1).unwrap();
    let log = control.log();
    log.wait_for("signed in").await.unwrap();
    assert!(log.matching(secret).is_empty() && log.matching(cookie).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_can_change_nothing() {
    let cluster = closed().await;
    let control = cluster.control.as_ref().unwrap();
    let sites = json!({"sites": [{"name": "evil", "hosts": ["evil.test"], "origins": ["http://192.0.2.9"]}]});
    let sites = sites.to_string();
    // Requests that a form can send, with or without credentials that the browser adds.
    let form = ("content-type", "text/plain");
    let post = async |headers: &[(&str, &str)]| {
        let sent = send(control, Method::POST, "/v1/sites", headers, sites.clone());
        sent.await.status
    };
    assert_eq!(post(&[form, FOREIGN]).await, 403, "even without tokens");
    let rebound = [form, FOREIGN, ROOM, ("host", "evil.test:7900")];
    assert_eq!(post(&rebound).await, 403, "DNS rebinding");
    for path in [SESSION, "/v1/usage", "/v1/top"] {
        let read = send(control, Method::GET, path, &rebound[3..], "").await;
        assert_eq!(read.status, 403, "{path}");
    }

    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let cookie = cookie_of(&sign_in(control, &admin, &[]).await);
    let cookie = ("cookie", &*cookie);
    assert_eq!(post(&[form, FOREIGN, cookie]).await, 403);
    assert_eq!(
        post(&[form, cookie]).await,
        403,
        "also without an Origin header"
    );
    // A cross-site request with the `x-cdn-room` header requires a CORS preflight, which is refused.
    let ask = [
        FOREIGN,
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "x-cdn-room"),
    ];
    let reported = send(control, Method::OPTIONS, "/v1/sites", &ask, "").await;
    assert!(reported.status >= 400 && reported.header("access-control-allow-origin").is_none());
    for kind in ["text/plain", "application/x-www-form-urlencoded"] {
        let body = json!({"token": admin}).to_string();
        let headers = [FOREIGN, ("content-type", kind)];
        let signed_in = send(control, Method::POST, SESSION, &headers, body).await;
        assert_eq!(signed_in.status, 415, "a cross-site form cannot sign in");
    }
    let known = with_cookie(control, "/v1/sites", cookie.1).await.text();
    assert!(!known.contains("evil"), "{known}");
    // The control room itself can make changes.
    assert_eq!(post(&[JSON, cookie, ROOM]).await, 200);
    // API clients, which send the token themselves, can make changes too.
    let program = call(
        control,
        Method::DELETE,
        "/v1/sites/evil",
        Some(&admin),
        &Value::Null,
    );
    assert_eq!(program.await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_guessing_is_rate_limited_per_address() {
    let cluster = closed().await;
    let control = cluster.control.as_ref().unwrap();
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let mut slowed = None;
    for n in 0..40 {
        let response = sign_in(control, &format!("cdn_{n}"), &[]).await;
        match response.status {
            401 => assert!(
                response.text().contains("unknown token"),
                "{}",
                response.text()
            ),
            429 => slowed = Some(response),
            other => panic!("{other}: {}", response.text()),
        }
        if slowed.is_some() {
            break;
        }
    }
    let slowed = slowed.expect("guessing is rate limited");
    assert!(slowed.header("retry-after").is_some());
    let elsewhere = [("x-forwarded-for", "192.0.2.1")];
    assert_eq!(sign_in(control, &admin, &elsewhere).await.status, 200);
    eventually("the rate limit expires", async || {
        let response = sign_in(control, &admin, &[]).await;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn html_in_text_is_returned_as_plain_text() {
    let cluster = closed().await;
    let control = cluster.control.as_ref().unwrap();
    let html = "<script>alert('1')</script> \"&\"";
    let site = json!({
        "hosts": ["a.test"], "origins": ["http://192.0.2.9"],
        "takedown": [{"prefix": "/a", "reason": html, "by": "<b>"}],
    });
    let put = call(control, Method::PUT, "/v1/sites/a", None, &site).await;
    assert_eq!(put.status, 201, "{}", put.text());
    for (path, accepted, kind) in [
        ("/v1/sites/a", "application/json", "application/json"),
        ("/v1/sites/a", "application/toml", "application/toml"),
        ("/v1/sites/%3Cscript%3E", "text/html", "application/json"),
        ("/%3Cscript%3E", "text/html", "application/json"),
    ] {
        let response = send(control, Method::GET, path, &[("accept", accepted)], "").await;
        assert_eq!(response.header("content-type"), Some(kind), "{path}");
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
    }
    let shown = send(control, Method::GET, "/v1/sites/a", &[], "").await;
    assert_eq!(shown.json().unwrap()["takedown"][0]["reason"], html);
    let toml = [("accept", "application/toml")];
    let shown = send(control, Method::GET, "/v1/sites/a", &toml, "")
        .await
        .text();
    let read: toml::Table = shown.parse().unwrap();
    assert_eq!(read["takedown"][0]["reason"].as_str(), Some(html));
    // The returned site can be sent back unchanged.
    let kind = ("content-type", "application/toml");
    let same = send(control, Method::PUT, "/v1/sites/a", &[kind], shown).await;
    assert_eq!(same.json().unwrap()["changed"], false);
}
