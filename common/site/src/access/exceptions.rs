//! The requests that one access rule does not apply to.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Access, Addresses};
use crate::keys::SHOWN;

/// Requests that skip one rule. An entry of any list is enough.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(inline)]
pub struct Exceptions {
    /// Networks of the client's address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub addresses: Vec<Addresses>,
    /// Countries of the client's address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub countries: Vec<String>,
    /// Parts of `User-Agent`, in any case.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agents: Vec<String>,
    /// Path patterns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
}

impl Exceptions {
    /// Checks whether no request is excepted.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the mistake, if a path prefix exempts all or none of a rule's `paths`.
    pub(super) fn mistake(&self, paths: &[String]) -> Option<String> {
        let is_prefix = |path: &str| !path.contains(['*', ':', '$']);
        let is_under =
            |path: &str, prefix: &str| path.to_lowercase().starts_with(&prefix.to_lowercase());
        let all =
            |test: &dyn Fn(&str) -> bool| !paths.is_empty() && paths.iter().all(|path| test(path));
        self.paths.iter().filter(|own| is_prefix(own)).find_map(|own| {
            if own == "/" || all(&|path| path.starts_with(own)) {
                Some(format!("{own} exempts all paths of the rule: write {own}$ for that page alone, or remove the rule"))
            } else if all(&|path| is_prefix(path) && !is_under(own, path) && !is_under(path, own)) {
                Some(format!("{own} is outside the rule's paths: remove it"))
            } else {
                None
            }
        })
    }

    /// Returns an `allow` rule for each list, because an exception is validated and matched like one.
    pub fn rules(&self) -> Vec<Access> {
        let lists = json!(self);
        let lists = lists.as_object().into_iter().flatten();
        let rules =
            lists.map(|(key, list)| serde_json::from_value(json!({"action": "allow", key: list})));
        rules
            .map(|rule| rule.expect("each list is a condition of a rule"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::Site;

    #[test]
    fn an_exception_for_all_or_none_of_the_paths_is_refused() {
        for (path, is_valid) in [
            ("/", false),
            ("/a/", false),
            ("/b/", false),
            ("/a/$", true),
            ("/a/b/", true),
            ("*.css", true),
        ] {
            let rule = format!("action = 'deny'\npaths = ['/a/']\nexcept.paths = ['{path}']");
            let rule: super::Access = toml::from_str(&rule).unwrap();
            assert_eq!(rule.check().is_ok(), is_valid, "{path}");
        }
    }

    #[test]
    fn an_exception_for_a_country_needs_the_geo_database_and_new_nodes() {
        let mut site = Site::new("a", &["a.test"], &["http://o"]);
        let rule = "action = 'deny'\nexcept.countries = ['FR']";
        site.access.push(toml::from_str(rule).unwrap());
        assert!(site.uses_countries() && site.uses_client_address());
        assert_eq!(site.required_key(14), Some("access.except"));
    }
}
