//! Runs the name server: keeps its records and its table in step with the sites, gossip, probes and measurements.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use geo::{Database, GeoError};
use membership::{
    Membership,
    node::{NodeId, NodeInfo},
};
use rule_engine::Sites;
use runtime::task::spawn_blocking;
use steering::{
    dns::{records::Records, response::Authority},
    health::monitor::{Monitor, UPDATE_INTERVAL},
    learning::{MEASUREMENTS_BYTES_MAX, Measurement, Measurements},
    table::{self, Inputs, Table, atlas::Atlas},
};
use tokio::{sync::watch, time::sleep};
use tracing::debug;
use wire::{LocatedNetwork, Zone};

use super::{Dns, NameServerSockets, locations::Locations};

/// Interval between fetches of the edges' new measurements.
const PULL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent fetches.
const PULLS_MAX: usize = 8;
/// Old measurements are dropped in one of this many rounds of fetches.
const ROUNDS_PER_EXPIRY: u64 = 720;

type MeasurementsByEdge = BTreeMap<NodeId, Arc<Measurements>>;

/// The parts of a name server that are prepared while an older process still serves.
pub(crate) struct NameServerSetup {
    pub(super) sockets: NameServerSockets,
    pub(super) locations: Locations,
}

impl NameServerSetup {
    /// Reads the whole geo database. Blocks for about a second.
    pub(crate) fn new(sockets: NameServerSockets, database: &Database) -> Result<Self, GeoError> {
        let locations = Locations::open(database, true)?;
        Ok(Self { sockets, locations })
    }
}

/// Runs until the future is dropped.
pub(super) async fn run(dns: Dns, membership: Arc<Membership>, sockets: NameServerSockets) {
    let measurements = watch::Sender::default();
    let me = dns.0.parts.config.load().id.clone();
    let remembered = Vec::clone(&dns.0.edges.load());
    let mut updater = Updater {
        monitor: Monitor::new(me, dns.0.parts.net.clone(), remembered),
        measurements: measurements.subscribe(),
        atlas: None,
        records: None,
        table: None,
    };
    // Queries wait in the sockets until the first table is ready, so that an upgrade fails none.
    updater.update(&dns, &membership).await;
    let update = async {
        loop {
            sleep(UPDATE_INTERVAL).await;
            updater.update(&dns, &membership).await;
        }
    };
    tokio::join!(
        sockets.serve(&dns, &membership),
        update,
        follow_measurements(&dns, &membership, &measurements),
    );
}

/// The data of the name server, each part with the inputs that it was built from.
struct Updater {
    monitor: Monitor,
    measurements: watch::Receiver<MeasurementsByEdge>,
    atlas: Option<(Arc<Atlas>, Vec<LocatedNetwork>, Arc<Atlas>)>,
    records: Option<(Arc<Zone>, Arc<Sites>, Arc<Records>)>,
    table: Option<Arc<Table>>,
}

impl Updater {
    async fn update(&mut self, dns: &Dns, membership: &Membership) {
        let parts = &dns.0.parts;
        let view = membership.view().borrow().clone();
        let edges = self.monitor.update(membership, &dns.untrusted()).to_vec();
        dns.0.edges.store(Arc::new(edges.clone()));
        let measurements = self.measurements.borrow().clone();
        let config = parts.config.load_full();
        let secret = config.cluster.as_ref().filter(|_| !measurements.is_empty());
        let draw = secret.map_or(0, |cluster| {
            table::draw(cluster.secret.steering_seed(), parts.clock.unix_ms())
        });

        let (version, zone) = dns.zone();
        let sites = parts.sites.load_full();
        let has_sites = sites.version() != 0 || !sites.is_empty();
        // The owner's records are served before the cluster has its first site.
        let awaits_sites = |zone: &Zone| {
            zone.records.is_empty() || view.nodes().any(|node| node.sites_version != 0)
        };
        let zone = zone.filter(|zone| has_sites || !awaits_sites(zone));
        let authority = match zone.zip(dns.0.locations.load_full()) {
            Some((zone, locations)) => {
                self.authority(
                    zone,
                    sites,
                    locations.atlas.clone(),
                    Inputs {
                        edges,
                        measurements,
                        draw,
                    },
                )
                .await
            }
            None => None,
        };
        let version = if authority.is_some() { version } else { 0 };
        dns.0.server.authority.store(authority.map(Arc::new));
        membership.update(|me| me.steering.zone_version = version);
    }

    /// Builds the parts whose inputs have changed.
    async fn authority(
        &mut self,
        zone: Arc<Zone>,
        sites: Arc<Sites>,
        database: Arc<Atlas>,
        inputs: Inputs,
    ) -> Option<Authority> {
        let is_outdated = |(of_database, networks, _): &mut (_, _, _)| {
            !Arc::ptr_eq(of_database, &database) || *networks != zone.networks
        };
        self.atlas.take_if(is_outdated);
        let (.., atlas) = self.atlas.get_or_insert_with(|| {
            let atlas = Arc::new(database.with_networks(&zone.networks));
            (database, zone.networks.clone(), atlas)
        });
        if !self
            .table
            .as_ref()
            .is_some_and(|table| table.is_current(atlas, &inputs))
        {
            let atlas = atlas.clone();
            self.table = spawn_blocking(move || Arc::new(Table::new(atlas, inputs)))
                .await
                .ok();
        }
        let is_current = |(of_zone, of_sites, _): &(_, _, _)| {
            Arc::ptr_eq(of_zone, &zone) && Arc::ptr_eq(of_sites, &sites)
        };
        if !self.records.as_ref().is_some_and(is_current) {
            let build = move || {
                let records = Records::new(
                    &zone,
                    sites.all().flat_map(|site| &site.hosts).map(String::as_str),
                )?;
                Some((zone, sites, Arc::new(records)))
            };
            self.records = spawn_blocking(build).await.ok().flatten();
        }
        Some(Authority {
            records: self.records.as_ref()?.2.clone(),
            table: self.table.clone()?,
        })
    }
}

/// Fetches the new measurements of each edge that announces some.
async fn follow_measurements(
    dns: &Dns,
    membership: &Membership,
    published: &watch::Sender<MeasurementsByEdge>,
) {
    for round in 1_u64.. {
        let view = membership.view().borrow().clone();
        let mut all = published.borrow().clone();
        let mut pulls = Vec::new();
        for node in view.nodes() {
            let since = all.get(&node.id).map_or(0, |known| known.version());
            if node.steering.measured > since {
                pulls.push(pull(dns, node, since));
            }
        }
        let pulled: Vec<_> = stream::iter(pulls)
            .buffer_unordered(PULLS_MAX)
            .collect()
            .await;
        for (edge, new) in pulled.into_iter().flatten() {
            Arc::make_mut(all.entry(edge).or_default()).extend(new);
        }
        if round.is_multiple_of(ROUNDS_PER_EXPIRY) {
            all.retain(|edge, _| view.node(edge).is_some());
            all.values_mut()
                .for_each(|known| Arc::make_mut(known).expire(dns.0.parts.clock.unix_ms()));
        }
        published.send_replace(all);
        sleep(PULL_INTERVAL).await;
    }
}

async fn pull(dns: &Dns, edge: &NodeInfo, since: u64) -> Option<(NodeId, Vec<Measurement>)> {
    let peers = &dns.0.parts.upstream.peers;
    if edge.id == *peers.me() {
        return Some((edge.id.clone(), dns.measurements(since)));
    }
    let path = format!("{}?since={since}", wire::ROUND_TRIPS);
    let pulled = peers.fetch_json(edge, &path, MEASUREMENTS_BYTES_MAX).await;
    let pulled =
        pulled.inspect_err(|error| debug!(edge = %edge.id, %error, "cannot fetch measurements"));
    Some((edge.id.clone(), pulled.ok()?))
}
