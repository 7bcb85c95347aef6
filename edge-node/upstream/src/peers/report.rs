//! Reports on this node's peers, for operators.

use membership::node::{Load, NodeId, Phase};
use serde::Serialize;
use tokio::time::Instant;

use super::{
    Peers,
    health::{PeerHealth, PeerState},
    ranking::PeerDistance,
};

/// Failure rate above which a peer is reported as avoided. One failure exceeds it for about 45 seconds.
const ERRORS_REPORTED_MIN: f64 = 0.1;

/// This node's view of one other live edge.
#[derive(Clone, Debug, Serialize)]
pub struct PeerReport {
    /// The peer's rank; 1 is the best.
    pub rank: usize,
    /// The peer's node ID.
    pub id: NodeId,
    /// The peer's region label.
    pub region: String,
    /// `host:port` of its peer listener, as reached from here.
    pub peer_addr: String,
    /// Whether the peer is starting, serving or draining.
    pub phase: Phase,
    /// Great-circle distance, when both locations are known.
    pub distance_km: Option<f64>,
    /// Round trip in milliseconds, once measured.
    pub rtt_ms: Option<f64>,
    /// The time after which the peer's response is late, in milliseconds, once known.
    pub late_after_ms: Option<f64>,
    /// The transfer rate of large objects, once measured.
    pub bytes_per_s: Option<f64>,
    /// The load that the peer reports.
    pub load: Load,
    /// The expected cost of a request, in milliseconds.
    pub score: f64,
    /// The average failure rate, 0 to 1.
    pub errors: f64,
    /// Whether the peer currently gets no requests.
    pub ejected: bool,
    /// The peer's availability in more detail.
    pub standing: PeerState,
    /// The label of the last failure.
    pub last_failure: Option<&'static str>,
    /// How often the peer lacked an object that its digest lists.
    pub false_hits: u64,
    /// How often the peer sent data that contradicts its own manifest.
    pub lies: u64,
    /// The reason why the peer's digest is distrusted or throttled.
    pub distrust: Option<String>,
    /// This node's copy of the peer's digest.
    pub digest: Option<DigestReport>,
    /// The reason for the rank.
    pub why: String,
}

/// A peer that gets fewer requests than others, or none.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AvoidedPeer {
    /// The peer's node ID.
    pub id: NodeId,
    /// The reason, as a sentence.
    pub why: String,
}

/// A peer's digest.
#[derive(Clone, Debug, Serialize)]
pub struct DigestReport {
    /// The digest's epoch, which changes when the peer restarts.
    pub epoch: u64,
    /// The sequence number of the digest's last change within its epoch.
    pub seq: u64,
    /// The number of objects listed.
    pub objects: usize,
    /// The memory that the digest uses on this node, in bytes.
    pub bytes: usize,
}

impl PeerReport {
    /// Returns why the peer gets fewer requests than others; `None` if it does not.
    fn avoided_because(&self) -> Option<String> {
        let lies = (self.lies > 0).then(|| match self.lies {
            1 => "it sent corrupt or forged data".to_owned(),
            lies => format!("it sent corrupt or forged data {lies} times"),
        });
        let failed = self.last_failure.unwrap_or("failed");
        let failing = match (self.ejected, self.errors > ERRORS_REPORTED_MIN) {
            (true, _) => Some(format!("it is temporarily ejected ({failed})")),
            (false, true) => Some(format!("it failed recently ({failed})")),
            (false, false) => None,
        };
        let reasons = [lies, self.distrust.clone(), failing];
        let reasons: Vec<String> = reasons.into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }
}

/// Returns why a peer's digest is distrusted or throttled.
fn describe_distrust(health: &PeerHealth, now: Instant) -> Option<String> {
    match health.digest_accuracy.distrust(now) {
        Some(distrust) => Some(format!(
            "its digest is distrusted for {} s: {}",
            distrust.seconds_left(now),
            distrust.reason.description()
        )),
        None => (health.is_digest_throttled)
            .then(|| "its digest changes too often, so it is pulled less often".to_owned()),
    }
}

impl Peers {
    /// Returns the peers that this node avoids, with reasons.
    pub fn avoided(&self) -> Vec<AvoidedPeer> {
        let avoided = |peer: PeerReport| {
            let why = peer.avoided_because()?;
            Some(AvoidedPeer { id: peer.id, why })
        };
        self.report().into_iter().filter_map(avoided).collect()
    }

    /// Returns all other live edges, best first.
    pub fn report(&self) -> Vec<PeerReport> {
        let inner = &*self.0;
        let now = Instant::now();
        let digests = self.digests();
        let report = |(index, placed): (usize, PeerDistance)| {
            let health = inner.health.of(&placed.node.id);
            let claim = self.claim(&placed, &health, now);
            let node = &placed.node;
            PeerReport {
                rank: index + 1,
                id: node.id.clone(),
                region: node.region.clone(),
                peer_addr: claim.addr.to_owned(),
                phase: node.phase,
                distance_km: placed.path.distance_km,
                rtt_ms: placed.path.rtt_ms(),
                load: node.load,
                late_after_ms: inner
                    .health
                    .late_after(&node.id)
                    .map(|late| late.as_secs_f64() * 1e3),
                bytes_per_s: claim.bytes_per_s,
                score: claim.score(self.average_bytes()),
                errors: claim.errors,
                ejected: claim.state == PeerState::Ejected,
                standing: claim.state,
                last_failure: health.last_failure(),
                false_hits: health.false_hits(),
                lies: health.corrupt_responses(),
                distrust: describe_distrust(&health, now),
                digest: digests.get(&node.id).and_then(|digest| {
                    let version = digest.version()?;
                    Some(DigestReport {
                        epoch: version.epoch,
                        seq: version.seq,
                        objects: digest.len(),
                        bytes: digest.memory_bytes(),
                    })
                }),
                why: placed.path.explain(),
            }
        };
        self.ranked_peers()
            .into_iter()
            .enumerate()
            .map(report)
            .collect()
    }
}
