//! The listeners of a node: bound when it is built, served until it stops.

use std::{
    convert::Infallible,
    future::pending,
    iter,
    net::{SocketAddr, UdpSocket},
    panic::resume_unwind,
    sync::Arc,
    time::Duration,
};

use axum::Extension;
use futures_util::future::Either;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::service::{Service, service_fn};
use hyper_util::service::TowerToHyperService;
use runtime::{
    clock::Clock,
    net::{Listener, Net},
    task::spawn_blocking,
};
use serve::{
    Connection, ConnectionLimits, ListenerParts, body::RequestBody, handover::Handover, http3,
    preamble::Preamble,
};
use settings::network::Network;
use tls::{accept::Acceptor, quic::QuicTls, tickets::Tickets};
use tokio::{
    sync::watch,
    task::{JoinError, JoinHandle, JoinSet, yield_now},
};
use tower::Layer as _;

use super::{Addresses, Parts, StartError};
use crate::{
    admin::{self, Admin},
    certificates::Certificates,
    config::{Config, site_files::SitesError},
    dns::{NameServerSetup, NameServerSockets},
    peer_api::PeerApi,
    proxy::{FastProxy, LastSite, Proxy, is_purge, respond::body::Payload},
};

/// The sockets of a node.
pub(super) struct Sockets {
    pub http: Box<dyn Listener>,
    pub https: Option<Box<dyn Listener>>,
    /// The UDP socket on the HTTPS port.
    pub http3: Option<UdpSocket>,
    pub admin: Box<dyn Listener>,
    /// The peer listener, in a cluster.
    pub peer: Option<Box<dyn Listener>>,
}

impl Sockets {
    pub(super) async fn bind(net: &dyn Net, config: &Config) -> Result<Self, StartError> {
        let listen = &config.listen;
        let http = bind(net, "http", listen.http).await?;
        let https = match listen.https {
            Some(at) => Some(bind(net, "https", at).await?),
            None => None,
        };
        let http3 = match &https {
            Some(https) if listen.http3 => {
                let address = https.local_addr();
                let bound = net.packets(address).await;
                Some(bound.map_err(|error| StartError::Bind {
                    listener: "http3",
                    address,
                    error,
                })?)
            }
            _ => None,
        };
        let admin = bind(net, "admin", listen.admin).await?;
        let peer = match config.cluster {
            Some(_) => Some(bind(net, "peer", listen.peer).await?),
            None => None,
        };
        Ok(Self {
            http,
            https,
            http3,
            admin,
            peer,
        })
    }

    pub(super) fn addresses(&self) -> Addresses {
        Addresses {
            http: self.http.local_addr(),
            https: self.https.as_ref().map(|https| https.local_addr()),
            admin: self.admin.local_addr(),
            peer: self.peer.as_ref().map(|peer| peer.local_addr()),
            gossip: None,
        }
    }
}

/// Binds the sockets of the name server and reads its geo database; `None` if this node is no name server.
pub(super) async fn name_server(
    net: &dyn Net,
    config: &Config,
) -> Result<Option<NameServerSetup>, StartError> {
    if config.listen.dns.is_empty() {
        return Ok(None);
    }
    let sockets = NameServerSockets::bind(net, config).await;
    let sockets = sockets.map_err(|(address, error)| StartError::Bind {
        listener: "dns",
        address,
        error,
    })?;
    let database = config.database.clone();
    let setup = spawn_blocking(move || NameServerSetup::new(sockets, &database)).await?;
    Ok(Some(setup.map_err(SitesError::Geo)?))
}

pub(super) fn acceptor(config: &Config, certificates: &Certificates, clock: &Clock) -> Acceptor {
    let tickets = match &config.cluster {
        Some(cluster) => Tickets::of_cluster(&cluster.secret, clock.clone()),
        None => Tickets::local(clock.clone()),
    };
    let certificates = Arc::new(certificates.clone());
    Acceptor::new(certificates, tickets, &["h2", "http/1.1"])
}

async fn bind(
    net: &dyn Net,
    listener: &'static str,
    address: SocketAddr,
) -> Result<Box<dyn Listener>, StartError> {
    net.listen(address).await.map_err(|error| StartError::Bind {
        listener,
        address,
        error,
    })
}

/// The listeners for visitors.
pub(super) struct PublicListeners {
    pub http: Box<dyn Listener>,
    pub https: Option<(Box<dyn Listener>, Acceptor)>,
    pub http3: Option<http3::Endpoint>,
    /// Connections handed over by older processes.
    pub handed_over: Option<Box<dyn Listener>>,
}

impl PublicListeners {
    /// Creates the listeners on these sockets; `tls` is used for HTTPS and HTTP/3.
    pub(super) fn new(
        http: Box<dyn Listener>,
        https: Option<Box<dyn Listener>>,
        http3: Option<UdpSocket>,
        tls: Acceptor,
        config: &Config,
    ) -> Result<Self, StartError> {
        let http3 = http3.map(|socket| {
            let tls = QuicTls::new(&tls, &["h3"]);
            http3::Endpoint::new(socket, tls, &ConnectionLimits::public(&config.limits))
        });
        Ok(Self {
            http,
            https: https.map(|listener| (listener, tls)),
            http3: http3.transpose().map_err(StartError::Http3)?,
            handed_over: None,
        })
    }
}

/// Listeners that stop together.
pub(super) struct Listeners {
    tasks: JoinSet<()>,
    stop: watch::Sender<bool>,
    /// Time allowed for running requests to finish after the stop.
    drain: Duration,
}

impl Listeners {
    pub(super) fn new(drain: Duration) -> Self {
        Self {
            tasks: JoinSet::new(),
            stop: watch::Sender::new(false),
            drain,
        }
    }

    /// Stops accepting connections.
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until all requests have finished. Returns an error if a listener panicked.
    pub(super) async fn join(&mut self) -> Result<(), JoinError> {
        let mut all = Ok(());
        while let Some(ended) = self.tasks.join_next().await {
            all = all.and(ended);
        }
        all
    }

    pub(super) fn serve_visitors(
        &mut self,
        public: PublicListeners,
        parts: &Parts,
        proxy: &Proxy,
        limits: ConnectionLimits,
    ) {
        let proxies = &parts.config.load().listen.proxy_protocol;
        let http = ListenerParts {
            name: "http",
            listener: public.http,
            preamble: Preamble::default().with_proxy_protocol(proxies),
        };
        let https = public.https.map(|(listener, tls)| ListenerParts {
            name: "https",
            listener,
            preamble: Preamble::with_tls(
                tls,
                parts.upstream.origins.tunnels().clone(),
                Arc::new(proxy.clone()),
                parts.public_endpoints.https_port(),
            )
            .with_proxy_protocol(proxies),
        });
        for listener_parts in iter::once(http).chain(https) {
            let proxy = proxy.clone();
            self.tasks.spawn(serve::listen(
                listener_parts,
                limits.clone(),
                self.stop.subscribe(),
                self.drain,
                Some(Arc::new(FastProxy::new(proxy.clone()))),
                move |connection| request_service(proxy.clone(), connection),
            ));
        }
        if let Some(endpoint) = public.http3 {
            let proxy = proxy.clone();
            self.tasks.spawn(http3::listen(
                endpoint,
                limits.clone(),
                self.stop.subscribe(),
                self.drain,
                parts.clock.clone(),
                move |connection| request_service(proxy.clone(), connection),
            ));
        }
        if let Some(listener) = public.handed_over {
            self.serve_handed_over(listener, proxy.clone(), limits);
        }
    }

    /// Serves the connections handed over by older processes.
    fn serve_handed_over(
        &mut self,
        listener: Box<dyn Listener>,
        proxy: Proxy,
        limits: ConnectionLimits,
    ) {
        self.tasks.spawn(serve::listen(
            ListenerParts {
                name: "carried on",
                listener,
                preamble: Preamble::handed_over(),
            },
            limits,
            self.stop.subscribe(),
            self.drain,
            None,
            move |connection| {
                let proxy = proxy.clone();
                service_fn(move |request: Request<RequestBody>| {
                    let proxy = proxy.clone();
                    let connection = connection.clone();
                    Box::pin(async move {
                        let version = request.version();
                        let response = proxy.handle(request, &connection).await;
                        Ok::<_, Infallible>(close_after(response, version))
                    })
                })
            },
        ));
    }

    pub(super) fn serve_peers(
        &mut self,
        listener: Box<dyn Listener>,
        api: PeerApi,
        parts: &Parts,
        handover: Handover,
    ) {
        let limits = ConnectionLimits {
            handover: Some(handover),
            windows: parts.upstream.windows.clone(),
            ..ConnectionLimits::peer()
        };
        let api = Arc::new(api);
        let links = parts.links.clone();
        self.tasks.spawn(serve::listen(
            ListenerParts {
                name: "peer",
                listener,
                preamble: links.map(Preamble::for_links).unwrap_or_default(),
            },
            limits,
            self.stop.subscribe(),
            self.drain,
            None,
            move |connection| {
                let api = api.clone();
                service_fn(move |request| {
                    let api = api.clone();
                    let connection = connection.clone();
                    runtime::boxed(|| async move { api.handle(request, &connection).await })
                })
            },
        ));
    }

    pub(super) fn serve_admin(
        &mut self,
        listener: Box<dyn Listener>,
        admin: Admin,
        proxies: &[Network],
    ) {
        let router = admin::router(admin);
        self.tasks.spawn(serve::listen(
            ListenerParts {
                name: "admin",
                listener,
                preamble: Preamble::skipping_proxy_header(proxies),
            },
            ConnectionLimits::admin(),
            self.stop.subscribe(),
            self.drain,
            None,
            move |connection| {
                TowerToHyperService::new(Extension(connection.arrival).layer(router.clone()))
            },
        ));
    }
}

/// Returns the service that handles the requests of one connection.
fn request_service(
    proxy: Proxy,
    connection: Arc<Connection>,
) -> impl Service<
    Request<RequestBody>,
    Response = Response<Payload>,
    Error = Infallible,
    Future: Send + Unpin + 'static,
> + Send
+ Sync
+ 'static {
    let fast = FastProxy::new(proxy.clone());
    let last = LastSite::default();
    service_fn(move |request: Request<RequestBody>| {
        // A fast-path response must not allocate the full path's state.
        if let Some(response) = fast.multiplexed_hit(&request, &connection, &last) {
            return Either::Left(std::future::ready(Ok(response)));
        }
        let proxy = proxy.clone();
        let connection = connection.clone();
        // The response future is dropped when the client disconnects, and purge plugins often do not wait for the
        // response.
        Either::Right(if is_purge(&request) {
            Either::Left(Box::pin(outcome(runtime::spawn(respond(
                proxy, connection, request,
            )))))
        } else {
            Either::Right(runtime::boxed(|| respond(proxy, connection, request)))
        })
    })
}

async fn respond(
    proxy: Proxy,
    connection: Arc<Connection>,
    request: Request<RequestBody>,
) -> Result<Response<Payload>, Infallible> {
    if request.version() == Version::HTTP_2 {
        // The connection polls a response once, and only then gives it a task. Starting in that task saves polling all
        // its steps twice, and lets the connection decode its other requests while that code is in the CPU's cache.
        yield_now().await;
    }
    Ok(proxy.handle(request, &connection).await)
}

/// Returns the result of a task that keeps running even if this future is dropped.
async fn outcome<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(JoinError::try_into_panic) {
        Ok(outcome) => outcome,
        Err(Ok(panic)) => resume_unwind(panic),
        // The process is exiting.
        Err(Err(_)) => pending().await,
    }
}

/// Marks the response as the last on a connection handed over by an older process, so that the client reconnects.
fn close_after<B>(mut response: Response<B>, version: Version) -> Response<B> {
    let is_plain =
        version != Version::HTTP_2 && response.status() != StatusCode::SWITCHING_PROTOCOLS;
    if is_plain {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}
