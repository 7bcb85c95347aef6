//! The reloads that challenge pages are about to cause. A browser that comes back needs neither JavaScript nor cookies to
//! pass an overload's challenge, and the origin gets the `Referer` of its first request. No I/O.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    mem,
    sync::Mutex,
};

use fetch::Navigation;
use http::{HeaderMap, HeaderValue, Uri, header, uri::PathAndQuery};
use runtime::{clients::client, sync::locked};
use site::Site;

use super::{CheckedRequest, cross_site};

/// The time and the memory after which a new generation of entries begins. The one before it is kept too.
const GENERATION_MS: u64 = 15_000;
const GENERATION_BYTES_MAX: usize = 1 << 20;
/// The memory of an entry without its `Referer`, with the spare room of its table.
const ENTRY_BYTES: usize = 112;
/// The longest `Referer` that browsers send.
const REFERER_BYTES_MAX: usize = 4_096;

/// The expected reloads on this edge, by a hash of the site, the browser and the URL. Each has one entry with the address
/// in its hash, and one without it.
#[derive(Default)]
pub(in crate::proxy) struct Reloads {
    hasher: RandomState,
    generations: Mutex<Generations>,
}

#[derive(Default)]
struct Generations {
    current: HashMap<u64, Expected>,
    previous: HashMap<u64, Expected>,
    began_ms: u64,
    bytes: usize,
}

#[derive(Clone)]
struct Expected {
    /// The number of challenges. Visitors in one network may have the same browser, and open the same page.
    count: u32,
    referer: Option<HeaderValue>,
}

impl Reloads {
    /// Describes a browser's `request` for the page `uri`. If it is an expected reload, it describes the first
    /// request.
    pub(in crate::proxy) fn navigation(
        &self,
        request: CheckedRequest<'_>,
        uri: &Uri,
    ) -> Navigation {
        let target = target_of(uri);
        let agent = request.headers.get(header::USER_AGENT);
        let page_key = self.hasher.hash_one((&request.site.name, agent, target));
        let referer = request.headers.get(header::REFERER);
        let initiator = request.headers.get(cross_site::SEC_FETCH_SITE);
        let mut navigation = Navigation {
            key: self.hasher.hash_one((page_key, client(request.address))),
            page_key,
            is_reload: false,
            referer: referer.cloned(),
            challenge_cookie: None,
        };
        let previous_page = referer.and_then(|url| target_at(url, request.site));
        // A second link to the page must leave the entry to the reload. Some browsers reload with the link's headers.
        let may_be_reload = request.headers.contains_key(header::CACHE_CONTROL)
            || initiator.is_none_or(|site| site == "same-origin")
                && (referer.is_none() || previous_page.is_some());
        if !may_be_reload {
            return navigation;
        }
        // A request from anywhere else may be that of another visitor.
        let is_from_itself = previous_page.is_some_and(|page| page == target);
        let mut generations = locked(&self.generations);
        let first = generations.take(navigation.key, request.now_ms);
        if first.is_none() && !is_from_itself {
            return navigation;
        }
        // Some visitors have another address for each connection.
        let from_any_address = generations.take(page_key, request.now_ms);
        navigation.is_reload = first.is_some() || from_any_address.is_some();
        if let Some(first) = first.filter(|_| is_from_itself) {
            navigation.referer = first.referer;
        }
        navigation
    }

    /// Records that `navigation` has got a challenge.
    pub(in crate::proxy) fn expect(&self, navigation: &Navigation, now_ms: u64) {
        // A clone would keep the connection's whole buffer.
        let copy = |url: &HeaderValue| HeaderValue::from_bytes(url.as_bytes()).ok();
        let referer = navigation.referer.as_ref();
        let referer = (referer.filter(|url| url.len() <= REFERER_BYTES_MAX)).and_then(copy);
        let mut generations = locked(&self.generations);
        generations.expire(now_ms);
        generations.add(navigation.key, referer);
        generations.add(navigation.page_key, None);
    }
}

/// Makes the `headers` of a reload of `uri` those of its first request.
pub(in crate::proxy) fn restore(navigation: &mut Navigation, uri: &Uri, headers: &mut HeaderMap) {
    if navigation.is_reload {
        headers.remove(header::REFERER);
        headers.extend(navigation.referer.clone().map(|url| (header::REFERER, url)));
    }
    let target = target_of(uri);
    cross_site::restore(target, headers);
    navigation.challenge_cookie = cross_site::challenge_cookie(target, headers);
}

fn target_of(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", PathAndQuery::as_str)
}

/// Returns the path and query of `url`, if it is one of `site`.
fn target_at(url: &HeaderValue, site: &Site) -> Option<PathAndQuery> {
    let url = Uri::try_from(url.as_bytes()).ok()?;
    let target = url.path_and_query().cloned();
    target.filter(|_| url.host().is_some_and(|host| site.has_host(host)))
}

impl Generations {
    /// Expects one more reload.
    fn add(&mut self, key: u64, referer: Option<HeaderValue>) {
        let mut expected = Expected { count: 1, referer };
        let earlier = self.previous.remove(&key);
        if let Some(other) = self.current.remove(&key).or(earlier) {
            expected.count = other.count.saturating_add(1);
            // Nobody may get another visitor's.
            (expected.referer).take_if(|own| other.referer.as_ref() != Some(own));
        }
        self.bytes += ENTRY_BYTES + expected.referer.as_ref().map_or(0, HeaderValue::len);
        self.current.insert(key, expected);
    }

    /// Uses up one expected reload.
    fn take(&mut self, key: u64, now_ms: u64) -> Option<Expected> {
        self.expire(now_ms);
        let mut tables = [&mut self.current, &mut self.previous].into_iter();
        let table = tables.find(|table| table.contains_key(&key))?;
        let expected = table.get_mut(&key)?;
        expected.count -= 1;
        if expected.count > 0 {
            return Some(expected.clone());
        }
        table.remove(&key)
    }

    fn expire(&mut self, now_ms: u64) {
        let age_ms = now_ms.saturating_sub(self.began_ms);
        if age_ms >= 2 * GENERATION_MS {
            self.current.clear();
        }
        if age_ms >= GENERATION_MS || self.bytes >= GENERATION_BYTES_MAX {
            self.previous = mem::take(&mut self.current);
            self.began_ms = now_ms;
            self.bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "https://a.test/page";

    fn open(
        reloads: &Reloads,
        address: u32,
        target: &str,
        referer: &str,
        now_ms: u64,
    ) -> Navigation {
        let referer = (!referer.is_empty()).then(|| (header::REFERER, referer.parse().unwrap()));
        let request = CheckedRequest {
            site: &Site::new("www", &["a.test"], &["http://o"]),
            address: address.to_be_bytes().into(),
            headers: &HeaderMap::from_iter(referer),
            now_ms,
        };
        reloads.navigation(request, &target.parse().unwrap())
    }

    #[test]
    fn only_the_challenged_browser_reloads_and_only_once() {
        for (address, target, referer, now_ms, is_reload) in [
            (1, "/page", OWN, 0, true),
            (1, "/page", OWN, GENERATION_MS, true),
            (1, "/page", OWN, 2 * GENERATION_MS, false),
            (1, "/page", "", 0, true),
            (1, "/page", "https://a.test/", 0, true),
            (1, "/page", "https://b.test/page", 0, false),
            (1, "/other", "", 0, false),
            (2, "/page", OWN, 0, true),
            (2, "/page", "", 0, false),
        ] {
            let reloads = Reloads::default();
            reloads.expect(&open(&reloads, 1, "/page", "https://mail.test/", 0), 0);
            let second = open(&reloads, address, target, referer, now_ms);
            assert_eq!(second.is_reload, is_reload, "{address} {target} {referer}");
            let is_restored = second
                .referer
                .is_some_and(|url| url == "https://mail.test/");
            assert_eq!(is_restored, is_reload && referer == OWN && address == 1);
            let third = open(&reloads, address, target, referer, now_ms);
            assert!(!third.is_reload);
        }
    }

    #[test]
    fn visitors_in_one_network_do_not_get_each_others_referer() {
        let reloads = Reloads::default();
        for referer in ["https://mail.test/secret", "https://b.test/"] {
            reloads.expect(&open(&reloads, 1, "/page", referer, 0), 0);
        }
        for _ in 0..2 {
            let reload = open(&reloads, 1, "/page", OWN, 0);
            assert!(reload.is_reload && reload.referer.is_none());
        }
    }

    #[test]
    fn a_flood_displaces_the_oldest_entries() {
        let reloads = Reloads::default();
        for address in 0..30_000 {
            reloads.expect(&open(&reloads, address, "/page", "", 0), 0);
        }
        assert!(!open(&reloads, 0, "/page", "", 0).is_reload);
        assert!(open(&reloads, 26_000, "/page", "", 0).is_reload);
    }
}
