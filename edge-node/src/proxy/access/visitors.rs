//! What this edge knows about recent visitors, from which their [standing](Standing) follows.
//!
//! The tables hold keyed hashes of addresses and cookies, and no cookie of its own is needed. An entry that is used only
//! once is evicted first, so a scraper's addresses do not displace those of people.

use std::{
    hash::{BuildHasher as _, Hash, RandomState},
    net::IpAddr,
    sync::Mutex,
};

use cache::headers::cookie::{CHALLENGE, cookies};
use http::HeaderMap;
use quick_cache::unsync::Cache;
use rule_engine::rules::access::address_file::is_search_engine;
use runtime::{clients::client, sync::locked};
use settings::network::masked;
use site::Site;
use upstream::origin::overload::standing::{Claim, Rank, Standing};
use wire::VisitorTag;

use super::evidence::{Content, may_be_session};

/// Maximum numbers of addresses, networks and challenge cookies, and of sessions. Together they take less than 6 MiB.
const CLIENTS_MAX: usize = 40_000;
const SESSIONS_MAX: usize = 10_000;
/// Maximum number of a request's cookies that are looked up.
const COOKIES_MAX: usize = 32;
/// The longest time from a page to a file of it, in seconds.
const FILES_WITHIN_S: u32 = 30;
/// The shortest time from the first page to a later one that counts as a return, in seconds.
const RETURN_AFTER_S: u32 = 3_600;
/// The time in which a request's weight in a client's usage falls to a third, in seconds.
const USAGE_SPAN_S: f32 = 30.0;
/// The usage up to which all people rank the same, and from which on an address or cookie gives no standing.
const USAGE_OF_PERSON: f32 = 32.0;
const USAGE_MAX: f32 = 256.0;
/// The same time for the counts of a [`Crowd`], and the number of sites that have one.
const CROWD_SPAN_S: f32 = 3.0;
const CROWDS_MAX: usize = 1_024;
/// A crowd consists of people if one in this many of its pages is followed by the page's files.
const READERS_ONE_IN: f32 = 3.0;
/// The prefix lengths of the networks that rank together: those of a hosting or access provider.
const IPV4_NETWORK_BITS: u8 = 16;
const IPV6_NETWORK_BITS: u8 = 32;

/// The recent visitors of all sites.
pub(in crate::proxy) struct Visitors {
    hasher: RandomState,
    tables: Mutex<Tables>,
}

struct Tables {
    clients: Cache<u64, History>,
    sessions: Cache<u64, History>,
    crowds: Cache<u64, Crowd>,
}

/// The recent new browsers at the origin of a site. If they are people, a challenge would not relieve it.
#[derive(Clone, Copy, Debug, Default)]
struct Crowd {
    /// Their pages, and how many of them have become readers, at the time `counted_s`.
    pages: f32,
    readers: f32,
    counted_s: u32,
}

/// The history of an address, a network or a cookie. Times are Unix seconds, and 0 means never.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// The number of recent requests to the origin, at the time `used_s`.
    usage: f32,
    used_s: u32,
    responded_s: u32,
    /// The times of the first and of the latest page.
    first_page_s: u32,
    page_s: u32,
    is_reader: bool,
    /// A part of the hash of a cookie that the browser at the address has, or 0. A request without it is another client's.
    cookie: u32,
}

/// A visitor's request to a site.
#[derive(Clone, Copy, Debug)]
pub(in crate::proxy) struct Visit<'a> {
    site: &'a str,
    address: IpAddr,
    now_s: u32,
}

impl<'a> Visit<'a> {
    pub(in crate::proxy) fn new(site: &'a Site, address: IpAddr, now_ms: u64) -> Self {
        Self {
            site: &site.name,
            address: client(address),
            now_s: u32::try_from(now_ms / 1_000).unwrap_or(u32::MAX),
        }
    }
}

impl Default for Visitors {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            tables: Mutex::new(Tables {
                clients: Cache::new(CLIENTS_MAX),
                sessions: Cache::new(SESSIONS_MAX),
                crowds: Cache::new(CROWDS_MAX),
            }),
        }
    }
}

impl Visitors {
    /// Returns the claim of a request with these `headers`, and the hash of the cookie that it rests on. `has_solved`
    /// verifies the cookie of a challenge.
    pub(in crate::proxy) fn claim(
        &self,
        visit: Visit<'_>,
        headers: &HeaderMap,
        is_page: bool,
        has_solved: impl FnOnce() -> bool,
    ) -> (Claim, Option<u64>) {
        let now_s = visit.now_s;
        let hash = |cookie| self.hash(visit, cookie);
        let challenge = cookies(headers).find(|(name, _)| *name == CHALLENGE.as_bytes());
        let challenge = challenge.filter(|_| has_solved()).map(hash);
        let candidates = cookies(headers).filter(|(_, value)| may_be_session(value));
        let keys = Vec::from_iter(candidates.take(COOKIES_MAX).map(hash));
        let tables = locked(&self.tables);
        let history = |key| tables.clients.peek(&key).copied().unwrap_or_default();
        let mut own = history(self.hash(visit, visit.address));
        if own.cookie != 0 && !keys.iter().any(|key| *key as u32 == own.cookie) {
            own.is_reader = false;
            own.responded_s = 0;
        }
        let sessions = (keys.iter()).filter_map(|key| Some((*key, *tables.sessions.peek(key)?)));
        let session = sessions.min_by(|a, b| a.1.usage(now_s).total_cmp(&b.1.usage(now_s)));
        let solved = challenge.map(|key| (key, history(key)));
        let network = history(self.network(visit));
        let crowd = is_page.then(|| tables.crowds.peek(&self.hash(visit, ())).copied());
        drop(tables);

        let is_modest = |history: &History| history.usage(now_s) < USAGE_MAX;
        let session = session.filter(|(_, history)| is_modest(history));
        let solved = solved.filter(|(_, history)| is_modest(history));
        let standing = if session.is_some() {
            Standing::Member
        } else if is_search_engine(visit.address) {
            Standing::Search
        } else if own.is_reader && is_modest(&own) {
            Standing::Reader
        } else if solved.is_some() || crowd.flatten().is_some_and(Crowd::is_of_people) {
            Standing::Solved
        } else {
            Standing::Newcomer
        };
        let ranked = session.map_or(own, |(_, history)| history);
        let shared = solved.map_or(0.0, |(_, history)| history.usage(now_s));
        let idle_s = now_s.saturating_sub(ranked.responded_s);
        let claim = Claim {
            visitor: VisitorTag::of_request(Some(visit.address), headers),
            standing,
            // A browser whose solved challenge no longer counts would solve it again and again.
            is_page: is_page && (challenge.is_none() || solved.is_some()),
            is_first: own.is_unused(now_s),
            rank: Rank {
                usage: level(ranked.usage(now_s).max(shared)),
                idle_s: u8::try_from(idle_s).unwrap_or(u8::MAX),
                network_usage: level(network.usage(now_s) / 2.0).div_ceil(2),
            },
        };
        (claim, session.or(solved).map(|(key, _)| key))
    }

    /// Counts a request that needs the origin against its address, its network, and the `cookie` of its `claim`.
    pub(in crate::proxy) fn record_miss(
        &self,
        visit: Visit<'_>,
        claim: Claim,
        cookie: Option<u64>,
    ) {
        let count = |history: &mut History| {
            history.usage = history.usage(visit.now_s) + 1.0;
            history.used_s = visit.now_s;
        };
        let keys = [self.hash(visit, visit.address), self.network(visit)];
        let mut tables = locked(&self.tables);
        let is_session = cookie.is_some_and(|key| tables.change_session(key, count));
        for key in keys.into_iter().chain(cookie.filter(|_| !is_session)) {
            tables.change_client(key, count);
        }
        if claim.is_page && claim.standing < Standing::Reader {
            tables.change_crowd(self.hash(visit, ()), visit.now_s, |crowd| {
                crowd.pages += 1.0
            });
        }
    }

    /// Records that a visitor has got a response. `cookie` is that of the request's claim.
    pub(in crate::proxy) fn record_response(
        &self,
        visit: Visit<'_>,
        content: Content,
        cookie: Option<u64>,
    ) {
        let now_s = visit.now_s;
        let key = self.hash(visit, visit.address);
        let mut tables = locked(&self.tables);
        if let Some(cookie) = cookie {
            tables.change_session(cookie, |history| history.responded_s = now_s);
        }
        let before = tables.clients.peek(&key).copied();
        if content != Content::Page && before.is_none() {
            return;
        }
        let mut is_reader = false;
        tables.change_client(key, |history| {
            history.record(content, now_s);
            is_reader = history.is_reader;
        });
        // A visitor whose page was a cache hit is not part of the crowd.
        if is_reader && before.is_some_and(|before| !before.is_reader && !before.is_unused(now_s)) {
            tables.change_crowd(self.hash(visit, ()), now_s, |crowd| crowd.readers += 1.0);
        }
    }

    /// Records that the visitor's browser has a cookie: the one that a response `sets`, or else that of its claim.
    pub(in crate::proxy) fn record_cookie(
        &self,
        visit: Visit<'_>,
        sets: Option<(&[u8], &[u8])>,
        claimed: Option<u64>,
    ) {
        if let Some(cookie) = sets.map(|cookie| self.hash(visit, cookie)).or(claimed) {
            let key = self.hash(visit, visit.address);
            locked(&self.tables).change_client(key, |history| history.cookie = cookie as u32);
        }
    }

    /// Remembers the sessions that a login has created, or that replace the session `previous`.
    pub(in crate::proxy) fn record_sessions<'a>(
        &self,
        visit: Visit<'_>,
        sessions: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        previous: Option<u64>,
    ) {
        let mut tables = locked(&self.tables);
        // The usage stays, so that a session cannot shed it by renewal.
        let previous = previous.and_then(|key| tables.sessions.peek(&key).copied());
        for key in sessions.map(|cookie| self.hash(visit, cookie)) {
            if !tables.sessions.contains_key(&key) {
                tables.sessions.insert(key, previous.unwrap_or_default());
            }
        }
    }

    fn network(&self, visit: Visit<'_>) -> u64 {
        let bits = match visit.address {
            IpAddr::V4(_) => IPV4_NETWORK_BITS,
            IpAddr::V6(_) => IPV6_NETWORK_BITS,
        };
        self.hash(visit, (masked(visit.address, bits), bits))
    }

    fn hash(&self, visit: Visit<'_>, value: impl Hash) -> u64 {
        self.hasher.hash_one((visit.site, value))
    }
}

impl Tables {
    fn change_client(&mut self, key: u64, change: impl FnOnce(&mut History)) {
        if let Some(mut history) = self.clients.get_mut(&key) {
            return change(&mut history);
        }
        let mut history = History::default();
        change(&mut history);
        self.clients.insert(key, history);
    }

    fn change_crowd(&mut self, key: u64, now_s: u32, change: impl FnOnce(&mut Crowd)) {
        let before = self.crowds.get(&key).copied().unwrap_or_default();
        let weight = (now_s.saturating_sub(before.counted_s) as f32 / -CROWD_SPAN_S).exp();
        let mut crowd = Crowd {
            pages: before.pages * weight,
            readers: before.readers * weight,
            counted_s: now_s,
        };
        change(&mut crowd);
        self.crowds.insert(key, crowd);
    }

    /// Returns whether the session is known.
    fn change_session(&mut self, key: u64, change: impl FnOnce(&mut History)) -> bool {
        let history = self.sessions.get_mut(&key);
        history.map(|mut history| change(&mut history)).is_some()
    }
}

impl Crowd {
    fn is_of_people(self) -> bool {
        self.readers * READERS_ONE_IN > self.pages
    }
}

impl History {
    /// Checks whether there has been no recent request to the origin.
    fn is_unused(&self, now_s: u32) -> bool {
        self.usage(now_s) < 0.5
    }

    fn usage(&self, now_s: u32) -> f32 {
        self.usage * (now_s.saturating_sub(self.used_s) as f32 / -USAGE_SPAN_S).exp()
    }

    fn record(&mut self, content: Content, now_s: u32) {
        self.responded_s = now_s;
        match content {
            Content::Page if self.first_page_s == 0 => {
                self.first_page_s = now_s;
                self.page_s = now_s;
            }
            Content::Page => {
                self.is_reader |= now_s.saturating_sub(self.first_page_s) >= RETURN_AFTER_S;
                self.page_s = now_s;
            }
            Content::File => self.is_reader |= now_s.saturating_sub(self.page_s) <= FILES_WITHIN_S,
            Content::Other => {}
        }
    }
}

/// Returns 0 for the usage of a person, and one more for each doubling beyond it.
fn level(usage: f32) -> u8 {
    (usage / USAGE_OF_PERSON).log2().ceil() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_S: u32 = 1_700_000_000;
    const SESSION: (&[u8], &[u8]) = (b"sid", b"0123456789abcdef");

    fn visit(address: impl Into<IpAddr>, after_s: u32) -> Visit<'static> {
        Visit {
            site: "www",
            address: client(address.into()),
            now_s: START_S + after_s,
        }
    }

    fn claim(visitors: &Visitors, visit: Visit<'_>, cookie: &str) -> (Claim, Option<u64>) {
        let headers = HeaderMap::from_iter([(http::header::COOKIE, cookie.parse().unwrap())]);
        visitors.claim(visit, &headers, true, || cookie.ends_with("solved"))
    }

    #[test]
    fn a_reader_has_loaded_a_page_and_then_a_file_or_has_returned() {
        use Content::{File, Other, Page};
        for (responses, expected) in [
            (&[(0, Page), (1, File)][..], Standing::Reader),
            (&[(0, Page), (4_000, Page)], Standing::Reader),
            (&[(0, File), (1, Page)], Standing::Newcomer),
            (&[(0, Page), (60, File)], Standing::Newcomer),
            (&[(0, Page), (1, Other), (2, Page)], Standing::Newcomer),
        ] {
            let visitors = Visitors::default();
            for (after_s, content) in responses {
                visitors.record_response(visit([192, 0, 2, 1], *after_s), *content, None);
            }
            let own = visit([192, 0, 2, 1], 5_000);
            assert_eq!(
                claim(&visitors, own, "").0.standing,
                expected,
                "{responses:?}"
            );
            let other_site = Visit {
                site: "shop",
                ..own
            };
            assert_eq!(
                claim(&visitors, other_site, "").0.standing,
                Standing::Newcomer
            );
        }
    }

    #[test]
    fn a_crowd_that_loads_the_files_of_its_pages_needs_no_challenge() {
        let visitors = Visitors::default();
        let open = |number: u8, loads_files: bool| {
            let visit = visit([192, 0, 2, number], 0);
            let (claim, _) = claim(&visitors, visit, "");
            visitors.record_miss(visit, claim, None);
            visitors.record_response(visit, Content::Page, None);
            if loads_files {
                visitors.record_response(visit, Content::File, None);
            }
            claim.may_be_challenged()
        };
        assert!(open(0, true));
        assert!((1..=10).all(|number| !open(number, number % 2 == 0)));
        let unchallenged = (11..100).filter(|number| !open(*number, false));
        assert_eq!(unchallenged.count(), 7);
    }

    #[test]
    fn only_cookies_that_were_issued_give_standing() {
        let visitors = Visitors::default();
        let own = visit([192, 0, 2, 1], 0);
        visitors.record_sessions(own, [SESSION].into_iter(), None);
        for (cookie, expected) in [
            ("a=1; sid=0123456789abcdef", Standing::Member),
            ("sid=fedcba9876543210", Standing::Newcomer),
            ("other=0123456789abcdef", Standing::Newcomer),
            ("cdn_challenge=solved", Standing::Solved),
            ("cdn_challenge=forged", Standing::Newcomer),
        ] {
            assert_eq!(
                claim(&visitors, own, cookie).0.standing,
                expected,
                "{cookie}"
            );
        }
        let (google, _) = claim(&visitors, visit([66, 249, 66, 1], 0), "");
        assert_eq!(google.standing, Standing::Search);
    }

    #[test]
    fn a_reader_returns_the_cookie_that_it_was_given() {
        let visitors = Visitors::default();
        let own = visit([192, 0, 2, 1], 0);
        visitors.record_response(own, Content::Page, None);
        visitors.record_cookie(own, Some(SESSION), None);
        visitors.record_response(own, Content::File, None);
        let standing = |cookie| claim(&visitors, own, cookie).0.standing;
        assert_eq!(standing("a=1; sid=0123456789abcdef"), Standing::Reader);
        assert_eq!(standing("a=1"), Standing::Newcomer);
    }

    #[test]
    fn a_cookie_that_many_addresses_share_loses_its_standing() {
        for cookie in ["sid=0123456789abcdef", "cdn_challenge=solved"] {
            let visitors = Visitors::default();
            visitors.record_sessions(visit([192, 0, 2, 1], 0), [SESSION].into_iter(), None);
            let request = |number: u32| {
                let visit = visit((number << 20).to_be_bytes(), 0);
                let (claim, cookie) = claim(&visitors, visit, cookie);
                visitors.record_miss(visit, claim, cookie);
                claim
            };
            let claims = Vec::from_iter((1..300).map(request));
            assert!(claims[10].standing > Standing::Newcomer && claims[10].rank.usage == 0);
            assert!(claims[100].rank.usage > 0);
            assert_eq!(claims[298].standing, Standing::Newcomer);
        }
    }

    #[test]
    fn a_flood_of_addresses_stays_within_6_mib_and_displaces_no_reader() {
        let visitors = Visitors::default();
        let reader = visit([192, 0, 2, 1], 0);
        visitors.record_response(reader, Content::Page, None);
        visitors.record_response(reader, Content::File, None);
        for number in 0..200_000_u32 {
            let scraper = visit((0x0b00_0000 + number).to_be_bytes(), 1);
            visitors.record_miss(scraper, Claim::default(), None);
            let value = number.to_be_bytes();
            visitors.record_sessions(scraper, [(&b"sid"[..], &value[..])].into_iter(), None);
        }
        assert_eq!(claim(&visitors, reader, "").0.standing, Standing::Reader);
        let (neighbour, _) = claim(&visitors, visit([11, 1, 0, 0], 1), "");
        assert!(neighbour.rank.network_usage > 0);
        let tables = locked(&visitors.tables);
        let bytes = tables.clients.memory_used().total() + tables.sessions.memory_used().total();
        assert!(bytes < 6 << 20, "{bytes}");
    }
}
