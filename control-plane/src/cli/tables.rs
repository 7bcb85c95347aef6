//! Human-readable tables that fit 80 columns, however long the node names are.

use wire::{EdgesResponse, LinkKind, NodeStatus, NodesResponse, PeersResponse, Place};

use crate::doctor::clock_offsets;

pub(super) fn nodes_table(response: &NodesResponse) -> String {
    let rows = response.nodes.iter().map(|node| {
        [
            node.id.to_string(),
            node.role.to_string(),
            match (node.alive, node.clock_ahead_s) {
                _ if response.revoked.iter().any(|one| one.node == node.id) => "revoked",
                _ if response.quarantined.iter().any(|one| one.node == node.id) => "suspect",
                _ if response.without_gossip.contains(&node.id) => "no-udp",
                (false, _) => "gone",
                (true, 0) if node.drained => "drained",
                (true, 0) => node.phase.label(),
                (true, _) => "clock",
            }
            .to_owned(),
            node.region.clone(),
            node.location
                .as_ref()
                .map_or_else(String::new, format_location),
            node.load.in_flight.to_string(),
            per_second(node.load.bytes_per_s),
            node.sites_version.to_string(),
        ]
    });
    let mut text = table(
        [
            "NODE", "ROLE", "STATE", "REGION", "LOCATION", "REQS", "RATE", "SITES",
        ],
        rows,
        [14, 7, 8, 7, 14, 5, 5, 13],
    );
    text += &notes_on_nodes(response);
    text
}

/// Formats the notes below the node table, about anything that needs attention.
fn notes_on_nodes(response: &NodesResponse) -> String {
    let mut text = String::new();
    for (id, ahead_s) in clock_offsets(response.nodes.iter(), &response.clocks_off) {
        let direction = if ahead_s > 0 { "ahead" } else { "behind" };
        let by = ahead_s.unsigned_abs();
        text +=
            &format!("clock: {id}'s is {by} s {direction}; nodes off by over 30 s are refused\n");
    }
    let is_plain = |node: &&NodeStatus| node.alive && node.link == Some(LinkKind::Clear);
    let older = response.nodes.iter().filter(is_plain);
    let older: String = older.map(|node| format!("    {}\n", node.id)).collect();
    if !older.is_empty() {
        text +=
            &format!("clear: these nodes connect to others without TLS; upgrade them:\n{older}");
    }
    // Only control planes of the first preview release omit the link type.
    if !response.nodes.is_empty() && response.nodes.iter().all(|node| node.link.is_none()) {
        text += "clear: this control plane is an older version that does not use TLS\n    \
                 once it is upgraded, this list shows all other nodes without TLS\n";
    }
    for id in &response.without_gossip {
        text += &format!(
            "no-udp: not in gossip; unless it has just started, open its gossip port (UDP):\n    {id}\n"
        );
    }
    for same in &response.same_id {
        text += &format!(
            "id: {} is the id of several nodes; set node.id at:\n",
            same.node
        );
        text.extend(same.addresses.iter().map(|at| format!("    {at}\n")));
    }
    for one in &response.revoked {
        text += &format!("revoked: {}, by {}\n", one.node, plain(&one.by));
    }
    for one in &response.quarantined {
        text += &format!(
            "quarantine: {}, seen by {}\n    {}\n",
            one.node,
            joined(&one.by, ", "),
            plain(&one.reason)
        );
    }
    text
}

pub(super) fn peers_table(response: &PeersResponse) -> String {
    let rows = response.peers.iter().map(|peer| {
        [
            peer.id.to_string(),
            peer.region.clone(),
            peer.peer_addr.clone(),
            kilometres(peer.distance_km),
            peer.rtt_ms
                .map_or_else(String::new, |ms| format!("{ms:.1}")),
            peer.load.in_flight.to_string(),
            format!("{:.1}", peer.score),
        ]
    });
    table(
        [
            "PEER", "REGION", "ADDRESS", "KM", "RTT MS", "REQS", "SCORE MS",
        ],
        rows,
        [16, 10, 21, 6, 7, 5, 8],
    )
}

pub(super) fn edges_table(response: &EdgesResponse) -> String {
    let rows = response.edges.iter().map(|edge| {
        [
            edge.id.to_string(),
            edge.region.clone(),
            edge.http.clone(),
            kilometres(edge.distance_km),
            edge.load.in_flight.to_string(),
            format!("{:.1}", edge.score),
        ]
    });
    let at = response.location.as_ref().map_or_else(
        || "an unknown location".to_owned(),
        |p| format!("{} ({})", format_location(p), p.source),
    );
    let table = table(
        ["EDGE", "REGION", "CLIENTS", "KM", "REQS", "SCORE MS"],
        rows,
        [16, 12, 28, 6, 5, 8],
    );
    format!("{} is in {at}\n{table}", response.client)
}

fn format_location(place: &Place) -> String {
    match (&place.city, &place.country) {
        (Some(city), Some(country)) => format!("{city}, {country}"),
        (_, Some(country)) => country.clone(),
        _ => format!("{:.2}, {:.2}", place.latitude, place.longitude),
    }
}

/// Formats the interval between two times in its largest unit.
pub(super) fn ago(from_ms: u64, to_ms: u64) -> String {
    let s = to_ms.saturating_sub(from_ms) / 1_000;
    match s {
        0..60 => format!("{s}s"),
        60..3_600 => format!("{}m", s / 60),
        3_600..86_400 => format!("{}h", s / 3_600),
        _ => format!("{}d", s / 86_400),
    }
}

fn kilometres(km: Option<f64>) -> String {
    km.map_or_else(String::new, |km| format!("{km:.0}"))
}

pub(super) fn per_second(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes}B"),
        1_000..1_000_000 => format!("{}kB", bytes / 1_000),
        1_000_000..1_000_000_000 => format!("{}MB", bytes / 1_000_000),
        _ => format!("{}GB", bytes / 1_000_000_000),
    }
}

/// Formats the warnings of a response, one on each line.
pub(super) fn warning_lines(warnings: &[String]) -> String {
    let lines = warnings
        .iter()
        .map(|warning| format!("warning: {warning}\n"));
    lines.collect()
}

/// Formats the items with a separator between them.
pub(super) fn joined<T: ToString>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

/// Replaces control characters with spaces, for text that comes from other programs.
pub(super) fn plain(text: &str) -> String {
    let plain = text.chars().map(|c| if is_control(c) { ' ' } else { c });
    plain.collect()
}

/// Checks whether a character can change how a terminal displays other text, such as a bidirectional override.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a table. Each column is as wide as its content, up to its entry in `widths`; longer cells are truncated.
/// Columns are separated by one space.
pub(super) fn table<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    widths: [usize; N],
) -> String {
    let mut lines = vec![head.map(str::to_owned)];
    lines.extend(rows);
    let mut fitting = [0; N];
    for line in &lines {
        for ((fit, cell), width) in fitting.iter_mut().zip(line).zip(widths) {
            *fit = cell.chars().count().min(width).max(*fit);
        }
    }
    let mut text = String::new();
    for line in lines {
        let mut row = String::new();
        for (cell, fit) in line.iter().zip(fitting) {
            let cell: String = if cell.chars().count() > fit {
                cell.chars().take(fit - 1).chain(['…']).collect()
            } else {
                // A cell's text may come from other nodes, so control characters are replaced below.
                cell.clone()
            };
            let cell: String = cell
                .chars()
                .map(|c| if is_control(c) { '?' } else { c })
                .collect();
            row.push_str(&format!("{cell:fit$} "));
        }
        text.push_str(row.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use membership::{
        node::{Load, NodeInfo, Phase, Role},
        view::ClusterView,
    };
    use wire::{QuarantinedNode, RankedPeer, RevokedNode, SameId};

    use super::*;
    use crate::{
        cli::tests::assert_fits,
        nodes::topology::{Topology, geolocation::Geolocator},
    };

    #[test]
    fn control_characters_are_replaced() {
        let cell = "/\u{1b}[2J\u{202e}é\n".to_owned();
        let text = table(["URL"], [[cell.clone()]].into_iter(), [20]);
        assert_eq!(text, "URL\n/?[2J?é?\n");
        assert_eq!(plain(&cell), "/ [2J é ");
    }

    #[test]
    fn tables_fit_80_columns_whatever_nodes_are_called() {
        let long = "x".repeat(64);
        let mut node = NodeInfo::new(long.parse().unwrap(), Role::Control);
        node.region = "eu\x1b[31m-central-1-and-more".into();
        node.phase = Phase::Draining;
        node.location = geo::GeoPoint::new(-50.111_111, -108.682_222);
        node.sites_version = 1_780_000_000_000;
        node.load = Load {
            in_flight: 12_345,
            bytes_per_s: 999_000_000,
        };
        let view = ClusterView::new([node.clone()]);
        let topology = Topology::new(&view, vec![], &Geolocator::new(vec![], None), |_| None);
        let nodes = nodes_table(&NodesResponse {
            nodes: topology.statuses(),
            clocks_off: Vec::new(),
            without_gossip: Vec::new(),
            same_id: vec![SameId {
                node: "edge-1".parse().unwrap(),
                addresses: vec!["[2001:db8::1]:7946".into(), "10.0.0.1:7946".into()],
            }],
            revoked: vec![RevokedNode {
                node: "edge-3".parse().unwrap(),
                at: 0,
                by: "ops".into(),
            }],
            quarantined: vec![QuarantinedNode {
                node: "edge-4".parse().unwrap(),
                at: 0,
                reason: "it sends other bytes than the origin".into(),
                by: vec!["edge-5".parse().unwrap()],
            }],
        });
        assert_fits(&nodes);
        assert!(
            nodes.contains("xxxxxxxxxxxxx… control draining eu?[31… "),
            "{nodes}"
        );
        assert!(nodes.contains(" 1780000000000\n"), "{nodes}");
        assert!(nodes.contains("clear: these nodes connect"), "{nodes}");
        for expected in [
            "edge-1 is the id of several nodes",
            "revoked: edge-3, by ops",
            "quarantine: edge-4, seen by edge-5\n    it sends other bytes",
        ] {
            assert!(nodes.contains(expected), "{nodes}");
        }
        let statuses = topology.statuses().into_iter();
        let released = nodes_table(&NodesResponse {
            nodes: statuses
                .map(|node| NodeStatus { link: None, ..node })
                .collect(),
            clocks_off: Vec::new(),
            without_gossip: Vec::new(),
            same_id: Vec::new(),
            revoked: Vec::new(),
            quarantined: Vec::new(),
        });
        assert_fits(&released);
        assert!(
            released.contains("clear: this control plane is"),
            "{released}"
        );
        let peer = RankedPeer {
            id: node.id.clone(),
            region: long.clone(),
            peer_addr: format!("{long}:7947"),
            distance_km: Some(20_015.0),
            rtt_ms: Some(12_345.6),
            load: node.load,
            score: 12_345.6,
            why: String::new(),
        };
        assert_fits(&peers_table(&PeersResponse {
            node: node.id.clone(),
            generated_at: 0,
            ttl_s: 30,
            peers: vec![peer.clone()],
        }));
        assert_fits(&edges_table(&EdgesResponse {
            client: "1.2.3.4".into(),
            location: None,
            edges: vec![wire::RankedEdge {
                id: node.id,
                region: long.clone(),
                http: long.clone(),
                https: String::new(),
                distance_km: Some(20_015.0),
                load: peer.load,
                score: 12_345.6,
            }],
        }));
        assert_fits(&crate::cli::sites::sites_table(&wire::SitesResponse {
            version: 1,
            sites: vec![site::Site::new(&long, &[&long, &long], &[&long])],
        }));
    }
}
