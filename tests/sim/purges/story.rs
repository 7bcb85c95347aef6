//! The events of a run, determined by its seed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;
use purge::{Position, Scope};
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use wire::{PURGES, PurgePage, PurgeRequest, PurgeState, PurgeStatus, PurgeWait};

use super::{
    facts::{LIMIT, OBJECTS, ends},
    requests::{EdgeRequest, request_and_check},
    world::{CONTROL, SlowTimeGuard, Stage, get_text, now, send},
};

/// The number of actions in a run.
const ACTIONS: usize = 45;
/// The longest pause between two actions, in milliseconds.
const PAUSE_MAX_MS: u64 = 250;
/// Maximum number of links that are cut at once.
const CUTS_MAX: usize = 3;
/// Maximum number of concurrent requests and purges.
const TASKS_MAX: usize = 12;
/// Timeout of a purge request.
const PURGE_MAX: Duration = Duration::from_secs(12);
/// How often the receipts of late edges are looked up again, and the pause between two look-ups.
const LATE_LOOKS: usize = 3;
const LATE_LOOK: Duration = Duration::from_secs(1);
/// Time limit for the cluster to recover.
const HEALING_MAX: Duration = Duration::from_secs(60);

pub(super) struct Story {
    stage: Stage,
    edges: Vec<&'static str>,
    random: StdRng,
    /// Requests and purges in flight.
    tasks: JoinSet<Result<()>>,
}

impl Story {
    pub(super) fn new(stage: Stage, edges: Vec<&'static str>, random: StdRng) -> Self {
        let tasks = JoinSet::new();
        Self {
            stage,
            edges,
            random,
            tasks,
        }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        self.begin().await?;
        for _ in 0..ACTIONS {
            self.act().await?;
            let pause = self.random.random_range(0..=PAUSE_MAX_MS);
            sleep(Duration::from_millis(pause)).await;
            while self.tasks.len() >= TASKS_MAX {
                self.one_ends().await?;
            }
            while let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
        }
        self.end().await
    }

    /// The only event: two edges are cut off from all nodes but each other.
    pub(super) async fn run_two_cut_off_together(mut self) -> Result<()> {
        self.begin().await?;
        while !self.tasks.is_empty() {
            self.one_ends().await?;
        }
        self.purged_while_cut_off_together().await?;
        self.end().await
    }

    async fn one_ends(&mut self) -> Result<()> {
        if let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }

    /// Every node is ready, and every edge has objects.
    async fn begin(&mut self) -> Result<()> {
        self.ready().await?;
        for n in 0..OBJECTS.len() {
            self.request(self.edges[n % self.edges.len()], n);
        }
        Ok(())
    }

    /// Waits until all nodes report that they are ready.
    async fn ready(&self) -> Result<()> {
        let began = Instant::now();
        let edges = self.edges.iter().map(|edge| format!("{edge}:9090"));
        for at in edges.chain([CONTROL.to_owned()]) {
            while get_text(&at, "/readyz").await.is_err() {
                ensure!(began.elapsed() < HEALING_MAX, "{at} is not ready");
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    async fn act(&mut self) -> Result<()> {
        match self.random.random_range(0..100) {
            0..40 => {
                for _ in 0..self.random.random_range(1..=3) {
                    let edge = self.an_edge();
                    let n = self.object();
                    self.request(edge, n);
                }
            }
            40..62 => {
                let (scopes, soft) = self.scopes();
                self.purge(scopes, soft);
            }
            62..70 => self.cut(),
            70..78 => self.heal(),
            78..83 => self.kill(),
            83..88 => self.start(),
            88..92 => self.purged_while_alone().await?,
            92..96 => self.purged_while_filling().await?,
            96..98 => self.purged_while_dead().await?,
            98 => self.purged_while_cut_off_together().await?,
            _ => self.lose_the_log().await?,
        }
        Ok(())
    }

    fn an_edge(&mut self) -> &'static str {
        self.edges
            .choose(&mut self.random)
            .expect("there are edges")
    }

    fn object(&mut self) -> usize {
        self.random.random_range(0..OBJECTS.len())
    }

    fn scopes(&mut self) -> (Vec<Scope>, bool) {
        let count = if self.random.random_bool(0.2) { 2 } else { 1 };
        let scopes = (0..count).map(|_| {
            let object = &OBJECTS[self.random.random_range(0..OBJECTS.len())];
            let host = if self.random.random_bool(0.5) {
                "//site.test"
            } else {
                ""
            };
            match self.random.random_range(0..10) {
                0..4 => Scope::Url(format!("{host}{}", object.target)),
                4..6 => Scope::Prefix(format!("{host}{}", &object.target[..2])),
                6..9 => {
                    let tags: Vec<_> = object.tags.split(' ').collect();
                    let tag = *tags
                        .choose(&mut self.random)
                        .expect("each object has two tags");
                    Scope::Tag(tag.to_owned())
                }
                _ => Scope::All,
            }
        });
        (scopes.collect(), self.random.random_bool(0.25))
    }

    fn request(&mut self, edge: &'static str, n: usize) {
        let stage = self.stage.clone();
        self.tasks
            .spawn(async move { request_and_check(&stage, EdgeRequest { edge, n }).await });
    }

    /// Edits the matching objects at the origin and purges them.
    fn purge(&mut self, scopes: Vec<Scope>, soft: bool) {
        self.purge_waiting(scopes, soft, PurgeWait::All);
    }

    fn purge_waiting(&mut self, scopes: Vec<Scope>, soft: bool, wait: PurgeWait) {
        let stage = self.stage.clone();
        let edges = self.edges.clone();
        self.tasks
            .spawn(async move { purge(&stage, &edges, scopes, soft, wait).await.map(drop) });
    }

    fn cut(&mut self) {
        let one = self.an_edge();
        let other = if self.random.random_bool(0.5) {
            "control"
        } else {
            self.an_edge()
        };
        let cut = self.stage.facts().cut();
        if one != other && cut.len() < CUTS_MAX && !cut.contains(&(one, other)) {
            set_link(&self.stage, one, other, true);
        }
    }

    fn heal(&mut self) {
        let cut = self.stage.facts().cut();
        if let Some((one, other)) = cut.choose(&mut self.random) {
            set_link(&self.stage, one, other, false);
        }
    }

    fn dead(&self) -> Vec<&'static str> {
        let facts = self.stage.facts();
        let hosts = self.edges.iter().copied().chain(["control"]);
        hosts.filter(|host| !facts.is_up(host)).collect()
    }

    fn kill(&mut self) {
        let host = if self.random.random_bool(0.3) {
            "control"
        } else {
            self.an_edge()
        };
        if self.dead().is_empty() {
            self.stage.commands.lock().unwrap().push((host, false));
        }
    }

    fn start(&mut self) {
        for host in self.dead() {
            self.stage.commands.lock().unwrap().push((host, true));
        }
    }

    /// Waits until a host is up or down, as requested.
    async fn until(&self, host: &'static str, is_up: bool) {
        let mut changes = self.stage.changes.subscribe();
        let is_so = |_: &u64| self.stage.facts().is_up(host) == is_up;
        // The wait cannot fail, because the channel's sender lives in `Stage`.
        let _ = changes.wait_for(is_so).await;
    }

    /// An edge is cut off from all nodes during a purge, and gets requests as soon as the links are back.
    async fn purged_while_alone(&mut self) -> Result<()> {
        let edge = self.an_edge();
        let n = self.object();
        let others: Vec<_> = self
            .edges
            .iter()
            .copied()
            .chain(["control"])
            .filter(|h| *h != edge)
            .collect();
        let before = self.stage.facts().cut();
        let is_cut = |other: &str| {
            before
                .iter()
                .any(|link| *link == (edge, other) || *link == (other, edge))
        };
        self.request(edge, n);
        let from = now();
        for other in others.iter().filter(|other| !is_cut(other)) {
            set_link(&self.stage, edge, other, true);
        }
        sleep(Duration::from_millis(500)).await;
        self.purge_waiting(
            vec![Scope::Url(OBJECTS[n].target.to_owned())],
            false,
            PurgeWait::None,
        );
        let rest = self.random.random_range(1_000..3_500);
        sleep(Duration::from_millis(rest)).await;
        for other in &others {
            set_link(&self.stage, edge, other, false);
        }
        self.stage.facts().was_alone(edge, from, now());
        for _ in 0..3 {
            let stage = self.stage.clone();
            let careful = SlowTimeGuard::new(&self.stage);
            self.tasks.spawn(async move {
                let result = request_and_check(&stage, EdgeRequest { edge, n }).await;
                drop(careful);
                result
            });
        }
        Ok(())
    }

    /// Two edges can reach only each other during a purge. Each may serve its copy until the purge limit, as if it were
    /// alone, and no longer.
    async fn purged_while_cut_off_together(&mut self) -> Result<()> {
        let n = self.object();
        let together = self.edges[..2].to_vec();
        let before = self.stage.facts().cut();
        let outside = self.edges[2..].iter().copied().chain(["control"]);
        let links: Vec<_> = outside
            .flat_map(|other| together.iter().map(move |edge| (*edge, other)))
            .filter(|(one, other)| !before.iter().any(|link| *link == ends(one, other)))
            .collect();
        for edge in &together {
            self.request(edge, n);
        }
        sleep(Duration::from_millis(self.random.random_range(0..500))).await;
        for (one, other) in &links {
            set_link(&self.stage, one, other, true);
        }
        self.purge_waiting(
            vec![Scope::Url(OBJECTS[n].target.to_owned())],
            false,
            PurgeWait::None,
        );
        // Send each edge a few requests within the limit, and one soon after it.
        for _ in 0..4 {
            sleep(LIMIT / 4 + Duration::from_millis(150)).await;
            for edge in &together {
                self.request(edge, n);
            }
        }
        for (one, other) in &links {
            set_link(&self.stage, one, other, false);
        }
        Ok(())
    }

    /// An object is purged while its origin response is in flight.
    async fn purged_while_filling(&mut self) -> Result<()> {
        let n = self.object();
        let scope = Scope::Url(OBJECTS[n].target.to_owned());
        // Purge the object, so that the next request fetches it again.
        purge(
            &self.stage,
            &self.edges,
            vec![scope.clone()],
            false,
            PurgeWait::All,
        )
        .await?;
        self.stage.hold(
            n,
            Duration::from_millis(self.random.random_range(500..1_500)),
        );
        let one = self.an_edge();
        let other = self.an_edge();
        self.request(one, n);
        self.request(other, n);
        sleep(Duration::from_millis(self.random.random_range(50..300))).await;
        // Purge the object again before the origin's response arrives.
        let soft = self.random.random_bool(0.3);
        purge(&self.stage, &self.edges, vec![scope], soft, PurgeWait::All).await?;
        for edge in self.edges.clone() {
            self.request(edge, n);
        }
        Ok(())
    }

    /// An edge is down during a purge, and gets requests as soon as it listens again.
    async fn purged_while_dead(&mut self) -> Result<()> {
        let edge = self.an_edge();
        let n = self.object();
        let dead = self.dead().first().copied().unwrap_or(edge);
        self.stage.commands.lock().unwrap().push((dead, false));
        self.until(dead, false).await;
        let scope = Scope::Url(OBJECTS[n].target.to_owned());
        purge(
            &self.stage,
            &self.edges,
            vec![scope],
            self.random.random_bool(0.3),
            PurgeWait::All,
        )
        .await?;
        self.start();
        self.until(dead, true).await;
        for _ in 0..3 {
            self.request(edge, n);
            sleep(Duration::from_millis(self.random.random_range(0..200))).await;
        }
        Ok(())
    }

    /// Restarts the control plane with an empty data directory.
    async fn lose_the_log(&mut self) -> Result<()> {
        if self.dead().is_empty() {
            self.stage.commands.lock().unwrap().push(("control", false));
            self.until("control", false).await;
            let dir = self.stage.dir.join("control");
            // Threads from before the crash may still be writing.
            let mut tries = 0;
            while let Err(error) = std::fs::remove_dir_all(&dir) {
                tries += 1;
                ensure!(tries < 100, "{}: {error}", dir.display());
                sleep(Duration::from_millis(50)).await;
            }
            self.stage.facts().log_lost(now());
            self.start();
            self.until("control", true).await;
        }
        Ok(())
    }

    /// Repairs everything, then checks that all edges know the same purges and serve the origin's versions.
    async fn end(&mut self) -> Result<()> {
        // Wait until the last requested host kill or restart has taken effect.
        sleep(Duration::from_millis(50)).await;
        let cut = self.stage.facts().cut();
        for (one, other) in cut {
            set_link(&self.stage, one, other, false);
        }
        self.start();
        for host in self.edges.clone() {
            self.until(host, true).await;
        }
        self.until("control", true).await;
        while !self.tasks.is_empty() {
            self.one_ends().await?;
        }
        self.ready().await?;
        // Purges that the log does not have, or not any more, are repeated. If a log was lost, some edges know purges
        // that the others cannot learn: then everything is purged.
        let again = self.stage.facts().unknown(&self.edges);
        let is_lost = self.stage.facts().counts.logs_lost > 0;
        let scopes: Vec<_> = if is_lost {
            vec![Scope::All]
        } else {
            let target = |n: usize| OBJECTS[n].target.to_owned();
            again.into_iter().map(|n| Scope::Url(target(n))).collect()
        };
        if !scopes.is_empty() {
            let is_taken = purge(&self.stage, &self.edges, scopes, false, PurgeWait::All).await?;
            ensure!(is_taken, "the control plane did not accept the purge");
        }
        self.same_head().await?;
        // The first request for a stale object starts its revalidation.
        for pause in [Duration::from_secs(3), Duration::ZERO] {
            for edge in self.edges.clone() {
                for n in 0..OBJECTS.len() {
                    self.request(edge, n);
                }
            }
            while !self.tasks.is_empty() {
                self.one_ends().await?;
            }
            sleep(pause).await;
            self.stage.facts().all_is_due();
        }
        Ok(())
    }

    /// Waits until all edges have applied the whole purge log.
    async fn same_head(&self) -> Result<()> {
        let began = Instant::now();
        loop {
            let page = get_text(CONTROL, &format!("{PURGES}?after=0")).await?;
            let page: PurgePage = serde_json::from_str(&page)?;
            let head = page.head;
            let mut behind = Vec::new();
            for edge in &self.edges {
                let applied = applied(edge).await;
                if applied.as_ref().ok() != Some(&head) {
                    behind.push(format!("{edge} at {applied:?}"));
                }
            }
            if behind.is_empty() {
                self.stage.facts().head = Position {
                    log: page.log,
                    seq: head,
                };
                return Ok(());
            }
            ensure!(
                began.elapsed() < HEALING_MAX,
                "the log is at {head}, {behind:?}"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the sequence number of the last purge that an edge has applied.
async fn applied(edge: &str) -> Result<u64> {
    let metrics = get_text(&format!("{edge}:9090"), "/metrics").await?;
    let mut lines = metrics.lines();
    let line = lines.find_map(|line| line.strip_prefix("edge_purge_seq_applied "));
    Ok(line.context("no such metric")?.parse()?)
}

fn set_link(stage: &Stage, one: &'static str, other: &'static str, is_cut: bool) {
    if is_cut {
        turmoil::partition(one, other)
    } else {
        turmoil::repair(one, other)
    }
    stage.facts().set_link(one, other, is_cut, now());
}

/// Edits the matching objects at the origin and purges them. Returns whether the control plane accepted the purge.
async fn purge(
    stage: &Stage,
    edges: &[&'static str],
    scopes: Vec<Scope>,
    soft: bool,
    wait: PurgeWait,
) -> Result<bool> {
    let mut request = PurgeRequest {
        site: "sim".to_owned(),
        soft,
        wait,
        ..PurgeRequest::default()
    };
    for scope in &scopes {
        match scope.clone() {
            Scope::Url(url) => request.urls.push(url),
            Scope::Prefix(prefix) => request.prefixes.push(prefix),
            Scope::Tag(tag) => request.tags.push(tag),
            Scope::All => request.all = true,
        }
    }
    let covers = stage.facts().edit(&scopes, now());
    let logs_lost = stage.facts().counts.logs_lost;
    stage.note(format_args!(
        "purge of {scopes:?}, soft {soft}: versions {covers:?}"
    ));
    let body = serde_json::to_vec(&request)?;
    let sent = send(CONTROL, Method::POST, PURGES, &[], body.into());
    let response = match timeout(PURGE_MAX, sent).await {
        Ok(Ok(response)) if response.status == 200 => response.body.ok(),
        _ => None,
    };
    let Some(response) = response else {
        let mut facts = stage.facts();
        facts.unanswered(covers);
        facts.note(now(), "a purge gets no response");
        return Ok(false);
    };
    let mut status: PurgeStatus = serde_json::from_slice(&response)?;
    let taken = stage
        .facts()
        .record_purge(status.seq, covers, soft, logs_lost, now());
    for _ in 0..LATE_LOOKS {
        receipts(stage, edges, taken, &status)?;
        if status.complete {
            stage.facts().completed(taken);
            break;
        }
        // Late edges may still acknowledge the purge.
        sleep(LATE_LOOK).await;
        let path = format!("{PURGES}/{}", status.seq);
        let Ok(later) = get_text(CONTROL, &path).await else {
            break;
        };
        let later: PurgeStatus = serde_json::from_str(&later)?;
        if later.log != status.log {
            break;
        }
        status = later;
    }
    Ok(true)
}

/// Notes which edges have acknowledged a purge.
fn receipts(
    stage: &Stage,
    edges: &[&'static str],
    taken: usize,
    status: &PurgeStatus,
) -> Result<()> {
    let mut facts = stage.facts();
    let mut text = format!("purge {}:", status.seq);
    for receipt in &status.nodes {
        let edge = edges.iter().find(|edge| **edge == receipt.node.as_str());
        let edge = edge.context("a receipt from an unknown edge")?;
        match receipt.state {
            PurgeState::Acknowledged => facts.acknowledged(taken, edge),
            _ => facts.counts.late += 1,
        }
        text += &format!(" {edge} {:?}", receipt.state);
    }
    facts.note(now(), text);
    Ok(())
}
