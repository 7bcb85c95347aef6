//! Which origins a URL goes to, and under which path. Only the node that makes the last hop applies this, so cache keys
//! and purges depend only on the [conditions](super::selection) that a request meets. No I/O.

use std::{net::IpAddr, sync::Arc};

use cache::policy::Rules;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use site::{
    path_pattern::DecodedPath,
    preset::Preset,
    redirects::{Redirect, RedirectKind, RequestUrl},
};
use upstream::origin::SiteOrigins;

use super::{
    CompiledSite,
    access::{AccessRequest, AccessVerdict, Checks, Substitute},
    by_path::{CompiledRule, PathSettings},
    navigation::has_extension,
    path::PathForms,
    selection::Selection,
};

/// The file that a folder serves for a directory.
const FOLDER_INDEX: &str = "index.html";

/// The `Cache-Control` of a permanent redirect that an edge makes. Browsers would otherwise keep it for ever,
/// although the site may change it, or one day have no certificate.
const PERMANENT_REDIRECT: HeaderValue = HeaderValue::from_static("max-age=3600");

/// Returns the headers of a redirect that an edge makes, or `None` if `location` is not a valid header value.
pub fn redirect_headers(status: StatusCode, location: String) -> Option<HeaderMap> {
    let mut headers = HeaderMap::from_iter([(header::LOCATION, location.try_into().ok()?)]);
    if matches!(status.as_u16(), 301 | 308) {
        headers.insert(header::CACHE_CONTROL, PERMANENT_REDIRECT);
    }
    headers.insert(header::CONTENT_LENGTH, 0.into());
    Some(headers)
}

/// How a URL is fetched.
#[derive(Debug)]
pub struct OriginPlan {
    /// The site, with the origins of the URL's path.
    pub site: Arc<SiteOrigins>,
    /// The cache rules of the URL's path.
    pub rules: Arc<Rules>,
    /// The target to request instead of the visitor's.
    pub target: Option<OriginTarget>,
    /// The directory whose index file `target` is. A web server may redirect the file to it, or have another index.
    pub index_directory: Option<OriginTarget>,
    /// Whether `index_directory` is also requested if the index file is missing.
    pub tries_own_index: bool,
    /// The path after a rewrite, without the index file.
    pub(super) rewritten: Option<String>,
    /// The HTML file to request first if the origin responds with 404: `/about.html` for `/about`.
    pub page: Option<OriginTarget>,
    /// Whether `page` has access rules of its own. Visitors are then redirected to it, because an edge of 0.2.0 would not
    /// apply them to a copy under another URL.
    pub is_page_restricted: bool,
    /// The index file whose existence then makes the path a directory: `/about/index.html` for `/about`.
    pub directory: Option<OriginTarget>,
    /// The redirect that replaces a 404.
    pub redirect: Option<Redirect>,
    /// The target to request if the origin has none of these.
    pub fallback: Option<OriginTarget>,
}

/// A path and query at the origin.
#[derive(Debug)]
pub struct OriginTarget {
    /// The path and query.
    pub uri: Uri,
    /// The error status with which the page is served, if any.
    pub status: Option<StatusCode>,
    /// The target as it is written, with its placeholders; `/` for an index file.
    pub template: Arc<str>,
}

/// An [`OriginTarget`] with its placeholders filled, but without the index file and the visitor's query.
#[derive(Clone)]
struct FilledTarget {
    target: String,
    status: Option<StatusCode>,
    template: Arc<str>,
}

impl CompiledSite {
    /// Returns how a URL is fetched. Returns `None` if servers may read its path in ways that select other origins or
    /// rewrites, or if the rewritten path leaves its directory.
    pub fn origin_plan(
        &self,
        url: RequestUrl<'_>,
        query: Option<&str>,
        selection: Selection,
    ) -> Option<OriginPlan> {
        let path = self.path_forms(url.path.as_bytes());
        if path.is_too_long || self.is_ambiguous(&path) {
            return None;
        }
        let settings = self.settings(&path, selection);
        let index = settings.first(|rule| rule.written.index.as_deref());
        let site = settings.origin_site(&self.origins).clone();
        // A folder would choose its index file itself, unseen by the access rules.
        let is_folder = site.origins.iter().any(|origin| origin.folder.is_some());
        let index = index.unwrap_or(if is_folder { FOLDER_INDEX } else { "" });
        let line = self.redirects.find(url);
        // A line of the redirects comes before the rules.
        let choose = |kind, template: fn(&CompiledRule) -> &Option<String>| {
            let of_line = line.as_ref().filter(|line| line.kind == kind);
            (of_line.map(FilledTarget::of_line))
                .or_else(|| FilledTarget::of_rule(&settings, template, url.path))
        };
        let rewrite = choose(RedirectKind::Rewrite, |rule| &rule.written.rewrite);
        let rewritten = rewrite.as_ref().and_then(|to| to.target.split('?').next());
        let rewritten = rewritten.map(str::to_owned);
        let target = match rewrite {
            Some(rewrite) if climbs(&rewrite.target) => return None,
            None if index.is_empty() || !url.path.ends_with('/') => None,
            None => Some(FilledTarget::new(url.path.to_owned(), "/")),
            rewrite => rewrite,
        };
        let at_origin = rewritten.as_deref().unwrap_or(url.path);
        let has_index = !index.is_empty() && at_origin.ends_with('/');
        let index_directory = target
            .clone()
            .filter(|_| has_index && site.serves_directories());
        let target = match target {
            Some(target) => Some(target.complete(index, query)?),
            None => None,
        };
        // An API at other origins keeps its 404s.
        let api = other_origins(&settings, |rule| rule.written.fallback.is_some());
        let fallback = choose(RedirectKind::Fallback, |rule| &rule.written.fallback).filter(|to| {
            let path = DecodedPath::new(to.target.as_bytes());
            !climbs(&to.target) && api.is_none_or(|rule| rule.pattern.matches(&path))
        });
        let has_files = self.config.preset == Some(Preset::Static)
            && !index.is_empty()
            && other_origins(&settings, |rule| rule.written.index.is_some()).is_none();
        let page = has_files.then(|| page_file(at_origin)).flatten();
        let complete = |path: String| FilledTarget::new(path, "/").complete(index, query);
        let directory = page.as_ref().filter(|_| !url.path.ends_with('/'));
        Some(OriginPlan {
            site,
            rules: settings.rules.clone(),
            target,
            index_directory: index_directory.and_then(|directory| directory.complete("", query)),
            tries_own_index: has_files,
            directory: directory.and_then(|_| complete(format!("{at_origin}/"))),
            is_page_restricted: page.is_some()
                && [url.path, at_origin]
                    .into_iter()
                    .any(|path| self.restricts_page(path)),
            page: page.and_then(complete),
            rewritten,
            redirect: line.filter(|line| line.kind == RedirectKind::RedirectIfMissing),
            fallback: fallback.and_then(|fallback| fallback.complete(index, query)),
        })
    }

    /// Checks whether a URL has an [origin plan](Self::origin_plan). Without rewrites, that need not be built.
    pub(crate) fn has_origin_plan(
        &self,
        path: &PathForms<'_>,
        url: RequestUrl<'_>,
        query: Option<&str>,
        selection: Selection,
    ) -> bool {
        if self.has_rewrites {
            self.origin_plan(url, query, selection).is_some()
        } else {
            !self.is_ambiguous(path)
        }
    }

    /// Checks whether an access rule tells `path` from its HTML file.
    fn restricts_page(&self, path: &str) -> bool {
        let page = format!("{path}.html");
        let [path, page] = [path, &page].map(|path| self.path_forms(path.as_bytes()));
        self.access.tells_apart(&path, &page)
    }

    /// Checks whether the forms of a path select different origins, fixed responses or rewrites.
    fn is_ambiguous(&self, path: &PathForms<'_>) -> bool {
        let differs = |sets: fn(&CompiledRule) -> bool| {
            let first = |form| {
                self.by_path
                    .all()
                    .position(|rule| sets(rule) && rule.pattern.matches(form))
            };
            path.others()
                .any(|form| first(form) != first(path.canonical()))
        };
        let splits = |rule: &CompiledRule| {
            rule.written.when.is_some()
                && path.any_matches(&rule.pattern)
                && !path.all_match(&rule.pattern)
        };
        differs(|rule| rule.written.has_handler() && rule.written.when.is_none())
            || differs(|rule| rule.written.rewrite.is_some())
            || self.by_path.all().any(splits)
    }

    /// Applies the access rules to the target that `choose` takes from a request's plan, if there is one.
    pub(crate) fn check_substitute<'a>(
        &self,
        visit: AccessRequest<'_>,
        choose: fn(OriginPlan) -> Option<OriginTarget>,
        country: impl Fn(IpAddr) -> Option<&'a str>,
    ) -> Option<(AccessVerdict, Checks)> {
        if !self.protects_substitutes || self.redirects.find_redirect(visit.url).is_some() {
            return None;
        }
        let selection = Selection::of(&self.config, visit.method, visit.headers);
        let plan = self.origin_plan(visit.url, None, selection)?;
        let site = plan.site.clone();
        let target = choose(plan)?;
        let path = &PathForms::of(target.uri.path().as_bytes());
        let direct = self.settings(path, Selection::default());
        let conditional = self.by_path.all().map(|rule| &rule.written);
        let conditional = conditional
            .filter(|rule| rule.when.is_some())
            .flat_map(|rule| &rule.origins);
        let mut origins = direct
            .origin_site(&self.origins)
            .origins
            .iter()
            .chain(conditional);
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

impl OriginPlan {
    /// Checks whether anything but the visitor's own target may be requested or returned.
    pub fn has_substitutes(&self) -> bool {
        let targets = [
            &self.target,
            &self.index_directory,
            &self.page,
            &self.directory,
            &self.fallback,
        ];
        self.redirect.is_some() || targets.into_iter().any(Option::is_some)
    }
}

impl OriginTarget {
    /// Returns the directory of a target that is an index file.
    pub fn directory(&self) -> Option<Self> {
        let (directory, file) = self.uri.path().rsplit_once('/')?;
        file.strip_prefix("index.htm")?;
        let query = self.uri.query().map(|query| format!("?{query}"));
        Some(Self {
            uri: format!("{directory}/{}", query.unwrap_or_default())
                .parse()
                .ok()?,
            status: self.status,
            template: self.template.clone(),
        })
    }

    /// Checks whether the target is a page with the status 200, which must not take the place of a script or of data.
    pub fn is_for_navigations(&self) -> bool {
        let path = self.uri.path();
        let is_page = [".html", ".htm", ".php"]
            .iter()
            .any(|ending| path.ends_with(ending));
        self.status.is_none() && (is_page || !has_extension(path))
    }
}

impl FilledTarget {
    fn new(target: String, template: &str) -> Self {
        Self {
            target,
            status: None,
            template: template.into(),
        }
    }

    fn of_line(line: &Redirect) -> Self {
        Self {
            target: line.target(None),
            status: (StatusCode::from_u16(line.status).ok()).filter(StatusCode::is_client_error),
            template: line.template.clone(),
        }
    }

    /// Fills the `template` of the first rule that has one with the parts of `path`.
    fn of_rule(
        settings: &PathSettings,
        template: fn(&CompiledRule) -> &Option<String>,
        path: &str,
    ) -> Option<Self> {
        let (rule, target) = settings.first(|rule| Some((rule, template(rule).as_ref()?)))?;
        // An empty value turns off that of a less specific rule.
        let filled = rule.pattern.fill(path, target)?;
        (!target.is_empty()).then(|| Self::new(filled, target))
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
            status: self.status,
            template: self.template,
        })
    }
}

/// Returns the HTML file that static hosts serve at `path`, if it has no extension.
pub(super) fn page_file(path: &str) -> Option<String> {
    (!path.ends_with('/') && !has_extension(path)).then(|| format!("{path}.html"))
}

/// Returns the rule that gives a path other origins, if it takes precedence over every rule that `sets` a key.
fn other_origins(
    settings: &PathSettings,
    sets: fn(&CompiledRule) -> bool,
) -> Option<&CompiledRule> {
    let first = settings.first(|rule| (sets(rule) || rule.origins.is_some()).then_some(rule));
    first.filter(|rule| !sets(rule))
}

/// Checks whether a server may find a `..` segment in the path of `target`.
fn climbs(target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let path = PathForms::of(path.as_bytes());
    path.climbs || path.is_too_long
}
