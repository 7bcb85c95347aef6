//! Benchmarks purges by tag for different numbers of tags and objects: the time from the request to the last receipt,
//! and the cost of later lookups. It uses a real edge and a real control plane. Prints a table and asserts no limits.
//! Run `cargo bench --bench purges`; add `-- 1000000 100000` to set the maximum number of objects and tags.

#![expect(
    clippy::print_stdout,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::{
    env,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    task::JoinSet,
    time::Instant,
};
use wire::PurgeStatus;

/// The default maximum numbers of objects and tags, and the minimum ones.
const OBJECTS: u64 = 1_000_000;
const TAGS: u64 = 100_000;
const OBJECTS_FEW: u64 = 1_000;
const TAGS_FEW: u64 = 10;
/// Purges that are measured.
const PURGES: u64 = 300;
/// Objects that no purge matches, which are looked up after a purge.
const HOT: u64 = 1_000;
/// The number of purges after which cache lookups are timed.
const LOOKED_UP: u64 = 30;
/// Tags per purge while the log is populated.
const SCOPES: u64 = 1_000;
/// Connections that fill the edge.
const FILLERS: u64 = 64;
const BODY_BYTES: usize = 1_000;
/// All objects share this path, so the mock origin needs only one route; the query tells them apart.
const PATH: &str = "/object";

#[tokio::main]
async fn main() -> Result<()> {
    let numbers = env::args().skip(1).filter(|arg| arg != "--bench");
    let numbers: Result<Vec<u64>, _> = numbers.map(|arg| arg.parse()).collect();
    let numbers = numbers.context("usage: purges [OBJECTS [TAGS]]")?;
    let objects_max = numbers.first().copied().unwrap_or(OBJECTS);
    let tags_max = numbers.get(1).copied().unwrap_or(TAGS);
    println!(
        "| objects | tags purged | purge, p50 / p99 | of it, until the receipt, p50 | first hit after a purge | next \
         hit | table | edge, control plane: memory |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
    for objects in [OBJECTS_FEW, objects_max] {
        for tags in [TAGS_FEW, tags_max] {
            println!("{}", measure(objects, tags).await?);
        }
    }
    Ok(())
}

/// Benchmarks purges with this many objects and tags, and returns one row of the result table.
async fn measure(objects: u64, tags: u64) -> Result<String> {
    let origin = Origin::start().await?;
    origin.route_by(PATH, move |request| {
        let number = request
            .target
            .rsplit('?')
            .next()
            .and_then(|n| n.parse().ok());
        let tag = match number.unwrap_or(0_u64) {
            hot if hot < HOT => format!("hot-{}", hot % TAGS_FEW),
            other => format!("tag-{}", other % tags),
        };
        let response = MockResponse::bytes(vec![b'x'; BODY_BYTES]).max_age(86_400);
        response
            .header("surrogate-key", format!("all {tag}"))
            .into()
    });
    let cluster = Plan::new(1, &origin.url())
        .production_timing()
        .start()
        .await?;
    cluster.settled().await?;
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().context("no control plane")?;
    let none = json!({"site": "site", "tags": ["none"]});
    eventually("the edge acknowledges a purge", async || {
        purge(control, none.clone()).await.map(drop)
    })
    .await?;
    for from in (0..tags).step_by(usize::try_from(SCOPES)?) {
        let named = from..(from + SCOPES).min(tags);
        let named: Vec<_> = named.map(|tag| format!("tag-{tag}")).collect();
        purge(control, json!({"site": "site", "tags": named})).await?;
    }
    fill(edge.http, HOT + objects).await?;
    eventually("all objects are on disk", async || {
        let held = edge
            .metric("edge_cache_objects", &["tier=\"disk\""])
            .await?;
        ensure!(held >= (HOT + objects) as f64, "{held}");
        Ok(())
    })
    .await?;
    let mut took = Vec::new();
    let mut reported = Vec::new();
    let mut first = Vec::new();
    let mut next = Vec::new();
    let mut connection = EdgeConnection::to(edge.http).await?;
    connection.hot().await?;
    for n in 0..PURGES {
        let begun = Instant::now();
        let tag = format!("tag-{}", n * 37 % tags);
        let status = purge(control, json!({"site": "site", "tags": [tag]})).await?;
        took.push(begun.elapsed());
        reported.push(Duration::from_millis(status.elapsed_ms));
        if n % (PURGES / LOOKED_UP) == 0 {
            first.push(connection.hot().await?);
            next.push(connection.hot().await?);
        }
    }
    row(&cluster, objects, tags, [took, reported, first, next]).await
}

async fn row(
    cluster: &Cluster,
    objects: u64,
    tags: u64,
    mut times: [Vec<Duration>; 4],
) -> Result<String> {
    times.iter_mut().for_each(|times| times.sort_unstable());
    let at = |of: usize, percent: usize| {
        let times = &times[of];
        times[(times.len() - 1) * percent / 100].as_secs_f64()
    };
    let edge = &cluster.edges[0];
    let control = cluster.control.as_ref().context("no control plane")?;
    let scopes = edge.metric("edge_purge_scopes", &[]).await?;
    let table = edge.metric("edge_purge_table_bytes", &[]).await?;
    let memory = async |node: &Node| node.metric("process_resident_memory_bytes", &[]).await;
    let mib = |bytes: f64| bytes / f64::from(1 << 20);
    Ok(format!(
        "| {objects} | {tags} | {:.2} / {:.2} ms | {:.0} ms | {:.1} µs | {:.1} µs | {scopes} scopes, {:.1} MiB | \
         {:.0}, {:.0} MiB |",
        at(0, 50) * 1e3,
        at(0, 99) * 1e3,
        at(1, 50) * 1e3,
        at(2, 50) * 1e6 / HOT as f64,
        at(3, 50) * 1e6 / HOT as f64,
        mib(table),
        mib(memory(edge).await?),
        mib(memory(control).await?),
    ))
}

async fn purge(control: &Node, body: Value) -> Result<PurgeStatus> {
    let response = control.send(Method::POST, "/v1/purges", &[], &body).await?;
    ensure!(response.status == 200, "{}", response.text());
    let status: PurgeStatus = serde_json::from_slice(&response.body)?;
    ensure!(status.complete && status.nodes.len() == 1, "{status:?}");
    Ok(status)
}

/// Has the edge fetch all objects.
async fn fill(edge: SocketAddr, objects: u64) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut fillers = JoinSet::new();
    for _ in 0..FILLERS {
        let next = next.clone();
        fillers.spawn(async move {
            let mut connection = EdgeConnection::to(edge).await?;
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= objects {
                    return anyhow::Ok(());
                }
                connection.get(number).await?;
            }
        });
    }
    while let Some(filled) = fillers.join_next().await {
        filled??;
    }
    Ok(())
}

/// A minimal keep-alive connection to the edge, to keep client overhead low.
struct EdgeConnection {
    stream: BufReader<TcpStream>,
    head: String,
    body: Vec<u8>,
}

impl EdgeConnection {
    async fn to(edge: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(edge).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: BufReader::new(stream),
            head: String::new(),
            body: vec![0; BODY_BYTES],
        })
    }

    /// Gets an object; says whether that was a hit.
    async fn get(&mut self, number: u64) -> Result<bool> {
        let request = format!("GET {PATH}?{number} HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
        self.stream.write_all(request.as_bytes()).await?;
        self.head.clear();
        while !self.head.ends_with("\r\n\r\n") {
            let read = self.stream.read_line(&mut self.head).await?;
            ensure!(read > 0, "the edge closed the connection");
        }
        ensure!(self.head.starts_with("HTTP/1.1 200"), "{}", self.head);
        self.stream.read_exact(&mut self.body).await?;
        Ok(self.head.contains("; hit"))
    }

    /// Requests all objects that no purge matches, and returns the time taken.
    async fn hot(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        for number in 0..HOT {
            ensure!(self.get(number).await?, "{number} is not a hit");
        }
        Ok(begun.elapsed())
    }
}
