//! The steps of a plan that come before the cache: access checks, and this node's own responses.

use std::borrow::Cow;

use cache::{
    Source,
    deliver::cache_status::{CacheStatus, Handling},
};
use fetch::SiteRequest;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use metrics::RequestOutcome;
use rule_engine::{
    plan::RuleDecisions,
    rules::{
        access::{AccessVerdict, Checks},
        by_path::CompiledResponse,
        origin_plan::redirect_headers,
    },
};
use runtime::request_error::{Kind, ServeError};
use serve::body::RequestBody;
use site::{access::Action, normal_host, redirects::Redirect};

use super::plain_http::https_redirect;
use crate::proxy::{
    Proxy,
    access::{CheckedRequest, denial::Denial},
    respond::{
        body::{Payload, Trace},
        build_response,
    },
};

impl Proxy {
    /// Applies the access rules that the plan has selected, and adds the identity that access services supply. Their
    /// `Set-Cookie` headers are added to `cookies`.
    ///
    /// # Errors
    ///
    /// A rule refuses the request.
    pub(in crate::proxy) async fn authorize(
        &self,
        request: &mut SiteRequest,
        body: &mut Option<RequestBody>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<(), ServeError> {
        let RuleDecisions {
            verdict, checks, ..
        } = request.decisions;
        if checks.is_empty() {
            return self.fetcher().check_verdict(request, verdict);
        }
        let identity = Box::pin(self.check_access(request, verdict, checks, body, cookies)).await?;
        if !identity.is_empty() {
            request.set_identity(identity);
        }
        Ok(())
    }

    pub(in crate::proxy) fn redirect_to_https(
        &self,
        request: &SiteRequest,
    ) -> Result<Response<Payload>, ServeError> {
        let (status, headers) = https_redirect(request)?;
        Ok(self.own_response(request, status, headers, "to-https"))
    }

    /// Responds with a `line` of the site's redirects.
    pub(in crate::proxy) fn redirect(
        &self,
        request: &SiteRequest,
        line: &Redirect,
    ) -> Result<Response<Payload>, ServeError> {
        // The token of a signed link must stay with the site.
        let is_own =
            |host: String| host == request.object.host || request.site().hosts.contains(&host);
        let next = line.next(request.redirect_url());
        let target = if next.is_some_and(|next| is_own(normal_host(next.host))) {
            request.sent_target()
        } else {
            request.target()
        };
        let query = target.split_once('?').map(|(_, query)| query);
        let status = StatusCode::from_u16(line.status).unwrap_or(StatusCode::FOUND);
        let headers = redirect_headers(status, line.target(query));
        let headers = headers.ok_or_else(|| ServeError::new(Kind::BadTarget, ""))?;
        Ok(self.own_response(request, status, headers, "redirect"))
    }

    /// Responds with a `fixed` response of the site.
    pub(in crate::proxy) fn fixed_response(
        &self,
        request: &SiteRequest,
        fixed: &CompiledResponse,
    ) -> Response<Payload> {
        let mut response =
            self.own_response(request, fixed.status, fixed.headers.clone(), "respond");
        if !fixed.body.is_empty() {
            (response.headers_mut()).insert(header::CONTENT_LENGTH, fixed.body.len().into());
            response.body_mut().replace(fixed.body.clone());
        }
        response
    }

    /// Applies a decision of the access rules. Returns the headers that access services have supplied for the origin.
    ///
    /// # Errors
    ///
    /// A rule refuses the request.
    async fn check_access(
        &self,
        request: &SiteRequest,
        verdict: AccessVerdict,
        checks: Checks,
        body: &mut Option<RequestBody>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<HeaderMap, ServeError> {
        let credentials = &request.credentials;
        let path = request.head.uri.path();
        let country = request.client.country.as_deref();
        let checked = CheckedRequest::of(request);
        let mut headers = Cow::Borrowed(checked.headers);
        let mut identity = HeaderMap::new();
        for (index, rule) in request.site.access.selected(checks) {
            let refused = |denial: Denial| denial.of_rule(request, index);
            if rule.written.action == Action::Check && !rule.written.is_for_misses() {
                let checking =
                    Box::pin(self.check_with_service(rule, request, &headers, body, cookies));
                let supplied = checking.await.map_err(refused)?;
                // A later limit can then count per user.
                headers.to_mut().extend(supplied.clone());
                identity.extend(supplied);
            } else {
                let checked = CheckedRequest {
                    headers: &headers,
                    ..checked
                };
                let applying = (self.state.access).apply(rule, checked, credentials, path, country);
                applying.await.map_err(Denial::from).map_err(refused)?;
            }
        }
        self.fetcher().check_verdict(request, verdict)?;
        Ok(identity)
    }

    /// Applies the rules that only a fallback has selected. Its services for misses decide about hits too, because the
    /// fallback is stored before they can refuse.
    pub(in crate::proxy) async fn check_fallback(
        &self,
        request: &SiteRequest,
        verdict: AccessVerdict,
        checks: Checks,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<(), ServeError> {
        self.check_access(request, verdict, checks, &mut None, cookies)
            .await?;
        for (index, rule) in request.site.access.selected(checks) {
            if rule.written.service.is_some()
                && rule.written.is_for_misses()
                && !rule.written.is_crowdsec()
            {
                let headers = CheckedRequest::of(request).headers;
                let checked = self
                    .check_with_service(rule, request, headers, &mut None, cookies)
                    .await;
                checked.map_err(|denial| denial.of_rule(request, index))?;
            }
        }
        Ok(())
    }

    /// Builds a response without a body. `detail` goes into `Cache-Status`.
    pub(in crate::proxy) fn own_response(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        mut headers: HeaderMap,
        detail: &str,
    ) -> Response<Payload> {
        if status != StatusCode::NO_CONTENT {
            headers.insert(header::CONTENT_LENGTH, 0.into());
        }
        CacheStatus {
            detail: Some(detail),
            ..self.cache_status(Handling::Generated)
        }
        .append_to(&mut headers);
        let trace = Trace::of(request, RequestOutcome::Pass, Source::Memory, status);
        build_response(status, headers, Payload::empty(trace))
    }
}
