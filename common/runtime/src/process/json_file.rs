//! Small JSON files in the data directory, with a checksum. Blocking.
//!
//! The checksum is the last line, as one space or tab for each bit. JSON allows white space there, so earlier versions
//! and other programs can read the files. A file without that line is accepted.

use std::{fs, io, path::Path};

use serde::{Serialize, de::DeserializeOwned};
use tracing::warn;

use crate::process::replace::{Readers, replace};

/// The length of the checksum's line, with the line break before it.
const LINE_BYTES: usize = 1 + u32::BITS as usize;

/// Reads a file.
pub fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    parse(&fs::read(path)?)
}

/// Reads a file that a program can do without. Logs a warning if it exists, but is unreadable.
pub fn read_or_default<T: DeserializeOwned + Default>(path: &Path, what: &str) -> T {
    read(path).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            warn!(file = %path.display(), %error, "cannot read {what}");
        }
        T::default()
    })
}

/// Replaces a file atomically.
pub fn write(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec_pretty(content)?;
    replace(path, Readers::Umask, &with_checksum(&json))
}

/// Parses the content of a file.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    if let Some((json, line @ [b'\n', bits @ ..])) = bytes.split_last_chunk::<LINE_BYTES>()
        && bits.iter().all(|bit| b" \t".contains(bit))
        && *line != checksum_line(json)
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is damaged: wrong checksum",
        ));
    }
    Ok(serde_json::from_slice(bytes)?)
}

/// Returns the content of a file with this JSON text.
pub fn with_checksum(json: &[u8]) -> Vec<u8> {
    [json, &checksum_line(json)].concat()
}

fn checksum_line(json: &[u8]) -> [u8; LINE_BYTES] {
    let checksum = crc32fast::hash(json);
    std::array::from_fn(|at| match at {
        0 => b'\n',
        _ if checksum >> (at - 1) & 1 == 0 => b' ',
        _ => b'\t',
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flipped_bit_changes_the_content() {
        let json = br#"{"hosts": ["a.test"], "version": 17}"#;
        let content: serde_json::Value = parse(json).unwrap();
        let file = with_checksum(json);
        assert_eq!(serde_json::from_slice(&file).ok(), Some(content.clone()));
        assert_eq!(parse(&file).ok(), Some(content.clone()));
        for bit in 0..8 * file.len() {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let found = parse::<serde_json::Value>(&damaged).ok();
            assert!(found.is_none_or(|found| found == content), "{bit}");
        }
    }
}
