//! Tests of many concurrent requests to one node, over real links.

use std::{
    convert::Infallible,
    future::pending,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use futures_util::future::join_all;
use http::{HeaderMap, Response};
use http_body_util::Full;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use link::{AcceptedConnection, Links, LinksParts, PlainLinks};
use membership::{
    node::{NodeInfo, Role},
    view::ClusterView,
};
use runtime::net::SystemNet;
use tokio::time::sleep;
use wire::timeouts;

use super::*;
use crate::{
    http_client::{KeepAliveLimits, Pool, get},
    scripted::{ScriptedServer, eventually, serving},
};

fn links(name: &str, view: ClusterView) -> Links {
    Links::new(LinksParts {
        me: name.parse().unwrap(),
        key: NodeKey::generate(),
        secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
        plain: PlainLinks::Older,
        view: watch::Sender::new(Arc::new(view)).subscribe(),
        reach: HashMap::new(),
    })
}

fn pool(view: ClusterView) -> Pool {
    let mut limits = KeepAliveLimits::NODES;
    limits.stall_timeout = timeouts::STALLED_LINK.get();
    Pool::new(Arc::new(SystemNet), limits).with_links(Some(links("edge-1", view)))
}

/// The failure to inject into a node's connections.
#[derive(Clone, Copy)]
enum Failure {
    Close,
    Hang,
}

/// Starts a node that responds with the request path once `wait` completes for the connection number and path.
/// Connections numbered below `old` fail as `failure` says.
async fn node<F>(
    old: watch::Receiver<usize>,
    failure: Failure,
    wait: impl Fn(usize, &str) -> F + Clone + Send + 'static,
) -> ScriptedServer
where
    F: Future<Output = ()> + Send + 'static,
{
    let links = links("edge-2", ClusterView::default());
    ScriptedServer::start(move |number, stream| {
        let links = links.clone();
        let mut old = old.clone();
        let wait = wait.clone();
        async move {
            let timeouts = Duration::from_secs(20);
            let from = [127, 0, 0, 1].into();
            let accepted = links.accept(Box::new(stream), from, timeouts).await;
            let Ok(AcceptedConnection::Link(stream, _)) = accepted else {
                return;
            };
            let service = service_fn(move |request: Request<Incoming>| {
                let path = request.uri().path().to_owned();
                let waited = wait(number, &path);
                async move {
                    waited.await;
                    Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(path))))
                }
            });
            let http = auto::Builder::new(TokioExecutor::new());
            let mut served = pin!(http.serve_connection(TokioIo::new(stream), service));
            let is_old = async {
                let _ = old.wait_for(|old| number < *old).await;
            };
            tokio::select! {
                _ = served.as_mut() => {}
                () = is_old => match failure {
                    Failure::Close => {}
                    Failure::Hang => pending().await,
                },
            }
        }
    })
    .await
}

async fn fetch(
    pool: &Pool,
    server: &ScriptedServer,
    path: &str,
    head: Duration,
) -> Result<Bytes, SendError> {
    let limit = Duration::from_secs(60);
    let timeouts = RequestTimeouts {
        connect: limit,
        head,
    };
    let url = server.url() + path;
    let request = || Ok::<_, SendError>(get(&url, HeaderMap::new()).unwrap());
    let document = pool.document(request, timeouts, 1000, Instant::now() + limit);
    Ok(document.await?.body)
}

/// A timeout long enough for any response on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn two_hundred_requests_at_once_take_few_connections() {
    let (_keep, old) = watch::channel(0);
    let slow = |_, _: &str| sleep(Duration::from_millis(200));
    let server = node(old, Failure::Close, slow).await;
    let pool = pool(ClusterView::default());
    for _ in 0..2 {
        let paths: Vec<_> = (0..200).map(|n| format!("/{n}")).collect();
        let requests = paths
            .iter()
            .map(|path| fetch(&pool, &server, path, LONG_TIMEOUT));
        for (path, response) in paths.iter().zip(join_all(requests).await) {
            assert_eq!(response.unwrap(), path.as_bytes());
        }
        let connections = server.connections();
        assert!(connections <= DEDICATED_MAX + 4, "{connections}");
    }
}

/// A fixture in which all dedicated connections are busy, and further requests share one connection.
struct BusyNode {
    pool: Pool,
    server: Arc<ScriptedServer>,
    old: watch::Sender<usize>,
    /// Requests that have reached the node.
    reached: Arc<AtomicUsize>,
}

impl BusyNode {
    /// Starts a node that responds to `/first` at once, and to other requests only on connections that are not `old`.
    async fn new(failure: Failure) -> Self {
        let (old, is_old) = watch::channel(0);
        let reached = Arc::<AtomicUsize>::default();
        let counted = reached.clone();
        let first_new = is_old.clone();
        let wait = move |number: usize, path: &str| {
            counted.fetch_add(1, Relaxed);
            let first_new = *first_new.borrow();
            let is_held = path != "/first" && (first_new == 0 || number < first_new);
            async move {
                if is_held {
                    pending().await
                }
            }
        };
        let busy = Self {
            pool: pool(ClusterView::default()),
            server: Arc::new(node(is_old, failure, wait).await),
            old,
            reached,
        };
        for _ in 0..DEDICATED_MAX {
            runtime::spawn(busy.fetch("/busy", LONG_TIMEOUT));
        }
        busy.wait_for_requests(DEDICATED_MAX).await;
        busy
    }

    fn fetch(
        &self,
        path: &'static str,
        head: Duration,
    ) -> impl Future<Output = Result<Bytes, SendError>> + Send + use<> {
        let pool = self.pool.clone();
        let server = self.server.clone();
        async move { fetch(&pool, &server, path, head).await }
    }

    async fn wait_for_requests(&self, requests: usize) {
        eventually(|| self.reached.load(Relaxed) == requests).await;
    }

    /// Makes all existing connections fail, and returns their number.
    fn fail_connections(&self) -> usize {
        let connections = self.server.connections();
        self.old.send_replace(connections);
        connections
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_retried_once_if_a_reused_connection_dies() {
    const REQUESTS: usize = 40;
    for has_responded in [true, false] {
        let busy = BusyNode::new(Failure::Close).await;
        let mut reached = DEDICATED_MAX;
        if has_responded {
            busy.fetch("/first", LONG_TIMEOUT).await.unwrap();
            reached += 1;
        }
        let requests: Vec<_> = (0..REQUESTS)
            .map(|_| runtime::spawn(busy.fetch("/held", LONG_TIMEOUT)))
            .collect();
        reached += REQUESTS;
        busy.wait_for_requests(reached).await;
        let before = busy.fail_connections();
        for response in join_all(requests).await {
            let response = response.unwrap().map_err(|error| error.fault);
            if has_responded {
                assert_eq!(response.as_deref(), Ok(&b"/held"[..]))
            } else {
                assert_eq!(response, Err(Fault::ClosedEarly))
            }
        }
        reached += if has_responded { REQUESTS } else { 0 };
        assert_eq!(busy.reached.load(Relaxed), reached);
        let opened = busy.server.connections() - before;
        assert!(opened <= DEDICATED_MAX + 1, "{opened}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_hangs_gets_no_further_requests() {
    let busy = BusyNode::new(Failure::Hang).await;
    busy.fetch("/first", LONG_TIMEOUT).await.unwrap();
    busy.fail_connections();
    let mut hung = 0;
    while let Err(error) = busy.fetch("/next", Duration::from_secs(1)).await {
        assert_eq!(error.fault, Fault::HeadTimeout);
        hung += 1;
        assert!(hung < 5, "requests still use the hung connection");
    }
    assert!(hung > 0);
}

#[tokio::test(start_paused = true)]
async fn plaintext_nodes_get_one_connection_per_request() {
    let server = serving(|_| async {
        sleep(Duration::from_millis(100)).await;
        Response::new(Full::from("ok"))
    })
    .await;
    let mut older = NodeInfo::new("edge-2".parse().unwrap(), Role::Edge);
    older.peer = server.address();
    let pool = pool(ClusterView::new([older]));
    let requests = (0..20).map(|_| fetch(&pool, &server, "/", LONG_TIMEOUT));
    for response in join_all(requests).await {
        assert_eq!(response.unwrap(), "ok");
    }
}

/// While this node starts, gossip may reveal a peer's older version only after the connection is open.
#[tokio::test(start_paused = true)]
async fn plaintext_connection_is_not_reused_after_the_node_upgrades() {
    let server = serving(|_| async { Response::new(Full::from("ok")) }).await;
    let view = watch::Sender::new(Arc::new(ClusterView::default()));
    let links = Links::new(LinksParts {
        me: "edge-1".parse().unwrap(),
        key: NodeKey::generate(),
        secret: ClusterSecret::from_bytes(b"0123456789abcdef").unwrap(),
        plain: PlainLinks::Older,
        view: view.subscribe(),
        reach: HashMap::new(),
    });
    let pool = Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES).with_links(Some(links));
    let mut control = NodeInfo::new("control".parse().unwrap(), Role::Control);
    let named = Arc::new(ClusterView::new([control.clone()]));
    let naming = async {
        eventually(|| server.connections() == 1).await;
        view.send_replace(named);
    };
    let (response, ()) = tokio::join!(fetch(&pool, &server, "/", LONG_TIMEOUT), naming);
    assert_eq!(response.unwrap(), "ok");
    control.key = Some(NodeKey::generate().public());
    view.send_replace(Arc::new(ClusterView::new([control])));
    assert!(fetch(&pool, &server, "/", LONG_TIMEOUT).await.is_err());
}
