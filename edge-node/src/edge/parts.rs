//! The parts of a running node, and the services built from them: the handlers for visitors and the operator,
//! and the workers.

use std::sync::Arc;

use arc_swap::ArcSwap;
use cache::{Cache, policy::refusals::Refusals};
use fetch::{Fetcher, FetcherConfig, Forgeries, Services};
use link::Links;
use membership::Membership;
use metrics::Metrics;
use pages::Pages;
use popularity::announce::Announcer;
use purge_state::{Checks, Purges};
use rule_engine::{Sites, public_endpoints::PublicEndpoints};
use runtime::{clock::Clock, task::SpawnBoxed as _};
use serve::{FloodProtection, floods::Floods};
use tokio::{sync::watch, task::JoinSet};
use upstream::Upstream;

use crate::{
    admin::{Admin, Readiness},
    certificates::Certificates,
    config::{Config, site_files},
    dns::Dns,
    proxy::Proxy,
    telemetry::records::Records,
    trust::TrustState,
    workers::{
        self,
        summaries::{Reports, ReportsParts},
        tunnels::SecretSource,
    },
};

/// The parts of a node: handles, shared among its tasks.
pub(super) struct Parts {
    pub config: Arc<ArcSwap<Config>>,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub cache: Cache,
    pub sites: Arc<ArcSwap<Sites>>,
    pub purges: Purges,
    pub certificates: Certificates,
    pub dns: Dns,
    pub membership: Option<Arc<Membership>>,
    pub upstream: Upstream,
    pub public_endpoints: PublicEndpoints,
    pub refusals: Refusals,
    pub floods: Floods,
    pub protection: FloodProtection,
    /// Objects that differed from the origin's copy in an audit.
    pub mismatches: Forgeries,
    pub records: Records,
    /// The traffic reporter, if there are control planes.
    pub reports: Option<Reports>,
    /// The TLS links to other nodes; `None` on a standalone node.
    pub links: Option<Links>,
    /// The list of untrusted nodes and of control planes; `None` on a standalone node.
    pub trust: Option<TrustState>,
}

impl Parts {
    /// Builds the handler for visitors.
    pub(super) fn proxy(&self, has_http3: bool) -> Proxy {
        let config = self.config.load();
        let offers = config
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.offers.0);
        let cache = self.cache.clone();
        let metrics = self.metrics.clone();
        let services = Services {
            announcer: Announcer::new(self.upstream.clone(), cache, metrics, offers),
            pages: Pages::new(self.purges.clone(), config.cache.page_list_bytes()),
            me: config.id.clone(),
            cache: self.cache.clone(),
            upstream: self.upstream.clone(),
            sites: self.sites.clone(),
            purges: self.purges.clone(),
            endpoints: self.public_endpoints.clone(),
            metrics: self.metrics.clone(),
            clock: self.clock.clone(),
        };
        let current = self.config.clone();
        let fetcher_config = FetcherConfig {
            fills: config.limits.fills,
            transfer_bytes: config.cache.transfer_bytes(),
            audits: config.peer.audits,
            is_one_client: Box::new(move |address| current.load().is_one_client(address)),
        };
        Proxy::new(
            Fetcher::new(services, fetcher_config, self.refusals.clone()),
            &config,
            self.certificates.clone(),
            self.floods.clone(),
            self.records.clone(),
            has_http3.then(|| self.public_endpoints.https_port()),
        )
    }

    /// Builds the traffic reporter, if there are control planes. `run` distinguishes this run of the node from others.
    pub(super) fn reporting(&self, run: u64) -> Option<Reports> {
        let config = self.config.load();
        let membership = self.membership.as_ref();
        let membership = membership.filter(|_| config.has_control_plane())?;
        Some(Reports::new(ReportsParts {
            me: config.id.clone(),
            run,
            data_dir: config.data_dir.clone(),
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            cache: self.cache.clone(),
            upstream: self.upstream.clone(),
            view: membership.view(),
            trust: self.trust.clone(),
            samples: self.records.samples().clone(),
        }))
    }

    /// Builds the handler for the admin listener.
    pub(super) fn admin(&self, ready: watch::Receiver<Readiness>) -> Admin {
        Admin {
            me: self.config.load().id.clone(),
            config: self.config.clone(),
            sites: self.sites.clone(),
            public_endpoints: self.public_endpoints.clone(),
            purges: self.purges.clone(),
            cache: self.cache.clone(),
            upstream: self.upstream.clone(),
            certificates: self.certificates.clone(),
            dns: self.dns.clone(),
            membership: (self.membership.as_ref().map(Arc::downgrade)).unwrap_or_default(),
            links: self.links.clone(),
            trust: self.trust.clone(),
            refusals: self.refusals.clone(),
            mismatches: self.mismatches.clone(),
            samples: self.records.samples().clone(),
            metrics: self.metrics.clone(),
            clock: self.clock.clone(),
            ready,
        }
    }

    /// Starts the background workers. In a cluster, `checks` receives the requests to check for missed purges.
    pub(super) fn spawn_workers(
        &self,
        checks: Option<Checks>,
        readiness: &watch::Sender<Readiness>,
    ) -> JoinSet<()> {
        let membership = &self.membership;
        let upstream = &self.upstream;
        let sites = &self.sites;
        let certificates = &self.certificates;
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(workers::checks::run(upstream.clone(), sites.clone()));
        let data_dir = self.config.load().data_dir.clone();
        tasks.spawn_boxed(self.tunnels_worker());
        tasks.spawn_boxed(workers::address_files::follow(sites.clone(), data_dir));
        tasks.spawn_boxed(workers::geo::follow(sites.clone()));
        tasks.spawn_boxed(workers::cleanup::run(
            sites.clone(),
            upstream.clone(),
            self.metrics.clone(),
            self.records.clone(),
            self.reports.is_some(),
        ));
        tasks.spawn_boxed(self.floods.clone().run_logger());
        if let Some(membership) = membership {
            self.spawn_cluster_workers(membership, &mut tasks);
            tasks.spawn_boxed(workers::uplink::run(
                self.config.clone(),
                upstream.peers.clone(),
                self.metrics.clone(),
                membership.clone(),
            ));
        }
        tasks.spawn_boxed(certificates.clone().run());
        tasks.spawn_boxed(workers::publish::run(
            self.cache.clone(),
            upstream.clone(),
            self.metrics.clone(),
            self.clock.clone(),
            membership.clone(),
        ));
        let (settled, is_settled) = watch::channel(checks.is_none());
        if let (Some(checks), Some(membership)) = (checks, membership) {
            tasks.spawn_boxed(workers::purges::follow(
                self.purges.clone(),
                upstream.clone(),
                membership.clone(),
                self.trust.clone(),
                checks,
                settled,
            ));
        }
        let copies = workers::copies::DataDirRestorer {
            config: self.config.clone(),
            cache: self.cache.clone(),
            purges: self.purges.clone(),
            sites: sites.clone(),
            certificates: certificates.clone(),
            trust: self.trust.clone(),
        };
        tasks.spawn_boxed(copies.run());
        let following = workers::sites::SitesWorker {
            config: self.config.clone(),
            sites: sites.clone(),
            front: self.public_endpoints.clone(),
            membership: membership.clone(),
            copy: site_files::copy_writer(self.config.clone(), sites.clone()),
        };
        tasks.spawn_boxed(following.run(upstream.clone(), is_settled, readiness.clone()));
        tasks
    }

    fn tunnels_worker(&self) -> impl Future<Output = ()> + use<> {
        let config = self.config.load();
        let secrets = match &self.trust {
            Some(trust) if config.has_control_plane() => SecretSource::Listed(trust.clone()),
            _ => SecretSource::Derived(self.sites.clone(), config.data_dir.clone()),
        };
        workers::tunnels::run(self.upstream.clone(), secrets, self.membership.clone())
    }

    /// Starts the cluster workers, except the one for purges.
    fn spawn_cluster_workers(&self, membership: &Arc<Membership>, tasks: &mut JoinSet<()>) {
        let config = self.config.load();
        let upstream = &self.upstream;
        if config.has_control_plane() {
            tasks.spawn_boxed(workers::certificates::follow(
                upstream.clone(),
                self.certificates.clone(),
                membership.clone(),
            ));
            if let Some(trust) = &self.trust {
                let upstream = upstream.clone();
                let trust = trust.clone();
                tasks.spawn_boxed(workers::trust::follow(upstream, trust, membership.clone()));
            }
        }
        if let Some(trust) = &self.trust {
            tasks.spawn_boxed(trust.clone().watch_secret_file());
        }
        if let Some(links) = &self.links {
            tasks.spawn_boxed(links.clone().watch_plain());
        }
        if let Some(reports) = &self.reports {
            tasks.spawn_boxed(reports.clone().run());
        }
        tasks.spawn_boxed(workers::crashes::run(
            config.data_dir.clone(),
            self.clock.clone(),
            membership.clone(),
        ));
        tasks.spawn_boxed(workers::routes::run(upstream.clone(), self.sites.clone()));
        tasks.spawn_boxed(workers::seeds::remember(
            config.id.clone(),
            membership.clone(),
            config.data_dir.clone(),
        ));
    }
}
