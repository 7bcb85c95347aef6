//! Audits: a sample of the objects received from other nodes is compared with the origin in the background.
//!
//! A forged object (one that the origin never sent) is dropped. This edge then avoids the node that signed it
//! and reports that node to a control plane. The control plane trusts no single edge: it has other edges check
//! ([`Auditor::witness`]), and quarantines the node if they agree.
//!
//! Audits have the lowest priority. An audit needs a responsive origin with at least half of its slots free. It sends
//! one request, and a second only if the first suggests a forgery. An object that was never served
//! ([`AuditItem::rejected`]) is first compared with the cached copy, and with the origin only if it looks forged.

mod forgeries;
mod probe;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue};
use membership::node::NodeId;
use object::{
    audit::{AuditVerdict, OriginResponse, compare, judge},
    manifest::Manifest,
};
use tokio::time::sleep;
use tracing::{info, warn};
use upstream::{
    control_plane::{ControlPlanes, retry_after},
    shield::protocol,
};
use wire::{AuditResponse, AuditTarget, MisbehaviourReport};

pub use self::forgeries::Forgeries;
use self::{
    forgeries::Forgery,
    probe::{BODY_BYTES_MAX, HeaderProfile, ProbeError},
};
use super::{
    fetcher::Fetcher,
    prefetch::Prefetcher,
    request::{
        SiteRequest,
        audit_item::{AuditItem, SignedManifest},
    },
};
use crate::services::Services;

/// Maximum number of concurrent audits.
const CONCURRENT_AUDITS_MAX: usize = 2;
/// How long this edge avoids a node that it caught forging an object, in milliseconds, whatever the control planes
/// decide.
const AVOID_FORGER_MS: u64 = 3_600_000;
/// Maximum attempts to get the signature from the sender of an object that arrived before it was signed.
const SIGNATURE_TRIES: u32 = 5;
/// Delay between attempts to get a signature. Nodes learn within a second or two which objects a peer holds.
const SIGNATURE_PAUSE: Duration = Duration::from_secs(1);
/// How long the sender is avoided while its signature is being requested, in milliseconds.
const AVOID_SENDER_MS: u64 = 10_000;
/// Maximum attempts to report a node to a control plane, spanning four minutes. That is enough for a control plane to
/// restart, discover this edge, or judge another report about the same node, which takes at most two minutes.
const REPORT_TRIES: u32 = 10;
/// Maximum attempts to query a busy origin on behalf of a control plane.
const WITNESS_TRIES: u32 = 5;
/// Delay between attempts to query a busy origin.
const WITNESS_PAUSE: Duration = Duration::from_millis(500);

/// The worker that compares objects from other nodes with the origin. A cloneable handle.
#[derive(Clone)]
pub struct Auditor {
    fetcher: Arc<Fetcher>,
}

/// An audited object that may differ from the origin's.
struct Mismatch {
    /// Whether the object is in the cache. Rejected objects are not.
    is_stored: bool,
    target: AuditTarget,
    from: NodeId,
    signed: SignedManifest,
    /// The audited response, as the other node's manifest describes it.
    claimed: OriginResponse,
    /// The audited response, as the origin sent it to this node.
    origin: OriginResponse,
}

impl Auditor {
    /// Creates an auditor for the objects that `fetcher` receives from other nodes.
    pub fn new(fetcher: Arc<Fetcher>) -> Self {
        Self { fetcher }
    }

    fn services(&self) -> &Services {
        &self.fetcher.services
    }

    /// Runs audits until the future is dropped, and records the forged objects in `forgeries`.
    pub async fn run(self, forgeries: Forgeries) {
        join_all((0..CONCURRENT_AUDITS_MAX).map(|_| self.work(&forgeries))).await;
    }

    async fn work(&self, forgeries: &Forgeries) {
        loop {
            let item = self.fetcher.audits.next().await;
            let result = Box::pin(self.audit(*item, forgeries)).await;
            self.services().metrics.audited(result);
        }
    }

    /// Audits one object and returns the result as a metric label.
    async fn audit(&self, item: AuditItem, forgeries: &Forgeries) -> &'static str {
        let AuditItem {
            mut target,
            from,
            signed,
            is_rejected,
        } = item;
        let Some(request) = self.request_for(&target) else {
            return "skipped";
        };
        let signed = match signed {
            Some(signed) => Some(signed),
            None => self.stored_manifest(&request).await,
        };
        let peers = &self.services().upstream.peers;
        let is_own =
            |signed: &SignedManifest| *signed.accountable_node(&from, peers) == self.services().me;
        let Some(signed) = signed.filter(|signed| !is_own(signed)) else {
            return "skipped";
        };
        let manifest = &signed.manifest;
        let is_large = manifest.length > BODY_BYTES_MAX;
        if is_rejected {
            match self.compare_with_stored(&request, manifest).await {
                Ok(piece) if is_large => target.piece = target.piece.or(piece),
                Ok(_) => {}
                Err(result) => return result,
            }
        }
        if target.piece.is_none() && is_large {
            let pieces = u32::try_from(manifest.pieces.len()).unwrap_or(u32::MAX);
            target.piece = Some(rand::random_range(0..pieces));
        }
        Box::pin(self.compare_with_origin(target, from, signed, !is_rejected, forgeries)).await
    }

    /// Compares the object that `from` sent with the origin's, acts on the verdict, and returns it as a metric label.
    async fn compare_with_origin(
        &self,
        target: AuditTarget,
        from: NodeId,
        signed: SignedManifest,
        is_stored: bool,
        forgeries: &Forgeries,
    ) -> &'static str {
        let manifest = &signed.manifest;
        let (Some(request), Some(claimed)) =
            (self.request_for(&target), target.claimed_response(manifest))
        else {
            return "skipped";
        };
        let origin = match self.probe(&request, HeaderProfile::Plain).await {
            Ok(origin) => origin,
            Err(ProbeError::Busy) => return "busy",
            Err(ProbeError::Failed) => return "failed",
        };
        let mut verdict = compare(&claimed, manifest.fetched_at, &origin);
        if matches!(verdict, AuditVerdict::Forged | AuditVerdict::Suspicious) {
            let second_response = self.probe(&request, HeaderProfile::Browser).await.ok();
            verdict = judge(
                &claimed,
                manifest.fetched_at,
                &origin,
                second_response.as_ref(),
            );
        }
        let mismatch = Mismatch {
            is_stored,
            target,
            from,
            signed,
            claimed,
            origin,
        };
        match verdict {
            AuditVerdict::Suspicious if mismatch.is_stored => self.drop_suspect(&mismatch).await,
            AuditVerdict::Same
            | AuditVerdict::Changed
            | AuditVerdict::Inconclusive
            | AuditVerdict::Suspicious => {}
            AuditVerdict::Forged => Box::pin(self.report_forgery(mismatch, forgeries)).await,
        }
        verdict_label(verdict)
    }

    /// Compares an object that was never served with the cached copy. Only a forgery is worth an origin request; in
    /// that case, returns the first piece that differs.
    ///
    /// # Errors
    ///
    /// Returns the audit's result label if no origin request is needed.
    async fn compare_with_stored(
        &self,
        request: &SiteRequest,
        claimed: &Manifest,
    ) -> Result<Option<u32>, &'static str> {
        let stored = self.stored_manifest(request).await.ok_or("skipped")?;
        match compare_manifests(claimed, &stored.manifest) {
            (AuditVerdict::Forged, piece) => Ok(piece),
            (verdict, _) => Err(verdict_label(verdict)),
        }
    }

    /// Drops a suspect object: the origin may have sent it, but the origin's current version is older.
    async fn drop_suspect(&self, mismatch: &Mismatch) {
        let what = mismatch.claimed.difference(&mismatch.origin);
        let from = &mismatch.from;
        let node = mismatch
            .signed
            .accountable_node(from, &self.services().upstream.peers);
        let url = &mismatch.target.url;
        info!(%node, %from, url, what, "object from another node may differ from the origin's; dropped it");
        self.services().cache.forget(mismatch.target.key).await;
    }

    /// Drops a forged object, then avoids and reports the node that signed it.
    async fn report_forgery(&self, mismatch: Mismatch, forgeries: &Forgeries) {
        let services = self.services();
        let Mismatch {
            is_stored,
            target,
            from,
            signed,
            claimed,
            origin,
        } = mismatch;
        let avoid = |node: &NodeId, for_ms: u64| {
            let now_ms = services.now();
            services.cache.avoid(node, now_ms + for_ms, now_ms);
        };
        let peers = &services.upstream.peers;
        let is_as_signed = signed.sole_signer(peers).is_some();
        // Avoid the node before dropping the object, so that it is not fetched again. Objects fetched by an avoided
        // node are rejected from every source, so a node that only forwarded this one need not be avoided.
        if is_as_signed {
            avoid(&signed.manifest.fetched_by, AVOID_FORGER_MS)
        } else {
            avoid(&from, AVOID_SENDER_MS)
        }
        if is_stored {
            services.cache.forget(target.key).await;
        }
        let signed = if is_as_signed {
            signed
        } else {
            let fetched = self.fetch_signature(&from, &target, &signed.manifest).await;
            fetched.unwrap_or(signed)
        };
        let node = signed.accountable_node(&from, peers);
        if !is_as_signed {
            avoid(node, AVOID_FORGER_MS);
            // Avoid the author too: the node that vouched for the object may have revalidated the author's forgery in
            // good faith.
            if let Some(author) = &signed.author {
                avoid(&author.by, AVOID_FORGER_MS);
            }
        }
        let url = &target.url;
        let what = claimed.difference(&origin);
        warn!(
            %node, %from, url, what,
            "node sent a forged object; dropped it and avoiding the node for an hour"
        );
        let description = format!("{node} is accountable for it, and its copy had {what}");
        let at_ms = services.now();
        forgeries.record(target.key, Forgery { description, at_ms });
        self.spawn_report(target, node, &signed, origin);
    }

    /// Reports the `accused` node to a control plane in the background, if there is one.
    fn spawn_report(
        &self,
        target: AuditTarget,
        accused: &NodeId,
        signed: &SignedManifest,
        origin: OriginResponse,
    ) {
        let control_planes = &self.services().upstream.control_planes;
        let encoded = MisbehaviourReport::encoded(&signed.manifest, signed.author.as_ref());
        let (Ok(encoded), true) = (encoded, control_planes.is_configured()) else {
            return;
        };
        let misbehaviour_report = MisbehaviourReport {
            target,
            accused: accused.clone(),
            signed: encoded,
            origin,
        };
        tokio::spawn(report(control_planes.clone(), misbehaviour_report));
    }

    /// Requests the signed manifest from `from`. A shield forwards an object before it can sign it.
    async fn fetch_signature(
        &self,
        from: &NodeId,
        target: &AuditTarget,
        manifest: &Manifest,
    ) -> Option<SignedManifest> {
        let is_slice = target.key != target.whole;
        let object = AuditTarget {
            piece: target.piece.filter(|_| is_slice),
            ..target.clone()
        };
        let request = self.request_for(&object)?;
        let peers = &self.services().upstream.peers;
        let headers =
            protocol::request_headers(request.anonymous_request(&request.head.headers)).ok()?;
        for _ in 0..SIGNATURE_TRIES {
            let holders = peers.holders(target.key);
            let Some(holder) = holders.iter().find(|holder| holder.id == *from) else {
                sleep(SIGNATURE_PAUSE).await;
                continue;
            };
            let object = peers.fetch(holder, target.key, &headers, 0..1).await.ok()?;
            let is_same = object.manifest.pieces == manifest.pieces;
            return is_same.then(|| SignedManifest::of(&object));
        }
        None
    }

    /// Returns the manifest and author of the cached object.
    async fn stored_manifest(&self, request: &SiteRequest) -> Option<SignedManifest> {
        let cache = &self.services().cache;
        let entry = cache
            .stored(request.object.key, &request.head.headers)
            .await?;
        let author = entry.head.author.as_deref().cloned();
        // Building the manifest of a small object hashes its body, so run it on the store's thread pool.
        let hashed = cache.pool().run(move || entry.manifest()).await;
        let manifest = hashed.ok()??;
        Some(SignedManifest { manifest, author })
    }

    /// Fetches the origin's version of `target`, for a control plane that is judging another edge's report.
    pub async fn witness(&self, target: &AuditTarget) -> AuditResponse {
        let Some(request) = self.request_for(target) else {
            return AuditResponse::default();
        };
        let first = self
            .probe_with_retries(&request, HeaderProfile::Plain)
            .await;
        let second = self
            .probe_with_retries(&request, HeaderProfile::Browser)
            .await;
        let is_same = first == second;
        AuditResponse {
            origin: first.filter(|_| is_same),
        }
    }

    async fn probe_with_retries(
        &self,
        request: &SiteRequest,
        profile: HeaderProfile,
    ) -> Option<OriginResponse> {
        for _ in 0..WITNESS_TRIES {
            match self.probe(request, profile).await {
                Err(ProbeError::Busy) => sleep(WITNESS_PAUSE).await,
                result => return result.ok(),
            }
        }
        None
    }

    /// Builds the fill request for the object, or for the piece being compared. Returns `None` if this node does not
    /// serve the object, computes another key for it, or would need headers that identify a visitor.
    fn request_for(&self, target: &AuditTarget) -> Option<SiteRequest> {
        let headers = variant_headers(&target.selected_by)?;
        let prefetcher = Prefetcher::new(self.fetcher.clone());
        let request =
            prefetcher.prefetch_request(&target.site, &target.url, Some(target.whole), headers);
        let whole = request.ok()?;
        let request = match target.piece {
            Some(piece) => whole.for_slice(piece, self.services()),
            None => whole,
        };
        let matches_target = request.object_key() == target.whole
            && (target.key == target.whole || target.key == request.object.key);
        matches_target.then_some(request)
    }
}

/// Returns the metric label for an audit verdict.
fn verdict_label(verdict: AuditVerdict) -> &'static str {
    match verdict {
        AuditVerdict::Same => "same",
        AuditVerdict::Changed => "changed",
        AuditVerdict::Inconclusive => "unclear",
        AuditVerdict::Suspicious => "suspicion",
        AuditVerdict::Forged => "lie",
    }
}

/// Judges a peer's manifest (`claimed`) against the `stored` one, as if the origin had just sent the stored object.
/// Also returns the first piece that differs.
fn compare_manifests(claimed: &Manifest, stored: &Manifest) -> (AuditVerdict, Option<u32>) {
    let mut pieces = claimed.pieces.iter().zip(&stored.pieces);
    let piece = pieces.position(|(one, other)| one != other);
    let piece = piece.and_then(|piece| u32::try_from(piece).ok());
    let responses = [claimed, stored].map(|manifest| OriginResponse::from_manifest(manifest, None));
    let verdict = match responses {
        [Some(claimed_response), Some(origin)] => {
            compare(&claimed_response, claimed.fetched_at, &origin)
        }
        _ => AuditVerdict::Inconclusive,
    };
    (verdict, piece)
}

/// Reports a node to a control plane, with retries. The node is avoided from now on, so no later audit would report it.
async fn report(control_planes: ControlPlanes, misbehaviour_report: MisbehaviourReport) {
    for tries in 1.. {
        match control_planes
            .report_misbehaviour(&misbehaviour_report)
            .await
        {
            Ok(()) => return,
            Err(_) if tries < REPORT_TRIES => sleep(retry_after(tries)).await,
            Err(error) => {
                let node = &misbehaviour_report.accused;
                warn!(%node, %error, "cannot report a forged object to any control plane");
                return;
            }
        }
    }
}

/// Returns the request headers that select a variant, or `None` if one of them identifies a visitor.
fn variant_headers(selected_by: &[(String, Option<Vec<u8>>)]) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in selected_by {
        if let Some(value) = value {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            headers.insert(name, HeaderValue::from_bytes(value).ok()?);
        }
    }
    (protocol::anonymous_headers(&headers).len() == headers.len()).then_some(headers)
}

#[cfg(test)]
mod tests {
    use object::manifest::PIECE_BYTES;
    use purge::Position;

    use super::*;

    #[test]
    fn rejected_copy_is_compared_with_the_stored_one() {
        let object = |tag: &str, pieces: &[u8]| Manifest {
            status: 200,
            fields: vec![("etag".into(), tag.as_bytes().to_vec())],
            selected_by: Vec::new(),
            length: (pieces.len() * PIECE_BYTES) as u64,
            pieces: pieces.iter().map(|piece| [*piece; 32]).collect(),
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        };
        let stored = object("\"a\"", &[1, 2, 3]);
        for (claimed, expected) in [
            (object("\"a\"", &[1, 2, 3]), (AuditVerdict::Same, None)),
            (object("\"a\"", &[1, 7, 8]), (AuditVerdict::Forged, Some(1))),
            (object("\"a\"", &[1, 2]), (AuditVerdict::Forged, None)),
            (
                object("\"b\"", &[1, 2, 4]),
                (AuditVerdict::Changed, Some(2)),
            ),
            (
                object("W/\"a\"", &[7, 2, 3]),
                (AuditVerdict::Inconclusive, Some(0)),
            ),
        ] {
            assert_eq!(
                compare_manifests(&claimed, &stored),
                expected,
                "{claimed:?}"
            );
        }
    }

    #[test]
    fn report_retries_span_more_than_four_minutes() {
        let pauses: Duration = (1..REPORT_TRIES).map(retry_after).sum();
        assert!(pauses > Duration::from_secs(2 * 120), "{pauses:?}");
    }

    #[test]
    fn audits_send_no_identifying_headers() {
        let select = |name: &str, value: Option<&str>| {
            let value = value.map(|value| value.as_bytes().to_vec());
            variant_headers(&[(name.to_owned(), value)]).map(|headers| headers.len())
        };
        assert_eq!(select("accept-encoding", Some("gzip")), Some(1));
        assert_eq!(select("accept-encoding", None), Some(0));
        assert_eq!(select("cookie", None), Some(0));
        assert_eq!(select("cookie", Some("a=1")), None);
        assert_eq!(select("a b", Some("")), None);
    }
}
