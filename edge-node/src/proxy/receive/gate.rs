//! The gate between a request and the origin: the limits and checks for misses, each of which applies once.

use std::sync::Arc;

use cache::deliver::cache_status::Fwd;
use fetch::{MissRules, Page, SiteRequest};
use http::HeaderValue;
use runtime::request_error::ServeError;
use serve::body::RequestBody;
use site::access::Count;

use crate::proxy::{
    Proxy,
    access::{CheckedRequest, denial::Denial},
};

/// A planned request, and how far it has come through the gate.
#[derive(Clone)]
pub(in crate::proxy) struct Gate {
    proxy: Proxy,
    pub(in crate::proxy) request: Arc<SiteRequest>,
    /// The `Set-Cookie` headers of access services, for this visitor only.
    pub(in crate::proxy) cookies: Vec<HeaderValue>,
    is_counted: bool,
    is_checked: bool,
    has_prepared_page: bool,
    /// The reason why the request has gone upstream, for the `Cache-Status` of an error.
    pub(in crate::proxy) forwarded: Option<Fwd>,
}

impl Gate {
    /// Creates the gate for `request`, to which access services have given these `cookies`.
    pub(in crate::proxy) fn new(
        proxy: &Proxy,
        request: Arc<SiteRequest>,
        cookies: Vec<HeaderValue>,
    ) -> Self {
        let is_checked = request.miss_checks().next().is_none();
        Self {
            proxy: proxy.clone(),
            is_checked,
            request,
            cookies,
            is_counted: false,
            has_prepared_page: false,
            forwarded: None,
        }
    }

    /// Returns the gate for a `request` that continues this one.
    pub(in crate::proxy) fn continued_by(&self, request: Arc<SiteRequest>) -> Self {
        Self {
            request,
            ..self.clone()
        }
    }

    /// Applies the limits and the checks for misses to a request that the cache cannot serve. A firewall reads the start of
    /// the `body`.
    ///
    /// # Errors
    ///
    /// The request is over a limit, or a service refuses it.
    pub(in crate::proxy) async fn admit_with(
        &mut self,
        body: &mut Option<RequestBody>,
    ) -> Result<(), ServeError> {
        if !std::mem::replace(&mut self.is_counted, true) {
            let request = &self.request;
            let access = &self.proxy.state.access;
            for (index, rule) in request.site.access.selected(request.decisions.checks) {
                let counted = access.count(rule, CheckedRequest::of(request), Count::Misses);
                counted.map_err(|refusal| Denial::from(refusal).of_rule(request, index))?;
            }
            self.proxy.record_miss(request);
        }
        if self.is_checked {
            return Ok(());
        }
        Box::pin(self.check_with(body)).await
    }

    /// Applies the checks for misses to a request whose headers may reach the origin.
    async fn check_with(&mut self, body: &mut Option<RequestBody>) -> Result<(), ServeError> {
        let request = &self.request;
        for (index, rule) in request.miss_checks() {
            let headers = CheckedRequest::of(request).headers;
            let checking =
                (self.proxy).check_with_service(rule, request, headers, body, &mut self.cookies);
            (checking.await).map_err(|denial| denial.of_rule(request, index))?;
        }
        self.is_checked = true;
        Ok(())
    }
}

impl MissRules for Gate {
    async fn admit(&mut self) -> Result<(), ServeError> {
        self.admit_with(&mut None).await
    }

    async fn check(&mut self) -> Result<(), ServeError> {
        if self.is_checked {
            return Ok(());
        }
        Box::pin(self.check_with(&mut None)).await
    }

    fn has_pending_checks(&self) -> bool {
        !self.is_checked
    }

    fn record_forward(&mut self, fwd: Fwd) {
        self.forwarded.get_or_insert(fwd);
        if self.is_checked && !std::mem::replace(&mut self.has_prepared_page, true) {
            Page::prepare(self.proxy.fetcher(), &self.request);
        }
    }
}
