//! Certificates that an edge obtains from a real ACME CA, and certificates loaded from files.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use certificate::authority::Authority;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    external::pebble::{Pebble, PebbleConfig, connect_over_tls, get_again, get_over_tls},
    nodes::process::{Binaries, Process, eventually, free_port, run},
};
use runtime::clock::Clock;
use tempfile::TempDir;

use crate::installed;

/// A standalone edge that is configured with flags only.
struct Machine {
    http: SocketAddr,
    https: SocketAddr,
    admin: SocketAddr,
    args: Vec<String>,
    process: Option<Process>,
    data: TempDir,
    origin: Origin,
}

impl Machine {
    /// Prepares the edge without starting it. `http` is the port that the CA sends challenges to.
    async fn new(http: u16) -> Self {
        let origin = Origin::start().await.unwrap();
        origin.route("/", MockResponse::bytes("welcome"));
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let http = at(http);
        let https = at(free_port());
        let admin = at(free_port());
        let data = tempfile::Builder::new().prefix("cdn-").tempdir().unwrap();
        let args = [
            ("--origin", origin.url()),
            ("--listen", http.to_string()),
            ("--https", https.to_string()),
            ("--admin", admin.to_string()),
            ("--data-dir", data.path().join("data").display().to_string()),
        ];
        let args = args
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value]);
        Self {
            http,
            https,
            admin,
            args: args.collect(),
            process: None,
            data,
            origin,
        }
    }

    fn flag(mut self, name: &str, value: impl ToString) -> Self {
        self.args.extend([name.to_owned(), value.to_string()]);
        self
    }

    fn certified_by(self, pebble: &Pebble) -> Self {
        self.flag("--acme-directory", &pebble.directory)
            .flag("--acme-ca", pebble.ca.display())
    }

    async fn start(&mut self) {
        let binary = &Binaries::find().await.unwrap().edge_node;
        let args: Vec<_> = self.args.iter().map(String::as_str).collect();
        let process = Process::start("edge", binary, &args, &[("RUST_LOG", "info")]);
        self.process = Some(process.unwrap());
        eventually("the edge is ready", async || {
            let ready = format!("http://{}/readyz", self.admin);
            ensure!(Client::new().get(&ready).await?.status == 200);
            Ok(())
        })
        .await
        .unwrap();
    }

    async fn restart(&mut self) {
        let mut process = self.process.take().unwrap();
        assert!(process.terminate().await.unwrap().success());
        self.start().await;
    }

    /// Returns the status of a request over HTTPS.
    async fn page(&self, host: &str, root: &[u8]) -> Result<u16> {
        Ok(get_over_tls(self.https, host, "/", root).await?.status)
    }

    async fn first_page(&self, host: &str, root: &[u8]) {
        let page = async || {
            let status = self.page(host, root).await?;
            ensure!(status == 200, "{status}");
            Ok(())
        };
        eventually("the first page over HTTPS", page).await.unwrap();
    }

    /// Returns the expiry time of the certificate for `name`, once the metrics have it.
    async fn expiry_s(&self, name: &str) -> f64 {
        let metrics = format!("http://{}/metrics", self.admin);
        let wanted = format!("edge_certificate_expiry_timestamp_seconds{{name=\"{name}\"");
        let expiry = eventually("the metrics have the certificate", async || {
            let text = Client::new().get(&metrics).await?.text();
            let line = text.lines().find(|line| line.starts_with(&wanted));
            let value = line.and_then(|line| line.rsplit(' ').next());
            Ok(value.context("no such certificate")?.parse::<f64>()?)
        });
        expiry.await.unwrap()
    }

    fn has_logged(&self, text: &str) -> bool {
        let log = self.process.as_ref().unwrap().log();
        !log.matching(text).is_empty()
    }

    /// Waits until the log contains `text`. The line may appear shortly after the visible effect.
    async fn wait_for_log(&self, text: &str) {
        let output = eventually(text, async || {
            ensure!(self.has_logged(text));
            Ok(())
        });
        output.await.unwrap();
    }
}

async fn start_ca(rules: PebbleConfig) -> Pebble {
    let pebble = installed("pebble");
    let dns = installed("pebble-challtestsrv");
    Pebble::start(&pebble, &dns, &rules).await.unwrap()
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn a_fresh_edge_has_https_without_another_command() {
    let http_port = free_port();
    let mut pebble = start_ca(PebbleConfig {
        http_port,
        ..PebbleConfig::default()
    })
    .await;
    let root = pebble.root().await.unwrap();
    let mut edge = Machine::new(http_port)
        .await
        .flag("--acme-contact", "you@example.com")
        .flag("--host", "www.example.test")
        .certified_by(&pebble);
    edge.start().await;
    edge.first_page("www.example.test", &root).await;
    assert!(edge.page("other.example.test", &root).await.is_err());

    // A restart needs no CA.
    let ordered = edge.data.path().join("data/certificates/ordered");
    eventually("the certificate is saved", async || {
        let file = std::fs::read_dir(&ordered)?.next().context("no file")??;
        ensure!(std::fs::read_to_string(file.path())?.contains("BEGIN CERTIFICATE"));
        Ok(())
    })
    .await
    .unwrap();
    pebble.stop().await.unwrap();
    edge.restart().await;
    assert_eq!(edge.page("www.example.test", &root).await.unwrap(), 200);

    // Switching CAs, as after a trial with a staging CA, replaces the certificate immediately.
    let rules = PebbleConfig {
        http_port,
        ..PebbleConfig::default()
    };
    let other = start_ca(rules).await;
    let of_first = [pebble.directory.clone(), pebble.ca.display().to_string()];
    let of_other = [other.directory.clone(), other.ca.display().to_string()];
    for arg in &mut edge.args {
        if let Some(at) = of_first.iter().position(|first| first == arg) {
            arg.clone_from(&of_other[at]);
        }
    }
    edge.restart().await;
    edge.first_page("www.example.test", &other.root().await.unwrap())
        .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn a_certificate_is_ordered_on_the_first_request_for_a_name() {
    let http_port = free_port();
    let pebble = start_ca(PebbleConfig {
        http_port,
        blocklist: vec!["blocked.example.com".to_owned()],
        ..PebbleConfig::default()
    })
    .await;
    let root = pebble.root().await.unwrap();
    let mut edge = Machine::new(http_port).await.certified_by(&pebble);
    edge.start().await;
    // The first handshake waits for the certificate; concurrent ones wait for the same order.
    let visits = (0..3).map(|_| edge.page("shop.example.com", &root));
    for status in futures_util::future::join_all(visits).await {
        assert_eq!(status.unwrap(), 200);
    }
    assert!(edge.page("printer.lan", &root).await.is_err());
    assert!(edge.page("blocked.example.com", &root).await.is_err());
    edge.wait_for_log("rejectedIdentifier").await;
    let ordered = pebble.log().matching("Issued certificate").len();
    assert_eq!(ordered, 1);

    // The origin's own ACME client gets its challenges, without a redirect to HTTPS.
    let path = "/.well-known/acme-challenge/abc";
    edge.origin.route(path, MockResponse::bytes("abc.origin"));
    let get = async |path: &str| {
        let client = Client::new();
        let url = format!("http://{}{path}", edge.http);
        client
            .get_with(&url, &[("host", "shop.example.com")])
            .await
            .unwrap()
    };
    assert_eq!(get(path).await.text(), "abc.origin");
    assert_eq!(get("/.well-known/acme-challenge/../../a").await.status, 301);
    let own = get("/.well-known/acme-challenge/geo-cdn-self-check")
        .await
        .text();
    assert!(own.starts_with("geo-cdn-self-check."), "{own}");
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn a_certificate_is_renewed_under_load_without_a_failed_request() {
    let http_port = free_port();
    let pebble = start_ca(PebbleConfig {
        http_port,
        validity_s: Some(36),
        ..PebbleConfig::default()
    })
    .await;
    let root = pebble.root().await.unwrap();
    let name = "www.example.test";
    let mut edge = Machine::new(http_port)
        .await
        .flag("--host", name)
        .certified_by(&pebble);
    edge.start().await;
    edge.first_page(name, &root).await;
    let mut kept = connect_over_tls(edge.https, name, &root).await.unwrap();
    for _ in 0..2 {
        let before_s = edge.expiry_s(name).await;
        eventually("the certificate is renewed", async || {
            // Every request must succeed, on the existing connection and on new ones.
            assert_eq!(edge.page(name, &root).await.unwrap(), 200);
            let again = get_again(&mut kept, name, "/").await.unwrap();
            assert_eq!(again.status, 200);
            let now_s = edge.expiry_s(name).await;
            ensure!(now_s > before_s, "{now_s}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs pebble")]
async fn the_next_directory_is_tried_when_the_first_is_down_or_needs_an_account() {
    let http_port = free_port();
    // Newer versions of Pebble refuse a key of less than 32 bytes.
    let secret = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wE";
    let external = ("kid-1".to_owned(), secret.to_owned());
    let rules = PebbleConfig {
        http_port,
        ..PebbleConfig::default()
    };
    let bound = PebbleConfig {
        http_port,
        external: Some(external.clone()),
        ..PebbleConfig::default()
    };
    let mut down = start_ca(rules).await;
    let bound = start_ca(bound).await;
    down.stop().await.unwrap();
    let root = bound.root().await.unwrap();
    let edge = Machine::new(http_port).await;
    let key = edge.data.path().join("eab");
    std::fs::write(&key, &external.1).unwrap();
    let config = edge.data.path().join("edge.toml");
    let directories = format!(
        "[acme]\ndirectories = [\n  {{ url = '{}', ca_file = '{}' }},\n  {{ url = '{}', ca_file = '{}', \
         eab_key_id = 'kid-1', eab_key_file = '{}' }},\n]\n",
        down.directory,
        down.ca.display(),
        bound.directory,
        bound.ca.display(),
        key.display()
    );
    std::fs::write(&config, directories).unwrap();
    let mut edge = edge
        .flag("--config", config.display())
        .flag("--host", "www.example.test");
    edge.start().await;
    edge.first_page("www.example.test", &root).await;
    edge.wait_for_log("certificate not ordered").await;
}

#[tokio::test]
#[ignore = "slow: needs Pebble 2.7 or later, as in `.ci/run newer_servers`"]
async fn a_newer_ca_applies_the_profile_and_suggests_when_to_renew() {
    const DAY_S: u64 = 86_400;
    let http_port = free_port();
    let profiles = [("default", 90), ("long", 365), ("shortlived", 6)];
    let pebble = start_ca(PebbleConfig {
        http_port,
        profiles: profiles
            .map(|(name, days)| (name.to_owned(), days * DAY_S))
            .to_vec(),
        ..PebbleConfig::default()
    })
    .await;
    let edge = Machine::new(http_port).await;
    let config = edge.data.path().join("edge.toml");
    let directories = format!(
        "[acme]\ndirectories = [{{ url = '{}', ca_file = '{}', profile = 'shortlived' }}]\n",
        pebble.directory,
        pebble.ca.display(),
    );
    std::fs::write(&config, directories).unwrap();
    let name = "www.example.test";
    let mut edge = edge.flag("--config", config.display()).flag("--host", name);
    edge.start().await;
    edge.first_page(name, &pebble.root().await.unwrap()).await;
    let left_s = edge.expiry_s(name).await as u64 - Clock::system().unix_ms() / 1_000;
    assert!((5 * DAY_S..=6 * DAY_S).contains(&left_s), "{left_s}");

    let ordered = edge.data.path().join("data/certificates/ordered");
    eventually("the CA's renewal window is stored", async || {
        let file = std::fs::read_dir(&ordered)?.next().context("no file")??;
        ensure!(std::fs::read_to_string(file.path())?.contains("\"window\""));
        Ok(())
    })
    .await
    .unwrap();
}

/// Writes the files of a certificate for `name` that was issued `ago` and is valid for a week.
fn write_pem(authority: &Authority, name: &str, ago: Duration, dir: &Path) {
    let made = authority.issue(&[name.to_owned()], Clock::system().now() - ago);
    let made = made.unwrap();
    std::fs::write(dir.join("cert.pem"), made.chain()).unwrap();
    std::fs::write(dir.join("key.pem"), made.key()).unwrap();
}

#[tokio::test]
async fn certificate_files_are_reloaded_while_connections_stay_open() {
    let authority = Authority::generate("Test", Clock::system().now());
    let root = authority.root().as_bytes();
    let edge = Machine::new(free_port()).await;
    let dir = edge.data.path().to_owned();
    write_pem(&authority, "old.test", Duration::ZERO, &dir);
    let mut edge = edge
        .flag("--cert", dir.join("cert.pem").display())
        .flag("--key", dir.join("key.pem").display());
    edge.start().await;
    let mut kept = connect_over_tls(edge.https, "old.test", root)
        .await
        .unwrap();
    assert_eq!(
        get_again(&mut kept, "old.test", "/").await.unwrap().status,
        200
    );

    std::fs::write(dir.join("key.pem"), "half a k").unwrap();
    eventually("the broken file is reported", async || {
        ensure!(edge.has_logged("write both files again"));
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.page("old.test", root).await.unwrap(), 200);

    write_pem(&authority, "new.test", Duration::ZERO, &dir);
    edge.first_page("new.test", root).await;
    assert_eq!(
        get_again(&mut kept, "old.test", "/").await.unwrap().status,
        200
    );

    // An expired certificate is still served, so that browsers show the cause; the log explains the fix.
    let month = Duration::from_secs(30 * 24 * 3600);
    write_pem(&authority, "late.test", month, &dir);
    eventually("the client sees an expired certificate", async || {
        let refused = edge.page("late.test", root).await.err();
        let refused = refused.context("the request succeeded")?;
        ensure!(format!("{refused:#}").contains("expired"), "{refused:#}");
        Ok(())
    })
    .await
    .unwrap();
    eventually("the log has a hint", async || {
        ensure!(edge.has_logged("renew its files"));
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_missing_intermediate_is_reported_by_check_and_in_the_log() {
    let authority = Authority::generate("Test", Clock::system().now());
    let edge = Machine::new(free_port()).await;
    let dir = edge.data.path().to_owned();
    write_pem(&authority, "a.test", Duration::ZERO, &dir);
    let mut edge = edge
        .flag("--cert", dir.join("cert.pem").display())
        .flag("--key", dir.join("key.pem").display());
    let binary = &Binaries::find().await.unwrap().edge_node;
    let args = ["check"]
        .into_iter()
        .chain(edge.args.iter().map(String::as_str));
    let (_, output) = run(binary, &args.collect::<Vec<_>>(), &[]).await.unwrap();
    let problem = "the intermediate certificate CN=Test is missing";
    assert!(output.contains(problem), "{output}");
    edge.start().await;
    edge.wait_for_log(problem).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs curl and openssl")]
async fn each_client_gets_a_certificate_whose_key_it_supports() {
    let edge = Machine::new(free_port()).await;
    let dir = edge.data.path().display().to_string();
    let run_line = async |program: &str, line: String| {
        let args: Vec<_> = line.split(' ').collect();
        let (status, output) = run(&installed(program), &args, &[]).await.unwrap();
        assert!(status.success(), "{line}: {output}");
    };
    let mut tables = String::new();
    for (name, key, days) in [
        ("RSA", "rsa:2048", 1),
        ("ECDSA", "ec -pkeyopt ec_paramgen_curve:P-256", 2),
    ] {
        let cert = format!("{dir}/{name}.crt");
        let key_file = format!("{dir}/{name}.key");
        let subject = "-subj /CN=a.test -addext subjectAltName=DNS:a.test";
        let line = format!(
            "req -x509 -nodes -newkey {key} -days {days} {subject} -keyout {key_file} -out {cert}"
        );
        run_line("openssl", line).await;
        tables += &format!("[[certificate]]\ncert = '{cert}'\nkey = '{key_file}'\n");
    }
    let config = format!("{dir}/edge.toml");
    std::fs::write(&config, tables).unwrap();
    let mut edge = edge.flag("--config", config);
    edge.start().await;
    for name in ["RSA", "ECDSA"] {
        let line = format!(
            "-fsS --noproxy * --tls-max 1.2 --ciphers ECDHE+a{name} --cacert {dir}/{name}.crt --connect-to ::{} \
             https://a.test/",
            edge.https
        );
        run_line("curl", line).await;
    }
}

#[tokio::test]
async fn the_internal_ca_serves_private_names_immediately() {
    let edge = Machine::new(free_port()).await;
    let config = edge.data.path().join("edge.toml");
    let site = "[[site]]\nname = 'a'\nhosts = ['*.a.internal', '127.0.0.1']\ntls = 'internal'\norigins = ['ORIGIN']\n";
    std::fs::write(&config, site.replace("ORIGIN", &edge.args[1])).unwrap();
    let mut edge = edge.flag("--config", config.display());
    edge.args.drain(..2);
    edge.start().await;
    let binary = &Binaries::find().await.unwrap().edge_node;
    let args = [
        "root",
        "--config",
        &config.display().to_string(),
        "--data-dir",
    ];
    let data = edge.data.path().join("data").display().to_string();
    let args: Vec<_> = args.into_iter().chain([&*data]).collect();
    let (status, root) = run(binary, &args, &[]).await.unwrap();
    assert!(status.success(), "{root}");
    assert_eq!(
        edge.page("www.a.internal", root.as_bytes()).await.unwrap(),
        200
    );
    assert!(edge.page("www.b.internal", root.as_bytes()).await.is_err());
    // A client that connects to an IP address sends no SNI.
    assert_eq!(edge.page("127.0.0.1", root.as_bytes()).await.unwrap(), 200);
    // Plain HTTP is redirected, whether or not the name was requested over HTTPS before.
    let plain = format!("http://{}/", edge.http);
    for host in ["www.a.internal", "new.a.internal"] {
        let response = Client::new().get_with(&plain, &[("host", host)]).await;
        assert_eq!(response.unwrap().status, 301, "{host}");
    }
}

#[tokio::test]
async fn invalid_tls_settings_are_rejected_with_a_hint() {
    let binary = &Binaries::find().await.unwrap().edge_node;
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate("Test", Clock::system().now());
    write_pem(&authority, "a.test", Duration::ZERO, dir.path());
    let file = |name: &str| dir.path().join(name).display().to_string();
    let cert = file("cert.pem");
    let key = file("key.pem");
    let alone = ["--origin", "http://127.0.0.1:1", "--https", "127.0.0.1:0"];
    for (more, reason) in [
        (&["--cert", &cert, "--key", &cert][..], "no private key"),
        (&["--cert", "/nonexistent", "--key", &key], "/nonexistent"),
        (&["--acme-directory", "http://a.test/dir"], "https://"),
        (&["--acme-contact", "you"], "mail address"),
        (
            &[
                "--acme-directory",
                "https://a.test/dir",
                "--acme-ca",
                "/nonexistent",
            ],
            "/nonexistent",
        ),
    ] {
        let args: Vec<_> = ["check"]
            .into_iter()
            .chain(alone)
            .chain(more.iter().copied())
            .collect();
        let (status, output) = run(binary, &args, &[]).await.unwrap();
        assert!(
            !status.success() && output.contains(reason),
            "{more:?}: {output}"
        );
    }
    let args = [
        "check",
        "--acme-contact",
        "you@example.com",
        "--host",
        "www.example.com",
    ];
    let args: Vec<_> = args.into_iter().chain(alone).collect();
    let (status, output) = run(binary, &args, &[]).await.unwrap();
    assert!(
        status.success() && output.contains("# www.example.com: ordered"),
        "{output}"
    );
}
