//! Accounting for a request, from its headers to the end of its response.

use std::sync::Arc;

use bytes::Bytes;
use cache::{Source, deliver::cache_status};
use cluster::{membership::node::NodeId, site::privacy::Privacy};
use http::{Response, StatusCode};
use serve::{fast_path::SentBytesRecorder, visitor::identity::Identity};
use state::metrics::{Outcome, SiteMetrics};
use upstream::origin::is_endless;

use super::{
    Payload, Trace,
    trace::{Account, InFlightGuard},
};

/// A request that has no response yet. Dropping it means that the client has left: the request is counted and recorded
/// as aborted.
pub(crate) struct InFlightRequest(Option<(Account, InFlightGuard)>);

impl InFlightRequest {
    pub(crate) fn new(account: Account) -> Self {
        account.metrics.in_flight().inc();
        let guard = InFlightGuard(account.metrics.clone());
        Self(Some((account, guard)))
    }

    /// Assigns the request to a site and host.
    pub(crate) fn belongs_to(&mut self, site: &Arc<SiteMetrics>, privacy: &Privacy, host: &str) {
        let Some((account, _)) = &mut self.0 else {
            return;
        };
        account.site = Some(site.clone());
        if let Some(draft) = &mut account.draft {
            draft.set_site(privacy, host);
        }
    }

    /// Returns the request ID and trace context from the request's access record.
    pub(crate) fn identity(&self) -> Option<&Identity> {
        let (account, _) = self.0.as_ref()?;
        account.draft.as_ref()?.identity()
    }

    /// Hands the accounting over to `response`, which counts and records the request when it ends. `me` is this node.
    pub(crate) fn attach_to(mut self, response: &mut Response<Payload>, me: &NodeId) {
        let Some((mut account, guard)) = self.0.take() else {
            return;
        };
        let status = response.status();
        if let Some(draft) = &mut account.draft {
            draft.set_response(status, response.headers());
        }
        let detail = account.draft.as_ref().map_or("", |_| {
            cache_status::detail(response.headers(), me.as_str())
        });
        let detail = detail.to_owned();
        let is_endless = is_endless(response.headers());
        if let Some(trace) = response.body_mut().trace_mut() {
            (trace.status, trace.detail) = (status, detail);
            trace.begin(account, guard);
            if is_endless {
                // Like a tunnel, it is mostly idle, and must not make the edge look busy.
                trace.end_in_flight();
            }
        }
    }

    /// Counts a miss whose `body` was fetched from the origin and stored. Returns the body and a counter for the bytes
    /// sent; `None` if the caller counts them.
    pub(crate) fn stored(
        mut self,
        head: &[u8],
        body: Bytes,
    ) -> (Bytes, Option<Box<dyn SentBytesRecorder>>) {
        let Some((mut account, guard)) = self.0.take() else {
            return (body, None);
        };
        let Some(draft) = &mut account.draft else {
            let waited = account.started.elapsed();
            account.metrics.observe_duration(Outcome::Miss, waited);
            account.count(&account.site(), StatusCode::OK, Outcome::Miss, waited);
            return (body, None);
        };
        draft.add_response_bytes(head);
        let mut trace = Trace::new(Outcome::Miss, Source::Origin, StatusCode::OK);
        trace.detail = "origin".to_owned();
        trace.begin(account, guard);
        let mut payload = Payload::whole(body, trace);
        let body = payload.take_whole().unwrap_or_default();
        (body, Some(Box::new(payload)))
    }

    /// Drops the request without counting it, because another handler processes and counts it from the start.
    pub(crate) fn forget(mut self) {
        self.0 = None;
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        if let Some((account, _guard)) = self.0.take() {
            drop(Trace::aborted(account));
        }
    }
}
