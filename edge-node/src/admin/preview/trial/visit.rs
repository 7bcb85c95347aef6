//! One trial fetch: requests a URL as a guest would, and follows the sites' own redirects.

use std::sync::Arc;

use fetch::{Fetcher, origin_error};
use http::{Response, Uri, header};
use http_body_util::BodyExt as _;
use rule_engine::{Sites, public_endpoints::PublicEndpoints, rules::own_names::VisitedUrl};
use serve::visitor::Scheme;
use upstream::origin::{OriginBody, Origins};

use crate::{
    admin::{
        preview::{headers::edited, page},
        replay::{Decision, Exchange, Handling, header_text, media_type},
    },
    telemetry::records::recent::Sample,
};

/// Maximum number of requests for one URL, with its redirects.
const HOPS_MAX: usize = 5;
/// Maximum number of bytes that are read of a page.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// A guest who visits one version of the sites.
pub(super) struct Visitor<'a> {
    pub fetcher: &'a Fetcher,
    pub origins: &'a Origins,
    pub sites: &'a Sites,
    pub endpoints: &'a PublicEndpoints,
}

/// The result of a trial fetch.
pub(super) enum Visit {
    Page(Page),
    /// The guest gets an error; with a phrase to follow "would".
    Failed(String),
    /// The result cannot be told, for this reason.
    Unknown(String),
}

/// A successful response.
pub(super) struct Page {
    pub media_type: String,
    pub title: Option<String>,
    /// The kinds of parts that the page's `Content-Security-Policy` blocks.
    pub blocked: Vec<&'static str>,
    /// Whether a redirect of the site has led here.
    pub is_moved: bool,
}

impl Visitor<'_> {
    /// Requests the URL of `sample`, with only its `User-Agent` and `Accept`.
    pub(super) async fn visit(&self, sample: &Sample) -> Visit {
        let lines = sample.headers.split_inclusive('\n');
        let kept =
            lines.filter(|line| line.starts_with("user-agent:") || line.starts_with("accept:"));
        let mut request = Sample {
            headers: String::from_iter(kept).into(),
            ..sample.clone()
        };
        let mut is_moved = false;
        for hop in 0..HOPS_MAX {
            let lead = if hop == 0 {
                "get"
            } else {
                "be redirected, and get"
            };
            let exchange = Exchange::of(Arc::new(request.clone()));
            let Some(handling) = Handling::of(&exchange, self.sites, self.endpoints) else {
                return Visit::Unknown(format!(
                    "the redirect to {}, which no site has",
                    request.host
                ));
            };
            let location = match &handling.decision {
                Decision::Refuse { status, cause, .. } => {
                    return Visit::Failed(format!("{lead} {status} {cause}"));
                }
                Decision::ToHttps => format!("https://{}{}", handling.host, request.target),
                Decision::Redirect { location, .. } => {
                    is_moved = true;
                    location.clone()
                }
                Decision::Respond(_) => return Visit::Unknown("a fixed response".to_owned()),
                // The origin may rely on the edge to keep guests out.
                Decision::Serve(_) if !handling.site.config.prefetches() => {
                    return Visit::Unknown("the origin's responses: `prefetch = false`".to_owned());
                }
                Decision::Serve(_) if handling.needs_login() => {
                    return Visit::Unknown("the origin's responses behind a login".to_owned());
                }
                Decision::Serve(_) => {
                    let response = match self.fetch(&exchange, &handling).await {
                        Ok(response) => response,
                        Err(visit) => return visit,
                    };
                    let status = response.status();
                    if status.is_success() {
                        return Visit::Page(read(response, &request, is_moved).await);
                    }
                    let location = header_text(response.headers(), header::LOCATION.as_str());
                    if !status.is_redirection() {
                        return Visit::Failed(format!(
                            "{lead} {} from the origin",
                            status.as_u16()
                        ));
                    }
                    if let Some(other) = self.foreign_base(&request, location) {
                        return Visit::Failed(format!("be redirected by the origin to {other}"));
                    }
                    // The target of such a redirect may be an action, or a link that works only once.
                    if !keeps_path(&request, location) {
                        return if is_moved {
                            Visit::Unknown("a redirect of the origin to another path".to_owned())
                        } else {
                            Visit::Failed("be redirected by the origin to another path".to_owned())
                        };
                    }
                    location.to_owned()
                }
            };
            if follow(&mut request, &location).is_none() {
                return Visit::Unknown("a redirect with a relative path".to_owned());
            }
        }
        Visit::Failed("be redirected in a loop".to_owned())
    }

    /// Returns the origin's response, with the headers that the visitor would get.
    async fn fetch(
        &self,
        exchange: &Exchange,
        handling: &Handling,
    ) -> Result<Response<OriginBody>, Visit> {
        let visitor = exchange.visitor();
        let target = &*exchange.sample.target;
        let headers = exchange.headers.clone();
        let fetching =
            (self.fetcher).try_origin(self.origins, self.sites, &visitor, target, headers);
        let mut response = match fetching.await {
            Some(Ok(response)) => response,
            Some(Err(error)) => {
                let result = format!("because the origin {} {}", error.origin, error.kind);
                let status = origin_error(error).status().as_u16();
                return Err(Visit::Failed(format!("get {status}, {result}")));
            }
            None => return Err(Visit::Unknown("an invalid URL".to_owned())),
        };
        let mut headers = std::mem::take(response.headers_mut());
        let visited = VisitedUrl {
            visitor: &visitor,
            target,
            https_port: self.endpoints.https_port(),
        };
        handling.site.edits.apply_to_interim(&mut headers, visited);
        *response.headers_mut() = edited(handling, exchange, headers);
        Ok(response)
    }

    /// Returns the scheme and host of an origin's redirect, if this edge does not serve them.
    fn foreign_base(&self, from: &Sample, location: &str) -> Option<String> {
        let mut to = from.clone();
        follow(&mut to, location)?;
        let visitor = serve::visitor::Visitor::new([0; 4].into(), to.scheme, &*to.host);
        let is_served = self.sites.select(&to.host).is_some()
            && (to.host == from.host || self.endpoints.foreign_port(&visitor).is_none())
            && (to.scheme == Scheme::Http || self.endpoints.sees_https());
        (!is_served).then(|| format!("{}://{}", to.scheme, to.host))
    }
}

/// Checks whether `location` has the path and query of `request`, apart from a final slash.
fn keeps_path(request: &Sample, location: &str) -> bool {
    let mut next = request.clone();
    follow(&mut next, location).is_some()
        && next.target.trim_end_matches('/') == request.target.trim_end_matches('/')
}

/// Points a request at `location`. Returns `None` if that is neither a URL nor an absolute path.
fn follow(request: &mut Sample, location: &str) -> Option<()> {
    let url: Uri = location.parse().ok()?;
    if let Some(authority) = url.authority() {
        request.scheme = match url.scheme_str()? {
            "https" => Scheme::Https,
            _ => Scheme::Http,
        };
        request.host = authority.as_str().into();
    }
    request.target = url.path_and_query()?.as_str().into();
    Some(())
}

async fn read(response: Response<OriginBody>, request: &Sample, is_moved: bool) -> Page {
    let (head, mut body) = response.into_parts();
    let media_type = media_type(&head.headers);
    let mut html = Vec::new();
    while media_type == "text/html"
        && html.len() < PAGE_BYTES_MAX
        && let Some(Ok(frame)) = body.frame().await
    {
        html.extend(frame.into_data().unwrap_or_default());
    }
    let html = String::from_utf8_lossy(&html);
    let policy = header_text(&head.headers, header::CONTENT_SECURITY_POLICY.as_str());
    Page {
        media_type,
        title: page::title(&html),
        blocked: page::blocked_parts(&html, policy, &request.host),
        is_moved,
    }
}
