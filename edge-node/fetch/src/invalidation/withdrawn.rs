//! Pages that the origin has removed or closed to the public. Such a response invalidates the cached copies, here and
//! on the nodes that could supply them. They are then not even served stale, whether or not the response itself is
//! cacheable.

use cache::{
    Filler, key,
    policy::{UnstorableReason, Withdrawal, withdrawal},
};
use http::{Method, StatusCode, header};
use membership::node::NodeId;

use super::Invalidation;
use crate::{
    request::{SiteRequest, miss::Miss},
    services::Moment,
};

impl Invalidation {
    /// Removes the stored response that `filler` would have replaced, had the new one not been unstorable for `reason`. If
    /// guests now get a private page or a redirect, as to a login, that counts like a 403.
    pub(crate) async fn drop_outdated(
        &self,
        request: &SiteRequest,
        miss: &Miss,
        status: StatusCode,
        reason: UnstorableReason,
        filler: &mut Filler,
    ) {
        let is_closed = status.is_redirection()
            || matches!(
                reason,
                UnstorableReason::Private | UnstorableReason::NoStore
            );

        if is_closed
            && filler.replaces_page()
            && request.is_anonymous()
            && request.spelled_url().is_normal()
        {
            let moment = self.services.moment();
            let informed_node = request.requester.node.as_ref();
            Box::pin(self.remove_copies(
                request,
                miss,
                Withdrawal::Forbidden,
                moment,
                Some(filler),
                informed_node,
            ))
            .await;
        }
        filler.forget_stored().await;
    }

    /// Invalidates the cached copies of a page if `status`, the origin's response to `request` at `moment`, says that
    /// it is removed or closed. `filler` belongs to the fill that got the response and may store it. `informed_node` is
    /// another node that already has the response.
    pub(crate) async fn withdraw(
        &self,
        request: &SiteRequest,
        miss: &Miss,
        status: StatusCode,
        moment: Moment,
        filler: Option<&mut Filler>,
        informed_node: Option<&NodeId>,
    ) {
        if let Some(withdrawn) = withdrawal(status) {
            let removing =
                self.remove_copies(request, miss, withdrawn, moment, filler, informed_node);
            Box::pin(removing).await;
        }
    }

    async fn remove_copies(
        &self,
        request: &SiteRequest,
        miss: &Miss,
        withdrawn: Withdrawal,
        moment: Moment,
        filler: Option<&mut Filler>,
        informed_node: Option<&NodeId>,
    ) {
        let is_read = matches!(request.head.method, Method::GET | Method::HEAD);
        // A page that is forbidden for one visitor may be allowed for others.
        let is_personal = request.decisions.bypasses
            || request.is_authorized()
            || request.rules.confirmed.is_some();
        if !is_read || withdrawn == Withdrawal::Forbidden && is_personal {
            return;
        }
        let cache = &self.services.cache;
        let whole = request.object_key();
        if withdrawn == Withdrawal::Forbidden && cache.varies_by(whole, &header::COOKIE) {
            if let Some(filler) = filler {
                filler.forget_stored().await;
            }
            return;
        }
        if withdrawn == Withdrawal::Forbidden && miss.may_be_personalized(request) {
            return;
        }
        // Most missing pages never existed, so other nodes need not be notified.
        let was_here = [
            whole,
            request.object.key,
            key::slice_key(whole, 0),
            key::version_key(whole),
        ]
        .iter()
        .any(|key| cache.has_page(*key));
        let may_be_elsewhere = || !self.services.upstream.peers.holders(whole).is_empty();
        if !was_here && request.object.slice.is_none() && !may_be_elsewhere() {
            return;
        }
        let keys = match withdrawn {
            Withdrawal::Removed => self.keys_of_url(request),
            Withdrawal::Forbidden => vec![whole],
        };
        // Invalidate only copies fetched before this origin response, so that the response itself can be cached.
        let before_ms = moment.ms.saturating_sub(1);
        let own = filler.as_ref().map(|filler| filler.primary());
        if let Some(filler) = filler {
            filler.supersede(before_ms).await;
        }
        for key in keys.iter().filter(|key| Some(**key) != own) {
            cache.outdate(*key, before_ms).await;
        }
        if was_here {
            // Notify every edge: digests do not list stale copies, but a node would serve its own if the origin failed.
            let keys = keys.into_iter().map(|key| (key, true)).collect();
            self.broadcast_change(request, keys, informed_node).await;
        }
    }
}
