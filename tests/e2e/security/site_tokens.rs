//! A token for one site neither changes nor reads another, and a site from the API cannot read a node's files.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::ensure;
use certificate::authority::Authority;
use harness::{
    doubles::origin::{MockResponse, Origin},
    external::pebble::get_over_tls,
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{eventually, free_port},
    },
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};

use super::tokens::{call, create_token};

/// One edge with HTTPS, a private API, and the site `shop`, whose `tls` is `shop`.
struct Tenants {
    origin: Origin,
    cluster: Cluster,
    https: SocketAddr,
    admin: String,
}

impl Tenants {
    async fn start() -> Self {
        let origin = Origin::start().await.unwrap();
        origin.route("/", MockResponse::bytes("page"));
        let plan = Plan::new(1, &origin.url())
            .control_setting("origins", "allow_private", true)
            .control_setting("api", "public_read", false);
        let mut cluster = plan.prepare().await.unwrap();
        let https = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        cluster.edges[0]
            .configure("listen", "https", https.to_string())
            .unwrap();
        cluster.start().await.unwrap();
        let control = cluster.control.as_ref().unwrap();
        let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
        let tenants = Self {
            origin,
            cluster,
            https,
            admin,
        };
        tenants.put_site("shop", json!({"tls": "shop"})).await;
        tenants
    }

    fn control(&self) -> &Node {
        self.cluster.control.as_ref().unwrap()
    }

    /// Returns a site with the host `NAME.example.test` and these further keys.
    fn site(&self, name: &str, mut keys: Value) -> Value {
        keys["name"] = name.into();
        keys["hosts"] = json!([format!("{name}.example.test")]);
        if keys["origins"].is_null() {
            keys["origins"] = json!([self.origin.url()]);
        }
        keys
    }

    async fn put_site(&self, name: &str, keys: Value) {
        self.as_admin(
            Method::PUT,
            &format!("/v1/sites/{name}"),
            &self.site(name, keys),
        )
        .await;
    }

    async fn as_admin(&self, method: Method, path: &str, body: &Value) -> Value {
        let response = call(self.control(), method, path, Some(&self.admin), body).await;
        assert!(response.status < 300, "{path}: {}", response.text());
        response.json().unwrap()
    }

    async fn token(&self, role: &str, scope: &str, value: &str) -> String {
        let name = format!("{role}{scope}-{value}");
        let arguments = ["--name", &name, "--role", role, scope, value];
        create_token(self.control(), &arguments, Some(&self.admin)).await
    }

    /// Uploads a certificate for these labels below `example.test`. Returns the status, and the certificate's CA.
    async fn upload(&self, token: &str, id: &str, labels: &[&str]) -> (u16, Authority) {
        let (body, authority) = certificate(labels);
        let path = format!("/v1/certificates/{id}");
        let response = call(self.control(), Method::PUT, &path, Some(token), &body).await;
        (response.status, authority)
    }

    /// Waits until the edge serves a site with a certificate of this CA.
    async fn wait_for_https(&self, site: &str, authority: &Authority) {
        let host = format!("{site}.example.test");
        let root = authority.root().as_bytes();
        eventually(&host, async || {
            get_over_tls(self.https, &host, "/", root).await
        })
        .await
        .unwrap();
    }

    async fn http_status(&self, site: &str) -> u16 {
        let host = format!("{site}.example.test");
        let response = eventually(&host, async || {
            let response = self.cluster.edges[0]
                .get_with("/", &[("host", &host)])
                .await?;
            ensure!(
                response.status != 421,
                "the edge does not have the site yet"
            );
            Ok(response)
        });
        response.await.unwrap().status
    }
}

fn certificate(labels: &[&str]) -> (Value, Authority) {
    let now = Clock::system().now();
    let authority = Authority::generate("Test", now);
    let names: Vec<_> = labels
        .iter()
        .map(|label| format!("{label}.example.test"))
        .collect();
    let issued = authority.issue(&names, now).unwrap();
    (
        json!({"certificate": issued.chain(), "key": issued.key()}),
        authority,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_from_a_token_never_serves_another_site() {
    let later = "news";
    for scope in ["--site", "--certificate"] {
        let tenants = Tenants::start().await;
        tenants.put_site("blog", json!({})).await;
        let token = tenants.token("certificates", scope, "shop").await;
        for labels in [&["shop", "blog"][..], &["*"]] {
            assert_eq!(
                tenants.upload(&token, "shop", labels).await.0,
                403,
                "{scope} {labels:?}"
            );
        }
        // A name that no site has is accepted, but does not apply to a site that gets it later.
        let (status, authority) = tenants.upload(&token, "shop", &["shop", later]).await;
        assert!(status < 300, "{scope}: {status}");
        tenants.wait_for_https("shop", &authority).await;
        tenants.put_site(later, json!({})).await;
        assert_eq!(
            tenants.http_status(later).await,
            200,
            "no redirect to HTTPS"
        );
        let host = format!("{later}.example.test");
        let root = authority.root().as_bytes();
        assert!(get_over_tls(tenants.https, &host, "/", root).await.is_err());

        // The new site does not prevent renewals, and an admin can give it the certificate.
        let (status, authority) = tenants.upload(&token, "shop", &["shop", later]).await;
        assert_eq!(status, 200, "{scope}");
        tenants.put_site(later, json!({"tls": "shop"})).await;
        tenants.wait_for_https(later, &authority).await;
        let shown = tenants
            .as_admin(Method::GET, "/v1/certificates/shop", &Value::Null)
            .await;
        assert!(shown["chain"].as_str().unwrap().starts_with("-----BEGIN"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_certificate_needs_a_token_for_the_certificate() {
    let tenants = Tenants::start().await;
    tenants.put_site("blog", json!({})).await;
    let of_site = tenants.token("certificates", "--site", "shop").await;
    let of_certificate = tenants.token("certificates", "--certificate", "shop").await;

    // `blog` is served with the certificate because it matches.
    assert_eq!(tenants.upload(&tenants.admin, "shop", &["*"]).await.0, 201);
    assert_eq!(tenants.upload(&of_site, "shop", &["shop"]).await.0, 403);
    let (status, renewed) = tenants.upload(&of_certificate, "shop", &["*"]).await;
    assert_eq!(status, 200);
    tenants.wait_for_https("blog", &renewed).await;

    // `blog` is served with the certificate because a token for both sites has uploaded it.
    let both = json!({"name": "both", "role": "certificates", "sites": ["shop", "blog"]});
    let both = tenants.as_admin(Method::POST, "/v1/tokens", &both).await;
    let (status, shared) = tenants
        .upload(both["token"].as_str().unwrap(), "shop", &["shop", "blog"])
        .await;
    assert_eq!(status, 200);
    tenants.wait_for_https("blog", &shared).await;
    assert_eq!(tenants.upload(&of_site, "shop", &["shop"]).await.0, 403);

    // `blog` presents the certificate to its origin.
    assert_eq!(
        tenants.upload(&tenants.admin, "shop", &["shop"]).await.0,
        200
    );
    let keys = json!({"origins": ["https://127.0.0.1:1"], "client_certificate": "shop"});
    tenants.put_site("blog", keys).await;
    assert_eq!(tenants.upload(&of_site, "shop", &["shop"]).await.0, 403);
}

/// Earlier releases stored such a certificate without a restriction, under the token's name.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_stored_certificate_that_exceeds_its_token() {
    let tenants = Tenants::start().await;
    tenants.put_site("blog", json!({})).await;
    let create = async |body| tenants.as_admin(Method::POST, "/v1/tokens", &body).await;
    let first = create(json!({"name": "cms", "role": "admin"})).await;
    tenants
        .upload(first["token"].as_str().unwrap(), "shop", &["shop", "blog"])
        .await;
    let path = format!("/v1/tokens/{}", first["id"].as_str().unwrap());
    tenants.as_admin(Method::DELETE, &path, &Value::Null).await;
    create(json!({"name": "cms", "role": "certificates", "sites": ["shop"]})).await;
    let report = tenants
        .as_admin(Method::GET, "/v1/doctor", &Value::Null)
        .await;
    assert!(
        report
            .to_string()
            .contains("shop is also for blog.example.test"),
        "{report}"
    );
}

/// Takes the routes from the OpenAPI document, so that a new route is tested too.
#[tokio::test(flavor = "multi_thread")]
async fn every_route_refuses_a_token_for_another_site() {
    let tenants = Tenants::start().await;
    tenants.put_site("blog", json!({"tls": "blog"})).await;
    tenants.upload(&tenants.admin, "blog", &["blog"]).await;
    let purge = json!({"site": "blog", "all": true});
    let seq = tenants.as_admin(Method::POST, "/v1/purges", &purge).await["seq"].to_string();
    let document = tenants
        .as_admin(Method::GET, "/v1/openapi.json", &Value::Null)
        .await;
    let mut routes: Vec<_> = ["PURGE", "BAN"]
        .map(|method| (method.to_owned(), "/".to_owned()))
        .into();
    for (template, operations) in document["paths"].as_object().unwrap() {
        let segments = template.split('/').map(|segment| match segment {
            "{seq}" => &seq,
            "{url}" => "blog.example.test/a",
            // Without a site, a token gets the requests of its own.
            "requests" => "requests?site=blog",
            _ if segment.starts_with('{') => "blog",
            _ => segment,
        });
        let path = segments.collect::<Vec<_>>().join("/");
        let methods = operations
            .as_object()
            .unwrap()
            .keys()
            .filter(|key| *key != "parameters");
        routes.extend(methods.map(|method| (method.to_uppercase(), path.clone())));
    }
    let open = [
        "/metrics",
        "/livez",
        "/readyz",
        "/v1/openapi.json",
        "/v1/session",
        "/v1/admissions",
        "/v1/targets",
        "/v1/targets/blog",
    ];
    routes.retain(|(method, path)| !open.contains(&&**path) && (path != "/" || method != "GET"));
    assert!(routes.len() > 50, "{routes:?}");

    for (role, scope) in [
        ("purge", "--site"),
        ("certificates", "--site"),
        ("certificates", "--certificate"),
    ] {
        let bearer = format!("Bearer {}", tenants.token(role, scope, "shop").await);
        let headers = [
            ("authorization", &*bearer),
            ("host", "blog.example.test"),
            ("surrogate-key", "a"),
        ];
        for (method, path) in &routes {
            let body = if path == "/v1/purges" && method == "POST" {
                &purge
            } else {
                &Value::Null
            };
            let response = tenants
                .control()
                .send(method.parse().unwrap(), path, &headers, body)
                .await
                .unwrap();
            let what = format!("{role} {scope}: {method} {path}");
            let text = response.text();
            assert_eq!(response.status, 403, "{what}: {text}");
            assert!(
                path.contains("blog") || !text.contains("blog"),
                "{what}: {text}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_from_the_api_cannot_name_a_file_on_a_node() {
    let tenants = Tenants::start().await;
    let path = tenants.cluster.root.join("private");
    std::fs::write(&path, "private text").unwrap();
    let file = json!({"file": path});
    let bucket =
        json!([{"url": "http://s3.test", "s3": {"bucket": "b", "key_id": "k", "secret": file}}]);
    for keys in [
        json!({"origin_header": {"name": "X-Secret", "value_file": path}}),
        json!({"origins": ["https://127.0.0.1:1"], "ca_file": path}),
        json!({"access": [{"action": "deny", "addresses_file": path}]}),
        json!({"access": [{"action": "login", "users": file}]}),
        json!({"access": [{"action": "signed", "keys": [file]}]}),
        json!({"redirects": file}),
        json!({"errors": {"404": file}}),
        json!({"rule": [{"errors": {"404": file}}]}),
        json!({"origins": bucket}),
        json!({"rule": [{"origins": bucket}]}),
    ] {
        let site = tenants.site("shop", keys);
        for (method, route, body) in [
            (Method::PUT, "/v1/sites/shop", &site),
            (Method::POST, "/v1/sites/shop/check", &site),
            (Method::POST, "/v1/sites", &json!({"sites": [site]})),
        ] {
            let response = call(tenants.control(), method, route, Some(&tenants.admin), body).await;
            let text = response.text();
            assert!(
                response.status == 422 && text.contains("the API"),
                "{route} {site}: {text}"
            );
        }
    }
}
