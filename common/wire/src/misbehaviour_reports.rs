//! Messages between edges and control planes about objects that differ from the origin's.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use membership::node::NodeId;
use object::{
    audit::OriginResponse,
    key::Key,
    manifest::{BadManifest, Manifest, author::Author},
};
use serde::{Deserialize, Serialize};

/// Control plane: `POST {MISBEHAVIOUR_REPORTS}?body={hash}` with an edge's [`MisbehaviourReport`]. Returns 202
/// before checking it.
pub const MISBEHAVIOUR_REPORTS: &str = "/v1/accusations";
/// Maximum size of a [`MisbehaviourReport`]: enough for the manifest of an object of several GiB.
pub const MISBEHAVIOUR_REPORT_BYTES_MAX: usize = 512 << 10;
/// Peer listener: `POST {AUDIT}?body={hash}` with an [`AuditTarget`], from a control plane. The edge requests the
/// object from the origin, and returns an [`AuditResponse`].
pub const AUDIT: &str = "/v1/audit";
/// Maximum size of an [`AuditTarget`] or an [`AuditResponse`].
pub const AUDIT_BYTES_MAX: usize = 128 << 10;

/// The origin request to make in order to audit an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTarget {
    /// The site's name.
    pub site: String,
    /// The absolute URL.
    pub url: String,
    /// The cache key of the URL.
    pub whole: Key,
    /// The cache key of the object: equal to `whole`, or the key of a slice.
    pub key: Key,
    /// The piece to compare, or `None` for the whole body.
    pub piece: Option<u32>,
    /// The request headers that select the variant, as in a [`Manifest`].
    pub selected_by: Vec<(String, Option<Vec<u8>>)>,
}

/// An edge's report that an object received from another node differs from the origin's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MisbehaviourReport {
    /// The object.
    pub target: AuditTarget,
    /// The node that signed the object or, if it is unsigned, the node that sent it.
    pub accused: NodeId,
    /// The object's encoded manifest and author, in base64.
    pub signed: String,
    /// The response that the accuser got from the origin, twice.
    pub origin: OriginResponse,
}

/// The result of an edge's audit request to the origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditResponse {
    /// The response that the origin sent twice; `None` if the two differed or there was no response.
    pub origin: Option<OriginResponse>,
}

impl AuditTarget {
    /// Returns the origin response that the object's `manifest` claims, or `None` if it has no such piece.
    pub fn claimed_response(&self, manifest: &Manifest) -> Option<OriginResponse> {
        // A slice is a separate object that consists of one piece.
        let is_slice = self.key != self.whole;
        OriginResponse::from_manifest(manifest, self.piece.filter(|_| !is_slice))
    }
}

impl MisbehaviourReport {
    /// Encodes a manifest and its author as base64.
    ///
    /// # Errors
    ///
    /// The manifest is too large.
    pub fn encoded(manifest: &Manifest, author: Option<&Author>) -> Result<String, BadManifest> {
        Ok(STANDARD_NO_PAD.encode(manifest.encode_signed(author)?))
    }

    /// Decodes the manifest and its author. Returns `None` if they are malformed.
    pub fn signed(&self) -> Option<(Manifest, Option<Author>)> {
        let encoded = STANDARD_NO_PAD.decode(&self.signed).ok()?;
        Manifest::decode_signed(&encoded).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crypto::identity::NodeKey;
    use purge::Position;

    #[test]
    fn a_misbehaviour_report_round_trips() {
        let manifest = Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"\xe9\"".to_vec())],
            selected_by: vec![("accept-encoding".into(), Some(b"gzip".to_vec()))],
            length: 3,
            pieces: vec![[7; 32]],
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        };
        let author = Author::sign(&NodeKey::generate(), Key(7), &manifest);
        let report = MisbehaviourReport {
            target: AuditTarget {
                site: "www".into(),
                url: "https://a.test/".into(),
                whole: Key(u128::MAX),
                key: Key(u128::MAX - 1),
                piece: Some(7),
                selected_by: manifest.selected_by.clone(),
            },
            accused: manifest.fetched_by.clone(),
            signed: MisbehaviourReport::encoded(&manifest, Some(&author)).unwrap(),
            origin: OriginResponse::from_manifest(&manifest, None).unwrap(),
        };
        let text = serde_json::to_vec(&report).unwrap();
        let read: MisbehaviourReport = serde_json::from_slice(&text).unwrap();
        assert_eq!(read, report);
        assert_eq!(read.signed(), Some((manifest, Some(author))));
        let odd = MisbehaviourReport {
            signed: "?".into(),
            ..report
        };
        assert_eq!(odd.signed(), None);
    }
}
