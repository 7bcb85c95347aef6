//! Validation of a site's own fields. The types of its parts validate themselves. No I/O.

use http::{Uri, uri::Authority};
use settings::host::host_error;

use crate::{
    BadSite, ORIGIN_QUEUE_TIMEOUT_DEFAULT, Site,
    access::{self, Access},
    credentials::OriginHeader,
    field_error::{FieldError, LIST_MAX, each, header_names, is_name, span, timeout},
    origin::{self, Origin},
    respond::FixedResponse,
    rules::{PathRule, RULES_MAX},
    statuses::STATUSES_MAX,
    switches::Maintenance,
    takedown::TAKEDOWNS_MAX,
};

/// Maximum number of hosts of one site.
const HOSTS_MAX: usize = 1_000;
/// Maximum number of origins of one site.
const ORIGINS_MAX: usize = 32;
/// Maximum number of headers in [`Site::targets`], because each is looked up in every response.
const TARGETS_MAX: usize = 8;
/// Maximum of [`Site::origin_concurrency`] and [`Site::origin_queue`]: one address has no more source ports.
const ORIGIN_REQUESTS_MAX: u32 = 65_536;

impl Site {
    /// Checks every field of a site in its normal form; see [`Site::validated`] for one that a person has written.
    ///
    /// # Errors
    ///
    /// The first invalid field, with its value and the reason.
    pub fn check(&self) -> Result<(), BadSite> {
        let check = || {
            self.check_name()?;
            self.check_hosts()?;
            self.check_origins()?;
            self.check_certificates()?;
            self.check_origin_requests()?;
            self.check_rules()?;
            self.check_redirects()
        };
        check().map_err(|problem| {
            // Prefer the normalisation error for this field, which says what to write instead.
            let mut intended = self.ineffective_entries().into_iter();
            intended
                .find(|entry| entry.field == problem.0)
                .unwrap_or_else(|| self.bad(problem))
        })
    }

    fn check_name(&self) -> Result<(), FieldError> {
        if is_name(&self.name) {
            return Ok(());
        }
        let reason = format!(
            "must be 1 to 64 characters from a-z, 0-9, '.', '_' and '-' (not only dots), not {:?}",
            self.name
        );
        Err(("name", reason))
    }

    fn check_hosts(&self) -> Result<(), FieldError> {
        if !(1..=HOSTS_MAX).contains(&self.hosts.len()) {
            let reason = format!("needs 1 to {HOSTS_MAX} hosts, has {}", self.hosts.len());
            return Err(("hosts", reason));
        }
        for host in &self.hosts {
            if let Some(problem) = host_error(host) {
                let host: String = host.chars().take(80).collect();
                let reason =
                    format!("{host:?} is not a host name, \"*.name\" or \"*\": it {problem}");
                return Err(("hosts", reason));
            }
        }
        Ok(())
    }

    fn check_origins(&self) -> Result<(), FieldError> {
        let responds = self.fixed_responses().next().is_some();
        if self.main_origins().is_empty() && !responds && self.redirects.is_none() {
            let reason = "the site has nothing to serve; set origins, redirects or respond";
            return Err(("origins", reason.to_owned()));
        }
        if self.respond.is_some() && !self.origins.is_empty() {
            let reason = "would replace the site's origins; delete them, or move it to a [[site.rule]] with a path";
            return Err(("respond", reason.to_owned()));
        }
        for (field, is_set) in [
            ("health", self.health.is_some()),
            ("origin_workers", self.origin_workers.is_some()),
        ] {
            if is_set && self.origins.is_empty() {
                let reason = "applies to the site's own origins, and it has none; delete it";
                return Err((field, reason.to_owned()));
            }
        }
        self.origin_lists().try_for_each(check_origin_list)?;
        origin::check_follow_redirects(&self.follow_redirects)
    }

    /// Checks that the site may come from a control plane: it makes edges open no Unix socket or folder on their own
    /// machines.
    ///
    /// # Errors
    ///
    /// An origin is a socket or a folder without a tunnel.
    pub fn check_no_local_path(&self) -> Result<(), BadSite> {
        for origin in self.all_origins().filter(|origin| origin.tunnel.is_none()) {
            let (field, kind, path) = match (&origin.socket, &origin.folder) {
                (Some(path), _) => ("origins.socket", "a Unix socket", path),
                (_, Some(path)) => ("origins.folder", "a folder", path),
                (None, None) => continue,
            };
            let reason = format!(
                "{path:?} is {kind}, which only an edge's own file or flags may name; in a cluster, run a \
                 connector beside the origin, and set `tunnel`"
            );
            return Err(self.bad((field, reason)));
        }
        Ok(())
    }

    fn fixed_responses(&self) -> impl Iterator<Item = &FixedResponse> {
        let of_rules = self.rule.iter().flat_map(|rule| &rule.respond);
        of_rules.chain(&self.respond)
    }

    fn check_redirects(&self) -> Result<(), FieldError> {
        let of_rules = self.rule.iter().flat_map(|rule| rule.headers.keys());
        let mut headers = of_rules.chain(self.headers.keys());
        if self.fixed_responses().any(FixedResponse::is_redirect)
            && !headers.any(|name| name.eq_ignore_ascii_case("location"))
        {
            let reason =
                "is a redirect without a target; use `redirects`, or set Location in `headers`";
            return Err(("respond.status", reason.to_owned()));
        }
        let Some(list) = &self.redirects else {
            return Ok(());
        };
        list.public("redirects")?;
        let parsed = self.parse_redirects();
        let checked =
            parsed.and_then(|list| list.check_loops(&self.hosts, |host| self.has_host(host)));
        checked.map_err(|reason| ("redirects", reason))
    }

    /// Checks the certificate settings for visitors and origins, and the secret header.
    fn check_certificates(&self) -> Result<(), FieldError> {
        if let Some(name) = &self.tls
            && !is_name(name)
        {
            let reason = format!(
                "must be \"auto\", \"internal\", or a certificate name (1 to 64 characters from a-z, 0-9, '.', '_' \
                 and '-'), not {name:?}"
            );
            return Err(("tls", reason));
        }
        if (self.ca_file.as_ref()).is_some_and(|path| path.trim().is_empty()) {
            let reason = "is empty; expected the path of a PEM file".to_owned();
            return Err(("ca_file", reason));
        }
        if let Some(name) = &self.client_certificate
            && !is_name(name)
        {
            let reason = format!(
                "must be a certificate name (1 to 64 characters from a-z, 0-9, '.', '_' and '-'), not {name:?}"
            );
            return Err(("client_certificate", reason));
        }
        let is_secure = |(_, server): (_, &Origin)| server.url.starts_with("https://");
        for (field, is_set) in [
            ("ca_file", self.ca_file.is_some()),
            ("client_certificate", self.client_certificate.is_some()),
        ] {
            if is_set && !self.servers().any(is_secure) {
                let reason = "requires TLS, but no origin is https://".to_owned();
                return Err((field, reason));
            }
        }
        self.origin_header.iter().try_for_each(OriginHeader::check)
    }

    fn check_origin_requests(&self) -> Result<(), FieldError> {
        if let Some(host) = &self.origin_host
            && Authority::try_from(host.as_str()).is_err()
        {
            return Err(("origin_host", format!("{host:?} is not a host")));
        }
        let queue_timeout = self.origin_queue_timeout;
        for (field, span) in [
            ("connect_timeout", self.connect_timeout),
            ("first_byte_timeout", self.first_byte_timeout),
            ("between_bytes_timeout", self.between_bytes_timeout),
            (
                "origin_queue_timeout",
                queue_timeout.unwrap_or(ORIGIN_QUEUE_TIMEOUT_DEFAULT),
            ),
        ] {
            timeout(field, Some(span))?;
        }
        if !self.has_overload_protection() && self.origins_with_workers().next().is_some() {
            let reason = "has no effect with overload_protection = false: delete one of the two";
            return Err(("origin_workers", reason.to_owned()));
        }
        let of_rules = self
            .rule
            .iter()
            .map(|rule| ("rule.origin_workers", 1, rule.origin_workers));
        for (field, least, count) in of_rules.chain([
            ("origin_workers", 1, self.origin_workers),
            ("origin_concurrency", 1, self.origin_concurrency),
            ("origin_queue", 0, self.origin_queue),
        ]) {
            if let Some(count) = count
                && !(least..=ORIGIN_REQUESTS_MAX).contains(&count)
            {
                let reason = format!("must be {least} to {ORIGIN_REQUESTS_MAX}, not {count}");
                return Err((field, reason));
            }
        }
        Ok(())
    }

    fn check_rules(&self) -> Result<(), FieldError> {
        for (field, count, most) in [
            ("rule", self.rule.len(), RULES_MAX),
            ("access", self.access.len(), RULES_MAX),
            ("failover", self.failover.len(), STATUSES_MAX),
            ("takedown", self.takedown.len(), TAKEDOWNS_MAX),
            ("purge_from", self.purge_from.len(), LIST_MAX),
        ] {
            if count > most {
                return Err((field, format!("{count} entries, at most {most}")));
            }
        }
        span("default_ttl", Some(self.default_ttl))?;
        let mut hsts = self.hsts.iter();
        hsts.try_for_each(|hsts| hsts.check(self.http))?;
        span("stale_while_revalidate", self.stale_while_revalidate)?;
        span("stale_if_error", self.stale_if_error)?;
        self.check_targets()?;
        if let Some(url) = &self.blocked_by
            && !is_web_address(url)
        {
            let reason = format!("{url:?} is not http://… or https://…");
            return Err(("blocked_by", reason));
        }
        self.query.check()?;
        self.key.check()?;
        self.bypass.check()?;
        self.harmless.check(&self.access)?;
        self.rule.iter().try_for_each(PathRule::check)?;
        self.check_conditions()?;
        self.access.iter().try_for_each(Access::check)?;
        access::check_identity_conditions(&self.access)?;
        self.own_rule().check_shared_keys()?;
        self.maintenance.iter().try_for_each(Maintenance::check)?;
        if let Some(health) = &self.health {
            health.check()?;
            health.check_buckets(&self.origins)?;
        }
        self.compression.find_error().map_or(Ok(()), Err)?;
        let is_own = |host: &str| self.has_host(host);
        let mut takedowns = self.takedown.iter();
        takedowns.try_for_each(|takedown| takedown.check(is_own))
    }

    fn check_conditions(&self) -> Result<(), FieldError> {
        let is_set = |name: &str| {
            let of_rules = self
                .rule
                .iter()
                .flat_map(|rule| rule.request_headers.keys());
            let copied = self.access.iter().flat_map(|rule| &rule.copy);
            let mut names = self.request_headers.keys().chain(of_rules).chain(copied);
            names.any(|own| own.eq_ignore_ascii_case(name))
        };
        let mut conditions = self.rule.iter().flat_map(|rule| &rule.when);
        conditions.try_for_each(|when| when.check(is_set))
    }

    fn check_targets(&self) -> Result<(), FieldError> {
        let targets = self.targets.as_deref().unwrap_or_default();
        if targets.len() > TARGETS_MAX {
            let reason = format!("{} headers, at most {TARGETS_MAX}", targets.len());
            return Err(("targets", reason));
        }
        header_names("targets", targets)?;
        // Accept only names like `CDN-Cache-Control`, because the listed headers may be removed from responses.
        let is_target = |name: &str| {
            let name = name.to_ascii_lowercase();
            name.ends_with("-control") && name != "cache-control"
        };
        let wanted = "a header such as \"CDN-Cache-Control\"";
        each("targets", targets, wanted, is_target)
    }
}

fn check_origin_list(origins: &[Origin]) -> Result<(), FieldError> {
    if origins.len() > ORIGINS_MAX {
        let reason = format!("needs 1 to {ORIGINS_MAX}, has {}", origins.len());
        return Err(("origins", reason));
    }
    origins.iter().try_for_each(Origin::check)?;
    for (n, origin) in origins.iter().enumerate() {
        let mut others = origins[..n].iter();
        if let Some(other) = others.find(|other| other.url == origin.url) {
            let advice = if other.tunnel == origin.tunnel {
                ""
            } else {
                "; for several machines, run a connector of one tunnel on each"
            };
            return Err((
                "origins",
                format!("{:?} is listed twice{advice}", origin.url),
            ));
        }
    }
    if origins.iter().all(|origin| origin.backup) {
        return Err(("origins.backup", "all origins are backups".to_owned()));
    }
    Ok(())
}

/// Checks whether `url` can be used in a `Link` header: an absolute ASCII URL without `>`.
fn is_web_address(url: &str) -> bool {
    let web = url.parse::<Uri>().is_ok_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some()
    });
    web && url
        .bytes()
        .all(|b| b.is_ascii_graphic() && !matches!(b, b'<' | b'>' | b'"'))
}
