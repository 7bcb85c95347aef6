//! The names in the zone, and their records other than the addresses of edges. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use domain::{
    base::{Name, Rtype, Serial, Ttl, UnknownRecordData},
    rdata::{Ns, Soa},
    utils::base16,
};
use wire::Zone;

use super::{client::Values, zone_file::data_text};
use crate::TTL;

/// The timers of the SOA record (RIPE-203). No secondary server reads them, but checking tools do.
const SOA_TIMERS_S: [u32; 3] = [86_400, 7_200, 3_600_000];
/// Maximum number of CNAME records that one response follows.
const ALIASES_MAX: usize = 8;
/// The label `*` in wire format.
const WILDCARD: &[u8] = b"\x01*";

type OwnedName = Name<Vec<u8>>;
/// The records of one name.
type Node = BTreeMap<Rtype, RecordSet>;

/// The records of one name and type.
#[derive(Debug)]
pub(super) struct RecordSet {
    pub ttl: Ttl,
    pub data: Vec<UnknownRecordData<Vec<u8>>>,
}

/// The records of the zone. Names are in wire format and lower case.
#[derive(Debug)]
pub struct Records {
    pub(super) apex: OwnedName,
    pub(super) soa: Soa<OwnedName>,
    pub(super) name_servers: Vec<Ns<OwnedName>>,
    hosts: HashSet<Vec<u8>>,
    /// The parents of wildcard hosts; the root for the host `*`.
    wildcards: HashSet<Vec<u8>>,
    /// The parent of the names for the challenges of other zones.
    acme: Vec<u8>,
    /// The challenges, and the names in the zone file with all their parents.
    nodes: HashMap<Vec<u8>, Node>,
    /// The NS records of subdomains that other name servers serve.
    delegations: HashMap<Vec<u8>, RecordSet>,
    /// The parents of hosts, which exist without records. `None` without a zone file: all names exist then.
    parents: Option<HashSet<Vec<u8>>>,
}

/// The result of looking up a name and type.
pub(super) enum Lookup<'a> {
    /// The addresses of the visitor's edges.
    Edges,
    Soa,
    NameServers,
    Set(&'a RecordSet),
    /// The name is a CNAME.
    Alias(&'a RecordSet),
    /// The name is in this subdomain, which has these name servers.
    Referral(&'a [u8], &'a RecordSet),
    /// The minimal response to a query for all types (RFC 8482).
    Any,
    /// The name has no records of this type.
    Empty,
    /// Neither the name nor any below it exists.
    Missing,
}

impl Records {
    /// Builds the records for the hosts of all sites. Returns `None` if the zone has an invalid name or record.
    pub fn new<'a>(zone: &Zone, hosts: impl Iterator<Item = &'a str>) -> Option<Self> {
        let name = |text: &str| Name::vec_from_str(text).ok();
        let name_servers = zone
            .name_servers
            .iter()
            .map(|server| name(server).map(Ns::new));
        let name_servers: Vec<_> = name_servers.collect::<Option<_>>()?;
        let [refresh, retry, expire] = SOA_TIMERS_S.map(Ttl::from_secs);
        let primary = name_servers.first()?.nsdname().clone();
        let contact = name(&format!("hostmaster.{}", zone.name))?;
        let minimum = Ttl::from_duration_lossy(TTL);
        let mut records = Self {
            apex: name(&zone.name)?,
            soa: Soa::new(primary, contact, Serial(1), refresh, retry, expire, minimum),
            name_servers,
            hosts: HashSet::from([wire(&zone.alias_target())?]),
            wildcards: HashSet::new(),
            acme: wire(&zone.acme_challenge_parent())?,
            nodes: HashMap::new(),
            delegations: HashMap::new(),
            parents: None,
        };
        for host in hosts.filter(|host| zone.name_servers.iter().all(|server| server != host)) {
            match host.strip_prefix('*') {
                Some("") => records.wildcards.extend(wire(".")),
                Some(parent) => records.wildcards.extend(wire(&parent[1..])),
                None if zone.contains(host) => records.hosts.extend(wire(host)),
                None => {}
            }
        }
        if !zone.records.is_empty() {
            records.add_file(zone)?;
        }
        for (host, value) in &zone.challenges {
            let name = wire(&zone.acme_challenge_target(host));
            if let (Some(name), Ok(length)) = (name, u8::try_from(value.len())) {
                let data = [&[length], value.as_bytes()].concat();
                records.add(name, Rtype::TXT, Ttl::ZERO, data)?;
            }
        }
        Some(records)
    }

    fn add_file(&mut self, zone: &Zone) -> Option<()> {
        for record in &zone.records {
            let name = wire(&record.name)?;
            let rtype = Rtype::from(record.kind);
            let data = base16::decode_vec(&record.data).ok()?;
            for ancestor in ancestors(&name) {
                self.nodes.entry(ancestor.to_vec()).or_default();
            }
            let is_own =
                |server: &Ns<OwnedName>| server.nsdname().as_slice().eq_ignore_ascii_case(&data);
            match rtype {
                // The subdomain was the cluster's zone before the whole domain moved.
                Rtype::NS if self.name_servers.iter().any(is_own) => drop(self.hosts.insert(name)),
                // Providers replace such a record by its target's addresses.
                Rtype::CNAME if record.name == zone.name => {}
                _ => self.add(name, rtype, Ttl::from_secs(record.ttl), data)?,
            }
        }
        let nodes = self.nodes.iter_mut();
        let delegations =
            nodes.filter_map(|(name, node)| Some((name.clone(), node.remove(&Rtype::NS)?)));
        self.delegations = delegations.collect();
        if !self.has_own_address(self.apex.as_slice()) {
            self.hosts.insert(wire(&zone.name)?);
        }
        let hosts = self.hosts.iter().chain(&self.wildcards);
        self.parents = Some(
            hosts
                .flat_map(|host| ancestors(host))
                .map(Vec::from)
                .collect(),
        );
        Some(())
    }

    /// Adds a record. A set has the lowest TTL of its records (RFC 2181 §5.2).
    fn add(&mut self, name: Vec<u8>, rtype: Rtype, ttl: Ttl, data: Vec<u8>) -> Option<()> {
        let set = self.nodes.entry(name).or_default().entry(rtype);
        let set = set.or_insert_with(|| RecordSet {
            ttl,
            data: Vec::new(),
        });
        set.ttl = set.ttl.min(ttl);
        set.data
            .push(UnknownRecordData::from_octets(rtype, data).ok()?);
        Some(())
    }

    /// Checks whether a name is in the zone.
    pub(super) fn contains(&self, name: &[u8]) -> bool {
        ancestors(name).any(|ancestor| ancestor == self.apex.as_slice())
    }

    /// Looks up a name in the zone, and follows the CNAME records that stay inside it. Returns those, and the result for
    /// the last name.
    pub(super) fn resolve(&self, name: &[u8], rtype: Rtype) -> (Vec<&RecordSet>, Lookup<'_>) {
        let mut aliases = Vec::new();
        let mut found = self.lookup(name, rtype);
        while let Lookup::Alias(alias) = found
            && let target = alias.data[0].data().to_ascii_lowercase()
            && self.contains(&target)
            && aliases.len() < ALIASES_MAX
        {
            found = match self.lookup(&target, rtype) {
                Lookup::Referral(..) => break,
                next => next,
            };
            aliases.push(alias);
        }
        (aliases, found)
    }

    fn lookup(&self, name: &[u8], rtype: Rtype) -> Lookup<'_> {
        // The DS record of a subdomain belongs to this zone.
        let above = ancestors(name).skip(usize::from(rtype == Rtype::DS));
        if let Some((subdomain, servers)) = above
            .filter_map(|name| self.delegations.get_key_value(name))
            .last()
        {
            return Lookup::Referral(subdomain, servers);
        }
        let is_host = self.is_host(name);
        let is_apex = name == self.apex.as_slice();
        let set = |rtype| self.node(name)?.get(&rtype);
        match rtype {
            Rtype::A | Rtype::AAAA if is_host => Lookup::Edges,
            // These would lead to the previous server.
            Rtype::CNAME | Rtype::HTTPS | Rtype::SVCB if is_host => Lookup::Empty,
            Rtype::SOA if is_apex => Lookup::Soa,
            Rtype::NS if is_apex => Lookup::NameServers,
            _ if let Some(set) = set(rtype) => Lookup::Set(set),
            _ if !is_host && let Some(alias) = set(Rtype::CNAME) => Lookup::Alias(alias),
            Rtype::ANY if is_host || self.node(name).is_some_and(|node| !node.is_empty()) => {
                Lookup::Any
            }
            _ if is_host || self.exists(name) => Lookup::Empty,
            _ => Lookup::Missing,
        }
    }

    /// Checks whether a name has the addresses of edges. A wildcard host does not replace addresses in the zone file.
    fn is_host(&self, name: &[u8]) -> bool {
        self.hosts.contains(name)
            || (ancestors(name)
                .skip(1)
                .any(|parent| self.wildcards.contains(parent))
                && name.get(1) != Some(&b'_')
                && !self.is_for_acme(name)
                && (name.starts_with(WILDCARD) || !self.has_own_address(name)))
    }

    fn has_own_address(&self, name: &[u8]) -> bool {
        let mut types = self.nodes.get(name).into_iter().flat_map(Node::keys);
        types.any(|rtype| matches!(*rtype, Rtype::A | Rtype::AAAA | Rtype::CNAME))
    }

    fn is_for_acme(&self, name: &[u8]) -> bool {
        name.starts_with(b"\x0f_acme-challenge")
            || ancestors(name).any(|ancestor| ancestor == self.acme)
    }

    /// Checks whether a name must not be reported as missing, which would hide the names below it from resolvers.
    fn exists(&self, name: &[u8]) -> bool {
        self.parents
            .as_ref()
            .is_none_or(|parents| parents.contains(name))
            || self.is_for_acme(name)
            || self.node(name).is_some()
    }

    /// Returns the records of a name, or of the wildcard that covers it (RFC 4592).
    fn node(&self, name: &[u8]) -> Option<&Node> {
        match ancestors(name).find_map(|name| self.nodes.get_key_value(name))? {
            (closest, node) if closest == name => Some(node),
            (closest, _) => self.nodes.get(&[WILDCARD, closest].concat()),
        }
    }

    /// Returns the addresses that the zone file has for a name server.
    pub(super) fn glue(&self, server: &[u8]) -> impl Iterator<Item = &RecordSet> {
        let node = self.nodes.get(&server.to_ascii_lowercase());
        [Rtype::A, Rtype::AAAA]
            .into_iter()
            .filter_map(move |rtype| node?.get(&rtype))
    }

    /// Checks whether a name leads to the edges, directly or through CNAME records.
    pub fn is_steered(&self, name: &str) -> bool {
        let name = wire(name).filter(|name| self.contains(name));
        name.is_some_and(|name| matches!(self.resolve(&name, Rtype::A).1, Lookup::Edges))
    }

    /// Describes the records that are served for a name itself; `None` if other name servers have them.
    pub fn values(&self, name: &str, rtype: Rtype) -> Option<Values> {
        Some(match self.lookup(&wire(name)?, rtype) {
            Lookup::Referral(..) => return None,
            Lookup::Edges => ["the nearest edge".to_owned()].into(),
            Lookup::Set(set) => set
                .data
                .iter()
                .filter_map(|one| data_text(rtype, one.data()))
                .collect(),
            _ => Values::new(),
        })
    }
}

fn wire(name: &str) -> Option<Vec<u8>> {
    Name::vec_from_str(name).ok().map(Name::into_octets)
}

/// Returns a name and all its parents, up to the root.
fn ancestors(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(name), |name| match *name.first()? {
        0 => None,
        length => name.get(1 + usize::from(length)..),
    })
}
