//! The settings that a reader without a `read` or `admin` token may see, and the placeholder for all others. No I/O.
//!
//! A value is hidden unless its [key](super::keys) is declared as shown. `true` and `false` are always shown.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    BadSite, Site,
    access::Access,
    keys::{KEYS, Visibility},
    rules::PathRule,
};

/// The placeholder for a value that the reader may not see.
pub const HIDDEN: &str = "{hidden}";

impl Site {
    /// Returns the site with placeholders for the values that readers may not see.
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
    /// Returns the rule with placeholders for the values that readers may not see.
    #[must_use]
    pub fn hidden(&self) -> Self {
        hidden("rule", self)
    }
}

impl Access {
    /// Returns the rule with placeholders for the values that readers may not see.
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

/// Replaces what readers may not see in the value of a site's dotted `key`, or in an element of that value.
pub fn hide(key: &str, value: &mut Value) {
    hide_nested(key, value, false);
}

fn hide_nested(key: &str, value: &mut Value, is_allowing: bool) {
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
        _ => match (visibility(key), &mut *value) {
            (Visibility::Shown, _) => {}
            (Visibility::UnlessAllowing, _) if !is_allowing => {}
            (Visibility::WithoutQuery, Value::String(url)) => hide_url(url),
            _ => *value = HIDDEN.into(),
        },
    }
}

fn visibility(key: &str) -> Visibility {
    let key = key.trim_start_matches('.');
    // The keys of `errors` are statuses.
    let is_page = key.trim_start_matches("rule.").starts_with("errors.");
    let declared = KEYS.get(if is_page { "errors" } else { key });
    declared.map_or(Visibility::Secret, |key| key.visibility)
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

    /// The keys that are deliberately secret, also in a rule. `*` stands for the name of a header or a parameter.
    const SECRET: &str = "
        headers.* request_headers.* when.headers.* redirects redirects.file
        respond.body respond.body.file origin_header.value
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
            found.insert(key.to_owned());
        }
        let limits = ["enum", "const", "pattern"];
        if types.contains("string") && limits.iter().all(|limit| schema[limit].is_null()) {
            texts.insert(key.to_owned());
        }
    }

    #[test]
    fn every_key_is_shown_or_known_to_be_secret() {
        let schema = json!(schemars::schema_for!(Site));
        let mut found = BTreeSet::new();
        let mut texts = BTreeSet::new();
        collect_keys(&schema, &schema, "", &mut found, &mut texts);
        let mut secret = BTreeSet::new();
        for key in &found {
            let visibility = visibility(key);
            let can_be_hidden = visibility == Visibility::Shown || texts.contains(key);
            assert!(
                can_be_hidden,
                "{key} cannot hold the placeholder: declare it as SHOWN"
            );
            if visibility == Visibility::Secret {
                let key = key[1..].trim_start_matches("rule.");
                secret.insert(key.replace("access.service", "origins"));
            }
        }
        let known = BTreeSet::from_iter(SECRET.split_whitespace().map(str::to_owned));
        assert_eq!(secret, known, "declare a key as SHOWN, or list it here");
    }

    #[test]
    fn an_unknown_key_is_hidden() {
        let mut value = json!({"ttl_max": "1h", "new": ["a", 1, false], "health": {"new": "a"}});
        hide("", &mut value);
        let expected =
            json!({"ttl_max": "1h", "new": [HIDDEN, HIDDEN, false], "health": {"new": HIDDEN}});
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
