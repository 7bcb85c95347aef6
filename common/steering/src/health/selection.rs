//! The choice of the addresses that get visitors. Pure.
//!
//! Each requirement applies only if some edge meets it. So a cluster that is private or on other ports as a whole keeps
//! working, and so does one whose probes are all wrong.

use std::{collections::BTreeSet, net::IpAddr};

use settings::network::is_private;

use super::{Edge, EdgeState};

/// The ports that browsers use, because DNS gives them none.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// The reason why a running edge cannot serve the public at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The address is private.
    PrivateAddress,
    /// The edge has no HTTPS on port 443.
    HttpsPort,
    /// The edge has no HTTP on port 80.
    HttpPort,
    /// The edge serves HTTPS for no site.
    Certificate,
}

impl Obstacle {
    /// All obstacles, the worst first.
    const ALL: [Self; 4] = [
        Self::PrivateAddress,
        Self::HttpsPort,
        Self::HttpPort,
        Self::Certificate,
    ];

    fn applies(self, Candidate { edge, address }: &Candidate<'_>, needs_https: bool) -> bool {
        match self {
            Self::PrivateAddress => is_private(*address),
            Self::HttpsPort => needs_https && !edge.ports.contains(&HTTPS_PORT),
            // An edge behind a TLS terminator advertises only the terminator's port.
            Self::HttpPort => !matches!(edge.ports.first(), Some(&(HTTP_PORT | HTTPS_PORT))),
            Self::Certificate => needs_https && edge.serves_https == Some(false),
        }
    }
}

/// One address of an edge.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The edge.
    pub edge: &'a Edge,
    /// The address.
    pub address: IpAddr,
}

impl Candidate<'_> {
    fn state(&self) -> EdgeState {
        self.edge.state(|address| *address == self.address)
    }
}

/// Returns the edges that get the visitors of one address family, each with its addresses.
pub fn usable(edges: &[Edge], is_ipv6: bool) -> Vec<(&Edge, Vec<IpAddr>)> {
    let offered = Selection::new(edges, is_ipv6).offered;
    let by_edge = offered.chunk_by(|a, b| a.edge.id == b.edge.id);
    by_edge
        .map(|own| (own[0].edge, own.iter().map(|one| one.address).collect()))
        .collect()
}

/// Returns all addresses that get visitors.
pub fn offered(edges: &[Edge]) -> BTreeSet<IpAddr> {
    let families = [false, true].map(|is_ipv6| Selection::new(edges, is_ipv6).offered);
    families.iter().flatten().map(|one| one.address).collect()
}

/// Returns the addresses of running edges that get no visitors because of an obstacle.
pub fn withheld(edges: &[Edge]) -> Vec<(Candidate<'_>, Obstacle)> {
    [false, true]
        .map(|is_ipv6| Selection::new(edges, is_ipv6).withheld)
        .concat()
}

/// The result of the choice in one address family.
struct Selection<'a> {
    offered: Vec<Candidate<'a>>,
    withheld: Vec<(Candidate<'a>, Obstacle)>,
}

impl<'a> Selection<'a> {
    fn new(edges: &'a [Edge], is_ipv6: bool) -> Self {
        let needs_https = edges.iter().any(|edge| edge.serves_https == Some(true));
        let all = edges.iter().flat_map(|edge| {
            let addresses = edge.addresses.iter();
            addresses.map(move |&address| Candidate { edge, address })
        });
        // Browsers prefer IPv6, and nearly all have IPv4 too. So an IPv6 address must be as good as the best of both
        // families.
        let mut offered: Vec<_> = all.filter(|one| is_ipv6 || one.address.is_ipv4()).collect();
        remove_unless_all(&mut offered, |one| one.state() >= EdgeState::Starting);
        let mut withheld = Vec::new();
        for obstacle in Obstacle::ALL {
            let removed = remove_unless_all(&mut offered, |one| obstacle.applies(one, needs_https));
            withheld.extend(removed.into_iter().map(|one| (one, obstacle)));
        }
        let best = offered.iter().map(Candidate::state).min();
        offered.retain(|one| one.address.is_ipv6() == is_ipv6 && Some(one.state()) == best);
        withheld.retain(|(one, _)| one.address.is_ipv6() == is_ipv6);
        Self { offered, withheld }
    }
}

/// Removes and returns the items that are unwanted, unless that would leave none.
pub fn remove_unless_all<T>(items: &mut Vec<T>, is_unwanted: impl Fn(&T) -> bool) -> Vec<T> {
    if items.iter().all(&is_unwanted) {
        Vec::new()
    } else {
        items.extract_if(.., |item| is_unwanted(item)).collect()
    }
}

#[cfg(test)]
mod tests {
    use membership::node::{NodeInfo, Phase, Role};

    use super::*;

    /// Builds an edge from its addresses, its ports, and words for its state.
    fn edge((id, words): (char, &&str)) -> Edge {
        let words = || words.split(' ');
        let has = |word| words().any(|other| other == word);
        let mut node = NodeInfo::new(id.to_string().parse().unwrap(), Role::Edge);
        node.phase = Phase::Ready;
        node.drain(has("drained"));
        node.steering.addresses = words().filter_map(|word| word.parse().ok()).collect();
        node.steering.serves_https = (!has("old")).then_some(has("tls"));
        let mut edge = Edge::of(&node);
        edge.ports = words().filter_map(|word| word.parse().ok()).collect();
        edge.up.retain(|_| !has("down"));
        edge
    }

    #[test]
    fn an_edge_is_offered_unless_it_lacks_what_another_has() {
        use Obstacle::*;
        let good = "192.0.2.1 80 443 tls";
        // The edges a and b, those offered for IPv4 and for IPv6, and the obstacle.
        #[rustfmt::skip]
        let cases = [
            ([good, "192.0.2.2 80 443 tls"], "ab", "", None),
            ([good, "192.0.2.2 80 443 old"], "ab", "", None),
            ([good, "192.0.2.2 443 tls"], "ab", "", None),
            ([good, "10.0.0.2 80 443 tls"], "a", "", Some(PrivateAddress)),
            ([good, "100.64.0.2 80 443 tls"], "a", "", Some(PrivateAddress)),
            ([good, "192.0.2.2 fd00::2 80 443 tls"], "ab", "", Some(PrivateAddress)),
            ([good, "192.0.2.2 80"], "a", "", Some(HttpsPort)),
            ([good, "192.0.2.2 80 8443 tls"], "a", "", Some(HttpsPort)),
            ([good, "2001:db8::2 8080"], "a", "", Some(HttpsPort)),
            ([good, "192.0.2.2 8080 443 tls"], "a", "", Some(HttpPort)),
            ([good, "192.0.2.2 80 443"], "a", "", Some(Certificate)),
            (["192.0.2.1 80 443", "192.0.2.2 80"], "ab", "", None),
            (["192.0.2.1 80 drained", "192.0.2.2 8080"], "a", "", Some(HttpPort)),
            (["127.0.8.1 8081", "127.0.8.2 8082"], "ab", "", None),
            (["10.0.0.1 80", "10.0.0.2 2001:db8::2 80"], "ab", "b", None),
            (["10.0.0.1 80", "192.0.2.2 80 down"], "a", "", None),
            (["10.0.0.1 80 down", "192.0.2.2 80 down"], "b", "", Some(PrivateAddress)),
            (["192.0.2.1 80", "192.0.2.2 2001:db8::2 80"], "ab", "b", None),
            (["192.0.2.1 80", "192.0.2.2 2001:db8::2 80 down"], "a", "", None),
            (["192.0.2.1 80", "192.0.2.2 2001:db8::2 80 drained"], "a", "", None),
        ];
        for (words, v4, v6, obstacle) in cases {
            let edges: Vec<_> = ('a'..).zip(&words).map(edge).collect();
            let offered = [false, true].map(|is_ipv6| {
                let offered = usable(&edges, is_ipv6).into_iter();
                String::from_iter(offered.map(|(edge, _)| edge.id.as_str()))
            });
            assert_eq!(offered, [v4, v6], "{words:?}");
            let found = withheld(&edges).pop().map(|(_, obstacle)| obstacle);
            assert_eq!(found, obstacle, "{words:?}");
        }
    }
}
