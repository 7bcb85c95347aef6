//! Purges in simulated time. Real edges with real directories fill their caches and fetch from each other, while they
//! and the control plane are partitioned, killed and restarted, and the origin changes and purges objects. An edge
//! never serves content whose purge it acknowledged. It stops serving content whose purge it missed as soon as it can
//! know of it. After recovery, all edges agree.
//!
//! `SIM_SEED` replays one run; `SIM_RUNS` sets the number of runs, starting at seed `SIM_FROM`.

mod facts;
mod requests;
mod story;
mod world;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use harness::{nodes::cluster::write_secret, simulation::Simulation};
use purge::{Mark, Position, Step};
use purge_state::journal::Journal;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::{
    facts::{Counts, Facts},
    story::Story,
    world::{EdgePlan, Stage},
};

/// The number of runs if `SIM_RUNS` is not set.
const RUNS: u64 = 3;
/// Simulated time of one step.
const TICK: Duration = Duration::from_millis(5);
/// Maximum message latency. An on-demand purge check (300 ms) must fit two round trips and a disk write.
const LATENCY_MAX: Duration = Duration::from_millis(30);
/// Real time per step, so that the threads that write purges and read from disk can keep up.
const PACE: Duration = Duration::from_micros(100);
/// Real time per step while such a thread must meet a 300 ms deadline.
const PACE_CAREFUL: Duration = Duration::from_millis(1);
/// The scope limit with which purge tables are loaded.
const SCOPES_MAX: usize = 1_000_000;
static EDGES: [&str; 4] = ["edge-1", "edge-2", "edge-3", "edge-4"];

/// The scenario of a run.
#[derive(Clone, Copy)]
enum ScenarioKind {
    /// Random events, determined by the seed.
    Any,
    /// Two edges are cut off from all nodes but each other.
    Together,
}

/// Runs one simulation with this seed and scenario, and returns its event counts.
fn run(seed: u64, kind: ScenarioKind) -> Result<Counts> {
    let dir = data_dir()?;
    let secret = dir.path().join("secret");
    write_secret(&secret)?;
    let mut random = StdRng::seed_from_u64(seed);
    let edges = &EDGES[..random.random_range(3..=EDGES.len())];
    let shield = ["none", "region", "cluster"][random.random_range(0..3)];
    let regions = random.random_range(1..=2);
    let mut simulation = Simulation::of(seed, TICK, TICK..=LATENCY_MAX);
    let stage = Stage::new(dir.path(), shield);
    stage.note(format_args!(
        "{} edges in {regions} regions, shield {shield}",
        edges.len()
    ));
    let at_origin = stage.clone();
    simulation
        .sim
        .host("origin", move || world::origin(at_origin.clone(), seed));
    let at_control = stage.clone();
    let proof = secret.clone();
    simulation.sim.host("control", move || {
        let control = world::control(at_control.clone(), proof.clone());
        async move { Ok(control.await?) }
    });
    for (n, &name) in edges.iter().enumerate() {
        let plan = Arc::new(EdgePlan {
            name,
            region: ["eu", "us"][n % regions],
            secret: secret.clone(),
        });
        let stage = stage.clone();
        simulation.sim.host(name, move || {
            let edge = world::edge(plan.clone(), stage.clone());
            async move { Ok(Box::pin(edge).await?) }
        });
    }
    for &host in edges.iter().chain(&["control"]) {
        stage.facts().lives(host, true, Duration::ZERO);
    }
    let story = Story::new(stage.clone(), edges.to_vec(), random);
    simulation.sim.client("client", async move {
        let result = match kind {
            ScenarioKind::Any => story.run().await,
            ScenarioKind::Together => story.run_two_cut_off_together().await,
        };
        Ok(result.map_err(|error| anyhow!("{error:#}"))?)
    });
    let result = drive(&mut simulation, &stage).and_then(|()| {
        // Stop all hosts at once, as if they had been killed, before comparing their disks.
        drop(simulation);
        agree(dir.path(), edges, stage.facts().head)
    });
    let facts = stage.facts();
    result.with_context(|| traced(seed, &facts))?;
    Ok(facts.counts)
}

/// Creates the data directory in memory if possible, to avoid waiting for a disk.
fn data_dir() -> Result<tempfile::TempDir> {
    let memory = PathBuf::from("/dev/shm");
    let dir = if memory.is_dir() {
        tempfile::tempdir_in(memory)?
    } else {
        tempfile::tempdir()?
    };
    Ok(dir)
}

/// Steps the simulation until the scenario has finished.
fn drive(simulation: &mut Simulation, stage: &Stage) -> Result<()> {
    loop {
        let commands = std::mem::take(&mut *stage.commands.lock().unwrap());
        for (host, up) in commands {
            match up {
                _ if stage.facts().is_up(host) == up => continue,
                true => simulation.sim.bounce(host),
                false => simulation.sim.crash(host),
            }
            stage.facts().lives(host, up, simulation.sim.elapsed());
            stage.changes.send_modify(|count| *count += 1);
        }
        simulation.pace = match stage.careful.load(Ordering::Relaxed) {
            0 => PACE,
            _ => PACE_CAREFUL,
        };
        if simulation.step()? {
            return Ok(());
        }
    }
}

/// Checks that the purge tables on all edges' disks are equal and reach the end of the log.
fn agree(dir: &Path, edges: &[&str], head: Position) -> Result<()> {
    let mut tables = Vec::new();
    for edge in edges {
        let (_, table) = Journal::open(&dir.join(edge), SCOPES_MAX)?;
        let applied = table.applied();
        ensure!(
            applied == head,
            "{edge} has {applied:?} on disk, the log {head:?}"
        );
        tables.push(table);
    }
    // An edge that missed a purge of a lost log has purged all sites instead. Only the current log must then agree.
    if tables
        .iter()
        .any(|table| !table.is_untouched("another site", Position::default()))
    {
        let before_this_log = Step {
            at: Position {
                log: head.log - 1,
                seq: 1,
            },
            prev: 1,
            // The empty name stands for all sites.
            site: String::new(),
            soft: false,
            marks: vec![Mark::All],
        };
        for table in &mut tables {
            table.apply(&before_this_log);
        }
    }
    let first = tables[0].content();
    for (edge, table) in edges.iter().zip(&tables) {
        let content = table.content();
        ensure!(
            first == content,
            "{edge} has {content:?}, the first edge {first:?}"
        );
    }
    Ok(())
}

fn traced(seed: u64, facts: &Facts) -> String {
    format!("SIM_SEED={seed}, after\n{}\n", facts.trace.join("\n"))
}

fn setting(name: &str) -> Option<u64> {
    std::env::var_os(name)?.to_str()?.parse().ok()
}

#[test]
fn purged_content_is_not_served_despite_crashes_and_partitions() {
    let (from, runs) = match setting("SIM_SEED") {
        Some(seed) => (seed, 1),
        None => {
            let from = setting("SIM_FROM").unwrap_or_else(|| rand::random_range(0..1 << 32));
            (from, setting("SIM_RUNS").unwrap_or(RUNS))
        }
    };
    println!("{runs} runs, SIM_FROM={from}");
    let mut counts = Counts::default();
    for seed in from..from + runs {
        counts += run(seed, ScenarioKind::Any).unwrap_or_else(|error| panic!("{error:?}"));
    }
    println!("{runs} runs: {counts:?}");
    // Each kind of event must have occurred; otherwise the runs proved nothing.
    let happened = [
        counts.hits,
        counts.peers,
        counts.origin,
        counts.receipts,
        counts.complete,
        counts.bound,
    ];
    assert!(happened.iter().all(|count| *count > 0), "{counts:?}");
}

/// With this seed, an edge that is unsure of its purge state acknowledges a soft purge during a fill. Disk threads run
/// in real time, so only about every second run gets that far.
#[test]
fn a_request_after_a_soft_purge_does_not_join_an_older_fill() {
    for _ in 0..3 {
        run(2_334_629_857, ScenarioKind::Any).unwrap_or_else(|error| panic!("{error:?}"));
    }
}

#[test]
fn partitioned_edges_do_not_extend_each_others_purge_limit() {
    let seed = setting("SIM_SEED").unwrap_or_else(|| rand::random_range(0..1 << 32));
    let counts = run(seed, ScenarioKind::Together).unwrap_or_else(|error| panic!("{error:?}"));
    println!("{counts:?}");
    // Within `purge_limit`, the cut-off edges keep serving from the cache.
    assert!(counts.hits > 0 && counts.limited > 0, "{counts:?}");
}
