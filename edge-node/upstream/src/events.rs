//! Events for metrics.

use membership::node::NodeId;

/// Events to count; the crate that owns the metrics implements this trait.
pub trait Events: Send + Sync + 'static {
    /// Counts a request to an origin of this site.
    fn origin_attempt(&self, site: &str);
    /// Counts body bytes received from an origin of a site.
    fn origin_bytes(&self, site: &str, origin: &str, bytes: u64);
    /// Counts the result of a peer request: `hit`, `abandoned`, or a
    /// [`PeerError::label`](crate::peers::PeerError::label). For a shield: `filled`, `same`, or a
    /// [`ShieldRefusal::label`](crate::shield::protocol::ShieldRefusal::label).
    fn peer_result(&self, peer: &NodeId, result: &'static str);
    /// Counts a miss at a peer whose digest lists the object.
    fn digest_false_hit(&self, peer: &NodeId);
    /// Counts the result of pulling a peer's digest: `delta`, `snapshot` or `failed`.
    fn digest_pulled(&self, peer: &NodeId, result: &'static str);
    /// Counts a body that does not match its digest header (RFC 9530), by source: `origin`, `peer` or `home` (a
    /// shield).
    fn body_digest_mismatch(&self, from: &'static str);
    /// Counts a peer's digest becoming distrusted, with an
    /// [`DistrustReason::label`](crate::peers::digest_accuracy::DistrustReason::label), or being throttled because it
    /// is too expensive to pull (`flood`).
    fn digest_distrusted(&self, peer: &NodeId, why: &'static str);
    /// Counts which source is tried first for an object of this site that peers advertise: `peers` or `origin`, or
    /// `peers_trial` or `origin_trial` for a trial request.
    fn first_source_chosen(&self, site: &str, first: &'static str);
}
