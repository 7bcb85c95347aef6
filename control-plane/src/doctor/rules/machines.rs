//! Rules about machines: their disks, their TCP settings, their pending purges, and the store. No I/O.

use std::net::SocketAddr;

use wire::Outage;

use super::Finding;
use crate::doctor::{
    DiskUse, Facts, Health, NodeFacts, Severity,
    format::{count, size},
};

/// A disk is full if it has fewer free bytes than this.
const FREE_BYTES_MIN: u64 = 128 << 20;
/// A small disk is full if its free space is less than its size divided by this.
const FREE_DIVISOR: u64 = 100;
/// A cache is short of space if it can use less than this percentage of its configured size. That size may be
/// optimistic: the default is more than small machines have.
const USABLE_PERCENT_MIN: u64 = 50;

pub(super) fn disks(facts: &Facts) -> Vec<Finding> {
    facts.edges().filter_map(disk).collect()
}

/// Returns the worst problem of an edge's disk.
fn disk(node: &NodeFacts) -> Option<Finding> {
    let id = &node.status.id;
    let health = match &node.health {
        Health::Reported(health) => Some(health),
        _ => None,
    };
    let finding = |kind, summary: String, hint: &str| {
        Some(Finding::new(format!("disk-{id}"), kind, summary, hint).at(id))
    };
    if health.is_some_and(|health| health.lacks_data_dir) {
        let summary = format!("the data directory of {id} is gone");
        let hint = "Mount it again, or restart the edge. Until then, it caches in memory only.";
        return finding(Severity::Bad, summary, hint);
    }
    if health.is_some_and(|health| health.is_disk_still) {
        let summary = format!("the disk of {id} is stalled");
        let hint = "Check the machine's kernel log (`dmesg`): the disk or its controller is not responding.";
        return finding(Severity::Bad, summary, hint);
    }
    let left = node
        .disk
        .map(|DiskUse { used, total: of }| (of.saturating_sub(used), of));
    if let Some((left, of)) =
        left.filter(|(left, of)| *left < FREE_BYTES_MIN.min(of / FREE_DIVISOR))
    {
        let summary = format!(
            "the disk of {id} is full: {} of {} are left",
            size(left),
            size(of)
        );
        let hint = "Delete other files on it, or lower the edge's `cache.disk`.";
        return finding(Severity::Bad, summary, hint);
    }
    let usable = health?.disk_limit_bytes;
    let wanted = node.capacity_bytes;
    // A missing volume has its own finding.
    let lacks_volume = health?
        .conditions
        .iter()
        .any(|one| one.subject.contains("cache volume"));
    if !lacks_volume && usable > 0 && usable < wanted / 100 * USABLE_PERCENT_MIN {
        let is_small = node.disk.is_some_and(|disk| disk.total < wanted);
        let usable = size(usable);
        let wanted = size(wanted);
        let summary = format!("the cache of {id} has {usable} of its disk instead of {wanted}");
        let hint = if is_small {
            "The disk is smaller than that: lower the edge's `cache.disk`."
        } else {
            "Other files are filling the disk: delete them, or lower the edge's `cache.disk`."
        };
        return finding(Severity::Warn, summary, hint);
    }
    None
}

/// Reports the edges that cannot use BBR. It makes no difference to an edge that other nodes reach over loopback.
pub(super) fn congestion_control(facts: &Facts) -> Vec<Finding> {
    let lacks_bbr = |node: &&NodeFacts| {
        let address = node.status.peer.parse::<SocketAddr>();
        matches!(&node.health, Health::Reported(health) if health.lacks_bbr)
            && !address.is_ok_and(|address| address.ip().is_loopback())
    };
    let finding = |node: &NodeFacts| {
        let id = &node.status.id;
        let summary =
            format!("{id} cannot use BBR, so transfers over long or lossy paths are slow");
        let hint = "On its machine, run as root: `modprobe tcp_bbr && sysctl -w \
            net.ipv4.tcp_allowed_congestion_control=\"reno cubic bbr\"`. New connections then use BBR.";
        Finding::warn(format!("bbr-{id}"), summary, hint).at(id)
    };
    facts.edges().filter(lacks_bbr).map(finding).collect()
}

pub(super) fn purges(facts: &Facts) -> Vec<Finding> {
    let behind = facts.edges().filter(|node| node.missing.count > 0);
    let finding = |node: &NodeFacts| {
        let id = &node.status.id;
        let summary = format!("{id} is {} behind", count(node.missing.count, "purge"));
        let hint = "Until it catches up, it may serve purged content. `control-plane purges show` shows the reason.";
        let finding = Finding::bad(format!("purges-{id}"), summary, hint).at(id);
        finding.since(Some(node.missing.since))
    };
    behind.map(finding).collect()
}

/// Reports the edges that get no purges from any control plane.
pub(super) fn outages(facts: &Facts) -> Vec<Finding> {
    let found = facts.health_reports().filter_map(|(node, health)| {
        let (kind, effect) = match health.outage? {
            Outage::Serving => (Severity::Warn, "learns of purges only from other edges"),
            Outage::Revalidating => (Severity::Bad, "revalidates every hit with the origin"),
        };
        let id = &node.status.id;
        let summary = format!("{id} reaches no working control plane, and {effect}");
        let hint =
            "Check its `cluster.control_plane`, the firewall, and the control plane's store.";
        Some(Finding::new(format!("outage-{id}"), kind, summary, hint).at(id))
    });
    found.collect()
}

pub(super) fn store(facts: &Facts) -> Vec<Finding> {
    let store = &facts.store;
    let mut found = Vec::new();
    let nearly_full = store.databases.iter().filter(|one| one.is_nearly_full());
    for database in nearly_full {
        let of = database.quota_bytes.unwrap_or_default();
        let bytes = size(database.bytes);
        let of = size(of);
        let member = &database.member;
        let summary = format!("etcd is nearly full: {member} has {bytes} of {of}");
        let hint = "Defragment its members one by one (`etcdctl defrag`), or raise `--quota-backend-bytes`. At the \
                    limit it refuses every change.";
        found.push(Finding::warn(format!("etcd-{member}"), summary, hint));
    }
    let me = &facts.me;
    if let Some(reason) = &store.obstacle {
        let summary = format!(
            "{me} cannot store changes: {}",
            reason.trim_end_matches('.')
        );
        let hint = "Free disk space, mount its data directory again, or check `dmesg`. Until then, sites, purges and \
            tokens cannot be changed; edges keep serving.";
        found.push(Finding::bad("store", summary, hint).at(me));
    } else if store.is_unavailable {
        let why = store.trouble.as_ref();
        let why = why.map_or_else(String::new, |reason| format!(": {reason}"));
        let summary = format!("{me} cannot use its store{why}");
        let hint = "Check that etcd is running and accepts writes (`etcdctl endpoint status`, `etcdctl alarm list`). \
            Until then nothing can be changed; edges keep serving.";
        found.push(Finding::bad("store", summary, hint).at(me));
    }
    found
}

#[cfg(test)]
mod tests {
    use membership::node::Role;
    use wire::EdgeHealth;

    use super::{
        super::tests::{healthy, run_rule},
        *,
    };
    use crate::{doctor::MissingPurges, store::Database};

    #[test]
    fn the_worst_problem_of_a_disk_is_reported() {
        let health = |lacks_data_dir, is_disk_still, disk_limit_bytes| EdgeHealth {
            lacks_data_dir,
            is_disk_still,
            disk_limit_bytes,
            ..EdgeHealth::default()
        };
        let full = DiskUse {
            used: 799_990_000_000,
            total: 800_000_000_000,
        };
        let half = DiskUse {
            used: 400_000_000_000,
            ..full
        };
        let small = DiskUse {
            used: 98_000_000,
            total: 100_000_000,
        };
        for (health, disk, expected) in [
            (health(false, false, 100_000_000_000), Some(half), None),
            (health(false, false, 95_000_000_000), None, None),
            (health(false, false, 0), Some(small), None),
            (
                health(false, false, 40_000_000_000),
                Some(half),
                Some("the cache of edge-1 has 40 GB of its disk instead of 100 GB"),
            ),
            (
                health(false, false, 40_000_000_000),
                Some(DiskUse {
                    used: 30_000_000_000,
                    total: 50_000_000_000,
                }),
                Some(
                    "the cache of edge-1 has 40 GB of its disk instead of 100 GB: The disk is smaller",
                ),
            ),
            (
                health(false, false, 1_000_000),
                Some(full),
                Some("the disk of edge-1 is full: 10 MB of 800 GB are left"),
            ),
            (
                health(false, true, 1_000_000),
                Some(full),
                Some("the disk of edge-1 is stalled"),
            ),
            (
                health(true, true, 0),
                None,
                Some("the data directory of edge-1 is gone"),
            ),
        ] {
            let mut facts = healthy();
            facts.nodes[1].health = Health::Reported(health);
            facts.nodes[1].disk = disk;
            let findings = run_rule(disks, &facts);
            let text = findings.first().map(|(_, _, text)| text.as_str());
            assert_eq!(text.is_some(), expected.is_some(), "{findings:?}");
            if let (Some(text), Some(expected)) = (text, expected) {
                assert!(text.starts_with(expected), "{text}");
            }
        }
    }

    #[test]
    fn an_edge_that_is_behind_on_purges_is_reported() {
        let mut facts = healthy();
        facts.nodes[2].missing = MissingPurges {
            count: 14,
            since: 77,
        };
        let found = purges(&facts);
        assert_eq!(found[0].summary, "edge-2 is 14 purges behind");
        assert_eq!((found[0].since, found.len()), (Some(77), 1));
    }

    #[test]
    fn an_unwritable_or_nearly_full_store_is_reported() {
        let mut facts = healthy();
        let database = Database {
            member: "a:2379".into(),
            bytes: 1_800_000_000,
            used_bytes: 1,
            quota_bytes: Some(2_000_000_000),
        };
        facts.store.databases = vec![database];
        assert_eq!(run_rule(store, &facts)[0].0, "etcd-a:2379");
        facts.store.is_unavailable = true;
        facts.store.trouble = Some("etcd: its database is full".into());
        let all = run_rule(store, &facts);
        assert_eq!(all.len(), 2);
        assert!(all[1].2.contains("store: etcd: its database is full: "));
        facts.store.databases.clear();
        facts.store.obstacle = Some("/data is gone from the disk".into());
        let (_, kind, text) = run_rule(store, &facts).remove(0);
        let expected = "control-1 cannot store changes: /data is gone from the disk: ";
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(kind, Severity::Bad);
    }

    #[test]
    fn an_edge_without_bbr_is_reported_with_the_fix() {
        for (lacks_bbr, peer, count) in [
            (true, "192.0.2.1:7947", 1),
            (false, "192.0.2.1:7947", 0),
            (true, "127.0.0.1:7947", 0),
        ] {
            let mut facts = healthy();
            let edge = facts
                .nodes
                .iter_mut()
                .find(|node| node.status.role == Role::Edge)
                .unwrap();
            edge.status.peer = peer.to_owned();
            edge.health = Health::Reported(EdgeHealth {
                lacks_bbr,
                ..EdgeHealth::default()
            });
            let found = congestion_control(&facts);
            assert_eq!(found.len(), count);
            assert!(
                found
                    .iter()
                    .all(|finding| finding.hint.contains("tcp_allowed_congestion_control"))
            );
        }
    }

    #[test]
    fn an_edge_without_a_control_plane_is_reported_with_the_effect() {
        let mut facts = healthy();
        assert!(outages(&facts).is_empty());
        let mut nodes = facts.nodes.iter_mut();
        let edge = nodes.find(|node| node.status.role == Role::Edge).unwrap();
        edge.health = Health::Reported(EdgeHealth {
            outage: Some(Outage::Revalidating),
            ..EdgeHealth::default()
        });
        let (_, kind, text) = run_rule(outages, &facts).remove(0);
        assert!(text.contains("revalidates every hit"), "{text}");
        assert_eq!(kind, Severity::Bad);
    }
}
