//! The last steps of a site's rules: error pages, then response headers.

use bytes::Bytes;
use cache::policy::headers::FALLBACK;
use fetch::SiteRequest;
use http::{HeaderMap, HeaderValue, Response, header};
use rule_engine::{
    plan::Action,
    rules::{
        access::AccessRefusal, headers::set, navigation::accepts_html, response_edits::make_private,
    },
};
use runtime::{
    headers::HeaderText as _,
    request_error::{Kind, ServeError},
};
use site::signed::SignedLink;

use super::body::Payload;
use crate::proxy::{
    Proxy,
    access::{CheckedRequest, denial::Denial},
};

/// `Retry-After` during maintenance, in seconds.
const MAINTENANCE_RETRY_S: u64 = 300;
/// Allows the challenge page its own script and style, which the site's policy may forbid.
const CHALLENGE_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:",
);

impl Proxy {
    /// Applies the site's settings to a final response. `error` is the reason if this node has made it, and
    /// `cookies` are those of access services.
    pub(in crate::proxy) fn edit_response(
        &self,
        request: &SiteRequest,
        response: &mut Response<Payload>,
        error: Option<&ServeError>,
        cookies: Vec<HeaderValue>,
    ) {
        let denial = error.and_then(ServeError::cause::<Denial>);
        let refusal = denial.map(|denial| denial.refusal);
        match denial.and_then(|denial| denial.response.clone()) {
            Some(of_service) => replace_error(request, response, *of_service),
            None => self.use_error_page(request, response, error, refusal),
        }
        let status = response.status();
        let rules = &request.settings.headers;
        let headers = response.headers_mut();
        let is_fallback = headers.contains_key(FALLBACK);
        let is_private = request.decisions.checks.is_private
            || !cookies.is_empty()
            || request.decisions.fallback.1.is_private && is_fallback;
        if request.rules.strip_cookies {
            // The origin saw no cookies, so it may start a new session, which would replace the visitor's.
            headers.remove(header::SET_COOKIE);
        }
        (request.site.edits).apply(headers, request.visited_url(), &self.state.via);
        rules.edit_response(status, is_fallback, headers);
        if rules.varies {
            for (name, value) in rules.for_request(&request.head.headers, &request.variables()) {
                headers.append(name, value);
            }
        }
        for cookie in cookies {
            headers.append(header::SET_COOKIE, cookie);
        }
        if is_private {
            make_private(headers, &request.rules.targets);
        }
        if error.is_some() {
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        if let Some((link, _)) = &request.credentials.link {
            edit_for_link(request, link, headers);
        }
        let (name, value) = match (refusal, error.map(|error| error.kind)) {
            (Some(AccessRefusal::Limited(wait)), _) => (
                header::RETRY_AFTER,
                (wait.as_millis().div_ceil(1000) as u64).max(1).into(),
            ),
            (
                Some(refusal @ (AccessRefusal::Challenge(_) | AccessRefusal::OverloadChallenge)),
                _,
            ) => {
                if let Some(navigation) = &request.client.navigation {
                    (self.state.access.reloads).expect(navigation, self.services().now());
                    if let Some(cookie) = navigation.challenge_cookie.clone() {
                        headers.append(header::SET_COOKIE, cookie);
                    }
                }
                // The reload is recognised by its `Referer`.
                headers.insert(
                    header::REFERRER_POLICY,
                    HeaderValue::from_static("same-origin"),
                );
                if matches!(refusal, AccessRefusal::OverloadChallenge) {
                    headers.insert(header::REFRESH, refresh(request.sent_target()));
                }
                (header::CONTENT_SECURITY_POLICY, CHALLENGE_POLICY)
            }
            (_, Some(Kind::Maintenance)) => (header::RETRY_AFTER, MAINTENANCE_RETRY_S.into()),
            (_, Some(Kind::Login)) => {
                let basic = format!("Basic realm=\"{}\", charset=\"UTF-8\"", request.site().name);
                let basic = HeaderValue::try_from(basic).expect("a site's name is visible ASCII");
                (header::WWW_AUTHENTICATE, basic)
            }
            _ => return,
        };
        headers.insert(name, value);
    }

    /// Replaces the body of an error by an HTML page if the client accepts one.
    fn use_error_page(
        &self,
        request: &SiteRequest,
        response: &mut Response<Payload>,
        error: Option<&ServeError>,
        refusal: Option<AccessRefusal>,
    ) {
        let has_fixed_body = error.is_none()
            && matches!(&request.action, Action::Respond(fixed) if !fixed.body.is_empty());
        let own = request.settings.error_page(response.status());
        let own = own.filter(|_| !has_fixed_body);
        if own.is_some() {
            set(
                response.headers_mut(),
                &header::VARY,
                HeaderValue::from_static("Accept"),
            );
        }
        if own.is_none() && error.is_none() || !accepts_html(&request.head.headers) {
            return;
        }
        let node = self.services().me.as_str();
        let checked = CheckedRequest::of(request);
        let challenge =
            refusal.and_then(|refusal| self.state.access.challenge_body(checked, refusal));
        let page = match (challenge, own, error) {
            (Some(body), ..) => page("Checking your browser", &body, node),
            (_, Some(own), _) => own.clone(),
            (_, None, Some(error)) => built_in_page(error, node),
            (_, None, None) => return,
        };
        let headers = response.headers_mut();
        cache::policy::headers::remove(headers, |name| {
            let describes_body = [
                "etag",
                "last-modified",
                "accept-ranges",
                "repr-digest",
                "trailer",
            ];
            describes_body.contains(&name.as_str())
                || name.as_str().starts_with("content-") && !name.as_str().contains("policy")
        });
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/html; charset=utf-8"),
        );
        headers.insert(header::CONTENT_LENGTH, page.len().into());
        response.body_mut().replace(page);
        if request.head.method == http::Method::HEAD {
            response.body_mut().discard();
        }
    }
}

/// Returns the `Refresh` that requests `target` again. A pause would delay people, and cost a scraper nothing. Without the
/// URL, a browser would only scroll to its fragment.
fn refresh(target: &str) -> HeaderValue {
    // Two slashes at the start would name a host.
    let prefix = if target.starts_with("//") || target.starts_with("/\\") {
        "/."
    } else {
        ""
    };
    HeaderValue::try_from(format!("0; url={prefix}{target}")).unwrap_or_else(|_| 0.into())
}

/// Replaces this node's error by the response of an access service.
fn replace_error(
    request: &SiteRequest,
    error: &mut Response<Payload>,
    of_service: Response<Bytes>,
) {
    let (mut parts, body) = of_service.into_parts();
    *error.status_mut() = parts.status;
    error.headers_mut().remove(header::CONTENT_TYPE);
    parts.headers.remove("cache-status");
    error.headers_mut().extend(parts.headers);
    error.body_mut().replace(body);
    if request.head.method == http::Method::HEAD {
        error.body_mut().discard();
    }
}

/// Returns the page for one of this node's errors. It contains nothing from the request.
fn built_in_page(error: &ServeError, node: &str) -> Bytes {
    let (title, advice) = match (error.kind, error.status().as_u16()) {
        (Kind::Maintenance, _) => ("Down for maintenance", "Please come back in a few minutes."),
        (_, 500..) => (
            "The site is not available",
            "The problem is not on your side. Please try again in a moment.",
        ),
        (_, 429) => (
            "Too many requests",
            "Please wait a moment, then reload the page.",
        ),
        _ => (error.status().canonical_reason().unwrap_or("Error"), ""),
    };
    let token = error.token().split(';').next().unwrap_or_default();
    let body = format!("<p>{} {advice}</p>", error.sentence());
    page(
        title,
        &body,
        &format!("Error {} · {token} · {node}", error.status().as_u16()),
    )
}

fn page(title: &str, body: &str, footer: &str) -> Bytes {
    let page = include_str!("page.html")
        .replace("@TITLE@", title)
        .replace("@FOOTER@", footer);
    page.replace("@BODY@", body).into()
}

/// Edits the response to a signed link: a redirect within the site keeps the token, and other hosts do not learn it.
fn edit_for_link(request: &SiteRequest, link: &SignedLink, headers: &mut HeaderMap) {
    hide_referrer(headers);
    let location = headers.text(header::LOCATION);
    let visitor = &request.client.visitor;
    let host = &request.object.host;
    let signed = location.and_then(|url| request.site.sign_location(link, visitor, host, url));
    if let Some(Ok(signed)) = signed.map(HeaderValue::try_from) {
        headers.insert(header::LOCATION, signed);
    }
}

/// Keeps browsers from sending the URL of a response, which has a token, to other hosts.
fn hide_referrer(headers: &mut HeaderMap) {
    let last = headers.get_all(header::REFERRER_POLICY).iter().next_back();
    if !last.is_some_and(|policy| policy == "no-referrer" || policy == "same-origin") {
        let policy = HeaderValue::from_static("strict-origin");
        headers.insert(header::REFERRER_POLICY, policy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_stays_on_the_site() {
        for (target, url) in [
            ("/a?b=c", "/a?b=c"),
            ("//other.test/", "/.//other.test/"),
            ("/\\other.test", "/./\\other.test"),
        ] {
            assert_eq!(refresh(target), format!("0; url={url}"));
        }
    }
}
