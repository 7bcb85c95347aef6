//! Gathers the facts that visitors see: the addresses of the sites' hosts, and the responses from there.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use certificate::names::is_public;
use membership::node::{NodeInfo, Role};
use tls::client::Connector;

use super::any_host;
use crate::{
    api::App,
    doctor::{
        NameCache, Trigger,
        visits::{Client, Rounds, Targets, Visit, VisitResult, visited_name},
    },
    nodes::topology::reachable_hosts,
};

/// The addresses of host names.
type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

/// Resolves the names of sites, nodes and origins, and visits the hosts whose turn it is.
pub(super) async fn check(
    app: &Arc<App>,
    names: &mut NameCache,
    rounds: &mut Rounds,
    trigger: Trigger,
) -> (Addresses, Vec<VisitResult>) {
    let snapshot = app.sites.snapshot();
    let topology = app.topology();
    let sites = snapshot.map().sites();
    let hosts = sites.iter().flat_map(|site| &site.hosts);
    let mut wanted: BTreeSet<_> = hosts.filter_map(|host| visited_name(host)).collect();
    let chosen = rounds.next_hosts(&wanted, topology.live_edges().count(), trigger);
    if !wanted.is_empty() {
        let nodes = topology.live_nodes();
        let hosts = nodes.flat_map(|node| reachable_hosts(node, any_host(sites)));
        wanted.extend(hosts.filter(|host| host.parse::<IpAddr>().is_err()));
    }
    let origins = sites.iter().flat_map(|site| site.all_origins());
    let origins = origins.filter_map(|origin| Some(origin.direct_address()?.0));
    wanted.extend(origins.filter(|host| is_public(host)));
    let report = app.doctor.follow().borrow().clone();
    let problems = report.problems.iter();
    let reported = problems.filter_map(|one| one.id.strip_prefix("dns-"));
    let due: BTreeSet<_> = reported.chain(chosen.iter().map(String::as_str)).collect();
    let addresses = names.find(wanted, |name| due.contains(name)).await;
    let app = app.clone();
    let resolved = addresses.clone();
    let prepare = move || {
        let visits = targets(&app, resolved).plan(&chosen);
        (client(&app, &visits), visits)
    };
    (addresses, rounds.run(prepare).await)
}

fn targets(app: &App, addresses: Addresses) -> Targets {
    let sites = app.sites.snapshot().map().sites().to_vec();
    let topology = app.topology();
    let example = any_host(&sites);
    let with_addresses = |node: &NodeInfo| {
        let mut hosts = reachable_hosts(node, example);
        // A URL such as `http://{host}:8081` does not say where the node is.
        hosts.remove(example);
        let resolved = hosts.iter().filter_map(|host| addresses.get(host));
        let literal = hosts.iter().filter_map(|host| host.parse().ok());
        let all = literal.chain(resolved.flatten().copied());
        (Arc::new(node.clone()), all.collect())
    };
    let mut nodes: Vec<_> = topology.live_nodes().map(with_addresses).collect();
    nodes.sort_by_key(|(node, _)| node.role != Role::Edge);
    Targets {
        sites,
        addresses,
        nodes,
        has_zone: app.certificates.snapshot().zone().is_some(),
        steer_port: app.config.listen.steer.port(),
    }
}

/// Creates the client for these visits. Blocks.
fn client(app: &App, visits: &[Visit]) -> Client {
    let certificates = app.certificates.snapshot();
    let topology = app.topology();
    let root = certificates.internal_ca().map_or("", |ca| &ca.root);
    let secure = visits.iter().filter(|visit| visit.is_https);
    let hosts: BTreeSet<_> = secure.map(|visit| &visit.host).collect();
    let is_needed = |name: &&String| name.starts_with('*') || hosts.contains(name);
    let mut own_chains = HashMap::<_, String>::new();
    let all = certificates.all().map(|(_, stored)| stored);
    // No browser trusts the test CA of Let's Encrypt.
    for stored in all.filter(|stored| !stored.issuer.contains("(STAGING)")) {
        for name in stored.names.iter().filter(is_needed) {
            let pem = own_chains.entry(name.clone()).or_default();
            pem.extend([&stored.chain, "\n", root, "\n"]);
        }
    }
    let public = (!hosts.is_empty()).then(|| Connector::new(None));
    Client {
        net: app.edges.net.clone(),
        cluster_id: app.config.secret.cluster_id(),
        edges: topology.nodes().map(|(node, _)| node.id.clone()).collect(),
        public: public.and_then(Result::ok),
        own_chains,
        now_s: app.clock.unix_ms() / 1_000,
    }
}
