//! The settings that a reader without a `read` or `admin` token may see, and the placeholder for all others. No I/O.
//!
//! A value is hidden unless its key is listed here. A key of a rule counts as the site's key of that name, and an access
//! service counts as an origin. `true` and `false` are always shown.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{BadSite, Site, access::Access, rules::PathRule};

/// The placeholder for a value that the reader may not see.
pub const HIDDEN: &str = "{hidden}";

/// Keys whose values are shown.
const SAFE: &str = "
    name hosts preset tls http hsts hsts.max_age cors errors index path when.methods respond.status respond.type
    origins.weight origins.host origins.sni origins.tunnel origins.socket origins.folder origins.fingerprint
    origins.s3.bucket origins.s3.region origins.s3.secret.sealed
    origin_header.name origin_header.sealed_value origin_header.value_file
    origin_host ca_file client_certificate private_origins follow_redirects failover shield body_max object_max
    connect_timeout first_byte_timeout between_bytes_timeout origin_concurrency origin_queue origin_queue_timeout
    origin_workers health.expect health.interval health.timeout health.healthy_after health.unhealthy_after
    status default_ttl ttl ttl_max ttl_override stale_if_error stale_while_revalidate range_miss targets purge_from
    purge_limit query.ignore query.only key.cookies key.headers bypass.cookies bypass.headers bypass.paths
    harmless.cookies harmless.headers compression.codings compression.min_size compression.types
    access.action access.status access.methods access.addresses access.addresses_file access.countries
    access.except.addresses access.except.countries access.rate access.burst access.per access.count access.difficulty
    access.users.sealed access.keys.sealed access.protocol access.copy access.timeout access.on_error access.body_max
    access.remember.cookies access.remember.for access.remember.scope privacy.client_address access_log
    maintenance.except develop_until_ms takedown.prefix takedown.hash takedown.reason takedown.by";
/// Keys whose values are shown, except in an `allow` rule: there, a visitor who knows the value is admitted.
const SAFE_UNLESS_ALLOWING: &str = "access.paths access.hosts access.agents";
/// Keys with a URL or a path, which is shown without its query.
const URLS: &str =
    "origins origins.url health.path rewrite fallback access.sign_in blocked_by takedown.url";

impl Site {
    /// Returns the site with placeholders for the values that are not listed as safe.
    #[must_use]
    pub fn hidden(&self) -> Self {
        hidden("", self)
    }

    /// Refuses a placeholder, which would replace a secret by a text that everybody knows.
    pub(super) fn check_not_hidden(&self) -> Result<(), BadSite> {
        let json = serde_json::to_string(self).unwrap_or_default();
        let has_placeholder = |before| json.contains(&format!("{before}{HIDDEN}\""));
        if !has_placeholder('"') && !has_placeholder('?') {
            return Ok(());
        }
        let reason = format!(
            "{HIDDEN:?} stands for a value that the API hides; read the site again with a read or admin token"
        );
        Err(self.bad(("site", reason)))
    }
}

impl PathRule {
    /// Returns the rule with placeholders for the values that are not listed as safe.
    #[must_use]
    pub fn hidden(&self) -> Self {
        hidden("rule", self)
    }
}

impl Access {
    /// Returns the rule with placeholders for the values that are not listed as safe.
    #[must_use]
    pub fn hidden(&self) -> Self {
        hidden("access", self)
    }
}

fn hidden<T: Serialize + DeserializeOwned>(key: &str, settings: &T) -> T {
    let mut value = json!(settings);
    hide(key, &mut value);
    serde_json::from_value(value).expect("a test checks that every hidden key takes any text")
}

/// Replaces what is not listed as safe in the value of a site's dotted `key`, or in an element of that value.
pub fn hide(key: &str, value: &mut Value) {
    hide_nested(key, value, false);
}

fn hide_nested(key: &str, value: &mut Value, is_allowing: bool) {
    let listed = listed_key(key);
    let is_in = |list: &str| list.split_ascii_whitespace().any(|own| own == listed);
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::Array(list) => {
            for element in list {
                hide_nested(key, element, is_allowing);
            }
        }
        Value::Object(table) => {
            let is_allowing = is_allowing || table.get("action").is_some_and(|own| own == "allow");
            for (name, inner) in table.iter_mut() {
                hide_nested(&format!("{key}.{name}"), inner, is_allowing);
            }
            // If a header or a parameter admits with any value, its name is the password.
            if is_allowing && table.values().any(|inner| *inner == true) {
                table.retain(|_, inner| *inner != true);
                table.insert(HIDDEN.to_owned(), true.into());
            }
        }
        _ if is_in(SAFE) || is_in(SAFE_UNLESS_ALLOWING) && !is_allowing => {}
        Value::String(url) if is_in(URLS) => hide_url(url),
        _ => *value = HIDDEN.into(),
    }
}

/// Returns the name under which a dotted key is listed.
fn listed_key(key: &str) -> String {
    let key = key.trim_start_matches('.').trim_start_matches("rule.");
    if key.starts_with("errors.") {
        return "errors".to_owned();
    }
    key.replacen("access.service", "origins", 1)
}

/// Hides the query of a URL, or all of it if it may contain a user name and a password.
fn hide_url(url: &mut String) {
    if let Some(start) = url.find('?') {
        url.replace_range(start + 1.., HIDDEN);
    }
    if url.contains("//") && url.contains('@') {
        HIDDEN.clone_into(url);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The keys that are deliberately not listed. `*` stands for the name of a header or a parameter.
    const SECRET: &str = "
        headers.* request_headers.* when.headers.* redirects redirects.file redirects.sealed
        respond.body respond.body.file respond.body.sealed origin_header.value
        origins.s3.key_id origins.s3.secret origins.s3.secret.file
        access.headers.* access.query.* access.except.agents access.except.paths
        access.keys access.keys.file access.users access.users.file";

    fn site(keys: &str) -> Site {
        let known = "name = 'a'\nhosts = ['*.a.test']\norigins = ['http://o.test']\n";
        toml::from_str(&format!("{known}{keys}")).unwrap()
    }

    /// Collects the keys that take a text or a number, and separately those that take any text.
    fn collect_keys(
        root: &Value,
        schema: &Value,
        key: &str,
        found: &mut BTreeSet<String>,
        texts: &mut BTreeSet<String>,
    ) {
        let mut visit = |inner: &Value, key: &str| collect_keys(root, inner, key, found, texts);
        if let Some(reference) = schema["$ref"].as_str() {
            visit(root.pointer(&reference[1..]).unwrap(), key);
        }
        for combinator in ["oneOf", "anyOf", "allOf"] {
            for inner in schema[combinator].as_array().into_iter().flatten() {
                visit(inner, key);
            }
        }
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            visit(inner, &format!("{key}.{name}"));
        }
        if schema["additionalProperties"].is_object() {
            visit(&schema["additionalProperties"], &format!("{key}.*"));
        }
        if schema["items"].is_object() {
            visit(&schema["items"], key);
        }
        let types = schema["type"].to_string();
        let scalars = ["string", "integer", "number"];
        if scalars.iter().any(|scalar| types.contains(scalar)) {
            found.insert(listed_key(key));
        }
        let limits = ["enum", "const", "pattern"];
        if types.contains("string") && limits.iter().all(|limit| schema[limit].is_null()) {
            texts.insert(listed_key(key));
        }
    }

    #[test]
    fn every_key_is_listed_as_safe_or_known_to_be_secret() {
        let schema = json!(schemars::schema_for!(Site));
        let mut found = BTreeSet::new();
        let mut texts = BTreeSet::new();
        collect_keys(&schema, &schema, "", &mut found, &mut texts);
        let lists = [SAFE, SAFE_UNLESS_ALLOWING, URLS, SECRET];
        let mut decided = BTreeSet::new();
        for key in lists.into_iter().flat_map(str::split_whitespace) {
            assert!(decided.insert(key.to_owned()), "{key} is listed twice");
        }
        let others = Vec::from_iter(found.symmetric_difference(&decided));
        assert!(others.is_empty(), "add to a list, or remove: {others:?}");
        for key in lists[1..].iter().flat_map(|list| list.split_whitespace()) {
            assert!(texts.contains(key), "{key} cannot hold the placeholder");
        }
    }

    #[test]
    fn a_key_that_is_not_listed_is_hidden() {
        let mut value = json!({"ttl": "1h", "new": ["a", 1, false], "health": {"new": "a"}});
        hide("", &mut value);
        let expected =
            json!({"ttl": "1h", "new": [HIDDEN, HIDDEN, false], "health": {"new": HIDDEN}});
        assert_eq!(value, expected);
    }

    #[test]
    fn secrets_are_hidden_and_their_placeholders_are_refused() {
        for keys in [
            "headers = { X-Key = '314159' }",
            "request_headers = { X-Key = 314159 }",
            "origin_header = { name = 'X-Key', value = '314159' }",
            "health = { path = '/up?key=314159' }",
            "redirects = '/314159 https://b.test/?key=314159'",
            "blocked_by = 'https://ann:314159@b.test/'",
            "takedown = [{ url = '/a?key=314159', reason = 'r', by = 'b' }]",
            "rule = [{ rewrite = '/a?key=314159' }]",
            "rule = [{ fallback = '/a?key=314159' }]",
            "rule = [{ headers = { X-Key = '314159' } }]",
            "rule = [{ respond.body = '314159' }]",
            "rule = [{ when.headers = { X-Key = '314159' }, origins = ['http://p.test'] }]",
            "rule = [{ request_headers = { Authorization = 'Bearer 314159' } }]",
            "rule = [{ origins = [{ url = 'http://s3.test', s3 = { bucket = 'b', key_id = '314159', secret = 's' } }] }]",
            "access = [{ action = 'allow', headers = { Cookie = 'pass=314159' } }]",
            "access = [{ action = 'allow', headers = ['X-314159'] }]",
            "access = [{ action = 'allow', query = { pass = '314159' } }]",
            "access = [{ action = 'allow', query = ['314159'] }]",
            "access = [{ action = 'allow', paths = ['/314159/'] }]",
            "access = [{ action = 'allow', hosts = ['314159.a.test'] }]",
            "access = [{ action = 'allow', agents = ['monitor-314159'] }]",
            "access = [{ action = 'deny', headers = { X-Key = '314159*' } }]",
            "access = [{ action = 'deny', except.paths = ['/314159/'] }]",
            "access = [{ action = 'deny', except.agents = ['314159'] }]",
            "access = [{ action = 'limit', rate = '1/s', query = { key = 314159 } }]",
            "access = [{ action = 'check', service = { url = 'http://s.test/?314159', host = 'h' } }]",
            "access = [{ action = 'check', service = 'http://s.test', sign_in = '/in?key=314159' }]",
        ] {
            let hidden = site(keys).hidden();
            let json = serde_json::to_string(&hidden).unwrap();
            assert!(!json.contains("314159"), "{json}");
            let refused = hidden.validated().unwrap_err();
            assert!(refused.reason.contains("admin token"), "{keys}: {refused}");
        }
    }

    #[test]
    fn other_settings_are_shown() {
        for keys in [
            "headers = { Server = false }",
            "health = { path = '/up' }",
            "errors = { 404 = '<p class=\"{hidden}\">Not found?' }",
            "rule = [{ path = '/a/', ttl = '1h', status = [200], rewrite = '/b/' }]",
            "access = [{ action = 'deny', paths = ['/a/'], headers = ['X-Debug'], agents = ['@ai'] }]",
            "access = [{ action = 'allow', addresses = ['10.0.0.0/8'], countries = ['??'] }, { action = 'deny' }]",
        ] {
            let site = site(keys).validated().unwrap();
            assert_eq!(site.hidden(), site);
        }
    }
}
