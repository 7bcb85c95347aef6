//! Object signatures. The edge that fetched a body from the origin signs it together with its headers, so a forwarding
//! node can alter neither, and a forgery can be proven against its [`Author`].
//!
//! The signature travels with the object from node to node. In two cases a second node, the [`Voucher`], must sign too:
//!
//! - The headers have changed, because a node that got the body elsewhere revalidated it with the origin, or because
//!   the object now matches other requests.
//! - The author has left the cluster or lost its key, so nodes that joined later do not know that key.
//!
//! A voucher attests only what its signer has checked itself: that the author's signature matches the body, under a key
//! published in gossip. An honest node is therefore never blamed for another node's forgery. No I/O.

use crypto::identity::{NodeKey, PublicKey, Signature};
use membership::node::NodeId;
use serde::{Deserialize, Serialize};

use super::{BadManifest, MANIFEST_BYTES_MAX, Manifest, run_hash};
use crate::key::Key;

/// Prefix of the message that an author signs.
const AUTHOR_PREFIX: &[u8] = b"cdn object 1\n";
/// Prefix of the message that a second node signs to vouch for an object.
const VOUCHER_PREFIX: &[u8] = b"cdn voucher 1\n";

/// Headers that are not signed, because every node rewrites them:
///
/// - `age`: each node adds the time that the object spent in transit (RFC 9111 §4.2.3).
///
/// All other headers are stored and forwarded unchanged. `Content-Length` is removed only from partial objects, which
/// are never sent with a manifest; hop-by-hop headers and cookies are removed before the author signs.
const UNSIGNED: [&str; 1] = ["age"];

/// The hash of everything in a manifest except its length, pieces and author.
type HeadHash = [u8; 32];

/// The edge that signed an object's body and original headers, with its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The author's ID, equal to [`Manifest::fetched_by`].
    pub by: NodeId,
    /// The author's signature.
    pub signature: Signature,
    /// The author's public key.
    pub key: PublicKey,
    /// The hash of the headers that the author signed.
    head: HeadHash,
    /// The node that vouches for changed headers, or for the author's key.
    pub voucher: Option<Box<Voucher>>,
}

/// A node's countersignature on an object that another node fetched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voucher {
    /// The ID of the vouching node.
    pub by: NodeId,
    /// The vouching node's signature.
    pub signature: Signature,
    /// The vouching node's public key.
    pub key: PublicKey,
}

/// The result of looking up another node's key in gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStatus {
    /// Gossip has, or once had, this key for the node.
    Known,
    /// Gossip has a different key for the node.
    Mismatch,
    /// The node is unknown.
    UnknownNode,
}

/// The reason why a manifest is not trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// A signature is invalid, which the sending node must have noticed.
    #[error("a signature is invalid")]
    Forged,
    /// The manifest may be genuine, but no known node has signed it.
    #[error("its author is unknown to this node")]
    Unknown,
}

impl Author {
    /// Signs `manifest` for the object `key` with `own`, the key of the node that fetched it. Takes about 20 µs.
    pub fn sign(own: &NodeKey, key: Key, manifest: &Manifest) -> Self {
        let by = manifest.fetched_by.clone();
        let head = head_hash(manifest);
        Self {
            signature: own.sign(&author_message(key, manifest, &by, &head)),
            key: own.public(),
            by,
            head,
            voucher: None,
        }
    }

    /// Returns a copy in which the node `me`, with key `own`, vouches for the current `manifest`.
    #[must_use]
    pub fn with_voucher(&self, me: &NodeId, own: &NodeKey, key: Key, manifest: &Manifest) -> Self {
        let voucher = Voucher {
            by: me.clone(),
            signature: own.sign(&self.voucher_message(key, manifest)),
            key: own.public(),
        };
        Self {
            voucher: Some(Box::new(voucher)),
            ..self.without_voucher()
        }
    }

    /// Returns a copy without the second node's countersignature, for use after the headers have changed.
    #[must_use]
    pub fn without_voucher(&self) -> Self {
        Self {
            voucher: None,
            ..self.clone()
        }
    }

    /// Checks whether `manifest` still has the headers that the author signed.
    pub fn matches_headers(&self, manifest: &Manifest) -> bool {
        self.head == head_hash(manifest)
    }

    /// Verifies the author's signature, and the voucher's if one is needed, on the `manifest` of the object `key`.
    /// `key_status` looks up a node's key. Takes about 50 µs, or twice that with a voucher.
    ///
    /// # Errors
    ///
    /// A signature is invalid, or the signers are unknown.
    pub fn verify(
        &self,
        key: Key,
        manifest: &Manifest,
        key_status: impl Fn(&NodeId, &PublicKey) -> KeyStatus,
    ) -> Result<(), SignatureError> {
        if self.by != manifest.fetched_by || !has_signed(&self.key, key, manifest, self) {
            return Err(SignatureError::Forged);
        }
        let is_as_signed = self.matches_headers(manifest);
        let author = key_status(&self.by, &self.key);
        if is_as_signed && author == KeyStatus::Known {
            return Ok(());
        }
        let voucher = match &self.voucher {
            Some(voucher) => voucher,
            // The signing node may have only just joined the cluster, so its unknown key does not prove a forgery.
            None if is_as_signed && author == KeyStatus::UnknownNode => {
                return Err(SignatureError::Unknown);
            }
            None => return Err(SignatureError::Forged),
        };
        let vouched_for = self.voucher_message(key, manifest);
        if !voucher.key.has_signed(&vouched_for, &voucher.signature) {
            return Err(SignatureError::Forged);
        }
        // A countersignature cannot override the author's key in gossip; otherwise any member could sign as another.
        match (author, key_status(&voucher.by, &voucher.key)) {
            (KeyStatus::Known | KeyStatus::UnknownNode, KeyStatus::Known) => Ok(()),
            _ => Err(SignatureError::Unknown),
        }
    }

    /// Returns the message that a second node signs to vouch for the object.
    fn voucher_message(&self, key: Key, manifest: &Manifest) -> Vec<u8> {
        let parts = [
            VOUCHER_PREFIX,
            &head_hash(manifest),
            self.key.as_bytes(),
            &author_message(key, manifest, &self.by, &self.head),
        ];
        parts.concat()
    }
}

/// Checks whether the owner of `key` signed this body for `object`. The headers may have changed since; see
/// [`Author::matches_headers`].
pub fn has_signed(key: &PublicKey, object: Key, manifest: &Manifest, author: &Author) -> bool {
    let signed = author_message(object, manifest, &author.by, &author.head);
    author.key == *key && key.has_signed(&signed, &author.signature)
}

/// Returns the message that an author signs: the body described by `manifest`, and the header hash `head`.
fn author_message(key: Key, manifest: &Manifest, by: &NodeId, head: &HeadHash) -> Vec<u8> {
    let parts = [
        AUTHOR_PREFIX,
        &key.0.to_le_bytes(),
        &manifest.length.to_le_bytes(),
        &run_hash(&manifest.pieces),
        head,
        // The node ID comes last, because its length varies.
        by.as_str().as_bytes(),
    ];
    parts.concat()
}

/// Hashes the metadata. The order and case of header names do not matter, but the order of one header's values does.
fn head_hash(manifest: &Manifest) -> HeadHash {
    let mut hasher = blake3::Hasher::new();
    let Manifest {
        status,
        fetched_at,
        as_of,
        ..
    } = manifest;
    for number in [u64::from(*status), *fetched_at, as_of.log, as_of.seq] {
        hasher.update(&number.to_le_bytes());
    }
    // Prefix each part with its length, so that different headers never produce the same bytes.
    let mut part = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    for (name, value) in &manifest.selected_by {
        part(name.as_bytes());
        // An absent header differs from an empty one.
        part(&[u8::from(value.is_some())]);
        part(value.as_deref().unwrap_or_default());
    }
    part(b"fields");
    let fields = manifest.fields.iter();
    let fields = fields.map(|(name, value)| (name.to_ascii_lowercase(), value));
    let mut fields: Vec<_> = fields
        .filter(|(name, _)| !UNSIGNED.contains(&name.as_str()))
        .collect();
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    for (name, value) in fields {
        part(name.as_bytes());
        part(value);
    }
    *hasher.finalize().as_bytes()
}

impl Manifest {
    /// Encodes the manifest followed by its author. Nodes of the first preview release ignore what follows the
    /// manifest.
    ///
    /// # Errors
    ///
    /// [`BadManifest::TooLarge`]: such an object cannot be sent to other nodes.
    pub fn encode_signed(&self, author: Option<&Author>) -> Result<Vec<u8>, BadManifest> {
        let mut bytes = self.encode()?;
        if let Some(author) = author {
            bytes = postcard::to_extend(author, bytes)
                .map_err(|e| BadManifest::Undecodable(e.to_string()))?;
        }
        if bytes.len() > MANIFEST_BYTES_MAX {
            Err(BadManifest::TooLarge)
        } else {
            Ok(bytes)
        }
    }

    /// Reads a manifest, and its author if there is one. Does not [verify](Author::verify) the signature.
    ///
    /// # Errors
    ///
    /// The manifest or the author cannot be decoded.
    pub fn decode_signed(bytes: &[u8]) -> Result<(Self, Option<Author>), BadManifest> {
        let (manifest, rest) = Self::split(bytes)?;
        let author = match rest {
            [] => None,
            rest => Some(
                postcard::from_bytes(rest).map_err(|e| BadManifest::Undecodable(e.to_string()))?,
            ),
        };
        Ok((manifest, author))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use purge::Position;

    const KEY: Key = Key(7);

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn manifest() -> Manifest {
        let field = |name: &str, value: &str| (name.to_owned(), value.as_bytes().to_vec());
        Manifest {
            status: 200,
            fields: vec![
                field("etag", "\"a\""),
                field("x-many", "1"),
                field("age", "3"),
                field("x-many", "2"),
            ],
            selected_by: vec![("accept-encoding".into(), None)],
            length: 9,
            pieces: vec![[7; 32]],
            fetched_by: id("edge-1"),
            fetched_at: 1,
            as_of: Position { log: 3, seq: 4 },
        }
    }

    /// A named modification of a manifest.
    type Change = (&'static str, fn(&mut Manifest));

    #[test]
    fn a_signature_covers_everything_that_nodes_do_not_rewrite() {
        let own = NodeKey::generate();
        let known = |_: &NodeId, _: &PublicKey| KeyStatus::Known;
        let author = Author::sign(&own, KEY, &manifest());
        let unchanged: [Change; 5] = [
            ("nothing", |_| {}),
            ("age", |m| m.fields[2].1 = b"61".to_vec()),
            ("no Age header", |m| drop(m.fields.remove(2))),
            ("header order", |m| m.fields.swap(0, 1)),
            ("header name case", |m| m.fields[0].0 = "ETag".into()),
        ];
        for (what, change) in unchanged {
            let mut changed = manifest();
            change(&mut changed);
            assert_eq!(author.verify(KEY, &changed, known), Ok(()), "{what}");
        }
        let forged: [Change; 12] = [
            ("author", |m| m.fetched_by = id("edge-2")),
            ("length", |m| m.length = 8),
            ("a piece", |m| m.pieces[0][0] ^= 1),
            ("time", |m| m.fetched_at = 2),
            ("position in the purge log", |m| m.as_of.seq = 5),
            ("status", |m| m.status = 404),
            ("a header value", |m| m.fields[0].1.push(b' ')),
            ("a new header", |m| {
                m.fields.push(("location".into(), b"/".to_vec()))
            }),
            ("a missing header", |m| drop(m.fields.remove(0))),
            ("order of values", |m| m.fields.swap(1, 3)),
            ("a variant", |m| m.selected_by[0].1 = Some(Vec::new())),
            ("no variant", |m| m.selected_by.clear()),
        ];
        for (what, change) in forged {
            let mut changed = manifest();
            change(&mut changed);
            let verified = author.verify(KEY, &changed, known);
            assert_eq!(verified, Err(SignatureError::Forged), "{what}");
        }
        let elsewhere = author.verify(Key(8), &manifest(), known);
        assert_eq!(elsewhere, Err(SignatureError::Forged), "another key");
        let other = Author {
            key: NodeKey::generate().public(),
            ..author.clone()
        };
        assert_eq!(
            other.verify(KEY, &manifest(), known),
            Err(SignatureError::Forged)
        );
        assert!(has_signed(&own.public(), KEY, &manifest(), &author));
        assert!(!has_signed(&other.key, KEY, &manifest(), &author));
    }

    #[test]
    fn a_voucher_covers_changed_headers_and_a_departed_author() {
        use KeyStatus::{Known, Mismatch, UnknownNode};
        let own = NodeKey::generate();
        let mine = NodeKey::generate();
        let first = Author::sign(&own, KEY, &manifest());
        let mut renewed = manifest();
        renewed.fetched_at = 99;
        renewed.fields[0].1 = b"\"b\"".to_vec();
        let me = id("edge-2");
        for (is_renewed, is_vouched, author, voucher, expected) in [
            (false, false, Known, Known, Ok(())),
            (
                false,
                false,
                UnknownNode,
                Known,
                Err(SignatureError::Unknown),
            ),
            (false, false, Mismatch, Known, Err(SignatureError::Forged)),
            (false, true, Known, UnknownNode, Ok(())),
            (false, true, UnknownNode, Known, Ok(())),
            (
                false,
                true,
                UnknownNode,
                UnknownNode,
                Err(SignatureError::Unknown),
            ),
            (
                false,
                true,
                UnknownNode,
                Mismatch,
                Err(SignatureError::Unknown),
            ),
            // A countersignature does not fix a wrong author key, or the vouching node could sign as any other node.
            (false, true, Mismatch, Known, Err(SignatureError::Unknown)),
            (true, false, Known, Known, Err(SignatureError::Forged)),
            (true, true, Known, Known, Ok(())),
            (true, true, Known, UnknownNode, Err(SignatureError::Unknown)),
            (true, true, UnknownNode, Known, Ok(())),
        ] {
            let manifest = if is_renewed {
                renewed.clone()
            } else {
                manifest()
            };
            let signed = if is_vouched {
                first.with_voucher(&me, &mine, KEY, &manifest)
            } else {
                first.clone()
            };
            let verified = signed.verify(KEY, &manifest, |id, key| {
                assert!(*key == own.public() || *key == mine.public());
                if *id == me { voucher } else { author }
            });
            let case = (is_renewed, is_vouched, author, voucher);
            assert_eq!(verified, expected, "{case:?}");
            // In every case it can be proven which node fetched the body.
            assert!(has_signed(&own.public(), KEY, &manifest, &signed));
        }
        let vouched = first.with_voucher(&me, &mine, KEY, &renewed);
        let known = |_: &NodeId, _: &PublicKey| Known;
        renewed.status = 404;
        let verified = vouched.verify(KEY, &renewed, known);
        assert_eq!(verified, Err(SignatureError::Forged), "changed status");
        renewed.pieces[0][0] ^= 1;
        let again = vouched.with_voucher(&me, &mine, KEY, &renewed);
        let verified = again.verify(KEY, &renewed, known);
        assert_eq!(verified, Err(SignatureError::Forged), "changed body");
    }

    #[test]
    fn older_nodes_can_decode_a_signed_manifest() {
        let own = NodeKey::generate();
        let one = manifest();
        let author = Author::sign(&own, KEY, &one);
        let vouched = author.with_voucher(&id("edge-2"), &own, KEY, &one);
        for author in [None, Some(author), Some(vouched)] {
            let bytes = one.encode_signed(author.as_ref()).unwrap();
            assert_eq!(Manifest::decode(&bytes).as_ref(), Ok(&one));
            // Decode it as the first preview release does.
            assert_eq!(postcard::from_bytes(&bytes), Ok(one.clone()));
            let read = Manifest::decode_signed(&bytes);
            assert_eq!(read, Ok((one.clone(), author)));
        }
        let cut = one.encode_signed(None).unwrap();
        assert!(Manifest::decode_signed(&[&cut[..], b"x"].concat()).is_err());
    }

    proptest! {
        /// For any headers, the order of different names does not affect the hash, but every header does.
        #[test]
        fn the_header_hash_depends_on_values_but_not_on_name_order(
            fields in prop::collection::vec(("[a-c]{1,2}", "[ -~]{0,3}"), 1..9),
            at in any::<prop::sample::Index>(),
        ) {
            let fields: Vec<_> = fields
                .into_iter()
                .map(|(name, value)| (name, value.into_bytes()))
                .collect();
            let one = Manifest { fields: fields.clone(), ..manifest() };
            let mut sorted = fields.clone();
            sorted.sort_by(|(one, _), (other, _)| other.cmp(one));
            let other = Manifest { fields: sorted, ..manifest() };
            prop_assert_eq!(head_hash(&one), head_hash(&other));
            let mut changed = fields;
            let at = at.index(changed.len());
            changed[at].1.push(b'!');
            let changed = Manifest { fields: changed, ..manifest() };
            prop_assert_ne!(head_hash(&one), head_hash(&changed));
        }
    }
}
