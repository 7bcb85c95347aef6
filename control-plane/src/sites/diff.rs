//! Field-by-field diff of two versions of a site. No I/O.

use serde_json::{Map, Value};
use site::Site;
use wire::SiteDifference;

use crate::journal::keep_first;

/// Maximum number of differences listed. The rest are only counted.
pub(crate) const DIFFERENCES_MAX: usize = 200;
/// Maximum size of a value in a difference, as JSON. Larger ones are replaced by their first bytes.
const VALUE_BYTES_MAX: usize = 1 << 10;

/// Returns the differences between `before` and `after`; an absent site has no fields. Lists are compared by their
/// elements, and by order only if the elements are the same. Texts of several lines are compared as lists of lines.
pub(crate) fn between(before: Option<&Site>, after: Option<&Site>) -> Vec<SiteDifference> {
    let mut found = Vec::new();
    diff_objects("", &fields(before), &fields(after), &mut found);
    keep_first(&mut found, DIFFERENCES_MAX);
    for one in &mut found {
        one.removed
            .iter_mut()
            .chain(&mut one.added)
            .for_each(shorten);
    }
    found
}

fn shorten(value: &mut Value) {
    let json = value.to_string();
    if json.len() > VALUE_BYTES_MAX {
        let text = value.as_str().unwrap_or(&json);
        let start: String = text.chars().take(VALUE_BYTES_MAX / 8).collect();
        *value = format!("{start}… ({} bytes)", text.len()).into();
    }
}

fn fields(site: Option<&Site>) -> Map<String, Value> {
    let written = site.and_then(|site| serde_json::to_value(site).ok());
    match written {
        Some(Value::Object(object)) => object,
        _ => Map::new(),
    }
}

fn diff_objects(
    at: &str,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    found: &mut Vec<SiteDifference>,
) {
    let mut names: Vec<_> = before.keys().chain(after.keys()).collect();
    names.sort_unstable();
    names.dedup();
    for name in names {
        let field = match at {
            "" => name.clone(),
            at => format!("{at}.{name}"),
        };
        match (before.get(name), after.get(name)) {
            (before, after) if before == after => {}
            (Some(Value::Object(before)), Some(Value::Object(after))) => {
                diff_objects(&field, before, after, found);
            }
            (Some(Value::Array(before)), Some(Value::Array(after))) => {
                diff_lists(&field, before, after, found);
            }
            (Some(Value::String(before)), Some(Value::String(after))) if before.contains('\n') => {
                let lines = |text: &str| text.split('\n').map(Value::from).collect::<Vec<_>>();
                diff_lists(&field, &lines(before), &lines(after), found);
            }
            (Some(Value::Array(before)), None) => diff_lists(&field, before, &[], found),
            (None, Some(Value::Array(after))) => diff_lists(&field, &[], after, found),
            (removed, added) => found.push(SiteDifference {
                field,
                removed: removed.cloned(),
                added: added.cloned(),
            }),
        }
    }
}

fn diff_lists(field: &str, before: &[Value], after: &[Value], found: &mut Vec<SiteDifference>) {
    let differs = |removed: Option<&Value>, added: Option<&Value>| SiteDifference {
        field: field.to_owned(),
        removed: removed.cloned(),
        added: added.cloned(),
    };
    let removed = missing(before, after);
    let added = missing(after, before);
    if removed.is_empty() && added.is_empty() {
        let before = Value::from(before);
        let after = Value::from(after);
        return found.push(differs(Some(&before), Some(&after)));
    }
    found.extend(removed.into_iter().map(|value| differs(Some(value), None)));
    found.extend(added.into_iter().map(|value| differs(None, Some(value))));
}

/// Returns the elements of `of` that are missing from `among`, counting duplicates.
fn missing<'a>(of: &'a [Value], among: &[Value]) -> Vec<&'a Value> {
    let mut counts = std::collections::HashMap::<String, usize>::new();
    for value in among {
        *counts.entry(value.to_string()).or_default() += 1;
    }
    let is_missing = |value: &&Value| match counts.get_mut(&value.to_string()) {
        Some(count) if *count > 0 => {
            *count -= 1;
            false
        }
        _ => true,
    };
    of.iter().filter(is_missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(before: Option<&str>, after: Option<&str>) -> Vec<String> {
        let read = |text: &str| {
            let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            toml::from_str::<Site>(&format!("{known}{text}")).unwrap()
        };
        let before = before.map(read);
        let after = after.map(read);
        let found = between(before.as_ref(), after.as_ref());
        let words =
            |value: &Option<Value>| value.as_ref().map_or_else(|| "-".into(), Value::to_string);
        found
            .iter()
            .map(|d| format!("{}: {} > {}", d.field, words(&d.removed), words(&d.added)))
            .collect()
    }

    #[test]
    fn a_diff_lists_changes_by_field() {
        for (before, after, expected) in [
            ("", "", &[][..]),
            (
                "default_ttl = '1s'",
                "default_ttl = '2s'",
                &[r#"default_ttl: "1s" > "2s""#],
            ),
            (
                "redirects = \"/a /b\\n/c /d\"",
                "redirects = \"/a /b\\n/c /e\"",
                &[r#"redirects: "/c /d" > -"#, r#"redirects: - > "/c /e""#],
            ),
            ("", "shield = 'none'", &[r#"shield: - > "none""#]),
            ("[query]\nsort = true", "", &[r#"query: {"sort":true} > -"#]),
            (
                "[query]\nsort = true\nignore = ['a']",
                "[query]\nsort = true\nignore = ['b']",
                &[r#"query.ignore: "a" > -"#, r#"query.ignore: - > "b""#],
            ),
            (
                "failover = [500, 502]",
                "failover = [502, 500]",
                &["failover: [500,502] > [502,500]"],
            ),
            (
                "",
                "failover = [500, 500]",
                &["failover: - > 500", "failover: - > 500"],
            ),
            (
                "failover = [500, 500]",
                "failover = [500]",
                &["failover: 500 > -"],
            ),
        ] {
            assert_eq!(
                describe(Some(before), Some(after)),
                expected,
                "{before} > {after}"
            );
        }
        assert_eq!(describe(None, Some("")).len(), 7);
        assert_eq!(describe(Some(""), None)[4], r#"hosts: "a.test" > -"#);
    }

    #[test]
    fn a_long_diff_is_truncated() {
        let mut site = Site::new("a", &["a.test"], &["http://o"]);
        let before = site.clone();
        site.hosts = (0..900).map(|n| format!("{n}.test")).collect();
        let found = between(Some(&before), Some(&site));
        assert_eq!(found.len(), DIFFERENCES_MAX + 1);
        assert_eq!(found.last().unwrap().field, "and 701 more");
    }

    #[test]
    fn a_hidden_diff_has_only_the_values_that_are_listed_as_safe() {
        let origins: Vec<_> = (0..30)
            .map(|n| serde_json::json!({"url": format!("http://o{n}"), "s3": {"bucket": "b", "key_id": "314159"}}))
            .collect();
        let mut before = Site::new("a", &["a.test"], &[]);
        before.origins = serde_json::from_value(origins.into()).unwrap();
        let mut after = before.clone();
        // A reordered list is one value, which is truncated.
        after.origins.reverse();
        after.hosts.push("b.test".into());
        let rule = "action = 'allow'\npaths = ['/314159']\nquery.pass = '314159'";
        after.access.push(toml::from_str(rule).unwrap());

        let mut entry = crate::journal::Entry::new(0, "ops", "site", "changed", "a");
        entry.diff = between(Some(&before), Some(&after));
        entry.hide();
        let shown = serde_json::to_string(&entry).unwrap();
        assert!(!shown.contains("314159"), "{shown}");
        assert!(
            shown.contains("b.test") && shown.contains("allow"),
            "{shown}"
        );
    }
}
