//! Changes to the path of a redirect within a site: rewrites are reversed, and signed links keep their token. No I/O.

use http::{HeaderMap, HeaderValue, header};
use runtime::headers::HeaderText as _;
use serve::visitor::{Scheme, Visitor};
use site::{redirects::RequestUrl, signed::SignedLink};

use super::{
    CompiledSite,
    selection::Selection,
    urls::{Syntax, Url, refresh_start, urls},
};

impl CompiledSite {
    /// Undoes the rewrite of `url` in the locations that the `headers` of its response name.
    pub fn reverse_locations(
        &self,
        url: RequestUrl<'_>,
        selection: Selection,
        headers: &mut HeaderMap,
    ) {
        for name in [header::LOCATION, header::CONTENT_LOCATION, header::REFRESH] {
            let Some(value) = headers.text(&name) else {
                continue;
            };
            let (delay, location) = if name == header::REFRESH {
                value.split_at(refresh_start(value.as_bytes()))
            } else {
                ("", value)
            };
            let reversed = self.reverse_rewrite(url, selection, location);
            let reversed = reversed.map(|location| [delay, &location].concat());
            if let Some(Ok(reversed)) = reversed.map(HeaderValue::try_from) {
                headers.insert(name, reversed);
            }
        }
    }

    /// Returns the origin's `location` with the path at which visitors reach it, if the request for `url` was rewritten
    /// and the same rewrite leads to that path. The public URL of another application of the site stays as it is.
    fn reverse_rewrite(
        &self,
        url: RequestUrl<'_>,
        selection: Selection,
        location: &str,
    ) -> Option<String> {
        let plan = self.origin_plan(url, None, selection)?;
        let (public, internal) = differing_prefixes(url.path, plan.rewritten.as_deref()?);
        let is_own =
            |to: &Url<'_>| to.has_host(url.host) || self.edits.origin_names.has(to, url.host);
        let (base, target) = split_base(location, is_own)?;
        let (path, rest) = target.split_at(target.find(['?', '#']).unwrap_or(target.len()));
        let path = if path.is_empty() { "/" } else { path };
        let is_public = split_base(location, |to| to.has_host(url.host))
            .is_some_and(|(base, _)| !base.is_empty());
        if is_public && self.is_other_application(url.path, path, selection) {
            return None;
        }
        // An application that knows its public prefix has added it already.
        let after_public = path
            .strip_prefix(public)
            .filter(|_| public.len() > internal.len());
        if after_public.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
            return None;
        }
        let reversed = &[public, path.strip_prefix(internal)?].concat();
        let again = self.origin_plan(
            RequestUrl {
                path: reversed,
                ..url
            },
            None,
            selection,
        )?;
        let is_same = again.rewritten? == path && again.site.origins == plan.site.origins;
        (is_same && is_path(reversed)).then(|| [base, reversed, rest].concat())
    }

    /// Checks whether `other` has origins or a fixed response from a rule that does not cover `own`.
    fn is_other_application(&self, own: &str, other: &str, selection: Selection) -> bool {
        let settings = self.settings(&self.path_forms(other.as_bytes()), selection);
        let own = self.path_forms(own.as_bytes());
        (settings.handler()).is_some_and(|rule| !own.any_matches(&rule.pattern))
    }

    /// Returns `location` with the token of the `link` that `visitor` has used at `host`, if the token is valid there.
    pub fn sign_location(
        &self,
        link: &SignedLink,
        visitor: &Visitor<'_>,
        host: &str,
        location: &str,
    ) -> Option<String> {
        let is_own = |to: &Url<'_>| {
            (to.has_host(host) || self.config.hosts.iter().any(|own| to.has_host(own)))
                && (to.has_default_port() || to.port == visitor.port)
                && (to.scheme == Scheme::Https || visitor.scheme == Scheme::Http)
        };
        let (base, target) = split_base(location, is_own)?;
        Some([base, &link.attach_to(target)?].concat())
    }
}

/// Splits a URL before its path. Returns `None` for a relative path, or unless its host `is_own`.
fn split_base(location: &str, is_own: impl Fn(&Url<'_>) -> bool) -> Option<(&str, &str)> {
    match urls(location.as_bytes(), Syntax::Single, Scheme::Http).next() {
        Some(url) => is_own(&url).then(|| location.split_at(url.base.end)),
        None => is_path(location).then_some(("", location)),
    }
}

/// Checks whether browsers read a text as a path from the root, and not as a host.
fn is_path(text: &str) -> bool {
    (text.strip_prefix('/')).is_some_and(|rest| !rest.starts_with(['/', '\\', '\t']))
}

/// Returns two paths without the segments with which both end.
fn differing_prefixes<'a>(mut one: &'a str, mut other: &'a str) -> (&'a str, &'a str) {
    while let Some(((a, last), (b, same))) = one.rsplit_once('/').zip(other.rsplit_once('/'))
        && last == same
    {
        one = a;
        other = b;
    }
    (one, other)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_rewrite_is_reversed_only_where_it_leads_back() {
        for (pattern, rewrite, path, location, expected) in [
            ("/wiki/*", "/:splat", "/wiki/a", "/a/?q#f", "/wiki/a/?q#f"),
            (
                "/wiki/*",
                "/:splat",
                "/wiki/",
                "http://o:81/login",
                "http://o:81/wiki/login",
            ),
            (
                "/wiki/*",
                "/:splat",
                "/wiki/a",
                "https://a.test/b",
                "https://a.test/wiki/b",
            ),
            (
                "/wiki/*",
                "/:splat",
                "/wiki/a",
                "https://a.test?b",
                "https://a.test/wiki/?b",
            ),
            ("/wiki/*", "/:splat", "/wiki/a", "/wiki/login", ""),
            (
                "/wiki/*",
                "/:splat",
                "/wiki/a",
                "https://sso.test/login",
                "",
            ),
            ("/wiki/*", "/:splat", "/wiki/a", "a/", ""),
            ("/wiki/*", "/:splat", "/a", "/a/", ""),
            (
                "/docs/*",
                "/v2/docs/:splat",
                "/docs/a",
                "/v2/docs/b",
                "/docs/b",
            ),
            ("/docs/*", "/v2/docs/:splat", "/docs/a", "/v2/other", ""),
            (
                "/u/:name/*",
                "/home/:name/www/:splat",
                "/u/b/a",
                "/home/b/www/a/",
                "/u/b/a/",
            ),
            ("/*", "/site/:splat", "/a", "/site/a/", "/a/"),
            ("/*", "/site/:splat", "/a", "/site//evil.test", ""),
        ] {
            let site = format!(
                "name = 'a'\nhosts = ['a.test']\norigins = ['http://o:81']\n\
                 rule = [{{ path = '{pattern}', rewrite = '{rewrite}' }}]"
            );
            let site =
                CompiledSite::new(Arc::new(toml::from_str(&site).unwrap()), Default::default());
            let url = RequestUrl {
                is_https: true,
                host: "a.test",
                path,
            };
            let reversed = site
                .reverse_rewrite(url, Selection::default(), location)
                .unwrap_or_default();
            assert_eq!(reversed, expected, "{path} {location}");
        }
    }
}
