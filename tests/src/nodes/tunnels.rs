//! Tunnels of a cluster, and their connectors.

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::json;

use super::{
    cluster::Cluster,
    process::{Binaries, Process, eventually, free_port, run},
};

/// The name of the tunnel in tests.
pub const TUNNEL: &str = "home";

impl Cluster {
    /// Gives the first `edges` edges an HTTPS listener, from their next start on. The others need a peer to use a tunnel.
    ///
    /// # Errors
    ///
    /// A configuration cannot be changed.
    pub fn accept_connectors(&self, edges: usize) -> Result<()> {
        let mut edges = self.edges.iter().take(edges);
        edges.try_for_each(|edge| {
            edge.configure("listen", "https", format!("127.0.0.1:{}", free_port()))
        })
    }

    /// Creates [`TUNNEL`], and returns its token.
    ///
    /// # Errors
    ///
    /// The control plane or the standalone edge refuses.
    pub async fn create_tunnel(&self) -> Result<String> {
        let Some(control) = &self.control else {
            let edge = &self.edges[0];
            let config = edge.config.to_string_lossy();
            let (_, output) =
                run(&edge.binary, &["token", TUNNEL, "--config", &config], &[]).await?;
            let token = output.lines().find(|line| line.starts_with("cdntunnel_"));
            return token.map(str::to_owned).context(output);
        };
        eventually("the tunnel is created", async || {
            let request = json!({ "name": TUNNEL });
            let created = control
                .send(Method::POST, "/v1/tunnels", &[], &request)
                .await?;
            let token = created.json()?["token"].as_str().map(str::to_owned);
            token.with_context(|| created.text())
        })
        .await
    }

    /// Starts a connector for the origin at `url`, and waits until `edges` edges have accepted it and all have a session.
    ///
    /// # Errors
    ///
    /// That does not happen within a minute.
    pub async fn connect(&self, token: &str, url: &str, edges: usize) -> Result<Process> {
        let connector = start_connector(token, url).await?;
        eventually("the connector is connected", async || {
            let count = connector.log().matching(" connected tunnel=").len();
            ensure!(count >= edges, "{:?}", connector.log().tail(10));
            for edge in self.edges.iter().filter(|edge| edge.is_started()) {
                let count = |text| edge.log().matching(text).len();
                let has_session = count("tunnel connected") > count("tunnel disconnected");
                ensure!(has_session, "{} has no session", edge.id);
            }
            Ok(())
        })
        .await?;
        Ok(connector)
    }
}

/// Starts a connector for the origin at `url`.
///
/// # Errors
///
/// The program cannot be built or started.
pub async fn start_connector(token: &str, url: &str) -> Result<Process> {
    let binary = &Binaries::find().await?.edge_node;
    Process::start(
        "connector",
        binary,
        &["connect", token, "--to", url],
        &[("RUST_LOG", "info")],
    )
}
