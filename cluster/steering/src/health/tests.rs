use cluster::membership::node::Phase;

use super::*;

/// The name server `a`, and edges `b`, `c` and `d` at 192.0.2.2 and up.
struct Scene {
    health: Health,
    nodes: Vec<NodeInfo>,
    unreachable: BTreeSet<&'static str>,
    untrusted: BTreeSet<NodeId>,
    now: Instant,
}

impl Scene {
    fn new() -> Self {
        let node = |(index, id): (u8, &str)| {
            let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
            node.phase = Phase::Ready;
            node.steering.addresses = vec![[192, 0, 2, index].into()];
            node
        };
        let now = Instant::now();
        let mut scene = Self {
            health: Health::new("a".parse().unwrap(), Vec::new(), now),
            nodes: (1..).zip(["a", "b", "c", "d"]).map(node).collect(),
            unreachable: BTreeSet::new(),
            untrusted: BTreeSet::new(),
            now,
        };
        assert_eq!(scene.after(10), "abcd");
        scene
    }

    /// Lets time pass, and returns the edges that get visitors.
    fn after(&mut self, seconds: u32) -> String {
        for _ in 0..5 * seconds {
            self.now += monitor::UPDATE_INTERVAL;
            self.health.update(
                &ClusterView::new(self.nodes.clone()),
                &self.untrusted,
                self.now,
            );
            for probe in self.health.due_probes(usize::MAX, self.now) {
                self.health.record(
                    &probe,
                    Some(!self.unreachable.contains(probe.edge.as_str())),
                );
            }
        }
        let edges = self.health.edges();
        usable(&edges, false)
            .iter()
            .map(|(edge, _)| edge.id.as_str())
            .collect()
    }
}

#[test]
fn each_repeated_failure_doubles_the_recovery_time() {
    let mut scene = Scene::new();
    for hold in [10, 20, 40, 80, 160, 300, 300] {
        scene.unreachable.insert("c");
        assert_eq!(scene.after(4), "abd");
        scene.unreachable.clear();
        assert_eq!(scene.after(hold), "abd");
        assert_eq!(scene.after(3), "abcd");
    }
}

#[test]
fn an_address_is_down_only_if_most_name_servers_fail() {
    let mut scene = Scene::new();
    scene.nodes[1].steering.name_server = vec![([192, 0, 2, 2], 53).into()];
    scene.unreachable.insert("c");
    assert_eq!(scene.after(10), "abcd");
    scene.nodes[1].steering.failing = scene.health.failing();
    assert_eq!(scene.after(1), "abd");
    // A name server's probes of itself bypass its firewall, so the others decide.
    scene.nodes[1].steering.failing = vec![[192, 0, 2, 1].into(), [192, 0, 2, 3].into()];
    assert_eq!(scene.after(1), "bd");
}

#[test]
fn an_edge_outside_gossip_is_used_only_by_a_name_server_that_is_cut_off() {
    let mut scene = Scene::new();
    scene.nodes.pop();
    assert_eq!(scene.after(2), "abc");

    let mut scene = Scene::new();
    scene.nodes.truncate(1);
    assert_eq!(scene.after(60), "abcd");
    scene.unreachable.insert("b");
    assert_eq!(scene.after(3), "acd");
    assert_eq!(scene.after(3600), "a");
}

#[test]
fn at_least_one_edge_is_used_but_never_a_revoked_one() {
    let mut scene = Scene::new();
    scene.untrusted.insert("d".parse().unwrap());
    scene.nodes[0].drain(true);
    scene.nodes[1].steering.is_spent = true;
    assert_eq!(scene.after(1), "c");
    for (failing, used) in [("c", "b"), ("b", "a"), ("a", "abc")] {
        scene.unreachable.insert(failing);
        assert_eq!(scene.after(4), used);
    }
}

#[test]
fn a_restarted_name_server_keeps_using_the_edges_that_it_knew() {
    let mut scene = Scene::new();
    scene.health = Health::new("a".parse().unwrap(), scene.health.edges(), scene.now);
    scene.nodes.truncate(3);
    assert_eq!(scene.after(2), "abcd");
}

#[test]
fn other_edges_outvote_a_name_server_and_can_remove_the_last_one() {
    let mut scene = Scene::new();
    scene.nodes[2].steering.probes = true;
    scene.unreachable.insert("b");
    assert_eq!(scene.after(10), "abcd");
    scene.nodes[2].steering.failing = vec![[192, 0, 2, 1].into()];
    assert_eq!(scene.after(1), "bcd");
}
