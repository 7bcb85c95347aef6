//! The [plan] of a set of sites for a sampled request. No I/O.

use std::{net::Ipv4Addr, sync::Arc};

use cache::{
    key::spelling::SpelledUrl,
    policy::{CacheControl, Freshness, RequestFacts, UnstorableReason, credentials},
    sharing::{self, Admitted},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use rule_engine::{
    ResolvedSite, Sites, forward,
    plan::{
        self, Arrival, Plan, RuleInput,
        request::{PreviousHop, Sender},
    },
    public_endpoints::PublicEndpoints,
    rules::{
        CompiledSite,
        access::{AccessVerdict, Checks},
        by_path::PathSettings,
        origin_plan::OriginPlan,
    },
};
use runtime::headers::HeaderText as _;
use serve::visitor::Visitor;
use site::access::Action;
use upstream::origin::wants_event_stream;

use crate::telemetry::records::recent::Sample;

/// A sampled request and its response, parsed.
#[derive(Clone)]
pub(super) struct Exchange {
    pub sample: Arc<Sample>,
    pub method: Method,
    pub headers: HeaderMap,
    /// The query, as access rules see it.
    pub query: Option<String>,
    /// The headers, and after a `?` the parameters, whose values are known from the rule that has allowed the request.
    pub restored: Vec<String>,
    pub status: StatusCode,
    pub response: HeaderMap,
}

/// The handling of a request by one version of a site.
pub(super) struct Handling {
    pub site: Arc<CompiledSite>,
    /// The host without its port.
    pub host: String,
    pub settings: Arc<PathSettings>,
    pub decision: Decision,
    /// The limits, logins and other rules with state that the request must pass first.
    pub checks: Checks,
    /// The reason why the request bypasses the cache.
    pub bypass: Option<String>,
    /// The request headers that the origin gets.
    pub forwarded: HeaderMap,
}

/// The decision of a site's rules.
pub(super) enum Decision {
    /// The edge responds with an error.
    Refuse {
        status: u16,
        /// The cause, as a phrase to follow the status.
        cause: String,
        /// The index of the access rule, if one refuses.
        rule: Option<usize>,
    },
    ToHttps,
    Redirect {
        status: u16,
        location: String,
        /// The location as it is written, with its placeholders.
        template: Arc<str>,
    },
    /// The edge sends a fixed response with a status below 400.
    Respond(u16),
    Serve(Box<OriginPlan>),
}

impl Exchange {
    pub(super) fn of(sample: Arc<Sample>) -> Self {
        Self {
            method: sample.method.parse().unwrap_or_default(),
            headers: header_map(&sample.headers),
            query: sample.query().map(str::to_owned),
            restored: Vec::new(),
            status: StatusCode::from_u16(sample.status).unwrap_or_default(),
            response: header_map(&sample.response_headers),
            sample,
        }
    }

    pub(super) fn visitor(&self) -> Visitor<'_> {
        let sample = &self.sample;
        let address = sample
            .address
            .unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
        Visitor::new(address, sample.scheme, &*sample.host)
    }

    /// Checks whether the response is a page or data, and not a file such as an image. A 304 does not say.
    pub(super) fn is_dynamic(&self) -> bool {
        self.status != StatusCode::NOT_MODIFIED && !credentials::has_file_type(&self.response)
    }

    pub(super) fn is_page(&self) -> bool {
        media_type(&self.response) == "text/html"
    }
}

impl Handling {
    /// Decides about a request. Returns `None` if no site has its host.
    pub(super) fn of(
        exchange: &Exchange,
        sites: &Sites,
        endpoints: &PublicEndpoints,
    ) -> Option<Self> {
        let sample = &*exchange.sample;
        let ResolvedSite { site, host } = sites.select(&sample.host)?;
        let arrival = Arrival {
            sites,
            site: &site,
            host: &host,
            visitor: &exchange.visitor(),
            scheme: endpoints.decide(sample.scheme, &sample.host, site.config.http),
            // Development mode ends by itself, so it must not hide the effects of a change.
            now_ms: u64::MAX,
        };
        let plan = arrival.plan(RuleInput {
            method: &exchange.method,
            path: sample.path(),
            query: exchange.query.as_deref(),
            headers: &exchange.headers,
            wants_event_stream: wants_event_stream(&exchange.headers),
        });
        let sender = Sender {
            request_id: Some(""),
            previous_hop: &PreviousHop::default(),
            foreign_port: None,
        };
        let mut forwarded = exchange.headers.clone();
        arrival.edit_headers(&plan, &exchange.method, &mut forwarded, sender);
        forward::conceal(&mut forwarded, &site.config.privacy);
        Some(Self {
            decision: describe(&plan, arrival, sample),
            checks: plan.decisions.checks,
            bypass: plan.bypass.map(|bypass| bypass.to_string()),
            settings: plan.settings.into_owned(),
            forwarded,
            site,
            host,
        })
    }

    /// Returns how the request is fetched, unless the edge responds itself.
    pub(super) fn plan(&self) -> Option<&OriginPlan> {
        match &self.decision {
            Decision::Serve(plan) => Some(plan),
            _ => None,
        }
    }

    /// Checks whether the request needs a password, a signed link or the permission of a sign-on service.
    pub(super) fn needs_login(&self) -> bool {
        let mut rules = self.site.access.selected(self.checks);
        rules.any(|(_, rule)| match rule.written.action {
            Action::Login | Action::Signed => true,
            Action::Check => !rule.written.is_crowdsec(),
            Action::Allow | Action::Deny | Action::Limit | Action::Challenge => false,
        })
    }

    /// Decides whether the cache stores the response of `exchange`, if the origin got the headers `request`.
    pub(super) fn storable(
        &self,
        request: &HeaderMap,
        exchange: &Exchange,
    ) -> Result<Freshness, UnstorableReason> {
        let rules = &self.settings.rules;
        let url = SpelledUrl {
            scheme: exchange.sample.scheme,
            host: &exchange.sample.host,
            target: &exchange.sample.target,
            rules: &self.site.key,
        };
        let facts = RequestFacts {
            method: &Method::GET,
            authorized: request.contains_key(header::AUTHORIZATION),
            has_identity: self.site.access.has_identity(request),
            credentials: self.site.credentials(rules, request),
            has_only_page_cookies: credentials::has_only_page_cookies(request, &self.site.key),
            may_have_ignored_signature: rules.may_ignore_signatures
                && url.has_opaque_ignored_parameter(),
            url: Some(url),
            cache_control: CacheControl::default(),
        };
        let at_ms = exchange.sample.at_ms;
        sharing::admit(&facts, exchange.status, &exchange.response, rules, at_ms)
            .map(Admitted::into_inner)
    }
}

fn describe(plan: &Plan<'_>, arrival: Arrival<'_>, sample: &Sample) -> Decision {
    match (&plan.action, plan.decisions.verdict) {
        (plan::Action::RefusePlainHttp, _) => refuse(403, "because plain HTTP is refused"),
        (plan::Action::RedirectToHttps, _) => Decision::ToHttps,
        (_, AccessVerdict::TooLong) => refuse(414, "because the path is too long"),
        (_, AccessVerdict::TakenDown { .. }) => refuse(451, "from a takedown"),
        (_, AccessVerdict::Maintenance) => refuse(503, "because the site is in maintenance"),
        (_, AccessVerdict::Deny { status, rule }) => Decision::Refuse {
            status,
            cause: format!("from access rule {}", rule + 1),
            rule: Some(rule),
        },
        (plan::Action::Redirect(line), _) => Decision::Redirect {
            status: line.status,
            location: line.target(sample.query()),
            template: line.template.clone(),
        },
        (plan::Action::Respond(fixed), _) => match fixed.status.as_u16() {
            status @ ..400 => Decision::Respond(status),
            status => refuse(status, "as a fixed response"),
        },
        (plan::Action::NoOrigin, _) => refuse(404, "because the path has no origin"),
        _ => arrival
            .site
            .origin_plan(
                arrival.url(sample.path()),
                sample.query(),
                plan.decisions.selection,
            )
            .map_or_else(
                || refuse(400, "because the path is ambiguous under the rules"),
                |plan| Decision::Serve(Box::new(plan)),
            ),
    }
}

fn refuse(status: u16, cause: &str) -> Decision {
    Decision::Refuse {
        status,
        cause: cause.to_owned(),
        rule: None,
    }
}

/// Parses the `name:value` lines of a sample.
fn header_map(lines: &str) -> HeaderMap {
    let header = |line: &str| -> Option<(HeaderName, HeaderValue)> {
        let (name, value) = line.split_once(':')?;
        Some((name.parse().ok()?, value.parse().ok()?))
    };
    lines.lines().filter_map(header).collect()
}

/// Returns the media type in `Content-Type`, in lower case; empty if there is none.
pub(super) fn media_type(headers: &HeaderMap) -> String {
    let value = header_text(headers, header::CONTENT_TYPE.as_str());
    let essence = value.split(';').next().unwrap_or_default();
    essence.trim().to_ascii_lowercase()
}

/// Returns the first value of a header; empty if there is none.
pub(super) fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> &'h str {
    headers.text(name).unwrap_or_default()
}
