//! Sends one batch of URLs to one edge. The response streams one line per URL as soon as the edge has fetched it.

use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use http_body_util::BodyExt as _;
use membership::node::NodeId;
use runtime::timer::TimeLimit;
use tokio::time::timeout;
use wire::{WARM, WARM_IDLE_TIMEOUT_S, WarmBatch, WarmStep};

use crate::{nodes::edge_client::EdgeClient, store::json};

/// Timeout for connecting to an edge.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
/// Read timeout, both before the response and between its chunks.
const READ_TIMEOUT: Duration = Duration::from_secs(WARM_IDLE_TIMEOUT_S);
/// Maximum length of a response line: one result, including a failure reason.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Makes `node`, whose peer listener is at `at`, fetch a batch, and calls `on_step` for each URL. If the future is
/// dropped, the edge starts no further fetches. Results reported before an error remain valid.
pub(super) async fn push(
    edges: &EdgeClient,
    node: &NodeId,
    at: &str,
    batch: &WarmBatch,
    mut on_step: impl FnMut(WarmStep),
) -> Result<(), String> {
    let timed_out = |_| format!("{at} did not respond within {READ_TIMEOUT:?}");
    let mut connection = edges.connect(at, CONNECT_TIMEOUT.get()).await?;
    let response = edges.post(&mut connection, node, WARM, json(batch));
    let mut body = timeout(READ_TIMEOUT, response).await.map_err(timed_out)??;
    let mut text = BytesMut::new();
    while let Some(frame) = timeout(READ_TIMEOUT, body.frame())
        .await
        .map_err(timed_out)?
    {
        let frame = frame.map_err(|error| format!("{at}: cannot read the response: {error}"))?;
        text.extend_from_slice(frame.data_ref().map_or(&[], |bytes| &**bytes));
        while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            let line = text.split_to(end);
            text.advance(1);
            if !line.is_empty() {
                let step = serde_json::from_slice::<WarmStep>(&line);
                on_step(step.map_err(|error| format!("invalid response from {at}: {error}"))?);
            }
        }
        if text.len() > LINE_BYTES_MAX {
            return Err(format!("invalid response from {at}: a line is too long"));
        }
    }
    Ok(())
}
