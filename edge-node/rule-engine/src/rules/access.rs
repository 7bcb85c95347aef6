//! The access rules of a site: which of them match a request.

pub mod address_file;
mod query;

use std::{net::IpAddr, sync::atomic::AtomicBool, time::Duration};

use aho_corasick::AhoCorasick;
use http::{HeaderMap, HeaderValue, Method, header};
use runtime::{forwarded::HeaderSource, request_error::Kind};
use settings::host::matches_any;
use site::{
    Site,
    access::{Access, Action, Addresses, Per, UNKNOWN_COUNTRY},
    headers::HeaderSetting,
    path_pattern::{DecodedPath, PathPattern},
    redirects::RequestUrl,
    rules::RULES_MAX,
};

use self::address_file::{AddressFile, is_search_engine};
use super::path::{LaxPatterns, PathForms};
use crate::forward;

/// The access rules of a site, compiled.
#[derive(Debug)]
pub struct AccessList {
    rules: Vec<AccessRule>,
    /// The headers that the rules copy from access services.
    identity: Vec<String>,
    /// The rules with a firewall, one bit for each.
    firewalls: u128,
}

/// An access rule, compiled.
#[derive(Debug)]
pub struct AccessRule {
    /// The rule as it is written in the site.
    pub written: Access,
    /// A hash of the site's name and the rule, so that counters and logins outlast other changes of the site.
    pub id: u128,
    /// Whether the rule's service has allowed a request, which shows that its URL is right.
    pub has_allowed: AtomicBool,
    paths: Vec<PathPattern>,
    lax_paths: LaxPatterns,
    agents: Option<AhoCorasick>,
    file: Option<AddressFile>,
    /// The requests that skip this rule.
    exceptions: Vec<Self>,
    /// Whether this is an `allow` rule with an empty condition, which matches nobody.
    is_blank: bool,
}

/// The properties of a request that access rules use.
#[derive(Clone, Copy, Debug)]
pub struct AccessRequest<'a> {
    /// The path.
    pub path: &'a PathForms<'a>,
    /// The method.
    pub method: &'a Method,
    /// The visitor's URL.
    pub url: RequestUrl<'a>,
    /// The query, without the question mark.
    pub query: Option<&'a str>,
    /// The headers; at least those that [`AccessList::headers`] names.
    pub headers: &'a HeaderMap,
    /// The client's address. If it is unknown, no rule about addresses or countries matches.
    pub client: Option<IpAddr>,
}

/// Why an access rule refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRefusal {
    /// The visitor must wait this long.
    Limited(Duration),
    /// The visitor must solve a challenge of this difficulty.
    Challenge(u8),
    /// The visitor must solve a challenge, because the origin is overloaded.
    OverloadChallenge,
    /// Any other error.
    Other(Kind),
}

impl AccessRefusal {
    /// Returns the kind of error that the visitor gets.
    pub fn kind(self) -> Kind {
        match self {
            Self::Limited(_) => Kind::RateLimited,
            Self::Challenge(_) | Self::OverloadChallenge => Kind::Challenge,
            Self::Other(kind) => kind,
        }
    }
}

/// The origin servers for which a rule matches a request. An edge cannot tell how its origin reads a path, so it applies
/// the rules for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Servers {
    None,
    /// Those that ignore letter case, and also the end of a path.
    Lax,
    /// Those that ignore letter case.
    IgnoringCase,
    All,
}

/// A path that the origin gets in place of the visitor's.
#[derive(Debug)]
pub(super) struct Substitute<'a> {
    /// The path as the site's rules have it, with its placeholders.
    pub template: DecodedPath<'a>,
    /// Whether a request for this path gets the same file. If not, only the rules that name the path concern the file.
    pub is_own_url: bool,
}

/// The decision of a site's rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessVerdict {
    /// The request is served, if it passes its [`Checks`].
    #[default]
    Serve,
    /// The requested object is taken down.
    TakenDown {
        /// The index of the takedown.
        index: usize,
    },
    /// The path is too long for the rules to be applied.
    TooLong,
    /// The site is in maintenance.
    Maintenance,
    /// The request is denied.
    Deny {
        /// The response status: 403 or 451.
        status: u16,
        /// The index of the rule.
        rule: usize,
    },
}

/// The conditions under which a request is served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checks {
    /// The limits, logins, signed links, challenges and services that apply: one bit for each rule.
    rules: u128,
    /// Whether other visitors may be refused the response, so that shared caches downstream must not store it.
    pub is_private: bool,
}

const _: () = assert!(RULES_MAX <= u128::BITS as usize);

impl Checks {
    /// Checks whether no rule applies.
    pub fn is_empty(self) -> bool {
        self.rules == 0
    }

    /// Returns the rules that are not among `passed`.
    #[must_use]
    pub fn without(self, passed: Self) -> Self {
        Self {
            rules: self.rules & !passed.rules,
            ..self
        }
    }

    /// Returns the rules that are also among `others`.
    pub(super) fn among(self, others: Self) -> Self {
        Self {
            rules: self.rules & others.rules,
            ..others
        }
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self {
            rules: self.rules | other.rules,
            is_private: self.is_private || other.is_private,
        }
    }
}

impl AccessList {
    /// Compiles the rules of `site`, which has been validated.
    pub(super) fn new(site: &Site) -> Self {
        let compile = |rule| AccessRule::new(&site.name, rule);
        Self {
            rules: site.access.iter().map(compile).collect(),
            firewalls: (site.access.iter().enumerate())
                .map(|(index, rule)| u128::from(rule.is_crowdsec()) << index)
                .sum(),
            identity: site
                .access
                .iter()
                .flat_map(|rule| rule.copy.clone())
                .collect(),
        }
    }

    /// Checks whether only an access service may set a header.
    pub fn is_identity(&self, name: &str) -> bool {
        (self.identity.iter()).any(|own| forward::is_same_name(own, name))
    }

    /// Checks whether a request has such a header.
    pub fn has_identity(&self, request: &impl HeaderSource) -> bool {
        !self.identity.is_empty() && request.names().any(|name| self.is_identity(name))
    }

    /// Applies the rules to the visitor's path, or to a `substitute` for it. `country` is called only if a rule that
    /// otherwise matches needs it, and returns `None` for an unknown country.
    pub(super) fn evaluate<'a>(
        &self,
        visit: AccessRequest<'_>,
        substitute: Option<&Substitute<'_>>,
        country: impl Fn(IpAddr) -> Option<&'a str>,
    ) -> (AccessVerdict, Checks) {
        let mut checks = Checks::default();
        // The servers for which an `allow` rule has ended the list: for this visitor, and for everybody.
        let mut allowed = Servers::None;
        let mut open = Servers::None;
        let mut allows_some = false;
        for (index, rule) in self.rules.iter().enumerate() {
            let servers = rule.servers_for(visit);
            if rule.written.action == Action::Allow {
                if servers > allowed && rule.has_visitor(visit, &country) {
                    allowed = servers;
                }
                if rule.written.is_for_everybody() && !rule.is_blank {
                    open = open.max(servers);
                }
                if open == Servers::All {
                    break;
                }
                allows_some |= servers > Servers::None;
                continue;
            }
            if servers <= open
                || substitute.is_some_and(|path| !rule.protects(visit, path, allows_some))
            {
                continue;
            }
            // The rules after this visitor's `allow` still decide whether others are refused.
            checks.is_private |= rule.is_private();
            let excepts = |own: &AccessRule| {
                own.servers_for(visit) >= servers && own.has_visitor(visit, &country)
            };
            if servers <= allowed
                || !rule.has_visitor(visit, &country)
                || rule.exceptions.iter().any(excepts)
            {
                continue;
            }
            if rule.written.action == Action::Deny {
                let status = rule.written.denied_with();
                return (
                    AccessVerdict::Deny {
                        status,
                        rule: index,
                    },
                    checks,
                );
            }
            checks.rules |= 1 << index;
        }
        (AccessVerdict::Serve, checks)
    }

    /// Returns the rules in `checks`, each with its index.
    pub fn selected(&self, checks: Checks) -> impl Iterator<Item = (usize, &AccessRule)> + Clone {
        self.rules
            .iter()
            .enumerate()
            .filter(move |(index, _)| checks.rules >> index & 1 == 1)
    }

    /// Returns the rate limits among `checks`.
    pub(crate) fn limits_among(&self, checks: Checks) -> Checks {
        let limits = self
            .selected(checks)
            .filter(|(_, rule)| rule.written.action == Action::Limit);
        Checks {
            rules: limits.fold(0, |rules, (index, _)| rules | 1 << index),
            ..checks
        }
    }

    /// Returns the firewalls among all rules.
    pub(super) fn firewalls(&self) -> Checks {
        Checks {
            rules: self.firewalls,
            is_private: false,
        }
    }

    /// Returns the rules that ask for signed links.
    pub fn signed(&self) -> impl Iterator<Item = &AccessRule> {
        self.rules
            .iter()
            .filter(|rule| rule.written.action == Action::Signed)
    }

    /// Checks whether any rule's paths include only one of two paths.
    pub(super) fn tells_apart(&self, one: &PathForms<'_>, other: &PathForms<'_>) -> bool {
        let exceptions = self.rules.iter().flat_map(|rule| &rule.exceptions);
        let mut rules = self.rules.iter().chain(exceptions);
        rules.any(|rule| rule.has_path(one) != rule.has_path(other))
    }

    /// Returns the address lists in files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &AddressFile> {
        self.rules.iter().filter_map(|rule| rule.file.as_ref())
    }

    /// Returns the names of the request headers that the rules read.
    pub(super) fn headers(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for AccessRule { written: rule, .. } in &self.rules {
            names.extend(rule.headers.keys().map(String::as_str));
            if let Some(Per::Header(name)) = &rule.per {
                names.push(name.as_str());
            }
            if !rule.methods.is_empty() {
                names.extend(forward::METHOD_OVERRIDES);
            }
            if !rule.agents.is_empty() || !rule.except.agents.is_empty() {
                names.push("user-agent");
            }
            if rule.action == Action::Challenge {
                names.extend(["user-agent", "cookie"]);
            }
        }
        names
    }
}

impl AccessRule {
    pub(super) fn new(site: &str, rule: &Access) -> Self {
        let text = serde_json::to_vec(&(site, rule)).expect("sites are plain data with text keys");
        let id = *blake3::hash(&text)
            .as_bytes()
            .first_chunk()
            .expect("a hash has 32 bytes");
        let agents = || {
            let built = AhoCorasick::builder()
                .ascii_case_insensitive(true)
                .build(rule.agent_names());
            built.expect("the names are few and short")
        };
        let paths = Vec::from_iter(rule.paths.iter().map(|path| PathPattern::new(path)));
        Self {
            id: u128::from_le_bytes(id),
            has_allowed: AtomicBool::new(false),
            lax_paths: LaxPatterns::new(&paths),
            paths,
            agents: (!rule.agents.is_empty()).then(agents),
            file: (rule.addresses_file.as_deref())
                .map(|path| AddressFile::new(path, rule.action != Action::Allow)),
            exceptions: rule
                .except
                .rules()
                .iter()
                .map(|own| Self::new(site, own))
                .collect(),
            is_blank: rule.blank_condition().is_some(),
            written: rule.clone(),
        }
    }

    /// Checks whether the rule's paths include `path`, for some server.
    pub(super) fn has_path(&self, path: &PathForms<'_>) -> bool {
        self.servers_for_path(path) > Servers::None
    }

    /// Returns the servers for which the rule's paths include `path`. An `allow` rule needs every form of it to match.
    fn servers_for_path(&self, path: &PathForms<'_>) -> Servers {
        let mut patterns = self.paths.iter();
        let lax = &self.lax_paths;
        if self.paths.is_empty() {
            Servers::All
        } else if self.written.action == Action::Allow {
            if patterns.any(|own| path.all_match(own)) {
                Servers::All
            } else if path.forms().all(|form| lax.match_in_any_case(form)) {
                Servers::IgnoringCase
            } else if path.forms().all(|form| lax.match_directory_name(form)) {
                Servers::Lax
            } else {
                Servers::None
            }
        } else if !lax.cover(path) {
            Servers::None
        } else if patterns.any(|own| path.any_matches(own)) {
            Servers::All
        } else if path.forms().any(|form| lax.match_in_any_case(form)) {
            Servers::IgnoringCase
        } else {
            Servers::Lax
        }
    }

    /// Applies the conditions that are the same for all visitors of a URL.
    fn servers_for(&self, visit: AccessRequest<'_>) -> Servers {
        let rule = &self.written;
        let stops_robots = rule.action == Action::Challenge
            || rule.action != Action::Allow && self.agents.is_some();
        let is_match = self.has_method(visit)
            && query::matches(&rule.query, visit.query, rule.action != Action::Allow)
            && (rule.hosts.is_empty() || matches_any(visit.url.host, &rule.hosts))
            && !(stops_robots && visit.path.forms().all(is_for_robots));
        if is_match {
            self.servers_for_path(visit.path)
        } else {
            Servers::None
        }
    }

    /// Checks the rule's methods. An `allow` rule needs all that a server may take the request for, and others one.
    fn has_method(&self, visit: AccessRequest<'_>) -> bool {
        let rule = &self.written;
        let is_listed = |method: &[u8]| {
            let is = |name: &str| method.eq_ignore_ascii_case(name.as_bytes());
            (rule.methods.iter()).any(|own| is(own) || own == "GET" && is("HEAD"))
        };
        let mut methods = forward::methods(visit.method, visit.headers);
        if rule.methods.is_empty() {
            true
        } else if rule.action == Action::Allow {
            methods.all(is_listed)
        } else {
            methods.any(is_listed)
        }
    }

    /// Checks whether the rule, which matches a substitute path, also applies under the visitor's URL. `allows_some`
    /// tells whether an earlier rule opens that path to some visitors.
    fn protects(&self, visit: AccessRequest<'_>, path: &Substitute<'_>, allows_some: bool) -> bool {
        // Denying everybody all paths that a rewrite can give makes them internal, as `internal` does in nginx.
        let is_internal = || {
            let covers_template = |own: &PathPattern| {
                let own = LaxPatterns::new([own]);
                !own.cover(visit.path) || own.cover_form(&path.template)
            };
            self.written.is_for_whole_paths()
                && !allows_some
                && self.paths.iter().all(covers_template)
        };
        match self.written.action {
            Action::Allow | Action::Limit | Action::Challenge => false,
            // The visitor's own URL has passed this rule.
            _ if self.paths.is_empty() && (!path.is_own_url || self.agents.is_some()) => false,
            Action::Deny => !is_internal(),
            Action::Login | Action::Signed | Action::Check => true,
        }
    }

    /// Checks whether the rule keeps content from some visitors. Anyone can change `User-Agent` or solve a challenge.
    fn is_private(&self) -> bool {
        let rule = &self.written;
        match rule.action {
            Action::Login | Action::Signed => true,
            Action::Check => !rule.is_for_misses(),
            Action::Deny => {
                self.agents.is_none() || rule.has_address_condition() || !rule.headers.is_empty()
            }
            Action::Allow | Action::Limit | Action::Challenge => false,
        }
    }

    /// Checks the conditions that differ between visitors.
    fn has_visitor<'a>(
        &self,
        visit: AccessRequest<'_>,
        country: &impl Fn(IpAddr) -> Option<&'a str>,
    ) -> bool {
        let rule = &self.written;
        let restricts = rule.action != Action::Allow;
        let inside = |address| {
            // A list that could not be read fails closed.
            let is_listed = |file: &AddressFile| file.contains(address).unwrap_or(restricts);
            let contains = |own: &Addresses| match own {
                Addresses::Network(network) => network.contains(address),
                Addresses::Search => is_search_engine(address),
            };
            rule.addresses.iter().any(contains) || self.file.as_ref().is_some_and(is_listed)
        };
        let among = |address| {
            let code = country(address).unwrap_or(UNKNOWN_COUNTRY);
            rule.countries.iter().any(|own| own == code)
        };
        let is_agent = |names: &AhoCorasick| {
            let mut agents = visit.headers.get_all(header::USER_AGENT).iter();
            agents.any(|agent| names.is_match(agent.as_bytes()))
        };
        // A search engine would index the challenge.
        let is_exempt = rule.action == Action::Challenge
            && !rule.addresses.contains(&Addresses::Search)
            && visit.client.is_some_and(is_search_engine);
        !self.is_blank
            && !is_exempt
            && (rule.addresses.is_empty() && self.file.is_none()
                || visit.client.is_some_and(inside))
            && self.agents.as_ref().is_none_or(is_agent)
            && rule
                .headers
                .iter()
                .all(|(name, wanted)| has_header(visit.headers, name, wanted))
            && (rule.countries.is_empty() || visit.client.is_some_and(among))
    }
}

/// Checks whether robots must reach a path: crawlers read `robots.txt`, and CAs validate the origin's certificate.
fn is_for_robots(path: &DecodedPath<'_>) -> bool {
    let path = path.as_bytes();
    path == b"/robots.txt" || path.starts_with(b"/.well-known/acme-challenge/")
}

fn has_header(headers: &HeaderMap, name: &str, wanted: &HeaderSetting) -> bool {
    wanted.is_met_by(headers.get_all(name).iter().map(HeaderValue::as_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(text: &str) -> AccessList {
        let site = format!(
            "name = 'a'
hosts = ['*']
origins = ['http://o']
{text}"
        );
        AccessList::new(&toml::from_str(&site).unwrap())
    }

    fn url(path: &str) -> RequestUrl<'_> {
        RequestUrl {
            is_https: true,
            host: "a.test",
            path,
        }
    }

    fn country(address: IpAddr) -> Option<&'static str> {
        match address {
            IpAddr::V4(v4) if v4.octets()[0] == 1 => Some("FR"),
            IpAddr::V4(v4) if v4.octets()[0] == 2 => Some("US"),
            _ => None,
        }
    }

    /// Returns `None` if the request is served, otherwise the status and the rule's number, counted from 1.
    fn denial(rules: &AccessList, method: &str, path: &str, client: &str) -> Option<(u16, usize)> {
        let visit = AccessRequest {
            path: &PathForms::of(path.as_bytes()),
            method: &method.parse().unwrap(),
            client: client.parse().ok(),
            url: url(path),
            query: None,
            headers: &HeaderMap::new(),
        };
        match rules.evaluate(visit, None, country).0 {
            AccessVerdict::Deny { status, rule } => Some((status, rule + 1)),
            _ => None,
        }
    }

    #[test]
    fn first_matching_rule_decides() {
        let rules = rules(
            r"
            [[access]]
            action = 'allow'
            paths = ['/admin/']
            addresses = ['10.0.0.0/8', '::1']
            [[access]]
            action = 'deny'
            paths = ['/admin/', '/.git']
            [[access]]
            action = 'deny'
            methods = ['PUT', 'DELETE', 'PURGE']
            [[access]]
            action = 'deny'
            countries = ['FR', '??']
            paths = ['/film/']
            status = 451
            ",
        );
        for (method, path, client, expected) in [
            ("GET", "/", "2.0.0.1", None),
            ("GET", "/admin/x", "10.1.2.3", None),
            ("GET", "/admin/x", "::ffff:10.1.2.3", None),
            ("GET", "/admin/x", "::1", None),
            ("GET", "/admin/x", "11.1.2.3", Some((403, 2))),
            ("GET", "/admin/x", "", Some((403, 2))),
            ("GET", "/x/../admin/x", "11.1.2.3", Some((403, 2))),
            ("GET", "/ADMIN/x", "11.1.2.3", Some((403, 2))),
            ("GET", "/admin", "11.1.2.3", Some((403, 2))),
            // A spelling that is denied only for lax servers is also allowed for them, but ends the list for no others.
            ("GET", "/Admin", "10.1.2.3", None),
            ("DELETE", "/Admin", "10.1.2.3", Some((403, 3))),
            // A path that is allowed in only one of its forms is denied.
            ("GET", "/admin/../.git/config", "10.1.2.3", Some((403, 2))),
            ("GET", "/.git/config", "10.1.2.3", Some((403, 2))),
            ("DELETE", "/", "2.0.0.1", Some((403, 3))),
            ("DELETE", "/admin/", "10.0.0.1", None),
            ("delete", "/", "2.0.0.1", Some((403, 3))),
            ("PURGE", "/", "2.0.0.1", Some((403, 3))),
            ("GET", "/film/1", "2.0.0.1", None),
            ("GET", "/film/1", "1.0.0.1", Some((451, 4))),
            ("HEAD", "/%66ilm/1", "1.0.0.1", Some((451, 4))),
            ("GET", "/film/1", "192.168.0.1", Some((451, 4))),
            ("GET", "/film/1", "", None),
            ("GET", "/films", "1.0.0.1", None),
        ] {
            assert_eq!(
                denial(&rules, method, path, client),
                expected,
                "{method} {path} {client}"
            );
        }
    }

    #[test]
    fn an_exception_does_not_open_other_spellings_of_its_neighbours() {
        let rules = rules(
            "access = [{ action = 'allow', paths = ['/docs$', '/docs/open/'] }, { action = 'deny', paths = ['/docs/'] }]",
        );
        for path in ["/docs", "/DOCS", "/Docs/Open/a"] {
            assert_eq!(denial(&rules, "GET", path, ""), None, "{path}");
        }
        for path in ["/DOCS/", "/docs./", "/docs/open", "/DOCS/open"] {
            assert_eq!(denial(&rules, "GET", path, ""), Some((403, 2)), "{path}");
        }
    }

    #[test]
    fn rule_without_conditions_matches_every_request() {
        let rules = rules(
            "[[access]]\naction = 'allow'\naddresses = ['10.0.0.0/8']\n[[access]]\naction = 'deny'",
        );
        assert_eq!(denial(&rules, "GET", "/", "10.0.0.1"), None);
        assert_eq!(denial(&rules, "GET", "/", "9.0.0.1"), Some((403, 2)));
    }

    #[test]
    fn a_country_is_looked_up_only_if_a_rule_needs_it() {
        let rules = rules("[[access]]\naction = 'deny'\npaths = ['/a']\ncountries = ['FR']");
        let visit = AccessRequest {
            path: &PathForms::of(b"/b"),
            method: &Method::GET,
            client: Some([1, 1, 1, 1].into()),
            url: url("/b"),
            query: None,
            headers: &HeaderMap::new(),
        };
        let never = |_| panic!("the country must not be looked up");
        assert_eq!(rules.evaluate(visit, None, never).0, AccessVerdict::Serve);
    }
}
