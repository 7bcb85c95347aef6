//! End-to-end tests: the real programs over real sockets, with one folder per subject. This file has the helpers that
//! most of them use.

#[cfg(test)]
mod dns;
#[cfg(test)]
mod docs;
#[cfg(test)]
mod http;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod operations;
#[cfg(test)]
mod origins;
#[cfg(test)]
mod peers;
#[cfg(test)]
mod purge;
#[cfg(test)]
mod security;
#[cfg(test)]
mod sites;
#[cfg(test)]
mod storage;
#[cfg(test)]
mod tls;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use harness::{
    clients::client::Response,
    doubles::origin::{Directory, Origin},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::eventually,
    },
};

/// Starts a standalone edge in front of a mock origin.
async fn alone() -> (Origin, Cluster) {
    let origin = Origin::start().await.expect("a free port");
    let cluster = started(Plan::standalone(&origin.url())).await;
    (origin, cluster)
}

/// Like [`alone`], on a clock that the test can move.
async fn alone_with_clock() -> (Origin, Cluster) {
    let origin = Origin::start().await.expect("a free port");
    let cluster = started(Plan::standalone(&origin.url()).clock(origin.clock())).await;
    (origin, cluster)
}

/// Moves the clock forward by 150 s, so that responses with `max-age=120` become stale. That lifetime is long enough
/// not to end by itself on a slow machine.
async fn expire(cluster: &Cluster) {
    cluster
        .advance_clock(150 * SECOND)
        .await
        .expect("the nodes respond");
}

async fn started(plan: Plan) -> Cluster {
    match plan.start().await {
        Ok(cluster) => cluster,
        Err(error) => panic!("{error:#}"),
    }
}

/// A directory with files of many sizes, and an origin that serves it: the toolchain's own
/// documentation where it is installed, generated files elsewhere.
struct Docs {
    root: PathBuf,
    origin: Origin,
    _generated: Option<tempfile::TempDir>,
}

impl Docs {
    async fn new() -> Self {
        let (root, generated) = match installed_docs().await {
            Some(root) => (root, None),
            None => {
                let dir = tempfile::tempdir().expect("a temporary directory");
                generate(dir.path()).expect("room for a few MB");
                (dir.path().to_owned(), Some(dir))
            }
        };
        let directory = Directory {
            root: root.clone(),
            cache_control: |_| Some("max-age=3600"),
        };
        let at = ([127, 0, 0, 1], 0).into();
        let origin = Origin::start_at(at, Some(directory))
            .await
            .expect("a free port");
        Self {
            root,
            origin,
            _generated: generated,
        }
    }
}

async fn installed_docs() -> Option<PathBuf> {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let output = tokio::process::Command::new(rustc)
        .args(["--print", "sysroot"])
        .output()
        .await
        .ok()?;
    let sysroot = String::from_utf8(output.stdout).ok()?;
    let docs = Path::new(sysroot.trim()).join("share/doc/rust/html");
    docs.is_dir().then_some(docs)
}

fn generate(root: &Path) -> std::io::Result<()> {
    use harness::pattern::Pattern;
    for n in 0..2_000_u64 {
        let directory = root.join(format!("part {}", n % 40));
        std::fs::create_dir_all(&directory)?;
        let body = Pattern::new(n, n * n % 60_000).bytes();
        std::fs::write(directory.join(format!("page-{n}.html")), body)?;
    }
    Ok(())
}

/// Reads a number with which a generated test can be made longer or repeated.
fn number_from_env(name: &str) -> Option<u64> {
    let value = std::env::var_os(name)?;
    let number = value.to_str().and_then(|text| text.parse().ok());
    Some(number.unwrap_or_else(|| panic!("{name} must be a number")))
}

/// Converts a path to a command-line argument.
fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

/// Returns the path of an installed program, or of one in the directory `TESTS_PROGRAMS`, and panics if it is missing. A
/// test that calls this must be ignored without the feature `external`, or be in the slow tier.
fn installed(program: &str) -> PathBuf {
    let directories = [
        "/usr/bin",
        "/usr/sbin",
        "/usr/local/bin",
        "/usr/lib/cgi-bin",
    ];
    let preferred = std::env::var_os("TESTS_PROGRAMS").map(PathBuf::from);
    let all = preferred.into_iter().chain(directories.map(PathBuf::from));
    let mut paths = all.map(|dir| dir.join(program));
    let found = paths.find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("this test needs {program}, which is not in {directories:?}"))
}

/// Returns the response to a request that did not join the fill of an earlier request.
async fn unshared(edge: &Node, path: &str, headers: &[(&str, &str)]) -> Response {
    eventually("the request is not collapsed", async || {
        let response = edge.get_with(path, headers).await.expect("a response");
        let status = response.header("cache-status").unwrap_or_default();
        ensure!(!status.contains("; collapsed"), "{status}");
        Ok(response)
    })
    .await
    .expect("a response that is not collapsed")
}

/// Requests `path` until it is a cache hit, and returns that response.
async fn hit(edge: &Node, path: &str, headers: &[(&str, &str)]) -> Response {
    eventually(&format!("{path} is stored"), async || {
        let response = edge.get_with(path, headers).await?;
        ensure!(response.cache_status().hit, "{:?}", response.cache_status());
        Ok(response)
    })
    .await
    .expect("the response is cached")
}

/// Waits until the object for `path` is in the edge's store.
async fn stored(edge: &Node, path: &str) {
    hit(edge, path, &[]).await;
}

/// Waits until `origin` has received `times` requests for `path`.
async fn reached(origin: &Origin, path: &str, times: usize) {
    eventually(&format!("{path} reaches the origin"), async || {
        let seen = origin.received(path).len();
        ensure!(seen >= times, "{seen} of {times}");
        Ok(())
    })
    .await
    .expect("the origin gets the requests");
}

/// Waits until `edge` has at least `requests` requests in flight.
async fn in_flight(edge: &Node, requests: f64) {
    eventually("the requests have arrived", async || {
        let now = edge.metric("edge_requests_in_flight", &[]).await?;
        ensure!(now >= requests, "{now}");
        Ok(())
    })
    .await
    .expect("the edge gets the requests");
}

/// Waits until `edge` knows that `of` holds at least `objects` objects.
async fn heard_of(edge: &Node, of: &str, objects: u64) -> Result<()> {
    eventually(&format!("{} has the digest of {of}", edge.id), async || {
        let response = edge.get_admin("/peers").await?.json()?;
        let peers = response["peers"].as_array().context("no peers")?;
        let peer = peers.iter().find(|p| p["id"] == of).context("not a peer")?;
        let held = peer["digest"]["objects"].as_u64().unwrap_or_default();
        ensure!(held >= objects, "{held} of {objects}");
        Ok(())
    })
    .await
}

/// Waits until the file at `path` contains `text`.
async fn saved(path: &Path, text: &str) {
    eventually(&format!("{text} is saved"), async || {
        let content = std::fs::read_to_string(path)?;
        ensure!(content.contains(text), "{content}");
        Ok(())
    })
    .await
    .expect("the node writes the file");
}

const SECOND: Duration = Duration::from_secs(1);
