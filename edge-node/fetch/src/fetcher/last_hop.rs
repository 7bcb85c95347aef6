//! The last hop of a request: from this node to the origins of its path, with rewrites, index files and fallbacks.

use bytes::Bytes;
use cache::policy::{self, credentials::has_file_type, headers::FALLBACK, part};
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use hyper::ext::ReasonPhrase;
use rule_engine::{
    forward,
    rules::{
        CompiledSite, PAGE_TAG,
        navigation::{self, is_navigation},
        origin_plan::{OriginPlan, OriginTarget, redirect_headers},
        selection::Selection,
    },
};
use site::{normal_host, redirects::RequestUrl};
use upstream::{
    http_client::{self, Body},
    origin::{Followed, OriginBody, OriginError, Origins, SiteOrigins, queue::OriginSlot},
    shield::pass::SiteObject,
};

/// Sends a request with the visitor's URL to the origin; see [`Origins::fetch`].
pub(crate) async fn fetch(
    origins: &Origins,
    object: SiteObject<'_, CompiledSite>,
    selection: Selection,
    request: Request<Body>,
    slot: OriginSlot,
) -> Result<Response<OriginBody>, OriginError> {
    let SiteObject { site, key, host } = object;
    let has_range = request.headers().contains_key(header::RANGE);
    let mut response = if site.is_plain {
        origins
            .fetch(&site.origins, key, host, request, slot)
            .await?
    } else {
        fetch_by_rules(origins, object, selection, request, slot).await?
    };
    if has_range && part::is_mislabelled(response.status(), response.headers()) {
        set_status(&mut response, StatusCode::PARTIAL_CONTENT);
    }
    if response.extensions().get::<Followed>().is_some() {
        policy::limit_to_redirect(response.headers_mut(), site.default_rules());
    }
    let is_modified = response.status() != StatusCode::NOT_MODIFIED;
    if site.purges_pages && is_modified && !has_file_type(response.headers()) {
        let tag = HeaderValue::from_static(PAGE_TAG);
        response.headers_mut().append("cache-tag", tag);
    }
    Ok(response)
}

async fn fetch_by_rules(
    origins: &Origins,
    SiteObject { site, key, host }: SiteObject<'_, CompiledSite>,
    selection: Selection,
    request: Request<Body>,
    slot: OriginSlot,
) -> Result<Response<OriginBody>, OriginError> {
    let uri = request.uri().clone();
    let url = RequestUrl {
        is_https: (request.headers().get(forward::X_FORWARDED_PROTO))
            .is_some_and(|scheme| scheme == "https"),
        host: &normal_host(host),
        path: uri.path(),
    };
    // The plan and the future for substitutes are boxed, because they are large, and most requests need neither.
    let (of_path, substitutes) = (site.origin_plan(url, uri.query(), selection))
        .map(|plan| {
            (
                plan.site.clone(),
                plan.has_substitutes().then(|| Box::new(plan)),
            )
        })
        .ok_or_else(|| invalid("the path is ambiguous under the site's rules"))?;
    let object = SiteObject {
        site: &*of_path,
        key,
        host,
    };
    let reverse = |mut response: Response<OriginBody>| {
        site.reverse_locations(url, selection, response.headers_mut());
        response
    };
    if let Some(plan) = substitutes {
        let fetching = fetch_with_substitutes(origins, object, *plan, request, slot, reverse);
        return Box::pin(fetching).await;
    }
    origins
        .fetch(object.site, key, host, request, slot)
        .await
        .map(reverse)
}

/// Requests the targets of `plan` in turn, with copies of `request`. `reverse` gets the response to the first.
async fn fetch_with_substitutes(
    origins: &Origins,
    object: SiteObject<'_, SiteOrigins>,
    mut plan: OriginPlan,
    request: Request<Body>,
    slot: OriginSlot,
    reverse: impl Fn(Response<OriginBody>) -> Response<OriginBody>,
) -> Result<Response<OriginBody>, OriginError> {
    let (parts, body) = request.into_parts();
    let hop = LastHop {
        origins,
        object,
        parts: &parts,
    };
    let is_repeatable = matches!(parts.method, Method::GET | Method::HEAD)
        && http_body::Body::is_end_stream(&body)
        && !parts.headers.contains_key(header::UPGRADE);
    let request = Request::from_parts(parts.clone(), body);
    let tries_own_index = plan.tries_own_index && plan.index_directory.is_some();
    let directory =
        (plan.index_directory.take()).or_else(|| hop.directory_of(plan.target.as_ref()?));
    let mut response = hop.send(request, plan.target.take(), slot).await?;
    if let Some(directory) = directory.filter(|_| is_repeatable) {
        response = Box::pin(hop.replace_index(directory, tries_own_index, response)).await?;
    }
    if response.status() == StatusCode::NOT_FOUND {
        if !is_repeatable {
            plan.page = None;
            plan.directory = None;
            plan.fallback = None;
        }
        return Box::pin(hop.replace_not_found(plan, response)).await;
    }
    Ok(reverse(response))
}

/// A visitor's request, and the origins of its path.
struct LastHop<'a> {
    origins: &'a Origins,
    object: SiteObject<'a, SiteOrigins>,
    parts: &'a Parts,
}

impl LastHop<'_> {
    /// Returns the response for `directory` itself if that for its `index` file is a redirect, which usually leads back to
    /// the directory. With `tries_own_index`, the server's own index page also replaces a missing file.
    async fn replace_index(
        &self,
        directory: OriginTarget,
        tries_own_index: bool,
        index: Response<OriginBody>,
    ) -> Result<Response<OriginBody>, OriginError> {
        let is_redirect =
            index.status().is_redirection() && index.headers().contains_key(header::LOCATION);
        let is_missing = tries_own_index
            && matches!(
                index.status(),
                StatusCode::NOT_FOUND | StatusCode::FORBIDDEN
            );
        if !is_redirect && !is_missing {
            return Ok(index);
        }
        let response = self.repeat(&self.parts.method, directory).await?;
        Ok(if is_missing && response.status().is_client_error() {
            index
        } else {
            response
        })
    }

    /// Returns the directory of `target`, if that is an index file at a web server.
    fn directory_of(&self, target: &OriginTarget) -> Option<OriginTarget> {
        target
            .directory()
            .filter(|_| self.object.site.serves_directories())
    }

    /// Returns the first substitute that `plan` has for the response `not_found`, or else that response. It holds the
    /// request's slot meanwhile.
    async fn replace_not_found(
        &self,
        mut plan: OriginPlan,
        not_found: Response<OriginBody>,
    ) -> Result<Response<OriginBody>, OriginError> {
        let mut substitute = self.page_or_redirect(&mut plan).await?;
        let fallback = plan.fallback.filter(|_| substitute.is_none());
        let is_for_navigations = fallback
            .as_ref()
            .is_some_and(OriginTarget::is_for_navigations);
        if let Some(fallback) = fallback
            && (!is_for_navigations || is_navigation(self.parts.uri.path(), &self.parts.headers))
        {
            substitute = Some(self.fallback(fallback).await?);
        }
        if let Some(substitute) = &mut substitute
            && self.object.site.can_tell_visitors_apart()
        {
            policy::limit_to_not_found(substitute.headers_mut(), not_found.headers(), &plan.rules);
        }
        let mut response = substitute.unwrap_or(not_found);
        if is_for_navigations {
            (response.headers_mut()).append(header::VARY, navigation::VARY);
        }
        Ok(response)
    }

    /// Returns the page that `plan` finds under another name, or its redirect.
    async fn page_or_redirect(
        &self,
        plan: &mut OriginPlan,
    ) -> Result<Option<Response<OriginBody>>, OriginError> {
        let uri = &self.parts.uri;
        let moved = |ending| {
            // Two slashes at the start would name a host.
            let path = uri.path().trim_start_matches(['/', '\\']);
            let query = uri.query().map(|query| format!("?{query}"));
            redirect(301, format!("/{path}{ending}{}", query.unwrap_or_default())).map(Some)
        };
        if let Some(page) = plan.page.take() {
            let response = self.repeat(&self.parts.method, page).await?;
            match response.status() {
                StatusCode::NOT_FOUND => {}
                _ if plan.is_page_restricted => return moved(".html"),
                _ => return Ok(Some(response)),
            }
        }
        if let Some(index) = plan.directory.take() {
            let status = self.repeat(&Method::HEAD, index).await?.status();
            if status.is_success() || status == StatusCode::NOT_MODIFIED {
                // Relative links in the page need the slash.
                return moved("/");
            }
        }
        let line = plan.redirect.take();
        line.map(|line| redirect(line.status, line.target(uri.query())))
            .transpose()
    }

    /// Requests the fallback `target`, and marks the response as a fallback.
    async fn fallback(&self, target: OriginTarget) -> Result<Response<OriginBody>, OriginError> {
        let directory = self.directory_of(&target);
        let mut page = self.repeat(&self.parts.method, target).await?;
        if let Some(directory) = directory {
            page = self.replace_index(directory, false, page).await?;
        }
        page.headers_mut().insert(FALLBACK, 1.into());
        Ok(page)
    }

    /// Sends the request again, without a body.
    async fn repeat(
        &self,
        method: &Method,
        target: OriginTarget,
    ) -> Result<Response<OriginBody>, OriginError> {
        let slot = OriginSlot::held_elsewhere(self.object.site);
        let slot = slot.ok_or_else(|| invalid("origin_concurrency is 0"))?;
        let mut request = Request::from_parts(self.parts.clone(), http_client::empty());
        *request.method_mut() = method.clone();
        self.send(request, Some(target), slot).await
    }

    async fn send(
        &self,
        mut request: Request<Body>,
        target: Option<OriginTarget>,
        slot: OriginSlot,
    ) -> Result<Response<OriginBody>, OriginError> {
        let status = target.as_ref().and_then(|target| target.status);
        if status.is_some() {
            forward::make_whole(request.headers_mut());
        }
        if let Some(target) = target {
            *request.uri_mut() = target.uri;
        }
        let SiteObject { site, key, host } = self.object;
        let mut response = self.origins.fetch(site, key, host, request, slot).await?;
        if let (Some(status), 200 | 404) = (status, response.status().as_u16()) {
            set_status(&mut response, status);
        }
        Ok(response)
    }
}

fn set_status(response: &mut Response<OriginBody>, status: StatusCode) {
    *response.status_mut() = status;
    response.extensions_mut().remove::<ReasonPhrase>();
}

fn redirect(status: u16, location: String) -> Result<Response<OriginBody>, OriginError> {
    let mut response = Response::new(OriginBody::from_node(Bytes::new()));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::FOUND);
    let headers = redirect_headers(response.status(), location);
    *response.headers_mut() =
        headers.ok_or_else(|| invalid("the redirect's target is not a URL"))?;
    Ok(response)
}

fn invalid(detail: &str) -> OriginError {
    OriginError {
        kind: http_client::Fault::InvalidHttp,
        origin: String::new(),
        detail: detail.to_owned(),
    }
}
