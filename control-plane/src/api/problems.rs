//! `GET /v1/problems`: the problems that the last check of the [doctor](crate::doctor) found in the cluster.
//! `GET /v1/doctor` runs a new check, and also reports what was checked.

mod outside;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json,
    extract::State,
    http::{Method, StatusCode},
};
use certificate::{authority::root_name, split_restriction};
use membership::node::{NodeId, Role};
use runtime::timer::TimeLimit;
use site::Site;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use wire::{ALL_ORIGINS, HEALTH, Machine, NodeStatus, Traffic};

use super::{
    ApiError, App, blocking, certificates,
    nodes::{duplicate_ids, overdue_purges},
    paths::Paths,
    route::{Route, labelled},
};
use crate::{
    access::rights::Permission,
    certificates::{needs::uncovered, upload::foreign_name},
    doctor::{
        DiskUse, Facts, Health, Memory, MissingPurges, NameCache, NodeFacts, Problem, Report,
        StoreFacts, Trigger, UncoveredHosts, visits::Rounds,
    },
    nodes::{
        dns::command::Command,
        edge_client::query::{EdgeQuery, QueryError, QueryResult},
        topology::{Topology, reachable_hosts},
    },
};

/// The API path that runs a new check.
pub(crate) const DOCTOR: &str = "/v1/doctor";
/// The API path of the problems found by the last check.
pub(crate) const PROBLEMS: &str = "/v1/problems";

/// Interval between checks of the cluster for problems, unless a check is requested earlier.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Delay before the first check, so that gossip can discover the other nodes.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(15);
/// Minimum interval between checks, even requested ones: each check queries all edges.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The period whose traffic is checked for errors: a little more than the time between two checks.
const TRAFFIC_MS: u64 = 30_000;
/// Timeout for an edge's health response.
const HEALTH_TIMEOUT: TimeLimit = TimeLimit::from_millis(1_500);
/// Timeout for the health response of an edge that first probes all origins.
const ORIGIN_PROBE_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Time limit for the store requests of a check.
const STORE_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);
/// Maximum number of site histories that a check reads.
const HISTORIES_MAX: usize = 20;
/// Number of randomly chosen edges that probe all origins, so that no origin gets hundreds of probes at once.
const PROBING_EDGES: usize = 2;
/// Number of sites whose origins are probed in an average periodic check.
const PROBED_SITES_PER_CHECK: usize = 10;
/// Maximum number of periodic checks from one probe of all origins to the next.
const CHECKS_PER_PROBE_MAX: usize = 15;
/// Delay before retrying an edge that did not respond: it may have just restarted.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum size of an edge's health response, including the details of all its problems.
const HEALTH_BYTES_MAX: usize = 256 << 10;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, PROBLEMS, list, Permission::Read)
            .id("problems")
            .summary("Lists the cluster's problems and how to fix them, most severe first. The list may be a few seconds \
                 old.")
            .returns::<Vec<Problem>>(200, "The problems.")
            .errors(&[503]),
        Route::new(Method::GET, DOCTOR, doctor, Permission::Read)
            .id("doctor")
            .summary("Checks all nodes now, which takes a few seconds, and returns the problems and what was checked.")
            .returns::<Report>(200, "The report.")
            .errors(&[503]),
    ];
    labelled("problems", routes)
}

/// Responds with the problems, most severe first.
async fn list(State(app): State<Arc<App>>, paths: Paths) -> Result<Json<Vec<Problem>>, ApiError> {
    let report = app.doctor.last().await.ok_or_else(timeout_error)?;
    Ok(Json(paths.apply(report.problems.clone())))
}

/// Runs a new check, and responds with its report.
async fn doctor(State(app): State<Arc<App>>, paths: Paths) -> Result<Json<Report>, ApiError> {
    let report = app.doctor.check_now().await.ok_or_else(timeout_error)?;
    Ok(Json(paths.apply(Report::clone(&report))))
}

fn timeout_error() -> ApiError {
    let reason = "timed out while checking the nodes: try again";
    ApiError::unavailable(reason)
}

/// Checks the cluster periodically and on request, until the future is dropped.
pub(crate) async fn run_checks(app: Arc<App>) {
    let mut names = NameCache::new(app.edges.net.clone(), app.dns.clone());
    let mut rounds = Rounds::default();
    let mut memory = Memory::default();
    let mut next = Instant::now() + FIRST_CHECK_DELAY;
    // Right after a start, gossip has not shown the edges yet.
    let has_all = |topology: &Topology| super::nodes::shows_known_edges(&app, topology);
    super::nodes::wait_for_gossip(&app, has_all).await;
    for number in 0.. {
        let trigger = tokio::select! {
            biased;
            () = app.doctor.check_requested() => Trigger::Requested,
            () = sleep_until(next) => Trigger::Periodic,
        };
        let mut facts =
            Box::pin(gather_facts(&app, &mut names, &mut rounds, trigger, number)).await;
        facts.remember(&mut memory);
        (app.store).set_behind_edges(facts.edges_with_lost_state().next().is_some());
        let withdrawn = facts
            .health_reports()
            .flat_map(|(_, health)| &health.withdrawn);
        let enforcing = super::withdrawn::enforce(app.clone(), withdrawn.cloned().collect());
        let reading = async { tokio::join!(enforcing, add_histories(&app, &mut facts)) };
        // A stalled store must not hold up the report that names it.
        let _ = timeout(STORE_TIMEOUT.get(), Box::pin(reading)).await;
        let judging = app.clone();
        // With thousands of sites, this would block a runtime thread for too long. It fails only during shutdown.
        let _ = blocking(move || judging.doctor.publish(facts)).await;
        next = Instant::now() + CHECK_INTERVAL;
        sleep(CHECK_INTERVAL_MIN).await;
    }
}

async fn gather_facts(
    app: &Arc<App>,
    names: &mut NameCache,
    rounds: &mut Rounds,
    trigger: Trigger,
    number: usize,
) -> Facts {
    let now_ms = app.clock.unix_ms();
    let sites = app.sites.snapshot();
    let (delegation, healths, (addresses, visits)) = tokio::join!(
        Box::pin(super::dns::check_delegation(app)),
        healths(
            app,
            probing_edges(trigger, number, sites.map().sites().len())
        ),
        Box::pin(outside::check(app, names, rounds, trigger))
    );
    let certificates = certificates::statuses(app).await;
    let usage = app.usage.clone();
    let reports = blocking(move || (usage.machines(), usage.last_reports())).await;
    let reports = reports.unwrap_or_default();
    let traffic = recent_traffic(app, now_ms).await;
    let trust = app.trust.snapshot();
    let untrusted = BTreeSet::from_iter(trust.untrusted().cloned());
    let is_trusted = |node: &NodeId| !untrusted.contains(node);
    // Read the node list after querying the edges, so that edges that have left meanwhile are not reported as failing.
    let topology = app.topology();
    let superseded = &sites.superseded;
    let sites = sites.map().sites();
    let secret = Some(&app.config.secret);
    let mistake = |site: &Arc<Site>| Some((site.name.clone(), site.access_mistake(secret)?));
    Facts {
        now_ms,
        me: app.config.id.to_string(),
        version: env!("CDN_VERSION"),
        nodes: nodes(app, &topology, healths, reports, any_host(sites)),
        refused: app.edges.links.refusals(),
        clocks_off: app.requests.clocks.skewed(app.clock.unix_ms()),
        same_id: duplicate_ids(&topology),
        misbehaviour_reports: app.accusations.reports(now_ms, is_trusted),
        quarantined: trust.quarantined.clone(),
        untrusted,
        lacking_site_keys: topology.lacking_site_keys(),
        left_behind: app.rotation.status().recently_left_behind(now_ms),
        without_gossip: app.rotation.edges_without_gossip(),
        exposed_to: app.rotation.exposure().map(|one| (one.node, one.at)),
        exposed_tunnels: trust.exposed_tunnels(),
        store_id: trust.store,
        other_stores: other_stores(app, &topology),
        certificates: certificates.map_or_else(|_| Vec::new(), |(_, statuses)| statuses),
        uncovered: all_uncovered(app),
        overreaching: overreaching(app),
        access_mistakes: sites.iter().filter_map(mistake).collect(),
        public_api: (app.config.api.public_read).then_some(app.config.listen.http),
        store: store_facts(app),
        conditions: runtime::conditions::active(),
        traffic,
        histories: BTreeMap::new(),
        memory: Memory::default(),
        stopped: app.known_edges.stopped(),
        internal_ca: (app.certificates.snapshot().internal_ca()).and_then(|ca| root_name(&ca.root)),
        addresses,
        visits,
        zone: app
            .certificates
            .snapshot()
            .zone()
            .map(|zone| zone.name.clone()),
        dns_problems: delegation.problems,
        dns_command_error: app.dns.command.as_ref().and_then(Command::error),
        lacks_names: app.metrics.lacked_names(),
        sites: sites.to_vec(),
        orphans: app.sites.orphans(),
        has_unreadable_keys: app.certificates.has_unreadable_keys(),
        outdated_in_file: superseded.in_file.keys().cloned().collect(),
        adopted_in_file: superseded.adopted.keys().cloned().collect(),
        is_private_kept: app.sites.is_private_kept(),
    }
}

/// Returns the live control planes with another purge log. All that share a store have the same.
pub(super) fn other_stores(app: &App, topology: &Topology) -> Vec<NodeId> {
    let own = app.purge_log.end().log;
    let nodes = topology.live_nodes();
    let others = nodes.filter(|node| node.role == Role::Control && node.id != app.config.id);
    others
        .filter(|node| own != 0 && ![0, own].contains(&node.purged.log))
        .map(|node| node.id.clone())
        .collect()
}

/// Returns the traffic of each site in the last [`TRAFFIC_MS`].
async fn recent_traffic(app: &App, now_ms: u64) -> BTreeMap<Arc<str>, Traffic> {
    let usage = app.usage.clone();
    let traffic = blocking(move || usage.sites_since(now_ms.saturating_sub(TRAFFIC_MS))).await;
    traffic.unwrap_or_default()
}

/// Adds the histories of the sites whose visitors fail.
async fn add_histories(app: &App, facts: &mut Facts) {
    let regressions = facts.memory.regressions().iter().map(|(_, one)| &one.site);
    let origins = facts.origin_problems();
    let with_errors = facts
        .traffic
        .iter()
        .filter(|(_, traffic)| matches!(traffic.statuses, [.., 1..=u64::MAX]));
    let names = regressions
        .chain(origins.map(|one| &one.site))
        .cloned()
        .chain(with_errors.map(|(name, _)| name.to_string()));
    for name in Vec::from_iter(names) {
        if facts.histories.len() < HISTORIES_MAX
            && !facts.histories.contains_key(&name)
            && let Ok(Some(history)) = app.sites.history(&name).await
        {
            facts.histories.insert(name, history);
        }
    }
}

fn store_facts(app: &App) -> StoreFacts {
    StoreFacts {
        obstacle: app.store.embedded_write_error(),
        is_unavailable: app.store.is_unavailable(),
        trouble: app.store.write_error(),
        databases: app.store.databases(),
    }
}

/// Returns any site's non-wildcard host, as an example to substitute into the edges' host name templates.
fn any_host(sites: &[Arc<Site>]) -> &str {
    let mut hosts = sites.iter().flat_map(|site| &site.hosts);
    let host = hosts.find(|host| !host.contains('*'));
    host.map_or("", String::as_str)
}

fn nodes(
    app: &App,
    topology: &Topology,
    mut healths: BTreeMap<NodeId, Health>,
    (mut machines, last_reports): (BTreeMap<NodeId, Machine>, BTreeMap<NodeId, u64>),
    example: &str,
) -> Vec<NodeFacts> {
    let node = |status: NodeStatus| {
        let disk = machines.remove(&status.id).map(|machine| DiskUse {
            used: machine.disk_used,
            total: machine.disk_of,
        });
        let node = topology.live_node(&status.id);
        let (count, since) = node.map_or((0, None), |node| overdue_purges(app, node));
        NodeFacts {
            started_at: node.map_or(0, |node| node.generation),
            capacity_bytes: node.map_or(0, |node| node.capacity_bytes),
            health: healths.remove(&status.id).unwrap_or_default(),
            reported_at: last_reports.get(&status.id).copied().unwrap_or_default(),
            disk: disk.filter(|disk| disk.total > 0),
            missing: MissingPurges {
                count,
                since: since.unwrap_or_default(),
            },
            hosts: node.map_or_else(BTreeSet::new, |node| reachable_hosts(node, example)),
            status,
        }
    };
    super::nodes::statuses(app, topology)
        .into_iter()
        .map(node)
        .collect()
}

/// Returns the uploaded certificates that do not cover all hosts of the sites that use them.
fn all_uncovered(app: &App) -> Vec<UncoveredHosts> {
    let certificates = app.certificates.snapshot();
    let sites = app.sites.snapshot();
    let found = sites.map().sites().iter().filter_map(|site| {
        let name = site.tls.as_ref()?;
        let hosts = uncovered(site, &certificates.get(name)?.names);
        (!hosts.is_empty()).then(|| UncoveredHosts {
            site: site.name.clone(),
            certificate: name.clone(),
            hosts,
        })
    });
    found.collect()
}

/// Returns the unrestricted certificates that a token uploaded for its sites, each with a name of another site.
fn overreaching(app: &App) -> Vec<(String, String)> {
    let certificates = app.certificates.snapshot();
    let sites = app.sites.snapshot();
    let tokens = app.keyring.tokens().unwrap_or_default();
    let tokens = tokens.in_order();
    let found = certificates.all().filter_map(|(id, stored)| {
        let token = tokens.iter().find(|token| token.name == stored.by)?;
        if token.sites.is_empty()
            || token.certificates.contains(id)
            || split_restriction(&stored.chain).is_some()
        {
            return None;
        }
        let name = foreign_name(id, &stored.names, &token.sites, sites.map())?;
        Some((id.clone(), name.clone()))
    });
    found.collect()
}

/// Returns the number of edges that probe all origins in the check with this `number`.
fn probing_edges(trigger: Trigger, number: usize, sites: usize) -> usize {
    let period = (sites / PROBED_SITES_PER_CHECK).clamp(1, CHECKS_PER_PROBE_MAX);
    let is_due = trigger == Trigger::Requested || number.is_multiple_of(period);
    if is_due { PROBING_EDGES } else { 0 }
}

/// Queries the health of all live and known edges at their peer addresses. Retries once for live ones that do not
/// respond.
async fn healths(app: &App, probing_edges: usize) -> BTreeMap<NodeId, Health> {
    let topology = app.topology();
    let edges = topology
        .live_edges()
        .filter(|node| !node.is_leaving() && !node.peer.is_empty());
    let edges: BTreeMap<_, _> = edges
        .map(|node| (node.id.clone(), node.peer.clone()))
        .collect();
    let (probing, mut others) = {
        let first = rand::random::<u32>() as usize % edges.len().max(1);
        let some = edges.keys().cycle().skip(first);
        let some: BTreeSet<_> = some.take(probing_edges.min(edges.len())).collect();
        let all = edges.clone().into_iter();
        all.partition::<BTreeMap<_, _>, _>(|(id, _)| some.contains(id))
    };
    let known = app.known_edges.current(&topology).into_iter();
    let absent = known.filter(|(id, _)| topology.live_node(id).is_none());
    others.extend(absent.map(|(id, edge)| (id, edge.peer)));
    let with_origins = format!("{HEALTH}?{ALL_ORIGINS}");
    let (mut healths, more) = tokio::join!(
        query_health(app, probing, &with_origins, ORIGIN_PROBE_TIMEOUT.get()),
        query_health(app, others, HEALTH, HEALTH_TIMEOUT.get()),
    );
    healths.extend(more);
    let failed = |id: &NodeId| {
        let health = healths.get(id);
        matches!(
            health,
            Some(Health::Unreachable(_) | Health::Unresponsive(_))
        )
    };
    let retries: BTreeMap<_, _> = edges.into_iter().filter(|(id, _)| failed(id)).collect();
    if !retries.is_empty() {
        sleep(RETRY_DELAY).await;
        healths.extend(query_health(app, retries, HEALTH, HEALTH_TIMEOUT.get()).await);
    }
    healths
}

async fn query_health(
    app: &App,
    edges: BTreeMap<NodeId, String>,
    target: &str,
    timeout: Duration,
) -> BTreeMap<NodeId, Health> {
    let inquiry = EdgeQuery {
        target,
        timeout,
        bytes_max: HEALTH_BYTES_MAX,
    };
    let responses = app
        .edges
        .query_all(edges.into_iter().collect(), inquiry)
        .await;
    let healths = responses
        .into_iter()
        .map(|(id, response)| (id, health(response)));
    healths.collect()
}

fn health(response: QueryResult) -> Health {
    match response {
        Ok((StatusCode::OK, body)) => match serde_json::from_slice(&body) {
            Ok(health) => Health::Reported(health),
            Err(error) => Health::Unresponsive(format!("invalid response: {error}")),
        },
        Ok((StatusCode::NOT_FOUND, _)) => Health::OlderVersion,
        // The edge is still starting, or is overloaded.
        Ok(_) => Health::Unknown,
        Err(QueryError::Unreachable(why)) => Health::Unreachable(why),
        Err(QueryError::NoResponse(why)) => Health::Unresponsive(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_checks_probe_the_origins_of_many_sites_less_often() {
        for (trigger, sites, expected) in [
            (Trigger::Periodic, 0, 30),
            (Trigger::Periodic, 19, 30),
            (Trigger::Periodic, 100, 3),
            (Trigger::Periodic, 10_000, 2),
            (Trigger::Requested, 10_000, 30),
        ] {
            let probing = (0..30).filter(|number| probing_edges(trigger, *number, sites) > 0);
            assert_eq!(probing.count(), expected, "{trigger:?}, {sites} sites");
        }
    }
}
