//! Tracks edges that have joined, until gossip shows them as serving. No I/O.

use std::{collections::BTreeMap, time::Duration};

use membership::{
    NODES_MAX,
    node::{NodeId, Phase},
};
use tokio::time::Instant;
use wire::Join;

use super::gossip::GossipEdge;

/// Time without contact after which an edge that is not in gossip is considered silent.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);

/// Edges that have joined, with the time of the last contact.
#[derive(Debug, Default)]
pub(super) struct Newcomers(BTreeMap<NodeId, (Join, Instant)>);

impl Newcomers {
    pub(super) fn add(&mut self, id: NodeId, join: Join, now: Instant) {
        if self.0.len() < NODES_MAX || self.0.contains_key(&id) {
            self.0.insert(id, (join, now));
        }
    }

    /// Records contact with an edge.
    pub(super) fn record_contact(&mut self, id: &NodeId, now: Instant) {
        if let Some((_, last_contact)) = self.0.get_mut(id) {
            *last_contact = now;
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&NodeId, &Join)> {
        self.0.iter().map(|(id, (join, _))| (id, join))
    }

    /// Removes the edges that gossip shows as serving or restarted. Also removes the edges that stopped responding, and
    /// returns those with the time of the last contact.
    pub(super) fn prune(
        &mut self,
        live: &BTreeMap<NodeId, GossipEdge>,
        now: Instant,
    ) -> Vec<(NodeId, Instant)> {
        let is_shown = |id: &NodeId, join: &Join| {
            live.get(id).is_some_and(|shown| {
                shown.generation > join.generation
                    || (shown.generation == join.generation && shown.phase != Phase::Starting)
            })
        };
        self.0.retain(|id, (join, _)| !is_shown(id, join));
        let is_silent =
            |last_contact: &Instant| now.duration_since(*last_contact) >= CONTACT_TIMEOUT;
        let silent = self.0.iter().filter(|(_, (_, at))| is_silent(at));
        let silent: Vec<_> = silent.map(|(id, (_, at))| (id.clone(), *at)).collect();
        self.0.retain(|_, (_, at)| !is_silent(at));
        silent
    }
}

#[cfg(test)]
mod tests {
    use purge::Position;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_edge_is_tracked_until_gossip_shows_it_or_it_stops_responding() {
        let id: NodeId = "a".parse().unwrap();
        let begun = Instant::now();
        let last = Duration::from_secs(40);
        for (shown, heard, expected) in [
            (None, false, (0, 1)),
            (None, true, (1, 0)),
            // The edge has restarted, but gossip still shows its old process as alive.
            (Some((4, Phase::Draining)), true, (1, 0)),
            (Some((5, Phase::Starting)), true, (1, 0)),
            (Some((5, Phase::Ready)), true, (0, 0)),
            (Some((6, Phase::Starting)), true, (0, 0)),
        ] {
            let mut newcomers = Newcomers::default();
            let join = Join {
                generation: 5,
                peer: "a:1".into(),
                applied: Position::default(),
            };
            newcomers.add(id.clone(), join, begun);
            if heard {
                newcomers.record_contact(&id, begun + last / 2);
            }
            let shown = shown.map(|(generation, phase)| {
                let peer = "a:1".to_owned();
                let shown = GossipEdge {
                    generation,
                    phase,
                    peer,
                };
                (id.clone(), shown)
            });
            let silent = newcomers.prune(&shown.into_iter().collect(), begun + last);
            let left = newcomers.all().count();
            assert_eq!((left, silent.len()), expected, "{heard}");
        }
    }
}
