//! The last hop of a request: from this node to the origins of its path, with rewrites, index files and fallbacks.

use cache::policy::{self, credentials::has_file_type};
use cluster::site::{normal_host, redirects::RequestUrl};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use state::sites::{
    forward,
    rules::{
        CompiledSite, PAGE_TAG,
        origin_plan::{FALLBACK, OriginTarget},
    },
};
use upstream::{
    http_client::{self, Body},
    origin::{Followed, OriginBody, OriginError, Origins, queue::OriginSlot},
    shield::pass::SiteObject,
};

/// Sends a request with the visitor's URL to the origin; see [`Origins::fetch`].
pub(crate) async fn fetch(
    origins: &Origins,
    object: SiteObject<'_, CompiledSite>,
    request: Request<Body>,
    slot: OriginSlot,
) -> Result<Response<OriginBody>, OriginError> {
    let SiteObject { site, key, host } = object;
    let mut response = match site.is_plain() {
        true => {
            origins
                .fetch(&site.config, key, host, request, slot)
                .await?
        }
        false => Box::pin(fetch_by_rules(origins, object, request, slot)).await?,
    };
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
    request: Request<Body>,
    slot: OriginSlot,
) -> Result<Response<OriginBody>, OriginError> {
    let url = RequestUrl {
        is_https: (request.headers().get(forward::X_FORWARDED_PROTO))
            .is_some_and(|scheme| scheme == "https"),
        host: &normal_host(host),
        path: request.uri().path(),
    };
    let plan = site
        .origin_plan(url, request.uri().query())
        .ok_or_else(|| OriginError {
            kind: http_client::Fault::InvalidHttp,
            origin: String::new(),
            detail: "the path is ambiguous under the site's rules".to_owned(),
        })?;
    let send = async |mut request: Request<Body>, target: Option<OriginTarget>, slot| {
        let is_not_found = target.as_ref().is_some_and(|target| target.is_not_found);
        if is_not_found {
            forward::make_whole(request.headers_mut());
        }
        if let Some(target) = target {
            *request.uri_mut() = target.uri;
        }
        let mut response = origins.fetch(&plan.site, key, host, request, slot).await?;
        if is_not_found && response.status() == StatusCode::OK {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        Ok(response)
    };
    let is_repeatable = matches!(*request.method(), Method::GET | Method::HEAD)
        && http_body::Body::is_end_stream(request.body())
        && !request.headers().contains_key(header::UPGRADE);
    let (parts, body) = request.into_parts();
    let second =
        (plan.fallback.filter(|_| is_repeatable)).map(|fallback| (parts.clone(), fallback));
    let response = send(Request::from_parts(parts, body), plan.target, slot).await?;
    match second.filter(|_| response.status() == StatusCode::NOT_FOUND) {
        Some((parts, fallback)) if let Some(slot) = OriginSlot::held_elsewhere(&plan.site) => {
            // The first response holds the request's slot until the second has its headers.
            let request = Request::from_parts(parts, http_client::empty());
            let mut response = send(request, Some(fallback), slot).await?;
            response.headers_mut().insert(FALLBACK, 1.into());
            Ok(response)
        }
        _ => Ok(response),
    }
}
