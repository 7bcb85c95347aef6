//! Describes the rules for paths.

use super::{and, or, ranges, reloads, size_limit, stale};
use crate::{
    RuleSource, Site,
    rules::{PathRule, Statuses},
};

impl Site {
    pub(super) fn describe_rules(&self) -> Vec<String> {
        let mut sentences = self.own_rule().describe_shared_keys();
        for rule in &self.rule {
            let under = |sentence| format!("under {}: {sentence}", rule.path);
            sentences.extend(rule.describe().into_iter().map(under));
        }
        let rules = self.rules_by_precedence(Vec::new());
        let of_preset = rules
            .iter()
            .filter(|(source, _)| *source == RuleSource::Preset);
        sentences.extend(of_preset.flat_map(|(source, rule)| self.describe_rule(*source, rule)));
        if !self.rule.is_empty() {
            let order = "if several of these paths match, the longest takes precedence; unset keys come from the next \
                longest, and finally from the site";
            sentences.push(order.to_owned());
        }
        let redirects = self.parse_redirects().ok().filter(|list| !list.is_empty());
        sentences.extend(
            redirects
                .map(|list| format!("the first of {} redirects that matches applies", list.len())),
        );
        if self.redirect_existing == Some(false) {
            sentences.push("redirects without \"!\" apply only instead of a 404".to_owned());
        }
        if self.maintenance.is_some() {
            sentences.push("the site is in maintenance, so visitors get 503".to_owned());
        }
        sentences
    }

    /// Describes the settings of a rule, each with the place where it is written.
    pub fn describe_rule(&self, source: RuleSource, rule: &PathRule) -> Vec<String> {
        let place = match (source, self.preset) {
            (RuleSource::Rule(number), _) => format!("rule {number} ({})", rule.path),
            (RuleSource::Preset, Some(preset)) => format!("preset {preset} ({})", rule.path),
            _ => format!("site {}", self.name),
        };
        let sentences = rule.describe().into_iter();
        sentences
            .map(|sentence| format!("{place}: {sentence}"))
            .collect()
    }
}

pub(super) fn workers(count: u32) -> String {
    format!("requests beyond {count} at an origin wait in one queue for all edges")
}

impl PathRule {
    /// Describes the rule's settings, one sentence each.
    fn describe(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        let statuses = || match &self.status[..] {
            [] => Statuses::SUCCESS.to_string(),
            some => and(some),
        };
        if let Some(ttl) = self.ttl {
            sentences.push(format!(
                "responses with status {} are fresh for {ttl} unless the origin specifies otherwise",
                statuses()
            ));
        }
        if let Some(ttl) = self.ttl_override {
            sentences.push(format!(
                "responses with status {} are fresh for {ttl} regardless of the origin's TTL; \
                 private and no-store responses are still not stored",
                statuses()
            ));
        }
        sentences.extend(stale(self.stale_while_revalidate, self.stale_if_error));
        sentences.extend(self.honour_client_reload.map(|h| reloads(h).to_owned()));
        sentences.extend(self.range_miss.map(|miss| ranges(miss).to_owned()));
        sentences.extend(self.object_max.map(size_limit));
        sentences.extend(self.strip_cookies.map(|strips| {
            if strips {
                "Cookie is removed from requests, and Set-Cookie from responses".to_owned()
            } else {
                "cookies are not removed".to_owned()
            }
        }));
        sentences.extend(self.withhold_cookies.map(|withholds| {
            if withholds {
                "requests that do not bypass the cache lose the cookies outside the cache key"
                    .to_owned()
            } else {
                "cookies are not withheld".to_owned()
            }
        }));
        sentences.extend(self.static_files.map(|is_static| {
            if is_static {
                "a guest's cached response is served regardless of cookies".to_owned()
            } else {
                "responses may depend on cookies".to_owned()
            }
        }));
        sentences.extend(self.share_bodies.map(|shares| if shares {
"each request goes to the origin, and a body with the same strong ETag comes from the cache".to_owned() } else { "bodies of private responses are not shared".to_owned() }));
        sentences.extend(self.purge_on_write.map(|purges| {
            if purges {
                "a successful write by a visitor with a session purges the site's pages".to_owned()
            } else {
                "writes do not purge the site's pages".to_owned()
            }
        }));
        if !self.origins.is_empty() {
            sentences.push(format!("requests go to {}", or(&self.origins)));
        }
        sentences.extend(self.origin_workers.map(workers));
        sentences.extend(self.describe_timeouts());
        sentences.extend(self.describe_shared_keys());
        if let Some(when) = &self.when {
            for sentence in &mut sentences {
                *sentence = format!("for {when}, {sentence}");
            }
        }
        sentences
    }

    fn describe_timeouts(&self) -> impl Iterator<Item = String> {
        let timeouts = [
            (self.connect_timeout, "to accept a connection"),
            (self.first_byte_timeout, "to start its response"),
            (self.between_bytes_timeout, "between two parts of a body"),
        ];
        (timeouts.into_iter())
            .filter_map(|(span, step)| Some(format!("the origin has {} {step}", span?)))
    }

    /// Describes the keys that the site has too, except those that the site describes itself.
    fn describe_shared_keys(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        let fixed = self.respond.iter();
        sentences
            .extend(fixed.map(|fixed| format!("edges respond with {} themselves", fixed.status)));
        sentences.extend(
            self.body_max
                .map(|max| format!("a request body of more than {max} gets 413")),
        );
        sentences.extend(self.buffer.map(|buffers| {
            let verb = if buffers { "are" } else { "are not" };
            format!("uploads and responses {verb} buffered for slow visitors")
        }));
        sentences.extend(
            self.ttl_max
                .map(|max| format!("no response is fresh for more than {max}")),
        );
        sentences.extend(self.rewrite.as_deref().map(|path| match path {
            "" => "the path is not rewritten".to_owned(),
            _ => format!("the origin gets the path {path}"),
        }));
        sentences.extend(self.index.iter().map(|name| {
            if name.is_empty() {
                "no index file is appended".to_owned()
            } else {
                format!("the origin gets {name} appended to a path that ends with a slash")
            }
        }));
        sentences.extend(self.fallback.as_deref().map(|path| match path {
            "" => "a 404 is not replaced".to_owned(),
            _ => format!("{path} is served instead of a 404"),
        }));
        for (what, headers) in [
            ("requests", &self.request_headers),
            ("responses", &self.headers),
        ] {
            sentences.extend(headers.iter().map(|(name, setting)| match setting.value() {
                Some(value) => format!("{what} get {name}: {value}"),
                None => format!("{name} is removed from {what}"),
            }));
        }
        sentences.extend(self.cors.as_deref().map(|origins| match origins {
            [] => "the origin handles CORS itself".to_owned(),
            _ => format!("pages from {} may read the responses (CORS)", or(origins)),
        }));
        let page = |statuses| format!("browsers get the site's own page for status {statuses}");
        sentences.extend(self.errors.keys().map(page));
        sentences
    }
}
