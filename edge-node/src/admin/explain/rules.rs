//! The part of `/explain` about maintenance, access checks, redirects and rewrites.

use http::header;
use rule_engine::{plan::Action, public_endpoints::SchemeDecision, rules::access::AccessVerdict};

use super::{KeyedRequest, Reasons};

impl KeyedRequest<'_> {
    /// Describes the settings of the rules that match the path.
    pub(super) fn describe_rules(&self) -> Vec<String> {
        let settings = &self.plan.settings;
        let site = &self.site.config;
        let rules = settings.matching.iter();
        rules
            .flat_map(|rule| site.describe_rule(rule.source, &rule.written.hidden()))
            .collect()
    }

    /// Checks whether the request has `Authorization`, or would get an identity from an access service.
    pub(super) fn is_authorized(&self) -> bool {
        let mut rules = self.site.access.selected(self.plan.decisions.checks);
        self.request.headers.contains_key(header::AUTHORIZATION)
            || rules.any(|(_, rule)| !rule.written.copy.is_empty())
    }

    /// Checks whether a rule sets this request header.
    pub(super) fn sets_header(&self, name: &str) -> bool {
        let settings = &self.plan.settings;
        let rules = settings.matching.iter();
        let mut names = rules.flat_map(|rule| rule.written.request_headers.keys());
        names.any(|set| set.eq_ignore_ascii_case(name)) || self.site.access.is_identity(name)
    }

    /// Adds the steps before and after the cache to the `cached` reasons, or replaces these if a step responds itself.
    pub(super) fn with_plan(&self, cached: Reasons) -> Reasons {
        let own = |then: &str, reason: &str| {
            let is_checked = self.plan.decisions.scheme == SchemeDecision::Serve;
            let mut why = if is_checked {
                self.describe_checks()
            } else {
                Vec::new()
            };
            why.push(reason.to_owned());
            Reasons {
                is_never_stored: true,
                then: then.to_owned(),
                why,
            }
        };
        match &self.plan.action {
            Action::RefusePlainHttp => own(
                "403",
                "the site refuses plain HTTP (http = \"refuse\"); use the https:// URL",
            ),
            Action::RedirectToHttps => own(
                "redirect to HTTPS",
                "plain HTTP is redirected before the cache lookup; use the https:// URL",
            ),
            Action::Refuse => match self.plan.decisions.verdict {
                AccessVerdict::TooLong => own(
                    "rejected with 414",
                    "a path with escapes or dot segments may have 8 KiB",
                ),
                AccessVerdict::Maintenance => {
                    own("rejected with 503", "the site is in maintenance")
                }
                AccessVerdict::TakenDown { .. }
                | AccessVerdict::Deny { .. }
                | AccessVerdict::Serve => cached,
            },
            Action::Preflight(_) => own(
                "204 from this node",
                "it is a CORS preflight, and `cors` is set for the path",
            ),
            Action::Redirect(line) => own(
                &format!(
                    "redirected with {} to {}",
                    line.status,
                    line.target(self.request.uri.query())
                ),
                &format!("line {} of the redirects matches", line.line),
            ),
            Action::RefuseAmbiguousPath => own(
                "rejected with 400",
                "servers may read the path in ways that select different origins or rewrites",
            ),
            Action::Respond(fixed) => own(
                &format!("{} from this node", fixed.status.as_u16()),
                "`respond` is set for the path",
            ),
            Action::NoOrigin => own(
                "404 from this node",
                "the path has no origin, redirect or fixed response",
            ),
            Action::Pass if !cached.is_never_stored => own(
                "sent to the origin, and the response is not stored",
                "the request is for an event stream or a protocol upgrade",
            ),
            Action::Pass | Action::LookUp => Reasons {
                why: [
                    self.describe_checks(),
                    cached.why,
                    self.describe_origin_plan(),
                ]
                .concat(),
                ..cached
            },
        }
    }

    /// Describes the targets that the origin gets in place of the request's.
    fn describe_origin_plan(&self) -> Vec<String> {
        let uri = &self.request.uri;
        let Some(plan) = self.site.origin_plan(
            self.arrival.url(uri.path()),
            uri.query(),
            self.plan.decisions.selection,
        ) else {
            return Vec::new();
        };
        let mut why = Vec::new();
        why.extend(
            plan.target
                .map(|target| format!("the origin gets {}", target.uri)),
        );
        let fallback = plan.fallback.filter(|_| plan.redirect.is_none());
        let targets = [plan.page, plan.directory, fallback].into_iter().flatten();
        why.extend(targets.map(|to| format!("after a 404, the origin gets {}", to.uri)));
        if let (AccessVerdict::Deny { rule, .. }, _) = self.plan.decisions.fallback {
            why.push(format!("access rule {} denies the fallback", rule + 1));
        }
        why.extend(plan.redirect.map(|line| {
            format!(
                "line {} of the redirects applies instead of a 404",
                line.line
            )
        }));
        why
    }

    /// Describes the access rules that apply, and the failures of their services.
    fn describe_checks(&self) -> Vec<String> {
        let origins = &self.admin.upstream.origins;
        let mut lines = Vec::new();
        for (index, rule) in self.site.access.selected(self.plan.decisions.checks) {
            let number = index + 1;
            let rule = rule.written.hidden();
            lines.push(format!("access rule {number}: {}", rule.describe()));
            if let Some(service) = &rule.service
                && let Some(problem) = origins.service_problem(&self.site.config, service)
            {
                lines.push(format!(
                    "the service {} is failing: {problem}",
                    service.name()
                ));
            }
        }
        lines
    }
}
