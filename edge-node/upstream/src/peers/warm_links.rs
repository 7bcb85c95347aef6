//! Keeps links to the peers that matter warm: their distance is measured, and a distant one has an open connection with
//! a large congestion window.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::{BodyExt as _, Full};
use membership::node::NodeId;
use runtime::{sync::locked, token_bucket::TokenBucket};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};
use tracing::debug;

use super::{PeerClient, PeerError, Peers, health::DISTANCE_SAMPLES_MIN, probe::ping};

/// Maximum number of warm links to the last hops of routes.
const LAST_HOPS_MAX: usize = 8;
/// Number of nearest peers that get a warm link.
const NEAREST_MAX: usize = 12;
/// A nearer peer needs no warm link: a new connection to it costs little, and HTTP/1.1 takes less CPU time.
const DISTANT_MS: f64 = 5.0;
/// The padding is as much as 100 Mbit/s carry in one round trip, so later responses start at about that rate.
const PADDING_BYTES_PER_MS: f64 = 12_500.0;
/// Uploads are rarer and smaller than responses, so their direction gets a fraction of the padding.
const UPLOAD_PADDING_DIVISOR: usize = 4;
/// The padding that an edge of a small cluster may request, per second and at once.
const PADDING_BUDGET: TokenBucket = TokenBucket::new(4e3, 32e6);
/// Interval at which each link is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest pause before a link is opened again. The pause doubles with each link that does not last this long.
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(300);
/// How long a link stays warm after it was last wanted. Routes change back and forth, and each new link costs padding.
const RETENTION: Duration = Duration::from_mins(15);
/// The ages of a link at which its distance is measured again. The first samples are taken in a row, so all are too high
/// if either machine is busy, and the next regular ping may be many minutes away in a large cluster.
const REMEASURE_AGES_S: [u64; 4] = [16, 32, 64, 128];

/// The tasks that keep links warm, one per peer. Dropping this ends them.
#[derive(Default)]
pub struct WarmLinks {
    tasks: JoinSet<()>,
    /// Each peer's task, and when its link was last wanted.
    by_peer: HashMap<NodeId, (AbortHandle, Instant)>,
    budget: Arc<PaddingBudget>,
}

/// The limit on padding. Without it, routes that keep changing would cost unlimited traffic.
struct PaddingBudget(Mutex<TokenBucket>);

impl Default for PaddingBudget {
    fn default() -> Self {
        Self(Mutex::new(PADDING_BUDGET))
    }
}

impl PaddingBudget {
    /// Returns `bytes`, or 0 if the budget is used up. They count `slowdown` times, because a last hop pads the links of
    /// all edges.
    fn take(&self, bytes: usize, slowdown: u32, now: Instant) -> usize {
        let mut bucket = locked(&self.0);
        let bytes = if bucket.refill(now) > 0.0 { bytes } else { 0 };
        bucket.tokens -= bytes as f64 * f64::from(slowdown);
        bytes
    }
}

impl WarmLinks {
    /// Keeps links warm to these `last_hops` of routes and to the nearest peers, and lets the others expire.
    pub fn update(&mut self, peers: &Peers, last_hops: impl IntoIterator<Item = NodeId>) {
        let Some(client) = &peers.0.client else {
            return;
        };
        let mut wanted: Vec<NodeId> = last_hops.into_iter().take(LAST_HOPS_MAX).collect();
        wanted.extend(peers.nearest().into_iter().take(NEAREST_MAX));
        let now = Instant::now();
        for peer in wanted {
            let link = self.by_peer.entry(peer).or_insert_with_key(|peer| {
                let task = keep_warm(
                    peers.clone(),
                    client.clone(),
                    peer.clone(),
                    self.budget.clone(),
                );
                (self.tasks.spawn(task), now)
            });
            link.1 = now;
        }
        for (_, (task, _)) in self.by_peer.extract_if(|_, (_, at)| now > *at + RETENTION) {
            task.abort();
        }
        while self.tasks.try_join_next().is_some() {}
    }
}

/// Keeps the link to `peer` warm until the task is aborted.
async fn keep_warm(peers: Peers, client: PeerClient, peer: NodeId, budget: Arc<PaddingBudget>) {
    let mut pause = CHECK_INTERVAL;
    let mut next_attempt = Instant::now();
    let started = Instant::now();
    let mut ages_s = REMEASURE_AGES_S.into_iter().peekable();
    loop {
        let address = peers.address_of(&peer);
        let age_s = started.elapsed().as_secs();
        if ages_s.next_if(|due_s| *due_s <= age_s).is_some()
            && let Some(address) = &address
        {
            ping(&peers, &client, &peer, address).await;
        }
        if let Some(address) = address.filter(|address| !client.pool.keep_warm(address))
            && Instant::now() >= next_attempt
            && let Some(result) = warm_up(&peers, &client, &peer, &address, &budget)
                .await
                .transpose()
        {
            debug!(%peer, ?result, "link warm-up ended");
            pause = if next_attempt.elapsed() > REOPEN_PAUSE_MAX {
                CHECK_INTERVAL
            } else {
                REOPEN_PAUSE_MAX.min(2 * pause)
            };
            next_attempt = Instant::now() + pause;
        }
        sleep(CHECK_INTERVAL * peers.view().slowdown()).await;
    }
}

/// Measures the distance to `peer` if it is unknown, and opens a warm connection. Returns the size of the padding, or
/// `None` if the peer is near or has just failed.
async fn warm_up(
    peers: &Peers,
    client: &PeerClient,
    peer: &NodeId,
    address: &str,
    budget: &PaddingBudget,
) -> Result<Option<usize>, PeerError> {
    if !peers
        .health()
        .with(peer, |health| health.is_reliable(Instant::now()))
    {
        return Ok(None);
    }
    let distance_ms = || peers.health().with_distances(|distance| distance(peer));
    for _ in 0..DISTANCE_SAMPLES_MIN {
        if distance_ms().is_none() {
            ping(peers, client, peer, address)
                .await
                .ok_or(PeerError::Timeout)?;
        }
    }
    let ms = distance_ms().unwrap_or_default();
    if ms < DISTANT_MS {
        return Ok(None);
    }
    let bytes = wire::PADDING_BYTES_MAX.min((ms * PADDING_BYTES_PER_MS) as usize);
    let bytes = budget.take(bytes, peers.view().slowdown(), Instant::now());
    let path = format!("{}?bytes={bytes}", wire::PADDING);
    let download = client.request(peer, address, &path, HeaderMap::new())?;
    let upload =
        client.request_with(Method::POST, peer, address, wire::PADDING, HeaderMap::new())?;
    let zeros = Full::new(Bytes::from(vec![0; bytes / UPLOAD_PADDING_DIVISOR]));
    let upload = upload.map(|_| zeros.map_err(Into::into).boxed_unsync());
    client.pool.warm_up([download, upload]).await?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use hyper::body::Incoming;
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };
    use tokio::{sync::watch, time};

    use super::*;
    use crate::scripted::{eventually, serving, upstream};

    #[test]
    fn a_new_link_every_minute_costs_a_few_gigabytes_a_month() {
        let gigabytes = [1, 4].map(|slowdown| {
            let budget = PaddingBudget::default();
            let start = Instant::now();
            let minutes = (0..30 * 24 * 60).map(|minute| start + Duration::from_mins(minute));
            let bytes = minutes.map(|now| budget.take(wire::PADDING_BYTES_MAX, slowdown, now));
            bytes.sum::<usize>() / 1_000_000_000
        });
        assert_eq!(gigabytes, [10, 2]);
    }

    #[tokio::test]
    async fn a_distance_that_was_measured_under_load_is_corrected() {
        let server = serving(|_: Request<Incoming>| async {
            Response::builder()
                .status(204)
                .body(Full::default())
                .unwrap()
        })
        .await;
        let id: NodeId = "edge-1".parse().unwrap();
        let mut node = NodeInfo::new(id.clone(), Role::Edge);
        node.peer = server.address();
        let view = watch::Sender::new(Arc::new(ClusterView::new([node])));
        let peers = upstream("me".parse().unwrap(), view.subscribe(), Arc::default()).peers;
        for _ in 0..DISTANCE_SAMPLES_MIN {
            peers
                .health()
                .record_round_trip(&id, Duration::from_secs(3_600));
        }
        let distance_ms = || peers.health().of(&id).distance_ms();
        let overestimate = distance_ms();
        let mut links = WarmLinks::default();
        links.update(&peers, [id.clone()]);
        time::pause();
        sleep(Duration::from_secs(REMEASURE_AGES_S[0] - 1)).await;
        time::resume();
        eventually(|| distance_ms() < overestimate).await;
    }
}
