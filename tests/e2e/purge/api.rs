//! Purge requests: through the API, from the command line, and as plugins send them to Fastly or Varnish. Every
//! edge acknowledges them, and any that does not is reported.

mod commands;
mod logs;
mod plugins;
mod receipts;
mod refusals;
mod spellings;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use anyhow::{Result, ensure};
use harness::{
    clients::client::Response,
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{Cluster, Node, Plan},
};
use http::Method;
use serde_json::{Value, json};
use wire::{PurgePage, PurgeState, PurgeStatus};

use crate::{purge::invalidation, security::tokens::call, started};

/// The origin's pages. Each is tagged with `all` and its own name.
const PAGES: [&str; 4] = ["/a", "/b", "/img/1", "/img/2"];

/// An origin with versioned pages, and edges with a control plane.
struct Fixture {
    origin: Origin,
    version: Arc<AtomicU64>,
    cluster: Cluster,
}

impl Fixture {
    async fn new(edges: usize) -> Self {
        Self::with(edges, |plan| plan).await
    }

    async fn with(edges: usize, change: impl FnOnce(Plan) -> Plan) -> Self {
        let origin = Origin::start().await.unwrap();
        let version = Arc::new(AtomicU64::new(1));
        for page in PAGES {
            let version = version.clone();
            let name = page.trim_start_matches('/').replace('/', "-");
            origin.route_by(page, move |seen| {
                let text = format!("{} version {}", seen.target, version.load(Ordering::SeqCst));
                let tags = format!("all {name}");
                let response = MockResponse::bytes(text).max_age(600);
                response.header("surrogate-key", tags).into()
            });
        }
        let plan = change(Plan::new(edges, &origin.url()));
        let fixture = Self {
            origin,
            version,
            cluster: started(plan).await,
        };
        fixture.cluster.settled().await.unwrap();
        for control in fixture.controls() {
            fixture.known_to(control).await;
        }
        fixture
    }

    fn control(&self) -> &Node {
        self.cluster.control.as_ref().unwrap()
    }

    fn controls(&self) -> impl Iterator<Item = &Node> {
        let one = &self.cluster.control;
        let other = &self.cluster.second;
        one.iter().chain(other)
    }

    /// Waits until a control plane knows that every edge is ready.
    async fn known_to(&self, control: &Node) {
        let edges = self.cluster.edges.len();
        control.wait_for_edges(edges).await.unwrap();
    }

    /// Caches every page on every edge, and then updates all pages at the origin.
    async fn old_everywhere(&self) {
        for edge in &self.cluster.edges {
            for page in PAGES {
                edge.get(page).await.unwrap();
                let now = self.version.load(Ordering::SeqCst);
                assert_eq!(version(edge, page).await, now, "{} {page}", edge.id);
            }
        }
        self.version.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the pages that the edges serve in their new version, and checks that all edges agree.
    async fn purged_pages(&self) -> Vec<&'static str> {
        let now = self.version.load(Ordering::SeqCst);
        let mut reported: Option<Vec<&str>> = None;
        for edge in &self.cluster.edges {
            let mut gone = Vec::new();
            for page in PAGES {
                if version(edge, page).await == now {
                    gone.push(page);
                }
            }
            assert_eq!(
                reported.get_or_insert_with(|| gone.clone()),
                &gone,
                "{}",
                edge.id
            );
        }
        reported.unwrap()
    }

    async fn purge(&self, body: Value) -> PurgeStatus {
        let response = post(self.control(), &body).await;
        assert_eq!(response.status, 200, "{}", response.text());
        let status: PurgeStatus = serde_json::from_slice(&response.body).unwrap();
        let at = format!("/v1/purges/{}", status.seq);
        assert_eq!(response.header("location"), Some(&*at));
        status
    }

    /// Purges the whole site, acknowledged by every edge, so that the next step begins with an empty cache.
    async fn clean(&self) {
        let status = self.purge(json!({"site": "site", "all": true})).await;
        assert!(status.complete, "{status:?}");
    }
}

async fn post(control: &Node, body: &Value) -> Response {
    call(control, Method::POST, "/v1/purges", None, body).await
}

async fn version(edge: &Node, page: &str) -> u64 {
    invalidation::version(edge, page).await.0
}

async fn log(control: &Node) -> Result<PurgePage> {
    let response = control.get_admin("/v1/purges").await?;
    ensure!(response.status == 200, "{}", response.text());
    let page: PurgePage = serde_json::from_slice(&response.body)?;
    ensure!(page.now_ms.is_some(), "the page has no timestamp");
    // Remove the timestamp, so that two pages of the purge log can be compared.
    Ok(PurgePage {
        now_ms: None,
        ..page
    })
}

async fn status(control: &Node, seq: u64) -> Result<PurgeStatus> {
    let response = control.get_admin(&format!("/v1/purges/{seq}")).await?;
    ensure!(response.status == 200, "{}", response.text());
    Ok(serde_json::from_slice(&response.body)?)
}

fn state(status: &PurgeStatus, node: &str) -> PurgeState {
    let found = status.nodes.iter().find(|n| n.node.as_str() == node);
    found.unwrap_or_else(|| panic!("{node}: {status:?}")).state
}
