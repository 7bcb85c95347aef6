//! Finds the edges that get no visitors, and says why. Pure.

use membership::node::NodeInfo;
use steering::health::{
    Edge,
    selection::{Candidate, Obstacle, withheld},
};

use super::delegation::{DnsProblem, problem};

/// Returns the problems of the live edges.
pub(crate) fn problems(nodes: &[&NodeInfo]) -> Vec<DnsProblem> {
    let edges: Vec<_> = nodes.iter().map(|node| Edge::of(node)).collect();
    let withheld = withheld(&edges);
    let mut problems: Vec<_> = withheld.iter().map(obstacle_problem).collect();
    for (_, edge) in nodes
        .iter()
        .zip(&edges)
        .filter(|(node, _)| node.is_serving_edge())
    {
        let id = &edge.id;
        for address in &edge.addresses {
            let failing = nodes
                .iter()
                .filter(|voter| voter.steering.failing.contains(address));
            if let Some(voter) = failing.max_by_key(|voter| voter.steering.is_name_server())
                && withheld.iter().all(|(one, _)| one.address != *address)
            {
                let role = if voter.steering.is_name_server() {
                    "name server"
                } else {
                    "edge"
                };
                let summary = format!(
                    "{id} is not reachable at {address} from the {role} {}",
                    voter.id
                );
                let hint = "Open its HTTP and HTTPS ports, correct its `advertise.addresses`, or check the route between the two. An address that most voting edges cannot reach gets no visitors.";
                problems.push(problem(format!("address-{address}"), summary, hint));
            }
        }
        if edge.is_spent {
            let hint = "It gets no visitors until `traffic.reset_day`, unless it is the last edge. Raise `traffic.allowance` if the provider allows more.";
            let summary = format!("{id} has used up its traffic allowance");
            problems.push(problem(format!("spent-{id}"), summary, hint));
        }
    }
    problems
}

fn obstacle_problem(
    (Candidate { edge, address }, obstacle): &(Candidate<'_>, Obstacle),
) -> DnsProblem {
    let ports = "DNS gives visitors no port. Set `listen.http = \":80\"` and `listen.https = \":443\"`, which needs root or CAP_NET_BIND_SERVICE, and restart it. `advertise.http` and `advertise.https` must have these ports too, also if a router forwards them to others.";
    let (reason, hint) = match obstacle {
        Obstacle::PrivateAddress => (
            "that address is private, and other edges have public ones",
            "Set its `advertise.addresses` to the public address at which ports 80 and 443 reach it, and restart it.",
        ),
        Obstacle::HttpsPort => ("it does not serve HTTPS on port 443", ports),
        Obstacle::HttpPort => ("it does not serve HTTP on port 80", ports),
        Obstacle::Certificate => (
            "it has no valid certificate for any site",
            "Check its `listen.https` and its connection to the control plane, or give it the `[[certificate]]` files of the other edges.",
        ),
    };
    let summary = format!(
        "{} gets no visitors at {address}, because {reason}",
        edge.id
    );
    problem(format!("withheld-{}-{address}", edge.id), summary, hint)
}
