//! Real applications behind default settings, a preset, or their site from the manual.

mod apt;
mod django;
mod express;
pub(crate) mod gitea;
mod nextjs;
mod synapse;
mod wordpress;

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use anyhow::Result;
use harness::{
    external::browser::Page,
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{checkout, eventually, run},
    },
};
use settings::quantity::Span;
use site::{Site, preset::Preset};
use tokio::net::TcpStream;

use crate::{SECOND, installed, started};

pub(super) fn page() -> String {
    fs::read_to_string(checkout().join("docs/reference/applications.md")).unwrap()
}

/// Returns the manual's sites for an application.
pub(super) fn documented_sites(name: &str) -> Vec<toml::Value> {
    parse_sites(&documented_block(name))
}

/// Returns the manual's sites for an application, with these replacements. Panics if an origin is not replaced.
pub(super) fn local_sites(name: &str, replacements: &[(String, String)]) -> Vec<toml::Value> {
    let block = documented_block(name);
    for line in block.lines().filter(|line| line.contains("origins")) {
        assert!(
            replacements.iter().any(|(from, _)| line.contains(from)),
            "{line}"
        );
    }
    let replace = |text: String, (from, to): &(String, String)| text.replace(from, to);
    parse_sites(&replacements.iter().fold(block, replace))
}

fn documented_block(name: &str) -> String {
    let page = page();
    let (_, section) = page.split_once(&format!("\n### {name}\n")).unwrap();
    let (_, block) = section.split_once("```toml\n").unwrap();
    let (block, _) = block.split_once("```").unwrap();
    block.to_owned()
}

fn parse_sites(block: &str) -> Vec<toml::Value> {
    let file: toml::Table = block.parse().unwrap();
    file["site"].as_array().unwrap().clone()
}

/// Starts a cluster for `host` with a preset.
async fn cluster_for(preset: Preset, host: &str, port: u16) -> Cluster {
    cluster_with(port, |site| {
        site.hosts = vec![host.to_owned()];
        site.preset = Some(preset);
        if preset == Preset::Wordpress {
            // Longer than any test waits, so that only a purge can change a cached page.
            site.default_ttl = Span(600 * SECOND);
        }
    })
    .await
}

/// Starts three edges and a control plane, once the origin on `port` accepts connections.
async fn cluster_with(port: u16, change: impl FnOnce(&mut Site)) -> Cluster {
    let connect = async || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?);
    eventually("the origin listens", connect).await.unwrap();
    let plan = Plan::new(3, &format!("http://127.0.0.1:{port}")).site(|site| {
        site.shield = None;
        change(site);
    });
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    cluster
}

/// Runs a scenario with default settings and with `preset = "app"`, and panics with the failures of both.
async fn with_defaults_and_app(scenario: impl AsyncFn(Option<Preset>) -> Result<()>) {
    let mut failures = Vec::new();
    for preset in [None, Some(Preset::App)] {
        if let Err(error) = scenario(preset).await {
            failures.push(format!("preset {preset:?}: {error:#}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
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
