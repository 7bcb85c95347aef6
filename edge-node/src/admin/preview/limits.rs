//! Replays requests at their times, against new rate limits and lower limits for the origin. Pure.
//!
//! A thinned sample lacks requests, so it can show that a limit refuses some, but not that it refuses none.

use std::collections::{BTreeMap, HashMap};

use runtime::clients::client;
use site::{
    ORIGIN_CONCURRENCY_DEFAULT, ORIGIN_QUEUE_DEFAULT, Site,
    access::{Count, Per},
    privacy::ClientAddress,
};

use super::{
    access::refusal,
    change::{Change, Finding},
    robots::Robots,
};

/// Returns the requests that a limit would refuse, or cannot be checked for.
pub(super) fn compare<'c>(
    changes: &'c [Change],
    robots: &Robots<'_>,
) -> Vec<(&'c Change, Finding)> {
    let mut served = Vec::from_iter(changes.iter().filter(|one| one.after.plan().is_some()));
    served.sort_by_key(|change| started_ms(change));
    let mut findings = rate_limits(&served, robots);
    findings.extend(origin_limits(&served));
    findings
}

/// Applies the generic cell rate algorithm, as the proxy's limiter does.
fn rate_limits<'c>(served: &[&'c Change], robots: &Robots<'_>) -> Vec<(&'c Change, Finding)> {
    let mut findings = Vec::new();
    let mut paid_at_us = HashMap::new();
    for &change in served {
        let sample = change.sample();
        for (number, rule) in change.new_checks() {
            let limit = &rule.written;
            let is_counted = limit.count != Some(Count::Misses) || sample.is_fetched();
            let Some(rate) = limit.rate.filter(|_| is_counted) else {
                continue;
            };
            let mut not_checked = |why| {
                let reason = format!("access rule {number}: the sample {why}");
                findings.push((change, Finding::NotChecked(reason)));
            };
            let address = match &limit.per {
                Some(Per::Site) => None,
                Some(Per::Header(name)) if change.exchange.headers.contains_key(name) => {
                    not_checked("has no header values");
                    continue;
                }
                _ if sample.privacy.client_address != ClientAddress::Full => {
                    not_checked("has no whole addresses");
                    continue;
                }
                _ => sample.address.map(client),
            };
            if change.weight > 1 {
                not_checked("is thinned, so the limit may refuse more");
            }
            let now_us = u128::from(started_ms(change)) * 1_000;
            let interval_us = rate.period.as_micros() / u128::from(rate.requests);
            let ahead = limit.burst.unwrap_or(rate.requests).saturating_sub(1);
            let paid_at_us = paid_at_us.entry((rule.id, address)).or_insert(now_us);
            if *paid_at_us > now_us + interval_us * u128::from(ahead) {
                let result = format!("get 429 from access rule {number}");
                findings.push((change, refusal(result, robots.is_target(sample, limit))));
                break;
            }
            *paid_at_us = now_us.max(*paid_at_us) + interval_us;
        }
    }
    findings
}

/// Finds the requests that have waited longer for the origin, or with more others, than the draft allows.
fn origin_limits<'c>(served: &[&'c Change]) -> Vec<(&'c Change, Finding)> {
    let mut findings = Vec::new();
    let mut pending_until_ms: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for &change in served.iter().filter(|change| change.sample().is_fetched()) {
        let sample = change.sample();
        let old = &change.before.site.config;
        let new = &change.after.site.config;
        let [old_timeout, timeout] = [&change.before, &change.after].map(|handling| {
            let site = handling.settings.origin_site(&handling.site.origins);
            site.first_byte_timeout
        });
        if timeout.0 < old_timeout.0 && timeout.0.as_millis() < sample.wait_ms.into() {
            let result = format!("get 504, because the origin took more than {timeout}");
            findings.push((change, Finding::harmful(result)));
        }
        if capacity(new) < capacity(old) {
            let pending = pending_until_ms.entry(&sample.site).or_default();
            pending.retain(|until_ms| *until_ms > started_ms(change));
            if pending.len() < capacity(new) {
                pending.push(started_ms(change) + sample.wait_ms);
            } else {
                let result = "get 503, because the queue for the origin is full";
                findings.push((change, Finding::harmful(result)));
            }
        }
    }
    findings
}

/// Returns how many requests may be at the site's origins or wait for them.
fn capacity(site: &Site) -> usize {
    let slots = site
        .origin_concurrency
        .unwrap_or(ORIGIN_CONCURRENCY_DEFAULT);
    (slots + site.origin_queue.unwrap_or(ORIGIN_QUEUE_DEFAULT)) as usize
}

fn started_ms(change: &Change) -> u64 {
    let sample = change.sample();
    sample.at_ms.saturating_sub(sample.duration_ms)
}
