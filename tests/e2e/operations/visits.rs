//! `doctor` visits the addresses of the sites' hosts. The control plane runs in the test, on a network with scripted DNS
//! records and port forwarding.

use std::{
    collections::HashMap,
    fs, io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use anyhow::{Context, ensure};
use async_trait::async_trait;
use control_plane::{
    config::ConfigFile,
    control::{Control, Environment},
};
use harness::{
    doubles::origin::Origin,
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Release, eventually, free_port},
    },
};
use runtime::{
    clock::Clock,
    net::{BoxStream, Datagrams, Listener, Net, SystemNet},
};
use serde_json::json;

use crate::started;

/// A network in which `site.test` resolves to the forwarded addresses, and which has no way out.
#[derive(Default)]
struct Internet(Mutex<HashMap<SocketAddr, SocketAddr>>);

impl Internet {
    fn forward(&self, ports: &[(&str, SocketAddr)]) {
        let ports = ports.iter().map(|(from, to)| (from.parse().unwrap(), *to));
        *self.0.lock().unwrap() = ports.collect();
    }
}

#[async_trait]
impl Net for Internet {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        SystemNet.listen(at).await
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        let to = to.parse().map_err(io::Error::other)?;
        let to = self.0.lock().unwrap().get(&to).copied().unwrap_or(to);
        if to.ip().is_loopback() {
            SystemNet.connect(&to.to_string()).await
        } else {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        SystemNet.datagrams(at).await
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let records: Vec<_> = self.0.lock().unwrap().keys().copied().collect();
        match name.parse() {
            Ok(address) => Ok(vec![address]),
            _ if name.contains(HOST) && !records.is_empty() => Ok(records),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// Gives the plan's only edge an HTTPS listener, and its site a certificate and a rule that denies everybody.
fn with_https(plan: Plan) -> (Plan, SocketAddr) {
    let https = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let plan = plan.edge_setting("listen", "https", https.to_string());
    let plan = plan.edge_setting("cache", "disk", "64MiB").site(|site| {
        site.tls = Some("internal".to_owned());
        site.access = serde_json::from_value(json!([{"action": "deny"}])).unwrap();
    });
    (plan, https)
}

/// Starts the cluster, with its control plane on `internet`.
async fn start(cluster: &mut Cluster, internet: Arc<Internet>) {
    let text = fs::read_to_string(&cluster.control().config).unwrap();
    let file: ConfigFile = toml::from_str(&text).unwrap();
    let environment = Environment {
        net: internet,
        clock: Clock::system(),
    };
    let control = Control::build(file.check("control").unwrap(), environment);
    tokio::spawn(control.await.unwrap().run(std::future::pending()));
    cluster.edges[0].start().await.unwrap();
}

/// Waits until the findings of the visits contain these texts.
async fn finds(control: &Node, expected: &[&str]) {
    eventually(&format!("doctor finds {expected:?}"), async || {
        let report = control.get_admin("/v1/doctor").await?.json()?;
        let problems = report["problems"].as_array().context("no report")?;
        let found = problems.iter().filter_map(|one| one["what"].as_str());
        let found: Vec<_> = found.filter(|what| what.contains(HOST)).collect();
        let is_same = found
            .iter()
            .zip(expected)
            .all(|(what, part)| what.contains(part));
        ensure!(is_same && found.len() == expected.len(), "{report}");
        let has_visited = report["looked_at"].to_string().contains("4 visits");
        ensure!(has_visited || !expected.is_empty(), "{report}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_visit_ends_at_an_edge_of_an_earlier_release() {
    let origin = Origin::start().await.unwrap();
    let (plan, https) = with_https(Plan::new(1, &origin.url()));
    let mut cluster = plan
        .site(|site| site.access.clear())
        .prepare()
        .await
        .unwrap();
    cluster.edges[0].run_with(&Release::V0_2.binaries());
    let internet = Arc::new(Internet::default());
    internet.forward(&[
        ("203.0.113.9:80", cluster.edges[0].http),
        ("203.0.113.9:443", https),
    ]);
    start(&mut cluster, internet).await;
    finds(cluster.control(), &[]).await;
    assert_eq!(origin.received(wire::visit::PATH).len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_what_visitors_get_and_sends_nothing_to_the_origin() {
    let origin = Origin::start().await.unwrap();
    let (plan, https) = with_https(Plan::new(1, &origin.url()));
    let plan = plan.edge_setting("advertise", "addresses", vec!["203.0.113.1"]);
    let mut cluster = plan.prepare().await.unwrap();
    let internet = Arc::new(Internet::default());
    start(&mut cluster, internet.clone()).await;
    // This edge has the same name and the same site, but is not in the cluster.
    let (plan, other_https) = with_https(Plan::standalone(&origin.url()));
    let other = started(plan).await;
    let edge = &cluster.edges[0];
    let other_http = other.edges[0].http;
    let port_80 = ("203.0.113.1:80", edge.http);
    let port_443 = ("203.0.113.1:443", https);
    for (ports, expected) in [
        (&[][..], &["site.test has no address"][..]),
        (&[port_80, port_443], &[]),
        (
            &[port_80],
            &["edge-1 at 203.0.113.1, port 443, accepts no connections"],
        ),
        (
            &[(port_80.0, other_http), (port_443.0, other_https)],
            &[
                "port 443, has an untrusted certificate",
                "port 80, leads to another server",
            ],
        ),
        (
            &[port_80, port_443, ("[2001:db8::80]:80", other_http)],
            &["site.test points to 2001:db8::80, which is not an edge"],
        ),
        // A load balancer.
        (
            &[("203.0.113.9:80", edge.http), ("203.0.113.9:443", https)],
            &[],
        ),
    ] {
        internet.forward(ports);
        finds(cluster.control.as_ref().unwrap(), expected).await;
    }
    assert_eq!(origin.received(wire::visit::PATH).len(), 0);
    assert_eq!(edge.get("/").await.unwrap().status, 301);
    eventually("only the visitor's request is counted", async || {
        ensure!(edge.metric("edge_requests_total", &[]).await? == 1.0);
        Ok(())
    })
    .await
    .unwrap();
}
