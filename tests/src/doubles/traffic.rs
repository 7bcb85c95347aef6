//! Reports of traffic to a control plane, as busy edges send them.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use http::Method;
use link::auth::{Signer, body_parameter};
use membership::node::NodeId;
use runtime::clock::Clock;
use wire::{
    CONTROL_PLANES, LatencyHistogram, SUMMARIES, Share, SiteSummary, Summaries, SummariesAck,
    Summary, Traffic,
};

use crate::{clients::client::Client, nodes::cluster::JSON};

/// Time between two summaries of an edge, in seconds.
pub const SUMMARY_S: u64 = 5;

/// The name of site number `n`.
pub fn site(n: usize) -> String {
    format!("customer-{n}")
}

/// Builds the summary of edge number `edge`, named `node`, for the period ending at `to_ms`, with traffic on `sites`
/// sites.
pub fn summary(edge: usize, node: NodeId, sites: usize, seq: u64, to_ms: u64) -> Summary {
    let of_site = |n: usize| {
        let requests = 1 + ((n + edge) % 50) as u64;
        let url = |m| Share {
            name: format!("https://www-{n}.example.com/assets/page-{m}.css"),
            requests: 1,
            bytes: 10_000,
        };
        SiteSummary {
            site: site(n),
            traffic: Traffic {
                requests,
                hits: requests - 1,
                statuses: [0, requests, 0, 0, 0],
                memory: 20_000 * requests,
                origin: 20_000,
                origin_bytes: 20_000,
                waits: LatencyHistogram::from(vec![0, 1, requests - 1]),
                ..Traffic::default()
            },
            // As many URLs as an edge reports per site in one summary.
            urls: (0..4).map(url).collect(),
            ..SiteSummary::default()
        }
    };
    Summary {
        node,
        run: 1,
        seq,
        from_ms: to_ms - SUMMARY_S * 1_000,
        to_ms,
        machine: Default::default(),
        sites: (0..sites).map(of_site).collect(),
        transfers: Vec::new(),
    }
}

/// Sends summaries of one edge to the control plane at `url`, and signs them as that edge does. It needs its `key` if
/// gossip names one.
///
/// # Errors
///
/// Fails if the control plane rejects them.
pub async fn report(
    url: &str,
    secret: &ClusterSecret,
    key: Option<&NodeKey>,
    summaries: &Summaries,
) -> Result<SummariesAck> {
    let first = summaries.summaries.first().context("nothing to report")?;
    let signer = Signer::new(secret.clone(), first.node.clone());
    let body = Bytes::from(serde_json::to_vec(summaries)?);
    let path = format!("{SUMMARIES}?{}", body_parameter(&body));
    let now_ms = Clock::system().unix_ms();
    let to: NodeId = CONTROL_PLANES.parse()?;
    let proof = match key {
        Some(key) => Vec::from(signer.sign_with(key, &to, "POST", &path, now_ms)),
        None => Vec::from(signer.sign(&to, "POST", &path, now_ms)),
    };
    let mut headers = vec![JSON];
    headers.extend(proof.iter().map(|(name, value)| (*name, &**value)));
    let client = Client::new();
    let url = format!("{url}{path}");
    let response = client.send(Method::POST, &url, &headers, body).await?;
    let text = response.text();
    ensure!(response.status == 200, "{} {text:.300}", response.status);
    Ok(serde_json::from_slice(&response.body)?)
}
