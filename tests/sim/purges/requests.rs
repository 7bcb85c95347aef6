//! Client requests to an edge, and the checks that each response must pass.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use harness::clients::cache_status::{CacheStatus, Source};
use http::Method;
use tokio::time::{Instant, sleep, timeout};

use super::{
    facts::{LONG_AGO, OBJECTS, PurgeKnowledge, Requirement},
    world::{Stage, body, now, send},
};
use crate::hosts::SimResponse;

/// The time limit of a request: a shield timeout (3 s) on each level, the origin's 5 s, and delays on this machine.
const BUDGET: Duration = Duration::from_secs(20);
/// A starting edge must be listening within this time.
const START_MAX: Duration = Duration::from_secs(10);

/// A request: the edge, and the number of the object.
#[derive(Clone)]
pub(super) struct EdgeRequest {
    pub(super) edge: &'static str,
    pub(super) n: usize,
}

/// Sends a request and checks the response. An edge that is killed meanwhile need not respond, and a starting one is
/// retried.
pub(super) async fn request_and_check(stage: &Stage, edge_request: EdgeRequest) -> Result<()> {
    let EdgeRequest { edge, n } = edge_request;
    let began = Instant::now();
    loop {
        let mut changes = stage.changes.subscribe();
        let sent_at = now();
        let by_check = [
            PurgeKnowledge::Nothing,
            PurgeKnowledge::Started,
            PurgeKnowledge::All,
        ]
        .map(|learns| stage.facts().due(edge, n, sent_at, learns));
        let life = by_check[0].life;
        if !life.is_up {
            return Ok(());
        }
        let at = format!("{edge}:8080");
        let request = send(&at, Method::GET, OBJECTS[n].target, &[], Bytes::new());
        let killed = async {
            let is_other = |_: &u64| stage.facts().lives[edge].count != life.count;
            // The wait cannot fail, because the channel's sender lives in `Stage`.
            let _ = changes.wait_for(is_other).await;
        };
        let result = tokio::select! {
            result = timeout(BUDGET, request) => result,
            () = killed => return Ok(()),
        };
        let context = || format!("{} of {edge}", OBJECTS[n].target);
        match result {
            Err(_) => bail!("{} hangs for {BUDGET:?}", context()),
            Ok(Ok(response)) => {
                let is_lost = stage.facts().is_lost_behind(edge, sent_at, now());
                let [nothing, started, all] = &by_check;
                let due = match (is_lost, source(&response)) {
                    (false, _) => all,
                    // If the edge lost the control plane during its purge check, a hit need only respect the purges
                    // that the edge learnt at startup.
                    (true, Source::Hit) => started,
                    // If the edge lost the control plane and the response is not a hit, no newly learnt purge applies.
                    (true, _) => nothing,
                };
                return check(stage, edge, n, due, response).with_context(context);
            }
            Ok(Err(error)) => {
                let is_starting = now() < life.since + START_MAX;
                ensure!(is_starting, "{}: {error:#}", context());
                ensure!(began.elapsed() < BUDGET, "{} does not listen", context());
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

fn source(response: &SimResponse) -> Source {
    let header = response.headers.get("cache-status");
    let header = header
        .and_then(|header| header.to_str().ok())
        .unwrap_or_default();
    CacheStatus::parse(header).source()
}

fn check(
    stage: &Stage,
    edge: &'static str,
    n: usize,
    due: &Requirement,
    response: SimResponse,
) -> Result<()> {
    let text = |name: &str| {
        response
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let header = text("cache-status").unwrap_or_default().to_owned();
    ensure!(
        response.status == 200,
        "status {}, {header}",
        response.status
    );
    let version: u64 = text("x-version").context("no version")?.parse()?;
    let status = CacheStatus::parse(&header);
    let mut facts = stage.facts();
    let object = &OBJECTS[n];
    let due_text = format!("{} hard, {} soft", due.hard.version, due.soft.version);
    facts.note(
        now(),
        format_args!(
            "  {edge}: {} is version {version} (due {due_text}), {header}",
            object.target
        ),
    );
    match status.source() {
        Source::Hit => facts.counts.hits += 1,
        Source::Peer(_) | Source::Shield(_) => facts.counts.peers += 1,
        Source::Origin => facts.counts.origin += 1,
        Source::Unknown => {}
    }
    ensure!(
        version <= facts.versions[n],
        "version {version} does not exist yet"
    );
    match response.body {
        Ok(bytes) => ensure!(
            bytes == body(n, version),
            "{} bytes match no version",
            bytes.len()
        ),
        // A truncation needs a newer version at the origin. It may predate the request, if that joined a fill (seed
        // 100658).
        Err(error) => ensure!(
            facts.versions[n] > 0 && facts.changed[n] >= due.since,
            "truncated without a reason: {error:#}"
        ),
    }
    let newest = if due.hard.version >= due.soft.version {
        &due.hard
    } else {
        &due.soft
    };
    facts.counts.bound += u64::from(newest.version > 0);
    facts.counts.limited += u64::from(newest.version > 0 && newest.why.ends_with(LONG_AGO));
    facts.counts.learnt += u64::from(newest.version > 0 && !newest.why.ends_with("acknowledged"));
    ensure!(
        version >= due.hard.version,
        "version {version} after {}: expected {} ({header})",
        due.hard.why,
        due.hard.version
    );
    if version < due.soft.version {
        // A soft-purged version is only allowed as a stale hit during revalidation, which must have finished by the end
        // of the run.
        let is_stale = object.while_revalidating && status.hit;
        ensure!(
            is_stale,
            "version {version} after the soft {}: expected {} ({header})",
            due.soft.why,
            due.soft.version
        );
        facts.counts.stale += 1;
    }
    Ok(())
}
