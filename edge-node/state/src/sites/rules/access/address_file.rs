//! A list of networks in a file on this node, which is read again when it changes. The last valid list outlasts
//! changes of the sites, and restarts.

use std::{
    fs,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwapOption;
use cluster::wire::AddressFileProblem;
use runtime::{
    process::replace::{Readers, replace_concurrently},
    sync::locked,
};
use settings::{network::Network, text};
use tracing::{info, warn};

/// Maximum file size: about two million networks.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The identity of a version of a file: its inode, size and change time. All zero if the file is missing.
type Stamp = (u64, u64, i64, i64);

/// The file of an `addresses_file` setting.
#[derive(Debug)]
pub struct AddressFile {
    path: PathBuf,
    /// The last valid content.
    ranges: ArcSwapOption<Ranges>,
    /// Why the current file cannot be used.
    error: ArcSwapOption<String>,
    last_read: Mutex<Option<Stamp>>,
}

/// Sorted, disjoint ranges of IPv6 and IPv4-mapped addresses, each with its first and last address.
#[derive(Debug, PartialEq, Eq)]
pub struct Ranges(Vec<(u128, u128)>);

impl AddressFile {
    /// Creates the list without reading the file.
    pub(super) fn new(path: &str) -> Self {
        Self {
            path: path.into(),
            ranges: ArcSwapOption::empty(),
            error: ArcSwapOption::empty(),
            last_read: Mutex::default(),
        }
    }

    /// Returns why the current file cannot be used, if so.
    pub fn problem(&self) -> Option<AddressFileProblem> {
        Some(AddressFileProblem {
            error: self.error.load_full()?.to_string(),
            has_previous: self.ranges.load().is_some(),
        })
    }

    /// Checks whether `address` is listed. Returns `None` if the file has never been valid.
    pub(super) fn contains(&self, address: IpAddr) -> Option<bool> {
        Some(self.ranges.load().as_ref()?.contains(address))
    }

    /// Reads the file if it has changed, and keeps a copy in `data_dir`. If it is invalid, the previous list stays.
    /// Blocks.
    pub(crate) fn refresh(&self, data_dir: &Path) {
        let stamp = fs::metadata(&self.path)
            .map(|file| (file.ino(), file.size(), file.ctime(), file.ctime_nsec()));
        let stamp = Some(stamp.unwrap_or_default());
        let mut last_read = locked(&self.last_read);
        if std::mem::replace(&mut *last_read, stamp) == stamp {
            return;
        }
        let name = blake3::hash(self.path.as_os_str().as_encoded_bytes()).to_hex();
        let copy = data_dir.join(format!("addresses-{}.txt", &name[..16]));
        match Ranges::read(&self.path) {
            Ok((ranges, text)) => {
                info!(file = %self.path.display(), ranges = ranges.0.len(), "address list loaded");
                self.ranges.store(Some(Arc::new(ranges)));
                self.error.store(None);
                if let Err(error) = replace_concurrently(&copy, Readers::Umask, text.as_bytes()) {
                    warn!(%error, file = %copy.display(), "cannot save a copy of the address list");
                }
            }
            Err(error) => {
                let saved = || Some(Arc::new(Ranges::read(&copy).ok()?.0));
                let previous = self.ranges.load_full().or_else(saved);
                let effect = match previous {
                    Some(_) => "keeping the previous one",
                    None => "its rule allows nobody, or restricts everybody",
                };
                self.ranges.store(previous);
                self.error.store(Some(Arc::new(error.clone())));
                warn!(error, "cannot load address list; {effect}");
            }
        }
    }
}

impl Ranges {
    /// Reads a file, and returns its text too. Blocks.
    pub fn read(path: &Path) -> Result<(Self, String), String> {
        let text = text::read(path, FILE_BYTES_MAX).map_err(|error| error.to_string());
        let ranges = text.and_then(|text| Ok((Self::parse(&text)?, text)));
        ranges.map_err(|reason| format!("{}: {reason}", path.display()))
    }

    /// Parses one network or address per line. `#` and `;` start a comment.
    fn parse(text: &str) -> Result<Self, String> {
        let mut ranges = Vec::new();
        for (line, number) in text.lines().zip(1..) {
            let Some(entry) =
                text::entries(line.split(['#', ';']).next().unwrap_or_default()).next()
            else {
                continue;
            };
            let (first, host_bits) = match entry.parse() {
                Ok(address) => (address, 0),
                Err(_) => {
                    let network: Network = entry
                        .parse()
                        .map_err(|error| format!("line {number}: {error}"))?;
                    let bits = if network.first().is_ipv4() { 32 } else { 128 };
                    (network.first(), bits - u32::from(network.prefix()))
                }
            };
            let hosts = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
            ranges.push((number_of(first), number_of(first) | hosts));
        }
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let overlaps = next.0 <= kept.1;
            kept.1 = if overlaps { kept.1.max(next.1) } else { kept.1 };
            overlaps
        });
        Ok(Self(ranges))
    }

    fn contains(&self, address: IpAddr) -> bool {
        let address = number_of(address);
        let after = self.0.partition_point(|(first, _)| *first <= address);
        self.0[..after]
            .last()
            .is_some_and(|(_, last)| address <= *last)
    }
}

fn number_of(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_networks_and_comments_are_read() {
        let text =
            "; list\n10.1.0.0/16\r\n10.0.0.0/8 ; SBL1\n\n\"192.0.2.0\"\n2001:db8::/32 # docs\n";
        let ranges = Ranges::parse(text).unwrap();
        for (addresses, is_listed) in [
            (
                "10.0.0.0 10.255.255.255 ::ffff:10.2.0.1 192.0.2.0 2001:db8:ffff::1",
                true,
            ),
            ("9.255.255.255 11.0.0.0 192.0.2.1 2001:db9:: ::1", false),
        ] {
            for address in addresses.split(' ') {
                assert_eq!(
                    ranges.contains(address.parse().unwrap()),
                    is_listed,
                    "{address}"
                );
            }
        }
        assert!(
            Ranges::parse("\n10.0.0.1/8")
                .unwrap_err()
                .starts_with("line 2: ")
        );
    }
}
