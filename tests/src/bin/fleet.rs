//! `cargo fleet`: runs a control plane with hundreds of simulated edges and thousands of sites. Reports its memory,
//! disk and CPU usage, the bandwidth of its live stream, and the control room's frame times in a browser.

#![expect(
    clippy::print_stdout,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::{
    collections::HashMap,
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use geo::GeoPoint;
use harness::{
    doubles::{
        origin::Origin,
        traffic::{SUMMARY_S, report, site, summary},
    },
    external::browser::Page,
    nodes::{
        cluster::{Node, Plan},
        process::Binaries,
    },
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use link::{AcceptedConnection, Links, LinksParts, PlainLinks};
use membership::{
    Membership, MembershipConfig,
    node::{NodeId, NodeInfo, Phase, Role},
};
use runtime::{
    clock::Clock,
    net::{BoxStream, PrefixedStream, SystemNet},
};
use serde_json::json;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, interval, sleep},
};
use wire::{PURGES, PurgeApplied, PurgePush, Summaries};

/// The maximum number of sites that the control plane accepts in one change.
const SITES_PER_BATCH: usize = 40;
/// A few cities, as in most clusters: name, latitude, longitude.
const CITIES: [(&str, f64, f64); 12] = [
    ("fra", 50.1, 8.7),
    ("ams", 52.4, 4.9),
    ("lon", 51.5, -0.1),
    ("nyc", 40.7, -74.0),
    ("chi", 41.9, -87.6),
    ("sjc", 37.3, -121.9),
    ("gru", -23.5, -46.6),
    ("jnb", -26.2, 28.0),
    ("bom", 19.1, 72.9),
    ("sin", 1.35, 103.8),
    ("nrt", 35.7, 139.7),
    ("syd", -33.9, 151.2),
];
/// The gossip interval; longer than usual, because all nodes share one machine.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(3);
/// How long each view of the control room is watched, and the stream is read.
const SAMPLE_PERIOD: Duration = Duration::from_secs(10);
const VIEWS: [(&str, &str); 4] = [
    ("overview", "#/"),
    ("sites", "#/sites"),
    ("edges", "#/edges"),
    ("problems", "#/problems"),
];

/// Runs a control plane with simulated edges, and measures it.
#[derive(Parser)]
#[command(name = "cargo fleet", bin_name = "cargo fleet")]
struct Arguments {
    /// Simulated edges.
    #[arg(long, value_name = "N", default_value_t = 200)]
    edges: usize,
    /// Number of sites. Each has traffic on every edge.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    sites: usize,
    /// Minutes of traffic history to load into the control plane first.
    #[arg(long, value_name = "MINUTES", default_value_t = 30)]
    history: u64,
    /// Run the programs in this directory instead of newly built ones.
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// The browser.
    #[arg(long, value_name = "PATH", default_value = "/usr/bin/chromium")]
    chromium: PathBuf,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(directory) = &arguments.binaries {
        Binaries::use_directory(directory).context("--binaries")?;
    }
    let origin = Origin::start().await?;
    let private = vec!["127.0.0.0/8"];
    let plan = Plan::new(1, &origin.url())
        .production_timing()
        .control_setting("origins", "allow_private", private);
    let mut cluster = plan.start().await?;
    let secret = ClusterSecret::load(&cluster.secret)?;
    let control = cluster.control();
    put_sites(control, arguments.sites, &origin.url()).await?;
    let seed = control.gossip.context("no gossip address")?.to_string();

    let peers = start_peer_listener(&secret).await?;
    let mut members = Vec::new();
    for edge in 0..arguments.edges {
        members.push(member(edge, &secret, &seed, &peers).await?);
    }
    println!("{} edges, {} sites", arguments.edges, arguments.sites);
    let fleet = Arc::new(Fleet {
        secret,
        key: peers.key,
        url: control.url(""),
        sites: arguments.sites,
    });
    print_usage(control, "at start").await?;

    let started = Instant::now();
    fleet
        .send_history(arguments.edges, arguments.history)
        .await?;
    let took = started.elapsed().as_secs_f64();
    println!(
        "{} minutes of traffic loaded in {took:.0} s",
        arguments.history
    );
    print_usage(control, "after loading history").await?;

    let mut reporting = JoinSet::new();
    for edge in 0..arguments.edges {
        reporting.spawn(fleet.clone().report(edge, 1 + arguments.history));
    }
    sleep(2 * SAMPLE_PERIOD).await;
    let stream = stream_bytes(&control.url("/v1/live")).await?;
    println!(
        "live stream: {} kB/s",
        stream / 1_000 / SAMPLE_PERIOD.as_secs()
    );
    let busy = (cpu_seconds(control)?, Instant::now());
    sleep(SAMPLE_PERIOD).await;
    let share = (cpu_seconds(control)? - busy.0) / busy.1.elapsed().as_secs_f64();
    println!("CPU: {:.0} % of one core", 100.0 * share);
    measure_frames(&control.url("/"), &arguments.chromium).await?;
    print_usage(control, "at the end").await?;
    reporting.shutdown().await;
    Ok(())
}

/// Creates the sites.
async fn put_sites(control: &Node, count: usize, origin: &str) -> Result<()> {
    let sites: Vec<_> = (0..count)
        .map(|n| {
            json!({
                "name": site(n), "hosts": [format!("www-{n}.example.com")], "origins": [origin],
                "private_origins": true,
            })
        })
        .collect();
    for sites in sites.chunks(SITES_PER_BATCH) {
        let body = json!({ "sites": sites });
        let response = control.send(Method::POST, "/v1/sites", &[], &body).await?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        ensure!(
            response.status == 200,
            "sites: {} {text:.300}",
            response.status
        );
    }
    Ok(())
}

fn edge_id(edge: usize) -> NodeId {
    let (city, ..) = CITIES[edge % CITIES.len()];
    let id = format!("edge-{city}-{}", edge / CITIES.len());
    id.parse().expect("letters and digits")
}

/// A member of the cluster that gossips as an edge.
async fn member(
    edge: usize,
    secret: &ClusterSecret,
    seed: &str,
    peers: &Peers,
) -> Result<Membership> {
    let (city, latitude, longitude) = CITIES[edge % CITIES.len()];
    let me = NodeInfo {
        region: city.to_owned(),
        location: GeoPoint::new(latitude, longitude),
        http: format!("http://{{host}}.{}.example", edge_id(edge)),
        peer: peers.address.clone(),
        key: Some(peers.key.public()),
        phase: Phase::Ready,
        capacity_bytes: 1 << 40,
        ..NodeInfo::new(edge_id(edge), Role::Edge)
    };
    let config = MembershipConfig {
        cluster_name: "test".to_owned(),
        me,
        generation: Clock::system().unix_ms(),
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: String::new(),
        seeds: vec![seed.to_owned()],
        secret: secret.clone(),
        interval: GOSSIP_INTERVAL,
        margin: Duration::ZERO,
    };
    Ok(Membership::join(config, Arc::new(SystemNet), Clock::system()).await?)
}

/// The peer listener shared by all simulated edges.
struct Peers {
    address: String,
    key: NodeKey,
}

/// Starts a peer listener that responds to control planes like an idle edge.
async fn start_peer_listener(secret: &ClusterSecret) -> Result<Peers> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let key = NodeKey::generate();
    let (_, view) = tokio::sync::watch::channel(Arc::default());
    let links = Links::new(LinksParts {
        me: edge_id(0),
        key: key.clone(),
        secret: secret.clone(),
        plain: PlainLinks::Any,
        view,
        reach: HashMap::new(),
    });
    runtime::spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            let links = links.clone();
            runtime::spawn(async move {
                let accepted = links
                    .accept(Box::new(stream), from.ip(), SAMPLE_PERIOD)
                    .await?;
                let stream: BoxStream = match accepted {
                    AcceptedConnection::Link(stream, _) => stream,
                    AcceptedConnection::Plain(stream, read) => {
                        Box::new(PrefixedStream::new(read, stream))
                    }
                };
                let connection = http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service_fn(handle_request));
                connection.await.map_err(io::Error::other)
            });
        }
    });
    Ok(Peers { address, key })
}

async fn handle_request(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let is_push = request.method() == Method::POST && request.uri().path() == PURGES;
    let body = request.into_body().collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    if let (true, Ok(push)) = (is_push, serde_json::from_slice::<PurgePush>(&body)) {
        let last = push.records.last();
        let applied = last.map(|record| record.at).unwrap_or_default();
        let text = serde_json::to_vec(&PurgeApplied { applied });
        response = Response::new(Full::from(text.unwrap_or_default()));
    }
    Ok(response)
}

/// State shared by all simulated edges.
struct Fleet {
    secret: ClusterSecret,
    /// The key that they share.
    key: NodeKey,
    url: String,
    sites: usize,
}

impl Fleet {
    /// Sends a summary for each of the last `minutes`, from every edge.
    async fn send_history(self: &Arc<Self>, edges: usize, minutes: u64) -> Result<()> {
        let now_ms = Clock::system().unix_ms();
        for minute in 0..minutes {
            let to_ms = now_ms - (minutes - minute) * 60_000;
            let mut sending = JoinSet::new();
            for edge in 0..edges {
                let fleet = self.clone();
                sending.spawn(async move { fleet.send(edge, 1 + minute, to_ms).await });
                if sending.len() >= 8 {
                    sending.join_next().await.context("none")???;
                }
            }
            while let Some(sent) = sending.join_next().await {
                sent??;
            }
        }
        Ok(())
    }

    /// Reports the traffic of an edge as it happens.
    async fn report(self: Arc<Self>, edge: usize, mut seq: u64) {
        // Stagger the edges' reports.
        sleep(Duration::from_millis(
            edge as u64 * 997 % (SUMMARY_S * 1_000),
        ))
        .await;
        let mut due = interval(Duration::from_secs(SUMMARY_S));
        loop {
            due.tick().await;
            let now_ms = Clock::system().unix_ms();
            if let Err(error) = self.send(edge, seq, now_ms).await {
                println!("{}: {error:#}", edge_id(edge));
            }
            seq += 1;
        }
    }

    async fn send(&self, edge: usize, seq: u64, to_ms: u64) -> Result<()> {
        let sent = Summaries {
            after: seq - 1,
            summaries: vec![summary(edge, edge_id(edge), self.sites, seq, to_ms)],
            ..Summaries::default()
        };
        report(&self.url, &self.secret, Some(&self.key), &sent).await?;
        Ok(())
    }
}

/// Returns the number of bytes that the live stream sends during the sample period.
async fn stream_bytes(url: &str) -> Result<u64> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let rest = url.strip_prefix("http://").context("not http")?;
    let (host, path) = rest.split_once('/').context("no path")?;
    let mut stream = tokio::net::TcpStream::connect(host).await?;
    let request = format!("GET /{path} HTTP/1.1\r\nhost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut read = 0;
    let mut buffer = vec![0; 64 << 10];
    let end = Instant::now() + SAMPLE_PERIOD;
    while let Ok(count) = tokio::time::timeout_at(end, stream.read(&mut buffer)).await {
        match count? {
            0 => break,
            count => read += count as u64,
        }
    }
    Ok(read)
}

/// Opens each view and prints its frame times.
async fn measure_frames(url: &str, chromium: &Path) -> Result<()> {
    let mut page = Page::start(chromium).await?;
    for (name, view) in VIEWS {
        page.open(&format!("{url}{view}")).await?;
        sleep(Duration::from_secs(3)).await;
        let script = format!(
            "new Promise((done) => {{ const gaps = []; let last = performance.now(); const end = last + {};
               const tick = (now) => {{ gaps.push(now - last); last = now; now < end ? requestAnimationFrame(tick) : done(gaps); }};
               requestAnimationFrame(tick); }}).then((gaps) => {{ gaps.sort((a, b) => a - b);
               const at = (share) => gaps[Math.floor(share * (gaps.length - 1))];
               return [at(0.5), at(0.99), at(1), gaps.length, performance.memory.usedJSHeapSize / 1e6, document.querySelectorAll('*').length]; }})",
            SAMPLE_PERIOD.as_millis()
        );
        let text = page.evaluate(&script).await?;
        let number = |n: usize| text[n].as_f64().unwrap_or_default();
        println!(
            "{name}: frame time p50 {:.0} ms, p99 {:.0} ms, max {:.0} ms; {:.0} frames, {:.0} MB, {:.0} elements",
            number(0),
            number(1),
            number(2),
            number(3),
            number(4),
            number(5)
        );
    }
    for error in page.errors().await? {
        println!("console: {error}");
    }
    page.close().await
}

async fn print_usage(control: &mut Node, when: &str) -> Result<()> {
    let memory = control.process().resident_bytes()?;
    let disk = size_of_dir(&control.data_dir)?;
    let nodes = control.metric("control_plane_nodes", &[]).await?;
    println!(
        "{when}: {} MB memory, {} MB disk, {nodes} nodes",
        memory / 1_000_000,
        disk / 1_000_000
    );
    Ok(())
}

fn size_of_dir(dir: &Path) -> io::Result<u64> {
    let mut size = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        size += if entry.file_type()?.is_dir() {
            size_of_dir(&entry.path())?
        } else {
            entry.metadata().map_or(0, |file| file.len())
        };
    }
    Ok(size)
}

/// Returns the CPU time that a node has used, in seconds.
fn cpu_seconds(node: &mut Node) -> Result<f64> {
    let id = node.process().id().context("the process has exited")?;
    let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no name")?;
    let ticks = fields.split_whitespace().skip(11).take(2);
    let ticks: f64 = ticks.filter_map(|field| field.parse::<f64>().ok()).sum();
    // /proc reports CPU time in hundredths of a second.
    Ok(ticks / 100.0)
}
