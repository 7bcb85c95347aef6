//! Parses the JSON of purge requests. Pure.

use axum::http::StatusCode;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value};
use settings::text;
use wire::PurgeRequest;

use crate::api::{
    ApiError,
    complexity::{VALUES_MAX, check_json},
    error::truncated,
};

/// Parses a purge request. Errors name the invalid field, and have status 400 if the body is not JSON, or 422 if it is
/// not a purge request.
pub(super) fn parse(body: &[u8]) -> Result<PurgeRequest, ApiError> {
    let body =
        text::decode(body).map_err(|error| ApiError::bad_request(format!("not JSON: {error}")))?;
    check_json(&body, VALUES_MAX)?;
    let mut object: Map<String, Value> = serde_json::from_str(&body).map_err(|error| {
        let malformed = if error.is_data() {
            // The error only says that the body is not an object, so check whether it is JSON at all.
            serde_json::from_str::<IgnoredAny>(&body).err()
        } else {
            Some(error)
        };
        match malformed {
            Some(error) => ApiError::bad_request(format!("not JSON: {error}")),
            None => {
                let reason = "not an object: {\"site\": …, \"urls\": […]}";
                ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, reason)
            }
        }
    })?;
    if let Some(repeated) = settings::repeated_json_key(&body) {
        return Err(ApiError::invalid_field(
            &truncated(&repeated.key),
            "given twice",
        ));
    }
    let request = PurgeRequest {
        site: field(&mut object, "site")?,
        urls: field(&mut object, "urls")?,
        prefixes: field(&mut object, "prefixes")?,
        tags: field(&mut object, "tags")?,
        all: field(&mut object, "all")?,
        soft: field(&mut object, "soft")?,
        wait: field(&mut object, "wait")?,
    };
    match object.keys().next() {
        Some(other) => {
            let reason =
                "no such field; expected one of site, urls, prefixes, tags, all, soft, wait";
            Err(ApiError::invalid_field(&truncated(other), reason))
        }
        None => Ok(request),
    }
}

fn field<T: DeserializeOwned + Default>(
    object: &mut Map<String, Value>,
    name: &str,
) -> Result<T, ApiError> {
    let value = object.remove(name);
    if value == Some(Value::Null) {
        return Err(ApiError::invalid_field(name, "null; leave it out instead"));
    }
    let value = value.map(settings::from_json).transpose();
    let value =
        value.map_err(|bad| ApiError::invalid_field(&format!("{name}{}", bad.key), bad.reason));
    Ok(value?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use purge::{Purge, SCOPES_MAX, Scope};
    use site::{Site, SiteMap, SiteSet};
    use wire::purge_dialects::resolve;

    use super::*;

    fn sites() -> SiteMap {
        let sites = vec![
            Site::new("www", &["www.test", "*.www.test"], &["http://o:80"]),
            Site::new("any", &["*.any.test"], &["http://o:80"]),
        ];
        SiteMap::new(&SiteSet { version: 1, sites }).unwrap()
    }

    fn parse_purge(text: &str) -> Result<Purge, ApiError> {
        Ok(resolve(parse(text.as_bytes())?, &sites())?)
    }

    fn scopes(text: &str) -> String {
        let purge = parse_purge(text).unwrap_or_else(|error| panic!("{text}: {error:?}"));
        serde_json::to_string(&purge.scopes).unwrap()
    }

    #[test]
    fn urls_become_scopes() {
        for (written, expected) in [
            (
                r#""urls": ["http://www.test/a?b=c"]"#,
                r#"[{"url":"//www.test/a?b=c"}]"#,
            ),
            (
                r#""urls": ["HTTPS://WWW.test:443/A#x"]"#,
                r#"[{"url":"//www.test/A"}]"#,
            ),
            (
                r#""urls": ["//img.www.test"]"#,
                r#"[{"url":"//img.www.test/"}]"#,
            ),
            (
                r#""urls": ["http://www.test?q"]"#,
                r#"[{"url":"//www.test/?q"}]"#,
            ),
            (
                r#""urls": ["/a", "/a", "/ä"]"#,
                r#"[{"url":"/%C3%A4"},{"url":"/a"}]"#,
            ),
            (
                r#""urls": ["/a*", "http://www.test/*"]"#,
                r#"[{"prefix":"//www.test/"},{"prefix":"/a"}]"#,
            ),
            (
                r#""prefixes": ["/a/", "/b/*"]"#,
                r#"[{"prefix":"/a/"},{"prefix":"/b/"}]"#,
            ),
            (r#""prefixes": ["/"], "tags": ["x"]"#, r#"["all"]"#),
            (r#""urls": ["/*"]"#, r#"["all"]"#),
            (r#""urls": ["*"]"#, r#"["all"]"#),
            (
                r#""urls": "https://www.test/w_1,h_2/a, /b""#,
                r#"[{"url":"//www.test/w_1,h_2/a"},{"url":"/b"}]"#,
            ),
            (
                r#""urls": ["www.test/a", "/a%2Ab"]"#,
                r#"[{"url":"//www.test/a"},{"url":"/a%2Ab"}]"#,
            ),
            (
                r#""urls": ["/.//a", "//www.test//a"]"#,
                r#"[{"url":"/.//a"},{"url":"//www.test//a"}]"#,
            ),
            (
                r#""tags": ["t5,t6", "t7 t5"]"#,
                r#"[{"tag":"t5"},{"tag":"t6"},{"tag":"t7"}]"#,
            ),
            (
                r#""tags": ["'a'", "b;c"]"#,
                r#"[{"tag":"'a'"},{"tag":"a"},{"tag":"b"},{"tag":"b;c"},{"tag":"c"}]"#,
            ),
            (
                r#""urls": ["/a, /b*", "/c,d"]"#,
                r#"[{"url":"/a"},{"url":"/c,d"},{"prefix":"/b"}]"#,
            ),
            (
                r#""urls": ["/a,https://www.test/b"]"#,
                r#"[{"url":"//www.test/b"},{"url":"/a"},{"url":"/a,https://www.test/b"}]"#,
            ),
            (
                r#""urls": ["/fetch/w_80,https://other.test/b"]"#,
                r#"[{"url":"/fetch/w_80,https://other.test/b"}]"#,
            ),
            (r#""all": true, "tags": ["x"]"#, r#"["all"]"#),
            (r#""tags": [" b ", "a"]"#, r#"[{"tag":"a"},{"tag":"b"}]"#),
        ] {
            let text = format!(r#"{{"site": "www", {written}}}"#);
            assert_eq!(scopes(&text), expected, "{written}");
        }
        let soft =
            parse_purge(r#"{"site": "any", "all": true, "soft": true, "wait": "none"}"#).unwrap();
        assert!(soft.soft && soft.site == "any");
    }

    #[test]
    fn a_long_url_is_purged_by_its_prefix() {
        let request = format!(r#"{{"site": "www", "urls": ["/{}"]}}"#, "ä".repeat(900));
        let prefix = format!("/{}", "%C3%A4".repeat(341));
        assert_eq!(
            parse_purge(&request).unwrap().scopes,
            [Scope::Prefix(prefix)]
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let long = format!(
            r#"{{"site": "www", "tags": ["a", "{}"]}}"#,
            "x".repeat(2_049)
        );
        let tags = vec!["\"x\""; SCOPES_MAX + 1].join(",");
        let many = format!(r#"{{"site": "www", "urls": ["/"], "tags": [{tags}]}}"#);
        let numbers: Vec<_> = (0..=SCOPES_MAX).map(|n| n.to_string()).collect();
        let [some, others] = [&numbers[..500], &numbers[500..]].map(|part| part.join(" "));
        let expanded = format!(r#"{{"site": "www", "tags": ["{some}", "{others}"]}}"#);
        for (text, status, field, words) in [
            ("{", 400, None, "not JSON"),
            ("[]", 422, None, "not an object"),
            ("{}", 422, Some("site"), "missing"),
            (r#"{"site": true}"#, 422, Some("site"), "invalid type"),
            (
                r#"{"site": "www", "tags": ["a"], "tags": ["b"]}"#,
                422,
                Some("tags"),
                "given twice",
            ),
            (
                r#"{"site": "www", "all": true, "wait": null}"#,
                422,
                Some("wait"),
                "null; leave it out",
            ),
            ("[[1, {}], 2]", 422, None, "not an object"),
            ("-1.5", 422, None, "not an object"),
            ("null", 422, None, "not an object"),
            (
                r#"{"site": "w", "all": true}"#,
                404,
                Some("site"),
                "no site",
            ),
            (r#"{"site": "www"}"#, 422, Some("urls"), "nothing to purge"),
            (
                r#"{"site": "www", "url": ["/"]}"#,
                422,
                Some("url"),
                "no such field",
            ),
            (
                r#"{"site": "www", "urls": ["/", ["/a"]]}"#,
                422,
                Some("urls[1]"),
                "invalid type",
            ),
            (
                r#"{"site": "www", "all": true, "wait": "some"}"#,
                422,
                Some("wait"),
                "unknown variant",
            ),
            (
                r#"{"site": "www", "urls": ["/", "b"]}"#,
                422,
                Some("urls[1]"),
                "neither",
            ),
            (
                r#"{"site": "www", "urls": ["ftp://www.test/"]}"#,
                422,
                Some("urls[0]"),
                "neither",
            ),
            (
                r#"{"site": "www", "prefixes": ["http://a.any.test/"]}"#,
                422,
                Some("prefixes[0]"),
                "not a host of the site",
            ),
            (
                r#"{"site": "www", "prefixes": ["http://www.te"]}"#,
                422,
                Some("prefixes[0]"),
                "not a host",
            ),
            (
                r#"{"site": "www", "urls": ["/a b"]}"#,
                422,
                Some("urls[0]"),
                "a character",
            ),
            (
                r#"{"site": "www", "tags": ["a", ""]}"#,
                422,
                Some("tags[1]"),
                "empty",
            ),
            (
                r#"{"site": "www", "tags": ["a", "t*"]}"#,
                422,
                Some("tags[1]"),
                "name each tag",
            ),
            (
                r#"{"site": "www", "urls": ["/gen/*/a"]}"#,
                422,
                Some("urls[0]"),
                "has a * in the middle",
            ),
            (
                r#"{"site": "www", "prefixes": ["*.css"]}"#,
                422,
                Some("prefixes[0]"),
                "only prefixes",
            ),
            (&expanded, 413, Some("tags"), "1001 scopes, more than 1000"),
            (&long, 422, Some("tags[1]"), "2049 bytes, more than 2048"),
            (&many, 413, Some("tags"), "1002 scopes, more than 1000"),
        ] {
            let error = format!("{:?}", parse_purge(text).unwrap_err());
            let short: String = text.chars().take(80).collect();
            assert!(
                error.contains(&format!("status: {status}")),
                "{short}: {error}"
            );
            assert!(
                error.contains(&format!("field: {field:?}")),
                "{short}: {error}"
            );
            assert!(error.contains(words), "{short}: {error}");
        }
    }
}
