//! Drops what this node keeps for deleted sites and departed peers, and old sampled requests.

use std::{collections::HashSet, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use metrics::Metrics;
use rule_engine::Sites;
use tokio::time::sleep;
use upstream::Upstream;

use crate::telemetry::records::Records;

const INTERVAL: Duration = Duration::from_secs(5);
/// The series of peers are checked in one of this many rounds, so that most survive a restart of their peer.
const ROUNDS_PER_PEER_CHECK: u64 = 720;

/// Runs until the future is dropped. With `has_reports`, a site's counters stay until they are in a traffic summary.
pub(crate) async fn run(
    sites: Arc<ArcSwap<Sites>>,
    upstream: Upstream,
    metrics: Arc<Metrics>,
    records: Records,
    has_reports: bool,
) {
    for round in 1_u64.. {
        sleep(INTERVAL).await;
        let sites = sites.load_full();
        records.samples().expire(&sites, records.now_ms());
        upstream.origins.retain_sites(|site| sites.serves(site));
        metrics.retain_sites(|site| sites.serves(&site.name) || has_reports && !site.is_reported());
        if round.is_multiple_of(ROUNDS_PER_PEER_CHECK) {
            let view = upstream.peers.view();
            let live: HashSet<_> = view.nodes().map(|node| node.id.as_str()).collect();
            metrics.retain_peers(|peer| live.contains(peer));
        }
    }
}
