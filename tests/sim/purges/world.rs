//! The hosts of a run: an origin with versioned objects, the purge log, and real edges.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use harness::{
    nodes::cluster::HOST,
    pattern::Pattern,
    simulation::{SimNet, sim_clock},
};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use runtime::net::Net;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::facts::{Facts, LIMIT, OBJECTS};
use crate::hosts::{self, SimResponse, run_edge, serve};

/// The origin's maximum delay before the headers, unless the scenario adds more.
const ORIGIN_WAIT_MAX_MS: u64 = 300;
/// A port that forwards to the control plane over loopback, so that requests count as local.
const OPERATOR: u16 = 7999;
/// The control plane, as its operator reaches it.
pub(super) const CONTROL: &str = "control:7999";
/// Timeout of a request to a node's admin API.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The state shared by all hosts of a run.
#[derive(Clone)]
pub(super) struct Stage {
    facts: Arc<Mutex<Facts>>,
    /// Incremented when a host is killed or starts.
    pub(super) changes: watch::Sender<u64>,
    /// Hosts to kill (`false`) or to start (`true`).
    pub(super) commands: Arc<Mutex<Vec<(&'static str, bool)>>>,
    /// Extra delay of the origin's next response, by object.
    holds: Arc<Mutex<[Duration; OBJECTS.len()]>>,
    /// The number of requests in flight that are sensitive to real-time delays.
    pub(super) careful: Arc<AtomicUsize>,
    /// Where all data directories are.
    pub(super) dir: PathBuf,
    /// The site's `shield` setting.
    pub(super) shield: &'static str,
}

impl Stage {
    pub(super) fn new(dir: &Path, shield: &'static str) -> Self {
        Self {
            facts: Arc::default(),
            changes: watch::Sender::new(0),
            commands: Arc::default(),
            holds: Arc::default(),
            careful: Arc::default(),
            dir: dir.to_owned(),
            shield,
        }
    }

    pub(super) fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().unwrap()
    }

    pub(super) fn note(&self, what: impl std::fmt::Display) {
        self.facts().note(now(), what);
    }

    /// Delays the origin's next response for an object.
    pub(super) fn hold(&self, n: usize, wait: Duration) {
        self.holds.lock().unwrap()[n] = wait;
    }
}

/// A guard that slows down simulated time while it exists.
pub(super) struct SlowTimeGuard(Arc<AtomicUsize>);

impl SlowTimeGuard {
    pub(super) fn new(stage: &Stage) -> Self {
        stage.careful.fetch_add(1, Ordering::Relaxed);
        Self(stage.careful.clone())
    }
}

impl Drop for SlowTimeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the simulated time since the start of the run.
pub(super) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Returns the body of object `n` in this version.
pub(super) fn body(n: usize, version: u64) -> Bytes {
    Pattern::new(n as u64 + 1_000 * version, OBJECTS[n].bytes).bytes()
}

pub(super) async fn origin(stage: Stage, seed: u64) -> turmoil::Result {
    let random = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
    serve(move |request| {
        let wait = random.lock().unwrap().random_range(0..=ORIGIN_WAIT_MAX_MS);
        let stage = stage.clone();
        async move { respond(&stage, request, wait).await }
    })
    .await
}

type SlowBody = UnsyncBoxBody<Bytes, Infallible>;

/// Responds, after a delay, with the version that was current when the request arrived.
async fn respond(stage: &Stage, request: Request<Incoming>, wait_ms: u64) -> Response<SlowBody> {
    let target = request.uri().path_and_query().map_or("", |t| t.as_str());
    let Some(n) = OBJECTS.iter().position(|object| object.target == target) else {
        let empty = Full::default().boxed_unsync();
        return Response::builder()
            .status(404)
            .body(empty)
            .expect("no fields");
    };
    let object = &OBJECTS[n];
    let version = stage.facts().versions[n];
    let wait = Duration::from_millis(wait_ms) + std::mem::take(&mut stage.holds.lock().unwrap()[n]);
    let etag = format!("\"{n}-{version}\"");
    stage.note(format_args!(
        "  origin: {target} is version {version}, in {wait:?}"
    ));
    sleep(wait).await;
    let validated = request.headers().get("if-none-match");
    let is_same = object.has_etag && validated.is_some_and(|known| known == etag.as_str());
    let stale = if object.while_revalidating {
        ", stale-while-revalidate=600"
    } else {
        ""
    };
    let mut response = Response::builder()
        .header("cache-control", format!("max-age=86400{stale}"))
        .header("surrogate-key", object.tags)
        .header("x-version", version);
    if object.has_etag {
        response = response.header("etag", etag);
    }
    let parts = if is_same {
        response = response.status(304);
        Vec::new()
    } else {
        response = response.header("content-length", object.bytes);
        let mut rest = body(n, version);
        let mut parts = Vec::new();
        while !rest.is_empty() {
            parts.push(rest.split_to(rest.len().min(32 << 10)));
        }
        parts
    };
    let parts = stream::iter(parts).then(|part| async move {
        sleep(Duration::from_millis(20)).await;
        Ok(Frame::data(part))
    });
    let body = StreamBody::new(parts).boxed_unsync();
    response.body(body).expect("the fields are valid")
}

/// Runs the control plane and a loopback forwarder to it, because only local clients may make changes without a token.
pub(super) async fn control(stage: Stage, secret: PathBuf) -> Result<()> {
    use control_plane::{
        config::ConfigFile,
        control::{Control, Environment},
    };
    let environment = Environment {
        net: Arc::new(SimNet),
        clock: sim_clock(),
    };
    let config = format!(
        "[node]\nid = \"control\"\ndata_dir = {:?}\n\
         [listen]\nhttp = \"0.0.0.0:7900\"\ngossip = \"0.0.0.0:7946\"\nsteer = \"0.0.0.0:8088\"\n\
         [advertise]\nhttp = \"control:7900\"\ngossip = \"control:7946\"\n\
         [cluster]\nname = \"sim\"\nseeds = [\"edge-1:7946\", \"edge-2:7946\"]\nsecret_file = {secret:?}\n\
         [geo]\ndatabase = \"none\"\n\
         [[site]]\nname = \"sim\"\nhosts = [\"site.test\"]\norigins = [\"http://origin:80\"]\n\
         shield = \"{}\"\npurge_limit = \"{}s\"\nconnect_timeout = \"1s\"\nfirst_byte_timeout = \"5s\"\n",
        stage.dir.join("control"),
        stage.shield,
        LIMIT.as_secs(),
    );
    let config = toml::from_str::<ConfigFile>(&config)?.check("control")?;
    let control = loop {
        match Control::build(config.clone(), environment.clone()).await {
            Ok(control) => break control,
            // Threads from before the crash may still hold the directory lock.
            Err(error) if error.to_string().contains("another process") => {
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => return Err(error.into()),
        }
    };
    let listener = SimNet.listen(([0, 0, 0, 0], OPERATOR).into()).await?;
    tokio::spawn(async move {
        while let Ok(accepted) = listener.accept().await {
            let mut outer = accepted.stream;
            tokio::spawn(async move {
                if let Ok(mut inner) = SimNet.connect("127.0.0.1:7900").await {
                    // An error means that one end has left.
                    let _ = tokio::io::copy_bidirectional(&mut outer, &mut inner).await;
                }
            });
        }
    });
    control.run(std::future::pending()).await;
    Ok(())
}

/// The settings of an edge.
pub(super) struct EdgePlan {
    pub(super) name: &'static str,
    pub(super) region: &'static str,
    pub(super) secret: PathBuf,
}

impl EdgePlan {
    fn config(&self, dir: &Path) -> String {
        let Self {
            name,
            region,
            secret,
        } = self;
        format!(
            "[node]\nid = \"{name}\"\nregion = \"{region}\"\ndata_dir = {:?}\n\
             [listen]\nhttp = \"0.0.0.0:8080\"\npeer = \"0.0.0.0:7947\"\ngossip = \"0.0.0.0:7946\"\n\
             admin = \"0.0.0.0:9090\"\n\
             [advertise]\nhttp = \"{name}:8080\"\npeer = \"{name}:7947\"\ngossip = \"{name}:7946\"\n\
             [cluster]\nname = \"sim\"\nseeds = [\"edge-1:7946\", \"edge-2:7946\"]\n\
             control_plane = [\"http://control:7900\"]\nsecret_file = {secret:?}\n\
             [cache]\nmemory = \"1MiB\"\ndisk = \"256MiB\"\ndisk_threads = 1\n",
            dir.join(name),
        )
    }
}

pub(super) async fn edge(plan: Arc<EdgePlan>, stage: Stage) -> Result<()> {
    Box::pin(run_edge(&plan.config(&stage.dir), Arc::new(SimNet))).await
}

/// Sends one request over a connection of its own.
pub(super) async fn send(
    at: &str,
    method: Method,
    target: &str,
    headers: &[(&str, String)],
    body: Bytes,
) -> Result<SimResponse> {
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    let host = if at == CONTROL { "localhost" } else { HOST };
    let request = request.header("host", host).body(Full::new(body))?;
    hosts::send(at, request).await
}

/// Returns the body of a successful GET to a node.
pub(super) async fn get_text(at: &str, path: &str) -> Result<String> {
    let sending = send(at, Method::GET, path, &[], Bytes::new());
    let response = timeout(ADMIN_TIMEOUT, sending)
        .await
        .context("timed out")??;
    ensure!(response.status == 200, "status {}", response.status);
    Ok(String::from_utf8(response.body?.to_vec())?)
}
