//! An in-memory network with a CA that enforces Let's Encrypt's published rate limits
//! (<https://letsencrypt.org/docs/rate-limits/>), and with hosts whose DNS moves at a given time. It follows tokio's clock.
//!
//! The CA is stricter than Let's Encrypt: renewals are not exempt from any limit.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use certificate::{acme::acme_challenge_response, authority::Authority};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair};
use runtime::{
    clock::Clock,
    net::{BoxStream, Datagrams, Listener, Net},
};
use serde_json::{Value, json};
use tls::{Identities, Identity, accept::Acceptor, tickets::Tickets};

pub(super) const HOUR: u64 = 3600;
pub(super) const DAY: u64 = 24 * HOUR;
/// The CA, and another one that refuses every account.
pub(super) const CA: &str = "https://ca.test";
pub(super) const REFUSING_CA: &str = "https://refusing.test";

/// A rate limit: its message, the number of requests, and the period in seconds.
pub(super) type Limit = (&'static str, u64, u64);
pub(super) const ORDERS: Limit = ("too many new orders from this account", 300, 3 * HOUR);
const ACCOUNTS: Limit = ("too many new registrations", 10, 3 * HOUR);
const PER_DOMAIN: Limit = ("too many certificates for this domain", 50, 7 * DAY);
const PER_NAME: Limit = ("too many certificates for this exact set", 5, 7 * DAY);
const FAILURES: Limit = ("too many failed authorizations", 5, HOUR);

type Reply = Response<Full<Bytes>>;

#[derive(Clone)]
pub(super) struct Internet {
    pub(super) clock: Clock,
    pub(super) root: String,
    issuer: Arc<Issuer<'static, KeyPair>>,
    acceptor: Acceptor,
    state: Arc<Mutex<State>>,
}

/// A test's setup, and the CA's records. Times are Unix seconds.
#[derive(Default)]
pub(super) struct State {
    /// When each name starts to point to the node.
    pub(super) moves: BTreeMap<String, u64>,
    /// Whether only the CA can reach the node.
    pub(super) is_split_horizon: bool,
    /// The limit on new orders, if it is not [`ORDERS`].
    pub(super) order_limit: Option<Limit>,
    /// The problem type and detail with which orders for a name are refused.
    pub(super) refusals: BTreeMap<String, (&'static str, &'static str)>,
    /// The status and problem type with which the next requests fail, by endpoint.
    pub(super) errors: BTreeMap<&'static str, Vec<(u16, &'static str)>>,
    /// The status and body of renewal information, if the CA supports it.
    pub(super) renewal_info: Option<(u16, Value)>,
    /// The node's account thumbprint, and its published tokens by name.
    pub(super) thumbprint: String,
    pub(super) tokens: BTreeMap<String, String>,
    /// The times of the requests for each endpoint.
    pub(super) requests: BTreeMap<String, Vec<u64>>,
    /// The time and the `Retry-After` time of each request that reached a rate limit.
    pub(super) limited: Vec<(u64, u64)>,
    pub(super) issued: BTreeMap<String, Vec<u64>>,
    pub(super) orders: Vec<Value>,
    /// When each token bucket is full again.
    buckets: BTreeMap<(Limit, String), u64>,
}

struct CaIdentity(Identity);

#[async_trait]
impl Identities for CaIdentity {
    fn find(&self, _: Option<&str>) -> Option<Identity> {
        Some(self.0.clone())
    }

    async fn wait(&self, _: &str) -> Result<Identity, String> {
        Ok(self.0.clone())
    }
}

impl Internet {
    pub(super) fn new() -> Self {
        let now = Clock::system().now();
        let authority = Authority::generate("Test", now);
        let names = ["ca.test", "refusing.test"].map(String::from);
        let identity = CaIdentity(authority.issue(&names, now).unwrap().identity().clone());
        let key = KeyPair::from_pem(authority.key()).unwrap();
        Self {
            clock: Clock::tokio(now),
            root: authority.root().to_owned(),
            issuer: Arc::new(Issuer::from_ca_cert_pem(authority.root(), key).unwrap()),
            acceptor: Acceptor::new(Arc::new(identity), Tickets::local(Clock::system()), &[]),
            state: Arc::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn now_s(&self) -> u64 {
        self.clock.unix_ms() / 1000
    }

    async fn serve(self, stream: BoxStream) {
        let respond = |request: Request<Incoming>| {
            let internet = self.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let host = head.headers["host"].to_str().unwrap();
                Ok::<_, Infallible>(internet.respond(host, head.uri.path(), &body))
            }
        };
        let connection =
            http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond));
        let _ = connection.await;
    }

    fn respond(&self, host: &str, path: &str, body: &[u8]) -> Reply {
        let mut state = self.state();
        let now_s = self.now_s();
        if !host.ends_with(".test") {
            let own = acme_challenge_response(path, &state.thumbprint, |_| false);
            let own = own.filter(|_| state.has_moved(host, now_s));
            // The old server has a page for every path.
            return reply(200, own.unwrap_or_else(|| "welcome".to_owned()), "");
        }
        let payload = serde_json::from_slice(body).map_or(Value::Null, |signed: Value| {
            serde_json::from_slice(&base64(&signed["payload"])).unwrap_or_default()
        });
        let (endpoint, rest) = path[1..]
            .split_once('/')
            .unwrap_or_else(|| (&path[1..], ""));
        state
            .requests
            .entry(endpoint.to_owned())
            .or_default()
            .push(now_s);
        if let Some((status, kind)) = state.errors.get_mut(endpoint).and_then(Vec::pop) {
            return problem(status, kind, "try again");
        }
        let url = format!("https://{host}");
        match endpoint {
            "directory" => {
                let renewal_info = state
                    .renewal_info
                    .as_ref()
                    .map(|_| format!("{url}/renewal-info"));
                let urls = json!({
                    "newNonce": format!("{url}/nonce"),
                    "newAccount": format!("{url}/account"),
                    "newOrder": format!("{url}/new-order"),
                    "renewalInfo": renewal_info,
                });
                reply(200, urls, "")
            }
            "nonce" => reply(200, "", ""),
            "renewal-info" => {
                let (status, info) = state.renewal_info.as_ref().unwrap();
                reply(*status, info, "")
            }
            "account" if url == REFUSING_CA => {
                problem(403, "unauthorized", "the binding has expired")
            }
            "account" => state.refusal(ACCOUNTS, "", now_s).unwrap_or_else(|| {
                state.spend(ACCOUNTS, "", now_s);
                reply(201, "{}", &format!("{CA}/account/1"))
            }),
            "new-order" => state.new_order(payload, now_s),
            _ => self.advance_order(&mut state, endpoint, rest.parse().unwrap(), &payload),
        }
    }

    fn advance_order(&self, state: &mut State, endpoint: &str, n: usize, payload: &Value) -> Reply {
        let now_s = self.now_s();
        let identifier = state.orders[n]["identifiers"][0].clone();
        let name = identifier["value"].as_str().unwrap();
        let token = format!("token{n}");
        let mut challenge = json!({
            "type": "http-01", "url": format!("{CA}/challenge/{n}"), "token": token, "status": "pending",
        });
        match endpoint {
            "challenge" => {
                let is_valid =
                    state.has_moved(name, now_s) && state.tokens.get(name) == Some(&token);
                state.orders[n]["status"] = if is_valid { "ready" } else { "invalid" }.into();
                if !is_valid {
                    state.spend(FAILURES, name, now_s);
                }
                return reply(200, challenge, "");
            }
            "authorization" => {
                let status = &state.orders[n]["status"];
                if status == "invalid" {
                    // ZeroSSL gives no reason.
                    challenge["error"] = json!({});
                }
                let body =
                    json!({"identifier": identifier, "status": status, "challenges": [challenge]});
                return reply(200, body, "");
            }
            "finalize" => {
                let request = base64(&payload["csr"]).into();
                let mut request = CertificateSigningRequestParams::from_der(&request).unwrap();
                assert_eq!(
                    request.public_key.algorithm(),
                    &rcgen::PKCS_ECDSA_P256_SHA256
                );
                request.params.not_before = self.clock.now().into();
                request.params.not_after =
                    (self.clock.now() + Duration::from_secs(90 * DAY)).into();
                request.params.use_authority_key_identifier_extension = true;
                let order = &mut state.orders[n];
                order["chain"] = request.signed_by(&self.issuer).unwrap().pem().into();
                order["certificate"] = format!("{CA}/certificate/{n}").into();
                order["status"] = "valid".into();
                state.spend(PER_DOMAIN, domain(name), now_s);
                state.spend(PER_NAME, name, now_s);
                state.issued.entry(name.to_owned()).or_default().push(now_s);
            }
            "certificate" => return reply(200, state.orders[n]["chain"].as_str().unwrap(), ""),
            _ => {}
        }
        reply(200, &state.orders[n], "")
    }
}

impl State {
    fn has_moved(&self, name: &str, now_s: u64) -> bool {
        self.moves.get(name).is_some_and(|at_s| *at_s <= now_s)
    }

    fn new_order(&mut self, mut order: Value, now_s: u64) -> Reply {
        let name = order["identifiers"][0]["value"]
            .as_str()
            .unwrap()
            .to_owned();
        if let Some((kind, detail)) = self.refusals.get(&name) {
            return problem(400, kind, detail);
        }
        let orders = self.order_limit.unwrap_or(ORDERS);
        for (limit, key) in [
            (orders, ""),
            (PER_DOMAIN, domain(&name)),
            (PER_NAME, &name),
            (FAILURES, &name),
        ] {
            if let Some(refusal) = self.refusal(limit, key, now_s) {
                return refusal;
            }
        }
        self.spend(orders, "", now_s);
        let n = self.orders.len();
        order["status"] = "pending".into();
        order["authorizations"] = json!([format!("{CA}/authorization/{n}")]);
        order["finalize"] = format!("{CA}/finalize/{n}").into();
        self.orders.push(order);
        reply(201, &self.orders[n], &format!("{CA}/order/{n}"))
    }

    /// Returns a 429 if the bucket is empty.
    fn refusal(&mut self, limit: Limit, key: &str, now_s: u64) -> Option<Reply> {
        let (detail, count, period_s) = limit;
        let full_s = self.buckets.get(&(limit, key.to_owned()))?;
        let wait_s = (full_s + period_s / count).saturating_sub(now_s + period_s);
        (wait_s > 0).then(|| {
            self.limited.push((now_s, now_s + wait_s));
            let mut refusal = problem(429, "rateLimited", detail);
            refusal.headers_mut().insert("retry-after", wait_s.into());
            refusal
        })
    }

    fn spend(&mut self, limit: Limit, key: &str, now_s: u64) {
        let full_s = self.buckets.entry((limit, key.to_owned())).or_default();
        *full_s = now_s.max(*full_s) + limit.2 / limit.1;
    }
}

#[async_trait]
impl Net for Internet {
    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        let name = to.strip_suffix(":80");
        if let Some(name) = name {
            let state = self.state();
            // Before its move, a name has no server, unless it starts with `old`.
            let has_server = state.has_moved(name, self.now_s()) || name.starts_with("old");
            if state.is_split_horizon || !has_server {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
        }
        let (client, server) = tokio::io::duplex(16 << 10);
        let internet = self.clone();
        let is_tls = name.is_none();
        tokio::spawn(async move {
            let mut stream: BoxStream = Box::new(server);
            if is_tls {
                let accepted =
                    Box::pin(internet.acceptor.accept(stream, BytesMut::new(), None)).await;
                stream = Box::new(accepted.ok().unwrap());
            }
            internet.serve(stream).await;
        });
        Ok(Box::new(client))
    }

    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

fn reply(status: u16, body: impl ToString, location: &str) -> Reply {
    let response = Response::builder()
        .status(status)
        .header("replay-nonce", "n");
    let response = response.header("location", location);
    response.body(body.to_string().into()).unwrap()
}

fn problem(status: u16, kind: &str, detail: &str) -> Reply {
    let kind = format!("urn:ietf:params:acme:error:{kind}");
    reply(status, json!({"type": kind, "detail": detail}), "")
}

/// Returns the registered domain of a name with three labels.
fn domain(name: &str) -> &str {
    name.split_once('.').unwrap().1
}

/// Decodes a JSON string in URL-safe base64.
fn base64(text: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut bits = 0_u32;
    let mut count = 0;
    for digit in text.as_str().unwrap().bytes() {
        let value = match digit {
            b'A'..=b'Z' => digit - b'A',
            b'a'..=b'z' => digit - b'a' + 26,
            b'0'..=b'9' => digit - b'0' + 52,
            b'-' => 62,
            _ => 63,
        };
        bits = bits << 6 | u32::from(value);
        count += 6;
        if count >= 8 {
            count -= 8;
            bytes.push((bits >> count) as u8);
        }
    }
    bytes
}
