//! Cluster certificates: one control plane orders them, and every edge responds to challenges and serves them. Also
//! covers uploads, replacement, and serving while the control plane is down.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Result, ensure};
use certificate::{Certificate, authority::Authority};
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    external::pebble::{Pebble, PebbleConfig, connect_over_tls, get_again, get_over_tls},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::{Release, eventually, free_port},
    },
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use toml::Table;

use crate::{
    installed, saved,
    security::tokens::{call, command, create_token},
};

/// The HTTPS address of each edge.
type Https = Vec<SocketAddr>;

/// Makes the control plane order certificates from `pebble` only.
fn with_https(plan: Plan, pebble: Option<&Pebble>) -> Plan {
    let (directory, ca) = match pebble {
        Some(pebble) => (pebble.directory.clone(), pebble.ca.display().to_string()),
        // Without a CA, use an address where nothing listens.
        None => ("https://127.0.0.1:1/none".to_owned(), String::new()),
    };
    let mut only = Table::from_iter([("url".to_owned(), directory.into())]);
    if !ca.is_empty() {
        only.insert("ca_file".to_owned(), ca.into());
    }
    let directories = vec![toml::Value::Table(only)];
    plan.control_setting("acme", "directories", directories)
}

async fn started(plan: Plan) -> (Cluster, Https) {
    start(plan.prepare().await.unwrap()).await
}

async fn start(mut cluster: Cluster) -> (Cluster, Https) {
    let mut https = Https::new();
    for edge in &cluster.edges {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        edge.configure("listen", "https", at.to_string()).unwrap();
        let advertised = format!("https://{{host}}:{}", at.port());
        edge.configure("advertise", "https", advertised).unwrap();
        https.push(at);
    }
    cluster.start().await.unwrap();
    (cluster, https)
}

/// Listens on the port that the CA sends challenges to. Connections wait until they are accepted, so an order may
/// start before all edges are up.
async fn listening(port: u16) -> TcpListener {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    listener.unwrap()
}

/// Sends each new connection to the next edge, as DNS with several addresses does.
fn round_robin(listener: TcpListener, edges: Vec<SocketAddr>) -> JoinHandle<()> {
    tokio::spawn(async move {
        for edge in edges.iter().cycle().copied() {
            let Ok((mut client, _)) = listener.accept().await else {
                return;
            };
            tokio::spawn(async move {
                let mut edge = TcpStream::connect(edge).await?;
                copy_bidirectional(&mut client, &mut edge).await
            });
        }
    })
}

async fn page(at: SocketAddr, host: &str, root: &[u8]) -> Result<()> {
    let response = get_over_tls(at, host, "/a", root).await?;
    ensure!(response.status == 200, "{}", response.status);
    ensure!(&response.body[..] == b"page", "{}", response.text());
    Ok(())
}

async fn pages(cluster: &Cluster, https: &[SocketAddr], host: &str, root: &[u8]) {
    for at in https {
        let what = format!("{host} at {at}");
        let looked = eventually(&what, async || page(*at, host, root).await).await;
        if let Err(error) = looked {
            let control = cluster.control.as_ref().unwrap();
            let list = control.get_admin("/v1/certificates").await.unwrap().text();
            panic!("{error:#}\n{list}");
        }
    }
}

async fn origin() -> Origin {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("page").max_age(600));
    origin
}

async fn pebble(http_port: u16) -> Pebble {
    let pebble = installed("pebble");
    let dns = installed("pebble-challtestsrv");
    let rules = PebbleConfig {
        http_port,
        ..PebbleConfig::default()
    };
    Pebble::start(&pebble, &dns, &rules).await.unwrap()
}

fn certified(authority: &Authority, names: &[&str]) -> Certificate {
    let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
    authority.issue(&names, Clock::system().now()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn one_control_plane_orders_and_any_edge_responds_to_the_challenge() {
    let port = free_port();
    let pebble = pebble(port).await;
    let origin = origin().await;
    let plan = Plan::new(3, &origin.url()).site(|site| {
        site.hosts = ["a.test", "b.test", "c.test", "*.d.test"]
            .map(String::from)
            .into();
        site.tls = Some("auto".into());
    });
    let listener = listening(port).await;
    let (mut cluster, https) = started(with_https(plan, Some(&pebble))).await;
    let edges = cluster.edges.iter().map(|edge| edge.http).collect();
    let _dns = round_robin(listener, edges);
    let root = pebble.root().await.unwrap();
    for host in ["a.test", "b.test", "c.test"] {
        pages(&cluster, &https, host, &root).await;
    }
    let control = cluster.control.as_ref().unwrap();
    let reported = |list: &Value, id: &str| {
        let all = list["certificates"].as_array().unwrap();
        all.iter().find(|one| one["id"] == id).unwrap().clone()
    };
    let list = eventually("all edges report the certificate", async || {
        let list = control.get_admin("/v1/certificates").await?.json()?;
        let edges = reported(&list, "auto:a.test")["served_by"].clone();
        ensure!(edges.as_array().unwrap().len() == 3, "{edges}");
        Ok(list)
    });
    let list = list.await.unwrap();
    let wildcard = reported(&list, "auto:*.d.test");
    assert_eq!(wildcard["state"], "impossible", "{wildcard}");
    assert!(!list.to_string().contains("PRIVATE KEY"));

    // The origin's own ACME client gets its challenges.
    let path = "/.well-known/acme-challenge/abc";
    origin.route(path, MockResponse::bytes("abc.origin"));
    for edge in &cluster.edges {
        let url = format!("http://{}{path}", edge.http);
        let response = Client::new().get_with(&url, &[("host", "a.test")]).await;
        assert_eq!(response.unwrap().text(), "abc.origin");
    }

    // An edge that starts without a control plane still serves HTTPS.
    cluster.control().kill9().await.unwrap();
    let edge = &mut cluster.edges[1];
    let certificates = edge.data_dir.join("certificates/handed-out.json");
    saved(&certificates, "\"auto:b.test\"").await;
    edge.kill9().await.unwrap();
    edge.start().await.unwrap();
    page(https[1], "b.test", &root).await.unwrap();
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn an_operator_can_renew_a_certificate_immediately() {
    let port = free_port();
    let pebble = pebble(port).await;
    let origin = origin().await;
    let plan = Plan::new(1, &origin.url()).site(|site| {
        site.hosts = vec!["a.test".into()];
        site.tls = Some("auto".into());
    });
    let listener = listening(port).await;
    let (mut cluster, https) = started(with_https(plan, Some(&pebble))).await;
    let edges = cluster.edges.iter().map(|edge| edge.http).collect();
    let _dns = round_robin(listener, edges);
    let root = pebble.root().await.unwrap();
    pages(&cluster, &https, "a.test", &root).await;
    let control = cluster.control.as_ref().unwrap();
    let path = "/v1/certificates/auto:a.test";
    let first = control.get_admin(path).await.unwrap().json().unwrap();
    let renew = async |name: &str| command(control, &["certificates", "renew", name], None).await;
    let (code, output) = renew("auto:a.test").await;
    assert_eq!(code, 0, "{output}");
    eventually("the certificate is renewed", async || {
        let now = control.get_admin(path).await?.json()?;
        ensure!(now["version"] != first["version"], "{now}");
        // The new certificate is not due for renewal again right away.
        let renews_at = now["renews_at"].as_u64().unwrap_or_default();
        ensure!(renews_at > Clock::system().unix_ms() + 60_000, "{now}");
        Ok(())
    })
    .await
    .unwrap();
    pages(&cluster, &https, "a.test", &root).await;
    let (code, output) = renew("auto:b.test").await;
    assert!(code != 0 && output.contains("no certificate"), "{output}");
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn an_interrupted_order_is_restarted() {
    let port = free_port();
    let pebble = pebble(port).await;
    // The CA's challenge gets no response while this listener is held.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .unwrap();
    let origin = origin().await;
    let plan = Plan::new(1, &origin.url()).site(|site| {
        site.hosts = vec!["a.test".into()];
        site.tls = Some("auto".into());
    });
    let (mut cluster, https) = started(with_https(plan, Some(&pebble))).await;
    let (held, _) = tokio::time::timeout(Duration::from_secs(60), silent.accept())
        .await
        .expect("the CA requests the challenge")
        .unwrap();
    // Kill it in the middle of the order.
    cluster.control().kill9().await.unwrap();
    drop((held, silent));
    let edges = cluster.edges.iter().map(|edge| edge.http).collect();
    // A process that another test is starting holds the old socket until its `exec`.
    let listener = eventually("the port is free", async || {
        Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?)
    });
    let _dns = round_robin(listener.await.unwrap(), edges);
    cluster.control().start().await.unwrap();
    let root = pebble.root().await.unwrap();
    pages(&cluster, &https, "a.test", &root).await;
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn challenges_work_with_an_edge_or_a_control_plane_of_the_previous_release() {
    for is_edge_older in [true, false] {
        let port = free_port();
        let pebble = pebble(port).await;
        let origin = origin().await;
        let plan = Plan::new(1, &origin.url()).site(|site| {
            site.hosts = vec!["a.test".into()];
            site.tls = Some("auto".into());
        });
        let listener = listening(port).await;
        let mut cluster = with_https(plan, Some(&pebble)).prepare().await.unwrap();
        if is_edge_older {
            cluster.edges[0].run_with(&Release::V0_1.binaries());
        } else {
            cluster.control().run_with(&Release::V0_1.binaries());
        }
        let (mut cluster, https) = start(cluster).await;
        let _dns = round_robin(listener, vec![cluster.edges[0].http]);
        pages(&cluster, &https, "a.test", &pebble.root().await.unwrap()).await;
        cluster.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uploaded_certificate_is_replaced_without_a_dropped_connection() {
    let origin = origin().await;
    let plan = Plan::new(2, &origin.url()).site(|site| site.tls = Some("www".into()));
    let (mut cluster, https) = started(with_https(plan, None)).await;
    let control = cluster.control.as_ref().unwrap();
    let now = Clock::system().now();
    let authorities = ["first", "second"].map(|name| Authority::generate(name, now));
    let [first, second] = authorities.each_ref().map(|authority| {
        let chain = certified(authority, &[HOST, "*.site.test"]);
        (cluster.root.clone(), chain)
    });
    let put = async |name: &str, (dir, made): &(std::path::PathBuf, Certificate), chain: &str| {
        let [cert, key] = ["chain.pem", "key.pem"].map(|file| dir.join(file));
        std::fs::write(&cert, chain).unwrap();
        std::fs::write(&key, made.key()).unwrap();
        let cert = cert.display().to_string();
        let key = key.display().to_string();
        let args = ["certificates", "put", name, "--cert", &cert, "--key", &key];
        command(control, &args, None).await
    };
    let whole = first.1.chain().to_owned() + authorities[0].root();
    let (code, output) = put("www", &first, &whole).await;
    assert!(code == 0 && !output.contains("warning"), "{output}");
    let root = authorities[0].root().as_bytes();
    pages(&cluster, &https, HOST, root).await;

    // Requests on an existing connection continue while the certificate is replaced.
    let mut kept = connect_over_tls(https[0], HOST, root).await.unwrap();
    assert_eq!(get_again(&mut kept, HOST, "/a").await.unwrap().status, 200);
    let (_, output) = put("www", &second, second.1.chain()).await;
    assert!(output.contains("intermediate"), "{output}");
    pages(&cluster, &https, HOST, authorities[1].root().as_bytes()).await;
    assert_eq!(get_again(&mut kept, HOST, "/a").await.unwrap().status, 200);

    // Mistakes are refused with the reason.
    let of_another = certified(&authorities[0], &["other.test"]);
    let sent = (cluster.root.clone(), of_another.clone());
    let (code, output) = put("www", &sent, of_another.chain()).await;
    assert!(code != 0 && output.contains("other.test"), "{output}");
    let (code, output) = command(control, &["certificates", "delete", "www"], None).await;
    assert!(code != 0 && output.contains("in use by site"), "{output}");
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_need_their_own_role_and_the_api_never_returns_private_keys() {
    let origin = origin().await;
    let plan = Plan::new(1, &origin.url()).site(|site| site.tls = Some("internal".into()));
    let (mut cluster, https) = started(with_https(plan, None)).await;
    let control = cluster.control.as_ref().unwrap();
    let root = eventually("the cluster has a CA", async || {
        let root = control.get_admin("/v1/certificate-authority").await?;
        ensure!(root.status == 200, "{}", root.text());
        Ok(root.body)
    })
    .await
    .unwrap();
    pages(&cluster, &https, HOST, &root).await;
    pages(&cluster, &https, "any.site.test", &root).await;

    let ops = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let role = [
        "--name",
        "certbot",
        "--role",
        "certificates",
        "--certificate",
        "shop",
    ];
    let certbot = create_token(control, &role, Some(&ops)).await;
    let authority = Authority::generate("x", Clock::system().now());
    let shop = certified(&authority, &["shop.test"]);
    let body = json!({"certificate": shop.chain(), "key": shop.key()});
    for (method, path, token, status) in [
        (Method::PUT, "/v1/certificates/shop", None, 401),
        (Method::PUT, "/v1/certificates/shop", Some(&*certbot), 201),
        (Method::PUT, "/v1/certificates/other", Some(&certbot), 403),
        (
            Method::DELETE,
            "/v1/certificates/other",
            Some(&certbot),
            403,
        ),
        (Method::PUT, "/v1/sites/shop", Some(&certbot), 403),
        (Method::GET, "/v1/certificates/shop", Some(&certbot), 200),
        // Keys are for nodes only: no token gets them.
        (Method::GET, "/v1/sealed-certificates", Some(&ops), 403),
        (Method::GET, "/v1/sealed-certificates", None, 403),
        (Method::DELETE, "/v1/certificates/shop", Some(&certbot), 200),
    ] {
        let body = match method {
            Method::PUT => body.clone(),
            _ => Value::Null,
        };
        let response = call(control, method.clone(), path, token, &body).await;
        let reported = response.text();
        assert_eq!(response.status, status, "{method} {path}: {reported}");
        assert!(!reported.contains("PRIVATE"), "{reported}");
    }
    cluster.stop().await.unwrap();
}
