//! A site as the nodes of earlier releases get it: without the optional [keys](super::keys) that they do not know, or
//! as a placeholder if they lack a required one. No I/O.

use serde_json::{Value, json};

use super::{
    Site,
    access::{Access, Action, Addresses},
    content::Content,
    keys::{
        AUTO_SHIELD_SINCE, KEYS, MORE_FORMS_SINCE, PREFETCH_SINCE, QUERIES_SINCE,
        STRIP_COOKIES_SINCE, newest_generation,
    },
    origin::Origin,
    preset::Preset,
    private_origins::PrivateOrigins,
    redirects::Redirects,
    rules::{PathRule, Shield},
};

/// The generation of 0.2.0, the first with required keys.
const REQUIRED_SINCE: u32 = 7;
/// The generation of 0.3.0, whose edges take part in a recovery.
const KEYS_OF_0_3: u32 = 14;
/// The first generation that knows sites without origins.
const RESPONSES_SINCE: u32 = 18;
/// Maximum size of the redirects that earlier control planes can store.
const EARLIER_REDIRECTS_BYTES_MAX: usize = 1_000 << 10;
/// The origin of a placeholder. Edges never connect to it, because the placeholder forbids private origins.
const NO_ORIGIN: &str = "http://127.0.0.1:1";

impl Site {
    /// Returns the oldest generation that knows all required keys of this site. It serializes the site, so keep the
    /// result for requests.
    pub fn required_generation(&self) -> u32 {
        self.required(&json!(self))
            .last()
            .map_or(1, |(since, _)| *since)
    }

    /// Returns a key of this site that nodes of `generation` do not know and must not ignore.
    pub fn required_key(&self, generation: u32) -> Option<&'static str> {
        if generation >= newest_generation() {
            return None;
        }
        let mut required = self.required(&json!(self)).into_iter();
        required.find_map(|(since, name)| (since > generation).then_some(name))
    }

    /// Returns the required keys and values that this site uses, by their generation. `json` is the site.
    fn required(&self, json: &Value) -> Vec<(u32, &'static str)> {
        let keys = KEYS
            .iter()
            .filter(|(name, key)| key.is_required && has(json, name));
        let keys = keys.map(|(name, key)| (key.since, name.as_str()));
        let mut required = Vec::from_iter(self.required_values().chain(keys));
        required.sort_by_key(|(since, _)| *since);
        required
    }

    /// Returns the values that older nodes would refuse or misread, although they know the key.
    fn required_values(&self) -> impl Iterator<Item = (u32, &'static str)> {
        let is_old = |rule: &Access| matches!(rule.action, Action::Allow | Action::Deny);
        let has_new_action = !self.access.iter().all(is_old);
        let has_search =
            (self.access.iter()).any(|rule| rule.addresses.contains(&Addresses::Search));
        let is_app = self.preset == Some(Preset::App);
        let keeps_pages = self.redirect_existing == Some(false);
        let redirects = self.redirects.as_ref().and_then(Content::text);
        let is_long = redirects.is_some_and(|text| text.len() > EARLIER_REDIRECTS_BYTES_MAX);
        let has_own_host = |origin: &Origin| {
            (origin.s3.as_ref()).is_some_and(|bucket| bucket.is_in(origin.bucket_host()))
        };
        let has_bucket_host = self.all_origins().any(has_own_host);
        let has_no_origin = self.origins.is_empty();
        let values = [
            (has_new_action, REQUIRED_SINCE, "access.action"),
            (self.has_patterns(), REQUIRED_SINCE, "path patterns"),
            (is_app, MORE_FORMS_SINCE, "the preset app"),
            (keeps_pages, MORE_FORMS_SINCE, "redirect_existing"),
            (
                is_long,
                MORE_FORMS_SINCE,
                "more than 1,000 KiB of redirects",
            ),
            (
                has_bucket_host,
                MORE_FORMS_SINCE,
                "a bucket's name in the host",
            ),
            (has_search, QUERIES_SINCE, "access.addresses"),
            (!self.prefetches(), PREFETCH_SINCE, "prefetch"),
            (has_no_origin, RESPONSES_SINCE, "a site without origins"),
        ];
        (values.into_iter()).filter_map(|(is_used, since, name)| is_used.then_some((since, name)))
    }

    /// Returns the site as JSON for nodes that know keys up to `generation`; `None` if they can have it unchanged.
    pub fn json_for(&self, generation: u32) -> Option<Vec<u8>> {
        let json = json!(self);
        if self
            .required(&json)
            .iter()
            .all(|(since, _)| *since <= generation)
        {
            return self.json_without_later(json, generation);
        }
        let placeholder = self.placeholder();
        let json = placeholder.json_without_later(json!(placeholder), generation);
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

    /// Returns `site`, which is this one, without the optional keys newer than `generation`; `None` if it has no such keys.
    fn json_without_later(&self, mut site: Value, generation: u32) -> Option<Vec<u8>> {
        let mut is_less = false;
        for (name, _) in KEYS.iter().filter(|(_, key)| key.since > generation) {
            is_less |= remove(&mut site, name);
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
        if generation < STRIP_COOKIES_SINCE && self.rule.iter().any(PathRule::strips_cookies) {
            // An older node without `strip_cookies` would send cookies to the origin and cache the response, so make it
            // bypass the cache for requests with cookies.
            site["bypass"]["cookies"] = json!(["*"]);
        }
        is_less.then(|| site.to_string().into_bytes())
    }
}

/// Checks whether a dotted key is set.
fn has(value: &Value, key: &str) -> bool {
    match (value, key.split_once('.')) {
        (Value::Array(tables), _) => tables.iter().any(|table| has(table, key)),
        (table, None) => table.get(key).is_some(),
        (table, Some((first, rest))) => has(&table[first], rest),
    }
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
    use super::*;

    #[test]
    fn a_node_gets_only_the_site_keys_that_it_supports() {
        let mut site = Site::new("a", &["a.test"], &["http://o"]);
        let without = site.clone();
        assert_eq!(without.json_for(1), None, "the site uses no newer key");
        site.hsts =
            Some("\"1d\"".parse::<Value>().unwrap()).map(|v| serde_json::from_value(v).unwrap());
        site.http = Some(crate::https::PlainHttp::Refuse);
        let first: Site = serde_json::from_slice(&site.json_for(1).unwrap()).unwrap();
        assert_eq!(first, without);
        assert_eq!(site.json_for(newest_generation()), None);
        assert_eq!(site.json_for(newest_generation() + 1), None);
    }

    #[test]
    fn a_node_without_buffers_gets_a_valid_site() {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
        let buffers = "buffer = true\nrule = [{ when.methods = ['PUT'], buffer = false }]";
        let new: Site = toml::from_str(&format!("{known}{buffers}")).unwrap();
        let old: Site =
            serde_json::from_slice(&new.json_for(KEYS["buffer"].since - 1).unwrap()).unwrap();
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
            assert_eq!(site.json_for(newest_generation()), None, "{text}");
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
