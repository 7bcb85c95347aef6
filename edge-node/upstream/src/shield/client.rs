//! Requests to the shields of one key. When a shield refuses or fails, the next one gets the request. When one is
//! late and does not respond to a probe, the next one gets it in parallel. The first result counts. A shield that has
//! begun to respond is waited for, however long its origin takes, because it keeps sending heartbeats.

use std::{pin::Pin, time::Duration};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use wire::timeouts;

use super::{
    Shields,
    protocol::{self, ShieldRequest, ShieldResponse},
    route::{Level, ShieldTarget, reach},
};
use crate::{
    http_client::OnInterim,
    peers::{
        BodyReader, CHECK_INTERVAL, PeerError, PeerRequest, Peers, probe_after, unresponsive_after,
    },
};

/// Progress of the request to one shield.
enum Progress {
    /// The response has begun.
    Started(usize, Box<RespondingShield>),
    /// The result, or how the shield failed.
    Ended(usize, Result<ShieldResponse, PeerError>),
}

/// A shield that has a request and has not begun to respond.
struct PendingShield {
    index: usize,
    sent_at: Instant,
    wait: Wait,
    /// When the shield is probed.
    late_at: Instant,
    /// The deadline for the shield, even if it responds to probes.
    deadline: Instant,
}

/// Whether another shield may be tried in parallel with one that has not responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// No: the shield is not late.
    Usual,
    /// Not yet: the shield is late, and is being probed.
    Late,
    /// The next shield may be tried: this one is unresponsive.
    Over,
}

/// The requests to the shields of one key.
pub struct ShieldRequests<'a> {
    peers: Peers,
    route: &'a [ShieldTarget],
    request: ShieldRequest<'a>,
    /// The number of shields tried.
    tried: usize,
    pending: Vec<PendingShield>,
    /// The number of shields that have begun to respond and have no result yet.
    responding: usize,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Progress> + Send + 'a>>>,
}

impl Shields {
    /// Requests `wanted` from the shields on `route`, trying as many as necessary.
    pub fn request<'a>(
        &self,
        route: &'a [ShieldTarget],
        wanted: ShieldRequest<'a>,
    ) -> ShieldRequests<'a> {
        ShieldRequests {
            peers: self.peers.clone(),
            route,
            request: wanted,
            tried: 0,
            pending: Vec::new(),
            responding: 0,
            running: FuturesUnordered::new(),
        }
    }

    /// Requests `wanted` from the shield `home`, and waits for the result; the caller sets the deadline. A shield that
    /// fails, now or within the body, is ejected; one that only reports a failure of its origin is not.
    ///
    /// # Errors
    ///
    /// The shield failed.
    pub async fn fill(
        &self,
        home: &ShieldTarget,
        wanted: ShieldRequest<'_>,
    ) -> Result<ShieldResponse, PeerError> {
        // Boxed, so that the futures of fills that use no shield stay small.
        let starting = Box::pin(RespondingShield::start(&self.peers, home, wanted));
        let late_after = self.peers.health().late_after(&home.id);
        let starting = (self.peers).await_unless_hung(&home.id, late_after, starting);
        let shield = starting.await?;
        Box::pin(shield.result()).await
    }
}

impl ShieldRequests<'_> {
    /// Returns the next result: the shield's index on the route, and its response or error. `None` once all shields
    /// have been tried and none is pending. Cancel-safe.
    pub async fn next(&mut self) -> Option<(usize, Result<ShieldResponse, PeerError>)> {
        loop {
            let now = Instant::now();
            // While a shield is responding, no other is tried.
            if self.responding == 0 {
                self.check_pending(now);
            }
            let due = |pending: &PendingShield| match pending.wait {
                Wait::Usual => Some(pending.late_at),
                Wait::Late => Some(now + CHECK_INTERVAL),
                Wait::Over => None,
            };
            let due = self.pending.iter().filter_map(due).min();
            let wake = match due {
                _ if self.responding > 0 => now + timeouts::HEAD.get(),
                Some(due) => due,
                None if self.tried < self.route.len() => {
                    self.send_next(now);
                    continue;
                }
                None => return None,
            };
            tokio::select! {
                biased;
                progress = self.running.next() => match progress? {
                    Progress::Started(index, shield) => {
                        self.pending.retain(|pending| pending.index != index);
                        self.responding += 1;
                        let response = async move { Progress::Ended(index, shield.result().await) };
                        self.running.push(Box::pin(response));
                    }
                    Progress::Ended(index, response) => {
                        let before = self.pending.len();
                        self.pending.retain(|pending| pending.index != index);
                        if self.pending.len() == before {
                            self.responding -= 1;
                        }
                        return Some((index, response));
                    }
                },
                () = sleep_until(wake) => {
                    // Time in which this process was stalled does not count against the shields.
                    let stalled_for = wake.elapsed();
                    for pending in &mut self.pending {
                        pending.late_at += stalled_for;
                        pending.deadline += stalled_for;
                    }
                }
            }
        }
    }

    /// Returns the highest shield level that this fill may still have to wait for.
    pub fn reach(&self) -> Level {
        let pending = self
            .pending
            .iter()
            .map(|pending| self.route[pending.index].level);
        let left = self.route[self.tried..].iter().map(|shield| shield.level);
        match self.responding {
            0 => pending.chain(left).max().unwrap_or(Level::Origin),
            // Which shields are responding is not recorded, so assume the whole route.
            _ => reach(self.route),
        }
    }

    /// Returns how many shields on the route have been tried.
    pub fn tried(&self) -> usize {
        self.tried
    }

    /// Decides which pending shields are late enough for another to be tried in parallel.
    fn check_pending(&mut self, now: Instant) {
        for pending in &mut self.pending {
            let peer = &self.route[pending.index].id;
            let is_late = match pending.wait {
                Wait::Usual => pending.late_at <= now,
                Wait::Late => true,
                Wait::Over => false,
            };
            if !is_late {
                continue;
            }
            self.peers.start_probe(peer, CHECK_INTERVAL);
            pending.wait = Wait::Late;
            if !self.peers.is_hung(peer) {
                if now < pending.deadline {
                    continue;
                }
                self.peers.eject_unresponsive(peer);
            }
            pending.wait = Wait::Over;
            let ms = (now - pending.sent_at).as_millis();
            debug!(%peer, ms, "shield is late; also trying another source");
        }
    }

    /// Sends the request to the next shield.
    fn send_next(&mut self, now: Instant) {
        let number = self.tried;
        let home = &self.route[number];
        let late_after = self.peers.health().late_after(&home.id);
        let round_trip_ms = self.peers.health().round_trip_ms(&home.id);
        let silent_after = if self.request.is_repeatable {
            unresponsive_after(round_trip_ms, late_after)
        } else {
            // The request must not be repeated, because the shield may have sent it to the origin already. Only a failed
            // probe or the request's own timeout ends the wait.
            timeouts::CONNECT_MAX.get() + timeouts::HEAD.get()
        };
        self.tried += 1;
        self.pending.push(PendingShield {
            index: number,
            sent_at: now,
            wait: Wait::Usual,
            late_at: now + probe_after(round_trip_ms, late_after),
            deadline: now + silent_after,
        });
        let peers = self.peers.clone();
        let wanted = self.request;
        self.running.push(Box::pin(async move {
            match RespondingShield::start(&peers, home, wanted).await {
                Ok(shield) => Progress::Started(number, Box::new(shield)),
                Err(error) => Progress::Ended(number, Err(error)),
            }
        }));
    }
}

/// A shield that has begun to respond. From then on, it sends a heartbeat every second.
struct RespondingShield {
    request: PeerRequest,
    frames: BodyReader,
    /// An upper bound on the time to the response headers.
    round_trip: Duration,
    on_interim: Option<OnInterim>,
}

impl RespondingShield {
    /// Requests `wanted` from `shield`, and waits until the response begins.
    async fn start(
        peers: &Peers,
        shield: &ShieldTarget,
        wanted: ShieldRequest<'_>,
    ) -> Result<Self, PeerError> {
        let (client, request) = peers.begin_request(&shield.id)?;
        let begun = Instant::now();
        let result = protocol::send_request(client, shield, wanted).await;
        let ((frames, round_trip), request) = request.on_response(result)?;
        if let Some(round_trip) = round_trip {
            peers.health().record_round_trip(&shield.id, round_trip);
        }
        Ok(Self {
            request,
            frames,
            round_trip: round_trip.unwrap_or_else(|| begun.elapsed()),
            on_interim: wanted.forwarded.and_then(|f| f.on_interim.cloned()),
        })
    }

    /// Waits for the shield's result.
    async fn result(mut self) -> Result<ShieldResponse, PeerError> {
        let reply = protocol::read_response(self.frames, self.round_trip, self.on_interim.as_ref());
        let reply = self.request.await_result(reply).await;
        let (mut reply, request) = self.request.on_response(reply)?;
        match &mut reply {
            ShieldResponse::Object(incoming) => incoming.report_to(request, "filled"),
            ShieldResponse::Private(response) => {
                let is_error = response.body.head.status().is_server_error();
                let label = if is_error { "origin_failed" } else { "pass" };
                response.body.report_to(request, label);
            }
            ShieldResponse::NotModified(_) => request.finish("same", Ok(())),
            ShieldResponse::Refused(refusal) => request.finish(refusal.label(), Ok(())),
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use futures_util::future::join_all;
    use http::{HeaderMap, Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };
    use tokio::sync::watch;

    use super::*;
    use crate::{
        scripted::{pending, serving, shield_request, upstream},
        shield::protocol::{Frame, ShieldRefusal},
    };

    /// All waiting requests detect the hang together, and the next request does not wait at all.
    #[tokio::test]
    async fn concurrent_requests_skip_a_hung_shield() {
        let hangs = serving(|_: Request<Incoming>| pending()).await;
        let mut refusal = BytesMut::new();
        let frame = Frame::Refused(ShieldRefusal::Crossed);
        frame.write(&mut refusal).unwrap();
        let refusal = refusal.freeze();
        let responsive = serving(move |_: Request<Incoming>| {
            let refusal = refusal.clone();
            async move { Response::new(Full::from(refusal)) }
        })
        .await;
        let route = [hangs.as_shield("edge-2"), responsive.as_shield("edge-3")];
        let nodes = route.iter().map(|shield| {
            let mut node = NodeInfo::new(shield.id.clone(), Role::Edge);
            node.peer.clone_from(&shield.addr);
            node
        });
        let view = watch::Sender::new(Arc::new(ClusterView::new(nodes)));
        let me = "edge-1".parse().unwrap();
        let shields = upstream(me, view.subscribe(), Arc::default()).shields;
        let headers = HeaderMap::new();
        let wanted = shield_request(&headers);
        let crowd = (0..50).map(|_| async { shields.request(&route, wanted).next().await });
        for first in join_all(crowd).await {
            let Some((1, Ok(ShieldResponse::Refused(ShieldRefusal::Crossed)))) = first else {
                panic!("{first:?}");
            };
        }
        let mut requests = shields.request(&route, wanted);
        let first = requests.next().await.unwrap();
        assert_eq!((first.0, first.1.unwrap_err()), (0, PeerError::Ejected));
        assert_eq!(requests.next().await.unwrap().0, 1);
    }
}
