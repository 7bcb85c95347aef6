//! Runs scenarios against real processes and records their histories.

use std::{
    collections::HashMap,
    fmt,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    doubles::{
        gateway::Gateway,
        origin::{MockResponse, Origin, ReceivedRequest, Script},
    },
    links::{proxy::Proxy, region::REGIONS},
    nodes::{
        cluster::{Cluster, EdgeLinks, Plan},
        process::Process,
        tunnels::TUNNEL,
    },
};
use runtime::clock::Clock;
use toml::{Table, Value};

use super::{
    application::State,
    check,
    client::{Client, Protocol},
    generator::{PlannedRequest, Scenario, Step, VISITORS},
    history::{Exchange, History, Request, Response, Tick, VISIT_ID, Visit},
    site::{Site, without_request_rules, without_response_rules},
};
use crate::started;

const SHIELD_MODES: [&str; 4] = ["auto", "region", "cluster", "none"];
/// The origin's delay before the headers and before the body while requests are concurrent, so that edges coalesce
/// them. No check depends on it.
const OVERLAP_DELAY: Duration = Duration::from_millis(20);
/// The response headers that come from the storage if the origin redirects to it.
const STORAGE_HEADERS: [&str; 5] = [
    "content-length",
    "content-range",
    "content-type",
    "etag",
    "last-modified",
];

/// How the requests of a run reach the origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    setup: Setup,
    protocol: Protocol,
}

#[derive(Clone, Copy, Debug)]
enum Setup {
    Direct,
    OneEdge,
    Cluster { shield: &'static str },
}

impl Route {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let clusters = SHIELD_MODES.map(|shield| Setup::Cluster { shield });
        let edges = [Setup::OneEdge].into_iter().chain(clusters);
        let edges = edges.flat_map(|setup| [(setup, Protocol::Http1), (setup, Protocol::Http2)]);
        // The origin only speaks HTTP/1.1.
        let routes = [(Setup::Direct, Protocol::Http1)].into_iter().chain(edges);
        routes.map(|(setup, protocol)| Self { setup, protocol })
    }

    /// Checks whether requests go through a cluster that chooses its routes by measurement.
    pub(super) fn is_measured(self) -> bool {
        matches!(self.setup, Setup::Cluster { shield: "auto" })
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let setup = match self.setup {
            Setup::Direct => "direct",
            Setup::OneEdge => "alone",
            Setup::Cluster { shield } => shield,
        };
        write!(f, "{setup}-{:?}", self.protocol)
    }
}

/// The kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Near,
    /// Two edges are in Frankfurt, and the others and the origin in Virginia.
    Distant,
    /// The edges have `peer.share_headers = false`.
    SeparateOwners,
    /// The origin is behind a tunnel. Two edges have no connector of their own.
    Tunnel,
    /// The origin speaks only HTTP/2.
    Http2Origin,
    /// Like [`Self::Distant`], and each site also has a `check` rule.
    Checked,
}

/// One origin with its storage, one standalone edge and one cluster, shared by all runs. The cluster has each site once
/// per shield mode.
pub(super) struct Testbed {
    layout: Layout,
    origin: Origin,
    _storage: Origin,
    service: Option<Origin>,
    _gateway: Gateway,
    _connector: Option<Process>,
    alone: Cluster,
    cluster: Cluster,
    runs: Runs,
}

/// The runs in progress, by the first segment of their URLs.
type Runs = Arc<Mutex<HashMap<String, Arc<Mutex<Run>>>>>;

impl Testbed {
    /// Starts the servers.
    pub(super) async fn start(layout: Layout) -> Self {
        let runs = Runs::default();
        let storage = server(&runs, |run, seen| run.send_from_storage(seen)).await;
        let url = storage.url();
        let origin = server(&runs, move |run, seen| run.respond(seen, &url)).await;

        let service = match layout {
            Layout::Checked => Some(check::service().await),
            _ => None,
        };

        let mut alone = Plan::standalone(&origin.url());
        (alone.edge_settings).insert(
            "site".into(),
            sites(
                &format!("'{}'", origin.url()),
                &SHIELD_MODES[..1],
                service.as_ref(),
            ),
        );
        // With two regions of two edges, a request can pass through both levels of shields.
        let mut cluster = Plan::new(4, &origin.url()).edge_setting("peer", "audits", "10%");
        cluster.regions = [0, 0, 1, 1].map(|region| REGIONS[region]).to_vec();
        match layout {
            Layout::Near | Layout::Tunnel | Layout::Http2Origin => {}
            Layout::Distant | Layout::Checked => {
                cluster.links = EdgeLinks::Delayed { origin: REGIONS[1] }
            }
            Layout::SeparateOwners => {
                cluster = cluster.edge_setting("peer", "share_headers", false)
            }
        }
        let mut cluster = cluster.prepare().await.unwrap();
        let address = cluster
            .origin_link()
            .map_or_else(|| origin.address(), Proxy::address);
        let mut config = cluster.control().read_config().unwrap();
        let gateway = Gateway::start(address).await.unwrap();
        let written = match layout {
            Layout::Tunnel => {
                cluster.accept_connectors(2).unwrap();
                format!("{{ url = 'http://{address}', tunnel = '{TUNNEL}' }}")
            }
            Layout::Http2Origin => format!("'h2c://{}'", gateway.address),
            _ => format!("'http://{address}'"),
        };
        config.insert(
            "site".into(),
            sites(&written, &SHIELD_MODES, service.as_ref()),
        );
        cluster.control().write_config(&config).unwrap();
        let (alone, result) = tokio::join!(started(alone), cluster.start());
        result.unwrap();
        cluster.settled().await.unwrap();
        let mut connector = None;
        if layout == Layout::Tunnel {
            let token = cluster.create_tunnel().await.unwrap();
            connector = Some(cluster.connect(&token, &origin.url(), 2).await.unwrap());
        }
        Self {
            layout,
            origin,
            service,
            _gateway: gateway,
            _connector: connector,
            _storage: storage,
            alone,
            cluster,
            runs,
        }
    }

    /// Runs `scenario` on URLs that no other run uses.
    pub(super) async fn run(&self, scenario: &Arc<Scenario>, route: Route) -> History {
        let directory = format!("{}-{route}", scenario.seed);
        let run = Arc::new(Mutex::new(Run::new(scenario.clone())));
        (self.runs.lock().unwrap()).insert(directory.clone(), run.clone());
        let mut clients: Vec<_> = (10..)
            .take(VISITORS)
            .map(|host| Client::new(Ipv4Addr::new(127, 0, 0, host), route.protocol))
            .collect();
        let mut visits = Vec::new();
        for step in &scenario.steps {
            let Step::Requests(requests) = step else {
                run.lock().unwrap().revision += 1;
                continue;
            };
            run.lock().unwrap().is_concurrent = requests.len() > 1;
            let senders = clients.iter_mut().enumerate();
            let senders = senders.filter_map(|(visitor, client)| {
                let planned = requests.iter().find(|planned| planned.visitor == visitor)?;
                Some((client, planned))
            });
            let sending = (visits.len()..)
                .zip(senders)
                .map(|(id, (client, planned))| {
                    self.visit(&run, route, &directory, id, client, planned)
                });
            visits.extend(join_all(sending).await);
        }
        self.runs.lock().unwrap().remove(&directory);
        let exchanges = run.lock().unwrap().exchanges.clone();
        History {
            visits,
            exchanges,
            is_checked: self.service.is_some(),
            drops_hints: self.layout == Layout::Http2Origin
                && matches!(route.protocol, Protocol::Http1),
        }
    }

    async fn visit(
        &self,
        run: &Mutex<Run>,
        route: Route,
        directory: &str,
        id: usize,
        client: &mut Client,
        planned: &PlannedRequest,
    ) -> Visit {
        let (edges, shield) = match route.setup {
            Setup::Direct => (&[][..], SHIELD_MODES[0]),
            Setup::OneEdge => (&self.alone.edges[..], SHIELD_MODES[0]),
            Setup::Cluster { shield } => (&self.cluster.edges[..], shield),
        };
        let edge = edges.iter().cycle().nth(planned.edge);
        let server: SocketAddr = edge.map_or_else(|| self.origin.address(), |edge| edge.http);
        let site = run.lock().unwrap().scenario.site;
        let mut request = planned.request.clone();
        // The preset `apt` takes files under `/pool/` for packages.
        request.target = format!("/{directory}/pool{}", request.target);
        request.headers.set("host", host(site, shield));
        request.headers.set(VISIT_ID, id);

        let sent = run.lock().unwrap().tick();
        let began = tokio::time::Instant::now();
        let (hints, mut response) = client.send(server, &request).await;
        if site == Site::PathRules && edge.is_some() {
            response = response.and_then(without_response_rules);
        }
        if self.service.is_some() {
            request = check::with_identity(request);
            response = response.and_then(|response| check::without_own_cookie(response, id));
        }
        if edge.is_some() {
            request = site.without_removed_cookies(request);
        }
        Visit {
            id,
            address: client.address,
            edge: edge.map(|edge| edge.id.clone()),
            sent,
            finished: run.lock().unwrap().tick(),
            took: began.elapsed(),
            request,
            hints,
            response: response.map_err(|error| format!("{error:#}")),
        }
    }
}

/// Starts a server that lets the run of each request respond to it.
async fn server(
    runs: &Runs,
    respond: impl Fn(&mut Run, &ReceivedRequest) -> Script + Send + Sync + 'static,
) -> Origin {
    let runs = runs.clone();
    let respond = move |seen: &ReceivedRequest| {
        let seen = &without_request_rules(seen);
        let directory = seen.target.split('/').nth(1).unwrap_or_default();
        let run = runs.lock().unwrap().get(directory).cloned();
        match run {
            Some(run) => respond(&mut run.lock().unwrap(), seen),
            // A background request that has outlived its run. An error would count as an outage of the origin.
            None => MockResponse::status(404).into(),
        }
    };
    let server = Origin::start_by((Ipv4Addr::LOCALHOST, 0).into(), respond);
    server.await.unwrap()
}

/// Returns the configuration of all sites, for each of `shields`.
fn sites(origin: &str, shields: &[&str], service: Option<&Origin>) -> Value {
    let mut sites = Vec::new();
    for shield in shields {
        for site in Site::ALL {
            let host = host(site, shield);
            let rules = site.rules();
            let text = format!(
                "name = '{host}'\nhosts = ['{host}']\norigins = [{origin}]\nshield = '{shield}'\n{rules}"
            );
            let mut site = text.parse::<Table>().unwrap();
            if let Some(service) = service {
                check::add_rule(&mut site, service);
            }
            sites.push(site);
        }
    }
    sites.into()
}

fn host(site: Site, shield: &str) -> String {
    format!("{site:?}.{shield}.test").to_lowercase()
}

/// The origin's side of a run.
struct Run {
    scenario: Arc<Scenario>,
    revision: u64,
    is_concurrent: bool,
    clock: Tick,
    exchanges: Vec<Exchange>,
}

impl Run {
    const fn new(scenario: Arc<Scenario>) -> Self {
        Self {
            scenario,
            revision: 0,
            is_concurrent: false,
            clock: 0,
            exchanges: Vec::new(),
        }
    }

    const fn tick(&mut self) -> Tick {
        self.clock += 1;
        self.clock
    }

    fn respond(&mut self, seen: &ReceivedRequest, storage: &str) -> Script {
        let received = self.tick();
        let request = Request::from(seen);
        self.revision += u64::from(request.method == "POST");
        let id = self.exchanges.len();
        let application = &self.scenario.application;
        let state = State {
            revision: self.revision,
            requests: id,
        };
        let full = application.full_response(&request, state);
        let exchange = Exchange {
            id,
            is_redirected: self.scenario.site.follows_redirects()
                && request.headers.has("via")
                && request.method != "POST"
                && full.status == 200,
            is_delayed: false,
            received,
            hint: (application.early_hints).then(|| format!("</{id}.css>; rel=preload")),
            response: application.response(&request, &full),
            request,
            full,
        };
        let delay = OVERLAP_DELAY * u32::from(self.is_concurrent);
        let mut response = exchange.response.clone();
        if exchange.is_redirected {
            let directory = seen.target.split('/').nth(1).unwrap();
            response.headers = response.headers.without(&STORAGE_HEADERS);
            (response.headers).set("location", format!("{storage}/{directory}/{id}"));
            response.headers.set("content-length", 0);
            response.status = 302;
            response.body = Bytes::new();
        }
        let parts = serialize(response, exchange.hint.as_deref(), application.chunked);
        self.exchanges.push(exchange);
        Script::Parts(parts.map(|part| (delay, part)).into())
    }

    /// Sends the body of the exchange that redirected here. Storage calls every object public.
    fn send_from_storage(&self, seen: &ReceivedRequest) -> Script {
        let id: usize = seen.target.rsplit('/').next().unwrap().parse().unwrap();
        let mut response = self.exchanges[id].response.clone();
        let headers = response.headers.iter();
        let own = headers.filter(|(name, _)| STORAGE_HEADERS.contains(name));
        response.headers = own
            .chain([("cache-control", "public, max-age=3600")])
            .collect();
        let parts = serialize(response, None, self.scenario.application.chunked);
        Script::Parts(parts.map(|part| (Duration::ZERO, part)).into())
    }
}

/// Returns the headers, with early hints before them, and the body in HTTP/1.1 syntax.
pub(super) fn serialize(response: Response, hint: Option<&str>, chunked: bool) -> [Bytes; 2] {
    let mut headers = response.headers;
    let mut body = response.body;
    headers.set("date", httpdate::fmt_http_date(Clock::system().now()));
    if chunked && response.status != 206 && !body.is_empty() {
        headers = headers.without(&["content-length"]);
        headers.set("transfer-encoding", "chunked");
        let size = format!("{:x}\r\n", body.len());
        body = [size.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat().into();
    }
    let mut head = String::new();
    if let Some(link) = hint {
        head += &format!("HTTP/1.1 103 Early Hints\r\nlink: {link}\r\n\r\n");
    }
    head += &format!("HTTP/1.1 {} Status\r\n", response.status);
    for (name, value) in headers.iter() {
        head += &format!("{name}: {value}\r\n");
    }
    [(head + "\r\n").into(), body]
}
