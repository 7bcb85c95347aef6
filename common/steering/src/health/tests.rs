use membership::node::Phase;

use super::*;

/// The name server `a`, and edges `b`, `c` and `d` at 192.0.2.2 and up.
struct Scene {
    health: Health,
    nodes: Vec<NodeInfo>,
    unreachable: BTreeSet<&'static str>,
    /// Selects further probes of `c` that fail.
    fails: fn(&Probe) -> bool,
    /// The probes of `c` so far.
    probes: Vec<Probe>,
    untrusted: BTreeSet<NodeId>,
    now: Instant,
}

impl Scene {
    fn new() -> Self {
        let node = |(index, id): (u8, &str)| {
            let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
            node.phase = Phase::Ready;
            node.http = format!("http://192.0.2.{index}");
            node.https = format!("https://192.0.2.{index}");
            node.site_keys = PADDING_SINCE;
            node.steering.addresses = vec![[192, 0, 2, index].into()];
            node
        };
        let now = Instant::now();
        let mut scene = Self {
            health: Health::new("a".parse().unwrap(), Vec::new(), now),
            nodes: (1..).zip(["a", "b", "c", "d"]).map(node).collect(),
            unreachable: BTreeSet::new(),
            fails: |_| false,
            probes: Vec::new(),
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
                let edge = probe.edge.as_str();
                let fails = self.unreachable.contains(edge) || edge == "c" && (self.fails)(&probe);
                self.health.record(&probe, Some(!fails));
                if edge == "c" {
                    self.probes.push(probe);
                }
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
fn probes_of_a_working_edge_use_few_connections_and_little_padding() {
    let mut scene = Scene::new();
    scene.probes.clear();
    assert_eq!(scene.after(180), "abcd");
    let probes = scene.probes.iter();
    let connections: usize = probes.clone().map(|probe| probe.ports.len()).sum();
    let padded = probes.filter(|probe| probe.depth == Depth::Delivery);
    assert_eq!((connections, padded.count()), (100, 10));
}

#[test]
fn a_partial_failure_is_detected_whenever_it_begins() {
    type Fails = fn(&Probe) -> bool;
    let cases: [(Fails, u32); 3] = [
        (|probe| probe.ports.contains(&80), 6),
        (|probe| probe.ports.contains(&443), 6),
        (|probe| probe.depth == Depth::Delivery, 20),
    ];
    for (fails, seconds) in cases {
        for start in 0..40 {
            let mut scene = Scene::new();
            scene.after(start);
            scene.fails = fails;
            assert_eq!(scene.after(seconds), "abd", "from second {start}");
            assert_eq!(scene.after(60), "abd", "from second {start}");
        }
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
