//! Access rules: which requests a site serves, limits, or serves only after a login, a signature, a challenge or
//! another service's decision. No I/O.

mod addresses;
mod check;
mod condition;
pub(crate) mod countries;
mod exceptions;
pub mod htpasswd;
mod limit;
mod protection;
pub mod signed;

use http::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    host::host_error,
    quantity::{Bytes, Span},
};

pub(super) use self::check::check_identity_conditions;
pub use self::{
    addresses::{Addresses, SEARCH_ENGINES},
    check::{OnError, Protocol, Remember, Scope},
    condition::Condition,
    exceptions::Exceptions,
    limit::{Count, Per, Rate},
    protection::lifted_protections,
};
use super::{
    content::Content,
    field_error::{FieldError, TEXT_BYTES_MAX, bounded, each, patterns},
    headers::{self, HeaderSetting, HeaderSettings},
    keys::{CHECKS_SINCE, QUERIES_SINCE, SECRET, SHOWN, UNLESS_ALLOWING, URL},
    origin::Origin,
    path_pattern::{DecodedPath, PathPattern},
    secret,
};

/// The value in [`Access::countries`] for addresses with an unknown country.
pub const UNKNOWN_COUNTRY: &str = "??";
/// The value in [`Access::agents`] that stands for [`AI_CRAWLERS`].
const AI: &str = "@ai";
/// Crawlers that collect text for AI products, one per line. Source: see `data/README.md`.
const AI_CRAWLERS: &str = include_str!("../data/ai-crawlers.txt");
/// Default of [`Access::difficulty`]: about 130,000 hashes, or a second on a slow phone.
pub const DIFFICULTY_DEFAULT: u8 = 17;
/// Bounds of [`Access::difficulty`]. More would keep a phone busy for minutes.
const DIFFICULTIES: std::ops::RangeInclusive<u8> = 1..=24;
/// Maximum number of [`Access::keys`], because each is tried for every request.
const KEYS_MAX: usize = 8;

/// `[[site.access]]`: which requests are served. A rule applies to requests that match all of its lists; an absent list
/// matches every request. Rules apply from top to bottom: `allow` ends the list, and any other action refuses the
/// request or passes it to the next rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Access {
    /// [`"allow"`, `"deny"`, `"limit"`, `"challenge"`, `"login"` or `"signed"`](../access.md); or
    /// [`"check"`](../checks.md). Required.
    #[schemars(extend("key" = SHOWN))]
    pub action: Action,
    /// For `deny`: the status, 403 or 451. Default: `403`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub status: Option<u16>,
    /// [Paths](../rules.md#paths), which are normalised before they are compared. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = UNLESS_ALLOWING))]
    pub paths: Condition<Vec<String>>,
    /// Methods. `GET` includes `HEAD`. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = SHOWN))]
    pub methods: Condition<Vec<String>>,
    /// Networks of the client's address, or `"@search"` for search engines. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = SHOWN))]
    pub addresses: Condition<Vec<Addresses>>,
    /// A file on each edge with more networks, one per line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub addresses_file: Option<String>,
    /// ISO country codes of the client's address; `"??"` for unknown. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = SHOWN))]
    pub countries: Condition<Vec<String>>,
    /// Hosts of the site, such as `staging.example.com` or `*.example.com`. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = UNLESS_ALLOWING.required(7)))]
    pub hosts: Condition<Vec<String>>,
    /// Parts of `User-Agent`, in any case, or `"@ai"` for well-known AI crawlers. Default: all.
    #[serde(default, skip_serializing_if = "Condition::is_absent")]
    #[schemars(extend("key" = UNLESS_ALLOWING.required(7)))]
    pub agents: Condition<Vec<String>>,
    /// A table of request headers that must all match: a value, a prefix with `*`, `true` for any value, `false` for
    /// none. Default: all.
    #[serde(
        default,
        deserialize_with = "names_or_table",
        skip_serializing_if = "Condition::is_absent"
    )]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub headers: Condition<HeaderSettings>,
    /// A table of [query parameters](../access.md#query-parameters) that must all match, with values as for `headers`.
    /// Default: all.
    #[serde(
        default,
        deserialize_with = "names_or_table",
        skip_serializing_if = "Condition::is_absent"
    )]
    #[schemars(extend("key" = SECRET.required(QUERIES_SINCE)))]
    pub query: Condition<HeaderSettings>,
    /// For `deny`, `limit` and `challenge`: the `addresses`, `countries`, `agents` and `paths` that [skip this
    /// rule](../access.md#exceptions).
    #[serde(default, skip_serializing_if = "Exceptions::is_empty")]
    #[schemars(extend("key" = SECRET.required(15)))]
    pub except: Exceptions,
    /// For `limit`: requests per period of at most a day, such as `"10/s"` or `"5/10m"`. Required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub rate: Option<Rate>,
    /// For `limit`: how many requests may come at once. Default: the number in `rate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub burst: Option<u32>,
    /// For `limit`: who shares a counter: `"address"`, `"site"` or `"header:NAME"`. Default: `"address"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub per: Option<Per>,
    /// For `limit` and `check`: which requests count: `"all"` or `"misses"`. Default: `"all"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub count: Option<Count>,
    /// For `login`: the users, in the format of `htpasswd`. Required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub users: Option<Content>,
    /// For `signed`: up to 8 keys. For `check` with CrowdSec: its one API key. Required.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SECRET.required(7)))]
    pub keys: Vec<Content>,
    /// For `signed`: whether Bunny's [older tokens](access.md#signed-links) are accepted. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub legacy: bool,
    /// For `challenge`: bits of work, 1 to 24. Each doubles the time. Default: `17`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(7)))]
    pub difficulty: Option<u8>,
    /// For `check`: the service's URL, or a table with `url`, `host`, `sni`, `http2` and `tunnel`. Required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL.required(CHECKS_SINCE)))]
    pub service: Option<Origin>,
    /// For `check`: `"forward"` or `"crowdsec"`. Default: `"forward"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(CHECKS_SINCE)))]
    pub protocol: Option<Protocol>,
    /// For `check`: headers of the service's response that the origin gets. Visitors cannot send them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN.required(CHECKS_SINCE)))]
    pub copy: Vec<String>,
    /// For `check`: the path or URL to which browsers are redirected instead of a 401. It may contain `{url}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL.required(CHECKS_SINCE)))]
    pub sign_in: Option<String>,
    /// For `check`: a table with `for` (at most a day), `cookies` (names; a final `*` matches any ending) and `scope`
    /// (`"url"` or `"rule"`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SECRET.required(CHECKS_SINCE)))]
    pub remember: Option<Remember>,
    /// For `check`: the time for the service to respond, at most a minute. Default: `"3s"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(CHECKS_SINCE)))]
    pub timeout: Option<Span>,
    /// For `check`: `"deny"` with 503, or `"allow"`, while the service fails. Default: `"deny"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(CHECKS_SINCE)))]
    pub on_error: Option<OnError>,
    /// For `check` with CrowdSec: how much of a request body is inspected, at most 1 MiB. Default: `"64KiB"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN.required(CHECKS_SINCE)))]
    pub body_max: Option<Bytes>,
}

/// The action of an access rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Action {
    /// The request is served, and no later rule applies.
    Allow,
    /// The request is refused.
    Deny,
    /// Requests beyond a rate get 429.
    Limit,
    /// The request needs a user name and a password.
    Login,
    /// The request needs a signed link.
    Signed,
    /// The browser must solve a proof of work first.
    Challenge,
    /// Another service decides.
    Check,
}

/// Reads a table of headers, or a list of names that match with any value, as in `bypass.headers`.
fn names_or_table<'de, D: serde::Deserializer<'de>>(
    value: D,
) -> Result<Condition<HeaderSettings>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "expected a table such as { name = \"value\" }, or a list of names"
    )]
    enum Written {
        Table(HeaderSettings),
        Names(Vec<String>),
    }
    let entries = match Written::deserialize(value)? {
        Written::Table(table) => table,
        Written::Names(names) => (names.into_iter())
            .map(|name| (name, HeaderSetting::Flag(true)))
            .collect(),
    };
    Ok(Condition {
        entries,
        is_written: true,
    })
}

impl Access {
    /// Returns the response status for a denied request.
    pub fn denied_with(&self) -> u16 {
        self.status.unwrap_or(403)
    }

    /// Checks whether the rule's conditions or exceptions depend on the visitor's address.
    pub fn selects_by_address(&self) -> bool {
        self.has_address_condition()
            || !self.except.addresses.is_empty()
            || !self.except.countries.is_empty()
    }

    /// Checks whether the rule may need the visitor's country. A signed link can name countries.
    pub fn uses_countries(&self) -> bool {
        !self.countries.is_empty()
            || !self.except.countries.is_empty()
            || self.action == Action::Signed
    }

    /// Checks whether the rule's conditions depend on the visitor's address.
    pub fn has_address_condition(&self) -> bool {
        !self.addresses.is_empty() || self.addresses_file.is_some() || !self.countries.is_empty()
    }

    /// Checks whether the rule's conditions depend only on the URL and the method.
    pub fn is_for_everybody(&self) -> bool {
        !self.selects_by_address()
            && self.headers.is_empty()
            && self.agents.is_empty()
            && self.except.agents.is_empty()
    }

    /// Checks whether the rule's conditions depend only on the host and the path.
    pub fn is_for_whole_paths(&self) -> bool {
        self.is_for_everybody()
            && self.methods.is_empty()
            && self.query.is_empty()
            && self.except.is_empty()
    }

    /// Checks whether the rule's paths include that of `target`, as it is written. Compiles the patterns.
    pub fn has_path(&self, target: &str) -> bool {
        let path = DecodedPath::new(target.split('?').next().unwrap_or_default().as_bytes());
        let matches = |own: &String| PathPattern::new(own).matches(&path);
        self.paths.is_empty() || self.paths.iter().any(matches)
    }

    /// Checks whether a URL has a token in a format that this rule accepts.
    pub fn has_token(&self, url: &[u8]) -> bool {
        signed::has_token(url, self.legacy)
    }

    /// Returns a condition of an `allow` rule that was left empty. Such a rule matches nobody.
    pub fn blank_condition(&self) -> Option<&'static str> {
        let is_blank = |value: &HeaderSetting| secret::is_placeholder(&value.to_string());
        let has_file = self.addresses_file.is_some();
        let conditions = [
            ("access.paths", self.paths.is_blank()),
            ("access.methods", self.methods.is_blank()),
            ("access.addresses", self.addresses.is_blank() && !has_file),
            ("access.countries", self.countries.is_blank()),
            ("access.hosts", self.hosts.is_blank()),
            ("access.agents", self.agents.is_blank()),
            ("access.headers", self.headers.is_blank()),
            ("access.headers", self.headers.values().any(is_blank)),
            ("access.query", self.query.is_blank()),
            ("access.query", self.query.values().any(is_blank)),
        ];
        let (field, _) = conditions.into_iter().find(|(_, is_blank)| *is_blank)?;
        (self.action == Action::Allow).then_some(field)
    }

    /// Returns [`Self::agents`] with `@ai` replaced by its names.
    pub fn agent_names(&self) -> impl Iterator<Item = &str> {
        let lists = self
            .agents
            .iter()
            .map(|name| if name == AI { AI_CRAWLERS } else { name });
        lists.flat_map(str::lines)
    }

    pub(super) fn check(&self) -> Result<(), FieldError> {
        self.check_action()?;
        self.check_service()?;
        for exception in self.except.rules() {
            exception
                .check()
                .map_err(|(_, reason)| ("access.except", reason))?;
        }
        if let Some(mistake) = self.except.mistake(&self.paths) {
            return Err(("access.except", mistake));
        }
        patterns("access.paths", &self.paths)?;
        bounded("access.methods", &self.methods)?;
        bounded("access.addresses", &self.addresses)?;
        bounded("access.countries", &self.countries)?;
        bounded("access.hosts", &self.hosts)?;
        bounded("access.agents", &self.agents)?;
        headers::check("access.headers", &self.headers)?;
        self.check_query()?;
        each("access.hosts", &self.hosts, "a host name", |host| {
            host_error(host).is_none()
        })?;
        let is_agent = |name: &str| {
            let is_text = !name.contains(|c: char| c.is_control() || "*|".contains(c));
            name == AI
                || is_text
                    && !name.starts_with(['@', '~', '^'])
                    && (1..=TEXT_BYTES_MAX).contains(&name.trim().len())
        };
        let wanted = "plain text from a User-Agent such as \"GPTBot\", nor \"@ai\"";
        each("access.agents", &self.agents, wanted, is_agent)?;
        let is_method = |name: &str| {
            Method::from_bytes(name.as_bytes()).is_ok()
                && !name.bytes().any(|b| b.is_ascii_lowercase())
        };
        let wanted = "a method such as \"POST\" (in upper case)";
        each("access.methods", &self.methods, wanted, is_method)?;
        let is_country = |code: &str| {
            code == UNKNOWN_COUNTRY
                || (code.len() == 2 && code.bytes().all(|b| b.is_ascii_uppercase()))
        };
        let wanted = "a country such as \"FR\", nor \"??\" for unknown";
        each("access.countries", &self.countries, wanted, is_country)
    }

    fn check_query(&self) -> Result<(), FieldError> {
        let names = Vec::from_iter(self.query.keys().cloned());
        bounded("access.query", &names)?;
        let wanted = "a parameter's name; write query = { action = \"history\" }";
        each("access.query", &names, wanted, |name| {
            (1..=TEXT_BYTES_MAX).contains(&name.len()) && !name.contains(['=', '&', '?', '*'])
        })?;
        let values = Vec::from_iter(self.query.values().map(ToString::to_string));
        let wanted = "a parameter's value, or a prefix with one * at its end";
        each("access.query", &values, wanted, |value| {
            let prefix = value.strip_suffix('*').unwrap_or(value);
            value.len() <= TEXT_BYTES_MAX && !prefix.contains('*')
        })
    }

    /// Checks the keys that belong to some actions only.
    fn check_action(&self) -> Result<(), FieldError> {
        use Action::{Challenge, Check, Deny, Limit, Login, Signed};
        // Each key has its actions, and an example if the first of them requires it.
        #[rustfmt::skip]
        let keys: [(_, &[Action], _, _); _] = [
            ("access.status", &[Deny], self.status.is_some(), None),
            ("access.except", &[Deny, Limit, Challenge], !self.except.is_empty(), None),
            ("access.rate", &[Limit], self.rate.is_some(), Some("\"10/s\"")),
            ("access.burst", &[Limit], self.burst.is_some(), None),
            ("access.per", &[Limit], self.per.is_some(), None),
            ("access.count", &[Limit, Check], self.count.is_some(), None),
            ("access.users", &[Login], self.users.is_some(), Some("{ file = \"htpasswd\" }")),
            ("access.keys", &[Signed, Check], !self.keys.is_empty(), Some("[{ file = \"link.key\" }]")),
            ("access.legacy", &[Signed], self.legacy, None),
            ("access.difficulty", &[Challenge], self.difficulty.is_some(), None),
            ("access.service", &[Check], self.service.is_some(), Some("\"http://10.0.0.9:4180/oauth2/auth\"")),
            ("access.protocol", &[Check], self.protocol.is_some(), None),
            ("access.copy", &[Check], !self.copy.is_empty(), None),
            ("access.sign_in", &[Check], self.sign_in.is_some(), None),
            ("access.remember", &[Check], self.remember.is_some(), None),
            ("access.timeout", &[Check], self.timeout.is_some(), None),
            ("access.on_error", &[Check], self.on_error.is_some(), None),
            ("access.body_max", &[Check], self.body_max.is_some(), None),
        ];
        let quoted = |action: &Action| format!("\"{action:?}\"").to_lowercase();
        for (field, actions, is_set, example) in keys {
            if is_set && !actions.contains(&self.action) {
                let names = Vec::from_iter(actions.iter().map(quoted)).join(" or ");
                return Err((field, format!("only possible with action = {names}")));
            }
            if let Some(example) = example.filter(|_| !is_set && actions[0] == self.action) {
                let name = quoted(&self.action);
                let reason = format!("required with action = {name}; for example {example}");
                return Err((field, reason));
            }
        }
        if let Some(status) = self.status.filter(|status| !matches!(status, 403 | 451)) {
            return Err(("access.status", format!("must be 403 or 451, not {status}")));
        }
        if self.burst == Some(0) {
            return Err(("access.burst", "must be at least 1".to_owned()));
        }
        if let Some(bits) = self.difficulty.filter(|bits| !DIFFICULTIES.contains(bits)) {
            return Err(("access.difficulty", format!("must be 1 to 24, not {bits}")));
        }
        self.check_secrets()
    }

    fn check_secrets(&self) -> Result<(), FieldError> {
        if let Some(users) = &self.users
            && let Some(text) = users.check_secret("access.users")?
        {
            htpasswd::parse(text).map_err(|reason| ("access.users", reason))?;
        }
        if self.keys.len() > KEYS_MAX {
            return Err((
                "access.keys",
                format!("{} keys, at most {KEYS_MAX}", self.keys.len()),
            ));
        }
        for key in &self.keys {
            let text = key.check_secret("access.keys")?;
            if text.is_some_and(|text| text.trim().lines().count() != 1) {
                let reason =
                    "a key must be one line of text; create one with `openssl rand -hex 32`";
                return Err(("access.keys", reason.to_owned()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ai_stands_for_crawlers_and_agents_but_not_search_engines() {
        let rule: Access = toml::from_str("action = 'deny'\nagents = ['@ai']").unwrap();
        let is_listed = |agent: &str| rule.agent_names().any(|name| agent.contains(name));
        for agent in [
            "meta-webindexer/1.1",
            "Amzn-SearchBot/0.1",
            "Google-Agent",
            "Gemini-Deep-Research",
        ] {
            assert!(is_listed(agent), "{agent}");
        }
        assert!(!is_listed("Googlebot/2.1") && !is_listed("facebookexternalhit/1.1"));
    }
}
