//! Benchmarks connections between nodes: small objects from a peer, a large one for ten edges, and a purge for twenty.
//! Prints a table and asserts no limits.
//!
//! `cargo bench --bench links -- --before DIR` alternates between the binaries in `DIR` and the current ones, and
//! prints the ratios. `TESTS_EDGE_NODE` and `TESTS_CONTROL_PLANE` select prebuilt binaries.

#![expect(
    clippy::print_stdout,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::{collections::BTreeMap, env, fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use futures_util::future::try_join_all;
use harness::{
    clients::{cache_status::Source, client::Client},
    doubles::origin::{MockResponse, Origin},
    links::{proxy::Conditions, region::REGIONS},
    nodes::{
        cluster::{Cluster, EdgeLinks, HOST, Node, Plan},
        process::{Binaries, eventually},
    },
    pattern::Pattern,
};
use http::Method;
use serde_json::json;
use site::rules::Shield;
use tokio::time::Instant;
use wire::PurgeStatus;

/// The number of small objects that one edge fetches from another, one at a time.
const OBJECTS: u64 = 2_000;
/// Objects fetched from one build before switching to the next, because a shared machine's speed changes within
/// seconds.
const TURN: u64 = 50;
/// Concurrent requests while the first edge's cache is filled.
const FILLERS: u64 = 64;
/// How long the origin takes, so that peers are the better choice.
const ORIGIN_TIME: Duration = Duration::from_millis(100);
/// One-way delays: between distant edges, and from the control plane to each edge.
const APART: Duration = Duration::from_millis(10);
const FAR: Duration = Duration::from_millis(50);
const EDGES_LARGE: usize = 10;
const EDGES_PURGED: usize = 20;
const PURGES: usize = 30;
/// The unit of CPU time in `/proc` (`getconf CLK_TCK`).
const TICK_MS: f64 = 10.0;

#[derive(Parser)]
struct Options {
    /// The directory with `edge-node` and `control-plane` of another build.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Number of rounds per build.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// The size of the large object in MiB. Each of ten edges stores it.
    #[arg(long, default_value_t = 1_024)]
    large: u64,
    /// Run only these scenarios.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Scenario>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Small objects from a peer on this machine.
    Near,
    /// The same, 20 ms of round trip away.
    Apart,
    /// A large object that ten edges want at once.
    Large,
    /// Purges for twenty edges, 100 ms of round trip away.
    Purge,
}

/// Benchmark results, each a label (including the unit) and a value.
type Figures = Vec<(&'static str, f64)>;

#[tokio::main]
async fn main() -> Result<()> {
    // Ignore the `--bench` flag that cargo adds.
    let options = Options::parse_from(env::args_os().filter(|arg| arg != "--bench"));
    let before = options.before.as_deref().map(Binaries::in_directory);
    let builds: Vec<Binaries> = before
        .into_iter()
        .chain([Ok(Binaries::find().await?.clone())])
        .collect::<Result<_>>()?;
    println!("| | before | now | ratio |\n| --- | ---: | ---: | ---: |");
    for scenario in Scenario::value_variants() {
        if !options.only.is_empty() && !options.only.contains(scenario) {
            continue;
        }
        // The measured values, by metric and then by build.
        let mut all: BTreeMap<&str, Vec<Vec<f64>>> = BTreeMap::new();
        for round in 0..options.rounds {
            let mut order: Vec<_> = (0..builds.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            let programs: Vec<_> = order.iter().map(|build| &builds[*build]).collect();
            let measured = Box::pin(measure(*scenario, &programs, options.large)).await;
            let measured = measured.with_context(|| format!("{scenario:?}"))?;
            for (build, figures) in order.into_iter().zip(measured) {
                for (name, figure) in figures {
                    let of_builds = all.entry(name);
                    of_builds.or_insert_with(|| vec![Vec::new(); builds.len()])[build].push(figure);
                }
            }
        }
        for (name, builds) in all {
            let medians: Vec<_> = builds.into_iter().map(median).collect();
            match medians[..] {
                [before, now] => {
                    println!("| {name} | {before:.2} | {now:.2} | {:.3} |", now / before);
                }
                _ => println!("| {name} | – | {:.2} | – |", medians[0]),
            }
        }
    }
    Ok(())
}

/// Runs `scenario` and returns the results for each of the `builds`.
async fn measure(scenario: Scenario, builds: &[&Binaries], large: u64) -> Result<Vec<Figures>> {
    let (one_way, names): (_, &[_]) = match scenario {
        Scenario::Near => (
            Duration::ZERO,
            &[
                "small object from a peer: p50, µs",
                "small object from a peer: p99, µs",
                "small object from a peer: processor ms per 1,000",
            ],
        ),
        Scenario::Apart => (
            APART,
            &[
                "the same 20 ms away: p50, µs",
                "the same 20 ms away: p99, µs",
            ],
        ),
        Scenario::Large | Scenario::Purge => {
            let mut all = Vec::new();
            for programs in builds {
                all.push(match scenario {
                    Scenario::Large => shared_out(programs, large << 20).await?,
                    _ => purged(programs).await?,
                });
            }
            return Ok(all);
        }
    };
    let named = |figures| names.iter().copied().zip(figures).collect();
    Ok(small(builds, one_way)
        .await?
        .into_iter()
        .map(named)
        .collect())
}

async fn started(plan: Plan, programs: &Binaries) -> Result<Cluster> {
    let mut cluster = plan.prepare().await?;
    for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
        node.run_with(programs);
    }
    cluster.start().await?;
    cluster.settled().await?;
    Ok(cluster)
}

/// Measures the p50 and p99 latency of a fetch from a peer, and the CPU time of the nodes. All `builds` run at once and
/// are measured alternately.
async fn small(builds: &[&Binaries], one_way: Duration) -> Result<Vec<[f64; 3]>> {
    let origin = Origin::start_by((Ipv4Addr::LOCALHOST, 0).into(), |request| {
        let number = request.path().trim_start_matches('/').parse().unwrap_or(0);
        let body = Pattern::new(number, 1_000 + number * 997 % 7_000);
        let response = MockResponse::pattern(&body).max_age(86_400);
        response.head_after(ORIGIN_TIME).into()
    })
    .await?;
    let mut pairs = Vec::new();
    for programs in builds {
        pairs.push((pair(programs, &origin, one_way).await?, Vec::new(), 0.0));
    }
    for (cluster, _, cpu) in &mut pairs {
        *cpu = cpu_ms(cluster)?;
    }
    for first in (0..OBJECTS).step_by(TURN as usize) {
        for (cluster, times, _) in &mut pairs {
            for number in first..first + TURN {
                let begun = Instant::now();
                let response = cluster.edges[1].get(&format!("/{number}")).await?;
                let took = begun.elapsed();
                if matches!(response.cache_status().source(), Source::Peer(_)) {
                    times.push(took.as_secs_f64() * 1e6);
                }
            }
        }
    }
    let figures = pairs
        .into_iter()
        .map(|(mut cluster, mut times, cpu_before)| {
            let cpu = cpu_ms(&mut cluster)? - cpu_before;
            let from_peer = times.len() as u64;
            ensure!(
                from_peer * 10 > OBJECTS * 9,
                "only {from_peer} came from the peer"
            );
            times.sort_by(f64::total_cmp);
            let at = |percent: usize| times[(times.len() - 1) * percent / 100];
            Ok([at(50), at(99), cpu * 1_000.0 / OBJECTS as f64])
        });
    figures.collect()
}

/// Starts two edges. The first holds all small objects, and the second knows that.
async fn pair(programs: &Binaries, origin: &Origin, one_way: Duration) -> Result<Cluster> {
    let mut plan = Plan::new(2, &origin.url())
        .production_timing()
        .site(|site| site.shield = Some(Shield::None));
    plan.regions = vec![REGIONS[0]; 2];
    if !one_way.is_zero() {
        plan = plan.links(EdgeLinks::Perfect);
    }
    let cluster = started(plan, programs).await?;
    if !one_way.is_zero() {
        for (from, to) in [(0, 1), (1, 0)] {
            cluster.link(from, to).set(Conditions::delay(one_way));
        }
    }
    let holder = &cluster.edges[0];
    try_join_all((0..FILLERS).map(|first| async move {
        for number in (first..OBJECTS).step_by(FILLERS as usize) {
            holder.get(&format!("/{number}")).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    eventually("the other edge has the digest", async || {
        let response = cluster.edges[1].get_admin("/peers").await?.json()?;
        let held = response["peers"][0]["digest"]["objects"].as_u64();
        ensure!(held >= Some(OBJECTS), "{held:?}");
        Ok(())
    })
    .await?;
    Ok(cluster)
}

/// The time until ten edges have a large object that none had before.
async fn shared_out(programs: &Binaries, bytes: u64) -> Result<Figures> {
    let origin = Origin::start().await?;
    let body = Pattern::new(1, bytes);
    origin.route("/large", MockResponse::pattern(&body).max_age(86_400));
    let disk = format!("{}MiB", (bytes >> 20) * 2 + 256);
    let mut plan = Plan::new(EDGES_LARGE, &origin.url())
        .production_timing()
        .edge_setting("cache", "disk", disk);
    // Use one region, because each region's shield would fetch from the origin.
    plan.regions = vec![REGIONS[0]; EDGES_LARGE];
    let mut cluster = started(plan, programs).await?;
    let cpu_before = cpu_ms(&mut cluster)?;
    let begun = Instant::now();
    let hash = body.hash();
    try_join_all(cluster.edges.iter().map(|edge| async move {
        let url = edge.url("/large");
        let got = Client::new().digest(&url, &[("host", HOST)]).await?;
        ensure!(got.hash == hash, "wrong bytes at {}", edge.id);
        anyhow::Ok(())
    }))
    .await?;
    let seconds = begun.elapsed().as_secs_f64();
    let cpu = cpu_ms(&mut cluster)? - cpu_before;
    Ok(vec![
        ("large object to ten edges: s", seconds),
        ("large object to ten edges: processor s", cpu / 1e3),
        (
            "large object to ten edges: times that the origin sent it",
            origin.body_bytes() as f64 / bytes as f64,
        ),
    ])
}

/// The time until twenty edges have acknowledged a purge, beyond its one round trip.
async fn purged(programs: &Binaries) -> Result<Figures> {
    let origin = Origin::start().await?;
    let mut plan = Plan::new(1, &origin.url())
        .production_timing()
        .links(EdgeLinks::Uplinks);
    let regions = REGIONS.iter().copied().cycle();
    plan.regions = regions.take(EDGES_PURGED).collect();
    let cluster = started(plan, programs).await?;
    for edge in 0..EDGES_PURGED {
        cluster.uplink(edge).set(Conditions::delay(FAR));
    }
    let control = cluster.control.as_ref().context("no control plane")?;
    eventually("all edges acknowledge", async || {
        purge(control, 0).await.map(drop)
    })
    .await?;
    let mut times = Vec::new();
    for number in 0..PURGES {
        let begun = Instant::now();
        purge(control, number).await?;
        let beyond = begun.elapsed().saturating_sub(FAR * 2);
        times.push(beyond.as_secs_f64() * 1e3);
    }
    let slowest = times.iter().copied().fold(0.0, f64::max);
    Ok(vec![
        (
            "purge of 20 edges beyond its round trip: p50, ms",
            median(times),
        ),
        (
            "purge of 20 edges beyond its round trip: slowest, ms",
            slowest,
        ),
    ])
}

async fn purge(control: &Node, number: usize) -> Result<PurgeStatus> {
    let body = json!({"site": "site", "urls": [format!("/page-{number}")]});
    let response = control.send(Method::POST, "/v1/purges", &[], &body).await?;
    ensure!(response.status == 200, "{}", response.text());
    let status: PurgeStatus = serde_json::from_slice(&response.body)?;
    let is_whole = status.complete && status.nodes.len() == EDGES_PURGED;
    ensure!(is_whole, "{status:?}");
    Ok(status)
}

/// Returns the total CPU time of all nodes.
fn cpu_ms(cluster: &mut Cluster) -> Result<f64> {
    let mut ticks = 0;
    for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
        let id = node.process().id().context("a node has ended")?;
        let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
        // Skip the program name in `/proc/<pid>/stat`, which may contain spaces.
        let (_, fields) = stat.rsplit_once(')').context("no name")?;
        for time in fields.split_whitespace().skip(11).take(2) {
            ticks += time.parse::<u64>()?;
        }
    }
    Ok(ticks as f64 * TICK_MS)
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN)
}
