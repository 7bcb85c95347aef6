//! The `[cache]` section.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use runtime::process::{directory::to_absolute, memory};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{BadConfig, check_size_unit, quantity::Bytes, require, require_range};

/// Minimum size of the cache on a disk: enough for a few segments.
pub const DISK_BYTES_MIN: u64 = 32 << 20;
/// Range of `cache.purge_scopes`: the largest value takes some GiB of memory.
pub const PURGE_SCOPES: RangeInclusive<usize> = 1_000..=50_000_000;
/// The default of `cache.memory` on a machine with at least four times as much.
const MEMORY_DEFAULT_MAX: u64 = 256 << 20;
/// The memory that the program and its requests need besides the tier.
const PROGRAM_BYTES: u64 = 128 << 20;
/// The memory of a name server's steering table, with the built-in geo database.
const STEERING_BYTES: u64 = 12 << 20;
/// Minimum memory for the tables of all disks: enough for 300,000 objects.
const TABLE_BYTES_MIN: u64 = 16 << 20;
/// Minimum memory for transfers: enough for the files of a few pages.
const TRANSFER_BYTES_MIN: u64 = 32 << 20;
/// Maximum number of volumes. Each lookup checks them all.
const VOLUMES_MAX: usize = 64;

/// `[cache]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CacheSection {
    /// Memory for hot objects.
    pub memory: Bytes,
    /// Disk space for objects in the data directory, index included.
    pub disk: Bytes,
    /// Largest body that is stored.
    pub object_max: Bytes,
    /// Threads that read from each disk.
    pub disk_threads: usize,
    /// Number of purged URLs, tags and prefixes to remember, at about 64 bytes of memory each. Beyond that, the site
    /// with the most loses its oldest ones, and refetches objects cached before those purges.
    pub purge_scopes: usize,
    /// Whether a client's `Cache-Control: no-cache` or `max-age` makes this cache contact the origin.
    pub honour_client_reload: bool,
    /// Further disks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volume: Vec<VolumeSection>,
}

/// `[[cache.volume]]`
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSection {
    /// A directory on the disk.
    pub dir: PathBuf,
    /// Disk space for objects, index included.
    pub size: Bytes,
}

impl Default for CacheSection {
    fn default() -> Self {
        Self {
            memory: Bytes(machine_share().min(MEMORY_DEFAULT_MAX)),
            disk: Bytes(10 << 30),
            object_max: Bytes(20 << 30),
            disk_threads: 8,
            purge_scopes: 1_000_000,
            honour_client_reload: true,
            volume: Vec::new(),
        }
    }
}

impl CacheSection {
    pub(super) fn check(&self, data_dir: &Path) -> Result<(), BadConfig> {
        check_disk_size("cache.disk", self.disk)?;
        let is_some = self.object_max.0 > 0;
        require(is_some, "cache.object_max", "0B would store nothing")?;
        check_size_unit("cache.object_max", self.object_max)?;
        check_size_unit("cache.memory", self.memory)?;
        require_range("cache.disk_threads", 1..=256, self.disk_threads)?;
        require_range("cache.purge_scopes", PURGE_SCOPES, self.purge_scopes)?;
        let count = self.volume.len();
        let reason = format!("{count} volumes, at most {VOLUMES_MAX}");
        require(count <= VOLUMES_MAX, "cache.volume", reason)?;
        let mut used = vec![to_absolute(data_dir.to_owned())];
        for VolumeSection { dir, size } in &self.volume {
            let reason = format!("{dir:?} is not an absolute path");
            require(dir.is_absolute(), "cache.volume.dir", reason)?;
            let reason = format!("{dir:?} is already node.data_dir or another volume");
            require(!used.contains(dir), "cache.volume.dir", reason)?;
            check_disk_size("cache.volume.size", *size)?;
            used.push(dir.clone());
        }
        Ok(())
    }

    /// Returns the size from which the memory for work in progress is derived. It follows the machine, unless the
    /// operator has made the memory tier small.
    pub(crate) fn budget_bytes(&self) -> u64 {
        if self.memory.0 < MEMORY_DEFAULT_MAX {
            self.memory.0
        } else {
            machine_share().max(self.memory.0)
        }
    }

    /// Returns the memory for the admission of transfers: most of what the tier, the program and the other work leave.
    pub(crate) fn transfer_bytes(&self) -> u64 {
        let left = self.bytes_left().saturating_sub(self.budget_bytes() / 4);
        (left - left / 8).max(TRANSFER_BYTES_MIN)
    }

    /// Returns the memory of the machine besides the tier and the program.
    fn bytes_left(&self) -> u64 {
        let total = memory::total_bytes().unwrap_or(u64::MAX);
        // A tier that is too large for the machine is a mistake, which must not cost the objects on disk.
        (total - self.memory.0.min(total / 2)).saturating_sub(PROGRAM_BYTES)
    }

    /// Returns the size of the memory tier. A name server takes up to a quarter of it for its steering table.
    pub(crate) fn tier_bytes(&self, is_name_server: bool) -> u64 {
        if is_name_server {
            self.memory.0 - STEERING_BYTES.min(self.memory.0 / 4)
        } else {
            self.memory.0
        }
    }

    /// Returns the memory for the write queue of each disk.
    pub(crate) fn queue_bytes(&self) -> usize {
        usize::try_from(self.budget_bytes() / 16).unwrap_or(usize::MAX)
    }

    /// Returns the window that a response from a distant peer starts with. A link has 64 streams.
    pub(crate) fn link_window(&self) -> u32 {
        u32::try_from(self.memory.0 / 128).unwrap_or(u32::MAX)
    }

    /// Returns the memory by which the flow-control windows of all fast transfers may grow. A paused reader keeps its
    /// window full, so this does not follow the size of the machine.
    pub(crate) fn window_budget(&self) -> usize {
        usize::try_from(self.memory.0 / 4).unwrap_or(usize::MAX)
    }

    /// Returns the memory for the lists of the files that pages need.
    pub(crate) fn page_list_bytes(&self) -> u64 {
        (self.budget_bytes() / 32).clamp(1 << 20, 64 << 20)
    }

    /// Returns the memory for the table of a disk of `size`. All tables get a third of what the machine has left,
    /// because loading one takes almost three times its size.
    pub(crate) fn table_bytes(&self, size: Bytes) -> u64 {
        let left = self.bytes_left();
        let share = size.0 as f64 / self.disk_bytes() as f64;
        ((left / 3).max(TABLE_BYTES_MIN) as f64 * share) as u64
    }

    /// Returns the size of the cache on all disks.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let sizes = self.volume.iter().map(|volume| volume.size.0);
        sizes.fold(self.disk.0, u64::saturating_add)
    }
}

/// Returns a quarter of the memory of the machine or its cgroup, in whole MiB.
fn machine_share() -> u64 {
    memory::total_bytes().map_or(MEMORY_DEFAULT_MAX, |bytes| (bytes / 4) >> 20 << 20)
}

fn check_disk_size(key: &'static str, size: Bytes) -> Result<(), BadConfig> {
    let reason = format!("{size} is less than {}", Bytes(DISK_BYTES_MIN));
    require(size.0 >= DISK_BYTES_MIN, key, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_memory_setting_limits_the_other_consumers() {
        for (mib, name_server_tier, queue, window) in [(32, 24, 2, 256), (64, 52, 4, 512)] {
            let section = CacheSection {
                memory: Bytes(mib << 20),
                ..CacheSection::default()
            };
            let tiers =
                [false, true].map(|is_name_server| section.tier_bytes(is_name_server) >> 20);
            assert_eq!(tiers, [mib, name_server_tier]);
            assert_eq!(section.queue_bytes() >> 20, queue);
            assert_eq!(section.link_window() >> 10, window);
        }
    }
}
