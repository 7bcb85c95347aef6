//! `POST /v1/accusations`: an edge reports an object from another node that the origin never sent. Other edges fetch it
//! from the origin themselves; if they confirm the report, the node that signed the object is quarantined.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Bytes,
    extract::State,
    http::{HeaderMap, Method, StatusCode},
};
use futures_util::future::join_all;
use membership::node::{NodeId, NodeInfo};
use object::{
    audit::OriginResponse,
    manifest::{
        Manifest,
        author::{Author, has_signed},
    },
};
use runtime::timer::TimeLimit;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};
use wire::{
    AUDIT, AUDIT_BYTES_MAX, AuditResponse, AuditTarget, MISBEHAVIOUR_REPORT_BYTES_MAX,
    MISBEHAVIOUR_REPORTS, MisbehaviourReport, QuarantinedNode,
};

use super::{
    ApiError, App,
    route::{JSON, Route, any_object},
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::{
        misbehaviour_reports::{Case, Decision, InvestigationGuard, UnprovenReport, decide},
        topology::Topology,
    },
    store::{json, mirror::wait_until},
};

/// Maximum number of witnesses: edges that check one accusation against the origin.
const WITNESSES_MAX: usize = 3;
/// Maximum number of attempts to get a result from a witness, since all may be busy or briefly unreachable.
const ATTEMPTS_MAX: u32 = 3;
/// Delay between attempts to get a result from a witness.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for connecting to a witness.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Timeout for a witness's response, which takes two requests to the origin.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of URL characters in a quarantine reason.
const URL_SHOWN_MAX: usize = 200;

/// The origin response that each witness got; `None` if it got nothing comparable.
type WitnessResponses = Vec<(NodeId, Option<OriginResponse>)>;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::POST, MISBEHAVIOUR_REPORTS, receive, Permission::Node)
            .label("accusations")
            .id("accuse")
            .summary("For edges: reports that an object from another node differs from the origin's. The control plane \
                 has other edges check the origin. If they confirm the report, the node that signed the object is \
                 quarantined.")
            .takes_as(JSON, any_object)
            .responds(202, "Accepted. The result appears in `/v1/nodes` or `/v1/problems`.")
            .errors(&[400, 413, 429]),
    ]
}

/// Accepts an accusation, and investigates it in the background.
async fn receive(
    State(app): State<Arc<App>>,
    caller: Caller,
    headers: HeaderMap,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let refused = |status, reason: &str| Err(ApiError::new(status, reason));
    let topology = app.topology();
    let now_ms = app.clock.unix_ms();
    let is_live_edge = |id: &NodeId| topology.live_edges().any(|edge| edge.id == *id);
    let Some(accuser) = caller.node().filter(is_live_edge) else {
        return refused(
            StatusCode::FORBIDDEN,
            "only live edges can report other nodes",
        );
    };
    app.check_from_node(&accuser, &headers)?;
    if !app.accusations.admits(&accuser, now_ms) {
        let reason = "this node has sent too many reports";
        return refused(StatusCode::TOO_MANY_REQUESTS, reason);
    }
    if body.len() > MISBEHAVIOUR_REPORT_BYTES_MAX {
        let reason = "the report is too large";
        return refused(StatusCode::PAYLOAD_TOO_LARGE, reason);
    }
    let read = serde_json::from_slice::<MisbehaviourReport>(&body).ok();
    let read = read.and_then(|accusation| Some((accusation.signed()?, accusation)));
    let Some((signed, accusation)) = read else {
        return refused(StatusCode::BAD_REQUEST, "invalid misbehaviour report");
    };
    let accused = &accusation.accused;
    let is_quarantined = app
        .trust
        .snapshot()
        .quarantined
        .iter()
        .any(|one| one.node == *accused);
    if is_quarantined || *accused == accuser {
        return Ok(StatusCode::ACCEPTED);
    }
    let Some(guard) = app.accusations.begin(&accuser, accused) else {
        // Have the accuser retry later: its report may be provable even if the report under investigation is not.
        let reason =
            "the accused node or too many others are already under investigation: try again";
        return refused(StatusCode::TOO_MANY_REQUESTS, reason);
    };
    let (manifest, author) = signed;
    runtime::spawn(investigate(
        app, accuser, accusation, manifest, author, guard,
    ));
    Ok(StatusCode::ACCEPTED)
}

/// Investigates an accusation, and acts on the decision.
async fn investigate(
    app: Arc<App>,
    accuser: NodeId,
    accusation: MisbehaviourReport,
    manifest: Manifest,
    author: Option<Author>,
    _guard: InvestigationGuard,
) {
    let accused = &accusation.accused;
    let seen = &accusation.origin;
    let target = AuditTarget {
        // Check the response variant that the accused node's signed manifest names, whichever one the accuser names.
        selected_by: manifest.selected_by.clone(),
        ..accusation.target.clone()
    };
    let Some(claimed) = target.claimed_response(&manifest) else {
        return;
    };
    let found = collect_evidence(&app, [&accuser, accused], &target).await;
    let trust = app.trust.snapshot();
    let topology = app.topology();
    let decision = decide(&Case {
        claimed: &claimed,
        fetched_ms: manifest.fetched_at,
        is_signed: author.is_some_and(|author| is_signed(&app, &accusation, &manifest, &author)),
        accuser_response: seen,
        witness_responses: &found,
        edges: topology.live_edges().count() + trust.quarantined.len(),
        quarantined: trust.quarantined.len(),
    });
    app.metrics.count_misbehaviour_report(decision.label());
    apply_decision(&app, accuser, &accusation, &claimed, decision).await;
}

/// Quarantines the accused node if the report is proven; otherwise logs and records the outcome.
async fn apply_decision(
    app: &App,
    accuser: NodeId,
    accusation: &MisbehaviourReport,
    claimed: &OriginResponse,
    decision: Decision,
) {
    let accused = &accusation.accused;
    let seen = &accusation.origin;
    let url = &accusation.target.url;
    let now_ms = app.clock.unix_ms();
    match decision {
        Decision::Proven(witnesses) => {
            let shown: String = url.chars().take(URL_SHOWN_MAX).collect();
            let reason = format!("sent {} for {shown}", claimed.difference(seen));
            warn!(node = %accused, by = %accuser, reason, "node served a forged object; quarantining it");
            let entry = QuarantinedNode {
                node: accused.clone(),
                at: now_ms,
                reason,
                by: [accuser].into_iter().chain(witnesses).collect(),
            };
            if let Err(error) = app.trust.quarantine(entry).await {
                error!(node = %accused, %error, "cannot quarantine a node that served a forged object");
            }
        }
        Decision::False => {
            info!(by = %accuser, node = %accused, url, "misbehaviour report refuted by other edges");
            app.accusations.record_false(&accuser, now_ms);
        }
        Decision::Unproven(why) => {
            info!(by = %accuser, node = %accused, url, why, "misbehaviour report could not be proven");
            app.accusations.record_unproven(UnprovenReport {
                accuser,
                accused: accused.clone(),
                reason: why,
                at: now_ms,
            });
        }
        Decision::Inconclusive => {
            debug!(by = %accuser, node = %accused, url, "misbehaviour report is inconclusive")
        }
    }
}

/// Checks whether the accused node signed the whole manifest, using its key from gossip. A node that only vouched for
/// the object of another node may itself have been deceived.
fn is_signed(
    app: &App,
    accusation: &MisbehaviourReport,
    manifest: &Manifest,
    author: &Author,
) -> bool {
    let topology = app.topology();
    let accused = topology.live_node(&accusation.accused);
    let key = accused.and_then(|node| node.key);
    [&author.by, &manifest.fetched_by] == [&accusation.accused; 2]
        && author.matches_headers(manifest)
        && key.is_some_and(|key| has_signed(&key, accusation.target.key, manifest, author))
}

/// Returns the serving edges that can act as witnesses: all except the accuser and the accused.
fn others<'a>(
    topology: &'a Topology,
    parties: [&'a NodeId; 2],
) -> impl Iterator<Item = &'a NodeInfo> {
    let edges = topology.live_nodes();
    edges.filter(move |node| node.is_serving_edge() && !parties.contains(&&node.id))
}

/// Collects origin responses from edges other than the accuser and the accused. Retries until one has a result.
async fn collect_evidence(
    app: &App,
    parties: [&NodeId; 2],
    target: &AuditTarget,
) -> WitnessResponses {
    let [_, accused] = parties;
    // This control plane or the accused node may have just started, so wait for gossip.
    wait_until(app.topology.clone(), |topology| {
        topology.live_node(accused).is_some() && others(topology, parties).next().is_some()
    })
    .await;
    let mut found = query_witnesses(app, parties, target).await;
    for _ in 1..ATTEMPTS_MAX {
        if found.is_empty() || found.iter().any(|(_, response)| response.is_some()) {
            break;
        }
        sleep(RETRY_DELAY).await;
        found = query_witnesses(app, parties, target).await;
    }
    found
}

/// Queries randomly chosen witnesses once, and returns the origin responses that they got.
async fn query_witnesses(
    app: &App,
    parties: [&NodeId; 2],
    target: &AuditTarget,
) -> WitnessResponses {
    let topology = app.topology();
    let mut edges: Vec<_> = others(&topology, parties)
        .map(|node| (node.id.clone(), node.peer.clone()))
        .collect();
    edges.sort_by_cached_key(|_| rand::random::<u64>());
    edges.truncate(WITNESSES_MAX);
    let target = json(target);
    let queries = edges.into_iter().map(|(node, address)| {
        let target = target.clone();
        async move {
            let exchange = async {
                let mut connection = app.edges.connect(&address, CONNECT_TIMEOUT.get()).await?;
                app.edges
                    .post_json::<AuditResponse>(
                        &mut connection,
                        &node,
                        AUDIT,
                        target,
                        AUDIT_BYTES_MAX,
                    )
                    .await
            };
            let result = timeout(RESPONSE_TIMEOUT, exchange).await;
            let response =
                result.unwrap_or_else(|_| Err(format!("{address} did not respond in time")));
            if let Err(error) = &response {
                debug!(%node, error, "witness edge failed to compare an object with the origin");
            }
            (node, response.ok().and_then(|audited| audited.origin))
        }
    });
    join_all(queries).await
}
