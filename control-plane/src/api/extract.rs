//! Extractors for the path parameter, the query parameters and the body, and helpers for parsing headers. If an
//! extractor fails, the response is an ordinary [`ApiError`].

use std::error::Error;

use axum::{
    body::Bytes,
    extract::{
        FromRequest, FromRequestParts, Path, Query, Request,
        rejection::{BytesRejection, QueryRejection},
    },
    http::{HeaderMap, HeaderName, StatusCode, header::CONTENT_TYPE, request::Parts},
};
use runtime::headers::HeaderText as _;
use serde::de::DeserializeOwned;
use settings::{BadValue, text};

use super::{
    ApiError,
    complexity::{VALUES_MAX, check_json},
};

/// The single path parameter, which names a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PathName(pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for PathName {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let name = Path::<String>::from_request_parts(parts, state).await;
        // No resource has a name that is not UTF-8.
        let nothing =
            |_| ApiError::not_found("no such resource: the name in the path is not UTF-8");
        name.map(|Path(name)| Self(name)).map_err(nothing)
    }
}

/// The query parameters, in request order.
#[derive(Clone, Debug)]
pub(super) struct Pairs(pub(super) Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Pairs {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let pairs = Query::<Vec<(String, String)>>::from_request_parts(parts, state).await;
        pairs
            .map(|Query(pairs)| Self(pairs))
            .map_err(|error| ApiError::parameter("query", error))
    }
}

/// Builds the error for an unparsable query. It refers to the first `known` parameter that the rejection mentions.
pub(super) fn bad_query(error: &QueryRejection, known: &[&str]) -> ApiError {
    let reason = error.body_text();
    let field = known.iter().find(|name| reason.contains(**name));
    ApiError::parameter(field.unwrap_or(&"query"), reason)
}

/// The complete request body, within the route's size limit.
#[derive(Clone, Debug)]
pub(super) struct FullBody(pub(super) Bytes);

impl<S: Send + Sync> FromRequest<S> for FullBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body = Bytes::from_request(request, state).await;
        body.map(Self).map_err(|rejection| body_error(&rejection))
    }
}

fn body_error(rejection: &BytesRejection) -> ApiError {
    match rejection.status() {
        status @ StatusCode::PAYLOAD_TOO_LARGE => ApiError::new(
            status,
            "the request body is too large: split it into several requests",
        ),
        status => ApiError::new(status, rejection.body_text()),
    }
}

/// A JSON request body of at most `MAX` values, parsed by the same rules as the configuration.
#[derive(Clone, Debug)]
pub(super) struct JsonBody<T, const MAX: usize = VALUES_MAX>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync, const MAX: usize> FromRequest<S> for JsonBody<T, MAX> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        if !is_json(request.headers()) {
            return Err(ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "send the body as `Content-Type: application/json`",
            ));
        }
        let FullBody(body) = FullBody::from_request(request, state).await?;
        Ok(Self(settings::from_json(from_json_within(&body, MAX)?)?))
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = content_type(headers);
    let sub = kind.strip_prefix("application/");
    sub.is_some_and(|sub| sub == "json" || sub.ends_with("+json"))
}

/// Returns the media type of a request's body, or an empty string if there is none.
pub(super) fn content_type(headers: &HeaderMap) -> String {
    essence(headers.text(CONTENT_TYPE).unwrap_or_default())
}

/// Returns a media type in lower case, without its parameters.
pub(super) fn essence(raw: &str) -> String {
    let essence = raw.split(';').next().unwrap_or_default();
    essence.trim().to_ascii_lowercase()
}

/// Returns the members of a list-valued header such as `Accept` (RFC 9110 §5.6.1).
pub(super) fn members(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).iter();
    let lines = lines.filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Parses JSON in the encodings that editors save, including a BOM or UTF-16. Syntax errors have status 400.
pub(super) fn from_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    from_json_within(body, VALUES_MAX)
}

/// Like [`from_json`], with another limit on the number of values.
pub(super) fn from_json_within<T: DeserializeOwned>(
    body: &[u8],
    values_max: usize,
) -> Result<T, ApiError> {
    let malformed = |error: &dyn Error| {
        let reason = format!("invalid JSON: {error}");
        ApiError::bad_request(reason)
    };
    let text = text::decode(body).map_err(|error| malformed(&error))?;
    check_json(&text, values_max)?;
    let parsed = serde_json::from_str(&text).map_err(|error| malformed(&error))?;
    settings::repeated_json_key(&text).map_or(Ok(parsed), |key| Err(malformed(&key)))
}

/// Converts an invalid value in a body to a 422 error. The name of a missing field has to be parsed from the reason.
impl From<BadValue> for ApiError {
    fn from(BadValue { key, reason }: BadValue) -> Self {
        let missing = reason.split_once("missing field `");
        let missing = missing.and_then(|(_, rest)| rest.split('`').next());
        let field = match (&*key, missing) {
            ("", None) => return Self::new(StatusCode::UNPROCESSABLE_ENTITY, &reason),
            ("", Some(missing)) => missing.to_owned(),
            (path, None) => path.to_owned(),
            (path, Some(missing)) => format!("{path}.{missing}"),
        };
        Self::invalid_field(&field, &reason)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only deserialized")]
    struct TestBody {
        hosts: Vec<String>,
        #[serde(default)]
        weight: u32,
        #[serde(default)]
        parts: Vec<Part>,
    }

    #[derive(Debug, serde::Deserialize)]
    #[expect(dead_code, reason = "only deserialized")]
    struct Part {
        reason: String,
    }

    #[test]
    fn an_invalid_value_is_refused_with_its_field() {
        for (sent, field) in [
            (json!({"hosts": {}}), "hosts"),
            (json!({"hosts": [[]]}), "hosts[0]"),
            (json!({"hosts": [], "weight": -1}), "weight"),
            (
                json!({"hosts": [], "parts": [{"reason": []}]}),
                "parts[0].reason",
            ),
            (json!({"hosts": [], "parts": [{}]}), "parts[0].reason"),
            (json!({"weight": 1}), "hosts"),
            (json!({"hosts": [], "host": 1}), "host"),
        ] {
            let read = settings::from_json::<TestBody>(Value::clone(&sent));
            let error = format!("{:?}", ApiError::from(read.unwrap_err()));
            assert!(error.contains("status: 422"), "{sent}: {error}");
            let named = format!("field: Some({field:?})");
            assert!(error.contains(&named), "{sent}: {error}");
        }
    }

    #[test]
    fn json_is_detected_by_content_type() {
        for (raw, expected) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("application/merge-patch+json", true),
            ("text/plain", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, raw.parse().unwrap())]);
            assert_eq!(is_json(&headers), expected, "{raw}");
        }
        assert!(!is_json(&HeaderMap::new()));
    }

    #[test]
    fn a_json_body_may_have_a_bom_or_be_utf16() {
        let read = |body: &[u8]| from_json::<Vec<u8>>(body).map_err(|error| format!("{error:?}"));
        assert_eq!(read(b"\xEF\xBB\xBF[1]"), Ok(vec![1]));
        assert_eq!(read(b"\xFF\xFE[\x001\0]\0"), Ok(vec![1]));
        let refused = read(b"[\"\xFC\"]").unwrap_err();
        assert!(
            refused.contains("status: 400") && refused.contains("column 3"),
            "{refused}"
        );
    }
}
