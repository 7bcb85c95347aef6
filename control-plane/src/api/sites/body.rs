//! Sites in request and response bodies, as JSON or TOML.

use axum::{
    Json,
    http::{
        HeaderMap, StatusCode,
        header::{ACCEPT, CONTENT_TYPE},
    },
    response::{IntoResponse, Response},
};
use serde_json::{Map, Value};
use settings::text;
use site::Site;

use super::author;
use crate::{
    access::rights::Caller,
    api::{
        ApiError,
        complexity::{self, BATCH_VALUES_MAX, VALUES_MAX},
        error::truncated,
        extract::{content_type, essence, from_json, members},
    },
    sites::SiteEdit,
};

pub(super) const JSON: &str = "application/json";
/// The media types of TOML, the registered one first.
const TOML: [&str; 3] = ["application/toml", "text/toml", "text/x-toml"];
/// The number of values that a parsed site and each of its origins count as, however briefly they are written.
const SITE_VALUES: usize = 100;
const ORIGIN_VALUES: usize = 16;

/// Builds the response for a site: JSON, unless the client prefers TOML.
pub(super) fn site_response(site: &Site, headers: &HeaderMap) -> Result<Response, ApiError> {
    if !wants_toml(headers) {
        return Ok(Json(site).into_response());
    }
    let text = settings::to_toml(site);
    let text = text.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    Ok(([(CONTENT_TYPE, TOML[0])], text).into_response())
}

/// Checks whether the `Accept` header lists TOML before JSON.
fn wants_toml(headers: &HeaderMap) -> bool {
    members(headers, ACCEPT)
        .map(essence)
        .find(|kind| kind == JSON || TOML.contains(&&**kind))
        .is_some_and(|kind| kind != JSON)
}

/// Parses a request body into a site edit. The body may omit the site's name.
pub(super) fn parse_edit(
    name: &str,
    caller: &Caller,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<SiteEdit, ApiError> {
    let kind = content_type(headers);
    let parsed = match &*kind {
        JSON => from_json(body)?,
        kind if TOML.contains(&kind) => from_toml(body)?,
        _ => {
            return Err(ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "send the site as `Content-Type: application/json` or `application/toml`",
            ));
        }
    };
    let mut parsed = unwrap_site(parsed);
    parsed.entry("name").or_insert_with(|| name.into());
    let site = parse_site(parsed)?;
    if site.name != name {
        let reason = format!(
            "{:?} in the body, {name:?} in the path",
            truncated(&site.name)
        );
        return Err(ApiError::invalid_field("name", reason));
    }
    Ok(SiteEdit::put(site, author(caller, headers)))
}

/// Parses the list `sites` of a request body.
pub(super) fn parse_sites(sites: Vec<Map<String, Value>>) -> Result<Vec<Site>, ApiError> {
    let mut values = 0;
    let parsed = sites.into_iter().enumerate().map(|(n, fields)| {
        let site = parse_site(unwrap_site(fields))
            .map_err(|error| error.within(&format!("sites[{n}]")))?;
        values += parsed_values(&site);
        complexity::check(values, BATCH_VALUES_MAX).map(|()| site)
    });
    parsed.collect()
}

fn parse_site(fields: Map<String, Value>) -> Result<Site, ApiError> {
    let fields = Value::from(fields);
    // The check of the whole body does not look into TOML strings, and allows more for several sites.
    complexity::check_json(&fields.to_string(), VALUES_MAX)?;
    let site = settings::from_json(fields)?;
    complexity::check(parsed_values(&site), VALUES_MAX).map(|()| site)
}

fn parsed_values(site: &Site) -> usize {
    SITE_VALUES + ORIGIN_VALUES * site.all_origins().count()
}

/// Unwraps a site's fields. Configuration files and the manual's examples put them under `[[site]]`, so that is
/// accepted too, and `[site.bypass]` next to top-level fields is treated as `[bypass]`.
pub(crate) fn unwrap_site(mut body: Map<String, Value>) -> Map<String, Value> {
    if body.len() == 1
        && let Some(Value::Array(sites)) = body.get_mut("site")
        && let [Value::Object(site)] = &mut sites[..]
    {
        return std::mem::take(site);
    }
    let is_beside = match body.get("site") {
        Some(Value::Object(site)) => !site.keys().any(|key| body.contains_key(key)),
        _ => false,
    };
    if is_beside && let Some(Value::Object(site)) = body.remove("site") {
        body.extend(site);
    }
    body
}

fn from_toml(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    let malformed = |error: String| {
        let reason = format!("not TOML: {error}");
        ApiError::bad_request(reason)
    };
    let text = text::decode(body).map_err(|error| malformed(error.to_string()))?;
    complexity::check_toml(&text)?;
    let table = settings::parse_toml(&text).map_err(malformed)?;
    let object = serde_json::to_value(table).and_then(serde_json::from_value);
    object.map_err(|error| malformed(error.to_string()))
}

/// Adds the line number of the mistake to an error, if the body is TOML.
pub(super) fn with_line(error: ApiError, headers: &HeaderMap, body: &[u8]) -> ApiError {
    let is_toml = TOML.contains(&&*content_type(headers));
    match text::decode(body) {
        Ok(text) if is_toml && complexity::check_toml(&text).is_ok() => {
            error.with_line(|field, reason| settings::line_of(&text, field, reason))
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::headers;

    #[test]
    fn a_site_is_parsed_from_json_or_toml() {
        let json = ("content-type", "application/json; charset=utf-8");
        let toml = ("content-type", "application/toml");
        let edit = |field, body: &str| {
            parse_edit(
                "a",
                &Caller::loopback(),
                &headers(&[field]),
                body.as_bytes(),
            )
        };
        let by_json = edit(json, r#"{"hosts": ["a.test"], "origins": ["http://o"]}"#).unwrap();
        let by_toml = edit(
            toml,
            "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']",
        )
        .unwrap();
        assert_eq!(by_json.site, by_toml.site);
        let by_hand = edit(
            json,
            "\u{feff}{\"hosts\": \"https://A.test/\", \"origins\": [\"http://o\"]}",
        );
        assert_eq!(by_json.site, by_hand.unwrap().site);
        let by_file = edit(
            toml,
            "[[site]]\nname = 'a'\nhosts = ['a.test']\norigins = ['http://o']",
        );
        assert_eq!(by_json.site, by_file.unwrap().site);
        let rules = |section: &str| {
            let body =
                format!("hosts = ['a.test']\norigins = ['http://o']\n[{section}]\nsort = true");
            edit(toml, &body).unwrap().site
        };
        assert_eq!(rules("site.query"), rules("query"));
        for (field, body, status, words) in [
            (("accept", "x"), "", 415, "Content-Type: application/json"),
            (("content-type", "text/plain"), "", 415, "application/toml"),
            (json, "{", 400, "invalid JSON"),
            (json, "[]", 400, "invalid JSON"),
            (toml, "a = ", 400, "not TOML: line 1, column "),
            (json, "{}", 422, "field: Some(\"hosts\")"),
            (
                json,
                r#"{"hosts": [], "origins": [], "x": 1}"#,
                422,
                "field: Some(\"x\")",
            ),
            (
                toml,
                "name = 'b'\nhosts = []\norigins = []",
                422,
                "field: Some(\"name\")",
            ),
            (toml, "hosts = []\norigins = [1]", 422, "an origin's URL"),
        ] {
            let error = format!("{:?}", edit(field, body).unwrap_err());
            assert!(
                error.contains(&format!("status: {status}")),
                "{body}: {error}"
            );
            assert!(error.contains(words), "{body}: {error}");
        }
    }

    #[test]
    fn the_accept_header_selects_json_or_toml() {
        for (accepted, is_toml) in [
            (&[][..], false),
            (&[("accept", "*/*")], false),
            (&[("accept", "application/json, application/toml")], false),
            (
                &[(
                    "accept",
                    "text/html, Application/TOML;q=0.9, application/json",
                )],
                true,
            ),
            (&[("accept", "text/toml")], true),
        ] {
            assert_eq!(wants_toml(&headers(accepted)), is_toml, "{accepted:?}");
        }
    }

    #[test]
    fn a_toml_error_has_a_line_number() {
        let toml = headers(&[("content-type", "application/toml")]);
        for (body, line) in [
            ("hosts = ['a.test']\norigins = [\n  1,\n]", "line: Some(3)"),
            ("hosts = ['a.test']\norigin = 'http://o'", "line: Some(2)"),
            (
                "[[site]]\nhosts = ['a.test']\ndefault_ttl = 10m",
                "line: Some(3)",
            ),
        ] {
            let error = parse_edit("a", &Caller::loopback(), &toml, body.as_bytes());
            let error = with_line(error.unwrap_err(), &toml, body.as_bytes());
            let reported = format!("{error:?}");
            assert!(reported.contains(line), "{body}: {reported}");
        }
        let json = headers(&[("content-type", "application/json")]);
        let error = parse_edit("a", &Caller::loopback(), &json, b"{}").unwrap_err();
        let reported = format!("{:?}", with_line(error, &json, b"{}"));
        assert!(reported.contains("line: None"), "{reported}");
    }
}
