//! Votes on the health of addresses: who votes, and the verdict. Pure.

use std::net::IpAddr;

use membership::{
    node::{NodeId, NodeInfo, Role},
    steering::FAILING_MAX,
    view::ClusterView,
};

/// Maximum number of voting edges besides the name servers. If all edges voted, probes would grow with the square of
/// the cluster's size.
const OTHER_VOTERS_MAX: usize = 3;

/// Checks whether the edge `me`, which is no name server, should vote. Voters are chosen by hash, because edges with
/// similar names often share a network.
pub fn should_vote(me: &NodeId, view: &ClusterView) -> bool {
    let rank = |id: &NodeId| *blake3::hash(id.as_str().as_bytes()).as_bytes();
    let voters = view.nodes().filter(|node| node.steering.is_voter());
    let (steering, others): (Vec<_>, Vec<_>) =
        voters.partition(|node| node.role == Role::Control || node.steering.is_name_server());
    let mine = rank(me);
    let mut ahead = others.iter().filter(|node| rank(&node.id) < mine);
    !steering.is_empty() && ahead.nth(OTHER_VOTERS_MAX - 1).is_none()
}

/// Checks whether most voters fail to reach an address of `edge`. `own` is the vote of a node that is not among them.
pub fn most_fail(edge: &NodeId, address: IpAddr, own: Option<bool>, voters: &[&NodeInfo]) -> bool {
    let vote = |voter: &&NodeInfo| {
        let info = &voter.steering;
        if info.failing.contains(&address) {
            return Some(false);
        }
        let has_family = info
            .addresses
            .iter()
            .any(|own| own.is_ipv6() == address.is_ipv6());
        // A full list may omit the address.
        (voter.id != *edge && has_family && info.failing.len() < FAILING_MAX).then_some(true)
    };
    let votes = voters.iter().filter_map(vote).chain(own);
    votes
        .map(|is_reached| if is_reached { -1 } else { 1 })
        .sum::<i32>()
        > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_edges_votes_while_there_is_a_name_server() {
        let node = |number| NodeInfo::new(format!("edge-{number}").parse().unwrap(), Role::Edge);
        let mut nodes: Vec<_> = (0..20).map(node).collect();
        let settle = |nodes: &mut [NodeInfo]| {
            for _ in 0..2 {
                let view = ClusterView::new(nodes.to_vec());
                for node in &mut nodes[1..] {
                    node.steering.probes = should_vote(&node.id, &view);
                }
            }
            nodes.iter().filter(|node| node.steering.probes).count()
        };
        nodes[0].steering.name_server = vec![([192, 0, 2, 1], 53).into()];
        assert_eq!(settle(&mut nodes), OTHER_VOTERS_MAX);
        nodes.retain(|node| !node.steering.probes);
        assert_eq!(settle(&mut nodes), OTHER_VOTERS_MAX, "voters are replaced");
        nodes[0].steering.name_server.clear();
        assert_eq!(settle(&mut nodes), 0);
    }
}
