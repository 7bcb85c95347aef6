//! Connections of other edges that change to another protocol: to this edge's connectors, or to its origin queues.

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use runtime::net::BoxStream;
use serve::{Connection, body::RequestBody};

use super::{PeerApi, PeerBody, PeerResult, empty_response};

impl PeerApi {
    /// Upgrades the connection to a session of the tunnel in the request's path.
    pub(super) fn lend(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
    ) -> PeerResult {
        let tunnels = self.admin.upstream.origins.tunnels().clone();
        let path = request.uri().path();
        let is_requested = |name: &String| path == format!("{}/{name}", wire::TUNNEL);
        let name = tunnels.connected().into_iter().find(is_requested);
        let name = name.ok_or(StatusCode::NOT_FOUND)?;
        let session = async move |stream| tunnels.lend(name, stream).await;
        Ok(upgrade(request, connection, tls::tunnel::PROTOCOL, session))
    }

    /// Upgrades the connection to a link to the queues that this edge owns.
    pub(super) fn share_queues(
        &self,
        request: Request<RequestBody>,
        connection: &Connection,
    ) -> Response<PeerBody> {
        let origins = self.admin.upstream.origins.clone();
        let session = async move |stream| origins.protection.serve(stream).await;
        upgrade(request, connection, wire::QUEUES_PROTOCOL, session)
    }
}

/// Accepts the upgrade to `protocol`, and runs `session` in a task.
fn upgrade<F: Future<Output = ()> + Send>(
    request: Request<RequestBody>,
    connection: &Connection,
    protocol: &'static str,
    session: impl FnOnce(BoxStream) -> F + Send + 'static,
) -> Response<PeerBody> {
    connection.set_tunnel();
    runtime::spawn(async move {
        if let Ok(upgraded) = hyper::upgrade::on(request).await {
            session(Box::new(TokioIo::new(upgraded))).await;
        }
    });
    let mut response = empty_response(StatusCode::SWITCHING_PROTOCOLS);
    (response.headers_mut()).insert(header::UPGRADE, HeaderValue::from_static(protocol));
    response
}
