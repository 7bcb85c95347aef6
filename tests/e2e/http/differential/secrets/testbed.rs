//! A cluster in front of the model servers, with the sites of many scenarios.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    path::Path,
    sync::Arc,
};

use certificate::authority::Authority;
use harness::{
    links::proxy::Proxy,
    nodes::{
        cluster::Cluster,
        process::{Process, free_port, run},
    },
};
use runtime::clock::Clock;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use site::Site;
use toml::{Table, Value};

use super::{
    environment::{Environment, OFFICE},
    history::Request,
    scenario::Scenario,
    servers::Servers,
    site::DOMAIN,
};
use crate::http::differential::layout::{EDGES, Layout};

pub(super) struct Testbed {
    pub(super) servers: Servers,
    pub(super) tls: ClientConfig,
    /// The HTTPS listeners of the edges that have one.
    https: Vec<SocketAddr>,
    _connector: Option<Process>,
    pub(super) cluster: Cluster,
}

impl Testbed {
    /// Generates the scenarios of `seeds`, and starts a cluster with their sites.
    pub(super) async fn start(layout: Layout, seeds: Range<u64>) -> (Self, Vec<Scenario>) {
        let servers = Servers::start().await;
        let mut cluster = layout.plan(&servers.origin.url()).prepare().await.unwrap();
        let environment = environment(layout, &servers, &cluster);
        let scenarios = Vec::from_iter(
            seeds
                .clone()
                .map(|seed| Scenario::generate(seed, &environment)),
        );
        scenarios.iter().for_each(|scenario| servers.add(scenario));

        let mut sites = Vec::from_iter(scenarios.iter().map(|scenario| scenario.site.clone()));
        let node = cluster.nodes().next().unwrap();
        remove_unknown_keys(&mut sites, &node.binary).await;
        let mut config = node.read_config().unwrap();
        config.insert("site".into(), Value::try_from(sites).unwrap());
        node.write_config(&config).unwrap();

        let (certificate, tls) = certificate(&cluster.root);
        let listeners = EDGES - usize::from(layout == Layout::Tunnel);
        let mut https = Vec::new();
        for edge in cluster.edges.iter().take(listeners) {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
            edge.configure("listen", "https", address.to_string())
                .unwrap();
            let mut config = edge.read_config().unwrap();
            config.insert("certificate".into(), vec![certificate.clone()].into());
            edge.write_config(&config).unwrap();
            https.push(address);
        }
        let started = layout.start(&mut cluster, &servers.origin.url()).await;
        let connector =
            started.unwrap_or_else(|error| panic!("{layout:?}, seeds {seeds:?}: {error:#}"));
        let testbed = Self {
            servers,
            tls,
            https,
            _connector: connector,
            cluster,
        };
        (testbed, scenarios)
    }

    /// Returns the listener for `request`.
    pub(super) fn listener(&self, request: &Request) -> SocketAddr {
        if request.protocol.has_tls {
            self.https[request.edge % self.https.len()]
        } else {
            self.cluster.edges[request.edge % self.cluster.edges.len()].http
        }
    }
}

/// Removes the keys that `program` is too old for, so that the test can show the leaks of an earlier release.
async fn remove_unknown_keys(sites: &mut [Site], program: &Path) {
    let (_, version) = run(program, &["--version"], &[]).await.unwrap();
    if version.contains(" 0.2.") || version.contains(" 0.3.") {
        sites.iter_mut().for_each(|site| site.prefetch = None);
    }
    if version.contains(" 0.2.") {
        for site in sites {
            site.harmless = Default::default();
        }
    }
}

fn environment(layout: Layout, servers: &Servers, cluster: &Cluster) -> Environment {
    let file = |name: &str, text: &str| {
        let path = cluster.root.join(name);
        fs::write(&path, text).unwrap();
        path
    };
    Environment {
        origin: (cluster.origin_link()).map_or_else(|| servers.origin.address(), Proxy::address),
        spare_origin: servers.spare_origin.address(),
        http2_origin: servers.http2_origin.address,
        storage: servers.storage.address(),
        sign_on: servers.sign_on.address(),
        http2_sign_on: servers.http2_sign_on.address,
        firewall: servers.firewall.address(),
        address_list: file("office.txt", OFFICE),
        origin_secret: file("origin.key", "e4d909c290d0fb1ca068ffaddf22cbd0"),
        has_tunnel: layout == Layout::Tunnel,
        is_standalone: layout == Layout::Standalone,
    }
}

/// Writes a certificate for all sites. Returns its `[[certificate]]`, and the settings of a client that trusts it.
fn certificate(directory: &Path) -> (Table, ClientConfig) {
    let now = Clock::system().now();
    let authority = Authority::generate("test", now);
    let issued = authority.issue(&[format!("*.{DOMAIN}")], now).unwrap();
    let mut table = Table::from_iter([("name".to_owned(), DOMAIN.into())]);
    for (key, text) in [("cert", issued.chain()), ("key", issued.key())] {
        let path = directory.join(format!("{key}.pem"));
        fs::write(&path, text).unwrap();
        table.insert(key.to_owned(), path.display().to_string().into());
    }
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.root().as_bytes()).unwrap())
        .unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    (table, tls)
}
