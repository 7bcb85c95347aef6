//! Simulated editors, who keep changing objects and purge some of them through the control plane.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use http::Method;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use site::PURGE_LIMIT_DEFAULT;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use wire::{PURGES, PurgeRequest, PurgeState, PurgeStatus};

use super::{
    scene::Scene,
    schedule::{EDGES, edge_id},
    world::{DOWNLOADS, Object, PAGES},
};
use crate::{clients::client::Client, planet::demand::Demand};

/// Maximum number of purges in flight.
const PURGES_AT_ONCE: usize = 4;
/// Seconds between two purges.
const PAUSE_S: std::ops::Range<f64> = 0.5..2.5;
/// Pages that change between two purges without being purged.
const EDITS: usize = 3;
/// After this time, even an edge that has not acknowledged a purge must stop serving the purged content.
const LIMIT: Duration = PURGE_LIMIT_DEFAULT.0.saturating_add(Duration::from_secs(1));

/// Edits and purges objects until `stop` becomes true. `control` is the control plane's URL.
pub(super) async fn edit(
    scene: Arc<Scene>,
    control: String,
    seed: u64,
    stop: watch::Receiver<bool>,
) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut demand = Demand::zipf(PAGES, std::iter::empty(), &mut random);
    let mut purges = JoinSet::new();
    while !*stop.borrow() {
        for _ in 0..EDITS {
            let object = Object(demand.next("", &mut random));
            scene.world.edit(object);
        }
        if purges.len() < PURGES_AT_ONCE {
            let (request, objects) = next_purge(&mut random, &mut demand);
            purges.spawn(purge(scene.clone(), control.clone(), request, objects));
        }
        sleep(Duration::from_secs_f64(random.random_range(PAUSE_S))).await;
        while purges.try_join_next().is_some() {}
    }
    purges.join_all().await;
}

/// Returns a random purge and the objects that it matches.
fn next_purge(random: &mut SmallRng, demand: &mut Demand) -> (PurgeRequest, Vec<Object>) {
    let mut request = PurgeRequest {
        site: "site".to_owned(),
        ..PurgeRequest::default()
    };
    let page = Object(demand.next("", random));
    let objects = match random.random_range(0..100) {
        0..50 => vec![page],
        50..60 => vec![page, Object(PAGES + random.random_range(0..DOWNLOADS))],
        60..80 => {
            request.tags.push(page.tag());
            let tagged = Object::all().filter(|object| object.tag() == page.tag());
            return (request, tagged.collect());
        }
        80..97 => {
            request.prefixes.push(page.folder());
            let beneath = Object::all().filter(|object| object.folder() == page.folder());
            return (request, beneath.collect());
        }
        _ => {
            request.all = true;
            return (request, Object::all().collect());
        }
    };
    request.urls = objects.iter().map(|object| object.path()).collect();
    (request, objects)
}

async fn purge(scene: Arc<Scene>, control: String, request: PurgeRequest, objects: Vec<Object>) {
    let begun = scene.now();
    // Update the origin before purging.
    let edited = objects.into_iter().map(|o| (o, scene.world.edit(o)));
    let versions: Vec<(Object, u64)> = edited.collect();
    let response = send_purge(&control, &request).await;
    let responded_at = scene.now();
    let mut ledger = scene.ledger();
    match &response {
        Ok(status) => {
            for edge in 0..EDGES {
                let after = binding_after(status, edge, responded_at);
                for (object, version) in &versions {
                    ledger.judge.purged(edge, *object, after, *version);
                }
            }
        }
        Err(error) if !ledger.judge.is_control_down(begun, responded_at) => {
            let what = format!("{:.1} s: no purge: {error:#}", begun.as_secs_f64());
            ledger.add_finding(begun, responded_at, &what);
        }
        Err(_) => {}
    }
    let is_complete = response.is_ok_and(|status| status.complete);
    ledger.purged(begun, is_complete);
}

async fn send_purge(control: &str, request: &PurgeRequest) -> Result<PurgeStatus> {
    let url = format!("{control}{PURGES}");
    let headers = [("content-type", "application/json")];
    let body = serde_json::to_vec(request)?;
    let client = Client::new();
    let sent = client.send(Method::POST, &url, &headers, body.into());
    let response = sent.await?;
    ensure!(
        response.status == 200,
        "{}: {}",
        response.status,
        response.text()
    );
    Ok(serde_json::from_slice(&response.body)?)
}

/// Returns the time from which an edge must not serve purged content. An edge listed without an acknowledgement gets
/// the site's purge limit. An unlisted edge is bound immediately if the purge is complete.
fn binding_after(status: &PurgeStatus, edge: usize, responded_at: Duration) -> Duration {
    let id = edge_id(edge);
    let mut receipts = status.nodes.iter();
    let receipt = receipts.find(|receipt| receipt.node.as_str() == id);
    let is_bound = receipt.map_or(status.complete, |receipt| {
        receipt.state == PurgeState::Acknowledged
    });
    if is_bound {
        responded_at
    } else {
        responded_at + LIMIT
    }
}

#[cfg(test)]
mod tests {
    use wire::PurgeReceipt;

    use super::*;

    #[test]
    fn a_purge_applies_to_an_edge_on_acknowledgement_or_after_the_purge_limit() {
        let receipt = |node: &str, state| PurgeReceipt {
            node: node.parse().unwrap(),
            state,
            ms: None,
            reason: None,
        };
        let mut status = PurgeStatus {
            complete: true,
            nodes: vec![
                receipt("edge-1", PurgeState::Acknowledged),
                receipt("edge-2", PurgeState::Unreachable),
            ],
            ..PurgeStatus::default()
        };
        let now = Duration::from_secs(9);
        let after = |status: &PurgeStatus| [0, 1, 2].map(|edge| binding_after(status, edge, now));
        assert_eq!(after(&status), [now, now + LIMIT, now]);
        status.complete = false;
        assert_eq!(after(&status), [now, now + LIMIT, now + LIMIT]);
    }

    #[test]
    fn generated_purges_list_the_objects_they_match() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut demand = Demand::zipf(PAGES, std::iter::empty(), &mut random);
        for _ in 0..60 {
            let (request, objects) = next_purge(&mut random, &mut demand);
            let is_hit = |object: &Object| {
                request.all
                    || request.urls.contains(&object.path())
                    || request.tags.contains(&object.tag())
                    || request.prefixes.contains(&object.folder())
            };
            assert!(!objects.is_empty());
            assert_eq!(objects, Object::all().filter(is_hit).collect::<Vec<_>>());
        }
    }
}
