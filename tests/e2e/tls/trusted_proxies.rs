//! Visitors behind nginx or HAProxy, which terminate TLS in front of an edge: sites see the visitor, not the proxy.

use std::{fs, net::SocketAddr, path::Path};

use anyhow::{Result, ensure};
use harness::{
    clients::{client::Client, wire::Wire},
    doubles::origin::{MockResponse, Origin},
    external::etcd::Pem,
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::{Process, eventually, free_port, run},
    },
};
use http::Method;
use site::Site;
use toml::Value;

use crate::{installed, started};

/// An address that may access `/admin/` and may purge.
const STAFF: &str = "127.0.0.7";
/// An address that may do neither. The proxies are in the staff network, as is common with rules like `10.0.0.0/8`.
const STRANGER: &str = "127.0.9.9";
const PROXY: &str = "127.0.0.1";

/// Starts a site that requires HTTPS, and an edge that has the proxy's address in these `listen` settings.
async fn https_only_site(lists: &[&str]) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    origin.route_by("/", |seen| {
        let response = match seen.header("x-forwarded-proto") {
            Some("https") => MockResponse::bytes("welcome"),
            _ => MockResponse::status(301).header("location", format!("https://{HOST}/")),
        };
        response.header("cache-control", "no-store").into()
    });
    origin.route("/admin/", MockResponse::bytes("secret").max_age(600));
    let mut plan = Plan::standalone(&origin.url()).site(|site| {
        let rules = toml::from_str::<Site>(
            "name = 'a'\nhosts = ['a']\norigins = ['http://o']\npurge_from = ['127.0.0.0/24']\n\
             [[access]]\naction = 'allow'\npaths = ['/admin/']\naddresses = ['127.0.0.0/24']\n\
             [[access]]\naction = 'deny'\npaths = ['/admin/']\n",
        );
        let rules = rules.unwrap();
        site.access = rules.access;
        site.purge_from = rules.purge_from;
    });
    for list in lists {
        let proxies = Value::Array(vec![PROXY.into()]);
        plan = plan.edge_setting("listen", list, proxies);
    }
    (origin, started(plan).await)
}

/// A proxy that terminates TLS for [`HOST`] on this port.
struct Terminator {
    port: u16,
    _process: Process,
}

/// Sends a request over TLS, and returns the body followed by the status.
async fn request_over_tls(
    port: u16,
    from: &str,
    method: &str,
    path: &str,
    headers: &[&str],
) -> Result<String> {
    let url = format!("https://{HOST}:{port}{path}");
    let at = format!("{HOST}:{port}:127.0.0.1");
    let mut args = vec!["-ksS", "-m", "30", "--interface", from, "--resolve", &at];
    args.extend(["-X", method, "-w", " %{http_code}", &url]);
    for field in headers {
        args.extend(["-H", field]);
    }
    let (status, output) = run(&installed("curl"), &args, &[]).await?;
    ensure!(status.success(), "{output}");
    Ok(output)
}

async fn terminator(program: &str, dir: &Path, config: &str) -> Terminator {
    let binary = installed(program);
    let openssl = installed("openssl");
    let dir = dir.join(program);
    fs::create_dir_all(&dir).unwrap();
    let pem = Pem::make(&openssl, &dir).await.unwrap();
    let both = [&pem.certificate, &pem.key].map(|file| fs::read_to_string(file).unwrap());
    let together = dir.join("both.pem");
    let file = dir.join("conf");
    let port = free_port();
    fs::write(&together, both.concat()).unwrap();
    let config = config
        .replace("DIR", dir.to_str().unwrap())
        .replace("PEM", together.to_str().unwrap())
        .replace("PORT", &port.to_string());
    fs::write(&file, config).unwrap();
    let file = file.to_str().unwrap();
    let args = match program {
        "nginx" => vec!["-c", file, "-p", dir.to_str().unwrap()],
        _ => vec!["-db", "-f", file],
    };
    let process = Process::start(program, &binary, &args, &[]).unwrap();
    eventually("the proxy listens", async || {
        tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        Ok(())
    })
    .await
    .unwrap();
    Terminator {
        port,
        _process: process,
    }
}

fn nginx(edge: SocketAddr) -> String {
    format!(
        "daemon off;\nmaster_process off;\npid DIR/pid;\nerror_log stderr;\nevents {{}}\nhttp {{\naccess_log off;\n\
         client_body_temp_path DIR/body;\nproxy_temp_path DIR/proxy;\nfastcgi_temp_path DIR/fastcgi;\n\
         uwsgi_temp_path DIR/uwsgi;\nscgi_temp_path DIR/scgi;\nserver {{\nlisten 127.0.0.1:PORT ssl;\n\
         ssl_certificate PEM;\nssl_certificate_key PEM;\nlocation / {{\nproxy_pass http://{edge};\n\
         proxy_set_header Host $http_host;\nproxy_set_header X-Forwarded-Proto $scheme;\n\
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n}}\n}}\n}}\n"
    )
}

fn haproxy(edge: SocketAddr, mode: &str, frontend: &str, server: &str) -> String {
    format!(
        "defaults\nmode {mode}\ntimeout connect 30s\ntimeout client 60s\ntimeout server 60s\n\
         frontend visitors\nbind 127.0.0.1:PORT ssl crt PEM\n{frontend}\ndefault_backend edges\n\
         backend edges\nserver edge {edge} {server}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(feature = "external"),
    ignore = "needs openssl, nginx, haproxy and curl"
)]
async fn a_site_behind_a_terminator_sees_its_visitors() {
    let forwarded = "option forwardfor\nhttp-request set-header X-Forwarded-Proto https";
    let scheme = "http-request set-header X-Forwarded-Proto https";
    let headers = &["trusted_proxies"][..];
    let both = &["trusted_proxies", "proxy_protocol"][..];
    type Config<'a> = Box<dyn Fn(SocketAddr) -> String + 'a>;
    let rows: [(&str, &[&str], Config<'_>); 4] = [
        ("nginx", headers, Box::new(nginx)),
        (
            "haproxy",
            headers,
            Box::new(|edge| haproxy(edge, "http", forwarded, "")),
        ),
        (
            "haproxy",
            both,
            Box::new(|edge| haproxy(edge, "http", scheme, "send-proxy")),
        ),
        (
            "haproxy",
            &["proxy_protocol"],
            Box::new(|edge| haproxy(edge, "tcp", "", "send-proxy-v2-ssl")),
        ),
    ];
    for (n, (program, lists, config)) in rows.into_iter().enumerate() {
        let (origin, cluster) = https_only_site(lists).await;
        let config = config(cluster.edges[0].http);
        let dir = tempfile::tempdir().unwrap();
        let Terminator { port, _process } = terminator(program, dir.path(), &config).await;
        let forged = [
            "X-Forwarded-For: 127.0.0.7",
            "Forwarded: for=127.0.0.7;proto=http",
            "X-Real-IP: 127.0.0.7",
        ];
        for (from, method, path, fields, expected) in [
            (STRANGER, "GET", "/", &[][..], "welcome 200"),
            (STAFF, "GET", "/admin/", &[], "secret 200"),
            (STRANGER, "GET", "/admin/", &[], " 403"),
            (STRANGER, "GET", "/admin/", &forged, " 403"),
            (STRANGER, "PURGE", "/", &[], " 403"),
            (STRANGER, "PURGE", "/", &forged, " 403"),
            (STAFF, "PURGE", "/", &[], " 200"),
        ] {
            let response = request_over_tls(port, from, method, path, fields)
                .await
                .unwrap();
            assert!(
                response.ends_with(expected),
                "{n} {from} {method} {path}: {response}"
            );
        }
        let header_at_origin = |path: &str, name: &str| {
            let seen = origin
                .received(path)
                .pop()
                .expect("the origin got the request");
            seen.header(name).unwrap_or_default().to_owned()
        };
        for (path, from) in [("/", STRANGER), ("/admin/", STAFF)] {
            assert_eq!(header_at_origin(path, "x-forwarded-for"), from, "{n}");
            assert_eq!(header_at_origin(path, "x-forwarded-proto"), "https", "{n}");
            let forwarded = header_at_origin(path, "forwarded");
            assert!(
                forwarded.starts_with(&format!("for={from};")),
                "{n}: {forwarded}"
            );
            assert!(forwarded.ends_with(";proto=https"), "{n}: {forwarded}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_headers_from_untrusted_clients_are_ignored() {
    let (origin, cluster) = https_only_site(&["trusted_proxies"]).await;
    let url = |path: &str| format!("http://{}{path}", cluster.edges[0].http);
    let stranger = Client::bound_to(STRANGER.parse().unwrap());
    let headers = [
        ("host", HOST),
        ("x-forwarded-for", STAFF),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "other.test"),
        ("forwarded", "for=127.0.0.7;proto=https;host=other.test"),
    ];
    let requests = stranger.get_with(&url("/"), &headers).await.unwrap();
    assert_eq!(requests.status, 301);
    let seen = origin.received("/").pop().unwrap();
    assert_eq!(seen.header("host"), Some(HOST));
    assert_eq!(seen.header("x-forwarded-proto"), Some("http"));
    let admin = stranger.get_with(&url("/admin/"), &headers).await.unwrap();
    assert_eq!(admin.status, 403);
    let purge = Method::from_bytes(b"PURGE").unwrap();
    let purged = stranger.send(purge, &url("/"), &headers, "".into()).await;
    assert_eq!(purged.unwrap().status, 403);
}

/// The operator has not configured the proxy as trusted.
#[tokio::test(flavor = "multi_thread")]
async fn an_untrusted_proxy_is_reported_and_purges_nothing() {
    let (_origin, cluster) = https_only_site(&[]).await;
    let edge = &cluster.edges[0];
    let url = format!("http://{}/", edge.http);
    let proxied = [("host", HOST), ("x-forwarded-for", STRANGER)];
    let purge = || Method::from_bytes(b"PURGE").unwrap();
    let client = Client::new();
    let refused = client.send(purge(), &url, &proxied, "".into()).await;
    let refused = refused.unwrap();
    assert_eq!(refused.status, 403);
    assert!(
        refused.text().contains("listen.trusted_proxies"),
        "{}",
        refused.text()
    );
    let direct = client.send(purge(), &url, &[("host", HOST)], "".into());
    assert_eq!(direct.await.unwrap().status, 200);
    for _ in 0..3 {
        client.get_with(&url, &proxied).await.unwrap();
    }
    let log = edge.log();
    let warnings = eventually("the proxy is logged", async || {
        let warnings = log.matching("--trusted-proxies");
        ensure!(!warnings.is_empty());
        Ok(warnings)
    });
    assert_eq!(warnings.await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_header_is_required_from_its_sources_and_refused_from_others() {
    let (_origin, cluster) = https_only_site(&["proxy_protocol"]).await;
    let edge = &cluster.edges[0];
    let get = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    let header = format!("PROXY TCP4 {STRANGER} 127.0.0.1 5000 443\r\n");
    let mut balancer = Wire::open(edge.http).await.unwrap();
    balancer.send(format!("{header}{get}")).await.unwrap();
    // The visitor has reached port 443 of the proxy.
    balancer.until("welcome").await.unwrap();
    // The proxy's own health check, sent in pieces.
    let mut check = Wire::open(edge.http).await.unwrap();
    for part in ["PROXY UNK", "NOWN\r", "\n"] {
        check.send(part).await.unwrap();
    }
    check.send(get.as_str()).await.unwrap();
    check.until("301 Moved").await.unwrap();
    // On the admin listener, the header is optional.
    for header in [header.as_str(), ""] {
        let mut check = Wire::open(edge.admin).await.unwrap();
        let request = format!("{header}GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n");
        check.send(request).await.unwrap();
        check.until("200 OK").await.unwrap();
    }
    let mut without = Wire::open(edge.http).await.unwrap();
    without.send(get.as_str()).await.unwrap();
    assert!(without.head().await.is_err());
    let log = edge.log();
    eventually("the log says what is missing", async || {
        ensure!(!log.matching("begins without a PROXY header").is_empty());
        Ok(())
    })
    .await
    .unwrap();

    let (_origin, cluster) = https_only_site(&[]).await;
    let edge = &cluster.edges[0];
    let mut stranger = Wire::open(edge.http).await.unwrap();
    stranger.send(format!("{header}{get}")).await.unwrap();
    let refused = stranger.head().await.unwrap();
    assert!(refused.contains(" 400 "), "{refused}");
    let log = edge.log();
    eventually("the log names the setting", async || {
        ensure!(!log.matching("listen.proxy_protocol").is_empty());
        Ok(())
    })
    .await
    .unwrap();
}

/// The default health check of HAProxy.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_without_a_host_goes_to_the_catch_all_site() {
    let origin = Origin::start().await.unwrap();
    origin.route("/", MockResponse::bytes("well"));
    for (hosts, expected) in [(&["*"][..], " 200 "), (&["a.test"], " 400 ")] {
        let plan = Plan::standalone(&origin.url());
        let plan = plan.site(|site| site.hosts = hosts.iter().map(|&host| host.into()).collect());
        let cluster = started(plan).await;
        for method in ["OPTIONS", "GET"] {
            let mut client = Wire::open(cluster.edges[0].http).await.unwrap();
            client
                .send(format!("{method} / HTTP/1.0\r\n\r\n"))
                .await
                .unwrap();
            let head = client.head().await.unwrap();
            assert!(head.contains(expected), "{method} {hosts:?}: {head}");
        }
    }
}
