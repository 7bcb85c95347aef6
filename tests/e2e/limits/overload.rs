//! Overload of a node or an origin: cached responses are still served, other requests are queued or get 503, and
//! the node recovers by itself when the load is gone.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
};
use settings::quantity::Span;
use site::Site;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use crate::{SECOND, expire, started, stored};

/// Longer than any test, so that this timeout never fires.
const LONG: Span = Span(Duration::from_secs(300));

/// An edge in front of an origin that holds its responses until the test releases them.
struct Fixture {
    origin: Origin,
    cluster: Cluster,
    open: watch::Sender<bool>,
}

impl Fixture {
    /// Starts an edge with this origin concurrency and queue length, and long timeouts.
    async fn new(concurrency: u32, queue: u32, change: impl FnOnce(&mut Site)) -> Self {
        Self::with(concurrency, queue, change, |plan| plan).await
    }

    async fn with(
        concurrency: u32,
        queue: u32,
        change: impl FnOnce(&mut Site),
        plan: impl FnOnce(Plan) -> Plan,
    ) -> Self {
        let origin = Origin::start().await.expect("a free port");
        let alone = Plan::standalone(&origin.url())
            .clock(origin.clock())
            .site(|site| {
                site.origin_concurrency = Some(concurrency);
                site.origin_queue = Some(queue);
                site.origin_queue_timeout = Some(LONG);
                site.first_byte_timeout = LONG;
                change(site);
            });
        Self {
            cluster: started(plan(alone)).await,
            origin,
            open: watch::Sender::new(false),
        }
    }

    fn edge(&self) -> &Node {
        &self.cluster.edges[0]
    }

    /// Returns a response that is held until the test releases it.
    fn held(&self) -> MockResponse {
        MockResponse::bytes("here it is")
            .max_age(600)
            .held(self.open.subscribe())
    }

    /// Starts `count` requests for different objects, all of which the origin holds.
    fn misses(&self, count: usize) -> JoinSet<Result<Response>> {
        let mut misses = JoinSet::new();
        for number in 0..count {
            let path = format!("/held/{number}");
            self.origin.route(&path, self.held());
            self.spawn_request(&mut misses, &path);
        }
        misses
    }

    fn spawn_request(&self, requests: &mut JoinSet<Result<Response>>, path: &str) {
        let url = self.edge().url(path);
        requests.spawn(async move { Client::new().get_with(&url, &[("host", HOST)]).await });
    }

    /// Waits until a metric has this value.
    async fn until(&self, name: &str, label: &str, value: f64) {
        let what = format!("{name}{{{label}}} is {value}");
        let check = async || {
            let now = self.edge().metric(name, &[label]).await?;
            ensure!((now - value).abs() < 0.5, "current value: {now}");
            Ok(())
        };
        eventually(&what, check).await.unwrap();
    }

    async fn shed(&self, reason: &str) -> f64 {
        let label = format!("reason=\"{reason}\"");
        self.edge()
            .metric("edge_shed_total", &[&label])
            .await
            .unwrap()
    }
}

const SITE: &str = "site=\"site\"";

/// Checks whether a response is a 503 for overload, with `Retry-After`.
fn is_overloaded(response: &Response) -> bool {
    let detail = response.cache_status().detail;
    response.status == 503
        && response.header("retry-after") == Some("5")
        && detail.as_deref() == Some("overloaded")
}

/// The full scenario: many misses against an origin with low concurrency, hits meanwhile, and recovery.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_misses_spares_the_origin_and_does_not_affect_hits() {
    const AT_ONCE: u32 = 3;
    const IN_LINE: u32 = 5;
    const CROWD: usize = 40;
    let fixture = Fixture::new(AT_ONCE, IN_LINE, |_| ()).await;
    fixture
        .origin
        .route("/hot", MockResponse::bytes("hot").max_age(600));
    stored(fixture.edge(), "/hot").await;

    let mut crowd = fixture.misses(CROWD);
    let taken = usize::try_from(AT_ONCE + IN_LINE).unwrap();
    for _ in taken..CROWD {
        let response = crowd.join_next().await.unwrap().unwrap().unwrap();
        assert!(is_overloaded(&response), "{response:?}");
    }
    fixture
        .until("edge_origin_queue", SITE, f64::from(IN_LINE))
        .await;
    fixture
        .until("edge_origin_requests_in_flight", SITE, f64::from(AT_ONCE))
        .await;
    // Hits are served while the other requests are still waiting.
    for _ in 0..100 {
        let response = fixture.edge().get("/hot").await.unwrap();
        assert!(
            response.status == 200 && response.cache_status().hit,
            "{response:?}"
        );
    }
    assert!(crowd.try_join_next().is_none());
    let shed = fixture.shed("origin-queue-full").await;
    assert!((shed - (CROWD - taken) as f64).abs() < 0.5, "{shed}");

    fixture.open.send_replace(true);
    for response in crowd.join_all().await {
        assert_eq!(response.unwrap().status, 200);
    }
    assert_eq!(fixture.origin.pending_max(), u64::from(AT_ONCE));
    fixture.until("edge_origin_queue", SITE, 0.0).await;
    fixture.origin.route("/after", MockResponse::bytes("after"));
    assert_eq!(fixture.edge().get("/after").await.unwrap().status, 200);
}

#[tokio::test]
async fn a_background_revalidation_yields_to_client_requests() {
    let fixture = Fixture::new(1, 10, |_| ()).await;
    let brief = MockResponse::bytes("old")
        .header("cache-control", "max-age=120, stale-while-revalidate=600");
    fixture.origin.route("/old", brief);
    stored(fixture.edge(), "/old").await;
    expire(&fixture.cluster).await;

    let mut misses = fixture.misses(2);
    fixture.until("edge_origin_queue", SITE, 1.0).await;
    for _ in 0..3 {
        let response = fixture.edge().get("/old").await.unwrap();
        assert_eq!((response.status, &response.body[..]), (200, &b"old"[..]));
    }
    let what = "the revalidation is dropped";
    let given_up = async || {
        ensure!(fixture.shed("unwanted").await > 0.5);
        Ok(())
    };
    eventually(what, given_up).await.unwrap();
    // One request is at the origin and one is queued; no revalidation is ahead of it.
    fixture.until("edge_origin_queue", SITE, 1.0).await;
    assert_eq!(fixture.origin.received("/old").len(), 1);

    fixture.open.send_replace(true);
    while let Some(response) = misses.join_next().await {
        assert_eq!(response.unwrap().unwrap().status, 200);
    }
    let validated = async || {
        fixture.edge().get("/old").await?;
        ensure!(fixture.origin.received("/old").len() > 1);
        Ok(())
    };
    eventually("the object is revalidated", validated)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_request_that_leaves_the_queue_is_not_sent() {
    let fixture = Fixture::new(1, 10, |_| ()).await;
    let mut first = fixture.misses(1);
    fixture
        .until("edge_origin_requests_in_flight", SITE, 1.0)
        .await;
    // A cacheable request, and one that is passed through.
    let mut gone = Vec::new();
    for head in ["GET /gone", "DELETE /gone"] {
        let mut client = TcpStream::connect(fixture.edge().http).await.unwrap();
        let request = format!("{head} HTTP/1.1\r\nhost: site.test\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        gone.push(client);
    }
    fixture.until("edge_origin_queue", SITE, 2.0).await;
    drop(gone);
    fixture.until("edge_origin_queue", SITE, 0.0).await;
    fixture.open.send_replace(true);
    let first = first.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(first.status, 200);
    assert_eq!(fixture.edge().get("/else").await.unwrap().status, 404);
    assert!(fixture.origin.received("/gone").is_empty());
}

#[tokio::test]
async fn a_slot_is_held_until_the_body_has_ended_or_the_client_has_left() {
    let fixture = Fixture::new(1, 10, |_| ()).await;
    // Larger than the buffers along the way.
    let large = MockResponse::bytes(vec![0; 64 << 20]).header("cache-control", "no-store");
    fixture.origin.route("/large", large);
    fixture.origin.route("/small", MockResponse::bytes("small"));
    let mut slow = TcpStream::connect(fixture.edge().http).await.unwrap();
    let request = b"GET /large HTTP/1.1\r\nhost: site.test\r\n\r\n";
    slow.write_all(request).await.unwrap();
    slow.read_u8().await.unwrap();
    let mut next = JoinSet::new();
    fixture.spawn_request(&mut next, "/small");
    fixture.until("edge_origin_queue", SITE, 1.0).await;
    assert!(fixture.origin.received("/small").is_empty());
    drop(slow);
    let response = next.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(response.status, 200);
}

/// A request counts as in flight until its client disconnects, even if there is no response by then.
#[tokio::test]
async fn a_request_whose_client_has_left_is_not_in_flight() {
    let fixture = Fixture::new(10, 10, |_| ()).await;
    let late = MockResponse::bytes("late").head_after(10 * SECOND);
    fixture.origin.route("/late", late);
    // On the fast path, and through hyper.
    for headers in ["", "te: trailers\r\n"] {
        let mut client = TcpStream::connect(fixture.edge().http).await.unwrap();
        let request = format!("GET /late HTTP/1.1\r\nhost: site.test\r\n{headers}\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        fixture.until("edge_requests_in_flight", "", 1.0).await;
        drop(client);
        fixture.until("edge_requests_in_flight", "", 0.0).await;
    }
}

/// Some responses require a second origin request. With a single slot, that must not deadlock.
#[tokio::test]
async fn a_follow_up_request_does_not_wait_for_the_slot_of_the_first() {
    let fixture = Fixture::new(1, 10, |_| ()).await;
    // The 304 has a new `Vary`, so the stored response is deleted and the full object is fetched.
    fixture.origin.route_by("/turns", |seen| {
        let response = MockResponse::bytes("turned").header("etag", "\"1\"");
        let response = response.header("cache-control", "max-age=0");
        match seen.header("if-none-match") {
            Some(_) => response.header("vary", "accept").into(),
            None => response.into(),
        }
    });
    for _ in 0..3 {
        let response = fixture.edge().get("/turns").await.unwrap();
        assert_eq!((response.status, &response.body[..]), (200, &b"turned"[..]));
    }
    let requests = fixture.origin.received("/turns");
    let conditions = requests
        .iter()
        .filter(|s| s.header("if-none-match").is_some());
    assert!(conditions.count() > 0 && requests.len() > 3, "{requests:?}");
}

#[tokio::test]
async fn concurrent_fills_are_limited() {
    let few = |plan: Plan| plan.edge_setting("limits", "fills", 2);
    let fixture = Fixture::with(100, 100, |_| (), few).await;
    fixture
        .origin
        .route("/hot", MockResponse::bytes("hot").max_age(600));
    stored(fixture.edge(), "/hot").await;
    fixture.until("edge_cache_fills", "", 0.0).await;
    let mut misses = fixture.misses(5);
    for _ in 0..3 {
        let response = misses.join_next().await.unwrap().unwrap().unwrap();
        assert!(is_overloaded(&response), "{response:?}");
    }
    let response = fixture.edge().get("/hot").await.unwrap();
    assert!(
        response.status == 200 && response.cache_status().hit,
        "{response:?}"
    );
    assert!((fixture.shed("fills").await - 3.0).abs() < 0.5);

    fixture.open.send_replace(true);
    for response in misses.join_all().await {
        assert_eq!(response.unwrap().status, 200);
    }
    let free = async || {
        let response = fixture.edge().get("/none").await?;
        ensure!(response.status == 404, "{}", response.status);
        Ok(())
    };
    eventually("a miss is fetched again", free).await.unwrap();
}

/// While there are idle connections, one slot is kept free by closing the oldest. Connections that wait for a
/// response stay open.
#[tokio::test]
async fn an_idle_connection_makes_room_for_a_new_one() {
    let few = |plan: Plan| plan.edge_setting("limits", "connections", 3);
    let fixture = Fixture::with(100, 100, |_| (), few).await;
    fixture.origin.route("/hot", MockResponse::bytes("hot"));
    fixture.origin.route("/held", fixture.held());
    let mut first = KeptConnection::new(fixture.edge()).await;
    assert!(first.request("/hot").await.ends_with("hot"));
    let mut second = KeptConnection::new(fixture.edge()).await;
    assert!(second.request("/hot").await.ends_with("hot"));
    let mut waiting = KeptConnection::new(fixture.edge()).await;
    waiting.send("/held").await;

    // Either may have been idle for longer, because a thread can pause just after it has sent a response.
    let mut other = tokio::select! {
        () = first.is_closed() => second,
        () = second.is_closed() => first,
    };
    let mut new = KeptConnection::new(fixture.edge()).await;
    assert!(new.request("/hot").await.ends_with("hot"));
    other.is_closed().await;
    assert!((fixture.shed("idle-connection").await - 2.0).abs() < 0.5);
    // Now there is room again. Real time: the remaining connections must not be closed later either.
    tokio::time::sleep(2 * SECOND).await;
    assert!(new.request("/hot").await.ends_with("hot"));
    fixture.open.send_replace(true);
    assert!(waiting.read_response().await.ends_with("here it is"));
}

/// A client's keep-alive connection.
struct KeptConnection(TcpStream);

impl KeptConnection {
    async fn new(edge: &Node) -> Self {
        Self(TcpStream::connect(edge.http).await.unwrap())
    }

    async fn request(&mut self, path: &str) -> String {
        self.send(path).await;
        self.read_response().await
    }

    async fn send(&mut self, path: &str) {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
        self.0.write_all(request.as_bytes()).await.unwrap();
    }

    /// Reads a whole response, which must have a `Content-Length`.
    async fn read_response(&mut self) -> String {
        let read = async {
            let mut text = String::new();
            loop {
                if let Some((head, body)) = text.split_once("\r\n\r\n") {
                    let lines = head.lines();
                    let mut length = lines.filter_map(|l| l.strip_prefix("content-length: "));
                    if length.next().unwrap().parse() == Ok(body.len()) {
                        return text;
                    }
                }
                text.push(char::from(self.0.read_u8().await.unwrap()));
            }
        };
        timeout(LONG.0, read).await.unwrap()
    }

    async fn is_closed(&mut self) {
        let ended = timeout(LONG.0, self.0.read_u8()).await;
        assert!(ended.unwrap().is_err());
    }
}
