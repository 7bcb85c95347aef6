//! Combines a site's rules, its own keys and its preset into one list of rules. No I/O.

use std::cmp::Reverse;

use crate::{Site, path_pattern::PathPattern, preset::Preset, rules::PathRule};

/// Where a rule is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleSource {
    /// In the `[[site.rule]]` with this number, counted from 1.
    Rule(usize),
    /// In the site's own keys.
    Site,
    /// In the site's preset.
    Preset,
}

impl Site {
    /// Returns the site with its preset's `bypass` and `query` entries added to its own.
    #[must_use]
    pub fn with_preset_lists(&self) -> Self {
        let mut site = self.clone();
        let keys = self.preset.map(Preset::keys).unwrap_or_default();
        site.bypass.paths.extend(keys.bypass.paths);
        site.bypass.headers.extend(keys.bypass.headers);
        site.bypass.cookies.extend(keys.bypass.cookies);
        if site.query.only.is_none() {
            site.query.ignore.extend(keys.query.ignore);
        }
        site
    }

    /// Returns all rules in order of precedence: the site's rules and `more`, the most specific first, then its own
    /// keys, then the rules of its preset.
    pub fn rules_by_precedence(&self, more: Vec<PathRule>) -> Vec<(RuleSource, PathRule)> {
        let numbered = (1..).map(RuleSource::Rule).zip(self.rule.iter().cloned());
        let mut rules: Vec<_> = numbered
            .chain(more.into_iter().map(|rule| (RuleSource::Site, rule)))
            .collect();
        let mut of_preset = self.preset.map(Preset::keys).unwrap_or_default().rule;
        // A stable sort keeps the order of equally specific rules.
        let rank = |rule: &PathRule| {
            Reverse((
                PathPattern::new(&rule.path).specificity(),
                rule.when.is_some(),
            ))
        };
        rules.sort_by_cached_key(|(_, rule)| rank(rule));
        of_preset.sort_by_cached_key(rank);
        rules.push((RuleSource::Site, self.own_rule()));
        for mut rule in of_preset {
            if !self.default_ttl.0.is_zero() && rule.status.is_empty() {
                rule.ttl = rule.ttl.and(Some(self.default_ttl));
            }
            rules.push((RuleSource::Preset, rule));
        }
        rules
    }

    /// Returns the keys of the site that a rule can override, as a rule for all paths.
    pub fn own_rule(&self) -> PathRule {
        PathRule {
            path: "/".to_owned(),
            stale_while_revalidate: self.stale_while_revalidate,
            stale_if_error: self.stale_if_error,
            honour_client_reload: self.honour_client_reload,
            range_miss: self.range_miss,
            object_max: self.object_max,
            respond: self.respond.clone(),
            body_max: self.body_max,
            buffer: self.buffer,
            ttl_max: self.ttl_max,
            rewrite: self.rewrite.clone(),
            index: self.index.clone(),
            fallback: self.fallback.clone(),
            request_headers: self.request_headers.clone(),
            headers: self.headers.clone(),
            cors: self.cors.clone(),
            errors: self.errors.clone(),
            ..PathRule::default()
        }
    }
}
