//! The header changes and the CORS settings for a path. No I/O.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use serve::visitor::{Scheme, Visitor};
use site::{
    Site,
    access::UNKNOWN_COUNTRY,
    headers::{HeaderSettings, VARIABLES, cors_allows},
    rules::PathRule,
};

use crate::forward::is_same_name;

/// How long browsers may remember a preflight, in seconds: the most that Chromium accepts.
const PREFLIGHT_MAX_AGE: HeaderValue = HeaderValue::from_static("7200");

/// The merged header settings of the rules that match a path.
#[derive(Debug)]
pub struct HeaderRules {
    request: Vec<(HeaderName, Edit)>,
    response: Vec<(HeaderName, Edit)>,
    cors: Vec<String>,
    /// The request headers by which conditions choose the origin or the fixed response of a GET.
    pub selecting: Vec<HeaderName>,
    /// Whether the response headers differ between requests.
    pub varies: bool,
    /// Whether a response header has the request's ID.
    pub shows_request_id: bool,
}

#[derive(Debug)]
enum Edit {
    Remove,
    Set(HeaderValue),
    /// A value with variables.
    Fill(String),
}

/// The values of the variables in header settings.
#[derive(Clone, Copy, Debug)]
pub struct Variables<'a> {
    country: Option<&'a str>,
    /// The visitor's address, as far as the site's privacy settings allow.
    address: Option<IpAddr>,
    scheme: Scheme,
    request_id: &'a str,
}

impl HeaderRules {
    /// Merges `rules`: for each header, the first rule that names it decides.
    pub(super) fn new<'a>(rules: impl Iterator<Item = &'a PathRule> + Clone) -> Self {
        let mut response = merge(rules.clone().map(|rule| &rule.headers));
        // Caches downstream must tell apart the requests that a condition does.
        let conditions =
            (rules.clone().filter(|rule| rule.has_handler())).flat_map(|rule| &rule.when);
        let names =
            (conditions.filter(|when| when.splits_cache())).flat_map(|when| when.headers.keys());
        let selecting = names.clone().filter_map(|name| name.parse().ok()).collect();
        let names = names.filter_map(|name| HeaderValue::try_from(name).ok());
        response.extend(names.map(|name| (header::VARY, Edit::Set(name))));
        let cors = rules
            .clone()
            .find_map(|rule| rule.cors.clone())
            .unwrap_or_default();
        let has_variables = response
            .iter()
            .any(|(_, edit)| matches!(edit, Edit::Fill(_)));
        Self {
            request: merge(rules.map(|rule| &rule.request_headers)),
            varies: has_variables || cors.iter().any(|origin| origin != "*"),
            shows_request_id: (response.iter())
                .any(|(_, edit)| matches!(edit, Edit::Fill(text) if text.contains("{request_id}"))),
            response,
            cors,
            selecting,
        }
    }

    /// Checks whether any request header is changed.
    pub fn edits_requests(&self) -> bool {
        !self.request.is_empty()
    }

    /// Returns the request headers that have the site's value, not the visitor's.
    pub(super) fn request_names(&self) -> impl Iterator<Item = &HeaderName> {
        self.request.iter().map(|(name, _)| name)
    }

    /// Edits the headers of a request. One `from_node` keeps the values that the visitor's edge has filled in.
    pub fn edit_request(
        &self,
        headers: &mut HeaderMap,
        variables: &Variables<'_>,
        from_node: bool,
    ) {
        for (name, edit) in &self.request {
            let value = match edit {
                Edit::Remove => None,
                Edit::Set(value) => Some(value.clone()),
                Edit::Fill(_) if from_node && headers.contains_key(name) => continue,
                Edit::Fill(template) => variables.fill(template),
            };
            cache::policy::headers::remove(headers, |other| {
                is_same_name(name.as_str(), other.as_str()) && (other != name || value.is_none())
            });
            if let Some(value) = value {
                headers.insert(name, value);
            }
        }
    }

    /// Makes the changes to a response that are the same for all requests. Doing so twice changes nothing more.
    pub fn edit_response(&self, status: StatusCode, is_fallback: bool, headers: &mut HeaderMap) {
        if !self.cors.is_empty() {
            headers.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            if self.cors == ["*"] {
                set(
                    headers,
                    &header::ACCESS_CONTROL_ALLOW_ORIGIN,
                    HeaderValue::from_static("*"),
                )
            } else {
                set(headers, &header::VARY, HeaderValue::from_static("Origin"))
            }
        }
        for (name, edit) in &self.response {
            match edit {
                // Browsers must not keep an error or a fallback as long as the file that it replaces.
                _ if name == header::CACHE_CONTROL && status.as_u16() >= 400 => {}
                Edit::Set(_) if name == header::CACHE_CONTROL && is_fallback => {
                    set(headers, name, HeaderValue::from_static("no-cache"));
                }
                Edit::Set(value) => set(headers, name, value.clone()),
                Edit::Fill(_) if is_additive(name) => {}
                Edit::Remove | Edit::Fill(_) => drop(headers.remove(name)),
            }
        }
    }

    /// Returns the response headers that depend on the request, to append after [`Self::edit_response`].
    pub fn for_request<'a>(
        &'a self,
        request: &HeaderMap,
        variables: &'a Variables<'a>,
    ) -> impl Iterator<Item = (HeaderName, HeaderValue)> + use<'a> {
        let origin = request.get(header::ORIGIN).filter(|origin| {
            let allows = |entry: &String| {
                origin
                    .to_str()
                    .is_ok_and(|origin| cors_allows(entry, origin))
            };
            self.cors != ["*"] && self.cors.iter().any(allows)
        });
        let filled = self.response.iter().filter_map(|(name, edit)| match edit {
            Edit::Fill(template) => Some((name.clone(), variables.fill(template)?)),
            Edit::Remove | Edit::Set(_) => None,
        });
        filled.chain(origin.map(|origin| (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone())))
    }

    /// Returns the headers of the response to a CORS preflight, or `None` if the edge does not respond itself.
    pub fn preflight(&self, method: &Method, request: &HeaderMap) -> Option<HeaderMap> {
        if self.cors.is_empty()
            || method != Method::OPTIONS
            || !request.contains_key(header::ORIGIN)
        {
            return None;
        }
        let wanted = request.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, wanted.clone());
        for names in request.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE);
        Some(headers)
    }
}

impl<'a> Variables<'a> {
    /// Collects the values for one request.
    pub fn new(
        site: &Site,
        visitor: &Visitor<'_>,
        country: Option<&'a str>,
        request_id: &'a str,
    ) -> Self {
        let disclosed = |address| site.privacy.client_address.disclosed(address);
        Self {
            country,
            address: visitor.known_address().and_then(disclosed),
            scheme: visitor.scheme,
            request_id,
        }
    }

    /// Returns `template` with its variables replaced, or `None` if that is not a header value.
    fn fill(&self, template: &str) -> Option<HeaderValue> {
        let address = self
            .address
            .map(|address| address.to_string())
            .unwrap_or_default();
        let country = self.country.unwrap_or(UNKNOWN_COUNTRY);
        // The request ID comes last, because it may be a proxy's text.
        let values = [country, &address, self.scheme.label(), self.request_id];
        let replace = |text: String, (name, value): (&&str, &str)| text.replace(name, value);
        let filled = VARIABLES
            .iter()
            .zip(values)
            .fold(template.to_owned(), replace);
        HeaderValue::try_from(filled).ok()
    }
}

fn merge<'a>(tables: impl Iterator<Item = &'a HeaderSettings>) -> Vec<(HeaderName, Edit)> {
    let mut merged: Vec<(HeaderName, Edit)> = Vec::new();
    for (name, setting) in tables.flatten() {
        let name = HeaderName::try_from(name).ok();
        let Some(name) = name.filter(|name| merged.iter().all(|(known, _)| known != name)) else {
            continue;
        };
        let edit = match setting.value() {
            Some(text) if VARIABLES.iter().any(|name| text.contains(name)) => Edit::Fill(text),
            Some(text) => HeaderValue::try_from(text).map_or(Edit::Remove, Edit::Set),
            None => Edit::Remove,
        };
        merged.push((name, edit));
    }
    merged
}

/// Checks whether a setting adds to the origin's values. Replacing them would break logins or downstream caches.
fn is_additive(name: &HeaderName) -> bool {
    name == header::VARY || name == header::SET_COOKIE
}

/// Sets a response header.
pub fn set(headers: &mut HeaderMap, name: &HeaderName, value: HeaderValue) {
    if !is_additive(name) {
        headers.insert(name, value);
    } else if headers.get_all(name).iter().all(|known| *known != value) {
        headers.append(name, value);
    }
}
