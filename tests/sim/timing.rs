//! Timeouts and routes, with the values of production. Time is simulated and every link has a fixed delay, so
//! response times are exact on any machine.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use harness::{
    clients::cache_status::Source,
    nodes::cluster::{HOST, write_secret},
    simulation::{SimNet, Simulation},
};
use http::Response;
use http_body_util::Full;
use tokio::time::{Instant, sleep};
use wire::timeouts;

use crate::hosts::{admin, get, metric, run_edge, serve};

const MS: Duration = Duration::from_millis(1);
/// Real time per simulated millisecond: disks are real.
const PACE: Duration = Duration::from_micros(100);
/// The length of a pause on a cheap machine.
const PAUSE: Duration = Duration::from_millis(300);
/// How often a condition is checked before it counts as failed, at five checks a second.
const CHECKS_MAX: u32 = 600;

/// Edges in one region in front of one origin.
struct World {
    /// Each edge's name, and its further settings as TOML.
    edges: &'static [(&'static str, &'static str)],
    shield: &'static str,
    /// The one-way delay between two hosts, given in alphabetical order, in milliseconds.
    delay_ms: fn(&str, &str) -> u32,
}

/// The number of origin requests, by path.
#[derive(Clone, Default)]
struct OriginRequests(Arc<Mutex<HashMap<String, usize>>>);

impl OriginRequests {
    fn of(&self, path: &str) -> usize {
        self.0.lock().unwrap().get(path).copied().unwrap_or(0)
    }
}

impl World {
    /// Runs `scenario` on the host `client`, which is one millisecond from every edge.
    fn run<F>(self, scenario: impl FnOnce(OriginRequests) -> F)
    where
        F: Future<Output = Result<()>> + 'static,
    {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        write_secret(&secret).unwrap();
        let mut simulation = Simulation::new();
        simulation.pace = PACE;
        let requests = OriginRequests::default();
        let counts = requests.clone();
        simulation
            .sim
            .host("origin", move || origin(counts.clone()));
        for (name, settings) in self.edges {
            // An edge named `alone` is in no cluster.
            let cluster = match *name {
                "alone" => String::new(),
                _ => format!(
                    "[advertise]\nhttp = '{name}:8080'\npeer = '{name}:7947'\ngossip = '{name}:7946'\n\
                     [cluster]\nname = 'sim'\nseeds = ['edge-1:7946']\nsecret_file = {secret:?}\noffers = 0\n\
                     [peer]\naudits = false\n"
                ),
            };
            let config = format!(
                "[[site]]\nname = 'sim'\nhosts = ['{HOST}']\norigins = ['http://origin:80']\nshield = '{}'\n\
                 [node]\nid = '{name}'\nregion = 'here'\ndata_dir = {:?}\n\
                 [listen]\nhttp = '0.0.0.0:8080'\npeer = '0.0.0.0:7947'\ngossip = '0.0.0.0:7946'\n\
                 admin = '0.0.0.0:9090'\n[cache]\nmemory = '16MiB'\ndisk = '256MiB'\n{cluster}{settings}",
                self.shield,
                dir.path().join(name),
            );
            simulation.sim.host(*name, move || {
                let config = config.clone();
                async move { Ok(Box::pin(run_edge(&config, Arc::new(SimNet))).await?) }
            });
        }
        let scenario = scenario(requests);
        simulation.sim.client("client", async move {
            scenario.await.map_err(|error| format!("{error:#}").into())
        });
        let names = || self.edges.iter().map(|(name, _)| *name);
        for one in names() {
            simulation.sim.set_link_latency("client", one, MS);
            for other in names().chain(["origin"]).filter(|other| one < *other) {
                let delay = MS * (self.delay_ms)(one, other);
                simulation.sim.set_link_latency(one, other, delay);
            }
        }
        while !simulation.step().unwrap() {}
    }
}

async fn origin(requests: OriginRequests) -> turmoil::Result {
    serve(move |request| {
        let path = request.uri().path().to_owned();
        *requests.0.lock().unwrap().entry(path.clone()).or_default() += 1;
        let response = Response::builder().header("cache-control", "max-age=3600");
        std::future::ready(response.body(Full::new(Bytes::from(path))).unwrap())
    })
    .await
}

/// Requests `path` from `edge`, checks the body, and returns its source and the response time.
async fn visit(edge: &str, path: &str) -> Result<(Source, Duration)> {
    let begun = Instant::now();
    let response = get(&format!("{edge}:8080"), path).await?;
    ensure!(response.text() == path, "{path} at {edge}: wrong body");
    Ok((response.cache_status().source(), begun.elapsed()))
}

/// Returns the shields that `edge` would try for `path`, in order.
async fn shields(edge: &str, path: &str) -> Result<Vec<String>> {
    let explained = admin(edge, &format!("/explain?url=http://{HOST}{path}")).await?;
    let homes = ["region", "cluster"].map(|level| explained["homes"][level].as_array());
    let ids = homes.into_iter().flatten().flatten();
    Ok(ids
        .filter_map(|home| Some(home["id"].as_str()?.to_owned()))
        .collect())
}

/// Returns `count` paths whose first shield is `shield`.
async fn paths_at(shield: &str, name: &str, count: usize) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    let mut numbers = 0..;
    while paths.len() < count {
        let path = format!("/{name}-{}", numbers.next().unwrap());
        if shields(shield, &path).await?[0] == shield {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Waits until `edge` has measured `count` ready peers, and has digests with `objects` objects in all.
async fn knows(edge: &str, count: usize, objects: u64) -> Result<()> {
    let mut peers = Vec::new();
    for _ in 0..CHECKS_MAX {
        let response = admin(edge, "/peers").await.unwrap_or_default();
        peers = response["peers"].as_array().cloned().unwrap_or_default();
        peers.retain(|peer| peer["phase"] == "ready" && peer["rtt_ms"].is_number());
        let held = peers.iter().filter_map(|p| p["digest"]["objects"].as_u64());
        if peers.len() == count && held.sum::<u64>() >= objects {
            return Ok(());
        }
        sleep(200 * MS).await;
    }
    anyhow::bail!("{edge} knows only {peers:?}")
}

/// Delays everything that `host` exchanges with `others` until `length` has passed, as a pause of its machine does.
async fn pause(host: &str, others: &[&str], length: Duration) {
    let others = || others.iter().filter(|other| **other != host);
    others().for_each(|other| turmoil::hold(host, *other));
    sleep(length).await;
    others().for_each(|other| turmoil::release(host, *other));
}

const THREE: &[(&str, &str)] = &[("edge-1", ""), ("edge-2", ""), ("edge-3", "")];

/// `edge-1` pauses every second from the start, so that pauses also hit its measurements of the origin.
#[test]
fn pauses_change_no_shield_and_cost_no_origin_request() {
    let world = World {
        edges: THREE,
        shield: "cluster",
        delay_ms: |_, _| 1,
    };
    world.run(|origin| async move {
        tokio::spawn(async {
            loop {
                pause("edge-1", &["edge-2", "edge-3", "origin"], PAUSE).await;
                sleep(1_000 * MS - PAUSE).await;
            }
        });
        for (edge, _) in THREE {
            knows(edge, 2, 0).await?;
        }
        let mut longest = Duration::ZERO;
        for path in paths_at("edge-1", "new", 80).await? {
            let expected = shields("edge-2", &path).await?;
            ensure!(
                expected.len() == 6 && expected[3] == "edge-1",
                "{expected:?}"
            );
            let (source, took) = visit("edge-2", &path).await?;
            ensure!(
                source == Source::Shield("edge-1".into()),
                "{path}: {source}"
            );
            ensure!(origin.of(&path) == 1, "{path} was fetched twice");
            longest = longest.max(took);
            sleep(37 * MS).await;
        }
        ensure!(longest > PAUSE * 3 / 4, "no request met a pause");
        Ok(())
    });
}

#[test]
fn only_the_first_requests_wait_for_a_hung_shield() {
    let world = World {
        edges: THREE,
        shield: "region",
        delay_ms: |_, _| 1,
    };
    world.run(|origin| async move {
        knows("edge-1", 2, 0).await?;
        knows("edge-2", 2, 0).await?;
        let paths = paths_at("edge-1", "object", 20).await?;
        let (before, during) = paths.split_at(10);
        let mut usual = Duration::ZERO;
        for path in before {
            usual = usual.max(visit("edge-2", path).await?.1);
        }
        tokio::spawn(pause("edge-1", &["edge-2", "edge-3"], 60_000 * MS));
        let mut waits = Vec::new();
        for path in during {
            let (_, took) = visit("edge-2", path).await?;
            ensure!(origin.of(path) == 1, "{path} was fetched twice");
            waits.push(took.saturating_sub(usual * 2));
        }
        // A probe starts 50 ms after the first request, and its result is checked every 50 ms.
        let pause = timeouts::PAUSE.get();
        let detection = pause - usual * 2..pause + 150 * MS;
        ensure!(detection.contains(&waits[0]), "{waits:?}");
        ensure!(waits[1..].iter().all(Duration::is_zero), "{waits:?}");
        Ok(())
    });
}

/// `edge-1` is the nearer of two holders, and stalls for a second on one request in 25.
#[test]
fn a_second_holder_serves_a_request_when_the_first_stalls() {
    const OBJECTS: usize = 125;
    const STALL: Duration = Duration::from_secs(1);
    let world = World {
        edges: &[
            ("edge-1", ""),
            ("edge-2", ""),
            ("edge-3", ""),
            ("edge-4", "hedge = false"),
        ],
        shield: "none",
        delay_ms: |one, other| match (one, other) {
            ("edge-1" | "edge-2", "origin" | "edge-2") => 1,
            ("edge-1", _) => 5,
            ("edge-2", _) => 15,
            _ => 200,
        },
    };
    world.run(|origin| async move {
        let paths: Vec<_> = (0..OBJECTS).map(|n| format!("/{n}")).collect();
        for holder in ["edge-1", "edge-2"] {
            knows(holder, 3, 0).await?;
            for path in &paths {
                visit(holder, path).await?;
            }
        }
        let at_origin = || {
            paths
                .iter()
                .skip(22)
                .step_by(25)
                .map(|path| origin.of(path))
                .sum::<usize>()
        };
        let before = at_origin();
        let visit_all = async |edge: &'static str| {
            knows(edge, 3, 2 * OBJECTS as u64).await?;
            let mut stalled = Vec::new();
            for (number, path) in paths.iter().enumerate() {
                if number % 25 == 22 {
                    let stall = pause("edge-1", std::slice::from_ref(&edge), STALL);
                    stalled.push(tokio::join!(stall, visit(edge, path)).1?);
                    // The holder may have been suspected of hanging, until a probe has its response.
                    sleep(STALL).await;
                } else {
                    let (source, _) = visit(edge, path).await?;
                    ensure!(source == Source::Peer("edge-1".into()), "{path}: {source}");
                }
            }
            anyhow::Ok(stalled)
        };
        let (third, fourth) = tokio::try_join!(visit_all("edge-3"), visit_all("edge-4"))?;
        for (source, took) in third.into_iter().chain(fourth) {
            ensure!(source == Source::Peer("edge-2".into()), "{source}");
            ensure!(took < STALL * 6 / 10, "{took:?}");
        }
        ensure!(
            at_origin() == before,
            "a stalled request reached the origin"
        );
        Ok(())
    });
}

#[test]
fn a_miss_that_no_peer_can_serve_takes_as_long_as_without_peers() {
    const OBJECTS: usize = 30;
    let world = World {
        edges: &[
            ("alone", ""),
            ("edge-1", ""),
            ("edge-2", ""),
            ("edge-3", ""),
        ],
        shield: "none",
        delay_ms: |_, _| 2,
    };
    world.run(|_| async move {
        knows("edge-1", 2, 0).await?;
        for number in 0..OBJECTS {
            visit("edge-1", &format!("/held/{number}")).await?;
        }
        knows("edge-2", 2, OBJECTS as u64).await?;
        let mut alone = Vec::new();
        let mut among_peers = Vec::new();
        for number in 0..OBJECTS {
            alone.push(visit("alone", &format!("/new/{number}")).await?);
            among_peers.push(visit("edge-2", &format!("/new/{number}")).await?);
        }
        // Hosts take their turns within a millisecond in random order, which moves a response by a few of them.
        let total = |visits: &[(Source, Duration)]| visits.iter().map(|v| v.1).sum::<Duration>();
        let allowed = total(&alone) + MS * OBJECTS as u32;
        ensure!(total(&among_peers) <= allowed, "{among_peers:?}, {alone:?}");
        ensure!(among_peers.iter().all(|visit| visit.0 == Source::Origin));
        ensure!(metric("edge-2", "edge_peer_requests_total").await? == 0);
        Ok(())
    });
}
