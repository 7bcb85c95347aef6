//! The model servers. All scenarios of a cluster share them, and the site's host tells them apart.

use std::{
    collections::HashMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use harness::doubles::{
    gateway::Gateway,
    origin::{Origin, ReceivedRequest, Script},
};

use super::{
    application::{Application, Reply},
    history::{Exchange, History, Role, visit_of},
    scenario::{Outage, Scenario},
    services::{self, SignOn},
};

/// The origin's delay while requests are concurrent, so that edges coalesce them. No check depends on it.
const OVERLAP_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Servers {
    pub(super) origin: Origin,
    pub(super) spare_origin: Origin,
    pub(super) http2_origin: Gateway,
    pub(super) storage: Origin,
    pub(super) sign_on: Origin,
    pub(super) http2_sign_on: Gateway,
    pub(super) firewall: Origin,
    _behind_gateway: Origin,
    runs: Runs,
}

/// The scenarios in progress, by seed.
type Runs = Arc<Mutex<HashMap<u64, Run>>>;

/// The servers' side of a scenario.
pub(super) struct Run {
    seed: u64,
    application: Application,
    sign_on: SignOn,
    pub(super) outage: Outage,
    /// The members whose credentials the application refuses.
    pub(super) revoked: Vec<&'static str>,
    pub(super) is_concurrent: bool,
    pub(super) history: History,
}

impl Servers {
    pub(super) async fn start() -> Self {
        let runs = Runs::default();
        let application = |run: &mut Run, request: &_| run.respond(Role::Application, request);
        let behind_gateway = server(&runs, |run, request| {
            run.respond(Role::Http2Application, request)
        })
        .await;
        let sign_on = server(&runs, |run, request| {
            // Edges add `Via` to the requests that they forward, and not to checks.
            let is_check = request.header("via").is_none();
            run.respond(
                if is_check {
                    Role::SignOnCheck
                } else {
                    Role::SignOnPage
                },
                request,
            )
        })
        .await;
        Self {
            origin: server(&runs, application).await,
            spare_origin: server(&runs, application).await,
            http2_origin: Gateway::start(behind_gateway.address()).await.unwrap(),
            storage: (Origin::start_by((Ipv4Addr::LOCALHOST, 0).into(), send_from_storage).await)
                .unwrap(),
            http2_sign_on: Gateway::start(sign_on.address()).await.unwrap(),
            sign_on,
            firewall: server(&runs, Run::inspect).await,
            _behind_gateway: behind_gateway,
            runs,
        }
    }

    /// Starts to serve the site of `scenario`.
    pub(super) fn add(&self, scenario: &Scenario) {
        let run = Run {
            seed: scenario.seed,
            application: scenario.application.clone(),
            sign_on: scenario.sign_on,
            outage: Outage::None,
            revoked: Vec::new(),
            is_concurrent: false,
            history: History::default(),
        };
        self.runs.lock().unwrap().insert(scenario.seed, run);
    }

    pub(super) fn with_run<T>(&self, seed: u64, change: impl FnOnce(&mut Run) -> T) -> T {
        change(self.runs.lock().unwrap().get_mut(&seed).unwrap())
    }
}

/// Starts a server that lets the run of each request respond to it.
async fn server(runs: &Runs, respond: fn(&mut Run, &ReceivedRequest) -> Script) -> Origin {
    let runs = runs.clone();
    let respond = move |request: &ReceivedRequest| {
        let mut runs = runs.lock().unwrap();
        match seed_of(request).and_then(|seed| runs.get_mut(&seed)) {
            Some(run) => respond(run, request),
            None => {
                let status = if request.path() == "/healthz" {
                    200
                } else {
                    400
                };
                Reply::new(status, "").into_script(request, Duration::ZERO)
            }
        }
    };
    let server = Origin::start_by((Ipv4Addr::LOCALHOST, 0).into(), respond);
    server.await.unwrap()
}

/// Returns the seed in a host such as `app-7.secrets.test`.
fn seed_of(request: &ReceivedRequest) -> Option<u64> {
    let names = ["x-crowdsec-appsec-host", "x-forwarded-host", "host"];
    let mut hosts = names.into_iter().filter_map(|name| request.header(name));
    hosts.find_map(|host| host.split(['-', '.']).nth(1)?.parse().ok())
}

/// Returns a file that consists of its name. Storage calls every object public.
fn send_from_storage(request: &ReceivedRequest) -> Script {
    let mut reply = Reply::new(200, request.path());
    reply.add("cache-control", "public, max-age=3600");
    reply.into_script(request, Duration::ZERO)
}

impl Run {
    pub(super) fn is_revoked(&self, member: Option<&str>) -> bool {
        member.is_some_and(|member| self.revoked.contains(&member))
    }

    pub(super) fn is_origin_down(&self) -> bool {
        matches!(
            self.outage,
            Outage::OriginErrors | Outage::OriginDisconnects
        )
    }

    fn respond(&mut self, role: Role, request: &ReceivedRequest) -> Script {
        let label = format!("{} {}", self.seed, self.history.exchanges.len());
        let mut exchange = Exchange::new(role, request);
        let is_application = matches!(role, Role::Application | Role::Http2Application);
        let reply = match (is_application, self.outage) {
            (true, Outage::OriginErrors | Outage::OriginDisconnects) => Reply::new(503, "down"),
            (true, _) if self.is_revoked(self.application.member(request)) => {
                let mut reply = Reply::new(401, "revoked");
                reply.add("cache-control", "no-store");
                reply
            }
            (true, _) => self.application.respond(&mut exchange, &label),
            (false, Outage::Services) => self.fail_check(request),
            (false, _) => self.sign_on.respond(&mut exchange, &label),
        };
        exchange.status = reply.status;
        self.history.exchanges.push(exchange);
        if is_application && self.outage == Outage::OriginDisconnects {
            return Script::Close;
        }
        reply.into_script(request, OVERLAP_DELAY * u32::from(self.is_concurrent))
    }

    fn inspect(&mut self, request: &ReceivedRequest) -> Script {
        let reply = if self.outage == Outage::Services {
            self.fail_check(request)
        } else {
            services::firewall(request)
        };
        reply.into_script(request, Duration::ZERO)
    }

    fn fail_check(&mut self, request: &ReceivedRequest) -> Reply {
        self.history.failed_checks.extend(visit_of(request));
        Reply::new(503, "down")
    }
}
