//! This edge's part in steering by DNS: the addresses that it [announces](announce); the [`name_server`] and its
//! [`sockets`], if it is one; the share of visitors that it is [`shedding`]; and the [`sampler`] of its visitors'
//! round-trip times and [`locations`]. The decisions are in the [`steering`] crate.

mod announce;
mod locations;
mod name_server;
mod sampler;
mod shedding;
mod sockets;

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use geo::GeoError;
use membership::{Membership, node::NodeId};
use metrics::Metrics;
use rule_engine::Sites;
use runtime::{
    clock::Clock,
    conditions::Condition,
    net::Net,
    process::{
        json_file,
        metrics::{as_i64, raise_all},
    },
    sync::locked,
    task::{SpawnBoxed as _, spawn_blocking},
};
use serde::{Deserialize, Serialize};
use steering::{
    dns::server::NameServer,
    health::{
        Edge,
        monitor::{Monitor, UPDATE_INTERVAL},
        votes::should_vote,
    },
    learning::{Measurement, samples::Samples},
    load::meter::Meter,
    table::Table,
};
use tokio::{task::JoinSet, time::sleep};
use tracing::warn;
use upstream::Upstream;
use wire::Zone;

pub(crate) use self::{
    announce::public_addresses, name_server::NameServerSetup, sockets::NameServerSockets,
};
use self::{locations::Locations, sampler::VisitQueue, shedding::Usage};
use crate::{certificates::Certificates, config::Config, trust::TrustState};

/// The file in the data directory with the [`SavedState`].
const FILE: &str = "steering.json";
/// Interval between checks whether the cluster has a zone, or needs this edge's votes.
const ZONE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between saves. A crash loses the traffic of this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The steering state of this edge. A cloneable handle.
#[derive(Clone)]
pub(crate) struct Dns(Arc<Shared>);

struct Shared {
    parts: DnsParts,
    server: Arc<NameServer>,
    /// The locations of addresses, once a zone needs them.
    locations: ArcSwapOption<Locations>,
    visits: VisitQueue,
    samples: Mutex<Samples>,
    usage: Mutex<Usage>,
    /// The edges that the name server knows.
    edges: ArcSwap<Vec<Edge>>,
}

/// Arguments of [`Dns::open`].
pub(crate) struct DnsParts {
    /// The configuration, in its newest version.
    pub config: Arc<ArcSwap<Config>>,
    /// The sites served.
    pub sites: Arc<ArcSwap<Sites>>,
    /// The certificates, with which control planes distribute the zone.
    pub certificates: Certificates,
    /// The list of untrusted nodes.
    pub trust: Option<TrustState>,
    /// The client for requests to peers.
    pub upstream: Upstream,
    /// The counters of this process's traffic.
    pub meter: Meter,
    /// Metrics of the process.
    pub metrics: Arc<Metrics>,
    /// The network, for probes.
    pub net: Arc<dyn Net>,
    /// The address of the HTTP listener.
    pub listening: IpAddr,
    /// The wall clock.
    pub clock: Clock,
}

/// The state that outlasts a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SavedState {
    /// When the state was saved, in Unix milliseconds.
    at_ms: u64,
    usage: Usage,
    edges: Vec<Edge>,
}

/// The file in the data directory with this edge's measurements. It is larger, and saved less often.
const MEASUREMENTS_FILE: &str = "round-trips.json";
/// The measurements are saved with one in this many saves.
const SAVES_PER_MEASUREMENTS: u32 = 60;

impl Dns {
    /// Loads the state of the last run.
    pub(crate) async fn open(parts: DnsParts) -> Self {
        let config = parts.config.load_full();
        let saved: SavedState = read(config.data_dir.join(FILE)).await;
        let mut samples = Samples::new(rand::random());
        samples
            .measurements
            .extend(read::<Vec<_>>(config.data_dir.join(MEASUREMENTS_FILE)).await);
        let age = Duration::from_millis(parts.clock.unix_ms().saturating_sub(saved.at_ms));
        let edges = if age < steering::health::MEMORY {
            saved.edges
        } else {
            Vec::new()
        };
        let config = parts.config.clone();
        let limit = move |from| config.load().limits.dns_responses_max(from);
        Self(Arc::new(Shared {
            server: Arc::new(NameServer::new(Box::new(limit))),
            locations: ArcSwapOption::empty(),
            visits: VisitQueue::default(),
            samples: Mutex::new(samples),
            usage: Mutex::new(saved.usage),
            edges: ArcSwap::from_pointee(edges),
            parts,
        }))
    }

    /// Starts the background tasks of an edge in a cluster.
    pub(crate) fn spawn(
        &self,
        membership: &Arc<Membership>,
        name_server: Option<NameServerSetup>,
        tasks: &mut JoinSet<()>,
    ) {
        if let Some(setup) = name_server {
            self.0.locations.store(Some(Arc::new(setup.locations)));
            tasks.spawn_boxed(name_server::run(
                self.clone(),
                membership.clone(),
                setup.sockets,
            ));
        } else {
            tasks.spawn_boxed(self.clone().vote(membership.clone()));
        }
        tasks.spawn_boxed(announce::run(self.clone(), membership.clone()));
        tasks.spawn_boxed(shedding::run(self.clone(), membership.clone()));
        tasks.spawn_boxed(self.clone().save_periodically());
        let dns = self.clone();
        let membership = membership.clone();
        tasks.spawn_boxed(async move {
            while dns.zone().1.is_none() {
                sleep(ZONE_CHECK_INTERVAL).await;
            }
            tokio::join!(dns.follow_geo(), sampler::run(&dns, &membership));
        });
    }

    /// Probes the edges whenever this edge is among the voters.
    async fn vote(self, membership: Arc<Membership>) {
        let parts = &self.0.parts;
        let view = membership.view();
        let me = parts.config.load().id.clone();
        loop {
            let mut monitor = Monitor::new(me.clone(), parts.net.clone(), Vec::new());
            while should_vote(&me, &view.borrow()) {
                monitor.update(&membership, &self.untrusted());
                sleep(UPDATE_INTERVAL).await;
            }
            membership.update(|me| (me.steering.probes, me.steering.failing) = (false, Vec::new()));
            let slowdown = view.borrow().slowdown();
            sleep(ZONE_CHECK_INTERVAL * slowdown).await;
        }
    }

    fn untrusted(&self) -> BTreeSet<NodeId> {
        let trust = self.0.parts.trust.as_ref().map(TrustState::current);
        trust.unwrap_or_default().untrusted().cloned().collect()
    }

    /// Returns the version of the certificate set, and the zone.
    fn zone(&self) -> (u64, Option<Arc<Zone>>) {
        let (version, distributed) = self.0.parts.certificates.zone();
        (
            version,
            distributed.or_else(|| self.0.parts.config.load().zone.clone()),
        )
    }

    /// Returns the table of the name server; `None` if this edge is none, or is not ready.
    pub(crate) fn table(&self) -> Option<Arc<Table>> {
        Some(self.0.server.authority.load().as_ref()?.table.clone())
    }

    /// Returns this edge's measurements that are newer than a version.
    pub(crate) fn measurements(&self, since: u64) -> Vec<Measurement> {
        locked(&self.0.samples).measurements.since(since)
    }

    /// Copies the state into the metrics.
    pub(crate) fn refresh_metrics(&self) {
        let metrics = &self.0.parts.metrics.dns;
        let config = self.0.parts.config.load();
        let usage = *locked(&self.0.usage);
        metrics.shed.set(usage.shed_percent().into());
        metrics.used.set(as_i64(usage.bytes));
        metrics.allowance.set(as_i64(config.traffic.allowance.0));
        if config.listen.dns.is_empty() {
            return;
        }
        raise_all(&metrics.queries, &self.0.server.counts());
        metrics.address_up.reset();
        for edge in self.0.edges.load().iter() {
            for address in &edge.addresses {
                let gauge = metrics
                    .address_up
                    .with_label_values(&[edge.id.as_str(), &address.to_string()]);
                gauge.set(edge.up.contains(address).into());
            }
        }
    }

    /// Loads the geo database, and loads it again when its file or the configuration changes.
    async fn follow_geo(&self) {
        let shared = self.0.clone();
        let renew = move || shared.renew_geo();
        if let Ok(Err(error)) = spawn_blocking(renew.clone()).await {
            warn!(%error, "cannot load the geo database; visitors' round trips are not measured");
            Condition::Reload.set("the geo database", Some(error));
        }
        geo::reload_periodically(renew).await;
    }

    async fn save_periodically(self) {
        let mut has_failed = false;
        for count in 1.. {
            sleep(SAVE_INTERVAL).await;
            let saved = self.write(count % SAVES_PER_MEASUREMENTS == 0).await;
            if let (Err(error), false) = (&saved, has_failed) {
                warn!(%error, "cannot save the traffic count and the steering state to disk");
            }
            Condition::Write.set("the steering state", saved.as_ref().err());
            has_failed = saved.is_err();
        }
    }

    /// Saves the state for the next process.
    pub(crate) async fn save(&self) {
        if let Err(error) = self.write(true).await {
            warn!(%error, "cannot save the traffic count and the steering state to disk");
        }
    }

    async fn write(&self, with_measurements: bool) -> io::Result<()> {
        let config = self.0.parts.config.load_full();
        if config.traffic.allowance.0 == 0 && self.zone().1.is_none() {
            return Ok(());
        }
        let usage = shedding::count(self);
        let edges = Vec::clone(&self.0.edges.load());
        let state = SavedState {
            at_ms: self.0.parts.clock.unix_ms(),
            usage,
            edges,
        };
        let measurements = with_measurements.then(|| self.measurements(0));
        let write = move || {
            json_file::write(&config.data_dir.join(FILE), &state)?;
            measurements.map_or(Ok(()), |all| {
                json_file::write(&config.data_dir.join(MEASUREMENTS_FILE), &all)
            })
        };
        spawn_blocking(write).await?
    }
}

impl Shared {
    /// Switches to a newer geo database, if there is one, and returns its description. Blocking.
    fn renew_geo(&self) -> Result<Option<String>, GeoError> {
        let config = self.parts.config.load_full();
        let current = self.locations.load_full();
        let is_name_server = !config.listen.dns.is_empty();
        let renewed = Locations::renew(current.as_deref(), &config.database, is_name_server)?;
        Ok(renewed.and_then(|(new, description)| {
            self.locations.store(Some(Arc::new(new)));
            description
        }))
    }
}

/// Reads a file of the last run. Without it, the edge starts from nothing.
async fn read<T: serde::de::DeserializeOwned + Default + Send + 'static>(file: PathBuf) -> T {
    let reading = move || json_file::read_or_default(&file, "the saved steering state");
    spawn_blocking(reading).await.unwrap_or_default()
}
