//! Construction of a node's parts from its configuration and data directory.

use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use cache::{
    Cache,
    disks::Disks,
    memory::{Memory, budget::Budget},
    store::{OnEvicted, StoreConfig},
};
use crypto::identity::NodeKey;
use link::{Links, LinksParts, PlainLinks};
use membership::{
    Membership, MembershipConfig,
    node::{NodeInfo, Phase, Role},
    view::ClusterView,
};
use metrics::Metrics;
use object::digest::Holdings;
use purge_state::{Checks, PurgeSource, Purges};
use rule_engine::{
    Sites,
    public_endpoints::{PublicEndpoints, PublicEndpointsParts},
};
use runtime::{clock::Clock, process::directory::LockedDir, task::spawn_blocking};
use settings::quantity::Bytes;
use tokio::sync::watch;
use upstream::{Upstream, UpstreamConfig};
use wire::timeouts;

use super::{Addresses, Environment, StartError, advertise::advertise};
use crate::{
    certificates::{Certificates, CertificatesParts},
    config::{Config, site_files},
    telemetry::records::{Records, RecordsParts},
    trust::{TrustParts, TrustState},
    workers,
};

/// Opens the disk and memory cache. `boot_ms` distinguishes this run of the node from earlier ones.
pub(super) async fn cache(config: &Config, boot_ms: u64) -> Result<Cache, StartError> {
    let holdings = Arc::new(Mutex::new(Holdings::new(boot_ms)));
    let held = holdings.clone();
    let on_evicted: OnEvicted = Arc::new(move |keys| {
        let mut held = runtime::sync::locked(&held);
        keys.iter().for_each(|key| {
            held.remove(*key);
        });
    });
    let store = |dir: &Path, size: Bytes| StoreConfig {
        dir: dir.to_owned(),
        disk_bytes_max: size.0,
        table_bytes_max: config.cache.table_bytes(size),
        queue_bytes: config.cache.queue_bytes(),
        read_threads: config.cache.disk_threads,
    };
    let data_dir = store(&config.data_dir, config.cache.disk);
    let volumes = config.cache.volume.iter();
    let volumes: Vec<_> = volumes.map(|one| store(&one.dir, one.size)).collect();
    let opening = move || Disks::open(&data_dir, &volumes, &on_evicted, boot_ms);
    let disks = spawn_blocking(opening).await??;
    let is_name_server = !config.listen.dns.is_empty();
    let mut memory = Memory::new(config.cache.tier_bytes(is_name_server));
    memory.budget = Budget::new(config.cache.budget_bytes());
    Ok(Cache::new(
        memory,
        disks,
        holdings,
        config.cache.object_max.0,
    ))
}

/// Loads the sites from the configuration file, or those last received from a control plane.
pub(super) async fn sites(config: &Config) -> Result<Arc<ArcSwap<Sites>>, StartError> {
    let config = config.clone();
    let sites = spawn_blocking(move || site_files::load(&config)).await??;
    Ok(Arc::new(ArcSwap::from_pointee(sites)))
}

/// Creates the request records and opens the access log that reads them.
pub(super) async fn records(
    config: &Config,
    sites: &Arc<ArcSwap<Sites>>,
    clock: &Clock,
    metrics: &Arc<Metrics>,
) -> Result<Records, StartError> {
    let records = Records::new(RecordsParts {
        me: config.id.clone(),
        sites: sites.clone(),
        metrics: metrics.clone(),
        clock: clock.clone(),
    });
    let log = records.open(config.access_log.as_ref()).await;
    records.log_to(log.map_err(StartError::AccessLog)?);
    Ok(records)
}

/// Opens the purge state. In a cluster, also returns the receiver of purge check requests.
pub(super) async fn purges(
    config: &Config,
    held: Arc<LockedDir>,
    sites: &Arc<ArcSwap<Sites>>,
    clock: &Clock,
) -> Result<(Purges, Option<Checks>), StartError> {
    let sites = sites.clone();
    let clock = clock.clone();
    let dir = config.data_dir.clone();
    let scopes_max = config.cache.purge_scopes;
    let source = match &config.cluster {
        None => PurgeSource::Itself,
        Some(_) if config.has_control_plane() => PurgeSource::ControlPlane,
        Some(_) => PurgeSource::Peers,
    };
    let opening = move || Purges::open(&dir, Some(held), scopes_max, source, sites, clock);
    let opened = spawn_blocking(opening).await?;
    let (purges, checks) = opened.map_err(StartError::Purges)?;
    Ok((purges, config.cluster.is_some().then_some(checks)))
}

/// Opens the certificates from the configuration and the data directory, and prepares for ordering new ones.
pub(super) async fn certificates(
    config: &Config,
    sites: &Arc<ArcSwap<Sites>>,
    environment: &Environment,
    metrics: &Arc<Metrics>,
) -> Result<Certificates, StartError> {
    let parts = CertificatesParts {
        is_standalone: !config.has_control_plane(),
        serves_https: config.listen.https.is_some(),
        data_dir: config.data_dir.clone(),
        sites: sites.clone(),
        net: environment.net.clone(),
        clock: environment.clock.clone(),
        metrics: metrics.clone(),
    };
    let files = config.certificates.clone();
    let acme = config.acme.clone();
    let opened = Certificates::open(files, acme, parts).await;
    opened.map_err(StartError::Certificate)
}

/// Opens the key that identifies this node to others, in a cluster.
pub(super) async fn key(config: &Config) -> Result<Option<NodeKey>, StartError> {
    if config.cluster.is_none() {
        return Ok(None);
    }
    let dir = config.data_dir.clone();
    let opened = spawn_blocking(move || NodeKey::open_or_temporary(&dir)).await?;
    opened.map(Some).map_err(StartError::Key)
}

/// Creates the links to other nodes, in a cluster.
pub(super) fn links(config: &Config, key: Option<NodeKey>, view: &View) -> Option<Links> {
    let cluster = config.cluster.as_ref()?;
    Some(Links::new(LinksParts {
        me: config.id.clone(),
        key: key?,
        secret: cluster.secret.clone(),
        plain: cluster.plain_links,
        view: view.clone(),
        reach: cluster.reach.clone(),
    }))
}

/// Opens the list of trusted nodes, in a cluster.
pub(super) async fn trust(
    config: &Config,
    environment: &Environment,
    links: Option<&Links>,
    membership: Option<&Arc<Membership>>,
    cache: &Cache,
    upstream: &Upstream,
) -> Option<TrustState> {
    let cluster = config.cluster.as_ref()?;
    let parts = TrustParts {
        me: config.id.clone(),
        links: links?.clone(),
        membership: Arc::downgrade(membership?),
        cache: cache.clone(),
        secret: cluster.secret.clone(),
        clock: environment.clock.clone(),
        net: environment.net.clone(),
        control_planes: upstream.control_planes.bases.clone(),
        configured: cluster.control_planes.clone(),
        allows_plaintext: cluster.plain_links == PlainLinks::Any,
    };
    Some(TrustState::open(&config.data_dir, parts).await)
}

/// Returns the information that this node gossips about itself, without its addresses.
pub(super) fn node_info(
    config: &Config,
    replaces_another: bool,
    sites: &ArcSwap<Sites>,
    cache: &Cache,
    purges: &Purges,
) -> NodeInfo {
    NodeInfo {
        region: config.region.clone(),
        location: config.location,
        // To other nodes, an upgraded node appears to have been ready all along.
        phase: if replaces_another {
            Phase::Ready
        } else {
            Phase::Starting
        },
        sites_version: sites.load().version(),
        capacity_bytes: config.cache.disk_bytes(),
        digest: Some(cache.digest().version()),
        purged: purges.applied(),
        ..NodeInfo::new(config.id.clone(), Role::Edge)
    }
}

/// Returns the ports and schemes on which visitors reach this node.
pub(super) fn public_endpoints(
    config: &Config,
    listening: &Addresses,
    certificates: &Certificates,
) -> PublicEndpoints {
    PublicEndpoints::new(PublicEndpointsParts {
        http_port: listening.http.port(),
        https_port: listening.https.map(|https| https.port()),
        http_advertised: config.advertise.http.clone(),
        https_advertised: config.advertise.https.clone(),
        trusts_proxies: config.listen.has_proxies(),
        identities: Some(Arc::new(certificates.clone())),
    })
}

/// The newest view of the cluster.
pub(super) type View = watch::Receiver<Arc<ClusterView>>;

/// Joins gossip as `me`, in a cluster. `boot_ms` distinguishes this run of the node from earlier ones, as in
/// [`cache()`].
pub(super) async fn join(
    config: &Config,
    environment: &Environment,
    mut me: NodeInfo,
    boot_ms: u64,
    sites: &ArcSwap<Sites>,
    listening: &Addresses,
) -> Result<(Option<Arc<Membership>>, View), StartError> {
    let Some(cluster) = &config.cluster else {
        let (_, view) = watch::channel(Arc::new(ClusterView::new([me])));
        return Ok((None, view));
    };
    let gossip = config.listen.gossip.ip();
    advertise(&mut me, &config.advertise, listening, gossip)?;
    let named = sites.load().as_ref().clone().with_own_names(&me);
    sites.store(Arc::new(named));
    let joining = MembershipConfig {
        cluster_name: cluster.name.clone(),
        me,
        generation: boot_ms,
        listen: config.listen.gossip,
        advertise: config.advertise.gossip.clone().unwrap_or_default(),
        seeds: workers::seeds::with_remembered(&cluster.seeds, &config.data_dir),
        secret: cluster.secret.clone(),
        interval: cluster.gossip_interval,
        margin: timeouts::GOSSIP_MARGIN.get(),
    };
    let net = environment.net.clone();
    let clock = environment.clock.clone();
    let membership = Membership::join(joining, net, clock).await?;
    let view = membership.view();
    Ok((Some(Arc::new(membership)), view))
}

/// Creates the clients for peers, shields, origins and control planes.
pub(super) fn connect(
    config: &Config,
    environment: &Environment,
    view: View,
    links: Option<Links>,
    sites: &ArcSwap<Sites>,
    certificates: &Certificates,
    metrics: &Arc<Metrics>,
) -> Upstream {
    let cluster = config.cluster.as_ref();
    let certificates = certificates.clone();
    Upstream::new(UpstreamConfig {
        me: config.id.clone(),
        secret: cluster.map(|c| c.secret.clone()),
        net: environment.net.clone(),
        links,
        clock: environment.clock.clone(),
        distances: environment.distances.clone(),
        view,
        control_planes: cluster
            .map(|c| c.control_planes.clone())
            .unwrap_or_default(),
        sites_version: sites.load().copy_version(),
        data_dir: config.data_dir.clone(),
        reach: cluster.map(|c| c.reach.clone()).unwrap_or_default(),
        certificates: Arc::new(move |name| certificates.named(name)),
        link_window: config.cache.link_window(),
        window_budget: config.cache.window_budget(),
        two_witnesses: config.peer.witnesses == 2,
        shares_headers: config.peer.share_headers,
        events: metrics.clone(),
    })
}
