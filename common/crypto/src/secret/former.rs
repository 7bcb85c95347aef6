//! The decryption keys of a node's former cluster secrets. With them, the node can still read the sites, certificates and
//! backups of that time. They authenticate nothing, and do not reveal the secrets.

use std::{fs, io, path::Path, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    Keys,
    local::{FORMER_KEYS_FILE, write},
};

/// Maximum number of keys. The oldest is dropped first.
const KEYS_MAX: usize = 64;

/// The public identifier and the key for sealed values of each secret, oldest first.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct FormerKeys(Vec<([u8; 8], [u8; 32])>);

impl FormerKeys {
    /// Reads the keys in a data directory. A missing or damaged file has none. Blocks.
    pub(super) fn read(dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(dir.join(FORMER_KEYS_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Writes the keys to a data directory. Blocks.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        write(&dir.join(FORMER_KEYS_FILE), &serde_json::to_vec(self)?)
    }

    /// Adds the keys of `old` that are not among those of `current`.
    pub(super) fn add(&mut self, old: &[Arc<Keys>], current: &[Arc<Keys>]) {
        for keys in old {
            let id = keys.sealed_id;
            if self.get(id).is_none() && current.iter().all(|one| one.sealed_id != id) {
                self.0.push((id, keys.sealed));
            }
        }
        self.0.drain(..self.0.len().saturating_sub(KEYS_MAX));
    }

    /// Returns the key with this identifier.
    pub(super) fn get(&self, id: [u8; 8]) -> Option<[u8; 32]> {
        self.0
            .iter()
            .find(|(own, _)| *own == id)
            .map(|(_, key)| *key)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        sealed,
        secret::{ClusterSecret, NewSecret, load_or_generate},
    };

    #[test]
    fn an_import_never_goes_back_and_older_secrets_only_decrypt() {
        let dir = tempfile::tempdir().unwrap();
        let rotated_at = 1_800_000_000_000;
        for (letter, step, is_in_use) in [
            ("a", 0, true),
            ("a", 0, true),
            // The cluster works with the current secret.
            ("x", 0, false),
            ("b", 0, true),
            ("a", 0, false),
            ("d", rotated_at + 9, true),
            ("c", rotated_at, false),
            ("e", 0, false),
        ] {
            let line = letter.repeat(16);
            let theirs = sealed::seal(
                &ClusterSecret::from_bytes(line.as_bytes()).unwrap(),
                "key",
                b"value",
            );
            let before = load_or_generate(dir.path()).unwrap();
            let own = sealed::seal(&before, "key", b"value");
            assert_eq!(
                before
                    .import(
                        &NewSecret {
                            lines: vec![line],
                            step
                        },
                        letter != "x"
                    )
                    .unwrap(),
                is_in_use,
                "{letter}"
            );
            let after = load_or_generate(dir.path()).unwrap();
            for value in [&own, &theirs] {
                assert_eq!(sealed::open(&after, "key", value).unwrap(), b"value");
            }
            assert_eq!(
                sealed::open_accepted(&after, "key", &theirs).is_ok(),
                is_in_use,
                "{letter}"
            );
        }
    }
}
