//! Removal of the series of deleted sites and departed peers.

use std::{collections::HashMap, sync::Arc};

use prometheus::{IntCounterVec, core::Collector as _};
use runtime::sync::locked;

use super::{Metrics, SiteMetrics};

impl Metrics {
    /// Removes the series of the sites that are not `kept`, unless a request or a connection still counts for them.
    pub fn retain_sites(&self, is_kept: impl Fn(&SiteMetrics) -> bool) {
        let mut sites = locked(&self.sites);
        let before = sites.len();
        sites.retain(|name, site| name.is_empty() || Arc::strong_count(site) > 1 || is_kept(site));
        if sites.len() == before {
            return;
        }
        let requests = &self.requests;
        let origins = &self.origins;
        let families = [
            &requests.answered,
            &requests.sent_bytes,
            &requests.stale_on_error,
            &requests.taken_down,
            &requests.access_checks,
            &origins.requests,
            &origins.response_bytes,
            &self.peers.fill_orders,
        ];
        retain_series(&families, "site", |site| sites.contains_key(site));
    }

    /// Removes the series of the peers that are not `kept`.
    pub fn retain_peers(&self, is_kept: impl Fn(&str) -> bool) {
        let peers = &self.peers;
        let families = [
            &peers.requests,
            &peers.digest_pulls,
            &peers.digest_distrusts,
        ];
        retain_series(&families, "peer", is_kept);
    }
}

/// Removes the series whose value of `label` is not `kept`.
fn retain_series(families: &[&IntCounterVec], label: &str, is_kept: impl Fn(&str) -> bool) {
    for family in families {
        let collected = family.collect();
        for series in collected.iter().flat_map(|one| one.get_metric()) {
            let pairs = series.get_label().iter();
            let labels: HashMap<_, _> = pairs.map(|pair| (pair.name(), pair.value())).collect();
            if !is_kept(labels[label]) {
                // This fails only if the series does not exist.
                let _ = family.remove(&labels);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use upstream::Events as _;

    use super::*;

    #[test]
    fn no_series_of_a_removed_site_or_peer_remains() {
        let metrics = Metrics::new();
        for name in ["gone", "kept"] {
            metrics.origin_attempt(name);
            metrics.taken_down(name);
            metrics.first_source_chosen(name, "peers");
            let peer = name.parse().unwrap();
            metrics.peer_result(&peer, "ok");
            metrics.digest_pulled(&peer, "delta");
            metrics.digest_distrusted(&peer, "false_hits");
        }
        let series = |name: &str| metrics.text().matches(&format!("=\"{name}\"")).count();
        let before = series("kept");

        let in_use = metrics.site("gone");
        metrics.retain_sites(|site| site.name == "kept");
        assert_eq!(series("gone"), before);

        drop(in_use);
        metrics.retain_sites(|site| site.name == "kept");
        metrics.retain_peers(|peer| peer == "kept");
        assert_eq!((series("gone"), series("kept")), (0, before));
    }
}
