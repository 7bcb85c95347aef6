//! The order of this node's peers, and why: by the control plane's ranking, and by distance for peers that are not in
//! it. [`order`] is pure; [`follow_ranking`] keeps the ranking current.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use membership::{
    node::{NodeId, NodeInfo},
    proximity::NetworkPath,
    view::ClusterView,
};
use runtime::process::{
    replace::{Readers, replace},
    write_behind::WriteBehind,
};
use tokio::time::sleep;
use tracing::{debug, info, warn};
use wire::{PeersResponse, RankedPeer};

use crate::control_plane::{ControlPlanes, retry_after};

/// Largest ranking: 10,000 peers of 400 bytes.
const RANKING_BYTES_MAX: usize = 4 << 20;
/// A ranking is pulled again after two thirds of its lifetime, within these limits.
const PULL_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3600));
/// Minimum time between two pulls for each ranked peer, so that a control plane's traffic does not grow quadratically.
const PULL_INTERVAL_PER_PEER: Duration = Duration::from_secs(1);
/// The last ranking, in the node's data directory.
pub const FILE: &str = "peers.json";

/// A peer, and how far it is.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerDistance {
    /// The peer, as it last described itself.
    pub node: Arc<NodeInfo>,
    /// The known distances and round trips to the peer.
    pub path: NetworkPath,
    /// Expected cost of a request in milliseconds, without load and failures.
    pub cost_ms: f64,
}

/// Returns all other edges of `view`, best first.
///
/// Peers in `ranking` keep its order, even when it has expired: an old order is better than none. An unranked peer
/// comes before the first one that is farther, by round trip, distance or region. Without a ranking, that alone
/// decides. `measured` are this node's own round trips in milliseconds.
pub(super) fn order(
    ranking: Option<&PeersResponse>,
    me: &NodeInfo,
    view: &ClusterView,
    measured: &BTreeMap<NodeId, f64>,
) -> Vec<PeerDistance> {
    let ranking = ranking.filter(|ranking| ranking.node == me.id);
    let ranks = ranking.into_iter().flat_map(|ranking| &ranking.peers);
    let ranks = ranks.enumerate().map(|(i, p)| (&p.id, (i, p)));
    let ranks: HashMap<&NodeId, (usize, &RankedPeer)> = ranks.collect();
    let mut ranked = Vec::new();
    let mut unranked = Vec::new();
    for peer in view.peers_of(&me.id) {
        let rank = ranks.get(&peer.id).copied();
        let placed = measure_distance(
            rank.map(|(_, r)| r),
            me,
            peer,
            measured.get(&peer.id).copied(),
        );
        match rank {
            Some((i, _)) => ranked.push((i, placed)),
            None => unranked.push(placed),
        }
    }
    ranked.sort_by_key(|(i, _)| *i);
    let mut all: Vec<PeerDistance> = ranked.into_iter().map(|(_, placed)| placed).collect();
    unranked.sort_by(|a, b| {
        a.cost_ms
            .total_cmp(&b.cost_ms)
            .then_with(|| a.node.id.cmp(&b.node.id))
    });
    let mut from = 0;
    for peer in unranked {
        from += all[from..]
            .iter()
            .take_while(|p| p.cost_ms <= peer.cost_ms)
            .count();
        all.insert(from, peer);
        from += 1;
    }
    all
}

/// Returns the entry of `peer` in `ranking`, if that is the ranking for `me`.
pub(super) fn rank_of<'a>(
    ranking: Option<&'a PeersResponse>,
    me: &NodeId,
    peer: &NodeId,
) -> Option<&'a RankedPeer> {
    let ranking = ranking.filter(|ranking| ranking.node == *me)?;
    ranking.peers.iter().find(|ranked| ranked.id == *peer)
}

/// Computes the distance and cost of `peer` for `me`. `measured` is this node's own round trip in milliseconds.
pub fn measure_distance(
    ranked: Option<&RankedPeer>,
    me: &NodeInfo,
    peer: &Arc<NodeInfo>,
    measured: Option<f64>,
) -> PeerDistance {
    let existing = NetworkPath::between(me, peer);
    let path = NetworkPath {
        measured_ms: measured,
        reported_ms: existing.reported_ms.or_else(|| ranked?.rtt_ms),
        distance_km: ranked.and_then(|r| r.distance_km).or(existing.distance_km),
        ..existing
    };
    PeerDistance {
        node: peer.clone(),
        cost_ms: path.cost().0,
        path,
    }
}

/// Keeps `current` at the newest ranking for `me` from a control plane, for as long as it runs. Also keeps it on disk,
/// and reads it from there at the start.
pub(super) async fn follow_ranking(
    planes: ControlPlanes,
    me: NodeId,
    data_dir: PathBuf,
    current: Arc<ArcSwapOption<PeersResponse>>,
) {
    let file = data_dir.join(FILE);
    match read(&file).await {
        Ok(Some(ranking)) if ranking.node == me => current.store(Some(Arc::new(ranking))),
        Ok(_) => {}
        Err(error) => {
            warn!(file = %file.display(), %error, "cannot read the saved peer ranking; continuing without it")
        }
    }
    let newest = current.clone();
    let copy = WriteBehind::new("the ranking of peers", move || match newest.load_full() {
        Some(ranking) => write(&file, &ranking),
        None => Ok(()),
    });
    let path = format!("{}?node={me}", wire::PEERS);
    let mut failures = 0;
    loop {
        let accept = |response: PeersResponse| {
            if response.node == me {
                Ok(response)
            } else {
                Err(format!(
                    "received the ranking for another node, {}",
                    response.node
                ))
            }
        };
        match planes
            .document(
                &path,
                wire::CopyVersion::default(),
                RANKING_BYTES_MAX,
                accept,
            )
            .await
        {
            Ok(response) => {
                if failures > 0 || current.load().is_none() {
                    info!(
                        peers = response.peers.len(),
                        ttl_s = response.ttl_s,
                        "ranking pulled"
                    );
                }
                failures = 0;
                let pause = Duration::from_secs(response.ttl_s).saturating_mul(2) / 3;
                let pause = pause.max(PULL_INTERVAL_PER_PEER * response.peers.len() as u32);
                current.store(Some(Arc::new(response)));
                copy.changed();
                sleep(pause.clamp(PULL_INTERVAL.0, PULL_INTERVAL.1)).await;
            }
            Err(error) => {
                failures += 1;
                match failures {
                    // The first failure may be normal: the control plane does not know a new node yet.
                    2 => warn!(%error, "cannot pull the peer ranking; keeping the current one"),
                    _ => debug!(%error, failures, "cannot pull the peer ranking"),
                }
                sleep(retry_after(failures)).await;
            }
        }
    }
}

async fn read(file: &Path) -> io::Result<Option<PeersResponse>> {
    match tokio::fs::metadata(file).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Ok(found) if found.len() > RANKING_BYTES_MAX as u64 => {
            return Err(io::Error::other("the ranking file is too large"));
        }
        found => found?,
    };
    Ok(Some(serde_json::from_slice(&tokio::fs::read(file).await?)?))
}

/// Replaces the file. Blocks.
fn write(file: &Path, ranking: &PeersResponse) -> io::Result<()> {
    replace(file, Readers::Umask, &serde_json::to_vec(ranking)?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use geo::GeoPoint;
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::{
        node::{Load, Role},
        proximity::CostSource,
    };
    use proptest::prelude::*;
    use runtime::net::SystemNet;

    use super::*;
    use crate::{
        http_client::{KeepAliveLimits, Pool},
        scripted::{ScriptedServer, eventually, serving},
    };

    fn node(id: &str, region: &str, location: Option<(f64, f64)>) -> NodeInfo {
        let mut node = NodeInfo::new(id.parse().unwrap(), Role::Edge);
        node.region = region.into();
        node.location = location.and_then(|(lat, lon)| GeoPoint::new(lat, lon));
        node
    }

    const FRANKFURT: Option<(f64, f64)> = Some((50.1, 8.7));
    const PARIS: Option<(f64, f64)> = Some((48.9, 2.4));
    const TOKYO: Option<(f64, f64)> = Some((35.7, 139.7));

    fn cluster() -> (NodeInfo, ClusterView) {
        let me = node("me", "eu", FRANKFURT);
        let view = ClusterView::new([
            me.clone(),
            node("tokyo", "ap", TOKYO),
            node("paris", "eu", PARIS),
            node("nowhere", "", None),
            node("somewhere", "eu", None),
            NodeInfo::new("control".parse().unwrap(), Role::Control),
        ]);
        (me, view)
    }

    fn ranking(ids: &[&str]) -> PeersResponse {
        let peers = ids.iter().enumerate().map(|(i, id)| RankedPeer {
            id: id.parse().unwrap(),
            region: String::new(),
            peer_addr: String::new(),
            distance_km: None,
            rtt_ms: None,
            load: Load::default(),
            score: i as f64,
            why: String::new(),
        });
        PeersResponse {
            node: "me".parse().unwrap(),
            generated_at: 0,
            ttl_s: 60,
            peers: peers.collect(),
        }
    }

    fn names(placed: &[PeerDistance]) -> Vec<&str> {
        placed.iter().map(|p| p.node.id.as_str()).collect()
    }

    #[test]
    fn without_a_ranking_distance_decides_then_region_then_name() {
        let (me, view) = cluster();
        let placed = order(None, &me, &view, &BTreeMap::new());
        assert_eq!(names(&placed), ["paris", "somewhere", "tokyo", "nowhere"]);
        let why: Vec<CostSource> = placed.iter().map(|p| p.path.cost().1).collect();
        assert_eq!(
            why,
            [
                CostSource::Distance,
                CostSource::Region,
                CostSource::Distance,
                CostSource::Unknown
            ]
        );
        let km = placed[0].path.distance_km.unwrap();
        assert!((450.0..500.0).contains(&km), "{km}");
    }

    #[test]
    fn measured_round_trip_overrides_distance() {
        let (me, view) = cluster();
        assert_eq!(
            names(&order(None, &me, &view, &BTreeMap::new()))[0],
            "paris"
        );
        let measured =
            [("tokyo", 110.0), ("paris", 180.0)].map(|(id, ms)| (id.parse().unwrap(), ms));
        let placed = order(None, &me, &view, &measured.into());
        let location = |name| names(&placed).iter().position(|n| *n == name);
        assert!(
            location("tokyo") < location("paris"),
            "the nearer peer has a slower path"
        );
        let tokyo = &placed[location("tokyo").unwrap()];
        assert_eq!(tokyo.path.explain(), "110.0 ms measured, 9331 km");
    }

    #[test]
    fn negligible_round_trips_leave_the_order_to_distance() {
        let (me, view) = cluster();
        let measured = [("tokyo", 0.2), ("paris", 0.4)].map(|(id, ms)| (id.parse().unwrap(), ms));
        assert_eq!(
            names(&order(None, &me, &view, &measured.into()))[0],
            "paris"
        );
    }

    #[test]
    fn unranked_peers_are_inserted_into_the_control_planes_order() {
        let (me, view) = cluster();
        let placed = order(
            Some(&ranking(&["tokyo", "gone", "nowhere"])),
            &me,
            &view,
            &BTreeMap::new(),
        );
        assert_eq!(names(&placed), ["paris", "somewhere", "tokyo", "nowhere"]);
        let placed = order(
            Some(&ranking(&["nowhere", "paris"])),
            &me,
            &view,
            &BTreeMap::new(),
        );
        assert_eq!(names(&placed), ["somewhere", "tokyo", "nowhere", "paris"]);
        let all = ["nowhere", "tokyo", "somewhere", "paris"];
        assert_eq!(
            names(&order(Some(&ranking(&all)), &me, &view, &BTreeMap::new())),
            all
        );
    }

    #[test]
    fn ranking_for_another_node_is_ignored() {
        let (me, view) = cluster();
        let other = PeersResponse {
            node: "tokyo".parse().unwrap(),
            ..ranking(&["nowhere"])
        };
        assert_eq!(
            names(&order(Some(&other), &me, &view, &BTreeMap::new()))[0],
            "paris"
        );
    }

    #[tokio::test]
    async fn a_ranking_survives_on_disk_and_a_broken_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        assert!(read(&file).await.unwrap().is_none());
        let one = ranking(&["paris"]);
        write(&file, &one).unwrap();
        assert_eq!(read(&file).await.unwrap(), Some(one));
        fs::write(&file, b"{").unwrap();
        assert!(read(&file).await.is_err());
    }

    #[tokio::test]
    async fn a_node_that_restarts_without_control_plane_still_has_its_ranking() {
        let response = ranking(&["paris", "tokyo"]);
        let json = serde_json::to_vec(&response).unwrap();
        let server = serving(move |request: Request<Incoming>| {
            assert!(request.uri().to_string().starts_with("/v1/peers?node=me"));
            let json = json.clone();
            async move { Response::new(Full::from(json)) }
        })
        .await;
        let dir = tempfile::tempdir().unwrap();
        let follow = |base: String, me: &str| {
            let current = Arc::<ArcSwapOption<PeersResponse>>::default();
            let pool = Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES);
            let planes = ControlPlanes::new(pool, &[base], None);
            let me = me.parse().unwrap();
            let dir = dir.path().to_owned();
            let running = runtime::spawn(follow_ranking(planes, me, dir, current.clone()));
            (current, running)
        };
        let (current, running) = follow(server.url(), "me");
        eventually(|| current.load().as_deref() == Some(&response)).await;
        eventually(|| dir.path().join(FILE).exists()).await;
        running.abort();

        let gone = ScriptedServer::refusing().await;
        let (current, running) = follow(gone.clone(), "me");
        eventually(|| current.load().as_deref() == Some(&response)).await;
        running.abort();

        // A ranking for another node is ignored, whether it was left in the data directory or comes from a faulty
        // control plane.
        let (current, running) = follow(gone, "other");
        let (wrong, also_running) = follow(server.url(), "me2");
        sleep(Duration::from_millis(300)).await;
        assert!(current.load().is_none() && wrong.load().is_none());
        running.abort();
        also_running.abort();
    }

    proptest! {
        /// Every peer in the view is in the order exactly once, and the ranked ones keep the control plane's order.
        #[test]
        fn order_includes_every_peer_and_keeps_the_ranking(
            ranked in prop::collection::vec(0..12_u8, 0..12),
            locations in prop::collection::vec(prop::option::of((-90.0..=90.0, -180.0..=180.0)), 8),
        ) {
            let me = node("me", "eu", FRANKFURT);
            let peers = locations.iter().enumerate().map(|(i, location)| node(&format!("e{i}"), "", *location));
            let view = ClusterView::new(peers.chain([me.clone()]));
            let mut ids: Vec<String> = ranked.iter().map(|i| format!("e{i}")).collect();
            ids.sort();
            ids.dedup();
            ids.reverse();
            let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
            let placed = order(Some(&ranking(&ids)), &me, &view, &BTreeMap::new());
            let names = names(&placed);
            let mut sorted = names.clone();
            sorted.sort_unstable();
            sorted.dedup();
            prop_assert_eq!(sorted.len(), 8);
            prop_assert_eq!(names.len(), 8);
            let retained: Vec<&str> = names.into_iter().filter(|n| ids.contains(n)).collect();
            let expected: Vec<&str> = ids.into_iter().filter(|id| view.node(&id.parse().unwrap()).is_some()).collect();
            prop_assert_eq!(retained, expected);
        }
    }
}
