//! The targets that a request may stand for, about each of which an access service must decide. No I/O.

use cache::key;
use settings::path::{encoded, escape_stray_percents};
use site::{path_pattern::DecodedPath, redirects::RequestUrl};

use super::{CompiledSite, access::AccessRule, path::PathForms, selection::Selection};

impl CompiledSite {
    /// Returns the targets other than the visitor's own that the cache or an origin may take it for. There are none for
    /// a URL as browsers write it, unless it has `%2F`, `;` or a name that ends with a dot, or `rule` matches only
    /// a path that is served in its place.
    pub fn other_readings(
        &self,
        rule: &AccessRule,
        url: RequestUrl<'_>,
        query: Option<&str>,
    ) -> Vec<String> {
        let path = PathForms::of(url.path.as_bytes());
        let sent_query = query.map(|query| format!("?{query}")).unwrap_or_default();
        let sent = format!("{}{sent_query}", url.path);
        // A stray percent sign stops all decoding in a cache key, but not in most origins.
        let well_encoded = escape_stray_percents(&sent);
        let in_key = key::canonical(well_encoded.as_bytes());
        let query_start = in_key.iter().position(|byte| *byte == b'?');
        let (keyed_path, keyed_query) = in_key.split_at(query_start.unwrap_or(in_key.len()));
        let keyed_query = String::from_utf8_lossy(keyed_query);

        let substitutes = if rule.has_path(&path) {
            Vec::new()
        } else {
            self.substitutes(url, &path)
        };
        let substitutes = Vec::from_iter(
            substitutes
                .iter()
                .map(|path| PathForms::of(path.as_bytes())),
        );
        let paths = substitutes.iter().filter(|path| rule.has_path(path));
        // Escaped punctuation, as in `logo%402x.png`, stays if nothing else differs: a service may verify a signature.
        let keyed_path = encoded(keyed_path, |byte| byte.is_ascii_graphic());
        let resolved = path.others().filter(|form| *form != path.canonical());
        let on_windows = Vec::from_iter(path.forms().filter_map(DecodedPath::without_padding));
        let others = resolved
            .chain(&on_windows)
            .chain(paths.flat_map(PathForms::forms))
            .map(DecodedPath::encoded);
        let mut readings = Vec::new();
        for path in [keyed_path].into_iter().chain(others) {
            let reading = path + &keyed_query;
            if reading != well_encoded && !readings.contains(&reading) {
                readings.push(reading);
            }
        }
        readings
    }

    /// Returns the paths whose content may be served at `url`.
    fn substitutes(&self, url: RequestUrl<'_>, path: &PathForms<'_>) -> Vec<String> {
        let plan = self
            .origin_plan(url, None, Selection::default())
            .into_iter();
        let targets = plan.flat_map(|plan| [plan.target, plan.page, plan.fallback]);
        let targets = targets.flatten().map(|target| target.uri.path().to_owned());
        let pages = self.pages_behind(path).into_iter();
        targets
            .chain(pages.map(|page| page.canonical().encoded()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::rules::{SiteContext, access::AccessRule};

    #[test]
    fn a_service_decides_about_every_reading_of_a_target() {
        let site = "name = 'a'\nhosts = ['*']\norigins = ['http://o']\nrule = [{ path = '/alias/*', rewrite = '/p/:splat' }]\n\
                    access = [{ action = 'check', paths = ['/p/'], service = 'http://s/auth' }]";
        let site = CompiledSite::new(
            Arc::new(toml::from_str(site).unwrap()),
            SiteContext::default(),
        );
        let rule = AccessRule::new("a", &site.config.access[0]);
        for (target, expected) in [
            ("/p/A.css?v=1%2C2", ""),
            ("/p/caf%C3%A9%20100%25%402x%2C", ""),
            ("/p/../x?a", "/x?a"),
            ("/p/%2e%2e/x", "/p/../x /x"),
            ("/p/..%2Fx", "/x"),
            ("/p/..;/x", "/x"),
            ("/p/..\\x", "/x"),
            ("/p/%252e%252e/x", "/p/../x /x"),
            ("/p./x%20", "/p/x"),
            ("//p//x", "/p/x"),
            ("/%70/%40a?%69d=1", "/p/%40a?id=1"),
            ("/p/100%?q=50%", ""),
            ("/%70/x%", "/p/x%25"),
            ("/%70/x?%", "/p/x?%25"),
            ("/p/x?%69d=1&%zz", "/p/x?id=1&%25zz"),
            ("/p/é", "/p/%C3%A9"),
            ("/alias/a?b", "/p/a?b"),
        ] {
            let (path, query) = target.split_once('?').unzip();
            let url = RequestUrl {
                is_https: true,
                host: "a.test",
                path: path.unwrap_or(target),
            };
            assert_eq!(
                site.other_readings(&rule, url, query).join(" "),
                expected,
                "{target}"
            );
        }
    }
}
