//! Describes access rules.

use super::{and, or};
use crate::{
    access::{Access, Action, UNKNOWN_COUNTRY},
    countries,
    headers::HeaderSetting,
    origin::Origin,
    path_pattern::PathPattern,
};

impl Access {
    /// Describes the rule in a sentence.
    pub fn describe(&self) -> String {
        let requests = match &self.conditions()[..] {
            [] => "every request".to_owned(),
            conditions => format!("a request {}", conditions.join(" ")),
        };
        match self.action {
            Action::Allow if self.blank_condition().is_some() => "no request matches".to_owned(),
            Action::Allow => format!("{requests} is served"),
            Action::Deny => format!("{requests} is denied with {}", self.denied_with()),
            Action::Limit => format!("{requests} counts {}", self.describe_limit()),
            Action::Login => format!("{requests} needs a user name and a password"),
            Action::Signed => format!("{requests} needs a signed link"),
            Action::Challenge => format!("{requests} needs a solved browser challenge"),
            Action::Check => format!("{requests} {}", self.describe_check()),
        }
    }

    fn describe_check(&self) -> String {
        let service = self.service.as_ref().map_or("", Origin::name);
        let when = if self.is_for_misses() {
            ", if it is a miss"
        } else {
            ""
        };
        let mut parts = vec![format!("must be allowed by the service {service}{when}")];
        if !self.copy.is_empty() {
            parts.push(format!(
                "the origin gets {} from its response",
                and(&self.copy)
            ));
        }
        if let Some(remember) = &self.remember {
            let cookies = remember
                .cookies
                .iter()
                .map(|name| format!("the cookie {name}"));
            let credentials = or(&Vec::from_iter(cookies.chain(["Authorization".to_owned()])));
            parts.push(format!(
                "with {credentials}, a permission is remembered for {}",
                remember.duration
            ));
        }
        if self.fails_open() {
            parts.push("while the service fails, requests pass unchecked".to_owned());
        }
        parts.join("; ")
    }

    fn describe_limit(&self) -> String {
        let rate = self.rate.map(String::from).unwrap_or_default();
        let burst = self
            .burst
            .or_else(|| Some(self.rate?.requests))
            .unwrap_or_default();
        let per = String::from(self.per.clone().unwrap_or_default());
        let when = if self.is_for_misses() {
            ", if it is a miss,"
        } else {
            ""
        };
        format!("on each edge{when} towards a limit of {rate} per {per}, with a burst of {burst}")
    }

    pub(crate) fn conditions(&self) -> Vec<String> {
        let place = |code: &String| match countries::name(code) {
            _ if code == UNKNOWN_COUNTRY => "an unknown country".to_owned(),
            Some(name) => format!("{name} ({code})"),
            None => code.clone(),
        };
        let countries: Vec<_> = self.countries.iter().map(place).collect();
        let file = self
            .addresses_file
            .iter()
            .map(|file| format!("a network in {file}"));
        let addresses: Vec<_> = self
            .addresses
            .iter()
            .map(ToString::to_string)
            .chain(file)
            .collect();
        let header = |(name, setting): (&String, &HeaderSetting)| match setting {
            HeaderSetting::Flag(true) => name.clone(),
            HeaderSetting::Flag(false) => format!("no {name}"),
            value => format!("{name}: {value}"),
        };
        let parameter = |(name, setting): (&String, &HeaderSetting)| match setting {
            HeaderSetting::Flag(_) => header((name, setting)),
            value => format!("{name}={value}"),
        };
        let exceptions = self.except.rules();
        let exceptions = Vec::from_iter(exceptions.iter().flat_map(Self::conditions));
        [
            ("by", or(&self.methods)),
            ("to", or(&self.hosts)),
            (path_words(&self.paths), or(&self.paths)),
            (
                "whose query has",
                and(&Vec::from_iter(self.query.iter().map(parameter))),
            ),
            ("from", or(&addresses)),
            ("from", or(&countries)),
            ("whose User-Agent contains", or(&self.agents)),
            (
                "with",
                and(&self.headers.iter().map(header).collect::<Vec<_>>()),
            ),
            ("other than one", or(&exceptions)),
        ]
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(what, list)| format!("{what} {list}"))
        .collect()
    }
}

/// Returns the words that introduce a list of paths.
pub(super) fn path_words(paths: &[String]) -> &'static str {
    if paths.iter().all(|path| PathPattern::new(path).is_prefix()) {
        "for a path that begins with"
    } else {
        "for a path that matches"
    }
}
