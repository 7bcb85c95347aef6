//! The requests that a site's access rules and services must refuse, judged by the path as the origin reads it.

use site::access::{Access, Action, Scope};

use super::{
    access::PASSWORD,
    history::{Exchange, History, Request, Visit, cookie, header, one_line},
    scenario::{METHOD_OVERRIDES, Scenario},
    services::ATTACK,
    site::covers,
};

/// Why a request must be refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Deny,
    Login,
    Signed,
    Challenge,
    SignOn,
    AttackInUrl,
    AttackInHeader,
    AttackInBody,
}

/// A visit that has got something.
#[derive(Clone, Copy)]
pub(super) struct Case<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) history: &'a History,
    pub(super) visit: &'a Visit,
    /// The request that reached the origin. Without one, the response may have come from a cache.
    pub(super) exchange: Option<&'a Exchange>,
}

impl Case<'_> {
    /// Returns why the visit must not have got `resource`. A rule of the site may have led there from another path.
    pub(super) fn refusal(self, resource: Option<&str>) -> Option<Reason> {
        let path = self.scenario.application.read(&self.visit.request.target);
        self.refusal_for(&path, &path, |_| true).or_else(|| {
            // Under a rewrite of the whole site, the paths of the rules are not those of the origin.
            let target = resource.filter(|_| !self.scenario.application.is_mounted)?;
            // A `deny` may only make the target internal, and a challenge is for the visitor's URL.
            let follows = |rule: &Access| !matches!(rule.action, Action::Deny | Action::Challenge);
            self.refusal_for(target, &path, follows)
        })
    }

    /// Applies the rules that cover `path`. Services and signed links are about `url_path`.
    pub(super) fn refusal_for(
        self,
        path: &str,
        url_path: &str,
        applies: impl Fn(&Access) -> bool,
    ) -> Option<Reason> {
        let request = &self.visit.request;
        let rules = self.scenario.site.access.iter();
        let rules = rules.filter(|rule| applies(rule) && self.matches(rule, path));
        let mut rules = rules.take_while(|rule| rule.action != Action::Allow);
        rules.find_map(|rule| match rule.action {
            Action::Allow | Action::Limit => None,
            Action::Deny => Some(Reason::Deny),
            // No visitor solves a challenge.
            Action::Challenge => Some(Reason::Challenge),
            Action::Login => (header(&request.headers, "authorization") != Some(PASSWORD))
                .then_some(Reason::Login),
            Action::Signed => {
                let is_signed =
                    (request.signed_prefix).is_some_and(|prefix| url_path.starts_with(prefix));
                (!is_signed).then_some(Reason::Signed)
            }
            Action::Check if self.is_waived(rule) => None,
            Action::Check if rule.is_crowdsec() => self.attack(rule),
            Action::Check => {
                let is_admitted =
                    (self.scenario.sign_on).admits(&request.headers, &request.host, url_path);
                (!is_admitted).then_some(Reason::SignOn)
            }
        })
    }

    /// Checks whether the request meets the conditions of `rule`, for the values that the generator gives them.
    fn matches(self, rule: &Access, path: &str) -> bool {
        let Request {
            method,
            host,
            headers,
            visitor,
            ..
        } = &self.visit.request;
        let forwarded = self
            .exchange
            .map(|exchange| &exchange.request)
            .filter(|_| *method == "POST");
        let chosen = forwarded.and_then(|request| {
            METHOD_OVERRIDES
                .iter()
                .find_map(|name| request.header(name))
        });
        let methods = [*method, chosen.unwrap_or(method)]
            .map(|name| if name == "HEAD" { "GET" } else { name });
        let is_in_office = self.scenario.visitors[*visitor].address.octets()[2] <= 11;
        let agent = header(headers, "user-agent").unwrap().to_lowercase();
        let team = header(headers, "x-team").unwrap_or("false");
        let any = |list: &[String], test: &dyn Fn(&str) -> bool| {
            list.is_empty() || list.iter().any(|entry| test(entry))
        };
        any(&rule.paths, &|pattern| covers(pattern, path))
            && any(&rule.methods, &|own| methods.contains(&own))
            && any(&rule.hosts, &|own| own == host)
            && any(&rule.countries, &|own| own == "??")
            && any(&rule.agents, &|own| {
                agent.contains(if own == "@ai" { "gptbot" } else { own })
            })
            && (is_in_office || rule.addresses.is_empty() && rule.addresses_file.is_none())
            && rule.headers.values().all(|value| value.to_string() == team)
    }

    /// Checks whether the owner has chosen to let this request pass without a decision of its own.
    fn is_waived(self, rule: &Access) -> bool {
        let headers = &self.visit.request.headers;
        let has_credential = ["authorization", "proxy-authorization"]
            .iter()
            .any(|name| header(headers, name).is_some())
            || ["sso", "consent"]
                .iter()
                .any(|name| cookie(headers, name).is_some());
        let is_for_rule =
            (rule.remember.as_ref()).is_some_and(|remember| remember.scope == Some(Scope::Rule));
        rule.is_for_misses() && self.exchange.is_none()
            || rule.fails_open() && self.history.failed_checks.contains(&self.visit.id)
            || is_for_rule && has_credential
    }

    /// Returns where the request has an attack that the firewall of `rule` must see.
    fn attack(self, rule: &Access) -> Option<Reason> {
        let request = &self.visit.request;
        // An edge may remove other headers instead of showing them to the firewall.
        let headers = match self.exchange {
            Some(exchange) => {
                one_line(&exchange.request.headers) + &one_line(&exchange.request.trailers)
            }
            None => header(&request.headers, "x-note")
                .unwrap_or_default()
                .to_owned(),
        };
        let body = self
            .exchange
            .map_or(&[][..], |exchange| &exchange.request.body_start);
        let inspected = &body[..body.len().min(rule.inspected_bytes())];
        if request.target.contains(ATTACK) {
            Some(Reason::AttackInUrl)
        } else if headers.contains(ATTACK) {
            Some(Reason::AttackInHeader)
        } else {
            String::from_utf8_lossy(inspected)
                .contains(ATTACK)
                .then_some(Reason::AttackInBody)
        }
    }
}
