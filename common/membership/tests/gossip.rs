//! Gossip among simulated hosts, with simulated time and deliberate network failures. chitchat draws its
//! own random numbers, so runs differ; the assertions hold for every run.

#![expect(clippy::unwrap_used, reason = "a test, its helpers included")]

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::Ordering},
    time::{Duration, UNIX_EPOCH},
};

use async_trait::async_trait;
use crypto::secret::ClusterSecret;
use membership::{
    Membership, MembershipConfig,
    node::{NodeInfo, Role},
};
use runtime::{
    clock::Clock,
    net::{BoxStream, Datagrams, Listener, Net},
};
use turmoil::net::UdpSocket;

const PORT: u16 = 7946;
const INTERVAL: Duration = Duration::from_millis(200);

/// Datagrams and names of the simulation; nothing here needs streams.
#[derive(Debug)]
struct SimulatedNet;

struct SimulatedDatagrams(UdpSocket, SocketAddr);

#[async_trait]
impl Datagrams for SimulatedDatagrams {
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(datagram, to).await.map(|_| ())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.recv_from(buffer).await
    }

    fn local_addr(&self) -> SocketAddr {
        self.1
    }
}

#[async_trait]
impl Net for SimulatedNet {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect(&self, _: &str) -> io::Result<BoxStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        let socket = UdpSocket::bind(at).await?;
        let local = socket.local_addr()?;
        Ok(Arc::new(SimulatedDatagrams(socket, local)))
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = name.split_once(':').expect("host:port");
        let port = port.parse().expect("a port");
        Ok(vec![(turmoil::lookup(host), port).into()])
    }
}

async fn join(id: &str, interval: Duration) -> Membership {
    // Hosts start at different times, but their clocks must agree.
    let boot = turmoil::sim_elapsed().expect("inside the simulation");
    let mut me = NodeInfo::new(id.parse().unwrap(), Role::Edge);
    me.peer = format!("{id}:7947");
    let config = MembershipConfig {
        cluster_name: "simulated".into(),
        me,
        generation: u64::try_from(boot.as_millis()).unwrap(),
        listen: ([0, 0, 0, 0], PORT).into(),
        advertise: format!("{id}:{PORT}"),
        seeds: vec![format!("a:{PORT}")],
        secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
        interval,
        margin: Duration::ZERO,
    };
    let clock = Clock::tokio(UNIX_EPOCH + Duration::from_secs(1_700_000_000) + boot);
    Membership::join(config, Arc::new(SimulatedNet), clock)
        .await
        .unwrap()
}

/// The node IDs in a host's view, shared with the test outside the simulation.
type SharedView = Arc<Mutex<Vec<String>>>;

fn host(sim: &mut turmoil::Sim<'_>, id: &'static str) -> SharedView {
    let seen = SharedView::default();
    let shared = Arc::clone(&seen);
    sim.host(id, move || {
        let shared = Arc::clone(&shared);
        async move {
            let member = join(id, INTERVAL).await;
            let mut view = member.view();
            loop {
                *shared.lock().unwrap() = view
                    .borrow_and_update()
                    .nodes()
                    .map(|n| n.id.to_string())
                    .collect();
                view.changed().await?;
            }
        }
    });
    seen
}

fn simulation() -> turmoil::Sim<'static> {
    turmoil::Builder::new()
        .tick_duration(Duration::from_millis(10))
        .min_message_latency(Duration::from_millis(10))
        .max_message_latency(Duration::from_millis(100))
        .udp_capacity(256)
        .simulation_duration(Duration::from_secs(3600))
        .build()
}

/// Runs until `holds` and returns the simulated time taken. Panics after `at_most` seconds.
fn until(
    sim: &mut turmoil::Sim<'_>,
    what: &str,
    at_most: u64,
    holds: impl Fn() -> bool,
) -> Duration {
    let start = sim.elapsed();
    while !holds() {
        assert!(
            sim.elapsed() - start < Duration::from_secs(at_most),
            "not within {at_most} s: {what}"
        );
        sim.step().unwrap();
    }
    sim.elapsed() - start
}

fn run(sim: &mut turmoil::Sim<'_>, span: Duration) {
    let end = sim.elapsed() + span;
    while sim.elapsed() < end {
        sim.step().unwrap();
    }
}

fn sees(seen: &SharedView, names: &[&str]) -> bool {
    *seen.lock().unwrap() == names
}

#[test]
fn a_crash_is_detected_quickly_regardless_of_uptime() {
    for age in [Duration::from_millis(800), Duration::from_secs(60)] {
        let mut sim = simulation();
        let a = host(&mut sim, "a");
        let b = host(&mut sim, "b");
        until(&mut sim, "a and b see each other", 10, || {
            sees(&a, &["a", "b"]) && sees(&b, &["a", "b"])
        });
        let c = host(&mut sim, "c");
        run(&mut sim, age);
        assert!(sees(&c, &["a", "b", "c"]) && sees(&a, &["a", "b", "c"]));
        sim.crash("c");
        let noticed = until(&mut sim, "a and b drop c", 5, || {
            sees(&a, &["a", "b"]) && sees(&b, &["a", "b"])
        });
        println!("killed after {age:?}, noticed after {noticed:?}");
        assert!(
            noticed > Duration::from_secs(1),
            "a one-second stall must not mark a node dead"
        );
        sim.bounce("c");
        until(&mut sim, "c is back", 10, || {
            [&a, &b, &c].iter().all(|seen| sees(seen, &["a", "b", "c"]))
        });
    }
}

#[test]
fn packet_loss_does_not_mark_nodes_dead() {
    let mut sim = turmoil::Builder::new()
        .tick_duration(Duration::from_millis(10))
        .max_message_latency(Duration::from_millis(300))
        .fail_rate(0.05)
        .repair_rate(0.5)
        .udp_capacity(256)
        .simulation_duration(Duration::from_secs(3600))
        .build();
    let names = ["a", "b", "c", "d"];
    let all: Vec<_> = names.iter().map(|id| host(&mut sim, id)).collect();
    until(&mut sim, "all nodes see each other", 30, || {
        all.iter().all(|seen| sees(seen, &names))
    });
    let end = sim.elapsed() + Duration::from_secs(120);
    while sim.elapsed() < end {
        sim.step().unwrap();
        for seen in &all {
            assert!(sees(seen, &names), "{seen:?} at {:?}", sim.elapsed());
        }
    }
}

#[test]
fn a_partition_heals_however_long_it_lasted() {
    for apart in [Duration::from_secs(60), Duration::from_secs(660)] {
        let mut sim = simulation();
        let a = host(&mut sim, "a");
        let b = host(&mut sim, "b");
        let c = host(&mut sim, "c");
        let together = || [&a, &b, &c].iter().all(|seen| sees(seen, &["a", "b", "c"]));
        until(&mut sim, "all nodes see each other", 10, together);
        sim.partition("a", "b");
        sim.partition("a", "c");
        until(&mut sim, "each side sees only itself", 10, || {
            sees(&a, &["a"]) && sees(&b, &["b", "c"]) && sees(&c, &["b", "c"])
        });
        run(&mut sim, apart);
        sim.repair("a", "b");
        sim.repair("a", "c");
        let met = until(&mut sim, "the partition heals", 40, together);
        println!("apart for {apart:?}, met again after {met:?}");
    }
}

/// A cluster with default settings. Its first node, `a`, is the seed and a name server.
struct Fleet {
    sim: turmoil::Sim<'static>,
    members: Vec<Arc<Mutex<Option<Membership>>>>,
}

impl Fleet {
    fn start(nodes: usize) -> Self {
        let mut sim = simulation();
        let mut members = Vec::new();
        for n in 0..nodes {
            let slot = Arc::new(Mutex::new(None));
            members.push(Arc::clone(&slot));
            sim.host(Self::name(n), move || {
                let slot = Arc::clone(&slot);
                async move {
                    let member = join(&Self::name(n), Duration::from_millis(300)).await;
                    if n == 0 {
                        member.update(|me| me.steering.name_server = vec![member.address()]);
                    }
                    *slot.lock().unwrap() = Some(member);
                    std::future::pending().await
                }
            });
        }
        let mut fleet = Self { sim, members };
        fleet.until("all nodes see each other", 60, 0..nodes, |member| {
            member.view().borrow().len() == nodes
        });
        fleet
    }

    fn name(n: usize) -> String {
        if n == 0 {
            "a".into()
        } else {
            format!("edge-{n}")
        }
    }

    /// Runs until `holds` is true for each of these nodes, and returns the simulated time taken.
    fn until(
        &mut self,
        what: &str,
        at_most: u64,
        nodes: std::ops::Range<usize>,
        holds: impl Fn(&Membership) -> bool,
    ) -> Duration {
        let members = &self.members[nodes];
        let holds =
            |slot: &Arc<Mutex<Option<_>>>| slot.lock().unwrap().as_ref().is_some_and(&holds);
        until(&mut self.sim, what, at_most, || members.iter().all(holds))
    }

    /// Returns the bytes that all nodes have sent, with their IP and UDP headers.
    fn sent_bytes(&self) -> u64 {
        let sent = self.members.iter().map(|slot| {
            let stats = slot.lock().unwrap().as_ref().unwrap().stats();
            stats.bytes_sent.load(Ordering::Relaxed)
                + 28 * stats.datagrams_sent.load(Ordering::Relaxed)
        });
        sent.sum()
    }
}

/// Checks a cluster's idle traffic, that no node counts as dead, and how fast a change and a crash are noticed.
#[expect(clippy::print_stdout, reason = "the figures of the documentation")]
fn check_fleet(nodes: usize, idle_s: u64, bytes_per_s_max: u64, change_s_max: u64) {
    let mut fleet = Fleet::start(nodes);
    let formed = fleet.sim.elapsed();
    run(&mut fleet.sim, formed.max(Duration::from_secs(3)));
    let before = fleet.sent_bytes();
    for _ in 0..4 * idle_s {
        run(&mut fleet.sim, Duration::from_millis(250));
        for slot in &fleet.members {
            assert_eq!(
                slot.lock().unwrap().as_ref().unwrap().view().borrow().len(),
                nodes
            );
        }
    }
    let bytes_per_s = (fleet.sent_bytes() - before) / idle_s / nodes as u64;
    assert!(
        bytes_per_s <= bytes_per_s_max,
        "{bytes_per_s} bytes a second"
    );

    let last = nodes - 1;
    let name = Fleet::name(nodes - 1).parse().unwrap();
    let slot = Arc::clone(&fleet.members[last]);
    slot.lock()
        .unwrap()
        .as_ref()
        .unwrap()
        .update(|me| me.sites_version = 7);
    let spread = fleet.until(
        "all nodes have the change",
        change_s_max,
        0..nodes,
        |member| member.view().borrow().node(&name).unwrap().sites_version == 7,
    );

    fleet.sim.crash(Fleet::name(last));
    let has_dropped = |member: &Membership| member.view().borrow().node(&name).is_none();
    let by_name_server = fleet.until("the name server drops the node", 4, 0..1, has_dropped);
    let by_all = fleet.until("all drop the node", 300, 0..last, has_dropped) + by_name_server;
    println!(
        "{nodes} nodes: formed in {formed:?}, {bytes_per_s} bytes a second when idle, a change spreads in {spread:?}, a \
         crash is noticed by the name server after {by_name_server:?} and by all after {by_all:?}"
    );
}

#[test]
fn a_small_idle_cluster_sends_little() {
    check_fleet(4, 30, 900, 1);
}

#[test]
fn a_name_server_notices_a_crash_sooner_than_a_larger_cluster_does() {
    check_fleet(24, 10, 3_000, 3);
}
