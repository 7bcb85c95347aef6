//! The plan for a request: all that a site's rules decide before the cache lookup. Pure.
//!
//! **Invariant:** only this module knows the order of the rules. The proxy, its fast path, `/explain` and previews all
//! get their decisions from [`Arrival::plan`], and the changes to the request from [`request`].

pub mod request;

use std::{borrow::Cow, sync::Arc};

use certificate::acme::acme_challenge_token;
use http::{HeaderMap, Method, header};
use serve::visitor::{Scheme, Visitor};
use site::redirects::{Redirect, RedirectKind, RequestUrl};

use crate::{
    Sites,
    public_endpoints::SchemeDecision,
    rules::{
        Bypass, CompiledSite,
        access::{AccessRequest, AccessVerdict, Checks},
        by_path::{CompiledResponse, PathSettings},
        selection::Selection,
    },
};

/// The site that a request is for, its visitor, and its time.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    /// All sites, with the geo database.
    pub sites: &'a Sites,
    /// The request's site.
    pub site: &'a CompiledSite,
    /// The host without scheme and port.
    pub host: &'a str,
    /// The client behind any proxies.
    pub visitor: &'a Visitor<'a>,
    /// Whether the request is served, redirected or refused because of its scheme.
    pub scheme: SchemeDecision,
    /// The time, in Unix milliseconds.
    pub now_ms: u64,
}

/// The parts of a request that rules read.
#[derive(Clone, Copy)]
pub struct RuleInput<'a> {
    /// The method.
    pub method: &'a Method,
    /// The path, without the token of a signed link.
    pub path: &'a str,
    /// The query, without the question mark and that token.
    pub query: Option<&'a str>,
    /// At least the headers that the site [reads](CompiledSite::reads_header).
    pub headers: &'a HeaderMap,
    /// Whether the client requests server-sent events.
    pub wants_event_stream: bool,
}

/// The plan for one request.
pub struct Plan<'a> {
    /// The step that follows the access checks.
    pub action: Action,
    /// The decisions that later steps need.
    pub decisions: RuleDecisions,
    /// The settings for the request's path.
    pub settings: Cow<'a, Arc<PathSettings>>,
    /// The rule by which the request bypasses the cache.
    pub bypass: Option<Bypass<'a>>,
    /// Whether the request goes through the cache if it is served. A shield serves it whatever the action.
    may_be_stored: bool,
}

/// The handling of a request. The first variant that applies is chosen.
#[derive(Clone, Debug)]
pub enum Action {
    /// Refuse plain HTTP.
    RefusePlainHttp,
    /// Redirect to HTTPS.
    RedirectToHttps,
    /// Refuse the request because of its [`AccessVerdict`].
    Refuse,
    /// Respond to a CORS preflight with these headers.
    Preflight(Box<HeaderMap>),
    /// Follow a line of the site's redirects.
    Redirect(Box<Redirect>),
    /// Refuse a path that servers may read in ways that select different origins or rewrites.
    RefuseAmbiguousPath,
    /// Send a fixed response.
    Respond(Arc<CompiledResponse>),
    /// Respond with 404, because the path has no origin.
    NoOrigin,
    /// Send the request to the origin without a lookup.
    Pass,
    /// Look the request up in the cache.
    LookUp,
}

/// The decisions of the site's rules for a request.
#[derive(Clone, Copy)]
pub struct RuleDecisions {
    /// Whether the request is served, denied or taken down.
    pub verdict: AccessVerdict,
    /// The access rules that the request must pass first.
    pub checks: Checks,
    /// The verdict and the access rules that apply in addition if the response is the URL's fallback.
    pub fallback: (AccessVerdict, Checks),
    /// The conditions of path rules that the request meets.
    pub selection: Selection,
    /// Whether the request bypasses the cache.
    pub bypasses: bool,
    /// Whether the request is served, redirected or refused because of its scheme.
    pub scheme: SchemeDecision,
}

impl<'a> Arrival<'a> {
    /// Applies the site's rules to a request.
    pub fn plan(&self, request: RuleInput<'_>) -> Plan<'a> {
        let site = self.site;
        let path = site.path_forms(request.path.as_bytes());
        let url = self.url(request.path);
        let selection = Selection::of(&site.config, request.method, request.headers);
        let settings = site.settings(&path, selection);
        let response = settings.response();
        let has_origin =
            response.is_none() && !settings.origin_site(&site.origins).origins.is_empty();
        let preflight = settings.headers.preflight(request.method, request.headers);
        let mut decisions = RuleDecisions {
            verdict: AccessVerdict::Serve,
            checks: Checks::default(),
            fallback: Default::default(),
            selection,
            bypasses: false,
            scheme: self.scheme,
        };
        // A CA sends its challenge over plain HTTP, and the origin's own ACME client must receive it.
        if request.method == Method::GET && acme_challenge_token(request.path).is_some() {
            decisions.scheme = SchemeDecision::Serve;
        }
        let mut bypass = None;
        if !site.is_plain {
            let visit = AccessRequest {
                path: &path,
                method: request.method,
                url,
                query: request.query,
                headers: request.headers,
                client: self.visitor.known_address(),
            };
            let country = |address| self.sites.country(address);
            (decisions.verdict, decisions.checks) = site.check_access(visit, country);
            if preflight.is_some() {
                // Browsers send a preflight without credentials, and it never reaches the origin.
                decisions.checks = site.access.limits_among(decisions.checks);
            }
            decisions.fallback = site
                .check_substitute(visit, |plan| plan.fallback, country)
                .unwrap_or_default();
            bypass = if site.is_in_development(self.now_ms) {
                Some(Bypass::Development)
            } else {
                site.bypass(&path, &settings.rules, request.headers, decisions.checks)
            };
            decisions.bypasses = bypass.is_some() || !has_origin;
        }
        let may_be_stored = !decisions.bypasses && request.may_use_cache();
        // Without an origin or a fixed response, every page is missing.
        let redirects = |line: &Redirect| {
            line.kind == RedirectKind::Redirect
                || line.kind.redirects() && !has_origin && response.is_none()
        };
        let action = if decisions.scheme == SchemeDecision::Refuse {
            Action::RefusePlainHttp
        } else if decisions.scheme == SchemeDecision::Redirect {
            Action::RedirectToHttps
        } else if decisions.verdict != AccessVerdict::Serve {
            Action::Refuse
        } else if let Some(headers) = preflight {
            Action::Preflight(Box::new(headers))
        } else if let Some(line) = site.redirects.find(url).filter(redirects) {
            Action::Redirect(Box::new(line))
        } else if !site.has_origin_plan(&path, url, request.query, selection) {
            Action::RefuseAmbiguousPath
        } else if let Some(response) = response {
            Action::Respond(response.clone())
        } else if !has_origin {
            Action::NoOrigin
        } else if !may_be_stored {
            Action::Pass
        } else {
            Action::LookUp
        };
        Plan {
            action,
            decisions,
            settings,
            bypass,
            may_be_stored,
        }
    }

    /// Returns the parts of a URL that select redirects and rewrites.
    pub fn url(&self, path: &'a str) -> RequestUrl<'a> {
        RequestUrl {
            is_https: self.visitor.scheme == Scheme::Https,
            host: self.host,
            path,
        }
    }
}

impl Plan<'_> {
    /// Makes the request bypass the cache if its changed `headers` meet other conditions than those that it was sent with.
    fn verify_selection(&mut self, site: &CompiledSite, method: &Method, headers: &HeaderMap) {
        if Selection::of(&site.config, method, headers) == self.decisions.selection {
            return;
        }
        self.decisions.bypasses = true;
        self.bypass.get_or_insert(Bypass::Condition);
        if matches!(self.action, Action::LookUp) {
            self.action = Action::Pass;
        }
    }
}

impl RuleInput<'_> {
    fn may_use_cache(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
            && !self.wants_event_stream
            && !self.headers.contains_key(header::UPGRADE)
    }
}

impl Action {
    /// Returns the name that `/explain` shows.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::RefusePlainHttp | Self::Refuse | Self::RefuseAmbiguousPath => "refuse",
            Self::RedirectToHttps | Self::Redirect(_) => "redirect",
            Self::Preflight(_) => "preflight",
            Self::Respond(_) | Self::NoOrigin => "respond",
            Self::Pass => "pass",
            Self::LookUp => "lookup",
        }
    }
}
