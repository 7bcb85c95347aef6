//! A real ACME CA on loopback: `pebble`, with a DNS server that resolves every name to this machine.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use certificate::authority::Authority;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use runtime::{
    clock::Clock,
    net::{Net as _, SystemNet},
};
use serde_json::json;
use tempfile::TempDir;
use tls::client::Connector;

use crate::{
    clients::client::Response,
    nodes::process::{Process, eventually, free_port, run},
};

/// The CA's configuration.
#[derive(Clone, Debug, Default)]
pub struct PebbleConfig {
    /// The port for challenges, instead of 80.
    pub http_port: u16,
    /// How long its certificates are valid; years when absent.
    pub validity_s: Option<u64>,
    /// Its profiles, each with the validity of its certificates. Pebble 2.4 has none.
    pub profiles: Vec<(String, u64)>,
    /// The required external account binding: the identifier of a key, and the key in base64.
    pub external: Option<(String, String)>,
    /// Names that it refuses to certify.
    pub blocklist: Vec<String>,
    /// The resolver to use instead of one that resolves every name to this machine.
    pub resolver: Option<SocketAddr>,
}

/// The running CA. Dropping it kills it.
pub struct Pebble {
    /// URL of its directory.
    pub directory: String,
    /// A PEM file with the CA that signed its own server certificate.
    pub ca: PathBuf,
    management: SocketAddr,
    binary: PathBuf,
    config: PathBuf,
    resolver: String,
    process: Option<Process>,
    _dns: Process,
    _root: TempDir,
}

impl Pebble {
    /// Starts the executables `pebble` and `pebble-challtestsrv`; ready when it returns.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be started, or do not respond within a minute.
    pub async fn start(pebble: &Path, dns: &Path, rules: &PebbleConfig) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("pebble-").tempdir()?;
        let file = |name: &str| root.path().join(name);
        let [ca, certificate, key, config] =
            ["ca.pem", "server.pem", "server.key", "config.json"].map(file);
        let now = Clock::system().now();
        let authority = Authority::generate("pebble", now);
        let own = authority.issue(&["127.0.0.1".to_owned()], now)?;
        std::fs::write(&ca, authority.root())?;
        std::fs::write(&certificate, own.chain())?;
        std::fs::write(&key, own.key())?;
        let [at, management] =
            [(); 2].map(|()| SocketAddr::from((Ipv4Addr::LOCALHOST, free_port())));
        let keys = rules.external.iter().cloned();
        let mut settings = json!({
            "listenAddress": at.to_string(),
            "managementListenAddress": management.to_string(),
            "certificate": certificate,
            "privateKey": key,
            "httpPort": rules.http_port,
            "tlsPort": 1,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": rules.external.is_some(),
            "externalAccountMACKeys": keys.collect::<std::collections::BTreeMap<_, _>>(),
            "domainBlocklist": rules.blocklist,
        });
        if let Some(validity_s) = rules.validity_s {
            settings["certificateValidityPeriod"] = validity_s.into();
            // Later versions read only this, and choose one of several profiles at random.
            settings["profiles"] = json!({"default": {"validityPeriod": validity_s}});
        }
        for (name, validity_s) in &rules.profiles {
            settings["profiles"][name] = json!({"validityPeriod": validity_s});
        }
        std::fs::write(&config, json!({ "pebble": settings }).to_string())?;

        let resolver = format!("{}:{}", Ipv4Addr::LOCALHOST, free_port());
        let dns_management = format!("{}:{}", Ipv4Addr::LOCALHOST, free_port());
        let (_, usage) = run(dns, &["-h"], &[]).await?;
        let dns_flag = if usage.contains("-dnsserver") {
            "-dnsserver"
        } else {
            "-dns01"
        };
        let mut args = vec![
            dns_flag,
            &resolver,
            "-management",
            &dns_management,
            "-defaultIPv6=",
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
        ];
        args.extend(usage.contains("-doh").then_some("-doh="));
        let dns = Process::start("pebble-challtestsrv", dns, &args, &[])?;
        let mut started = Self {
            directory: format!("https://{at}/dir"),
            ca,
            management,
            binary: pebble.to_owned(),
            config,
            resolver: rules.resolver.map_or(resolver, |other| other.to_string()),
            process: None,
            _dns: dns,
            _root: root,
        };
        started.restart().await?;
        Ok(started)
    }

    /// Restarts the CA, which loses all accounts.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be started, or does not respond within a minute.
    pub async fn restart(&mut self) -> Result<()> {
        self.stop().await?;
        let config = self.config.to_string_lossy().into_owned();
        let args = ["-config", &config, "-dnsserver", &self.resolver];
        // Reject a fifth of all nonces, as busy CAs sometimes do.
        let env = [
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_WFE_NONCEREJECT", "20"),
            // Pebble 2.4 can deadlock if it completes an order while another thread shows it (letsencrypt/pebble#554).
            ("GOMAXPROCS", "1"),
            ("GODEBUG", "asyncpreemptoff=1"),
        ];
        self.process = Some(Process::start("pebble", &self.binary, &args, &env)?);
        eventually("pebble", async || self.root().await).await?;
        Ok(())
    }

    /// Kills the CA.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub async fn stop(&mut self) -> Result<()> {
        match self.process.take() {
            Some(mut process) => process.kill9().await,
            None => Ok(()),
        }
    }

    /// Returns the root of the certificates that it issues, as PEM. The root changes with every start.
    ///
    /// # Errors
    ///
    /// Fails if the CA does not respond.
    pub async fn root(&self) -> Result<Vec<u8>> {
        let ca = std::fs::read(&self.ca)?;
        let response = get_over_tls(self.management, "127.0.0.1", "/roots/0", &ca).await?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(response.body.to_vec())
    }

    /// Returns its log.
    ///
    /// # Panics
    ///
    /// The process is not running.
    pub fn log(&self) -> crate::nodes::process::Log {
        self.process
            .as_ref()
            .expect("Pebble is running")
            .log()
            .clone()
    }
}

/// GET over TLS on a new connection to `at`. The server needs a certificate for `host` that `ca` (PEM) has signed.
///
/// # Errors
///
/// Fails if the handshake fails, or no complete response arrives within 30 seconds.
pub async fn get_over_tls(at: SocketAddr, host: &str, path: &str, ca: &[u8]) -> Result<Response> {
    let exchange = async {
        let mut sender = connect_over_tls(at, host, ca).await?;
        get_again(&mut sender, host, path).await
    };
    let limit = std::time::Duration::from_secs(30);
    tokio::time::timeout(limit, exchange).await?
}

/// A keep-alive TLS connection.
pub type TlsConnection = hyper::client::conn::http1::SendRequest<Empty<bytes::Bytes>>;

/// Connects as [`get_over_tls`] does.
///
/// # Errors
///
/// There is no certificate for `host`, or no connection.
pub async fn connect_over_tls(at: SocketAddr, host: &str, ca: &[u8]) -> Result<TlsConnection> {
    let tls = Connector::new(Some(ca)).map_err(anyhow::Error::msg)?;
    let stream = SystemNet.connect(&at.to_string()).await?;
    let stream = tls.connect(stream, host).await.context("handshake")?;
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    runtime::spawn(connection);
    Ok(sender)
}

/// Sends a GET on an existing connection.
///
/// # Errors
///
/// Fails if the response is incomplete.
pub async fn get_again(sender: &mut TlsConnection, host: &str, path: &str) -> Result<Response> {
    let request = Request::get(path).header("host", host).body(Empty::new())?;
    sender.ready().await?;
    let (parts, body) = sender.send_request(request).await?.into_parts();
    Ok(Response {
        status: parts.status.as_u16(),
        headers: parts.headers,
        body: body.collect().await?.to_bytes(),
    })
}
