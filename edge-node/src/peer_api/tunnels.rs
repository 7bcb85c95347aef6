//! Sessions through this edge's connectors, for edges that have none.

use cluster::wire;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serve::Connection;

use super::{PeerApi, body::PeerBody, response_with};

impl PeerApi {
    /// Upgrades the connection to a session of the tunnel in the request's path.
    pub(super) fn lend(
        &self,
        request: Request<Incoming>,
        connection: &Connection,
    ) -> Response<PeerBody> {
        let path = request.uri().path();
        let is_requested = |name: &String| path == format!("{}/{name}", wire::TUNNEL);
        let Some(name) = self.tunnels.connected().into_iter().find(is_requested) else {
            return response_with(StatusCode::NOT_FOUND, PeerBody::Empty);
        };
        connection.set_tunnel();
        let tunnels = self.tunnels.clone();
        runtime::spawn(async move {
            if let Ok(upgraded) = hyper::upgrade::on(request).await {
                tunnels.lend(name, Box::new(TokioIo::new(upgraded))).await;
            }
        });
        let mut response = response_with(StatusCode::SWITCHING_PROTOCOLS, PeerBody::Empty);
        (response.headers_mut()).insert(
            header::UPGRADE,
            HeaderValue::from_static(cluster::tls::tunnel::PROTOCOL),
        );
        response
    }
}
