//! Builds a control plane in dependency order: files, store, registries, listeners, gossip.

use std::{collections::HashMap, io, mem, net::SocketAddr, path::Path, sync::Arc};

use crypto::{
    identity::{KEY_FILE, NodeKey},
    secret::{load_or_generate, local::SECRET_FILE},
};
use link::{Links, LinksParts, auth::Signer};
use membership::{
    Membership, MembershipConfig,
    node::{NodeInfo, Phase, Role},
};
use runtime::{
    clock::Clock,
    net::{Listener, Net},
    task::spawn_blocking,
};
use serde::Deserialize;
use tokio::sync::watch;
use tracing::{info, warn};
use wire::timeouts;

use super::{Control, Environment, Listeners, StartError};
use crate::{
    access::keyring::Keyring,
    api::{App, RequestState, live::Live},
    certificates::{Certificates, identities::TlsIdentities},
    config::{Config, EMBEDDED_STORE, ListenSection, StoreAddress},
    doctor::Doctor,
    journal::Journal,
    metrics::Metrics,
    nodes::{
        dns::Dns,
        edge_client::EdgeClient,
        misbehaviour_reports::Accusations,
        topology::{Topology, geolocation::Geolocator},
    },
    purge_log::{PurgeLog, known_edges::KnownEdges, receipts::Receipts},
    sites::{Sites, SitesParts},
    store::{EtcdConfig, Store, data_dir::DataDir},
    trust::{
        self, TrustStore, delivery::Delivery, invitations::Invitations, proxied::EnvelopeSenders,
        rotation::Rotation,
    },
    usage::Usage,
    warm::Warming,
};

/// The file in which the first preview release kept its sites, before there was a store.
const LEGACY_SITES_FILE: &str = "sites.json";

impl Control {
    /// Locks the data directory, opens the store, binds the listeners and joins gossip.
    ///
    /// # Errors
    ///
    /// Returns the problem in the configuration or on this machine, with the configuration key that it concerns.
    pub async fn build(mut config: Config, environment: Environment) -> Result<Self, StartError> {
        let Environment { net, clock } = environment.clone();
        let files = Files::open(&config, &clock).await?;
        info!(database = files.places.describe(), "geolocation configured");
        let store = open_store(&config.store, &files.data_dir, net.clone()).await?;
        if let Some(unused) = config.unused_store()
            && store.is_new().await?
        {
            return Err(StartError::UnusedStore(unused));
        }
        let registries = Registries::open(&mut config, &store, &files, &clock).await?;

        let listeners = Listeners::open(&net, &config.listen).await?;
        let me = registries.node_info(&config, &files.key);
        let gossip_ahead_s = Arc::default();
        let gossip_clock = clock.clone().shifted(Arc::clone(&gossip_ahead_s));
        let membership = join_gossip(&config, me, &listeners, environment, gossip_clock).await?;
        let links = links(&config, files.key, &membership);
        // Apply the trust lists before the first request.
        trust::apply(&registries.trust.snapshot(), &links, &membership);

        let edges = edge_client(&config, net, clock.clone(), links);
        let (topology, nodes) = watch::channel(Arc::new(Topology::default()));
        let receipts = Arc::new(Receipts::new(clock.clone(), config.gossip_interval));
        let rotation =
            registries.rotation(&config, &files.data_dir, &edges, &nodes, &receipts, &clock);
        let invitations = Invitations::new(store.clone(), config.secret.clone(), clock.clone());
        let app = Arc::new(App {
            requests: RequestState::new(config.secret.clone()),
            config,
            topology: nodes,
            places: Arc::new(files.places),
            metrics: Arc::new(Metrics::new()),
            identities: TlsIdentities::new(registries.sites.subscribe(), clock.clone()),
            store: store.clone(),
            sites: registries.sites,
            certificates: registries.certificates,
            invitations,
            journal: Journal::new(store.clone()),
            trust: registries.trust,
            rotation,
            purge_log: PurgeLog::new(store, clock.clone()),
            receipts,
            known_edges: registries.known_edges,
            warming: files.warming,
            edges,
            dns: files.dns,
            doctor: Doctor::new(clock.clone()),
            accusations: Accusations::default(),
            live: Live::default(),
            usage: files.usage,
            keyring: registries.keyring,
            gossip: membership.stats(),
            gossip_ahead_s,
            clock,
        });
        Ok(Self {
            app,
            topology,
            membership,
            listeners,
            data_dir: files.data_dir,
        })
    }
}

fn edge_client(config: &Config, net: Arc<dyn Net>, clock: Clock, links: Links) -> EdgeClient {
    EdgeClient {
        net,
        signer: Signer::new(config.secret.clone(), config.id.clone()),
        clock,
        links,
    }
}

/// The state that is read from files at startup.
struct Files {
    data_dir: Arc<DataDir>,
    /// The version in [`LEGACY_SITES_FILE`]; 0 if there is no such file.
    sites_version: u64,
    places: Geolocator,
    dns: Dns,
    warming: Warming,
    usage: Usage,
    /// The key that identifies this node to others.
    key: NodeKey,
}

impl Files {
    async fn open(config: &Config, clock: &Clock) -> Result<Self, StartError> {
        let config = config.clone();
        let clock = clock.clone();
        let opening = move || {
            let data_dir = Arc::new(DataDir::open(&config.data_dir)?);
            let read = if config.keeps_secret {
                load_or_generate(&config.data_dir).map_err(file_error(SECRET_FILE))?
            } else {
                config.secret.clone()
            };
            // Update the secret in place, because all components share it. The previous process may have received a new
            // secret after the configuration was read.
            config.secret.reload(&read, &config.data_dir)?;
            let database = config.database.open()?;
            let sites_version = sites_version(&data_dir)?;
            let warming = Warming::open(data_dir.clone(), clock.clone());
            let warming = warming.map_err(file_error("warm-*.json"))?;
            let usage = Usage::open(data_dir.clone(), config.id.clone(), clock);
            let usage = usage.map_err(file_error("usage"))?;
            let key = NodeKey::open_or_temporary(&config.data_dir);
            let key = key.map_err(file_error(KEY_FILE))?;
            Ok(Self {
                key,
                data_dir,
                sites_version,
                dns: Dns::new(config.dns.resolver, &config.dns.command),
                places: Geolocator::new(config.networks, database),
                warming,
                usage,
            })
        };
        let opened = spawn_blocking(opening).await;
        opened.expect("reading files neither panics nor is aborted")
    }
}

/// Returns a function that adds the name of a file in the data directory to an I/O error.
fn file_error(name: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::File { name, source }
}

fn sites_version(dir: &DataDir) -> Result<u64, StartError> {
    #[derive(Deserialize)]
    struct LegacySites {
        version: u64,
    }
    let before = dir
        .read(LEGACY_SITES_FILE)
        .map_err(file_error(LEGACY_SITES_FILE))?;
    let read = |bytes: Vec<u8>| serde_json::from_slice::<LegacySites>(&bytes).ok();
    Ok(before.and_then(read).map_or(0, |before| before.version))
}

pub(crate) async fn open_store(
    address: &StoreAddress,
    dir: &DataDir,
    net: Arc<dyn Net>,
) -> Result<Store, StartError> {
    match address {
        StoreAddress::Embedded => {
            let dir = dir.subdirectory(EMBEDDED_STORE);
            let opened = spawn_blocking(move || Store::embedded(Path::new(&dir))).await;
            let opened = opened.expect("opening neither panics nor is aborted");
            opened.map_err(StartError::Store)
        }
        StoreAddress::Etcd(config) => Ok(Store::etcd(EtcdConfig::clone(config), net).await?),
    }
}

/// The state that is loaded from the store at startup.
struct Registries {
    trust: TrustStore,
    keyring: Keyring,
    certificates: Certificates,
    sites: Sites,
    known_edges: KnownEdges,
}

impl Registries {
    async fn open(
        config: &mut Config,
        store: &Store,
        files: &Files,
        clock: &Clock,
    ) -> Result<Self, StartError> {
        if files.sites_version == 0 {
            TrustStore::identify_new_store(store, clock).await?;
        }
        let trust = TrustStore::open(store.clone(), clock.clone()).await?;
        if trust.has_replaced(&config.secret) {
            return Err(StartError::OutdatedSecret);
        }
        let keyring = Keyring::open(store.clone(), clock.clone()).await;
        let keyring = keyring.map_err(StartError::Tokens)?;
        if let Err(error) = keyring.apply_reset(&files.data_dir).await {
            // Startup continues: the admin token reset is retried in the background.
            warn!(%error, "cannot apply the token reset yet");
        }
        let open = || Certificates::open(store.clone(), config.secret.clone(), clock.clone());
        // The first snapshot that edges can pull must have the re-encrypted keys.
        open().await?.reseal_now().await;
        let certificates = open().await?;
        certificates.set_zone(&config.dns).await?;
        let parts = SitesParts {
            store: store.clone(),
            me: config.id.clone(),
            configured: mem::take(&mut config.sites),
            private: config.private_origins.clone(),
            secret: config.secret.clone(),
            version_before: files.sites_version,
            clock: clock.clone(),
        };
        let sites = Sites::open(parts).await?;
        Ok(Self {
            trust,
            keyring,
            certificates,
            sites,
            known_edges: KnownEdges::open(store.clone()).await?,
        })
    }

    /// Builds the task that rotates the cluster secret.
    fn rotation(
        &self,
        config: &Config,
        data_dir: &Arc<DataDir>,
        edges: &EdgeClient,
        topology: &watch::Receiver<Arc<Topology>>,
        receipts: &Arc<Receipts>,
        clock: &Clock,
    ) -> Rotation {
        let delivery = Delivery {
            trust_store: self.trust.clone(),
            me: config.id.clone(),
            secret: config.secret.clone(),
            data_dir: data_dir.clone(),
            edges: edges.clone(),
            topology: topology.clone(),
            waits_for: Arc::default(),
        };
        Rotation {
            trust_store: self.trust.clone(),
            me: config.id.clone(),
            secret: config.secret.clone(),
            delivery,
            topology: topology.clone(),
            certificates: self.certificates.clone(),
            sites: self.sites.clone(),
            receipts: receipts.clone(),
            known: self.known_edges.clone(),
            clock: clock.clone(),
            envelope_senders: EnvelopeSenders::default(),
        }
    }

    /// Returns this control plane's description for gossip.
    fn node_info(&self, config: &Config, key: &NodeKey) -> NodeInfo {
        NodeInfo {
            phase: Phase::Ready,
            sites_version: self.sites.snapshot().version(),
            certificates_version: self.certificates.snapshot().version(),
            trust_version: self.trust.snapshot().version,
            key: Some(key.public()),
            ..NodeInfo::new(config.id.clone(), Role::Control)
        }
    }
}

impl Listeners {
    async fn open(net: &Arc<dyn Net>, at: &ListenSection) -> Result<Self, StartError> {
        Ok(Self {
            http: listen(net, "listen.http", at.http).await?,
            steer: listen(net, "listen.steer", at.steer).await?,
            steer_https: match at.steer_https {
                Some(at) => Some(listen(net, "listen.steer_https", at).await?),
                None => None,
            },
        })
    }
}

async fn listen(
    net: &Arc<dyn Net>,
    listener: &'static str,
    at: SocketAddr,
) -> Result<Box<dyn Listener>, StartError> {
    net.listen(at).await.map_err(|source| StartError::Bind {
        listener,
        at,
        source,
    })
}

/// Sets up the links to other nodes.
fn links(config: &Config, key: NodeKey, membership: &Membership) -> Links {
    Links::new(LinksParts {
        me: config.id.clone(),
        key,
        secret: config.secret.clone(),
        plain: config.plain_links,
        view: membership.view(),
        reach: HashMap::new(),
    })
}

/// Joins gossip, and announces the addresses at which other nodes reach the listeners.
async fn join_gossip(
    config: &Config,
    me: NodeInfo,
    listeners: &Listeners,
    environment: Environment,
    clock: Clock,
) -> Result<Membership, StartError> {
    let joining = MembershipConfig {
        cluster_name: config.cluster_name.clone(),
        me,
        generation: clock.unix_ms(),
        listen: config.listen.gossip,
        advertise: config.advertise.gossip.clone().unwrap_or_default(),
        seeds: config.seeds.clone(),
        secret: config.secret.clone(),
        interval: config.gossip_interval,
        margin: timeouts::GOSSIP_MARGIN.get(),
    };
    let membership = Membership::join(joining, environment.net, clock).await?;
    let outward = |listener: &dyn Listener| {
        let mut at = listener.local_addr();
        if at.ip().is_unspecified() {
            at.set_ip(membership.address().ip());
        }
        at.to_string()
    };
    let api = config.advertise.http.clone();
    let api = api.unwrap_or_else(|| outward(&*listeners.http));
    let https = listeners.steer_https.as_deref();
    membership.update(|me| {
        me.http = format!("http://{api}");
        me.peer = api;
        // Announce the HTTPS listener, because certificates are ordered only once some node serves HTTPS.
        me.https = https.map_or_else(String::new, |at| format!("https://{}", outward(at)));
    });
    Ok(membership)
}
