//! Describes a site's configuration in sentences for its operator.

mod access;
mod rule;

use std::fmt::Display;

use settings::quantity::{Bytes, Span};

use super::{
    ORIGIN_CONCURRENCY_DEFAULT, ORIGIN_QUEUE_DEFAULT, ORIGIN_QUEUE_TIMEOUT_DEFAULT,
    STALE_IF_ERROR_DEFAULT, Site,
    access::{Access, Action},
    compression::{Compression, MIN_SIZE_DEFAULT},
    https::{AUTO, INTERNAL, PlainHttp},
    privacy::ClientAddress,
    private_origins::PrivateOrigins,
    rules::{Pattern, RangeMiss, Shield},
    takedown::Takedown,
};

impl Site {
    /// Returns the description as comments, to append to a configuration file.
    pub fn describe_as_comments(&self) -> String {
        let mut text = format!("\n# Site {}:\n", self.name);
        for sentence in self.describe() {
            text.push_str("# - ");
            text.push_str(&sentence.replace(char::is_control, " "));
            text.push('\n');
        }
        if let Some(preset) = self.preset {
            text.push_str(&format!("#\n# preset = \"{preset}\" stands for:\n"));
            text.extend(
                preset
                    .text()
                    .lines()
                    .map(|line| format!("#   {line}").trim_end().to_owned() + "\n"),
            );
        }
        text
    }

    /// Returns the description as a list of sentences.
    pub fn describe(&self) -> Vec<String> {
        let hosts = and(&self.hosts);
        let mut sentences = vec![match (&self.origins[..], &self.respond) {
            ([], None) => format!("{hosts}: requests that no rule or redirect handles get 404"),
            ([], Some(_)) => format!("{hosts} without an origin"),
            (origins, _) => format!("{hosts} from {}", or(origins)),
        }];
        sentences.extend(self.describe_https());
        sentences.extend(self.describe_origins());
        sentences.extend(self.describe_credentials());
        sentences.push(self.describe_freshness());
        sentences.extend(self.describe_rules());
        sentences.extend(self.shadowed_keys());
        let warnings = (self.open_access_rules().into_iter()).chain(self.redirect_warnings());
        sentences.extend(warnings.map(|text| format!("warning: {text}")));
        sentences.extend(self.describe_cookies());
        sentences.extend(self.describe_origin_limits());
        sentences.extend(self.origin_workers.map(rule::workers));
        if !self.has_overload_protection() {
            sentences.push(
                "an overloaded origin gets requests in the order of their arrival".to_owned(),
            );
        }
        sentences.push(shield(self.shield()).to_owned());
        if self.server_timing {
            sentences.push("responses show their route in a Server-Timing header".to_owned());
        }
        if !self.prefetches() {
            sentences.push("edges prefetch nothing from the origin".to_owned());
        }
        if self.sends_early_hints() {
            sentences.push("browsers get Early Hints for the files that a page needs".to_owned());
        }
        sentences.push(self.describe_targets());
        if self.forwards_tags() {
            let tags = "headers with purge tags, such as Surrogate-Key, are forwarded to clients";
            sentences.push(tags.to_owned());
        }
        let if_error = self.stale_if_error.unwrap_or(STALE_IF_ERROR_DEFAULT);
        sentences.extend(stale(self.stale_while_revalidate, Some(if_error)));
        sentences.push(match self.honour_client_reload {
            Some(honoured) => reloads(honoured).to_owned(),
            None => {
                "the node's cache.honour_client_reload decides what a client's reload does".into()
            }
        });
        sentences.extend(self.range_miss.map(|miss| ranges(miss).to_owned()));
        sentences.extend(self.object_max.map(size_limit));
        let with_preset = self.with_preset_lists();
        sentences.extend(with_preset.describe_key());
        sentences.extend(with_preset.describe_bypass());
        sentences.extend(self.describe_harmless());
        sentences.extend(self.describe_access());
        sentences.extend(self.describe_privacy());
        sentences.extend(self.access_log.map(|share| {
            format!("{share} of its requests are logged by edges that have an access log")
        }));
        sentences.push(self.compression.describe());
        sentences.extend(
            self.takedown
                .iter()
                .map(|t| format!("451 for {}", t.describe())),
        );
        sentences
    }

    fn describe_https(&self) -> Vec<String> {
        let certificate = self.tls.as_deref().map(|tls| match tls {
            AUTO => "HTTPS is served with a certificate that is ordered by ACME".to_owned(),
            INTERNAL => "HTTPS is served with a certificate from the cluster's internal CA, which browsers must be \
                configured to trust"
                .to_owned(),
            name => format!("HTTPS is served with the certificate {name:?}"),
        });
        let plain = match (self.http, &self.tls) {
            (Some(PlainHttp::Redirect), _) => {
                Some("a request over plain HTTP is redirected to HTTPS")
            }
            (Some(PlainHttp::Allow), _) => {
                Some("a request over plain HTTP is served, and cached separately from HTTPS")
            }
            (Some(PlainHttp::Refuse), _) => Some("a request over plain HTTP is refused with 403"),
            (None, Some(_)) => Some(
                "a request over plain HTTP is redirected to HTTPS by each edge that listens for HTTPS and \
                 has a certificate for the host, and served by others",
            ),
            (None, None) => None,
        };
        let hsts = self.hsts.map(|hsts| {
            if hsts.max_age.0.is_zero() {
                "browsers are told to forget that they should use HTTPS only".to_owned()
            } else {
                let below = if hsts.subdomains {
                    ", including all subdomains"
                } else {
                    ""
                };
                format!(
                    "browsers are told to use HTTPS only, for {}{below}",
                    hsts.max_age
                )
            }
        });
        let sentences = [certificate, plain.map(str::to_owned), hsts];
        sentences.into_iter().flatten().collect()
    }

    fn describe_credentials(&self) -> Vec<String> {
        let ca = self.ca_file.as_ref().map(|path| {
            format!(
                "an origin's certificate is accepted if it is in {path}, or signed by a certificate there"
            )
        });
        let shown = self
            .client_certificate
            .as_ref()
            .map(|name| format!("origins that request a client certificate get {name:?}"));
        let header = self.origin_header.as_ref().map(|header| {
            format!(
                "each request to an origin carries the secret in {}, which visitors can neither send nor read",
                header.name
            )
        });
        let restricted = "no connection is opened to an origin at a private address";
        let restriction = match &self.private_origins {
            None | Some(PrivateOrigins::All(true)) => None,
            Some(PrivateOrigins::All(false)) => Some(restricted.to_owned()),
            Some(PrivateOrigins::In(networks)) => {
                let networks: Vec<_> = networks.iter().map(ToString::to_string).collect();
                Some(format!("{restricted} outside {}", networks.join(", ")))
            }
        };
        [ca, shown, header, restriction]
            .into_iter()
            .flatten()
            .collect()
    }

    fn describe_origins(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        if self.origins.len() > 1 {
            let usual = self.origins.iter().filter(|origin| !origin.backup);
            let total: u32 = usual.clone().map(|origin| origin.weight).sum();
            let shares = usual.map(|origin| format!("{} of {total} to {origin}", origin.weight));
            sentences.push(format!(
                "objects are distributed by cache key, {}",
                and(&shares.collect::<Vec<_>>())
            ));
            let backups = self.origins.iter().filter(|origin| origin.backup);
            let backups: Vec<_> = backups.collect();
            if !backups.is_empty() {
                sentences.push(format!(
                    "only while none of these is healthy, to {}",
                    or(&backups)
                ));
            }
            let when = match &self.failover[..] {
                [] => String::new(),
                some => format!(", or responds to a safe request with {}", or(some)),
            };
            sentences.push(format!(
                "the next origin is tried if one is unreachable, or fails a safe request{when}"
            ));
        }
        if !self.follow_redirects.is_empty() {
            let hosts = or(&self.follow_redirects);
            sentences.push(format!("edges follow an origin's redirects to {hosts}"));
        }
        sentences.extend(self.all_origins().flat_map(describe_origin));
        sentences.extend(self.looping_origins());
        sentences.extend(self.origins_on_wrong_port());
        sentences.extend(self.health.as_ref().map(|health| {
            format!(
                "each edge requests {} from each origin every {}; an origin is healthy after {} responses with status \
                 {} within {}, and unhealthy after {} failed checks",
                health.path,
                health.interval,
                health.healthy_after,
                or(&health.expect),
                health.timeout,
                health.unhealthy_after,
            )
        }));
        sentences
    }

    fn describe_privacy(&self) -> Vec<String> {
        let privacy = &self.privacy;
        let address = match privacy.client_address {
            ClientAddress::Full => None,
            ClientAddress::Truncated => Some("origins get only the network of a client's address"),
            ClientAddress::None => Some("origins do not get a client's address"),
        };
        let hidden = [
            (privacy.user_agent, "User-Agent"),
            (privacy.referer, "Referer"),
            (privacy.cookies, "Cookie"),
        ];
        let hidden = hidden.into_iter().filter(|(describe, _)| !describe);
        let hidden: Vec<_> = hidden.map(|(_, name)| name).collect();
        let mut sentences: Vec<String> = address.map(str::to_owned).into_iter().collect();
        if !hidden.is_empty() {
            sentences.push(format!("origins do not get a client's {}", or(&hidden)));
        }
        sentences
    }

    fn describe_origin_limits(&self) -> Option<String> {
        let Self {
            origin_concurrency,
            origin_queue,
            origin_queue_timeout,
            ..
        } = self;
        if origin_concurrency.is_none() && origin_queue.is_none() && origin_queue_timeout.is_none()
        {
            return None;
        }
        Some(format!(
            "each edge sends at most {} concurrent requests to the origins, and queues {} more for up to {}; \
             others get a stale object if that is allowed, else 503",
            origin_concurrency.unwrap_or(ORIGIN_CONCURRENCY_DEFAULT),
            origin_queue.unwrap_or(ORIGIN_QUEUE_DEFAULT),
            origin_queue_timeout.unwrap_or(ORIGIN_QUEUE_TIMEOUT_DEFAULT),
        ))
    }

    fn describe_freshness(&self) -> String {
        let guess = match self.heuristic {
            None | Some(true) => " and none can be inferred from Last-Modified",
            Some(false) => "",
        };
        let otherwise = if self.default_ttl.0.is_zero() {
            "they are stale at once".to_owned()
        } else {
            format!("they are fresh for {}", self.default_ttl)
        };
        format!("responses use the origin's TTL; if it sets none{guess}, {otherwise}")
    }

    fn describe_cookies(&self) -> Vec<String> {
        let warnings = self.overrides_with_cookies().into_iter();
        let mut sentences: Vec<_> = warnings.map(|text| format!("warning: {text}")).collect();
        let has_ttl =
            !self.default_ttl.0.is_zero() || self.rule.iter().any(|rule| rule.ttl.is_some());
        if has_ttl && self.privacy.cookies {
            let sentence = "default_ttl and ttl do not apply to a request with cookies or other credentials, unless \
                            these are stripped, part of the cache key, or well-known analytics cookies";
            sentences.push(sentence.to_owned());
        }
        sentences
    }

    fn describe_targets(&self) -> String {
        let usual = ["CDN-Cache-Control", "Surrogate-Control"].map(str::to_owned);
        let targets = self.targets.as_deref().unwrap_or(&usual);
        if targets.is_empty() {
            return "only the origin's directives in Cache-Control apply".to_owned();
        }
        let forwarded = match self.forward_targets {
            None | Some(true) => "are forwarded to clients (except Surrogate-Control)",
            Some(false) => "are not forwarded to clients",
        };
        let several = match targets.len() {
            1 => "",
            _ => " (the first one present)",
        };
        format!(
            "directives in {}{several} override those in Cache-Control and Expires, and \
             {forwarded}",
            or(targets)
        )
    }

    fn describe_key(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        let query = &self.query;
        if !query.ignore.is_empty() {
            sentences.push(format!(
                "the query {} part of the cache key, though the origin gets {}",
                match &query.ignore[..] {
                    [one] => format!("parameter {} is not", one.describe()),
                    _ => format!("parameters {} are not", and(&patterns(&query.ignore))),
                },
                if query.ignore.len() == 1 {
                    "it"
                } else {
                    "them"
                },
            ));
        }
        match query.only.as_deref() {
            None => {}
            Some([]) => sentences.push("the query is not part of the cache key".to_owned()),
            Some(only) => sentences.push(format!(
                "of the query, only {} is part of the cache key, though the origin gets all of it",
                or(&patterns(only))
            )),
        }
        if query.sort {
            sentences.push("the order of query parameters does not matter".to_owned());
        }
        for (what, names) in [("header", &self.key.headers), ("cookie", &self.key.cookies)] {
            if !names.is_empty() {
                sentences.push(format!(
                    "each value of the {what} {} is cached separately, and so is its absence",
                    or(names)
                ));
            }
        }
        sentences
    }

    fn describe_bypass(&self) -> Vec<String> {
        let bypass = &self.bypass;
        let mut sentences = Vec::new();
        for (what, names) in [
            (access::path_words(&bypass.paths), or(&bypass.paths)),
            ("with a header", or(&patterns(&bypass.headers))),
            ("with a cookie", or(&patterns(&bypass.cookies))),
        ] {
            if !names.is_empty() {
                sentences.push(format!(
                    "a request {what} {names} goes straight to the origin, and nothing is stored"
                ));
            }
        }
        sentences
    }

    fn describe_harmless(&self) -> impl Iterator<Item = String> {
        let lists = [
            ("header", &self.harmless.headers),
            ("cookie", &self.harmless.cookies),
        ];
        let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
        lists.map(|(what, names)| {
            let names = or(&patterns(names));
            format!(
                "a {what} {names} is not a credential: the response may be shared like a guest's"
            )
        })
    }

    fn describe_access(&self) -> Vec<String> {
        let decides = |rule: &Access| {
            matches!(rule.action, Action::Allow | Action::Deny) && rule.conditions().is_empty()
        };
        let rules = self.access.iter().zip(1..);
        let mut sentences: Vec<_> = rules
            .map(|(rule, number)| format!("access rule {number}: {}", rule.describe()))
            .collect();
        if !self.access.is_empty() && !self.access.iter().any(decides) {
            sentences.push("requests that no rule refuses are served".to_owned());
        }
        sentences.extend(
            self.blocked_by
                .as_ref()
                .map(|url| format!("a 451 response names {url} as the blocking party")),
        );
        sentences
    }
}

impl Compression {
    fn describe(&self) -> String {
        let codings: Vec<_> = self.codings().iter().map(|coding| coding.label()).collect();
        if codings.is_empty() {
            return "edge compression is off; responses that the origin compresses are passed through"
                .to_owned();
        }
        let types = match &self.types {
            Some(types) => types.join(", "),
            None => "text and other compressible types".to_owned(),
        };
        let least = self.min_size.unwrap_or(MIN_SIZE_DEFAULT);
        format!(
            "{types} of at least {least} that the origin sends uncompressed: the edge compresses them ({})",
            codings.join(", ")
        )
    }
}

impl Takedown {
    /// Describes the takedown's target, its reason and the party that demanded it.
    pub fn describe(&self) -> String {
        let what = match (&self.url, &self.prefix, &self.hash) {
            (Some(url), ..) => format!("url {url}"),
            (_, Some(prefix), _) => format!("prefix {prefix}"),
            (_, _, Some(hash)) => format!("hash {hash}"),
            _ => String::new(),
        };
        format!("{what}: {} ({})", self.reason, self.by)
    }
}

impl Pattern {
    /// Formats the pattern for prose: `utm_…` for `utm_*`.
    fn describe(&self) -> String {
        self.to_string().replace('*', "…")
    }
}

fn patterns(patterns: &[Pattern]) -> Vec<String> {
    patterns.iter().map(Pattern::describe).collect()
}

/// Describes the stale-response windows of a site or a path.
fn stale(while_revalidate: Option<Span>, if_error: Option<Span>) -> Vec<String> {
    let mut sentences = Vec::new();
    for (window, when) in [
        (while_revalidate, "while it is revalidated"),
        (if_error, "when the origin fails"),
    ] {
        let used = match window {
            None => continue,
            Some(window) if window.0.is_zero() => "is not used".to_owned(),
            Some(window) => format!("may be used for {window}"),
        };
        sentences.push(format!(
            "a stale response {used} {when}, unless the origin specifies otherwise"
        ));
    }
    sentences
}

fn reloads(honoured: bool) -> &'static str {
    if honoured {
        "a client's reload (no-cache, max-age) forces revalidation with the origin"
    } else {
        "a client's reload (no-cache, max-age) is served from the cache like any request"
    }
}

fn shield(shield: Shield) -> &'static str {
    match shield {
        Shield::Auto => {
            "edges reach the origins by the fastest measured route, usually through the edge nearest to them \
             (shield = \"auto\")"
        }
        Shield::None => "each edge fetches uncached objects from the origins (shield = \"none\")",
        Shield::Region => {
            "one edge per region fetches uncached objects from the origins, and the others in the region fetch \
             through it (shield = \"region\")"
        }
        Shield::Cluster => {
            "one edge in the cluster fetches uncached objects from the origins, and all others fetch through it \
             (shield = \"cluster\")"
        }
    }
}

fn size_limit(max: Bytes) -> String {
    format!("bodies over {max} are not stored")
}

fn ranges(miss: RangeMiss) -> &'static str {
    match miss {
        RangeMiss::Whole => "a range of an object that is not stored fetches the whole object",
        RangeMiss::Part => "a range of an object that is not stored fetches only that part",
    }
}

fn and(list: &[impl Display]) -> String {
    joined(list, "and")
}

fn or(list: &[impl Display]) -> String {
    joined(list, "or")
}

fn joined(list: &[impl Display], last: &str) -> String {
    let list: Vec<_> = list.iter().map(ToString::to_string).collect();
    match &list[..] {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., end] => format!("{} {last} {end}", first.join(", ")),
    }
}

fn describe_origin(origin: &super::origin::Origin) -> Vec<String> {
    let mut sentences = Vec::new();
    sentences.extend(
        origin
            .describe_bucket()
            .map(|bucket| format!("{origin} serves {bucket}")),
    );
    if let Some(name) = &origin.tunnel {
        sentences.push(format!("{origin} is reached through the tunnel {name}"));
    }
    if let Some(path) = &origin.socket {
        sentences.push(format!("{origin} is the Unix socket {path}"));
    }
    if let Some(path) = &origin.folder {
        sentences.push(format!("{origin} is the folder {path}"));
    }
    if let Some(digits) = &origin.fingerprint {
        sentences.push(format!(
            "the certificate of {origin} must have the fingerprint {digits}"
        ));
    }
    if origin.http2 {
        sentences.push(format!("requests to {origin} use HTTP/2"));
    }
    if let Some(host) = &origin.host {
        sentences.push(format!("requests to {origin} are sent with Host {host}"));
    }
    if let Some(name) = &origin.sni {
        sentences.push(format!("the certificate of {origin} must be for {name}"));
    }
    sentences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_realistic_site_is_described() {
        let site: Site = toml::from_str(
            r#"
            name = "www"
            hosts = ["www.example.com", "*.example.com"]
            origins = ["https://origin.example.com"]
            stale_if_error = "1d"
            origin_concurrency = 200
            shield = "cluster"
            honour_client_reload = false
            targets = ["CDN-Cache-Control"]
            forward_targets = false
            blocked_by = "https://www.example.com/legal"
            [query]
            ignore = ["utm_*", "fbclid"]
            sort = true
            [key]
            cookies = ["currency"]
            [bypass]
            cookies = ["session*"]
            [[rule]]
            path = "/static/"
            ttl_override = "1h"
            object_max = "1GiB"
            [[rule]]
            status = [404, "500-504"]
            ttl = "10s"
            [[access]]
            action = "allow"
            paths = ["/admin/"]
            addresses = ["10.0.0.0/8"]
            [[access]]
            action = "deny"
            paths = ["/admin/"]
            [[access]]
            action = "deny"
            countries = ["UK", "??"]
            status = 451
            "#,
        )
        .unwrap();
        assert_eq!(
            site.validated().unwrap().describe(),
            [
                "www.example.com and *.example.com from https://origin.example.com",
                "responses use the origin's TTL; if it sets none and none can be inferred from Last-Modified, they \
                 are stale at once",
                "under /static/: responses with status 200-299 are fresh for 1h regardless of the origin's TTL; \
                 private and no-store responses are still not stored",
                "under /static/: bodies over 1GiB are not stored",
                "under /: responses with status 404 and 500-504 are fresh for 10s unless the origin specifies otherwise",
                "if several of these paths match, the longest takes precedence; unset keys come from the next \
                 longest, and finally from the site",
                "default_ttl and ttl do not apply to a request with cookies or other credentials, unless these are \
                 stripped, part of the cache key, or well-known analytics cookies",
                "each edge sends at most 200 concurrent requests to the origins, and queues 4096 more for up to 5s; \
                 others get a stale object if that is allowed, else 503",
                "one edge in the cluster fetches uncached objects from the origins, and all others fetch through it \
                 (shield = \"cluster\")",
                "directives in CDN-Cache-Control override those in Cache-Control and Expires, \
                 and are not forwarded to clients",
                "a stale response may be used for 1d when the origin fails, unless the origin specifies otherwise",
                "a client's reload (no-cache, max-age) is served from the cache like any request",
                "the query parameters utm_… and fbclid are not part of the cache key, though the origin \
                 gets them",
                "the order of query parameters does not matter",
                "each value of the cookie currency is cached separately, and so is its absence",
                "a request with a cookie session… goes straight to the origin, and nothing is stored",
                "access rule 1: a request for a path that begins with /admin/ from 10.0.0.0/8 is \
                 served",
                "access rule 2: a request for a path that begins with /admin/ is denied with 403",
                "access rule 3: a request from United Kingdom (GB) or an unknown country is denied with 451",
                "requests that no rule refuses are served",
                "a 451 response names https://www.example.com/legal as the blocking party",
                "text and other compressible types of at least 256B that the origin sends uncompressed: the \
                 edge compresses them (br, zstd, gzip)",
            ]
        );
    }

    #[test]
    fn heuristics_and_forwarding_are_described() {
        let describe = |text: &str| {
            let base = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            let site: Site = toml::from_str(&format!("{base}{text}")).unwrap();
            site.check().unwrap();
            site.describe().join("; ")
        };
        for (text, part, is_told) in [
            ("", "inferred from Last-Modified", true),
            (
                "heuristic = false",
                "if it sets none, they are stale at once",
                true,
            ),
            ("", "for 1d when the origin fails", true),
            (
                "stale_if_error = '0s'",
                "is not used when the origin fails",
                true,
            ),
            ("", "purge tags", false),
            ("forward_tags = true", "purge tags", true),
            ("", "access log", false),
            ("access_log = '1%'", "1% of its requests are logged", true),
            ("forward_targets = true", "purge tags", true),
            (
                "forward_targets = true\nforward_tags = false",
                "purge tags",
                false,
            ),
        ] {
            let sentences = describe(text);
            assert_eq!(sentences.contains(part), is_told, "{text}: {sentences}");
        }
    }

    #[test]
    fn a_rule_after_a_denial_of_all_its_requests_has_no_effect() {
        for (denied, allowed, is_shadowed) in [
            ("", "", true),
            ("paths = ['/admin/']", "paths = ['/admin/a']", true),
            ("paths = ['/admin/']", "paths = ['/admin/', '/b']", false),
            ("paths = ['/admin/']", "", false),
            ("methods = ['POST']", "", false),
        ] {
            let rules = format!(
                "[[access]]\naction = 'deny'\n{denied}\n[[access]]\naction = 'allow'\naddresses = ['10.0.0.0/8']\n{allowed}"
            );
            let base = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            let site: Site = toml::from_str(&format!("{base}{rules}")).unwrap();
            let warning = "access rule 2 has no effect, because rule 1";
            assert_eq!(
                site.warnings().concat().contains(warning),
                is_shadowed,
                "{rules}"
            );
        }
    }

    #[test]
    fn https_is_described_only_when_configured() {
        let describe = |text: &str| {
            let base = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
            let site: Site = toml::from_str(&format!("{base}{text}")).unwrap();
            site.check().unwrap();
            site.describe_https().join("; ")
        };
        assert_eq!(describe(""), "");
        for (text, expected) in [
            (
                "tls = 'auto'",
                "ordered by ACME; a request over plain HTTP is redirected",
            ),
            (
                "tls = 'internal'\nhttp = 'refuse'",
                "internal CA, which browsers must be configured",
            ),
            (
                "tls = 'www'\nhttp = 'allow'",
                "the certificate \"www\"; a request over plain HTTP is served",
            ),
            (
                "http = 'redirect'\nhsts = '1d'",
                "redirected to HTTPS; browsers are told to use HTTPS only, for 1d",
            ),
            (
                "hsts = { max_age = '1d', subdomains = true }",
                "for 1d, including all subdomains",
            ),
            ("hsts = '0s'", "to forget"),
        ] {
            let sentences = describe(text);
            assert!(sentences.contains(expected), "{text}: {sentences}");
        }
    }

    #[test]
    fn a_site_without_rules_has_a_short_description() {
        let site = Site::new("a", &["a.test"], &["http://o:80"]);
        let sentences = site.describe();
        assert_eq!(sentences[0], "a.test from http://o:80");
        let comments = site.describe_as_comments();
        assert!(comments.starts_with("\n# Site a:\n# - a.test from http://o:80\n# - responses"));
        assert!(comments.lines().skip(1).all(|line| line.starts_with('#')));
        assert_eq!(sentences.len(), 7, "{sentences:?}");
    }
}
