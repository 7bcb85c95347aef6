//! Chooses the nodes from which an object is requested, and their order.

use std::collections::VecDeque;

use membership::node::{NodeId, NodeInfo};
use object::key::Key;
use site::rules::Shield;
use upstream::{
    peers::{
        health::{PeerHealth, PeerState},
        ranking,
        selection::{self, Claim, HOLDERS_TRIED_BY_SHIELD_MAX, HOLDERS_TRIED_MAX},
    },
    placement,
    shield::route::{self, Level},
};

use super::{Run, Step, number_of};
use crate::planet::{edge::State, plan::Strategy};

impl Run {
    /// The steps by which `node` gets an object that it does not have, in order.
    pub(super) fn steps(&mut self, node: usize, object: u32, level: Level) -> VecDeque<Step> {
        let key = self.keys[object as usize];
        let mut steps = VecDeque::new();
        match (self.plan.strategy, level) {
            (Strategy::NoPeers, _) => {}
            (Strategy::Hashing, Level::Client) => {
                let owner = self.owner(key);
                steps.extend((owner != node).then_some(Step::Fill(owner, Level::Region)));
            }
            (Strategy::Hashing, _) => {}
            (Strategy::Nearest, _) => {
                let holders = self.claiming(node, key);
                steps.extend(holders.iter().take(2).map(|&peer| Step::Hold(peer)));
                self.notice_false_miss(node, object, &holders);
            }
            (Strategy::Measured, level) => {
                let holders = self.claiming(node, key);
                if level == Level::Client {
                    self.notice_false_miss(node, object, &holders);
                }
                steps.extend(
                    self.chosen(node, &holders, level)
                        .into_iter()
                        .map(Step::Hold),
                );
                let shields = self.route(node, key, level);
                steps.extend(
                    shields
                        .iter()
                        .map(|shield| Step::Fill(number_of(&shield.id), shield.level)),
                );
            }
        }
        steps.push_back(Step::Origin);
        steps
    }

    /// Returns the shield candidates of `node` at `level`.
    fn candidates(&self, node: usize, level: Level) -> Vec<&NodeInfo> {
        let region = &self.edges[node].info.region;
        let own = self.regions.get(region).map_or(&[][..], Vec::as_slice);
        let all = match level {
            Level::Region | Level::RegionNext => own,
            _ => &self.near_origin,
        };
        all.iter().map(|info| &**info).collect()
    }

    /// Returns the shields that `node` tries, chosen by the edge's real code.
    fn route(&self, node: usize, key: Key, level: Level) -> Vec<route::Step> {
        let me = &self.edges[node].info;
        let [region, cluster] = [Level::Region, Level::Cluster].map(|l| self.candidates(node, l));
        let names = |shields: Vec<&NodeInfo>| shields.into_iter().map(|n| n.id.clone()).collect();
        let region: Vec<NodeId> = names(placement::region_shields(key, &me.region, region));
        let cluster: Vec<NodeId> = names(placement::order(key, cluster));
        route::steps(level, Shield::Cluster, &me.id, &region, &cluster)
    }

    /// The neighbours with `key` in their digests, the nearest first.
    fn claiming(&self, node: usize, key: Key) -> Vec<usize> {
        let claims = |peer: &&usize| self.digests[**peer].contains(key);
        self.edges[node]
            .neighbours
            .iter()
            .filter(claims)
            .copied()
            .collect()
    }

    fn notice_false_miss(&mut self, node: usize, object: u32, holders: &[usize]) {
        let holds = |peer: &&usize| {
            let edge = &self.edges[**peer];
            edge.alive && edge.state(object) == Some(State::Cached)
        };
        if holders.is_empty() && self.edges[node].neighbours.iter().any(|peer| holds(&peer)) {
            self.outcome.false_misses += 1;
        }
    }

    /// Returns the holders to try, chosen by the edge's real code.
    fn chosen(&mut self, node: usize, holders: &[usize], level: Level) -> Vec<usize> {
        let now = self.instant();
        let edge = &self.edges[node];
        let placed: Vec<_> = holders
            .iter()
            .filter_map(|&peer| {
                let health = edge.health.get(&peer);
                let measured = health.and_then(PeerHealth::round_trip_ms);
                let info = self.published[peer].as_ref()?;
                Some((
                    peer,
                    ranking::measure_distance(None, &edge.info, info, measured),
                ))
            })
            .collect();
        let claims: Vec<Claim<'_>> = placed
            .iter()
            .map(|(peer, placed)| {
                let health = edge.health.get(peer);
                Claim {
                    distance: placed,
                    addr: &placed.node.peer,
                    state: health.map_or(PeerState::Good, |h| h.state(now)),
                    errors: health.map_or(0.0, |h| h.errors(now)),
                    // Transfer rates are not measured in the simulation.
                    bytes_per_s: None,
                }
            })
            .collect();
        let most = match level {
            Level::Client => HOLDERS_TRIED_MAX,
            _ => HOLDERS_TRIED_BY_SHIELD_MAX,
        };
        let chosen = selection::choose(&claims, 0.0, &mut self.rng);
        let chosen = chosen.into_iter().take(most);
        chosen.map(|c| number_of(&c.id)).collect()
    }

    fn owner(&self, key: Key) -> usize {
        let at = (key.0 >> 64) as u64;
        let next = self.ring.partition_point(|(point, _)| *point < at);
        self.ring[next % self.ring.len()].1
    }
}
