//! `GET /v1/dns`: the DNS records to create, whether they are in place, and where name servers send visitors.
//! `GET /v1/dns/explain?client=IP`: where they send one visitor, and why.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{Method, StatusCode},
};
use certificate::names::{AUTO, strip_brackets};
use membership::node::NodeId;
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use steering::{
    dns::records::Records,
    health::{Edge, selection::offered},
    table::report::{REPORT_BYTES_MAX, SteeringExplanation, SteeringReport},
};
use wire::{CertificateState, CertificateStatus, STEERING, Zone};

use super::{
    ApiError, App, blocking, certificates,
    extract::Pairs,
    route::{Route, Values, labelled},
};
use crate::{
    access::rights::Permission,
    nodes::{
        dns::{
            changes::{self, DnsChange},
            delegation::{self, Delegation},
            edges,
            records::{self, DnsRecord, Host},
        },
        edge_client::query::EdgeQuery,
    },
};

/// The API path of the records and the state of steering.
pub(crate) const DNS: &str = "/v1/dns";
/// The API path that explains the choice for one visitor.
pub(crate) const DNS_EXPLAIN: &str = "/v1/dns/explain";
/// Timeout for a name server's response.
const NAME_SERVER_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// Maximum number of name servers that are queried.
const NAME_SERVERS_MAX: usize = 3;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, DNS, status, Permission::Read)
            .id("dns")
            .summary("Lists the DNS records to create, checks them, and shows where name servers send visitors.")
            .query("site", Values::Text, "List only the records of this site, besides those of the zone.")
            .returns::<DnsStatus>(200, "The state of steering by DNS.")
            .errors(&[400, 404]),
        Route::new(Method::GET, DNS_EXPLAIN, explain, Permission::Read)
            .id("explainDns")
            .summary("Asks a name server which edge a visitor is sent to, and why.")
            .needs("client", Values::Text, "IP address of the visitor.")
            .returns::<SteeringExplanation>(200, "The choice and its reasons.")
            .errors(&[400, 503]),
    ];
    labelled("dns", routes)
}

/// The state of steering by DNS.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct DnsStatus {
    /// The zone that is delegated to the edges; null if none is configured.
    pub zone: Option<String>,
    /// The records to create, in order.
    pub records: Vec<DnsRecord>,
    /// The records that change when the domain moves; empty without a zone file, and after the move.
    #[serde(default)]
    pub changes: Vec<DnsChange>,
    /// The problems with the name servers and the edges, each with how to fix it.
    pub problems: Vec<String>,
    /// The view of a name server; null if none responds.
    pub steering: Option<SteeringReport>,
}

async fn status(
    State(app): State<Arc<App>>,
    Pairs(pairs): Pairs,
) -> Result<Json<DnsStatus>, ApiError> {
    let site = parameter("site", pairs)?;
    let Some(zone) = app.certificates.snapshot().zone().cloned() else {
        return Ok(Json(DnsStatus::default()));
    };
    let _slot = app.requests.explain_slots.acquire().await;
    let (_, certificates) = certificates::statuses(&app).await?;
    let hosts = hosts(&app, site.as_deref(), &certificates)?;
    let mut inside = hosts.iter().filter(|host| zone.contains(&host.name));
    let uncertified = inside.find_map(|host| host.obstacle);
    let edges = public_edges(&app);
    let changes = async {
        let comparison = with_records(&app, &zone, |zone, records, hosts| {
            changes::comparison(zone, records, hosts.iter().copied())
        });
        match site {
            Some(_) => Default::default(),
            None => changes::look_up(&app.dns.resolver, comparison.await).await,
        }
    };
    let (mut delegation, of_hosts, changes, steering) = tokio::join!(
        Box::pin(check_delegation(&app)),
        Box::pin(records::of_hosts(&app.dns.resolver, &zone, hosts, &edges)),
        Box::pin(changes),
        Box::pin(query_name_servers(&app, STEERING)),
    );
    let (inside, mut outside): (Vec<_>, Vec<_>) = of_hosts
        .into_iter()
        .partition(|record| zone.contains(&record.name));
    let mut status = DnsStatus {
        zone: Some(zone.name.clone()),
        records: records::glue(&zone, &delegation),
        steering,
        ..DnsStatus::default()
    };
    let is_before_move = delegation.is_before_move(&zone);
    if is_before_move {
        (status.changes, status.problems) = changes;
        status.records.extend(inside);
        delegation.obstacle = delegation.obstacle.or(uncertified);
    }
    if is_before_move || delegation.problems.iter().any(|problem| problem.is_fatal) {
        let aliases = outside
            .iter_mut()
            .filter(|record| record.value == zone.alias_target());
        records::hold_back(aliases, Some("the zone does not resolve yet"));
    }
    status.records.extend(records::of_zone(&zone, &delegation));
    status.records.extend(outside);
    let problems = delegation.problems.iter();
    status
        .problems
        .extend(problems.map(|one| format!("{}. {}", one.summary, one.hint)));
    Ok(Json(status))
}

/// Returns the addresses of each edge that can serve the public, name servers first.
fn public_edges(app: &App) -> Vec<Vec<IpAddr>> {
    let topology = app.topology();
    let mut nodes: Vec<_> = topology.live_edges().collect();
    nodes.sort_by_key(|edge| !edge.steering.is_name_server());
    let edges: Vec<_> = nodes.into_iter().map(Edge::of).collect();
    let offered = offered(&edges);
    let public = |edge: &Edge| {
        Vec::from_iter(
            edge.addresses
                .iter()
                .copied()
                .filter(|one| offered.contains(one)),
        )
    };
    edges
        .iter()
        .map(public)
        .filter(|all| !all.is_empty())
        .collect()
}

/// Calls `read` on a blocking thread, with the records that edges serve and the hosts of all sites. Returns the default
/// without a zone file.
async fn with_records<T: Default + Send + 'static>(
    app: &App,
    zone: &Arc<Zone>,
    read: fn(&Zone, &Records, &[&str]) -> T,
) -> T {
    if zone.records.is_empty() {
        return T::default();
    }
    let zone = zone.clone();
    let sites = app.sites.snapshot();
    let found = blocking(move || {
        let hosts = sites.map().sites().iter().flat_map(|site| &site.hosts);
        let hosts: Vec<_> = hosts.map(String::as_str).collect();
        Some(read(
            &zone,
            &Records::new(&zone, hosts.iter().copied())?,
            &hosts,
        ))
    });
    found.await.ok().flatten().unwrap_or_default()
}

async fn explain(
    State(app): State<Arc<App>>,
    Pairs(pairs): Pairs,
) -> Result<Json<SteeringExplanation>, ApiError> {
    let client =
        parameter("client", pairs)?.ok_or_else(|| ApiError::parameter("client", "missing"))?;
    let client: IpAddr = strip_brackets(client.trim())
        .parse()
        .map_err(|_| ApiError::invalid_client(&client))?;
    let _slot = app.requests.explain_slots.acquire().await;
    let explanation = query_name_servers(&app, &format!("{STEERING}?client={client}")).await;
    let reason = "no name server responds: `control-plane dns` shows how to set one up";
    explanation
        .map(Json)
        .ok_or_else(|| ApiError::unavailable(reason))
}

/// Returns the value of the only parameter that is allowed.
fn parameter(name: &str, mut pairs: Vec<(String, String)>) -> Result<Option<String>, ApiError> {
    match pairs.iter().find(|(key, _)| key != name) {
        Some((key, _)) => Err(ApiError::unknown_parameter(key)),
        None => Ok(pairs.pop().map(|(_, value)| value)),
    }
}

/// Checks the zone and its delegation, and the edges that DNS should offer.
pub(super) async fn check_delegation(app: &App) -> Delegation {
    let snapshot = app.certificates.snapshot();
    let topology = app.topology();
    let edges: Vec<_> = topology.live_edges().collect();
    let mut found = Delegation::default();
    if let Some(zone) = snapshot.zone() {
        found = delegation::check(&app.dns, zone, &edges).await;
        let stranded = with_records(app, zone, |zone, records, _| {
            changes::stranded(zone, records)
        });
        for problem in stranded.await {
            found.obstacle = Some("records in the zone file would stop working");
            found.problems.push(problem);
        }
        found.problems.extend(app.config.dns.kept_key(zone).map(|key| {
            let summary = format!("{key} is missing from the configuration, so edges serve {} as it was", zone.name);
            let hint = format!("Put it back into [dns], or set `{key} = \"none\"` to end that. Then reload the control plane.");
            delegation::problem("kept", summary, hint)
        }));
    }
    if snapshot.zone().is_some() || app.dns.command.is_some() {
        found.problems.extend(edges::problems(&edges));
    }
    found
}

/// Returns the host names of all sites, or of one.
fn hosts(
    app: &App,
    only: Option<&str>,
    certificates: &[CertificateStatus],
) -> Result<Vec<Host>, ApiError> {
    let is_ready = |one: &&CertificateStatus| {
        matches!(
            one.state,
            CertificateState::Valid | CertificateState::Ending
        ) && !one.served_by.is_empty()
            && one.missing_at.is_empty()
    };
    let certified: BTreeSet<_> = certificates
        .iter()
        .filter(is_ready)
        .flat_map(|one| &one.names)
        .collect();
    let is_certified = |host: &String| {
        let wildcard = host
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        certified.contains(host) || wildcard.is_some_and(|wildcard| certified.contains(&wildcard))
    };
    let snapshot = app.sites.snapshot();
    let sites = snapshot
        .map()
        .sites()
        .iter()
        .filter(|site| only.is_none_or(|only| site.name == only));
    if only.is_some() && sites.clone().next().is_none() {
        return Err(ApiError::not_found("no such site"));
    }
    let mut hosts = Vec::new();
    for site in sites {
        let is_name = |host: &&String| host.contains('.') && host.parse::<IpAddr>().is_err();
        hosts.extend(site.hosts.iter().filter(is_name).map(|host| {
            Host {
                name: host.clone(),
                site: site.name.clone(),
                is_ordered: site.tls.as_deref() == Some(AUTO),
                obstacle: (site.tls.is_some() && !is_certified(host))
                    .then_some("not all edges have the certificate yet"),
            }
        }));
    }
    Ok(hosts)
}

/// Returns the document at `target` from the first name server that has it.
async fn query_name_servers<T: DeserializeOwned>(app: &App, target: &str) -> Option<T> {
    let topology = app.topology();
    let servers = topology.name_servers().take(NAME_SERVERS_MAX);
    let servers: Vec<(NodeId, String)> = servers
        .map(|node| (node.id.clone(), node.peer.clone()))
        .collect();
    let query = EdgeQuery {
        target,
        timeout: NAME_SERVER_TIMEOUT.get(),
        bytes_max: REPORT_BYTES_MAX,
    };
    let responses = app.edges.query_all(servers, query).await;
    responses
        .into_iter()
        .find_map(|(_, response)| match response {
            Ok((StatusCode::OK, body)) => serde_json::from_slice(&body).ok(),
            _ => None,
        })
}
