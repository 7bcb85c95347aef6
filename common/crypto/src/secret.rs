//! The cluster secret. Every node that knows it is a member of the cluster.
//!
//! The file contains one or two secrets, one per line, and comments. A node sends with the first and accepts both, so a
//! secret can be rotated without downtime: append the new one on all nodes, then swap the lines on all nodes, then
//! remove the old one. A control plane can do the same on running nodes, which then store the secret in their data
//! directory ([`stored`]).
//!
//! **Invariant:** the secret itself is never used as a key. Each purpose has its own key, derived with its own context,
//! so data for one purpose reveals nothing about the key for another.

mod file;
mod former;
pub mod local;
mod stored;

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use base64::{Engine, engine::general_purpose::STANDARD};
use runtime::debug_by_name;
use serde::{Deserialize, Serialize};
use tracing::warn;

use self::former::FormerKeys;
pub use self::stored::{ApplySecretError, SecretFiles, load_or_generate, read_for_import};

/// Minimum length of a secret in bytes: 128 bits, if they are random.
const SECRET_BYTES_MIN: usize = 16;
/// Maximum size of a secret file in bytes. A larger file is probably the wrong one.
const SECRET_FILE_BYTES_MAX: u64 = 4096;
/// Maximum number of secrets in use at once: the current one, and the previous or next one.
const SECRETS_MAX: usize = 2;
/// The lowest step of a rotation, which is a time in Unix milliseconds. Lower steps count replacements by an operator.
const ROTATION_STEP_MIN: u64 = 1_000_000_000_000;

/// The keys derived from the cluster secret. Clones share them, so [`ClusterSecret::replace`] affects all clones. Never
/// printed.
#[derive(Clone)]
pub struct ClusterSecret(Arc<Shared>);

struct Shared {
    keys: ArcSwap<KeySets>,
    /// The files that hold the secret, if any. The lock is held while they are read or written.
    files: Mutex<Option<stored::Files>>,
}

/// The keys derived from all secrets in the cluster's secret file.
#[derive(Clone)]
struct KeySets {
    /// The keys accepted in messages between nodes, starting with those for sending.
    accepted: Arc<Vec<Arc<Keys>>>,
    /// The keys for stored values: the accepted ones, plus those derived from comments, which the first preview release
    /// treated as secrets. Anyone can guess a comment, so those keys are never accepted for messages.
    decryption: Arc<Vec<Arc<Keys>>>,
    former: FormerKeys,
    /// The secrets themselves, if this node distributes them or may have to rewrite them; otherwise empty.
    lines: Vec<String>,
    /// The rotation step that delivered the secrets, or 0 if they come from the operator's file.
    step: u64,
}

/// The keys derived from one secret.
pub struct Keys {
    /// Encrypts gossip datagrams.
    pub gossip: [u8; 32],
    /// Public identifier of the gossip key. It reveals nothing about the key.
    pub gossip_id: [u8; 8],
    /// Authenticates requests between nodes.
    pub request: [u8; 32],
    /// Authenticates control plane documents.
    pub document: [u8; 32],
    /// Encrypts private keys in the store and in transit to edges.
    pub(crate) sealed: [u8; 32],
    /// Public identifier of the `sealed` key.
    pub(crate) sealed_id: [u8; 8],
    /// Derives the nonces of deterministically sealed values.
    pub(crate) sealed_nonces: [u8; 32],
    /// Encrypts the TLS session tickets of visitors.
    pub tickets: [u8; 32],
    /// Proves in a node's certificate that the node belongs to the cluster.
    pub membership: [u8; 32],
}

impl ClusterSecret {
    /// Reads the secret from a file.
    ///
    /// # Errors
    ///
    /// The file is unreadable or too large, or lacks one or two secrets of at least [`SECRET_BYTES_MIN`] bytes.
    pub fn load(path: &Path) -> Result<Self, SecretError> {
        Self::from_bytes(&content(path)?).map_err(|reason| SecretError {
            path: path.to_owned(),
            reason,
        })
    }

    /// Parses the content of a secret file: one or two secrets, one per line.
    ///
    /// # Errors
    ///
    /// No secret, too many, or one that is too short.
    pub fn from_bytes(text: &[u8]) -> Result<Self, BadSecret> {
        Ok(Self::of(KeySets::read(text)?, None))
    }

    /// Returns a secret that no other node has.
    pub fn random() -> Self {
        Self::of(KeySets::from_delivered(&[generate().into_bytes()], 0), None)
    }

    fn of(keys: KeySets, files: Option<stored::Files>) -> Self {
        Self(Arc::new(Shared {
            keys: ArcSwap::from_pointee(keys),
            files: Mutex::new(files),
        }))
    }

    /// Replaces the keys with those of `new`, for all clones of this secret.
    pub fn replace(&self, new: &Self) {
        self.0.keys.store(new.0.keys.load_full());
    }

    /// Returns the secrets in use as lines of a secret file, starting with the one for sending. May be empty unless
    /// this node [`distributes`](SecretFiles::distributes) the secret to others.
    pub fn lines(&self) -> Vec<String> {
        self.0.keys.load().lines.clone()
    }

    /// Returns the rotation step of the secrets in use ([`NewSecret::step`](crate::secret::NewSecret::step)),
    /// or 0 if they come from the operator's file.
    pub fn step(&self) -> u64 {
        self.0.keys.load().step
    }

    /// Returns when a rotation made the secret, in Unix milliseconds; 0 if none did, or that is unknown.
    pub fn rotated_at(&self) -> u64 {
        rotation_time(self.step())
    }

    /// Returns the public identifiers of the secrets, for comparisons.
    pub fn key_ids(&self) -> Vec<[u8; 8]> {
        self.accepted().iter().map(|keys| keys.gossip_id).collect()
    }

    /// Returns a number that only members of the cluster know, for choices on which all name servers must agree.
    pub fn steering_seed(&self) -> u64 {
        let key = blake3::derive_key("cdn steering seed", &self.sending().request);
        u64::from_le_bytes(*key.first_chunk().expect("a key has 32 bytes"))
    }

    /// Returns the keys for the cookies of browser challenges, starting with the one that signs.
    pub fn challenge_keys(&self) -> Vec<[u8; 32]> {
        let derive = |keys: &Arc<Keys>| blake3::derive_key("cdn browser challenge", &keys.request);
        self.accepted().iter().map(derive).collect()
    }

    /// Returns a number that identifies the cluster, and reveals nothing about its secret.
    pub fn cluster_id(&self) -> u64 {
        u64::from_be_bytes(self.sending().gossip_id)
    }

    /// Returns the keys for sending.
    pub fn sending(&self) -> Arc<Keys> {
        let sets = self.0.keys.load();
        let first = sets.accepted.first();
        first.expect("from_bytes rejects an empty secret").clone()
    }

    /// Returns the keys that this node accepts, starting with those for sending.
    pub fn accepted(&self) -> Arc<Vec<Arc<Keys>>> {
        self.0.keys.load().accepted.clone()
    }

    /// Returns a secret that decrypts what this one does, but encrypts with a fixed, public key. Its output must only be
    /// hashed.
    pub fn for_fingerprints(&self) -> Self {
        let keys = KeySets {
            accepted: Arc::new(vec![Arc::new(Keys::derive(b""))]),
            ..KeySets::clone(&self.0.keys.load())
        };
        Self::of(keys, None)
    }

    /// Returns the key for sealed values of a former secret.
    pub(crate) fn former_key(&self, id: [u8; 8]) -> Option<[u8; 32]> {
        self.0.keys.load().former.get(id)
    }

    /// Returns the keys that can decrypt stored values.
    pub(crate) fn decryption_keys(&self) -> Arc<Vec<Arc<Keys>>> {
        self.0.keys.load().decryption.clone()
    }
}

impl KeySets {
    /// Derives the keys from the content of a secret file.
    fn read(text: &[u8]) -> Result<Self, BadSecret> {
        let secrets = file::secrets(text)?;
        let keys = |secret: &[u8]| Arc::new(Keys::derive(secret));
        let mut accepted: Vec<_> = secrets.iter().map(|secret| keys(secret)).collect();
        // The first preview release used whole lines, including quotation marks and the like. Stay compatible with its
        // nodes and with the values that it stored.
        let mut stored_only = Vec::new();
        for line in file::preview_secrets(text) {
            let is_within =
                |secret: &Vec<u8>| line.windows(secret.len()).any(|part| part == secret);
            if secrets.iter().any(|secret| secret == line) {
                continue;
            }
            if secrets.iter().any(is_within) {
                accepted.push(keys(line))
            } else {
                stored_only.push(keys(line))
            }
        }
        let opening = accepted.iter().cloned().chain(stored_only).collect();
        Ok(Self {
            accepted: Arc::new(accepted),
            decryption: Arc::new(opening),
            former: FormerKeys::default(),
            lines: Vec::new(),
            step: 0,
        })
    }

    /// Derives the keys from secrets delivered by a control plane, and keeps the secrets themselves too.
    fn from_delivered(secrets: &[Vec<u8>], step: u64) -> Self {
        let keys = secrets.iter().map(|secret| Arc::new(Keys::derive(secret)));
        let keys = Arc::new(keys.collect::<Vec<_>>());
        Self {
            accepted: keys.clone(),
            decryption: keys,
            former: FormerKeys::default(),
            lines: secrets.iter().map(|secret| file::line(secret)).collect(),
            step,
        }
    }
}

impl Keys {
    fn derive(secret: &[u8]) -> Self {
        let key = |context| blake3::derive_key(context, secret);
        let id = |context| {
            let mut id = [0; 8];
            id.copy_from_slice(&key(context)[..8]);
            id
        };
        Self {
            gossip: key("geo cdn 2025 gossip datagrams v1"),
            gossip_id: id("geo cdn 2025 gossip key id v1"),
            sealed: key("geo cdn 2026 sealed values v1"),
            sealed_id: id("geo cdn 2026 sealed values key id v1"),
            sealed_nonces: key("geo cdn 2026 sealed values nonces v1"),
            request: key("geo cdn 2025 request mac v1"),
            document: key("geo cdn 2025 document mac v1"),
            tickets: key("geo cdn 2026 tls session tickets v1"),
            membership: key("geo cdn 2026 node certificates v1"),
        }
    }
}

fn rotation_time(step: u64) -> u64 {
    if step < ROTATION_STEP_MIN { 0 } else { step }
}

/// Reads a secret file. Warns if it is world-readable.
fn content(path: &Path) -> Result<Vec<u8>, SecretError> {
    let fail = |reason| SecretError {
        path: path.to_owned(),
        reason,
    };
    let metadata = fs::metadata(path).map_err(|e| fail(BadSecret::Unreadable(e)))?;
    if is_world_readable(&metadata) {
        warn!(path = %path.display(), "{WORLD_READABLE}");
    }
    settings::text::read_bytes(path, SECRET_FILE_BYTES_MAX).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => fail(BadSecret::TooLong),
        _ => fail(BadSecret::Unreadable(error)),
    })
}

const WORLD_READABLE: &str = "the cluster secret file is world-readable";

fn is_world_readable(file: &fs::Metadata) -> bool {
    file.permissions().mode() & 0o004 != 0
}

/// Returns a warning, including the fix, if the secret file at `path` is world-readable.
pub fn permission_warning(path: &Path) -> Option<String> {
    let file = fs::metadata(path).ok()?;
    is_world_readable(&file).then(|| format!("{WORLD_READABLE}: chmod 600 {}", path.display()))
}

/// Generates a new secret: 32 random bytes in base64.
pub fn generate() -> String {
    STANDARD.encode(rand::random::<[u8; 32]>())
}

debug_by_name!(ClusterSecret);

/// An invalid secret file.
#[derive(Debug, thiserror::Error)]
#[error("secret file {}: {reason}", path.display())]
pub struct SecretError {
    /// The file.
    pub path: PathBuf,
    /// The reason.
    #[source]
    pub reason: BadSecret,
}

/// The reason why a secret file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadSecret {
    /// The file cannot be read.
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    /// The file is larger than [`SECRET_FILE_BYTES_MAX`].
    #[error("is larger than {SECRET_FILE_BYTES_MAX} bytes, so it is probably the wrong file")]
    TooLong,
    /// The file contains only whitespace.
    #[error("is empty")]
    Empty,
    /// The file contains only comments.
    #[error(
        "has only comments: a line that begins with # is ignored; write the secret on a line of its own, without #"
    )]
    OnlyComments,
    /// More than [`SECRETS_MAX`] secrets.
    #[error("line {line} is one secret too many: at most {SECRETS_MAX}; a comment begins with #")]
    TooMany {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A title or another variable counts as a secret.
    #[error(
        "line {line} does not look like a secret, and anyone who guesses it can join the cluster: start it with #, or \
         put it in quotes if it is a secret"
    )]
    NotSecret {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A comment after a secret counts as part of it.
    #[error(
        "line {line} ends with a comment, which counts as part of the secret: move the comment to its own line, or put \
         the whole line in quotes to keep the secret of a running cluster"
    )]
    TrailingComment {
        /// The line number, starting at 1.
        line: usize,
    },
    /// Characters that were copied along with a secret count as part of it.
    #[error(
        "line {line} has a backtick, a no-break space or a similar character around the secret, which makes it another \
         secret: delete the character, or put the secret with it in straight quotes if the whole cluster uses it"
    )]
    StrayCharacter {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A secret is shorter than [`SECRET_BYTES_MIN`].
    #[error("line {line} is shorter than {SECRET_BYTES_MIN} bytes")]
    TooShort {
        /// The line number, starting at 1.
        line: usize,
    },
}

/// The new lines of the cluster's secret file, starting with the secret for sending.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NewSecret {
    /// One or two secrets.
    pub lines: Vec<String>,
    /// The rotation step, which always increases. A node rejects an earlier step than its own as a delayed message.
    pub step: u64,
}

debug_by_name!(NewSecret);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_secret_is_used_for_sending_and_both_are_accepted() {
        let secret =
            ClusterSecret::from_bytes(b" 0123456789abcdef \r\n\nfedcba9876543210\n").unwrap();
        let old = ClusterSecret::from_bytes(b"fedcba9876543210").unwrap();
        assert_eq!(secret.accepted().len(), 2);
        assert_eq!(secret.accepted()[1].gossip, old.sending().gossip);
        assert_ne!(secret.sending().gossip, old.sending().gossip);
        let keys = old.sending();
        assert_ne!(keys.gossip, keys.request);
        assert_ne!(keys.request, keys.document);
        assert_eq!(format!("{secret:?}"), "ClusterSecret");
    }

    /// Two clusters with the same comment above their secrets do not accept each other's messages.
    #[test]
    fn a_key_derived_from_a_comment_only_decrypts_data_of_earlier_versions() {
        let comment = b"# secret of the cluster";
        let before = Keys::derive(comment);
        let text = [&comment[..], b"\n0123456789abcdef\n"].concat();
        let secret = ClusterSecret::from_bytes(&text).unwrap();
        let plain = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        assert_eq!(secret.key_ids(), plain.key_ids());
        let opening = secret.decryption_keys();
        assert!(
            opening
                .iter()
                .any(|keys| keys.sealed_id == before.sealed_id)
        );
        assert_eq!(plain.decryption_keys().len(), 1);
    }

    /// Nodes agree on a secret however it is quoted, and accept older nodes that treat the quotes as part of it.
    #[test]
    fn quotes_around_a_secret_are_ignored() {
        let plain = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        for text in [
            &b"\xEF\xBB\xBF0123456789abcdef\r\n"[..],
            b"\"0123456789abcdef\"",
            b"export CLUSTER_SECRET='0123456789abcdef'\n",
        ] {
            let secret = ClusterSecret::from_bytes(text).unwrap();
            assert_eq!(secret.sending().gossip, plain.sending().gossip);
            let before = Keys::derive(text.trim_ascii());
            assert_eq!(secret.accepted().len(), 2);
            assert_eq!(secret.accepted()[1].gossip, before.gossip);
        }
    }

    #[test]
    fn replacing_a_secret_updates_all_clones() {
        let secret = |text: &[u8]| ClusterSecret::from_bytes(text).unwrap();
        let used = secret(b"0123456789abcdef");
        let clone = used.clone();
        let new = secret(b"fedcba9876543210\n0123456789abcdef");
        used.replace(&new);
        assert_eq!(clone.key_ids(), new.key_ids());
        new.replace(&secret(b"0123456789abcdef"));
        assert_eq!(clone.key_ids().len(), 2, "replace copies the keys");
    }

    #[test]
    fn secret_file_errors_include_the_path_and_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let complaint = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            ClusterSecret::load(&path).unwrap_err().to_string()
        };
        for (content, reason) in [
            (&b" \n"[..], "is empty"),
            (b"0123456789abcdef\nshort", "line 2 is shorter"),
            (b"# one\r\n\r\nshort", "line 3 is shorter"),
            (b"SECRET_OF_THE_CLUSTER=", "line 1 is shorter"),
            (b"# a secret that begins so", "has only comments"),
            (
                b"0123456789abcdef\n0123456789abcdef\n#\n0123456789abcdef",
                "line 4 is one secret too many: at most 2",
            ),
            (&[b'x'; 5000], "larger than 4096"),
        ] {
            let message = complaint(content);
            assert!(
                message.contains(path.to_str().unwrap()) && message.contains(reason),
                "{message}"
            );
        }
        let message = ClusterSecret::load(&directory.path().join("absent"))
            .unwrap_err()
            .to_string();
        assert!(message.contains("absent: cannot be read"), "{message}");
    }

    #[test]
    fn generated_secrets_are_usable_and_differ() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        fs::write(&path, generate()).unwrap();
        ClusterSecret::load(&path).unwrap();
        for (mode, is_told) in [(0o644, true), (0o640, false), (0o600, false)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let message =
                permission_warning(&path).is_some_and(|message| message.contains("chmod 600"));
            assert_eq!(message, is_told, "{mode:o}");
        }
        assert_ne!(generate(), generate());
    }
}
