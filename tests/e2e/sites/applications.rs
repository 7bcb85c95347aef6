//! Real applications behind a preset, with no other rules.

mod apt;
mod gitea;
mod nextjs;
mod wordpress;

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use cluster::site::preset::Preset;
use harness::{
    external::browser::Page,
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{checkout, eventually, run},
    },
};
use settings::quantity::Span;
use tokio::net::TcpStream;

use crate::{SECOND, installed, started};

/// Starts three edges and a control plane for `host`, once the origin on `port` accepts connections.
async fn cluster_for(preset: Preset, host: &str, port: u16) -> Cluster {
    let connect = async || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?);
    eventually("the origin listens", connect).await.unwrap();
    let plan = Plan::new(3, &format!("http://127.0.0.1:{port}")).site(|site| {
        site.hosts = vec![host.to_owned()];
        site.shield = None;
        site.preset = Some(preset);
        if preset == Preset::Wordpress {
            // Longer than any test waits, so that only a purge can change a cached page.
            site.default_ttl = Span(600 * SECOND);
        }
    });
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    cluster
}

/// Starts a browser that connects to `edge` for every host.
async fn browser_at(edge: &Node) -> Page {
    let rules = format!("--host-resolver-rules=MAP * {}", edge.http);
    let page = Page::start_with(&installed("chromium"), &[&rules]).await;
    page.unwrap()
}

/// Runs a program, and panics with its output if it fails.
async fn succeed(program: &str, args: &[&str], env: &[(&str, &str)]) {
    let (status, output) = run(&installed(program), args, env).await.unwrap();
    assert!(status.success(), "{program} {args:?}: {output}");
}

/// Returns the path of a file that belongs to these tests.
fn fixture(name: impl AsRef<Path>) -> PathBuf {
    checkout().join("tests/e2e/sites/applications").join(name)
}
