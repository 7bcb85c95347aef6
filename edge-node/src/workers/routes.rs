//! Keeps routes ready: measures the latency to origins, and keeps links to the peers on the routes warm.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use rule_engine::Sites;
use site::Site;
use tokio::time::sleep;
use upstream::{
    Upstream, origin::SiteOrigins, peers::warm_links::WarmLinks, placement::origin_label,
};

/// Interval between checks for new sites and changed routes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the future is dropped.
pub(crate) async fn run(upstream: Upstream, sites: Arc<ArcSwap<Sites>>) {
    let mut links = WarmLinks::default();
    loop {
        let sites = sites.load_full();
        let mut last_hops = BTreeSet::new();
        for site in measured_sites(&upstream, &sites) {
            last_hops.extend(upstream.shields.last_hops(site));
            if last_hops.remove(upstream.peers.me()) {
                upstream.origins.expect_requests(site);
            }
        }
        links.update(&upstream.peers, last_hops);
        upstream.measure_origins(sites.all()).await;
        Box::pin(
            upstream
                .origins
                .probe_refusals(sites.all(), &upstream.peers),
        )
        .await;
        drop(sites);
        sleep(INTERVAL * upstream.peers.view().slowdown()).await;
    }
}

/// Returns one site for each origin whose latency is measured.
fn measured_sites<'a>(upstream: &Upstream, sites: &'a Sites) -> Vec<&'a SiteOrigins> {
    let mut labels = upstream.origins.times();
    let is_first =
        |site: &&Site| origin_label(site).is_some_and(|label| labels.remove(&*label).is_some());
    let first = sites.all().filter(is_first);
    let compiled = first.filter_map(|site| sites.compiled_site(&site.name));
    compiled.map(|site| &*site.origins).collect()
}
