//! Interactive queries to edges: all edges are queried concurrently, so one that does not respond delays no other.

use std::time::Duration;

use api_client::read_body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper::StatusCode;
use membership::node::NodeId;
use runtime::timer::TimeLimit;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout, timeout_at};

use super::EdgeClient;

/// Maximum number of edges queried concurrently.
const CONCURRENCY_MAX: usize = 256;
/// Timeout for connecting to an edge.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_millis(1_500);

/// A request to send to edges, and its limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EdgeQuery<'a> {
    /// The path with its query.
    pub target: &'a str,
    /// The response timeout.
    pub timeout: Duration,
    /// The maximum response size.
    pub bytes_max: usize,
}

/// The reason why an edge did not respond.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QueryError {
    /// Connecting to the edge's peer listener failed.
    #[error("{0}")]
    Unreachable(String),
    /// The connection succeeded, but no complete response arrived.
    #[error("{0}")]
    NoResponse(String),
}

/// The status and body of an edge's response, or the reason why there is none.
pub(crate) type QueryResult = Result<(StatusCode, Bytes), QueryError>;

impl EdgeClient {
    /// Queries these edges, each given with its peer listener's address. Returns their responses in the same order.
    pub(crate) async fn query_all(
        &self,
        edges: Vec<(NodeId, String)>,
        query: EdgeQuery<'_>,
    ) -> Vec<(NodeId, QueryResult)> {
        let mut queries = Vec::new();
        for (node, address) in edges {
            queries.push(async move {
                let result = Box::pin(self.query(&node, &address, query)).await;
                (node, result)
            });
        }
        let responses = stream::iter(queries).buffered(CONCURRENCY_MAX);
        responses.collect().await
    }

    /// Posts `json` to these edges, and parses their responses. The query's timeout is for all of them together, with
    /// their connections.
    pub(crate) async fn post_all<T: DeserializeOwned>(
        &self,
        edges: Vec<(NodeId, String)>,
        query: EdgeQuery<'_>,
        json: Bytes,
    ) -> Vec<(NodeId, Result<T, String>)> {
        let deadline = Instant::now() + query.timeout;
        let mut queries = Vec::new();
        for (node, address) in edges {
            let json = json.clone();
            queries.push(async move {
                let exchange = Box::pin(async {
                    let mut connection = self.connect(&address, CONNECT_TIMEOUT.get()).await?;
                    (self.post_json(&mut connection, &node, query.target, json, query.bytes_max))
                        .await
                });
                let late = |_| Err(format!("no response within {:?}", query.timeout));
                let result = timeout_at(deadline, exchange).await.unwrap_or_else(late);
                (node, result)
            });
        }
        let responses = stream::iter(queries).buffer_unordered(CONCURRENCY_MAX);
        responses.collect().await
    }

    /// Queries one edge.
    pub(crate) async fn query(
        &self,
        node: &NodeId,
        address: &str,
        query: EdgeQuery<'_>,
    ) -> QueryResult {
        let connected = self.connect(address, CONNECT_TIMEOUT.get()).await;
        let mut connection = connected.map_err(QueryError::Unreachable)?;
        let exchange = async {
            let response = self.get(&mut connection, node, query.target).await?;
            let status = response.status();
            let body = read_body(response.into_body(), query.bytes_max).await;
            let body =
                body.map_err(|error| format!("{address}: cannot read the response: {error}"))?;
            Ok::<_, String>((status, body))
        };
        match timeout(query.timeout, exchange).await {
            Ok(result) => result.map_err(QueryError::NoResponse),
            Err(_) => Err(QueryError::NoResponse(format!(
                "{address} did not respond within {:?}",
                query.timeout
            ))),
        }
    }
}
