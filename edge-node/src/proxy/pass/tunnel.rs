//! Protocol upgrades (RFC 9110 §7.8). A handshake is forwarded to the origin; if it accepts, bytes are copied
//! in both directions until either side closes.

use std::{future::pending, time::Duration};

use cache::{Source, deliver::cache_status::Fwd, policy};
use fetch::{Miss, MissRules as _, origin_error};
use http::{HeaderName, Response, StatusCode, Uri, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use metrics::RequestOutcome;
use runtime::{
    net::{BoxStream, CountingStream},
    request_error::ServeError,
};
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};
use tracing::debug;
use upstream::{http_client, shield::pass::tunnel::Tunnel};

use crate::proxy::{
    Proxy,
    receive::gate::Gate,
    respond::{
        body::{Payload, Trace},
        build_response,
    },
};

const UPGRADE_HEADERS: [HeaderName; 2] = [header::CONNECTION, header::UPGRADE];
/// How long a shutdown waits for tunnels to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Proxy {
    pub(in crate::proxy) async fn tunnel(
        &self,
        gate: &mut Gate,
        client: OnUpgrade,
    ) -> Result<Response<Payload>, ServeError> {
        let slot = self.fetcher().origin_slot(&gate.request).await?;
        let miss = Miss::new(Fwd::Bypass);
        gate.record_forward(miss.fwd);
        let site_request = &gate.request;
        let pass = self.pass_of(site_request, &miss);
        let sending = pass.send(pass.headers(false), http_client::empty(), slot);
        let response = sending.await.map_err(origin_error)?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            if !site_request.head.method.is_safe() {
                pass.invalidate(&response).await;
            }
            return Ok(self.pass_response(site_request, response, &miss));
        }
        let mut origin_response = response.message;
        let origin = origin_stream(&mut origin_response);
        let (tunnel, started) = oneshot::channel();
        let uri = site_request.head.uri.clone();
        let tunnels = self.state.tunnels.subscribe();
        tokio::spawn(copy_tunnel(uri, client, origin, started, tunnels));
        let mut headers = origin_response.headers().clone();
        let kept =
            UPGRADE_HEADERS.map(|name| headers.get(&name).cloned().map(|value| (name, value)));
        policy::strip_hop_by_hop(&mut headers);
        for (name, value) in kept.into_iter().flatten() {
            headers.insert(name, value);
        }
        let mut trace = Trace::of(site_request, RequestOutcome::Pass, Source::Origin, status);
        trace.tunnel = Some(tunnel);
        let mut response = build_response(status, headers, Payload::empty(trace));
        *response.extensions_mut() = std::mem::take(origin_response.extensions_mut());
        Ok(response)
    }

    /// Closes all tunnels at shutdown, and waits briefly until they are accounted for.
    pub(crate) async fn close_tunnels(&self) {
        let tunnels = &self.state.tunnels;
        tunnels.send_replace(true);
        let _ = timeout(CLOSE_TIMEOUT, tunnels.closed()).await;
    }
}

/// Returns the stream to the origin that has switched protocols with `response`: its connection, or a tunnel over a link.
fn origin_stream<B>(
    response: &mut Response<B>,
) -> impl Future<Output = hyper::Result<BoxStream>> + use<B> {
    let relayed = response.extensions_mut().remove::<Tunnel>();
    let upgraded = hyper::upgrade::on(response);
    async move {
        Ok(match relayed.and_then(|tunnel| tunnel.take()) {
            Some(stream) => Box::new(stream) as BoxStream,
            None => Box::new(TokioIo::new(upgraded.await?)),
        })
    }
}

/// Copies bytes between the upgraded client and origin connections, once the response has `started`.
async fn copy_tunnel(
    uri: Uri,
    client: OnUpgrade,
    origin: impl Future<Output = hyper::Result<BoxStream>>,
    started: oneshot::Receiver<Box<Trace>>,
    mut tunnels: watch::Receiver<bool>,
) {
    let (client, mut origin) = match tokio::try_join!(client, origin) {
        Ok(both) => both,
        Err(error) => return debug!(%uri, %error, "upgrade failed"),
    };
    let Ok(mut trace) = started.await else {
        return debug!(%uri, "upgrade response was not sent");
    };
    trace.end_in_flight();
    // Count while copying, so that the bytes of a broken tunnel are counted too.
    let mut client = CountingStream::with(Box::new(TokioIo::new(client)), &mut trace.sent);
    let copied = tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut client, &mut origin) => copied,
        () = shutdown_signal(&mut tunnels) => {
            return debug!(%uri, "tunnel closed at shutdown");
        }
    };
    match copied {
        Ok((up, down)) => debug!(%uri, up, down, "tunnel ended"),
        Err(error) => debug!(%uri, %error, "tunnel failed"),
    }
}

/// Waits for the shutdown signal. Never returns if the proxy is dropped without sending it.
async fn shutdown_signal(tunnels: &mut watch::Receiver<bool>) {
    if tunnels
        .wait_for(|is_shutting_down| *is_shutting_down)
        .await
        .is_err()
    {
        pending().await
    }
}
