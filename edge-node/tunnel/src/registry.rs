//! An edge's tunnels, and their sessions.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use crypto::tunnel::TunnelSecret;
use futures_util::FutureExt as _;
use membership::node::NodeId;
use runtime::{log_limit::LogLimit, net::BoxStream, receive_window::WindowBudget};
use tls::tunnel::Binding;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{debug, info, warn};

use crate::{
    handshake::{Introduction, Rejection},
    protocol::{EDGES_MAX, Edge, Notice, TunnelError, TunnelRefusal},
    service::{self, Dial},
    session::{self, Confirmation, Session},
};

/// Maximum number of a tunnel's sessions, including those that are draining or have silently failed.
const SESSIONS_MAX: usize = 64;
/// Timeout for a connector's proof.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that an edge may need for its first session after a start. Requests wait for that meanwhile.
const RECONNECT_WAIT: Duration = Duration::from_secs(10);
/// The time that an edge may need to replace a lost session, by a connector's or a peer's. Requests wait for that too.
const NEXT_SESSION_WAIT: Duration = Duration::from_secs(2);
/// How long a draining session stays in use without a replacement: longer than a connector drains.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(35);
/// The interval at which its idle connections are closed meanwhile, because the connector waits for them.
const IDLE_CLOSE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a wrong token is reported. A running connector presents it again sooner.
const WRONG_TOKEN_TTL: Duration = Duration::from_secs(15);

/// The tunnels of an edge. Clones share them.
#[derive(Clone)]
pub struct Tunnels(Arc<Shared>);

struct Shared {
    by_name: watch::Sender<BTreeMap<String, Tunnel>>,
    notice: watch::Sender<Notice>,
    /// Each session that is lent to a peer holds a receiver.
    lent: watch::Sender<()>,
    windows: WindowBudget,
    started: Instant,
    log_limit: LogLimit,
}

struct Tunnel {
    secret: TunnelSecret,
    sessions: Vec<Arc<Session>>,
    generation: u64,
    /// The source and the time of the last wrong token.
    wrong_token: Option<(IpAddr, Instant)>,
    /// When a session last ended.
    session_lost: Option<Instant>,
}

impl Tunnel {
    fn active(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.sessions
            .iter()
            .filter(|one| !*one.is_draining.borrow())
    }

    fn has_connector(&self) -> bool {
        self.active().any(|one| !one.is_through_peer)
    }

    /// Returns until when a request that has found no connector waits for another session.
    fn next_session_deadline(&self) -> Option<Instant> {
        // A session that has just failed may still be listed.
        let lost = if self.sessions.is_empty() {
            self.session_lost?
        } else {
            Instant::now()
        };
        Some(lost + NEXT_SESSION_WAIT)
    }
}

impl Tunnels {
    /// Creates the registry of the edge `me`, without tunnels. The windows of streams grow within `windows`.
    pub fn new(me: &NodeId, windows: WindowBudget) -> Self {
        Self(Arc::new(Shared {
            by_name: watch::Sender::default(),
            notice: watch::Sender::new(Notice {
                id: me.to_string(),
                ..Notice::default()
            }),
            lent: watch::Sender::default(),
            windows,
            started: Instant::now(),
            log_limit: LogLimit::default(),
        }))
    }

    /// Sets the tunnels. The sessions of a tunnel end if it is missing or has another secret.
    pub fn set(&self, secrets: &BTreeMap<String, TunnelSecret>) {
        self.0.by_name.send_if_modified(|all| {
            let before = all.len();
            all.retain(|name, tunnel| secrets.get(name) == Some(&tunnel.secret));
            let has_changed = all.len() != before || all.len() != secrets.len();
            for (name, secret) in secrets {
                all.entry(name.clone()).or_insert_with(|| Tunnel {
                    secret: *secret,
                    sessions: Vec::new(),
                    generation: rand::random(),
                    wrong_token: None,
                    session_lost: None,
                });
            }
            has_changed
        });
    }

    /// Tells the connectors about the other edges, nearest first.
    pub fn announce(&self, edges: impl Iterator<Item = Edge>) {
        let edges: Vec<_> = edges.take(EDGES_MAX).collect();
        let replace = |notice: &mut Notice| {
            let has_changed = notice.edges != edges;
            notice.edges = edges;
            has_changed
        };
        self.0.notice.send_if_modified(replace);
    }

    /// Returns a future that ends when the tunnels or their sessions change after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut all = self.0.by_name.subscribe();
        async move { all.changed().await.unwrap_or_default() }
    }

    /// Returns the tunnels that have a connector on this edge.
    pub fn connected(&self) -> Vec<String> {
        self.names(Tunnel::has_connector)
    }

    /// Returns the tunnels that have no session, except for draining ones.
    pub fn without_session(&self) -> Vec<String> {
        self.names(|tunnel| tunnel.active().next().is_none())
    }

    fn names(&self, select: impl Fn(&Tunnel) -> bool) -> Vec<String> {
        let all = self.0.by_name.borrow();
        let selected = all.iter().filter(|(_, tunnel)| select(tunnel));
        selected.map(|(name, _)| name.clone()).collect()
    }

    /// Returns a number that changes whenever the sessions of a tunnel do. Idle connections of an earlier generation
    /// must be closed, because a draining session waits for them.
    pub fn generation(&self, name: &str) -> u64 {
        let all = self.0.by_name.borrow();
        all.get(name).map_or(0, |tunnel| tunnel.generation)
    }

    /// Returns the shortest round trip of a tunnel's sessions, including the wait on a full uplink.
    pub fn round_trip(&self, name: &str) -> Duration {
        let all = self.0.by_name.borrow();
        let sessions = all.get(name).into_iter().flat_map(|one| &one.sessions);
        let round_trips = sessions.map(|session| session.round_trip());
        round_trips.min().unwrap_or_default()
    }

    /// Returns the reason why a tunnel has no session, if it has none.
    pub fn problem(&self, name: &str) -> Option<TunnelError> {
        let all = self.0.by_name.borrow();
        let Some(tunnel) = all.get(name) else {
            return Some(
                TunnelRefusal::UnknownTunnel.because(format!("there is no tunnel {name}")),
            );
        };
        tunnel
            .sessions
            .is_empty()
            .then(|| match tunnel.wrong_token {
                Some((from, at)) if at.elapsed() < WRONG_TOKEN_TTL => TunnelRefusal::WrongToken
                    .because(format!(
                        "the connector of the tunnel {name} at {from} is rejected"
                    )),
                _ => TunnelRefusal::NoConnector
                    .because(format!("the tunnel {name} is not connected")),
            })
    }

    /// Opens a stream through the tunnel `name` to the origin at `host:port`. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// The tunnel has no session, or none could connect to the origin.
    pub async fn dial(
        &self,
        name: &str,
        origin: &str,
        confirmation: Confirmation,
    ) -> Result<BoxStream, TunnelError> {
        let has_session =
            |tunnel: Option<&Tunnel>| tunnel.is_some_and(|one| !one.sessions.is_empty());
        let _ = timeout_at(
            self.0.started + RECONNECT_WAIT,
            self.wait_for(name, has_session),
        )
        .await;
        let generation = self.generation(name);
        let opened = self.open(name, origin, confirmation, |_| true).await;
        let is_lost = matches!(&opened, Err(error) if error.refusal == TunnelRefusal::NoConnector);
        if is_lost && self.finds_next_session(name, generation).await {
            return self.open(name, origin, confirmation, |_| true).await;
        }
        opened
    }

    /// Waits briefly if a session has just failed. Returns whether the tunnel has sessions of a later `generation`.
    async fn finds_next_session(&self, name: &str, generation: u64) -> bool {
        let deadline = (self.0.by_name.borrow().get(name)).and_then(Tunnel::next_session_deadline);
        let Some(deadline) = deadline else {
            return false;
        };
        let is_replaced = |now: Option<&Tunnel>| {
            now.is_some_and(|now| now.generation != generation && !now.sessions.is_empty())
        };
        let replacing = self.wait_for(name, is_replaced);
        timeout_at(deadline, replacing).await.is_ok()
    }

    /// Opens a stream on the best of the `usable` sessions that can connect to the origin.
    async fn open(
        &self,
        name: &str,
        origin: &str,
        mut confirmation: Confirmation,
        usable: fn(&Session) -> bool,
    ) -> Result<BoxStream, TunnelError> {
        let mut sessions: Vec<_> = {
            let all = self.0.by_name.borrow();
            let own = all.get(name).into_iter().flat_map(|one| &one.sessions);
            let own = own.filter(|one| usable(one));
            own.map(|one| (one.standing(origin), one.clone())).collect()
        };
        session::sort(&mut sessions);
        if sessions.len() > 1 {
            confirmation = Confirmation::Required;
        }
        let mut first_error = None;
        for (_, session) in sessions {
            match session.open(origin, confirmation).await {
                Ok(stream) => return Ok(stream),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let error = first_error.or_else(|| self.problem(name));
        Err(error.unwrap_or_else(TunnelError::lost_by_peer))
    }

    async fn wait_for(&self, name: &str, condition: impl Fn(Option<&Tunnel>) -> bool) {
        let mut all = self.0.by_name.subscribe();
        // The sender lives as long as the registry.
        let _ = all.wait_for(|all| condition(all.get(name))).await;
    }

    /// Authenticates a connector after its TLS handshake, and starts its session.
    pub async fn accept(&self, mut stream: BoxStream, binding: Binding, from: IpAddr) {
        let handshake = async {
            let introduction = Introduction::read(&mut stream, binding).await?;
            let verdict = self.judge(&introduction, from);
            introduction.reply(&mut stream, verdict).await?;
            io::Result::Ok((introduction.name, verdict))
        };
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok((name, Ok(secret)))) => self.start(name, secret, stream, Ok(from)).await,
            Ok(Ok((name, Err(reason)))) if self.0.log_limit.is_due(&from.to_string()) => {
                warn!(tunnel = ?name, %from, %reason, "connector rejected (logged once an hour)");
            }
            _ => debug!(%from, "connector handshake failed"),
        }
    }

    fn judge(&self, claim: &Introduction, from: IpAddr) -> Result<TunnelSecret, Rejection> {
        let mut verdict = Err(Rejection::UnknownTunnel);
        self.0.by_name.send_if_modified(|all| {
            if let Some(tunnel) = all.get_mut(&claim.name) {
                verdict = if !claim.proves(&tunnel.secret) {
                    tunnel.wrong_token = Some((from, Instant::now()));
                    Err(Rejection::WrongToken)
                } else if tunnel.sessions.len() >= SESSIONS_MAX {
                    Err(Rejection::TooMany)
                } else {
                    Ok(tunnel.secret)
                };
            }
            false
        });
        verdict
    }

    /// Starts a session on a stream to a `peer` that [lends](Self::lend) its connectors.
    pub async fn borrow(&self, name: String, stream: BoxStream, peer: NodeId) {
        let secret = self.0.by_name.borrow().get(&name).map(|one| one.secret);
        if let Some(secret) = secret {
            self.start(name, secret, stream, Err(peer)).await;
        }
    }

    /// Adds a session with the connector at an address, or else with a peer, and runs it in a task.
    async fn start(
        &self,
        name: String,
        secret: TunnelSecret,
        stream: BoxStream,
        from: Result<IpAddr, NodeId>,
    ) {
        let notices = self.0.notice.subscribe();
        let started = Session::start(stream, from.is_err(), self.0.windows.clone(), notices).await;
        let Ok((session, running)) = started else {
            return;
        };
        let from = from.map_or_else(|peer| format!("peer {peer}"), |from| from.to_string());
        self.change(&name, secret, |tunnel| {
            tunnel.sessions.push(session.clone());
            if tunnel.has_connector() {
                for borrowed in tunnel.sessions.iter().filter(|one| one.is_through_peer) {
                    borrowed.is_draining.send_replace(true);
                }
            }
        });
        info!(tunnel = name, from, "tunnel connected");
        let this = self.clone();
        tokio::spawn(async move {
            let is_gone = |now: Option<&Tunnel>| now.is_none_or(|now| now.secret != secret);
            let error = tokio::select! {
                ended = running => ended.err().map(|error| error.to_string()),
                () = this.wait_for(&name, is_gone) => None,
                () = this.drained(&name, secret, &session) => None,
            };
            let is_other = |other: &Arc<Session>| !Arc::ptr_eq(other, &session);
            this.change(&name, secret, |tunnel| {
                tunnel.sessions.retain(is_other);
                tunnel.session_lost = Some(Instant::now());
            });
            info!(tunnel = name, from, error, "tunnel disconnected");
        });
    }

    /// Waits until `session` is draining and no longer in use. The only connector thus serves until it exits, and a peer
    /// that is being upgraded until its successor has the connectors.
    async fn drained(&self, name: &str, secret: TunnelSecret, session: &Session) {
        session.draining().await;
        self.change(name, secret, |_| {});
        if session.is_through_peer || session.ends_itself.load(Relaxed) {
            // A peer's connector may be the one that is draining.
            let replaces = |other: &Arc<Session>| session.is_through_peer || !other.is_through_peer;
            let is_replaced =
                |now: Option<&Tunnel>| now.is_some_and(|now| now.active().any(replaces));
            let closing_idle = async {
                loop {
                    sleep(IDLE_CLOSE_INTERVAL).await;
                    self.change(name, secret, |_| {});
                }
            };
            tokio::select! {
                _ = timeout(REPLACEMENT_WAIT, self.wait_for(name, is_replaced)) => {}
                () = closing_idle => {}
            }
        }
        session.idle().await;
    }

    /// Changes the tunnel with this name and secret, and begins a new generation.
    fn change(&self, name: &str, secret: TunnelSecret, change: impl FnOnce(&mut Tunnel)) {
        self.0.by_name.send_modify(|all| {
            if let Some(tunnel) = all.get_mut(name).filter(|one| one.secret == secret) {
                change(tunnel);
                tunnel.generation = rand::random();
            }
        });
    }

    /// Serves a peer's session from this edge's connectors. It is drained when they change, or this edge leaves.
    pub async fn lend(self, name: String, stream: BoxStream) {
        let _lent = self.0.lent.subscribe();
        let generation = self.generation(&name);
        let this = self.clone();
        let tunnel = name.clone();
        let dial: Dial = Arc::new(move |origin| {
            let this = this.clone();
            let name = tunnel.clone();
            let is_direct = |session: &Session| !session.is_through_peer;
            async move {
                let opened = this.open(&name, &origin, Confirmation::Required, is_direct);
                opened.await.map(Into::into)
            }
            .boxed()
        });
        let this = self.clone();
        let tunnel = name.clone();
        let mut notices = self.0.notice.subscribe();
        let drain = async move {
            let has_changed = |now: Option<&Tunnel>| {
                now.is_none_or(|now| now.generation != generation || !now.has_connector())
            };
            tokio::select! {
                () = this.wait_for(&tunnel, has_changed) => {}
                _ = notices.wait_for(|notice| notice.is_leaving) => {}
            }
        };
        let is_lost = |now: Option<&Tunnel>| {
            now.is_none_or(|now| now.sessions.iter().all(|one| one.is_through_peer))
        };
        let windows = self.0.windows.clone();
        tokio::select! {
            _ = service::serve(stream, dial, windows, watch::Sender::default(), drain) => {}
            () = self.wait_for(&name, is_lost) => {}
        }
    }

    /// Makes the connectors dial again, for this process's successor. Their current sessions continue.
    pub fn leave(&self) {
        self.0.notice.send_modify(|notice| notice.is_leaving = true);
    }

    /// Waits at most `drain` for the streams of peers, and then ends all sessions.
    pub async fn close(&self, drain: Duration) {
        let _ = timeout(drain, self.0.lent.closed()).await;
        self.set(&BTreeMap::new());
    }
}
