//! Translates purge requests of Fastly's API. No I/O.

use http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use settings::path::decoded;

use super::{Dialect, SiteSelector, TranslateError, TranslatedPurge, headers::as_text};
use crate::PurgeRequest;

/// Minimum length of a Fastly service ID.
const SERVICE_BYTES_MIN: usize = 16;

/// The body of bulk purges.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    surrogate_keys: Vec<String>,
}

pub(super) fn translate(
    target: &Uri,
    headers: &HeaderMap,
    body: &[u8],
    soft: bool,
) -> Result<TranslatedPurge, TranslateError> {
    let mut request = PurgeRequest {
        soft,
        ..PurgeRequest::default()
    };
    if let Some(url) = target.path().strip_prefix("/purge/") {
        let (host, url) = host_and_url(url, target.query())?;
        request.urls.push(url);
        return Ok(TranslatedPurge {
            request,
            selector: SiteSelector::Hosts(vec![host]),
            is_by_tag: false,
            dialect: Dialect::Fastly,
        });
    }
    let rest = target.path().strip_prefix("/service/").unwrap_or_default();
    let (site, what) = rest.split_once('/').unwrap_or((rest, ""));
    let site = decoded(site)
        .ok_or_else(|| TranslateError::malformed("site", "not valid percent-encoded UTF-8"))?;
    let mut dialect = Dialect::Fastly;
    match what {
        "purge_all" => request.all = true,
        "purge" => {
            dialect = Dialect::FastlyKeys;
            request.tags = keys(headers, body)?;
        }
        _ => match what.strip_prefix("purge/").filter(|key| !key.is_empty()) {
            Some(key) => {
                let key = decoded(key).ok_or_else(|| {
                    TranslateError::malformed("key", "not valid percent-encoded UTF-8")
                })?;
                request.tags.push(key);
            }
            None => {
                let reason = "expected purge, purge/{key} or purge_all";
                return Err(TranslateError::new(StatusCode::NOT_FOUND, "path", reason));
            }
        },
    }
    Ok(TranslatedPurge {
        is_by_tag: !request.all,
        request,
        selector: if is_service(&site) {
            SiteSelector::Service(site)
        } else {
            SiteSelector::Site(site)
        },
        dialect,
    })
}

/// Checks whether `id` looks like a Fastly service ID. It cannot be a site name, because it has upper-case letters.
fn is_service(id: &str) -> bool {
    id.len() >= SERVICE_BYTES_MIN
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && id.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Returns the host and the scope of `/purge/{host}/{path}`.
fn host_and_url(url: &str, query: Option<&str>) -> Result<(String, String), TranslateError> {
    let url = url
        .trim_start_matches("http://")
        .trim_start_matches("https://");
    let host = url.split('/').next().unwrap_or_default();
    if host.is_empty() {
        return Err(TranslateError::malformed(
            "path",
            "expected /purge/{host}/{path}",
        ));
    }
    let query = query.map_or_else(String::new, |query| format!("?{query}"));
    Ok((host.to_owned(), format!("//{url}{query}")))
}

/// Returns the keys of a bulk purge, from the `Surrogate-Key` header or from the body.
fn keys(headers: &HeaderMap, body: &[u8]) -> Result<Vec<String>, TranslateError> {
    let field = "surrogate-key";
    let mut keys = Vec::new();
    if headers.contains_key(field) {
        for value in headers.get_all(field) {
            let names = as_text(field, value)?.split_whitespace();
            keys.extend(names.map(str::to_owned));
        }
    } else {
        let body: Keys = serde_json::from_slice(body)
            .map_err(|error| TranslateError::malformed("surrogate_keys", error))?;
        keys = body.surrogate_keys;
    }
    if keys.is_empty() {
        Err(TranslateError::malformed(field, "contains no key"))
    } else {
        Ok(keys)
    }
}
