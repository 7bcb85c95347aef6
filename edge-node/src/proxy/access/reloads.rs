//! The reloads that challenge pages are about to cause. A browser that comes back needs neither JavaScript nor cookies to
//! pass an overload's challenge, and the origin gets the `Referer` of its first request. No I/O.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    mem,
    sync::Mutex,
};

use fetch::Navigation;
use http::{HeaderMap, HeaderValue, Uri, header};
use runtime::{clients::client, sync::locked};

use super::CheckedRequest;

/// The time and the memory after which a new generation of entries begins. The one before it is kept too.
const GENERATION_MS: u64 = 15_000;
const GENERATION_BYTES_MAX: usize = 1 << 20;
/// The memory of an entry without its `Referer`, with the spare room of its table.
const ENTRY_BYTES: usize = 128;

/// The expected reloads on this edge, by a hash of the site, the address, the browser and the URL.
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

struct Expected {
    /// The number of challenges. Visitors in one network may have the same browser, and open the same page.
    count: u32,
    referer: Option<HeaderValue>,
}

impl Reloads {
    /// Describes a browser's `request` for the page `uri`. If it is an expected reload, it has the first request's
    /// `Referer`.
    pub(in crate::proxy) fn navigation(
        &self,
        request: CheckedRequest<'_>,
        uri: &Uri,
    ) -> Navigation {
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let agent = request.headers.get(header::USER_AGENT);
        let key =
            (self.hasher).hash_one((&request.site.name, client(request.address), agent, target));
        let referer = request.headers.get(header::REFERER);
        // Browsers reload with the page's own URL, or without a `Referer`.
        let may_be_reload = referer.is_none_or(|url| url.as_bytes().ends_with(target.as_bytes()));
        let first = may_be_reload.then(|| locked(&self.generations).take(key, request.now_ms));
        let first = first.flatten();
        Navigation {
            key,
            is_reload: first.is_some(),
            referer: first.unwrap_or_else(|| referer.cloned()),
        }
    }

    /// Records that `navigation` has got a challenge.
    pub(in crate::proxy) fn expect(&self, navigation: &Navigation, now_ms: u64) {
        // A clone would keep the connection's whole buffer.
        let copy = |url: &HeaderValue| HeaderValue::from_bytes(url.as_bytes()).ok();
        let referer = navigation.referer.as_ref().and_then(copy);
        let mut generations = locked(&self.generations);
        generations.expire(now_ms);
        generations.bytes += ENTRY_BYTES + referer.as_ref().map_or(0, HeaderValue::len);
        let earlier = generations.previous.remove(&navigation.key);
        let expected = match generations.current.remove(&navigation.key).or(earlier) {
            Some(other) => Expected {
                count: other.count.saturating_add(1),
                // Nobody may get another visitor's.
                referer: referer.filter(|own| other.referer.as_ref() == Some(own)),
            },
            None => Expected { count: 1, referer },
        };
        generations.current.insert(navigation.key, expected);
    }
}

/// Gives a reload the `Referer` of its first request.
pub(in crate::proxy) fn restore_referer(navigation: &Navigation, headers: &mut HeaderMap) {
    if navigation.is_reload {
        headers.remove(header::REFERER);
        headers.extend(navigation.referer.clone().map(|url| (header::REFERER, url)));
    }
}

impl Generations {
    /// Uses up one expected reload, and returns its `Referer`.
    fn take(&mut self, key: u64, now_ms: u64) -> Option<Option<HeaderValue>> {
        self.expire(now_ms);
        let mut tables = [&mut self.current, &mut self.previous].into_iter();
        let table = tables.find(|table| table.contains_key(&key))?;
        let expected = table.get_mut(&key)?;
        expected.count -= 1;
        if expected.count > 0 {
            return Some(expected.referer.clone());
        }
        table.remove(&key).map(|expected| expected.referer)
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
    use cluster::site::Site;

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
            (1, "/page", "", GENERATION_MS, true),
            (1, "/page", OWN, 2 * GENERATION_MS, false),
            (1, "/page", "https://b.test/", 0, false),
            (1, "/other", "", 0, false),
            (2, "/page", OWN, 0, false),
        ] {
            let reloads = Reloads::default();
            reloads.expect(&open(&reloads, 1, "/page", "https://mail.test/", 0), 0);
            let second = open(&reloads, address, target, referer, now_ms);
            assert_eq!(second.is_reload, is_reload, "{address} {target} {referer}");
            let is_restored = second
                .referer
                .is_some_and(|url| url == "https://mail.test/");
            assert_eq!(is_restored, is_reload);
            assert!(!open(&reloads, address, target, referer, now_ms).is_reload);
        }
    }

    #[test]
    fn visitors_in_one_network_do_not_get_each_others_referer() {
        let reloads = Reloads::default();
        for referer in ["https://a.test/secret", "https://b.test/"] {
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
        assert!(open(&reloads, 22_000, "/page", "", 0).is_reload);
    }
}
