//! The declaration of a site key: the *generation* that added it, and whether readers may see its value. No I/O.
//!
//! A key is a field of [`Site`] or of a table in it, with an attribute such as
//! `#[schemars(extend("key" = SHOWN.optional(20)))]`. This module collects the attributes from the schema. A key
//! without one is as old as its table, and [secret](SECRET). A rule's key without one is declared by the site's key of
//! the same name.
//!
//! A node rejects a site with an unknown key, and with it the whole set. So a new key needs a generation that is newer
//! than the last release's, and must be [optional](Key::optional) or [required](Key::required).

use std::{collections::BTreeMap, sync::LazyLock};

use schemars::generate::SchemaSettings;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Site;

/// The generation with `strip_cookies`.
pub(super) const STRIP_COOKIES_SINCE: u32 = 5;
/// The first generation that knows `shield = "auto"`. Older nodes get no `shield`, and use their own default.
pub(super) const AUTO_SHIELD_SINCE: u32 = 6;
/// The generation after 0.2.0, which knows more presets, and more forms of redirects and buckets.
pub(super) const MORE_FORMS_SINCE: u32 = 8;
/// The first generation that knows tunnels, and HTTP/2 to origins.
pub const TUNNELS_SINCE: u32 = 10;
/// The first generation that knows the access action `check`.
pub(super) const CHECKS_SINCE: u32 = 11;
/// The first generation that knows queries and search engines in access rules.
pub(super) const QUERIES_SINCE: u32 = 14;
/// The generation of 0.4.0, the first that knows `prefetch`.
pub(super) const PREFETCH_SINCE: u32 = 15;
/// The first generation that knows `origin_workers`, and shares the queues of origins.
pub const SHARED_QUEUES_SINCE: u32 = 16;

/// A key whose text or number only a `read` or `admin` token may see. In a table, each key has its own declaration.
pub(super) const SECRET: Key = Key::new(Visibility::Secret);
/// A key whose value every reader may see.
pub(super) const SHOWN: Key = Key::new(Visibility::Shown);
/// A key with a URL or a path, which is shown without its query.
pub(super) const URL: Key = Key::new(Visibility::WithoutQuery);
/// A key that is shown, except in an `allow` rule: there, a visitor who knows the value is admitted.
pub(super) const UNLESS_ALLOWING: Key = Key::new(Visibility::UnlessAllowing);

/// The declarations, by dotted key: `a.b` is the key `b` of the table `a`, or of each table in the array `a`.
pub(super) static KEYS: LazyLock<BTreeMap<String, Key>> = LazyLock::new(|| {
    let schemas = schemas();
    let declared = |name: &str| Key::deserialize(schemas.get(name)?.get("key")?).ok();
    let of_site = |name: &str| declared(name.strip_prefix("rule.")?);
    let key = |name| declared(name).or_else(|| of_site(name)).unwrap_or(SECRET);
    let names = schemas.keys();
    names.map(|name| (name.clone(), key(name))).collect()
});

/// The facts about a key that its type and its description do not give.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Key {
    /// The generation that added it; 1 if it is as old as its table.
    pub since: u32,
    pub is_required: bool,
    pub visibility: Visibility,
}

/// The part of a value that a reader without a `read` or `admin` token sees.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Visibility {
    Secret,
    Shown,
    WithoutQuery,
    UnlessAllowing,
}

impl Key {
    const fn new(visibility: Visibility) -> Self {
        Self {
            since: 1,
            is_required: false,
            visibility,
        }
    }

    /// Nodes before the generation `since` get the site without this key.
    pub(super) const fn optional(self, since: u32) -> Self {
        Self { since, ..self }
    }

    /// A site that sets this key cannot be served without it: that would open a protected path, or cache the wrong
    /// object. Nodes before the generation `since` get a placeholder that denies every request.
    pub(super) const fn required(self, since: u32) -> Self {
        Self {
            is_required: true,
            ..self.optional(since)
        }
    }
}

/// Returns the newest generation of keys, which this version sends with its pulls and in gossip. Nodes of the first
/// preview release send none; that counts as 1.
pub fn newest_generation() -> u32 {
    static NEWEST: LazyLock<Option<u32>> =
        LazyLock::new(|| KEYS.values().map(|key| key.since).max());
    NEWEST.unwrap_or(1)
}

/// Returns the JSON Schema of each dotted key.
pub fn schemas() -> BTreeMap<String, Value> {
    let settings = SchemaSettings::default().with(|settings| settings.inline_subschemas = true);
    let site = settings.into_generator().into_root_schema_for::<Site>();
    let mut found = BTreeMap::new();
    collect(site.as_value(), "", &mut found);
    found
}

fn collect(schema: &Value, prefix: &str, found: &mut BTreeMap<String, Value>) {
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        found.insert(format!("{prefix}{name}"), property.clone());
        collect(property, &format!("{prefix}{name}."), found);
    }
    let choices = ["anyOf", "oneOf"].map(|keyword| schema[keyword].as_array());
    let choices = choices.into_iter().flatten().flatten();
    for inner in choices.chain(schema.get("items")) {
        collect(inner, prefix, found);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The keys that nodes of the first preview know. This list never changes.
    const FIRST: &str = "name hosts origins origin_host failover tls default_ttl connect_timeout \
                         first_byte_timeout between_bytes_timeout origin_concurrency origin_queue \
                         origin_queue_timeout object_max stale_while_revalidate stale_if_error \
                         honour_client_reload range_miss shield purge_limit purge_from targets \
                         forward_targets blocked_by query key bypass rule access health privacy takedown";

    /// The keys that each table had when it was introduced.
    const FIRST_IN_TABLES: &[(&str, &str)] = &[
        ("origins", "url weight backup host sni"),
        ("query", "ignore only sort"),
        ("key", "headers cookies"),
        ("bypass", "paths headers cookies"),
        (
            "rule",
            "path status ttl ttl_override stale_while_revalidate stale_if_error",
        ),
        ("rule", "honour_client_reload range_miss object_max"),
        ("access", "action status paths methods addresses countries"),
        (
            "health",
            "path interval timeout expect healthy_after unhealthy_after",
        ),
        ("privacy", "client_address user_agent referer cookies"),
        ("takedown", "url prefix hash reason by"),
        ("hsts", "max_age subdomains preload"),
        ("compression", "codings types min_size"),
        ("origin_header", "name value value_file sealed_value"),
        ("harmless", "headers cookies"),
    ];

    #[test]
    fn every_key_is_in_the_first_preview_or_has_a_generation() {
        let mut first: BTreeSet<_> = FIRST.split_whitespace().map(str::to_owned).collect();
        for (table, keys) in FIRST_IN_TABLES {
            first.extend(keys.split_whitespace().map(|key| format!("{table}.{key}")));
        }
        let is_in_required = |name: &str| {
            let mut tables = name.match_indices('.').map(|(end, _)| KEYS[&name[..end]]);
            tables.any(|table| table.is_required)
        };
        for (name, key) in KEYS.iter().filter(|(name, _)| !is_in_required(name)) {
            assert_eq!(
                key.since == 1,
                first.contains(name),
                "nodes that do not know {name} would refuse all sites: declare it as optional or required"
            );
        }
    }

    #[test]
    fn a_rule_shares_the_declarations_of_the_site() {
        assert_eq!(KEYS["rule.rewrite"], URL.required(7));
        assert_eq!(KEYS["rule.buffer"], SHOWN.optional(20));
        assert_eq!(KEYS["rule.connect_timeout"], SHOWN.required(18));
    }
}
