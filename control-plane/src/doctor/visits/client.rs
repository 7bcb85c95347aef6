//! Makes one [visit](wire::visit): the connection, the TLS handshake, and the request.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use api_client::Connection;
use axum::http::{HeaderMap, Request, StatusCode, header};
use bytes::Bytes;
use certificate::names::{AUTO, INTERNAL};
use futures_util::future::select_ok;
use membership::node::{NodeId, Role};
use runtime::{net::Net, timer::TimeLimit};
use tls::client::{Connector, HandshakeFailure, TrustedCerts};
use tokio::time::{Instant, sleep, timeout_at};
use wire::visit::{HEADER, PADDING, PADDING_TEXT, PATH, SAME_CLUSTER, loop_member};

use super::plan::Visit;
use crate::doctor::USER_AGENT;

/// Timeout for one attempt: three round trips around the globe, and a lost packet.
const TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Time after which a second attempt begins, unless the first has succeeded.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of edges in `CDN-Loop`, so that load balancers accept the header.
const LOOP_MEMBERS_MAX: usize = 64;

/// The reason why a visit failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fault {
    /// Connecting failed.
    Connect,
    /// Connecting failed, but this machine's own network may be the cause.
    NoRoute,
    /// The server accepted the connection, and sent no HTTP response.
    NoResponse,
    /// The server responds only if the packets are small.
    LargePackets,
    /// The TLS handshake failed.
    Tls(HandshakeFailure),
    /// An edge responded that no site has the host.
    UnknownSite,
    /// The server is not a node of this cluster.
    OtherServer,
}

/// The size of the packets of a visit.
#[derive(Clone, Copy)]
enum Packets {
    /// As a visitor's.
    Full,
    /// As on links between nodes.
    Small,
}

/// The client for one round. It resumes no TLS session of an earlier round, which would hide the certificate.
pub(crate) struct Client {
    pub net: Arc<dyn Net>,
    pub cluster_id: u64,
    pub edges: Vec<NodeId>,
    /// The connector that trusts the public CAs and those of the system; `None` if no visit needs it.
    pub public: Option<Connector>,
    /// The cluster's own certificates with their CAs, as PEM, by the names that they cover.
    pub own_chains: HashMap<String, String>,
    pub now_s: u64,
}

impl Client {
    /// Visits a host.
    ///
    /// # Errors
    ///
    /// No port works. Returns the fault of the attempt that ended last.
    pub(super) async fn visit(&self, visit: &Visit) -> Result<(), Fault> {
        let attempt = |port, delay| async move {
            sleep(delay).await;
            let to = (visit.address, port).into();
            let result = self.attempt(visit, to, Packets::Full).await;
            if result == Err(Fault::NoResponse)
                && self.attempt(visit, to, Packets::Small).await.is_ok()
                && self.attempt(visit, to, Packets::Full).await == result
            {
                return Err(Fault::LargePackets);
            }
            result
        };
        let twice = |port: &u16| [Duration::ZERO, RETRY_DELAY].map(|delay| attempt(*port, delay));
        let attempts: Vec<_> = visit.ports.iter().flat_map(twice).map(Box::pin).collect();
        if attempts.is_empty() {
            return Err(Fault::OtherServer);
        }
        select_ok(attempts).await.map(drop)
    }

    /// Sends the request, and accepts the cluster's own certificate for the host, or else one from a public CA.
    async fn attempt(&self, visit: &Visit, to: SocketAddr, packets: Packets) -> Result<(), Fault> {
        const UNTRUSTED: Result<(), Fault> = Err(Fault::Tls(HandshakeFailure::UnknownIssuer));
        if !visit.is_https {
            return self.request(visit, to, packets, None).await;
        }
        let own = self.own_connector(&visit.host);
        let tls = visit.site.tls.as_deref();
        let mut result = UNTRUSTED;
        for connector in own.iter().chain(&self.public) {
            if result == UNTRUSTED {
                result = self.request(visit, to, packets, Some(connector)).await;
            }
        }
        // A certificate in an edge's own files is the operator's choice, like an uploaded one.
        let is_from_files = own.is_none() && !matches!(tls, Some(AUTO | INTERNAL));
        if result == UNTRUSTED && is_from_files && visit.node.is_some() {
            Ok(())
        } else {
            result
        }
    }

    /// Checks whether a visit is for a made-up name that no wildcard certificate covers.
    pub(super) fn is_uncovered_sample(&self, visit: &Visit) -> bool {
        visit.is_https && visit.is_sample() && self.own_connector(&visit.host).is_none()
    }

    fn own_connector(&self, host: &str) -> Option<Connector> {
        let wildcard = format!("*.{}", host.split_once('.')?.1);
        let chains = [host, &wildcard].map(|name| self.own_chains.get(name));
        let pem: String = chains.into_iter().flatten().cloned().collect();
        let trusted = TrustedCerts::read(pem.as_bytes(), self.now_s).ok()?;
        Some(Connector::to_origins(Some(trusted), None))
    }

    async fn request(
        &self,
        visit: &Visit,
        to: SocketAddr,
        packets: Packets,
        tls: Option<&Connector>,
    ) -> Result<(), Fault> {
        let deadline = Instant::now() + TIMEOUT.get();
        let address = to.to_string();
        let connecting = match packets {
            Packets::Full => self.net.connect_as_visitor(to),
            Packets::Small => self.net.connect(&address),
        };
        let Ok(Ok(mut stream)) = timeout_at(deadline, connecting).await else {
            return Err(Fault::Connect);
        };
        let exchange = async {
            if let Some(tls) = tls {
                stream = tls.connect(stream, &visit.host).await?;
            }
            let mut connection = Connection::new(stream).await?;
            anyhow::Ok(connection.send(self.message(visit)?).await?)
        };
        match timeout_at(deadline, exchange).await {
            Ok(Ok(response)) => judge(visit, &self.edges, response.status(), response.headers()),
            Ok(Err(error)) => {
                Err(HandshakeFailure::of(&*error).map_or(Fault::NoResponse, Fault::Tls))
            }
            Err(_) => Err(Fault::NoResponse),
        }
    }

    /// Builds the request. `CDN-Loop`, or else `only-if-cached`, ends it at an edge of an earlier release.
    fn message(&self, visit: &Visit) -> axum::http::Result<Request<Bytes>> {
        let edges = visit.node.iter().map(|node| &node.id).chain(&self.edges);
        let members: Vec<_> = edges.take(LOOP_MEMBERS_MAX).map(loop_member).collect();
        let mut request = Request::head(PATH)
            .header(header::HOST, &visit.host)
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::CACHE_CONTROL, "only-if-cached")
            .header("cdn-loop", members.join(", "))
            .header(HEADER, self.cluster_id);
        if visit.is_padded() {
            request = request.header(PADDING, PADDING_TEXT);
        }
        request.body(Bytes::new())
    }
}

/// Checks that a response comes from a node of this cluster that knows the site. Pure.
fn judge(
    visit: &Visit,
    edges: &[NodeId],
    status: StatusCode,
    headers: &HeaderMap,
) -> Result<(), Fault> {
    // Of earlier releases, an edge is recognised by its name, and a control plane by its redirect.
    let caches = headers.get_all("cache-status").iter();
    let mut names = caches.filter_map(|value| value.to_str().ok()?.split(';').next());
    let is_edge = names.any(|name| edges.iter().any(|id| id.as_str() == name.trim_matches('"')));
    let is_control = visit.node.iter().any(|node| node.role == Role::Control);
    let is_ours = match headers.get(HEADER) {
        Some(cluster) => cluster == SAME_CLUSTER,
        None => is_edge || is_control && status == StatusCode::TEMPORARY_REDIRECT,
    };
    match status {
        _ if !is_ours => Err(Fault::OtherServer),
        StatusCode::MISDIRECTED_REQUEST | StatusCode::NOT_FOUND => Err(Fault::UnknownSite),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_of_this_cluster_that_knows_the_site_passes() {
        let visit = Visit::to("a.test", "192.0.2.1", 80);
        let edges = ["fra".parse().unwrap()];
        for (status, cluster, cache, expected) in [
            (200, "same-cluster", "", None),
            (421, "same-cluster", "fra", Some(Fault::UnknownSite)),
            (200, "other-cluster", "fra", Some(Fault::OtherServer)),
            (508, "", "fra; detail=loop", None),
            (
                404,
                "",
                "\"fra\"; detail=no-sites",
                Some(Fault::UnknownSite),
            ),
            (504, "", "frankfurt; fwd=miss", Some(Fault::OtherServer)),
            (200, "", "", Some(Fault::OtherServer)),
            (307, "", "", Some(Fault::OtherServer)),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [("cdn-check", cluster), ("cache-status", cache)] {
                if !value.is_empty() {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            let found = judge(&visit, &edges, status.try_into().unwrap(), &headers);
            assert_eq!(found.err(), expected, "{status} {headers:?}");
        }
    }
}
