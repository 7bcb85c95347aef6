//! Finds the logins, signed links, external checks and takedowns that a change of a site lets somebody past.
//!
//! Conditions are compared as they are written. In doubt, a protection counts as lifted.

use std::collections::BTreeSet;

use super::{Access, Action, Addresses};
use crate::{Site, headers::HeaderSettings, path_pattern::PathPattern, takedown::Takedown};

/// Describes each protection in `before` that some requests no longer meet in `after`, as a phrase to follow "would".
pub fn lifted_protections(before: &Site, after: &Site) -> Vec<String> {
    let mut lifted = lifted_rules(&before.access, &after.access);
    lifted.extend(lifted_takedown(&before.takedown, &after.takedown));
    lifted
}

/// Describes only the first lifted takedown, because a site can have thousands.
fn lifted_takedown(before: &[Takedown], after: &[Takedown]) -> Option<String> {
    let target = |one: &Takedown| (one.url.clone(), one.prefix.clone(), one.hash.clone());
    let kept = BTreeSet::from_iter(after.iter().map(target));
    let index = before.iter().position(|one| !kept.contains(&target(one)))?;
    Some(format!(
        "get the content that the current takedown {} blocks",
        index + 1
    ))
}

fn lifted_rules(before: &[Access], after: &[Access]) -> Vec<String> {
    let lifted = |(index, old): (usize, &Access)| {
        let name = match old.action {
            Action::Login => "login",
            Action::Signed => "signed link",
            Action::Check => "external check",
            Action::Allow | Action::Deny | Action::Limit | Action::Challenge => return None,
        };
        let Some(kept) = after.iter().position(|new| new.replaces(old)) else {
            return Some(format!(
                "no longer need the {name} of the current access rule {}",
                index + 1
            ));
        };
        let opens = |new: &Access| {
            let was_allowed = before[..index]
                .iter()
                .any(|own| own.allows() && own.covers(new));
            new.allows() && new.may_overlap(old) && !was_allowed
        };
        let opening = after[..kept].iter().position(opens)?;
        Some(format!(
            "skip the {name} of access rule {}, because rule {} allows them",
            kept + 1,
            opening + 1
        ))
    };
    before.iter().enumerate().filter_map(lifted).collect()
}

impl Access {
    fn allows(&self) -> bool {
        self.action == Action::Allow && self.blank_condition().is_none()
    }

    /// Checks whether this rule protects all requests of `old` in the same way, or denies them.
    fn replaces(&self, old: &Self) -> bool {
        let is_as_strict = self.action == old.action
            && self.is_crowdsec() == old.is_crowdsec()
            && (old.fails_open() || !self.fails_open())
            && (old.is_for_misses() || !self.is_for_misses());
        let denies = self.action == Action::Deny && self.except.is_empty();
        (is_as_strict || denies) && self.covers(old)
    }

    /// Checks whether this rule matches every request that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        let has_path = |own: &String, path: &String| {
            own == path || own == "/" || path.starts_with(own) && PathPattern::new(own).is_prefix()
        };
        let has_network = |own: &Addresses, other: &Addresses| match (own, other) {
            (Addresses::Network(own), Addresses::Network(other)) => {
                own.prefix() <= other.prefix() && own.contains(other.first())
            }
            _ => own == other,
        };
        let has_addresses = if self.addresses_file.is_none() && other.addresses_file.is_none() {
            includes(&self.addresses, &other.addresses, has_network)
        } else {
            self.addresses_file.is_none() && self.addresses.is_empty()
                || self.addresses_file == other.addresses_file
                    && other
                        .addresses
                        .iter()
                        .all(|one| self.addresses.contains(one))
        };
        let asks_less = |own: &HeaderSettings, other: &HeaderSettings| {
            own.iter()
                .all(|(name, value)| other.get(name) == Some(value))
        };
        has_addresses
            && includes(&self.paths, &other.paths, has_path)
            && includes(&self.methods, &other.methods, String::eq)
            && includes(&self.hosts, &other.hosts, String::eq)
            && includes(&self.countries, &other.countries, String::eq)
            && includes(&self.agents, &other.agents, String::eq)
            && asks_less(&self.headers, &other.headers)
            && asks_less(&self.query, &other.query)
    }

    /// Checks whether a URL may match both rules.
    fn may_overlap(&self, other: &Self) -> bool {
        let literal_prefix = |path: &str| {
            let end = path.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_.".contains(c));
            path[..end.unwrap_or(path.len())].to_ascii_lowercase()
        };
        let share_path = |one: &str, other: &str| {
            let one = literal_prefix(one);
            let other = literal_prefix(other);
            one.starts_with(&other) || other.starts_with(&one)
        };
        let share_host =
            |one: &str, other: &str| one == other || one.contains('*') || other.contains('*');
        intersects(&self.paths, &other.paths, share_path)
            && intersects(&self.hosts, &other.hosts, share_host)
    }
}

/// Checks whether the condition `wide` includes `narrow`. An empty one matches everything.
fn includes<T>(wide: &[T], narrow: &[T], has: impl Fn(&T, &T) -> bool) -> bool {
    let is_included = |entry| wide.iter().any(|own| has(own, entry));
    wide.is_empty() || !narrow.is_empty() && narrow.iter().all(is_included)
}

/// Checks whether two conditions have something in common. An empty one matches everything.
fn intersects(one: &[String], other: &[String], overlap: impl Fn(&str, &str) -> bool) -> bool {
    let is_shared = |entry: &String| other.iter().any(|own| overlap(own, entry));
    one.is_empty() || other.is_empty() || one.iter().any(is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_takedown_is_lifted_only_if_its_target_is_gone() {
        let site = |urls: &[&str], reason: &str| {
            let takedown = |url: &&str| Takedown {
                url: Some((*url).to_owned()),
                reason: reason.to_owned(),
                ..Takedown::default()
            };
            Site {
                takedown: urls.iter().map(takedown).collect(),
                ..Site::default()
            }
        };
        let current = site(&["/a", "/b"], "copyright");
        let reworded = site(&["/c", "/b", "/a"], "court order");
        assert!(lifted_protections(&current, &reworded).is_empty());
        assert_eq!(
            lifted_protections(&current, &site(&["/a"], "copyright")),
            ["get the content that the current takedown 2 blocks"]
        );
    }

    #[test]
    fn a_protection_is_lifted_by_a_new_allow_rule_or_a_weaker_rule() {
        let rules = |text: &str| -> Vec<Access> {
            let rule = |keys: &str| {
                toml::from_str(&format!("action = {}", keys.replace(';', "\n"))).unwrap()
            };
            text.split('|').map(rule).collect()
        };
        #[rustfmt::skip]
        let changes = [
            ("'login'", "'allow'; countries = ['FR'] | 'login'", 1),
            ("'login'", "'login' | 'allow'; countries = ['FR']", 0),
            ("'login' | 'allow'; countries = ['FR']", "'allow'; countries = ['FR'] | 'login'", 1),
            ("'login'", "'login'; paths = ['/a/']", 1),
            ("'login'; paths = ['/a/b/']", "'login'; paths = ['/a/']", 0),
            ("'login'", "'challenge'", 1),
            ("'login'", "'deny'", 0),
            ("'login' | 'check'", "'login'", 1),
            ("'check'", "'check'; on_error = 'allow'", 1),
            ("'check'", "'check'; count = 'misses'", 1),
            ("'signed'; paths = ['/a/']", "'allow'; paths = ['/b/'] | 'signed'; paths = ['/a/']", 0),
            ("'signed'; paths = ['/a/']", "'allow'; paths = ['*.css'] | 'signed'; paths = ['/a/']", 1),
            ("'allow'; addresses = ['10.0.0.0/8'] | 'login'", "'allow'; addresses = ['10.0.0.0/9'] | 'login'", 0),
            ("'allow'; addresses = ['10.0.0.0/9'] | 'login'", "'allow'; addresses = ['10.0.0.0/8'] | 'login'", 1),
            ("'deny' | 'login'", "'deny'; except.countries = ['FR'] | 'login'", 0),
        ];
        for (before, after, count) in changes {
            let lifted = lifted_rules(&rules(before), &rules(after));
            assert_eq!(lifted.len(), count, "{before} to {after}: {lifted:?}");
            assert!(lifted_rules(&rules(after), &rules(after)).is_empty());
        }
    }
}
