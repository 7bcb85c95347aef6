//! Access rules that need data which the sample lacks, such as header values. Pure.

use http::{HeaderName, HeaderValue};
use site::{
    access::{Access, Action, Addresses},
    headers::{HeaderSetting, HeaderSettings},
    privacy::ClientAddress,
};

use super::change::Change;
use crate::{
    admin::replay::{Decision, Exchange, Handling},
    telemetry::agents::is_robot,
};

/// The reason why a request is not checked against a condition.
pub(super) const CONDITION: &str = "`when` of a rule: the sample has no header values";

/// Checks whether a header value that the sample lacks selects the request's origin, before or after the change.
pub(super) fn lacks_origin(change: &Change) -> bool {
    let versions = [&change.before, &change.after].into_iter();
    let mut names = versions.flat_map(|handling| &handling.settings.headers.selecting);
    names.any(|name| lacks_header(&change.exchange, name.as_str()))
}

/// Checks whether the rules have changed, and the `when` of one needs a header value that the sample lacks.
pub(super) fn lacks_condition_values(change: &Change) -> bool {
    let rules = &change.after.site.config.rule;
    let conditions = rules.iter().flat_map(|rule| &rule.when);
    let mut wanted = conditions.flat_map(|when| values(&when.headers));
    wanted.any(|(name, _)| lacks_header(&change.exchange, &name))
        && *rules != change.before.site.config.rule
}

/// Returns the reason why the sample cannot tell how `handling` treats a request, if there is one.
pub(super) fn reason(handling: &Handling, exchange: &Exchange) -> Option<String> {
    let rules = &handling.site.config.access;
    let decided = match handling.decision {
        Decision::Refuse {
            rule: Some(index), ..
        } => index,
        _ => rules.len(),
    };
    // A refusal is certain unless its own rule, or an earlier `allow`, is not.
    let matters = |(index, rule): &(usize, &Access)| {
        decided == rules.len()
            || *index == decided
            || *index < decided && rule.action == Action::Allow
    };
    let mut rules = rules.iter().enumerate().filter(matters);
    rules.find_map(|(index, rule)| {
        let data = missing_data(rule, exchange)?;
        Some(format!(
            "access rule {}: the sample has no {data}",
            index + 1
        ))
    })
}

/// Restores the values of a request that has succeeded, if an `allow` rule among `rules` must have matched them.
/// `is_allowed` decides a request with these rules. If several rules may have matched, the values stay uncertain.
pub(super) fn restore(
    exchange: &Exchange,
    rules: &[Access],
    is_allowed: impl Fn(&Exchange) -> bool,
) -> Option<Exchange> {
    let permissions = rules.iter().filter(|rule| rule.action == Action::Allow);
    let undecided = permissions.filter(|rule| missing_data(rule, exchange).is_some());
    let mut possible = undecided
        .map(|rule| with_values_of(rule, exchange))
        .filter(|restored| is_allowed(restored));
    let mut restored = possible.next()?;
    if possible.next().is_some() {
        restored.restored.clear();
    }
    Some(restored)
}

/// Gives the headers and parameters of a request the values that `rule` asks for.
fn with_values_of(rule: &Access, exchange: &Exchange) -> Exchange {
    let mut restored = exchange.clone();
    for (name, value) in values(&rule.headers) {
        if let (Ok(header), Ok(value)) = (HeaderName::try_from(&name), HeaderValue::try_from(value))
            && lacks_header(exchange, &name)
        {
            restored.headers.insert(header, value);
            restored.restored.push(name);
        }
    }
    for (name, value) in values(&rule.query) {
        let pairs = restored.query.iter().flat_map(|query| query.split('&'));
        let pairs = pairs.map(|pair| {
            if is_parameter(pair, &name) {
                format!("{pair}{}", encoded(&value))
            } else {
                pair.to_owned()
            }
        });
        restored.query = Some(Vec::from_iter(pairs).join("&"));
        restored.restored.push(format!("?{name}"));
    }
    restored
}

/// Returns what `rule` needs to decide about a request, if the sample lacks it. Every condition of an access rule that
/// reads more than the sample holds must be listed here.
fn missing_data(rule: &Access, exchange: &Exchange) -> Option<&'static str> {
    let sample = &exchange.sample;
    let needs_header = values(&rule.headers).any(|(name, _)| lacks_header(exchange, &name));
    let needs_parameter = values(&rule.query).any(|(name, _)| {
        let mut pairs = sample.query().unwrap_or_default().split('&');
        pairs.any(|pair| is_parameter(pair, &name))
            && !exchange.restored.contains(&format!("?{name}"))
    });
    let privacy = sample.privacy.client_address;
    let is_undecided = |addresses: &Addresses| match addresses {
        // A network that starts within the client's may or may not contain the client.
        Addresses::Network(network) => privacy.disclosed(network.first()) == sample.address,
        Addresses::Search => is_robot(sample.agent().as_bytes()),
    };
    let mut networks = rule.addresses.iter().chain(&rule.except.addresses);
    let needs_whole_address = privacy == ClientAddress::Truncated
        && (rule.addresses_file.is_some() || networks.any(is_undecided));
    let needs_address = privacy == ClientAddress::None && rule.selects_by_address();
    // Only browsers can solve a challenge.
    let reads_agent = !rule.agents.is_empty()
        || !rule.except.agents.is_empty()
        || rule.action == Action::Challenge;
    let needs = [
        (needs_header, "header values"),
        (needs_parameter, "query values"),
        (needs_whole_address, "whole addresses"),
        (needs_address, "addresses"),
        (reads_agent && !sample.privacy.user_agent, "agents"),
    ];
    let (_, data) = needs.into_iter().find(|(is_needed, _)| *is_needed)?;
    rule.has_path(sample.path()).then_some(data)
}

/// Returns the lower-case names for which a condition asks for a value, each with the shortest such value.
fn values(conditions: &HeaderSettings) -> impl Iterator<Item = (String, String)> {
    let all = conditions.iter();
    let valued = all.filter(|(_, wanted)| !matches!(wanted, HeaderSetting::Flag(_)));
    valued.map(|(name, wanted)| {
        let value = wanted.to_string().trim_end_matches('*').to_owned();
        (name.to_ascii_lowercase(), value)
    })
}

/// Checks whether a request has had a header whose value is unknown.
fn lacks_header(exchange: &Exchange, name: &str) -> bool {
    exchange.headers.contains_key(name)
        && !exchange.sample.has_value_of(name)
        && !exchange.restored.iter().any(|own| own == name)
}

fn is_parameter(pair: &str, name: &str) -> bool {
    pair.trim_end_matches('=').eq_ignore_ascii_case(name)
}

fn encoded(value: &str) -> String {
    value.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
