//! Finds hosts whose visitors fail where they used to succeed, whatever the cause. Pure.
//!
//! An error counts only if its URL has succeeded before, apart from numbers, so scanners do not count. A series of errors
//! ends when its URL succeeds again or the errors are rare, so a rule against some visitors does not count either. On a
//! quiet site, that success may be far off, so a series also tells whether it has hit most kinds of client.

mod series;

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hasher as _, RandomState},
    net::IpAddr,
    time::Duration,
};

use cache::{Source, policy::media::MediaFile};
use metrics::RequestOutcome;
use quick_cache::unsync::Cache;
use settings::host::without_port;
use wire::{HEALTH_PROBLEMS_MAX, Regression, UrlTag, VisitorTag};

use self::series::{Distinct, Failure, MissingFile, Series};
use super::Record;
use crate::telemetry::agents::is_robot;

/// Maximum number of URLs, patterns, user agents and addresses remembered as successful, and of hosts.
const SUCCESSES_MAX: usize = 16_384;
const HOSTS_MAX: usize = 4_096;
/// How long a success is remembered, in milliseconds.
const SUCCESS_TTL_MS: u64 = 24 * 3_600_000;
/// Maximum number of hosts with a series of errors.
const SERIES_MAX: usize = 1_024;
/// The statuses with which a mistake in a site or at its origin shows.
const STATUSES: [u16; 9] = [400, 401, 403, 404, 405, 408, 413, 421, 429];
/// A visitor who leaves after this long without a response has failed.
const PATIENCE: Duration = Duration::from_secs(4);
/// The details of this node's own refusals that working sites give to all new visitors, or to the late ones.
const INTENDED: [&str; 2] = ["challenge", "expired-link"];
/// The extensions of the files that each deployment renames.
const BUILT_FILES: [&str; 5] = [".js", ".mjs", ".css", ".map", ".json"];

/// The successes and the current series of errors of all hosts.
pub(super) struct Regressions {
    hasher: RandomState,
    /// The time of the last success, by each of a request's [`Hashes`].
    successes: Cache<u64, u64>,
    hosts: Cache<String, ServedHost>,
    /// By host, one series for each status and its source.
    series: HashMap<String, Vec<Series>>,
}

struct ServedHost {
    site: String,
    /// The last user agents that succeeded.
    agents: Distinct,
}

/// The result of a request, or of a TLS handshake.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub at_ms: u64,
    pub site: &'a str,
    pub host: &'a str,
    /// The path; empty for a handshake.
    pub path: &'a str,
    /// Whether the method is GET or HEAD.
    pub is_read: bool,
    pub agent: &'a [u8],
    pub address: Option<IpAddr>,
    pub status: u16,
    pub outcome: RequestOutcome,
    pub is_from_peer: bool,
    pub has_tls: bool,
    /// The number of requests that this one stands for.
    pub weight: u64,
}

/// The hashes of a request's parts, each together with its host.
struct Hashes {
    url: u64,
    /// The URL with all numbers alike, so that `/posts/17` stands for all posts.
    pattern: u64,
    agent: u64,
    address: u64,
}

impl<'a> Attempt<'a> {
    /// Returns the attempt in a record, if it says anything about what visitors get.
    pub(super) fn of(record: &Record<'a>, weight: u64) -> Option<Self> {
        let completion = &record.completion;
        let is_own = completion.outcome == RequestOutcome::Error;
        let counts = match completion.status {
            // This node's own redirects, as to HTTPS, work whatever is broken behind them.
            200..400 => !is_own,
            499 => completion.duration >= PATIENCE,
            status => {
                STATUSES.contains(&status) && !(is_own && INTENDED.contains(&completion.detail))
            }
        };
        (counts && !is_robot(record.agent) && record.target.starts_with('/')).then(|| Self {
            at_ms: completion.ended_ms,
            site: completion.site,
            host: record.host,
            path: record.target.split('?').next().unwrap_or_default(),
            is_read: matches!(record.method, "GET" | "HEAD"),
            agent: record.agent,
            address: record.visitor,
            status: completion.status,
            outcome: completion.outcome,
            is_from_peer: completion.source == Source::Peer,
            has_tls: record.tls.is_some(),
            weight,
        })
    }

    /// Returns the attempt of a TLS handshake that has failed for lack of a certificate.
    pub(super) const fn without_certificate(host: &'a str, at_ms: u64) -> Self {
        Self {
            at_ms,
            site: "",
            host,
            path: "",
            is_read: true,
            agent: b"",
            address: None,
            status: 421,
            outcome: RequestOutcome::Error,
            is_from_peer: false,
            has_tls: true,
            weight: 1,
        }
    }

    fn missing_file(&self) -> Option<MissingFile> {
        if self.status != 404 {
            return None;
        }
        if BUILT_FILES.iter().any(|end| self.path.ends_with(end)) {
            return Some(MissingFile::Built);
        }
        MediaFile::of(self.path)?
            .is_read_whole()
            .then_some(MissingFile::Stream)
    }

    const fn is_hit(&self) -> bool {
        matches!(self.outcome, RequestOutcome::Hit | RequestOutcome::Stale)
    }
}

impl Default for Regressions {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            successes: Cache::new(SUCCESSES_MAX),
            hosts: Cache::new(HOSTS_MAX),
            series: HashMap::new(),
        }
    }
}

impl Regressions {
    pub(super) fn record(&mut self, attempt: Attempt<'_>) {
        let host = without_port(attempt.host).to_ascii_lowercase();
        let hashes = self.hashes(&host, attempt);
        if attempt.status < 400 {
            self.record_success(host, attempt, &hashes);
        } else {
            self.record_error(host, attempt, &hashes);
        }
    }

    fn record_success(&mut self, host: String, attempt: Attempt<'_>, hashes: &Hashes) {
        for hash in [hashes.url, hashes.pattern, hashes.agent, hashes.address] {
            self.successes.insert(hash, attempt.at_ms);
        }
        if attempt.has_tls {
            let handshake = self.hashes(&host, Attempt::without_certificate(&host, attempt.at_ms));
            self.successes.insert(handshake.pattern, attempt.at_ms);
        }
        if let Some(all) = self.series.get_mut(&host) {
            let is_hit = attempt.is_hit() || attempt.is_from_peer;
            all.retain_mut(|series| series.survives(hashes.pattern, is_hit, attempt.weight));
        }
        if let Some(mut served) = self
            .hosts
            .get_mut(&host)
            .filter(|served| served.site == attempt.site)
        {
            return served.agents.add(hashes.agent);
        }
        let served = ServedHost {
            site: attempt.site.to_owned(),
            agents: Distinct::of(hashes.agent),
        };
        self.hosts.insert(host, served);
    }

    fn record_error(&mut self, host: String, attempt: Attempt<'_>, hashes: &Hashes) -> Option<()> {
        let now_ms = attempt.at_ms;
        let last_success = |hash| {
            let at_ms = self.successes.get(&hash).copied();
            at_ms.filter(|at_ms| at_ms.abs_diff(now_ms) < SUCCESS_TTL_MS)
        };
        let served = self.hosts.get(&host)?;
        let is_handshake = attempt.path.is_empty();
        let worked_ms = last_success(hashes.pattern)?;
        // A scanner may count through pages that never existed.
        let is_guess = attempt.status == 404
            && last_success(hashes.url)
                .or_else(|| last_success(hashes.address))
                .is_none();
        let failure = Failure {
            at_ms: now_ms,
            worked_ms,
            visitor: VisitorTag::of(attempt.address, attempt.agent),
            url: UrlTag::of(attempt.path),
            pattern: hashes.pattern,
            known_agent: last_success(hashes.agent)
                .filter(|_| !is_guess)
                .map(|_| hashes.agent),
            is_handshake,
            is_cached: attempt.is_hit(),
            missing: attempt.missing_file(),
            weight: attempt.weight,
        };
        if self.series.len() >= SERIES_MAX && !self.series.contains_key(&host) {
            (self.series).retain(|_, all| all.iter().any(|series| series.is_current(now_ms)));
            if self.series.len() >= SERIES_MAX {
                return None;
            }
        }
        let all = self.series.entry(host.clone()).or_default();
        all.retain(|series| series.is_current(now_ms));
        let is_from_origin = attempt.outcome != RequestOutcome::Error;
        let position = all
            .iter()
            .position(|series| series.has_kind(attempt.status, is_from_origin));
        let position = position.unwrap_or_else(|| {
            let kind = Regression {
                site: served.site.clone(),
                host,
                status: attempt.status,
                is_from_origin,
                ..Regression::default()
            };
            all.push(Series::new(kind, &failure));
            all.len() - 1
        });
        all[position].add(&failure, &served.agents);
        Some(())
    }

    fn hashes(&self, host: &str, attempt: Attempt<'_>) -> Hashes {
        let mut pattern = self.hasher.build_hasher();
        pattern.write(host.as_bytes());
        pattern.write_u8(attempt.is_read.into());
        let runs =
            (attempt.path.as_bytes()).chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        for run in runs {
            pattern.write(if run[0].is_ascii_digit() { b"0" } else { run });
        }
        Hashes {
            url: self.hasher.hash_one((host, attempt.path)),
            pattern: pattern.finish(),
            agent: self.hasher.hash_one((host, attempt.agent)),
            address: self.hasher.hash_one((host, attempt.address)),
        }
    }

    /// Returns the lasting series, the largest first.
    pub(super) fn current(&self, now_ms: u64) -> Vec<Regression> {
        let all = self.series.values().flatten();
        let mut reports = Vec::from_iter(all.filter_map(|series| series.report(now_ms)));
        reports.sort_by_key(|report| std::cmp::Reverse(report.requests));
        reports.truncate(HEALTH_PROBLEMS_MAX);
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs requests, one every ten seconds, and returns the largest series.
    fn reported<'a>(requests: impl IntoIterator<Item = Attempt<'a>>) -> Option<Regression> {
        let mut regressions = Regressions::default();
        let mut at_ms = 0;
        for attempt in requests {
            at_ms += 10_000;
            regressions.record(Attempt { at_ms, ..attempt });
        }
        regressions.current(at_ms).into_iter().next()
    }

    fn get(path: &str, status: u16, outcome: RequestOutcome) -> Attempt<'_> {
        Attempt {
            site: "www",
            path,
            status,
            outcome,
            ..Attempt::without_certificate("a.test", 0)
        }
    }

    #[test]
    fn only_frequent_errors_for_urls_that_have_stopped_working_are_reported() {
        let page = get("/posts/1", 200, RequestOutcome::Pass);
        let other = get("/about", 200, RequestOutcome::Pass);
        let hit = get("/a.css", 200, RequestOutcome::Hit);
        let from_peer = Attempt {
            is_from_peer: true,
            ..get("/posts/3", 200, RequestOutcome::Miss)
        };
        let gone = get("/posts/22", 404, RequestOutcome::Miss);
        let old = get("/a.css", 404, RequestOutcome::Miss);
        let denied = get("/posts/1", 403, RequestOutcome::Error);
        let scan = get("/.env", 404, RequestOutcome::Miss);
        let listing = get("/posts/", 404, RequestOutcome::Miss);
        let handshake = get("", 421, RequestOutcome::Error);
        let plain = Attempt {
            has_tls: false,
            ..page
        };
        let rare = [&[page, gone, gone][..], &[other; 9], &[gone]].concat();
        for (row, (requests, expected)) in [
            (&[page, gone, gone, gone][..], Some((3, 0, 0))),
            (&[page, gone, hit, gone], Some((2, 0, 1))),
            (&[page, gone, from_peer, gone], Some((2, 0, 1))),
            (&[page, gone, other, gone], Some((2, 1, 0))),
            (&[page, gone, denied, gone], Some((2, 0, 0))),
            (&[page, denied, hit, denied], Some((2, 1, 0))),
            (&[page, handshake, handshake, handshake], Some((3, 0, 0))),
            (&[plain, handshake, handshake, handshake], None),
            (&[page, gone, gone], None),
            (&[page, gone, gone, page, gone], None),
            (&rare, None),
            (&[hit, old, old, other, old], None),
            (&[page, scan, scan, scan], None),
            (&[page, listing, listing, listing], None),
            (&[gone, gone, gone], None),
        ]
        .into_iter()
        .enumerate()
        {
            let found = reported(requests.iter().copied());
            let found = found.map(|one| (one.requests, one.successes, one.hits));
            assert_eq!(found, expected, "row {row}");
        }
    }

    #[test]
    fn a_series_has_most_clients_if_three_or_all_that_used_to_succeed_fail() {
        let scanner = Some([192, 0, 2, 1].into());
        for (served, refused, status, address, expected) in [
            ("a", "aaa", 403, None, true),
            ("ab", "abb", 403, None, true),
            ("abcd", "abc", 403, scanner, true),
            ("ab", "bbb", 403, None, false),
            ("abcd", "cdd", 403, None, false),
            ("a", "xyz", 403, None, false),
            ("abc", "abc", 404, None, true),
            ("abc", "abc", 404, scanner, false),
        ] {
            let by = |agents: &'static str, attempt: Attempt<'static>| {
                (agents.as_bytes().chunks(1)).map(move |agent| Attempt { agent, ..attempt })
            };
            let failure = Attempt {
                address,
                ..get("/2", status, RequestOutcome::Pass)
            };
            let requests =
                by(served, get("/1", 200, RequestOutcome::Pass)).chain(by(refused, failure));
            let found = reported(requests).unwrap().has_most_clients;
            assert_eq!(found, expected, "{served} {refused} {status}");
        }
    }

    #[test]
    fn the_files_of_a_broadcast_that_has_ended_count_as_one_url() {
        let stream = ["/video.m3u8", "/audio.m3u8", "/7.ts"];
        for (paths, status, expected) in [
            (stream, 404, false),
            (stream, 403, true),
            (["/a", "/b", "/c"], 404, true),
        ] {
            let requests = [200, status]
                .map(|status| paths.map(|path| get(path, status, RequestOutcome::Pass)));
            let found = reported(requests.concat()).unwrap();
            assert_eq!(found.has_many_urls, expected, "{paths:?} {status}");
        }
    }
}
