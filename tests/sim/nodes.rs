//! Whole nodes in a simulated network: the real edge and the real control plane with real disks,
//! while links break and hosts crash. Clients see right bytes and no error.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use harness::{
    clients::cache_status::Source,
    nodes::cluster::write_secret,
    pattern::Pattern,
    simulation::{SimNet, Simulation},
};
use http::{Request, Response};
use http_body_util::Full;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::hosts::{self, SimResponse, run_control, run_edge, serve};

const EDGES: [&str; 3] = ["edge-1", "edge-2", "edge-3"];
const OBJECTS: u64 = 24;
/// A request that takes this long in simulated time counts as hung.
const LIMIT: Duration = Duration::from_secs(60);
/// Real time per simulated millisecond, so that real disk reads take a plausible simulated time.
const PACE: Duration = Duration::from_micros(300);

/// Returns object `n`. Sizes range from empty to more than two pieces.
fn object(n: u64) -> Pattern {
    Pattern::new(n, n * n * n * 200)
}

struct World {
    simulation: Simulation,
    /// Hosts that the scenario wants crashed (`false`) or restarted (`true`).
    commands: HostCommands,
    origin_requests: Arc<AtomicU64>,
    _dir: tempfile::TempDir,
}

type HostCommands = Arc<Mutex<Vec<(&'static str, bool)>>>;

impl World {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut simulation = Simulation::new();
        simulation.pace = PACE;
        let secret = dir.path().join("secret");
        write_secret(&secret)?;
        let origin_requests = Arc::new(AtomicU64::new(0));
        let counter = origin_requests.clone();
        simulation
            .sim
            .host("origin", move || origin(counter.clone()));
        let control = format!(
            "[node]\nid = \"control\"\ndata_dir = {:?}\n\
             [listen]\nhttp = \"0.0.0.0:7900\"\ngossip = \"0.0.0.0:7946\"\nsteer = \"0.0.0.0:8088\"\n\
             [advertise]\nhttp = \"control:7900\"\ngossip = \"control:7946\"\n\
             [cluster]\nname = \"sim\"\nseeds = [\"edge-1:7946\"]\nsecret_file = {secret:?}\n\
             [geo]\ndatabase = \"none\"\n\
             [[site]]\nname = \"sim\"\nhosts = [\"site.test\"]\norigins = [\"http://origin:80\"]\n",
            dir.path().join("control"),
        );
        simulation.sim.host("control", move || {
            let config = control.clone();
            async move { Ok(run_control(&config).await?) }
        });
        for (name, longitude) in EDGES.iter().zip([8, -79, 103]) {
            let config = format!(
                "[node]\nid = \"{name}\"\nlatitude = 10.0\nlongitude = {longitude}.0\ndata_dir = {:?}\n\
                 [listen]\nhttp = \"0.0.0.0:8080\"\npeer = \"0.0.0.0:7947\"\ngossip = \"0.0.0.0:7946\"\n\
                 admin = \"0.0.0.0:9090\"\n\
                 [advertise]\nhttp = \"{name}:8080\"\npeer = \"{name}:7947\"\ngossip = \"{name}:7946\"\n\
                 [cluster]\nname = \"sim\"\nseeds = [\"control:7946\", \"edge-1:7946\"]\n\
                 control_plane = [\"http://control:7900\"]\nsecret_file = {secret:?}\n\
                 [cache]\nmemory = \"1MiB\"\ndisk = \"256MiB\"\n",
                dir.path().join(name),
            );
            simulation.sim.host(*name, move || {
                let config = config.clone();
                async move { Ok(Box::pin(run_edge(&config, Arc::new(SimNet))).await?) }
            });
        }
        Ok(Self {
            simulation,
            commands: HostCommands::default(),
            origin_requests,
            _dir: dir,
        })
    }

    /// Runs `scenario` on a host of its own until it is done.
    fn run<F>(mut self, scenario: impl FnOnce(Scenario) -> F)
    where
        F: Future<Output = Result<()>> + 'static,
    {
        let scenario = scenario(Scenario {
            commands: self.commands.clone(),
            origin_requests: self.origin_requests.clone(),
        });
        self.simulation
            .sim
            .client("client", async move { Ok(scenario.await?) });
        loop {
            for (host, up) in self.commands.lock().unwrap().drain(..) {
                if up {
                    self.simulation.sim.bounce(host);
                } else {
                    self.simulation.sim.crash(host);
                }
            }
            if self.simulation.step().unwrap() {
                return;
            }
        }
    }
}

async fn origin(requests: Arc<AtomicU64>) -> turmoil::Result {
    serve(move |request| {
        requests.fetch_add(1, Ordering::Relaxed);
        std::future::ready(origin_response(&request))
    })
    .await
}

fn origin_response(request: &Request<hyper::body::Incoming>) -> Response<Full<Bytes>> {
    let n = request.uri().path().trim_start_matches('/').parse();
    let body = n.map_or_else(|_| Bytes::new(), |n| object(n).bytes());
    Response::builder()
        .header("cache-control", "max-age=3600")
        .header("etag", format!("\"{}\"", request.uri().path()))
        .body(Full::new(body))
        .expect("the fields are valid")
}

/// A scenario's handle for controlling and querying the simulation.
#[derive(Clone)]
struct Scenario {
    commands: HostCommands,
    origin_requests: Arc<AtomicU64>,
}

impl Scenario {
    fn crash(&self, host: &'static str) {
        self.commands.lock().unwrap().push((host, false));
    }

    fn restart(&self, host: &'static str) {
        self.commands.lock().unwrap().push((host, true));
    }

    fn origin_requests(&self) -> u64 {
        self.origin_requests.load(Ordering::Relaxed)
    }

    /// Fetches and verifies every object from `edge`.
    async fn fetch_all(&self, edge: &'static str) -> Result<Vec<Source>> {
        stream::iter(0..OBJECTS)
            .map(|n| async move {
                fetch(edge, n)
                    .await
                    .with_context(|| format!("/{n} of {edge}"))
            })
            .buffer_unordered(3)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    }

    /// Waits until each of `edges` knows that each other of them holds at least `objects`.
    async fn agree(&self, edges: &[&'static str], objects: u64) -> Result<()> {
        for edge in edges {
            let begun = Instant::now();
            loop {
                let known = peers(edge).await.unwrap_or_default();
                let mut names: Vec<_> = known.iter().map(|(id, _)| id.as_str()).collect();
                names.sort_unstable();
                let others: Vec<_> = edges.iter().copied().filter(|e| e != edge).collect();
                if names == others && known.iter().all(|(_, held)| *held >= objects) {
                    break;
                }
                ensure!(
                    begun.elapsed() < LIMIT,
                    "{edge} knows {known:?}, not {others:?}"
                );
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }
}

async fn get(at: &str, path: &str) -> Result<SimResponse> {
    let result = timeout(LIMIT, hosts::get(at, path)).await;
    result.context("timed out")?
}

async fn fetch(edge: &str, n: u64) -> Result<Source> {
    let response = get(&format!("{edge}:8080"), &format!("/{n}")).await?;
    ensure!(response.status == 200, "status {}", response.status);
    let source = response.cache_status().source();
    let body = response.body?;
    ensure!(body == object(n).bytes(), "{} wrong bytes", body.len());
    Ok(source)
}

/// Returns the edge's peers, each with the number of objects in its digest.
async fn peers(edge: &str) -> Result<Vec<(String, u64)>> {
    let body = get(&format!("{edge}:9090"), "/peers").await?.body?;
    let response: serde_json::Value = serde_json::from_slice(&body)?;
    let list = response["peers"].as_array().context("no peers")?;
    let one = |p: &serde_json::Value| {
        let held = p["digest"]["objects"].as_u64().unwrap_or_default();
        Some((p["id"].as_str()?.to_owned(), held))
    };
    Ok(list.iter().filter_map(one).collect())
}

async fn ready() -> Result<()> {
    for edge in EDGES {
        let begun = Instant::now();
        let is_ready = async || {
            let response = get(&format!("{edge}:9090"), "/readyz").await;
            response.is_ok_and(|response| response.status == 200)
        };
        while !is_ready().await {
            ensure!(begun.elapsed() < LIMIT, "{edge} is not ready");
            sleep(Duration::from_millis(200)).await;
        }
    }
    Ok(())
}

#[test]
fn edges_share_objects_and_clients_do_not_notice_a_partition() {
    World::new().unwrap().run(|scenario| async move {
        ready().await?;
        scenario.agree(&EDGES, 0).await?;
        scenario.fetch_all("edge-1").await?;
        ensure!(scenario.origin_requests() == OBJECTS, "each object once");
        wait_for_digest("edge-2", "edge-1").await?;
        wait_for_digest("edge-3", "edge-1").await?;
        let sources = scenario.fetch_all("edge-2").await?;
        let from_origin = sources.iter().filter(|s| **s == Source::Origin).count();
        ensure!(from_origin <= 2, "{sources:?}");

        // No node reaches another, but clients and the origin reach all.
        let others = ["control", "edge-1", "edge-2", "edge-3"];
        for (i, one) in others.iter().enumerate() {
            for other in &others[i + 1..] {
                turmoil::partition(*one, *other);
            }
        }
        for edge in ["edge-3", "edge-2", "edge-1"] {
            scenario.fetch_all(edge).await?;
        }
        sleep(Duration::from_secs(20)).await;
        for edge in EDGES {
            ensure!(peers(edge).await?.is_empty(), "{edge} still has peers");
            scenario.fetch_all(edge).await?;
        }
        for (i, one) in others.iter().enumerate() {
            for other in &others[i + 1..] {
                turmoil::repair(*one, *other);
            }
        }
        scenario.agree(&EDGES, OBJECTS).await
    });
}

#[test]
fn a_peer_crash_during_fetches_causes_no_client_errors() {
    World::new().unwrap().run(|scenario| async move {
        ready().await?;
        scenario.agree(&EDGES, 0).await?;
        scenario.fetch_all("edge-1").await?;
        wait_for_digest("edge-2", "edge-1").await?;
        wait_for_digest("edge-3", "edge-1").await?;
        sleep(Duration::from_secs(5)).await;
        let crashing = {
            let scenario = scenario.clone();
            tokio::spawn(async move {
                sleep(Duration::from_millis(600)).await;
                scenario.crash("edge-1");
            })
        };
        let (two, three) = tokio::join!(scenario.fetch_all("edge-2"), scenario.fetch_all("edge-3"));
        let two = two?;
        let three = three?;
        crashing.await?;
        let from_peers = |s: &[Source]| s.iter().filter(|s| matches!(s, Source::Peer(_))).count();
        ensure!(
            from_peers(&two) + from_peers(&three) > 0,
            "{two:?} {three:?}"
        );
        scenario.agree(&["edge-2", "edge-3"], OBJECTS).await?;

        // It restarts with its cache intact.
        scenario.restart("edge-1");
        ready().await?;
        let before = scenario.origin_requests();
        let sources = scenario.fetch_all("edge-1").await?;
        ensure!(sources.iter().all(|s| *s == Source::Hit), "{sources:?}");
        ensure!(
            scenario.origin_requests() == before,
            "the origin got another request"
        );
        scenario.agree(&EDGES, OBJECTS).await
    });
}

#[test]
fn clients_get_correct_bytes_under_random_network_faults() {
    let world = World::new().unwrap();
    let mut random = StdRng::seed_from_u64(world.simulation.seed);
    world.run(|scenario| async move {
        ready().await?;
        let nodes = ["control", "edge-1", "edge-2", "edge-3"];
        for _ in 0..40 {
            let one = nodes[random.random_range(0..nodes.len())];
            let other = nodes[random.random_range(0..nodes.len())];
            match random.random_range(0..5) {
                _ if one == other => {}
                0 | 1 => turmoil::partition(one, other),
                2 => turmoil::partition_oneway(one, other),
                _ => turmoil::repair(one, other),
            }
            let clients = (0..4).map(|_| {
                let edge = EDGES[random.random_range(0..EDGES.len())];
                let n = random.random_range(0..OBJECTS);
                async move {
                    let fetched = fetch(edge, n).await;
                    fetched.with_context(|| format!("/{n} of {edge}"))
                }
            });
            let clients: Vec<_> = clients.collect();
            futures_util::future::try_join_all(clients).await?;
            sleep(Duration::from_millis(random.random_range(0..2_000))).await;
        }
        for (i, one) in nodes.iter().enumerate() {
            for other in &nodes[i + 1..] {
                turmoil::repair(*one, *other);
            }
        }
        scenario.agree(&EDGES, 0).await
    });
}

/// Waits until `edge` knows that `of` holds every object.
async fn wait_for_digest(edge: &str, of: &str) -> Result<()> {
    let begun = Instant::now();
    loop {
        let known = peers(edge).await.unwrap_or_default();
        if known.iter().any(|(id, held)| id == of && *held >= OBJECTS) {
            return Ok(());
        }
        ensure!(begun.elapsed() < LIMIT, "{edge} knows {known:?} of {of}");
        sleep(Duration::from_millis(200)).await;
    }
}
