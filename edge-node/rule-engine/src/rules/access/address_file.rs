//! A list of networks in a file on this node, which is read again when it changes. The last valid list outlasts
//! changes of the sites, and restarts.

use std::{
    fs,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, Mutex},
};

use arc_swap::ArcSwapOption;
use runtime::{
    conditions::Condition,
    process::replace::{Readers, replace_concurrently},
    sync::locked,
};
use settings::{network::Network, pattern::trim_invisible, text};
use site::access::SEARCH_ENGINES;
use tracing::{info, warn};
use wire::AddressFileProblem;

/// Maximum file size: about two million networks.
const FILE_BYTES_MAX: u64 = 32 << 20;
const EMPTIED: &str =
    "the file is empty, as after a failed download; to clear the list, leave a comment line in it";
const ONE_PER_LINE: &str = "expected one address or network per line; start a comment with #";

/// The identity of a version of a file: its inode, size and change time. All zero if the file is missing.
type Stamp = (u64, u64, i64, i64);

/// The file of an `addresses_file` setting.
#[derive(Debug)]
pub struct AddressFile {
    path: PathBuf,
    /// Whether the rule restricts the listed addresses, so that losing the list would let them in.
    restricts: bool,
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
    pub(super) fn new(path: &str, restricts: bool) -> Self {
        Self {
            path: path.into(),
            restricts,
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
        let saved = || Some(Arc::new(Ranges::read(&copy).ok()?.0));
        let previous = || self.ranges.load_full().or_else(saved);
        let read = Ranges::read(&self.path).and_then(|(ranges, text)| {
            let is_emptied =
                text.trim().is_empty() && previous().is_some_and(|old| !old.0.is_empty());
            if self.restricts && is_emptied {
                Err(format!("{}: {EMPTIED}", self.path.display()))
            } else {
                Ok((ranges, text))
            }
        });
        match read {
            Ok((ranges, text)) => {
                info!(file = %self.path.display(), ranges = ranges.0.len(), "address list loaded");
                self.ranges.store(Some(Arc::new(ranges)));
                self.error.store(None);
                if let Err(error) = replace_concurrently(&copy, Readers::Umask, text.as_bytes()) {
                    Condition::Write.occur("the copy of an address list", &error);
                    warn!(%error, file = %copy.display(), "cannot save a copy of the address list");
                }
            }
            Err(error) => {
                let previous = previous();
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
            let mut fields = line.split('#').next().unwrap_or_default().split(';');
            let first = fields.next().unwrap_or_default();
            let Some(entry) = text::entries(trim_invisible(first)).next() else {
                continue;
            };
            ranges.push(range_of(entry).map_err(|error| format!("line {number}: {error}"))?);
            // In `a;b`, unlike in `a ; b`, the semicolon separates two addresses.
            if !first.ends_with([' ', '\t']) {
                ranges.extend(fields.map_while(|next| range_of(next.trim()).ok()));
            }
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

/// Checks whether `address` is in the published networks of a search engine.
pub fn is_search_engine(address: IpAddr) -> bool {
    static NETWORKS: LazyLock<Ranges> =
        LazyLock::new(|| Ranges::parse(SEARCH_ENGINES).expect("the built-in list is valid"));
    NETWORKS.contains(address)
}

/// Returns the first and the last address of a network, as numbers.
fn range_of(entry: &str) -> Result<(u128, u128), String> {
    let (first, host_bits) = match entry.parse() {
        Ok(address) => (address, 0),
        Err(_) => {
            let is_list = entry.contains([' ', '\t', ',']) && !entry.contains('-');
            let network = entry.parse::<Network>().map_err(|error| {
                if is_list {
                    ONE_PER_LINE.to_owned()
                } else {
                    error.to_string()
                }
            })?;
            let bits = if network.first().is_ipv4() { 32 } else { 128 };
            (network.first(), bits - u32::from(network.prefix()))
        }
    };
    let hosts = u128::MAX.checked_shr(128 - host_bits).unwrap_or(0);
    Ok((number_of(first), number_of(first) | hosts))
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

    #[test]
    fn no_address_of_a_line_is_lost() {
        assert_eq!(
            Ranges::parse("192.0.2.1;192.0.2.3; 10.0.0.0/8")
                .unwrap()
                .0
                .len(),
            3
        );
        for separator in [",", " "] {
            let error = Ranges::parse(&format!("192.0.2.1{separator}10.0.0.0/8")).unwrap_err();
            assert_eq!(error, format!("line 1: {ONE_PER_LINE}"));
        }
        let text = "192.0.2.1;office\n\u{FEFF}192.0.2.3 ; 192.0.2.9\n;192.0.2.5;192.0.2.7";
        assert_eq!(Ranges::parse(text).unwrap().0.len(), 2);
    }

    #[test]
    fn an_emptied_file_lets_nobody_in() {
        let address: IpAddr = "192.0.2.1".parse().unwrap();
        for restricts in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("list.txt");
            // The list is created again each time, as after a restart.
            for (text, is_listed, has_problem) in [
                ("", false, false),
                ("192.0.2.1\n", true, false),
                ("", restricts, restricts),
                ("# nobody\n", false, false),
            ] {
                fs::write(&path, text).unwrap();
                let file = AddressFile::new(path.to_str().unwrap(), restricts);
                file.refresh(dir.path());
                assert_eq!(file.contains(address), Some(is_listed), "{text}");
                assert_eq!(file.problem().is_some(), has_problem, "{text}");
            }
        }
    }
}
