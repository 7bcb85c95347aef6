//! Which peers' digests a node keeps, and how fast it connects to these peers. No I/O.

use std::{
    collections::{HashMap, HashSet},
    hash::Hash,
    time::Duration,
};

use membership::node::{NodeId, NodeInfo};
use tokio::time::Instant;

/// Maximum number of peers, the nearest ones, whose digests are kept here, so that memory and traffic do not grow with
/// the cluster. A farther peer is hardly ever a better choice than the key's shield.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 64;
/// A peer's digest is kept until this many other peers are nearer. Otherwise small changes in rank would drop digests,
/// which must then be pulled again in full.
const SUBSCRIPTION_RANK_MAX: usize = SUBSCRIPTIONS_MAX + SUBSCRIPTIONS_MAX / 4;
/// Time between two updates of the list of nearest peers, in clusters with more than [`SUBSCRIPTIONS_MAX`] peers.
const NEAREST_INTERVAL: Duration = Duration::from_secs(30);
/// Time after a pull from which the next one probably needs a new connection, and the interval between such pulls in a
/// large cluster. Otherwise, an object that reaches all idle edges would cause thousands of handshakes at once.
const COLD_AFTER: Duration = Duration::from_secs(90);
pub(super) const COLD_PULL_INTERVAL: Duration = Duration::from_secs(3);

/// The peers to pull digests from.
#[derive(Default)]
pub(super) struct WantedDigests {
    /// The rank of each by distance; `None` in a small cluster, where all peers are wanted.
    ranks: Option<HashMap<NodeId, usize>>,
    updated_at: Option<Instant>,
    /// The earliest time for the next pull that needs a new connection.
    next_cold_pull: Option<Instant>,
}

impl WantedDigests {
    /// Recomputes the wanted peers from the `nearest` of all `others`, if that is due.
    pub(super) fn update(
        &mut self,
        others: usize,
        nearest: impl Fn() -> Vec<NodeId>,
        now: Instant,
    ) {
        if others <= SUBSCRIPTIONS_MAX {
            *self = Self::default();
        } else if self
            .updated_at
            .is_none_or(|at| now >= at + NEAREST_INTERVAL)
        {
            self.updated_at = Some(now);
            let before = self.ranks.take().unwrap_or_default().into_keys().collect();
            self.ranks = Some(
                subscriptions(&nearest(), &before)
                    .into_iter()
                    .zip(0..)
                    .collect(),
            );
        }
    }

    /// Returns the order in which `peer` is served, or `None` if its digest is not wanted.
    pub(super) fn rank(&self, peer: &NodeId) -> Option<usize> {
        (self.ranks.as_ref()).map_or(Some(0), |ranks| ranks.get(peer).copied())
    }

    /// Checks whether the digest of `peer` is worth a pull. In a large cluster, one that never listed anything is not.
    pub(super) fn is_worth_pulling(&self, peer: &NodeInfo, has_copy: bool) -> bool {
        let was_used = has_copy || peer.digest.is_some_and(|theirs| theirs.seq > 0);
        self.ranks.is_none() || was_used && self.rank(&peer.id).is_some()
    }

    /// Starts a pull, or returns when it may start. `pulled_at` is the time of the last one from that peer.
    pub(super) fn start_pull(
        &mut self,
        pulled_at: Option<Instant>,
        now: Instant,
    ) -> Result<(), Instant> {
        if self.ranks.is_some() && pulled_at.is_none_or(|at| now > at + COLD_AFTER) {
            if let Some(next) = self.next_cold_pull.filter(|next| *next > now) {
                return Err(next);
            }
            self.next_cold_pull = Some(now + COLD_PULL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns up to [`SUBSCRIPTIONS_MAX`] peers to pull digests from, nearest first. Peers in `before` that are still near
/// take precedence over the others.
pub fn subscriptions<T: Clone + Eq + Hash>(nearest: &[T], before: &HashSet<T>) -> Vec<T> {
    let near = &nearest[..nearest.len().min(SUBSCRIPTION_RANK_MAX)];
    let retained = near.iter().filter(|peer| before.contains(peer));
    let fresh = near.iter().filter(|peer| !before.contains(peer));
    let chosen: HashSet<&T> = retained.chain(fresh).take(SUBSCRIPTIONS_MAX).collect();
    near.iter()
        .filter(|peer| chosen.contains(peer))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_go_to_the_nearest_peers_and_survive_small_rank_changes() {
        let mut nearest: Vec<usize> = (0..500).collect();
        let first = subscriptions(&nearest, &HashSet::new());
        assert_eq!(first, nearest[..SUBSCRIPTIONS_MAX]);
        // Ten peers are now somewhat farther, and one is far away.
        nearest[..SUBSCRIPTION_RANK_MAX].rotate_left(10);
        nearest.swap(0, 400);
        let before = first.iter().copied().collect();
        let next = subscriptions(&nearest, &before);
        let fresh = next.iter().filter(|peer| !before.contains(peer)).count();
        assert_eq!((next.len(), fresh), (SUBSCRIPTIONS_MAX, 1));
        assert!(next.is_sorted_by_key(|peer| nearest.iter().position(|p| p == peer)));
        assert_eq!(subscriptions(&[1, 2], &HashSet::from([9])), [1, 2]);
    }
}
