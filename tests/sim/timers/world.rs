//! Real nodes in front of an origin that runs on the host of the scenario.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::{Result, bail, ensure};
use harness::{
    clients::wire::{Wire, WireOrigin},
    doubles::origin::Origin,
    nodes::cluster::{HOST, write_secret},
    simulation::{SimNet, Simulation, sim_clock},
};
use runtime::net::Net as _;
use tokio::{
    io::copy_bidirectional,
    time::{Instant, sleep},
};

use crate::hosts::{self, SimResponse, run_control, run_edge};

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The simulated time of one step, and of each message.
const TICK: Duration = Duration::from_millis(10);
/// How much longer than its timer a wait may take: a few messages.
const TOLERANCE: Duration = Duration::from_millis(200);
/// The time after which [`until`] gives up.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The host of the scenario and of the origin.
pub(super) const TESTER: &str = "tester";
pub(super) const CONTROL: &str = "control";
pub(super) const API: &str = "control:7901";
pub(super) const EDGES: [&str; 2] = ["edge-1", "edge-2"];
pub(super) const EDGE: &str = EDGES[0];

/// Runs `scenario` once a standalone edge is ready. Its site has these further `keys`.
pub(super) fn with_one_edge(keys: &str, scenario: impl AsyncFnOnce() -> Result<()> + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let mut simulation = new_simulation();
    start_edge(&mut simulation, EDGE, dir.path(), site(keys));
    run(simulation, async move {
        ready(EDGE).await?;
        scenario().await
    });
}

/// Like [`with_one_edge`], with a control plane and [`EDGES`].
pub(super) fn with_cluster(keys: &str, scenario: impl AsyncFnOnce() -> Result<()> + 'static) {
    with_starting_cluster(keys, async || {
        for edge in EDGES {
            ready(edge).await?;
            sees_its_peer(edge).await?;
        }
        scenario().await
    });
}

/// Like [`with_cluster`], but runs `scenario` while the nodes start.
pub(super) fn with_starting_cluster(
    keys: &str,
    scenario: impl AsyncFnOnce() -> Result<()> + 'static,
) {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    write_secret(&secret).unwrap();
    let cluster =
        format!("[cluster]\nname = 'sim'\nseeds = ['{CONTROL}:7946']\nsecret_file = {secret:?}");
    let mut simulation = new_simulation();
    let config = format!(
        "[node]\nid = '{CONTROL}'\ndata_dir = {:?}\n\
         [listen]\nhttp = '0.0.0.0:7900'\ngossip = '0.0.0.0:7946'\nsteer = '0.0.0.0:8088'\n\
         [advertise]\nhttp = '{CONTROL}:7900'\ngossip = '{CONTROL}:7946'\n\
         [geo]\ndatabase = 'none'\n[origins]\nallow_private = true\n{cluster}\n{}",
        dir.path().join(CONTROL),
        site(keys),
    );
    simulation.sim.host(CONTROL, move || {
        let config = config.clone();
        async move {
            tokio::try_join!(run_control(&config), forward_api())?;
            Ok(())
        }
    });
    for name in EDGES {
        let settings = format!(
            "[advertise]\nhttp = '{name}:8080'\npeer = '{name}:7947'\ngossip = '{name}:7946'\n\
             {cluster}\ncontrol_plane = ['http://{CONTROL}:7900']\noffers = 0\n[peer]\naudits = false\n"
        );
        start_edge(&mut simulation, name, dir.path(), settings);
    }
    run(simulation, scenario());
}

/// Waits until `edge` knows that the other one is ready.
pub(super) async fn sees_its_peer(edge: &str) -> Result<()> {
    until(async || {
        let peers = hosts::admin(edge, "/peers").await?;
        ensure!(peers["peers"][0]["phase"] == "ready", "{peers}");
        Ok(())
    })
    .await
}

/// Forwards [`API`] to the control plane's listener, as an SSH tunnel would. Without a token, only its own machine may write.
async fn forward_api() -> Result<()> {
    let listener = SimNet.listen(([0, 0, 0, 0], 7901).into()).await?;
    loop {
        let mut outer = listener.accept().await?.stream;
        let mut inner = SimNet.connect("127.0.0.1:7900").await?;
        tokio::spawn(async move { copy_bidirectional(&mut outer, &mut inner).await });
    }
}

fn new_simulation() -> Simulation {
    Simulation::of(0, TICK, TICK..=TICK)
}

fn site(keys: &str) -> String {
    format!(
        "[[site]]\nname = 'site'\nhosts = ['{HOST}']\norigins = ['http://{TESTER}:80']\n{keys}\n"
    )
}

fn start_edge(simulation: &mut Simulation, name: &'static str, dir: &Path, settings: String) {
    let config = format!(
        "[node]\nid = '{name}'\nregion = 'here'\ndata_dir = {:?}\n\
         [listen]\nhttp = '0.0.0.0:8080'\npeer = '0.0.0.0:7947'\ngossip = '0.0.0.0:7946'\n\
         admin = '0.0.0.0:9090'\n[cache]\nmemory = '16MiB'\ndisk = '256MiB'\n",
        dir.join(name),
    ) + &settings;
    simulation.sim.host(name, move || {
        let config = config.clone();
        async move { Ok(Box::pin(run_edge(&config, Arc::new(SimNet))).await?) }
    });
}

fn run(mut simulation: Simulation, scenario: impl Future<Output = Result<()>> + 'static) {
    simulation.sim.client(TESTER, async move {
        scenario.await.map_err(|error| format!("{error:#}").into())
    });
    while !simulation.step().unwrap() {}
}

pub(super) async fn ready(edge: &str) -> Result<()> {
    let is_ready = async || {
        let response = hosts::get(&format!("{edge}:9090"), "/readyz").await?;
        ensure!(response.status == 200, "{edge} is not ready");
        Ok(())
    };
    until(is_ready).await
}

fn origin_address() -> SocketAddr {
    ([0, 0, 0, 0], 80).into()
}

/// Starts the site's origin.
pub(super) async fn origin() -> Result<Origin> {
    Ok(Origin::start_on(&SimNet, origin_address(), sim_clock()).await?)
}

/// Starts the site's origin, with connections that the scenario scripts.
pub(super) async fn wire_origin() -> Result<WireOrigin> {
    Ok(WireOrigin::start_on(&SimNet, origin_address()).await?)
}

/// Opens a connection to [`EDGE`], and sends a request with these further header `lines`.
pub(super) async fn send(method: &str, path: &str, lines: &str) -> Result<Wire> {
    let mut wire = Wire::over(SimNet.connect(&format!("{EDGE}:8080")).await?);
    let request = format!("{method} {path} HTTP/1.1\r\nhost: {HOST}\r\n{lines}\r\n");
    wire.send(request).await?;
    Ok(wire)
}

/// Requests `path` from `edge`, and returns the response with the time to its end.
pub(super) async fn get(edge: &str, path: &str) -> Result<(SimResponse, Duration)> {
    let begun = Instant::now();
    let response = hosts::get(&format!("{edge}:8080"), path).await?;
    Ok((response, begun.elapsed()))
}

/// Checks that something `took` as long as its `timer`.
pub(super) fn lasted(took: Duration, timer: Duration) -> Result<()> {
    let expected = timer..timer + TOLERANCE;
    ensure!(expected.contains(&took), "{took:?} is not in {expected:?}");
    Ok(())
}

/// Repeats `check` until it succeeds.
pub(super) async fn until(mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    loop {
        match check().await {
            Ok(()) => return Ok(()),
            Err(error) if begun.elapsed() > WAIT_MAX => bail!("not within {WAIT_MAX:?}: {error:#}"),
            Err(_) => sleep(TICK).await,
        }
    }
}
