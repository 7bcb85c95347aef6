//! Normalises a site: rewrites each entry into the one form that nodes of every version read. No I/O.
//!
//! New input with an entry that no request can match is rejected, and the error says what to write instead
//! ([`Site::validated`]). In a site that is already stored, or in the configuration of a starting node
//! ([`settings::tolerating`]), such an entry is kept, and has no effect ([`Site::ineffective_entries`]).

mod paths;

use std::{borrow::Cow, collections::HashSet, fmt::Display};

use http::Method;
use settings::{
    closest_match,
    host::{parse_authority_input, parse_host_input},
    pattern::{quote_for_error, trim_quotes, without_invisible},
    tolerable,
};

use self::paths::{one_path, path_pattern, path_prefix, url};
use crate::{
    Site,
    access::{Access, Action, Condition},
    countries,
    field_error::{BadSite, FieldError},
    headers::normalize_cors,
    https::{AUTO, INTERNAL},
    map::{SiteMap, SiteSet},
    names::{Kind, Pattern, names},
    origin::Origin,
    takedown::Takedown,
    variables::{Place, foreign_variable},
};

/// The wildcard for all methods or countries.
const WILDCARD: &str = "*";
/// The wildcard and its synonyms.
const WILDCARD_WORDS: [&str; 3] = [WILDCARD, "ALL", "ANY"];
/// Known methods, for detecting typos. Web server scanners send `TRACK`.
const KNOWN_METHODS: [&str; 10] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "CONNECT", "TRACE", "TRACK",
];
/// Words that would negate a list of methods.
const NEGATIONS: [&str; 3] = ["NOT", "EXCEPT", "NONE"];
/// Prefixes of WordPress and Drupal cookies. The rest of the name differs in each installation.
const COOKIE_PREFIXES: [&str; 8] = [
    "wordpress",
    "wordpress_logged_in",
    "wordpress_sec",
    "wp-postpass",
    "wp_woocommerce_session",
    "comment_author",
    "SESS",
    "SSESS",
];
/// Well-known session cookies, in their correct case.
const SESSIONS: [&str; 3] = ["PHPSESSID", "JSESSIONID", "ASP.NET_SessionId"];
/// Campaign tracking parameters, such as `utm_source`.
const CAMPAIGNS: &str = "utm_*";
/// The error for an [empty condition](Access::blank_condition).
const BLANK_CONDITION: &str = "is empty or a placeholder, so this allow rule matches nobody; fill it in, remove the \
                               rule, or remove the key to match every request";

impl SiteSet {
    /// Normalises and validates the sites of a configuration file.
    ///
    /// # Errors
    ///
    /// A site is invalid, or conflicts with another.
    pub fn validated(self) -> Result<Self, BadSite> {
        let sites: Result<Vec<_>, _> = self.sites.iter().map(Site::validated).collect();
        let set = Self {
            sites: sites?,
            ..self
        };
        SiteMap::new(&set)?;
        Ok(set)
    }
}

impl Site {
    /// Normalises and validates a site from new user input.
    ///
    /// # Errors
    ///
    /// The site is invalid, or no request can match one of its entries. The reason says what to write instead.
    pub fn validated(&self) -> Result<Self, BadSite> {
        self.check_not_hidden()?;
        let (site, flaws) = self.normalize_entries();
        for flaw in flaws.into_iter().chain(site.foreign_variables()) {
            tolerable(Err(self.bad(flaw)))?;
        }
        match site.check() {
            Ok(()) => Ok(site),
            Err(problem) => tolerable(Err(problem)).and_then(|()| self.checked()),
        }
    }

    /// Normalises a site that is already stored. Entries that no request can match are kept unchanged.
    #[must_use]
    pub fn normalized(&self) -> Self {
        let (site, _) = self.normalize_entries();
        // The check reads every redirect, and cannot change the result for a site that is in its normal form.
        if site == *self {
            site
        } else {
            self.checked().unwrap_or(site)
        }
    }

    /// Normalises a stored site, as an edge does.
    ///
    /// # Errors
    ///
    /// The site is invalid.
    pub fn checked(&self) -> Result<Self, BadSite> {
        let (site, _) = self.normalize_entries();
        match site.check() {
            Ok(()) => Ok(site),
            // A valid site must stay valid, even if normalising makes a list too long.
            Err(problem) => self.check().map(|()| self.clone()).map_err(|_| problem),
        }
    }

    /// Returns the entries that no request can match, each with what to write instead.
    pub fn ineffective_entries(&self) -> Vec<BadSite> {
        let (_, flaws) = self.normalize_entries();
        flaws.into_iter().map(|problem| self.bad(problem)).collect()
    }

    /// Returns the error for a field of this site, and the reason.
    pub fn bad(&self, (field, reason): FieldError) -> BadSite {
        BadSite {
            site: self.name.clone(),
            field,
            reason,
        }
    }

    fn normalize_entries(&self) -> (Self, Vec<FieldError>) {
        let mut site = self.clone();
        site.hosts = hosts(&self.hosts);
        let of_rules = site.rule.iter_mut().flat_map(|rule| &mut rule.origins);
        of_rules
            .chain(&mut site.origins)
            .for_each(Origin::normalise);
        let of_rules = site.rule.iter_mut().flat_map(|rule| &mut rule.cors);
        of_rules
            .chain(&mut site.cors)
            .flatten()
            .for_each(normalize_cors);
        site.follow_redirects = hosts(&self.follow_redirects);
        for rule in &mut site.access {
            *rule.hosts = hosts(&rule.hosts);
            rule.service.iter_mut().for_each(Origin::normalise);
        }
        site.origin_host = site.origin_host.as_deref().map(parse_authority_input);
        if let Some(tls) = &mut site.tls
            && [AUTO, INTERNAL].contains(&&*tls.trim().to_ascii_lowercase())
        {
            *tls = tls.trim().to_ascii_lowercase();
        }
        if let Some(header) = &mut site.origin_header {
            header.name = trim_quotes(&header.name).trim_end_matches(':').to_owned();
        }
        let mut flaws = site.foreign_host_errors();
        let misread = |(field, server): (_, &Origin)| Some((field, server.likely_mistake()?));
        flaws.extend(self.servers().filter_map(misread));
        site.normalize_rules(&mut flaws);
        flaws.extend(site.normalize_secrets());
        let own = self.object_max.map(|size| ("object_max", size));
        let of_rules = self.rule.iter().filter_map(|rule| rule.object_max);
        let of_access = self.access.iter().filter_map(|rule| rule.body_max);
        let sizes = own
            .into_iter()
            .chain(of_access.map(|size| ("access.body_max", size)))
            .chain(of_rules.map(|size| ("rule.object_max", size)))
            .chain(self.body_max.map(|size| ("body_max", size)))
            .chain((self.rule.iter()).filter_map(|rule| Some(("rule.body_max", rule.body_max?))));
        flaws.extend(sizes.filter_map(|(field, size)| Some((field, size.missing_unit_error()?))));
        (site, flaws)
    }

    /// Finds hosts that are special syntax of other programs, such as nginx.
    fn foreign_host_errors(&self) -> Vec<FieldError> {
        let mut flaws = Vec::new();
        let every = ["_", "all", "any", "default_server"];
        let mut hosts = self.hosts.iter();
        if let Some(host) = hosts.find(|host| every.contains(&host.as_str())) {
            let reason = format!("{host:?} is not a host; write \"*\" for every host");
            flaws.push(("hosts", reason));
        }
        let mut of_access = self.access.iter().flat_map(|rule| &*rule.hosts);
        if let Some(host) = of_access.find(|host| !host.starts_with('*') && !self.has_host(host)) {
            flaws.push((
                "access.hosts",
                format!("{host:?} is not a host of the site; add it to `hosts`"),
            ));
        }
        let own = self.all_origins().filter_map(|origin| origin.host.as_ref());
        let sent = (self.origin_host.iter().map(|host| ("origin_host", host)))
            .chain(own.map(|host| ("origins.host", host)));
        let variables = sent.filter(|(_, host)| host.contains(['$', '{', '%', '*']));
        flaws.extend(variables.map(|(field, host)| {
            let shown = quote_for_error(host);
            let reason = format!(
                "{shown} is not a host; without this key, origins get the visitor's Host header"
            );
            (field, reason)
        }));
        flaws
    }

    /// Finds the values with variables of other products.
    fn foreign_variables(&self) -> Vec<FieldError> {
        let mut flaws = Vec::new();
        let mut note = |field, at: &dyn Display, text: &str, place| {
            let reason = foreign_variable(text, place);
            flaws.extend(reason.map(|reason| (field, format!("{at}: {reason}"))));
        };
        for rule in self.rule.iter().chain([&self.own_rule()]) {
            for (field, headers) in [
                ("headers", &rule.headers),
                ("request_headers", &rule.request_headers),
            ] {
                for (name, value) in headers {
                    note(
                        field,
                        &quote_for_error(name),
                        &value.to_string(),
                        Place::Header,
                    );
                }
            }
            let at = format!("for path {:?}", rule.path);
            for (field, target) in [("rewrite", &rule.rewrite), ("fallback", &rule.fallback)] {
                note(
                    field,
                    &at,
                    target.as_deref().unwrap_or_default(),
                    Place::Target,
                );
            }
            if let Some(response) = &rule.respond {
                note("respond.body", &at, response.text(), Place::Body);
            }
        }
        for (rule, number) in self.access.iter().zip(1..) {
            let page = rule.sign_in.as_deref().unwrap_or_default();
            note(
                "access.sign_in",
                &format_args!("rule {number}"),
                page,
                Place::SignIn,
            );
        }
        for (line, target) in self.parse_redirects().unwrap_or_default().targets() {
            note(
                "redirects",
                &format_args!("line {line}"),
                target,
                Place::Target,
            );
        }
        flaws
    }

    fn normalize_rules(&mut self, flaws: &mut Vec<FieldError>) {
        let hosts = &self.hosts;
        let header = |text: &String| exact_names(text, Kind::Header);
        let cookie = |text: &String| exact_names(text, Kind::Cookie);
        let path = |text: &String| path_pattern(text, hosts).map(|path| vec![path]);
        let mut note = |field, list: &mut Vec<String>, read: &dyn Fn(&String) -> Read<String>| {
            each(field, list, read, flaws);
        };
        if let Some(targets) = &mut self.targets {
            note("targets", targets, &header);
        }
        note("key.headers", &mut self.key.headers, &header);
        note("key.cookies", &mut self.key.cookies, &cookie);
        note("bypass.paths", &mut self.bypass.paths, &path);
        for rule in &mut self.rule {
            let mut one = vec![std::mem::take(&mut rule.path)];
            note("rule.path", &mut one, &path);
            rule.path = one.remove(0);
            if let Some(when) = &mut rule.when {
                note("rule.when.methods", &mut when.methods, &|text| {
                    methods(text)
                });
            }
        }
        for rule in &mut self.access {
            note("access.paths", &mut rule.paths, &path);
            note("access.methods", &mut rule.methods, &|text| methods(text));
            note("access.countries", &mut rule.countries, &|text| {
                country_codes(text)
            });
            note("access.except", &mut rule.except.paths, &path);
            note("access.except", &mut rule.except.countries, &|text| {
                country_codes(text)
            });
            note("access.copy", &mut rule.copy, &header);
            clear_wildcards(rule);
        }
        let blank = self.access.iter().filter_map(Access::blank_condition);
        flaws.extend(blank.map(|field| (field, BLANK_CONDITION.to_owned())));
        flaws.extend(ineffective_allow_rules(&self.access));
        let mut note = |field, list: &mut Vec<Pattern>, kind| {
            each(field, list, |text| names(&text.to_string(), kind), flaws);
        };
        note("bypass.headers", &mut self.bypass.headers, Kind::Header);
        note("bypass.cookies", &mut self.bypass.cookies, Kind::Cookie);
        add(&mut self.bypass.cookies, implied_cookie);
        note("harmless.headers", &mut self.harmless.headers, Kind::Header);
        note("harmless.cookies", &mut self.harmless.cookies, Kind::Cookie);
        for remember in self.access.iter_mut().flat_map(|rule| &mut rule.remember) {
            note(
                "access.remember.cookies",
                &mut remember.cookies,
                Kind::Cookie,
            );
        }
        note("query.ignore", &mut self.query.ignore, Kind::Parameter);
        add(&mut self.query.ignore, |name| {
            matches!(name, "utm" | "utm_").then(|| CAMPAIGNS.to_owned())
        });
        if let Some(only) = &mut self.query.only {
            note("query.only", only, Kind::Parameter);
            add_parts(only);
        }
        for takedown in &mut self.takedown {
            normalize_takedown(takedown, hosts, flaws);
        }
    }
}

/// The normalised entries for one written entry, or an error that says what to write instead.
type Read<T> = Result<Vec<T>, String>;

/// Replaces each entry of a list with its normalised entries. An invalid entry is kept, and reported in `flaws`.
fn each<T: Clone>(
    field: &'static str,
    list: &mut Vec<T>,
    read: impl Fn(&T) -> Read<T>,
    flaws: &mut Vec<FieldError>,
) {
    let mut normalized = Vec::with_capacity(list.len());
    for entry in list.iter() {
        match read(entry) {
            Ok(some) => normalized.extend(some),
            Err(reason) => {
                flaws.push((field, reason));
                normalized.push(entry.clone());
            }
        }
    }
    *list = normalized;
}

/// Normalises and deduplicates hosts. One entry may list several, separated by commas.
fn hosts(input: &[String]) -> Vec<String> {
    let parts = input.iter().flat_map(|text| text.split([',', ';']));
    let hosts = parts
        .filter(|part| !part.trim().is_empty())
        .map(parse_host_input);
    let mut seen = HashSet::new();
    hosts.filter(|host| seen.insert(host.clone())).collect()
}

/// Parses names for a setting that allows no prefix patterns.
fn exact_names(text: &str, kind: Kind) -> Read<String> {
    let names = names(text, kind)?;
    let names: Vec<_> = names.iter().map(Pattern::to_string).collect();
    if names.iter().any(|name| name.ends_with('*')) {
        Err(format!(
            "{} is a prefix pattern, but only exact names are allowed here; list them",
            quote_for_error(text)
        ))
    } else {
        Ok(names)
    }
}

/// Adds the extra pattern that `more` returns for each name in a list, without duplicates.
fn add(list: &mut Vec<Pattern>, more: impl Fn(&str) -> Option<String>) {
    let input: Vec<_> = list.iter().map(Pattern::to_string).collect();
    let mut seen: HashSet<String> = input.iter().cloned().collect();
    let found = input.iter().filter_map(|name| more(name));
    let new = found.filter(|name| seen.insert(name.clone()));
    list.extend(new.filter_map(|name| Pattern::try_from(name).ok()));
}

/// Returns the cookie pattern that a name probably also means. Bypassing the cache for too many cookies only costs
/// hits; too few would serve one visitor's page to another.
fn implied_cookie(name: &str) -> Option<String> {
    let mut sessions = SESSIONS.iter();
    if let Some(session) = sessions.find(|seen| seen.eq_ignore_ascii_case(name)) {
        return Some((*session).to_owned());
    }
    let is_cut = name.ends_with(['_', '-']) && name.contains(|c: char| c.is_ascii_alphanumeric());
    (is_cut || COOKIE_PREFIXES.contains(&name)).then(|| format!("{name}*"))
}

/// Splits names that contain spaces, and adds the parts to the parameters in the cache key, because such a name may be
/// a list. With both readings, two different pages never share a key.
fn add_parts(only: &mut Vec<Pattern>) {
    let input: Vec<_> = only.iter().map(Pattern::to_string).collect();
    let mut seen: HashSet<&str> = input.iter().map(String::as_str).collect();
    let several = input.iter().filter(|name| name.contains(' '));
    let parts = several.flat_map(|name| name.split_whitespace());
    let parts = parts.filter(|&part| seen.insert(part));
    only.extend(parts.filter_map(|part| Pattern::try_from(part.to_owned()).ok()));
}

/// Parses a list of methods, separated by spaces, commas or bars, into upper case.
fn methods(text: &str) -> Read<String> {
    let parts = text.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '|'));
    let parts = parts.map(trim_quotes);
    let methods: Vec<_> = parts
        .filter(|part| !part.is_empty())
        .map(str::to_ascii_uppercase)
        .collect();
    // HTTP allows punctuation in a method name, but here it indicates a pattern or a negation.
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
    let is_method = |name: &String| {
        let is_every = WILDCARD_WORDS.contains(&name.as_str());
        let is_token = Method::from_bytes(name.as_bytes()).is_ok() && name.bytes().all(is_plain);
        is_every || (is_token && !NEGATIONS.contains(&name.as_str()))
    };
    let slip = methods.iter().find_map(|name| {
        // `!GET` is not a typo of `GET`.
        let is_word = name.len() > 3 && name.bytes().all(|b| b.is_ascii_alphabetic());
        let normalized = closest_match(name, &KNOWN_METHODS).filter(|_| is_word);
        normalized.filter(|normalized| *normalized != name.as_str())
    });
    if !methods.is_empty() && slip.is_none() && methods.iter().all(is_method) {
        Ok(methods)
    } else {
        Err(format!(
            "{} is not a method such as {:?}, nor \"*\" for all",
            quote_for_error(text),
            slip.unwrap_or("POST")
        ))
    }
}

/// Parses a list of country codes, separated by commas or bars.
fn country_codes(text: &str) -> Read<String> {
    let parts = text.split([',', ';', '|']).map(trim_quotes);
    let code = |part: &str| {
        if WILDCARD_WORDS.contains(&part.to_uppercase().as_str()) {
            Ok(WILDCARD.to_owned())
        } else {
            countries::code(part)
        }
    };
    let parts = parts.filter(|part| !part.is_empty());
    let codes: Vec<_> = parts.map(code).collect::<Result<_, _>>()?;
    if codes.is_empty() {
        countries::code(text).map(|code| vec![code])
    } else {
        Ok(codes)
    }
}

/// Clears a list of methods or countries that contains a wildcard, because nodes compare entries literally.
fn clear_wildcards(rule: &mut Access) {
    for list in [&mut rule.methods, &mut rule.countries] {
        let is_every = |entry: &String| WILDCARD_WORDS.contains(&entry.as_str());
        if list.iter().any(is_every) {
            *list = Condition::default();
        }
    }
}

/// Reports access rules that allow some requests but deny none, so that all other requests are served too. Rules that
/// allow everything mislead nobody and pass; so do redundant allow rules after a deny rule.
fn ineffective_allow_rules(rules: &[Access]) -> Option<FieldError> {
    let is_for_some = |rule: &Access| {
        let paths = &rule.paths;
        let addresses = &rule.addresses;
        let has_some_paths = !paths.is_empty() && paths.iter().all(|path| path != "/");
        let has_some_addresses =
            !addresses.is_empty() && !addresses.iter().any(|own| own.is_everything());
        has_some_paths
            || has_some_addresses
            || rule.addresses_file.is_some()
            || !rule.headers.is_empty()
            || !rule.query.is_empty()
            || [&rule.methods, &rule.countries, &rule.hosts, &rule.agents]
                .iter()
                .any(|list| !list.is_empty())
    };
    let allows = |rule: &Access| rule.action == Action::Allow;
    (rules.iter().all(allows) && rules.iter().any(is_for_some)).then(|| {
        let reason =
            "no rule denies anything, so the allow rules have no effect; add a final rule with";
        let keys = match restricted_paths(rules) {
            Some(paths) => format!("action = \"deny\" and paths = {paths:?}"),
            None => {
                "only action = \"deny\", which refuses all other requests to the site".to_owned()
            }
        };
        ("access.action", format!("{reason} {keys}"))
    })
}

/// Returns the paths of `allow` rules, if each names some and opens them only to certain requests.
fn restricted_paths(rules: &[Access]) -> Option<Vec<&String>> {
    let restricts = |rule: &Access| !rule.paths.is_empty() && !rule.is_for_whole_paths();
    let paths = rules.iter().flat_map(|rule| rule.paths.iter());
    rules.iter().all(restricts).then(|| paths.collect())
}

/// Reads the URL or prefix of a takedown. A URL with `*` at its end becomes a prefix.
fn normalize_takedown(takedown: &mut Takedown, hosts: &[String], flaws: &mut Vec<FieldError>) {
    if let Some(prefix) = &mut takedown.prefix {
        match path_prefix(prefix, hosts) {
            Ok(path) => *prefix = path,
            Err(reason) => flaws.push(("takedown.prefix", reason)),
        }
    }
    let Some(input) = takedown
        .url
        .as_deref()
        .map(without_invisible)
        .map(Cow::into_owned)
    else {
        return;
    };
    takedown.url = Some(input.clone());
    let pattern = match url(&input, hosts) {
        Ok(pattern) => pattern,
        Err(bad) => return flaws.push(("takedown.url", bad.to_string())),
    };
    if !pattern.is_prefix {
        if let Err(reason) = one_path(&input, &pattern.target) {
            return flaws.push(("takedown.url", reason));
        }
        // Nodes accept only the forms `/path` and `http://host/path`.
        let is_plain = input.trim() == input && !input.starts_with("//");
        if !is_plain || takedown.target().is_none() {
            let target = &pattern.target;
            takedown.url = Some(match pattern.host {
                Some(host) => format!("http://{}{target}", parse_host_input(host)),
                None => target.to_string(),
            });
        }
        return;
    }
    match path_prefix(&input, hosts) {
        Ok(path) if takedown.prefix.is_none() => {
            takedown.url = None;
            takedown.prefix = Some(path);
        }
        Ok(_) => {}
        Err(reason) => flaws.push(("takedown.url", reason)),
    }
}

#[cfg(test)]
mod tests;
