//! Simulated visitors. Each sends sequential requests to one edge over a keep-alive connection and verifies every
//! response.

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use http::{HeaderMap, Method, response::Parts};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    judge::{Exchange, ExchangeOutcome, ExpectedCounts, SILENCE, ServedFrom},
    scene::Scene,
    verifier::{BodyVerifier, ObjectRequest, RequestKind},
    world::{DOWNLOADS, Kind, LANGUAGES, Object, PAGES, World},
};
use crate::{
    clients::{
        cache_status::{CacheStatus, Source},
        client::Connection,
    },
    nodes::cluster::HOST,
    planet::demand::Demand,
};

/// Read timeout for headers and body. It is longer than any planned fault.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a range request for a download.
const PART_BYTES: u64 = 64 << 10;
/// Seconds that a slow visitor takes for a download.
const SLOWLY_S: std::ops::Range<f64> = 1.0..8.0;

/// The kind of object that a visitor requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// Pages, with an occasional POST.
    Pages,
    /// Whole downloads and ranges, at different speeds.
    Downloads,
}

/// One visitor of one edge.
pub(super) struct Visitor {
    scene: Arc<Scene>,
    edge: usize,
    at: SocketAddr,
    workload: Workload,
    name: String,
    language: &'static str,
    random: SmallRng,
    demand: Demand,
    /// The last version received of each object.
    last_versions: HashMap<Object, u64>,
    connection: Option<Connection>,
}

/// A response, complete or not.
struct ResponseResult {
    first_byte: Option<Duration>,
    outcome: ExchangeOutcome,
    counted: ExpectedCounts,
}

impl ResponseResult {
    /// No response. The edge may still have counted up to `requests` requests and `bytes` body bytes.
    fn no_response(why: impl ToString, requests: u64, bytes: u64) -> Self {
        Self {
            first_byte: None,
            outcome: ExchangeOutcome::NoResponse(why.to_string()),
            counted: ExpectedCounts {
                requests: (0, requests),
                bytes: (0, bytes),
            },
        }
    }
}

impl Visitor {
    /// Creates a visitor whose requests are determined by `seed` and `number`.
    pub(super) fn new(
        scene: Arc<Scene>,
        (edge, at): (usize, SocketAddr),
        workload: Workload,
        seed: u64,
        number: u64,
    ) -> Self {
        let mut random = SmallRng::seed_from_u64(seed ^ ((number + 1) << 32));
        let objects = match workload {
            Workload::Pages => PAGES,
            Workload::Downloads => DOWNLOADS,
        };
        Self {
            scene,
            edge,
            at,
            workload,
            name: format!("visitor{number}"),
            language: LANGUAGES[number as usize % LANGUAGES.len()],
            demand: Demand::zipf(objects, std::iter::empty(), &mut random),
            random,
            last_versions: HashMap::new(),
            connection: None,
        }
    }

    /// Sends requests, with this average pause between them, until `stop` becomes true.
    pub(super) async fn browse(mut self, pause: Duration, stop: watch::Receiver<bool>) {
        while !*stop.borrow() {
            let request = self.next_request();
            let slowly = if self.workload == Workload::Downloads && self.random.random() {
                Duration::from_secs_f64(self.random.random_range(SLOWLY_S))
            } else {
                Duration::ZERO
            };
            let exchange = self.exchange(request, slowly).await;
            if let ExchangeOutcome::Correct { version, .. } = exchange.outcome {
                self.last_versions.insert(exchange.request.object, version);
            }
            self.scene.ledger().record(&exchange);
            let pause = pause.mul_f64(self.random.random_range(0.5..1.5));
            sleep(pause).await;
        }
    }

    fn next_request(&mut self) -> ObjectRequest {
        let number = self.demand.next("", &mut self.random);
        let object = match self.workload {
            Workload::Pages => Object(number),
            Workload::Downloads => Object(PAGES + number),
        };
        let reader = match object.kind() {
            Kind::Page | Kind::Download => "",
            Kind::Translated => self.language,
            Kind::Personal => self.name.as_str(),
        };
        let known = self.last_versions.get(&object);
        let unless = known.map(|version| RequestKind::IfNoneMatch(object.etag(*version, reader)));
        let kind = match (object.kind(), self.random.random_range(0..100)) {
            (Kind::Download, 0..40) => {
                let first = self.random.random_range(0..object.length(0) - PART_BYTES);
                RequestKind::Range(first, first + PART_BYTES - 1)
            }
            (_, 0..12) => {
                let first = self.random.random_range(0..200);
                RequestKind::Range(first, first + 50)
            }
            (_, 12..27) => unless.unwrap_or(RequestKind::Whole),
            (_, 27..32) => RequestKind::Head,
            (Kind::Page | Kind::Translated, 32) => RequestKind::Post,
            _ => RequestKind::Whole,
        };
        ObjectRequest {
            object,
            reader: reader.to_owned(),
            kind,
        }
    }

    /// Sends a request, and takes at least `slowly` to read the body.
    async fn exchange(&mut self, request: ObjectRequest, slowly: Duration) -> Exchange {
        let begun = self.scene.now();
        let result = self.fetch(&request, slowly).await;
        Exchange {
            edge: self.edge,
            begun,
            first_byte: result.first_byte,
            ended: self.scene.now(),
            newest: self.scene.world.newest(request.object),
            outcome: result.outcome,
            counted: result.counted,
            request,
        }
    }

    async fn fetch(&mut self, request: &ObjectRequest, slowly: Duration) -> ResponseResult {
        let sent = Instant::now();
        let mut connection = match self.connection().await {
            Ok(connection) => connection,
            Err(error) => return ResponseResult::no_response(format!("{error:#}"), 0, 0),
        };
        let range = match request.kind {
            RequestKind::Range(first, last) => format!("bytes={first}-{last}"),
            _ => String::new(),
        };
        let own = request.object.request_headers(&request.reader);
        let mut headers = vec![("host", HOST), ("user-agent", &*self.name)];
        headers.extend(own.iter().map(|(name, value)| (*name, value.as_str())));
        match &request.kind {
            RequestKind::Range(..) => headers.push(("range", &range)),
            RequestKind::IfNoneMatch(tag) => headers.push(("if-none-match", tag)),
            RequestKind::Whole | RequestKind::Head | RequestKind::Post => {}
        }
        let (method, body) = match request.kind {
            RequestKind::Head => (Method::HEAD, ""),
            RequestKind::Post => (Method::POST, "a change"),
            _ => (Method::GET, ""),
        };
        let path = request.object.path();
        let sending = connection.send(method, &path, &headers, body.into());
        let unread = request.object.length(4);
        let (head, body) = match timeout(READ_TIMEOUT, sending).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return ResponseResult::no_response(format!("{error:#}"), 1, unread),
            Err(_) => return ResponseResult::no_response(SILENCE, 1, unread),
        };
        let first_byte = Some(sent.elapsed());
        let status = head.status.as_u16();
        let (outcome, counted, is_whole) = match status {
            400.. => read_error(status, &head.headers, body).await,
            _ => read(&self.scene.world, request, &head, body, slowly).await,
        };
        if is_whole {
            self.connection = Some(connection);
        }
        ResponseResult {
            first_byte,
            outcome,
            counted,
        }
    }

    /// Returns the keep-alive connection, or opens a new one.
    async fn connection(&mut self) -> anyhow::Result<Connection> {
        if let Some(mut kept) = self.connection.take()
            && kept.is_open().await
        {
            return Ok(kept);
        }
        Connection::open(self.at).await
    }
}

/// Reads a non-error response, taking at least `slowly` for the body. Returns the outcome, what the edge should have
/// counted, and whether the connection can be reused.
async fn read(
    world: &World,
    request: &ObjectRequest,
    head: &Parts,
    mut body: Incoming,
    slowly: Duration,
) -> (ExchangeOutcome, ExpectedCounts, bool) {
    let newest = world.newest(request.object);
    let mut reading =
        match BodyVerifier::begin(request, head.status.as_u16(), &head.headers, newest) {
            Ok(reading) => reading,
            Err(what) => {
                return (
                    ExchangeOutcome::Wrong(what),
                    counted(0, request.object.length(4)),
                    false,
                );
            }
        };
    let begun = Instant::now();
    let all = reading.missing();
    let mut bytes = 0;
    let broken = loop {
        let data = match timeout(READ_TIMEOUT, body.frame()).await {
            Ok(None) if reading.missing() == 0 => break None,
            Ok(None) => break Some("the answer ended early".to_owned()),
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(Some(Err(error))) => break Some(error.to_string()),
            Err(_) => break Some("silence".to_owned()),
        };
        bytes += data.len() as u64;
        if let Err(what) = reading.verify(&data) {
            return (
                ExchangeOutcome::Wrong(what),
                counted(bytes, all.max(bytes)),
                false,
            );
        }
        if !slowly.is_zero() {
            let share = bytes as f64 / all.max(1) as f64;
            sleep_until(begun + slowly.mul_f64(share)).await;
        }
    };
    let version = reading.version;
    match broken {
        Some(why) => (
            ExchangeOutcome::Truncated(version, why),
            counted(bytes, all),
            false,
        ),
        None => {
            let outcome = ExchangeOutcome::Correct {
                version,
                outdated_since: world.outdated_since(request.object, version),
                by: served_from(&head.headers),
            };
            (outcome, counted(bytes, bytes), true)
        }
    }
}

/// Reads an error, with the edge's reason.
async fn read_error(
    status: u16,
    headers: &HeaderMap,
    body: Incoming,
) -> (ExchangeOutcome, ExpectedCounts, bool) {
    /// The maximum size of an error page.
    const PAGE_BYTES_MAX: u64 = 1 << 20;
    let why = text(headers, "cache-status");
    match timeout(READ_TIMEOUT, body.collect()).await {
        Ok(Ok(page)) => {
            let bytes = page.to_bytes().len() as u64;
            (
                ExchangeOutcome::Error(status, why),
                counted(bytes, bytes),
                true,
            )
        }
        _ => (
            ExchangeOutcome::Error(status, why),
            counted(0, PAGE_BYTES_MAX),
            false,
        ),
    }
}

/// Returns the counts expected for one request with between `least` and `most` body bytes.
const fn counted(least: u64, most: u64) -> ExpectedCounts {
    ExpectedCounts {
        requests: (1, 1),
        bytes: (least, most),
    }
}

fn text(headers: &HeaderMap, name: &str) -> String {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().to_owned()
}

/// Returns how the edge obtained a response.
fn served_from(headers: &HeaderMap) -> ServedFrom {
    let status = CacheStatus::parse(&text(headers, "cache-status"));
    match status.source() {
        Source::Hit => ServedFrom::Hit,
        // A revalidated response names its source. Without one, the stale copy was served because of a failure.
        Source::Unknown if status.fwd.as_deref() == Some("stale") && !status.stored => {
            ServedFrom::Failure
        }
        _ => ServedFrom::Fetch,
    }
}
