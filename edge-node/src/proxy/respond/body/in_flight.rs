//! Accounting for a request, from its headers to the end of its response.

use cache::deliver::cache_status;
use fetch::SiteRequest;
use http::{HeaderMap, Response};
use membership::node::NodeId;
use serve::visitor::identity::Identity;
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

    /// Assigns the request to its site and host.
    pub(crate) fn belongs_to(&mut self, request: &SiteRequest) {
        let Some((account, _)) = &mut self.0 else {
            return;
        };
        account.site = Some(request.metrics.clone());
        if let Some(draft) = &mut account.draft {
            draft.set_site(&request.site().privacy, &request.object.host);
            draft.port = request.client.visitor.explicit_port();
        }
    }

    /// Notes the response headers before the site's rules change them.
    pub(crate) fn set_unedited_response(&mut self, headers: &HeaderMap) {
        let account = self.0.as_mut().map(|(account, _)| account);
        if let Some(draft) = account.and_then(|account| account.draft.as_mut()) {
            draft.set_unedited_response(headers);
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
            trace.status = status;
            trace.detail = detail;
            if let Some(draft) = &mut account.draft {
                draft.refusing_rule = trace.refusing_rule;
            }
            trace.begin(account, guard);
            if is_endless {
                // Like a tunnel, it is mostly idle, and must not make the edge look busy.
                trace.end_in_flight();
            }
        }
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
