//! Resource usage of this node's machine: CPU, memory and disk.

use std::{path::Path, thread::available_parallelism};

use runtime::process::{
    directory::Space,
    memory::{cgroup, number, read},
};
use wire::Machine;

/// Memory usage above which memory counts as low. The system kills processes when none is left.
const MEMORY_LOW_PERCENT: u64 = 90;

/// Busy time and total time of all CPUs since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CpuTimes {
    busy: u64,
    all: u64,
}

/// Measures the machine's current usage. `before` holds the CPU times of the last call. Blocks briefly.
pub(super) fn measure(data_dir: &Path, before: &mut CpuTimes) -> Machine {
    let now = cpu_times(&read("/proc/stat")).unwrap_or(*before);
    let cpu = cpu_usage(*before, now);
    *before = now;
    let (memory_used, memory_of) = memory(&read("/proc/meminfo"), &cgroup());
    let disk = Space::at(data_dir);
    Machine {
        cpu,
        cores: available_parallelism()
            .map_or(0, |cores| u16::try_from(cores.get()).unwrap_or(u16::MAX)),
        memory_used,
        memory_of,
        disk_used: disk.map_or(0, |disk| disk.total.saturating_sub(disk.free)),
        disk_of: disk.map_or(0, |disk| disk.total),
        ..Machine::default()
    }
}

/// Returns the free memory in bytes if the machine or the container has nearly run out, not counting reclaimable memory
/// as used. Blocks briefly.
pub(crate) fn scarce_memory() -> Option<u64> {
    let [limit, _, parts] = cgroup();
    scarce(&read("/proc/meminfo"), &limit, &parts)
}

fn scarce(machine: &str, limit: &str, parts: &str) -> Option<u64> {
    let left = |used: u64, all: u64| {
        let is_short = used > all / 100 * MEMORY_LOW_PERCENT;
        is_short.then(|| all.saturating_sub(used))
    };
    let (machine_used, all) = machine_memory(machine);
    // The last is the name in version 1 of cgroups.
    let taken = ["anon", "sock", "total_rss"]
        .iter()
        .filter_map(|part| number(parts, part));
    let limit = limit.trim().parse().unwrap_or(u64::MAX);
    let of_machine = left(machine_used, all);
    let of_container = left(taken.sum(), limit);
    of_machine.into_iter().chain(of_container).min()
}

/// Parses the first line of `/proc/stat`.
fn cpu_times(stat: &str) -> Option<CpuTimes> {
    let times = stat.lines().next()?.strip_prefix("cpu ")?;
    let times = times.split_whitespace().map(|time| time.parse().ok());
    // The columns after the eighth are already included in the first two.
    let times: Vec<u64> = times.take(8).collect::<Option<_>>()?;
    let [_, _, _, idle, waiting, ..] = times[..] else {
        return None;
    };
    let all = times.iter().sum::<u64>();
    Some(CpuTimes {
        busy: all - idle - waiting,
        all,
    })
}

fn cpu_usage(before: CpuTimes, now: CpuTimes) -> f32 {
    let all = now.all.saturating_sub(before.all);
    let busy = now.busy.saturating_sub(before.busy);
    match all {
        0 => 0.0,
        _ => (busy as f32 / all as f32).min(1.0),
    }
}

/// Returns the used and total memory in bytes, for the container if its limit is below the machine's memory.
fn memory(machine: &str, [limit, used, parts]: &[String; 3]) -> (u64, u64) {
    let (machine_used, all) = machine_memory(machine);
    let limit = limit.trim().parse().ok().filter(|limit| *limit < all);
    match (limit, used.trim().parse::<u64>()) {
        // The page cache can be reclaimed at any time.
        (Some(limit), Ok(used)) => {
            let files = number(parts, "inactive_file").unwrap_or(0);
            (used.saturating_sub(files), limit)
        }
        _ => (machine_used, all),
    }
}

/// Returns the used and total memory in bytes, from the text of `/proc/meminfo`.
fn machine_memory(meminfo: &str) -> (u64, u64) {
    let bytes = |name| number(meminfo, name).unwrap_or(0) * 1024;
    let all = bytes("MemTotal:");
    (all.saturating_sub(bytes("MemAvailable:")), all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_excludes_idle_and_iowait() {
        let at = |stat| cpu_times(stat).unwrap();
        let before = at("cpu  100 0 100 700 100 0 0 0 50 0\ncpu0 1 2 3\n");
        let now = at("cpu  130 0 110 740 110 5 5 0 60 0\n");
        assert_eq!((before.busy, before.all), (200, 1_000));
        assert_eq!(cpu_usage(before, now), 0.5);
        assert_eq!(cpu_usage(now, now), 0.0);
        for text in ["", "cpu 1 2", "cpu a b c d e", "intr 5"] {
            assert_eq!(cpu_times(text), None, "{text:?}");
        }
    }

    #[test]
    fn the_container_memory_limit_is_used_if_set() {
        let machine = "MemTotal:  8000 kB\nMemFree: 1 kB\nMemAvailable:  6000 kB\n";
        let texts = |texts: [&str; 3]| texts.map(str::to_owned);
        for (container, expected) in [
            (["", "", ""], (2_000 * 1024, 8_000 * 1024)),
            (["max\n", "5000\n", ""], (2_000 * 1024, 8_000 * 1024)),
            (
                ["4096000\n", "3000000\n", "anon 5\ninactive_file 1000000\n"],
                (2_000_000, 4_096_000),
            ),
            (
                ["99999999\n", "3000000\n", ""],
                (2_000 * 1024, 8_000 * 1024),
            ),
        ] {
            assert_eq!(
                memory(machine, &texts(container)),
                expected,
                "{container:?}"
            );
        }
    }

    #[test]
    fn low_memory_ignores_the_page_cache() {
        let machine = |available| {
            format!("MemTotal:  8000 kB\nMemFree: 1 kB\nMemAvailable: {available} kB\n")
        };
        let parts = "anon 800\nfile 190\nsock 101\n";
        for (available, limit, parts, expected) in [
            (900, "", "", None),
            (700, "", "", Some(700 * 1024)),
            (900, "max\n", parts, None),
            (900, "1000\n", parts, Some(99)),
            (700, "1000\n", parts, Some(99)),
            (900, "2000\n", parts, None),
        ] {
            let found = scarce(&machine(available), limit, parts);
            assert_eq!(found, expected, "{available} {limit}");
        }
        assert_eq!(scarce("", "", ""), None);
    }

    #[test]
    fn cpu_memory_and_disk_are_measured() {
        let machine = measure(Path::new("/"), &mut CpuTimes::default());
        assert!(
            machine.cores > 0 && machine.memory_used < machine.memory_of,
            "{machine:?}"
        );
        assert!(
            machine.disk_of > 0 && (0.0..=1.0).contains(&machine.cpu),
            "{machine:?}"
        );
    }
}
