//! Per-site top lists, built from a sample of the records: the most requested URLs, visitors' countries and referrers,
//! and errors.
//!
//! Up to a few hundred requests per second, every request is sampled; above that, one in N stands for all N. The
//! request thread only queues the sampled request, and the lists are built from that queue when a summary is due.

use std::{
    cell::Cell,
    collections::BTreeMap,
    mem,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use rule_engine::Sites;
use runtime::sync::locked;
use site::privacy::ClientAddress;
use wire::{
    HEALTH_PROBLEMS_MAX, Regression, SHARES_MAX, Share, SiteSummary, Spread, Traffic, UrlTag,
    VisitorTag,
    top_k::{NAME_BYTES_MAX, TopNames},
};

use super::{
    Record,
    recent::{RecentRequests, Sample, Weighted},
    regressions::{Attempt, Regressions},
};

/// The sampling rate is halved each time this many requests have been sampled for one summary.
const NOTES_STEP: usize = 500;
/// Maximum N for sampling one in N requests.
const EVERY_MAX: u32 = 1 << 20;
/// Maximum number of sampled requests queued for the next summary.
const NOTES_MAX: usize = 20 * NOTES_STEP;
/// Number of distinct values, such as URLs or referrers, tracked per top list.
const NAMES_MAX: usize = 3 * SHARES_MAX;
/// Maximum number of sites whose top lists wait for the next traffic summary.
const SITES_MAX: usize = 1_000;
/// Maximum number of list entries in one summary: 300 kB.
const ENTRIES_MAX: usize = 4_000;
/// How long a 5xx response counts, in milliseconds: longer than a control plane has it in its recent traffic.
const SERVER_ERROR_TTL_MS: u64 = 60_000;

thread_local! {
    /// Number of requests that this thread skips before it samples the next one.
    static TO_SKIP: Cell<u32> = const { Cell::new(0) };
}

/// The request sample, shared between clones.
#[derive(Clone, Default)]
pub(crate) struct Samples(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// One in this many requests is sampled; 0: none.
    every: AtomicU32,
    notes: Mutex<Vec<Note>>,
    lists: Mutex<BTreeMap<String, Lists>>,
    regressions: Mutex<Regressions>,
    server_errors: Mutex<BTreeMap<String, Spread>>,
    recent: Mutex<RecentRequests>,
}

/// A sampled request, which stands for N requests when one in N is sampled.
struct Note {
    requests: u32,
    bytes: u64,
    status: u16,
    site: String,
    url: String,
    referrer: Option<String>,
    country: Option<String>,
    /// The visitor's network, if the country is not known here.
    network: Option<IpAddr>,
}

struct Lists {
    countries: TopNames,
    networks: Networks,
    urls: TopNames,
    referrers: TopNames,
    errors: TopNames,
}

impl Samples {
    /// Turns sampling on.
    pub(crate) fn enable(&self) {
        self.0.every.store(1, Ordering::Relaxed);
    }

    /// Checks whether sampling is on.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.every.load(Ordering::Relaxed) > 0
    }

    /// Decides whether to sample this request. Call it once per request.
    pub(crate) fn draw(&self) -> bool {
        let every = self.0.every.load(Ordering::Relaxed);
        if every <= 1 {
            return every == 1;
        }
        let left = TO_SKIP.get().min(2 * every);
        if left > 0 {
            TO_SKIP.set(left - 1);
            return false;
        }
        // Use random gaps, because requests may follow a regular pattern.
        TO_SKIP.set(rand::random_range(0..2 * every - 1));
        true
    }

    /// Records a sampled request.
    pub(crate) fn note(&self, record: &Record<'_>) {
        let completion = &record.completion;
        let every = self.0.every.load(Ordering::Relaxed).max(1);
        if let Some(attempt) = Attempt::of(record, every.into()) {
            locked(&self.0.regressions).record(attempt);
        }
        let path = record.target.split(['?', '#']).next().unwrap_or_default();
        if completion.status >= 500 || completion.is_broken {
            let mut errors = locked(&self.0.server_errors);
            if errors.len() < SITES_MAX {
                let visitor = VisitorTag::of(record.visitor, record.agent);
                let spread = errors.entry(completion.site.to_owned()).or_default();
                // Some applications have all pages under one path, and a form on the home page is not that page.
                let is_form = record.method == "POST" && record.target == "/";
                let url = if is_form { "" } else { record.target };
                spread.record(visitor, UrlTag::of(url), completion.ended_ms);
            }
        }
        let mut url = match record.host {
            // A rejected request whose headers could not be parsed.
            "" => path.to_owned(),
            host => format!("{}://{host}{path}", record.scheme),
        };
        url.truncate(url.floor_char_boundary(NAME_BYTES_MAX));
        let note = Note {
            requests: every,
            bytes: completion.bytes.saturating_mul(every.into()),
            status: completion.status,
            site: completion.site.to_owned(),
            url,
            referrer: host_of(record.referer).filter(|host| host != record.host),
            country: completion.country.map(str::to_owned),
            network: match completion.country {
                Some(_) => None,
                None => record
                    .visitor
                    .and_then(|visitor| ClientAddress::Truncated.disclosed(visitor)),
            },
        };
        let mut notes = locked(&self.0.notes);
        if notes.len() < NOTES_MAX {
            notes.push(note);
        }
        if notes.len().is_multiple_of(NOTES_STEP) {
            let less = every.saturating_mul(2).min(EVERY_MAX);
            self.0.every.store(less, Ordering::Relaxed);
        }
    }

    /// Adds a sampled request to the recent ones.
    pub(super) fn keep(&self, sample: Sample) {
        let every = self.0.every.load(Ordering::Relaxed).max(1);
        locked(&self.0.recent).add(sample, every.into(), &mut rand::rng());
    }

    /// Drops the recent requests that are too old, whose site is gone, or that have more than its `privacy` now allows.
    pub(crate) fn expire(&self, sites: &Sites, now_ms: u64) {
        locked(&self.0.recent).retain(now_ms, |sample| {
            let site = sites.compiled_site(&sample.site);
            site.is_some_and(|site| sample.obeys(site.config.privacy))
        });
    }

    /// Returns the recent requests of `sites`, the rarest first.
    pub(crate) fn recent(&self, sites: &Sites, now_ms: u64) -> Vec<Weighted> {
        self.expire(sites, now_ms);
        let mut all = locked(&self.0.recent).all();
        // A new site may have the name of a deleted one.
        all.retain(|(_, Weighted { sample, .. })| {
            let selected = sites.select(&sample.host);
            selected.is_some_and(|own| own.site.config.name == *sample.site)
        });
        all.sort_by_key(|(crowd, _)| *crowd);
        all.into_iter().map(|(_, request)| request).collect()
    }

    /// Records that a TLS handshake for `host` has failed for lack of a certificate.
    pub(crate) fn note_missing_certificate(&self, host: &str, at_ms: u64) {
        locked(&self.0.regressions).record(Attempt::without_certificate(host, at_ms));
    }

    /// Returns the hosts whose visitors have begun to fail.
    pub(crate) fn regressions(&self, now_ms: u64) -> Vec<Regression> {
        locked(&self.0.regressions).current(now_ms)
    }

    /// Returns the spread of each site's recent 5xx and broken responses, unless too many sites have some.
    pub(crate) fn server_errors(&self, now_ms: u64) -> Option<BTreeMap<String, Spread>> {
        let mut errors = locked(&self.0.server_errors);
        errors.retain(|_, spread| spread.forget_before(now_ms.saturating_sub(SERVER_ERROR_TTL_MS)));
        (errors.len() <= HEALTH_PROBLEMS_MAX).then(|| errors.clone())
    }

    /// Returns each site's traffic since the last summary, with its top lists if they fit. Lists that do not fit wait
    /// for the next summary.
    pub(crate) fn summarise(&self, traffic: Vec<(String, Traffic)>) -> Vec<SiteSummary> {
        let notes = mem::take(&mut *locked(&self.0.notes));
        if self.is_enabled() {
            let requests: u64 = traffic.iter().map(|(_, traffic)| traffic.requests).sum();
            let every = requests / (2 * NOTES_STEP as u64);
            let every = u32::try_from(every).unwrap_or(EVERY_MAX);
            self.0
                .every
                .store(every.clamp(1, EVERY_MAX), Ordering::Relaxed);
        }
        let mut lists = locked(&self.0.lists);
        for note in notes {
            if lists.len() < SITES_MAX || lists.contains_key(&note.site) {
                let lists = lists.entry(note.site.clone());
                lists.or_insert_with(Lists::new).count(&note);
            }
        }
        let sites = traffic.into_iter().map(|(site, traffic)| SiteSummary {
            site,
            traffic,
            ..SiteSummary::default()
        });
        let mut sites: Vec<_> = sites.collect();
        // The lists of busy sites come first.
        let mut order: Vec<usize> = (0..sites.len()).collect();
        order.sort_by_key(|index| std::cmp::Reverse(sites[*index].traffic.requests));
        let mut entries = 0;
        for index in order {
            if entries >= ENTRIES_MAX {
                break;
            }
            let site = &mut sites[index];
            if let Some(lists) = lists.remove(&site.site) {
                lists.write_to(site);
                let lengths = [&site.countries, &site.urls, &site.referrers, &site.errors];
                entries += lengths.iter().map(|list| list.len()).sum::<usize>();
            }
        }
        sites
    }
}

impl Lists {
    fn new() -> Self {
        let [countries, urls, referrers, errors] = [(); 4].map(|()| TopNames::new(NAMES_MAX));
        Self {
            countries,
            networks: Networks::default(),
            urls,
            referrers,
            errors,
        }
    }

    fn count(&mut self, note: &Note) {
        let add = |list: &mut TopNames, name: &str| {
            list.add(name, note.requests.into(), note.bytes);
        };
        if !note.url.is_empty() {
            add(&mut self.urls, &note.url);
        }
        if let Some(country) = &note.country {
            add(&mut self.countries, country);
        }
        if let Some(network) = note.network {
            self.networks.count(network, note);
        }
        if let Some(referrer) = &note.referrer {
            add(&mut self.referrers, referrer);
        }
        if note.status >= 400 {
            let error = format!("{} {}", note.status, note.url);
            add(&mut self.errors, error.trim_end());
        }
    }

    fn write_to(&self, site: &mut SiteSummary) {
        site.countries = self.countries.largest(SHARES_MAX);
        site.countries.extend(self.networks.shares());
        site.countries.truncate(SHARES_MAX);
        site.urls = self.urls.largest(SHARES_MAX);
        site.referrers = self.referrers.largest(SHARES_MAX);
        site.errors = self.errors.largest(SHARES_MAX);
    }
}

/// A random sample of visitors' networks. Control planes map them to countries.
#[derive(Default)]
struct Networks {
    chosen: Vec<IpAddr>,
    /// The number of sampled requests from which the networks were drawn.
    notes: usize,
    requests: u64,
    bytes: u64,
}

impl Networks {
    fn count(&mut self, network: IpAddr, note: &Note) {
        self.notes += 1;
        self.requests += u64::from(note.requests);
        self.bytes = self.bytes.saturating_add(note.bytes);
        if self.chosen.len() < SHARES_MAX {
            self.chosen.push(network);
        } else if let Some(index) = self.chosen.get_mut(rand::random_range(0..self.notes)) {
            *index = network;
        }
    }

    /// Returns the sampled networks, each with an equal share of the requests.
    fn shares(&self) -> impl Iterator<Item = Share> {
        let parts = (self.chosen.len() as u64).max(1);
        self.chosen.iter().map(move |network| Share {
            name: network.to_string(),
            requests: self.requests.div_ceil(parts),
            bytes: self.bytes / parts,
        })
    }
}

/// Returns the host of a `Referer` value.
fn host_of(referer: &[u8]) -> Option<String> {
    let referer = std::str::from_utf8(referer).ok()?;
    let (_, rest) = referer.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?;
    let host = match host.strip_prefix('[') {
        Some(_) => host.split_inclusive(']').next()?,
        None => host.split(':').next()?,
    };
    let fits = (1..=NAME_BYTES_MAX).contains(&host.len());
    fits.then(|| host.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cache::Source;
    use serve::{connection::protocol::Protocol, visitor::Scheme};

    use super::*;
    use crate::telemetry::records::Completion;
    use metrics::RequestOutcome;

    fn record<'a>(target: &'a str, status: u16, referer: &'a str) -> Record<'a> {
        Record {
            visitor: None,
            scheme: Scheme::Https,
            protocol: Protocol::Http11,
            tls: None,
            host: "www.test",
            method: "GET",
            target,
            referer: referer.as_bytes(),
            agent: b"",
            id: "",
            completion: Completion {
                ended_ms: 0,
                duration: Duration::ZERO,
                first_byte_time: Duration::ZERO,
                site: "shop",
                status,
                bytes: 10,
                is_truncated: false,
                is_broken: false,
                outcome: RequestOutcome::Hit,
                source: Source::Memory,
                detail: "",
                country: Some("FR"),
            },
        }
    }

    fn traffic(requests: u64) -> Vec<(String, Traffic)> {
        let traffic = Traffic {
            requests,
            ..Traffic::default()
        };
        vec![("shop".into(), traffic)]
    }

    fn names(list: &[Share]) -> Vec<(&str, u64)> {
        let names = list.iter().map(|share| (&*share.name, share.requests));
        names.collect()
    }

    #[test]
    fn lists_omit_queries_and_internal_referrers() {
        let samples = Samples::default();
        assert!(!samples.draw());
        samples.enable();
        for (target, status, referer) in [
            ("/a?token=secret", 200, "https://Search.test:8443/?q=x"),
            ("/a", 200, "https://www.test/b"),
            ("/b#x", 503, "-"),
        ] {
            assert!(samples.draw());
            samples.note(&record(target, status, referer));
        }
        // A site's top lists are held back until its traffic appears in the counters.
        assert_eq!(samples.summarise(Vec::new()), []);
        let [site] = &samples.summarise(traffic(3))[..] else {
            panic!("there is one site");
        };
        let urls = [("https://www.test/a", 2), ("https://www.test/b", 1)];
        assert_eq!(names(&site.urls), urls);
        assert_eq!(names(&site.countries), [("FR", 3)]);
        assert_eq!(names(&site.referrers), [("search.test", 1)]);
        assert_eq!(names(&site.errors), [("503 https://www.test/b", 1)]);
        assert!(samples.summarise(traffic(3))[0].urls.is_empty());
    }

    #[test]
    fn unparsable_requests_have_no_host() {
        let samples = Samples::default();
        samples.enable();
        for target in ["/a?b", ""] {
            samples.note(&Record {
                host: "",
                ..record(target, 400, "")
            });
        }
        let site = &samples.summarise(traffic(2))[0];
        assert_eq!(names(&site.urls), [("/a", 1)]);
        let mut errors = names(&site.errors);
        errors.sort_unstable();
        assert_eq!(errors, [("400", 1), ("400 /a", 1)]);
    }

    #[test]
    fn networks_are_reported_if_the_country_is_unknown() {
        let samples = Samples::default();
        samples.enable();
        for n in 0..200_u8 {
            samples.note(&Record {
                visitor: Some([192, 0, n % 2, n].into()),
                completion: Completion {
                    country: None,
                    ..record("/a", 200, "").completion
                },
                ..record("/a", 200, "")
            });
        }
        let countries = &samples.summarise(traffic(200))[0].countries;
        assert_eq!(countries.len(), SHARES_MAX);
        let networks = ["192.0.0.0", "192.0.1.0"];
        assert!(
            countries
                .iter()
                .all(|one| networks.contains(&&*one.name) && one.requests == 10)
        );
    }

    #[test]
    fn counts_are_estimated_from_samples_under_high_load() {
        let samples = Samples::default();
        samples.enable();
        let mut drawn = 0;
        for summary in 0..3 {
            for n in 0..200_000 {
                if samples.draw() {
                    drawn += 1;
                    samples.note(&record(["/a", "/b"][usize::from(n % 4 == 0)], 200, ""));
                }
            }
            let sites = samples.summarise(traffic(200_000));
            let urls = names(&sites[0].urls);
            assert_eq!(urls[0].0, "https://www.test/a");
            let share = urls[0].1 as f64 / 150_000.0;
            assert!((0.7..1.3).contains(&share), "{summary}: {urls:?}");
        }
        assert!(drawn < 15_000, "{drawn}");
        // Under less load, every request is sampled again.
        samples.summarise(traffic(100));
        TO_SKIP.set(0);
        assert!((0..100).all(|_| samples.draw()));
    }

    #[test]
    fn a_referrer_is_reduced_to_its_host() {
        for (referer, host) in [
            ("https://a.test", Some("a.test")),
            ("http://A.test:80/b?c", Some("a.test")),
            ("https://user:word@a.test/", Some("a.test")),
            ("http://[::1]:80/", Some("[::1]")),
            ("android-app://com.example/", Some("com.example")),
            ("", None),
            ("-", None),
            ("https://", None),
            ("/a", None),
        ] {
            assert_eq!(host_of(referer.as_bytes()).as_deref(), host, "{referer}");
        }
        assert_eq!(host_of(b"http://\xFF/"), None);
    }
}
