//! A node's key pair, which identifies it on a link and as the author of what it signs.
//!
//! A node generates its key on first start and stores it in its data directory. Gossip distributes the public key, so
//! it needs no configuration.

use std::{fmt, fs, io, path::Path, str::FromStr, sync::Arc};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ed25519_dalek::{Verifier as _, VerifyingKey};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ED25519};
use runtime::{conditions::Condition, debug_by_name};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::secret::local;

/// Name of the key file in the data directory.
pub const KEY_FILE: &str = "node.key";

const PUBLIC_BYTES: usize = 32;
const SIGNATURE_BYTES: usize = 64;

/// A node's Ed25519 public key. In gossip and JSON it is 43 characters of base64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline, extend("pattern" = "^[A-Za-z0-9_-]{43}$"))]
pub struct PublicKey([u8; PUBLIC_BYTES]);

/// The text is not a public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node's public key must be 43 base64 characters")]
pub struct BadPublicKey;

impl PublicKey {
    /// Creates a key from its bytes. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the key's bytes.
    pub fn as_bytes(&self) -> &[u8; PUBLIC_BYTES] {
        &self.0
    }

    /// Checks whether `signature` is this key's signature of `message`.
    pub fn has_signed(&self, message: &[u8], signature: &Signature) -> bool {
        let signature = ed25519_dalek::Signature::from_components(signature.0, signature.1);
        let key = VerifyingKey::from_bytes(&self.0);
        key.is_ok_and(|key| key.verify(message, &signature).is_ok())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

impl FromStr for PublicKey {
    type Err = BadPublicKey;

    fn from_str(text: &str) -> Result<Self, BadPublicKey> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| BadPublicKey)?;
        Self::from_bytes(&bytes).ok_or(BadPublicKey)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = BadPublicKey;

    fn try_from(text: String) -> Result<Self, BadPublicKey> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        key.to_string()
    }
}

/// A signature of a node: the two halves of an Ed25519 signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature([u8; SIGNATURE_BYTES / 2], [u8; SIGNATURE_BYTES / 2]);

impl Signature {
    /// Encodes the signature as 86 characters of base64.
    pub fn to_text(self) -> String {
        URL_SAFE_NO_PAD.encode([self.0, self.1].concat())
    }

    /// Parses a signature from base64. Returns `None` if it is malformed.
    pub fn from_text(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (first, second) = bytes.split_at_checked(SIGNATURE_BYTES / 2)?;
        Some(Self(first.try_into().ok()?, second.try_into().ok()?))
    }
}

/// The key pair of this node. Clones share it.
#[derive(Clone)]
pub struct NodeKey(Arc<Pair>);

struct Pair {
    signer: Ed25519KeyPair,
    /// The key pair as PKCS #8, for the key file and for TLS.
    pkcs8: Vec<u8>,
    public: PublicKey,
}

debug_by_name!(NodeKey);

impl NodeKey {
    /// Loads the key from the data directory `dir`, or generates one if there is none. Blocks.
    ///
    /// # Errors
    ///
    /// The file cannot be read or written, or does not contain a key.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(KEY_FILE);
        match fs::read(&path) {
            Ok(pkcs8) => Self::read(pkcs8).ok_or_else(|| {
                let reason = format!(
                    "{} is not a node key: remove it, and a new one is generated at the next start",
                    path.display()
                );
                io::Error::new(io::ErrorKind::InvalidData, reason)
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = Self::generate();
                fs::create_dir_all(dir)?;
                local::write(&path, &key.0.pkcs8)?;
                Ok(key)
            }
            Err(error) => Err(error),
        }
    }

    /// Loads or generates the key of a starting node. If the disk is full, returns an unsaved key so that the node can
    /// still serve; the next start then generates another.
    ///
    /// # Errors
    ///
    /// See [`Self::open`].
    pub fn open_or_temporary(dir: &Path) -> io::Result<Self> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        match Self::open(dir) {
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                Condition::Write.set("the node key", Some(&error));
                warn!(%error, "cannot save the node key; a new one will be generated at the next start");
                Ok(Self::generate())
            }
            opened => opened,
        }
    }

    /// Generates a new key.
    pub fn generate() -> Self {
        let pair = KeyPair::generate_for(&PKCS_ED25519)
            .expect("the system random number generator is available");
        Self::read(pair.serialize_der()).expect("a newly generated key is valid")
    }

    /// Returns the private key as PKCS #8.
    pub fn pkcs8(&self) -> &[u8] {
        &self.0.pkcs8
    }

    /// Parses a private key in PKCS #8.
    pub fn read(pkcs8: Vec<u8>) -> Option<Self> {
        let signer = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&pkcs8).ok()?;
        let public = PublicKey::from_bytes(signer.public_key().as_ref())?;
        Some(Self(Arc::new(Pair {
            signer,
            pkcs8,
            public,
        })))
    }

    /// Returns the public key.
    pub fn public(&self) -> PublicKey {
        self.0.public
    }

    /// Signs a message. Each message must start with a prefix that names its purpose, so that a signature cannot be
    /// reused for another purpose.
    pub fn sign(&self, message: &[u8]) -> Signature {
        let signature = self.0.signer.sign(message);
        let halves = signature.as_ref().split_at(SIGNATURE_BYTES / 2);
        let half = |bytes: &[u8]| bytes.try_into().expect("Ed25519 signatures have 64 bytes");
        Signature(half(halves.0), half(halves.1))
    }

    /// Returns a self-signed DER certificate with `name` and `unit` as its subject, and the key as PKCS #8.
    pub fn certificate(&self, name: &str, unit: &str) -> (Vec<u8>, Vec<u8>) {
        let pair =
            KeyPair::try_from(&self.0.pkcs8[..]).expect("the key was validated when it was loaded");
        let mut subject = DistinguishedName::new();
        subject.push(DnType::CommonName, name);
        subject.push(DnType::OrganizationalUnitName, unit);
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = subject;
        let certificate = parameters.self_signed(&pair);
        let certificate = certificate.expect("the parameters are always the same");
        (certificate.der().to_vec(), self.0.pkcs8.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_node_key_is_persistent_and_private() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().join("data");
        let first = NodeKey::open(&dir).unwrap();
        assert_eq!(NodeKey::open(&dir).unwrap().public(), first.public());
        let mode = fs::metadata(dir.join(KEY_FILE)).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
        assert_ne!(NodeKey::generate().public(), first.public());
        fs::write(dir.join(KEY_FILE), "something").unwrap();
        let error = NodeKey::open(&dir).unwrap_err().to_string();
        assert!(error.contains("node.key is not a node key"), "{error}");
    }

    #[test]
    fn a_signature_matches_only_its_key_and_message() {
        let key = NodeKey::generate();
        let other = NodeKey::generate();
        let signature = key.sign(b"message");
        assert!(key.public().has_signed(b"message", &signature));
        assert!(!key.public().has_signed(b"massage", &signature));
        assert!(!other.public().has_signed(b"message", &signature));
        let bytes = postcard::to_stdvec(&signature).unwrap();
        assert_eq!(bytes.len(), SIGNATURE_BYTES);
        assert_eq!(postcard::from_bytes::<Signature>(&bytes), Ok(signature));
        let text = signature.to_text();
        assert_eq!(Signature::from_text(&text), Some(signature));
        for bad in ["", "?", &text[2..], &format!("{text}AA")] {
            assert_eq!(Signature::from_text(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_public_key_round_trips_as_text() {
        let key = NodeKey::generate().public();
        assert_eq!(key.to_string().parse(), Ok(key));
        for bad in ["", "a", &key.to_string()[1..], "?"] {
            assert_eq!(bad.parse::<PublicKey>(), Err(BadPublicKey), "{bad:?}");
        }
    }
}
