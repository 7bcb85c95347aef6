//! The names in the zone, and their records other than addresses. Pure.

use std::collections::{HashMap, HashSet};

use cluster::wire::Zone;
use domain::{
    base::{Name, Serial, Ttl},
    rdata::{Ns, Soa, Txt},
};

use crate::TTL;

/// The timers of the SOA record (RIPE-203). No secondary server reads them, but checking tools do.
const SOA_TIMERS_S: [u32; 3] = [86_400, 7_200, 3_600_000];

type OwnedName = Name<Vec<u8>>;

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
    challenges: HashMap<Vec<u8>, Vec<Txt<Vec<u8>>>>,
}

impl Records {
    /// Builds the records for the hosts of all sites. Returns `None` if the zone or a name server has an invalid name.
    pub fn new<'a>(zone: &Zone, hosts: impl Iterator<Item = &'a str>) -> Option<Self> {
        let name = |text: &str| Name::vec_from_str(text).ok();
        let wire = |text: &str| name(text).map(Name::into_octets);
        let name_servers = zone
            .name_servers
            .iter()
            .map(|server| name(server).map(Ns::new));
        let name_servers: Vec<_> = name_servers.collect::<Option<_>>()?;
        let [refresh, retry, expire] = SOA_TIMERS_S.map(Ttl::from_secs);
        let (primary, contact) = (
            name_servers.first()?.nsdname().clone(),
            name(&format!("hostmaster.{}", zone.name))?,
        );
        let mut records = Self {
            apex: name(&zone.name)?,
            soa: Soa::new(
                primary,
                contact,
                Serial(1),
                refresh,
                retry,
                expire,
                Ttl::from_duration_lossy(TTL),
            ),
            name_servers,
            hosts: HashSet::from([wire(&zone.name)?]),
            wildcards: HashSet::new(),
            acme: wire(&zone.acme_challenge_parent())?,
            challenges: HashMap::new(),
        };
        for host in hosts {
            match host.strip_prefix('*') {
                Some("") => records.wildcards.extend(wire(".")),
                Some(parent) => records.wildcards.extend(wire(&parent[1..])),
                None if zone.contains(host) => records.hosts.extend(wire(host)),
                None => {}
            }
        }
        for (host, value) in &zone.challenges {
            if let (Some(name), Ok(text)) = (
                wire(&zone.acme_challenge_target(host)),
                Txt::build_from_slice(value.as_bytes()),
            ) {
                records.challenges.entry(name).or_default().push(text);
            }
        }
        Some(records)
    }

    /// Checks whether a name is in the zone.
    pub(super) fn contains(&self, name: &[u8]) -> bool {
        ancestors(name).any(|ancestor| ancestor == self.apex.as_slice())
    }

    /// Checks whether a name in the zone has addresses.
    pub(super) fn is_host(&self, name: &[u8]) -> bool {
        let is_for_acme =
            || name.get(1) == Some(&b'_') || ancestors(name).any(|ancestor| ancestor == self.acme);
        self.hosts.contains(name)
            || (ancestors(name)
                .skip(1)
                .any(|parent| self.wildcards.contains(parent))
                && !is_for_acme())
    }

    /// Returns the challenge values of a name.
    pub(super) fn challenges(&self, name: &[u8]) -> &[Txt<Vec<u8>>] {
        self.challenges.get(name).map_or(&[], Vec::as_slice)
    }
}

/// Returns a name and all its parents, up to the root.
fn ancestors(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(name), |name| match *name.first()? {
        0 => None,
        length => name.get(1 + usize::from(length)..),
    })
}
