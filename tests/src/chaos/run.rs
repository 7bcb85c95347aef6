//! One run, from the first process to the verdict.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use anyhow::Result;
use tokio::{sync::watch, task::JoinSet};

use super::{
    bounds,
    editors::edit,
    scene::Scene,
    schedule::schedule,
    stage::Stage,
    visitors::{Visitor, Workload},
};

/// Page visitors per edge. Each edge also has one download visitor.
const READERS: u64 = 4;
/// Pause between two downloads.
const DOWNLOAD_PAUSE: Duration = Duration::from_millis(500);
/// The fraction of responses unaffected by faults that may be slow. A busy machine needs a higher value.
pub const SLOW_SHARE_MAX: f64 = 0.03;

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The same seed gives the same faults, and the same requests of each visitor.
    pub seed: u64,
    /// How long new faults are injected. Every kind of fault occurs at least once, however short this is.
    pub length: Duration,
    /// Page requests per second over all edges, in the absence of faults.
    pub per_s: f64,
    /// The run fails above this fraction of slow responses; see [`SLOW_SHARE_MAX`].
    pub slow_share_max: f64,
    /// Whether the origin is behind a tunnel with two connectors, which fail too.
    pub has_tunnel: bool,
    /// Whether the beginning and the end of each fault are shown.
    pub is_verbose: bool,
    /// Prints a line of output.
    pub print: fn(&str),
}

/// The result of a chaos run.
#[derive(Clone, Debug)]
pub struct ChaosResult {
    /// A table per minute, and a summary.
    pub report: String,
    /// Whether the run passed.
    pub is_good: bool,
}

/// Starts a cluster and injects faults until the schedule is finished or `interrupted` completes.
///
/// # Errors
///
/// Fails if the cluster does not start. Later failures are part of the verdict.
pub async fn run(options: &Options, interrupted: impl Future<Output = ()>) -> Result<ChaosResult> {
    let logs = tempfile::Builder::new().prefix("cdn-chaos-").tempdir()?;
    let steps = schedule(options.seed, options.length, options.has_tunnel);
    let mut stage = Stage::new(logs.path(), options.has_tunnel).await?;
    let scene = Arc::new(Scene::new(options.print, options.is_verbose));
    stage.start_origin(&scene).await?;

    let (stop, stopped) = watch::channel(false);
    let mut visitors = start_visitors(options, &stage, &scene, &stopped);
    let followed = tokio::select! {
        followed = stage.follow(&steps, &scene) => Some(followed),
        () = interrupted => None,
    };
    stop.send_replace(true);
    let mut wrong = Vec::new();
    match &followed {
        Some(Ok(())) => {
            while let Some(ended) = visitors.join_next().await {
                ended?;
            }
            match bounds::check(&mut stage, &scene).await {
                Ok(found) => wrong.extend(found),
                Err(error) => wrong.push(format!("{error:#}")),
            }
        }
        Some(Err(error)) => wrong.push(format!("{error:#}")),
        None => {}
    }
    visitors.shutdown().await;
    wrong.extend(stage.close().await);

    let now = scene.now();
    for what in wrong {
        let what = format!("{:.1} s: {what}", now.as_secs_f64());
        scene.ledger().add_finding(now, now, &what);
    }
    let mut notes = Vec::new();
    if !stage.has_tight_disk() {
        notes.push("left out: a full disk, because only root may mount a small one");
    }
    if followed.is_none() {
        notes.push("interrupted: counters, memory and disk were not compared");
    }
    let mut outcome = verdict(options, &scene, &notes);
    if !outcome.is_good {
        let path = logs.keep();
        let _ = writeln!(outcome.report, "logs of all nodes: {}", path.display());
    }
    Ok(outcome)
}

/// Starts the visitors of all edges and the editors.
fn start_visitors(
    options: &Options,
    stage: &Stage,
    scene: &Arc<Scene>,
    stopped: &watch::Receiver<bool>,
) -> JoinSet<()> {
    let mut visitors = JoinSet::new();
    let edges = &stage.cluster.edges;
    let readers = edges.len() as f64 * READERS as f64;
    let pause = Duration::from_secs_f64(readers / options.per_s);
    let mut number = 0;
    for (edge, node) in edges.iter().enumerate() {
        for place in 0..=READERS {
            let (taste, pause) = if place == READERS {
                (Workload::Downloads, DOWNLOAD_PAUSE)
            } else {
                (Workload::Pages, pause)
            };
            let to = (edge, node.http);
            let visitor = Visitor::new(scene.clone(), to, taste, options.seed, number);
            visitors.spawn(visitor.browse(pause, stopped.clone()));
            number += 1;
        }
    }
    let control = stage.cluster.control.iter().map(|node| node.url(""));
    for url in control {
        visitors.spawn(edit(scene.clone(), url, options.seed, stopped.clone()));
    }
    visitors
}

/// Builds the report and decides whether the run passed.
fn verdict(options: &Options, scene: &Scene, notes: &[&str]) -> ChaosResult {
    let ledger = scene.ledger();
    let findings = ledger.findings();
    let slow = ledger.slow_share();
    let is_good = findings == 0 && slow <= options.slow_share_max;
    let mut report = ledger.table();
    for note in notes {
        let _ = writeln!(report, "{note}");
    }
    let _ = writeln!(
        report,
        "{}: {findings} findings; {:.1} % of undisturbed answers over 1 s (allowed: {:.1} %)\n\
         again: cargo chaos --seed {} --minutes {} --rate {}{}",
        if is_good { "good" } else { "NOT GOOD" },
        100.0 * slow,
        100.0 * options.slow_share_max,
        options.seed,
        options.length.as_secs_f64() / 60.0,
        options.per_s,
        if options.has_tunnel { " --tunnel" } else { "" },
    );
    ChaosResult { report, is_good }
}
