//! Paths that an origin has declared changed. Objects fetched earlier are invalid at once: before a control plane has
//! put the purge into its log, and even if there is no control plane. Kept in memory, except for a
//! [marker](cache::dirty_marker).

use std::{
    collections::HashMap,
    sync::{PoisonError, atomic::Ordering},
};

use cache::{
    entry::Head,
    key::{KeyRules, normalized_target},
};
use http::HeaderMap;
use purge::Scope;
use settings::path::decode_punctuation;

use super::{PurgeSubject, Purges, tags::tags};

/// Maximum number of paths remembered per site. Beyond it, the whole site is marked as changed instead.
const PATHS_MAX: usize = 128;
/// The name of the marker file. Without a purge log, it is the only trace of these changes after a restart, so objects
/// fetched before its time are revalidated.
pub const MARKER_FILE: &str = "declared";

/// The declared changes, by site.
#[derive(Debug, Default)]
pub(super) struct DeclaredChanges(HashMap<String, SiteChanges>);

/// The changed URLs, path prefixes and tags of one site, with the time of each change in Unix milliseconds.
#[derive(Debug, Default)]
struct SiteChanges {
    urls: HashMap<Vec<u8>, u64>,
    prefixes: HashMap<Vec<u8>, u64>,
    tags: HashMap<Vec<u8>, u64>,
    newest_ms: u64,
}

impl DeclaredChanges {
    /// Notes that these paths have changed, on every host of the site.
    fn add(&mut self, site: &str, rules: &KeyRules, paths: &[Scope], now_ms: u64) {
        let site = self.0.entry(site.to_owned()).or_default();
        site.newest_ms = now_ms;
        for path in paths {
            match path {
                Scope::Url(path) => {
                    let target = decode_punctuation(&normalized_target(path, rules)).into_owned();
                    site.urls.insert(target, now_ms);
                }
                Scope::Prefix(path) => {
                    let prefix = normalized_target(path, &KeyRules::default());
                    let prefix = decode_punctuation(&prefix).into_owned();
                    site.prefixes.insert(prefix, now_ms);
                }
                Scope::Tag(tag) => drop(site.tags.insert(tag.clone().into(), now_ms)),
                Scope::All => {}
            }
        }
        let has_all = site.prefixes.get(&b"/"[..]) == Some(&now_ms);
        if has_all || site.urls.len() + site.prefixes.len() > PATHS_MAX {
            site.urls.clear();
            site.prefixes = [(b"/".to_vec(), now_ms)].into();
        }
    }

    /// Checks whether a tag of a response has been purged since it was fetched.
    fn has_tag(&self, site: &str, response: &HeaderMap, fetched_ms: u64) -> bool {
        let mut purged = self.0.get(site).into_iter().flat_map(|site| &site.tags);
        purged.any(|(tag, at_ms)| fetched_ms <= *at_ms && tags(response).contains(&&tag[..]))
    }

    /// Checks whether a URL has changed since its object was fetched.
    fn has(&self, subject: PurgeSubject<'_>, fetched_ms: u64) -> bool {
        let site = self.0.get(subject.site);
        let Some(site) = site.filter(|site| fetched_ms <= site.newest_ms) else {
            return false;
        };
        let stored = normalized_target(subject.target, subject.rules);
        let target = decode_punctuation(&stored);
        let is_later = |at_ms: &u64| fetched_ms <= *at_ms;
        let mut prefixes = site.prefixes.iter();
        site.urls.get(&*target).is_some_and(is_later)
            || prefixes.any(|(prefix, at_ms)| is_later(at_ms) && target.starts_with(prefix))
    }
}

impl Purges {
    /// Invalidates all objects fetched so far for these paths, on every host of the site. The scopes contain no host.
    pub fn declare_changed(&self, site: &str, rules: &KeyRules, paths: &[Scope]) {
        let now_ms = self.now_ms();
        {
            let declared = self.shared.declared.write();
            let mut declared = declared.unwrap_or_else(PoisonError::into_inner);
            declared.add(site, rules, paths, now_ms);
        }
        // Force every entry to be checked again.
        self.shared.generation.fetch_add(1, Ordering::Release);
    }

    /// Records on disk that an origin has declared a change, for the next startup.
    pub async fn mark_declared(&self) {
        self.shared.marker.set(self.now_ms()).await;
    }

    /// Checks whether a stored response predates a declared change of its URL or of a tag.
    pub fn is_declared_changed(&self, subject: PurgeSubject<'_>, stored: &Head) -> bool {
        let declared = self.shared.declared.read();
        let declared = declared.unwrap_or_else(PoisonError::into_inner);
        declared.has(subject, stored.fetched_at)
            || declared.has_tag(subject.site, &stored.headers, stored.fetched_at)
    }
}

#[cfg(test)]
mod tests {

    use runtime::clock::Clock;

    use super::*;

    fn has(declared: &DeclaredChanges, site: &str, target: &str, fetched_ms: u64) -> bool {
        let subject = PurgeSubject {
            site,
            host: "a.test",
            target,
            rules: &KeyRules::default(),
        };
        declared.has(subject, fetched_ms)
    }

    #[test]
    fn objects_fetched_before_a_change_are_invalid() {
        let mut declared = DeclaredChanges::default();
        let rules = KeyRules::default();
        let url = |path: &str| Scope::Url(path.to_owned());
        let below = |path: &str| Scope::Prefix(path.to_owned());
        let paths = [
            url("/p/%61/"),
            below("/tag/"),
            url("/x%2Cy(1)"),
            below("/(b"),
        ];
        declared.add("a", &rules, &paths, 50);
        for (site, target, fetched_ms, is_gone) in [
            ("a", "/p/a/", 50, true),
            ("a", "/p/a/", 51, false),
            ("a", "/p/a/b", 10, false),
            ("a", "/p/a/?q", 10, false),
            ("a", "/tag/x?y", 10, true),
            ("a", "/tag", 10, false),
            ("a", "/x,y%281)", 10, true),
            ("a", "/%28b%29", 10, true),
            ("b", "/p/a/", 10, false),
        ] {
            let found = has(&declared, site, target, fetched_ms);
            assert_eq!(found, is_gone, "{site}{target} {fetched_ms}");
        }
        declared.add("a", &rules, &[below("/")], 60);
        assert!(has(&declared, "a", "/other", 60));
        assert!(!has(&declared, "a", "/p/a/", 61));
    }

    #[test]
    fn too_many_paths_invalidate_the_whole_site() {
        let mut declared = DeclaredChanges::default();
        let rules = KeyRules::default();
        for n in 0..=PATHS_MAX {
            assert!(!has(&declared, "a", "/other", 50));
            let url = Scope::Url(format!("/{n}"));
            declared.add("a", &rules, &[url], 50);
        }
        assert!(has(&declared, "a", "/other", 50));
    }

    #[test]
    fn older_objects_are_revalidated_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let doubts = |fetched_ms| {
            let purges = crate::standalone::tests::open(dir.path());
            fetched_ms <= purges.shared.doubted_ms
        };
        assert!(!doubts(1), "there was no change");
        let now_ms = Clock::system().unix_ms();
        let later_ms = now_ms + 3_600_000;
        for (text, doubted_ms) in [("70", 70), (&*later_ms.to_string(), now_ms), ("", now_ms)] {
            std::fs::write(dir.path().join(MARKER_FILE), text).unwrap();
            assert!(doubts(doubted_ms) && !doubts(later_ms), "{text}");
        }
    }
}
