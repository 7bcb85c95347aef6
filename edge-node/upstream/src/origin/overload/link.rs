//! Both ends of the connection from an edge to the owner of some queues. If it fails, the owner forgets the edge's
//! requests, and those that wait go to the next owner.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use membership::node::NodeId;
use object::key::Key;
use runtime::{net::BoxStream, sync::locked};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tracing::debug;

use super::{
    protocol::{self, Event, Reply, Report},
    queues::{QueueId, Queues},
    scheduler::{Demand, Ending, QueueVerdict, RECOVERY},
};
use crate::origin::SiteOrigins;

/// Maximum number of requests on a link. Further ones go to the next owner.
const REQUESTS_MAX: usize = 32_768;
/// A link is closed after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The other edges, as owners of queues.
#[async_trait]
pub(crate) trait Owners: Send + Sync {
    /// Returns the edges that come before this one as the owner of the queue `key`, best first.
    fn preferred(&self, site: &SiteOrigins, key: Key) -> Vec<NodeId>;
    fn round_trip(&self, owner: &NodeId) -> Duration;
    /// Returns the time without a heartbeat after which a link has failed.
    fn silence_max(&self) -> Duration;
    async fn connect(&self, owner: &NodeId) -> io::Result<BoxStream>;
    /// Returns once `owner` no longer serves.
    async fn until_gone(&self, owner: &NodeId);
}

/// The edge's end. Dropping it closes the connection.
pub(super) struct Link {
    owners: Arc<dyn Owners>,
    owner: NodeId,
    reports: mpsc::Sender<Report>,
    state: Arc<Mutex<LinkState>>,
}

#[derive(Default)]
struct LinkState {
    is_connected: bool,
    requests: u64,
    used_at: Option<Instant>,
    waiting: HashMap<u64, oneshot::Sender<QueueVerdict>>,
    /// The queues whose origin was saturated at their latest reply, and the time of that.
    saturated: HashMap<QueueId, Instant>,
}

/// A request that the owner knows. Dropping it reports its end.
pub(super) struct Lease {
    link: Arc<Link>,
    number: u64,
    waits: bool,
    /// Whether the owner has learned of the request soon enough to time it.
    is_timed: bool,
    pub ending: Ending,
    end: Option<mpsc::OwnedPermit<Report>>,
}

impl Link {
    /// Starts to connect to `owner`. The link can be used at once.
    pub(super) fn open(owners: Arc<dyn Owners>, owner: NodeId) -> Arc<Self> {
        let (reports, mut unsent) = mpsc::channel(REQUESTS_MAX);
        let state = Arc::<Mutex<LinkState>>::default();
        let link = Arc::new(Self {
            owners: owners.clone(),
            owner: owner.clone(),
            reports,
            state: state.clone(),
        });
        runtime::spawn(async move {
            if let Err(error) = run(&*owners, &owner, &mut unsent, &state).await {
                debug!(%owner, %error, "link to the owner of an origin queue failed");
            }
            // Close the channel first, so that no request starts to wait afterwards.
            unsent.close();
            *locked(&state) = LinkState::default();
        });
        link
    }

    /// Reports a request, and waits for its verdict unless that is certain. Returns `None` if the link fails.
    pub(super) async fn lease(
        self: Arc<Self>,
        queue: QueueId,
        demand: Demand,
    ) -> Option<(Lease, QueueVerdict)> {
        let (sender, decided) = oneshot::channel();
        let lease = self.begin(queue, demand, sender)?;
        let verdict = if lease.waits {
            decided.await.ok()?
        } else {
            QueueVerdict::Send
        };
        Some((lease, verdict))
    }

    fn begin(
        self: &Arc<Self>,
        queue: QueueId,
        mut demand: Demand,
        waker: oneshot::Sender<QueueVerdict>,
    ) -> Option<Lease> {
        let waits =
            queue.workers.is_some() || demand.claim.may_be_challenged() && self.is_saturated(queue);
        if waits {
            demand.transit += self.owners.round_trip(&self.owner).as_secs_f64();
        }
        let mut state = locked(&self.state);
        state.requests += 1;
        state.used_at = Some(Instant::now());
        let number = state.requests;
        let end = self.reports.clone().try_reserve_owned().ok()?;
        let event = Event::Begin(queue, demand);
        self.reports
            .try_send(Report {
                number,
                waits,
                event,
            })
            .ok()?;
        if waits {
            state.waiting.insert(number, waker);
        }
        Some(Lease {
            link: self.clone(),
            number,
            waits,
            is_timed: waits || state.is_connected,
            ending: Ending::Failure,
            end: Some(end),
        })
    }

    pub(super) fn is_saturated(&self, queue: QueueId) -> bool {
        let state = locked(&self.state);
        let reported_at = state.saturated.get(&queue);
        reported_at.is_some_and(|at| at.elapsed().as_secs_f64() < RECOVERY)
    }

    pub(super) fn is_in_use(&self) -> bool {
        let used_at = locked(&self.state).used_at;
        !self.reports.is_closed() && used_at.is_some_and(|at| at.elapsed() < IDLE_MAX)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        locked(&self.link.state).waiting.remove(&self.number);
        let ending = if self.is_timed {
            self.ending
        } else {
            Ending::Failure
        };
        if let Some(end) = self.end.take() {
            end.send(Report {
                number: self.number,
                waits: self.waits,
                event: Event::End(ending),
            });
        }
    }
}

/// Runs the edge's end of a link.
async fn run(
    owners: &dyn Owners,
    owner: &NodeId,
    reports: &mut mpsc::Receiver<Report>,
    state: &Mutex<LinkState>,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(owners.connect(owner).await?);
    locked(state).is_connected = true;
    let handle = |reply: Reply| {
        let mut state = locked(state);
        if reply.is_saturated && state.saturated.len() < REQUESTS_MAX {
            state.saturated.insert(reply.queue, Instant::now());
        } else {
            state.saturated.remove(&reply.queue);
        }
        if let Some(waker) = state.waiting.remove(&reply.number) {
            let _ = waker.send(reply.verdict);
        }
        Ok(())
    };
    tokio::select! {
        result = protocol::read(reader, owners.silence_max(), handle) => result,
        result = protocol::write(writer, reports, |report| report.waits) => result,
        () = owners.until_gone(owner) => Ok(()),
    }
}

/// Runs the owner's end of a link.
pub(super) async fn serve(queues: &Queues, stream: BoxStream, silence_max: Duration) {
    let (reader, writer) = tokio::io::split(stream);
    let (replies, mut unsent) = mpsc::channel(REQUESTS_MAX);
    let mut entries = HashMap::new();
    let handle = |Report {
                      number,
                      waits,
                      event,
                  }| {
        match event {
            Event::Begin(..) if entries.len() >= REQUESTS_MAX => {
                return Err(io::Error::other("too many requests"));
            }
            Event::Begin(id, demand) => {
                let permit = replies
                    .clone()
                    .try_reserve_owned()
                    .map_err(io::Error::other)?;
                let reply = move |verdict, is_saturated| {
                    permit.send(Reply {
                        number,
                        verdict,
                        queue: id,
                        is_saturated,
                    });
                };
                let queue = queues.of(id);
                if waits {
                    entries.insert(number, queue.enter(&demand, Box::new(reply)));
                } else {
                    entries.insert(number, queue.record_sent(&demand));
                    if queue.is_saturated() {
                        reply(QueueVerdict::Send, true);
                    }
                }
            }
            Event::End(ending) => {
                if let Some(mut entry) = entries.remove(&number) {
                    entry.ending = ending;
                }
            }
        }
        Ok(())
    };
    let result = tokio::select! {
        result = protocol::read(reader, silence_max, handle) => result,
        result = protocol::write(writer, &mut unsent, |_| true) => result,
    };
    debug!(?result, "link of another edge to the origin queues ended");
}
