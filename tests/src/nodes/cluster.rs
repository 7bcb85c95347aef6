//! A control plane and edges as real processes on loopback, with simulated links between them.

mod config;
mod node;

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write as _,
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use runtime::timer::TEST_SLACK;
use site::{Site, origin::Origin, rules::Shield};
use tempfile::TempDir;
use toml::{Table, Value};
use upstream::distances::{Distances, TEST_DISTANCES};

use self::config::{merge, path_text};
pub use self::{
    config::set,
    node::{HOST, JSON, Node},
};
use crate::{
    clock::TestClock,
    links::{
        proxy::{Conditions, Proxy},
        recorder::Recorder,
        region::{REGIONS, Region},
    },
    nodes::{
        capacity,
        process::{Binaries, connection_owner, eventually, free_port},
    },
};

/// The default port of the lab's first edge.
pub const BASE_PORT: u16 = 8081;
/// Maximum number of edges, so that fixed ports do not overlap.
pub const EDGES_MAX: usize = REGIONS.len();
/// Largest single jump of the clock. Nodes reject requests that were signed more than 30 s ago, so a larger jump would
/// fail the requests between them that are in flight.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(10);

/// The slack of a test that [waits for timeouts](Plan::short_timeouts): still longer than the pausing mode's pauses.
const TIMEOUT_SLACK_SHORT: Duration = Duration::from_secs(1);
/// The fixed round trip over a link without delay, in milliseconds.
const LOOPBACK_MS: f64 = 0.2;

/// The description of a cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The regions of the edges, one entry per edge.
    pub regions: Vec<Region>,
    /// Whether there is a control plane. Without one, the edges have the site in their own files.
    pub control_plane: bool,
    /// Whether there is a second control plane, which the edges know as well.
    pub doubled: bool,
    /// The site.
    pub site: Site,
    /// The links between the edges.
    pub links: EdgeLinks,
    /// The first edge's port; the others follow from it. Free ports when absent.
    pub base_port: Option<u16>,
    /// The directory for all files; a temporary one when absent.
    pub data: Option<PathBuf>,
    /// Merged into every edge's configuration.
    pub edge_settings: Table,
    /// Merged into each control plane's configuration.
    pub control_settings: Table,
    /// Environment of every process.
    pub env: Vec<(String, String)>,
    /// The clock of every process; the system clock when absent.
    pub clock: Option<TestClock>,
    /// The time that is added to every timeout of the nodes and their sites.
    pub timeout_slack: Duration,
    /// Whether edges measure distances. Otherwise they are given those of the plan's links.
    pub measures_distances: bool,
}

/// The kind of link between the edges.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum EdgeLinks {
    /// Plain loopback, without proxies.
    Direct,
    /// A proxy for each ordered pair, without delay. Tests can degrade it later.
    Perfect,
    /// A proxy in front of each edge for all requests from other edges, initially without delay or rate limit.
    Uplinks,
    /// A proxy for each ordered pair, with the delay of the real distance, and one towards the origin.
    Delayed {
        /// The origin's location.
        origin: Region,
    },
}

impl Plan {
    /// `edges` edges in different regions with a control plane, in front of `origin` (a base URL), for the hosts
    /// `site.test` and `*.site.test`. Several edges get `shield = "region"`, so that each one's first source is the
    /// origin; with the default, it would depend on the key.
    pub fn new(edges: usize, origin: &str) -> Self {
        let mut site = Site::new("site", &[HOST, "*.site.test"], &[origin]);
        site.shield = (edges > 1).then_some(Shield::Region);
        Self {
            regions: REGIONS[..edges].to_vec(),
            control_plane: true,
            doubled: false,
            site,
            links: EdgeLinks::Direct,
            base_port: None,
            data: None,
            edge_settings: Table::new(),
            control_settings: Table::new(),
            env: vec![("RUST_LOG".into(), "info".into())],
            clock: None,
            timeout_slack: super::process::TIMEOUT_SLACK,
            measures_distances: false,
        }
    }

    /// One standalone edge, without a control plane or a cluster.
    pub fn standalone(origin: &str) -> Self {
        Self {
            control_plane: false,
            ..Self::new(1, origin)
        }
    }

    /// With a setting of every edge, such as `("cache", "memory", "16MiB")`.
    #[must_use]
    pub fn edge_setting(mut self, section: &str, key: &str, value: impl Into<Value>) -> Self {
        set(&mut self.edge_settings, section, key, value);
        self
    }

    /// With a setting of each control plane, such as `("api", "public_read", false)`.
    #[must_use]
    pub fn control_setting(mut self, section: &str, key: &str, value: impl Into<Value>) -> Self {
        set(&mut self.control_settings, section, key, value);
        self
    }

    /// With the store of the control planes at this URL.
    #[must_use]
    pub fn store(mut self, url: String) -> Self {
        self.control_settings.insert("store".into(), url.into());
        self
    }

    /// Sets the kind of link between the edges.
    #[must_use]
    pub fn links(self, links: EdgeLinks) -> Self {
        Self { links, ..self }
    }

    /// Makes all nodes use `clock`; see [`Cluster::advance_clock`].
    #[must_use]
    pub fn clock(mut self, clock: &TestClock) -> Self {
        self.clock = Some(clock.clone());
        self
    }

    /// Shortens the timeouts, for a test that waits until a node gives up on another.
    #[must_use]
    pub fn short_timeouts(mut self) -> Self {
        self.timeout_slack = TIMEOUT_SLACK_SHORT;
        self
    }

    /// Uses the timeouts and the measured distances of production. What the nodes decide then depends on the machine.
    #[must_use]
    pub fn production_timing(mut self) -> Self {
        self.timeout_slack = Duration::ZERO;
        self.measures_distances = true;
        self
    }

    /// Applies `change` to the site's configuration.
    #[must_use]
    pub fn site(mut self, change: impl FnOnce(&mut Site)) -> Self {
        change(&mut self.site);
        self
    }

    /// Writes the configurations and starts everything, the control plane first; ready when it returns.
    ///
    /// # Errors
    ///
    /// Something cannot be built, written or started, or does not become ready within a minute.
    pub async fn start(self) -> Result<Cluster> {
        let mut cluster = self.prepare().await?;
        cluster.start().await?;
        Ok(cluster)
    }

    /// Waits until the machine has room for the nodes, writes their configurations, and starts nothing.
    ///
    /// # Errors
    ///
    /// Something cannot be built or written.
    pub async fn prepare(mut self) -> Result<Cluster> {
        let binaries = Binaries::find().await?;
        let controls = usize::from(self.control_plane) + usize::from(self.doubled);
        capacity::reserve(self.regions.len() + controls).await;
        self.env.extend(self.clock.iter().map(TestClock::variable));
        let slack_ms = self.timeout_slack.as_millis().to_string();
        self.env.push((TEST_SLACK.into(), slack_ms));
        let (root, temporary) = match &self.data {
            Some(path) => (path.clone(), None),
            None => {
                let dir = tempfile::Builder::new().prefix("cdn-").tempdir()?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        fs::create_dir_all(&root).with_context(|| root.display().to_string())?;
        let secret = root.join("secret");
        if !secret.exists() {
            write_secret(&secret)?;
        }
        let origin_delays: OriginDelays = Arc::default();
        let origin_link = match self.links {
            EdgeLinks::Delayed { .. } => self.start_origin_link(&origin_delays).await?,
            _ => None,
        };
        let edges = self.planned_edges(&root, &binaries.edge_node);
        let [control, second] = self.planned_controls(&root, &binaries.control_plane);
        let links = self.start_links(&edges).await?;
        let controls: Vec<&Node> = control.iter().chain(&second).collect();
        self.configure(&edges, &controls, &links, &secret)?;
        Ok(Cluster {
            edges,
            control,
            second,
            links,
            origin_delays,
            origin_link,
            link_kind: self.links,
            clock: self.clock,
            secret,
            root,
            _temporary: temporary,
        })
    }

    fn planned_edges(&self, root: &Path, binary: &Path) -> Vec<Node> {
        let ports = Ports(self.base_port);
        let edge = |(i, region): (usize, &Region)| {
            let mut env = self.env.clone();
            let distances = serde_json::to_string(&self.distances_from(*region));
            env.push((TEST_DISTANCES.into(), distances.expect("plain data")));
            let mut node = Node::new(&edge_name(i), root, binary, &env);
            node.region = Some(*region);
            node.http = ports.edge_http(i);
            node.admin = ports.edge(9091, i);
            node.peer = Some(ports.edge(7971, i));
            node.gossip = Some(ports.edge(7951, i));
            node
        };
        self.regions.iter().enumerate().map(edge).collect()
    }

    /// Returns the distances that an edge in the region `from` uses.
    fn distances_from(&self, from: Region) -> Distances {
        if self.measures_distances {
            return Distances::Measured;
        }
        let round_trip_ms = |to: Option<Region>| match (self.links, to) {
            (EdgeLinks::Delayed { origin }, to) => {
                LOOPBACK_MS + 2e3 * from.one_way(to.unwrap_or(origin)).as_secs_f64()
            }
            _ => LOOPBACK_MS,
        };
        let peer = |(i, to): (usize, &Region)| {
            let id = edge_name(i).parse().expect("a valid node ID");
            (id, round_trip_ms(Some(*to)))
        };
        Distances::Fixed {
            peers_ms: self.regions.iter().enumerate().map(peer).collect(),
            origin_ms: round_trip_ms(None),
        }
    }

    fn planned_controls(&self, root: &Path, binary: &Path) -> [Option<Node>; 2] {
        let planned = |name: &str, [http, gossip, steer]: [SocketAddr; 3]| {
            let mut node = Node::new(name, root, binary, &self.env);
            node.subcommand = Some("serve");
            node.http = http;
            node.admin = http;
            node.gossip = Some(gossip);
            node.steer = Some(steer);
            node
        };
        let ports = Ports(self.base_port);
        let first = (self.control_plane)
            .then(|| planned("control", [7900, 7946, 8088].map(|port| ports.at(port))));
        let second = (self.doubled).then(|| {
            let ports = [(); 3].map(|()| (Ipv4Addr::LOCALHOST, free_port()).into());
            planned("control-2", ports)
        });
        [first, second]
    }

    /// Writes the configurations of all nodes.
    fn configure(
        &self,
        edges: &[Node],
        controls: &[&Node],
        links: &LinkProxies,
        secret: &Path,
    ) -> Result<()> {
        let seeds: Vec<Value> = (controls.iter().copied().chain(edges.first()))
            .filter_map(|n| n.gossip)
            .map(|at| at.to_string().into())
            .collect();
        for (i, edge) in edges.iter().enumerate() {
            let reach: Table = (links.iter())
                .filter(|((from, to), _)| if from == to { *to != i } else { *from == i })
                .map(|((_, to), link)| (edges[*to].id.clone(), link.address().to_string().into()))
                .collect();
            let mut config = edge.listen_config();
            self.edge_config(&mut config, edge, controls, &seeds, secret, reach)?;
            if let Some(link) = links.get(&(i, i)) {
                // Control planes use the uplink too.
                set(&mut config, "advertise", "peer", link.address().to_string());
            }
            merge(&mut config, &self.edge_settings);
            edge.write_config(&config)?;
        }
        for control in controls {
            let mut config = control.listen_config();
            join_cluster(&mut config, &seeds, secret);
            self.add_site(&mut config)?;
            merge(&mut config, &self.control_settings);
            control.write_config(&config)?;
        }
        Ok(())
    }

    fn edge_config(
        &self,
        config: &mut Table,
        edge: &Node,
        controls: &[&Node],
        seeds: &[Value],
        secret: &Path,
        reach: Table,
    ) -> Result<()> {
        if let Some(region) = edge.region {
            set(config, "node", "region", region.name);
            set(config, "node", "latitude", region.latitude);
            set(config, "node", "longitude", region.longitude);
        }
        // The same host on another port, because then a redirect keeps the cache key.
        let http = format!("http://{{host}}:{}", edge.http.port());
        set(config, "advertise", "http", http);
        if controls.is_empty() {
            self.add_site(config)?;
        } else {
            let urls = controls.iter().map(|control| Value::from(control.url("")));
            let urls: Vec<_> = urls.collect();
            set(config, "cluster", "control_plane", urls);
        }
        if !controls.is_empty() || self.regions.len() > 1 {
            join_cluster(config, seeds, secret);
        }
        if !reach.is_empty() {
            set(config, "cluster", "reach", reach);
        }
        Ok(())
    }

    fn add_site(&self, config: &mut Table) -> Result<()> {
        let sites = vec![Value::try_from(&self.site)?];
        config.insert("site".into(), Value::Array(sites));
        Ok(())
    }

    /// Puts a proxy in front of the origin, with a delay that depends on the calling edge. An HTTPS origin is not
    /// proxied, because its certificate would not match.
    async fn start_origin_link(&mut self, delays: &OriginDelays) -> Result<Option<Proxy>> {
        let Some(origin) = self.site.origins.first().cloned() else {
            return Ok(None);
        };
        let Some(authority) = origin.url.strip_prefix("http://") else {
            return Ok(None);
        };
        let authority = authority.trim_end_matches('/').to_owned();
        let to = if authority
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        {
            authority.clone()
        } else {
            format!("{authority}:80")
        };
        let delays = delays.clone();
        let by = move |from, to| {
            let delays = delays
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            let ids: Vec<_> = delays.keys().copied().collect();
            connection_owner(from, to, &ids).and_then(|id| delays.get(&id).copied())
        };
        let link = Proxy::start_by(&to, Conditions::default(), Arc::new(by)).await?;
        self.site.origins = vec![Origin {
            url: format!("http://{}", link.address()),
            ..origin
        }];
        Ok(Some(link))
    }

    async fn start_links(&self, edges: &[Node]) -> Result<LinkProxies> {
        let mut links = BTreeMap::new();
        if self.links == EdgeLinks::Direct {
            return Ok(links);
        }
        if self.links == EdgeLinks::Uplinks {
            for (i, edge) in edges.iter().enumerate() {
                let peer = edge.peer.expect("every edge has a peer listener");
                let link = Proxy::start(&peer.to_string(), Conditions::default()).await?;
                links.insert((i, i), link);
            }
            return Ok(links);
        }
        for (i, from) in self.regions.iter().enumerate() {
            for (j, to) in self.regions.iter().enumerate().filter(|(j, _)| *j != i) {
                let conditions = match self.links {
                    EdgeLinks::Delayed { .. } => Conditions::delay(from.one_way(*to)),
                    _ => Conditions::default(),
                };
                let peer = edges[j].peer.expect("every edge has a peer listener");
                let link = Proxy::start(&peer.to_string(), conditions).await?;
                links.insert((i, j), link);
            }
        }
        Ok(links)
    }
}

fn edge_name(index: usize) -> String {
    format!("edge-{}", index + 1)
}

/// Link proxies by pair of edge indices. The entry from an edge to itself is its uplink.
type LinkProxies = BTreeMap<(usize, usize), Proxy>;

type OriginDelays = Arc<Mutex<HashMap<u32, Duration>>>;

struct Ports(Option<u16>);

impl Ports {
    /// Shifts `port` by the offset of the base port from [`BASE_PORT`], or picks a free port if there is no base.
    fn at(&self, port: u16) -> SocketAddr {
        let port = match self.0 {
            Some(base) => (port - 7900).saturating_add(base - (BASE_PORT - 7900)),
            None => free_port(),
        };
        (Ipv4Addr::LOCALHOST, port).into()
    }

    fn edge(&self, first: u16, index: usize) -> SocketAddr {
        self.at(first + u16::try_from(index).expect("the index fits in u16"))
    }

    /// Returns an edge's HTTP address, skipping the port that the steering listener uses.
    fn edge_http(&self, index: usize) -> SocketAddr {
        self.edge(BASE_PORT, if index < 7 { index } else { index + 1 })
    }
}

/// The processes of a cluster and the links between them. Dropping it kills any that still run.
pub struct Cluster {
    /// The edges: `edge-1`, `edge-2`, ….
    pub edges: Vec<Node>,
    /// The control plane.
    pub control: Option<Node>,
    /// The second control plane, if the plan has one.
    pub second: Option<Node>,
    links: LinkProxies,
    origin_delays: OriginDelays,
    origin_link: Option<Proxy>,
    link_kind: EdgeLinks,
    clock: Option<TestClock>,
    /// The file with the cluster's secret.
    pub secret: PathBuf,
    /// The directory with all files.
    pub root: PathBuf,
    _temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts everything, the control plane first; ready when it returns.
    ///
    /// # Errors
    ///
    /// Something cannot be started, or does not become ready within a minute.
    pub async fn start(&mut self) -> Result<()> {
        for control in self.control.iter_mut().chain(&mut self.second) {
            control.start().await?;
        }
        for edge in &mut self.edges {
            edge.launch()?;
        }
        self.update_origin_delays();
        for edge in &mut self.edges {
            edge.ready().await?;
        }
        Ok(())
    }

    /// The control plane, in a plan that has one.
    pub fn control(&mut self) -> &mut Node {
        self.control.as_mut().expect("the plan has a control plane")
    }

    /// Returns the proxy in front of the origin, in a plan with delayed links.
    pub fn origin_link(&self) -> Option<&Proxy> {
        self.origin_link.as_ref()
    }

    /// Returns the link from edge `from` to edge `to`. The plan must have proxied links.
    pub fn link(&self, from: usize, to: usize) -> &Proxy {
        &self.links[&(from, to)]
    }

    /// Returns the link that carries all requests from other edges to edge `of`. The plan must have uplinks.
    pub fn uplink(&self, of: usize) -> &Proxy {
        &self.links[&(of, of)]
    }

    /// Puts a recording proxy before each peer listener, each gossip socket and the control plane's API. The
    /// cluster must be prepared and not yet started.
    ///
    /// # Errors
    ///
    /// There is no control plane or no free port, or a configuration cannot be changed.
    pub async fn record_with(&self, recorder: &mut Recorder) -> Result<()> {
        let control = self.control.as_ref().context("no control plane")?;
        let api = recorder.stream(control.http).await?;
        let mut gossip = BTreeMap::new();
        for node in self.nodes() {
            let at = node.gossip.context("no gossip")?;
            gossip.insert(at.to_string(), recorder.datagrams(at).await?.to_string());
        }
        for node in self.nodes() {
            let mut config = node.read_config()?;
            let own = node.gossip.context("no gossip")?.to_string();
            set(&mut config, "advertise", "gossip", gossip[&own].as_str());
            let seeds: Vec<Value> = gossip.values().map(|at| at.as_str().into()).collect();
            set(&mut config, "cluster", "seeds", seeds);
            match node.peer {
                Some(peer) => {
                    let peer = recorder.stream(peer).await?;
                    set(&mut config, "advertise", "peer", peer.to_string());
                    let api = vec![Value::from(format!("http://{api}"))];
                    set(&mut config, "cluster", "control_plane", api);
                }
                None => set(&mut config, "advertise", "http", api.to_string()),
            }
            node.write_config(&config)?;
        }
        Ok(())
    }

    /// Returns all nodes, running or not.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.control.iter().chain(&self.second).chain(&self.edges)
    }

    /// Waits until every running edge lists all the others as peers and knows which of them are ready, and every
    /// control plane sees all running nodes as alive.
    ///
    /// # Errors
    ///
    /// They do not find each other within a minute.
    pub async fn settled(&self) -> Result<()> {
        let running: Vec<_> = self.edges.iter().filter(|e| e.process.is_some()).collect();
        let mut ready = Vec::new();
        for edge in &running {
            let what = format!("{} listens", edge.id);
            let response = eventually(&what, async || edge.get_admin("/readyz").await).await?;
            if response.status == 200 {
                ready.push(edge.id.as_str());
            }
        }
        for edge in &running {
            let mut others: Vec<_> = running.iter().map(|e| e.id.as_str()).collect();
            others.retain(|id| *id != edge.id);
            others.sort_unstable();
            eventually(&format!("{} knows {others:?}", edge.id), async || {
                let response = edge.get_admin("/peers").await?.json()?;
                let peers = response["peers"].as_array().context("no peers")?;
                let mut known: Vec<_> = peers.iter().filter_map(|p| p["id"].as_str()).collect();
                known.sort_unstable();
                ensure!(known == others, "known peers: {known:?}");
                for peer in peers {
                    let is_ready = ready.iter().any(|id| peer["id"] == *id);
                    ensure!(!is_ready || peer["phase"] != "starting", "{peer}");
                }
                Ok(())
            })
            .await?;
        }
        let wanted = self.nodes().filter(|node| node.process.is_some()).count();
        let wanted = u32::try_from(wanted)?;
        let controls = self.control.iter().chain(&self.second);
        for control in controls.filter(|control| control.process.is_some()) {
            eventually(&format!("{} knows all nodes", control.id), async || {
                let all = control.metric("control_plane_nodes", &[]).await?;
                let departed = ["state=\"departed\""];
                let departed = control.metric("control_plane_nodes", &departed).await?;
                let alive = all - departed;
                ensure!(alive >= f64::from(wanted), "live nodes: {alive}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Moves the plan's clock forward. A jump looks to an edge like lost contact with the control plane, so this waits
    /// until each running edge has heard from it again, if one is running.
    ///
    /// # Errors
    ///
    /// Fails if the plan has no clock, or a running node does not respond.
    pub async fn advance_clock(&self, by: Duration) -> Result<()> {
        let clock = self.clock.as_ref().context("the plan has no clock")?;
        let mut left = by;
        while !left.is_zero() {
            let step = match self.nodes().count() {
                1 => left,
                _ => left.min(CLOCK_STEP_MAX),
            };
            clock.advance(step);
            left -= step;
            // These round trips give requests in flight time to arrive, and take longer on a slower machine.
            for node in self.nodes().filter(|node| node.is_started()) {
                node.get_admin("/readyz").await?;
            }
        }
        if !self
            .control
            .iter()
            .chain(&self.second)
            .any(Node::is_started)
        {
            return Ok(());
        }
        for edge in self.edges.iter().filter(|edge| edge.is_started()) {
            eventually(
                &format!("{} is up to date with purges", edge.id),
                async || {
                    let purges = &edge.explain("/").await?["purges"];
                    ensure!(purges.is_object() && purges["doubt"].is_null(), "{purges}");
                    Ok(())
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Sends SIGTERM to all nodes and waits for them to exit.
    ///
    /// # Errors
    ///
    /// A process does not end within two minutes.
    pub async fn stop(&mut self) -> Result<()> {
        for node in self.nodes() {
            if let Some(process) = &node.process {
                process.signal_terminate();
            }
        }
        // Only wait here, because a second SIGTERM would end the nodes without draining.
        let controls = self.control.iter_mut().chain(&mut self.second);
        for node in self.edges.iter_mut().chain(controls) {
            if let Some(mut process) = node.process.take() {
                process.wait().await?;
            }
        }
        Ok(())
    }

    /// Tells the origin's proxy the delay for each edge process. Call it again after a restart.
    pub fn update_origin_delays(&self) {
        let EdgeLinks::Delayed { origin } = self.link_kind else {
            return;
        };
        if self.origin_link.is_none() {
            return;
        }
        let callers = self.edges.iter().filter_map(|edge| {
            let id = edge.process.as_ref()?.id()?;
            Some((id, edge.region?.one_way(origin)))
        });
        let mut delays = self
            .origin_delays
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *delays = callers.collect();
    }
}

fn join_cluster(config: &mut Table, seeds: &[Value], secret: &Path) {
    set(config, "cluster", "name", "test");
    set(config, "cluster", "seeds", seeds.to_vec());
    set(config, "cluster", "secret_file", path_text(secret));
}

/// Writes a new secret that only this user may read.
///
/// # Errors
///
/// Returns the I/O error.
pub fn write_secret(file: &Path) -> Result<()> {
    let mut text = String::new();
    for byte in rand::random::<[u8; 32]>() {
        let _ = write!(text, "{byte:02x}");
    }
    fs::write(file, text + "\n").with_context(|| file.display().to_string())?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o600))?;
    Ok(())
}
