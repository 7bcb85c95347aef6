//! The HTTP client for etcd's JSON gateway, with failover between members and a deadline per request.
//!
//! Reads are hedged: if a member does not respond quickly, the request is also sent to the next one, and the first to
//! respond becomes the preferred member. Writes that are applied only [once](super::markers), however many members
//! receive them, are hedged too. Any other write fails over only if it was certainly not sent: once sent, it may have
//! been applied, and must not be applied twice unnoticed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use api_client::{Client, ClientLimits};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue},
};
use runtime::{net::Net, sync::locked, timer::TimeLimit};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};
use tracing::warn;

use super::{
    EtcdConfig,
    database::Database,
    error::{
        ErrorResponse, Failure, GatewayError, RESPONSE_BYTES_MAX, RequestContext, no_response,
        parsed,
    },
    lines::JsonLines,
    messages::{LOGIN, LoginResponse},
};
use crate::store::json;

/// Time without a response after which the request is also sent to the next member. Many times longer than a commit
/// takes on a busy disk.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of rounds over all members, one attempt per [`HEDGE_DELAY`]: enough to last until [`REQUEST_TIMEOUT`]
/// ends.
const ROUNDS_MAX: usize = 4;
/// Timeout for a request across all members. Longer than an etcd leader election (1 to 2 s), and shorter than the API's
/// response timeout.
const REQUEST_TIMEOUT: TimeLimit = TimeLimit::from_secs(4);
/// Maximum number of concurrent requests. Further requests wait.
const CONCURRENCY_MAX: usize = 64;
/// Timeout for the TCP connection to a member.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);
/// Maximum number of idle connections per member.
const IDLE_MAX: usize = 16;
/// How long an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of times a request is sent, with a new login before each retry because the token had expired. Two
/// logins are needed if another etcd user is modified at the same moment.
const SENDS_MAX: usize = 3;

/// The current login, if a user is configured.
#[derive(Clone, Default)]
struct AuthSession {
    /// The sequence number of the login; 0 before the first.
    number: u64,
    /// The auth token; `None` if etcd's authentication is disabled.
    token: Option<HeaderValue>,
}

/// The index of an etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member(usize);

/// A response, the member that sent it, and whether the request went to that member only.
type FirstResponse<T> = (T, Member, bool);

/// The hedging schedule of one request: which member to try next, and when.
struct HedgeSchedule {
    /// The index of the etcd member that is tried first.
    first: usize,
    /// The number of members.
    count: usize,
    /// The number of attempts so far.
    attempts: usize,
    /// The maximum number of attempts.
    attempts_max: usize,
    /// The number of attempts that may have reached a member.
    sent: usize,
    /// Whether the request may safely be executed by several members.
    is_idempotent: bool,
    /// When to try the next member if none has responded.
    next_at: Instant,
}

impl HedgeSchedule {
    fn new(first: usize, count: usize, is_idempotent: bool) -> Self {
        // A request forwarded to a failed leader is lost, so members are retried once there is a new leader.
        let rounds = if is_idempotent && count > 1 {
            ROUNDS_MAX
        } else {
            1
        };
        Self {
            first,
            count,
            attempts: 0,
            attempts_max: count * rounds,
            sent: 0,
            is_idempotent,
            next_at: Instant::now(),
        }
    }

    /// Checks whether some member has not been tried yet.
    const fn is_first_round(&self) -> bool {
        self.attempts < self.count
    }

    /// Checks whether all attempts are used up, or a full round reached no member.
    const fn is_exhausted(&self) -> bool {
        self.attempts == self.attempts_max || (self.sent == 0 && !self.is_first_round())
    }

    /// Checks whether another attempt is allowed, now or later. `is_idle` means that no attempt is in flight.
    const fn may_attempt(&self, is_idle: bool) -> bool {
        self.attempts < self.attempts_max && (self.is_idempotent || is_idle)
    }

    /// Returns the next member to try, if an attempt is due.
    fn next_member(&mut self, is_idle: bool) -> Option<usize> {
        let is_time = (is_idle && self.is_first_round()) || Instant::now() >= self.next_at;
        if !is_time || !self.may_attempt(is_idle) {
            return None;
        }
        let index = (self.first + self.attempts) % self.count;
        self.attempts += 1;
        self.sent += 1;
        self.next_at = Instant::now() + HEDGE_DELAY;
        Some(index)
    }
}

/// The etcd members and the connection pool for them.
pub(super) struct Gateway {
    client: Client,
    /// The URL scheme, `http` or `https`.
    scheme: &'static str,
    members: Vec<String>,
    /// The preferred member: the last one that responded, unless it has been [demoted](Gateway::demote).
    preferred: AtomicUsize,
    /// The limit on concurrent requests.
    permits: Semaphore,
    /// Whether the last request failed.
    is_unavailable: Arc<AtomicBool>,
    /// The reason the last request failed.
    last_error: Mutex<Option<String>>,
    /// Whether the last request was refused and that has been logged. Initially true, because a refusal at startup is
    /// reported as the startup error.
    is_refused: AtomicBool,
    /// The key prefix, for error messages.
    prefix: String,
    user: Option<(String, String)>,
    session: Mutex<AuthSession>,
    /// The lock held while logging in to etcd, so that concurrent requests share one login.
    login: Semaphore,
}

impl Gateway {
    /// Creates a client for the configured members and credentials.
    pub(super) fn new(
        config: &EtcdConfig,
        net: Arc<dyn Net>,
        is_unavailable: Arc<AtomicBool>,
    ) -> Self {
        let tls = config.tls.as_ref().map(|files| {
            let connector = files.connector();
            connector.expect("the TLS settings were validated earlier")
        });
        let limits = ClientLimits {
            connect_timeout: None,
            tcp_timeout: Some(CONNECT_TIMEOUT.get()),
            idle_timeout: Some(IDLE_TIMEOUT),
            idle_max: IDLE_MAX,
        };
        Self {
            scheme: if tls.is_some() { "https" } else { "http" },
            client: Client::new(net, tls, limits),
            members: config.members.clone(),
            preferred: AtomicUsize::new(0),
            permits: Semaphore::new(CONCURRENCY_MAX),
            is_unavailable,
            last_error: Mutex::default(),
            is_refused: AtomicBool::new(true),
            prefix: config.prefix.clone(),
            user: config.user.clone(),
            session: Mutex::default(),
            login: Semaphore::new(1),
        }
    }

    /// Sends a request that several members may execute.
    pub(super) async fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        request_body: &impl Serialize,
    ) -> Result<T, GatewayError> {
        Ok(self.request(path, request_body, true).await?.0)
    }

    /// Sends a hedged write whose own conditions ensure that it is applied only once. Also returns true if it went to
    /// no other member, which could still apply it later.
    pub(super) async fn write_hedged<T: DeserializeOwned>(
        &self,
        path: &str,
        change: &impl Serialize,
    ) -> Result<(T, bool), GatewayError> {
        self.request(path, change, true).await
    }

    /// Sends a write without hedging. It may have been applied even if there is no response.
    pub(super) async fn write<T: DeserializeOwned>(
        &self,
        path: &str,
        change: &impl Serialize,
    ) -> Result<T, GatewayError> {
        Ok(self.request(path, change, false).await?.0)
    }

    /// Sends a request whose response is an endless stream of values, one per line.
    pub(super) async fn stream(
        &self,
        path: &str,
        request_body: &impl Serialize,
    ) -> Result<(Member, JsonLines<Incoming>), GatewayError> {
        let body = json(request_body);
        let attempt = |index: usize| self.post(&self.members[index], path, body.clone());
        let (response, member, _) = self.send_and_track(true, attempt).await?;
        Ok((member, JsonLines::new(response.into_body())))
    }

    /// Returns the database sizes of the members that respond.
    pub(super) async fn databases(&self) -> Vec<Database> {
        let all = self.members.iter();
        let all = all.map(|member| timeout(REQUEST_TIMEOUT.get(), self.database(member)));
        join_all(all)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect()
    }

    async fn database(&self, member: &str) -> Option<Database> {
        let request = Request::get(format!("{}://{member}/metrics", self.scheme));
        let request = request.body(Bytes::new()).ok()?;
        let response = self.client.send(request).await.ok()?;
        let metrics = read_body(member, response).await.ok()?;
        Database::read(member, &String::from_utf8_lossy(&metrics))
    }

    /// Returns the reason the last request failed, or `None` if it did not.
    pub(super) fn last_error(&self) -> Option<String> {
        locked(&self.last_error).clone()
    }

    /// Demotes a member, so that the next one becomes the preferred member.
    pub(super) fn demote(&self, Member(index): Member) {
        let next = (index + 1) % self.members.len();
        // Another request may have found a better member already.
        let _ =
            (self.preferred).compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    async fn request<T: DeserializeOwned>(
        &self,
        path: &str,
        request_body: &impl Serialize,
        is_idempotent: bool,
    ) -> Result<(T, bool), GatewayError> {
        let request_body = json(request_body);
        let _permit = self.permits.acquire().await;
        let attempt =
            |index: usize| self.post_and_read(&self.members[index], path, request_body.clone());
        let (body, _, went_to_one_member) = self.send_and_track(is_idempotent, attempt).await?;
        Ok((parsed(&body)?, went_to_one_member))
    }

    async fn send_and_track<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        is_idempotent: bool,
        attempt: impl Fn(usize) -> F,
    ) -> Result<FirstResponse<T>, GatewayError> {
        let result = self.send_with_failover(is_idempotent, attempt).await;
        let refused = result.as_ref().err().filter(|error| error.is_permanent());
        if !self.is_refused.swap(refused.is_some(), Ordering::Relaxed)
            && let Some(error) = refused
        {
            warn!(%error, "etcd refuses requests");
        }
        let is_silent = |error: &&GatewayError| matches!(error, GatewayError::NoResponse { .. });
        let failure = refused.or_else(|| result.as_ref().err().filter(is_silent));
        self.is_unavailable
            .store(failure.is_some(), Ordering::Relaxed);
        *locked(&self.last_error) = failure.map(ToString::to_string);
        result
    }

    /// Tries the preferred member, then the next one after each short wait, until one responds. With `is_idempotent`,
    /// several members may execute the request. `attempt` sends it to the member with an index.
    async fn send_with_failover<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        is_idempotent: bool,
        attempt: impl Fn(usize) -> F,
    ) -> Result<FirstResponse<T>, GatewayError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT.get();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut schedule = HedgeSchedule::new(first, self.members.len(), is_idempotent);
        let mut pending = FuturesUnordered::new();
        let mut last = None;
        while !(pending.is_empty() && schedule.is_exhausted()) {
            let is_first_round = schedule.is_first_round();
            if let Some(index) = schedule.next_member(pending.is_empty()) {
                pending.push(attempt(index).map(move |done| (index, done)));
            }
            let done = tokio::select! {
                Some(done) = pending.next() => done,
                () = sleep_until(schedule.next_at), if schedule.may_attempt(pending.is_empty()) => continue,
                () = sleep_until(deadline) => {
                    // Start the next request with a different member.
                    self.demote(Member(first));
                    return Err(no_response(&self.members[first], "did not respond in time"));
                }
            };
            match done {
                (index, Ok(response)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok((response, Member(index), schedule.sent == 1));
                }
                (_, Err(Failure::NotSent(error))) => {
                    // An unsent request cannot take effect later.
                    schedule.sent -= 1;
                    last = Some(error);
                }
                (index, Err(Failure::Sent(error @ GatewayError::NoResponse { .. }))) => {
                    self.demote(Member(index));
                    if !is_idempotent {
                        return Err(error);
                    }
                    last = Some(error);
                }
                (_, Err(Failure::Sent(error))) => return Err(error),
            }
            if is_first_round {
                // After a failure, try the next member immediately.
                schedule.next_at = Instant::now();
            }
        }
        Err(last.unwrap_or_else(|| GatewayError::Response("no members are configured".into())))
    }

    /// Sends a request to one member, and reads the whole response.
    async fn post_and_read(&self, member: &str, path: &str, body: Bytes) -> Result<Bytes, Failure> {
        let response = self.post(member, path, body).await?;
        read_body(member, response).await.map_err(Failure::Sent)
    }

    /// Sends a request, logging in first if a user is configured. Returns the response if its status is 200.
    async fn post(
        &self,
        member: &str,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, Failure> {
        let mut sends = 0;
        let mut stale = 0;
        loop {
            let session = self.session(member, stale).await?;
            let response = self.send(member, path, body.clone(), session.token).await?;
            let status = response.status();
            if status == StatusCode::OK {
                return Ok(response);
            }
            let error_body = read_body(member, response).await.map_err(Failure::Sent)?;
            let refusal = ErrorResponse::new(status, &error_body);
            sends += 1;
            if !refusal.is_stale() || self.user.is_none() || sends == SENDS_MAX {
                return Err(refusal.failure(member, &self.request_context(path)));
            }
            stale = session.number;
        }
    }

    /// Returns a login newer than number `stale`, logging in if necessary.
    async fn session(&self, member: &str, stale: u64) -> Result<AuthSession, Failure> {
        let Some((name, password)) = &self.user else {
            return Ok(AuthSession::default());
        };
        let newer = || Some(locked(&self.session).clone()).filter(|session| session.number > stale);
        if let Some(session) = newer() {
            return Ok(session);
        }
        // Requests share one login, because logins are slow in etcd. A hung member must not block the other attempts.
        let _login_lock = timeout(HEDGE_DELAY, self.login.acquire()).await;
        if let Some(session) = newer() {
            return Ok(session);
        }
        let token = self.log_in(member, name, password).await?;
        let mut session = locked(&self.session);
        session.number += 1;
        session.token = token;
        Ok(session.clone())
    }

    /// Logs in and returns a new token, or `None` if etcd's authentication is disabled.
    async fn log_in(
        &self,
        member: &str,
        name: &str,
        password: &str,
    ) -> Result<Option<HeaderValue>, Failure> {
        let login = json(&serde_json::json!({"name": name, "password": password}));
        let response = self.send(member, LOGIN, login, None).await?;
        let status = response.status();
        let body = read_body(member, response)
            .await
            .map_err(Failure::NotSent)?;
        if status != StatusCode::OK {
            let refusal = ErrorResponse::new(status, &body);
            if refusal.is_auth_disabled() {
                warn!(
                    user = name,
                    "etcd's authentication is off, so etcd.credentials_file is not used"
                );
                return Ok(None);
            }
            return Err(refusal.failure(member, &self.request_context(LOGIN)));
        }
        let LoginResponse { token } = parsed(&body).map_err(Failure::NotSent)?;
        let mut token = HeaderValue::try_from(token).map_err(|_| {
            let reason = "the auth token is not a valid header value".into();
            Failure::Sent(GatewayError::Refused { reason })
        })?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    fn request_context<'a>(&'a self, path: &'a str) -> RequestContext<'a> {
        RequestContext {
            path,
            user: self.user.as_ref().map(|(name, _)| name.as_str()),
            prefix: &self.prefix,
        }
    }

    async fn send(
        &self,
        member: &str,
        path: &str,
        body: Bytes,
        token: Option<HeaderValue>,
    ) -> Result<Response<Incoming>, Failure> {
        let mut request = Request::post(format!("{}://{member}{path}", self.scheme))
            .header(CONTENT_TYPE, "application/json");
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let request = request
            .body(body)
            .map_err(|error| Failure::NotSent(no_response(member, error)))?;
        self.client.send(request).await.map_err(|error| {
            if error.is_not_http() {
                // A response that is not HTTP/1 means that this etcd port serves only gRPC.
                let member = member.to_owned();
                return Failure::NotSent(GatewayError::NoGateway { member });
            }
            let reason = format!("cannot be reached: {}", error.root_cause());
            if error.is_connect() {
                Failure::NotSent(no_response(member, reason))
            } else {
                Failure::Sent(no_response(member, reason))
            }
        })
    }
}

async fn read_body(member: &str, response: Response<Incoming>) -> Result<Bytes, GatewayError> {
    let body = api_client::read_body(response.into_body(), RESPONSE_BYTES_MAX).await;
    body.map_err(|error| {
        if error.is_too_long() {
            GatewayError::TooLong
        } else {
            no_response(member, format!("aborted the response: {error}"))
        }
    })
}
