//! Chooses the addresses and ports at which hosts are visited. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::IpAddr,
    sync::Arc,
};

use axum::http::Uri;
use membership::node::{NodeInfo, Role};
use settings::host::{strip_brackets, without_port};
use site::{Site, https::PlainHttp, private_origins::PrivateOrigins};
use steering::health::{Edge, addresses_of, selection::offered};

use crate::doctor::names::is_example;

/// Maximum number of distinct addresses and schemes in a round.
const ENDPOINTS_MAX: usize = 1_024;
/// Maximum number of further visits to them, for other hosts.
const REPEATS_MAX: usize = 1_024;
/// Maximum number of ports that are tried at a private address, besides the standard one.
const PRIVATE_PORTS_MAX: usize = 2;
/// The label that replaces the `*` of a wildcard host.
const SAMPLE_LABEL: &str = "cdn-check";

/// One request for a host at one address.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub site: Arc<Site>,
    pub host: String,
    pub address: IpAddr,
    pub is_https: bool,
    /// The ports of which one must work; none if the server is the site's origin, which gets no request.
    pub ports: Vec<u16>,
    /// The live node that has this address.
    pub node: Option<Arc<NodeInfo>>,
}

impl Visit {
    pub(super) fn endpoint(&self) -> (IpAddr, bool) {
        (self.address, self.is_https)
    }

    /// Checks whether the host stands for a wildcard.
    pub(super) fn is_sample(&self) -> bool {
        !self.site.hosts.contains(&self.host)
    }

    /// Checks whether this visit tests large packets. One of a host's two visits to an address is enough.
    pub(super) fn is_padded(&self) -> bool {
        self.is_https || self.is_sample() || !has_https(&self.site)
    }

    /// Checks whether a machine with this source address may be unable to connect although visitors can: it lacks the
    /// address family, or it is behind the same NAT router as the node.
    pub(super) fn may_lack_route(&self, source: Option<IpAddr>) -> bool {
        let peer = self.node.as_ref().map(|node| without_port(&node.peer));
        let peer = peer.and_then(|host| host.parse().ok());
        let is_neighbour = peer.is_some_and(|peer| !is_public_address(peer));
        let is_limited = self.address.is_ipv6() || is_neighbour;
        is_public_address(self.address)
            && source.is_none_or(|source| is_limited && !is_public_address(source))
    }
}

/// The sites, nodes and DNS records from which visits are planned.
#[derive(Debug, Default)]
pub(crate) struct Targets {
    pub sites: Vec<Arc<Site>>,
    /// The addresses of host names.
    pub addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The live nodes, edges first, each with all its addresses.
    pub nodes: Vec<(Arc<NodeInfo>, BTreeSet<IpAddr>)>,
    /// Whether name servers steer visitors.
    pub has_zone: bool,
    /// The port on which control planes redirect plain HTTP.
    pub steer_port: u16,
}

impl Targets {
    /// Plans a round: the `chosen` hosts at all their addresses, and one host at each other address.
    pub(crate) fn plan(&self, chosen: &[String]) -> Vec<Visit> {
        let mut hosts = BTreeMap::new();
        for site in &self.sites {
            let names = site.hosts.iter().filter_map(|host| visited_name(host));
            hosts.extend(names.map(|name| (name, site)));
        }
        let chosen = chosen.iter().filter_map(|host| hosts.remove_entry(host));
        let chosen: Vec<_> = chosen.map(|host| (host, true)).collect();
        let others = hosts.into_iter().map(|host| (host, false));
        let mut visits = Vec::new();
        let mut endpoints = HashSet::new();
        for ((host, site), is_chosen) in chosen.into_iter().chain(others) {
            for visit in self.visits(site, &host, is_chosen) {
                let is_first =
                    endpoints.len() < ENDPOINTS_MAX && endpoints.insert(visit.endpoint());
                if is_first || is_chosen && visits.len() - endpoints.len() < REPEATS_MAX {
                    visits.push(visit);
                }
            }
        }
        visits
    }

    /// Returns the visits to the addresses of a host, and `with_steered`, to the edges that other visitors are sent to.
    fn visits(&self, site: &Arc<Site>, host: &str, with_steered: bool) -> Vec<Visit> {
        let mut resolved = self.addresses.get(host).cloned().unwrap_or_default();
        // The names in sample configurations lead to servers that no operator owns.
        resolved
            .retain(|at| !is_example(host) || !is_on_internet(*at) || self.node_at(*at).is_some());
        let nodes = || resolved.iter().filter_map(|address| self.node_at(*address));
        let is_redirected = nodes().any(|node| node.role == Role::Control);
        let is_steered = is_redirected || self.has_zone && nodes().next().is_some();
        let has_https = has_https(site);
        let has_http = site.http != Some(PlainHttp::Refuse);
        let schemes = [has_http.then_some(false), has_https.then_some(true)];
        let mut addresses = resolved.clone();
        if is_steered && with_steered {
            addresses.extend(self.offered(has_https));
        }
        let mut visits = Vec::new();
        for address in addresses {
            let node = self.node_at(address);
            let is_origin = node.is_none() && self.is_origin(site, address);
            let is_standard =
                is_public_address(address) && (!is_redirected || resolved.contains(&address));
            visits.extend(schemes.into_iter().flatten().map(|is_https| Visit {
                site: site.clone(),
                host: host.to_owned(),
                address,
                is_https,
                ports: match is_standard {
                    _ if is_origin => Vec::new(),
                    true => vec![standard_port(is_https)],
                    false => self.private_ports(node, is_https),
                },
                node: node.cloned(),
            }));
        }
        visits
    }

    /// Returns the addresses of the edges to which the visitors of a site are steered.
    fn offered(&self, has_https: bool) -> Vec<IpAddr> {
        let nodes = self.nodes.iter().map(|(node, _)| &**node);
        let edges = nodes.filter(|node| node.is_serving_edge() && !node.steering.is_spent);
        if self.has_zone {
            return Vec::from_iter(offered(&Vec::from_iter(edges.map(Edge::of))));
        }
        let edges = edges.filter(|edge| !has_https || edge.https_url().is_some());
        edges.flat_map(addresses_of).collect()
    }

    fn node_at(&self, address: IpAddr) -> Option<&Arc<NodeInfo>> {
        let found = self.nodes.iter().find(|(_, own)| own.contains(&address));
        found.map(|(node, _)| node)
    }

    /// Checks whether an origin of the site listens on a standard port of this address.
    fn is_origin(&self, site: &Site, address: IpAddr) -> bool {
        let mut origins = site
            .all_origins()
            .filter_map(|origin| origin.direct_address());
        origins.any(|(host, port)| {
            let resolved = self.addresses.get(&host);
            let resolves = resolved.is_some_and(|all| all.contains(&address));
            matches!(port, 80 | 443) && (resolves || strip_brackets(&host).parse() == Ok(address))
        })
    }

    /// Returns the ports that visitors may use in a private network, or after a redirect: that of the node, or those
    /// of the edges for a load balancer, and the standard one.
    fn private_ports(&self, node: Option<&Arc<NodeInfo>>, is_https: bool) -> Vec<u16> {
        let standard = standard_port(is_https);
        let port_of = |node: &Arc<NodeInfo>| {
            let url = match node.role {
                _ if is_https => &node.https,
                Role::Edge => &node.http,
                Role::Control => return Some(self.steer_port),
            };
            let url: Uri = url.replace("{host}", "host").parse().ok()?;
            Some(url.port_u16().unwrap_or(standard))
        };
        let edges = self.nodes.iter().map(|(node, _)| node);
        let edges = edges.filter(|node| node.role == Role::Edge);
        let mut ports: Vec<_> = match node {
            Some(node) => return vec![port_of(node).unwrap_or(standard)],
            None => edges.filter_map(port_of).take(PRIVATE_PORTS_MAX).collect(),
        };
        ports.push(standard);
        ports.dedup();
        ports
    }
}

/// Returns the name under which a site's host is visited; `None` for an address, for `localhost`, and for `*`.
pub(crate) fn visited_name(host: &str) -> Option<String> {
    let (_, top) = host.rsplit_once('.')?;
    let is_name = top != "localhost" && strip_brackets(host).parse::<IpAddr>().is_err();
    is_name.then(|| host.replace('*', SAMPLE_LABEL))
}

/// Checks whether an address is outside the private ranges. Addresses for documentation count as public.
pub(crate) fn is_public_address(address: IpAddr) -> bool {
    PrivateOrigins::All(false).allow_address(address).is_ok()
}

fn is_on_internet(address: IpAddr) -> bool {
    let is_for_documentation = match address {
        IpAddr::V4(address) => address.is_documentation(),
        IpAddr::V6(address) => address.segments().starts_with(&[0x2001, 0xdb8]),
    };
    is_public_address(address) && !is_for_documentation
}

fn has_https(site: &Site) -> bool {
    site.tls.is_some() || site.http.is_some_and(|http| http != PlainHttp::Allow)
}

fn standard_port(is_https: bool) -> u16 {
    if is_https { 443 } else { 80 }
}

#[cfg(test)]
mod tests {
    use membership::node::Phase;

    use super::*;

    impl Visit {
        /// Returns a visit to an address that no node has.
        pub(crate) fn to(host: &str, address: &str, port: u16) -> Self {
            Self {
                site: Arc::new(Site::new("shop", &[host], &["http://o"])),
                host: host.to_owned(),
                address: address.parse().unwrap(),
                is_https: port == 443,
                ports: vec![port],
                node: None,
            }
        }
    }

    fn node(role: Role, address: &str, port: u16) -> (Arc<NodeInfo>, BTreeSet<IpAddr>) {
        let node = NodeInfo {
            phase: Phase::Ready,
            http: format!("http://{address}:{port}"),
            https: format!("https://{address}:{}", port + 363),
            peer: format!("{address}:7947"),
            ..NodeInfo::new(address.parse().unwrap(), role)
        };
        (Arc::new(node), [address.parse().unwrap()].into())
    }

    /// Returns edges at `.1` and `.2` of a network, and a control plane at `.7`.
    fn cluster(network: &str, port: u16) -> Targets {
        let nodes = [(Role::Edge, 1), (Role::Edge, 2), (Role::Control, 7)];
        Targets {
            nodes: nodes
                .map(|(role, last)| node(role, &format!("{network}.{last}"), port))
                .into(),
            steer_port: 8088,
            ..Targets::default()
        }
    }

    fn add(targets: &mut Targets, host: &str, has_tls: bool, address: &str) -> Vec<String> {
        let mut site = Site::new("shop", &[host], &["http://192.0.2.80"]);
        site.tls = has_tls.then(|| "internal".to_owned());
        targets.sites.push(Arc::new(site));
        let name = host.replace('*', SAMPLE_LABEL);
        targets
            .addresses
            .insert(name.clone(), [address.parse().unwrap()].into());
        vec![name]
    }

    #[test]
    fn hosts_are_visited_where_their_visitors_connect() {
        let public = ("192.0.2", 80);
        let odd = ("192.0.2", 8080);
        let private = ("10.0.0", 8080);
        #[rustfmt::skip]
        let cases = [
            (public, false, "a.test", false, "192.0.2.1", "192.0.2.1[80]"),
            (public, false, "*.a.test", true, "2001:db8::1", "2001:db8::1[80] 2001:db8::1[443]"),
            (public, true, "a.test", false, "192.0.2.1", "192.0.2.1[80] 192.0.2.2[80]"),
            (public, true, "a.test", false, "192.0.2.9", "192.0.2.9[80]"),
            (public, false, "a.test", false, "192.0.2.80", "192.0.2.80[]"),
            (public, false, "a.example.com", false, "192.0.2.9", "192.0.2.9[80]"),
            (public, false, "a.example.com", false, "93.184.215.14", ""),
            (odd, false, "a.test", false, "192.0.2.1", "192.0.2.1[80]"),
            (odd, false, "a.test", false, "192.0.2.7", "192.0.2.1[8080] 192.0.2.2[8080] 192.0.2.7[80]"),
            (private, false, "a.test", true, "10.0.0.1", "10.0.0.1[8080] 10.0.0.1[8443]"),
            (private, false, "a.test", false, "10.0.0.9", "10.0.0.9[8080, 80]"),
            (private, false, "a.test", false, "10.0.0.7", "10.0.0.1[8080] 10.0.0.2[8080] 10.0.0.7[8088]"),
            (private, false, "demo.localhost", false, "127.0.0.1", ""),
            (private, false, "127.0.0.1", false, "127.0.0.1", ""),
        ];
        for ((network, port), has_zone, host, has_tls, address, expected) in cases {
            let mut targets = Targets {
                has_zone,
                ..cluster(network, port)
            };
            let chosen = add(&mut targets, host, has_tls, address);
            let visits = targets.plan(&chosen).into_iter();
            let visits: Vec<_> = visits
                .map(|one| format!("{}{:?}", one.address, one.ports))
                .collect();
            assert_eq!(visits.join(" "), expected, "{host} at {address}");
        }
    }

    #[test]
    fn a_round_of_ten_thousand_sites_is_bounded_and_covers_every_address() {
        let mut targets = cluster("192.0.2", 80);
        let mut all = Vec::new();
        for n in 0..10_000 {
            all.extend(add(&mut targets, &format!("{n}.test"), true, "192.0.2.1"));
        }
        add(&mut targets, "old.test", false, "2001:db8::80");
        for (chosen, count) in [(10, 21), (10_000, REPEATS_MAX + 3)] {
            let visits = targets.plan(&all[..chosen]);
            assert_eq!(
                (visits.len(), &*visits[count - 1].host),
                (count, "old.test")
            );
        }
    }

    #[test]
    fn a_missing_address_family_or_a_shared_nat_router_may_explain_a_failed_connection() {
        for (address, peer, source, expected) in [
            ("2001:db8::1", "192.0.2.1", "", true),
            ("2001:db8::1", "192.0.2.1", "fe80::7", true),
            ("2001:db8::1", "192.0.2.1", "2001:db8::7", false),
            ("192.0.2.1", "10.0.0.1", "10.0.0.7", true),
            ("192.0.2.1", "192.0.2.1", "10.0.0.7", false),
            ("192.0.2.1", "10.0.0.1", "192.0.2.7", false),
            ("10.0.0.1", "10.0.0.1", "", false),
        ] {
            let node = Some(node(Role::Edge, peer, 80).0);
            let visit = Visit {
                node,
                ..Visit::to("a.test", address, 80)
            };
            assert_eq!(
                visit.may_lack_route(source.parse().ok()),
                expected,
                "{address} from {source}"
            );
        }
    }

    #[test]
    fn one_visit_to_each_address_tests_large_packets() {
        for (host, has_tls, expected) in [
            ("a.test", false, &[true][..]),
            ("a.test", true, &[false, true]),
            // Without a wildcard certificate, the HTTPS visit is skipped.
            ("*.a.test", true, &[true, true]),
        ] {
            let mut targets = cluster("192.0.2", 80);
            let chosen = add(&mut targets, host, has_tls, "192.0.2.1");
            let padded: Vec<_> = targets.plan(&chosen).iter().map(Visit::is_padded).collect();
            assert_eq!(padded, expected, "{host}");
        }
    }
}
