//! Which conditions of a site's rules a request meets. No I/O.
//!
//! **Invariant:** a cached response comes from the origin that its key selects. The key lists the conditions that the
//! request meets, so a request for which the edge's changes to the headers would change that list is not cached.

use http::{HeaderMap, Method};
use site::{RuleSource, Site, rules::RULES_MAX};

/// The rules whose `when` a request meets: one bit for each of the site's rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selection(u128);

const _: () = assert!(RULES_MAX <= u128::BITS as usize);

impl Selection {
    /// Applies the conditions of `site` to a request.
    pub fn of(site: &Site, method: &Method, headers: &HeaderMap) -> Self {
        let bits = site.rule.iter().enumerate().map(|(index, rule)| {
            let mut when = rule.when.iter();
            u128::from(when.any(|when| when.matches(method, headers))) << index
        });
        Self(bits.sum())
    }

    /// Checks whether the request meets the condition of the rule at `source`.
    pub(super) fn has(self, source: RuleSource) -> bool {
        matches!(source, RuleSource::Rule(number) if self.0 >> (number - 1) & 1 == 1)
    }

    /// Returns the selection with the rule at `source` added, if `other` has it.
    pub(super) fn with_rule_of(self, other: Self, source: RuleSource) -> Self {
        match source {
            RuleSource::Rule(number) => Self(self.0 | other.0 & 1 << (number - 1)),
            RuleSource::Site | RuleSource::Preset => self,
        }
    }
}
