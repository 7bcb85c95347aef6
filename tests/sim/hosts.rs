//! Building blocks for all simulations: real edges, HTTP servers and HTTP requests.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use edge_node::{
    config::ConfigFile,
    edge::{Edge, Environment},
};
use harness::{
    clients::cache_status::CacheStatus,
    nodes::cluster::HOST,
    simulation::{SimNet, sim_clock},
};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    body::{Body, Incoming},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use runtime::net::Net;
use serde_json::Value;
use tokio::time::sleep;

/// Runs an edge with this configuration on `net`, until its host crashes.
pub(crate) async fn run_edge(config: &str, net: Arc<dyn Net>) -> Result<()> {
    let clock = sim_clock();
    let environment = Environment {
        net,
        clock,
        distances: Default::default(),
    };
    let config = toml::from_str::<ConfigFile>(config)?.check("edge")?;
    let edge = loop {
        match Edge::build(config.clone(), environment.clone()).await {
            Ok(edge) => break edge,
            // Threads from before the crash may still hold the directory lock.
            Err(error) if error.to_string().contains("another process") => {
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => return Err(error.into()),
        }
    };
    Box::pin(edge.run(std::future::pending())).await;
    Ok(())
}

/// Runs a control plane with this configuration, until its host crashes.
pub(crate) async fn run_control(config: &str) -> Result<()> {
    use control_plane::{
        config::ConfigFile,
        control::{Control, Environment},
    };
    let environment = Environment {
        net: Arc::new(SimNet),
        clock: sim_clock(),
    };
    let config = toml::from_str::<ConfigFile>(config)?.check("control")?;
    Control::build(config, environment)
        .await?
        .run(std::future::pending())
        .await;
    Ok(())
}

/// Serves HTTP on port 80 of this host.
pub(crate) async fn serve<A, B>(
    handler: impl Fn(Request<Incoming>) -> A + Clone + Send + 'static,
) -> turmoil::Result
where
    A: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error = Infallible> + Send + 'static,
{
    let listener = SimNet.listen(([0, 0, 0, 0], 80).into()).await?;
    loop {
        let stream = listener.accept().await?.stream;
        let handler = handler.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let responding = handler(request);
            async move { Ok::<_, Infallible>(responding.await) }
        });
        let serving = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // An error means that the client has crashed.
            let _ = serving.await;
        });
    }
}

/// A response, whose body may be truncated.
pub(crate) struct SimResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Result<Bytes>,
}

impl SimResponse {
    /// Returns the body as text, or the reason why it is incomplete.
    pub(crate) fn text(&self) -> String {
        match &self.body {
            Ok(body) => String::from_utf8_lossy(body).into_owned(),
            Err(error) => format!("{error:#}"),
        }
    }

    pub(crate) fn cache_status(&self) -> CacheStatus {
        let header = self.headers.get("cache-status");
        CacheStatus::parse(
            header
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default(),
        )
    }
}

/// Sends one request over a connection of its own.
pub(crate) async fn send(at: &str, request: Request<Full<Bytes>>) -> Result<SimResponse> {
    let stream = SimNet.connect(at).await.context("no connection")?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let driver = Guard(tokio::spawn(connection).abort_handle());
    let (parts, body) = sender.send_request(request).await?.into_parts();
    let body = body.collect().await;
    drop(driver);
    Ok(SimResponse {
        status: parts.status,
        headers: parts.headers,
        body: body.map(|body| body.to_bytes()).map_err(Into::into),
    })
}

/// Sends a GET for `path` with the test site's host, [`HOST`].
pub(crate) async fn get(at: &str, path: &str) -> Result<SimResponse> {
    let request = Request::get(path).header("host", HOST);
    send(at, request.body(Full::default())?).await
}

/// Returns the JSON at `path` on the admin listener of `edge`.
pub(crate) async fn admin(edge: &str, path: &str) -> Result<Value> {
    let body = get(&format!("{edge}:9090"), path).await?.body?;
    Ok(serde_json::from_slice(&body)?)
}

/// Returns the sum of the series of a metric that start with `prefix`.
pub(crate) async fn metric(edge: &str, prefix: &str) -> Result<usize> {
    let text = get(&format!("{edge}:9090"), "/metrics").await?.body?;
    let lines = str::from_utf8(&text)?.lines();
    let values = lines.filter_map(|line| line.strip_prefix(prefix)?.rsplit(' ').next());
    values.map(|value| Ok(value.parse::<usize>()?)).sum()
}

/// Ends a task when it is dropped.
struct Guard(tokio::task::AbortHandle);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.abort();
    }
}
