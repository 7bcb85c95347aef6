//! An object that another node sent in response to a request, described for a later audit.

use cache::entry::Head;
use membership::node::NodeId;
use object::manifest::{Manifest, author::Author};
use upstream::peers::{PeerObject, Peers};
use wire::AuditTarget;

use super::SiteRequest;

/// An object that another node has sent.
pub(crate) struct AuditItem {
    /// The object to request from the origin.
    pub(crate) target: AuditTarget,
    /// The node that sent the object.
    pub(crate) from: NodeId,
    /// The object's manifest. `None` if the object arrived before its hashes were known; it is then read from the
    /// cache.
    pub(crate) signed: Option<SignedManifest>,
    /// Whether the object was rejected before any visitor got it. It is then first compared with the copy that was
    /// cached instead.
    pub(crate) is_rejected: bool,
}

impl AuditItem {
    /// Creates the audit item for an object that is served to visitors.
    pub(crate) fn served(
        request: &SiteRequest,
        head: &Head,
        from: &NodeId,
        object: Option<&PeerObject>,
    ) -> Box<Self> {
        Box::new(Self {
            target: request.audit_target(head),
            from: from.clone(),
            signed: object.map(SignedManifest::of),
            is_rejected: false,
        })
    }

    /// Creates the audit item for an `object` that `from` sent in response to `request`, and that this node does not
    /// trust.
    pub(crate) fn rejected(
        request: &SiteRequest,
        head: &Head,
        from: &NodeId,
        object: &PeerObject,
    ) -> Self {
        Self {
            target: request.audit_target(head),
            from: from.clone(),
            signed: Some(SignedManifest::of(object)),
            is_rejected: true,
        }
    }
}

/// A manifest, and the author of its object.
pub(crate) struct SignedManifest {
    pub(crate) manifest: Manifest,
    pub(crate) author: Option<Author>,
}

impl SignedManifest {
    pub(crate) fn of(object: &PeerObject) -> Self {
        Self {
            manifest: object.manifest.clone(),
            author: object.author.clone(),
        }
    }

    /// Returns the author, if `peers` know that node and it signed exactly these headers.
    pub(crate) fn sole_signer(&self, peers: &Peers) -> Option<&NodeId> {
        let author = self.author.as_ref()?;
        (author.matches_headers(&self.manifest) && peers.knows_author(author)).then_some(&author.by)
    }

    /// Returns the node that is accountable for the whole object: the author, or the node that vouched for changed
    /// headers or for an author that it may have invented. For an unsigned object, returns the sender.
    pub(crate) fn accountable_node<'s>(&'s self, sender: &'s NodeId, peers: &Peers) -> &'s NodeId {
        if let Some(author) = self.sole_signer(peers) {
            return author;
        }
        match &self.author {
            Some(Author {
                voucher: Some(voucher),
                ..
            }) => &voucher.by,
            _ => sender,
        }
    }
}

impl SiteRequest {
    /// Returns the audit target for the response to this request, which has this `head`.
    fn audit_target(&self, head: &Head) -> AuditTarget {
        let visitor = &self.client.visitor;
        let host = &self.object.host;
        let port = visitor.explicit_port();
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        AuditTarget {
            site: self.site().name.clone(),
            url: format!("{}://{host}{port}{}", visitor.scheme, self.target()),
            whole: self.object_key(),
            key: self.object.key,
            piece: self.object.slice.map(|slice| slice.piece),
            selected_by: head.selected_by.clone(),
        }
    }
}
