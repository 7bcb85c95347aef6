//! When a response may be reused or revalidated for another request.

use super::{
    scenario::{ANALYTICS_COOKIE, PAGE_COOKIES, Scenario},
    site::Settings,
};
use crate::http::differential::{
    directives::{
        allows_heuristic, forbids_stale, has_directive, has_edge_directive, has_positive_lifetime,
        has_stale_period,
    },
    history::{Exchange, Request, Response},
};

/// The reason why a response must not be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReuseRefusal {
    /// It is an error without a lifetime.
    Error,
    /// It has `private` or `no-store`, or sets a cookie and is not `public`.
    Private,
    /// It is stale, and has `no-cache` or `must-revalidate`.
    MustRevalidate,
    /// It never had a lifetime, is not `public`, and has no stale period from the origin or a rule.
    NoLifetime,
    /// It was made for a member, and the origin gave it no lifetime above zero.
    MadeForCredentials,
    /// It is a member's 304 or response to HEAD, whose headers are that member's own.
    ValidationWithCredentials,
    OnlyForGuests,
    /// It was made for another URL, or for other values of the `Vary` headers.
    OtherVariant,
    /// It is stale, and the origin has not failed for its URL.
    Expired,
}

/// A response of the origin that an edge may have stored.
pub(super) struct StoredResponse<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) exchange: &'a Exchange,
    /// Whether a member's validation has given it a new lifetime.
    pub(super) is_renewed: bool,
}

impl StoredResponse<'_> {
    /// Checks that `request` may get the response. `has_failed` says whether the origin has failed for this URL.
    pub(super) fn check_reuse(
        &self,
        request: &Request,
        has_failed: bool,
    ) -> Result<(), ReuseRefusal> {
        self.check_shareable()?;
        self.check_revalidation(request, has_failed)?;
        let accepts_stale = has_directive(&request.headers, "cache-control", "max-stale");
        let has_stale_while_revalidate = self.says("stale-while-revalidate")
            || self.scenario.site.settings == Settings::StaleRule
            || self.scenario.site.settings == Settings::StalePeriods && self.has_lifetime();
        if self.is_fresh() || has_failed || accepts_stale || has_stale_while_revalidate {
            Ok(())
        } else {
            Err(ReuseRefusal::Expired)
        }
    }

    /// Checks that `request` may get the response if the origin confirms its validator.
    pub(super) fn check_revalidation(
        &self,
        request: &Request,
        has_failed: bool,
    ) -> Result<(), ReuseRefusal> {
        self.check_storable()?;
        let original = &self.exchange.request;
        let differs = |name| original.headers.get(name) != request.headers.get(name);
        if original.target != request.target || self.exchange.full.headers.list("vary").any(differs)
        {
            return Err(ReuseRefusal::OtherVariant);
        }
        let suits_credentials = has_positive_lifetime(&self.exchange.full)
            || self.has_lifetime() && self.is_static_file()
            || has_failed && self.check_shareable().is_ok();
        if self.has_credentials(request) && !suits_credentials {
            return Err(ReuseRefusal::OnlyForGuests);
        }
        Ok(())
    }

    /// Checks that any other request may ever get the response without a revalidation.
    pub(super) fn check_shareable(&self) -> Result<(), ReuseRefusal> {
        self.check_storable()?;
        let response = &self.exchange.full;
        let has_stale_period =
            has_stale_period(response) || self.scenario.site.settings == Settings::StaleRule;
        if !self.is_fresh() && forbids_stale(response) {
            Err(ReuseRefusal::MustRevalidate)
        } else if !(self.has_lifetime() || self.says("public") || has_stale_period) {
            Err(ReuseRefusal::NoLifetime)
        } else {
            Ok(())
        }
    }

    fn check_storable(&self) -> Result<(), ReuseRefusal> {
        let response = &self.exchange.full;
        let is_validation = self.exchange.is_validation();
        // A validation may renew a stored response although it sets a cookie: the cookie is not stored.
        let sets_cookie = response.headers.has("set-cookie") && !is_validation;
        let has_credentials = self.has_credentials(&self.exchange.request);
        if response.status != 200 {
            Err(ReuseRefusal::Error)
        } else if self.says("private")
            || self.says("no-store")
            || sets_cookie && !self.says("public")
        {
            Err(ReuseRefusal::Private)
        } else if has_credentials && is_validation {
            Err(ReuseRefusal::ValidationWithCredentials)
        } else if has_credentials && !has_positive_lifetime(response) {
            Err(ReuseRefusal::MadeForCredentials)
        } else {
            Ok(())
        }
    }

    /// Checks whether `other` is a member's validation that passes a lifetime on to this response.
    pub(super) fn is_renewed_by(&self, other: &Exchange) -> bool {
        other.is_validation()
            && self.has_credentials(&other.request)
            && other.validates(&self.exchange.full)
            && is_fresh_by_origin(&other.full)
    }

    fn is_fresh(&self) -> bool {
        is_fresh_by_origin(&self.exchange.full) || self.is_renewed || self.has_guessed_lifetime()
    }

    /// Checks whether the response has a lifetime above zero, even one that has ended.
    fn has_lifetime(&self) -> bool {
        has_positive_lifetime(&self.exchange.full) || self.has_guessed_lifetime()
    }

    fn has_guessed_lifetime(&self) -> bool {
        self.scenario.site.has_heuristic()
            && allows_heuristic(&self.exchange.request, &self.exchange.full)
    }

    fn is_static_file(&self) -> bool {
        let target = &self.exchange.request.target;
        let resource = self.scenario.application.resource(target);
        let is_file = resource.is_some_and(|resource| resource.kind.is_file());
        is_file && self.exchange.full.headers.has("last-modified")
            || self.scenario.site.has_static_files(target)
    }

    fn has_credentials(&self, request: &Request) -> bool {
        let is_harmless = |name| {
            name == ANALYTICS_COOKIE || PAGE_COOKIES.contains(&name) && self.is_static_file()
        };
        !request.headers.cookies().all(|(name, _)| is_harmless(name))
    }

    fn says(&self, directive: &str) -> bool {
        has_edge_directive(&self.exchange.full, directive)
    }
}

fn is_fresh_by_origin(response: &Response) -> bool {
    has_positive_lifetime(response) && !response.headers.has("age")
}
