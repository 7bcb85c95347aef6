//! The protocols of access services: the request for a check, and the meaning of the response. No I/O.

use bytes::Bytes;
use cache::policy;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
};
use rule_engine::{forward, rules::navigation::accepts_html};
use serve::visitor::Visitor;
use settings::path::escape_stray_percents;
use site::access::Access;
use upstream::http_client::Fault;

/// Minimum size of an HTML response that is taken for a page, and not for a status message.
const PAGE_BYTES_MIN: usize = 256;

/// The visitor's request, as an access service learns it.
#[derive(Clone, Copy)]
pub(in crate::proxy) struct Subject<'a> {
    pub visitor: &'a Visitor<'a>,
    /// The host as the origin gets it.
    pub host: &'a str,
    pub method: &'a Method,
    pub target: &'a str,
    pub version: Version,
    /// The headers before the site's rules changed them.
    pub headers: &'a HeaderMap,
}

/// The decision of an access service.
#[derive(Debug)]
pub(in crate::proxy) enum Decision {
    /// The request passes, and the origin gets these headers.
    Allow(HeaderMap),
    /// The request is denied with the site's own response.
    Ban,
    /// The request passes if the browser has solved the challenge.
    Challenge,
    /// The visitor gets this response.
    Respond(Box<Response<Bytes>>),
}

impl Subject<'_> {
    /// Returns the request of the forward authentication protocol.
    pub(in crate::proxy) fn forward_request(&self) -> Result<Request<Bytes>, http::Error> {
        let address = self.visitor.address.to_canonical().to_string();
        let mut request = Request::builder()
            .header("x-forwarded-method", self.method.as_str())
            .header("x-forwarded-proto", self.visitor.scheme.label())
            .header("x-forwarded-host", self.host)
            .header("x-forwarded-uri", self.target)
            .header("x-forwarded-for", &address)
            .header("x-real-ip", address);
        // The service acts for the edge, so it gets the credentials for this hop too.
        for credentials in self.headers.get_all(header::PROXY_AUTHORIZATION) {
            request = request.header(header::PROXY_AUTHORIZATION, credentials);
        }
        let is_withheld =
            |name: &str| forward::is_from_proxy(name) || forward::is_method_override(name);
        let mut request = self.with_headers(request.body(Bytes::new())?, is_withheld);
        // A range or a condition is about the visitor's URL, and would change the service's status.
        forward::make_whole(request.headers_mut());
        Ok(request)
    }

    /// Returns the request to CrowdSec's firewall. `body` is the start of the visitor's.
    pub(in crate::proxy) fn crowdsec_request(
        &self,
        key: &str,
        body: Bytes,
    ) -> Result<Request<Bytes>, http::Error> {
        let version = match self.version {
            Version::HTTP_3 => "30",
            Version::HTTP_2 => "20",
            Version::HTTP_10 => "10",
            _ => "11",
        };
        let mut request = Request::builder()
            .header(
                "x-crowdsec-appsec-ip",
                self.visitor.address.to_canonical().to_string(),
            )
            .header("x-crowdsec-appsec-uri", parsable(self.target))
            .header("x-crowdsec-appsec-host", self.host)
            .header("x-crowdsec-appsec-verb", self.method.as_str())
            .header("x-crowdsec-appsec-api-key", key)
            .header("x-crowdsec-appsec-http-version", version);
        for agent in self.headers.get_all(header::USER_AGENT) {
            request = request.header("x-crowdsec-appsec-user-agent", agent);
        }
        if !body.is_empty() {
            request = request
                .method(Method::POST)
                .header(header::CONTENT_LENGTH, body.len());
        }
        // The firewall must see the other headers that reach the origin, because an attack may be in any of them.
        Ok(self.with_headers(request.body(body)?, |_| false))
    }

    /// Adds the visitor's headers, except those of the two protocols and those that `is_withheld` names.
    fn with_headers(
        &self,
        mut request: Request<Bytes>,
        is_withheld: fn(&str) -> bool,
    ) -> Request<Bytes> {
        let mut headers = self.headers.clone();
        policy::strip_hop_by_hop(&mut headers);
        policy::headers::remove(&mut headers, |name| {
            name == header::CONTENT_LENGTH
                || name == header::EXPECT
                || forward::is_for_service(name.as_str())
                || is_withheld(name.as_str())
        });
        request.headers_mut().extend(headers);
        request
    }

    /// Returns the decision in the response of the service of `rule`. A body that could not be read is `None`.
    ///
    /// # Errors
    ///
    /// The response is no decision; returns the fault and its details.
    pub(in crate::proxy) fn decision(
        &self,
        rule: &Access,
        response: Response<Option<Bytes>>,
    ) -> Result<Decision, (Fault, String)> {
        let fault = match (rule.is_crowdsec(), response.status().as_u16()) {
            (true, 200) if is_page(&response) => Fault::NoDecision,
            (true, 200) => return Ok(Decision::Allow(HeaderMap::new())),
            (true, 403) if asks_for_challenge(&response) => return Ok(Decision::Challenge),
            // A request that the firewall cannot read must not count as a failure, which may let it pass.
            (true, 403 | 400 | 413 | 414 | 431) => return Ok(Decision::Ban),
            (true, 401) => Fault::WrongKey,
            (false, 200..300) => match identity(rule, response.headers()) {
                none if none.is_empty() && is_page(&response) && !may_allow_with_page(rule) => {
                    Fault::NoDecision
                }
                none if none.is_empty() && is_page(&response) && deletes_cookie(&response) => {
                    let mut refusal = self.refusal(rule, response);
                    *refusal.status_mut() = StatusCode::FORBIDDEN;
                    return Ok(Decision::Respond(Box::new(refusal)));
                }
                identity => return Ok(Decision::Allow(identity)),
            },
            (false, 300..500) => {
                return Ok(Decision::Respond(Box::new(self.refusal(rule, response))));
            }
            (_, 500..) => Fault::ServerError,
            _ => Fault::NoDecision,
        };
        Err((fault, format!("status {}", response.status())))
    }

    /// Returns the visitor's response for a refusal: the service's own, or a redirect to the sign-in page.
    fn refusal(&self, rule: &Access, response: Response<Option<Bytes>>) -> Response<Bytes> {
        let (mut parts, mut body) = response.into_parts();
        let challenges = Vec::from_iter(
            parts
                .headers
                .get_all(header::PROXY_AUTHENTICATE)
                .iter()
                .cloned(),
        );
        policy::strip_hop_by_hop(&mut parts.headers);
        for challenge in challenges {
            parts.headers.append(header::PROXY_AUTHENTICATE, challenge);
        }
        let site = format!("{}://{}", self.visitor.scheme, self.host);
        if parts.status == StatusCode::UNAUTHORIZED
            && accepts_html(self.headers)
            && let Some(Ok(page)) = rule
                .sign_in_url(&site, self.target)
                .map(HeaderValue::try_from)
        {
            parts.status = StatusCode::FOUND;
            body = None;
            parts.headers.insert(header::LOCATION, page);
        }
        let has_body = body.is_some();
        policy::headers::remove(&mut parts.headers, |name| {
            // These are passed on for every status.
            name == header::SET_COOKIE || !has_body && name.as_str().starts_with("content-")
        });
        let body = body.unwrap_or_default();
        parts
            .headers
            .insert(header::CONTENT_LENGTH, body.len().into());
        Response::from_parts(parts, body)
    }
}

/// Checks whether a status usually comes from a wrong URL in `service`, although it can be a refusal too.
pub(in crate::proxy) fn suggests_wrong_url(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 308 | 400 | 404 | 405 | 421)
}

/// Returns the headers of a response that the rule copies to the origin.
fn identity(rule: &Access, response: &HeaderMap) -> HeaderMap {
    let is_copied = |name: &HeaderName| rule.copy.iter().any(|own| name == own.as_str());
    let copied = response.iter().filter(|(name, _)| is_copied(name));
    let copies = copied.filter_map(|(name, value)| {
        // A clone would keep the connection's whole buffer for as long as the permission is remembered.
        let mut value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        // Peers get no sensitive headers.
        value.set_sensitive(true);
        Some((name.clone(), value))
    });
    copies.collect()
}

/// Checks whether a page without a copied header is a permission, as from Anubis. Otherwise it is a sign-in portal,
/// which responds with 200 to everybody.
fn may_allow_with_page(rule: &Access) -> bool {
    let has_path = |url: &str| url.trim_end_matches('/').matches('/').count() > 2;
    rule.copy.is_empty() && rule.service.iter().all(|service| has_path(service.name()))
}

/// Checks whether a response deletes a cookie. That is all that tells the page with which Anubis denies a crawler from
/// the one with which it admits a visitor: by default both have status 200.
fn deletes_cookie(response: &Response<Option<Bytes>>) -> bool {
    let cookies = response.headers().get_all(header::SET_COOKIE).iter();
    let mut attributes =
        cookies.flat_map(|cookie| cookie.as_bytes().split(|byte| *byte == b';').skip(1));
    attributes.any(|attribute| attribute.trim_ascii().eq_ignore_ascii_case(b"max-age=0"))
}

/// Returns a target in a form that CrowdSec can parse. It takes two slashes at the start for a host, and refuses a path
/// in which `%` starts no escape.
fn parsable(target: &str) -> String {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let slashes = path.len() - path.trim_start_matches('/').len();
    escape_stray_percents(&path[slashes.saturating_sub(1)..]) + query
}

fn asks_for_challenge(response: &Response<Option<Bytes>>) -> bool {
    let body = response.body().as_deref().unwrap_or_default();
    serde_json::from_slice(body).is_ok_and(|body: serde_json::Value| {
        matches!(body["action"].as_str(), Some("captcha" | "challenge"))
    })
}

fn is_page(response: &Response<Option<Bytes>>) -> bool {
    let media_type = response.headers().get(header::CONTENT_TYPE);
    media_type.is_some_and(|own| own.as_bytes().starts_with(b"text/html"))
        && (response.body().as_ref()).is_none_or(|body| body.len() >= PAGE_BYTES_MIN)
}

#[cfg(test)]
mod tests;
