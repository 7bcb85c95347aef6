//! Which origins a URL goes to, and under which path. Only the node that makes the last hop applies this, so cache keys
//! and purges never depend on it. No I/O.

use std::{net::IpAddr, sync::Arc};

use cluster::site::{
    Site,
    path_pattern::DecodedPath,
    redirects::{RedirectKind, RequestUrl},
};
use http::{HeaderName, StatusCode, Uri};

use super::{
    CompiledSite,
    access::{AccessRequest, Checks, Substitute, Verdict},
    by_path::CompiledRule,
    path::PathForms,
};

/// The response header that marks a fallback in the cache and between nodes, so that the access rules of its path apply.
pub const FALLBACK: HeaderName = HeaderName::from_static("cdn-fallback");

/// How a URL is fetched.
#[derive(Debug)]
pub struct OriginPlan {
    /// The site, with the origins of the URL's path.
    pub site: Arc<Site>,
    /// The target to request instead of the visitor's.
    pub target: Option<OriginTarget>,
    /// The target to request if the origin responds with 404.
    pub fallback: Option<OriginTarget>,
}

/// A path and query at the origin.
#[derive(Debug)]
pub struct OriginTarget {
    /// The path and query.
    pub uri: Uri,
    /// Whether the page is served with the status 404.
    pub is_not_found: bool,
    /// The target as it is written, with its placeholders; `/` for an index file.
    pub template: Arc<str>,
}

/// An [`OriginTarget`] with its placeholders filled, but without the index file and the visitor's query.
struct FilledTarget {
    target: String,
    is_not_found: bool,
    template: Arc<str>,
}

impl CompiledSite {
    /// Returns how a URL is fetched. Returns `None` if servers may read its path in ways that select other origins or
    /// rewrites, or if the rewritten path leaves its directory.
    pub fn origin_plan(&self, url: RequestUrl<'_>, query: Option<&str>) -> Option<OriginPlan> {
        let path = self.path_forms(url.path.as_bytes());
        let agrees = |sets: fn(&CompiledRule) -> bool| {
            let first = |form| {
                self.by_path
                    .all()
                    .position(|rule| sets(rule) && rule.pattern.matches(form))
            };
            path.others()
                .all(|form| first(form) == first(path.canonical()))
        };
        if path.is_too_long
            || !agrees(|rule| rule.origins.is_some())
            || !agrees(|rule| rule.written.rewrite.is_some())
        {
            return None;
        }
        let settings = self.settings(&path);
        let index = settings
            .first(|rule| rule.written.index.as_deref())
            .unwrap_or_default();
        let line = self.redirects.find(url);
        // A line of the redirects comes before the rules.
        let choose = |kind, template: fn(&CompiledRule) -> &Option<String>| {
            let line = line.as_ref().filter(|line| line.kind == kind);
            let of_line = line.map(|line| FilledTarget {
                target: line.target(None),
                is_not_found: line.status == StatusCode::NOT_FOUND,
                template: line.template.clone(),
            });
            let of_rule = || {
                let (rule, target) =
                    settings.first(|rule| Some((rule, template(rule).as_ref()?)))?;
                // An empty value turns off that of a less specific rule.
                let filled = rule.pattern.fill(url.path, target)?;
                (!target.is_empty()).then(|| FilledTarget::new(filled, target))
            };
            of_line.or_else(of_rule)
        };
        let target = match choose(RedirectKind::Rewrite, |rule| &rule.written.rewrite) {
            Some(rewritten) if climbs(&rewritten.target) => return None,
            None if index.is_empty() || !url.path.ends_with('/') => None,
            None => Some(FilledTarget::new(url.path.to_owned(), "/").complete(index, query)?),
            Some(rewritten) => Some(rewritten.complete(index, query)?),
        };
        let fallback = choose(RedirectKind::Fallback, |rule| &rule.written.fallback);
        let fallback = fallback.filter(|fallback| !climbs(&fallback.target));
        Some(OriginPlan {
            site: (settings.first(|rule| rule.origins.as_ref()))
                .unwrap_or(&self.config)
                .clone(),
            target,
            fallback: fallback.and_then(|fallback| fallback.complete(index, query)),
        })
    }

    /// Applies the access rules to the target that `choose` takes from a request's plan, if there is one.
    pub fn check_substitute<'a>(
        &self,
        visit: AccessRequest<'_>,
        choose: fn(OriginPlan) -> Option<OriginTarget>,
        country: impl Fn(IpAddr) -> Option<&'a str>,
    ) -> Option<(Verdict, Checks)> {
        if !self.protects_substitutes || self.redirects.find_redirect(visit.url).is_some() {
            return None;
        }
        let plan = self.origin_plan(visit.url, None)?;
        let (site, target) = (plan.site.clone(), choose(plan)?);
        let path = &PathForms::of(target.uri.path().as_bytes());
        let direct = self.settings(path);
        let origins = direct.first(|rule| rule.origins.as_ref());
        let mut origins = origins.unwrap_or(&self.config).origins.iter();
        // At another origin, the same path is another file.
        origins.find(|origin| site.origins.iter().any(|own| own.url == origin.url))?;
        let substitute = Substitute {
            template: DecodedPath::new(target.template.split('?').next()?.as_bytes()),
            is_own_url: direct
                .first(|rule| rule.written.rewrite.as_ref())
                .is_none_or(String::is_empty),
        };
        let visit = AccessRequest { path, ..visit };
        Some(self.access.evaluate(visit, Some(&substitute), country))
    }
}

impl FilledTarget {
    fn new(target: String, template: &str) -> Self {
        Self {
            target,
            is_not_found: false,
            template: template.into(),
        }
    }

    /// Completes a target with the `index` file of a directory, and with the visitor's `query` unless it has one.
    fn complete(self, index: &str, query: Option<&str>) -> Option<OriginTarget> {
        let own = self.target.split_once('?');
        let (path, query) = own.map_or((&*self.target, query), |(path, query)| (path, Some(query)));
        let index = if path.ends_with('/') { index } else { "" };
        let separator = if query.is_some() { "?" } else { "" };
        let uri = [path, index, separator, query.unwrap_or_default()].concat();
        Some(OriginTarget {
            uri: uri.parse().ok()?,
            is_not_found: self.is_not_found,
            template: self.template,
        })
    }
}

/// Checks whether a server may find a `..` segment in the path of `target`.
fn climbs(target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let path = PathForms::of(path.as_bytes());
    path.climbs || path.is_too_long
}
