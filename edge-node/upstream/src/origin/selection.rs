//! The state of the origins of sites, from the results of requests and of [health checks](super::health_check). Each
//! node determines it for itself.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use object::key::Key;
use runtime::conditions::Condition;
use serde::Serialize;
use site::{Site, health::HealthRule, origin::Origin};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::{locked, placement};

/// How long an unreachable origin is tried last. Short, so that it is used again soon after it recovers; long
/// enough that not every request pays for the attempt.
pub(super) const UNREACHABLE_PENALTY: Duration = Duration::from_secs(5);
/// Maximum number of origins that a node checks, over all sites: at an interval of ten seconds, 400 requests a second.
/// For further origins, only the results of requests count.
pub const CHECKED_MAX: usize = 4_096;
/// Each origin is checked for the first time within this time after its site was added.
const FIRST_CHECK_DELAY_MAX: Duration = Duration::from_millis(500);
/// How far the time between two checks may be from the interval, as a share of it, so that the nodes of a cluster do
/// not check at the same time.
const JITTER: f64 = 0.1;

/// The state of an origin. Origins in a better state are tried first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OriginState {
    /// No problem is known.
    Well,
    /// A recent attempt to connect failed.
    Unreachable,
    /// The origin fails its health checks.
    Ill,
}

/// A request extension: the index of the origin that is tried first.
#[derive(Clone, Copy, Debug)]
pub struct Preferred(pub usize);

/// Returns the origins in the order to try for `key`: by state, then backups after the others, then by weighted
/// rendezvous hashing.
///
/// The key stands for a visitor or a stored object, which thus stays with one origin. There is no state to keep, and all
/// nodes make the same choice. When an origin fails, its keys are spread over the others by weight.
fn order(
    key: Key,
    origins: &[Origin],
    state: impl Fn(&Origin) -> OriginState,
) -> Vec<(usize, OriginState)> {
    let score = |origin: &Origin| placement::share(key, &origin.url, f64::from(origin.weight));
    let mut order: Vec<_> = origins
        .iter()
        .enumerate()
        .map(|(index, origin)| (state(origin), origin.backup, score(origin), index))
        .collect();
    order.sort_by(|a, b| {
        (a.0, a.1)
            .cmp(&(b.0, b.1))
            .then_with(|| b.2.total_cmp(&a.2))
    });
    let found = order.into_iter();
    found.map(|(state, .., index)| (index, state)).collect()
}

/// The health checks of one origin.
#[derive(Clone, Debug)]
pub(super) struct HealthState {
    check: HealthCheck,
    is_unhealthy: bool,
    /// The number of consecutive health check results that contradict the origin's current state.
    contrary_results: u32,
    /// The time of the next check; `None` while one is running.
    due: Option<Instant>,
    /// The error of the last check, if it failed.
    last_error: Option<String>,
}

/// A check that is due.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// The site, for its name and its connection settings.
    pub site: Arc<Site>,
    /// The origin's configuration. When it changes, the checks start over.
    pub origin: Origin,
    /// `Host` for the request.
    pub host: String,
    /// The request to send and the response to expect.
    pub rule: HealthRule,
}

impl HealthState {
    fn new(site: &Arc<Site>, origin: &Origin, rule: &HealthRule, due: Instant) -> Self {
        let first = site.hosts.iter().find(|host| !host.contains('*'));
        let authority = origin.url.split_once("://").map_or("", |(_, rest)| rest);
        let usual = first.map_or_else(|| authority.trim_end_matches('/'), String::as_str);
        Self {
            check: HealthCheck {
                site: site.clone(),
                origin: origin.clone(),
                host: site.origin_host_header(origin, usual).to_owned(),
                rule: rule.clone(),
            },
            is_unhealthy: false,
            contrary_results: 0,
            due: Some(due),
            last_error: None,
        }
    }

    /// Records the result of a check. Returns whether the state changes.
    fn record(&mut self, result: Result<(), String>, due: Instant) -> bool {
        self.due = Some(due);
        let is_contrary = result.is_ok() == self.is_unhealthy;
        self.last_error = result.err();
        self.contrary_results = if is_contrary {
            self.contrary_results + 1
        } else {
            0
        };
        let needed = if self.is_unhealthy {
            self.check.rule.healthy_after
        } else {
            self.check.rule.unhealthy_after
        };
        let changes = self.contrary_results >= needed;
        if changes {
            self.is_unhealthy = !self.is_unhealthy;
            self.contrary_results = 0;
        }
        changes
    }
}

/// The state of an origin, for operators.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OriginReport {
    /// The base URL.
    pub url: String,
    /// The configured weight.
    pub weight: u32,
    /// Whether the origin is used only while no other is healthy.
    pub backup: bool,
    /// The current state.
    pub standing: OriginState,
    /// The reason for the origin's position in the order.
    pub why: String,
    /// The error and how to fix it, if the last request to the origin failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// A placeholder site name that means all sites; no real site has it.
const ALL_SITES: &str = "";

/// The state of all origins. Origins come from the site registry, which is bounded.
#[derive(Debug, Default)]
pub(super) struct OriginStates {
    /// The time until which an unreachable origin is tried last, by site name (or [`ALL_SITES`]) and URL.
    /// [`Self::mark_unreachable`] removes expired entries.
    unreachable: Mutex<HashMap<String, HashMap<String, Instant>>>,
    /// Health check state by site, then by URL.
    health_states: Mutex<HashMap<String, HashMap<String, HealthState>>>,
}

impl OriginStates {
    /// Returns the indices of the site's origins, in the order to try for `key`.
    pub(super) fn order(&self, site: &Site, key: Key, now: Instant) -> Vec<(usize, OriginState)> {
        if site.origins.len() == 1 {
            // The site has only one origin, so it is used whatever its health.
            return vec![(0, OriginState::Well)];
        }
        order(key, &site.origins, |origin| {
            self.state_of(site, origin, now)
        })
    }

    /// Returns the state of one origin.
    pub(super) fn state_of(&self, site: &Site, origin: &Origin, now: Instant) -> OriginState {
        if site.health.is_some() {
            let checked = locked(&self.health_states);
            let of_site = checked.get(&site.name);
            if of_site
                .and_then(|existing| existing.get(&origin.url))
                .is_some_and(|existing| existing.is_unhealthy)
            {
                return OriginState::Ill;
            }
        }
        let unreachable = self.unreachable();
        let is_unreachable = |site: &str| {
            let until = unreachable
                .get(site)
                .and_then(|existing| existing.get(&origin.url));
            until.is_some_and(|until| *until > now)
        };
        if is_unreachable(ALL_SITES) || is_unreachable(&site.name) {
            OriginState::Unreachable
        } else {
            OriginState::Well
        }
    }

    /// Records that a connection to the origin failed, for all sites or only for `site`.
    pub(super) fn mark_unreachable(&self, site: Option<&Site>, origin: &Origin, now: Instant) {
        let mut unreachable = self.unreachable();
        // Entries of removed origins would otherwise stay forever.
        unreachable.retain(|_, existing| {
            existing.retain(|_, until| *until > now);
            !existing.is_empty()
        });
        let site = site.map_or(ALL_SITES, |site| &site.name);
        let existing = unreachable.entry(site.to_owned()).or_default();
        existing.insert(origin.url.clone(), now + UNREACHABLE_PENALTY);
    }

    /// Sets the current sites, and checks the origins of those with a health rule from now on.
    pub(super) fn watch<'a>(&self, sites: impl Iterator<Item = &'a Site>, now: Instant) {
        let mut checked = locked(&self.health_states);
        Condition::Drop.end("health checks");
        let mut before = std::mem::take(&mut *checked);
        let mut count = 0;
        for site in sites {
            let Some(rule) = &site.health else { continue };
            let site = &Arc::new(site.clone());
            let mut existing = before.remove(&site.name).unwrap_or_default();
            let mut own = HashMap::new();
            for origin in &site.origins {
                if count >= CHECKED_MAX {
                    Condition::Drop.set("health checks", Some("too many origins have `health`"));
                    warn!(
                        site = site.name,
                        origin = origin.url,
                        "health checks skipped: more than {CHECKED_MAX} origins"
                    );
                    continue;
                }
                count += 1;
                let due = now + FIRST_CHECK_DELAY_MAX.mul_f64(rand::random());
                let fresh = HealthState::new(site, origin, rule, due);
                let new = &fresh.check;
                let is_same = |old: &HealthCheck| {
                    (&old.rule, &old.origin, &old.host) == (&new.rule, &new.origin, &new.host)
                };
                let checked = match existing.remove(&origin.url) {
                    Some(old) if is_same(&old.check) => HealthState {
                        check: fresh.check,
                        ..old
                    },
                    _ => fresh,
                };
                own.insert(origin.url.clone(), checked);
            }
            checked.insert(site.name.clone(), own);
        }
    }

    /// Returns up to `limit` checks that are due. Each counts as running until [`Self::record`] gets its result.
    pub(super) fn due_checks(&self, limit: usize, now: Instant) -> Vec<HealthCheck> {
        let mut checked = locked(&self.health_states);
        let all = checked.values_mut().flat_map(HashMap::values_mut);
        all.filter(|existing| existing.due.is_some_and(|due| due <= now))
            .take(limit)
            .map(|existing| {
                existing.due = None;
                existing.check.clone()
            })
            .collect()
    }

    /// Records the result of a check.
    pub(super) fn record(&self, check: &HealthCheck, result: Result<(), String>, now: Instant) {
        let jitter = 1.0 + JITTER * (2.0 * rand::random::<f64>() - 1.0);
        let due = now + check.rule.interval.0.mul_f64(jitter);
        let mut checked = locked(&self.health_states);
        let site = &check.site.name;
        let of_site = checked.get_mut(site);
        let Some(existing) = of_site.and_then(|existing| existing.get_mut(&check.origin.url))
        else {
            // Ignore the result: the origin is no longer checked, because the site changed during the health check.
            return;
        };
        if existing.record(result, due) {
            let origin = &check.origin.url;
            if existing.is_unhealthy {
                warn!(
                    site,
                    origin,
                    why = existing.last_error,
                    "origin failed its health checks"
                )
            } else {
                info!(site, origin, "origin is healthy again")
            }
        }
    }

    /// Returns the site, URL and health of each checked origin.
    pub(super) fn health(&self) -> Vec<(String, String, bool)> {
        let checked = locked(&self.health_states);
        let all = checked.iter().flat_map(|(site, origins)| {
            let describe = move |(url, existing): (&String, &HealthState)| {
                (site.clone(), url.clone(), !existing.is_unhealthy)
            };
            origins.iter().map(describe)
        });
        all.collect()
    }

    /// Returns the site, URL and last error of each origin that fails its health checks.
    pub(super) fn unhealthy(&self) -> Vec<(String, String, Option<String>)> {
        let checked = locked(&self.health_states);
        let all = checked.iter().flat_map(|(site, origins)| {
            let unhealthy = origins.iter().filter(|(_, existing)| existing.is_unhealthy);
            unhealthy.map(move |(url, existing)| {
                (site.clone(), url.clone(), existing.last_error.clone())
            })
        });
        all.collect()
    }

    /// Returns the site's origins in the order to try for `key`, with reasons.
    pub(super) fn report(&self, site: &Site, key: Key, now: Instant) -> Vec<OriginReport> {
        let order = order(key, &site.origins, |origin| {
            self.state_of(site, origin, now)
        });
        let describe = |(n, (origin, state)): (usize, (&Origin, OriginState))| OriginReport {
            url: origin.url.clone(),
            weight: origin.weight,
            backup: origin.backup,
            standing: state,
            why: self.explain(site, origin, state, n == 0),
            trouble: None,
        };
        let origins = order
            .into_iter()
            .map(|(index, state)| (&site.origins[index], state));
        origins.enumerate().map(describe).collect()
    }

    fn explain(&self, site: &Site, origin: &Origin, state: OriginState, is_first: bool) -> String {
        let flaw = || {
            let checked = locked(&self.health_states);
            checked
                .get(&site.name)?
                .get(&origin.url)?
                .last_error
                .clone()
        };
        let words = match (state, site.origins.len()) {
            (OriginState::Well, 1) => "the only origin",
            (OriginState::Well, _) if origin.backup && is_first => {
                "backup, in use because no other origin is healthy"
            }
            (OriginState::Well, _) if origin.backup => {
                "backup, used when no other origin is healthy"
            }
            (OriginState::Well, _) if is_first => {
                "chosen for this object by weighted hash, once it is stored; pages and calls go by visitor"
            }
            (OriginState::Well, _) => "tried if the origins before it fail",
            (OriginState::Unreachable, _) => "a connection attempt failed in the last 5 s",
            (OriginState::Ill, _) => {
                let flaw =
                    flaw().unwrap_or_else(|| "waiting for more successful checks".to_owned());
                return format!("fails its health checks: {flaw}");
            }
        };
        words.to_owned()
    }

    fn unreachable(&self) -> MutexGuard<'_, HashMap<String, HashMap<String, Instant>>> {
        locked(&self.unreachable)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn origin(url: &str, weight: u32, backup: bool) -> Origin {
        Origin {
            weight,
            backup,
            ..Origin::from(url)
        }
    }

    fn key(n: usize) -> Key {
        Key::of(&[&n.to_le_bytes()])
    }

    fn order(
        key: Key,
        origins: &[Origin],
        state: impl Fn(&Origin) -> OriginState,
    ) -> Vec<(&Origin, OriginState)> {
        let indices = super::order(key, origins, state).into_iter();
        indices
            .map(|(index, state)| (&origins[index], state))
            .collect()
    }

    fn urls<'a>(order: &[(&'a Origin, OriginState)]) -> Vec<&'a str> {
        order
            .iter()
            .map(|(origin, _)| origin.url.as_str())
            .collect()
    }

    #[test]
    fn objects_map_to_origins_by_weight_and_consistently() {
        let origins = [origin("http://a", 1, false), origin("http://b", 3, false)];
        let healthy = |_: &Origin| OriginState::Well;
        let first = |n| order(key(n), &origins, healthy)[0].0.url.clone();
        let to_b = (0..10_000).filter(|n| first(*n) == "http://b").count();
        assert!((7_300..7_700).contains(&to_b), "{to_b} of 10000");
        assert!((0..100).all(|n| first(n) == first(n)));
        // A new origin takes only its own share of the objects.
        let more = [
            origins[0].clone(),
            origins[1].clone(),
            origin("http://c", 4, false),
        ];
        for n in 0..1_000 {
            let now = order(key(n), &more, healthy)[0].0.url.clone();
            assert!(now == "http://c" || now == first(n), "{n}");
        }
    }

    #[test]
    fn backups_and_unhealthy_origins_come_last() {
        use OriginState::{Ill, Unreachable, Well};
        let origins = [
            origin("a", 1, false),
            origin("b", 1_000, true),
            origin("c", 1_000, false),
        ];
        for (a, b, c, expected) in [
            (Well, Well, Ill, ["a", "b", "c"]),
            (Ill, Well, Unreachable, ["b", "c", "a"]),
            (Unreachable, Ill, Unreachable, ["", "", "b"]),
            (Ill, Unreachable, Well, ["c", "b", "a"]),
        ] {
            let state = |origin: &Origin| match origin.url.as_str() {
                "a" => a,
                "b" => b,
                _ => c,
            };
            let found = order(key(7), &origins, state);
            for (found, expected) in urls(&found).iter().zip(expected) {
                assert!(
                    expected.is_empty() || *found == expected,
                    "{a:?} {b:?} {c:?}"
                );
            }
        }
    }

    fn checked_site() -> Site {
        let mut site = Site::new("www", &["www.test"], &["http://a", "http://b"]);
        site.health = Some(HealthRule::new("/health"));
        site
    }

    #[test]
    fn health_changes_after_consecutive_results() {
        let site = checked_site();
        let states = OriginStates::default();
        let mut now = Instant::now();
        states.watch([&site].into_iter(), now);
        now += FIRST_CHECK_DELAY_MAX;
        assert_eq!(states.due_checks(1, now).len(), 1);
        let rest = states.due_checks(10, now);
        assert_eq!(rest.len(), 1, "one check is already running");
        let check = rest[0].clone();
        assert_eq!((&*check.host, &*check.rule.path), ("www.test", "/health"));
        let state = || states.state_of(&site, &check.origin, now);
        let bad = || Err("responded with 500".to_owned());
        for (result, expected) in [
            (bad(), OriginState::Well),
            (bad(), OriginState::Well),
            (Ok(()), OriginState::Well),
            (bad(), OriginState::Well),
            (bad(), OriginState::Well),
            (bad(), OriginState::Ill),
            (Ok(()), OriginState::Ill),
            (bad(), OriginState::Ill),
            (Ok(()), OriginState::Ill),
            (Ok(()), OriginState::Well),
        ] {
            states.record(&check, result, now);
            assert_eq!(state(), expected);
        }
        // The next check is due an interval later, give or take a tenth.
        now += check.rule.interval.0.mul_f64(0.89);
        assert!(states.due_checks(10, now).is_empty());
        now += check.rule.interval.0.mul_f64(0.22);
        assert_eq!(states.due_checks(10, now).len(), 1);
    }

    #[test]
    fn health_state_survives_a_site_update_but_not_an_origin_change() {
        let mut site = checked_site();
        let states = OriginStates::default();
        let mut now = Instant::now();
        states.watch([&site].into_iter(), now);
        now += FIRST_CHECK_DELAY_MAX;
        for check in states.due_checks(10, now) {
            for _ in 0..3 {
                states.record(&check, Err("refused".to_owned()), now);
            }
        }
        let unhealthy = |site: &Site| {
            let of = |origin| states.state_of(site, origin, now) == OriginState::Ill;
            site.origins.iter().filter(|origin| of(origin)).count()
        };
        assert_eq!(unhealthy(&site), 2);
        let describe = states.report(&site, key(1), now);
        assert_eq!(describe[0].why, "fails its health checks: refused");
        let flaws = states.unhealthy();
        assert_eq!((flaws.len(), flaws[0].2.as_deref()), (2, Some("refused")));
        site.default_ttl.0 = Duration::from_secs(9);
        states.watch([&site].into_iter(), now);
        assert_eq!(unhealthy(&site), 2);
        site.origins[0].host = Some("other.test".into());
        states.watch([&site].into_iter(), now);
        assert_eq!(unhealthy(&site), 1);
        states.watch(std::iter::empty(), now);
        assert!(states.health().is_empty());
    }

    #[test]
    fn unreachable_origin_regains_its_position() {
        let site = Site::new("www", &["www.test"], &["http://a", "http://b"]);
        let states = OriginStates::default();
        let mut now = Instant::now();
        let first = states.order(&site, key(3), now)[0].0;
        states.mark_unreachable(None, &site.origins[first], now);
        assert_eq!(
            states.order(&site, key(3), now)[1],
            (first, OriginState::Unreachable)
        );
        now += UNREACHABLE_PENALTY;
        assert_eq!(
            states.order(&site, key(3), now)[0],
            (first, OriginState::Well)
        );
    }

    #[test]
    fn unused_origins_are_forgotten() {
        let states = OriginStates::default();
        let mut now = Instant::now();
        for n in 0..100 {
            let site = Site::new(&format!("site-{}", n % 3), &[], &[]);
            let site = (n % 2 == 0).then_some(&site);
            states.mark_unreachable(site, &origin(&format!("http://{n}"), 1, false), now);
            now += UNREACHABLE_PENALTY / 2;
        }
        let left = states
            .unreachable()
            .values()
            .map(HashMap::len)
            .sum::<usize>();
        assert_eq!(left, 2);
    }

    #[test]
    fn site_specific_failure_does_not_affect_other_sites() {
        let [mine, other] = ["mine", "other"].map(|name| {
            let hosts = [format!("{name}.test")];
            let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
            Site::new(name, &hosts, &["http://a", "http://b"])
        });
        let states = OriginStates::default();
        let now = Instant::now();
        let origin = &mine.origins[0];
        states.mark_unreachable(Some(&mine), origin, now);
        assert_eq!(
            states.state_of(&mine, origin, now),
            OriginState::Unreachable
        );
        assert_eq!(states.state_of(&other, origin, now), OriginState::Well);
        states.mark_unreachable(None, origin, now);
        assert_eq!(
            states.state_of(&other, origin, now),
            OriginState::Unreachable
        );
    }

    proptest! {
        /// Every origin is in the order exactly once, and no unhealthy origin or backup comes before a better one.
        #[test]
        fn order_includes_every_origin(
            seed in any::<usize>(),
            origins in prop::collection::vec((1..1_000_u32, any::<bool>(), 0..3_u8), 1..32),
        ) {
            let listed: Vec<_> = origins
                .iter()
                .enumerate()
                .map(|(n, (weight, backup, _))| origin(&n.to_string(), *weight, *backup))
                .collect();
            let state = |origin: &Origin| match origins[origin.url.parse::<usize>().unwrap()].2 {
                0 => OriginState::Well,
                1 => OriginState::Unreachable,
                _ => OriginState::Ill,
            };
            let order = order(key(seed), &listed, state);
            let slots: Vec<_> = order.iter().map(|(o, state)| (*state, o.backup)).collect();
            prop_assert!(slots.is_sorted());
            let mut names = urls(&order);
            names.sort_unstable();
            names.dedup();
            prop_assert_eq!(names.len(), listed.len());
        }
    }
}
