//! Tests of the pool of origin connections, on a network in memory and in paused time.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use async_trait::async_trait;
use futures_util::future::join_all;
use http::Method;
use http_body_util::BodyExt as _;
use runtime::net::{BoxStream, Datagrams, Listener, Net};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    sync::Semaphore,
    time::sleep,
};

use super::*;
use crate::http_client::{Pool, RequestTimeouts, Reuse, SendError, dial::Dialer, get};

const SECOND: Duration = Duration::from_secs(1);

/// An origin that responds with its address and the number of the connection.
struct FakeOrigin {
    round_trip: Duration,
    idle_timeout: Duration,
    /// Whether it responds with 408 to a late request instead of closing an idle connection, as if the two had crossed.
    is_racing: bool,
    address: Mutex<&'static str>,
    connections: AtomicUsize,
}

impl FakeOrigin {
    fn start(round_trip_ms: u64, idle_timeout_s: u32, is_racing: bool) -> (Arc<Self>, Pool) {
        let origin = Arc::new(Self {
            round_trip: Duration::from_millis(round_trip_ms),
            idle_timeout: idle_timeout_s * SECOND,
            is_racing,
            address: Mutex::new("192.0.2.1:80"),
            connections: AtomicUsize::new(0),
        });
        let pool = Pool::new(
            Arc::new(Dialer::new(origin.clone())),
            KeepAliveLimits::ORIGINS,
        );
        (origin, pool)
    }
}

async fn serve(
    mut stream: DuplexStream,
    name: String,
    idle_timeout: Duration,
    is_racing: bool,
) -> io::Result<()> {
    // On an unused connection, the status alone must be enough.
    let mut refusal = "HTTP/1.1 408 Request Timeout\r\n\r\n";
    loop {
        let since = Instant::now();
        let wait = if is_racing { AGE_MAX } else { idle_timeout };
        if timeout(wait, stream.read(&mut [0; 1024])).await?? == 0 {
            return Ok(());
        }
        if since.elapsed() > idle_timeout {
            return stream.write_all(refusal.as_bytes()).await;
        }
        let response = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{name}",
            name.len()
        );
        stream.write_all(response.as_bytes()).await?;
        refusal = "HTTP/1.1 408 Request Timeout\r\nConnection: close\r\n\r\n";
    }
}

#[async_trait]
impl Net for FakeOrigin {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        let name = format!("{to} #{}", self.connections.fetch_add(1, Relaxed));
        sleep(self.round_trip).await;
        let (client, server) = tokio::io::duplex(4096);
        runtime::spawn(serve(server, name, self.idle_timeout, self.is_racing));
        Ok(Box::new(client))
    }

    async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![locked(&self.address).parse().unwrap()])
    }
}

/// Sends a request as the origin client does, and returns the response body.
async fn send(pool: &Pool, method: Method) -> String {
    let timeouts = RequestTimeouts {
        connect: SECOND,
        head: SECOND,
    };
    let request = || {
        let mut request = get("http://origin.test/", HeaderMap::new()).unwrap();
        *request.method_mut() = method.clone();
        Ok::<_, SendError>(request)
    };
    let sent = if method.is_safe() {
        pool.send_with_retry(request, timeouts).await
    } else {
        pool.send(request().unwrap(), timeouts, Reuse::Fresh).await
    };
    let response = sent.unwrap().response;
    assert_eq!(response.status(), 200);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_reused_until_it_times_out_or_dns_changes() {
    let (origin, pool) = FakeOrigin::start(0, 75, false);
    for _ in 0..4 {
        assert_eq!(send(&pool, Method::GET).await, "192.0.2.1:80 #0");
        sleep(60 * SECOND).await;
    }
    assert_eq!(send(&pool, Method::GET).await, "192.0.2.1:80 #0");
    *locked(&origin.address) = "192.0.2.2:80";
    sleep(30 * SECOND).await;
    assert_eq!(send(&pool, Method::GET).await, "192.0.2.2:80 #1");
}

#[tokio::test(start_paused = true)]
async fn a_post_reuses_a_connection_only_within_the_observed_timeout() {
    let (_origin, pool) = FakeOrigin::start(0, 20, false);
    // The pause before each POST, and the connection that it gets.
    for (pause_s, connection) in [(0, "#0"), (10, "#1"), (25, "#2"), (10, "#2"), (17, "#3")] {
        sleep(pause_s * SECOND).await;
        let used = send(&pool, Method::POST).await;
        assert!(used.ends_with(connection), "{used} after {pause_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn spare_connections_to_a_distant_origin_are_kept_while_it_is_in_use() {
    let (origin, pool) = FakeOrigin::start(50, 15, false);
    send(&pool, Method::GET).await;
    sleep(40 * SECOND).await;
    let started = Instant::now();
    send(&pool, Method::GET).await;
    assert_eq!(
        started.elapsed(),
        Duration::ZERO,
        "no connection was opened for the request"
    );
    sleep(ACTIVE_FOR + SECOND).await;
    let opened = origin.connections.load(Relaxed);
    sleep(ACTIVE_FOR).await;
    assert_eq!(origin.connections.load(Relaxed), opened);
    assert!(opened < 60, "{opened}");
}

#[tokio::test(start_paused = true)]
async fn a_request_is_retried_if_its_spare_connection_times_out() {
    let (_origin, pool) = FakeOrigin::start(50, 5, true);
    send(&pool, Method::GET).await;
    // Keep the first connection in use, so that the second of two requests gets the spare.
    for _ in 0..3 {
        sleep(3 * SECOND).await;
        assert!(send(&pool, Method::GET).await.ends_with("#0"));
    }
    sleep(SECOND).await;
    let (_, second) = tokio::join!(send(&pool, Method::GET), send(&pool, Method::GET));
    assert!(!second.ends_with("#1"), "{second}");
    let spare = locked(&pool.idle.servers)
        .values()
        .next()
        .map(|server| server.timeouts[0]);
    assert_eq!(
        spare.unwrap().closed,
        Some(Duration::ZERO),
        "the spare was lost"
    );
}

#[tokio::test(start_paused = true)]
async fn a_get_is_retried_if_a_408_crosses_it_on_a_used_connection() {
    let (_origin, pool) = FakeOrigin::start(0, 5, true);
    assert!(send(&pool, Method::GET).await.ends_with("#0"));
    sleep(6 * SECOND).await;
    assert!(send(&pool, Method::GET).await.ends_with("#1"));
}

/// An origin that serves each connection with one of a few workers, for as long as it is open. A request takes a second.
struct Prefork {
    workers: Arc<Semaphore>,
    software: &'static str,
}

impl Prefork {
    fn pools(workers: usize, software: &'static str) -> [Pool; 2] {
        let workers = Arc::new(Semaphore::new(workers));
        let dialer = Arc::new(Dialer::new(Arc::new(Self { workers, software })));
        [(); 2].map(|()| Pool::new(dialer.clone(), KeepAliveLimits::ORIGINS))
    }
}

#[async_trait]
impl Net for Prefork {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, _: &str) -> io::Result<BoxStream> {
        sleep(SECOND / 20).await;
        let (client, mut server) = tokio::io::duplex(4096);
        let workers = self.workers.clone();
        let response = format!(
            "HTTP/1.1 200 OK\r\nserver: {}\r\ncontent-length: 0\r\n\r\n",
            self.software
        );
        runtime::spawn(async move {
            let _worker = workers.acquire().await;
            while server
                .read(&mut [0; 1024])
                .await
                .is_ok_and(|length| length > 0)
            {
                sleep(SECOND).await;
                let _ = server.write_all(response.as_bytes()).await;
            }
        });
        Ok(Box::new(client))
    }

    async fn datagrams(&self, _: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn resolve(&self, _: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![([192, 0, 2, 1], 80).into()])
    }
}

/// Sends `count` requests at once, and returns the whole seconds until the last response.
async fn rush(pool: &Pool, count: usize) -> u64 {
    let timeouts = RequestTimeouts {
        connect: SECOND,
        head: 60 * SECOND,
    };
    let began = Instant::now();
    let request = || get("http://origin.test/", HeaderMap::new()).unwrap();
    let sending = (0..count).map(|_| pool.send(request(), timeouts, Reuse::Allowed));
    assert!(join_all(sending).await.iter().all(Result::is_ok));
    began.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn idle_connections_do_not_hold_the_workers_that_other_requests_wait_for() {
    let [pool, _] = Prefork::pools(4, "any");
    assert!(rush(&pool, 20).await <= 6);
}

#[tokio::test(start_paused = true)]
async fn the_workers_of_apache_are_left_to_other_edges() {
    let [one, other] = Prefork::pools(2, "Apache/2.4.62 (Debian)");
    rush(&one, 2).await;
    sleep(SECOND / 10).await;
    assert_eq!(rush(&other, 2).await, 1);
}
