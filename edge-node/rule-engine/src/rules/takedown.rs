//! The takedowns of a site, indexed.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
};

use cache::key::KeyRules;
use object::manifest::PieceHash;
use settings::path::decode_punctuation;
use site::{
    Site,
    path_pattern::PathPattern,
    takedown::{Takedown, Target},
};

use super::path::{LaxPatterns, PathForms, sendable};

/// The takedowns of a site.
#[derive(Debug, Default)]
pub struct Takedowns {
    /// The takedowns, each with a flag for whether a request has matched it under this version of the site.
    list: Vec<(Takedown, AtomicBool)>,
    prefixes: Vec<(LaxPatterns, usize)>,
    /// URL takedowns, indexed by every form of the path.
    urls: HashMap<Vec<u8>, Vec<Url>>,
    hashes: HashMap<PieceHash, usize>,
}

/// Host and query of a URL that is taken down.
#[derive(Debug)]
struct Url {
    /// `None`: every host of the site.
    host: Option<String>,
    /// The query from the `?` on, as in cache keys but [with its punctuation unescaped](decode_punctuation); `None`:
    /// every query.
    query: Option<Vec<u8>>,
    index: usize,
}

impl Takedowns {
    /// Indexes the takedowns of `site`, which has been validated. `rules` are its cache key rules.
    pub(crate) fn new(site: &Site, rules: &KeyRules) -> Self {
        let unmatched = |takedown: &Takedown| (takedown.clone(), AtomicBool::new(false));
        let mut all = Self {
            list: site.takedown.iter().map(unmatched).collect(),
            ..Self::default()
        };
        for (index, takedown) in site.takedown.iter().enumerate() {
            match takedown.target() {
                Some(Target::Prefix(prefix)) => {
                    let prefix = LaxPatterns::new([&PathPattern::prefix(prefix)]);
                    all.prefixes.push((prefix, index));
                }
                Some(Target::Hash(hash)) => {
                    all.hashes.entry(hash).or_insert(index);
                }
                Some(Target::Url { host, path, query }) => {
                    let path = sendable(path);
                    let query = query.map(|query| query_of(&sendable(query), rules));
                    for form in PathForms::of(path.as_bytes()).lax_forms() {
                        let url = Url {
                            host: host.map(site::normal_host),
                            query: query.clone(),
                            index,
                        };
                        all.urls
                            .entry(form.as_bytes().to_vec())
                            .or_default()
                            .push(url);
                    }
                }
                None => {}
            }
        }
        all
    }

    /// Checks whether there are no takedowns.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Checks whether any takedown depends on the content of a body.
    pub fn has_hashes(&self) -> bool {
        !self.hashes.is_empty()
    }

    /// Returns the index of the takedown that covers a URL in any form of its path, if any. `rules` are the cache key
    /// rules.
    pub fn of_url(
        &self,
        path: &PathForms<'_>,
        query: Option<&str>,
        host: &str,
        rules: &KeyRules,
    ) -> Option<usize> {
        if let Some((_, index)) = self.prefixes.iter().find(|(prefix, _)| prefix.cover(path)) {
            return Some(*index);
        }
        if self.urls.is_empty() {
            return None;
        }
        let fits = |url: &&Url| {
            let own_host = url.host.as_deref().is_none_or(|own| own == host);
            let own_query = || match &url.query {
                None => true,
                Some(own) => *own == query_of(query.unwrap_or_default(), rules),
            };
            own_host && own_query()
        };
        let mut found = path
            .lax_forms()
            .filter_map(|form| self.urls.get(form.as_bytes()));
        found.find_map(|urls| Some(urls.iter().find(fits)?.index))
    }

    /// Returns the index of the takedown that covers a body, if any.
    pub fn of_body(&self, hash: &PieceHash) -> Option<usize> {
        self.hashes.get(hash).copied()
    }

    /// Returns the takedown with this index.
    pub fn get(&self, index: usize) -> Option<&Takedown> {
        self.list.get(index).map(|(takedown, _)| takedown)
    }

    /// Checks whether this is the first request to match the takedown, which is logged only once.
    pub fn is_first_match(&self, index: usize) -> bool {
        let known = self.list.get(index);
        known.is_some_and(|(_, has_matched)| !has_matched.swap(true, Ordering::Relaxed))
    }
}

/// Returns the part of a query that identifies an object, normalized across spellings.
fn query_of(query: &str, rules: &KeyRules) -> Vec<u8> {
    let query = [&b"?"[..], rules.query_of(query).as_slice()].concat();
    decode_punctuation(&query).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn takedowns(text: &str) -> (Takedowns, KeyRules) {
        let known = "name = 'a'\nhosts = ['a.test', 'b.test']\norigins = ['http://o']\n";
        let site: Site = toml::from_str(&format!("{known}{text}")).unwrap();
        site.check().unwrap();
        let rules = KeyRules::of(&site);
        (Takedowns::new(&site, &rules), rules)
    }

    fn why() -> &'static str {
        "reason = 'r'\nby = 'b'\n"
    }

    #[test]
    fn url_takedown_matches_every_spelling() {
        let (all, rules) = takedowns(&format!(
            "[query]\nignore = ['utm_*']\n\
             [[takedown]]\nurl = '/film.mp4'\n{w}[[takedown]]\nurl = '/list?page=2'\n{w}\
             [[takedown]]\nurl = 'http://B.test:80/only'\n{w}[[takedown]]\nprefix = '/secret/'\n{w}\
             [[takedown]]\nurl = '/café'\n{w}[[takedown]]\nurl = '/none?'\n{w}\
             [[takedown]]\nurl = '/find?q=a,b(c)'\n{w}[[takedown]]\nurl = '/go?to[]=/a'\n{w}",
            w = why()
        ));
        for (target, host, index) in [
            ("/film.mp4", "a.test", Some(0)),
            ("/film.mp4?x=1", "b.test", Some(0)),
            ("/%66ilm.mp4", "a.test", Some(0)),
            ("/x/../film.mp4", "a.test", Some(0)),
            ("//film.mp4", "a.test", Some(0)),
            ("/film%2emp4", "a.test", Some(0)),
            ("/film.mp4;v=1", "a.test", Some(0)),
            ("/Film.mp4/", "a.test", Some(0)),
            ("/film.mp", "a.test", None),
            ("/list?page=2", "a.test", Some(1)),
            ("/list?page=2&utm_source=x", "a.test", Some(1)),
            ("/list?page=%32", "a.test", Some(1)),
            ("/list?page=3", "a.test", None),
            ("/list", "a.test", None),
            ("/only", "b.test", Some(2)),
            ("/only", "a.test", None),
            ("/secret/x", "a.test", Some(3)),
            ("/a/..%2Fsecret/x", "a.test", Some(3)),
            ("/SECRET", "a.test", Some(3)),
            ("/secrets", "a.test", None),
            ("/caf%C3%A9", "a.test", Some(4)),
            ("/caf%c3%a9", "a.test", Some(4)),
            ("/none", "a.test", Some(5)),
            ("/none?utm_x=1", "a.test", Some(5)),
            ("/none?x", "a.test", None),
            ("/find?q=a%2Cb(c)", "a.test", Some(6)),
            ("/find?q=a,b%28c%29", "a.test", Some(6)),
            ("/find?q=a%26b", "a.test", None),
            ("/go?to%5B%5D=%2Fa", "a.test", Some(7)),
        ] {
            let (path, query) = match target.split_once('?') {
                Some((path, query)) => (path, Some(query)),
                None => (target, None),
            };
            let path = PathForms::of(path.as_bytes());
            assert_eq!(
                all.of_url(&path, query, host, &rules),
                index,
                "{target} {host}"
            );
        }
        assert!(!all.has_hashes());
        assert!(all.is_first_match(0) && !all.is_first_match(0) && all.is_first_match(1));
    }

    #[test]
    fn body_takedown_matches_by_hash() {
        let hash = blake3::hash(b"body");
        let text = format!("[[takedown]]\nhash = '{}'\n{}", hash.to_hex(), why());
        let (all, _) = takedowns(&text);
        assert_eq!(all.of_body(hash.as_bytes()), Some(0));
        assert_eq!(all.of_body(&[0; 32]), None);
        assert_eq!(all.get(0).unwrap().by, "b");
        assert!(all.has_hashes() && !all.is_empty());
    }
}
