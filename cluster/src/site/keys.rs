//! Site config keys that are newer than the first preview release. A node rejects a site with an unknown key, and with
//! it the whole set. So a node that pulls the sites sends the newest *generation* of keys that it knows.
//!
//! It gets each site without the newer *optional* keys, which are listed in `LATER`. A site cannot be served without
//! its *required* keys: that would open a protected path, or cache the wrong object. A node that does not know them
//! gets a placeholder that denies every request.
//!
//! A new key, of the site or of any table in it, needs a new generation and an entry in one of the lists; a test fails
//! without it.

use serde_json::{Value, json};

use super::{
    Site,
    access::{Access, Action, Addresses},
    content::Content,
    is_default,
    origin::Origin,
    preset::Preset,
    private_origins::PrivateOrigins,
    redirects::Redirects,
    rules::{PathRule, Shield},
};
use crate::membership::node::{SHARED_QUEUES_SINCE, SITE_KEYS, TUNNELS_SINCE};

/// The newest generation of site config keys that this version knows. Nodes of the first preview release send no
/// generation; that counts as 1.
pub const KEYS: u32 = SITE_KEYS;
/// The generation of 0.2.0, the first with required keys.
const REQUIRED_SINCE: u32 = 7;
/// The generation after 0.2.0, which knows more presets, and more forms of redirects and buckets.
const MORE_FORMS_SINCE: u32 = 8;
/// The first generation that knows the access action `check`.
pub(super) const CHECKS_SINCE: u32 = 11;
/// The first generation that knows Unix sockets and fingerprints of origins.
const SOCKETS_SINCE: u32 = 13;
/// The first generation that knows queries and search engines in access rules.
const QUERIES_SINCE: u32 = 14;

/// The generation of 0.3.0, whose edges take part in a recovery.
const KEYS_OF_0_3: u32 = 14;

/// The generation of 0.4.0, the first that knows `prefetch`.
const PREFETCH_SINCE: u32 = 15;
/// Maximum size of the redirects that earlier control planes can store.
const EARLIER_REDIRECTS_BYTES_MAX: usize = 1_000 << 10;

/// The first generation that knows exceptions in access rules.
const EXCEPTIONS_SINCE: u32 = 15;
/// The first generation that knows `share_bodies`. An older node would serve fresh responses without the origin's permission.
const SHARED_BODIES_SINCE: u32 = 17;
/// The first generation that knows `respond`, `when`, `body_max`, timeouts in rules, and sites without origins.
const RESPONSES_SINCE: u32 = 18;
/// The first generation that knows folders as origins.
const FOLDERS_SINCE: u32 = 19;
/// The first generation that knows `buffer`.
const BUFFER_SINCE: u32 = 20;
/// The first generation that knows `shield = "auto"`. Older nodes get no `shield`, and use their own default.
const AUTO_SHIELD_SINCE: u32 = 6;
const STRIP_COOKIES: &str = "rule.strip_cookies";

/// Optional keys added after the first preview release, each with its generation. `a.b` is the key `b` of the table
/// `a`, or of each table in the array `a`.
const LATER: &[(&str, u32)] = &[
    ("http", 2),
    ("hsts", 2),
    ("compression", 3),
    ("heuristic", 3),
    ("forward_tags", 3),
    ("ca_file", 3),
    ("client_certificate", 3),
    ("origin_header", 3),
    ("private_origins", 3),
    ("access_log", 4),
    (STRIP_COOKIES, 5),
    ("server_timing", AUTO_SHIELD_SINCE),
    ("redirect_existing", MORE_FORMS_SINCE),
    ("rule.static_files", MORE_FORMS_SINCE),
    ("early_hints", 9),
    ("harmless", 12),
    ("overload_protection", QUERIES_SINCE),
    ("prefetch", PREFETCH_SINCE),
    ("origin_workers", SHARED_QUEUES_SINCE),
    ("rule.origin_workers", SHARED_QUEUES_SINCE),
    ("buffer", BUFFER_SINCE),
    ("rule.buffer", BUFFER_SINCE),
];

/// Required keys of one table, each with a test of whether it is set.
type Required<T> = &'static [(&'static str, fn(&T) -> bool)];

macro_rules! required {
    ($table:literal: $($key:ident)+) => {
        &[$((concat!($table, stringify!($key)), |table| !is_default(&table.$key))),+]
    };
}

const IN_SITE: Required<Site> = required!("":
    preset redirects follow_redirects headers request_headers cors errors index fallback rewrite ttl_max
    maintenance develop_until_ms
);
const IN_SITE_SINCE_RESPONSES: Required<Site> = required!("": respond body_max);
const IN_ORIGIN: Required<Origin> = required!("origins.": s3);
const IN_ORIGIN_SINCE_TUNNELS: Required<Origin> = required!("origins.": tunnel http2);
const IN_ORIGIN_SINCE_SOCKETS: Required<Origin> = required!("origins.": socket fingerprint);
const IN_ORIGIN_SINCE_FOLDERS: Required<Origin> = required!("origins.": folder);
const IN_RULE: Required<PathRule> = required!("rule.":
    origins headers request_headers cors errors index fallback rewrite ttl_max withhold_cookies purge_on_write
);
const IN_RULE_SINCE_SHARED_BODIES: Required<PathRule> = required!("rule.": share_bodies);
const IN_RULE_SINCE_RESPONSES: Required<PathRule> = required!("rule.":
    when respond body_max connect_timeout first_byte_timeout between_bytes_timeout
);
const IN_ACCESS: Required<Access> = required!("access.":
    agents hosts headers addresses_file rate burst per count users keys legacy difficulty
);
const IN_ACCESS_SINCE_CHECKS: Required<Access> = required!("access.":
    service protocol copy sign_in remember timeout on_error body_max
);
const IN_ACCESS_SINCE_EXCEPTIONS: Required<Access> = required!("access.": except);
const IN_ACCESS_SINCE_QUERIES: Required<Access> = &[
    ("access.query", |rule| !is_default(&rule.query)),
    ("access.addresses", |rule| {
        rule.addresses.contains(&Addresses::Search)
    }),
];

/// The origin of a placeholder. Edges never connect to it, because the placeholder forbids private origins.
const NO_ORIGIN: &str = "http://127.0.0.1:1";

impl Site {
    /// Returns a key of this site that nodes of `generation` do not know and must not ignore.
    pub fn required_key(&self, generation: u32) -> Option<&'static str> {
        let in_origin = |keys| move |origin| first_set(keys, std::slice::from_ref(origin));
        let unknown = |since: u32| (generation < since).then_some(self);
        (unknown(REQUIRED_SINCE).and_then(Self::first_required_key))
            .or_else(|| unknown(MORE_FORMS_SINCE)?.newer_form())
            .or_else(|| {
                unknown(TUNNELS_SINCE)?
                    .all_origins()
                    .find_map(in_origin(IN_ORIGIN_SINCE_TUNNELS))
            })
            .or_else(|| first_set(IN_ACCESS_SINCE_CHECKS, &unknown(CHECKS_SINCE)?.access))
            .or_else(|| {
                first_set(
                    IN_ACCESS_SINCE_EXCEPTIONS,
                    &unknown(EXCEPTIONS_SINCE)?.access,
                )
            })
            .or_else(|| {
                unknown(SOCKETS_SINCE)?
                    .all_origins()
                    .find_map(in_origin(IN_ORIGIN_SINCE_SOCKETS))
            })
            .or_else(|| first_set(IN_ACCESS_SINCE_QUERIES, &unknown(QUERIES_SINCE)?.access))
            .or_else(|| (!unknown(PREFETCH_SINCE)?.prefetches()).then_some("prefetch"))
            .or_else(|| {
                first_set(
                    IN_RULE_SINCE_SHARED_BODIES,
                    &unknown(SHARED_BODIES_SINCE)?.rule,
                )
            })
            .or_else(|| unknown(RESPONSES_SINCE)?.response_key())
            .or_else(|| {
                unknown(FOLDERS_SINCE)?
                    .all_origins()
                    .find_map(in_origin(IN_ORIGIN_SINCE_FOLDERS))
            })
    }

    /// Returns a key or form that nodes before [`RESPONSES_SINCE`] do not know.
    fn response_key(&self) -> Option<&'static str> {
        first_set(IN_SITE_SINCE_RESPONSES, std::slice::from_ref(self))
            .or_else(|| first_set(IN_RULE_SINCE_RESPONSES, &self.rule))
            .or_else(|| self.origins.is_empty().then_some("a site without origins"))
    }

    /// Returns a value that nodes before [`MORE_FORMS_SINCE`] would refuse or misread.
    fn newer_form(&self) -> Option<&'static str> {
        let has_own_host = |origin: &Origin| {
            (origin.s3.as_ref()).is_some_and(|bucket| bucket.is_in(origin.bucket_host()))
        };
        let redirects = self.redirects.as_ref().and_then(Content::text);
        let is_long = redirects.is_some_and(|text| text.len() > EARLIER_REDIRECTS_BYTES_MAX);
        let forms = [
            (self.preset == Some(Preset::App), "the preset app"),
            (self.redirect_existing == Some(false), "redirect_existing"),
            (is_long, "more than 1,000 KiB of redirects"),
            (
                self.all_origins().any(has_own_host),
                "a bucket's name in the host",
            ),
        ];
        (forms.into_iter()).find_map(|(is_used, name)| is_used.then_some(name))
    }

    /// Returns a key that nodes before [`REQUIRED_SINCE`] do not know and must not ignore.
    fn first_required_key(&self) -> Option<&'static str> {
        let is_old = |rule: &Access| matches!(rule.action, Action::Allow | Action::Deny);
        first_set(IN_SITE, std::slice::from_ref(self))
            .or_else(|| first_set(IN_ORIGIN, &self.origins))
            .or_else(|| first_set(IN_RULE, &self.rule))
            .or_else(|| (!self.access.iter().all(is_old)).then_some("access.action"))
            .or_else(|| first_set(IN_ACCESS, &self.access))
            .or_else(|| self.has_patterns().then_some("path patterns"))
    }

    /// Returns the site as JSON for nodes that know keys up to `generation`; `None` if they can have it unchanged.
    pub fn json_for(&self, generation: u32) -> Option<Vec<u8>> {
        if self.required_key(generation).is_none() {
            return self.json_without_later(generation);
        }
        let placeholder = self.placeholder();
        let json = placeholder.json_without_later(generation);
        json.or_else(|| serde_json::to_vec(&placeholder).ok())
    }

    /// Returns the site as an edge of release 0.3.0 has it.
    #[must_use]
    pub fn on_previous_release(&self) -> Self {
        let json = self.json_for(KEYS_OF_0_3);
        let reduced = json.and_then(|json| serde_json::from_slice(&json).ok());
        reduced.unwrap_or_else(|| self.clone())
    }

    /// Checks whether this is what an older node got instead of a site.
    pub fn is_placeholder(&self) -> bool {
        matches!(&self.origins[..], [origin] if origin.url == NO_ORIGIN)
            && self.shield == Some(Shield::None)
            && self.access == self.placeholder().access
    }

    /// Checks whether an edge of release 0.3.0 may have got this instead of `site`.
    pub fn is_placeholder_for(&self, site: &Self) -> bool {
        self.is_placeholder() && site.required_key(KEYS_OF_0_3).is_some()
    }

    /// Returns a site that keeps the hosts and certificates of this one, but denies every request and has no origin.
    fn placeholder(&self) -> Self {
        let deny_all = serde_json::from_value(json!([{ "action": "deny" }]));
        Self {
            hosts: self.hosts.clone(),
            tls: self.tls.clone(),
            http: self.http,
            access: deny_all.expect("a valid access list"),
            private_origins: Some(PrivateOrigins::All(false)),
            shield: Some(Shield::None),
            ..Self::new(&self.name, &[], &[NO_ORIGIN])
        }
    }

    /// Returns the site as JSON without the optional keys newer than `generation`; `None` if it has no such keys.
    fn json_without_later(&self, generation: u32) -> Option<Vec<u8>> {
        let newer = || LATER.iter().filter(|(_, since)| *since > generation);
        newer().next()?;
        let mut site = serde_json::to_value(self).ok()?;
        let mut is_less = false;
        for (key, _) in newer() {
            is_less |= remove(&mut site, key);
        }
        if generation < AUTO_SHIELD_SINCE && self.shield == Some(Shield::Auto) {
            is_less |= remove(&mut site, "shield");
        }
        if let Some(text) = self.redirects.as_ref().and_then(Content::text)
            && generation < MORE_FORMS_SINCE
        {
            site["redirects"] = Redirects::basic_text(text, |host| self.has_host(host)).into();
            is_less = true;
        }
        if let Some(Value::Array(rules)) = site.get_mut("rule") {
            // Drop path rules that have no settings left, because an older node rejects them.
            let is_setting = |key: &String| key != "path" && key != "when";
            rules.retain(|rule| {
                rule.as_object()
                    .is_some_and(|rule| rule.keys().any(is_setting))
            });
        }
        if newer().any(|(key, _)| *key == STRIP_COOKIES)
            && self.rule.iter().any(PathRule::strips_cookies)
        {
            // An older node without `strip_cookies` would send cookies to the origin and cache the response, so make it
            // bypass the cache for requests with cookies.
            site["bypass"]["cookies"] = json!(["*"]);
        }
        is_less.then(|| site.to_string().into_bytes())
    }
}

/// Returns the first of `keys` that is set in any of `tables`.
fn first_set<T: 'static>(keys: Required<T>, tables: &[T]) -> Option<&'static str> {
    let found = keys.iter().find(|(_, is_set)| tables.iter().any(is_set));
    found.map(|(key, _)| *key)
}

/// Removes a key, and returns whether it was present.
fn remove(from: &mut Value, key: &str) -> bool {
    match (from, key.split_once('.')) {
        (Value::Array(tables), _) => {
            let removed = tables.iter_mut().map(|table| remove(table, key));
            removed.fold(false, |any, one| any | one)
        }
        (Value::Object(table), None) => table.remove(key).is_some(),
        (Value::Object(table), Some((first, rest))) => table
            .get_mut(first)
            .is_some_and(|inner| remove(inner, rest)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use schemars::generate::SchemaSettings;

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

    /// Collects the dotted paths of all keys in a schema.
    fn collect_keys(schema: &Value, prefix: &str, keys: &mut BTreeSet<String>) {
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            keys.insert(format!("{prefix}{name}"));
            collect_keys(property, &format!("{prefix}{name}."), keys);
        }
        let choices = ["anyOf", "oneOf"].map(|keyword| schema[keyword].as_array());
        for inner in choices
            .into_iter()
            .flatten()
            .flatten()
            .chain(schema.get("items"))
        {
            collect_keys(inner, prefix, keys);
        }
    }

    #[test]
    fn every_site_key_is_in_the_first_preview_or_has_a_generation_number() {
        let settings = SchemaSettings::default().with(|s| s.inline_subschemas = true);
        let schema = settings.into_generator().into_root_schema_for::<Site>();
        let mut keys = BTreeSet::new();
        collect_keys(schema.as_value(), "", &mut keys);

        let mut listed: BTreeSet<_> = FIRST.split_whitespace().map(str::to_owned).collect();
        for (table, keys) in FIRST_IN_TABLES {
            listed.extend(keys.split_whitespace().map(|key| format!("{table}.{key}")));
        }
        listed.extend(LATER.iter().map(|(key, _)| (*key).to_owned()));
        let required = IN_SITE.iter().map(|(key, _)| *key);
        let required = required
            .chain(IN_ORIGIN.iter().map(|(key, _)| *key))
            .chain(IN_ORIGIN_SINCE_TUNNELS.iter().map(|(key, _)| *key))
            .chain(IN_ORIGIN_SINCE_SOCKETS.iter().map(|(key, _)| *key))
            .chain(IN_ORIGIN_SINCE_FOLDERS.iter().map(|(key, _)| *key))
            .chain(IN_SITE_SINCE_RESPONSES.iter().map(|(key, _)| *key))
            .chain(IN_RULE_SINCE_RESPONSES.iter().map(|(key, _)| *key))
            .chain(IN_RULE.iter().map(|(key, _)| *key))
            .chain(IN_RULE_SINCE_SHARED_BODIES.iter().map(|(key, _)| *key))
            .chain(IN_ACCESS.iter().map(|(key, _)| *key))
            .chain(IN_ACCESS_SINCE_CHECKS.iter().map(|(key, _)| *key))
            .chain(IN_ACCESS_SINCE_EXCEPTIONS.iter().map(|(key, _)| *key))
            .chain(IN_ACCESS_SINCE_QUERIES.iter().map(|(key, _)| *key));
        for key in required {
            keys.retain(|inner| !inner.starts_with(&format!("{key}.")));
            listed.insert(key.to_owned());
        }
        assert_eq!(
            keys.difference(&listed).next(),
            None,
            "nodes that do not know this key would refuse all sites: list it as optional or required"
        );
        assert_eq!(listed.difference(&keys).next(), None, "no such key");
        assert!(LATER.is_sorted_by_key(|(_, since)| *since) && LATER[0].1 == 2);
        assert!(LATER.iter().all(|(_, since)| *since <= KEYS));
    }

    #[test]
    fn a_node_gets_only_the_site_keys_that_it_supports() {
        let mut site = Site::new("a", &["a.test"], &["http://o"]);
        let without = site.clone();
        assert_eq!(without.json_for(1), None, "the site uses no newer key");
        site.hsts =
            Some("\"1d\"".parse::<Value>().unwrap()).map(|v| serde_json::from_value(v).unwrap());
        site.http = Some(crate::site::https::PlainHttp::Refuse);
        let first: Site = serde_json::from_slice(&site.json_for(1).unwrap()).unwrap();
        assert_eq!(first, without);
        assert_eq!(site.json_for(KEYS), None);
        assert_eq!(site.json_for(KEYS + 1), None);
    }

    #[test]
    fn a_node_without_buffers_gets_a_valid_site() {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
        let buffers = "buffer = true\nrule = [{ when.methods = ['PUT'], buffer = false }]";
        let new: Site = toml::from_str(&format!("{known}{buffers}")).unwrap();
        let old: Site = serde_json::from_slice(&new.json_for(BUFFER_SINCE - 1).unwrap()).unwrap();
        assert_eq!(old, toml::from_str(known).unwrap());
    }

    #[test]
    fn a_node_that_cannot_strip_cookies_bypasses_the_cache_for_them() {
        let site = |rules: &str| -> Site {
            let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            toml::from_str(&format!("{known}{rules}")).unwrap()
        };
        let new = site(
            "[[rule]]\npath = '/a/'\nstrip_cookies = true\n\
             [[rule]]\npath = '/b/'\nstrip_cookies = true\nttl_override = '1h'",
        );
        let old: Site = serde_json::from_slice(&new.json_for(4).unwrap()).unwrap();
        let expected = "[bypass]\ncookies = ['*']\n[[rule]]\npath = '/b/'\nttl_override = '1h'";
        assert_eq!(old, site(expected));
        old.validated().unwrap();
    }

    #[test]
    fn nodes_of_0_2_0_get_forms_that_they_can_read_or_a_placeholder() {
        let json_for_old = |text: &str| {
            let site: Site =
                toml::from_str(&format!("name = 'a'\nhosts = ['a.test']\n{text}")).unwrap();
            site.check().unwrap();
            serde_json::from_slice::<Value>(&site.json_for(REQUIRED_SINCE).unwrap()).unwrap()
        };
        let old = json_for_old(
            "origins = ['http://o']\nredirect_existing = true\nrule = [{ path = '/a/', static_files = true }]\n\
             redirects = \"/a#b /c\\n/gone 410!\\na.test/x y\u{3000}z,/z,302,true,,,\"",
        );
        assert_eq!(
            old["redirects"],
            "\n/gone /404.html 404!\nhttps://a.test/x%20y%E3%80%80z /z 302"
        );
        assert_eq!(
            (old.get("redirect_existing"), &old["rule"]),
            (None, &json!([]))
        );
        for text in [
            "origins = ['http://o']\npreset = 'app'",
            "origins = ['http://o']\nredirect_existing = false",
            "origins = [{ url = 'https://b.s3.test', s3 = { bucket = 'b' } }]",
            "origins = [{ url = 'http://o', tunnel = 'home' }]",
            "origins = ['http://o']\nrule = [{ path = '/a/', origins = [{ url = 'http://p', http2 = true }] }]",
        ] {
            assert_eq!(json_for_old(text)["origins"], json!([NO_ORIGIN]), "{text}");
        }
    }

    #[test]
    fn a_node_without_responses_conditions_or_limits_gets_a_placeholder() {
        for text in [
            "respond.status = 404",
            "redirects = '/a /b'",
            "origins = ['http://o']\nbody_max = '1MiB'",
            "origins = ['http://o']\nrule = [{ connect_timeout = '1s' }]",
            "origins = ['http://o']\nrule = [{ when.methods = ['PUT'], origins = ['http://p'] }]",
        ] {
            let site: Site =
                toml::from_str(&format!("name = 'a'\nhosts = ['a.test']\n{text}")).unwrap();
            site.check().unwrap();
            let old: Site =
                serde_json::from_slice(&site.json_for(RESPONSES_SINCE - 1).unwrap()).unwrap();
            assert_eq!(old, site.placeholder(), "{text}");
            assert_eq!(site.json_for(RESPONSES_SINCE), None, "{text}");
        }
    }

    #[test]
    fn nested_keys_can_be_removed() {
        let mut site = json!({ "privacy": { "a": 1, "b": 2 }, "rule": [{ "a": 1 }, { "b": 1 }] });
        for (key, was_there) in [
            ("privacy.a", true),
            ("privacy.a", false),
            ("rule.b", true),
            ("none.a", false),
            ("privacy.b.c", false),
        ] {
            assert_eq!(remove(&mut site, key), was_there, "{key}");
        }
        assert_eq!(
            site,
            json!({ "privacy": { "b": 2 }, "rule": [{ "a": 1 }, {}] })
        );
    }

    #[test]
    fn a_node_that_lacks_a_required_key_denies_every_request() {
        for (text, key) in [
            ("[[access]]\naction = 'deny'\npaths = ['/a/']", None),
            ("preset = 'wordpress'", Some("preset")),
            ("maintenance = {}", Some("maintenance")),
            ("[[rule]]\nrewrite = '/b'", Some("rule.rewrite")),
            ("[[access]]\naction = 'challenge'", Some("access.action")),
            (
                "[[access]]\naction = 'deny'\nagents = ['@ai']",
                Some("access.agents"),
            ),
            (
                "[[access]]\naction = 'deny'\npaths = ['*.sql']",
                Some("path patterns"),
            ),
            ("[bypass]\npaths = ['/:user/inbox']", Some("path patterns")),
        ] {
            let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            let site: Site = toml::from_str(&format!("{known}{text}")).unwrap();
            assert_eq!(site.required_key(1), key, "{text}");
            assert_eq!(site.json_for(KEYS), None, "{text}");
            for generation in 1..REQUIRED_SINCE {
                let json = site.json_for(generation);
                assert_eq!(json.is_some(), key.is_some(), "{text}");
                let Some(json) = json else { continue };
                let old: Value = serde_json::from_slice(&json).unwrap();
                assert_eq!(old["access"], json!([{ "action": "deny" }]));
                assert_eq!(old["origins"], json!([NO_ORIGIN]));
                assert_eq!(old.get("private_origins").is_some(), generation >= 3);
            }
        }
    }
}
