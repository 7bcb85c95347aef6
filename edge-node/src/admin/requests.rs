//! Filters and groups this edge's recent requests, for a control plane.

use std::{cmp::Reverse, collections::HashMap, sync::Arc};

use cache::{
    headers::cookie::cookies,
    policy::{UnstorableReason, refusals::CacheRefusal},
};
use http::header;
use metrics::RequestOutcome;
use rule_engine::Sites;
use settings::network::Network;
use site::access::UNKNOWN_COUNTRY;
use wire::{
    CacheFilter, CredentialName, EdgeRequests, Grouping, REQUEST_ROWS_MAX, RecentRequest,
    RequestFilter, RequestRow, RuleCount, SampleQuery,
};

use super::{
    Admin,
    replay::{Exchange, Handling},
};
use crate::telemetry::{
    agents::client_name,
    records::recent::{Sample, Weighted},
};

/// The totals of a row, and the newest request with its most common result.
struct Totals {
    group: Option<String>,
    requests: u64,
    wait_ms: u64,
    last: Arc<Sample>,
}

impl Admin {
    /// Returns the recent requests that match `query`. Blocking.
    pub(crate) fn requests(&self, query: &SampleQuery) -> EdgeRequests {
        let filter = &query.filter;
        let mut sites = self.sites.load_full();
        // Opening the database is slow. The control plane can add the countries of the rows.
        if filter.country.is_some() || filter.by == Some(Grouping::Country) {
            sites = self.with_geo(sites);
        }
        let now_ms = self.clock.unix_ms();
        let is_selected = |site: &str| {
            filter.site.as_ref().is_none_or(|own| own == site)
                && (query.sites.as_ref()).is_none_or(|all| all.iter().any(|own| own == site))
        };
        let mut recent = self.samples.recent(&sites, now_ms);
        recent.retain(|one| {
            is_selected(&one.sample.site) && matches(filter, &one.sample, &sites, now_ms)
        });
        let requests = recent.iter().map(|one| one.weight).sum();
        let mut rows = totals(recent, filter.by, &sites);
        rows.sort_by_key(|row| Reverse(filter.rank(row.requests, row.wait_ms, row.last.at_ms)));
        // A group that is small here may be among the largest of the cluster.
        rows.truncate(
            filter
                .by
                .map_or_else(|| filter.rows_max(), |_| REQUEST_ROWS_MAX),
        );
        let rows = rows.into_iter().map(|row| RequestRow {
            group: row.group,
            requests: row.requests,
            wait_ms: row.wait_ms,
            last: self.describe(row.last, &sites),
        });
        let selected = sites.all().filter(|site| is_selected(&site.name));
        let compiled = selected.filter_map(|site| sites.compiled_site(&site.name));
        let rules = compiled.flat_map(|site| {
            (site.observations.refusals()).map(|(index, refused)| RuleCount {
                site: site.config.name.clone(),
                rule: index + 1,
                refused,
            })
        });
        EdgeRequests {
            requests,
            rows: rows.collect(),
            rules: rules.take(REQUEST_ROWS_MAX).collect(),
        }
    }

    /// Adds the geo database to sites that have not needed it. Blocking.
    pub(super) fn with_geo(&self, sites: Arc<Sites>) -> Arc<Sites> {
        if sites.has_geo() {
            return sites;
        }
        match self.config.load().database.open() {
            Ok(Some(geo)) => Arc::new(sites.with_geo(Arc::new(geo))),
            // Countries are then unknown, as they are for visitors.
            Ok(None) | Err(_) => sites,
        }
    }

    fn describe(&self, sample: Arc<Sample>, sites: &Sites) -> RecentRequest {
        let exchange = Exchange::of(sample);
        let sample = &*exchange.sample;
        let reason = if sample.is_generated {
            Some(sample.reason.to_string())
        } else {
            let handling = || Handling::of(&exchange, sites, &self.public_endpoints);
            let handling = is_uncached(sample).then(handling).flatten();
            handling.and_then(|handling| why_uncached(&exchange, &handling))
        };
        let cookies = cookies(&exchange.headers).map(|(name, _)| String::from_utf8_lossy(name));
        RecentRequest {
            at_ms: sample.at_ms,
            node: self.me.to_string(),
            site: sample.site.to_string(),
            method: sample.method.to_string(),
            url: sample.url(),
            address: sample.address,
            prefix: (sample.address).and_then(|one| sample.privacy.client_address.prefix(one)),
            country: country(sample, sites).map(str::to_owned),
            agent: sample.agent().to_owned(),
            client: client_name(sample.agent()).to_owned(),
            headers: exchange.headers.keys().map(ToString::to_string).collect(),
            cookies: cookies.map(String::from).collect(),
            status: sample.status,
            rule: rule_number(sample),
            cache: sample.outcome.label().to_owned(),
            reason,
            wait_ms: sample.wait_ms,
            bytes: sample.bytes,
        }
    }
}

/// Checks the conditions of `filter` other than the site.
fn matches(filter: &RequestFilter, sample: &Sample, sites: &Sites, now_ms: u64) -> bool {
    let age_ms = u128::from(now_ms.saturating_sub(sample.at_ms));
    let has_agent = |part: &String| {
        let agent = sample.agent().to_ascii_lowercase();
        agent.contains(&part.to_ascii_lowercase())
    };
    let is_in = |network: Network| {
        let disclosed = sample.privacy.client_address.disclosed(network.first());
        (sample.address).is_some_and(|one| network.contains(one) || disclosed == Some(one))
    };
    let is_from = |code: &String| {
        code.eq_ignore_ascii_case(country(sample, sites).unwrap_or(UNKNOWN_COUNTRY))
    };
    (filter.status).is_none_or(|own| (own.first..=own.last).contains(&sample.status))
        && (filter.rule).is_none_or(|own| rule_number(sample) == Some(own))
        && (filter.cache).is_none_or(|own| has_result(sample, own))
        && (filter.since).is_none_or(|own| age_ms <= own.0.as_millis())
        && filter.address.is_none_or(is_in)
        && (filter.path.as_ref()).is_none_or(|part| sample.url().contains(part))
        && filter.agent.as_ref().is_none_or(has_agent)
        && filter.country.as_ref().is_none_or(is_from)
}

fn has_result(sample: &Sample, filter: CacheFilter) -> bool {
    let outcome = match filter {
        CacheFilter::Uncached => return is_uncached(sample),
        CacheFilter::Hit => RequestOutcome::Hit,
        CacheFilter::Stale => RequestOutcome::Stale,
        CacheFilter::Revalidated => RequestOutcome::Revalidated,
        CacheFilter::Miss => RequestOutcome::Miss,
        CacheFilter::Collapsed => RequestOutcome::Collapsed,
        CacheFilter::Pass => RequestOutcome::Pass,
        CacheFilter::Error => RequestOutcome::Error,
        CacheFilter::Aborted => RequestOutcome::Aborted,
    };
    sample.outcome == outcome
}

fn is_uncached(sample: &Sample) -> bool {
    sample.is_read() && sample.is_fetched()
}

/// Returns a row for each group, or without a grouping for each request.
fn totals(recent: Vec<Weighted>, by: Option<Grouping>, sites: &Sites) -> Vec<Totals> {
    let row = |group, Weighted { sample, weight }| Totals {
        group,
        requests: weight,
        wait_ms: weight * sample.wait_ms,
        last: sample,
    };
    let Some(by) = by else {
        return recent.into_iter().map(|one| row(None, one)).collect();
    };
    let mut groups: HashMap<String, Vec<Weighted>> = HashMap::new();
    for one in recent {
        let group = group_of(&one.sample, by, sites);
        groups.entry(group).or_default().push(one);
    }
    let rows = groups.into_iter().filter_map(|(group, all)| {
        Some(Totals {
            requests: all.iter().map(|one| one.weight).sum(),
            wait_ms: all.iter().map(|one| one.weight * one.sample.wait_ms).sum(),
            ..row(Some(group), typical(&all)?.clone())
        })
    });
    rows.collect()
}

/// Returns the newest of the requests with the most common result.
fn typical(requests: &[Weighted]) -> Option<&Weighted> {
    let result = |Weighted { sample, .. }: &Weighted| {
        let is_guest = !sample.has_header("cookie") && !sample.has_header("authorization");
        (sample.status, sample.outcome.label(), sample.rule, is_guest)
    };
    let mut counts: HashMap<_, u64> = HashMap::new();
    for one in requests {
        *counts.entry(result(one)).or_default() += one.weight;
    }
    (requests.iter()).max_by_key(|one| (counts[&result(one)], one.sample.at_ms))
}

/// Returns the value by which a request is grouped; empty if it has none.
fn group_of(sample: &Sample, by: Grouping, sites: &Sites) -> String {
    let site = &sample.site;
    match by {
        Grouping::Site => site.to_string(),
        Grouping::Status => sample.status.to_string(),
        Grouping::Rule => {
            rule_number(sample).map_or_else(String::new, |rule| format!("{site} rule {rule}"))
        }
        Grouping::Cache => sample.outcome.label().to_owned(),
        Grouping::Path => format!("{}{}", sample.host, sample.path()),
        Grouping::Agent => sample.agent().to_owned(),
        Grouping::Address => (sample.address).map_or_else(String::new, |one| one.to_string()),
        Grouping::Country => country(sample, sites).unwrap_or(UNKNOWN_COUNTRY).to_owned(),
    }
}

fn rule_number(sample: &Sample) -> Option<usize> {
    sample.rule.map(|index| usize::from(index) + 1)
}

fn country<'s>(sample: &Sample, sites: &'s Sites) -> Option<&'s str> {
    sites.country(sample.address?)
}

/// Says why a response was fetched, under the site's current rules.
fn why_uncached(exchange: &Exchange, handling: &Handling) -> Option<String> {
    let at_ms = exchange.sample.at_ms;
    if let Some(bypass) = &handling.bypass {
        return Some(bypass.clone());
    }
    if handling.site.is_in_development(at_ms) {
        return Some("the site is in development mode".to_owned());
    }
    let rules = &handling.settings.rules;
    let request = &handling.forwarded;
    let refusal = match handling.storable(request, exchange) {
        Ok(freshness) if !freshness.is_shareable() => {
            return Some("the response has no lifetime, so each use is revalidated".to_owned());
        }
        Ok(freshness) => {
            let seconds = freshness.lifetime.as_secs();
            let is_stored = exchange.sample.outcome != RequestOutcome::Pass;
            return is_stored
                .then(|| format!("no fresh copy was here; it is cached for {seconds} s"));
        }
        // The origin's own status is unknown.
        Err(UnstorableReason::Status) if matches!(exchange.sample.status, 206 | 304) => {
            return None;
        }
        Err(UnstorableReason::Credentials) => {
            CacheRefusal::unlocked(&credential_names(handling), rules, at_ms)
        }
        Err(reason) => CacheRefusal::of(reason, exchange.status, &exchange.response, rules, at_ms),
    };
    Some(refusal.to_string())
}

fn credential_names(handling: &Handling) -> Vec<CredentialName> {
    let site = &handling.site;
    let request = &handling.forwarded;
    let headers = site
        .credentials(&handling.settings.rules, request)
        .into_iter();
    let headers = headers.filter(|name| name != header::COOKIE.as_str());
    let cookies = site.key.unkeyed_cookies(request);
    let cookies = cookies.map(|(name, _)| String::from_utf8_lossy(name).into_owned());
    let cookies = cookies.map(CredentialName::Cookie);
    cookies.chain(headers.map(CredentialName::Header)).collect()
}
