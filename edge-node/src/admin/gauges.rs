//! Copies the state of the node's components into metrics, before each scrape.

use std::sync::atomic::Ordering;

use cache::TierUsage;
use membership::node::Phase;
use runtime::process::metrics::{as_i64, raise, raise_all};
use wire::Outage;

use super::Admin;

impl Admin {
    pub(crate) fn refresh_metrics(&self) {
        self.refresh_cache();
        self.refresh_purges();
        self.refresh_cluster();
        self.dns.refresh_metrics();
        let metrics = &self.metrics;
        let sites = self.sites.load();
        let version = &metrics.cluster.sites_version;
        version.set(as_i64(sites.version()));
        metrics.origins(&self.upstream.origins.traffic());
        metrics.origins_health(&self.upstream.origins.health());
    }

    fn refresh_cache(&self) {
        let metrics = &self.metrics;
        let disk = self.cache.disk_stats();
        metrics.tier("memory", self.cache.memory_usage());
        let on_disk = TierUsage {
            bytes: disk.disk_bytes,
            objects: disk.objects,
            evicted: disk.evicted_objects_total,
        };
        metrics.tier("disk", on_disk);
        let counters = &metrics.cache;
        counters.fills.set(as_i64(self.cache.fill_count()));
        counters.disk_limit.set(as_i64(disk.limit_bytes));
        counters.data_dir_up.set(i64::from(!disk.is_absent));
        for (counter, total) in [
            (&counters.data_dir_renewals, disk.recreations_total),
            (&counters.index_rebuilds, disk.rebuilds_total),
            (&counters.lost_segments, disk.lost_segments_total),
            (&counters.checksum_failures, disk.checksum_failures_total),
            (&counters.write_errors, disk.write_errors_total),
            (&counters.reinserted, disk.reinserted_total),
            (&counters.written_bytes, disk.appended_bytes_total),
            (&counters.read_bytes, disk.read_bytes_total),
            (&counters.reads_around, disk.read_aheads_total),
            (&counters.held_back, self.cache.held_back()),
            (&counters.store_failures, self.cache.store_failures()),
        ] {
            raise(counter, total);
        }
    }

    fn refresh_purges(&self) {
        let purges = &self.purges;
        let metrics = &self.metrics.purges;
        let (scopes, bytes) = purges.size();
        metrics.seq.set(as_i64(purges.applied().seq));
        metrics.scopes.set(as_i64(scopes));
        metrics.table_bytes.set(as_i64(bytes));
        metrics.outage.set(match purges.outage() {
            None => 0,
            Some(Outage::Serving) => 1,
            Some(Outage::Revalidating) => 2,
        });
        raise_all(&metrics.applied, &purges.applied_by_kind());
        let clock_ahead = &self.metrics.cluster.clock_ahead;
        clock_ahead.set(purges.clock_ahead_ms() / 1_000);
    }

    fn refresh_cluster(&self) {
        let metrics = &self.metrics;
        if let Some(links) = &self.links {
            raise_all(&metrics.cluster.links, &links.stats().by_kind());
        }
        let Some(membership) = self.membership.upgrade() else {
            return metrics.members(&[("ready", 1), ("starting", 0), ("draining", 0), ("gone", 0)]);
        };
        let view = membership.view().borrow().clone();
        let count = |phase| view.nodes().filter(|node| node.phase == phase).count();
        metrics.members(&[
            ("ready", count(Phase::Ready)),
            ("starting", count(Phase::Starting)),
            ("draining", count(Phase::Draining)),
            ("gone", membership.departed().len()),
        ]);
        let stats = membership.stats();
        let datagrams = [
            ("sent", stats.datagrams_sent.load(Ordering::Relaxed)),
            ("received", stats.datagrams_received.load(Ordering::Relaxed)),
            ("rejected", stats.datagrams_rejected.load(Ordering::Relaxed)),
            ("unsent", stats.send_failures.load(Ordering::Relaxed)),
        ];
        raise_all(&metrics.cluster.gossip, &datagrams);
        let peers = self.upstream.peers.report().into_iter();
        let digests = peers.filter_map(|peer| Some((peer.id.to_string(), peer.digest?.objects)));
        metrics.digests(&digests.collect::<Vec<_>>());
    }
}
