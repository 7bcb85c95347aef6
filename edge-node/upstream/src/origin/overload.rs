//! Overload protection: each origin has one queue for the whole cluster. With declared workers, it replaces the origin's
//! own backlog. Without them, nobody waits in it, and it only decides when unknown browsers are challenged.
//!
//! One edge *owns* the queue ([`queues`]). The others tell it about their requests over a [`link`]. The [`scheduler`] makes
//! all decisions.

pub(super) mod episode;
mod flights;
mod link;
mod meter;
mod protocol;
mod queues;
mod scheduler;
mod shapes;
#[cfg(test)]
mod simulation;
pub mod standing;
#[cfg(test)]
mod tests;
mod throughput;
mod waiters;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::OptionFuture;
use http::StatusCode;
use membership::node::NodeId;
use object::key::Key;
use runtime::{net::BoxStream, sync::locked};
use site::{Site, origin::Origin};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};

pub(crate) use self::link::Owners;
pub use self::queues::Overloads;
use self::{
    link::{Lease, Link},
    queues::{Entry, QueueId, Queues},
    scheduler::{Demand, Ending, QueueVerdict},
    standing::Claim,
};
use super::SiteOrigins;

/// The shortest time between two requests that are reported although they are no pages, and their origin has no declared
/// workers. They show which URLs take its time, and how many workers it has at least.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// A request extension: the request takes its turn in the queue of the origin that it goes to.
#[derive(Clone, Debug)]
pub struct Applicant {
    /// The site with its own origins, which determine the edges that make the last hop.
    site: Arc<SiteOrigins>,
    pub(crate) claim: Claim,
    /// A channel that closes once nobody wants the response. The request then leaves the queue.
    pub wanted: Option<watch::Receiver<()>>,
}

impl Applicant {
    /// Returns `None` if `site` has no overload protection.
    pub fn new(site: &Arc<SiteOrigins>, claim: Option<Claim>) -> Option<Self> {
        site.has_overload_protection().then(|| Self {
            site: site.clone(),
            claim: claim.unwrap_or_default(),
            wanted: None,
        })
    }
}

/// A request for a turn at one origin.
pub(super) struct TurnRequest<'a> {
    pub applicant: &'a Applicant,
    pub origin: &'a Origin,
    pub workers: Option<u32>,
    /// The round trip from this edge to the origin, or zero if it is not measured.
    pub round_trip: Duration,
    /// The path and query.
    pub target: &'a str,
    pub has_body: bool,
}

/// This edge's access to the queues of all origins.
#[derive(Default)]
pub struct Protection {
    queues: Queues,
    /// `None` if this edge owns all its queues.
    owners: Option<Arc<dyn Owners>>,
    links: Mutex<HashMap<NodeId, Arc<Link>>>,
    /// The time of the latest [sample](SAMPLE_INTERVAL).
    sampled_at: Mutex<Option<Instant>>,
}

/// A request's turn at the origin. Dropping it says that the client has left.
pub(super) struct Turn(Place);

enum Place {
    Here(Entry),
    Elsewhere(Lease),
}

impl Protection {
    pub(crate) fn new(owners: Arc<dyn Owners>) -> Self {
        Self {
            owners: Some(owners),
            ..Self::default()
        }
    }

    /// Checks whether a request with this `claim` needs a turn at an origin with these `workers`.
    pub(super) fn needs_turn(&self, claim: Claim, workers: Option<u32>) -> bool {
        if workers.is_some() || claim.is_page {
            return true;
        }
        let now = Instant::now();
        let mut sampled_at = locked(&self.sampled_at);
        let is_due = sampled_at.is_none_or(|at| now - at >= SAMPLE_INTERVAL);
        if is_due {
            *sampled_at = Some(now);
        }
        is_due
    }

    /// Waits until the request may go to the origin. Returns `None` if it is refused, or no longer wanted.
    pub(super) async fn turn(&self, request: TurnRequest<'_>) -> Option<Turn> {
        let Applicant {
            site,
            claim,
            wanted,
        } = request.applicant;
        let demand = Demand {
            site: site.name.clone(),
            outline: shapes::outline(request.target, request.has_body),
            claim: *claim,
            has_body: request.has_body,
            transit: request.round_trip.as_secs_f64(),
            timeout: site.first_byte_timeout.0.as_secs_f64(),
        };
        let id = QueueId::new(request.origin, request.workers);
        let mut wanted = wanted.clone();
        let unwanted = OptionFuture::from(wanted.as_mut().map(watch::Receiver::changed));
        let (mut turn, verdict) = tokio::select! {
            biased;
            decided = self.wait(site, id, &demand) => decided?,
            Some(_) = unwanted => return None,
        };
        *turn.ending() = Ending::Abandoned;
        (verdict == QueueVerdict::Send).then_some(turn)
    }

    /// Waits at the first owner that works, or else at this edge.
    async fn wait(
        &self,
        site: &SiteOrigins,
        id: QueueId,
        demand: &Demand,
    ) -> Option<(Turn, QueueVerdict)> {
        if let Some(owners) = &self.owners {
            for owner in owners.preferred(site, Key(id.origin.into())) {
                let open = |owner: &NodeId| Link::open(owners.clone(), owner.clone());
                let link = locked(&self.links)
                    .entry(owner)
                    .or_insert_with_key(open)
                    .clone();
                let leasing = link.lease(id, demand.clone());
                let wait_max = site.first_byte_timeout.0 + owners.silence_max();
                if let Some((lease, verdict)) = timeout(wait_max, leasing).await.ok()? {
                    return Some((Turn(Place::Elsewhere(lease)), verdict));
                }
            }
        }
        let (sender, decided) = oneshot::channel();
        let wake = Box::new(|verdict, _| _ = sender.send(verdict));
        let entry = self.queues.of(id).enter(demand, wake);
        Some((Turn(Place::Here(entry)), decided.await.ok()?))
    }

    /// Serves the link of another edge until it closes, or is silent for too long.
    pub async fn serve(&self, stream: BoxStream) {
        if let Some(owners) = &self.owners {
            link::serve(&self.queues, stream, owners.silence_max()).await;
        }
    }

    /// Checks whether an origin of `site` is known to be short of time.
    pub(super) fn is_saturated(&self, site: &Site) -> bool {
        site.origins.iter().any(|origin| {
            let id = QueueId::new(origin, site.origin_workers);
            self.queues.is_saturated(id)
                || locked(&self.links)
                    .values()
                    .any(|link| link.is_saturated(id))
        })
    }

    /// Describes the overloads of the origins whose queues this edge owns.
    pub(super) fn overloads(&self) -> Overloads {
        self.queues.overloads()
    }

    /// Forgets idle queues, and closes idle links. The owners of failed links are tried again.
    pub(super) fn expire(&self) {
        self.queues.expire();
        locked(&self.links).retain(|_, link| link.is_in_use());
    }
}

runtime::debug_by_name!(Protection);

impl Turn {
    /// Ends the turn, because the origin has sent response headers with this `status`, or the request has failed.
    pub(super) fn end(mut self, status: Option<StatusCode>) {
        *self.ending() = match status.map(|status| status.as_u16()) {
            Some(429 | 502 | 503) => Ending::Rejected,
            Some(500..) | None => Ending::Failure,
            Some(_) => Ending::Response,
        };
    }

    fn ending(&mut self) -> &mut Ending {
        match &mut self.0 {
            Place::Here(entry) => &mut entry.ending,
            Place::Elsewhere(lease) => &mut lease.ending,
        }
    }
}
