//! The OpenAPI document is accurate: real responses match their schemas, and every documented operation is
//! exercised.

use std::collections::BTreeSet;

use anyhow::ensure;
use certificate::authority::Authority;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Node, Plan},
        process::{eventually, free_port},
    },
    schema,
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};

use crate::security::tokens::{call, create_token};

/// A client that checks requests and responses against the OpenAPI document.
struct SchemaClient<'a> {
    control: &'a Node,
    document: Value,
    token: String,
    /// Operations that have returned a successful response.
    seen: BTreeSet<String>,
}

impl SchemaClient<'_> {
    /// Requests `path`, which is `template` in the document, and returns the response body.
    async fn request(
        &mut self,
        method: Method,
        template: &str,
        path: &str,
        body: Value,
        expected: u16,
    ) -> Value {
        let token = self.token.clone();
        self.request_as(Some(&token), method, template, path, body, expected)
            .await
    }

    async fn request_as(
        &mut self,
        token: Option<&str>,
        method: Method,
        template: &str,
        path: &str,
        body: Value,
        expected: u16,
    ) -> Value {
        let what = format!("{method} {path}");
        let name = method.as_str().to_ascii_lowercase();
        let operation = &self.document["paths"][template][&name];
        let id = operation["operationId"]
            .as_str()
            .expect("the operation is documented");
        if let (Some(schema), 200..300) = (
            operation.pointer("/requestBody/content/application~1json/schema"),
            expected,
        ) {
            let is_needed = operation["requestBody"]["required"] == true;
            let fits = if body.is_null() && !is_needed {
                Ok(())
            } else {
                schema::check(&self.document, schema, &body)
            };
            fits.unwrap_or_else(|error| panic!("{what}: the request: {error:#}"));
        }
        let response = call(self.control, method, path, token, &body).await;
        assert_eq!(response.status, expected, "{what}: {}", response.text());
        let mut described = &operation["responses"][expected.to_string()];
        if let Some(pointer) = described["$ref"].as_str() {
            described = self
                .document
                .pointer(&pointer[1..])
                .expect("the reference resolves");
        }
        assert!(!described.is_null(), "{what}: {expected} is not described");
        let kind = response
            .header("content-type")
            .unwrap_or_default()
            .to_owned();
        let kind = kind.split(';').next().unwrap_or_default();
        let content = &described["content"][kind];
        assert!(
            !content.is_null(),
            "{what}: {expected} is not {kind:?}: {described}"
        );
        let value = match kind {
            "application/json" => response.json().unwrap(),
            _ => Value::String(response.text()),
        };
        let fits = schema::check(&self.document, &content["schema"], &value);
        fits.unwrap_or_else(|error| panic!("{what}: {error:#}"));
        let headers = described["headers"].as_object();
        for field in headers.into_iter().flat_map(|headers| headers.keys()) {
            assert!(response.header(field).is_some(), "{what}: no {field}");
        }
        if expected < 300 {
            self.seen.insert(id.to_owned());
        }
        value
    }

    async fn get(&mut self, template: &str, path: &str) -> Value {
        self.request(Method::GET, template, path, Value::Null, 200)
            .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_the_openapi_document() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(600));
    let plan = Plan::new(2, &origin.url())
        .control_setting("dns", "zone", "cdn.test")
        .control_setting("dns", "name_servers", vec!["ns.test"])
        .control_setting("dns", "resolver", format!("127.0.0.1:{}", free_port()));
    let mut cluster = plan.prepare().await.unwrap();
    cluster.edges[0]
        .configure("listen", "dns", format!("127.0.0.1:{}", free_port()))
        .unwrap();
    cluster.accept_connectors(1).unwrap();
    cluster.start().await.unwrap();
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    control.wait_for_edges(2).await.unwrap();
    let response = control.get_admin("/v1/openapi.json").await.unwrap();
    let document = response.json().unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let mut client = SchemaClient {
        control,
        document,
        token,
        seen: BTreeSet::new(),
    };

    check_health_and_session(&mut client).await;
    check_listings(&mut client).await;
    check_warm_jobs(&mut client).await;
    check_sites(&mut client).await;
    check_certificates(&mut client).await;
    check_node_only_operations(&mut client).await;
    check_usage(&mut client).await;
    check_purges(&mut client).await;
    check_diagnostics(&mut client).await;
    check_dns(&mut client).await;
    check_drain(&mut client).await;
    check_invitations(&mut client).await;
    check_tunnels(&mut client).await;
    check_tokens(&mut client).await;
    check_recovery(&mut client).await;
    // This comes last, because it leaves a rotation running, during which no secret can be imported.
    check_trust(&mut client).await;

    let paths = client.document["paths"].as_object().unwrap();
    let described = paths
        .values()
        .flat_map(|path| path.as_object().unwrap().values());
    let described: BTreeSet<_> = described
        .map(|operation| operation["operationId"].as_str().unwrap().to_owned())
        .collect();
    let unseen: Vec<_> = described.difference(&client.seen).collect();
    assert!(
        unseen.is_empty(),
        "no successful response was checked for {unseen:?}"
    );
}

async fn check_dns(client: &mut SchemaClient<'_>) {
    let has_table = async || {
        anyhow::ensure!(client.get("/v1/dns", "/v1/dns").await["steering"].is_object());
        Ok(())
    };
    eventually("the name server is ready", has_table)
        .await
        .unwrap();
    client
        .get("/v1/dns/explain", "/v1/dns/explain?client=8.8.8.8")
        .await;
}

async fn check_health_and_session(client: &mut SchemaClient<'_>) {
    for path in ["/", "/metrics", "/livez", "/readyz", "/v1/openapi.json"] {
        client.get(path, path).await;
    }
    let session = "/v1/session";
    client.get(session, session).await;
    let token = json!({"token": client.token});
    client
        .request(Method::POST, session, session, token, 200)
        .await;
    let wrong = json!({"token": "x"});
    let odd = json!({"user": "x"});
    for (body, status) in [(wrong, 401), (odd, 422)] {
        client
            .request(Method::POST, session, session, body, status)
            .await;
    }
    // The sign-out response has no body to check. The sign-in tests cover it.
    client.seen.insert("signOut".to_owned());
}

async fn check_listings(client: &mut SchemaClient<'_>) {
    client.get("/v1/nodes", "/v1/nodes").await;
    client.get("/v1/peers", "/v1/peers?node=edge-1").await;
    client
        .get("/v1/edges", "/v1/edges?client=193.0.6.139")
        .await;
    client.get("/v1/sites", "/v1/sites").await;
    client.get("/v1/sites/{name}", "/v1/sites/site").await;
    for (template, path, status) in [
        ("/v1/peers", "/v1/peers?node=nobody", 404),
        ("/v1/peers", "/v1/peers?node=A B", 400),
        ("/v1/edges", "/v1/edges?client=here", 400),
        ("/v1/edges", "/v1/edges?client=192.0.2.1&limit=0", 400),
        ("/v1/sites/{name}", "/v1/sites/none", 404),
        ("/v1/warm/{id}", "/v1/warm/none", 404),
    ] {
        let path = path.replace(' ', "%20");
        let reported = client.request(Method::GET, template, &path, Value::Null, status);
        assert!(reported.await["error"].is_string());
    }
}

async fn check_warm_jobs(client: &mut SchemaClient<'_>) {
    let control = client.control;
    // A warm job with one URL that exists and one that does not.
    let job = json!({"site": "site", "urls": ["/a", "/none"], "nodes": ["edge-1"]});
    let taken = client
        .request(Method::POST, "/v1/warm", "/v1/warm", job, 202)
        .await;
    let path = format!("/v1/warm/{}", taken["id"].as_str().unwrap());
    eventually("the job is done", async || {
        let job = control.get_admin(&path).await?.json()?;
        ensure!(job["state"] == "done", "{job}");
        Ok(())
    })
    .await
    .unwrap();
    let done = client.get("/v1/warm/{id}", &path).await;
    assert_eq!(done["nodes"][0]["failed"], 1, "{done}");
    client.get("/v1/warm", "/v1/warm").await;
    client
        .request(Method::DELETE, "/v1/warm/{id}", &path, Value::Null, 200)
        .await;
    for (body, status) in [
        (json!({"site": "none"}), 400),
        (json!({"site": "site", "url": []}), 422),
    ] {
        client
            .request(Method::POST, "/v1/warm", "/v1/warm", body, status)
            .await;
    }
}

async fn check_sites(client: &mut SchemaClient<'_>) {
    let one = "/v1/sites/{name}";
    let path = "/v1/sites/shop";
    let shop = |ttl: &str| json!({"hosts": ["shop.test"], "origins": ["http://192.0.2.9"], "default_ttl": ttl});
    let first = client
        .request(Method::PUT, one, path, shop("1s"), 201)
        .await;
    client
        .request(Method::PUT, one, path, shop("2s"), 200)
        .await;
    let check = "/v1/sites/{name}/check";
    let checked = "/v1/sites/shop/check";
    let reported = client
        .request(Method::POST, check, checked, shop("3s"), 200)
        .await;
    assert_eq!(reported["changed"], true, "{reported}");
    let adopt = "/v1/sites/{name}/adopt";
    client
        .request(
            Method::POST,
            adopt,
            "/v1/sites/shop/adopt",
            Value::Null,
            200,
        )
        .await;
    let rollback = "/v1/sites/{name}/rollback";
    let back = "/v1/sites/shop/rollback";
    let to = json!({"version": first["version"]});
    client.request(Method::POST, rollback, back, to, 200).await;
    client
        .request(Method::POST, rollback, back, json!({"version": 1}), 404)
        .await;
    client
        .get(one, &format!("{path}?version={}", first["version"]))
        .await;
    let history = client
        .get("/v1/sites/{name}/history", "/v1/sites/shop/history")
        .await;
    assert_eq!(
        history["versions"].as_array().unwrap().len(),
        3,
        "{history}"
    );
    assert_eq!(history["versions"][0]["by"], "ops");
    client
        .request(Method::PUT, one, path, json!({"hosts": []}), 422)
        .await;
    let several = json!({"sites": [{"name": "shop", "hosts": ["shop.test"], "origins": ["http://192.0.2.8"]}],
        "versions": {"shop": history["versions"][0]["version"]}});
    let all = "/v1/sites";
    let looked = format!("{all}?check=true");
    client
        .request(Method::POST, all, &looked, several.clone(), 200)
        .await;
    let reported = client
        .request(Method::POST, all, all, several.clone(), 200)
        .await;
    assert_eq!(reported["sites"][0]["changed"], true, "{reported}");
    client.request(Method::POST, all, all, several, 412).await;
    for (switch, body) in [
        ("maintenance", json!({"except": ["10.0.0.0/8"]})),
        ("develop", json!({"duration": "1h"})),
    ] {
        let template = format!("{one}/{switch}");
        let at = format!("{path}/{switch}");
        client.request(Method::PUT, &template, &at, body, 200).await;
        client
            .get("/v1/sites/{name}/switches", "/v1/sites/shop/switches")
            .await;
        client.get(all, all).await;
        client
            .request(Method::DELETE, &template, &at, Value::Null, 200)
            .await;
    }
    let of_file = "/v1/sites/site";
    client
        .request(Method::PUT, one, of_file, shop("1s"), 409)
        .await;
    for status in [200, 404] {
        client
            .request(Method::DELETE, one, path, Value::Null, status)
            .await;
    }
}

async fn check_certificates(client: &mut SchemaClient<'_>) {
    let control = client.control;
    let all = "/v1/certificates";
    let one = "/v1/certificates/{id}";
    let now = Clock::system().now();
    let own = Authority::generate("x", now);
    let made = own.issue(&["www.test".to_owned()], now).unwrap();
    let www = json!({"certificate": made.chain(), "key": made.key()});
    let path = "/v1/certificates/www";
    for status in [201, 200] {
        client
            .request(Method::PUT, one, path, www.clone(), status)
            .await;
    }
    let wrong = json!({"certificate": made.chain(), "key": "x"});
    client.request(Method::PUT, one, path, wrong, 422).await;
    client.get(all, all).await;
    let reported = client.get(one, path).await;
    assert_eq!(reported["by"], "ops", "{reported}");
    for status in [200, 404] {
        client
            .request(Method::DELETE, one, path, Value::Null, status)
            .await;
    }
    let private =
        json!({"hosts": ["x.internal"], "origins": ["http://192.0.2.9"], "tls": "internal"});
    let site = "/v1/sites/{name}";
    let at = "/v1/sites/private";
    client.request(Method::PUT, site, at, private, 201).await;
    let root = "/v1/certificate-authority";
    eventually("the cluster has a CA", async || {
        let root = control.get_admin(root).await?;
        ensure!(root.status == 200, "{}", root.text());
        Ok(())
    })
    .await
    .unwrap();
    client.get(root, root).await;
    let renew = "/v1/certificates/{id}/renew";
    for (id, status) in [("internal:x.internal", 202), ("none", 404)] {
        let path = format!("{all}/{id}/renew");
        client
            .request(Method::POST, renew, &path, Value::Null, status)
            .await;
    }
}

async fn check_node_only_operations(client: &mut SchemaClient<'_>) {
    // Only nodes get keys; the certificate issuance tests cover that.
    let sealed = "/v1/sealed-certificates";
    client
        .request(Method::GET, sealed, sealed, Value::Null, 403)
        .await;
    client.seen.insert("sealedCertificates".to_owned());
    // Only edges join; the purge counting tests cover that.
    let join = "/v1/join";
    client
        .request(Method::POST, join, join, json!({}), 403)
        .await;
    client.seen.insert("join".to_owned());
    // Only edges report traffic; the usage tests cover that.
    let summaries = "/v1/summaries";
    client
        .request(Method::POST, summaries, summaries, json!({}), 403)
        .await;
    client.seen.insert("summaries".to_owned());
    // Only edges report misbehaviour; the audit tests cover that.
    let accusations = "/v1/accusations";
    client
        .request(Method::POST, accusations, accusations, json!({}), 403)
        .await;
    client.seen.insert("accuse".to_owned());
    // Only edges post to `/v1/letters`; the tests of links between nodes cover that.
    let letters = "/v1/letters";
    client
        .request(Method::POST, letters, letters, json!({}), 403)
        .await;
    client.seen.insert("letter".to_owned());
}

async fn check_usage(client: &mut SchemaClient<'_>) {
    client.get("/v1/usage", "/v1/usage?by=hour").await;
    client.get("/v1/usage", "/v1/usage?format=csv").await;
    client.get("/v1/top", "/v1/top?minutes=10").await;
    client.get("/v1/requests", "/v1/requests?by=path").await;
    let draft = json!({"node": "control", "sites": []});
    let preview = "/v1/preview";
    client
        .request(Method::POST, preview, preview, draft, 200)
        .await;
    for (template, path, status) in [
        ("/v1/requests", "/v1/requests?by=colour", 400),
        ("/v1/requests", "/v1/requests?site=none", 404),
        ("/v1/usage", "/v1/usage?month=12", 400),
        ("/v1/usage", "/v1/usage?site=none", 404),
        ("/v1/top", "/v1/top?minutes=0", 400),
        ("/v1/top", "/v1/top?site=none", 404),
    ] {
        client
            .request(Method::GET, template, path, Value::Null, status)
            .await;
    }
}

async fn check_purges(client: &mut SchemaClient<'_>) {
    let all = "/v1/purges";
    let one = "/v1/purges/{seq}";
    let request_body = json!({"site": "site", "urls": ["/a"], "prefixes": ["http://site.test/b"], "tags": ["t"],
        "soft": true, "wait": "all"});
    let purged = client
        .request(Method::POST, all, all, request_body, 200)
        .await;
    assert_eq!(purged["complete"], true, "{purged}");
    assert_eq!(purged["by"], "ops");
    let everything = json!({"site": "site", "all": true});
    client
        .request(Method::POST, all, all, everything, 200)
        .await;
    client.get(all, "/v1/purges?after=0").await;
    let path = format!("{all}/{}", purged["seq"]);
    client.get(one, &path).await;
    client
        .request(Method::GET, one, "/v1/purges/x", Value::Null, 404)
        .await;
    for (body, status) in [
        (json!({"site": "none", "all": true}), 404),
        (json!({"site": "site", "tag": "t"}), 422),
    ] {
        client.request(Method::POST, all, all, body, status).await;
    }
    for (template, path, body) in [
        (
            "/service/{site}/purge/{key}",
            "/service/site/purge/t",
            Value::Null,
        ),
        (
            "/service/{site}/purge",
            "/service/site/purge",
            json!({"surrogate_keys": ["t", "u"]}),
        ),
        (
            "/service/{site}/purge_all",
            "/service/site/purge_all",
            Value::Null,
        ),
    ] {
        client
            .request(Method::POST, template, path, body, 200)
            .await;
    }
}

async fn check_diagnostics(client: &mut SchemaClient<'_>) {
    let all = "/v1/purges";
    client.get(all, "/v1/purges?last=2&receipts=true").await;
    client.get("/v1/targets/{name}", "/v1/targets/edge-1").await;
    for path in [
        "/v1/changes",
        "/v1/targets",
        "/v1/origins",
        "/v1/problems",
        "/v1/doctor",
    ] {
        client.get(path, path).await;
    }
    let explain = "/v1/explain";
    let url = "/v1/explain?url=http://site.test/a";
    client.get(explain, url).await;
    for (template, path, status) in [
        (explain, explain, 400),
        (explain, "/v1/explain?url=http://nobody.test/", 404),
        ("/v1/changes", "/v1/changes?limit=0", 400),
        (all, "/v1/purges?receipts=true", 400),
    ] {
        client
            .request(Method::GET, template, path, Value::Null, status)
            .await;
    }
    // The live event stream never ends; the diagnostics tests cover it.
    client.seen.insert("live".to_owned());
}

async fn check_drain(client: &mut SchemaClient<'_>) {
    let drain = "/v1/nodes/{id}/drain";
    for (method, id, status) in [
        (Method::POST, "edge-2", 200),
        (Method::DELETE, "edge-2", 200),
        (Method::POST, "nobody", 404),
    ] {
        let path = format!("/v1/nodes/{id}/drain");
        client
            .request(method, drain, &path, Value::Null, status)
            .await;
    }
}

async fn check_invitations(client: &mut SchemaClient<'_>) {
    let invitations = "/v1/invitations";
    let made = client
        .request(
            Method::POST,
            invitations,
            invitations,
            json!({"uses": 2}),
            201,
        )
        .await;
    for (body, status) in [(json!({"uses": 0}), 400), (json!({"use": 1}), 422)] {
        client
            .request(Method::POST, invitations, invitations, body, status)
            .await;
    }
    client.get(invitations, invitations).await;
    let path = format!("{invitations}/{}", made["id"].as_str().unwrap());
    let none = format!("{invitations}/none");
    for (path, status) in [(&path, 200), (&path, 409), (&none, 404)] {
        let template = "/v1/invitations/{id}";
        client
            .request(Method::DELETE, template, path, Value::Null, status)
            .await;
    }
    // Only machines with a token are admitted; the join tests cover that.
    let admissions = "/v1/admissions";
    client
        .request(Method::POST, admissions, admissions, json!({}), 400)
        .await;
    client.seen.insert("admit".to_owned());
}

async fn check_tunnels(client: &mut SchemaClient<'_>) {
    let tunnels = "/v1/tunnels";
    for (name, status) in [("home", 201), ("home", 409), ("At Home", 400)] {
        let body = json!({ "name": name });
        client
            .request(Method::POST, tunnels, tunnels, body, status)
            .await;
    }
    client.get(tunnels, tunnels).await;
    for status in [200, 404] {
        let template = "/v1/tunnels/{name}";
        let path = "/v1/tunnels/home";
        client
            .request(Method::DELETE, template, path, Value::Null, status)
            .await;
    }
}

async fn check_tokens(client: &mut SchemaClient<'_>) {
    let look = json!({"name": "look", "role": "read", "expires": "1d"});
    let tokens = "/v1/tokens";
    let made = client
        .request(Method::POST, tokens, tokens, look.clone(), 201)
        .await;
    client
        .request(Method::POST, tokens, tokens, look, 409)
        .await;
    let id = made["id"].as_str().unwrap().to_owned();
    let look = made["token"].as_str().unwrap().to_owned();
    let rotate = format!("{tokens}/{id}/rotate");
    let template = "/v1/tokens/{id}/rotate";
    for (body, status) in [
        (json!({"grace": "1h"}), 200),
        (json!({"grace": "8d"}), 400),
        (json!({"for": "1h"}), 400),
    ] {
        client
            .request(Method::POST, template, &rotate, body, status)
            .await;
    }
    client.get(tokens, tokens).await;
    for (token, status) in [(None, 401), (Some(&*look), 403), (Some("x"), 401)] {
        client
            .request_as(token, Method::GET, tokens, tokens, Value::Null, status)
            .await;
        let job = json!({"site": "site", "urls": ["/a"]});
        client
            .request_as(token, Method::POST, "/v1/warm", "/v1/warm", job, status)
            .await;
    }
    let template = "/v1/tokens/{id}";
    let path = format!("{tokens}/{id}");
    for status in [200, 404] {
        client
            .request(Method::DELETE, template, &path, Value::Null, status)
            .await;
    }
}

async fn check_trust(client: &mut SchemaClient<'_>) {
    let rotate = "/v1/secret/rotate";
    for status in [202, 409] {
        client
            .request(Method::POST, rotate, rotate, Value::Null, status)
            .await;
    }
    client.get(rotate, rotate).await;
    for (what, id, status) in [
        ("revoke", "edge-2", 200),
        ("revoke", "nobody", 404),
        ("revoke", "control", 409),
        ("forget", "edge-1", 409),
        ("forget", "edge-2", 200),
        ("readmit", "edge-1", 409),
        ("readmit", "edge-2", 200),
    ] {
        let template = format!("/v1/nodes/{{id}}/{what}");
        let path = format!("/v1/nodes/{id}/{what}");
        client
            .request(Method::POST, &template, &path, Value::Null, status)
            .await;
        client.get("/v1/nodes", "/v1/nodes").await;
        client.get("/v1/trust", "/v1/trust").await;
    }
}

async fn check_recovery(client: &mut SchemaClient<'_>) {
    client.get("/v1/backup", "/v1/backup").await;
    let recover = "/v1/nodes/{id}/recover";
    for (id, status) in [("nobody", 404), ("edge-1", 200)] {
        let path = recover.replace("{id}", id);
        client
            .request(Method::POST, recover, &path, Value::Null, status)
            .await;
    }
    let path = "/v1/adoption";
    client
        .request(Method::POST, path, path, Value::Null, 200)
        .await;
    for (path, body) in [
        ("/v1/recovery", json!({"dry_run": true})),
        (
            "/v1/secret/import",
            json!({"lines": ["0123456789abcdef"], "step": 0}),
        ),
    ] {
        client.request(Method::POST, path, path, body, 200).await;
    }
    client
        .request(Method::DELETE, "/v1/copies", "/v1/copies", Value::Null, 200)
        .await;
}
