//! A peer's copy of an object, and the check that two nodes fetched it from the origin where that is required
//! (`peer.witnesses`). One node can forge and sign an object, but no other node will have fetched the same one.
//!
//! Holders are queried one at a time. If their copies all come from one node, this node fetches from the origin too. An
//! [`Auditor`](crate::Auditor) then compares the rejected copies with the stored one in the background.

use std::ops::Range;

use cache::{entry::Head, sharing::Admitted};
use membership::node::NodeId;
use object::manifest::witnesses::is_witnessed;
use upstream::peers::{PeerObject, selection::Candidate};

use super::Fill;
use crate::request::{SiteRequest, audit_item::AuditItem};

/// Maximum number of holders queried to find two witnesses. Each costs a round trip. If the copies come from two nodes
/// in equal parts, three holders yield both in three cases out of four, and four holders in seven out of eight.
pub(super) const WITNESS_QUERIES_MAX: usize = 4;

/// A peer's copy of an object that can serve a request.
pub(super) struct PeerCopy {
    /// The peer that has this copy, followed by the other holders, best first.
    pub(super) holders: Vec<Candidate>,
    /// The object, with the pieces of the peer's first response.
    pub(super) object: PeerObject,
    /// The object's status, headers and cache metadata.
    pub(super) head: Admitted<Head>,
    /// The pieces that the request needs.
    pub(super) pieces: Range<u32>,
}

impl PeerCopy {
    fn is_same_as(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|copy| &copy.object.manifest);
        one.is_same_response(other)
    }
}

impl Fill {
    /// Adds one more holder's copy to those in `copies`. Returns the object once this node or two others are known to
    /// have fetched it; only the copies that differ from it then remain in `copies`.
    pub(super) fn add_witness(
        &self,
        copies: &mut Vec<PeerCopy>,
        copy: PeerCopy,
    ) -> Option<PeerCopy> {
        copies.push(copy);
        let signed = copies.iter().filter_map(|copy| {
            let witness = self.witness(copy)?;
            Some((witness, &copy.object.manifest))
        });
        let signed: Vec<_> = signed.collect();
        let is_confirmed = |copy: &PeerCopy| {
            is_witnessed(&copy.object.manifest, &self.fetcher.services.me, &signed)
        };
        let at = copies.iter().position(is_confirmed)?;
        // Store the signature of a random one of the nodes that fetched the object, so that a node that queries several
        // holders finds different signers.
        let signed_copies = copies.iter();
        let signed_copies = signed_copies
            .filter(|copy| self.witness(copy).is_some() && copy.is_same_as(&copies[at]));
        let signed_copies: Vec<_> = signed_copies.collect();
        let PeerCopy { object, head, .. } =
            signed_copies[rand::random_range(0..signed_copies.len())];
        let manifest = object.manifest.clone();
        let author = object.author.clone();
        let head = head.clone();
        let mut copy = copies.swap_remove(at);
        copy.object.manifest = manifest;
        copy.object.author = author;
        copy.head = head;
        copies.retain(|other| !other.is_same_as(&copy));
        Some(copy)
    }

    /// Returns the node that fetched this copy from the origin, if that node alone is accountable for it.
    fn witness<'h>(&self, copy: &'h PeerCopy) -> Option<&'h NodeId> {
        let PeerObject {
            manifest, author, ..
        } = &copy.object;
        let peers = &self.fetcher.services.upstream.peers;
        peers.witness(manifest, author.as_ref()?)
    }

    /// Keeps the holders' `copies` that this node has rejected for `request`, for a later audit.
    pub(super) fn reject_copies(&mut self, request: &SiteRequest, copies: &[PeerCopy]) {
        if request.rules.confirmed.is_some() {
            return;
        }
        let rejected = copies.iter().map(|copy| {
            AuditItem::rejected(request, &copy.head, &copy.holders[0].id, &copy.object)
        });
        self.rejected_copies.extend(rejected);
    }
}
