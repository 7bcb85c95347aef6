//! The facts gathered in a check of the cluster: the input of the rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use membership::node::{NodeId, Role};
use site::Site;
use wire::{
    CertificateStatus, ClockSkew, EdgeHealth, NodeStatus, Overload, QuarantinedNode, RefusedLink,
    SameId,
};

use super::{
    format::count,
    visits::{Fault, VisitResult},
};
use crate::{
    nodes::{dns::delegation::DnsProblem, misbehaviour_reports::Reports},
    store::Database,
};

/// The state of the cluster at one check.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    pub now_ms: u64,
    /// The ID of this control plane.
    pub me: String,
    /// The version of this program.
    pub version: &'static str,
    /// All nodes in gossip, including those that stopped responding.
    pub nodes: Vec<NodeFacts>,
    /// The connections with other nodes that this control plane has refused.
    pub refused: Vec<RefusedLink>,
    pub clocks_off: Vec<ClockSkew>,
    pub same_id: Vec<SameId>,
    /// Unresolved reports by edges that other nodes sent forged content.
    pub misbehaviour_reports: Reports,
    /// Nodes quarantined for sending forged content.
    pub quarantined: Vec<QuarantinedNode>,
    /// Quarantined and revoked nodes. Gossip leaves them out.
    pub untrusted: BTreeSet<NodeId>,
    /// Live nodes that may lack a site's [required key](Site::required_key), with their generation of site keys.
    pub lacking_site_keys: BTreeMap<NodeId, (Role, u32)>,
    /// Nodes that were offline while the cluster secret was rotated.
    pub left_behind: BTreeSet<NodeId>,
    /// Edges that send requests to this control plane, but are missing from gossip, with their start times.
    pub without_gossip: BTreeMap<NodeId, u64>,
    /// A revoked node that knows the cluster secret, and when it was revoked, in Unix milliseconds.
    pub exposed_to: Option<(NodeId, u64)>,
    /// The tunnels whose secret a revoked node knows, each with such a node.
    pub exposed_tunnels: Vec<(String, NodeId)>,
    /// The identity of the store.
    pub store_id: wire::StoreId,
    /// The live control planes whose purge log is not that of this one.
    pub other_stores: Vec<NodeId>,
    pub sites: Vec<Arc<Site>>,
    /// The recent traffic, by site.
    pub traffic: BTreeMap<Arc<str>, wire::Traffic>,
    /// The histories of some sites whose visitors fail.
    pub histories: BTreeMap<String, wire::SiteHistory>,
    /// What is known from this check and earlier ones.
    pub memory: super::memory::Memory,
    /// The edges that have shut down cleanly, each with the time in Unix milliseconds.
    pub stopped: BTreeMap<NodeId, u64>,
    /// Whether the internal CA or the ACME account is encrypted with an unknown secret.
    pub has_unreadable_keys: bool,
    /// The sites whose definition in the configuration file is outdated.
    pub outdated_in_file: Vec<String>,
    /// The adopted sites that a configuration file still defines.
    pub adopted_in_file: Vec<String>,
    /// The name of the internal CA.
    pub internal_ca: Option<String>,
    /// The sites of a configuration file that no longer has any.
    pub orphans: Vec<String>,
    /// Whether sites keep their private origins although `origins.allow_private` is absent.
    pub is_private_kept: bool,
    pub certificates: Vec<CertificateStatus>,
    /// Uploaded certificates that do not cover all hosts of a site that names them.
    pub uncovered: Vec<UncoveredHosts>,
    /// The IDs of unrestricted certificates that a token uploaded for its sites, each with a name of another site.
    pub overreaching: Vec<(String, String)>,
    /// The sites with an access rule that admits everybody or nobody by mistake, each with that mistake.
    pub access_mistakes: Vec<(String, String)>,
    /// The address of the API, if reading needs no token.
    pub public_api: Option<SocketAddr>,
    pub store: StoreFacts,
    /// The conditions in which this control plane keeps old state or drops work.
    pub conditions: Vec<runtime::conditions::ActiveCondition>,
    /// The addresses of host names; an empty set if a name does not resolve. Names that are missing here are unknown.
    pub addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The results of the last round of visits.
    pub visits: Vec<VisitResult>,
    /// The zone that is delegated to the edges.
    pub zone: Option<String>,
    /// The problems with steering by DNS.
    pub dns_problems: Vec<DnsProblem>,
    /// The reason why the last call of `dns.command` failed.
    pub dns_command_error: Option<String>,
    /// Whether a visitor could not be redirected because no edge had a host name for the requested site.
    pub lacks_names: bool,
}

/// A node, as gossip and its own health response describe it.
#[derive(Clone, Debug)]
pub(crate) struct NodeFacts {
    pub status: NodeStatus,
    /// When the node's process started, in Unix milliseconds.
    pub started_at: u64,
    /// The configured size of the node's disk cache; 0 if unknown.
    pub capacity_bytes: u64,
    pub health: Health,
    /// When the node last reported its traffic to this control plane, in Unix milliseconds; 0 for never.
    pub reported_at: u64,
    /// Usage of the disk with the node's data directory, if reported.
    pub disk: Option<DiskUse>,
    /// The purges that the node should have applied by now, but has not.
    pub missing: MissingPurges,
    /// The names and addresses at which others reach the node.
    pub hosts: BTreeSet<String>,
}

/// An uploaded certificate that does not cover all hosts of a site that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UncoveredHosts {
    pub site: String,
    pub certificate: String,
    /// The hosts without a certificate.
    pub hosts: Vec<String>,
}

/// The result of a health request to an edge's peer address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all edges report their health"
)]
pub(crate) enum Health {
    /// The edge was not queried, or is busy.
    #[default]
    Unknown,
    /// The edge's version does not report its health.
    OlderVersion,
    Reported(EdgeHealth),
    /// Connecting failed, for this reason.
    Unreachable(String),
    /// The edge accepted the connection but did not respond, for this reason.
    Unresponsive(String),
}

/// How full a disk is, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskUse {
    pub used: u64,
    pub total: u64,
}

/// Purges that an edge lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MissingPurges {
    pub count: usize,
    /// When the oldest missing purge was accepted, in Unix milliseconds.
    pub since: u64,
}

/// The store of this control plane.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreFacts {
    /// The reason why no change can be stored on this machine, if any.
    pub obstacle: Option<String>,
    /// Whether the store is unavailable.
    pub is_unavailable: bool,
    /// The reason why the store is unavailable, if known.
    pub trouble: Option<String>,
    /// The databases of etcd's members.
    pub databases: Vec<Database>,
}

impl Facts {
    #[cfg(test)]
    pub(super) fn at(now_ms: u64) -> Self {
        Self {
            now_ms,
            me: "control-1".to_owned(),
            version: "0.2.0 (abc)",
            ..Self::default()
        }
    }

    /// Returns the live edges.
    pub(super) fn edges(&self) -> impl Iterator<Item = &NodeFacts> {
        let nodes = self.nodes.iter();
        nodes.filter(|node| node.status.alive && node.status.role == Role::Edge)
    }

    /// Returns the statuses of all nodes, including those that are gone.
    pub(super) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().map(|node| &node.status)
    }

    /// Returns the origin failures that the edges report.
    pub(crate) fn origin_problems(&self) -> impl Iterator<Item = &wire::OriginProblem> {
        self.health_reports()
            .flat_map(|(_, health)| &health.origins)
    }

    /// Returns the overloaded origins that the edges report.
    pub(crate) fn overloads(&self) -> impl Iterator<Item = &Overload> {
        (self.health_reports()).flat_map(|(_, health)| &health.overloads)
    }

    /// Returns the edges that reported their health, each with its report.
    pub(crate) fn health_reports(&self) -> impl Iterator<Item = (&NodeFacts, &EdgeHealth)> {
        self.edges().filter_map(|node| match &node.health {
            Health::Reported(health) => Some((node, health)),
            _ => None,
        })
    }

    /// Updates `memory` with these facts, and keeps a copy.
    pub(crate) fn remember(&mut self, memory: &mut super::memory::Memory) {
        let reported = self.health_reports().flat_map(|(node, health)| {
            (health.regressions.iter()).map(|one| (node.status.id.clone(), one.clone()))
        });
        memory.update_regressions(reported.collect(), &self.traffic, self.now_ms);
        memory.update_maintenance(&self.sites, self.now_ms);
        self.memory.clone_from(memory);
    }

    /// Returns the edges that keep sites, certificates or revocations that the store lacks.
    pub(crate) fn edges_with_lost_state(&self) -> impl Iterator<Item = &NodeStatus> {
        let is_kept = |source: &wire::StoreId| !self.store_id.may_remove_from(*source);
        let edges = self.health_reports();
        let edges = edges.filter(move |(_, health)| health.stores.iter().any(is_kept));
        edges.map(|(node, _)| &node.status)
    }

    /// Returns the addresses of a host, which may itself be an IP address.
    pub(crate) fn addresses_of(&self, host: &str) -> BTreeSet<IpAddr> {
        match host.parse::<IpAddr>() {
            Ok(address) => [address.to_canonical()].into(),
            Err(_) => self.addresses.get(host).cloned().unwrap_or_default(),
        }
    }

    /// Returns the addresses of the live nodes with this role.
    pub(super) fn node_addresses(&self, role: Role) -> BTreeSet<IpAddr> {
        let nodes = self.nodes.iter().filter(|node| node.status.role == role);
        let hosts = nodes.flat_map(|node| &node.hosts);
        hosts.flat_map(|host| self.addresses_of(host)).collect()
    }

    /// Lists what was checked, for a report without problems.
    pub(super) fn checked(&self) -> Vec<String> {
        let edges = self.edges().count();
        let reporting = self.health_reports().count();
        let controls = self.nodes.iter().filter(|node| node.status.alive).count() - edges;
        let origins: usize = self
            .sites
            .iter()
            .map(|site| site.all_origins().count())
            .sum();
        let mut all = vec![
            format!(
                "the clocks and names of {} and {}",
                count(edges, "edge"),
                count(controls, "control plane")
            ),
            "the store and the purge log".to_owned(),
        ];
        if reporting > 0 {
            let edges = count(reporting, "edge");
            let origins = count(origins, "origin");
            all.push(format!(
                "the versions and disks of {edges}, and their connections to {origins}"
            ));
        }
        if !self.certificates.is_empty() {
            all.push(count(self.certificates.len(), "certificate"));
        }
        all.extend(
            self.zone
                .iter()
                .map(|zone| format!("the delegation of {zone}")),
        );
        let named = self.sites.iter().flat_map(|site| &site.hosts);
        let resolved = named.filter(|host| self.addresses.contains_key(*host));
        match resolved.count() {
            0 => {}
            hosts => all.push(format!("the DNS of {}", count(hosts, "host"))),
        }
        let faults = self.visits.iter().map(|one| one.fault);
        let skipped = faults.filter(|one| *one == Some(Fault::NoRoute)).count();
        let visits = count(self.visits.len() - skipped, "visit");
        all.push(match skipped {
            0 => format!("{visits} from the outside"),
            _ => format!("{visits} from the outside ({skipped} skipped: no route from here)"),
        });
        all
    }
}
