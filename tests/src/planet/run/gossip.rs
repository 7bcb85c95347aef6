//! How nodes learn about each other: by gossip, from digests, and by measuring.

use std::sync::Arc;

use membership::view::ClusterView;
use object::{digest::Digest, key::Key};
use rand::RngExt as _;
use upstream::{
    peers::{
        digests::wanted::subscriptions,
        health::{PeerHealth, Severity},
        ranking,
    },
    placement,
};

use super::{GOSSIP_EVERY_MS, PROBE_EVERY_MS, Run, SITE, SLOW_MS, number};
use crate::planet::{plan::Strategy, world::noisy};

/// How long a silent node stays in the view.
const DETECTED_AFTER_MS: f64 = 4e3;
/// The size of a signed digest request plus its response headers, in bytes.
const PULL_BYTES: u64 = 500;
/// Neighbours that are probed in turn; see the edge's `probe`.
const PROBED_IN_TURN: usize = 30;
/// Points of each node on the ring of consistent hashing.
const RING_POINTS: u64 = 64;

impl Run {
    /// Publishes the descriptions and digests of all nodes at once.
    pub(super) fn gossip(&mut self) {
        let seconds = GOSSIP_EVERY_MS / 1e3;
        let mut pulled = vec![0_u64; self.edges.len()];
        for (node, edge) in self.edges.iter_mut().enumerate() {
            if !edge.alive {
                continue;
            }
            let load = &mut edge.info.load;
            load.bytes_per_s = ((edge.sent_bytes - edge.gossiped_bytes) as f64 / seconds) as u64;
            edge.gossiped_bytes = edge.sent_bytes;
            let version = self.digests[node].version();
            if version != Some(edge.holdings.version()) {
                let response = edge.holdings.update_since(version).encode();
                pulled[node] = PULL_BYTES + response.len() as u64;
                let mut digest = Digest::clone(&self.digests[node]);
                digest
                    .apply(&response)
                    .expect("a digest accepts its node's updates");
                self.digests[node] = Arc::new(digest);
            }
        }
        if self.has_digests() {
            for (node, edge) in self.edges.iter().enumerate().filter(|(_, e)| e.alive) {
                let bytes = edge.neighbours.iter().map(|&peer| pulled[peer]);
                self.outcome.digest_bytes[node] += bytes.sum::<u64>();
            }
        }
        let noticed = |died: f64| self.now_ms - died > DETECTED_AFTER_MS;
        let live = (0..self.edges.len())
            .filter(|node| !self.died_ms.get(node).is_some_and(|died| noticed(*died)));
        let view = ClusterView::new(live.map(|node| self.edges[node].info.clone()));
        self.published.fill(None);
        self.regions.clear();
        self.ring.clear();
        for info in view.nodes() {
            let node = number(info);
            self.published[node] = Some(info.clone());
            self.regions
                .entry(info.region.clone())
                .or_default()
                .push(info.clone());
            for point in 0..RING_POINTS {
                let hash = Key::of(&[info.id.as_str().as_bytes(), &point.to_le_bytes()]);
                self.ring.push(((hash.0 >> 64) as u64, node));
            }
        }
        self.ring.sort_unstable();
        let near = placement::near_origin(SITE, view.nodes().map(|n| &**n));
        self.near_origin = near
            .into_iter()
            .filter_map(|n| self.published[number(n)].clone())
            .collect();
    }

    /// Probes one peer, as the edge's real prober does.
    pub(super) fn probe(&mut self, node: usize) {
        let edge = &self.edges[node];
        let turn = (self.now_ms / PROBE_EVERY_MS) as usize;
        let in_turn = edge.neighbours.len().min(PROBED_IN_TURN);
        let peer = match turn % 2 {
            1 if in_turn > 0 => edge.neighbours[turn / 2 % in_turn],
            _ => self.rng.random_range(0..self.edges.len()),
        };
        if peer == node || !edge.alive {
            return;
        }
        let now = self.instant();
        if !self.edges[peer].alive {
            self.health(node, peer)
                .failed(Severity::Failed, "silent", now);
            return;
        }
        let slow = if self.world.machines[peer].slow {
            SLOW_MS
        } else {
            0.0
        };
        let took = noisy(self.world.rtt_ms(node, peer), &mut self.rng) + slow;
        self.health(node, peer).measured(took, now);
    }

    /// Chooses the peers that `node` has digests of from now on.
    pub(super) fn rank(&mut self, node: usize) {
        let edge = &self.edges[node];
        let others = self.published.iter().enumerate();
        let mut ranked: Vec<(f64, usize)> = others
            .filter(|(peer, _)| *peer != node)
            .filter_map(|(peer, info)| {
                let info = info.as_ref()?;
                let cost = match self.plan.strategy {
                    Strategy::Measured => {
                        let health = edge.health.get(&peer);
                        let measured = health.and_then(PeerHealth::round_trip_ms);
                        ranking::measure_distance(None, &edge.info, info, measured).cost_ms
                    }
                    _ => edge.info.location?.distance_km(info.location?),
                };
                Some((cost, peer))
            })
            .collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let nearest: Vec<usize> = ranked.into_iter().map(|(_, peer)| peer).collect();
        let before = edge.neighbours.iter().copied().collect();
        let neighbours = subscriptions(&nearest, &before);
        let fresh = neighbours
            .iter()
            .filter(|peer| !edge.neighbours.contains(peer));
        let bytes: u64 = fresh
            .map(|&peer| PULL_BYTES + 2 * self.digests[peer].len() as u64)
            .sum();
        self.outcome.digest_bytes[node] += bytes;
        self.edges[node].neighbours = neighbours;
    }
}
