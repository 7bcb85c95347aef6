//! Registers this node with the control planes before it serves from its cache, so that purges wait for it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::StatusCode;
use membership::node::NodeId;
use purge::Position;
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use wire::{JOIN, Join, JoinResponse};

use super::{ControlPlanes, ReadLimits, error_message, purge_log::PageTimeouts};

/// Maximum number of control planes to notify. A cluster has only a few.
const PLANES_MAX: usize = 64;
/// Maximum response size: enough for the URLs of all control planes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

impl ControlPlanes {
    /// Registers this node, before `deadline`, with the configured control planes, with `others`, and with any that
    /// their responses list. Returns the latest purge log position that they report; `None` if none registered this
    /// node. Skips control planes that do not respond or do not support the request.
    pub async fn join(
        &self,
        join: &Join,
        others: BTreeMap<NodeId, String>,
        deadline: Instant,
    ) -> Option<Position> {
        let body = Bytes::from(serde_json::to_vec(join).expect("plain data with text keys"));
        let mut pending = FuturesUnordered::new();
        let mut contacted = BTreeSet::new();
        let mut registered = BTreeSet::new();
        // The URLs that have not responded, each with the node ID of its control plane if known. A control plane may be
        // unreachable from here at the URL that it announces, but reachable at another.
        let mut awaited: BTreeMap<String, Option<NodeId>> = BTreeMap::new();
        let mut furthest = None;
        let bases = self.bases();
        let configured = bases.iter().map(|base| (None, base.clone()));
        let others = others.into_iter().map(|(id, base)| (Some(id), base));
        let mut next: Vec<_> = configured.chain(others).collect();
        loop {
            for (id, base) in next.drain(..) {
                if contacted.len() < PLANES_MAX && contacted.insert(base.clone()) {
                    awaited.insert(base.clone(), id);
                    let body = &body;
                    pending.push(async move {
                        (base.clone(), self.join_at(base, body, deadline).await)
                    });
                }
            }
            let is_registered =
                |id: &Option<NodeId>| id.as_ref().is_some_and(|id| registered.contains(id));
            if awaited.values().all(is_registered) {
                return furthest;
            }
            let Ok(Some((base, joined))) = timeout_at(deadline, pending.next()).await else {
                return furthest;
            };
            awaited.remove(&base);
            match joined {
                Ok(joined) => {
                    furthest = furthest.max(Some(joined.head));
                    registered.insert(joined.node);
                    let named = joined.control_planes.into_iter();
                    next = named.map(|(id, base)| (Some(id), base)).collect();
                }
                Err(reason) => debug!(reason, "cannot register with a control plane"),
            }
        }
    }

    async fn join_at(
        &self,
        base: String,
        body: &Bytes,
        deadline: Instant,
    ) -> Result<JoinResponse, String> {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeouts = PageTimeouts {
            head: left,
            by: deadline,
        }
        .request_timeouts();
        let limits = ReadLimits::until(RESPONSE_BYTES_MAX, deadline);
        let request = self.post(&base, JOIN, body, timeouts, limits);
        let (path, response) = request
            .await
            .map_err(|reason| format!("{base}: {reason}"))?;
        if response.head.status != StatusCode::OK {
            let status = response.head.status;
            let reason = error_message(&response.body);
            return Err(format!("{base}: {status} {reason}"));
        }
        self.verify_mac("response", &path, &response)?;
        serde_json::from_slice(&response.body)
            .map_err(|error| format!("{base}: invalid response: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, Mutex},
        time::Duration,
    };

    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use link::auth;
    use runtime::net::SystemNet;
    use wire::MAC_HEADER;

    use super::*;
    use crate::{
        control_plane::tests::{control_plane, secret, shared_sites},
        http_client::{KeepAliveLimits, Pool},
        scripted::{ScriptedServer, serving},
    };

    fn id(seq: u64) -> NodeId {
        format!("control-{seq}").parse().unwrap()
    }

    /// Starts a control plane that registers nodes and lists one other control plane. Its purge log ends at `seq`.
    async fn counting(
        seq: u64,
        other: (u64, String),
        contacted: Arc<Mutex<Vec<u64>>>,
    ) -> ScriptedServer {
        serving(move |request: Request<Incoming>| {
            let path = request.uri().path_and_query().unwrap().to_string();
            let joined = JoinResponse {
                node: id(seq),
                head: Position { log: 1, seq },
                control_planes: BTreeMap::from([(id(other.0), other.1.clone())]),
            };
            let body = serde_json::to_vec(&joined).unwrap();
            let mac = auth::document_mac(&secret("0123456789abcdef"), &path, &body);
            contacted.lock().unwrap().push(seq);
            let response = Response::builder().header(MAC_HEADER, mac);
            async move { response.body(Full::from(body)).unwrap() }
        })
        .await
    }

    #[tokio::test]
    async fn registers_once_with_configured_and_discovered_control_planes() {
        let contacted = Arc::new(Mutex::new(Vec::new()));
        let gone = ScriptedServer::refusing().await;
        let far = counting(9, (5, gone.clone()), contacted.clone()).await;
        let near = counting(4, (9, far.url()), contacted.clone()).await;
        // This control plane is announced under a URL that does not respond from here.
        let awaited = serving(|_| std::future::pending()).await;
        // A control plane of an older version, which does not support node registration.
        let old = control_plane(shared_sites(1, &["a.test"]), None).await;
        let bases = [gone, old.url(), near.url()];
        let pool = Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES);
        let planes = ControlPlanes::new(pool, &bases, Some(secret("0123456789abcdef")));
        let join = Join {
            generation: 1,
            peer: "edge:7947".into(),
            applied: Position::default(),
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        let others = BTreeMap::from([(id(4), awaited.url())]);
        let head = planes.join(&join, others, deadline).await;
        assert_eq!(head, Some(Position { log: 1, seq: 9 }));
        assert_eq!(*contacted.lock().unwrap(), [4, 9]);
        assert!(Instant::now() < deadline);
    }
}
